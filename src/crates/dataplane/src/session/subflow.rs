//! Drives one end of a [`Subflow`] with a TLS connection and a timer. The task that copies the flow takes no part in it,
//! and goes on reading and writing its kcp stream.

use super::{Driver, read_batching::ReadBatching};
use crate::{
    buffers::{READ_BYTES, with_plain},
    recycled::READS,
    stream::Carrier,
    tcp::TlsStream,
};
use arctic_core::{model::Mono, wire::stream::StreamHeader};
use arctic_linux::sockets::{WAN_BUFFER_BYTES, WAN_UNSENT_BYTES};
use arctic_transport::{
    Instance,
    budget::Share,
    multiplexer::Multiplexer,
    packet::frame::StreamId,
    session::Handle,
    streams::{Candidate, Subflow, SubflowEnd},
};
use std::{
    convert::Infallible,
    future::poll_fn,
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, Sleep, interval_at, sleep};

/// The placeholder port that marks a stream header as opening a subflow instead of a flow.
const SUBFLOW_PORT: u16 = 3;
/// How often a subflow checks its timeouts, reports its traffic and sizes its socket's queue.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The socket queues at most this fraction of what it delivers in `CHECK_INTERVAL`, because acknowledgements and replies
/// wait behind that queue.
const UNSENT_DIVISOR: u64 = 4;
const UNSENT_MIN_BYTES: usize = 32 << 10;
/// The number of reads and writes after which a subflow yields to other tasks.
const ROUNDS: usize = 8;
/// A record's rest gets a read of its own from this size on, which exceeds that of a TLS record.
const ALIGNED_MIN_BYTES: usize = 20 << 10;
/// What TLS and the frames add to a record, together with the next head.
const FRAMING_MAX_BYTES: usize = 1 << 10;

/// Returns the stream header that turns a connection into a subflow of the kcp stream with this ticket.
pub(crate) fn subflow_header(ticket: u64) -> StreamHeader {
    let subflow = SocketAddr::from((Ipv4Addr::LOCALHOST, SUBFLOW_PORT));
    StreamHeader { source: subflow, dest: subflow, ticket: Some(ticket), ..StreamHeader::call() }
}

