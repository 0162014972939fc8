// The Peers page: the members of the cluster, the RTT between each pair of them, and the history of the path to each.

import { chart, liveChart } from "./chart.js";
import { h } from "./dom.js";
import { aboutHost, ago, bytes, clock, count, loss, rate, roundTrip } from "./format.js";
import { SEVERITY_LEVELS, alerts, backupOf, backupSentence, lastHeard, placeOfFix } from "./health.js";
import {
    address,
    command,
    empty,
    fact,
    fixAdvice,
    gauge,
    head,
    loadError,
    mark,
    placeholder,
    quiet,
    section,
    state,
    table,
    unbroken,
    verdict,
} from "./parts.js";
import { call, now } from "./session.js";

/** The most peers whose RTTs fit in a matrix. The Topology page has the links of a larger cluster. */
const MATRIX_MAX = 8;
/** The share of an allowance from which the agent warns about it. */
const ALLOWANCE_WARN = 0.8;
const UPLINKS_TIMEOUT_MS = 4_000;

/**
 * @typedef {import("./health.js").Host} Host
 * @typedef {{name: string, state: string, used_bytes: number, allowance_bytes: ?number, renews_at: string}} UplinkFigures
 */

/** Returns the entry for the peer `to` in the peer list of `from`, or null if that list is not available. */
export function viewOf(cluster, from, to) {
    const list = from.is_local ? cluster.peers : cluster.views.get(from.id);
    return list?.find((peer) => peer.id === to.id) ?? null;
}

/** Returns the name of the relay through which a peer is reached, or null if the path has no relay. */
export const relayOf = (peer) =>
    peer.session_path === "udp" ? null : (peer.reached_by?.match(/^relay (.+)/s)?.[1] ?? null);

/** Describes the path by which a peer is reached. */
export function pathOf(peer) {
    const by = peer.uplink ? ` by ${peer.uplink}` : "";
    if (peer.session_path === "udp") return `direct${by}`;
    if (peer.session_path === "tcp") return `${relayOf(peer) ? `via relay ${relayOf(peer)}, ` : ""}TCP fallback`;
    if (relayOf(peer)) return `via relay ${relayOf(peer)}`;
    if (!peer.reached_by) return peer.status === "healthy" && !peer.is_local ? "on demand" : "none";
    return { endpoint: "direct", reverse: "reverse connection" }[peer.reached_by] ?? peer.reached_by;
}

function status(peer, cluster) {
    const since = cluster.unresponsive.get(peer.id);
    const problems = alerts(cluster.hosts.get(peer.id));
    if (problems.length && !cluster.isDown(peer.id)) {
        const backup = backupOf(cluster.hosts.get(peer.id));
        return [
            state(count(problems.length, "problem"), SEVERITY_LEVELS[problems[0].severity]),
            backup && h("small", null, `on its ${backup.metered ? "metered " : ""}backup`),
        ];
    }
    if (peer.is_local) return state("this agent", "ok");
    if (since) return [state("not responding", "bad"), h("small", null, `since ${clock(since)}`)];
    const seen = peer.status !== "healthy" && h("small", null, `last seen ${ago(peer.last_seen, now())}`);
    return [state(peer.status), peer.reason && h("small", null, peer.reason), seen];
}

function cell(cluster, from, to) {
    if (from.id === to.id) return h("span", { class: "quiet" }, "–");
    const view = viewOf(cluster, from, to);
    if (!view || (from.is_local && cluster.unresponsive.has(to.id)))
        return h("span", { class: "quiet" }, view ? "not responding" : "unknown");
    if (view.status !== "healthy") return [mark("bad"), " ", view.status];
    return [roundTrip(view.rtt_ms), relayOf(view) && h("small", null, pathOf(view))];
}

export const link = (peer) => h("a", { href: `#/peers/${encodeURIComponent(peer.id)}` }, unbroken(peer.name));

/** Describes the chart of a rate, with the labels of what this agent has sent and received. */
const wireRate = (sent, received) => ({
    title: "Rate on the wire",
    series: [
        ["bps_sent", sent],
        ["bps_received", received],
    ],
    format: (bps) => rate(Math.round(bps)),
    topMin: 1000,
});

