//! nftables tables, chains and rules as plain data, which `os::nft` encodes and `classify` interprets.

use super::{Expression, Family, PeerSocket, sets};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

impl Table {
    /// Returns the names of the base chains in these hooks, and of all chains to which they lead.
    pub fn chains_reached_from(&self, hooks: &[Hook]) -> BTreeSet<String> {
        let mut unvisited = BTreeMap::new();
        unvisited.extend(self.chains.iter().map(|chain| (&chain.name, chain)));
        let hooked = self.chains.iter().filter(|chain| chain.base.is_some_and(|base| hooks.contains(&base.hook)));
        let mut pending = Vec::from_iter(hooked.map(|chain| &chain.name));

        let mut reached = BTreeSet::new();
        while let Some(name) = pending.pop() {
            let Some(chain) = unvisited.remove(name) else { continue };
            reached.insert(name.clone());
            for action in chain.rules.iter().flat_map(Rule::actions) {
                match action {
                    Action::Jump(next) | Action::Goto(next) => pending.push(next),
                    Action::JumpBy { map, .. } => pending.extend(self.jumps_of(map).iter().map(|jump| &jump.chain)),
                    _ => {}
                }
            }
        }
        reached
    }

    fn jumps_of(&self, map: &str) -> &[Jump] {
        match self.sets.iter().find(|set| set.name == map) {
            Some(Set { elements: Elements::Jumps { jumps, .. }, .. }) => jumps,
            _ => &[],
        }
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
    /// The same for an inline server, whose elements expire sooner.
    Lease,
    /// The nftables set of the destination address types that are never forwarded: local, broadcast and multicast.
    NotForwarded,
    /// The pairs of a protocol and a conntrack state that make a packet an ICMP error about a tracked connection.
    IcmpErrors,
    PeersV4(Vec<PeerSocket>),
    PeersV6(Vec<PeerSocket>),
    Interfaces(Vec<String>),
    /// Networks in ascending order, of which no two overlap.
    Networks(Family, Vec<IpNet>),
    /// The clients' connections that have recently passed the forward chains. Only [`Action::NoteJudged`] adds them.
    Judged(Family),
    /// A map from the aliases of remote clients to their real addresses, which only [`Action::LearnClient`] fills.
    Clients(Family),
    /// Forwarded flows, which only [`Action::NoteFlow`] adds.
    Flows {
        key: FlowKey,
        timeout: Duration,
    },
    /// The nftables set of the conntrack marks that captured connections have.
    Marks(Vec<u32>),
    /// The nftables set of destinations for which captured clients get their SYN-ACK immediately, without waiting for
    /// Arctic's TCP proxy to reach the destination (the SYN-ACK fast path). It is keyed by address, port and connection
    /// mark. An nftables rule adds the elements, and each lasts for `VOUCHED_FOR`.
    Vouched(Family),
    /// The sequence numbers of the SYN-ACKs that clients have recently been sent. Only [`Action::NoteReleased`] adds them.
    Released,
    /// Single addresses. With a timeout, each expires unless a rule renews it.
    Addresses {
        family: Family,
        addresses: Vec<IpAddr>,
        timeout: Duration,
    },
    /// Pairs of a source and a destination.
    Pairs(Family, Vec<(IpAddr, IpAddr)>),
    /// Connections, which only [`Action::NoteConnection`] adds. They never expire if the timeout is zero.
    Connections {
        family: Family,
        timeout: Duration,
    },
    /// A verdict map that jumps to chains of the same table. No two entries match the same packet.
    Jumps {
        key: Key,
        jumps: Vec<Jump>,
    },
}

/// Identifies flows by their client before source NAT and their server after destination NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowKey {
    pub family: Family,
    /// Whether the key also has the protocol and the server's port.
    pub has_port: bool,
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
    /// The hook of one interface, which [`Chain::ingress`] names.
    Ingress,
}

impl Hook {
    /// Every hook of the IP stack, in the order of the kernel's numbers.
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
            Self::Ingress => "ingress",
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
    const INGRESS_NAME_START: &str = "ingress_";

    /// Returns a chain that sees the packets of an interface before any flowtable does.
    pub fn ingress(interface: &str, rules: Vec<Rule>) -> Self {
        let name = format!("{}{interface}", Self::INGRESS_NAME_START);
        Self::base(&name, ChainKind::Filter, Hook::Ingress, i32::MIN + 1, rules)
    }

