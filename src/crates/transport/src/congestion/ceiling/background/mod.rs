//! Lets a path of the class `background` give way without any counters. Congestion that occurs while the path is well below the
//! line's rate must be somebody else's.

mod episode;

use super::samples::{SECOND, Samples};
use arctic_core::model::{Mono, TrafficClass};
use episode::{Episode, POLICED_SAMPLES};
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
/// Below this share it can, but not in this many of the last samples.
const SQUEEZED_SHARE: f64 = 0.88;
const SQUEEZED_SAMPLES: usize = 6;
const WATCHED_SAMPLES: usize = 15;
/// After an episode, the path resumes at this share of the line's rate, which is also that of a probe.
const RESUMED_SHARE: f64 = 0.85;

#[derive(Default)]
pub(in crate::congestion) struct Background {
    lead_bytes: usize,
    leads: bool,
    measured_samples: usize,
    /// The highest rate that the path has delivered for a second, unless an episode has found the line slower since.
    capacity: f64,
    episode: Option<Episode>,
    /// Congestion counts only for the packets that were sent after this time.
    watched_from: Mono,
}

impl Background {
    pub(crate) fn on_sent(&mut self, class: TrafficClass, bytes: usize) {
        self.lead_bytes = match class {
            TrafficClass::Background => (self.lead_bytes + bytes).min(LEAD_BYTES),
            TrafficClass::Normal | TrafficClass::Realtime => self.lead_bytes.saturating_sub(OTHER_CLASS_WEIGHT * bytes),
        };
        self.leads = self.lead_bytes == LEAD_BYTES || (self.leads && self.lead_bytes > 0);
    }

    /// Returns whether the path carries little but the class `background`, and knows its line's rate.
    pub(crate) fn is_active(&self) -> bool {
        self.leads && self.measured_samples == MEASURING_SAMPLES
    }

    /// Returns the line's rate while the class keeps the path below it.
    pub(super) fn capacity(&self) -> Option<f64> {
        self.is_active().then_some(self.capacity)
    }

    pub(crate) fn resumed_rate(&self) -> f64 {
        RESUMED_SHARE * self.capacity
    }

    pub(super) fn ceiling(&self) -> Option<f64> {
        self.episode.as_ref().filter(|_| self.leads).map(|episode| episode.ceiling)
    }

    pub(super) fn on_sample(&mut self, now: Mono, samples: &Samples, is_counted: bool) {
        self.capacity = self.capacity.max(samples.mean(SECOND, |sample| sample.delivered));
        if !self.is_active() {
            let is_measured = samples.latest().backlogged > 0.5;
            self.measured_samples = (self.measured_samples + usize::from(is_measured)).min(MEASURING_SAMPLES);
            self.watched_from = now + MEASURING_DRAIN;
            return;
        }

        if let Some(ended) = self.episode.take_if(|episode| episode.is_over(now)) {
            self.capacity = ended.final_capacity();
            self.watched_from = now;
        }
        if self.episode.is_none() && self.has_company(samples) {
            self.episode = Some(Episode::new(now, samples, self.capacity));
        }
        if let Some(episode) = &mut self.episode {
            episode.review(now, samples, is_counted);
            self.capacity = episode.capacity;
        }
    }

    fn has_company(&self, samples: &Samples) -> bool {
        let watched = samples.count_since(self.watched_from);
        let is_harmless = samples.mean(2, |sample| sample.delivered) < HARMLESS_SHARE * self.capacity;
        let is_policed = watched >= POLICED_SAMPLES
            && samples.peak(POLICED_SAMPLES, |sample| sample.queued) == 0.0
            && samples.has_steady_loss(POLICED_SAMPLES);

        let congested = || samples.last(watched.min(WATCHED_SAMPLES)).filter(|sample| sample.is_full());
        let excess: f64 = congested().map(|sample| sample.delivered - SQUEEZED_SHARE * self.capacity).sum();
        let is_squeezed = congested().count() >= SQUEEZED_SAMPLES && excess < 0.0;

        samples.shows_full_line(self.watched_from) && (is_harmless || is_policed || is_squeezed)
    }
}
