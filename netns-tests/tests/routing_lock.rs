//! Tests that each lock of a fail-closed route works alone, and that damaged rules leave nothing unencrypted (dataplane.md §7).

use crate::leaks::{PlaintextCounter, carrying, connect, nft, pass};
use crate::segments::{Flag, RawSegment};
use crate::support::{Namespace, in_namespace, sh};
use anyhow::ensure;
use arctic_host::kernel::{
    Capture, Family, Kernel, MarkMask, RoutingLock, Ruleset, sample_rulesets, testing::gateways::source,
};
use arctic_linux::LinuxKernel;
use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from, seen_from_within, trickle_during};
use netns_tests::topology::{
    CLIENT, CLIENT_V6, LONDON_LAN, LONDON_WAN, Profile, SERVER, SERVER_NET, SERVER_V6, TOKYO_WAN, TwoSites, at,
};
use netns_tests::world::{
    DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, World, assert_carried, exit_towards, wait, wait_until_proven,
};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::Write;
use std::net::{IpAddr, Ipv6Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::slice;

/// Deletes Arctic's policy rules, as systemd-networkd does when it starts.
const DELETE_POLICY_RULES: &str = "for f in -4 -6; do while ip $f rule del protocol 97 2>/dev/null; do :; done; done";
const ONLY_DEFAULT_ROUTES: &str = "for f in -4 -6; do ip $f route | awk '/ via /{print $1, $3}' | while read net hop; do \
                                   ip $f route del $net; ip $f route replace default via $hop; done; done";
const SSH_PORT: u16 = 22;
const TALK_PORT: u16 = 7100;

fn fail_closed(name: &str, london_rules: &str) -> World {
    let world = carrying(name, london_rules);
    world.cluster.operator.ok(&["services", "update", &world.tcp, "--fail-closed", "--wait"]).unwrap();
    world
}

/// Runs `work` while london's agent cannot repair anything.
fn while_paused(world: &mut World, work: impl FnOnce(&TwoSites)) {
    let pid = world.cluster.london.process().pid();
    world.sites.london.sh(&format!("kill -STOP {pid}")).unwrap();
    work(&world.sites);
    world.sites.london.sh(&format!("kill -CONT {pid}")).unwrap();
}

/// Sends TCP and UDP to the server in both families, from the client and from the gateway, and expects no response.
fn assert_blocked(TwoSites { client, london, .. }: &TwoSites) {
    std::thread::scope(|scope| {
        for (from, to) in [client, london].into_iter().flat_map(|from| [(from, SERVER), (from, SERVER_V6)]) {
            scope
                .spawn(move || assert!(seen_from_within(from, at(to, MIRROR_PORT), SHORT).is_err(), "TCP from {from}"));
            scope.spawn(move || {
                assert!(ask_udp(from, at(to, DNS), b"secret", SHORT).is_err(), "UDP from {from} to {to}")
            });
        }
    });
}

fn kernel_state(host: &Host) -> String {
    host.sh("ip -4 rule; ip -6 rule; ip -4 route show table all; ip -6 route show table all; ip link").unwrap()
}

#[test]
fn either_lock_alone_stops_a_fail_closed_route() {
    require!(PRODUCT);
    let mut world = fail_closed("either", "");
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    let assert_no_leak = || assert_eq!(plaintext.packets(), 0);
    for damage in ["nft flush ruleset", DELETE_POLICY_RULES, "nft flush ruleset; ip link del arctic-guard"] {
        assert_carried(&world.sites.client);
        assert_carried(&world.sites.london);
        while_paused(&mut world, |sites| {
            sites.london.sh(damage).unwrap();
            assert_blocked(sites);
        });
        assert_no_leak();
        world.wait_until_carried(DEADLINE);
        wait("the lock is repaired", DEADLINE, || {
            let route = world.sites.london.sh(&format!("ip route get {SERVER}"))?;
            ensure!(route.contains("arctic-guard") && route.contains(&format!("src {LONDON_WAN}")), "{route}");
            Ok(())
        });
    }
    assert!(world.cluster.london.stop().unwrap().success());
    world.sites.london.sh("nft flush ruleset").unwrap();
    assert_blocked(&world.sites);
    assert_no_leak();

    world.cluster.operator.ok(&["agent", "clear"]).unwrap();
    let state = kernel_state(&world.sites.london);
    assert!(!state.contains("proto 97") && !state.contains("arctic"), "{state}");
    assert_eq!(seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT);
}

/// A firewall saves the fwmark of the proxy's segment in the connection, and Arctic replaces it there a moment later. On
/// another processor, the firewall can restore it to a local client's segment in between. This firewall does so every time.
fn assert_that_the_fwmark_of_the_proxy_leaks_nothing(world: World) {
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    let TwoSites { london, server, .. } = &world.sites;
    let listener = server.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, TALK_PORT))).unwrap();
    let connect = |to| london.run(|| TcpStream::connect(at(to, TALK_PORT))).unwrap();
    let clients = [[SERVER, SERVER_V6]; 2].map(|servers| servers.map(connect));
    let _accepted = [(); 4].map(|()| listener.accept().unwrap());

    // The clients must not learn of the stop, so that they can still send afterwards.
    let deaf = format!("chain deaf {{ type filter hook input priority 0; tcp sport {TALK_PORT} drop; }}");
    // The label 96 says that the flow is carried, and the fwmark is that of the agent's sockets.
    let restore = format!("tcp dport {TALK_PORT} ct label set 96 meta mark set 0xfff00000 counter");
    let restoring = format!("chain restoring {{ type route hook output priority mangle; {restore}; }}");
    london.sh(&format!("nft 'table inet marks {{ {deaf}; {restoring}; }}'")).unwrap();
    let send = |clients: &[TcpStream]| {
        clients.iter().for_each(|mut client| client.write_all(b"secret").unwrap());
    };

    send(&clients[0]);
    world.cluster.london.stop().unwrap();
    let before = london.sh("nft list table inet marks").unwrap();
    send(&clients[1]);

    assert_blocked(&world.sites);
    assert_ne!(london.sh("nft list table inet marks").unwrap(), before, "no segment got the fwmark after the stop");
    assert_eq!(plaintext.packets(), 0);
}

