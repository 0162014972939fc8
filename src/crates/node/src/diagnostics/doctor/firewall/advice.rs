//! Says how to let Arctic's traffic through a firewall, in the terms of the program that manages it. firewalld, ufw and
//! OpenWrt's fw4 discard other rules at a reload. A new rule goes as late as it can, so that rules that block stay in force.

use arctic_core::{
    model::{Check, Finding, Verdict, shell_word},
    routing::overlap,
    wire::ip::TCP,
};
use arctic_host::kernel::{Barrier, BarrierHook, DropPoint, ForeignChain, Hook, LOOPBACK, Leg, MarkMask, Obstacle};
use arctic_reconcile::samples::{Gateway, Need, Role};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// The tunnel's devices, in the notation of every tool but nft.
pub(super) const TUNNEL: &str = "arctic-tun+";
/// The priority of Arctic's firewalld policies. An operator's policy has -1 by default, and so runs earlier.
const LATE: &str = "--set-priority=30000";

pub(super) struct Dropped<'a> {
    pub obstacle: Obstacle,
    pub need: &'a Need,
    pub verdict: Verdict,
}

/// An accept rule that a chain lacks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Accept<'a> {
    pub leg: Leg,
    pub from: Option<&'a str>,
    pub to: Option<&'a str>,
}

impl<'a> Accept<'a> {
    fn of(dropped: &Dropped<'a>) -> Vec<Self> {
        let (leg, packet) = (dropped.need.leg, &dropped.need.sample.packet);
        let rule = |from, to| Self { leg, from, to };
        let each = |interfaces: &'a [(u32, String)]| {
            interfaces.iter().map(|(_, name)| Some(name.as_str())).chain(interfaces.is_empty().then_some(None))
        };
        match leg {
            Leg::ToProxy => each(&packet.enters_by).map(|from| rule(from, None)).collect(),
            Leg::IntoTunnel | Leg::Rejudged => each(&packet.enters_by).map(|from| rule(from, Some(TUNNEL))).collect(),
            Leg::OutOfTunnel => each(&packet.leaves_by).map(|to| rule(Some(TUNNEL), to)).collect(),
            Leg::Loopback if dropped.obstacle.is_output => vec![rule(None, Some(LOOPBACK))],
            Leg::Loopback => vec![rule(Some(LOOPBACK), None)],
            Leg::Established | Leg::ReplyToClient | Leg::ToServer | Leg::ReplyFromServer => vec![rule(None, None)],
            Leg::ReplyFromTunnel => vec![rule(Some(TUNNEL), None)],
            Leg::ReplyIntoTunnel => vec![rule(None, Some(TUNNEL))],
        }
    }

    fn client(&self) -> Option<&'a str> {
        self.from.filter(|_| matches!(self.leg, Leg::ToProxy | Leg::IntoTunnel))
    }

    fn is_for_established(&self) -> bool {
        matches!(self.leg, Leg::Established | Leg::ReplyFromTunnel | Leg::ReplyIntoTunnel)
    }

    fn interfaces(&self, keywords: [&str; 2], quote: impl Fn(&str) -> String) -> String {
        let named = keywords.into_iter().zip([self.from, self.to]);
        named.filter_map(|(keyword, name)| Some(format!("{keyword} {} ", quote(name?)))).collect()
    }

    pub(crate) fn nft(&self, mask: u32) -> String {
        let quote = |name: &str| format!("\"{}\"", if name == TUNNEL { "arctic-tun*" } else { name });
        let interfaces = self.interfaces(["iifname", "oifname"], quote);
        match self.leg {
            Leg::ToProxy => format!("{interfaces}meta mark and {mask:#x} != 0 accept"),
            Leg::ReplyToClient => format!("meta mark and {mask:#x} != 0 ct state established,related accept"),
            Leg::ReplyFromServer => "ct direction reply ct state established,related accept".to_owned(),
            Leg::ToServer => format!("meta l4proto tcp meta mark and {mask:#x} == {mask:#x} accept"),
            _ if self.is_for_established() => format!("{interfaces}ct state established,related accept"),
            _ => format!("{interfaces}accept"),
        }
    }

    pub(crate) fn iptables(&self, mask: u32) -> String {
        let interfaces = self.interfaces(["-i", "-o"], shell_word);
        match self.leg {
            Leg::ToProxy => format!("{interfaces}-m mark ! --mark 0/{mask:#x} -j ACCEPT"),
            Leg::ReplyToClient => {
                format!("-m mark ! --mark 0/{mask:#x} -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
            }
            Leg::ReplyFromServer => "-m conntrack --ctdir REPLY --ctstate ESTABLISHED,RELATED -j ACCEPT".to_owned(),
            Leg::ToServer => format!("-p tcp -m mark --mark {mask:#x}/{mask:#x} -j ACCEPT"),
            _ if self.is_for_established() => {
                format!("{interfaces}-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
            }
            _ => format!("{interfaces}-j ACCEPT"),
        }
    }

    pub(crate) fn ufw(&self) -> String {
        format!("ufw route allow {}", self.interfaces(["in on", "out on"], shell_word).trim_end())
    }
}

fn joined(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    Vec::from_iter(parts).join(separator)
}

pub(super) struct Advisor<'a> {
    pub gateway: &'a Gateway,
    pub has_ufw: bool,
    /// The networks that this host offers to other sites.
    pub offers: Vec<IpNet>,
}

