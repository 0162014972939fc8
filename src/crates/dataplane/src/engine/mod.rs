//! Starts and connects the parts of the data plane engine, and coordinates their reload or shutdown.

pub(crate) mod linux;
mod queries;

use crate::{
    diagnostics::Prober,
    host::Host,
    kcp::{self, Kcp},
    lifecycle::{Control, Duty, Phase},
    proxy::{
        Admission, Chooser, Copier, Destinations, Exit, Intercept, ListenError, Outages, Reachability, Source,
        SynAckGate, Targets, synack,
    },
    shaper::Shaper,
    snapshots::{self, Snapshots},
    stats::Counters,
    tcp::{Connections, Pools, tls::Identity},
    timing::Timing,
    traversal::Traversal,
    tunnel::{self, MAX_TUNNEL_PROBES, Tunnel, TunnelProbe},
};
use arctic_core::{
    model::{DataPorts, Finding, Findings, PeerId, Rng},
    routing::Forwarding,
};
use arctic_host::env::{EngineSetup, InterceptPorts, TunnelState, system_seed};
use arctic_linux::sockets;
use arctic_transport::{Instance, budget::Budget};
use queries::Queries;
use std::{
    future::ready,
    io,
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

/// The time that peers have during a reload to switch to the new process, before the old process closes their kcp
/// sessions.
const LEAVE_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot listen for captured connections on {addr}")]
    Intercept { addr: SocketAddr, source: io::Error },
    #[error("port {port}/tcp for peer traffic cannot be bound; free it, or set TPROXY_PORT to another port")]
    Listen { port: u16, source: io::Error },
    #[error("port {port}/udp for peer traffic cannot be bound; free it, or set KCP_PORT to another port")]
    ListenKcp { port: u16, source: io::Error },
    #[error("cannot get random bytes for keys from the operating system: {0}")]
    Randomness(String),
    #[error("cannot read this host's memory size, which limits connection buffers; check that /proc is mounted")]
    Memory(#[source] io::Error),
    #[error("cannot use the identity key for TLS")]
    Identity(#[source] rustls::Error),
}

/// A running data plane engine. Dropping the engine cancels its tasks without waiting for them, whereas
/// [`Engine::shutdown`] waits until they have ended.
pub struct Engine {
    pub(crate) control: Control,
    pub(crate) source: Arc<Source>,
    pub(crate) exit: Arc<Exit>,
    gate: Arc<SynAckGate>,
    prober: Arc<Prober>,
    stream_port: u16,
    kcp_port: u16,
    intercept: Option<InterceptPorts>,
    answers_clients: bool,
    tunnel: watch::Receiver<TunnelState>,
}

impl Engine {
    /// Starts the engine: opens its listeners and begins to apply each new forwarding snapshot. The transparent
    /// listeners need CAP_NET_ADMIN.
    pub async fn start(
        config: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> Result<Engine, EngineError> {
        let intercept = Intercept::listen(config.own_mark)
            .map_err(|ListenError { addr, source }| EngineError::Intercept { addr, source })?;
        let timing = Timing::default();
        let retired = kcp::greet((config.retired)(), timing.greeting).await;
        let engine = Self::start_with(config, forwarding, timing, Some(intercept), retired)?;
        // Wait until the tunnel has started or failed, so that the caller can begin capturing TCP and tunnel traffic
        // together.
        let _ = engine.tunnel.clone().changed().await;
        Ok(engine)
    }

    /// Starts an engine without TProxy listeners, which needs no privileges. Flows are passed in with
    /// [`Engine::carry_captured`].
    pub async fn start_unprivileged(
        config: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> Result<Engine, EngineError> {
        Self::start_with(config, forwarding, Timing::default(), None, vec![])
    }

    pub(crate) fn start_with(
        config: EngineSetup,
        forwarding: Snapshots,
        timing: Timing,
        intercept: Option<Intercept>,
        retired: Vec<kcp::Retired>,
    ) -> Result<Engine, EngineError> {
        let (port, tunnel_port) = (config.ports.tproxy, config.ports.iptun);
        let listen = |source| EngineError::Listen { port, source };
        let wan = sockets::wan_listener(port, config.own_mark).map_err(listen)?;
        let stream_port = wan.local_addr().map_err(listen)?.port();
        report_congestion(&wan, &config.findings);
        let port = config.ports.kcp;
        let listen = |source| EngineError::ListenKcp { port, source };
        let bind = if retired.is_empty() { sockets::wan_datagrams } else { sockets::wan_datagrams_after };
        let datagrams = bind(port, config.own_mark).map_err(listen)?;
        let kcp_port = datagrams.local_addr().map_err(listen)?.port();
        let ports = intercept.as_ref().map(Intercept::ports);
        let mut own_ports = config.forbidden_ports.clone();
        own_ports.extend([stream_port, kcp_port]);
        own_ports.extend(ports.iter().flat_map(|p| [Some(p.v4), p.v6]).flatten());
        let host = Arc::new(Host { id: config.local, own_mark: config.own_mark, own_ports });

        let control = Control::new();
        let lifecycle = control.lifecycle();
        let (tunnel_probes, probes) = mpsc::channel(MAX_TUNNEL_PROBES);
        let traversal = Arc::new(Traversal {
            host: host.clone(),
            key: config.key.clone(),
            ports: DataPorts { kcp: kcp_port, ..config.ports },
            forwarding: forwarding.clone(),
            detours: config.detours.clone(),
            usage: config.usage.clone(),
            lifecycle: lifecycle.clone(),
            peers: Default::default(),
        });
        let Parts { source, exit, prober } =
            assemble(&config, &host, &forwarding, timing, &control, tunnel_probes, &traversal)?;
        let (counters, kcp) = (&source.counters, &source.kcp);
        let gate = Arc::new(SynAckGate::new(source.clone(), lifecycle.clone()));
        let rng = Rng::from_seed(seed()?);

        retired.into_iter().for_each(|process| kcp.forward(process));
        // kcp must bind the shared port before the IP tunnel does.
        let on_tunnel_port = ports.map(|_| sockets::wan_datagrams_beside_tunnel(tunnel_port, config.own_mark));
        let on_tunnel_port = on_tunnel_port.and_then(|bound| {
            bound
                .inspect_err(|e| tracing::warn!("cannot share the IP tunnel's port {tunnel_port}, so kcp is reachable only on port {kcp_port}: {e}"))
                .ok()
        });
        let accepting = exit.clone();
        let accept = move |stream, peer| accepting.accept_kcp(stream, peer);
        kcp.start(datagrams, on_tunnel_port, forwarding.clone(), counters.clone(), accept).map_err(listen)?;
        lifecycle.spawn_service(exit.clone().serve(wan));
        lifecycle.spawn_service(maintain(source.clone()));
        lifecycle.spawn_service(traversal.clone().follow_services());
        lifecycle.spawn_background(exit.connections.clone().run());
        let answers = ports.and_then(|_| synack::listen(config.own_mark, &config.findings));
        let answers_clients = answers.is_some();
        if let Some(answers) = answers {
            lifecycle.spawn_service(gate.clone().serve(answers, config.own_mark));
        }
        let (state, tunnel) = watch::channel(TunnelState::Off);
        // An unprivileged engine has no TUN device either.
        if let Some(intercept) = intercept {
            let (shaper, EngineSetup { detours, parity, usage, .. }) = (source.shaper.clone(), config.clone());
            let tunnel = Tunnel {
                host,
                forwarding,
                counters: counters.clone(),
                shaper,
                detours,
                traversal,
                kcp: source.kcp.clone(),
                parity,
                usage,
            };
            lifecycle.spawn_service(tunnel::serve(
                tunnel,
                lifecycle.clone(),
                config.key,
                rng,
                tunnel_port,
                state,
                probes,
            ));
            intercept.accept(&gate, counters, lifecycle);
        }
        Ok(Engine {
            control,
            source,
            exit,
            gate,
            prober,
            stream_port,
            kcp_port,
            intercept: ports,
            answers_clients,
            tunnel,
        })
    }

    /// Returns the ports to which the firewall must redirect captured connections.
    ///
    /// # Panics
    /// Panics if the engine was started without TProxy listeners.
    pub fn intercept_ports(&self) -> InterceptPorts {
        self.intercept.expect("an engine started with intercept listeners")
    }

    /// Returns the TCP port on which the engine accepts streams from peers.
    pub fn stream_port(&self) -> u16 {
        self.stream_port
    }

    /// Returns the UDP port of the kcp transport.
    pub fn kcp_port(&self) -> u16 {
        self.kcp_port
    }

    pub fn counters(&self) -> &Counters {
        &self.source.counters
    }

    /// Forwards the connection `client` in a new task, as if TProxy had captured it on its way from the address
    /// `source` to `dest`. Tests and benchmarks use this to run without privileges.
    pub fn carry_captured(&self, client: TcpStream, source: SocketAddr, dest: SocketAddr) {
        match sockets::tune_edge(&client) {
            Ok(()) => self.gate.admit(client, source, dest),
            // The connection has already closed, so there is nothing to refuse.
            Err(e) => {
                tracing::debug!("the connection from {source} to {dest} closed before it could be forwarded: {e}")
            }
        }
    }

    /// Returns whether the pool for a target peer holds as many idle TLS connections as it aims to keep.
    pub fn is_warm(&self, target: PeerId) -> bool {
        self.source.pools.existing(target).is_some_and(|target| target.missing() == 0)
    }

    /// Releases all listening ports during a reload, so that the new process's engine can bind them. Existing flows
    /// continue.
    pub async fn retire(&self) {
        self.control.hand_over(Duty::Retired);
        self.source.shaper.forget();
        self.control.services_ended().await;
    }

    /// Drains the engine during a reload: directs peers to the new engine for new streams, and waits until all flows
    /// have ended. `reached` tells whether the new process has connected to this old process. If not, flows over kcp
    /// are ended, because only the new process could forward their datagrams.
    pub async fn finished(&self, reached: bool) {
        let (control, kcp) = (&self.control, &self.source.kcp);
        control.hand_over(Duty::Draining);
        if reached && kcp.is_followed().await {
            kcp.leave();
            tokio::select! {
                biased;
                () = control.lifecycle().reached(Phase::has_closed_sessions) => {}
                () = kcp.abandoned() => {}
                () = self.emptied() => {}
            }
        }
        control.hand_over(Duty::DrainingTcp);
        control.sessions_ended().await;
        control.flows_ended().await;
    }

    /// Waits during a reload until no flows are left, and peers have moved to the new engine or have had time to do so.
    async fn emptied(&self) {
        loop {
            self.control.flows_ended().await;
            let _ = timeout(LEAVE_WITHIN, self.source.kcp.left()).await;
            if !self.control.has_flows() {
                return;
            }
        }
    }

    /// Flushes, for a limited time, the buffered data of flows whose sender has finished, and logs what remains
    /// undelivered. No new flows are accepted afterwards.
    pub async fn finish_deliveries(&self) {
        self.source.copier.deliveries.finish(&self.control, self.source.timing.stop).await;
    }

    /// Shuts the engine down: flushes the flows whose sender has finished, resets all other flows, closes the
    /// listeners, and waits for all tasks to end.
    pub async fn shutdown(self) {
        self.finish_deliveries().await;
        self.control.stop();
        self.retire().await;
        self.finished(false).await;
    }

    fn queries(&self) -> Queries {
        Queries { source: Arc::downgrade(&self.source), prober: Arc::downgrade(&self.prober) }
    }
}

struct Parts {
    source: Arc<Source>,
    exit: Arc<Exit>,
    prober: Arc<Prober>,
}

/// Creates the parts of the engine and connects them, without starting any task.
fn assemble(
    config: &EngineSetup,
    host: &Arc<Host>,
    forwarding: &Snapshots,
    timing: Timing,
    control: &Control,
    tunnel: mpsc::Sender<TunnelProbe>,
    traversal: &Arc<Traversal>,
) -> Result<Parts, EngineError> {
    let (local, lifecycle, snapshots) = (host.id, || control.lifecycle().clone(), || forwarding.clone());
    let budget = Budget::for_memory(sockets::memory_bytes().map_err(EngineError::Memory)?);
    let identity = Identity::new(&config.key, snapshots()).map_err(EngineError::Identity)?;
    let counters = Arc::new(Counters::default());
    let shaper = Arc::new(Shaper::new(local, snapshots(), lifecycle()));
    let instance = Instance(Rng::from_seed(seed()?).bytes());
    let kcp = Arc::new(Kcp::new(config, seed()?, instance, budget.clone(), traversal.clone(), lifecycle()));
    let copier = Arc::new(Copier::new(budget, counters.clone(), timing, lifecycle()));
    let connections = Arc::new(Connections::new(host.own_mark, config.usage.clone()));
    let exit = Exit {
        host: host.clone(),
        forwarding: snapshots(),
        timing,
        lifecycle: lifecycle(),
        counters: counters.clone(),
        shaper: shaper.clone(),
        tls: identity.server.clone(),
        copier: copier.clone(),
        detours: config.detours.clone(),
        admission: Admission::default(),
        instance,
        connections: connections.clone(),
    };
    let pools = Arc::new(Pools::new(host.clone(), identity, timing, config.detours.clone(), connections, lifecycle()));
    let prober = Arc::new(Prober {
        local,
        forwarding: snapshots(),
        pools: pools.clone(),
        kcp: kcp.clone(),
        tunnel,
        connect_timeout: timing.peer_connect,
        counted: Default::default(),
    });
    let chooser = Arc::new(Chooser::new(snapshots(), kcp.clone()));
    let source = Source {
        local,
        forwarding: snapshots(),
        timing,
        lifecycle: lifecycle(),
        reachability: Arc::new(Reachability::new(local, snapshots(), prober.clone(), chooser.clone(), lifecycle())),
        counters,
        shaper,
        pools,
        kcp,
        chooser,
        copier,
        destinations: Destinations::default(),
        targets: Targets::default(),
        outages: Outages::default(),
        next_ticket: AtomicU64::new(Rng::from_seed(seed()?).u64()),
    };
    Ok(Parts { source: Arc::new(source), exit: Arc::new(exit), prober })
}

fn seed() -> Result<[u8; 32], EngineError> {
    system_seed().map_err(|e| EngineError::Randomness(e.to_string()))
}

/// Applies each forwarding snapshot to the engine's state for peers and services, and samples the traffic rates, until
/// a reload or shutdown.
async fn maintain(source: Arc<Source>) {
    let Source { forwarding, lifecycle, counters, shaper, pools, chooser, targets, outages, .. } = &*source;
    let follow = |snapshot: Arc<Forwarding>| {
        pools.follow(&snapshot);
        outages.follow(Instant::now(), &snapshot);
        chooser.prune(&snapshot);
        targets.prune(&snapshot);
        counters.prune(&snapshot);
        shaper.prune(&snapshot);
        ready(())
    };
    tokio::join!(
        snapshots::for_each(forwarding.clone(), lifecycle.reached(Phase::is_retired), follow),
        lifecycle.run_until(Phase::is_retired, counters.sample_rates()),
    );
}

fn report_congestion(listener: &TcpListener, findings: &Findings) {
    match sockets::congestion(listener) {
        Ok(name) => findings.set("congestion", without_bbr(&name).into_iter().collect()),
        Err(e) => tracing::warn!("cannot determine the congestion control algorithm of connections between peers: {e}"),
    }
}

/// Returns a finding if connections between peers use a congestion control algorithm other than BBR.
fn without_bbr(name: &str) -> Option<Finding> {
    let cause = format!(
        "the kernel has no BBR, so the `tcp` transport uses {name} congestion control, which is slow on lossy paths"
    );
    (name != "bbr").then(|| {
        Finding::new(
            "kernel.cc",
            cause,
            "Run `modprobe tcp_bbr`, then reload the agent. If that command fails, install a kernel that includes BBR.",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_kernel_without_bbr() {
        assert_eq!(without_bbr("bbr"), None);
        let found = without_bbr("cubic").expect("a finding");
        assert!(found.cause.contains("`tcp` transport uses cubic") && found.fix.contains("tcp_bbr"), "{found:?}");
    }
}
