//! The desired behaviour of Arctic's two nftables tables, and the chains and rules that implement it (dataplane.md §7, §8).

mod adaptation;
mod delivery;
mod exclusions;
mod forward;
mod gauges;
mod leaks;
mod lock_marks;
mod outer_packets;
mod rejudge;
mod saved_marks;
mod tcp_packets;
mod tunnel;

pub use delivery::{
    ANNOUNCED_FOR, ANNOUNCEMENT_PROTOCOL, DeliverySupport, PROBED_CLIENT_OFFSET, VERDICTS_GROUP, probe_alias,
};
pub use forward::{REINJECTED_PRIORITY, TcpEntry};
pub use gauges::Gauge;
pub(super) use gauges::PRIORITY_BEFORE_SRCNAT;
pub use rejudge::JUDGED_FOR;
pub use saved_marks::LOCAL_CLIENT_LABEL;
pub use tcp_packets::PACKETS_LABEL;

use super::{
    Exceptions, Expression, Family, MarkMask, OuterPackets, POLICY_PLACES,
    captures::{Shape, Take},
    exceptions::Routes,
    midstream,
    own::OwnNetworks,
    program::{Action, Chain, ChainKind, Elements, Hook, Match, Rule, Set, Table},
};
use arctic_core::{
    model::{Ports, RouteId, ServiceId},
    wire::ip::{TCP, UDP},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr, SocketAddrV4, SocketAddrV6},
    ops::Range,
    time::Duration,
};

/// The nftables table that classifies TCP.
pub const TABLE_TCP: &str = "arctic";
/// The nftables table that marks traffic for the IP tunnel.
pub const TABLE_TUNNEL: &str = "arctic_iptun";

/// The ICMPv6 types of router and neighbour solicitations, advertisements and redirects.
pub const NEIGHBOUR_DISCOVERY: std::ops::RangeInclusive<u16> = 133..=137;
/// The nflog group that receives the SYN-ACKs of captured connections.
pub const ANSWERS_GROUP: u16 = 61_000;
/// The socket priority that Arctic's TCP proxy sets on a SYN-ACK to enable the SYN-ACK fast path for its destination,
/// so that later SYN-ACKs no longer wait for the proxy. The upper 16 bits match no queueing discipline in common use.
pub const VOUCHING_PRIORITY: u32 = 0xa7c6_0000;
/// How long a destination stays on the SYN-ACK fast path, where captured clients get their SYN-ACK without waiting for
/// Arctic's TCP proxy. The duration is a whole number of jiffies at every kernel tick rate, so that it reads back from
/// the kernel exactly as it was written.
pub const VOUCHED_FOR: Duration = Duration::from_millis(200);
/// The hook priority of Arctic's chains, which run after the standard priorities. They must see the destination after
/// NAT has changed it (at -100), and they must set the fwmark after the rules of other software, which often overwrite
/// the whole mark.
pub(super) const PRIORITY_TCP: i32 = 200;
const PRIORITY_TUNNEL: i32 = 201;
const PRIORITY_SRCNAT: i32 = 100;
/// nft prints a priority that is closer than this to a standard one by that one's name. Version 1.1 does so for `srcnat` in the
/// input hook and for `dstnat` in the output hook, which version 1.0 cannot read, so chains in those hooks keep this distance.
pub(super) const UNNAMED_DISTANCE: i32 = 11;
pub const LOOPBACK: &str = "lo";
pub const DHCP_PORTS: [u16; 4] = [67, 68, 546, 547];

/// The names of the sets in Arctic's nftables tables.
pub mod sets {
    pub const LIVENESS: &str = "liveness";
    pub const NOT_FORWARDED: &str = "not_forwarded";
    pub const PEERS_V4: &str = "peers4";
    pub const PEERS_V6: &str = "peers6";
    pub const DHCP: &str = "dhcp";
    pub const MARKS: &str = "marks";
    pub const VOUCHED_V4: &str = "vouched4";
    pub const VOUCHED_V6: &str = "vouched6";

    /// Returns the name of the map from the aliases of remote clients to their real addresses.
    pub const fn clients(family: super::Family) -> &'static str {
        match family {
            super::Family::V4 => "clients4",
            super::Family::V6 => "clients6",
        }
    }

    /// Returns the name of the set of the clients' connections that have recently passed the forward chains.
    pub const fn judged(family: super::Family) -> &'static str {
        match family {
            super::Family::V4 => "judged4",
            super::Family::V6 => "judged6",
        }
    }

    pub const fn vouched(family: super::Family) -> &'static str {
        match family {
            super::Family::V4 => VOUCHED_V4,
            super::Family::V6 => VOUCHED_V6,
        }
    }
}

