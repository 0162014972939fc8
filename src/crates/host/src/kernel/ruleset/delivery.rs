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
//! packet passes the firewall after routing, so clients of two sites may share an address, and no reply can take plain routing.

use super::{
    Ruleset,
    draft::{Draft, accept, discard, go_back, goto, in_both_families, jump, rule, rules},
    gauges::Place,
    marks::{IS_NOT_TCP, IS_TCP},
    priority,
};
use crate::kernel::{Action, ChainKind, Family, Hook, Label, Match, Origin, Rule, alias_network, onward_network};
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
/// The rules for deliveries are installed if this chain exists.
pub const DELIVERY_CHAIN: &str = "delivered";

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

/// Returns the source address of the probes that skip the host's policy rules. No client has it either.
pub fn main_table_alias(family: Family) -> IpAddr {
    onward_network(family).network()
}

/// Returns the source address of the proxy's connections for the clients that a server must see under an alias. No client has it.
pub fn shared_alias(family: Family) -> IpAddr {
    alias_network(family).network()
}

pub fn probe_aliases(family: Family) -> [IpAddr; 3] {
    [probe_alias(family, false), probe_alias(family, true), main_table_alias(family)]
}

impl Ruleset {
    pub(super) fn write_delivery(&self, table: &mut Draft) {
        let arrived = rules![self.remove_exempt_mark().filter(|_| self.locks_senders()), self.dispatch_deliveries()];
        table.base("first_input", ChainKind::Filter, Hook::Input, priority::FIRST, arrived);

        let of_alias = |family| goto([Match::Family(family), Match::OpenedFrom(alias_network(family))], "to_alias");
        table.chain("local_replies", rules![in_both_families(of_alias)]);
        table.chain("to_alias", self.replies_to_aliases());

        let Some((support, leaves)) = self.delivery.zip(self.leaves_tunnel()) else { return };
        let dispatch = |chain| rules![goto([leaves.clone()], chain)];

        table.base("first_prerouting", ChainKind::Filter, Hook::Prerouting, priority::FIRST, dispatch("announcements"));
        table.chain("announcements", self.announced(support));
        table.chain("show_client", self.show_client());
        for hook in [Hook::Input, Hook::Postrouting] {
            table.base(
                &format!("delivered_{hook}"),
                ChainKind::Filter,
                hook,
                priority::DELIVERED,
                dispatch(DELIVERY_CHAIN),
            );
        }
        table.chain(DELIVERY_CHAIN, self.delivered(support));
        let probes =
            in_both_families(|family| probe_aliases(family).map(|alias| go_back([Match::Source(alias.into())], "")));
        table.chain(
            "delivered_untracked",
            rules![probes, accept([], "deliver a segment that the firewall does not track")],
        );
    }

    fn shows_clients(&self) -> bool {
        self.tunnel.is_some() && self.delivery.is_some_and(|support| support.can_rewrite)
    }

    pub(super) fn dispatch_deliveries(&self) -> Option<Rule> {
        self.leaves_tunnel().filter(|_| self.shows_clients()).map(|leaves| goto([leaves], "show_client"))
    }

    pub(super) fn skip_probes(&self) -> Option<Rule> {
        self.delivery.and(self.leaves_tunnel()).map(|probe| accept([probe], "do not capture the probes of the agent"))
    }

    pub(super) fn dispatch_local_replies(&self) -> Option<Rule> {
        (self.is_target && self.tunnel.is_some()).then(|| jump([Match::Reply], "local_replies"))
    }

    /// Returns the rules for what this host sends in reply to an alias.
    fn replies_to_aliases(&self) -> Vec<Rule> {
        let to_proxy = |family| {
            rule(
                [Match::Dest(shared_alias(family).into()), IS_TCP],
                [self.accept_with_mark(self.mask.established())],
                "return a server's segment to the proxy, which has connected from this alias",
            )
        };
        rules![in_both_families(to_proxy), self.shows_clients().then(|| in_both_families(return_rejection))]
    }

