//! The gossip state machine (cluster.md §5-8). It sends heartbeats, pushes changes eagerly, and compares registries to
//! repair what a push missed. It does no I/O: `handle_*` takes input, and `poll_*` returns output.
//!
//! After every `handle_*` call, the driver must:
//!
//! 1. Drain [`Gossip::poll_event`] and commit the events before it sends any response.
//! 2. Send the requests that [`Gossip::poll_transmit`] returns, and report each outcome once to
//!    [`Gossip::handle_reply`].
//! 3. Sleep until [`Gossip::poll_timeout`].
//!
//! Invariants:
//!
//! - No peer is both trusted and revoked.
//! - A record's head never decreases, although the records of a removed owner are dropped.
//! - A record is in the index only if its owner signed it.
//! - No ordering depends on a wall clock.

mod admit;
mod anchors;
mod compare;
mod contacts;
mod exchange;
mod former;
mod index;
mod instance;
mod link;
mod liveness;
mod own;
mod quota;
mod revocation;
mod roster;
#[cfg(test)]
mod tests;
mod timers;
mod tombstones;
mod trie;

pub(crate) use admit::Drops;
pub use admit::Refusal;
pub use contacts::Contact;
pub(crate) use index::RegistryState;
pub use revocation::{RevocationStatus, Revocations};
pub use roster::{Roster, RosterNote};

pub use arctic_core::wire::gossip::Facts;

use arctic_core::{
    model::{CollectMap, Endpoint, Mono, OLDEST_SUPPORTED, PeerId, PeerStatus, PublicKey, Rng, UnixTime, is_too_old},
    wire::{
        gossip::{Digests, Heartbeat, Malformed, Op, Registry, Reply, Request},
        record::{Record, RecordHead, RecordKey, RevocationBody, Voucher, kind},
    },
};
use compare::Comparisons;
use index::{Entry, Index, Load};
use instance::Copies;
use link::Link;
use quota::Quotas;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};
use timers::Timers;

/// The time between two heartbeats to one peer, with a jitter of ± 20 %.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A peer is unhealthy after being silent for this long.
pub const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// The debounce time for changes to this peer's records: gossip pushes them to other peers once no further change has
/// been made for this long.
pub(crate) const PUSH_QUIET: Duration = Duration::from_millis(100);
/// The longest time for which further changes can delay the gossip push of a locally changed record.
const PUSH_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long gossip waits for a readmission record after it was told to trust a revoked peer. The record is committed
/// together with the trust, but may reach gossip slightly later. If the record does not arrive in time, gossip reports
/// the peer as revoked.
const TRUST_GRACE: Duration = Duration::from_secs(5);
/// How long an agent keeps the records of a former peer while it waits for a new handshake with that peer.
const REJOIN_GRACE: Duration = Duration::from_secs(30);
/// The time, in milliseconds, over which a starting agent randomly spreads its first heartbeats to its peers, so that
/// they are not all sent at once.
const START_SPREAD_MS: u64 = 1000;
/// The limit on gossip events that wait to be committed to the store. While it is reached, requests from peers are rejected.
pub(crate) const EVENTS_MAX: usize = 4096;
/// The limit on queued messages that notify removed peers of their revocation.
const REMOVAL_NOTICES_MAX: usize = 64;

/// The identity of the local peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Local {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
}

/// A gossip request for the caller to send. It goes to a trusted peer, except for the one message that tells a peer of
/// its removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    pub to: PeerId,
    pub request: Request,
}

