// The Events page: what this agent has seen happen in the cluster.

import { h } from "./dom.js";
import { clock, count, credentialLabel } from "./format.js";
import { choice, code, command, empty, head, mark, quiet, table } from "./parts.js";

const SHOWN_MAX = 200;
const BAD = ["peer.unhealthy", "peer.unreachable", "service.failed", "cluster.locked", "problem.began", "policy.conflict", "change.reverted"];
const GOOD = ["peer.healthy", "service.applied", "problem.ended"];

/**
 * One failed uplink changes many paths, and their events would bury the one that says what happened.
 * @param {{type: string}} event
 */
export const isMainEvent = ({ type }) => type !== "path.changed";

/**
 * Returns the backup uplink to which an event has moved a host, if any.
 * @param {{type: string, role?: string, to?: string, backup?: string}} event
 */
const movedTo = ({ type, role, to, backup }) => (type === "uplink.switched" && role === "backup" ? to : backup);

/** Describes an event in one sentence that starts with the event's subject. */
export function describeEvent(event, cluster) {
    if (event.backup) return `${event.name} moved to its backup ${event.backup}: ${event.reason}`;
    if (event.type === "uplink.switched" && event.role && (event.from || movedTo(event))) {
        const role = event.role === "backup" ? "backup" : `${event.role} uplink`;
        return `${cluster.own?.name} moved to its ${role} ${event.to}${event.from ? ` from ${event.from}` : ""}`;
    }
    const [kind, what] = event.type.split(".");
    const why = event.type === "service.applied" ? null : (event.message ?? event.reason);
    const subject =
        {
            peer: `Peer ${event.name}`,
            path: `The path to ${event.name} over ${event.path}${event.uplink ? ` by ${event.uplink}` : ""}`,
            service: `Service ${event.name}`,
            route: `The routes of ${event.name}`,
            uplink: event.name ? `Uplink ${event.name}` : "The preferred uplink",
            problem: `A problem on ${event.name}`,
            policy: event.policy === "host" ? "This host's policy" : "The cluster's policy",
            change: "A change",
            license: "The license",
            credential: `Credential ${event.description ? `“${event.description}”` : credentialLabel(event.client_id ?? "")}`,
            drift: "Arctic's kernel configuration",
            forwarding: "IP forwarding",
            cluster: "The cluster",
            agent: `Agent ${event.version ?? ""}`.trim(),
        }[kind] ?? kind;
    const predicate = {
        "path.changed": `is ${event.state}`,
        "route.changed": `changed (it now has ${count(event.routes ?? 0, "route")})`,
        "license.state": `state changed to ${String(event.state).replaceAll("_", " ")}`,
        "policy.changed": `was changed on ${event.author_peer_name ?? event.author_peer_id}, where ${event.actor} ${event.change}${event.removed_rules ? `, which removed: ${event.removed_rules.join("; ")}` : ""}`,
        "policy.conflict": `was merged from simultaneous changes${event.left_out?.length ? `, without: ${event.left_out.join("; ")}` : ""}`,
        "problem.began": "began",
        "problem.ended": "ended",
        "service.failed": "failed",
        "service.transport": `switched to the ${event.effective_transport} transport`,
        "service.switched": `switched to the target peer ${event.current_target_peer_name ?? cluster.peerName(event.current_target_peer_id)}`,
        "uplink.state": `state changed to ${String(event.state).replaceAll("_", " ")}`,
        "uplink.switched": `changed from ${event.from ?? "none"} to ${event.to ?? "none"}`,
        "drift.repaired": `had changed and was restored (${event.reconciler})${event.message ? `; ${event.message}` : ""}`,
        "forwarding.enabled": `was turned on (${event.settings})`,
        "cluster.merged": `merged with ${event.alias}`,
        "cluster.locked": `was locked${event.lock ? ` for ${event.lock.purpose}` : ""}`,
        "agent.started": "started",
        "agent.stopping": "is shutting down",
    }[event.type];
    const verb = ["healthy", "unhealthy", "unreachable"].includes(what) ? `is ${what}` : `was ${what}`;
    return `${subject} ${predicate ?? verb}${why ? `: ${why}` : ""}`;
}

const level = (type) => (BAD.includes(type) ? "bad" : GOOD.includes(type) ? "ok" : "none");

export default {
    title: "Events",
    view({ cluster, query, go }) {
        const shown = query.get("type") ?? "";
        const family = shown === "all" ? "" : shown;
        const families = [...new Set(cluster.events.map((event) => event.type.split(".")[0]))].sort();
        const chosen = cluster.events.filter((event) =>
            family ? event.type.startsWith(`${family}.`) : shown === "all" || isMainEvent(event),
        );
        const options = [["", "all but path changes"], ["all", "all events"], ...families.map((name) => [name, name])];
        return [
            head(
                "Events",
                command("events", "-f", family && "--type", family && `${family}.*`),
                choice("Show ", shown, (type) => go({ type }), options),
            ),
            chosen.length === 0 && empty("There are no events yet."),
            chosen.length > 0 &&
                table(
                    "Events, newest first",
                    [
                        { name: "Time", class: "time", cell: (event) => clock(event.at) },
                        {
                            name: "Event",
                            class: "description",
                            cell: (event) => [
                                mark(movedTo(event) ? "warn" : level(event.type)),
                                " ",
                                describeEvent(event, cluster),
                            ],
                        },
                        { name: "Type", class: "optional", cell: (event) => h("code", null, event.type) },
                    ],
                    chosen.slice(0, SHOWN_MAX),
                ),
            chosen.length > SHOWN_MAX &&
                quiet(
                    `Showing the newest ${SHOWN_MAX} of ${count(chosen.length, "event")}. Run `,
                    code("arctic events"),
                    " to see all of them.",
                ),
        ];
    },
};
