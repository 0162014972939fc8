//! Applies the flags that describe the host itself when `arctic up` is repeated.

use crate::cli::{
    args::UpArgs,
    client::ApiRequest,
    commands::{bootstrap::read_license, license, peers},
    errors::CliError,
    session::{CliSession, given},
};
use arctic_api_types::responses::{LicenseState, Peer};
use arctic_core::model::{Endpoint, UnixTime};
use serde_json::{Value, json};
use std::path::Path;

/// Applies `--name`, `--public-address` and, unless the agent has just read it, `--license-file`. Returns whether anything changed.
pub(super) async fn apply(session: &CliSession, args: &UpArgs, is_new: bool) -> Result<bool, CliError> {
    let mut is_changed = false;
    if let Some(file) = args.license_file.as_deref().filter(|_| !is_new) {
        is_changed |= renew_license(session, file).await?;
    }
    if given(&args.name).is_none() && args.public_address.is_empty() {
        return Ok(is_changed);
    }
    let Some(own) = session.peers().await?.into_iter().find(|peer| peer.is_local) else { return Ok(is_changed) };
    if let Some(name) = given(&args.name).filter(|name| own.self_name.as_deref() != Some(name)) {
        announce(session, json!({ "name": name })).await?;
        is_changed = true;
        peers::rename_in_config(session, &own.id, name)?;
    }
    let wanted = Vec::from_iter(args.public_address.iter().map(Endpoint::to_string));
    if !wanted.iter().all(|address| own.endpoints.contains(address)) {
        match announce(session, json!({ "endpoints": wanted })).await {
            Ok(()) => is_changed = true,
            Err(e) if e.code == "CONFLICT" => session.log.warn(&format!(
                "--public-address has no effect, because {}; set ADVERTISE_ENDPOINTS={} for the agent and reload it",
                e.text,
                wanted.join(",")
            )),
            Err(e) => return Err(e),
        }
    }
    Ok(is_changed)
}

async fn announce(session: &CliSession, body: Value) -> Result<(), CliError> {
    session.write::<Peer>(ApiRequest::put("/v1/peers/self", &body)).await.map(drop)
}

/// Installs a license that is newer than the agent's. A script that still names the first license must not undo a renewal.
async fn renew_license(session: &CliSession, file: &Path) -> Result<bool, CliError> {
    let installed: LicenseState = session.send(ApiRequest::get("/v1/license")).await?;
    let license = match read_license(file) {
        Ok(license) => license,
        Err(e) => {
            session.log.warn(&format!("{} {}, so the agent keeps its license", e.text, file.display()));
            return Ok(false);
        }
    };
    let offered: Value = serde_json::from_str(license.get()).unwrap_or_default();
    if offered["license_id"] == installed.license["license_id"] {
        return Ok(false);
    }
    let issued_at = |license: &Value| UnixTime::parse_rfc3339(license["issued_at"].as_str()?).ok();
    let kept = match issued_at(&offered) < issued_at(&installed.license) {
        true => "it is older than the agent's license".to_owned(),
        false => match license::put(session, &license).await {
            Ok(_) => return Ok(true),
            Err(e) => e.text,
        },
    };
    session.log.warn(&format!("--license-file has no effect: {kept}; see `arctic license update --help`"));
    Ok(false)
}
