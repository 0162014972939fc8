//! Tests the IP tunnel, which carries all traffic except TCP, between two agents on the real kernel (dataplane.md §3,
//! §7, §10).

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::{Cluster, serve_through_tokyo};
use netns_tests::datagram::{DatagramService, ask_raw, ask_udp, echo_batch};
use netns_tests::lab::{Capture, Host, Lab, contains};
use netns_tests::topology::{
    API_PORT, CLIENT, CLIENT_V6, LONDON_WAN, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_NET,
    SERVER_NET_V6, SERVER_V6, TOKYO_LAN, TOKYO_WAN, TwoSites, at,
};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, DNS, PRODUCT, SHORT, eventually};

/// An IP protocol number that is reserved for experiments (RFC 3692).
const PROTOCOL: u8 = 253;
const TUNNEL_PORT: u16 = 51840;
const SECRET: &[u8] = b"nobody on the way reads this line of text";

/// Two sites with a service from london to tokyo, and UDP servers that report each sender's address.
struct World {
    cluster: Cluster,
    _mirrors: Vec<DatagramService>,
    sites: TwoSites,
}

impl World {
    fn new(name: &str) -> World {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        Self::on(sites)
    }

    fn on(sites: TwoSites) -> World {
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        let addresses = [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6];
        let mirror = |ip| DatagramService::udp_mirror(&sites.server, at(ip, DNS)).unwrap();
        let mirrors = addresses.map(mirror).into();
        serve_through_tokyo(&cluster.operator, &[SERVER_NET, SERVER_NET_V6]).unwrap();
        let world = World { cluster, _mirrors: mirrors, sites };
        world.wait_until_tunnelled();
        world
    }

    /// Returns the source address that the server sees on a datagram from the client.
    fn seen_from(&self, server: IpAddr, within: Duration) -> anyhow::Result<IpAddr> {
        ask_udp(&self.sites.client, at(server, DNS), SECRET, within)
    }

    fn wait_until_tunnelled(&self) {
        eventually("the tunnel carries both families", DEADLINE, || {
            self.seen_from(SERVER, SHORT).is_ok_and(|ip| ip == TOKYO_LAN)
                && self.seen_from(SERVER_V6, SHORT).is_ok_and(|ip| ip == tokyo_lan_v6())
        });
    }
}

fn tokyo_lan_v6() -> IpAddr {
    "fd71:2::1".parse().unwrap()
}

fn ping(host: &Host, server: IpAddr) {
    host.sh(&format!("ping -c 3 -i 0.2 -W 60 {server}")).unwrap();
}

/// Returns whether a datagram to the tunnel port causes no ICMP port-unreachable message.
fn udp_port_is_open(from: &Host, to: IpAddr) -> bool {
    from.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(at(to, TUNNEL_PORT)).unwrap();
        // Over veth pairs, the kernel has responded by the time that `send` returns.
        socket.set_read_timeout(Some(SHORT)).unwrap();
        socket.send(b"probe").unwrap();
        let error = socket.recv(&mut [0; 64]).unwrap_err();
        error.kind() != std::io::ErrorKind::ConnectionRefused
    })
}

