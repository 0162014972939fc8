//! The rules that drop a captured packet when routing no longer leads it to the agent (dataplane.md §7).
//!
//! Another program may delete Arctic's policy rules, or disable the tunnel's device. A marked packet would then take plain
//! routing. The rules here look at the interface that routing has chosen, so they need not know what went wrong.

use super::{
    LOOPBACK, Ruleset,
    saved_marks::{PRIORITY_AFTER_CONNTRACK, WAS_CAPTURED},
};
use crate::kernel::{
    Action, Capture, Chain, ChainKind, DEAD_END, Family, Hook, Match, Rule, Shape, Table, alias_network,
    captures::{Take, compile},
    routing_lock::exempt_mark,
};
use arctic_core::{model::Ports, wire::ip::TCP};

/// Precedes Arctic's other chains, and those in which other programs overwrite the fwmark or offload the flow.
const PRIORITY_FIRST: i32 = -351;
/// Follows the chains that capture.
const PRIORITY_AFTER_CAPTURE: i32 = super::PRIORITY_TUNNEL + 2;
/// Follows every chain of another program, and precedes the confirmation of conntrack's entry.
pub(super) const PRIORITY_LAST: i32 = i32::MAX - 1;
/// The packet priority that shows that Arctic has marked a packet, even if another program overwrites that mark.
pub(super) const WAS_MARKED: u32 = 0xa7ca_0000;
const MISROUTED: &str = "misrouted";
const RELATED: &str = "related_errors";
const MISROUTED_OWN: &str = "misrouted_own";

impl Ruleset {
    /// Adds the chains that follow the routing decision to the table `arctic_iptun`.
    pub(super) fn drop_misrouted(&self, table: &mut Table, shape: Shape) {
        let skip =
            |link: &str| Rule::new([Match::LeavesBy(link.to_owned())], Action::Accept, "skip a packet for the agent");
        let mut postrouting = vec![self.skip_own()];
        postrouting.extend(self.tunnel.iter().map(|tunnel| skip(&tunnel.device)));
        // On a target peer, conntrack translates the destination of a server's reply to the client's alias, even after the
        // service and its policy rules have gone. Such a reply would take plain routing, so it is dropped.
        postrouting
            .extend(Family::BOTH.map(|family| discard([Match::Dest(alias_network(family)), Match::DestForwarded])));
        if !self.guards.is_empty() {
            let exempt = Match::Mark { value: exempt_mark(self), mask: self.mask.bits() };
            let comment = "remove the fwmark that has led a packet past the routing lock";
            let clear = Rule::new([exempt], self.clear_mark(), comment);
            // The exempt mark is cleared before the host's input chains see it. Their rules may accept any packet with one of
            // Arctic's marks, as earlier guides recommended.
            table.chains.push(Chain::base(
                "arrived",
                ChainKind::Filter,
                Hook::Input,
                PRIORITY_FIRST,
                vec![clear.clone()],
            ));
            postrouting.push(clear);
        }
        if !self.captures.is_empty() {
            let forward = Chain::base("routed", ChainKind::Filter, Hook::Forward, PRIORITY_FIRST, self.forwarded());
            table.chains.extend([forward, Chain::regular(MISROUTED, self.misrouted())]);
            postrouting.push(self.add_overwritten(table));
            // Drop the host's own datagrams that routing leads to loopback, as it does while the tunnel's device is unusable.
            postrouting.extend(self.mark_blocks().into_iter().map(|(value, mask)| {
                discard([
                    Match::Mark { value: value | self.mask.tunnel_bit(), mask },
                    Match::LeavesBy(LOOPBACK.to_owned()),
                ])
            }));
            postrouting.extend(self.if_misrouted(MISROUTED_OWN));
            self.add_misrouted_own(table, shape);
        }
        table.chains.push(Chain::base("leaving", ChainKind::Filter, Hook::Postrouting, PRIORITY_FIRST, postrouting));
    }

