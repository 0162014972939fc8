//! Tests how the data plane treats DNS queries and UDP in a transparent service, which ports must be open between
//! sites, and that an operator's rules can match a service's fwmark.

use std::cell::Cell;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use netns_tests::agent::Cli;
use netns_tests::cluster::{Cluster, serve_through_tokyo};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::dns::{self, NameServer};
use netns_tests::interfaces::{self, PRODUCT, wait};
use netns_tests::lab::{Host, Lab};
use netns_tests::probe::Feature;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{
    API_PORT, CLIENT, CLIENT_V6, LONDON_WAN, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_NET,
    SERVER_NET_V6, SERVER_V6, TOKYO_LAN, TwoSites, at,
};
use netns_tests::vendor::Grant;
use netns_tests::world::{ATTEMPT, DEADLINE, DNS, MIRROR_PORT, SHORT};

const TOKYO_LAN_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd71, 2, 0, 0, 0, 0, 0, 1));

fn any(port: u16) -> SocketAddr {
    (Ipv6Addr::UNSPECIFIED, port).into()
}

/// Builds two sites, runs `prepare` before the agents start, and creates a service for the server's networks. The
/// string in the result is the service id.
fn serve(name: &str, prepare: impl FnOnce(&TwoSites)) -> (Cluster, String, TwoSites) {
    let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
    prepare(&sites);
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let service = serve_through_tokyo(&cluster.operator, &[SERVER_NET, SERVER_NET_V6]).unwrap();
    (cluster, service, sites)
}

/// Returns the source address that the server sees on a datagram, or `None` after a short timeout. Callers are expected
/// to retry.
fn seen_by_mirror(from: &Host, server: IpAddr) -> Option<IpAddr> {
    ask_udp(from, at(server, MIRROR_PORT), b"from where", SHORT).ok()
}

/// Returns the source address that the server sees on a datagram, and panics if no response arrives.
#[track_caller]
fn is_seen(from: &Host, server: IpAddr) -> IpAddr {
    ask_udp(from, at(server, MIRROR_PORT), b"from where", DEADLINE).unwrap()
}

// accepts: 001-29
#[test]
fn dns_queries_use_the_service_only_if_a_route_covers_the_resolver() {
    require!([&PRODUCT[..], &[Feature::Tun]].concat());
    let (_cluster, _service, sites) = serve("names", |_| ());
    let covered = [(SERVER, TOKYO_LAN), (SERVER_V6, TOKYO_LAN_V6)];
    let direct = [(SERVER_DIRECT, CLIENT), (SERVER_DIRECT_V6, CLIENT_V6)];
    let start = |(resolver, _): &(IpAddr, IpAddr)| NameServer::start(&sites.server, at(*resolver, DNS)).unwrap();
    let _servers: Vec<NameServer> = covered.iter().chain(&direct).map(start).collect();
    for (resolver, by_tokyo) in covered {
        let by =
            || dns::seen_from(&sites.client, at(resolver, DNS), false, SHORT).ok().filter(|seen| *seen == by_tokyo);
        wait("a DNS query via the tunnel", by);
    }
    for (resolver, asker) in covered.into_iter().chain(direct) {
        for tcp in [false, true] {
            assert_eq!(
                dns::seen_from(&sites.client, at(resolver, DNS), tcp, DEADLINE).unwrap(),
                asker,
                "{resolver}, TCP: {tcp}"
            );
        }
        for seen in dns::seen_by_programs(&sites.client, resolver).unwrap() {
            assert_eq!(seen, asker, "{resolver}");
        }
    }
    // The same applies to queries from the source peer itself.
    for (resolver, by_tokyo) in covered {
        assert_eq!(dns::seen_from(&sites.london, at(resolver, DNS), false, DEADLINE).unwrap(), by_tokyo);
    }
    assert_eq!(dns::seen_from(&sites.london, at(SERVER_DIRECT, DNS), false, DEADLINE).unwrap(), LONDON_WAN);
}

