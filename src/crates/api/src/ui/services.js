// The Services page: the list of services, and the details of one service.

import { throughputChart } from "./chart.js";
import { h } from "./dom.js";
import { aboutHost, bytes, clock, count, number, rate } from "./format.js";
import { failure, isActive } from "./health.js";
import {
    choice,
    command,
    empty,
    fact,
    gauge,
    head,
    inlineDetails,
    inlineState,
    mark,
    placeholder,
    quiet,
    search,
    section,
    state,
    table,
    unbroken,
    waiting,
} from "./parts.js";
import { call } from "./session.js";

const SHOWN_MAX = 200;

export const totalRate = ({ traffic }) => (traffic ? traffic.bps_to_target + traffic.bps_to_source : 0);
const limit = ({ bandwidth_limit_mbps: mbps }) => (mbps ? rate(mbps * 1e6) : "none");
const link = (service) => h("a", { href: `#/services/${encodeURIComponent(service.id)}` }, unbroken(service.name));

/** Returns the name of the peer that receives the service's traffic now, which may be a fallback peer. */
function target(service, cluster) {
    const current = service.current_target_peer_id;
    if (!current || current === service.target_peer_id) return service.target_peer_name ?? "a removed peer";
    return `${cluster.peerName(current)} (fallback for ${service.target_peer_name})`;
}

function condition(service) {
    const failed = failure(service);
    const pending = service.conditions.find((condition) => condition.status === "pending");
    if (service.isSourceDown) {
        return [state("unknown"), h("small", null, `${service.source_peer_name} is not responding`)];
    }
    if (service.paused) return state("paused");
    if (service.inline?.reason) {
        return [inlineState(service.inline), h("small", null, inlineDetails(service.inline, service.inline.host))];
    }
    if (service.areTargetsDown) {
        return [state("inactive"), h("small", null, `${service.target_peer_name} is not responding`)];
    }
    if (failed) return [state("failed"), h("small", null, aboutHost(failed.message, failed.peer))];
    if (service.inline?.state === "unknown") return [state("unknown"), h("small", null, "Neither server has told its state.")];
    return service.state !== "active" ? state(service.state) : state(pending ? "pending" : "active");
}

/** Shows the throughput in one direction, with a gauge if the service has a bandwidth limit. */
function throughput(bps, limitMbps) {
    if (!limitMbps) return rate(bps);
    const share = bps / (limitMbps * 1e6);
    return gauge(rate(bps), share, share > 0.95);
}

