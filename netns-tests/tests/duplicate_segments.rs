//! Tests that agents send small TCP segments twice on a lossy path, so that no request or response waits for a
//! retransmission.
//!
//! `scripts/bench --check connections` measures the gain.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::service::seen_from_within;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_V6, TOKYO_LAN, at};
use netns_tests::world::{DEADLINE, MIRROR_PORT, PRODUCT, World, eventually};

/// The test's WAN profile, with an RTT of 20 ms. With a lower RTT, the agents would treat the path as local and ignore
/// its losses.
const PATH: Profile = Profile { name: "near", rtt: Duration::from_millis(20), rate_mbps: Some(200), ..Profile::CLEAN };
const FLOWS: u64 = 10;

/// An nftables match for every second TCP segment that begins with TLS application data, which the test drops to
/// simulate a lossy path. Gossip is plain HTTP, so its segments never match.
const EVERY_OTHER: &str = "tcp flags psh @ih,0,8 23 numgen inc mod 2 0";
/// An nftables match for the first copy of each TCP segment that an agent sends twice. It also matches TCP's
/// retransmissions of such a segment. The test drops the matching packets, so that only the second copy can deliver the
/// data.
const ORIGINALS: &str = "ip dscp cs1";

/// Makes the host drop and count the incoming TCP segments of up to 1,000 bytes that the nftables expression `what`
/// matches. It filters both the data port and the API port, because peers can carry streams on either.
fn lose(host: &Host, what: &str) {
    let lose = |end| format!("tcp {end} {{ 61000, {API_PORT} }} meta length <= 1000 {what} counter name lost drop");
    let table = [
        "table inet lossy",
        "delete table inet lossy",
        "table inet lossy {",
        "counter lost { }",
        "chain sent { type filter hook output priority 400",
        // `dup` exempts its copies from connection tracking.
        "meta priority != 0:0 tcp flags psh ct state != untracked ip dscp set cs1",
        "}",
        "chain arrived { type filter hook prerouting priority -400",
        &lose("dport"),
        &lose("sport"),
        "}",
        "}",
    ];
    host.sh(&format!("nft -f - <<'END'\n{}\nEND", table.join("\n"))).unwrap();
}

fn lost(host: &Host) -> u64 {
    let counter = host.sh("nft list counter inet lossy lost").unwrap();
    counter.split("packets ").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap()
}

#[test]
fn duplicated_segments_carry_flows_and_handshakes_once_loss_is_detected() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("duplicates", PATH);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let hosts = [&world.sites.london, tokyo];
    let ask = |server| seen_from_within(client, at(server, MIRROR_PORT), DEADLINE).unwrap();
    eventually("both agents duplicate their segments", DEADLINE, || {
        hosts.iter().for_each(|host| lose(host, EVERY_OTHER));
        (0..3).for_each(|_| _ = ask(SERVER));
        hosts.iter().for_each(|host| lose(host, ORIGINALS));
        (0..2).for_each(|_| _ = ask(SERVER));
        hosts.into_iter().all(|host| lost(host) >= 2)
    });

    // From now on, every original segment and its retransmissions are dropped, so only the copies can carry a flow.
    let before = hosts.map(lost);
    for server in [SERVER, SERVER_V6] {
        (0..FLOWS / 2).for_each(|_| _ = ask(server));
    }
    assert_eq!(ask(SERVER), TOKYO_LAN);
    let after = hosts.map(lost);
    assert!((0..2).all(|n| after[n] >= before[n] + FLOWS), "some flows were not duplicated: {before:?}, {after:?}");

    // Flows that stay open use up the connection pool, so the agent dials new connections. Each flow accounts for one
    // dropped segment, and the other drops belong to TLS handshakes.
    let mut held = vec![];
    eventually("the segments of handshakes are duplicated too", DEADLINE, || {
        for _ in 0..4 {
            let mut stream = client.run(|| TcpStream::connect(at(SERVER, MIRROR_PORT))).unwrap();
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            assert!(stream.read(&mut [0; 64]).unwrap() > 0);
            held.push(stream);
        }
        lost(tokyo) >= after[1] + held.len() as u64 + FLOWS
    });
}
