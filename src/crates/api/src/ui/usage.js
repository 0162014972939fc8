// The Usage page: who used the links of one host in the last 35 days. Days and hours are in UTC, as in `arctic usage`.
// @ts-check

import { h } from "./dom.js";
import { bytes, capitalized } from "./format.js";
import { address, choice, empty, gauge, peerHead, placeholder, quiet, shownHost, table, unbroken } from "./parts.js";
import { call, now } from "./session.js";

/**
 * @typedef {object} Row
 * @property {"traffic" | "other" | "relayed" | "speed_test" | "overhead" | "bypass"} kind
 * @property {?string} time
 * @property {?string} client
 * @property {?string} destination
 * @property {?string} peer_id
 * @property {?string} peer_name
 * @property {?string} uplink
 * @property {number} bytes
 * @property {?number} bytes_sent
 * @property {?number} bytes_received
 *
 * @typedef {object} Page
 * @property {import("./cluster.js").Cluster} cluster
 * @property {URLSearchParams} query
 * @property {(changes: Changes) => void} go
 * @property {{value: ?{has_clients: boolean, total_bytes: number, rows: Row[]}, at: ?number, error: ?Error}} loaded
 *
 * @typedef {Record<string, string>} Changes New values of query parameters. An empty value removes the parameter.
 */

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
const DAYS_KEPT = 35;
const SPANS_DAYS = [7, DAYS_KEPT];
const GROUPS = ["client", "destination", "peer", "uplink", "hour", "day"];
/** The API and the CLI use the same names for these. */
const FILTERS = ["client", "destination", "via", "uplink"];
const KINDS = {
    traffic: ["Traffic"],
    other: ["Others", "not listed one by one"],
    relayed: ["Relayed", "passed on between two peers"],
    speed_test: ["Speed tests", "sent by Arctic to measure a path"],
    overhead: ["Overhead", "added by Arctic"],
    bypass: ["Bypass", "carried outside Arctic"],
};
const WEEKDAY = new Intl.DateTimeFormat("en", { weekday: "short", timeZone: "UTC" });

/** @param {number} ms */
const timestamp = (ms) => `${new Date(ms).toISOString().slice(0, 19)}Z`;
/** @param {number} ms */
const dayOf = (ms) => timestamp(ms).slice(0, 10);
/** @param {number} ms */
const dayLabel = (ms) => `${WEEKDAY.format(ms)} ${dayOf(ms)}`;
const HOURS = Array.from({ length: 24 }, (_, hour) => String(hour).padStart(2, "0"));

/**
 * Reads the page's parameters, and ignores a malformed period or group. `day` is a date, or a span such as `7d`.
 * @param {URLSearchParams} query
 */
function selection(query) {
    const today = Date.parse(dayOf(now()));
    const wanted = query.get("day") ?? "";
    const span = SPANS_DAYS.find((days) => wanted === `${days}d`);
    const date = /^\d{4}-\d\d-\d\d$/.test(wanted) && Date.parse(wanted);
    const hour = HOURS.find((hour) => !span && hour === query.get("hour")) ?? "";
    const from = span ? today - (span - 1) * DAY_MS : (date || today) + Number(hour) * HOUR_MS;
    return {
        by: GROUPS.find((group) => group === query.get("by")) ?? "client",
        day: span || (date && date !== today) ? wanted : "",
        hour,
        span,
        from: timestamp(from),
        to: timestamp(from + (hour ? HOUR_MS : (span ?? 1) * DAY_MS)),
        filters: [...query].filter(([name, value]) => value && FILTERS.includes(name)),
    };
}

function periods() {
    const earlier = Array.from({ length: DAYS_KEPT - 1 }, (_, i) => now() - (i + 1) * DAY_MS);
    return [
        ["", "today"],
        ...SPANS_DAYS.map((days) => [`${days}d`, `last ${days} days`]),
        ...earlier.map((ms) => [dayOf(ms), dayLabel(ms)]),
    ];
}

/** @param {URLSearchParams} query @param {Changes} changes */
function href(query, changes) {
    const entries = Object.entries({ ...Object.fromEntries(query), ...changes });
    return `#/usage?${new URLSearchParams(entries.filter(([, value]) => value))}`;
}

