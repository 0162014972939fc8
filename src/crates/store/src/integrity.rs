//! Database integrity checks. Damage is detected at startup, and a damaged file is moved aside and never served.

use super::{
    StoreError, View,
    files::{remove_if_present, with_suffix},
    ledger,
    read_cache::ParsedRecords,
};
use rusqlite::{
    Connection, ErrorCode,
    backup::{Backup, StepResult},
    ffi,
};
use std::{io::ErrorKind, path::Path};

/// The maximum number of damaged database files that are kept for inspection. At the limit, a newly damaged file
/// replaces the most recently kept one.
const KEPT_MAX: usize = 5;

/// Returns whether an SQLite error means that the file is corrupt, rather than temporarily inaccessible.
pub(super) fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// The reason why a database cannot be used.
pub(super) enum Flaw {
    /// The database is corrupt.
    Damaged(String),
    /// The database may be intact, but a temporary error prevents reading it, or a newer release of Arctic wrote data
    /// that this release cannot parse.
    Unread(StoreError),
}

impl From<StoreError> for Flaw {
    fn from(e: StoreError) -> Self {
        match &e {
            StoreError::NewerFact { .. } => Self::Unread(e),
            StoreError::Sql(source) if is_passing(source) => Self::Unread(e),
            _ => Self::Damaged(arctic_core::model::with_causes(&e)),
        }
    }
}

/// Returns whether an error is transient, which means that it says nothing about the file's integrity.
fn is_passing(error: &rusqlite::Error) -> bool {
    use ErrorCode::{
        CannotOpen, DatabaseBusy, DatabaseLocked, DiskFull, OutOfMemory, PermissionDenied, SystemIoFailure,
    };
    let passing = [CannotOpen, DatabaseBusy, DatabaseLocked, DiskFull, OutOfMemory, PermissionDenied, SystemIoFailure];
    error.sqlite_error_code().is_some_and(|code| passing.contains(&code))
}

/// Verifies the whole database: its structure, its indexes, and every row as the agent would read it.
pub(super) fn check(connection: &Connection) -> Result<(), Flaw> {
    match verify(connection) {
        // A page that the disk failed to deliver also looks corrupt. Check a copy in memory, where only the content
        // matters.
        Err(Flaw::Damaged(_)) => verify(&in_memory(connection).map_err(StoreError::from)?),
        result => result,
    }
}

fn verify(connection: &Connection) -> Result<(), Flaw> {
    let found: String =
        connection.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0)).map_err(StoreError::from)?;
    if found != "ok" {
        return Err(Flaw::Damaged(found.replace('\n', " ")));
    }
    let view = View { connection, parsed: &ParsedRecords::default(), kept: None };
    view.check_facts()?;
    view.peers()?;
    Ok(ledger::check_hashes(&view)?)
}

/// Copies all pages of a database into memory, whether or not they are intact.
pub(super) fn in_memory(from: &Connection) -> rusqlite::Result<Connection> {
    let mut copy = Connection::open_in_memory()?;
    let step = Backup::new(from, &mut copy)?.step(-1)?;
    match step {
        StepResult::Done => Ok(copy),
        _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None)),
    }
}

/// Moves a damaged database and its write-ahead log aside for later inspection, and returns the error to report.
pub(super) fn quarantine(path: &Path, reason: String) -> StoreError {
    let aside = |n: usize| with_suffix(path, &format!(".damaged-{n}"));
    let kept = (1..KEPT_MAX).map(aside).find(|p| !p.exists()).unwrap_or_else(|| aside(KEPT_MAX));
    match moved(path, &kept) {
        Ok(()) => StoreError::Damaged { path: path.to_owned(), kept, reason },
        Err(e) => e,
    }
}

fn moved(path: &Path, kept: &Path) -> Result<(), StoreError> {
    for suffix in ["", "-wal"] {
        let from = with_suffix(path, suffix);
        match std::fs::rename(&from, with_suffix(kept, suffix)) {
            Err(source) if source.kind() != ErrorKind::NotFound => {
                return Err(StoreError::Files { path: from, source });
            }
            _ => {}
        }
    }
    remove_if_present(&with_suffix(path, "-shm"))
}

