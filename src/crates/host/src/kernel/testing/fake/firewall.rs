//! The firewall and the routes of a simulated host, which other programs own.

use super::{FakeKernel, State};
use crate::kernel::{
    Action, Barrier, BarrierHook, BoxFuture, Counts, DropPoint, FirewallObserver, ForeignChain, GaugeReading, Hook,
    HostRouting, KernelError, MarkMask, Match, Obstacle, ProbePacket, Sample, Table, Tracer,
};
use arctic_core::model::lock;
use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};
use tokio::sync::watch;

const DEVICE: &str = "arctic-tun0";
const TABLE: &str = "filter";

/// What a rule of the firewall drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blocked {
    /// Everything that would be forwarded from this interface into the tunnel.
    IntoTunnel(String),
    /// Everything from this interface for the host itself, even on established connections.
    ToHost(String),
}

#[derive(Default)]
pub(super) struct Firewall {
    /// Whether the host has had a firewall. Otherwise its kernel has no observer.
    is_installed: bool,
    /// The rules, or `None` while the firewall is stopped and has no chains.
    rules: Option<Vec<Blocked>>,
    changes: watch::Sender<u64>,
}

impl Firewall {
    pub(crate) fn version(&self) -> u64 {
        *self.changes.borrow()
    }

    fn drops(&self, hook: Hook, enters_by: &str, leaves_by: Option<&str>) -> bool {
        self.rules.iter().flatten().any(|rule| match rule {
            Blocked::IntoTunnel(from) => hook == Hook::Forward && from == enters_by && leaves_by == Some(DEVICE),
            Blocked::ToHost(from) => hook == Hook::Input && from == enters_by,
        })
    }

    pub(crate) fn obstacles(&self, samples: &[Sample]) -> Vec<Obstacle> {
        let obstacle = |(number, Sample { packet, .. }): (usize, &Sample)| {
            let hook = if packet.hook == BarrierHook::Input { Hook::Input } else { Hook::Forward };
            let leaves_by = packet.leaves_by.first().map(|(_, name)| name.as_str());
            self.drops(hook, &packet.enters_by.first()?.1, leaves_by).then(|| Obstacle {
                barrier: Barrier {
                    family: "inet",
                    table: TABLE.to_owned(),
                    chain: hook.to_string(),
                    hook: packet.hook,
                    packet: number,
                },
                is_output: false,
                at: DropPoint::Policy,
            })
        };
        samples.iter().enumerate().filter_map(obstacle).collect()
    }
}

impl FakeKernel {
    /// Loads a firewall that accepts everything else. The first call must precede the start of the agent.
    pub fn load_firewall(&self, rules: Vec<Blocked>) {
        let firewall = &mut self.state().firewall;
        firewall.is_installed = true;
        firewall.rules = Some(rules);
        firewall.changes.send_modify(|count| *count += 1);
    }

    /// Stops the firewall with `nft flush ruleset`, which deletes Arctic's tables too.
    pub fn stop_firewall(&self) {
        self.state().firewall.rules = None;
        self.state().firewall.changes.send_modify(|count| *count += 1);
        self.foreign_flush();
    }

    /// Sets the host's own routes and policy rules. Like the real kernel, it sends no notification that the reconcilers read.
    pub fn set_host_routing(&self, routing: HostRouting) {
        self.state().host_routing = routing;
    }

    pub(super) fn firewall_observer(&self) -> Option<&dyn FirewallObserver> {
        self.state().firewall.is_installed.then_some(self)
    }
}

