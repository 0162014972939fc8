//! Checks that only versions and hashes order records, regardless of clocks and of the order in which records arrive.

use super::super::{
    ledger::{Change, Disk, StoredRecord},
    member::own,
    world::{World, derive},
};
use crate::sometimes;
use arctic_cluster::{
    gossip::{Gossip, Local},
    membership::{self, Ledger, LedgerView, Origin},
};
use arctic_core::{
    model::{PeerId, Rng},
    wire::{
        gossip::Digests,
        record::{Record, RecordHead, RecordKey, kind},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The most record updates of one node that are merged again in a different order, to check that the order does not
/// matter (G2).
const REPLAYED_MAX_UPDATES: usize = 96;
/// The number of commits between two runs of the check that a node reaches the same state whatever the order in which
/// it receives record updates (invariant G2).
const COMMITS_REPLAYED_ONE_IN: u64 = 1024;
/// The largest cluster size for which the simulator checks that the order of record updates does not affect a node's
/// state (invariant G2). Larger clusters serve other measurements.
const REPLAYED_MAX_NODES: usize = 64;
/// The invariant checker verifies the signature of one in this many of the records that a node writes.
const WRITTEN_VERIFIED_ONE_IN: u64 = 4;

/// The content hashes that exist for one version of one record.
#[derive(Debug, Default)]
pub(in super::super) struct Contents {
    /// The content hashes that the record's owner has itself stored for this version. Any other hash indicates a
    /// forgery.
    pub genuine: BTreeSet<[u8; 32]>,
    /// The content hashes that any node has stored for this version of the record. More than one means a conflict.
    seen: BTreeSet<[u8; 32]>,
}

/// The history of the record versions that owners have written and nodes have stored.
#[derive(Debug, Default)]
pub struct Order {
    /// The hashes of all record contents that any node has stored, by record and version.
    contents: BTreeMap<RecordKey, BTreeMap<u64, Contents>>,
    /// The highest record version that any node has stored, by the records' owner.
    highest: BTreeMap<PeerId, u64>,
    /// The highest record version that each node has assigned since its disk was last replaced.
    given: BTreeMap<usize, u64>,
    /// The record versions that exist with more than one content, and the largest hash that each node has stored for
    /// them.
    conflicts: BTreeMap<(RecordKey, u64), BTreeMap<usize, [u8; 32]>>,
    /// The number of conflicts that each process has resolved, keyed by its node and that node's start count. A
    /// conflict counts if the process replaced a record with different content of the same version. The node's own
    /// conflict counter must be at least this high.
    replaced: BTreeMap<(usize, u64), u64>,
    /// Every record update that each node has received or written on its current disk, by record.
    updates: BTreeMap<usize, BTreeMap<RecordKey, Vec<Arc<Record>>>>,
    commits: u64,
}

impl Order {
    /// Forgets which record versions node `n` has written and stored, because its disk was replaced.
    pub(super) fn forget(&mut self, n: usize) {
        self.given.remove(&n);
        self.updates.remove(&n);
        for held in self.conflicts.values_mut() {
            held.remove(&n);
        }
    }

    pub(super) fn is_genuine(&self, key: &RecordKey, head: RecordHead) -> bool {
        let contents = self.contents.get(key).and_then(|versions| versions.get(&head.version));
        contents.is_some_and(|contents| contents.genuine.contains(&head.hash))
    }

    fn note_content(&mut self, key: &RecordKey, head: RecordHead, is_own: bool) -> bool {
        if !self.contents.contains_key(key) {
            self.contents.insert(key.clone(), BTreeMap::new());
        }
        let Some(versions) = self.contents.get_mut(key) else { return false };
        let contents = versions.entry(head.version).or_default();
        if is_own {
            contents.genuine.insert(head.hash);
        }
        let is_another = contents.seen.insert(head.hash) && contents.seen.len() > 1;
        let highest = self.highest.entry(key.owner).or_default();
        *highest = (*highest).max(head.version);
        is_another
    }
}

impl World {
    /// Checks one changed record of node `n`. Between equal versions the larger hash must win (G5), the version must
    /// not depend on a clock (G8), and the signature must be valid (H3). If `is_first_check` is set, the node's
    /// conflict counter need not include the change, which may date from before the node restarted.
    pub(super) fn check_order(&mut self, n: usize, change: &Change, is_first_check: bool) {
        let Some(after) = &change.after else {
            if let Some(of_node) = self.checker.order.updates.get_mut(&n) {
                of_node.remove(&change.key);
            }
            // A revocation voids the record, so that it cannot win a conflict after a readmission.
            if let Some(before) = &change.before
                && let Some(held) = self.checker.order.conflicts.get_mut(&(change.key.clone(), before.head.version))
                && self.nodes[n]
                    .disk
                    .revocations()
                    .is_ok_and(|r| !r.standing(change.key.owner, None).keeps(&change.key.kind))
            {
                held.remove(&n);
            }
            return;
        };
        let is_own = change.key.owner == self.nodes[n].id();
        if is_own && after.origin == Origin::Written && change.before.as_ref() != Some(after) {
            self.check_given(n, after);
        }
        if self.checker.order.note_content(&change.key, after.head, is_own) {
            self.note_conflict(&change.key, after.head.version);
        }
        if let Some(before) = change.before.as_ref().filter(|before| before.head.version == after.head.version) {
            self.check_equal_versions(n, change, before, after, is_first_check);
        }
        if !self.checker.order.conflicts.is_empty() {
            let at = (change.key.clone(), after.head.version);
            if let Some(held) = self.checker.order.conflicts.get_mut(&at) {
                let largest = held.entry(n).or_insert(after.head.hash);
                *largest = (*largest).max(after.head.hash);
            }
        }
        if self.nodes.len() <= REPLAYED_MAX_NODES {
            self.note_update(n, &change.key, after);
        }
    }

    /// Checks that the version of a record that node `n` has just written comes from a counter and not from a clock
    /// (invariant G8). The version must rise and, unless the node is hostile, skip no number.
    fn check_given(&mut self, n: usize, after: &StoredRecord) {
        let (version, owner) = (after.head.version, after.record.key.owner);
        let before = self.checker.order.given.insert(n, version);
        let highest = self.checker.order.highest.get(&owner).copied().unwrap_or_default();
        let kind = &after.record.key.kind;
        if let Some(before) = before.filter(|before| *before >= version) {
            self.violate("G8", format!("n{} writes version {version} of a {kind} after version {before}", n + 1));
        }
        if version > highest + 1 && !self.checker.hostile.contains(&owner) {
            self.violate(
                "G8",
                format!("n{} writes version {version} of a {kind}, but its previous version was {highest}", n + 1),
            );
        }
        if version.is_multiple_of(WRITTEN_VERIFIED_ONE_IN) {
            self.check_written_signature(n, &after.record, &after.head.hash);
        }
    }

    /// Checks G5: if two records have the same version, the larger hash wins and the conflict is counted.
    fn check_equal_versions(
        &mut self,
        n: usize,
        change: &Change,
        before: &StoredRecord,
        after: &StoredRecord,
        is_first_check: bool,
    ) {
        let (key, version) = (&change.key, after.head.version);
        if after.head.hash == before.head.hash {
            return;
        }
        sometimes!("the larger hash wins between equal versions");
        if after.head.hash < before.head.hash {
            let owner = self.peer_name(key.owner);
            let what = format!("n{} lets the smaller hash win, in version {version} of {} of {owner}", n + 1, key.kind);
            self.violate("G5", what);
        }
        // Peer records, revocations and readmissions may also arrive in a handshake or a rejection, where gossip does
        // not count their conflicts.
        let is_gossiped = !matches!(key.kind.as_str(), kind::PEER | kind::REVOCATION | kind::READMISSION);
        if is_first_check || !is_gossiped || key.owner == self.nodes[n].id() {
            return;
        }
        let at = (n, self.nodes[n].boots);
        let replaced = self.checker.order.replaced.entry(at).or_default();
        *replaced += 1;
        let (happened, member) = (*replaced, self.nodes[n].member());
        if let Some(counted) = member.map(|m| m.gossip.drops().equivocations).filter(|counted| *counted < happened) {
            self.violate(
                "G5",
                format!("n{} counted only {counted} of {happened} conflicts between equal versions", n + 1),
            );
        }
    }

    /// Starts tracking which content each node stores for a record version that exists with two contents.
    fn note_conflict(&mut self, key: &RecordKey, version: u64) {
        let mut held = BTreeMap::new();
        for (n, node) in self.nodes.iter().enumerate() {
            let head = node.disk.read(|s| s.records.get(key).map(|held| held.head));
            held.extend(head.filter(|head| head.version == version).map(|head| (n, head.hash)));
        }
        let known = self.checker.order.conflicts.entry((key.clone(), version)).or_default();
        for (n, hash) in held {
            let largest = known.entry(n).or_insert(hash);
            *largest = (*largest).max(hash);
        }
    }

    /// Checks that two converged nodes resolved conflicts alike (invariant G5). If one version of a record exists with
    /// several contents, node `a` must not keep a content whose hash is smaller than one that node `b` has stored.
    pub(super) fn smaller_hash(&self, a: usize, b: usize) -> Option<String> {
        for ((key, version), held) in &self.checker.order.conflicts {
            let Some(seen) = held.get(&b) else { continue };
            let head = self.nodes[a].disk.read(|s| s.records.get(key).map(|held| held.head));
            if head.is_some_and(|head| head.version == *version && head.hash < *seen) {
                let owner = self.peer_name(key.owner);
                let what = format!("n{} stores a smaller hash than n{} has stored", a + 1, b + 1);
                return Some(format!("{what}, in version {version} of {} of {owner}", key.kind));
            }
        }
        None
    }

    fn note_update(&mut self, n: usize, key: &RecordKey, after: &StoredRecord) {
        if !self.checker.order.updates.contains_key(&n) {
            let held = self.nodes[n].disk.read(|s| s.records.clone());
            let all = held.into_iter().map(|(key, held)| (key, vec![held.record])).collect();
            self.checker.order.updates.insert(n, all);
        }
        let Some(of_node) = self.checker.order.updates.get_mut(&n) else { return };
        match of_node.get_mut(key) {
            Some(updates) => updates.push(after.record.clone()),
            None => drop(of_node.insert(key.clone(), vec![after.record.clone()])),
        }
    }

    /// Counts a commit of node `n`. Once in every `COMMITS_REPLAYED_ONE_IN` commits, checks that the node's state does
    /// not depend on the order in which record updates arrive (invariant G2).
    pub(super) fn sample_merge(&mut self, n: usize) {
        self.checker.order.commits += 1;
        if self.checker.order.commits.is_multiple_of(COMMITS_REPLAYED_ONE_IN) {
            self.check_merge_order(n);
        }
    }

    /// Checks G2: merging a node's record updates in a different order, with some of them repeated, gives the state
    /// that the node stores.
    pub(in super::super) fn check_merge_order(&mut self, n: usize) {
        let mut rng = Rng::from_seed(derive(self.options.seed, "order", self.steps));
        let updates = self.some_updates(n, &mut rng);
        // A corrupted record did not come from a merge, so a damaged disk cannot be compared.
        if updates.is_empty() || !self.nodes[n].disk.is_sound() {
            return;
        }
        let mut other = updates.clone();
        other.extend(updates.iter().step_by(2).cloned());
        shuffle(&mut other, &mut rng);
        let keys: BTreeSet<&RecordKey> = updates.iter().map(|record| &record.key).collect();
        let held: Vec<Arc<Record>> = self.nodes[n]
            .disk
            .read(|s| keys.iter().filter_map(|key| s.records.get(*key)).map(|held| held.record.clone()).collect());
        sometimes!(other.len() > held.len() + updates.len() / 2, "updates are merged again in a different order");
        let [is, straight, shuffled] = [&held, &updates, &other].map(|records| self.digests_of(n, records));
        let name = n + 1;
        if is != straight || is != shuffled {
            self.violate(
                "G2",
                format!(
                    "n{name} reaches a different state when it merges {} updates in a different order",
                    updates.len()
                ),
            );
        }
        let ledger = Disk::default();
        let merged = other.iter().try_for_each(|record| ledger.put_verified(record).map(drop));
        let differs = |record: &&Arc<Record>| ledger.record(&record.key).ok().flatten().as_ref() != Some(&***record);
        if merged.is_err() || held.iter().any(|record| differs(&record)) {
            self.violate(
                "G2",
                format!(
                    "n{name} stores a different state than a ledger that merges the same updates in a different order"
                ),
            );
        }
    }

    /// Picks some of the records of node `n`, and returns all their updates in order.
    fn some_updates(&self, n: usize, rng: &mut Rng) -> Vec<Arc<Record>> {
        let Some(of_node) = self.checker.order.updates.get(&n) else { return Vec::new() };
        // Records with several updates come first, because a single update tests little.
        let (old, young): (Vec<_>, Vec<_>) = of_node.values().partition(|updates| updates.len() > 1);
        let mut chosen = Vec::new();
        for of_key in [old, young] {
            let from = rng.below(of_key.len() as u64) as usize;
            for updates in of_key[from..].iter().chain(&of_key[..from]) {
                if chosen.len() + updates.len() > REPLAYED_MAX_UPDATES {
                    break;
                }
                chosen.extend(updates.iter().cloned());
            }
        }
        chosen
    }

    /// Returns the registry digests of a new gossip state machine that is given the records in the listed order.
    fn digests_of(&self, n: usize, records: &[Arc<Record>]) -> Option<Digests> {
        let node = &self.nodes[n];
        let local = Local { peer_id: node.id(), public_key: node.author.key.public() };
        let own = own(&node.author, &node.member()?.entitlement, &self.roots);
        let facts = membership::facts(&node.disk, own, &node.instance(), node.clock.unix(self.now)).ok()?;
        let trusted = node.disk.trusted_keys();
        let rng = Rng::from_seed([0; 32]);
        Some(Gossip::new(local, facts, records.iter().cloned(), &trusted, rng, node.clock.mono(self.now)).digests())
    }
}

fn shuffle<T>(list: &mut [T], rng: &mut Rng) {
    for at in (1..list.len()).rev() {
        list.swap(at, rng.below(at as u64 + 1) as usize);
    }
}