    pub fn ingress_interface(&self) -> Option<&str> {
        self.base.filter(|base| base.hook == Hook::Ingress).and(self.name.strip_prefix(Self::INGRESS_NAME_START))
    }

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

    pub fn actions(&self) -> &[Action] {
        match &self.action {
            Action::Sequence(actions) => actions,
            only => std::slice::from_ref(only),
        }
    }

    pub(super) fn needs(&self, expression: Expression) -> bool {
        let has_action = |is_wanted: fn(&Action) -> bool| self.actions().iter().any(is_wanted);
        match expression {
            Expression::Socket => {
                self.matches.iter().any(|m| matches!(m, Match::TransparentSocket | Match::SocketMark { .. }))
            }
            Expression::Tproxy => has_action(|action| matches!(action, Action::Tproxy(_))),
            Expression::Masquerade => has_action(|action| *action == Action::Masquerade),
            Expression::SourceNat => has_action(|action| {
                matches!(action, Action::KeepSource(_) | Action::TranslateTo(_) | Action::TranslateFrom(_))
            }),
        }
    }

    /// Returns the names of the sets and maps that the rule uses.
    pub(super) fn sets(&self) -> impl Iterator<Item = &str> {
        let read = self.matches.iter().filter_map(|condition| match condition {
            Match::SourceIn(_, set) | Match::DestIn(_, set) | Match::EnteredByAnyOf(set) => Some(set.as_str()),
            Match::FlowIn(_, set) | Match::FlowNotIn(_, set) => Some(set.as_str()),
            Match::EndsIn(_, set) | Match::ConnectionIn { set, .. } => Some(set.as_str()),
            Match::DestNotForwarded | Match::DestForwarded => Some(sets::NOT_FORWARDED),
            Match::IcmpError | Match::NoIcmpError => Some(sets::ICMP_ERRORS),
            Match::Captured { .. } | Match::NotCaptured { .. } => Some(sets::MARKS),
            Match::Alive | Match::NotAlive => Some(sets::LIVENESS),
            Match::PeerSocket(family) => Some(sets::peers(*family)),
            Match::Judged(family) => Some(sets::judged(*family)),
            Match::NotReleased => Some(sets::RELEASED),
            Match::NotVouched(family) => Some(sets::vouched(*family)),
            _ => None,
        });
        let of_actions = self.actions().iter().filter_map(|action| match action {
            Action::JumpBy { map, .. } => Some(map.as_str()),
            Action::NoteFlow(_, set) | Action::RenewDest(_, set) => Some(set.as_str()),
            Action::RenewSource(_, set) | Action::ForgetSource(_, set) => Some(set.as_str()),
            Action::NoteConnection(_, set) | Action::ForgetConnection(_, set) => Some(set.as_str()),
            Action::RenewLiveness => Some(sets::LIVENESS),
            Action::NoteJudged(family) => Some(sets::judged(*family)),
            Action::NoteReleased => Some(sets::RELEASED),
            Action::Vouch(family) => Some(sets::vouched(*family)),
            Action::LearnClient(family) | Action::SetSource(family, Origin::Announcement) => {
                Some(sets::clients(*family))
            }
            _ => None,
        });
        read.chain(of_actions)
    }
}

/// A conntrack label of Arctic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// The proxy or the IP tunnel carries the flow.
    Carried,
    /// The TCP connection is carried as packets.
    Packets,
    /// The flow's first packet takes plain routing as far as the last rule, which sees whether the host masquerades it.
    Trial,
    /// By plain routing, this server would masquerade the flow to the `ServerAddress` with this index.
    Masqueraded(u8),
}

impl Label {
    /// Returns the number that nft shows.
    pub const fn number(self) -> u8 {
        match self {
            Self::Carried => 96,
            Self::Packets => 97,
            Self::Trial => 99,
            Self::Masqueraded(index) => 112 + index,
        }
    }

