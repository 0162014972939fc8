import { h } from "./dom.js";
import { rate } from "./format.js";
import { field, headAt, instead, quiet, state, table, verdict } from "./parts.js";
import { call } from "./session.js";

const PROTOCOLS = ["tcp", "udp", "icmp", "icmpv6"];
const RESULTS = {
    captured: ["ok", "Arctic carries it"],
    excluded: ["warn", "Arctic leaves it alone"],
    not_captured: ["none", "No route takes it"],
};
const CANDIDATES_SHOWN = 100;

function asked(query) {
    const packet = { src: query.get("src"), dst: query.get("dst"), proto: query.get("proto") || "tcp" };
    if (query.get("dport")) packet.dport = Number(query.get("dport"));
    return packet.src && packet.dst ? packet : null;
}

function answer(found) {
    const [level, text] = RESULTS[found.result] ?? ["none", found.result];
    const by =
        found.service_name &&
        h(
            "p",
            null,
            "By ",
            h("a", { href: `#/services/${encodeURIComponent(found.service_id)}` }, found.service_name),
            ` to ${found.target_peer_name ?? "a removed peer"}, ${found.plane === "iptun" ? "in the encrypted tunnel" : `as ${found.transport}`}`,
            found.limit_mbps ? `, at most ${rate(found.limit_mbps * 1e6)}` : "",
            ".",
        );
    return h(
        "section",
        { "aria-live": "polite" },
        verdict(level, `${text}: ${found.message}.`, null),
        by,
        found.candidates.length > 0 &&
            table(
                "Routes in the order in which they are tried",
                [
                    {
                        name: "Route",
                        cell: (c) => `${c.service_name ?? c.service_id}${c.route_id === null ? "" : ` ${c.route_id}`}`,
                    },
                    { name: "From", cell: (c) => c.source_cidr ?? "any source" },
                    { name: "To", cell: (c) => c.dest_cidr ?? "any destination" },
                    { name: "Priority", class: "figure", cell: (c) => c.priority },
                    {
                        name: "Outcome",
                        class: "long",
                        cell: (c) => [
                            state(c.outcome, c.outcome === "wins" ? "ok" : "none"),
                            h("small", null, c.message),
                        ],
                    },
                ],
                found.candidates.slice(0, CANDIDATES_SHOWN),
                (c) => `${c.service_id} ${c.route_id}`,
            ),
        found.candidates_total > CANDIDATES_SHOWN &&
            quiet(`The first ${CANDIDATES_SHOWN} of ${found.candidates_total} routes.`),
    );
}

export default {
    title: "Explain",
    scope: "services.read",
    async load({ query }) {
        const packet = asked(query);
        return packet && call("v1/routes/explain", { json: packet, peer: query.get("peer") });
    },
    view(page) {
        const { query, go, loaded } = page;
        const packet = asked(query);
        const words = packet
            ? Object.entries(packet).flatMap(([name, value]) => [`--${name}`, String(value)])
            : ["--src", "CLIENT", "--dst", "SERVER", "--proto", "tcp"];
        const submit = (event) => {
            event.preventDefault();
            go(Object.fromEntries(new FormData(event.target)));
        };
        const part = (name, label, props) =>
            field(label, { name, value: query.get(name) ?? "", autocomplete: "off", spellcheck: "false", ...props });
        return [
            headAt(page, "Explain", ["routes", "explain", ...words]),
            h("p", null, "Which service takes a packet, and why no other one does."),
            h(
                "form",
                { class: "packet", onsubmit: submit },
                part("src", "From address", { required: true, placeholder: "10.0.1.20" }),
                part("dst", "To address", { required: true, placeholder: "10.0.2.80" }),
                part("dport", "Port", { inputmode: "numeric", pattern: "[0-9]*", placeholder: "443", class: "short" }),
                h(
                    "label",
                    null,
                    "Protocol",
                    h(
                        "select",
                        { name: "proto", value: query.get("proto") || "tcp" },
                        PROTOCOLS.map((name) => h("option", { value: name }, name)),
                    ),
                ),
                h("button", null, "Explain"),
            ),
            (packet || loaded.error) && instead(loaded),
            loaded.value && answer(loaded.value),
        ];
    },
};
