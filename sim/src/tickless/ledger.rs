//! The in-memory store of a simulated node, which holds records, peers and the host's own unshared state, and simulates
//! disk faults. Transactions are atomic, and a crash loses whatever was not synced.

use crate::planted::Bug;
use arctic_cluster::{
    license::{ClockSnapshot, LicenseDocument},
    membership::{ClusterFacts, IdentityConflict, Ledger, LedgerView, Origin, PeerRow},
};
use arctic_core::{
    model::{PeerId, PublicKey, Refused},
    wire::record::{PeerBody, Record, RecordError, RecordHead, RecordKey, kind},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// What the simulated disk does with the transaction that is being committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Synced,
    /// The transaction fails with this error, and none of its writes reach the disk.
    Fails(&'static str),
    /// The transaction fails with this error, but it reached the disk and only the sync failed. Its writes reappear
    /// after a power cut, unless another transaction has committed a change in the meantime.
    FailsUnsurely(&'static str),
    /// The power fails before the transaction is synced to disk, so the transaction is lost and the node is down.
    DiesBefore,
    /// The power fails after the transaction is synced to disk, but before the caller learns the result.
    DiesAfter,
}

/// The reason why a transaction returned no result.
#[derive(Debug, Clone, PartialEq)]
pub enum NoResult {
    Refused(Refused),
    Disk(&'static str),
    /// The power failed during the transaction, so the caller must treat the node as crashed.
    Dead,
}

/// An error from an operation on the in-memory store.
#[derive(Debug)]
pub enum DiskError {
    Record(RecordError),
    IdentityConflict(IdentityConflict),
}

impl std::error::Error for DiskError {}

impl std::fmt::Display for DiskError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DiskError::Record(e) => e.fmt(f),
            DiskError::IdentityConflict(e) => e.fmt(f),
        }
    }
}

impl From<RecordError> for DiskError {
    fn from(e: RecordError) -> Self {
        Self::Record(e)
    }
}

impl From<IdentityConflict> for DiskError {
    fn from(e: IdentityConflict) -> Self {
        Self::IdentityConflict(e)
    }
}

impl From<DiskError> for Refused {
    fn from(e: DiskError) -> Self {
        match e {
            DiskError::IdentityConflict(conflict) => conflict.into(),
            DiskError::Record(e) => Refused::internal(e),
        }
    }
}

/// A stored record with its head, which is the version and hash that order it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRecord {
    pub record: Arc<Record>,
    pub head: RecordHead,
    /// The record's parsed body, if the record is a `peer` record and not a tombstone.
    pub peer: Option<Arc<PeerBody>>,
    pub origin: Origin,
}

impl StoredRecord {
    fn new(record: &Record, origin: Origin) -> Result<Self, RecordError> {
        let says_peer = record.key.kind == kind::PEER && !record.deleted;
        let peer = says_peer.then(|| record.body_as().ok().map(Arc::new)).flatten();
        Ok(Self { head: record.head()?, record: Arc::new(record.clone()), peer, origin })
    }
}

/// The state that a host stores only for itself and never gossips.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub cluster: Option<ClusterFacts>,
    pub own_version: u64,
    pub starts: u64,
    pub contested: bool,
    /// Whether the node has written the record that says that it leaves the cluster, but has not yet cleared its data.
    pub leaving: bool,
    pub license: Option<Arc<LicenseDocument>>,
    pub license_clock: Option<ClockSnapshot>,
}

/// The contents of a node's simulated disk, which survive a restart. Cloning is cheap because the records are shared.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub records: BTreeMap<RecordKey, StoredRecord>,
    pub peers: BTreeMap<PeerId, Arc<PeerRow>>,
    pub facts: Facts,
    /// The key of a record that is on a corrupted database page.
    pub suspect: Option<RecordKey>,
}

