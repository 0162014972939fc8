//! The engines that carry packets and flows. They read [`Forwarding`] snapshots and nothing of the store.
//!
//! TProxy (dataplane.md §1-2): `welcome` decides when a client hears that its captured connection is open, `intercept`
//! accepts it, `source` picks its service and opens a stream to the target on a connection of `pool`, `exit` checks the
//! stream and dials, `relay` moves the bytes on both sides. `tls_stream` is TLS over one TCP connection, on which
//! streams follow each other in `frames`; `tls` says who may speak and seals what is said, `repeats` what leaves twice, `pace`
//! how fast. `kcp` is the other transport, `carrier` what both have in common, and `choice` says which of them where that is
//! left to the agent. Bytes pass through `buffers`.
//! `budget` is the memory that all flows share, and `stop` lets them deliver before the engine stops.
//! `flows` lists what is carried and what was refused, `meter` counts bytes, `counters` the rest.
//!
//! IP tunnel (§3): `iptun` carries what is not TCP. It shares `noise` and `replay` with `kcp`.
//!
//! Limits (§9): `shaper` says when what goes by any of these paths may go.
//!
//! Every socket resets when dropped, unless its stream ended in order: whatever goes wrong, no cut stream looks complete.

mod addresses;
mod buffers;
mod diagnostics;
mod kcp;
mod limits;
mod proxy;
mod shaper;
mod stats;
mod stream;
mod tcp;
#[cfg(test)]
mod tests;
mod tunnel;

pub use call::Called;
pub use counters::{Counters, Refusal, ServiceCounters};
pub use iptun::TunnelRefusal;
#[cfg(feature = "fuzzing")]
pub use tcp::tls::records::fuzzing;

/// The state machines of the IP tunnel.
pub mod iptun {
    pub use arctic_transport::iptun::{Gate, INNER_MTU, Outbox, Passed, Received, Sessions, Stop, TunnelRefusal};
}

use diagnostics::{call, echo, measurement};
use proxy::{choice, copy as relay, deliveries as stop, exit, intercept, opening, source, synack as welcome};
use stats::{counters, flows, meter};
use stream as carrier;
use tcp::{duplication as repeats, frames, pacing as pace, pool, stream as tls_stream, tls};

