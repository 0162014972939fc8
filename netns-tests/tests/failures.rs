//! Tests how failures of hosts and of the network between them affect flows (dataplane.md §10).

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::bulk;
use netns_tests::cluster::{Cluster, wait_for_route};
use netns_tests::datagram::ask_udp;
use netns_tests::duplex;
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{API_PORT, CLIENT, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, at};
use netns_tests::world::{
    ATTEMPT, BULK_PORT, DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, SetOnDrop, World, connections,
    eventually, exit_towards, is_carried, is_plain, wait, wait_for_metric, wait_until_seen_from,
};
use rustix::process::Signal;
use socket2::{Domain, SockRef, Socket, Type};

const SERVERS: [IpAddr; 4] = [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6];
const QUICK: Profile =
    Profile { name: "quick", rtt: Duration::from_millis(20), loss: 0.0, rate_mbps: Some(200), ..Profile::CLEAN };

fn is_long() -> bool {
    std::env::var_os("NETNS_LONG").is_some_and(|value| value == "1")
}

fn dial(host: &Host, to: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = host.run(|| TcpStream::connect_timeout(&to, DEADLINE))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    Ok(stream)
}

fn open(host: &Host, to: SocketAddr) -> TcpStream {
    dial(host, to).unwrap()
}

fn echo(flow: &mut TcpStream) -> std::io::Result<()> {
    flow.write_all(b"x")?;
    flow.read_exact(&mut [0])
}

/// Opens a flow to each of the server's addresses, and exchanges one byte on it.
fn flows(host: &Host) -> Vec<TcpStream> {
    let open = |ip| {
        let mut flow = open(host, at(ip, ECHO_PORT));
        echo(&mut flow).unwrap();
        flow
    };
    SERVERS.map(open).into()
}

/// Opens a flow that sends nothing, and returns the error that ends it and how long that took.
fn end_of(host: &Host, to: SocketAddr) -> (ErrorKind, Duration) {
    let started = Instant::now();
    // The error may arrive before the client has seen the connection open.
    let ended = dial(host, to).and_then(|mut flow| flow.read(&mut [0])).expect_err("the flow must end with an error");
    (ended.kind(), started.elapsed())
}

/// Checks that busy connections survive `nft flush ruleset`, which `systemctl reload nftables` runs. Until the agent
/// restores its rules, their packets bypass Arctic and reach the server, which responds with resets because it does not
/// know these connections.
#[test]
fn busy_connections_survive_a_flush_of_all_rules() {
    require!(PRODUCT);
    let world = World::new("flush", QUICK);
    world.wait_until_carried(DEADLINE);
    let (client, london) = (&world.sites.client, &world.sites.london);
    let wan = world.sites.wan.as_ref().unwrap();
    let repairs = || world.cluster.london.log().unwrap().matches("the nftables tables were deleted").count();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let stopping = SetOnDrop(&stop);
        let busy = [client, london].into_iter().flat_map(flows).map(|mut flow| {
            let stop = &stop;
            scope.spawn(move || -> std::io::Result<()> {
                let mut sent = 0;
                while !stop.load(Ordering::Relaxed) {
                    flow.write_all(b"x")?;
                    sent += 1;
                    thread::sleep(Duration::from_millis(1));
                }
                flow.read_exact(&mut vec![0; sent])
            })
        });
        let busy: Vec<_> = busy.collect();
        for n in 1..=5 {
            // The server's resets must not arrive before the rules are restored. On a real path, the RTT ensures this.
            wan.hold();
            london.sh("nft flush ruleset").unwrap();
            eventually("the rules are restored", DEADLINE, || repairs() == n);
            wan.release();
            // Once this request completes, the server's resets for the stray packets have arrived.
            assert_eq!(seen_from(london, at(SERVER, MIRROR_PORT)).unwrap(), exit_towards(SERVER));
        }
        drop(stopping);
        let ends: Vec<_> = busy.into_iter().map(|flow| flow.join().unwrap().map_err(|e| e.to_string())).collect();
        assert!(ends.iter().all(Result::is_ok), "{ends:?}");
    });
}

