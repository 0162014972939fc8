//! The timers of the gossip state machine. Only peers with pending gossip work are in the timer queue, so the cost of
//! an event depends on the peers that it affects, not on the cluster size.

use super::{Gossip, HEARTBEAT_FANOUT_PEERS, HEARTBEAT_INTERVAL, Transmit};
use arctic_core::{
    model::{Mono, PeerId, Rng},
    wire::gossip::Op,
};
use std::{collections::BTreeSet, time::Duration};

/// The limit on random draws when gossip looks for a healthy peer to send a heartbeat to, or for an unhealthy peer to
/// probe. If no draw matches, the heartbeat goes to the last peer drawn.
const DRAWS_MAX: u32 = 8;
/// In a large cluster, one in this many heartbeats goes to a peer that appears dead, if there is one. These probes
/// never stop, so a network partition heals without intervention.
const PROBE_EVERY_BEATS: u64 = 8;

#[derive(Debug, Clone, Default)]
pub(super) struct Timers {
    queue: BTreeSet<(Mono, PeerId)>,
    /// When the next heartbeat to a random peer is due. It is `None` in a small cluster, in which every peer has its
    /// own heartbeat timer.
    pub beat_at: Option<Mono>,
    beats: u64,
}

impl Timers {
    pub fn next(&self) -> Option<(Mono, &'static str)> {
        let link = self.queue.first().map(|(at, _)| (*at, "link"));
        let beat = self.beat_at.map(|at| (at, "heartbeat"));
        [link, beat].into_iter().flatten().min()
    }
}

impl Gossip {
    /// Reschedules a peer in the gossip timer queue at its current deadline. Call it after every change to the peer's
    /// pending requests or timers.
    pub(super) fn touch(&mut self, peer: PeerId) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let Some(work) = link.busy_mut() else { return };
        let due = work.deadline();
        if work.queued != due {
            let before = std::mem::replace(&mut work.queued, due);
            if let Some(at) = before {
                self.timers.queue.remove(&(at, peer));
            }
            if let Some(at) = due {
                self.timers.queue.insert((at, peer));
            }
        }
        if due.is_none() && work.empty_comparisons == 0 {
            link.drop_work();
        }
    }

    /// Reports that a peer's heartbeat and its response held nothing new. One exchange informs both sides, so this agent
    /// postpones its own heartbeat by the shortest interval, and the two take turns.
    pub fn handle_unchanged(&mut self, peer: PeerId, now: Mono) {
        let work = self.links.get_mut(&peer).and_then(|link| link.busy_mut());
        if let Some(due) = work.and_then(|work| work.heartbeat_at.as_mut()).filter(|due| **due > now) {
            *due = (*due).max(now + HEARTBEAT_INTERVAL * 4 / 5);
            self.touch(peer);
        }
    }

    /// Makes a peer's next regular heartbeat due no later than `at`.
    pub(super) fn advance_heartbeat(&mut self, peer: PeerId, at: Mono) {
        if let Some(due) = self.links.get_mut(&peer).and_then(|link| link.busy_mut()?.heartbeat_at.as_mut()) {
            *due = at.min(*due);
            self.touch(peer);
        }
    }

    /// Removes a peer from the gossip timer queue. Call it before the peer's gossip state is dropped.
    pub(super) fn unqueue(&mut self, peer: PeerId) {
        let queued = self.links.get(&peer).and_then(|link| link.work()?.queued);
        if let Some(at) = queued {
            self.timers.queue.remove(&(at, peer));
        }
    }

    /// Queues the gossip requests that are due and marks silent peers as unhealthy.
    pub(super) fn drive(&mut self, now: Mono) {
        self.resolve_withheld(now);
        self.update_schedule(now);
        self.draw_heartbeats(now);
        while let Some((at, peer)) = self.timers.queue.first().copied()
            && at <= now
        {
            self.attend(peer, now);
        }
        self.notice_silence(now);
        self.update_contested();
    }

    fn attend(&mut self, peer: PeerId, now: Mono) {
        while let Some(op) = self.links.get(&peer).and_then(|link| link.work()?.lost_request(now)) {
            self.request_failed(peer, op, now);
        }
        for due in [Gossip::due_heartbeat, Gossip::due_step, Gossip::due_push] {
            let transmit: Option<Transmit> = due(self, peer, now);
            self.transmits.extend(transmit);
        }
        self.touch(peer);
    }

    /// Switches the heartbeat schedule when the cluster becomes, or stops being, too large for heartbeats to every
    /// peer. A small cluster has one timer per peer, and a large cluster draws peers at random.
    pub(super) fn update_schedule(&mut self, now: Mono) {
        if self.is_large() == self.timers.beat_at.is_some() {
            return;
        }
        let is_large = self.is_large();
        self.timers.beat_at = is_large.then_some(now);
        for peer in self.links.keys().collect::<Vec<_>>() {
            let Some(link) = self.links.get_mut(&peer) else { continue };
            if is_large {
                link.busy_mut().into_iter().for_each(|work| work.heartbeat_at = None);
            } else if link.work().is_none_or(|work| work.heartbeat_at.is_none()) {
                let wait = Duration::from_millis(self.rng.below(HEARTBEAT_INTERVAL.as_millis() as u64));
                link.work_mut().heartbeat_at = Some(now + wait);
            }
            self.touch(peer);
        }
        self.silence_at = Some(now);
    }

    /// Selects a random peer for the next heartbeat in a large cluster. The heartbeats are spread over the interval, so
    /// that liveness updates can propagate between them.
    fn draw_heartbeats(&mut self, now: Mono) {
        if self.timers.beat_at.is_none_or(|at| now < at) {
            return;
        }
        self.timers.beat_at = Some(now + jittered(&mut self.rng) / HEARTBEAT_FANOUT_PEERS as u32);
        self.timers.beats += 1;
        let wants_healthy = !self.timers.beats.is_multiple_of(PROBE_EVERY_BEATS);
        if let Some(peer) = self.draw_at_random(wants_healthy) {
            self.schedule_heartbeat_now(peer, now);
        }
    }

    /// Selects a random peer that is healthy or unhealthy, as requested. After `DRAWS_MAX` tries without a match, it
    /// returns the last peer tried.
    fn draw_at_random(&mut self, wants_healthy: bool) -> Option<PeerId> {
        let mut drawn = None;
        for _ in 0..DRAWS_MAX {
            let at = self.rng.below(self.links.len() as u64) as usize;
            let link = self.links.nth(at)?;
            drawn = Some(link.peer());
            if link.is_healthy() == wants_healthy {
                break;
            }
        }
        drawn
    }

    pub(super) fn next_heartbeat(&mut self, now: Mono) -> Option<Mono> {
        (!self.is_large()).then(|| now + jittered(&mut self.rng))
    }

    pub(super) fn request_failed(&mut self, peer: PeerId, op: Op, now: Mono) {
        let Some(work) = self.links.get_mut(&peer).and_then(|link| link.busy_mut()) else { return };
        match op {
            Op::Heartbeat => work.heartbeat = None,
            Op::Reconcile => self.end_comparison(peer, now),
            Op::Push => {
                if let Some(request) = work.push.take() {
                    work.push_failed(request.what, now);
                }
            }
        }
    }
}

/// Returns the heartbeat interval of 10 s with a random jitter of ± 20 %.
fn jittered(rng: &mut Rng) -> Duration {
    let whole = HEARTBEAT_INTERVAL.as_millis() as u64;
    Duration::from_millis(whole * 4 / 5 + rng.below(whole * 2 / 5 + 1))
}
