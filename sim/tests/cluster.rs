//! Tests of production nodes in the simulator: joining, gossip, partitions and crashes.

use serde_json::{Value, json};
use sim::{AgentResponse, Cluster, Operator, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..11;
/// The time limit for a change to reach all peers. It allows generously for a gossip push and one heartbeat round.
const CONVERGENCE: Duration = Duration::from_secs(60);

fn three_joined(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, 3));
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        for host in ["n1", "n2", "n3"] {
            op.bootstrap(host, &license).await;
        }
        for host in ["n2", "n3"] {
            let endpoint = format!("{host}:8080");
            let peer = op.post("n1", "/v1/peers", json!({"endpoints": [endpoint], "name": host})).await.expect(201);
            assert_eq!(peer["is_local"], false);
        }
        for host in ["n1", "n2", "n3"] {
            op.eventually(host, "/v1/peers", CONVERGENCE, everyone_is_healthy).await;
        }
    });
    cluster
}

fn everyone_is_healthy(response: &AgentResponse) -> bool {
    let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
    peers.len() == 3 && peers.iter().all(|p| p["status"] == "healthy")
}

async fn peer_id(op: &Operator, host: &str) -> String {
    op.get(host, "/v1/cluster/identity").await.expect(200)["peer_id"].as_str().expect("an id").to_owned()
}

async fn create_service(op: &Operator, host: &str, target: &str, dest: &str) -> String {
    let target = peer_id(op, target).await;
    let service = op.post(host, "/v1/services", json!({"target_peer_id": target})).await.expect(201);
    let id = service["id"].as_str().expect("an id").to_owned();
    let routes = json!({"routes": [{"dest_cidr": dest}]});
    op.post(host, &format!("/v1/services/{id}/routes"), routes).await.expect(201);
    id
}

fn peer_count(response: &Value) -> usize {
    response["peers"].as_array().map_or(0, Vec::len)
}

fn service_count(response: &Value) -> usize {
    response["services"].as_array().map_or(0, Vec::len)
}

// accepts: 000-29
#[test]
fn a_service_reaches_every_peer_and_only_its_source_captures() {
    twin_run("a_service_reaches_every_peer_and_only_its_source_captures", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            let id = create_service(&op, "n1", "n2", "10.9.0.0/16").await;
            for host in ["n2", "n3"] {
                let path = format!("/v1/services/{id}");
                op.eventually(host, &path, CONVERGENCE, |a| a.status == 200 && a.body["routes"][0]["id"] == 1).await;
            }
        });
        let captures = ["n1", "n2", "n3"].map(|host| cluster.captures(host, "10.9.1.1"));
        assert_eq!(captures, [true, false, false], "only the source peer captures");
    });
}

// accepts: 002-15
#[test]
fn a_service_created_for_another_peer_is_readable_on_the_same_agent() {
    twin_run("a_service_created_for_another_peer_is_readable_on_the_same_agent", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            let [source, target] = [peer_id(&op, "n2").await, peer_id(&op, "n3").await];
            let request = json!({"source_peer_id": source, "target_peer_id": target});
            let service = op.post("n1", "/v1/services", request).await.expect(201);
            assert_eq!(service["source_peer_id"], source.as_str());
            let path = format!("/v1/services/{}/routes", service["id"].as_str().expect("an id"));
            op.post("n1", &path, json!({"routes": [{"dest_cidr": "10.7.0.0/16"}]})).await.expect(201);
            let routes = op.get("n1", &path).await.expect(200);
            assert_eq!(routes["routes"][0]["dest_cidr"], "10.7.0.0/16");
            let applied = |a: &AgentResponse| {
                let firewall =
                    a.body["conditions"].as_array().into_iter().flatten().find(|c| c["reconciler"] == "firewall");
                firewall.is_some_and(|c| c["status"] == "applied" && c["observed_version"] == a.body["version"])
            };
            op.eventually("n2", path.trim_end_matches("/routes"), CONVERGENCE, applied).await;
        });
        assert!(cluster.captures("n2", "10.7.1.1") && !cluster.captures("n1", "10.7.1.1"));
    });
}