/// The loopback addresses on which Arctic's TCP proxy listens with transparent sockets. An address family without a
/// listener is not captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Intercept {
    pub v4: Option<SocketAddrV4>,
    pub v6: Option<SocketAddrV6>,
}

impl Intercept {
    pub fn of(&self, family: Family) -> Option<SocketAddr> {
        match family {
            Family::V4 => self.v4.map(Into::into),
            Family::V6 => self.v6.map(Into::into),
        }
    }
}

impl fmt::Display for Intercept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.v4, self.v6) {
            (Some(v4), Some(v6)) => write!(f, "{v4} and {v6}"),
            (Some(v4), None) => write!(f, "{v4}"),
            (None, Some(v6)) => write!(f, "{v6}"),
            (None, None) => f.write_str("none"),
        }
    }
}

/// A data port or the API port of a known peer. Traffic to it is never captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerSocket {
    pub ip: IpAddr,
    /// The IP protocol number, which is 6 for TCP or 17 for UDP.
    pub protocol: u8,
    pub port: u16,
}

/// One route of a service whose source peer is this agent, as the kernel applies it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capture {
    pub service: ServiceId,
    /// The route's ID, or `None` for a service that captures everything that arrives on its interface.
    pub route: Option<RouteId>,
    /// The source CIDR of a captured route. If the destination is set too, both have the same address family.
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    pub ports: Ports,
    /// The service interface to which the route is bound. If it is set, only traffic that arrives on that interface is captured.
    pub interface: Option<String>,
    /// The number that identifies the service within the fwmark. It is in the range `MarkMask::services`, or 0
    /// for a route that [blocks](Self::blocks) its traffic.
    pub mark: u32,
}

impl Capture {
    /// Returns whether this is a route of an inactive fail-closed service. Such a route marks nothing. It only stops less
    /// preferred routes from capturing its traffic, which the fail-closed rules then drop.
    pub fn blocks(&self) -> bool {
        self.mark == 0
    }

    /// Returns whether this route applies to the host's own packets for any destination.
    pub(super) fn is_for_everything(&self) -> bool {
        self.interface.is_none() && self.dest.is_none_or(arctic_core::routing::is_default_route)
    }

    fn unless_blocked(&self, action: Action) -> Action {
        if self.blocks() { Action::Accept } else { action }
    }

    /// Returns the address families to which this capture applies.
    pub(super) fn families(&self) -> impl Iterator<Item = Family> + use<> {
        let nets = [self.source, self.dest];
        Family::BOTH
            .into_iter()
            .filter(move |family| nets.iter().flatten().all(|net| Family::of(net.addr()) == *family))
    }
}

impl fmt::Display for Capture {
    /// Formats the comment of the capture's rules as `<service id>/<route id>`, or as `<service id>` if it has no route.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.route {
            Some(route) => write!(f, "{}/{route}", self.service),
            None => write!(f, "{}", self.service),
        }
    }
}

/// The device of the IP tunnel, which carries captured non-TCP traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// The name of the TUN device. Decapsulated traffic arrives on it and is masqueraded.
    pub device: String,
    /// The device's interface index, which changes when the device is recreated.
    pub index: u32,
}

