//! Gossip comparisons, in which two peers find and exchange the records that differ by comparing the digests of ranges
//! of records (cluster.md §6). A range is a subtree of a registry's Merkle trie.
//!
//! The initiator keeps a list of the ranges that differ. Each request describes some ranges, by the digests of their
//! subranges or by the versions and hashes of their records. The response describes the subranges that differ, so each
//! round trip descends two levels of the trie. The responder keeps no state for the comparison.

use super::{Gossip, Reject, Transmit, index::Entry, link::PendingRequest};
use arctic_core::{
    model::{CollectMap, Mono, OrderBy, PeerId},
    wire::{
        gossip::{
            ASKED_MAX_BRANCHES, ASKED_MAX_PARTS, Digests, Malformed, RECORDS_MAX_BYTES, RECORDS_MAX_COUNT,
            ReconcileReply, ReconcileRequest, Records, Registry, Request,
            range::{FANOUT, LEAF_MAX_RECORDS, Part, Prefix, Salt, Short, ShortHead, TriePath},
        },
        record::{Record, RecordHead, RecordKey},
    },
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

/// The limit on requests in one gossip comparison. Comparing 100,000 records takes a few hundred requests.
const STEPS_MAX: u32 = 4096;
/// The limit on consecutive requests of a gossip comparison that transfer no record. An honest peer needs few such
/// requests, because each one descends two levels of the Merkle trie of records.
const IDLE_STEPS_MAX: u32 = 64;
/// How many requests without progress a gossip comparison counts for one response whose records were all rejected. A
/// comparison ends after too many requests without progress, so a peer that sends only unacceptable records cannot
/// prolong it much.
const REFUSED_STEP_COST: u32 = 16;
/// The limit on record ranges (subtrees of a registry's Merkle trie) that are queued in one gossip comparison. Further
/// ranges are left to the next comparison.
const TODO_MAX_RANGES: usize = 65_536;
/// How long a gossip comparison of records may wait for a response before this agent starts a comparison with another
/// peer. Normally only one runs at a time, so that a peer that joins a large cluster does not download every record
/// from every peer.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// The limit on peers that are queued for a gossip comparison. A peer that does not fit is considered again at its next
/// heartbeat.
const WAITING_MAX_PEERS: usize = 64;
/// The maximum backoff, counted in heartbeats, before the next gossip comparison with a peer whose recent comparisons
/// transferred no records.
const SKIP_MAX_HEARTBEATS: u32 = 3;
/// The limit on rejected records that gossip remembers in order not to fetch them again, such as records whose owner is
/// untrusted, revoked or over its storage limit.
const DECLINED_MAX_RECORDS: usize = 16_384;

/// The progress of one gossip comparison, which this agent started to find the records that differ between itself and a peer.
#[derive(Debug, Clone)]
pub(super) struct Comparison {
    registries: VecDeque<Registry>,
    salt: Salt,
    /// The record ranges (subtrees of a registry's Merkle trie) that differ from the peer's and still have to be
    /// compared. The list is a stack, so the last range is compared next.
    todo: Vec<Prefix>,
    wants: BTreeMap<Prefix, Vec<Short>>,
    /// The keys of the records that the peer lacks and that are still to be sent.
    owed: VecDeque<RecordKey>,
    steps: u32,
    idle_steps: u32,
    moved: bool,
    /// Whether this comparison skips the registry of services. If so, finishing it does not count as having caught up.
    is_partial: bool,
}

/// The record ranges (subtrees of a registry's Merkle trie) that the pending request of this gossip comparison asks
/// about. The response may cover only these ranges.
#[derive(Debug, Clone)]
pub(super) struct Step {
    registry: Registry,
    /// The record ranges that a request of a gossip comparison asked about, sorted by their prefix in the Merkle trie.
    asked: Vec<(Prefix, Asked)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Asked {
    Branch,
    Leaf,
    Wants,
}

impl Step {
    fn asked(&self, inner: &Prefix) -> Option<&(Prefix, Asked)> {
        let after = self.asked.partition_point(|(prefix, _)| prefix <= inner);
        self.asked[..after].last().filter(|(prefix, _)| prefix.contains(inner))
    }

    fn allows(&self, part: &Part) -> bool {
        let Some((asked, what)) = self.asked(part.prefix()) else { return false };
        let deeper = part.prefix().digits() - asked.digits();
        match part {
            Part::Branch(..) => *what == Asked::Branch && deeper == 1,
            Part::Leaf(..) => *what == Asked::Branch && deeper <= 1,
            Part::Open(_) => *what != Asked::Branch,
            Part::Wants(..) => *what == Asked::Leaf && deeper == 0,
        }
    }

    fn allows_record(&self, record: &Record) -> bool {
        let path = TriePath::of(&record.key);
        let after = self.asked.partition_point(|(prefix, _)| *prefix.path() <= path);
        let within = self.asked[..after].last().filter(|(prefix, what)| prefix.holds(&path) && *what != Asked::Branch);
        Registry::of(&record.key.kind) == self.registry && within.is_some()
    }
}

/// The gossip comparisons that are running or queued, and the state that limits how many run and how much they fetch.
#[derive(Debug, Clone, Default)]
pub(super) struct Comparisons {
    /// The gossip comparisons that this agent started, each with the time of its last progress.
    running: BTreeMap<PeerId, Mono>,
    waiting: VecDeque<PeerId>,
    /// The peers that are comparing their records with this agent's, each with the time of its last request. This agent
    /// starts no comparison of its own with such a peer in the meantime.
    served: BTreeMap<PeerId, Mono>,
    /// The versions and content hashes of rejected records, such as those whose owner is untrusted, revoked or over its
    /// storage limit. They are remembered so that gossip comparisons do not fetch them again.
    /// The `PeerId` is the record's owner, if the record was rejected only because that owner is not trusted yet.
    declined: BTreeMap<(Registry, TriePath), (RecordHead, Option<PeerId>)>,
}

impl Comparisons {
    fn is_free(&self, now: Mono) -> bool {
        self.running.values().all(|at| now >= *at + STALLED_AFTER)
    }

    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.running.remove(&peer);
        self.served.remove(&peer);
        self.waiting.retain(|p| *p != peer);
    }

    pub(crate) fn decline(&mut self, key: &RecordKey, head: RecordHead, awaited: Option<PeerId>) {
        if self.declined.len() < DECLINED_MAX_RECORDS {
            self.declined.insert((Registry::of(&key.kind), TriePath::of(key)), (head, awaited));
        }
    }

    /// Clears the list of rejected records, so that gossip fetches them again. Call it when trust or revocations
    /// change, because the records may be acceptable now.
    pub(crate) fn reconsider(&mut self) {
        self.declined.clear();
    }

    /// Does [`Self::reconsider`], except for the records whose owners are still not trusted.
    pub(crate) fn reconsider_with(&mut self, is_trusted: impl Fn(PeerId) -> bool) {
        self.declined.retain(|_, (_, awaited)| awaited.is_some_and(|owner| !is_trusted(owner)));
    }

    fn declines(&self, registry: Registry, prefix: &Prefix, salt: &Salt, head: &ShortHead) -> bool {
        self.declined(registry, prefix).any(|(path, declined)| salt.head(path, declined) == *head)
    }

    fn declined(&self, registry: Registry, prefix: &Prefix) -> impl Iterator<Item = (&TriePath, &RecordHead)> {
        let from = self.declined.range((registry, *prefix.path())..);
        let prefix = *prefix;
        let within = from.take_while(move |((r, path), _)| *r == registry && prefix.holds(path));
        within.map(|((_, path), (head, _))| (path, head))
    }
}

/// A batch of records for one gossip message, which stops growing at the message's size and count limits.
#[derive(Default)]
pub(super) struct RecordBatch {
    bytes: usize,
    pub records: Vec<Arc<Record>>,
}

impl RecordBatch {
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= RECORDS_MAX_BYTES || self.records.len() >= RECORDS_MAX_COUNT
    }

    pub(crate) fn put(&mut self, entry: &Entry) {
        self.bytes += entry.wire_bytes;
        self.records.push(entry.record.clone());
    }
}

