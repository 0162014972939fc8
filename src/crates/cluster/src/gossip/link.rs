//! The gossip state for each trusted peer: what is known about the peer, and the pending work for it.

use super::compare::{Comparison, Step};
use arctic_core::{
    model::{Mono, PeerId, PublicKey},
    wire::{
        gossip::{Digests, Facts, Heartbeat, Op},
        record::RecordKey,
    },
};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The limit on records that gossip queues to push to one peer. Records that do not fit are delivered by the next
/// gossip comparison with that peer.
pub(super) const PENDING_MAX_KEYS: usize = 4096;
/// The timeout of a gossip request. The request counts as failed if no outcome is reported within this time.
pub(super) const REQUEST_LOST_AFTER: Duration = Duration::from_secs(60);
/// The number of consecutive failed pushes to a peer after which its queued records are no longer pushed. The next
/// gossip comparison delivers them instead.
const PUSH_FAILURES_MAX: u32 = 2;
const PUSH_RETRY_AFTER: Duration = Duration::from_secs(1);

/// What a peer reported about itself in its most recent heartbeat.
#[derive(Debug, Clone)]
pub(super) struct Heard {
    pub facts: Facts,
    /// When the peer's most recent heartbeat arrived.
    pub facts_at: Mono,
    /// When the last direct message arrived from the peer's currently accepted agent process.
    pub at: Mono,
}

/// A gossip request that is waiting for its response.
#[derive(Debug, Clone)]
pub(super) struct PendingRequest<T> {
    pub sent_at: Mono,
    pub what: T,
}

#[derive(Debug, Clone)]
pub(super) struct Link {
    peer: PeerId,
    pub key: PublicKey,
    last_seen: Option<Mono>,
    is_healthy: bool,
    has_stopped: bool,
    heard: Option<Heard>,
    digests: Option<Arc<Digests>>,
    was_compared: bool,
    work: Option<Box<Work>>,
}

/// The pending gossip requests and timers for one peer.
#[derive(Debug, Clone, Default)]
pub(super) struct Work {
    /// When the next heartbeat to this peer is due.
    pub heartbeat_at: Option<Mono>,
    /// Whether the next heartbeat was explicitly requested, so that it is sent even if the peer gets no regular heartbeats.
    pub is_asked: bool,
    pub heartbeat: Option<PendingRequest<()>>,
    pub comparison: Option<Box<Comparison>>,
    pub step: Option<PendingRequest<Box<Step>>>,
    /// The records that gossip has yet to push to this peer, each with the number of times that it may still be
    /// forwarded to further peers.
    pub pending: BTreeMap<RecordKey, u8>,
    pub push_at: Mono,
    pub pending_since: Mono,
    pub push: Option<PendingRequest<Vec<(RecordKey, u8)>>>,
    pub push_failures: u32,
    /// The number of consecutive gossip comparisons with this peer that transferred no record. It determines the
    /// backoff before the next comparison.
    pub empty_comparisons: u32,
    /// The remaining backoff before the next gossip comparison with this peer: the number of its heartbeat responses
    /// whose differing digests are still to be ignored.
    pub skip: u32,
    /// The deadline under which this peer is currently listed in the gossip timer queue. It is needed to remove that
    /// entry when the deadline changes.
    pub queued: Option<Mono>,
}

impl Link {
    pub(crate) fn new(peer: PeerId, key: PublicKey, heartbeat_at: Mono, last_seen: Option<Mono>) -> Self {
        Self {
            peer,
            key,
            last_seen,
            is_healthy: last_seen.is_some(),
            has_stopped: false,
            heard: None,
            digests: None,
            was_compared: false,
            work: Some(Box::new(Work { heartbeat_at: Some(heartbeat_at), ..Work::default() })),
        }
    }

    pub(crate) fn peer(&self) -> PeerId {
        self.peer
    }

    /// Returns when the peer was last known to be alive, from a direct message or an anchor's report.
    pub(crate) fn last_seen(&self) -> Option<Mono> {
        self.last_seen
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.is_healthy
    }

    /// Sets whether the peer is healthy, and clears the flag that says it has stopped.
    pub(crate) fn set_healthy(&mut self, healthy: bool) {
        self.is_healthy = healthy;
        self.has_stopped = false;
    }

    /// Returns whether the peer announced its shutdown and no restarted agent of that peer has sent a message since.
    pub(crate) fn has_stopped(&self) -> bool {
        self.has_stopped
    }

    /// Records that the peer announced its shutdown at time `at`.
    pub(crate) fn stopped(&mut self, at: Mono) {
        self.saw(at);
        self.set_healthy(false);
        self.has_stopped = true;
    }

