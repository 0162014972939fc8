//! What is held: the newest version of each record, with the digest of each registry.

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

/// A record and what follows from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// Shared with the messages that carry it.
    pub record: Arc<Record>,
    pub head: RecordHead,
    /// Bytes of JSON, rounded up.
    pub wire_bytes: usize,
    pub path: TriePath,
}

impl Entry {
    /// None for a body without a canonical form.
    pub fn new(record: impl Into<Arc<Record>>) -> Option<Self> {
        let record = record.into();
        let canonical = arctic_core::wire::canonical::to_canonical(&record.body).ok()?;
        let head = RecordHead { version: record.version, hash: Sha256::digest(&canonical).into() };
        let path = TriePath::of(&record.key);
        Some(Self { record, head, wire_bytes: canonical.len() + ENVELOPE_MAX_BYTES, path })
    }

    pub fn load(&self) -> Load {
        Load { records: 1, bytes: self.wire_bytes as u32 }
    }
}

/// Count of live records of the main kind, and the digest over all of the registry, tombstones included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegistryState {
    pub count: usize,
    pub digest: Digest,
}

/// A join semilattice: [`Index::offer`] keeps the larger head of each key, in whatever order records come.
#[derive(Debug, Clone, Default)]
pub(super) struct Index {
    shelves: [Trie; Registry::ALL.len()],
    owners: BTreeMap<PeerId, Load>,
    /// None after a change.
    digests: Option<Arc<Digests>>,
}

/// Records and their bytes, as they are sent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub records: u32,
    pub bytes: u32,
}

impl Load {
    pub fn with(self, more: Self) -> Self {
        Self { records: self.records + more.records, bytes: self.bytes.saturating_add(more.bytes) }
    }

    pub fn without(self, less: Self) -> Self {
        Self { records: self.records - less.records, bytes: self.bytes.saturating_sub(less.bytes) }
    }

    /// Limits are for what grows.
    pub fn has_room(self, more: Self, max: Self) -> bool {
        let all = self.with(more);
        (more.records == 0 || all.records <= max.records) && (more.bytes == 0 || all.bytes <= max.bytes)
    }
}

impl Index {
    pub fn shelf(&self, registry: Registry) -> &Trie {
        &self.shelves[registry as usize]
    }

    fn shelf_mut(&mut self, registry: Registry) -> &mut Trie {
        &mut self.shelves[registry as usize]
    }

    pub fn get(&self, key: &RecordKey) -> Option<&Entry> {
        self.shelf(Registry::of(&key.kind)).get(key)
    }

    pub fn head(&self, key: &RecordKey) -> Option<RecordHead> {
        self.get(key).map(|entry| entry.head)
    }

    /// Keeps `entry` if its head is larger than the held one; says whether it did.
    pub fn offer(&mut self, entry: Entry) -> bool {
        let owner = entry.record.key.owner;
        let shelf = self.shelf_mut(Registry::of(&entry.record.key.kind));
        if !entry.head.is_news(shelf.get(&entry.record.key).map(|held| held.head)) {
            return false;
        }
        let before = shelf.insert(entry.clone());
        let owned = self.owners.entry(owner).or_default();
        let kept = before.map_or(*owned, |before| owned.without(before.load()));
        *owned = kept.with(entry.load());
        self.digests = None;
        true
    }

    pub fn remove(&mut self, key: &RecordKey) -> Option<Entry> {
        let entry = self.shelf_mut(Registry::of(&key.kind)).remove(key)?;
        self.digests = None;
        if let Some(owned) = self.owners.get_mut(&key.owner) {
            *owned = owned.without(entry.load());
        }
        Some(entry)
    }

    pub fn owned(&self, owner: PeerId) -> Load {
        self.owners.get(&owner).copied().unwrap_or_default()
    }

    pub fn owner_count(&self) -> usize {
        self.owners.len()
    }

    pub fn owners(&self) -> impl Iterator<Item = (PeerId, Load)> {
        self.owners.iter().map(|(owner, owned)| (*owner, *owned))
    }

    /// In the order of their paths.
    pub fn of_registry(&self, registry: Registry) -> impl Iterator<Item = &Entry> {
        self.shelf(registry).iter()
    }

    /// What this side says of a range: its records if they are few, else digests.
    pub fn part(&self, registry: Registry, prefix: Prefix, salt: &Salt) -> Part {
        match self.shelf(registry).view(&prefix) {
            View::Branch(digests) => Part::Branch(prefix, Box::new(digests.map(|digest| salt.short(&digest)))),
            View::Leaf(entries) => Part::Leaf(prefix, entries.iter().map(|e| salt.head(&e.path, &e.head)).collect()),
        }
    }

    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.shelves.iter().flat_map(|shelf| shelf.iter().map(|entry| entry.record.as_ref()))
    }

    pub fn keys_of_owners(&self, owners: &BTreeSet<PeerId>) -> Vec<RecordKey> {
        self.records().map(|record| &record.key).filter(|key| owners.contains(&key.owner)).cloned().collect()
    }

    /// Computes the digests that changes have left open: after each change, or they are computed at each use.
    pub fn settle_digests(&mut self) {
        if self.digests.is_none() {
            for shelf in &mut self.shelves {
                shelf.settle();
            }
            self.digests = Some(Arc::new(self.open_digests()));
        }
    }

    fn open_digests(&self) -> Digests {
        Digests {
            peers: self.shelf(Registry::Peers).digest(),
            services: self.shelf(Registry::Services).digest(),
            credentials: self.shelf(Registry::Credentials).digest(),
            revocations: self.shelf(Registry::Revocations).digest(),
            cluster: self.shelf(Registry::Cluster).digest(),
        }
    }

    pub fn digests(&self) -> Digests {
        *self.shared_digests()
    }

    /// The same; peers that agree share one copy.
    pub fn shared_digests(&self) -> Arc<Digests> {
        self.digests.clone().unwrap_or_else(|| Arc::new(self.open_digests()))
    }

    pub fn registry_state(&self, registry: Registry) -> RegistryState {
        let live = |e: &&Entry| !e.record.deleted && e.record.key.kind == registry.main_kind();
        RegistryState { count: self.of_registry(registry).filter(live).count(), digest: self.digests().get(registry) }
    }
}
