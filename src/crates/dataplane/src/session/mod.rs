//! Drives the sessions of [`arctic_transport::session`] with sockets and timers (docs/internals/session.md).
//!
//! | Module | Job |
//! |---|---|
//! | `traffic` | Opens streams and queues IP packets for the rest of the engine, and reports the state of UDP to a peer. |
//! | `peers` | Keeps a driver for each trusted peer, and tells it what the host knows and wants. |
//! | `driver` | The lock, the timer and the task of one peer. |
//! | `stream` | A task's handle to one stream. |
//! | `subflow` | The TLS connection that carries the data of one stream which has moved to `tcp`. |
//! | `dispatch` | Takes each received datagram to its peer, and each sent one to its path. |
//! | `udp` | The UDP sockets. |
//! | `other_traffic` | Reads the uplinks' counters, which show the traffic of other people. |
//! | `inside_tcp` | The TLS connections that carry datagrams where UDP is blocked. |
//! | `handover` | Keeps the sessions of the old process running during a reload. |
//! | `remembered` | Saves addresses and rates for the next start. |
//! | `probes` | Measures the MTU and the loss of a path on demand. |
//! | `test_calls` | Sends and reflects the packets of `arctic perf --call`. |
//! | `batch` | Holds many datagrams in one buffer. |
//!
//! Nobody holds the locks of two peers at once, or calls out of this module while holding one.

mod batch;
mod dispatch;
mod driver;
mod handover;
mod inside_tcp;
mod other_traffic;
mod peers;
mod probes;
mod read_batching;
mod remembered;
mod stream;
mod subflow;
mod test_calls;
mod traffic;
mod udp;

pub(crate) use batch::Batch;
pub(crate) use driver::Driver;
pub(crate) use handover::{Predecessors, greet};
pub(crate) use inside_tcp::path_header;
pub(crate) use other_traffic::SpeedTest;
pub(crate) use peers::Retained;
pub(crate) use stream::KcpStream;
pub(crate) use subflow::{Candidates, SubflowBytes, subflow_header};
pub(crate) use traffic::{Treatment, UdpHealth, Unflushed};

use crate::{
    host::has_aes,
    lifecycle::{Lifecycle, Phase},
    platform::Platform,
    snapshots::Snapshots,
    stats::Counters,
    tcp::Pools,
};
use arctic_core::model::{CollectMap, Mono, PeerId, Rng, SessionReport, TokenBucket, UsageByPeer, Way, lock};
use arctic_host::env::{Detours, EgressWatch, EngineSetup, UsageMeter};
use arctic_transport::{
    Instance,
    budget::Budget,
    datagrams::Received,
    session::{Identity, Responder},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock, RwLock, Weak},
};
use tokio::{sync::Notify, time::Instant};

/// Takes the IP packets of a peer, each with whether it was rebuilt from parity.
pub(crate) type Deliver = Box<dyn Fn(PeerId, &mut Batch<Received>) + Send + Sync>;

/// Takes the messages of inline servers that arrive outside their sessions.
pub(crate) type ReceivePlain = Box<dyn Fn(Way, &[u8]) + Send + Sync>;

/// The parts of the engine that the sessions call. They own the sessions, so none of these may keep them alive.
pub(crate) struct Callees {
    /// Takes each stream that a peer opens.
    pub accept: Box<dyn Fn(KcpStream, PeerId) + Send + Sync>,
    pub deliver: Deliver,
    pub receive_plain: ReceivePlain,
    /// Is told periodically while this host's processor limits the session with a peer.
    pub relieve: Box<dyn Fn(PeerId) + Send + Sync>,
    pub pools: Weak<Pools>,
}

/// What the sessions need besides the [`EngineSetup`].
pub(crate) struct Setup {
    pub platform: Platform,
    pub forwarding: Snapshots,
    pub lifecycle: Lifecycle,
    pub counters: Arc<Counters>,
    pub budget: Arc<Budget>,
    pub instance: Instance,
    /// The random generator. It must be cryptographically secure, because keys are derived from it.
    pub rng: Rng,
    pub port: u16,
}

