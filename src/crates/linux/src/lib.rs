//! All of Arctic's Linux-specific code. It configures the host's kernel over netlink and runs no external commands.

mod address_probe;
mod announce;
pub mod capability;
mod claim;
pub mod conntrack;
pub mod cpu_quota;
pub mod datagram;
mod dns;
pub mod egress;
pub mod ethtool;
mod features;
pub mod heap;
pub mod host_sockets;
mod ingress;
mod interface;
mod legacy_iptables;
mod lines;
mod link;
pub mod listener;
mod monitor;
#[cfg(any(target_env = "musl", test))]
pub mod musl;
pub mod names;
pub mod net;
mod netlink;
mod netlink_socket;
mod nflog;
mod nft;
mod observer;
mod packet;
pub mod packet_rules;
pub mod ports;
pub mod reinject;
pub mod replay;
mod routing;
mod rtnl;
pub mod run_queue;
pub mod segmentation;
pub mod sockets;
pub mod synack;
mod sysctl;
pub mod time_zone;
pub mod tun;
mod uplinks;
pub mod verdicts;
pub mod wire;

pub use claim::HostClaim;
pub use conntrack::translated_destination;
#[cfg(feature = "fuzzing")]
pub use nft::fuzzing;
pub use routing::{host_routes::is_delivered_locally, socket_routes::SocketRoutes};

use arctic_core::{
    model::lock,
    routing::{KernelRoute, NextHop},
};
use arctic_host::kernel::{
    Barrier, BoxFuture, DefaultRoute, DeliverySupport, Expression, Family, Fingerprint, FirewallObserver, FlowFilter,
    FramePort, Hints, HostFacts, HostRouting, HostSetting, Interface, InterfaceChange, IpForwarding, Kernel,
    KernelError, LogicalInterface, Mac, MarkMask, Neighbours, NewMark, Obstacle, OpenFlow, OuterPackets, Owned,
    PolicyChange, PolicyRouting, RefusedRules, RoutingLock, Ruleset, Sample, SettingsChange, Taken, TcpEntry,
    UplinkFacts,
};
use features::Feature;
use libc::NETLINK_NETFILTER;
use monitor::Monitor;
use netlink::Netlink;
use routing::{host_routes, host_routing, main_table::MainTableReader, policy, rule, spare_routes};
use rtnl::Rtnl;
use rustix::{
    process::{Resource, Rlimit, getrlimit, setrlimit},
    time::{ClockId, clock_gettime},
};
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use sysctl::NeededBy;
use tokio::sync::watch;

/// Access to the kernel in the network namespace of the thread that called `open`. All netlink sockets are opened in
/// that call and keep their namespace, so later calls may come from any thread.
pub struct LinuxKernel {
    sockets: Arc<Mutex<Sockets>>,
    sysctls: Arc<Mutex<sysctl::Sysctls>>,
    liveness: Arc<Mutex<nft::Liveness>>,
    /// A separate socket for the host's routes. A large table takes seconds to read, and must not hold up the requests on
    /// `sockets`.
    host_routes: Arc<Mutex<Rtnl>>,
    /// A separate socket for other programs' rules and sets, which can take as long.
    foreign_rules: Arc<Mutex<Netlink>>,
    main_table: Arc<Mutex<MainTableReader>>,
    host_routing: Arc<Mutex<host_routing::Reader>>,
    line_programs: Arc<Mutex<lines::Programs>>,
    /// The fwmark with which a route lookup sees plain routing instead of the routing lock.
    exempt_mark: AtomicU32,
    monitor: Monitor,
}

/// The netlink sockets for requests. Each handles one request at a time.
struct Sockets {
    netfilter: Netlink,
    route: Rtnl,
    diagnostics: Option<Netlink>,
    tables: nft::Written,
    lacks: Feature<BTreeSet<Expression>>,
    has_tftp_helper: Option<bool>,
    can_count: bool,
    has_connection_labels: Option<bool>,
    rerouting: nft::Rerouting,
    delivery_support: Feature<DeliverySupport>,
}

impl LinuxKernel {
    /// Opens the netlink sockets and starts listening for changes. It needs CAP_NET_ADMIN and a tokio runtime.
    pub fn open() -> Result<Self, KernelError> {
        Self::open_sockets().map_err(|e| failed("opening netlink sockets", &e))
    }