impl State {
    fn of_kind(&self, kind: &str) -> impl Iterator<Item = &Record> {
        let first = RecordKey { kind: kind.into(), id: String::new(), owner: PeerId::from_bytes([0; 16]) };
        self.records.range(first..).take_while(move |(key, _)| key.kind == kind).map(|(_, held)| &*held.record)
    }

    /// Returns whether two states of a simulated disk have the same records, peers, cluster and version counter.
    pub fn holds_the_same(&self, other: &State) -> bool {
        let facts = |s: &State| (s.facts.cluster.clone(), s.facts.own_version);
        self.records == other.records && self.peers == other.peers && facts(self) == facts(other)
    }
}

/// One write to a stored record, with the record's state before and after it, for the invariant checks.
#[derive(Debug, Clone)]
pub struct Change {
    pub key: RecordKey,
    pub before: Option<StoredRecord>,
    pub after: Option<StoredRecord>,
}

/// A saved copy of a record, a peer or the host's local state, which is kept to undo or redo a write.
enum Undo {
    Record(RecordKey, Option<StoredRecord>),
    Peer(PeerId, Option<Arc<PeerRow>>),
    Facts(Box<Facts>),
}

#[derive(Default)]
struct Inner {
    state: State,
    /// The undo log of the writes that a crash would lose, newest last.
    unsynced: Vec<Undo>,
    /// The writes of a failed transaction that may have reached the disk anyway.
    unsure: Vec<Undo>,
    changes: Vec<Change>,
    revision: u64,
    /// The disk contents before and after the transaction during which the process crashed. The checker verifies that
    /// the disk ends up in one of these two states.
    dying: Option<Box<(State, State)>>,
}

/// The simulated disk of one node, which offers atomic transactions on an in-memory store.
#[derive(Default)]
pub struct Disk {
    inner: RefCell<Inner>,
}

impl Inner {
    fn set_record(&mut self, key: RecordKey, after: Option<StoredRecord>) {
        let before = match after.clone() {
            Some(held) => self.state.records.insert(key.clone(), held),
            None => self.state.records.remove(&key),
        };
        self.changes.push(Change { key: key.clone(), before: before.clone(), after });
        self.unsynced.push(Undo::Record(key, before));
    }

    fn set_peer(&mut self, id: PeerId, after: Option<Arc<PeerRow>>) {
        let before = match after {
            Some(row) => self.state.peers.insert(id, row),
            None => self.state.peers.remove(&id),
        };
        self.unsynced.push(Undo::Peer(id, before));
    }

    fn edit_facts(&mut self, edit: impl FnOnce(&mut Facts)) {
        let before = self.state.facts.clone();
        edit(&mut self.state.facts);
        self.unsynced.push(Undo::Facts(Box::new(before)));
    }

    fn roll_back(&mut self, to: usize) {
        for undo in self.unsynced.split_off(to).into_iter().rev() {
            match undo {
                Undo::Record(key, Some(held)) => drop(self.state.records.insert(key, held)),
                Undo::Record(key, None) => drop(self.state.records.remove(&key)),
                Undo::Peer(id, Some(row)) => drop(self.state.peers.insert(id, row)),
                Undo::Peer(id, None) => drop(self.state.peers.remove(&id)),
                Undo::Facts(facts) => self.state.facts = *facts,
            }
        }
    }

    /// Returns the current value of every entry that has been written since position `from` in the undo log.
    fn made_since(&self, from: usize) -> Vec<Undo> {
        let made = |undo: &Undo| match undo {
            Undo::Record(key, _) => Undo::Record(key.clone(), self.state.records.get(key).cloned()),
            Undo::Peer(id, _) => Undo::Peer(*id, self.state.peers.get(id).cloned()),
            Undo::Facts(_) => Undo::Facts(Box::new(self.state.facts.clone())),
        };
        self.unsynced[from..].iter().map(made).collect()
    }

