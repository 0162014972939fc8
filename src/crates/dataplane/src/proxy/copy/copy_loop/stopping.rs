//! Decides how long a clean shutdown waits for a flow.
//!
//! A FIN is not visible while it is queued behind data in the sender's kernel or in the other gateway. So a shutdown first lets
//! every transfer go on, in case its sender has finished. It then stops acknowledging, and waits only for what it holds.

use super::{CopyLoop, Edge, State};
use crate::stream::Carrier;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time, in addition to two RTTs, that a shutdown waits for every flow, because data may be in flight.
const STOP_GRACE: Duration = Duration::from_millis(100);
/// The number of bytes that a flow must carry without a response to count as a one-way transfer.
const ONE_WAY_BYTES: u64 = 4 << 10;
/// How long a one-way transfer must be idle before a shutdown stops waiting for it.
const ONE_WAY_SILENCE: Duration = Duration::from_secs(2);
/// How long a transfer may go on although its sender is not known to have finished.
const READING_TIME: Duration = Duration::from_secs(15);
/// An upper bound on the bytes that all buffers between a flow's client and server can hold. If a flow carries this
/// many bytes after a shutdown has begun, its sender is still writing.
const BUFFERED_MAX_BYTES: u64 = 64 << 20;

#[derive(Clone, Copy)]
pub(super) struct Stopping {
    grace_until: Instant,
    reads_until: Instant,
    /// The total bytes that both directions of the flow had read when the engine's shutdown began.
    bytes_before: u64,
    /// Whether the client or server gets no more acknowledgements.
    is_refusing: bool,
}

impl<S: Carrier, E: Edge> CopyLoop<S, E> {
    /// Tells the flow that the engine is shutting down. From then on, the flow reports whether it has data left to deliver.
    pub(crate) fn on_stop(&mut self, now: Instant) {
        self.stopping = Some(Stopping {
            grace_until: now + STOP_GRACE + 2 * self.carrier.round_trip()().unwrap_or_default(),
            reads_until: now + READING_TIME,
            bytes_before: self.outward.bytes + self.inward.bytes,
            is_refusing: false,
        });
        self.next_check = Some(now);
    }

    /// Reports what the flow still holds, and returns whether the shutdown waits for it.
    pub(super) fn check_stop(&mut self, mut stopping: Stopping) -> bool {
        let (outward, inward) = (&self.outward, &self.inward);
        let carried = outward.bytes + inward.bytes;
        let is_endless = carried - stopping.bytes_before >= BUFFERED_MAX_BYTES;
        let may_have_finished = !is_endless && self.now < stopping.reads_until;

        let is_recent = self.now - self.last_byte < ONE_WAY_SILENCE;
        let is_sending = outward.has_backlog() || is_recent && outward.unanswered_bytes >= ONE_WAY_BYTES;
        let is_receiving = inward.has_backlog() || is_recent && inward.unanswered_bytes >= ONE_WAY_BYTES;
        let is_moving = is_sending || is_receiving || self.now < stopping.grace_until;
        let may_go_on = is_moving && may_have_finished;

        let to_carrier = self.edge.unread_bytes() + outward.held.rest().len() + self.carrier.undelivered_bytes();
        let to_edge = inward.held.rest().len() + self.edge.undelivered_bytes();
        // The other peer would fill the queue of an endless transfer for good.
        let owes_inward = self.carrier_failed || to_edge > 0 && (!is_endless || inward.state != State::Open);

        if (is_sending || to_carrier > 0) && !may_go_on && !stopping.is_refusing && !self.has_sender_ended() {
            self.edge.refuse_data();
            stopping.is_refusing = true;
        }
        self.stopping = Some(stopping);

        let is_awaited = to_carrier > 0 || owes_inward || may_go_on;
        self.delivery.report_with_total(is_awaited.then_some(to_carrier + to_edge), carried);
        is_awaited
    }
}
