//! nftables tables, chains and rules as plain data, which `os::nft` encodes and `classify` interprets.

use super::{Family, PeerSocket};
use ipnet::IpNet;
use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

impl Table {
    /// Puts rules at the beginning of a chain, if the table has that chain.
    pub(crate) fn prepend(&mut self, chain: &str, rules: impl IntoIterator<Item = Rule>) {
        if let Some(chain) = self.chains.iter_mut().find(|found| found.name == chain) {
            chain.rules.splice(..0, rules);
        }
    }

    /// Moves each run of rules that begin with the same rare condition from a base chain into a chain of its own. Most packets
    /// then fail that condition once instead of once for each rule, and all get the same verdict as before.
    pub(crate) fn group_rare_rules(&mut self) {
        let condition = |rule: &Rule| match rule.matches.first() {
            Some(first @ (Match::EnteredBy(_) | Match::LeavesBy(_) | Match::Answering)) => Some(first.clone()),
            _ => None,
        };
        let mut groups = vec![];
        for chain in self.chains.iter_mut().filter(|chain| chain.base.is_some_and(|base| base.kind != ChainKind::Nat)) {
            let rules = std::mem::take(&mut chain.rules);
            for run in rules.chunk_by(|a, b| condition(a).is_some() && condition(a) == condition(b)) {
                let Some(shared) = condition(&run[0]).filter(|_| run.len() > 1) else {
                    chain.rules.extend_from_slice(run);
                    continue;
                };
                let name = format!("{}_part{}", chain.name, chain.rules.len() + 1);
                chain.rules.push(Rule::new([shared], Action::Jump(name.clone()), "apply the rules for such packets"));
                groups.push(Chain::regular(&name, run.to_vec()));
            }
        }
        self.chains.extend(groups);
    }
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
    /// The liveness set, which tells the rules that the agent is running. It has one element per address family, which
    /// expires `LIVENESS_TIMEOUT` after its last refresh.
    Liveness,
    /// The nftables set of the destination address types that are never forwarded: local, broadcast and multicast.
    NotForwarded,
    PeersV4(Vec<PeerSocket>),
    PeersV6(Vec<PeerSocket>),
    Ports(Vec<u16>),
    /// The nftables set of the conntrack marks that captured connections have.
    Marks(Vec<u32>),
    /// The nftables set of destinations for which captured clients get their SYN-ACK immediately, without waiting for
    /// Arctic's TCP proxy to reach the destination (the SYN-ACK fast path). It is keyed by address, port and connection
    /// mark. An nftables rule adds the elements, and each lasts for `VOUCHED_FOR`.
    Vouched(Family),
    /// A verdict map that jumps to chains of the same table. No two entries match the same packet.
    Jumps {
        key: Key,
        jumps: Vec<Jump>,
    },
}

/// The part of a packet that is looked up in an nftables verdict map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// The interface on which the packet arrived.
    Interface,
    /// A key of an nftables map: the packet's source address, truncated to the prefix length that all networks in the map share.
    Source(Family, u8),
    Dest(Family, u8),
    SourceAndDest(Family),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jump {
    pub covers: Covers,
    pub chain: String,
    /// The nftables comment of this map entry, which names its service and route. It is `None` if the entry does not
    /// represent a route.
    pub comment: Option<String>,
}

/// The key of one entry in an nftables verdict map: an interface name, a network, or a pair of networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Covers {
    Interface(String),
    Net(IpNet),
    Nets(IpNet, IpNet),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    Filter,
    /// An nftables chain of type `route`, which makes the kernel route a packet again if the chain changes its fwmark.
    Route,
    Nat,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

impl Hook {
    /// Every hook, in the order of the kernel's numbers.
    pub const ALL: [Self; 5] = [Self::Prerouting, Self::Input, Self::Forward, Self::Output, Self::Postrouting];
}

impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Forward => "forward",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    /// The chain's hook, or `None` if packets reach the chain only by jumps.
    pub base: Option<Base>,
    pub rules: Vec<Rule>,
}

/// The type, hook and priority of a base chain. Its policy is to accept.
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

    pub(crate) fn regular(name: &str, rules: Vec<Rule>) -> Self {
        Self { name: name.to_owned(), base: None, rules }
    }
}

