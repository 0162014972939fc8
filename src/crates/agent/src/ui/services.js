import { chart } from "./chart.js";
import { h } from "./dom.js";
import { bytes, clock, count, number, rate } from "./format.js";
import { failure } from "./health.js";
import { choice, command, empty, head, instead, mark, quiet, section, state, table, waiting } from "./parts.js";
import { call } from "./session.js";

const SHOWN_MAX = 200;

export const busy = ({ traffic }) => (traffic ? traffic.bps_to_target + traffic.bps_to_source : 0);
const limit = ({ bandwidth_limit_mbps: mbps }) => (mbps ? rate(mbps * 1e6) : "none");
const link = (service) => h("a", { href: `#/services/${encodeURIComponent(service.id)}` }, service.name);

/** Where its traffic goes now. */
function target(service, cluster) {
    const current = service.current_target_peer_id;
    if (!current || current === service.target_peer_id) return service.target_peer_name ?? "a removed peer";
    return `${cluster.peerName(current)} (in place of ${service.target_peer_name})`;
}

function condition(service) {
    const failed = failure(service);
    const pending = service.conditions.find((condition) => condition.status === "pending");
    if (service.isUnheard) return [state("unknown"), h("small", null, `${service.source_peer_name} does not answer`)];
    if (failed) return [state("failed"), h("small", null, failed.message)];
    return service.state !== "active" ? state(service.state) : state(pending ? "pending" : "active");
}

/** Throughput of one direction; against the limit where there is one. */
function throughput(bps, limitMbps) {
    if (!limitMbps) return rate(bps);
    const part = Math.min(1, bps / (limitMbps * 1e6));
    return h(
        "span",
        { class: "gauge" },
        rate(bps),
        h(
            "svg",
            { viewBox: "0 0 100 4", preserveAspectRatio: "none", "aria-hidden": "true" },
            h("rect", { class: "whole", width: 100, height: 4 }),
            h("rect", {
                class: part > 0.95 ? "full" : "part",
                width: Math.max(part * 100, part > 0 ? 1 : 0),
                height: 4,
            }),
        ),
    );
}

function list({ cluster, query, go }) {
    const wanted = (query.get("find") ?? "").toLowerCase();
    const texts = (service) => [service.name, service.source_peer_name, service.target_peer_name, service.id];
    const found = cluster.services.filter((service) =>
        texts(service).some((text) => text?.toLowerCase().includes(wanted)),
    );
    const isMeasured = cluster.services.some((service) => service.traffic);
    const byRate = query.get("by") === "throughput";
    const sorted = found.sort(
        (a, b) =>
            Boolean(failure(b)) - Boolean(failure(a)) || (byRate && busy(b) - busy(a)) || a.name.localeCompare(b.name),
    );
    const order = choice("Order by ", byRate ? "throughput" : "", (by) => go({ by }), [
        ["", "name"],
        ["throughput", "throughput"],
    ]);
    const search = h(
        "label",
        { class: "choice" },
        "Find ",
        h("input", {
            type: "search",
            value: query.get("find") ?? "",
            oninput: (event) => go({ find: event.target.value }),
        }),
    );
    const flow = (direction) => (service) =>
        service.traffic
            ? throughput(service.traffic[`bps_to_${direction}`], service.bandwidth_limit_mbps)
            : h("span", { class: "quiet" }, "unknown");
    return [
        head("Services", "arctic services list", cluster.services.length > 1 && [search, order]),
        cluster.services.length === 0 &&
            empty("No services yet. This makes one, with its route:", "arctic routes add NETWORK --via PEER"),
        cluster.services.length > 0 &&
            sorted.length === 0 &&
            empty(`No service has “${query.get("find")}” in its name or peers.`),
        sorted.length > 0 &&
            table(
                "Services",
                [
                    { name: "Service", cell: link },
                    { name: "From", cell: (service) => service.source_peer_name ?? "a removed peer" },
                    { name: "To", cell: (service) => target(service, cluster) },
                    { name: "State", cell: condition },
                    isMeasured && { name: "To target", class: "figure", cell: flow("target") },
                    isMeasured && { name: "To source", class: "figure", cell: flow("source") },
                    { name: "Limit", class: "figure", cell: limit },
                    isMeasured && {
                        name: "Connections",
                        class: "figure",
                        cell: (service) =>
                            service.traffic
                                ? number(service.traffic.connections)
                                : h("span", { class: "quiet" }, "unknown"),
                    },
                ].filter(Boolean),
                sorted.slice(0, SHOWN_MAX),
            ),
        sorted.length > 0 &&
            !isMeasured &&
            quiet("These agents do not offer the traffic of services. A later version does."),
        sorted.length > SHOWN_MAX &&
            quiet(`The first ${SHOWN_MAX} of ${count(sorted.length, "service")}; find narrows them.`),
    ];
}

