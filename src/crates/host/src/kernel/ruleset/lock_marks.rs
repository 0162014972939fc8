//! The rules that lead exempt traffic past the routing lock (`kernel/routing_lock.rs`).
//!
//! Routing cannot tell a reply from a request, but conntrack can. A packet that matches a fail-closed route and is not captured
//! is therefore judged before routing. It gets the fwmark that skips the lock if it is exempt, and is dropped otherwise.

use super::{LOOPBACK, PRIORITY_TUNNEL, Ruleset};
use crate::kernel::{
    Action, Capture, Chain, ChainKind, DEAD_END, Family, Hook, Match, Rule, Shape, Table, alias_network,
    captures::{Take, compile},
    midstream, onward_network,
    own::OwnNetworks,
    routing_lock::{RULE_PORTS, exempt_mark, locked_in_own_networks},
};
use arctic_core::{
    model::{Ports, special_networks},
    wire::ip::{ICMP, ICMP_V6},
};

/// Follows the chains that capture.
const PRIORITY_AFTER_CAPTURE: i32 = PRIORITY_TUNNEL + 1;
/// Follows the chains in which other programs mark packets, and precedes the reverse-path check of firewalld at 10.
const PRIORITY_BEFORE_REVERSE_PATH: i32 = 5;
const LOCKED: &str = "locked";
const ARRIVING: &str = "lock_arriving";
const LOCK_VERDICT: &str = "lock_verdict";

impl Ruleset {
    /// Adds the chains for the routing lock to the table `arctic_iptun`. They apply to TCP too.
    pub(super) fn mark_exempt_from_lock(&self, table: &mut Table, shape: Shape) {
        if self.guards.is_empty() {
            return;
        }
        // A policy rule cannot express every route exactly, so the lock also stops some packets that match no fail-closed route.
        // These rules exempt them.
        let mut wider = vec![self.exempt([Match::LeavesBy(DEAD_END.to_owned())])];
        if self.guards.iter().any(|guard| !guard.ports.is_any()) {
            wider.push(self.exempt([Match::DestPortFrom(RULE_PORTS.end() + 1)]));
            wider.extend([ICMP, ICMP_V6].map(|protocol| self.exempt([Match::Protocol(protocol)])));
        }
        let in_own = locked_in_own_networks(self).into_iter().map(|net| self.exempt([Match::Dest(net)]));
        let own = OwnNetworks { networks: &self.own_networks, last: wider.iter().cloned().chain(in_own).collect() };
        let judge = |_: &Capture, _| Some(Take { matches: vec![], action: Action::Jump(LOCK_VERDICT.to_owned()) });
        let routes = own.compile("locked_", &self.guards, &judge, shape);
        table.chains.extend([
            Chain::base(
                "lock_prerouting",
                ChainKind::Filter,
                Hook::Prerouting,
                PRIORITY_AFTER_CAPTURE,
                self.uncaptured(Hook::Prerouting),
            ),
            Chain::base(
                "lock_output",
                ChainKind::Route,
                Hook::Output,
                PRIORITY_AFTER_CAPTURE,
                self.uncaptured(Hook::Output),
            ),
            Chain::regular(LOCKED, [routes.by_interface, routes.rules, wider].concat()),
            Chain::regular(LOCK_VERDICT, self.lock_verdict()),
        ]);
        table.chains.extend(routes.chains);
        table.sets.extend(routes.maps);
        self.mark_from_locked(table);
    }

    fn exempt<const N: usize>(&self, matches: [Match; N]) -> Rule {
        let action = Action::SetMark { value: exempt_mark(self), mask: self.mask.bits() };
        Rule::new(matches, action, "fail closed: lead exempt traffic past the routing lock")
    }

    /// Returns the rules that check a packet against the fail-closed routes. They skip the agent's packets and captured ones,
    /// which an earlier policy rule routes before they reach the lock.
    fn uncaptured(&self, hook: Hook) -> Vec<Rule> {
        let (mask, top_bit) = (self.mask.bits(), self.mask.tunnel_bit());
        let own = (hook == Hook::Output).then(|| self.mask.own());
        let reserved = own.into_iter().chain([self.mask.established()]).map(|value| Match::Mark { value, mask });
        let skipped = reserved.chain([Match::MarkOfService { mask: mask & !top_bit }]);
        let mut rules: Vec<_> = skipped
            .map(|is| Rule::new([is], Action::Accept, "skip the packets of the agent and captured ones"))
            .collect();
        rules.push(Rule::new(
            [Match::EnteredBy(LOOPBACK.to_owned())],
            Action::Accept,
            "skip a packet that has a route",
        ));
        rules.push(Rule::new([], Action::Jump(LOCKED.to_owned()), "look for a fail-closed route"));
        rules
    }

