//! The lock, the timer and the task of one peer.
//!
//! A *pass* runs the peer's timers, sends its datagrams and hands on its events. One task at a time makes a pass, which
//! keeps all of these in order. That is the peer's own task, or a reader of a socket or the TUN device that has work
//! for no other peer and so saves a wakeup.

use super::{
    Sessions,
    batch::{Batch, WAITING_MAX_BYTES},
    stream::{KcpStream, Wakers},
    test_calls::Line,
    until,
};
use crate::lifecycle::Phase;
use arctic_core::model::{Account, AccountPurpose, Mono, Path, PeerId, SessionReport, Usage, UsageByPeer, lock};
use arctic_core::wire::test_call::TestPacket;
use arctic_transport::{
    datagrams::Received,
    multiplexer::{Multiplexer, StreamEvent},
    noise::StaticKey,
    packet::frame::StreamId,
    processor::ProcessorLimit,
    session::{Event, Handle, Peer, Reject, Transmit},
};
use smallvec::SmallVec;
use std::{
    cell::Cell,
    collections::BTreeMap,
    future::poll_fn,
    mem::{replace, take},
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    sync::{Notify, oneshot},
    task::yield_now,
    time::{Instant, Sleep, sleep_until, timeout},
};

/// The most datagrams that are sent in one system call (GSO).
const BATCH_MAX: usize = 44;
/// The most batches that one pass sends before other tasks get their turn.
const BATCHES_PER_PASS: usize = 4;
/// How often a task that waits for a peer calls [`Peer::watch`] again. One call makes the session test its paths for a second.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    /// The buffers of a pass belong to its thread, so that an idle peer has none.
    static BUFFERS: Cell<(Batch<Transmit>, Batch<Received>)> = Cell::default();
}

/// The path on which a datagram has arrived, and the two bits of its ECN field.
type Arrival = (Path, u8);

pub(crate) struct Driver {
    pub id: PeerId,
    pub(super) key: StaticKey,
    pub(super) number: u16,
    /// The addresses of the peer's endpoints.
    pub(super) endpoints: Mutex<Vec<SocketAddr>>,
    start: Instant,
    state: Mutex<State>,
    /// The datagrams that the next pass decrypts. They have their own lock, so that no reader waits for a busy peer.
    inbox: Mutex<Batch<Arrival>>,
    wake: Notify,
    /// Signals that a session has been established, or that a path has changed.
    changed: Notify,
    pub(super) distrusted: Notify,
    /// The number of [`Retained`](super::Retained) guards, and whether only they keep the session of a removed peer.
    pub(super) retainers: AtomicUsize,
    pub(super) is_parting: AtomicBool,
}

pub(super) struct State {
    pub peer: Peer,
    pub wakers: BTreeMap<(Handle, StreamId), Wakers>,
    pub subflows: BTreeMap<(Handle, StreamId), Waker>,
    echoes: BTreeMap<u64, oneshot::Sender<Duration>>,
    /// The events that the next pass hands on.
    events: Vec<Event>,
    processor: ProcessorLimit,
    /// The total time that all passes have taken.
    work: Duration,
    is_passing: bool,
    /// Whether another pass was asked for during the current one.
    must_repeat: bool,
    /// When `timer` wakes `task`.
    due: Option<Mono>,
    timer: Pin<Box<Sleep>>,
    task: Waker,
}

impl Driver {
    pub(super) fn new(id: PeerId, key: StaticKey, number: u16, peer: Peer, start: Instant) -> Self {
        let state = Mutex::new(State {
            peer,
            wakers: BTreeMap::new(),
            subflows: BTreeMap::new(),
            echoes: BTreeMap::new(),
            events: vec![],
            processor: ProcessorLimit::default(),
            work: Duration::ZERO,
            is_passing: false,
            must_repeat: false,
            due: None,
            timer: Box::pin(sleep_until(start)),
            task: Waker::noop().clone(),
        });
        let (endpoints, inbox, wake, changed, distrusted, retainers, is_parting) = Default::default();
        Self { id, key, number, endpoints, start, state, inbox, wake, changed, distrusted, retainers, is_parting }
    }

    pub(super) fn now(&self) -> Mono {
        Mono::from_duration(self.start.elapsed())
    }

    /// Runs `work` on the peer's state machine. A caller that gives it something to send must then wake the peer's task.
    pub(crate) fn with_peer<T>(&self, work: impl FnOnce(&mut Peer) -> T) -> T {
        work(&mut lock(&self.state).peer)
    }

    /// Like [`Self::with_peer`], for the current session.
    pub(crate) fn with_session<T>(&self, work: impl FnOnce(&mut Multiplexer) -> T) -> Option<T> {
        self.with_peer(|peer| peer.multiplexer(peer.current()?).map(work))
    }

