//! The copy loop, which moves bytes in both directions between a carrier (the stream to the other peer) and an edge
//! socket (the connection to the client or server). Time is an argument.
//!
//! One rule decides how a flow ends: data that a socket has received is passed on, even after that socket has failed. A
//! failure ends only the direction that writes to the failed socket. The other direction runs to the end of its data,
//! however long its reader takes, and then passes on the FIN or the reset.

mod observe;
mod stopping;

use super::{
    edge::Edge,
    linger::{Backoff, Discard},
    sizing::{Observed, Sizing, TRANSFER_BYTES},
};
use crate::{
    buffers::{Buffered, READ_BYTES, with_plain},
    proxy::Role,
    proxy::deliveries::Delivery,
    shaper::SendQuota,
    stats::OpenFlow,
    stream::Carrier,
};
use arctic_transport::budget::{Budget, Pool};
use arctic_waits::QueueGauge;
use std::{
    io,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use stopping::Stopping;
use tokio::time::Instant;

/// The number of reads in one direction of a flow before the loop that copies its bytes yields to other tasks.
const ROUNDS: usize = 8;
/// How often an active flow checks how full its buffers are, to update its share of the memory budget.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A flow that has carried this much in one direction is among the last to be reset for lack of memory.
const ESTABLISHED_BYTES: u64 = 2 << 20;
/// How often a flow reports, during a shutdown, whether it still has data to deliver.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A flow's send quotas in both directions, which enforce the bandwidth limit of its service.
pub(crate) struct Shape {
    /// The quota, under the service's bandwidth limit, for data read from the client or server.
    pub outward: SendQuota,
    /// The quota, under the service's bandwidth limit, for data read from the other peer.
    pub inward: Option<SendQuota>,
}

/// The initial state of a flow whose stream the target peer has accepted.
pub(crate) struct Start {
    pub role: Role,
    pub flow: OpenFlow,
    pub delivery: Delivery,
    /// Bytes that were read from the client or server while the stream was being opened. The traffic statistics already
    /// include them.
    pub to_carrier: Vec<u8>,
    /// Bytes that were read from the other peer while the stream was being opened.
    pub to_edge: Vec<u8>,
    pub shape: Option<Shape>,
    /// Whether the local client or server reset its connection while the stream was being opened. The reset must be
    /// remembered, because the kernel reports it only once and later reads show a clean end.
    pub edge_was_reset: bool,
}

/// How a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The outcome in which both directions of the flow ended cleanly. The two sockets may still hold unacknowledged data.
    Closed,
    /// The outcome in which the connection to the local client or server failed. The data read from that connection has
    /// reached the other peer, unless the stream to that peer has failed too.
    EdgeReset,
    /// The outcome in which the other peer aborted the stream, or the transport failed. All received data was written
    /// to the local client or server.
    CarrierReset,
    /// The outcome in which the flow is reset to unblock an application: one end has closed, and the other end keeps
    /// writing without reading the data that is left for it.
    WriterBlocked,
    /// The outcome in which the flow is reset because the host has no memory for its buffers.
    OutOfMemory,
}

impl End {
    /// Returns the text with which `arctic flows` explains why the flow ended.
    pub(super) fn reason(self, role: Role) -> &'static str {
        match (self, role) {
            (Self::Closed, _) => "closed",
            (Self::EdgeReset, Role::Source) => "reset by the client",
            (Self::EdgeReset, Role::Exit) => "reset by the destination",
            (Self::CarrierReset, Role::Source) => "reset by the destination, the target peer or the network",
            (Self::CarrierReset, Role::Exit) => "reset by the client, the source peer or the network",
            (Self::OutOfMemory, _) => "reset because this host had no memory left for its buffers",
            (Self::WriterBlocked, _) => "reset because one end closed while the other kept writing without reading",
        }
    }

    /// Returns whether the socket to the client or server must stay open until that application has received all data.
    pub(super) fn leaves_data_for_edge(self) -> bool {
        matches!(self, Self::Closed | Self::CarrierReset)
    }
}

