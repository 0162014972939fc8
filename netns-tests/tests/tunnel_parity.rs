//! Datagrams that a path loses come back by parity, which a clean path never has (dataplane.md §3).

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use netns_tests::datagram::DatagramService;
use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::{ANSWERED, PATIENCE, PRODUCT, World, metric, wait};

const PATH: Profile =
    Profile { name: "calls", rtt: Duration::from_millis(40), loss: 0.0, rate_mbps: Some(200), ..Profile::CLEAN };
const PORT: u16 = 5004;
const EVERY: Duration = Duration::from_micros(500);
const DATAGRAM_BYTES: usize = 160;
/// For the agents to learn what the path loses.
const FIRST: u32 = 4000;
/// Some 5 of them do not come back where 5 % get lost. In 20,000 runs of the same rules by chance alone they were 34 at most.
const COUNTED: u32 = 40_000;
const LOST_MAX: u32 = COUNTED / 1000;

/// Sends datagrams with these numbers, 2,000 a second.
fn stream(client: &Host, numbers: std::ops::Range<u32>) {
    client.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(at(SERVER, PORT)).unwrap();
        let began = Instant::now();
        for (number, after) in numbers.zip(0..) {
            thread::sleep((EVERY * after).saturating_sub(began.elapsed()));
            let mut datagram = [7; DATAGRAM_BYTES];
            datagram[..4].copy_from_slice(&number.to_be_bytes());
            socket.send(&datagram).unwrap();
        }
    });
}

#[test]
fn of_5_percent_lost_1_in_1000_at_most_stays_lost_and_a_clean_path_has_no_parity() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("repair", PATH);
    world.wait_until_carried(PATIENCE);
    let sites = &world.sites;
    let arrived = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = arrived.clone();
    let server = DatagramService::answering(&sites.server, at(SERVER, PORT), move |datagram, _| {
        let number = datagram.first_chunk().copied().map(u32::from_be_bytes).unwrap();
        seen.lock().unwrap().insert(number);
        None
    })
    .unwrap();
    let parity = || metric(&sites.london, "arctic_tunnel_parity_bytes_total", &[]);
    let repaired = || metric(&sites.tokyo, "arctic_tunnel_repaired_packets_total", &[]);
    let sent = || metric(&sites.london, "arctic_service_bytes_total", &["to_target"]);

    stream(&sites.client, 0..FIRST);
    wait("all arrive on a clean path", ANSWERED, || {
        ensure!(server.asked() == u64::from(FIRST), "{} came", server.asked());
        Ok(())
    });
    assert_eq!((parity(), repaired()), (0, 0), "a clean path has no parity");

    sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = 0.05);
    stream(&sites.client, FIRST..2 * FIRST);
    let (first, bytes, plain) = (2 * FIRST, parity(), sent());
    stream(&sites.client, first..first + COUNTED);
    wait("at most 1 in 1,000 stays lost", ANSWERED, || {
        let lost = COUNTED - arrived.lock().unwrap().range(first..).count() as u32;
        ensure!(lost <= LOST_MAX, "{lost} of {COUNTED} are lost");
        Ok(())
    });
    wait("each comes once", ANSWERED, || {
        let (came, numbers) = (server.asked(), arrived.lock().unwrap().len() as u64);
        ensure!(came == numbers, "{came} datagrams came, which are {numbers}");
        Ok(())
    });
    let more = (parity() - bytes) as f64 / (sent() - plain) as f64;
    let lost = COUNTED - arrived.lock().unwrap().range(first..).count() as u32;
    println!("{lost} of {COUNTED} stay lost, {} came back, for {:.1} % of parity", repaired(), more * 100.0);
    assert!(repaired() > u64::from(COUNTED / 40) && more <= 0.25, "{} came back, {more}", repaired());
}
