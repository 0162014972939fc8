//! A pool of established TLS connections for each target peer, so that a flow's header and first bytes can be sent
//! without a handshake. A flow that ends cleanly returns its connection, which keeps its grown congestion window.

mod dial;

use super::{Connections, stream::TlsStream, tls};
use crate::{
    host::Host,
    lifecycle::{Lifecycle, Phase},
    stats::Refusal,
    stream::Carrier,
    timing::Timing,
};
use arctic_core::{
    model::{PathChange, PeerId, PublicKey, Rng, SessionReport, Transport, lock},
    routing::{Forwarding, PeerPath},
};
use arctic_host::env::{Detours, EgressWatch, Upkeep};
use arctic_host::log::peer_span;
use arctic_linux::sockets;
use arctic_transport::Instance;
use rustls::ClientConfig;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Wake, Waker},
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::Instrument;

/// The minimum number of idle connections for each target peer (dataplane.md §2).
const WARM_MIN: usize = 2;
/// Sizes a connection pool that flows are using: the RTT divided by this duration is the number of idle connections to
/// keep, such as eight at 100 ms. A flow holds its connection for two RTTs, so this serves 40 new flows per second.
const RTT_PER_WARM: Duration = Duration::from_micros(12_500);
const WARM_BY_RTT_MAX: usize = 16;
/// How long after its last flow the pool of an automatic service is refilled.
const FILLED_FOR: Duration = Duration::from_secs(30);
/// The number of idle connections that the pool keeps per flow in a burst, so that further flows need not wait. A burst
/// is the flows that arrive within two RTTs, which is the time that opening a connection takes.
const WARM_PER_ARRIVAL: usize = 6;
const WARM_MAX: usize = 96;
/// The limit on idle connections in the pool for one target peer, including those that flows have returned. The target
/// peer has a higher limit of its own, because it also counts a connection as idle until a new flow's stream header
/// arrives.
const READY_MAX: usize = 192;
/// The limit on concurrent connection attempts by the flows to one target peer.
const MAX_DIALS_PER_TARGET: u32 = 448;
/// The base number of concurrent connection attempts that are allowed to one target peer. A longer RTT allows more
/// (`DIAL_EVERY`).
const DIALS_MIN: u32 = 16;
/// The RTT divided by this duration is the number of concurrent connection attempts to a target peer that are allowed
/// in addition to `DIALS_MIN`.
const DIAL_EVERY: Duration = Duration::from_micros(50);
/// The longest delay of a throttled connection attempt, after which it proceeds anyway.
const DIAL_SLOT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a new, unused pooled connection must stay open to count as successful. An earlier close triggers a backoff,
/// because in TLS 1.3 a client learns that its key was rejected only after its handshake has finished.
const WARM_PROVEN: Duration = Duration::from_secs(10);
/// The TCP user timeout of a connection to a target peer, until that peer has replied to the stream header. The target
/// peer reads a new stream immediately, so data that stays unacknowledged means a dead path.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(15);
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("no address is known for the peer")]
    NoAddress,
    #[error("no free local port is left for a connection to {addr}")]
    NoPort { addr: SocketAddr },
    #[error("the TCP connection to {addr} failed: {source}")]
    Connect { addr: SocketAddr, source: io::Error },
    #[error("the TLS handshake with {addr} failed: {source}")]
    Handshake { addr: SocketAddr, source: io::Error },
    #[error("too many connection attempts to this peer are in progress")]
    Busy,
}

impl DialError {
    pub(crate) fn refusal(&self) -> Refusal {
        match self {
            Self::NoPort { .. } => Refusal::NoPort,
            Self::Busy => Refusal::Busy,
            _ => Refusal::TargetUnreachable,
        }
    }
}

