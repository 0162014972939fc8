//! Tells random loss from the loss that congestion causes.
//!
//! Random loss hits every packet alike, whereas a full queue or a policer drops packets only while the sender is too
//! fast. The random loss can therefore be no higher than the loss of the packets that were sent well below the path's
//! rate. That is the *background* loss.
//!
//! A queue that other senders keep full drops those packets too. Background loss therefore counts as random only as far
//! as it also occurs while the queue has room.

use super::round::Round;
use arctic_core::model::Mono;

/// A higher loss than this is taken for an outage or for congestion, whatever the sending rate was.
const RANDOM_LOSS_MAX: f64 = 0.45;
/// While there is a standing queue, a loss that exceeds the proven random loss by this much is not taken for random either.
const QUEUED_LOSS_MAX: f64 = 0.22;
/// The fewest packets from which the loss is judged against the two limits above.
const EXTREME_FROM: f64 = 48.0;
/// If the RTT shows neither a queue nor room in one, the path may have a policer, or a queue that has always been full. The
/// background loss then counts as random up to this value.
const UNPROVEN_LOSS: f64 = 0.02;
/// With a standing queue, loss up to this share counts as random without proof. Jitter can look like a queue, and sending faster
/// to make up for so little loss cannot cause congestion.
const NEGLIGIBLE_LOSS: f64 = 0.01;
/// The weight that older packets keep in each cycle of the controller, once there are `FADE_FROM` of them.
const FADE: f64 = 0.75;
const FADE_FROM: f64 = 128.0;
/// The most packets that are remembered, which matters to a sender that never fills the path.
const REMEMBERED_MAX: f64 = 16_384.0;
/// The number of packets after which the estimate is good enough to size parity.
const KNOWN_FROM: f64 = 256.0;
/// Parity stops if the sender causes the loss of this share of its packets, and of at least this many.
const CONGESTED_LOSS: f64 = 0.04;
const CONGESTED_PACKETS: f64 = 10.0;
/// The number of delivered packets that are assumed before any is counted.
const ASSUMED_PACKETS: f64 = 10.0;

/// The standard deviations by which chance may raise the number of lost packets. Bursts of loss call for several.
const CHANCE_DEVIATIONS: f64 = 4.0;
/// A round is lossy if it loses this share of its packets in addition to the background loss.
const LOSS_THRESH: f64 = 0.08;

/// A number of packets, and how many of them were lost.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub packets: f64,
    pub lost: f64,
}

impl Tally {
    pub(crate) fn loss(self) -> f64 {
        self.lost.max(0.0) / self.packets.max(1.0)
    }

    pub(crate) fn add(&mut self, other: Tally) {
        self.packets += other.packets;
        self.lost += other.lost;
    }

    fn fade_from(&mut self, packets: f64) {
        if self.packets > packets {
            *self = Tally { packets: self.packets * FADE, lost: self.lost * FADE };
        }
    }
}

#[derive(Default)]
pub(super) struct RandomLoss {
    all: Tally,
    below_rate: Tally,
    with_room: Tally,
    background: f64,
    estimate: f64,
    has_standing_queue: bool,
    /// The number of packets since the session began.
    counted: f64,
}

impl RandomLoss {
    pub(crate) fn get(&self) -> f64 {
        self.estimate
    }

    /// Returns the loss that may be random, although the RTT has not proved it.
    pub(crate) fn at_most(&self) -> f64 {
        if self.has_standing_queue || self.is_extreme() { self.estimate } else { self.background }
    }

    /// Returns the loss against which parity should protect, or `None` while too few packets have been counted. It is
    /// zero while congestion causes much loss, because parity would then only displace data.
    pub(crate) fn for_parity(&self) -> Option<f64> {
        // Include unproven loss, because a sender of short messages never builds a queue and so cannot prove its loss random.
        let loss = self.at_most();
        if self.all.lost >= CONGESTED_PACKETS && self.all.loss() > loss + CONGESTED_LOSS {
            return Some(0.0);
        }
        (self.counted >= KNOWN_FROM).then_some(loss)
    }

