//! Tests of clients' datagrams through whole nodes. Every step also checks that a reply reaches only its client.

use sim::{
    Cluster, LinkBytes, Nat, PACKET_BYTES,
    chaos::delivery::{self, SERVER, assert_served, form},
    equal_in_two_processes, trace_digest, twin_run,
};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..4;
const SECOND: Duration = Duration::from_secs(1);
const REQUESTS: u8 = 100;
/// The size of the requests and of their two replies each.
const PAYLOAD_BYTES: u64 = 3 * REQUESTS as u64 * PACKET_BYTES;

/// Makes many clients of n2 send, and checks that each gets both replies. Returns the bytes on the direct link to n3, and
/// on the two links of the way through n1.
fn exchange(cluster: &mut Cluster) -> [LinkBytes; 3] {
    let take = |cluster: &Cluster| [("n2", "n3"), ("n2", "n1"), ("n1", "n3")].map(|(a, b)| cluster.take_bytes(a, b));
    // The first working path need not be the best one.
    cluster.run_for(5 * SECOND);
    take(cluster);
    let mut requests = vec![];
    for client in 1..=REQUESTS {
        requests.push(cluster.host("n2").send(client, SERVER));
        cluster.run_for(SECOND / 50);
    }
    cluster.run_for(4 * SECOND);
    let replies: Vec<_> = requests.into_iter().map(|request| cluster.host("n2").replies(request)).collect();
    assert_eq!(replies, [2; REQUESTS as usize]);
    take(cluster)
}

/// Checks which protocol has carried the payload on each link, and that the others were nearly idle.
#[track_caller]
fn assert_carriers(links: [LinkBytes; 3], expected: [&str; 3]) {
    for (link, carrier) in links.iter().zip(expected) {
        for (protocol, bytes) in [("tcp", link.tcp), ("udp", link.udp)] {
            let range = if protocol == carrier { PAYLOAD_BYTES..2 * PAYLOAD_BYTES } else { 0..PAYLOAD_BYTES / 10 };
            assert!(range.contains(&bytes), "expected {expected:?}, but the links have carried {links:?}");
        }
    }
}

#[test]
fn datagrams_cross_a_service_and_their_replies_return() {
    twin_run("datagrams_cross_a_service_and_their_replies_return", SEEDS, |seed| {
        assert_carriers(exchange(&mut form(seed, [Nat::None; 2], "n3")), ["udp", "none", "none"]);
    });
}

#[test]
fn two_hosts_behind_easy_nats_get_a_direct_path() {
    twin_run("two_hosts_behind_easy_nats_get_a_direct_path", SEEDS, |seed| {
        assert_carriers(exchange(&mut form(seed, [Nat::KeepsPort, Nat::Firewalled], "n3")), ["udp", "none", "none"]);
    });
}

#[test]
fn two_hosts_behind_hard_nats_use_a_relay() {
    twin_run("two_hosts_behind_hard_nats_use_a_relay", SEEDS, |seed| {
        assert_carriers(exchange(&mut form(seed, [Nat::Random; 2], "n3")), ["none", "udp", "udp"]);
    });
}

#[test]
fn datagrams_go_over_tcp_while_udp_is_blocked() {
    twin_run("datagrams_go_over_tcp_while_udp_is_blocked", SEEDS, |seed| {
        let mut cluster = form(seed, [Nat::None, Nat::Firewalled], "n3");
        cluster.block_udp("n2", true);
        assert_served(&mut cluster, [("n2", SERVER)]);
        assert_carriers(exchange(&mut cluster), ["tcp", "none", "none"]);
        cluster.block_udp("n2", false);
        cluster.run_for(30 * SECOND);
        assert_carriers(exchange(&mut cluster), ["udp", "none", "none"]);
    });
}

#[test]
fn a_reload_keeps_the_replies_of_each_client_apart() {
    twin_run("a_reload_keeps_the_replies_of_each_client_apart", SEEDS, |seed| {
        let mut cluster = form(seed, [Nat::None, Nat::Firewalled], "n1");
        for (reloaded, newcomer) in [("n1", 3), ("n2", 4), ("n3", 5)] {
            let send =
                |cluster: &Cluster, client| ["n2", "n3"].map(|host| (host, cluster.host(host).send(client, SERVER)));
            let before = [send(&cluster, 1), send(&cluster, 2)];
            cluster.run_for(SECOND / 2);
            cluster.reload(reloaded);
            cluster.run_for(2 * SECOND);
            // New clients ask while the second replies for the earlier ones are still to come.
            let after = send(&cluster, newcomer);
            cluster.run_for(4 * SECOND);
            let replies = [before[0], before[1], after].map(|sent| sent.map(|(host, n)| cluster.host(host).replies(n)));
            assert_eq!(replies, [[2; 2]; 3], "after a reload of {reloaded}");
        }
    });
}

#[test]
fn status_notices_within_two_seconds_that_an_idle_target_has_failed() {
    twin_run("status_notices_within_two_seconds_that_an_idle_target_has_failed", SEEDS, |seed| {
        let mut cluster = form(seed, [Nat::None; 2], "n3");
        cluster.run_for(40 * SECOND);
        cluster.crash("n3");
        cluster.act_on("n1", |op| async move {
            let (op, began) = (op.with_headers(vec![("prefer", "probe".into())]), turmoil::elapsed());
            op.get("n1", "/v1/doctor").await.expect(200);
            assert!(turmoil::elapsed() - began <= 2 * SECOND, "{:?}", turmoil::elapsed() - began);
        });
        assert_eq!(cluster.host("n1").forwarding().unreachable.len(), 1);
    });
}

#[test]
fn traffic_under_random_reloads_and_outages_is_equal_in_two_processes() {
    let test = "traffic::traffic_under_random_reloads_and_outages_is_equal_in_two_processes";
    equal_in_two_processes(test, SEEDS, |seed| trace_digest(test, seed, delivery::check));
}