#[test]
fn a_local_client_cannot_pass_the_locks_with_the_fwmark_of_the_proxy() {
    require!(PRODUCT);
    assert_that_the_fwmark_of_the_proxy_leaks_nothing(fail_closed("borrowed-mark", ""));
}

#[test]
fn a_local_client_cannot_pass_a_hold_with_the_fwmark_of_the_proxy() {
    require!(PRODUCT);
    let world = World::prepared("borrowed-hold", Profile::CLEAN, |sites| {
        // A network is held only if the default route leads there, and the target cannot prove its key that way.
        sites.london.sh(ONLY_DEFAULT_ROUTES).unwrap();
        let drop = "tcp dport 8080 ip daddr 10.71.2.0/23 drop; tcp dport 8080 ip6 daddr fd71:2::/31 drop";
        let chain = format!("chain unproved {{ type filter hook prerouting priority -400; {drop}; }}");
        sites.tokyo.sh(&format!("nft 'table inet unproved {{ {chain}; }}'")).unwrap();
    });
    world.wait_until_carried(DEADLINE);
    assert_that_the_fwmark_of_the_proxy_leaks_nothing(world);
}

#[test]
fn busy_connections_leak_nothing_while_the_agent_stops() {
    require!(PRODUCT);
    let world = fail_closed("stopping", "");
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    let TwoSites { client, london, server, .. } = &world.sites;
    let listener = server.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, TALK_PORT))).unwrap();
    let connect_ends = |(from, to): (&Host, IpAddr)| {
        let near = from.run(|| TcpStream::connect(at(to, TALK_PORT))).unwrap();
        [near, listener.accept().unwrap().0]
    };
    let ways = [client, london].into_iter().flat_map(|from| [(from, SERVER), (from, SERVER_V6)]);
    let ends = Vec::from_iter(ways.cycle().take(16).flat_map(connect_ends));

    // The proxy passes data on for a moment after the agent has deleted its conntrack entries.
    trickle_during(&ends, || world.cluster.london.stop().unwrap());

    assert_blocked(&world.sites);
    assert_eq!(plaintext.packets(), 0);
}

/// What the firewall can tell about the socket of a segment.
#[derive(Debug, Clone, Copy)]
struct Sender {
    mark: u32,
    /// Whether it sees a transparent socket. It sees none once a proxy has closed its socket.
    is_transparent: bool,
}