/// The state of one direction of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The state of one direction of a flow whose sender has finished cleanly, until the agent has passed the FIN on to
    /// the receiver.
    Ending,
    Closed,
    /// The state of one direction of a flow whose sender has failed, until the agent has passed the reset on to the receiver.
    Cutting,
    Cut,
}

struct Direction {
    state: State,
    /// Bytes that were read but that the receiving socket has not accepted yet.
    held: Buffered,
    sizing: Sizing,
    /// Whether the last read in this direction of the flow found no data.
    is_caught_up: bool,
    is_modest: bool,
    /// The total number of bytes read in this direction of the flow.
    bytes: u64,
    /// The total bytes read in this direction at the flow's last periodic check, which shows whether it has since been idle.
    bytes_at_check: u64,
    /// The bytes that the receiver had not acknowledged at that check.
    queued_at_check: usize,
    /// Whether data has backed up in this direction at or since that check. If so, its buffers are charged as full.
    is_full: bool,
    /// The number of bytes read in this direction of the flow since the opposite direction last carried data. A
    /// shutdown uses it to recognise a one-way transfer.
    unanswered_bytes: u64,
}

impl Direction {
    fn new(held: Vec<u8>, sizing: Sizing) -> Self {
        let (bytes, held) = (held.len() as u64, Buffered::new(held));
        Self {
            state: State::Open,
            held,
            sizing,
            is_caught_up: true,
            is_modest: false,
            bytes,
            bytes_at_check: 0,
            queued_at_check: 0,
            is_full: false,
            unanswered_bytes: bytes,
        }
    }

    /// Counts bytes that were read in one direction of a flow, and returns whether its socket buffers are due to be resized.
    fn count(&mut self, now: Instant, bytes: usize) -> bool {
        self.is_caught_up = false;
        self.bytes += bytes as u64;
        self.unanswered_bytes += bytes as u64;
        self.sizing.count(now, bytes)
    }

    fn has_backlog(&self) -> bool {
        !self.held.rest().is_empty() || (self.state == State::Open && !self.is_caught_up)
    }

    /// Charges this direction's buffers to the memory budget, and returns whether there is room. Less than `TRANSFER_BYTES` is
    /// free.
    fn charge(&mut self) -> bool {
        let unconfirmed = (self.bytes - self.bytes_at_check) as usize + self.queued_at_check;
        let is_small = unconfirmed < TRANSFER_BYTES as usize;
        self.is_full |= !is_small && self.has_backlog();
        let queued = if is_small { 0 } else { unconfirmed.min(self.sizing.queue_bytes()) };
        // Protect a flow whose sender has closed too, because that sender might never learn that a reset lost its data.
        let is_established = self.is_modest || self.bytes >= ESTABLISHED_BYTES || self.state != State::Open;
        self.sizing.charge(if self.is_full { self.sizing.full_bytes() } else { queued }, is_established)
    }

    fn is_idle(&self) -> bool {
        self.bytes == self.bytes_at_check && !self.has_backlog()
    }

    /// Records what is buffered in one direction, and releases budget that it no longer needs. Returns whether a bulk transfer
    /// ended.
    fn check_buffers(&mut self, undelivered: usize) -> bool {
        // A flow that was fast once and now only trickles must not keep its memory.
        let is_idle = self.bytes - self.bytes_at_check < TRANSFER_BYTES;
        self.bytes_at_check = self.bytes;
        self.queued_at_check = undelivered;
        self.is_full = self.has_backlog();
        !self.is_full && self.sizing.on_caught_up(is_idle)
    }
}