#[cfg(test)]
mod tests {
    use super::super::{Author, Store, StoreError};
    use arctic_core::model::{PeerId, Rng, SigningKey, UnixTime};
    use std::{fs, path::Path};

    const RECORDS: u64 = 300;

    async fn fill(path: &Path) {
        let store = Store::open(path).unwrap();
        let author = Author {
            peer_id: PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32])),
            key: SigningKey::from_seed([1; 32]),
        };
        let write = store.write(move |tx| -> Result<(), StoreError> {
            for n in 0..RECORDS {
                tx.put_own(&author, "service", &format!("svc_{n}"), &serde_json::json!({"name": format!("s{n}")}))?;
            }
            Ok(())
        });
        write.await.unwrap();
    }

    fn content(path: &Path) -> Result<String, StoreError> {
        let store = Store::open(path)?;
        let records = store.read::<_, StoreError>(|v| v.all_records())?;
        Ok(format!("{records:?}"))
    }

    #[tokio::test]
    async fn damaged_databases_are_never_served_and_are_moved_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        fill(&path).await;
        let (sound, sound_content) = (fs::read(&path).unwrap(), content(&path).unwrap());
        let mut rng = Rng::from_seed([5; 32]);
        let (mut detected, mut harmless) = (0, 0);
        for n in 0..100 {
            let mut bytes = sound.clone();
            let page = 4096 * rng.below(bytes.len() as u64 / 4096) as usize;
            match n % 4 {
                0 => bytes[page..page + 4096].fill(0),
                1 => bytes[page..page + 4096].copy_from_slice(&rng.bytes::<4096>()),
                2 => bytes.truncate(page),
                _ => (0..8).for_each(|_| bytes[page + rng.below(4096) as usize] ^= 1 << rng.below(8)),
            }
            fs::write(&path, &bytes).unwrap();
            match content(&path) {
                Err(StoreError::Damaged { kept, .. }) => {
                    assert_eq!(fs::read(&kept).unwrap(), bytes, "the damaged file is kept unchanged");
                    assert!(!path.exists(), "a later start cannot serve the damaged file");
                    fs::remove_file(kept).unwrap();
                    detected += 1;
                }
                Err(e @ (StoreError::Open { .. } | StoreError::NewerSchema { .. } | StoreError::NewerFact { .. })) => {
                    assert!(path.exists(), "{e}");
                    detected += 1;
                }
                Err(e) => panic!("{e}"),
                // An empty file counts as a new database, and flipping unused bytes is harmless.
                Ok(found) if bytes.is_empty() => assert_eq!(found, "[]"),
                Ok(found) => {
                    assert_eq!(found, sound_content, "damage {n} was served");
                    harmless += 1;
                }
            }
            for suffix in ["-wal", "-shm"] {
                drop(fs::remove_file(dir.path().join(format!("arctic.db{suffix}"))));
            }
        }
        assert!(detected >= 80, "{detected} detected, {harmless} harmless");
    }

    #[tokio::test]
    async fn metadata_in_an_unknown_format_does_not_count_as_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        fill(&path).await;
        let later = "INSERT INTO meta (key, value) VALUES ('cluster', '{\"id\": {\"of\": \"a later version\"}}')";
        rusqlite::Connection::open(&path).unwrap().execute(later, []).unwrap();
        let error = Store::open(&path).err().unwrap();
        assert!(matches!(error, StoreError::NewerFact { what: "cluster", .. }), "{error:?}");
        assert!(path.exists(), "the file stays for the version that wrote it");
    }

    #[tokio::test]
    async fn the_error_says_where_the_damaged_file_is_and_how_to_recover() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        fs::write(&path, vec![7; 8192]).unwrap();
        let error = Store::open(&path).err().unwrap();
        let text = error.to_string();
        for part in ["arctic.db is damaged", "arctic.db.damaged-1", "bootstrap", "peer.key"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(Store::open(&path).is_ok(), "the next start creates a new database");
    }
}