impl Gossip {
    /// Returns whether this agent has caught up with at least one peer.
    pub fn has_caught_up(&self) -> bool {
        self.links.keys().copied().any(|peer| self.has_caught_up_with(peer))
    }

    /// Returns whether this process has completed a comparison of records with `peer`, or the peer has reported the same
    /// digests as its own.
    pub fn has_caught_up_with(&self, peer: PeerId) -> bool {
        let ours = self.index.shared_digests();
        let is_reported =
            self.hearsay(peer).is_some_and(|report| !report.anchor.is_restricted() && report.digests == *ours);
        self.links.get(&peer).is_some_and(|link| link.was_compared() || link.digests() == Some(&ours) || is_reported)
    }

    /// Starts or queues a gossip comparison of records with `peer` if the registry digests in its heartbeat response
    /// differ from the local digests.
    pub(super) fn begin_comparison(&mut self, peer: PeerId, theirs: &Digests, now: Mono) {
        let (mut differing, is_left) = (self.index.digests().differing(theirs), self.leaves_comparisons_to(peer));
        // Skip the services while handshakes are pending, because most would be refused for an untrusted owner and fetched again.
        let is_partial = self.is_meeting_peers() && differing.len() > 1 && self.now >= self.roster.compares_until;
        differing.retain(|registry| !is_partial || *registry != Registry::Services);
        // Compare the services last in a fleet, because they far outnumber the other records and would delay them.
        differing.order_by_key(|registry| *registry == Registry::Services && self.fleet_size().is_some());
        let Some(link) = self.links.get_mut(&peer) else { return };
        let work = link.work_mut();
        if differing.is_empty() {
            (work.empty_comparisons, work.skip) = (0, 0);
            link.set_compared();
            return;
        }
        let skipped = work.skip > 0;
        work.skip = work.skip.saturating_sub(1);
        if work.comparison.is_some() || skipped || is_left {
            return;
        }
        if self.comparisons.served.get(&peer).is_some_and(|at| now < *at + STALLED_AFTER) {
            return;
        }
        if !self.comparisons.is_free(now) {
            if self.comparisons.waiting.len() < WAITING_MAX_PEERS && !self.comparisons.waiting.contains(&peer) {
                self.comparisons.waiting.push_back(peer);
            }
            return;
        }
        work.comparison = Some(Box::new(Comparison {
            registries: differing.into(),
            salt: Salt(self.rng.bytes()),
            todo: vec![Prefix::ROOT],
            wants: BTreeMap::new(),
            owed: VecDeque::new(),
            steps: 0,
            idle_steps: 0,
            moved: false,
            is_partial,
        }));
        self.comparisons.running.insert(peer, now);
    }