/// An nftables rule, which applies its action if all matches succeed. The matches are evaluated in order.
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
    /// The packet's fwmark satisfies `mark & mask == value`.
    Mark {
        value: u32,
        mask: u32,
    },
    /// The mark of the packet's socket satisfies `mark & mask == value`. The rules of other software cannot overwrite this mark.
    SocketMark {
        value: u32,
        mask: u32,
    },
    /// The mark of the packet's connection satisfies `mark & mask == value`.
    ConnectionMark {
        value: u32,
        mask: u32,
    },
    ConnectionMarkIsNot {
        value: u32,
        mask: u32,
    },
    Source(IpNet),
    /// Matches a packet whose source address is outside the given network, but of the same address family.
    SourceOutside(IpNet),
    /// The source is not an address of this host, as in the packets that the proxy sends for a server or a client.
    SourceNotLocal,
    Dest(IpNet),
    SourcePort(u16),
    /// The user with this ID has created the packet's socket.
    SocketUser(u32),
    SourcePortBelow(u16),
    DestPort(u16),
    DestPortIsNot(u16),
    /// Matches a packet whose destination port is at least the given number.
    DestPortFrom(u16),
    /// Matches a packet whose destination port is at most the given number.
    DestPortTo(u16),
    /// Matches a packet whose destination port is in the named nftables set of the rule's table.
    DestPortIn(&'static str),
    /// Matches a packet whose destination is an address of this host, a broadcast address or a multicast address.
    DestNotForwarded,
    /// Matches a packet that `DestNotForwarded` does not match, which is a unicast packet for another host.
    DestForwarded,
    /// The packet goes to an API port or data port of a known peer, according to the nftables set for this address family.
    PeerSocket(Family),
    EnteredBy(String),
    EnteredByBridge,
    /// The packet arrived on an interface other than loopback.
    EnteredFromOutside,
    LeavesBy(String),
    LeavesByBridge,
    /// The packet is ICMPv6 neighbour or router discovery (RFC 4861).
    NeighbourDiscovery,
    /// The packet travels in the reply direction of its connection.
    Reply,
    /// The packet travels in the direction of its connection's first packet.
    Original,
    /// The first packet of the packet's connection came from this network, according to conntrack.
    OpenedFrom(IpNet),
    /// Destination NAT applies to the packet's connection.
    DestTranslated,
    /// The first packet of the packet's connection came from this port.
    OpenedFromPort(u16),
    /// The number of packets that the connection has had in its original direction, including this one. It is 0 for a connection
    /// that is older than the first such rule, which turns on conntrack's accounting.
    OriginalPackets(RangeInclusive<u64>),
    /// The connection has had at most this many bytes in its original direction.
    OriginalBytesTo(u64),
    /// The IP packet has more bytes than this.
    LongerThan(u32),
    /// The TCP segment has the PSH flag.
    Pushed,
    /// No segment of this connection has recently reached [`Action::NoteJudged`].
    NotJudged(Family),
    /// The opposite of `NotJudged`, for a segment of that address family.
    Judged(Family),
    /// The packet's connection has the conntrack label of TCP that is carried as packets.
    Labelled,
    /// The packet's connection has the conntrack label of a client on this host that is connected to the proxy.
    OfLocalClient,
    /// No earlier packet of the connection has passed this host.
    Unconfirmed,
    /// The packet is not an initial SYN, which has SYN set and ACK, RST and FIN clear.
    NotOpening,
    /// The TCP segment lacks the SYN flag.
    NoSyn,
    /// The packet is a SYN-ACK, which has SYN and ACK set and RST and FIN clear.
    Answering,
    /// Matches a SYN-ACK to a captured client that must wait for Arctic's TCP proxy, because the server that the client
    /// connects to is not on the SYN-ACK fast path (`Elements::Vouched`).
    NotVouched(Family),
    /// Matches a packet whose sending socket has the given priority (`SO_PRIORITY`).
    Priority(u32),
    /// Matches a packet whose connection was not captured when it was opened, which shows in a conntrack mark that
    /// identifies no service.
    NotCaptured {
        mask: u32,
    },
    /// The packet's connection was captured when it was opened.
    Captured {
        mask: u32,
    },
    /// Matches a packet that the host's firewall has exempted from connection tracking. For such a packet every other
    /// conntrack match fails, even a negated one.
    Untracked,
    /// Conntrack cannot assign the packet to any connection.
    Invalid,
    /// Matches a packet whose fwmark identifies it as captured TCP of any service.
    MarkOfService {
        mask: u32,
    },
    /// Conntrack has seen both directions of the packet's connection.
    Established,
    /// The packet is an ICMP error about a tracked connection, or opens one that a conntrack helper expects.
    Related,
    /// Matches a packet that may be the first that conntrack sees of its connection. Either conntrack has seen no reply
    /// on the connection, or it considers the packet invalid.
    FirstSeen,
    /// The packet belongs to an established transparent socket.
    TransparentSocket,
    /// Matches while the nftables liveness element exists. The agent keeps refreshing that element while it runs.
    Alive,
    /// The nftables liveness element has expired, which means that the agent is no longer running.
    NotAlive,
}

