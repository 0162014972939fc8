//! What becomes of own records: of those that a lost database had written and peers give back, of those that are deleted
//! (cluster.md §5, §7). A contested copy writes nothing; what was wanted waits until it is heard again.

use super::{
    Author, Ledger,
    cluster::publish_id,
    credentials::retire_revoked_credentials,
    removal::{end_what_is_for_removed, withdraw_idle_vouchers},
};
use arctic_core::wire::record::{FloorBody, Record, RecordKey, kind};

/// Beyond so many own tombstones the older half goes.
const TOMBSTONES_MAX: usize = 4096;

/// Makes the changes to own records that were put off while this copy of the identity was contested, or while its restored
/// ledger was behind the cluster.
pub fn resume_writing<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    publish_id(ledger, author)?;
    retire_revoked_credentials(ledger, author)?;
    withdraw_idle_vouchers(ledger, author)?;
    let mut own = ledger.records_of(kind::SERVICE)?;
    own.extend(ledger.records_of(kind::VOUCHER)?);
    end_what_is_for_removed(ledger, author, &own)
}

/// Writes an own record anew, above an earlier state that peers still have.
pub fn write_anew<L: Ledger>(ledger: &L, author: &Author, key: &RecordKey) -> Result<(), L::Error> {
    match ledger.record(key)?.filter(|held| !held.deleted) {
        Some(held) if !ledger.is_contested()? => ledger.put_own(author, &key.kind, &key.id, &held.body).map(drop),
        _ => Ok(()),
    }
}

/// Drops records without a trace, each up to a version: what was written meanwhile under the key of one stays.
pub fn forget<L: Ledger>(ledger: &L, gone: &[(RecordKey, u64)]) -> Result<(), L::Error> {
    for (key, version) in gone {
        if ledger.record(key)?.is_some_and(|held| held.version <= *version) {
            ledger.forget_record(key)?;
        }
    }
    Ok(())
}

/// Whether a record that comes in is an own one that was deleted here: its tombstone is held, or has gone.
pub(super) fn was_deleted_here<L: Ledger>(ledger: &L, author: &Author, record: &Record) -> Result<bool, L::Error> {
    if record.key.owner != author.peer_id || record.deleted || ledger.is_contested()? {
        return Ok(false);
    }
    match ledger.record(&record.key)? {
        // A rollback brings a deleted service back under its id, which a backup from before it cannot know.
        Some(_) if record.key.kind == kind::SERVICE && ledger.is_behind()? => Ok(false),
        Some(held) => Ok(held.deleted),
        None => {
            Ok(own_floor(ledger, author)?.is_some_and(|(floor, is_ours)| is_ours && record.version <= floor.version()))
        }
    }
}

/// The own floor, and whether this database wrote it. One that another wrote says nothing of what this one lacks.
fn own_floor<L: Ledger>(ledger: &L, author: &Author) -> Result<Option<(FloorBody, bool)>, L::Error> {
    let key = RecordKey { kind: kind::FLOOR.into(), id: author.peer_id.to_string(), owner: author.peer_id };
    let Some(floor) = ledger.record(&key)?.and_then(|held| held.body_as().ok()) else { return Ok(None) };
    Ok(Some((floor, !ledger.taken_of(author.peer_id)?.contains(&key))))
}

/// Lets the oldest own tombstones go where there are very many.
pub fn trim_tombstones<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    if ledger.is_contested()? {
        return Ok(());
    }
    let (held, is_ours) = own_floor(ledger, author)?.unwrap_or_default();
    let mut tombstones = ledger.records_since(author.peer_id, held.version())?;
    tombstones.retain(|record| record.deleted);
    let is_many = tombstones.len() > TOMBSTONES_MAX;
    let last = tombstones.iter().rev().nth(TOMBSTONES_MAX / 2).filter(|_| is_many);
    let floor = FloorBody::at(last.map_or(held.version(), |record| record.version));
    if is_many || is_ours && held.has_old_format() {
        ledger.put_own(author, kind::FLOOR, &author.peer_id.to_string(), &floor)?;
    }
    Ok(())
}
