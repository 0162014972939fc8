//! Answers the agent's queries about a running engine.

use crate::{
    diagnostics::Prober,
    firewall::{Firewall, probe::Probe},
    inline::Inline,
    proxy::Source,
    stats::Refusal,
};
use arctic_core::{
    model::{Accounts, HostUplinks, PeerId, ServiceId, SessionReport, TrafficClass, Transport},
    wire::{inline::Flow, stream::StreamRefusal, test_call::Trip},
};
use arctic_host::env::{
    BoxFuture, BoxStream, Choice, CutOff, Delivered, Dialled, Echo, EchoError, FlowEnds, FlowFilter, Flows, Handshakes,
    NotOpened, ObservedFlow, Questions, Throttle, Traffic, TunnelLoss, TunnelMtu,
};
use arctic_host::inline::{Ending, Gated};
use arctic_waits::WaitTimes;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
};
use tokio::{sync::watch, time::Instant};

/// A handle for querying the engine's status, which does not keep the engine alive. Queries return empty results once
/// the engine has stopped.
pub(super) struct Queries {
    pub source: Weak<Source>,
    pub prober: Weak<Prober>,
    pub firewall: Weak<Firewall>,
    pub inline: Weak<Inline>,
    /// A strong reference to the flow table, because the usage of the last flows is collected after the engine has stopped.
    pub flows: std::sync::Arc<crate::stats::FlowTable>,
}

impl Queries {
    fn prober(&self) -> Result<Arc<Prober>, EchoError> {
        self.prober.upgrade().ok_or(EchoError::Off("the data plane is not running"))
    }
}

impl Questions for Queries {
    fn policy_refusals(&self) -> BTreeMap<String, u64> {
        self.source.upgrade().map(|source| source.counters.denied()).unwrap_or_default()
    }

    fn take_accounts(&self) -> Accounts {
        self.flows.take_accounts()
    }

    fn traffic(&self) -> Traffic {
        self.source.upgrade().map(|source| source.counters.services()).unwrap_or_default()
    }

    fn flows(&self, filter: &FlowFilter) -> Flows {
        self.source.upgrade().map(|source| source.counters.flows.read(filter, Instant::now())).unwrap_or_default()
    }

    fn observed_flows(&self, is_wanted: &dyn Fn(&FlowEnds) -> bool) -> Vec<ObservedFlow> {
        self.source.upgrade().map(|source| source.counters.observed_flows(is_wanted)).unwrap_or_default()
    }

    fn waits_by_service(&self) -> BTreeMap<ServiceId, WaitTimes> {
        self.source.upgrade().map(|source| source.counters.waits_by_service()).unwrap_or_default()
    }

    fn handshakes(&self) -> Option<Arc<Handshakes>> {
        Some(self.source.upgrade()?.counters.handshakes.clone())
    }

    fn arrivals(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        let Some(source) = self.source.upgrade() else { return vec![] };
        let tcp = source.pools.existing(peer).and_then(|target| target.last_good());
        let kcp = source.sessions.path(peer);
        [tcp.map(|at| (Transport::Tcp, at)), kcp.map(|(at, _)| (Transport::Kcp, at))].into_iter().flatten().collect()
    }

    fn choice(&self, peer: PeerId, class: TrafficClass) -> Option<Choice> {
        self.source.upgrade()?.chooser.choice(peer, class)
    }

    fn cut_off(&self) -> CutOff {
        self.source.upgrade().map(|source| source.targets.cut_off()).unwrap_or_default()
    }

    fn delivered(&self, peer: PeerId, to_target: bool) -> Option<Delivered> {
        self.source.upgrade()?.chooser.delivered(peer, to_target)
    }

    fn set_throttle(&self, peer: PeerId, throttle: Option<Throttle>) {
        if let Some(source) = self.source.upgrade() {
            source.chooser.set_throttle(peer, throttle);
            if throttle.is_some() {
                source.move_busy_streams(peer);
            }
        }
    }

    fn sessions(&self) -> BTreeMap<PeerId, SessionReport> {
        self.source.upgrade().map(|source| source.sessions.reports()).unwrap_or_default()
    }

    fn session(&self, peer: PeerId) -> Option<SessionReport> {
        let sessions = self.source.upgrade()?.sessions.clone();
        let report = sessions.report(peer)?;
        let treatments = sessions.driver(peer).and_then(|driver| driver.with_session(|s| s.treatments(sessions.now())));
        Some(SessionReport { treatments: treatments.unwrap_or_default(), ..report })
    }

    fn watch_paths(&self, peer: PeerId) {
        self.source.upgrade().inspect(|source| source.sessions.watch(peer));
    }

    fn keep_session(&self, peer: PeerId) {
        self.source.upgrade().inspect(|source| source.sessions.keep(peer));
    }

    fn hold_ports(&self, peer: PeerId) {
        self.source.upgrade().inspect(|source| source.sessions.hold_ports(peer));
    }

