//! Tests for services that exceed a limit of the host or the license: which are rejected, and how the others are
//! reported.

use super::{
    agent::{Agent, LiveAgent, license, terms},
    objects::{add_peer_to_store, service},
};
use arctic_cluster::license::Terms;
use arctic_core::model::{PeerId, Rng, ServiceBody, ServiceId};
use arctic_host::{env::SystemClock, kernel::MarkMask};
use arctic_node::{Config, Node};
use arctic_store::StoreError;
use serde_json::json;
use std::sync::Arc;

/// Sets an fwmark mask that allows 125 services.
fn narrow_mask(config: &mut Config) {
    config.fwmark_mask = MarkMask::new(0xff00_0000).unwrap();
}

/// Writes `count` services directly to the store, bypassing the API's limit. A host can have that many if they were
/// created by an earlier release or with a wider `FWMARK_MASK`.
async fn store_services(node: &Node, target: PeerId, count: usize) {
    let (author, now) = (node.identity().unwrap(), node.env().clock.unix());
    let stored = node.store().write(move |tx| -> Result<(), StoreError> {
        let mut rng = Rng::from_seed([3; 32]);
        for n in 0..count {
            let body = ServiceBody::plain(&format!("s{n}"), author.peer_id, target, now);
            tx.put_service(&author, ServiceId::mint(now, &mut rng), &body)?;
        }
        Ok(())
    });
    stored.await.unwrap();
}

#[tokio::test]
async fn rejects_a_service_if_no_fwmark_is_free() {
    let mut agent = Agent::with(narrow_mask).await;
    agent.caller.bootstrap(license(Terms { max_services: 1000, ..terms(1) })).await;
    let target = add_peer_to_store(&agent, 9, true).await;
    store_services(&agent.node, target, 124).await;
    service(&agent, json!({ "target_peer_id": target })).await.expect(201);
    let refused = service(&agent, json!({ "target_peer_id": target })).await;
    assert_eq!(refused.refusal(), (422, "SERVICE_LIMIT_EXCEEDED"));
    assert!(refused.error().contains("125") && refused.error().contains("FWMARK_MASK"), "{}", refused.error());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_service_without_a_mark_is_inactive() {
    let a = LiveAgent::with(Arc::new(SystemClock::new()), 1, 1, narrow_mask).await;
    let b = LiveAgent::bootstrapped(2, 1).await;
    a.caller.post("/v1/peers", json!({"endpoints": [b.caller.addr.to_string()]})).await.expect(201);
    store_services(&a.node, b.id(), 126).await;
    super::peer_requests::until(|| a.node.reconcile_status().conditions.len() == 126).await;
    let listed = a.caller.get("/v1/services").await.expect(200);
    let inactive: Vec<_> = listed["services"].as_array().unwrap().iter().filter(|s| s["state"] == "inactive").collect();
    assert_eq!(inactive.len(), 1);
    assert_eq!(inactive[0]["conditions"][0]["reason"], "MARKS_EXHAUSTED");
}

#[tokio::test]
async fn the_effective_transport_metric_matches_the_api() {
    let agent = Agent::bootstrapped().await;
    let target = add_peer_to_store(&agent, 9, true).await;
    let made = service(&agent, json!({ "target_peer_id": target, "transport_type": "auto" })).await.expect(201);
    assert_eq!(made["effective_transport"], "tcp", "the license does not include kcp");
    let page = agent.caller.get("/metrics").await.text;
    let line = page.lines().find(|line| line.starts_with("arctic_service_effective_transport{")).unwrap();
    assert!(line.ends_with("transport=\"tcp\"} 1"), "{line}");
}
