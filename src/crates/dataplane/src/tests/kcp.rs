//! Tests the kcp transport between two real engines. A flow must behave the same over either transport.

use super::{
    ends::{both_ways, pattern},
    *,
};
use arctic_core::wire::stream::StreamRefusal;
use arctic_linux::names::SILENT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_arrive_intact_and_are_counted_at_both_ends() {
    let pair = Pair::over(Transport::Kcp);
    let sizes =
        [(0, 0), (1, 100), (5_000, 3_000_000), (4_000_000, 1), (700_000, 700_000), (0, 50_000), (3, 0), (99_999, 1)];
    let mut flows = vec![];
    for (n, (up, down)) in (1u8..).zip(sizes) {
        let (client, server) = pair.flow().await;
        flows.push(tokio::spawn(async move {
            let (up, down) = (pattern(up, n), pattern(down, n ^ 0x80));
            let [at_server, at_client] = both_ways(client, server, &up, &down, 30_000).await;
            assert!(at_server == up && at_client == down, "flow {n}");
        }));
    }
    for flow in flows {
        flow.await.unwrap();
    }
    let (up, down) = sizes.iter().fold((0, 0), |(u, d), (up, down)| (u + *up as u64, d + *down as u64));
    for peer in [&pair.a, &pair.b] {
        eventually("all flows are closed", || peer.engine().counters().services()[&pair.service].active == 0).await;
        let counts = peer.engine().counters().services()[&pair.service].clone();
        assert_eq!(
            (counts.carried.bytes_to_target, counts.carried.bytes_to_source, counts.opened),
            (up, down, sizes.len() as u64)
        );
    }
    assert!(pair.a.engine().source.pools.existing(pair.b.id).is_none(), "a kcp service must not have a TCP pool");
}

#[tokio::test]
async fn an_unresponsive_name_server_does_not_delay_a_peer_with_a_known_address() {
    let mut pair = Pair::unpublished();
    pair.publish_b(|_| {});
    let by_name = Endpoint::new(SILENT, 8080).unwrap();
    let other = Peer::new(0);
    let named = PeerPath { endpoints: vec![by_name.clone()], ..other.path() };
    for transport in [Transport::Tcp, Transport::Kcp] {
        pair.forwarded.transport = transport;
        pair.publish_a(|f| {
            f.peers.insert(other.id, named.clone());
            f.peers.get_mut(&pair.b.id).unwrap().endpoints.insert(0, by_name.clone());
            f.services.get_mut(&pair.service).unwrap().other_targets.push(other.id);
        });
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
    }
}

#[tokio::test]
async fn half_close_works_in_both_directions() {
    let pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    client.write_all(b"request").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut server).await.unwrap(), b"request");
    server.write_all(b"answer").await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(read_all(&mut client).await.unwrap(), b"answer");

    let (mut client, mut server) = pair.flow().await;
    server.write_all(b"last words").await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(read_all(&mut client).await.unwrap(), b"last words");
    client.write_all(b"still here").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut server).await.unwrap(), b"still here");
}