    /// Returns the rules that lead a probe back to the device if its connection continues through another service.
    pub(super) fn route_onward_probes(&self) -> Vec<Rule> {
        let active = self.captures.iter().find(|capture| !capture.blocks());
        let Some(capture) = self.delivery.and(active) else { return vec![] };

        rules![self.routed_families().map(|family| {
            rule(
                [Match::Source(probe_alias(family, true).into())],
                [self.accept_with_mark(self.mask.tunnel(capture.mark))],
                "let the firewall judge a connection that continues to another peer",
            )
        })]
    }

    fn announced(&self, support: DeliverySupport) -> Vec<Rule> {
        let learn = |family| {
            let announcement = [Match::Protocol(ANNOUNCEMENT_PROTOCOL), Match::Dest(alias_network(family))];
            let action = if support.can_rewrite { Action::LearnClient(family) } else { Action::Drop };
            rule(announcement, [action], "learn from the agent which client has an alias")
        };
        rules![in_both_families(learn), self.count(Place::Arriving, &[])]
    }

    /// Only a tracked packet gets the client's address, because a rejection needs the conntrack entry to find the alias.
    fn show_client(&self) -> Vec<Rule> {
        let of_family = |family| {
            let from_alias = Match::Source(alias_network(family));
            let probe = [IS_TCP, from_alias.clone(), Match::Original].into_iter();
            let unlabelled = self.has_tcp_packets().then_some(Match::NoLabel(Label::Packets));
            [
                rule(
                    Vec::from_iter(probe.chain(unlabelled)),
                    [Action::SetSource(family, Origin::Probe)],
                    "take the address of the client from the probe",
                ),
                rule(
                    [from_alias.clone(), Match::Original],
                    [Action::SetSource(family, Origin::Announcement)],
                    "take the address that the agent has announced for this alias",
                ),
                discard(
                    [from_alias, Match::Unconfirmed],
                    "discard a new flow that the firewall cannot judge, because its client is not known yet",
                ),
            ]
        };
        rules![in_both_families(of_family)]
    }

    /// Returns the rules for a packet from the tunnel that has passed the firewall.
    fn delivered(&self, support: DeliverySupport) -> Vec<Rule> {
        let pass = |kind: Match| {
            let show_alias = |family| {
                let of_client =
                    [kind.clone(), Match::Family(family), Match::Original, Match::OpenedFrom(alias_network(family))];
                rule(of_client, [Action::SetSource(family, Origin::Connection)], "restore the alias of a remote client")
            };
            rules![
                support.can_rewrite.then(|| in_both_families(show_alias)),
                accept([kind.clone()], "deliver the packet")
            ]
        };
        let report = [
            rule([], [Action::Report { group: VERDICTS_GROUP }], "tell the agent that the firewall accepts its probe"),
            rule(
                [Match::ConnectionMarkIsNot { value: 0, mask: !self.mask.bits() }],
                [Action::HandOver { group: VERDICTS_GROUP }],
                "tell the agent how the firewall has marked the connection",
            ),
        ];

        rules![
            self.count(Place::Delivered, &[]),
            pass(IS_NOT_TCP),
            self.has_tcp_packets().then(|| {
                let invalid = |family| {
                    accept([Match::Invalid, Match::SourceOutside(alias_network(family))], "deliver a reply to IPVS")
                };
                rules![
                    pass(Match::Label(Label::Packets)),
                    jump([Match::Untracked], "delivered_untracked"),
                    in_both_families(invalid)
                ]
            }),
            support.can_log.then_some(report),
            discard([], "end the probe"),
        ]
    }
}

/// Returns the rule for the reset or ICMP error with which the firewall rejects a packet. The kernel addresses it to the client's
/// real address, to which plain routing would send it unencrypted.
fn return_rejection(family: Family) -> Rule {
    rule(
        [Match::Family(family), Match::OpenedFrom(alias_network(family))],
        [Action::ReturnToOpener(family)],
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