    pub(crate) fn saw(&mut self, at: Mono) {
        self.last_seen = Some(at);
    }

    pub(crate) fn heard(&self) -> Option<&Heard> {
        self.heard.as_ref()
    }

    pub(crate) fn heard_mut(&mut self) -> Option<&mut Heard> {
        self.heard.as_mut()
    }

    /// Returns the registry digests that the peer last reported.
    pub(crate) fn digests(&self) -> Option<&Arc<Digests>> {
        self.digests.as_ref()
    }

    /// Stores the registry digests that the peer reported. If they equal the local digests `ours`, that allocation is
    /// shared to save memory.
    pub(crate) fn set_digests(&mut self, digests: &Digests, ours: &Arc<Digests>) {
        let shared = if **ours == *digests { ours.clone() } else { Arc::new(*digests) };
        self.digests = Some(shared);
    }

    /// Returns whether a comparison with the peer has completed, or found no difference, since this process started.
    pub(crate) fn was_compared(&self) -> bool {
        self.was_compared
    }

    pub(crate) fn set_compared(&mut self) {
        self.was_compared = true;
    }

    pub(crate) fn hear(&mut self, heartbeat: &Heartbeat, ours: &Arc<Digests>, now: Mono) {
        self.heard = Some(Heard { facts: heartbeat.facts.clone(), facts_at: now, at: now });
        self.set_digests(&heartbeat.digests, ours);
    }

    pub(crate) fn work(&self) -> Option<&Work> {
        self.work.as_deref()
    }

    pub(crate) fn work_mut(&mut self) -> &mut Work {
        self.work.get_or_insert_default()
    }

    /// Returns the peer's pending gossip requests and timers, or `None` if that state has not been allocated.
    pub(crate) fn busy_mut(&mut self) -> Option<&mut Work> {
        self.work.as_deref_mut()
    }

    pub(crate) fn drop_work(&mut self) {
        self.work = None;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.work().is_none_or(Work::is_idle)
    }
}

impl Work {
    /// Queues a record for gossip to push to this peer, and sets the time of the next push to `at`.
    pub(crate) fn enqueue(&mut self, key: RecordKey, hops: u8, at: Mono, now: Mono) {
        if self.pending.is_empty() {
            self.pending_since = now;
        }
        if self.pending.len() < PENDING_MAX_KEYS || self.pending.contains_key(&key) {
            self.pending.entry(key).and_modify(|h| *h = hops.max(*h)).or_insert(hops);
        }
        self.push_at = at;
    }

    /// Queues the records of a failed gossip push to this peer for one retry after a delay. If the retry also fails,
    /// the records are left to the next gossip comparison.
    pub(crate) fn push_failed(&mut self, unsent: Vec<(RecordKey, u8)>, now: Mono) {
        self.push_failures = self.push_failures.saturating_add(1);
        if self.push_failures >= PUSH_FAILURES_MAX {
            self.pending.clear();
            return;
        }
        for (key, hops) in unsent {
            self.enqueue(key, hops, now + PUSH_RETRY_AFTER, now);
        }
    }

    /// Returns when the pending gossip request of this kind was sent to the peer, if there is one.
    pub(crate) fn sent_at(&self, op: Op) -> Option<Mono> {
        match op {
            Op::Heartbeat => self.heartbeat.as_ref().map(|request| request.sent_at),
            Op::Reconcile => self.step.as_ref().map(|request| request.sent_at),
            Op::Push => self.push.as_ref().map(|request| request.sent_at),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.comparison.is_none() && self.pending.is_empty() && Op::ALL.into_iter().all(|op| self.sent_at(op).is_none())
    }

    /// Returns the kind of a pending gossip request to this peer that has timed out at `now`, if there is one.
    pub(crate) fn lost_request(&self, now: Mono) -> Option<Op> {
        Op::ALL.into_iter().find(|op| self.sent_at(*op).is_some_and(|at| now >= at + REQUEST_LOST_AFTER))
    }

    /// Returns the next time at which a gossip request to this peer is due or a pending request times out.
    pub(crate) fn deadline(&self) -> Option<Mono> {
        let due = |op| match (op, self.sent_at(op)) {
            (_, Some(sent_at)) => Some(sent_at + REQUEST_LOST_AFTER),
            (Op::Heartbeat, None) => self.heartbeat_at,
            (Op::Reconcile, None) => self.comparison.is_some().then(Mono::default),
            (Op::Push, None) => (!self.pending.is_empty()).then_some(self.push_at),
        };
        Op::ALL.into_iter().filter_map(due).min()
    }
}