/// The pool of TLS connections to one target peer. A new pool replaces it if that peer's public key changes.
pub(crate) struct Target {
    pub peer: PeerId,
    pub public_key: PublicKey,
    /// The peer's endpoints. Connection attempts in progress restart when they change.
    path: watch::Sender<PeerPath>,
    tls: Arc<ClientConfig>,
    mark: u32,
    timing: Timing,
    ready: Mutex<Ready>,
    taken: Notify,
    alarm: Arc<Alarm>,
    /// Wakes the flow that has waited longest when a connection becomes available.
    arrived: Notify,
    /// Whether a connection that was dialled for a flow has just succeeded. This shows that the target peer is
    /// reachable again, so the task that refills the pool ends its backoff.
    answered: AtomicBool,
    /// The target peer's address that last accepted a connection, which is tried first. If that address now refuses
    /// connections, the time of the first refusal is stored too, to tell a brief restart from a stopped agent.
    last_good: Mutex<Option<(SocketAddr, Option<Instant>)>>,
    course: Mutex<dial::Course>,
    egress: EgressWatch,
    detours: Arc<dyn Detours>,
    connections: Arc<Connections>,
    lifecycle: Lifecycle,
    dials: Semaphore,
    dial_slots: Semaphore,
}

struct Ready {
    /// The idle connections, oldest first.
    streams: VecDeque<Idle>,
    wanted: usize,
    /// Whether the pool is kept filled even without flows. If not, it is filled only until `filled_until`.
    is_kept: bool,
    filled_until: Instant,
    /// The number of flows that asked the pool for a connection in the current period of two RTTs, and the start of
    /// that period. The pool grows with this number.
    arrivals: (usize, Instant),
    /// The RTT of the most recently opened connection.
    round_trip: Option<Duration>,
    /// Whether the pool has been closed, so that returned connections are dropped.
    ended: bool,
}

impl Ready {
    fn new(now: Instant) -> Self {
        Self {
            streams: VecDeque::new(),
            wanted: WARM_MIN,
            is_kept: false,
            filled_until: now,
            arrivals: (0, now),
            round_trip: None,
            ended: false,
        }
    }

    /// Returns when the oldest idle connection is closed. The smallest pool keeps its connections twice as long, because
    /// their handshakes are most of what an idle link costs.
    fn renewal(&self, warm: Duration) -> Option<Instant> {
        let is_smallest = self.wanted.max(self.streams.len()) <= WARM_MIN;
        let lifetime = if !self.is_kept {
            warm.min(2 * FILLED_FOR)
        } else if is_smallest {
            2 * warm
        } else {
            warm
        };
        self.streams.front().map(|idle| idle.since + lifetime)
    }

    /// Records a new flow and raises the pool's target size, so that the pool grows before it runs empty.
    fn on_arrival(&mut self, now: Instant) {
        let round_trip = self.round_trip.unwrap_or_default();
        self.filled_until = now + FILLED_FOR;
        let (flows, since) = self.arrivals;
        self.arrivals = if now - since < 2 * round_trip { (flows + 1, since) } else { (0, now) };
        self.wanted = self.wanted.max(warm_over(round_trip)).max(self.arrivals.0 * WARM_PER_ARRIVAL).min(WARM_MAX);
    }
}

struct Idle {
    stream: TlsStream,
    since: Instant,
}

impl Idle {
    /// Ranks an idle pooled connection by the largest stream that it has carried, so that flows get the connection with
    /// the largest congestion window. Each rank covers a factor of eight in size, and within a rank the most recently
    /// used connection wins.
    fn proven(&self) -> u32 {
        self.stream.most_carried().max(1).ilog2() / 3
    }
}

/// A waker that fires when an idle connection receives data: either its close, or the final frame of its previous
/// stream. Only then are the idle connections checked.
struct Alarm(Notify);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// A connection to the target peer that the pool hands to a flow: either reused or newly opened.
pub(crate) enum Given {
    /// A connection that was idle or was returned by another flow. It may have failed silently.
    Ready(TlsStream),
    Dialled(TlsStream),
}

/// The connection pools of all target peers, and what they need to open connections.
pub(crate) struct Pools {
    host: Arc<Host>,
    identity: tls::Identity,
    timing: Timing,
    detours: Arc<dyn Detours>,
    connections: Arc<Connections>,
    lifecycle: Lifecycle,
    /// The pool of each target peer, with a guard whose drop ends the task that fills that pool.
    targets: Mutex<BTreeMap<PeerId, (Arc<Target>, DropGuard)>>,
}

impl Pools {
    pub(crate) fn new(
        host: Arc<Host>,
        identity: tls::Identity,
        timing: Timing,
        detours: Arc<dyn Detours>,
        connections: Arc<Connections>,
        lifecycle: Lifecycle,
    ) -> Self {
        Self { host, identity, timing, detours, connections, lifecycle, targets: Mutex::default() }
    }

