//! Tracks which peers are alive (cluster.md §6).
//!
//! In a large cluster, a peer's heartbeats reach each other peer only occasionally, so peers forward liveness updates
//! in between. Each update carries its age and hop count, which bounds the error that forwarding adds. A lying peer can
//! make a dead peer look alive while it keeps lying, and for at most [`Gossip::silence_limit`] afterwards.

use super::{Gossip, HEARTBEAT_ALL_PEERS, HEARTBEAT_FANOUT_PEERS, HEARTBEAT_INTERVAL, SILENCE_LIMIT};
use arctic_core::{
    model::{Mono, PeerId},
    wire::gossip::liveness::{AGE_MAX, HOPS_MAX, LIVENESS_UPDATES_MAX, LivenessUpdate, LivenessUpdates, Tail},
};
use std::time::Duration;

/// A forwarded report that a peer is alive is used only if it is at least this much newer than the peer's known
/// last-seen time. Smaller improvements would only add noise.
const UPDATE_GAIN_MIN: Duration = Duration::from_secs(2);
/// The time that the receiver of a forwarded report that a peer is alive adds to the report's age, so that network
/// latency does not make the report look newer than it is.
const RELAY_DELAY: Duration = Duration::from_millis(300);
/// The number of gossip messages in which this agent forwards one report that a peer is alive.
const SENDS_PER_UPDATE: u8 = 6;
/// The limit on peers whose liveness updates wait to be forwarded. Beyond it, the oldest update is dropped.
const LIVENESS_QUEUE_MAX_PEERS: usize = 1024;
/// The estimate that only one in this many forwarded reports that a peer is alive is new to its receiver. It is used to
/// calculate how long such reports take to spread through a large cluster.
const REDUNDANCY: u32 = 4;

impl Gossip {
    /// Returns whether some member sends its heartbeats to random peers, and so depends on liveness updates.
    fn forwards_liveness(&self) -> bool {
        self.is_large() || (self.links.len() > HEARTBEAT_ALL_PEERS && !self.contacts.older.is_empty())
    }

    /// Returns whether there are too many peers to send each a heartbeat. Once contacts have been reviewed, only the
    /// peers of releases without anchors count, because rosters cover the others.
    pub(super) fn is_large(&self) -> bool {
        self.links.len() > HEARTBEAT_ALL_PEERS
            && (self.contacts.since.is_none() || self.contacts.older.len() > HEARTBEAT_ALL_PEERS)
    }

    /// Returns how long a peer may go without a heartbeat or liveness update before it is unhealthy. This is 30 s, or
    /// three times the expected propagation delay for this cluster size if that is longer.
    pub fn silence_limit(&self) -> Duration {
        if self.is_large() { SILENCE_LIMIT.max(3 * self.propagation_delay()) } else { SILENCE_LIMIT }
    }

    /// Returns the expected time for a liveness update about a peer to reach this agent. The time grows with the size
    /// of the cluster, because a heartbeat carries at most [`LIVENESS_UPDATES_MAX`] updates. It is one heartbeat
    /// interval plus the time needed to receive a new update about every peer.
    fn propagation_delay(&self) -> Duration {
        let a_round = 2 * HEARTBEAT_FANOUT_PEERS as u32 * LIVENESS_UPDATES_MAX as u32;
        HEARTBEAT_INTERVAL + HEARTBEAT_INTERVAL * self.links.len() as u32 * REDUNDANCY / a_round
    }