const UNKNOWN_SENDER: Sender = Sender { mark: 0, is_transparent: false };

/// Sends an ACK that belongs to no connection.
fn send_ack(host: &Host, sender: Sender, from: SocketAddrV4, to: SocketAddrV4) {
    let segment = RawSegment::new(host, from, to, Flag::Ack).unwrap();
    segment.socket.set_ip_transparent_v4(sender.is_transparent).unwrap();
    segment.socket.set_mark(sender.mark).unwrap();
    segment.send().unwrap();
}

/// This is the moment that the previous test provokes: conntrack sees the proxy's segment first, and then the client's.
#[test]
fn a_segment_of_the_proxy_does_not_make_its_clients_segments_replies() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("revived").unwrap(), Profile::CLEAN, 1).unwrap();
    let TwoSites { client, london, tokyo, .. } = &sites;
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    let (IpAddr::V4(client_ip), IpAddr::V4(server_ip)) = (CLIENT, SERVER) else { unreachable!() };
    // The client's kernel would answer with a reset, which ends the entry.
    nft(client, "table ip quiet { chain in { type filter hook input priority 0; meta l4proto tcp drop; }; }");

    let install = |guards: &[Capture]| {
        let ruleset = Ruleset { guards: guards.to_vec(), has_labels: true, ..Ruleset::default() };
        london.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async { LinuxKernel::open().unwrap().replace_tables(&ruleset).await.unwrap() });
        });
    };
    let mut ports = TALK_PORT..;
    let mut passes_as_reply = |sender| {
        let port = ports.next().unwrap();
        let [near, far] = [client_ip, server_ip].map(|ip| SocketAddrV4::new(ip, port));
        let before = plaintext.packets();
        send_ack(london, sender, far, near);
        send_ack(client, UNKNOWN_SENDER, near, far);
        // The ping follows the segment, so the segment has been judged when the reply arrives.
        client.sh(&format!("ping -c1 -W5 {LONDON_LAN}")).unwrap();
        plaintext.packets() > before
    };

    let of_route = source(&[SERVER_NET]).captures.remove(0);
    let of_interface = Capture { route: None, dest: None, interface: Some("to-client".into()), ..of_route.clone() };
    let proxy = Sender { mark: MarkMask::default().own(), is_transparent: true };
    let other_proxy = Sender { mark: 0, ..proxy };
    for firewall in ["", "meta mark set 0;"] {
        nft(
            london,
            &format!("table ip marks {{ chain out {{ type route hook output priority mangle; {firewall} }}; }}"),
        );
        for guard in [&of_route, &of_interface] {
            install(slice::from_ref(guard));
            for sender in [proxy, UNKNOWN_SENDER] {
                assert!(!passes_as_reply(sender), "{sender:?} beside {firewall:?} and {guard:?}");
            }
            assert!(passes_as_reply(other_proxy), "another proxy is left alone beside {firewall:?} and {guard:?}");
        }
    }
}

#[test]
fn replies_pass_both_locks_and_those_of_ssh_pass_routing_alone() {
    require!(PRODUCT);
    let check = "table inet rpf { chain in { type filter hook prerouting priority 10; \
                 iifname to-tokyo meta nfproto ipv4 fib saddr . mark . iif oif missing drop; }; }";
    let world = carrying("replies", check);
    let TwoSites { client, london, server, .. } = &world.sites;
    london.sysctl("net/ipv4/conf/to-tokyo/rp_filter", "1").unwrap();
    world.cluster.operator.ok(&["services", "update", &world.tcp, "--fail-closed", "--wait"]).unwrap();
    let servers =
        [(client, at(CLIENT, MIRROR_PORT)), (london, at(LONDON_WAN, MIRROR_PORT)), (london, at(LONDON_WAN, SSH_PORT))];
    let _servers = servers.map(|(host, address)| TcpService::mirror(host, address).unwrap());
    let all_respond =
        || servers.iter().for_each(|(_, address)| assert_eq!(seen_from(server, *address).unwrap(), SERVER));
    all_respond();
    assert!(world.cluster.london.stop().unwrap().success());
    all_respond();
    london.sh("nft flush ruleset").unwrap();
    assert_eq!(seen_from(server, at(LONDON_WAN, SSH_PORT)).unwrap(), SERVER);

    let restarted = Agent::start(london, AgentSettings::new(world.sites.lab.scratch(), "london")).unwrap();
    world
        .cluster
        .operator
        .ok(&["services", "update", &world.tcp, "--no-fail-closed", "--fail-open", "--wait"])
        .unwrap();
    assert!(restarted.stop().unwrap().success());
    assert_eq!(london.sh("cat /proc/sys/net/ipv4/conf/to-tokyo/rp_filter").unwrap().trim(), "1");
}

