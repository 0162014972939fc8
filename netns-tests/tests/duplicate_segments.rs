//! Where segments get lost, small ones leave twice: no request and no answer waits for a repetition.

use std::io::Read;
use std::net::TcpStream;

use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::service::seen_from_within;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_V6, TOKYO_LAN, at};
use netns_tests::world::{ANSWERED, MIRROR_PORT, PATIENCE, PRODUCT, World, eventually};

const FLOWS: u64 = 20;
/// Open at the same time: more than connections stand ready.
const HELD: u64 = 16;

/// Of small segments: every other one that begins with data of TLS, which spares gossip, or each whose copy follows.
const EVERY_OTHER: &str = "tcp flags psh @ih,0,8 23 numgen inc mod 2 0";
const COPIED: &str = "ip dscp cs1";

/// What is small and matches gets lost when it arrives. The port of the API takes streams too.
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

fn repeated_by_tcp(host: &Host) -> u64 {
    let lines = host.sh("grep ^Tcp: /proc/self/net/snmp").unwrap();
    let (names, values) = lines.split_once('\n').unwrap();
    let at = names.split_whitespace().position(|name| name == "RetransSegs").unwrap();
    values.split_whitespace().nth(at).unwrap().parse().unwrap()
}

/// Whether nothing waits for its acknowledgement or to be sent again.
fn is_heard(host: &Host) -> bool {
    !host.sh("ss -Htno state connected").unwrap().contains("timer:(on")
}

#[test]
fn a_lost_small_segment_costs_no_repetition_once_the_path_is_known_to_lose() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("repeats", Profile::CONTINENT);
    let hosts = [&world.sites.london, &world.sites.tokyo];
    let ask = |server| seen_from_within(&world.sites.client, at(server, MIRROR_PORT), ANSWERED).unwrap();
    hosts.iter().for_each(|host| lose(host, EVERY_OTHER));
    eventually("both hosts know", PATIENCE, || {
        (0..10).for_each(|_| _ = ask(SERVER));
        hosts.iter().for_each(|host| lose(host, COPIED));
        (0..4).for_each(|_| _ = ask(SERVER));
        let know = hosts.into_iter().all(|host| lost(host) >= 4);
        if !know {
            hosts.iter().for_each(|host| lose(host, EVERY_OTHER));
        }
        know
    });
    eventually("what was lost before has arrived", PATIENCE, || hosts.into_iter().all(is_heard));
    let count = || (hosts.map(lost), hosts.map(repeated_by_tcp));
    let before = count();
    for server in [SERVER, SERVER_V6] {
        (0..FLOWS / 2).for_each(|_| _ = ask(server));
    }
    assert_eq!(ask(SERVER), TOKYO_LAN);
    let after = count();
    println!("lost {:?} then {:?}, repeated {:?} then {:?}", before.0, after.0, before.1, after.1);
    assert!((0..2).all(|n| after.0[n] >= before.0[n] + FLOWS), "each flow says something each way");
    assert_eq!(after.1, before.1, "nothing had to be repeated");

    let held: Vec<TcpStream> = world.sites.client.run(|| {
        let hold = || {
            let mut stream = TcpStream::connect_timeout(&at(SERVER, MIRROR_PORT), ANSWERED).unwrap();
            stream.set_read_timeout(Some(ANSWERED)).unwrap();
            assert!(stream.read(&mut [0; 64]).unwrap() > 0);
            stream
        };
        (0..HELD).map(|_| hold()).collect()
    });
    let with_handshakes = count();
    println!("with {} held: lost {:?}, repeated {:?}", held.len(), with_handshakes.0, with_handshakes.1);
    assert!(with_handshakes.0[1] >= after.0[1] + 2 * HELD, "of handshakes too each segment has a copy");
    assert_eq!(with_handshakes.1, after.1, "and none had to be repeated");
}
