//! Starts and connects the parts of the data plane engine, and coordinates their reload or shutdown.

pub(crate) mod linux;
mod queries;
pub mod simulated;

use crate::{
    diagnostics::Prober,
    firewall::Firewall,
    host::Host,
    inline::Inline,
    lifecycle::{Control, Duty, Phase},
    platform::{Bound, Platform},
    proxy::{
        Admission, Chooser, Copier, Destinations, Exit, Feed, Intercept, ListenError, Moves, Outages, Reachability,
        ReportedSyns, ReturnRoutes, Source, SynAckGate, Targets, synack,
    },
    session::{self, Callees, Predecessors, Sessions},
    shaper::Shaper,
    snapshots::{self, Snapshots},
    stats::Counters,
    tcp::{Connections, Pools, tls::Identity},
    timing::Timing,
    tunnel::{ForProxy, Tunnel, tracking::Tracking},
};
use arctic_core::{
    model::{Finding, Findings, Rng},
    routing::Forwarding,
};
use arctic_host::env::{EngineSetup, InterceptPorts, Questions, TunnelState, data_plane_rng, system_seed};
use arctic_host::inline::Ending;
use arctic_linux::{listener::UplinkListener, sockets};
use arctic_transport::{Instance, budget::Budget};
use queries::Queries;
use std::{
    future::ready,
    io,
    net::SocketAddr,
    sync::{Arc, Weak, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, timeout},
};

