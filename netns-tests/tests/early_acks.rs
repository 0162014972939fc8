//! Tests the early ACKs of inline servers (sites.md §4) on the kernel, behind firewalls that drop what conntrack finds invalid.

use crate::leaks::{nft, pass};
use anyhow::{Context, Result, ensure};
use netns_tests::bulk;
use netns_tests::deadline::{DEADLINE, eventually, poll, wait};
use netns_tests::duplex::{Duplex, Ending, connect};
use netns_tests::lab::{Host, Lab};
use netns_tests::servers::{PUBLISHED_PORT, Servers, add_container};
use netns_tests::topology::{CLIENT, CLIENT_V6, Profile, SERVER, SERVER_V6, TwoSites};
use netns_tests::world::PRODUCT;
use serde_json::Value;
use socket2::{SockRef, TcpKeepalive};
use std::io::{ErrorKind, Read, Write};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const LONDON: usize = 0;
const TOKYO: usize = 1;
const PORT: u16 = 7000;
const COMPLETE: [Ending; 2] = [Ending::Complete, Ending::Complete];
const EARLY_ACKS: &str = "proxy, because it has sent in bulk and got early ACKs";
/// More than a receiver that does not read can take, and less than its sender's agent acknowledges.
const HELD_BYTES: usize = 400_000;
const STRICT: &str = "table inet strict {
    chain input { type filter hook input priority 0; meta l4proto tcp ct state invalid drop; }
    chain forward { type filter hook forward priority 0; meta l4proto tcp ct state invalid drop; }
    chain output { type filter hook output priority 0; meta l4proto tcp ct state invalid drop; }
}";

fn sites(name: &str, rtt_ms: u64) -> TwoSites {
    let profile = Profile { rtt: Duration::from_millis(rtt_ms), rate_mbps: Some(50), loss: 0.0, ..Profile::CONTINENT };
    let sites = TwoSites::build(Lab::new(name).unwrap(), profile, 1).unwrap();
    [&sites.client, &sites.server].into_iter().for_each(|host| nft(host, STRICT));
    sites
}

fn pair(name: &str) -> Servers {
    Servers::start(sites(name, 40), "--inline", None).unwrap()
}

fn open(servers: &Servers) -> [TcpStream; 2] {
    connect(servers.host(LONDON), 0, servers.host(TOKYO), SocketAddr::new(SERVER, PORT)).unwrap()
}

/// Returns what london's `flows` says about a connection, by the port of its client.
fn way_of(servers: &Servers, client: &TcpStream) -> Result<String> {
    let port = format!(":{}", client.local_addr()?.port());
    let flows: Vec<Value> = servers.operators[LONDON].json(&["flows", "--state", "open"])?;
    let flow = flows.iter().find(|flow| flow["client"].as_str().is_some_and(|client| client.ends_with(&port)));
    Ok(flow.and_then(|flow| flow["way"].as_str()).with_context(|| format!("{flows:?}"))?.to_owned())
}

/// Starts a transfer that gets early ACKs.
fn transfer(servers: &Servers, ends: [TcpStream; 2], has_reply: bool) -> Duplex {
    let duplex = Duplex::start(ends, has_reply).unwrap();
    assert_eq!(way_of(servers, &duplex.ends[0]).unwrap(), EARLY_ACKS);
    duplex
}

/// Returns the bytes that a host's socket for the test's port has yet to see acknowledged.
fn unacknowledged(host: &Host) -> Result<u64> {
    let listed = host.sh(&format!("ss -Htn state connected dport = :{PORT}"))?;
    listed.split_whitespace().nth(2).context("the socket has gone")?.parse().map_err(Into::into)
}

