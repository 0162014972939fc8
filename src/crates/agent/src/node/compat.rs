//! Behaviour that exists only because a peer may run one of the older Arctic releases 963e031 and 867fc11.

use crate::store::PeerRow;
use arctic_core::{
    model::{Code, Endpoint, Refused},
    routing::is_site_private,
};
use arctic_host::env::Net;
use std::{net::IpAddr, time::Duration};
use tokio::time::timeout;

/// The warning that an operator gets if their agent sent the secret license to a peer whose public key the operator had
/// not confirmed. A handshake may send the license itself to agents of the old releases 963e031 and 867fc11, because
/// they cannot verify a proof of the license.
pub const LICENSE_REVEALED: &str = "the peer appears to run an older release, so this agent sent it the secret license without proof that the \
     peer already had one. This was allowed because the peer is on a private network. Use --public-key to be sure \
     which host receives the license.";

/// Returns whether every address of the endpoint is private or loopback. Only then may the license be sent to an agent
/// of release 963e031 or 867fc11 whose key is not confirmed.
pub async fn is_on_private_network(net: &dyn Net, endpoint: &Endpoint, resolve_timeout: Duration) -> bool {
    let is_private = |ip: &IpAddr| is_site_private(*ip) || ip.to_canonical().is_loopback();
    if let Some(ip) = endpoint.ip() {
        return is_private(&ip);
    }
    let found = timeout(resolve_timeout, net.resolve(endpoint.host())).await;
    found.is_ok_and(|found| found.is_ok_and(|addresses| !addresses.is_empty() && addresses.iter().all(is_private)))
}

/// Returns whether the peer signs its heartbeat responses. Agents of the old releases 963e031 and 867fc11 do not, and
/// are recognized because their peer record lacks the field `enforces_admission`.
pub fn signs_heartbeat_answers(peer: &PeerRow) -> bool {
    peer.body.as_ref().is_some_and(|body| body.enforces_admission)
}

/// Returns whether a peer with this version sends the test data of `arctic perf` with large buffers if it is asked to use BBR.
/// Release 867fc11 stays within its host's limit on socket buffers.
pub fn measures_with_large_buffers(version: Option<&str>) -> bool {
    version != Some("v0.1.0")
}

/// Returns the error for a peer that runs release 963e031, which does not support `arctic perf`.
pub fn too_old_to_measure(name: &str, version: Option<String>) -> Refused {
    let runs = version.map_or_else(String::new, |version| format!(" runs {version}, which"));
    Refused::new(Code::Conflict, format!("{name}{runs} does not support `arctic perf`"))
        .with_hint("upgrade the agent on that host: arctic agent upgrade --from ./arctic")
}
