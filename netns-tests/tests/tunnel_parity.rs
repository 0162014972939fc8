//! Tests that parity packets restore datagrams that the IP tunnel loses, and that none are sent on a loss-free path, on
//! a full link, or with `PARITY=off` (dataplane.md §3).
//!
//! The tests of `arctic-links` check the remaining loss and the overhead in virtual time, and `scripts/bench --check
//! parity` measures both.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::datagram::DatagramService;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, TwoSites, at};
use netns_tests::wan::Direction;
use netns_tests::world::{DEADLINE, DNS, ECHO_PORT, PRODUCT, SetOnDrop, World, eventually, metric};

const PATH: Profile = Profile { name: "calls", rtt: Duration::from_millis(10), rate_mbps: Some(200), ..Profile::CLEAN };
const PORT: u16 = 5004;
const DATAGRAM_BYTES: usize = 160;
/// The number of datagrams that the test sends in one burst. It is small enough that a burst cannot overflow a socket
/// buffer, even if the agents are slow to read.
const BATCH: usize = 32;

#[allow(clippy::disallowed_methods, reason = "the clock measures a time without parity")]
#[test]
fn parity_is_sent_only_on_a_lossy_path_and_restores_each_datagram_once() {
    require!(PRODUCT);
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

    // A new path has parity until it has proved to lose nothing. The metric is updated once a second.
    let mut last_change = (0, Instant::now());
    eventually("a loss-free path has no parity", DEADLINE, || {
        for _ in 0..16 {
            send_batch();
            (0..BATCH).for_each(|_| record(arrivals.recv_timeout(DEADLINE).unwrap()));
        }
        let sent = parity_bytes();
        if sent != last_change.0 {
            last_change = (sent, Instant::now());
        }
        last_change.1.elapsed() > Duration::from_secs(3)
    });
    assert_eq!(repaired(), 0);

    sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = 0.1);
    eventually("parity restores datagrams", DEADLINE, || {
        send_batch();
        parity_bytes() > last_change.0 && repaired() >= 10
    });
    drop(server);
    arrivals.try_iter().for_each(record);
}

/// The directions of the WAN: from london to tokyo, and from tokyo to london.
const DIRECTIONS: [Direction; 2] = [Direction::AToB, Direction::BToA];

/// Returns the bytes of parity that london and tokyo have sent through the tunnel.
fn tunnel_parity(sites: &TwoSites) -> [u64; 2] {
    [&sites.london, &sites.tokyo].map(|host| metric(host, "arctic_tunnel_parity_bytes_total", &[]))
}

/// Runs `work` while the client sends a datagram to `port` of the server at every `interval`.
#[allow(clippy::disallowed_methods, reason = "the clock paces the stream, and synchronises nothing")]
fn while_streaming(sites: &TwoSites, port: u16, interval: Duration, work: impl FnOnce()) {
    let socket = sites.client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    let (is_over, began) = (AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let _over = SetOnDrop(&is_over);
        scope.spawn(|| {
            for n in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                thread::sleep((n * interval).saturating_sub(began.elapsed()));
                socket.send_to(&[7; DATAGRAM_BYTES], at(SERVER, port)).unwrap();
            }
        });
        work();
    });
}

#[test]
fn parity_pauses_on_a_full_link() {
    require!(PRODUCT);
    let world = World::new("parity-full", Profile { rate_mbps: Some(2), ..PATH });
    world.wait_until_carried(DEADLINE);
    let sites = &world.sites;
    let _sink = DatagramService::udp_sink(&sites.server, at(SERVER, PORT)).unwrap();
    sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = 0.05);
    while_streaming(sites, PORT, Duration::from_millis(4), || {
        eventually("the loss starts the parity", DEADLINE, || tunnel_parity(sites)[0] > 0);
    });
    // The link carries at most 1,250 of these datagrams per second, and is offered 2,000.
    while_streaming(sites, PORT, Duration::from_micros(500), || {
        let counters = || sites.wan.as_ref().unwrap().counters(Direction::AToB);
        let (mut parity, mut before) = (0, counters());
        eventually("the link carries 400 kB without any parity", DEADLINE, || {
            let (now, sent) = (counters(), tunnel_parity(sites)[0]);
            if sent != parity {
                (parity, before) = (sent, counters());
            }
            now.delivered_bytes >= before.delivered_bytes + 400_000
        });
    });
}

