//! What a path and the other traffic on its uplinks have done in the last few seconds.

use super::{End, baseline::Baseline};
use crate::congestion::random_loss::Tally;
use arctic_core::model::Mono;
use std::{collections::VecDeque, ops::Range, time::Duration};

/// A sample lasts for at least this long. One that lasts for `PAUSE` shows that the sender has paused.
const LENGTH: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_secs(1);
/// The number of samples in about a second, and the number that is kept.
pub(super) const SECOND: usize = 10;
pub(super) const KEPT: usize = 3 * SECOND;
/// The fewest and the most samples from which the displacement is computed.
const COMPARED_MIN: usize = 15;
const COMPARED_MAX: usize = 20;
/// At a shared bottleneck, the path loses about a byte for each byte of the others. Any ratio outside this range is chance.
const DISPLACED_PER_BYTE: Range<f64> = 0.25..3.0;
/// A delay is constant if it varies by less than this many seconds and this share.
const CONSTANT_WITHIN: f64 = 0.004;
const CONSTANT_SHARE: f64 = 0.1;
/// Loss is steady if each run of this many samples has over one loss more than this multiple of the random loss.
const LOSS_RUN: usize = 6;
const STEADY_LOSS_FACTOR: f64 = 1.3;

/// What one ACK frame has shown.
pub(in crate::congestion) struct Observation {
    /// When the newest acknowledged packet was sent.
    pub sent_at: Mono,
    pub delivered_bytes: u64,
    /// The bytes per second of other traffic that the packet has met, on this host's uplink and on the peer's.
    pub others: [f64; 2],
    /// The queueing delay in seconds, and the part of it that noise can explain.
    pub queue: f64,
    pub tolerance: f64,
    /// Whether the sender had more to send than the path took.
    pub is_backlogged: bool,
}

/// Rates are in bytes per second, and `queued` and `backlogged` are shares of the time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sample {
    /// When its first packet was sent.
    pub sent_from: Mono,
    pub delivered: f64,
    others: [f64; 2],
    /// The mean queueing delay in seconds.
    pub queue: f64,
    pub queued: f64,
    pub backlogged: f64,
    /// The packets that one ACK frame shows to be lost count as one, because random loss can come in bursts.
    pub tally: Tally,
    pub is_congested: bool,
    pub uses_short_queue: bool,
}

impl Sample {
    /// Returns whether the line was full. This is more sensitive than `is_congested`, and only the class `background` heeds it.
    pub(crate) fn is_full(&self) -> bool {
        self.is_congested || self.uses_short_queue
    }

    pub(crate) fn others(&self, end: End) -> f64 {
        self.others[end as usize]
    }

    pub(crate) fn total(&self, end: End) -> f64 {
        self.delivered + self.others(end)
    }
}

#[derive(Default)]
pub(super) struct Samples {
    /// The complete samples, newest first.
    all: VecDeque<Sample>,
    /// The sums of the next sample, which have yet to be divided by its length.
    sums: Sample,
    began_at: Mono,
    observed_at: Mono,
    /// The packets since the last observation.
    unobserved: Tally,
    baseline: Baseline,
}

impl Samples {
    pub(crate) fn count(&mut self, tally: Tally) {
        self.unobserved.add(tally);
    }

    /// Returns whether the observation has completed a sample.
    pub(crate) fn add(&mut self, now: Mono, seen: &Observation, has_ceiling: bool) -> bool {
        let passed = (now - std::mem::replace(&mut self.observed_at, now)).as_secs_f64();
        let tolerance = self.baseline.limit_tolerance(seen.tolerance, passed, has_ceiling);
        let Tally { packets, lost } = std::mem::take(&mut self.unobserved);

        self.sums.tally.add(Tally { packets, lost: lost.min(1.0) });
        self.sums.delivered += seen.delivered_bytes as f64;
        self.sums.others = [0, 1].map(|end| self.sums.others[end] + passed * seen.others[end]);
        self.sums.queue += passed * seen.queue;
        self.sums.queued += passed * f64::from(seen.queue > tolerance);
        self.sums.backlogged += passed * f64::from(seen.is_backlogged);

        let is_complete = now - self.began_at >= LENGTH;
        if is_complete {
            self.complete(now, seen.sent_at);
            self.baseline.learn_loss(&self.all, has_ceiling);
        }
        is_complete
    }

    fn complete(&mut self, now: Mono, sent_at: Mono) {
        let length = now - std::mem::replace(&mut self.began_at, now);
        let sums = std::mem::replace(&mut self.sums, Sample { sent_from: sent_at, ..Sample::default() });
        let mean = |sum: f64| sum / length.as_secs_f64();

        self.all.truncate(if length < PAUSE { KEPT - 1 } else { 0 });
        self.all.reserve_exact(KEPT - self.all.len());
        self.all.push_front(Sample {
            delivered: mean(sums.delivered),
            others: sums.others.map(mean),
            queue: mean(sums.queue),
            queued: mean(sums.queued),
            backlogged: mean(sums.backlogged),
            ..sums
        });
        self.all[0].is_congested = self.shows_congestion(Mono::default());

        self.baseline.learn_queue_size(&self.all[0]);
        self.all[0].uses_short_queue =
            self.baseline.short_queue_threshold().is_some_and(|used| self.all[0].queue > used);
    }

