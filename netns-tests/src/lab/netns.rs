//! A network namespace that is held by a file descriptor. It exists until the descriptor is closed and no process runs
//! inside it.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

#[derive(Debug)]
pub struct NetNs {
    fd: OwnedFd,
    inode: u64,
}

impl NetNs {
    /// Creates an empty network namespace, without moving the calling thread into it. Needs CAP_SYS_ADMIN.
    pub fn create() -> io::Result<NetNs> {
        thread::scope(|scope| {
            let birth = scope.spawn(|| {
                // SAFETY: this changes only the network namespace of this short-lived thread. It does not unshare the
                // descriptor table.
                unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
                NetNs::open(Path::new("/proc/thread-self/ns/net"))
            });
            birth.join().expect("creating a namespace does not panic")
        })
    }

    /// Opens an existing namespace, such as `/proc/<pid>/ns/net` or `/proc/<pid>/fd/<n>`.
    pub fn open(path: &Path) -> io::Result<NetNs> {
        let file = File::open(path)?;
        let inode = file.metadata()?.ino();
        Ok(NetNs { fd: file.into(), inode })
    }

    /// Moves the calling thread, and no other, into the namespace.
    pub fn enter(&self) -> io::Result<()> {
        enter(self.fd.as_fd())
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Returns a path with which other processes can open this namespace while the current process is running.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), self.fd.as_raw_fd()))
    }

    /// Returns the namespace's inode number, which is unique among the namespaces that currently exist.
    pub fn inode(&self) -> u64 {
        self.inode
    }

    /// Returns the ids of the processes whose main thread is in this namespace, except the current process.
    pub fn processes(&self) -> Vec<i32> {
        let own = std::process::id() as i32;
        let Ok(entries) = fs::read_dir("/proc") else { return Vec::new() };
        entries
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
            .filter(|pid| *pid != own)
            .filter(|pid| fs::metadata(format!("/proc/{pid}/ns/net")).is_ok_and(|found| found.ino() == self.inode))
            .collect()
    }
}

/// Moves the calling thread into the network namespace `fd`. It makes only one system call, so it is safe between fork
/// and exec.
pub(super) fn enter(fd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(move_into_link_name_space(fd, Some(LinkNameSpaceType::Network))?)
}
