//! Tests that the host's forward rules decide for captured TCP, and that its input chain and its settings do not.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::cluster::{serve_with, wait_for_table};
use netns_tests::datagram::{ask_udp, packet_sender};
use netns_tests::interfaces::{self, sysctl};
use netns_tests::lab::Host;
use netns_tests::service::seen_from;
use netns_tests::topology::{CLIENT, CLIENT_V6, Profile, SERVER, SERVER_V6, TOKYO_LAN, at};
use netns_tests::world::{
    DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SetOnDrop, World, assert_carried, eventually, exit_towards, wait,
};
use rustix::process::Signal;
use socket2::{Domain, Socket, Type};

const SERVERS: [IpAddr; 2] = [SERVER, SERVER_V6];

/// Gives london a firewall that refuses all input from its clients, and forwards only from `lan` into the tunnel.
fn guard(world: &World, lan: &str) {
    let rules = format!(
        r#"table inet fw {{ counter leaked {{ }}; counter dropped {{ }}; chain blocks {{ }}
        chain input {{ type filter hook input priority 0; iif lo accept; ct state established,related accept
            iifname != to-tokyo meta l4proto tcp reject with tcp reset; }}
        chain forward {{ type filter hook forward priority 0; policy drop; oifname to-tokyo counter name leaked
            ct state established,related accept; jump blocks; iifname "{lan}" oifname "arctic-tun0" accept; }}
        }}"#
    );
    nft(world, &rules);
}

fn guarded(name: &str) -> World {
    let world = World::new(name, Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    guard(&world, "to-client");
    world
}

fn nft(world: &World, commands: &str) -> String {
    world.sites.london.sh(&format!("nft '{commands}'")).unwrap()
}

fn block(world: &World, rule: &str) {
    nft(world, &format!("flush chain inet fw blocks; add rule inet fw blocks {rule}"));
}

fn has_counted(world: &World, counter: &str) -> bool {
    !nft(world, &format!("list counter inet fw {counter}")).contains("packets 0 ")
}

fn connect(client: &Host, to: SocketAddr) -> Result<TcpStream, ErrorKind> {
    let stream = client.run(|| TcpStream::connect_timeout(&to, DEADLINE)).map_err(|e| e.kind())?;
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    Ok(stream)
}

fn echo(mut stream: &TcpStream) -> Result<(), ErrorKind> {
    stream.write_all(&[7; 5000]).and_then(|()| stream.read_exact(&mut [0; 5000])).map_err(|e| e.kind())
}

#[track_caller]
fn assert_rejected(world: &World) {
    for server in SERVERS {
        assert_eq!(connect(&world.sites.client, at(server, ECHO_PORT)).err(), Some(ErrorKind::ConnectionRefused));
    }
}

#[test]
fn forward_rules_accept_reject_and_drop_captured_tcp() {
    require!(PRODUCT);
    let world = guarded("judged");
    let client = &world.sites.client;
    assert_carried(client);
    let open = SERVERS.map(|server| connect(client, at(server, ECHO_PORT)).unwrap());
    for stream in &open {
        echo(stream).unwrap();
        world.sites.london.sh("conntrack -F").unwrap();
        assert_eq!(echo(stream), Ok(()), "the forward chain accepts a connection that conntrack has lost");
    }
    block(&world, "tcp dport 7 reject with tcp reset");
    assert_rejected(&world);
    assert_carried(client);
    for stream in &open {
        // A late acknowledgement of the proxy can restore the entry, as that of a server does with plain routing.
        eventually("the rule ends a connection without an entry", DEADLINE, || {
            world.sites.london.sh("conntrack -F").unwrap();
            echo(stream).is_err()
        });
    }

    block(&world, &format!("ip saddr {CLIENT} tcp dport 7 counter name dropped drop"));
    let dropped = netns_tests::observer::open(client, (CLIENT, SERVER, ECHO_PORT)).unwrap();
    eventually("the rule has seen the SYN", DEADLINE, || has_counted(&world, "dropped"));
    assert_carried(client);
    assert!(dropped.peer_addr().is_err() && dropped.take_error().unwrap().is_none());
    assert!(!has_counted(&world, "leaked"));
}

#[test]
fn a_port_in_time_wait_and_a_port_forward_pass_the_forward_rules() {
    require!(PRODUCT);
    let world = guarded("reused");
    let (client, london) = (&world.sites.client, &world.sites.london);
    nft(
        &world,
        "table inet fw { chain nat { type nat hook prerouting priority dstnat; tcp dport 70 dnat ip to 10.71.2.2:7000
         tcp dport 70 dnat ip6 to [fd71:2::2]:7000; }; }",
    );
    let forwarded = ["10.71.1.1:70", "[fd71:1::1]:70"].map(|to| to.parse::<SocketAddr>().unwrap());
    for (port, to) in (20_000..).zip(SERVERS.map(|server| at(server, MIRROR_PORT)).into_iter().chain(forwarded)) {
        for _ in 0..3 {
            let mut socket = client.run(|| Socket::new(Domain::for_address(to), Type::STREAM, None)).unwrap();
            let any = if to.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0u16; 8]) };
            wait("the port is free", DEADLINE, || Ok(socket.bind(&at(any, port).into())?));
            // This is shorter than TIME-WAIT.
            socket.connect_timeout(&to.into(), DEADLINE / 2).unwrap();
            let mut seen = String::new();
            socket.read_to_string(&mut seen).unwrap();
            assert_eq!(seen.trim(), exit_towards(SERVERS[usize::from(to.is_ipv6())]).to_string());
        }
        wait("the proxy has closed first", DEADLINE, || {
            ensure!(london.sh("ss -Htn state time-wait")?.contains(&format!(":{port}")));
            Ok(())
        });
    }
    block(&world, "ct status dnat tcp dport 7000 reject with tcp reset");
    assert_eq!(forwarded.map(|to| connect(client, to).err()), [Some(ErrorKind::ConnectionRefused); 2]);
}

