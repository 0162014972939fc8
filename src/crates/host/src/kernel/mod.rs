//! A model of the kernel state that Arctic owns: two nftables tables, policy rules and their routes, and the interfaces
//! of services.
//!
//! The `Kernel` trait has two implementations: `os::LinuxKernel` uses netlink, and `FakeKernel` keeps the same state in
//! memory. Both pass the suite in `testing/contract.rs`. The contents of the tables are defined once, in
//! `Ruleset::program`. The real kernel encodes that program, and the fake and the tests interpret it
//! (`testing/classify.rs`).

mod captures;
mod exceptions;
mod flows;
mod host_routing;
pub mod inline;
mod interface;
mod lines;
mod mark;
mod neighbours;
mod observation;
mod own;
mod policy;
mod program;
mod routing_lock;
mod ruleset;
mod sample;
mod setting;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod trace;
mod uplinks;

pub use exceptions::{Arriving, Cause, Exceptions, Selector};
pub use host_routing::{HostRoute, HostRouting, HostRule};
pub use lines::{LogicalInterface, OuterPackets, device_of};
pub use observation::{Counts, FirewallObserver, ForeignChain, GaugeReading, Leg, ProbePacket, Tracer};
pub use routing_lock::{
    DEAD_END, LOCK_TABLES, LockAction, LockRule, LockSelector, RoutingLock, TABLE_EMPTY, TABLE_INTO_TUNNEL,
    latest_place_of_lock,
};
pub use ruleset::{
    ANNOUNCED_FOR, ANNOUNCEMENT_PROTOCOL, DELIVERY_CHAIN, DeliverySupport, Gauge, JUDGED_FOR, PROBED_CLIENT_OFFSET,
    REINJECTED_PRIORITY, RENEWING_PRIORITY, REOPENED_GROUP, TRIALS_GROUP, TcpEntry, VERDICTS_GROUP, main_table_alias,
    probe_alias, probe_aliases, sets, shared_alias,
};
pub use trace::{Blockage, Milestone, TEST_PORT, Trace, Watched};

pub use arctic_core::model::{Family, alias_network, onward_network};
pub use captures::Shape;
pub use flows::{FlowFilter, NewMark, OpenFlow, TrackedFlow};
pub use interface::{DefaultRoute, Interface, InterfaceChange, Link, MACVLAN, Mac};
pub use mark::MarkMask;
pub use neighbours::{Barrier, BarrierHook, Expression, ForeignRule, Neighbours, RefusedRules, SamplePacket, Taken};
pub use policy::{
    POLICY_LAST_RESORT, POLICY_PLACES, POLICY_PROTOCOL, POLICY_TABLES, PolicyChange, PolicyItem, PolicyRouting,
    PolicyRule, TABLE_CAPTURE, place_before,
};
pub use program::{
    Action, Base, Chain, ChainKind, Covers, Elements, FlowKey, Hook, Jump, Key, Label, Match, Origin, Rule, Set, Table,
};
pub use ruleset::{
    ANSWERS_GROUP, AS_PACKETS_FOR, Capture, ClosedUplink, DECLINING_PRIORITY, Intercept, LOOPBACK, NEIGHBOUR_DISCOVERY,
    PeerSocket, PublicUplink, RELEASED_FOR, Ruleset, TABLE_TCP, TABLE_TUNNEL, TRACED_PRIORITY, Tunnel, VOUCHED_FOR,
    VOUCHING_PRIORITY,
};
pub use sample::{DropPoint, Obstacle, Sample, SampleStage};
pub use setting::{HostSetting, IpForwarding, SettingsChange};
#[cfg(any(test, feature = "test-support"))]
pub use testing::{
    classify::{Arrival, Packet, Verdict, classify},
    contract::sample_rulesets,
    fake::{Blocked, FakeKernel, Fault, Operation},
};
pub use uplinks::UplinkFacts;

use arctic_core::{
    model::hex,
    routing::{KernelRoute, NextHop},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    time::Duration,
};
use tokio::sync::watch;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// How long the nftables liveness element lasts after its last refresh. The rules capture traffic only while this
/// element exists, so they stop if the agent dies (dataplane.md §7).
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(9);
/// How often the agent refreshes the nftables liveness element, which tells the capture rules that the agent is running.
pub const LIVENESS_REFRESH: Duration = Duration::from_secs(3);

/// Access to the kernel state that Arctic owns on one host. Every method is idempotent and leaves the objects of other
/// programs alone. A failed call leaves the nftables tables unchanged, but may have applied some policy rules and
/// kernel routes; see `set_policy`.
pub trait Kernel: Send + Sync {
    /// Replaces both of Arctic's nftables tables in one transaction, so that every packet sees either the old or the
    /// new rules. It also renews the liveness element, which tells the rules that the agent is running.
    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> BoxFuture<'a, Result<(), KernelError>>;

