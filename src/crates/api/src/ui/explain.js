// The Explain page: which route matches a packet, and why the other routes do not.

import { h } from "./dom.js";
import { aboutHost, asSentence, rate } from "./format.js";
import { field, inlineDetails, peerHead, placeholder, quiet, shownHost, state, table, unbroken, verdict } from "./parts.js";
import { call } from "./session.js";

const PROTOCOLS = ["tcp", "udp", "icmp", "icmpv6"];
const RESULTS = {
    captured: ["ok", "Arctic carries this packet."],
    excluded: ["warn", "Arctic excludes this packet."],
    direct: ["none", "This packet goes direct, outside Arctic."],
    in_clear: ["warn", "This packet travels in clear, outside Arctic."],
    not_captured: ["none", "Arctic does not carry this packet."],
};
const CANDIDATES_SHOWN = 100;
/** The form's label for each field of the request. */
const LABELS = Object.fromEntries([
    ["src", "Source address"],
    ["dst", "Destination address"],
    ["dport", "Port"],
    ["proto", "Protocol"],
]);

function packetOf(query) {
    const given = (name) => query.get(name)?.trim();
    const packet = { src: given("src"), dst: given("dst"), proto: given("proto") || "tcp" };
    if (given("dport")) packet.dport = Number(given("dport"));
    return packet.src && packet.dst ? packet : null;
}

/** Replaces the names of the request's fields in an error with the labels that the user sees. */
function withLabels(error) {
    const field = /(?:field )?`(src|dst|dport|proto)`|\b(src|dst)(?= )/g;
    error.message = error.message.replace(field, (_, quoted, bare) => `the ${LABELS[quoted ?? bare].toLowerCase()}`);
    return error;
}

const serviceLink = (id, name) => h("a", { href: `#/services/${encodeURIComponent(id)}` }, name);

function resultOf({ inline, message, result }) {
    if (inline?.reason) return inline.state === "bypassed" ? "direct" : "in_clear";
    return message.includes("the traffic goes direct") ? "direct" : result;
}

/** Says by what a service carries a packet. Between inline servers, that is decided for each connection. */
function carrierOf({ inline, plane, transport }) {
    if (inline) return "inline";
    return plane === "iptun" ? "through the IP tunnel" : `over the ${transport} transport`;
}

function explanation(found, host) {
    const [level, text] = RESULTS[resultOf(found)] ?? ["none", found.result];
    const service = found.service_name && [
        " The service ",
        serviceLink(found.service_id, found.service_name),
        ` sends it to ${found.target_peer_name ?? "a removed peer"} `,
        carrierOf(found),
        found.limit_mbps ? `, at up to ${rate(found.limit_mbps * 1e6)}` : "",
        ".",
    ];
    return h(
        "section",
        { "aria-live": "polite" },
        verdict(level, text, null),
        !found.inline?.reason && h("p", null, aboutHost(asSentence(found.message), host), service),
        found.inline && h("div", null, inlineDetails(found.inline, host)),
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
    every: 5_000,
    async load({ query }) {
        const packet = packetOf(query);
        if (!packet) return null;
        const peer = query.get("peer");
        return call("v1/routes/explain", { json: packet, peer }).catch((e) => Promise.reject(withLabels(e)));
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
        const found = loaded.value;
        const part = (name, props) =>
            field(LABELS[name], { name, value: query.get(name) ?? "", autocomplete: "off", spellcheck: "false", ...props });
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
                part("src", { required: true, placeholder: "10.0.1.20" }),
                part("dst", { required: true, placeholder: "10.0.2.80" }),
                part("dport", { inputmode: "numeric", pattern: " *[0-9]* *", placeholder: "443", class: "short" }),
                h(
                    "label",
                    null,
                    LABELS.proto,
                    h(
                        "select",
                        { name: "proto", value: query.get("proto") || "tcp" },
                        PROTOCOLS.map((name) => h("option", { value: name }, name)),
                    ),
                ),
                h("button", null, "Explain"),
            ),
            (packet || loaded.error) && placeholder(loaded),
            found && explanation(found, shownHost(page)),
        ];
    },
};