const PATH_FIGURES = [
    { title: "RTT", series: [["rtt_ms", "RTT"]], format: roundTrip, topMin: 1 },
    { title: "Packet loss", series: [["loss_percent", "Loss"]], format: loss, topMin: 1 },
];

function sampleOf(interval) {
    const at = Date.parse(interval.ended_at);
    return { ...interval, at, since: at - interval.duration_ms };
}

/**
 * Draws a figure twice: from the browser's `recent` samples, and from the `intervals` that the agent has recorded.
 * @param {string[]} titles
 * @param {{at: number}[]} recent
 * @param {object[]} intervals
 * @param {(typeof PATH_FIGURES)[number]} options
 */
function charts(titles, recent, intervals, options) {
    const all = intervals.map(sampleOf);
    /** @type {[number, number]} */
    const period = [all[0]?.since, all.at(-1)?.at];
    const isMeasured = (sample) => Number.isFinite(sample?.[options.series[0][0]]);
    const half = (heading, samples, draw) => {
        const measured = samples.map((one, i) => ({ ...one, isAfterGap: !isMeasured(samples[i - 1]) })).filter(isMeasured);
        const missing = quiet("This has not been measured, because too few packets were exchanged.");
        return h("div", null, h("h3", null, heading), measured.length ? draw(measured) : missing);
    };
    return h(
        "div",
        { class: "pair" },
        half("Last minutes", recent, (samples) => liveChart(titles[0], samples, options, recent.at(-1).at)),
        half("Up to 24 hours", all, (samples) => chart(titles[1], samples, { ...options, period, resolution: "Per 5 min" })),
    );
}

/** @param {{at: number}[]} recent @param {object[]} intervals */
export const trafficCharts = (recent, intervals) =>
    charts(["Recent traffic", "Traffic with all peers"], recent, intervals, wireRate("Sent", "Received"));

/** @param {UplinkFigures} uplink */
const allowanceLeft = ({ used_bytes: used, allowance_bytes: allowance }) =>
    `${bytes(Math.max(0, allowance - used))} of ${bytes(allowance)}`;

/** @param {Host} [host] @param {UplinkFigures[]} [figures] */
function backupVerdict(host, figures) {
    const backup = backupOf(host);
    if (!backup) return null;
    const limited = figures?.find(({ name, allowance_bytes: allowance }) => name === backup.name && allowance !== null);
    return verdict("warn", backupSentence(host) + (limited ? ` It has ${allowanceLeft(limited)} left.` : ""));
}

/** @param {Host} host @param {UplinkFigures[]} [figures] */
function uplinkTable(host, figures) {
    const rows = host.uplinks.map((uplink) => {
        const fetched = figures?.find(({ name }) => name === uplink.name);
        // The host's report is newer than the figures, so a reason may belong to an earlier state.
        const outdated = fetched?.state !== uplink.state && { reason: null, preferred: false };
        return { ...fetched, ...uplink, ...outdated, peer: host.is_local ? null : host.id };
    });
    const hasFigures = host.reachable && rows.every((row) => "used_bytes" in row);
    return table("Uplinks", hasFigures ? UPLINK_COLUMNS : UPLINK_COLUMNS.slice(0, 3), rows, ({ name }) => name);
}

/** Shows what a host has reported about itself, with the `figures` of its uplinks if they could be fetched. */
function report(host, figures) {
    const age = lastHeard(host) ? ` (${lastHeard(host)})` : "";
    const problem = (one) =>
        h(
            "li",
            { key: one.cause },
            mark(SEVERITY_LEVELS[one.severity]),
            h("div", null, h("p", null, aboutHost(one.cause, host.name)), fixAdvice(one.fix, placeOfFix(host, one))),
        );
    const list = (title, all) => all.length > 0 && section(title, h("ul", { class: "issues" }, all.map(problem)));
    return [
        host.as_of === null && quiet(`${host.name} has not reported its problems and uplinks to this agent.`),
        host.on_reserve && quiet(`Only the reserve of an exhausted uplink connects ${host.name}, so it carries no services.`),
        list(`Problems${age}`, alerts(host)),
        host.uplinks.length > 0 && section(`Uplinks${age}`, uplinkTable(host, figures)),
        list("Advice", host.problems.filter(({ severity }) => severity === "advice")),
    ];
}

