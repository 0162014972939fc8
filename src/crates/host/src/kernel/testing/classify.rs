//! An interpreter that evaluates the nftables tables for one packet, for the fake kernel and for tests.

use crate::kernel::{
    Action, Chain, Covers, Elements, Family, HostView, Jump, Key, LOOPBACK, Match, NEIGHBOUR_DISCOVERY, Rule,
    TABLE_TCP, TABLE_TUNNEL, Table,
};
use arctic_core::wire::ip::{ICMP_V6, TCP};
use std::net::IpAddr;

/// How a packet reaches the nftables tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arrival {
    /// The packet arrived on an interface, to be forwarded or delivered.
    Entered { interface: String },
    /// The packet was sent by a socket of this host.
    Local,
}

/// The attributes of a test packet that Arctic's nftables rules examine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    pub arrival: Arrival,
    pub source: IpAddr,
    pub dest: IpAddr,
    pub protocol: u8,
    pub dest_port: u16,
    pub mark: u32,
    /// Whether the packet travels in the reply direction of its connection.
    pub reply: bool,
    /// Whether the packet is an initial SYN, with ACK, RST and FIN clear.
    pub opening: bool,
    /// The mark of the packet's connection, or `None` if conntrack does not track the packet.
    pub connection_mark: Option<u32>,
    /// Whether the packet belongs to an established transparent socket.
    pub transparent_socket: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The verdict that a test packet was captured, with the comment of the matching nftables rule and the fwmark that
    /// it set.
    Captured {
        mark: u32,
        comment: String,
    },
    /// The packet is delivered to its transparent socket.
    Diverted,
    /// The verdict that a test packet is exempt from capture, with the comment of the nftables rule that accepted it.
    Excluded(String),
    Dropped,
    /// The verdict that no nftables rule matched a test packet.
    Plain,
}

/// Returns what Arctic's nftables tables do with a test packet. A packet from the network is evaluated in the
/// prerouting chains and a locally generated packet in the output chains. A packet that is not captured is then checked
/// against the fail-closed chains.
pub fn classify(tables: &[Table], packet: &Packet, host: &HostView) -> Verdict {
    let hook = match packet.arrival {
        Arrival::Entered { .. } => "prerouting",
        Arrival::Local => "output",
    };
    let run = |name| {
        let table = tables.iter().find(|t| t.name == name)?;
        Some(run_chain(table, chain(table, hook)?, packet, host, None).unwrap_or(Verdict::Plain))
    };
    let verdict = match run(TABLE_TCP) {
        Some(Verdict::Captured { mark, comment }) => Verdict::Captured { mark, comment },
        Some(first @ (Verdict::Dropped | Verdict::Diverted)) if packet.protocol == TCP => first,
        first if packet.protocol == TCP => match run(TABLE_TUNNEL) {
            Some(Verdict::Captured { mark, comment }) => Verdict::Captured { mark: forwarded(tables, mark), comment },
            Some(second @ (Verdict::Plain | Verdict::Dropped)) => second,
            _ => first.unwrap_or(Verdict::Plain),
        },
        _ => run(TABLE_TUNNEL).unwrap_or(Verdict::Plain),
    };
    let guard = |table: &Table| run_chain(table, chain(table, "guard")?, packet, host, None);
    let leaves = matches!(verdict, Verdict::Plain | Verdict::Excluded(_));
    if leaves && tables.iter().any(|table| guard(table) == Some(Verdict::Dropped)) { Verdict::Dropped } else { verdict }
}

/// Returns the fwmark with which a TCP segment enters the tunnel's device.
fn forwarded(tables: &[Table], mark: u32) -> u32 {
    match tables.iter().find_map(|table| chain(table, "judged")?.rules.last()) {
        Some(Rule { action: Action::SetMark { value, mask }, .. }) => mark & !mask | value,
        _ => mark,
    }
}

fn chain<'a>(table: &'a Table, name: &str) -> Option<&'a Chain> {
    table.chains.iter().find(|c| c.name == name)
}

