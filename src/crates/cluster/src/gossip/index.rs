//! The in-memory index of records. It holds the newest version of each record and the digest of each registry.

use super::trie::{Trie, View};
use arctic_core::{
    model::PeerId,
    wire::{
        gossip::{
            Digest, Digests, ENVELOPE_MAX_BYTES, Registry,
            range::{Part, Prefix, Salt, TriePath},
        },
        record::{Record, RecordHead, RecordKey},
    },
};
use sha2::{Digest as _, Sha256};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// An entry of the gossip index: a record, with cached values that are computed from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// The record, shared with the messages that carry it.
    pub record: Arc<Record>,
    pub head: RecordHead,
    /// An upper bound on the record's size as JSON, in bytes.
    pub wire_bytes: usize,
    pub path: TriePath,
    /// Whether the body is that of an automatic service, as most are in a fleet.
    pub is_automatic: bool,
}

impl Entry {
    /// Creates the index entry for a record. Returns `None` if the record's body cannot be converted to canonical JSON.
    pub(crate) fn new(record: impl Into<Arc<Record>>) -> Option<Self> {
        let record = record.into();
        let canonical = arctic_core::wire::canonical::to_canonical(&record.body).ok()?;
        let head = RecordHead { version: record.version, hash: Sha256::digest(&canonical).into() };
        let path = TriePath::of(&record.key);
        let is_automatic = record.body["automatic"] == true;
        Some(Self { record, head, wire_bytes: canonical.len() + ENVELOPE_MAX_BYTES, path, is_automatic })
    }

    pub(crate) fn load(&self) -> Load {
        Load { records: 1, bytes: self.wire_bytes as u32 }
    }
}

/// A summary of one gossip registry: the number of live records of its main kind, such as services, and a digest of all
/// its records and tombstones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryState {
    pub count: usize,
    pub digest: Digest,
}

/// The in-memory index of all stored records. For each key, [`Index::offer`] keeps the record with the higher version,
/// or else the larger content hash, so the order in which records arrive does not matter.
#[derive(Debug, Clone, Default)]
pub(super) struct Index {
    tries: [Trie; Registry::ALL.len()],
    owners: BTreeMap<PeerId, Load>,
    /// The cached digest of each gossip registry, or `None` if a changed record has invalidated the cache.
    digests: Option<Arc<Digests>>,
}

/// A number of records and their total size on the wire, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub records: u32,
    pub bytes: u32,
}

impl Load {
    pub(crate) fn with(self, more: Self) -> Self {
        Self { records: self.records + more.records, bytes: self.bytes.saturating_add(more.bytes) }
    }

    pub(crate) fn without(self, less: Self) -> Self {
        Self { records: self.records - less.records, bytes: self.bytes.saturating_sub(less.bytes) }
    }

    /// Returns whether the record count and byte count stay within `max` after adding `more`. A count that does not
    /// grow passes even if it is already over the limit.
    pub(crate) fn has_capacity(self, more: Self, max: Self) -> bool {
        let all = self.with(more);
        (more.records == 0 || all.records <= max.records) && (more.bytes == 0 || all.bytes <= max.bytes)
    }
}

impl Index {
    pub(crate) fn trie(&self, registry: Registry) -> &Trie {
        &self.tries[registry as usize]
    }

    fn trie_mut(&mut self, registry: Registry) -> &mut Trie {
        &mut self.tries[registry as usize]
    }

    pub(crate) fn get(&self, key: &RecordKey) -> Option<&Entry> {
        self.trie(Registry::of(&key.kind)).get(key)
    }

    pub(crate) fn record(&self, key: &RecordKey) -> Option<&Record> {
        self.get(key).map(|entry| entry.record.as_ref())
    }

    pub(crate) fn head(&self, key: &RecordKey) -> Option<RecordHead> {
        self.get(key).map(|entry| entry.head)
    }

