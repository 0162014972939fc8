//! Limits the memory of a gateway's program, with either version of cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A new cgroup. Drop it after its processes have ended.
pub(crate) struct MemoryLimit {
    pub directory: PathBuf,
    usage_files: &'static [&'static str],
}

impl MemoryLimit {
    pub(crate) fn new(name: &str, bytes: u64) -> Result<Self> {
        let (root, groups) = (Path::new("/sys/fs/cgroup"), fs::read_to_string("/proc/self/cgroup")?);
        // Version 1 counts sockets apart. Version 2 allows no limit below a cgroup that has processes.
        let (parent, limit_files, usage_files): (_, &[&str], &[&str]) =
            match groups.lines().find_map(|line| line.split_once(":memory:/")) {
                Some((_, own)) => (
                    root.join("memory").join(own),
                    &["memory.limit_in_bytes", "memory.kmem.tcp.limit_in_bytes"],
                    &["memory.usage_in_bytes", "memory.kmem.tcp.usage_in_bytes"],
                ),
                None => (root.to_owned(), &["memory.max"], &["memory.current"]),
            };
        let limit = Self { directory: parent.join(format!("arctic-bench-{}-{name}", std::process::id())), usage_files };
        fs::create_dir(&limit.directory)
            .and_then(|()| {
                limit_files.iter().try_for_each(|file| fs::write(limit.directory.join(file), bytes.to_string()))
            })
            .with_context(|| format!("creating the cgroup {}", limit.directory.display()))?;
        Ok(limit)
    }

    /// Returns the memory in use, including that of sockets.
    pub(crate) fn used_bytes(&self) -> Result<u64> {
        let read = |file| Ok(fs::read_to_string(self.directory.join(file))?.trim().parse::<u64>()?);
        self.usage_files.iter().map(read).sum()
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        if let Err(e) = fs::remove_dir(&self.directory) {
            eprintln!("cannot remove the cgroup {}: {e}", self.directory.display());
        }
    }
}