    /// Records that `peer` is alive, because a message came directly from it. Late messages from an agent process that
    /// has announced its shutdown are ignored.
    pub(super) fn saw(&mut self, peer: PeerId, instance: Option<&str>, now: Mono) {
        let Some(link) = self.links.get(&peer) else { return };
        let is_another = || instance.is_some() && instance != link.heard().map(|heard| heard.facts.instance.as_str());
        if !link.has_stopped() || is_another() {
            self.noticed(peer, now, 0);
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

    /// Updates the last-seen times of other peers from the liveness updates that `from` forwarded, if those are newer.
    pub(super) fn take_liveness_updates(&mut self, from: PeerId, updates: &LivenessUpdates, now: Mono) {
        if !self.is_large() {
            return;
        }
        let limit = self.silence_limit();
        for update in &updates.0 {
            let age = update.age + RELAY_DELAY;
            let Some(link) = self.links.of_tail(update.of).filter(|link| link.peer() != from) else { continue };
            let Some(since_start) = now.since_start().checked_sub(age).filter(|_| age < limit) else { continue };
            let at = Mono::from_duration(since_start);
            if link.last_seen().is_none_or(|seen| at >= seen + UPDATE_GAIN_MIN) {
                let peer = link.peer();
                self.noticed(peer, at, update.hops);
            }
        }
    }

    fn noticed(&mut self, peer: PeerId, at: Mono, hops: u8) {
        let (limit, forwards) = (self.silence_limit(), self.forwards_liveness());
        let Some(link) = self.links.get_mut(&peer) else { return };
        let before = link.last_seen();
        if before.is_none_or(|seen| at > seen) {
            link.saw(at, hops);
        }
        if forwards
            && hops < HOPS_MAX
            && !link.is_queued_for_forwarding()
            && before.is_none_or(|seen| at >= seen + UPDATE_GAIN_MIN)
        {
            link.set_queued_for_forwarding(true);
            self.liveness_queue.push_back((peer, 0));
            self.bound_liveness_queue();
        }
        let Some(link) = self.links.get_mut(&peer).filter(|link| !link.is_healthy()) else { return };
        link.set_healthy(true);
        let silent_at = at + limit;
        self.silence_at = Some(self.silence_at.map_or(silent_at, |known| known.min(silent_at)));
        self.events.push_back(self.status_event(peer));
    }

    fn bound_liveness_queue(&mut self) {
        while self.liveness_queue.len() > LIVENESS_QUEUE_MAX_PEERS {
            let oldest = self.liveness_queue.pop_front();
            if let Some(link) = oldest.and_then(|(peer, _)| self.links.get_mut(&peer)) {
                link.set_queued_for_forwarding(false);
            }
        }
    }

    /// Returns the liveness updates about other peers to include in a heartbeat to `to`.
    pub(super) fn outgoing_liveness_updates(&mut self, to: PeerId) -> LivenessUpdates {
        let mut updates = Vec::new();
        if !self.is_large() && !self.contacts.older.contains(&to) {
            return LivenessUpdates(updates);
        }
        let limit = self.silence_limit().min(AGE_MAX);
        for _ in 0..self.liveness_queue.len() {
            if updates.len() == LIVENESS_UPDATES_MAX {
                break;
            }
            let Some((peer, told)) = self.liveness_queue.pop_front() else { break };
            let Some(link) = self.links.get_mut(&peer) else { continue };
            let age = link.last_seen().map_or(AGE_MAX, |seen| self.now - seen);
            if age >= limit || told >= SENDS_PER_UPDATE || link.hops() >= HOPS_MAX || link.has_stopped() {
                link.set_queued_for_forwarding(false);
                continue;
            }
            if peer != to {
                updates.push(LivenessUpdate { of: Tail::of(peer), age, hops: link.hops() + 1 });
            }
            self.liveness_queue.push_back((peer, told + u8::from(peer != to)));
        }
        LivenessUpdates(updates)
    }

    /// Marks peers that have been silent for too long as unhealthy. One timer serves all peers: each scan finds the
    /// earliest time at which any peer can time out, and later messages can only postpone that time.
    pub(super) fn notice_silence(&mut self, now: Mono) {
        if self.silence_at.is_none_or(|at| now < at) {
            return;
        }
        let limit = self.silence_limit();
        let mut silent = Vec::new();
        let mut next = None;
        for link in self.links.values_mut().filter(|link| link.is_healthy()) {
            let at = link.last_seen().map_or(now, |seen| seen + limit);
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