/// The desired behaviour of Arctic's two nftables tables. `Ruleset::default()` captures nothing: it has only the chains
/// and the rules that exempt traffic from capture.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ruleset {
    pub mask: MarkMask,
    pub intercept: Intercept,
    pub peers: BTreeSet<PeerSocket>,
    /// The routes whose traffic the kernel captures, most preferred first (dataplane.md §6).
    pub captures: Vec<Capture>,
    /// The routes of all fail-closed services, active or not, most preferred first. The kernel drops matching traffic
    /// that would otherwise leave by plain routing. The `mark` field of these entries is unused, because the drop rules
    /// match no fwmark.
    pub guards: Vec<Capture>,
    /// The networks to which the host is directly attached. Traffic to one of them is captured only by a route whose
    /// destination lies within that network, or if it arrives on a service interface.
    pub own_networks: BTreeSet<IpNet>,
    pub tunnel: Option<Tunnel>,
    /// The priority of Arctic's policy rules.
    pub place: u32,
    /// The numbers, within Arctic's bits of the fwmark, that other programs' policy rules match (`Neighbours::marks`).
    /// Arctic adds no policy rule for such a number unless one of its services uses it.
    pub foreign_marks: BTreeSet<u32>,
    /// The address families for which br_netfilter passes bridged frames to the IP hooks (`Neighbours::bridged`).
    pub bridged: BTreeSet<Family>,
    /// The nftables expressions that the kernel lacks (`Neighbours::lacks`). Rules that need them are omitted.
    pub lacks: BTreeSet<Expression>,
    /// Whether IPv6 is disabled on the host (`Neighbours::is_v6_off`).
    pub is_v6_off: bool,
    /// Whether the SYN-ACK of a captured connection is held back until Arctic's TCP proxy releases it to the client
    /// (dataplane.md §1).
    pub engine_answers: bool,
    pub entry: TcpEntry,
    pub exceptions: Exceptions,
    pub outer_packets: Vec<OuterPackets>,
    /// The fwmark bits of mwan3, OpenWrt's multi-WAN balancer, if it runs on a host with named uplinks. Otherwise this is 0.
    pub balancer_mask: u32,
    /// The addresses of each named uplink, if another program routes by fwmarks.
    pub uplinks: BTreeMap<String, Vec<IpAddr>>,
    /// The public addresses of this host that peers route to it, each with the address that it has behind the NAT.
    pub public_addresses: BTreeMap<IpAddr, IpAddr>,
    /// The services of the whole cluster that carry TCP as packets.
    pub tcp_as_packets: BTreeSet<ServiceId>,
    pub has_tftp_helper: bool,
    pub has_flowtable: bool,
    /// Whether rules can give labels to tracked connections.
    pub has_labels: bool,
    /// Whether this process has ever carried TCP as packets. Such connections may outlast their service.
    pub has_had_tcp_packets: bool,
    /// Whether the kernel supports named counters.
    pub can_count: bool,
    /// The kernel's optional features. It is set only on a target peer whose forward and input chains filter what it delivers.
    pub delivery: Option<DeliverySupport>,
    /// The highest mark number that a service has had in this process. Its connections may outlast the service.
    pub highest_mark: u32,
    /// The tunnel's device, if it has disappeared and is not recreated yet. Its rules stay, so its traffic is dropped.
    pub lost_device: Option<Tunnel>,
}

impl Default for Ruleset {
    fn default() -> Self {
        Self {
            mask: MarkMask::default(),
            intercept: Intercept::default(),
            peers: BTreeSet::new(),
            captures: vec![],
            guards: vec![],
            own_networks: BTreeSet::new(),
            tunnel: None,
            place: *POLICY_PLACES.end(),
            foreign_marks: BTreeSet::new(),
            bridged: BTreeSet::new(),
            lacks: BTreeSet::new(),
            is_v6_off: false,
            engine_answers: false,
            entry: TcpEntry::default(),
            exceptions: Exceptions::default(),
            outer_packets: vec![],
            balancer_mask: 0,
            uplinks: BTreeMap::new(),
            public_addresses: BTreeMap::new(),
            tcp_as_packets: BTreeSet::new(),
            has_tftp_helper: false,
            has_flowtable: false,
            has_labels: false,
            has_had_tcp_packets: false,
            can_count: false,
            delivery: None,
            highest_mark: 0,
            lost_device: None,
        }
    }
}

impl Ruleset {
    /// Compiles the ruleset into the two nftables tables that are installed.
    pub fn program(&self) -> [Table; 2] {
        self.program_shaped(Shape::default())
    }

    /// Compiles only the rules that the types in `compat` can express.
    pub(super) fn program_in(&self, entry: TcpEntry, shape: Shape) -> [Table; 2] {
        Self { entry, ..self.clone() }.compile(shape)
    }

