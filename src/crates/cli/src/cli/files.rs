//! Locates and reads the CLI's files, and writes them atomically with mode 0600 (cli.md §4).

use super::errors::CliError;
use arctic_core::model::{decode, decode_lossy, hex};
use arctic_host::env::system_seed;
use std::{
    env, fs,
    io::{self, IsTerminal, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

/// The size limit in MiB for licenses, credentials, settings and request bodies. An agent accepts nothing larger.
const INPUT_MAX_MIB: u64 = 1;
/// The size limit in MiB for compose files, saved plans, exports and compose backups.
const CLUSTER_FILE_MAX_MIB: u64 = 256;
/// The strings that identify a large input as a compose file or a saved plan. If the first MiB contains neither string,
/// the CLI rejects the input without reading the rest.
const CLUSTER_FILE_MARKERS: [&str; 2] = ["version", "arctic-plan"];

fn base(xdg: &str, below_home: &str) -> Option<PathBuf> {
    let absolute = |name: &str| env::var_os(name).map(PathBuf::from).filter(|p| p.is_absolute());
    absolute(xdg).or_else(|| absolute("HOME").map(|home| home.join(below_home)))
}

/// Returns `$XDG_CONFIG_HOME/arctic/config.yaml`, or else `~/.config/arctic/config.yaml`.
pub(crate) fn default_config() -> Option<PathBuf> {
    base("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("arctic/config.yaml"))
}

/// Returns `$XDG_CACHE_HOME/arctic`, or else `~/.cache/arctic`.
pub(crate) fn cache_dir() -> Option<PathBuf> {
    base("XDG_CACHE_HOME", ".cache").map(|dir| dir.join("arctic"))
}

/// Returns `$XDG_STATE_HOME/arctic`, or else `~/.local/state/arctic`.
pub(crate) fn state_dir() -> Option<PathBuf> {
    base("XDG_STATE_HOME", ".local/state").map(|dir| dir.join("arctic"))
}

/// Returns whether a file argument is `-`, which means stdin or stdout (cli.md §1).
pub(crate) fn is_stdio(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Fails if `path` means stdout and stdout is a terminal. `what` describes the secret or binary content for the error
/// message.
pub(crate) fn refuse_terminal(path: &Path, what: &str) -> Result<(), CliError> {
    if is_stdio(path) && io::stdout().is_terminal() {
        let error = CliError::usage(format!("refusing to write {what} to a terminal"));
        return Err(error.with_hint("redirect stdout to a file or a pipe, or name a file instead of -"));
    }
    Ok(())
}

/// Copies `content` to stdout. Unlike for ordinary output, a closed pipe is an error, because the copy would be
/// incomplete.
pub(crate) fn copy_to_stdout(mut content: impl Read) -> io::Result<()> {
    let mut out = io::stdout().lock();
    io::copy(&mut content, &mut out)?;
    out.flush()
}

/// A temporary file that holds data coming from stdin or going to stdout, for code that needs a real file path. It lies
/// in a private directory, which is removed on drop.
pub(crate) struct ScratchFile {
    directory: PathBuf,
}

impl ScratchFile {
    pub(crate) fn new(parent: &Path) -> io::Result<Self> {
        let random = system_seed().map_err(|e| io::Error::other(e.to_string()))?;
        let directory = parent.join(format!(".arctic-{}", hex(&random[..8])));
        fs::DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Self { directory })
    }

    /// Copies stdin to a new temporary file. If the input does not start with the file signature `magic`, copying stops
    /// after the first bytes, so that an endless stream of the wrong data cannot fill the disk. The caller then rejects
    /// the file.
    pub(crate) fn from_stdin(parent: &Path, magic: &[u8], mode: u32) -> io::Result<Self> {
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

    pub(crate) fn path(&self) -> PathBuf {
        self.directory.join("file")
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.directory));
    }
}

/// Rejects the path `-` for writing, because stdin cannot be written back and a file named `-` would be a mistake.
fn refuse_stdio(path: &Path) -> io::Result<()> {
    if is_stdio(path) {
        Err(io::Error::other("`-` means stdin, which cannot be modified; pass a file name instead"))
    } else {
        Ok(())
    }
}

/// Reads a text file, or stdin for `-`. Decodes it according to its byte-order mark and normalizes its line endings.
pub(crate) fn read_input(path: &Path) -> io::Result<String> {
    read_text(path, INPUT_MAX_MIB)
}

/// Reads a compose file or saved plan like [`read_input`], but with a higher size limit. Fails after the first MiB if
/// the content is evidently something else, such as a log or a disk image.
pub(crate) fn read_cluster_file(path: &Path) -> io::Result<String> {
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
        let start = decode_lossy(&bytes);
        if !CLUSTER_FILE_MARKERS.iter().any(|marker| start.contains(marker)) {
            return too_large(format!(
                "not a compose file: it is larger than {INPUT_MAX_MIB} MiB and has no `version` key near its start"
            ));
        }
        if read_to(max_mib, &mut bytes)? {
            return too_large(format!("larger than {max_mib} MiB"));
        }
    }
    let text = decode(&bytes).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// Returns whether users other than the owner have any permission on the file.
pub(crate) fn is_shared(path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.permissions().mode() & 0o077 != 0)
}

/// Replaces a file atomically and durably, so that readers see either the old or the new content, even after a crash. A
/// symbolic link is followed, not replaced. Missing directories are created with mode 0700.
pub(crate) fn write_private(path: &Path, content: &str) -> io::Result<()> {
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

/// Returns the directory that contains `path`, which is the working directory for a bare file name.
fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Atomically replaces a file that is not secret, and preserves its permissions.
pub(crate) fn replace(path: &Path, content: &str) -> io::Result<()> {
    let permissions = fs::metadata(path).map(|m| m.permissions()).ok();
    write_private(path, content)?;
    fs::set_permissions(path, permissions.unwrap_or_else(|| fs::Permissions::from_mode(0o644)))
}

/// Treats "file not found" as success in the result of a removal.
pub(crate) fn gone(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Creates a file and syncs it to disk, after removing any file that an earlier attempt left at `path`.
pub(crate) fn write_new(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    gone(fs::remove_file(path))?;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

pub(crate) fn make_private_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// An exclusive lock that keeps other processes from changing the same file. It is released on drop.
pub(crate) struct FileLock(#[expect(dead_code, reason = "holds the file lock")] fs::File);

impl FileLock {
    pub(crate) fn acquire(path: &Path) -> io::Result<Self> {
        let file = Self::open(path)?;
        file.lock()?;
        Ok(Self(file))
    }

    /// Takes the exclusive lock for a file. Returns `None` if another process holds it, or if it cannot be created.
    pub(crate) fn try_acquire(path: &Path) -> Option<Self> {
        let file = Self::open(path).ok()?;
        file.try_lock().ok()?;
        Some(Self(file))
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
    fn writes_files_atomically_with_private_permissions() {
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
    fn reads_text_with_any_line_endings_and_enforces_size_limits() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "\u{feff}# a\r\nb\rc\n").unwrap();
        assert_eq!(read_input(&path).unwrap(), "# a\nb\nc\n");
        fs::write(&path, "a\nZ\u{fc}rich".chars().map(|c| c as u8).collect::<Vec<u8>>()).unwrap();
        assert_eq!(read_input(&path).unwrap_err().to_string(), "line 2 is not UTF-8: save the file as UTF-8");
        // The size limit falls in the middle of a two-byte character.
        let large = format!("{}\u{fc}", "#".repeat((1 << 20) - 1));
        fs::write(&path, &large).unwrap();
        assert_eq!(read_input(&path).unwrap_err().to_string(), "larger than 1 MiB");
        let refused = read_cluster_file(&path).unwrap_err().to_string();
        assert_eq!(refused, "not a compose file: it is larger than 1 MiB and has no `version` key near its start");
        let large = format!("version: v1\n{large}");
        fs::write(&path, &large).unwrap();
        assert_eq!(read_cluster_file(&path).unwrap(), large);
    }

    #[test]
    fn a_bare_file_name_is_in_the_working_directory() {
        assert_eq!(directory_of(Path::new("plan.json")), Path::new("."));
        assert_eq!(directory_of(Path::new("deep/plan.json")), Path::new("deep"));
    }

    #[test]
    fn writing_through_a_symbolic_link_keeps_the_link() {
        let dir = tempfile::tempdir().unwrap();
        let (real, link) = (dir.path().join("real"), dir.path().join("link"));
        write_private(&real, "one").unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        write_private(&link, "two").unwrap();
        assert_eq!(fs::read_to_string(&real).unwrap(), "two");
        assert!(fs::symlink_metadata(&link).unwrap().file_type().is_symlink());
    }
}
