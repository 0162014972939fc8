//! The checks of the stored state that decide whether an agent may start.

use super::{
    backup,
    data_dir::DataDirError,
    identity::{self, IdentityError},
};
use crate::store::{Store, StoreError};
use arctic_cluster::license::{LicenseDocument, LicenseError, TrustRoots};
use arctic_core::model::PeerId;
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

pub fn verified_license(document: &Value, roots: &TrustRoots) -> Result<LicenseDocument, StartError> {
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