/// A request that got no usable response: it was refused, timed out, or did not return status 200 with a readable body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestFailed {
    pub op: Op,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// These received records have been verified, and the caller of the gossip state machine must commit them to the
    /// store, in order.
    Merge(Vec<Record>),
    /// `peer` was revoked, so the caller of the gossip state machine must stop trusting it and delete the records in
    /// `void`. If `peer` is the local peer, the caller must stop trusting all other peers.
    Revoked {
        peer: PeerId,
        void: Vec<RecordKey>,
    },
    PeerStatus {
        peer: PeerId,
        status: PeerStatus,
    },
    /// A peer returned one of this agent's own records with a version above the local version counter, which means that
    /// the local database was lost. The counter must continue from this version.
    AdoptOwnVersion(u64),
    /// The caller of the gossip state machine must rewrite this record of the local peer with a new version, to
    /// supersede outdated content that another peer returned.
    WriteAnew(RecordKey),
    /// A trusted peer vouches for an untrusted peer, so a handshake may be worthwhile. The voucher's signature has been
    /// verified, but its expiry and customer have not.
    Vouched(Box<Voucher>),
    /// A peer that is not trusted yet has announced these endpoints in its `peer` record, so a handshake can be tried there.
    Moved(PeerId, Vec<Endpoint>),
    /// The caller of the gossip state machine must delete these records from the store without leaving tombstones,
    /// unless the stored version is higher than the given one.
    Forgotten(Vec<(RecordKey, u64)>),
    /// Reports whether peers now reject this agent because another running agent uses the same identity.
    Contested(bool),
    /// Two running agents use the identity of the given peer.
    TwoCopies(PeerId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    #[error("gossip rejected: the sender is not a trusted peer")]
    NotTrusted,
    #[error("gossip rejected: the sender runs a release before {OLDEST_SUPPORTED}")]
    TooOld,
    #[error("gossip message is malformed: {0}")]
    Malformed(#[from] Malformed),
    #[error("gossip response does not match any pending request")]
    Unexpected,
    #[error("gossip rejected: too many changes are waiting to be written to the database; try again shortly")]
    Busy,
    #[error("gossip rejected: the sender exceeded its rate limit; try again shortly")]
    OverQuota,
    #[error(
        "another agent used the sender's identity a moment ago; try again after the receiver has checked which \
         of the two is running"
    )]
    Unsettled,
    #[error(
        "another running agent uses the same identity, so the agent that sent this request cannot change cluster state"
    )]
    IdentityConflict,
}

/// What gossip knows about a trusted peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerView {
    pub status: PeerStatus,
    pub last_seen: Option<Mono>,
    /// The registry digests that the peer last reported.
    pub registries: Option<Digests>,
    /// What the peer reported about itself in its most recent heartbeat, such as its version, endpoints and license state.
    pub heard: Option<Facts>,
    /// Whether a second running agent uses the peer's identity.
    pub has_two_copies: bool,
    /// Whether the peer announced its shutdown and has not been heard from since.
    pub has_stopped: bool,
}

#[derive(Debug, Clone)]
pub struct Gossip {
    local: Local,
    facts: Facts,
    facts_at: Mono,
    index: Index,
    revocations: Revocations,
    locally_revoked: bool,
    /// When this agent drops the records of each former peer, unless it trusts that peer again.
    rejoins_until: BTreeMap<PeerId, Mono>,
    /// The revocations and `admission` records of former peers. They stay in force, but are kept out of the index and its
    /// digests.
    set_aside: Vec<Entry>,
    /// The latest revocations that were refused for an unknown issuer. They are accepted later if the issuers revoked each other.
    orphans: Vec<Arc<Record>>,
    links: BTreeMap<PeerId, Link>,
    timers: Timers,
    contacts: contacts::Contacts,
    anchors: anchors::Anchors,
    roster: roster::OwnRoster,
    /// The earliest time at which a healthy peer can become unhealthy because it has been silent for too long.
    silence_at: Option<Mono>,
    comparisons: Comparisons,
    /// The revoked peers that gossip was told to trust, each with its key and the deadline by which the record that
    /// cancels its revocation must arrive.
    withheld: BTreeMap<PeerId, (PublicKey, Mono)>,
    discovered: BTreeMap<PeerId, RecordHead>,
    own: own::OwnRecords,
    quotas: Quotas,
    /// The number and size of the stored records whose owners are not trusted, for enforcing the limit on them. Dropped
    /// records are subtracted only when trust changes, so the value can be too high but never too low.
    untrusted_load: Load,
    copies: Copies,
    /// The total number of records that were accepted from peers. A gossip comparison uses it to tell whether a
    /// response brought anything new.
    taken: u64,
    drops: Drops,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
    rng: Rng,
    now: Mono,
}

