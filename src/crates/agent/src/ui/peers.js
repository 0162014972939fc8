// The Peers page: the members of the cluster, and the RTT between each pair of them.

import { h } from "./dom.js";
import { ago, clock, count, roundTrip } from "./format.js";
import { address, empty, head, mark, quiet, section, state, table, unbroken } from "./parts.js";
import { now } from "./session.js";

const MATRIX_MAX = 16;

/** Returns the entry for the peer `to` in the peer list of `from`, or null if that list is not available. */
export function viewOf(cluster, from, to) {
    const list = from.is_local ? cluster.peers : cluster.views.get(from.id);
    return list?.find((peer) => peer.id === to.id) ?? null;
}

/** Returns the name of the relay through which a peer is reached, or null if the path has no relay. */
export const relayOf = (peer) => peer.reached_by?.match(/^relay (.+)/s)?.[1] ?? null;

/** Describes the path by which a peer is reached. */
export function pathOf(peer) {
    if (relayOf(peer)) return `via relay ${relayOf(peer)}`;
    return { endpoint: "direct", reverse: "reverse connection" }[peer.reached_by] ?? peer.reached_by ?? "none";
}

function status(peer, cluster) {
    if (peer.is_local) return state("this agent", "ok");
    const since = cluster.unresponsive.get(peer.id);
    if (since) return [state("not responding", "bad"), h("small", null, `since ${clock(since)}`)];
    return [state(peer.status), peer.reason && h("small", null, peer.reason)];
}

function cell(cluster, from, to) {
    if (from.id === to.id) return h("span", { class: "quiet" }, "–");
    const view = viewOf(cluster, from, to);
    if (!view || (from.is_local && cluster.unresponsive.has(to.id)))
        return h("span", { class: "quiet" }, view ? "not responding" : "unknown");
    if (view.status !== "healthy") return [mark("bad"), " ", view.status];
    return [roundTrip(view.rtt_ms), relayOf(view) && h("small", null, pathOf(view))];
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
                    { name: "Peer", cell: (peer) => unbroken(peer.name) },
                    { name: "Status", cell: (peer) => status(peer, cluster) },
                    {
                        name: "RTT",
                        class: "figure",
                        cell: (peer) => (peer.is_local ? "" : roundTrip(peer.rtt_ms)),
                    },
                    { name: "Path", cell: (peer) => (peer.is_local ? "" : pathOf(peer)) },
                    { name: "Address", cell: (peer) => peer.address && address(peer.address) },
                    {
                        name: "Last seen",
                        class: "time",
                        cell: (peer) => (peer.is_local ? "" : ago(peer.last_seen, now())),
                    },
                    { name: "Version", cell: (peer) => peer.version ?? "unknown" },
                ],
                peers,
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
            matrix.length > 2 &&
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
