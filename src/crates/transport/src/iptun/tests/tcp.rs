//! Tests of the gate with TCP that is carried as packets.

use super::*;
use crate::iptun::{
    flows::FLOW_IDLE,
    gate::{
        tables::{Inherited, Tables},
        tcp::{Origins, is_carried_as_packet},
    },
};
use arctic_core::wire::ip::TCP;

const CLIENT: &str = "10.1.0.2";
const SERVER: &str = "10.9.0.2";
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// A host whose proxy may have the client's connection.
struct Host {
    has_connection: bool,
}

impl Origins for Host {
    fn is_own_address(&mut self, _: IpAddr) -> bool {
        false
    }

    fn avoids_proxy(&mut self, _: SocketAddr, _: SocketAddr, _: bool) -> bool {
        false
    }

    fn is_proxied(&mut self, client: SocketAddr, server: SocketAddr) -> bool {
        self.has_connection && (client, server) == ((ip(CLIENT), 200).into(), (ip(SERVER), 22).into())
    }
}

fn segment(source: IpAddr, dest: IpAddr, ports: [u8; 2], flags: u8) -> Vec<u8> {
    let mut header = [0; 20];
    (header[1], header[3], header[12], header[13]) = (ports[0], ports[1], 5 << 4, flags);
    packet(TCP, source, dest, &header)
}

fn request(flags: u8) -> Vec<u8> {
    segment(ip(CLIENT), ip(SERVER), [200, 22], flags)
}

fn change(gate: &mut Gate, edit: impl FnOnce(&mut Forwarding)) {
    let mut forwarding = Forwarding::clone(gate.snapshot());
    edit(&mut forwarding);
    gate.follow(forwarding.into());
}

/// Returns three peers, of which only peer 1 has a service that carries TCP as packets.
fn three() -> Three {
    let mut three = Three::new(&[V4]);
    for gate in [&mut three.one, &mut three.two, &mut three.exit] {
        change(gate, |forwarding| {
            (forwarding.carries_tcp_packets, forwarding.tcp_as_packets) = (true, [service_of(1)].into())
        });
    }
    three
}

#[test]
fn only_a_segment_whose_route_asks_for_it_is_kept_from_the_proxy() {
    let (mut three, syn) = (three(), request(SYN));
    let header = Header::parse(&syn).unwrap();
    let is_packet = |gate: &mut Gate| {
        is_carried_as_packet(gate, &syn, &header, Mono::default(), &mut Host { has_connection: false })
    };
    assert!(is_packet(&mut three.one) && !is_packet(&mut three.two));
    three.there(&syn).unwrap();
    change(&mut three.one, |forwarding| {
        (forwarding.carries_tcp_packets, forwarding.tcp_as_packets) = (true, [service_of(2)].into())
    });
    assert!(!is_packet(&mut three.one));
}

#[test]
fn a_connection_that_the_proxy_has_stays_there() {
    for (flags, has_connection, expected) in [(ACK, true, false), (ACK, false, true), (SYN, true, true)] {
        let (Three { one: mut gate, now, .. }, packet) = (three(), request(flags));
        let (header, mut host) = (Header::parse(&packet).unwrap(), Host { has_connection });
        assert_eq!(is_carried_as_packet(&mut gate, &packet, &header, now, &mut host), expected);
    }
}

#[test]
fn the_server_of_an_idle_connection_gets_through_while_conntrack_knows_it() {
    let mut three = three();
    let (alias, server) = ends(&three.there(&request(SYN)).unwrap());
    let key = |client| FlowKey { client, server, protocol: TCP, numbers: Some((200, 22)) };
    let reply = segment(server, alias, [22, 200], ACK);
    for _ in 0..10 {
        three.now = three.now + FLOW_IDLE;
        Tables(&mut three.one).keep_open(&[Inherited::Local(key(ip(CLIENT)))], three.now);
        Tables(&mut three.exit).keep_open(&[Inherited::Remote(key(alias), None)], three.now);
    }
    assert_eq!(ends(&three.back(&reply).unwrap()), (server, ip(CLIENT)));
    three.now = three.now + 2 * FLOW_IDLE;
    assert!(three.back(&reply).is_err_and(|stop| refused(TunnelRefusal::NoFlow)(&stop)));
}

#[test]
fn an_open_connection_stays_with_its_target_while_that_responds() {
    for (flags, is_down, expected) in [(ACK, false, 3), (ACK, true, 2), (SYN, false, 2)] {
        let Three { one: mut gate, now, .. } = three();
        assert_eq!(gate.take_from_device(&mut request(SYN), now).unwrap().peer, id(3));
        change(&mut gate, |forwarding| {
            let tcp_as_packets = forwarding.tcp_as_packets.clone();
            *forwarding = snapshot(1, &[1, 2, 3], &[1], 2, &[V4]);
            (forwarding.carries_tcp_packets, forwarding.tcp_as_packets) = (true, tcp_as_packets);
            forwarding.services.values_mut().for_each(|service| service.other_targets = vec![id(3)]);
            forwarding.unreachable.extend(is_down.then(|| id(3)));
        });
        assert_eq!(gate.take_from_device(&mut request(flags), now).unwrap().peer, id(expected));
    }
}
