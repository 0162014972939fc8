//! Runs the engines and the reconcilers, which turn the contents of the store into kernel state and a forwarding table.

use super::{boot::keep_exclusions, without_proxy::announce_packets};
use crate::{
    process::{
        config::{Config, OnStop},
        handover::Predecessors,
        identity::Identity,
        lifecycle::{Exit, Lifecycle, Phase},
    },
    reachability::{Reachability, targets::PathWatcher},
    state::{EngineHandle, LocalPeer, Shared},
};
use arctic_core::{
    model::{Findings, PeerId, with_causes},
    routing::{Forwarding, Paths},
};
use arctic_host::{
    env::{EngineSetup, Env, InterceptPorts, RunningEngines, TunnelState, UsageMeter},
    kernel::{Intercept, Kernel, KernelError, MarkMask, PolicyRouting},
};
use arctic_reconcile::{
    CaptureSetting, EngineState, Reconcile, Settings, Status, StoreSource, bound_to_tunnel, remove_interfaces,
};
use arctic_store::{GuardFile, Store};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6},
    pin::pin,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// How often the host names in the endpoints of peers are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
/// The delay before the first retry if the engines fail to start. It doubles after each further failure (operations.md §2).
const ENGINE_RETRY_FIRST: Duration = Duration::from_secs(1);
/// The longest backoff between two attempts to start the engines.
const ENGINE_RETRY_LONGEST: Duration = Duration::from_secs(60);
/// How long an agent that is stopped straight after a reload waits for its engines to start.
const ENGINE_START_AT_STOP: Duration = Duration::from_secs(5);

/// The IP addresses of each host name that appears in a peer's endpoint.
type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

/// Removes all of Arctic's kernel state. If one step fails, the remaining steps still run.
pub async fn clear_kernel_state(kernel: &dyn Kernel, mask: MarkMask) -> Result<(), KernelError> {
    // Remove the nftables tables last. Until then they drop datagrams that would take plain routing with a stale conntrack entry.
    let policy = kernel.set_policy(&PolicyRouting::default()).await;
    if let Err(e) = kernel.delete_flows(bound_to_tunnel(mask)).await {
        tracing::warn!(
            "cannot delete conntrack entries, so open UDP flows keep their old NAT binding until they go idle: {e}"
        );
    }
    let tables = kernel.remove_tables().await.and(kernel.remove_inline().await);
    let interfaces = remove_interfaces(kernel).await;
    let settings = kernel.set_host_settings(&BTreeSet::new()).await;
    let forwarding = kernel.set_forwarding(false, Default::default()).await.and(kernel.end_forwarding().await);
    tables.and(policy.map(drop)).and(interfaces).and(settings.map(drop)).and(forwarding)
}

/// Runs the reconcilers and the engines, and cleans up their kernel state when the agent exits. Leaving the cluster
/// removes all of that state, a reload keeps it, and after a normal stop the setting `ON_STOP` decides.
pub struct Applier {
    env: Env,
    config: Arc<Config>,
    store: Store,
    guards: Arc<GuardFile>,
    capture: Arc<CaptureSetting>,
    exceptions: watch::Sender<arctic_host::kernel::Exceptions>,
    escaped: Arc<std::sync::atomic::AtomicU64>,
    findings: Findings,
    lifecycle: Arc<Lifecycle>,
    local: Arc<LocalPeer>,
    engines: Arc<EngineHandle>,
    status: Arc<watch::Sender<Status>>,
    usage: Arc<UsageMeter>,
    paths: Arc<PathWatcher>,
    predecessors: Arc<Predecessors>,
    wake: Notify,
}

