//! Tests that a target peer's forward and input rules judge what it delivers, and see the client's real address.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use anyhow::ensure;
use netns_tests::agent::Cli;
use netns_tests::company::Company;
use netns_tests::datagram::ask_udp;
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{CLIENT, CLIENT_V6, Profile, SERVER, SERVER_V6, TOKYO_LAN, at};
use netns_tests::world::{
    DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SetOnDrop, World, assert_carried, eventually, exit_towards, wait,
};
use serde_json::Value;
use socket2::SockRef;

const SERVERS: [IpAddr; 2] = [SERVER, SERVER_V6];

/// Gives tokyo a firewall that forwards only the client's traffic from the tunnel, and accepts no input from there.
pub(crate) fn guarded(name: &str) -> World {
    let world = World::new(name, Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let rules = format!(
        r#"table inet fw {{ counter dropped {{ }}; counter leaked {{ }}; chain first {{ }}; chain blocks {{ }}
        chain input {{ type filter hook input priority 0; ct state established,related accept
            iifname "arctic-tun0" jump blocks; iifname "arctic-tun0" reject; }}
        chain forward {{ type filter hook forward priority 0; policy drop; jump first
            ct state established,related accept; jump blocks
            iifname "arctic-tun0" ip saddr {CLIENT} accept; iifname "arctic-tun0" ip6 saddr {CLIENT_V6} accept; }}
        chain leaving {{ type filter hook postrouting priority 200
            ip daddr {CLIENT} counter name leaked; ip6 daddr {CLIENT_V6} counter name leaked; }}
        }}"#
    );
    nft(&world.sites.tokyo, &rules);
    world
}

pub(crate) fn nft(host: &Host, commands: &str) -> String {
    host.sh(&format!("nft '{commands}'")).unwrap()
}

/// Replaces the rules of a chain with one for each address of the client.
pub(crate) fn set_rule(tokyo: &Host, chain: &str, rest: &str) {
    let add = |client: &str| format!("add rule inet fw {chain} {client} {rest}");
    let rules = [format!("ip saddr {CLIENT}"), format!("ip6 saddr {CLIENT_V6}")].map(|client| add(&client));
    nft(tokyo, &format!("flush chain inet fw {chain}; {}", rules.join("; ")));
}

pub(crate) fn has_counted(tokyo: &Host, counter: &str) -> bool {
    !nft(tokyo, &format!("list counter inet fw {counter}")).contains("packets 0 ")
}

pub(crate) fn echo(mut stream: &TcpStream) -> Result<(), ErrorKind> {
    stream.write_all(&[7; 5000]).and_then(|()| stream.read_exact(&mut [0; 5000])).map_err(|e| e.kind())
}

pub(crate) fn open(client: &Host, to: SocketAddr) -> Result<TcpStream, ErrorKind> {
    let stream = client.run(|| TcpStream::connect_timeout(&to, DEADLINE)).map_err(|e| e.kind())?;
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    echo(&stream).map(|()| stream)
}

/// A first connection gets an early SYN-ACK, so it is reset instead of refused.
#[track_caller]
pub(crate) fn assert_rejected(client: &Host, to: SocketAddr) {
    let error = open(client, to).err();
    let is_rejected =
        matches!(error, Some(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe));
    assert!(is_rejected, "{to}: {error:?}");
}

#[test]
fn rules_that_name_the_client_decide_for_tcp_and_udp() {
    require!(PRODUCT);
    let world = guarded("far-rules");
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    assert_carried(client);
    for server in SERVERS {
        assert_eq!(ask_udp(client, at(server, DNS), b"who asks", DEADLINE).unwrap(), exit_towards(server));
    }
    for rejection in ["reject with tcp reset", "reject"] {
        set_rule(tokyo, "blocks", &format!("tcp dport {ECHO_PORT} {rejection}"));
        SERVERS.into_iter().for_each(|server| assert_rejected(client, at(server, ECHO_PORT)));
        assert_carried(client);
    }
    set_rule(tokyo, "blocks", "meta l4proto udp reject");
    for server in SERVERS {
        let socket = client.run(|| UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })).unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.connect(at(server, DNS)).and_then(|()| socket.send(b"who asks")).unwrap();
        assert_eq!(socket.recv(&mut [0; 99]).map_err(|e| e.kind()), Err(ErrorKind::ConnectionRefused), "{server}");
    }
    assert!(!has_counted(tokyo, "leaked"), "a rejection took plain routing");
}

