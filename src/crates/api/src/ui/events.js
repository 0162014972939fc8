// The Events page: what this agent has seen happen in the cluster.

import { h } from "./dom.js";
import { aboutHost, capitalized, clock, count, credentialLabel, names } from "./format.js";
import { choice, code, command, empty, head, mark, quiet, table, waiting } from "./parts.js";

const SHOWN_MAX = 200;
const BAD = ["peer.unhealthy", "peer.unreachable", "service.failed", "cluster.locked", "problem.began", "policy.conflict", "change.reverted"];
const GOOD = ["peer.healthy", "service.applied", "problem.ended", "inline.carried"];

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

const spaced = (word) => String(word).replaceAll("_", " ");
const listed = (lead, items) => (items?.length ? `${lead} ${items.join("; ")}` : "");
const because = (reason) => (reason ? `: ${reason}` : "");
const peerOf = (event, role) => event[`${role}_peer_name`] ?? event[`${role}_peer_id`] ?? "a peer";
const service = (e) => `The service ${e.name} of ${peerOf(e, "source")}`;
const holder = (e) => e.lock?.holder_name ?? "A peer";
const traffic = (e, own) => `the traffic between ${own} and ${e.name} (${e.addresses.join(", ")})`;

function credential(e) {
    const name = e.description ? `“${e.description}”` : credentialLabel(e.client_id ?? "");
    return `The credential ${name} of ${peerOf(e, "issuer")}`;
}

function uplinkSwitch({ from, to, role }, own) {
    if (!to) return `${own} has no preferred uplink any more${from ? `, after ${from}` : ""}`;
    const kind = role === "backup" ? "backup" : `${role ?? "preferred"} uplink`;
    return `${own} moved to its ${kind} ${to}${from ? ` from ${from}` : ""}`;
}

function policyChange(e) {
    const policy = e.policy === "host" ? "The host's own policy" : "The cluster's policy";
    return `${policy} was changed on ${peerOf(e, "author")}, where ${e.actor} ${e.change}${listed(", which removed:", e.removed_rules)}`;
}

/** The sentence for each type of event, without its full stop. `own` is the name of the host that has recorded the event. */
const SENTENCES = {
    "peer.added": (e) => `${e.name} joined the cluster`,
    "peer.removed": (e) => `${e.name} was removed from the cluster`,
    "peer.healthy": (e) => `${e.name} is healthy`,
    "peer.unhealthy": (e) => `${e.name} is unhealthy${because(e.reason)}`,
    "peer.unreachable": (e) => `${e.name} is unreachable${because(e.reason)}`,
    "service.created": (e) => `${service(e)} was created`,
    "service.updated": (e) => `${service(e)} was changed`,
    "service.deleted": (e) => `${service(e)} was deleted`,
    "service.applied": (e, own) => `${service(e)} was applied on ${own}`,
    "service.failed": (e, own) => `${service(e)} failed on ${own}${because(e.message)}`,
    "service.switched": (e) => `${service(e)} switched to the target peer ${peerOf(e, "current_target")}`,
    "service.transport": (e) => `${service(e)} switched to the ${e.effective_transport} transport${because(e.reason)}`,
    "route.changed": (e, own) =>
        `${own} noted a change to the routes of the service ${e.name}, which now has ${count(e.routes ?? 0, "route")}`,
    "uplink.state": (e, own) =>
        `The state of the uplink ${e.name} of ${own} changed to ${spaced(e.state)}${because(e.reason)}`,
    "uplink.switched": (e, own) => uplinkSwitch(e, own),
    "license.state": (e, own) => `The state of the license on ${own} changed to ${spaced(e.state)}`,
    "credential.created": (e) => `${credential(e)} was created`,
    "credential.revoked": (e) => `${credential(e)} was revoked`,
    "credential.rotated": (e) => `${credential(e)} got a new secret`,
    "drift.repaired": (e, own) =>
        `${own} restored its kernel configuration (${e.reconciler}), which had changed${because(e.message)}`,
    "forwarding.enabled": (e, own) => `${own} turned IP forwarding on (${e.settings})`,
    "cluster.merged": (e, own) => `The cluster of ${own} merged with the cluster ${e.alias}`,
    "cluster.locked": (e) => `${holder(e)} locked the cluster${because(e.lock?.purpose)}`,
    "cluster.unlocked": (e) => `${holder(e)} no longer holds the cluster lock`,
    "agent.started": (e, own) => `The agent of ${own} started with version ${e.version}`,
    "agent.stopping": (e, own) => `The agent of ${own} began to shut down`,
    "path.changed": (e, own) =>
        `The path from ${own} to ${e.name} over ${e.path}${e.uplink ? ` by ${e.uplink}` : ""} is ${e.state}${because(e.reason)}`,
    "problem.began": (e) => `A problem began on ${e.name}${because(aboutHost(e.reason, e.name))}`,
    "problem.ended": (e) => `A problem ended on ${e.name}, which was${because(aboutHost(e.reason, e.name))}`,
    "policy.changed": (e) => policyChange(e),
    "policy.conflict": (e) =>
        `The cluster's policy was merged from simultaneous changes on ${names(e.peers)}${listed(", without:", e.left_out)}`,
    "change.reverted": (e, own) => `${own} reverted a change${listed(" to", e.restored)}, because ${e.reason}`,
    "change.reapplied": (e, own) =>
        `${own} made a change${listed(" to", e.objects)} again, because undoing it did not restore contact`,
    "inline.carried": (e, own) => `Arctic carries ${traffic(e, own)}`,
    "inline.in_clear": (e, own) => `${capitalized(traffic(e, own))} travels in clear, because ${e.reason}`,
};

/** Describes an event in one sentence that names the peer that it is about. */
export function describeEvent(event, cluster) {
    const own = cluster.own?.name;
    // The log may hold a type that only a later release knows, after a rollback.
    const sentence = SENTENCES[event.type] ?? (() => `${own} recorded an event of the type ${event.type}`);
    const text = event.backup
        ? `${event.name} moved to its backup ${event.backup}${because(aboutHost(event.reason, event.name))}`
        : aboutHost(sentence(event, own), own);
    return text.endsWith(".") ? text : `${text}.`;
}

/** Stands in for an empty list of events, which means nothing until the agent has sent those that it keeps. */
export function noEvents(live, text = "There are no events yet.") {
    if (live.hasBacklog) return empty(text);
    return live.state === "stale" ? empty("The events cannot be loaded at the moment.") : waiting();
}

const level = (type) => (BAD.includes(type) ? "bad" : GOOD.includes(type) ? "ok" : "none");

export default {
    title: "Events",
    view({ cluster, live, query, go }) {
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
            chosen.length === 0 && noEvents(live, family ? "There are no events of this kind." : undefined),
            chosen.length > 0 &&
                table(
                    "Events, newest first",
                    [
                        { name: "Time", class: "time", cell: (event) => clock(event.at) },
                        {
                            name: "Event",
                            class: "description",
                            cell: (event) => [
                                mark(movedTo(event) || event.type === "inline.in_clear" ? "warn" : level(event.type)),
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
