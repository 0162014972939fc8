//! Gives a kcp session a bridge, which carries its datagrams over TCP or through NAT, while it has no direct path.

use super::sessions::Kcp;
use crate::engine::lifecycle::Phase;
use arctic_core::{model::PeerId, wire::detour::DatagramPort};
use arctic_transport::noise::StaticKey;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::time::sleep;

/// How often the bridges are reviewed while any session has one or searches for a path.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);

/// The loopback address from which the agent carries datagrams to a peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bridge {
    pub address: SocketAddr,
    /// Whether the peer is reached only via a relay. The bridge is then its normal path, and no sign of blocked UDP.
    pub is_relayed: bool,
}

impl Kcp {
    pub(super) async fn keep_bridges(self: Arc<Self>) {
        let review = async {
            loop {
                for ((peer, key), needs_fallback) in self.unsettled().await {
                    self.update_bridge(peer, key, needs_fallback);
                }
                sleep(REVIEW_INTERVAL).await;
            }
        };
        self.context.lifecycle.run_until(Phase::Retired, review).await;
    }

    /// Waits until some sessions have a bridge or search for a path. Returns their peers, each with whether it needs a
    /// bridge. A session that only `auto` uses needs none once its streams have ended, because new flows take `tcp`.
    async fn unsettled(&self) -> BTreeMap<(PeerId, StaticKey), bool> {
        let found = self.shared.until(|state| {
            let (now, mut peers) = (self.shared.now(), BTreeMap::new());
            for connection in state.endpoint.outbound().filter(|connection| connection.is_unsettled()) {
                let is_used = connection.has_streams() || state.kcp_targets.contains(&connection.peer);
                *peers.entry((connection.peer, connection.key)).or_default() |=
                    is_used && connection.lacks_direct_path(now);
            }
            (!peers.is_empty()).then_some(peers)
        });
        found.await
    }

    fn update_bridge(&self, peer: PeerId, key: StaticKey, needs_fallback: bool) {
        let bridge = match self.traversal.datagrams_to(peer, DatagramPort::Kcp) {
            Some(address) => Some(Bridge { address, is_relayed: true }),
            None if needs_fallback => (self.traversal.fallback_for_datagrams(peer, DatagramPort::Kcp))
                .map(|address| Bridge { address, is_relayed: false }),
            None => None,
        };
        self.shared.run(|state| {
            match bridge {
                Some(bridge) => state.bridges.insert(peer, bridge),
                None => state.bridges.remove(&peer),
            };
            state.endpoint.set_bridge(key, bridge.map(|bridge| bridge.address));
        });
    }
}
