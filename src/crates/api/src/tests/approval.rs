//! Tests for who may join the cluster: the admission mode, waiting hosts and the secrecy of the license.

use super::{
    agent::{Agent, Caller, LiveAgent, Reply, token_form},
    peer_requests::until,
};
use arctic_core::{
    model::{Invitation, SigningKey},
    wire::handshake::conflict_transcript,
};
use hyper::Method;
use serde_json::{Value, json};

async fn add(from: &LiveAgent, to: &LiveAgent) -> Reply {
    from.caller.post("/v1/peers", json!({"endpoints": [to.caller.addr.to_string()]})).await
}

async fn set_mode(agent: &LiveAgent, mode: &str) -> Value {
    agent.caller.put("/v1/admission", json!({ "mode": mode })).await.expect(200)
}

async fn waiting(agent: &LiveAgent) -> Vec<Value> {
    agent.caller.get("/v1/admission/hosts").await.expect(200)["hosts"].as_array().unwrap().clone()
}

async fn decide(member: &LiveAgent, host: &LiveAgent, verb: &str) -> Reply {
    member.caller.post_text(&format!("/v1/admission/hosts/{}/{verb}", host.id()), "").await
}

/// Returns the join entries of the audit log as `verb name`, oldest first.
fn joins(agent: &LiveAgent) -> Vec<String> {
    let entries = agent.node.audit().history().after(0);
    let joins = entries.iter().map(|kept| &kept.entry).filter(|entry| entry.verb.starts_with("join"));
    joins.map(|entry| format!("{} {}", entry.verb, entry.object_name.as_deref().unwrap())).collect()
}

fn trusts(agent: &LiveAgent, other: &LiveAgent) -> bool {
    agent.node.store().read(|v| v.peer(other.id())).unwrap().is_some_and(|row| row.trusted)
}

