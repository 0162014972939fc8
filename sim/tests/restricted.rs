//! Tests that root on a restricted member cannot change anything of the other members (sites.md §3).

use arctic_core::{
    model::{ClientId, ScopeSet, Secret},
    wire::request::OnBehalf,
};
use serde_json::{Value, json};
use sim::{
    AgentResponse, Cluster, Operator, Options,
    stolen::{Root, identity, parsed},
    twin_run,
};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..3;
const ADMINISTRATORS: [&str; 2] = ["n1", "n2"];
const BRANCH: &str = "n3";
const STRANGER: &str = "n4";
const SOON: Duration = Duration::from_secs(60);

/// Returns what an administrator sees of the cluster, without the restricted member's own objects.
async fn state(op: &Operator, host: &str) -> Value {
    let list = async |path: &str, name: &str, keys: &[&str]| {
        let items = op.get(host, path).await.expect(200)[name].as_array().unwrap().clone();
        let of_others = items.iter().filter(|item| item["source_peer_name"] != BRANCH && item["peer_name"] != BRANCH);
        of_others.map(|item| keys.iter().map(|key| item[key].clone()).collect()).collect::<Vec<Value>>()
    };
    json!({
        "cluster": identity(op, host).await["cluster_id"],
        "peers": list("/v1/peers", "peers", &["id", "name", "public_key", "status", "endpoints"]).await,
        "services": list("/v1/services", "services", &["id", "version", "target_peer_id", "fallback_peer_ids"]).await,
        "credentials": list("/v1/credentials", "credentials", &["client_id", "scopes"]).await,
        "sites": list("/v1/sites", "sites", &["peer_id", "advertise", "accept_routes", "policy"]).await,
        "admission": op.get(host, "/v1/admission").await.expect(200)["mode"],
        "lock": op.get(host, "/v1/cluster/lock").await.expect(200),
    })
}

/// The invariant: after each attempt, every administrator sees what it saw before the first.
async fn assert_unchanged(op: &Operator, before: &[Value], attempt: &str) {
    // No event signals that nothing happened, so virtual time passes in which gossip would spread a change.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for (host, before) in ADMINISTRATORS.into_iter().zip(before) {
        assert_eq!(state(op, host).await, *before, "{host} changed after {attempt}");
    }
}

async fn form(op: &Operator, license: &Value) {
    op.bootstrap("n1", license).await;
    for (host, path) in [("n2", "/v1/invitations"), (BRANCH, "/v1/invitations/restricted")] {
        let invited = op.post("n1", path, json!({})).await.expect(201);
        op.join(host, invited["invitation"].as_str().unwrap()).await.expect(201);
    }
    for (n, host) in (1..).zip(["n1", "n2", BRANCH]) {
        op.put(host, "/v1/site", json!({"advertise": [format!("10.{n}.0.0/16")], "accept_routes": true}))
            .await
            .expect(200);
    }
    let count = |response: &AgentResponse, name: &str| response.body[name].as_array().map_or(0, Vec::len);
    for host in ["n1", "n2", BRANCH] {
        op.eventually(host, "/v1/services", SOON, |response| count(response, "services") == 6).await;
    }
    // The peers' status and endpoints must have settled before the test records them.
    tokio::time::sleep(SOON / 2).await;
    op.bootstrap(STRANGER, license).await;
}

