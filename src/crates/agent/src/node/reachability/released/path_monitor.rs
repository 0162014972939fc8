//! Tracks whether the path to a target peer is up, based on the responses to periodic probes.

use arctic_core::{model::Mono, routing::PathState};
use std::time::Duration;

/// The fixed part of the time without a probe response after which the path to a target peer counts as down.
/// `SILENCE_ROUND_TRIPS` RTTs are added to it. A lost packet does not mean a lost probe, because the probes use TCP.
const SILENCE_MIN: Duration = Duration::from_millis(1500);
const SILENCE_ROUND_TRIPS: u32 = 4;
/// The longest time without a probe response before a path counts as down. This value is also used while the path's RTT
/// is unknown.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// How long the path to a preferred target peer must work after an outage before a service switches back to that peer
/// from a fallback target.
const RECOVERY: Duration = Duration::from_secs(30);
/// The smoothing factor of a path's RTT estimate. A sample above the estimate gets a weight of 1 divided by this value.
/// A lower sample replaces the estimate, so that delays on a busy host are not mistaken for a high-latency path.
const RTT_AVERAGE_DIVISOR: u32 = 8;

/// Decides whether the path to one target peer is up, down or recovering, from the responses to periodic probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathMonitor {
    state: PathState,
    /// When the last probe response arrived on this path, or when probing began if there was none.
    last_response_at: Mono,
    /// When the path to the target peer last changed from down to working.
    since: Mono,
    round_trip: Option<Duration>,
}

impl PathMonitor {
    pub fn new(now: Mono) -> Self {
        Self { state: PathState::Up, last_response_at: now, since: now, round_trip: None }
    }

    pub fn state(&self) -> PathState {
        self.state
    }

    /// Returns the time without a response after which the path counts as down.
    pub fn patience(&self) -> Duration {
        self.round_trip.map_or(SILENCE_MAX, |rtt| (SILENCE_MIN + SILENCE_ROUND_TRIPS * rtt).min(SILENCE_MAX))
    }

    pub fn handle_answer(&mut self, round_trip: Duration, now: Mono) {
        let known = self.round_trip.unwrap_or(round_trip);
        let average = (known * (RTT_AVERAGE_DIVISOR - 1) + round_trip) / RTT_AVERAGE_DIVISOR;
        (self.round_trip, self.last_response_at) = (Some(average.min(round_trip)), now);
        if self.state == PathState::Down {
            (self.state, self.since) = (PathState::Recovering, now);
        }
    }

    /// Restarts the timeout of the path to a target peer after this agent's process was paused. The agent sent no
    /// probes during the pause, so the missing responses say nothing about the path.
    pub fn handle_pause(&mut self, now: Mono) {
        self.last_response_at = now;
    }

    /// Returns the time of the next state change of the path to a target peer, assuming that no probe response arrives
    /// first. At that time the path either times out or completes its recovery period. Returns `None` while the path is
    /// down.
    pub fn poll_timeout(&self) -> Option<Mono> {
        let silent = self.last_response_at + self.patience();
        match self.state {
            PathState::Up => Some(silent),
            PathState::Recovering => Some(silent.min(self.since + RECOVERY)),
            PathState::Down => None,
        }
    }

    /// Updates the state of the path to a target peer when the path's timer expires. `is_heard` says whether the peer's
    /// heartbeats still arrive. Heartbeats keep the path up only if no probe has ever succeeded, because a firewall may
    /// block the probes while it allows the service's traffic.
    pub fn handle_timeout(&mut self, is_heard: bool, now: Mono) {
        if self.state != PathState::Down && now >= self.last_response_at + self.patience() {
            if self.round_trip.is_none() && is_heard {
                self.last_response_at = now;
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
    fn a_timeout_marks_the_path_down_and_a_response_starts_its_recovery() {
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
    fn a_path_that_was_down_is_up_after_30_s_without_a_failure() {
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
    fn a_path_that_never_worked_is_down_only_if_the_peer_sends_no_heartbeats() {
        let mut path = PathMonitor::new(at(0));
        path.handle_timeout(true, at(4000));
        assert_eq!((path.state(), path.poll_timeout()), (PathState::Up, Some(at(8000))));
        path.handle_timeout(false, at(8000));
        assert_eq!(path.state(), PathState::Down);
    }
}
