//! A persistent list of recent entries, used for the event log, the audit log and the history of the peers
//! (operations.md §1). The latest entries are kept in memory and appended to a file of JSON lines. Rotation keeps one
//! previous file and drops older entries. Writes are not synced to disk. If a write fails, the entries are written later,
//! provided that they are still in memory.

use arctic_core::model::lock;
use arctic_store::allowed_to_block;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, TryLockError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};
use tokio::sync::watch;

/// The number of entries of the event log or the audit log that are kept in memory. At least as many are kept on disk
/// if they have a typical size.
const HISTORY_MAX: usize = 10_000;
/// The size in bytes at which the file of the event log or the audit log is rotated.
const FILE_MAX_BYTES: u64 = 8 << 20;
/// The maximum number of entries in one write to the file of the event log or the audit log.
const BATCH_MAX: usize = 256;

#[derive(Debug, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// The sequence number of an entry in the event log or the audit log. It increases by one for each entry, even
    /// across restarts.
    pub number: u64,
    pub entry: T,
}

pub struct History<T> {
    kept: Mutex<VecDeque<Arc<Numbered<T>>>>,
    capacity: usize,
    newest: watch::Sender<u64>,
    files: Mutex<Files>,
    /// Whether some entries of the event log or the audit log may not have been written to its file yet.
    is_dirty: AtomicBool,
}

struct Files {
    current: PathBuf,
    /// The number of lines in the current file of the event log or the audit log.
    lines: usize,
    /// The sequence number of the last entry of the event log or the audit log that was written to its file.
    written: u64,
    /// Whether the file of the event log or the audit log may end in the middle of a line, so that the next write must
    /// begin with a newline.
    is_torn: bool,
    is_refused: bool,
}

impl<T: Serialize + DeserializeOwned> History<T> {
    /// Loads the event or audit log entries that earlier runs of the agent wrote. Unreadable lines are skipped, because
    /// a power failure can damage the last lines.
    pub fn open(path: PathBuf) -> Self {
        Self::open_with_capacity(path, HISTORY_MAX)
    }

    /// Opens a list that keeps its last `capacity` entries.
    pub(crate) fn open_with_capacity(path: PathBuf, capacity: usize) -> Self {
        let mut files = Files { current: path, lines: 0, written: 0, is_torn: false, is_refused: false };
        let mut kept = VecDeque::new();
        for path in [files.older(), files.current.clone()] {
            let text = fs::read(&path).unwrap_or_else(|error| {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "cannot read a history file, so its entries from before the agent started are unavailable");
                }
                Vec::new()
            });
            files.is_torn = text.last().is_some_and(|last| *last != b'\n');
            files.lines = 0;
            for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
                files.lines += 1;
                let read = serde_json::from_slice::<Numbered<T>>(line).ok();
                // Skip duplicates, which occur when a partly written batch was written again.
                if let Some(entry) = read.filter(|entry| entry.number > files.written) {
                    files.written = entry.number;
                    kept.push_back(Arc::new(entry));
                    if kept.len() > capacity {
                        kept.pop_front();
                    }
                }
            }
        }
        let newest = watch::Sender::new(files.written);
        Self { kept: Mutex::new(kept), capacity, newest, files: Mutex::new(files), is_dirty: AtomicBool::new(false) }
    }

    pub fn record(&self, entries: impl IntoIterator<Item = T>) {
        self.record_in_memory(entries);
        self.is_dirty.store(true, SeqCst);
        self.write();
    }

    /// Adds entries in memory only. They are written to the file at the next call of [`Self::record`].
    pub(crate) fn record_in_memory(&self, entries: impl IntoIterator<Item = T>) {
        let mut kept = self.kept();
        let mut number = *self.newest.borrow();
        for entry in entries {
            number += 1;
            kept.push_back(Arc::new(Numbered { number, entry }));
            if kept.len() > self.capacity {
                kept.pop_front();
            }
        }
        self.newest.send_replace(number);
    }

    /// Appends the unwritten entries of the event log or the audit log to its file. Only one thread waits for the disk,
    /// and it also writes the entries that other threads record in the meantime.
    fn write(&self) {
        while self.is_dirty.load(SeqCst) {
            let mut files = match self.files.try_lock() {
                Ok(files) => files,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => return,
            };
            self.is_dirty.store(false, SeqCst);
            let outcome = allowed_to_block(|| {
                loop {
                    let batch: Vec<_> = after(&self.kept(), files.written).take(BATCH_MAX).cloned().collect();
                    if batch.is_empty() {
                        return Ok(());
                    }
                    files.append(&batch, self.capacity)?;
                }
            });
            files.log_outcome(outcome);
        }
    }

    /// Returns a watch channel with the sequence number of the latest entry in the event log or the audit log.
    pub fn newest(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Returns the retained event or audit log entries whose sequence number is above `number`, oldest first.
    pub fn after(&self, number: u64) -> Vec<Arc<Numbered<T>>> {
        after(&self.kept(), number).cloned().collect()
    }

    pub fn kept(&self) -> MutexGuard<'_, VecDeque<Arc<Numbered<T>>>> {
        lock(&self.kept)
    }
}

