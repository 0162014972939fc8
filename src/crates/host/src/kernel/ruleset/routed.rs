//! The chains that follow the routing decision (dataplane.md §7).
//!
//! Another program may delete Arctic's policy rules, or disable the tunnel's device. A captured packet would then take plain
//! routing. These chains look at the interface that routing has chosen, so they need not know what went wrong.

use super::{
    Capture, LOOPBACK, Ruleset,
    draft::{Draft, accept, discard, go_back, goto, in_both_families, jump, rule, rules},
    marks::{AS_PACKETS, IS_NOT_TCP, IS_TCP, to_loopback},
    priority,
};
use crate::kernel::{
    Action, ChainKind, DEAD_END, Family, Hook, Match, Rule, Shape, alias_network,
    captures::{Take, compile},
};

impl Ruleset {
    pub(super) fn write_forward(&self, table: &mut Draft) {
        let has_routes = !self.captures.is_empty();
        let forward = rules![
            self.close_uplinks(table),
            (has_routes && self.has_flowtable).then(|| jump([Match::Reply], "forward_replies")),
            self.is_source().then(|| jump([self.has_any_mark()], "forward_marked")),
            self.dispatch_deliveries(),
        ];

        table.base("forward", ChainKind::Filter, Hook::Forward, priority::FIRST, forward);
        table.chain("forward_replies", self.forwarded_replies());
        table.chain("forward_marked", rules![self.captured_marks().map(|captured| goto([captured], "forwarded"))]);
        table.chain("forwarded", self.forwarded());
    }

    /// Writes the chains. `guarded` has the conditions for the packets that a fail-closed route might match.
    pub(super) fn write_postrouting(&self, table: &mut Draft, guarded: &[Match], shape: Shape) {
        let into_tunnel = if self.is_source() { Action::goto("into_tunnel") } else { Action::Accept };
        let postrouting = rules![
            self.enters_tunnel().map(|enters| rule([enters], [into_tunnel], "")),
            (self.is_source() || self.has_lock()).then(|| jump([self.has_any_mark()], "marked")),
            // Conntrack still addresses a server's replies to the alias after the service and its policy rules have gone.
            in_both_families(|family| stop_leak([
                Match::Dest(alias_network(family)),
                Match::DestForwarded,
                Match::NotLeavingBy(LOOPBACK.to_owned())
            ])),
            guarded.iter().map(|guarded| goto([guarded.clone()], "fail_closed")),
        ];

        table.base("postrouting", ChainKind::Filter, Hook::Postrouting, priority::FIRST, postrouting);
        table.chain("into_tunnel", self.entering_tunnel());
        table.chain("marked", self.marked_leaving());
        if self.may_leave_captured() {
            let misrouted = self.misrouted(table, shape);
            table.chain("misrouted", misrouted);
        }
    }

    /// The kernel would offload a carried flow with the plain route, if one of its replies arrived beside the tunnel.
    fn forwarded_replies(&self) -> Vec<Rule> {
        let by_tunnel = self.enters_tunnel().into_iter().chain(self.leaves_tunnel());
        let bypassing = |sign| {
            discard([sign, Match::Alive], "discard a reply that bypasses the IP tunnel although its flow is carried")
        };

        rules![
            by_tunnel.map(|by| go_back([by], "skip a reply that uses the IP tunnel")),
            (!self.bridged.is_empty())
                .then(|| go_back([self.has_mark(self.mask.own())], "let a reply of the proxy cross a bridge")),
            self.signs_of_carrying().map(bypassing),
        ]
    }

    /// Returns the rules for a captured packet that is being forwarded.
    fn forwarded(&self) -> Vec<Rule> {
        let into_tunnel = |enters: Match| {
            // The kernel looks up the route of an offloaded flow's replies with the fwmark of the request. For IPv6, that would
            // lead the replies back into the tunnel.
            let offloadable = [IS_NOT_TCP].into_iter().chain(self.has_tcp_packets().then_some(AS_PACKETS));
            let unmark = |kind| {
                let matches = [enters.clone(), Match::Family(Family::V6), kind];
                rule(matches, [self.mark(0)], "remove the fwmark before the flow can be offloaded")
            };
            rules![
                self.covers(Family::V6.everything()).then(|| offloadable.map(unmark)),
                rule([enters.clone(), IS_TCP], [self.remember()], "note that Arctic carries this connection"),
            ]
        };
        // With br_netfilter, the routes also mark frames that only cross a bridge. The connection mark keeps the agent from taking
        // their flow for a leak. No policy rule matches it, so a firewall may copy it to the fwmark.
        let bridged = [Match::EnteredByBridge, Match::LeavesByBridge];
        let only_family = self.bridged.first().filter(|_| self.bridged.len() == 1).map(|family| Match::Family(*family));
        let bridged = Vec::from_iter(only_family.into_iter().chain(bridged));
        let of_flow = [&bridged[..], &[Match::NoIcmpError]].concat();
        let cross_bridge =
            [(of_flow, self.mark_connection(self.mask.tunnel_bit())), (bridged, self.accept_with_mark(0))]
                .map(|(matches, action)| rule(matches, [action], "let a frame cross its bridge"));
        let elsewhere = self.tunnel.as_ref().map(|tunnel| Match::NotLeavingBy(tunnel.device.clone()));
        // The routing lock's device may itself be a bridge.
        let may_be_locked = !self.bridged.is_empty() && !self.guards.is_empty();

        rules![
            may_be_locked.then(|| stop_leak([Match::LeavesBy(DEAD_END.to_owned())])),
            (!self.bridged.is_empty()).then_some(cross_bridge),
            stop_leak(Vec::from_iter(elsewhere)),
            self.enters_tunnel().map(into_tunnel),
        ]
    }