function uplinksOf(host) {
    return host?.uplinks.map(({ name, state: word, degradation }) => {
        const level = degradation ? "warn" : (UPLINK_LEVELS[word] ?? "bad");
        return h("div", null, state(`${name} ${degradation ?? word}`, host.reachable ? level : "none"));
    });
}

function history(peer, recent, intervals) {
    if (intervals.length === 0) return quiet("This agent has exchanged nothing with this peer in the last 24 hours.");
    const all = intervals.map(sampleOf);
    const total = (name) => bytes(all.reduce((sum, interval) => sum + interval[name], 0));
    return [
        [...PATH_FIGURES, wireRate(`To ${peer.name}`, `From ${peer.name}`)].map((figure) => {
            const titles = [`${figure.title} in the last minutes`, `${figure.title} for ${peer.name}`];
            return section(figure.title, charts(titles, recent, intervals, figure));
        }),
        section(
            "Bytes on the wire",
            quiet(
                `${total("bytes_sent")} went to ${peer.name} and ${total("bytes_received")} came from it `,
                `since ${clock(all[0].since)}.`,
            ),
        ),
    ];
}

function details({ cluster, path, loaded }) {
    const peer = cluster.peers.find((peer) => peer.id === path[1]);
    const back = h("p", { class: "back" }, h("a", { href: "#/peers" }, "All peers"));
    if (!peer) return [back, head("Peer", null), h("p", null, mark("none"), " This peer is not in the cluster.")];
    const [host, figures] = [cluster.hosts.get(peer.id), loaded.error ? undefined : loaded.value?.uplinks];
    const reported = host && report(host, figures);
    const backup = !cluster.isDown(peer.id) && backupVerdict(host, figures);
    if (peer.is_local) return [back, head(peer.name, "arctic doctor"), backup, reported];
    const traffic = (bps, count) => [rate(bps), h("small", null, `${bytes(count)} since this agent started`)];
    return [
        back,
        head(peer.name, command("peers", "get", peer.name)),
        backup,
        h(
            "dl",
            { class: "facts" },
            fact("Status", status(peer, cluster)),
            fact("Path", pathOf(peer)),
            fact("RTT", roundTrip(peer.rtt_ms)),
            fact("Delay under load", roundTrip(peer.queue_delay_ms)),
            fact("Loss", loss(peer.loss_percent)),
            // These figures are this agent's, whereas "Sent" in the table of uplinks is what the peer has sent.
            peer.bytes_sent !== null && [
                fact(`To ${peer.name}`, traffic(peer.bps_sent, peer.bytes_sent)),
                fact(`From ${peer.name}`, traffic(peer.bps_received, peer.bytes_received)),
            ],
        ),
        reported,
        placeholder(loaded),
        loaded.value && history(peer, cluster.pathSamples.get(peer.id) ?? [], loaded.value.intervals),
    ];
}

const UPLINK_LEVELS = { active: "ok", standby: "ok", untested: "none" };

const UPLINK_COLUMNS = [
    { name: "Uplink", cell: (uplink) => [unbroken(uplink.name), uplink.preferred && h("small", null, "preferred")] },
    { name: "Role", cell: (uplink) => [uplink.role, uplink.metered && h("small", null, "metered")] },
    {
        name: "State",
        cell: (uplink) => [
            uplink.degradation
                ? state("degraded", "warn")
                : state(uplink.state.replaceAll("_", " "), UPLINK_LEVELS[uplink.state] ?? "bad"),
            uplink.reason && h("small", null, uplink.reason),
        ],
    },
    { name: "Sent", class: "figure", cell: (uplink) => rate(uplink.bps_sent) },
    { name: "Received", class: "figure", cell: (uplink) => rate(uplink.bps_received) },
    { name: "RTT", class: "figure", cell: (uplink) => roundTrip(uplink.rtt_ms) },
    { name: "Loss", class: "figure", cell: (uplink) => loss(uplink.loss_percent) },
    {
        name: "Used this month",
        class: "figure",
        cell: ({ name, peer, used_bytes: used }) => {
            const href = `#/usage?${new URLSearchParams({ uplink: name, ...(peer && { peer }) })}`;
            return [bytes(used), h("small", null, h("a", { href }, "Today's clients"))];
        },
    },
    {
        name: "Allowance left",
        class: "figure",
        cell: (uplink) => {
            if (uplink.allowance_bytes === null) return "no limit";
            const used = uplink.used_bytes / uplink.allowance_bytes;
            return [
                gauge(allowanceLeft(uplink), 1 - used, used >= ALLOWANCE_WARN),
                h("small", null, `renews on ${uplink.renews_at.slice(0, 10)}`),
            ];
        },
    },
];

