//! Warnings for `routes add` and `routes explain` about traffic that would leave a hub unencrypted. A hub is a target
//! peer that passes traffic on through services of its own.

use crate::request::Request;
use arctic_core::{
    model::{Refused, ServiceBody},
    routing::bypasses,
};
use std::net::IpAddr;

const MAX_BYPASS_WARNINGS: usize = 10;

/// Returns warnings for the case that a target peer of `service` passes traffic on through services of its own, but
/// their routes miss part of the traffic of `service`. That part leaves the target peer unencrypted. If `dest` is
/// given, only that destination address is considered.
pub(super) fn bypass_warnings(
    r: &Request,
    service: &ServiceBody,
    dest: Option<IpAddr>,
) -> Result<Vec<String>, Refused> {
    let (services, peers) =
        r.node().store().read::<_, Refused>(|v| Ok((v.capturing_services()?, v.trusted_peers()?)))?;
    let mut warnings = vec![];
    for exit in peers.iter().filter(|peer| service.targets().any(|target| target == peer.peer_id)) {
        let (name, found) = (exit.display_name(), bypasses(service, exit.peer_id, &services));
        let relevant = found.iter().filter(|bypass| dest.is_none_or(|dest| bypass.network.contains(&dest)));
        warnings.extend(relevant.map(|bypass| format!("{}. {}", bypass.effect(&name), bypass.advice(&name))));
    }
    warnings.truncate(MAX_BYPASS_WARNINGS);
    Ok(warnings)
}
