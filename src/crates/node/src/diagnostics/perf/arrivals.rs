//! Derives the rate of a transfer from the bytes that its receiver reads.
//!
//! A stream delivers in order, so the data behind a lost packet waits for the retransmission and is then read at once. A
//! plain average counts the data that was waiting when the count began, although it had crossed the link before. On a
//! long, lossy path, that shows more than the link can carry.

use arctic_core::wire::perf::Arrived;
use std::time::Duration;

/// The resolution with which arrivals are timed.
const SLOT: Duration = Duration::from_millis(5);

/// The bytes that were read in each slot of a measurement.
pub(super) struct Arrivals(Vec<u64>);

impl Arrivals {
    pub(crate) fn new(duration: Duration) -> Self {
        Self(vec![0; slot_at(duration)])
    }

    /// Records bytes that were read at the time `at` since the count began. Bytes after its end are ignored.
    pub(crate) fn record(&mut self, at: Duration, bytes: u64) {
        if let Some(slot) = self.0.get_mut(slot_at(at)) {
            *slot += bytes;
        }
    }

    /// Returns the bytes between the two moments at which the least data was waiting, one in the first half of the
    /// measurement and one in its last quarter.
    ///
    /// Data that waits at the start raises the rate, and data that waits at the end lowers it. So the start is the one
    /// that gives the lowest rate, and the end the one that gives the highest. If nothing waits at some moment of the first
    /// half, the result cannot exceed the rate of the link.
    pub(crate) fn steady(&self) -> Arrived {
        let mut totals = vec![0_u64];
        totals.extend(self.0.iter().scan(0_u64, |total, bytes| {
            *total += bytes;
            Some(*total)
        }));
        let slots = self.0.len();
        let between = |start: usize, end: usize| Arrived {
            bytes: totals[end] - totals[start],
            micros: (end - start) as u64 * SLOT.as_micros() as u64,
        };
        let by_rate = |a: &Arrived, b: &Arrived| (a.bytes * b.micros).cmp(&(b.bytes * a.micros));
        let lowest_until = |end| (0..slots / 2).map(|start| between(start, end)).min_by(by_rate);
        (slots - slots / 4..=slots).filter_map(lowest_until).max_by(by_rate).unwrap_or_default()
    }
}

fn slot_at(time: Duration) -> usize {
    (time.as_micros() / SLOT.as_micros()) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    /// Returns the rate in Mbit/s that is found in 3 s on a link of 10 Mbit/s. During each of `stalls`, in ms since the
    /// count began, the data waits for a retransmission.
    fn measured_mbps(stalls: &[Range<i64>]) -> f64 {
        let (mut arrivals, mut waiting) = (Arrivals::new(Duration::from_secs(3)), 0);
        for ms in -2000..4000_i64 {
            waiting += 1250;
            if stalls.iter().any(|stall| stall.contains(&ms)) {
                continue;
            }
            let bytes = std::mem::take(&mut waiting);
            if let Ok(ms) = u64::try_from(ms) {
                arrivals.record(Duration::from_millis(ms), bytes);
            }
        }
        let Arrived { bytes, micros } = arrivals.steady();
        bytes as f64 * 8.0 / micros as f64
    }

    #[test]
    fn data_that_waits_for_a_retransmission_neither_raises_nor_lowers_the_rate() {
        assert_eq!(measured_mbps(&[]), 10.0);
        assert_eq!(measured_mbps(&[-350..10, 1000..1300]), 10.0, "data waits when the count begins");
        assert_eq!(measured_mbps(&[1000..1300, 2600..3200]), 10.0, "data waits when the count ends");
        assert_eq!(measured_mbps(&[-900..700, 800..2400, 2500..3300]), 10.0, "data waits nearly all the time");
    }

    #[test]
    fn a_pause_of_the_sender_lowers_the_rate() {
        let mut arrivals = Arrivals::new(Duration::from_secs(3));
        assert_eq!(arrivals.steady().bytes, 0);
        (0..1500).chain(2000..3000).for_each(|ms| arrivals.record(Duration::from_millis(ms), 1250));
        let Arrived { bytes, micros } = arrivals.steady();
        assert!((6.0..8.4).contains(&(bytes as f64 * 8.0 / micros as f64)), "{bytes} bytes in {micros} µs");
    }
}
