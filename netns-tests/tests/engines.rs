//! Tests the data plane's sockets without the control plane and its nftables rules.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{engine_setup, in_namespace};
use arctic_core::model::{PeerId, SigningKey};
use arctic_dataplane::{Engine, Refusal};
use arctic_host::env::{RunningEngines, TunnelState};
use arctic_linux::datagram::{Buffers, Datagrams, Way};
use arctic_linux::sockets;
use netns_tests::lab::{Host, Lab};
use netns_tests::probe::Feature;
use netns_tests::topology::{Profile, TwoSites};
use netns_tests::world::{DEADLINE, wait};
use tokio::time::timeout;

const NEEDS: [Feature; 4] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy];

#[test]
fn ipv6_datagrams_are_fragmented_and_gso_survives_a_lost_source_address() {
    require!(NEEDS);
    let sites = TwoSites::build(Lab::new("datagrams").unwrap(), Profile::CLEAN, 1).unwrap();
    sites.london.ip("link set to-tokyo mtu 1400").unwrap();
    sites.tokyo.ip("link set to-london mtu 1400").unwrap();
    sites.london.ip("address add fd71:0::77/64 dev to-tokyo nodad").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bind = |host: &Host| {
        host.run(|| {
            let _entered = runtime.enter();
            Datagrams::new(sockets::wan_datagrams(5555, 0).unwrap()).unwrap()
        })
    };
    let (london, tokyo) = (bind(&sites.london), bind(&sites.tokyo));
    let from = |local: &str| Way { remote: "[fd71:0::2]:5555".parse().unwrap(), local: Some(local.parse().unwrap()) };
    let arrived = runtime.block_on(async {
        london.send(None, from("fd71:0::77"), 0, &[7; 5000], 5000).unwrap();
        timeout(DEADLINE, tokyo.readable()).await.expect("the datagram arrives").unwrap();
        let mut lengths = vec![];
        let mut buffers = Buffers::default();
        tokyo.receive(&mut buffers).unwrap();
        lengths.extend(buffers.arrivals().map(|(.., datagram)| datagram.len()));
        lengths
    });
    assert_eq!(arrived, [5000]);

    let train = london.train_max();
    assert!(train > 1);
    sites.london.ip("address del fd71:0::77/64 dev to-tokyo").unwrap();
    // The socket checks the addresses of the namespace in which it is used.
    sites.london.run(|| {
        london.send(None, from("fd71:0::77"), 0, &[7; 5000], 1000).expect_err("the address is gone");
    });
    assert_eq!(london.train_max(), train);
}

#[test]
fn a_send_fails_while_the_buffer_is_full_and_a_reader_wakes_only_while_watching() {
    require!(NEEDS);
    let sites = TwoSites::build(Lab::new("room").unwrap(), Profile::CLEAN, 1).unwrap();
    // Datagrams that wait for neighbour discovery keep occupying the send buffer.
    sites.london.sysctl("net/ipv6/neigh/to-tokyo/unres_qlen_bytes", "100000000").unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bind = |host: &Host| {
        host.run(|| runtime.block_on(async { Datagrams::new(sockets::wan_datagrams(5555, 0).unwrap()) })).unwrap()
    };
    let (london, mut tokyo) = (bind(&sites.london), bind(&sites.tokyo));
    let (way, mut buffers) = (Way::to("[fd71:0::77]:5555".parse().unwrap()), Buffers::default());
    let moment = Duration::from_millis(100);
    tokyo.watch(false).unwrap();
    runtime.block_on(async {
        let send = || london.send(None, way, 0, &[7; 60_000], 1000);
        let error = (0..1000).find_map(|_| send().err()).expect("the send buffer cannot hold 60 MB");
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
        sites.tokyo.ip("address add fd71:0::77/64 dev to-london nodad").unwrap();
        wait("the send buffer has space again", DEADLINE, || Ok(send()?));

        assert!(timeout(moment, tokyo.readable()).await.is_err());
        tokyo.watch(true).unwrap();
        timeout(DEADLINE, tokyo.readable()).await.expect("datagrams arrived while the socket was not watched").unwrap();
        tokyo.watch(false).unwrap();
        tokyo.receive(&mut buffers).expect("receiving works without a readiness event");
    });
}

#[test]
fn a_direct_connection_to_the_intercept_listener_is_reset_and_counted() {
    require!(NEEDS);
    in_namespace(|| async {
        let id = PeerId::from_bytes([1; 16]);
        let (_publisher, forwarding) = tokio::sync::watch::channel(Default::default());
        let engine = Engine::start(engine_setup(id, SigningKey::from_seed([1; 32])), forwarding).await.unwrap();
        let tunnel = engine.tunnel().borrow().clone();
        assert!(matches!(tunnel, TunnelState::Ready { .. }), "the engine started, but its tunnel is {tunnel:?}");
        let port = engine.intercept_ports().v4;
        let dial = move || TcpStream::connect(("127.0.0.1", port))?.read(&mut [0]);
        let dialled = tokio::task::spawn_blocking(dial).await.unwrap();
        assert_eq!(dialled.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
        assert_eq!(engine.counters().refused().get(Refusal::NotCaptured.label()), Some(&1));
    });
}
