//! Every 10 s BBR sends next to nothing for a round trip and 200 ms, to see the path without a queue: a seventh of the time over
//! a satellite. Where no queue is there anyway, BBR is started anew before that. The connection keeps its window, and is held to
//! the rate that it had until BBR has found that again. Sans-IO.

use super::path::{FULL_BYTES, has_queue};
use arctic_linux::sockets::{Bbr, BbrPhase, Sending};
use std::time::Duration;
use tokio::time::Instant;

/// From one start to the next at least: four round trips find the rate, and in eight more BBR has tried a larger one.
const AGE_MIN: Duration = Duration::from_secs(7);
const AGE_MIN_ROUND_TRIPS: u32 = 12;
/// Where those take longer, the pause comes first.
const AGE_MAX: Duration = Duration::from_secs(9);
/// What is held is a fiftieth more than BBR has found, for it finds only what arrives: each start would lose a little.
const MORE_PART: u64 = 50;

/// Of a connection, whichever flow it carries.
#[derive(Default)]
pub(crate) struct Restart {
    /// When BBR last started anew, or paused.
    at: Option<Instant>,
    held: Option<u64>,
    /// At the last look.
    kept_back: Duration,
}

impl Restart {
    /// Whether BBR is to start anew now. `bbr`: none while the connection sends otherwise.
    pub(super) fn look(&mut self, now: Instant, sending: &Sending, bbr: Option<Bbr>) -> bool {
        let waited_for_reader = std::mem::replace(&mut self.kept_back, sending.kept_back) < sending.kept_back;
        match bbr.map(|bbr| bbr.phase) {
            Some(BbrPhase::Startup) => return false,
            // It would stay with the window of its pause.
            Some(BbrPhase::ProbeRtt) => self.at = Some(now),
            Some(BbrPhase::Other) | None => {}
        }
        let age = AGE_MIN.max(AGE_MIN_ROUND_TRIPS * sending.shortest);
        let waits_for_link = sending.unsent_bytes >= FULL_BYTES && !waited_for_reader;
        let is_due =
            age <= AGE_MAX && self.at.is_none_or(|at| now - at >= age) && waits_for_link && !has_queue(sending);
        self.held = bbr.map(|bbr| bbr.bytes_per_s + bbr.bytes_per_s / MORE_PART).filter(|rate| is_due && *rate > 0);
        if self.held.is_some() {
            self.at = Some(now);
        }
        self.held.is_some()
    }

    /// Bytes a second that the connection may send at most.
    pub(super) fn held(&self) -> Option<u64> {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRUISING: Option<Bbr> = Some(Bbr { bytes_per_s: 6_000_000, phase: BbrPhase::Other });
    const STARTING: Option<Bbr> = Some(Bbr { bytes_per_s: 1, phase: BbrPhase::Startup });
    const PAUSING: Option<Bbr> = Some(Bbr { bytes_per_s: 6_000_000, phase: BbrPhase::ProbeRtt });

    fn bulk(shortest_ms: u64, round_trip_ms: u64) -> Sending {
        let [shortest, round_trip] = [shortest_ms, round_trip_ms].map(Duration::from_millis);
        Sending {
            arrived: 1,
            sent: 1,
            sent_again: 0,
            segment_bytes: 1208,
            unsent_bytes: 400_000,
            kept_back: Duration::ZERO,
            round_trip,
            shortest,
        }
    }

    #[test]
    fn bbr_starts_anew_before_its_10_s_are_over_but_not_before_it_has_tried_a_larger_rate() {
        for (path_ms, every_ms) in [(100, 7000), (600, 7200), (750, 9000)] {
            let (start, mut restart) = (Instant::now(), Restart::default());
            let mut is_due =
                |ms: &u64| restart.look(start + Duration::from_millis(*ms), &bulk(path_ms, path_ms), CRUISING);
            let restarts: Vec<_> = (0..=2 * every_ms).step_by(path_ms as usize).filter(&mut is_due).collect();
            assert_eq!(restarts, [0, every_ms, 2 * every_ms]);
        }
    }

    #[test]
    fn the_rate_is_held_for_as_long_as_bbr_looks_for_it() {
        for after in [CRUISING, None] {
            let (now, mut restart) = (Instant::now(), Restart::default());
            let held = [STARTING, CRUISING, STARTING, after].map(|bbr| {
                restart.look(now, &bulk(600, 600), bbr);
                restart.held()
            });
            assert_eq!(held, [None, Some(6_120_000), Some(6_120_000), None]);
        }
    }

    #[test]
    fn bbr_keeps_its_pause_behind_a_queue_or_on_a_longer_path_and_where_the_link_is_not_what_a_flow_waits_for() {
        let is_due = |sending| Restart::default().look(Instant::now(), &sending, CRUISING);
        assert!(is_due(bulk(600, 630)));
        assert!(!is_due(bulk(600, 640)));
        assert!(!is_due(Sending { unsent_bytes: 100_000, ..bulk(600, 600) }));
        assert!(!is_due(Sending { kept_back: Duration::from_millis(4), ..bulk(600, 600) }));
        assert!(!is_due(bulk(760, 760)), "it would come too late");
    }

    #[test]
    fn a_pause_that_has_begun_is_left_alone_and_counts_as_a_start() {
        let (start, mut restart) = (Instant::now(), Restart::default());
        let looks = [(0, PAUSING), (1, CRUISING), (7, CRUISING)];
        let are_due = looks.map(|(s, bbr)| restart.look(start + Duration::from_secs(s), &bulk(300, 300), bbr));
        assert_eq!(are_due, [false, false, true]);
    }
}
