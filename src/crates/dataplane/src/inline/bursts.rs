//! The task of a connection that has a burst in either direction, or must be reset. It moves the bytes of the streams, runs the
//! timers, and keeps the connection's pin in the kernel.

use super::{
    Running,
    connections::{Followed, Produced, Route, State},
    streams::{READY_FOR, Ready, write_start},
};
use crate::{
    session::KcpStream,
    shaper::SendQuota,
    stats::Refusal,
    stream::{Carrier, Received, receive},
};
use arctic_core::{
    model::{Destination, Mono, PeerId, ServiceId, TrafficClass, Transport, lock},
    wire::{
        inline::{ENDS_BYTES, Pin, put_ends, take_ends},
        ip::TcpEnds,
    },
};
use arctic_host::inline::Ending;
use arctic_transport::inline::{
    early_acks::{Conditions, Connection, OPENING_BYTES, Violation},
    segment::{Head, RST, Seq},
};
use bytes::{BufMut, Bytes};
use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::future::FutureExt;

/// How often the conditions of a burst are read again.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How often a pin is renewed, which is well within its lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the task goes on trying to remove a record that the kernel still shows.
const UNPIN_WITHIN: Duration = Duration::from_secs(5);
/// The pause before a stream that has failed is replaced.
const REOPEN_AFTER: Duration = Duration::from_millis(200);
/// A peer counts as silent after this time plus one RTT. A burst keeps the challenges going, so it responds each second.
const SILENT_AFTER: Duration = Duration::from_millis(1500);
/// How long after a burst the peer's last packets may arrive.
const TRUSTED_FOR: Duration = Duration::from_secs(3);

/// How often a task reads its peer's stream before other tasks have their turn.
const ROUNDS: usize = 16;
/// The reports of progress are small and few.
const PROGRESS_READ_BYTES: usize = 256;

/// The stream of the peer's burst.
pub(super) struct Incoming {
    stream: KcpStream,
    /// The bytes that have arrived with the header, from the opening on.
    early: Vec<u8>,
    quota: Option<SendQuota>,
}

/// The stream of the local end's burst.
struct Outgoing {
    stream: KcpStream,
    /// Its shares of the bandwidth limits of its service and of this server.
    quotas: Vec<SendQuota>,
}

enum Link {
    /// There is no stream, and the next attempt is due at this time.
    Closed(Mono),
    Open(Outgoing),
}

struct Task {
    running: Arc<Running>,
    followed: Arc<Followed>,
    /// The number of the burst, and its stream.
    outgoing: Option<(u32, Link)>,
    incoming: Option<Box<Incoming>>,
    conditions: Conditions,
    checked_at: Option<Mono>,
    /// The pin that the kernel was last given, with the time of that change and of its last renewal.
    pin: Pin,
    pinned_at: Mono,
    renewed_at: Mono,
    /// Whether the kernel has been seen to have the record that `pin` stands for, or to lack it.
    is_confirmed: bool,
    /// Whether the record stays for the next process, which must tell the peer of the loss.
    leaves_record: bool,
    timer: std::pin::Pin<Box<Sleep>>,
}

/// How a connection's bytes in one direction are limited and scheduled.
struct Placement {
    service: ServiceId,
    has_local_client: bool,
    /// Whether the service has a bandwidth limit of its own for the leaving bytes, and not this server's.
    has_own_limit: bool,
}

impl Running {
    /// Makes a connection's task run, and starts one if it has none.
    pub(super) fn wake(self: &Arc<Self>, followed: &Arc<Followed>, state: &mut State) {
        if let Some(task) = &state.task {
            return task.wake_by_ref();
        }

        state.task = Some(Waker::noop().clone());
        state.pin = state.connection.pin();
        state.has_had_burst = true;
        lock(&self.connections.busy).insert(followed.route.ends, followed.clone());
        let now = self.sessions().now();
        let mut task = Task {
            running: self.clone(),
            followed: followed.clone(),
            outgoing: None,
            incoming: None,
            conditions: Conditions { may_hold: false, is_heard: false, must_end: false, round_trip: Duration::ZERO },
            checked_at: None,
            pin: Pin::Free,
            pinned_at: now,
            renewed_at: now,
            is_confirmed: true,
            leaves_record: false,
            timer: Box::pin(sleep(CHECK_INTERVAL)),
        };
        let working = poll_fn(move |cx| task.poll(cx)).with_cancellation_token_owned(self.ended.clone());
        self.source.lifecycle.spawn_background(async { _ = working.await });
    }

