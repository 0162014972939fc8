//! An interpreter that follows one packet through the nftables tables, for the fake kernel and for tests.

use crate::kernel::{
    Action, Chain, ChainKind, Covers, Elements, Family, Hook, HostView, Jump, Key, LOOPBACK, Label, MarkMask, Match,
    NEIGHBOUR_DISCOVERY, Rule, Table, sets,
};
use arctic_core::wire::ip::{ICMP_V6, TCP};
use std::net::IpAddr;

const DEVICE: &str = "arctic-tun0";
const UPLINK: &str = "uplink";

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
    /// The packet belongs to a captured connection, and is delivered to the proxy.
    Diverted,
    /// The verdict that a test packet is exempt from capture, with the comment of the nftables rule that accepted it.
    Excluded(String),
    Dropped,
    /// The verdict that no nftables rule matched a test packet.
    Plain,
}

/// What has happened to a packet on its way through a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Journey {
    pub verdict: Verdict,
    /// Whether the packet has left by plain routing.
    pub is_in_clear: bool,
    pub rules_passed: usize,
}

/// What other programs do to a packet, and what its connection has seen before.
#[derive(Debug, Clone, Default)]
pub struct Circumstances {
    pub labels: Vec<Label>,
    /// A firewall overwrites both marks with this value in every hook.
    pub overwritten_mark: Option<u32>,
    pub lacks_policy_rules: bool,
}

/// Returns what Arctic's nftables tables do with a test packet on an undisturbed host.
pub fn classify(tables: &[Table], packet: &Packet, host: &HostView) -> Verdict {
    follow(tables, packet, host, &Circumstances::default()).verdict
}

/// Leads a packet through the base chains of each hook, and routes it by its fwmark as Arctic's policy rules do.
pub fn follow(tables: &[Table], packet: &Packet, host: &HostView, circumstances: &Circumstances) -> Journey {
    let mut walk = Walk {
        tables,
        host,
        original: packet,
        circumstances,
        mark: packet.mark,
        connection_mark: packet.connection_mark,
        labels: circumstances.labels.clone(),
        priority: 0,
        leaves_by: None,
        mask: MarkMask::default(),
        route: None,
        exclusion: None,
        rules_passed: 0,
    };

    let is_local = packet.arrival == Arrival::Local;
    let mut passes = walk.pass(if is_local { Hook::Output } else { Hook::Prerouting });
    // A route chooses TCP before the rules know whether this kernel can carry it.
    let verdict = match walk.verdict() {
        Verdict::Captured { .. } if !passes && packet.protocol == TCP => Verdict::Dropped,
        verdict => verdict,
    };

    walk.leaves_by = Some(walk.interface());
    let hooks = match walk.leaves_by {
        _ if is_local => &[Hook::Postrouting][..],
        Some(LOOPBACK) => &[Hook::Input],
        _ => &[Hook::Forward, Hook::Postrouting],
    };
    passes = passes && hooks.iter().all(|hook| walk.pass(*hook));

    let verdict = match verdict {
        Verdict::Captured { comment, .. } if packet.protocol == TCP => Verdict::Captured { mark: walk.mark, comment },
        Verdict::Captured { .. } => verdict,
        _ if !passes => Verdict::Dropped,
        other => other,
    };
    Journey { verdict, is_in_clear: passes && walk.leaves_by == Some(UPLINK), rules_passed: walk.rules_passed }
}

/// Where the evaluation goes on after an action.
#[derive(PartialEq, Eq, Clone, Copy)]
enum Next {
    Action,
    Rule,
    Caller,
    Accepted,
    Dropped,
}

struct Walk<'a> {
    tables: &'a [Table],
    host: &'a HostView,
    original: &'a Packet,
    circumstances: &'a Circumstances,
    mark: u32,
    connection_mark: Option<u32>,
    labels: Vec<Label>,
    priority: u32,
    leaves_by: Option<&'static str>,
    /// Arctic's bits of the fwmark, as the last rule that has set them shows.
    mask: MarkMask,
    /// The comment of the route that has given the packet its present fwmark.
    route: Option<&'a str>,
    exclusion: Option<&'a str>,
    rules_passed: usize,
}

impl<'a> Walk<'a> {
    fn verdict(&self) -> Verdict {
        match (self.route, self.exclusion) {
            (Some(route), _) => Verdict::Captured { mark: self.mark, comment: route.to_owned() },
            _ if self.mark & self.mask.bits() == self.mask.established() => Verdict::Diverted,
            (None, Some(exclusion)) => Verdict::Excluded(exclusion.to_owned()),
            (None, None) => Verdict::Plain,
        }
    }

