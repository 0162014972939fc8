//! Finds out whether a path that responds is still too poor to rely on.

use super::{Alarm, Context, Paths, health::TAKE_OVER_AFTER};
use crate::multiplexer::{Figures, Multiplexer};
use arctic_core::model::{Degradation, Mono};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A verdict on loss or rate is dropped after this long without a sample that supports it.
const EVIDENCE_LASTS: Duration = Duration::from_secs(60);

/// The share of lost packets above which a path is lossy.
const LOSS_MAX: f64 = 0.1;
/// The packets that are lost beyond `LOSS_MAX` add up to a score. One sample moves it by at most this much, so that no
/// single burst decides.
const SCORE_STEP: f64 = 3.0;
/// A path is lossy from this score on, until the score is back at zero.
const SCORE_LOSSY: f64 = 10.0;

/// A full path is throttled below a tenth of its best rate, within these bounds in bytes per second.
const THROTTLED_BELOW: (f64, f64) = (32_000.0, 125_000.0);
/// How long a path must be full for its rate to count, beyond eight RTTs for the sender to speed up.
const FULL_FOR: Duration = Duration::from_secs(2);

/// How long a path must work after a failure before it is trusted again. Each further failure triples the time.
const HOLD_DOWN: Duration = Duration::from_secs(3);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(120);
/// Failures are forgotten once a path has been trusted for this long.
const FORGIVEN_AFTER: Duration = Duration::from_secs(20);
/// A path's failure counts against it only if another path has worked for this long, which shows that the peer itself is up.
const WITNESS_AGE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Quality {
    pub verdict: Option<Degradation>,
    /// Whether data was left waiting when the multiplexer last stopped sending.
    pub is_full: bool,
    failures: u32,
    is_failure_counted: bool,
    sample: Option<(Mono, Figures)>,
    loss_score: f64,
    lossy_at: Option<Mono>,
    /// Since when the path has been full, and how many bytes it had delivered by then.
    full_since: Option<(Mono, u64)>,
    best_rate: f64,
    throttled_at: Option<Mono>,
}

impl Quality {
    pub(crate) fn hold_down(&self) -> Duration {
        self.failures
            .checked_sub(1)
            .map_or(Duration::ZERO, |more| (HOLD_DOWN * 3u32.pow(more.min(4))).min(HOLD_DOWN_MAX))
    }

    fn take_sample(&mut self, now: Mono, figures: Figures) {
        if self.sample.is_some_and(|(at, _)| now - at < SAMPLE_INTERVAL) {
            return;
        }
        let Some((at, before)) = self.sample.replace((now, figures)) else { return };
        self.judge_loss(now, &before, &figures);
        let rate_since =
            |(at, bytes): (Mono, u64)| figures.delivered_bytes.saturating_sub(bytes) as f64 / (now - at).as_secs_f64();
        let limit = (self.best_rate / 10.0).clamp(THROTTLED_BELOW.0, THROTTLED_BELOW.1);
        if rate_since((at, before.delivered_bytes)) > 2.0 * limit {
            self.throttled_at = None;
        }
        if let Some(start) = self.full_since.take_if(|(since, _)| now - *since >= FULL_FOR + 8 * figures.min_round_trip)
        {
            self.best_rate = self.best_rate.max(rate_since(start));
            self.throttled_at = (rate_since(start) < limit).then_some(now).or(self.throttled_at);
        }
        self.full_since = figures.is_full.then(|| self.full_since.unwrap_or((now, figures.delivered_bytes)));
    }

    fn judge_loss(&mut self, now: Mono, before: &Figures, after: &Figures) {
        let settled = after.counts.settled.saturating_sub(before.counts.settled) as f64;
        let mut lost = after.counts.lost.saturating_sub(before.counts.lost) as f64;
        // On a full path, count only random loss, because the loss from overflowing the queue is the sender's doing.
        if before.is_full || after.is_full {
            lost = lost.min(settled * after.random_loss.unwrap_or(0.0));
        }
        let excess = (lost - LOSS_MAX * settled).clamp(-SCORE_STEP, SCORE_STEP);
        self.loss_score = (self.loss_score + excess).clamp(0.0, SCORE_LOSSY);
        if self.loss_score >= SCORE_LOSSY && excess > 0.0 {
            self.lossy_at = Some(now);
        } else if self.loss_score <= 0.0 {
            self.lossy_at = None;
        }
    }
}

impl Paths {
    pub(crate) fn on_all_sent(&mut self, multiplexer: &Multiplexer) {
        for known in &mut self.all {
            let quality = &mut known.quality;
            quality.is_full = multiplexer.figures(known.id).is_some_and(|figures| figures.is_full);
            quality.full_since = quality.full_since.filter(|_| quality.is_full);
            known.ports.meter.on_all_sent(quality.is_full);
        }
    }

    pub(super) fn judge_quality(&mut self, cx: &Context<'_>, alarm: &mut Alarm) {
        let now = cx.now;
        let witnesses =
            self.all.iter().filter(|other| other.silence.is_none() && now - other.working_since >= WITNESS_AGE);
        let peer_heard = witnesses.map(|other| other.figures.last_acked).max();
        for known in &mut self.all {
            let (works, quality) = (known.works(now), &mut known.quality);
            let trusted_at = known.working_since + quality.hold_down();
            if works {
                quality.take_sample(now, Figures { is_full: quality.is_full, ..known.figures });
                quality.is_failure_counted = false;
                if quality.failures > 0 && alarm.is_due(trusted_at + FORGIVEN_AFTER) {
                    quality.failures = 0;
                }
            } else {
                quality.sample = None;
                if !quality.is_failure_counted && peer_heard > known.silence.map(|s| s.since + TAKE_OVER_AFTER) {
                    quality.failures += 1;
                    quality.is_failure_counted = true;
                }
            }
            let flaps = quality.failures > 1 && !(works && alarm.is_due(trusted_at));
            let mut lasts = |at: Option<Mono>| at.is_some_and(|at| !alarm.is_due(at + EVIDENCE_LASTS));
            let causes = [
                (lasts(quality.throttled_at), Degradation::Throttled),
                (lasts(quality.lossy_at), Degradation::Lossy),
                (flaps, Degradation::Flapping),
            ];
            quality.verdict = causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause));
            let of_peer = self.peer.degraded.iter().find(|(id, _)| *id == known.id);
            known.degradation = quality.verdict.or(of_peer.map(|(_, cause)| *cause));
            if let Some((at, _)) = quality.sample.filter(|_| self.is_busy) {
                alarm.is_due(at + SAMPLE_INTERVAL);
            }
        }
    }
}
