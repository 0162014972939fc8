//! Turns samples of the usage and the RTT of each peer into totals, rates, loss and the intervals of a history. It does
//! no I/O, and time is an argument.

use arctic_core::model::{Mono, PeerId, UnixTime, Usage, UsageByPeer};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// A rate is averaged over at least this long, if there are enough samples.
const RATE_WINDOW: Duration = Duration::from_secs(3);
const LOSS_WINDOW: Duration = Duration::from_secs(60);
/// The fewest packets from which a loss rate is reported. With fewer, a rate of 0 % would say little about the path.
const PACKETS_MIN: u64 = 50;

/// The current figures of the traffic with one peer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PeerFigures {
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub bps_sent: u64,
    pub bps_received: u64,
    pub loss_percent: Option<f64>,
}

/// What was measured of one peer during an [`Interval`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct IntervalFigures {
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub loss_percent: Option<f64>,
    /// The mean of the RTT while the peer was healthy.
    pub rtt_ms: Option<f64>,
}

/// One entry of the history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Interval {
    pub ended_at: UnixTime,
    pub duration_ms: u64,
    pub peers: Vec<(PeerId, IntervalFigures)>,
}

#[derive(Default)]
struct Account {
    total: Usage,
    /// The totals at the samples of the last `LOSS_WINDOW`, oldest first.
    recent: VecDeque<(Mono, Usage)>,
    /// The total at the start of the open interval.
    before_interval: Usage,
    /// The sum and the number of the RTT samples in the open interval.
    round_trips: (Duration, u32),
}

pub(super) struct Ledger {
    accounts: BTreeMap<PeerId, Account>,
    sampled_at: Mono,
    interval_since: Mono,
}

pub fn bits_per_s(bytes: u64, within: Duration) -> u64 {
    (u128::from(bytes) * 8_000_000).checked_div(within.as_micros()).unwrap_or(0) as u64
}

fn loss_percent(Usage { packets_observed, packets_lost, .. }: Usage) -> Option<f64> {
    let share = || packets_lost.min(packets_observed) as f64 / packets_observed as f64;
    (packets_observed >= PACKETS_MIN).then(|| (share() * 10_000.0).round() / 100.0)
}

impl Ledger {
    pub(crate) fn new(now: Mono) -> Self {
        Self { accounts: BTreeMap::new(), sampled_at: now, interval_since: now }
    }

    /// Adds what was used since the last sample. `round_trip` gives the current RTT of a peer that responds.
    pub(crate) fn handle_sample(
        &mut self,
        used: UsageByPeer,
        round_trip: impl Fn(PeerId) -> Option<Duration>,
        now: Mono,
    ) {
        for (peer, usage) in used {
            let opened = || Account { recent: [(self.sampled_at, Usage::default())].into(), ..Account::default() };
            self.accounts.entry(peer).or_insert_with(opened).total += usage;
        }
        for (peer, Account { total, recent, round_trips, .. }) in &mut self.accounts {
            recent.push_back((now, *total));
            while recent.get(1).is_some_and(|(at, _)| now - *at >= LOSS_WINDOW) {
                recent.pop_front();
            }
            if let Some(sample) = round_trip(*peer) {
                *round_trips = (round_trips.0 + sample, round_trips.1 + 1);
            }
        }
        self.sampled_at = now;
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(PeerId) -> bool) {
        self.accounts.retain(|peer, _| is_kept(*peer));
    }

    pub(crate) fn figures(&self, peer: PeerId) -> Option<PeerFigures> {
        let Account { total, recent, .. } = self.accounts.get(&peer)?;
        let oldest = recent.front()?;
        let (since, before) = recent.iter().rfind(|(at, _)| self.sampled_at - *at >= RATE_WINDOW).unwrap_or(oldest);
        let (lately, within) = (*total - *before, self.sampled_at - *since);
        Some(PeerFigures {
            bytes_sent: total.bytes_sent,
            bytes_received: total.bytes_received,
            bps_sent: bits_per_s(lately.bytes_sent, within),
            bps_received: bits_per_s(lately.bytes_received, within),
            loss_percent: loss_percent(*total - oldest.1),
        })
    }

    /// Returns the usage of the last `LOSS_WINDOW`, or since the start if that has too few packets to show a loss rate.
    pub(crate) fn packets(&self, peer: PeerId) -> Usage {
        let Some(Account { total, recent, .. }) = self.accounts.get(&peer) else { return Usage::default() };
        let lately = recent.front().map(|(_, before)| *total - *before);
        lately.filter(|lately| lately.packets_observed >= PACKETS_MIN).unwrap_or(*total)
    }

