//! Store code that exists only for the backups and the library interface of release 867fc11.

use super::{
    Backup, StoreError,
    files::{remove_journals, sync_to_disk, with_suffix},
};
use rusqlite::Connection;
use std::{fs, path::Path};

/// Returns whether a backup is from release 867fc11, which saved neither the license key nor the settings file.
pub(super) fn lacks_host_files(backup: &Connection) -> rusqlite::Result<bool> {
    Ok(!backup.column_exists(None, "backup", "license_key")?)
}

impl Backup {
    /// Replaces the database at `path` with this backup. The agent must not be running.
    #[deprecated(note = "use node::backup::restore, which replaces the database and the key together")]
    pub fn restore(&self, path: &Path) -> Result<(), StoreError> {
        let staged = with_suffix(path, ".restored");
        self.write(|tx| tx.set_pending_confirm(None))?;
        self.write_database(&staged)?;
        remove_journals(path)?;
        fs::rename(&staged, path).map_err(|source| StoreError::Files { path: path.to_owned(), source })?;
        sync_to_disk(path)
    }
}
