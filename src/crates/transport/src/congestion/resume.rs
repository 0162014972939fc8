//! Starts a session near its path's rate instead of doubling up to it, after Careful Resume (RFC 9959).
//!
//! The rate comes from an earlier session or from a packet train. Either can be wrong, so the sender uses only half of
//! it until that data is acknowledged, and drops it at the first sign of congestion.

use super::{
    Ack, INITIAL_WINDOW, PACKET_BYTES,
    random_loss::{RandomLoss, Tally},
};
use arctic_core::model::Mono;
use std::time::Duration;

/// How long a measured rate stays valid.
pub const RATE_LIFETIME: Duration = Duration::from_secs(3600);
/// Packets that are sent within this time form a train.
const TRAIN_SPREAD: Duration = Duration::from_micros(500);
/// A train gives an estimate once this many of its bytes are acknowledged after its first ACK. That takes two further ACKs.
const TRAIN_MIN_BYTES: f64 = 15.0 * PACKET_BYTES;
/// The number of trains that a sender without a saved rate measures. The second corrects the first if a host stalled
/// for a few milliseconds, which stretches a train to several times its length.
const TRAINS: u32 = 2;
/// The resolution with which the arrival of a train can be timed.
const TRAIN_CLOCK: Duration = Duration::from_millis(1);
/// The estimate counts as reached at this share of it. Until then, the sender exceeds it by at most `OVERSHOOT`.
const REACHED: f64 = 0.85;
const OVERSHOOT: f64 = 1.2;
/// The jump to the estimated rate has failed if it multiplies the RTT by this factor, or loses this share beyond random loss.
const FAILED_RTT_FACTOR: u32 = 2;
const FAILED_LOSS: f64 = 0.2;
/// The sender stops sending trains if one loses this share, as with a policer's small bucket, because the next would too.
const TRAIN_FAILED_LOSS: f64 = 0.35;

/// The rate that a path had in an earlier session.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SavedRate {
    pub bytes_per_second: f64,
    pub rtt: Duration,
    pub expires: Mono,
}

/// Packets sent back to back. The bottleneck spaces them out, so their arrival times reveal its rate.
#[derive(Debug, Clone, Copy)]
struct Train {
    sent_at: Mono,
    first_arrival: Mono,
    first_reached_us: Option<u32>,
    /// The bytes that arrived after `first_arrival`.
    bytes: f64,
}

pub(super) struct Resume {
    estimate: Option<SavedRate>,
    /// Whether the path may be faster than the estimate, because its train arrived too quickly to be timed.
    is_lower_bound: bool,
    train: Option<Train>,
    trains_left: u32,
    /// Whether most of a train has shared one ACK, so that it could not be timed.
    has_missed_train: bool,
    /// The bytes that were acknowledged since more than the initial window has been in flight.
    validated: f64,
}

impl Resume {
    /// Ignores a saved rate that has expired, or whose RTT suggests that it belongs to another path.
    pub(crate) fn new(now: Mono, rtt: Duration, saved: Option<SavedRate>) -> Self {
        let estimate = saved.filter(|saved| now < saved.expires && (saved.rtt / 2..=saved.rtt * 10).contains(&rtt));
        let trains_left = if estimate.is_some() { 0 } else { TRAINS };
        Self { estimate, is_lower_bound: false, train: None, trains_left, has_missed_train: false, validated: 0.0 }
    }

    pub(crate) fn estimate(&self) -> Option<SavedRate> {
        self.estimate
    }

    /// Returns whether the sender should let an initial window leave at once, as a train.
    pub(crate) fn wants_train(&self) -> bool {
        self.trains_left > 0
    }

    /// Returns whether the sender should send nothing but trains. It then gets several measurements in one round, and no
    /// single packet can follow a train and spoil its timing by sharing its last ACK.
    pub(crate) fn wants_only_trains(&self) -> bool {
        self.has_missed_train && self.estimate.is_none()
    }

    /// Returns the estimate in bytes per second, unless it is only a lower bound.
    pub(crate) fn full_rate(&self) -> Option<f64> {
        self.estimate.filter(|_| !self.is_lower_bound).map(|estimate| estimate.bytes_per_second)
    }

