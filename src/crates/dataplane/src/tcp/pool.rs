//! Connections to targets: handshaken ones stand ready for each, so that a flow's header and first bytes leave in one
//! flight. A flow that ends in order gives its connection back, with the window that it has grown.

use super::{stream::TlsStream, tls, tuning::Tuning};
use crate::{
    addresses::{HEAD_START, distinct, resolve},
    host::Host,
    lifecycle::{Lifecycle, Phase},
    stats::Refusal,
    stream::Carrier,
    timing::Timing,
};
use arctic_core::{
    model::{PeerId, PublicKey, Rng, Transport, lock},
    routing::{Forwarding, PeerPath},
};
use arctic_host::{env::Detours, race::first};
use arctic_linux::{net, ports, sockets};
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
    net::TcpStream,
    sync::{Notify, Semaphore, SemaphorePermit, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Connections ready per target (dataplane.md §2).
const WARM_MIN: usize = 2;
/// Once flows come, one for each so much of the round trip, if that is more: each keeps its connection for two of them, and
/// 40 a second are to find one.
const WARM_FOR: Duration = Duration::from_micros(12_500);
const WARM_FOR_MAX: usize = 16;
/// And so many for each flow that came within the time of a dial: who comes in a rush cannot wait for that.
const WARM_FOR_ARRIVAL: usize = 6;
const WARM_MAX: usize = 96;
/// The same with those that flows gave back. Their number and that of flows whose header is a packet behind stay below
/// the exit's limit on idle connections.
const READY_MAX: usize = 192;
/// Flows of one target that dial a connection of their own at the same time.
const MAX_DIALS_PER_TARGET: u32 = 448;
/// Of them so many have their turn, and one for each so much of the round trip.
const DIALS_MIN: u32 = 16;
const DIAL_EVERY: Duration = Duration::from_micros(50);
/// A turn is awaited so long.
const TURN_WITHIN: Duration = Duration::from_millis(250);
/// A death sooner than this counts as a failed dial: in TLS 1.3 a client learns of its refusal only after its handshake.
const WARM_PROVEN: Duration = Duration::from_secs(10);
/// Unacknowledged bytes before the exit's reply; it reads at once, so silence means a dead path.
const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the port of an agent that may be being replaced is dialled again.
const REPLACED_LOOK: Duration = Duration::from_millis(25);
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
    pub fn refusal(&self) -> Refusal {
        match self {
            Self::NoPort { .. } => Refusal::NoPort,
            Self::Busy => Refusal::Busy,
            _ => Refusal::TargetUnreachable,
        }
    }
}

/// A peer that flows go to, under one key.
pub(crate) struct Target {
    pub peer: PeerId,
    pub public_key: PublicKey,
    /// Where it is; dials in progress follow it.
    path: watch::Sender<PeerPath>,
    tls: Arc<ClientConfig>,
    mark: u32,
    timing: Timing,
    ready: Mutex<Ready>,
    taken: Notify,
    alarm: Arc<Alarm>,
    /// One became ready, for the flow that has waited longest.
    arrived: Notify,
    /// Its exit carries a stream with a ticket once, as its connections have told.
    knows_tickets: AtomicBool,
    /// A flow's own dial succeeded: no reason to wait any longer.
    answered: AtomicBool,
    /// Where it answered last, and since when nobody listens there.
    last_good: Mutex<Option<(SocketAddr, Option<Instant>)>>,
    detours: Arc<dyn Detours>,
    tuning: Arc<Tuning>,
    lifecycle: Lifecycle,
    dials: Semaphore,
    turns: Semaphore,
}

struct Ready {
    /// The oldest first.
    streams: VecDeque<Idle>,
    wanted: usize,
    /// Flows that came since then.
    arrivals: (usize, Instant),
    /// Of the connection that was dialled last.
    round_trip: Option<Duration>,
    /// Nothing is kept any more.
    ended: bool,
}

impl Ready {
    fn new(now: Instant) -> Self {
        Self { streams: VecDeque::new(), wanted: WARM_MIN, arrivals: (0, now), round_trip: None, ended: false }
    }

    /// The pool grows before it is empty.
    fn on_arrival(&mut self, now: Instant) {
        let round_trip = self.round_trip.unwrap_or_default();
        let (flows, since) = self.arrivals;
        self.arrivals = if now - since < 2 * round_trip { (flows + 1, since) } else { (0, now) };
        self.wanted = self.wanted.max(warm_over(round_trip)).max(self.arrivals.0 * WARM_FOR_ARRIVAL).min(WARM_MAX);
    }
}

struct Idle {
    stream: TlsStream,
    since: Instant,
}

