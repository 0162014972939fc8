//! The rules that carry TCP as packets in the IP tunnel, without the proxy (dataplane.md §3).
//!
//! Such a connection has the connection mark `carried`, like a datagram flow, and also a conntrack label that tells it from
//! the proxy's connections. A connection gets the label from its route, or when one of its segments comes out of the tunnel.
//! Other programs overwrite marks, but not labels.
//!
//! Rules that do not know the label take the connection for one of the proxy's, and reset it. That ends a connection
//! whose route is gone, also in the rules of an earlier release. A host without any route has no such rules, and drops it instead.

use super::{LOOPBACK, PRIORITY_TCP, REINJECTED_PRIORITY, Ruleset, Tunnel, not_alive, probe_alias};
use crate::kernel::{
    Action, Capture, Chain, ChainKind, Expression, Family, Hook, Match, Rule, Shape, Table, alias_network,
    captures::Take, exceptions::Routes, midstream, onward_network,
};
use arctic_core::wire::ip::TCP;
use std::collections::BTreeMap;

/// The conntrack label of a connection that is carried as packets, as a bitmap of all 128 labels. nft shows it as 97.
pub const PACKETS_LABEL: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0];

const PRIORITY_BEFORE_PROXY: i32 = PRIORITY_TCP - 1;
const FROM_TUNNEL: &str = "packets_from_tunnel";
const UNLABELLED: &str = "packets_unlabelled";

impl Ruleset {
    /// Adds the chains that send TCP into the tunnel, and exempts that TCP from the rules for the proxy and its probes.
    pub(super) fn carry_tcp_as_packets(&self, [tcp, table]: [&mut Table; 2], shape: Shape) {
        if self.has_had_tcp_packets && self.captures.is_empty() {
            tcp.chains.push(self.drop_without_routes());
        }
        if self.tcp_as_packets.is_empty() {
            return;
        }
        self.select_segments(tcp, shape);
        let top = self.mask.tunnel_bit();
        let into_tunnel = [Match::Mark { value: top, mask: top }];
        let to_alias = Family::BOTH.map(|family| skip([Match::Dest(alias_network(family))]));
        for chain in ["prerouting", "output"] {
            tcp.prepend(chain, [skip(into_tunnel.clone())].into_iter().chain(to_alias.clone()));
        }
        for chain in ["prerouting", "forward", "judged"] {
            table.prepend(chain, [skip([Match::Protocol(TCP)])]);
        }
        let Some(tunnel) = &self.tunnel else { return };
        if self.tcp_device().is_none() && !self.captures.is_empty() && self.tcp_lacks().is_none() {
            // A segment whose route now leads to the proxy is reinjected in any capture mode, so that the listener resets it.
            let [untrack, reinjected, _] = self.reinjection_chains();
            tcp.chains.extend([untrack, reinjected]);
            tcp.prepend("prerouting", [super::forward::take_reinjected()]);
        }
        let entered = || Match::EnteredBy(tunnel.device.clone());
        tcp.chains.push(Chain::regular(FROM_TUNNEL, self.label_from(tunnel)));
        tcp.prepend("prerouting", [skip([entered()])]);
        tcp.prepend("guard", Family::BOTH.map(|f| skip([entered(), Match::SourceOutside(onward_network(f))])));
        // The gate refuses the agent's ports, but cannot see where destination NAT leads.
        let of_agent = Match::SocketMark { value: self.mask.own(), mask: self.mask.bits() };
        let protect = Rule::new(
            [entered(), Match::Protocol(TCP), Match::Labelled, Match::FirstSeen, of_agent],
            Action::Drop,
            "keep the clients of other peers from the ports of the agent",
        );
        tcp.prepend("input", (!self.lacks.contains(&Expression::Socket)).then_some(protect));
        let own_address = Family::BOTH.map(|family| {
            Rule::new(
                [entered(), Match::Source(alias_network(family)), Match::Protocol(TCP), Match::Labelled],
                Action::Masquerade,
                "let a server on this host see its own address instead of an alias",
            )
        });
        table.prepend("input", own_address);
        let unmark = Rule::new(
            [Match::LeavesBy(tunnel.device.clone()), Match::Family(Family::V6), Match::Labelled],
            Action::SetMark { value: 0, mask: self.mask.bits() },
            "remove the fwmark before the connection can be offloaded",
        );
        table.prepend("routed", [unmark]);
    }

    /// Returns the chain that keeps a client's open connection from plain routing after the host's last route has gone.
    fn drop_without_routes(&self) -> Chain {
        let ways = |tunnel: &Tunnel| [Match::EnteredBy, Match::LeavesBy].map(|by| leave([by(tunnel.device.clone())]));
        let delivered = self.tunnel.iter().flat_map(ways);
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
        let orphaned = Rule::new(
            [Match::Labelled, Match::Original, carried],
            Action::Drop,
            "discard a segment whose route has gone, instead of sending it unencrypted",
        );
        Chain::base("packets_ended", ChainKind::Filter, Hook::Postrouting, 0, delivered.chain([orphaned]).collect())
    }

