//! Tests that a running agent survives faults and recovers once their cause is gone.

use super::{
    agent::{Agent, Caller, DEADLINE, LiveAgent, START, TestClock, own_address},
    objects::add_peer_to_store,
    peer_requests::{Peer, Stoppable, post, until},
};
use arctic_cluster::handshake::SESSION_LIFETIME;
use arctic_core::{
    model::{
        ApiAccess, CustomerId, DataPorts, Endpoint, LicenseId, PeerId, PeerStatus, PublicKey, Rng, Signature,
        SigningKey, UnixTime, VERSION, X25519Public,
    },
    wire::{
        gossip::{Digest, Digests, Op, PushRequest, Request},
        handshake::{self, Challenge, Init},
        lock::{LEASE_ID, Lease, LockBody},
        record::{PeerBody, Record, RecordKey, RevocationBody, RevocationReason, Voucher, kind},
        request::SignedRequest,
    },
};
use arctic_host::env::{Clock, SystemClock};
use arctic_node::Node;
use arctic_store::{PeerRow, StoreError};
use hyper::Method;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::net::TcpListener;

fn lease(holder: PeerId, acquired_at: UnixTime) -> LockBody {
    let token = Digest([u8::try_from(acquired_at.as_ms() % 251).unwrap(); 32]);
    LockBody::Lease(Lease {
        holder_peer: holder,
        client_id: None,
        purpose: "compose apply".into(),
        token,
        acquired_at,
        ttl_s: 60,
    })
}

#[tokio::test]
async fn a_duplicate_agent_withdraws_its_lost_lease_only_after_the_conflict_ends() {
    let agent = LiveAgent::bootstrapped(1, 1).await;
    let (author, now) = (agent.node.identity().unwrap(), agent.node.env().clock.unix());
    let (other, key) = (PeerId::mint(now, &mut Rng::from_seed([8; 32])), SigningKey::from_seed([8; 32]));
    let earlier = serde_json::to_value(lease(other, now.minus(Duration::from_secs(1)))).unwrap();
    let theirs = Record::sign(&key, other, kind::LOCK, LEASE_ID, 1, earlier).unwrap();
    let own = RecordKey { kind: kind::LOCK.into(), id: LEASE_ID.into(), owner: author.peer_id };
    let write = agent.node.store().write(move |tx| {
        tx.put_own(&author, kind::LOCK, LEASE_ID, &lease(author.peer_id, now))?;
        tx.put_verified(&theirs)?;
        tx.set_contested(true)
    });
    write.await.map_err(|e: StoreError| e).unwrap();
    until(|| {
        agent.node.cluster().cluster_lock.lock_view().unwrap().is_some_and(|view| view.lease.holder_peer == other)
    })
    .await;
    agent.caller.get("/livez").await.expect(200);
    let write = agent.node.store().write(|tx| tx.set_contested(false));
    write.await.map_err(|e: StoreError| e).unwrap();
    until(|| agent.node.store().read(|v| v.record(&own)).unwrap().is_none_or(|held| held.deleted)).await;
}

