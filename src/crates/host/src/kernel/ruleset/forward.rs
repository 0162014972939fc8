//! The rules by which the host's forward chains judge captured TCP (dataplane.md §7).
//!
//! ```text
//! SYN            client ──forward──> the tunnel's device ──agent──> loopback ──TProxy──> listener
//! later segments client ──input, as an established connection──> socket
//! ```
//!
//! The SYN is marked by the same rules as a datagram, and conntrack records its connection on that first pass. The second
//! pass is untracked, because after destination NAT conntrack would take it for another connection. `rejudge.rs` sends a few
//! later segments the same way.

use super::{LOOPBACK, Ruleset, Tunnel};
use crate::kernel::{Action, Chain, ChainKind, Family, Hook, MarkMask, Match, Rule, midstream};
use arctic_core::wire::ip::TCP;

/// The socket priority that identifies the segments that the agent reinjects. It differs from `0xa7c7_0000`, which is taken by an
/// earlier release.
pub const REINJECTED_PRIORITY: u32 = 0xa7c8_0000;
/// Precedes conntrack and the usual chains of other programs.
const PRIORITY_FIRST: i32 = -350;
const PRIORITY_LAST: i32 = 350;

pub(super) const REINJECTED: &str = "reinjected";
const FROM_CLIENT: &str = "from_client";
pub(super) const NEW_TCP: &str = "new_tcp";
const FORWARDED_TCP: &str = "forwarded_tcp";

/// How the TCP connections of other hosts reach the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TcpEntry {
    /// TProxy takes the SYN as it arrives.
    #[default]
    Input,
    /// The SYN is first forwarded to the tunnel's device. If the ruleset has none, the SYN is dropped.
    Forward,
    /// Like `Forward`, but the device carries only those SYNs, because the IP tunnel is not licensed or cannot bind its UDP port.
    ForwardOnlyTcp,
}

impl Ruleset {
    /// Returns the device to which the SYNs of clients are forwarded.
    pub fn tcp_device(&self) -> Option<&Tunnel> {
        self.tunnel.as_ref().filter(|_| self.must_forward_tcp())
    }

    pub(super) fn device_for_tcp(&self, _: TcpEntry) -> Option<&Tunnel> {
        self.tcp_device()
    }

    /// Returns whether there is TCP to capture, and the forward chains must see it.
    pub fn must_forward_tcp(&self) -> bool {
        self.entry != TcpEntry::Input && !self.captures.is_empty() && self.tcp_lacks().is_none()
    }

    pub(super) fn drop_unjudged(&self) -> Rule {
        let captured = Match::MarkOfService { mask: self.mask.bits() };
        Rule::new(
            [Match::FirstSeen, captured, Match::Protocol(TCP), Match::EnteredFromOutside],
            Action::Drop,
            "discard new connections that the forward chains cannot judge, because the device of the IP tunnel is missing",
        )
    }

    pub(super) fn keep_reinjected_local(&self) -> Rule {
        let (value, mask) = (self.mask.established(), self.mask.bits());
        Rule::new(
            [Match::Untracked, Match::SocketMark { value, mask }],
            Action::SetMark { value, mask },
            "keep a reinjected segment on this host, even if its fwmark was overwritten",
        )
    }

    /// Returns the chains of the table `arctic` that deliver a segment to the proxy after the agent has reinjected it.
    pub(super) fn reinjection_chains(&self) -> [Chain; 3] {
        let untrack = Rule::new(
            [Match::Priority(REINJECTED_PRIORITY)],
            Action::Untrack,
            "do not track a segment that has already passed the forward chains",
        );
        let mut reinjected =
            vec![Rule::new([Match::DestNotForwarded], Action::Return, "skip the loopback traffic of other programs")];
        for to in Family::BOTH.into_iter().filter_map(|family| self.intercept.of(family)) {
            reinjected.push(Rule::new(
                [Match::Protocol(TCP)],
                Action::Redirect { to, value: self.mask.established(), mask: self.mask.bits() },
                "deliver the segment to the proxy",
            ));
        }
        reinjected.push(Rule::new([], Action::Drop, "keep the segment from the servers of this host"));
        let from_client = vec![
            Rule::new(
                [Match::Established, Match::NotOpening],
                Action::Return,
                "apply the routes to a connection that the firewall has accepted, such as one with a SYN cookie",
            ),
            Rule::new([], Action::Accept, "leave a new connection to the table arctic_iptun"),
        ];
        [
            Chain::base("untrack", ChainKind::Filter, Hook::Output, PRIORITY_FIRST, vec![untrack]),
            Chain::regular(REINJECTED, reinjected),
            Chain::regular(FROM_CLIENT, from_client),
        ]
    }

