//! The addresses of the simulated link: hosts that move, a NAT, a firewall for UDP, and the agents' bridge over TCP.

use super::*;
use crate::kcp::{
    connection::NetworkPath,
    handshake::{INITIATION_BYTES, RESPONSE_BYTES},
};

/// How long the simulated NAT keeps a mapping without outgoing datagrams.
const NAT_TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::kcp) struct Network {
    /// The present address of each side. Datagrams to any other address are lost.
    pub addresses: [SocketAddr; 2],
    /// Whether the direct datagrams that each side sends are dropped.
    pub is_udp_blocked: [bool; 2],
    /// Whether direct datagrams are dropped unless they belong to a handshake.
    pub passes_only_handshakes: bool,
    /// The loopback address of the bridge on each side, if the source peer can get a bridge.
    pub bridge: Option<[SocketAddr; 2]>,
    pub is_bridge_down: bool,
    /// Whether the target peer receives direct datagrams only shortly after it has sent one.
    pub is_target_behind_nat: bool,
    target_sent_at: Option<Mono>,
    /// The bytes that were sent to addresses at which there is no peer.
    pub stray_bytes: usize,
}

impl Network {
    pub fn new() -> Self {
        Self {
            addresses: [address(0), address(1)],
            is_udp_blocked: [false; 2],
            passes_only_handshakes: false,
            bridge: None,
            is_bridge_down: false,
            is_target_behind_nat: false,
            target_sent_at: None,
            stray_bytes: 0,
        }
    }

    /// Returns the address from which a datagram arrives at the other side, or `None` if it does not get there.
    pub fn route(&mut self, now: Mono, side: usize, path: NetworkPath, bytes: usize) -> Option<SocketAddr> {
        if let Some(bridge) = self.bridge.filter(|bridge| bridge[side] == path.remote) {
            return (!self.is_bridge_down).then_some(bridge[1 - side]);
        }
        if path.remote != self.addresses[1 - side] {
            self.stray_bytes += bytes;
            return None;
        }
        if side == 1 {
            self.target_sent_at = Some(now);
        }
        let is_mapped = !self.is_target_behind_nat || self.target_sent_at.is_some_and(|at| now - at < NAT_TIMEOUT);
        let has_source = path.local.is_none_or(|local| local.ip() == self.addresses[side].ip());
        let is_filtered = self.passes_only_handshakes && ![INITIATION_BYTES, RESPONSE_BYTES].contains(&bytes);
        (is_mapped && has_source && !self.is_udp_blocked[side] && !is_filtered).then_some(self.addresses[side])
    }

    pub fn local_address(&self, datagram: &Datagram) -> SocketAddr {
        let ip = if datagram.from.ip().is_loopback() { datagram.from.ip() } else { self.addresses[datagram.to].ip() };
        SocketAddr::new(ip, address(datagram.to).port())
    }
}

impl World {
    /// Gives the source peer the bridge while it has no direct path, as the data plane does.
    pub(super) fn offer_bridge(&mut self, end: usize) {
        if let (0, Some([bridge, _])) = (end, self.network.bridge) {
            let is_needed = self.ends[0].outbound().any(|connection| connection.lacks_direct_path(self.now));
            self.ends[0].set_bridge(self.keys[1], is_needed.then_some(bridge));
        }
    }
}
