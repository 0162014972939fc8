// The Speed test page: the throughput to a peer with and without Arctic.

import { h } from "./dom.js";
import { asSentence, clock, rate, roundTrip } from "./format.js";
import { isActive } from "./health.js";
import { command, empty, errorMessage, head, quiet, table, verdict, waiting } from "./parts.js";
import { call } from "./session.js";

const TIMEOUT_MS = 65_000;
const LEVELS = { faster: "ok", same: "none", slower: "warn" };
/** The latest speed test of each session, keyed by the session's `Cluster`. */
const runs = new WeakMap();

/** Returns whether any service carries traffic between this host and a peer, or null if that is not known. */
function isCarried(cluster, peer) {
    if (!cluster.hasServices || cluster.isStale) return null;
    const ends = (service) => [service.source_peer_id, service.current_target_peer_id ?? service.target_peer_id];
    const carries = (service) => isActive(service) && (!service.inline || service.inline.state === "carried");
    return cluster.services.some((one) => carries(one) && [cluster.own?.id, peer].every((id) => ends(one).includes(id)));
}

async function measure(cluster, peer, reverse, redraw) {
    const run = { peer, reverse };
    runs.set(cluster, run);
    redraw();
    const options = { json: { compare: true, reverse }, timeoutMs: TIMEOUT_MS };
    try {
        run.found = await call(`v1/peers/${encodeURIComponent(peer)}/perf`, options);
        run.at = Date.now();
        run.isCarried = isCarried(cluster, peer);
    } catch (e) {
        run.error = e;
    }
    redraw();
}

const name = ({ way, congestion, large_buffers }, inUse) =>
    way === "direct"
        ? `Direct (${congestion ?? "host default"}${large_buffers ? ", large buffers" : ""})`
        : `Arctic (${way}${inUse.includes(way) ? ", in use" : ""})`;

/** Shows the agent's conclusion with its first sentence as the headline. */
function conclusion({ verdict: word, message }) {
    const [headline, ...rest] = message.split(/(?<=\.) (?=[A-Z])/);
    return [verdict(LEVELS[word] ?? "none", headline), rest.length > 0 && h("p", null, rest.join(" "))];
}

function bar(result, top, message) {
    if (result.status !== "ok") return message?.includes(result.reason) ? "not measured" : asSentence(result.reason);
    return h(
        "span",
        { class: "bar" },
        h(
            "svg",
            { viewBox: "0 0 100 4", preserveAspectRatio: "none", "aria-hidden": "true" },
            h("rect", {
                class: result.way === "direct" ? "direct" : "part",
                width: (100 * result.mbps) / top,
                height: 4,
            }),
        ),
        rate(result.mbps * 1e6),
    );
}

function results({ found, at, isCarried }) {
    const inUse = isCarried ? found.transports_in_use : [];
    const top = Math.max(1, ...found.ways.map((result) => result.mbps ?? 0));
    const retransmitted = ({ segments, retransmits }) =>
        segments ? `${((100 * retransmits) / segments).toFixed(1)} %` : "unknown";
    return [
        found.message && conclusion(found),
        isCarried === false &&
            h("p", null, `No service carried traffic with ${found.peer_name} during this test, so it shows what Arctic would do.`),
        table(
            "Throughput of each kind of connection",
            [
                { name: "Connection", cell: (result) => name(result, inUse) },
                { name: "Throughput", class: "wide", cell: (result) => bar(result, top, found.message) },
                { name: "Retransmits", class: "figure", cell: retransmitted },
                { name: "RTT under load", class: "figure", cell: (result) => roundTrip(result.rtt_loaded_ms) },
            ],
            found.ways,
            (result) => `${result.way} ${result.congestion} ${result.large_buffers}`,
        ),
        quiet(`The test ended at ${clock(at)}. RTT of the idle path: ${roundTrip(found.rtt_idle_ms)}.`),
    ];
}

export default {
    title: "Speed test",
    scope: "admin",
    view({ cluster, query, go }) {
        const others = cluster.peers.filter((peer) => !peer.is_local);
        if (!others.length) {
            const text = "A speed test needs a second peer. To invite another host, run:";
            return [head(this.title, null), empty(text, "arctic peers invite")];
        }
        // The link in the menu has no parameters, and leads back to the latest test.
        const run = runs.get(cluster);
        const peer = others.find((peer) => peer.id === (query.get("peer") ?? run?.peer)) ?? others[0];
        const reverse = query.has("to") ? query.get("to") === "peer" : Boolean(run?.reverse);
        const isRunning = run && !run.found && !run.error;
        const isShown = run && run.peer === peer.id && run.reverse === reverse;
        const submit = (event) => {
            event.preventDefault();
            measure(cluster, peer.id, reverse, () => go({}));
        };
        const choice = (label, value, choose, options) =>
            h(
                "label",
                null,
                label,
                h(
                    "select",
                    { value, onchange: (event) => choose(event.target.value), disabled: isRunning },
                    options.map(([value, text]) => h("option", { value }, text)),
                ),
            );
        return [
            head(this.title, command("perf", peer.name, "--compare", reverse && "--reverse")),
            h("p", null, "Compare the throughput to a peer over a direct connection and through Arctic."),
            h(
                "form",
                { class: "packet", onsubmit: submit },
                choice(
                    "Peer",
                    peer.id,
                    (id) => go({ peer: id }),
                    others.map((peer) => [peer.id, peer.name]),
                ),
                choice("Direction", reverse ? "peer" : "here", (to) => go({ to }), [
                    ["here", "Download from the peer"],
                    ["peer", "Upload to the peer"],
                ]),
                h("button", { disabled: isRunning }, "Start test"),
            ),
            isRunning && waiting("Measuring each kind of connection for a few seconds…"),
            isShown && run.error && errorMessage(run.error),
            isShown && run.found && results(run),
        ];
    },
};