pub(super) struct CopyLoop<S, E> {
    carrier: S,
    edge: Arc<E>,
    role: Role,
    flow: OpenFlow,
    delivery: Delivery,
    shape: Option<Shape>,
    /// The bandwidth limit in bytes per second for which the receive window of the stream from the other peer is sized,
    /// or 0 for no limit.
    expected_rate: u64,
    /// The direction from the local client or server to the other peer.
    outward: Direction,
    /// The direction from the other peer to the local client or server.
    inward: Direction,
    edge_failed: bool,
    carrier_failed: bool,
    /// Whether an earlier read or write has already consumed the reset on the socket to the client or server. The
    /// kernel then reports a clean end of stream, which must be passed on as a reset and not as a FIN.
    edge_error_taken: bool,
    is_keepalive_postponed: bool,
    /// Whether the latest poll found a direction out of quota under the bandwidth limit.
    is_limited: bool,
    /// Whether the latest poll stopped only to yield to other tasks.
    has_yielded: bool,
    queue: QueueGauge,
    discard: Discard,
    backoff: Backoff,
    stopping: Option<Stopping>,
    /// The time at which the flow's current poll began.
    now: Instant,
    last_byte: Instant,
    next_check: Option<Instant>,
}

impl<S: Carrier, E: Edge> CopyLoop<S, E> {
    pub(crate) fn new(now: Instant, mut carrier: S, edge: Arc<E>, start: Start, budget: &Arc<Budget>) -> Self {
        let Start { role, flow, delivery, to_carrier, to_edge, shape, edge_was_reset } = start;
        flow.count(role == Role::Exit, to_edge.len());
        let expected_rate = shape.as_ref().and_then(|shape| shape.inward.as_ref()).map_or(0, SendQuota::rate);
        if expected_rate > 0 {
            carrier.expect_reads_at(expected_rate);
        }
        let copying = Self {
            carrier,
            edge,
            role,
            flow,
            delivery,
            shape,
            expected_rate,
            outward: Direction::new(
                to_carrier,
                Sizing::to_carrier(budget.share(Pool::Sockets)).with_client(role == Role::Source),
            ),
            inward: Direction::new(to_edge, Sizing::to_edge(budget.share(Pool::Sockets))),
            edge_failed: edge_was_reset,
            carrier_failed: false,
            edge_error_taken: edge_was_reset,
            is_keepalive_postponed: false,
            is_limited: false,
            has_yielded: false,
            queue: QueueGauge::default(),
            discard: Discard::new(now),
            backoff: Backoff::new(),
            stopping: None,
            now,
            last_byte: now,
            next_check: None,
        };
        copying.begin_observing();
        copying
    }

    pub(crate) fn into_parts(self) -> (S, Arc<E>, OpenFlow, Delivery) {
        (self.carrier, self.edge, self.flow, self.delivery)
    }

    /// Returns when the flow must be polled again even if nothing wakes its task. An idle flow has no timer.
    pub(crate) fn next_check(&self) -> Option<Instant> {
        self.next_check
    }

    /// Sets whether the client has few flows. If so, this flow is among the last to be reset for lack of memory.
    pub(crate) fn set_modest(&mut self, is_modest: bool) {
        self.outward.is_modest = is_modest;
        self.inward.is_modest = is_modest;
    }

    pub(crate) fn on_edge_failure(&mut self) {
        self.edge_failed = true;
    }

