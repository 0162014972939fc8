//! Drives engines and reconcilers: what the store says becomes kernel state and forwarding.

use super::{Config, Identity, Node, OnStop, RunError};
use crate::reconcile::{EngineState, Reconcile, Settings, Status, StoreSource, bound_to_tunnel, remove_interfaces};
use arctic_core::{
    model::{Findings, PeerId, with_causes},
    routing::{Forwarding, Paths},
};
use arctic_host::{
    env::{EngineSetup, InterceptPorts, RunningEngines, TunnelState},
    kernel::{Intercept, Kernel, KernelError, MarkMask, PolicyRouting},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4, SocketAddrV6},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Host names in endpoints are resolved again so often.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
/// How long a stop waits for processes that retired at a reload. systemd stops them together with this one.
const RETIRED_STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Pauses between tries to start the engines (operations.md §2).
const ENGINE_RETRY_FIRST: Duration = Duration::from_secs(1);
const ENGINE_RETRY_LONGEST: Duration = Duration::from_secs(60);

/// Addresses of the host names in endpoints of peers.
type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

#[derive(Default)]
pub(super) struct Reconciling {
    pub(super) wake: Notify,
    /// How they are doing; the default before they run.
    pub(super) status: Arc<watch::Sender<Status>>,
    /// An orderly stop has begun.
    stopping: CancellationToken,
    /// The engines have nothing more to deliver, or have run out of time.
    delivered: CancellationToken,
}

/// Removes all that is ours; what can be removed is, whatever fails.
pub async fn clear(kernel: &dyn Kernel, mask: MarkMask) -> Result<(), KernelError> {
    let tables = kernel.remove_tables().await;
    let policy = kernel.set_policy(&PolicyRouting::default()).await;
    if let Err(e) = kernel.delete_flows(bound_to_tunnel(mask)).await {
        tracing::warn!("UDP flows that are already open keep their old NAT binding until they pause: {e}");
    }
    let interfaces = remove_interfaces(kernel).await;
    let settings = kernel.set_host_settings(&BTreeSet::new()).await;
    let forwarding = kernel.set_forwarding(false).await;
    tables.and(policy.map(drop)).and(interfaces).and(settings.map(drop)).and(forwarding.map(drop))
}

impl Node {
    /// How the reconcilers are doing; the default before the node runs.
    pub fn reconcile_status(&self) -> Status {
        self.find_in_reconcile_status(Status::clone)
    }

    /// What `f` finds in it, without a copy of all.
    pub fn find_in_reconcile_status<T>(&self, f: impl FnOnce(&Status) -> T) -> T {
        f(&self.inner.reconciling.status.borrow())
    }

    /// The first step of an orderly stop. Kernel rules, relays and the other drivers must still run, because flows need them.
    pub(super) async fn finish_deliveries(&self) {
        self.inner.reconciling.stopping.cancel();
        let retired = tokio::time::timeout(RETIRED_STOP_TIMEOUT, self.inner.handover.retired_processes_ended());
        let _ = tokio::join!(self.inner.reconciling.delivered.cancelled(), retired);
    }

