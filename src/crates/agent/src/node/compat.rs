//! What the node does only because agents of releases 963e031 and 867fc11 may be its peers.

use crate::store::PeerRow;
use arctic_core::model::{Code, Endpoint, Refused};
use arctic_host::env::Net;
use std::{net::IpAddr, time::Duration};
use tokio::time::timeout;

/// Releases 963e031 and 867fc11 understand no proof of a license, so a handshake may send them the license itself. The
/// operator gets this warning if the key of the receiver was not confirmed.
pub const LICENSE_REVEALED: &str = "the peer responded like an older release, so it was sent the license before it had proved that it has one. \
     This was allowed because the peer is on a private network. Use --public-key to be sure which host receives \
     the license.";

/// Whether every address of the endpoint is a private or loopback address. Only then may an agent of release 963e031 or
/// 867fc11 whose key is not confirmed be sent the license.
pub async fn is_on_private_network(net: &dyn Net, endpoint: &Endpoint, resolve_timeout: Duration) -> bool {
    let is_private = |ip: &IpAddr| match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    };
    if let Some(ip) = endpoint.ip() {
        return is_private(&ip);
    }
    let found = timeout(resolve_timeout, net.resolve(endpoint.host())).await;
    found.is_ok_and(|found| found.is_ok_and(|addresses| !addresses.is_empty() && addresses.iter().all(is_private)))
}

/// Releases 963e031 and 867fc11 do not sign their answers to heartbeats. They are recognized by their peer record, which
/// lacks `enforces_admission`.
pub fn signs_heartbeat_answers(peer: &PeerRow) -> bool {
    peer.body.as_ref().is_some_and(|body| body.enforces_admission)
}

/// Release 963e031 cannot take part in `arctic perf`.
pub fn too_old_to_measure(name: &str, version: Option<String>) -> Refused {
    let runs = version.map_or_else(String::new, |version| format!(" runs {version}, which"));
    Refused::new(Code::Conflict, format!("{name}{runs} does not support `arctic perf`"))
        .with_hint("upgrade the agent on that host: arctic agent upgrade --from ./arctic")
}
