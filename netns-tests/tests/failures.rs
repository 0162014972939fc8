//! What goes wrong between and in the hosts, and what flows see of it (dataplane.md §10).

// Real time is the subject here.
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
use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{API_PORT, CLIENT, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, at};
use netns_tests::world::{
    ATTEMPT, BULK_PORT, DNS, ECHO_PORT, MIRROR_PORT, PATIENCE, PRODUCT, SHORT, SetOnDrop, World, connections,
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
    let stream = host.run(|| TcpStream::connect_timeout(&to, PATIENCE))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    Ok(stream)
}

fn open(host: &Host, to: SocketAddr) -> TcpStream {
    dial(host, to).unwrap()
}

fn echo(flow: &mut TcpStream) -> std::io::Result<()> {
    flow.write_all(b"x")?;
    flow.read_exact(&mut [0])
}

/// A flow to each of the server's addresses, in use.
fn flows(host: &Host) -> Vec<TcpStream> {
    let open = |ip| {
        let mut flow = open(host, at(ip, ECHO_PORT));
        echo(&mut flow).unwrap();
        flow
    };
    SERVERS.map(open).into()
}

/// How a new flow ends that says nothing, and when.
fn end_of(host: &Host, to: SocketAddr) -> (ErrorKind, Duration) {
    let started = Instant::now();
    // Perhaps before the client has seen that it was open.
    let ended = dial(host, to).and_then(|mut flow| flow.read(&mut [0])).expect_err("it does not end in order");
    (ended.kind(), started.elapsed())
}

/// What `systemctl reload nftables` does. Packets that go their plain way until the rules are back reach a server that
/// knows nothing of their connection.
#[test]
fn busy_connections_outlive_a_flush_of_all_rules() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("flush", QUICK);
    world.wait_until_carried(PATIENCE);
    let (client, london) = (&world.sites.client, &world.sites.london);
    let wan = world.sites.wan.as_ref().unwrap();
    let repairs = || world.cluster.london.log().unwrap().matches("tables are gone").count();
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
            // The server's resets must not arrive before the rules are back. On a real path, the RTT sees to that.
            wan.hold();
            london.sh("nft flush ruleset").unwrap();
            eventually("the rules are back", PATIENCE, || repairs() == n);
            wan.release();
            // What a server says to strangers has come by then.
            assert_eq!(seen_from(london, at(SERVER, MIRROR_PORT)).unwrap(), exit_towards(SERVER));
        }
        drop(stopping);
        let ends: Vec<_> = busy.into_iter().map(|flow| flow.join().unwrap().map_err(|e| e.to_string())).collect();
        assert!(ends.iter().all(Result::is_ok), "{ends:?}");
    });
}

#[test]
fn the_traffic_of_a_frozen_agents_host_falls_back_and_comes_again() {
    if !require(&PRODUCT) {
        return;
    }
    let mut world = World::new("frozen", Profile::CLEAN);
    world.wait_until_carried(PATIENCE);
    let mut old = flows(&world.sites.client);
    world.cluster.london.process().signal(Signal::STOP).unwrap();
    let frozen = Instant::now();
    let took = wait("plain routing", PATIENCE, || {
        let seen = seen_from_within(&world.sites.client, at(SERVER, MIRROR_PORT), SHORT)?;
        ensure!(seen == CLIENT, "{seen}");
        Ok(())
    });
    println!("plain routing {took:?} after the agent froze");
    // The rules for TCP and for the tunnel expire by elements of their own, which one transaction fed one after the other.
    wait("plain routing of all", PATIENCE, || is_plain(&world.sites.client, SHORT));
    let seen = seen_from(&world.sites.london, at(SERVER, MIRROR_PORT)).unwrap();
    assert_ne!(seen, exit_towards(SERVER));
    let length = if is_long() { Duration::from_secs(60) } else { Duration::from_secs(11) };
    while frozen.elapsed() < length {
        is_plain(&world.sites.client, PATIENCE).unwrap();
        thread::sleep(Duration::from_millis(200));
    }
    world.cluster.london.process().signal(Signal::CONT).unwrap();
    let took = world.wait_until_carried(PATIENCE);
    println!("carried again {took:?} after it went on");
    // Flows that it carried before wait for it.
    old.iter_mut().for_each(|flow| echo(flow).unwrap());
}