impl Advisor<'_> {
    /// Returns one result for each chain and check.
    pub(crate) fn checks(&self, dropped: Vec<Dropped<'_>>) -> Vec<Check> {
        let mut by_chain = BTreeMap::<_, Vec<_>>::new();
        for one in dropped {
            let Barrier { family, table, chain, .. } = &one.obstacle.barrier;
            let id =
                if one.need.sample.packet.hook == BarrierHook::Input { "fw.input_drop" } else { "fw.forward_drop" };
            by_chain.entry((id, format!("chain {chain} of table {family} {table}"))).or_default().push(one);
        }
        let check = |((id, chain), dropped): ((_, String), Vec<Dropped<'_>>)| {
            let what = match dropped.iter().filter(|one| one.need.sample.packet.protocol == TCP).count() {
                0 => "the UDP and ICMP packets",
                tcp if tcp == dropped.len() => "the TCP connections",
                _ => "the TCP connections and the other packets",
            };
            let is_incoming = dropped.iter().all(|one| one.need.leg.is_at_target());
            let clients = if is_incoming { "clients at other sites" } else { "clients" };
            let cause = format!("the host's firewall drops {what} of {clients} in {chain}");
            let verdict = dropped.iter().map(|one| one.verdict).fold(Verdict::Warn, Verdict::min);
            Check::from(Finding::new(id, cause, self.fix(&dropped))).as_bad_as(verdict)
        };
        by_chain.into_iter().map(check).collect()
    }

    /// Returns the fix for the dropped traffic. Of several LANs, one may be for guests, so the command admits only the LANs that
    /// the host offers. If it offers none of them, the operator must name the interface.
    fn fix(&self, dropped: &[Dropped<'_>]) -> String {
        let mut rules: BTreeSet<Accept<'_>> = dropped.iter().flat_map(Accept::of).collect();
        let lans =
            self.gateway.with_role(Role::Lan).filter(|lan| rules.iter().any(|rule| rule.client() == Some(&lan.id.1)));
        let is_offered = |net: &IpNet| self.offers.iter().any(|offer| offer.prefix_len() > 0 && overlap(*offer, *net));
        let (offered, others): (Vec<_>, Vec<_>) = lans.partition(|lan| lan.networks.iter().any(is_offered));
        if offered.len() + others.len() < 2 {
            return self.fix_with(dropped, rules);
        }
        let others: Vec<&str> = others.iter().map(|lan| lan.id.1.as_str()).collect();
        let is_other = |rule: &Accept<'_>| rule.client().is_some_and(|client| others.contains(&client));
        if !offered.is_empty() {
            rules.retain(|rule| !is_other(rule));
            return self.fix_with(dropped, rules);
        }
        let unnamed = rules
            .into_iter()
            .map(|rule| if is_other(&rule) { Accept { from: Some("INTERFACE"), ..rule } } else { rule });
        let fix = self.fix_with(dropped, unnamed.collect());
        format!("Decide which of {} may use Arctic, and do this for each such INTERFACE: {fix}", others.join(", "))
    }

    fn fix_with(&self, dropped: &[Dropped<'_>], rules: BTreeSet<Accept<'_>>) -> String {
        let barrier @ Barrier { family, table, chain, hook, .. } = &dropped[0].obstacle.barrier;
        let clients: BTreeSet<&str> = rules.iter().filter_map(Accept::client).collect();
        let (mask, is_firewalld) = (self.gateway.mask.bits(), table == "firewalld");
        let is_ufw = self.has_ufw && table == "filter" && *family != "inet";
        let needs_mark = rules.iter().all(|rule| rule.leg == Leg::ToProxy);
        let mut packets = dropped.iter().map(|one| &one.need.sample.packet);
        let fix = match hook {
            BarrierHook::Prerouting if is_firewalld && packets.any(|p| p.is_reply && p.source.addr().is_ipv6()) => {
                "sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf && firewall-cmd --reload"
                    .to_owned()
            }
            BarrierHook::Prerouting => {
                format!("Check which rule drops the traffic: `nft list chain {family} {table} {chain}`.")
            }
            BarrierHook::Forward if is_firewalld => firewalld_forward(&clients),
            BarrierHook::Forward if is_ufw && !rules.iter().any(Accept::is_for_established) => {
                joined(rules.iter().map(Accept::ufw), " && ")
            }
            BarrierHook::Forward if table == "fw4" => {
                let sides = rules.iter().flat_map(|rule| [rule.from, rule.to]).flatten().filter(|name| *name != TUNNEL);
                return format!(
                    "uci add_list firewall.@zone[0].device='{TUNNEL}' && uci commit firewall && service firewall reload \
                     # zone 0 is lan by default; it needs a forwarding for any other zone of {}",
                    Vec::from_iter(BTreeSet::from_iter(sides)).join(", ")
                );
            }
            BarrierHook::Input if needs_mark && is_firewalld => {
                let destinations = IpNet::aggregate(&packets.map(|packet| packet.dest).collect());
                firewalld_input(&clients, &destinations, &self.gateway.addresses)
            }
            BarrierHook::Input if needs_mark && is_ufw => {
                // Edit `before.rules`, because ufw drops packets for other hosts' addresses before the rules of `ufw allow` run.
                let six = if *family == "ip6" { "6" } else { "" };
                let edit = |rule: &Accept<'_>| {
                    let script = format!("/^# End required lines/a -A ufw{six}-before-input {}", rule.iptables(mask));
                    format!("sed -i {} /etc/ufw/before{six}.rules", shell_word(&script))
                };
                format!("{} && ufw reload", joined(rules.iter().map(edit), " && "))
            }
            BarrierHook::Input if table == "fw4" => format!(
                "Put `{}` into a .nft file in /usr/share/nftables.d/chain-pre/{chain}, and reload the firewall.",
                joined(rules.iter().map(|rule| rule.nft(mask)), "; ")
            ),
            _ => {
                let at = dropped.iter().map(|one| one.obstacle.at).fold(DropPoint::Policy, DropPoint::min);
                plain_rules(barrier, at, &rules, mask)
            }
        };
        match self.gateway.with_role(Role::Uplink).find(|uplink| clients.contains(uplink.id.1.as_str())) {
            _ if !Finding::is_command(&fix) => fix,
            Some(uplink) => format!("{fix} # only if the machines on {} are your clients", uplink.id.1),
            None => fix,
        }
    }
}