    /// Reads whose burst a stream carries, and hands it to that connection's task. `early` is what has followed its header.
    pub(super) async fn accept_burst(self: Arc<Self>, mut stream: KcpStream, peer: PeerId, mut early: Vec<u8>) {
        let opening = async {
            while early.len() < ENDS_BYTES + OPENING_BYTES {
                receive(&mut stream, &mut early).await.ok().filter(|received| *received == Received::Bytes)?;
            }
            take_ends(&mut &early[..])
        };
        let Ok(Some(offered)) = timeout(2 * READY_FOR, opening).await else { return };
        early.drain(..ENDS_BYTES);

        // The peer keeps its bytes, and tries again. By then, it may have proven its address to a new process, or memory may be free.
        let now = self.sessions().now();
        let routed = self.route_arriving(now, peer, offered).ok().filter(|_| !self.connections.budget.is_spent());
        let Some((route, known)) = routed else { return };
        let Some(followed) = self.open(now, known, route).filter(|followed| followed.route.peer == peer) else {
            return;
        };

        // Only the source peer of a service limits what arrives.
        let placement = self.place(&route).filter(|placement| placement.has_local_client);
        let quota = placement.map(|placement| self.source.shaper.limiters(placement.service).quota_to_source());
        let mut state = lock(&followed.state);
        state.incoming = Some(Box::new(Incoming { stream, early, quota }));
        self.wake(&followed, &mut state);
    }

    /// Removes the records that no task owns, such as those of a saved ruleset that was loaded. They would stop their connections.
    pub(super) fn free_stale_pins(&self) {
        for ends in self.wire.held() {
            if !lock(&self.connections.busy).contains_key(&ends) && !lock(&self.lost).contains(&ends) {
                self.write_pin(ends, Pin::Free);
            }
        }
    }

    pub(super) fn write_pin(&self, ends: TcpEnds, pin: Pin) {
        self.write_password([ends.remote, ends.local], pin.password(self.secret));
    }

    /// Instructs the table with a segment that it drops. If the table is missing, the local end ignores it as a stray reset.
    pub(super) fn write_password(&self, [remote, local]: [SocketAddr; 2], password: [u8; 8]) {
        let password = u64::from_be_bytes(password);
        let head = Head {
            seq: Seq((password >> 32) as u32),
            ack: Seq(password as u32),
            flags: RST,
            hop_limit: 1,
            ..Head::default()
        };
        if let Err(e) = self.wire.write(&head.write(remote, local, 0), &[]) {
            tracing::debug!("cannot instruct the table about {remote}: {e}");
        }
    }

    fn place(&self, route: &Route) -> Option<Placement> {
        let packets = lock(&self.packets);
        let placed = packets.placement(route)?;
        let has_own_limit = packets.outgoing(route.peer) != Some(placed.service);
        Some(Placement { service: placed.service, has_local_client: placed.to_target, has_own_limit })
    }

    fn open_burst(&self, route: &Route) -> Option<Outgoing> {
        let Ready { mut stream, ticket, .. } = self.streams.take(&self.source, route.peer)?;
        let quotas = self.place(route).map(|placement| self.configure(&stream, route, &placement, ticket));

        let mut ends = vec![];
        put_ends(&mut ends, route.offered_ends());
        write_start(&mut stream, &ends)?;
        Some(Outgoing { stream, quotas: quotas.unwrap_or_default() })
    }