    fn open_sockets() -> io::Result<Self> {
        let (netfilter, route) = (Netlink::open(NETLINK_NETFILTER)?, Rtnl::open_strict()?);
        let sockets = Sockets {
            netfilter,
            route,
            diagnostics: host_sockets::open(),
            tables: nft::Written::default(),
            lacks: Feature::Unknown,
            has_tftp_helper: None,
            can_count: false,
            has_connection_labels: None,
            rerouting: nft::Rerouting::default(),
            delivery_support: Feature::Unknown,
        };
        let sockets = Arc::new(Mutex::new(sockets));
        let monitor = Monitor::start(&sockets)?;
        let host_routes = Arc::new(Mutex::new(Rtnl::open_strict()?));
        let main_table = Arc::new(Mutex::new(MainTableReader::new(Rtnl::open_strict()?, monitor.route_changes())));
        Ok(Self {
            sockets,
            sysctls: Arc::default(),
            liveness: Arc::new(Mutex::new(nft::Liveness::open()?)),
            host_routes,
            foreign_rules: Arc::new(Mutex::new(Netlink::open(NETLINK_NETFILTER)?)),
            main_table,
            host_routing: Arc::default(),
            line_programs: Arc::default(),
            exempt_mark: AtomicU32::new(0),
            monitor,
        })
    }

    /// Sets `file` as the place where the original values of changed sysctls are saved, so that they can be restored
    /// later.
    pub fn remembering(self, file: PathBuf) -> Self {
        Self { sysctls: Arc::new(Mutex::new(sysctl::Sysctls::saved_in(file))), ..self }
    }

    /// Runs `work` on a blocking thread, because a large ruleset keeps the kernel busy for tens of milliseconds.
    fn run<T: Send + 'static>(
        &self,
        attempted: &'static str,
        work: impl FnOnce(&mut Sockets) -> Result<T, KernelError> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, KernelError>> {
        run_with(self.sockets.clone(), attempted, work)
    }
}

fn run_with<S: Send + 'static, T: Send + 'static>(
    sockets: Arc<Mutex<S>>,
    attempted: &'static str,
    work: impl FnOnce(&mut S) -> Result<T, KernelError> + Send + 'static,
) -> BoxFuture<'static, Result<T, KernelError>> {
    Box::pin(async move {
        // At worst, a panic leaves unread responses, which the next request discards.
        let done = tokio::task::spawn_blocking(move || work(&mut lock(&sockets))).await;
        done.unwrap_or_else(|e| Err(KernelError::new(attempted, e.to_string())))
    })
}

/// Converts an I/O error into a `KernelError` for the operation `attempted`.
fn failed(attempted: impl Into<String>, e: &io::Error) -> KernelError {
    KernelError { attempted: attempted.into(), errno: e.raw_os_error(), reason: e.to_string() }
}