#[test]
fn a_remote_client_with_an_address_of_the_local_network_does_not_pass_the_rules_for_that_network() {
    require!(PRODUCT);
    let world = guarded("far-twin");
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    set_rule(tokyo, "blocks", "accept");
    nft(tokyo, "add rule inet fw blocks ip saddr 251.97.0.0/16 counter name dropped reject");
    open(client, at(SERVER, ECHO_PORT)).unwrap();
    assert!(!has_counted(tokyo, "dropped"));
    tokyo.ip("address add 10.71.1.200/24 dev to-server").unwrap();
    eventually("the firewall sees an alias", DEADLINE, || open(client, at(SERVER, ECHO_PORT)).is_err());
    assert!(has_counted(tokyo, "dropped"));
}

#[test]
fn a_dropped_connection_never_reaches_its_server_and_test_blames_the_target() {
    require!(PRODUCT);
    let world = guarded("far-drop");
    let server = world.sites.server.run(|| TcpListener::bind(at(SERVER, 7500))).unwrap();
    server.set_nonblocking(true).unwrap();
    set_rule(&world.sites.tokyo, "blocks", "tcp dport 7500 counter name dropped drop");
    let test = ["test", &at(SERVER, 7500).to_string(), "--src", &CLIENT.to_string()];
    let tested = world.cluster.operator.run(&test).unwrap();
    assert!(tested.exit != 0 && tested.stderr.contains("the firewall of tokyo drops"), "{tested:?}");
    assert!(has_counted(&world.sites.tokyo, "dropped"));
    assert_eq!(server.accept().err().map(|e| e.kind()), Some(ErrorKind::WouldBlock));
    nft(&world.sites.tokyo, "flush chain inet fw blocks");
    world.cluster.operator.ok(&test).unwrap();
}

#[test]
fn input_rules_port_forwards_and_mss_clamping_apply() {
    require!(PRODUCT);
    let world = guarded("far-input");
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let own = at(TOKYO_LAN, ECHO_PORT);
    let _service = TcpService::echo(tokyo, own).unwrap();
    assert_rejected(client, own);
    set_rule(tokyo, "blocks", &format!("tcp dport {ECHO_PORT} accept"));
    open(client, own).unwrap();

    let forward = format!("tcp dport 70 dnat ip to {SERVER}:{MIRROR_PORT}; tcp dport 71 dnat ip to {TOKYO_LAN}:8080");
    nft(tokyo, &format!("table inet fw {{ chain nat {{ type nat hook prerouting priority dstnat; {forward}; }}; }}"));
    assert_eq!(seen_from(client, at(TOKYO_LAN, 70)).unwrap(), TOKYO_LAN);
    set_rule(tokyo, "blocks", "accept");
    assert_rejected(client, at(TOKYO_LAN, 71));

    set_rule(tokyo, "first", "tcp flags syn tcp option maxseg size set 1000");
    for server in SERVERS {
        let listener = world.sites.server.run(|| TcpListener::bind(at(server, 7500))).unwrap();
        let _stream = client.run(|| TcpStream::connect_timeout(&at(server, 7500), DEADLINE)).unwrap();
        SockRef::from(&listener).set_read_timeout(Some(DEADLINE)).unwrap();
        assert!(SockRef::from(&listener.accept().unwrap().0).tcp_mss().unwrap() <= 1000);
    }
}

