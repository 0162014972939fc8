// The Topology page: a map and a table of the links between peers.

import { h } from "./dom.js";
import { count, loss, rate, roundTrip } from "./format.js";
import { SEVERITY_LEVELS, alerts, backupOf } from "./health.js";
import { head, loadError, mark, peerHead, quiet, table, unbroken } from "./parts.js";
import { link as peerLink, pathOf, relayOf, viewOf } from "./peers.js";
import { totalRate } from "./services.js";
import { call } from "./session.js";

/** The most peers for which every link is shown, as `[narrow page, wide page]`. Larger clusters show the links of one peer. */
const MESH_MAX = [5, 8];
/** The most peers that fit on the map, as `[narrow page, wide page]`. Larger clusters show a tile for each peer. */
const MAP_MAX = [7, 13];
const NODES_MAX = 200;
/** The loss and the delay under load from which a link is marked. */
const LOSSY_PERCENT = 2;
const DELAYED_MS = 100;
const NARROW = 600;
/** The approximate width of one character of a label, in pixels. */
const CHARACTER_WIDTH = 7;
const LINE_HEIGHT = 16;
/** The places along a link that its label may take, best first. */
const LABEL_PLACES = [0.5, 0.36, 0.64, 0.26, 0.74];

/**
 * @typedef {import("./cluster.js").Cluster} Cluster
 * @typedef {{id: string, name: string}} Peer
 * @typedef {{x: number, y: number, wide: number, high: number}} Box A rectangle, given by its centre and its size.
 */

/** @param {{level: string}} one */
const rank = ({ level }) => ["warn", "bad"].indexOf(level);

/** @param {Box} a @param {Box} b */
const overlap = (a, b) => 2 * Math.abs(a.x - b.x) < a.wide + b.wide + 8 && 2 * Math.abs(a.y - b.y) < a.high + b.high + 8;

/**
 * Says in a few words what is wrong with a peer itself.
 * @param {Cluster} cluster
 * @param {Peer} peer
 * @returns {?{level: string, text: string}}
 */
function trouble(cluster, { id }) {
    if (cluster.isDown(id)) return { level: "bad", text: "not responding" };
    const host = cluster.hosts.get(id);
    const [backup, problems] = [backupOf(host), alerts(host)];
    const level = SEVERITY_LEVELS[problems[0]?.severity ?? "warn"];
    if (backup) return { level, text: `on backup ${backup.name}` };
    return problems.length ? { level, text: count(problems.length, "problem") } : null;
}

const shortened = (name, most) => (name.length > most ? `${name.slice(0, most - 1)}…` : name);

/** Combines what the peers `a` and `b` report about the link between them. */
function linkBetween(cluster, a, b, peersOfA) {
    const fromA = peersOfA?.find(({ id }) => id === b.id) ?? viewOf(cluster, a, b);
    const views = [fromA, viewOf(cluster, b, a)].filter(Boolean);
    const services = cluster.services.filter(
        (s) => [a.id, b.id].includes(s.source_peer_id) && [a.id, b.id].includes(s.target_peer_id),
    );
    const throughput = services.reduce((sum, service) => sum + totalRate(service), 0);
    const isDown = (a.is_local && cluster.unresponsive.has(b.id)) || (b.is_local && cluster.unresponsive.has(a.id));
    const lost = isDown ? "not responding" : views.find((view) => view.status !== "healthy")?.status;
    const relayed = lost ? [] : views.filter(relayOf);
    const times = views.map((view) => view.rtt_ms).filter((ms) => ms !== null);
    const rtt = times.length ? times.reduce((sum, ms) => sum + ms, 0) / times.length : null;
    // If only one direction uses a relay, the two RTTs belong to different paths, and their average would describe neither.
    const isMixed = relayed.length === 1 && times.length === 2;
    const measured = isMixed ? times.map(roundTrip).join(" / ") : roundTrip(rtt);
    const worst = (name) => {
        const values = views.map((view) => view[name] ?? null).filter((value) => value !== null);
        return lost || values.length === 0 ? null : Math.max(...values);
    };
    const [lossPercent, delay] = [worst("loss_percent"), worst("queue_delay_ms")];
    const hasBackup = [a, b].some(({ id }) => backupOf(cluster.hosts.get(id)));
    const isPoor =
        lossPercent >= LOSSY_PERCENT || delay >= DELAYED_MS || views.some((view) => view.session_path === "tcp");
    return {
        key: `${a.id} ${b.id}`,
        a,
        b,
        services,
        throughput,
        lossPercent,
        delay,
        views: lost ? [] : views.filter((view) => view.reached_by),
        relay: relayed.length ? relayOf(relayed[0]) : null,
        level: lost ? "bad" : isPoor || hasBackup ? "warn" : views.length ? "ok" : "none",
        text: lost ?? (views.length ? measured : "unknown"),
    };
}

