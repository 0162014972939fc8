//! Tests of the source address with which a gateway delivers the datagrams of other sites.

use super::*;
use crate::iptun::{
    flows::FLOW_PAUSE,
    gate::tables::{Inherited, Tables},
};
use arctic_core::{
    model::Policy,
    routing::{CompiledRoute, Owner, SiteMap},
};

const CLIENT: &str = "10.1.0.2";
const SERVER: &str = "10.9.0.2";

/// Peer 3 offers 10.9.0.0/16. It accepts 10.0.0.0/8 from the pair of peers 1 and 2, and 10.4.0.0/16 from peer 4, to which
/// an operator also routes two networks.
fn site(keeps: bool) -> Forwarding {
    let incoming = snapshot(3, &[1, 2, 3, 4], &[1, 2, 4], 3, &[(None, Some("0.0.0.0/0")), V6]);
    let (mut services, mut routes) = (incoming.services, vec![]);
    let outgoing = [
        ("10.0.0.0/8", 1, true),
        ("fd01::/16", 1, true),
        ("10.4.0.0/16", 4, true),
        ("10.5.0.0/16", 4, false),
        ("172.16.0.0/16", 4, false),
    ];
    for (n, (network, target, automatic)) in (10..).zip(outgoing) {
        let one = snapshot(3, &[], &[3], target, &[(None, Some(network))]);
        let other_targets = if target == 1 { vec![id(2)] } else { vec![] };
        services.insert(service_of(n), ForwardedService { other_targets, ..one.services[&service_of(3)].clone() });
        routes.push(CompiledRoute { service: service_of(n), automatic, ..one.routes()[0].clone() });
    }
    let (mut forwarding, mut sites) = (Forwarding::with_routes(routes), SiteMap::default());
    (forwarding.services, forwarding.peers) = (services, incoming.peers);
    let offered = ["10.9.0.0/16", "fd09::/16"].map(|network| network.parse().unwrap());
    offered.iter().for_each(|network| sites.insert(*network, Owner::ThisHost));
    sites.keep_addresses_in(if keeps { offered.into() } else { vec![] });
    forwarding.set_sites(sites);
    forwarding
}

fn request() -> Vec<u8> {
    udp(CLIENT, SERVER, 5000, 5000, &[7; 64])
}

fn is_kept(gate: &mut Gate, from: u8, packet: &[u8], now: Mono) -> bool {
    let mut delivered = packet.to_vec();
    gate.take_from_peer(id(from), &mut delivered, now).unwrap();
    delivered == packet
}

#[test]
fn an_address_is_kept_only_if_an_accepted_offer_leads_back_to_the_sender() {
    let mut gate = gate(3, site(true));
    for (from, client, server, expected) in [
        (1, CLIENT, SERVER, true),
        (2, CLIENT, SERVER, true),
        (4, CLIENT, SERVER, false),
        (1, "fd01::2", "fd09::2", true),
        (4, "10.4.0.2", SERVER, true),
        (1, "10.4.0.2", SERVER, false),
        (1, "10.5.0.2", SERVER, false),
        (4, "10.5.0.2", SERVER, false),
        (4, "172.16.0.2", SERVER, false),
        (1, "10.9.0.7", SERVER, false),
        (1, CLIENT, "192.0.2.9", false),
    ] {
        let kept = is_kept(&mut gate, from, &udp(client, server, 5000, 53, b"x"), Mono::default());
        assert_eq!(kept, expected, "{client} to {server} from peer {from}");
    }
}

#[test]
fn replies_and_their_fragments_return_to_the_gateway_that_asked_while_it_is_up() {
    let (mut gate, now, mut reply) = (gate(3, site(true)), Mono::default(), answer(&request(), &[7; 64]));
    for from in [1, 2] {
        assert!(is_kept(&mut gate, from, &request(), now));
        for mut packet in [reply.clone(), part(&reply, 0, 40, false), part(&reply, 40, 72, true)] {
            let passed = gate.take_from_device(&mut packet, now).unwrap();
            assert_eq!((passed.peer, passed.service, passed.to_target), (id(from), service_of(from), false));
        }
    }
    let mut failed = site(true);
    failed.unreachable.insert(id(2));
    gate.follow(failed.into());
    assert_eq!(gate.take_from_device(&mut reply, now).unwrap().peer, id(1));
}