#[test]
fn a_restricted_member_changes_nothing_of_others_through_the_api_or_with_records_that_it_signs() {
    twin_run(
        "a_restricted_member_changes_nothing_of_others_through_the_api_or_with_records_that_it_signs",
        SEEDS,
        |seed| {
            let mut cluster = Cluster::new(&Options::new(seed, 4));
            let (license, data_dir) = (cluster.license(1, 10), cluster.host(BRANCH).data_dir().to_owned());
            cluster.act(move |op| async move {
                form(&op, &license).await;
                let before = [state(&op, "n1").await, state(&op, "n2").await];
                let (victim, mut stranger) = (identity(&op, "n2").await, identity(&op, STRANGER).await);
                stranger["customer_id"] = license["customer_id"].clone();
                let (client, service) = (parsed(&before[0]["credentials"][0][0]), parsed(&before[0]["services"][0][0]));
                let mut root = Root::of(&data_dir, seed);
                through_its_own_api(&op, &victim, client).await;
                assert_unchanged(&op, &before, "requests to its own API").await;

                for record in root.forgeries(&victim, &stranger, client, service) {
                    let attempt = format!("{:?}", record.key);
                    let reply = root.push(&op, "n1", record).await;
                    assert_eq!(reply.expect(200)["dropped"], 1, "{attempt}");
                    assert_unchanged(&op, &before, &attempt).await;
                }
                for proxied in [false, true] {
                    let client = OnBehalf { client_id: client, scopes: ScopeSet::admin(), proxied };
                    let body = json!({"target_peer_id": victim["peer_id"]});
                    root.post(&op, "n1", "/v1/services", body, Some(&client)).await.expect(403);
                }
                root.post(&op, "n1", "/v1/gossip/lock", json!({"withdraw": "00".repeat(32)}), None).await.expect(403);

                // It passes the license on, and claims the network of another site.
                let calls = op.post(STRANGER, "/v1/peers", json!({"endpoints": ["n1:8080"]})).await;
                assert!(calls.body["error"].to_string().contains("waiting for approval"), "{calls:?}");
                op.post(BRANCH, "/v1/peers", json!({"endpoints": [format!("{STRANGER}:8080")]})).await;
                let offers = json!({"advertise": ["10.3.0.0/16", "10.2.0.0/16", "10.2.5.0/24", "8.8.8.0/24"]});
                op.put(BRANCH, "/v1/site", offers).await.expect(200);
                // This leaves time for handshakes and automatic services, if the others wrongly accepted either.
                tokio::time::sleep(SOON).await;
                assert_unchanged(&op, &before, "a further host and further offers").await;
                op.put("n1", "/v1/admission", json!({"mode": "license"})).await.expect(409);
            });
            assert!(cluster.captures("n1", "10.3.0.1") && !cluster.captures("n1", "8.8.8.8"));
        },
    );
}

async fn through_its_own_api(op: &Operator, victim: &Value, client: ClientId) {
    let id = victim["peer_id"].as_str().unwrap();
    for path in [format!("/v1/peers/{id}"), format!("/v1/credentials/{client}"), "/v1/cluster/lock?force=true".into()] {
        op.delete(BRANCH, &path).await.expect(403);
    }
    for path in ["invitations", "invitations/restricted", "cluster/init", "cluster/lock", "cluster/credentials/rotate"]
    {
        op.post(BRANCH, &format!("/v1/{path}"), json!({})).await.expect(403);
    }
    op.put(BRANCH, "/v1/admission", json!({"mode": "license"})).await.expect(403);
    let own = identity(op, BRANCH).await["peer_id"].clone();
    op.post(BRANCH, "/v1/services", json!({"source_peer_id": id, "target_peer_id": own})).await.expect(403);
    op.with_headers(vec![("x-arctic-target-peer", id.to_owned())]).get(BRANCH, "/v1/peers").await.expect(403);
    op.post(BRANCH, "/v1/services", json!({"target_peer_id": id})).await.expect(201);

    // Its credentials and its tokens work only on its own host, even a token for an administrator's credential.
    let made = op.post(BRANCH, "/v1/credentials", json!({"scopes": ["admin"]})).await.expect(201);
    let secret = Secret::from_input(made["client_secret"].as_str().unwrap());
    // The credential must have reached n1, so that n1 refuses it for its issuer and not because it is unknown.
    tokio::time::sleep(SOON / 4).await;
    for (host, works) in [(BRANCH, true), ("n1", false)] {
        assert_eq!(op.token_of(host, made["client_id"].as_str().unwrap(), secret.reveal()).await.is_some(), works);
    }
    op.get_with("n1", "/v1/peers", &op.token(BRANCH, "n1").await.unwrap()).await.expect(401);
}

#[test]
fn an_invitation_for_a_restricted_member_does_not_admit_an_administrator() {
    twin_run("an_invitation_for_a_restricted_member_does_not_admit_an_administrator", 1..2, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, 2));
        let license = cluster.license(1, 10);
        cluster.act(|op| async move {
            op.bootstrap("n1", &license).await;
            let invited = op.post("n1", "/v1/invitations/restricted", json!({})).await.expect(201);
            let mut invitation: arctic_core::model::Invitation = parsed(&invited["invitation"]);
            invitation.is_restricted = false;
            let joined = op.join("n2", &invitation.reveal()).await;
            assert!(joined.body["error"].to_string().contains("waiting for approval"), "{joined:?}");
        });
    });
}

#[test]
fn a_stolen_member_changes_no_traffic_of_others() {
    twin_run("a_stolen_member_changes_no_traffic_of_others", SEEDS, sim::chaos::containment::check);
}
