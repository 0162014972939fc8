//! The rules for TCP segments that do not open a connection (dataplane.md §7).
//!
//! Connection tracking remembers whether a connection was captured. That state is missing after `conntrack -F`, after a
//! gateway failover, and for connections that are older than the tracking. Such a connection is "first seen" midstream:
//!
//! - If the engine has a socket for it, it is marked as captured again and continues.
//! - If the segment appears to come from a server, it is a reply, and replies are never captured.
//! - Otherwise the routes apply. They pass the segment to the engine's listener, which responds with a reset.

use super::{
    MarkMask,
    program::{Action, Match, Rule},
};
use arctic_core::wire::ip::TCP;

/// Ports below this number are reserved for servers (RFC 6335 §6).
const FIRST_USER_PORT: u16 = 1024;
/// The lowest ephemeral port that Linux, Windows and macOS assign to clients.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// NFS clients connect to this port from a port below `FIRST_USER_PORT`.
const NFS_PORT: u16 = 2049;

/// Returns the rule that marks a connection of one of the engine's sockets that conntrack first sees midstream, in
/// either direction.
pub(super) fn adopt(mask: MarkMask) -> Rule {
    let own = Match::SocketMark { value: mask.own(), mask: mask.bits() };
    let matches = [Match::FirstSeen, Match::NotOpening, Match::TransparentSocket, own];
    let action = Action::MarkConnection { value: mask.carried(), mask: mask.bits() };
    Rule::new(matches, action, "connection of the engine that conntrack has lost")
}

/// Returns the rule that delivers the segments of a connection that `adopt` has marked to this host.
pub(super) fn deliver_adopted(mask: MarkMask) -> Rule {
    let matches = [Match::ConnectionMark { value: mask.carried(), mask: mask.bits() }, Match::NotOpening];
    Rule::new(matches, deliver_here(mask), "captured connection that conntrack had lost")
}

/// Returns the rule that delivers this host's segments on a captured connection whose route has been deleted.
pub(super) fn deliver_without_route(mask: MarkMask) -> Rule {
    let matches = [Match::NotOpening, Match::Captured { mask: mask.bits() }];
    Rule::new(matches, deliver_here(mask), "captured connection without its route")
}

/// Returns the rule that keeps invalid segments away from the listener. Such a segment may be a late retransmit on an
/// uncaptured connection, which a reset would end.
pub(super) fn drop_invalid(mask: MarkMask) -> Rule {
    let matches = [Match::Invalid, Match::MarkOfService { mask: mask.bits() }, Match::Protocol(TCP), Match::NotOpening];
    Rule::new(matches, Action::Drop, "routed segment that fits no connection")
}

fn deliver_here(mask: MarkMask) -> Action {
    Action::SetMark { value: mask.established(), mask: mask.bits() }
}

/// Returns the rules that exempt the segments of uncaptured connections, and replies, from the routes.
pub(super) fn uncaptured(mask: MarkMask) -> [Rule; 6] {
    let accept = |matches: &[Match], comment: &str| Rule {
        matches: [&[Match::Protocol(TCP)], matches].concat(),
        action: Action::Accept,
        comment: comment.to_owned(),
    };
    let from_below =
        |port| [Match::FirstSeen, Match::NotOpening, Match::SourcePortBelow(port), Match::DestPortFrom(port)];
    let from_server = "reply of a server, first seen in the middle";
    [
        Rule::new([Match::Reply], Action::Accept, "reply of an uncaptured connection"),
        Rule::new([Match::Untracked], Action::Accept, "exempt from connection tracking"),
        // A new route must not cut a connection that has used plain routing so far.
        accept(
            &[Match::NotOpening, Match::Established, Match::NotCaptured { mask: mask.bits() }],
            "connection that was not captured",
        ),
        // With asymmetric routing, only the replies of a connection pass this host. Conntrack does not track the
        // connection from its SYN-ACK, so only the ports show that the later segments are replies.
        accept(&[Match::Answering], "SYN-ACK of a connection that took another path"),
        accept(&from_below(FIRST_EPHEMERAL_PORT), from_server),
        accept(&[&from_below(FIRST_USER_PORT)[..], &[Match::DestPortIsNot(NFS_PORT)]].concat(), from_server),
    ]
}
