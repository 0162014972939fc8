//! Finds a peer by name while the agent may still be discovering the cluster.
//!
//! A host that has just joined knows only the peer that admitted it. It learns about the other peers through gossip,
//! and learns their names after a handshake with each of them.

use super::{CliSession, POLL_INTERVAL};
use crate::cli::{client::ApiRequest, errors::CliError, names};
use arctic_api_types::responses::{ClusterStatus, Peer, PeerList};
use arctic_core::model::{PeerId, UnixTime};
use arctic_host::env::{Clock, SystemClock};
use std::time::Duration;

/// How long a lookup of an unknown peer name waits for a pending handshake, which reveals a new peer's name. This is
/// long enough for the agent to retry a failed handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(30);
/// How long a lookup of an unknown peer name waits for gossip. An agent that has just met a new peer can still learn of
/// further peers from it.
const GOSSIP_WITHIN: Duration = Duration::from_secs(5);

/// Returns the id of the peer that `argument` names. Waits for the peer to appear if the agent's peer list is still
/// incomplete.
pub(super) async fn find_peer(
    session: &CliSession,
    list: fn() -> ApiRequest,
    kind: &str,
    argument: &str,
) -> Result<String, CliError> {
    let clock = SystemClock::new();
    let (started, mut has_printed_hint) = (clock.mono(), false);
    let mut was_in_sync = false;
    loop {
        let PeerList { peers, .. } = session.send(list()).await?;
        let error = match names::pick(kind, PeerId::PREFIX, argument, &peers) {
            Err(e) if e.code == "NOT_FOUND" => e,
            found => return found,
        };
        let is_new = |peer: &Peer, limit| {
            let known_since = UnixTime::parse_rfc3339(&peer.created_at);
            !peer.is_local && known_since.is_ok_and(|at| clock.unix().saturating_since(at) < limit)
        };
        // Until the handshake with a peer completes, its id serves as its name.
        let nameless: Vec<&Peer> = peers.iter().filter(|peer| peer.name == peer.id).collect();
        let awaits_handshake = nameless.iter().any(|peer| peer.last_seen.is_none() && is_new(peer, HANDSHAKE_WITHIN));
        let awaits_gossip = !was_in_sync && peers.iter().any(|peer| is_new(peer, GOSSIP_WITHIN));
        let waited = clock.mono() - started;
        if !(awaits_handshake && waited < HANDSHAKE_WITHIN || awaits_gossip && waited < GOSSIP_WITHIN) {
            return Err(match nameless.len() {
                0 => error,
                count => error.with_fact("peers without a known name", format!("{count}; see `arctic peers list`")),
            });
        }
        if awaits_gossip {
            // The loop reads the peer list once more afterwards, because the list may have grown in the meantime.
            let status = session.send::<ClusterStatus>(ApiRequest::get("/v1/cluster/status").no_failover()).await;
            was_in_sync = status.map_or(true, |status| status.converged && all_peers_reported(&status));
        }
        if awaits_handshake && !std::mem::replace(&mut has_printed_hint, true) {
            session.log.hint("Waiting for the agent to finish its handshakes with new peers...");
        }
        if awaits_handshake || !was_in_sync {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether every other peer has reported the digests of its copy of the cluster state. Until then, `converged`
/// in the cluster status can be true although some peers have not been compared.
fn all_peers_reported(status: &ClusterStatus) -> bool {
    status.peers.iter().all(|peer| peer.id == status.local_peer_id || !peer.registries.is_empty())
}
