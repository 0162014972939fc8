//! Tests the packets that share a conntrack entry or a socket with traffic that Arctic treats differently.

use crate::target_firewall::{echo, nft, open};
use netns_tests::cluster::{serve_with, wait_for_route};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{CLIENT, Profile, SERVER, TOKYO_LAN, TOKYO_WAN, at};
use netns_tests::world::{DEADLINE, ECHO_PORT, MIRROR_PORT, PRODUCT, World, wait_until_seen_from};
use socket2::{Domain, Socket, Type};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

fn carried_world(name: &str) -> World {
    let world = World::new(name, Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    world
}

fn service_command(world: &World, verb: &str) {
    world.cluster.operator.ok(&["services", verb, &world.tcp, "--wait"]).unwrap();
}

#[test]
fn an_icmp_error_about_a_plain_connection_takes_plain_routing_and_leaves_it_alone() {
    require!(PRODUCT);
    let world = carried_world("plain-error");
    service_command(&world, "pause");
    let older = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();
    service_command(&world, "resume");

    // The echo now arrives only if the gateway's ICMP error makes the server send smaller segments.
    world.sites.london.ip(&format!("route add {CLIENT} dev to-client mtu lock 1000")).unwrap();
    assert_eq!(echo(&older), Ok(()));
    assert_eq!(echo(&older), Ok(()));
}

fn connect_from_port(client: &Host, port: u16) -> TcpStream {
    client.run(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_reuse_address(true).unwrap();
        socket.bind(&at(CLIENT, port).into()).unwrap();
        socket.connect_timeout(&at(SERVER, ECHO_PORT).into(), DEADLINE).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.into()
    })
}

/// Makes the server reset a connection, after which conntrack keeps its entry for another SYN.
fn reset_by_server(server: &Host, stream: TcpStream) {
    let reset = format!("type filter hook input priority 0; tcp dport {ECHO_PORT} reject with tcp reset");
    nft(server, &format!("table inet resets {{ chain input {{ {reset}; }}; }}"));
    assert!(echo(&stream).is_err());
    nft(server, "delete table inet resets");
}

fn masquerade_client(london: &Host) {
    let masquerade = format!("type nat hook postrouting priority srcnat; ip saddr {CLIENT} masquerade");
    nft(london, &format!("table ip nat {{ chain out {{ {masquerade}; }}; }}"));
}

#[test]
fn a_client_that_keeps_its_port_connects_again_whichever_way_the_routes_have_changed() {
    require!(PRODUCT);
    let world = carried_world("same-port");
    masquerade_client(&world.sites.london);

    for (mode, port) in [("forward", 700), ("input", 701)] {
        world.cluster.operator.ok(&["capture", "set", mode, "--wait"]).unwrap();
        for verb in ["pause", "resume"] {
            let stream = connect_from_port(&world.sites.client, port);
            assert_eq!(echo(&stream), Ok(()), "before the {verb} in the mode {mode}");
            service_command(&world, verb);
            reset_by_server(&world.sites.server, stream);
        }
        assert_eq!(echo(&connect_from_port(&world.sites.client, port)), Ok(()), "in the mode {mode}");
    }
}

#[test]
fn a_client_that_keeps_its_port_is_masqueraded_again_once_the_agent_has_stopped() {
    require!(PRODUCT);
    let world = carried_world("same-port-stop");
    masquerade_client(&world.sites.london);
    let stream = connect_from_port(&world.sites.client, 700);
    assert_eq!(echo(&stream), Ok(()));

    assert!(world.cluster.london.stop().unwrap().success());
    assert!(echo(&stream).is_err());
    drop(stream);

    world.sites.server.ip(&format!("route add blackhole {CLIENT}")).unwrap();
    assert_eq!(echo(&connect_from_port(&world.sites.client, 700)), Ok(()));
}

#[test]
fn every_datagram_of_a_flow_that_a_helper_expects_is_carried() {
    require!(PRODUCT);
    let world = carried_world("expected");
    let (client, server) = (&world.sites.client, &world.sites.server);
    let follow = r#"type filter hook prerouting priority filter; udp dport 69 ct helper set "tftp""#;
    let helper = r#"ct helper tftp { type "tftp" protocol udp; }"#;
    nft(&world.sites.london, &format!("table inet helpers {{ {helper}; chain follow {{ {follow}; }}; }}"));
    let bind = |host: &Host, address| {
        let socket = host.run(|| UdpSocket::bind(address)).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket
    };

    // The request takes plain routing, and the data comes from another port and matches the route.
    let (asking, listening) = (bind(server, at(SERVER, 7100)), bind(client, at(CLIENT, 69)));
    asking.send_to(b"\0\x01file\0octet\0", at(CLIENT, 69)).unwrap();
    listening.recv(&mut [0; 64]).unwrap();
    let sending = bind(client, at(CLIENT, 7101));
    for number in 0..3 {
        sending.send_to(b"data", at(SERVER, 7100)).unwrap();
        assert_eq!(asking.recv_from(&mut [0; 64]).unwrap().1.ip(), TOKYO_LAN, "datagram {number}");
    }
}

