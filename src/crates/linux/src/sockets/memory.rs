//! How much memory this process and its sockets may use.

use std::{fs, io, path::Path};

/// Returns the host's memory in bytes, or the lowest limit of the process's cgroups if that is less.
pub fn memory_bytes() -> io::Result<u64> {
    memory_under(Path::new("/"))
}

fn memory_under(root: &Path) -> io::Result<u64> {
    let info = fs::read_to_string(root.join("proc/meminfo"))?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok());
    let total_kib: u64 = total.ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal line"))?;
    // A kernel without cgroups has no such file.
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(|line| limits_of(&root.join("sys/fs/cgroup"), line));
    Ok(limits.fold(total_kib << 10, u64::min))
}

/// Returns the memory limits of the cgroup that one line of `/proc/self/cgroup` names, and those of its ancestors.
fn limits_of(mount: &Path, line: &str) -> Vec<u64> {
    let mut fields = line.splitn(3, ':').skip(1);
    let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { return vec![] };
    let (hierarchy, files): (_, &[&str]) = match controllers {
        "" => (mount.to_owned(), &["memory.max", "memory.high"]),
        _ if controllers.split(',').any(|name| name == "memory") => (mount.join("memory"), &["memory.limit_in_bytes"]),
        _ => return vec![],
    };
    let groups = Path::new(group.trim_start_matches('/')).ancestors();
    let paths = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
    // A cgroup without a limit contains `max`, which does not parse as a number.
    paths.filter_map(|path| fs::read_to_string(hierarchy.join(path)).ok()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_the_lowest_limit_of_the_host_and_the_cgroups() {
        let memory = |files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in [("proc/meminfo", "MemTotal:    8000 kB\nMemFree: 1 kB\n")].iter().chain(files) {
                let path = root.path().join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            memory_under(root.path()).unwrap()
        };
        assert_eq!(memory(&[]), 8_192_000);
        let unit = ("proc/self/cgroup", "0::/system.slice/arctic.service\n");
        let unlimited = ("sys/fs/cgroup/system.slice/arctic.service/memory.max", "max\n");
        assert_eq!(memory(&[unit, unlimited]), 8_192_000);
        assert_eq!(memory(&[unit, unlimited, ("sys/fs/cgroup/system.slice/memory.max", "5000\n")]), 5000);
        // A container with cgroup v1 sees its own group at the root of the mount.
        let container = ("proc/self/cgroup", "4:memory:/docker/1\n3:cpu:/\n");
        assert_eq!(memory(&[container, ("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000\n")]), 7000);
    }
}