/// Returns the fix for packets that were seen to be dropped in `hook`. `chains` are the chains that may have done that, and those
/// of the other hooks in the same tables.
pub(crate) fn fix_for_drop(leg: Leg, hook: Hook, chains: &[ForeignChain], mask: MarkMask) -> String {
    let rule = |leg, from, to| Accept { leg, from, to };
    // A firewall that drops one direction of the proxy's connection usually drops the other too.
    let rules = match leg {
        Leg::Loopback if matches!(hook, Hook::Prerouting | Hook::Input) => {
            vec![(hook, rule(leg, Some(LOOPBACK), None))]
        }
        Leg::Loopback => vec![(hook, rule(leg, None, Some(LOOPBACK)))],
        Leg::ToServer => vec![(hook, rule(leg, None, None)), (Hook::Input, rule(Leg::ReplyFromServer, None, None))],
        Leg::ReplyFromServer => vec![(hook, rule(leg, None, None))],
        // This rule admits only what has Arctic's marks, so that bans for the host's own ports stay in force.
        Leg::Established | Leg::ReplyToClient => {
            let hooks = BTreeSet::from([hook, Hook::Input, Hook::Output]);
            hooks.into_iter().map(|hook| (hook, rule(Leg::ReplyToClient, None, None))).collect()
        }
        Leg::ToProxy => vec![(hook, rule(leg, Some("INTERFACE"), None))],
        Leg::IntoTunnel => vec![(hook, rule(leg, Some("INTERFACE"), (hook == Hook::Forward).then_some(TUNNEL)))],
        Leg::OutOfTunnel if hook == Hook::Forward => vec![(hook, rule(leg, Some(TUNNEL), Some("INTERFACE")))],
        Leg::OutOfTunnel | Leg::ReplyFromTunnel => vec![(hook, rule(leg, Some(TUNNEL), None))],
        Leg::ReplyIntoTunnel | Leg::Rejudged => vec![(hook, rule(Leg::Established, None, None))],
    };
    let mut commands = vec![];
    for (hook, rule) in &rules {
        commands.extend(chains.iter().filter(|chain| chain.hook == *hook).map(|chain| match chain.iptables() {
            Some(tool) if chain.table == "filter" => format!("{tool} -I {} {}", chain.name, rule.iptables(mask.bits())),
            Some(tool) => format!("{tool} -t {} -I {} {}", chain.table, chain.name, rule.iptables(mask.bits())),
            None => {
                let place = format!("{} {} {}", chain.nft_family(), chain.table, chain.name);
                format!("nft {}", shell_word(&format!("insert rule {place} {}", rule.nft(mask.bits()))))
            }
        }));
    }
    if leg.is_detour() && !commands.is_empty() {
        return format!("{} # then add these rules to your firewall's configuration", commands.join(" && "));
    }
    let uses_iptables = chains.iter().any(|chain| chain.hook == hook && chain.iptables().is_some());
    let wanted = if uses_iptables { rules[0].1.iptables(mask.bits()) } else { rules[0].1.nft(mask.bits()) };
    match hook {
        Hook::Output | Hook::Postrouting if leg == Leg::IntoTunnel => {
            format!("If this traffic should pass, accept it in the hook {hook}.")
        }
        _ => format!(
            "If this traffic should pass, add `{wanted}` in the hook {hook}, after your rules that block clients and before \
             the final drop."
        ),
    }
}

