//! The description of a host from which Arctic's two nftables tables are compiled (dataplane.md §7, §8).
//!
//! `tables.rs` lists the parts of each table. In the other files, one function writes each chain, with its rules in their order.

mod delivery;
mod dispatch;
mod draft;
mod exclusions;
mod fail_closed;
mod gauges;
mod holds;
mod marks;
mod outer_packets;
pub(super) mod priority;
mod routed;
mod strangers;
mod tables;
mod tcp_arriving;
mod tcp_output;
mod tcp_packets;
#[cfg(test)]
mod tests;
mod trials;
mod tunnel;
mod uplinks;

pub use delivery::{
    ANNOUNCED_FOR, ANNOUNCEMENT_PROTOCOL, DELIVERY_CHAIN, DeliverySupport, PROBED_CLIENT_OFFSET, VERDICTS_GROUP,
    main_table_alias, probe_alias, probe_aliases, shared_alias,
};
pub use gauges::Gauge;
pub use marks::REOPENED_GROUP;
pub use strangers::{ClosedUplink, PublicUplink};
pub use tables::RENEWING_PRIORITY;
pub use tcp_arriving::JUDGED_FOR;
pub use tcp_arriving::TRACED_PRIORITY;
pub use tcp_output::REINJECTED_PRIORITY;
pub use tcp_packets::AS_PACKETS_FOR;
pub use trials::TRIALS_GROUP;

use super::{Action, Exceptions, Expression, Family, MarkMask, OuterPackets, POLICY_PLACES};
use crate::kernel::Selector;
use arctic_core::model::{Ports, RouteId, ServiceId};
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
/// The socket priority of a SYN with which the proxy tells the rules that its client and server must use packets.
pub const DECLINING_PRIORITY: u32 = 0xa7ce_0000;
/// How long a destination stays on the SYN-ACK fast path, where captured clients get their SYN-ACK without waiting for
/// Arctic's TCP proxy. The duration is a whole number of jiffies at every kernel tick rate, so that it reads back from
/// the kernel exactly as it was written.
pub const VOUCHED_FOR: Duration = Duration::from_millis(200);
/// How long the kernel may repeat a SYN-ACK after it was first sent. This covers the repetitions after 1 s and 3 s, during which
/// the server's connection still waits for the client.
pub const RELEASED_FOR: Duration = Duration::from_millis(3200);
pub const LOOPBACK: &str = "lo";

/// The names of the sets in Arctic's nftables tables.
pub mod sets {
    pub const LIVENESS: &str = "liveness";
    pub const NOT_FORWARDED: &str = "not_forwarded";
    pub const ICMP_ERRORS: &str = "icmp_errors";
    pub(crate) const PEERS_V4: &str = "peers4";
    pub(crate) const PEERS_V6: &str = "peers6";
    pub const DHCP: &str = "dhcp";
    pub const MARKS: &str = "marks";
    pub const RELEASED: &str = "released";
    pub const VOUCHED_V4: &str = "vouched4";
    pub const VOUCHED_V6: &str = "vouched6";
    /// How the names of the sets with the results of trials begin.
    pub const TRIAL_PREFIX: &str = "trial_";
    /// How the names of the sets with the connections that a target peer wants as packets begin.
    pub const DECLINED_PREFIX: &str = "declined";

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

    pub const fn peers(family: super::Family) -> &'static str {
        match family {
            super::Family::V4 => PEERS_V4,
            super::Family::V6 => PEERS_V6,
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

    /// Returns whether this route applies to the host's own packets for only some destinations.
    fn is_narrow(&self) -> bool {
        self.interface.is_none() && !self.is_for_everything()
    }

    fn has_family(&self, family: Family) -> bool {
        self.families().any(|own| own == family)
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

/// Everything about a host that its nftables tables, policy rules and routing lock depend on. The default captures nothing.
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
    /// The parts of the other routes whose traffic must not take the default route, most preferred first. Unlike guards, they
    /// leave alone the flows that plain routing has already carried.
    pub holds: Vec<Capture>,
    /// The private networks that peers route to this host, and that its default route would send to its provider.
    pub unrouted: Vec<IpNet>,
    pub public_uplinks: Vec<PublicUplink>,
    pub closed_uplinks: Vec<ClosedUplink>,
    /// The direct routes for certain clients or ports, which make an exception to the holds.
    pub unheld: Vec<Selector>,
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
    /// Whether a service of this host answers its clients early, and so may use the SYN-ACK fast path.
    pub answers_early: bool,
    /// Whether rules can pass packets to the agent by nflog.
    pub can_log: bool,
    pub entry: TcpEntry,
    pub exceptions: Exceptions,
    pub outer_packets: Vec<OuterPackets>,
    /// The fwmark bits of mwan3, OpenWrt's multi-WAN balancer, if it runs on a host with named uplinks. Otherwise this is 0.
    pub balancer_mask: u32,
    /// The addresses of each named uplink, if another program routes by fwmarks.
    pub uplinks: BTreeMap<String, Vec<IpAddr>>,
    /// The public addresses of this host that peers route to it, each with the address that it has behind the NAT.
    pub public_addresses: BTreeMap<IpAddr, IpAddr>,
    pub public_sources: Vec<arctic_core::routing::PublicSource>,
    /// The addresses of this host, if it is a server.
    pub server_addresses: Vec<arctic_core::routing::ServerAddress>,
    /// Whether rules can undo NAT in a packet, and pass it to the agent.
    pub can_replay: bool,
    /// Whether the IP tunnel can carry TCP.
    pub carries_tcp_packets: bool,
    /// The services of the whole cluster that carry all of their TCP as packets.
    pub tcp_as_packets: BTreeSet<ServiceId>,
    pub has_tftp_helper: bool,
    pub has_flowtable: bool,
    /// Whether a firewall can reroute the packets of this host by restoring their connection's mark.
    pub has_rerouting_chain: bool,
    /// Whether rules can give labels to tracked connections.
    pub has_labels: bool,
    /// Whether this host is the target of a service.
    pub is_target: bool,
    /// Whether this host is an inline server.
    pub is_inline: bool,
    /// Whether the proxy of this process or of a draining one may have connections. They can outlast their service.
    pub may_have_proxied: bool,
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
            holds: vec![],
            unrouted: vec![],
            public_uplinks: vec![],
            closed_uplinks: vec![],
            unheld: vec![],
            carries_tcp_packets: false,
            own_networks: BTreeSet::new(),
            tunnel: None,
            place: *POLICY_PLACES.end(),
            foreign_marks: BTreeSet::new(),
            bridged: BTreeSet::new(),
            lacks: BTreeSet::new(),
            is_v6_off: false,
            engine_answers: false,
            answers_early: false,
            can_log: false,
            entry: TcpEntry::default(),
            exceptions: Exceptions::default(),
            outer_packets: vec![],
            balancer_mask: 0,
            uplinks: BTreeMap::new(),
            public_addresses: BTreeMap::new(),
            public_sources: vec![],
            server_addresses: vec![],
            can_replay: false,
            tcp_as_packets: BTreeSet::new(),
            has_tftp_helper: false,
            has_flowtable: false,
            has_rerouting_chain: false,
            has_labels: false,
            is_target: false,
            can_count: false,
            delivery: None,
            highest_mark: 0,
            is_inline: false,
            may_have_proxied: false,
            lost_device: None,
        }
    }
}