    /// Gives a stream the class and the transport of its connection, and returns its shares of the bandwidth limits.
    fn configure(&self, stream: &KcpStream, route: &Route, placement: &Placement, ticket: u64) -> Vec<SendQuota> {
        let Placement { service, has_local_client, has_own_limit } = *placement;
        let ends = route.offered_ends();
        let (client, server) = if has_local_client { (ends.local, ends.remote) } else { (ends.remote, ends.local) };

        let forwarding = self.source.forwarding.borrow().clone();
        stream.schedule_as(
            forwarding.classes.of_flow(service, client.ip(), Destination::tcp(server)).unwrap_or_default(),
        );
        if forwarding.avoids_metered(service) {
            stream.keep_off_metered_paths();
        }
        if forwarding.services.get(&service).is_some_and(|known| known.transport != Transport::Kcp) {
            stream.set_ticket(ticket);
        }

        let of_service = has_own_limit.then(|| {
            let limiters = self.source.shaper.limiters(service);
            if has_local_client { limiters.quota_to_target() } else { limiters.quota_to_source() }
        });
        of_service.into_iter().chain([self.source.shaper.limiters_of_server().quota_to_target()]).collect()
    }
}

fn poll_quotas(quotas: &mut [SendQuota], cx: &mut Context<'_>) -> Poll<usize> {
    let mut allowed = usize::MAX;
    for quota in quotas {
        allowed = allowed.min(ready!(quota.poll_quota(cx)));
    }
    Poll::Ready(allowed)
}

/// Reads at most `wanted` bytes. The other agent never ends a stream of a burst cleanly, but drops it.
fn poll_read(stream: &KcpStream, cx: &mut Context<'_>, wanted: usize, out: impl BufMut) -> Poll<io::Result<usize>> {
    Poll::Ready(match ready!(stream.poll_append(cx, wanted, out))? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        bytes => Ok(bytes),
    })
}

impl Outgoing {
    /// Is ready only once the stream has failed.
    fn poll(&mut self, cx: &mut Context<'_>, now: Mono, connection: &mut Connection) -> Poll<io::Result<()>> {
        let mut progress = [0; PROGRESS_READ_BYTES];
        while let Poll::Ready(bytes) = poll_read(&self.stream, cx, progress.len(), &mut progress[..])? {
            connection.handle_progress(now, &progress[..bytes]);
        }

        while let Some(unwritten) = connection.unwritten() {
            let allowed = ready!(poll_quotas(&mut self.quotas, cx)).min(unwritten.len());
            let written = ready!(self.stream.poll_send_shared(cx, &unwritten.slice(..allowed)))?;
            self.quotas.iter_mut().for_each(|quota| quota.consume(written));
            connection.handle_written(written);
        }
        Poll::Pending
    }
}

impl Incoming {
    /// Reads once. Is ready if that has brought anything.
    fn poll_read(&mut self, cx: &mut Context<'_>, now: Mono, connection: &mut Connection) -> Poll<io::Result<()>> {
        let allowed = ready!(poll_quotas(self.quota.as_mut_slice(), cx));
        let shared = self.stream.read_shared(allowed);
        let bytes = if shared.is_empty() {
            let buffer = connection.stream_buffer().ok_or(io::ErrorKind::NotConnected)?;
            ready!(poll_read(&self.stream, cx, allowed.min(buffer.capacity() - buffer.len()), buffer))?
        } else {
            shared.len()
        };

        self.quota.iter_mut().for_each(|quota| quota.consume(bytes));
        Poll::Ready(connection.handle_stream(now, shared).map_err(io::Error::other))
    }

    fn write_progress(&mut self, cx: &mut Context<'_>, connection: &mut Connection) -> io::Result<()> {
        if let Some(progress) = connection.unwritten_progress()
            && let Poll::Ready(written) = self.stream.poll_send(cx, progress)?
        {
            progress.drain(..written);
        }
        Ok(())
    }
}

impl Task {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (running, followed) = (self.running.clone(), self.followed.clone());
        let now = running.sessions().now();
        let doubt = running.connections.doubt();
        let mut produced = Produced::new(&*running.wire, followed.route.ends);