/// Where a rule finds the source address that it writes into a packet from the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The packet is a SYN with which the agent tests the host's firewall, and carries the client's address in a TCP option.
    Probe,
    /// The address is in the map that [`Action::LearnClient`] fills. If the map lacks the packet's source, the next rule runs.
    Announcement,
    /// The source of the connection's first packet.
    Connection,
}

/// The action of an nftables rule. Every action ends the chain, except `MarkConnection`, `Untrack`, `SetPriority`, `Count`,
/// `NoteJudged` and the jumps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    /// Runs another chain of the table. If that returns or ends without a verdict, the next rule follows.
    Jump(String),
    Return,
    /// Exempts the packet from connection tracking.
    Untrack,
    SetPriority(u32),
    /// Adds the packet to the table's counter with this name.
    Count(String),
    /// Adds the segment's addresses and ports to the set `sets::judged`.
    NoteJudged(Family),
    /// Gives the flow to conntrack's helper for TFTP, and continues with the next rule.
    FollowTftp,
    /// Gives the connection the label that [`Match::Labelled`] tests, and continues with the next rule.
    Label,
    /// Like `Label`, for [`Match::OfLocalClient`].
    LabelLocalClient,
    /// Applies destination NAT.
    TranslateTo(IpAddr),
    /// Like `Intercept`, for a packet that has no tracked connection.
    Redirect {
        to: SocketAddr,
        value: u32,
        mask: u32,
    },
    /// Sets the packet's fwmark to `mark & !mask | value`.
    SetMark {
        value: u32,
        mask: u32,
    },
    /// Sets the masked bits of both the fwmark and the connection mark, so that the connection's later packets can be
    /// distinguished from uncaptured packets.
    Capture {
        value: u32,
        mask: u32,
    },
    /// Sets the masked bits of only the connection mark, and continues with the next rule.
    MarkConnection {
        value: u32,
        mask: u32,
    },
    /// Redirects the packet to the transparent listener of Arctic's TCP proxy with TProxy, and then sets its fwmark and
    /// connection mark. If nothing is listening, the packet is not marked and continues with the next rule.
    Intercept {
        to: SocketAddr,
        value: u32,
        mask: u32,
    },
    /// Gives the packet a source address of this host. An input chain has no outgoing interface to take it from, and uses the
    /// packet's destination unless that is a broadcast or anycast address. There the rule must have a [`Match::Source`]. The
    /// source port is randomized in an input chain, and also if that match names a network within `onward_network`.
    Masquerade,
    /// Applies source NAT that maps the packet's source address to itself, which prevents later NAT rules from masquerading it.
    KeepSource(Family),
    /// Passes a copy of the packet, with its connection mark, to the process that listens on this nflog group, and
    /// drops the original. Arctic uses this to hold back SYN-ACKs.
    HandOver {
        group: u16,
    },
    /// Passes a copy of the packet to the process that listens on this nflog group, and drops the original.
    Report {
        group: u16,
    },
    /// Notes in the map `sets::clients` that the packet's destination is the alias of its source, and drops the packet.
    LearnClient(Family),
    /// Replaces the packet's source without NAT, so that conntrack does not notice.
    SetSource(Family, Origin),
    /// Replaces the packet's destination with the source of its connection's first packet.
    ReturnToOpener(Family),
    /// Adds the source of a SYN-ACK to the nftables set `Elements::Vouched`, so that the kernel sends later SYN-ACKs
    /// for that destination without waiting for Arctic's TCP proxy.
    Vouch(Family),
    /// Jumps to the chain that an nftables verdict map lists for the packet. If there is none, or that chain ends
    /// without a verdict, the packet continues with the next rule.
    JumpBy {
        map: String,
        key: Key,
    },
}
