//! The identity of this host: `DATA_DIR/peer.key` (cluster.md §1).

use arctic_core::model::{PeerId, Rng, SigningKey, UnixTime};
use arctic_store::{Author, write_private};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// This agent's peer ID and signing key.
pub type Identity = Author;

pub(crate) const FILE_NAME: &str = "peer.key";
/// The file with the identity under which this host asks to join, until an invitation is accepted.
const CANDIDATE_FILE_NAME: &str = "joining.key";
const FILE_VERSION: u32 = 1;
const FILE_MAX_BYTES: u64 = 4096;
/// The file permission bits for the group and for other users. A file that holds a secret must have none of them set.
pub(crate) const FOREIGN_BITS: u32 = 0o077;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read {path}: make it readable by the agent's user")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path} is accessible by group or others (mode {mode:o}): run chmod 600 {path}")]
    LooseMode { path: PathBuf, mode: u32 },
    #[error(
        "{path} is malformed ({reason}): restore it from a backup, or remove it and the database to give this host a new identity"
    )]
    Malformed { path: PathBuf, reason: String },
    #[error("cannot write {path}: check that the directory exists and has free space")]
    Unwritable { path: PathBuf, source: io::Error },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    v: u32,
    peer_id: PeerId,
    seed: Zeroizing<String>,
}

/// Loads this agent's peer ID and signing key from `peer.key` in `data_dir`, if that file exists.
pub(crate) fn load(data_dir: &Path) -> Result<Option<Identity>, IdentityError> {
    read_text(data_dir)?.map(|text| parse(&data_dir.join(FILE_NAME), &text)).transpose()
}

/// Returns the unparsed contents of the identity file `peer.key`, if it exists.
pub(crate) fn read_text(data_dir: &Path) -> Result<Option<Zeroizing<String>>, IdentityError> {
    read_file(data_dir.join(FILE_NAME))
}

fn read_file(path: PathBuf) -> Result<Option<Zeroizing<String>>, IdentityError> {
    let unreadable = |source| IdentityError::Unreadable { path: path.clone(), source };
    let meta = match fs::metadata(&path) {
        Ok(meta) => meta,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(unreadable(e)),
    };
    let mode = meta.permissions().mode() & 0o777;
    if mode & FOREIGN_BITS != 0 {
        return Err(IdentityError::LooseMode { path, mode });
    }
    if meta.len() > FILE_MAX_BYTES {
        return Err(IdentityError::Malformed {
            path,
            reason: format!("the file is too large at {} bytes", meta.len()),
        });
    }
    Ok(Some(Zeroizing::new(fs::read_to_string(&path).map_err(unreadable)?)))
}

/// Parses the contents of the identity file `peer.key`. `path` is used only in error messages.
pub(crate) fn parse(path: &Path, text: &str) -> Result<Identity, IdentityError> {
    let malformed = |reason: String| IdentityError::Malformed { path: path.to_owned(), reason };
    let file: KeyFile = serde_json::from_str(text).map_err(|e| malformed(e.to_string()))?;
    if file.v != FILE_VERSION {
        return Err(malformed(format!(
            "the file has version {}, but this agent expects version {FILE_VERSION}",
            file.v
        )));
    }
    let seed = Zeroizing::new(
        BASE64.decode(file.seed.as_bytes()).map_err(|_| malformed("the private key's seed is not base64".into()))?,
    );
    let seed = <[u8; 32]>::try_from(seed.as_slice())
        .map_err(|_| malformed("the private key's seed is not 32 bytes".into()))?;
    Ok(Identity { peer_id: file.peer_id, key: SigningKey::from_seed(seed) })
}

/// Creates a new peer ID and signing key, and writes them to `peer.key` in `data_dir` with mode 0600 before returning
/// them.
#[allow(unreachable_pub, reason = "a feature for tests exports it")]
pub fn mint(data_dir: &Path, now: UnixTime, rng: &mut Rng) -> Result<Identity, IdentityError> {
    let identity = generate(now, rng);
    adopt(data_dir, &identity).map(|()| identity)
}

/// Returns the identity under which a new host redeems an invitation. A repeated attempt in the same role gets the same key,
/// because the inviter may have counted an attempt whose response was lost.
pub(crate) fn candidate(
    data_dir: &Path,
    is_restricted: bool,
    now: UnixTime,
    rng: &mut Rng,
) -> Result<Identity, IdentityError> {
    let path = data_dir.join(CANDIDATE_FILE_NAME);
    let earlier = read_file(path.clone())?.map(|text| parse(&path, &text)).transpose()?;
    if let Some(earlier) = earlier.filter(|earlier| earlier.peer_id.is_restricted() == is_restricted) {
        return Ok(earlier);
    }

    let mut identity = generate(now, rng);
    if is_restricted {
        identity.peer_id = identity.peer_id.restricted();
    }
    write(data_dir, CANDIDATE_FILE_NAME, &identity).map(|()| identity)
}

/// Makes `identity` that of this host, and discards the candidate.
pub(crate) fn adopt(data_dir: &Path, identity: &Identity) -> Result<(), IdentityError> {
    write(data_dir, FILE_NAME, identity)?;
    let path = data_dir.join(CANDIDATE_FILE_NAME);
    match fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(IdentityError::Unwritable { path, source }),
        _ => Ok(()),
    }
}

fn generate(now: UnixTime, rng: &mut Rng) -> Identity {
    Identity { peer_id: PeerId::mint(now, rng), key: SigningKey::from_seed(rng.bytes()) }
}

fn write(data_dir: &Path, name: &str, identity: &Identity) -> Result<(), IdentityError> {
    let unwritable = |source| IdentityError::Unwritable { path: data_dir.join(name), source };
    let seed = Zeroizing::new(BASE64.encode(identity.key.seed()));
    let file = KeyFile { v: FILE_VERSION, peer_id: identity.peer_id, seed };
    let text = Zeroizing::new(serde_json::to_string(&file).map_err(|e| unwritable(e.into()))?);
    let partial = data_dir.join("peer.key.new");
    write_private(&partial, text.as_bytes()).map_err(unwritable)?;
    fs::rename(partial, data_dir.join(name)).map_err(unwritable)?;
    fs::File::open(data_dir).and_then(|directory| directory.sync_all()).map_err(unwritable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newly_created_identity_is_loaded_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load(dir.path()).unwrap().is_none());
        let made = mint(dir.path(), UnixTime::from_ms(1), &mut Rng::from_seed([1; 32])).unwrap();
        let loaded = load(dir.path()).unwrap().unwrap();
        assert_eq!((loaded.peer_id, loaded.key.public()), (made.peer_id, made.key.public()));
        let mode = fs::metadata(dir.path().join(FILE_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_readable_or_malformed_key_file_is_rejected_with_a_fix() {
        let dir = tempfile::tempdir().unwrap();
        mint(dir.path(), UnixTime::from_ms(1), &mut Rng::from_seed([1; 32])).unwrap();
        let path = dir.path().join(FILE_NAME);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let text = load(dir.path()).err().unwrap().to_string();
        assert!(text.contains("mode 640") && text.contains("chmod 600"), "{text}");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&path, "{}").unwrap();
        assert!(matches!(load(dir.path()), Err(IdentityError::Malformed { .. })));
    }
}
