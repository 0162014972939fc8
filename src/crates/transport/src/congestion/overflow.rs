//! Bounds the data in flight while the bottleneck's queue keeps overflowing, like BBRv3's `inflight_longterm`.
//!
//! Senders that share a bottleneck each remember their best moment in `max_bw`, so together they send more than it
//! carries. The bound falls by a factor and grows by packets, which empties the queue and evens out the shares. A single
//! sender rarely gets a bound, because its queue has room between two overflows.

use super::{PACKET_BYTES, queue::Queue, random_loss::RandomLoss, round::Round};
use arctic_core::model::Mono;
use std::time::Duration;

/// The overflow persists if the mean loss of recent rounds exceeds the random loss by this much.
const PERSISTENT_LOSS: f64 = 0.014;
/// If the mean excess loss is above this share, most rounds have overflowed, so a bound begins even without a steady RTT.
const CERTAIN_LOSS: f64 = 0.035;
/// The most that one round adds to that mean, so that a single burst of loss is not enough.
const ROUND_LOSS_MAX: f64 = 0.05;
/// A round's weight in that mean is its share of this time, within these limits.
const MEMORY: Duration = Duration::from_secs(4);
const WEIGHT_MIN: f64 = 1.0 / 16.0;
const WEIGHT_MAX: f64 = 0.125;
/// A queue that stays full has a steady RTT, whereas a link whose rate varies has none. A bound begins only after this many
/// rounds in a row have changed the mean RTT by less than this factor.
const STEADY_ROUNDS: u32 = 4;
const STEADY_RTT_FACTOR: f64 = 1.1;
/// The bound falls only while the queue has room for less than this share of the time.
const FULL_ROOM_SHARE: f64 = 0.3;
/// The bound ends once the queue has room for more than this share of the time.
const FREE_ROOM_SHARE: f64 = 0.4;
/// A round lowers the bound if it loses this share in addition to the random loss.
const LOSS_THRESH: f64 = 0.02;
/// A cut multiplies the data in flight by the ratio of the empty queue's RTT to the current RTT, kept within these limits.
const BETA_MIN: f64 = 0.7;
const BETA_MAX: f64 = 0.85;
const BOUND_MIN: f64 = 3.1 * PACKET_BYTES;
/// A queue is deep if it multiplies the RTT by more than this factor, or raises it above this time. BBR keeps two
/// bandwidth-delay products in flight, so it overflows a shallow queue without yielding, but rarely a deep one.
const DEEP_RTT_FACTOR: f64 = 2.1;
const DEEP_RTT: Duration = Duration::from_millis(800);
/// The bound stays above a floor, which is a multiple of the bandwidth-delay product at the drained RTT. With a deep queue,
/// that lets a single sender fill its link. With a shallow one, it also defends the sender's share against BBR flows. The
/// floor falls as the excess loss grows.
const DEEP_FLOOR: Floor = Floor { bdps: 1.5, falls_from: 0.0, ends_at: 0.06 };
const SHALLOW_FLOOR: Floor = Floor { bdps: 2.5, falls_from: 0.08, ends_at: 0.18 };
/// A sender that joins a full link takes a deep queue for a long path. Above this RTT, loss therefore lowers the floor of a
/// shallow queue in proportion to the RTT.
const DOUBTFUL_RTT: Duration = Duration::from_millis(180);
/// When the floor is computed, the drained RTT counts as at most this multiple of the RTT with an empty queue.
const DRAINED_RTT_FACTOR_MAX: f64 = 1.5;
/// The drained RTT is the lowest one over this many cuts. Delay that remains so long is not due to this sender's queue.
const DRAINING_CUTS: u32 = 4;
/// In each round without a cut, the bound grows by a step that begins at `STEP` and is multiplied by `STEP_GROWTH`.
const STEP: f64 = 0.5 * PACKET_BYTES;
const STEP_GROWTH: f64 = 1.15;
/// While there is no queue, the bound grows in each round by at least this share times the number of rounds without one.
const DRAINED_GROWTH: f64 = 0.05;
/// The bound is removed once it exceeds this multiple of the bandwidth-delay product.
const BOUND_MAX_BDPS: f64 = 3.0;

/// A multiple of the bandwidth-delay product that falls to zero between two levels of excess loss.
struct Floor {
    bdps: f64,
    falls_from: f64,
    ends_at: f64,
}

impl Floor {
    fn at(&self, excess_loss: f64) -> f64 {
        self.bdps * (1.0 - (excess_loss - self.falls_from).max(0.0) / (self.ends_at - self.falls_from))
    }
}

struct Bound {
    bytes: f64,
    cut_at: Mono,
    step: f64,
    drained_rounds: u32,
}

#[derive(Default)]
pub(super) struct Overflow {
    excess_loss: f64,
    /// The same mean without [`ROUND_LOSS_MAX`].
    uncapped_loss: f64,
    last_rtt: Duration,
    steady_rounds: u32,
    bound: Option<Bound>,
    cuts: u32,
    /// The lowest smoothed RTT in the current series of [`DRAINING_CUTS`] cuts, and in the one before.
    drained_rtts: [Duration; 2],
}

