//! Tells the flow's [`arctic_waits::WaitRecorder`] what the copy loop has moved, and why it has stopped.

use super::{CopyLoop, Edge, State, TRANSFER_BYTES};
use crate::proxy::Role;
use crate::stream::Carrier;
use arctic_waits::{Check, End, Progress, Stall};
use tokio::time::Instant;

impl<S: Carrier, E: Edge> CopyLoop<S, E> {
    pub(super) fn begin_observing(&self) {
        let local = if self.role == Role::Source { End::Client } else { End::Server };
        self.flow.record_waits(local, self.progress(), self.read_check());
    }

    /// Looks at what earlier polls have left in the carrier.
    pub(super) fn observe_queue(&mut self) {
        let now = self.flow.age(self.now);
        if self.progress().stall == Some(Stall::Carrier) {
            self.queue.note_full(now, self.outward.bytes);
        } else {
            self.queue.sample(now, self.outward.bytes, || self.carrier.unsent_bytes());
        }
    }

    /// Records the latest call of [`Self::poll`], which has returned at `ended`.
    pub(crate) fn observe_poll(&self, ended: Instant) {
        self.flow.handle_poll(self.now, ended, self.progress());
    }

    pub(super) fn observe_check(&self) {
        // What this poll has moved comes first, because it may have ended a silence.
        self.observe_poll(self.now);
        self.flow.set_carrier(self.carrier.transport().into());
        self.flow.handle_check(self.now, self.read_check());
    }

    /// Returns the socket that held undelivered data at the last check. The flow is checked again for as long as there is one.
    pub(super) fn undelivered(&self) -> Option<Stall> {
        if self.inward.queued_at_check >= TRANSFER_BYTES as usize {
            Some(Stall::Reader)
        } else {
            (self.outward.queued_at_check > 0).then_some(Stall::Carrier)
        }
    }

    fn progress(&self) -> Progress {
        let stall = if !self.inward.held.rest().is_empty() {
            Some(Stall::Reader)
        } else if self.has_yielded {
            Some(Stall::Yield)
        } else if self.is_limited {
            Some(Stall::Limit)
        } else {
            self.outward.has_backlog().then_some(Stall::Carrier)
        };
        Progress { sent: self.outward.bytes, received: self.inward.bytes, stall, was_queued: self.queue.is_queued() }
    }

    fn read_check(&self) -> Check {
        // The end of a stream counts as one byte, but no program waits for it.
        let is_only_closing = self.outward.state != State::Open && self.outward.queued_at_check == 1;
        Check {
            round_trip: self.carrier.round_trip()().unwrap_or_default(),
            is_peer_window_full: self.outward.queued_at_check > 0 && self.carrier.is_peer_window_full(),
            undelivered: self.undelivered().filter(|stall| *stall == Stall::Reader || !is_only_closing),
            session_work: self.carrier.session_work(),
        }
    }
}
