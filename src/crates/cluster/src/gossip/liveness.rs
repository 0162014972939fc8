//! Tracks which peers are alive (cluster.md §6).

use super::{Gossip, SILENCE_LIMIT};
use arctic_core::model::{Mono, PeerId};

impl Gossip {
    /// Records that `peer` is alive, because a message came directly from it. Late messages from an agent process that
    /// has announced its shutdown are ignored.
    pub(super) fn saw(&mut self, peer: PeerId, instance: Option<&str>, now: Mono) {
        let Some(link) = self.links.get(&peer) else { return };
        let is_another = || instance.is_some() && instance != link.heard().map(|heard| heard.facts.instance.as_str());
        if !link.has_stopped() || is_another() {
            self.noticed(peer, now);
        }
    }

    /// Marks `peer` as stopped because it announced its shutdown.
    pub(super) fn saw_stop(&mut self, peer: PeerId, now: Mono) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let was_healthy = link.is_healthy();
        link.stopped(now);
        if was_healthy {
            self.events.push_back(self.status_event(peer));
        }
    }

    fn noticed(&mut self, peer: PeerId, at: Mono) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        if link.last_seen().is_none_or(|seen| at > seen) {
            link.saw(at);
        }
        if link.is_healthy() {
            return;
        }

        link.set_healthy(true);
        let silent_at = at + SILENCE_LIMIT;
        self.silence_at = Some(self.silence_at.map_or(silent_at, |known| known.min(silent_at)));
        self.events.push_back(self.status_event(peer));
    }

    /// Marks peers that have been silent for too long as unhealthy. One timer serves all peers: each scan finds the
    /// earliest time at which any peer can time out, and later messages can only postpone that time.
    pub(super) fn notice_silence(&mut self, now: Mono) {
        if self.silence_at.is_none_or(|at| now < at) {
            return;
        }
        let mut silent = Vec::new();
        let mut next = None;
        for link in self.links.values_mut().filter(|link| link.is_healthy()) {
            let at = link.last_seen().map_or(now, |seen| seen + SILENCE_LIMIT);
            if at <= now {
                link.set_healthy(false);
                silent.push(link.peer());
            } else {
                next = Some(next.map_or(at, |first: Mono| first.min(at)));
            }
        }
        self.silence_at = next;
        silent.sort_unstable();
        for peer in silent {
            self.events.push_back(self.status_event(peer));
        }
    }
}