    /// Applies the writes that a failed transaction left on the disk, as the next start would find them.
    fn bring_back(&mut self) {
        for made in std::mem::take(&mut self.unsure) {
            match made {
                Undo::Record(key, held) => self.set_record(key, held),
                Undo::Peer(id, row) => self.set_peer(id, row),
                Undo::Facts(facts) => self.state.facts = *facts,
            }
        }
        self.unsynced.clear();
        self.revision += 1;
    }
}

impl Disk {
    /// Runs `f` in a transaction on the simulated disk. `fate` decides whether the transaction commits, fails or is hit
    /// by a power cut.
    pub fn transaction<T>(&self, fate: Fate, f: impl FnOnce(&Disk) -> Result<T, Refused>) -> Result<T, NoResult> {
        let (before, changes) = {
            let inner = self.inner.borrow();
            (inner.unsynced.len(), inner.changes.len())
        };
        let dies = matches!(fate, Fate::DiesBefore | Fate::DiesAfter);
        let untouched = dies.then(|| self.snapshot());
        let outcome = f(self).map_err(NoResult::Refused);
        let mut inner = self.inner.borrow_mut();
        // An earlier failed transaction may also be on the disk, so the states before and after this one cannot be
        // compared.
        let untouched = untouched.filter(|_| inner.unsure.is_empty());
        inner.dying = untouched.map(|untouched| Box::new((untouched, inner.state.clone())));
        let stays = outcome.is_ok() && matches!(fate, Fate::Synced | Fate::DiesAfter);
        if !stays {
            if outcome.is_ok() && matches!(fate, Fate::FailsUnsurely(_)) {
                inner.unsure = inner.made_since(before);
            }
            inner.roll_back(before);
            inner.changes.truncate(changes);
        } else if inner.unsynced.len() > before {
            inner.unsure.clear();
            inner.revision += 1;
            if !Bug::AckBeforeCommit.is_planted() {
                inner.unsynced.clear();
            }
        }
        match fate {
            Fate::Synced => outcome,
            Fate::Fails(reason) | Fate::FailsUnsurely(reason) => outcome.and(Err(NoResult::Disk(reason))),
            Fate::DiesBefore | Fate::DiesAfter => Err(NoResult::Dead),
        }
    }

    /// Makes all unsynced writes durable, as a disk's background flush would.
    pub fn sync(&self) {
        self.inner.borrow_mut().unsynced.clear();
    }

    /// Simulates a power cut, which loses all unsynced writes.
    pub fn crash(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.roll_back(0);
        if !inner.unsure.is_empty() {
            inner.bring_back();
        }
    }

    pub fn snapshot(&self) -> State {
        self.inner.borrow().state.clone()
    }

    /// Replaces the disk with one that holds `state`.
    pub fn replace(&self, state: State) {
        *self.inner.borrow_mut() = Inner { state, ..Inner::default() };
    }

    /// Returns and clears the disk contents from before and after the transaction that a crash has just interrupted, so
    /// that the caller can check that the transaction was atomic.
    pub fn take_dying(&self) -> Option<(State, State)> {
        self.inner.borrow_mut().dying.take().map(|both| *both)
    }

    /// Changes a record without updating its stored version and hash, as a corrupted database page would.
    pub fn damage(&self, key: &RecordKey, to: impl FnOnce(&Record) -> Record) {
        let state = &mut self.inner.borrow_mut().state;
        if let Some(held) = state.records.get_mut(key) {
            held.record = Arc::new(to(&held.record));
            state.suspect = Some(key.clone());
        }
    }

    /// Returns whether every record matches its stored version and hash. A real agent checks all records at startup.
    /// The simulated disk knows which record a fault has corrupted, and checks only that record.
    pub fn is_sound(&self) -> bool {
        let is_whole = |held: &StoredRecord| held.record.head().is_ok_and(|head| head == held.head);
        self.read(|s| s.suspect.as_ref().and_then(|key| s.records.get(key)).is_none_or(is_whole))
    }

    /// Returns the record changes that were committed since the last call.
    pub fn take_changes(&self) -> Vec<Change> {
        std::mem::take(&mut self.inner.borrow_mut().changes)
    }

