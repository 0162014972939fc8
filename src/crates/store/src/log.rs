//! Ties the write-ahead log to its database. SQLite matches a log to a database by file name only. If the database of a
//! killed agent is replaced, SQLite would replay the old log into the replacement. To detect that, the database gets a
//! new random application id whenever the log is emptied, and the log begins with the same id.

use super::{
    StoreError,
    files::{remove_journals, with_suffix},
    migrate::BUSY_TIMEOUT,
};
use rusqlite::{Connection, ErrorCode};
use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::Path,
};

/// The size in bytes above which the write-ahead log is checkpointed and truncated without waiting for a pause in the
/// writes.
pub(super) const MAX_BYTES: u64 = 4 << 20;
/// The number of bytes to read from the start of an SQLite database in order to get its application id, which is the
/// last four of them in big-endian order.
const HEAD_BYTES: usize = 72;
/// The size of the write-ahead log's header (sqlite.org/fileformat2.html#walformat).
const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// Returns whether a write-ahead log exists and belongs to the database at `path`.
pub(super) fn is_own(path: &Path) -> bool {
    length(path) > 0 && !is_foreign(path).unwrap_or(false)
}

pub(super) fn length(path: &Path) -> u64 {
    fs::metadata(with_suffix(path, "-wal")).map_or(0, |log| log.len())
}

/// Deletes the write-ahead log next to the database at `path` if the log is left over from a database file that has
/// since been replaced. The agent does this itself when it starts, and must not be running now.
pub fn drop_foreign_log(path: &Path) -> Result<(), StoreError> {
    if length(path) > 0 && is_foreign(path).unwrap_or(false) {
        tracing::warn!(database = %path.display(), "the database file was replaced; deleting the write-ahead log of the previous database");
        remove_journals(path)?;
    }
    Ok(())
}

/// Checkpoints and truncates the write-ahead log. Also writes a new random SQLite application id to both the database
/// and the log, so that a log left over from another database can be recognized. Returns false without waiting if
/// another connection blocks the checkpoint.
pub(super) fn empty(connection: &Connection) -> rusqlite::Result<bool> {
    connection.busy_timeout(std::time::Duration::ZERO)?;
    let emptied = checkpoint_with_new_id(connection);
    connection.busy_timeout(BUSY_TIMEOUT)?;
    match emptied {
        Err(e) if e.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(false),
        emptied => emptied,
    }
}

fn checkpoint_with_new_id(connection: &Connection) -> rusqlite::Result<bool> {
    let number: u32 = connection.query_row("SELECT 1 + abs(random() % 2147483646)", [], |row| row.get(0))?;
    connection.pragma_update(None, "application_id", number)?;
    let was_busy: bool = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))?;
    if !was_busy {
        // Write the id again so that the new log starts with it.
        connection.pragma_update(None, "application_id", number)?;
    }
    Ok(!was_busy)
}

/// Returns whether the write-ahead log belongs to a different database, by comparing the SQLite application ids in the
/// two files. The old release 963e031 writes logs without an id, so such a log is assumed to belong to the database at
/// `path`.
fn is_foreign(path: &Path) -> io::Result<bool> {
    let mut head = [0; HEAD_BYTES];
    File::open(path)?.read_exact(&mut head)?;
    let numbers = numbers_in(&with_suffix(path, "-wal"))?;
    Ok(!numbers.is_empty() && !numbers.contains(&number_of(&head)))
}

