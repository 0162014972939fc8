//! A SQLite VFS that records writes and syncs, and injects disk failures on demand. It forwards everything except syncs
//! to the default VFS. Tests use the recording to simulate a power cut at any moment.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, Once, OnceLock, PoisonError};

use rusqlite::ffi;

/// The unit of atomic writes: after a power cut, a sector is either completely written or unchanged.
const SECTOR_BYTES: usize = 512;
/// The number of bytes at the start of each file that stay readable while read failures are injected. SQLite needs no
/// more to open a database.
const READABLE_BYTES: i64 = 5 * 4096;

/// One recorded SQLite operation on a file below the directory that the test watches.
#[derive(Debug, Clone)]
pub enum Event {
    /// Records that SQLite opened a file, creating the file if it did not exist.
    Open {
        file: PathBuf,
    },
    Write {
        file: PathBuf,
        offset: usize,
        bytes: Vec<u8>,
    },
    Truncate {
        file: PathBuf,
        size: usize,
    },
    Sync {
        file: PathBuf,
    },
    Delete {
        file: PathBuf,
        forced: bool,
    },
    /// A marker that a test inserts into the recording of SQLite's file operations, to find that moment later.
    Mark(u64),
}

/// A kind of disk failure to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// An injected disk failure in which every write fails with ENOSPC.
    Full,
    /// An injected disk failure in which every write fails with EIO.
    Write,
    /// An injected disk failure in which every fsync fails with EIO.
    Sync,
    /// An injected disk failure in which every read beyond the first pages of a file fails with EIO.
    Read,
}

impl Failure {
    const fn of_write(self) -> c_int {
        match self {
            Failure::Full => ffi::SQLITE_FULL,
            Failure::Write => ffi::SQLITE_IOERR_WRITE,
            Failure::Sync | Failure::Read => ffi::SQLITE_OK,
        }
    }
    const fn of_sync(self) -> c_int {
        match self {
            Failure::Sync => ffi::SQLITE_IOERR_FSYNC,
            Failure::Full | Failure::Write | Failure::Read => ffi::SQLITE_OK,
        }
    }
}

#[derive(Default)]
struct State {
    directory: Option<PathBuf>,
    events: Vec<Event>,
    failure: Option<Failure>,
}

static STATE: OnceLock<Mutex<State>> = OnceLock::new();

fn state() -> MutexGuard<'static, State> {
    STATE.get_or_init(Mutex::default).lock().unwrap_or_else(PoisonError::into_inner)
}

/// A recorder of SQLite's file operations in one directory. Only one `Disk` can exist at a time. After the first one is
/// created, this process opens all databases through the recording VFS.
pub struct Disk {
    _one: MutexGuard<'static, ()>,
}

impl Disk {
    pub fn watch(directory: &Path) -> Disk {
        static ONE: Mutex<()> = Mutex::new(());
        let one = ONE.lock().unwrap_or_else(PoisonError::into_inner);
        register();
        *state() = State { directory: Some(directory.to_owned()), ..State::default() };
        Disk { _one: one }
    }

    pub fn mark(&self, number: u64) {
        mark(number);
    }

    /// Removes and returns the SQLite file operations and markers that have been recorded so far.
    pub fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut state().events)
    }

    pub fn fail(&self, failure: Option<Failure>) {
        state().failure = failure;
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        *state() = State::default();
    }
}

/// Inserts a marker into the current recording of SQLite's file operations, so that a test can find this moment later.
pub fn mark(number: u64) {
    state().events.push(Event::Mark(number));
}

fn watched(file: &Path) -> bool {
    state().directory.as_ref().is_some_and(|directory| file.starts_with(directory))
}

/// A model of the files on a disk. It separates synced data from later writes, which a power cut may lose.
#[derive(Debug, Clone, Default)]
pub struct DiskModel {
    files: BTreeMap<PathBuf, Stored>,
}