/// Returns the entry of a map that matches the packet.
fn jump<'a>(table: &'a Table, map: &str, packet: &Packet) -> Option<&'a Jump> {
    table.sets.iter().filter(|set| set.name == map).find_map(|set| match &set.elements {
        Elements::Jumps { key, jumps } => jumps.iter().find(|jump| covers(*key, &jump.covers, packet)),
        _ => None,
    })
}

fn covers(key: Key, covers: &Covers, packet: &Packet) -> bool {
    match (key, covers) {
        (Key::Interface, Covers::Interface(name)) => {
            matches!(&packet.arrival, Arrival::Entered { interface } if interface == name)
        }
        (Key::Source(..), Covers::Net(net)) => net.contains(&packet.source),
        (Key::Dest(..), Covers::Net(net)) => net.contains(&packet.dest),
        (Key::SourceAndDest(_), Covers::Nets(source, dest)) => {
            source.contains(&packet.source) && dest.contains(&packet.dest)
        }
        _ => false,
    }
}

/// Evaluates an nftables chain for a test packet, and returns `None` if the packet reaches its end. `route` is the
/// comment of the map entry that jumped to the chain.
fn run_chain(table: &Table, chain: &Chain, packet: &Packet, host: &HostView, route: Option<&str>) -> Option<Verdict> {
    let matching = chain.rules.iter().filter(|rule| rule.matches.iter().all(|m| holds(table, m, packet, host)));
    matching
        .take_while(|rule| rule.action != Action::Return)
        .find_map(|rule| run_rule(table, rule, packet, host, route))
}

fn run_rule(table: &Table, rule: &Rule, packet: &Packet, host: &HostView, route: Option<&str>) -> Option<Verdict> {
    let comment = || route.unwrap_or(&rule.comment).to_owned();
    let captured = |value, mask: u32| Verdict::Captured { mark: packet.mark & !mask | value, comment: comment() };
    match &rule.action {
        Action::Accept
        | Action::TranslateTo(_)
        | Action::Masquerade
        | Action::KeepSource(_)
        | Action::Vouch(_)
        | Action::SetSource(..)
        | Action::ReturnToOpener(_) => Some(Verdict::Excluded(rule.comment.clone())),
        Action::MarkConnection { .. }
        | Action::FollowTftp
        | Action::Label
        | Action::LabelLocalClient
        | Action::Untrack
        | Action::SetPriority(_)
        | Action::Count(_)
        | Action::NoteJudged(_)
        | Action::Return => None,
        Action::Jump(name) => run_chain(table, chain(table, name)?, packet, host, route),
        Action::Drop | Action::HandOver { .. } | Action::Report { .. } | Action::LearnClient(_) => {
            Some(Verdict::Dropped)
        }
        Action::SetMark { .. } if rule.matches.contains(&Match::TransparentSocket) => Some(Verdict::Diverted),
        Action::SetMark { value, mask } | Action::Capture { value, mask } => Some(captured(*value, *mask)),
        Action::Intercept { to, value, mask } | Action::Redirect { to, value, mask } => {
            let listening = if to.is_ipv4() { host.listener_v4 } else { host.listener_v6 };
            listening.then(|| captured(*value, *mask))
        }
        Action::JumpBy { map, .. } => {
            let jump = jump(table, map, packet)?;
            run_chain(table, chain(table, &jump.chain)?, packet, host, jump.comment.as_deref().or(route))
        }
    }
}

fn captured(table: &Table, mark: u32) -> bool {
    table.sets.iter().any(|set| matches!(&set.elements, Elements::Marks(marks) if marks.contains(&mark)))
}