    pub(crate) fn on_carrier_failure(&mut self) {
        self.carrier_failed = true;
    }

    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<End> {
        self.now = now;
        let is_check_due = self.next_check.is_some_and(|at| at <= now);
        if is_check_due && self.is_writer_blocked() {
            return Poll::Ready(End::WriterBlocked);
        }
        let failed_before = (self.edge_failed, self.carrier_failed);
        self.observe_queue();
        self.is_limited = false;
        self.has_yielded = self.poll_inward(cx).is_ready() | self.poll_outward(cx).is_ready();
        // Flush the data that the carrier has accepted but not yet sent.
        if !self.carrier_failed && matches!(self.carrier.poll_flush(cx), Poll::Ready(Err(_))) {
            self.carrier_failed = true;
        }
        if let Some(end) = self.poll_end(cx) {
            return Poll::Ready(end);
        }
        if self.has_yielded || failed_before != (self.edge_failed, self.carrier_failed) {
            cx.waker().wake_by_ref();
        }
        if is_check_due {
            self.next_check = self.check().then(|| now + self.check_interval());
        } else if self.next_check.is_none() {
            self.next_check = Some(now + self.check_interval());
        }
        if self.outward.charge() && self.inward.charge() { Poll::Pending } else { Poll::Ready(End::OutOfMemory) }
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Option<End> {
        let is_peer_gone = match (self.inward.state, self.outward.state) {
            (State::Closed, State::Closed) if !self.edge_failed => return Some(End::Closed),
            (State::Closed, _) => self.carrier_failed || self.carrier.poll_gone(cx).is_ready(),
            (inward, _) => inward == State::Cut,
        };
        if !self.edge_failed {
            return is_peer_gone.then_some(End::CarrierReset);
        }
        let is_delivered = self.outward.state == State::Cut && self.carrier.is_delivered();
        (is_peer_gone || self.carrier_failed || is_delivered).then_some(End::EdgeReset)
    }

    /// Copies data from the local client or server to the other peer. Returns `Ready` if it stopped only to yield to other tasks.
    fn poll_outward(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..ROUNDS {
            if self.carrier_failed {
                self.outward.held = Buffered::default();
                if self.outward.state == State::Open && self.discard.poll_edge(cx, &*self.edge).is_ready() {
                    self.outward.state = State::Cut;
                }
                return Poll::Pending;
            }
            if ready!(self.poll_outward_step(cx)).is_err() {
                self.carrier_failed = true;
            }
        }
        Poll::Ready(())
    }

    /// Performs one step of copying from the local client or server to the other peer. An error means that the stream
    /// to that peer has failed.
    fn poll_outward_step(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outward.held.rest().is_empty() {
            let sent = ready!(self.carrier.poll_send(cx, self.outward.held.rest()))?;
            self.outward.held.advance(sent);
        }
        match self.outward.state {
            State::Open => return self.poll_edge_read(cx),
            State::Ending => {
                let is_last = self.inward.state == State::Closed && !self.edge_failed;
                ready!(if is_last { self.carrier.poll_close_last(cx) } else { self.carrier.poll_close(cx) })?;
                self.outward.state = State::Closed;
            }
            State::Closed if self.edge_failed => self.outward.state = State::Cutting,
            State::Cutting => {
                ready!(self.carrier.poll_cut(cx))?;
                self.outward.state = State::Cut;
                self.next_check = Some(self.now + self.backoff.pause());
            }
            State::Closed | State::Cut => return Poll::Pending,
        }
        Poll::Ready(Ok(()))
    }

    fn poll_edge_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Do not read faster than the link can send.
        ready!(self.carrier.poll_flush(cx))?;
        let room = self.shape.as_mut().map_or(Poll::Ready(usize::MAX), |shape| shape.outward.poll_quota(cx));
        self.is_limited |= room.is_pending();
        let room = ready!(room);
        with_plain(|plain| {
            self.outward.is_caught_up = true;
            let n = match ready!(self.edge.poll_receive(cx, &mut plain[..room.min(self.outward.sizing.read_max())])) {
                Ok(n @ 1..) => n,
                Ok(_) if !self.edge_error_taken => {
                    self.outward.state = State::Ending;
                    return Poll::Ready(Ok(()));
                }
                _ => {
                    self.outward.state = State::Cutting;
                    self.edge_failed = true;
                    return Poll::Ready(Ok(()));
                }
            };
            self.count_outward(n);
            let mut rest = &plain[..n];
            while !rest.is_empty() {
                let Poll::Ready(sent) = self.carrier.poll_send(cx, rest) else {
                    self.outward.held = Buffered::new(rest.to_vec());
                    return Poll::Pending;
                };
                rest = &rest[sent?..];
            }
            Poll::Ready(Ok(()))
        })
    }

    fn count_outward(&mut self, bytes: usize) {
        self.last_byte = self.now;
        self.inward.unanswered_bytes = 0;
        self.flow.count(self.role == Role::Source, bytes);
        if let Some(shape) = &mut self.shape {
            shape.outward.consume(bytes);
        }
        if !self.outward.count(self.now, bytes) {
            return;
        }
        let observed = Observed {
            source_round_trip: self.edge.round_trip(),
            sink_round_trip: self.carrier.round_trip()(),
            undelivered: self.carrier.undelivered_bytes(),
            just_read: bytes,
            window: Some(self.outward.sizing.window()),
            out_of_order: 0,
        };
        if let Some(sizes) = self.outward.sizing.resize(self.now, &observed) {
            self.edge.set_window(sizes.window);
            self.carrier.set_unsent_max(sizes.unsent);
        }
    }

