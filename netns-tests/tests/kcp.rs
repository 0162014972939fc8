//! Tests the kcp transport between two real agents on the real kernel.
//!
//! The transport's unit tests check its throughput and latency in virtual time, and `scripts/bench --check` measures
//! them.

// One sleep paces datagrams, and another is the length of an outage.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use netns_tests::content::Content;
use netns_tests::topology::{LONDON_WAN, Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{DEADLINE, ECHO_PORT, PRODUCT, World, eventually, wait};
use serde_json::Value;

use crate::paths::reports;

pub(crate) const NEAR: Profile =
    Profile { name: "near", rtt: Duration::from_millis(10), rate_mbps: Some(300), ..Profile::CLEAN };
const SESSION_PORT: u16 = 51840;

/// Opens a flow to the echo server at this address, and waits for a first echo.
pub(crate) fn open_echo_at(world: &World, server: IpAddr) -> TcpStream {
    let mut stream = world.sites.client.run(|| TcpStream::connect(at(server, ECHO_PORT))).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_echoes(&mut stream);
    stream
}

/// Opens a flow over kcp to the echo server.
fn open_echo(world: &World) -> TcpStream {
    open_echo_at(world, SERVER_DIRECT)
}

#[track_caller]
pub(crate) fn assert_echoes(stream: &mut TcpStream) {
    let sent = Content::bytes(7, 20_000);
    let mut echoed = vec![0; sent.len()];
    stream.write_all(&sent).and_then(|()| stream.read_exact(&mut echoed)).unwrap();
    assert!(echoed == sent, "the echo differs from the request");
}

/// Returns what `arctic ping` reports for kcp.
fn ping(world: &World, count: &str) -> Value {
    let output = world.cluster.operator.run(&["ping", "tokyo", "--count", count, "-j"]).unwrap();
    let planes: Vec<Value> = serde_json::from_str(&output.stdout).unwrap();
    planes.into_iter().find(|plane| plane["plane"] == "kcp").unwrap()
}

#[test]
fn a_half_closed_flow_survives_an_outage_and_deleting_the_peer_resets_an_open_one() {
    require!(PRODUCT);
    let world = World::new("kcp-outage", NEAR);
    let (operator, wan) = (&world.cluster.operator, world.sites.wan.as_ref().unwrap());
    let (mut half_closed, mut open) = (open_echo(&world), open_echo(&world));
    let request = Content::bytes(31, 30_000);
    wan.cut();
    half_closed.write_all(&request).unwrap();
    half_closed.shutdown(Shutdown::Write).unwrap();
    wait("the source notices the outage", DEADLINE, || reports(operator, false));
    wan.heal();
    let mut answer = vec![];
    half_closed.read_to_end(&mut answer).unwrap();
    assert!(answer == request, "the response differs from the request");

    operator.ok(&["peers", "delete", "tokyo", "--yes"]).unwrap();
    assert_eq!(open.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn ping_shows_the_loss_that_kcp_repairs() {
    require!(PRODUCT);
    let world = World::new("kcp-loss", NEAR);
    open_echo(&world);
    let lose = "table inet lose { chain input { type filter hook input priority 0; \
        udp dport 51840 numgen inc mod 5 == 0 drop; }; }";
    world.sites.tokyo.sh(&format!("nft '{lose}'")).unwrap();
    let found = ping(&world, "30");
    assert!(found["answered"] == found["asked"] && found["loss"].as_f64() > Some(5.0), "{found}");
}

mod slow {
    use super::*;

    // The outage is longer than the 180 s for which a session's keys are valid, and than the keepalive of a connection
    // to a client.
    #[test]
    fn idle_and_busy_flows_over_both_transports_outlast_a_long_outage() {
        require!(PRODUCT);
        let world = World::new("long-outage", NEAR);
        let wan = world.sites.wan.as_ref().unwrap();
        let [mut idle, mut busy] = [(); 2].map(|()| [SERVER, SERVER_DIRECT].map(|server| open_echo_at(&world, server)));
        wan.cut();
        busy.iter_mut().for_each(|flow| flow.write_all(b"sent meanwhile").unwrap());
        thread::sleep(Duration::from_secs(190));
        wan.heal();
        for flow in &mut busy {
            // The kernel's retransmission timeout has grown to as much as two minutes.
            flow.set_read_timeout(Some(3 * DEADLINE)).unwrap();
            flow.read_exact(&mut [0; 14]).unwrap();
        }
        idle.iter_mut().chain(&mut busy).for_each(assert_echoes);
    }
}

/// Returns true if the agent with process id `pid` has its `kcp` UDP socket registered with epoll, so that each
/// datagram wakes the agent. During bulk transfers, the agent may poll the socket on a timer instead.
fn is_woken_by_datagrams(pid: u32) -> bool {
    let sockets = fs::read_to_string(format!("/proc/{pid}/net/udp6")).unwrap();
    let own = sockets.lines().find(|line| line.contains(&format!(":{SESSION_PORT:04X} "))).unwrap();
    let inode: u64 = own.split_whitespace().nth(9).unwrap().parse().unwrap();
    let mut files = fs::read_dir(format!("/proc/{pid}/fdinfo")).unwrap().flatten();
    files.any(|file| fs::read_to_string(file.path()).is_ok_and(|info| info.contains(&format!(" ino:{inode:x} "))))
}

#[test]
fn many_datagrams_from_a_far_peer_make_the_agent_poll_its_socket_on_a_timer() {
    require!(PRODUCT);
    let mut world = World::new("kcp-polling", Profile { rtt: Duration::from_millis(110), ..NEAR });
    let agent = world.cluster.london.process().pid();
    let _flow = open_echo(&world);
    eventually("each datagram wakes the agent", DEADLINE, || is_woken_by_datagrams(agent));
    // The agent counts datagrams before it decrypts them. Invalid datagrams cost it almost nothing, so unlike a real
    // download they reach the threshold of 2,500 per second even on a slow machine.
    let socket = world.sites.tokyo.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let send = || socket.send_to(&[0x80; 8], at(LONDON_WAN, SESSION_PORT)).unwrap();
    thread::scope(|scope| {
        let watching = scope.spawn(|| eventually("the agent polls", DEADLINE, || !is_woken_by_datagrams(agent)));
        while !watching.is_finished() {
            (0..20).for_each(|_| _ = send());
            thread::sleep(Duration::from_millis(1));
        }
    });
    eventually("each datagram wakes the agent again", DEADLINE, || is_woken_by_datagrams(agent));
}
