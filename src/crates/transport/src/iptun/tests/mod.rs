//! Tests that connect the gates of several peers to each other, without a kernel.

mod aliases;
mod costs;
mod kept;
mod parser;
mod policy;
mod tcp;

use super::{
    aliases::is_alias,
    flows::{Flow, FlowKey, Flows, MAX_FLOWS},
    gate::{Gate, Stop, TunnelRefusal},
    packet::{End, Header, too_big},
};
use arctic_core::{
    model::{
        DataPorts, Endpoint, Mono, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, Transport, UnixTime,
    },
    routing::{ForwardedService, Forwarding, PeerPath},
    wire::ip::{ICMP, ICMP_V6, UDP},
};
use arctic_testing::packets::{checksums_hold, ip, ones, packet, transport_sum, udp};
use proptest::prelude::*;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

const GRE: u8 = 47;

fn id(n: u8) -> PeerId {
    PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([n; 32]))
}

fn key(n: u8) -> SigningKey {
    SigningKey::from_seed([n; 32])
}

fn path(n: u8) -> PeerPath {
    PeerPath {
        public_key: key(n).public(),
        x25519_key: key(n).x25519_public(),
        endpoints: vec![Endpoint::new(&format!("192.0.2.{n}"), 8080).unwrap()],
        data_ports: DataPorts::default(),
    }
}

/// Builds the services and routes as test peer `local` sees them. All `peers` know each other, and each of `sources`
/// has a service to `target`.
fn snapshot(
    local: u8,
    peers: &[u8],
    sources: &[u8],
    target: u8,
    routes: &[(Option<&str>, Option<&str>)],
) -> Forwarding {
    let now = UnixTime::from_ms(1);
    let net = |text: &Option<&str>| text.map(|t| t.parse().unwrap());
    let (mut services, mut own) = (BTreeMap::new(), vec![]);
    for source in sources {
        let made = (1..).zip(routes).map(|(id, (source, dest))| Route {
            id,
            source_cidr: net(source),
            dest_cidr: net(dest),
            priority: 100,
            version: 1,
            created_at: now,
            ports: Default::default(),
        });
        let body = ServiceBody { routes: made.collect(), ..ServiceBody::plain("s", id(*source), id(target), now) };
        let service = Service { id: service_of(*source), version: 1, body };
        let forwarded = ForwardedService {
            source: id(*source),
            target: id(target),
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            avoids_metered: false,
            limit_mbps: 0,
            mark: Some(1),
            routes: routes.iter().map(|(s, d)| (net(s), net(d))).collect(),
            whole_interface: false,
            port_routes: Vec::new(),
        };
        services.insert(service.id, forwarded);
        if *source == local {
            own.push(service);
        }
    }
    let others = peers.iter().filter(|n| **n != local).map(|n| (id(*n), path(*n))).collect();
    Forwarding::new(1, others, services, &own)
}

fn service_of(source: u8) -> ServiceId {
    ServiceId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([source; 32]))
}

fn gate(local: u8, forwarding: Forwarding) -> Gate {
    let forbids = |dest: SocketAddr| dest.ip() == ip("10.9.0.1") && dest.port() == 51840;
    let mut gate = Gate::new(id(local), Box::new(forbids));
    gate.follow(Arc::new(forwarding));
    gate
}

/// The IP tunnel's packet filters on three test peers: source peers 1 and 2, and target peer 3.
struct Three {
    one: Gate,
    two: Gate,
    exit: Gate,
    now: Mono,
}

impl Three {
    fn new(routes: &[(Option<&str>, Option<&str>)]) -> Self {
        let of = |local| gate(local, snapshot(local, &[1, 2, 3], &[1, 2], 3, routes));
        Self { one: of(1), two: of(2), exit: of(3), now: Mono::default() }
    }

    /// Sends a client's packet from peer 1, and returns the packet that the target peer writes to its TUN device.
    fn there(&mut self, packet: &[u8]) -> Result<Vec<u8>, Stop> {
        let mut packet = packet.to_vec();
        self.one.take_from_device(&mut packet, self.now)?;
        let passed = self.exit.take_from_peer(id(1), &mut packet, self.now)?;
        assert!(passed.to_target);
        Ok(packet)
    }