fn after<T>(kept: &VecDeque<Arc<Numbered<T>>>, number: u64) -> impl Iterator<Item = &Arc<Numbered<T>>> {
    kept.range(kept.partition_point(|entry| entry.number <= number)..)
}

impl Files {
    fn older(&self) -> PathBuf {
        self.current.with_added_extension("1")
    }

    fn append<T: Serialize>(&mut self, batch: &[Arc<Numbered<T>>], lines_max: usize) -> io::Result<()> {
        let mut file = self.open()?;
        if self.lines >= lines_max || file.metadata()?.len() >= FILE_MAX_BYTES {
            fs::rename(&self.current, self.older())?;
            (self.lines, self.is_torn) = (0, false);
            file = self.open()?;
        }
        let mut text = if self.is_torn { b"\n".to_vec() } else { Vec::new() };
        for entry in batch {
            serde_json::to_writer(&mut text, &**entry)?;
            text.push(b'\n');
        }
        self.is_torn = true;
        file.write_all(&text)?;
        self.is_torn = false;
        self.lines += batch.len();
        self.written = batch.last().map_or(self.written, |last| last.number);
        Ok(())
    }

    fn open(&self) -> io::Result<File> {
        File::options().append(true).create(true).mode(0o600).open(&self.current)
    }

    /// Logs when writes to the file of the event log or the audit log start to fail, and when they recover.
    fn log_outcome(&mut self, outcome: io::Result<()>) {
        let path = self.current.display();
        match &outcome {
            Err(error) if !self.is_refused => {
                tracing::warn!(%path, %error, "cannot write a history file; new entries are kept in memory until it can be written");
            }
            Ok(()) if self.is_refused => {
                tracing::info!(%path, "the history file can be written again, so new entries are saved to disk")
            }
            _ => {}
        }
        self.is_refused = outcome.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{os::unix::fs::PermissionsExt, path::Path};

    fn open(directory: &Path) -> History<String> {
        History::open(directory.join("log.jsonl"))
    }

    fn entries_of(history: &History<String>) -> Vec<(u64, String)> {
        history.after(0).iter().map(|entry| (entry.number, entry.entry.clone())).collect()
    }

    fn entry(number: u64) -> (u64, String) {
        (number, format!("entry {number}"))
    }

    #[test]
    fn entries_and_their_numbers_survive_a_restart_and_a_damaged_last_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log.jsonl");
        open(directory.path()).record([entry(1).1, entry(2).1]);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        for (number, end) in [(3, &b"{\"number\":9,\"ent"[..]), (4, &[0; 700]), (5, b"\xff\n\n{}\n"), (6, b"")] {
            File::options().append(true).open(&path).unwrap().write_all(end).unwrap();
            let history = open(directory.path());
            assert_eq!(*history.newest().borrow(), number - 1);
            history.record([entry(number).1]);
            assert_eq!(entries_of(&history), (1..=number).map(entry).collect::<Vec<_>>());
        }
        assert_eq!(entries_of(&open(directory.path())), (1..=6).map(entry).collect::<Vec<_>>());
    }

    #[test]
    fn the_last_ten_thousand_entries_are_kept_and_file_sizes_are_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let history = open(directory.path());
        history.record((1..=25_000).map(|number| entry(number).1));
        let last: Vec<_> = (15_001..=25_000).map(entry).collect();
        assert_eq!(entries_of(&history), last);
        assert_eq!(entries_of(&open(directory.path())), last);
        history.record(["x".repeat(FILE_MAX_BYTES as usize)]);
        (0..5).for_each(|_| history.record(["y".repeat(FILE_MAX_BYTES as usize / 2)]));
        let sizes = fs::read_dir(directory.path()).unwrap().map(|file| file.unwrap().metadata().unwrap().len());
        let sizes: Vec<u64> = sizes.collect();
        assert!(sizes.len() == 2 && sizes.iter().all(|size| *size < 2 * FILE_MAX_BYTES), "{sizes:?}");
    }

    #[test]
    fn entries_that_cannot_be_written_stay_in_memory_and_are_written_later() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("later");
        let history = open(&missing);
        (1..=300).for_each(|number| history.record([entry(number).1]));
        assert_eq!(entries_of(&history).len(), 300);
        fs::create_dir(&missing).unwrap();
        history.record([entry(301).1]);
        assert_eq!(entries_of(&open(&missing)), (1..=301).map(entry).collect::<Vec<_>>());
    }

    // accepts: 059-2
    #[test]
    fn entries_in_memory_are_listed_at_once_and_reach_the_file_with_the_next_write() {
        let directory = tempfile::tempdir().unwrap();
        let open = || History::open_with_capacity(directory.path().join("log.jsonl"), 3);
        let history = open();
        (1..=5).for_each(|number| history.record_in_memory([entry(number).1]));
        assert_eq!(entries_of(&history), [3, 4, 5].map(entry));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        history.record([]);
        assert_eq!(entries_of(&open()), [3, 4, 5].map(entry));
    }

    #[test]
    fn entries_from_concurrent_threads_are_all_written() {
        let directory = tempfile::tempdir().unwrap();
        let history = open(directory.path());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..500).for_each(|_| history.record(["x".to_owned()])));
            }
        });
        assert_eq!(open(directory.path()).after(0).len(), 2000);
    }
}
