//! Hosts that can open connections one way only (cluster.md §12): whoever has a path to another is a member with it.

use arctic_core::model::Rng;
use serde_json::{Value, json};
use sim::{AgentAnswer, Cluster, Operator, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 51..63;
const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const PAIRS: [(usize, usize); 3] = [(0, 1), (1, 2), (2, 0)];
const CONVERGENCE: Duration = Duration::from_secs(180);

/// Who of each pair can open connections to the other: one of them, or in one pair none.
fn openings(seed: u64) -> Vec<(usize, usize)> {
    let mut rng = Rng::from_seed([seed as u8; 32]);
    let apart = rng.below(4) as usize;
    let pairs = PAIRS.iter().enumerate().filter(|(n, _)| *n != apart);
    pairs.map(|(_, (a, b))| if rng.below(2) == 0 { (*a, *b) } else { (*b, *a) }).collect()
}

async fn identity(op: &Operator, host: &str) -> Value {
    op.get(host, "/v1/cluster/identity").await.expect(200)
}

fn all_healthy(answer: &AgentAnswer) -> bool {
    let peers = answer.body["peers"].as_array().cloned().unwrap_or_default();
    peers.len() == HOSTS.len() && peers.iter().all(|peer| peer["status"] == "healthy")
}

#[test]
fn whoever_has_a_path_to_another_is_called_and_written_to() {
    twin_run("whoever_has_a_path_to_another_is_called_and_written_to", SEEDS, |seed| {
        let mut cluster = Cluster::new(&Options::new(seed, HOSTS.len()));
        let license = cluster.license(1, 10);
        let open = openings(seed);
        for (a, b) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]).filter(|pair| !open.contains(pair)) {
            cluster.wall(HOSTS[a], HOSTS[b]);
        }
        cluster.act(|op| async move {
            for host in HOSTS {
                op.bootstrap(host, &license).await;
            }
            for (from, to) in open {
                let key = identity(&op, HOSTS[to]).await["public_key"].clone();
                let wish = json!({ "endpoints": [format!("{}:8080", HOSTS[to])], "public_key": key });
                let added = op.post(HOSTS[from], "/v1/peers", wish).await;
                // Two of the three may have met through the third already.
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
                    op.eventually(host, &path, CONVERGENCE, |answer| answer.status == 200).await;
                    let written = op.put(host, &path, json!({ "bandwidth_limit_mbps": limit })).await.expect(200);
                    assert_eq!(written["bandwidth_limit_mbps"], limit, "{owner} has written it for {host}");
                }
            }
        });
    });
}
