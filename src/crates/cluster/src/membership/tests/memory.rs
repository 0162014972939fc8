//! An in-memory ledger for tests. It has no transactions, and relies on all checks coming before the first write.

use crate::membership::{ClusterFacts, IdentityConflict, Ledger, LedgerView, Origin, PeerRow};
use arctic_core::{
    model::{PeerId, Refused},
    wire::record::{Record, RecordError, RecordKey},
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryLedger {
    state: RefCell<State>,
}

#[derive(Debug, Clone, Default)]
struct State {
    peers: BTreeMap<PeerId, PeerRow>,
    records: BTreeMap<RecordKey, Record>,
    /// The keys of the records that were received from peers.
    taken: BTreeSet<RecordKey>,
    cluster: Option<ClusterFacts>,
    own_version: u64,
    contested: bool,
}

/// The errors that the in-memory ledger can return.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    IdentityConflict(#[from] IdentityConflict),
}

impl From<MemoryError> for Refused {
    fn from(e: MemoryError) -> Self {
        match e {
            MemoryError::IdentityConflict(conflict) => conflict.into(),
            MemoryError::Record(e) => Refused::internal(e),
        }
    }
}

impl LedgerView for MemoryLedger {
    type Error = MemoryError;

    fn peers(&self) -> Result<Vec<PeerRow>, MemoryError> {
        let state = self.state.borrow();
        Ok(state.peers.values().map(|row| row.clone().with_record(state.records.get(&row.record_key()))).collect())
    }
    fn peer(&self, id: PeerId) -> Result<Option<PeerRow>, MemoryError> {
        let state = self.state.borrow();
        Ok(state.peers.get(&id).map(|row| row.clone().with_record(state.records.get(&row.record_key()))))
    }
    fn record(&self, key: &RecordKey) -> Result<Option<Record>, MemoryError> {
        Ok(self.state.borrow().records.get(key).cloned())
    }
    fn records_of(&self, kind: &str) -> Result<Vec<Record>, MemoryError> {
        Ok(self.state.borrow().records.values().filter(|r| r.key.kind == kind).cloned().collect())
    }
    fn all_records(&self) -> Result<Vec<Record>, MemoryError> {
        Ok(self.state.borrow().records.values().cloned().collect())
    }
    fn records_since(&self, owner: PeerId, version: u64) -> Result<Vec<Record>, MemoryError> {
        let state = self.state.borrow();
        let is_newer = |r: &&Record| r.key.owner == owner && r.version > version;
        let mut since: Vec<Record> = state.records.values().filter(is_newer).cloned().collect();
        since.sort_by_key(|r| r.version);
        Ok(since)
    }
    fn cluster(&self) -> Result<Option<ClusterFacts>, MemoryError> {
        Ok(self.state.borrow().cluster.clone())
    }
    fn own_version(&self) -> Result<u64, MemoryError> {
        Ok(self.state.borrow().own_version)
    }
    fn is_contested(&self) -> Result<bool, MemoryError> {
        Ok(self.state.borrow().contested)
    }
    fn taken_of(&self, owner: PeerId) -> Result<BTreeSet<RecordKey>, MemoryError> {
        Ok(self.state.borrow().taken.iter().filter(|key| key.owner == owner).cloned().collect())
    }
    fn starts(&self) -> Result<u64, MemoryError> {
        Ok(1)
    }
}

impl Ledger for MemoryLedger {
    fn put_peer(&self, row: &PeerRow) -> Result<(), MemoryError> {
        let mut state = self.state.borrow_mut();
        let mut row = PeerRow { body: None, ..row.clone() };
        if let Some(known) = state.peers.get(&row.peer_id) {
            row.local_name = row.local_name.or_else(|| known.local_name.clone());
            row.qos_enabled = known.qos_enabled;
            row.created_at = known.created_at;
        }
        state.peers.insert(row.peer_id, row);
        Ok(())
    }
    fn forget_peer(&self, id: PeerId) -> Result<(), MemoryError> {
        self.state.borrow_mut().peers.remove(&id);
        Ok(())
    }
    fn put_record(&self, record: &Record, origin: Origin) -> Result<(), MemoryError> {
        self.forget_record(&record.key)?;
        let mut state = self.state.borrow_mut();
        if origin == Origin::Taken {
            state.taken.insert(record.key.clone());
        }
        state.records.insert(record.key.clone(), record.clone());
        Ok(())
    }
    fn forget_record(&self, key: &RecordKey) -> Result<(), MemoryError> {
        let mut state = self.state.borrow_mut();
        state.records.remove(key);
        state.taken.remove(key);
        Ok(())
    }
    fn set_cluster(&self, facts: &ClusterFacts) -> Result<(), MemoryError> {
        self.state.borrow_mut().cluster = Some(facts.clone());
        Ok(())
    }
    fn set_own_version(&self, version: u64) -> Result<(), MemoryError> {
        self.state.borrow_mut().own_version = version;
        Ok(())
    }
    fn set_contested(&self, contested: bool) -> Result<(), MemoryError> {
        self.state.borrow_mut().contested = contested;
        Ok(())
    }
}
