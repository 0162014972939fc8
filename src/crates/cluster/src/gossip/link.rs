//! The gossip state for each trusted peer: what is known about the peer, and the pending work for it. The state for an
//! idle peer must be small, because a simulation of 10,000 agents holds a hundred million of them in memory.

use super::compare::{Comparison, Step};
use arctic_core::{
    model::{Mono, OrderBy, PeerId, PublicKey},
    wire::{
        gossip::{Digests, Facts, Heartbeat, Op, liveness::Tail},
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
    liveness: Liveness,
    rest: Option<Box<Rest>>,
}

const _: () = assert!(size_of::<Link>() <= 64, "idle links are compact");

/// The part of a peer's gossip state that is allocated only once a message has arrived from the peer or there is
/// something to send to it.
#[derive(Debug, Clone, Default)]
struct Rest {
    heard: Option<Heard>,
    digests: Option<Arc<Digests>>,
    was_compared: bool,
    work: Option<Box<Work>>,
}

/// A peer's liveness, packed into 64 bits. The upper 48 bits are the last-seen time in milliseconds, rounded up. Bits 8
/// to 15 are the hop count of the last update. The lowest bits say whether the peer was ever seen, is healthy, has an
/// update waiting to be forwarded, and has announced its shutdown.
#[derive(Debug, Clone, Copy, Default)]
struct Liveness(u64);

impl Liveness {
    const SEEN: u64 = 1;
    const HEALTHY: u64 = 2;
    const QUEUED: u64 = 4;
    const STOPPED: u64 = 8;
    const HOPS_SHIFT: u32 = 8;
    const MS_SHIFT: u32 = 16;

    fn set(&mut self, flag: u64, on: bool) {
        self.0 = if on { self.0 | flag } else { self.0 & !flag };
    }
}

/// The pending gossip requests and timers for one peer.
#[derive(Debug, Clone, Default)]
pub(super) struct Work {
    /// When the next heartbeat to this peer is due. In a large cluster it is `None` until the peer is randomly selected
    /// for a heartbeat.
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
    pub fn new(peer: PeerId, key: PublicKey, heartbeat_at: Option<Mono>, last_seen: Option<Mono>) -> Self {
        let mut link = Self { peer, key, liveness: Liveness::default(), rest: None };
        if let Some(at) = last_seen {
            link.saw(at, 0);
            link.set_healthy(true);
        }
        if heartbeat_at.is_some() {
            link.work_mut().heartbeat_at = heartbeat_at;
        }
        link
    }

    pub fn peer(&self) -> PeerId {
        self.peer
    }

    /// Returns when the peer was last known to be alive, from a direct message or a forwarded update.
    pub fn last_seen(&self) -> Option<Mono> {
        (self.liveness.0 & Liveness::SEEN != 0).then(|| Mono::from_ms(self.liveness.0 >> Liveness::MS_SHIFT))
    }

    pub fn is_healthy(&self) -> bool {
        self.liveness.0 & Liveness::HEALTHY != 0
    }

    /// Sets whether the peer is healthy, and clears the flag that says it has stopped.
    pub fn set_healthy(&mut self, healthy: bool) {
        self.liveness.set(Liveness::HEALTHY, healthy);
        self.liveness.set(Liveness::STOPPED, false);
    }

    /// Returns whether the peer announced its shutdown and no restarted agent of that peer has sent a message since.
    pub fn has_stopped(&self) -> bool {
        self.liveness.0 & Liveness::STOPPED != 0
    }

    /// Records that the peer announced its shutdown at time `at`.
    pub fn stopped(&mut self, at: Mono) {
        self.saw(at, 0);
        self.set_healthy(false);
        self.liveness.set(Liveness::STOPPED, true);
    }

    /// Returns whether the latest report that this peer is alive is waiting to be forwarded to other peers.
    pub fn is_queued_for_forwarding(&self) -> bool {
        self.liveness.0 & Liveness::QUEUED != 0
    }

    pub fn set_queued_for_forwarding(&mut self, is_queued: bool) {
        self.liveness.set(Liveness::QUEUED, is_queued);
    }

    /// Returns how many times the latest report that this peer is alive was forwarded before it reached this agent.
    pub fn hops(&self) -> u8 {
        (self.liveness.0 >> Liveness::HOPS_SHIFT) as u8
    }

    pub fn saw(&mut self, at: Mono, hops: u8) {
        let ms = at.since_start().as_nanos().div_ceil(1_000_000) as u64;
        let flags = self.liveness.0 & (Liveness::HEALTHY | Liveness::QUEUED) | Liveness::SEEN;
        self.liveness.0 = ms << Liveness::MS_SHIFT | u64::from(hops) << Liveness::HOPS_SHIFT | flags;
    }

    fn rest_mut(&mut self) -> &mut Rest {
        self.rest.get_or_insert_default()
    }

    pub fn heard(&self) -> Option<&Heard> {
        self.rest.as_ref()?.heard.as_ref()
    }

    pub fn heard_mut(&mut self) -> Option<&mut Heard> {
        self.rest.as_mut()?.heard.as_mut()
    }

    /// Returns the registry digests that the peer last reported.
    pub fn digests(&self) -> Option<&Arc<Digests>> {
        self.rest.as_ref()?.digests.as_ref()
    }

    /// Stores the registry digests that the peer reported. If they equal the local digests `ours`, that allocation is
    /// shared to save memory.
    pub fn set_digests(&mut self, digests: &Digests, ours: &Arc<Digests>) {
        let shared = if **ours == *digests { ours.clone() } else { Arc::new(*digests) };
        self.rest_mut().digests = Some(shared);
    }

    /// Returns whether a comparison with the peer has completed, or found no difference, since this process started.
    pub fn was_compared(&self) -> bool {
        self.rest.as_ref().is_some_and(|rest| rest.was_compared)
    }

    pub fn set_compared(&mut self) {
        self.rest_mut().was_compared = true;
    }

    pub fn hear(&mut self, heartbeat: &Heartbeat, ours: &Arc<Digests>, now: Mono) {
        self.rest_mut().heard = Some(Heard { facts: heartbeat.facts.clone(), facts_at: now, at: now });
        self.set_digests(&heartbeat.digests, ours);
    }

    pub fn work(&self) -> Option<&Work> {
        self.rest.as_ref()?.work.as_deref()
    }

    pub fn work_mut(&mut self) -> &mut Work {
        self.rest_mut().work.get_or_insert_default()
    }

    /// Returns the peer's pending gossip requests and timers, or `None` if that state has not been allocated.
    pub fn busy_mut(&mut self) -> Option<&mut Work> {
        self.rest.as_mut()?.work.as_deref_mut()
    }

    pub fn drop_work(&mut self) {
        if let Some(rest) = &mut self.rest {
            rest.work = None;
            if rest.heard.is_none() && rest.digests.is_none() {
                self.rest = None;
            }
        }
    }

    pub fn is_idle(&self) -> bool {
        self.work().is_none_or(Work::is_idle)
    }
}

impl Work {
    /// Queues a record for gossip to push to this peer, and sets the time of the next push to `at`.
    pub fn enqueue(&mut self, key: RecordKey, hops: u8, at: Mono, now: Mono) {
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
    pub fn push_failed(&mut self, unsent: Vec<(RecordKey, u8)>, now: Mono) {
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
    pub fn sent_at(&self, op: Op) -> Option<Mono> {
        match op {
            Op::Heartbeat => self.heartbeat.as_ref().map(|request| request.sent_at),
            Op::Reconcile => self.step.as_ref().map(|request| request.sent_at),
            Op::Push => self.push.as_ref().map(|request| request.sent_at),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.comparison.is_none() && self.pending.is_empty() && Op::ALL.into_iter().all(|op| self.sent_at(op).is_none())
    }

    /// Returns the kind of a pending gossip request to this peer that has timed out at `now`, if there is one.
    pub fn lost_request(&self, now: Mono) -> Option<Op> {
        Op::ALL.into_iter().find(|op| self.sent_at(*op).is_some_and(|at| now >= at + REQUEST_LOST_AFTER))
    }

    /// Returns the next time at which a gossip request to this peer is due or a pending request times out.
    pub fn deadline(&self) -> Option<Mono> {
        let due = |op| match (op, self.sent_at(op)) {
            (_, Some(sent_at)) => Some(sent_at + REQUEST_LOST_AFTER),
            (Op::Heartbeat, None) => self.heartbeat_at,
            (Op::Reconcile, None) => self.comparison.is_some().then(Mono::default),
            (Op::Push, None) => (!self.pending.is_empty()).then_some(self.push_at),
        };
        Op::ALL.into_iter().filter_map(due).min()
    }
}

/// The gossip state of all trusted peers, sorted by the last 48 bits of the peer id, which are random. It is a sorted
/// list because a map would need 50 % more memory.
#[derive(Debug, Clone, Default)]
pub(super) struct Links {
    list: Vec<Link>,
    /// The position in the peer list at which each bucket begins. Peers are put into buckets by the random end of their
    /// id, so a lookup examines only one or two peers.
    starts: Vec<u32>,
}

/// The average number of peers in one bucket of the table that finds a peer's gossip state by its id.
const LINKS_PER_BUCKET: usize = 2;

type Rank = (Tail, PeerId);

fn rank(peer: PeerId) -> Rank {
    (Tail::of(peer), peer)
}

impl Links {
    pub fn from_links(links: impl IntoIterator<Item = Link>) -> Self {
        let mut list: Vec<Link> = links.into_iter().collect();
        list.order_by_key(|link| rank(link.peer));
        list.shrink_to_fit();
        let mut links = Self { list, starts: Vec::new() };
        links.divide();
        links
    }

    /// Rebuilds the buckets of the table that finds a peer's gossip state by its id, to suit the current number of peers.
    fn divide(&mut self) {
        let parts = self.list.len() / LINKS_PER_BUCKET + 1;
        self.starts = vec![0; parts + 1];
        for at in 0..self.list.len() {
            let part = self.part(Tail::of(self.list[at].peer));
            self.starts[part + 1] += 1;
        }
        for part in 0..parts {
            self.starts[part + 1] += self.starts[part];
        }
    }

    fn part(&self, tail: Tail) -> usize {
        let parts = self.starts.len().saturating_sub(1) as u128;
        ((u128::from(tail.0) * parts) >> 48) as usize
    }

    fn position(&self, wanted: &Rank) -> Result<usize, usize> {
        let part = self.part(wanted.0);
        let Some([low, high]) = self.starts.get(part..part + 2) else { return Err(0) };
        let (low, high) = (*low as usize, *high as usize);
        let found = self.list[low..high].binary_search_by(|link| rank(link.peer).cmp(wanted));
        found.map(|i| i + low).map_err(|i| i + low)
    }

    /// Updates the table that finds a peer's gossip state by its id, after a peer was inserted or removed. Later
    /// buckets shift by one position, or all buckets are rebuilt if their number no longer suits the number of peers.
    fn shift(&mut self, tail: Tail, came: bool) {
        let wanted = self.list.len() / LINKS_PER_BUCKET + 1;
        let parts = self.starts.len().saturating_sub(1);
        if parts == 0 || wanted > 2 * parts || 4 * wanted < parts {
            return self.divide();
        }
        let part = self.part(tail);
        for start in &mut self.starts[part + 1..] {
            *start = if came { *start + 1 } else { *start - 1 };
        }
    }

    pub fn get(&self, peer: &PeerId) -> Option<&Link> {
        self.position(&rank(*peer)).ok().map(|i| &self.list[i])
    }

    pub fn get_mut(&mut self, peer: &PeerId) -> Option<&mut Link> {
        self.position(&rank(*peer)).ok().map(|i| &mut self.list[i])
    }

    pub fn contains_key(&self, peer: &PeerId) -> bool {
        self.get(peer).is_some()
    }

    /// Returns the gossip state of the peer whose id ends in the 48 bits `tail`. Forwarded liveness reports name a peer
    /// by these bits. In the rare case that two ids match, this returns the first peer, so the second peer is known to
    /// be alive only from its direct messages.
    pub fn of_tail(&mut self, tail: Tail) -> Option<&mut Link> {
        let (Ok(at) | Err(at)) = self.position(&(tail, PeerId::from_bytes([0; 16])));
        self.list.get_mut(at).filter(|link| Tail::of(link.peer) == tail)
    }

    pub fn nth(&self, index: usize) -> Option<&Link> {
        self.list.get(index)
    }

    pub fn insert(&mut self, link: Link) {
        match self.position(&rank(link.peer)) {
            Ok(at) => self.list[at] = link,
            Err(at) => {
                let tail = Tail::of(link.peer);
                self.list.insert(at, link);
                self.shift(tail, true);
            }
        }
    }

    pub fn remove(&mut self, peer: &PeerId) -> Option<Link> {
        let at = self.position(&rank(*peer)).ok()?;
        let link = self.list.remove(at);
        self.shift(Tail::of(*peer), false);
        Some(link)
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn keys(&self) -> impl Iterator<Item = PeerId> {
        self.list.iter().map(|link| link.peer)
    }

    pub fn values(&self) -> impl Iterator<Item = &Link> {
        self.list.iter()
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.list.iter_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, SigningKey, UnixTime};

    #[test]
    fn finds_links_by_peer_and_by_tail_after_inserts_and_removals() {
        let mut rng = Rng::from_seed([3; 32]);
        let key = SigningKey::from_seed([1; 32]).public();
        let ids: Vec<PeerId> = (0..600).map(|n| PeerId::mint(UnixTime::from_ms(n), &mut rng)).collect();
        let link = |id: &PeerId| Link::new(*id, key, None, None);
        let mut links = Links::from_links(ids[..40].iter().map(link));
        ids[40..].iter().for_each(|id| links.insert(link(id)));
        assert_eq!(links.len(), 600);
        for (n, id) in ids.iter().enumerate().filter(|(n, _)| n % 7 != 0) {
            assert!(links.remove(id).is_some(), "{n}");
            assert!(links.remove(id).is_none(), "{n}");
        }
        for (n, id) in ids.iter().enumerate() {
            assert_eq!(links.contains_key(id), n % 7 == 0, "{n}");
            assert_eq!(links.of_tail(Tail::of(*id)).map(|l| l.peer()), (n % 7 == 0).then_some(*id));
        }
        assert!(links.values().is_sorted_by_key(|l| rank(l.peer)));
    }
}