    /// Tells the transport where to read what the session with a peer knows. Only the first call has an effect.
    pub(crate) fn read_sessions_from(&self, read: impl Fn(PeerId) -> Option<SessionReport> + Send + Sync + 'static) {
        self.connections.sessions.get_or_init(|| Box::new(read));
    }

    pub(crate) fn on_path_change(&self, change: PathChange) {
        if let Some(target) = self.existing(change.peer) {
            target.follow_session();
        }
    }

    /// Closes all pools but those for the current target peers of outgoing `tcp` and `auto` services, and decides which stay
    /// filled without flows. For an automatic service, that requires the transport `tcp` and a target that is not connected only
    /// on demand.
    pub(crate) fn follow(&self, forwarding: &Forwarding) {
        let automatic =
            BTreeSet::from_iter(forwarding.routes().iter().filter(|route| route.automatic).map(|route| route.service));
        let mut wanted = BTreeMap::<PeerId, bool>::new();
        for (id, service) in
            forwarding.services.iter().filter(|(_, s)| s.source == self.host.id && s.transport != Transport::Kcp)
        {
            let is_ready =
                service.transport == Transport::Tcp && self.detours.upkeep(service.target) != Upkeep::OnDemand;
            *wanted.entry(service.target).or_default() |= is_ready || !automatic.contains(id);
        }
        lock(&self.targets).retain(|peer, _| wanted.contains_key(peer) && forwarding.peers.contains_key(peer));
        for (peer, is_kept) in wanted.into_iter().filter(|(peer, is_kept)| *is_kept || self.existing(*peer).is_some()) {
            if let Some(target) = forwarding.peers.get(&peer).and_then(|path| self.target(peer, path)) {
                lock(&target.ready).is_kept = is_kept;
                target.taken.notify_one();
            }
        }
    }

    /// Returns the pool for a peer. Creates a new pool if there is none or if the peer's key has changed.
    pub(crate) fn target(&self, peer: PeerId, path: &PeerPath) -> Option<Arc<Target>> {
        let mut targets = lock(&self.targets);
        if let Some((target, _)) = targets.get(&peer)
            && target.public_key == path.public_key
        {
            if target.path.send_if_modified(|known| std::mem::replace(known, path.clone()) != *path) {
                // The endpoints have changed, so find the best address again: either the stream port or the API port.
                *lock(&target.last_good) = None;
                target.discard_idle();
            }
            return Some(target.clone());
        }
        let target = match Target::new(self, peer, path) {
            Ok(target) => Arc::new(target),
            Err(e) => {
                tracing::error!(%peer, "cannot create a TLS configuration for the peer: {e}");
                return None;
            }
        };
        let stop = CancellationToken::new();
        let keeping = keep_ready(target.clone(), stop.clone(), jitter(self.identity.public_key, path.public_key));
        self.lifecycle.spawn_service(keeping.instrument(peer_span(peer)));
        targets.insert(peer, (target.clone(), stop.drop_guard()));
        Some(target)
    }

    /// Returns a connection pool through which to probe a peer. If no service keeps a pool for that peer, returns a
    /// temporary pool without idle connections.
    pub(crate) fn for_probe(&self, peer: PeerId, path: &PeerPath) -> Option<Arc<Target>> {
        self.existing(peer).or_else(|| Target::new(self, peer, path).ok().map(Arc::new))
    }

    pub(crate) fn existing(&self, peer: PeerId) -> Option<Arc<Target>> {
        lock(&self.targets).get(&peer).map(|(target, _)| target.clone())
    }
}

/// Returns a random generator whose seed differs for each pair of peers, which is enough to spread out retries.
fn jitter(own: PublicKey, other: PublicKey) -> Rng {
    let mut seed = *own.as_bytes();
    seed.iter_mut().zip(other.as_bytes()).for_each(|(a, b)| *a ^= b.rotate_left(1));
    Rng::from_seed(seed)
}

