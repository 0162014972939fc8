//! Keeps a copy of the agent's data during an upgrade, so that the old binary can have it back.

use super::systemd::failed;
use crate::cli::{errors::CliError, files::gone};
use std::{
    fs,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

pub(super) struct SavedData {
    data: PathBuf,
    copy: PathBuf,
}

impl SavedData {
    /// Copies the files of an agent that has stopped writing its database, but may still be closing it.
    pub(super) fn of(data: &Path) -> Result<Self, CliError> {
        let saved = Self { data: data.to_owned(), copy: data.join("before-upgrade") };
        saved.remove();
        let made = fs::DirBuilder::new().mode(0o700).create(&saved.copy);
        made.map_err(|e| failed(&saved.copy, &e))?;
        copy_files(&files_in(&saved.data)?, &saved.copy)?;
        Ok(saved)
    }

    pub(super) fn restore(&self) -> Result<(), CliError> {
        for file in files_in(&self.data)? {
            gone(fs::remove_file(&file)).map_err(|e| failed(&file, &e))?;
        }
        copy_files(&files_in(&self.copy)?, &self.data)?;
        self.remove();
        Ok(())
    }

    pub(super) fn remove(&self) {
        drop(fs::remove_dir_all(&self.copy));
    }
}

/// Lists a write-ahead log before its database. On closing, SQLite moves the log's content to the database and deletes the log, so
/// a copy in the other order could miss that content in both.
fn files_in(directory: &Path) -> Result<Vec<PathBuf>, CliError> {
    let cannot = |e| failed(directory, &e);
    let entries = fs::read_dir(directory).map_err(cannot)?.collect::<Result<Vec<_>, _>>().map_err(cannot)?;

    let mut files = Vec::from_iter(entries.into_iter().map(|entry| entry.path()).filter(|path| path.is_file()));
    files.sort_by(|a, b| b.cmp(a));
    Ok(files)
}

/// Skips the files that have been deleted meanwhile.
fn copy_files(files: &[PathBuf], to: &Path) -> Result<(), CliError> {
    for file in files {
        let copy = to.join(file.file_name().unwrap_or_default());
        match fs::copy(file, &copy).and_then(|_| fs::File::open(&copy)?.sync_all()) {
            Err(e) if file.exists() => return Err(failed(&copy, &e)),
            Err(_) => gone(fs::remove_file(&copy)).map_err(|e| failed(&copy, &e))?,
            Ok(()) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_store::{Store, StoreError};

    #[tokio::test]
    async fn the_copy_is_whole_whenever_the_agent_closes_its_database() {
        for copied_before in 0..=3 {
            let (data, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let store = Store::open(&data.path().join("arctic.db")).unwrap();
            store.write(|tx| tx.set_own_version(7)).await.unwrap();

            let files = files_in(data.path()).unwrap();
            let (before, after) = files.split_at(copied_before);
            copy_files(before, copy.path()).unwrap();
            drop(store);
            copy_files(after, copy.path()).unwrap();

            let store = Store::open(&copy.path().join("arctic.db")).unwrap();
            assert_eq!(store.read::<_, StoreError>(|v| v.own_version()).unwrap(), 7, "{before:?}");
        }
    }
}