    pub(crate) fn latest(&self) -> Sample {
        self.all.front().copied().unwrap_or_default()
    }

    /// Returns the newest `count` samples.
    pub(crate) fn last(&self, count: usize) -> impl Iterator<Item = &Sample> {
        self.all.iter().take(count)
    }

    /// Returns the number of samples whose packets were all sent after a time.
    pub(crate) fn count_since(&self, since: Mono) -> usize {
        self.all.iter().take_while(|sample| sample.sent_from >= since).count()
    }

    /// Returns when the last packet of the complete samples was sent.
    pub(crate) fn sent_until(&self) -> Mono {
        self.sums.sent_from
    }

    /// Returns the mean of the newest `count` samples, of which missing ones count as zero.
    pub(crate) fn mean(&self, count: usize, of: impl Fn(&Sample) -> f64) -> f64 {
        self.last(count).map(of).sum::<f64>() / count as f64
    }

    pub(crate) fn peak(&self, count: usize, of: impl Fn(&Sample) -> f64) -> f64 {
        self.last(count).map(of).fold(0.0, f64::max)
    }

    /// Returns whether the latest packets have met a queue, or more than the random loss. It ignores those sent before `since`.
    pub(crate) fn shows_congestion(&self, since: Mono) -> bool {
        let count = self.count_since(since).min(SECOND);
        let latest = self.latest();

        // Light loss adds up over several samples. An earlier burst is left out, or any random loss after it would count.
        let earlier = self.last(count).skip(1).take_while(|sample| !self.baseline.is_exceeded(sample.tally)).count();
        let is_lossy = (0..=earlier).any(|earlier| self.baseline.is_exceeded(self.tally(0..1 + earlier)));
        count > 0 && (latest.queued > 0.0 || (is_lossy && latest.tally.lost > self.baseline.expected(latest.tally)))
    }

    /// Returns whether the latest packets have met congestion, or a short queue in use. It ignores those sent before `since`.
    pub(crate) fn shows_full_line(&self, since: Mono) -> bool {
        self.shows_congestion(since) || (self.count_since(since) > 0 && self.latest().uses_short_queue)
    }

    pub(crate) fn has_short_queue(&self) -> bool {
        self.baseline.short_queue_threshold().is_some()
    }

    /// Returns the share of the packets that the newest `count` samples have lost beyond the random loss.
    pub(crate) fn excess_loss(&self, count: usize) -> f64 {
        let tally = self.tally(0..count);
        (tally.lost - self.baseline.expected(tally)) / (tally.packets + 1.0)
    }

    fn tally(&self, samples: Range<usize>) -> Tally {
        let mut tally = Tally::default();
        self.last(samples.end).skip(samples.start).for_each(|sample| tally.add(sample.tally));
        tally
    }

    /// Returns whether the newest `count` samples have lost more than chance explains, and without a pause.
    pub(crate) fn has_steady_loss(&self, count: usize) -> bool {
        let mut runs = (LOSS_RUN..=count).map(|end| self.tally(end - LOSS_RUN..end));
        self.baseline.is_exceeded(self.tally(0..count))
            && runs.all(|run| run.lost - 1.0 > STEADY_LOSS_FACTOR * self.baseline.expected(run))
    }

    /// Returns whether the delay is raised, but neither varies nor comes with loss, as somebody's queue would.
    pub(crate) fn shows_longer_route(&self) -> bool {
        let lowest = (1.0 - CONSTANT_SHARE) * self.peak(KEPT, |sample| sample.queue) - CONSTANT_WITHIN;
        self.all.iter().filter(|sample| sample.queued > 0.0 && sample.queue > lowest).count() == KEPT
            && !self.baseline.is_exceeded(self.tally(0..KEPT))
    }

    /// Returns how closely the path's rate has fallen whenever the other traffic rose, and the reverse. This correlation is near
    /// 1 if both fill one bottleneck, and near 0 if they only pass the same interface.
    pub(crate) fn displacement(&self, end: End) -> f64 {
        if self.all.len() < COMPARED_MIN {
            return 0.0;
        }

        // The counters show the other traffic half a sample late.
        let pair = |(newer, older): (&Sample, &Sample)| (newer.others(end), newer.delivered.midpoint(older.delivered));
        let pairs = || self.last(COMPARED_MAX).zip(self.all.iter().skip(1)).map(pair);
        let mean = |of: &dyn Fn((f64, f64)) -> f64| pairs().map(of).sum::<f64>() / pairs().count() as f64;

        let others_mean = mean(&|(others, _)| others);
        let own_mean = mean(&|(_, own)| own);
        let others_variance = mean(&|(others, _)| (others - others_mean).powi(2)).max(1.0);
        let own_variance = mean(&|(_, own)| (own - own_mean).powi(2)).max(1.0);
        let covariance = mean(&|(others, own)| (others - others_mean) * (own - own_mean));

        let is_plausible = DISPLACED_PER_BYTE.contains(&(-covariance / others_variance));
        if is_plausible { -covariance / (others_variance * own_variance).sqrt() } else { 0.0 }
    }
}
