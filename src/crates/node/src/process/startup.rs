//! The checks of the stored state that decide whether an agent may start.

use super::{
    backup,
    data_dir::DataDirError,
    identity::{self, IdentityError},
};
use arctic_cluster::license::{LicenseDocument, LicenseError, TrustRoots};
use arctic_core::model::{OLDEST_SUPPORTED, PeerId, VERSION, is_older};
use arctic_store::{PeerRow, Store, StoreError, names_of};
use serde_json::Value;
use std::path::Path;

/// Why an agent cannot start. The agent logs the error and exits with status 1.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot complete an interrupted restore: run `arctic backup restore` again")]
    Restore(#[source] backup::HostBackupError),
    #[error(
        "the database belongs to a cluster, but peer.key is missing: restore peer.key from a backup, or \
             remove the database"
    )]
    IdentityMissing,
    #[error(
        "peer.key belongs to {peer_id}, but the database belongs to another peer: restore both from the same \
             backup, or remove the database"
    )]
    IdentityOfAnother { peer_id: PeerId },
    #[error("the stored license {license_id} (key {key_id}) was rejected: {reason}")]
    License { license_id: String, key_id: String, reason: String },
    #[error("the database belongs to a cluster, but contains no license")]
    LicenseMissing,
}

pub(crate) fn verified_license(document: &Value, roots: &TrustRoots) -> Result<LicenseDocument, StartError> {
    let field = |name: &str| document[name].as_str().unwrap_or("unknown").to_owned();
    let refused = |error: LicenseError| StartError::License {
        license_id: field("license_id"),
        key_id: field("key_id"),
        reason: error.reason(),
    };
    let license = LicenseDocument::from_value(document).map_err(refused)?;
    license.verify(roots).map_err(refused)?;
    Ok(license)
}

/// Returns whether the data directory belongs to a member of a cluster, or `None` if its database cannot be read now.
/// Fails if this build of the agent would refuse to start with the key, the database schema or the license in that
/// directory.
pub fn stored_membership(data_dir: &Path, roots: &TrustRoots) -> Result<Option<bool>, StartError> {
    let identity = identity::load(data_dir)?;
    let database = data_dir.join("arctic.db");
    if !database.exists() {
        return Ok(Some(false));
    }
    let stored = Store::peek(&database, |v| Ok((v.cluster()?.is_some() && !v.is_leaving()?, v.license()?)));
    let document = match stored {
        Ok((true, license)) => license.ok_or(StartError::LicenseMissing)?,
        Ok((false, _)) => return Ok(Some(false)),
        Err(e @ (StoreError::NewerSchema { .. } | StoreError::NewerFact { .. })) => return Err(e.into()),
        // A real start copes with a locked database and a failing disk, so neither is a reason to refuse.
        Err(_) => return Ok(None),
    };
    identity.ok_or(StartError::IdentityMissing)?;
    verified_license(&document, roots)?;
    Ok(Some(true))
}

/// The members that keep this host from being upgraded, because this release would refuse them.
#[derive(Debug, thiserror::Error)]
#[error(
    "these members run a release before {OLDEST_SUPPORTED}, which {VERSION} refuses: {0}; upgrade each of them to \
     {OLDEST_SUPPORTED} first, or delete it with `arctic peers delete`"
)]
pub struct OldMembers(String);

/// Fails if the data directory is that of an earlier release, and a member, which may be this host, is too old for this one.
pub fn check_upgrade(data_dir: &Path) -> Result<(), OldMembers> {
    // The agent's start reports a key or a database that it cannot read.
    let Ok(Some(own)) = identity::load(data_dir) else { return Ok(()) };
    let Ok(members) = Store::peek(&data_dir.join("arctic.db"), |v| v.trusted_peers()) else { return Ok(()) };

    let mut versions = members.iter().filter_map(|member| Some((member.peer_id, &member.body.as_ref()?.version)));
    let is_upgrade = versions.any(|(peer, version)| peer == own.peer_id && is_older(version, VERSION));
    let old = Vec::from_iter(members.into_iter().filter(PeerRow::is_too_old));
    if is_upgrade && !old.is_empty() { Err(OldMembers(names_of(&old))) } else { Ok(()) }
}
