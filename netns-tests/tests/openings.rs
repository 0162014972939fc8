//! Tests that new connections are delayed and lose no data while a target peer is down or the agent is paused.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::leaks::nft;
use crate::segments::{Flag, RawSegment};
use anyhow::ensure;
use netns_tests::agent::Cli;
use netns_tests::cluster::{form, serve_with, wait_for_table};
use netns_tests::interfaces;
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{CLIENT, Profile, SERVER, SERVER_DIRECT, SERVER_V6, ThreeSites, at};
use netns_tests::world::{
    DEADLINE, MIRROR_PORT, PRODUCT, World, connections, eventually, exit_towards, wait, wait_until_seen_from,
};
use rustix::process::Signal;
use socket2::{Domain, Socket, Type};

/// The servers behind the services with the transports `tcp` and `kcp`.
const SERVERS: [IpAddr; 2] = [SERVER, SERVER_DIRECT];
const INBOX_PORT: u16 = 514;
/// By this time, another target has taken over, and release 0.4.0 would have reset a connection that still opens.
const FAILOVER_ENDS: Duration = Duration::from_secs(16);
const ORDERS_PORT: u16 = 515;
/// A wait that is long enough for a TCP client to retransmit its SYN.
const TWO_SYNS: Duration = Duration::from_millis(1500);

/// A channel on which the test servers report the source address of each connection, with the text that it sent or the
/// error that ended it.
type Inbox = mpsc::Receiver<(IpAddr, String)>;

fn inbox(server: &Host) -> (TcpService, Inbox) {
    let (report, reports) = mpsc::channel();
    let serve = move |mut stream: &TcpStream| {
        let (from, mut text) = (stream.peer_addr()?.ip().to_canonical(), String::new());
        let text = stream.read_to_string(&mut text).map_or_else(|e| e.to_string(), |_| text);
        report.send((from, text)).map_err(io::Error::other)
    };
    (TcpService::start(server, at(Ipv6Addr::UNSPECIFIED.into(), INBOX_PORT), serve).unwrap(), reports)
}

/// Connects to a test server, sends the server's address as a message, and closes the connection without waiting for a
/// response.
fn post(client: &Host, server: IpAddr, limit: Duration) -> io::Result<()> {
    let to = SocketAddr::new(server, INBOX_PORT);
    client.run(|| TcpStream::connect_timeout(&to, limit))?.write_all(server.to_string().as_bytes())
}

/// Asserts that each of the test servers reports exactly one received message, and returns the source addresses of the
/// messages.
#[track_caller]
fn assert_delivered(inbox: &Inbox, servers: &[IpAddr]) -> Vec<IpAddr> {
    let received = servers.iter().map(|_| inbox.recv_timeout(DEADLINE).expect("a message arrives"));
    let (exits, mut texts): (Vec<IpAddr>, Vec<String>) = received.unzip();
    texts.sort();
    assert_eq!(texts, servers.iter().map(IpAddr::to_string).collect::<Vec<_>>());
    assert_eq!(inbox.try_recv().ok(), None);
    exits
}

fn drop_input(host: &Host, matching: &str) {
    let chain = format!("chain input {{ type filter hook input priority -300; iifname != lo {matching} drop; }}");
    host.sh(&format!("nft 'table inet outage {{ {chain}; }}'")).unwrap();
}

fn wait_until_down(operator: &Cli) {
    wait("the target is known to be down", DEADLINE, || {
        let services = operator.ok(&["services", "list", "-j"])?;
        ensure!(services.matches("TARGET_UNREACHABLE").count() == 2, "{services}");
        Ok(())
    });
}

#[test]
fn a_client_is_not_accepted_until_the_target_peer_is_back() {
    require!(PRODUCT);
    let world = World::new("outage", Profile::CLEAN);
    let client = &world.sites.client;
    world.wait_until_carried(DEADLINE);
    let (_service, inbox) = inbox(&world.sites.server);
    drop_input(&world.sites.tokyo, "");
    wait_until_down(&world.cluster.operator);
    thread::scope(|scope| {
        let patient = SERVERS.map(|server| scope.spawn(move || post(client, server, DEADLINE)));
        // The agent works on a SYN for a while after its client has given up, and may then reach the server. These clients
        // therefore use another port, so that such an empty connection is not taken for a message.
        let connect = |server| client.run(|| TcpStream::connect_timeout(&at(server, ORDERS_PORT), TWO_SYNS).map(drop));
        let impatient = SERVERS.map(|server| scope.spawn(move || connect(server)));
        for ended in impatient {
            assert_eq!(ended.join().unwrap().map_err(|e| e.kind()), Err(ErrorKind::TimedOut));
        }
        world.sites.tokyo.sh("nft delete table inet outage").unwrap();
        patient.into_iter().for_each(|ended| ended.join().unwrap().unwrap());
    });
    assert_delivered(&inbox, &SERVERS);
}

