//! Tests of refused flows. The client must be reset and the reason must be counted.

use super::*;
use crate::{
    proxy::exit::MAX_IDLE_PER_PEER,
    tcp::frames::{END, Frames},
};
use arctic_core::wire::stream::{StreamHeader, StreamRefusal, StreamReply, decode_reply};
use arctic_host::env::FlowFilter;
use arctic_transport::Instance;
use tokio_rustls::{TlsConnector, client::TlsStream};

async fn assert_refused(pair: &Pair, dest: &str, refusal: Refusal) {
    let mut client = pair.connect(dest.parse().unwrap()).await;
    assert_reset(&mut client).await;
    eventually("the refusal is counted", || pair.refused_a(refusal) == 1).await;
}

#[tokio::test]
async fn the_target_peer_refuses_a_destination_outside_the_routes() {
    let mut pair = Pair::new();
    pair.forwarded.routes = vec![(None, Some(net("198.18.7.0/24")))];
    pair.publish_b(|_| {});
    let outside = Refusal::Exit(StreamRefusal::OutsideRoutes);
    assert_refused(&pair, "198.18.8.1:80", outside).await;
    assert_eq!(pair.refused_b(outside), 1);
}

#[tokio::test]
async fn a_flow_that_matches_no_route_is_reset() {
    assert_refused(&Pair::new(), "203.0.113.1:80", Refusal::NoRoute).await;
}

#[tokio::test]
async fn the_target_peer_refuses_a_peer_that_is_not_the_services_source() {
    let pair = Pair::new();
    let other = PeerId::mint(UnixTime::from_ms(7), &mut Rng::from_seed([7; 32]));
    pair.publish_b(|f| f.services.get_mut(&pair.service).unwrap().source = other);
    assert_refused(&pair, "198.18.0.9:80", Refusal::Exit(StreamRefusal::NotTheSource)).await;
}

#[tokio::test]
async fn the_target_peer_refuses_an_unknown_service() {
    let pair = Pair::new();
    pair.publish_b(|f| f.services.clear());
    let unknown = Refusal::Exit(StreamRefusal::UnknownService);
    assert_refused(&pair, "198.18.0.9:80", unknown).await;
    assert_eq!(pair.refused_b(unknown), 1);
    assert!(pair.b.engine().counters().services().is_empty(), "unknown services take no memory");
}

#[tokio::test]
async fn never_connects_to_loopback_or_to_the_agents_own_ports() {
    let mut pair = Pair::unpublished();
    let local = sockets::local_addresses().unwrap();
    let own = local.into_iter().find(|ip| ip.is_ipv4() && !ip.is_loopback());
    pair.forwarded.routes = vec![(None, Some(net("0.0.0.0/0")))];
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    let forbidden = Refusal::Exit(StreamRefusal::ForbiddenDestination);
    assert_refused(&pair, "127.0.0.1:9", forbidden).await;
    let host = &pair.b.engine().exit.host;
    assert!(host.forbids("127.0.0.1:8080".parse().unwrap()));
    assert!(host.forbids(SocketAddr::new([127, 0, 0, 1].into(), pair.b.engine().stream_port())));
    assert!(!host.forbids("127.0.0.1:81".parse().unwrap()));
    assert!(!host.forbids("203.0.113.1:8080".parse().unwrap()), "the same port elsewhere");
    let Some(own) = own else { return skip("an IPv4 address besides loopback") };
    let mut client = pair.connect(SocketAddr::new(own, 8080)).await;
    assert_reset(&mut client).await;
    eventually("the refusal is counted", || pair.refused_a(forbidden) == 2).await;
}

#[tokio::test]
async fn a_closed_port_at_the_destination_resets_the_client() {
    let server = Server::new().await;
    let closed = server.dest().to_string();
    drop(server);
    assert_refused(&Pair::new(), &closed, Refusal::Exit(StreamRefusal::ConnectionRefused)).await;
}

#[tokio::test]
async fn a_dead_target_resets_the_client_and_is_used_again_when_it_comes_back() {
    let (mut pair, port) = (Pair::unpublished(), lasting_port());
    pair.a.start_timed(0, Timing { replacement: Duration::from_millis(50), ..no_timeouts() });
    pair.b.start(port);
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    pair.b.engine.take().unwrap().shutdown().await;
    assert_refused(&pair, "198.18.0.9:80", Refusal::TargetUnreachable).await;
    pair.b.start(port);
    pair.warmed().await;
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
}

