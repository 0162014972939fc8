//! The rules that keep a route for everything from capturing the outer packets of the host's own lines (dataplane.md §8).
//!
//! Those packets get the agent's fwmark, which exempts them from fail-closed routes too. That leaks nothing, because their
//! content passed all rules before it entered the line.

use super::{PRIORITY_TCP, Ruleset};
use crate::kernel::{
    Action, Capture, Chain, ChainKind, DEAD_END, Family, Hook, Match, OuterPackets, Rule, Shape, Table,
    captures::{Take, compile},
    routing_lock::exempt_mark,
};
use arctic_core::wire::ip::UDP;

/// Precedes every chain that captures.
const PRIORITY_BEFORE_CAPTURE: i32 = PRIORITY_TCP - 2;
const OUTER: &str = "outer_packets";

impl Ruleset {
    /// Adds the chains that mark outer packets to the table `arctic_iptun`. They exist even without a route, so that a line's
    /// open flows already have their connection mark when a route is added.
    pub(super) fn exempt_outer_packets(&self, [tcp, table]: [&mut Table; 2], outer: &[OuterPackets], shape: Shape) {
        if outer.is_empty() {
            return;
        }
        let (own, mask) = (self.mask.own(), self.mask.bits());
        let rules = |selected: &[Vec<Match>], also: Option<Match>, action: Action, comment: &str| {
            let rule = |matches: &Vec<Match>| Rule {
                matches: also.iter().chain(matches).cloned().collect(),
                action: action.clone(),
                comment: comment.to_owned(),
            };
            Vec::from_iter(selected.iter().map(rule))
        };
        let jumps =
            |selected, also| rules(selected, also, Action::Jump(OUTER.to_owned()), "exempt an outer packet of a line");
        let of_kind = |is_forwarded| {
            let is_wanted = |packets: &&_| matches!(packets, OuterPackets::Translated { .. }) == is_forwarded;
            Vec::from_iter(outer.iter().filter(is_wanted).map(conditions))
        };
        let (forwarded, sent) = (of_kind(true), of_kind(false));
        // Only a packet that the routing lock has stopped is routed again, because that forgets the interface of its tunnel.
        let locked =
            jumps(if self.guards.is_empty() { &[] } else { &sent }, Some(Match::LeavesBy(DEAD_END.to_owned())));
        let chains = [
            Chain::base("outer_locked", ChainKind::Route, Hook::Output, PRIORITY_BEFORE_CAPTURE - 1, locked),
            Chain::base("outer_output", ChainKind::Filter, Hook::Output, PRIORITY_BEFORE_CAPTURE, jumps(&sent, None)),
            Chain::base("outer", ChainKind::Filter, Hook::Prerouting, PRIORITY_BEFORE_CAPTURE, jumps(&forwarded, None)),
        ];
        table.chains.extend(chains.into_iter().filter(|chain| !chain.rules.is_empty()));

        // A narrower route keeps its traffic, because the line may be a tunnel that is meant to run through Arctic.
        let inactive = self.guards.iter().filter(|guard| self.captures.iter().all(|c| c.service != guard.service));
        let narrow = |capture: &&Capture| capture.interface.is_none() && !capture.is_for_everything();
        let mut marking = vec![];
        for (prefix, routes) in [
            ("outer_routed_", Vec::from_iter(self.captures.iter().filter(narrow))),
            ("outer_guarded_", Vec::from_iter(inactive.filter(narrow))),
        ] {
            let kept = compile(prefix, routes, &|_, _| Some(Take { matches: vec![], action: Action::Accept }), shape);
            marking.extend(kept.rules);
            table.chains.extend(kept.chains);
            table.sets.extend(kept.maps);
        }
        // No policy rule matches this connection mark. It keeps the agent from taking the flow for a leak.
        let noted = Action::MarkConnection { value: self.mask.tunnel_bit(), mask };
        marking.extend([
            Rule::new([], noted, "note that the flow belongs to a line"),
            Rule::new([], Action::SetMark { value: own, mask }, "do not capture the outer packets of a line"),
        ]);
        table.chains.push(Chain::regular(OUTER, marking));

        // The routing lock honours the agent's fwmark only in the host's own packets.
        let (marked, exempt) = (Match::Mark { value: own, mask }, Action::SetMark { value: exempt_mark(self), mask });
        let comment = "fail closed: allow the outer packets of a line";
        table.prepend("lock_prerouting", rules(&forwarded, Some(marked), exempt, comment));
        for table in [tcp, table] {
            let noted = Match::ConnectionMark { value: self.mask.tunnel_bit(), mask };
            table.prepend("guard", rules(&forwarded, Some(noted), Action::Accept, comment));
        }
    }
}

fn conditions(packets: &OuterPackets) -> Vec<Match> {
    match packets {
        OuterPackets::Translated { device, source } => {
            let arriving = [Match::EnteredBy(device.clone()), Match::Family(Family::V6), Match::DestForwarded];
            arriving.into_iter().chain(source.map(Match::Source)).collect()
        }
        OuterPackets::SentTo { far_end, protocol, port } => {
            let to = if far_end.prefix_len() == 0 {
                Match::Family(Family::of(far_end.addr()))
            } else {
                Match::Dest(*far_end)
            };
            [Match::Protocol(*protocol), to].into_iter().chain(port.map(Match::DestPort)).collect()
        }
        OuterPackets::SentFrom { port, user } => {
            [Match::Protocol(UDP), Match::SourcePort(*port)].into_iter().chain(user.map(Match::SocketUser)).collect()
        }
    }
}
