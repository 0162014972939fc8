//! Tests the bandwidth limits of services on the real kernel (dataplane.md §9).
//!
//! A slow machine can only lower a rate, so these tests assert upper bounds. The shaper's unit tests check accuracy and
//! fairness in virtual time, and `scripts/bench --check limits` measures them in real time.

// An upper bound on a rate needs the real time that the transfer took.
#![allow(clippy::disallowed_methods)]

use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::bulk;
use netns_tests::datagram::DatagramService;
use netns_tests::service::TcpService;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, TOKYO_WAN, at};
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, World};

const BYTES_PER_MBIT: f64 = 125_000.0;
const LIMIT_MBPS: u32 = 2;
/// The bytes by which a transfer may exceed the bandwidth limit. This covers the token bucket's burst of 64 KiB, and
/// the one or two batches of bytes that the rate limiter grants each flow in advance.
const BURST_BYTES: f64 = 96.0 * 1024.0;
const FLOWS_EACH_WAY: u64 = 2;
const FLOW_BYTES: u64 = 150_000;
const DATAGRAM_PORT: u16 = 5004;
const DATAGRAM_BYTES: usize = 1000;
/// The interval between the test's datagrams. At this interval the datagrams alone would use twice the bandwidth limit.
const DATAGRAM_INTERVAL: Duration = Duration::from_millis(2);
/// The size of the download that checks that a bandwidth limit of 1 Mbit/s does not apply. At that rate the download
/// would take 1.5 times the test's [`DEADLINE`], so finishing within the deadline proves that it was not limited.
const LARGE_BYTES: u64 = DEADLINE.as_secs() * 3 / 2 * BYTES_PER_MBIT as u64;

fn set_limit(world: &World, service: &str, mbps: u32) {
    let update = ["services", "update", service, "--bandwidth-limit", &mbps.to_string(), "--wait"];
    world.cluster.operator.ok(&update).unwrap();
}

/// Runs uploads, downloads and echoed datagrams through one service at once, and checks their total in each direction
/// against the bandwidth limit.
fn assert_limit_holds(world: &World, server: IpAddr) {
    let (client, bulk_server) = (&world.sites.client, at(server, BULK_PORT));
    let echo = |datagram: &[u8], _| Some(datagram.to_vec());
    let echo = DatagramService::answering(&world.sites.server, at(server, DATAGRAM_PORT), echo).unwrap();
    let socket = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.set_nonblocking(true).unwrap();
    let started = Instant::now();
    let mut echoed = 0;
    // Each direction has its own limit, so each is measured when its last stream has ended.
    let mut directions = [("upload", None), ("download", None)];
    thread::scope(|scope| {
        let streams = [bulk::push_exactly, bulk::fetch_exactly].map(|transfer| {
            let start = |seed| scope.spawn(move || transfer(client, bulk_server, seed, FLOW_BYTES).unwrap());
            (0..FLOWS_EACH_WAY).map(start).collect::<Vec<_>>()
        });
        while directions.iter().any(|(_, result)| result.is_none()) || echoed == 0 {
            assert!(started.elapsed() < DEADLINE, "{server}: {directions:?}, and {echoed} datagrams were echoed");
            socket.send_to(&[3; DATAGRAM_BYTES], at(server, DATAGRAM_PORT)).unwrap();
            thread::sleep(DATAGRAM_INTERVAL);
            while socket.recv(&mut [0; DATAGRAM_BYTES]).is_ok() {
                echoed += 1;
            }
            for (((_, result), streams), datagrams) in directions.iter_mut().zip(&streams).zip([echo.asked(), echoed]) {
                if streams.iter().all(|stream| stream.is_finished()) {
                    result.get_or_insert((datagrams, started.elapsed()));
                }
            }
        }
    });
    for (direction, result) in directions {
        let (datagrams, took) = result.unwrap();
        let carried = FLOWS_EACH_WAY * FLOW_BYTES + datagrams * DATAGRAM_BYTES as u64;
        let allowed = 1.01 * f64::from(LIMIT_MBPS) * BYTES_PER_MBIT * took.as_secs_f64() + BURST_BYTES;
        println!("{direction} at {server}: {carried} of {allowed:.0} allowed bytes in {took:?}, {datagrams} datagrams");
        assert!(carried as f64 <= allowed, "the {direction} at {server} exceeded the limit");
    }
}

#[test]
fn streams_and_datagrams_together_never_exceed_the_limit_in_either_direction() {
    require!(PRODUCT);
    let world = World::new("limits", Profile::CLEAN);
    thread::scope(|scope| {
        for (service, server) in [(&world.tcp, SERVER), (&world.kcp, SERVER_DIRECT)] {
            let world = &world;
            set_limit(world, service, LIMIT_MBPS);
            scope.spawn(move || assert_limit_holds(world, server));
        }
    });
}

#[track_caller]
fn assert_unlimited(what: &str, transfer_large: impl FnOnce()) {
    let started = Instant::now();
    transfer_large();
    assert!(started.elapsed() < DEADLINE, "{what} was limited: it took {:?}", started.elapsed());
}

// accepts: 002-55, 000-44
#[test]
fn a_limit_spares_other_traffic_can_be_raised_mid_flow_and_needs_qos() {
    require!(PRODUCT);
    let world = World::new("unlimited", Profile::CLEAN);
    let sites = &world.sites;
    set_limit(&world, &world.tcp, 1);
    let mut running = sites.client.run(|| TcpStream::connect(at(SERVER, BULK_PORT))).unwrap();
    running.set_read_timeout(Some(DEADLINE)).unwrap();
    writeln!(running, "send cubic 1 0").unwrap();
    running.read_exact(&mut [0]).unwrap();

    let _outside = bulk::server(&sites.tokyo, at(TOKYO_WAN, BULK_PORT)).unwrap();
    assert_unlimited("traffic outside the routes", || {
        bulk::download_whole(&sites.london, at(TOKYO_WAN, BULK_PORT), "cubic", LARGE_BYTES).unwrap();
    });

    set_limit(&world, &world.tcp, 1000);
    assert_unlimited("a flow whose limit was raised", || {
        assert_eq!(io::copy(&mut running.take(LARGE_BYTES), &mut io::sink()).unwrap(), LARGE_BYTES);
    });

    world.cluster.operator.ok(&["peers", "update", "tokyo", "--no-qos"]).unwrap();
    // Once this later change is applied, the change of the peer is applied too.
    set_limit(&world, &world.tcp, 1);
    assert_unlimited("traffic to a peer without QoS", || {
        bulk::download_whole(&sites.client, at(SERVER, BULK_PORT), "cubic", LARGE_BYTES).unwrap();
    });
}

#[test]
fn a_limited_kcp_upload_ends_when_the_server_closes() {
    require!(PRODUCT);
    let world = World::new("hang-up", Profile::CLEAN);
    set_limit(&world, &world.kcp, LIMIT_MBPS);
    let address = at(SERVER_DIRECT, 5003);
    let _server =
        TcpService::start(&world.sites.server, address, |mut stream| stream.read_exact(&mut [0; 4096])).unwrap();
    let mut upload = world.sites.client.run(|| TcpStream::connect(address)).unwrap();
    upload.set_write_timeout(Some(DEADLINE)).unwrap();
    let error = io::copy(&mut io::repeat(7).take(2 * LARGE_BYTES), &mut upload).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe), "{error}");
}