function list(page) {
    const { cluster, query, go } = page;
    const wanted = (query.get("find") ?? "").toLowerCase();
    const texts = (service) => [service.name, service.source_peer_name, service.target_peer_name, service.id];
    const found = cluster.services.filter((service) =>
        texts(service).some((text) => text?.toLowerCase().includes(wanted)),
    );
    const isMeasured = cluster.services.some((service) => service.traffic);
    const byRate = query.get("by") === "throughput";
    const sorted = found.sort(
        (a, b) =>
            Number(isActive(a)) - Number(isActive(b)) ||
            Boolean(failure(b)) - Boolean(failure(a)) ||
            (byRate && totalRate(b) - totalRate(a)) ||
            a.name.localeCompare(b.name),
    );
    const order = choice("Sort by ", byRate ? "throughput" : "", (by) => go({ by }), [
        ["", "name"],
        ["throughput", "throughput"],
    ]);
    const flow = (direction) => (service) =>
        service.traffic
            ? throughput(service.traffic[`bps_to_${direction}`], service.bandwidth_limit_mbps)
            : h("span", { class: "quiet" }, "unknown");
    return [
        head(
            "Services",
            "arctic services list",
            cluster.services.length > 1 && [order, search(page, "Service or peer")],
        ),
        cluster.services.length === 0 &&
            empty(
                "There are no services yet. Inline servers get theirs by themselves. To route a network through a peer, run:",
                "arctic routes add NETWORK --via PEER",
            ),
        cluster.services.length > 0 && sorted.length === 0 && empty(`No service matches “${query.get("find")}”.`),
        sorted.length > 0 &&
            table(
                "Services",
                [
                    {
                        name: "Service",
                        cell: (service) => [link(service), service.fail_open && h("small", null, "fails open")],
                    },
                    { name: "Source peer", cell: (service) => service.source_peer_name ?? "a removed peer" },
                    { name: "Target peer", cell: (service) => target(service, cluster) },
                    { name: "State", class: "long", cell: condition },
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
            quiet(
                "No traffic statistics are available, because the source peers do not respond or are on metered uplinks.",
            ),
        sorted.length > SHOWN_MAX &&
            quiet(`Showing the first ${SHOWN_MAX} of ${count(sorted.length, "service")}. Search to find the others.`),
    ];
}

function noRoutes(service) {
    if (service.automatic && service.inline) {
        const servers = `${service.source_peer_name} and ${service.target_peer_name}`;
        return empty(`This service needs no route, because ${servers} are inline servers. To list their addresses, run:`, "arctic sites list");
    }
    return empty(
        "This service has no routes, so it carries no traffic. To add a route, run:",
        command("routes", "add", "--service", service.name, "--dest-cidr", "CIDR"),
    );
}

function details(service, { cluster, loaded }) {
    const { traffic } = service;
    const routes = loaded.value?.routes;
    return [
        h("p", { class: "back" }, h("a", { href: "#/services" }, "All services")),
        head(service.name, command("services", "get", service.name)),
        h(
            "dl",
            { class: "facts" },
            fact("State", condition(service)),
            fact("Source peer", service.source_peer_name ?? "a removed peer"),
            fact("Target peer", target(service, cluster)),
            fact("Transport", service.effective_transport),
            service.tcp_as_packets && fact("TCP", "as packets", h("small", null, "It does not pass the proxy.")),
            service.answer_early && fact("TCP", "answers early", h("small", null, "A connection may open before its server has accepted it.")),
            service.fail_open &&
                fact("Without a target", "fails open", h("small", null, "New flows of its default routes go direct.")),
            service.class && fact("Class", service.class),
            fact("Limit", limit(service)),
            traffic && fact("Transferred", bytes(traffic.bytes_to_target + traffic.bytes_to_source)),
            traffic &&
                fact(
                    "Connections",
                    number(traffic.connections),
                    h(
                        "small",
                        null,
                        `${number(traffic.connections_total)} opened, ${number(traffic.refused_total)} refused`,
                    ),
                ),
        ),
        section(
            "Throughput",
            !traffic && quiet("The peers of this service do not report its traffic."),
            traffic &&
                !cluster.samplesOf.has(service.id) &&
                quiet("This service has carried no traffic since you opened the dashboard."),
            cluster.samplesOf.has(service.id) &&
                throughputChart(
                    `Throughput of ${service.name}`,
                    cluster.samplesOf.get(service.id),
                    service.bandwidth_limit_mbps,
                ),
            h(
                "p",
                null,
                h("a", { href: `#/flows?service=${encodeURIComponent(service.id)}` }, "Flows of this service"),
            ),
        ),
        section(
            "Conditions",
            table(
                "Conditions",
                [
                    { name: "Component", cell: (c) => c.reconciler },
                    { name: "Peer", cell: (c) => c.peer },
                    { name: "State", cell: (c) => state(c.status) },
                    { name: "Message", class: "long", cell: (c) => aboutHost(c.message, c.peer) },
                    { name: "Since", class: "time", cell: (c) => clock(c.at) },
                ],
                service.conditions,
                (c) => `${c.peer} ${c.reconciler}`,
            ),
        ),
        section(
            "Routes",
            placeholder(loaded),
            routes?.length === 0 && noRoutes(service),
            routes?.length > 0 &&
                table(
                    "Routes, most preferred first",
                    [
                        { name: "Route", cell: (route) => route.id },
                        { name: "Source", cell: (route) => route.source_cidr ?? "any" },
                        { name: "Destination", cell: (route) => route.dest_cidr ?? "any" },
                        { name: "Ports", cell: (route) => route.ports ?? "any" },
                        { name: "Path", cell: (route) => (route.direct ? "direct, outside Arctic" : "this service") },
                        { name: "Priority", class: "figure", cell: (route) => route.priority },
                        { name: "Class", cell: (route) => route.class ?? service.class ?? "none" },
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
        if (!cluster.hasServices) return [head(this.title, null), waiting()];
        if (!path[1]) return list(page);
        const service = cluster.services.find((service) => service.id === path[1]);
        if (service) return details(service, page);
        return [
            h("p", { class: "back" }, h("a", { href: "#/services" }, "All services")),
            head("Service", null),
            page.loaded.error?.status === 404
                ? h("p", null, mark("none"), " This service does not exist. It may have been deleted.")
                : placeholder({ error: page.loaded.error }),
        ];
    },
};
