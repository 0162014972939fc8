//! The jitter and the random loss that a path has without other traffic. The control loops' own estimates will not do, because
//! they adapt to that traffic within a second, and so hide it.

use super::samples::Sample;
use crate::congestion::random_loss::Tally;
use std::collections::VecDeque;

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

#[derive(Default)]
pub(super) struct Baseline {
    tolerance: Option<f64>,
    calm: Tally,
}

impl Baseline {
    /// Records the delay that the present noise explains, `passed` seconds after the last call. Returns how much of it is usual.
    pub fn limit_tolerance(&mut self, tolerance: f64, passed: f64, has_ceiling: bool) -> f64 {
        let memory = if has_ceiling { TOLERANCE_MEMORY_IN_COMPANY } else { TOLERANCE_MEMORY };
        let usual = self.tolerance.get_or_insert(tolerance);
        *usual += (tolerance - *usual) * (passed / memory).min(1.0);
        tolerance.min(TOLERANCE_MARGIN * *usual)
    }

    /// Updates the random loss after a sample has been added to the front.
    pub fn learn_loss(&mut self, samples: &VecDeque<Sample>, has_ceiling: bool) {
        let is_calm = |sample: &Sample| sample.tally.lost <= self.expected(sample.tally).round();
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

    fn fade(&mut self, share: f64) {
        self.calm.packets /= 1.0 + share;
        self.calm.lost /= 1.0 + share;
    }

    /// Returns the number of random losses that so many packets usually have.
    pub fn expected(&self, tally: Tally) -> f64 {
        tally.packets * (self.calm.lost + ASSUMED.lost) / (self.calm.packets + ASSUMED.packets)
    }

    fn most_by_chance(&self, tally: Tally) -> f64 {
        let expected = self.expected(tally);
        expected + CHANCE_DEVIATIONS * (expected + 0.5).sqrt()
    }

    pub fn is_exceeded(&self, tally: Tally) -> bool {
        tally.lost > self.most_by_chance(tally)
    }
}