impl Gossip {
    /// Creates the gossip state machine. `records` are all records in the store, which were verified when they arrived,
    /// and `peers` are the trusted peers with their keys. Several machines in one process can share the records.
    pub fn new(
        local: Local,
        facts: Facts,
        records: impl IntoIterator<Item = impl Into<Arc<Record>>>,
        peers: &BTreeMap<PeerId, PublicKey>,
        mut rng: Rng,
        now: Mono,
    ) -> Self {
        let others = peers.iter().filter(|(peer, _)| **peer != local.peer_id);
        let links = others.map(|(peer, key)| {
            let first = now + Duration::from_millis(rng.below(START_SPREAD_MS));
            (*peer, Link::new(*peer, *key, first, None))
        });
        let links = links.collect_map();
        let id = local.peer_id.to_string();
        let mut gossip = Self {
            local,
            facts,
            facts_at: now,
            index: Index::default(),
            revocations: Revocations::default(),
            locally_revoked: false,
            rejoins_until: BTreeMap::new(),
            set_aside: Vec::new(),
            orphans: Vec::new(),
            links,
            timers: Timers::default(),
            contacts: Default::default(),
            anchors: Default::default(),
            roster: Default::default(),
            silence_at: None,
            comparisons: Comparisons::default(),
            withheld: BTreeMap::new(),
            discovered: BTreeMap::new(),
            own: Default::default(),
            quotas: Quotas::default(),
            untrusted_load: Load::default(),
            copies: Copies::default(),
            taken: 0,
            drops: Drops::default(),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            rng,
            now,
        };
        gossip.own.on_written(RecordKey { kind: kind::PEER.into(), id, owner: local.peer_id });
        for record in records {
            gossip.index_committed(record);
        }
        let revoking = gossip.index.of_registry(Registry::Revocations).map(|entry| entry.record.key.clone());
        let revoking: Vec<_> = revoking.collect();
        gossip.apply_revocations(&revoking, now);
        gossip.events.extend(gossip.index.collect_tombstones());
        gossip.index.refresh_digests();
        gossip.links.keys().copied().collect::<Vec<_>>().into_iter().for_each(|peer| gossip.touch(peer));
        gossip
    }

    /// Handles a gossip request from peer `from`. The caller must have verified the request's signature.
    pub fn handle_request(&mut self, from: PeerId, request: &Request, now: Mono) -> Result<Reply, Reject> {
        if !self.links.contains_key(&from) {
            return Err(Reject::NotTrusted);
        }
        request.check()?;
        let heartbeat = if let Request::Heartbeat(heartbeat) = request { Some(heartbeat) } else { None };
        if self.is_too_old(from, heartbeat) {
            return Err(Reject::TooOld);
        }
        if self.events.len() >= EVENTS_MAX {
            return Err(Reject::Busy);
        }
        if let Err(reject) = self.check_instance(from, request, now) {
            self.now = now;
            self.drive(now);
            return Err(reject);
        }
        self.now = now;
        match request {
            Request::Heartbeat(last) if last.stopping => self.saw_stop(from, now),
            _ => self.saw(from, request.instance(), now),
        }
        let reply = match request {
            Request::Heartbeat(heartbeat) => {
                self.hear(from, heartbeat);
                Reply::Heartbeat(self.heartbeat())
            }
            Request::Reconcile(request) => Reply::Reconcile(self.serve_step(from, request)),
            Request::Push(push) => Reply::Push(self.take_push(from, push)),
        };
        self.drive(now);
        Ok(reply)
    }