/// Returns a script that installs the usual rules against forged senders on one interface.
fn reverse_path_checks(link: &str) -> String {
    let mut script = "set -e; nft add table inet edge\n".to_owned();
    for (n, priority) in [-450, -150, 10, 1000].into_iter().enumerate() {
        script += &format!(
            "nft 'add chain inet edge check{n} {{ type filter hook prerouting priority {priority}; iifname != {link} accept; \
             fib saddr . iif oif missing drop; fib saddr . mark . iif oif missing drop; }}'\n"
        );
    }
    for program in ["iptables-nft", "ip6tables-nft"] {
        script += &format!("{program} -t raw -A PREROUTING -i {link} -m rpfilter --invert -j DROP\n");
        script += &format!("{program} -t mangle -A PREROUTING -i {link} -m rpfilter --validmark --invert -j DROP\n");
    }
    script
}

#[test]
fn reverse_path_checks_cut_nobody_off_under_a_default_route() {
    require!(PRODUCT);
    let world = fail_closed("forged", "");
    let TwoSites { client, london, server, .. } = &world.sites;
    london.sh(&reverse_path_checks("to-tokyo")).unwrap();
    world.cluster.operator.ok(&["routes", "add", "default", "--service", &world.tcp, "--wait"]).unwrap();

    let gateway = [LONDON_WAN, "fd71::1".parse().unwrap()];
    let servers = [(london, gateway[0]), (london, gateway[1]), (client, CLIENT), (client, CLIENT_V6)];
    let _tcp = servers.map(|(host, address)| TcpService::mirror(host, at(address, SSH_PORT)).unwrap());
    let _udp = servers.map(|(host, address)| DatagramService::udp_mirror(host, at(address, DNS)).unwrap());
    let assert_all_respond = || {
        for (_, address) in servers {
            seen_from(server, at(address, SSH_PORT)).unwrap();
            ask_udp(server, at(address, DNS), b"who asks", DEADLINE).unwrap();
            server.sh(&format!("ping -c 1 -W {} {address}", DEADLINE.as_secs())).unwrap();
        }
    };
    assert_all_respond();
    assert_carried(client);

    assert!(world.cluster.london.stop().unwrap().success());
    assert_all_respond();

    london.sh(&format!("nft flush ruleset; {}", reverse_path_checks("to-tokyo"))).unwrap();
    for address in gateway {
        seen_from(server, at(address, SSH_PORT)).unwrap();
    }
    assert_blocked(&world.sites);
}

/// Gives this namespace an uplink, `wan`, and returns the namespace at its other end, which has the server's addresses.
fn provider() -> Namespace {
    let provider = Namespace::new();
    sh(&format!(
        "set -e; ip link add wan up type veth peer name wan netns {}
         ip address add 10.71.0.1/24 dev wan; ip route add default via 10.71.0.2
         ip address add fd71::1/64 dev wan nodad; ip route add default via fd71::2",
        provider.id
    ));
    provider.sh(&format!(
        "set -e; ip link set wan up; ip address add 10.71.0.2/24 dev wan; ip address add fd71::2/64 dev wan nodad
         ip address add {SERVER} dev lo; ip address add {SERVER_V6} dev lo"
    ));
    provider
}

/// Installs the routing lock of a default route in this namespace, without any firewall rule.
async fn lock_everything() {
    let sample = sample_rulesets().swap_remove(5);
    let route =
        |family: Family| Capture { source: None, dest: Some(family.everything()), ..sample.captures[1].clone() };
    let ruleset = Ruleset {
        guards: Family::BOTH.map(route).into(),
        own_networks: ["10.71.0.0/24", "fd71::/64"].map(|net| net.parse().unwrap()).into(),
        ..Ruleset::default()
    };
    let lock = RoutingLock::needed_by(&ruleset, &[].into());

    let kernel = LinuxKernel::open().unwrap();
    kernel.set_routing_lock(&lock).await.unwrap();
    assert!(!kernel.set_routing_lock(&lock).await.unwrap(), "the lock reads back as it was written");
}

