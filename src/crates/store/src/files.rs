//! Helpers for the database and the other files of the data directory.

use super::StoreError;
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

pub(super) fn remove_if_present(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != ErrorKind::NotFound => Err(StoreError::Files { path: path.to_owned(), source }),
        _ => Ok(()),
    }
}

/// Removes the write-ahead log and its index. SQLite would replay a leftover log into a new database
/// (operations.md §1).
pub(super) fn remove_journals(database: &Path) -> Result<(), StoreError> {
    remove_if_present(&with_suffix(database, "-wal"))?;
    remove_if_present(&with_suffix(database, "-shm"))
}

/// Writes a file that only its owner can read, and returns once its content is on the disk.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Syncs a newly created file and its directory entry to disk.
pub(super) fn sync_to_disk(path: &Path) -> Result<(), StoreError> {
    let forced = || -> io::Result<()> {
        File::open(path)?.sync_all()?;
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    };
    forced().map_err(|source| StoreError::Files { path: path.to_owned(), source })
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