#[derive(Debug, Clone, Default)]
struct Stored {
    forced: Vec<u8>,
    /// True if the file's directory entry has been synced.
    named: bool,
    /// True if the file has been deleted, but the deletion has not been synced.
    deleted: bool,
    /// True if the next simulated fsync of this file also makes the directory's entries durable. SQLite syncs the
    /// directory once for each journal or WAL file that it opens.
    syncs_directory: bool,
    unsynced: Vec<Event>,
}

impl DiskModel {
    pub fn apply(&mut self, event: &Event) {
        match event {
            Event::Open { file } => {
                let stored = self.files.entry(file.clone()).or_default();
                if stored.deleted {
                    *stored = Stored::default();
                }
                stored.syncs_directory = ["-journal", "-wal"].iter().any(|end| file.to_string_lossy().ends_with(end));
            }
            Event::Write { file, .. } | Event::Truncate { file, .. } => {
                self.files.entry(file.clone()).or_default().unsynced.push(event.clone());
            }
            Event::Sync { file } => {
                let stored = self.files.entry(file.clone()).or_default();
                for event in std::mem::take(&mut stored.unsynced) {
                    write(&mut stored.forced, &event, |_| true);
                }
                if std::mem::take(&mut stored.syncs_directory) {
                    self.files.retain(|_, stored| !stored.deleted);
                    self.files.values_mut().for_each(|stored| stored.named = true);
                }
            }
            Event::Delete { file, forced: true } => drop(self.files.remove(file)),
            Event::Delete { file, forced: false } => {
                if let Some(stored) = self.files.get_mut(file) {
                    stored.deleted = true;
                }
            }
            Event::Mark(_) => {}
        }
    }

    /// Returns the contents that the recorded files might have after a power cut. `coin(n)` must return a random number
    /// below `n`. It decides whether an unsynced file exists, and whether each unsynced write is lost, complete, or
    /// torn at sector boundaries.
    pub fn after_cut(&self, mut coin: impl FnMut(u64) -> u64) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        for (path, stored) in &self.files {
            if (!stored.named || stored.deleted) && coin(2) == 0 {
                continue;
            }
            let mut bytes = stored.forced.clone();
            for event in &stored.unsynced {
                match coin(3) {
                    0 => {}
                    1 => write(&mut bytes, event, |_| true),
                    _ => write(&mut bytes, event, |_| coin(2) == 0),
                }
            }
            found.insert(path.clone(), bytes);
        }
        found
    }
}

/// Applies a write or a truncation to `content`. To simulate a torn write, the n-th sector of a write is applied only
/// if `stays(n)` returns true.
fn write(content: &mut Vec<u8>, event: &Event, mut stays: impl FnMut(usize) -> bool) {
    match event {
        Event::Write { offset, bytes, .. } => {
            for (n, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                if stays(n) {
                    let from = offset + n * SECTOR_BYTES;
                    content.resize(content.len().max(from + sector.len()), 0);
                    content[from..from + sector.len()].copy_from_slice(sector);
                }
            }
        }
        Event::Truncate { size, .. } if stays(0) => content.resize(*size, 0),
        _ => {}
    }
}

/// The C structure of a file that SQLite opened through the test's recording VFS. In the same allocation, it is
/// directly followed by the file structure of SQLite's default VFS, which does the real I/O.
#[repr(C)]
struct Shim {
    base: ffi::sqlite3_file,
    path: *mut PathBuf,
}

struct DefaultVfs(*mut ffi::sqlite3_vfs);
// SAFETY: SQLite's VFS objects are never freed, and any thread may call them.
unsafe impl Send for DefaultVfs {}
// SAFETY: any thread may call a SQLite VFS, and the pointer itself never changes.
unsafe impl Sync for DefaultVfs {}
static DEFAULT_VFS: OnceLock<DefaultVfs> = OnceLock::new();

fn default_vfs() -> *mut ffi::sqlite3_vfs {
    DEFAULT_VFS.get().expect("the VFS is registered before the first file is opened").0
}

fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the default VFS exists. The copy is never freed, and differs from it only in the fields set here.
        unsafe {
            let real = ffi::sqlite3_vfs_find(std::ptr::null());
            assert!(!real.is_null(), "SQLite has a default VFS");
            drop(DEFAULT_VFS.set(DefaultVfs(real)));
            let ours = Box::leak(Box::new(*real));
            ours.zName = c"recorded".as_ptr();
            ours.szOsFile += size_of::<Shim>() as c_int;
            ours.pNext = std::ptr::null_mut();
            ours.xOpen = Some(open);
            ours.xDelete = Some(delete);
            assert_eq!(ffi::sqlite3_vfs_register(ours, 1), ffi::SQLITE_OK);
        }
    });
}

/// Returns a pointer to the file structure of SQLite's default VFS, which is embedded in a file that the recording VFS
/// opened.
fn inner(file: *mut ffi::sqlite3_file) -> *mut ffi::sqlite3_file {
    file.cast::<u8>().wrapping_add(size_of::<Shim>()).cast()
}

/// # Safety
/// `file` must have been initialised by `open`.
unsafe fn path_of<'a>(file: *mut ffi::sqlite3_file) -> &'a Path {
    // SAFETY: `open` stored a leaked path in the file, and the path lives until `close`.
    unsafe { &*(*file.cast::<Shim>()).path }
}

unsafe extern "C" fn open(
    _vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite provides `szOsFile` bytes at `file`, which is enough for both parts. `name` is null or outlives
    // the file.
    unsafe {
        (*file).pMethods = std::ptr::null();
        let real = default_vfs();
        let opened = (*real).xOpen.expect("a VFS opens files")(real, name, inner(file), flags, out_flags);
        if !(*inner(file)).pMethods.is_null() {
            let path = if name.is_null() {
                PathBuf::new()
            } else {
                PathBuf::from(CStr::from_ptr(name).to_string_lossy().into_owned())
            };
            record(&path, |file| Event::Open { file });
            (*file.cast::<Shim>()).path = Box::into_raw(Box::new(path));
            (*file).pMethods = &raw const METHODS;
        }
        opened
    }
}

unsafe extern "C" fn delete(_vfs: *mut ffi::sqlite3_vfs, name: *const c_char, force: c_int) -> c_int {
    // SAFETY: SQLite passes a valid name, which is forwarded unchanged.
    let (file, outcome) = unsafe {
        let real = default_vfs();
        let file = PathBuf::from(CStr::from_ptr(name).to_string_lossy().into_owned());
        (file, (*real).xDelete.expect("a VFS deletes files")(real, name, force))
    };
    if outcome == ffi::SQLITE_OK && watched(&file) {
        state().events.push(Event::Delete { file, forced: force != 0 });
    }
    outcome
}

/// Defines SQLite I/O methods that only forward each call to SQLite's default VFS.
macro_rules! forward_to_default {
    ($($name:ident = $method:ident($($arg:ident: $type:ty),*) $(-> $out:ty)?;)*) => {
        $(unsafe extern "C" fn $name(file: *mut ffi::sqlite3_file, $($arg: $type),*) $(-> $out)? {
            // SAFETY: the arguments come from SQLite, and the inner file was opened by the VFS that this method belongs
            // to.
            unsafe { (*(*inner(file)).pMethods).$method.expect("the default VFS implements this method")(inner(file), $($arg),*) }
        })*
    };
}

forward_to_default! {
    real_read = xRead(to: *mut c_void, bytes: c_int, offset: ffi::sqlite3_int64) -> c_int;
    real_write = xWrite(from: *const c_void, bytes: c_int, offset: ffi::sqlite3_int64) -> c_int;
    real_truncate = xTruncate(size: ffi::sqlite3_int64) -> c_int;
    real_close = xClose() -> c_int;
    file_size = xFileSize(size: *mut ffi::sqlite3_int64) -> c_int;
    lock = xLock(level: c_int) -> c_int;
    unlock = xUnlock(level: c_int) -> c_int;
    check_reserved_lock = xCheckReservedLock(out: *mut c_int) -> c_int;
    file_control = xFileControl(op: c_int, arg: *mut c_void) -> c_int;
    sector_size = xSectorSize() -> c_int;
    device_characteristics = xDeviceCharacteristics() -> c_int;
    shm_map = xShmMap(page: c_int, size: c_int, extend: c_int, out: *mut *mut c_void) -> c_int;
    shm_lock = xShmLock(offset: c_int, n: c_int, flags: c_int) -> c_int;
    shm_barrier = xShmBarrier();
    shm_unmap = xShmUnmap(delete: c_int) -> c_int;
}

