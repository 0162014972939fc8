//! Gives way to the other traffic that one uplink's counters show, as long as it competes for the path's bottleneck.
//!
//! That is proven if it displaces the path's data. A connection that the path has starved displaces almost nothing, so an
//! episode usually begins as a *trial*, which shows whether the others speed up when they get room.

use super::{
    End, LASTING, Shares,
    samples::{KEPT, SECOND, Sample, Samples},
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The number of samples that describe the present.
const RECENT: usize = 3;
/// Other traffic is a trickle below this rate, or below this share of the path's own.
const TRICKLE_RATE: f64 = 15_000.0;
const TRICKLE_SHARE: f64 = 0.01;
/// The displacement that justifies a trial, that prolongs an episode, and that starts one even after a failed trial.
const DISPLACEMENT_HINT: f64 = 0.62;
const DISPLACEMENT_HOLDS: f64 = 0.7;
const DISPLACEMENT_PROOF: f64 = 0.8;
/// Bursts that take several samples need less, because local ones would be over at once.
const DISPLACEMENT_HINT_OF_BURSTS: f64 = 0.35;
/// The displacement that needs no trial.
const DISPLACEMENT_CERTAIN: f64 = 0.9;
/// The others may be starved if more than this share of this many samples is congested or their loss is steady, and if the path's rate and half of theirs
/// together stay below this multiple of BBR's estimate.
const STARVED_SHARE: f64 = 0.6;
const STARVED_SAMPLES: usize = 15;
const STARVED_FIT: f64 = 1.1;
/// A starved connection shows in more than this share of those samples, whereas a local burst is over at once.
const STARVED_PRESENCE: f64 = 0.3;

/// A trial waits this long for the next burst. Traffic that never pauses gets only this many samples.
const TRIAL: Duration = Duration::from_millis(1500);
const TRIAL_SAMPLES: usize = 6;
/// The others have sped up if they exceed their earlier peak by this factor.
const SPEEDUP: f64 = 1.5;
/// The pause after one failed trial, and after several in a row.
const FIRST_PAUSE: Duration = Duration::from_secs(8);
const LATER_PAUSE: Duration = Duration::from_secs(40);
/// An episode ends this long after the others have last needed their room, and soon after its last proof has expired.
const HOLD: Duration = Duration::from_millis(2500);
const PROOF_LIFETIME: Duration = Duration::from_secs(15);
/// The time in which the path's own queue drains below a new ceiling.
const DRAIN: Duration = Duration::from_millis(300);

/// The others get at most this multiple of their recent peak as room, so that small pages cost a fast line little.
const ROOM_PER_PEAK: f64 = 4.0;
/// The others pause below the first share of their room, use it above the second, and can congest the line above the third.
const ROOM_UNUSED: f64 = 0.05;
const ROOM_USED: f64 = 0.25;
const ROOM_FILLED: f64 = 0.5;
/// The others have a transfer if they keep this share of the line for a second.
const TRANSFER_SHARE: f64 = 0.15;

pub(super) struct Counted {
    end: End,
    episode: Option<Episode>,
    ended_at: Mono,
    failed_trial: Option<FailedTrial>,
}

/// Traffic up to about this peak has not needed any room, and gets no further trial for a while.
struct FailedTrial {
    peak: f64,
    until: Mono,
}

struct Episode {
    end: End,
    began_at: Mono,
    proven_at: Mono,
    until: Mono,
    is_trial: bool,
    /// The peak of the other traffic before it got room.
    peak_before: f64,
    /// The rate of the full line, which is that of the path and the others together.
    capacity: f64,
    ceiling: f64,
}

impl Counted {
    pub(crate) fn new(end: End) -> Self {
        Self { end, episode: None, ended_at: Mono::default(), failed_trial: None }
    }

    pub(crate) fn ceiling(&self) -> Option<f64> {
        self.episode.as_ref().map(|episode| episode.ceiling)
    }

    /// Begins an episode if the others seem to compete. The line is known to carry at least `capacity_min`.
    pub(crate) fn consider(&mut self, now: Mono, samples: &Samples, max_bw: f64, capacity_min: f64) {
        if !self.may_compete(now, samples, max_bw) {
            return;
        }

        let total = |sample: &Sample| sample.total(self.end);
        let capacity = samples.mean(SECOND, total).max(samples.mean(RECENT, total).min(max_bw)).max(capacity_min);
        self.episode = Some(Episode {
            end: self.end,
            began_at: now,
            proven_at: now,
            until: now + TRIAL,
            is_trial: true,
            peak_before: samples.peak(2 * SECOND, |sample| sample.others(self.end)),
            capacity,
            ceiling: capacity,
        });
    }

    fn may_compete(&self, now: Mono, samples: &Samples, max_bw: f64) -> bool {
        let others = |sample: &Sample| sample.others(self.end);
        let trickle = TRICKLE_RATE.max(TRICKLE_SHARE * samples.mean(RECENT, |sample| sample.delivered));
        let fills_line = samples.mean(SECOND, |sample| sample.backlogged) > LASTING
            && samples.count_since(self.ended_at) >= RECENT
            && samples.last(RECENT).any(|sample| sample.is_congested);
        if !fills_line || samples.mean(RECENT, others) <= trickle {
            return false;
        }

        let displacement = samples.displacement(self.end);
        let has_failed =
            |trial: &FailedTrial| now < trial.until && samples.peak(RECENT, others) <= SPEEDUP * trial.peak;
        let is_slow_burst = samples.last(RECENT).all(|sample| others(sample) > trickle)
            && samples.last(KEPT).filter(|sample| others(sample) <= trickle).count() >= SECOND;
        let hint = if is_slow_burst { DISPLACEMENT_HINT_OF_BURSTS } else { DISPLACEMENT_HINT };
        let is_suspected = (displacement > hint && samples.latest().is_congested) || self.may_starve(samples, max_bw);
        displacement > DISPLACEMENT_PROOF || (is_suspected && !self.failed_trial.as_ref().is_some_and(has_failed))
    }

    fn may_starve(&self, samples: &Samples, max_bw: f64) -> bool {
        let others = samples.mean(SECOND, |sample| sample.others(self.end));
        let own = samples.mean(SECOND, |sample| sample.delivered);
        let congested = samples.mean(STARVED_SAMPLES, |sample| f64::from(sample.is_congested));
        let present = samples.mean(STARVED_SAMPLES, |sample| f64::from(sample.others(self.end) > 0.0));
        present > STARVED_PRESENCE
            && (congested > STARVED_SHARE || samples.has_steady_loss(STARVED_SAMPLES))
            && others < own
            && own + others / 2.0 < STARVED_FIT * max_bw
    }

    /// Adjusts or ends the episode, if there is one.
    pub(crate) fn review(&mut self, now: Mono, samples: &Samples, shares: Shares) {
        if let Some(episode) = self.episode.as_mut().filter(|episode| now < episode.until) {
            episode.judge(now, samples);
            episode.adjust(samples, shares);
        }

        if let Some(ended) = self.episode.take_if(|episode| now >= episode.until) {
            let pause = if self.failed_trial.is_some() { LATER_PAUSE } else { FIRST_PAUSE };
            let peak = samples.peak(KEPT, |sample| sample.others(self.end));
            self.failed_trial = ended.is_trial.then_some(FailedTrial { peak, until: now + pause });
            self.ended_at = now;
        }
    }
}

impl Episode {
    /// Prolongs the episode if the others need their room.
    fn judge(&mut self, now: Mono, samples: &Samples) {
        let others = samples.latest().others(self.end);
        let samples_with_room = samples.count_since(self.began_at);
        if samples_with_room == 0 {
            self.peak_before = self.peak_before.max(others);
            self.until = now + TRIAL;
            self.is_trial &= samples.displacement(self.end) < DISPLACEMENT_CERTAIN;
            return;
        }

        let room = self.capacity - self.ceiling;
        let displaces = others > ROOM_USED * room && samples.displacement(self.end) > DISPLACEMENT_HOLDS;
        let fills_room = samples.peak(2, |sample| sample.others(self.end)) > ROOM_FILLED * room
            && samples.shows_congestion(self.began_at + DRAIN);
        let is_proven = displaces || (fills_room && self.is_calm_between_bursts(samples, room));
        if is_proven {
            self.proven_at = now;
        }

        let needs_room = is_proven || self.has_sped_up(samples) || (fills_room && !self.is_trial);
        let never_pauses = samples.last(KEPT).all(|sample| sample.others(self.end) > TRICKLE_RATE);
        if needs_room && now - self.proven_at < PROOF_LIFETIME {
            self.is_trial = false;
            self.until = now + HOLD;
        } else if self.is_trial && never_pauses && samples_with_room >= TRIAL_SAMPLES {
            self.until = now;
        }
    }

    /// Returns whether the others pause, and the line is hardly ever congested then.
    fn is_calm_between_bursts(&self, samples: &Samples, room: f64) -> bool {
        let count = samples.count_since(self.began_at + DRAIN);
        let pauses = || samples.last(count).filter(|sample| sample.others(self.end) < ROOM_UNUSED * room);
        let congested = pauses().filter(|sample| sample.is_congested).count();
        pauses().count() >= (count / 2).max(RECENT + RECENT * congested)
    }

    /// Continuous traffic must stay faster for a while, because it has single peaks by chance.
    fn has_sped_up(&self, samples: &Samples) -> bool {
        let is_continuous = samples.last(SECOND).all(|sample| sample.others(self.end) > 0.0);
        let count = if is_continuous { RECENT } else { 1 };
        samples.last(count).all(|sample| sample.others(self.end) > SPEEDUP * self.peak_before)
    }

    fn adjust(&mut self, samples: &Samples, shares: Shares) {
        // A lower total is the line's rate only while a queue shows that the line is full.
        let total = samples.mean(SECOND, |sample| sample.total(self.end));
        if total > self.capacity || samples.mean(SECOND, |sample| sample.queued) > LASTING {
            self.capacity += (total - self.capacity) / SECOND as f64;
        }

        let is_transfer = samples.last(SECOND).all(|sample| sample.others(self.end) > TRANSFER_SHARE * self.capacity);
        let share = if is_transfer { shares.beside_transfer } else { shares.beside_bursts };
        let room_max = ROOM_PER_PEAK * samples.peak(KEPT, |sample| sample.others(self.end));
        self.ceiling = (share * self.capacity).max(self.capacity - room_max);
    }
}
