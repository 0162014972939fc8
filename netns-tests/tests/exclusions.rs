//! Tests the traffic that no route captures, and that neither end of a service is an open proxy (dataplane.md §1, §8).

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use arctic_host::kernel::{Family, shared_alias};
use netns_tests::agent::http_get;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{
    API_PORT, CLIENT, CLIENT_V6, LONDON_LAN, Profile, SERVER, SERVER_V6, TOKYO_LAN, TOKYO_WAN, TwoSites, at,
};
use netns_tests::world::{
    DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, World, addresses, assert_carried, connections, metric, wait,
    wait_for_metric,
};
use socket2::{Domain, Socket, Type};

const TCP_PORT: u16 = 61000;
const TUNNEL_PORT: u16 = 51840;
/// An address of the test server, in a network that no route of any service covers.
const UNROUTED: &str = "10.71.4.2";
/// IP addresses that no test host has, for testing loop detection. Packets to them would bounce between the two sites,
/// because each site's default route leads to the other.
const UNASSIGNED: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
/// How long the traffic counters must stay unchanged before the test assumes that traffic from its earlier requests has
/// ended.
const QUIET_FOR: Duration = Duration::from_millis(500);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Gives both gateways extra addresses on loopback and on their LAN interfaces. Also connects tokyo and the server by a
/// subnet that no Arctic route covers.
fn prepare(sites: &TwoSites) {
    for (host, device, n) in [(&sites.london, "to-client", 1), (&sites.tokyo, "to-server", 2)] {
        host.ip(&format!("address add 10.99.{n}.1/32 dev lo")).unwrap();
        host.ip(&format!("address add fd99:{n}::1/128 dev lo")).unwrap();
        host.ip(&format!("address add 10.71.{n}.9/24 dev {device}")).unwrap();
        host.ip(&format!("address add fd71:{n}::9/64 dev {device} nodad preferred_lft 0")).unwrap();
    }
    sites.tokyo.ip("address add 10.71.4.1/24 dev to-server").unwrap();
    sites.server.ip(&format!("address add {UNROUTED}/24 dev to-tokyo")).unwrap();
    // London needs a route to tokyo's extra loopback address.
    sites.london.route("10.99.2.1/32", "10.71.0.2").unwrap();
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns the addresses of a host that other hosts can reach via routers.
fn reachable(host: &Host) -> Vec<IpAddr> {
    let all = addresses(host).unwrap().into_iter().map(|(ip, _)| ip);
    all.filter(|ip| !ip.is_loopback() && !is_link_local(*ip) && !ip.to_string().starts_with("251.97.")).collect()
}

fn connect(host: &Host, to: SocketAddr, mark: Option<u32>, within: Duration) -> std::io::Result<TcpStream> {
    host.run(|| {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        mark.map_or(Ok(()), |mark| socket.set_mark(mark))?;
        socket.connect_timeout(&to.into(), within)?;
        let stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(within))?;
        Ok(stream)
    })
}

/// Returns whether a connection attempt fails within the timeout, or the connection ends without delivering a byte.
fn is_denied(host: &Host, to: SocketAddr, mark: Option<u32>, timeout: Duration) -> bool {
    match connect(host, to, mark, timeout) {
        Err(_) => true,
        Ok(mut stream) => {
            // The other side may already have closed the connection.
            let _ = stream.write_all(b"CONNECT 10.71.1.2:22 HTTP/1.1\r\n\r\n");
            !matches!(stream.read(&mut [0]), Ok(1..))
        }
    }
}

/// Asserts that a client that does not speak TLS receives at most a TLS alert before the connection closes.
fn assert_only_tls_alert(stranger: &Host, exit: SocketAddr) {
    let mut stream = connect(stranger, exit, None, DEADLINE).unwrap();
    stream.write_all(b"CONNECT 10.71.1.2:22 HTTP/1.1\r\n\r\n").unwrap();
    let mut received = vec![];
    // A reset also counts as closing the connection.
    let _ = stream.read_to_end(&mut received);
    assert!(received.is_empty() || received[0] == 21 && received.len() < 20, "{received:?}");
}

