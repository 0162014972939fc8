//! The rules for private destinations that must not take the default route (dataplane.md §10).
//!
//! The routing lock stops every packet for such a network that has none of Arctic's fwmarks. These rules give the exempt mark to
//! those that are none of Arctic's business. While every held route is captured, the capture chains call them, so a bystander
//! pays nothing. Otherwise they have base chains of their own.

use super::{
    Capture, Ruleset, TcpEntry, dispatch,
    draft::{Draft, accept, discard, go_back, goto, jump, rule, rules},
    fail_closed::at_dead_end,
    priority,
    trials::ON_TRIAL,
};
use crate::kernel::{
    ChainKind, Family, Hook, Match, Rule, Shape,
    captures::{Take, compile},
    onward_network,
    routing_lock::exempt_mark,
};
use std::collections::BTreeSet;

impl Ruleset {
    /// Returns whether some held traffic does not pass the capture chains.
    pub(super) fn has_idle_holds(&self) -> bool {
        let active = self.captures.iter().filter(|capture| !capture.blocks());
        let captured = BTreeSet::from_iter(active.map(|capture| (capture.service, capture.route)));
        let has_tunnel = self.tunnel.is_some() && self.entry != TcpEntry::ForwardOnlyTcp;
        self.holds.iter().any(|hold| !has_tunnel || !captured.contains(&(hold.service, hold.route)))
    }

    pub(super) fn pass_holds(&self) -> Option<Rule> {
        (!self.holds.is_empty()).then(|| jump([], "held"))
    }

    pub(super) fn write_holds(&self, table: &mut Draft, shape: Shape) {
        let held = dispatch::conditions(table, "held", &self.holds);
        table.chain("held", rules![held.iter().map(|held| goto([held.clone()], "to_held"))]);
        table.chain(
            "leave_held",
            rules![held.into_iter().map(|held| accept([held], "leave a held packet to the routing lock"))],
        );

        let exempting = self.exempt_from_holds(table, shape);
        table.chain("to_held", exempting);
    }

    /// Conntrack must not keep a held flow, whose NAT would be wrong once it is carried.
    pub(super) fn drop_held(&self, table: &mut Draft) {
        let stopped = self.has_idle_holds().then(|| discard([at_dead_end()], "discard a held packet"));
        table.base("held_leaving", ChainKind::Filter, Hook::Postrouting, priority::FIRST, rules![stopped]);
    }

    fn exempt_from_holds(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        let has_way = self.captured_or_own_marks().chain([Match::DestNotForwarded]);
        let delivered = |family| Some([self.leaves_tunnel()?, Match::SourceOutside(onward_network(family))]);
        let direct = self.unheld.iter().flat_map(|selector| selector.conditions(self.mask));

        let (whole, partial): (Vec<Capture>, Vec<Capture>) =
            self.holds.iter().cloned().partition(|hold| hold.source.is_none() && hold.ports.is_any());
        let hold = |_: &_, _| Some(Take { matches: vec![], action: self.mark(0) });
        let of_whole = match partial.is_empty() {
            true => rules![rule([], [self.mark(0)], HOLD)],
            false => {
                let conditions = dispatch::conditions(table, "held_whole", &whole);
                rules![conditions.into_iter().map(|held| rule([held], [self.mark(0)], HOLD))]
            }
        };

        rules![
            has_way.map(|condition| go_back([condition], "skip a packet that the routing lock does not stop")),
            rule([], [self.mark(exempt_mark(self))], "lead the packet past the routing lock, unless it is held"),
            go_back([self.has_own_socket()], "do not hold the packets of the agent"),
            go_back(self.is_plain_reply(), "do not hold the replies to a flow that has come by plain routing"),
            go_back(
                [Match::Established, self.is_unmarked(), self.is_not_remembered()],
                "do not hold a flow that plain routing has delivered",
            ),
            go_back(self.is_plain_error(), "do not hold an ICMP error about a flow that is not carried"),
            self.has_trials().then(|| go_back(ON_TRIAL, "do not hold a trial")),
            Family::BOTH
                .into_iter()
                .filter_map(delivered)
                .map(|from_tunnel| go_back(from_tunnel, "do not hold a delivery")),
            direct.map(|direct| go_back(direct, "do not hold the traffic of a direct route")),
            of_whole,
            table.include(compile("held_", &partial, &hold, shape)),
        ]
    }
}

const HOLD: &str = "leave the packet to the routing lock, unless a route captures it";