impl FirewallObserver for FakeKernel {
    fn can_count(&self) -> BoxFuture<'_, Result<bool, KernelError>> {
        Box::pin(async { Ok(true) })
    }

    /// No packet of a simulation passes a gauge.
    fn read_gauges(&self) -> BoxFuture<'_, Result<GaugeReading, KernelError>> {
        let firewall_version = self.state().firewall.version();
        Box::pin(async move { Ok(GaugeReading { counts: Counts::new(), firewall_version }) })
    }

    fn firewall_changes(&self) -> watch::Receiver<u64> {
        self.state().firewall.changes.subscribe()
    }

    fn read_chains(&self) -> BoxFuture<'_, Result<Vec<ForeignChain>, KernelError>> {
        let chain = |hook: Hook| ForeignChain {
            family: None,
            table: TABLE.to_owned(),
            name: hook.to_string(),
            hook,
            priority: 0,
            is_legacy: false,
            is_presumed: false,
        };
        let is_loaded = self.state().firewall.rules.is_some();
        let chains = if is_loaded { [Hook::Input, Hook::Forward].map(chain).into() } else { vec![] };
        Box::pin(async { Ok(chains) })
    }

    fn start_trace(&self, table: Table, mask: MarkMask) -> BoxFuture<'_, Result<Box<dyn Tracer>, KernelError>> {
        let tracer = FakeTracer { host: self.state.clone(), table, mask, counts: Mutex::default() };
        Box::pin(async { Ok(Box::new(tracer) as Box<dyn Tracer>) })
    }
}

/// Leads a client's packets through a temporary table and the firewall. Only that table sets their fwmarks.
struct FakeTracer {
    host: Arc<Mutex<State>>,
    table: Table,
    mask: MarkMask,
    counts: Mutex<Counts>,
}

struct Probe {
    client: SocketAddr,
    mark: u32,
    leaves_by: Option<&'static str>,
}

impl FakeTracer {
    fn follow(&self, client: SocketAddr) {
        let host = lock(&self.host);
        let mut links = host.uplinks.iter().map(|facts| &facts.link);
        let Some(link) = links.find(|link| link.addresses.iter().any(|net| net.contains(&client.ip()))) else { return };

        let mut probe = Probe { client, mark: 0, leaves_by: None };
        self.pass(Hook::Prerouting, &mut probe);
        probe.leaves_by = match probe.mark {
            0 => Some("uplink"),
            mark if mark & self.mask.tunnel_bit() != 0 && mark != self.mask.established() => Some(DEVICE),
            _ => None,
        };

        let hook = if probe.leaves_by.is_some() { Hook::Forward } else { Hook::Input };
        if !host.firewall.drops(hook, &link.name, probe.leaves_by) {
            self.pass(hook, &mut probe);
        }
    }

    /// Runs the table's chains of a hook, which must be listed in their order and follow the firewall.
    fn pass(&self, hook: Hook, probe: &mut Probe) {
        let chains = self.table.chains.iter().filter(|chain| chain.base.is_some_and(|base| base.hook == hook));
        for rule in chains.flat_map(|chain| &chain.rules) {
            let holds = |condition: &Match| match condition {
                Match::SourcePort(port) => probe.client.port() == *port,
                Match::Source(net) => net.contains(&probe.client.ip()),
                Match::LeavesBy(name) => probe.leaves_by == Some(name),
                Match::Dest(_) | Match::Protocol(_) => true,
                _ => false,
            };
            match &rule.action {
                _ if !rule.matches.iter().all(holds) => {}
                Action::SetMark { value, .. } => probe.mark = *value,
                Action::Count(counter) => *lock(&self.counts).entry(counter.clone()).or_default() += 1,
                Action::Drop => return,
                _ => {}
            }
        }
    }
}

impl Tracer for FakeTracer {
    fn read(&self) -> BoxFuture<'_, Result<Counts, KernelError>> {
        Box::pin(async { Ok(lock(&self.counts).clone()) })
    }

    fn send(&self, packet: ProbePacket, client: SocketAddr, _: SocketAddr) -> BoxFuture<'_, Result<(), KernelError>> {
        if !matches!(packet, ProbePacket::SynAck | ProbePacket::Dial) {
            self.follow(client);
        }
        Box::pin(async { Ok(()) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}
