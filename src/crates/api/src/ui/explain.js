// The Explain page: which route matches a packet, and why the other routes do not.

import { h } from "./dom.js";
import { asSentence, rate } from "./format.js";
import { field, peerHead, placeholder, quiet, state, table, unbroken, verdict } from "./parts.js";
import { call } from "./session.js";

const PROTOCOLS = ["tcp", "udp", "icmp", "icmpv6"];
const RESULTS = {
    captured: ["ok", "Arctic carries this packet."],
    excluded: ["warn", "Arctic excludes this packet."],
    direct: ["none", "This packet goes direct, outside Arctic."],
    not_captured: ["none", "Arctic does not carry this packet."],
};
const CANDIDATES_SHOWN = 100;

function packetOf(query) {
    const packet = { src: query.get("src"), dst: query.get("dst"), proto: query.get("proto") || "tcp" };
    if (query.get("dport")) packet.dport = Number(query.get("dport"));
    return packet.src && packet.dst ? packet : null;
}

function explanation(found) {
    const result = found.message.includes("the traffic goes direct") ? "direct" : found.result;
    const [level, text] = RESULTS[result] ?? ["none", found.result];
    const service = found.service_name && [
        " The service ",
        h("a", { href: `#/services/${encodeURIComponent(found.service_id)}` }, found.service_name),
        ` sends it to ${found.target_peer_name ?? "a removed peer"} `,
        found.plane === "iptun" ? "through the IP tunnel" : `over the ${found.transport} transport`,
        found.limit_mbps ? `, at up to ${rate(found.limit_mbps * 1e6)}` : "",
        ".",
    ];
    return h(
        "section",
        { "aria-live": "polite" },
        verdict(level, text, null),
        h("p", null, asSentence(found.message), service),
        found.candidates.length > 0 &&
            table(
                "Routes, in the order in which they are evaluated",
                [
                    {
                        name: "Route",
                        cell: (c) => [
                            unbroken(c.service_name ?? c.service_id),
                            c.route_id !== null && h("small", null, `route ${c.route_id}`),
                        ],
                    },
                    { name: "Source", cell: (c) => c.source_cidr ?? "any" },
                    { name: "Destination", cell: (c) => c.dest_cidr ?? "any" },
                    { name: "Ports", cell: (c) => c.ports ?? "any" },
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
            quiet(`Showing the first ${CANDIDATES_SHOWN} of ${found.candidates_total} routes.`),
    );
}

export default {
    title: "Explain",
    scope: "services.read",
    async load({ query }) {
        const packet = packetOf(query);
        return packet && call("v1/routes/explain", { json: packet, peer: query.get("peer") });
    },
    view(page) {
        const { query, go, loaded } = page;
        const packet = packetOf(query);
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
            peerHead(page, "Explain", ["routes", "explain", ...words]),
            h(
                "p",
                null,
                "Describe a packet to see which service would carry it, and why the other routes do not apply.",
            ),
            h(
                "form",
                { class: "packet", onsubmit: submit },
                part("src", "Source address", { required: true, placeholder: "10.0.1.20" }),
                part("dst", "Destination address", { required: true, placeholder: "10.0.2.80" }),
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
            (packet || loaded.error) && placeholder(loaded),
            loaded.value && explanation(loaded.value),
        ];
    },
};