    /// Returns the number of transactions that have changed something.
    pub fn revision(&self) -> u64 {
        self.inner.borrow().revision
    }

    pub fn read<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&self.inner.borrow().state)
    }

    /// Returns the stored key of a peer if that peer is trusted.
    pub fn trusted_key(&self, id: PeerId) -> Option<PublicKey> {
        self.read(|s| s.peers.get(&id).filter(|row| row.trusted).map(|row| row.public_key))
    }

    /// Returns the keys of all trusted peers, including the local one.
    pub fn trusted_keys(&self) -> BTreeMap<PeerId, PublicKey> {
        self.read(|s| s.peers.values().filter(|p| p.trusted).map(|p| (p.peer_id, p.public_key)).collect())
    }

    pub fn edit_facts(&self, edit: impl FnOnce(&mut Facts)) {
        self.inner.borrow_mut().edit_facts(edit);
    }
}

fn with_body(state: &State, row: &PeerRow) -> PeerRow {
    let body = state.records.get(&row.record_key()).and_then(|held| held.peer.as_deref().cloned());
    PeerRow { body, ..row.clone() }
}

impl LedgerView for Disk {
    type Error = DiskError;

    fn peers(&self) -> Result<Vec<PeerRow>, DiskError> {
        Ok(self.read(|s| s.peers.values().map(|row| with_body(s, row)).collect()))
    }
    fn peer(&self, id: PeerId) -> Result<Option<PeerRow>, DiskError> {
        Ok(self.read(|s| s.peers.get(&id).map(|row| with_body(s, row))))
    }
    fn record(&self, key: &RecordKey) -> Result<Option<Record>, DiskError> {
        Ok(self.read(|s| s.records.get(key).map(|held| (*held.record).clone())))
    }
    fn records_of(&self, kind: &str) -> Result<Vec<Record>, DiskError> {
        Ok(self.read(|s| s.of_kind(kind).cloned().collect()))
    }
    fn vouched(&self) -> Result<BTreeSet<PeerId>, DiskError> {
        let is_trusted = |s: &State, id: PeerId| s.peers.get(&id).is_some_and(|row| row.trusted);
        let live = |s: &State| {
            let vouchers = s.of_kind(kind::VOUCHER).filter(|r| !r.deleted && is_trusted(s, r.key.owner));
            vouchers.filter_map(|r| r.key.id.parse().ok()).collect()
        };
        Ok(self.read(live))
    }
    fn all_records(&self) -> Result<Vec<Record>, DiskError> {
        Ok(self.read(|s| s.records.values().map(|held| (*held.record).clone()).collect()))
    }
    fn records_since(&self, owner: PeerId, version: u64) -> Result<Vec<Record>, DiskError> {
        let mut newer: Vec<Record> = self.read(|s| {
            let records = s.records.values().map(|held| &held.record);
            records.filter(|r| r.key.owner == owner && r.version > version).map(|r| (**r).clone()).collect()
        });
        newer.sort_by_key(|r| r.version);
        Ok(newer)
    }
    fn cluster(&self) -> Result<Option<ClusterFacts>, DiskError> {
        Ok(self.read(|s| s.facts.cluster.clone()))
    }
    fn own_version(&self) -> Result<u64, DiskError> {
        Ok(self.read(|s| s.facts.own_version))
    }
    fn is_contested(&self) -> Result<bool, DiskError> {
        Ok(self.read(|s| s.facts.contested))
    }
    fn taken_of(&self, owner: PeerId) -> Result<BTreeSet<RecordKey>, DiskError> {
        let is_taken = |(key, held): &(&RecordKey, &StoredRecord)| key.owner == owner && held.origin == Origin::Taken;
        Ok(self.read(|s| s.records.iter().filter(is_taken).map(|(key, _)| key.clone()).collect()))
    }
    fn starts(&self) -> Result<u64, DiskError> {
        Ok(self.read(|s| s.facts.starts))
    }
    fn record_head(&self, key: &RecordKey) -> Result<Option<RecordHead>, DiskError> {
        Ok(self.read(|s| s.records.get(key).map(|held| held.head)))
    }
}