/// The time that peers have during a reload to switch to the new process, before the old process closes their kcp sessions.
const LEAVE_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot listen for captured connections on {addr}")]
    Intercept { addr: SocketAddr, source: io::Error },
    #[error("port {port}/tcp for peer traffic cannot be bound; free it, or set TPROXY_PORT to another port")]
    Listen { port: u16, source: io::Error },
    #[error("port {port}/udp for peer traffic cannot be bound; free it, or set IPTUN_PORT to another port")]
    ListenUdp { port: u16, source: io::Error },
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
    inline: Weak<Inline>,
    prober: Arc<Prober>,
    #[cfg(test)]
    stream_port: u16,
    #[cfg(test)]
    session_port: u16,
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
        let predecessors = session::greet((config.retired)(), timing.greeting).await;
        let engine = Self::start_with(&config, forwarding, timing, Some(intercept), predecessors)?;
        // Wait until the tunnel has started or failed, so that the caller can begin capturing TCP and tunnel traffic together.
        let _ = engine.tunnel.clone().changed().await;
        Ok(engine)
    }

    /// Without `intercept`, the engine needs no privileges and has no IP tunnel, and tests hand it its flows.
    pub(crate) fn start_with(
        config: &EngineSetup,
        forwarding: Snapshots,
        timing: Timing,
        intercept: Option<Intercept>,
        predecessors: Predecessors,
    ) -> Result<Engine, EngineError> {
        let port = config.ports.tproxy;
        let listen = |source| EngineError::Listen { port, source };
        let wan = sockets::wan_listener(port, config.own_mark).map_err(listen)?;
        let stream_port = wan.local_addr().map_err(listen)?.port();
        report_congestion(&wan, &config.findings);
        let port = config.ports.iptun;
        let listen = move |source| EngineError::ListenUdp { port, source };
        let bind = if predecessors.exist { sockets::wan_datagrams_after } else { sockets::wan_datagrams };
        let (port, socket) = match bind(port, config.own_mark) {
            Ok(socket) => (socket.local_addr().map_err(listen)?.port(), Some(Bound::Linux(socket))),
            // Without an IP tunnel, nothing would retry the bind.
            Err(e) if intercept.is_none() => return Err(listen(e)),
            // Start without the socket, so that TCP is carried anyway. The IP tunnel retries the bind and reports the error.
            Err(_) => (port, None),
        };
        let resources = Resources {
            platform: Platform::Linux,
            rng: data_plane_rng(seed()?),
            memory_bytes: sockets::memory_bytes().map_err(EngineError::Memory)?,
            stream_port,
            port,
            socket,
            intercept: intercept.as_ref().map(Intercept::ports),
        };
        let mut engine = Self::start_parts(config, forwarding, timing, predecessors, resources)?;
        let (lifecycle, exit, gate) = (engine.control.lifecycle(), &engine.exit, &engine.gate);
        let wan = UplinkListener::for_data_plane(wan, config.own_mark, exit.sessions.egress.clone());
        lifecycle.spawn_service(exit.clone().serve(wan));
        lifecycle.spawn_background(exit.connections.clone().run());
        lifecycle.spawn_background(arctic_linux::heap::keep_trimmed());
        lifecycle.spawn_background(crate::recycled::free_spares());
        lifecycle.spawn_background(exit.return_routes.clone().expire(exit.forwarding.clone()));
        if let Some(intercept) = intercept {
            let answers = synack::listen(config.own_mark, &config.findings);
            engine.answers_clients = answers.is_some();
            lifecycle.spawn_service(gate.clone().serve(answers, config.own_mark));
            intercept.accept(gate, &exit.counters, lifecycle);
        }
        Ok(engine)
    }

    /// Starts everything except the tasks that serve TCP sockets.
    fn start_parts(
        config: &EngineSetup,
        forwarding: Snapshots,
        timing: Timing,
        predecessors: Predecessors,
        resources: Resources,
    ) -> Result<Engine, EngineError> {
        let Resources { platform, mut rng, memory_bytes, stream_port, port, socket, intercept: ports } = resources;
        let mut own_ports = config.forbidden_ports.clone();
        own_ports.extend([stream_port, port]);
        own_ports.extend(ports.iter().flat_map(|p| [Some(p.v4), p.v6]).flatten());
        let host =
            Arc::new(Host { id: config.local, platform: platform.clone(), own_mark: config.own_mark, own_ports });

        let control = Control::new();
        let lifecycle = control.lifecycle();
        let counters = Arc::new(Counters::on(platform.clone()));
        let inline_rng = rng.fork();
        let setup = session::Setup {
            platform,
            forwarding,
            lifecycle: lifecycle.clone(),
            counters,
            budget: Budget::for_memory(memory_bytes),
            instance: Instance(rng.bytes()),
            rng,
            port,
        };
        let (sessions, (state, tunnel)) = (Sessions::new(config, setup), watch::channel(TunnelState::Off));
        let has_tunnel = ports.is_some() && host.platform.has_tcp_proxy();
        let firewall = Firewall::new(lifecycle.clone(), config.findings.clone(), has_tunnel, config.own_mark);
        let Parts { source, exit, prober } = assemble(config, &host, &sessions, timing, tunnel.clone(), firewall)?;
        let gate = Arc::new(SynAckGate::new(source.clone(), lifecycle.clone(), config.findings.clone()));

        let is_reload = predecessors.exist;
        predecessors.sessions.into_iter().for_each(|(instance, stream)| sessions.serve_predecessor(instance, stream));
        socket
            .map(|socket| sessions.listen(socket))
            .transpose()
            .map_err(|source| EngineError::ListenUdp { port, source })?;
        let tracking = Tracking::new(config, sessions.clone());
        // An unprivileged engine has no TProxy ports and cannot create a TUN device, so it runs no IP tunnel.
        let packets = ports.map(|_| {
            let for_proxy = ForProxy { syns: gate.syns.clone(), firewall: exit.firewall.clone() };
            Tunnel::start(
                host,
                source.sessions.clone(),
                source.shaper.clone(),
                for_proxy,
                tracking,
                config.findings.clone(),
                state,
            )
        });
        let (packets, accepting) = (packets.as_ref().map_or_else(Weak::new, Arc::downgrade), Arc::downgrade(&exit));
        let inline = ports.map(|_| Inline::start(config, source.clone(), inline_rng, is_reload));
        let inline = inline.as_ref().map_or_else(Weak::new, Arc::downgrade);
        let [delivering, challenged, feeding] = [(); 3].map(|()| inline.clone());
        let feed: Feed = Arc::new(move |stream, peer, early| {
            feeding.upgrade().inspect(|inline| inline.accept_burst(stream, peer, early));
        });
        let moving = Arc::downgrade(&source);
        sessions.start(Callees {
            accept: Box::new(move |stream, peer| {
                _ = accepting.upgrade().map(|exit| exit.accept_kcp(stream, peer, feed.clone()))
            }),
            deliver: Box::new(move |peer, batch| {
                delivering.upgrade().inspect(|inline| inline.deliver(peer, batch));
                packets.upgrade().filter(|_| !batch.is_empty()).inspect(|tunnel| tunnel.deliver(peer, batch));
            }),
            receive_plain: Box::new(move |way, datagram| {
                challenged.upgrade().inspect(|inline| inline.receive_plain(way, datagram));
            }),
            relieve: Box::new(move |peer| _ = moving.upgrade().map(|source| source.move_busy_streams(peer))),
            pools: Arc::downgrade(&source.pools),
        });
        lifecycle.spawn_service(maintain(source.clone()));
        Ok(Engine {
            control,
            source,
            exit,
            gate,
            inline,
            prober,
            #[cfg(test)]
            stream_port,
            #[cfg(test)]
            session_port: port,
            intercept: ports,
            answers_clients: true,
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
    #[cfg(test)]
    pub(crate) fn stream_port(&self) -> u16 {
        self.stream_port
    }

    /// Returns the main UDP port of the sessions.
    #[cfg(test)]
    pub(crate) fn session_port(&self) -> u16 {
        self.session_port
    }

    pub fn counters(&self) -> &Counters {
        &self.source.counters
    }

    /// Forwards the connection `client` in a new task, as if TProxy had captured it on its way from the address
    /// `source` to `dest`. Tests use this to run without privileges.
    #[cfg(test)]
    pub(crate) fn carry_captured(&self, client: tokio::net::TcpStream, source: SocketAddr, dest: SocketAddr) {
        match sockets::tune_edge(&client) {
            Ok(()) => self.gate.admit(client, source, dest),
            // The connection has already closed, so there is nothing to refuse.
            Err(e) => {
                tracing::debug!("the connection from {source} to {dest} closed before it could be forwarded: {e}")
            }
        }
    }

    /// Returns whether the pool for a target peer holds as many idle TLS connections as it aims to keep.
    #[cfg(test)]
    pub(crate) fn is_warm(&self, target: arctic_core::model::PeerId) -> bool {
        self.source.pools.existing(target).is_some_and(|target| target.missing() == 0)
    }

    /// Releases all listening ports during a reload, so that the new process's engine can bind them. Existing flows continue.
    pub async fn retire(&self) {
        if !self.control.lifecycle().phase().is_stopping() {
            self.queries().drain_bursts(Ending::Reload).await;
        }
        self.control.hand_over(Duty::Retired);
        self.source.shaper.forget();
        self.control.services_ended().await;
    }

    /// Drains the engine during a reload: directs peers to the new engine for new streams, and waits until all flows
    /// have ended. `reached` tells whether the new process has connected to this old process. If not, flows over kcp
    /// are ended, because only the new process could forward their datagrams.
    pub async fn finished(&self, reached: bool) {
        let control = &self.control;
        let sessions = &self.source.sessions;
        control.hand_over(Duty::Draining);
        if reached && sessions.is_followed().await {
            let holding = sessions.hold_for(&self.exit.connections);
            sessions.leave();
            tokio::select! {
                biased;
                () = control.lifecycle().reached(Phase::has_closed_sessions) => {}
                () = sessions.abandoned() => {}
                () = self.emptied(holding) => {}
            }
        }
        control.hand_over(Duty::DrainingTcp);
        control.sessions_ended().await;
        sessions.sockets.close().await;
        control.flows_ended().await;
    }

    /// Waits during a reload until no flows are left, and peers have moved to the new engine or have had time to do so. Until the
    /// flows have ended, it also polls `holding`, which keeps the sessions with their peers open.
    async fn emptied(&self, holding: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            () = self.control.flows_ended() => {}
            () = holding => {}
        }
        loop {
            self.control.flows_ended().await;
            let _ = timeout(LEAVE_WITHIN, self.source.sessions.left()).await;
            if !self.control.has_flows() {
                return;
            }
        }
    }

    /// Flushes, for a limited time, the buffered data of flows whose sender has finished, and logs what remains
    /// undelivered. No new flows are accepted afterwards.
    pub(crate) async fn finish_deliveries(&self) {
        let proxied = self.source.copier.deliveries.finish(&self.control, self.source.timing.stalled_stop);
        let queries = self.queries();
        tokio::join!(biased; proxied, queries.drain_bursts(Ending::Stop));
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
        Queries {
            source: Arc::downgrade(&self.source),
            prober: Arc::downgrade(&self.prober),
            firewall: Arc::downgrade(&self.exit.firewall),
            inline: self.inline.clone(),
            flows: self.source.counters.flows.clone(),
        }
    }
}

/// The sockets, ports and other host resources that an engine acquires before its parts start.
struct Resources {
    platform: Platform,
    rng: Rng,
    memory_bytes: u64,
    stream_port: u16,
    /// The main UDP port of the sessions. `socket` is `None` if this port could not be bound.
    port: u16,
    socket: Option<Bound>,
    intercept: Option<InterceptPorts>,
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
    sessions: &Arc<Sessions>,
    timing: Timing,
    tunnel: watch::Receiver<TunnelState>,
    firewall: Arc<Firewall>,
) -> Result<Parts, EngineError> {
    let (local, lifecycle, snapshots) = (host.id, || sessions.lifecycle.clone(), || sessions.forwarding.clone());
    let identity = Identity::new(&config.key, snapshots()).map_err(EngineError::Identity)?;
    let counters = sessions.counters.clone();
    let shaper = Arc::new(Shaper::new(local, snapshots(), lifecycle()));
    let copier =
        Arc::new(Copier::new(sessions.budget.clone(), counters.clone(), config.findings.clone(), timing, lifecycle()));
    let connections = Arc::new(Connections::new(host.own_mark, config.usage.clone()));
    let chooser = Arc::new(Chooser::new(snapshots(), sessions.clone()));
    let exit = Exit {
        chooser: chooser.clone(),
        host: host.clone(),
        forwarding: snapshots(),
        timing,
        lifecycle: lifecycle(),
        counters: counters.clone(),
        shaper: shaper.clone(),
        tls: identity.server.clone(),
        copier: copier.clone(),
        detours: config.detours.clone(),
        return_routes: ReturnRoutes::new(config.findings.clone()),
        firewall,
        admission: Admission::default(),
        instance: sessions.instance,
        sessions: sessions.clone(),
        connections: connections.clone(),
    };
    let pools = Arc::new(Pools::new(host.clone(), identity, timing, config.detours.clone(), connections, lifecycle()));
    let reporting = sessions.clone();
    pools.read_sessions_from(move |peer| reporting.report(peer));
    let prober = Arc::new(Prober {
        forwarding: snapshots(),
        pools: pools.clone(),
        sessions: sessions.clone(),
        tunnel,
        connect_timeout: timing.peer_connect,
        counted: Default::default(),
    });
    let source = Source {
        local,
        forwarding: snapshots(),
        timing,
        lifecycle: lifecycle(),
        reachability: Arc::new(Reachability::new(local, snapshots(), prober.clone(), chooser.clone(), lifecycle())),
        counters,
        shaper,
        pools,
        sessions: sessions.clone(),
        chooser,
        copier,
        reported_syns: ReportedSyns::default(),
        destinations: Destinations::default(),
        marks: Default::default(),
        targets: Targets::default(),
        outages: Outages::default(),
        moves: Moves::default(),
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
    let Source { forwarding, lifecycle, counters, shaper, pools, chooser, targets, outages, moves, .. } = &*source;
    let follow = |snapshot: Arc<Forwarding>| {
        if source.sessions.platform.has_tcp_proxy() {
            pools.follow(&snapshot);
        }
        outages.follow(Instant::now(), &snapshot);
        chooser.prune(&snapshot);
        targets.prune(&snapshot);
        moves.prune(&snapshot);
        counters.prune(&snapshot);
        shaper.prune(&snapshot);
        ready(())
    };
    tokio::join!(
        snapshots::for_each(forwarding.clone(), lifecycle.reached(Phase::is_retired), follow),
        lifecycle.run_until(Phase::is_retired, counters.sample_rates()),
        lifecycle.run_until(Phase::is_retired, source.copier.admission.expire()),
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