impl Target {
    fn new(pools: &Pools, peer: PeerId, path: &PeerPath) -> Result<Self, rustls::Error> {
        Ok(Self {
            peer,
            public_key: path.public_key,
            path: watch::Sender::new(path.clone()),
            tls: Arc::new(pools.identity.client(path.public_key)?),
            mark: pools.host.own_mark,
            timing: pools.timing,
            ready: Mutex::new(Ready::new(Instant::now())),
            taken: Notify::new(),
            alarm: Arc::new(Alarm(Notify::new())),
            arrived: Notify::new(),
            answered: AtomicBool::new(false),
            last_good: Mutex::default(),
            course: Mutex::default(),
            egress: pools.detours.egress(),
            detours: pools.detours.clone(),
            connections: pools.connections.clone(),
            lifecycle: pools.lifecycle.clone(),
            dials: Semaphore::new(MAX_DIALS_PER_TARGET as usize),
            dial_slots: Semaphore::new(MAX_DIALS_PER_TARGET as usize),
        })
    }

    /// Returns the address at which the peer last accepted a connection.
    pub(crate) fn last_good(&self) -> Option<SocketAddr> {
        lock(&self.last_good).map(|(addr, _)| addr)
    }

    /// Returns the process to which the newest idle connection leads.
    pub(crate) fn instance(&self) -> Option<Instance> {
        lock(&self.ready).streams.back()?.stream.instance()
    }

    /// Takes the idle connection that has carried the largest stream. Among equals, takes the most recently used, which
    /// is the most likely to be alive.
    pub(crate) fn take(&self) -> Option<TlsStream> {
        let mut ready = lock(&self.ready);
        ready.on_arrival(Instant::now());
        let best = ready.streams.iter().enumerate().max_by_key(|(_, idle)| idle.proven()).map(|(at, _)| at);
        let taken = best.and_then(|at| ready.streams.remove(at)).map(|idle| idle.stream);
        if ready.streams.len() < ready.wanted {
            self.taken.notify_one();
        }
        drop(ready);
        // Turn reset-on-drop back on. It was off while the connection was idle, because its last stream's bytes might still have
        // been in flight.
        taken.inspect(|stream| drop(sockets::set_reset_on_drop(stream.tcp(), true)))
    }

    /// Returns a connection to the target peer for a flow, preferably an idle one. If the pool is empty, raises its
    /// size, starts dialling, and returns whichever connection becomes available first. If the dialled connection is
    /// not the first, it joins the pool.
    pub(crate) async fn give(self: &Arc<Self>) -> Result<Given, DialError> {
        if let Some(ready) = self.take() {
            return Ok(Given::Ready(ready));
        }
        {
            let mut ready = lock(&self.ready);
            ready.wanted = (ready.wanted * 2).min(WARM_MAX);
        }
        let (mut give, given) = oneshot::channel();
        let target = self.clone();
        self.lifecycle.spawn_flow(async move {
            let may_dial = tokio::select! {
                biased;
                // The flow has found another connection.
                () = give.closed() => return,
                may_dial = target.may_dial() => may_dial,
            };
            let dialled = match may_dial {
                Ok(_permit) => target.dial_now().await,
                Err(busy) => Err(busy),
            };
            if let Err(Ok(unwanted)) = give.send(dialled) {
                target.add(unwanted);
            }
        });
        let one_ready = async {
            loop {
                let arrived = self.arrived.notified();
                tokio::pin!(arrived);
                // Register before checking the pool, so that no simultaneously returned connection is missed.
                arrived.as_mut().enable();
                if let Some(ready) = self.take() {
                    return ready;
                }
                arrived.await;
            }
        };
        tokio::select! {
            biased;
            dialled = given => dialled.unwrap_or(Err(DialError::Busy)).map(Given::Dialled),
            ready = one_ready => Ok(Given::Ready(ready)),
        }
    }

    /// Returns a connection to the pool after its stream has ended cleanly.
    pub(crate) fn give_back(&self, mut stream: TlsStream) {
        if stream.generation != Some(lock(&self.course).generation) {
            return stream.disable_reset_on_drop();
        }
        stream.expect_reads_at(0);
        // If this fails, a later flow only takes longer to notice a dead connection.
        let _ = sockets::set_user_timeout(stream.tcp(), Some(UNANSWERED_TIMEOUT));
        self.add(stream);
    }

