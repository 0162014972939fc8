//! Estimates the path's rate from samples of the delivery rate.
//!
//! BBR takes the highest recent sample, which suits a link whose rate varies. On a constant link that sample is too
//! high: a host that was kept from running catches up with its ACKs, and they look like a burst of bandwidth. A sender
//! that believes them keeps a standing queue. Such peaks are short and uneven, whereas the link's own rate is a *plateau*
//! that many rounds reach and none exceeds for long. If there is a plateau, it is the estimate.

use super::Ack;
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// A sample counts until it is older than all of these: a time, a number of base RTTs and a number of rounds. Time
/// alone would forget the rate during an outage, and many rounds take very long behind a bloated queue.
const LIFETIME: Duration = Duration::from_millis(1500);
const LIFETIME_RTTS: u32 = 16;
const LIFETIME_ROUNDS: u64 = 3;
/// The sustained rate is the lowest sample among the packets that were sent within this share of the base RTT.
const SUSTAINED_RTT_SHARE: f64 = 0.25;
/// The highest sustained rate is a plateau if `PLATEAU_ROUNDS` of the last `RECENT_ROUNDS` sustained this share of it.
const PLATEAU_SHARE: f64 = 0.95;
const PLATEAU_ROUNDS: usize = 4;
const RECENT_ROUNDS: usize = 16;

/// The path's rate in bytes per second, which is BBR's `max_bw`.
#[derive(Default)]
pub(super) struct MaxBandwidth {
    peak: MaxFilter,
    sustained: MaxFilter,
    /// The send times and rates of the samples for the sliding minimum that gives the sustained rate. The first is the lowest.
    latest: VecDeque<(Mono, f64)>,
    /// The highest sustained rate of the current round, and of each recent one that was not application-limited.
    this_round: f64,
    recent_rounds: [f64; RECENT_ROUNDS],
    /// The number of rounds that were not application-limited.
    round: u64,
    estimate: f64,
}

impl MaxBandwidth {
    /// Returns an estimate that starts at `rate`.
    pub(crate) fn starting_at(now: Mono, rate: f64) -> Self {
        let only = || MaxFilter([Sample { round: 0, at: now, rate }].into());
        Self { peak: only(), sustained: only(), estimate: rate, ..Self::default() }
    }

    /// Returns the rate, or zero before the first sample.
    pub(crate) fn get(&self) -> f64 {
        self.estimate
    }

    pub(crate) fn rounds(&self) -> u64 {
        self.round
    }

    pub(crate) fn on_round(&mut self, is_app_limited: bool) {
        let sustained = std::mem::take(&mut self.this_round);
        if !is_app_limited {
            self.recent_rounds[self.round as usize % RECENT_ROUNDS] = sustained;
            self.round += 1;
        }
    }

    pub(crate) fn on_ack_frame(&mut self, ack: &Ack, base_rtt: Duration) {
        let (Some(rate), sent_at) = (ack.sample, ack.newest.at) else { return };
        let span = base_rtt.mul_f64(SUSTAINED_RTT_SHARE);
        while self.latest.pop_back_if(|(_, older)| *older >= rate).is_some() {}
        while self.latest.pop_front_if(|(at, _)| sent_at - *at > span).is_some() {}
        self.latest.push_back((sent_at, rate));
        let sustained = self.latest[0].1;
        self.this_round = self.this_round.max(sustained);
        for (filter, rate) in [(&mut self.peak, rate), (&mut self.sustained, sustained)] {
            // An application-limited sample may understate the path's rate, so it is used only if it raises the maximum.
            if !ack.newest.delivery.is_app_limited || rate > filter.get() {
                filter.add(Sample { round: self.round, at: ack.now, rate }, base_rtt);
            }
        }
        let plateau = self.recent_rounds.into_iter().fold(self.sustained.get(), f64::max);
        let reached = self.recent_rounds.iter().filter(|rate| **rate > PLATEAU_SHARE * plateau).count();
        self.estimate = if reached >= PLATEAU_ROUNDS { plateau.min(self.peak.get()) } else { self.peak.get() };
    }
}

struct Sample {
    round: u64,
    at: Mono,
    rate: f64,
}

/// The samples that are or may become the maximum, from the oldest and highest to the newest and lowest.
#[derive(Default)]
struct MaxFilter(VecDeque<Sample>);

impl MaxFilter {
    fn get(&self) -> f64 {
        self.0.front().map_or(0.0, |sample| sample.rate)
    }

    fn add(&mut self, sample: Sample, base_rtt: Duration) {
        let Sample { round, at: now, rate } = sample;
        while self.0.pop_back_if(|older| older.rate <= rate).is_some() {}
        // One sample for each round is enough, because those of a round expire at about the same time.
        if self.0.back().is_none_or(|higher| higher.round < round) {
            self.0.push_back(sample);
        }
        let lifetime = LIFETIME.max(base_rtt * LIFETIME_RTTS);
        let is_old = |sample: &mut Sample| sample.round + LIFETIME_ROUNDS < round && now - sample.at > lifetime;
        while self.0.pop_front_if(is_old).is_some() {}
    }
}