    /// Returns the rules for a packet of a fail-closed route. They exempt the same packets as the chains named `guard`.
    fn lock_verdict(&self) -> Vec<Rule> {
        // These packets are accepted unmarked. A new fwmark would make the kernel route them again, and forget the interface that
        // their sender chose.
        let unrouted = special_networks().map(|(net, _)| Match::Dest(net)).chain([Match::NeighbourDiscovery]);
        let mut rules: Vec<_> = unrouted
            .map(|is| Rule::new([is], Action::Accept, "skip a packet that the routing lock does not stop"))
            .collect();
        rules.push(self.exempt([Match::DestNotForwarded]));
        // A firewall that saves and restores whole marks gives the agent's mark to the packets of its clients too. A packet from
        // outside with that connection mark is therefore dropped before the agent's connections are exempted.
        let of_agent = Match::ConnectionMark { value: self.mask.own(), mask: self.mask.bits() };
        let comment = "fail closed: discard a client's packet that only looks like one of the agent";
        rules.push(Rule::new([Match::EnteredFromOutside, of_agent.clone()], Action::Drop, comment));
        rules.push(self.exempt([of_agent]));
        rules.push(Rule { action: self.exempt([]).action, comment: self.exempt([]).comment, ..self.plain_reply() });
        for family in Family::BOTH {
            rules.push(self.exempt([Match::PeerSocket(family)]));
            let from_tunnel = self.tunnel.iter().map(|tunnel| Match::EnteredBy(tunnel.device.clone()));
            rules.extend(from_tunnel.map(|from| self.exempt([from, Match::SourceOutside(onward_network(family))])));
        }
        // The chain `guard` would drop the packet too, but only after another program may have offloaded its flow.
        rules.push(Rule::new([], Action::Drop, "fail closed: discard a packet that was not captured"));
        rules
    }

    /// Adds the chain that gives the exempt mark to packets that arrive from a locked destination. Reverse-path checks and flow
    /// offloading look up the route back to the sender with the packet's fwmark, and would otherwise find the dead end.
    fn mark_from_locked(&self, table: &mut Table) {
        let mask = self.mask.bits();
        let mut skipped = vec![Match::Captured { mask }, Match::EnteredBy(LOOPBACK.to_owned())];
        skipped.extend(self.tunnel.iter().map(|tunnel| Match::EnteredBy(tunnel.device.clone())));
        skipped.extend(
            self.own_networks.iter().filter(|_| locked_in_own_networks(self).is_empty()).map(|net| Match::Source(*net)),
        );
        skipped.extend(Family::BOTH.map(|family| Match::Dest(alias_network(family))));
        let mut rules: Vec<_> = skipped
            .into_iter()
            .map(|is| Rule::new([is], Action::Accept, "skip a packet whose way back is open"))
            .collect();
        // A reply of a carried flow that gets here has bypassed the tunnel. It must not get the exempt mark, with which the
        // kernel could offload the flow with the plain route.
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask };
        rules.push(Rule::new([carried, Match::Reply], Action::Accept, "skip a reply of a carried flow"));
        let reverse =
            |guard: &Capture| Capture { source: guard.dest, dest: guard.source, ports: Ports::ANY, ..guard.clone() };
        let reversed: Vec<_> = self.guards.iter().filter(|guard| guard.interface.is_none()).map(reverse).collect();
        let mark = |_: &Capture, _| Some(Take { matches: vec![], action: Action::Jump(ARRIVING.to_owned()) });
        let arriving = midstream::drop_first_seen_from_server().into_iter().chain([self.exempt([])]);
        table.chains.push(Chain::regular(ARRIVING, arriving.collect()));
        let routes = compile("from_locked_", &reversed, &mark, Shape { list_max_rules: 0, ..Shape::default() });
        rules.extend(routes.rules);
        table.chains.push(Chain::base(
            "from_locked",
            ChainKind::Filter,
            Hook::Prerouting,
            PRIORITY_BEFORE_REVERSE_PATH,
            rules,
        ));
        table.chains.extend(routes.chains);
        table.sets.extend(routes.maps);
    }
}