    /// Adds the chains that give a segment the tunnel's fwmark, if its connection has the label or its route carries packets.
    /// They run before the proxy's chains, to which they leave every other segment.
    fn select_segments(&self, table: &mut Table, shape: Shape) {
        let other = leave([Match::ProtocolIsNot(TCP)]);
        let (mut prerouting, mut output) = (vec![other.clone()], vec![other]);
        // A segment whose route now leads to the proxy comes back from the agent, and must not go to the device again.
        output.push(leave([Match::Priority(REINJECTED_PRIORITY)]));
        prerouting.extend(self.tunnel.iter().map(|tunnel| {
            let entered = Match::EnteredBy(tunnel.device.clone());
            Rule::new(
                [entered],
                Action::Jump(FROM_TUNNEL.to_owned()),
                "label a connection that comes out of the tunnel",
            )
        }));
        if !self.captures.is_empty() {
            let mask = self.mask.bits();
            let unlabelled = Rule::new([], Action::Jump(UNLABELLED.to_owned()), "skip the connections of others");
            prerouting.extend([leave([Match::EnteredBy(LOOPBACK.to_owned())]), unlabelled.clone()]);
            if !self.lacks.contains(&Expression::Socket) {
                prerouting.push(leave([Match::FirstSeen, Match::NotOpening, Match::TransparentSocket]));
            }
            output.extend([unlabelled, self.restore_erased_mark(), self.plain_reply()]);
            // The SYN of a socket that is bound to an interface has left by it, so its connection has the label but no mark.
            output.push(leave([Match::Established, Match::NotOpening, Match::ConnectionMark { value: 0, mask }]));
            output.extend(self.own_socket());
            let take = |capture: &Capture, _| {
                Some(Take { matches: vec![], action: capture.unless_blocked(Action::Jump(chain_of(capture.mark))) })
            };
            let routes = Routes { ruleset: self, exceptions: &self.exceptions, last: vec![] };
            let routes = routes.compile("packets_", &self.captures, &take, shape);
            let to_alias = Family::BOTH.map(|family| leave([Match::Dest(alias_network(family))]));
            let exempt: Vec<_> = to_alias.into_iter().chain(self.exclusions()).chain([not_alive()]).collect();
            prerouting.extend([exempt.clone(), routes.by_interface, routes.rules.clone()].concat());
            output.extend([exempt, routes.rules].concat());
            table.sets.extend(routes.maps);
            table.chains.extend([
                Chain::base("packets_output", ChainKind::Route, Hook::Output, PRIORITY_BEFORE_PROXY, output),
                Chain::regular(UNLABELLED, self.skip_others()),
            ]);
            table.chains.extend(routes.chains.into_iter().chain(self.service_chains()));
        }
        table.chains.push(Chain::base(
            "packets",
            ChainKind::Filter,
            Hook::Prerouting,
            PRIORITY_BEFORE_PROXY,
            prerouting,
        ));
    }

    /// Returns the rules that leave alone a connection that has begun with the proxy or by plain routing.
    fn skip_others(&self) -> Vec<Rule> {
        let mask = self.mask.bits();
        let mut rules = vec![
            Rule::new(
                [Match::Labelled],
                Action::Return,
                "apply the routes to each segment that is carried as a packet",
            ),
            leave([Match::NotOpening, Match::Captured { mask }]),
            leave([Match::NotOpening, Match::ConnectionMark { value: self.mask.carried(), mask }]),
        ];
        rules.extend(midstream::uncaptured(self.mask));
        rules
    }

    /// Returns a chain for each service. One that uses the proxy still carries the connections that have the label, which are
    /// those that a hub passes on, and the replies to clients that have kept their addresses.
    fn service_chains(&self) -> impl Iterator<Item = Chain> {
        let active = self.captures.iter().filter(|capture| !capture.blocks());
        let services: BTreeMap<_, _> = active.map(|capture| (capture.mark, capture.service)).collect();
        services.into_iter().map(|(mark, service)| {
            let into_tunnel = Action::SetMark { value: self.mask.tunnel(mark), mask: self.mask.bits() };
            // Without a device, no policy rule matches that mark.
            let action = if self.tunnel.is_some() { into_tunnel } else { Action::Drop };
            let comment = service.to_string();
            let rules = if self.tcp_as_packets.contains(&service) {
                [label(), Rule::new([], action, &comment)]
            } else {
                [Rule::new([Match::Labelled], action, &comment), leave([])]
            };
            Chain::regular(&chain_of(mark), rules.into())
        })
    }

    /// Returns the rules for a segment from the tunnel's device. It gets the label, unless it is a probe for the firewall. Only a
    /// segment that continues to another peer returns, to find its route.
    fn label_from(&self, tunnel: &Tunnel) -> Vec<Rule> {
        let probes = Family::BOTH.into_iter().flat_map(|family| [false, true].map(|half| probe_alias(family, half)));
        let mut rules: Vec<_> = probes.map(|source| leave([Match::Source(source.into())])).collect();
        rules.push(label());
        rules.extend(self.carry_from(tunnel));
        for family in Family::BOTH {
            let onward = [Match::Labelled, Match::Source(onward_network(family))];
            rules.push(Rule::new(onward, Action::Return, "apply the routes to a segment for another peer"));
        }
        rules.extend(self.undo_restored_tunnel_mark(tunnel, &Match::Labelled));
        rules.push(Rule::new([Match::Labelled], Action::Accept, "deliver the segment"));
        // NAT skips an invalid segment, which would therefore reach the server with an alias as its source.
        rules.push(Rule::new([], Action::Drop, "discard a segment that conntrack does not track"));
        rules
    }
}

fn chain_of(mark: u32) -> String {
    format!("packets_service{mark}")
}

fn label() -> Rule {
    Rule::new([], Action::Label, "note that the connection is carried as packets")
}

fn leave<const N: usize>(matches: [Match; N]) -> Rule {
    Rule::new(matches, Action::Accept, "leave the packet to the later chains")
}

/// Returns a rule that ends a chain for the matching segments of a connection that is carried as packets.
fn skip<const N: usize>(matches: [Match; N]) -> Rule {
    let mut rule = Rule::new(matches, Action::Accept, "skip TCP that is carried as packets");
    rule.matches.insert(0, Match::Labelled);
    rule
}
