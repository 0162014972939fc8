//! An in-memory kernel with the same methods and semantics as the real one, and with injectable faults.

mod controls;
mod firewall;

pub use firewall::Blocked;

use super::classify::{Packet, Verdict, classify};
use crate::kernel::{
    Barrier, BoxFuture, DefaultRoute, DeliverySupport, Expression, Family, Fingerprint, FirewallObserver, FlowFilter,
    ForeignRule, FramePort, Hints, HostFacts, HostRouting, HostSetting, HostView, Interface, InterfaceChange,
    IpForwarding, Kernel, KernelError, Link, LogicalInterface, MACVLAN, Mac, MarkMask, Neighbours, NewMark, Obstacle,
    OpenFlow, OuterPackets, Owned, PolicyChange, PolicyItem, PolicyRouting, RefusedRules, RoutingLock, Ruleset, Sample,
    SettingsChange, Table, Taken, TcpEntry, TrackedFlow,
};
use arctic_core::model::lock;
use arctic_core::routing::{KernelRoute, NextHop};
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
};
use tokio::sync::watch;

const MISSING: i32 = 2;
const EXISTS: i32 = 17;
const NO_DEVICE: i32 = 19;

/// A fault that affects the next write to the fake kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// An injected fault: the next write to the fake kernel fails and changes nothing, except that half of a policy
    /// routing change is applied.
    Exists,
    Busy,
    NoBuffers,
    Interrupted,
    /// An injected fault: another program deletes an nftables rule and a policy rule or route just before the next
    /// write to the fake kernel, and a notification is sent.
    ForeignEdit,
    /// An injected fault like `ForeignEdit`, in which another program deletes some of Arctic's rules, but no change
    /// notification is sent.
    LostNotification,
    /// An injected fault: both of Arctic's nftables tables are deleted just before the next write to the fake kernel.
    Vanished,
}

impl Fault {
    const fn errno(self) -> Option<i32> {
        match self {
            Fault::Exists => Some(EXISTS),
            Fault::Busy => Some(16),
            Fault::NoBuffers => Some(105),
            Fault::Interrupted => Some(4),
            Fault::ForeignEdit | Fault::LostNotification | Fault::Vanished => None,
        }
    }
}

/// A write to the fake kernel that took effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    ReplaceTables,
    FeedLiveness,
    RemoveTables,
    AddPolicy(PolicyItem),
    DeletePolicy(PolicyItem),
    /// The interface with this name was created or changed.
    SetInterface(String),
    RemoveInterface(String),
    SetHostSettings,
    SetForwarding(bool),
}

#[derive(Default)]
struct State {
    tables: Option<Vec<Table>>,
    alive: bool,
    policy: BTreeSet<PolicyItem>,
    routing_lock: RoutingLock,
    flows: Vec<TrackedFlow>,
    are_flows_unreadable: bool,
    forwards: bool,
    uplinks: Vec<crate::kernel::UplinkFacts>,
    faults: VecDeque<Fault>,
    operations: Vec<Operation>,
    host: HostFacts,
    default_route: Option<DefaultRoute>,
    routes: Vec<KernelRoute>,
    host_routing: HostRouting,
    firewall: firewall::Firewall,
    neighbours: Neighbours,
    holders: BTreeMap<IpAddr, Mac>,
    one_mac: bool,
    settings: BTreeSet<HostSetting>,
    ports_opened: u32,
    /// How long a reading of the other programs' policy rules takes.
    read_delay: std::time::Duration,
}

/// The kernel of a simulated host. It has no clock, so tests call `expire_liveness` to expire the nftables element that
/// shows that the agent is running.
pub struct FakeKernel {
    state: Arc<Mutex<State>>,
    hints: watch::Sender<Hints>,
}

