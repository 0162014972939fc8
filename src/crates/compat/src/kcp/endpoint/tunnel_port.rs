//! Marks the kcp datagrams that go to a peer's IP tunnel port, so that the peer can tell them from WireGuard packets.

use super::Endpoint;
use arctic_transport::noise::StaticKey;
use std::net::SocketAddr;

/// The fourth byte of a kcp datagram on the IP tunnel's port. The kernel uses it to tell kcp from WireGuard packets.
const TAG: u8 = 1;

/// Toggles the byte that marks a kcp datagram on the IP tunnel's port. A received datagram without the marker becomes
/// malformed and is rejected.
pub fn switch_tag(datagram: &mut [u8]) {
    if let Some(tag) = datagram.get_mut(3) {
        *tag ^= TAG;
    }
}

impl Endpoint {
    /// Sets the addresses of a peer's IP tunnel port. A peer can announce any address, including another peer's, so they
    /// count only for its own datagrams.
    pub fn set_tunnel_ports(&mut self, key: StaticKey, addresses: Vec<SocketAddr>) {
        self.tunnel_ports.insert(key, addresses);
    }

    pub(super) fn tag(&self, key: &StaticKey, to: SocketAddr, datagram: &mut [u8]) {
        if self.tunnel_ports.get(key).is_some_and(|addresses| addresses.contains(&to)) {
            switch_tag(datagram);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kcp::tests::{Link, World, address};

    #[test]
    fn only_a_peers_own_announcement_marks_its_datagrams() {
        for (is_own, tag) in [(true, TAG), (false, 0)] {
            let (mut world, mut datagram) = (World::new(Link::new(20), 1), vec![]);
            world.ends[0].set_tunnel_ports(if is_own { world.keys[1] } else { [9; 32] }, vec![address(1)]);
            world.connect();
            world.ends[0].poll_transmit(world.now, &mut datagram).unwrap();
            assert_eq!(datagram[3], tag);
        }
    }
}
