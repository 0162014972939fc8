//! Finds the services whose TCP connections a transport carries between this host and a peer.

use arctic_core::{
    model::{PeerId, ServiceId, Transport},
    routing::Forwarding,
};

/// Returns each service between `own` and `peer`, in either direction, with its transport. That is `auto` only if `auto`
/// has a choice. Services that carry TCP as packets use no transport, and are left out.
pub(super) fn between(forwarding: &Forwarding, own: PeerId, peer: PeerId) -> Vec<(ServiceId, Transport)> {
    let shared = forwarding.services.iter().filter(|(id, service)| {
        let leads = |source, target| service.source == source && service.targets().any(|other| other == target);
        (leads(own, peer) || leads(peer, own)) && !forwarding.tcp_as_packets.contains(id)
    });
    shared.map(|(id, service)| (*id, service.transport)).collect()
}
