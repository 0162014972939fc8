//! Lets a path of the class `background` give way without any counters. Congestion that occurs while the path is well below the
//! line's rate must be somebody else's.

use super::{
    BACKGROUND, LASTING,
    samples::{SECOND, Sample, Samples},
};
use arctic_core::model::{Mono, TrafficClass};
use std::time::Duration;

/// The class takes over a path once it is this many bytes ahead, and keeps it until that lead is gone. The bytes of other classes
/// count several times, so that only light traffic stays below the ceiling.
const LEAD_BYTES: usize = 64 << 10;
const OTHER_CLASS_WEIGHT: usize = 4;
/// BBR first measures a new path for this many samples, after which its queue needs this long to drain.
const MEASURING_SAMPLES: usize = 15;
const MEASURING_DRAIN: Duration = Duration::from_millis(500);

/// Below this share of the line's rate, the path cannot cause congestion by itself.
const HARMLESS_SHARE: f64 = 0.75;
/// A policer builds no queue. It has other users if it drops steadily for this many samples, because a lone
/// sender's first cut would have ended the loss.
const POLICED_SAMPLES: usize = 18;
/// The others have a transfer if this many samples have no calm run of this length, or if congestion returns this soon after an
/// episode.
const TRANSFER_SAMPLES: usize = 14;
const CALM_RUN: usize = 4;
const RECURS_WITHIN: Duration = Duration::from_millis(1200);

/// How long the higher ceiling waits for congestion, and how long congestion then keeps either ceiling in force.
const TRIAL: Duration = Duration::from_millis(1500);
const HOLD: Duration = Duration::from_secs(3);
/// The time in which the path's own queue drains below a new ceiling.
const DRAIN: Duration = Duration::from_millis(200);
/// The line has become slower if an episode finds nobody, or if the path delivers less than this share of its ceiling. Its rate is
/// then multiplied by `SLOWDOWN`.
const DELIVERED_MIN: f64 = 0.7;
const SLOWDOWN: f64 = 0.9;
/// After an episode, the path resumes at this share of the line's rate.
const RESUMED_SHARE: f64 = 0.7;

#[derive(Default)]
pub(in crate::congestion) struct Background {
    lead_bytes: usize,
    leads: bool,
    measured_samples: usize,
    /// The highest rate that the path has delivered for a second.
    capacity: f64,
    episode: Option<Episode>,
    /// When the last episode has ended, if it had found other traffic.
    ended_at: Option<Mono>,
    /// Congestion counts only for the packets that were sent after this time.
    watched_from: Mono,
}

struct Episode {
    began_at: Mono,
    until: Mono,
    is_trial: bool,
    transfer_until: Mono,
    ceiling: f64,
    /// When the ceiling last changed.
    changed_at: Mono,
}

impl Background {
    pub fn on_sent(&mut self, class: TrafficClass, bytes: usize) {
        self.lead_bytes = match class {
            TrafficClass::Background => (self.lead_bytes + bytes).min(LEAD_BYTES),
            TrafficClass::Normal | TrafficClass::Realtime => self.lead_bytes.saturating_sub(OTHER_CLASS_WEIGHT * bytes),
        };
        self.leads = self.lead_bytes == LEAD_BYTES || (self.leads && self.lead_bytes > 0);
    }

    /// Returns whether the path carries little but the class `background`, and knows its line's rate.
    pub fn is_active(&self) -> bool {
        self.leads && self.measured_samples == MEASURING_SAMPLES
    }

    /// Returns the line's rate while the class keeps the path below it.
    pub(super) fn capacity(&self) -> Option<f64> {
        self.is_active().then_some(self.capacity)
    }

    pub fn resumed_rate(&self) -> f64 {
        RESUMED_SHARE * self.capacity
    }

    pub(super) fn ceiling(&self) -> Option<f64> {
        self.episode.as_ref().filter(|_| self.leads).map(|episode| episode.ceiling)
    }

    pub(super) fn on_sample(&mut self, now: Mono, samples: &Samples) {
        self.capacity = self.capacity.max(samples.mean(SECOND, |sample| sample.delivered));
        if !self.is_active() {
            let is_measured = samples.latest().backlogged > 0.5;
            self.measured_samples = (self.measured_samples + usize::from(is_measured)).min(MEASURING_SAMPLES);
            self.watched_from = now + MEASURING_DRAIN;
            return;
        }

        if let Some(ended) = self.episode.take_if(|episode| now >= episode.until) {
            self.capacity *= if ended.is_trial { SLOWDOWN } else { 1.0 };
            self.watched_from = now;
            self.ended_at = (!ended.is_trial).then_some(now);
        }
        if self.episode.is_none() && self.has_company(samples) {
            self.episode = Some(Episode::new(now, self.ended_at.is_some_and(|at| now - at < RECURS_WITHIN)));
        }
        if let Some(episode) = &mut self.episode {
            self.capacity *= if episode.is_out_of_reach(now, samples) { SLOWDOWN } else { 1.0 };
            episode.review(now, samples, self.capacity);
        }
    }

    fn has_company(&self, samples: &Samples) -> bool {
        let is_harmless = samples.mean(2, |sample| sample.delivered) < HARMLESS_SHARE * self.capacity;
        let is_policed = samples.count_since(self.watched_from) >= POLICED_SAMPLES
            && samples.peak(POLICED_SAMPLES, |sample| sample.queued) == 0.0
            && samples.has_steady_loss(POLICED_SAMPLES);
        samples.shows_congestion(self.watched_from) && (is_harmless || is_policed)
    }
}

impl Episode {
    fn new(now: Mono, is_transfer: bool) -> Self {
        let transfer_until = if is_transfer { now + HOLD } else { now };
        Self {
            began_at: now,
            until: transfer_until + TRIAL,
            is_trial: true,
            transfer_until,
            ceiling: 0.0,
            changed_at: now,
        }
    }

    fn is_out_of_reach(&self, now: Mono, samples: &Samples) -> bool {
        // A transfer's long queue holds the path back too, although the line is as fast as before.
        let is_behind_transfer = now < self.transfer_until && samples.peak(SECOND, |sample| sample.queued) > 0.0;
        !is_behind_transfer
            && samples.count_since(self.changed_at) >= SECOND
            && samples.mean(SECOND, |sample| sample.backlogged) > LASTING
            && samples.mean(SECOND, |sample| sample.delivered) < DELIVERED_MIN * self.ceiling
    }

    fn review(&mut self, now: Mono, samples: &Samples, capacity: f64) {
        let drained_at = self.began_at + DRAIN;
        if samples.shows_congestion(drained_at) {
            self.is_trial = false;
            self.until = self.until.max(now + HOLD);
        }

        let is_congested = |sample: &Sample| sample.is_congested && sample.sent_from >= drained_at;
        let is_never_calm =
            (CALM_RUN..=TRANSFER_SAMPLES).all(|end| samples.last(end).skip(end - CALM_RUN).any(is_congested));
        if is_never_calm
            || (samples.count_since(drained_at) >= POLICED_SAMPLES && samples.has_steady_loss(POLICED_SAMPLES))
        {
            self.transfer_until = now + HOLD;
            self.until = self.transfer_until + TRIAL;
        }

        let share = if now < self.transfer_until { BACKGROUND.beside_transfer } else { BACKGROUND.beside_bursts };
        if std::mem::replace(&mut self.ceiling, share * capacity) != self.ceiling {
            self.changed_at = now;
        }
    }
}