#[test]
fn clients_on_a_bridge_are_judged_and_carried_with_and_without_br_netfilter() {
    require!(PRODUCT);
    let world = World::prepared("bridge", Profile::CLEAN, |sites| {
        let bridge = "ip link add br0 up type bridge && ip addr flush to-client && ip link set to-client master br0 \
                      && ip addr add 10.71.1.1/24 dev br0 && ip addr add fd71:1::1/64 dev br0 nodad";
        sites.london.sh(bridge).unwrap();
    });
    let london = &world.sites.london;
    guard(&world, "br0");
    block(&world, "tcp dport 7 reject with tcp reset");
    let has_module = sysctl(london, "net/bridge/bridge-nf-call-iptables").is_ok();
    for on in 0..=u8::from(has_module) {
        london
            .sh(&format!("sysctl -ew net.bridge.bridge-nf-call-iptables={on} net.bridge.bridge-nf-call-ip6tables={on}"))
            .unwrap();
        eventually("the rules follow the setting", DEADLINE, || {
            nft(&world, "list table inet arctic").matches("br_netfilter").count() == 2 * usize::from(on)
        });
        world.wait_until_carried(DEADLINE);
        for syn_cookies in [2, 1] {
            london.sh(&format!("sysctl -w net.ipv4.tcp_syncookies={syn_cookies}")).unwrap();
            assert_carried(&world.sites.client);
            assert_rejected(&world);
        }
    }
    nft(
        &world,
        "table inet fw { chain save { type filter hook postrouting priority mangle; ct mark set meta mark; }; }",
    );
    london.sh("sysctl -w net.ipv4.tcp_syncookies=2").unwrap();
    assert_carried(&world.sites.client);
    assert!(!has_counted(&world, "leaked"));
}

