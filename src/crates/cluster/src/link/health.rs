//! Decides whether services may use a peer as their target.

use super::{Deadline, round_trips::RoundTrips};
use arctic_core::{model::Mono, routing::PathState};
use std::time::Duration;

/// How long a target must work after a failure before services prefer it again to a fallback target.
const RECOVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub(super) struct Health {
    pub state: PathState,
    /// Since when the link has waited for a response on any path.
    pub silent_since: Option<Mono>,
    /// When the peer last came back, or last failed to deliver.
    troubled_at: Mono,
}

impl Health {
    pub(crate) fn new(now: Mono) -> Self {
        Self { state: PathState::Up, silent_since: None, troubled_at: now }
    }

    pub(crate) fn handle_heard(&mut self, now: Mono) {
        self.silent_since = None;
        if self.state == PathState::Down {
            (self.state, self.troubled_at) = (PathState::Recovering, now);
        }
    }

    pub(crate) fn handle_undelivered(&mut self, now: Mono) {
        if self.state != PathState::Down {
            (self.state, self.troubled_at) = (PathState::Recovering, now);
        }
    }

    /// Marks the peer as down if it has been silent for too long, or as up once it has worked for `RECOVERY`. `is_waiting` says
    /// whether the link has no working path, or waits for a response.
    pub(crate) fn advance(&mut self, is_waiting: bool, round_trips: &RoundTrips, deadline: &mut Deadline) {
        if is_waiting && deadline.has_passed(*self.silent_since.get_or_insert(deadline.now) + round_trips.patience()) {
            self.state = PathState::Down;
        }
        if self.state == PathState::Recovering && deadline.has_passed(self.troubled_at + RECOVERY) {
            self.state = PathState::Up;
        }
    }
}
