//! Where the CLI keeps its files, and how it writes them: 0600, atomically (cli.md §4).

use super::errors::CliError;
use arctic_core::model::{decode, hex};
use arctic_host::env::system_seed;
use std::{
    env, fs,
    io::{self, IsTerminal, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

/// Licenses, credentials, settings, bodies of requests: an agent takes no more.
const INPUT_MAX_MIB: u64 = 1;
/// Cluster files, and the plans, exports and backups that this program writes itself.
const CLUSTER_FILE_MAX_MIB: u64 = 256;
/// One of them is in every cluster file, and in every saved plan.
const SIGNS: [&[u8]; 2] = [b"version", b"arctic-plan"];

fn base(xdg: &str, below_home: &str) -> Option<PathBuf> {
    let absolute = |name: &str| env::var_os(name).map(PathBuf::from).filter(|p| p.is_absolute());
    absolute(xdg).or_else(|| absolute("HOME").map(|home| home.join(below_home)))
}

/// `$XDG_CONFIG_HOME/arctic/config.yaml`, else `~/.config/arctic/config.yaml`.
pub fn default_config() -> Option<PathBuf> {
    base("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("arctic/config.yaml"))
}

/// `$XDG_CACHE_HOME/arctic`, else `~/.cache/arctic`.
pub fn cache_dir() -> Option<PathBuf> {
    base("XDG_CACHE_HOME", ".cache").map(|dir| dir.join("arctic"))
}

/// `$XDG_STATE_HOME/arctic`, else `~/.local/state/arctic`.
pub fn state_dir() -> Option<PathBuf> {
    base("XDG_STATE_HOME", ".local/state").map(|dir| dir.join("arctic"))
}

/// Whether a file argument means stdin or stdout (cli.md §1).
pub fn is_stdio(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Refuses to write `what`, which is secret or binary, to stdout where that is a terminal.
pub fn refuse_terminal(path: &Path, what: &str) -> Result<(), CliError> {
    if is_stdio(path) && io::stdout().is_terminal() {
        let error = CliError::usage(format!("refusing to write {what} to a terminal"));
        return Err(error.with_hint("redirect stdout to a file or a pipe, or name a file instead of -"));
    }
    Ok(())
}

/// Copies a file's content to stdout. Unlike with text for people, a closed pipe is an error: the copy is incomplete.
pub fn copy_to_stdout(mut content: impl Read) -> io::Result<()> {
    let mut out = io::stdout().lock();
    io::copy(&mut content, &mut out)?;
    out.flush()
}

/// A file name in a private temporary directory, for content from stdin or for stdout that has to be in a real file.
/// The directory is removed on drop.
pub struct ScratchFile {
    directory: PathBuf,
}

impl ScratchFile {
    pub fn new(parent: &Path) -> io::Result<Self> {
        let random = system_seed().map_err(|e| io::Error::other(e.to_string()))?;
        let directory = parent.join(format!(".arctic-{}", hex(&random[..8])));
        fs::DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Self { directory })
    }

    /// With all of stdin, which must begin with `magic`. Of other input only that beginning is kept, for the caller to
    /// refuse, so that a wrong source without an end does not fill the disk.
    pub fn from_stdin(parent: &Path, magic: &[u8], mode: u32) -> io::Result<Self> {
        let mut stdin = io::stdin().lock();
        if stdin.is_terminal() {
            return Err(io::Error::other("stdin is a terminal; redirect a file or a pipe to it"));
        }
        let scratch = Self::new(parent)?;
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(scratch.path())?;
        let mut beginning = Vec::new();
        stdin.by_ref().take(magic.len() as u64).read_to_end(&mut beginning)?;
        file.write_all(&beginning)?;
        if beginning == magic {
            io::copy(&mut stdin, &mut file)?;
        }
        Ok(scratch)
    }

    pub fn path(&self) -> PathBuf {
        self.directory.join("file")
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}

/// What came from stdin cannot be written back, and no file may be named `-` by accident.
fn refuse_stdio(path: &Path) -> io::Result<()> {
    if is_stdio(path) {
        Err(io::Error::other("`-` means stdin, which cannot be modified; pass a file name instead"))
    } else {
        Ok(())
    }
}

/// The text of a file, or of stdin for `-`, whatever its line ends and byte-order mark.
pub fn read_input(path: &Path) -> io::Result<String> {
    read_text(path, INPUT_MAX_MIB)
}

/// As [`read_input`], for what describes a whole cluster. A large one says so early on; a log, an image or a device does
/// not, and is not read to its end.
pub fn read_cluster_file(path: &Path) -> io::Result<String> {
    read_text(path, CLUSTER_FILE_MAX_MIB)
}

fn read_text(path: &Path, max_mib: u64) -> io::Result<String> {
    let mut file: Box<dyn Read> = match is_stdio(path) {
        true => Box::new(io::stdin().lock()),
        false => Box::new(fs::File::open(path)?),
    };
    let too_large = |reason: String| Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    let mut bytes = Vec::new();
    let mut read_to = |max_mib: u64, bytes: &mut Vec<u8>| {
        let max_bytes = max_mib << 20;
        let rest = max_bytes + 1 - bytes.len() as u64;
        file.by_ref().take(rest).read_to_end(bytes).map(|_| bytes.len() as u64 > max_bytes)
    };
    if read_to(INPUT_MAX_MIB, &mut bytes)? {
        if max_mib == INPUT_MAX_MIB {
            return too_large(format!("larger than {max_mib} MiB"));
        }
        // Of UTF-16 each second byte is 0.
        let text: Vec<u8> = bytes.iter().copied().filter(|byte| *byte != 0).collect();
        if !SIGNS.iter().any(|sign| text.windows(sign.len()).any(|word| word == *sign)) {
            return too_large(format!(
                "not a cluster file: it is larger than {INPUT_MAX_MIB} MiB and has no `version` key near its start"
            ));
        }
        if read_to(max_mib, &mut bytes)? {
            return too_large(format!("larger than {max_mib} MiB"));
        }
    }
    let text = decode(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Whether anyone but the owner may read the file.
pub fn is_shared(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o077 != 0)
}

/// Replaces the file as a whole: readers see the old or the new content, and it survives a crash.
/// A symbolic link stays one; missing directories are made for the owner only.
pub fn write_private(path: &Path, content: &str) -> io::Result<()> {
    refuse_stdio(path)?;
    let target = fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let dir = directory_of(&target);
    make_private_dir(dir)?;
    let mut name = target.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{}.new", std::process::id()));
    let temporary = dir.join(name);
    let written = write_new(&temporary, content.as_bytes(), 0o600).and_then(|()| fs::rename(&temporary, &target));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written?;
    fs::File::open(dir)?.sync_all()
}

/// A bare name lies in the working directory.
fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Replaces a file that is no secret; its permissions stay.
pub fn replace(path: &Path, content: &str) -> io::Result<()> {
    let permissions = fs::metadata(path).map(|m| m.permissions()).ok();
    write_private(path, content)?;
    fs::set_permissions(path, permissions.unwrap_or_else(|| fs::Permissions::from_mode(0o644)))
}

/// What is not there need not be removed.
pub fn gone(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// In the place of what an earlier attempt left.
pub fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    gone(fs::remove_file(path))?;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

pub fn make_private_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Holds off other processes that change the same file; released when dropped.
pub struct FileLock(#[expect(dead_code, reason = "held for its lock")] fs::File);

impl FileLock {
    pub fn acquire(path: &Path) -> io::Result<Self> {
        let file = Self::open(path)?;
        file.lock()?;
        Ok(Self(file))
    }

    /// None while another process holds it.
    pub fn try_acquire(path: &Path) -> io::Result<Option<Self>> {
        let file = Self::open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(e)) => Err(e),
        }
    }

    fn open(path: &Path) -> io::Result<fs::File> {
        refuse_stdio(path)?;
        let mut name = path.as_os_str().to_os_string();
        name.push(".lock");
        make_private_dir(directory_of(path))?;
        fs::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_private_and_replaced_as_a_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/er/file");
        write_private(&path, "one").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(is_shared(&path).unwrap());
        write_private(&path, "two").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "two");
        assert!(!is_shared(&path).unwrap());
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn text_is_read_however_its_editor_saved_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "\u{feff}# a\r\nb\rc\n").unwrap();
        assert_eq!(read_input(&path).unwrap(), "# a\nb\nc\n");
        fs::write(&path, "a\nZ\u{fc}rich".chars().map(|c| c as u8).collect::<Vec<u8>>()).unwrap();
        assert_eq!(read_input(&path).unwrap_err().to_string(), "line 2 is not UTF-8: save it as UTF-8");
        // The limit cuts a letter of two bytes.
        let large = format!("{}\u{fc}", "#".repeat((1 << 20) - 1));
        fs::write(&path, &large).unwrap();
        assert_eq!(read_input(&path).unwrap_err().to_string(), "larger than 1 MiB");
        let refused = read_cluster_file(&path).unwrap_err().to_string();
        assert_eq!(refused, "not a cluster file: it is larger than 1 MiB and has no `version` key near its start");
        let large = format!("version: v1\n{large}");
        fs::write(&path, &large).unwrap();
        assert_eq!(read_cluster_file(&path).unwrap(), large);
    }

    #[test]
    fn a_bare_name_lies_in_the_working_directory() {
        assert_eq!(directory_of(Path::new("plan.json")), Path::new("."));
        assert_eq!(directory_of(Path::new("deep/plan.json")), Path::new("deep"));
    }

    #[test]
    fn a_symbolic_link_stays_one() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("real"), dir.path().join("link"));
        write_private(&real, "one").unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        write_private(&link, "two").unwrap();
        assert_eq!(fs::read_to_string(&real).unwrap(), "two");
        assert!(fs::symlink_metadata(&link).unwrap().file_type().is_symlink());
    }
}