#[test]
fn forward_rules_see_a_service_interface() {
    require!(interfaces::PRODUCT);
    let world = World::new("own-link", Profile::CLEAN);
    let (client, london) = (&world.sites.client, &world.sites.london);
    let flags = ["--requires-interface", "--desired-ipv4", "10.71.1.50/24"];
    let id = serve_with(&world.cluster.operator, &flags, &["10.71.0.0/16"]).unwrap();
    wait_for_table(london, &id[..15]).unwrap();
    wait("the interface has its address", DEADLINE, || client.sh("ping -c1 -W1 10.71.1.50").map(drop));
    guard(&world, &id[..15]);
    client.route("10.71.2.0/24", "10.71.1.50").unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
    let opened = || netns_tests::world::metric(london, "arctic_service_connections_total", &[&id, "opened"]);
    netns_tests::world::wait_for_metric("the service of the interface has carried it", 1, opened);
    block(&world, &format!("iifname {} meta l4proto tcp reject with tcp reset", &id[..15]));
    assert_eq!(connect(client, at(SERVER, MIRROR_PORT)).err(), Some(ErrorKind::ConnectionRefused));
}

#[test]
fn during_a_reload_the_rules_stay_in_force_and_nothing_takes_plain_routing() {
    require!(PRODUCT);
    let mut world = guarded("reloaded");
    block(&world, "tcp dport 7 reject with tcp reset");
    let (client, done) = (&world.sites.client, AtomicBool::new(false));
    let datagrams = client.run(|| std::net::UdpSocket::bind("0.0.0.0:0")).unwrap();
    let _old = thread::scope(|scope| {
        let _done = SetOnDrop(&done);
        scope.spawn(|| {
            while !done.load(Relaxed) {
                datagrams.send_to(b"x", at(SERVER, 9)).unwrap();
                assert_eq!(connect(client, at(SERVER, ECHO_PORT)).err(), Some(ErrorKind::ConnectionRefused));
            }
        });
        [(); 2].map(|()| {
            let old = world.cluster.london.reload().unwrap();
            assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
            old
        })
    });
    world.wait_until_carried(DEADLINE);
    assert!(!has_counted(&world, "leaked"));
    world.cluster.london.kill().unwrap();
    assert_eq!(interfaces::link(&world.sites.london, "arctic-tun0"), None, "the device ends with its process");
}

#[test]
fn a_connection_opens_with_a_syn_that_waited_until_the_kernel_had_forgotten_the_first() {
    require!(PRODUCT);
    let mut world = guarded("late-syn");
    let (client, london, agent) = (&world.sites.client, &world.sites.london, world.cluster.london.process());
    // The kernel would otherwise keep a half-open connection almost until the stopped agent counts as dead.
    london.sysctl("net/ipv4/tcp_synack_retries", "1").unwrap();
    let half_open = || london.sh("ss -Htn state syn-recv sport = 7").unwrap().lines().count();
    client
        .sh("nft 'table inet lossy { chain in { type filter hook input priority 0; tcp sport 7 counter drop; }; }'")
        .unwrap();
    agent.signal(Signal::STOP).unwrap();
    thread::scope(|scope| {
        let clients = [(); 7].map(|()| scope.spawn(|| echo(&connect(client, at(SERVER, ECHO_PORT))?)));
        // With this delay, the clients retransmit their SYNs before the listener retransmits its SYN-ACKs.
        #[allow(clippy::disallowed_methods)]
        thread::sleep(netns_tests::world::SHORT);
        agent.signal(Signal::CONT).unwrap();
        eventually("each client has lost a SYN-ACK", DEADLINE, || {
            let counted = client.sh("nft list table inet lossy").unwrap();
            (0..clients.len()).all(|fewer| !counted.contains(&format!("packets {fewer} ")))
        });
        agent.signal(Signal::STOP).unwrap();
        eventually("the kernel has forgotten them", DEADLINE, || half_open() == 0);
        client.sh("nft delete table inet lossy").unwrap();
        agent.signal(Signal::CONT).unwrap();
        assert_eq!(clients.map(|client| client.join().unwrap()), [Ok(()); 7]);
    });
}

