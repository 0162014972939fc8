//! Passes this host's uplinks to the kcp sessions, which bond them and measure them.

use super::sessions::Kcp;
use arctic_core::{
    model::{PeerId, Transport, UPLINKS_MAX, Uplink, UplinkPaths},
    routing::Forwarding,
};
use arctic_transport::noise::StaticKey;

/// The number of peers through which a host without services tests its uplinks.
const WITNESSES_MAX: usize = 2;

impl Kcp {
    /// Sets the uplinks, and returns whether another one is now preferred.
    pub fn set_uplinks(&self, uplinks: Vec<Uplink>) -> bool {
        let preferred =
            |uplinks: &[Uplink]| uplinks.iter().find(|uplink| uplink.is_preferred).map(|uplink| uplink.slot);
        let before = self.shared.lock().endpoint.uplinks().to_vec();
        let has_switched = preferred(&before) != preferred(&uplinks);
        if before != uplinks {
            if before.is_empty() {
                self.needs_sessions.notify_one();
            }
            self.shared.run(|state| state.endpoint.set_uplinks(self.shared.now(), self.traversal.ports.kcp, uplinks));
        }
        has_switched
    }

    pub fn uplink_paths(&self) -> [UplinkPaths; UPLINKS_MAX] {
        self.shared.lock().endpoint.measure_uplinks(self.shared.now())
    }

    /// Returns whether the preferred uplink of this host or of a peer is metered.
    pub fn prefers_metered(&self, peer: &StaticKey) -> bool {
        let state = self.shared.lock();
        let secured = state.endpoint.connection(peer).and_then(|connection| connection.secured());
        secured.is_some_and(|secured| secured.session.prefers_metered())
            || state.endpoint.uplinks().iter().any(|uplink| uplink.is_preferred && uplink.is_metered)
    }

    pub fn probe_uplinks(&self) {
        self.shared.run(|state| state.endpoint.probe_uplinks());
    }

    /// Returns the peers that need a session only because its paths show which of this host's uplinks work.
    pub(super) fn witnesses(&self, snapshot: &Forwarding) -> Vec<PeerId> {
        if self.shared.lock().endpoint.uplinks().is_empty() {
            return vec![];
        }
        if snapshot.services.is_empty() {
            let mut peers: Vec<_> = snapshot.peers.keys().copied().filter(|peer| *peer != self.local).collect();
            // A restricted member chooses its own id, and must not win this role with a low one.
            peers.sort_by_key(|peer| peer.is_restricted());
            peers.truncate(WITNESSES_MAX);
            return peers;
        }
        let by_tcp = snapshot.services.values().filter(|service| service.transport == Transport::Tcp);
        by_tcp.flat_map(|s| if s.source == self.local { s.targets().collect() } else { vec![s.source] }).collect()
    }
}
