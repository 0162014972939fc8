//! Finds the streams of a session that are busy enough to be worth a TCP connection each. It does no I/O.

use crate::proxy::choice::KcpLimit;
use arctic_transport::streams::Candidate;
use std::{collections::BTreeMap, time::Duration};

/// A stream is busy if it carries this much in each of two consecutive intervals.
const BUSY_BYTES: u64 = 16 << 10;

/// A stream that carries `FAST_BYTES` within `GLANCE` moves at once, because watching it would cost more than its connection.
pub(super) const GLANCE: Duration = Duration::from_millis(10);
const FAST_BYTES: u64 = 512 << 10;

/// Returns the time between two samples. A stream counts as busy from about 0.5 Mbit/s on a limited path, and from about
/// 1.3 Mbit/s if the processor is the limit.
pub(super) fn sample_interval(limit: KcpLimit) -> Duration {
    match limit {
        KcpLimit::Path { .. } => Duration::from_millis(250),
        KcpLimit::Processor => Duration::from_millis(100),
    }
}

/// What the streams have carried between two samples.
struct Interval {
    /// The bytes of each stream that has carried any, by its ticket.
    bytes: BTreeMap<u64, u64>,
    sum: u64,
}

impl Interval {
    fn between(earlier: &[Candidate], later: &[Candidate]) -> Self {
        let before = BTreeMap::from_iter(earlier.iter().map(|stream| (stream.ticket, stream.bytes)));
        let added = later.iter().filter_map(|stream| Some((stream.ticket, stream.bytes - before.get(&stream.ticket)?)));
        let bytes = BTreeMap::from_iter(added.filter(|(_, added)| *added > 0));
        Self { sum: bytes.values().sum(), bytes }
    }

    /// Returns whether the streams together have used at least half of a path's limit.
    fn is_full(&self, limit: KcpLimit) -> bool {
        let KcpLimit::Path { bytes_per_s } = limit else { return false };
        2.0 * self.sum as f64 >= bytes_per_s as f64 * sample_interval(limit).as_secs_f64()
    }

    fn shows_busy(&self, stream: &Candidate, limit: KcpLimit) -> bool {
        let Some(&bytes) = self.bytes.get(&stream.ticket) else { return false };
        // Many transfers that share a low limit are all slow, but each gets about as much as the others.
        let has_share = 2 * bytes * self.bytes.len() as u64 >= self.sum;
        bytes >= BUSY_BYTES || (self.is_full(limit) && has_share)
    }
}

/// Returns the streams that were busy throughout three samples, which were taken [`sample_interval`] apart.
pub(super) fn busy_streams([first, second, third]: [&[Candidate]; 3], limit: KcpLimit) -> Vec<Candidate> {
    let intervals = [Interval::between(first, second), Interval::between(second, third)];
    let is_busy = |stream: &&Candidate| intervals.iter().all(|interval| interval.shows_busy(stream, limit));
    third.iter().filter(is_busy).copied().collect()
}

/// Returns the streams that were fast between two samples, which were taken [`GLANCE`] apart.
pub(super) fn fast_streams(earlier: &[Candidate], later: &[Candidate]) -> Vec<Candidate> {
    let interval = Interval::between(earlier, later);
    let is_fast = |stream: &&Candidate| interval.bytes.get(&stream.ticket).is_some_and(|bytes| *bytes >= FAST_BYTES);
    later.iter().filter(is_fast).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::TrafficClass;

    const ONE_MBIT: KcpLimit = KcpLimit::Path { bytes_per_s: 125_000 };

    /// Takes the bytes of each stream in the two intervals, and returns the streams that are busy.
    fn busy_after(limit: KcpLimit, streams: &[[u64; 2]]) -> Vec<u64> {
        let [first, second, third] = [0, 1, 2].map(|intervals| {
            let sample = |(stream, added): (u64, &[u64; 2])| {
                let bytes = (1 << 30) + added[..intervals].iter().sum::<u64>();
                Candidate { stream, ticket: stream + 1, class: TrafficClass::Normal, bytes }
            };
            Vec::from_iter((0..).zip(streams).map(sample))
        });
        busy_streams([&first, &second, &third], limit).iter().map(|candidate| candidate.stream).collect()
    }

    #[test]
    fn a_glance_finds_only_the_streams_that_are_fast_now() {
        let stream = |ticket, bytes| Candidate { stream: ticket, ticket, class: TrafficClass::Normal, bytes };
        let later = [stream(1, FAST_BYTES), stream(2, (1 << 30) + BUSY_BYTES), stream(3, FAST_BYTES)];
        assert_eq!(fast_streams(&[stream(1, 0), stream(2, 1 << 30)], &later), [later[0]]);
    }

    // accepts: 118-2
    #[test]
    fn a_transfer_moves_but_neither_a_single_reply_nor_a_trickle_does() {
        for limit in [ONE_MBIT, KcpLimit::Processor] {
            assert_eq!(busy_after(limit, &[[20_000, 20_000], [90_000, 0], [0, 90_000], [100, 100], [0, 0]]), [0]);
        }
    }

    #[test]
    fn slow_streams_move_only_if_they_fill_the_limit_together() {
        let mut crowd = vec![[1200; 2]; 26];
        crowd.push([60; 2]);
        assert_eq!(busy_after(ONE_MBIT, &crowd), Vec::from_iter(0..26));
        assert_eq!(busy_after(ONE_MBIT, &crowd[..5]), [0; 0]);
    }
}
