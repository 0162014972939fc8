//! Tests of inline servers through whole nodes, with a fake wire.

use serde_json::json;
use sim::{Cluster, Options, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..3;
const SECOND: Duration = Duration::from_secs(1);
const SERVERS: [&str; 3] = ["n1", "n2", "n3"];
const BOTH_WAYS: [(&str, &str); 2] = [("n1", "n2"), ("n2", "n1")];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Carried,
    OnWire,
    Lost,
}

fn form(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, SERVERS.len()));
    SERVERS.iter().for_each(|host| cluster.host(host).add_uplink(&[]));
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        op.bootstrap("n1", &license).await;
        for host in &SERVERS[1..] {
            let invited = op.post("n1", "/v1/invitations", json!({})).await.expect(201);
            op.join(host, invited["invitation"].as_str().unwrap()).await.expect(201);
        }
        for host in SERVERS {
            op.put(host, "/v1/site", json!({"inline": true, "managed": true})).await.expect(200);
        }
    });
    cluster.run_for(15 * SECOND);
    cluster
}

/// Makes a program of one server send a packet to another, and checks that it arrives unchanged if it arrives at all.
fn fate(cluster: &mut Cluster, (from, to): (&str, &str)) -> Fate {
    let Some(sent) = cluster.host(from).send_from_uplink(cluster.host(to).address()) else { return Fate::OnWire };
    cluster.run_for(SECOND / 2);
    let arrived = cluster.host(to).take_uplink_arrivals();
    if arrived.contains(&sent) { Fate::Carried } else { Fate::Lost }
}

fn fates(cluster: &mut Cluster) -> [Fate; 2] {
    BOTH_WAYS.map(|way| fate(cluster, way))
}

// accepts: 116-1
#[test]
fn packets_between_three_servers_arrive_unchanged_also_through_reloads() {
    twin_run("packets_between_three_servers_arrive_unchanged_also_through_reloads", SEEDS, |seed| {
        let mut cluster = form(seed);
        for reloaded in SERVERS {
            for way in [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1"), ("n2", "n3"), ("n3", "n2")] {
                assert_eq!(fate(&mut cluster, way), Fate::Carried, "{way:?} before the reload of {reloaded}");
            }
            cluster.reload(reloaded);
            cluster.run_for(2 * SECOND);
        }
    });
}

// accepts: 116-3
#[test]
fn both_directions_take_the_wire_within_five_seconds_and_return_after_a_hold_down() {
    twin_run("both_directions_take_the_wire_within_five_seconds_and_return_after_a_hold_down", SEEDS, |seed| {
        let mut cluster = form(seed);
        cluster.block_udp("n2", true);
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        assert_eq!(fate(&mut cluster, ("n1", "n3")), Fate::Carried);

        cluster.block_udp("n2", false);
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        cluster.run_for(30 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::Carried; 2]);

        cluster.crash("n2");
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        cluster.restart("n2");
        cluster.run_for(30 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::Carried; 2]);
    });
}

// accepts: 116-4
#[test]
fn a_member_cannot_claim_the_address_of_another_machine() {
    twin_run("a_member_cannot_claim_the_address_of_another_machine", SEEDS, |seed| {
        let mut cluster = form(seed);
        cluster.act(|op| async move { _ = op.put("n2", "/v1/site", json!({"inline": false})).await.expect(200) });
        cluster.host("n3").add_uplink(&[cluster.host("n2").address()]);
        cluster.act(|op| async move { _ = op.put("n3", "/v1/site", json!({"inline": true})).await.expect(200) });
        cluster.run_for(30 * SECOND);

        let claimed = cluster.host("n2").address();
        assert!(cluster.host("n1").forwarding().inline.peers.values().any(|peer| peer.addresses.contains(&claimed)));
        assert_eq!(fate(&mut cluster, ("n1", "n2")), Fate::OnWire);
        assert_eq!(fate(&mut cluster, ("n1", "n3")), Fate::Carried);
    });
}