// accepts: 002-12
#[test]
fn a_transparent_service_keeps_the_client_address_only_for_tcp() {
    require!([&PRODUCT[..], &[Feature::Tun]].concat());
    let world = interfaces::World::new("beside");
    let sites = &world.sites;
    let _tcp = TcpService::mirror(&sites.server, any(MIRROR_PORT)).unwrap();
    let mirror = |ip| DatagramService::udp_mirror(&sites.server, at(ip, MIRROR_PORT)).unwrap();
    let _udp = [SERVER, SERVER_V6].map(mirror);
    let (id, _) = world.serve(&["--fully-transparent", "--desired-ipv4", "10.71.1.50/24"]);
    for net in [SERVER_NET, SERVER_NET_V6] {
        world.cluster.operator.ok(&["routes", "add", "--service", &id, "--dest-cidr", net]).unwrap();
    }
    for (server, client, tokyo) in [(SERVER, CLIENT, TOKYO_LAN), (SERVER_V6, CLIENT_V6, TOKYO_LAN_V6)] {
        let tunnelled = || seen_by_mirror(&sites.client, server).filter(|seen| *seen == tokyo);
        wait("a datagram that leaves from tokyo", tunnelled);
        let before = world.opened(&id);
        let transparent = || {
            let seen = seen_from_within(&sites.client, at(server, MIRROR_PORT), ATTEMPT).ok()?;
            (world.opened(&id) > before).then_some(seen)
        };
        assert_eq!(wait("a connection of the service", transparent), client);
        assert_eq!(is_seen(&sites.client, server), tokyo, "UDP is still masqueraded");
    }
}

/// Installs a firewall on the WAN interface `device` that accepts only ICMP, TCP to or from the API port, and UDP to
/// the IP tunnel's port. A test can block these ports too, by adding them to the nftables set `closed`.
fn guard(host: &Host, device: &str) {
    let rules = format!(
        "table inet site {{
            set closed {{ type inet_proto . inet_service; }}
            chain input {{
                type filter hook input priority 0; policy accept;
                iifname != \"{device}\" accept
                meta l4proto {{ icmp, ipv6-icmp }} accept
                meta l4proto tcp meta l4proto . th dport @closed reject with tcp reset
                meta l4proto . th dport @closed drop
                tcp dport {API_PORT} accept
                tcp sport {API_PORT} accept
                udp dport 51840 accept
                drop
            }}
        }}"
    );
    host.sh(&format!("nft '{rules}'")).unwrap();
}

fn close(host: &Host, port: &str) {
    host.sh(&format!("nft 'add element inet site closed {{ {port} }}'")).unwrap();
}

fn open(host: &Host) {
    host.sh("nft flush set inet site closed").unwrap();
}

// accepts: 001-14
#[test]
fn two_ports_suffice_and_the_tunnel_port_must_be_open_in_both_directions() {
    require!([&PRODUCT[..], &[Feature::Tun]].concat());
    let (cluster, of_london, sites) = serve("ports", |sites| {
        guard(&sites.london, "to-tokyo");
        guard(&sites.tokyo, "to-london");
    });
    let _mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, MIRROR_PORT)).unwrap();
    let tunnelled = || seen_by_mirror(&sites.client, SERVER) == Some(TOKYO_LAN);
    let in_tokyo = Cli::new(&sites.tokyo, &sites.lab.scratch().join("operator")).unwrap();
    let url = format!("http://127.0.0.1:{API_PORT}");
    let create = ["services", "create", "--source-peer", "tokyo", "--target-peer", "london", "--url", &url];
    let of_tokyo: serde_json::Value = in_tokyo.json(&create).unwrap();
    let of_tokyo = of_tokyo["id"].as_str().unwrap();
    let known = || cluster.operator.run(&["services", "get", of_tokyo]).unwrap().exit == 0;
    wait("london knows tokyo's service", || known().then_some(()));
    // Only its owner may change a service, so changing the other peer's service shows whether each agent reaches the
    // other.
    let limit = Cell::new(100);
    let reached = || {
        limit.set(limit.get() + 1);
        let limit = format!("{}Mbit", limit.get());
        let changes = |operator: &Cli, service: &str| {
            let update = ["services", "update", service, "--bandwidth-limit", &limit, "--url", &url];
            operator.run(&update).unwrap().exit == 0
        };
        (changes(&cluster.operator, of_tokyo), changes(&in_tokyo, &of_london))
    };
    wait("the tunnel", || tunnelled().then_some(()));
    assert_eq!(reached(), (true, true));
    let responds_over_udp = || {
        let listed = cluster.operator.run(&["ping", "tokyo", "--count", "1", "-j"]).unwrap().stdout;
        let planes: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap();
        planes.iter().any(|plane| plane["plane"] == "tunnel" && plane["status"] == "ok")
    };
    let each_reaches_the_other = || (reached() == (true, true)).then_some(());
    for host in [&sites.tokyo, &sites.london] {
        close(host, "udp . 51840");
        assert!(!responds_over_udp(), "the tunnel must have no UDP path while {host} blocks port 51840");
        wait("datagrams travel inside TCP", || tunnelled().then_some(()));
        assert_eq!(reached(), (true, true));
        open(host);
        wait("the tunnel again", || (responds_over_udp() && tunnelled()).then_some(()));
        close(host, &format!("tcp . {API_PORT}"));
        wait("the peers communicate over a reverse connection", each_reaches_the_other);
        wait("the tunnel works without the API port", || tunnelled().then_some(()));
        open(host);
        wait("the peers communicate after the port is reopened", each_reaches_the_other);
    }
}

