//! Tombstones stay (cluster.md §7), but for the oldest of very many: those up to the `floor` of their owner go.

use super::{Event, Gossip};
use arctic_core::{
    model::PeerId,
    wire::{
        gossip::Registry,
        record::{FloorBody, Record, RecordKey, kind},
    },
};
use std::collections::BTreeMap;

/// Sound: the floor of its owner, below its own version.
pub(super) fn floor_of(record: &Record) -> Option<u64> {
    let body: FloorBody = (record.key.kind == kind::FLOOR).then(|| record.body_as().ok())??;
    let is_about_owner = record.key.id == record.key.owner.to_string();
    (is_about_owner && body.version() < record.version).then(|| body.version())
}

/// What others deleted of a departed peer has no floor, nor have revocations and readmissions.
fn goes_below(floor: u64, record: &Record) -> bool {
    let is_about_removal = Registry::of(&record.key.kind) == Registry::Revocations;
    record.deleted && record.version <= floor && !is_about_removal && record.deleted_by().is_none()
}

impl Gossip {
    /// A tombstone that its owner has let go.
    pub(super) fn has_gone(&self, record: &Record) -> bool {
        let owner = record.key.owner;
        let floor = RecordKey { kind: kind::FLOOR.into(), id: owner.to_string(), owner };
        record.deleted && self.record(&floor).and_then(floor_of).is_some_and(|floor| goes_below(floor, record))
    }

    /// After these records were taken.
    pub(super) fn let_go(&mut self, taken: &[RecordKey]) {
        let matters = |key: &RecordKey| key.kind == kind::FLOOR || self.record(key).is_some_and(|r| self.has_gone(r));
        if taken.iter().any(matters) {
            self.let_all_go();
        }
    }

    pub(super) fn let_all_go(&mut self) {
        let cluster = self.index.of_registry(Registry::of(kind::FLOOR)).map(|entry| &entry.record);
        let floors: BTreeMap<PeerId, u64> = cluster.filter_map(|r| Some((r.key.owner, floor_of(r)?))).collect();
        let goes = |r: &&Record| floors.get(&r.key.owner).is_some_and(|floor| goes_below(*floor, r));
        let gone: Vec<_> = self.index.records().filter(goes).map(|r| (r.key.clone(), r.version)).collect();
        if !gone.is_empty() {
            gone.iter().for_each(|(key, _)| drop(self.index.remove(key)));
            self.events.push_back(Event::Forgotten(gone));
        }
    }
}
