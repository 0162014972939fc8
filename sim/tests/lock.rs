//! Tests of the cluster lock (cluster.md §9) with production nodes: contention, a crashed holder, partitions and clock
//! skew.

use serde_json::{Value, json};
use sim::{AgentResponse, Cluster, Operator, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 41..44;
const CONVERGENCE: Duration = Duration::from_secs(60);
const PATH: &str = "/v1/cluster/lock";
/// The time after which the cluster lock has expired on every peer: its lease, plus the time that its last renewal may
/// have been in flight.
const GONE: Duration = Duration::from_secs(60 + 5);

/// Joins three agents whose clocks differ by up to 50 s, which is as much as signed requests allow.
fn three_joined(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, 3));
    cluster.host("n2").skew.set_ms(i64::try_from(seed % 50 * 1000).expect("a small number"));
    cluster.host("n3").skew.set_ms(50_000);
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        for host in ["n1", "n2", "n3"] {
            op.bootstrap(host, &license).await;
        }
        for host in ["n2", "n3"] {
            op.post("n1", "/v1/peers", json!({"endpoints": [format!("{host}:8080")], "name": host})).await.expect(201);
        }
        for host in ["n1", "n2", "n3"] {
            op.eventually(host, "/v1/peers", CONVERGENCE, |a| healthy(a) == 3).await;
        }
    });
    cluster
}

fn healthy(response: &AgentResponse) -> usize {
    let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
    peers.iter().filter(|p| p["status"] == "healthy").count()
}

/// Requests the cluster lock after a delay of `ms` milliseconds.
async fn take_late(op: &Operator, host: &str, ms: u64) -> AgentResponse {
    tokio::time::sleep(Duration::from_millis(ms)).await;
    take(op, host).await
}

async fn take(op: &Operator, host: &str) -> AgentResponse {
    op.post(host, PATH, json!({ "purpose": format!("apply from {host}") })).await
}

fn token(taken: &Value) -> String {
    taken["lock"]["token"].as_str().expect("the holder gets the token").to_owned()
}

/// Sends an invalid write request, which changes nothing. The response shows whether the cluster lock blocks writes.
async fn write(op: &Operator, host: &str) -> AgentResponse {
    op.post(host, "/v1/services", json!({})).await
}

fn is_free(response: &AgentResponse) -> bool {
    response.status == 200 && response.body["lock"].is_null()
}

#[test]
fn exactly_one_competitor_gets_the_lock_and_blocks_other_writers() {
    twin_run("exactly_one_competitor_gets_the_lock_and_blocks_other_writers", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            // The requests are simultaneous in the first round, and further apart in each later round.
            for round in 0..8 {
                let late = |n: u64| (seed * n + round * n * 7) % (1 + round * 8);
                let (a, b, c) = tokio::join!(
                    take_late(&op, "n1", late(1)),
                    take_late(&op, "n2", late(2)),
                    take_late(&op, "n3", late(3))
                );
                let (won, lost): (Vec<_>, Vec<_>) = [a, b, c].into_iter().partition(|x| x.status == 201);
                assert_eq!(won.len(), 1, "exactly one of three competing requests succeeds: {lost:?}");
                for response in &lost {
                    assert_eq!(
                        (response.status, &response.body["code"]),
                        (409, &json!("CLUSTER_LOCKED")),
                        "{response:?}"
                    );
                }
                let lock = won[0].body["lock"].clone();
                let holder = lock["holder_name"].as_str().expect("a name").to_owned();
                let holding = op.holding(&token(&won[0].body));
                for host in ["n1", "n2", "n3"] {
                    // The lock is granted only after every peer has acknowledged it, so it is already in force
                    // everywhere.
                    let refused = write(&op, host).await.expect(409);
                    assert_eq!(refused["code"], "CLUSTER_LOCKED");
                    assert_eq!(refused["details"]["holder_peer"], lock["holder_peer"]);
                    assert!(refused["error"].as_str().expect("a text").contains("apply from"), "{refused}");
                    assert_eq!(write(&holding, host).await.expect(400)["code"], "MISSING_FIELD");
                }
                let released = op.delete(&holder, PATH).await.expect(200);
                assert_eq!(released["cleared"]["holder_peer"], lock["holder_peer"]);
                for host in ["n1", "n2", "n3"] {
                    op.eventually(host, PATH, Duration::from_secs(15), is_free).await;
                    assert_eq!(write(&op, host).await.expect(400)["code"], "MISSING_FIELD");
                }
            }
        });
    });
}