impl Ledger for Disk {
    fn put_peer(&self, row: &PeerRow) -> Result<(), DiskError> {
        let mut inner = self.inner.borrow_mut();
        let mut row = PeerRow { body: None, ..row.clone() };
        if let Some(known) = inner.state.peers.get(&row.peer_id) {
            row.local_name = row.local_name.or_else(|| known.local_name.clone());
            (row.qos_enabled, row.created_at) = (known.qos_enabled, known.created_at);
        }
        inner.set_peer(row.peer_id, Some(Arc::new(row)));
        Ok(())
    }
    fn forget_peer(&self, id: PeerId) -> Result<(), DiskError> {
        self.inner.borrow_mut().set_peer(id, None);
        Ok(())
    }
    fn put_record(&self, record: &Record, origin: Origin) -> Result<(), DiskError> {
        let held = StoredRecord::new(record, origin)?;
        self.inner.borrow_mut().set_record(record.key.clone(), Some(held));
        Ok(())
    }
    fn forget_record(&self, key: &RecordKey) -> Result<(), DiskError> {
        self.inner.borrow_mut().set_record(key.clone(), None);
        Ok(())
    }
    fn set_cluster(&self, facts: &ClusterFacts) -> Result<(), DiskError> {
        self.inner.borrow_mut().edit_facts(|f| f.cluster = Some(facts.clone()));
        Ok(())
    }
    fn set_own_version(&self, version: u64) -> Result<(), DiskError> {
        self.inner.borrow_mut().edit_facts(|f| f.own_version = version);
        Ok(())
    }
    fn set_contested(&self, contested: bool) -> Result<(), DiskError> {
        self.inner.borrow_mut().edit_facts(|f| f.contested = contested);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Code, Rng, SigningKey, UnixTime};

    #[test]
    fn transactions_are_atomic_and_a_crash_loses_only_unsynced_writes() {
        let disk = Disk::default();
        let (key, owner) =
            (SigningKey::from_seed([1; 32]), PeerId::mint(UnixTime::default(), &mut Rng::from_seed([1; 32])));
        let record = |version| Record::sign(&key, owner, "service", "x", version, serde_json::json!({})).unwrap();
        let put = |version, fate| {
            disk.transaction(fate, |tx| {
                tx.set_own_version(version)?;
                Ok(tx.put_record(&record(version), Origin::Written)?)
            })
        };
        put(1, Fate::Synced).unwrap();
        assert_eq!(put(2, Fate::Fails("disk full")), Err(NoResult::Disk("disk full")));
        assert_eq!(put(3, Fate::DiesBefore), Err(NoResult::Dead));
        let refused: Result<(), _> = disk.transaction(Fate::Synced, |tx| {
            tx.set_own_version(9)?;
            Err(Refused::new(Code::NotFound, "no"))
        });
        assert!(matches!(refused, Err(NoResult::Refused(_))));
        disk.crash();
        assert_eq!(disk.own_version().unwrap(), 1);
        assert_eq!(put(4, Fate::DiesAfter), Err(NoResult::Dead));
        disk.crash();
        assert_eq!(disk.read(|s| (s.facts.own_version, s.records.len())), (4, 1));
        // A write whose sync failed reappears after a power cut, unless a later write has overwritten it.
        let version = || disk.own_version().unwrap();
        assert_eq!(put(5, Fate::FailsUnsurely("input/output error")), Err(NoResult::Disk("input/output error")));
        assert_eq!(version(), 4);
        disk.crash();
        assert_eq!(version(), 5);
        assert_eq!(put(9, Fate::FailsUnsurely("input/output error")), Err(NoResult::Disk("input/output error")));
        put(6, Fate::Synced).unwrap();
        disk.crash();
        assert_eq!(version(), 6);
    }
}