#[test]
fn what_the_exit_cannot_reach_is_reset_and_counted() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::prepared("refusing", QUICK, |sites| {
        sites.tokyo.ip("route add unreachable 10.71.2.77/32").unwrap();
    });
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(PATIENCE);
    for (to, reason) in [
        (at(SERVER, 8), "exit_connection_refused"),
        (at(SERVER_DIRECT, 8), "exit_connection_refused"),
        (at("10.71.2.77".parse().unwrap(), 8), "exit_unreachable"),
    ] {
        let before = connections(london, reason);
        assert_eq!(end_of(client, to).0, ErrorKind::ConnectionReset, "{to}");
        wait_for_metric(reason, before + 1, || connections(london, reason));
    }
}

/// Tells of each connection the port that it came from and the bytes that it brought.
fn listen(server: &Host, port: u16) -> (TcpService, mpsc::Receiver<(u16, Vec<u8>)>) {
    let (tell, told) = mpsc::channel();
    let serve = move |mut stream: &TcpStream| {
        SockRef::from(stream).set_out_of_band_inline(true)?;
        stream.write_all(b"x")?;
        let mut bytes = vec![];
        stream.read_to_end(&mut bytes)?;
        tell.send((stream.peer_addr()?.port(), bytes)).map_err(std::io::Error::other)
    };
    (TcpService::start(server, at(Ipv6Addr::UNSPECIFIED.into(), port), serve).unwrap(), told)
}

/// A connection that hears one byte, says something and ends; from a port of the client's choice, or any.
fn visit(client: &Host, from: u16, to: SocketAddr, say: impl Fn(&TcpStream) -> std::io::Result<()> + Sync) {
    let visited = client.run(|| {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        if from > 0 {
            socket.set_reuse_address(true)?;
            socket.bind(&at(Ipv4Addr::UNSPECIFIED.into(), from).into())?;
        }
        socket.connect_timeout(&to.into(), PATIENCE)?;
        let mut stream = TcpStream::from(socket);
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.read_exact(&mut [0])?;
        say(&stream)
    });
    visited.unwrap_or_else(|e| panic!("{to}: {e}"));
}

#[test]
fn a_port_is_closed_to_clients_while_it_is_closed_and_opens_with_its_server() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("closed", QUICK);
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(PATIENCE);
    let refused = |host: &Host, server| {
        assert_eq!(dial(host, at(server, 8)).map(drop).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{server}");
    };
    // Who has both families goes on to IPv4.
    [SERVER_V6, SERVER_DIRECT_V6].into_iter().for_each(|server| refused(client, server));
    // By IPv4 the first one may be told too soon.
    for server in [SERVER, SERVER_DIRECT] {
        end_of(client, at(server, 8));
    }
    for server in SERVERS {
        refused(client, server);
        refused(london, server);
    }
    // A health check that goes without completing its connection, as those of load balancers do.
    let check = |port| {
        client.run(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.set_tcp_quickack(false)?;
            socket.set_linger(Some(Duration::ZERO))?;
            socket.connect_timeout(&at(SERVER, port).into(), PATIENCE)
        })
    };
    check(10).expect("the first one may be told too soon");
    wait("a health check sees a closed port", PATIENCE, || {
        let seen = check(10).map_err(|e| e.kind());
        ensure!(seen == Err(ErrorKind::ConnectionRefused), "{seen:?}");
        Ok(())
    });
    let (_service, told) = listen(&world.sites.server, 8);
    for server in SERVERS {
        visit(client, 0, at(server, 8), |_| Ok(()));
        told.recv_timeout(PATIENCE).unwrap();
    }
    assert!(told.try_recv().is_err(), "a server sees a client once");
}

#[test]
fn the_kernel_answers_for_a_destination_in_steady_use_until_that_is_closed() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("steady", Profile::CLEAN);
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(PATIENCE);
    // Answers of the listeners that our rules have let pass; those of the engine come of no transparent socket.
    let counting =
        "type filter hook output priority 300; tcp sport 8 tcp flags syn,ack / syn,ack socket transparent 1 counter;";
    london.sh(&format!("nft 'table inet count {{ chain passed {{ {counting} }}; }}'")).unwrap();
    let passed = || london.sh("nft list table inet count | grep -o 'packets [0-9]*'").unwrap();
    for server in [SERVER, SERVER_V6].map(|ip| at(ip, 8)) {
        let (service, _told) = listen(&world.sites.server, 8);
        let (before, visits) = (passed(), |count| (0..count).for_each(|_| visit(client, 0, server, |_| Ok(()))));
        visits(8);
        assert_eq!(passed(), before, "{server} is not in steady use yet");
        eventually("the kernel answers", PATIENCE, || {
            visits(20);
            passed() != before
        });
        // As administrators keep their firewalls.
        london.sh("(echo 'flush ruleset'; nft list table inet arctic) | unshare --net nft --check --file -").unwrap();
        drop(service);
        wait("the port is closed to clients", PATIENCE, || {
            let seen = dial(client, server).map(drop).map_err(|e| e.kind());
            ensure!(seen == Err(ErrorKind::ConnectionRefused), "{seen:?}");
            Ok(())
        });
    }
    assert!(!world.cluster.london.log().unwrap().contains("drift.repaired"), "what packets put into sets is no edit");
}

