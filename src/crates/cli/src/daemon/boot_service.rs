//! The files of the service that runs `arctic agent guard` at boot, unless a `.deb` or an `.rpm` owns them.

use std::{
    fs, io,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

const UNIT: &str = include_str!("arctic-guard.service");
const UNIT_FILE: &str = "/etc/systemd/system/arctic-guard.service";
/// This link makes the agent's unit pull in the boot unit, so the guard is enabled and disabled with the agent.
const UNIT_LINK: &str = "/etc/systemd/system/arctic.service.wants/arctic-guard.service";

/// Adds the systemd unit for the program in `/usr/local/bin`. A unit that the operator has masked stays masked.
pub(crate) fn add_unit() -> io::Result<()> {
    if !Path::new(UNIT_FILE).is_symlink() && !fs::read(UNIT_FILE).is_ok_and(|found| found == UNIT.as_bytes()) {
        let partial = format!("{UNIT_FILE}.new");
        fs::write(&partial, UNIT)?;
        fs::set_permissions(&partial, fs::Permissions::from_mode(0o644))?;
        fs::File::open(&partial)?.sync_all()?;
        fs::rename(&partial, UNIT_FILE)?;
    }
    if !Path::new(UNIT_LINK).is_symlink() {
        fs::create_dir_all(wants_directory())?;
        fs::set_permissions(wants_directory(), fs::Permissions::from_mode(0o755))?;
        symlink(UNIT_FILE, UNIT_LINK)?;
    }
    Ok(())
}

/// Removes what [`add_unit`] has added. An operator's copy of the packaged unit has the same path, and stays.
pub(crate) fn remove_unit() -> io::Result<()> {
    if !fs::read_to_string(UNIT_FILE).is_ok_and(|unit| unit.contains("/usr/local/bin/arctic")) {
        return Ok(());
    }
    remove_file(Path::new(UNIT_LINK))?;
    // The directory stays if the operator has other links in it.
    drop(fs::remove_dir(wants_directory()));
    remove_file(Path::new(UNIT_FILE))
}

fn wants_directory() -> &'static Path {
    Path::new(UNIT_LINK).parent().expect("the path has a directory")
}

fn remove_file(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