    /// Sends a reply from the target peer's TUN device, and returns the packet that peer 1 writes to its TUN device.
    fn back(&mut self, packet: &[u8]) -> Result<Vec<u8>, Stop> {
        let mut packet = packet.to_vec();
        let passed = self.exit.take_from_device(&mut packet, self.now)?;
        assert_eq!((passed.peer, passed.to_target), (id(1), false));
        self.one.take_from_peer(id(3), &mut packet, self.now)?;
        Ok(packet)
    }
}

fn refused(reason: TunnelRefusal) -> impl Fn(&Stop) -> bool {
    move |stop| matches!(stop, Stop::Refused { reason: found, .. } if *found == reason)
}

fn ends(packet: &[u8]) -> (IpAddr, IpAddr) {
    let header = Header::parse(packet).unwrap();
    (header.source, header.dest)
}

/// Builds a server's UDP reply to `packet` by swapping its addresses and ports.
fn answer(packet: &[u8], text: &[u8]) -> Vec<u8> {
    let (source, dest) = ends(packet);
    let at = Header::parse(packet).unwrap().transport;
    let port = |i: usize| u16::from_be_bytes([packet[at + i], packet[at + i + 1]]);
    udp(&dest.to_string(), &source.to_string(), port(2), port(0), text)
}

const V4: (Option<&str>, Option<&str>) = (Some("10.1.0.0/16"), Some("10.9.0.0/16"));
const V6: (Option<&str>, Option<&str>) = (None, Some("fd09::/16"));

#[test]
fn a_request_gets_an_alias_and_its_reply_gets_the_client_address_back() {
    for (client, server) in [("10.1.0.2", "10.9.0.2"), ("fd01::2", "fd09::2")] {
        let mut three = Three::new(&[V4, V6]);
        let there = three.there(&udp(client, server, 5000, 53, b"question")).unwrap();
        let (alias, dest) = ends(&there);
        assert!(is_alias(alias) && dest == ip(server), "{alias} {dest}");
        assert!(checksums_hold(&there));
        assert_eq!(there[there.len() - 8..], *b"question");
        let back = three.back(&answer(&there, b"answer")).unwrap();
        assert_eq!(back, udp(server, client, 53, 5000, b"answer"));
    }
}

#[test]
fn clients_with_the_same_address_on_two_peers_are_kept_apart() {
    let mut three = Three::new(&[V4]);
    let sent = udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x");
    let (mut first, mut second) = (sent.clone(), sent.clone());
    three.exit.take_from_peer(id(1), &mut first, three.now).unwrap();
    three.exit.take_from_peer(id(2), &mut second, three.now).unwrap();
    assert_ne!(ends(&first), ends(&second));
    for (n, there) in [(1, first), (2, second)] {
        let mut back = answer(&there, b"y");
        assert_eq!(three.exit.take_from_device(&mut back, three.now).unwrap().peer, id(n));
        assert_eq!(ends(&back).1, ip("10.1.0.2"));
    }
    // Peer 2 does not know peer 1's flow.
    let mut stray = answer(&sent, b"y");
    assert!(three.two.take_from_peer(id(3), &mut stray, three.now).is_err());
}

#[test]
fn the_target_peer_accepts_only_packets_that_match_the_senders_routes() {
    use TunnelRefusal::*;
    let sent = |source: &str, dest: &str, port| udp(source, dest, 5000, port, b"x");
    let cases = [
        (1, sent("10.2.0.2", "10.9.0.2", 53), OutsideRoutes),
        (1, sent("10.1.0.2", "10.8.0.2", 53), OutsideRoutes),
        (1, sent("10.1.0.2", "127.0.0.1", 53), ForbiddenDestination),
        (1, sent("10.1.0.2", "224.0.0.5", 53), ForbiddenDestination),
        (1, sent("10.1.0.2", "169.254.169.254", 80), ForbiddenDestination),
        (1, sent("10.1.0.2", "10.9.0.1", 51840), ForbiddenDestination),
        (1, sent("127.0.0.1", "10.9.0.2", 53), ForbiddenSource),
        (1, sent("0.0.0.0", "10.9.0.2", 53), ForbiddenSource),
        (1, sent("251.97.0.1", "10.9.0.2", 53), ForbiddenSource),
        (3, sent("10.1.0.2", "10.9.0.2", 53), UnknownService),
        (1, packet(6, ip("10.1.0.2"), ip("10.9.0.2"), &[0; 20]), Tcp),
        (1, vec![], Malformed),
        (1, vec![0x45; 12], Malformed),
        (1, vec![0; 64], Malformed),
    ];
    for (n, (from, mut packet, reason)) in cases.into_iter().enumerate() {
        let mut exit = gate(3, snapshot(3, &[1, 2, 3], &[1], 3, &[V4]));
        let stop = exit.take_from_peer(id(from), &mut packet, Mono::default()).unwrap_err();
        assert!(refused(reason)(&stop), "case {n}: {stop:?}");
    }
}