    /// Captures the ICMP errors about the flows of routes with ports. Such an error matches no port, but quotes the payload of
    /// the packet that caused it.
    pub(super) fn capture_related_errors(&self, table: &mut Table, shape: Shape) {
        let with_ports = self.captures.iter().filter(|capture| !capture.ports.is_any());
        let widened: Vec<_> = with_ports.map(|capture| Capture { ports: Ports::ANY, ..capture.clone() }).collect();
        if widened.is_empty() || self.tunnel.is_none() {
            return;
        }
        let marks = compile("related_", &widened, &|capture, family| self.mark_tunnel(capture, family), shape);
        let mask = self.mask.bits();
        // The connection mark is read early, because another program may overwrite it before the capture rules run.
        let noting =
            [Match::ConnectionMark { value: self.mask.carried(), mask }, Match::Captured { mask }].map(|marked| {
                let matches = [Match::Related, Match::ProtocolIsNot(TCP), marked];
                Rule::new(
                    matches,
                    Action::SetPriority(WAS_CAPTURED),
                    "remember that this error is about a captured flow",
                )
            });
        let matches = [Match::Related, Match::ProtocolIsNot(TCP), Match::Priority(WAS_CAPTURED)];
        let jump = Rule::new(matches, Action::Jump(RELATED.to_owned()), "let an ICMP error follow its captured flow");
        for chain in table.chains.iter_mut().filter(|chain| ["prerouting", "output"].contains(&&*chain.name)) {
            chain.rules.push(jump.clone());
        }
        for (name, hook) in [("errors", Hook::Prerouting), ("errors_output", Hook::Output)] {
            table.chains.push(Chain::base(name, ChainKind::Filter, hook, PRIORITY_AFTER_CONNTRACK, noting.to_vec()));
        }
        table.chains.push(Chain::regular(RELATED, [marks.by_interface, marks.rules].concat()));
        table.chains.extend(marks.chains);
        table.sets.extend(marks.maps);
    }

    /// Adds the chains that drop a captured packet if a later chain of another program overwrites its fwmark. Returns the rule
    /// that does so for the host's own packets.
    fn add_overwritten(&self, table: &mut Table) -> Rule {
        let mask = self.mask.bits();
        let noting = self
            .captured_marks()
            .map(|marked| Rule::new([marked], Action::SetPriority(WAS_MARKED), "remember that the packet is captured"));
        let unmarked = || Match::Mark { value: 0, mask };
        let skip = Rule::new([unmarked()], Action::Accept, "skip a packet that is not captured");
        let noting: Vec<_> = [skip].into_iter().chain(noting).collect();
        let starting = [self.skip_own()].into_iter().chain(noting.clone()).collect();
        let arriving = discard([Match::Priority(WAS_MARKED), unmarked(), Match::EnteredFromOutside]);
        table.chains.extend([
            Chain::base("marked", ChainKind::Filter, Hook::Prerouting, PRIORITY_AFTER_CAPTURE, noting),
            Chain::base("marked_output", ChainKind::Filter, Hook::Output, PRIORITY_AFTER_CAPTURE, starting),
            Chain::base("overwritten", ChainKind::Filter, Hook::Prerouting, PRIORITY_LAST, vec![arriving]),
        ]);
        discard([Match::Priority(WAS_MARKED), unmarked()])
    }

    /// Returns a condition for each fwmark that Arctic's policy rules match. Other programs may use the remaining values.
    fn captured_marks(&self) -> impl Iterator<Item = Match> {
        let of_services = self.mark_blocks().into_iter().map(|(value, mask)| (value, mask & !self.mask.tunnel_bit()));
        of_services
            .chain([(self.mask.established(), self.mask.bits())])
            .map(|(value, mask)| Match::Mark { value, mask })
    }

    /// Returns the rule that spares the agent's own packets the rest of a chain. On a busy gateway, they are most of the output.
    fn skip_own(&self) -> Rule {
        let own = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        Rule::new([own], Action::Accept, "skip a packet of the agent")
    }

    pub(super) fn clear_mark(&self) -> Action {
        Action::SetMark { value: 0, mask: self.mask.bits() }
    }

    /// Returns the rules that jump to `chain` for a packet that has a mark of Arctic's policy rules, but goes neither to the
    /// proxy nor into the tunnel.
    fn if_misrouted(&self, chain: &str) -> Vec<Rule> {
        let bits = self.mask.bits();
        let mut passing = vec![
            Match::Mark { value: self.mask.own(), mask: bits },
            Match::Mark { value: 0, mask: bits },
            Match::LeavesBy(LOOPBACK.to_owned()),
        ];
        passing.extend(self.tunnel.iter().map(|tunnel| Match::LeavesBy(tunnel.device.clone())));
        let passing =
            passing.into_iter().map(|is| Rule::new([is], Action::Accept, "skip a packet that is on its right way"));
        let jumps = self.captured_marks().map(|marked| {
            Rule::new(
                [marked],
                Action::Jump(chain.to_owned()),
                "examine a captured packet that routing sends elsewhere",
            )
        });
        passing.chain(jumps).collect()
    }

