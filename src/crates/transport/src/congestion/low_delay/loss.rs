//! Detects the loss that a policer or a very short queue causes, even on a path that also loses packets at random.
//!
//! The random loss is called the *background*. Losses beyond it add up until they are significant (a CUSUM test). It is learned
//! only from packets that cannot have met a full bottleneck, or senders would take each other's overload for random loss.

/// The upper limit on the estimate of the background loss, as a share of the delivered packets.
const BACKGROUND_MAX: f64 = 0.2;
/// The estimate of the background begins as if `ASSUMED_PACKETS` packets had shown this share of loss.
const ASSUMED_LOSS: f64 = 0.01;
const ASSUMED_PACKETS: f64 = 30.0;
const REMEMBERED_PACKETS: f64 = 2000.0;
/// The factor by which the estimate of the background loss is lowered when that loss may have come from the bottleneck.
const FORGETTING: f64 = 0.85;
/// `doubt_background` leaves a background of up to this share alone, because it is too low to let a sender displace others.
const HARMLESS_LOSS: f64 = 0.05;
/// Loss is excess as far as it exceeds `SLACK_FACTOR` times the background plus the share `SLACK`.
const SLACK_FACTOR: f64 = 1.3;
const SLACK: f64 = 0.01;
/// The excess is significant above this many loss events, plus those that the background would cause in
/// `EXCESS_PACKETS` packets and `EXCESS_RTTS` round trips.
const EXCESS_EVENTS: f64 = 2.5;
const EXCESS_PACKETS: f64 = 100.0;
const EXCESS_RTTS: f64 = 0.5;
/// Packets that are lost with fewer than this many delivered ones between them are one burst, and so one event.
const BURST_GAP: u64 = 4;

#[derive(Clone, Copy, Default)]
struct Counts {
    delivered: f64,
    lost: f64,
    events: f64,
}

impl Counts {
    fn add(&mut self, other: Counts) {
        let weight = 1.0 / (1.0 + other.delivered / REMEMBERED_PACKETS);
        self.delivered = weight * self.delivered + other.delivered;
        self.lost = weight * self.lost + other.lost;
        self.events = weight * self.events + other.events;
    }
}

#[derive(Default)]
pub(in crate::congestion) struct LossSignal {
    lost_in_frame: u64,
    /// The packets since the last call of `test` or `skip`.
    latest: Counts,
    /// The packets that met no queue. A policer may have dropped some, so their loss is not yet known to be background.
    unproven: Counts,
    background: Counts,
    excess: f64,
    /// The packets since the excess was last zero, or since it was last significant.
    run: Counts,
}

impl LossSignal {
    pub(crate) fn on_lost(&mut self, packets: u64) {
        self.lost_in_frame += packets;
    }

    /// Records that a packet that was declared lost has arrived after all.
    pub(crate) fn on_late(&mut self) {
        self.excess = (self.excess - 1.0).max(0.0);
    }

    pub(crate) fn on_ack_frame(&mut self, delivered: u64) {
        let lost = std::mem::take(&mut self.lost_in_frame);
        self.latest.delivered += delivered as f64;
        self.latest.lost += lost as f64;
        self.latest.events += lost.min(1 + delivered / BURST_GAP) as f64;
    }

    /// Skips the loss test for the latest packets and resets the excess. If `is_background`, their loss counts as background.
    pub(crate) fn skip(&mut self, is_background: bool) {
        let latest = std::mem::take(&mut self.latest);
        self.excess = 0.0;
        self.run.add(latest);
        if is_background {
            self.background.add(latest);
        }
    }

    /// Tests the packets of one measurement interval for excess loss. If the bottleneck is overloaded, returns the share of
    /// the packets that it has let through.
    pub(super) fn test(&mut self, has_queue: bool, packets_per_rtt: f64) -> Option<f64> {
        let (latest, expected) = (std::mem::take(&mut self.latest), self.share_of(self.background.events));
        if !has_queue {
            self.unproven.add(latest);
        }
        if self.excess == 0.0 {
            self.run = Counts::default();
        }
        self.run.add(latest);
        self.excess = (self.excess + latest.events - (SLACK_FACTOR * expected + SLACK) * latest.delivered).max(0.0);
        if self.excess <= EXCESS_EVENTS + expected * (EXCESS_PACKETS + EXCESS_RTTS * packets_per_rtt) {
            return None;
        }
        self.excess = 0.0;
        let (Counts { lost, events, .. }, delivered) = (self.run, self.run.delivered.max(1.0));
        self.run = Counts::default();
        // Cap the number of lost packets by the number of loss events, so that one long burst does not cause a deep rate cut.
        let lost = (lost - lost.sqrt()).min(events * (1.0 + 2.0 * BURST_GAP as f64 * events / delivered));
        Some(((1.0 + self.share_of(self.background.lost)) / (1.0 + lost / delivered)).min(1.0))
    }

    /// Returns whether enough packets since the last overload have shown no excess.
    pub(super) fn has_ceased(&self) -> bool {
        let expected = SLACK_FACTOR * self.share_of(self.background.events) + SLACK;
        self.run.delivered >= 2.0 * ASSUMED_PACKETS && self.run.events <= expected * self.run.delivered
    }

    fn share_of(&self, count: f64) -> f64 {
        ((count + ASSUMED_LOSS * ASSUMED_PACKETS) / (self.background.delivered + ASSUMED_PACKETS)).min(BACKGROUND_MAX)
    }

    /// Counts the loss in `unproven` as background loss, because the bottleneck has turned out not to be full.
    pub(super) fn on_room(&mut self) {
        self.background.add(std::mem::take(&mut self.unproven));
    }

    /// Lowers the estimate of the background loss if it is high, because the bottleneck may have caused that loss.
    pub(super) fn doubt_background(&mut self) {
        if self.share_of(self.background.events) > HARMLESS_LOSS {
            self.on_overload();
        }
    }

    /// Discards the `unproven` packets and lowers the background estimate, because the bottleneck may have caused their loss.
    pub(super) fn on_overload(&mut self) {
        self.unproven = Counts::default();
        self.background.lost *= FORGETTING;
        self.background.events *= FORGETTING;
    }
}
