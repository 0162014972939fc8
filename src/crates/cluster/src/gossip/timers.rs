//! The timers of the gossip state machine. Only peers with pending gossip work are in the timer queue, so the cost of
//! an event depends on the peers that it affects, not on the cluster size.

use super::{Gossip, HEARTBEAT_INTERVAL, Transmit};
use arctic_core::{
    model::{Mono, PeerId, Rng},
    wire::gossip::Op,
};
use std::{collections::BTreeSet, time::Duration};

#[derive(Debug, Clone, Default)]
pub(super) struct Timers {
    queue: BTreeSet<(Mono, PeerId)>,
}

impl Timers {
    pub(crate) fn next(&self) -> Option<(Mono, &'static str)> {
        self.queue.first().map(|(at, _)| (*at, "link"))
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

    pub(super) fn next_heartbeat(&mut self, now: Mono) -> Mono {
        now + jittered(&mut self.rng)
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
