//! The rules that let a target peer's firewall filter what Arctic delivers (dataplane.md §7). For TCP, the agent first sends a
//! probe through the firewall, which is a SYN that stands for the client's connection. TCP that is carried as packets has a
//! conntrack label, and passes like a datagram.
//!
//! ```text
//! datagram  device ──> forward or input, with the client's address ──> masquerading ──> server
//! TCP probe device ──> forward or input, with the client's address ──> nflog ──> agent, which then connects
//! ```
//!
//! Conntrack and routing know a remote client only by its alias. The client's real address replaces the alias only while a
//! packet passes the forward or input hook, so clients of two sites may share an address, and no reply can take plain routing.

use super::{Ruleset, TABLE_TUNNEL, Tunnel, leaks::PRIORITY_LAST};
use crate::kernel::{
    Action, Chain, ChainKind, Family, Hook, Match, Rule, Table, alias_network, onward_network, program::Origin,
};
use arctic_core::wire::ip::TCP;
use std::{net::IpAddr, time::Duration};

/// The nflog group that receives the probes which the firewall has accepted.
pub const VERDICTS_GROUP: u16 = 61_001;
/// The IP protocol of an announcement, which is a packet from a client's address to its alias that tells the rules about the
/// pair. The number is reserved for experiments (RFC 3692).
pub const ANNOUNCEMENT_PROTOCOL: u8 = 253;
/// How long the rules remember an announcement. That is safe, because an alias is reused for another client only after minutes.
pub const ANNOUNCED_FOR: Duration = Duration::from_secs(4);
/// The offset of the client's address in the TCP header of a probe.
pub const PROBED_CLIENT_OFFSET: u8 = 28;

/// Precedes the chains of other programs.
const PRIORITY_FIRST: i32 = -350;
/// Follows the filter and mangle chains of other programs, and precedes source NAT.
const PRIORITY_BEFORE_SRCNAT: i32 = super::PRIORITY_SRCNAT - super::UNNAMED_DISTANCE - 2;
const SHOW_CLIENT: &str = "show_client";
const SHOW_ALIAS: &str = "show_alias";

/// The optional kernel features with which the firewall judges deliveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeliverySupport {
    /// Whether rules can pass packets to nflog. Otherwise the agent never learns that a probe was accepted.
    pub can_log: bool,
    /// Whether rules may change addresses, which recent kernels forbid in a user namespace. Otherwise the firewall sees aliases.
    pub can_rewrite: bool,
}

/// Returns the source address of the probes, which is the last address in one half of the alias network and never belongs to a
/// client. `is_onward` selects the half for traffic that continues through another service.
pub fn probe_alias(family: Family, is_onward: bool) -> IpAddr {
    match onward_network(family) {
        onward if is_onward => onward.broadcast(),
        onward => match onward.network() {
            IpAddr::V4(first) => IpAddr::V4((first.to_bits() - 1).into()),
            IpAddr::V6(first) => IpAddr::V6((first.to_bits() - 1).into()),
        },
    }
}

impl Ruleset {
    /// Adds the rules with which the forward and input chains of other programs judge the traffic from the tunnel. Unless
    /// `has_tcp_packets`, every TCP segment from there is a probe.
    pub(super) fn judge_deliveries(
        &self,
        [tcp, table]: [&mut Table; 2],
        support: DeliverySupport,
        has_tcp_packets: bool,
    ) {
        let Some(tunnel) = &self.tunnel else { return };
        debug_assert_eq!(table.name, TABLE_TUNNEL);
        let entered = || Match::EnteredBy(tunnel.device.clone());
        if !self.captures.is_empty() || !self.guards.is_empty() {
            let skip = Rule::new([entered()], Action::Accept, "skip the probes that ask the firewall");
            tcp.prepend("prerouting", [skip.clone()]);
            tcp.prepend("guard", [skip]);
        }
        table.prepend("prerouting", self.route_onward_probes(tunnel));
        let action = if support.can_log { Action::Report { group: VERDICTS_GROUP } } else { Action::Drop };
        let report =
            Rule::new([Match::Protocol(TCP), entered()], action, "tell the agent that the firewall accepts its probe");
        let filter = |name, hook, priority, rules| Chain::base(name, ChainKind::Filter, hook, priority, rules);
        table.chains.push(filter("probed", Hook::Postrouting, PRIORITY_BEFORE_SRCNAT, vec![report.clone()]));
        let mut delivered = vec![report];
        let mut learning = vec![];
        for family in Family::BOTH {
            let announcement = [Match::Protocol(ANNOUNCEMENT_PROTOCOL), entered(), Match::Dest(alias_network(family))];
            let action = if support.can_rewrite { Action::LearnClient(family) } else { Action::Drop };
            learning.push(Rule::new(announcement, action, "learn from the agent which client has an alias"));
        }
        table.chains.push(filter("announced", Hook::Prerouting, PRIORITY_FIRST, learning));
        if support.can_rewrite {
            let jump = |chain: &str, comment| Rule::new([entered()], Action::Jump(chain.to_owned()), comment);
            let show = jump(SHOW_CLIENT, "show the firewall the real address of a remote client");
            let restore = jump(SHOW_ALIAS, "restore the alias of a remote client");
            delivered.push(restore.clone());
            table.chains.extend([
                filter("client_forward", Hook::Forward, PRIORITY_FIRST, vec![show.clone()]),
                filter("client_input", Hook::Input, PRIORITY_FIRST, vec![show]),
                filter("alias_forward", Hook::Forward, PRIORITY_LAST, vec![restore]),
                Chain::regular(SHOW_CLIENT, Family::BOTH.into_iter().flat_map(show_client).collect()),
                Chain::regular(SHOW_ALIAS, Family::BOTH.map(show_alias).into()),
            ]);
            table.prepend("output", Family::BOTH.map(return_rejection));
        }
        table.chains.push(filter("alias_input", Hook::Input, PRIORITY_BEFORE_SRCNAT, delivered));
        if has_tcp_packets {
            pass_like_datagrams(table, tunnel, support);
        }
    }