impl Ruleset {
    /// Returns whether the routing lock stops any traffic.
    pub fn has_lock(&self) -> bool {
        !self.guards.is_empty() || !self.holds.is_empty()
    }

    /// Returns the rules that must stay in the kernel after the agent has stopped, if any route fails closed or is held.
    pub fn guards_alone(&self) -> Option<Self> {
        self.has_lock().then(|| self.without_agent())
    }

    /// Returns the rules that work without an agent. Even without a guard or a hold, they drop the packets for aliases.
    pub fn without_agent(&self) -> Self {
        Self {
            holds: self.holds.clone(),
            unheld: self.unheld.clone(),
            closed_uplinks: self.closed_uplinks.clone(),
            mask: self.mask,
            peers: self.peers.clone(),
            guards: self.guards.clone(),
            own_networks: self.own_networks.clone(),
            place: self.place,
            foreign_marks: self.foreign_marks.clone(),
            bridged: self.bridged.clone(),
            lacks: self.lacks.clone(),
            is_v6_off: self.is_v6_off,
            has_labels: self.has_labels,
            ..Self::default()
        }
    }

    /// Returns the ruleset for a kernel on which only the routing lock works. It also locks the ordinary routes, except those for
    /// everything, which would cut the site off from the Internet.
    pub fn failing_closed(&self) -> Self {
        let narrow = self.captures.iter().filter(|capture| !capture.is_for_everything());
        Self { guards: self.guards.iter().chain(narrow).cloned().collect(), ..self.clone() }
    }

    /// Returns the highest fwmark number among the services whose routes are captured, or 0 if there are none.
    fn last_mark(&self) -> u32 {
        self.captures.iter().map(|capture| capture.mark).max().unwrap_or(0)
    }

    /// Returns the fwmark value and mask pairs for the policy rules that route captured TCP. A mark number is left out
    /// if another program's policy rule matches it, unless a service uses that number.
    pub(crate) fn mark_blocks(&self) -> Vec<(u32, u32)> {
        let mut runs: Vec<Range<u32>> = vec![];
        for mark in (1..=self.last_mark()).filter(|mark| self.owns_mark(*mark)) {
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

    /// Returns the device to which the SYNs of clients are forwarded.
    pub fn tcp_device(&self) -> Option<&Tunnel> {
        self.tunnel.as_ref().filter(|_| self.must_forward_tcp())
    }

    /// Returns whether there is TCP to capture, and the forward chains must see it.
    pub(crate) fn must_forward_tcp(&self) -> bool {
        self.entry != TcpEntry::Input && !self.captures.is_empty() && self.tcp_lacks().is_none()
    }

    fn owns_mark(&self, number: u32) -> bool {
        !self.foreign_marks.contains(&number) || self.captures.iter().any(|capture| capture.mark == number)
    }

    /// Returns whether this host has a route, or may still have connections that one has captured. A server always
    /// counts, because its proxy needs the same rules to connect to it from an alias.
    fn is_source(&self) -> bool {
        let may_have_connections = self.highest_mark > 0 || !self.server_addresses.is_empty();
        !self.captures.is_empty() || may_have_connections && self.intercept != Intercept::default()
    }

    fn can_proxy(&self, family: Family) -> bool {
        self.tcp_lacks().is_none() && self.intercept.of(family).is_some()
    }

    fn routed_families(&self) -> impl Iterator<Item = Family> {
        Family::BOTH.into_iter().filter(|family| self.captures.iter().any(|capture| capture.has_family(*family)))
    }

    fn bridged_families(&self) -> impl Iterator<Item = Family> {
        self.routed_families().filter(|family| self.bridged.contains(family))
    }

    fn proxied_families(&self) -> impl Iterator<Item = Family> {
        self.routed_families().filter(|family| self.can_proxy(*family))
    }
}