#[test]
fn a_firewall_may_save_and_restore_the_whole_fwmark() {
    require!(PRODUCT);
    let world = guarded("connmark");
    block(&world, "tcp dport 7 reject");
    for chain in [
        "chain save { type filter hook postrouting priority mangle; ct mark set meta mark; }",
        "chain restore { type filter hook prerouting priority mangle; meta mark set ct mark; }",
        "chain restore_own { type route hook output priority mangle; ct mark != 0 meta mark set ct mark; }",
    ] {
        nft(&world, &format!("table inet fw {{ {chain}; }}"));
        assert_carried(&world.sites.client);
        assert_rejected(&world);
    }
    world.sites.london.sh("sysctl -w net.ipv4.tcp_syncookies=2").unwrap();
    assert_carried(&world.sites.client);
    nft(
        &world,
        "table inet fw { chain erase { type filter hook prerouting priority mangle + 1; meta mark set 0x100; ct mark set meta mark; }; }",
    );
    assert_carried(&world.sites.client);
}

// accepts: 125-2
#[test]
fn a_connection_outlasts_the_flush_of_a_firewall_that_restores_the_whole_fwmark() {
    require!(PRODUCT);
    let mut world = World::new("reflush", Profile::CLEAN);
    // The server must not reset the segments that take plain routing while the agent is paused.
    let silent = format!("type filter hook input priority 0; meta l4proto tcp ip6 saddr {CLIENT_V6} drop");
    world.sites.server.sh(&format!("nft 'table inet silent {{ chain input {{ {silent}; }}; }}'")).unwrap();

    for saving_hook in ["prerouting", "input", "postrouting"] {
        let firewall = format!(
            "flush ruleset; table inet fw {{ counter sent {{ }}
            chain restore {{ type filter hook prerouting priority mangle; meta mark set ct mark
                iifname to-client tcp dport {ECHO_PORT} counter name sent; }}
            chain restore_own {{ type route hook output priority mangle; ct mark != 0 meta mark set ct mark; }}
            chain save {{ type filter hook {saving_hook} priority mangle + 1; ct mark set meta mark; }}
            }}"
        );
        nft(&world, &firewall);
        world.wait_until_carried(DEADLINE);
        // Only IPv6 lets the kernel send a reset from an address that is not its own.
        let mut stream = connect(&world.sites.client, at(SERVER_V6, ECHO_PORT)).unwrap();
        stream.write_all(b"1").and_then(|()| stream.read_exact(&mut [0])).unwrap();

        world.cluster.london.process().pause().unwrap();
        // In `input`, the saved mark lasts only until the proxy sends, so the client's ACK must be the last segment before the flush.
        let (before, after) = b"2".split_at(usize::from(saving_hook != "input"));
        stream.write_all(before).unwrap();
        nft(&world, &firewall);
        stream.write_all(after).unwrap();
        eventually("the client has repeated its segment twice without Arctic's rules", DEADLINE, || {
            let counted = nft(&world, "list counter inet fw sent");
            !counted.contains("packets 0 ") && !counted.contains("packets 1 ")
        });
        world.cluster.london.process().signal(Signal::CONT).unwrap();
        assert_eq!(stream.read_exact(&mut [0]).map_err(|e| e.kind()), Ok(()), "{saving_hook}");
    }
}

#[test]
fn settings_that_would_stop_traffic_are_repaired_and_restored() {
    require!(PRODUCT);
    let world = guarded("hardened");
    let london = &world.sites.london;
    for hardening in [
        "sysctl -w net.ipv4.conf.all.rp_filter=1 net.ipv4.tcp_early_demux=1",
        "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 > $f; done",
        "sysctl -w net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0",
        "sysctl -w net.ipv4.conf.arctic-tun0.forwarding=0",
    ] {
        london.sh(hardening).unwrap();
        world.wait_until_carried(DEADLINE);
    }
    let settings = || {
        ["tcp_early_demux", "conf/to-client/rp_filter"].map(|key| sysctl(london, &format!("net/ipv4/{key}")).unwrap())
    };
    assert_eq!(settings(), ["0", "1"]);
    world.cluster.london.stop().unwrap();
    assert_eq!(settings(), ["1", "1"]);
}