/// Why a subflow has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubflowStop {
    #[error(transparent)]
    Ended(#[from] SubflowEnd),
    #[error("`auto` no longer prefers tcp")]
    Unwanted,
    #[error("the peer has closed the TCP connection")]
    Closed,
    #[error("the TCP connection has failed: {0}")]
    Broken(#[from] io::Error),
}

impl SubflowStop {
    /// Returns whether the TCP connection has let the stream down.
    pub(crate) fn is_failure(&self) -> bool {
        !matches!(self, Self::Ended(SubflowEnd::Finished | SubflowEnd::Idle) | Self::Unwanted | Self::Closed)
    }
}

/// The stream data that a subflow has delivered in each direction.
#[derive(Clone, Copy, Default)]
pub(crate) struct SubflowBytes {
    pub acknowledged: u64,
    pub received: u64,
}

/// The streams of the current session that could get a subflow.
pub(crate) struct Candidates {
    pub session: Handle,
    /// The peer's process, which is the only one that knows these streams.
    pub instance: Instance,
    pub streams: Vec<Candidate>,
}

impl Driver {
    pub(crate) fn subflow_candidates(&self) -> Option<Candidates> {
        self.with_peer(|peer| {
            let session = peer.current()?;
            let streams = peer.multiplexer(session)?.streams.subflow_candidates().collect();
            Some(Candidates { session, instance: peer.instance(session)?, streams })
        })
    }

    /// Returns `None` if the stream has ended, has a subflow already, or may not have one.
    pub(crate) fn open_subflow(self: &Arc<Self>, session: Handle, stream: StreamId) -> Option<OpenSubflow> {
        let subflow = self.with_peer(|peer| Subflow::open(self.now(), peer.multiplexer(session)?, stream))?;
        Some(OpenSubflow {
            driver: self.clone(),
            session,
            stream,
            subflow: Some(subflow),
            batching: ReadBatching::default(),
        })
    }

    /// Like [`Self::open_subflow`], for the stream that the peer has opened with this ticket.
    pub(crate) fn accept_subflow(self: &Arc<Self>, ticket: u64) -> Option<OpenSubflow> {
        let (session, stream) = self.with_peer(|peer| {
            let session = peer.current()?;
            Some((session, peer.multiplexer(session)?.streams.find_accepted(ticket)?))
        })?;
        self.open_subflow(session, stream)
    }
}

/// A kcp stream whose new data waits for a subflow. Dropping this returns the stream to its session.
pub(crate) struct OpenSubflow {
    driver: Arc<Driver>,
    session: Handle,
    stream: StreamId,
    /// It is `None` only during the drop.
    subflow: Option<Subflow>,
    batching: ReadBatching,
}

impl OpenSubflow {
    /// Carries the stream's data over `connection` until the subflow ends. `arrived` holds the bytes that were already read
    /// from it. `goes_on` is called periodically with the bytes since its last call, and ends the subflow by returning false.
    pub(crate) async fn carry(
        mut self,
        connection: &mut TlsStream,
        arrived: Vec<u8>,
        memory: Share,
        goes_on: impl FnMut(SubflowBytes) -> bool,
    ) -> SubflowStop {
        let Err(stop) = self.run(connection, arrived, memory, goes_on).await;
        if !stop.is_failure() {
            // If the last acknowledgement or the close does not get through, the peer only retransmits some data in the session.
            let cx = &mut Context::from_waker(Waker::noop());
            let _ = self.poll_send(cx, connection);
            let _ = connection.poll_close(cx);
            connection.disable_reset_on_drop();
        }
        stop
    }

    async fn run(
        &mut self,
        connection: &mut TlsStream,
        arrived: Vec<u8>,
        mut memory: Share,
        mut goes_on: impl FnMut(SubflowBytes) -> bool,
    ) -> Result<Infallible, SubflowStop> {
        // The stream's own receive window bounds what can arrive, and is charged to the memory budget.
        connection.set_window(WAN_BUFFER_BYTES);
        connection.set_unsent_max(UNSENT_MIN_BYTES);
        self.with(Waker::noop(), |subflow, now, session| subflow.handle_bytes(now, session, &arrived))??;
        drop(arrived);

        let mut checks = interval_at(Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ack_timer = pin!(sleep(Duration::ZERO));
        let mut reported = SubflowBytes::default();
        loop {
            tokio::select! {
                biased;
                _ = checks.tick() => {}
                Err(stop) = poll_fn(|cx| self.poll(cx, connection, ack_timer.as_mut())) => return Err(stop),
            }

            let total = self.bytes();
            let acknowledged = total.acknowledged - reported.acknowledged;
            if !goes_on(SubflowBytes { acknowledged, received: total.received - reported.received }) {
                return Err(SubflowStop::Unwanted);
            }
            self.batching.follow_rate(connection.tcp(), total.received - reported.received, CHECK_INTERVAL);
            reported = total;

            let unsent = (UNSENT_MIN_BYTES as u64 + acknowledged / UNSENT_DIVISOR).min(WAN_UNSENT_BYTES.into());
            connection.set_unsent_max(unsent as usize);
            memory.set_backlog(unsent as usize + if acknowledged > 0 { READ_BYTES } else { 0 });
        }
    }

    fn bytes(&self) -> SubflowBytes {
        let of = |subflow: &Subflow| SubflowBytes {
            acknowledged: subflow.acknowledged_bytes(),
            received: subflow.received_bytes(),
        };
        self.subflow.as_ref().map(of).unwrap_or_default()
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        connection: &mut TlsStream,
        mut ack_timer: Pin<&mut Sleep>,
    ) -> Poll<Result<Infallible, SubflowStop>> {
        let mut has_more = true;
        for _ in 0..ROUNDS {
            has_more = self.poll_receive(cx, connection)?.is_ready() | self.poll_send(cx, connection)?.is_ready();
            if !has_more {
                break;
            }
        }

        self.batching.poll(cx, connection.tcp());

        let ack_delay = self.with(cx.waker(), |subflow, now, session| {
            subflow.check(now, session).map(|()| subflow.poll_timeout().map(|due| due - now))
        })??;
        // While the socket is full, it is the socket that wakes this task.
        if let Some(delay) = ack_delay.filter(|_| connection.poll_flush(cx).is_ready()) {
            ack_timer.as_mut().reset(Instant::now() + delay);
            has_more |= ack_timer.poll(cx).is_ready();
        }
        if has_more {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, connection: &mut TlsStream) -> Poll<Result<(), SubflowStop>> {
        let mut buffer = READS.take();
        let length = ready!(connection.poll_receive(cx, self.next_read_bytes(connection), buffer.as_mut()))?;
        if length == 0 {
            return Poll::Ready(Err(SubflowStop::Closed));
        }
        self.batching.note_read();

        if buffer.is_worth_sharing(length) {
            let bytes = buffer.share(length);
            self.with(cx.waker(), |subflow, now, session| subflow.handle_shared(now, session, &bytes))??;
        } else {
            self.with(cx.waker(), |subflow, now, session| {
                subflow.handle_bytes(now, session, &buffer.as_ref()[..length])
            })??;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the size of a read that ends just after the next record's head. A record that lies in one buffer needs no copy.
    fn next_read_bytes(&self, connection: &TlsStream) -> usize {
        let missing = self.subflow.as_ref().map_or(0, Subflow::missing_bytes).min(READ_BYTES as u64) as usize;
        if missing < ALIGNED_MIN_BYTES {
            READ_BYTES
        } else {
            missing + FRAMING_MAX_BYTES - connection.undecrypted_bytes()
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>, connection: &mut TlsStream) -> Poll<Result<(), SubflowStop>> {
        ready!(connection.poll_flush(cx))?;
        let shared = self.with(cx.waker(), |subflow, now, session| subflow.poll_shared(now, session, READ_BYTES))?;
        if let Some((head, pieces)) = shared {
            let parts = [&head[..]].into_iter().chain(pieces.iter().map(|piece| &piece[..]));
            return Poll::Ready(Ok(connection.send_parts(parts)?));
        }

        with_plain(|plain| {
            let record = &mut plain[..READ_BYTES];
            let length = self.with(cx.waker(), |subflow, now, session| subflow.poll_transmit(now, session, record))?;
            if length == 0 {
                return Poll::Pending;
            }
            Poll::Ready(Ok(connection.send_data(&record[..length])?))
        })
    }

    /// Runs `work` under the session's lock, and makes the stream's next event for its subflow wake `waker`.
    fn with<T>(
        &mut self,
        waker: &Waker,
        work: impl FnOnce(&mut Subflow, Mono, &mut Multiplexer) -> T,
    ) -> Result<T, SubflowEnd> {
        let done = self.driver.with_streams(self.session, |state| {
            state.subflows.insert((self.session, self.stream), waker.clone());
            Some(work(self.subflow.as_mut()?, self.driver.now(), state.peer.multiplexer(self.session)?))
        });
        done.ok_or(SubflowEnd::Finished)
    }
}

impl Drop for OpenSubflow {
    fn drop(&mut self) {
        self.driver.with_streams(self.session, |state| {
            state.subflows.remove(&(self.session, self.stream));
            if let Some((subflow, session)) = self.subflow.take().zip(state.peer.multiplexer(self.session)) {
                subflow.close(session);
            }
        });
    }
}
