//! Decides when the transports to one target peer are compared, and remembers the result. It does no I/O.

use super::comparison::{Comparison, FASTER, Occasion, Outcome, Span};
use arctic_core::model::Mono;
use arctic_host::env::{Delivered, Throttle};
use std::{collections::VecDeque, ops::RangeInclusive, time::Duration};

/// The rates of `kcp` that may start a comparison, in bytes per second: 0.1 to 50 Mbit/s. Slower traffic is not a
/// transfer, and testing a higher limit would take too many bytes.
const SUSPECT_RATES: RangeInclusive<f64> = 12_500.0..=6_250_000.0;
/// How long `kcp` must deliver at a steady rate before that rate is suspected to be a limit.
const STEADY_FOR: Span = Span { at_least_ms: 2000, round_trips: 8 };
/// A rate must also stay steady for one second per 3 Mbit/s before it is suspected. Test data takes capacity from the flows
/// whenever a varying link speeds up during a comparison, and a high limit is less likely and less harmful than a low one.
const RATE_PER_STEADY_SECOND: f64 = 375_000.0;
/// A rate is steady if its lowest and its highest value in that time differ by at most this factor.
const STEADY_RATIO: f64 = 4.0 / 3.0;
/// The fewest samples that can show a steady rate.
const SAMPLES_MIN: usize = 5;
/// After a comparison, the backoff applies to rates within this factor of the tested rate. Other rates are compared at once.
const SIMILAR_RATIO: f64 = 3.0;
/// A limit is rechecked only when flows have carried this many bytes between two samples, so that the keepalives of
/// idle flows cause no test data.
const ACTIVE_BYTES: u64 = 16 << 10;
/// The bytes between two samples from which `kcp` counts as carrying a transfer. Every suspect rate delivers more.
const TRANSFER_BYTES: u64 = 4 << 10;
/// TCP waits in a queue if the median of its last `SAMPLES_MIN` RTTs exceeds its lowest RTT by this much.
const QUEUE_DELAY: Duration = Duration::from_millis(20);
/// While TCP waits in a queue, a comparison starts only after `kcp` has delivered this many bytes. Such a queue suggests
/// that the whole link is full, but it does not rule out throttled UDP, because jitter raises the RTT too.
const QUEUED_BYTES: u64 = 8 << 20;
const PAUSE_FIRST: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(30 * 60);

/// The backoff between comparisons. It doubles each time, and is reset after a long time without a comparison.
#[derive(Default)]
struct Backoff {
    pause: Duration,
    until: Mono,
}

impl Backoff {
    fn is_over(&self, now: Mono) -> bool {
        now >= self.until
    }

    fn extend(&mut self, now: Mono) {
        let doubled = if now - self.until > PAUSE_MAX { Duration::ZERO } else { self.pause * 2 };
        self.pause = doubled.clamp(PAUSE_FIRST, PAUSE_MAX);
        self.until = now + self.pause;
    }
}

/// What is known about `kcp` in one direction.
#[derive(Default)]
struct Direction {
    /// The delivered bytes at recent times, which reach just beyond `STEADY_FOR`.
    samples: VecDeque<(Mono, u64)>,
    /// Since when the rate has been steady, and its lowest and highest value in that time.
    steady: Option<(Mono, f64, f64)>,
    /// The rates that are not compared again until the backoff is over.
    compared: Option<RangeInclusive<f64>>,
    backoff: Backoff,
    /// The bytes that `kcp` had delivered at the last comparison.
    compared_at_bytes: u64,
}

impl Direction {
    fn forget_samples(&mut self) {
        self.samples.clear();
        self.steady = None;
    }

    /// Records a sample, and returns the rate in bytes per second if it has been steady.
    fn steady_rate(&mut self, now: Mono, delivered: Delivered) -> Option<f64> {
        if self.samples.back().is_some_and(|(_, bytes)| delivered.kcp <= *bytes) {
            self.forget_samples();
        }
        self.samples.push_back((now, delivered.kcp));
        let span = STEADY_FOR.at(delivered.round_trip);
        while self.samples.get(1).is_some_and(|(at, _)| now - *at >= span) {
            self.samples.pop_front();
        }
        let (first, middle) = (self.samples[0], self.samples[self.samples.len() / 2]);
        if self.samples.len() < SAMPLES_MIN || now - first.0 < span {
            return None;
        }
        let rate = |from: (Mono, u64), to: (Mono, u64)| (to.1 - from.1) as f64 / (to.0 - from.0).as_secs_f64();
        let (earlier, later) = (rate(first, middle), rate(middle, (now, delivered.kcp)));
        let (since, low, high) = self.steady.unwrap_or((first.0, earlier, earlier));
        let (low, high) = (low.min(earlier).min(later), high.max(earlier).max(later));
        self.steady = (high <= low * STEADY_RATIO).then_some((since, low, high));
        self.steady.filter(|_| (now - since).as_secs_f64() >= later / RATE_PER_STEADY_SECOND).map(|_| later)
    }

    fn is_due(&self, now: Mono, rate: f64) -> bool {
        self.backoff.is_over(now) || self.compared.as_ref().is_none_or(|rates| !rates.contains(&rate))
    }

