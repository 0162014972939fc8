// The Flows page: the connections and datagram flows that one agent carries, has carried or has refused.

import { h } from "./dom.js";
import { aboutHost, bytes, clock, count, duration, number, rate, roundTrip } from "./format.js";
import { address, choice, empty, peerHead, placeholder, quiet, search, shownHost, state, table, unbroken, withCode } from "./parts.js";
import { call, now } from "./session.js";

/** The most flows that are shown on a wide screen. */
const SHOWN = 200;
/** The most flows that are shown on a phone. */
const SHOWN_NARROW = 24;
/** The most flows that a search covers. The API cannot search, so the browser fetches the flows and filters them. */
const SEARCHED = 2_000;
/** Matches the screens on which style.css stacks the cells of a table. */
const narrow = matchMedia("(max-width: 860px)");
/** Matches the screens that are too narrow for the full set of columns. */
const compact = matchMedia("(max-width: 1260px)");
const BUSIEST = "busiest";
const CHOICES = [["", "all flows"], ...[BUSIEST, "open", "ended", "refused"].map((name) => [name, name])];

const isIcmp = (flow) => flow.protocol.startsWith("icmp");
const totalRate = (flow) => (flow.state === "open" ? flow.bps_to_target + flow.bps_to_source : 0);
const isIdlePing = (flow) => isIcmp(flow) && totalRate(flow) === 0;
const openFirst = (a, b) => Number(b.state === "open") - Number(a.state === "open");
const flowState = (flow) => state(flow.state, { open: "ok", refused: "bad" }[flow.state] ?? "none");

/** Returns the address of a flow's client or destination. If the protocol has no ports, the API's 0 or ping ID is removed. */
const endpoint = (flow, end) => flow[end].replace(isIcmp(flow) ? /:\d+$/ : /:0$/, "");

function protocol(flow) {
    if (/^\d+$/.test(flow.protocol)) return `IP ${flow.protocol}`;
    return flow.protocol.toUpperCase().replace("V6", "v6");
}

/** Says how a flow travels. Between inline servers, the agent also gives the reason. */
function transport(flow) {
    const target = flow.target_peer_name ?? "a removed peer";
    if (flow.way) return `to ${target} ${flow.way.replace(/^packets/, "as packets").replace(/^proxy/, "through the proxy")}`;
    return unbroken(`${flow.carrier === "tunnel" ? "IP tunnel" : flow.carrier} to ${target}`);
}

function started(flow) {
    const age = duration((flow.ended_at ? Date.parse(flow.ended_at) : now()) - Date.parse(flow.started_at));
    return [
        clock(flow.started_at),
        flow.state !== "refused" && h("small", null, flow.ended_at ? `lasted ${age}` : `${age} ago`),
    ];
}

/** Returns the rate of an open flow above its byte count, or only the byte count of a flow that has ended. */
function traffic(flow, bps, total) {
    return flow.state === "open" ? [rate(bps), h("small", null, bytes(total))] : bytes(total);
}

const share = ({ text, percent }) => `${text}, ${percent}\u00a0%`;

/** Returns what a flow mostly waits for, which opens to the other shares of its time and to what would help. */
function verdict(flow, prefix = "") {
    const [main, ...others] = flow.waits ?? [];
    if (!main) return "";
    const lines = [
        flow.observation,
        others.length > 0 && `Also: ${others.map(share).join("; ")}.`,
        flow.server_response_ms !== null && `The server responds in ${roundTrip(flow.server_response_ms)}.`,
        withCode(flow.advice),
        flow.hub?.text,
        ...(flow.hub?.commands ?? []).map((command) => h("code", null, command)),
        flow.caveat,
    ];
    const paragraphs = lines.filter(Boolean).map((line) => h("p", null, line));
    return h(
        "details",
        { class: "verdict", name: "verdict" },
        h("summary", null, prefix, ["idle", "unsure"].includes(main.cause) ? main.text : share(main)),
        h("div", null, paragraphs),
    );
}

/** Returns whether every word of a search occurs in the flow's addresses, protocol, service, target peer, state or verdict. */
function matches(flow, words) {
    const ends = [endpoint(flow, "client"), endpoint(flow, "destination")];
    const fields = [...ends, protocol(flow), flow.service_name, flow.target_peer_name, flow.state, flow.reason, flow.way];
    const text = [...fields, flow.waits?.[0]?.text].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
}

/** Most cells have two lines, because a column for each value would not fit a laptop's screen. */
const COLUMNS = [
    {
        name: "Client, destination",
        cell: (flow) => ["client", "destination"].map((end) => h("div", { class: end }, address(endpoint(flow, end)))),
    },
    { name: "Protocol", cell: (flow) => unbroken(protocol(flow)) },
    {
        name: "Service",
        cell: (flow) => [
            unbroken(flow.service_name ?? "a deleted service"),
            h("small", null, transport(flow)),
        ],
    },
    {
        name: "State, waits for",
        cell: (flow) => [flowState(flow), flow.reason && h("small", null, withCode(flow.reason)), verdict(flow)],
    },
    { name: "To target", class: "figure", cell: (flow) => traffic(flow, flow.bps_to_target, flow.bytes_to_target) },
    { name: "To source", class: "figure", cell: (flow) => traffic(flow, flow.bps_to_source, flow.bytes_to_source) },
    { name: "RTT", class: "figure", cell: (flow) => (flow.rtt_ms === null ? "" : roundTrip(flow.rtt_ms)) },
    { name: "Started", class: "time", cell: started },
];

