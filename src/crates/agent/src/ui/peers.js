import { h } from "./dom.js";
import { ago, clock, count, roundTrip } from "./format.js";
import { empty, head, mark, quiet, section, state, table } from "./parts.js";
import { now } from "./session.js";

const MATRIX_MAX = 16;

/** What `from` says of `to`, or null. */
export function seen(cluster, from, to) {
    const list = from.is_local ? cluster.status?.peers : cluster.views.get(from.id);
    return list?.find((peer) => peer.id === to.id) ?? null;
}

function status(peer, cluster) {
    if (peer.is_local) return state("this agent", "ok");
    if (cluster.silent.has(peer.id))
        return [state("silent"), h("small", null, `since ${clock(cluster.silent.get(peer.id))}`)];
    return [state(peer.status), peer.reason && h("small", null, peer.reason)];
}

function cell(cluster, from, to) {
    if (from.id === to.id) return h("span", { class: "quiet" }, "self");
    const view = seen(cluster, from, to);
    if (!view || (from.is_local && cluster.silent.has(to.id)))
        return h("span", { class: "quiet" }, view ? "silent" : "unknown");
    return view.status === "healthy" ? roundTrip(view.rtt_ms) : [mark("bad"), " ", view.status];
}

export default {
    title: "Peers",
    view({ cluster }) {
        const { peers, license } = cluster;
        const matrix = peers
            .filter((peer) => !["discovered", "handshaking"].includes(peer.status))
            .slice(0, MATRIX_MAX);
        return [
            head("Peers", "arctic peers list"),
            table(
                "Peers",
                [
                    { name: "Peer", cell: (peer) => peer.name },
                    { name: "Status", cell: (peer) => status(peer, cluster) },
                    {
                        name: "Round trip",
                        class: "figure",
                        cell: (peer) => (peer.is_local ? "" : roundTrip(peer.rtt_ms)),
                    },
                    { name: "Reached", cell: (peer) => (peer.is_local ? "" : (peer.reached_by ?? "not now")) },
                    { name: "Address", class: "long", cell: (peer) => h("code", null, peer.address) },
                    {
                        name: "Last heard",
                        class: "time",
                        cell: (peer) => (peer.is_local ? "" : ago(peer.last_seen, now())),
                    },
                    { name: "Version", cell: (peer) => peer.version ?? "unknown" },
                ],
                peers,
            ),
            license &&
                quiet(`The license is good for ${count(license.nodes.max, "peer")}; ${license.nodes.used} are used.`),
            peers.length === 1 &&
                empty(
                    "One peer carries nothing. This prints the line by which another host joins:",
                    "arctic peers invite",
                ),
            matrix.length > 2 &&
                section(
                    "Round trip from each to each",
                    table(
                        "Round trip from each peer to each",
                        [
                            { name: "From", cell: (from) => from.name },
                            ...matrix.map((to) => ({
                                name: `to ${to.name}`,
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
