//! Tests a path that silently drops large packets, which defeats path MTU discovery.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use netns_tests::bulk;
use netns_tests::content::Content;
use netns_tests::datagram::ask_udp;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, TOKYO_WAN, at};
use netns_tests::wan::Direction;
use netns_tests::world::{BULK_PORT, DEADLINE, DNS, ECHO_PORT, PRODUCT, World, exit_towards};

const PATH: Profile = Profile { name: "quick", rtt: Duration::from_millis(10), rate_mbps: Some(200), ..Profile::CLEAN };
/// The minimum MTU of IPv6.
const NARROW_MTU_BYTES: usize = 1280;
const TRANSFER_BYTES: usize = 200_000;

fn assert_echoes(mut stream: &TcpStream, seed: u64) {
    let (sent, mut echoed) = (Content::bytes(seed, TRANSFER_BYTES), vec![0; TRANSFER_BYTES]);
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.set_write_timeout(Some(DEADLINE)).unwrap();
    thread::scope(|scope| {
        let sent = &sent;
        scope.spawn(move || { stream }.write_all(sent).unwrap());
        stream.read_exact(&mut echoed).unwrap();
    });
    assert!(echoed == sent, "the echo differs from what was sent");
}

#[test]
fn both_transports_the_tunnel_and_the_api_survive_an_mtu_black_hole() {
    require!(PRODUCT);
    let world = World::new("path-mtu", PATH);
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().unwrap());
    world.wait_until_carried(DEADLINE);

    // The path MTU drops while one flow of each transport is open, after both have sent full-size packets in both
    // directions.
    let flows = [SERVER, SERVER_DIRECT].map(|server| client.run(|| TcpStream::connect(at(server, ECHO_PORT))).unwrap());
    flows.iter().for_each(|flow| assert_echoes(flow, 70));
    wan.change(|conditions| conditions.mtu_bytes = Some(NARROW_MTU_BYTES));
    flows.iter().for_each(|flow| assert_echoes(flow, 71));
    let too_big = [Direction::AToB, Direction::BToA].map(|direction| wan.counters(direction).dropped_too_big);
    assert!(too_big.iter().all(|count| *count > 0), "no packet was too large for the path: {too_big:?}");

    for (seed, server) in (80..).zip([SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6]) {
        bulk::fetch_exactly(client, at(server, BULK_PORT), seed, TRANSFER_BYTES as u64).unwrap();
        bulk::push_exactly(client, at(server, BULK_PORT), seed, TRANSFER_BYTES as u64).unwrap();
        assert_eq!(ask_udp(client, at(server, DNS), &[7; 1000], DEADLINE).unwrap(), exit_towards(server));
    }
    let url = format!("http://{TOKYO_WAN}:{API_PORT}");
    let services: Vec<serde_json::Value> = world.cluster.operator.json(&["services", "list", "--url", &url]).unwrap();
    assert_eq!(services.len(), 2);
}