#[test]
fn the_bare_lock_lets_reverse_path_checks_tell_real_senders_from_forged_ones() {
    in_namespace(|| async {
        let provider = provider();
        sh("set -e; ip link add lan up type veth peer name other; ip link set other up");
        sh(&reverse_path_checks("wan"));
        lock_everything().await;

        for (gateway, real, forged) in [("10.71.0.1", SERVER, CLIENT), ("fd71::1", SERVER_V6, CLIENT_V6)] {
            sh(&format!("ip route add {forged} dev lan"));
            provider.sh(&format!("ip address add {forged} dev lo"));
            let socket = UdpSocket::bind((gateway, DNS)).unwrap();
            socket.set_read_timeout(Some(DEADLINE)).unwrap();
            for source in [forged, real] {
                provider.run(move || UdpSocket::bind((source, 0))?.send_to(b"x", (gateway, DNS))).unwrap();
            }
            assert_eq!(socket.recv_from(&mut [0]).unwrap().1.ip(), real);
        }
    });
}

#[test]
fn the_bare_lock_stops_the_packets_that_resemble_a_reverse_path_check() {
    in_namespace(|| async {
        let _provider = provider();
        sh("sysctl -qw net.ipv4.ping_group_range='0 0'");
        sh(&format!(
            "nft 'table inet host {{ counter clear {{}}; chain marking {{ type route hook output priority mangle; }}; \
             chain leaving {{ type filter hook postrouting priority 0; \
             oifname wan ip daddr {SERVER} counter name clear; oifname wan ip6 daddr {SERVER_V6} counter name clear; }}; }}'"
        ));
        let has_leaked = || !sh("nft reset counter inet host clear").contains("packets 0 ");
        UdpSocket::bind("[::]:0").unwrap().send_to(b"x", at(SERVER_V6, DNS)).unwrap();
        assert!(has_leaked());
        lock_everything().await;

        // A new fwmark makes the kernel route a packet again, with less knowledge of it.
        for rule in ["counter", "meta mark set 2"] {
            sh(&format!("nft add rule inet host marking {rule}"));
            for to in [SERVER, SERVER_V6] {
                send_odd_packets(to);
                assert!(!has_leaked(), "to {to} with the rule {rule}");
            }
        }

        // This setting overwrites that of every device.
        sh("sysctl -qw net.ipv6.conf.all.ignore_routes_with_linkdown=0");
        lock_everything().await;
        send_odd_packets(SERVER_V6);
        assert!(!has_leaked(), "after a repair");
    });
}

/// Sends packets without ports, and packets whose port no range of a policy rule can include.
fn send_odd_packets(to: IpAddr) {
    let open = |kind, protocol| Socket::new(Domain::for_address(at(to, 0)), kind, Some(protocol)).unwrap();
    let (icmp, echo_request) = if to.is_ipv4() { (Protocol::ICMPV4, 8) } else { (Protocol::ICMPV6, 128) };
    let message = [echo_request, 0, 0, 0, 0, 0, 0, 0];
    let gre = Protocol::from(47);
    for (kind, protocol, port) in
        [(Type::DGRAM, icmp, 0), (Type::RAW, icmp, 0), (Type::RAW, gre, 0), (Type::DGRAM, Protocol::UDP, u16::MAX)]
    {
        let socket = open(kind, protocol);
        socket.send_to(&message, &at(to, port).into()).unwrap();
        socket.connect(&at(to, port).into()).unwrap();
        socket.send(&message).unwrap();
    }
    open(Type::STREAM.nonblocking(), Protocol::TCP).connect(&at(to, u16::MAX).into()).unwrap_err();
}