    /// Copies data from the other peer to the local client or server. Returns `Ready` if it stopped only to yield to other tasks.
    fn poll_inward(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        for _ in 0..ROUNDS {
            let mut held = std::mem::take(&mut self.inward.held);
            held.advance(self.write_edge(cx, held.rest()));
            if !held.rest().is_empty() {
                self.inward.held = held;
                return Poll::Pending;
            }
            match self.inward.state {
                State::Open if self.edge_failed => ready!(self.poll_carrier_discard(cx)),
                State::Open => ready!(self.poll_carrier_read(cx)),
                State::Ending => {
                    self.edge_failed = self.edge_failed || self.edge.finish().is_err();
                    self.inward.state = State::Closed;
                }
                State::Closed | State::Cutting | State::Cut => return Poll::Pending,
            }
        }
        Poll::Ready(())
    }

    /// Writes to the local client or server and returns the number of bytes written. If the socket has failed, all of
    /// `data` is discarded and counts as written.
    fn write_edge(&mut self, cx: &mut Context<'_>, data: &[u8]) -> usize {
        let mut written = 0;
        while written < data.len() && !self.edge_failed {
            match self.edge.poll_send(cx, &data[written..]) {
                Poll::Ready(Ok(n)) => written += n,
                // Linux reports a reset that follows a FIN as a broken pipe. That FIN is real, and is passed on.
                Poll::Ready(Err(e)) => {
                    self.edge_failed = true;
                    self.edge_error_taken = e.kind() != io::ErrorKind::BrokenPipe;
                }
                Poll::Pending => return written,
            }
        }
        data.len()
    }

    /// Reads a flow's data from the other peer into `plain`, and returns the number of bytes read. If the stream has
    /// ended or failed, updates the flow's state and returns 0.
    fn poll_carrier(&mut self, cx: &mut Context<'_>, wanted: usize, plain: &mut [u8]) -> Poll<usize> {
        self.inward.is_caught_up = true;
        match ready!(self.carrier.poll_receive(cx, wanted, plain)) {
            Ok(n @ 1..) => return Poll::Ready(n),
            Ok(_) => self.inward.state = State::Ending,
            Err(_) => self.inward.state = State::Cut,
        }
        Poll::Ready(0)
    }