    /// Handles the response to a gossip request (a [`Transmit`]), or the request's failure. Returns `NotTrusted` if the
    /// peer was removed in the meantime.
    pub fn handle_reply(
        &mut self,
        from: PeerId,
        reply: Result<&Reply, RequestFailed>,
        now: Mono,
    ) -> Result<(), Reject> {
        let link = self.links.get(&from).ok_or(Reject::NotTrusted)?;
        let op = reply.map_or_else(|failed| failed.op, Reply::op);
        if link.work().is_none_or(|work| work.sent_at(op).is_none()) {
            return Err(Reject::Unexpected);
        }
        if let Ok(reply) = reply {
            reply.check()?;
            if let Reply::Reconcile(reply) = reply {
                self.check_step(from, reply)?;
            }
        }
        self.now = now;
        let heartbeat = if let Ok(Reply::Heartbeat(heartbeat)) = reply { Some(heartbeat) } else { None };
        match reply {
            Ok(_) if self.is_too_old(from, heartbeat) => self.request_failed(from, op, now),
            Ok(reply) => {
                self.saw(from, reply.instance(), now);
                self.was_accepted(from, op);
                self.take_reply(from, reply, now);
            }
            Err(RequestFailed { op }) => self.request_failed(from, op, now),
        }
        self.touch(from);
        self.drive(now);
        Ok(())
    }

    /// Adds records that were just committed to the store to the gossip index, and pushes them to peers. They were
    /// either written locally or received in a handshake.
    pub fn handle_local_change(&mut self, records: &[Record], now: Mono) {
        self.now = now;
        let (revoking, others): (Vec<_>, Vec<_>) =
            records.iter().partition(|r| Registry::of(&r.key.kind) == Registry::Revocations);
        let mut keys = self.index_all_committed(&revoking);
        if !revoking.is_empty() {
            self.apply_revocations(&keys, now);
        }
        keys.extend(self.index_all_committed(&others));
        self.events.extend(self.index.collect_tombstones_if_needed(&keys));
        self.index.refresh_digests();
        self.notify_removed(&keys);
        if !keys.is_empty() {
            let (to, hops) = self.push_targets(None);
            for peer in to {
                let waiting = self.links.get(&peer).and_then(|link| link.work()).filter(|w| !w.pending.is_empty());
                let first = waiting.map_or(now, |work| work.pending_since);
                self.enqueue(peer, &keys, hops, (now + PUSH_QUIET).min(first + PUSH_DELAY_MAX));
            }
        }
        self.drive(now);
    }

    /// Pushes a committed record to `peer` without the usual debounce delay, because an API client of that peer is
    /// waiting for the record. Other peers receive the record as usual.
    pub fn handle_awaited(&mut self, peer: PeerId, key: &RecordKey, now: Mono) {
        self.now = now;
        self.enqueue(peer, std::slice::from_ref(key), 0, now);
        self.drive(now);
    }

    /// Adds committed records to the gossip index, and returns the keys of those that were new. It skips the records of
    /// a revoked peer, even if the revocation has not been committed yet.
    fn index_all_committed(&mut self, records: &[&Record]) -> Vec<RecordKey> {
        let mut keys = Vec::new();
        for record in records {
            let is_own = record.key.owner == self.local.peer_id;
            let is_void = !is_own && !self.revocation_status_of(record.key.owner).keeps(&record.key.kind);
            if !is_void {
                keys.extend(self.index_committed((*record).clone()));
            }
        }
        for key in keys.iter().filter(|key| key.owner == self.local.peer_id) {
            self.own.on_written(key.clone());
        }
        keys
    }