#[tokio::test]
async fn a_flow_that_starts_while_the_target_peer_restarts_succeeds() {
    let (mut pair, port) = (Pair::unpublished(), lasting_port());
    pair.b.start(port);
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    is_carried_by_the_next_agent(pair, port).await;
}

async fn is_carried_by_the_next_agent(mut pair: Pair, port: u16) {
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    pair.b.engine.take().unwrap().shutdown().await;
    let server = Server::new().await;
    let mut client = pair.connect(server.dest()).await;
    // Nothing listens on the port during this time.
    tokio::time::sleep(Duration::from_millis(100)).await;
    pair.b.start(port);
    let mut server = soon("the flow reaches the server", server.accept()).await;
    exchange(&mut client, &mut server).await;
}

/// Tests a restarting target peer that also has a second address, at which another program listens.
#[tokio::test]
async fn a_flow_waits_for_a_restart_even_if_another_address_fails_differently() {
    let (mut pair, port) = (Pair::unpublished(), lasting_port());
    pair.b.start(port);
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::new("127.0.0.1", other.local_addr().unwrap().port()).unwrap();
    tokio::spawn(async move { while other.accept().await.is_ok() {} });
    pair.publish_a(|f| f.peers.get_mut(&pair.b.id).unwrap().endpoints.push(endpoint));
    pair.publish_b(|_| {});
    is_carried_by_the_next_agent(pair, port).await;
}

#[tokio::test]
async fn a_kcp_service_never_falls_back_to_tcp() {
    let mut pair = Pair::unpublished();
    pair.forwarded.transport = Transport::Kcp;
    pair.a.start_timed(0, Timing { peer_connect: Duration::from_millis(300), ..no_timeouts() });
    pair.publish_a(|_| {});
    // The target peer would accept a stream over `tcp`, but expects another key in the handshake of a session.
    pair.publish_b(|f| f.peers.get_mut(&pair.a.id).unwrap().x25519_key = Peer::new(9).key.x25519_public());
    assert_refused(&pair, "198.18.0.9:80", Refusal::TargetUnreachable).await;

    pair.forwarded.transparent = true;
    pair.publish_a(|_| {});
    assert_refused(&pair, "198.18.0.9:80", Refusal::TransportUnavailable).await;
    assert_eq!(Refusal::TransportUnavailable.to_string(), "the service's transport cannot carry the flow");
}

#[tokio::test]
async fn a_transparent_service_never_falls_back_to_the_target_peers_address() {
    let mut pair = Pair::unpublished();
    pair.forwarded.transparent = true;
    pair.publish_b(|_| {});
    pair.forwarded.transparent = false;
    pair.publish_a(|_| {});
    // The service requires the client's address, which here is a loopback address that a target peer refuses to use.
    assert_refused(&pair, "198.18.0.9:80", Refusal::Exit(StreamRefusal::ForbiddenSource)).await;
    pair.publish_b(|_| {});
    pair.forwarded.transparent = true;
    pair.publish_a(|_| {});
    assert_refused(&pair, "198.18.0.9:80", Refusal::Exit(StreamRefusal::TransparentUnavailable)).await;
}

#[tokio::test]
async fn a_transparent_service_also_has_pooled_connections() {
    let mut pair = Pair::unpublished();
    pair.forwarded.transparent = true;
    pair.publish_a(|_| {});
    pair.publish_b(|_| {});
    pair.warmed().await;
}

/// Opens a TLS connection from the test's source peer to its target peer, on which the test can write a stream header
/// itself.
async fn raw_stream(pair: &Pair) -> TlsStream<TcpStream> {
    let client = pair.client_tls();
    let tcp = TcpStream::connect(("127.0.0.1", pair.b.engine().stream_port())).await.unwrap();
    let name = rustls::pki_types::ServerName::IpAddress(IpAddr::from([127, 0, 0, 1]).into());
    TlsConnector::from(Arc::new(client)).connect(name, tcp).await.unwrap()
}

fn framed(data: &[u8]) -> Vec<u8> {
    [&Frames::head(data.len()), data].concat()
}

/// Reads the target peer's greeting, and the frame with its reply.
async fn read_reply(stream: &mut TlsStream<TcpStream>) -> StreamReply {
    let mut arrived = [0; Instance::BYTES + 4];
    soon("the target peer replies", stream.read_exact(&mut arrived)).await.unwrap();
    decode_reply(*arrived.last_chunk().unwrap()).unwrap()
}

