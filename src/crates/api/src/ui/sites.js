// The Sites page: the networks that peers offer, what one host does with them, and that host's policy.

import { h } from "./dom.js";
import { aboutHost } from "./format.js";
import { empty, inlineDetails, inlineState, offerReason, peerHead, placeholder, quiet, section, shownHost, state, table } from "./parts.js";
import { call } from "./session.js";

const LEVELS = { routed: "ok", local: "ok", ignored: "none", declined: "warn" };

function offerState(offer) {
    if (offer.manual_service) return state("manual route", "ok");
    return offer.inline ? inlineState(offer.inline) : state(offer.status, LEVELS[offer.status]);
}

function reason(offer, host) {
    if (offer.inline && !offer.manual_service) return inlineDetails(offer.inline, host);
    if (!offer.manual_service) return offer.reason && offerReason(offer.reason, host);
    const route = `A route of the service ${offer.manual_service} leads into this network.`;
    return [route, h("small", null, `The offer itself is ${offer.status}. `, offer.reason && offerReason(offer.reason, host))];
}

const SITE_COLUMNS = [
    { name: "Peer", cell: (site) => [site.peer_name, site.inline && h("small", null, "inline server")] },
    { name: "Role", cell: (site) => (site.restricted ? "restricted" : "administrator") },
    { name: "Accepts routes", cell: (site) => (site.accept_routes ? "yes" : "no") },
    { name: "Fails closed", cell: (site) => (site.fail_closed ? "yes" : "no") },
    { name: "Keeps addresses", cell: (site) => (site.keep_addresses ? "yes" : "no") },
    { name: "Transport", cell: (site) => site.transport_type ?? "auto" },
    { name: "Granted networks", cell: (site) => (site.granted ? site.granted.join(", ") || "none" : "") },
    { name: "Own policy", cell: (site) => (site.policy ? "yes" : "no") },
];

function ruleState(warnings) {
    return warnings.length ? state("needs attention", "warn") : state("in force", "ok");
}

function offerTable(list, host) {
    if (!list.offers.length) return empty("No peer offers a network.", "arctic sites advertise NETWORK");
    const columns = [
        { name: "Network", cell: (offer) => offer.network },
        { name: "Offered by", cell: (offer) => offer.peer_name },
        { name: "Status", cell: (offer) => offerState(offer) },
        { name: "Reason", class: "long", cell: (offer) => reason(offer, host) },
    ];
    return table("Offers", columns, list.offers, (offer) => `${offer.network} ${offer.peer_id}`);
}

function policyTable({ enabled, rules, refused_by_default_total: refused }, host, ofCluster) {
    if (!enabled && ofCluster?.enabled) return quiet(`${host} has no policy of its own.`);
    if (!enabled) {
        const text = `${host} has no policy, so its offers and its role decide what it delivers. To give it one, run there:`;
        return empty(text, "arctic policy allow --to NETWORK");
    }
    const columns = [
        { name: "Rule", cell: (rule) => `${rule.number}. ${rule.rule}` },
        { name: "Status", cell: (rule) => ruleState(rule.warnings) },
        { name: "Reason", cell: (rule) => aboutHost(rule.warnings.join("; "), host) },
        { name: "Refused flows", class: "figure", cell: (rule) => rule.refused_total },
    ];
    return [
        table("Rules", columns, rules, (rule) => rule.number),
        quiet(`Flows that were refused because no rule allows them: ${refused}.`),
    ];
}

export default {
    title: "Sites",
    scope: "services.read",
    every: 5_000,
    async load({ query }) {
        const peer = query.get("peer");
        const paths = ["v1/sites", "v1/policy", "v1/cluster/policy"];
        const [sites, policy, ofCluster] = await Promise.all(paths.map((path) => call(path, { peer })));
        return { ...sites, policy, ofCluster };
    },
    view(page) {
        const { value } = page.loaded;
        const host = shownHost(page);
        return [
            peerHead(page, "Sites", ["sites", "list"]),
            placeholder(page.loaded, "Loading sites…"),
            value && section(`Offers as ${host} sees them`, offerTable(value, host)),
            value && section(`Policy of ${host}`, policyTable(value.policy, host, value.ofCluster)),
            value?.ofCluster.enabled && section("Policy of the cluster", policyTable(value.ofCluster, host)),
            value &&
                section(
                    "Peers",
                    table("Peers", SITE_COLUMNS, value.sites, (site) => site.peer_id),
                ),
        ];
    },
};
