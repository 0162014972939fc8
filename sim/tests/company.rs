//! Tests of a company on its rare days: its relays are far away, or its branches are down.

use serde_json::{Value, json};
use sim::{
    Cluster, Nat, Operator, Options,
    stolen::{identity, parsed},
    twin_run,
};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const PACKET_INTERVAL: Duration = Duration::from_millis(20);

/// Forms a company whose first `administrators` sites are administrators, and whose last two are behind hard NAT. `delay_ms`
/// gives the one-way delay from a site to one of those two.
fn company(seed: u64, sites: usize, administrators: usize, delay_ms: impl Fn(usize, usize) -> u64) -> Cluster {
    let mut cluster = Cluster::new(&Options { max_latency: Duration::from_millis(10), ..Options::new(seed, sites) });
    for branch in [sites - 1, sites] {
        cluster.set_nat(&format!("n{branch}"), Nat::Random);
        for n in 1..sites - 1 {
            cluster.set_delay(&format!("n{n}"), &format!("n{branch}"), Duration::from_millis(delay_ms(n, branch)));
        }
    }
    let license = cluster.license(1, 30);
    cluster.act(move |op| async move {
        op.bootstrap("n1", &license).await;
        for n in 1..=sites {
            let (host, path) = (format!("n{n}"), if n > administrators { "/restricted" } else { "" });
            if n > 1 {
                let invited = op.post("n1", &format!("/v1/invitations{path}"), json!({})).await.expect(201);
                op.join(&host, &parsed::<String>(&invited["invitation"])).await.expect(201);
            }
            let site = json!({"advertise": [format!("10.{n}.0.0/16")], "accept_routes": true});
            op.put(&host, "/v1/site", site).await.expect(200);
        }
    });
    cluster.run_for(135 * SECOND);
    cluster
}

async fn peer(op: &Operator, host: &str, of: &str) -> Value {
    let id = identity(op, of).await["peer_id"].as_str().unwrap().to_owned();
    op.get(host, &format!("/v1/peers/{id}")).await.expect(200)
}

/// Makes a call between the last two sites, and checks that it loses nothing and that both ends then use `relay`.
fn assert_call_moves_to(cluster: &mut Cluster, relay: &'static str) {
    let sites = cluster.names().len();
    let [from, to] = [sites - 1, sites].map(|n| format!("n{n}"));
    let talk = |cluster: &mut Cluster, packets| {
        Vec::from_iter((0..packets).map(|_| {
            cluster.run_for(PACKET_INTERVAL);
            cluster.host(&from).send(1, [10, sites as u8, 0, 9].into())
        }))
    };
    talk(cluster, 100);
    let requests = talk(cluster, 750);
    talk(cluster, 250);
    let lost = Vec::from_iter(requests.into_iter().filter(|request| cluster.host(&from).replies(*request) != 2));
    assert_eq!(lost, [0; 0], "these packets or their replies were lost or repeated");
    cluster.act(|op| async move {
        for (host, other) in [(&from, &to), (&to, &from)] {
            let seen = peer(&op, host, other).await;
            assert_eq!(seen["session_relay"], relay, "at {host}: {seen}");
        }
        assert_eq!(peer(&op, &from, &to).await["reached_by"], format!("relay {relay}"), "the TCP channel follows");
    });
}

/// Returns the hosts with which `host` exchanges anything in a minute.
fn contacts(cluster: &mut Cluster, host: &str) -> Vec<String> {
    let [_, contacts] = [0, 60].map(|seconds| {
        cluster.run_for(seconds * SECOND);
        let others = cluster.names().into_iter().filter(|other| other != host);
        others.filter(|other| cluster.take_bytes(host, other) != Default::default()).collect()
    });
    contacts
}

#[test]
fn a_branch_takes_a_near_anchor_instead_of_a_second_far_one() {
    twin_run("a_branch_takes_a_near_anchor_instead_of_a_second_far_one", 1..3, |seed| {
        let mut cluster = company(seed, 5, 3, |n, _| if n == 3 { 15 } else { 150 });
        assert_eq!(contacts(&mut cluster, "n4"), ["n1", "n3"]);
        assert_call_moves_to(&mut cluster, "n3");
    });
}

#[test]
fn doctor_blames_no_anchor_for_a_branch_that_dials_in() {
    twin_run("doctor_blames_no_anchor_for_a_branch_that_dials_in", 1..3, |seed| {
        let mut cluster = company(seed, 5, 1, |_, _| 5);
        ["n2", "n3", "n5"].into_iter().for_each(|host| cluster.crash(host));
        cluster.run_for(50 * SECOND);
        cluster.act(|op| async move {
            let checks = op.get("n1", "/v1/doctor").await.expect(200).to_string();
            assert!(checks.contains("Check that n5 is up") && !checks.contains("anchor"), "{checks}");
        });
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_call_moves_without_loss_to_a_relay_that_is_no_anchor_of_either_end() {
        twin_run("a_call_moves_without_loss_to_a_relay_that_is_no_anchor_of_either_end", 1..4, |seed| {
            // Each branch has an administrator next door, and n4 lies between them.
            let mut cluster = company(seed, 6, 4, |n, branch| match (n, branch) {
                (2, 5) | (3, 6) => 5,
                (4, _) => 40,
                _ => 150,
            });
            assert_eq!([contacts(&mut cluster, "n5"), contacts(&mut cluster, "n6")], [["n1", "n2"], ["n1", "n3"]]);
            assert_call_moves_to(&mut cluster, "n4");
            cluster.run_for(300 * SECOND);
            assert_eq!(contacts(&mut cluster, "n5"), ["n1", "n2"], "an idle branch keeps only its anchors");
        });
    }

    #[test]
    fn a_near_restricted_member_draws_no_traffic() {
        twin_run("a_near_restricted_member_draws_no_traffic", 1..3, |seed| {
            assert_call_moves_to(&mut company(seed, 4, 1, |n, _| if n == 2 { 5 } else { 150 }), "n1");
        });
    }

    #[test]
    fn branches_with_different_near_anchors_outlive_their_common_one() {
        twin_run("branches_with_different_near_anchors_outlive_their_common_one", 1..4, |seed| {
            let mut cluster = company(seed, 6, 4, |n, branch| if n + 2 == branch { 5 } else { 100 });
            cluster.crash("n1");
            for _ in 0..30 {
                cluster.run_for(2 * SECOND);
                cluster.act(|op| async move { assert_eq!(peer(&op, "n5", "n6").await["status"], "healthy") });
            }
            let request = cluster.host("n5").send(1, [10, 6, 0, 9].into());
            cluster.run_for(2 * SECOND);
            assert_eq!(cluster.host("n5").replies(request), 1);
        });
    }
}
