//! What was acknowledged and lost in one round trip.

use super::{Ack, SentPacket, random_loss::Tally, rtt::MeanRtt};
use arctic_core::model::Mono;
use std::time::Duration;

/// A round is extended until it has this many packets or has lasted this long, so that its means are usable on a slow link.
const MIN_PACKETS: u32 = 12;
const MIN_PACKETS_TIMEOUT: Duration = Duration::from_secs(1);

/// A round ends when a packet that was sent after its start is acknowledged.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Round {
    pub start: Mono,
    delivered: u64,
    pub rtt: MeanRtt,
    /// The packets that were sent well below the path's rate, and the others.
    pub below_rate: Tally,
    pub at_rate: Tally,
    pub max_in_flight: u64,
    pub has_download: bool,
}

impl Round {
    pub(crate) fn new(start: Mono) -> Self {
        Self { start, ..Self::default() }
    }

    pub(crate) fn count(&mut self, packet: &SentPacket, tally: Tally) {
        if packet.is_below_rate { self.below_rate.add(tally) } else { self.at_rate.add(tally) }
    }

    pub(crate) fn all(&self) -> Tally {
        let mut all = self.at_rate;
        all.add(self.below_rate);
        all
    }

    pub(crate) fn on_acked(&mut self, rtt: Duration) {
        self.rtt.add(rtt);
    }

    pub(crate) fn on_ack_frame(&mut self, ack: &Ack) {
        self.delivered += ack.delivered;
        self.max_in_flight = self.max_in_flight.max(ack.in_flight + ack.delivered);
    }

    pub(crate) fn ends(&self, ack: &Ack) -> bool {
        ack.newest.at >= self.start && (self.rtt.samples >= MIN_PACKETS || ack.now - self.start >= MIN_PACKETS_TIMEOUT)
    }

    /// Returns the mean delivery rate in bytes per second.
    pub(crate) fn mean_rate(&self, now: Mono) -> f64 {
        self.delivered as f64 / (now - self.start).as_secs_f64().max(1e-6)
    }
}