    fn entering_tunnel(&self) -> Vec<Rule> {
        let [mark_connection, remember] = self.carry();
        let to_alias = |family| accept([Match::Dest(alias_network(family))], "skip a reply to a remote client");
        // A firewall must not save the service's fwmark again, which `disarm_restored_mark` has taken from the connection.
        let note_verdict = |family| {
            rule(
                [Match::NotOpening],
                [Action::NoteJudged(family), self.mark(0)],
                "remember that the forward chains accept this connection",
            )
        };
        // Until now the segment has needed the tunnel bit, without which a reverse-path check would have dropped it.
        // An ICMP error keeps that bit, because a firewall may save its fwmark and restore it to the flow's next packet.
        let give_service_mark = |sign| {
            let action = Action::SetMark { value: 0, mask: self.mask.tunnel_bit() };
            rule([IS_TCP, sign], [action], "give the segment the fwmark of its service")
        };
        let carry = |kind: Match| {
            [
                rule([kind.clone(), Match::NoIcmpError, self.is_unmarked()], [mark_connection.clone()], ""),
                rule(
                    [kind, Match::NoIcmpError],
                    [remember.clone(), Action::Accept],
                    "note that the IP tunnel carries this flow",
                ),
            ]
        };

        rules![
            self.is_target.then(|| in_both_families(to_alias)),
            carry(IS_NOT_TCP),
            self.forget_unlabelled(self.has_any_mark()),
            self.has_tcp_packets().then(|| {
                rules![
                    carry(AS_PACKETS),
                    accept([Match::Untracked, self.has_any_mark()], "carry an untracked segment as a packet")
                ]
            }),
            self.rejudges().then(|| self.proxied_families().map(note_verdict)),
            self.signs_of_carrying().map(give_service_mark),
            // The policy rules of last resort lead here.
            discard([IS_TCP, Match::SourceNotLocal], "discard TCP that no route captures"),
        ]
    }

    /// Returns the rules for a marked packet that does not enter the tunnel.
    fn marked_leaving(&self) -> Vec<Rule> {
        let misrouted = rules![
            // Routing leads the host's own datagrams to loopback while the tunnel's device is unusable.
            self.tunnel_marks().map(|captured| stop_leak([captured, to_loopback()])),
            accept([to_loopback()], "skip a segment for the proxy"),
            self.captured_marks().map(|captured| match self.may_leave_captured() {
                true => goto([captured], "misrouted"),
                false => stop_leak([captured]),
            }),
        ];
        rules![
            accept([self.has_mark(self.mask.own())], "skip a packet of the agent"),
            self.remove_exempt_mark(),
            self.is_source().then_some(misrouted),
        ]
    }

    fn may_leave_captured(&self) -> bool {
        self.lost_device.is_none() && self.captures.iter().any(Capture::is_for_everything)
    }

    /// Returns the rules for a captured packet of this host that leaves by an ordinary interface. That of a socket which is bound
    /// to an interface does so despite its fwmark, and a route for everything allows that. No rule can tell its first packet from
    /// a misrouted one.
    fn misrouted(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        let narrow = self.captures.iter().filter(|capture| capture.is_narrow());
        let unyielding = self.captures.iter().filter(|capture| {
            capture.is_for_everything()
                && !self.exceptions.yields_to_host(capture)
                && !self.tcp_as_packets.contains(&capture.service)
        });
        let drop_all = |_: &_, _| Some(Take { matches: vec![], action: Action::Drop });
        let drop_tcp = |_: &_, _| Some(Take { matches: vec![IS_TCP], action: Action::Drop });

        rules![
            stop_leak([Match::NotOpening]),
            stop_leak([Match::IcmpError]),
            stop_leak([self.is_remembered()]),
            stop_leak([self.has_connection_mark(self.mask.carried())]),
            // The agent has reinjected this SYN.
            stop_leak([Match::SourceNotLocal]),
            table.include(compile("misrouted_", narrow, &drop_all, shape)),
            table.include(compile("bound_", unyielding, &drop_tcp, shape)),
            rule(
                [],
                [self.mark(0), self.mark_connection(0)],
                "leave a socket that is bound to a line to plain routing"
            ),
        ]
    }
}

fn stop_leak(matches: impl Into<Vec<Match>>) -> Rule {
    discard(matches, "discard a captured packet instead of sending it unencrypted")
}
