//! The counters that show whether the host's firewall lets the new flows of clients pass (operations.md §4).
//!
//! A *gauge* counts one kind of packet at two places, between which other programs have their chains. Both places are in chains
//! that Arctic needs anyway, and only its own traffic reaches them.

use super::{Ruleset, TcpEntry};
use crate::kernel::{Action, Counts, Hook, Leg, Match, Rule};
use arctic_core::wire::ip::{TCP, UDP};

/// A place in Arctic's chains at which packets are counted. The chain selects the packets that are described here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// A route has captured a client's SYN or datagram, at the end of prerouting.
    Captured,
    /// A packet has passed the firewall, and leaves by the tunnel's device.
    IntoTunnel,
    /// The proxy's SYN-ACK has reached the end of output.
    Answered,
    /// A packet from the tunnel's device has not met the firewall yet.
    Arriving,
    /// A packet from the tunnel's device has reached the end of prerouting.
    FromTunnel,
    /// A packet from the tunnel's device has passed the firewall, in postrouting or input.
    Delivered,
}

/// The part of a packet's way that a gauge covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    leg: Leg,
    hooks: &'static [Hook],
    /// The names of the counters before and after the hooks, without the protocol.
    before: &'static str,
    after: &'static str,
}

const FORWARDING: &[Hook] = &[Hook::Forward, Hook::Postrouting];
const TO_TUNNEL: Span = Span { leg: Leg::IntoTunnel, hooks: FORWARDING, before: "captured", after: "accepted" };
const TO_PROXY: Span =
    Span { leg: Leg::ToProxy, hooks: &[Hook::Input, Hook::Output], before: "intercepted", ..TO_TUNNEL };
const TO_ROUTING: Span =
    Span { leg: Leg::OutOfTunnel, hooks: &[Hook::Prerouting], before: "arrived", after: "prerouted" };
const TO_SERVER: Span = Span { leg: Leg::OutOfTunnel, hooks: FORWARDING, before: "for_servers", after: "delivered" };
/// It shares its second counter, because a gateway that forwards for other sites may well close its own ports to them.
const TO_HOST: Span = Span { hooks: &[Hook::Input], before: "for_host", ..TO_SERVER };

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gauge {
    span: Span,
    pub protocol: u8,
}

impl Gauge {
    pub fn all() -> impl Iterator<Item = Self> {
        let spans = [TO_TUNNEL, TO_PROXY, TO_ROUTING, TO_SERVER, TO_HOST];
        spans.into_iter().flat_map(|span| [TCP, UDP].map(|protocol| Self { span, protocol }))
    }

    /// Returns the last gauge that a new flow passes on the peer that has this leg.
    pub const fn last_for(leg: Leg, protocol: u8) -> Self {
        Self { span: if leg.is_at_target() { TO_SERVER } else { TO_TUNNEL }, protocol }
    }

    pub const fn leg(self) -> Leg {
        self.span.leg
    }

    /// Returns the hooks between the two counters, in the order in which a packet meets them.
    pub const fn hooks(self) -> &'static [Hook] {
        self.span.hooks
    }

    /// Returns the names of the counters before and after the hooks.
    pub fn counters(self) -> [String; 2] {
        [self.span.before, self.span.after].map(|name| counter(name, self.protocol))
    }

    /// Returns for each of the two counters whether it has counted a packet between two readings. A counter starts again at
    /// zero if another program deletes its table.
    pub fn has_counted(self, earlier: &Counts, later: &Counts) -> [bool; 2] {
        self.counters().map(|name| later.get(&name).is_some_and(|now| *now > 0 && earlier.get(&name) != Some(now)))
    }
}

/// Returns the rules that count at a place. None of them ends its chain.
pub(super) fn rules_at(ruleset: &Ruleset, place: Place) -> Vec<Rule> {
    use Match::{DestForwarded, DestNotForwarded, Forwarded, Unconfirmed};
    if !ruleset.can_count {
        return vec![];
    }

    let of_tcp = if ruleset.entry == TcpEntry::Input { TO_PROXY } else { TO_TUNNEL };
    let count_both = |name, conditions: &[Match]| vec![count(name, TCP, conditions), count(name, UDP, conditions)];
    match place {
        Place::Captured => {
            vec![count(of_tcp.before, TCP, &[Unconfirmed]), count(TO_TUNNEL.before, UDP, &[Unconfirmed])]
        }
        // The host's own flows say nothing about the forward chains. The source cannot tell, because it follows NAT.
        Place::IntoTunnel => count_both(TO_TUNNEL.after, &[Unconfirmed, Forwarded]),
        Place::Answered if of_tcp == TO_PROXY => vec![count(TO_PROXY.after, TCP, &[DestForwarded])],
        Place::Answered => vec![],
        // Conntrack has not seen the packet yet, so this gauge cannot select new flows.
        Place::Arriving => count_both(TO_ROUTING.before, &[]),
        Place::FromTunnel => [
            count_both(TO_ROUTING.after, &[]),
            count_both(TO_SERVER.before, &[Unconfirmed, DestForwarded]),
            count_both(TO_HOST.before, &[Unconfirmed, DestNotForwarded]),
        ]
        .concat(),
        Place::Delivered => count_both(TO_SERVER.after, &[Unconfirmed]),
    }
}

fn count(name: &str, protocol: u8, conditions: &[Match]) -> Rule {
    Rule {
        matches: [&[Match::Protocol(protocol)], conditions].concat(),
        action: Action::Count(counter(name, protocol)),
        comment: "count what passes the firewall".to_owned(),
    }
}

fn counter(name: &str, protocol: u8) -> String {
    format!("{name}_{}", if protocol == TCP { "tcp" } else { "udp" })
}