#[test]
fn the_lock_of_a_dead_holder_expires() {
    twin_run("the_lock_of_a_dead_holder_expires", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            let taken = take(&op, "n2").await.expect(201);
            tokio::time::sleep(Duration::from_secs(20)).await;
            op.post("n2", PATH, json!({ "token": token(&taken) })).await.expect(200);
            tokio::time::sleep(Duration::from_secs(1)).await;
        });
        cluster.crash("n2");
        cluster.act(|op| async move {
            tokio::time::sleep(Duration::from_secs(50)).await;
            for host in ["n1", "n3"] {
                assert_eq!(write(&op, host).await.expect(409)["code"], "CLUSTER_LOCKED", "renewed 51 s ago");
            }
            for host in ["n1", "n3"] {
                let waited = op.eventually(host, PATH, GONE - Duration::from_secs(50), is_free).await;
                sim::record(format_args!("{host} is free after {waited:?}"));
            }
            // The crashed peer is unhealthy by now, so its acknowledgement is not needed.
            take(&op, "n3").await.expect(201);
        });
        cluster.restart("n2");
        cluster.act(|op| async move {
            let held_by_n3 = |a: &AgentResponse| a.body["lock"]["holder_name"] == "n3";
            op.eventually("n2", PATH, CONVERGENCE, held_by_n3).await;
        });
    });
}

// accepts: 001-83
#[test]
fn an_operator_clears_the_lock_of_a_dead_holder_from_any_agent() {
    twin_run("an_operator_clears_the_lock_of_a_dead_holder_from_any_agent", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.act(|op| async move {
            take(&op, "n2").await.expect(201);
            op.eventually("n1", PATH, CONVERGENCE, |a| a.body["lock"]["holder_name"] == "n2").await;
        });
        cluster.crash("n2");
        cluster.act(|op| async move {
            assert_eq!(op.delete("n1", PATH).await.expect(409)["code"], "CLUSTER_LOCKED", "only with force");
            op.delete("n1", "/v1/cluster/lock?force=true").await.expect(200);
            assert_eq!(write(&op, "n1").await.expect(400)["code"], "MISSING_FIELD");
            op.eventually("n3", PATH, Duration::from_secs(5), is_free).await;
        });
        // The former holder's own record of the lease no longer has any effect.
        cluster.restart("n2");
        cluster.act(|op| async move {
            op.eventually("n2", PATH, Duration::from_secs(30), is_free).await;
            take(&op, "n1").await.expect(201);
        });
    });
}

#[test]
fn a_new_partition_blocks_the_lock_and_one_holder_remains_after_healing() {
    twin_run("a_new_partition_blocks_the_lock_and_one_holder_remains_after_healing", SEEDS, |seed| {
        let mut cluster = three_joined(seed);
        cluster.partition(&["n3"], &["n1", "n2"]);
        cluster.act(|op| async move {
            let refused = take(&op, "n1").await.expect(422);
            assert_eq!(refused["code"], "PEER_UNREACHABLE");
            assert!(refused["error"].as_str().expect("a text").ends_with("from n3"), "{refused}");
            let n3 = op.get("n3", "/v1/cluster/identity").await.expect(200)["peer_id"].clone();
            assert_eq!(refused["details"]["peers"], json!([n3]));
            let n3_is_gone = |a: &AgentResponse| healthy(a) == 2;
            op.eventually("n1", "/v1/peers", CONVERGENCE, n3_is_gone).await;
            op.eventually("n3", "/v1/peers", CONVERGENCE, |a| healthy(a) == 1).await;
            // While the partition lasts, each side can take its own lock. That is unavoidable.
            let ours = take(&op, "n1").await.expect(201);
            let theirs = take(&op, "n3").await.expect(201);
            sim::record(format_args!("{} {}", ours["lock"]["acquired_at"], theirs["lock"]["acquired_at"]));
        });
        cluster.heal(&["n3"], &["n1", "n2"]);
        cluster.act(|op| async move {
            // The clock of n3 is ahead, so the lock of n1 counts as the earlier one and wins.
            for host in ["n3", "n2", "n1"] {
                op.eventually(host, PATH, Duration::from_secs(30), |a| a.body["lock"]["holder_name"] == "n1").await;
            }
            assert_eq!(take(&op, "n3").await.expect(409)["code"], "CLUSTER_LOCKED");
            // The lock that n3 lost does not return when the winning lock is released.
            op.delete("n1", PATH).await.expect(200);
            op.eventually("n3", PATH, Duration::from_secs(15), is_free).await;
            take(&op, "n3").await.expect(201);
        });
    });
}
