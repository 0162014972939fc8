//! Garbage collection of tombstones (cluster.md §7). Tombstones are normally kept forever. A peer that owns too many
//! tombstones publishes a `floor` record that names a version, and every peer then drops that owner's tombstones up to
//! this version.

use super::{Event, index::Index};
use arctic_core::{
    model::CollectMap,
    wire::{
        gossip::Registry,
        record::{FloorBody, Record, RecordKey, kind},
    },
};

/// Returns the version up to which a `floor` record says that its owner has discarded tombstones, or `None` if the
/// record is invalid. Its id must be its owner's peer id, and the named version must be below the record's own version.
pub(super) fn floor_of(record: &Record) -> Option<u64> {
    let body: FloorBody = (record.key.kind == kind::FLOOR).then(|| record.body_as().ok())??;
    let is_about_owner = record.key.id == record.key.owner.to_string();
    (is_about_owner && body.version() < record.version).then(|| body.version())
}

/// Returns whether `record` is a tombstone that may be discarded, given that its owner has discarded its tombstones up
/// to version `floor`. Revocations, readmissions and the tombstones that other peers signed for a departed owner are
/// never discarded.
fn is_dropped_by_floor(floor: u64, record: &Record) -> bool {
    let is_about_removal = Registry::of(&record.key.kind) == Registry::Revocations;
    record.deleted && record.version <= floor && !is_about_removal && record.deleted_by().is_none()
}

impl Index {
    /// Returns whether `record` is a tombstone that its owner has already garbage-collected, according to the owner's
    /// `floor` record.
    pub(super) fn is_below_floor(&self, record: &Record) -> bool {
        let owner = record.key.owner;
        let floor = RecordKey { kind: kind::FLOOR.into(), id: owner.to_string(), owner };
        record.deleted && self.record(&floor).and_then(floor_of).is_some_and(|floor| is_dropped_by_floor(floor, record))
    }

    /// Runs the garbage collection of tombstones if the newly stored records `taken` make it necessary. That is the
    /// case if they include a `floor` record, or a tombstone that its owner has already discarded.
    pub(super) fn collect_tombstones_if_needed(&mut self, taken: &[RecordKey]) -> Option<Event> {
        let matters =
            |key: &RecordKey| key.kind == kind::FLOOR || self.record(key).is_some_and(|r| self.is_below_floor(r));
        if taken.iter().any(matters) { self.collect_tombstones() } else { None }
    }

    /// Drops the discarded tombstones, and returns the event that deletes them from the store.
    pub(super) fn collect_tombstones(&mut self) -> Option<Event> {
        let cluster = self.of_registry(Registry::of(kind::FLOOR)).map(|entry| &entry.record);
        let floors = cluster.filter_map(|r| Some((r.key.owner, floor_of(r)?))).collect_map();
        let goes = |r: &&Record| floors.get(&r.key.owner).is_some_and(|floor| is_dropped_by_floor(*floor, r));
        let gone: Vec<_> = self.records().filter(goes).map(|r| (r.key.clone(), r.version)).collect();
        gone.iter().for_each(|(key, _)| drop(self.remove(key)));
        (!gone.is_empty()).then_some(Event::Forgotten(gone))
    }
}