function one(service, { cluster, loaded }) {
    const { traffic } = service;
    const routes = loaded.value?.routes;
    const fact = (name, ...value) => h("div", { key: name }, h("dt", null, name), h("dd", null, value));
    return [
        h("p", { class: "back" }, h("a", { href: "#/services" }, "All services")),
        head(service.name, command("services", "get", service.name)),
        h(
            "dl",
            { class: "facts" },
            fact("State", condition(service)),
            fact("From", service.source_peer_name ?? "a removed peer"),
            fact("To", target(service, cluster)),
            fact("Transport", service.effective_transport),
            fact("Limit", limit(service)),
            traffic && fact("Carried", bytes(traffic.bytes_to_target + traffic.bytes_to_source)),
            traffic &&
                fact(
                    "Connections",
                    number(traffic.connections),
                    h(
                        "small",
                        null,
                        `${number(traffic.connections_total)} so far, ${number(traffic.refused_total)} refused`,
                    ),
                ),
        ),
        section(
            "Throughput",
            !traffic && quiet("The agents of this service do not report its traffic."),
            traffic && !cluster.samplesOf.has(service.id) && quiet("Nothing has moved since this page was opened."),
            cluster.samplesOf.has(service.id) &&
                chart(`Throughput of ${service.name}`, cluster.samplesOf.get(service.id), service.bandwidth_limit_mbps),
            h("p", null, h("a", { href: `#/flows?service=${encodeURIComponent(service.id)}` }, "Its flows")),
        ),
        section(
            "Conditions",
            table(
                "Conditions",
                [
                    { name: "Part", cell: (c) => c.reconciler },
                    { name: "At", cell: (c) => c.peer },
                    { name: "State", cell: (c) => state(c.status) },
                    { name: "What", class: "long", cell: (c) => c.message },
                    { name: "Since", class: "time", cell: (c) => clock(c.at) },
                ],
                service.conditions,
                (c) => `${c.peer} ${c.reconciler}`,
            ),
        ),
        section(
            "Routes",
            instead(loaded),
            routes?.length === 0 &&
                empty(
                    "It carries nothing until it has routes:",
                    command("routes", "add", "--service", service.name, "--dest-cidr", "CIDR"),
                ),
            routes?.length > 0 &&
                table(
                    "Routes, most preferred first",
                    [
                        { name: "Route", cell: (route) => route.id },
                        { name: "From", cell: (route) => route.source_cidr ?? "any source" },
                        { name: "To", cell: (route) => route.dest_cidr ?? "any destination" },
                        { name: "Priority", class: "figure", cell: (route) => route.priority },
                    ],
                    routes,
                ),
        ),
    ];
}

export default {
    title: "Services",
    scope: "services.read",
    every: 15_000,
    load: async ({ path }) => (path[1] ? call(`v1/services/${encodeURIComponent(path[1])}`) : null),
    view(page) {
        const { cluster, path } = page;
        if (!path[1]) return list(page);
        const service = cluster.services.find((service) => service.id === path[1]);
        if (service) return one(service, page);
        return [
            h("p", { class: "back" }, h("a", { href: "#/services" }, "All services")),
            head("Service", null),
            page.loaded.value || !page.loaded.error
                ? waiting()
                : h("p", null, mark("none"), " There is no such service any more."),
        ];
    },
};