/** Describes the path of a link. If the two directions use different paths, each direction gets a line. */
function path({ a, b, views }) {
    if (new Set(views.map(pathOf)).size < 2) return views.length ? pathOf(views[0]) : "";
    return views.map((view) => h("div", null, `to ${view.id === a.id ? a.name : b.name}: ${pathOf(view)}`));
}

/** Draws the map: a ring with every link if `isMesh` is set, and otherwise a star with the first node in the centre. */
function map(cluster, nodes, edges, isMesh, width) {
    const wide = Math.max(300, Math.min(width, 900));
    const high = nodes.length < 3 ? 160 : nodes.length < 5 ? 380 : 520;
    const [middle, radius] = [
        [wide / 2, high / 2],
        [wide / 2 - (isMesh ? 76 : 52), high / 2 - 50],
    ];
    const ring = isMesh ? nodes : nodes.slice(1);
    const at = new Map([[nodes[0].id, middle]]);
    ring.forEach((peer, i) => {
        // Four peers stand at the corners of a rectangle, where no link crosses a name.
        const angle = Math.PI * (ring.length === 4 ? 1.25 : 1) + (2 * Math.PI * i) / ring.length;
        at.set(peer.id, [middle[0] + radius[0] * Math.cos(angle), middle[1] + radius[1] * Math.sin(angle)]);
    });
    // In the upper half of a ring, a name below its peer would cover the links.
    const isNameAbove = (y) => y < middle[1] - 1;
    const taken = [...at.values()].map(([x, y]) => ({ x, y: y + (isNameAbove(y) ? -18 : 18), wide: 100, high: 54 }));
    // Links in trouble get the first choice of a place.
    const worstFirst = [...edges].sort((a, b) => rank(b) - rank(a));
    const label = `Map of ${count(nodes.length, "peer")}. The table below has the same information.`;
    return h(
        "svg",
        { class: "map", viewBox: `0 0 ${wide} ${high}`, width: wide, height: high, role: "img", "aria-label": label },
        edges.map((one) => edge(one, at)),
        isMesh && worstFirst.map((one) => edgeLabel(one, at, taken)),
        nodes.map((peer) => {
            const position = at.get(peer.id);
            const link = isMesh ? null : edges.find(({ b }) => b === peer);
            return node(peer, position, cluster, link, isNameAbove(position[1]));
        }),
    );
}

function edge({ key, a, b, level, text, throughput, relay }, at) {
    const [[x1, y1], [x2, y2]] = [at.get(a.id), at.get(b.id)];
    return h(
        "g",
        {
            key,
            class: `edge ${level}${relay ? " relayed" : ""}`,
            "data-edge": `${a.name} ${b.name}`,
            "data-state": text,
        },
        h("line", { x1, y1, x2, y2, class: throughput > 0 ? "moving" : null }),
        h("title", null, `${a.name} – ${b.name}: ${text}${relay ? ` via ${relay}` : ""}`),
    );
}

/**
 * Labels a link at the first free place, and adds that place to `taken`. If none is free, only the table has the figures.
 * @param {ReturnType<typeof linkBetween>} link
 * @param {Map<string, number[]>} at
 * @param {Box[]} taken
 */
function edgeLabel({ a, b, level, text, throughput, relay, lossPercent }, at, taken) {
    const [[x1, y1], [x2, y2]] = [at.get(a.id), at.get(b.id)];
    const lines = [text, relay && `via ${shortened(relay, 12)}`, throughput > 0 && rate(throughput)].filter(Boolean);
    if (lossPercent >= LOSSY_PERCENT) lines.push(`${loss(lossPercent)} loss`);
    const [wide, high] = [Math.max(...lines.map((line) => line.length)) * CHARACTER_WIDTH + 8, lines.length * LINE_HEIGHT];
    // Links between opposite peers cross at their middles, where a label could belong to either.
    const ids = [...at.keys()];
    const isDiameter = at.size > 2 && 2 * Math.abs(ids.indexOf(a.id) - ids.indexOf(b.id)) === at.size;
    const box = LABEL_PLACES.slice(Number(isDiameter))
        .map((along) => ({ x: x1 + (x2 - x1) * along, y: y1 + (y2 - y1) * along, wide, high }))
        .find((box) => at.size === 2 || !taken.some((other) => overlap(box, other)));
    if (!box) return null;
    taken.push(box);
    const top = box.y - high / 2;
    return h(
        "g",
        { class: `edge-label ${relay ? "warn" : level}` },
        h("rect", { x: box.x - wide / 2, y: top, width: wide, height: high }),
        lines.map((line, i) => h("text", { x: box.x, y: top + 12 + i * LINE_HEIGHT }, line)),
    );
}

