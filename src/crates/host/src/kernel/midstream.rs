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
/// The NFS server port. NFS clients connect to it from a privileged source port, so their packets must not be mistaken
/// for a server's replies.
const NFS_PORT: u16 = 2049;

/// Returns the rules that drop a server's segment if conntrack has not seen its connection before. Conntrack would take the
/// server for the client, and the real client's segments would then be exempt as replies.
pub(super) fn drop_first_seen_from_server() -> [Rule; 2] {
    [FIRST_USER_PORT, FIRST_EPHEMERAL_PORT].map(|port| {
        let from_server = [Match::SourcePortBelow(port), Match::DestPortFrom(port), Match::DestPortIsNot(NFS_PORT)];
        Rule {
            matches: [&[Match::Protocol(TCP), Match::FirstSeen, Match::NotOpening][..], &from_server].concat(),
            action: Action::Drop,
            comment: "fail closed: do not let a server revive a connection that bypasses the route".to_owned(),
        }
    })
}

/// Returns the nftables rule that marks a connection as captured again if conntrack first sees it midstream, in either
/// direction, and Arctic's TCP proxy has a socket for it.
pub(super) fn adopt(mask: MarkMask) -> Rule {
    let own = Match::SocketMark { value: mask.own(), mask: mask.bits() };
    let matches = [Match::FirstSeen, Match::NotOpening, Match::TransparentSocket, own];
    let action = Action::MarkConnection { value: mask.carried(), mask: mask.bits() };
    Rule::new(
        matches,
        action,
        "mark a connection as captured again if conntrack has lost it and the proxy still has its socket",
    )
}

/// Like [`adopt`], but also marks a connection that the proxy opens with a client's address as its source. The mark keeps the
/// server's segments from being routed to the real client, even if the server runs on this host or the socket has closed.
pub(super) fn adopt_outgoing(mask: MarkMask) -> Rule {
    let mut rule = adopt(mask);
    rule.matches.retain(|condition| *condition != Match::NotOpening);
    Rule {
        comment: "mark a connection of a transparent socket of the proxy that is new to conntrack".to_owned(),
        ..rule
    }
}

/// Returns the nftables rule that delivers packets to Arctic's TCP proxy if conntrack had lost their connection and the
/// `adopt` rule has marked it as captured again.
pub(super) fn deliver_adopted(mask: MarkMask) -> Rule {
    let matches = [Match::ConnectionMark { value: mask.carried(), mask: mask.bits() }, Match::NotOpening];
    Rule::new(
        matches,
        deliver_here(mask),
        "deliver to the proxy the packets of a captured connection that conntrack had lost",
    )
}

/// Returns the nftables rule that keeps sending locally generated packets of a captured connection to Arctic's TCP
/// proxy after the connection's route has been deleted.
pub(super) fn deliver_without_route(mask: MarkMask) -> Rule {
    let matches = [Match::NotOpening, Match::Captured { mask: mask.bits() }];
    Rule::new(
        matches,
        deliver_here(mask),
        "keep delivering a captured connection to the proxy after its route was deleted",
    )
}

/// Returns the nftables rule that drops captured TCP segments which conntrack considers invalid, so that the listener
/// of Arctic's TCP proxy does not respond with a reset. Such a segment may be a late retransmit on an uncaptured
/// connection, which a reset would end.
pub(super) fn drop_invalid(mask: MarkMask) -> Rule {
    let matches = [Match::Invalid, Match::MarkOfService { mask: mask.bits() }, Match::Protocol(TCP), Match::NotOpening];
    Rule::new(
        matches,
        Action::Drop,
        "discard captured segments that conntrack considers invalid, so that they cause no reset",
    )
}

fn deliver_here(mask: MarkMask) -> Action {
    Action::SetMark { value: mask.established(), mask: mask.bits() }
}

/// Returns the nftables rules that prevent the capture of replies, and of TCP segments whose connection was not
/// captured when it opened.
pub(super) fn uncaptured(mask: MarkMask) -> [Rule; 6] {
    let accept = |matches: &[Match], comment: &str| Rule {
        matches: [&[Match::Protocol(TCP)], matches].concat(),
        action: Action::Accept,
        comment: comment.to_owned(),
    };
    let from_below =
        |port| [Match::FirstSeen, Match::NotOpening, Match::SourcePortBelow(port), Match::DestPortFrom(port)];
    let from_server = "do not capture midstream segments whose ports suggest a reply from a server";
    [
        Rule::new([Match::Reply], Action::Accept, "do not capture replies on a connection that was not captured"),
        Rule::new(
            [Match::Untracked],
            Action::Accept,
            "do not capture packets that are exempt from connection tracking",
        ),
        // A new route must not cut a connection that has used plain routing so far.
        accept(
            &[Match::NotOpening, Match::Established, Match::NotCaptured { mask: mask.bits() }],
            "do not capture an established connection that began without being captured",
        ),
        // With asymmetric routing, only the replies of a connection pass this host. Conntrack does not track the
        // connection from its SYN-ACK, so only the ports show that the later segments are replies.
        accept(&[Match::Answering], "do not capture a SYN-ACK whose SYN took another path"),
        accept(&from_below(FIRST_EPHEMERAL_PORT), from_server),
        accept(&[&from_below(FIRST_USER_PORT)[..], &[Match::DestPortIsNot(NFS_PORT)]].concat(), from_server),
    ]
}
