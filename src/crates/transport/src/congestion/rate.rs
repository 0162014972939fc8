//! Samples of the delivery rate (draft-ietf-ccwg-bbr, "Delivery Rate Samples").

use super::SentPacket;
use arctic_core::model::Mono;
use std::time::Duration;

/// The state of the sampler when a packet was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeliveryState {
    delivered: u64,
    delivered_at: Mono,
    first_sent_at: Mono,
    /// Whether the sender had run out of data, so that the packet's sample may understate the path's rate.
    pub is_app_limited: bool,
}

pub(super) struct RateSampler {
    /// The bytes delivered in the whole session, and the time of the latest delivery.
    delivered: u64,
    delivered_at: Mono,
    /// The send time of the packet that was acknowledged last.
    first_sent_at: Mono,
    /// Packets are application-limited until `delivered` exceeds this.
    app_limited_until: Option<u64>,
}

impl RateSampler {
    pub(crate) fn new(now: Mono) -> Self {
        Self { delivered: 0, delivered_at: now, first_sent_at: now, app_limited_until: None }
    }

    pub(crate) fn on_sent(&mut self, now: Mono, in_flight: u64) -> DeliveryState {
        if in_flight == 0 {
            self.first_sent_at = now;
            self.delivered_at = now;
        }
        let Self { delivered, delivered_at, first_sent_at, .. } = *self;
        let is_app_limited = self.app_limited_until.is_some_and(|until| delivered <= until);
        DeliveryState { delivered, delivered_at, first_sent_at, is_app_limited }
    }

    pub(crate) fn on_app_limited(&mut self, in_flight: u64) {
        self.app_limited_until = Some(self.delivered + in_flight);
    }

    /// Records `bytes` that were acknowledged together, of which `newest` was sent last. Returns the delivery rate in
    /// bytes per second while that packet was in flight.
    pub(crate) fn on_acked(&mut self, now: Mono, newest: &SentPacket, bytes: u64, min_rtt: Duration) -> Option<f64> {
        self.delivered += bytes;
        self.delivered_at = now;
        self.first_sent_at = self.first_sent_at.max(newest.at);
        // Use the longer of the send and ACK intervals, so that bunched ACKs cannot show more than the sending rate.
        let then = newest.delivery;
        let interval = (newest.at - then.first_sent_at).max(now - then.delivered_at);
        let is_valid = interval >= min_rtt && !interval.is_zero();
        is_valid.then(|| (self.delivered - then.delivered) as f64 / interval.as_secs_f64())
    }
}