impl Overflow {
    pub(crate) fn new(rtt: Duration) -> Self {
        Self { last_rtt: rtt, drained_rtts: [rtt; 2], ..Self::default() }
    }

    /// Returns the most bytes that may be in flight.
    pub(crate) fn bound(&self) -> Option<f64> {
        self.bound.as_ref().map(|bound| bound.bytes)
    }

    pub(crate) fn on_ack_frame(&mut self, queue: &Queue) {
        self.drained_rtts[0] = self.drained_rtts[0].min(queue.rtt());
    }

    /// Adjusts the bound at the end of a round. `rate` and `bdp` are the control loop's estimates.
    pub(crate) fn on_round(&mut self, now: Mono, round: &Round, queue: &Queue, loss: &RandomLoss, rate: f64, bdp: f64) {
        self.measure(now, round, loss);
        // Skip the round after a cut, because its packets were sent before the cut and cannot show its effect.
        if self.bound.as_ref().is_some_and(|bound| round.start <= bound.cut_at) {
            return;
        }
        let (all, drained_rtt) = (round.all(), self.drained_rtts[0].min(self.drained_rtts[1]));
        let expected = loss.get() * all.packets;
        let is_lossy = all.lost > expected + expected.sqrt() + LOSS_THRESH * all.packets;
        let persists = self.excess_loss > PERSISTENT_LOSS
            && (self.steady_rounds >= STEADY_ROUNDS || self.excess_loss > CERTAIN_LOSS);
        let overflows = is_lossy && (self.bound.is_some() || persists);
        let has_queue = queue.is_above(drained_rtt);
        // The stall of a host raises the RTT for a moment, so only a standing queue begins a bound.
        let is_full =
            has_queue && (self.bound.is_some() || queue.is_standing()) && queue.room_share() < FULL_ROOM_SHARE;
        let is_deep = queue.rtt() > queue.empty_rtt().mul_f64(DEEP_RTT_FACTOR).min(DEEP_RTT);
        let doubt = queue.rtt().div_duration_f64(DOUBTFUL_RTT).max(1.0);
        let bdps = if is_deep { DEEP_FLOOR.at(self.excess_loss) } else { SHALLOW_FLOOR.at(doubt * self.uncapped_loss) };
        let least = bdps * rate * drained_rtt.min(queue.empty_rtt().mul_f64(DRAINED_RTT_FACTOR_MAX)).as_secs_f64();
        let in_flight = (round.max_in_flight as f64).min(self.bound().unwrap_or(f64::MAX));
        if overflows && (loss.is_extreme() || (bdps < 0.0 && queue.is_standing())) {
            // Cut even if the RTT does not show a full queue, because a policer that many senders share builds none.
            self.cut(now, queue, BETA_MIN * in_flight);
        } else if overflows && is_full {
            let beta = queue.empty_rtt().div_duration_f64(queue.rtt()).clamp(BETA_MIN, BETA_MAX);
            self.cut(now, queue, (beta * in_flight).max(least));
        } else if let Some(bound) = &mut self.bound {
            bound.step *= STEP_GROWTH;
            bound.drained_rounds = if has_queue { 0 } else { bound.drained_rounds + 1 };
            bound.bytes += bound.step.max(bound.bytes * DRAINED_GROWTH * f64::from(bound.drained_rounds));
            bound.bytes = bound.bytes.max(least);
            let is_free = queue.room_share() > FREE_ROOM_SHARE && self.excess_loss < CERTAIN_LOSS;
            if is_free || bound.bytes > BOUND_MAX_BDPS * bdp {
                self.bound = None;
            }
        }
    }

    fn measure(&mut self, now: Mono, round: &Round, loss: &RandomLoss) {
        let rtt = round.rtt.get().unwrap_or(self.last_rtt);
        let before = std::mem::replace(&mut self.last_rtt, rtt);
        let is_steady = rtt.max(before) < rtt.min(before).mul_f64(STEADY_RTT_FACTOR);
        self.steady_rounds = if is_steady { self.steady_rounds.saturating_add(1) } else { 0 };
        let excess = round.all().loss() - loss.get();
        let weight = (now - round.start).div_duration_f64(MEMORY).clamp(WEIGHT_MIN, WEIGHT_MAX);
        self.excess_loss += (excess.min(ROUND_LOSS_MAX) - self.excess_loss) * weight;
        self.uncapped_loss += (excess - self.uncapped_loss) * weight;
    }

    fn cut(&mut self, now: Mono, queue: &Queue, bytes: f64) {
        if self.cuts == 0 {
            self.drained_rtts = [queue.rtt(), self.drained_rtts[0]];
        }
        self.cuts = (self.cuts + 1) % DRAINING_CUTS;
        self.bound = Some(Bound { bytes: bytes.max(BOUND_MIN), cut_at: now, step: STEP, drained_rounds: 0 });
    }
}
