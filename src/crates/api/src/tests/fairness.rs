//! Tests that one address or one token cannot exhaust the resources that requests between agents need (api.md §2).

use super::{
    agent::{Agent, client_of},
    peer_requests::Peer,
};
use crate::{
    Api,
    server::CONNECTIONS_MAX,
    signed::{Nonces, Signed},
};
use arctic_core::{
    model::{Mono, ScopeSet},
    wire::{nonces::NONCES_PER_PEER_MAX, request::OnBehalf},
};
use arctic_host::env::{BoxFuture, BoxStream, Clock, Listener};
use hyper::{HeaderMap, header::HeaderName};
use std::{io, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::mpsc,
};
use tokio_util::sync::{CancellationToken, DropGuard};

const STRANGER: &str = "192.0.2.66:4000";
const PEER: &str = "192.0.2.2:4000";
const PROBE: &str = "GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";

struct Arrivals(mpsc::UnboundedReceiver<(BoxStream, SocketAddr)>);

impl Listener for Arrivals {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async { self.0.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) })
    }
}

/// An agent's API on in-memory connections, whose source addresses the test chooses.
struct Port {
    arrivals: mpsc::UnboundedSender<(BoxStream, SocketAddr)>,
    _stop: DropGuard,
}

impl Port {
    fn of(agent: &Agent) -> Self {
        let ((arrivals, listener), stop) = (mpsc::unbounded_channel(), CancellationToken::new());
        tokio::spawn(Api::new(agent.node.clone(), None).serve(Box::new(Arrivals(listener)), stop.clone()));
        Self { arrivals, _stop: stop.drop_guard() }
    }

    async fn send(&self, source: &str, request: &str) -> DuplexStream {
        let (mut client, server) = duplex(4096);
        assert!(self.arrivals.send((Box::new(server), source.parse().unwrap())).is_ok());
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }
}

async fn status_of(stream: &mut DuplexStream) -> String {
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.expect("the connection was closed without a response");
    String::from_utf8_lossy(&line[9..]).into_owned()
}

#[tokio::test]
async fn an_address_that_holds_every_connection_locks_nobody_out() {
    let agent = Agent::bootstrapped().await;
    let port = Port::of(&agent);
    let mut held = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        held.push(port.send(STRANGER, "").await);
    }
    // A peer may share its address with the stranger, for example behind one NAT.
    for source in [PEER, STRANGER] {
        assert_eq!(status_of(&mut port.send(source, PROBE).await).await, "200", "{source}");
    }
    assert_eq!(held[0].read(&mut [0]).await.unwrap(), 0, "the oldest connection was evicted");
}

#[tokio::test]
async fn an_address_that_stalls_large_bodies_does_not_block_a_peer() {
    let agent = Agent::bootstrapped().await;
    let mut peer = Peer::trusted_by(&agent).await;
    let (port, own_id) = (Port::of(&agent), agent.node.identity().unwrap().peer_id);
    let (path, body) = ("/v1/gossip/push", " ".repeat(100_000));
    let headers = peer.headers((path, &body), own_id, agent.clock.unix(), None);
    let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    // The agent sends `100 Continue` when it starts to read the body, which shows that the body holds a slot.
    let head =
        format!("POST {path} HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 100000\r\n{headers}\r\n");
    let mut stalled = Vec::new();
    for source in [[STRANGER; 16].as_slice(), &[PEER]].concat() {
        let mut stream = port.send(source, &head).await;
        assert_eq!(status_of(&mut stream).await, "100", "{source}");
        stalled.push(stream);
    }
    let mut answer = String::new();
    stalled[0].read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("HTTP/1.1 429"), "the oldest body was evicted: {answer}");
}

#[tokio::test]
async fn proxied_requests_do_not_evict_the_nonces_of_a_peers_own_requests() {
    let agent = Agent::bootstrapped().await;
    let mut peer = Peer::trusted_by(&agent).await;
    let (own_id, start) = (agent.node.identity().unwrap().peer_id, agent.clock.unix());
    let client_id = client_of(agent.caller.token.as_deref().unwrap());
    let client = OnBehalf { client_id, scopes: ScopeSet::admin(), proxied: true };
    let mut claim = |ms: usize, who| {
        let headers = peer.headers(("/", ""), own_id, start.plus(Duration::from_millis(ms as u64)), who);
        let headers: HeaderMap =
            headers.iter().map(|(k, v)| (HeaderName::from_static(k), v.parse().unwrap())).collect();
        Signed::read(&headers).unwrap()
    };
    let (mut nonces, now) = (Nonces::default(), Mono::from_ms(0));
    let delayed_heartbeat = claim(0, None);
    for ms in 0..NONCES_PER_PEER_MAX + 10 {
        claim(ms, Some(&client)).check_nonce(&mut nonces, now).unwrap();
    }
    delayed_heartbeat.check_nonce(&mut nonces, now).unwrap();
}
