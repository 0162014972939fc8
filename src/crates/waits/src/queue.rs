//! Notices data that waits for the path inside the carrier, whose buffer can hide a program's whole window.

use arctic_core::model::Mono;
use std::time::Duration;

/// The shortest time between two samples, each of which costs a system call or a lock.
const INTERVAL: Duration = Duration::from_millis(20);
/// An empty queue is sampled again only after this many bytes, so that small exchanges cost nothing.
const SAMPLED_BYTES: u64 = 4 << 10;
/// A queue that holds less than this much of the flow's data is only the transport's pacing.
const PACING_DELAY: Duration = Duration::from_millis(5);

#[derive(Default)]
pub struct QueueGauge {
    sampled_at: Mono,
    sent: u64,
    is_queued: bool,
}

impl QueueGauge {
    /// Takes a sample if one is due. Call it before a poll moves data, because what was just written is always queued. `sent`
    /// is the total that the local program has sent, and `unsent` reads how much of it the carrier has yet to transmit.
    pub fn sample(&mut self, now: Mono, sent: u64, unsent: impl FnOnce() -> usize) {
        let interval = now - self.sampled_at;
        let added = sent - self.sent;
        if interval < INTERVAL || (!self.is_queued && added < SAMPLED_BYTES) {
            return;
        }

        let paced_bytes = added as f64 * PACING_DELAY.div_duration_f64(interval);
        *self = Self { sampled_at: now, sent, is_queued: unsent() as f64 > paced_bytes };
    }

    /// Records that the carrier has accepted no more data, which makes a sample unnecessary.
    pub fn note_full(&mut self, now: Mono, sent: u64) {
        *self = Self { sampled_at: now, sent, is_queued: true };
    }

    pub fn is_queued(&self) -> bool {
        self.is_queued
    }
}