/// The old process of a reload keeps its connections, but has no device.
#[test]
fn a_new_rule_ends_an_open_connection_unless_established_ones_are_accepted_first() {
    require!(PRODUCT);
    let mut world = guarded("far-ban");
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let open_both = || SERVERS.map(|server| open(client, at(server, ECHO_PORT)).unwrap());
    let before_reload = open_both();
    let _old = world.cluster.tokyo.reload().unwrap();
    let streams: Vec<_> = before_reload.into_iter().chain(open_both()).collect();

    set_rule(tokyo, "blocks", "reject");
    for stream in &streams {
        let port = stream.local_addr().unwrap().port();
        set_rule(tokyo, "first", &format!("tcp sport {port} ct state established counter name dropped"));
        nft(tokyo, "reset counter inet fw dropped");
        eventually("the firewall has judged the open connection", DEADLINE, || {
            assert_eq!(echo(stream), Ok(()));
            has_counted(tokyo, "dropped")
        });
        assert_eq!(echo(stream), Ok(()));
    }
    set_rule(tokyo, "first", "reject with tcp reset");
    for stream in &streams {
        wait("the rule ends the connection", DEADLINE, || {
            ensure!(matches!(echo(stream), Err(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)));
            Ok(())
        });
    }
}

#[test]
fn a_dropped_connection_stalls_and_resumes_when_the_rule_is_removed() {
    require!(PRODUCT);
    assert_stalls_and_resumes("far-stall", "drop");
}

/// A routed connection ignores ICMP errors too.
#[test]
fn a_connection_that_is_rejected_with_an_icmp_error_stalls_too() {
    require!(PRODUCT);
    assert_stalls_and_resumes("far-icmp", "reject");
}

fn assert_stalls_and_resumes(name: &str, verdict: &str) {
    let world = guarded(name);
    let tokyo = &world.sites.tokyo;
    let mut stream = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();
    set_rule(tokyo, "first", &format!("counter name dropped {verdict}"));
    stream.set_nonblocking(true).unwrap();
    let (mut sent, mut received) = (0, 0);
    eventually("the rule has dropped a probe", DEADLINE, || {
        sent += stream.write(&[7]).unwrap();
        has_counted(tokyo, "dropped")
    });
    stream.write_all(&[8]).unwrap();
    nft(tokyo, "reset counter inet fw dropped");
    eventually("the agent has asked again", DEADLINE, || has_counted(tokyo, "dropped"));
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = stream.read(&mut buffer) {
        assert!(!buffer[..length].contains(&8), "the stalled connection has delivered a later byte");
        received += length;
    }
    nft(tokyo, "flush chain inet fw first");
    stream.set_nonblocking(false).unwrap();
    stream.read_exact(&mut vec![0; sent + 1 - received]).unwrap();
}

#[test]
fn the_rules_stay_in_force_while_the_target_reloads() {
    require!(PRODUCT);
    let mut world = guarded("far-reload");
    set_rule(&world.sites.tokyo, "blocks", &format!("tcp dport {ECHO_PORT} reject with tcp reset"));
    let (client, done) = (&world.sites.client, AtomicBool::new(false));
    let _old = thread::scope(|scope| {
        let _done = SetOnDrop(&done);
        scope.spawn(|| {
            while !done.load(Relaxed) {
                assert_rejected(client, at(SERVER, ECHO_PORT));
                assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
            }
        });
        [(); 2].map(|()| {
            let old = world.cluster.tokyo.reload().unwrap();
            let ask = || world.cluster.operator.ok(&["capture", "get", "--peer", "tokyo"]).map(drop);
            wait("the new process serves", DEADLINE, ask);
            old
        })
    });
}

#[test]
fn a_reload_of_the_firewall_admits_no_blocked_client() {
    require!(PRODUCT);
    let world = World::new("far-flush", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let rules = format!(
        "table inet fw {{ counter dropped {{ }}; chain forward {{ type filter hook forward priority 0
            ct state established,related accept; ip saddr {CLIENT} counter name dropped drop; }}; }}"
    );
    let server = world.sites.server.run(|| UdpSocket::bind(at(SERVER, 7999))).unwrap();
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();

    for load in [rules.clone(), format!("flush ruleset; {rules}")] {
        nft(tokyo, &load);
        eventually("the firewall drops the client's datagrams", DEADLINE, || {
            socket.send_to(b"blocked", at(SERVER, 7999)).unwrap();
            has_counted(tokyo, "dropped")
        });
    }

    server.set_nonblocking(true).unwrap();
    assert_eq!(server.recv(&mut [0; 99]).map_err(|e| e.kind()), Err(ErrorKind::WouldBlock));
}

