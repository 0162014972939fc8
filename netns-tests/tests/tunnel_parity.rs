//! Tests that parity packets restore datagrams that the IP tunnel loses, and that none are sent on a loss-free path
//! (dataplane.md §3).
//!
//! The transport's unit tests check the remaining loss and the overhead in virtual time, and `scripts/bench --check
//! parity` measures both.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::mpsc;
use std::time::Duration;

use netns_tests::datagram::DatagramService;
use netns_tests::probe::require;
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::{DEADLINE, PRODUCT, World, eventually, metric};

const PATH: Profile = Profile { name: "calls", rtt: Duration::from_millis(10), rate_mbps: Some(200), ..Profile::CLEAN };
const PORT: u16 = 5004;
const DATAGRAM_BYTES: usize = 160;
/// The number of datagrams that the test sends in one burst. It is small enough that a burst cannot overflow a socket
/// buffer, even if the agents are slow to read.
const BATCH: usize = 32;

#[test]
fn parity_is_sent_only_on_a_lossy_path_and_restores_each_datagram_once() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("parity", PATH);
    world.wait_until_carried(DEADLINE);
    let sites = &world.sites;
    let (arrive, arrivals) = mpsc::channel();
    let server = DatagramService::answering(&sites.server, at(SERVER, PORT), move |datagram, _| {
        _ = arrive.send(datagram.first_chunk().copied().map(u32::from_be_bytes).unwrap());
        None
    })
    .unwrap();
    let socket = sites.client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let mut numbers = 0u32..;
    let mut send_batch = || {
        for number in numbers.by_ref().take(BATCH) {
            let mut datagram = [7; DATAGRAM_BYTES];
            datagram[..4].copy_from_slice(&number.to_be_bytes());
            socket.send_to(&datagram, at(SERVER, PORT)).unwrap();
        }
    };
    let mut arrived = BTreeSet::new();
    let mut record = |number| assert!(arrived.insert(number), "datagram {number} arrived twice");
    let parity_bytes = || metric(&sites.london, "arctic_tunnel_parity_bytes_total", &[]);
    let repaired = || metric(&sites.tokyo, "arctic_tunnel_repaired_packets_total", &[]);

    for _ in 0..16 {
        send_batch();
        (0..BATCH).for_each(|_| record(arrivals.recv_timeout(DEADLINE).unwrap()));
    }
    assert_eq!((parity_bytes(), repaired()), (0, 0), "parity was sent on a loss-free path");

    sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = 0.1);
    eventually("parity restores datagrams", DEADLINE, || {
        send_batch();
        parity_bytes() > 0 && repaired() >= 10
    });
    drop(server);
    arrivals.try_iter().for_each(record);
}