    /// Like [`Self::program`]. `shape` sets the number of routes above which maps are used instead of one rule per route.
    /// Both forms treat packets identically.
    pub fn program_shaped(&self, shape: Shape) -> [Table; 2] {
        if let (None, Some(lost)) = (&self.tunnel, &self.lost_device) {
            return Self { tunnel: Some(lost.clone()), ..self.clone() }.program_shaped(shape);
        }
        let [mut tcp, mut tunnel] = self.compile(shape);
        if !self.captures.is_empty() && self.highest_mark > self.last_mark() {
            let marks = Elements::Marks((1..=self.highest_mark).map(|mark| self.mask.service(mark)).collect());
            let of_marks = tcp.sets.iter_mut().chain(&mut tunnel.sets).filter(|set| set.name == sets::MARKS);
            of_marks.for_each(|set| set.elements = marks.clone());
        }
        self.rejudge_connections(&mut tunnel);
        self.keep_connection_marks(&mut tcp);
        if self.has_labels {
            self.label_local_clients([&mut tcp, &mut tunnel]);
        }
        self.route_vouching_answers(&mut tunnel);
        self.capture_related_errors(&mut tunnel, shape);
        self.drop_misrouted(&mut tunnel, shape);
        self.mark_exempt_from_lock(&mut tunnel, shape);
        tcp.prepend("prerouting", self.pass_bridged_replies());
        if let Some(support) = self.delivery {
            self.judge_deliveries([&mut tcp, &mut tunnel], support, !self.tcp_as_packets.is_empty());
        }
        self.carry_tcp_as_packets([&mut tcp, &mut tunnel], shape);
        self.exempt_outer_packets([&mut tcp, &mut tunnel], &self.outer_packets, shape);
        // The gauges come last, because Linux then runs them before Arctic's other chains of the same priority.
        if self.can_count {
            self.add_gauges(&mut tcp, self.entry);
        }
        tcp.group_rare_rules();
        tunnel.group_rare_rules();
        [tcp, tunnel]
    }

    fn compile(&self, shape: Shape) -> [Table; 2] {
        let mut tcp = self.tcp_table(shape);
        self.adapt(&mut tcp, shape);
        [tcp, self.tunnel_table(shape)]
    }

    /// Returns the fail-closed rules that must stay in the kernel after the agent has stopped, if there are any.
    pub fn guards_alone(&self) -> Option<Self> {
        (!self.guards.is_empty()).then(|| Self {
            mask: self.mask,
            peers: self.peers.clone(),
            guards: self.guards.clone(),
            own_networks: self.own_networks.clone(),
            place: self.place,
            foreign_marks: self.foreign_marks.clone(),
            bridged: self.bridged.clone(),
            lacks: self.lacks.clone(),
            is_v6_off: self.is_v6_off,
            ..Self::default()
        })
    }

    /// Returns the highest fwmark number among the services whose routes are captured, or 0 if there are none.
    fn last_mark(&self) -> u32 {
        self.captures.iter().map(|capture| capture.mark).max().unwrap_or(0)
    }

    /// Returns the fwmark value and mask pairs for the policy rules that route captured TCP. A mark number is left out
    /// if another program's policy rule matches it, unless a service uses that number.
    pub fn mark_blocks(&self) -> Vec<(u32, u32)> {
        let is_in_use = |mark| self.captures.iter().any(|capture| capture.mark == mark);
        let mut runs: Vec<Range<u32>> = vec![];
        for mark in (1..=self.last_mark()).filter(|mark| !self.foreign_marks.contains(mark) || is_in_use(*mark)) {
            match runs.last_mut().filter(|run| run.end == mark) {
                Some(run) => run.end += 1,
                None => runs.push(mark..mark + 1),
            }
        }
        runs.into_iter().flat_map(|run| self.mask.blocks(run)).collect()
    }

    /// Returns an nftables expression that capturing TCP needs and the kernel lacks, if there is one.
    pub fn tcp_lacks(&self) -> Option<Expression> {
        [Expression::Socket, Expression::Tproxy].into_iter().find(|needed| self.lacks.contains(needed))
    }