impl Idle {
    /// In steps of eight times as much, lest a few bytes outweigh what was in use last.
    fn proven(&self) -> u32 {
        self.stream.most_carried().max(1).ilog2() / 3
    }
}

/// Rings when something comes by a connection that stands ready: its end, or the exit's last word of the stream before. Only
/// then are all looked at.
struct Alarm(Notify);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// A connection for a flow.
pub(crate) enum Given {
    /// It stood ready or comes of another flow: it may have died unseen.
    Ready(TlsStream),
    Dialled(TlsStream),
}

/// The pools of all targets, and what they need to dial.
pub(crate) struct Pools {
    host: Arc<Host>,
    identity: tls::Identity,
    timing: Timing,
    detours: Arc<dyn Detours>,
    tuning: Arc<Tuning>,
    lifecycle: Lifecycle,
    /// Dropping a guard ends the task that fills the pool.
    targets: Mutex<BTreeMap<PeerId, (Arc<Target>, DropGuard)>>,
}

impl Pools {
    pub fn new(
        host: Arc<Host>,
        identity: tls::Identity,
        timing: Timing,
        detours: Arc<dyn Detours>,
        tuning: Arc<Tuning>,
        lifecycle: Lifecycle,
    ) -> Self {
        Self { host, identity, timing, detours, tuning, lifecycle, targets: Mutex::default() }
    }

    /// Keeps pools for exactly the targets of active outgoing services.
    pub fn follow(&self, forwarding: &Forwarding) {
        let wanted: BTreeSet<PeerId> = forwarding
            .services
            .values()
            .filter(|s| s.source == self.host.id && s.transport != Transport::Kcp)
            .map(|s| s.target)
            .collect();
        lock(&self.targets).retain(|peer, _| wanted.contains(peer));
        for peer in wanted {
            if let Some(path) = forwarding.peers.get(&peer) {
                self.target(peer, path);
            } else {
                lock(&self.targets).remove(&peer);
            }
        }
    }