/// Returns the number of TCP flows and of IP tunnel packets that london's services have carried.
fn carried(world: &World) -> (u64, u64) {
    let london = &world.sites.london;
    (connections(london, "opened"), metric(london, "arctic_tunnel_packets_total", &[]))
}

/// Waits until the source peer's counts of carried TCP flows and IP tunnel packets stop growing, and returns both
/// counts. The wait ensures that late responses to earlier requests are already included.
fn settled_counts(world: &World) -> (u64, u64) {
    // The responses to these requests arrive after the responses to all earlier ones.
    assert_carried(&world.sites.client);
    let mut last = carried(world);
    wait("quiet", DEADLINE, || {
        std::thread::sleep(QUIET_FOR);
        let before = std::mem::replace(&mut last, carried(world));
        ensure!(last == before, "{before:?}, then {last:?}");
        Ok(())
    });
    last
}

#[test]
fn local_and_control_traffic_is_not_captured_by_a_default_route() {
    require!(PRODUCT);
    let world = World::prepared("exclusions", Profile::CLEAN, prepare);
    let (client, london, server) = (&world.sites.client, &world.sites.london, &world.sites.server);
    ["0.0.0.0/0", "::/0"].into_iter().for_each(|net| world.route(net));
    world.wait_until_carried(DEADLINE);
    let before = settled_counts(&world);

    // Connect to every local address, from the host itself and from its neighbour.
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(london, any).unwrap();
    let _asked: Vec<_> =
        reachable(london).into_iter().map(|ip| DatagramService::udp_mirror(london, at(ip, DNS)).unwrap()).collect();
    let found = addresses(london).unwrap();
    assert!(found.len() >= 12, "{found:?}");
    for (address, link) in found.iter().filter(|(ip, _)| !is_link_local(*ip)) {
        let seen = seen_from(london, at(*address, MIRROR_PORT)).unwrap();
        assert!(found.iter().any(|(own, _)| *own == seen), "{address} of {link}: {seen}");
    }
    for address in reachable(london) {
        let own = if address.is_ipv4() { CLIENT } else { CLIENT_V6 };
        assert_eq!(seen_from(client, at(address, MIRROR_PORT)).unwrap(), own, "{address}");
        assert_eq!(ask_udp(client, at(address, DNS), b"hello", DEADLINE).unwrap(), own, "{address}");
        let seen = ask_udp(london, at(address, DNS), b"hello", DEADLINE).unwrap();
        assert!(found.iter().any(|(own, _)| *own == seen), "{address}: {seen}");
    }
    check_link_local_and_multicast(&world).unwrap();

    // The host's own DHCP client and connections to an agent's own ports are not captured either.
    let dhcp = [at(SERVER, 67), at(SERVER_V6, 547)].map(|to| (to, server.run(|| UdpSocket::bind(to)).unwrap()));
    let seen_by_dhcp = |index: usize, from: &Host, local: &str| {
        let (to, socket) = &dhcp[index];
        from.run(|| UdpSocket::bind(local)).unwrap().send_to(b"request", to).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.recv_from(&mut [0; 16]).unwrap().1.ip()
    };
    for (index, local) in [(0, "0.0.0.0:68"), (1, "[::]:546")] {
        let seen = seen_by_dhcp(index, london, local);
        assert!(found.iter().any(|(own, _)| *own == seen), "{local}: {seen}");
    }
    assert_eq!(http_get(client, at(TOKYO_WAN, API_PORT), "/livez").unwrap().0, 200);
    assert_only_tls_alert(client, at(TOKYO_WAN, TCP_PORT));
    assert_eq!(carried(&world), before, "none of this traffic may be captured");
    assert_carried(client);

    // Relays, on the gateway or behind it, and clients that renew a lease reach a server at the other site.
    for (index, from, local) in
        [(0, london, "0.0.0.0:67"), (0, client, "0.0.0.0:67"), (0, client, "0.0.0.0:68"), (1, london, "[::]:547")]
    {
        let exit = netns_tests::world::exit_towards(dhcp[index].0.ip());
        assert_eq!(seen_by_dhcp(index, from, local), exit, "from {local} of {from}");
    }
}

