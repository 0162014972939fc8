// The Peers page: the members of the cluster, the RTT between each pair of them, and the history of the path to each.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { ago, bytes, clock, count, loss, rate, roundTrip } from "./format.js";
import { SEVERITY_LEVELS, alerts, lastHeard } from "./health.js";
import {
    address,
    command,
    empty,
    fact,
    fixAdvice,
    head,
    mark,
    placeholder,
    quiet,
    section,
    state,
    table,
    unbroken,
} from "./parts.js";
import { call, now } from "./session.js";

/** The most peers whose RTTs fit in a matrix. The Topology page has the links of a larger cluster. */
const MATRIX_MAX = 8;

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
        return state(count(problems.length, "problem"), SEVERITY_LEVELS[problems[0].severity]);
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

const HISTORY = [
    { title: "RTT", series: [["rtt_ms", "RTT"]], format: roundTrip, topMin: 1 },
    { title: "Packet loss", series: [["loss_percent", "Loss"]], format: loss, topMin: 1 },
    {
        title: "Rate on the wire",
        series: [
            ["bps_sent", "Sent"],
            ["bps_received", "Received"],
        ],
        format: (bps) => rate(Math.round(bps)),
        topMin: 1000,
    },
];

function sampleOf(interval) {
    const at = Date.parse(interval.ended_at);
    return { ...interval, at, since: at - interval.duration_ms };
}

export function trafficChart(intervals) {
    const all = intervals.map(sampleOf);
    const period = [all[0].since, all.at(-1).at];
    return chart("Traffic with all peers", all, { ...HISTORY.at(-1), period, resolution: "Per 5 min" });
}

/** Shows what a host has reported about itself. */
function report(host) {
    const age = lastHeard(host) ? ` (${lastHeard(host)})` : "";
    const problem = ({ severity, cause, fix }) =>
        h("li", { key: cause }, mark(SEVERITY_LEVELS[severity]), h("div", null, h("p", null, cause), fixAdvice(fix)));
    const list = (title, all) => all.length > 0 && section(title, h("ul", { class: "issues" }, all.map(problem)));
    return [
        host.as_of === null && quiet("This host has not reported its problems and uplinks to this agent."),
        host.on_reserve && quiet("Only the reserve of an exhausted uplink connects this host, so it carries no services."),
        list(`Problems${age}`, alerts(host)),
        host.uplinks.length > 0 &&
            section(`Uplinks${age}`, table("Uplinks", UPLINK_COLUMNS.slice(0, 3), host.uplinks, ({ name }) => name)),
        list("Advice", host.problems.filter(({ severity }) => severity === "advice")),
    ];
}

function uplinksOf(host) {
    return host?.uplinks.map(({ name, state: word, degradation }) => {
        const level = degradation ? "warn" : (UPLINK_LEVELS[word] ?? "bad");
        return h("div", null, state(`${name} ${degradation ?? word}`, host.reachable ? level : "none"));
    });
}

function history(peer, intervals) {
    if (intervals.length === 0) return quiet("This agent has exchanged nothing with this peer in the last 24 hours.");
    const all = intervals.map(sampleOf);
    const period = [all[0].since, all.at(-1).at];
    const total = (name) => bytes(all.reduce((sum, interval) => sum + interval[name], 0));
    return [
        HISTORY.map(({ title, ...options }) => {
            const samples = all.filter((sample) => sample[options.series[0][0]] !== null);
            return section(
                title,
                samples.length === 0
                    ? quiet("This has not been measured, because too few packets were exchanged.")
                    : chart(`${title} for ${peer.name}`, samples, { ...options, period, resolution: "Per 5 min" }),
            );
        }),
        section(
            "Bytes on the wire",
            quiet(`${total("bytes_sent")} sent and ${total("bytes_received")} received since ${clock(period[0])}.`),
        ),
    ];
}

function details({ cluster, path, loaded }) {
    const peer = cluster.peers.find((peer) => peer.id === path[1]);
    const back = h("p", { class: "back" }, h("a", { href: "#/peers" }, "All peers"));
    if (!peer) return [back, head("Peer", null), h("p", null, mark("none"), " This peer is not in the cluster.")];
    const reported = cluster.hosts.has(peer.id) && report(cluster.hosts.get(peer.id));
    if (peer.is_local) return [back, head(peer.name, "arctic doctor"), reported];
    const traffic = (bps, count) => [rate(bps), h("small", null, `${bytes(count)} since this agent started`)];
    return [
        back,
        head(peer.name, command("peers", "get", peer.name)),
        h(
            "dl",
            { class: "facts" },
            fact("Status", status(peer, cluster)),
            fact("Path", pathOf(peer)),
            fact("RTT", roundTrip(peer.rtt_ms)),
            fact("Delay under load", roundTrip(peer.queue_delay_ms)),
            fact("Loss", loss(peer.loss_percent)),
            peer.bytes_sent !== null && [
                fact("Sent", traffic(peer.bps_sent, peer.bytes_sent)),
                fact("Received", traffic(peer.bps_received, peer.bytes_received)),
            ],
        ),
        reported,
        placeholder(loaded),
        loaded.value && history(peer, loaded.value.intervals),
    ];
}

const UPLINK_LEVELS = { active: "ok", standby: "ok", untested: "none" };

const UPLINK_COLUMNS = [
    { name: "Uplink", cell: (uplink) => [unbroken(uplink.name), uplink.preferred && h("small", null, "preferred")] },
    { name: "Role", cell: (uplink) => uplink.role },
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
        cell: (uplink) => [
            bytes(uplink.used_bytes),
            uplink.allowance_bytes !== null && h("small", null, `of ${bytes(uplink.allowance_bytes)}`),
        ],
    },
];

export default {
    title: "Peers",
    every: 15_000,
    load: async ({ path }) => (path[1] ? call(`v1/peers/${encodeURIComponent(path[1])}/history`) : call("v1/uplinks")),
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
            uplinks.length > 0 && section("Uplinks of this host", table("Uplinks", UPLINK_COLUMNS, uplinks)),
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
