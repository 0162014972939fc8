//! Handles a disk that may reject writes. Even opening the database for writing needs some free space. If that fails,
//! the database is copied into memory and reads are served from the copy until the disk accepts writes again.

use super::{
    Reader, StoreError,
    files::with_suffix,
    integrity::{self, Flaw},
    log, migrate,
};
use arctic_core::model::{Finding, Findings, lock};
use rusqlite::{Connection, ErrorCode, OpenFlags, config::DbConfig};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

/// The key under which the store publishes its `doctor` findings about failed database writes. Each update replaces the
/// earlier findings with this key.
const FINDING_SOURCE: &str = "database";

pub(super) struct Disk {
    path: PathBuf,
    /// The SQLite write connection, or `None` while the database cannot be opened for writing. Every write tries to
    /// open it again.
    writer: Option<Connection>,
    pub reader: Arc<Mutex<Reader>>,
    findings: Findings,
    pub refuses: bool,
    /// The size in bytes above which the write-ahead log is checkpointed and truncated.
    log_limit: u64,
}

impl Disk {
    pub(crate) fn open(path: &Path, findings: Findings) -> Result<Self, StoreError> {
        let (writer, reader) = match migrate::open(path) {
            Ok(writer) => (Some(writer), migrate::open_reader(path)?),
            Err(e) if e.disk_refused().is_some() && path.exists() => {
                let Ok(copy) = read_into_memory(path) else { return Err(e) };
                (None, copy)
            }
            Err(e) => return Err(e),
        };
        let reader = Arc::new(Mutex::new(Reader::from(reader)));
        let mut disk =
            Self { path: path.to_owned(), writer, reader, findings, refuses: false, log_limit: log::MAX_BYTES };
        disk.check_journal();
        disk.settle();
        Ok(disk)
    }

    /// Reports a finding if WAL mode is off. SQLite silently runs without a write-ahead log if the file system does not
    /// support shared memory.
    fn check_journal(&self) {
        let mode = |c: &Connection| c.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0));
        if let Some(Ok(mode)) = self.writer.as_ref().map(mode)
            && mode != "wal"
        {
            let path = self.path.display();
            let cause = format!(
                "the file system of {path} does not support a write-ahead log, so database reads and writes \
                     block each other"
            );
            let fix = "Move the data directory to a local disk and set DATA_DIR to it.";
            self.findings.set("journal", vec![Finding::new("database.journal", cause, fix)]);
        }
    }

    /// Runs a database write and returns whether it changed anything. The outcome also updates the findings about the
    /// disk.
    pub(crate) fn write(
        &mut self,
        f: impl FnOnce(&mut Connection) -> rusqlite::Result<bool>,
    ) -> Result<bool, StoreError> {
        let written = match self.writer() {
            Ok(writer) => f(writer).map_err(|e| {
                if e.sqlite_error_code() == Some(ErrorCode::ReadOnly) {
                    self.fall_back_to_memory();
                }
                StoreError::commit(&e)
            }),
            Err(e) => Err(e),
        };
        // A write that changed nothing did not touch the disk, so it says nothing about the disk's health.
        if !matches!(written, Ok(false)) {
            self.update_findings(written.as_ref().err());
            self.keep_log_short();
        }
        written
    }

    /// Checkpoints and truncates the write-ahead log once it exceeds `log_limit`. SQLite's automatic checkpoint is
    /// turned off, because it would start a new log without the application id by which Arctic recognizes which
    /// database the log belongs to.
    fn keep_log_short(&mut self) {
        let length = log::length(&self.path);
        if length > self.log_limit {
            let is_empty = self.writer.as_ref().is_some_and(|writer| matches!(log::empty(writer), Ok(true)));
            self.log_limit = if is_empty { log::MAX_BYTES } else { length + log::MAX_BYTES };
        }
    }

    /// Closes the SQLite connections and serves reads from a copy of the database in memory. An SQLite connection that
    /// has once found the disk read-only keeps failing even after the disk is writable again, so the next write opens a
    /// new connection.
    fn fall_back_to_memory(&mut self) {
        if let Ok(copy) = read_into_memory(&self.path) {
            *lock(&self.reader) = copy.into();
            self.writer = None;
        }
    }

    /// Returns the SQLite write connection, and opens it first if necessary.
    fn writer(&mut self) -> Result<&mut Connection, StoreError> {
        let opened = match self.writer.take() {
            Some(writer) => writer,
            None => self.open_again()?,
        };
        Ok(self.writer.insert(opened))
    }

    fn open_again(&self) -> Result<Connection, StoreError> {
        // Write a probe file first, because SQLite's error for a database that it cannot open does not name the cause.
        let probe = with_suffix(&self.path, "-probe");
        let taken = fs::write(&probe, [0; 4096]);
        drop(fs::remove_file(&probe));
        taken.map_err(|e| StoreError::Disk(e.to_string()))?;
        let writer = migrate::open(&self.path)?;
        let reader = migrate::open_reader(&self.path)?;
        *lock(&self.reader) = reader.into();
        Ok(writer)
    }

    /// Checkpoints and truncates the write-ahead log, and returns whether that succeeded. The checkpoint writes to the
    /// disk, so a success also clears the `doctor` finding about earlier failed writes.
    pub(crate) fn settle(&mut self) -> bool {
        matches!(self.write(|writer| log::empty(writer)), Ok(true))
    }

    fn update_findings(&mut self, failure: Option<&StoreError>) {
        let refused = failure.and_then(|e| self.finding(e));
        if self.refuses || refused.is_some() {
            self.refuses = refused.is_some();
            self.findings.set(FINDING_SOURCE, refused.into_iter().collect());
        }
    }

    fn finding(&self, failure: &StoreError) -> Option<Finding> {
        let (path, directory) = (self.path.display(), self.path.parent().unwrap_or(&self.path).display());
        if let StoreError::Locked = failure {
            let cause = format!("another program has locked {path}, so changes cannot be saved");
            return Some(Finding::new(
                "database.locked",
                cause,
                format!("Find out which program it is with `fuser -v {path}`."),
            ));
        }
        let reason = failure.disk_refused()?;
        let cause = format!(
            "{path} cannot be written ({reason}), so changes cannot be saved; the existing configuration keeps working"
        );
        let fix = format!(
            "Check that the disk has free space and is mounted read-write: `df -h {directory}` and `findmnt -T {directory}`."
        );
        Some(Finding::new("database.disk", cause, fix))
    }
}