// accepts: 001-13, 001-19, 001-57
#[test]
fn non_tcp_traffic_leaves_from_tokyo_and_crosses_the_wan_encrypted_on_port_51840() {
    require!(PRODUCT);
    let world = World::new("tunnel");
    let sites = &world.sites;
    let scratch = sites.lab.scratch();
    let _raw = DatagramService::raw_mirror(&sites.server, PROTOCOL).unwrap();
    let capture = Capture::start(&sites.london, "to-tokyo", scratch).unwrap();

    for (server, masqueraded) in [(SERVER, TOKYO_LAN), (SERVER_V6, tokyo_lan_v6())] {
        ping(&sites.client, server);
        assert_eq!(world.seen_from(server, DEADLINE).unwrap(), masqueraded);
        // This datagram is fragmented inside the tunnel, in both directions.
        let large: Vec<u8> = SECRET.iter().copied().cycle().take(9000).collect();
        // A packet that fills an Ethernet frame and forbids fragmentation, as a VPN's does, crosses at its first attempt.
        for datagram in [&large[..1452], &large] {
            assert_eq!(ask_udp(&sites.client, at(server, DNS), datagram, DEADLINE).unwrap(), masqueraded);
        }
        let route = sites.client.sh(&format!("ip route get {server}")).unwrap();
        assert!(!route.contains("mtu"), "{route}");
        // The client sends one GSO batch. The engine splits it, and the far end coalesces it again.
        let batch: Vec<u8> = (0..20 * 900 + 77u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
        echo_batch(&sites.client, at(server, DNS), &batch, 900, DEADLINE).unwrap();
        // Traffic that starts on the source peer itself is carried too.
        assert_eq!(ask_udp(&sites.london, at(server, DNS), SECRET, DEADLINE).unwrap(), masqueraded);
        ping(&sites.london, server);
    }
    assert_eq!(ask_raw(&sites.client, SERVER, PROTOCOL, SECRET, DEADLINE).unwrap(), TOKYO_LAN);
    let seen = capture.stop().unwrap();
    assert!(!contains(&seen, SECRET), "the payload crossed the WAN unencrypted");
    let count = |filter: &str| -> usize {
        let file = scratch.join("london-to-tokyo.pcap");
        let command = format!("tcpdump -n -r {} '{filter}' 2>/dev/null | wc -l", file.display());
        sites.london.sh(&command).unwrap().trim().parse().unwrap()
    };
    // The capture counts a GSO batch as one datagram.
    assert!(count("udp port 51840") > 30);
    let plain = format!("ip proto {PROTOCOL} or icmp or icmp6 and icmp6[0] >= 128 and icmp6[0] < 130");
    assert_eq!(count(&format!("udp and not port 51840 or {plain}")), 0);

    // Both tables list the CIDRs. Traffic that no route covers uses normal routing.
    for table in ["arctic", "arctic_iptun"] {
        let listed = sites.london.sh(&format!("nft list table inet {table}")).unwrap();
        assert!(listed.contains("ip daddr 10.71.2.0/24") && listed.contains("ip6 daddr fd71:2::/64"), "{listed}");
    }
    assert_eq!(world.seen_from(SERVER_DIRECT, DEADLINE).unwrap(), CLIENT);
    assert_eq!(world.seen_from(SERVER_DIRECT_V6, DEADLINE).unwrap(), CLIENT_V6);
    ping(&sites.client, SERVER_DIRECT);

    // A ping that exceeds the tunnel's MTU is fragmented, unless it has the DF bit.
    for bytes in [1393, 1472, 5000] {
        sites.client.sh(&format!("ping -c 1 -W 60 -M dont -s {bytes} {SERVER}")).unwrap();
    }
    let too_big = sites.client.sh(&format!("ping -c 2 -i 0.2 -W 1 -M do -s 1450 {SERVER}; true")).unwrap();
    assert!(too_big.contains("mtu = 1420") || too_big.contains("mtu=1420"), "{too_big}");
    let whole = format!("ping -c 1 -M do -s 1392 {SERVER}");
    sites.client.sh(&format!("{whole} -W 60")).unwrap();
    // A smaller WAN MTU lowers the tunnel's MTU. Packets without the DF bit are fragmented.
    sites.london.ip("link set to-tokyo mtu 1400").unwrap();
    sites.tokyo.ip("link set to-london mtu 1400").unwrap();
    let narrowed = || sites.client.sh(&format!("{whole} -W 1; true")).unwrap().contains("1340");
    eventually("the tunnel's MTU follows the WAN's", DEADLINE, narrowed);
    // Each end notices the change only when it sends a large datagram.
    let large = vec![7; 5000];
    let asked = || ask_udp(&sites.client, at(SERVER, DNS), &large, SHORT).is_ok_and(|ip| ip == TOKYO_LAN);
    eventually("both ends have lowered their MTU", DEADLINE, asked);
}

#[test]
fn a_full_packet_that_waits_for_a_session_lowers_no_path_mtu() {
    require!(PRODUCT);
    let World { cluster: Cluster { mut london, tokyo, .. }, _mirrors, sites } = World::new("no-session");
    let settings = tokyo.settings().clone();
    tokyo.stop().unwrap();
    let _draining = london.reload().unwrap();
    let full = [7; 1452];
    for server in [SERVER, SERVER_V6] {
        assert!(ask_udp(&sites.client, at(server, DNS), &full, SHORT).is_err());
    }
    let _tokyo = Agent::start(&sites.tokyo, settings).unwrap();
    for server in [SERVER, SERVER_V6] {
        eventually("the tunnel is back", DEADLINE, || ask_udp(&sites.client, at(server, DNS), &full, SHORT).is_ok());
        let route = sites.client.sh(&format!("ip route get {server}")).unwrap();
        assert!(!route.contains("mtu"), "{route}");
    }
}

// accepts: 001-12, 001-69, 001-74, 001-75, 002-61
#[test]
fn the_tunnel_port_is_open_from_the_start_and_the_reconciler_logs_its_changes() {
    require!(PRODUCT);
    let mut lab = Lab::new("port").unwrap();
    let (near, far) = (lab.host("near").unwrap(), lab.host("far").unwrap());
    lab.veth(&near, &far, &["10.71.0.1/30"], &["10.71.0.2/30"]).unwrap();
    let unbootstrapped = Agent::start(&far, AgentSettings::new(lab.scratch(), "far")).unwrap();
    assert!(udp_port_is_open(&near, TOKYO_WAN), "the port is open before bootstrap");
    assert!(!udp_port_is_open(&far, LONDON_WAN), "the port is closed on a host without an agent");
    drop((unbootstrapped, lab));

    let sites = TwoSites::build(Lab::new("lines").unwrap(), Profile::CLEAN, 1).unwrap();
    // The agent enables IP forwarding for as long as it has services.
    sites.tokyo.sysctl("net/ipv4/ip_forward", "0").unwrap();
    sites.tokyo.sysctl("net/ipv6/conf/all/forwarding", "0").unwrap();
    // The tunnel also works with strict reverse path filtering.
    for host in [&sites.london, &sites.tokyo] {
        host.sysctl("net/ipv4/conf/all/rp_filter", "1").unwrap();
    }
    let forwards = |host: &Host| {
        let read = |key: &str| host.sh(&format!("cat /proc/sys/net/{key}")).unwrap();
        (read("ipv4/ip_forward"), read("ipv6/conf/all/forwarding"))
    };
    let world = World::on(sites);
    assert!(udp_port_is_open(&world.sites.client, TOKYO_WAN) && udp_port_is_open(&world.sites.tokyo, LONDON_WAN));
    assert_eq!(forwards(&world.sites.tokyo), ("1\n".into(), "1\n".into()));
    let log = world.cluster.london.log().unwrap();
    let line = |part: &str| log.lines().any(|l| l.contains("component=iptunmgr reconciler=iptun") && l.contains(part));
    assert!(line("started") && line("applied tunnel config: 1 services, 1 peers, via arctic-tun0"), "{log}");

    let services: Vec<serde_json::Value> = world.cluster.operator.json(&["services", "list"]).unwrap();
    let id = services[0]["id"].as_str().unwrap().to_owned();
    world.cluster.operator.ok(&["services", "delete", &id, "--yes"]).unwrap();
    eventually("the service is gone from the tunnel", DEADLINE, || {
        let table = |host: &Host| host.sh("nft list table inet arctic_iptun").unwrap();
        !table(&world.sites.tokyo).contains("masquerade") && !table(&world.sites.london).contains("10.71.2.0/24")
    });
    eventually("forwarding is off again", DEADLINE, || forwards(&world.sites.tokyo) == ("0\n".into(), "0\n".into()));
    let World { cluster: Cluster { tokyo: agent, london: _london, .. }, sites, .. } = world;
    assert!(agent.stop().unwrap().success());
    // The tunnel device stays out of the way: it has no route in the main table and only its own address.
    let own = "ip route show dev arctic-tun0; ip -o address show dev arctic-tun0 | grep -v ' 251.97.0.0/32 '; true";
    assert_eq!(sites.london.sh(own).unwrap(), "");
}

#[test]
fn a_default_route_keeps_neighbour_discovery_and_a_deleted_peer_is_cut_off() {
    require!(PRODUCT);
    let world = World::new("untrust");
    // A route that covers the hosts' own links must not break neighbour discovery on them.
    let services: Vec<serde_json::Value> = world.cluster.operator.json(&["services", "list"]).unwrap();
    let id = services[0]["id"].as_str().unwrap();
    world.cluster.operator.ok(&["routes", "add", "--service", id, "--dest-cidr", "::/0"]).unwrap();
    let covers = || world.sites.london.sh("nft list table inet arctic_iptun").unwrap().contains("ip6 daddr ::/0");
    eventually("the route is applied", DEADLINE, covers);
    for host in world.sites.hosts() {
        host.ip("-6 neigh flush all").unwrap();
    }
    ping(&world.sites.client, "fd71:1::1".parse().unwrap());
    assert_eq!(world.seen_from(SERVER_V6, DEADLINE).unwrap(), tokyo_lan_v6());

    let operator = Cli::new(&world.sites.tokyo, &world.sites.lab.scratch().join("operator")).unwrap();
    let url = format!("http://127.0.0.1:{API_PORT}");
    let peers: Vec<serde_json::Value> = operator.json(&["peers", "list", "--url", &url]).unwrap();
    let london = peers.iter().find(|p| p["is_local"] == false).and_then(|p| p["id"].as_str()).unwrap().to_owned();
    operator.ok(&["peers", "delete", &london, "--yes", "--url", &url]).unwrap();
    let tunnelled = || world.seen_from(SERVER, SHORT).is_ok_and(|ip| ip == TOKYO_LAN);
    // The engine learns of a change before the rules are updated, so the rules show that both are done.
    let exit_rules = || world.sites.tokyo.sh("nft list table inet arctic_iptun").unwrap();
    eventually("tokyo has applied the deletion", DEADLINE, || !exit_rules().contains("masquerade"));
    assert!((0..3).all(|_| !tunnelled()), "a datagram of the client left from tokyo");
}