    /// From the start of the agent: the tables exist before the first service, and before there is a cluster.
    pub(super) async fn drive_kernel(
        self,
        reserved: io::Result<Box<dyn Send>>,
        stop: CancellationToken,
    ) -> Result<(), RunError> {
        let env = self.env();
        let config = self.config();
        let (addresses, resolved) = watch::channel(Addresses::new());
        let (local, member) = watch::channel(self.identity().map(|identity| identity.peer_id));
        let (state, engine_state) = watch::channel(EngineState::Off);
        let (paths, path_states) = watch::channel(Paths::new());
        let entitlement = self.inner.licensing.entitlement.subscribe();
        let source = StoreSource::new(self.store().clone(), member, entitlement, resolved, path_states);
        let (tunnel, tunnel_state) = watch::channel(TunnelState::Off);
        let (answers, engine_answers) = watch::channel(false);
        let settings = Settings {
            mask: config.fwmark_mask,
            parent_interface: config.parent_interface.clone(),
            lease_rng: env.rng("leases"),
            clear_on_stop: config.on_stop == OnStop::Clear,
            awaits_engines: self.identity().is_some(),
            hands_over: self.inner.handover.asked.clone(),
            findings: self.findings().clone(),
            status: self.inner.reconciling.status.clone(),
            forwarding: self.inner.handover.forwarding.clone(),
            tunnel: tunnel_state,
            engine_answers,
            ..Settings::default()
        };
        let reconcile = Reconcile::new(env.kernel.clone(), env.clock.clone(), source, settings);
        let (forwarding, forwarded) = (reconcile.forwarding(), reconcile.forwarding());
        let mut running = None;
        let engines = async {
            let Reconciling { stopping, delivered, .. } = &self.inner.reconciling;
            let delivering = delivered.drop_guard_ref();
            let serving = async {
                let started = self.start_engines(reserved, forwarding, &answers, &state, &local).await;
                let mut heard = started.tunnel();
                running = Some(started);
                loop {
                    let now = heard.borrow_and_update().clone();
                    tunnel.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
                    if heard.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
            };
            stopping.run_until_cancelled(serving).await;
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
            () = self.watch_paths(forwarded, paths) => {}
            () = engines => {}
        }
        if self.inner.leaving.ended.is_cancelled() {
            // Nothing of a cluster that this host has left stays behind.
            if let Err(e) = clear(&*env.kernel, config.fwmark_mask).await {
                tracing::error!(error = %with_causes(&e), "kernel state of the left cluster was not removed");
            }
        }
        match running {
            Some(engines) if self.inner.handover.asked.is_cancelled() => {
                engines.retire().await;
                self.inner.handover.keep(engines);
            }
            Some(engines) => engines.shutdown().await,
            None => {}
        }
        Ok(())
    }

    /// Starts the engines once the node is a member, and again after a failure; services count from the first try on.
    async fn start_engines(
        &self,
        reserved: io::Result<Box<dyn Send>>,
        forwarding: watch::Receiver<Arc<Forwarding>>,
        answers: &watch::Sender<bool>,
        state: &watch::Sender<EngineState>,
        local: &watch::Sender<Option<PeerId>>,
    ) -> Box<dyn RunningEngines> {
        if let Err(e) = &reserved {
            tracing::warn!(error = %with_causes(e), "the port of the IP tunnel cannot be bound yet");
        }
        let mut known = self.inner.identity.subscribe();
        let identity = match known.wait_for(Option::is_some).await.map(|found| found.clone()) {
            Ok(Some(identity)) => identity,
            _ => return std::future::pending().await,
        };
        drop(reserved);
        let setup = engine_setup(self.config(), &identity, self.findings().clone());
        let retired = self.inner.handover.retired_engines();
        let setup = EngineSetup { detours: self.detours(), retired, ..setup };
        let mut pause = ENGINE_RETRY_FIRST;
        loop {
            let started = self.env().engines.start(setup.clone(), forwarding.clone()).await;
            answers.send_replace(started.as_ref().is_ok_and(|engines| engines.answers_clients()));
            let now = match &started {
                Ok(engines) => EngineState::Ready(intercept(engines.intercept_ports())),
                Err(e) => EngineState::Failed(with_causes(e)),
            };
            state.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
            local.send_if_modified(|known| known.replace(identity.peer_id) != Some(identity.peer_id));
            if let Ok(engines) = started {
                self.inner.handover.carries(&*engines);
                return engines;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(ENGINE_RETRY_LONGEST);
        }
    }

    /// Publishes the addresses behind endpoint names at each change of the store, each minute, and when a sync asks for
    /// it; each publication wakes the reconcilers.
    async fn resolve_endpoints(&self, addresses: watch::Sender<Addresses>) {
        let mut revision = self.store().revision();
        loop {
            let found = self.look_up_names().await;
            addresses.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
            tokio::select! {
                biased;
                changed = revision.changed() => if changed.is_err() {
                    return std::future::pending().await;
                },
                () = self.inner.reconciling.wake.notified() => addresses.send_modify(|_| ()),
                () = tokio::time::sleep(RESOLVE_INTERVAL) => {}
            }
        }
    }

    async fn look_up_names(&self) -> Addresses {
        let peers = self.store().read(|v| v.trusted_peers()).unwrap_or_default();
        let endpoints = peers.iter().flat_map(|p| p.all_endpoints()).filter(|e| e.ip().is_none());
        let names: BTreeSet<String> = endpoints.map(|e| e.host().to_owned()).collect();
        let mut found = Addresses::new();
        for name in names {
            match self.env().net.resolve(&name).await {
                Ok(ips) => drop(found.insert(name, ips.into_iter().collect())),
                Err(e) => tracing::debug!(%name, error = %e, "endpoint name cannot be resolved"),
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
        forbidden_ports: vec![config.api_bind.port(), ports.tproxy, ports.kcp, ports.iptun],
        findings,
        detours: Arc::new(()),
        known_paths: Some(config.data_dir.join("paths.json")),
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
    fn every_port_of_the_agent_is_closed_to_streams() {
        let identity = Identity {
            peer_id: PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32])),
            key: SigningKey::from_seed([1; 32]),
        };
        let config = Config {
            api_bind: "[::]:9090".parse().unwrap(),
            data_ports: DataPorts { tproxy: 61001, kcp: 61002, iptun: 51841 },
            ..Config::default()
        };
        let forbidden = engine_setup(&config, &identity, Findings::default()).forbidden_ports;
        assert_eq!(BTreeSet::from_iter(forbidden), BTreeSet::from([9090, 61001, 61002, 51841]));
    }
}
