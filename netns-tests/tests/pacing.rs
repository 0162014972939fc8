//! Bulk flows by tcp leave the queue of the link short, for those who ask something beside them, and a part of it to others.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::io::{Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::bulk;
use netns_tests::cluster::{Cluster, serve_with};
use netns_tests::lab::Lab;
use netns_tests::probe::{Feature, require};
use netns_tests::service::TcpService;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, SERVER_NET, TwoSites, at};
use netns_tests::vendor::Grant;

const PRODUCT: [Feature; 5] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy, Feature::NftSocket];
const BULK_PORT: u16 = 5001;
const ECHO_PORT: u16 = 7;
const LINK_MBPS: u64 = 100;
const LONG: Profile =
    Profile { name: "long", rtt: Duration::from_millis(100), rate_mbps: Some(LINK_MBPS), ..Profile::CLEAN };
const BULK_FLOWS: usize = 4;
/// Until the flows have found what the link carries, and as long as they are watched then.
const WINDOW: Duration = Duration::from_secs(4);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

#[test]
fn downloads_by_tcp_leave_the_queue_short_and_a_part_of_the_link_to_others() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("pace").unwrap(), LONG, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    let _servers = [
        bulk::server(&sites.server, any(BULK_PORT)).unwrap(),
        TcpService::echo(&sites.server, any(ECHO_PORT)).unwrap(),
    ];
    serve_with(&cluster.operator, &["--transport", "tcp"], &[SERVER_NET]).unwrap();
    let (rates, mut waits) = thread::scope(|scope| {
        let download = || bulk::download(&sites.client, at(SERVER, BULK_PORT), "cubic", 2 * WINDOW).unwrap();
        let downloads: Vec<_> = (0..BULK_FLOWS).map(|_| scope.spawn(download)).collect();
        let waits = sites.client.run(|| {
            let began = Instant::now();
            let mut stream = TcpStream::connect(at(SERVER, ECHO_PORT)).unwrap();
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(ANSWER_WITHIN)).unwrap();
            let mut waits = Vec::new();
            while began.elapsed() < 2 * WINDOW {
                let asked = Instant::now();
                stream.write_all(b"hello").unwrap();
                stream.read_exact(&mut [0; 5]).unwrap();
                if asked - began >= WINDOW {
                    waits.push(asked.elapsed());
                }
            }
            waits
        });
        let rates: Vec<f64> = downloads.into_iter().map(|one| one.join().unwrap().second_half_mbps).collect();
        (rates, waits)
    });
    waits.sort();
    let (rate, median) = (rates.iter().sum::<f64>(), waits[waits.len() / 2]);
    eprintln!("four downloads: {rates:.0?}, {rate:.0} Mbit/s; an answer beside them: {median:?}");
    assert!(rate > 0.8 * LINK_MBPS as f64, "{rate} Mbit/s");
    // Each by itself, they keep a round trip of packets there.
    assert!(median < LONG.rtt.mul_f64(1.3), "{median:?}");

    let (own, direct) = thread::scope(|scope| {
        let download = |server| bulk::download(&sites.client, at(server, BULK_PORT), "cubic", 4 * WINDOW).unwrap();
        let direct = scope.spawn(move || download(SERVER_DIRECT));
        thread::sleep(WINDOW / 2);
        (download(SERVER).second_half_mbps, direct.join().unwrap().second_half_mbps)
    });
    eprintln!("a download beside a direct one by cubic: {own:.0} beside {direct:.0} Mbit/s");
    // Under BBR it would leave a tenth.
    assert!(own.min(direct) > 0.2 * LINK_MBPS as f64, "{own} beside {direct} Mbit/s");
}

#[test]
fn a_download_by_tcp_does_not_pause_every_10_s() {
    if !require(&PRODUCT) {
        return;
    }
    let far = Profile { rtt: Duration::from_millis(300), rate_mbps: Some(10), ..LONG };
    let sites = TwoSites::build(Lab::new("pause").unwrap(), far, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let _server = bulk::server(&sites.server, at(SERVER, BULK_PORT)).unwrap();
    serve_with(&cluster.operator, &["--transport", "tcp"], &[SERVER_NET]).unwrap();
    let watched = Duration::from_secs(5)..Duration::from_secs(16);
    let longest = sites.client.run(|| {
        let (began, mut stream) = (Instant::now(), TcpStream::connect(at(SERVER, BULK_PORT)).unwrap());
        stream.set_read_timeout(Some(ANSWER_WITHIN)).unwrap();
        stream.write_all(b"send cubic 1 0\n").unwrap();
        let (mut buffer, mut longest) = (vec![0; 1 << 16], Duration::ZERO);
        while began.elapsed() < watched.end {
            let asked = Instant::now();
            assert!(stream.read(&mut buffer).unwrap() > 0);
            if watched.contains(&(asked - began)) {
                longest = longest.max(asked.elapsed());
            }
        }
        longest
    });
    eprintln!("the longest pause: {longest:?}");
    assert!(longest < far.rtt, "{longest:?}");
}
