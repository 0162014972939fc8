//! Describes a steady transfer to one peer, so that a flow's verdict can tell a full line from a rate limiter. It does no
//! I/O, and time is an argument.

use arctic_core::model::{Mono, Usage};
use serde::{Deserialize, Serialize};
use std::{collections::VecDeque, time::Duration};

/// Slower traffic, in bit/s, is not a transfer.
const BPS_MIN: u64 = 100_000;
/// A rate is steady if this many samples in a row differ from the latest by no more than `STEADY_FACTOR`.
const SAMPLES_MIN: usize = 4;
const STEADY_FACTOR: f64 = 1.5;
const SAMPLES_MAX: usize = 15;
/// How long the highest steady rate is remembered.
const BEST_RATE_LASTS: Duration = Duration::from_secs(60 * 60);

/// What this host has sent to a peer since the previous sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub bps: u64,
    pub usage: Usage,
    pub queue_delay: Duration,
}

/// The figures of a transfer since its rate became steady. Peers exchange them.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Transfer {
    /// The rate of whole packets, including the lost ones.
    pub bps: u64,
    /// The highest steady rate of about the last hour.
    pub best_bps: u64,
    /// The share of lost packets.
    pub loss: f64,
    /// The median time by which the RTT has exceeded its minimum.
    pub queue_delay_ms: f64,
}

#[derive(Default)]
pub(super) struct TransferGauge {
    /// The samples at the present rate, oldest first.
    samples: VecDeque<Sample>,
    best: (Mono, u64),
}

impl TransferGauge {
    pub(crate) fn is_transfer(bps: u64) -> bool {
        bps >= BPS_MIN
    }

    /// Handles a sample, or `None` if there has been no transfer since the previous one.
    pub(crate) fn handle_sample(&mut self, now: Mono, sample: Option<Sample>) {
        if now - self.best.0 >= BEST_RATE_LASTS {
            self.best = (now, 0);
        }
        let Some(sample) = sample else { return self.samples.clear() };

        let is_similar =
            |old: &&Sample| old.bps.max(sample.bps) as f64 <= STEADY_FACTOR * old.bps.min(sample.bps) as f64;
        let kept = self.samples.iter().rev().take_while(is_similar).count().min(SAMPLES_MAX - 1);
        self.samples.drain(..self.samples.len() - kept);
        self.samples.push_back(sample);

        if let Some(transfer) = self.transfer().filter(|transfer| transfer.bps >= transfer.best_bps) {
            self.best = (now, transfer.bps);
        }
    }

    /// Returns whether the gauge remembers nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.samples.is_empty() && self.best.1 == 0
    }

    pub(crate) fn transfer(&self) -> Option<Transfer> {
        if self.samples.len() < SAMPLES_MIN {
            return None;
        }

        let sum = |of: fn(&Sample) -> u64| self.samples.iter().map(of).sum::<u64>();
        let observed = sum(|sample| sample.usage.packets_observed);
        let mut delays = Vec::from_iter(self.samples.iter().map(|sample| sample.queue_delay));
        delays.sort();

        Some(Transfer {
            bps: sum(|sample| sample.bps) / self.samples.len() as u64,
            best_bps: self.best.1,
            loss: sum(|sample| sample.usage.packets_lost).min(observed) as f64 / observed.max(1) as f64,
            queue_delay_ms: delays[delays.len() / 2].as_secs_f64() * 1e3,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Run {
        gauge: TransferGauge,
        now: Mono,
    }

    impl Run {
        fn feed(&mut self, count: usize, mbps: u64, lost_percent: u64, queue_ms: u64) -> Option<Transfer> {
            let usage = Usage { packets_observed: 100, packets_lost: lost_percent, ..Usage::default() };
            let sample = Sample { bps: mbps * 1_000_000, usage, queue_delay: Duration::from_millis(queue_ms) };
            for _ in 0..count {
                self.now = self.now + Duration::from_secs(2);
                self.gauge.handle_sample(self.now, (mbps > 0).then_some(sample));
            }
            self.gauge.transfer()
        }
    }

    #[test]
    fn the_figures_cover_only_the_time_at_the_present_rate() {
        let mut run = Run::default();
        run.feed(10, 38, 0, 12);
        assert_eq!(run.feed(3, 2, 8, 1), None);

        let throttled = Transfer { bps: 2_000_000, best_bps: 38_000_000, loss: 0.08, queue_delay_ms: 1.0 };
        assert_eq!(run.feed(1, 2, 8, 1), Some(throttled));
        assert_eq!(run.feed(1, 2, 8, 300), Some(throttled), "one late sample is no queue");
        assert_eq!(run.feed(1, 0, 0, 0), None);
    }

    #[test]
    fn neither_a_burst_nor_an_old_transfer_is_the_best_rate() {
        let mut run = Run::default();
        run.feed(2, 40, 50, 0);
        assert_eq!(run.feed(9, 5, 8, 1).unwrap().best_bps, 5_000_000);

        run.feed(1800, 0, 0, 0);
        assert!(run.gauge.is_empty());
        assert_eq!(run.feed(9, 1, 0, 9).unwrap().best_bps, 1_000_000);
    }
}
