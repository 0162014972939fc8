//! Decides when a path tries another port: soon after it has become worse, and otherwise less and less often.

use super::{is_shorter, meter::Reading};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The number of busy intervals in a row that describe the present flow.
const READINGS: usize = 3;
/// Fewer packets than this are neither a transfer nor a call.
const BUSY_PACKETS_PER_SECOND: f64 = 10.0;
/// A rate that has grown by this factor in the last interval is still on its way up, so any port would seem to help.
const GROWING: f64 = 1.2;
/// Below this share of the earlier rate it is on its way down, and no port could match the baseline.
const FALLING: f64 = 0.5;
/// A full path has become worse below this share of its best rate.
const SLOW_SHARE: f64 = 0.75;

/// Each trial that does not help multiplies the pause before the next one by this factor, up to `PAUSE_MAX`.
const BACKOFF: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The first pause once a path has become worse, and the first pause otherwise.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
const ROUTINE_PAUSE: Duration = Duration::from_secs(9);
/// The least time between two occasions on which a worse path cuts the pause short. It backs off too, because the rate of a
/// mobile link falls all the time.
const RESTART_PAUSE: Duration = Duration::from_secs(10);

/// What a fresh flow is compared with.
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    /// The highest recent rate, if the path was full.
    pub full_rate: Option<f64>,
    /// The highest recent share of lost packets.
    pub loss: f64,
}

pub(super) struct Schedule {
    recent: VecDeque<Reading>,
    /// The best rate and the shortest RTT since the pause was last cut short.
    best_rate: f64,
    shortest: Duration,
    /// Whether the trials are due to a path that has become worse, and none has helped yet.
    has_worsened: bool,

    trial_at: Mono,
    pause: Duration,
    restart_at: Mono,
    restart_pause: Duration,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            recent: VecDeque::with_capacity(READINGS + 1),
            best_rate: 0.0,
            shortest: PAUSE_MAX,
            has_worsened: false,
            trial_at: Mono::default(),
            pause: ROUTINE_PAUSE,
            restart_at: Mono::default(),
            restart_pause: RESTART_PAUSE,
        }
    }
}

impl Schedule {
    /// Records an interval on the present flow, and returns whether a trial should begin now.
    pub(crate) fn is_due(&mut self, now: Mono, reading: Reading, min_round_trip: Duration) -> bool {
        if reading.packets_per_second < BUSY_PACKETS_PER_SECOND && !reading.is_full {
            self.on_pause();
            return false;
        }
        let earlier_rate = self.highest(|earlier| earlier.bytes_per_second);
        self.recent.push_front(reading);
        self.recent.truncate(READINGS);
        let Some(baseline) = self.baseline() else { return false };

        let is_slower = baseline.full_rate.is_some_and(|rate| rate < SLOW_SHARE * self.best_rate);
        // A full path's own queue lengthens even its minimum RTT.
        let is_longer = baseline.full_rate.is_none() && is_shorter(self.shortest, min_round_trip);
        if (is_slower || is_longer) && self.restart_at <= now {
            self.restart(now);
        }

        // The burst that a policer allows after a pause must not count as the path's best rate.
        let sustained = self.recent.iter().map(|recent| recent.bytes_per_second).fold(f64::MAX, f64::min);
        self.best_rate = self.best_rate.max(sustained);
        self.shortest = self.shortest.min(min_round_trip);

        let is_falling = !self.has_worsened && reading.is_full && reading.bytes_per_second < FALLING * earlier_rate;
        self.trial_at <= now && reading.bytes_per_second <= GROWING * earlier_rate && !is_falling
    }

    fn restart(&mut self, now: Mono) {
        *self = Self {
            recent: std::mem::take(&mut self.recent),
            has_worsened: true,
            pause: URGENT_PAUSE,
            restart_at: now + self.restart_pause,
            restart_pause: (BACKOFF * self.restart_pause).min(PAUSE_MAX),
            ..Self::default()
        };
    }

    fn highest(&self, figure: fn(&Reading) -> f64) -> f64 {
        self.recent.iter().map(figure).fold(0.0, f64::max)
    }

    pub(crate) fn baseline(&self) -> Option<Baseline> {
        let was_full = self.recent.iter().any(|reading| reading.is_full);
        (self.recent.len() == READINGS).then(|| Baseline {
            full_rate: was_full.then(|| self.highest(|reading| reading.bytes_per_second)),
            loss: self.highest(|reading| reading.loss),
        })
    }

    pub(crate) fn has_worsened(&self) -> bool {
        self.has_worsened
    }

    /// Forgets the recent intervals, because the traffic has paused.
    pub(crate) fn on_pause(&mut self) {
        self.recent.clear();
    }

    pub(crate) fn on_failure(&mut self, now: Mono) {
        self.trial_at = now + self.pause;
        self.pause = (BACKOFF * self.pause).min(PAUSE_MAX);
        self.has_worsened &= self.pause < PAUSE_MAX;
    }

    pub(crate) fn on_success(&mut self, now: Mono) {
        *self = Self {
            trial_at: now + BACKOFF * ROUTINE_PAUSE,
            pause: BACKOFF * BACKOFF * ROUTINE_PAUSE,
            restart_pause: (self.restart_pause / BACKOFF).max(RESTART_PAUSE),
            ..Self::default()
        };
    }
}
