//! Challenges the fresh flows of a path, to learn which of them work and how long their round trips are.

use super::{Alarm, is_same, is_shorter};
use arctic_core::model::{Mono, Path};
use std::time::Duration;

/// Each flow gets this many challenges, one in each `CHALLENGE_INTERVAL`. It must answer two of them, because some
/// firewalls pass only a flow's first packet.
const CHALLENGES: u32 = 4;
const CHALLENGE_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSES_MIN: u32 = 2;
/// One flow comes from a port of this end, and one from a port of the peer.
const FLOWS_MAX: usize = 2;

#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub path: Path,
    /// The shortest round trip of its challenges.
    pub round_trip: Duration,
    challenges: u32,
    responses: u32,
}

pub(super) struct Candidates {
    flows: Vec<Candidate>,
    challenge_at: Mono,
    pub ends_at: Mono,
}

impl Candidates {
    pub(crate) fn new(now: Mono, own: Path, round_trip: Duration) -> Self {
        let mut candidates = Self { flows: vec![], challenge_at: now, ends_at: now + Self::length(round_trip) };
        candidates.add(own);
        candidates
    }

    /// Returns how long the search takes. The peer's flow appears after one round trip, and its last response takes another.
    pub(crate) fn length(round_trip: Duration) -> Duration {
        2 * round_trip + (CHALLENGES + 1) * CHALLENGE_INTERVAL
    }

    pub(crate) fn add(&mut self, path: Path) {
        if self.flows.len() < FLOWS_MAX && !self.flows.iter().any(|flow| is_same(flow.path, path)) {
            self.flows.push(Candidate { path, round_trip: Duration::MAX, challenges: 0, responses: 0 });
        }
    }

    /// Returns the flows that must be challenged now.
    pub(crate) fn due_challenges(&mut self, alarm: &mut Alarm) -> Vec<Path> {
        if !alarm.is_due(self.challenge_at) {
            return vec![];
        }
        self.challenge_at = alarm.now + CHALLENGE_INTERVAL;
        alarm.ring_in(CHALLENGE_INTERVAL);

        let mut due = vec![];
        for flow in self.flows.iter_mut().filter(|flow| flow.challenges < CHALLENGES) {
            flow.challenges += 1;
            due.push(flow.path);
        }
        due
    }

    pub(crate) fn on_response(&mut self, path: Path, round_trip: Duration) {
        if let Some(flow) = self.flows.iter_mut().find(|flow| flow.path == path) {
            flow.round_trip = flow.round_trip.min(round_trip);
            flow.responses += 1;
        }
    }

    /// Returns the flow to try. This end's own comes first, so that the receiver of a transfer stays on its main port.
    pub(crate) fn best(&self) -> Option<Candidate> {
        let working = self.flows.iter().copied().filter(|flow| flow.responses >= RESPONSES_MIN);
        working.reduce(|best, other| if is_shorter(other.round_trip, best.round_trip) { other } else { best })
    }
}
