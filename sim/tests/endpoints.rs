//! Tests of endpoint lists (cluster.md §6): failover, return to the first endpoint, and endpoints at which the wrong
//! peer responds.

use serde_json::{Value, json};
use sim::{AgentResponse, Cluster, Operator, Options, twin_run};
use std::time::Duration;

/// The random seeds of the endpoint failover tests. There are only two, because each simulates ten minutes.
const SEEDS: std::ops::Range<u64> = 31..33;
const CONVERGENCE: Duration = Duration::from_secs(60);
/// The time limit for an agent to return to a peer's first endpoint after a failover. The agent retries that endpoint
/// with the first heartbeat after five minutes, and heartbeats are at most 12 s apart.
const RETURN: Duration = Duration::from_secs(315);

async fn id(op: &Operator, host: &str) -> String {
    op.get(host, "/v1/cluster/identity").await.expect(200)["peer_id"].as_str().expect("an id").to_owned()
}

/// Joins three agents into a cluster, in which the agent n2 has the given endpoints in the given order.
fn three_with(cluster: &mut Cluster, endpoints: &'static [&'static str]) {
    let license = cluster.license(1, 10);
    cluster.act(move |op| async move {
        for host in ["n1", "n3"] {
            op.bootstrap(host, &license).await;
        }
        op.bootstrap_at("n2", &license, endpoints).await;
        op.post("n1", "/v1/peers", json!({ "endpoints": endpoints })).await.expect(201);
        op.post("n1", "/v1/peers", json!({ "endpoints": ["n3:8080"] })).await.expect(201);
        for host in ["n1", "n2", "n3"] {
            op.eventually(host, "/v1/peers", CONVERGENCE, |a| healthy_peers(a) == 3).await;
        }
    });
}

fn healthy_peers(response: &AgentResponse) -> usize {
    let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
    peers.iter().filter(|p| p["status"] == "healthy").count()
}

/// Returns the endpoint at which `peer` last responded, according to `cluster status`.
fn last_endpoint(response: &AgentResponse, peer: &str) -> Value {
    let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
    peers.into_iter().find(|p| p["id"] == peer).map_or(Value::Null, |p| p["endpoint"].clone())
}

#[test]
fn fails_over_from_a_dead_first_endpoint_and_later_returns_to_it() {
    twin_run("fails_over_from_a_dead_first_endpoint_and_later_returns_to_it", SEEDS, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, 3));
        cluster.gateway("g2", "n2");
        three_with(&mut cluster, &["g2:8080", "n2:8080"]);
        cluster.act(|op| async move {
            let n2 = id(&op, "n2").await;
            for host in ["n1", "n3"] {
                let listed = op.get(host, &format!("/v1/peers/{n2}")).await.expect(200);
                assert_eq!(listed["endpoints"], json!(["g2:8080", "n2:8080"]), "all members know the whole list");
                let used = |a: &AgentResponse| last_endpoint(a, &n2) == "g2:8080";
                op.eventually(host, "/v1/cluster/status", CONVERGENCE, used).await;
            }
        });
        cluster.partition(&["g2"], &["n1", "n3"]);
        cluster.act(|op| async move {
            let n2 = id(&op, "n2").await;
            for host in ["n1", "n3"] {
                let used = |a: &AgentResponse| last_endpoint(a, &n2) == "n2:8080";
                op.eventually(host, "/v1/cluster/status", CONVERGENCE, used).await;
            }
        });
        cluster.heal(&["g2"], &["n1", "n3"]);
        cluster.act(|op| async move {
            let n2 = id(&op, "n2").await;
            let start = turmoil::elapsed();
            for host in ["n1", "n3"] {
                let used = |a: &AgentResponse| {
                    let peers = a.body["peers"].as_array().cloned().unwrap_or_default();
                    assert!(peers.iter().all(|p| p["status"] == "healthy"), "every peer stays healthy: {}", a.body);
                    last_endpoint(a, &n2) == "g2:8080"
                };
                op.eventually(host, "/v1/cluster/status", RETURN, used).await;
            }
            sim::record(format_args!("returned within {:?}", turmoil::elapsed() - start));
        });
    });
}

#[test]
fn skips_an_endpoint_at_which_another_peer_responds() {
    twin_run("skips_an_endpoint_at_which_another_peer_responds", SEEDS, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, 3));
        cluster.gateway("g2", "n2");
        three_with(&mut cluster, &["g2:8080", "n2:8080"]);
        // The gateway's address now leads to a different member.
        cluster.redirect("g2", "n3");
        cluster.act(|op| async move {
            let [n1, n2] = [id(&op, "n1").await, id(&op, "n2").await];
            let used = |a: &AgentResponse| last_endpoint(a, &n2) == "n2:8080";
            op.eventually("n1", "/v1/cluster/status", CONVERGENCE, used).await;
            let made = op.post("n1", "/v1/services", json!({"source_peer_id": n2, "target_peer_id": n1})).await;
            assert_eq!(made.expect(201)["source_peer_id"], n2.as_str(), "a write reaches its owner");
            op.eventually("n1", "/v1/peers", CONVERGENCE, |a| healthy_peers(a) == 3).await;
            op.eventually("n1", "/v1/cluster/status", CONVERGENCE, used).await;
        });
    });
}
