//! Creates the data directory if it is missing, and locks it so that only one agent uses it at a time.

use arctic_host::system::may_write;
use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("cannot use data directory {path}: create it and make it writable by the agent's user, or set DATA_DIR")]
    Unusable { path: PathBuf, source: io::Error },
    #[error("data directory {path} is in use by another agent: stop that agent, or set DATA_DIR")]
    InUse { path: PathBuf },
}

/// Creates the data directory with mode 0700 if it is missing.
pub(crate) fn create(path: &Path) -> Result<(), DataDirError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| DataDirError::Unusable { path: path.to_owned(), source })
}

/// Locks the data directory, so that no second agent uses the same database and identity. The kernel releases the lock
/// when the process exits.
pub(crate) fn lock_file(path: &Path) -> Result<File, DataDirError> {
    let unusable = |source| DataDirError::Unusable { path: path.to_owned(), source };
    let name = path.join("agent.lock");
    let made = File::options().write(true).create(true).truncate(false).open(&name);
    // If the lock file cannot be created, lock an existing one, or else the directory itself.
    let held = made.or_else(|e| File::open(&name).or_else(|_| File::open(path)).map_err(|_| e));
    let file = held.map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(DataDirError::InUse { path: path.to_owned() }),
        Err(TryLockError::Error(source)) => Err(unusable(source)),
    }
}

/// Creates the data directory if it is missing, and locks it for this agent until the returned file is dropped.
pub fn lock_data_dir(path: &Path) -> Result<File, DataDirError> {
    create(path)?;
    lock_file(path)
}

/// Checks whether an agent could use or create the data directory, without creating anything.
pub fn check_data_dir(path: &Path) -> Result<(), DataDirError> {
    let existing = path.ancestors().find(|above| above.exists()).unwrap_or(Path::new("."));
    let writable = if existing.is_dir() { may_write(existing) } else { Err(io::ErrorKind::NotADirectory.into()) };
    writable.map_err(|source| DataDirError::Unusable { path: path.to_owned(), source })
}

/// Returns the files that agents have created in `directory`, followed by the directory itself, in an order in which
/// they can be removed. Other files are not included.
pub fn made_in(directory: &Path) -> Vec<PathBuf> {
    const BEGINNINGS: &[&str] = &[
        "agent.lock",
        "api.crt",
        "api.key",
        "arctic.db",
        "audit.jsonl",
        "before-restore-",
        "before-upgrade",
        "events.jsonl",
        "guards.json",
        "host-settings.",
        "joined",
        "joining",
        "paths.",
        "peer-history.jsonl",
        "reports.json",
        "usage",
        "notifications.json",
        "peer.key",
        "sessions.",
        "tunnel.json",
    ];
    let entries = |of: &Path| fs::read_dir(of).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_own = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        BEGINNINGS.iter().any(|beginning| name.starts_with(beginning.as_bytes()))
    };
    let mut made: Vec<PathBuf> = vec![];
    for path in entries(directory).filter(is_own) {
        // Do not follow symlinks. Root deletes the files in this list, and the agent may have been made to place a link
        // here.
        if path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            made.extend(entries(&path));
        }
        made.push(path);
    }
    made.push(directory.to_owned());
    made
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_data_directory_serves_one_agent_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new");
        create(&path).unwrap();
        let held = lock_file(&path).unwrap();
        assert!(matches!(lock_file(&path), Err(DataDirError::InUse { .. })));
        drop(held);
        assert!(lock_file(&path).is_ok());
    }

    #[test]
    fn the_files_of_the_agent_can_be_removed_in_order_and_other_files_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        fs::create_dir_all(path.join("before-upgrade")).unwrap();
        for name in
            ["arctic.db", "arctic.db-wal", "arctic.db.pre-3", "peer.key", "before-upgrade/arctic.db", "license.json"]
        {
            fs::write(path.join(name), "").unwrap();
        }
        let removed = |made: &PathBuf| if made.is_dir() { fs::remove_dir(made) } else { fs::remove_file(made) };
        let outcomes: Vec<bool> = made_in(&path).iter().map(|made| removed(made).is_ok()).collect();
        let (last, others) = outcomes.split_last().unwrap();
        assert!(!last && others.iter().all(|done| *done), "only the directory and the license remain: {outcomes:?}");
        assert_eq!(fs::read_dir(&path).unwrap().count(), 1);
        std::os::unix::fs::symlink(&path, dir.path().join("before-upgrade")).unwrap();
        assert_eq!(made_in(dir.path()), [dir.path().join("before-upgrade"), dir.path().to_owned()]);
    }
}