    /// Adds the packets of one round: those that were sent well below the path's rate, and the others.
    pub(crate) fn on_round(&mut self, below_rate: Tally, at_rate: Tally) {
        self.all.add(below_rate);
        self.all.add(at_rate);
        self.counted += below_rate.packets + at_rate.packets;
        if below_rate.loss() <= RANDOM_LOSS_MAX || below_rate.packets < ASSUMED_PACKETS {
            self.below_rate.add(below_rate);
        }
        self.fade_from(REMEMBERED_MAX);
        // Few packets are sent below the path's rate, so their loss plus one standard deviation is only an upper bound. The
        // loss of all packets is more exact whenever the sender causes none of it.
        let lost = self.below_rate.lost.max(0.0);
        let bound = (lost + lost.sqrt() + 0.5) / (self.below_rate.packets + ASSUMED_PACKETS);
        self.background = self.all.loss().min(bound).min(RANDOM_LOSS_MAX);
    }

    /// Adds those packets of a round for which the queue had room, and decides how much of the loss is random.
    pub(crate) fn on_queue(&mut self, with_room: Tally, is_standing: bool) {
        self.with_room.add(with_room);
        let unproven = if is_standing { NEGLIGIBLE_LOSS } else { UNPROVEN_LOSS };
        self.estimate = if self.is_extreme() { 0.0 } else { self.background.min(self.proven().max(unproven)) };
        self.has_standing_queue = is_standing;
    }

    fn proven(&self) -> f64 {
        let lost = self.with_room.lost.max(0.0);
        (lost + lost.sqrt()) / (self.with_room.packets + 2.0 * ASSUMED_PACKETS)
    }

    /// Returns whether the loss is too high to be random.
    pub(crate) fn is_extreme(&self) -> bool {
        let most = if self.has_standing_queue {
            RANDOM_LOSS_MAX.min(self.proven() + QUEUED_LOSS_MAX)
        } else {
            RANDOM_LOSS_MAX
        };
        self.all.packets >= EXTREME_FROM && self.all.loss() > most
    }

    pub(crate) fn on_cycle(&mut self) {
        self.fade_from(FADE_FROM);
    }

    fn fade_from(&mut self, packets: f64) {
        self.all.fade_from(packets);
        self.with_room.fade_from(packets);
        self.below_rate.fade_from(packets);
    }

    /// Returns whether the loss of `tally` exceeds the background loss by `threshold`, and by more than chance explains.
    pub(crate) fn is_exceeded(&self, tally: Tally, threshold: f64) -> bool {
        let expected = self.background * tally.packets;
        tally.lost > expected + threshold * tally.packets + CHANCE_DEVIATIONS * (expected + 1.0).sqrt()
    }
}

/// Watches for consecutive rounds that lose more than the background loss explains.
pub(super) struct ExcessLoss {
    /// When the sender last slowed down. Rounds that began before then hold packets that were sent at the old rate.
    since: Mono,
    lossy: Tally,
    lossy_rounds: u32,
}

impl ExcessLoss {
    pub(crate) fn new(now: Mono) -> Self {
        Self { since: now, lossy: Tally::default(), lossy_rounds: 0 }
    }

    /// Records a round. Returns the number of consecutive lossy rounds up to it, or zero if chance could explain their loss.
    pub(crate) fn on_round(&mut self, round: &Round, random_loss: &RandomLoss) -> u32 {
        if round.start > self.since && round.at_rate.loss() > random_loss.background + LOSS_THRESH {
            self.lossy.add(round.at_rate);
            self.lossy_rounds += 1;
        } else {
            *self = Self::new(self.since);
        }
        if random_loss.is_exceeded(self.lossy, LOSS_THRESH) { self.lossy_rounds } else { 0 }
    }
}