    /// The target of this path; begun now if it is new, begun anew if its key changed.
    pub fn target(&self, peer: PeerId, path: &PeerPath) -> Option<Arc<Target>> {
        let mut targets = lock(&self.targets);
        if let Some((target, _)) = targets.get(&peer)
            && target.public_key == path.public_key
        {
            if target.path.send_if_modified(|known| std::mem::replace(known, path.clone()) != *path) {
                // Whatever is nearest is found anew: the own port for streams, or that of the API.
                *lock(&target.last_good) = None;
                target.distrust_ready();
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
        self.lifecycle.spawn_service(keep_ready(
            target.clone(),
            stop.clone(),
            jitter(self.identity.public_key, path.public_key),
        ));
        targets.insert(peer, (target.clone(), stop.drop_guard()));
        Some(target)
    }

    /// For a question to a peer that may be no target: nothing stands ready for one that is none.
    pub fn passing(&self, peer: PeerId, path: &PeerPath) -> Option<Arc<Target>> {
        self.existing(peer).or_else(|| Target::new(self, peer, path).ok().map(Arc::new))
    }

    pub fn existing(&self, peer: PeerId) -> Option<Arc<Target>> {
        lock(&self.targets).get(&peer).map(|(target, _)| target.clone())
    }
}

/// Differs between pairs of peers, which is all that spreading retries needs.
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
            knows_tickets: AtomicBool::new(false),
            answered: AtomicBool::new(false),
            last_good: Mutex::default(),
            detours: pools.detours.clone(),
            tuning: pools.tuning.clone(),
            lifecycle: pools.lifecycle.clone(),
            dials: Semaphore::new(MAX_DIALS_PER_TARGET as usize),
            turns: Semaphore::new(MAX_DIALS_PER_TARGET as usize),
        })
    }

    /// Where it answered last.
    pub fn last_good(&self) -> Option<SocketAddr> {
        lock(&self.last_good).map(|(addr, _)| addr)
    }

    pub fn knows_tickets(&self) -> bool {
        self.knows_tickets.load(Relaxed)
    }

    /// The connection that has proven most, and of several the one that was in use last, as the likeliest to be alive.
    pub fn take(&self) -> Option<TlsStream> {
        let mut ready = lock(&self.ready);
        ready.on_arrival(Instant::now());
        let best = ready.streams.iter().enumerate().max_by_key(|(_, idle)| idle.proven()).map(|(at, _)| at);
        let taken = best.and_then(|at| ready.streams.remove(at)).map(|idle| idle.stream);
        if ready.streams.len() < ready.wanted {
            self.taken.notify_one();
        }
        drop(ready);
        // While it stood ready a drop was no reset, for the last bytes of its stream might still have been on their way.
        taken.inspect(|stream| drop(sockets::set_reset_on_drop(stream.tcp(), true)))
    }

    /// A connection that stands ready; with none the pool becomes larger, and the flow takes what comes first: one that
    /// another flow gives back, or its own dial, which is the next flow's then.
    pub async fn give(self: &Arc<Self>) -> Result<Given, DialError> {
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
                // The flow has found another one.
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
                // Registered before the look: of those that come at once none is missed.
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

    /// Takes a connection back whose stream has ended in order.
    pub fn give_back(&self, mut stream: TlsStream) {
        stream.expect_reads_at(0);
        // Without it a later flow waits longer for a dead connection.
        let _ = sockets::set_user_timeout(stream.tcp(), Some(UNANSWERED_TIMEOUT));
        self.add(stream);
    }

    /// One of those that stood ready did not answer: the others were as idle, and are made anew.
    pub fn distrust_ready(&self) {
        lock(&self.ready).streams.clear();
        self.taken.notify_one();
    }

    /// A connection for a flow that found none ready.
    pub async fn dial_for_flow(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let _permit = self.may_dial().await?;
        self.dial_now().await
    }

    /// Waits until fewer flows dial at the same time than may.
    async fn may_dial(&self) -> Result<[Option<SemaphorePermit<'_>>; 2], DialError> {
        let permit = timeout(self.timing.peer_connect, self.dials.acquire()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or(DialError::Busy)?;
        Ok([Some(permit), self.turn().await])
    }

    /// To a near target a handshake costs the processors more time than the path. Those of a crowd take turns, lest they
    /// leave none for the flows that have a connection; not for long, for the target may be silent.
    async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        if self.detours.serves(self.peer) {
            // What is near is the host on the way.
            return None;
        }
        let at_once = dials_at_once(lock(&self.ready).round_trip?);
        let turn = self.turns.acquire_many(MAX_DIALS_PER_TARGET / at_once);
        timeout(TURN_WITHIN, turn).await.ok()?.ok()
    }

    async fn dial_now(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let stream = self.dial().await?;
        self.answered.store(true, Relaxed);
        self.taken.notify_one();
        Ok(stream)
    }

    async fn dial(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        if self.detours.serves(self.peer)
            && let Some(stream) = self.dial_around().await
        {
            return Ok(stream);
        }
        match self.dial_addresses().await {
            Err(e @ (DialError::Connect { .. } | DialError::NoAddress)) => self.dial_around().await.ok_or(e),
            dialled => dialled,
        }
    }

    /// By a connection that the peer keeps open, or through another one.
    async fn dial_around(&self) -> Option<TlsStream> {
        let connected = within(2 * self.timing.peer_connect, self.detours.connect(self.peer)).await;
        let tcp = connected.and_then(net::tcp_of).ok()?;
        self.secure(tcp.peer_addr().ok()?, tcp).await.ok()
    }

    /// By whichever address answers first, in TLS too: something else may listen there.
    async fn dial_addresses(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let mut path = self.path.subscribe();
        loop {
            let attempt = |addr| {
                let target = self.clone();
                async move { Ok((addr, target.connect(addr).await?)) }
            };
            let connecting = async { first(self.addresses().await, HEAD_START, attempt).await };
            tokio::select! {
                biased;
                connected = connecting => {
                    let (addr, stream) = connected.unwrap_or(Err(DialError::NoAddress))?;
                    *lock(&self.last_good) = Some((addr, None));
                    return Ok(stream);
                }
                Ok(()) = path.changed() => {}
            }
        }
    }

    async fn connect(&self, addr: SocketAddr) -> Result<TlsStream, DialError> {
        loop {
            match within(self.timing.peer_connect, sockets::connect_wan(addr, self.mark)).await {
                Ok(tcp) => return self.secure(addr, tcp).await,
                Err(e) if e.kind() == io::ErrorKind::ConnectionRefused && self.may_be_replaced(addr) => {
                    sleep(REPLACED_LOOK).await;
                }
                Err(source) if ports::are_exhausted(&source) => return Err(DialError::NoPort { addr }),
                Err(source) => return Err(DialError::Connect { addr, source }),
            }
        }
    }

    /// While another agent takes the place of the one that answered here last, nobody listens for a moment.
    fn may_be_replaced(&self, addr: SocketAddr) -> bool {
        let mut last_good = lock(&self.last_good);
        let Some((_, refuses_since)) = last_good.as_mut().filter(|(good, _)| *good == addr) else { return false };
        refuses_since.get_or_insert_with(Instant::now).elapsed() < self.timing.replacement
    }

    /// The address that worked last, then those of the endpoints in order: at the port for streams, and at that of the API,
    /// which takes them too.
    async fn addresses(&self) -> Vec<SocketAddr> {
        let PeerPath { endpoints, data_ports, .. } = &self.path.borrow().clone();
        let found = resolve(endpoints).await;
        let own = found.iter().map(|(ip, _)| SocketAddr::new(*ip, data_ports.tproxy));
        distinct(self.last_good().into_iter().chain(own).chain(found.iter().copied().map(SocketAddr::from)))
    }

    async fn secure(&self, addr: SocketAddr, mut tcp: TcpStream) -> Result<TlsStream, DialError> {
        let handshake = async {
            sockets::set_user_timeout(&tcp, Some(UNANSWERED_TIMEOUT))?;
            self.tuning.prepare(self.peer, &tcp);
            tls::connect(self.tls.clone(), &mut tcp).await
        };
        let secured = within(self.timing.handshake, handshake).await;
        let secured = secured.map_err(|source| DialError::Handshake { addr, source })?;
        // From here a drop is a reset unless the stream ends in order.
        sockets::set_reset_on_drop(&tcp, true).map_err(|source| DialError::Connect { addr, source })?;
        let stream = TlsStream::new(tcp, secured);
        self.knows_tickets.store(stream.knows_tickets(), Relaxed);
        if let Ok(Some(round_trip)) = sockets::shortest_round_trip(stream.tcp()) {
            lock(&self.ready).round_trip = Some(round_trip);
        }
        Ok(stream)
    }

    /// How many more are to stand ready.
    pub fn missing(&self) -> usize {
        let ready = lock(&self.ready);
        ready.wanted.saturating_sub(ready.streams.len())
    }

    fn add(&self, mut stream: TlsStream) {
        let mut ready = lock(&self.ready);
        if ready.ended || ready.streams.len() >= READY_MAX {
            return stream.let_go();
        }
        let waker = Waker::from(self.alarm.clone());
        if stream.poll_ended(&mut Context::from_waker(&waker)).is_ready() {
            self.alarm.0.notify_one();
        }
        ready.streams.push_back(Idle { stream, since: Instant::now() });
        if ready.streams.len() == 1 {
            // When it is due for renewal is to be known.
            self.taken.notify_one();
        }
        drop(ready);
        self.arrived.notify_one();
    }

    /// When the oldest is due for renewal.
    fn renewal(&self) -> Option<Instant> {
        lock(&self.ready).streams.front().map(|idle| idle.since + self.timing.warm)
    }

    /// Lets those go that nobody wanted for long; the pool becomes smaller by as many.
    fn drop_old(&self, now: Instant) {
        let mut ready = lock(&self.ready);
        while ready.streams.front().is_some_and(|idle| idle.since + self.timing.warm <= now) {
            if let Some(idle) = ready.streams.pop_front() {
                idle.stream.let_go();
            }
            ready.wanted = (ready.wanted - 1).max(WARM_MIN);
        }
    }

    /// Drops those that have died. Whether one of them was too young for that, if there are any.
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

/// What stands ready for a target that is in use and as far as this.
fn warm_over(round_trip: Duration) -> usize {
    ((round_trip.as_nanos() / WARM_FOR.as_nanos()) as usize).clamp(WARM_MIN, WARM_FOR_MAX)
}

/// Those that keep the processors of both ends at work.
fn dials_at_once(round_trip: Duration) -> u32 {
    let on_their_way = round_trip.as_micros() / DIAL_EVERY.as_micros();
    DIALS_MIN.saturating_add(u32::try_from(on_their_way).unwrap_or(u32::MAX)).min(MAX_DIALS_PER_TARGET)
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Waits between attempts that fail: doubled each time, spread by half.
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
    /// For what says nothing of the target.
    fn pause(&mut self, now: Instant) {
        self.until = Some(now + BACKOFF_MIN);
    }
    fn reset(&mut self) {
        self.wait = BACKOFF_MIN;
        self.until = None;
    }
}

/// Fills the pool until told to stop.
async fn keep_ready(target: Arc<Target>, stop: CancellationToken, rng: Rng) {
    let mut dials = JoinSet::new();
    let mut backoff = Backoff { wait: BACKOFF_MIN, until: None, failed: None, rng };
    let mut down = false;
    let mut retired = pin!(target.lifecycle.reached(Phase::is_retired));
    loop {
        // After a failure one attempt at a time asks whether the target is back.
        let waiting = backoff.until.is_some_and(|until| until > Instant::now());
        let room = if backoff.until.is_some() { 1 } else { target.missing() };
        while !waiting && dials.len() < room.min(target.missing()) {
            let target = target.clone();
            dials.spawn(async move {
                let _turn = target.turn().await;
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
                    (down, backoff.until) = (false, None);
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
