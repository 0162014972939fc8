//! Queries about this process's user, permissions and disk space.

use rustix::fs::{Access, AtFlags, CWD, accessat, statvfs};
use std::{io, path::Path};

/// Checks whether this process may create files in a directory.
pub fn may_write(directory: &Path) -> io::Result<()> {
    Ok(accessat(CWD, directory, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS)?)
}

/// Returns the free bytes that this process may use on the file system of a directory.
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    let found = statvfs(directory)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Returns the size of the file system of a directory.
pub fn disk_bytes(directory: &Path) -> io::Result<u64> {
    let found = statvfs(directory)?;
    Ok(found.f_blocks.saturating_mul(found.f_frsize))
}

/// Returns the effective user ID of this process.
pub fn own_user() -> u32 {
    rustix::process::geteuid().as_raw()
}

pub fn is_root_or_own_user(user: u32) -> bool {
    [0, own_user()].contains(&user)
}
