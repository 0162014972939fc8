//! Adapts the firewall rules to the kernel's features and to other software on the host, and reports any conflicts.

use super::{
    desired::{Compiled, Skipped, without_listener},
    features::{OPTIONAL_FEATURE, lacking},
    status::Reconciler,
};
use arctic_cluster::license::IP_TUNNEL;
use arctic_core::model::{Finding, PeerId, ServiceId};
use arctic_host::kernel::{
    Expression, Family, ForeignRule, HostFacts, Link, MarkMask, Neighbours, POLICY_PLACES, Ruleset, TcpEntry,
    latest_place_of_lock, place_before,
};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// Marks the services that the kernel's features or other software keep from working, and returns the findings for the operator.
pub(super) fn complete(compiled: &mut Compiled, found: &Neighbours, local: Option<PeerId>) -> Vec<Finding> {
    let routes = &mut compiled.routes;
    let (_, before) = place_before(&found.rules, routes.mask);
    if found.is_v6_off {
        routes.intercept.v6 = None;
        for (id, reason) in without_listener(&routes.captures, routes.intercept) {
            compiled.skipped.entry((id, Reconciler::Firewall)).or_insert(reason);
        }
    }

    let mut findings: Vec<Finding> = before.map(|rule| preempting_rule(compiled, rule)).into_iter().collect();
    findings.extend(found.lacks.iter().map(|expression| without(compiled, *expression, local)));
    findings
}

/// Returns the priority of Arctic's first policy rules. With fail-closed routes, it leaves room for the routing lock after them.
pub(super) fn place_for(mask: MarkMask, has_lock: bool, found: &Neighbours) -> u32 {
    let (place, _) = place_before(&found.rules, mask);
    if has_lock { place.min(latest_place_of_lock(&found.rules)) } else { place }
}

/// Returns whether an applied firewall ruleset is still compatible with the kernel features and the other software that
/// were found on the host.
pub(super) fn fits(ruleset: &Ruleset, found: &Neighbours) -> bool {
    let place = place_for(ruleset.mask, ruleset.has_lock(), found);
    (ruleset.place, &ruleset.bridged, &ruleset.lacks) == (place, &found.bridged, &found.lacks)
        && (&ruleset.foreign_marks, ruleset.is_v6_off) == (&found.marks(ruleset.mask), found.is_v6_off)
}

fn preempting_rule(compiled: &mut Compiled, rule: &ForeignRule) -> Finding {
    let cause =
        format!("policy rule `{rule}` of {} diverts captured packets before they reach Arctic's rules", rule.owner());
    let services: Vec<ServiceId> = compiled.routes.captures.iter().map(|capture| capture.service).collect();
    skip(compiled, services, Reconciler::Firewall, "POLICY_RULE_BEFORE", &cause);
    let ip = if rule.family == Family::V4 { "ip" } else { "ip -6" };
    let behind = POLICY_PLACES.end() + 100;
    let fix = format!("{ip} rule add priority {behind} {} && {ip} rule del priority {}", rule.text, rule.priority);
    Finding::new("rule.before", cause, fix)
}

fn without(compiled: &mut Compiled, expression: Expression, local: Option<PeerId>) -> Finding {
    let finding = lacking(expression);
    let forwarding = &compiled.forwarding;
    let reason = "KERNEL_LACKS_EXPRESSION";

    match expression {
        Expression::Socket | Expression::Tproxy => {
            let services = compiled.routes.captures.iter().map(|capture| capture.service);
            let dropping = Vec::from_iter(services.filter(|id| !forwarding.tcp_as_packets.contains(id)));
            if dropping.is_empty() {
                return Finding { id: OPTIONAL_FEATURE, ..finding };
            }
            let message = format!(
                "TCP is dropped, because the proxy needs the kernel module nft_{}, and TCP as packets needs the license \
                 feature {IP_TUNNEL}, conntrack labels and a service without an interface",
                expression.text()
            );
            skip(compiled, dropping, Reconciler::Firewall, reason, &message);
            return Finding { cause: message, ..finding };
        }
        Expression::Masquerade => {
            let incoming = forwarding.services.iter().filter(|(_, service)| Some(service.target) == local);
            let incoming = Vec::from_iter(incoming.map(|(id, _)| *id));
            skip(compiled, incoming, Reconciler::Iptun, reason, &finding.cause);
        }
        Expression::SourceNat => {}
    }
    finding
}

/// Returns a finding if TCP that arrives on a Linux bridge bypasses Arctic, and marks the affected services as failed.
/// While br_netfilter is enabled, TProxy cannot take such TCP as it arrives. A forwarded SYN needs no TProxy there, but
/// the rules still see the bridge instead of a service interface on it.
pub(super) fn hidden_by_bridges(compiled: &mut Compiled, host: &HostFacts, ruleset: &Ruleset) -> Option<Finding> {
    let Ruleset { bridged, entry, captures, .. } = ruleset;
    let entry = *entry;
    if bridged.is_empty() || captures.is_empty() {
        return None;
    }
    let is_bridged = |net: &IpNet| bridged.contains(&Family::of(net.addr()));
    let served = |link: &Link| link.up && link.is_bridge() && link.set_addresses().any(|net| is_bridged(&net));
    let bridges: Vec<&Link> = host.links.values().filter(|link| entry == TcpEntry::Input && served(link)).collect();
    let behind_one = |source: IpNet| {
        is_bridged(&source) && bridges.iter().any(|link| link.set_addresses().any(|net| net.contains(&source)))
    };
    let on_one = |service| {
        let parent = host.links.values().find(|link| link.is_of(service)).and_then(|link| link.parent);
        parent.and_then(|parent| host.links.get(&parent)).is_some_and(Link::is_bridge)
    };
    let hidden = captures.iter().filter(|capture| match &capture.interface {
        Some(_) => on_one(capture.service),
        None => capture.source.is_some_and(behind_one),
    });
    let hidden: BTreeSet<ServiceId> = hidden.map(|capture| capture.service).collect();
    if bridges.is_empty() && hidden.is_empty() {
        return None;
    }
    let names = bridges.iter().map(|link| format!(" {}", link.name)).collect::<String>();
    let setting = |family: &Family| match family {
        Family::V4 => "net.bridge.bridge-nf-call-iptables",
        Family::V6 => "net.bridge.bridge-nf-call-ip6tables",
    };
    let settings: Vec<&str> = bridged.iter().map(setting).collect();
    let by = if entry == TcpEntry::Input { "" } else { " by a service interface" };
    let cause = format!(
        "TCP cannot be captured{by} when it arrives on a bridge{names}: {}=1 is set, typically by a container \
             engine or a virtual machine firewall. This TCP traffic therefore bypasses Arctic",
        settings.join("=1, "),
    );
    skip(compiled, hidden, Reconciler::Firewall, "HIDDEN_BY_BRIDGE", &cause);
    let fix = format!(
        "Check whether other software, such as Docker or Kubernetes, needs this setting. If not, turn it off with \
         `sysctl -w {}=0`.",
        settings.join("=0 ")
    );
    Some(Finding::new("bridge.netfilter", cause, fix))
}

fn skip(
    compiled: &mut Compiled,
    services: impl IntoIterator<Item = ServiceId>,
    by: Reconciler,
    reason: &'static str,
    message: &str,
) {
    for service in services {
        compiled.skipped.entry((service, by)).or_insert_with(|| Skipped::failed(reason, message));
    }
}