#[test]
fn a_response_arrives_soon_although_the_source_peers_firewall_has_forgotten_its_connection() {
    require!(PRODUCT);
    let world = World::new("forgot", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let london = &world.sites.london;
    let rules = "ct state established accept; iifname to-tokyo tcp sport 61000 drop";
    london
        .sh(&format!("nft 'table inet fw {{ chain in {{ type filter hook input priority 0; {rules}; }}; }}'"))
        .unwrap();

    let [mut client, mut server] =
        duplex::connect(&world.sites.client, 0, &world.sites.server, at(SERVER, 7100)).unwrap();
    wait("the firewall has forgotten the connection right after a request", DEADLINE, || {
        let asked = Instant::now();
        client.write_all(b"?").and_then(|()| server.read_exact(&mut [0]))?;
        eventually("the request is acknowledged", DEADLINE, || {
            !london.sh("ss -Htni dport = :61000").unwrap().contains("unacked")
        });
        london.sh("conntrack -D -p tcp --dport 61000")?;
        ensure!(asked.elapsed() < Duration::from_secs(2), "the probe may already have left");
        Ok(())
    });
    server.write_all(b"!").unwrap();

    // The usual keepalive probe would come only after a minute.
    client.set_read_timeout(Some(Duration::from_secs(45))).unwrap();
    client.read_exact(&mut [0]).unwrap();
}

#[test]
fn traffic_falls_back_while_the_agent_is_frozen_and_is_captured_again_afterwards() {
    require!(PRODUCT);
    let mut world = World::new("frozen", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let mut old = flows(&world.sites.client);
    world.cluster.london.process().signal(Signal::STOP).unwrap();
    let frozen = Instant::now();
    let took = wait("plain routing", DEADLINE, || {
        let seen = seen_from_within(&world.sites.client, at(SERVER, MIRROR_PORT), SHORT)?;
        ensure!(seen == CLIENT, "{seen}");
        Ok(())
    });
    println!("plain routing {took:?} after the agent froze");
    // The TCP rules and the tunnel rules have separate liveness elements, which expire one shortly after the other.
    wait("all traffic uses plain routing", DEADLINE, || is_plain(&world.sites.client, SHORT));
    let seen = seen_from(&world.sites.london, at(SERVER, MIRROR_PORT)).unwrap();
    assert_ne!(seen, exit_towards(SERVER));
    let length = if is_long() { Duration::from_secs(60) } else { Duration::from_secs(11) };
    while frozen.elapsed() < length {
        is_plain(&world.sites.client, DEADLINE).unwrap();
        thread::sleep(Duration::from_millis(200));
    }
    world.cluster.london.process().signal(Signal::CONT).unwrap();
    let took = world.wait_until_carried(DEADLINE);
    println!("carried again {took:?} after the agent resumed");
    // Flows that were open before the freeze have only stalled.
    old.iter_mut().for_each(|flow| echo(flow).unwrap());
}

#[test]
fn a_flow_that_the_target_peer_cannot_connect_gets_the_error_of_plain_routing_and_is_counted() {
    require!(PRODUCT);
    let world = World::prepared("refusing", QUICK, |sites| {
        sites.tokyo.ip("route add unreachable 10.71.2.77/32").unwrap();
    });
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(DEADLINE);
    for (to, error, reason) in [
        (at(SERVER, 8), ErrorKind::ConnectionRefused, "exit_connection_refused"),
        (at(SERVER_DIRECT, 8), ErrorKind::ConnectionRefused, "exit_connection_refused"),
        (at("10.71.2.77".parse().unwrap(), 8), ErrorKind::HostUnreachable, "exit_unreachable"),
    ] {
        let before = connections(london, reason);
        assert_eq!(end_of(client, to).0, error, "{to}");
        wait_for_metric(reason, before + 1, || connections(london, reason));
    }
}

/// Starts a server that reports the source port and the received bytes of each connection.
fn listen(server: &Host, port: u16) -> (TcpService, mpsc::Receiver<(u16, Vec<u8>)>) {
    let (report, reports) = mpsc::channel();
    let serve = move |mut stream: &TcpStream| {
        SockRef::from(stream).set_out_of_band_inline(true)?;
        stream.write_all(b"x")?;
        let mut bytes = vec![];
        stream.read_to_end(&mut bytes)?;
        report.send((stream.peer_addr()?.port(), bytes)).map_err(std::io::Error::other)
    };
    (TcpService::start(server, at(Ipv6Addr::UNSPECIFIED.into(), port), serve).unwrap(), reports)
}

/// Connects to a test server, reads the byte that the server sends first, calls `say` to write to the connection, and
/// closes it. `from` is the source port, or 0 for any port.
fn visit(client: &Host, from: u16, to: SocketAddr, say: impl Fn(&TcpStream) -> std::io::Result<()> + Sync) {
    let visited = client.run(|| {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        if from > 0 {
            socket.set_reuse_address(true)?;
            socket.bind(&at(Ipv4Addr::UNSPECIFIED.into(), from).into())?;
        }
        socket.connect_timeout(&to.into(), DEADLINE)?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.read_exact(&mut [0])?;
        say(&stream)
    });
    visited.unwrap_or_else(|e| panic!("{to}: {e}"));
}

#[test]
fn clients_see_a_closed_port_as_closed_until_its_server_listens() {
    require!(PRODUCT);
    let world = World::new("closed", QUICK);
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(DEADLINE);
    let refused = |host: &Host, server| {
        assert_eq!(dial(host, at(server, 8)).map(drop).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{server}");
    };
    // An IPv6 client is refused at once, so a dual-stack client can fall back to IPv4.
    [SERVER_V6, SERVER_DIRECT_V6].into_iter().for_each(|server| refused(client, server));
    // Over IPv4, the first connection may be accepted before the agent knows that the port is closed.
    for server in [SERVER, SERVER_DIRECT] {
        end_of(client, at(server, 8));
    }
    for server in SERVERS {
        refused(client, server);
        refused(london, server);
    }
    // Imitate a load balancer's health check, which resets its connection without completing the handshake.
    let check = |port| {
        client.run(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.set_tcp_quickack(false)?;
            socket.set_linger(Some(Duration::ZERO))?;
            socket.connect_timeout(&at(SERVER, port).into(), DEADLINE)
        })
    };
    assert_eq!(check(10).map_err(|e| e.kind()), Err(ErrorKind::ConnectionRefused), "the first health check");
    let (_service, reports) = listen(&world.sites.server, 8);
    for server in SERVERS {
        visit(client, 0, at(server, 8), |_| Ok(()));
        reports.recv_timeout(DEADLINE).unwrap();
    }
    assert!(reports.try_recv().is_err(), "the server must see each client only once");
}

#[test]
fn the_kernel_sends_syn_acks_for_a_busy_destination_until_its_port_closes() {
    require!(PRODUCT);
    let world = World::new("steady", Profile::CLEAN);
    let (client, london) = (&world.sites.client, &world.sites.london);
    let services: Vec<serde_json::Value> = world.cluster.operator.json(&["services", "list"]).unwrap();
    let service = services[0]["id"].as_str().unwrap();
    world.cluster.operator.ok(&["services", "update", service, "--answer-early", "--wait"]).unwrap();
    world.wait_until_carried(DEADLINE);
    // Count the listeners' SYN-ACKs that the agent's rules let pass. The SYN-ACKs that the engine sends come from no
    // transparent socket.
    let counting = "type filter hook output priority 2147483647; tcp sport 8 tcp flags syn,ack / syn,ack socket transparent 1 counter;";
    london.sh(&format!("nft 'table inet count {{ chain passed {{ {counting} }}; }}'")).unwrap();
    let passed = || london.sh("nft list table inet count | grep -o 'packets [0-9]*'").unwrap();
    for server in [SERVER, SERVER_V6].map(|ip| at(ip, 8)) {
        let (service, _reports) = listen(&world.sites.server, 8);
        let (before, visits) = (passed(), |count| (0..count).for_each(|_| visit(client, 0, server, |_| Ok(()))));
        visits(8);
        assert_eq!(passed(), before, "{server} is not in steady use yet");
        eventually("the kernel sends the SYN-ACKs", DEADLINE, || {
            visits(20);
            passed() != before
        });
        // Administrators save their firewall with `nft list`, so the listed table must load again.
        london.sh("(echo 'flush ruleset'; nft list table inet arctic) | unshare --net nft --check --file -").unwrap();
        drop(service);
        wait("the port is closed to clients", DEADLINE, || {
            let seen = dial(client, server).map(drop).map_err(|e| e.kind());
            ensure!(seen == Err(ErrorKind::ConnectionRefused), "{seen:?}");
            Ok(())
        });
    }
    assert!(
        !world.cluster.london.log().unwrap().contains("drift.repaired"),
        "set elements added by packets must not count as drift"
    );
}

/// Checks that an IPv6 client can connect if the target peer needs over a second to reach the server. The source peer
/// withholds the client's SYN-ACK until the server is reached. That wait is longer than the one second for which the
/// source peer's kernel keeps the half-open connection.
#[test]
fn a_client_connects_although_the_target_peer_takes_over_a_second() {
    require!(PRODUCT);
    let world = World::new("slow", QUICK);
    world.wait_until_carried(DEADLINE);
    world.sites.wan.as_ref().unwrap().change(|conditions| conditions.delay = Duration::from_millis(530));
    for server in [SERVER_V6, SERVER_DIRECT_V6] {
        echo(&mut open(&world.sites.client, at(server, ECHO_PORT))).unwrap();
    }
}

#[test]
fn privileged_ports_and_urgent_data_are_preserved_and_ports_are_not_exhausted() {
    require!(PRODUCT);
    let world = World::prepared("ports", Profile::CLEAN, |sites| {
        for host in [&sites.london, &sites.tokyo] {
            host.sysctl("net/ipv4/ip_local_port_range", "50000 50039").unwrap();
            host.sysctl("net/ipv4/ip_local_reserved_ports", "50033,50036-50037").unwrap();
        }
    });
    world.wait_until_carried(DEADLINE);
    let client = &world.sites.client;
    let (_service, reports) = listen(&world.sites.server, 2049);
    for server in [SERVER, SERVER_DIRECT] {
        visit(client, 703, at(server, 2049), |mut stream| {
            stream.write_all(b"abc")?;
            SockRef::from(stream).send_out_of_band(b"!")?;
            stream.write_all(b"def")
        });
        let (port, bytes) = reports.recv_timeout(DEADLINE).unwrap();
        assert!((1..1024).contains(&port), "{port}");
        assert_eq!(bytes, b"abc!def");
    }
    // Each flow leaves a port in TIME-WAIT for a minute, on london towards tokyo and on tokyo towards the server.
    for _ in 0..150 {
        visit(client, 0, at(SERVER, 2049), |_| Ok(()));
        let (port, _) = reports.recv_timeout(DEADLINE).unwrap();
        assert!(![50_033, 50_036, 50_037].contains(&port), "{port} is reserved");
    }
    assert_eq!(connections(&world.sites.london, "no_port") + connections(&world.sites.london, "exit_busy"), 0);
}

#[test]
fn a_request_arrives_once_after_a_firewall_drops_the_pooled_connections() {
    require!(PRODUCT);
    let world = World::new("forgotten", QUICK);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    world.wait_until_carried(DEADLINE);
    let (_service, reports) = listen(&world.sites.server, 8);
    let ready = world.sites.london.sh("ss -Htn state established dport = :61000").unwrap();
    let ports: Vec<_> = ready.lines().filter_map(|l| l.split_whitespace().nth(2)?.rsplit(':').next()).collect();
    assert!(!ports.is_empty(), "{ready}");
    let ports = ports.join(", ");
    tokyo.sh("nft add table inet firewall").unwrap();
    for (hook, known) in [("input", "dport 61000 tcp sport"), ("output", "sport 61000 tcp dport")] {
        tokyo.sh(&format!("nft 'add chain inet firewall {hook} {{ type filter hook {hook} priority 0; }}'")).unwrap();
        tokyo.sh(&format!("nft 'add rule inet firewall {hook} tcp {known} {{ {ports} }} drop'")).unwrap();
    }
    for _ in 0..3 {
        visit(client, 0, at(SERVER, 8), |mut stream| stream.write_all(b"request"));
        assert_eq!(reports.recv_timeout(DEADLINE).unwrap().1, b"request");
    }
    assert!(reports.try_recv().is_err(), "no request may arrive twice");
}

#[test]
fn a_dead_target_peer_resets_its_flows_and_no_traffic_bypasses_it() {
    require!(PRODUCT);
    let world = World::new("dead", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let mut old = flows(&world.sites.client);
    let (by_tcp, by_kcp) = old.split_at_mut(2);
    let World { sites, cluster: Cluster { london: _london, tokyo, operator: _operator }, .. } = world;
    let client = &sites.client;
    tokyo.kill().unwrap();
    for flow in by_tcp {
        assert_eq!(flow.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    match client.run(|| TcpStream::connect_timeout(&at(SERVER, ECHO_PORT), ATTEMPT)) {
        // London already knows that the target is down, and so does not accept the client.
        Err(error) if error.kind() == ErrorKind::TimedOut => {}
        connected => {
            let ended = connected.and_then(|mut flow| flow.set_read_timeout(Some(DEADLINE)).and(flow.read(&mut [0])));
            assert_eq!(ended.unwrap_err().kind(), ErrorKind::ConnectionReset);
            wait_for_metric("flows with an unreachable target", 1, || connections(&sites.london, "target_unreachable"));
        }
    }
    let asked = ask_udp(client, at(SERVER, DNS), b"who asks", SHORT);
    assert!(asked.is_err(), "{asked:?}");
    thread::scope(|scope| {
        // A kcp session notices the crash only when the target peer is back. Flows that were still opening then
        // connect.
        let waiting = scope.spawn(|| echo(&mut open(client, at(SERVER_DIRECT, ECHO_PORT))));
        // This is the length of the outage. The connection must succeed whenever the client starts during it.
        thread::sleep(Duration::from_secs(1));
        let _tokyo = Agent::start(&sites.tokyo, AgentSettings::new(sites.lab.scratch(), "tokyo")).unwrap();
        waiting.join().unwrap().unwrap();
        for flow in by_kcp {
            assert_eq!(flow.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
        let took = wait("everything is carried again", DEADLINE, || is_carried(client));
        println!("carried again {took:?} after the target peer restarted");
    });
}

/// Repeats downloads, and echoes on one long-lived connection, until `stop` is set. An agent on the client host carries
/// these flows. The host london only routes their packets, so restarting london's agent must not disturb them.
fn load(client: &Host, server: IpAddr, stop: &AtomicBool, rounds: &AtomicU64) -> Result<()> {
    let mut lasting = open(client, at(server, ECHO_PORT));
    while !stop.load(Ordering::Relaxed) {
        bulk::fetch_exactly(client, at(server, BULK_PORT), rounds.load(Ordering::Relaxed), 1_000_000)?;
        echo(&mut lasting)?;
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[test]
fn a_restart_does_not_disturb_flows_of_other_agents_and_new_flows_work() {
    require!(PRODUCT);
    let server = "10.71.4.2".parse().unwrap();
    let world = World::prepared("restart", Profile::CLEAN, |sites| {
        sites.tokyo.ip("address add 10.71.4.1/24 dev to-server").unwrap();
        sites.server.ip(&format!("address add {server}/24 dev to-tokyo")).unwrap();
    });
    world.wait_until_carried(DEADLINE);
    let World { sites, cluster: Cluster { mut london, tokyo: _tokyo, operator }, .. } = world;
    let (client, scratch) = (&sites.client, sites.lab.scratch());
    let _paris = Agent::start(client, AgentSettings::new(scratch, "paris")).unwrap();
    let in_paris = Cli::new(client, &scratch.join("operator")).unwrap();
    let (paris, license) = (format!("{CLIENT}:{API_PORT}"), scratch.join("license.json"));
    let url = format!("http://{paris}");
    let there = |arguments: &[&str]| in_paris.ok(&[arguments, &["--url", &url]].concat());
    there(&["bootstrap", "--license-file", license.to_str().unwrap(), "--name", "paris"]).unwrap();
    operator.ok(&["peers", "add", &paris, "--name", "paris"]).unwrap();
    wait("paris knows tokyo", DEADLINE, || there(&["peers", "get", "tokyo"]).map(drop));
    there(&["services", "create", "--target-peer", "tokyo", "--name", "of-paris"]).unwrap();
    there(&["routes", "add", "--service", "of-paris", "--dest-cidr", "10.71.4.0/24"]).unwrap();
    wait_for_route(client, "10.71.4.0/24").unwrap();
    wait_until_seen_from(client, server, exit_towards(server));

    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        let stopping = SetOnDrop(&stop);
        let loaded = scope.spawn(|| load(client, server, &stop, &rounds));
        let wait_for_a_round = || {
            let before = rounds.load(Ordering::Relaxed);
            eventually("the load makes progress", DEADLINE, || {
                loaded.is_finished() || rounds.load(Ordering::Relaxed) > before
            });
        };
        wait_for_a_round();
        for clean in [true, false] {
            let ended = if clean { london.stop() } else { london.kill() };
            assert_eq!(ended.unwrap().success(), clean);
            london = Agent::start(&sites.london, AgentSettings::new(scratch, "london")).unwrap();
            wait("london's services carry traffic again", DEADLINE, || is_carried(client));
            wait_for_a_round();
        }
        drop(stopping);
        loaded.join().unwrap().unwrap();
    });
}

/// A test that is slow because it waits three times for a client's timeout.
mod slow {
    use super::*;

    #[test]
    fn connections_time_out_if_the_server_or_the_wan_drops_all_packets() {
        require!(PRODUCT);
        let world = World::prepared("silent", QUICK, |sites| {
            sites.server.sh("nft add table inet deaf").unwrap();
            sites.server.sh("nft 'add chain inet deaf input { type filter hook input priority 0; }'").unwrap();
            sites.server.sh("nft add rule inet deaf input tcp dport 9 drop").unwrap();
        });
        let (client, london, wan) = (&world.sites.client, &world.sites.london, world.sites.wan.as_ref().unwrap());
        world.wait_until_carried(DEADLINE);
        let mut old = flows(client);
        for server in [SERVER, SERVER_DIRECT] {
            // A repeated SYN may start a further attempt, so each transport is counted by itself.
            let before = connections(london, "exit_connection_timed_out");
            assert_eq!(end_of(client, at(server, 9)).0, ErrorKind::TimedOut);
            assert!(connections(london, "exit_connection_timed_out") > before, "{server}");
        }

        // Cut the WAN. New flows must not bypass the target peer, and get no response.
        wan.cut();
        let new = thread::scope(|scope| {
            let new = [SERVER, SERVER_DIRECT].map(|server| scope.spawn(move || end_of(client, at(server, ECHO_PORT))));
            assert!(ask_udp(client, at(SERVER, DNS), b"who asks", SHORT).is_err());
            new.map(|ended| ended.join().unwrap())
        });
        wan.heal();
        assert_eq!(new.map(|(kind, _)| kind), [ErrorKind::TimedOut; 2]);
        let took = world.wait_until_carried(DEADLINE);
        println!("carried again {took:?} after the WAN came back");
        // Flows that were open before the outage have only stalled.
        old.iter_mut().for_each(|flow| echo(flow).unwrap());
    }
}