/// Checks that UDP broadcasts, UDP multicasts and TCP connections to IPv6 link-local addresses work between the client
/// and london, in both directions.
fn check_link_local_and_multicast(world: &World) -> Result<()> {
    let (client, london) = (&world.sites.client, &world.sites.london);
    for (from, link, to, far) in
        [(client, "to-london", london, "to-client"), (london, "to-client", client, "to-london")]
    {
        let here = from.sh(&format!("ip -o link show {link} | cut -d: -f1"))?.trim().parse::<u32>()?;
        let there = to.sh(&format!("ip -o link show {far} | cut -d: -f1"))?.trim().parse::<u32>()?;
        let receiver4 = to.run(|| UdpSocket::bind("0.0.0.0:9999"))?;
        let receiver6 = to.run(|| UdpSocket::bind("[::]:9998"))?;
        let own = addresses(to)?.into_iter().find(|(ip, name)| name == far && ip.is_ipv4());
        let IpAddr::V4(own) = own.expect("an address").0 else { unreachable!("asked for IPv4") };
        receiver4.join_multicast_v4(&"239.1.2.3".parse()?, &own)?;
        receiver6.join_multicast_v6(&"ff05::123".parse()?, there)?;
        let local = addresses(from)?.into_iter().find(|(ip, name)| name == link && ip.is_ipv4()).expect("an address").0;
        from.run(|| -> Result<()> {
            let v4 = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            v4.set_broadcast(true)?;
            let IpAddr::V4(local) = local else { unreachable!("asked for IPv4") };
            v4.set_multicast_if_v4(&local)?;
            v4.send_to(b"all", &SocketAddr::from(([10, 71, 1, 255], 9999)).into())?;
            v4.send_to(b"all", &SocketAddr::from(([239, 1, 2, 3], 9999)).into())?;
            let v6 = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
            v6.set_multicast_if_v6(here)?;
            v6.send_to(b"all", &SocketAddr::from((ip("ff05::123"), 9998)).into())?;
            Ok(())
        })?;
        for (socket, times) in [(receiver4, 2), (receiver6, 1)] {
            socket.set_read_timeout(Some(DEADLINE))?;
            for _ in 0..times {
                let (n, _) = socket.recv_from(&mut [0; 16])?;
                ensure!(n == 3, "{n} bytes");
            }
        }
        let far_local = addresses(to)?.into_iter().find(|(ip, name)| name == far && is_link_local(*ip));
        let IpAddr::V6(far_local) = far_local.expect("a link-local address").0 else { unreachable!("IPv6") };
        let _service;
        if to.name() == "client" {
            _service = TcpService::mirror(to, SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT)))?;
        }
        let seen = seen_from(from, SocketAddrV6::new(far_local, MIRROR_PORT, 0, here).into())?;
        // The sender may use any of its addresses.
        ensure!(addresses(from)?.iter().any(|(own, _)| *own == seen), "{seen}");
    }
    Ok(())
}

#[test]
fn neither_end_of_a_service_is_an_open_proxy_and_no_traffic_loops() {
    require!(PRODUCT);
    let world = World::prepared("noproxy", Profile::CLEAN, prepare);
    world.wait_until_carried(DEADLINE);
    assert_forged_marks_give_no_access(&world);
    // London is directly attached to the network between the sites, so only an explicit route captures that network.
    ["0.0.0.0/0", "::/0", "10.71.0.0/30", "fd71::/64"].into_iter().for_each(|net| world.route(net));
    world.wait_until_carried(DEADLINE);
    assert_listeners_accept_only_captured_flows(&world);
    assert_agent_ports_are_forbidden(&world);
    assert_no_loops(&world);
    assert_carried(&world.sites.client);
}