fn holds(table: &Table, m: &Match, packet: &Packet, host: &HostView) -> bool {
    use Elements::{PeersV4, PeersV6, Ports};
    match m {
        Match::Family(family) => Family::of(packet.dest) == *family,
        Match::Protocol(p) => packet.protocol == *p,
        Match::ProtocolIsNot(p) => packet.protocol != *p,
        Match::Mark { value, mask } => packet.mark & mask == *value,
        Match::Source(net) => net.contains(&packet.source),
        Match::SourceOutside(net) => net.addr().is_ipv4() == packet.source.is_ipv4() && !net.contains(&packet.source),
        Match::ConnectionMark { value, mask } => packet.connection_mark.is_some_and(|mark| mark & mask == *value),
        Match::ConnectionMarkIsNot { value, mask } => packet.connection_mark.is_some_and(|mark| mark & mask != *value),
        Match::SocketMark { value, mask } => packet.arrival == Arrival::Local && packet.mark & mask == *value,
        // These packets come from clients, and conntrack has followed their connections from the start.
        Match::SourcePortBelow(_) | Match::Invalid | Match::Related => false,
        // These match only a probe, or the few later segments that pass the forward chains.
        Match::DestTranslated
        | Match::SourcePort(_)
        | Match::SocketUser(_)
        | Match::OpenedFromPort(_)
        | Match::NotJudged(_) => false,
        Match::Judged(_) => false,
        Match::OriginalPackets(_) | Match::OriginalBytesTo(_) | Match::LongerThan(_) | Match::Pushed => false,
        Match::MarkOfService { mask } => captured(table, packet.mark & mask),
        Match::FirstSeen => packet.connection_mark.is_some() && packet.opening,
        Match::Established => packet.connection_mark.is_some() && !packet.opening,
        Match::DestPortIsNot(port) => packet.dest_port != *port,
        Match::DestPortFrom(port) => packet.dest_port >= *port,
        Match::DestPortTo(port) => packet.dest_port <= *port,
        Match::SourceNotLocal => !host.not_forwarded.contains(&packet.source),
        Match::Dest(net) => net.contains(&packet.dest),
        Match::DestPort(port) => packet.dest_port == *port,
        Match::DestPortIn(name) => table
            .sets
            .iter()
            .any(|set| set.name == *name && matches!(&set.elements, Ports(ports) if ports.contains(&packet.dest_port))),
        Match::DestNotForwarded => packet.dest.is_multicast() || host.not_forwarded.contains(&packet.dest),
        Match::PeerSocket(family) => table.sets.iter().any(|set| match (&set.elements, family) {
            (PeersV4(peers), Family::V4) | (PeersV6(peers), Family::V6) => {
                peers.iter().any(|p| p.ip == packet.dest && p.protocol == packet.protocol && p.port == packet.dest_port)
            }
            _ => false,
        }),
        Match::EnteredBy(name) => matches!(&packet.arrival, Arrival::Entered { interface } if interface == name),
        Match::EnteredByBridge => {
            matches!(&packet.arrival, Arrival::Entered { interface } if host.bridges.contains(interface))
        }
        Match::EnteredFromOutside => {
            matches!(&packet.arrival, Arrival::Entered { interface } if interface != LOOPBACK)
        }
        // The output interface is known only after routing.
        Match::LeavesBy(_) | Match::LeavesByBridge => false,
        // The ICMPv6 type is stored in place of the destination port.
        Match::NeighbourDiscovery => packet.protocol == ICMP_V6 && NEIGHBOUR_DISCOVERY.contains(&packet.dest_port),
        // The chains that set the label are not evaluated.
        Match::Labelled | Match::OfLocalClient => false,
        Match::Reply => packet.reply,
        Match::Original => !packet.reply,
        Match::OpenedFrom(net) => net.contains(if packet.reply { &packet.dest } else { &packet.source }),
        Match::Unconfirmed => packet.connection_mark.is_some() && packet.opening,
        Match::DestForwarded => !holds(table, &Match::DestNotForwarded, packet, host),
        Match::NotOpening | Match::NoSyn => !packet.opening,
        // These match only the listeners' SYN-ACKs, which come neither from a client nor from a local program.
        Match::Answering | Match::NotVouched(_) | Match::Priority(_) => false,
        Match::Captured { mask } => packet.connection_mark.is_some_and(|mark| captured(table, mark & mask)),
        Match::NotCaptured { mask } => packet.connection_mark.is_some_and(|mark| !captured(table, mark & mask)),
        Match::Untracked => packet.connection_mark.is_none(),
        Match::TransparentSocket => packet.transparent_socket,
        Match::Alive => host.alive,
        Match::NotAlive => !host.alive,
    }
}
