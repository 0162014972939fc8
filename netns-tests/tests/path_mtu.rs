//! A path that swallows large packets without a word (a black hole of path MTU discovery).

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::bulk;
use netns_tests::datagram::ask_udp;
use netns_tests::probe::require;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, at};
use netns_tests::wan::Direction;
use netns_tests::world::{ANSWERED, BULK_PORT, DNS, PATIENCE, PRODUCT, World, exit_towards};

const SERVERS: [IpAddr; 4] = [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6];
const QUICK: Profile =
    Profile { name: "quick", rtt: Duration::from_millis(20), loss: 0.0, rate_mbps: Some(200), ..Profile::CLEAN };
/// What every IPv6 path carries; the packets of the WAN are of both families.
const NARROW_MTU_BYTES: usize = 1280;
/// Of some thousands: transfers are on their way.
const BEGUN_PACKETS: u64 = 500;
/// 2 MB both ways: half a second, or many where the machine does something else. What stays in a black hole never ends.
const SMALL_WITHIN: Duration = Duration::from_secs(15);

#[test]
fn a_path_that_swallows_large_packets_without_a_word_carries_every_plane() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("blackhole", QUICK);
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().unwrap());
    world.wait_until_carried(PATIENCE);
    // From some moment on, under transfers both ways and by both transports.
    thread::scope(|scope| {
        let transfers: Vec<_> = (70..)
            .zip([SERVER, SERVER_DIRECT])
            .flat_map(|(seed, server)| {
                let to = at(server, BULK_PORT);
                let fetch = scope.spawn(move || bulk::fetch_exactly(client, to, seed, 6_000_000));
                let push = scope.spawn(move || bulk::push_exactly(client, to, seed, 6_000_000));
                [fetch, push]
            })
            .collect();
        while [Direction::AToB, Direction::BToA].iter().any(|d| wan.counters(*d).delivered < BEGUN_PACKETS) {
            thread::sleep(Duration::from_millis(1));
        }
        assert!(transfers.iter().any(|transfer| !transfer.is_finished()), "the path changes in the middle");
        wan.change(|conditions| conditions.mtu_bytes = Some(NARROW_MTU_BYTES));
        transfers.into_iter().for_each(|transfer| transfer.join().unwrap().unwrap());
    });
    let too_big = || [Direction::AToB, Direction::BToA].map(|d| wan.counters(d).dropped_too_big);
    println!("packets too big for the path: {:?}", too_big());
    assert!(too_big().iter().all(|n| *n > 0), "kcp was wide before");
    // And for those who come later, operators and agents as well.
    for (seed, server) in (80..).zip(SERVERS) {
        let started = Instant::now();
        bulk::fetch_exactly(client, at(server, BULK_PORT), seed, 2_000_000).unwrap();
        bulk::push_exactly(client, at(server, BULK_PORT), seed, 2_000_000).unwrap();
        println!("2 MB both ways to {server} in {:?}", started.elapsed());
        assert!(started.elapsed() < SMALL_WITHIN);
        let asked = ask_udp(client, at(server, DNS), &[7; 1000], ANSWERED).unwrap();
        assert_eq!(asked, exit_towards(server));
    }
    let list: Vec<serde_json::Value> =
        world.cluster.operator.json(&["services", "list", "--url", &format!("http://10.71.0.2:{API_PORT}")]).unwrap();
    assert_eq!(list.len(), 2);
}