    fn postpone(&mut self, now: Mono, rate: f64, outcome: Outcome) {
        let above = if outcome == Outcome::Exceeded { STEADY_RATIO } else { SIMILAR_RATIO };
        let (low, high) = (rate / SIMILAR_RATIO, rate * above);
        self.compared = Some(match self.compared.take().filter(|_| !self.backoff.is_over(now)) {
            Some(rates) => low.min(*rates.start())..=high.max(*rates.end()),
            None => low..=high,
        });
        self.backoff.extend(now);
    }
}

#[derive(Default)]
pub(super) struct Detector {
    /// The direction from the target peer, and the direction to it.
    directions: [Direction; 2],
    throttle: Option<Throttle>,
    recheck: Backoff,
    /// The bytes of flows over `tcp` at the last sample, in both directions together.
    tcp_bytes: u64,
    /// The same for `kcp`, and whether they had grown as in a transfer.
    kcp_bytes: u64,
    sees_transfer: bool,
    /// The latest RTTs of the link's channel, which goes over TCP, and the lowest of all.
    tcp_round_trips: VecDeque<Duration>,
    lowest_tcp_round_trip: Option<Duration>,
}

impl Detector {
    pub(crate) fn throttle(&self) -> Option<Throttle> {
        self.throttle
    }

    /// Returns whether `kcp` carries a transfer, during which the detector needs fresh RTTs of TCP.
    pub(crate) fn sees_transfer(&self) -> bool {
        self.sees_transfer
    }

    pub(crate) fn handle_tcp_round_trip(&mut self, sample: Duration) {
        self.lowest_tcp_round_trip = Some(self.lowest_tcp_round_trip.map_or(sample, |lowest| lowest.min(sample)));
        self.tcp_round_trips.push_front(sample);
        self.tcp_round_trips.truncate(SAMPLES_MIN);
    }

    fn is_tcp_queued(&self) -> bool {
        let limit = self.lowest_tcp_round_trip.unwrap_or_default() + QUEUE_DELAY;
        self.tcp_round_trips.iter().filter(|sample| **sample >= limit).count() > SAMPLES_MIN / 2
    }

    /// Handles the bytes delivered from the target peer and to it, and returns a comparison if one is due. `allowed` is
    /// the rate in bytes per second that the bandwidth limits of the services allow.
    pub(crate) fn handle_sample(&mut self, now: Mono, delivered: [Delivered; 2], allowed: f64) -> Option<Comparison> {
        let round_trip = delivered[0].round_trip;
        let kcp_bytes = delivered[0].kcp + delivered[1].kcp;
        self.sees_transfer = std::mem::replace(&mut self.kcp_bytes, kcp_bytes).abs_diff(kcp_bytes) >= TRANSFER_BYTES;
        let tcp_bytes = delivered[0].tcp + delivered[1].tcp;
        let is_active = std::mem::replace(&mut self.tcp_bytes, tcp_bytes).abs_diff(tcp_bytes) >= ACTIVE_BYTES;
        if let Some(throttle) = self.throttle {
            return (is_active && self.recheck.is_over(now))
                .then(|| Comparison::new(throttle, round_trip, Occasion::Recheck));
        }
        let is_tcp_queued = self.is_tcp_queued();
        let bytes_min = if is_tcp_queued { QUEUED_BYTES } else { 0 };
        [false, true].into_iter().find_map(|to_target| {
            let (direction, delivered) =
                (&mut self.directions[usize::from(to_target)], delivered[usize::from(to_target)]);
            let rate = direction.steady_rate(now, delivered)?;
            // A new session counts from zero again.
            let bytes = delivered.kcp.checked_sub(direction.compared_at_bytes).unwrap_or(delivered.kcp);
            let is_suspect = SUSPECT_RATES.contains(&rate) && rate * FASTER <= allowed && bytes >= bytes_min;
            (is_suspect && direction.is_due(now, rate)).then(|| {
                direction.compared_at_bytes = delivered.kcp;
                let suspected = Throttle { to_target, bytes_per_s: rate as u64 };
                Comparison::new(suspected, round_trip, Occasion::Suspicion { is_tcp_queued })
            })
        })
    }

    /// Discards the recent samples, because test data or a gap has made them useless.
    pub(crate) fn handle_interruption(&mut self) {
        self.sees_transfer = false;
        self.directions.iter_mut().for_each(Direction::forget_samples);
    }

    pub(crate) fn handle_outcome(&mut self, now: Mono, suspected: Throttle, outcome: Outcome) {
        self.handle_interruption();
        let direction = &mut self.directions[usize::from(suspected.to_target)];
        match (outcome, self.throttle) {
            (Outcome::Throttled(throttle), _) => {
                // Clear the backoff's range, so that the next transfer finds the limit again if it ends and later returns.
                direction.compared = None;
                self.throttle = Some(throttle);
                self.recheck.extend(now);
            }
            (Outcome::Failed, Some(_)) => self.recheck.extend(now),
            (Outcome::NotThrottled | Outcome::Exceeded, Some(_)) => self.throttle = None,
            (_, None) => direction.postpone(now, suspected.bytes_per_s as f64, outcome),
        }
    }
}