    /// Stores `entry` in the gossip index if it supersedes the stored record with the same key, and returns whether it
    /// was stored.
    pub(crate) fn offer(&mut self, entry: Entry) -> bool {
        let owner = entry.record.key.owner;
        let trie = self.trie_mut(Registry::of(&entry.record.key.kind));
        if !entry.head.is_news(trie.get(&entry.record.key).map(|held| held.head)) {
            return false;
        }
        let before = trie.insert(entry.clone());
        let owned = self.owners.entry(owner).or_default();
        let kept = before.map_or(*owned, |before| owned.without(before.load()));
        *owned = kept.with(entry.load());
        self.digests = None;
        true
    }

    pub(crate) fn remove(&mut self, key: &RecordKey) -> Option<Entry> {
        let entry = self.trie_mut(Registry::of(&key.kind)).remove(key)?;
        self.digests = None;
        if let Some(owned) = self.owners.get_mut(&key.owner) {
            *owned = owned.without(entry.load());
        }
        Some(entry)
    }

    pub(crate) fn owned(&self, owner: PeerId) -> Load {
        self.owners.get(&owner).copied().unwrap_or_default()
    }

    pub(crate) fn owner_count(&self) -> usize {
        self.owners.len()
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = (PeerId, Load)> {
        self.owners.iter().map(|(owner, owned)| (*owner, *owned))
    }

    /// Returns the records of a gossip registry, ordered by their position in its Merkle trie.
    pub(crate) fn of_registry(&self, registry: Registry) -> impl Iterator<Item = &Entry> {
        self.trie(registry).iter()
    }

    /// Describes a range of records for a gossip comparison: by a summary of each record if there are few, and
    /// otherwise by the digests of its subranges.
    pub(crate) fn part(&self, registry: Registry, prefix: Prefix, salt: &Salt) -> Part {
        match self.trie(registry).view(&prefix) {
            View::Branch(digests) => Part::Branch(prefix, Box::new(digests.map(|digest| salt.short(&digest)))),
            View::Leaf(entries) => Part::Leaf(prefix, entries.iter().map(|e| salt.head(&e.path, &e.head)).collect()),
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.tries.iter().flat_map(|trie| trie.iter().map(|entry| entry.record.as_ref()))
    }

    pub(crate) fn keys_of_owners(&self, owners: &BTreeSet<PeerId>) -> Vec<RecordKey> {
        self.records().map(|record| &record.key).filter(|key| owners.contains(&key.owner)).cloned().collect()
    }

    /// Recomputes and caches the registry digests that changed records have invalidated. Call it after changing
    /// records, or every read of the digests will compute them again.
    pub(crate) fn refresh_digests(&mut self) {
        if self.digests.is_none() {
            for trie in &mut self.tries {
                trie.settle();
            }
            self.digests = Some(Arc::new(self.compute_digests()));
        }
    }

    fn compute_digests(&self) -> Digests {
        Digests {
            peers: self.trie(Registry::Peers).digest(),
            services: self.trie(Registry::Services).digest(),
            credentials: self.trie(Registry::Credentials).digest(),
            revocations: self.trie(Registry::Revocations).digest(),
            cluster: self.trie(Registry::Cluster).digest(),
        }
    }

    pub(crate) fn digests(&self) -> Digests {
        *self.shared_digests()
    }

    /// Returns the registry digests behind an `Arc`, so that the per-peer state of all peers that are in sync can share
    /// one copy.
    pub(crate) fn shared_digests(&self) -> Arc<Digests> {
        self.digests.clone().unwrap_or_else(|| Arc::new(self.compute_digests()))
    }

    pub(crate) fn registry_state(&self, registry: Registry) -> RegistryState {
        let live = |e: &&Entry| !e.record.deleted && e.record.key.kind == registry.main_kind();
        RegistryState { count: self.of_registry(registry).filter(live).count(), digest: self.digests().get(registry) }
    }
}