        let mut state = lock(&followed.state);
        state.task.iter_mut().for_each(|waker| waker.clone_from(cx.waker()));
        self.step(cx, now, &mut state, &mut produced);
        state.charge();
        state.pin = if self.is_confirmed { self.pin } else { Pin::Held };
        let is_done = self.is_done(now, &state);
        if is_done {
            state.task = None;
            state.seen_at = now;
            state.trusted_until = now + TRUSTED_FOR;
            lock(&running.connections.busy).remove(&followed.route.ends);
        }
        let due = state.connection.poll_timeout();
        state.rests_until = due.filter(|_| state.connection.awaits_stream());
        let leaving = running.leaving_of(&followed, &state, doubt);
        drop(state);

        running.with_output(|out| running.dispatch(out, leaving, produced));
        if is_done {
            return Poll::Ready(());
        }
        self.set_timer(cx, now, due);
        Poll::Pending
    }

    fn step(&mut self, cx: &mut Context<'_>, now: Mono, state: &mut State, produced: &mut Produced<'_>) {
        let connection = &mut state.connection;
        if let Some(incoming) = state.incoming.take() {
            self.start_feeding(now, incoming, connection);
        }
        self.poll_outgoing(cx, now, connection);
        // An early ACK needs the record, and a feeder needs its receiver's ACKs.
        self.keep_pin(now, connection);
        self.check(now, connection);

        // A task that wakes itself also wakes another thread, which costs more than a round.
        if (0..ROUNDS).all(|_| self.run_round(cx, now, connection, produced)) {
            cx.waker().wake_by_ref();
        }

        let is_written = self.incoming.as_mut().map(|incoming| incoming.write_progress(cx, connection).is_ok());
        if is_written == Some(false) {
            connection.stop_feeding(now, produced);
        }
        self.incoming.take_if(|_| !connection.is_feeding());
        self.outgoing.take_if(|_| connection.burst().is_none());
        self.keep_pin(now, connection);
    }

    /// Reads the peer's stream once, and lets the connection act. Returns whether it may have more to read.
    fn run_round(
        &mut self,
        cx: &mut Context<'_>,
        now: Mono,
        connection: &mut Connection,
        produced: &mut Produced<'_>,
    ) -> bool {
        let was_read = connection.wants_stream() && self.read_incoming(cx, now, connection, produced);
        let wanted_more = connection.wants_stream();
        if let Err(loss) = connection.poll(now, self.conditions, produced) {
            let (local, remote) = (self.followed.route.ends.local, self.followed.route.ends.remote);
            tracing::warn!(%local, %remote, "resetting both ends of a connection with undelivered data, because {loss}");
        }
        if connection.take_untold_loss() && lock(&self.running.connections.policy).ending.is_some() {
            lock(&self.running.lost).insert(self.followed.route.ends);
            self.leaves_record = true;
        }
        connection.wants_stream() && (was_read || !wanted_more)
    }

    fn start_feeding(&mut self, now: Mono, mut incoming: Box<Incoming>, connection: &mut Connection) {
        let mut records = Bytes::from(std::mem::take(&mut incoming.early));
        let opening = records.split_to(OPENING_BYTES);
        incoming.quota.iter_mut().for_each(|quota| quota.consume(records.len()));
        let started = connection.start_feeding(now, &opening).and_then(|()| connection.handle_stream(now, records));
        self.incoming = started.inspect_err(|violation| self.refuse(violation)).is_ok().then_some(incoming);
    }

    fn refuse(&self, violation: &Violation) {
        let peer = self.followed.route.peer;
        self.running.source.counters.refuse(Refusal::Protocol, format_args!("stream from peer {peer}: {violation}"));
    }

    /// Returns whether the stream has brought anything.
    fn read_incoming(
        &mut self,
        cx: &mut Context<'_>,
        now: Mono,
        connection: &mut Connection,
        produced: &mut Produced<'_>,
    ) -> bool {
        let read = self.incoming.as_mut().map(|incoming| incoming.poll_read(cx, now, connection));
        match read {
            Some(Poll::Pending) => return false,
            Some(Poll::Ready(Ok(()))) => return true,
            Some(Poll::Ready(Err(e))) => e.downcast().iter().for_each(|violation| self.refuse(violation)),
            None => {}
        }
        connection.stop_feeding(now, produced);
        false
    }

    fn poll_outgoing(&mut self, cx: &mut Context<'_>, now: Mono, connection: &mut Connection) {
        let Some(burst) = connection.burst() else { return };
        self.outgoing.take_if(|(number, _)| *number != burst);
        let (_, link) = self.outgoing.get_or_insert((burst, Link::Closed(now)));

        if matches!(link, Link::Closed(due) if *due <= now) {
            *link = self.running.open_burst(&self.followed.route).map_or(Link::Closed(now + REOPEN_AFTER), Link::Open);
            connection.restart_stream();
            self.checked_at = None;
        }
        if let Link::Open(outgoing) = link
            && outgoing.poll(cx, now, connection).is_ready()
        {
            *link = Link::Closed(now + REOPEN_AFTER);
            self.checked_at = None;
        }
    }

    fn check(&mut self, now: Mono, connection: &Connection) {
        if self.checked_at.is_some_and(|at| now.saturating_since(at) < CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(now);

        let Running { connections, source, .. } = &*self.running;
        let route = &self.followed.route;
        let stream = if let Some((_, Link::Open(outgoing))) = &self.outgoing { Some(&outgoing.stream) } else { None };
        let round_trip = stream.map(KcpStream::smoothed_round_trip).unwrap_or_default();
        // Unlike a proxied flow, a burst cannot begin on `tcp`.
        if stream.is_some() && source.chooser.prefers_tcp(route.peer, TrafficClass::Normal) {
            source.move_busy_streams(route.peer);
        }

        let is_ending = match lock(&connections.policy).ending {
            Some(Ending::Reload) => connection.pin() == Pin::Held,
            ending => ending.is_some(),
        };
        self.conditions = Conditions {
            may_hold: connections.doubt().is_none() && connections.takes_bursts(route, connection),
            is_heard: stream.and_then(KcpStream::silence).is_some_and(|silence| silence < SILENT_AFTER + round_trip),
            must_end: is_ending
                || route.peer == source.local
                || !source.forwarding.borrow().peers.contains_key(&route.peer),
            round_trip,
        };
    }

    /// Gives the kernel the connection's pin when it has changed or needs a renewal, and reads back whether it is recorded.
    fn keep_pin(&mut self, now: Mono, connection: &mut Connection) {
        let pin = if self.leaves_record { Pin::Held } else { connection.pin() };
        let interval = if self.is_confirmed { RENEW_INTERVAL } else { CHECK_INTERVAL };
        if pin != self.pin {
            self.is_confirmed &= pin != Pin::Held && self.pin != Pin::Held;
            self.pinned_at = now;
        }

        if std::mem::replace(&mut self.pin, pin) != pin || now.saturating_since(self.renewed_at) >= interval {
            self.renewed_at = now;
            self.running.write_pin(self.followed.route.ends, pin);
            let is_shown = || self.running.wire.is_held(self.followed.route.ends) == (pin == Pin::Held);
            self.is_confirmed = self.is_confirmed || is_shown();
        }
        if self.is_confirmed && pin == Pin::Held {
            connection.handle_recorded();
        }
    }

    fn is_done(&self, now: Mono, state: &State) -> bool {
        let is_unpinned = self.is_confirmed || now.saturating_since(self.pinned_at) >= UNPIN_WITHIN;
        state.connection.pin() == Pin::Free && is_unpinned
    }

    fn set_timer(&mut self, cx: &mut Context<'_>, now: Mono, due: Option<Mono>) {
        let wait = due.map_or(CHECK_INTERVAL, |due| due.saturating_since(now).min(CHECK_INTERVAL));
        let deadline = Instant::now() + wait;
        // A timer that is already set for an earlier time only costs one more poll.
        if self.timer.is_elapsed() || deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
        if self.timer.as_mut().poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}