#[test]
fn a_scan_sees_closed_ports_and_dead_hosts() {
    require!(PRODUCT);
    let world = guarded("scanned");
    let client = &world.sites.client;
    let results = (1000..1200).map(|port| connect(client, at(SERVER, port)).err());
    let wrong = results.filter(|error| *error != Some(ErrorKind::ConnectionRefused)).count();
    assert_eq!(wrong, 0, "closed ports look open");
    echo(&connect(client, at(SERVER, ECHO_PORT)).unwrap()).unwrap();
    for dead in ["10.71.2.99", "fd71:2::99"] {
        world.sites.tokyo.ip(&format!("route add unreachable {dead}")).unwrap();
        assert_eq!(connect(client, at(dead.parse().unwrap(), 80)).err(), Some(ErrorKind::HostUnreachable));
    }
}

#[test]
fn clients_are_served_beside_a_flood_of_syns() {
    require!(PRODUCT);
    let world = guarded("flooded");
    let client = &world.sites.client;
    // The flood's streams stay open, because its destination never responds.
    let silence = "nft 'table ip quiet { chain in { type filter hook input priority 0; tcp dport 81 drop; }; }'";
    world.sites.server.sh(silence).unwrap();
    let (flooder, done) = (packet_sender(client).unwrap(), AtomicBool::new(false));
    thread::scope(|scope| {
        let _done = SetOnDrop(&done);
        scope.spawn(|| {
            for port in (1024..9000).cycle().take_while(|_| !done.load(Relaxed)) {
                flooder.send_to(&syn(port), &at(SERVER, 0).into()).unwrap();
                // A datagram after each batch shows that none is lost, and paces the flood on a slow machine.
                if port % 1000 == 0 {
                    ask_udp(client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap();
                }
            }
        });
        eventually("the flood has used up its share", DEADLINE, || {
            world.cluster.london.log().unwrap().contains("too many SYNs of 10.71.1.66")
        });
        assert_carried(client);
    });
}

#[test]
fn tcp_is_judged_and_carried_while_the_udp_port_is_taken() {
    require!(PRODUCT);
    let mut world = guarded("no-port");
    block(&world, "tcp dport 7 reject with tcp reset");
    let (london, settings) = (&world.sites.london, world.cluster.london.settings().clone());
    world.cluster.london.process().stop(DEADLINE).unwrap();
    let holder = london.run(|| std::net::UdpSocket::bind("[::]:51840")).unwrap();
    world.cluster.london = Agent::start(london, settings).unwrap();
    netns_tests::world::wait_until_seen_from(&world.sites.client, SERVER, TOKYO_LAN);
    assert_rejected(&world);
    drop(holder);
    world.wait_until_carried(DEADLINE);
}

/// Returns a SYN from 10.71.1.66 to port 81 of the server.
fn syn(port: u16) -> Vec<u8> {
    let addresses = [10, 71, 1, 66, 10, 71, 2, 2];
    let mut tcp = [&port.to_be_bytes()[..], &[0, 81, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 0xff, 0xff, 0, 0, 0, 0]].concat();
    let sum = arctic_core::wire::ip::checksum(&[&addresses[..], &[0, 6, 0, 20], &tcp].concat());
    tcp[16..18].copy_from_slice(&sum.to_be_bytes());
    [&[0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0][..], &addresses, &tcp].concat()
}

#[test]
fn rp_filter_drops_no_replies_on_a_host_without_a_route_to_the_server() {
    require!(PRODUCT);
    let world = World::new("routeless", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let london = &world.sites.london;
    london.sh("ip route flush proto boot && sysctl -w net.ipv4.conf.all.rp_filter=2").unwrap();
    assert_eq!(london.ip(&format!("route show match {SERVER}")).unwrap().trim(), "");
    assert_eq!(ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap(), TOKYO_LAN);
}

/// Opens connections that have got past their first request, so that only the periodic check can stop them.
fn long_open(client: &Host) -> [TcpStream; 2] {
    let open = SERVERS.map(|server| connect(client, at(server, ECHO_PORT)).unwrap());
    open.iter().for_each(|stream| (0..20).for_each(|_| echo(stream).unwrap()));
    open
}

#[test]
fn a_new_rule_ends_an_open_connection_unless_established_ones_are_accepted() {
    require!(PRODUCT);
    let world = guarded("rejudged");
    let client = &world.sites.client;
    let first = |rule: &str| {
        nft(&world, "table inet fw { chain first { type filter hook forward priority -1; }; }");
        nft(&world, &format!("flush chain inet fw first; add rule inet fw first {rule}"))
    };
    let [stalled, reset] = [(); 2].map(|()| long_open(client));
    block(&world, "reject");
    first("tcp dport 7 counter name dropped");
    eventually("the forward chains see a later segment", DEADLINE, || {
        stalled.iter().for_each(|stream| echo(stream).unwrap());
        has_counted(&world, "dropped")
    });

    first("tcp dport 7 drop");
    for stream in &stalled {
        stream.set_read_timeout(Some(netns_tests::world::SHORT)).unwrap();
        eventually("the connection stalls", DEADLINE, || echo(stream) == Err(ErrorKind::WouldBlock));
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
    }
    first("accept");
    stalled.iter().for_each(|stream| assert_eq!(echo(stream), Ok(()), "it resumes without the rule"));

    first("tcp dport 7 reject with tcp reset");
    for stream in &reset {
        eventually("the connection is reset", DEADLINE, || echo(stream) == Err(ErrorKind::ConnectionReset));
    }
    assert!(!has_counted(&world, "leaked"));
}

#[test]
fn a_content_filter_sees_the_whole_first_request() {
    require!(PRODUCT);
    let world = guarded("filtered");
    for tool in ["iptables-nft", "ip6tables-nft"] {
        let filter = "-p tcp -m string --algo bm --string blocked.example -j REJECT --reject-with tcp-reset";
        world.sites.london.sh(&format!("{tool} -A FORWARD {filter}")).unwrap();
    }
    for (server, padding) in SERVERS.into_iter().flat_map(|server| [(server, 0), (server, 4000)]) {
        for (name, expected) in [("allowed.example", Ok(())), ("blocked.example", Err(ErrorKind::ConnectionReset))] {
            let mut stream = connect(&world.sites.client, at(server, ECHO_PORT)).unwrap();
            stream.set_nodelay(true).unwrap();
            // The name comes in a later segment than the beginning of the request.
            let parts = ["GET / HTTP/1.1\r\n".to_owned(), "x".repeat(padding), format!("Host: {name}\r\n")];
            let sent = parts.iter().try_for_each(|part| stream.write_all(part.as_bytes()));
            let echoed = sent.and_then(|()| stream.read_exact(&mut parts.concat().into_bytes()));
            assert_eq!(echoed.map_err(|e| e.kind()), expected, "{name} after {padding} bytes to {server}");
        }
    }
}

#[test]
fn an_open_connection_outlasts_the_loss_of_the_device_and_of_its_route() {
    require!(PRODUCT);
    let world = guarded("outlasting");
    let (london, open) = (&world.sites.london, long_open(&world.sites.client));
    let judged = || ["judged4", "judged6"].map(|set| nft(&world, &format!("list set inet arctic {set}"))).concat();
    let assert_open = || {
        eventually("the verdicts have expired", DEADLINE, || !judged().contains("expires"));
        open.iter().for_each(|stream| echo(stream).unwrap());
    };
    london.ip("link delete arctic-tun0").unwrap();
    open.iter().for_each(|stream| echo(stream).unwrap());
    world.wait_until_carried(DEADLINE);
    assert_open();
    for route in ["1", "2"] {
        world
            .cluster
            .operator
            .ok(&["routes", "delete", "--service", &world.tcp, "--route", route, "--yes", "--wait"])
            .unwrap();
    }
    assert_open();
    assert!(!has_counted(&world, "leaked"));
}

#[test]
fn a_client_with_jumbo_frames_needs_no_icmp_error() {
    require!(PRODUCT);
    let world = guarded("jumbo");
    let client = &world.sites.client;
    world.sites.london.ip("link set to-client mtu 9000").unwrap();
    let deaf = "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop";
    client
        .sh(&format!("nft 'table inet deaf {{ chain in {{ type filter hook input priority 0; {deaf}; }}; }}'"))
        .unwrap();
    client.ip("link set to-london mtu 9000").unwrap();
    long_open(client);
}
