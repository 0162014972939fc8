//! The recovery token, which is regenerated at every start and kept in a file that only the agent's user can read
//! (operations.md §6).

use super::identity::FOREIGN_BITS;
use arctic_core::model::{Finding, Rng};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use std::{
    fs,
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

const TOKEN_CHARS: usize = 43;

/// The recovery token, which grants admin access without a credential to an API request that presents it. It implements
/// neither `Debug` nor `Serialize`, and is zeroed on drop.
pub struct RecoveryToken(Zeroizing<String>);

impl RecoveryToken {
    /// Creates a new recovery token and writes it to its file with mode 0600, which invalidates the previous token. If
    /// the file cannot be written, the previous token stays valid, so that an operator can still log in to a host whose
    /// disk is full.
    pub fn renew(path: &Path, rng: &mut Rng) -> Result<Self, Finding> {
        let token = Zeroizing::new(URL_SAFE_NO_PAD.encode(rng.bytes::<32>()));
        let Err(e) = write(path, &token) else { return Ok(Self(token)) };
        let file = path.display();
        if let Some(before) = read(path) {
            tracing::warn!(%file, error = %e, "cannot write a new recovery token, so the previous token stays valid");
            return Ok(before);
        }
        let cause = format!("there is no recovery token: {file} cannot be written ({e})");
        Err(Finding::new(
            "recovery.token",
            cause,
            "Set RECOVERY_TOKEN_PATH to a file that the agent can write, and restart the agent.",
        ))
    }

    #[cfg(any(test, feature = "test-support"))]
    pub fn of(text: &str) -> Self {
        Self(Zeroizing::new(text.to_owned()))
    }

    /// Compares `presented` with the recovery token in constant time.
    pub fn matches(&self, presented: &str) -> bool {
        self.0.as_bytes().ct_eq(presented.as_bytes()).into()
    }
}

fn write(path: &Path, token: &str) -> io::Result<()> {
    match replace(path, token) {
        // Under the systemd unit only root can create files in this directory, and root created this file. Overwrite
        // the old token in place; the new one has the same length.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied && is_private(path) => {
            let mut file = fs::OpenOptions::new().write(true).open(path)?;
            writeln!(file, "{token}").and_then(|()| file.sync_all())
        }
        replaced => replaced,
    }
}

fn replace(path: &Path, token: &str) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(parent)?;
    }
    let partial = path.with_extension("new");
    // Remove a temporary file that a killed agent left behind, because its permissions could be too wide.
    if let Err(e) = fs::remove_file(&partial)
        && e.kind() != io::ErrorKind::NotFound
    {
        return Err(e);
    }
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
    let written = writeln!(file, "{token}").and_then(|()| file.sync_all()).and_then(|()| fs::rename(&partial, path));
    if written.is_err() {
        drop(fs::remove_file(&partial));
    }
    written
}

pub(crate) fn is_private(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|found| found.permissions().mode() & FOREIGN_BITS == 0)
}

/// Reads the existing recovery token from its file. Returns `None` if the file is malformed, or if its permissions give
/// other users access, because the token may then have leaked.
fn read(path: &Path) -> Option<RecoveryToken> {
    let text = Zeroizing::new(fs::read_to_string(path).ok()?);
    let token = text.trim();
    (is_private(path) && token.len() == TOKEN_CHARS).then(|| RecoveryToken(Zeroizing::new(token.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_invalidates_the_previous_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/recovery.token");
        let mut rng = Rng::from_seed([1; 32]);
        let first = RecoveryToken::renew(&path, &mut rng).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert!(first.matches(text.trim()) && text.trim().len() == 43);
        let second = RecoveryToken::renew(&path, &mut rng).unwrap();
        assert!(!second.matches(text.trim()));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn an_unwritable_token_stays_valid_and_a_missing_one_is_a_finding() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("recovery.token");
        let mut rng = Rng::from_seed([1; 32]);
        // A directory in place of the temporary file makes every write fail.
        fs::create_dir_all(dir.path().join("recovery.new/taken")).unwrap();
        let finding = RecoveryToken::renew(&path, &mut rng).err().unwrap();
        assert_eq!(finding.id, "recovery.token");
        let token = "t".repeat(TOKEN_CHARS);
        fs::write(&path, format!("{token}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(RecoveryToken::renew(&path, &mut rng).is_err(), "other users may have read the token");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(RecoveryToken::renew(&path, &mut rng).unwrap().matches(&token));
    }
}