#[test]
fn the_bare_lock_keeps_the_source_address_and_mtu_of_a_vpn_with_its_own_table() {
    in_namespace(|| async {
        let _provider = provider();
        sh("set -e; ip link add mesh up mtu 1380 type veth peer name other; ip link set other up
            ip address add 100.64.0.1/32 dev mesh; ip address add fd7a::1/128 dev mesh nodad
            ip -4 rule add priority 20000 lookup 52; ip -6 rule add priority 20000 lookup 52
            ip route add 100.64.0.2 dev mesh table 52; ip route add fd7a::2 dev mesh table 52
            ip route add 172.21.0.0/24 dev mesh table 52 mtu 1300
            ip rule add priority 20001 to 172.20.0.0/16 lookup 1053; ip route add default dev mesh table 1053
            ip -6 rule add priority 20002 lookup 54; seq -f 'route add fd7b::%g dev mesh table 54' 5000 | ip -batch -");
        lock_everything().await;

        for (to, source, mtu) in [
            ("100.64.0.2", "100.64.0.1", 1380),
            ("fd7a::2", "fd7a::1", 1380),
            ("172.21.0.9", "100.64.0.1", 1300),
            ("172.20.3.4", "100.64.0.1", 1380),
        ] {
            let route = sh(&format!("ip route get {to}"));
            let expected = ["dev arctic-guard", &format!("src {source} "), &format!("mtu {mtu}")];
            assert!(expected.iter().all(|part| route.contains(part)), "{route}");
        }
        assert!(!sh("ip -6 route show table 613").contains("fd7b:"), "a large table is not copied");
    });
}

#[test]
fn routing_alone_stops_the_fragments_and_unbound_sockets_of_a_route_with_a_source_and_ports() {
    require!(PRODUCT);
    let world = carrying("narrow", "");
    let TwoSites { client, london, tokyo, .. } = &world.sites;
    let operator = &world.cluster.operator;
    let ports = format!("udp/{DNS}");
    let add = ["routes", "add", "--service", &world.tcp, "--dest-cidr", SERVER_NET, "--ports", &ports, "--source-cidr"];
    for source in [CLIENT, LONDON_WAN] {
        operator.ok(&[&add[..], &[&format!("{source}/32")]].concat()).unwrap();
    }
    operator.ok(&["routes", "delete", "--service", &world.tcp, "--route", "1", "--yes"]).unwrap();
    operator.ok(&["services", "update", &world.tcp, "--fail-closed", "--wait"]).unwrap();
    assert!(world.cluster.london.stop().unwrap().success());
    london.sh("nft flush ruleset").unwrap();
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    for from in [client, london] {
        assert!(ask_udp(from, at(SERVER, DNS), b"secret", SHORT).is_err(), "from {from}");
        let socket = from.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.send_to(&[0; 4000], at(SERVER, DNS)).unwrap();
    }
    assert_eq!(plaintext.packets(), 0);
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT, "other ports take plain routing");
}

#[test]
fn a_captured_packet_is_dropped_while_routing_does_not_lead_it_to_the_agent() {
    require!(PRODUCT);
    let mut world = carrying("misrouted", "");
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    for damage in [DELETE_POLICY_RULES, "ip link set arctic-tun0 down", "ip link del arctic-tun0"] {
        let sessions = [&world.sites.client, &world.sites.london].map(|from| connect(from, at(SERVER, ECHO_PORT)));
        sessions.iter().for_each(|session| pass(session, session).unwrap());
        while_paused(&mut world, |sites| {
            sites.london.sh(damage).unwrap();
            sessions.iter().for_each(|mut session| session.write_all(b"x").unwrap());
            assert_blocked(sites);
        });
        world.wait_until_carried(DEADLINE);
        sessions.iter().for_each(|session| pass(session, session).unwrap());
        assert_eq!(plaintext.packets(), 0, "after {damage}");
    }
}

