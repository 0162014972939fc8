//! Says how to let Arctic's traffic through a firewall, in the terms of the program that manages it. firewalld and ufw
//! discard other rules at a reload.

use arctic_core::model::Finding;
use arctic_host::kernel::{Barrier, BarrierHook, SamplePacket};
use ipnet::IpNet;
use std::net::IpAddr;

const RELOAD: &str = "firewall-cmd --reload # ANY includes the uplink; replace it with the zone of your clients";

pub(super) struct Advisor {
    pub mask: u32,
    pub has_ufw: bool,
    /// The destinations of the captured connections that are dropped.
    pub destinations: Vec<IpNet>,
    pub own_addresses: Vec<IpAddr>,
}

impl Advisor {
    pub fn finding(&self, barrier: &Barrier, packet: &SamplePacket) -> Finding {
        let Barrier { family, table, chain, hook, .. } = barrier;
        let is_ufw = self.has_ufw && table == "filter" && *family != "inet";
        let is_firewalld = table == "firewalld";
        let fix = match hook {
            BarrierHook::Input if is_firewalld => self.firewalld_input(),
            BarrierHook::Forward if is_firewalld => firewalld_forward(),
            BarrierHook::Prerouting if is_firewalld && packet.is_reply && packet.source.addr().is_ipv6() => {
                "sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf && firewall-cmd --reload"
                    .to_owned()
            }
            BarrierHook::Input if is_ufw => {
                // ufw drops packets for other hosts' addresses before it reaches the rules of `ufw allow`.
                let six = if *family == "ip6" { "6" } else { "" };
                let rule = format!("-A ufw{six}-before-input -m mark ! --mark 0/{:#x} -j ACCEPT", self.mask);
                format!("sed -i '/^# End required lines/a {rule}' /etc/ufw/before{six}.rules && ufw reload")
            }
            BarrierHook::Forward if is_ufw => {
                "ufw route allow in on arctic-tun+ && ufw route allow out on arctic-tun+".to_owned()
            }
            _ => plain_rule(barrier, self.mask),
        };
        let (id, what) = match packet.hook {
            BarrierHook::Input => ("fw.input_drop", "the TCP connections of clients"),
            _ => ("fw.forward_drop", "the UDP and ICMP packets of clients"),
        };
        Finding::new(id, format!("the host's firewall drops {what} in chain {chain} of table {family} {table}"), fix)
    }

    /// firewalld cannot match a fwmark, so these rules name the destinations. None may open the host's own ports.
    fn firewalld_input(&self) -> String {
        let (wide, remote): (Vec<&IpNet>, Vec<&IpNet>) =
            self.destinations.iter().partition(|net| self.own_addresses.iter().any(|own| net.contains(own)));
        if let ([wide, ..], []) = (&wide[..], &remote[..]) {
            return format!(
                "Allow TCP to {wide} in the firewalld zone of the clients, as the guide on firewalls shows. That network \
                 contains an address of this host, so the rule also opens this host's ports to that zone."
            );
        }
        let rule = |net: &&IpNet| {
            let version = if net.addr().is_ipv4() { 4 } else { 6 };
            format!("--add-rich-rule='rule family=ipv{version} destination address={net} protocol value=tcp accept'")
        };
        let rules = remote.iter().map(rule).collect::<Vec<_>>().join(" ");
        let policy = define("policy", "arctic-tcp", &["--add-ingress-zone=ANY", "--add-egress-zone=HOST", &rules]);
        format!("{policy} && {RELOAD}")
    }
}

fn firewalld_forward() -> String {
    let zone = define("zone", "arctic", &["--set-target=ACCEPT", "--add-interface=arctic-tun+"]);
    let policy = define(
        "policy",
        "arctic-tunnel",
        &["--add-ingress-zone=ANY", "--add-egress-zone=arctic", "--set-target=ACCEPT"],
    );
    format!("{zone} && {policy} && {RELOAD}")
}

/// Returns the commands that create a zone or a policy, which may exist already. Each call takes one kind of option.
fn define(kind: &str, name: &str, options: &[&str]) -> String {
    let changes: Vec<_> =
        options.iter().map(|option| format!("firewall-cmd --permanent --{kind}={name} {option}")).collect();
    format!("firewall-cmd -q --permanent --new-{kind}={name}; {}", changes.join(" && "))
}

/// Returns the command that inserts an accept rule at the top of the base chain. For a prerouting chain, it only says how
/// to find the dropping rule.
fn plain_rule(barrier: &Barrier, mask: u32) -> String {
    let Barrier { family, table, chain, hook, .. } = barrier;
    // iptables cannot read rules that nft has added to its tables.
    let iptables = match (*family, table.as_str(), chain.as_str()) {
        ("ip", "filter", "INPUT" | "FORWARD") => Some("iptables"),
        ("ip6", "filter", "INPUT" | "FORWARD") => Some("ip6tables"),
        _ => None,
    };
    match (hook, iptables) {
        (BarrierHook::Prerouting, _) => {
            format!("Check which rule drops the traffic: `nft list chain {family} {table} {chain}`.")
        }
        (BarrierHook::Input, Some(tool)) => format!("{tool} -I INPUT -m mark ! --mark 0/{mask:#x} -j ACCEPT"),
        (BarrierHook::Input, None) => {
            format!("nft insert rule {family} {table} {chain} meta mark and {mask:#x} != 0 accept")
        }
        (BarrierHook::Forward, Some(tool)) => {
            ["-i", "-o"].map(|side| format!("{tool} -I FORWARD {side} arctic-tun+ -j ACCEPT")).join(" && ")
        }
        (BarrierHook::Forward, None) => {
            let rule = |side| format!("insert rule {family} {table} {chain} {side} \"arctic-tun*\" accept");
            format!("nft '{}; {}'", rule("iifname"), rule("oifname"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_for_firewalld_opens_the_ports_of_the_host() {
        let fix = |networks: &[&str]| {
            let destinations = networks.iter().map(|net| net.parse().unwrap()).collect();
            Advisor { mask: 0, has_ufw: false, destinations, own_addresses: vec![[10, 0, 0, 1].into()] }
                .firewalld_input()
        };
        let mixed = fix(&["10.0.0.0/8", "fd00::/64"]);
        assert!(Finding::is_command(&mixed) && mixed.contains("fd00::/64") && !mixed.contains("10.0.0.0"));
        assert!(!Finding::is_command(&fix(&["0.0.0.0/0"])));
    }
}
