//! The chains that carry TCP as packets in the IP tunnel, without the proxy (dataplane.md §3).
//!
//! A conntrack label tells such a connection from those of the proxy. It gets the label from its route, or when one of its
//! segments comes out of the tunnel. Besides the TCP of the services that ask for it, that covers what the proxy cannot take. Rules that do not know the label take the connection for one of the proxy's, and reset it.

use super::{
    Capture, DECLINING_PRIORITY, Ruleset,
    draft::{Draft, accept, discard, goto, in_both_families, jump, rule, rules},
    gauges::Place,
    marks::{AS_PACKETS, IS_TCP},
    probe_aliases, sets,
};
use crate::kernel::{
    Action, Elements, Family, FlowKey, Label, Match, Rule, alias_network, captures::Take, onward_network,
};
use std::time::Duration;

/// How long a client's new connections to a server travel as packets, after the target peer has asked for that.
pub const AS_PACKETS_FOR: Duration = Duration::from_secs(600);
/// The TCP options MD5 (RFC 2385) and AO (RFC 5925), whose signatures only the two ends can make.
const SIGNATURE_OPTIONS: [u8; 2] = [19, 29];

impl Ruleset {
    pub(super) fn has_tcp_packets(&self) -> bool {
        self.carries_tcp_packets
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

    /// The base chain does not test for these segments, so that a bystander pays nothing. Each of its branches does.
    pub(super) fn dispatch_packets(&self) -> Vec<Rule> {
        let is_arriving = self.has_tcp_packets() && self.is_source();
        rules![
            self.dispatch_from_tunnel(),
            is_arriving.then(|| goto([AS_PACKETS, Match::EnteredFromOutside], "packets_arriving")),
        ]
    }

    pub(super) fn dispatch_from_tunnel(&self) -> Option<Rule> {
        self.leaves_tunnel().filter(|_| self.has_tcp_packets()).map(|leaves| goto([leaves], "packets_from_tunnel"))
    }

    pub(super) fn check_need_for_packets(&self) -> Option<Rule> {
        (self.has_tcp_packets() && self.tunnel.is_some()).then(|| jump([], "needs_packets"))
    }

    /// Returns the rules for a segment that a route means for the proxy.
    fn needs_packets(&self) -> Vec<Rule> {
        let signed = |option| goto([Match::Opening, Match::TcpOption(option)], "as_packets");
        let declined = |family| {
            let (key, set) = declined_flows(family);
            goto([Match::Family(family), Match::Opening, Match::FlowIn(key, set)], "as_packets")
        };
        rules![
            goto([Match::Untracked], "as_packets"),
            SIGNATURE_OPTIONS.map(signed),
            self.proxied_families().map(declined)
        ]
    }

    /// Returns the rules for the SYN with which the proxy passes on that the target peer wants packets.
    pub(super) fn note_declined(&self) -> Vec<Rule> {
        let note = |family| {
            let (key, set) = declined_flows(family);
            let declining = [Match::Priority(DECLINING_PRIORITY), Match::Family(family), IS_TCP];
            rule(
                declining,
                [Action::NoteFlow(key, set)],
                "carry this client's next connections to this server as packets",
            )
        };
        let end = discard([Match::Priority(DECLINING_PRIORITY)], "end the message of the proxy");
        rules![self.has_tcp_packets().then(|| rules![self.proxied_families().map(note), end])]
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

        table.chain("probe", rules![self.pass_holds(), accept([], "skip a probe of the agent")]);
        table.chain("packets_from_tunnel", self.packets_from_tunnel());
        table.chain("packets_arriving", rules![to_alias.clone(), jump([], "exclusions"), goto([], "routes")]);
        table.chain("packets_leaving", rules![to_alias, jump([], "exclusions"), goto([], "routes_output")]);
        for (key, set) in Family::BOTH.map(declined_flows) {
            table.set(&set, Elements::Flows { key, timeout: AS_PACKETS_FOR });
        }
        table.chain("needs_packets", self.needs_packets());
        table.chain("as_packets", self.as_packets());
        table.chain("without_proxy", rules![self.keep_as_packets(), uncarried]);
    }

    fn packets_from_tunnel(&self) -> Vec<Rule> {
        let probes =
            in_both_families(|family| probe_aliases(family).map(|alias| goto([Match::Source(alias.into())], "probe")));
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
            // NAT skips an invalid segment. `synproxy` needs to see it, and the chain `delivered` drops it afterwards.
            self.delivery.is_none().then(|| {
                in_both_families(|family| {
                    discard([Match::Invalid, Match::Source(alias_network(family))], "discard an invalid segment")
                })
            }),
            accept([], "deliver a segment that conntrack does not track"),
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

fn declined_flows(family: Family) -> (FlowKey, String) {
    (
        FlowKey { family, has_port: true },
        format!("{}{}", sets::DECLINED_PREFIX, if family == Family::V4 { 4 } else { 6 }),
    )
}

fn label() -> Rule {
    rule([], [Action::Label(Label::Packets)], "note that the connection is carried as packets")
}