    pub(super) fn end_comparison(&mut self, peer: PeerId, now: Mono) {
        self.comparisons.running.remove(&peer);
        if let Some(work) = self.links.get_mut(&peer).and_then(|link| link.busy_mut()) {
            let moved = work.comparison.take().is_some_and(|comparison| comparison.moved);
            work.step = None;
            work.empty_comparisons = if moved { 0 } else { work.empty_comparisons.saturating_add(1) };
            work.skip = work.empty_comparisons.saturating_sub(1).min(SKIP_MAX_HEARTBEATS);
        }
        while self.comparisons.is_free(now)
            && let Some(next) = self.comparisons.waiting.pop_front()
        {
            let told = self.links.get(&next).and_then(|link| link.digests().cloned());
            if let Some(told) = told {
                self.begin_comparison(next, &told, now);
                self.touch(next);
            }
        }
    }

    /// Builds the next request of the running gossip comparison with `peer`, unless a request is already pending.
    pub(super) fn due_step(&mut self, peer: PeerId, now: Mono) -> Option<Transmit> {
        let (index, comparisons) = (&self.index, &self.comparisons);
        let work = self.links.get_mut(&peer)?.busy_mut().filter(|work| work.step.is_none())?;
        let comparison = work.comparison.as_deref_mut()?;
        let registry = *comparison.registries.front()?;
        comparison.steps += 1;
        let mut parts: Vec<Part> = Vec::new();
        let mut branches = 0;
        while parts.len() < ASKED_MAX_PARTS
            && branches < ASKED_MAX_BRANCHES
            && let Some(prefix) = comparison.todo.pop()
        {
            let mut part = index.part(registry, prefix, &comparison.salt);
            if let Part::Leaf(_, heads) = &mut part {
                // Rejected records are listed as if they were stored, so that the peer does not send them again.
                heads.extend(
                    comparisons.declined(registry, &prefix).map(|(path, head)| comparison.salt.head(path, head)),
                );
                if heads.len() > LEAF_MAX_RECORDS {
                    comparison.todo.extend((0..FANOUT).filter_map(|digit| prefix.child(digit)));
                    continue;
                }
            }
            branches += usize::from(matches!(part, Part::Branch(..)));
            parts.push(part);
        }
        while parts.len() < ASKED_MAX_PARTS
            && let Some((prefix, ids)) = comparison.wants.pop_first()
        {
            parts.push(Part::Wants(prefix, ids));
        }
        parts.order_by_key(|part| *part.prefix());
        let mut batch = RecordBatch::default();
        while !batch.is_full()
            && let Some(key) = comparison.owed.pop_front()
        {
            index.get(&key).into_iter().for_each(|entry| batch.put(entry));
        }
        comparison.moved |= !batch.records.is_empty();
        comparison.idle_steps = if batch.records.is_empty() { comparison.idle_steps + 1 } else { 0 };
        let asked = parts.iter().map(|part| (*part.prefix(), asked(part))).collect();
        work.step = Some(PendingRequest { sent_at: now, what: Box::new(Step { registry, asked }) });
        let salt = comparison.salt;
        let request = ReconcileRequest { registry, salt, parts, records: Records::shared(batch.records) };
        Some(Transmit { to: peer, request: Request::Reconcile(request) })
    }