#[test]
fn connections_that_escape_a_flush_are_ended_and_older_ones_stay() {
    require!(PRODUCT);
    let track = "table inet track { chain in { type filter hook input priority 0; ct state established accept; }; }";
    let mut world = carrying("escaped", track);
    let route = |verb: &str, rest: &[&str], world: &World| {
        world.cluster.operator.ok(&[&["routes", verb, "--service", &world.tcp, "--wait"], rest].concat()).unwrap();
    };
    route("delete", &["--route", "1", "--yes"], &world);
    let older = connect(&world.sites.client, at(SERVER, ECHO_PORT));
    route("add", &["--dest-cidr", SERVER_NET], &world);
    wait_until_proven(&world.sites.london);
    let mut escaped = vec![];
    while_paused(&mut world, |TwoSites { client, london, .. }| {
        nft(london, &format!("flush ruleset\n{track}"));
        let ends: [(&Host, IpAddr); 3] = [(client, SERVER), (client, SERVER_V6), (london, SERVER)];
        escaped.extend(ends.map(|(from, to)| connect(from, at(to, ECHO_PORT))));
        escaped.iter().for_each(|session| pass(session, session).unwrap());
    });
    wait("an event says so", DEADLINE, || {
        let events = world.cluster.operator.ok(&["events", "--type", "drift.repaired"])?;
        ensure!(events.contains("ended 3 connections"), "{events}");
        Ok(())
    });
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    for session in &escaped {
        assert_eq!(pass(session, session).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
    assert_eq!(plaintext.packets(), 0);
    pass(&older, &older).unwrap();

    world.cluster.operator.ok(&["services", "update", &world.tcp, "--fail-closed", "--wait"]).unwrap();
    assert!(pass(&older, &older).is_err(), "a fail-closed route ends the older connection too");
}

#[test]
fn a_shaper_that_saves_its_whole_mark_does_not_send_the_gateways_requests_in_clear() {
    require!(PRODUCT);
    let save = "meta l4proto tcp meta mark set 0x10 ct mark set meta mark";
    for (n, hook) in ["route hook output", "filter hook postrouting"].into_iter().enumerate() {
        let shaper = format!("table inet shaper {{ chain out {{ type {hook} priority mangle; {save}; }}; }}");
        let world = carrying(&format!("shaper{n}"), "");
        nft(&world.sites.london, &shaper);
        let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
        for from in [&world.sites.london, &world.sites.client] {
            let session = connect(from, at(SERVER, ECHO_PORT));
            (0..3).for_each(|_| pass(&session, &session).unwrap_or_else(|e| panic!("{hook}, from {from}: {e}")));
        }
        assert_eq!(plaintext.packets(), 0, "{hook}");
    }
}

#[test]
fn under_a_default_route_the_gateways_datagrams_are_dropped_with_the_device_and_bound_sockets_leave() {
    require!(PRODUCT);
    let mut world = carrying("everything", "");
    let operator = &world.cluster.operator;
    operator.ok(&["routes", "add", "default", "--service", &world.tcp]).unwrap();
    for route in ["1", "2"] {
        operator.ok(&["routes", "delete", "--service", &world.tcp, "--route", route, "--yes", "--wait"]).unwrap();
    }
    // A more specific route of the host would come before Arctic's default route.
    world.sites.london.sh(ONLY_DEFAULT_ROUTES).unwrap();
    world.wait_until_carried(DEADLINE);
    wait("the gateway's own traffic is carried", DEADLINE, || {
        for to in [SERVER, SERVER_V6] {
            ensure!(ask_udp(&world.sites.london, at(to, DNS), b"who asks", SHORT)? == exit_towards(to));
        }
        Ok(())
    });
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    for to in [SERVER, SERVER_V6] {
        let before = plaintext.packets();
        world.sites.london.sh(&format!("ping -c 1 -W 30 -I to-tokyo {to}")).unwrap();
        assert_eq!(plaintext.packets(), before + 1, "a socket that is bound to the uplink takes plain routing");
    }
    while_paused(&mut world, |TwoSites { london, .. }| {
        london.sh("ip link set arctic-tun0 down").unwrap();
        for to in [SERVER, SERVER_V6] {
            assert!(ask_udp(london, at(to, DNS), b"secret", SHORT).is_err(), "to {to}");
        }
    });
    assert_eq!(plaintext.packets(), 2);
}

#[test]
fn an_icmp_error_about_a_flow_of_a_route_with_ports_does_not_leave_in_clear() {
    require!(PRODUCT);
    let world = carrying("quoted", "");
    let TwoSites { client, london, tokyo, server, .. } = &world.sites;
    let operator = &world.cluster.operator;
    operator.ok(&["routes", "add", "--service", &world.tcp, "--dest-cidr", SERVER_NET, "--ports", "udp/7100"]).unwrap();
    operator.ok(&["routes", "delete", "--service", &world.tcp, "--route", "1", "--yes", "--wait"]).unwrap();
    let far = server.run(|| UdpSocket::bind(at(SERVER, 7100))).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    for from in [client, london] {
        let near = from.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        near.send_to(b"x", at(SERVER, 7100)).unwrap();
        drop(near);
        far.send_to(b"secret", far.recv_from(&mut [0]).unwrap().1).unwrap();
        wait("the closed port causes an error", DEADLINE, || {
            ensure!(from.sh("nstat -asz IcmpOutDestUnreachs")?.split_whitespace().nth(2) != Some("0"));
            Ok(())
        });
    }
    assert_eq!(plaintext.packets(), 0);
}

#[test]
fn the_mark_of_exempt_traffic_neither_opens_the_firewall_nor_defeats_the_hosts_policy_rules() {
    require!(PRODUCT);
    let rules = format!(
        "table inet host {{
            chain in {{ type filter hook input priority 0; meta mark & 0xfff00000 != 0 accept; tcp dport {ECHO_PORT} drop; }}
            chain out {{ type route hook output priority mangle; tcp sport {MIRROR_PORT} meta mark set 2; }}
        }}"
    );
    let world = fail_closed("exempt", &rules);
    let TwoSites { london, server, .. } = &world.sites;
    let _servers = [ECHO_PORT, MIRROR_PORT].map(|port| TcpService::mirror(london, at(LONDON_WAN, port)).unwrap());
    assert!(seen_from_within(server, at(LONDON_WAN, ECHO_PORT), SHORT).is_err(), "the input chain still drops");

    // Only the rule for the host's own mark leads back to the server.
    let divert = format!(
        "ip route add {SERVER} via {TOKYO_WAN} table 100 && ip rule add priority 20000 fwmark 2 lookup 100 && \
         ip route add {SERVER} dev to-client src {LONDON_WAN}"
    );
    london.sh(&divert).unwrap();
    wait("the reply follows the host's rule", DEADLINE, || {
        seen_from_within(server, at(LONDON_WAN, MIRROR_PORT), SHORT).map(drop)
    });
}