#[test]
fn a_policy_that_allows_the_internet_keeps_the_public_addresses_of_the_host_closed() {
    require!(PRODUCT);
    let world = World::new("far-own", Profile::CLEAN);
    let (client, tokyo, server) = (&world.sites.client, &world.sites.tokyo, &world.sites.server);
    let [own, other] = ["203.0.113.1:7500", "203.0.113.2:7500"].map(|to| to.parse::<SocketAddr>().unwrap());
    tokyo.ip("address add 203.0.113.1/24 dev to-server").unwrap();
    server.ip("address add 203.0.113.2/24 dev to-tokyo").unwrap();
    let _services = [TcpService::echo(tokyo, own).unwrap(), TcpService::echo(server, other).unwrap()];
    world.route("203.0.113.0/24");
    let is_open = |to| open(client, to).is_ok();
    eventually("both are open without a policy", DEADLINE, || is_open(own) && is_open(other));

    let root = Cli::new(tokyo, &world.sites.lab.scratch().join("root")).unwrap();
    let token = world.cluster.tokyo.settings().recovery_token().display().to_string();
    root.ok(&["up", "--recovery-token-file", &token]).unwrap();
    let allow = |to| root.ok(&["policy", "allow", "--to", to, "--recovery-token-file", &token]).unwrap();
    allow("internet");
    eventually("the host's own address is closed", DEADLINE, || !is_open(own));
    assert!(is_open(other));
    allow("203.0.113.1");
    eventually("a rule that names the address opens it", DEADLINE, || is_open(own));
}

#[test]
fn a_hub_needs_a_rule_from_the_tunnel_to_the_tunnel_and_doctor_names_it() {
    require!(PRODUCT);
    let mut company = Company::new("far-hub").unwrap();
    let [hub, branch, far] = [1, 2, 3].map(|n| company.site(n, false).unwrap());
    company.found(&hub).unwrap();
    [&branch, &far].into_iter().for_each(|site| site.join(&hub, &[]).unwrap());
    wait("the hub reaches both sites", DEADLINE, || hub.reaches(2).and(hub.reaches(3)).map(drop));
    branch.cli.ok(&["routes", "add", "10.71.3.0/24", "--via", "site1", "--wait"]).unwrap();
    let rules = r#"table inet fw { chain forward { type filter hook forward priority 0; policy drop
        ct state established,related accept; iifname "to-host1" oifname "arctic-tun*" accept
        iifname "arctic-tun*" oifname "to-host1" accept; }; }"#;
    nft(&hub.gateway, rules);
    assert!(branch.reaches(3).is_err());

    let checks: Vec<Value> = serde_json::from_str(&hub.cli.run(&["doctor", "-j"]).unwrap().stdout).unwrap();
    let found = checks.iter().find(|check| check["id"] == "fw.forward_drop").unwrap();
    assert_eq!(found["status"], "fail", "{found}");
    hub.gateway.sh(found["fix"].as_str().unwrap()).unwrap();
    wait("the advised rule lets TCP and UDP pass", DEADLINE, || branch.seen_at(3).map(drop));
}

#[test]
fn in_a_flood_of_connections_each_gets_its_own_verdict() {
    require!(PRODUCT);
    let world = guarded("far-flood");
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let forbidden = world.sites.server.run(|| TcpListener::bind(at(SERVER, 81))).unwrap();
    forbidden.set_nonblocking(true).unwrap();
    set_rule(tokyo, "blocks", "tcp dport 81 counter name dropped drop");
    set_rule(tokyo, "first", "tcp dport 82 reject with tcp reset");
    // The probes of the dropped connections are repeated for as long as the others are judged.
    let dropped: Vec<_> =
        (0..300).map(|_| netns_tests::observer::open(client, (CLIENT, SERVER, 81)).unwrap()).collect();
    eventually("the rule drops probes", DEADLINE, || has_counted(tokyo, "dropped"));
    thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| {
                for _ in 0..25 {
                    open(client, at(SERVER, ECHO_PORT)).unwrap();
                    assert_rejected(client, at(SERVER, 82));
                }
            });
        }
    });
    drop(dropped);
    assert_eq!(forbidden.accept().map_err(|e| e.kind()).err(), Some(ErrorKind::WouldBlock));
}
