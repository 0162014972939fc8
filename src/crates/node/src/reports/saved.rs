//! State that should survive a restart, but must keep working on a full disk and so cannot live in the database.

use arctic_core::model::lock;
use arctic_store::allowed_to_block;
use serde::{Serialize, de::DeserializeOwned};
use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

pub(crate) struct Saved<T> {
    path: PathBuf,
    value: Mutex<T>,
    is_dirty: AtomicBool,
}

impl<T: Default + Serialize + DeserializeOwned> Saved<T> {
    pub(crate) fn open(path: PathBuf) -> Self {
        let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let value = read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read which problems were announced");
            }
            T::default()
        });
        Self { path, value: Mutex::new(value), is_dirty: AtomicBool::new(false) }
    }

    /// Locks the value without marking it as edited. A change is saved only by a flush after the next [`Self::edit`].
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        lock(&self.value)
    }

    pub(crate) fn edit(&self) -> MutexGuard<'_, T> {
        let value = self.lock();
        self.mark_edited();
        value
    }

    /// Makes the next flush save what is changed under the lock that the caller holds.
    pub(crate) fn mark_edited(&self) {
        self.is_dirty.store(true, SeqCst);
    }

    /// Writes the file if there are unsaved edits. If that fails, the next call tries again.
    pub(crate) fn flush(&self) {
        let write = || {
            let (bytes, partial) = (serde_json::to_vec(&*self.lock())?, self.path.with_added_extension("new"));
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?.write_all(&bytes)?;
            fs::rename(partial, &self.path)
        };
        if self.is_dirty.swap(false, SeqCst)
            && let Err(error) = allowed_to_block(write)
        {
            tracing::debug!(path = %self.path.display(), %error, "cannot write a file");
            self.is_dirty.store(true, SeqCst);
        }
    }
}