    /// Replaces the set of peers that gossip trusts, after a handshake or a removal. A listed peer that is revoked is
    /// left out until the record that cancels its revocation arrives.
    pub(crate) fn handle_trust(&mut self, trusted: &BTreeMap<PeerId, PublicKey>, now: Mono) {
        self.now = now;
        let gone: Vec<_> = self.links.keys().copied().filter(|peer| !trusted.contains_key(peer)).collect();
        gone.into_iter().for_each(|peer| {
            self.unlink(peer);
            self.forget_untrusted(peer);
        });
        self.withheld.retain(|peer, (key, _)| trusted.get(peer) == Some(key));
        self.comparisons.reconsider_with(|owner| trusted.contains_key(&owner));
        let local = self.local.peer_id;
        let mut new = BTreeSet::new();
        for (peer, key) in trusted.iter().filter(|(peer, _)| **peer != local) {
            if self.links.get(peer).is_some_and(|link| link.key == *key) {
                continue;
            }
            self.unlink(*peer);
            if self.revocations.standing(*peer, Some(key)) == RevocationStatus::Clear {
                self.link(*peer, *key, now);
                new.insert(*peer);
            } else {
                self.withheld.entry(*peer).or_insert((*key, now + TRUST_GRACE));
            }
        }
        self.await_former_peers(now);
        self.recount_untrusted_load();
        if !new.is_empty() {
            // Recheck the vouchers that the new peers issued, which were ignored while they were untrusted, or missed in a crash.
            self.recheck_vouchers(|voucher| new.contains(&voucher.owner));
            self.contacts.met_at = Some(now);
            // Compare records with the anchors soon, to fetch the new peers' records, which were refused until now.
            for anchor in Vec::from_iter(self.anchors.chosen.keys().copied()) {
                self.links.get_mut(&anchor).into_iter().for_each(|link| link.work_mut().skip = 0);
                self.advance_heartbeat(anchor, now + PUSH_QUIET + self.batch_time());
            }
        }
        self.drive(now);
    }

    /// Returns the heartbeats that tell all reachable peers that this agent is shutting down. The driver can
    /// ignore the responses. The peers count this instance as stopped even if a later message arrives.
    pub fn last_words(&mut self, now: Mono) -> Vec<Transmit> {
        self.now = now;
        let last = Heartbeat { stopping: true, ..self.heartbeat() };
        let hears = |link: &&Link| {
            (link.is_healthy() && self.hearsay(link.peer()).is_none()) || self.copies.is_refused_by(link.peer())
        };
        let hearing = self.links.values().filter(hears);
        hearing.map(|link| Transmit { to: link.peer(), request: Request::Heartbeat(last.clone()) }).collect()
    }

    /// Sets the information about this agent, such as its version and license state, that future heartbeats carry.
    pub fn handle_facts(&mut self, facts: Facts, now: Mono) {
        self.facts = facts;
        self.facts_at = now;
        self.now = now;
    }

    /// Starts synchronizing with every trusted peer now: sends each a heartbeat and any queued records, without waiting
    /// for timers or backoffs. The synchronization is over when [`Gossip::is_idle`] returns true.
    pub fn handle_sync(&mut self, now: Mono) {
        self.roster.compares_until = now + HEARTBEAT_INTERVAL;
        self.now = now;
        for peer in self.links.keys().copied().collect::<Vec<_>>() {
            if let Some(link) = self.links.get_mut(&peer) {
                let work = link.work_mut();
                (work.heartbeat_at, work.is_asked) = (Some(now), true);
                work.push_at = now;
                (work.empty_comparisons, work.skip) = (0, 0);
            }
            self.touch(peer);
        }
        self.drive(now);
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.now = now;
        self.forget_former_peers(now);
        self.drive(now);
    }

    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Returns when [`Gossip::handle_timeout`] must be called next, and a description of the timer that is due then.
    pub fn poll_timeout(&self) -> Option<(Mono, &'static str)> {
        if !self.transmits.is_empty() || !self.events.is_empty() {
            return Some((self.now, "output queued"));
        }
        let withheld = self.withheld.values().map(|(_, until)| (*until, "trust in a revoked peer"));
        let silence = self.silence_at.map(|at| (at, "peer silent"));
        let rejoining = self.rejoins_until.values().map(|until| (*until, "records of former peers"));
        withheld.chain(silence).chain(rejoining).chain(self.timers.next()).min()
    }

    /// Returns the record count and digest of each local registry.
    pub fn registries(&self) -> BTreeMap<Registry, RegistryState> {
        Registry::ALL.into_iter().map(|r| (r, self.index.registry_state(r))).collect_map()
    }