fn number_of(head: &[u8; HEAD_BYTES]) -> u32 {
    u32_at(head, HEAD_BYTES - 4)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// Returns every SQLite application id that appears in the write-ahead log's copies of the database's first page.
fn numbers_in(log: &Path) -> io::Result<Vec<u32>> {
    let mut log = BufReader::new(File::open(log)?);
    let mut header = [0; HEADER_BYTES];
    log.read_exact(&mut header)?;
    let (page_bytes, salt) = (u32_at(&header, 8), &header[16..24]);
    let mut numbers = Vec::new();
    let mut frame = [0; FRAME_HEADER_BYTES];
    // Stale frames may follow the last valid frame. They have a different salt.
    while log.read_exact(&mut frame).is_ok() && frame[8..16] == *salt {
        let mut read_bytes = 0;
        if u32_at(&frame, 0) == 1 {
            let mut head = [0; HEAD_BYTES];
            log.read_exact(&mut head)?;
            numbers.push(number_of(&head));
            read_bytes = HEAD_BYTES as u64;
        }
        log.seek(SeekFrom::Current((u64::from(page_bytes) - read_bytes) as i64))?;
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::super::{Store, StoreError};
    use super::*;
    use std::path::PathBuf;

    async fn write(store: &Store, version: u64) {
        store.write::<_, StoreError, _>(move |tx| tx.set_own_version(version)).await.unwrap();
    }

    fn written(path: &Path) -> u64 {
        Store::open(path).unwrap().read::<_, StoreError>(|v| v.own_version()).unwrap()
    }

    /// Copies the files of a database in the state in which a killed agent would leave them.
    fn killed(path: &Path, into: &Path) -> PathBuf {
        for suffix in ["", "-wal"] {
            let from = with_suffix(path, suffix);
            fs::copy(&from, into.join(from.file_name().unwrap())).unwrap();
        }
        into.join(path.file_name().unwrap())
    }

    #[tokio::test]
    async fn a_backup_copied_over_a_killed_agents_database_ignores_the_old_log() {
        let (life, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, backup) = (life.path().join("arctic.db"), life.path().join("backup.db"));
        write(&Store::open(&path).unwrap(), 1).await;
        fs::copy(&path, &backup).unwrap();
        let store = Store::open(&path).unwrap();
        write(&store, 2).await;
        let path = killed(&path, after.path());
        fs::copy(&backup, &path).unwrap();
        assert_eq!(written(&path), 1);
    }

    #[tokio::test]
    async fn an_online_backup_ignores_a_log_that_was_started_after_it() {
        let (life, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, backup) = (life.path().join("arctic.db"), life.path().join("backup.db"));
        let store = Store::open(&path).unwrap();
        write(&store, 1).await;
        let online = Connection::open(&path).unwrap();
        online.execute("VACUUM INTO ?1", [backup.to_string_lossy()]).unwrap();
        write(&store, 2).await;
        assert!(store.settle());
        write(&store, 3).await;
        let path = killed(&path, after.path());
        fs::copy(&backup, &path).unwrap();
        assert_eq!(written(&path), 1);
    }

    #[tokio::test]
    async fn a_checkpoint_does_not_wait_for_a_reader() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("arctic.db");
        let store = Store::open(&path).unwrap();
        let reader = Connection::open(&path).unwrap();
        reader.execute_batch("BEGIN; SELECT * FROM meta;").unwrap();
        write(&store, 1).await;
        assert!(!store.settle());
        drop(reader);
        assert!(store.settle());
        assert!(length(&path) < 8192, "the log contains only the application id");
    }

    #[tokio::test]
    async fn an_old_database_restored_with_its_own_log_is_complete() {
        let (life, kept, after) =
            (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path = life.path().join("arctic.db");
        let store = Store::open(&path).unwrap();
        write(&store, 1).await;
        let old = killed(&path, kept.path());
        assert!(store.settle());
        write(&store, 2).await;
        killed(&path, after.path());
        assert_eq!(written(&killed(&old, after.path())), 1);
    }

    #[tokio::test]
    async fn the_log_size_is_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("arctic.db");
        let store = Store::open(&path).unwrap();
        let mut longest = 0;
        for version in 1.. {
            write(&store, version).await;
            let now = length(&path);
            assert!(now < MAX_BYTES + 100_000, "{now}");
            if now < longest {
                break;
            }
            longest = now;
        }
    }

    #[tokio::test]
    async fn keeps_a_log_that_belongs_to_the_database() {
        let (life, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path = life.path().join("arctic.db");
        let store = Store::open(&path).unwrap();
        write(&store, 1).await;
        store.settle();
        write(&store, 2).await;
        assert_eq!(written(&killed(&path, after.path())), 2);
    }
}
