import { h } from "./dom.js";
import { count, rate, roundTrip } from "./format.js";
import { head, mark, quiet, table } from "./parts.js";
import { seen } from "./peers.js";
import { busy } from "./services.js";

/** So many peers are drawn with all their links, on a narrow page and on a wide one; of more only those of this agent. */
const MESH_MAX = [5, 8];
/** So many can be told apart on the map; the table has more. */
const MAP_MAX = [12, 30];
const NODES_MAX = 200;
const NARROW = 600;
/** About so wide is a letter of a label. */
const LETTER = 7;

/** What both ends say of the way between them. */
function measured(cluster, a, b) {
    const views = [seen(cluster, a, b), seen(cluster, b, a)].filter(Boolean);
    const services = cluster.services.filter(
        (s) => [a.id, b.id].includes(s.source_peer_id) && [a.id, b.id].includes(s.target_peer_id),
    );
    const moved = services.reduce((sum, service) => sum + busy(service), 0);
    const isSilent = (a.is_local && cluster.silent.has(b.id)) || (b.is_local && cluster.silent.has(a.id));
    const lost = isSilent ? "silent" : views.find((view) => view.status !== "healthy")?.status;
    const times = views.map((view) => view.rtt_ms).filter((ms) => ms !== null);
    const rtt = times.length ? times.reduce((sum, ms) => sum + ms, 0) / times.length : null;
    return {
        key: `${a.id} ${b.id}`,
        a,
        b,
        services,
        moved,
        rtt,
        level: lost ? "bad" : views.length ? "ok" : "none",
        text: lost ?? (views.length ? roundTrip(rtt) : "unknown"),
    };
}

/** The picture: all links of few peers, or this agent in the middle of many. */
function map(cluster, nodes, edges, isMesh, width) {
    const wide = Math.max(300, Math.min(width, 900));
    const high = nodes.length < 3 ? 160 : nodes.length < 6 ? 340 : 520;
    const [middle, radius] = [
        [wide / 2, high / 2 - 8],
        [wide / 2 - (isMesh ? 76 : 52), high / 2 - 46],
    ];
    const ring = isMesh ? nodes : nodes.slice(1);
    const at = new Map([[nodes[0].id, middle]]);
    ring.forEach((peer, i) => {
        const angle = Math.PI + (2 * Math.PI * i) / ring.length;
        at.set(peer.id, [middle[0] + radius[0] * Math.cos(angle), middle[1] + radius[1] * Math.sin(angle)]);
    });
    const label = `Map of ${count(nodes.length, "peer")}; the table below says the same`;
    return h(
        "svg",
        { class: "map", viewBox: `0 0 ${wide} ${high}`, width: wide, height: high, role: "img", "aria-label": label },
        edges.map((one) => edge(one, at, isMesh)),
        nodes.map((peer) => node(peer, at.get(peer.id), cluster, isMesh ? null : edges.find(({ b }) => b === peer))),
    );
}

function edge({ key, a, b, level, text, moved }, at, isMesh) {
    const [[x1, y1], [x2, y2]] = [at.get(a.id), at.get(b.id)];
    // Off the middle, so that the labels of crossing links do not meet.
    const [x, y] = [x1 + (x2 - x1) * 0.44, y1 + (y2 - y1) * 0.44];
    const lines = moved > 0 ? [text, rate(moved)] : [text];
    const wide = Math.max(...lines.map((line) => line.length)) * LETTER + 8;
    return h(
        "g",
        { key, class: `edge ${level}`, "data-edge": `${a.name} ${b.name}`, "data-state": text },
        h("line", { x1, y1, x2, y2, class: moved > 0 ? "moving" : null }),
        isMesh && [
            h("rect", { x: x - wide / 2, y: y - lines.length * 8 - 1, width: wide, height: lines.length * 16 + 2 }),
            lines.map((line, i) => h("text", { x, y: y + 4 + (i - (lines.length - 1) / 2) * 16 }, line)),
        ],
    );
}

/** `link`: the one to this agent, where its label stands at the peer. */
function node(peer, [x, y], cluster, link) {
    const most = link ? 10 : 16;
    return h(
        "g",
        { key: peer.id, class: `node ${cluster.isAway(peer.id) ? "bad" : "ok"}${peer.is_local ? " own" : ""}` },
        h("circle", { cx: x, cy: y, r: 9 }),
        h("text", { x, y: y + 25 }, peer.name.length > most ? `${peer.name.slice(0, most - 1)}…` : peer.name),
        link && h("text", { x, y: y + 40, class: "measured" }, link.text),
        peer.name.length > most && h("title", null, peer.name),
    );
}

export default {
    title: "Topology",
    view({ cluster, width }) {
        const nodes = [...cluster.peers]
            .sort((a, b) => b.is_local - a.is_local || a.name.localeCompare(b.name))
            .slice(0, NODES_MAX);
        const isWide = Number(width >= NARROW);
        const isMesh = nodes.length <= MESH_MAX[isWide];
        const pairs = nodes.flatMap((a, i) => nodes.slice(i + 1).map((b) => [a, b]));
        const edges = pairs.filter(([a]) => isMesh || a === nodes[0]).map(([a, b]) => measured(cluster, a, b));
        const worstFirst = [...edges].sort((a, b) => (b.level === "bad") - (a.level === "bad"));
        return [
            head("Topology", "arctic cluster status"),
            nodes.length <= MAP_MAX[isWide] && map(cluster, nodes, edges, isMesh, width),
            cluster.peers.length > NODES_MAX && quiet(`The first ${NODES_MAX} of ${cluster.peers.length} peers.`),
            edges.length > 0 &&
                table(
                    "Links between peers",
                    [
                        { name: "Link", cell: ({ a, b }) => `${a.name} – ${b.name}` },
                        { name: "Round trip", cell: ({ level, text }) => [mark(level), " ", text] },
                        { name: "Services", class: "figure", cell: ({ services }) => services.length },
                        {
                            name: "Throughput",
                            class: "figure",
                            cell: ({ services, moved }) =>
                                services.some((s) => s.traffic)
                                    ? rate(moved)
                                    : h("span", { class: "quiet" }, services.length ? "unknown" : "none"),
                        },
                    ],
                    worstFirst,
                    ({ key }) => key,
                ),
        ];
    },
};
