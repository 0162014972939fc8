//! Byte counters for both directions of a flow or service, and their recent rates.

use arctic_core::model::lock;
use arctic_host::env::Carried;
use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How often the byte counters of flows and services are sampled. A rate is averaged over the time since the second
/// most recent sample.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Rates are averaged over at least this long, so that a new flow does not show a spike.
const RATE_OVER_MIN: Duration = Duration::from_secs(1);

/// The byte counters of a flow or service. Counting is a single atomic addition, and rates are computed only when the
/// counters are sampled or read.
pub(crate) struct Meter {
    to_target: AtomicU64,
    to_source: AtomicU64,
    /// The two most recent samples of the byte counters, oldest first.
    samples: Mutex<[Sample; 2]>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    to_target: u64,
    to_source: u64,
}

impl Default for Meter {
    fn default() -> Self {
        Self::since(Instant::now())
    }
}

impl Meter {
    fn since(at: Instant) -> Self {
        let begun = Sample { at, to_target: 0, to_source: 0 };
        Self { to_target: AtomicU64::new(0), to_source: AtomicU64::new(0), samples: Mutex::new([begun; 2]) }
    }

    pub(crate) fn count(&self, to_target: bool, bytes: u64) {
        if to_target { &self.to_target } else { &self.to_source }.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn totals(&self) -> [u64; 2] {
        [self.to_target.load(Relaxed), self.to_source.load(Relaxed)]
    }

    pub(crate) fn sample(&self, now: Instant) {
        let sample = self.now(now);
        let mut samples = lock(&self.samples);
        *samples = [samples[1], sample];
    }

    pub(crate) fn read(&self, now: Instant) -> Carried {
        let now = self.now(now);
        let [since, _] = *lock(&self.samples);
        let seconds = (now.at - since.at).max(RATE_OVER_MIN).as_secs_f64();
        let bps = |bytes: u64, before: u64| (bytes.saturating_sub(before) as f64 * 8.0 / seconds) as u64;
        Carried {
            bytes_to_target: now.to_target,
            bytes_to_source: now.to_source,
            bps_to_target: bps(now.to_target, since.to_target),
            bps_to_source: bps(now.to_source, since.to_source),
        }
    }

    fn now(&self, at: Instant) -> Sample {
        Sample { at, to_target: self.to_target.load(Relaxed), to_source: self.to_source.load(Relaxed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_averaged_over_the_last_few_seconds() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let meter = Meter::since(start);
        meter.count(true, 1000);
        let carried = meter.read(start);
        assert_eq!(
            (carried.bytes_to_target, carried.bps_to_target),
            (1000, 8000),
            "an initial burst is averaged over one second"
        );
        assert_eq!(meter.read(at(2)).bps_to_target, 4000);
        meter.sample(at(2));
        meter.sample(at(4));
        meter.count(false, 3000);
        let carried = meter.read(at(5));
        assert_eq!((carried.bps_to_target, carried.bps_to_source), (0, 8000));
        assert_eq!((carried.bytes_to_target, carried.bytes_to_source), (1000, 3000));
    }
}
