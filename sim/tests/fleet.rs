//! Tests of sites that all accept routes, and connect to each other only on demand (cluster.md §6).

use serde_json::json;
use sim::{
    Cluster, Nat, Operator, Options,
    stolen::{identity, parsed},
    twin_run,
};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// Covers the minute for which a connection outlasts its use, for a channel and then for its session.
const SETTLING: Duration = Duration::from_secs(135);
/// Every host stores a service for each site and each offer, so one process cannot hold 250 sites that all make an offer.
const OFFERING: usize = 10;

async fn add_site(op: Operator, n: usize) {
    let host = format!("n{n}");
    if n > 1 {
        let invited = op.post("n1", "/v1/invitations/restricted", json!({})).await.expect(201);
        op.join(&host, &parsed::<String>(&invited["invitation"])).await.expect(201);
    }
    let offers = Vec::from_iter((n <= OFFERING).then(|| format!("10.{n}.0.0/16")));
    op.put(&host, "/v1/site", json!({"advertise": offers, "accept_routes": true})).await.expect(200);
}

/// Forms a fleet with n1 as its only administrator. All but the first `public` sites are behind NAT.
fn form(seed: u64, sites: usize, public: usize, nat: Nat) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, sites));
    (public + 1..=sites).for_each(|n| cluster.set_nat(&format!("n{n}"), nat));
    let license = cluster.license(1, 300);
    cluster.act(move |op| async move {
        op.bootstrap("n1", &license).await;
        for n in 1..=sites {
            add_site(op.clone(), n).await;
        }
    });
    cluster.run_for(SETTLING);
    for host in cluster.names() {
        assert_eq!(cluster.host(&host).forwarding().services.len(), 2 * (sites - 1), "at {host}");
    }
    cluster
}

/// Sends one datagram, and checks that its reply arrives within a second.
#[track_caller]
fn assert_answered(cluster: &mut Cluster, from: &str, site: u8) {
    let request = cluster.host(from).send(1, [10, site, 0, 9].into());
    cluster.run_for(SECOND);
    assert_eq!(cluster.host(from).replies(request), 1, "from {from} to n{site} after {:?}", cluster.elapsed());
}

/// Returns the bytes a day that a host exchanges with each peer that it talks to.
fn idle_cost(cluster: &mut Cluster, host: &str) -> Vec<(String, u64)> {
    let [_, cost] = [0, 60].map(|seconds| {
        cluster.run_for(seconds * SECOND);
        let links = cluster
            .names()
            .into_iter()
            .filter(|other| other != host)
            .map(|other| (cluster.take_bytes(host, &other), other));
        Vec::from_iter(
            links.map(|(bytes, other)| (other, (bytes.tcp + bytes.udp) * 24 * 60)).filter(|(_, bytes)| *bytes > 0),
        )
    });
    println!("{host} exchanges {cost:?} bytes a day");
    cost
}

fn total(cost: &[(String, u64)]) -> u64 {
    cost.iter().map(|(_, bytes)| bytes).sum()
}

fn assert_unhealthy(cluster: &mut Cluster, host: &'static str, count: usize) {
    cluster.act(|op| async move {
        let status = op.get(host, "/v1/cluster/status").await.expect(200);
        let peers = status["peers"].as_array().unwrap();
        assert_eq!(peers.iter().filter(|peer| peer["status"] != "healthy").count(), count, "at {host}: {status}");
    });
}