    fn interface(&self) -> &'static str {
        match self.verdict() {
            _ if self.is_not_forwarded() => LOOPBACK,
            _ if self.circumstances.lacks_policy_rules => UPLINK,
            Verdict::Captured { mark, .. } if mark & self.mask.tunnel_bit() != 0 => DEVICE,
            Verdict::Captured { .. } | Verdict::Diverted => LOOPBACK,
            _ => UPLINK,
        }
    }

    /// Runs the base chains of a hook, and returns whether they accept the packet.
    fn pass(&mut self, hook: Hook) -> bool {
        const MANGLE: i32 = -150;
        let mut chains = vec![(MANGLE, None)];
        for table in self.tables {
            for chain in &table.chains {
                let base =
                    chain.base.filter(|base| base.hook == hook && (base.kind != ChainKind::Nat || self.is_new()));
                chains.extend(base.map(|base| (base.priority, Some((table, chain)))));
            }
        }
        chains.sort_unstable_by_key(|(priority, _)| *priority);

        if hook == Hook::Forward {
            self.priority = 0;
        }
        chains.into_iter().all(|(_, chain)| match (chain, self.circumstances.overwritten_mark) {
            (Some((table, chain)), _) => self.run_chain(table, chain, None) != Next::Dropped,
            (None, Some(mark)) => {
                self.mark = mark;
                self.connection_mark = self.connection_mark.map(|_| mark);
                true
            }
            (None, None) => true,
        })
    }

    /// `entry` is the comment of the map entry that has led to the chain.
    fn run_chain(&mut self, table: &'a Table, chain: &'a Chain, entry: Option<&'a str>) -> Next {
        for rule in &chain.rules {
            self.rules_passed += 1;
            if rule.matches.iter().all(|condition| self.holds(table, condition)) {
                match self.run_rule(table, rule, entry) {
                    Next::Action | Next::Rule => {}
                    end => return end,
                }
            }
        }
        Next::Caller
    }

    fn run_rule(&mut self, table: &'a Table, rule: &'a Rule, entry: Option<&'a str>) -> Next {
        if rule.comment.starts_with("do not capture") && self.leaves_by.is_none() {
            self.exclusion = Some(&rule.comment);
        }

        let comment = entry.unwrap_or(&rule.comment);
        let mut steps = rule.actions().iter().map(|action| self.act(table, action, comment));
        steps.find(|next| *next != Next::Action).unwrap_or(Next::Rule)
    }

    fn act(&mut self, table: &'a Table, action: &'a Action, comment: &'a str) -> Next {
        let chain = |name: &str| table.chains.iter().find(|chain| chain.name == name).expect("the chain exists");
        let returned = |next| if next == Next::Caller { Next::Rule } else { next };

        match action {
            Action::Accept
            | Action::TranslateTo(_)
            | Action::TranslateFrom(_)
            | Action::Masquerade
            | Action::KeepSource(_)
            | Action::SetSource(..)
            | Action::ReturnToOpener(_) => return Next::Accepted,
            Action::Drop | Action::HandOver { .. } | Action::LearnClient(_) => {
                return Next::Dropped;
            }
            Action::Return => return Next::Caller,
            Action::Goto(name) => return self.run_chain(table, chain(name), None),
            Action::Jump(name) => return returned(self.run_chain(table, chain(name), None)),
            Action::JumpBy { map, .. } => {
                let Some(jump) = self.look_up(table, map) else { return Next::Rule };
                return returned(self.run_chain(table, chain(&jump.chain), jump.comment.as_deref()));
            }
            Action::Tproxy(to) => {
                let listens = if to.is_ipv4() { self.host.listener_v4 } else { self.host.listener_v6 };
                if !listens || to.is_ipv4() != self.original.dest.is_ipv4() {
                    return Next::Rule;
                }
            }
            Action::Mark { value, mask } => self.set_mark(*value, *mask, comment),
            Action::SetMark { value, mask } => {
                self.set_mark(*value, *mask, comment);
                return Next::Accepted;
            }
            Action::MarkConnection { value, mask } => match &mut self.connection_mark {
                Some(mark) => *mark = *mark & !mask | value,
                None => return Next::Rule,
            },
            Action::Label(label) => self.labels.push(*label),
            Action::SetPriority(priority) => self.priority = *priority,
            Action::Untrack => self.connection_mark = None,
            Action::FollowTftp
            | Action::Count(_)
            | Action::Report { .. }
            | Action::NoteJudged(_)
            | Action::NoteFlow(..)
            | Action::RenewDest(..)
            | Action::RenewSource(..)
            | Action::ForgetSource(..)
            | Action::Identify(..)
            | Action::NoteConnection(..)
            | Action::ForgetConnection(..)
            | Action::RestoreAddresses(_)
            | Action::RestorePorts
            | Action::NoteReleased
            | Action::Vouch(_)
            | Action::RenewLiveness => {}
            Action::Sequence(_) => unreachable!("sequences are not nested"),
        }
        Next::Action
    }

    fn set_mark(&mut self, value: u32, mask: u32, comment: &'a str) {
        self.mark = self.mark & !mask | value;
        if let Some(whole) = MarkMask::new(mask) {
            self.mask = whole;
            self.route = comment.starts_with("svc_").then_some(comment);
        }
    }

    fn look_up(&self, table: &'a Table, map: &str) -> Option<&'a Jump> {
        let Packet { source, dest, .. } = self.original;
        let Elements::Jumps { key, jumps } = elements(table, map) else { panic!("{map} is no verdict map") };
        jumps.iter().find(|jump| match (key, &jump.covers) {
            (Key::Interface, Covers::Interface(name)) => self.entered_by() == Some(name),
            (Key::Source(..), Covers::Net(net)) => net.contains(source),
            (Key::Dest(..), Covers::Net(net)) => net.contains(dest),
            (Key::SourceAndDest(_), Covers::Nets(from, to)) => from.contains(source) && to.contains(dest),
            _ => false,
        })
    }

    fn entered_by(&self) -> Option<&'a String> {
        match &self.original.arrival {
            Arrival::Entered { interface } => Some(interface),
            Arrival::Local => None,
        }
    }

    fn is_new(&self) -> bool {
        self.connection_mark.is_some() && self.original.opening
    }

    fn is_not_forwarded(&self) -> bool {
        self.original.dest.is_multicast() || self.host.not_forwarded.contains(&self.original.dest)
    }

    fn holds(&self, table: &Table, condition: &Match) -> bool {
        let packet = self.original;
        let is_tracked = self.connection_mark.is_some();
        let is_tcp = packet.protocol == TCP;
        let is_in = |set: &str, address: &IpAddr| matches!(elements(table, set), Elements::Networks(_, networks) if networks.iter().any(|net| net.contains(address)));
        let is_listed =
            |mark: u32| matches!(elements(table, sets::MARKS), Elements::Marks(marks) if marks.contains(&mark));

        match condition {
            Match::Family(family) => Family::of(packet.dest) == *family,
            Match::Protocol(protocol) => packet.protocol == *protocol,
            Match::ProtocolIsNot(protocol) => packet.protocol != *protocol,
            Match::Source(net) => net.contains(&packet.source),
            Match::SourceOutside(net) => {
                net.addr().is_ipv4() == packet.source.is_ipv4() && !net.contains(&packet.source)
            }
            Match::SourceIn(_, set) => is_in(set, &packet.source),
            Match::SourceLocal => self.host.not_forwarded.contains(&packet.source),
            Match::SourceNotLocal => !self.host.not_forwarded.contains(&packet.source),
            Match::Dest(net) => net.contains(&packet.dest),
            Match::DestIn(_, set) => is_in(set, &packet.dest),
            Match::DestNotForwarded => self.is_not_forwarded(),
            Match::DestForwarded => !self.is_not_forwarded(),
            Match::DestPort(port) => packet.dest_port == *port,
            Match::DestPortIsNot(port) => packet.dest_port != *port,
            Match::DestPortFrom(port) => packet.dest_port >= *port,
            Match::DestPortTo(port) => packet.dest_port <= *port,
            Match::PeerSocket(family) => match elements(table, sets::peers(*family)) {
                Elements::PeersV4(peers) | Elements::PeersV6(peers) => peers
                    .iter()
                    .any(|p| p.ip == packet.dest && p.protocol == packet.protocol && p.port == packet.dest_port),
                _ => false,
            },
            // The ICMPv6 type is stored in place of the destination port.
            Match::NeighbourDiscovery => packet.protocol == ICMP_V6 && NEIGHBOUR_DISCOVERY.contains(&packet.dest_port),
            Match::Opening => is_tcp && packet.opening,
            Match::NotOpening => is_tcp && !packet.opening,

            Match::EnteredBy(name) => self.entered_by() == Some(name),
            Match::EnteredByAnyOf(set) => self.entered_by().is_some_and(
                |name| matches!(elements(table, set), Elements::Interfaces(names) if names.contains(name)),
            ),
            Match::EnteredByBridge => self.entered_by().is_some_and(|name| self.host.bridges.contains(name)),
            Match::EnteredFromOutside => self.entered_by().is_none_or(|name| name != LOOPBACK),
            Match::Forwarded => self.entered_by().is_some(),
            Match::LeavesBy(name) => self.leaves_by == Some(name),
            Match::NotEnteredBy(name) => self.entered_by() != Some(name),
            Match::NotLeavingBy(name) => self.leaves_by != Some(name),
            Match::Mark { value, mask } => self.mark & mask == *value,
            Match::MarkIsNot { value, mask } => self.mark & mask != *value,
            Match::Priority(priority) => self.priority == *priority,
            Match::PriorityIsNot(priority) => self.priority != *priority,
            Match::SocketMark { value, mask } => packet.arrival == Arrival::Local && packet.mark & mask == *value,
            Match::TransparentSocket => packet.transparent_socket,
            Match::Alive => self.host.alive,
            Match::NotAlive => !self.host.alive,

            Match::ConnectionMark { value, mask } => self.connection_mark.is_some_and(|mark| mark & mask == *value),
            Match::ConnectionMarkIsNot { value, mask } => {
                self.connection_mark.is_some_and(|mark| mark & mask != *value)
            }
            Match::Captured { mask } => self.connection_mark.is_some_and(|mark| is_listed(mark & mask)),
            Match::NotCaptured { mask } => self.connection_mark.is_some_and(|mark| !is_listed(mark & mask)),
            Match::Label(label) => is_tracked && self.labels.contains(label),
            Match::NoLabel(label) => is_tracked && !self.labels.contains(label),
            Match::Reply => is_tracked && packet.reply,
            Match::Original => is_tracked && !packet.reply,
            Match::OpenedFrom(net) => net.contains(if packet.reply { &packet.dest } else { &packet.source }),
            Match::Untracked => !is_tracked,
            Match::FirstSeen | Match::Unconfirmed => self.is_new(),
            Match::Confirmed => is_tracked && !self.is_new(),
            Match::NoIcmpError => true,
            Match::HasSocket => packet.arrival == Arrival::Local,
            Match::Established => is_tracked && !packet.opening,
            Match::NotEstablished => !is_tracked || packet.opening,

            // A later packet comes from the middle of a long transfer, which the forward chains have recently accepted.
            Match::OriginalPackets(range) => range.contains(if packet.opening { &1 } else { &1000 }),
            Match::Judged(family) => Family::of(packet.dest) == *family,
            Match::OriginalBytesTo(_) | Match::LongerThan(_) | Match::Pushed => false,
            Match::TcpOption(_) | Match::HasDscp(_) => false,
            Match::NoLongerThan(_)
            | Match::Carries(..)
            | Match::Identified(..)
            | Match::NotIdentified(..)
            | Match::EnteredByNameWith(_)
            | Match::EndsIn(..)
            | Match::ConnectionIn { .. }
            | Match::UdpByteFrom { .. }
            | Match::TransportBytes { .. } => {
                unreachable!("only the table of an inline server has this match")
            }
            // A test packet follows a trial which has found no masquerading.
            Match::FlowIn(..) | Match::FlowNotIn(..) => false,
            // A test packet is valid and routed, comes from an ephemeral port, and is neither an error nor a SYN-ACK.
            Match::Invalid
            | Match::LeavesByBridge
            | Match::DestTranslated
            | Match::SourceTranslated
            | Match::SourcePort(_)
            | Match::SourcePortBelow(_)
            | Match::OpenedFromPort(_)
            | Match::SocketUser(_)
            | Match::Related
            | Match::IcmpError
            | Match::Answering
            | Match::NotReleased
            | Match::NotVouched(_) => false,
        }
    }
}

fn elements<'a>(table: &'a Table, name: &str) -> &'a Elements {
    &table.sets.iter().find(|set| set.name == name).expect("the set exists").elements
}
