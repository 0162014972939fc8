//! Finds the flow and the class of an IP packet.

use crate::session::Treatment;
use arctic_core::{
    model::{Destination, ServiceId, TrafficClass},
    routing::Forwarding,
};
use arctic_transport::iptun::packet::{Header, Role, tos_of};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns a packet's flow ID, its class, and whether it avoids metered uplinks. The packet must have the client's real address.
/// Non-first fragments have no ports, so they form a separate flow.
pub(crate) fn treatment_of(
    forwarding: &Forwarding,
    service: ServiceId,
    to_target: bool,
    packet: &[u8],
    header: &Header,
) -> Treatment {
    let avoids_metered = forwarding.avoids_metered(service);
    let (from, to) = match header.role(packet) {
        Ok(Some(Role::Data { from, to })) => (Some(from), Some(to)),
        _ => (None, None),
    };
    let Header { source, dest, protocol, .. } = *header;
    let mut hasher = DefaultHasher::new();
    (source, dest, protocol, from.zip(to).unwrap_or_default()).hash(&mut hasher);
    let (client, ip, port) = if to_target { (source, dest, to) } else { (dest, source, from) };
    let given = forwarding.classes.of_flow(service, client, Destination { ip, protocol, port });
    let dscp = tos_of(packet) >> 2;
    Treatment { flow: hasher.finish() >> 32, avoids_metered, class: given.unwrap_or(TrafficClass::of_dscp(dscp)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{
        model::{PeerId, Rng, Route, Service, ServiceBody, ServiceOptions, TrafficClass::*, UnixTime},
        routing::ClassTable,
    };

    /// Returns a UDP packet with the mark EF. Each end is the last byte of its address, and its port.
    fn expedited(from: (u8, u8), to: (u8, u8)) -> Vec<u8> {
        let ip = [0x45, 46 << 2, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0, 10, 0, 0, from.0, 10, 0, 0, to.0];
        [&ip[..], &[0, from.1, 0, to.1, 0, 8, 0, 0]].concat()
    }

    #[test]
    fn the_class_of_a_route_wins_over_dscp_in_both_directions() {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (peer, id) = (PeerId::mint(now, &mut rng), ServiceId::mint(now, &mut rng));
        let (dest_cidr, ports) = ("10.0.0.2/32".parse().ok(), "udp/69".parse().unwrap());
        let route = Route { id: 1, source_cidr: None, dest_cidr, ports, priority: 100, version: 1, created_at: now };
        let body = ServiceBody { routes: vec![route], ..ServiceBody::plain("s", peer, peer, now) };
        let classes = ServiceOptions { routes: [(1, Background)].into(), ..Default::default() };
        let mut forwarding = Forwarding::default();
        forwarding.classes = ClassTable::new([&Service { id, version: 1, body }], [(id, classes)].into());
        let class = |to_target, packet: Vec<u8>| {
            treatment_of(&forwarding, id, to_target, &packet, &Header::parse(&packet).unwrap()).class
        };
        assert_eq!(class(true, expedited((1, 200), (2, 69))), Background);
        assert_eq!(class(false, expedited((2, 69), (1, 200))), Background);
        assert_eq!(class(true, expedited((1, 69), (2, 200))), Realtime);
        let v6 = [&[0x6b, 0x80, 0, 0, 0, 8, 17, 64][..], &[0xfd; 32], &[0, 1, 0, 2, 0, 8, 0, 0]].concat();
        assert_eq!(class(true, v6), Realtime);
    }
}