/// Returns the packet count of a named counter in the test's nftables table `watch`, which stands in for an operator's
/// own firewall rules.
fn packet_count(host: &Host, counter: &str) -> u64 {
    let listed = host.sh(&format!("nft list counter inet watch {counter}")).unwrap();
    let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
    words.nth(1).unwrap().parse().unwrap()
}

// accepts: 002-52
#[test]
fn an_operators_rules_can_match_the_packets_of_a_service_by_its_fwmark() {
    require!([&PRODUCT[..], &[Feature::Tun]].concat());
    let (cluster, service, sites) = serve("marks", |_| ());
    let _tcp = TcpService::mirror(&sites.server, any(MIRROR_PORT)).unwrap();
    let _udp = DatagramService::udp_mirror(&sites.server, at(SERVER, MIRROR_PORT)).unwrap();
    wait("the tunnel", || seen_by_mirror(&sites.client, SERVER).filter(|seen| *seen == TOKYO_LAN));
    let shown: serde_json::Value = cluster.operator.json(&["services", "get", &service]).unwrap();
    let mark = u32::try_from(shown["fwmark"].as_u64().unwrap()).unwrap();
    let (mask, top) = (0xfff0_0000u32, 0x8000_0000u32);
    assert!(mark != 0 && mark & !mask == 0 && mark & top == 0, "{mark:#x}");
    let tunnel = mark | top;
    // The operator's rules are in a separate table and run after the agent's rules.
    let rules = format!(
        "table inet watch {{
            counter opening {{ }}
            counter there {{ }}
            counter back {{ }}
            counter datagram {{ }}
            counter outside {{ }}
            chain forwarded {{
                type filter hook postrouting priority 0;
                iifname \"to-client\" tcp dport {MIRROR_PORT} meta mark & {mask:#x} == {mark:#x} counter name opening
                iifname \"to-client\" tcp dport {MIRROR_PORT} ct mark & {mask:#x} == {mark:#x} counter name there
            }}
            chain entering {{
                type filter hook prerouting priority 2147483647;
                iifname \"to-client\" tcp dport {MIRROR_PORT} ct mark & {mask:#x} == {mark:#x} counter name there
                iifname \"to-client\" udp dport {MIRROR_PORT} meta mark & {mask:#x} == {tunnel:#x} counter name datagram
                ip daddr {SERVER_DIRECT} meta mark & {mask:#x} != 0 counter name outside
            }}
            chain leaving {{
                type filter hook postrouting priority 0;
                oifname \"to-client\" tcp sport {MIRROR_PORT} ct mark & {mask:#x} == {mark:#x} counter name back
            }}
        }}"
    );
    sites.london.sh(&format!("nft '{rules}'")).unwrap();
    const ROUNDS: u64 = 3;
    for _ in 0..ROUNDS {
        assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
        assert_eq!(is_seen(&sites.client, SERVER), TOKYO_LAN);
        // Traffic that no route covers gets no fwmark.
        assert_eq!(seen_from(&sites.client, at(SERVER_DIRECT, MIRROR_PORT)).unwrap(), CLIENT);
    }
    assert!(packet_count(&sites.london, "opening") >= ROUNDS, "each SYN has the mark, and a retransmitted one may too");
    assert_eq!((packet_count(&sites.london, "datagram"), packet_count(&sites.london, "outside")), (ROUNDS, 0));
    // Each flow sends a SYN, ACKs and a FIN, and receives data and a FIN. The last packets may still be in flight.
    wait("packets to the server", || (packet_count(&sites.london, "there") >= 3 * ROUNDS).then_some(()));
    wait("packets to the client", || (packet_count(&sites.london, "back") >= 2 * ROUNDS).then_some(()));

    // The agent's own sockets have an fwmark that differs from that of every service.
    let established = || {
        let shown = sites.london.sh("ss -Htn -e state established '( sport = :61000 or dport = :61000 )'").unwrap();
        (!shown.is_empty()).then_some(shown)
    };
    let sockets = wait("connections of the agent", established);
    assert!(sockets.lines().all(|line| line.contains("fwmark:0xfff00000")), "{sockets}");
}