#[tokio::test]
async fn an_agent_survives_an_unreadable_store_and_recovers() {
    let agent = LiveAgent::bootstrapped(1, 1).await;
    let own = agent.id().to_string();
    let raw = rusqlite::Connection::open(agent.node.config().data_dir.join("arctic.db")).unwrap();
    // Every background task reads at least one of these corrupt rows.
    for (kind, version) in [(kind::LOCK, 1000), (kind::SERVICE, 1001)] {
        raw.execute(
            "INSERT INTO records (kind, id, owner, version, deleted, hash, body, signature) \
             VALUES (?1, 'unreadable', ?2, ?3, 0, zeroblob(32), 'x', 'x')",
            rusqlite::params![kind, own, version],
        )
        .unwrap();
    }
    raw.execute("INSERT INTO meta (key, value) VALUES ('pending_confirm', 'x')", []).unwrap();
    let change = async |n: u64| {
        let write = agent.node.store().write(move |tx| tx.set_license_clock(&json!({ "mark": n })));
        write.await.map_err(|e: StoreError| e).unwrap();
    };
    // Keep going for one retry interval. Every change and every retry makes the tasks read, and none may stop the
    // agent.
    for n in 0..10 {
        change(n).await;
        agent.caller.get("/livez").await.expect(200);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    raw.execute("DELETE FROM records WHERE id = 'unreadable'", []).unwrap();
    raw.execute("DELETE FROM meta WHERE key = 'pending_confirm'", []).unwrap();
    change(99).await;
    agent.caller.post("/v1/credentials", json!({"scopes": ["services.read"]})).await.expect(201);
    let has_event = |kind| agent.node.events().after(0).iter().any(|e| e.entry.kind == kind);
    until(|| has_event("credential.created")).await;
    agent.caller.post("/v1/cluster/lock", json!({"purpose": "compose apply"})).await.expect(201);
    until(|| has_event("cluster.locked")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_rejected_for_clock_skew_is_shown_with_both_clocks() {
    let agent = LiveAgent::bootstrapped(1, 1).await;
    let now = SystemClock::new().unix();
    let mut peer = Peer::trusted_at(&agent.node, now).await;
    // After the restart, the agent has received nothing from the peer.
    let agent = agent.restarted().await;
    let (path, body) = ("/v1/gossip/heartbeat", "{}");
    let [its, forged] = [3_600, 86_400].map(|seconds| now.minus(Duration::from_secs(seconds)));
    let headers = peer.headers((path, body), agent.id(), its, None);
    assert_eq!(post(&agent.caller, path, &headers, body).await.refusal(), (401, "UNAUTHORIZED"));
    peer.key = SigningKey::from_seed([66; 32]);
    let headers = peer.headers((path, body), agent.id(), forged, None);
    assert_eq!(post(&agent.caller, path, &headers, body).await.refusal(), (401, "UNAUTHORIZED"));
    until(|| agent.node.cluster().health.peer_health(peer.id).status == PeerStatus::Unhealthy).await;
    let status = agent.caller.get("/v1/cluster/status").await.expect(200);
    let shown = status["peers"].as_array().unwrap().iter().find(|shown| shown["id"] == json!(peer.id)).unwrap();
    let reason = shown["reason"].as_str().unwrap();
    assert!(reason.starts_with(&format!("the peer's clock reads {its}, but this host's clock reads ")), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_warns_of_clock_skew_before_requests_are_rejected() {
    let agent = LiveAgent::at(TestClock::at(START)).await;
    let mut peer = Peer::trusted_at(&agent.node, START).await;
    let (path, body) = ("/v1/gossip/heartbeat", "{}");
    for (seconds, expected) in [(1, "pass"), (20, "warn"), (45, "fail"), (600, "fail")] {
        let its = START.minus(Duration::from_secs(seconds));
        let headers = peer.headers((path, body), agent.id(), its, None);
        post(&agent.caller, path, &headers, body).await;
        let doctor = agent.caller.get("/v1/doctor").await.expect(200);
        let check = doctor["checks"].as_array().unwrap().iter().find(|check| check["id"] == "clock.skew").unwrap();
        assert_eq!(check["status"], expected, "{seconds} s: {check}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_reports_version_skew_but_not_a_peer_that_is_catching_up() {
    let agent = LiveAgent::bootstrapped(1, 1).await;
    let mut peer = Peer::trusted_at(&agent.node, SystemClock::new().unix()).await;
    // The agent starts to gossip with the peer after a restart.
    let agent = agent.restarted().await;
    until(|| !agent.node.cluster().health.cluster_view().registries.is_empty()).await;
    let path = "/v1/gossip/heartbeat";
    let nothing = format!("{}=", "A".repeat(43));
    let registries = ["peers", "services", "credentials", "revocations", "cluster"];
    let mut digests = json!(BTreeMap::from(registries.map(|registry| (registry, &nothing))));
    for version in ["v0.0.9", "v99.0.0", VERSION] {
        let now = SystemClock::new().unix();
        let heartbeat = json!({"instance": "a", "starts": 1, "time": now, "version": version, "endpoints": [],
            "digests": digests});
        let body = heartbeat.to_string();
        let headers = peer.headers((path, &body), agent.id(), now, None);
        // The agent responds with its own digests, which the next heartbeat echoes.
        digests = post(&agent.caller, path, &headers, body).await.expect(200)["digests"].take();
        let doctor = agent.caller.get("/v1/doctor").await.expect(200);
        let check = |id: &str| doctor["checks"].as_array().unwrap().iter().find(|check| check["id"] == id).unwrap();
        let expected = match version {
            "v0.0.9" => json!(format!("Upgrade the agent on {} to {VERSION}.", peer.id)),
            VERSION => Value::Null,
            _ => json!(format!("Upgrade the agent on this host to {version}.")),
        };
        assert_eq!(check("version.skew")["fix"], expected, "the fix upgrades the older agent");
        assert_eq!(check("gossip.convergence")["status"], "pass");
    }
}

#[tokio::test]
async fn the_keys_of_an_unfinished_handshake_are_wiped_on_a_timer() {
    let clock = TestClock::at(START);
    let agent = LiveAgent::at(clock.clone()).await;
    let mut rng = Rng::from_seed([9; 32]);
    let cluster_id = agent.node.store().read::<_, StoreError>(|v| v.cluster()).unwrap().unwrap().cluster_id;
    let init = Init {
        protocol: handshake::PROTOCOL,
        peer_id: PeerId::mint(UnixTime::from_secs(1), &mut rng),
        public_key: SigningKey::from_seed(rng.bytes()).public(),
        challenge: Challenge(rng.bytes()),
        ephemeral: X25519Public(rng.bytes()),
        license_id: LicenseId::mint(UnixTime::from_secs(1), &mut rng),
        cluster_id,
        endpoints: Vec::new(),
        target_endpoints: Vec::new(),
        api_port: handshake::default_api_port(),
    };
    agent.caller.post("/v1/handshake/init", serde_json::to_value(init).unwrap()).await.expect(200);
    assert_eq!(agent.node.cluster().handshakes.open_handshakes(), 1);
    // The sync makes the gossip task reset its timer, which then fires without a further request.
    let moment = Duration::from_millis(200);
    clock.advance(SESSION_LIFETIME - moment);
    agent.caller.post("/v1/cluster/sync", json!({})).await.expect(200);
    assert_eq!(agent.node.cluster().handshakes.open_handshakes(), 1);
    clock.advance(2 * moment);
    until(|| agent.node.cluster().handshakes.open_handshakes() == 0).await;
}

#[tokio::test]
async fn a_revocation_deferred_by_an_identity_conflict_is_applied_at_the_next_start() {
    let agent = Agent::bootstrapped().await;
    let (own, now) = (agent.node.identity().unwrap().peer_id, agent.clock.unix());
    let client = agent.node.store().read::<_, StoreError>(|v| v.credentials()).unwrap()[0].1.client_id;
    let other = add_peer_to_store(&agent, 9, true).await;
    let body = RevocationBody {
        peer_id: None,
        public_key: None,
        client_id: Some(client),
        reason: RevocationReason::Revoked,
        revoked_at: now,
    };
    let body = serde_json::to_value(body).unwrap();
    let key = SigningKey::from_seed([9; 32]);
    let revocation = Record::sign(&key, other, kind::REVOCATION, &client.to_string(), 1, body).unwrap();
    let write = agent.node.store().write(move |tx| {
        tx.set_contested(true)?;
        tx.put_verified(&revocation).map(drop)
    });
    write.await.map_err(|e: StoreError| e).unwrap();
    let agent = agent.restarted(|_| {}).await;
    let credential = RecordKey { kind: kind::CREDENTIAL.into(), id: client.to_string(), owner: own };
    assert!(agent.node.store().read(|v| v.record(&credential)).unwrap().unwrap().deleted);
}

/// Builds a voucher record that is signed by the peer whose key has the given seed.
fn voucher(by: PeerId, seed: u8, (about, subject_public_key): (PeerId, PublicKey), now: UnixTime) -> Record {
    let key = SigningKey::from_seed([seed; 32]);
    let mut voucher = Voucher {
        subject_peer_id: about,
        subject_public_key,
        subject_endpoints: vec!["osaka".parse().unwrap()],
        customer_id: CustomerId::mint(now, &mut Rng::from_seed([1; 32])),
        issuer_peer_id: by,
        issued_at: now,
        expires_at: now.plus(Duration::from_secs(3600)),
        signature: Signature([0; 64]),
    };
    voucher.signature = voucher.transcript().sign(&key);
    let body = serde_json::to_value(voucher).unwrap();
    Record::sign(&key, by, kind::VOUCHER, &about.to_string(), 1, body).unwrap()
}

#[tokio::test]
async fn removing_a_peer_forgets_the_peers_that_only_it_vouched_for() {
    let agent = Agent::bootstrapped().await;
    let (issuer, other) = (add_peer_to_store(&agent, 9, true).await, add_peer_to_store(&agent, 10, true).await);
    let now = agent.clock.unix();
    let candidates: Vec<PeerId> = (0..2).map(|n| PeerId::mint(now, &mut Rng::from_seed([20 + n; 32]))).collect();
    let wrong = SigningKey::from_seed([77; 32]).public();
    let word = |by: PeerId, seed: u8, about: PeerId| voucher(by, seed, (about, wrong), now);
    let words = [word(issuer, 9, candidates[0]), word(issuer, 9, candidates[1]), word(other, 10, candidates[1])];
    let rows = candidates.clone();
    let write = agent.node.store().write(move |tx| {
        for peer in rows {
            tx.put_peer(&PeerRow { trusted: false, ..PeerRow::trusted(peer, wrong, Vec::new(), now) })?;
        }
        words.iter().try_for_each(|record| tx.put_verified(record).map(drop))
    });
    write.await.map_err(|e: StoreError| e).unwrap();
    agent.caller.delete(&format!("/v1/peers/{issuer}")).await.expect(204);
    assert_eq!(agent.caller.get(&format!("/v1/peers/{}", candidates[0])).await.refusal(), (404, "NOT_FOUND"));
    agent.caller.get(&format!("/v1/peers/{}", candidates[1])).await.expect(200);
}

/// Pushes a record to the agent as a trusted peer would.
async fn push(node: &Node, caller: &Caller, (sender, key): (PeerId, &SigningKey), record: Record) {
    let [peers, services, credentials, revocations, cluster] = [Digest([0; 32]); 5];
    let digests = Digests { peers, services, credentials, revocations, cluster };
    let push = PushRequest { instance: String::new(), records: vec![record].into(), hops: 0, digests };
    let body = Request::Push(push).encode();
    let request = SignedRequest {
        method: "POST",
        path: Op::Push.path(),
        body: &body,
        timestamp: node.env().clock.unix(),
        nonce: [3; 16],
        sender,
        target: node.identity().unwrap().peer_id,
        on_behalf: None,
    };
    let headers = request.headers(key);
    let mut headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    headers.push(("content-type", "application/json"));
    let answer = caller.send(Method::POST, Op::Push.path(), &headers, body.clone()).await;
    assert_eq!(answer.status, 200, "{}", answer.text);
}

/// Tests that an old record from a peer does not overwrite a local write that the gossip state machine has not seen
/// yet. The test agent does not run the task that passes local writes to that state machine.
#[tokio::test]
async fn a_local_write_unknown_to_gossip_wins_over_an_old_record_from_a_peer() {
    let mut agent = Agent::bootstrapped().await;
    agent.caller.post("/v1/cluster/init", json!({"force": true})).await.expect(200);
    agent.caller.token = Some(agent.admin_token());
    let (friend, other) = (add_peer_to_store(&agent, 9, true).await, add_peer_to_store(&agent, 10, true).await);
    agent.caller.delete(&format!("/v1/peers/{other}")).await.expect(204);
    let made = agent.caller.post("/v1/services", json!({"target_peer_id": friend, "name": "old"})).await.expect(201);
    let author = agent.node.identity().unwrap();
    let key = RecordKey { kind: kind::SERVICE.into(), id: made["id"].as_str().unwrap().into(), owner: author.peer_id };
    let held = || agent.node.store().read(|v| v.record(&key)).unwrap().unwrap();
    let past = Record::sign(&author.key, author.peer_id, kind::SERVICE, &key.id, 100, held().body).unwrap();
    agent.caller.put(&format!("/v1/services/{}", key.id), json!({"name": "new"})).await.expect(200);
    push(&agent.node, &agent.caller, (friend, &SigningKey::from_seed([9; 32])), past).await;
    assert_eq!((&held().body["name"], held().version > 100), (&json!("new"), true));
}

#[tokio::test]
async fn an_unreachable_peer_is_retried_at_a_new_endpoint_from_gossip() {
    let agent = LiveAgent::bootstrapped(1, 1).await;
    let now = agent.node.env().clock.unix();
    let peer = |seed: u8| (PeerId::mint(now, &mut Rng::from_seed([seed; 32])), SigningKey::from_seed([seed; 32]));
    let ((friend, friend_key), (away, away_key)) = (peer(9), peer(10));
    let closed = own_address();
    let endpoint = |addr: std::net::SocketAddr| -> Vec<Endpoint> { vec![addr.to_string().parse().unwrap()] };
    let rows = [
        PeerRow::trusted(friend, friend_key.public(), Vec::new(), now),
        PeerRow { trusted: false, ..PeerRow::trusted(away, away_key.public(), endpoint(closed), now) },
    ];
    let word = voucher(friend, 9, (away, away_key.public()), now);
    let write = agent.node.store().write(move |tx| {
        rows.iter().try_for_each(|row| tx.put_peer(row))?;
        tx.put_verified(&word).map(drop)
    });
    write.await.map_err(|e: StoreError| e).unwrap();
    let clock = Arc::new(Stoppable::default());
    let agent = agent.restarted_with(clock.clone()).await;
    let status = || agent.node.cluster().health.peer_health(away).status;
    until(|| status() == PeerStatus::Unreachable).await;
    // With the clock stopped no retry becomes due, so only the new endpoint can cause a connection.
    clock.stop();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let body = PeerBody {
        name: "osaka".into(),
        public_key: away_key.public(),
        x25519_key: away_key.x25519_public(),
        endpoints: endpoint(listener.local_addr().unwrap()),
        data_ports: DataPorts::default(),
        api_access: ApiAccess::Public,
        version: "v1.0.0".into(),
        license_id: LicenseId::mint(now, &mut Rng::from_seed([2; 32])),
        created_at: now,
    };
    let body = serde_json::to_value(body).unwrap();
    let record = Record::sign(&away_key, away, kind::PEER, &away.to_string(), 1, body).unwrap();
    push(&agent.node, &agent.caller, (friend, &friend_key), record).await;
    let called = tokio::time::timeout(DEADLINE, listener.accept()).await;
    called.expect("the agent connects to the new endpoint").unwrap();
}