    pub fn digests(&self) -> Digests {
        self.index.digests()
    }

    /// Returns whether a peer has vouched for this agent, and has not withdrawn its voucher.
    pub(crate) fn is_vouched_by(&self, peer: PeerId) -> bool {
        let key = RecordKey { kind: kind::VOUCHER.to_owned(), id: self.local.peer_id.to_string(), owner: peer };
        self.record(&key).is_some_and(|record| !record.deleted)
    }

    /// Returns what is known about `peer`, or `None` if the peer is not trusted.
    pub fn peer_view(&self, peer: PeerId) -> Option<PeerView> {
        let hearsay = self.hearsay(peer);
        self.links.get(&peer).map(|link| PeerView {
            status: status_of(link),
            last_seen: link.last_seen(),
            registries: self.digests_of(link).copied(),
            heard: hearsay.map(|report| &report.sighting.facts).or(link.heard().map(|heard| &heard.facts)).cloned(),
            has_two_copies: self.copies.are_two(peer, self.now)
                || hearsay.is_some_and(|report| report.sighting.has_two_copies),
            has_stopped: link.has_stopped(),
        })
    }

    /// Returns the current wall-clock time of each healthy peer, extrapolated from its last heartbeat.
    pub(crate) fn peer_times(&self, now: Mono) -> impl Iterator<Item = UnixTime> {
        let healthy = self.links.values().filter(|link| link.is_healthy() && self.hearsay(link.peer()).is_none());
        healthy.filter_map(Link::heard).map(move |heard| heard.facts.time.plus(now - heard.facts_at))
    }

    /// Returns whether the cluster state is in sync, which means that every healthy trusted peer last reported the same
    /// registry digests as this agent has.
    pub fn converged(&self) -> bool {
        let ours = self.index.shared_digests();
        self.links.values().filter(|link| link.is_healthy()).all(|link| self.digests_of(link) == Some(&ours))
    }

    /// Returns the digests that a peer has last shown to this agent or to an anchor.
    fn digests_of<'a>(&'a self, link: &'a Link) -> Option<&'a Digests> {
        let report = self.anchors.reports.get(&link.peer()).filter(|report| {
            !self.keeps_in_touch(link.peer()) && link.heard().is_none_or(|heard| heard.at < report.at)
        });
        report.map(|report| &report.digests).or(link.digests().map(Arc::as_ref))
    }

    /// Returns whether no gossip request is pending and no gossip message is waiting to be sent.
    pub fn is_idle(&self) -> bool {
        self.is_idle_except(&[])
    }

    /// Like [`Self::is_idle`], but ignores what is pending for the peers `ignored`.
    pub fn is_idle_except(&self, ignored: &[PeerId]) -> bool {
        self.transmits.is_empty() && self.links.values().all(|link| link.is_idle() || ignored.contains(&link.peer()))
    }

    /// Returns the highest version of this peer's own records that gossip has been given. The caller uses it to find
    /// the newer records in the store that gossip still needs.
    pub(crate) fn told_version(&self) -> u64 {
        self.own.told_version
    }

    pub fn drops(&self) -> &Drops {
        &self.drops
    }

    /// Returns the stored record or tombstone with this key.
    pub fn record(&self, key: &RecordKey) -> Option<&Record> {
        self.index.record(key)
    }

    /// Adds a record from the store to the gossip index without verifying it again. Returns its key if the record was new.
    fn index_committed(&mut self, record: impl Into<Arc<Record>>) -> Option<RecordKey> {
        let record = record.into();
        let key = record.key.clone();
        if key.owner == self.local.peer_id {
            self.own.on_stored(record.version);
        }
        let Some(entry) = Entry::new(record) else {
            self.drops.count(Refusal::Malformed, 1);
            return None;
        };
        self.index.offer(entry).then_some(key)
    }