impl Default for FakeKernel {
    fn default() -> Self {
        let lo = Link {
            name: "lo".into(),
            up: true,
            mtu: 65_536,
            addresses: ["127.0.0.1/8", "::1/128"].into_iter().filter_map(|net| net.parse().ok()).collect(),
            ..Link::default()
        };
        let host = HostFacts { links: BTreeMap::from([(1, lo)]) };
        let local = ForeignRule {
            family: Family::V4,
            priority: 0,
            mark: (0, 0),
            inverted: false,
            table: Some(255),
            protocol: 2,
            text: "from all lookup local".into(),
        };
        let neighbours = Neighbours { rules: vec![local], ..Neighbours::default() };
        let state = State { host, neighbours, ..State::default() };
        Self { state: Arc::new(Mutex::new(state)), hints: watch::Sender::default() }
    }
}

impl FakeKernel {
    pub fn new() -> Self {
        Self::default()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Queues a fault to inject. Each write to the fake kernel consumes one fault, in order.
    pub fn push_fault(&self, fault: Fault) {
        self.state().faults.push_back(fault);
    }

    /// Removes and returns the injected faults that no write to the fake kernel has consumed yet.
    pub fn take_faults(&self) -> Vec<Fault> {
        self.state().faults.drain(..).collect()
    }

    /// Returns the contents of the nftables tables, if they exist.
    pub fn tables(&self) -> Option<Vec<Table>> {
        self.state().tables.clone()
    }

    /// Returns the writes to the fake kernel since the last call, in order.
    pub fn take_operations(&self) -> Vec<Operation> {
        std::mem::take(&mut self.state().operations)
    }

    pub fn alive(&self) -> bool {
        self.state().alive
    }

    /// Simulates that the agent has not refreshed the nftables liveness element for `LIVENESS_TIMEOUT`, so that the
    /// rules treat the agent as stopped.
    pub fn expire_liveness(&self) {
        self.state().alive = false;
    }

    pub fn links(&self) -> Vec<Link> {
        self.state().host.links.values().cloned().collect()
    }

    pub fn set_link(&self, index: u32, link: Option<Link>) {
        match link {
            Some(link) => self.state().host.links.insert(index, link),
            None => self.state().remove_link(index),
        };
        self.hints.send_modify(|h| h.links += 1);
    }

    /// Returns the sysctls that are currently applied for Arctic.
    pub fn settings(&self) -> BTreeSet<HostSetting> {
        self.state().settings.clone()
    }

    pub fn ports_opened(&self) -> u32 {
        self.state().ports_opened
    }

    /// Sets the routes of other programs. Call it before the agent starts, because it sends no notification.
    pub fn set_routes(&self, routes: Vec<KernelRoute>) {
        self.state().routes = routes;
    }

    pub fn set_default_route(&self, route: Option<DefaultRoute>) {
        self.state().default_route = route;
        self.hints.send_modify(|h| h.links += 1);
    }

    /// Sets the MAC of the neighbour that owns `address`, or removes the neighbour.
    pub fn set_holder(&self, address: IpAddr, mac: Option<Mac>) {
        let holders = &mut self.state().holders;
        match mac {
            Some(mac) => holders.insert(address, mac),
            None => holders.remove(&address),
        };
    }

    /// Sets whether the simulated network delivers frames only to the host's own MAC address, so that address probes
    /// from a service's MACVLAN get no response.
    pub fn deliver_to_one_mac(&self, only: bool) {
        self.state().one_mac = only;
    }

    /// Simulates `ip link delete` by another program.
    pub fn foreign_link_delete(&self, name: &str) {
        let mut state = self.state();
        if let Some(index) = state.index_of(name) {
            state.remove_link(index);
        }
        drop(state);
        self.hints.send_modify(|h| h.links += 1);
    }

    /// Sets the rules of other programs and the kernel limitations that the fake reports.
    pub fn set_neighbours(&self, neighbours: Neighbours) {
        self.state().neighbours = neighbours;
        self.hints.send_modify(|h| h.policy += 1);
    }

    /// Simulates another program deleting one of Arctic's nftables rules and one of its policy rules or kernel routes.
    pub fn foreign_edit(&self) {
        edit(&mut self.state());
        self.announce();
    }

    /// Simulates `nft flush ruleset` by another program.
    pub fn foreign_flush(&self) {
        let mut state = self.state();
        state.tables = None;
        state.alive = false;
        drop(state);
        self.announce();
    }

    /// Simulates another program deleting Arctic's policy rules and routes, including the routing lock.
    pub fn foreign_policy_flush(&self) {
        self.state().policy.clear();
        self.state().routing_lock = RoutingLock::default();
        self.announce();
    }

    /// Returns what the fake kernel's nftables rules do with a test packet. `view` says whether the TCP proxy is
    /// listening; the fake adds its own addresses and bridges, and whether the agent counts as running.
    pub fn classify(&self, packet: &Packet, view: &HostView) -> Verdict {
        let state = self.state();
        let mut view = view.clone();
        view.alive = state.alive;
        view.not_forwarded.extend(state.host.addresses());
        let bridges = state.host.links.values().filter(|link| link.is_bridge());
        view.bridges.extend(bridges.map(|link| link.name.clone()));
        classify(state.tables.as_deref().unwrap_or_default(), packet, &view)
    }

    fn announce(&self) {
        self.hints.send_modify(|h| {
            h.tables += 1;
            h.policy += 1;
        });
    }

    /// Consumes the next injected fault, and either changes the fake kernel's state as the fault describes or returns
    /// its error.
    fn fault(&self, attempted: &str) -> Result<(), KernelError> {
        let mut state = self.state();
        let Some(fault) = state.faults.pop_front() else { return Ok(()) };
        if let Some(errno) = fault.errno() {
            return Err(KernelError::from_errno(attempted, errno));
        }
        match fault {
            Fault::Vanished => {
                state.tables = None;
                state.alive = false;
            }
            _ => edit(&mut state),
        }
        drop(state);
        if fault != Fault::LostNotification {
            self.announce();
        }
        Ok(())
    }
}

impl State {
    fn index_of(&self, name: &str) -> Option<u32> {
        self.host.links.iter().find(|(_, link)| link.name == name).map(|(index, _)| *index)
    }