/// The client has nothing to send, so only a repeated SYN-ACK makes it repeat its ACK.
#[test]
fn a_server_that_speaks_first_is_heard_although_the_ack_of_the_handshake_was_lost() {
    require!(PRODUCT);
    let world = World::new("lost-ack", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (client, everywhere) = (&world.sites.client, at(Ipv6Addr::UNSPECIFIED.into(), ORDERS_PORT));
    // The address that the server sees shows that Arctic has carried the connection.
    let greet =
        |mut stream: &TcpStream| stream.write_all(stream.peer_addr()?.ip().to_canonical().to_string().as_bytes());
    let _service = TcpService::start(&world.sites.server, everywhere, greet).unwrap();

    for server in [SERVER, SERVER_V6] {
        let loss = format!("tcp dport {ORDERS_PORT} tcp flags == ack numgen inc mod 1000 == 0 counter drop");
        client
            .sh(&format!("nft 'table inet lossy {{ chain out {{ type filter hook output priority 0; {loss}; }}; }}'"))
            .unwrap();

        let mut stream = client.run(|| TcpStream::connect_timeout(&at(server, ORDERS_PORT), DEADLINE)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        assert_eq!(io::read_to_string(&mut stream).unwrap(), exit_towards(server).to_string());
        assert!(client.sh("nft list table inet lossy && nft delete table inet lossy").unwrap().contains("packets 1 "));
    }
}

/// A client repeats its SYN in the same tick of the clock in which the kernel repeats its SYN-ACK, so two processors can pass
/// these segments through the rules at once. A stream of repeated SYNs makes that meeting likely.
#[test]
fn a_repeated_syn_does_not_let_a_held_synack_pass() {
    const CONNECTIONS: usize = 100;
    const SYNS_OF_EACH: usize = 500;
    require!(PRODUCT);
    let world = World::new("repeats", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (client, IpAddr::V4(client_ip), IpAddr::V4(server_ip)) = (&world.sites.client, CLIENT, SERVER) else {
        unreachable!()
    };
    let syn = |from, to| {
        RawSegment::new(client, SocketAddrV4::new(client_ip, from), SocketAddrV4::new(server_ip, to), Flag::Syn)
            .unwrap()
    };
    // The client's kernel would answer a SYN-ACK with a reset.
    let answers = "set answered { type inet_service; flags dynamic; }";
    let chain =
        "chain in { type filter hook input priority 0; tcp flags syn,ack / syn,ack add @answered { tcp dport } drop; }";
    nft(client, &format!("table ip watch {{ {answers}; {chain}; }}"));
    let answered = || client.sh("nft -j list set ip watch answered").unwrap();

    syn(19_999, MIRROR_PORT).send().unwrap();
    eventually("a SYN is answered while the target is up", DEADLINE, || answered().contains("19999"));
    drop_input(&world.sites.tokyo, "");
    wait_until_down(&world.cluster.operator);

    let unanswered = || connections(&world.sites.london, "target_unreachable");
    let before = unanswered();
    for port in (20_000..).take(CONNECTIONS) {
        let syn = syn(port, ORDERS_PORT);
        (0..SYNS_OF_EACH).for_each(|_| syn.send().unwrap());
    }

    eventually("the agent has held back SYN-ACKs", DEADLINE, || unanswered() > before);
    let answered = answered();
    assert!(answered.contains("\"elem\": [19999]"), "{answered}");
}

#[test]
fn clients_are_served_if_only_the_path_probes_are_blocked() {
    require!(PRODUCT);
    let world = World::new("probes", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    // Probes also travel on the channel that the target dials, so the API ports of both peers are blocked.
    for peer in [&world.sites.london, &world.sites.tokyo] {
        drop_input(peer, "iifname != to-client iifname != to-server tcp dport 8080");
    }
    // The change reaches the target only once the agent has given up those connections.
    world.route("10.90.0.0/16");
    for server in SERVERS {
        assert_eq!(seen_from(&world.sites.client, at(server, MIRROR_PORT)).unwrap(), exit_towards(server));
    }
    let services = world.cluster.operator.ok(&["services", "list", "-j"]).unwrap();
    assert!(!services.contains("TARGET_UNREACHABLE"), "the target responds in its session: {services}");
}

#[test]
fn an_opening_connection_fails_over_unless_its_data_has_left() {
    require!(PRODUCT);
    let sites = ThreeSites::build(Lab::new("moving").unwrap()).unwrap();
    let (_agents, [operator, ..]) = form(&sites.lab, [&sites.london, &sites.tokyo, &sites.oslo]);
    let (_service, inbox) = inbox(&sites.exchange);
    let servers = [("tcp", "10.71.20.1"), ("kcp", "10.71.21.1"), ("auto", "10.71.22.1")].map(|(transport, server)| {
        sites.exchange.ip(&format!("addr add {server}/32 dev lo")).unwrap();
        let create = ["services", "create", "--target-peer", "tokyo", "--or", "oslo", "--transport", transport];
        operator.ok(&[&create[..], &["--name", transport]].concat()).unwrap();
        operator
            .ok(&["routes", "add", "--service", transport, "--dest-cidr", &format!("{server}/32"), "--wait"])
            .unwrap();
        server.parse::<IpAddr>().unwrap()
    });
    let post_all = || servers.into_iter().for_each(|server| post(&sites.london, server, DEADLINE).unwrap());
    post_all();
    assert_eq!(assert_delivered(&inbox, &servers), [ThreeSites::TOKYO; 3]);

    let (report, orders) = mpsc::channel();
    let serve = move |mut stream: &TcpStream| {
        stream.read_exact(&mut [0; 5])?;
        report.send(stream.local_addr()?.ip().to_canonical()).map_err(io::Error::other)
    };
    let _orders = TcpService::start(&sites.exchange, at(Ipv6Addr::UNSPECIFIED.into(), ORDERS_PORT), serve).unwrap();
    let _mirrors = servers.map(|server| TcpService::mirror(&sites.exchange, at(server, MIRROR_PORT)).unwrap());
    // tokyo still receives streams and passes them on, but its peers no longer hear it.
    for host in [&sites.oslo, &sites.london] {
        drop_input(host, &format!("ip saddr {}", ThreeSites::TOKYO));
    }
    let clients = thread::scope(|scope| {
        let london = &sites.london;
        let clients = servers.map(|server| {
            scope.spawn(move || {
                assert_eq!(seen_from_within(london, at(server, MIRROR_PORT), DEADLINE).unwrap(), ThreeSites::OSLO);
            });
            scope.spawn(move || {
                let mut stream = london.run(|| TcpStream::connect(at(server, ORDERS_PORT))).unwrap();
                stream.set_read_timeout(Some(FAILOVER_ENDS)).unwrap();
                stream.write_all(b"order").unwrap();
                // An order that is written after the failover is served by oslo. Any other waits for tokyo.
                let ended = stream.read(&mut [0]).map_err(|e| e.kind());
                assert!(matches!(ended, Ok(0) | Err(ErrorKind::WouldBlock)), "{server}: {ended:?}");
                stream
            })
        });
        clients.map(|client| client.join().unwrap())
    });
    post_all();
    assert_eq!(assert_delivered(&inbox, &servers), [ThreeSites::OSLO; 3]);

    for host in [&sites.oslo, &sites.london] {
        host.sh("nft delete table inet outage").unwrap();
    }
    for (mut client, server) in clients.into_iter().zip(servers) {
        client.set_read_timeout(Some(DEADLINE)).unwrap();
        assert_eq!(client.read(&mut [0]).map_err(|e| e.kind()), Ok(0), "{server}");
    }
    let mut orders: Vec<IpAddr> = orders.try_iter().collect();
    orders.sort();
    assert_eq!(orders, servers);
}

#[test]
fn a_pause_of_the_agent_delays_new_connections_and_does_not_reset_them() {
    require!(PRODUCT);
    let mut world = World::new("paused", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (_service, inbox) = inbox(&world.sites.server);
    let (client, agent) = (&world.sites.client, world.cluster.london.process());
    // A thread that stops between checking a SYN-ACK and sending it would send it too late.
    agent.pause().unwrap();
    thread::scope(|scope| {
        let waiting = SERVERS.map(|server| scope.spawn(move || post(client, server, DEADLINE)));
        // The pause must exceed one second, after which the kernel drops a half-open connection.
        thread::sleep(Duration::from_millis(2500));
        agent.signal(Signal::CONT).unwrap();
        waiting.into_iter().for_each(|ended| ended.join().unwrap().unwrap());
    });
    assert_delivered(&inbox, &SERVERS);
}

#[test]
fn a_closed_port_is_refused_after_a_reload_beside_a_connection_that_is_still_opening() {
    require!(PRODUCT);
    let mut world = World::new("nflog", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (client, server) = (&world.sites.client, &world.sites.server);
    // The agent always holds back the SYN-ACK of an unknown IPv6 destination.
    let connect = |port: u16, limit: Duration| {
        client.run(|| TcpStream::connect_timeout(&at(SERVER_V6, port), limit)).map(drop).map_err(|e| e.kind())
    };
    drop_input(server, &format!("tcp dport {INBOX_PORT} counter"));
    // The agent goes on waiting after the client has given up, and keeps its nflog socket open meanwhile.
    wait("the agent waits for the silent destination", DEADLINE, || {
        assert_eq!(connect(INBOX_PORT, TWO_SYNS), Err(ErrorKind::TimedOut));
        ensure!(!server.sh("nft list table inet outage")?.contains("packets 0 "), "no SYN has reached the server");
        Ok(())
    });
    let _old = world.cluster.london.reload().unwrap();
    world.wait_until_carried(DEADLINE);
    assert_eq!(connect(ORDERS_PORT, DEADLINE), Err(ErrorKind::ConnectionRefused));
}

#[test]
fn clients_of_a_silent_server_are_neither_refused_nor_accepted_during_a_reload() {
    require!(PRODUCT);
    let mut world = World::new("silent", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    assert_clients_keep_waiting(&mut world, &[SERVER, SERVER_V6], |world| world.cluster.london.reload().unwrap());
}

fn overwrite_marks(gateway: &Host, hook: &str) {
    let chain = format!("type filter hook {hook} priority mangle; meta mark set 0x100; ct mark set meta mark;");
    gateway
        .sh(&format!(
            "nft 'add table inet saving; delete table inet saving; table inet saving {{ chain marks {{ {chain} }}; }}'"
        ))
        .unwrap();
}

// accepts: 125-8
#[test]
fn clients_of_a_silent_server_are_not_accepted_beside_a_firewall_that_saves_its_marks() {
    require!(PRODUCT);
    let mut world = World::new("saved", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    for hook in ["prerouting", "postrouting"] {
        overwrite_marks(&world.sites.london, hook);
        assert_clients_keep_waiting(&mut world, &[SERVER, SERVER_V6], |_| ());
        world.wait_until_carried(DEADLINE);
    }
}

// accepts: 125-8
#[test]
fn clients_of_an_interface_are_not_accepted_beside_a_firewall_that_saves_its_marks() {
    require!(interfaces::PRODUCT);
    let mut world = World::new("saved-link", Profile::CLEAN);
    let (client, operator) = (world.sites.client.clone(), &world.cluster.operator);
    operator.ok(&["services", "delete", &world.tcp, "--yes"]).unwrap();
    let flags = ["--requires-interface", "--desired-ipv4", "10.71.1.50/24"];
    let id = serve_with(operator, &flags, &["10.71.2.0/24"]).unwrap();
    wait_for_table(&world.sites.london, &id[..15]).unwrap();
    wait("the interface has its address", DEADLINE, || client.sh("ping -c1 -W1 10.71.1.50").map(drop));
    client.route("10.71.2.0/24", "10.71.1.50").unwrap();

    for hook in ["prerouting", "postrouting"] {
        overwrite_marks(&world.sites.london, hook);
        wait_until_seen_from(&client, SERVER, exit_towards(SERVER));
        assert_clients_keep_waiting(&mut world, &[SERVER], |_| ());
    }
}

/// Checks that clients get no response from a server that drops their SYNs, whatever happens `meanwhile`.
fn assert_clients_keep_waiting<T>(world: &mut World, servers: &[IpAddr], meanwhile: impl FnOnce(&mut World) -> T) {
    let (client, server) = (world.sites.client.clone(), world.sites.server.clone());
    drop_input(&server, &format!("tcp dport {INBOX_PORT} counter"));

    // The clients start one after another, so the kernel repeats one of their SYN-ACKs at every moment.
    let start = |ip: &IpAddr| {
        thread::sleep(Duration::from_millis(20));
        let address = at(*ip, INBOX_PORT);
        let socket = client.run(|| Socket::new(Domain::for_address(address), Type::STREAM, None)).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket.connect(&address.into()).expect_err("the handshake has only begun");
        socket
    };
    let sockets = Vec::from_iter(servers.iter().cycle().take(50).map(start));
    let _kept = meanwhile(world);
    eventually("the server has dropped a SYN", DEADLINE, || {
        !server.sh("nft list table inet outage").unwrap().contains("packets 0 ")
    });
    thread::sleep(2 * TWO_SYNS);

    for socket in sockets {
        assert_eq!(socket.take_error().unwrap().map(|e| e.kind()), None);
        assert!(socket.peer_addr().is_err(), "a client has connected");
    }
    server.sh("nft delete table inet outage").unwrap();
}