use arctic_core::{
    model::{DataPorts, Finding, Findings, PeerId, PublicKey, Rng},
    routing::Forwarding,
};
use arctic_host::env::{
    BoxFuture, BoxStream, Detours, EngineSetup, Engines, InterceptPorts, MeasuredStream, Questions, RunningEngines,
    TunnelState, system_seed,
};
use arctic_linux::{Repeater, datagram::Datagrams, net::EngineStream, open_files_max, sockets};
use arctic_transport::{budget, recent};
use intercept::Intercept;
use limits::{
    LEAVE_WITHIN, MAX_FLOWS, MAX_HANDSHAKES, MAX_HANDSHAKES_PER_ADDRESS, MAX_IDLE_PER_PEER, MAX_TICKETS,
    MAX_TUNNEL_QUESTIONS, Timing, flows_max,
};
use std::{
    future::{pending, ready},
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, atomic::AtomicU64},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc, watch},
    time::{MissedTickBehavior, interval, timeout},
};
use tokio_util::{
    future::FutureExt,
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot listen for captured connections on {addr}")]
    Intercept { addr: SocketAddr, source: io::Error },
    #[error("port {port}/tcp for other engines cannot be bound: free it, or set TPROXY_PORT")]
    Listen { port: u16, source: io::Error },
    #[error("port {port}/udp for other engines cannot be bound: free it, or set KCP_PORT")]
    ListenKcp { port: u16, source: io::Error },
    #[error("the system gives no randomness for keys: {0}")]
    Randomness(String),
    #[error("cannot read the size of the memory, which limits the buffers of connections: check that /proc is mounted")]
    Memory(#[source] io::Error),
    #[error("cannot use the identity key for TLS")]
    Identity(#[source] rustls::Error),
}

/// What all tasks of an engine share.
struct Core {
    local: PeerId,
    public_key: PublicKey,
    own_mark: u32,
    forbidden_ports: Vec<u16>,
    timing: Timing,
    forwarding: watch::Receiver<Arc<Forwarding>>,
    counters: Counters,
    identity: tls::Identity,
    paces: pace::Paces,
    pools: pool::Pools,
    repeats: Arc<repeats::Repeats>,
    shaper: shaper::Shaper,
    kcp: kcp::Kcp,
    room: Arc<Semaphore>,
    budget: Arc<budget::Budget>,
    deliveries: Arc<stop::Deliveries>,
    /// Of other engines, whichever port they come to: connections in their handshake, and those without a stream.
    handshakes: Arc<exit::Permits<IpAddr>>,
    idle: Arc<exit::Permits<PeerId>>,
    dialled: Arc<exit::Permits<exit::Dialled>>,
    /// Peers whose API is called by kcp.
    called: Arc<exit::Permits<PeerId>>,
    welcome: welcome::Welcome,
    /// Of streams from here; each engine begins elsewhere.
    next_ticket: AtomicU64,
    detours: Arc<dyn Detours>,
    tunnel_questions: mpsc::Sender<echo::TunnelQuestion>,
    /// Of streams to here.
    seen_tickets: Mutex<recent::Recent<(PeerId, u64)>>,
    /// No new connection of a client is accepted; cancelled during an orderly stop, and with `retired` at the latest.
    closed: CancellationToken,
    /// Nothing new is taken any more; cancelled with `stop` at the latest.
    retired: CancellationToken,
    /// Another engine serves in place of this one.
    succeeded: CancellationToken,
    /// No kcp session is needed any more.
    over: CancellationToken,
    stop: CancellationToken,
    /// What listens and prepares, until it is retired.
    tasks: TaskTracker,
    /// What carries.
    flows: TaskTracker,
    /// What kcp sessions need, until they are over.
    sessions: TaskTracker,
}

impl Core {
    /// Ready once a snapshot fulfils `ended`; the present one counts. Never, if the publisher is gone.
    async fn until(&self, ended: impl Fn(&Forwarding) -> bool) {
        let mut forwarding = self.forwarding.clone();
        if forwarding.wait_for(|f| ended(f)).await.is_err() {
            pending::<()>().await;
        }
    }

    /// Has something done for a flow, unless the engine stops.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.flows.spawn(work.with_cancellation_token_owned(self.stop.clone()));
    }

    /// Whether `dest` is a port of the agent itself, at whatever address of this host.
    fn forbids(&self, dest: SocketAddr) -> bool {
        if !self.forbidden_ports.contains(&dest.port()) {
            return false;
        }
        self.is_local(dest.ip())
    }

    /// Whether `ip` is an address of this host.
    fn is_local(&self, ip: IpAddr) -> bool {
        match sockets::local_addresses() {
            Ok(local) => local.contains(&ip.to_canonical()),
            Err(e) => {
                tracing::warn!("cannot list the addresses of this host, so {ip} counts as one: {e}");
                true
            }
        }
    }
}

/// Goes by each new snapshot, the present one first, until told to stop. The next one ends what `work` still does.
async fn each_snapshot<F: Future<Output = ()>>(
    mut forwarding: watch::Receiver<Arc<Forwarding>>,
    stop: &CancellationToken,
    mut work: impl FnMut(Arc<Forwarding>) -> F,
) {
    loop {
        let snapshot = forwarding.borrow_and_update().clone();
        let working = work(snapshot);
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = forwarding.changed() => if changed.is_err() { return },
            () = async { working.await; pending().await } => {}
        }
    }
}

/// What keeps an engine that starts now from holding answers to clients, if anything does.
pub fn examine_answers(own_mark: u32) -> Option<Finding> {
    let findings = Findings::default();
    drop(welcome::listen(own_mark, &findings));
    findings.all().pop()
}