// accepts: 000-35
#[test]
fn peers_added_on_one_agent_all_trust_each_other() {
    twin_run("peers_added_on_one_agent_all_trust_each_other", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            let ids = [op.get("n1", "/v1/cluster/status").await, op.get("n3", "/v1/cluster/status").await];
            let [one, other] = ids.map(|a| a.expect(200)["cluster_id"].clone());
            assert_eq!(one, other, "all peers use the smallest cluster id");
            for (host, known_through) in [("n1:8080", "a handshake"), ("n3:8080", "gossip")] {
                let again = op.post("n2", "/v1/peers", json!({ "endpoints": [host] })).await.expect(409);
                assert_eq!(again["error"], "peer already exists in cluster", "{known_through}");
            }
        });
    });
}

#[test]
fn a_partition_heals_and_the_cut_off_peer_catches_up() {
    twin_run("a_partition_heals_and_the_cut_off_peer_catches_up", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.partition(&["n3"], &["n1", "n2"]);
        cluster.act(|op| async move {
            create_service(&op, "n1", "n2", "10.9.0.0/16").await;
            op.eventually("n2", "/v1/services", CONVERGENCE, |a| service_count(&a.body) == 1).await;
            let n3 = peer_id(&op, "n3").await;
            let path = format!("/v1/peers/{n3}");
            op.eventually("n1", &path, CONVERGENCE, |a| a.body["status"] == "unhealthy").await;
            assert_eq!(service_count(&op.get("n3", "/v1/services").await.expect(200)), 0);
        });
        cluster.heal(&["n3"], &["n1", "n2"]);
        cluster.act(|op| async move {
            op.eventually("n3", "/v1/services", CONVERGENCE, |a| service_count(&a.body) == 1).await;
        });
    });
}

#[test]
fn a_crashed_agent_keeps_acknowledged_writes_and_catches_up() {
    twin_run("a_crashed_agent_keeps_acknowledged_writes_and_catches_up", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            create_service(&op, "n2", "n3", "10.8.0.0/16").await;
        });
        cluster.crash("n2");
        cluster.act(|op| async move {
            create_service(&op, "n1", "n3", "10.9.0.0/16").await;
        });
        cluster.restart("n2");
        cluster.act(|op| async move {
            for host in ["n1", "n2", "n3"] {
                op.eventually(host, "/v1/services", CONVERGENCE, |a| service_count(&a.body) == 2).await;
            }
        });
        assert!(cluster.captures("n2", "10.8.1.1"), "its rules are rebuilt after the restart");
    });
}

#[test]
fn a_peer_of_another_customer_is_rejected_and_nothing_changes() {
    twin_run("a_peer_of_another_customer_is_rejected_and_nothing_changes", SEEDS, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, 2));
        let (ours, theirs) = (cluster.license(1, 10), cluster.license(2, 10));
        cluster.act(|op| async move {
            op.bootstrap("n1", &ours).await;
            op.bootstrap("n2", &theirs).await;
            let refused = op.post("n1", "/v1/peers", json!({"endpoints": ["n2:8080"]})).await.expect(422);
            assert_eq!(refused["code"], "LICENSE_MISMATCH");
            assert_eq!(refused["error"], "handshake failed: license mismatch");
            for host in ["n1", "n2"] {
                let peers = op.get(host, "/v1/peers").await.expect(200);
                assert_eq!(peers["peers"].as_array().map(Vec::len), Some(1));
            }
        });
    });
}

/// Returns a cluster in which n2 and n3 list each other as unreachable. A partition separates the two, and n1, which
/// added both, is cut off before it can relay between them.
fn cluster_with_an_unreachable_pair(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, 3));
    let license = cluster.license(1, 10);
    cluster.partition(&["n2"], &["n3"]);
    cluster.act(|op| async move {
        for host in ["n1", "n2", "n3"] {
            op.bootstrap(host, &license).await;
        }
        for host in ["n2", "n3"] {
            op.post("n1", "/v1/peers", json!({"endpoints": [format!("{host}:8080")]})).await.expect(201);
        }
        for host in ["n2", "n3"] {
            op.eventually(host, "/v1/peers", CONVERGENCE, |a| peer_count(&a.body) == 3).await;
        }
    });
    cluster.partition(&["n1"], &["n2", "n3"]);
    cluster.act(|op| async move {
        for host in ["n2", "n3"] {
            op.eventually(host, "/v1/peers?status=unreachable", CONVERGENCE, |a| peer_count(&a.body) == 1).await;
        }
    });
    cluster
}

