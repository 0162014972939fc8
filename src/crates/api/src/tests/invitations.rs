//! Tests for creating, redeeming and rejecting invitations.

use super::agent::{Agent, LiveAgent, Reply};
use arctic_cluster::handshake::Asking;
use arctic_core::model::{Invitation, Rng, SigningKey};
use serde_json::json;
use std::time::Duration;

/// Starts a bootstrapped agent that has its own address and shares the clock of `newcomer`.
async fn member(newcomer: &Agent) -> LiveAgent {
    LiveAgent::with(newcomer.clock.clone(), 2, 1, |_| {}).await
}

async fn invited(member: &LiveAgent) -> String {
    let made = member.caller.post_text("/v1/invitations", "").await.expect(201);
    made["invitation"].as_str().unwrap().to_owned()
}

async fn bootstrap(agent: &Agent, invitation: &str) -> Reply {
    agent.caller.post("/v1/bootstrap", json!({"invitation": invitation, "name": "tokyo"})).await
}

#[tokio::test]
async fn an_invitation_delivers_the_license_to_one_new_host() {
    let newcomer = Agent::new().await;
    let member = member(&newcomer).await;
    let invitation = invited(&member).await;
    let read: Invitation = invitation.parse().ok().unwrap();
    assert_eq!(read.public_key, member.node.identity().unwrap().key.public());
    assert_eq!(read.endpoints, member.node.config().advertise_endpoints);

    let made = bootstrap(&newcomer, &invitation).await.expect(201);
    let license = member.caller.get("/v1/license").await.expect(200);
    assert_eq!(made["license_id"], license["license"]["license_id"]);
    assert_eq!(bootstrap(&newcomer, &invitation).await.refusal(), (409, "ALREADY_BOOTSTRAPPED"));
    let stranger = SigningKey::from_seed([9; 32]);
    let stranger = Asking::new(&read, &stranger, &mut Rng::from_seed([9; 32]));
    let refused = member.caller.post("/v1/handshake/invitation", json!(stranger.ask)).await;
    assert_eq!(refused.refusal(), (403, "FORBIDDEN"), "{}", refused.text);
}

#[tokio::test]
async fn an_expired_or_unusable_invitation_leaves_the_agent_unchanged() {
    let newcomer = Agent::new().await;
    let member = member(&newcomer).await;
    let late = invited(&member).await;
    newcomer.clock.advance(Duration::from_secs(3600));
    let refused = bootstrap(&newcomer, &late).await;
    assert_eq!(refused.refusal(), (403, "FORBIDDEN"), "{}", refused.text);
    assert!(refused.error().contains("expired") && refused.body["hint"].as_str().unwrap().contains("peers invite"));
    assert_eq!(bootstrap(&newcomer, &late[..late.len() - 3]).await.refusal(), (400, "INVALID_REQUEST"));
    assert_eq!(newcomer.caller.get("/v1/cluster/identity").await.expect(200)["peer_id"], "");

    // Create the invitation directly, because the API token has expired by now.
    let invitation =
        member.node.invite(None, false, Default::default()).await.unwrap().0.invitation.reveal().to_string();
    member.stop().await;
    let unreached = bootstrap(&newcomer, &invitation).await;
    assert_eq!(unreached.refusal(), (422, "PEER_UNREACHABLE"), "{}", unreached.text);
}
