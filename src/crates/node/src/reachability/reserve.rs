//! Dials the channels to administrators through an uplink that has used up its allowance. No other socket and no session
//! knows of that uplink, so the traffic of services cannot take it.

use super::{
    Reachability,
    peer_client::{Connection, RequestError},
};
use arctic_core::model::{Endpoint, InterfaceId, PeerId, lock};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::timeout;

/// How long the usable uplinks are tried first. One that is silent over UDP may still carry TCP.
const HEAD_START: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Reserve {
    uplinks: Vec<InterfaceId>,
    is_in_use: bool,
}

impl Reachability {
    /// Sets the exhausted uplinks that channels may take, and moves the channels accordingly.
    pub(crate) fn set_reserve(&self, uplinks: Vec<InterfaceId>) {
        let is_offered = !uplinks.is_empty();
        let before = std::mem::replace(&mut *lock(&self.reserve), Reserve { uplinks, is_in_use: false });
        if is_offered || before.is_in_use {
            self.links.redial_all();
        }
    }

    pub fn is_on_reserve(&self) -> bool {
        lock(&self.reserve).is_in_use
    }

    pub(crate) fn set_peers_on_reserve(&self, peers: BTreeSet<PeerId>) {
        *lock(&self.peers_on_reserve) = peers;
    }

    /// Returns whether only an exhausted uplink, at either end, leads to a peer. Probes and flows must then not use it.
    pub(crate) fn has_only_reserve(&self, peer: PeerId) -> bool {
        let session = || self.engines.questions()?.session(peer)?.preferred().copied();
        (self.is_on_reserve() || lock(&self.peers_on_reserve).contains(&peer)) && session().is_none()
    }

    /// Connects to the endpoint of `peer` or a relay, for a channel. For an administrator it falls back to exhausted uplinks.
    pub(super) async fn connect_for_requests(
        &self,
        peer: PeerId,
        endpoint: &Endpoint,
    ) -> Result<Connection, RequestError> {
        let uplinks = lock(&self.reserve).uplinks.clone();
        if uplinks.is_empty() || peer.is_restricted() {
            return self.client.connect(endpoint).await;
        }
        let mut connected =
            timeout(HEAD_START, self.client.connect(endpoint)).await.unwrap_or(Err(RequestError::Timeout));
        for uplink in uplinks {
            if connected.is_err() {
                connected = Connection::once(self.net.connect_by(endpoint, uplink), endpoint).await;
                let mut reserve = lock(&self.reserve);
                if !reserve.uplinks.contains(&uplink) {
                    return Err(RequestError::Timeout);
                }
                reserve.is_in_use |= connected.is_ok();
            }
        }
        connected
    }
}