/// firewalld cannot match a fwmark, so these rules match destinations. A network with one of this host's addresses is left out,
/// because its rule would open the host's ports.
fn firewalld_input(clients: &BTreeSet<&str>, destinations: &[IpNet], own_addresses: &[IpAddr]) -> String {
    let (wide, remote): (Vec<&IpNet>, Vec<&IpNet>) =
        destinations.iter().partition(|net| own_addresses.iter().any(|own| net.contains(own)));
    if let ([wide, ..], []) = (&wide[..], &remote[..]) {
        return format!(
            "Allow TCP to {wide} with a rich rule in the firewalld zone of the clients. That network contains an address \
             of this host, so the rule also opens this host's ports to that zone."
        );
    }
    let rule = |net: &&IpNet| {
        let version = if net.addr().is_ipv4() { 4 } else { 6 };
        format!("--add-rich-rule='rule family=ipv{version} destination address={net} protocol value=tcp accept'")
    };
    let options = ["--add-egress-zone=HOST", &joined(remote.iter().map(rule), " ")];
    format!("{} && firewall-cmd --reload", policy("arctic-tcp", clients, &options))
}

pub(super) fn firewalld_forward(clients: &BTreeSet<&str>) -> String {
    let mut steps = vec![define("zone", "arctic", &["--set-target=ACCEPT", "--add-interface=arctic-tun+"])];
    if !clients.is_empty() {
        steps.push(policy("arctic-tunnel", clients, &[LATE, "--add-egress-zone=arctic", "--set-target=ACCEPT"]));
    }
    format!("{} && firewall-cmd --reload", steps.join(" && "))
}