    /// Replaces all idle connections in the pool. Call this when one of them did not respond, because the others have
    /// been idle for as long and may be dead too.
    pub(crate) fn discard_idle(&self) {
        lock(&self.ready).streams.clear();
        self.taken.notify_one();
    }

    /// Opens a new connection for a flow, bypassing the idle connections.
    pub(crate) async fn dial_for_flow(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let _permit = self.may_dial().await?;
        self.dial_now().await
    }

    /// Waits until the limits on concurrent connection attempts allow another attempt.
    async fn may_dial(&self) -> Result<[Option<SemaphorePermit<'_>>; 2], DialError> {
        let permit = timeout(self.timing.peer_connect, self.dials.acquire()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or(DialError::Busy)?;
        Ok([Some(permit), self.dial_slot().await])
    }

    /// Delays a connection attempt while too many others are in progress. At a low RTT, a burst of handshakes would
    /// take the CPU away from established flows. The delay is at most `DIAL_SLOT_TIMEOUT`, because the other attempts
    /// may be stuck on an unresponsive target peer.
    async fn dial_slot(&self) -> Option<SemaphorePermit<'_>> {
        if self.detours.serves(self.peer) {
            // Do not throttle via a relay or reverse connection, where the measured RTT may be that of the intermediate host.
            return None;
        }
        let at_once = dials_at_once(lock(&self.ready).round_trip?);
        let dial_slot = self.dial_slots.acquire_many(MAX_DIALS_PER_TARGET / at_once);
        timeout(DIAL_SLOT_TIMEOUT, dial_slot).await.ok()?.ok()
    }

    async fn dial_now(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let stream = self.dial().await?;
        self.answered.store(true, Relaxed);
        self.taken.notify_one();
        Ok(stream)
    }

    /// Returns how many more idle connections the pool should have.
    pub(crate) fn missing(&self) -> usize {
        let ready = lock(&self.ready);
        if ready.is_kept || Instant::now() < ready.filled_until {
            ready.wanted.saturating_sub(ready.streams.len())
        } else {
            0
        }
    }

    fn add(&self, mut stream: TlsStream) {
        let mut ready = lock(&self.ready);
        if ready.ended || ready.streams.len() >= READY_MAX {
            return stream.disable_reset_on_drop();
        }
        let waker = Waker::from(self.alarm.clone());
        if stream.poll_ended(&mut Context::from_waker(&waker)).is_ready() {
            self.alarm.0.notify_one();
        }
        ready.streams.push_back(Idle { stream, since: Instant::now() });
        if ready.streams.len() == 1 {
            // Wake the pool's task, so that it schedules this connection's renewal.
            self.taken.notify_one();
        }
        drop(ready);
        self.arrived.notify_one();
    }

    /// Returns when the oldest idle connection is due for renewal.
    fn renewal(&self) -> Option<Instant> {
        lock(&self.ready).renewal(self.timing.warm)
    }

    /// Closes the pooled connections that have been idle for too long. Each one lowers the pool's desired size by one,
    /// down to `WARM_MIN`, so that an unused pool shrinks.
    fn drop_old(&self, now: Instant) {
        let mut ready = lock(&self.ready);
        while ready.renewal(self.timing.warm).is_some_and(|due| due <= now) {
            if let Some(idle) = ready.streams.pop_front() {
                idle.stream.disable_reset_on_drop();
            }
            ready.wanted = (ready.wanted - 1).max(WARM_MIN);
        }
    }

    /// Drops the pool's idle connections that have closed, and returns `None` if there were none. Returns `Some(true)`
    /// if one of them closed unused within `WARM_PROVEN` of its handshake, which suggests that the target peer rejected
    /// this peer's key.
    fn drop_dead(&self) -> Option<bool> {
        let now = Instant::now();
        let waker = Waker::from(self.alarm.clone());
        let mut cx = Context::from_waker(&waker);
        let mut ready = lock(&self.ready);
        let before = ready.streams.len();
        let mut young = false;
        ready.streams.retain_mut(|idle| {
            let dead = idle.stream.poll_ended(&mut cx).is_ready();
            young |= dead && idle.stream.most_carried() == 0 && now - idle.since < WARM_PROVEN;
            !dead
        });
        (ready.streams.len() < before).then_some(young)
    }
}