    fn tcp_table(&self, shape: Shape) -> Table {
        let exceptions = &self.exceptions;
        let other = Rule::new(
            [Match::ProtocolIsNot(TCP)],
            Action::Accept,
            "leave packets that are not TCP to the rules of the IP tunnel",
        );
        let captures = if self.tcp_lacks().is_none() { &self.captures[..] } else { &[] };
        let (mut prerouting, mut output) = (vec![other.clone()], vec![other.clone()]);
        if !captures.is_empty() {
            prerouting.extend([self.drop_outside_replies(), self.divert_captured()]);
            output.push(midstream::adopt_outgoing(self.mask));
        }
        let is_forwarded = self.tcp_device().is_some();
        if is_forwarded {
            prerouting.extend([forward::take_reinjected(), self.restore_erased_mark(), self.divert_restored()]);
            prerouting.push(self.undo_restored_own_mark());
        }
        prerouting.extend(self.exclusions());
        output.extend(self.answers());
        output.extend(is_forwarded.then(|| self.undo_restored_mark()));
        output.extend(self.exclusions());
        output.extend(is_forwarded.then(|| self.keep_reinjected_local()));
        if !captures.is_empty() {
            prerouting.push(midstream::adopt(self.mask));
        }
        if !captures.is_empty() || !self.guards.is_empty() {
            output.extend(self.own_socket());
        }
        if !self.lacks.contains(&Expression::Socket) {
            prerouting.push(self.divert());
        }
        prerouting.extend(self.bridged.iter().map(|family| {
            Rule::new(
                [Match::Family(*family), Match::EnteredByBridge],
                Action::Accept,
                "do not capture bridged frames, because the proxy cannot receive them",
            )
        }));
        prerouting.extend(is_forwarded.then(|| self.accept_repaired_cookie()).into_iter().flatten());
        // These rules follow the divert rule, because replies to a transparent connection are also in the reply
        // direction, and belong to the engine's socket.
        for chain in [&mut prerouting, &mut output] {
            if !captures.is_empty() {
                chain.extend([not_alive(), midstream::deliver_adopted(self.mask)]);
            }
            chain.extend(midstream::uncaptured(self.mask));
        }
        let elsewhere = captures.iter().filter(|c| c.interface.is_none());
        let own = Routes { ruleset: self, exceptions, last: vec![self.ended()] };
        let entering = own.compile("intercept_", captures, &|capture, family| self.intercept(capture, family), shape);
        let own = Routes { last: vec![midstream::deliver_without_route(self.mask)], ..own };
        let starting = own.compile("mark_", elsewhere, &|capture, family| self.mark_output(capture, family), shape);
        if !captures.is_empty() {
            prerouting.extend(is_forwarded.then(forward::defer_clients));
            prerouting.extend(entering.by_interface);
            prerouting.extend(entering.rules);
            prerouting.push(self.ended());
            output.extend(starting.rules);
            output.extend(own.last);
        }
        let mut input = self.direct_dials();
        input.extend((!captures.is_empty()).then(|| midstream::drop_invalid(self.mask)));
        input.extend((self.must_forward_tcp() && !is_forwarded).then(|| self.drop_unjudged()));
        let mut chains = vec![
            Chain::base("prerouting", ChainKind::Filter, Hook::Prerouting, PRIORITY_TCP, prerouting),
            Chain::base("output", ChainKind::Route, Hook::Output, PRIORITY_TCP, output),
            Chain::base("input", ChainKind::Filter, Hook::Input, 0, input),
        ];
        if !captures.is_empty() && !self.lacks.contains(&Expression::SourceNat) {
            // If other rules masqueraded a local connection before it reached the TCP proxy, its route might no longer match.
            // These rules prevent that by mapping the source address to itself first.
            let keeping = Family::BOTH.map(|family| {
                let captured = Match::Captured { mask: self.mask.bits() };
                let matches = [Match::Family(family), Match::LeavesBy(LOOPBACK.to_owned()), captured];
                Rule::new(
                    matches,
                    Action::KeepSource(family),
                    "keep the client address on packets to the proxy, whatever other NAT rules say",
                )
            });
            chains.push(Chain::base("source", ChainKind::Nat, Hook::Postrouting, PRIORITY_SRCNAT - 1, keeping.into()));
        }
        if is_forwarded {
            chains.extend(self.reinjection_chains());
            chains.push(self.note_captured());
        }
        chains.extend(entering.chains.into_iter().chain(starting.chains));
        let mut sets = self.sets(&[TCP]);
        if self.engine_answers {
            sets.extend(Family::BOTH.map(|family| Set::new(sets::vouched(family), Elements::Vouched(family))));
        }
        sets.extend(entering.maps.into_iter().chain(starting.maps));
        let exempt = [other].into_iter().chain(self.exclusions()).chain([self.plain_reply()]);
        self.guarded(Table { name: TABLE_TCP, sets, chains }, exempt.collect(), shape)
    }

