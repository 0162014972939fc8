//! Host backups. A backup is one SQLite file that contains a host's whole database, its identity and its related files.

use super::{
    StoreError, Tx, View,
    disk::copy_into_memory,
    files::{remove_if_present, remove_journals, sync_to_disk, with_suffix},
    integrity::{self, Flaw},
    migrate,
    read_cache::ParsedRecords,
};
use arctic_cluster::license::LicenseDocument;
use arctic_core::model::{SigningKey, UnixTime};
use rusqlite::{Connection, OptionalExtension, params};
use std::{
    fs,
    io::{ErrorKind, Read},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot read {path}")]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("{path} is not a valid backup: {reason}")]
    Unsound { path: PathBuf, reason: String },
    #[error("{path} already exists")]
    Exists { path: PathBuf },
    #[error("cannot write {path}")]
    Unwritable { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The files that a backup includes from outside the data directory. Older backups have none of them.
#[derive(Clone, Default)]
pub struct HostFiles {
    /// The private key with which a self-signed license is renewed. A backup includes the key only if this host's
    /// license was signed with it.
    pub license_key: Option<SigningKey>,
    /// The contents of the systemd service's settings file.
    pub settings: Option<String>,
}

/// The contents of a backup that has passed its integrity check. They are held in memory, so the file is no longer
/// needed.
pub struct Backup {
    content: Connection,
    identity: Zeroizing<String>,
    saved_at: UnixTime,
    files: HostFiles,
}

impl Backup {
    /// The first bytes of every SQLite database, and therefore of every backup.
    pub const MAGIC: &[u8] = b"SQLite format 3\0";

    /// Writes a backup like [`Backup::save_with`], but includes no files from outside the data directory.
    pub fn save(database: &Path, identity: &str, now: UnixTime, to: &Path) -> Result<(), BackupError> {
        Self::save_with(database, identity, &HostFiles::default(), now, to)
    }

    /// Writes a backup to a new file that only its owner can read. The agent may be running while this happens.
    pub fn save_with(
        database: &Path,
        identity: &str,
        files: &HostFiles,
        now: UnixTime,
        to: &Path,
    ) -> Result<(), BackupError> {
        // Create the file first, because SQLite would create it world-readable. SQLite accepts an existing empty file.
        let made = fs::File::options().write(true).create_new(true).mode(0o600).open(to);
        made.map_err(|source| match source.kind() {
            ErrorKind::AlreadyExists => BackupError::Exists { path: to.to_owned() },
            _ => BackupError::Unwritable { path: to.to_owned(), source },
        })?;
        let saved = copy(database, to).and_then(|()| {
            let copy = Connection::open(to)?;
            let owner = license_in(&copy)?.and_then(|license| license.owner_key());
            let key = files.license_key.as_ref().filter(|key| Some(key.public()) == owner);
            let seed = key.map(SigningKey::seed);
            // Keep all secrets in the `backup` table. Every release drops that table on restore, so no secret is left
            // in the restored database.
            copy.execute_batch(
                "CREATE TABLE backup (identity TEXT NOT NULL, saved_at TEXT NOT NULL, license_key BLOB, settings TEXT)",
            )?;
            let values = params![identity, now.to_string(), seed, files.settings];
            copy.execute("INSERT INTO backup VALUES (?1, ?2, ?3, ?4)", values)?;
            drop(copy);
            sync_to_disk(to)
        });
        if saved.is_err() {
            remove_if_present(to)?;
        }
        Ok(saved?)
    }

    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let unsound = |reason: String| BackupError::Unsound { path: path.to_owned(), reason };
        let foreign = || unsound("it was not written by `arctic backup save`".into());
        // SQLite's own errors for a missing or foreign file do not help an operator.
        let mut beginning = Vec::new();
        let length = Self::MAGIC.len() as u64;
        let readable = fs::File::open(path).and_then(|file| file.take(length).read_to_end(&mut beginning));
        readable.map_err(|source| BackupError::Unreadable { path: path.to_owned(), source })?;
        if beginning != Self::MAGIC {
            return Err(foreign());
        }
        let mut content = copy_into_memory(path).map_err(|e| unsound(arctic_core::model::with_causes(&e)))?;
        let row = |row: &rusqlite::Row<'_>| Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?));
        let is_backup = content.table_exists(None, "backup").map_err(|e| unsound(e.to_string()))?;
        if !is_backup {
            return Err(foreign());
        }
        let found = content.query_row("SELECT identity, saved_at FROM backup", [], row).optional();
        let (identity, saved_at) =
            found.map_err(|e| unsound(e.to_string()))?.ok_or_else(|| unsound("it contains no identity".into()))?;
        let saved_at = saved_at.parse().map_err(|_| unsound(format!("its timestamp `{saved_at}` is malformed")))?;
        let files = host_files(&content).map_err(|e| unsound(e.to_string()))?;
        migrate::upgrade(&mut content, path)?;
        match integrity::check(&content) {
            Ok(()) => Ok(Self { content, identity: Zeroizing::new(identity), saved_at, files }),
            Err(Flaw::Damaged(reason)) => Err(unsound(reason)),
            Err(Flaw::Unread(e)) => Err(e.into()),
        }
    }

    pub fn identity(&self) -> &str {
        &self.identity
    }

    pub fn saved_at(&self) -> UnixTime {
        self.saved_at
    }

    pub fn read<T>(&self, f: impl FnOnce(&View<'_>) -> Result<T, StoreError>) -> Result<T, StoreError> {
        f(&View { connection: &self.content, parsed: &ParsedRecords::default(), kept: None })
    }

    pub fn files(&self) -> &HostFiles {
        &self.files
    }

    pub fn license(&self) -> Result<Option<LicenseDocument>, StoreError> {
        license_in(&self.content)
    }

    /// Runs `f` to change the in-memory copy of the backup's database. The backup file is not modified.
    pub fn write<T>(&self, f: impl FnOnce(&Tx<'_>) -> Result<T, StoreError>) -> Result<T, StoreError> {
        f(&Tx {
            view: View { connection: &self.content, parsed: &ParsedRecords::default(), kept: None },
            can_wait: Default::default(),
        })
    }

    /// Writes the backup's database, without the identity and host files, to `path` and syncs it to disk.
    pub fn write_database(&self, path: &Path) -> Result<(), StoreError> {
        remove_if_present(path)?;
        remove_if_present(&with_suffix(path, "-journal"))?;
        self.content.execute_batch("DROP TABLE IF EXISTS backup")?;
        self.content.execute("VACUUM INTO ?1", [path.to_string_lossy()])?;
        sync_to_disk(path)
    }
}

fn host_files(backup: &Connection) -> rusqlite::Result<HostFiles> {
    // The first backups have neither the license key nor the settings file.
    if !backup.column_exists(None, "backup", "license_key")? {
        return Ok(HostFiles::default());
    }
    backup.query_row("SELECT license_key, settings FROM backup", [], |row| {
        let seed: Option<[u8; 32]> = row.get(0)?;
        Ok(HostFiles { license_key: seed.map(SigningKey::from_seed), settings: row.get(1)? })
    })
}

fn license_in(connection: &Connection) -> Result<Option<LicenseDocument>, StoreError> {
    let stored = View { connection, parsed: &ParsedRecords::default(), kept: None }.license()?;
    stored.map(|value| LicenseDocument::from_value(&value).map_err(|e| StoreError::corrupt("license", e))).transpose()
}

/// Reads the license from the database at `path` without changing any file. The license's signature is not verified.
pub fn stored_license(path: &Path) -> Result<Option<LicenseDocument>, StoreError> {
    license_in(&copy_into_memory(path)?)
}

/// Deletes the files of a database that no agent is using. The write-ahead log is deleted last, because after an
/// interruption a database without its log would look valid but lack its latest commits.
pub fn remove_database(path: &Path) -> Result<(), StoreError> {
    remove_if_present(path)?;
    remove_journals(path)
}

fn copy(database: &Path, to: &Path) -> Result<(), StoreError> {
    let source = Connection::open(database)?;
    source.busy_timeout(migrate::BUSY_TIMEOUT)?;
    source.execute("VACUUM INTO ?1", [to.to_string_lossy()])?;
    Ok(())
}