/// Returns the bytes that each direction of the WAN is offered for each byte of short exchanges over `kcp`.
fn cost_of_kcp_exchanges(sites: &TwoSites) -> [f64; 2] {
    const EXCHANGES: usize = 150;
    let mut message = [7; 1100];
    let mut stream = sites.client.run(|| TcpStream::connect(at(SERVER_DIRECT, ECHO_PORT))).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let offered = || DIRECTIONS.map(|direction| sites.wan.as_ref().unwrap().counters(direction).offered_bytes);
    let before = offered();
    for _ in 0..EXCHANGES {
        stream.write_all(&message).unwrap();
        stream.read_exact(&mut message).unwrap();
    }
    let after = offered();
    [0, 1].map(|way| (after[way] - before[way]) as f64 / (EXCHANGES * message.len()) as f64)
}

/// Exchanges datagrams until the WAN has lost 100 packets each way, and returns the parity that each agent sent.
fn parity_of_datagram_exchanges(sites: &TwoSites) -> [u64; 2] {
    let lost = || DIRECTIONS.map(|direction| sites.wan.as_ref().unwrap().counters(direction).dropped_random);
    let (lost_before, parity) = (lost(), tunnel_parity(sites));
    while_streaming(sites, DNS, Duration::from_millis(1), || {
        eventually("the WAN loses packets", DEADLINE, || {
            lost().into_iter().zip(lost_before).all(|(now, before)| now >= before + 100)
        });
    });
    let after = tunnel_parity(sites);
    [0, 1].map(|way| after[way] - parity[way])
}

#[test]
fn the_setting_of_one_host_turns_off_all_parity_in_both_directions() {
    // Parity doubles a short message. Headers, acknowledgements and retransmits add much less.
    const COST_WITH_PARITY_MIN: f64 = 1.75;
    require!(PRODUCT);
    // On a shorter path, the acknowledgement of a message could arrive before its parity is due.
    let mut world = World::new("parity-off", Profile { rtt: Duration::from_millis(25), ..PATH });
    let set_loss = |sites: &TwoSites, loss| sites.wan.as_ref().unwrap().change(|conditions| conditions.loss = loss);
    world.wait_until_carried(DEADLINE);
    set_loss(&world.sites, 0.05);
    let (kcp, tunnel) = (cost_of_kcp_exchanges(&world.sites), parity_of_datagram_exchanges(&world.sites));
    println!("with parity: kcp {kcp:?}, tunnel {tunnel:?}");
    assert!(kcp.iter().all(|cost| *cost > COST_WITH_PARITY_MIN) && !tunnel.contains(&0), "{kcp:?}, {tunnel:?}");

    set_loss(&world.sites, 0.0);
    let mut settings = AgentSettings::new(world.sites.lab.scratch(), "tokyo");
    settings.environment.insert("PARITY".to_owned(), "off".to_owned());
    world.cluster.tokyo.stop().unwrap();
    world.cluster.tokyo = Agent::start(&world.sites.tokyo, settings).unwrap();
    world.wait_until_carried(DEADLINE);
    set_loss(&world.sites, 0.05);
    let (kcp, tunnel) = (cost_of_kcp_exchanges(&world.sites), parity_of_datagram_exchanges(&world.sites));
    println!("without parity: kcp {kcp:?}, tunnel {tunnel:?}");
    assert!(kcp.iter().all(|cost| *cost < COST_WITH_PARITY_MIN) && tunnel == [0, 0], "{kcp:?}, {tunnel:?}");
}
