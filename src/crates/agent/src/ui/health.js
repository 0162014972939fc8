// Collects the cluster's issues, and summarizes its health in one sentence.

import { clock, count, date, names } from "./format.js";

export const RENEW = "arctic license update --license-file license.json --all";
const RENEW_SELF_ISSUED = "arctic license create --renew --out - | arctic license update --license-file - --all";
/** The doctor's checks that are left out, because the dashboard has fresher data on peers, services and the license. */
const SHOWN_LIVE = ["path.api", "service.state", "license.state"];
const RANK = { bad: 0, warn: 1 };

export const failure = (service) => service.conditions.find((condition) => condition.status === "failed");

/** Returns everything that needs attention as `{level: "bad"|"warn", text, fix}`, with the most severe issues first. */
export function issues(cluster) {
    const { license, status, peers, services, unresponsive } = cluster;
    const found = [];
    const add = (level, text, fix = null) => found.push({ level, text, fix });
    const lost = peers.filter((peer) => ["unhealthy", "unreachable"].includes(peer.status));
    for (const peer of lost) add("bad", `${peer.name} is ${peer.status}${peer.reason ? `: ${peer.reason}` : ""}`);
    for (const [id, since] of unresponsive) {
        add("bad", `${cluster.peerName(id)} has not responded since ${clock(since)}`);
    }
    for (const service of services) {
        const failed = failure(service);
        if (failed) add("bad", `${service.name}: ${failed.message}`, `arctic services get ${service.name}`);
        else if (service.state !== "active")
            add("bad", `${service.name} is inactive`, `arctic services get ${service.name}`);
    }
    const isNew = (text) => !found.some((issue) => issue.text === text);
    for (const { id, status, summary, cause, fix } of cluster.checks) {
        const level = { fail: "bad", warn: "warn" }[status];
        if (level && !SHOWN_LIVE.includes(id) && isNew(cause)) add(level, cause ?? summary, fix);
    }
    for (const { cause, fix } of status?.findings ?? []) if (isNew(cause)) add("warn", cause, fix);
    const isShown = (text) => /^peer .* is (unhealthy|unreachable)/.test(text) || license?.warnings.includes(text);
    for (const text of status?.warnings ?? []) if (!isShown(text) && isNew(text)) add("warn", text);
    if (license?.license.public_key && license.state !== "valid") {
        const text = `The expiry date of your self-signed license is ${date(license.expires_at)}`;
        add("warn", `${text}, but this agent keeps working after that date`, RENEW_SELF_ISSUED);
    } else if (license && license.state !== "valid") {
        const ends = {
            warning: `expires on ${date(license.expires_at)}`,
            suspended: "is suspended, so all services have stopped",
        };
        const text = ends[license.state] ?? `expired on ${date(license.expires_at)}`;
        add(license.state === "warning" ? "warn" : "bad", `The license ${text}`, RENEW);
    }
    return found.sort((a, b) => RANK[a.level] - RANK[b.level]);
}

const needAttention = (n, more = "") => `${count(n, `${more}issue needs`, `${more}issues need`)} attention`;

/** Returns the headline of the Overview page as `{level: "ok"|"warn"|"bad", text}`. */
export function headline(cluster, found = issues(cluster)) {
    const { peers, services } = cluster;
    const down = peers.filter((peer) => cluster.isDown(peer.id));
    if (down.length) {
        const isAffected = (service) =>
            down.some(({ id }) => id === service.source_peer_id || id === service.target_peer_id);
        const affected = services.filter(isAffected).length;
        const what = affected ? `, and ${count(affected, "service")} ${affected === 1 ? "is" : "are"} affected` : "";
        return {
            level: "bad",
            text: `${names(down.map((peer) => peer.name))} ${down.length === 1 ? "is" : "are"} not responding${what}.`,
        };
    }
    const broken = services.filter((service) => service.state !== "active" || failure(service));
    if (broken.length) {
        return {
            level: "bad",
            text: `${names(broken.map((service) => service.name))} ${broken.length === 1 ? "is" : "are"} not carrying traffic.`,
        };
    }
    if (found[0]?.level === "bad") {
        return {
            level: "bad",
            text: `${found[0].text.replace(/\.$/, "")}${found.length > 1 ? `. ${needAttention(found.length - 1, "more ")}` : ""}.`,
        };
    }
    const members = peers.filter((peer) => peer.is_local || peer.status === "healthy").length;
    const subject = [
        { 1: "The only peer", 2: "Both peers" }[members] ?? `All ${members} peers`,
        services.length > 0 && count(services.length, "service"),
    ]
        .filter(Boolean)
        .join(" and ");
    const verb = members === 1 && !services.length ? "is" : "are";
    return {
        level: found.length ? "warn" : "ok",
        text: `${subject} ${verb} healthy${found.length ? `, but ${needAttention(found.length)}` : ""}.`,
    };
}