    /// Responds to a peer's request in a gossip comparison of records. The response carries the records that are newer
    /// on this agent, requests those that are newer at the peer, and marks the record ranges for which it has no room
    /// as unfinished.
    pub(super) fn serve_step(&mut self, from: PeerId, request: &ReconcileRequest) -> ReconcileReply {
        self.merge_received(from, &request.records, self.now);
        let now = self.now;
        self.comparisons.served.retain(|_, at| now < *at + STALLED_AFTER);
        self.comparisons.served.insert(from, now);
        let mut batch = RecordBatch::default();
        let mut parts = Vec::new();
        for part in &request.parts {
            self.answer(request, part, &mut batch, &mut parts);
        }
        if self.fleet_size().is_some()
            && let Some(work) = self.links.get_mut(&from).and_then(|link| link.busy_mut())
        {
            batch
                .records
                .iter()
                .filter(|record| record.body["automatic"] == true)
                .for_each(|record| _ = work.pending.remove(&record.key));
            self.touch(from);
        }
        let digest = parts.is_empty().then(|| self.index.digests().get(request.registry));
        ReconcileReply { parts, records: Records::shared(batch.records), digest }
    }

    fn answer(&self, request: &ReconcileRequest, part: &Part, batch: &mut RecordBatch, answers: &mut Vec<Part>) {
        let ReconcileRequest { registry, salt, .. } = request;
        match part {
            Part::Branch(prefix, theirs) => match self.index.part(*registry, *prefix, salt) {
                Part::Branch(_, ours) => {
                    let children = differing(prefix, &ours, theirs);
                    answers.extend(children.map(|child| self.index.part(*registry, child, salt)));
                }
                leaf => answers.push(leaf),
            },
            Part::Leaf(prefix, theirs) => self.answer_leaf(request, *prefix, theirs, batch, answers),
            Part::Wants(prefix, ids) => {
                for entry in self.index.trie(*registry).under(prefix) {
                    if ids.contains(&salt.id(&entry.path)) {
                        if batch.is_full() {
                            return answers.push(Part::Open(*prefix));
                        }
                        batch.put(entry);
                    }
                }
            }
            Part::Open(_) => {}
        }
    }