    /// Returns the bitmap of all 128 labels in which only this one is set.
    pub const fn bitmap(self) -> [u8; 16] {
        (1u128 << self.number()).to_le_bytes()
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
    MarkIsNot {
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
    SourceLocal,
    /// The source lies in one of the networks of the named set.
    SourceIn(Family, String),
    DestIn(Family, String),
    /// The packet's flow is in the named set.
    FlowIn(FlowKey, String),
    FlowNotIn(FlowKey, String),
    /// The packet's source and destination are a pair of the named set.
    EndsIn(Family, String),
    /// The packet's addresses and ports are in the named set, or those of a reply to it.
    ConnectionIn {
        family: Family,
        set: String,
        is_reversed: bool,
    },
    /// The packet has this protocol, and these bytes at an offset from the start of that protocol's header.
    TransportBytes {
        protocol: u8,
        offset: u32,
        bytes: Vec<u8>,
    },
    /// The byte at this offset from the start of the UDP header has at least this value.
    UdpByteFrom {
        offset: u32,
        value: u8,
    },
    Dest(IpNet),
    SourcePort(u16),
    /// The user with this ID has created the packet's socket.
    SocketUser(u32),
    /// The packet has a socket. In prerouting, only a `tproxy` rule can have given it one.
    HasSocket,
    SourcePortBelow(u16),
    DestPort(u16),
    DestPortIsNot(u16),
    /// Matches a packet whose destination port is at least the given number.
    DestPortFrom(u16),
    /// Matches a packet whose destination port is at most the given number.
    DestPortTo(u16),
    /// Matches a packet whose destination is an address of this host, a broadcast address or a multicast address.
    DestNotForwarded,
    /// Matches a packet that `DestNotForwarded` does not match, which is a unicast packet for another host.
    DestForwarded,
    /// The packet goes to an API port or data port of a known peer, according to the nftables set for this address family.
    PeerSocket(Family),
    EnteredBy(String),
    /// The packet arrived on an interface of the named set.
    EnteredByAnyOf(String),
    EnteredByBridge,
    /// The packet arrived on an interface other than loopback.
    EnteredFromOutside,
    /// The packet has arrived on some interface. In postrouting, that excludes the host's own packets and bridged frames.
    Forwarded,
    NotEnteredBy(String),
    LeavesBy(String),
    NotLeavingBy(String),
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
    SourceTranslated,
    /// The first packet of the packet's connection came from this port.
    OpenedFromPort(u16),
    /// The number of packets that the connection has had in its original direction, including this one. It is 0 for a connection
    /// that is older than the first such rule, which turns on conntrack's accounting.
    OriginalPackets(RangeInclusive<u64>),
    /// The connection has had at most this many bytes in its original direction.
    OriginalBytesTo(u64),
    /// The IP packet has more bytes than this.
    LongerThan(u32),
    /// The IP packet has at most this many bytes.
    NoLongerThan(u32),
    /// The IP header says that this many bytes follow its fixed part. At ingress, the packet still ends with Ethernet's padding.
    Carries(Family, u16),
    /// The packet has this identification of IPv4, or this flow label of IPv6.
    Identified(Family, u16),
    NotIdentified(Family, u16),
    /// The name of the interface on which the packet has arrived begins with this text.
    EnteredByNameWith(&'static str),
    /// The TCP segment has the option with this number.
    TcpOption(u8),
    /// The packet's DSCP is not zero.
    HasDscp(Family),
    /// The TCP segment has the PSH flag.
    Pushed,
    /// A segment of this connection has recently reached [`Action::NoteJudged`].
    Judged(Family),
    Label(Label),
    NoLabel(Label),
    /// No earlier packet of the connection has passed this host.
    Unconfirmed,
    Confirmed,
    /// The packet is not an initial SYN, which has SYN set and ACK, RST and FIN clear.
    NotOpening,
    Opening,
    /// The packet is a SYN-ACK, which has SYN and ACK set and RST and FIN clear.
    Answering,
    /// Matches a SYN-ACK to a captured client that must wait for Arctic's TCP proxy, because the server that the client
    /// connects to is not on the SYN-ACK fast path (`Elements::Vouched`).
    NotVouched(Family),
    /// No SYN-ACK with this sequence number has recently reached [`Action::NoteReleased`].
    NotReleased,
    /// Matches a packet whose sending socket has the given priority (`SO_PRIORITY`).
    Priority(u32),
    PriorityIsNot(u32),
    /// The mark of the packet's connection is not in the set `marks`.
    NotCaptured {
        mask: u32,
    },
    /// The mark of the packet's connection is in the set `marks`, so Arctic carries that connection.
    Captured {
        mask: u32,
    },
    /// Matches a packet that the host's firewall has exempted from connection tracking. For such a packet every other
    /// conntrack match fails, even a negated one.
    Untracked,
    /// Conntrack cannot assign the packet to any connection.
    Invalid,
    /// Conntrack has seen both directions of the packet's connection.
    Established,
    /// The packet is new, related, invalid or untracked.
    NotEstablished,
    /// The packet is an ICMP error about a tracked connection, or belongs to an unanswered one that a conntrack helper expects.
    Related,
    /// The packet is an ICMP error about a tracked connection.
    IcmpError,
    NoIcmpError,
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

/// The action of an nftables rule. A verdict, NAT, and an action that is said to accept or drop the packet end the rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    /// Runs another chain of the table. If that returns or ends without a verdict, the next rule follows.
    Jump(String),
    /// Continues in another chain of the table, which takes the place of this one.
    Goto(String),
    Return,
    /// Several actions in their order, of which none is a sequence.
    Sequence(Vec<Action>),
    /// Resets the timeout of both liveness elements. The packet must be IPv4.
    RenewLiveness,
    /// Exempts the packet from connection tracking.
    Untrack,
    SetPriority(u32),
    /// Adds the packet to the table's counter with this name.
    Count(String),
    /// Adds the segment's addresses and ports to the set `sets::judged`.
    NoteJudged(Family),
    /// Adds the packet's flow to the named set. If that is full, it skips the rest of the rule.
    NoteFlow(FlowKey, String),
    /// Adds the packet's destination to the named set, or renews its element.
    RenewDest(Family, String),
    RenewSource(Family, String),
    ForgetSource(Family, String),
    /// Replaces the identification of IPv4, or the last 16 bits of the flow label of IPv6.
    Identify(Family, u16),
    /// Adds the packet's addresses and ports to the named set, or renews their element.
    NoteConnection(Family, String),
    ForgetConnection(Family, String),
    /// Gives the packet the addresses that its flow had before NAT. The packet must then be dropped.
    RestoreAddresses(Family),
    /// Does the same with the ports, and leaves the checksum wrong.
    RestorePorts,
    /// Gives the flow to conntrack's helper for TFTP, and continues with the next rule.
    FollowTftp,
    Label(Label),
    /// Applies destination NAT.
    TranslateTo(IpAddr),
    /// Applies source NAT.
    TranslateFrom(IpAddr),
    /// Sets the packet's fwmark to `mark & !mask | value`.
    Mark {
        value: u32,
        mask: u32,
    },
    /// Like `Mark`, and accepts the packet.
    SetMark {
        value: u32,
        mask: u32,
    },
    /// Sets the masked bits of the connection mark. For a packet without a tracked connection, it skips the rest of the rule.
    MarkConnection {
        value: u32,
        mask: u32,
    },
    /// Gives the packet to its transparent socket, or else to this listener. Without either, it skips the rest of the rule.
    Tproxy(SocketAddr),
    /// Gives the packet the address of its outgoing interface. If the rule's [`Match::Source`] names a network within
    /// `onward_network`, the packet also gets a random port.
    Masquerade,
    /// Applies source NAT that maps the packet's source address to itself, which prevents later NAT rules from masquerading it.
    KeepSource(Family),
    /// Passes a copy of the packet, with its connection mark, to the process that listens on this nflog group, and
    /// drops the original.
    HandOver {
        group: u16,
    },
    /// Passes a copy of the packet to the process that listens on this nflog group.
    Report {
        group: u16,
    },
    /// Notes in the map `sets::clients` that the packet's destination is the alias of its source, and drops the packet.
    LearnClient(Family),
    /// Replaces the packet's source without NAT, so that conntrack does not notice, and accepts the packet.
    SetSource(Family, Origin),
    /// Replaces the packet's destination with the source of its connection's first packet, and accepts the packet.
    ReturnToOpener(Family),
    /// Adds the source of a SYN-ACK to the nftables set `Elements::Vouched`, so that the kernel sends later SYN-ACKs
    /// for that destination without waiting for Arctic's TCP proxy.
    Vouch(Family),
    /// Adds the sequence number of a SYN-ACK to the set [`Elements::Released`], without renewing an element.
    NoteReleased,
    /// Jumps to the chain that an nftables verdict map lists for the packet. If there is none, or that chain ends
    /// without a verdict, the packet continues with the next rule.
    JumpBy {
        map: String,
        key: Key,
    },
}

impl Action {
    pub(super) fn goto(chain: &str) -> Self {
        Self::Goto(chain.to_owned())
    }
}