/** Draws a peer, with its trouble below its name. In a star, a sound peer has the RTT of its `link` to the centre there. */
function node(peer, [x, y], cluster, link, isNameAbove) {
    const most = link ? 10 : 16;
    const found = trouble(cluster, peer);
    const note = (found ?? link)?.text;
    const nameY = isNameAbove ? y - (note ? 31 : 16) : y + 25;
    return h(
        "g",
        { key: peer.id, class: `node ${found?.level ?? "ok"}${peer.is_local ? " own" : ""}` },
        h("circle", { cx: x, cy: y, r: 9 }),
        h("text", { x, y: nameY }, shortened(peer.name, most)),
        note && h("text", { x, y: nameY + 15, class: "measured" }, note),
        peer.name.length > most && h("title", null, peer.name),
    );
}

/**
 * Shows the peers of a large cluster as tiles, worst first.
 * @param {Cluster} cluster
 * @param {Peer} centre
 * @param {ReturnType<typeof linkBetween>[]} edges
 */
function tiles(cluster, centre, edges) {
    const ofLink = ({ b, level, text, lossPercent }) => ({
        peer: b,
        level,
        text: lossPercent >= LOSSY_PERCENT ? `${loss(lossPercent)} loss` : text,
    });
    const all = [{ peer: centre, level: "ok", text: "measured from here" }, ...edges.map(ofLink)].map((one) => {
        const found = trouble(cluster, one.peer);
        return found && rank(found) >= rank(one) ? { ...one, ...found } : one;
    });
    const tile = ({ peer, level, text }) =>
        h("li", { key: peer.id, class: level }, mark(level), " ", peerLink(peer), h("small", null, text));
    return h("ul", { class: "tiles", "aria-label": "Peers, worst first" }, all.sort((a, b) => rank(b) - rank(a)).map(tile));
}

export default {
    title: "Topology",
    every: 30_000,
    load: async ({ query }) => query.get("peer") && (await call("v1/peers", { peer: query.get("peer") })).peers,
    view(page) {
        const { cluster, width, query, loaded } = page;
        const isCentre = (peer) => peer.id === (query.get("peer") ?? cluster.own?.id);
        const nodes = [...cluster.peers]
            .sort((a, b) => isCentre(b) - isCentre(a) || a.name.localeCompare(b.name))
            .slice(0, NODES_MAX);
        const isWide = Number(width >= NARROW);
        const isMesh = nodes.length <= MESH_MAX[isWide];
        const pairs = nodes.flatMap((a, i) => nodes.slice(i + 1).map((b) => [a, b]));
        const edges = pairs
            .filter(([a]) => isMesh || a === nodes[0])
            .map(([a, b]) => linkBetween(cluster, a, b, isCentre(a) ? loaded.value : null));
        const note = (peer) => {
            const found = trouble(cluster, peer);
            return found && h("small", null, `${peer.name}: ${found.text}`);
        };
        const ends = ({ a, b }) => [unbroken(a.name), " – ", unbroken(b.name), isMesh && note(a), note(b)];
        const measured = (value, format) => (value === null ? h("span", { class: "quiet" }, "–") : format(value));
        const worstFirst = [...edges].sort((a, b) => rank(b) - rank(a));
        return [
            isMesh ? head("Topology", "arctic peers list") : peerHead(page, "Topology", ["peers", "list"]),
            loadError(loaded),
            nodes.length <= MAP_MAX[isWide] ? map(cluster, nodes, edges, isMesh, width) : tiles(cluster, nodes[0], edges),
            cluster.peers.length > NODES_MAX &&
                quiet(`Showing the first ${NODES_MAX} of ${cluster.peers.length} peers.`),
            edges.length > 0 &&
                table(
                    "Links between peers",
                    [
                        { name: "Link", cell: ends },
                        { name: "Path", cell: path },
                        { name: "RTT", cell: ({ level, text }) => [mark(level), " ", text] },
                        { name: "Loss", class: "figure", cell: ({ lossPercent }) => measured(lossPercent, loss) },
                        { name: "Delay under load", class: "figure", cell: ({ delay }) => measured(delay, roundTrip) },
                        cluster.hasServices && { name: "Services", class: "figure", cell: ({ services }) => services.length },
                        cluster.hasServices && {
                            name: "Throughput",
                            class: "figure",
                            cell: ({ services, throughput }) =>
                                services.some((s) => s.traffic)
                                    ? rate(throughput)
                                    : h("span", { class: "quiet" }, services.length ? "unknown" : "none"),
                        },
                    ].filter(Boolean),
                    worstFirst,
                    ({ key }) => key,
                ),
        ];
    },
};