#[tokio::test]
async fn resets_propagate_in_both_directions_after_the_preceding_data() {
    let pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    sockets::set_reset_on_drop(&client, true).unwrap();
    drop(client);
    assert_reset(&mut server).await;

    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    server.write_all(b"refused, and here is why").await.unwrap();
    client.write_all(b"unread").await.unwrap();
    assert_eq!(server.peek(&mut [0]).await.unwrap(), 1);
    drop(server);
    let mut why = [0; 24];
    soon("the response arrives", client.read_exact(&mut why)).await.unwrap();
    assert_eq!(&why, b"refused, and here is why");
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn the_target_peer_refuses_the_same_streams_as_over_tcp() {
    let pair = Pair::over(Transport::Kcp);
    for (dest, refusal) in [
        ("127.0.0.1:80", StreamRefusal::ForbiddenDestination),
        ("203.0.113.1:80", StreamRefusal::OutsideRoutes),
        ("198.18.0.1:1", StreamRefusal::ConnectionRefused),
    ] {
        // With the usual routes, the source peer would refuse the first two destinations itself.
        let usual = pair.snapshot(|_| {});
        let forwarding = Forwarding::new(2, usual.peers.clone(), usual.services.clone(), &[everything(&pair)]);
        pair.a.snapshot.send_replace(Arc::new(forwarding));
        let mut client = pair.connect(dest.parse().unwrap()).await;
        assert_reset(&mut client).await;
        assert_eq!(pair.refused_a(Refusal::Exit(refusal)), 1, "{dest}");
        assert_eq!(pair.refused_b(Refusal::Exit(refusal)), 1, "{dest}");
    }
}

fn everything(pair: &Pair) -> Service {
    let route = Route {
        id: 1,
        source_cidr: None,
        dest_cidr: Some(net("0.0.0.0/0")),
        priority: 100,
        version: 1,
        created_at: UnixTime::from_ms(0),
        ports: Default::default(),
    };
    let body = ServiceBody {
        transport_type: Transport::Kcp,
        routes: vec![route],
        ..ServiceBody::plain("s", pair.a.id, pair.b.id, UnixTime::from_ms(0))
    };
    Service { id: pair.service, version: 1, body }
}

#[tokio::test]
async fn revocation_on_either_side_closes_running_flows_immediately() {
    for at_source in [true, false] {
        let pair = Pair::over(Transport::Kcp);
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
        // The other side keeps the session alive, so no timeout can end the flow.
        if at_source {
            pair.publish_a(|f| drop(f.peers.remove(&pair.b.id)));
        } else {
            pair.publish_b(|f| drop(f.peers.remove(&pair.a.id)));
        }
        assert_reset(if at_source { &mut client } else { &mut server }).await;
    }
}

#[tokio::test]
async fn removing_a_service_resets_its_flows_but_other_changes_do_not() {
    let pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    pair.publish_a(|f| f.revision += 1);
    pair.publish_b(|f| f.revision += 1);
    exchange(&mut client, &mut server).await;
    pair.publish_b(|f| f.services.clear());
    assert_reset(&mut server).await;
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn switching_to_tcp_does_not_affect_open_or_opening_flows() {
    let pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    let late = Server::new().await;
    let mut beginning = pair.connect(late.dest()).await;
    let by_tcp = |f: &mut Forwarding| f.services.values_mut().for_each(|s| s.transport = Transport::Tcp);
    pair.publish_a(by_tcp);
    pair.publish_b(by_tcp);
    exchange(&mut beginning, &mut late.accept().await).await;
    exchange(&mut client, &mut server).await;
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
}

#[tokio::test]
async fn stopping_the_target_peer_resets_flows_and_the_source_reconnects_later() {
    let mut pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    let exit = pair.b.engine.take().unwrap();
    let port = exit.session_port();
    soon("the engine ends", exit.shutdown()).await;
    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    pair.b.start_at(DataPorts { tproxy: 0, iptun: port, ..DataPorts::default() }, no_timeouts());
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
}

#[tokio::test]
async fn a_stalled_reader_blocks_only_its_own_writer() {
    let pair = Pair::over(Transport::Kcp);
    let (client, mut server) = pair.flow().await;
    let stuffed = async {
        let mut sent = 0;
        while tokio::time::timeout(Duration::from_millis(500), client.writable()).await.is_ok() {
            sent += client.try_write(&[7; 65_536]).unwrap_or(0);
        }
        sent
    };
    let sent = soon("the buffers are full", stuffed).await;
    let (mut other, mut other_server) = pair.flow().await;
    exchange(&mut other, &mut other_server).await;
    let mut got = vec![0; sent];
    soon("all data arrives once the server reads", server.read_exact(&mut got)).await.unwrap();
    assert!(got.iter().all(|byte| *byte == 7));
}

/// Simulates a reload: starts draining a peer's engine and starts a new one. Returns the old engine.
async fn succeed(peer: &mut Peer) -> Engine {
    let old = peer.engine.take().unwrap();
    soon("the old engine starts draining", old.retire()).await;
    let (here, there) = tokio::io::duplex(1 << 20);
    RunningEngines::questions(&old).unwrap().take_next(Box::new(there));
    let retired = soon("the old engine responds", greet(vec![Box::new(here)], NEVER)).await;
    peer.start_after(
        retired,
        DataPorts { tproxy: 0, iptun: old.session_port(), ..DataPorts::default() },
        no_timeouts(),
    );
    old
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_continue_across_a_reload() {
    for is_source in [true, false] {
        let mut pair = Pair::over(Transport::Kcp);
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
        let peer = if is_source { &mut pair.a } else { &mut pair.b };
        let old = succeed(peer).await;
        exchange(&mut client, &mut server).await;
        let finished = tokio::spawn(async move { old.finished(true).await });
        let carries = |pair: &Pair| {
            let peer = if is_source { &pair.a } else { &pair.b };
            peer.engine().counters().services().get(&pair.service).is_some_and(|counts| counts.active > 0)
        };
        let (mut later, mut its_server) = soon("the new engine carries a flow", async {
            loop {
                let (mut later, mut its_server) = pair.flow().await;
                exchange(&mut later, &mut its_server).await;
                if carries(&pair) {
                    return (later, its_server);
                }
            }
        })
        .await;
        exchange(&mut client, &mut server).await;
        assert!(!finished.is_finished(), "the old engine still has an open flow");
        client.shutdown().await.unwrap();
        assert_eq!(read_all(&mut server).await.unwrap(), b"");
        drop((client, server));
        soon("the old engine ends", finished).await.unwrap();
        exchange(&mut later, &mut its_server).await;
    }
}

#[tokio::test]
async fn the_udp_port_is_taken_over_from_a_process_that_does_not_respond() {
    let mut pair = Pair::over(Transport::Kcp);
    let old = pair.a.engine.take().unwrap();
    soon("the old engine starts draining", old.retire()).await;
    let ports = DataPorts { tproxy: 0, iptun: old.session_port(), ..DataPorts::default() };
    let config = pair.a.setup(ports);
    let unrelated =
        Engine::start_with(&config, pair.a.snapshot.subscribe(), no_timeouts(), None, Predecessors::default());
    assert!(unrelated.is_err(), "only a reload may share the port");

    let (here, _unanswered) = tokio::io::duplex(64);
    let predecessors = greet(vec![Box::new(here)], Duration::ZERO).await;
    pair.a.start_after(predecessors, ports, no_timeouts());
    assert_eq!(pair.a.engine().session_port(), old.session_port());
}

#[tokio::test]
async fn a_successors_connection_for_another_purpose_is_closed() {
    let pair = Pair::over(Transport::Kcp);
    let old = pair.a.engine();
    soon("the old engine starts draining", old.retire()).await;
    let (mut here, there) = tokio::io::duplex(64);
    RunningEngines::questions(old).unwrap().take_next(Box::new(there));

    soon("the old engine greets", here.read_exact(&mut [0; 10])).await.unwrap();
    here.write_u8(1).await.unwrap();
    assert_eq!(soon("the connection is closed", here.read(&mut [0])).await.unwrap(), 0);
}

#[tokio::test]
async fn draining_flows_end_on_revocation_or_if_no_new_engine_connects() {
    let mut pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    let old = succeed(&mut pair.b).await;
    exchange(&mut client, &mut server).await;
    let a = pair.a.id;
    pair.publish_b(|f| drop(f.peers.remove(&a)));
    assert_reset(&mut server).await;
    soon("the old engine finishes", old.finished(true)).await;

    let mut pair = Pair::over(Transport::Kcp);
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    let old = pair.a.engine.take().unwrap();
    soon("the old engine starts draining", old.retire()).await;
    exchange(&mut client, &mut server).await;
    soon("the old engine finishes", old.finished(false)).await;
    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
}
