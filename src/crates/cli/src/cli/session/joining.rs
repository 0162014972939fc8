//! Finds a peer by its name while the agent may still be getting to know the cluster.
//!
//! A host that has just joined knows only the member that let it in. It hears of the others by gossip, and learns their
//! names after a handshake with each of them.

use super::{CliSession, POLL_INTERVAL};
use crate::cli::{client::ApiCall, errors::CliError, names};
use arctic_agent::api::responses::{ClusterStatus, Peer, PeerList};
use arctic_core::model::{PeerId, UnixTime};
use arctic_host::env::{Clock, SystemClock};
use std::time::Duration;

/// A handshake that came too early is repeated within this time.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(30);
/// The first round of gossip with a new peer is over within this time.
const GOSSIP_WITHIN: Duration = Duration::from_secs(5);

/// The id of the peer that `argument` names. Waits for it if the list of peers is not complete yet.
pub(super) async fn find_peer(
    session: &CliSession,
    list: fn() -> ApiCall,
    kind: &str,
    argument: &str,
) -> Result<String, CliError> {
    let clock = SystemClock::new();
    let (started, mut has_told) = (clock.mono(), false);
    let mut was_in_sync = false;
    loop {
        let PeerList { peers, .. } = session.call(list()).await?;
        let error = match names::pick(kind, PeerId::PREFIX, argument, &peers) {
            Err(e) if e.code == "NOT_FOUND" => e,
            found => return found,
        };
        let is_new = |peer: &Peer, limit| {
            let known_since = UnixTime::parse_rfc3339(&peer.created_at);
            !peer.is_local && known_since.is_ok_and(|at| clock.unix().saturating_since(at) < limit)
        };
        // Until its handshake, a peer is listed under its id.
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
            // The list is read once more after this, because it may have grown since it was read.
            let status = session.call::<ClusterStatus>(ApiCall::get("/v1/cluster/status").here()).await;
            was_in_sync = status.map_or(true, |status| status.converged && has_heard_all(&status));
        }
        if awaits_handshake && !std::mem::replace(&mut has_told, true) {
            session.log.hint("Waiting for the agent to finish its handshakes with new peers...");
        }
        if awaits_handshake || !was_in_sync {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether every other peer has reported its records. Before that, `converged` says nothing about it.
fn has_heard_all(status: &ClusterStatus) -> bool {
    status.peers.iter().all(|peer| peer.id == status.local_peer_id || !peer.registries.is_empty())
}
