//! The rules that drop a captured packet when routing no longer leads it to the agent (dataplane.md §7).
//!
//! Another program may delete Arctic's policy rules, or disable the tunnel's device. A marked packet would then take plain
//! routing. The rules here look at the interface that routing has chosen, so they need not know what went wrong.

use super::{Adaptation, LOOPBACK, Ruleset};
use crate::kernel::{
    Action, Capture, Chain, ChainKind, Family, Hook, Match, Rule, Shape, Table,
    captures::{Take, compile},
    routing_lock::exempt_mark,
};
use arctic_core::{model::Ports, wire::ip::TCP};

/// Precedes Arctic's other chains, and those in which other programs overwrite the fwmark or offload the flow.
const PRIORITY_FIRST: i32 = -351;
const MISROUTED: &str = "misrouted";
const RELATED: &str = "related_errors";
const MISROUTED_OWN: &str = "misrouted_own";

impl Ruleset {
    /// Adds the chains that follow the routing decision to the table `arctic_iptun`.
    pub(super) fn drop_misrouted(&self, table: &mut Table, adaptation: &Adaptation, shape: Shape) {
        let mut postrouting = vec![];
        if !self.guards.is_empty() {
            let exempt = Match::Mark { value: exempt_mark(self), mask: self.mask.bits() };
            let comment = "remove the fwmark that has led a packet past the routing lock";
            postrouting.push(Rule::new([exempt], self.clear_mark(), comment));
        }
        if !self.captures.is_empty() {
            let forward =
                Chain::base("routed", ChainKind::Filter, Hook::Forward, PRIORITY_FIRST, self.forwarded(adaptation));
            table.chains.extend([forward, Chain::regular(MISROUTED, self.misrouted())]);
            // Routing leads the host's own datagrams to loopback while the tunnel's device is unusable.
            postrouting.extend(self.mark_blocks().into_iter().map(|(value, mask)| {
                discard([
                    Match::Mark { value: value | self.mask.tunnel_bit(), mask },
                    Match::LeavesBy(LOOPBACK.to_owned()),
                ])
            }));
            postrouting.extend(self.if_misrouted(MISROUTED_OWN));
            self.add_misrouted_own(table, adaptation, shape);
        }
        if !postrouting.is_empty() {
            table.chains.push(Chain::base(
                "leaving",
                ChainKind::Filter,
                Hook::Postrouting,
                PRIORITY_FIRST,
                postrouting,
            ));
        }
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
        let jumps =
            [Match::ConnectionMark { value: self.mask.carried(), mask }, Match::Captured { mask }].map(|marked| {
                let matches = [Match::Related, Match::ProtocolIsNot(TCP), marked];
                Rule::new(matches, Action::Jump(RELATED.to_owned()), "let an ICMP error follow its captured flow")
            });
        for chain in table.chains.iter_mut().filter(|chain| ["prerouting", "output"].contains(&&*chain.name)) {
            chain.rules.extend(jumps.clone());
        }
        table.chains.push(Chain::regular(RELATED, [marks.by_interface, marks.rules].concat()));
        table.chains.extend(marks.chains);
        table.sets.extend(marks.maps);
    }

    fn clear_mark(&self) -> Action {
        Action::SetMark { value: 0, mask: self.mask.bits() }
    }

    /// Returns the rules that jump to `chain` for a packet that has a mark of Arctic's policy rules, but goes neither to the
    /// proxy nor into the tunnel. Other programs may use the remaining values of Arctic's bits.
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
        let of_services = self.mark_blocks().into_iter().map(|(value, mask)| (value, mask & !self.mask.tunnel_bit()));
        let jumps = of_services.chain([(self.mask.established(), bits)]).map(|(value, mask)| {
            let comment = "examine a captured packet that routing sends elsewhere";
            Rule::new([Match::Mark { value, mask }], Action::Jump(chain.to_owned()), comment)
        });
        passing.chain(jumps).collect()
    }

    fn forwarded(&self, adaptation: &Adaptation) -> Vec<Rule> {
        let mut rules = vec![];
        if let Some(tunnel) = &self.tunnel {
            let leaves = || Match::LeavesBy(tunnel.device.clone());
            // The kernel looks up the route of an offloaded flow's replies with the fwmark of the request. For IPv6, that
            // would lead the replies back into the tunnel. A SYN still needs its mark.
            rules.push(Rule::new(
                [leaves(), Match::Family(Family::V6), Match::ProtocolIsNot(TCP)],
                self.clear_mark(),
                "remove the fwmark before the flow can be offloaded",
            ));
            if adaptation.has_flowtable {
                // Such a reply would offload its flow with the plain route, and the requests would then skip all rules.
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
        // With br_netfilter, the capture rules also mark frames that only cross a bridge and are never routed.
        let bridged = self.bridged.iter().map(|family| {
            let matches = [Match::Family(*family), Match::EnteredByBridge, Match::LeavesByBridge];
            Rule::new(matches, self.clear_mark(), "let a frame cross its bridge")
        });
        bridged.chain([discard([])]).collect()
    }

    /// A socket that is bound to an interface leaves by it despite the fwmark, which a route for everything allows. No rule
    /// can tell the first packet of such a socket from a misrouted one, so that packet is dropped only for a narrower route.
    fn add_misrouted_own(&self, table: &mut Table, adaptation: &Adaptation, shape: Shape) {
        if adaptation.lost_device.is_some() || !self.captures.iter().any(Capture::is_for_everything) {
            return table.chains.push(Chain::regular(MISROUTED_OWN, vec![discard([])]));
        }
        let narrow = self.captures.iter().filter(|capture| capture.interface.is_none() && !capture.is_for_everything());
        let drops = compile("misrouted_", narrow, &|_, _| Some(Take { matches: vec![], action: Action::Drop }), shape);
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
        let rules = [discard([Match::Protocol(TCP), Match::NotOpening]), discard([carried])];
        let rules = rules.into_iter().chain(drops.rules).collect();
        table.chains.push(Chain::regular(MISROUTED_OWN, rules));
        table.chains.extend(drops.chains);
        table.sets.extend(drops.maps);
    }
}

fn discard<const N: usize>(matches: [Match; N]) -> Rule {
    Rule::new(matches, Action::Drop, "discard a captured packet instead of sending it unencrypted")
}
