//! Tests of the flow table, which lists open, ended and refused flows.

use super::*;
use crate::stats::FlowTable;
use arctic_core::model::{FlowCarrier, FlowState};
use arctic_host::env::{Flow, FlowFilter, Flows};
use arctic_testing::held_bytes;
use tokio::time::Instant;

const ALL: FlowFilter = FlowFilter { service: None, state: None, busiest: false, limit: 10_000 };

fn listed(peer: &Peer, filter: FlowFilter) -> Flows {
    RunningEngines::questions(peer.engine()).unwrap().flows(&filter)
}

/// Waits until the newest flow in each of the two test engines is in the given state, and returns both flows.
async fn newest(pair: &Pair, state: FlowState) -> [Flow; 2] {
    let of = |peer| listed(peer, ALL).flows.into_iter().next().filter(|flow| flow.state == state);
    let mut found = vec![];
    eventually("both engines list the flow", || {
        found = [&pair.a, &pair.b].into_iter().filter_map(of).collect();
        found.len() == 2
    })
    .await;
    found.try_into().unwrap()
}

#[tokio::test]
async fn both_peers_list_a_flow_and_its_end_reason() {
    for transport in [Transport::Tcp, Transport::Kcp] {
        let pair = Pair::over(transport);
        let server = Server::new().await;
        let mut client = pair.connect(server.dest()).await;
        let mut served = server.accept().await;
        exchange(&mut client, &mut served).await;
        client.write_all(b"more").await.unwrap();
        soon("the data arrives", served.read_exact(&mut [0; 4])).await.unwrap();
        let open = newest(&pair, FlowState::Open).await;
        for flow in &open {
            assert_eq!((flow.ends.service, flow.ends.target), (pair.service, pair.b.id));
            assert_eq!(flow.ends.carrier, FlowCarrier::from(transport));
            assert_eq!((flow.ends.client, flow.ends.destination), (client.local_addr().unwrap(), server.dest()));
            assert_eq!((flow.carried.bytes_to_target, flow.carried.bytes_to_source), (8, 4));
            assert!(flow.carried.bps_to_target <= 64 && flow.carried.bps_to_source <= 32, "{flow:?}");
            assert!(flow.round_trip.is_some_and(|rtt| rtt < TEST_LIMIT), "{flow:?}");
            assert_eq!((flow.ended_at, &flow.reason), (None, &None));
        }
        sockets::set_reset_on_drop(&client, true).unwrap();
        drop(client);
        let ended = newest(&pair, FlowState::Ended).await;
        let reasons = ended.each_ref().map(|flow| flow.reason.as_deref().unwrap());
        assert_eq!(reasons, ["reset by the client", "reset by the client, the source peer or the network"]);
        for (open, ended) in open.iter().zip(&ended) {
            assert_eq!((ended.number, ended.carried.bytes_to_target), (open.number, 8));
            assert_eq!((ended.carried.bps_to_target, ended.round_trip), (0, None));
            assert!(ended.ended_at.is_some_and(|at| at >= ended.started_at));
        }
        assert_eq!(listed(&pair.a, ALL).open, 0);
    }
}

#[tokio::test]
async fn a_refused_flow_is_listed_with_its_reason() {
    let pair = Pair::new();
    let closed = Server::new().await.dest();
    let mut client = pair.connect(closed).await;
    let from = client.local_addr().unwrap();
    assert_reset(&mut client).await;
    for flow in newest(&pair, FlowState::Refused).await {
        assert_eq!((flow.ends.client, flow.ends.destination), (from, closed));
        assert_eq!(flow.reason.as_deref(), Some("the destination refused the connection"));
    }
}

#[tokio::test]
async fn removing_a_service_ends_its_flows_and_records_the_reason() {
    let pair = Pair::new();
    let (mut client, _server) = pair.flow().await;
    newest(&pair, FlowState::Open).await;
    pair.publish_a(|f| f.services.clear());
    assert_reset(&mut client).await;
    let ended = listed(&pair.a, ALL).flows.remove(0);
    assert_eq!(ended.reason.as_deref(), Some("reset because the service or peer was removed"));
}

#[tokio::test]
async fn past_flows_are_bounded_and_can_be_filtered_by_service_and_state() {
    let table = Arc::new(FlowTable::default());
    let service = |n| ServiceId::mint(UnixTime::from_ms(n), &mut Rng::from_seed([3; 32]));
    let addr: SocketAddr = "192.0.2.1:80".parse().unwrap();
    let ends = |n| arctic_host::env::FlowEnds {
        service: service(n),
        target: PeerId::from_bytes([1; 16]),
        carrier: FlowCarrier::Tunnel,
        protocol: 17,
        client: addr,
        destination: addr,
    };
    let start = Instant::now();
    let first = table.open(ends(1), None, Box::new(|| None));
    for _ in 0..3000 {
        drop(table.open(ends(2), None, Box::new(|| None)));
        table.refuse(ends(2), "no".into());
    }
    let read = |filter| table.read(&filter, start);
    let all = read(ALL);
    assert_eq!((all.flows.len(), all.open), (2001, 1));
    assert_eq!(all.flows[0].state, FlowState::Refused, "the newest comes first");
    assert_eq!(read(FlowFilter { limit: 5, ..ALL }).flows, all.flows[..5]);
    assert_eq!(read(FlowFilter { service: Some(service(2)), ..ALL }).open, 0);
    assert_eq!(read(FlowFilter { state: Some(FlowState::Open), ..ALL }).flows.len(), 1);
    let last = table.open(ends(2), None, Box::new(|| None));
    first.count(false, 1000);
    let busiest = read(FlowFilter { busiest: true, ..ALL }).flows;
    assert_eq!(busiest.iter().map(|flow| flow.ends.service).collect::<Vec<_>>(), [service(1), service(2)]);
    assert_eq!((busiest[0].carried.bps_to_target, busiest[0].carried.bps_to_source), (0, 8000), "in its first second");
    drop((last, first));
    let newest = read(FlowFilter { limit: 1, ..ALL }).flows.remove(0);
    assert_eq!((newest.number, newest.state), (1, FlowState::Ended), "the most recently ended flow comes first");
}

// Measures the memory of both engines for a client that sends a burst and then goes idle.
#[tokio::test]
async fn an_idle_flow_holds_little_memory() {
    const FLOWS: i64 = 50;
    const SENT: usize = 200_000;
    for transport in [Transport::Kcp, Transport::Tcp] {
        let pair = Pair::over(transport);
        let mut open = vec![];
        let mut one_more = async || {
            let server = Server::new().await;
            let mut client = pair.connect(server.dest()).await;
            client.write_all(&[7; SENT]).await.unwrap();
            let mut served = server.accept().await;
            soon("all data arrives", served.read_exact(&mut vec![0; SENT])).await.unwrap();
            exchange(&mut client, &mut served).await;
            open.push((client, served));
        };
        one_more().await;
        let before = held_bytes();
        for _ in 0..FLOWS {
            one_more().await;
        }
        let each = (held_bytes() - before) / FLOWS;
        println!("{transport}: {each} bytes per flow");
        assert!(each < 64 << 10, "{transport}: {each} bytes per flow");
    }
}