/// By IPv6 it hears that its connection is open when the exit says so. The kernel has given the opening up by then.
#[test]
fn a_client_is_let_in_where_the_exit_takes_longer_than_a_second() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("slow", QUICK);
    world.wait_until_carried(PATIENCE);
    world.sites.wan.as_ref().unwrap().change(|conditions| conditions.delay = Duration::from_millis(530));
    for server in [SERVER_V6, SERVER_DIRECT_V6] {
        echo(&mut open(&world.sites.client, at(server, ECHO_PORT))).unwrap();
    }
}

#[test]
fn servers_see_reserved_ports_and_urgent_bytes_and_no_port_rests_too_long() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::prepared("ports", Profile::CLEAN, |sites| {
        for host in [&sites.london, &sites.tokyo] {
            host.sysctl("net/ipv4/ip_local_port_range", "50000 50039").unwrap();
            host.sysctl("net/ipv4/ip_local_reserved_ports", "50033,50036-50037").unwrap();
        }
    });
    world.wait_until_carried(PATIENCE);
    let client = &world.sites.client;
    let (_service, told) = listen(&world.sites.server, 2049);
    for server in [SERVER, SERVER_DIRECT] {
        visit(client, 703, at(server, 2049), |mut stream| {
            stream.write_all(b"abc")?;
            SockRef::from(stream).send_out_of_band(b"!")?;
            stream.write_all(b"def")
        });
        let (port, bytes) = told.recv_timeout(PATIENCE).unwrap();
        assert!((1..1024).contains(&port), "{port}");
        assert_eq!(bytes, b"abc!def");
    }
    // Each leaves its port at rest for a minute, at london towards tokyo and at tokyo towards the server.
    for _ in 0..150 {
        visit(client, 0, at(SERVER, 2049), |_| Ok(()));
        let (port, _) = told.recv_timeout(PATIENCE).unwrap();
        assert!(![50_033, 50_036, 50_037].contains(&port), "{port} is reserved");
    }
    assert_eq!(connections(&world.sites.london, "no_port") + connections(&world.sites.london, "exit_busy"), 0);
}

#[test]
fn a_client_is_served_once_though_a_firewall_forgot_the_connections_that_stood_ready() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("forgotten", QUICK);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    world.wait_until_carried(PATIENCE);
    let (_service, told) = listen(&world.sites.server, 8);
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
        assert_eq!(told.recv_timeout(PATIENCE).unwrap().1, b"request");
    }
    assert!(told.try_recv().is_err(), "no request comes twice");
}