    fn answer_leaf(
        &self,
        request: &ReconcileRequest,
        prefix: Prefix,
        theirs: &[ShortHead],
        batch: &mut RecordBatch,
        answers: &mut Vec<Part>,
    ) {
        if batch.is_full() {
            return answers.push(Part::Open(prefix));
        }
        let mut first_left = None;
        let newer_there = self.difference(request.registry, &prefix, &request.salt, theirs, |entry| {
            if batch.is_full() {
                first_left = Some(entry.path);
                return false;
            }
            batch.put(entry);
            true
        });
        if let Some(path) = first_left {
            let leaf = self.index.trie(request.registry).leaf_prefix(&path);
            answers.extend(rest_of(&prefix, &leaf).into_iter().map(Part::Open));
        } else if !newer_there.is_empty() {
            answers.push(Part::Wants(prefix, newer_there));
        }
    }

    /// Compares the local records in one subtree of the Merkle trie with the peer's summaries of its records. Passes
    /// each record that the peer lacks to `give` until that returns false, and returns the ids of the records that are
    /// newer at the peer.
    fn difference(
        &self,
        registry: Registry,
        prefix: &Prefix,
        salt: &Salt,
        theirs: &[ShortHead],
        mut give: impl FnMut(&Entry) -> bool,
    ) -> Vec<Short> {
        let mut unmatched = theirs.iter().map(|head| (head.id, head)).collect_map();
        let mut newer_there = Vec::new();
        for entry in self.index.trie(registry).under(prefix) {
            let pair = (!unmatched.is_empty()).then(|| salt.head(&entry.path, &entry.head));
            let pair = pair.and_then(|ours| Some((ours, unmatched.remove(&ours.id)?)));
            // If one version has two different bodies, both sides exchange them and keep the body with the larger hash.
            if pair.is_some_and(|(ours, theirs)| *theirs != ours && theirs.version >= ours.version) {
                newer_there.extend(pair.map(|(ours, _)| ours.id));
            }
            let is_newer_here = pair.is_none_or(|(ours, theirs)| *theirs != ours && theirs.version <= ours.version);
            if is_newer_here && !give(entry) {
                return newer_there;
            }
        }
        let unknown = unmatched.into_values().filter(|head| !self.comparisons.declines(registry, prefix, salt, head));
        newer_there.extend(unknown.map(|head| head.id));
        newer_there
    }

    /// Rejects a response in a gossip comparison if it covers record ranges other than the requested ones.
    pub(super) fn check_step(&self, from: PeerId, reply: &ReconcileReply) -> Result<(), Reject> {
        let step = self.links.get(&from).and_then(|link| link.work()?.step.as_ref());
        let Some(PendingRequest { what: step, .. }) = step else { return Err(Reject::Unexpected) };
        let is_sound = reply.parts.iter().all(|part| step.allows(part))
            && reply.records.list.iter().all(|record| step.allows_record(record));
        if is_sound {
            Ok(())
        } else {
            Err(Reject::Malformed(Malformed("the comparison response covers record ranges that were not requested")))
        }
    }