/// The I/O methods of the recording VFS. Version 2 supports shared memory for the WAL index, but no memory-mapped
/// reads.
static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 2,
    xClose: Some(close),
    xRead: Some(failing_read),
    xWrite: Some(record_write),
    xTruncate: Some(record_truncate),
    xSync: Some(record_sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(unlock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: Some(shm_map),
    xShmLock: Some(shm_lock),
    xShmBarrier: Some(shm_barrier),
    xShmUnmap: Some(shm_unmap),
    xFetch: None,
    xUnfetch: None,
};

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: `open` allocated the path, and SQLite does not use the file after closing it.
    unsafe {
        drop(Box::from_raw((*file.cast::<Shim>()).path));
        real_close(file)
    }
}

unsafe extern "C" fn failing_read(
    file: *mut ffi::sqlite3_file,
    to: *mut c_void,
    bytes: c_int,
    offset: ffi::sqlite3_int64,
) -> c_int {
    // SAFETY: SQLite passes only files that `open` initialised.
    let path = unsafe { path_of(file) };
    if offset >= READABLE_BYTES && failure_of(path) == Some(Failure::Read) {
        return ffi::SQLITE_IOERR_READ;
    }
    // SAFETY: SQLite's arguments are forwarded unchanged.
    unsafe { real_read(file, to, bytes, offset) }
}

unsafe extern "C" fn record_write(
    file: *mut ffi::sqlite3_file,
    from: *const c_void,
    bytes: c_int,
    offset: ffi::sqlite3_int64,
) -> c_int {
    // SAFETY: `open` initialised the file, and SQLite guarantees that `from` points to `bytes` readable bytes.
    let (path, content) =
        unsafe { (path_of(file), std::slice::from_raw_parts(from.cast::<u8>(), bytes as usize).to_vec()) };
    if let Some(failed) = failure_of(path).map(Failure::of_write).filter(|code| *code != ffi::SQLITE_OK) {
        return failed;
    }
    record(path, |file| Event::Write { file, offset: offset as usize, bytes: content });
    // SAFETY: SQLite's arguments are forwarded unchanged.
    unsafe { real_write(file, from, bytes, offset) }
}

unsafe extern "C" fn record_truncate(file: *mut ffi::sqlite3_file, size: ffi::sqlite3_int64) -> c_int {
    // SAFETY: SQLite passes only files that `open` initialised.
    record(unsafe { path_of(file) }, |file| Event::Truncate { file, size: size as usize });
    // SAFETY: SQLite's arguments are forwarded unchanged.
    unsafe { real_truncate(file, size) }
}

unsafe extern "C" fn record_sync(file: *mut ffi::sqlite3_file, _flags: c_int) -> c_int {
    // SAFETY: SQLite passes only files that `open` initialised.
    let path = unsafe { path_of(file) };
    if let Some(failed) = failure_of(path).map(Failure::of_sync).filter(|code| *code != ffi::SQLITE_OK) {
        return failed;
    }
    // Power cuts are simulated from the recording, so there is no need to wait for a real sync.
    record(path, |file| Event::Sync { file });
    ffi::SQLITE_OK
}

fn failure_of(file: &Path) -> Option<Failure> {
    let state = state();
    state.failure.filter(|_| state.directory.as_ref().is_some_and(|directory| file.starts_with(directory)))
}

fn record(path: &Path, event: impl FnOnce(PathBuf) -> Event) {
    if watched(path) {
        state().events.push(event(path.to_owned()));
    }
}
