//! Tests of a host that has lost its database while the peer with the newest copy of its records is down.

use serde_json::{Value, json};
use sim::{AgentResponse, Cluster, Operator, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 11..12;
const CONVERGENCE: Duration = Duration::from_secs(60);
const SITE: &str = "/v1/site";

/// Returns the API path of the service `web`, followed by `rest`, once `host` has that service.
async fn web(op: &Operator, host: &str, rest: &str) -> String {
    let id = |r: &AgentResponse| {
        let service = r.body["services"].as_array()?.iter().find(|service| service["name"] == "web")?;
        service["id"].as_str().map(str::to_owned)
    };
    op.eventually(host, "/v1/services", CONVERGENCE, |r| id(r).is_some()).await;
    format!("/v1/services/{}{rest}", id(&op.get(host, "/v1/services").await).unwrap())
}

async fn add_route(op: &Operator, host: &str, dest: &str) -> AgentResponse {
    op.post(host, &web(op, host, "/routes").await, json!({"routes": [{"dest_cidr": dest}]})).await
}

async fn wait_for_routes(op: &Operator, host: &str, count: usize) {
    op.eventually(host, &web(op, host, "/routes").await, CONVERGENCE, |r| {
        r.body["routes"].as_array().is_some_and(|all| all.len() == count)
    })
    .await;
}

fn offer(network: &str) -> Value {
    json!({"advertise": [network]})
}

/// Returns a cluster in which `n1` has recovered its service from `n2`, with one route. Only `n3`, which is down, has
/// the second route.
fn with_an_old_copy(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, 3));
    let license = cluster.license(1, 10);
    let same_license = license.clone();
    cluster.act(|op| async move {
        for host in ["n1", "n2", "n3"] {
            op.bootstrap(host, &license).await;
        }
        let fallback = op.post("n1", "/v1/peers", json!({"endpoints": ["n3:8080"]})).await.expect(201);
        let target = op.post("n1", "/v1/peers", json!({"endpoints": ["n2:8080"]})).await.expect(201);
        op.put("n1", SITE, offer("10.1.0.0/24")).await.expect(200);
        let service = json!({"name": "web", "target_peer_id": target["id"], "fallback_peer_ids": [fallback["id"]]});
        op.post("n1", "/v1/services", service).await.expect(201);
        add_route(&op, "n1", "10.0.1.0/24").await.expect(201);
        for host in ["n2", "n3"] {
            wait_for_routes(&op, host, 1).await;
            op.eventually(host, "/v1/peers", CONVERGENCE, |r| {
                (0..3).all(|n| r.body["peers"][n]["status"] == "healthy")
            })
            .await;
        }
    });
    cluster.crash("n2");
    cluster.act(|op| async move {
        add_route(&op, "n1", "10.0.2.0/24").await.expect(201);
        wait_for_routes(&op, "n3", 2).await;
    });
    cluster.crash("n3");
    cluster.crash("n1");
    cluster.host("n1").lose_files("arctic.db");
    cluster.host("n1").lose_files("guards.json");
    cluster.restart("n1");
    cluster.restart("n2");
    cluster.act(|op| async move {
        op.bootstrap("n1", &same_license).await;
        wait_for_routes(&op, "n1", 1).await;
    });
    cluster
}

#[test]
fn an_old_copy_cannot_be_edited_until_the_peer_with_the_newest_one_returns() {
    twin_run("an_old_copy_cannot_be_edited_until_the_peer_with_the_newest_one_returns", SEEDS, |seed| {
        let mut cluster = with_an_old_copy(seed);
        cluster.crash("n1");
        cluster.restart("n1");
        cluster.act(|op| async move {
            wait_for_routes(&op, "n1", 1).await;
            for refused in [
                add_route(&op, "n1", "10.0.3.0/24").await,
                add_route(&op, "n2", "10.0.3.0/24").await,
                op.put("n1", &web(&op, "n1", "/routes/1").await, json!({"priority": 7})).await,
                op.delete("n1", &web(&op, "n1", "/routes/1").await).await,
                op.put("n1", &web(&op, "n1", "").await, json!({"name": "other"})).await,
                op.put("n1", SITE, offer("10.2.0.0/24")).await,
                op.post("n1", "/v1/cluster/pending-confirm", json!({"id": "a", "within_s": 60, "services": ["web"]}))
                    .await,
            ] {
                let error = refused.expect(409)["error"].to_string();
                assert!(error.contains("may have a newer version"), "{error}");
            }
            // A change that overwrites nothing is accepted.
            op.put("n1", &web(&op, "n1", "").await, json!({"name": "web"})).await.expect(200);
            op.put("n1", SITE, offer("10.1.0.0/24")).await.expect(200);
            let target = op.get("n2", "/v1/cluster/identity").await.expect(200)["peer_id"].clone();
            let new = op.post("n1", "/v1/services", json!({"name": "new", "target_peer_id": target})).await.expect(201);
            op.put("n1", &format!("/v1/services/{}", new["id"].as_str().unwrap()), json!({"name": "newer"}))
                .await
                .expect(200);
        });
        cluster.restart("n3");
        cluster.act(|op| async move {
            wait_for_routes(&op, "n1", 2).await;
            add_route(&op, "n1", "10.0.3.0/24").await.expect(201);
            wait_for_routes(&op, "n3", 3).await;
        });
        // A later outage does not bring the wait back.
        cluster.crash("n3");
        cluster.crash("n1");
        cluster.restart("n1");
        cluster.act(|op| async move {
            wait_for_routes(&op, "n1", 3).await;
            op.put("n1", SITE, offer("10.2.0.0/24")).await.expect(200);
        });
    });
}

#[test]
fn a_peer_that_stays_down_delays_edits_for_five_minutes() {
    twin_run("a_peer_that_stays_down_delays_edits_for_five_minutes", SEEDS, |seed| {
        with_an_old_copy(seed).act(|op| async move {
            tokio::time::sleep(Duration::from_secs(280)).await;
            add_route(&op, "n1", "10.0.3.0/24").await.expect(409);
            tokio::time::sleep(Duration::from_secs(20)).await;
            add_route(&op, "n1", "10.0.3.0/24").await.expect(201);
        });
    });
}

#[test]
fn deleting_the_missing_peer_ends_the_wait_and_drops_it_as_a_target() {
    twin_run("deleting_the_missing_peer_ends_the_wait_and_drops_it_as_a_target", SEEDS, |seed| {
        with_an_old_copy(seed).act(|op| async move {
            let fallback = |r: &AgentResponse| r.body["fallback_peer_ids"][0].as_str().map(str::to_owned);
            let missing = fallback(&op.get("n1", &web(&op, "n1", "").await).await).unwrap();
            op.delete("n2", &format!("/v1/peers/{missing}")).await.expect(204);
            op.eventually("n1", &web(&op, "n1", "").await, CONVERGENCE, |r| r.status == 200 && fallback(r).is_none())
                .await;
            add_route(&op, "n1", "10.0.3.0/24").await.expect(201);
        });
    });
}