    pub(crate) fn sampled_at(&self) -> Mono {
        self.sampled_at
    }

    pub(crate) fn interval_length(&self) -> Duration {
        self.sampled_at - self.interval_since
    }

    /// Returns the interval that is still open, up to the last sample. `now` is the present on both clocks.
    pub(crate) fn open_interval(&self, now: (Mono, UnixTime)) -> Interval {
        let figures = |account: &Account| {
            let (usage, (sum, samples)) = (account.total - account.before_interval, account.round_trips);
            IntervalFigures {
                bytes_sent: usage.bytes_sent,
                bytes_received: usage.bytes_received,
                loss_percent: loss_percent(usage),
                rtt_ms: sum.checked_div(samples).map(|mean| (mean.as_secs_f64() * 10_000.0).round() / 10.0),
            }
        };
        Interval {
            ended_at: now.1.minus(now.0 - self.sampled_at),
            duration_ms: self.interval_length().as_millis() as u64,
            peers: self.accounts.iter().map(|(peer, account)| (*peer, figures(account))).collect(),
        }
    }

    /// Ends the open interval and returns it.
    pub(crate) fn close_interval(&mut self, now: (Mono, UnixTime)) -> Interval {
        let closed = self.open_interval(now);
        for account in self.accounts.values_mut() {
            (account.before_interval, account.round_trips) = (account.total, Default::default());
        }
        self.interval_since = self.sampled_at;
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> PeerId {
        PeerId::from_bytes([1; 16])
    }

    /// Feeds the ledger a sample every 2 s for `seconds`.
    fn run(ledger: &mut Ledger, seconds: u64, each: Usage, rtt_ms: Option<u64>) -> PeerFigures {
        for _ in 0..seconds / 2 {
            let now = ledger.sampled_at + Duration::from_secs(2);
            ledger.handle_sample([(peer(), each)].into(), |_| rtt_ms.map(Duration::from_millis), now);
        }
        ledger.figures(peer()).unwrap()
    }

    fn packets(packets_observed: u64, packets_lost: u64) -> Usage {
        Usage { packets_observed, packets_lost, ..Usage::default() }
    }

    #[test]
    fn a_rate_follows_the_last_seconds_and_the_totals_stay() {
        let mut ledger = Ledger::new(Mono::default());
        assert_eq!(ledger.figures(peer()), None);
        let busy = Usage { bytes_sent: 250_000, bytes_received: 500, ..Usage::default() };
        for seconds in [2, 98] {
            let figures = run(&mut ledger, seconds, busy, None);
            assert_eq!((figures.bps_sent, figures.bps_received), (1_000_000, 2000));
        }
        let idle = run(&mut ledger, 4, Usage::default(), None);
        assert_eq!((idle.bps_sent, idle.bytes_sent, idle.bytes_received), (0, 12_500_000, 25_000));
    }

    #[test]
    fn loss_is_that_of_the_last_minute_and_absent_without_enough_packets() {
        let mut ledger = Ledger::new(Mono::default());
        assert_eq!(run(&mut ledger, 600, packets(1, 0), None).loss_percent, None);
        assert_eq!(run(&mut ledger, 60, packets(100, 5), None).loss_percent, Some(5.0));
        assert_eq!(run(&mut ledger, 30, packets(100, 0), None).loss_percent, Some(2.5));
        assert_eq!(run(&mut ledger, 30, packets(100, 0), None).loss_percent, Some(0.0));
        assert_eq!(run(&mut ledger, 60, Usage::default(), None).loss_percent, None);
    }

    #[test]
    fn an_interval_holds_only_what_was_measured_during_it() {
        let mut ledger = Ledger::new(Mono::default());
        let close = |ledger: &mut Ledger| {
            let closed = ledger.close_interval((ledger.sampled_at + Duration::from_secs(1), UnixTime::from_secs(901)));
            assert_eq!((closed.ended_at, closed.duration_ms), (UnixTime::from_secs(900), 300_000));
            closed.peers[0].1
        };
        run(&mut ledger, 100, Usage { bytes_sent: 10, ..packets(100, 3) }, Some(40));
        run(&mut ledger, 200, packets(100, 0), Some(10));
        let first = IntervalFigures { bytes_sent: 500, bytes_received: 0, loss_percent: Some(1.0), rtt_ms: Some(20.0) };
        assert_eq!(close(&mut ledger), first);
        run(&mut ledger, 300, Usage::default(), None);
        assert_eq!(close(&mut ledger), IntervalFigures { bytes_sent: 0, loss_percent: None, rtt_ms: None, ..first });
    }
}