    /// Adds the nftables chain that drops the traffic of fail-closed services, except traffic that matches `exempt`.
    /// The chain runs after routing and drops what is not going to the TCP proxy or the IP tunnel, because that would
    /// leave unencrypted. It needs neither fwmarks nor a running agent.
    fn guarded(&self, mut table: Table, exempt: Vec<Rule>, shape: Shape) -> Table {
        if self.guards.is_empty() {
            return table;
        }
        let engines = [LOOPBACK].into_iter().chain(self.tunnel.as_ref().map(|tunnel| tunnel.device.as_str()));
        let carried = engines.map(|link| {
            Rule::new(
                [Match::LeavesBy(link.to_owned())],
                Action::Accept,
                "fail closed: allow traffic that goes to the proxy or into the IP tunnel",
            )
        });
        let own = OwnNetworks { networks: &self.own_networks, last: vec![] };
        let drops =
            own.compile("guard_", &self.guards, &|_, _| Some(Take { matches: vec![], action: Action::Drop }), shape);
        let of_agent = Rule::new(
            [Match::ConnectionMark { value: self.mask.own(), mask: self.mask.bits() }],
            Action::Accept,
            "fail closed: allow the connections of the agent",
        );
        let rules = carried.chain([of_agent]).chain(exempt).chain(drops.by_interface).chain(drops.rules).collect();
        table.chains.push(Chain::base("guard", ChainKind::Filter, Hook::Postrouting, 0, rules));
        table.chains.extend(drops.chains);
        table.sets.extend(drops.maps);
        table
    }

    fn sets(&self, protocols: &[u8]) -> Vec<Set> {
        let of =
            |family| self.peers.iter().filter(move |p| protocols.contains(&p.protocol) && Family::of(p.ip) == family);
        let mut sets = vec![
            Set::new(sets::LIVENESS, Elements::Liveness),
            Set::new(sets::NOT_FORWARDED, Elements::NotForwarded),
            Set::new(sets::PEERS_V4, Elements::PeersV4(of(Family::V4).copied().collect())),
            Set::new(sets::PEERS_V6, Elements::PeersV6(of(Family::V6).copied().collect())),
        ];
        if protocols.contains(&TCP) {
            let marks = (1..=self.last_mark()).map(|mark| self.mask.service(mark)).collect();
            sets.push(Set::new(sets::MARKS, Elements::Marks(marks)));
        }
        if protocols.contains(&UDP) {
            sets.push(Set::new(sets::DHCP, Elements::Ports(DHCP_PORTS.to_vec())));
        }
        sets
    }

    /// Returns the nftables rule that drops replies on a captured connection that come from the network instead of
    /// Arctic's TCP proxy. While Arctic's rules were missing, as after `nft flush ruleset`, a packet may have reached
    /// the destination directly, and the destination's reset must not reach the client.
    fn drop_outside_replies(&self) -> Rule {
        let captured = Match::Captured { mask: self.mask.bits() };
        let matches = [Match::Reply, captured, Match::EnteredFromOutside, Match::Alive];
        Rule::new(matches, Action::Drop, "discard replies on a captured connection that do not come from the proxy")
    }

    /// Returns the rule that exempts the proxy's own replies from [`Self::drop_outside_replies`]. With br_netfilter, they pass
    /// prerouting when they cross a further bridge of this host, such as the one for a guest's firewall on Proxmox VE.
    fn pass_bridged_replies(&self) -> Option<Rule> {
        let mask = self.mask.bits();
        let matches = [Match::Mark { value: self.mask.own(), mask }, Match::Reply, Match::Captured { mask }];
        (!self.bridged.is_empty() && !self.captures.is_empty())
            .then(|| Rule::new(matches, Action::Accept, "let a reply of the proxy cross a bridge"))
    }

    /// Returns the nftables rule that drops the segments of a captured connection that Arctic's TCP proxy no longer
    /// handles, so that they do not leave unencrypted before the client notices.
    fn ended(&self) -> Rule {
        let matches = [Match::Protocol(TCP), Match::NotOpening, Match::Captured { mask: self.mask.bits() }];
        Rule::new(
            matches,
            Action::Drop,
            "discard packets of a captured connection that the proxy no longer handles, so that none leave unencrypted",
        )
    }

