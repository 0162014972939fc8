// Collects the cluster's issues, and summarizes its health in one sentence.

import { aboutHost, clock, count, date, duration, names } from "./format.js";
import { isInterrupted } from "./inline.js";

export const RENEW = "arctic license update --license-file license.json --all";
const RENEW_SELF_ISSUED = "arctic license create --renew --out - | arctic license update --license-file - --all";
/** Returns whether a problem of this host is left out, because the dashboard has fresher data on its subject. */
const isShownLive = ({ id }, cluster) => id === "license.state" || (id === "service.state" && cluster.hasServices);
export const SEVERITY_LEVELS = { fail: "bad", warn: "warn", advice: "none" };
const RANK = { bad: 0, warn: 1 };

export const failure = (service) => service.conditions.find((condition) => condition.status === "failed");

/** A service whose peer is silent only over UDP falls back to TCP. */
const stoppage = (service) =>
    service.conditions.find(({ status, message }) => status === "failed" && !message.includes("go over TCP"));

/**
 * Returns whether a service can carry traffic. As in `arctic status`, it needs its source and one of its targets. An inline
 * service must also be known to work, although its servers may prefer the wire.
 * @param {{state: string, isSourceDown: boolean, areTargetsDown: boolean, inline: ?{state: string}}} service
 */
export const isActive = (service) =>
    service.state === "active" &&
    !stoppage(service) &&
    !service.isSourceDown &&
    !service.areTargetsDown &&
    !isInterrupted(service.inline) &&
    service.inline?.state !== "unknown";

/** Returns the name of the host on which a problem of `host` is fixed, or null if the host's silence is the problem. */
export const placeOfFix = (host, problem) => (!host.reachable && problem.id === "path.api" ? null : host.name);

/**
 * @typedef {{name: string, role: string, state: string, degradation: ?string, metered: boolean}} Uplink
 * @typedef {{id: string, name: string, is_local: boolean, reachable: boolean, uplinks: Uplink[]}} Host
 */

/**
 * Returns the backup uplink that has taken over a host's traffic, if any.
 * @param {Host} [host]
 */
export function backupOf(host) {
    const active = host?.reachable ? host.uplinks.filter(({ state }) => state === "active") : [];
    if (active.some(({ role, degradation }) => role !== "backup" && !degradation)) return undefined;
    return active.find(({ role }) => role === "backup");
}

/** @param {Host} [host] */
export function backupSentence(host) {
    const backup = backupOf(host);
    return backup && `${host?.name} is on its backup ${backup.name}${backup.metered ? ", which is metered" : ""}.`;
}

export const alerts = (host) => host?.problems.filter(({ severity }) => severity !== "advice") ?? [];

/** Says how old the state of an unreachable host is. */
export const lastHeard = (host) =>
    host && !host.reachable && host.age_s !== null ? `last heard ${duration(host.age_s * 1000)} ago` : null;

/** Returns everything that needs attention as `{level: "bad"|"warn", text, fix, host, place}`, the most severe first. */
export function issues(cluster) {
    const { license, status, peers, hosts, services, unresponsive } = cluster;
    const found = [];
    const add = (level, text, fix = null, host = null, place = null) => found.push({ level, text, fix, host, place });
    for (const host of hosts.values()) {
        for (const problem of alerts(host)) {
            if (host.is_local && isShownLive(problem, cluster)) continue;
            const cause = aboutHost(problem.cause, host.name);
            add(SEVERITY_LEVELS[problem.severity], cause, problem.fix, host, placeOfFix(host, problem));
        }
    }
    for (const { id, name, status } of peers) {
        const isListed = found.some(({ host, level }) => host?.id === id && level === "bad");
        if (status === "unreachable" && !isListed) add("bad", `${name} is unreachable`);
    }
    for (const [id, since] of unresponsive) {
        add("bad", `${cluster.peerName(id)} has not responded since ${clock(since)}`);
    }
    for (const service of services.filter(isBroken)) {
        const ends = [service.source_peer_id, service.target_peer_id];
        if (ends.some((id) => cluster.isDown(id) || hosts.get(id)?.on_reserve)) continue;
        const why = stoppage(service) ? `: ${stoppage(service).message}` : " is inactive";
        add("bad", service.name + why, `arctic services get ${service.name}`);
    }
    const isNew = (text) => !found.some((issue) => issue.text === text);
    const isShown = (text) => /^peer .* is (unhealthy|unreachable)/.test(text) || license?.warnings.includes(text);
    const warnings = status?.warnings.filter((text) => !isShown(text)) ?? [];
    for (const text of warnings.map((text) => aboutHost(text, cluster.own?.name))) if (isNew(text)) add("warn", text);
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
    // A silent host comes first, because it is often the cause of the other hosts' problems.
    const silence = ({ host }) => Number(host?.reachable === false);
    return found.sort((a, b) => RANK[a.level] - RANK[b.level] || silence(b) - silence(a));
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
    const broken = services.filter(isBroken);
    if (broken.length) {
        return {
            level: "bad",
            text: `${names(broken.map((service) => service.name))} ${broken.length === 1 ? "is" : "are"} not carrying traffic.`,
        };
    }
    if (found[0]?.level === "bad") {
        const worst = (found[0].host ? `${found[0].host.name}: ` : "") + found[0].text;
        return {
            level: "bad",
            text: `${worst.replace(/\.$/, "")}${found.length > 1 ? `. ${needAttention(found.length - 1, "more ")}` : ""}.`,
        };
    }
    const troubled = [...new Set(found.map(({ host }) => host?.name))].filter(Boolean);
    const moved = [...cluster.hosts.values()].filter(backupOf);
    if (moved.length) {
        const all = moved.map(({ name }) => name);
        const others = troubled.filter((name) => !all.includes(name));
        const text = moved.length === 1 ? backupSentence(moved[0]) : `${names(all)} are on their backups.`;
        return { level: "warn", text: others.length ? `${text} Also check ${names(others)}.` : text };
    }
    if (troubled.length) {
        return { level: "warn", text: `${names(troubled)} ${troubled.length === 1 ? "needs" : "need"} attention.` };
    }
    const members = peers.filter((peer) => peer.is_local || peer.status === "healthy").length;
    const paused = services.filter((service) => service.paused).map((service) => service.name);
    const running = services.filter(isActive).length;
    const inClear = services.filter((one) => !one.paused && isInterrupted(one.inline)).map(({ name }) => name);
    const say = (all, what) => (all.length ? ` ${names(all)} ${all.length === 1 ? "is" : "are"} ${what}.` : "");
    const idle = say(paused, "paused") + say(inClear, "not carrying traffic");
    const subject = [
        { 1: "The only peer", 2: "Both peers" }[members] ?? `All ${members} peers`,
        running > 0 && count(running, "service"),
    ]
        .filter(Boolean)
        .join(" and ");
    const verb = members === 1 && !running ? "is" : "are";
    return {
        level: found.length || inClear.length ? "warn" : "ok",
        text: `${subject} ${verb} healthy${found.length ? `, but ${needAttention(found.length)}` : ""}.${idle}`,
    };
}

/** A paused service carries no traffic on purpose. */
function isBroken(service) {
    return !service.paused && (service.state !== "active" || stoppage(service));
}
