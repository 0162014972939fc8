//! Tests that `POST /v1/cluster/init` with `force` carries no state of the old cluster into the new one.

use super::{agent::Agent, objects::add_peer_to_store};
use arctic_core::{
    model::{ClientId, ClusterId, PeerId, Rng, SigningKey, UnixTime},
    wire::{
        gossip::{Digest, Digests, Op, PushRequest, Request},
        record::{ClusterBody, Record, kind},
        request::SignedRequest,
    },
};
use arctic_host::env::Clock;
use arctic_store::StoreError;
use hyper::Method;
use serde_json::json;

/// Adds a peer that both the store and the running gossip state machine trust.
async fn add_trusted_peer(agent: &Agent, seed: u8) -> PeerId {
    let (friend, other) =
        (add_peer_to_store(agent, seed, true).await, add_peer_to_store(agent, seed + 100, true).await);
    agent.caller.delete(&format!("/v1/peers/{other}")).await.expect(204);
    friend
}

async fn force_new_cluster(agent: &mut Agent) -> ClusterId {
    agent.caller.post("/v1/cluster/init", json!({"force": true})).await.expect(200);
    agent.caller.token = Some(agent.admin_token());
    agent.node.store().read::<_, StoreError>(|v| v.cluster()).unwrap().unwrap().cluster_id
}

/// Sends a gossip push from the peer whose key has the given seed, and returns the HTTP status.
async fn push(agent: &Agent, (sender, seed): (PeerId, u8), records: Vec<Record>) -> u16 {
    let [peers, services, credentials, revocations, cluster] = [Digest([0; 32]); 5];
    let digests = Digests { peers, services, credentials, revocations, cluster };
    let push = PushRequest { instance: String::new(), records: records.into(), hops: 0, digests };
    let body = Request::Push(push).encode();
    let request = SignedRequest {
        method: "POST",
        path: Op::Push.path(),
        body: &body,
        timestamp: agent.clock.unix(),
        nonce: [seed; 16],
        sender,
        target: agent.node.identity().unwrap().peer_id,
        on_behalf: None,
    };
    let headers = request.headers(&SigningKey::from_seed([seed; 32]));
    let mut headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    headers.push(("content-type", "application/json"));
    agent.caller.send(Method::POST, Op::Push.path(), &headers, body.clone()).await.status
}

#[tokio::test]
async fn uncommitted_gossip_records_do_not_reach_the_new_cluster() {
    let mut agent = Agent::bootstrapped().await;
    force_new_cluster(&mut agent).await;
    let (old, at, mut rng) = (add_trusted_peer(&agent, 9).await, UnixTime::from_secs(1), Rng::from_seed([4; 32]));
    let (cluster_id, client_id) = (ClusterId::mint(at, &mut rng), ClientId::mint(at, &mut rng));
    let body = ClusterBody { cluster_id, created_at: at, client_id, aliases: Vec::new() };
    let body = serde_json::to_value(body).unwrap();
    let record =
        Record::sign(&SigningKey::from_seed([9; 32]), old, kind::CLUSTER, &cluster_id.to_string(), 1, body).unwrap();

    let raw = rusqlite::Connection::open(agent.data_dir().join("arctic.db")).unwrap();
    let refusing = "CREATE TRIGGER refused BEFORE INSERT ON records WHEN new.kind = 'cluster' \
                    BEGIN SELECT RAISE(ABORT, 'refused'); END";
    raw.execute_batch(refusing).unwrap();
    assert_eq!(push(&agent, (old, 9), vec![record]).await, 500, "gossip has the record, but the store does not");
    raw.execute_batch("DROP TRIGGER refused").unwrap();
    agent.caller.delete(&format!("/v1/peers/{old}")).await.expect(204);

    let new = force_new_cluster(&mut agent).await;
    let friend = add_trusted_peer(&agent, 11).await;
    assert_eq!(push(&agent, (friend, 11), Vec::new()).await, 200);
    let (facts, records) =
        agent.node.store().read::<_, StoreError>(|v| Ok((v.cluster()?.unwrap(), v.all_records()?))).unwrap();
    assert_eq!(facts.cluster_id, new);
    assert!(records.iter().all(|r| r.key.owner != old), "{records:?}");
}

#[tokio::test]
async fn a_new_cluster_discards_a_pending_revert() {
    let mut agent = Agent::bootstrapped().await;
    let other = add_peer_to_store(&agent, 9, true).await;
    agent.caller.post("/v1/services", json!({"target_peer_id": other, "name": "kept"})).await.expect(201);
    let begin = json!({"within_s": 60, "services": ["kept"], "id": "cfm_1"});
    agent.caller.post("/v1/cluster/pending-confirm", begin).await.expect(201);
    force_new_cluster(&mut agent).await;
    assert_eq!(agent.node.store().read::<_, StoreError>(|v| v.pending_confirm()).unwrap(), None);
}
