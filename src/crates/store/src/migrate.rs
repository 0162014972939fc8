//! Opens the database and migrates its schema. Migrations only go forward, each runs in one transaction, and a copy of
//! the file is saved before an upgrade.

use super::{
    Store, StoreError, View,
    disk::copy_into_memory,
    files::{remove_if_present, remove_journals, sync_to_disk, with_suffix},
    integrity::{self, Flaw},
    log,
    read_cache::ParsedRecords,
};
use rusqlite::{Connection, OpenFlags, config::DbConfig};
use std::{path::Path, time::Duration};

/// The migrations in order. The schema version is the number of migrations that have been applied.
pub(super) const MIGRATIONS: &[&str] =
    &[include_str!("../../../../migrations/0001_init.sql"), include_str!("../../../../migrations/0002_taken.sql")];
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of prepared statements that a connection keeps. The store has more than the default of 16.
const CACHED_STATEMENTS: usize = 64;

/// Opens the database, migrates it to the newest schema and checks its integrity. A damaged database is moved aside.
pub(super) fn open(path: &Path) -> Result<Connection, StoreError> {
    if path.exists() {
        log::drop_foreign_log(path)?
    } else {
        remove_journals(path)?
    }
    match open_verified(path) {
        Err(StoreError::Open { source, .. }) if integrity::is_damage(&source) => {
            Err(integrity::quarantine(path, source.to_string()))
        }
        opened => opened,
    }
}

fn open_verified(path: &Path) -> Result<Connection, StoreError> {
    let failed = |action| StoreError::opening(path, action);
    let mut connection = Connection::open(path).map_err(failed("cannot be opened"))?;
    configure(&connection).map_err(failed("cannot be configured"))?;
    connection
        .execute_batch("PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0; PRAGMA synchronous = FULL; PRAGMA foreign_keys = ON;")
        .map_err(failed("cannot be switched to write-ahead logging"))?;
    migrate(&mut connection, path)?;
    match integrity::check(&connection) {
        Ok(()) => Ok(connection),
        Err(Flaw::Damaged(reason)) => {
            drop(connection);
            Err(integrity::quarantine(path, reason))
        }
        Err(Flaw::Unread(StoreError::Sql(source))) => {
            Err(failed("cannot be read at the moment; the file was left in place")(source))
        }
        Err(Flaw::Unread(e)) => Err(e),
    }
}

fn configure(connection: &Connection) -> rusqlite::Result<()> {
    // Without the query planner stability guarantee, SQLite replans a cached statement whenever its parameters change.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
    connection.busy_timeout(BUSY_TIMEOUT)
}

/// Opens a second, read-only connection to a database that is already open.
pub(super) fn open_reader(path: &Path) -> Result<Connection, StoreError> {
    let failed = |action| StoreError::opening(path, action);
    let connection = Connection::open(path).map_err(failed("cannot be opened for reading"))?;
    configure(&connection).map_err(failed("cannot be configured"))?;
    connection.execute_batch("PRAGMA query_only = ON;").map_err(failed("cannot be configured"))?;
    Ok(connection)
}

impl Store {
    /// Runs `f` on a database that an agent may have open, without migrating the database or creating any files.
    pub fn peek<T>(path: &Path, f: impl FnOnce(&View<'_>) -> Result<T, StoreError>) -> Result<T, StoreError> {
        // A running agent has a WAL index, through which a reader gets a consistent snapshot.
        let connection = if with_suffix(path, "-shm").exists() {
            let opened = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY);
            opened.map_err(StoreError::opening(path, "cannot be opened for reading"))?
        } else {
            copy_into_memory(path)?
        };
        configure(&connection)?;
        known_schema_of(&connection, path)?;
        f(&View { connection: &connection, parsed: &ParsedRecords::default(), kept: None })
    }
}

fn migrate(connection: &mut Connection, path: &Path) -> Result<(), StoreError> {
    let found = schema_of(connection, path)?;
    if found > 0 && (found as usize) < MIGRATIONS.len() {
        keep_copy(connection, path, found)?;
    }
    upgrade(connection, path)
}