#[test]
fn a_dead_target_resets_its_flows_and_nothing_goes_around_it() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("dead", Profile::CLEAN);
    world.wait_until_carried(PATIENCE);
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
            let ended = connected.and_then(|mut flow| flow.set_read_timeout(Some(PATIENCE)).and(flow.read(&mut [0])));
            assert_eq!(ended.unwrap_err().kind(), ErrorKind::ConnectionReset);
            wait_for_metric("no target", 1, || connections(&sites.london, "target_unreachable"));
        }
    }
    let asked = ask_udp(client, at(SERVER, DNS), b"who asks", SHORT);
    assert!(asked.is_err(), "{asked:?}");
    thread::scope(|scope| {
        // A session tells of its end only when the exit is back; what had not begun begins then.
        let waiting = scope.spawn(|| echo(&mut open(client, at(SERVER_DIRECT, ECHO_PORT))));
        // This is the length of the outage. The connection must succeed wherever in it the client begins.
        thread::sleep(Duration::from_secs(1));
        let _tokyo = Agent::start(&sites.tokyo, AgentSettings::new(sites.lab.scratch(), "tokyo")).unwrap();
        waiting.join().unwrap().unwrap();
        for flow in by_kcp {
            assert_eq!(flow.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
        let took = wait("everything is carried again", PATIENCE, || is_carried(client));
        println!("carried again {took:?} after the exit came back");
    });
}

/// Flows of an agent in the client's host, by way of london's host but not of its agent.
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
fn a_restart_under_load_costs_other_agents_no_flow_and_new_ones_work() {
    if !require(&PRODUCT) {
        return;
    }
    let server = "10.71.4.2".parse().unwrap();
    let world = World::prepared("restart", Profile::CLEAN, |sites| {
        sites.tokyo.ip("address add 10.71.4.1/24 dev to-server").unwrap();
        sites.server.ip(&format!("address add {server}/24 dev to-tokyo")).unwrap();
    });
    world.wait_until_carried(PATIENCE);
    let World { sites, cluster: Cluster { mut london, tokyo: _tokyo, operator }, .. } = world;
    let (client, scratch) = (&sites.client, sites.lab.scratch());
    let _paris = Agent::start(client, AgentSettings::new(scratch, "paris")).unwrap();
    let in_paris = Cli::new(client, &scratch.join("operator")).unwrap();
    let (paris, license) = (format!("{CLIENT}:{API_PORT}"), scratch.join("license.json"));
    let url = format!("http://{paris}");
    let there = |arguments: &[&str]| in_paris.ok(&[arguments, &["--url", &url]].concat());
    there(&["bootstrap", "--license-file", license.to_str().unwrap(), "--name", "paris"]).unwrap();
    operator.ok(&["peers", "add", &paris, "--name", "paris"]).unwrap();
    wait("paris knows tokyo", PATIENCE, || there(&["peers", "get", "tokyo"]).map(drop));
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
            eventually("the load goes on", PATIENCE, || {
                loaded.is_finished() || rounds.load(Ordering::Relaxed) > before
            });
        };
        wait_for_a_round();
        for clean in [true, false] {
            let ended = if clean { london.stop() } else { london.kill() };
            assert_eq!(ended.unwrap().success(), clean);
            london = Agent::start(&sites.london, AgentSettings::new(scratch, "london")).unwrap();
            wait("everything of london is carried again", PATIENCE, || is_carried(client));
            wait_for_a_round();
        }
        drop(stopping);
        loaded.join().unwrap().unwrap();
    });
}

/// This waits for the exit's timeout of 10 s, and then for the source's of 20 s.
mod slow {
    use super::*;

    #[test]
    fn connections_to_a_silent_server_and_over_a_silent_wan_are_given_up() {
        if !require(&PRODUCT) {
            return;
        }
        let world = World::prepared("silent", QUICK, |sites| {
            sites.server.sh("nft add table inet deaf").unwrap();
            sites.server.sh("nft 'add chain inet deaf input { type filter hook input priority 0; }'").unwrap();
            sites.server.sh("nft add rule inet deaf input tcp dport 9 drop").unwrap();
        });
        let (client, london, wan) = (&world.sites.client, &world.sites.london, world.sites.wan.as_ref().unwrap());
        world.wait_until_carried(PATIENCE);
        let mut old = flows(client);
        thread::scope(|scope| {
            let silent = [SERVER, SERVER_DIRECT].map(|server| scope.spawn(move || end_of(client, at(server, 9))));
            for ended in silent {
                let (kind, took) = ended.join().unwrap();
                assert_eq!(kind, ErrorKind::ConnectionReset);
                assert!(took >= Duration::from_secs(9), "the exit gave up after {took:?}");
            }
        });
        wait_for_metric("given up", 2, || connections(london, "exit_connection_timed_out"));

        // Nothing crosses any more. What is new is not sent around the exit, and is told when nobody answers.
        wan.cut();
        let new = thread::scope(|scope| {
            let new = [SERVER, SERVER_DIRECT].map(|server| scope.spawn(move || end_of(client, at(server, ECHO_PORT))));
            assert!(ask_udp(client, at(SERVER, DNS), b"who asks", SHORT).is_err());
            new.map(|ended| ended.join().unwrap())
        });
        wan.heal();
        for (kind, took) in new {
            println!("given up after {took:?}");
            assert_eq!(kind, ErrorKind::ConnectionReset);
        }
        let took = world.wait_until_carried(PATIENCE);
        println!("carried again {took:?} after the WAN came back");
        // Flows that were open have only waited.
        old.iter_mut().for_each(|flow| echo(flow).unwrap());
    }
}