#[test]
fn a_default_route_does_not_reach_the_clients_of_another_peer() {
    let mut three = Three::new(&[(None, Some("0.0.0.0/0"))]);
    let there = three.there(&udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x")).unwrap();
    let alias = ends(&there).0.to_string();
    let mut attack = udp("10.1.0.3", &alias, 53, 5000, b"x");
    let stop = three.exit.take_from_peer(id(2), &mut attack, three.now).unwrap_err();
    assert!(refused(TunnelRefusal::ForbiddenDestination)(&stop), "{stop:?}");
}

#[test]
fn only_replies_to_known_flows_pass() {
    let mut three = Three::new(&[V4]);
    let there = three.there(&udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x")).unwrap();
    let alias = ends(&there).0.to_string();
    for stray in [udp("10.9.0.2", &alias, 54, 5000, b"x"), udp("10.9.0.3", &alias, 53, 5000, b"x")] {
        let stop = three.exit.take_from_device(&mut stray.clone(), three.now).unwrap_err();
        assert!(refused(TunnelRefusal::NoFlow)(&stop), "{stop:?}");
    }
    // The source peer drops a forged reply too, because the target peer has no service to it.
    let mut made_up = udp("10.9.0.3", "10.1.0.2", 53, 5000, b"x");
    let stop = three.one.take_from_peer(id(3), &mut made_up, three.now).unwrap_err();
    assert!(refused(TunnelRefusal::UnknownService)(&stop), "{stop:?}");
}

#[test]
fn ping_and_protocols_without_ports_pass() {
    let mut three = Three::new(&[V4, V6]);
    for (client, server, protocol, request, reply) in
        [("10.1.0.2", "10.9.0.2", ICMP, 8, 0), ("fd01::2", "fd09::2", ICMP_V6, 128, 129)]
    {
        let echo = |kind: u8, s: IpAddr, d: IpAddr| packet(protocol, s, d, &[kind, 0, 0, 0, 0x12, 0x34, 0, 1, 9, 9]);
        let there = three.there(&echo(request, ip(client), ip(server))).unwrap();
        assert!(checksums_hold(&there));
        let alias = ends(&there).0;
        let back = three.back(&echo(reply, ip(server), alias)).unwrap();
        assert_eq!(back, echo(reply, ip(server), ip(client)));
        let other = [reply, 0, 0, 0, 0x12, 0x35, 0, 1];
        assert!(three.back(&packet(protocol, ip(server), alias, &other)).is_err(), "the reply belongs to another ping");
    }
    let there = three.there(&packet(GRE, ip("10.1.0.2"), ip("10.9.0.2"), b"anything")).unwrap();
    let back = three.back(&packet(GRE, ip("10.9.0.2"), ends(&there).0, b"something")).unwrap();
    assert_eq!(back, packet(GRE, ip("10.9.0.2"), ip("10.1.0.2"), b"something"));
}

#[test]
fn an_icmp_error_reaches_the_client_and_quotes_the_original_packet() {
    for (client, server, router) in [("10.1.0.2", "10.9.0.2", "10.9.9.1"), ("fd01::2", "fd09::2", "fd0a::1")] {
        let mut three = Three::new(&[V4, V6]);
        let sent = udp(client, server, 5000, 53, b"question");
        let there = three.there(&sent).unwrap();
        let (protocol, kind) = if ip(client).is_ipv4() { (ICMP, 3) } else { (ICMP_V6, 1) };
        let error = |to: IpAddr, about: &[u8]| {
            packet(protocol, ip(router), to, &[&[kind, 3, 0, 0, 0, 0, 0, 0], about].concat())
        };
        let back = three.back(&error(ends(&there).0, &there)).unwrap();
        assert_eq!(back, error(ip(client), &sent));
        let other = three.back(&error(ends(&there).0, &udp(server, client, 1, 2, b"")));
        assert!(other.is_err(), "the error quotes a packet that was never sent");
    }
}

#[test]
fn a_clients_icmp_error_reaches_the_server_and_quotes_the_original_reply() {
    for (client, server) in [("10.1.0.2", "10.9.0.2"), ("fd01::2", "fd09::2")] {
        let mut three = Three::new(&[V4, V6]);
        let there = three.there(&udp(client, server, 5000, 53, b"question")).unwrap();
        let reply = answer(&there, b"answer");
        let back = three.back(&reply).unwrap();
        let (protocol, kind) = if ip(client).is_ipv4() { (ICMP, 3) } else { (ICMP_V6, 1) };
        let error = |from: IpAddr, about: &[u8]| {
            packet(protocol, from, ip(server), &[&[kind, 3, 0, 0, 0, 0, 0, 0], about].concat())
        };
        let there = three.there(&error(ip(client), &back)).unwrap();
        assert_eq!(there, error(ends(&reply).1, &reply));
    }
}

/// Returns the fragment of an IPv4 packet that has the given bytes of its payload.
fn part(whole: &[u8], from: usize, to: usize, last: bool) -> Vec<u8> {
    let mut p = whole[..20].to_vec();
    p.extend(&whole[20 + from..20 + to]);
    p[2..4].copy_from_slice(&((20 + to - from) as u16).to_be_bytes());
    p[6..8].copy_from_slice(&((from / 8) as u16 | if last { 0 } else { 0x2000 }).to_be_bytes());
    p[10..12].fill(0);
    let sum = !ones(&p[..20], 0);
    p[10..12].copy_from_slice(&sum.to_be_bytes());
    p
}

#[test]
fn later_fragments_are_translated_like_the_first() {
    let mut three = Three::new(&[V4]);
    let whole = udp("10.1.0.2", "10.9.0.2", 5000, 53, &[7; 64]);
    let first = three.there(&part(&whole, 0, 40, false)).unwrap();
    let later = three.there(&part(&whole, 40, 72, true)).unwrap();
    assert_eq!(ends(&first), ends(&later));
    // The reassembled datagram has a valid checksum.
    let mut together = first.clone();
    together.extend(&later[20..]);
    assert_eq!(transport_sum(&together), 0xffff);
    let reply = answer(&first, &[8; 64]);
    assert_eq!(three.back(&part(&reply, 0, 40, false)).unwrap()[20..], answer(&whole, &[8; 64])[20..60]);
    three.back(&part(&reply, 40, 72, true)).unwrap();
    let stray = part(&udp("10.9.0.3", &ends(&first).0.to_string(), 1, 2, &[0; 64]), 40, 72, true);
    assert!(three.back(&stray).is_err());
}

#[test]
fn rejects_source_routed_packets() {
    let mut options = udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x");
    options[0] = 0x47;
    options.splice(20..20, [131, 7, 4, 10, 9, 0, 9, 0]);
    let len = options.len() as u16;
    options[2..4].copy_from_slice(&len.to_be_bytes());
    assert!(Header::parse(&options).is_err());
    let mut routed = packet(43, ip("fd01::2"), ip("fd09::2"), &[UDP, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0, 2, 0, 8, 0, 0]);
    assert!(Header::parse(&routed).is_err());
    routed[43] = 0;
    assert_eq!(Header::parse(&routed).unwrap().protocol, UDP, "no segments are left");
}

#[test]
fn flow_tables_are_bounded_and_evict_idle_entries_first() {
    let (mut flows, now) = (Flows::default(), Mono::default());
    let flow = Flow { peer: id(1), service: service_of(1), client: ip("10.1.0.2"), snapshot: 1 };
    let key = |n: u32| FlowKey {
        client: ip("10.1.0.2"),
        server: IpAddr::from((n + 1).to_be_bytes()),
        protocol: UDP,
        numbers: Some((1, 2)),
    };
    for n in 0..3 * MAX_FLOWS as u32 {
        flows.insert(key(n), flow, now);
        assert_eq!(flows.get(&key(0), now), Some(flow), "an active flow was evicted at {n}");
    }
    assert!(flows.len() <= MAX_FLOWS);
    assert_eq!(flows.get(&key(1), now), None);
    assert_eq!(flows.get(&key(0), now + Duration::from_secs(4000)), None);
}

#[test]
fn removing_a_peer_removes_its_flows() {
    let mut three = Three::new(&[V4]);
    let there = three.there(&udp("10.1.0.2", "10.9.0.2", 5000, 53, b"x")).unwrap();
    three.exit.follow(Arc::new(snapshot(3, &[2, 3], &[2], 3, &[V4])));
    let mut back = answer(&there, b"y");
    assert!(three.exit.take_from_device(&mut back, three.now).is_err());
}

proptest! {
    #[test]
    fn rewriting_addresses_keeps_all_checksums_valid(seed in any::<[u8; 32]>(), len in 0usize..200, v4 in any::<bool>()) {
        let mut rng = Rng::from_seed(seed);
        let mut address = || if v4 { IpAddr::from(rng.bytes::<4>()) } else { IpAddr::from(rng.bytes::<16>()) };
        let (source, dest, other) = (address(), address(), address());
        let text = vec![rng.bytes::<1>()[0]; len];
        let mut sent = udp(&source.to_string(), &dest.to_string(), 1, 2, &text);
        for end in [End::Source, End::Dest] {
            Header::parse(&sent).unwrap().set_address(&mut sent, end, other);
            prop_assert!(checksums_hold(&sent));
        }
        prop_assert_eq!(ends(&sent), (other, other));
    }

    #[test]
    fn arbitrary_packets_do_not_panic_the_gate(bytes in proptest::collection::vec(any::<u8>(), 0..120), v6 in any::<bool>()) {
        let mut three = Three::new(&[(None, Some("0.0.0.0/0")), (None, Some("::/0"))]);
        let mut bytes = bytes;
        if let Some(first) = bytes.first_mut() {
            *first = if v6 { 0x60 } else { 0x45 + (*first & 1) };
        }
        let _ = three.exit.take_from_peer(id(1), &mut bytes.clone(), three.now);
        let _ = three.one.take_from_device(&mut bytes, three.now);
    }
}

#[test]
fn an_oversized_packet_gets_an_icmp_packet_too_big_error() {
    for (client, server) in [("10.1.0.2", "10.9.0.2"), ("fd01::2", "fd09::2")] {
        let sent = udp(client, server, 5000, 53, &[1; 1380]);
        let header = Header::parse(&sent).unwrap();
        let error = too_big(&sent, &header, 1300).unwrap();
        assert!(checksums_hold(&error));
        assert_eq!(ends(&error), (ip(server), ip(client)));
        let (at, quote, mtu) = if ip(client).is_ipv4() { (20, 28, 26) } else { (40, 48, 46) };
        assert_eq!(error[at..at + 2], if at == 20 { [3, 4] } else { [2, 0] });
        assert_eq!(error[mtu..mtu + 2], 1300u16.to_be_bytes());
        assert!(sent.starts_with(&error[quote..]));
        assert!(
            too_big(&error, &Header::parse(&error).unwrap(), 1300).is_none(),
            "an ICMP error must not cause another error"
        );
    }
}

#[test]
fn a_flow_moves_when_its_service_gets_another_target_peer() {
    let routes = [(None, Some("10.2.0.0/16"))];
    let mut source = gate(1, snapshot(1, &[1, 2, 3], &[1], 3, &routes));
    let sent_to = |gate: &mut Gate| {
        let mut packet = udp("10.1.0.2", "10.2.0.1", 1000, 53, b"who");
        gate.take_from_device(&mut packet, Mono::default()).unwrap().peer
    };
    assert_eq!(sent_to(&mut source), id(3));
    source.follow(Arc::new(snapshot(1, &[1, 2, 3], &[1], 2, &routes)));
    assert_eq!(sent_to(&mut source), id(2));
}

#[test]
fn the_cached_verdict_applies_only_if_just_the_payload_differs() {
    let mut three = Three::new(&[(Some("10.1.0.0/16"), Some("10.9.0.0/16"))]);
    let ask = |port, data: &[u8]| udp("10.1.0.2", "10.9.0.1", 5000, port, data);
    let alias = Header::parse(&three.there(&ask(53, b"one")).unwrap()).unwrap().source;
    assert_eq!(three.there(&ask(53, b"another")), Ok(udp(&alias.to_string(), "10.9.0.1", 5000, 53, b"another")));
    assert!(three.there(&ask(51840, b"one")).is_err(), "the destination is a port of the agent");
    three.there(&ask(53, b"one")).unwrap();
    assert!(three.exit.take_from_peer(id(4), &mut ask(53, b"one"), three.now).is_err(), "the peer has no service");
    three.there(&ask(53, b"one")).unwrap();
    three.exit.follow(Arc::new(snapshot(3, &[1, 2, 3], &[2], 3, &[])));
    assert!(three.there(&ask(53, b"one")).is_err(), "the service was removed");
}
