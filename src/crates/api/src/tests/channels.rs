//! Tests for the channels between peers (cluster.md §12; security.md row 32).

use super::{agent::LiveAgent, peer_requests::until};
use arctic_core::{
    model::PeerId,
    wire::{
        channel::HEADER_UNCHANGED,
        request::{HEADER_PEER, HEADER_TIMESTAMP},
    },
};
use arctic_node::{Need, PeerRequest};
use http_body_util::{BodyExt, Full};
use hyper::Request;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

async fn add(to: &LiveAgent, new: &LiveAgent) {
    to.caller.post("/v1/peers", json!({"endpoints": [new.caller.addr.to_string()]})).await.expect(201);
}

/// Sends a heartbeat on the channel from `caller` to `to`, in the name of `sender`. Returns the status and the body.
async fn heartbeat_as(sender: PeerId, caller: &LiveAgent, to: &LiveAgent, unchanged: &str) -> (u16, String) {
    let link = caller.node.reachability().link(to.id()).unwrap();
    let request = Request::post("https://peer/v1/gossip/heartbeat")
        .header("content-type", "application/json")
        .header(HEADER_PEER, sender.to_string())
        .header(HEADER_TIMESTAMP, caller.node.env().clock.unix().as_ms())
        .header(HEADER_UNCHANGED, unchanged);
    let mut requests = link.channel(Need::Confirmed).await.unwrap().channel.requests;
    let (head, body) = requests.send_request(request.body(Full::default()).unwrap()).await.unwrap().into_parts();
    (head.status.as_u16(), String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cannot_call_in_the_name_of_another() {
    let (a, b, c) =
        (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await, LiveAgent::bootstrapped(3, 1).await);
    add(&a, &b).await;
    add(&a, &c).await;
    let (status, body) = heartbeat_as(c.id(), &b, &a, "0 0").await;
    assert!(status == 401 && body.contains("the channel does not belong to"), "{status} {body}");
    let (status, body) = heartbeat_as(b.id(), &b, &a, "0 0").await;
    assert!(status == 409 && body.contains("send it whole"), "{status} {body}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_refuses_tls_at_a_peers_address_gets_no_plain_http() {
    let a = LiveAgent::bootstrapped(1, 1).await;
    let (peer, address) = a.add_dead_peer(2, 1).await;
    let link = a.node.reachability().link(peer).unwrap();
    until(|| link.read(|state| state.machine.chosen().is_none())).await;
    let stranger = TcpListener::bind(address).await.unwrap();
    let mut first_bytes = Vec::new();
    let refusing = async {
        loop {
            let (mut stream, _) = stranger.accept().await.unwrap();
            first_bytes.extend(stream.read_u8().await);
            let response = format!("HTTP/1.1 400 Bad Request\r\n{HEADER_PEER}: {peer}\r\ncontent-length: 0\r\n\r\n");
            stream.write_all(response.as_bytes()).await.ok();
        }
    };
    let request = PeerRequest::get("/livez");
    let refused = tokio::select! {
        biased;
        () = refusing => unreachable!(),
        refused = a.node.reachability().send_request(peer, &request, None) => refused.unwrap_err(),
    };
    assert_eq!(refused.details, Some(json!({ "sent": false })), "{refused:?}");
    assert!(!first_bytes.is_empty() && first_bytes.iter().all(|byte| *byte == 22), "{first_bytes:?}");
}