/**
 * Fetches the figures of a host's uplinks. If that fails, the host's page still shows what the host has reported.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} id
 * @returns {Promise<UplinkFigures[] | undefined>}
 */
async function uplinkFigures(cluster, id) {
    // After a reload, the page loads before the snapshot of the cluster does.
    const host = cluster.hosts.get(id) ?? (await call("v1/cluster/hosts")).hosts.find((host) => host.id === id);
    if (!host?.reachable || host.uplinks.length === 0 || (host.on_reserve && !host.is_local)) return undefined;
    const options = { peer: !host.is_local && id, timeoutMs: UPLINKS_TIMEOUT_MS };
    return (await call("v1/uplinks", options).catch(() => null))?.uplinks;
}

export default {
    title: "Peers",
    // A request to a metered host uses up its allowance.
    every: ({ cluster, path }) => (cluster.isMetered(path[1]) ? 60_000 : 15_000),
    async load({ cluster, path: [, id] }) {
        if (!id) return call("v1/uplinks");
        const [{ intervals }, uplinks] = await Promise.all([
            call(`v1/peers/${encodeURIComponent(id)}/history`),
            uplinkFigures(cluster, id),
        ]);
        return { intervals, uplinks };
    },
    view(page) {
        if (page.path[1]) return details(page);
        const { cluster } = page;
        const { peers, license } = cluster;
        const uplinks = page.loaded.value?.uplinks ?? [];
        const urgency = ({ id }) => (cluster.isDown(id) ? 2 : Math.min(1, alerts(cluster.hosts.get(id)).length));
        const matrix = peers.filter((peer) => !["discovered", "handshaking"].includes(peer.status));
        return [
            head("Peers", "arctic peers list"),
            table(
                "Peers",
                [
                    { name: "Peer", cell: (peer) => [link(peer), peer.address && h("small", null, address(peer.address))] },
                    { name: "Status", cell: (peer) => status(peer, cluster) },
                    { name: "Uplinks", cell: (peer) => uplinksOf(cluster.hosts.get(peer.id)) },
                    {
                        name: "RTT",
                        class: "figure",
                        cell: (peer) => (peer.is_local ? "" : roundTrip(peer.rtt_ms)),
                    },
                    {
                        name: "Delay under load",
                        class: "figure",
                        cell: (peer) => (peer.is_local ? "" : roundTrip(peer.queue_delay_ms)),
                    },
                    { name: "Loss", class: "figure", cell: (peer) => (peer.is_local ? "" : loss(peer.loss_percent)) },
                    { name: "Path", cell: (peer) => (peer.is_local ? "" : pathOf(peer)) },
                    { name: "Version", cell: (peer) => peer.version ?? "unknown" },
                ],
                [...peers].sort((a, b) => urgency(b) - urgency(a) || a.name.localeCompare(b.name)),
            ),
            license &&
                quiet(
                    `The license allows ${count(license.nodes.max, "peer")}, and the cluster has ${license.nodes.used}.`,
                ),
            peers.length === 1 &&
                empty(
                    "A cluster needs at least two peers to carry traffic. To invite another host, run:",
                    "arctic peers invite",
                ),
            (page.loaded.error || uplinks.length > 0) &&
                section(
                    `Uplinks of ${cluster.own?.name}`,
                    loadError(page.loaded),
                    uplinks.length > 0 && table("Uplinks", UPLINK_COLUMNS, uplinks),
                ),
            matrix.length > 2 &&
                matrix.length <= MATRIX_MAX &&
                section(
                    "RTT between peers",
                    table(
                        "RTT from each peer to every other peer",
                        [
                            { name: "From", cell: (from) => unbroken(from.name) },
                            ...matrix.map((to) => ({
                                name: `To ${to.name}`,
                                class: "figure",
                                cell: (from) => cell(cluster, from, to),
                            })),
                        ],
                        matrix,
                    ),
                ),
        ];
    },
};
