//! Maintains this peer's own records. It handles the old copies that other peers send back after this peer has lost its
//! database, and garbage-collects tombstones (cluster.md §5, §7). While peers reject this agent as a duplicate
//! identity, all writes are postponed.

use super::{
    Author, Ledger,
    cluster::publish_id,
    credentials::retire_revoked_credentials,
    removal::{clean_up_after_removed, withdraw_idle_vouchers},
};
use arctic_core::wire::record::{FloorBody, Record, RecordKey, kind};

/// The limit on this peer's own tombstones. Beyond it, the older half is garbage-collected.
const TOMBSTONES_MAX: usize = 4096;

/// Makes the changes to this peer's records that were postponed, either because peers rejected this agent as a
/// duplicate identity or because its restored database had not caught up with the cluster.
pub fn resume_writing<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    publish_id(ledger, author)?;
    retire_revoked_credentials(ledger, author)?;
    withdraw_idle_vouchers(ledger, author)?;
    let mut own = ledger.records_of(kind::SERVICE)?;
    own.extend(ledger.records_of(kind::VOUCHER)?);
    clean_up_after_removed(ledger, author, &own)
}

/// Removes the peers that are no longer members from the targets of this peer's services.
pub fn drop_removed_targets<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    clean_up_after_removed(ledger, author, &ledger.records_of(kind::SERVICE)?)
}

/// Rewrites one of this peer's records with a new version, to supersede outdated content that peers still have.
pub(crate) fn rewrite_record<L: Ledger>(ledger: &L, author: &Author, key: &RecordKey) -> Result<(), L::Error> {
    match ledger.record(key)?.filter(|held| !held.deleted) {
        Some(held) if !ledger.is_contested()? => ledger.put_own(author, &key.kind, &key.id, &held.body).map(drop),
        _ => Ok(()),
    }
}

/// Deletes records without leaving tombstones. A record is kept if its stored version is higher than the given version,
/// or if it is the live `peer` record of a trusted peer.
pub fn forget<L: Ledger>(ledger: &L, gone: &[(RecordKey, u64)]) -> Result<(), L::Error> {
    for (key, version) in gone {
        // A handshake may have brought this record again since gossip dropped it.
        let is_back = key.kind == kind::PEER && ledger.peer(key.owner)?.is_some_and(|row| row.trusted);
        if ledger.record(key)?.is_some_and(|held| held.version <= *version && (held.deleted || !is_back)) {
            ledger.forget_record(key)?;
        }
    }
    Ok(())
}

/// Returns whether a received record is an old copy of a record that this peer owns and has since deleted. The deletion
/// is known from a stored tombstone, or from this peer having garbage-collected its tombstones up to at least the
/// record's version.
pub(super) fn was_deleted_here<L: Ledger>(ledger: &L, author: &Author, record: &Record) -> Result<bool, L::Error> {
    if record.key.owner != author.peer_id || record.deleted || ledger.is_contested()? {
        return Ok(false);
    }
    match ledger.record(&record.key)? {
        // Accept a service while a restored database catches up. It may have been deleted before the backup and then brought back
        // under its old id, when an unconfirmed change was reverted.
        Some(_) if record.key.kind == kind::SERVICE && ledger.is_behind()? => Ok(false),
        // Accept a policy despite a tombstone, because a policy that was cleared and set again has the same key.
        Some(_) if record.key.kind == kind::POLICY => Ok(false),
        Some(held) => Ok(held.deleted),
        None => {
            Ok(own_floor(ledger, author)?.is_some_and(|(floor, is_ours)| is_ours && record.version <= floor.version()))
        }
    }
}

/// Returns this peer's `floor` record, and whether the record was written with the current database. If it was not, a
/// peer sent it back after a database loss. Other records that are missing locally may then have been lost rather than
/// deleted.
fn own_floor<L: Ledger>(ledger: &L, author: &Author) -> Result<Option<(FloorBody, bool)>, L::Error> {
    let key = RecordKey { kind: kind::FLOOR.into(), id: author.peer_id.to_string(), owner: author.peer_id };
    let Some(floor) = ledger.record(&key)?.and_then(|held| held.body_as().ok()) else { return Ok(None) };
    Ok(Some((floor, !ledger.taken_of(author.peer_id)?.contains(&key))))
}

/// Garbage-collects this peer's oldest tombstones if it has too many, by raising the version in its `floor` record.
pub(crate) fn trim_tombstones<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    if ledger.is_contested()? {
        return Ok(());
    }
    let (held, _) = own_floor(ledger, author)?.unwrap_or_default();
    let mut tombstones = ledger.records_since(author.peer_id, held.version())?;
    tombstones.retain(|record| record.deleted);
    if tombstones.len() > TOMBSTONES_MAX {
        let floor = FloorBody::at(tombstones[tombstones.len() - 1 - TOMBSTONES_MAX / 2].version);
        ledger.put_own(author, kind::FLOOR, &author.peer_id.to_string(), &floor)?;
    }
    Ok(())
}
