//! The chains for TCP in the hook output. They lead the segments of this host's programs to the proxy by loopback, and those of
//! the proxy to its clients.

use super::{
    ANSWERS_GROUP, Ruleset, VOUCHING_PRIORITY,
    draft::{Draft, accept, goto, jump, rule, rules},
    exclusions::OWN_PACKETS,
    gauges::Place,
    marks::{AS_PACKETS, IS_NOT_TCP},
    priority,
};
use crate::kernel::{Action, ChainKind, Hook, Label, Match, Rule, Shape, exceptions::Routes};

/// The socket priority that identifies the segments that the agent reinjects.
pub const REINJECTED_PRIORITY: u32 = 0xa7c8_0000;

impl Ruleset {
    /// Writes the chains. `routed` has the conditions for the packets that a route might match.
    pub(super) fn write_tcp_output(&self, table: &mut Draft, routed: &[Match], shape: Shape) {
        if !self.is_source() {
            return;
        }

        table.base("first_output", ChainKind::Filter, Hook::Output, priority::EARLIEST, self.first_output());
        table.base("tcp_output", ChainKind::Route, Hook::Output, priority::CAPTURE, self.tcp_output(routed));
        table.chain("capture_output", self.capture_own_tcp());
        let routes = self.output_routes(table, shape);
        table.chain("routes_output", routes);
        table.chain("routed_own", rules![self.check_need_for_packets(), goto([], "record_service")]);
        table.chain("carried_output", self.carried_output());
        table.chain("answers", self.answers());
    }

    fn first_output(&self) -> Vec<Rule> {
        let comment = "do not track a segment that has already passed the forward chains";
        rules![
            self.renew_liveness(Action::Accept),
            rule([Match::Priority(REINJECTED_PRIORITY)], [Action::Untrack], comment)
        ]
    }

    fn tcp_output(&self, routed: &[Match]) -> Vec<Rule> {
        let established = self.mask.established();
        let [mark_connection, remember] = self.carry();

        rules![
            accept([IS_NOT_TCP], "leave packets that are not TCP to the rules of the IP tunnel"),
            self.signs_of_carrying().map(|sign| goto([sign], "carried_output")),
            rule(
                [Match::Untracked, Match::SocketMark { value: established, mask: self.mask.bits() }],
                [self.accept_with_mark(established)],
                "keep a reinjected segment on this host, even if its fwmark was overwritten",
            ),
            // It would miss the chain `answers`. The client's next SYN gives the connection a new entry.
            rule(
                [Match::Invalid, Match::Answering, self.has_mark(self.mask.own()), Match::TransparentSocket],
                [Action::Drop],
                "discard the proxy's SYN-ACK if conntrack has lost its connection",
            ),
            // Conntrack has lost this connection, or the proxy opens it from a client's address. The server's segments must not
            // reach the real client, even if the server runs on this host or the socket has closed.
            rule(
                [Match::FirstSeen, Match::TransparentSocket, self.has_own_socket()],
                [mark_connection, remember, self.accept_with_mark(self.mask.own())],
                "note that the proxy has this connection",
            ),
            routed.iter().map(|routed| goto([routed.clone()], "capture_output")),
        ]
    }

    fn capture_own_tcp(&self) -> Vec<Rule> {
        rules![
            self.note_declined(),
            self.doubt_own_mark(&[Match::Opening]),
            self.pass_holds(),
            accept([self.has_own_socket()], OWN_PACKETS),
            self.has_tcp_packets().then(|| jump([AS_PACKETS], "packets_leaving")),
            jump([], "plain_tcp"),
            goto([], "routes_output"),
        ]
    }

    fn output_routes(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        let last = rules![self.has_tcp_packets().then(|| {
            rule(
                [AS_PACKETS, Match::SourceLocal, Match::NotOpening],
                [self.accept_with_mark(self.mask.established())],
                "let the proxy reset a connection that no route takes any more",
            )
        })];
        let routes = Routes { ruleset: self, last: last.clone() };
        let without_interface = self.captures.iter().filter(|capture| capture.interface.is_none());
        let take = |capture: &_, family| self.take_tcp(capture, family, "routed_own");

        rules![table.include(routes.compile("mark_", without_interface, &take, shape)), last]
    }

    /// Returns the rules for a segment of a carried connection, which comes from the proxy or is meant for it. Its fwmark does not
    /// show which, because a firewall may have restored that from the connection.
    fn carried_output(&self) -> Vec<Rule> {
        let own = self.mask.own();
        let to_client = "route a segment of the proxy to its client";

        rules![
            jump([Match::Answering], "answers"),
            self.disarm_restored_mark(),
            rule([self.has_own_socket()], [self.accept_with_mark(own)], to_client),
            self.has_tcp_packets().then(|| jump([AS_PACKETS], "packets_leaving")),
            // No rule can read the mark of a socket that the proxy has not accepted yet, or has closed.
            rule([Match::Reply, Match::SourceNotLocal], [self.accept_with_mark(own)], to_client),
            accept([self.has_mark(own), Match::SourceNotLocal], to_client),
            rule(
                [Match::NotOpening, Match::Alive],
                [self.accept_with_mark(self.mask.established())],
                "deliver the segment to the proxy, even after its route was deleted",
            ),
            rule([], [self.mark(0), Action::goto("capture_output")], "apply the routes to a repeated SYN"),
        ]
    }

    /// Returns the rule for a firewall that restores the connection's mark to the segments of the proxy. While a flush has deleted
    /// these rules, a service's mark would route them back into this host, which would then reset the proxy's own socket.
    fn disarm_restored_mark(&self) -> Rule {
        let is_not_own = Match::MarkIsNot { value: self.mask.own(), mask: self.mask.bits() };
        rule(
            [is_not_own, self.has_any_mark(), Match::Reply, Match::DestForwarded],
            [self.mark_connection(self.mask.carried())],
            "give the firewall a mark to restore that no policy rule matches",
        )
    }

    /// Returns the rules that pass the kernel's SYN-ACKs to the proxy. It later sends them through a raw socket, which is not
    /// transparent.
    fn answers(&self) -> Vec<Rule> {
        let of_family = |family| {
            // The connection's mark is no condition, because a firewall may have overwritten it.
            let mut is_held = vec![Match::Answering, Match::Family(family), Match::SourceNotLocal];
            is_held.extend(self.has_labels.then_some(Match::NoLabel(Label::Packets)));
            is_held.extend(self.answers_early.then_some(Match::NotVouched(family)));
            is_held.extend([Match::TransparentSocket, Match::NotReleased]);

            rules![
                rule(
                    is_held,
                    [Action::HandOver { group: ANSWERS_GROUP }],
                    "pass the SYN-ACK of a captured connection to the proxy, which decides when the client gets it",
                ),
                self.answers_early.then(|| rule(
                    [Match::Answering, Match::Priority(VOUCHING_PRIORITY), Match::Family(family)],
                    [Action::Vouch(family)],
                    "enable the SYN-ACK fast path for a destination that keeps accepting connections",
                )),
            ]
        };
        // The kernel forgets a half-open connection if it cannot repeat the SYN-ACK, and the client's ACK may be late or lost.
        let note_released = rule(
            [Match::Answering, Match::SourceNotLocal],
            [Action::NoteReleased],
            "let the kernel repeat a SYN-ACK that the client has been sent",
        );

        rules![
            self.count(Place::Answered, &[]),
            self.engine_answers.then(|| rules![self.proxied_families().map(of_family), note_released]),
        ]
    }
}