fn header(pair: &Pair, server: &Server) -> StreamHeader {
    let source = "10.0.0.1:5000".parse().unwrap();
    let dest = server.dest();
    StreamHeader { source, dest, ..StreamHeader::echo(pair.service) }
}

#[tokio::test]
async fn a_stream_sent_over_two_connections_is_opened_once() {
    let pair = Pair::new();
    let server = Server::new().await;
    let header = StreamHeader { ticket: Some(7), ..header(&pair, &server) };
    let mut replies = vec![];
    for _ in 0..2 {
        let mut stream = raw_stream(&pair).await;
        stream.write_all(&framed(&header.encode())).await.unwrap();
        replies.push((read_reply(&mut stream).await, stream));
    }
    assert_eq!(replies[0].0, Ok(()));
    assert_eq!(replies[1].0, Err(StreamRefusal::Repeated));
}

#[tokio::test]
async fn a_malformed_header_is_refused_and_counted() {
    let pair = Pair::new();
    let mut stream = raw_stream(&pair).await;
    stream.write_all(&framed(&[0, 4, 1, 0, 0, 0])).await.unwrap();
    assert_eq!(read_reply(&mut stream).await, Err(StreamRefusal::BadHeader));
    assert_eq!(pair.refused_b(Refusal::Protocol), 1);
}

#[tokio::test]
async fn an_incomplete_header_times_out() {
    let mut pair = Pair::unpublished();
    pair.b.start_timed(0, Timing { header: Duration::from_millis(50), ..no_timeouts() });
    pair.publish_b(|_| {});
    let mut stream = raw_stream(&pair).await;
    stream.write_all(&framed(&[0])).await.unwrap();
    assert_eq!(read_reply(&mut stream).await, Err(StreamRefusal::BadHeader));
}

#[tokio::test]
async fn a_header_sent_byte_by_byte_opens_a_stream() {
    let pair = Pair::new();
    let server = Server::new().await;
    let header = header(&pair, &server);
    let mut stream = raw_stream(&pair).await;
    for byte in header.encode() {
        stream.write_all(&framed(&[byte])).await.unwrap();
        stream.flush().await.unwrap();
    }
    stream.write_all(&framed(b"hi")).await.unwrap();
    let mut hi = [0; 2];
    soon("the bytes after the header arrive", server.accept().await.read_exact(&mut hi)).await.unwrap();
    assert_eq!(&hi, b"hi");
}

#[tokio::test]
async fn a_truncated_stream_resets_the_server() {
    let pair = Pair::new();
    let server = Server::new().await;
    let header = header(&pair, &server);
    let mut stream = raw_stream(&pair).await;
    stream.write_all(&framed(&header.encode())).await.unwrap();
    let mut at_server = server.accept().await;
    // Send a TCP FIN without a TLS close_notify.
    sockets::finish_sending(stream.get_ref().0).unwrap();
    assert_reset(&mut at_server).await;
}

/// Models a client that half-closes and then disconnects.
#[tokio::test]
async fn an_abort_after_a_half_close_resets_the_server_immediately() {
    let pair = Pair::new();
    let server = Server::new().await;
    let header = header(&pair, &server).encode();
    let mut stream = raw_stream(&pair).await;
    stream.write_all(&[&framed(&header)[..], &END].concat()).await.unwrap();
    let mut at_server = server.accept().await;
    assert_eq!(read_all(&mut at_server).await.unwrap(), b"");
    sockets::finish_sending(stream.get_ref().0).unwrap();
    let stopped = async { while at_server.write_all(&[7; 10_000]).await.is_ok() {} };
    soon("the server is reset", stopped).await;
    // The timeout for a blocked writer would have given another reason.
    let filter = FlowFilter { service: None, state: None, busiest: false, limit: 1 };
    let flow = RunningEngines::questions(pair.b.engine()).unwrap().flows(&filter).flows.remove(0);
    assert_eq!(flow.reason.as_deref(), Some("reset by the client, the source peer or the network"));
}

#[tokio::test]
async fn idle_connections_are_limited_per_peer() {
    let pair = Pair::unpublished();
    pair.publish_b(|_| {});
    let mut held = vec![];
    for _ in 0..=MAX_IDLE_PER_PEER {
        held.push(raw_stream(&pair).await);
    }
    eventually("one more is refused", || pair.refused_b(Refusal::Busy) == 1).await;
}
