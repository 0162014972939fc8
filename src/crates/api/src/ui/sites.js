// The Sites page: the networks that peers offer, what one host does with them, and that host's policy.

import { empty, peerHead, placeholder, quiet, section, state, table } from "./parts.js";
import { call } from "./session.js";

const LEVELS = { routed: "ok", local: "ok", ignored: "none", declined: "warn" };

const OFFER_COLUMNS = [
    { name: "Network", cell: (offer) => offer.network },
    { name: "Offered by", cell: (offer) => offer.peer_name },
    { name: "Status", cell: (offer) => state(offer.status, LEVELS[offer.status]) },
    { name: "Reason", cell: (offer) => offer.reason ?? "" },
];

const SITE_COLUMNS = [
    { name: "Peer", cell: (site) => site.peer_name },
    { name: "Role", cell: (site) => (site.restricted ? "restricted" : "administrator") },
    { name: "Accepts routes", cell: (site) => (site.accept_routes ? "yes" : "no") },
    { name: "Fails closed", cell: (site) => (site.fail_closed ? "yes" : "no") },
    { name: "Keeps addresses", cell: (site) => (site.keep_addresses ? "yes" : "no") },
    { name: "Transport", cell: (site) => site.transport_type ?? "auto" },
    { name: "Granted networks", cell: (site) => (site.granted ? site.granted.join(", ") || "none" : "") },
    { name: "Own policy", cell: (site) => (site.policy ? "yes" : "no") },
];

const RULE_COLUMNS = [
    { name: "Rule", cell: (rule) => `${rule.number}. ${rule.rule}` },
    { name: "Status", cell: (rule) => ruleState(rule.warnings) },
    { name: "Reason", cell: (rule) => rule.warnings.join("; ") },
    { name: "Refused flows", class: "figure", cell: (rule) => rule.refused_total },
];

function ruleState(warnings) {
    return warnings.length ? state("needs attention", "warn") : state("in force", "ok");
}

function offerTable(offers) {
    if (!offers.length) return empty("No peer offers a network.", "arctic sites advertise NETWORK");
    return table("Offers", OFFER_COLUMNS, offers, (offer) => `${offer.network} ${offer.peer_id}`);
}

function policyTable({ enabled, rules, refused_by_default_total: refused }, ofCluster) {
    if (!enabled && ofCluster?.enabled) return quiet("This host has no policy of its own.");
    if (!enabled)
        return empty("This host has no policy, so its offers and its role decide what it delivers.", "arctic policy allow --to NETWORK");
    return [
        table("Rules", RULE_COLUMNS, rules, (rule) => rule.number),
        quiet(`Flows that were refused because no rule allows them: ${refused}.`),
    ];
}

export default {
    title: "Sites",
    every: 5_000,
    async load({ query }) {
        const peer = query.get("peer");
        const paths = ["v1/sites", "v1/policy", "v1/cluster/policy"];
        const [sites, policy, ofCluster] = await Promise.all(paths.map((path) => call(path, { peer })));
        return { ...sites, policy, ofCluster };
    },
    view(page) {
        const { value } = page.loaded;
        return [
            peerHead(page, "Sites", ["sites", "list"]),
            placeholder(page.loaded, "Loading sites…"),
            value && section("Offers", offerTable(value.offers)),
            value && section("Policy of this host", policyTable(value.policy, value.ofCluster)),
            value?.ofCluster.enabled && section("Policy of the cluster", policyTable(value.ofCluster)),
            value &&
                section(
                    "Peers",
                    table("Peers", SITE_COLUMNS, value.sites, (site) => site.peer_id),
                ),
        ];
    },
};
