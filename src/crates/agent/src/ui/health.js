// What is wrong, worst first, and the one sentence that says it.

import { clock, count, date, names } from "./format.js";

export const RENEW = "arctic license update --license-file license.json --all";
const RENEW_OWN = "arctic license create --renew --out - | arctic license update --license-file - --all";
/** Checks of the doctor about peers, services and the license, which the page watches itself. */
const SHOWN_LIVE = ["path.api", "service.state", "license.state"];
const RANK = { bad: 0, warn: 1 };

export const failure = (service) => service.conditions.find((condition) => condition.status === "failed");

/** `{level: "bad"|"warn", text, fix}` of everything that wants attention. */
export function troubles(cluster) {
    const { license, status, peers, services, silent } = cluster;
    const found = [];
    const add = (level, text, fix = null) => found.push({ level, text, fix });
    const lost = peers.filter((peer) => ["unhealthy", "unreachable"].includes(peer.status));
    for (const peer of lost) add("bad", `${peer.name} is ${peer.status}${peer.reason ? `: ${peer.reason}` : ""}`);
    for (const [id, since] of silent) add("bad", `${cluster.peerName(id)} has not answered since ${clock(since)}`);
    for (const service of services) {
        const failed = failure(service);
        if (failed) add("bad", `${service.name}: ${failed.message}`, `arctic services get ${service.name}`);
        else if (service.state !== "active")
            add("bad", `${service.name} is inactive`, `arctic services get ${service.name}`);
    }
    const isNew = (text) => !found.some((trouble) => trouble.text === text);
    for (const { id, status, summary, cause, fix } of cluster.checks) {
        const level = { fail: "bad", warn: "warn" }[status];
        if (level && !SHOWN_LIVE.includes(id) && isNew(cause)) add(level, cause ?? summary, fix);
    }
    for (const { cause, fix } of status?.findings ?? []) if (isNew(cause)) add("warn", cause, fix);
    const isShown = (text) => /^peer .* is (unhealthy|unreachable)/.test(text) || license?.warnings.includes(text);
    for (const text of status?.warnings ?? []) if (!isShown(text) && isNew(text)) add("warn", text);
    if (license?.license.public_key && license.state !== "valid") {
        const text = `The end date of the self-made license is ${date(license.expires_at)}`;
        add("warn", `${text}; this agent keeps working after it`, RENEW_OWN);
    } else if (license && license.state !== "valid") {
        const ends = {
            warning: `ends on ${date(license.expires_at)}`,
            suspended: "is suspended: services have stopped",
        };
        const text = ends[license.state] ?? `has expired on ${date(license.expires_at)}`;
        add(license.state === "warning" ? "warn" : "bad", `The license ${text}`, RENEW);
    }
    return found.sort((a, b) => RANK[a.level] - RANK[b.level]);
}

const wants = (n, more = "") => `${n === 1 ? `one${more} thing wants` : `${n}${more} things want`} attention`;

/** `{level: "ok"|"warn"|"bad", text}`. */
export function sentence(cluster, found = troubles(cluster)) {
    const { peers, services } = cluster;
    const away = peers.filter((peer) => cluster.isAway(peer.id));
    if (away.length) {
        const isHit = (service) =>
            away.some(({ id }) => id === service.source_peer_id || id === service.target_peer_id);
        const hit = services.filter(isHit).length;
        const what = hit ? `, and ${count(hit, "service")} ${hit === 1 ? "is" : "are"} affected` : "";
        return {
            level: "bad",
            text: `${names(away.map((peer) => peer.name))} ${away.length === 1 ? "does" : "do"} not answer${what}.`,
        };
    }
    const broken = services.filter((service) => service.state !== "active" || failure(service));
    if (broken.length) {
        return {
            level: "bad",
            text: `${names(broken.map((service) => service.name))} ${broken.length === 1 ? "does" : "do"} not carry.`,
        };
    }
    if (found[0]?.level === "bad") {
        return {
            level: "bad",
            text: `${found[0].text}${found.length > 1 ? `; ${wants(found.length - 1, " more")}` : ""}.`,
        };
    }
    const members = peers.filter((peer) => peer.is_local || peer.status === "healthy").length;
    const whole = [
        members === 1 ? "The only peer" : `All ${members} peers`,
        services.length > 0 && count(services.length, "service"),
    ]
        .filter(Boolean)
        .join(" and ");
    const well = members === 1 && !services.length ? "is well" : "are well";
    return {
        level: found.length ? "warn" : "ok",
        text: `${whole} ${well}${found.length ? `; ${wants(found.length)}` : ""}.`,
    };
}