    /// Returns the nftables rules that intercept the kernel's SYN-ACKs for captured connections and pass them to
    /// Arctic's TCP proxy, and the rules that put a destination on the SYN-ACK fast path. The proxy later sends each
    /// SYN-ACK to the client through a raw socket, which is not intercepted.
    fn answers(&self) -> Vec<Rule> {
        let captured = Match::Captured { mask: self.mask.bits() };
        let of = |family| {
            let held = [Match::Answering, captured.clone(), Match::NotVouched(family), Match::TransparentSocket];
            let vouching = [Match::Answering, Match::Priority(VOUCHING_PRIORITY), Match::Family(family)];
            [
                Rule::new(
                    held,
                    Action::HandOver { group: ANSWERS_GROUP },
                    "pass the SYN-ACK of a captured connection to the proxy, which decides when the client gets it",
                ),
                Rule::new(
                    vouching,
                    Action::Vouch(family),
                    "enable the SYN-ACK fast path for a destination that keeps accepting connections",
                ),
            ]
        };
        Family::BOTH.into_iter().filter(|_| self.engine_answers && self.tcp_lacks().is_none()).flat_map(of).collect()
    }

    fn divert(&self) -> Rule {
        let action = Action::SetMark { value: self.mask.established(), mask: self.mask.bits() };
        // Exclude a SYN that reuses the addresses and ports of an old socket, because tproxy must pass that SYN to the listener.
        Rule::new(
            [Match::NotOpening, Match::TransparentSocket],
            action,
            "deliver the packets of an established connection to its transparent socket",
        )
    }

    /// Returns the nftables rule that delivers the packets of an already captured connection to its socket in Arctic's
    /// TCP proxy. It runs before the rules that exempt traffic from capture, which such a connection already passed
    /// when it was opened.
    fn divert_captured(&self) -> Rule {
        let mut rule = self.divert();
        rule.matches.insert(1, Match::Captured { mask: self.mask.bits() });
        rule
    }

    /// Returns the nftables action that redirects a route's TCP packets to the listener of Arctic's TCP proxy, or
    /// `None` if the address family has no listener.
    fn intercept(&self, capture: &Capture, family: Family) -> Option<Take> {
        let to = self.intercept.of(family)?;
        let action = Action::Intercept { to, value: self.mask.service(capture.mark), mask: self.mask.bits() };
        Some(Take { matches: vec![Match::Protocol(TCP)], action: capture.unless_blocked(action) })
    }

    fn mark_output(&self, capture: &Capture, family: Family) -> Option<Take> {
        let take = self.intercept(capture, family)?;
        let action = Action::Capture { value: self.mask.service(capture.mark), mask: self.mask.bits() };
        Some(Take { action: capture.unless_blocked(action), ..take })
    }

    fn mark_tunnel(&self, capture: &Capture, _: Family) -> Option<Take> {
        let action = Action::SetMark { value: self.mask.tunnel(capture.mark), mask: self.mask.bits() };
        Some(Take { matches: vec![], action: capture.unless_blocked(action) })
    }

    /// Returns the nftables rules that drop direct connections to the listeners of Arctic's TCP proxy, which would
    /// otherwise be proxied to themselves. Captured packets are unaffected, because they keep their original
    /// destination.
    fn direct_dials(&self) -> Vec<Rule> {
        let listeners = Family::BOTH.into_iter().filter_map(|family| Some((family, self.intercept.of(family)?)));
        listeners
            .map(|(family, to)| {
                let address =
                    if to.ip().is_unspecified() { Match::DestNotForwarded } else { Match::Dest(IpNet::from(to.ip())) };
                let matches = [Match::Family(family), address, Match::Protocol(TCP), Match::DestPort(to.port())];
                Rule::new(matches, Action::Drop, "discard direct connections to the proxy listener")
            })
            .collect()
    }
}

fn not_alive() -> Rule {
    Rule::new([Match::NotAlive], Action::Accept, "do not capture new traffic while the agent is not running")
}

#[cfg(test)]
mod tests {
    use super::{super::sample_rulesets, *};

    /// Formats an nftables table as text, with one line for each set and rule.
    fn written(table: &Table) -> String {
        let sets = table.sets.iter().map(|set| format!("  set {} {:?}\n", set.name, set.elements));
        let chains = table.chains.iter().map(|chain| {
            let rules = chain.rules.iter().map(|r| format!("    {:?} => {:?}  # {}\n", r.matches, r.action, r.comment));
            format!("  chain {} {:?}\n{}", chain.name, chain.base, rules.collect::<String>())
        });
        format!("table {}\n{}", table.name, sets.chain(chains).collect::<String>())
    }

    #[test]
    fn the_rules_of_a_few_routes() {
        let few = &sample_rulesets()[5];
        insta::assert_snapshot!(few.program().iter().map(written).collect::<String>());
    }
}