impl Kernel for LinuxKernel {
    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> BoxFuture<'a, Result<(), KernelError>> {
        let ruleset = ruleset.clone();
        let liveness = self.liveness.clone();
        self.run("replacing the nftables tables", move |s| {
            s.lacks.retry_if_incomplete();
            s.delivery_support.retry_if_incomplete();
            s.tables.replace(&s.netfilter, ruleset.program())?;
            lock(&liveness).follow(s.tables.tables());
            Ok(())
        })
    }

    fn feed_liveness(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        run_with(self.liveness.clone(), nft::RENEWING, |liveness| liveness.renew())
    }

    fn remove_tables(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async {
            // Remove the routing lock first, because without the tables it would stop exempt traffic too.
            let unlocked = self.set_routing_lock(&RoutingLock::default()).await;
            let liveness = self.liveness.clone();
            let removed = self.run("removing the nftables tables", move |s| {
                lock(&liveness).follow(None);
                tun::remove_parked(&s.route);
                s.tables.remove(&s.netfilter)
            });
            removed.await.and(unlocked.map(drop))
        })
    }

    fn remove_inline(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("removing the inline rules and filters", |_| wire::remove_all())
    }

    fn set_routing_lock<'a>(&'a self, wanted: &'a RoutingLock) -> BoxFuture<'a, Result<bool, KernelError>> {
        let (wanted, sysctls) = (wanted.clone(), self.sysctls.clone());
        self.exempt_mark.store(wanted.exempt_mark, Ordering::Relaxed);
        Box::pin(async move {
            let attempted = "configuring the routing lock";
            let read_routed = run_with(self.main_table.clone(), attempted, |reader| Ok(reader.read()?.1.networks()));
            let routed = if wanted.destinations.is_empty() { Ok(vec![]) } else { read_routed.await };
            let networks = routed.clone().unwrap_or_default();
            let written = self.run(attempted, move |s| {
                let outcome = routing::lock::set(&s.route, &wanted, &networks)?;
                let loose = outcome.plain_links.into_iter().map(|link| HostSetting::LooseReversePath { link });
                lock(&sysctls).set(NeededBy::RoutingLock, loose.collect())?;
                Ok(outcome.has_changed)
            });
            routed.and(written.await)
        })
    }

    fn read_server_ports(&self) -> BoxFuture<'_, Result<BTreeSet<u16>, KernelError>> {
        let attempted = "reading the ports of the host's servers";
        self.run(attempted, move |_| host_sockets::server_ports().map_err(|e| failed(attempted, &e)))
    }

    fn delivery_support(&self) -> BoxFuture<'_, Result<DeliverySupport, KernelError>> {
        self.run("checking how the firewall can judge deliveries", |s| {
            s.delivery_support.get(|| nft::delivery_support(&s.netfilter), |found| found.can_log)
        })
    }

    fn observer(&self) -> Option<&dyn FirewallObserver> {
        Some(self)
    }

    fn has_connection_labels(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("checking whether connections can have labels", |s| {
            let known = s.has_connection_labels.map_or_else(|| nft::has_connection_labels(&s.netfilter), Ok)?;
            Ok(*s.has_connection_labels.insert(known))
        })
    }

    fn has_conntrack_netlink(&self) -> BoxFuture<'_, bool> {
        let asked = self.run("checking for conntrack", |s| Ok(conntrack::is_available(&s.netfilter)));
        Box::pin(async { asked.await == Ok(true) })
    }

    fn try_rules(&self, ruleset: &Ruleset) -> BoxFuture<'_, Result<Result<(), RefusedRules>, KernelError>> {
        let tables = ruleset.program();
        self.run("trying the rules", |s| nft::try_tables(&s.netfilter, tables))
    }

    fn reroute_carried_flows(&self, mask: MarkMask) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("ending the offloading of flows", move |s| conntrack::reroute_carried(&s.netfilter, mask))
    }

    fn has_flowtable(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("looking for flowtables", |s| nft::has_flowtable(&s.netfilter))
    }

    fn has_rerouting_chain(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        self.run("reading the firewall's chains", |s| s.rerouting.has_chain(&s.netfilter))
    }

    fn read_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<Vec<OpenFlow>, KernelError>> {
        self.run("reading tracked connections", move |s| conntrack::read_open(&s.netfilter, &is_selected))
    }

    fn read_routed_sockets(&self, mask: MarkMask) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, KernelError>> {
        self.run("reading the host's TCP sockets", move |s| host_sockets::routed(s.diagnostics.as_ref(), mask))
    }

    fn reclaim_flows(&self, mask: MarkMask, new_mark: NewMark) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("changing tracked connections", move |s| conntrack::reclaim(&s.netfilter, mask, &new_mark))
    }

    fn read_outer_packets(&self) -> BoxFuture<'_, Result<Vec<OuterPackets>, KernelError>> {
        let main_table = self.main_table.clone();
        run_with(self.line_programs.clone(), "reading the tunnels of the host's lines", move |programs| {
            // The search for programs may be slow, so it must not keep others from reading the table.
            let (mut found, served) = lines::outer_packets(lock(&main_table).read()?.1)?;
            found.extend(programs.outer_packets(&served));
            Ok(found.into_iter().collect())
        })
    }

    fn read_logical_interfaces(&self) -> BoxFuture<'_, Result<Vec<LogicalInterface>, KernelError>> {
        let attempted = "asking netifd for OpenWrt's interfaces";
        run_with(Arc::default(), attempted, move |()| lines::logical_interfaces().map_err(|e| failed(attempted, &e)))
    }

    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> BoxFuture<'a, Result<PolicyChange, KernelError>> {
        let policy = policy.clone();
        self.run("configuring policy routing", move |s| policy::set(&s.route, &policy))
    }

    fn set_interface<'a>(&'a self, interface: &'a Interface) -> BoxFuture<'a, Result<InterfaceChange, KernelError>> {
        let interface = interface.clone();
        self.run("configuring an interface", move |s| interface::set(&s.route, &interface))
    }

    fn remove_interface<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), KernelError>> {
        let name = name.to_owned();
        self.run("removing an interface", move |s| interface::remove(&s.route, &name))
    }

    fn set_host_settings<'a>(
        &'a self,
        wanted: &'a BTreeSet<HostSetting>,
    ) -> BoxFuture<'a, Result<SettingsChange, KernelError>> {
        let (sysctls, wanted) = (self.sysctls.clone(), wanted.clone());
        self.run("applying the required sysctl settings", move |_| lock(&sysctls).set(NeededBy::Network, wanted))
    }

    fn hold_host_settings(&self) -> BoxFuture<'_, Result<SettingsChange, KernelError>> {
        let sysctls = self.sysctls.clone();
        self.run("checking the sysctl settings", move |s| {
            let mut change = lock(&sysctls).hold()?;
            // Writing the rules again works even where /proc/sys is read-only.
            let accounting = sysctl::missing_accounting().filter(|_| s.tables.needs_accounting());
            change.set.extend(accounting.filter(|_| s.tables.put_back(&s.netfilter)));
            Ok(change)
        })
    }

    fn frame_port<'a>(&'a self, link: &'a str) -> BoxFuture<'a, Result<Box<dyn FramePort>, KernelError>> {
        let name = link.to_owned();
        Box::pin(async move {
            let attempted = format!("listening for DHCP on interface {name}");
            let missing = KernelError::from_errno(attempted.clone(), libc::ENODEV);
            let host = self.read_host().await?;
            let found = host.links.iter().find(|(_, link)| link.name == name);
            let index = found.map(|(index, _)| *index).ok_or(missing)?;
            let port = packet::Port::of_dhcp(index).map_err(|e| KernelError::new(attempted, e.to_string()))?;
            Ok(Box::new(port) as Box<dyn FramePort>)
        })
    }

    fn default_route(&self) -> BoxFuture<'_, Result<Option<DefaultRoute>, KernelError>> {
        run_with(self.main_table.clone(), "reading the default route", |reader| Ok(reader.read()?.1.default_route()))
    }

    fn who_has<'a>(&'a self, link: &'a str, address: IpAddr) -> BoxFuture<'a, Result<Option<Mac>, KernelError>> {
        Box::pin(async move {
            let attempted = || format!("checking whether {address} is in use on {link}");
            let missing = || KernelError::from_errno(attempted(), libc::ENODEV);
            let host = self.read_host().await?;
            let (index, found) = host.links.iter().find(|(_, found)| found.name == link).ok_or_else(missing)?;
            let mac = found.mac.ok_or_else(missing)?;
            if !found.connected {
                return Err(KernelError::new(attempted(), "the interface is not connected to a network"));
            }
            address_probe::who_has(*index, mac, address).await.map_err(|e| KernelError::new(attempted(), e.to_string()))
        })
    }

    fn can_forward_tcp(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { reinject::is_permitted() })
    }

    fn end_forwarding(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        let sysctls = self.sysctls.clone();
        self.run("turning IP forwarding off", move |_| lock(&sysctls).end_forwarding())
    }

    fn set_forwarding(&self, on: bool, entry: TcpEntry) -> BoxFuture<'_, Result<bool, KernelError>> {
        let sysctls = self.sysctls.clone();
        self.run("configuring IP forwarding", move |_| {
            let mut sysctls = lock(&sysctls);
            sysctls.forwards_tcp = on && entry != TcpEntry::Input;
            let wanted = if on { sysctls.forwarding_settings() } else { BTreeSet::new() };
            let SettingsChange { set, restored, refused } = sysctls.set(NeededBy::Tunnel, wanted)?;
            // Only IPv4 forwarding is required. It works even if IPv6 forwarding cannot be enabled.
            if refused.contains(&HostSetting::Forwarding) {
                let refusal = KernelError::from_errno("enabling IP forwarding", libc::EROFS);
                return Err(sysctl::with_container_hint(refusal, &[&HostSetting::Forwarding]));
            }
            Ok(!set.is_empty() || !restored.is_empty())
        })
    }

    fn read_owned(&self) -> BoxFuture<'_, Result<Owned, KernelError>> {
        self.run("reading the agent's nftables tables and policy routing", |s| {
            let tables = s.tables.read(&s.netfilter)?;
            let policy = policy::Installed::read(&s.route)?.items();
            Ok(Owned { tables, policy })
        })
    }

    fn read_neighbours(&self) -> BoxFuture<'_, Result<Neighbours, KernelError>> {
        self.run("reading other programs' network configuration", |s| {
            let (bridged, is_v6_off) = (sysctl::bridged(), sysctl::is_v6_off());
            let mut found = Neighbours { bridged, is_v6_off, ..Neighbours::default() };
            for family in Family::BOTH {
                found.rules.extend(rule::read_foreign(&s.route, family)?);
            }
            found.lacks = s.lacks.get(|| nft::lacks(&s.netfilter), BTreeSet::is_empty)?;
            Ok(found)
        })
    }

    fn read_ip_forwarding(&self) -> BoxFuture<'_, Result<IpForwarding, KernelError>> {
        let sysctls = self.sysctls.clone();
        self.run("reading the settings for IP forwarding", move |_| Ok(lock(&sysctls).ip_forwarding()))
    }

    fn read_barriers<'a>(&'a self, taken: &'a Taken) -> BoxFuture<'a, Result<Vec<Barrier>, KernelError>> {
        let taken = taken.clone();
        run_with(self.foreign_rules.clone(), "checking the host's firewall rules", move |netlink| {
            nft::find_barriers(netlink, &taken)
        })
    }

    fn read_obstacles<'a>(&'a self, samples: &'a [Sample]) -> BoxFuture<'a, Result<Vec<Obstacle>, KernelError>> {
        let samples = samples.to_vec();
        run_with(self.foreign_rules.clone(), "checking the host's firewall rules", move |netlink| {
            nft::find_obstacles(netlink, &samples)
        })
    }

    fn check_firewall_is_readable(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("checking the host's firewall rules", |_| nft::check_readable())
    }

    fn read_host_routing(&self) -> BoxFuture<'_, Result<HostRouting, KernelError>> {
        let reader = self.host_routing.clone();
        run_with(self.host_routes.clone(), "reading the host's routing", move |rtnl| lock(&reader).read(rtnl))
    }

    fn has_tftp_helper(&self) -> BoxFuture<'_, bool> {
        let asked = self.run("checking for the TFTP helper", |s| {
            Ok(*s.has_tftp_helper.get_or_insert_with(|| nft::has_tftp_helper(&s.netfilter)))
        });
        Box::pin(async { asked.await == Ok(true) })
    }

    fn set_direct_line(&self, link: Option<u32>) -> BoxFuture<'_, Result<(), KernelError>> {
        self.run("choosing the line for plain routing", move |s| spare_routes::set_direct_line(&s.route, link))
    }

    fn route_aliases(&self, on: bool) -> BoxFuture<'_, Result<(), KernelError>> {
        let mark = self.exempt_mark.load(Ordering::Relaxed);
        self.run("routing the IPv6 aliases", move |s| spare_routes::route_aliases(&s.route, on, mark))
    }

    fn read_firewall_version(&self) -> BoxFuture<'_, Result<u64, KernelError>> {
        let commits = self.monitor.foreign_commits();
        self.run("checking whether the host's firewall has changed", move |_| {
            // Rules that cannot be watched count as changed at every reading.
            let unseen = legacy_iptables::may_change_unseen().then(tokio::time::Instant::now);
            Ok(BuildHasherDefault::<DefaultHasher>::default().hash_one((commits, legacy_iptables::layouts(), unseen)))
        })
    }

    fn has_ufw(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        run_with(self.foreign_rules.clone(), "checking the host's firewall rules", |netlink| nft::has_ufw(netlink))
    }

    fn delete_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<usize, KernelError>> {
        self.run("deleting tracked connections", move |s| conntrack::delete(&s.netfilter, &is_selected))
    }

    fn read_host(&self) -> BoxFuture<'_, Result<HostFacts, KernelError>> {
        self.run("reading links and addresses", |s| link::read(&s.route))
    }

    fn read_uplinks(&self) -> BoxFuture<'_, Result<Vec<UplinkFacts>, KernelError>> {
        run_with(self.main_table.clone(), "reading the state of the uplinks", |reader| {
            reader.read().and_then(|(rtnl, table)| uplinks::read(rtnl, table))
        })
    }

    fn read_routes(&self) -> BoxFuture<'_, Result<Vec<KernelRoute>, KernelError>> {
        run_with(self.host_routes.clone(), "reading the host's routes", |rtnl| host_routes::read(rtnl))
    }

    fn next_hop(&self, ip: IpAddr) -> BoxFuture<'_, Result<Option<NextHop>, KernelError>> {
        let mark = self.exempt_mark.load(Ordering::Relaxed);
        run_with(self.host_routes.clone(), "looking up a route", move |rtnl| host_routes::next_hop(rtnl, ip, mark))
    }

    fn route_changes(&self) -> watch::Receiver<()> {
        self.monitor.route_changes()
    }

    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint {
        nft::expected(&ruleset.program())
    }

    fn changes(&self) -> watch::Receiver<Hints> {
        self.monitor.hints()
    }
}

/// Raises the soft limit on open files to the hard limit. Each flow needs two descriptors, and the usual soft limit of
/// 1,024 exists only for programs that use `select`.
pub fn raise_open_files() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(e) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!("cannot raise the limit on open files: {e}");
    }
}

pub fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the time since boot. Unlike `Instant`, it includes the time for which the host was suspended.
pub(crate) fn since_boot() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}
