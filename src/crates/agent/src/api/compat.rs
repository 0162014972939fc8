//! API behaviour that exists only for compatibility with peers that run the first release (commit 963e031) or the
//! second release (commit 867fc11).

use super::{
    answer::hide_license_signature,
    responses::{LicenseState, key},
};
use arctic_cluster::membership::PeerRow;
use arctic_core::model::ScopeSet;
use bytes::Bytes;
use serde_json::Value;

/// Removes the license signature from another peer's response to `GET /v1/license`, unless `scopes` allow the caller to
/// see it.
///
/// Releases 963e031 and 867fc11 need this, because they show the signature to every client.
pub(super) fn filter_proxied_license(scopes: &ScopeSet, body: Bytes) -> Bytes {
    let Ok(mut answer) = serde_json::from_slice::<Value>(&body) else { return body };
    let Some(license) = answer.get_mut(key!(LicenseState.license)) else { return body };
    hide_license_signature(scopes, license);
    answer.to_string().into()
}

/// Returns the peers that let any host with the license join, regardless of the admission mode.
///
/// These peers run release 963e031 or 867fc11, which have no admission mode.
pub(super) fn without_admission(members: &[PeerRow]) -> impl Iterator<Item = &PeerRow> {
    members.iter().filter(|peer| peer.body.as_ref().is_some_and(|body| !body.enforces_admission))
}

/// Returns a warning that names the peers that cannot enforce the admission mode (see [`without_admission`]), if there
/// are any.
pub(super) fn admission_warning(members: &[PeerRow]) -> Option<String> {
    let names: Vec<String> = without_admission(members).map(PeerRow::display_name).collect();
    (!names.is_empty()).then(|| {
        format!(
            "approval is not enforced by peers that run an older release: {}. Any host with the license can \
                 still join the cluster through them. Upgrade them.",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn hides_an_older_peers_license_signature_from_clients_without_admin_scope() {
        let answer = json!({"license": {"license_id": "lic_1", "signature": "c2ln"}, "state": "valid"});
        let seen = |scopes: &str| -> Value {
            serde_json::from_slice(&filter_proxied_license(&scopes.parse().unwrap(), answer.to_string().into()))
                .unwrap()
        };
        assert_eq!(seen("admin"), answer);
        assert_eq!(seen("peers.write"), json!({"license": {"license_id": "lic_1"}, "state": "valid"}));
    }
}