fn schema_of(connection: &Connection, path: &Path) -> Result<u32, StoreError> {
    let found = connection.pragma_query_value(None, "user_version", |row| row.get(0));
    found.map_err(StoreError::opening(path, "has no readable schema version"))
}

/// Returns the schema version, and fails if a newer release wrote the database.
fn known_schema_of(connection: &Connection, path: &Path) -> Result<u32, StoreError> {
    let found = schema_of(connection, path)?;
    let known = u32::try_from(MIGRATIONS.len()).expect("the number of migrations fits in a u32");
    if found > known {
        return Err(StoreError::NewerSchema { path: path.to_owned(), found, known });
    }
    Ok(found)
}

/// Applies the migrations that the database is missing.
pub(super) fn upgrade(connection: &mut Connection, path: &Path) -> Result<(), StoreError> {
    let failed = |action| StoreError::opening(path, action);
    let found = known_schema_of(connection, path)?;
    for (sql, version) in MIGRATIONS.iter().zip(1..).skip(found as usize) {
        let tx = connection.transaction().map_err(failed("cannot be migrated"))?;
        tx.execute_batch(sql).map_err(failed("cannot be migrated"))?;
        tx.pragma_update(None, "user_version", version).map_err(failed("cannot be migrated"))?;
        tx.commit().map_err(failed("cannot be migrated"))?;
    }
    Ok(())
}

fn keep_copy(connection: &Connection, path: &Path, version: u32) -> Result<(), StoreError> {
    let copy = with_suffix(path, &format!(".pre-{version}"));
    remove_if_present(&copy)?;
    let written = connection.execute("VACUUM INTO ?1", [copy.to_string_lossy()]);
    written.map_err(StoreError::opening(&copy, "cannot be written before the migration"))?;
    // `VACUUM INTO` does not sync the copy to disk.
    sync_to_disk(&copy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{
        model::{PeerId, Rng, SigningKey, UnixTime},
        wire::record::Record,
    };
    use serde_json::json;

    #[test]
    fn rejects_a_newer_schema_and_leaves_it_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        let connection = open(&path).unwrap();
        connection.pragma_update(None, "user_version", 999).unwrap();
        drop(connection);
        assert!(matches!(open(&path), Err(StoreError::NewerSchema { found: 999, .. })));
    }

    /// Tests upgrades from every earlier schema. The test databases also contain metadata keys that only earlier
    /// releases use, which must not prevent the upgrade.
    #[test]
    fn opens_a_database_of_every_earlier_schema_without_data_loss() {
        for version in 1..=MIGRATIONS.len() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("arctic.db");
            let owner = PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32]));
            let record =
                Record::sign(&SigningKey::from_seed([2; 32]), owner, "service", "s", 7, json!({"a": 1})).unwrap();
            let old = Connection::open(&path).unwrap();
            MIGRATIONS[..version].iter().for_each(|sql| old.execute_batch(sql).unwrap());
            old.pragma_update(None, "user_version", version as i64).unwrap();
            old.execute_batch(&format!(
                r#"INSERT INTO meta VALUES ('own_version', '7'), ('lineage', '"a"'), ('catching_up', '{{"{owner}":3}}')"#
            ))
            .unwrap();
            let (hash, body) = (record.head().unwrap().hash, record.body.to_string());
            old.execute(
                "INSERT INTO records (kind, id, owner, version, deleted, hash, body, signature) \
                 VALUES ('service', 's', ?1, 7, 0, ?2, ?3, ?4)",
                rusqlite::params![owner.to_string(), hash, body, record.signature.to_string()],
            )
            .unwrap();
            drop(old);
            let store = Store::open(&path).unwrap();
            let held = store.read::<_, StoreError>(|v| Ok((v.own_version()?, v.all_records()?))).unwrap();
            assert_eq!(held, (7, vec![record]), "schema {version}");
        }
    }

    #[test]
    fn a_log_without_its_database_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        std::fs::write(with_suffix(&path, "-wal"), b"stale").unwrap();
        open(&path).unwrap();
        assert_ne!(std::fs::read(with_suffix(&path, "-wal")).unwrap_or_default(), b"stale");
    }
}
