//! On a lossy path the agents send small TCP segments twice, so that no request or answer waits for a retransmission.
//!
//! `scripts/bench --check connections` measures the gain.

use std::io::Read;
use std::net::TcpStream;
use std::time::Duration;

use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::service::seen_from_within;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_V6, TOKYO_LAN, at};
use netns_tests::world::{MIRROR_PORT, PATIENCE, PRODUCT, World, eventually};

/// The agents take a shorter path for a local one, whose losses they ignore.
const PATH: Profile = Profile { name: "near", rtt: Duration::from_millis(20), rate_mbps: Some(200), ..Profile::CLEAN };
const FLOWS: u64 = 10;

/// Matches every other segment that begins with TLS application data, which spares gossip.
const EVERY_OTHER: &str = "tcp flags psh @ih,0,8 23 numgen inc mod 2 0";
/// Matches each segment that an agent has marked for duplication, and its retransmissions, but not the copies.
const ORIGINALS: &str = "ip dscp cs1";

/// Makes the host drop and count the small segments that match. The port of the API carries streams too.
fn lose(host: &Host, what: &str) {
    let lose = |end| format!("tcp {end} {{ 61000, {API_PORT} }} meta length <= 1000 {what} counter name lost drop");
    let table = [
        "table inet lossy",
        "delete table inet lossy",
        "table inet lossy {",
        "counter lost { }",
        "chain sent { type filter hook output priority 400",
        // `dup` keeps its copies from being tracked.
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
fn copies_of_small_segments_carry_flows_and_handshakes_once_the_path_is_known_to_lose() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("duplicates", PATH);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let hosts = [&world.sites.london, tokyo];
    let ask = |server| seen_from_within(client, at(server, MIRROR_PORT), PATIENCE).unwrap();
    eventually("both agents duplicate their segments", PATIENCE, || {
        hosts.iter().for_each(|host| lose(host, EVERY_OTHER));
        (0..3).for_each(|_| _ = ask(SERVER));
        hosts.iter().for_each(|host| lose(host, ORIGINALS));
        (0..2).for_each(|_| _ = ask(SERVER));
        hosts.into_iter().all(|host| lost(host) >= 2)
    });

    // From here on no original arrives, however often the kernel retransmits it. Only the copies can carry a flow.
    let before = hosts.map(lost);
    for server in [SERVER, SERVER_V6] {
        (0..FLOWS / 2).for_each(|_| _ = ask(server));
    }
    assert_eq!(ask(SERVER), TOKYO_LAN);
    let after = hosts.map(lost);
    assert!((0..2).all(|n| after[n] >= before[n] + FLOWS), "some flows were not duplicated: {before:?}, {after:?}");

    // Flows that stay open use up the pool, so new connections are dialled. Each flow accounts for one dropped segment,
    // and the rest belong to TLS handshakes.
    let mut held = vec![];
    eventually("the segments of handshakes are duplicated too", PATIENCE, || {
        for _ in 0..4 {
            let mut stream = client.run(|| TcpStream::connect(at(SERVER, MIRROR_PORT))).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            assert!(stream.read(&mut [0; 64]).unwrap() > 0);
            held.push(stream);
        }
        lost(tokyo) >= after[1] + held.len() as u64 + FLOWS
    });
}