/// The engines of a real host.
pub struct LinuxEngines {
    /// Streams that came to the port of the API; for whichever engine runs.
    streams: Arc<tokio::sync::Mutex<mpsc::Receiver<EngineStream>>>,
}

impl LinuxEngines {
    pub fn beside_the_api(streams: mpsc::Receiver<EngineStream>) -> Self {
        Self { streams: Arc::new(streams.into()) }
    }
}

impl Engines for LinuxEngines {
    fn offers_bbr(&self) -> bool {
        sockets::offers_bbr()
    }

    fn prepare_measurement(&self, stream: BoxStream, bbr: bool) -> io::Result<MeasuredStream> {
        measurement::prepare(stream, bbr)
    }

    fn reserve(&self, ports: DataPorts, own_mark: u32) -> io::Result<Box<dyn Send>> {
        Ok(Box::new(Datagrams::bind(ports.iptun, own_mark)?))
    }

    fn start(
        &self,
        setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        Box::pin(async move {
            let engine = Engine::start(setup, forwarding).await.map_err(io::Error::other)?;
            engine.core.tasks.spawn(exit::serve_beside_the_api(engine.core.clone(), self.streams.clone()));
            Ok(Box::new(engine) as Box<dyn RunningEngines>)
        })
    }
}

impl RunningEngines for Engine {
    fn intercept_ports(&self) -> InterceptPorts {
        Engine::intercept_ports(self)
    }

    fn answers_clients(&self) -> bool {
        self.answers_clients
    }

    fn tunnel(&self) -> watch::Receiver<TunnelState> {
        self.tunnel.clone()
    }

    fn questions(&self) -> Option<Arc<dyn Questions>> {
        Some(Arc::new(echo::OfEngine(Arc::downgrade(&self.core))))
    }

    fn retire(&self) -> BoxFuture<'_, ()> {
        Box::pin(Engine::retire(self))
    }

    fn finished(&self, reached: bool) -> BoxFuture<'_, ()> {
        Box::pin(Engine::finished(self, reached))
    }

    fn finish_deliveries(&self) -> BoxFuture<'_, ()> {
        Box::pin(Engine::finish_deliveries(self))
    }

    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(Engine::shutdown(*self))
    }
}

/// A running data plane. Dropping it ends its tasks soon after; [`Engine::shutdown`] waits for that.
pub struct Engine {
    core: Arc<Core>,
    stream_port: u16,
    kcp_port: u16,
    intercept: Option<InterceptPorts>,
    answers_clients: bool,
    tunnel: watch::Receiver<TunnelState>,
    _stop: DropGuard,
}