#[test]
fn deleting_a_wide_route_leaves_the_lock_of_a_narrow_one() {
    require!(PRODUCT);
    let world = fail_closed("wider", "");
    let routes = |arguments: &[&str]| {
        world.cluster.operator.ok(&[&["routes"], arguments, &["--service", &world.tcp, "--wait"]].concat()).unwrap();
    };
    let add = ["add", "--source-cidr", "10.71.1.0/24", "--dest-cidr", "10.71.9.0/24"];
    routes(&[&add[..], &["--ports", "udp"]].concat());
    routes(&add);
    routes(&["delete", "--route", "4", "--yes"]);
    let rules = world.sites.london.sh("ip rule").unwrap();
    let of_network: Vec<_> =
        rules.lines().filter(|rule| rule.contains("10.71.9.0/24") && !rule.contains("lookup 611")).collect();
    assert!(of_network.iter().any(|rule| rule.contains("ipproto udp")), "{rules}");
    assert!(of_network.iter().all(|rule| rule.contains("ipproto")), "{rules}");
}

/// Without that rule, a reply through the next device would offload its IPv6 flow with the plain route.
#[test]
fn the_rule_for_offloaded_flows_outlasts_the_device() {
    require!(PRODUCT);
    let world = carrying("successor", "");
    let london = &world.sites.london;
    let mut has_lost_rule = false;
    london.sh("ip link delete arctic-tun0").unwrap();
    wait("the agent has a new device", DEADLINE, || {
        has_lost_rule |= !london.ip("-6 rule")?.contains("oif arctic-tun0");
        london.ip("link show arctic-tun0").map(drop)
    });
    assert!(!has_lost_rule);
}

/// The agent can find a device that is not ready while it replaces its own: that of a draining process, or its next one.
#[test]
fn datagrams_stay_captured_while_the_host_has_only_a_device_that_is_not_ready() {
    require!(PRODUCT);
    let world = carrying("unready", "");
    let TwoSites { client, london, tokyo, .. } = &world.sites;
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    london.sh("ip link add arctic-tun9 type veth && ip link set arctic-tun9 up && ip link delete arctic-tun0").unwrap();
    let mut has_captured_only_tcp = false;
    wait("the agent has a new device", DEADLINE, || {
        socket.send_to(b"secret", at(SERVER, DNS))?;
        has_captured_only_tcp |= !london.sh("nft list table inet arctic_iptun")?.contains("svc_");
        london.ip("link show arctic-tun0").map(drop)
    });
    world.wait_until_carried(DEADLINE);
    assert_eq!(plaintext.packets(), 0);
    assert!(!has_captured_only_tcp);
}
