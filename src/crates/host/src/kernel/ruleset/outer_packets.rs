//! The rules that keep a route for everything from capturing the outer packets of the host's own lines (dataplane.md §8).
//!
//! Those packets get the agent's fwmark, which exempts them from fail-closed routes too. That leaks nothing, because their
//! content passed all rules before it entered the line.

use super::{
    Capture, Ruleset,
    draft::{Draft, goto, rule, rules},
    fail_closed::at_dead_end,
    priority::BEFORE_CAPTURE,
};
use crate::kernel::{
    Action, ChainKind, Family, Hook, Match, OuterPackets, Rule, Shape,
    captures::{Take, compile},
};
use arctic_core::wire::ip::UDP;

impl Ruleset {
    /// These chains exist even without a route, so that a line's open flows have their connection mark when a route is added.
    pub(super) fn write_outer_packets(&self, table: &mut Draft, shape: Shape) {
        if self.outer_packets.is_empty() {
            return;
        }

        let dispatch = |conditions| goto(conditions, "outer_packets");
        let forwarded = self.outer_packets.iter().filter(|outer| is_forwarded(outer)).map(conditions);
        let sent = self.outer_packets.iter().filter(|outer| !is_forwarded(outer)).map(conditions);
        // Only a packet that the routing lock has stopped is routed again, because that forgets the interface of its tunnel.
        let locked = sent.clone().filter(|_| !self.guards.is_empty()).map(|sent| [vec![at_dead_end()], sent].concat());

        table.base(
            "line_forwarded",
            ChainKind::Filter,
            Hook::Prerouting,
            BEFORE_CAPTURE,
            rules![forwarded.map(dispatch)],
        );
        table.base("line_locked", ChainKind::Route, Hook::Output, BEFORE_CAPTURE - 1, rules![locked.map(dispatch)]);
        table.base("line_output", ChainKind::Filter, Hook::Output, BEFORE_CAPTURE, rules![sent.map(dispatch)]);
        let marking = self.mark_outer_packets(table, shape);
        table.chain("outer_packets", marking);
    }

    /// Returns the conditions for each kind of outer packet that this host forwards, together with `also`.
    pub(super) fn forwarded_outer_packets(&self, also: &Match) -> impl Iterator<Item = Vec<Match>> {
        let forwarded = self.outer_packets.iter().filter(|outer| is_forwarded(outer));
        forwarded.map(|outer| [vec![also.clone()], conditions(outer)].concat())
    }

    pub(super) fn all_outer_packets(&self) -> impl Iterator<Item = Vec<Match>> {
        self.outer_packets.iter().map(conditions)
    }

    fn mark_outer_packets(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        // A narrower route keeps its traffic, because the line may be a tunnel that is meant to run through Arctic.
        let routed = self.captures.iter().filter(|capture| capture.is_narrow());
        let is_inactive = |guard: &Capture| self.captures.iter().all(|capture| capture.service != guard.service);
        let guarded = self.guards.iter().filter(|guard| guard.is_narrow() && is_inactive(guard));
        let keep = |_: &_, _| Some(Take { matches: vec![], action: Action::Accept });

        rules![
            table.include(compile("outer_routed_", routed, &keep, shape)),
            table.include(compile("outer_guarded_", guarded, &keep, shape)),
            // No policy rule matches this connection mark. It keeps the agent from taking the flow for a leak.
            rule([], [self.mark_connection(self.mask.tunnel_bit())], "note that the flow belongs to a line"),
            rule([], [self.accept_with_mark(self.mask.own())], "do not capture the outer packets of a line"),
        ]
    }
}

fn is_forwarded(packets: &OuterPackets) -> bool {
    matches!(packets, OuterPackets::Translated { .. })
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
