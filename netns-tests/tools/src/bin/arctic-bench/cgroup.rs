//! Limits the memory or the processor time of a gateway's program, with either version of cgroups.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// A new cgroup. Drop it after its processes have ended.
pub struct MemoryLimit {
    pub directory: PathBuf,
    usage_files: &'static [&'static str],
}

impl MemoryLimit {
    pub fn new(name: &str, bytes: u64) -> Result<Self> {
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
    pub fn used_bytes(&self) -> Result<u64> {
        let read = |file| Ok(fs::read_to_string(self.directory.join(file))?.trim().parse::<u64>()?);
        self.usage_files.iter().map(read).sum()
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        remove(&self.directory);
    }
}

/// A new cgroup with one process. Drop it after that process has ended.
pub struct ProcessorLimit(PathBuf);

impl ProcessorLimit {
    /// Confines a running process to `percent` of one core. The period is short, so that the process is slow rather than paused.
    pub fn confine(process: u32, percent: u32) -> Result<Self> {
        const PERIOD_US: u32 = 10_000;
        let (root, quota) = (Path::new("/sys/fs/cgroup"), PERIOD_US * percent / 100);
        let (parent, mut settings) = if root.join("cgroup.controllers").exists() {
            (root.to_owned(), vec![("cpu.max", format!("{quota} {PERIOD_US}"))])
        } else {
            (
                root.join("cpu"),
                vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota.to_string())],
            )
        };
        settings.push(("cgroup.procs", process.to_string()));
        let directory = parent.join(format!("arctic-bench-{process}"));
        let context = format!("creating the cgroup {}", directory.display());
        fs::create_dir(&directory).context(context.clone())?;
        let limit = Self(directory);
        settings.iter().try_for_each(|(file, value)| fs::write(limit.0.join(file), value)).context(context)?;
        Ok(limit)
    }
}

impl Drop for ProcessorLimit {
    fn drop(&mut self) {
        remove(&self.0);
    }
}

fn remove(cgroup: &Path) {
    if let Err(e) = fs::remove_dir(cgroup) {
        eprintln!("cannot remove the cgroup {}: {e}", cgroup.display());
    }
}
