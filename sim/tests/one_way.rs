//! Tests of hosts that can open connections in only one direction (cluster.md §12). Hosts that have any path to each
//! other must form one cluster.

use arctic_core::model::Rng;
use serde_json::{Value, json};
use sim::{AgentResponse, Cluster, Operator, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 51..63;
const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const PAIRS: [(usize, usize); 3] = [(0, 1), (1, 2), (2, 0)];
const CONVERGENCE: Duration = Duration::from_secs(180);

/// Chooses at random which hosts can open connections to which, and returns them as (from, to) pairs of indices. Each
/// pair of hosts can connect in only one direction, except that one pair may be unable to connect at all.
fn openings(seed: u64) -> Vec<(usize, usize)> {
    let mut rng = Rng::from_seed([seed as u8; 32]);
    let apart = rng.below(4) as usize;
    let pairs = PAIRS.iter().enumerate().filter(|(n, _)| *n != apart);
    pairs.map(|(_, (a, b))| if rng.below(2) == 0 { (*a, *b) } else { (*b, *a) }).collect()
}

async fn identity(op: &Operator, host: &str) -> Value {
    op.get(host, "/v1/cluster/identity").await.expect(200)
}

fn all_healthy(response: &AgentResponse) -> bool {
    let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
    peers.len() == HOSTS.len() && peers.iter().all(|peer| peer["status"] == "healthy")
}

#[test]
fn peers_with_one_way_connectivity_form_a_cluster_and_forward_writes() {
    twin_run("peers_with_one_way_connectivity_form_a_cluster_and_forward_writes", SEEDS, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, HOSTS.len()));
        let license = cluster.license(1, 10);
        let open = openings(seed);
        for (a, b) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]).filter(|pair| !open.contains(pair)) {
            cluster.block_connections(HOSTS[a], HOSTS[b]);
        }
        cluster.act(|op| async move {
            for host in HOSTS {
                op.bootstrap(host, &license).await;
            }
            for (from, to) in open {
                let key = identity(&op, HOSTS[to]).await["public_key"].clone();
                let request = json!({ "endpoints": [format!("{}:8080", HOSTS[to])], "public_key": key });
                let added = op.post(HOSTS[from], "/v1/peers", request).await;
                // The two hosts may already have joined each other via the third.
                assert!([201, 409].contains(&added.status), "{added:?}");
            }
            for host in HOSTS {
                op.eventually(host, "/v1/peers", CONVERGENCE, all_healthy).await;
            }
            for (at, owner) in HOSTS.into_iter().enumerate() {
                let target = identity(&op, HOSTS[(at + 1) % HOSTS.len()]).await["peer_id"].clone();
                let made = op.post(owner, "/v1/services", json!({ "target_peer_id": target, "name": owner })).await;
                let path = format!("/v1/services/{}", made.expect(201)["id"].as_str().expect("an id"));
                for (limit, host) in (1..).zip(HOSTS) {
                    op.eventually(host, &path, CONVERGENCE, |response| response.status == 200).await;
                    let written = op.put(host, &path, json!({ "bandwidth_limit_mbps": limit })).await.expect(200);
                    assert_eq!(
                        written["bandwidth_limit_mbps"], limit,
                        "{owner} applied the write that was sent to {host}"
                    );
                }
            }
        });
    });
}
