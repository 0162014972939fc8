//! Tests for connections that are upgraded to a relay or a reverse connection (cluster.md §12; security.md row 26).

use super::{
    agent::Agent,
    peer_requests::{Peer, post},
};
use arctic_core::wire::detour::RELAY_PATH;
use arctic_host::env::Clock;

const SWITCH: [(&str, &str); 2] = [("connection", "upgrade"), ("upgrade", "arctic")];

#[tokio::test]
async fn relays_only_to_healthy_peers_and_never_to_a_raw_address() {
    let agent = Agent::bootstrapped().await;
    let mut peer = Peer::trusted_by(&agent).await;
    let own_id = agent.node.identity().unwrap().peer_id;
    let bodies = [
        (format!(r#"{{"peer_id":"{own_id}"}}"#), (400, "INVALID_REQUEST")),
        (format!(r#"{{"peer_id":"{}"}}"#, peer.id), (400, "INVALID_REQUEST")),
        (r#"{"peer_id":"peer_01HZZZZZZZZZZZZZZZZZZZZZZZ"}"#.to_owned(), (422, "PEER_UNREACHABLE")),
        (r#"{"peer_id":"127.0.0.1:22"}"#.to_owned(), (400, "INVALID_REQUEST")),
    ];
    for (body, refused) in bodies {
        let body: &'static str = body.leak();
        let mut headers = peer.headers((RELAY_PATH, body), own_id, agent.clock.unix(), None);
        headers.extend(SWITCH.map(|(name, value)| (name, value.to_owned())));
        assert_eq!(post(&agent.caller, RELAY_PATH, &headers, body).await.refusal(), refused, "{body}");
    }
}

#[tokio::test]
async fn accepts_a_reverse_connection_only_for_a_handshake_in_progress() {
    let agent = Agent::bootstrapped().await;
    let headers = SWITCH.map(|(name, value)| (name, value.to_owned()));
    let body = r#"{"session":"AAAAAAAAAAAAAAAAAAAAAA=="}"#;
    let refused = post(&agent.caller, "/v1/handshake/reverse", &headers, body).await;
    assert_eq!((refused.status, refused.error()), (422, "handshake failed: session expired"));
}
