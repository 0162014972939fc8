//! Tests of data transfer, half-closes, resets and connection reuse.

use super::*;
use arctic_transport::budget;
use proptest::prelude::*;

pub(super) fn pattern(length: usize, salt: u8) -> Vec<u8> {
    (0..length).map(|i| (i.wrapping_mul(31) >> 3) as u8 ^ (i >> 11) as u8 ^ salt).collect()
}

/// Sends `up` and `down` concurrently in pieces, and half-closes each direction when it is done. Returns the bytes that
/// the server and the client read.
pub(super) async fn both_ways(
    client: TcpStream,
    server: TcpStream,
    up: &[u8],
    down: &[u8],
    piece: usize,
) -> [Vec<u8>; 2] {
    async fn send(mut half: tokio::net::tcp::OwnedWriteHalf, bytes: &[u8], piece: usize) {
        for part in bytes.chunks(piece) {
            half.write_all(part).await.unwrap();
        }
        half.shutdown().await.unwrap();
    }
    async fn read(mut half: tokio::net::tcp::OwnedReadHalf) -> Vec<u8> {
        let mut all = vec![];
        half.read_to_end(&mut all).await.unwrap();
        all
    }
    let ((client_read, client_write), (server_read, server_write)) = (client.into_split(), server.into_split());
    let all = async {
        tokio::join!(
            send(client_write, up, piece),
            send(server_write, down, piece),
            read(server_read),
            read(client_read)
        )
    };
    let ((), (), at_server, at_client) = soon("both directions end", all).await;
    [at_server, at_client]
}

#[test]
fn every_byte_arrives_in_both_directions() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let pair = runtime.block_on(async { Pair::new() });
    let sizes = prop_oneof![Just(0usize), 1..200usize, 10_000..300_000usize, 1_000_000..3_000_000usize];
    let config = ProptestConfig { cases: 16, ..ProptestConfig::default() };
    proptest!(config, |(up in sizes.clone(), down in sizes, piece in 1_000..200_000usize)| {
        let (up, down) = (pattern(up, 1), pattern(down, 2));
        let [at_server, at_client] = runtime.block_on(async {
            let (client, server) = pair.flow().await;
            both_ways(client, server, &up, &down, piece).await
        });
        prop_assert!(at_server == up && at_client == down);
    });
    runtime.block_on(eventually("all streams are closed", || {
        [&pair.a, &pair.b].iter().all(|p| p.engine().counters().services()[&pair.service].active == 0)
    }));
}

#[tokio::test]
async fn bytes_are_counted_at_both_ends() {
    let pair = Pair::new();
    let (client, server) = pair.flow().await;
    both_ways(client, server, &pattern(70_000, 0), &pattern(5_000, 0), 10_000).await;
    for peer in [&pair.a, &pair.b] {
        let counts = peer.engine().counters().services()[&pair.service].clone();
        assert_eq!((counts.carried.bytes_to_target, counts.carried.bytes_to_source, counts.opened), (70_000, 5_000, 1));
    }
}

#[tokio::test]
async fn a_rate_limited_flow_continues_while_its_engines_drain() {
    let mut pair = Pair::unpublished();
    pair.forwarded.limit_mbps = 80;
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    let (client, server) = pair.flow().await;
    for peer in [&pair.a, &pair.b] {
        soon("the engine starts draining", peer.engine().retire()).await;
    }
    let bytes = pattern(3_000_000, 1);
    let [at_server, at_client] = both_ways(client, server, &bytes, &bytes, 10_000).await;
    assert!(at_server == bytes && at_client == bytes);
    for peer in [&pair.a, &pair.b] {
        soon("the engine finishes draining", peer.engine().finished(false)).await;
    }
}

#[tokio::test]
async fn ipv6_flows_are_carried_too() {
    let pair = Pair::new();
    let Some(server) = Server::new_v6().await else { return skip("the address ::1") };
    let mut client = pair.connect(server.dest()).await;
    exchange(&mut client, &mut server.accept().await).await;
}

#[tokio::test]
async fn a_server_can_send_first() {
    let pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    server.write_all(b"hello").await.unwrap();
    let mut five = [0; 5];
    soon("the greeting arrives", client.read_exact(&mut five)).await.unwrap();
    assert_eq!(&five, b"hello");
}

// A half-close by either side leaves the other direction open indefinitely.
#[tokio::test]
async fn half_close_works_in_both_directions() {
    let pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    client.write_all(b"request").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut server).await.unwrap(), b"request");
    let answer = pattern(1_000_000, 7);
    let (sent, read) = tokio::join!(
        async {
            server.write_all(&answer).await.unwrap();
            server.shutdown().await.unwrap();
        },
        read_all(&mut client)
    );
    assert_eq!((sent, read.unwrap()), ((), answer));

    let (mut client, mut server) = pair.flow().await;
    server.write_all(b"last words").await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(read_all(&mut client).await.unwrap(), b"last words");
    client.write_all(b"still here").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(read_all(&mut server).await.unwrap(), b"still here");
}