// accepts: 001-38, 001-59
#[test]
fn a_restart_retries_failed_handshakes() {
    twin_run("a_restart_retries_failed_handshakes", SEEDS, |seed| {
        let mut cluster = cluster_with_an_unreachable_pair(seed);
        cluster.act(|op| async move {
            for _ in 0..CONVERGENCE.as_secs() {
                tokio::time::sleep(Duration::from_secs(1)).await;
                for host in ["n2", "n3"] {
                    let peers = op.get(host, "/v1/peers?status=unreachable").await.expect(200);
                    assert_eq!(peer_count(&peers), 1, "nothing has changed");
                }
            }
        });
        cluster.heal(&["n2"], &["n3"]);
        cluster.heal(&["n1"], &["n2", "n3"]);
        for host in ["n2", "n3"] {
            cluster.crash(host);
            cluster.restart(host);
        }
        cluster.act(|op| async move {
            for host in ["n1", "n2", "n3"] {
                op.eventually(host, "/v1/peers", CONVERGENCE, everyone_is_healthy).await;
            }
        });
    });
}

#[test]
fn unreachable_members_connect_automatically_once_a_path_exists() {
    twin_run("unreachable_members_connect_automatically_once_a_path_exists", SEEDS, |seed| {
        let mut cluster = cluster_with_an_unreachable_pair(seed);
        cluster.heal(&["n2"], &["n3"]);
        cluster.heal(&["n1"], &["n2", "n3"]);
        cluster.act(|op| async move {
            for host in ["n2", "n3"] {
                op.eventually(host, "/v1/peers", CONVERGENCE, everyone_is_healthy).await;
            }
        });
    });
}

// accepts: 000-51, 000-52, 000-54
#[test]
fn a_deleted_peer_is_gone_everywhere_until_an_operator_readmits_it() {
    twin_run("a_deleted_peer_is_gone_everywhere_until_an_operator_readmits_it", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            let lost = create_service(&op, "n3", "n1", "10.7.0.0/16").await;
            let targeting = create_service(&op, "n2", "n3", "10.8.0.0/16").await;
            let kept = create_service(&op, "n2", "n1", "10.9.0.0/16").await;
            for host in ["n1", "n2", "n3"] {
                op.eventually(host, "/v1/services", CONVERGENCE, |a| service_count(&a.body) == 3).await;
            }
            let third = format!("/v1/peers/{}", peer_id(&op, "n3").await);
            let deleted = op.delete("n1", &third).await;
            assert_eq!((deleted.status, deleted.body), (204, Value::Null));
            for host in ["n1", "n2"] {
                op.eventually(host, "/v1/peers", CONVERGENCE, |a| peer_count(&a.body) == 2).await;
                op.eventually(host, "/v1/services", CONVERGENCE, |a| service_count(&a.body) == 1).await;
                for id in [&lost, &targeting] {
                    op.get(host, &format!("/v1/services/{id}")).await.expect(404);
                }
                op.get(host, &format!("/v1/services/{kept}")).await.expect(200);
                op.delete(host, &third).await.expect(404);
            }
            op.eventually("n3", "/v1/peers", CONVERGENCE, |a| peer_count(&a.body) == 1).await;
            tokio::time::sleep(CONVERGENCE).await;
            let peers = op.get("n2", "/v1/peers").await.expect(200);
            assert_eq!(peer_count(&peers), 2, "a removed peer does not return by itself");

            for _ in 0..2 {
                op.post("n1", "/v1/peers", json!({"endpoints": ["n3:8080"]})).await.expect(201);
                for host in ["n1", "n2", "n3"] {
                    op.eventually(host, "/v1/peers", CONVERGENCE, everyone_is_healthy).await;
                }
                op.delete("n2", &third).await;
                for host in ["n1", "n2"] {
                    op.eventually(host, "/v1/peers", CONVERGENCE, |a| peer_count(&a.body) == 2).await;
                }
            }
        });
    });
}
