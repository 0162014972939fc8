//! The jitter, the random loss and the queue's size, which are the path's own. The control loops' own estimates will not do, because
//! they adapt to other traffic within a second, and so hide it.

use super::samples::Sample;
use crate::congestion::random_loss::Tally;
use std::{collections::VecDeque, ops::Range};

/// The seconds over which the tolerated delay is averaged, without a ceiling and with one.
const TOLERANCE_MEMORY: f64 = 1.0;
const TOLERANCE_MEMORY_IN_COMPANY: f64 = 30.0;
/// The factor by which the tolerance may exceed its average.
const TOLERANCE_MARGIN: f64 = 1.1;
/// A sample's loss is random if this many samples on either side are calm, because congestion comes in spells.
const CALM_SAMPLES: usize = 2;
/// The weight of a sample below a ceiling, whose loss may still be the others' doing.
const WEIGHT_IN_COMPANY: f64 = 0.5;
/// The estimate begins high, so that a lossy path does not look congested.
const ASSUMED: Tally = Tally { packets: 10.0, lost: 1.0 };
const REMEMBERED_PACKETS: f64 = 10_000.0;
/// Without calm samples, the estimate returns to `ASSUMED` with this time constant, because the path may have become lossier.
const REMEMBERED_SAMPLES: f64 = 600.0;
/// The standard deviations by which chance may raise the number of losses.
const CHANCE_DEVIATIONS: f64 = 3.0;
/// The estimate is too high if the losses stay this many standard deviations below it.
const OVERESTIMATE_DEVIATIONS: f64 = 4.0;

/// A queue that overflows at so many seconds hardly ever exceeds the tolerance. It is in use above this share of its size.
const SHORT_QUEUE: Range<f64> = 0.002..0.025;
const SHORT_QUEUE_USED: f64 = 0.3;
/// The weights of a higher and a lower delay in the queue's size. A sample's mean understates a brief overflow.
const SIZE_RISES: f64 = 0.5;
const SIZE_FALLS: f64 = 0.03;
/// Jitter raises a sample's mean delay by at most half of the tolerance, less this many seconds.
const MEAN_JITTER_OFFSET: f64 = 0.0015;

#[derive(Default)]
pub(super) struct Baseline {
    tolerance: Option<f64>,
    calm: Tally,
    /// The queueing delay at which the path loses packets.
    queue_size: f64,
}

impl Baseline {
    /// Records the delay that the present noise explains, `passed` seconds after the last call. Returns how much of it is usual.
    pub(crate) fn limit_tolerance(&mut self, tolerance: f64, passed: f64, has_ceiling: bool) -> f64 {
        let memory = if has_ceiling { TOLERANCE_MEMORY_IN_COMPANY } else { TOLERANCE_MEMORY };
        let usual = self.tolerance.get_or_insert(tolerance);
        *usual += (tolerance - *usual) * (passed / memory).min(1.0);
        tolerance.min(TOLERANCE_MARGIN * *usual)
    }

    pub(crate) fn learn_queue_size(&mut self, sample: &Sample) {
        if self.is_exceeded(sample.tally) {
            let weight = if sample.queue > self.queue_size { SIZE_RISES } else { SIZE_FALLS };
            self.queue_size += weight * (sample.queue - self.queue_size);
        }
    }

    /// Returns the mean delay above which the queue is in use, if it is short but can be told from the jitter.
    pub(crate) fn short_queue_threshold(&self) -> Option<f64> {
        let jitter = self.tolerance? / 2.0 - MEAN_JITTER_OFFSET;
        let is_short = SHORT_QUEUE.contains(&self.queue_size) && self.queue_size > jitter;
        is_short.then_some(jitter.max(SHORT_QUEUE_USED * self.queue_size))
    }

    /// Updates the random loss after a sample has been added to the front.
    pub(crate) fn learn_loss(&mut self, samples: &VecDeque<Sample>, has_ceiling: bool) {
        self.correct_overestimate(samples);

        let is_calm = |sample: &Sample| sample.tally.lost <= self.most_while_calm(sample.tally);
        if !(0..=2 * CALM_SAMPLES).all(|at| at == CALM_SAMPLES || samples.get(at).is_some_and(is_calm)) {
            return self.fade(1.0 / REMEMBERED_SAMPLES);
        }

        // A short page can hide in one sample.
        let tally = samples[CALM_SAMPLES].tally;
        let lost = tally.lost.clamp(0.0, self.most_by_chance(tally));
        let weight = if has_ceiling { WEIGHT_IN_COMPANY } else { 1.0 };
        self.fade(weight * tally.packets / REMEMBERED_PACKETS);
        self.calm.add(Tally { packets: weight * tally.packets, lost: weight * lost });
    }

    /// Starts afresh from the latest samples if they have lost far too little. Random loss never pauses, so the estimate must have
    /// included congestion, such as that of BBR's start at a policer.
    fn correct_overestimate(&mut self, samples: &VecDeque<Sample>) {
        let mut latest = Tally::default();
        for sample in samples {
            latest.add(sample.tally);
            let lost = latest.lost.max(0.0);
            // The square root of a random count has a standard deviation of one half.
            if self.expected(latest).sqrt() > (lost + 0.5).sqrt() + OVERESTIMATE_DEVIATIONS / 2.0 {
                self.calm = Tally { lost: lost + lost.sqrt() + 1.0, ..latest };
            }
        }
    }

    fn fade(&mut self, share: f64) {
        self.calm.packets /= 1.0 + share;
        self.calm.lost /= 1.0 + share;
    }

    /// Returns the number of random losses that so many packets usually have.
    pub(crate) fn expected(&self, tally: Tally) -> f64 {
        tally.packets * (self.calm.lost + ASSUMED.lost) / (self.calm.packets + ASSUMED.packets)
    }

    /// This allows for about one standard deviation. Otherwise an estimate that is too low would find no calm samples to correct it.
    fn most_while_calm(&self, tally: Tally) -> f64 {
        let expected = self.expected(tally);
        (expected + (expected - 0.5).max(0.0).sqrt()).round()
    }

    fn most_by_chance(&self, tally: Tally) -> f64 {
        let expected = self.expected(tally);
        expected + CHANCE_DEVIATIONS * (expected + 0.5).sqrt()
    }

    pub(crate) fn is_exceeded(&self, tally: Tally) -> bool {
        tally.lost > self.most_by_chance(tally)
    }
}