impl Engine {
    /// Listens, and follows the snapshots from the present one on. Needs CAP_NET_ADMIN for the transparent listeners.
    pub async fn start(
        config: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> Result<Engine, EngineError> {
        let intercept = Intercept::listen(config.own_mark)?;
        let retired = kcp::greet((config.retired)()).await;
        let engine = Self::start_with(config, forwarding, Timing::default(), Some(intercept), retired)?;
        // Whoever captures from now on does so for TCP and for the tunnel at once. It runs or says why not.
        let _ = engine.tunnel().changed().await;
        Ok(engine)
    }

    /// The same without intercept listeners and so without privileges: flows come by [`Engine::carry_captured`].
    pub async fn start_unprivileged(
        config: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> Result<Engine, EngineError> {
        Self::start_with(config, forwarding, Timing::default(), None, vec![])
    }

    fn start_with(
        config: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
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
        let mut forbidden_ports = config.forbidden_ports;
        forbidden_ports.extend([stream_port, kcp_port]);
        forbidden_ports.extend(ports.iter().flat_map(|p| [Some(p.v4), p.v6]).flatten());
        let stop = CancellationToken::new();
        let seed = || system_seed().map_err(|e| EngineError::Randomness(e.to_string()));
        let mut rng = Rng::from_seed(seed()?);
        let first_ticket = rng.u64();
        let repeater = ports.and_then(|_| {
            let made = Repeater::new();
            made.inspect_err(|e| tracing::info!("small segments leave once, also where packets get lost: {e}")).ok()
        });
        let (tunnel_questions, questions) = mpsc::channel(MAX_TUNNEL_QUESTIONS);
        let budget = budget::Budget::for_memory(sockets::memory_bytes().map_err(EngineError::Memory)?);
        let retiring = stop.child_token();
        let core = Arc::new(Core {
            local: config.local,
            public_key: config.key.public(),
            own_mark: config.own_mark,
            forbidden_ports,
            timing,
            identity: tls::Identity::new(&config.key, forwarding.clone()).map_err(EngineError::Identity)?,
            forwarding,
            counters: Counters::default(),
            paces: pace::Paces::default(),
            pools: pool::Pools::default(),
            repeats: Arc::new(repeats::Repeats::new(repeater)),
            shaper: shaper::Shaper::default(),
            kcp: kcp::Kcp::new(&config.key, seed()?, config.known_paths, budget.clone()),
            room: Arc::new(Semaphore::new(flows_max(open_files_max()))),
            budget,
            deliveries: Arc::default(),
            handshakes: exit::Permits::new(MAX_HANDSHAKES_PER_ADDRESS, MAX_HANDSHAKES),
            idle: exit::Permits::new(MAX_IDLE_PER_PEER, usize::MAX),
            dialled: exit::Permits::new(usize::MAX, MAX_FLOWS),
            called: exit::Permits::new(usize::MAX, usize::MAX),
            welcome: welcome::Welcome::default(),
            next_ticket: AtomicU64::new(first_ticket),
            detours: config.detours,
            tunnel_questions,
            seen_tickets: Mutex::new(recent::Recent::new(MAX_TICKETS)),
            closed: retiring.child_token(),
            retired: retiring,
            succeeded: stop.child_token(),
            over: stop.child_token(),
            stop: stop.clone(),
            tasks: TaskTracker::new(),
            flows: TaskTracker::new(),
            sessions: TaskTracker::new(),
        });
        retired.into_iter().for_each(|process| core.kcp.hand_on(&core, process));
        // Before the tunnel binds it.
        let beside_tunnel = ports.map(|_| sockets::wan_datagrams_beside_tunnel(tunnel_port, config.own_mark));
        let beside_tunnel = beside_tunnel.and_then(|bound| {
            bound
                .inspect_err(|e| tracing::warn!("kcp comes in at port {kcp_port} alone, not at {tunnel_port}: {e}"))
                .ok()
        });
        core.kcp.start(&core, datagrams, beside_tunnel).map_err(listen)?;
        core.tasks.spawn(exit::serve(core.clone(), wan));
        core.tasks.spawn(follow(core.clone()));
        core.tasks.spawn(look(core.clone()));
        let answers = ports.and_then(|_| welcome::listen(config.own_mark, &config.findings));
        let answers_clients = answers.is_some();
        if let Some(answers) = answers {
            core.tasks.spawn(welcome::serve(core.clone(), answers));
        }
        let (tunnel, state) = watch::channel(TunnelState::Off);
        // Without privileges there is no device either.
        if ports.is_some() {
            core.tasks.spawn(tunnel::serve(core.clone(), config.key, rng, tunnel_port, tunnel, questions));
        }
        if let Some(intercept) = intercept {
            intercept.accept(&core);
        }
        let _stop = stop.drop_guard();
        Ok(Engine { core, stream_port, kcp_port, intercept: ports, answers_clients, tunnel: state, _stop })
    }

    /// Where the firewall is to send captured connections.
    ///
    /// # Panics
    /// If the engine was started without intercept listeners.
    pub fn intercept_ports(&self) -> InterceptPorts {
        self.intercept.expect("an engine started with intercept listeners")
    }

    /// The TCP port on which other engines are served.
    pub fn stream_port(&self) -> u16 {
        self.stream_port
    }

    /// The UDP port of the kcp transport.
    pub fn kcp_port(&self) -> u16 {
        self.kcp_port
    }

    pub fn counters(&self) -> &Counters {
        &self.core.counters
    }

    /// Carries a connection as if it had been captured on its way from `source` to `dest`. Returns at once.
    pub fn carry_captured(&self, client: TcpStream, source: SocketAddr, dest: SocketAddr) {
        match sockets::tune_edge(&client) {
            Ok(()) => self.core.spawn(source::carry(self.core.clone(), client, source, dest)),
            // The connection is gone already: nothing to refuse.
            Err(e) => tracing::debug!("connection {source} to {dest} ended before it was carried: {e}"),
        }
    }

    /// Whether as many connections to a target stand ready as are to.
    pub fn is_warm(&self, target: PeerId) -> bool {
        self.core.pools.existing(target).is_some_and(|target| target.missing() == 0)
    }

    /// Leaves all ports to the next engine and takes nothing new. What is carried goes on.
    pub async fn retire(&self) {
        self.core.retired.cancel();
        self.core.shaper.forget();
        self.core.tasks.close();
        self.core.tasks.wait().await;
    }

    /// Has peers open new streams with the next engine, which serves, and waits until nothing is carried any more. Unless
    /// that one has `reached` this, what goes by kcp ends.
    pub async fn finished(&self, reached: bool) {
        let core = &self.core;
        core.succeeded.cancel();
        core.flows.close();
        if reached && core.kcp.is_followed().await {
            core.kcp.leave();
            tokio::select! {
                biased;
                () = core.over.cancelled() => {}
                () = core.kcp.abandoned() => {}
                () = self.emptied() => {}
            }
        }
        core.over.cancel();
        core.sessions.close();
        core.sessions.wait().await;
        core.flows.wait().await;
    }

    /// Ready once nothing is carried, and peers have gone to the next engine or had the time to.
    async fn emptied(&self) {
        loop {
            self.core.flows.wait().await;
            let _ = timeout(LEAVE_WITHIN, self.core.kcp.left()).await;
            if self.core.flows.is_empty() {
                return;
            }
        }
    }

    /// Delivers what senders have finished, for a limited time, and logs what is left. No new flows are accepted afterwards.
    pub async fn finish_deliveries(&self) {
        self.core.deliveries.finish(&self.core.closed, self.core.timing.stop).await;
    }

    /// Delivers what senders have finished, resets all other flows, closes the listeners, and waits until nothing is left.
    pub async fn shutdown(self) {
        self.finish_deliveries().await;
        self.core.stop.cancel();
        self.retire().await;
        self.finished(false).await;
    }
}

/// At what is carried, as long as the engine serves.
async fn look(core: Arc<Core>) {
    let mut due = interval(meter::LOOK_INTERVAL);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while core.retired.run_until_cancelled(due.tick()).await.is_some() {
        core.counters.look();
    }
}

fn report_congestion(listener: &TcpListener, findings: &Findings) {
    match sockets::congestion(listener) {
        Ok(name) => findings.set("congestion", without_bbr(&name).into_iter().collect()),
        Err(e) => tracing::warn!("cannot tell the congestion control of connections between engines: {e}"),
    }
}

/// Where connections between engines send by another congestion control.
fn without_bbr(name: &str) -> Option<Finding> {
    let cause = format!("the kernel has no BBR: `tcp` sends by {name}, which is slow where packets get lost");
    (name != "bbr").then(|| Finding::new("kernel.cc", cause, "Check whether `modprobe tcp_bbr` succeeds, and then reload the agent. If it fails, install a kernel that has BBR."))
}

/// Keeps what there is for peers and services to what the snapshots name.
async fn follow(core: Arc<Core>) {
    let keep = |snapshot: Arc<Forwarding>| {
        core.pools.follow(&core, &snapshot);
        core.counters.prune(&snapshot);
        core.repeats.prune(&snapshot);
        core.paces.prune(&snapshot);
        core.shaper.prune(&snapshot);
        ready(())
    };
    each_snapshot(core.forwarding.clone(), &core.retired, keep).await;
}