    pub(crate) fn is_reached(&self, rate: f64) -> bool {
        self.full_rate().is_some_and(|full_rate| rate >= REACHED * full_rate)
    }

    /// Returns whether data that was sent on the strength of the estimate has arrived.
    fn is_validating(&self) -> bool {
        self.validated > INITIAL_WINDOW
    }

    /// Returns whether a train or the jump has caused congestion. `sent` holds the packets of the current round.
    pub(crate) fn has_failed(&self, ack: &Ack, base_rtt: Duration, random_loss: &RandomLoss, sent: Tally) -> bool {
        if self.estimate.is_none() && random_loss.is_exceeded(sent, TRAIN_FAILED_LOSS) {
            return true;
        }
        let has_queue = ack.now - ack.newest.at > base_rtt * FAILED_RTT_FACTOR;
        self.is_validating() && (has_queue || random_loss.is_exceeded(sent, FAILED_LOSS))
    }

    /// Adjusts Startup's pacing rate and window to the estimate. The sender begins with half of the estimate, and each
    /// acknowledged byte of that half admits two more, as in slow start.
    pub(crate) fn jump(&self, rate: f64, window: f64, base_rtt: Duration) -> (f64, f64) {
        let Some(SavedRate { bytes_per_second, .. }) = self.estimate else { return (rate, window) };
        let rate = rate.max(if self.is_validating() { bytes_per_second } else { bytes_per_second / 2.0 });
        let bdp = bytes_per_second * base_rtt.as_secs_f64();
        let window = window.max((bdp / 2.0 + self.validated).min(OVERSHOOT * bdp));
        (self.full_rate().map_or(rate, |full_rate| rate.min(OVERSHOOT * full_rate)), window)
    }

    pub(crate) fn on_ack_frame(&mut self, ack: &Ack, base_rtt: Duration) {
        let has_jumped = ack.in_flight as f64 > 2.0 * INITIAL_WINDOW;
        self.validated = if has_jumped { self.validated + ack.delivered as f64 } else { 0.0 };
        if self.wants_train() || self.is_lower_bound {
            self.measure_train(ack, base_rtt);
        }
    }

    fn measure_train(&mut self, ack: &Ack, base_rtt: Duration) {
        let Some(train) = self.train.as_mut().filter(|train| ack.newest.at - train.sent_at <= TRAIN_SPREAD) else {
            self.has_missed_train |= ack.delivered as f64 >= TRAIN_MIN_BYTES;
            self.train = Some(Train {
                sent_at: ack.newest.at,
                first_arrival: ack.arrived,
                first_reached_us: ack.reached_us,
                bytes: 0.0,
            });
            return;
        };
        // A train is measured once, because the delayed ACK of its last packets tells little about their arrival.
        let was_measured = train.bytes >= TRAIN_MIN_BYTES;
        train.bytes += ack.delivered as f64;
        if was_measured || train.bytes < TRAIN_MIN_BYTES {
            return;
        }
        let train = *train;
        self.trains_left = self.trains_left.saturating_sub(1);
        let rate_in = |time: Duration| train.bytes / time.max(TRAIN_CLOCK).as_secs_f64();
        // A queue on the way back squeezes or stretches the ACKs, but not the peer's timestamps.
        let stamped = ack.reached_us.zip(train.first_reached_us).map(|(last, first)| last.wrapping_sub(first));
        let took = stamped.map_or(ack.arrived - train.first_arrival, |us| Duration::from_micros(us.into()));
        let is_timed = took >= TRAIN_CLOCK;
        // A stalled host or a radio can deliver a train in one burst, which overstates the rate. The time from sending to the
        // last ACK, minus the minimum RTT, gives a rate that the bottleneck has at least.
        let proven = rate_in((ack.arrived - train.sent_at).saturating_sub(ack.min_rtt));
        let bytes_per_second = if is_timed && self.full_rate().is_none() {
            rate_in(took)
        } else if self.estimate.is_none_or(|known| known.bytes_per_second < proven) {
            // The sender jumps to half of the estimate, and so to no more than the train has proved.
            rate_in(took).min(2.0 * proven)
        } else {
            return;
        };
        self.estimate = Some(SavedRate { bytes_per_second, rtt: base_rtt, expires: ack.now + RATE_LIFETIME });
        self.is_lower_bound = !is_timed;
    }
}
