import { h } from "./dom.js";
import { bytes, clock, count, lasted, rate, roundTrip } from "./format.js";
import { address, choice, empty, headAt, instead, quiet, state, table } from "./parts.js";
import { call, now } from "./session.js";

/** On a wide page, and on a narrow one, where a row takes the place of two. */
const SHOWN = 200;
const SHOWN_NARROW = 30;
/** Where style.css stacks the cells of other tables. */
const narrow = matchMedia("(max-width: 860px)");
const BUSIEST = "busiest";
const CHOICES = [
    ["", "all flows"],
    [BUSIEST, "the busiest"],
    ...["open", "ended", "refused"].map((state) => [state, state]),
];

function when(flow) {
    const age = lasted((flow.ended_at ? Date.parse(flow.ended_at) : now()) - Date.parse(flow.started_at));
    return [
        clock(flow.started_at),
        h("small", null, flow.state === "refused" ? "at once" : flow.ended_at ? `for ${age}` : `${age} old`),
    ];
}

/** Where a protocol has no ports, the API gives 0 or the id of a ping, which is not shown. */
const end = (flow, text) => address(text.replace(flow.protocol.startsWith("icmp") ? /:\d+$/ : /:0$/, ""));
const destination = (flow) => [end(flow, flow.destination), flow.protocol !== "tcp" && ` (${flow.protocol})`];

const rateOf = (flow) => flow.bps_to_target + flow.bps_to_source;

const direction = (way) => (flow) => [
    flow.state === "open" ? rate(flow[`bps_to_${way}`]) : "",
    h("small", null, bytes(flow[`bytes_to_${way}`])),
];

const COLUMNS = [
    { name: "Client", cell: (flow) => end(flow, flow.client) },
    { name: "Destination", cell: (flow) => destination(flow) },
    {
        name: "Service",
        cell: (flow) => [
            flow.service_name,
            h("small", null, `${flow.carrier} to ${flow.target_peer_name ?? "a removed peer"}`),
        ],
    },
    {
        name: "State",
        cell: (flow) => [
            state(flow.state, { open: "ok", refused: "bad" }[flow.state] ?? "none"),
            flow.reason && h("small", null, flow.reason),
        ],
    },
    { name: "To target", class: "figure", cell: direction("target") },
    { name: "To source", class: "figure", cell: direction("source") },
    {
        name: "Round trip",
        class: "figure",
        cell: (flow) => (flow.rtt_ms === null ? "" : roundTrip(flow.rtt_ms)),
    },
    { name: "Began", class: "time", cell: when },
];

/** Two lines a flow. */
const COMPACT = [
    {
        name: "Flow",
        cell: (flow) => [
            end(flow, flow.client),
            " → ",
            destination(flow),
            h(
                "small",
                null,
                flow.state !== "open" && [state(flow.state, flow.state === "refused" ? "bad" : "none"), " "],
                [flow.service_name, flow.reason].filter(Boolean).join(", "),
            ),
        ],
    },
    {
        name: "Rate",
        class: "figure",
        cell: (flow) => [
            flow.state === "open" ? rate(rateOf(flow)) : clock(flow.ended_at),
            h("small", null, bytes(flow.bytes_to_target + flow.bytes_to_source)),
        ],
    },
];

export default {
    title: "Flows",
    scope: "services.read",
    every: 2_000,
    async load({ query }) {
        const ask = (limit, chosen) => {
            const asked = new URLSearchParams({ limit });
            if (query.get("service")) asked.set("service_id", query.get("service"));
            if (chosen === BUSIEST) asked.set(BUSIEST, "true");
            else if (chosen) asked.set("state", chosen);
            return call(`v1/flows?${asked}`, { peer: query.get("peer") });
        };
        const chosen = query.get("state");
        if (chosen || !narrow.matches) return ask(narrow.matches ? SHOWN_NARROW : SHOWN, chosen);
        // The newest alone say little of many; the busiest alone nothing of those that were refused.
        const [busiest, newest] = await Promise.all([ask(SHOWN_NARROW / 2, BUSIEST), ask(SHOWN_NARROW / 2)]);
        const isNew = ({ id }) => !busiest.flows.some((flow) => flow.id === id);
        return { open: busiest.open, flows: [...busiest.flows, ...newest.flows.filter(isNew)] };
    },
    view(page) {
        const { cluster, query, go, loaded } = page;
        const { value, error } = loaded;
        const [chosen, id] = ["state", "service"].map((name) => query.get(name));
        const service = cluster.services.find((service) => service.id === id);
        const words = chosen === BUSIEST ? ["top"] : ["flows", service?.name, chosen && "--state", chosen];
        const isMixed = !chosen && narrow.matches;
        const order = chosen === BUSIEST || isMixed ? "busiest" : "newest";
        const isCut = value?.flows.length >= (narrow.matches ? SHOWN_NARROW / (isMixed ? 2 : 1) : SHOWN);
        const cut = isMixed ? "the busiest and the newest" : `the ${order} ${value?.flows.length}`;
        return [
            headAt(
                page,
                "Flows",
                error?.status === 404 ? null : words,
                value && choice("Show ", chosen, (state) => go({ state }), CHOICES),
            ),
            service &&
                h("p", { class: "chosen" }, `Only those of ${service.name}. `, h("a", { href: "#/flows" }, "Show all")),
            instead(loaded, "a list of flows"),
            value && quiet(`${count(value.open, "flow")} open${isCut ? `, ${cut} are shown` : ""}`),
            value?.flows.length === 0 &&
                empty(
                    "No flows. They begin when a client connects to a network that a route takes; this says whether one does:",
                    "arctic routes explain --src CLIENT --dst SERVER --proto tcp",
                ),
            value?.flows.length > 0 &&
                table(
                    `Flows, ${order} first`,
                    narrow.matches ? COMPACT : COLUMNS,
                    value.flows,
                    (flow) => flow.id,
                    narrow.matches ? "compact" : null,
                ),
        ];
    },
};