    /// Runs `work` on the peer's state machine, and wakes the peer's task to run its timers and send its datagrams.
    pub(super) fn tell<T>(&self, work: impl FnOnce(&mut Peer, Mono) -> T) -> T {
        let result = self.with_peer(|peer| work(peer, self.now()));
        self.wake();
        result
    }

    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Runs `work` on the peer's state machine, and wakes the peer's task only if something is now due before its timer expires.
    pub(super) fn adjust(&self, work: impl FnOnce(&mut Peer, Mono)) {
        let mut state = lock(&self.state);
        work(&mut state.peer, self.now());
        if state.would_miss(state.peer.poll_timeout()) {
            self.wake();
        }
    }

    pub(super) fn watch(&self) {
        self.adjust(Peer::watch);
    }

    pub(crate) fn hold_ports(&self) {
        self.adjust(Peer::hold_ports);
    }

    pub(crate) fn is_trying_ports(&self) -> bool {
        self.with_peer(|peer| peer.is_trying_ports(self.now()))
    }

    /// Like [`Self::adjust`], for work on the streams of one session.
    pub(super) fn with_streams<T>(&self, session: Handle, work: impl FnOnce(&mut State) -> T) -> T {
        let (result, is_due) = self.with_state(|state| {
            let result = work(state);
            // A session that is no longer the current one is dropped after its last stream, so wake the peer's task to do that.
            let is_old = state.peer.current() != Some(session);
            let Some(multiplexer) = state.peer.multiplexer(session) else { return (result, false) };
            let (is_over, due) = (is_old && multiplexer.streams.count() == 0, multiplexer.poll_timeout());
            (result, is_over || state.would_miss(due))
        });
        if is_due {
            self.wake();
        }
        result
    }

