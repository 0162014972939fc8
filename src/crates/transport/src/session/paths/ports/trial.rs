//! Compares the fresh flow on which a path is sending with the flow that it has left.

use super::{Alarm, meter::Reading, schedule::Baseline};
use arctic_core::model::{Mono, Path};
use std::time::Duration;

/// A flow is faster if it exceeds the baseline by this factor for `PROOF_INTERVALS` in a row. That outlasts the burst which
/// a policer allows each new flow.
const FASTER: f64 = 1.25;
const PROOF_INTERVALS: u32 = 3;
/// One full interval below this share of the baseline ends the trial.
const SLOWER: f64 = 0.7;
/// So does an interval of a call that loses this much more of its packets.
const ADDED_LOSS_MAX: f64 = 0.05;
/// A narrow flow is left before the first interval ends, if it has delivered less than `COLLAPSED` of the baseline after
/// `GLANCE_RTTS`. The first of those RTTs still has the acknowledgements of the old flow.
const COLLAPSED: f64 = 0.5;
const GLANCE_RTTS: u32 = 4;
const GLANCE_MIN: Duration = Duration::from_millis(250);
/// A download inside the IP tunnel may need this long to fill a faster flow, because it has its own congestion control.
const INTERVALS_MAX: u32 = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Faster,
    Shorter,
    NoBetter,
}

pub(super) struct Trial {
    pub original: Path,
    pub candidate: Path,
    baseline: Baseline,
    /// Whether the candidate's challenges have shown a shorter RTT.
    is_shorter: bool,
    /// When the first few RTTs have passed, unless they have been judged.
    pub glance_at: Option<Mono>,
    intervals: u32,
    /// The latest intervals in a row that were faster, and all those in which the flow was full without being faster.
    faster: u32,
    alike: u32,
}

impl Trial {
    /// Returns `None` if the candidate cannot win, because it is not shorter and there is no transfer to measure it with.
    pub(crate) fn new(original: Path, candidate: Path, baseline: Baseline, is_shorter: bool) -> Option<Self> {
        let trial =
            Self { original, candidate, baseline, is_shorter, glance_at: None, intervals: 0, faster: 0, alike: 0 };
        (is_shorter || baseline.full_rate.is_some()).then_some(trial)
    }

    pub(crate) fn plan_glance(&mut self, alarm: &mut Alarm, round_trip: Duration) {
        let glance = GLANCE_MIN.max(GLANCE_RTTS * round_trip);
        self.glance_at = Some(alarm.now + glance);
        alarm.ring_in(glance);
    }

    pub(crate) fn has_collapsed(&self, bytes_per_second: f64) -> bool {
        self.baseline.full_rate.is_some_and(|old_rate| bytes_per_second < COLLAPSED * old_rate)
    }

    /// Records an interval on the candidate, and returns the verdict once there is one.
    pub(crate) fn judge(&mut self, reading: Reading) -> Option<Verdict> {
        self.intervals += 1;
        let Some(old_rate) = self.baseline.full_rate else {
            let is_lossy = reading.loss > self.baseline.loss + ADDED_LOSS_MAX;
            return if is_lossy { Some(Verdict::NoBetter) } else { self.verdict_on_delay() };
        };

        let gain = reading.bytes_per_second / old_rate;
        self.faster = if gain >= FASTER { self.faster + 1 } else { 0 };
        self.alike += u32::from(gain < FASTER && reading.is_full);
        if self.faster >= PROOF_INTERVALS {
            return Some(Verdict::Faster);
        }
        if reading.is_full && gain < SLOWER {
            return Some(Verdict::NoBetter);
        }

        let is_over = self.alike >= PROOF_INTERVALS || self.intervals >= INTERVALS_MAX;
        self.verdict_on_delay().or(is_over.then_some(Verdict::NoBetter))
    }

    fn verdict_on_delay(&self) -> Option<Verdict> {
        (self.is_shorter && self.intervals >= PROOF_INTERVALS).then_some(Verdict::Shorter)
    }
}
