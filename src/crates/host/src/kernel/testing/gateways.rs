//! The rulesets of typical gateways on an ordinary kernel. Each has the LAN 10.71.1.0/24 and one peer at 198.51.100.2.

use crate::kernel::{Capture, Cause, DeliverySupport, Intercept, PeerSocket, Ruleset, Selector, TcpEntry, Tunnel};
use arctic_core::{
    model::{Ports, Rng, ServiceId, UnixTime},
    routing::ServerAddress,
    wire::ip::{TCP, UDP},
};

/// Returns the rulesets that the snapshots show, with their names.
pub fn typical() -> [(&'static str, Ruleset); 5] {
    let one_route = source(&["10.71.2.0/24"]);
    let as_packets = Ruleset { tcp_as_packets: [service()].into(), ..one_route.clone() };

    let mut default_route = source(&["0.0.0.0/0"]);
    default_route.exceptions.defaults.insert((service(), 1));
    default_route.exceptions.list.push((Selector::to(parse("198.51.100.2/32")), Cause::PeerAddress));

    [
        ("source", holding(one_route.clone())),
        ("target", also_target(member())),
        ("fail_closed_route", failing_closed(one_route)),
        ("default_route", default_route),
        ("tcp_as_packets", as_packets),
    ]
}

/// Returns the source peer of one service, whose routes lead to `dests`.
pub fn source(dests: &[impl AsRef<str>]) -> Ruleset {
    let captures = (1..).zip(dests).map(|(route, dest)| Capture {
        service: service(),
        route: Some(route),
        source: None,
        dest: Some(parse(dest.as_ref())),
        ports: Ports::ANY,
        interface: None,
        mark: 1,
    });
    Ruleset {
        captures: captures.collect(),
        entry: TcpEntry::Forward,
        engine_answers: true,
        highest_mark: 1,
        ..member()
    }
}

/// Returns a server behind 1:1 NAT that has routes to the two addresses of another.
pub fn server() -> Ruleset {
    let addresses = [["10.71.1.1", "203.0.113.20"], ["2001:db8:2::20"; 2]];
    Ruleset {
        server_addresses: addresses.map(|[own, shown]| ServerAddress { own: parse(own), shown: parse(shown) }).into(),
        can_replay: true,
        ..also_target(source(&["198.51.100.2/32", "2001:db8:1::10/128"]))
    }
}

pub fn failing_closed(ruleset: Ruleset) -> Ruleset {
    Ruleset { guards: ruleset.captures.clone(), ..ruleset }
}

pub fn holding(ruleset: Ruleset) -> Ruleset {
    Ruleset { holds: ruleset.captures.clone(), ..ruleset }
}

pub fn also_target(ruleset: Ruleset) -> Ruleset {
    Ruleset { is_target: true, delivery: Some(DeliverySupport { can_log: true, can_rewrite: true }), ..ruleset }
}

fn member() -> Ruleset {
    let peer = |(protocol, port)| PeerSocket { ip: parse("198.51.100.2"), protocol, port };
    Ruleset {
        intercept: Intercept { v4: Some(parse("127.0.0.1:50123")), v6: Some(parse("[::1]:50124")) },
        peers: [(TCP, 8080), (TCP, 61_000), (UDP, 51_840)].map(peer).into(),
        own_networks: [parse("10.71.1.0/24")].into(),
        tunnel: Some(Tunnel { device: "arctic-tun0".into(), index: 1 }),
        has_labels: true,
        carries_tcp_packets: true,
        can_count: true,
        can_log: true,
        ..Ruleset::default()
    }
}

fn service() -> ServiceId {
    ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]))
}

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a valid sample")
}