    /// Notifies the peers that this agent has just removed, by sending each its revocation once, without a retry.
    /// `keys` lists the newly stored records. All other peers stop contacting a revoked peer, so it might not learn of
    /// its removal otherwise.
    fn notify_removed(&mut self, keys: &[RecordKey]) {
        for key in keys.iter().filter(|key| key.kind == kind::REVOCATION && key.owner == self.local.peer_id) {
            let Some(record) = self.index.get(key).map(|entry| entry.record.clone()) else { continue };
            let subject = record.body_as::<RevocationBody>().ok().and_then(|body| body.peer_id);
            let Some(subject) = subject.filter(|peer| !self.is_known(*peer)) else { continue };
            if self.transmits.iter().filter(|t| !self.links.contains_key(&t.to)).count() < REMOVAL_NOTICES_MAX {
                self.transmits.push_back(self.push_message(subject, vec![record], 0));
            }
        }
    }

    fn link(&mut self, peer: PeerId, key: PublicKey, now: Mono) {
        self.discovered.remove(&peer);
        self.unlink(peer);
        self.links.insert(peer, Link::new(peer, key, now, Some(now)));
        self.restore_set_aside();
        self.touch(peer);
        let silent_at = now + SILENCE_LIMIT;
        self.silence_at = Some(self.silence_at.map_or(silent_at, |known| known.min(silent_at)));
        self.events.push_back(self.status_event(peer));
    }

    /// Rechecks each peer that gossip was told to trust while the peer was still revoked. If the peer's readmission
    /// record has arrived, gossip with the peer starts. If the wait for that record has timed out, the peer is reported
    /// as revoked.
    fn resolve_withheld(&mut self, now: Mono) {
        for (peer, (key, until)) in self.withheld.clone() {
            if self.revocations.standing(peer, Some(&key)) == RevocationStatus::Clear {
                self.withheld.remove(&peer);
                self.link(peer, key, now);
            } else if now >= until {
                self.withheld.remove(&peer);
                self.events.push_back(Event::Revoked { peer, void: Vec::new() });
            }
        }
    }

    /// Drops the gossip state and all pending requests of a peer. Returns whether there was any state for the peer.
    fn unlink(&mut self, peer: PeerId) -> bool {
        self.transmits.retain(|transmit| transmit.to != peer);
        self.unqueue(peer);
        self.comparisons.forget(peer);
        self.copies.forget(peer);
        self.anchors.forget(peer);
        let was_linked = self.links.remove(&peer).is_some();
        if self.links.is_empty() {
            self.silence_at = None;
        }
        was_linked
    }

    fn hear(&mut self, from: PeerId, heartbeat: &Heartbeat) {
        let ours = self.index.shared_digests();
        let Some(link) = self.links.get_mut(&from) else { return };
        link.hear(heartbeat, &ours, self.now);
    }

    /// Returns whether a peer's messages are refused for its release. Its signed record decides, unless its latest heartbeat
    /// shows an upgrade, because the new record has to arrive by gossip.
    fn is_too_old(&self, peer: PeerId, heartbeat: Option<&Heartbeat>) -> bool {
        let heard = heartbeat
            .map(|heartbeat| &heartbeat.facts)
            .or(self.links.get(&peer).and_then(|link| Some(&link.heard()?.facts)));
        heard.is_none_or(|facts| is_too_old(&facts.version)) && self.has_old_record(peer)
    }

    fn has_old_record(&self, peer: PeerId) -> bool {
        let record = self.record(&RecordKey { kind: kind::PEER.into(), id: peer.to_string(), owner: peer });
        record.and_then(|record| record.body["version"].as_str()).is_some_and(is_too_old)
    }

    fn is_known(&self, peer: PeerId) -> bool {
        peer == self.local.peer_id || self.links.contains_key(&peer)
    }

    fn status_event(&self, peer: PeerId) -> Event {
        Event::PeerStatus { peer, status: self.links.get(&peer).map_or(PeerStatus::Unhealthy, status_of) }
    }
}

fn status_of(link: &Link) -> PeerStatus {
    if link.is_healthy() { PeerStatus::Healthy } else { PeerStatus::Unhealthy }
}