    fn poll_carrier_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.discard.has_room() {
            return Poll::Pending;
        }
        let bytes = ready!(with_plain(|plain| self.poll_carrier(cx, READ_BYTES, plain)));
        self.discard.count(bytes);
        Poll::Ready(())
    }

    fn poll_carrier_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.follow_rate();
        let room = self.inward_quota().map_or(Poll::Ready(usize::MAX), |quota| quota.poll_quota(cx));
        self.is_limited |= room.is_pending();
        let room = ready!(room);
        with_plain(|plain| {
            let n = ready!(self.poll_carrier(cx, room.min(self.inward.sizing.read_max()), plain));
            if n == 0 {
                return Poll::Ready(());
            }
            self.count_inward(n);
            let written = self.write_edge(cx, &plain[..n]);
            if written == n {
                return Poll::Ready(());
            }
            self.inward.held = Buffered::new(plain[written..n].to_vec());
            Poll::Pending
        })
    }

    fn count_inward(&mut self, bytes: usize) {
        self.last_byte = self.now;
        self.outward.unanswered_bytes = 0;
        self.flow.count(self.role == Role::Exit, bytes);
        if let Some(quota) = self.inward_quota() {
            quota.consume(bytes);
        }
        if !self.inward.count(self.now, bytes) {
            return;
        }
        let observed = Observed {
            source_round_trip: self.carrier.round_trip()(),
            sink_round_trip: self.edge.round_trip(),
            undelivered: self.edge.undelivered_bytes(),
            just_read: bytes,
            window: self.carrier.window(),
            out_of_order: self.carrier.out_of_order_memory(),
        };
        if let Some(sizes) = self.inward.sizing.resize(self.now, &observed) {
            self.carrier.set_window(sizes.window);
            self.edge.set_unsent_max(sizes.unsent);
        }
    }

    fn inward_quota(&mut self) -> Option<&mut SendQuota> {
        self.shape.as_mut()?.inward.as_mut()
    }

    /// Enlarges the receive window of the stream from the other peer if the service's bandwidth limit was raised or
    /// removed. A lowered limit leaves the window unchanged, because shrinking an advertised window would drop data in
    /// flight.
    fn follow_rate(&mut self) {
        let Some(rate) = self.inward_quota().map(|quota| quota.rate()) else { return };
        if self.expected_rate > 0 && (rate == 0 || rate > self.expected_rate) {
            self.carrier.expect_reads_at(rate);
            self.expected_rate = rate;
        }
    }

    fn is_writer_blocked(&mut self) -> bool {
        let (direction, undelivered) = match (self.edge_failed, self.carrier_failed) {
            (true, _) => (&self.outward, self.carrier.undelivered_bytes()),
            (_, true) => (&self.inward, self.edge.undelivered_bytes()),
            _ => return false,
        };
        self.discard.is_writer_blocked(self.now, direction.bytes - direction.held.rest().len() as u64, undelivered)
    }

    fn check_interval(&mut self) -> Duration {
        match self.stopping {
            Some(_) => STOP_CHECK_INTERVAL,
            None if self.outward.state == State::Cut => self.backoff.pause(),
            None => CHECK_INTERVAL,
        }
    }

    /// Runs a flow's periodic check of its buffers and of a shutdown in progress. Returns whether another check is
    /// needed even if no I/O happens.
    fn check(&mut self) -> bool {
        let has_failed = self.edge_failed || self.carrier_failed;
        if let Some(stopping) = self.stopping {
            return self.check_stop(stopping) || has_failed;
        }
        // Postpone keepalive once the application has finished sending. Its host forgets the socket a minute after the close, and
        // then responds to a keepalive probe with a reset. A direct connection would have no such probe.
        if !self.is_keepalive_postponed && self.has_sender_ended() {
            self.edge.postpone_keepalive();
            self.is_keepalive_postponed = true;
        }
        let is_idle = self.outward.is_idle() && self.inward.is_idle();
        self.outward.check_buffers(self.carrier.undelivered_bytes());
        if self.inward.check_buffers(self.edge.undelivered_bytes()) {
            self.carrier.release_window();
        }
        self.observe_check();
        has_failed || !is_idle || self.undelivered().is_some()
    }

    /// Returns whether the local client or server has finished sending.
    fn has_sender_ended(&self) -> bool {
        self.outward.state != State::Open || (self.outward.has_backlog() && self.edge.has_peer_ended())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPLOAD_BYTES: usize = 50 << 10;

    fn upload(budget: &Arc<Budget>, advance: usize) -> Direction {
        let mut share = budget.share(Pool::Sockets);
        share.advance(advance);
        Direction { bytes: UPLOAD_BYTES as u64, ..Direction::new(vec![], Sizing::to_carrier(share)) }
    }

    #[test]
    fn a_crowd_does_not_end_an_upload_whose_sender_has_closed() {
        let budget = Budget::for_memory(128 << 20);
        let _crowd = budget.charge(budget.total_bytes() * 13 / 10);
        assert!(!upload(&budget, 0).charge());
        assert!(Direction { state: State::Closed, ..upload(&budget, 0) }.charge());
    }

    #[test]
    fn a_flow_is_not_reset_for_returning_its_advance() {
        let budget = Budget::for_memory(128 << 20);
        let mut flow = upload(&budget, 1 << 20);
        assert!(flow.charge());
        let _crowd = budget.charge(budget.total_bytes() * 2);
        for _ in 0..2 {
            flow.check_buffers(UPLOAD_BYTES);
            assert!(flow.charge());
        }
    }
}
