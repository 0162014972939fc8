//! `GET` and `PUT /v1/license` (api.md §8).

use crate::{
    answer::{ApiAnswer, ApiResult, hide_license_signature},
    request::Request,
};
use arctic_api_types::{
    requests::{Body, UpdateLicense, missing},
    responses::{LicenseState, Usage},
};
use arctic_cluster::license::Entitlement;
use arctic_core::model::Refused;
use serde_json::Value;

pub(crate) async fn get(r: Request) -> ApiResult {
    shown(&r, &*r.entitlement()?)
}

/// Replaces the license and returns the new license state. A dry run returns the state that would result.
pub(crate) async fn put(r: Request) -> ApiResult {
    let offered = offered(&r.body)?;
    let entitlement = r.node().cluster().licensing.update_license(&offered, r.dry_run).await?;
    shown(&r, &entitlement)
}

/// Extracts the license from a body that is either a bare license document or an object with a `license` field.
fn offered(body: &[u8]) -> Result<Value, Refused> {
    let body = Body::parse(body)?;
    if !body.has("license") && body.has("signature") {
        return Ok(body.into_value());
    }
    body.read::<UpdateLicense>()?.license.ok_or_else(|| missing("license"))
}

fn shown(r: &Request, e: &Entitlement) -> ApiResult {
    let (nodes, services) =
        r.node().store().read::<_, Refused>(|v| Ok((v.trusted_peers()?.len(), v.services()?.len())))?;
    let mut warnings = e.warnings();
    warnings.extend(over_limit("peers", nodes, e.document.max_nodes()));
    warnings.extend(over_limit("services", services, e.document.max_services()));
    let mut license = e.document.as_value().clone();
    hide_license_signature(&r.caller.scopes(), &mut license);
    let answer = ApiAnswer::ok(&LicenseState {
        license,
        state: e.state.to_string(),
        state_since: e.state_since.to_string(),
        effective_time: e.effective_time.to_string(),
        expires_at: e.document.expires_at().to_string(),
        grace_ends_at: e.grace_ends_at().to_string(),
        read_only_ends_at: e.read_only_ends_at().to_string(),
        days_left: e.days_left(),
        clock_suspect: e.clock_suspect,
        nodes: Usage { used: nodes, max: e.document.max_nodes() },
        services: Usage { used: services, max: e.document.max_services() },
        features: e.document.features().names().map(str::to_owned).collect(),
        warnings,
    })?;
    Ok(answer.uncached())
}

/// Returns a warning if the cluster's usage exceeds a license limit, which can happen after a license update lowers the
/// limit.
fn over_limit(noun: &str, used: usize, max: u32) -> Option<String> {
    (used > max as usize).then(|| {
        format!(
            "the cluster has {used} {noun} but the license allows {max}; the existing ones stay, but no more can \
             be added"
        )
    })
}