#[test]
fn a_connection_with_its_clients_address_crosses_two_bridges_of_a_host_that_is_a_source_too() {
    require!(PRODUCT);
    let world = World::prepared("two-bridges", Profile::CLEAN, |sites| {
        let bridges = "ip link add br0 up type bridge && ip link add br1 up type bridge \
                       && ip link add near up master br0 type veth peer name far && ip link set far up master br1 \
                       && ip addr flush to-client && ip link set to-client master br1 \
                       && ip addr add 10.71.1.1/24 dev br0 && sysctl -ew net.bridge.bridge-nf-call-iptables=1";
        sites.london.sh(bridges).unwrap();
    });
    let _mirror = TcpService::mirror(&world.sites.client, at(CLIENT, MIRROR_PORT)).unwrap();
    let (operator, tokyo) = (&world.cluster.operator, format!("http://{}", at(TOKYO_WAN, 8080)));
    operator.ok(&["services", "delete", &world.tcp, "--yes"]).unwrap();
    for (host, network) in [(vec![], "10.71.1.0/24"), (vec!["--url", &tokyo], "10.71.2.0/24")] {
        operator.ok(&[&host[..], &["sites", "advertise", network]].concat()).unwrap();
        operator.ok(&[&host[..], &["sites", "accept-routes"]].concat()).unwrap();
    }
    operator.ok(&["sites", "update", "--keep-addresses"]).unwrap();
    wait_for_route(&world.sites.london, "10.71.2.0/24").unwrap();
    wait_for_route(&world.sites.tokyo, "10.71.1.0/24").unwrap();

    wait_until_seen_from(&world.sites.server, CLIENT, SERVER);
    assert!(world.cluster.operator.ok(&["flows"]).unwrap().contains(&at(CLIENT, MIRROR_PORT).to_string()));
}

/// Starts a transparent proxy that takes the client's connections to the echo port.
fn divert_to_proxy(london: &Host) -> TcpListener {
    let listener = london.run(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_ip_transparent_v4(true).unwrap();
        socket.bind(&SocketAddr::from(([0; 4], 3129)).into()).unwrap();
        socket.listen(8).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.into()
    });

    london.sh("ip rule add fwmark 1/1 lookup 100 && ip route add local default dev lo table 100").unwrap();
    let divert = format!("iifname to-client tcp dport {ECHO_PORT} tproxy to :3129 meta mark set 1");
    let chain = format!("chain divert {{ type filter hook prerouting priority mangle; {divert}; }}");
    nft(london, &format!("table ip cache {{ {chain}; }}"));
    listener
}

#[test]
fn a_transparent_proxy_on_the_source_peer_gets_its_clients_and_reaches_their_server() {
    require!(PRODUCT);
    let world = carried_world("other-proxy");
    let london = &world.sites.london;
    let listener = divert_to_proxy(london);

    let server = at(SERVER, ECHO_PORT);
    let mut stream = world.sites.client.run(|| TcpStream::connect_timeout(&server, DEADLINE)).unwrap();
    stream.write_all(b"request").unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    accepted.read_exact(&mut [0; 7]).unwrap();
    assert_eq!(accepted.local_addr().unwrap(), server);
    assert_eq!(seen_from(london, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
}

#[test]
fn a_transparent_proxy_gets_no_client_of_a_fail_closed_route_that_its_own_connection_would_miss() {
    require!(PRODUCT);
    let world = World::new("other-proxy-closed", Profile::CLEAN);
    let (client, operator) = (&world.sites.client, &world.cluster.operator);
    let service = serve_with(operator, &["--fail-closed"], &[]).unwrap();
    let route = ["--source-cidr", &format!("{CLIENT}/32"), "--dest-cidr", "10.71.9.0/24"];
    operator.ok(&[&["routes", "add", "--service", &service, "--wait"][..], &route].concat()).unwrap();
    let _listener = divert_to_proxy(&world.sites.london);

    let connect = |server: &str, limit| client.run(|| TcpStream::connect_timeout(&server.parse().unwrap(), limit));
    connect(&format!("10.71.8.1:{ECHO_PORT}"), DEADLINE).unwrap();
    assert!(connect(&format!("10.71.9.1:{ECHO_PORT}"), Duration::from_millis(500)).is_err());
}
