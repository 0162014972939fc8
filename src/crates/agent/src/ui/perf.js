import { h } from "./dom.js";
import { rate, roundTrip } from "./format.js";
import { command, empty, head, quiet, refusal, table, verdict, waiting } from "./parts.js";
import { call } from "./session.js";

const PATIENCE_MS = 65_000;
const LEVELS = { faster: "ok", same: "none", slower: "warn" };
/** What was measured last, of each sign-in. */
const runs = new WeakMap();

async function measure(cluster, peer, reverse, redraw) {
    const run = { peer, reverse };
    runs.set(cluster, run);
    redraw();
    const asked = { json: { compare: true, reverse }, patience: PATIENCE_MS };
    try {
        run.found = await call(`v1/peers/${encodeURIComponent(peer)}/perf`, asked);
    } catch (e) {
        run.error = e;
    }
    redraw();
}

const name = ({ way, congestion }) => (way === "direct" ? `Direct, ${congestion ?? "as hosts do"}` : `Arctic, ${way}`);

function bar(way, top) {
    if (way.status !== "ok") return way.reason;
    return h(
        "span",
        { class: "bar" },
        h(
            "svg",
            { viewBox: "0 0 100 4", preserveAspectRatio: "none", "aria-hidden": "true" },
            h("rect", { class: way.way === "direct" ? "direct" : "part", width: (100 * way.mbps) / top, height: 4 }),
        ),
        rate(way.mbps * 1e6),
    );
}

function answer(found) {
    const top = Math.max(1, ...found.ways.map((way) => way.mbps ?? 0));
    const again = ({ segments, retransmits }) =>
        segments ? `${((100 * retransmits) / segments).toFixed(1)} %` : "not known";
    return [
        found.message && verdict(LEVELS[found.verdict] ?? "none", found.message),
        table(
            "Rate by each way",
            [
                { name: "Path", cell: name },
                { name: "Rate", class: "wide", cell: (way) => bar(way, top) },
                { name: "Sent again", class: "figure", cell: again },
                { name: "Round trip under load", class: "figure", cell: (way) => roundTrip(way.rtt_loaded_ms) },
            ],
            found.ways,
            (way) => `${way.way} ${way.congestion}`,
        ),
        quiet(`Round trip of the idle path: ${roundTrip(found.rtt_idle_ms)}.`),
    ];
}

export default {
    title: "Before and after",
    scope: "admin",
    view({ cluster, query, go }) {
        const others = cluster.peers.filter((peer) => !peer.is_local);
        if (!others.length) {
            const text = "A path has two ends. This prints the line by which another host joins:";
            return [head(this.title, null), empty(text, "arctic peers invite")];
        }
        const peer = others.find((peer) => peer.id === query.get("peer")) ?? others[0];
        const reverse = query.get("to") === "peer";
        const run = runs.get(cluster);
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
            h("p", null, "How fast the path to a peer is over a direct connection, and how fast through Arctic."),
            h(
                "form",
                { class: "packet", onsubmit: submit },
                choice(
                    "Peer",
                    peer.id,
                    (id) => go({ peer: id }),
                    others.map((peer) => [peer.id, peer.name]),
                ),
                choice("Direction", reverse ? "peer" : "", (to) => go({ to }), [
                    ["", "from the peer to here"],
                    ["peer", "from here to the peer"],
                ]),
                h("button", { disabled: isRunning }, "Measure"),
            ),
            isRunning && waiting("Each way is measured for 5 s, one after the other …"),
            isShown && run.error && refusal(run.error),
            isShown && run.found && answer(run.found),
        ];
    },
};
