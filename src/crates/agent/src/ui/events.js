import { h } from "./dom.js";
import { clock, count } from "./format.js";
import { choice, code, command, empty, head, mark, quiet, table } from "./parts.js";

const SHOWN_MAX = 200;
const BAD = ["peer.unhealthy", "peer.unreachable", "service.failed", "cluster.locked"];
const GOOD = ["peer.healthy", "service.applied"];

/** An event in words, names first. */
export function happening(event, cluster) {
    const [kind, what] = event.type.split(".");
    const why = event.type === "service.applied" ? null : (event.message ?? event.reason);
    const subject =
        {
            peer: `Peer ${event.name}`,
            service: `Service ${event.name}`,
            route: `Routes of ${event.name}`,
            license: "The license",
            credential: `Credential ${event.description || event.client_id}`,
            drift: "Rules in the kernel",
            forwarding: "IP forwarding",
            cluster: "The cluster",
            agent: `The agent ${event.version ?? ""}`.trim(),
        }[kind] ?? kind;
    const said = {
        "route.changed": `changed, now ${event.routes}`,
        "license.state": `is ${String(event.state).replaceAll("_", " ")}`,
        "service.applied": "is applied",
        "service.switched": `now leads to ${event.current_target_peer_name ?? cluster.peerName(event.current_target_peer_id)}`,
        "drift.repaired": `were put back (${event.reconciler})`,
        "forwarding.enabled": `was turned on (${event.settings})`,
        "cluster.merged": `merged with ${event.alias}`,
        "cluster.locked": `is locked${event.lock ? ` for ${event.lock.purpose}` : ""}`,
        "agent.stopping": "stops",
    }[event.type];
    const verb = ["healthy", "unhealthy", "unreachable"].includes(what) ? `is ${what}` : what;
    return `${subject} ${said ?? verb}${why ? `: ${why}` : ""}`;
}

const level = (type) => (BAD.includes(type) ? "bad" : GOOD.includes(type) ? "ok" : "none");

export default {
    title: "Events",
    view({ cluster, query, go }) {
        const family = query.get("type") ?? "";
        const families = [...new Set(cluster.events.map((event) => event.type.split(".")[0]))].sort();
        const chosen = cluster.events.filter((event) => !family || event.type.startsWith(`${family}.`));
        const options = [["", "everything"], ...families.map((name) => [name, name])];
        return [
            head(
                "Events",
                command("events", "-f", family && "--type", family && `${family}.*`),
                choice("Show ", family, (type) => go({ type }), options),
            ),
            chosen.length === 0 && empty("Nothing has happened yet."),
            chosen.length > 0 &&
                table(
                    "Events, newest first",
                    [
                        { name: "Time", class: "time", cell: (event) => clock(event.at) },
                        {
                            name: "What happened",
                            class: "said",
                            cell: (event) => [mark(level(event.type)), " ", happening(event, cluster)],
                        },
                        { name: "Type", class: "more", cell: (event) => h("code", null, event.type) },
                    ],
                    chosen.slice(0, SHOWN_MAX),
                ),
            chosen.length > SHOWN_MAX &&
                quiet(
                    `The newest ${SHOWN_MAX} of ${count(chosen.length, "event")}; `,
                    code("arctic events"),
                    " prints them all.",
                ),
        ];
    },
};