/**
 * Returns what a row stands for, and the parameters that break its bytes down further.
 * @param {Row} row
 * @param {string} by
 * @returns {?[unknown, Changes]}
 */
function subject({ client, destination, peer_id: via, peer_name: name, uplink, time }, by) {
    if (client) return [address(client), { client, by: "destination" }];
    if (destination) return [address(destination), { destination }];
    if (via) return [unbroken(name ?? "a removed peer"), { via }];
    if (uplink) return [unbroken(uplink), { uplink }];
    if (!time) return null;
    const [at, hour] = [Date.parse(time), by === "hour" ? time.slice(11, 13) : ""];
    return [unbroken(dayLabel(at) + (hour && ` ${hour}:00`)), { day: dayOf(at), hour }];
}

/** @param {Row[]} rows @param {string} by @param {URLSearchParams} query */
function usageTable(rows, by, query) {
    const largest = Math.max(...rows.map((row) => row.bytes));
    /** @param {Row} row */
    const label = (row) => {
        const [found, [kind, meaning]] = [subject(row, by), KINDS[row.kind]];
        if (!found && by !== "uplink") return [kind, meaning && h("small", null, meaning)];
        const name = found ? h("a", { href: href(query, { by: "", ...found[1] }) }, found[0]) : "No named uplink";
        return [name, meaning && h("small", null, `${kind}, ${meaning}`)];
    };
    /** @param {?number} count */
    const known = (count) => count !== null && bytes(count);
    /** @type {{name: string, class?: string, cell: (row: Row) => unknown}[]} */
    const columns = [
        { name: capitalized(by), cell: label },
        { name: "Total", class: "wide", cell: (row) => gauge(bytes(row.bytes), row.bytes / largest) },
        { name: "Sent", class: "figure", cell: (row) => known(row.bytes_sent) },
        { name: "Received", class: "figure", cell: (row) => known(row.bytes_received) },
    ];
    /** @param {Row} row */
    const key = (row) => [row.kind, row.time, row.client, row.destination, row.peer_id, row.uplink].join();
    return table(`Usage by ${by}`, columns, rows, key);
}

export default {
    title: "Usage",
    scope: "services.read",
    every: 60_000,
    /** @param {Page} page */
    load({ query }) {
        const { by, from, to, filters } = selection(query);
        const parameters = new URLSearchParams({ by, from, to, ...Object.fromEntries(filters) });
        return call(`v1/usage?${parameters}`, { peer: query.get("peer") });
    },
    /** @param {Page} page */
    view(page) {
        const { cluster, query, go, loaded } = page;
        const { by, day, hour, span, from, filters } = selection(query);
        const named = filters.map(([name, value]) => [name, name === "via" ? cluster.peerName(value) : value]);
        const options = [["by", by !== "client" && by], span ? ["since", from] : ["day", day], ["hour", hour], ...named];
        const words = options.flatMap(([name, value]) => (value ? [`--${name}`, value] : []));
        /** @type {(label: string, name: string, chosen: string, entries: string[][]) => unknown} */
        const menu = (label, name, chosen, entries) =>
            choice(label, chosen, (/** @type {string} */ value) => go({ [name]: value }), entries);
        const report = loaded.value;
        return [
            peerHead(
                page,
                "Usage",
                ["usage", ...words],
                menu("Group by ", "by", by, GROUPS.map((group) => [group, group])),
                menu("Period ", "day", day, periods()),
                !span && menu("Hour ", "hour", hour, [["", "all"], ...HOURS.map((hour) => [hour, `${hour}:00`])]),
            ),
            named.map(([name, value]) =>
                h(
                    "p",
                    { class: "filter" },
                    `Showing only the ${name === "via" ? "peer" : name} ${value}. `,
                    h("a", { href: href(query, { [name]: "" }) }, "Remove this filter"),
                ),
            ),
            placeholder(loaded),
            report?.has_clients === false &&
                quiet(`${shownHost(page)} does not record clients and destinations, because USAGE_CLIENTS is off.`),
            report?.rows.length === 0 && empty("No matching traffic was recorded in this period."),
            report &&
                report.rows.length > 0 && [
                    h("p", { class: "health" }, `${bytes(report.total_bytes)} in total`),
                    usageTable(report.rows, by, query),
                    quiet("Days and hours are in UTC. Sent and received bytes are as the client sees them."),
                ],
        ];
    },
};
