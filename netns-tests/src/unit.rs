//! Gives an agent the user and the capabilities of its systemd unit, without systemd and without changing this machine.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, setrlimit};

const UNIT: &str = include_str!("../../src/crates/cli/src/cli/commands/agent/arctic.service");

/// The user id and the group id that stand for the unit's user. Debian reserves this id, and systemd does not assign it.
pub const USER_ID: u32 = 65_530;

/// Returns whether this process is in a user namespace that maps only root, so that the unit's user cannot exist.
pub fn is_root_the_only_user() -> bool {
    // A kernel without user namespaces lacks this file.
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| matches!(Vec::from_iter(map.split_whitespace())[..], ["0", _, "1"]))
}

/// A shell command that gives the current mount namespace a TUN device with the mode that `arctic agent prepare` sets.
pub const OPEN_TUN_DEVICE: &str = "if [ \"$(stat -c %a /dev/net/tun)\" != 666 ]; then
    mount -n -t tmpfs none /dev/net
    mknod -m 666 /dev/net/tun c 10 200
fi";

/// Returns a shell command that lets the unit's group read the same lists of the kernel as `arctic agent prepare` does. Each
/// network namespace has its own.
pub fn share_kernel_lists() -> String {
    format!(
        "for list in ip_tables_names ip6_tables_names netfilter/nfnetlink_log; do
             [ ! -e /proc/net/$list ] || chgrp {USER_ID} /proc/net/$list
         done"
    )
}

/// Returns the words of all lines of the unit that have this key.
fn values(key: &str) -> Vec<&'static str> {
    let lines = UNIT.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    lines.flat_map(str::split_whitespace).collect()
}

/// Returns the options with which `setpriv` starts a program as the unit does. `setpriv` keeps root's capabilities until the
/// program starts, so the program may lie in a directory that only root can enter.
pub fn setpriv_options() -> Result<String> {
    ensure!(matches!(values("User")[..], [user] if user != "root"), "the unit has no user of its own");
    for key in ["Group", "SupplementaryGroups"] {
        ensure!(values(key).is_empty(), "the unit sets {key}, which the harness does not imitate");
    }

    let capabilities = |key| format!("-all{}", values(key).concat().to_lowercase().replace("cap_", ",+"));
    let bounding = capabilities("CapabilityBoundingSet");
    let ambient = capabilities("AmbientCapabilities");
    let no_new_privileges = if values("NoNewPrivileges") == ["yes"] { "--no-new-privs" } else { "" };

    // A change of the user clears the signal that ends the agent together with its test.
    Ok(format!(
        "--reuid {USER_ID} --regid {USER_ID} --clear-groups --pdeathsig keep {no_new_privileges} \
         --bounding-set {bounding} --inh-caps {ambient} --ambient-caps {ambient}"
    ))
}

/// Lets the agent raise its priority as far as the unit does. Like systemd, this keeps the limit of a container that
/// forbids a higher one.
pub fn set_nice_limit(command: &mut Command) -> Result<()> {
    let nice: i64 = values("LimitNICE").concat().parse().context("reading LimitNICE of the unit")?;
    let limit = Some(nice.abs_diff(20));

    // SAFETY: the closure runs between fork and exec. It makes one system call, and neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || match setrlimit(Resource::Nice, Rlimit { current: limit, maximum: limit }) {
            Ok(()) | Err(Errno::PERM) => Ok(()),
            Err(error) => Err(error.into()),
        });
    }
    Ok(())
}

/// Gives the unit's user its data and its token, but not the token's directory, as `arctic agent prepare` does.
pub fn prepare_files(data_dir: &Path, token: &Path) -> io::Result<()> {
    File::options().append(true).create(true).mode(0o600).open(token)?;
    give_to_user(token)?;
    give_to_user(data_dir)
}

/// Makes the unit's user the owner of a file, or of a directory with all that it contains.
pub fn give_to_user(path: &Path) -> io::Result<()> {
    match lchown(path, Some(USER_ID), Some(USER_ID)) {
        // During a reload, the running agent may have renamed a temporary file.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Ok(()) if path.is_dir() && !path.is_symlink() => {
            fs::read_dir(path)?.try_for_each(|entry| give_to_user(&entry?.path()))
        }
        changed => changed,
    }
}
