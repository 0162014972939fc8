//! Makes a link idle while neither gossip nor traffic needs it. The health of its peer then comes from the anchors' reports.

use super::{ChannelPath, Deadline, IDLE_LIMIT, Link};
use crate::gossip::Contact;
use arctic_core::{model::Mono, routing::PathState};

impl Link {
    pub fn set_contact(&mut self, contact: Contact, now: Mono) {
        let is_back = matches!((self.contact, contact), (Contact::Unknown | Contact::Silent, Contact::Reported { .. }));
        // Drop a heartbeat that is still waiting for a path. Otherwise an anchor that comes back would have to relay one for
        // every pair of its followers.
        if is_back && self.needed_at == self.heartbeat_at {
            self.needed_at = None;
        }
        self.contact = contact;
        self.advance(now);
    }

    /// Reports that a service has open connections to the peer.
    pub fn handle_open_flows(&mut self, now: Mono) {
        self.used_at = Some(now);
        self.advance(now);
    }

    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Returns whether dialling `path` would only retry a failed attempt, with no new traffic or request waiting for it. The
    /// driver rate-limits such dials. A dial to an anchor never counts as one.
    pub fn is_background_dial(&self, path: &ChannelPath) -> bool {
        let failed = self.candidates.iter().find(|candidate| candidate.path == *path && candidate.failures > 0);
        self.contact != Contact::Anchor
            && failed.is_some_and(|candidate| self.traffic_at.max(self.requested_at) < candidate.failed_from)
    }

    pub(super) fn judge_idleness(&mut self, deadline: &mut Deadline) {
        let is_idle = !self.contact.is_direct() && self.used_at.is_none_or(|at| deadline.has_passed(at + IDLE_LIMIT));
        if std::mem::replace(&mut self.is_idle, is_idle) && !is_idle && self.chosen.is_none() {
            // Restart the search timer, because the idle time was not an outage. Forget the last RTT too, because setting up a
            // new connection takes longer than a probe on an open one.
            (self.searching_since, self.round_trips.latest) = (Some(deadline.now), None);
        }
    }

    /// Updates whether services may use the peer of an idle link as their target.
    pub(super) fn follow_gossip(&mut self, deadline: &mut Deadline) {
        self.health.silent_since = None;
        match self.contact {
            _ if self.session.responds() => self.health.handle_heard(deadline.now),
            Contact::Reported { .. } => self.health.handle_heard(deadline.now),
            // A peer that gossip finds silent is down only if no channel works, since gossip may just be rejecting its clock.
            Contact::Silent if self.chosen.is_none() => self.health.state = PathState::Down,
            _ => {}
        }
        self.health.advance(false, &self.round_trips, deadline);
    }
}