pub(crate) struct Sessions {
    local: PeerId,
    identity: Arc<Identity>,
    pub instance: Instance,
    start: Instant,
    pub platform: Platform,
    pub forwarding: Snapshots,
    pub lifecycle: Lifecycle,
    pub counters: Arc<Counters>,
    pub detours: Arc<dyn Detours>,
    pub egress: EgressWatch,
    usage: Arc<UsageMeter>,
    pub budget: Arc<Budget>,
    pub callees: OnceLock<Callees>,
    responder: Mutex<Responder>,
    peers: RwLock<peers::Peers>,
    pub sockets: udp::Sockets,
    meters: Mutex<other_traffic::Meters>,
    connections: inside_tcp::Connections,
    processes: Mutex<handover::Processes>,
    saved: remembered::Saved,
    test_calls: Mutex<test_calls::TestCalls>,
    /// Signals that a session has begun or ended, or that another process of this host has come or gone.
    changed: Notify,
    /// Limits the log lines about changes of paths.
    log_bucket: Mutex<TokenBucket>,
}

impl Sessions {
    pub(crate) fn new(config: &EngineSetup, setup: Setup) -> Arc<Self> {
        let Setup { platform, forwarding, lifecycle, counters, budget, instance, mut rng, port } = setup;
        let identity = Identity::new(
            config.key.x25519_secret(),
            has_aes(),
            config.parity,
            config.shows_dscp,
            instance,
            port,
            budget.clone(),
        );
        Arc::new(Self {
            local: config.local,
            responder: Mutex::new(Responder::new(identity.clone(), rng.fork())),
            identity,
            instance,
            start: Instant::now(),
            forwarding,
            lifecycle,
            counters,
            detours: config.detours.clone(),
            egress: config.detours.egress(),
            usage: config.usage.clone(),
            budget,
            callees: OnceLock::new(),
            sockets: udp::Sockets::new(port, config.own_mark),
            connections: inside_tcp::Connections::new(rng.u64()),
            test_calls: Mutex::new(test_calls::TestCalls::new(rng.fork())),
            peers: RwLock::new(peers::Peers::new(rng)),
            meters: Mutex::default(),
            processes: Mutex::default(),
            saved: remembered::Saved::load(config.known_paths.as_deref(), platform.unix()),
            platform,
            changed: Notify::new(),
            log_bucket: Mutex::default(),
        })
    }

    pub(crate) fn start(self: &Arc<Self>, callees: Callees) {
        self.callees.get_or_init(|| callees);
        self.update_peers();
        let (sessions, counted) = (self.clone(), self.clone());
        let usage = self.usage.register(move |used| counted.collect_usage(used));
        self.lifecycle.spawn_session(async move {
            sessions.follow().await;
            drop(usage);
        });
        let sessions = self.clone();
        self.lifecycle.spawn_service(async move {
            sessions.lifecycle.reached(Phase::is_retired).await;
            sessions.sockets.share_port();
            sessions.tell_all(|peer, _| peer.retire());
        });
        self.lifecycle.spawn_service(self.clone().keep_saved());
    }

    pub(crate) fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    /// Returns what is known about the paths to a peer, if a session with it is open or wanted.
    pub(crate) fn report(&self, peer: PeerId) -> Option<SessionReport> {
        self.existing(peer)?.report()
    }

    pub(crate) fn reports(&self) -> BTreeMap<PeerId, SessionReport> {
        self.drivers().iter().filter_map(|driver| Some((driver.id, driver.report()?))).collect_map()
    }

    /// Returns whether an earlier process of this agent is still draining.
    pub(crate) fn has_predecessor(&self) -> bool {
        !lock(&self.processes).predecessors().is_empty()
    }

    /// Makes the session with a peer test its paths for the next second.
    pub(crate) fn watch(&self, peer: PeerId) {
        self.existing(peer).inspect(|driver| driver.watch());
    }

    pub(crate) fn keep(&self, peer: PeerId) {
        self.existing(peer).inspect(|driver| driver.adjust(|peer, now| peer.keep(now)));
    }

    pub(crate) fn hold_ports(&self, peer: PeerId) {
        self.existing(peer).inspect(|driver| driver.hold_ports());
    }

    fn collect_usage(&self, used: &mut UsageByPeer) {
        self.drivers().iter().for_each(|driver| driver.collect_usage(self, used));
    }

    /// Spawns a task that ends when the sessions are closed.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let lifecycle = self.lifecycle.clone();
        self.lifecycle.spawn_session(async move { _ = lifecycle.run_until(Phase::has_closed_sessions, task).await });
    }
}

/// Waits until `check` returns a value. It is called again after each signal.
async fn until<T>(signal: &Notify, mut check: impl FnMut() -> Option<T>) -> T {
    loop {
        // Subscribe before the check, so that a signal during the check is not missed.
        let signalled = signal.notified();
        if let Some(found) = check() {
            return found;
        }
        signalled.await;
    }
}