impl Applier {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, predecessors: &Arc<Predecessors>) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            guards: shared.guards.clone(),
            capture: shared.capture.clone(),
            exceptions: shared.exceptions.clone(),
            escaped: shared.escaped.clone(),
            findings: shared.findings.clone(),
            lifecycle: shared.lifecycle.clone(),
            local: shared.local.clone(),
            engines: shared.engines.clone(),
            status: shared.status.clone(),
            usage: shared.usage.clone(),
            paths: PathWatcher::new(shared, reachability),
            predecessors: predecessors.clone(),
            wake: Notify::default(),
        })
    }

    /// Resolves the host names in the endpoints of peers again, and wakes all reconcilers.
    pub(crate) fn reconcile_now(&self) {
        self.wake.notify_waiters();
    }

    /// Runs the reconcilers and the engines. The reconcilers start with the agent, so that the nftables tables exist
    /// before there is a service or a cluster. The engines start once the agent is a member of a cluster.
    ///
    /// The channel `delivering` is dropped when the engines have flushed their remaining data at shutdown
    /// ([`Phase::Delivering`]), or when this function returns.
    pub(crate) async fn drive_kernel(
        self: Arc<Self>,
        reserved: io::Result<Box<dyn Send>>,
        delivering: oneshot::Sender<()>,
        stop: CancellationToken,
    ) {
        let (env, config) = (&self.env, &self.config);
        let (addresses, resolved) = watch::channel(Addresses::new());
        let (local, member) = watch::channel(self.local.identity().map(|identity| identity.peer_id));
        let (state, engine_state) = watch::channel(EngineState::Off);
        let (paths, path_states) = watch::channel(Paths::new());
        let cut_off = watch::Sender::default();
        let entitlement = self.local.entitlement_watch();
        let saved_holds = self.guards.load_exclusions().ok().flatten().unwrap_or_default().holds();
        let source = StoreSource::new(self.store.clone(), member, entitlement, resolved, path_states)
            .with_guards(self.local.identity().map_or_else(|| self.guards.read(), |_| None), saved_holds)
            .with_cut_off(cut_off.subscribe())
            .with_capture(self.capture.clone());
        let (tunnel, tunnel_state) = watch::channel(TunnelState::Off);
        let (answers, engine_answers) = watch::channel(false);
        let settings = Settings {
            mask: config.fwmark_mask,
            parent_interface: config.parent_interface.clone(),
            lease_rng: env.rng("leases"),
            clear_on_stop: config.on_stop == OnStop::Clear,
            awaits_engines: self.local.identity().is_some(),
            follows_reload: self.predecessors.exist(),
            hands_over: self.lifecycle.retiring_token(),
            findings: self.findings.clone(),
            status: self.status.clone(),
            forwarding: self.engines.forwarding.clone(),
            tunnel: tunnel_state,
            engine_answers,
            ..Settings::default()
        };
        let reconcile = Reconcile::new(env.kernel.clone(), env.clock.clone(), source, settings)
            .with_capture(self.capture.clone())
            .with_guests(self.store.clone())
            .with_api_port(config.api_bind.port())
            .with_escaped(self.escaped.clone())
            .with_exceptions(self.exceptions.clone());
        let (forwarding, forwarded) = (reconcile.forwarding(), reconcile.forwarding());
        let mut running = None;
        let engines = async {
            let mut starting = pin!(self.start_engines(reserved, forwarding, &answers, &state, &local));
            let serving = async {
                let started = starting.as_mut().await;
                let mut tunnel_updates = started.tunnel();
                running = Some(started);
                loop {
                    let now = tunnel_updates.borrow_and_update().clone();
                    tunnel.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
                    if tunnel_updates.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
            };
            tokio::select! {
                biased;
                _ = self.lifecycle.wait_for(|phase| matches!(phase, Phase::Delivering(_))) => {}
                () = serving => {}
            }
            if running.is_none() && self.predecessors.exist() {
                // The draining processes receive their datagrams only through these engines, and need them to deliver.
                running = timeout(ENGINE_START_AT_STOP, starting).await.ok();
            }
            if let Some(engines) = &running {
                engines.finish_deliveries().await;
            }
            drop(delivering);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = reconcile.run(engine_state, stop.clone()) => {}
            () = self.resolve_endpoints(addresses) => {}
            () = self.paths.watch_paths(forwarded, tunnel.subscribe(), paths, cut_off) => {}
            () = engines => {}
            () = announce_packets(&self.store, &self.local, self.status.subscribe()) => {}
            () = keep_exclusions(&*env.kernel, &self.guards, self.status.subscribe()) => {}
        }
        if self.lifecycle.phase().exit() == Some(Exit::Leave) {
            // A host that has left its cluster must keep none of the cluster's kernel state.
            if let Err(e) = clear_kernel_state(&*env.kernel, config.fwmark_mask).await {
                tracing::error!(error = %with_causes(&e), "cannot remove Arctic's kernel state after leaving the cluster");
            }
        }
        match running {
            Some(engines) if self.lifecycle.phase().is_retiring() => {
                engines.retire().await;
                self.engines.keep_retired(engines);
            }
            Some(engines) => engines.shutdown().await,
            None => {}
        }
    }

    /// Starts the engines once this agent is a member of a cluster, and retries with backoff. The reconcilers begin to
    /// process services after the first attempt, even if it failed.
    async fn start_engines(
        &self,
        reserved: io::Result<Box<dyn Send>>,
        forwarding: watch::Receiver<Arc<Forwarding>>,
        answers: &watch::Sender<bool>,
        state: &watch::Sender<EngineState>,
        local: &watch::Sender<Option<PeerId>>,
    ) -> Box<dyn RunningEngines> {
        if let Err(e) = &reserved {
            tracing::warn!(error = %with_causes(e), "cannot bind the UDP port of the IP tunnel yet");
        }
        let mut known = self.local.identity_watch();
        let identity = match known.wait_for(Option::is_some).await.map(|found| found.clone()) {
            Ok(Some(identity)) => identity,
            _ => return std::future::pending().await,
        };
        drop(reserved);
        let setup = engine_setup(&self.config, &identity, self.findings.clone());
        let (detours, retired) = (self.paths.reachability.detours(), self.predecessors.engines());
        let inline_status = self.engines.inline_status.clone();
        let setup = EngineSetup { detours, usage: self.usage.clone(), inline_status, retired, ..setup };
        let mut pause = ENGINE_RETRY_FIRST;
        loop {
            let started = self.env.engines.start(setup.clone(), forwarding.clone()).await;
            answers.send_replace(started.as_ref().is_ok_and(|engines| engines.answers_clients()));
            let now = match &started {
                Ok(engines) => EngineState::Ready(intercept(engines.intercept_ports())),
                Err(e) => EngineState::Failed(with_causes(e)),
            };
            state.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
            local.send_if_modified(|known| known.replace(identity.peer_id) != Some(identity.peer_id));
            if let Ok(engines) = started {
                self.engines.set_started(&*engines);
                self.paths.reachability.on_engines_started();
                return engines;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(ENGINE_RETRY_LONGEST);
        }
    }

    /// Resolves the host names in endpoints and publishes their addresses, which wakes the reconcilers. This happens
    /// after each change to the store, every 20 seconds, and on a forced sync.
    async fn resolve_endpoints(&self, addresses: watch::Sender<Addresses>) {
        let mut revision = self.store.revision();
        loop {
            let found = self.look_up_names().await;
            addresses.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
            tokio::select! {
                biased;
                Ok(()) = revision.changed() => {}
                () = self.wake.notified() => addresses.send_modify(|_| ()),
                () = tokio::time::sleep(RESOLVE_INTERVAL) => {}
            }
        }
    }

    async fn look_up_names(&self) -> Addresses {
        let peers = self.store.read(|v| v.trusted_peers()).unwrap_or_default();
        let endpoints = peers.iter().flat_map(|p| p.all_endpoints()).filter(|e| e.ip().is_none());
        let names: BTreeSet<String> = endpoints.map(|e| e.host().to_owned()).collect();
        let mut found = Addresses::new();
        for name in names {
            match self.env.net.resolve(&name).await {
                Ok(ips) => drop(found.insert(name, ips.into_iter().collect())),
                Err(e) => tracing::debug!(%name, error = %e, "cannot resolve the host name of an endpoint"),
            }
        }
        found
    }
}

fn engine_setup(config: &Config, identity: &Identity, findings: Findings) -> EngineSetup {
    let ports = config.data_ports;
    EngineSetup {
        local: identity.peer_id,
        key: identity.key.clone(),
        ports,
        own_mark: config.fwmark_mask.own(),
        forbidden_ports: vec![config.api_bind.port(), ports.tproxy, ports.iptun],
        findings,
        detours: Arc::new(()),
        usage: Arc::default(),
        inline_status: Default::default(),
        known_paths: Some(config.data_dir.join("sessions.json")),
        parity: config.parity,
        shows_dscp: config.shows_dscp,
        retired: Arc::new(Vec::new),
    }
}

fn intercept(ports: InterceptPorts) -> Intercept {
    Intercept {
        v4: Some(SocketAddrV4::new(Ipv4Addr::LOCALHOST, ports.v4)),
        v6: ports.v6.map(|port| SocketAddrV6::new(Ipv6Addr::LOCALHOST, port, 0, 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{DataPorts, Rng, SigningKey, UnixTime};

    #[test]
    fn flows_may_not_connect_to_any_port_of_the_agent() {
        let identity = Identity {
            peer_id: PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32])),
            key: SigningKey::from_seed([1; 32]),
        };
        let config = Config {
            api_bind: "[::]:9090".parse().unwrap(),
            data_ports: DataPorts { tproxy: 61001, iptun: 51841, ..DataPorts::default() },
            ..Config::default()
        };
        let forbidden = engine_setup(&config, &identity, Findings::default()).forbidden_ports;
        assert_eq!(BTreeSet::from_iter(forbidden), BTreeSet::from([9090, 61001, 51841]));
    }
}