    /// Removes a link and the links that are stacked on it.
    fn remove_link(&mut self, index: u32) -> Option<Link> {
        self.host.links.retain(|_, link| link.parent != Some(index));
        self.host.links.remove(&index)
    }

    fn set_interface(&mut self, interface: &Interface, attempted: &str) -> Result<InterfaceChange, KernelError> {
        let refused = |errno| Err(KernelError::from_errno(attempted, errno));
        let Some(carrier) = self.host.links.get(&interface.parent).map(|parent| parent.carrier(interface.parent))
        else {
            return refused(NO_DEVICE);
        };
        let there = self.index_of(&interface.name());
        let old = there.and_then(|index| self.host.links.get(&index));
        if old.is_some_and(|link| !link.is_of(interface.service)) {
            return refused(EXISTS);
        }
        if old.is_some_and(|link| link.holds(interface)) {
            return Ok(InterfaceChange::None);
        }
        let created = old.is_none_or(|link| link.parent != carrier);
        let link = Link {
            name: interface.name(),
            alias: Some(interface.alias()),
            kind: Some(MACVLAN.to_owned()),
            parent: carrier,
            mac: Some(interface.mac()),
            wireless: false,
            up: interface.up,
            connected: true,
            mtu: interface.mtu,
            addresses: if interface.up { interface.addresses.clone() } else { BTreeSet::new() },
        };
        let next = self.host.links.last_key_value().map_or(1, |(last, _)| last + 1);
        self.host.links.insert(there.unwrap_or(next), link);
        self.operations.push(Operation::SetInterface(interface.name()));
        Ok(if created { InterfaceChange::Created } else { InterfaceChange::Changed })
    }
}

fn edit(state: &mut State) {
    if let Some(chain) = state.tables.iter_mut().flatten().flat_map(|t| &mut t.chains).find(|c| !c.rules.is_empty()) {
        chain.rules.pop();
    }
    state.policy.pop_first();
}

fn digest(tables: &[Table]) -> Fingerprint {
    Fingerprint(Sha256::digest(format!("{tables:?}")).into())
}

/// A raw DHCP socket of the fake kernel. It never receives anything, because a simulated network has no DHCP server.
struct Silence {
    is_down: bool,
}

impl FramePort for Silence {
    fn send(&self, _: &[u8]) -> std::io::Result<()> {
        Ok(())
    }
    fn receive(&mut self) -> BoxFuture<'_, std::io::Result<Vec<u8>>> {
        Box::pin(async {
            if !self.is_down {
                std::future::pending::<()>().await;
            }
            tokio::task::yield_now().await;
            Err(std::io::ErrorKind::NetworkDown.into())
        })
    }
}