async fn with_scopes(admin: &Caller, scopes: &[&str]) -> Caller {
    let made = admin.post("/v1/credentials", json!({ "scopes": scopes })).await.expect(201);
    let form = token_form(made["client_id"].as_str().unwrap(), made["client_secret"].as_str().unwrap());
    Caller { token: Some(admin.token_for(&form).await), ..admin.clone() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_admin_scope_can_read_the_license_signature_even_via_a_proxy() {
    let (a, b) = (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await);
    let other = with_scopes(&a.caller, &["peers.write", "services.write", "credentials.read"]).await;
    add(&a, &b).await.expect(201);
    until(|| b.node.store().read(|v| v.credentials()).unwrap().len() == 3).await;
    for target in [&a, &b] {
        let mut document = target.node.entitlement().unwrap().document.as_value().clone();
        let read = async |caller: &Caller| {
            let (bearer, target) = (format!("Bearer {}", caller.token.as_deref().unwrap()), target.id().to_string());
            let headers = [("authorization", bearer.as_str()), ("x-arctic-target-peer", target.as_str())];
            caller.send(Method::GET, "/v1/license", &headers, "").await.expect(200)["license"].take()
        };
        assert_eq!(read(&a.caller).await, document);
        document.as_object_mut().unwrap().remove("signature").unwrap();
        assert_eq!(read(&other).await, document);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_peer_is_deleted_a_host_with_only_the_license_needs_approval() {
    let (a, b) = (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await);
    assert_eq!(a.caller.get("/v1/admission").await.expect(200)["mode"], "license");
    add(&b, &a).await.expect(201);
    a.caller.delete(&format!("/v1/peers/{}", b.id())).await.expect(204);

    let back = LiveAgent::bootstrapped(3, 1).await;
    let refused = add(&back, &a).await;
    assert_eq!(refused.refusal(), (422, "HANDSHAKE_FAILED"));
    assert!(refused.error().contains("waiting for approval"), "{}", refused.text);
    assert!(refused.body["hint"].as_str().unwrap().contains("peers approve"));
    assert!(!trusts(&a, &back) && !trusts(&back, &a));
    let state = a.caller.get("/v1/admission").await.expect(200);
    assert_eq!((&state["mode"], &state["waiting"]), (&json!("approval"), &json!(1)));
    assert!(state["reason"].as_str().unwrap().contains("host-2 was deleted"), "{state}");
    let status = a.caller.get("/v1/cluster/status").await.expect(200);
    assert!(status["warnings"].to_string().contains("1 host is waiting"), "{status}");
    let hosts = waiting(&a).await;
    assert_eq!((&hosts[0]["name"], &hosts[0]["status"]), (&json!("host-3"), &json!("waiting")));
    assert_eq!(hosts[0]["public_key"], json!(back.node.identity().unwrap().key.public()));

    decide(&a, &back, "approve?dry_run=true").await.expect(200);
    assert_eq!(waiting(&a).await[0]["status"], "waiting");
    assert_eq!(decide(&a, &back, "reject").await.expect(200)["status"], "rejected");
    assert!(add(&back, &a).await.error().contains("rejected"));
    assert_eq!(a.caller.get("/v1/admission").await.expect(200)["waiting"], 0);

    assert_eq!(decide(&a, &back, "approve").await.expect(200)["status"], "joined");
    assert!(trusts(&a, &back) && trusts(&back, &a) && waiting(&a).await.is_empty());
    assert_eq!(decide(&a, &back, "approve").await.refusal(), (404, "NOT_FOUND"));
    assert_eq!(joins(&a), ["joinByLicense host-2", "joinByApproval host-3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_that_require_approval_merge_only_when_both_operators_agree() {
    let (a, b) = (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await);
    set_mode(&a, "approval").await;
    set_mode(&b, "approval").await;
    add(&b, &a).await.expect(422);
    let approved = decide(&a, &b, "approve").await.expect(200);
    assert_eq!(approved["status"], "approved");
    assert!(approved["warnings"][0].as_str().unwrap().contains("Repeat `arctic peers add`"), "{approved}");
    decide(&a, &b, "reject").await.expect(200);
    assert!(add(&b, &a).await.error().contains("rejected"), "a rejection withdraws the approval");
    decide(&a, &b, "approve").await.expect(200);
    add(&b, &a).await.expect(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invitations_vouchers_and_peers_add_need_no_approval() {
    let (a, b) = (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await);
    set_mode(&a, "approval").await;
    add(&a, &b).await.expect(201);
    until(|| b.node.store().read(|v| arctic_cluster::membership::mode_change(v)).unwrap().is_some()).await;

    let invited = LiveAgent::bootstrapped(3, 1).await;
    let made = a.caller.post_text("/v1/invitations", "").await.expect(201);
    let invitation: Invitation = made["invitation"].as_str().unwrap().parse().ok().unwrap();
    let identity = invited.node.identity().unwrap();
    let asking = arctic_cluster::handshake::Asking::new(&invitation, &identity.key, &mut invited.node.fork_rng());
    a.caller.post("/v1/handshake/invitation", json!(asking.ask)).await.expect(200);
    add(&invited, &a).await.expect(201);

    until(|| joins(&b).len() == 2 && trusts(&invited, &b)).await;
    assert_eq!(joins(&a), ["joinByOperator host-2", "joinByInvitation host-3"]);
    assert_eq!(joins(&b), ["joinByLicense host-1", "joinByVoucher host-3"]);
    assert!(waiting(&b).await.is_empty());
}

#[tokio::test]
async fn validates_the_mode_and_names_peers_that_run_an_older_release() {
    let agent = Agent::bootstrapped().await;
    let put = async |path: &str, body| agent.caller.put(path, body).await;
    assert_eq!(put("/v1/admission", json!({"mode": "open"})).await.refusal(), (400, "INVALID_REQUEST"));
    assert_eq!(put("/v1/admission", json!({})).await.refusal(), (400, "MISSING_FIELD"));
    assert_eq!(put("/v1/admission?dry_run=true", json!({"mode": "approval"})).await.expect(200)["mode"], "approval");
    assert_eq!(agent.caller.get("/v1/admission").await.expect(200)["mode"], "license");
    assert_eq!(put("/v1/admission", json!({"mode": "approval"})).await.expect(200)["warnings"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_identity_conflict_counts_only_if_the_peer_signed_it_for_this_request() {
    let (a, b) = (LiveAgent::bootstrapped(1, 1).await, LiveAgent::bootstrapped(2, 1).await);
    add(&a, &b).await.expect(201);
    let counts = |details: Value| {
        let answer = json!({"error": "conflict", "code": "IDENTITY_CONFLICT", "details": details});
        a.node.cluster().gossip.is_signed_conflict(b.id(), b"heartbeat", answer.to_string().as_bytes())
    };
    let signed =
        |key: &SigningKey, request: &[u8]| json!({"signature": conflict_transcript(a.id(), request).sign(key)});
    let key = b.node.identity().unwrap().key.clone();
    assert!(counts(signed(&key, b"heartbeat")));
    assert!(!counts(json!({})));
    assert!(!counts(signed(&key, b"an earlier heartbeat")));
    assert!(!counts(signed(&SigningKey::from_seed([9; 32]), b"heartbeat")));
}
