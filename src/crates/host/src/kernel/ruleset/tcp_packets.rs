//! The chains that carry TCP as packets in the IP tunnel, without the proxy (dataplane.md §3).
//!
//! A conntrack label tells such a connection from those of the proxy. It gets the label from its route, or when one of its
//! segments comes out of the tunnel. Rules that do not know the label take the connection for one of the proxy's, and reset it.

use super::{
    Capture, Ruleset,
    draft::{Draft, accept, discard, goto, in_both_families, jump, rule, rules},
    gauges::Place,
    marks::{AS_PACKETS, IS_TCP},
    probe_aliases,
};
use crate::kernel::{Action, Family, Label, Match, Rule, alias_network, captures::Take, onward_network};

impl Ruleset {
    pub(super) fn has_tcp_packets(&self) -> bool {
        !self.tcp_as_packets.is_empty()
    }

    /// Returns what a route does with a segment. One that is meant for the proxy continues in the chain `for_proxy`.
    pub(super) fn take_tcp(&self, capture: &Capture, family: Family, for_proxy: &str) -> Option<Take> {
        let chain = if self.tcp_as_packets.contains(&capture.service) {
            "as_packets"
        } else if self.can_proxy(family) {
            for_proxy
        } else if self.has_tcp_packets() || self.tcp_lacks().is_some() {
            "without_proxy"
        } else {
            return None;
        };

        let action = Action::Sequence(vec![self.mark(self.mask.service(capture.mark)), Action::goto(chain)]);
        Some(Take { matches: vec![IS_TCP], action: capture.unless_blocked(action) })
    }

    pub(super) fn dispatch_packets(&self) -> Vec<Rule> {
        if !self.has_tcp_packets() {
            return vec![];
        }
        rules![
            self.leaves_tunnel().map(|leaves| goto([leaves], "packets_from_tunnel")),
            self.is_source().then(|| goto([AS_PACKETS, Match::EnteredFromOutside], "packets_arriving")),
        ]
    }

    /// A service that uses the proxy still carries the connections that have the label. They are those that a hub passes on, and
    /// the replies to clients that have kept their addresses.
    pub(super) fn keep_as_packets(&self) -> Option<Rule> {
        self.has_tcp_packets()
            .then(|| rule([AS_PACKETS], self.send_as_packet(), "keep carrying the connection as packets"))
    }

    pub(super) fn write_tcp_packets(&self, table: &mut Draft) {
        let to_alias = in_both_families(|family| {
            accept([Match::Dest(alias_network(family))], "do not capture a reply to a remote client")
        });
        let uncarried = match self.tcp_lacks() {
            Some(_) => discard([], "discard TCP that this kernel cannot carry"),
            None => rule([], [self.accept_with_mark(0)], "use plain routing, because the proxy does not listen"),
        };

        table.chain("packets_from_tunnel", self.packets_from_tunnel());
        table.chain("packets_arriving", rules![to_alias.clone(), jump([], "exclusions"), goto([], "routes")]);
        table.chain("packets_leaving", rules![to_alias, jump([], "exclusions"), goto([], "routes_output")]);
        table.chain("as_packets", self.as_packets());
        table.chain("without_proxy", rules![self.keep_as_packets(), uncarried]);
    }

    fn packets_from_tunnel(&self) -> Vec<Rule> {
        let probes = in_both_families(|family| {
            probe_aliases(family).map(|alias| accept([Match::Source(alias.into())], "skip a probe of the agent"))
        });
        let onward =
            in_both_families(|family| goto([AS_PACKETS, Match::Source(onward_network(family))], "packets_arriving"));

        rules![
            probes,
            label(),
            // The gate refuses the agent's ports, but cannot see where destination NAT leads.
            discard(
                [Match::FirstSeen, Match::DestNotForwarded, self.has_own_socket()],
                "keep the clients of other peers from the ports of the agent",
            ),
            self.receive_from_tunnel(),
            self.is_source().then_some(onward),
            accept([AS_PACKETS], "deliver the segment"),
            // NAT skips an invalid segment, which would therefore reach the server with an alias as its source.
            discard([], "discard a segment that conntrack does not track"),
        ]
    }

    fn as_packets(&self) -> Vec<Rule> {
        // Such a segment only visits the device, so that the forward chains see it.
        let of_proxy =
            |sign| rule([sign, Match::NotOpening], self.send_as_packet(), "keep an open connection as it is");

        rules![
            self.leave_to_other_proxy(Match::Forwarded),
            self.signs_of_carrying().map(of_proxy),
            discard([Match::Invalid], "discard a segment that conntrack does not track"),
            label(),
            self.count(Place::Captured, &[IS_TCP, Match::SourceNotLocal]),
            rule([], self.send_as_packet(), "send the segment into the IP tunnel"),
        ]
    }

    /// Without a device, no policy rule matches the tunnel's fwmark.
    fn send_as_packet(&self) -> Vec<Action> {
        if self.tunnel.is_some() { vec![self.add_tunnel_bit(), Action::Accept] } else { vec![Action::Drop] }
    }
}

fn label() -> Rule {
    rule([], [Action::Label(Label::Packets)], "note that the connection is carried as packets")
}