    fn on_upkeep_changed(&self) {
        let Some(source) = self.source.upgrade() else { return };
        source.sessions.update_peers();
        if source.sessions.platform.has_tcp_proxy() {
            let snapshot = source.forwarding.borrow().clone();
            source.pools.follow(&snapshot);
        }
    }

    fn charge_memory(&self, bytes: usize, is_optional: bool) -> Option<Box<dyn Send>> {
        // The old process of a reload goes on relaying after its engine and memory budget are gone, so grant the memory
        // uncounted.
        let Some(source) = self.source.upgrade() else { return Some(Box::new(())) };
        let budget = &source.copier.budget;
        (!is_optional || budget.taken_bytes() < budget.total_bytes() / 2).then(|| Box::new(budget.charge(bytes)) as _)
    }

    fn on_detours_changed(&self, peer: PeerId) {
        self.source.upgrade().inspect(|source| source.sessions.locate(peer));
    }

    fn on_relay_changed(&self, peer: PeerId) {
        self.source.upgrade().and_then(|source| source.pools.existing(peer)).inspect(|target| target.renew());
    }

    fn set_host_uplinks(&self, uplinks: HostUplinks) {
        self.source.upgrade().inspect(|source| source.sessions.set_uplinks(uplinks));
    }

    fn take_next(&self, stream: BoxStream) {
        if let Some(source) = self.source.upgrade() {
            source.sessions.accept_successor(stream);
        }
    }

    fn drain_bursts(&self, ending: Ending) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(inline) = self.inline.upgrade() {
                inline.drain(ending).await;
            }
        })
    }

    fn gated(&self, flow: Flow) -> Gated {
        self.inline.upgrade().map_or(Gated::Unseen, |inline| inline.gated(flow))
    }

    fn echo(&self, peer: PeerId, by: Option<Transport>) -> BoxFuture<'_, Result<Echo, EchoError>> {
        Box::pin(async move { self.prober()?.ping(peer, by).await })
    }

    fn tunnel_mtu(&self, peer: PeerId) -> BoxFuture<'_, Option<TunnelMtu>> {
        Box::pin(async move { self.prober().ok()?.sessions.tunnel_mtu(peer).await })
    }

    fn tunnel_loss(&self, peer: PeerId) -> BoxFuture<'_, Option<TunnelLoss>> {
        Box::pin(async move { self.prober().ok()?.sessions.tunnel_loss(peer).await })
    }

    fn test_call(&self, peer: PeerId, is_direct: bool) -> BoxFuture<'_, Result<watch::Receiver<Vec<Trip>>, EchoError>> {
        Box::pin(async move { self.prober()?.sessions.start_test_call(peer, is_direct).await })
    }

    fn probe_delivery(&self, client: Option<IpAddr>, dest: SocketAddr) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(firewall) = self.firewall.upgrade() {
                firewall.judge(Probe::syn(client, 0, dest, false)).await;
            }
        })
    }

    fn call(&self, peer: PeerId, by: Transport) -> BoxFuture<'_, Result<BoxStream, EchoError>> {
        Box::pin(async move { self.prober()?.open_api_stream(peer, by).await })
    }

    fn dial(&self, client: SocketAddr, dest: SocketAddr) -> BoxFuture<'_, Option<Dialled>> {
        Box::pin(async move {
            let source = self.source.upgrade().filter(|source| source.sessions.platform.has_tcp_proxy())?;
            let asked_at = Instant::now();
            let refused = source.try_out(client, dest).await?.err();
            let refused = refused.map(|(refusal, detail)| NotOpened {
                by: refuser(refusal),
                reason: refusal.label(),
                message: match refusal {
                    // The target peer also uses this code for a missing return route.
                    Refusal::Exit(StreamRefusal::TransparentUnavailable) => format!(
                        "the server responds to the target peer but not to {}, so it has no return route through that \
                         peer, or a firewall drops this client, as the source/destination check of a cloud network does",
                        client.ip()
                    ),
                    Refusal::Exit(StreamRefusal::ForbiddenSource) => format!(
                        "the target peer does not let {} reach {dest}; check the rules of its firewall for the interface \
                         arctic-tun*, in the hook input if that is its own address and otherwise in forward",
                        client.ip()
                    ),
                    _ => format!("{refusal} ({detail})"),
                },
            });
            Some(Dialled { took: asked_at.elapsed(), refused })
        })
    }
}

/// Returns what to blame for a failed connection: the destination (`server`), the target peer (`target`), the network
/// between the peers (`path`) or this agent (`agent`).
fn refuser(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Exit(StreamRefusal::ConnectionRefused | StreamRefusal::ConnectionTimedOut) => "server",
        Refusal::Exit(_) => "target",
        Refusal::TargetUnreachable | Refusal::NoReply => "path",
        _ => "agent",
    }
}