/// Returns the commands for a policy that applies to the zones of `clients`. A policy ignores an interface that is in
/// the default zone only implicitly, so each interface is added to its zone.
fn policy(name: &str, clients: &BTreeSet<&str>, options: &[&str]) -> String {
    let ingress = clients.iter().map(|client| shell_word(client)).map(|client| {
        format!(
            "zone=$(firewall-cmd --get-zone-of-interface={client} 2>/dev/null || firewall-cmd --get-default-zone) && \
             firewall-cmd -q --permanent --zone=$zone --add-interface={client} && \
             firewall-cmd --permanent --policy={name} --add-ingress-zone=$zone"
        )
    });
    joined([define("policy", name, options)].into_iter().chain(ingress), " && ")
}

/// Returns the commands that create a zone or a policy, which may exist already. Each call takes one kind of option.
fn define(kind: &str, name: &str, options: &[&str]) -> String {
    let changes = options.iter().map(|option| format!("firewall-cmd --permanent --{kind}={name} {option}"));
    format!("firewall-cmd -q --permanent --new-{kind}={name}; {}", joined(changes, " && "))
}

/// Returns the command that puts the rules just before the point at which the base chain drops the traffic.
fn plain_rules(barrier: &Barrier, at: DropPoint, rules: &BTreeSet<Accept<'_>>, mask: u32) -> String {
    let Barrier { family, table, chain, .. } = barrier;
    // Use iptables for the tables that it owns, because it cannot read rules that nft has added to them.
    let iptables = match (*family, table.as_str(), chain.as_str()) {
        ("ip", "filter", "INPUT" | "FORWARD" | "OUTPUT") => Some("iptables"),
        ("ip6", "filter", "INPUT" | "FORWARD" | "OUTPUT") => Some("ip6tables"),
        _ => None,
    };
    let texts = rules.iter().map(|rule| if iptables.is_some() { rule.iptables(mask) } else { rule.nft(mask) });
    let verb = match (at, iptables) {
        (DropPoint::Rule { number, jumps: true, .. }, _) => {
            return format!(
                "Rule {number} of that chain jumps to a chain that drops the traffic. Add `{}` before the drop, but after \
                 your rules that block clients.",
                joined(texts, "` and `")
            );
        }
        (DropPoint::Rule { number, .. }, Some(tool)) => format!("{tool} -I {chain} {number}"),
        (DropPoint::Policy, Some(tool)) => format!("{tool} -A {chain}"),
        (DropPoint::Rule { handle, .. }, None) => format!("insert rule {family} {table} {chain} position {handle}"),
        (DropPoint::Policy, None) => format!("add rule {family} {table} {chain}"),
    };
    let commands = texts.map(|text| format!("{verb} {text}"));
    if iptables.is_some() { joined(commands, " && ") } else { format!("nft {}", shell_word(&joined(commands, "; "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_for_firewalld_opens_the_ports_of_the_host() {
        let fix = |networks: &[&str]| {
            let destinations: Vec<IpNet> = networks.iter().map(|net| net.parse().unwrap()).collect();
            firewalld_input(&["lan0"].into(), &destinations, &[[10, 0, 0, 1].into()])
        };
        let mixed = fix(&["10.0.0.0/8", "fd00::/64"]);
        assert!(Finding::is_command(&mixed) && mixed.contains("fd00::/64") && !mixed.contains("10.0.0.0"));
        assert!(!Finding::is_command(&fix(&["0.0.0.0/0"])));
    }
}