#[test]
fn a_call_keeps_its_source_address_when_the_callee_begins_to_send() {
    for keeps in [false, true] {
        let (mut gate, mut now) = (gate(3, site(keeps)), Mono::default());
        for _ in 0..100 {
            assert_eq!(is_kept(&mut gate, 1, &request(), now), keeps);
            gate.take_from_device(&mut answer(&request(), b"y"), now).unwrap();
            now = now + FLOW_PAUSE / 2;
        }
        assert!(is_kept(&mut gate, 1, &request(), now + FLOW_PAUSE), "after a pause, it is a reply");
    }
}

#[test]
fn a_changed_setting_applies_to_new_flows_and_each_fragment_follows_its_first() {
    for before in [false, true] {
        let (mut gate, now) = (gate(3, site(before)), Mono::default());
        assert_eq!(is_kept(&mut gate, 1, &request(), now), before);
        gate.follow(site(!before).into());
        for (port, expected) in [(5000u16, before), (5001, !before)] {
            let mut whole = udp(CLIENT, SERVER, port, 5000, &[7; 64]);
            whole[4..6].copy_from_slice(&port.to_be_bytes());
            assert_eq!(gate.take_from_peer(id(1), &mut part(&whole, 40, 72, true), now), Err(Stop::Ignored));
            assert_eq!(is_kept(&mut gate, 1, &part(&whole, 0, 40, false), now), expected);
            let later = gate.poll_fragment().unwrap();
            assert_eq!(is_kept(&mut gate, 1, &later, now), expected);
        }
        assert_eq!(is_kept(&mut gate, 1, &request(), now + FLOW_PAUSE), !before);
    }
}

#[test]
fn a_server_cannot_keep_a_flow_open_that_the_policy_has_ended() {
    let (mut gate, mut now, mut closed) = (gate(3, site(true)), Mono::default(), site(true));
    assert!(is_kept(&mut gate, 1, &request(), now));
    closed.policy = Some(Policy::default().into());
    gate.follow(closed.into());
    let is_denied = refused(TunnelRefusal::Policy);
    for _ in 0..5 {
        now = now + FLOW_PAUSE / 2;
        assert!(is_denied(&gate.take_from_device(&mut answer(&request(), b"y"), now).unwrap_err()));
    }
    assert!(is_denied(&gate.take_from_peer(id(1), &mut request(), now).unwrap_err()));
}

#[test]
fn the_policy_ends_an_inherited_flow_only_if_the_other_site_began_it() {
    for (client, server) in [(CLIENT, SERVER), (SERVER, CLIENT)] {
        let mut closed = site(true);
        closed.policy = Some(Policy::default().into());
        let (mut gate, now) = (gate(3, closed), Mono::default());
        let key = FlowKey { client: ip(client), server: ip(server), protocol: UDP, numbers: Some((5000, 5000)) };
        Tables(&mut gate).inherit(&[], vec![Inherited::Remote(key, None), Inherited::Local(key)], 0, now);
        Tables(&mut gate).resume(now);
        assert_eq!(gate.take_from_device(&mut answer(&request(), b"y"), now).is_err(), client == CLIENT);
        assert_eq!(gate.take_from_peer(id(1), &mut request(), now).is_err(), client == CLIENT);
    }
}

#[test]
fn an_icmp_error_needs_a_flow_and_never_brings_in_a_foreign_address() {
    let (mut gate, now, reply) = (gate(3, site(true)), Mono::default(), answer(&request(), b"y"));
    let mut error = too_big(&reply, &Header::parse(&reply).unwrap(), 1280).unwrap();
    assert!(gate.take_from_peer(id(1), &mut error, now).is_err());
    assert!(is_kept(&mut gate, 1, &request(), now) && is_kept(&mut gate, 1, &error, now));
    Header::parse(&error).unwrap().set_address(&mut error, End::Source, ip("10.4.0.2"));
    gate.take_from_peer(id(1), &mut error, now).unwrap();
    assert!(ends(&error).0 == ip(CLIENT) && checksums_hold(&error));
}
