//! Tests the data plane without the control plane: it carries IPv4 and IPv6 flows and rejects invalid ones.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use arctic::dataplane::Refusal;
use arctic::env::{RunningEngines, TunnelState};
use arctic::os::datagram::{Buffers, Datagrams, Way};
use netns_tests::bulk;
use netns_tests::lab::{Host, Lab};
use netns_tests::plane::{echo_through, plane};
use netns_tests::probe::{Feature, require};
use netns_tests::service::TcpService;
use netns_tests::topology::{self, Profile, SERVER, TwoSites, at};
use netns_tests::world::{DEADLINE, wait_for_metric};
use tokio::time::timeout;

const NEEDS: [Feature; 4] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy];

#[test]
fn forwarded_and_local_flows_of_both_families_reach_the_server() {
    if !require(&NEEDS) {
        return;
    }
    let plane = plane("engines", Profile::CLEAN);
    let sites = &plane.sites;
    let tunnel = plane.london.engine().tunnel().borrow().clone();
    assert!(matches!(tunnel, TunnelState::Ready { .. }), "the engine started, but its tunnel is {tunnel:?}");
    let v6 = topology::SERVER_V6;
    let (echo, echo6) = (at(SERVER, 7), at(v6, 7));
    let _services = [TcpService::echo(&sites.server, echo).unwrap(), TcpService::echo(&sites.server, echo6).unwrap()];
    for dest in [echo, echo6] {
        echo_through(&sites.client, dest);
        // Traffic that starts on the source peer itself.
        echo_through(&sites.london, dest);
    }
    let counts = || plane.london.engine().counters().services()[&plane.service].clone();
    wait_for_metric("bytes to the source", 20, || counts().carried.bytes_to_source);
    wait_for_metric("bytes to the target", 20, || counts().carried.bytes_to_target);
    assert_eq!(counts().opened, 4);

    let bulk_at = at(SERVER, 5001);
    let _bulk = bulk::server(&sites.server, bulk_at).unwrap();
    bulk::fetch_exactly(&sites.client, bulk_at, 5, 5_000_000).unwrap();
    bulk::push_exactly(&sites.client, bulk_at, 6, 5_000_000).unwrap();

    // A connection to a closed port is reset, and so is a direct connection to the intercept listener.
    let refused = sites.client.run(|| TcpStream::connect(at(SERVER, 9)).and_then(|mut s| s.read(&mut [0])));
    assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    let port = plane.london.intercept.v4;
    let dialled = sites.london.run(|| TcpStream::connect(("127.0.0.1", port)).and_then(|mut s| s.read(&mut [0])));
    assert_eq!(dialled.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    let refusals = || plane.london.engine().counters().refused().get(Refusal::NotCaptured.label()).copied();
    wait_for_metric("the rejected connection", 1, || refusals().unwrap_or(0));
}

#[test]
fn ipv6_datagrams_are_fragmented_and_gso_survives_a_lost_source_address() {
    if !require(&NEEDS) {
        return;
    }
    let sites = TwoSites::build(Lab::new("datagrams").unwrap(), Profile::CLEAN, 1).unwrap();
    sites.london.ip("link set to-tokyo mtu 1400").unwrap();
    sites.tokyo.ip("link set to-london mtu 1400").unwrap();
    sites.london.ip("address add fd71:0::77/64 dev to-tokyo nodad").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bind = |host: &Host| {
        host.run(|| {
            let _entered = runtime.enter();
            Datagrams::bind(5555, 0).unwrap()
        })
    };
    let (london, tokyo) = (bind(&sites.london), bind(&sites.tokyo));
    let from = |local: &str| Way { remote: "[fd71:0::2]:5555".parse().unwrap(), local: Some(local.parse().unwrap()) };
    let arrived = runtime.block_on(async {
        london.send(from("fd71:0::77"), &[7; 5000], 5000).await.unwrap();
        timeout(DEADLINE, tokyo.readable()).await.expect("the datagram arrives").unwrap();
        let mut lengths = vec![];
        let mut buffers = Buffers::default();
        tokyo.receive(&mut buffers).unwrap();
        lengths.extend(buffers.datagrams().map(|(_, datagram)| datagram.len()));
        lengths
    });
    assert_eq!(arrived, [5000]);

    let train = london.train_max();
    assert!(train > 1);
    sites.london.ip("address del fd71:0::77/64 dev to-tokyo").unwrap();
    // The socket checks the addresses of the namespace in which it is used.
    sites.london.run(|| {
        runtime.block_on(london.send(from("fd71:0::77"), &[7; 5000], 1000)).expect_err("the address is gone");
    });
    assert_eq!(london.train_max(), train);
}

#[test]
fn a_send_waits_for_buffer_space_and_a_reader_wakes_only_while_watching() {
    if !require(&NEEDS) {
        return;
    }
    let sites = TwoSites::build(Lab::new("room").unwrap(), Profile::CLEAN, 1).unwrap();
    // Datagrams that wait for neighbour discovery keep occupying the send buffer.
    sites.london.sysctl("net/ipv6/neigh/to-tokyo/unres_qlen_bytes", "100000000").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bind = |host: &Host| host.run(|| runtime.block_on(async { Datagrams::bind(5555, 0) })).unwrap();
    let (london, mut tokyo) = (bind(&sites.london), bind(&sites.tokyo));
    let (way, mut buffers) = (Way::to("[fd71:0::77]:5555".parse().unwrap()), Buffers::default());
    let moment = Duration::from_millis(100);
    tokyo.watch(false).unwrap();
    runtime.block_on(async {
        let send = || london.send(way, &[7; 60_000], 1000);
        let mut trains = 0;
        while let Ok(sent) = timeout(moment, send()).await {
            sent.unwrap();
            trains += 1;
            assert!(trains < 1000, "the send buffer cannot hold 60 MB");
        }
        sites.tokyo.ip("address add fd71:0::77/64 dev to-london nodad").unwrap();
        timeout(DEADLINE, send()).await.expect("the send buffer has space again").unwrap();

        assert!(timeout(moment, tokyo.readable()).await.is_err());
        tokyo.watch(true).unwrap();
        timeout(DEADLINE, tokyo.readable()).await.expect("datagrams arrived while the socket was not watched").unwrap();
        tokyo.watch(false).unwrap();
        tokyo.receive(&mut buffers).expect("receiving works without a readiness event");
    });
}

#[test]
fn data_arrives_intact_over_a_lossy_high_latency_link() {
    if !require(&NEEDS) {
        return;
    }
    let plane = plane("ocean", Profile::OCEAN);
    let dest = at(SERVER, 5001);
    let _bulk = bulk::server(&plane.sites.server, dest).unwrap();
    bulk::fetch_exactly(&plane.sites.client, dest, 7, 3_000_000).unwrap();
    bulk::push_exactly(&plane.sites.client, dest, 8, 3_000_000).unwrap();
}