#[tokio::test]
async fn a_reset_by_the_server_resets_the_client() {
    let pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    sockets::set_reset_on_drop(&server, true).unwrap();
    drop(server);
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn a_reset_by_the_client_resets_the_server() {
    let pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    sockets::set_reset_on_drop(&client, true).unwrap();
    drop(client);
    assert_reset(&mut server).await;
}

#[tokio::test]
async fn bytes_sent_before_a_reset_arrive_before_it() {
    let pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    server.write_all(b"refused, and here is why").await.unwrap();
    let mut why = [0; 24];
    // Closing with the client's bytes unread makes the kernel send a reset after the response.
    client.write_all(b"unread").await.unwrap();
    assert_eq!(server.peek(&mut [0]).await.unwrap(), 1);
    drop(server);
    soon("the response arrives", client.read_exact(&mut why)).await.unwrap();
    assert_eq!(&why, b"refused, and here is why");
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn a_server_that_closes_after_responding_resets_a_client_that_keeps_sending() {
    for transport in [Transport::Tcp, Transport::Kcp] {
        let pair = Pair::over(transport);
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
        server.write_all(b"enough").await.unwrap();
        server.shutdown().await.unwrap();
        assert_eq!(read_all(&mut client).await.unwrap(), b"enough");
        drop(server);
        let sending = async {
            while client.write_all(&[0; 1000]).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        soon("the client is reset", sending).await;
    }
}

/// Writes until every buffer along the path is full. Returns the number of bytes written.
async fn fill(sender: &TcpStream) -> usize {
    let mut written = 0;
    let filled = async {
        while tokio::time::timeout(Duration::from_millis(500), sender.writable()).await.is_ok() {
            written += sender.try_write(&[0; 65_536]).unwrap_or(0);
        }
    };
    soon("the buffers are full", filled).await;
    written
}

#[tokio::test]
async fn a_reset_behind_full_buffers_arrives_after_every_acknowledged_byte() {
    for transport in [Transport::Tcp, Transport::Kcp] {
        let pair = Pair::over(transport);
        for download in [true, false] {
            let (client, server) = pair.flow().await;
            let (sender, mut reader) = if download { (server, client) } else { (client, server) };
            let acknowledged = fill(&sender).await - sockets::unacknowledged_bytes(&sender).unwrap();
            sockets::set_reset_on_drop(&sender, true).unwrap();
            drop(sender);
            let mut all = vec![];
            let ended = soon("the stream ends", reader.read_to_end(&mut all)).await;
            assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            assert!(all.len() >= acknowledged, "{transport:?}: {} of {acknowledged} bytes", all.len());
        }
    }
}

#[tokio::test]
async fn an_exhausted_memory_budget_refuses_new_flows_and_keeps_open_ones() {
    for side in 0..2 {
        let pair = Pair::new();
        let peer = [&pair.a, &pair.b][side];
        let (mut client, mut server) = pair.flow().await;
        let budget = &peer.engine().source.copier.budget;
        let mut stalled = budget.share(budget::Pool::Sockets);
        stalled.set_backlog(budget.total_bytes());
        // A client with few flows is still admitted, until it has as many as are spared.
        let mut modest = vec![];
        for _ in 1..16 {
            modest.push(pair.flow().await);
        }
        assert_reset(&mut pair.connect(Server::new().await.dest()).await).await;
        assert_eq!(peer.engine().counters().refused()["busy"], 1);
        exchange(&mut client, &mut server).await;
        drop(stalled);
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
    }
}

#[tokio::test]
async fn a_pooled_connection_serves_a_flow_without_a_handshake() {
    let pair = Pair::new();
    let _taken = pair.flow().await;
    // Wait for the pool to replace the connection.
    pair.warmed().await;
    soon("the target peer stops accepting connections", pair.b.engine().retire()).await;
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
}

#[tokio::test]
async fn consecutive_flows_reuse_existing_connections() {
    let pair = Pair::new();
    pair.warmed().await;
    soon("the target peer stops accepting connections", pair.b.engine().retire()).await;
    for n in 0..50 {
        let (client, server) = pair.flow().await;
        let (up, down) = (pattern(n * 997, 1), pattern(n * 4_999, 2));
        assert!(both_ways(client, server, &up, &down, 3_000).await == [up, down], "flow {n}");
        // Wait for the flow's connection to return to the pool.
        pair.warmed().await;
    }
}

/// Checks that a pooled connection, with its grown congestion window, survives a closed destination port or a client
/// that disconnects early.
#[tokio::test]
async fn a_failed_flow_returns_its_connection_to_the_pool() {
    let pair = Pair::new();
    let (client, server) = pair.flow().await;
    let bytes = pattern(3_000_000, 1);
    both_ways(client, server, &bytes, &[], 100_000).await;
    for leaves in [false, true] {
        let server = Server::new().await;
        let dest = server.dest();
        if !leaves {
            drop(server);
        }
        await_proven(&pair, bytes.len()).await;
        let mut client = pair.connect(dest).await;
        if leaves {
            sockets::set_reset_on_drop(&client, true).unwrap();
        } else {
            assert_reset(&mut client).await;
        }
    }
    await_proven(&pair, bytes.len()).await;
}

/// Waits until the pool has a connection that has carried a stream of at least `bytes`.
async fn await_proven(pair: &Pair, bytes: usize) {
    let target = pair.pool();
    eventually("the used connection is back in the pool", || {
        let Some(ready) = target.take() else { return false };
        let has_carried = ready.most_carried() >= bytes as u64;
        target.give_back(ready);
        has_carried
    })
    .await;
}

/// Checks that the frames that end a stream share one TCP segment. An extra segment costs both peers about as much CPU
/// time as all other processing of a short flow.
#[tokio::test]
async fn the_final_frame_shares_a_segment_with_the_end_of_the_stream() {
    let pair = Pair::new();
    let mut received = vec![];
    for _ in 0..2 {
        let (mut client, mut server) = pair.flow().await;
        exchange(&mut client, &mut server).await;
        client.shutdown().await.unwrap();
        assert_eq!(read_all(&mut server).await.unwrap(), b"");
        drop(server);
        assert_eq!(read_all(&mut client).await.unwrap(), b"");
        await_proven(&pair, 1).await;
        let target = pair.pool();
        let ready = target.take().unwrap();
        received.push(sockets::received_data_segments(ready.tcp()).unwrap());
        target.give_back(ready);
    }
    assert!(received[1] - received[0] <= 3, "expected only the reply, the response and the end: {received:?}");
}

/// Checks that after an aborted download, the next flow reuses the connection and its grown congestion window.
#[tokio::test]
async fn an_aborted_flow_returns_its_connection_to_the_pool() {
    const BYTES: usize = 3_000_000;
    async fn read_some(mut stream: TcpStream) -> TcpStream {
        stream.read_exact(&mut vec![0; BYTES]).await.unwrap();
        stream
    }
    async fn write_all(mut stream: TcpStream) {
        while stream.write_all(&[7; 50_000]).await.is_ok() {}
    }
    let pair = Pair::new();
    // The sender sees either a half-close followed by a reset, or only the reset.
    for (download, ends_first) in [(true, false), (true, true), (false, false), (false, true)] {
        let (client, server) = pair.flow().await;
        let (sender, reader) = if download { (server, client) } else { (client, server) };
        let stops = async {
            let mut reader = read_some(reader).await;
            if ends_first {
                reader.shutdown().await.unwrap();
            }
            sockets::set_reset_on_drop(&reader, true).unwrap();
        };
        soon("the sender is stopped", async { tokio::join!(write_all(sender), stops) }).await;
        await_proven(&pair, BYTES).await;
        let (up, down) = (pattern(100_000, 1), pattern(200_000, 2));
        let (client, server) = pair.flow().await;
        assert!(
            both_ways(client, server, &up, &down, 3_000).await == [up, down],
            "no data of the previous flow may remain"
        );
        pair.pool().discard_idle();
    }
}

/// Tests a flow in which the server half-closes and does not read for a while. Meanwhile the client sends all of its
/// data and disconnects.
#[tokio::test]
async fn data_that_a_server_has_not_read_is_kept_and_delays_no_other_flow() {
    let pair = Pair::new();
    for resets in [false, true] {
        pair.warmed().await;
        let (mut client, mut server) = pair.flow().await;
        server.shutdown().await.unwrap();
        assert_eq!(read_all(&mut client).await.unwrap(), b"");
        let sent = pattern(700_000, 1);
        soon("all data is written", client.write_all(&sent)).await.unwrap();
        eventually("all is acknowledged", || sockets::unacknowledged_bytes(&client).unwrap() == 0).await;
        sockets::set_reset_on_drop(&client, resets).unwrap();
        drop(client);
        eventually("the source is done", || pair.a.engine().counters().services()[&pair.service].active == 0).await;
        let (mut next, mut other) = pair.flow().await;
        exchange(&mut next, &mut other).await;
        let mut all = vec![];
        let read = soon("the server reads", server.read_to_end(&mut all)).await;
        assert!(all == sent && read.is_err() == resets, "{} bytes, then {read:?}", all.len());
    }
}

/// Models a server behind a busy link that responds without waiting for the rest of the request.
#[tokio::test]
async fn a_complete_response_is_delivered_even_if_the_server_then_resets() {
    let mut pair = Pair::unpublished();
    pair.forwarded.limit_mbps = 8;
    pair.publish_a(|_| {});
    pair.forwarded.limit_mbps = 0;
    pair.publish_b(|_| {});
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    let answer = pattern(300_000, 1);
    server.write_all(&answer).await.unwrap();
    server.shutdown().await.unwrap();
    let resets = async {
        eventually("the target peer has the response and its FIN", || {
            sockets::unacknowledged_bytes(&server).unwrap() == 0
        })
        .await;
        sockets::set_reset_on_drop(&server, true).unwrap();
        drop(server);
    };
    let (read, ()) = tokio::join!(read_all(&mut client), resets);
    assert!(read.unwrap() == answer);
}

#[tokio::test]
async fn a_client_that_abandons_an_unresponsive_server_leaks_no_flow() {
    let mut pair = Pair::unpublished();
    let short = Duration::from_millis(50);
    pair.a.start_timed(0, Timing { after_client: short, cut_reply: short, ..no_timeouts() });
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    pair.warmed().await;
    // The server does not respond because its accept queue is full.
    let silent = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    silent.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    silent.listen(0).unwrap();
    let at = silent.local_addr().unwrap().as_socket().unwrap();
    let mut filling = vec![];
    while let Ok(one) = tokio::time::timeout(Duration::from_millis(300), TcpStream::connect(at)).await {
        filling.push(one.unwrap());
    }
    let client = pair.connect(SocketAddr::new("198.18.0.9".parse().unwrap(), at.port())).await;
    sockets::set_reset_on_drop(&client, true).unwrap();
    drop(client);
    soon("the engine starts draining", pair.a.engine().retire()).await;
    soon("all flows have ended", pair.a.engine().finished(false)).await;
}

#[tokio::test]
async fn a_flow_survives_a_pooled_connection_that_failed_silently() {
    let mut pair = Pair::unpublished();
    pair.b.start(lasting_port());
    // First a fake target peer resets a connection at the first byte of a header, and then the real target peer takes
    // over.
    let exit = pair.b.engine.take().unwrap();
    let port = exit.stream_port();
    pair.publish_b(|_| {});
    let identity = pair.b.identity();
    exit.shutdown().await;
    let listener = sockets::wan_listener(port, 0).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(identity.server.clone());
    let mut at = pair.snapshot(|_| {}).peers[&pair.b.id].clone();
    at.data_ports.tproxy = port;
    let b = pair.b.id;
    pair.publish_a(|f| {
        f.peers.insert(b, at.clone());
    });
    let mut held = vec![];
    for _ in 0..2 {
        let (tcp, _) = soon("the pool dials", listener.accept()).await.unwrap();
        held.push(soon("handshake", acceptor.accept(tcp)).await.unwrap());
    }
    pair.warmed().await;
    drop(listener);
    pair.b.start(port);
    let server = Server::new().await;
    let mut client = pair.connect(server.dest()).await;
    let (mut first, mut second) = ([0], [0]);
    let [one, other] = &mut held[..] else { unreachable!() };
    let takes_header = async {
        tokio::select! {
            biased;
            read = one.read(&mut first) => read.map(|_| 0),
            read = other.read(&mut second) => read.map(|_| 1),
        }
    };
    let taken = soon("the header arrives", takes_header).await.unwrap();
    let stale = held.remove(taken);
    sockets::set_reset_on_drop(stale.get_ref().0, true).unwrap();
    drop(stale);
    // The other stale connection stays silent, so the flow can only succeed on a fresh one.
    exchange(&mut client, &mut server.accept().await).await;
}

#[tokio::test]
async fn a_peer_that_does_not_name_the_stream_protocol_is_refused() {
    let pair = Pair::new();
    for offered in [vec![], vec![b"streams-3".to_vec()]] {
        let mut config = pair.client_tls();
        config.alpn_protocols = offered;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();

        let connecting = tls::connect(Arc::new(config), &mut tcp);
        let (client, server) = tokio::join!(connecting, tls::accept(pair.server_tls(), &mut accepted));
        assert!(client.is_err() && server.is_err());
    }
}

#[tokio::test]
async fn a_client_that_disconnects_before_the_reply_is_not_counted_as_refused() {
    let pair = Pair::new();
    pair.warmed().await;
    let room = || pair.a.engine().source.copier.admission.permits.available_permits();
    let all = room();
    for _ in 0..20 {
        let server = Server::new().await;
        let client = pair.connect(server.dest()).await;
        sockets::set_reset_on_drop(&client, true).unwrap();
        drop(client);
    }
    eventually("all flows have ended", || room() == all).await;
    let refused = &pair.a.engine().counters().services()[&pair.service].refused;
    assert!(refused.is_empty(), "{refused:?}");
}
