//! Tables, chains and rules as values: what `os::nft` encodes and `classify` interprets.

use super::{Family, PeerSocket};
use ipnet::IpNet;
use std::net::SocketAddr;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub name: String,
    pub elements: Elements,
}

impl Set {
    pub fn new(name: &str, elements: Elements) -> Self {
        Self { name: name.to_owned(), elements }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Elements {
    /// Both address families, each expiring `LIVENESS_TIMEOUT` after it was fed.
    Liveness,
    /// Kinds of destination that are never forwarded: local, broadcast, multicast.
    NotForwarded,
    PeersV4(Vec<PeerSocket>),
    PeersV6(Vec<PeerSocket>),
    Ports(Vec<u16>),
    /// Marks of captured connections.
    Marks(Vec<u32>),
    /// Destinations for which the kernel answers by itself: address, port and the mark of the connection. Packets put them in,
    /// each for `VOUCHED_FOR`.
    Vouched(Family),
    /// A map to chains of the same table. No two jumps cover one packet.
    Jumps {
        key: Key,
        jumps: Vec<Jump>,
    },
}

/// What of a packet a map is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// The link by which it entered.
    Interface,
    /// So many leading bits of the address; the networks of the map have that length.
    Source(Family, u8),
    Dest(Family, u8),
    SourceAndDest(Family),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jump {
    pub covers: Covers,
    pub chain: String,
    /// Of the route that the jump stands for, if it is one.
    pub comment: Option<String>,
}

/// The packets of a jump, in terms of its map's key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Covers {
    Interface(String),
    Net(IpNet),
    Nets(IpNet, IpNet),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    Filter,
    /// A changed mark routes the packet again.
    Route,
    Nat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Output,
    Postrouting,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    /// None: packets come by jumps only.
    pub base: Option<Base>,
    pub rules: Vec<Rule>,
}

/// Where a chain sees packets by itself; its policy is to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    pub kind: ChainKind,
    pub hook: Hook,
    pub priority: i32,
}

impl Chain {
    pub(crate) fn base(name: &str, kind: ChainKind, hook: Hook, priority: i32, rules: Vec<Rule>) -> Self {
        Self { name: name.to_owned(), base: Some(Base { kind, hook, priority }), rules }
    }
}

/// Applies its action when all matches hold, tried in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
    pub comment: String,
}

impl Rule {
    pub fn new<const N: usize>(matches: [Match; N], action: Action, comment: &str) -> Self {
        Self { matches: matches.into(), action, comment: comment.to_owned() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Match {
    Family(Family),
    Protocol(u8),
    ProtocolIsNot(u8),
    /// `mark & mask == value`
    Mark {
        value: u32,
        mask: u32,
    },
    /// The same for the mark of the packet's socket, which rules of other software cannot overwrite.
    SocketMark {
        value: u32,
        mask: u32,
    },
    /// The same for the mark of the packet's connection.
    ConnectionMark {
        value: u32,
        mask: u32,
    },
    ConnectionMarkIsNot {
        value: u32,
        mask: u32,
    },
    Source(IpNet),
    /// The source is of the network's family, but not in the network.
    SourceOutside(IpNet),
    Dest(IpNet),
    SourcePortBelow(u16),
    DestPort(u16),
    DestPortIsNot(u16),
    /// The destination port is this one or higher.
    DestPortFrom(u16),
    /// The destination port is in a set of this table.
    DestPortIn(&'static str),
    /// The destination is local to the host, broadcast or multicast.
    DestNotForwarded,
    /// Destination, protocol and port are in the peer set of this family.
    PeerSocket(Family),
    EnteredBy(String),
    EnteredByBridge,
    /// Not by loopback.
    EnteredFromOutside,
    LeavesBy(String),
    /// ICMPv6 by which neighbours on a link find each other and their routers (RFC 4861).
    NeighbourDiscovery,
    /// In reply direction of its connection.
    Reply,
    /// Not the packet that opens a TCP connection: SYN without ACK, RST, FIN.
    NotOpening,
    /// Answers the packet that opens a TCP connection: SYN and ACK without RST, FIN.
    Answering,
    /// Of an answer: its sender is not in `Elements::Vouched`.
    NotVouched(Family),
    /// That of the socket which sent it.
    Priority(u32),
    /// Of a connection whose mark, as far as it is ours, is of no service: it was not captured when it was opened.
    NotCaptured {
        mask: u32,
    },
    /// Of a connection that was captured when it was opened.
    Captured {
        mask: u32,
    },
    /// The host's rules exempt the packet from connection tracking. Matches that ask about its connection fail then, and
    /// so do their negations.
    Untracked,
    /// Conntrack cannot fit the packet into any connection.
    Invalid,
    /// The packet has the mark of some service.
    MarkOfService {
        mask: u32,
    },
    /// Conntrack has seen both directions of the packet's connection.
    Established,
    /// Conntrack has seen no reply on the packet's connection, or cannot fit the packet into any connection.
    FirstSeen,
    /// Belongs to an established transparent socket.
    TransparentSocket,
    /// The liveness element exists.
    Alive,
    /// It has expired.
    NotAlive,
}

/// Each action ends the chain, except `MarkConnection` and `JumpBy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    /// `mark = mark & !mask | value`
    SetMark {
        value: u32,
        mask: u32,
    },
    /// The same for packet and connection, so that later packets of the connection are told from uncaptured ones.
    Capture {
        value: u32,
        mask: u32,
    },
    /// The same for the connection alone. The next rule is tried.
    MarkConnection {
        value: u32,
        mask: u32,
    },
    /// Gives the packet to the transparent listener, then does as `Capture`. Without a listener the rule ends before the
    /// mark and the next rule is tried.
    Intercept {
        to: SocketAddr,
        value: u32,
        mask: u32,
    },
    Masquerade,
    /// Leaves the source as it is, and takes that decision from later chains.
    KeepSource(Family),
    /// Gives the packet, with the mark of its connection, to who listens to the log group, and to nobody else.
    HandOver {
        group: u16,
    },
    /// Puts the sender of an answer into `Elements::Vouched`.
    Vouch(Family),
    /// Runs the chain that the map has for the packet. Where there is none, or it comes to its end, the next rule is tried.
    JumpBy {
        map: String,
        key: Key,
    },
}