/// Returns the number of idle connections to keep for an active target peer at this RTT.
fn warm_over(round_trip: Duration) -> usize {
    ((round_trip.as_nanos() / RTT_PER_WARM.as_nanos()) as usize).clamp(WARM_MIN, WARM_BY_RTT_MAX)
}

/// Returns the number of concurrent connection attempts that keeps the CPUs of both ends busy at this RTT.
fn dials_at_once(round_trip: Duration) -> u32 {
    let in_flight = round_trip.as_micros() / DIAL_EVERY.as_micros();
    DIALS_MIN.saturating_add(u32::try_from(in_flight).unwrap_or(u32::MAX)).min(MAX_DIALS_PER_TARGET)
}

/// Exponential backoff between failed connection attempts, with 50 % jitter.
struct Backoff {
    wait: Duration,
    until: Option<Instant>,
    failed: Option<Instant>,
    rng: Rng,
}

impl Backoff {
    fn fail(&mut self, now: Instant) {
        if self.failed.replace(now).is_some_and(|last| now - last > 2 * BACKOFF_MAX) {
            self.wait = BACKOFF_MIN;
        }
        let spread = self.rng.below(self.wait.as_millis() as u64);
        self.until = Some(now + self.wait / 2 + Duration::from_millis(spread));
        self.wait = (self.wait * 2).min(BACKOFF_MAX);
    }
    /// Pauses briefly without increasing the backoff, after a local failure that says nothing about the target peer.
    fn pause(&mut self, now: Instant) {
        self.until = Some(now + BACKOFF_MIN);
    }
    fn reset(&mut self) {
        self.wait = BACKOFF_MIN;
        self.until = None;
    }
}

/// Keeps the pool filled until `stop` is cancelled or the engine starts draining.
async fn keep_ready(target: Arc<Target>, stop: CancellationToken, rng: Rng) {
    let mut dials = JoinSet::new();
    let mut backoff = Backoff { wait: BACKOFF_MIN, until: None, failed: None, rng };
    let (mut down, mut egress) = (false, target.egress.clone());
    target.follow_session();
    let mut retired = pin!(target.lifecycle.reached(Phase::is_retired));
    loop {
        // After a failure, make one attempt at a time until the target peer is back.
        let waiting = backoff.until.is_some_and(|until| until > Instant::now());
        let room = if backoff.until.is_some() { 1 } else { target.missing() };
        while !waiting && dials.len() < room.min(target.missing()) {
            let target = target.clone();
            dials.spawn(async move {
                let _slot = target.dial_slot().await;
                target.dial().await
            });
        }
        let wake_at = match (waiting, backoff.until, target.renewal()) {
            (true, Some(retry), Some(renewal)) => Some(retry.min(renewal)),
            (true, Some(retry), None) => Some(retry),
            (_, _, renewal) => renewal,
        };
        let timer = async {
            match wake_at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            () = &mut retired => break,
            Some(dialled) = dials.join_next() => match dialled {
                Ok(Ok(stream)) => {
                    if down {
                        tracing::info!(peer = %target.peer, "the target peer is reachable again");
                    }
                    down = false;
                    backoff.until = None;
                    target.add(stream);
                }
                Ok(Err(DialError::NoPort { .. })) => backoff.pause(Instant::now()),
                Ok(Err(e)) => {
                    if !down {
                        tracing::warn!(peer = %target.peer, "cannot connect to the target peer: {e}");
                    }
                    down = true;
                    backoff.fail(Instant::now());
                }
                Err(e) => tracing::error!(peer = %target.peer, "the task that connects to the target peer failed: {e}"),
            },
            () = target.alarm.0.notified() => match target.drop_dead() {
                Some(true) => backoff.fail(Instant::now()),
                Some(false) => backoff.reset(),
                None => {}
            },
            () = target.taken.notified() => {
                if target.answered.swap(false, Relaxed) {
                    backoff.reset();
                }
            }
            Ok(()) = egress.changed() => target.follow_session(),
            () = timer => target.drop_old(Instant::now()),
        }
    }
    dials.shutdown().await;
    let mut ready = lock(&target.ready);
    ready.ended = true;
    ready.streams.clear();
}

#[cfg(test)]
mod tests;