/// Checks that a packet cannot enter a service just by carrying one of Arctic's fwmarks. The test forges the marks with
/// its own nftables rules on forwarded packets, and on a local program's socket.
fn assert_forged_marks_give_no_access(world: &World) {
    let (client, london) = (&world.sites.client, &world.sites.london);
    let before = settled_counts(world);
    let mask = 0xfff0_0000_u32;
    let (first_service, established, first_tunnelled) = (0x0010_0000, mask - 0x0010_0000, 0x8010_0000);
    let unrouted = ip(UNROUTED);
    let _asked = DatagramService::udp_mirror(&world.sites.server, at(unrouted, DNS)).unwrap();
    assert_eq!(seen_from(client, at(unrouted, MIRROR_PORT)).unwrap(), CLIENT);
    for mark in [first_service, established, first_tunnelled] {
        london.sh("nft add table inet spoof; nft flush table inet spoof").unwrap();
        london.sh("nft 'add chain inet spoof early { type filter hook prerouting priority -300; }'").unwrap();
        london
            .sh(&format!("nft add rule inet spoof early ip saddr {CLIENT} ip daddr {UNROUTED} meta mark set {mark}"))
            .unwrap();
        assert!(is_denied(client, at(unrouted, MIRROR_PORT), None, SHORT), "{mark:#x}");
        assert!(is_denied(london, at(unrouted, MIRROR_PORT), Some(mark), SHORT), "{mark:#x}");
        if mark == first_tunnelled {
            let asked = ask_udp(client, at(unrouted, DNS), b"hello", SHORT);
            assert!(asked.is_err(), "{asked:?}");
        }
    }
    london.sh("nft delete table inet spoof").unwrap();
    // A program that may set fwmarks can bypass capture as the agent does, but it then only gets normal routing.
    let plain = connect(london, at(unrouted, MIRROR_PORT), Some(mask), DEADLINE).map(|mut s| s.read(&mut [0]).unwrap());
    assert_eq!(plain.unwrap(), 1);
    assert_eq!(carried(world), before);
}

fn intercept_ports(host: &Host) -> Vec<SocketAddr> {
    let table = host.sh("nft list table inet arctic").unwrap();
    let dropped = table.lines().filter(|l| l.contains("discard direct connections to the proxy listener"));
    let port = |line: &str| line.split("dport ").nth(1)?.split(' ').next()?.parse().ok();
    let of =
        |line: &str| Some(SocketAddr::new(ip(if line.contains("::1") { "::1" } else { "127.0.0.1" }), port(line)?));
    dropped.map(|line| of(line).unwrap()).collect()
}

fn assert_listeners_accept_only_captured_flows(world: &World) {
    let (client, london) = (&world.sites.client, &world.sites.london);
    let opened = connections(london, "opened");
    let ports = intercept_ports(london);
    assert_eq!(ports.len(), 2, "{}", london.sh("nft list table inet arctic").unwrap());
    for listener in &ports {
        let dialled = connect(london, *listener, None, SHORT).map(drop);
        assert_eq!(dialled.unwrap_err().kind(), ErrorKind::TimedOut, "{listener}: dropped");
        for address in reachable(london) {
            for host in [client, london] {
                let dialled = connect(host, at(address, listener.port()), None, DEADLINE).map(drop);
                assert_eq!(dialled.unwrap_err().kind(), ErrorKind::ConnectionRefused, "{address}");
            }
        }
    }
    // The host routes loopback addresses, as some container networks configure it, and a neighbour tries to exploit
    // this.
    london.sysctl("net/ipv4/conf/to-client/route_localnet", "1").unwrap();
    client.sysctl("net/ipv4/conf/all/route_localnet", "1").unwrap();
    client.sh("ip address del 127.0.0.1/8 dev lo; ip rule add pref 5 to 127.0.0.1 lookup 99; ip rule del pref 0; ip rule add pref 9 lookup local").unwrap();
    client.sh(&format!("ip route add 127.0.0.1/32 via {LONDON_LAN} src {CLIENT} table 99")).unwrap();
    let dialled = connect(client, ports[0], None, SHORT).map(drop);
    assert_eq!(dialled.unwrap_err().kind(), ErrorKind::TimedOut, "a connection from a neighbour is dropped");
    client.sh("ip rule del pref 5; ip rule add pref 0 lookup local; ip rule del pref 9; ip address add 127.0.0.1/8 dev lo").unwrap();
    assert_eq!(connections(london, "opened"), opened);
}