    pub(super) fn take_step_reply(&mut self, from: PeerId, reply: &ReconcileReply, now: Mono) {
        let taken_before = self.taken;
        self.merge_received(from, &reply.records, now);
        let is_taken = self.taken > taken_before;
        let ours = self.index.shared_digests();
        let Some(link) = self.links.get_mut(&from) else { return };
        let Some((step, mut comparison)) =
            link.busy_mut().and_then(|work| work.step.take().zip(work.comparison.take()))
        else {
            return;
        };
        if let Some((mut told, digest)) = link.digests().map(|told| **told).zip(reply.digest) {
            told.set(step.what.registry, digest);
            link.set_digests(&told, &ours);
        }
        if is_taken {
            (comparison.moved, comparison.idle_steps) = (true, 0);
        } else if !reply.records.is_empty() {
            comparison.idle_steps += REFUSED_STEP_COST;
        }
        for part in &reply.parts {
            self.follow(step.what.registry, part, &mut comparison);
        }
        comparison.todo.truncate(TODO_MAX_RANGES);
        if comparison.todo.is_empty() && comparison.wants.is_empty() && comparison.owed.is_empty() {
            comparison.registries.pop_front();
            comparison.todo.push(Prefix::ROOT);
        }
        if let Some(link) =
            self.links.get_mut(&from).filter(|_| comparison.registries.is_empty() && !comparison.is_partial)
        {
            link.set_compared();
        }
        let is_over = comparison.registries.is_empty()
            || comparison.steps >= STEPS_MAX
            || comparison.idle_steps >= IDLE_STEPS_MAX;
        if let Some(work) = self.links.get_mut(&from).and_then(|link| link.busy_mut()) {
            work.comparison = Some(comparison);
        }
        self.comparisons.running.insert(from, now);
        if is_over {
            self.end_comparison(from, now);
        }
    }

    /// Updates, from one part of a peer's response, which record ranges a gossip comparison must still compare and
    /// which records it must still send.
    fn follow(&self, registry: Registry, part: &Part, comparison: &mut Comparison) {
        match part {
            Part::Branch(prefix, theirs) => match self.index.part(registry, *prefix, &comparison.salt) {
                Part::Branch(_, ours) => comparison.todo.extend(differing(prefix, &ours, theirs)),
                _ => comparison.todo.push(*prefix),
            },
            Part::Leaf(prefix, theirs) => {
                let salt = comparison.salt;
                let newer_there = self.difference(registry, prefix, &salt, theirs, |entry| {
                    comparison.owed.push_back(entry.record.key.clone());
                    true
                });
                if !newer_there.is_empty() {
                    comparison.wants.insert(*prefix, newer_there);
                }
            }
            Part::Open(prefix) => comparison.todo.push(*prefix),
            Part::Wants(prefix, ids) => {
                let held = self.index.trie(registry).under(prefix);
                let wanted = held.filter(|entry| ids.contains(&comparison.salt.id(&entry.path)));
                comparison.owed.extend(wanted.map(|entry| entry.record.key.clone()));
            }
        }
    }
}

fn asked(part: &Part) -> Asked {
    match part {
        Part::Branch(..) => Asked::Branch,
        Part::Wants(..) => Asked::Wants,
        Part::Leaf(..) | Part::Open(_) => Asked::Leaf,
    }
}

fn differing(prefix: &Prefix, ours: &[Short; FANOUT], theirs: &[Short; FANOUT]) -> impl Iterator<Item = Prefix> {
    let differ = (0..FANOUT).filter(|digit| ours[*digit] != theirs[*digit]).collect::<Vec<_>>();
    let prefix = *prefix;
    differ.into_iter().filter_map(move |digit| prefix.child(digit))
}

/// Returns, in order, the subtrees of the Merkle trie that cover the rest of the subtree `whole`, starting at `leaf`.
fn rest_of(whole: &Prefix, leaf: &Prefix) -> Vec<Prefix> {
    if leaf.digits() <= whole.digits() {
        return vec![*whole];
    }
    let mut above = vec![*whole];
    for depth in whole.digits()..leaf.digits() {
        let next = above.last().and_then(|prefix| prefix.child(leaf.path().digit(depth)));
        above.extend(next);
    }
    let mut rest = vec![*leaf];
    for (prefix, depth) in above.iter().zip(whole.digits()..leaf.digits()).rev() {
        let later = leaf.path().digit(depth) + 1..FANOUT;
        rest.extend(later.filter_map(|digit| prefix.child(digit)));
    }
    rest
}
