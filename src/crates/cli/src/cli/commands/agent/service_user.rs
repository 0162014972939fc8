//! Manages the system user that the systemd unit runs the agent as. The user owns only the files that the agent writes.

use super::systemd::failed;
use crate::{cli::errors::CliError, daemon::settings_file};
use arctic_node::{Config, made_in};
use std::{
    fs::{self, DirBuilder, File, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, lchown},
    process::Command,
};

const NAME: &str = "arctic";
const SHELL: &str = "/usr/sbin/nologin";
/// The kernel's lists of iptables-legacy tables and of nflog listeners, which only their owner and their group may read.
const KERNEL_LISTS: [&str; 3] =
    ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names", "/proc/net/netfilter/nfnetlink_log"];

/// Creates the agent's system user and its directories, and gives it ownership of files that root has put there, such
/// as a restored backup. The systemd unit runs this before every start.
pub(crate) fn prepare(config: &Config) -> Result<(), CliError> {
    if ids().is_none() {
        run("useradd", &["--system", "--user-group", "--no-create-home", "--shell", SHELL, NAME])?;
    }
    let (user, group) = ids().ok_or_else(|| failed("/etc/passwd", &io::ErrorKind::NotFound.into()))?;
    let token = &config.recovery_token_path;
    let directories = [(Some(config.data_dir.as_path()), 0o700), (token.parent(), 0o755)];
    for (directory, mode) in directories.into_iter().filter_map(|(directory, mode)| Some((directory?, mode))) {
        let made = DirBuilder::new().recursive(true).mode(mode).create(directory);
        made.map_err(|e| failed(directory, &e))?;
    }
    // Create the token file here, because only root may create files next to the settings, which root reads.
    let made = File::options().append(true).create(true).mode(0o600).open(token);
    made.map_err(|e| failed(token, &e))?;
    // Set the mode that udev uses. Creating a TUN device still requires a capability. Errors are ignored, because a
    // container may forbid the change or already have this mode.
    drop(fs::set_permissions("/dev/net/tun", Permissions::from_mode(0o666)));
    for path in made_in(&config.data_dir).iter().chain([token]) {
        lchown(path, Some(user), Some(group)).map_err(|e| failed(path, &e))?;
    }
    share_settings(group);
    share_kernel_lists(group);
    Ok(())
}

/// Lets the agent's group read [`KERNEL_LISTS`] until the next boot. Membership of the group root would open far more files.
/// Errors are ignored, because the agent treats a list that it cannot read as unknown.
fn share_kernel_lists(group: u32) {
    for path in KERNEL_LISTS {
        if fs::metadata(path).is_ok_and(|found| found.gid() == 0) {
            drop(chown(path, None, Some(group)));
        }
    }
}

/// Gives the agent's group read access to the settings file, so that the agent can report lines that have no effect.
/// The agent still gets its settings from systemd. Nothing changes if the operator has assigned the file to another
/// group. Errors are ignored, so that a read-only `/etc` does not prevent a start.
fn share_settings(group: u32) {
    let path = settings_file::PATH;
    if let Ok(found) = fs::metadata(path)
        && [0, group].contains(&found.gid())
        // The group may read the file, but never write it.
        && fs::set_permissions(path, Permissions::from_mode(found.mode() & 0o707 | 0o040)).is_ok()
    {
        drop(chown(path, None, Some(group)));
    }
}

/// Removes the agent's system user, unless it has a login shell and is therefore a person's account.
pub(crate) fn remove() -> Result<(), CliError> {
    let is_ours = entry().is_some_and(|fields| fields.last().is_some_and(|shell| shell == SHELL));
    if is_ours { run("userdel", &[NAME]) } else { Ok(()) }
}

fn ids() -> Option<(u32, u32)> {
    let fields = entry()?;
    Some((fields.get(2)?.parse().ok()?, fields.get(3)?.parse().ok()?))
}

/// Returns the fields of the line for the agent's system user in `/etc/passwd`.
fn entry() -> Option<Vec<String>> {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut users = users.lines().map(|line| line.split(':').map(str::to_owned).collect::<Vec<_>>());
    users.find(|fields| fields[0] == NAME)
}

fn run(program: &str, arguments: &[&str]) -> Result<(), CliError> {
    let ran = Command::new(program).args(arguments).output().map_err(|e| failed(program, &e))?;
    let said = String::from_utf8_lossy(&ran.stderr).trim().to_owned();
    if ran.status.success() { Ok(()) } else { Err(failed(program, &io::Error::other(said))) }
}