    /// Returns the rules that lead a probe back to the device if its connection continues through another service.
    fn route_onward_probes(&self, tunnel: &Tunnel) -> Vec<Rule> {
        let Some(capture) = self.captures.iter().find(|capture| !capture.blocks()) else { return vec![] };
        let rule = |family| {
            Rule::new(
                [Match::Source(probe_alias(family, true).into()), Match::EnteredBy(tunnel.device.clone())],
                Action::SetMark { value: self.mask.tunnel(capture.mark), mask: self.mask.bits() },
                "let the firewall judge a connection that continues to another peer",
            )
        };
        Family::BOTH.map(rule).into()
    }
}

/// Puts the rules for TCP that is carried as packets before those that would take it for a probe.
fn pass_like_datagrams(table: &mut Table, tunnel: &Tunnel, support: DeliverySupport) {
    let segment = [Match::EnteredBy(tunnel.device.clone()), Match::Labelled];
    for chain in ["probed", "alias_input"] {
        table.prepend(chain, [Rule::new(segment.clone(), Action::Accept, "skip TCP that is carried as packets")]);
    }
    if !support.can_rewrite {
        return;
    }
    let restore = Rule::new(segment, Action::Jump(SHOW_ALIAS.to_owned()), "restore the alias of a remote client");
    table.prepend("alias_input", [restore]);
    let labelled = |mut rule: Rule| {
        rule.matches.retain(|condition| *condition != Match::ProtocolIsNot(TCP));
        rule.matches.insert(0, Match::Labelled);
        rule
    };
    let announced = Family::BOTH.into_iter().flat_map(|family| {
        let [_, announced @ ..] = show_client(family);
        announced
    });
    let done = Rule::new([], Action::Return, "skip the rules for probes");
    table.prepend(SHOW_CLIENT, announced.chain([done]).map(labelled));
    table.prepend(SHOW_ALIAS, Family::BOTH.map(show_alias).map(labelled));
}

fn show_client(family: Family) -> [Rule; 3] {
    let from_alias = || Match::Source(alias_network(family));
    [
        // The client's address is written only into tracked packets. If the firewall rejects the packet, the conntrack entry is
        // needed to address the rejection back to the alias.
        Rule::new(
            [Match::Protocol(TCP), from_alias(), Match::Original],
            Action::SetSource(family, Origin::Probe),
            "take the address of the client from the probe",
        ),
        Rule::new(
            [from_alias(), Match::Original],
            Action::SetSource(family, Origin::Announcement),
            "take the address that the agent has announced for this alias",
        ),
        Rule::new(
            [from_alias(), Match::Unconfirmed],
            Action::Drop,
            "discard a new flow that the firewall cannot judge, because its client is not known yet",
        ),
    ]
}

fn show_alias(family: Family) -> Rule {
    Rule::new(
        [Match::ProtocolIsNot(TCP), Match::Family(family), Match::Original, Match::OpenedFrom(alias_network(family))],
        Action::SetSource(family, Origin::Connection),
        "take the alias from conntrack",
    )
}

/// Returns the rule for the reset or ICMP error with which the firewall rejects a packet. The kernel addresses it to the client's
/// real address, to which plain routing would send it unencrypted.
fn return_rejection(family: Family) -> Rule {
    Rule::new(
        [Match::Reply, Match::Family(family), Match::OpenedFrom(alias_network(family))],
        Action::ReturnToOpener(family),
        "send an error about the packet of a remote client into the IP tunnel",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_half_of_the_alias_network_has_a_source_for_probes() {
        let text = |family| [false, true].map(|is_onward| probe_alias(family, is_onward).to_string());
        assert_eq!(text(Family::V4), ["251.97.127.255", "251.97.255.255"]);
        assert_eq!(text(Family::V6), ["fd61:7263:7469:6300::7fff", "fd61:7263:7469:6300::ffff"]);
    }
}