/// Checks that a service cannot reach the ports of the target peer's agent at any of its addresses, and that the data
/// port rejects clients that are not peers.
fn assert_agent_ports_are_forbidden(world: &World) {
    let (client, london, tokyo) = (&world.sites.client, &world.sites.london, &world.sites.tokyo);
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(tokyo, any).unwrap();
    let intercept = intercept_ports(tokyo);
    let intercept: Vec<u16> = intercept.iter().map(SocketAddr::port).collect();
    let (mut tried, opened) = (0, connections(london, "opened"));
    let forbidden = || connections(london, "exit_forbidden_destination");
    let all = reachable(tokyo);
    assert!(all.len() >= 8, "{all:?}");
    for address in &all {
        // The API and data ports at tokyo's advertised endpoint are not captured, so the loop skips them.
        for port in [API_PORT, TCP_PORT].into_iter().chain(intercept.clone()) {
            if *address == TOKYO_WAN && [API_PORT, TCP_PORT].contains(&port) {
                continue;
            }
            assert!(is_denied(client, at(*address, port), None, DEADLINE), "{address} {port}");
            tried += 1;
        }
        for port in [TCP_PORT, TUNNEL_PORT] {
            assert!(ask_udp(client, at(*address, port), b"hello", Duration::from_millis(50)).is_err());
        }
    }
    wait_for_metric("forbidden", tried, forbidden);
    assert_eq!(connections(london, "opened"), opened);
    // One packet is missing from the count, because the tunnel's port at the advertised endpoint is not captured.
    wait_for_metric("forbidden packets", 2 * all.len() as u64 - 1, || {
        metric(tokyo, "arctic_tunnel_drops_total", &["tunnel_forbidden_destination"])
    });
    // Other programs on the target host are ordinary destinations.
    for address in all {
        let seen = seen_from(client, at(address, MIRROR_PORT)).unwrap();
        assert_eq!(seen, shared_alias(Family::of(address)), "{address}");
    }
    assert_only_tls_alert(&world.sites.server, at(TOKYO_LAN, TCP_PORT));
    wait("the failed handshake is logged", DEADLINE, || {
        ensure!(world.cluster.tokyo.log()?.contains("\"reason\":\"handshake\""), "not in the log");
        Ok(())
    });
}

fn assert_no_loops(world: &World) {
    let (client, london, tokyo) = (&world.sites.client, &world.sites.london, &world.sites.tokyo);
    for address in UNASSIGNED.map(ip) {
        let (opened, looped) = (connections(london, "opened"), connections(tokyo, "exit_loop"));
        assert!(is_denied(client, at(address, MIRROR_PORT), None, DEADLINE), "{address}");
        wait("the loop is counted", DEADLINE, || {
            ensure!(connections(tokyo, "exit_loop") > looped, "{address}");
            Ok(())
        });
        assert!(connections(london, "opened") <= opened + 3, "the flow looped");
        // The TTL limits how often a packet can loop.
        let packets = metric(london, "arctic_tunnel_packets_total", &[]);
        assert!(ask_udp(client, at(address, DNS), b"hello", SHORT).is_err());
        assert!(metric(london, "arctic_tunnel_packets_total", &[]) <= packets + 64);
    }
}