    /// Runs `work` under the lock, and then wakes the tasks whose streams can go on.
    fn with_state<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let result = work(&mut state);
        let woken = state.sort_events();
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        result
    }

    pub(crate) fn report(&self) -> Option<SessionReport> {
        self.with_peer(|peer| (peer.has_sessions() || peer.is_searching()).then(|| peer.report(self.now())))
    }

    /// Returns whether this host's processor has recently limited the session on a path without loss.
    pub(crate) fn is_limited_by_processor(&self) -> bool {
        lock(&self.state).processor.is_reached(self.now())
    }

    pub(super) fn work(&self) -> Duration {
        lock(&self.state).work
    }

    /// Returns the peer's first endpoint, or else the address at which it last responded.
    pub(crate) fn first_address(&self) -> Option<SocketAddr> {
        let listed = lock(&self.endpoints).first().copied();
        listed.or_else(|| self.with_peer(|peer| Some(peer.remembered().first()?.remote)))
    }

    pub(super) fn collect_usage(&self, sessions: &Sessions, used: &mut UsageByPeer) {
        let (usage, relayed) = self.with_peer(|peer| (peer.take_usage(), peer.take_relayed_bytes()));
        sessions.counters.flows.account(Account::of_peer(self.id, AccountPurpose::Relayed), relayed);
        if usage != Usage::default() {
            *used.entry(self.id).or_default() += usage;
        }
    }

    /// Waits for a session and opens a stream in it. Returns `None` if the session has too many.
    pub(crate) async fn open(self: &Arc<Self>) -> Option<KcpStream> {
        let opened = self.wait_for(|state, now| {
            let session = state.peer.current()?;
            Some((session, state.peer.multiplexer(session)?.open(now), state.peer.report(now).silent_for))
        });
        let (session, stream, silent_for) = opened.await;
        if silent_for.is_some() {
            self.watch();
        }
        Some(KcpStream::new(self.clone(), session, stream?))
    }

    /// Returns an unused stream, which keeps the current session open until it is dropped.
    pub(crate) fn hold(self: &Arc<Self>) -> Option<KcpStream> {
        let (session, stream) = self.with_peer(|peer| {
            let session = peer.current()?;
            Some((session, peer.multiplexer(session)?.open(self.now())?))
        })?;
        Some(KcpStream::new(self.clone(), session, stream))
    }

    /// Waits for a path and sends one probe on it. The result gives the RTT if the peer responds.
    pub(crate) async fn echo(&self) -> oneshot::Receiver<Duration> {
        let sent = self.wait_for(|state, now| {
            let (token, (result, round_trip)) = (state.peer.echo(now)?, oneshot::channel());
            state.echoes.retain(|_, result| !result.is_closed());
            state.echoes.insert(token, result);
            self.wake();
            Some(round_trip)
        });
        sent.await
    }

    /// Waits until `check` returns a value, and meanwhile keeps the session probing for a path to the peer.
    async fn wait_for<T>(&self, mut check: impl FnMut(&mut State, Mono) -> Option<T>) -> T {
        loop {
            let found = until(&self.changed, || {
                let found = check(&mut lock(&self.state), self.now());
                if found.is_none() {
                    self.watch();
                }
                found
            });
            if let Ok(found) = timeout(WATCH_INTERVAL, found).await {
                return found;
            }
        }
    }

    /// Queues a received datagram for the peer's task, or drops it if the queue is full.
    pub(super) fn enqueue(&self, arrival: Arrival, datagram: &[u8]) {
        let mut inbox = lock(&self.inbox);
        if inbox.is_empty() {
            self.wake();
        }
        if inbox.bytes.len() < WAITING_MAX_BYTES {
            inbox.push(arrival, datagram);
        }
    }

    /// Handles received datagrams in the calling task, and then makes a pass unless another task is making one.
    pub(super) fn receive_and_pass<'a>(
        self: &Arc<Self>,
        sessions: &Arc<Sessions>,
        datagrams: impl Iterator<Item = (Arrival, &'a [u8])>,
    ) {
        let (mut rejected, (mut out, mut packets)) = (Batch::<(Path, Reject)>::default(), BUFFERS.take());
        let (mut test_packets, began) = (Batch::default(), self.now());
        let may_pass = self.with_state(|state| {
            let (now, mut earlier) = (self.now(), take(&mut *lock(&self.inbox)));
            let may_pass = !replace(&mut state.is_passing, true);
            state.must_repeat = !may_pass;
            let mut handle = |(arrival, ecn), datagram: &[u8]| {
                if let Err(reject) = state.peer.handle_marked_datagram(now, arrival, ecn, datagram) {
                    rejected.push((arrival, reject), datagram);
                }
            };
            earlier.iter_mut().for_each(|(arrival, datagram)| handle(arrival, datagram));
            datagrams.for_each(|(arrival, datagram)| handle(arrival, datagram));
            if may_pass {
                let now = self.now();
                state.peer.handle_timeout(now);
                state.peer.take_datagrams(|packet, received| match TestPacket::is_one(packet) {
                    true => test_packets.push((), packet),
                    false => packets.push(received, packet),
                });
                state.fill(now, &mut out);
            }
            may_pass
        });
        rejected.iter_mut().for_each(|((arrival, reject), datagram)| sessions.reject(arrival, datagram, reject));
        test_packets.iter_mut().for_each(|((), packet)| sessions.receive_test_packet(Line::Session(self.id), packet));
        if may_pass {
            self.finish_pass(sessions, began, &mut out, &mut packets);
        }
        BUFFERS.set((out, packets));
    }

    pub(crate) fn pass(self: &Arc<Self>, sessions: &Arc<Sessions>) {
        self.receive_and_pass(sessions, std::iter::empty());
    }

    /// Finishes a pass: delivers the received packets, sends the datagrams and hands on the events, without holding the lock
    /// meanwhile.
    fn finish_pass(
        self: &Arc<Self>,
        sessions: &Arc<Sessions>,
        began: Mono,
        out: &mut Batch<Transmit>,
        packets: &mut Batch<Received>,
    ) {
        if let Some(callees) = sessions.callees.get().filter(|_| !packets.is_empty()) {
            (callees.deliver)(self.id, packets);
        }
        packets.clear();
        for batch in 1..=BATCHES_PER_PASS {
            out.runs().for_each(|(transmit, datagrams, size)| sessions.send(self.id, transmit, datagrams, size));
            if out.parts.len() < BATCH_MAX || batch == BATCHES_PER_PASS {
                break;
            }
            self.with_state(|state| state.fill(self.now(), out));
        }
        let mut state = lock(&self.state);
        if !state.events.is_empty() {
            let events = take(&mut state.events);
            drop(state);
            events.into_iter().for_each(|event| self.hand_on(sessions, event));
            state = lock(&self.state);
        }
        let shows_limit = state.note_work(began, self.now());
        state.is_passing = false;
        state.must_repeat |= out.parts.len() == BATCH_MAX;
        if state.must_repeat || state.set_timer(self.start).is_ready() {
            self.wake();
        }
        drop(state);

        if let Some(callees) = sessions.callees.get().filter(|_| shows_limit) {
            (callees.relieve)(self.id);
        }
    }

    fn hand_on(self: &Arc<Self>, sessions: &Arc<Sessions>, event: Event) {
        match event {
            Event::Established(_) | Event::Lost(_) => {
                self.changed.notify_waiters();
                sessions.changed.notify_waiters();
            }
            Event::Stream(session, StreamEvent::Opened(stream)) => {
                let stream = KcpStream::new(self.clone(), session, stream);
                sessions.callees.get().inspect(|callees| (callees.accept)(stream, self.id));
            }
            Event::Path(change) => {
                self.changed.notify_waiters();
                sessions.announce(change);
            }
            Event::Note { .. } | Event::Relayed { .. } if self.is_parting.load(Relaxed) => {}
            Event::Note { to, note } => {
                sessions.existing(to).inspect(|other| other.tell(|peer, now| peer.handle_note(now, self.id, note)));
            }
            Event::Relayed { from, datagram } => {
                sessions.receive(Path::Relayed { relay: self.id }, 0, Some(from), &datagram);
            }
            Event::Stream(..) | Event::Echo { .. } => {}
        }
    }

    /// Makes passes until the peer loses its trust or the engine closes its sessions.
    pub(super) async fn run(self: Arc<Self>, sessions: Arc<Sessions>) {
        let mut closed = pin!(sessions.lifecycle.run_until(Phase::has_closed_sessions, self.distrusted.notified()));
        loop {
            tokio::select! {
                biased;
                _ = &mut closed => break,
                () = self.wake.notified() => {}
                () = poll_fn(|cx| lock(&self.state).poll_timer(cx)) => {}
            }
            self.pass(&sessions);
            if lock(&self.state).must_repeat {
                yield_now().await;
            }
        }
        self.with_peer(Peer::close);
        self.pass(&sessions);
        while lock(&self.state).must_repeat {
            yield_now().await;
            self.pass(&sessions);
        }
        let mut used = UsageByPeer::new();
        self.collect_usage(&sessions, &mut used);
        sessions.usage.add(used);
    }
}