    /// Returns the chains of the table `arctic_iptun` that handle a client's segment on its way to the tunnel's device.
    pub(super) fn forwarding_chains(&self, tunnel: &Tunnel) -> [Chain; 4] {
        let forwarded = Rule::new(
            [Match::Protocol(TCP), Match::LeavesBy(tunnel.device.clone())],
            Action::Jump(FORWARDED_TCP.into()),
            "record the service of a new TCP connection",
        );
        // The tunnel bit is cleared only at the end of the forward hook. Without that bit the fwmark selects the local route to
        // the proxy, so a reverse-path check that uses the fwmark would drop the segment.
        let judged = Rule {
            action: Action::SetMark { value: 0, mask: self.mask.tunnel_bit() },
            comment: "give the segment the fwmark of its service".to_owned(),
            ..forwarded.clone()
        };
        [
            Chain::regular(NEW_TCP, self.select_new_tcp()),
            Chain::base("forward", ChainKind::Filter, Hook::Forward, PRIORITY_FIRST, vec![forwarded]),
            Chain::regular(FORWARDED_TCP, self.record_service()),
            Chain::base("judged", ChainKind::Filter, Hook::Forward, PRIORITY_LAST, vec![judged]),
        ]
    }

    /// Returns the rules that let a segment reach the capture rules only if it is a SYN, or if conntrack has lost its connection.
    /// A stateful firewall treats both as new connections.
    fn select_new_tcp(&self) -> Vec<Rule> {
        let mut rules = vec![
            skip_diverted(self.mask, Match::Established),
            skip_diverted(self.mask, Match::Invalid),
            Rule::new([Match::EnteredBy(LOOPBACK.to_owned())], Action::Accept, "skip the segments of this host"),
        ];
        // The ACK of a SYN cookie has no socket yet, and its connection looks uncaptured if its mark had to be restored.
        let restored = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
        rules.extend(self.bridged.iter().map(|family| {
            let matches = [Match::Family(*family), Match::EnteredByBridge, restored.clone(), Match::Original];
            Rule::new(matches, Action::Return, "forward a segment from a bridge whose connection has a restored mark")
        }));
        rules.extend(midstream::uncaptured(self.mask));
        for family in Family::BOTH {
            if self.intercept.of(family).is_none() {
                rules.push(Rule::new([Match::Family(family)], Action::Accept, "skip a family that has no listener"));
            } else if self.bridged.contains(&family) {
                rules.push(Rule::new(
                    [Match::Family(family), Match::EnteredByBridge],
                    Action::Return,
                    "forward any segment from a bridge that needs the listener, because br_netfilter undoes TProxy",
                ));
            }
        }
        let accepted = [Match::Established, Match::NotOpening];
        rules.push(Rule::new(accepted, Action::Accept, "skip a connection that the firewall has accepted"));
        rules
    }

    /// Returns the rules that copy the service's fwmark to a forwarded segment's connection. They run after routing, because
    /// until then a marked segment might turn out to be merely bridged, or to take plain routing because the agent was killed.
    fn record_service(&self) -> Vec<Rule> {
        let (mask, tunnel_bit) = (self.mask.bits(), self.mask.tunnel_bit());
        let mut rules = vec![
            Rule::new([Match::Mark { value: 0, mask: tunnel_bit }], Action::Drop, "discard TCP that no route captures"),
            Rule::new([Match::Invalid], Action::Drop, "discard invalid segments, so that they cause no reset"),
            Rule::new([Match::NotOpening, Match::Captured { mask }], Action::Accept, "keep the mark of the connection"),
            Rule::new([], Action::MarkConnection { value: 0, mask }, "clear the mark of the connection"),
        ];
        // The fwmark is copied with one rule per bit, because on older kernels a single rule cannot combine some bits of the
        // fwmark with the other bits of the connection mark.
        let bits = (0..u32::BITS - self.last_mark().leading_zeros()).map(|n| self.mask.service(1 << n));
        rules.extend(bits.map(|bit| {
            Rule::new(
                [Match::Mark { value: bit, mask: bit }],
                Action::MarkConnection { value: bit, mask: bit },
                "copy one bit of the fwmark to the connection",
            )
        }));
        rules
    }
}

pub(super) fn skip_diverted(mask: MarkMask, state: Match) -> Rule {
    let mark = Match::Mark { value: mask.established(), mask: mask.bits() };
    Rule::new([mark, state, Match::NotOpening], Action::Accept, "skip a segment that has found its socket")
}

pub(super) fn take_reinjected() -> Rule {
    let matches = [Match::Untracked, Match::EnteredBy(LOOPBACK.to_owned())];
    Rule::new(matches, Action::Jump(REINJECTED.into()), "take a segment that has passed the forward chains")
}

pub(super) fn defer_clients() -> Rule {
    Rule::new(
        [Match::EnteredFromOutside],
        Action::Jump(FROM_CLIENT.into()),
        "let the forward chains judge a client first",
    )
}

pub(super) fn admit_new_tcp() -> Rule {
    Rule::new(
        [Match::Protocol(TCP)],
        Action::Jump(NEW_TCP.into()),
        "route the first segment of a connection like a datagram",
    )
}