/// Copies the database, including its write-ahead log, into memory, and then migrates and verifies the copy. The copy
/// is made without locks, an index file or any other write to the disk.
fn read_into_memory(path: &Path) -> Result<Connection, StoreError> {
    let mut copy = copy_into_memory(path)?;
    migrate::upgrade(&mut copy, path)?;
    match integrity::check(&copy) {
        Ok(()) => Ok(copy),
        Err(Flaw::Damaged(reason)) => Err(integrity::quarantine(path, reason)),
        Err(Flaw::Unread(e)) => Err(e),
    }
}

/// Copies the database into memory without checking its integrity.
pub(super) fn copy_into_memory(path: &Path) -> Result<Connection, StoreError> {
    let options = if log::is_own(path) { "vfs=unix-none" } else { "immutable=1" };
    let name = path.to_string_lossy().replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let read = || {
        let source = Connection::open_with_flags(format!("file:{name}?{options}"), flags)?;
        source.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        // In exclusive mode, SQLite keeps the WAL index in memory instead of in a file.
        source.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
        integrity::in_memory(&source)
    };
    read().map_err(StoreError::opening(path, "cannot be read into memory"))
}

#[cfg(test)]
mod tests {
    use super::super::Store;
    use super::*;

    fn counted(store: &Store) -> u64 {
        store.read::<_, StoreError>(|v| v.own_version()).unwrap()
    }

    async fn count(store: &Store, version: u64) -> Result<(), StoreError> {
        store.write(move |tx| tx.set_own_version(version)).await
    }

    fn found(findings: &Findings) -> Vec<&'static str> {
        findings.all().iter().map(|finding| finding.id).collect()
    }

    #[tokio::test]
    async fn serves_reads_from_memory_until_the_database_can_be_opened_for_writing() {
        let (life, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path = life.path().join("arctic.db");
        let before = Store::open(&path).unwrap();
        count(&before, 7).await.unwrap();
        let killed = after.path().join("arctic.db");
        for suffix in ["", "-wal"] {
            fs::copy(with_suffix(&path, suffix), with_suffix(&killed, suffix)).unwrap();
        }
        // Simulate a full disk, on which the WAL index file cannot be created.
        let obstacle = with_suffix(&killed, "-shm");
        fs::create_dir(&obstacle).unwrap();
        let findings = Findings::default();
        let store = Store::open_telling(&killed, findings.clone()).unwrap();
        assert_eq!(counted(&store), 7, "data that was only in the write-ahead log is served");
        assert!(matches!(count(&store, 8).await, Err(StoreError::Disk(_))));
        assert_eq!((counted(&store), found(&findings)), (7, vec!["database.disk"]));
        fs::remove_dir(&obstacle).unwrap();
        count(&store, 9).await.unwrap();
        assert_eq!((counted(&store), found(&findings)), (9, vec![]));
        drop(store);
        assert_eq!(counted(&Store::open(&killed).unwrap()), 9);
    }

    #[tokio::test]
    async fn reports_a_write_that_is_blocked_by_another_program() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("arctic.db");
        let findings = Findings::default();
        let store = Store::open_telling(&path, findings.clone()).unwrap();
        let other = Connection::open(&path).unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        let refused = arctic_core::model::Refused::from(count(&store, 1).await.unwrap_err());
        assert!(refused.text.contains("another program") && refused.hint.is_some(), "{refused:?}");
        assert_eq!(found(&findings), ["database.locked"]);
        other.execute_batch("ROLLBACK").unwrap();
        count(&store, 1).await.unwrap();
        assert!(found(&findings).is_empty());
    }

    #[tokio::test]
    async fn reports_a_file_system_without_shared_memory_but_still_uses_it() {
        let directory = tempfile::tempdir().unwrap();
        // SQLite's `unix-dotfile` VFS behaves like a file system without shared memory.
        let path = PathBuf::from(format!("file:{}/arctic.db?vfs=unix-dotfile", directory.path().display()));
        let findings = Findings::default();
        let store = Store::open_telling(&path, findings.clone()).unwrap();
        assert_eq!(found(&findings), ["database.journal"]);
        count(&store, 3).await.unwrap();
        assert_eq!(counted(&store), 3);
    }
}