    /// Returns whether the agent has the permissions that `TcpEntry::Forward` needs.
    fn can_forward_tcp(&self) -> BoxFuture<'_, bool>;

    /// Resets the timeout of the nftables liveness element, which tells the rules that the agent is running, to
    /// `LIVENESS_TIMEOUT`. It waits for no other request, and does not notice missing tables.
    fn feed_liveness(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Removes both of Arctic's nftables tables, and the routing lock. This also succeeds if they do not exist.
    fn remove_tables(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Removes the table, the filters and the devices of an inline server, with its record of the connections that have lost data.
    fn remove_inline(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Makes Arctic's policy rules and kernel routes match `policy`. It adds what is missing, routes first, and then
    /// deletes what is surplus, rules first. An empty policy removes everything. After an error only some changes may
    /// have been applied, so the caller must retry.
    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> BoxFuture<'a, Result<PolicyChange, KernelError>>;

    /// If `on` is set, enables IP forwarding for IPv4 and IPv6 and keeps it enabled. Otherwise leaves it as it is. Returns
    /// whether any sysctl was changed. It also applies or restores the settings that `entry` needs.
    fn set_forwarding(&self, on: bool, entry: TcpEntry) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Turns off the IP forwarding that Arctic has turned on, unless a setting needs it or another program may rely on it
    /// by now (dataplane.md §3).
    fn end_forwarding(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Creates or updates a service's link so that it matches `interface` exactly. A new link or address is announced
    /// to the neighbours. Fails with `EEXIST` if another program's link has the same name. After an error some changes
    /// may have been applied, so call it again.
    fn set_interface<'a>(&'a self, interface: &'a Interface) -> BoxFuture<'a, Result<InterfaceChange, KernelError>>;

    /// Removes the link `name` if Arctic created it. This also succeeds if the link is missing or belongs to another program.
    fn remove_interface<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), KernelError>>;

    /// Opens a raw socket for DHCP on the named link.
    fn frame_port<'a>(&'a self, link: &'a str) -> BoxFuture<'a, Result<Box<dyn FramePort>, KernelError>>;

    /// Returns the host's IPv4 default route or, if it has none, its IPv6 default route.
    fn default_route(&self) -> BoxFuture<'_, Result<Option<DefaultRoute>, KernelError>>;

    /// Returns the MAC address of the neighbour that uses `address` on the named link, or `None` if no host responds
    /// within about a second. The ARP or neighbour discovery probe comes from the link's MAC and does not claim the
    /// address (RFC 5227 §2.1.1, RFC 4862 §5.4).
    fn who_has<'a>(&'a self, link: &'a str, address: IpAddr) -> BoxFuture<'a, Result<Option<Mac>, KernelError>>;

    /// Applies the `wanted` sysctls unless their values are already adequate, and restores those that Arctic changed
    /// earlier and no longer wants.
    /// Settings of missing links are skipped.
    fn set_host_settings<'a>(
        &'a self,
        wanted: &'a BTreeSet<HostSetting>,
    ) -> BoxFuture<'a, Result<SettingsChange, KernelError>>;

    /// Reapplies the wanted sysctls that other programs have changed since they were set. The result also
    /// lists those that another call has restored since the last call of this method.
    fn hold_host_settings(&self) -> BoxFuture<'_, Result<SettingsChange, KernelError>>;

    /// Reads Arctic's current nftables tables and policy routing from the kernel. `read_host` reports the interfaces.
    fn read_owned(&self) -> BoxFuture<'_, Result<Owned, KernelError>>;

    /// Reads the policy rules of other programs and the kernel limitations that affect Arctic's rules.
    fn read_neighbours(&self) -> BoxFuture<'_, Result<Neighbours, KernelError>>;

    /// Reads whether the host forwards IP packets.
    fn read_ip_forwarding(&self) -> BoxFuture<'_, Result<IpForwarding, KernelError>>;

    /// Evaluates the host's firewall for sample packets that represent Arctic's traffic, and returns the chains that
    /// are certain to drop them.
    fn read_barriers<'a>(&'a self, taken: &'a Taken) -> BoxFuture<'a, Result<Vec<Barrier>, KernelError>>;

    /// Returns the nftables chains of other programs that would drop any of the sample packets.
    fn read_obstacles<'a>(&'a self, samples: &'a [Sample]) -> BoxFuture<'a, Result<Vec<Obstacle>, KernelError>>;

    /// Fails if the host has firewall rules that `read_obstacles` cannot see.
    fn check_firewall_is_readable(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    fn read_host_routing(&self) -> BoxFuture<'_, Result<HostRouting, KernelError>>;

    /// Returns whether conntrack can follow a TFTP transfer to its new port.
    fn has_tftp_helper(&self) -> BoxFuture<'_, bool>;

    /// Makes plain IPv4 routing use the default route of the given interface. `None` restores the host's own choice of route.
    fn set_direct_line(&self, link: Option<u32>) -> BoxFuture<'_, Result<(), KernelError>>;

    /// If `on` is set, adds a default route for the tunnel's IPv6 alias addresses on a host whose own default routes apply only
    /// to certain source prefixes. Otherwise removes that route.
    fn route_aliases(&self, on: bool) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Returns a number that changes when another program changes its firewall, even if only the elements of a set.
    fn read_firewall_version(&self) -> BoxFuture<'_, Result<u64, KernelError>>;

    /// Returns whether the firewall ufw is enabled.
    fn has_ufw(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Deletes the selected entries of the connection tracking table, and returns how many it deleted.
    fn delete_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<usize, KernelError>>;

    /// Makes the kernel's routing lock match `lock`. Traffic that both the old and the new lock stop never gets through. Returns
    /// whether anything changed, apart from the source addresses and MTUs that the lock copies from plain routing.
    fn set_routing_lock<'a>(&'a self, lock: &'a RoutingLock) -> BoxFuture<'a, Result<bool, KernelError>>;

    /// Returns the ports on which TCP servers of this host listen for other hosts. An ephemeral port counts only if its
    /// server belongs to root, because a client may get that port as soon as a short-lived server has gone.
    fn read_server_ports(&self) -> BoxFuture<'_, Result<BTreeSet<u16>, KernelError>>;

    /// Returns the means to count packets around other programs' chains. A simulated kernel without a firewall has none.
    fn observer(&self) -> Option<&dyn FirewallObserver>;

    /// Returns whether any firewall has a flowtable, whose flows skip all nftables chains.
    fn has_flowtable(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Returns whether any firewall has a chain in which a new fwmark reroutes the packets of this host.
    fn has_rerouting_chain(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Returns whether rules can give labels to tracked connections.
    fn has_connection_labels(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Returns whether conntrack's entries can be read and changed.
    fn has_conntrack_netlink(&self) -> BoxFuture<'_, bool>;

    /// Returns whether the kernel would accept the tables of `ruleset`. It installs nothing.
    fn try_rules(&self, ruleset: &Ruleset) -> BoxFuture<'_, Result<Result<(), RefusedRules>, KernelError>>;

    /// Ends the offloading of the flows that Arctic carries, and keeps their NAT. A flow that was offloaded while the rules were
    /// missing would otherwise keep the route that it had then.
    fn reroute_carried_flows(&self, mask: MarkMask) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Returns which optional kernel features are available for letting the host's firewall filter the traffic from the tunnel.
    fn delivery_support(&self) -> BoxFuture<'_, Result<DeliverySupport, KernelError>>;

    /// Returns the selected entries of the connection tracking table, except those of closed TCP connections.
    fn read_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<Vec<OpenFlow>, KernelError>>;

    /// Returns the local ends of the host's TCP connections whose sockets are neither the agent's nor bound to an interface.
    /// The set is empty if the kernel lacks `inet_diag`.
    fn read_routed_sockets(&self, mask: MarkMask) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, KernelError>>;

    /// Takes flows away from plain routing, even if they are offloaded. An entry with NAT is deleted. Any other gets a new
    /// connection mark, because after its deletion the server's next packet would make the client's packets count as replies.
    /// It also gets [`Label::Carried`], because a firewall may overwrite the mark with every packet.
    fn reclaim_flows(&self, mask: MarkMask, new_mark: NewMark) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Returns the packets in which the host's lines carry their traffic, if they are tunnels or translators.
    fn read_outer_packets(&self) -> BoxFuture<'_, Result<Vec<OuterPackets>, KernelError>>;

    /// Returns the interfaces of OpenWrt's network daemon, netifd. Other hosts have none.
    fn read_logical_interfaces(&self) -> BoxFuture<'_, Result<Vec<LogicalInterface>, KernelError>>;

    /// Reads the host's links and their addresses.
    fn read_host(&self) -> BoxFuture<'_, Result<HostFacts, KernelError>>;

    /// Reads the routes and counters of every interface.
    fn read_uplinks(&self) -> BoxFuture<'_, Result<Vec<UplinkFacts>, KernelError>>;

    /// Reads the default routes, and the routes for private networks, that other programs have given the host.
    fn read_routes(&self) -> BoxFuture<'_, Result<Vec<KernelRoute>, KernelError>>;

    /// Returns a watch channel that signals when the result of `read_routes` may have changed.
    fn route_changes(&self) -> watch::Receiver<()>;

    /// Returns the next hop of plain routing towards another host, if there is a route to it.
    fn next_hop(&self, ip: IpAddr) -> BoxFuture<'_, Result<Option<NextHop>, KernelError>>;

    /// Returns the fingerprint (hash) that Arctic's nftables tables have while exactly `ruleset` is applied.
    /// `read_owned` reports it as `tables`.
    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint;

    /// Returns a watch channel that signals when another program has changed the kernel state. Arctic's own writes are
    /// not signalled, and a lost kernel notification is treated as a change to everything.
    fn changes(&self) -> watch::Receiver<Hints>;
}

/// A raw Ethernet socket on one link, for the DHCP client of a service interface. It can send any frame, and receives
/// only UDP datagrams to the DHCP client port.
pub trait FramePort: Send + Sync {
    fn send(&self, frame: &[u8]) -> std::io::Result<()>;
    /// Receives the next frame, and is cancel-safe. An error means that the link was removed or is down.
    fn receive(&mut self) -> BoxFuture<'_, std::io::Result<Vec<u8>>>;
}

/// A digest of the chains, sets and ordered rules of both nftables tables. It excludes counters, handles and the
/// liveness element.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0[..8]))
    }
}

/// The nftables tables and policy routing of Arctic, as they currently exist in the kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Owned {
    /// The fingerprint of the nftables tables, or `None` if neither table exists.
    pub tables: Option<Fingerprint>,
    pub policy: BTreeSet<PolicyItem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostFacts {
    /// The host's links, by interface index.
    pub links: BTreeMap<u32, Link>,
}

impl HostFacts {
    /// Returns the networks to which the host is attached through a link that is up.
    pub fn networks(&self) -> BTreeSet<IpNet> {
        let up = self.links.values().filter(|link| link.up && link.name != "lo");
        let networks = up.flat_map(Link::set_addresses).map(|net| net.trunc());
        networks.filter(|net| (1..net.max_prefix_len()).contains(&net.prefix_len())).collect()
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.links.values().flat_map(|link| link.addresses.iter().map(|net| net.addr()))
    }
}

/// The facts about a host that are needed to work out what Arctic's nftables rules would do with a packet.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostView {
    /// The host's local and broadcast addresses. Multicast addresses need not be listed.
    pub not_forwarded: BTreeSet<IpAddr>,
    /// The names of the host's bridges.
    pub bridges: BTreeSet<String>,
    pub listener_v4: bool,
    pub listener_v6: bool,
    /// Whether the nftables liveness element still exists, so that the rules treat the agent as running.
    pub alive: bool,
}

/// Counts the kernel's notifications about changes that other programs made to each part of the kernel state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Hints {
    /// The number of changes that other programs made to Arctic's two nftables tables.
    pub tables: u64,
    /// How many times Arctic restored both nftables tables immediately after another program deleted one. Each case is
    /// also counted in `tables`.
    pub put_back: u64,
    /// The number of changes that other programs made to policy rules and to the routes in Arctic's routing tables.
    pub policy: u64,
    /// The number of changes that other programs made to the host's links and addresses.
    pub links: u64,
}

/// A request that the kernel rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{attempted}: {reason}")]
pub struct KernelError {
    /// A description of the kernel operation that failed, including the object that it was applied to.
    pub attempted: String,
    pub reason: String,
    /// The Linux error number, if there is one.
    pub errno: Option<i32>,
}

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EACCES: i32 = 13;
const EROFS: i32 = 30;

impl KernelError {
    pub fn new(attempted: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { attempted: attempted.into(), reason: reason.into(), errno: None }
    }
    pub fn from_errno(attempted: impl Into<String>, errno: i32) -> Self {
        let reason = std::io::Error::from_raw_os_error(errno).to_string();
        Self { attempted: attempted.into(), reason, errno: Some(errno) }
    }
    /// Returns whether a kernel request failed because the object that it should have changed does not exist.
    pub fn is_missing(&self) -> bool {
        self.errno == Some(ENOENT)
    }
    /// Returns whether a kernel request failed because the host or container does not permit the operation.
    pub fn is_forbidden(&self) -> bool {
        self.errno.is_some_and(|errno| [EPERM, EACCES, EROFS].contains(&errno))
    }
}