#[test]
fn an_idle_branch_talks_only_to_its_anchor_and_delivers_the_first_datagram_to_another() {
    twin_run("an_idle_branch_talks_only_to_its_anchor_and_delivers_the_first_datagram_to_another", 1..3, |seed| {
        let mut cluster = form(seed, 5, 1, [Nat::Random, Nat::KeepsPort][seed as usize % 2]);
        assert_answered(&mut cluster, "n2", 3);
        cluster.run_for(SETTLING);
        let cost = idle_cost(&mut cluster, "n2");
        assert!(cost.len() == 1 && total(&cost) < 10_000_000, "{cost:?}");
        assert_unhealthy(&mut cluster, "n2", 0);
        assert_answered(&mut cluster, "n3", 2);
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_dead_branch_is_noticed_in_time_costs_little_and_is_used_again_when_it_returns() {
        twin_run("a_dead_branch_is_noticed_in_time_costs_little_and_is_used_again_when_it_returns", 1..4, |seed| {
            let mut cluster = form(seed, 6, 1, Nat::KeepsPort);
            assert_answered(&mut cluster, "n2", 5);
            ["n5", "n6"].into_iter().for_each(|host| cluster.crash(host));
            cluster.run_for(31 * SECOND);
            assert_unhealthy(&mut cluster, "n2", 2);
            assert_eq!(cluster.host("n2").forwarding().unreachable.len(), 2);
            cluster.run_for(60 * SECOND);
            assert!(total(&idle_cost(&mut cluster, "n2")) < 10_000_000);
            cluster.restart("n5");
            cluster.run_for(6 * SECOND);
            ["n2", "n5"].into_iter().for_each(|host| assert_unhealthy(&mut cluster, host, 1));
            assert_answered(&mut cluster, "n2", 5);
            assert_answered(&mut cluster, "n5", 3);
        });
    }

    #[test]
    fn either_of_two_anchors_may_fail() {
        twin_run("either_of_two_anchors_may_fail", 1..5, |seed| {
            let mut cluster = form(seed, 6, 2, Nat::Random);
            cluster.crash(["n1", "n2"][seed as usize % 2]);
            assert_answered(&mut cluster, "n3", 4);
            cluster.run_for(31 * SECOND);
            for _ in 0..15 {
                assert_unhealthy(&mut cluster, "n5", 1);
                cluster.run_for(2 * SECOND);
            }
            assert_answered(&mut cluster, "n5", 6);
            assert_answered(&mut cluster, "n3", 4);
        });
    }

    #[test]
    fn a_pair_in_use_outlives_the_only_anchor_whose_return_wakes_no_other_pair() {
        twin_run("a_pair_in_use_outlives_the_only_anchor_whose_return_wakes_no_other_pair", 1..4, |seed| {
            let mut cluster = form(seed, 6, 1, Nat::KeepsPort);
            (0..5).for_each(|_| assert_answered(&mut cluster, "n2", 3));
            cluster.crash("n1");
            (0..200).for_each(|_| assert_answered(&mut cluster, "n2", 3));
            assert_unhealthy(&mut cluster, "n2", 4);
            cluster.act(|op| async move {
                let checks = op.get("n2", "/v1/doctor").await.expect(200).to_string();
                assert_eq!(checks.matches("through that anchor").count(), 3, "{checks}");
            });
            cluster.restart("n1");
            cluster.run_for(16 * SECOND);
            assert_unhealthy(&mut cluster, "n4", 0);
            assert!(total(&idle_cost(&mut cluster, "n4")) < 15_000_000);
            assert_answered(&mut cluster, "n4", 5);
        });
    }

    #[test]
    fn an_administrator_behind_nat_returns_through_a_restricted_anchor() {
        twin_run("an_administrator_behind_nat_returns_through_a_restricted_anchor", 1..3, |seed| {
            let mut cluster = form(seed, 5, 2, Nat::Random);
            cluster.crash("n1");
            cluster.set_nat("n1", Nat::Random);
            cluster.run_for(60 * SECOND);
            cluster.restart("n1");
            cluster.run_for(60 * SECOND);
            ["n1", "n4"].into_iter().for_each(|host| assert_unhealthy(&mut cluster, host, 0));
        });
    }

    #[test]
    fn reloads_and_a_removal_reach_idle_branches() {
        twin_run("reloads_and_a_removal_reach_idle_branches", 1..4, |seed| {
            let mut cluster = form(seed, 7, 1, Nat::Random);
            for (reloaded, site) in [("n1", 3), ("n4", 4), ("n2", 5)] {
                cluster.reload(reloaded);
                cluster.run_for(4 * SECOND);
                assert_answered(&mut cluster, "n2", site);
                assert_unhealthy(&mut cluster, "n2", 0);
            }
            cluster.act(|op| async move {
                let id: String = parsed(&identity(&op, "n7").await["peer_id"]);
                op.delete("n1", &format!("/v1/peers/{id}")).await.expect(204);
            });
            cluster.run_for(2 * SECOND);
            assert_eq!(cluster.host("n6").forwarding().peers.len(), 5);
        });
    }

    /// Waits up to five minutes for the records that hosts store without forwarding by them. Their transfer is no idle cost.
    async fn await_records(op: Operator) {
        for _ in 0..30 {
            if op.get("n1", "/v1/cluster/status").await.body["converged"] == true {
                return;
            }
            println!("The hosts still have different records.");
            tokio::time::sleep(10 * SECOND).await;
        }
    }

    /// Returns the bytes that the average branch of a fleet exchanges in an idle day.
    fn cost_among(seed: u64, sites: usize) -> u64 {
        let options = Options { tick: SECOND / 20, max_latency: SECOND / 100, ..Options::new(seed, sites) };
        let mut cluster = Cluster::new(&options);
        (2..=sites).for_each(|n| cluster.set_nat(&format!("n{n}"), Nat::KeepsPort));
        let license = cluster.license(1, 300);
        cluster.act(move |op| async move {
            op.bootstrap("n1", &license).await;
            for wave in Vec::from_iter(1..=sites).chunks(10) {
                for joining in Vec::from_iter(wave.iter().map(|n| tokio::task::spawn_local(add_site(op.clone(), *n)))) {
                    joining.await.unwrap();
                }
                println!("The sites {wave:?} have joined.");
            }
        });
        let counts = |cluster: &Cluster| {
            let tables = cluster.names().into_iter().map(|host| cluster.host(&host).forwarding());
            tables.fold((0, 0), |(peers, services), table| (peers + table.peers.len(), services + table.services.len()))
        };
        let formed = (sites * (sites - 1), 2 * OFFERING * (sites - 1));
        while counts(&cluster) != formed {
            println!(
                "After {:?}, the hosts have {:?} of {formed:?} peers and services.",
                cluster.elapsed(),
                counts(&cluster)
            );
            assert!(cluster.elapsed() < 10 * SECOND * sites as u32, "the fleet does not form");
            cluster.run_for(10 * SECOND);
        }
        println!("After {:?}, the fleet has formed.", cluster.elapsed());
        cluster.act(await_records);
        let [_, cost] = [SETTLING, 60 * SECOND].map(|time| {
            println!("After {:?}, the fleet begins to idle for {time:?}.", cluster.elapsed());
            cluster.run_for(time);
            let pairs = (2..=sites).flat_map(|n| (1..n).map(move |other| (n, other)));
            let paid = pairs.map(|(n, other)| {
                let bytes = cluster.take_bytes(&format!("n{n}"), &format!("n{other}"));
                (bytes.tcp + bytes.udp) * if other == 1 { 1 } else { 2 }
            });
            paid.sum::<u64>() * 24 * 60 / (sites as u64 - 1)
        });
        println!("Among {sites} sites, a branch exchanges {cost} bytes a day.");
        assert_unhealthy(&mut cluster, "n2", 0);
        cost
    }

    /// Only the small fleet can be replayed, because the trace of the large one would not fit in memory.
    #[test]
    #[ignore = "this takes hours; run scripts/sweep --fleet"]
    fn an_idle_branch_pays_no_more_among_two_hundred_and_fifty_sites_than_among_ten() {
        twin_run("an_idle_branch_pays_no_more_among_two_hundred_and_fifty_sites_than_among_ten", 1..2, |seed| {
            assert!(cost_among(seed, 10) < 10_000_000);
        });
        let [few, many] = [10, 250].map(|sites| cost_among(1, sites));
        println!("A branch pays {:.2} times as much among 250 sites as among 10.", many as f64 / few as f64);
        assert!(2 * many <= 3 * few, "{many} bytes a day against {few}");
    }
}