/** The columns for small screens, which fit a flow into two lines. */
const COMPACT_COLUMNS = [
    {
        name: "Flow",
        cell: (flow) => [
            address(endpoint(flow, "client")),
            " → ",
            address(endpoint(flow, "destination")),
            h(
                "small",
                null,
                flow.state !== "open" && [flowState(flow), " · "],
                protocol(flow),
                flow.service_name && [" · ", unbroken(flow.service_name)],
                flow.way && [" · ", transport(flow)],
                flow.reason && [" · ", withCode(flow.reason)],
                flow.waits_for === "idle" && " · idle",
            ),
            flow.waits_for !== "idle" && verdict(flow, flow.state === "open" ? "Waits for: " : "Waited for: "),
        ],
    },
    {
        name: "Traffic",
        class: "figure",
        cell: (flow) => [
            flow.state === "open" ? rate(totalRate(flow)) : clock(flow.ended_at),
            h("small", null, bytes(flow.bytes_to_target + flow.bytes_to_source)),
        ],
    },
];

/** Returns the sentences above the table, which say how many flows are open and which of them are listed. */
function summary({ open, flows, order, limit }, found, shown, isSearch, missesUdp) {
    const isPartial = flows.length >= limit;
    const among = isPartial ? ` among the ${order} ${number(flows.length)}` : "";
    return [
        open !== null && `${count(open, "flow is", "flows are")} open.`,
        isSearch && `${count(found.length, "flow matches", "flows match")} the search${among}.`,
        (shown.length < found.length || (isPartial && !isSearch)) &&
            `Showing the ${isSearch ? "first" : order} ${shown.length}.`,
        missesUdp && "The UDP flows of a route are listed only on its source peer.",
    ]
        .filter(Boolean)
        .join(" ");
}

/** Says why the list is empty. */
function noFlows(filter, isOfService, cluster) {
    if (filter && filter !== BUSIEST) return empty(`There are no ${filter} flows${isOfService ? " of this service" : ""}.`);
    if (isOfService) return empty("This service has no flows.");
    if (cluster.services.some((service) => service.inline)) {
        return empty("There are no flows to show. To see with which servers Arctic carries the traffic, run:", "arctic sites list");
    }
    return empty(
        "There are no flows to show. To check whether Arctic would carry a packet, run:",
        "arctic routes explain --src CLIENT --dst SERVER --proto tcp",
    );
}

export default {
    title: "Flows",
    scope: "services.read",
    every: 2_000,
    async load({ query }) {
        const list = async (limit, filter) => {
            const parameters = new URLSearchParams({ limit });
            if (query.get("service")) parameters.set("service_id", query.get("service"));
            if (filter === BUSIEST) parameters.set(BUSIEST, "true");
            else if (filter) parameters.set("state", filter);
            const response = await call(`v1/flows?${parameters}`, { peer: query.get("peer") });
            return { ...response, limit, order: filter === BUSIEST ? "busiest" : "newest" };
        };
        const filter = query.get("state");
        if (query.get("find")) {
            const searched = await list(SEARCHED, filter);
            searched.flows.sort((a, b) => openFirst(a, b) || totalRate(b) - totalRate(a));
            return searched;
        }
        const most = narrow.matches ? SHOWN_NARROW : SHOWN;
        if (filter && filter !== "open") return list(most, filter);
        // The newest flows would miss old ones that are still open, and the busiest would miss refused flows.
        const [busiest, newest] = await Promise.all([list(most, BUSIEST), list(SHOWN, filter)]);
        const flows = [...new Map([...busiest.flows, ...newest.flows].map((flow) => [flow.id, flow])).values()];
        flows.sort((a, b) => openFirst(a, b) || isIdlePing(a) - isIdlePing(b));
        // Idle connections must not crowd out every flow that has ended or was refused.
        const open = flows.filter((flow) => flow.state === "open").length;
        const room = most - Math.min(flows.length - open, Math.floor(most / 3));
        flows.push(...flows.splice(room, open - room));
        return { ...newest, flows, order: "busiest and newest" };
    },
    view(page) {
        const { cluster, query, go, loaded } = page;
        const { value } = loaded;
        const [filter, id] = ["state", "service"].map((name) => query.get(name));
        const service = cluster.services.find((service) => service.id === id);
        const line = filter === BUSIEST ? ["top"] : ["flows", service?.name, filter && "--state", filter];
        const words = (query.get("find") ?? "").toLowerCase().split(/\s+/).filter(Boolean);
        const named = (flow) => ({ ...flow, reason: flow.reason && aboutHost(flow.reason, shownHost(page)) });
        const found = value?.flows.map(named).filter((flow) => matches(flow, words)) ?? [];
        const shown = found.slice(0, narrow.matches ? SHOWN_NARROW : SHOWN);
        const host = query.get("peer") ?? cluster.own?.id;
        const missesUdp = cluster.services.some((one) => !one.inline && one.target_peer_id === host);
        // The number of open flows would seem to contradict a list of other flows.
        const open = ["ended", "refused"].includes(filter) ? null : value?.open;
        return [
            peerHead(
                page,
                "Flows",
                line,
                choice("Show ", filter, (state) => go({ state }), CHOICES),
                search(page, "Address, port, service"),
            ),
            id &&
                h(
                    "p",
                    { class: "filter" },
                    `Showing only the flows of ${service?.name ?? "one service"}. `,
                    h("a", { href: "#/flows" }, "Show all flows"),
                ),
            placeholder(loaded),
            value && quiet(summary({ ...value, open }, found, shown, words.length > 0, missesUdp)),
            value?.flows.length === 0 && noFlows(filter, Boolean(id), cluster),
            shown.length > 0 &&
                table(
                    `Flows, ${value.order} first`,
                    compact.matches ? COMPACT_COLUMNS : COLUMNS,
                    shown,
                    (flow) => flow.id,
                    compact.matches ? "flows compact" : "flows",
                ),
        ];
    },
};