    fn forwarded(&self) -> Vec<Rule> {
        let mut rules = vec![];
        if let Some(tunnel) = &self.tunnel {
            let leaves = || Match::LeavesBy(tunnel.device.clone());
            // The kernel looks up the route of an offloaded flow's replies with the fwmark of the request. For IPv6, that would
            // lead the replies back into the tunnel, so the mark is cleared. TCP is left out, because a SYN still needs its mark.
            rules.push(Rule::new(
                [leaves(), Match::Family(Family::V6), Match::ProtocolIsNot(TCP)],
                self.clear_mark(),
                "remove the fwmark before the flow can be offloaded",
            ));
            if self.has_flowtable {
                // A reply of a tunnelled flow is dropped if it arrives outside the tunnel. The kernel would otherwise offload the
                // flow with the plain route, and the client's packets would then skip all rules.
                let carried = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
                rules.extend([
                    Rule::new([leaves()], Action::Accept, "skip a packet that enters the IP tunnel"),
                    Rule::new(
                        [Match::EnteredBy(tunnel.device.clone()), Match::Reply],
                        Action::Accept,
                        "skip its replies",
                    ),
                    Rule::new(
                        [carried, Match::Reply, Match::Alive],
                        Action::Drop,
                        "discard a reply that bypasses the IP tunnel although its flow is carried",
                    ),
                ]);
            }
        }
        rules.extend(self.if_misrouted(MISROUTED));
        rules
    }

    fn misrouted(&self) -> Vec<Rule> {
        // With br_netfilter, the capture rules also mark frames that only cross a bridge and are never routed. These rules let
        // them pass, and set a connection mark so that the agent does not take their flow for a leak. No policy rule matches that
        // mark, so it is harmless if a firewall copies it to the fwmark.
        let exempt = Action::MarkConnection { value: self.mask.tunnel_bit(), mask: self.mask.bits() };
        let bridged = self.bridged.iter().flat_map(|family| {
            let matches = [Match::Family(*family), Match::EnteredByBridge, Match::LeavesByBridge];
            [exempt.clone(), Action::SetPriority(0), self.clear_mark()]
                .map(|action| Rule::new(matches.clone(), action, "let a frame cross its bridge"))
        });
        // The routing lock's device may itself be a bridge, so its packets are dropped before bridged frames are let through.
        [discard([Match::LeavesBy(DEAD_END.to_owned())])].into_iter().chain(bridged).chain([discard([])]).collect()
    }

    /// Adds the chain that drops this host's own misrouted packets. A socket that is bound to an interface leaves by it despite
    /// the fwmark, which a route for everything allows. No rule can tell the first packet of such a socket from a misrouted one,
    /// so a first packet is dropped only if a narrower route matches it.
    fn add_misrouted_own(&self, table: &mut Table, shape: Shape) {
        if self.lost_device.is_some() || !self.captures.iter().any(Capture::is_for_everything) {
            return table.chains.push(Chain::regular(MISROUTED_OWN, vec![discard([])]));
        }
        let narrow = self.captures.iter().filter(|capture| capture.interface.is_none() && !capture.is_for_everything());
        let drops = compile("misrouted_", narrow, &|_, _| Some(Take { matches: vec![], action: Action::Drop }), shape);
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
        // The last rule drops a misrouted SYN that the agent has reinjected, whose source is the client's address.
        let rules =
            [discard([Match::Protocol(TCP), Match::NotOpening]), discard([carried]), discard([Match::SourceNotLocal])];
        let rules = rules.into_iter().chain(drops.rules).collect();
        table.chains.push(Chain::regular(MISROUTED_OWN, rules));
        table.chains.extend(drops.chains);
        table.sets.extend(drops.maps);
    }
}

fn discard<const N: usize>(matches: [Match; N]) -> Rule {
    Rule::new(matches, Action::Drop, "discard a captured packet instead of sending it unencrypted")
}
