//! Whether a target answers: what its answers, and their absence, say of the path to it.

use crate::model::{Mono, PeerId};
use std::{collections::BTreeMap, time::Duration};

/// Silence for so long, and for some round trips beyond it, means that the path is down. TCP repeats what gets lost.
const SILENCE_MIN: Duration = Duration::from_millis(1500);
const SILENCE_ROUND_TRIPS: u32 = 4;
/// In any case, and where no round trip is known.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// A path that was down is relied on again after it has worked for so long.
const RECOVERY: Duration = Duration::from_secs(30);
/// A longer round trip counts for one part in so many, a shorter one at once: a busy host is no long path.
const AVERAGED: u32 = 8;

/// The paths to targets of outgoing services.
pub type Paths = BTreeMap<PeerId, PathState>;

/// Which of these targets, most preferred first, is to be used.
pub fn choose(targets: impl Iterator<Item = PeerId> + Clone, paths: &Paths) -> Option<PeerId> {
    let state = |peer| paths.get(&peer).copied().unwrap_or(PathState::Up);
    let best = [PathState::Up, PathState::Recovering, PathState::Down];
    best.into_iter().find_map(|wanted| targets.clone().find(|peer| state(*peer) == wanted))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// Also while nothing is known of it.
    Up,
    /// It works, and was down a while ago.
    Recovering,
    Down,
}

/// One path, as long as its peer is asked again and again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathMonitor {
    state: PathState,
    /// Of the last answer, or the start.
    heard_at: Mono,
    /// Since when it works.
    since: Mono,
    round_trip: Option<Duration>,
}

impl PathMonitor {
    pub fn new(now: Mono) -> Self {
        Self { state: PathState::Up, heard_at: now, since: now, round_trip: None }
    }

    pub fn state(&self) -> PathState {
        self.state
    }

    /// An answer that takes longer does not come.
    pub fn patience(&self) -> Duration {
        self.round_trip.map_or(SILENCE_MAX, |rtt| (SILENCE_MIN + SILENCE_ROUND_TRIPS * rtt).min(SILENCE_MAX))
    }

    pub fn handle_answer(&mut self, round_trip: Duration, now: Mono) {
        let known = self.round_trip.unwrap_or(round_trip);
        let average = (known * (AVERAGED - 1) + round_trip) / AVERAGED;
        (self.round_trip, self.heard_at) = (Some(average.min(round_trip)), now);
        if self.state == PathState::Down {
            (self.state, self.since) = (PathState::Recovering, now);
        }
    }

    /// This agent did not run for a while and sent no probes, so the silence says nothing about the path.
    pub fn handle_pause(&mut self, now: Mono) {
        self.heard_at = now;
    }

    /// When silence, or none, changes the state.
    pub fn poll_timeout(&self) -> Option<Mono> {
        let silent = self.heard_at + self.patience();
        match self.state {
            PathState::Up => Some(silent),
            PathState::Recovering => Some(silent.min(self.since + RECOVERY)),
            PathState::Down => None,
        }
    }

    /// `is_heard`: there are signs of life that come by another way. They count where this one never worked, as behind a
    /// firewall that lets services through and nothing else.
    pub fn handle_timeout(&mut self, is_heard: bool, now: Mono) {
        if self.state != PathState::Down && now >= self.heard_at + self.patience() {
            if self.round_trip.is_none() && is_heard {
                self.heard_at = now;
            } else {
                self.state = PathState::Down;
            }
        } else if self.state == PathState::Recovering && now >= self.since + RECOVERY {
            self.state = PathState::Up;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono::from_ms(ms)
    }

    fn answering(round_trip: Duration) -> PathMonitor {
        let mut path = PathMonitor::new(at(0));
        path.handle_answer(round_trip, at(0));
        path
    }

    #[test]
    fn silence_means_that_the_path_is_down_and_an_answer_that_it_works() {
        let mut path = answering(Duration::from_millis(1));
        assert_eq!(path.poll_timeout(), Some(at(1504)));
        path.handle_timeout(true, at(1503));
        assert_eq!(path.state(), PathState::Up);
        path.handle_timeout(true, at(1504));
        assert_eq!((path.state(), path.poll_timeout()), (PathState::Down, None));
        path.handle_answer(Duration::from_millis(1), at(9000));
        assert_eq!(path.state(), PathState::Recovering);
    }

    #[test]
    fn a_pause_of_this_agent_does_not_count_as_silence() {
        let mut path = answering(Duration::ZERO);
        path.handle_pause(at(3000));
        path.handle_timeout(false, at(3000));
        assert_eq!((path.state(), path.poll_timeout()), (PathState::Up, Some(at(4500))));
    }

    #[test]
    fn a_long_path_is_given_more_time_and_never_more_than_4_s() {
        for (round_trip, limit) in [(100, 1900), (600, 3900), (3000, 4000)] {
            assert_eq!(answering(Duration::from_millis(round_trip)).poll_timeout(), Some(at(limit)));
        }
        assert_eq!(PathMonitor::new(at(0)).poll_timeout(), Some(at(4000)));
        let mut path = answering(Duration::from_millis(500));
        path.handle_answer(Duration::from_millis(100), at(0));
        assert_eq!(path.patience(), Duration::from_millis(1900));
    }

    #[test]
    fn a_path_that_was_down_is_relied_on_after_30_s_without_a_break() {
        let mut path = answering(Duration::ZERO);
        path.handle_timeout(false, at(1500));
        for s in 10..40 {
            path.handle_answer(Duration::ZERO, at(s * 1000));
            path.handle_timeout(false, at(s * 1000));
            assert_eq!(path.state(), PathState::Recovering, "after {} s", s - 10);
        }
        path.handle_answer(Duration::ZERO, at(39_900));
        assert_eq!(path.poll_timeout(), Some(at(40_000)));
        path.handle_timeout(false, at(40_000));
        assert_eq!(path.state(), PathState::Up);
    }

    #[test]
    fn the_first_target_that_can_be_relied_on_is_used() {
        use PathState::{Down, Recovering, Up};
        let mut rng = crate::model::Rng::from_seed([1; 32]);
        let targets = [1, 2, 3].map(|n| PeerId::mint(crate::model::UnixTime::from_secs(n), &mut rng));
        for (states, chosen) in [
            ([Up, Up, Up], 0),
            ([Down, Up, Up], 1),
            ([Recovering, Up, Up], 1),
            ([Recovering, Down, Recovering], 0),
            ([Down, Down, Recovering], 2),
            ([Down, Down, Down], 0),
        ] {
            let paths = targets.into_iter().zip(states).collect();
            assert_eq!(choose(targets.into_iter(), &paths), Some(targets[chosen]), "{states:?}");
        }
        assert_eq!(choose(targets.into_iter(), &Paths::new()), Some(targets[0]));
    }

    #[test]
    fn a_path_that_never_worked_is_down_when_nothing_else_is_heard_of_the_peer() {
        let mut path = PathMonitor::new(at(0));
        path.handle_timeout(true, at(4000));
        assert_eq!((path.state(), path.poll_timeout()), (PathState::Up, Some(at(8000))));
        path.handle_timeout(false, at(8000));
        assert_eq!(path.state(), PathState::Down);
    }
}