impl Kernel for FakeKernel {
    fn read_uplinks(&self) -> BoxFuture<'_, Result<Vec<crate::kernel::UplinkFacts>, KernelError>> {
        Box::pin(async { Ok(self.state().uplinks.clone()) })
    }

    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> BoxFuture<'a, Result<(), KernelError>> {
        Box::pin(async move {
            self.fault("replacing tables")?;
            let mut state = self.state();
            let tables = ruleset.program();
            let rules = || tables.iter().flat_map(|table| &table.chains).flat_map(|chain| &chain.rules);
            let needed = |expression: &Expression| rules().any(|rule| rule.needs(*expression));
            if let Some(lacking) = state.neighbours.lacks.iter().find(|expression| needed(expression)) {
                let attempted = format!("replacing tables, at a rule with {}", lacking.text());
                return Err(KernelError::from_errno(attempted, MISSING));
            }
            state.tables = Some(tables.into());
            state.alive = true;
            state.operations.push(Operation::ReplaceTables);
            Ok(())
        })
    }

    fn feed_liveness(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async move {
            let attempted = "feeding the liveness element";
            self.fault(attempted)?;
            let mut state = self.state();
            state.alive = state.tables.is_some();
            state.operations.push(Operation::FeedLiveness);
            Ok(())
        })
    }

    fn remove_inline(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        // The simulator's wire keeps that state.
        Box::pin(async { Ok(()) })
    }

    fn remove_tables(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async move {
            self.fault("removing tables")?;
            let mut state = self.state();
            state.alive = false;
            state.routing_lock = RoutingLock::default();
            if state.tables.take().is_some() {
                state.operations.push(Operation::RemoveTables);
            }
            Ok(())
        })
    }

    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> BoxFuture<'a, Result<PolicyChange, KernelError>> {
        Box::pin(async move {
            let refused = self.fault("setting policy routing").err();
            let mut state = self.state();
            let change = PolicyChange::between(&state.policy, &policy.items);
            let steps: Vec<_> = change
                .added
                .iter()
                .map(|&item| Operation::AddPolicy(item))
                .chain(change.deleted.iter().map(|&item| Operation::DeletePolicy(item)))
                .collect();
            let done = if refused.is_some() { steps.len() / 2 } else { steps.len() };
            for step in steps.into_iter().take(done) {
                match &step {
                    Operation::AddPolicy(item) => state.policy.insert(*item),
                    Operation::DeletePolicy(item) => state.policy.remove(item),
                    _ => false,
                };
                state.operations.push(step);
            }
            refused.map_or(Ok(change), Err)
        })
    }

    fn set_interface<'a>(&'a self, interface: &'a Interface) -> BoxFuture<'a, Result<InterfaceChange, KernelError>> {
        Box::pin(async move {
            let attempted = format!("setting interface {}", interface.name());
            self.fault(&attempted)?;
            self.state().set_interface(interface, &attempted)
        })
    }

    fn remove_interface<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), KernelError>> {
        Box::pin(async move {
            self.fault("removing an interface")?;
            let mut state = self.state();
            let found = state.index_of(name).filter(|index| state.host.links[index].is_ours());
            if let Some(index) = found {
                state.remove_link(index);
                state.operations.push(Operation::RemoveInterface(name.to_owned()));
            }
            Ok(())
        })
    }

    fn set_host_settings<'a>(
        &'a self,
        wanted: &'a BTreeSet<HostSetting>,
    ) -> BoxFuture<'a, Result<SettingsChange, KernelError>> {
        Box::pin(async move {
            let old = self.state().settings.clone();
            if old == *wanted {
                return Ok(SettingsChange::default());
            }
            self.fault("applying host settings")?;
            let told = |of: &BTreeSet<HostSetting>, others| of.difference(others).map(HostSetting::key).collect();
            let change =
                SettingsChange { set: told(wanted, &old), restored: told(&old, wanted), ..SettingsChange::default() };
            let mut state = self.state();
            state.settings.clone_from(wanted);
            state.operations.push(Operation::SetHostSettings);
            Ok(change)
        })
    }

    /// Does nothing, because no other program changes the settings of a simulated host.
    fn hold_host_settings(&self) -> BoxFuture<'_, Result<SettingsChange, KernelError>> {
        Box::pin(async { Ok(SettingsChange::default()) })
    }

    fn frame_port<'a>(&'a self, link: &'a str) -> BoxFuture<'a, Result<Box<dyn FramePort>, KernelError>> {
        let mut state = self.state();
        state.ports_opened += 1;
        let is_down = state.host.links.values().any(|found| found.name == link && !found.up);
        Box::pin(async move { Ok(Box::new(Silence { is_down }) as Box<dyn FramePort>) })
    }

    fn default_route(&self) -> BoxFuture<'_, Result<Option<DefaultRoute>, KernelError>> {
        let found = self.state().default_route;
        Box::pin(async move { Ok(found) })
    }

    /// Responds immediately, because the fake already knows the owner of every address.
    fn who_has<'a>(&'a self, link: &'a str, address: IpAddr) -> BoxFuture<'a, Result<Option<Mac>, KernelError>> {
        let state = self.state();
        let found = state.host.links.values().find(|found| found.name == link);
        let answer = match found {
            None => Err(KernelError::from_errno(format!("asking who has {address} on {link}"), NO_DEVICE)),
            Some(link) if state.one_mac && link.is_ours() => Ok(None),
            Some(_) => Ok(state.holders.get(&address).copied()),
        };
        Box::pin(async move { answer })
    }

    fn set_forwarding(&self, on: bool, _entry: TcpEntry) -> BoxFuture<'_, Result<bool, KernelError>> {
        let mut state = self.state();
        let changed = std::mem::replace(&mut state.forwards, on) != on;
        if changed {
            state.operations.push(Operation::SetForwarding(on));
        }
        Box::pin(async move { Ok(changed) })
    }

    /// The host of a fake kernel forwards by itself.
    fn end_forwarding(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async { Ok(()) })
    }

    fn read_owned(&self) -> BoxFuture<'_, Result<Owned, KernelError>> {
        let state = self.state();
        let owned = Owned { tables: state.tables.as_deref().map(digest), policy: state.policy.clone() };
        Box::pin(async move { Ok(owned) })
    }

    fn read_neighbours(&self) -> BoxFuture<'_, Result<Neighbours, KernelError>> {
        let neighbours = self.state().neighbours.clone();
        let delay = self.state().read_delay;
        Box::pin(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            Ok(neighbours)
        })
    }

    fn read_host(&self) -> BoxFuture<'_, Result<HostFacts, KernelError>> {
        let host = self.state().host.clone();
        Box::pin(async move { Ok(host) })
    }

    fn read_routes(&self) -> BoxFuture<'_, Result<Vec<KernelRoute>, KernelError>> {
        let routes = self.state().routes.clone();
        Box::pin(async move { Ok(routes) })
    }

    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint {
        digest(&ruleset.program())
    }

    fn can_forward_tcp(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn read_ip_forwarding(&self) -> BoxFuture<'_, Result<IpForwarding, KernelError>> {
        Box::pin(async { Ok(IpForwarding::default()) })
    }

    fn read_barriers<'a>(&'a self, _taken: &'a Taken) -> BoxFuture<'a, Result<Vec<Barrier>, KernelError>> {
        Box::pin(async { Ok(vec![]) })
    }

    fn read_obstacles<'a>(&'a self, samples: &'a [Sample]) -> BoxFuture<'a, Result<Vec<Obstacle>, KernelError>> {
        Box::pin(async { Ok(self.state().firewall.obstacles(samples)) })
    }

    fn check_firewall_is_readable(&self) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async { Ok(()) })
    }

    fn read_host_routing(&self) -> BoxFuture<'_, Result<HostRouting, KernelError>> {
        Box::pin(async { Ok(self.state().host_routing.clone()) })
    }

    fn has_tftp_helper(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn set_direct_line(&self, _link: Option<u32>) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async { Ok(()) })
    }

    fn route_aliases(&self, _on: bool) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async { Ok(()) })
    }

    fn read_firewall_version(&self) -> BoxFuture<'_, Result<u64, KernelError>> {
        Box::pin(async { Ok(self.state().firewall.version()) })
    }

    fn has_ufw(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        Box::pin(async { Ok(false) })
    }

    fn route_changes(&self) -> watch::Receiver<()> {
        watch::Sender::new(()).subscribe()
    }

    fn next_hop(&self, _ip: IpAddr) -> BoxFuture<'_, Result<Option<NextHop>, KernelError>> {
        Box::pin(async { Ok(None) })
    }

    fn read_server_ports(&self) -> BoxFuture<'_, Result<BTreeSet<u16>, KernelError>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }

    fn has_flowtable(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        Box::pin(async { Ok(false) })
    }

    fn has_rerouting_chain(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        Box::pin(async { Ok(false) })
    }

    fn has_conntrack_netlink(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    fn try_rules(&self, _: &Ruleset) -> BoxFuture<'_, Result<Result<(), RefusedRules>, KernelError>> {
        Box::pin(async { Ok(Ok(())) })
    }

    fn reroute_carried_flows(&self, _: MarkMask) -> BoxFuture<'_, Result<(), KernelError>> {
        Box::pin(async { Ok(()) })
    }

    fn has_connection_labels(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        Box::pin(async { Ok(true) })
    }

    fn delivery_support(&self) -> BoxFuture<'_, Result<DeliverySupport, KernelError>> {
        Box::pin(async { Ok(DeliverySupport { can_log: true, can_rewrite: true }) })
    }

    fn read_routed_sockets(&self, _mask: MarkMask) -> BoxFuture<'_, Result<BTreeSet<SocketAddr>, KernelError>> {
        Box::pin(async { Ok(BTreeSet::new()) })
    }

    fn read_outer_packets(&self) -> BoxFuture<'_, Result<Vec<OuterPackets>, KernelError>> {
        Box::pin(async { Ok(vec![]) })
    }

    fn read_logical_interfaces(&self) -> BoxFuture<'_, Result<Vec<LogicalInterface>, KernelError>> {
        Box::pin(async { Ok(vec![]) })
    }

    fn observer(&self) -> Option<&dyn FirewallObserver> {
        self.firewall_observer()
    }

    fn set_routing_lock<'a>(&'a self, lock: &'a RoutingLock) -> BoxFuture<'a, Result<bool, KernelError>> {
        Box::pin(async { Ok(std::mem::replace(&mut self.state().routing_lock, lock.clone()) != *lock) })
    }

    fn read_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<Vec<OpenFlow>, KernelError>> {
        if self.state().are_flows_unreadable {
            return Box::pin(async {
                Err(KernelError::new("reading tracked connections", "the dump was interrupted"))
            });
        }
        let selected = self.state().flows.clone().into_iter().filter(is_selected);
        let open = selected.map(|flow| OpenFlow { flow, is_reversed: false, is_assured: true }).collect();
        Box::pin(async { Ok(open) })
    }

    fn delete_flows(&self, is_selected: FlowFilter) -> BoxFuture<'_, Result<usize, KernelError>> {
        let deleted = self.state().flows.extract_if(.., |flow| is_selected(flow)).count();
        Box::pin(async move { Ok(deleted) })
    }

    fn reclaim_flows(&self, mask: MarkMask, new_mark: NewMark) -> BoxFuture<'_, Result<(), KernelError>> {
        self.state().flows.retain_mut(|flow| {
            let Some(mark) = new_mark(flow) else { return true };
            flow.mark = flow.mark & !mask.bits() | mark;
            !flow.is_masqueraded
        });
        Box::pin(async { Ok(()) })
    }

    fn changes(&self) -> watch::Receiver<Hints> {
        self.hints.subscribe()
    }
}