/// Returns a connection whose client has seen [`HELD_BYTES`] acknowledged, although its server has not read.
fn stalled(servers: &Servers) -> [TcpStream; 2] {
    let ends = open(servers);
    SockRef::from(&ends[1]).set_recv_buffer_size(64 << 10).unwrap();
    ends.iter().for_each(|end| end.set_read_timeout(Some(DEADLINE)).unwrap());
    (&ends[0]).write_all(&vec![7; HELD_BYTES]).unwrap();
    eventually("all is acknowledged", DEADLINE, || unacknowledged(servers.host(LONDON)).unwrap() == 0);
    ends
}

fn wait_until_nothing_is_pinned(servers: &Servers) {
    for side in [LONDON, TOKYO] {
        wait("no connection has a pin", DEADLINE, || {
            let table = servers.host(side).sh("nft list table inet arctic_inline")?;
            ensure!(!table.contains(&format!(". {PORT}")), "{table}");
            Ok(())
        });
    }
}

#[track_caller]
fn assert_reads_until_reset(mut stream: &TcpStream) {
    assert_eq!(stream.read_to_end(&mut vec![]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

// accepts: 126-1, 126-7, 116-2
#[test]
fn programs_containers_and_published_ports_get_early_acks_only_in_bulk() {
    require!(PRODUCT);
    let mut sites = sites("bulk", 40);
    let container = add_container(&mut sites).unwrap();
    let servers = Servers::start(sites, "--inline", None).unwrap();
    let [london, tokyo] = [LONDON, TOKYO].map(|side| servers.host(side));

    let cases = |[own, far]: [IpAddr; 2]| {
        [(london, tokyo, (far, PORT)), (&container, tokyo, (far, PORT + 1)), (tokyo, &container, (own, PUBLISHED_PORT))]
    };
    let all =
        [cases([CLIENT, SERVER]), cases([CLIENT_V6, SERVER_V6])].concat().into_iter().map(|(client, server, to)| {
            let ends = connect(client, 0, server, to.into()).unwrap();
            pass(&ends[0], &ends[1]).and_then(|()| pass(&ends[1], &ends[0])).unwrap();
            assert!(way_of(&servers, &ends[0]).unwrap().starts_with("packets, because "));
            ends
        });
    for duplex in Vec::from_iter(all.map(|ends| transfer(&servers, ends, true))) {
        assert_eq!(duplex.finish(), COMPLETE);
    }

    servers.operators[TOKYO].ok(&["sites", "update", "--no-short-cut"]).unwrap();
    let ends = poll(DEADLINE, || {
        let ends = open(&servers);
        ensure!(way_of(&servers, &ends[0])? == "packets, because the short cut is turned off");
        Ok(ends)
    });
    let duplex = Duplex::start(ends.unwrap(), true).unwrap();
    assert_eq!(way_of(&servers, &duplex.ends[0]).unwrap(), "packets, because the short cut is turned off");
    assert_eq!(duplex.finish(), COMPLETE);
}

// accepts: 126-1
#[test]
fn a_fin_waits_for_the_receiver_and_so_does_the_next_connection_on_its_ports() {
    require!(PRODUCT);
    let servers = pair("fin");
    let [client, mut server] = stalled(&servers);
    client.shutdown(Shutdown::Write).unwrap();
    // The response takes an RTT, in which an ACK of the FIN would have arrived.
    pass(&server, &client).unwrap();
    assert_eq!(unacknowledged(servers.host(LONDON)).unwrap(), 1);
    assert_eq!(server.read_to_end(&mut vec![]).unwrap(), HELD_BYTES);

    let port = client.local_addr().unwrap().port();
    drop(server);
    assert_eq!((&client).read(&mut [0]).unwrap(), 0);
    drop(client);
    for _ in 0..3 {
        let ends = connect(servers.host(LONDON), port, servers.host(TOKYO), SocketAddr::new(SERVER, PORT)).unwrap();
        assert_eq!(Duplex::start(ends, true).unwrap().finish(), COMPLETE);
    }
}

// accepts: 126-1
#[test]
fn urgent_data_resets_and_keepalives_keep_their_meaning_behind_held_bytes() {
    require!(PRODUCT);
    let servers = pair("meaning");
    let [client, mut server] = stalled(&servers);
    SockRef::from(&client).send_out_of_band(b"!").unwrap();
    (&client).write_all(&vec![8; 100_000]).unwrap();
    eventually("all is acknowledged", DEADLINE, || unacknowledged(servers.host(LONDON)).unwrap() == 0);
    SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();

    server.read_exact(&mut vec![0; HELD_BYTES]).unwrap();
    poll(DEADLINE, || Ok(SockRef::from(&server).recv_out_of_band(&mut [MaybeUninit::uninit()])?)).unwrap();
    drop(client);
    let mut rest = vec![];
    assert_eq!(server.read_to_end(&mut rest).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(rest == [8; 100_000]);

    let [mut client, _server] = stalled(&servers);
    let second = Duration::from_secs(1);
    SockRef::from(&client)
        .set_tcp_keepalive(&TcpKeepalive::new().with_time(second).with_interval(second).with_retries(3))
        .unwrap();
    client.set_read_timeout(Some(6 * second)).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    nft(&servers.sites.london, "table inet cut { chain every { type filter hook forward priority 0; policy drop; }; }");
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::TimedOut);
}

// accepts: 126-1, 116-2
#[test]
fn a_ban_on_either_uplink_stops_a_transfer() {
    require!(PRODUCT);
    let servers = pair("ban");
    for (side, rule) in
        [(TOKYO, "input priority 0; iifname to-tokyo"), (LONDON, "output priority 0; oifname to-london")]
    {
        let duplex = transfer(&servers, open(&servers), false);
        let chain = format!(
            "chain c {{ type filter hook {rule} tcp dport {PORT} tcp flags & rst == 0 reject with tcp reset; }}"
        );
        nft(servers.host(side), &format!("table inet ban {{ {chain}; }}"));
        eventually("the sender is reset", DEADLINE, || unacknowledged(servers.host(LONDON)).is_err());
        duplex.abandon();
        nft(servers.host(side), "delete table inet ban");
    }
}

// accepts: 126-2, 126-6
#[test]
fn at_600_ms_a_connection_goes_on_after_a_burst_and_on_the_wire_after_a_crash() {
    require!(PRODUCT);
    let mut servers = Servers::start(sites("far", 600), "--inline", None).unwrap();
    let [client, server] = stalled(&servers);
    (&server).read_exact(&mut vec![0; HELD_BYTES]).unwrap();
    let exchange = || pass(&server, &client).and_then(|()| pass(&client, &server)).unwrap();
    exchange();

    wait_until_nothing_is_pinned(&servers);
    for side in [LONDON, TOKYO] {
        servers.take_agent(side).kill().unwrap();
        servers.host(side).sh("conntrack -F").unwrap();
    }
    exchange();
    assert_eq!(Duplex::start([client, server], true).unwrap().finish(), COMPLETE);
}

// accepts: 126-6
#[test]
fn inline_needs_no_conntrack_and_nothing_on_loopback() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("untracked").unwrap(), Profile::CLEAN, 1).unwrap();
    let servers = Servers::start(sites, "--inline", None).unwrap();
    let london = servers.host(LONDON);
    london.sh("conntrack -F").unwrap();
    assert_eq!(transfer(&servers, open(&servers), true).finish(), COMPLETE);

    assert_eq!(london.sh("conntrack -C").unwrap().trim(), "0", "{}", london.sh("nft list ruleset").unwrap());
    assert!(!london.sh("tc qdisc show dev lo").unwrap().contains("clsact"));
}

#[test]
fn a_ruleset_that_was_saved_during_a_burst_loads_and_stops_no_connection() {
    require!(PRODUCT);
    let servers = pair("saved");
    let [client, server] = stalled(&servers);
    let saved = servers.host(LONDON).sh("nft list ruleset").unwrap();
    assert!(saved.contains(&format!(". {PORT} . ")), "{saved}");
    (&server).read_exact(&mut vec![0; HELD_BYTES]).unwrap();
    wait_until_nothing_is_pinned(&servers);

    for start in ["", "flush ruleset\n"] {
        nft(servers.host(LONDON), &format!("{start}{saved}"));
        wait_until_nothing_is_pinned(&servers);
    }
    assert_eq!(transfer(&servers, [client, server], true).finish(), COMPLETE);
}

fn assert_outlasts(servers: &mut Servers, what: &str, disturb: impl FnOnce(&mut Servers)) {
    servers.wait_until_routed().unwrap();
    let duplex = transfer(servers, open(servers), true);
    disturb(servers);
    assert_eq!(duplex.finish(), COMPLETE, "{what}");
}

// accepts: 126-3, 116-2
#[test]
fn a_busy_connection_outlasts_a_flush_a_pause_a_reload_and_a_stop() {
    require!(PRODUCT);
    let mut servers = pair("busy");
    assert_outlasts(&mut servers, "a flush", |servers| {
        nft(servers.host(LONDON), &format!("flush ruleset\n{STRICT}"));
        servers.host(TOKYO).sh("conntrack -F").unwrap();
    });
    assert_outlasts(&mut servers, "a pause", |servers| {
        servers.operators[TOKYO].ok(&["down"]).unwrap();
        wait_until_nothing_is_pinned(servers);
    });
    servers.operators[TOKYO].ok(&["up", "--no-invite"]).unwrap();

    assert_outlasts(&mut servers, "a reload", |servers| {
        let mut old = servers.agent(LONDON).reload().unwrap();
        assert!(old.process().wait(DEADLINE).unwrap().is_some(), "the old process lingers");
    });
    assert_outlasts(&mut servers, "a stop", |servers| assert!(servers.take_agent(TOKYO).stop().unwrap().success()));
}

// accepts: 126-3
#[test]
fn a_busy_connection_outlasts_leaving_inline_and_the_removal_of_the_peer() {
    require!(PRODUCT);
    let mut servers = pair("leaving");
    assert_outlasts(&mut servers, "--no-inline", |servers| {
        servers.operators[TOKYO].ok(&["sites", "update", "--no-inline"]).unwrap();
        eventually("the table has gone", DEADLINE, || {
            !servers.host(TOKYO).kernel_state().unwrap().contains("arctic_inline")
        });
    });
    servers.operators[TOKYO].ok(&["up", "--inline", "--no-invite"]).unwrap();
    assert_outlasts(&mut servers, "peers delete", |servers| {
        servers.operators[LONDON].ok(&["peers", "delete", "tokyo", "--yes"]).unwrap();
    });
}

// accepts: 126-3
#[test]
fn a_busy_connection_outlasts_its_server_leaving_the_cluster() {
    require!(PRODUCT);
    assert_outlasts(&mut pair("left"), "remove-self", |servers| {
        servers.operators[TOKYO].ok(&["remove-self", "--yes"]).unwrap();
        assert!(servers.agent(TOKYO).process().wait(DEADLINE).unwrap().is_some());
    });
}

// accepts: 126-4
#[test]
fn only_a_crash_of_the_senders_agent_loses_bytes_and_both_ends_then_get_a_reset() {
    require!(PRODUCT);
    let mut servers = pair("crash");
    let [client, mut server] = stalled(&servers);
    client.shutdown(Shutdown::Write).unwrap();
    servers.take_agent(TOKYO).kill().unwrap();
    servers.start_agent(TOKYO).unwrap();
    assert_eq!(server.read_to_end(&mut vec![]).unwrap(), HELD_BYTES);
    drop((client, server));

    servers.wait_until_routed().unwrap();
    let [client, server] = stalled(&servers);
    servers.take_agent(LONDON).kill().unwrap();
    wait("tokyo has fallen to the wire", DEADLINE, || {
        ensure!(!servers.operators[TOKYO].ok(&["sites", "list"])?.contains(" routed "));
        ensure!(!servers.host(LONDON).sh("nft list set inet arctic_inline busy4")?.contains("elements"));
        Ok(())
    });
    [&client, &server].into_iter().for_each(|end| end.shutdown(Shutdown::Write).unwrap());

    servers.start_agent(LONDON).unwrap();
    [&client, &server].into_iter().for_each(assert_reads_until_reset);
    wait_until_nothing_is_pinned(&servers);
}

// accepts: 126-3
#[test]
fn a_stop_resets_both_ends_of_a_connection_whose_receiver_takes_nothing() {
    require!(PRODUCT);
    let mut servers = pair("stuck");
    let ends = stalled(&servers);
    let log = servers.agent(LONDON).settings().log();
    assert!(servers.take_agent(LONDON).stop().unwrap().success());

    ends.iter().for_each(assert_reads_until_reset);
    assert!(std::fs::read_to_string(log).unwrap().contains(&ends[0].local_addr().unwrap().to_string()));
}

// accepts: 126-4
#[test]
fn a_restart_during_an_outage_resets_both_ends_once_the_path_works() {
    require!(PRODUCT);
    let mut servers = pair("outage");
    let [client, server] = stalled(&servers);
    nft(
        servers.host(TOKYO),
        "table inet outage { chain in { type filter hook input priority 0; iifname != lo drop; }; }",
    );
    assert!(servers.take_agent(LONDON).stop().unwrap().success());
    assert_reads_until_reset(&client);

    nft(servers.host(TOKYO), "delete table inet outage");
    servers.start_agent(LONDON).unwrap();
    assert_reads_until_reset(&server);
    wait_until_nothing_is_pinned(&servers);
}

// accepts: 126-7
#[test]
fn a_running_transfer_loses_its_early_acks_when_its_receiver_turns_them_off() {
    require!(PRODUCT);
    let servers = pair("turned-off");
    let duplex = transfer(&servers, open(&servers), false);
    servers.operators[TOKYO].ok(&["sites", "update", "--no-short-cut"]).unwrap();
    wait_until_nothing_is_pinned(&servers);
    assert_eq!(duplex.finish(), COMPLETE);
}

// accepts: 127-5
#[allow(clippy::disallowed_methods)] // The limit is a rate in real time.
#[test]
fn a_servers_limit_holds_for_its_routes_and_its_other_traffic_together() {
    const BYTES_EACH: u64 = 1_500_000;
    const BYTES_PER_SECOND: f64 = 500_000.0;
    require!(PRODUCT);
    let servers = pair("limited");
    let (london, port) = (&servers.operators[LONDON], format!("tcp/{PORT}"));
    london.ok(&["sites", "update", "--bandwidth-limit", "4Mbit"]).unwrap();
    london
        .ok(&["services", "create", "--name", "slow", "--target-peer", "tokyo", "--bandwidth-limit", "3Mbit"])
        .unwrap();
    london.ok(&["routes", "add", &format!("{SERVER}/32"), "--service", "slow", "--ports", &port, "--wait"]).unwrap();
    servers.wait_until_routed().unwrap();

    let sinks = [PORT, PORT + 1].map(|port| bulk::server(servers.host(TOKYO), SocketAddr::new(SERVER, port)).unwrap());
    let (sender, began) = (servers.host(LONDON), Instant::now());
    thread::scope(|scope| {
        for address in sinks.each_ref().map(|sink| sink.address()) {
            scope.spawn(move || bulk::push_exactly(sender, address, 1, BYTES_EACH).unwrap());
        }
    });
    let allowed = 1.1 * BYTES_PER_SECOND * began.elapsed().as_secs_f64();
    assert!(2.0 * BYTES_EACH as f64 <= allowed, "only {allowed:.0} bytes were allowed");
}