impl State {
    /// Returns whether the timer is set too late for the deadline `due`. It is false during a pass, which sets the timer at its
    /// end.
    fn would_miss(&self, due: Option<Mono>) -> bool {
        !self.is_passing && due.is_some_and(|due| self.due.is_none_or(|set| due < set))
    }

    /// See [`ProcessorLimit::note_work`].
    fn note_work(&mut self, began: Mono, now: Mono) -> bool {
        self.work += now - began;
        self.processor.note_work(now, now - began, || {
            let session = self.peer.current().and_then(|current| self.peer.multiplexer(current));
            session.map(|session| session.packet_counts_both_ways()).unwrap_or_default()
        })
    }

    fn fill(&mut self, now: Mono, out: &mut Batch<Transmit>) {
        out.clear();
        while out.parts.len() < BATCH_MAX {
            let before = out.bytes.len();
            let Some(transmit) = self.peer.poll_transmit(now, &mut out.bytes) else { break };
            out.parts.push((transmit, out.bytes.len() - before));
        }
    }

    /// Sets the timer to the peer's next deadline without waking the peer's task. Returns `Ready` if that deadline has passed.
    fn set_timer(&mut self, start: Instant) -> Poll<()> {
        let due = self.peer.poll_timeout();
        let before = replace(&mut self.due, due);
        let Some(due) = due else { return Poll::Pending };
        if before != Some(due) {
            self.timer.as_mut().reset(start + due.since_start());
        }
        self.timer.as_mut().poll(&mut Context::from_waker(&self.task))
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.task.clone_from(cx.waker());
        if self.is_passing || self.due.is_none() { Poll::Pending } else { self.timer.as_mut().poll(cx) }
    }

    /// Drains the peer's events. Returns the wakers of streams that can go on, answers echo probes, and keeps the rest for the
    /// pass.
    fn sort_events(&mut self) -> SmallVec<Waker, 4> {
        let mut woken = SmallVec::new();
        while let Some(event) = self.peer.poll_event() {
            match event {
                Event::Stream(session, StreamEvent::Readable(stream)) => {
                    if let Some(wakers) = self.wakers.get_mut(&(session, stream)) {
                        woken.extend([wakers.reader.take(), wakers.failure.take()].into_iter().flatten());
                    }
                }
                Event::Stream(session, StreamEvent::Writable(stream)) => {
                    woken.extend(self.wakers.get_mut(&(session, stream)).and_then(|wakers| wakers.writer.take()));
                }
                Event::Stream(session, StreamEvent::Subflow(stream)) => {
                    woken.extend(self.subflows.remove(&(session, stream)));
                }
                Event::Echo { token, round_trip } => _ = self.echoes.remove(&token).map(|to| to.send(round_trip)),
                event => self.events.push(event),
            }
        }
        woken
    }
}
