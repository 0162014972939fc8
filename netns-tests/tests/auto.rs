//! Tests `--transport auto` on a real network. The agent chooses a transport from the properties of the path, reports
//! the reason, and avoids UDP while UDP is blocked or throttled.
//!
//! The unit tests of `choice` and `throttling` check the thresholds, and `scripts/bench --check auto` measures how long
//! the fallback takes.

use anyhow::{Result, ensure};
use netns_tests::agent::Cli;
use netns_tests::bulk;
use netns_tests::deadline::{SetOnDrop, take_priority};
use netns_tests::service::seen_from_within;
use netns_tests::topology::{Profile, SERVER, TOKYO_LAN, at};
use netns_tests::world::{BULK_PORT, DEADLINE, MIRROR_PORT, PRODUCT, World, wait};
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

const FAR: Profile = Profile { name: "far", rtt: Duration::from_millis(20), rate_mbps: Some(50), ..Profile::CLEAN };

/// Waits until the `auto` service has chosen `transport`, and the reason that it reports for the choice contains
/// `words`.
#[track_caller]
pub(crate) fn wait_for_choice(operator: &Cli, service: &str, transport: &str, words: &str) {
    wait(&format!("the service uses {transport} because {words}"), DEADLINE, || -> Result<()> {
        let found: Value = operator.json(&["services", "get", service])?;
        let reason = found["transport_reason"].as_str().unwrap_or_default();
        ensure!(found["effective_transport"] == transport && reason.contains(words), "{found}");
        Ok(())
    });
}

#[test]
fn a_distant_target_uses_kcp_and_falls_back_to_tcp_if_udp_is_blocked_inbound() {
    require!(PRODUCT);
    let world = World::new("auto", FAR);
    let (operator, client) = (&world.cluster.operator, &world.sites.client);
    let assert_carried = || assert_eq!(seen_from_within(client, at(SERVER, MIRROR_PORT), DEADLINE).unwrap(), TOKYO_LAN);
    // From a first TCP connection, the source peer learns that the target peer accepts the same stream over both
    // transports.
    assert_carried();
    operator.ok(&["services", "update", &world.tcp, "--transport", "auto", "--wait"]).unwrap();
    wait_for_choice(operator, &world.tcp, "kcp", "the RTT to the target peer is high");
    assert_carried();

    // Block only inbound UDP. The datagrams that tokyo sends still arrive.
    let closed = "table inet closed { chain input { type filter hook input priority 0; policy accept; \
        udp dport { 51840, 61000 } drop; }; }";
    world.sites.tokyo.sh(&format!("nft '{closed}'")).unwrap();
    assert_carried();
    wait_for_choice(operator, &world.tcp, "tcp", "over UDP");
    assert_carried();

    world.sites.tokyo.sh("nft delete table inet closed").unwrap();
    wait_for_choice(operator, &world.tcp, "kcp", "the RTT to the target peer is high");
}

/// Returns a world with an `auto` service, in which UDP is policed to 1 Mbit/s in one direction.
fn throttled_world(name: &str, is_upload: bool) -> World {
    // A comparison needs a steady rate, and gives up if `kcp` falls 100 ms behind it.
    take_priority();
    let world = World::new(name, FAR);
    let operator = &world.cluster.operator;
    operator.ok(&["services", "update", &world.tcp, "--transport", "auto", "--wait"]).unwrap();
    wait_for_choice(operator, &world.tcp, "kcp", "the RTT to the target peer is high");
    let policer = "table inet police { chain input { type filter hook input priority 0; policy accept; \
        meta l4proto udp limit rate over 125 kbytes/second burst 32 kbytes drop; }; }";
    let receiver = if is_upload { &world.sites.tokyo } else { &world.sites.london };
    receiver.sh(&format!("nft '{policer}'")).unwrap();
    world
}

/// Transfers data in the throttled direction until `auto` has noticed. Then runs `afterwards` while the transfers go on.
fn with_throttled_udp(name: &str, is_upload: bool, afterwards: impl FnOnce(&World)) {
    let world = throttled_world(name, is_upload);
    let (operator, client) = (&world.cluster.operator, &world.sites.client);
    let direction = if is_upload { "to" } else { "from" };

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _over = SetOnDrop(&is_over);
        scope.spawn(|| {
            let transfer = if is_upload { bulk::upload } else { bulk::download };
            while !is_over.load(Relaxed) {
                transfer(client, at(SERVER, BULK_PORT), "cubic", Duration::from_secs(6)).unwrap();
            }
        });
        let reason = format!("UDP {direction} the target peer is throttled");
        // A comparison that a busy machine spoils is repeated after a minute.
        wait("auto notices the limit", 4 * DEADLINE, || {
            let events = operator.ok(&["events", "--type", "service.transport", "-j"])?;
            ensure!(events.contains(&reason), "{events}");
            Ok(())
        });
        wait_for_choice(operator, &world.tcp, "tcp", &reason);
        let checks: Vec<Value> = serde_json::from_str(&operator.run(&["doctor", "-j"]).unwrap().stdout).unwrap();
        let check = checks.iter().find(|check| check["id"] == "path.kcp").unwrap();
        let is_named = check["cause"].as_str().unwrap().contains(&format!("UDP {direction} tokyo is throttled"));
        assert!(is_named && check["status"] == "warn", "{check}");
        afterwards(&world);
    });
}

#[test]
fn an_upload_reveals_throttled_udp_and_the_service_changes_to_tcp() {
    require!(PRODUCT);
    with_throttled_udp("auto-upload", true, |_| ());
}

mod slow {
    use super::*;
    use netns_tests::content::Content;
    use netns_tests::world::ECHO_PORT;
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpStream};
    use std::sync::atomic::AtomicUsize;

    const SEED: u64 = 118;
    const CHUNK_BYTES: usize = 16 << 10;

    /// Writes until `is_over`, and then closes that direction. Returns the number of bytes.
    fn write_content(mut stream: &TcpStream, is_over: &AtomicBool) -> usize {
        let mut content = Content::new(SEED);
        let mut chunk = [0; CHUNK_BYTES];
        let mut written = 0;
        while !is_over.load(Relaxed) {
            content.fill(&mut chunk);
            stream.write_all(&chunk).unwrap();
            written += CHUNK_BYTES;
        }
        stream.shutdown(Shutdown::Write).unwrap();
        written
    }

    /// Reads to a clean end, and checks and counts every byte.
    fn read_content(mut stream: &TcpStream, read: &AtomicUsize) {
        let mut content = Content::new(SEED);
        let [mut chunk, mut expected] = [[0; CHUNK_BYTES]; 2];
        while let length @ 1.. = stream.read(&mut chunk).unwrap() {
            content.fill(&mut expected[..length]);
            assert!(chunk[..length] == expected[..length], "wrong bytes after offset {}", read.load(Relaxed));
            read.fetch_add(length, Relaxed);
        }
    }

    // accepts: 118-2
    #[test]
    fn an_open_connection_leaves_throttled_udp_returns_while_tcp_fails_and_keeps_every_byte() {
        require!(PRODUCT);
        let world = throttled_world("auto-move", false);
        let london = &world.sites.london;
        let stream = world.sites.client.run(|| TcpStream::connect(at(SERVER, ECHO_PORT))).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_write_timeout(Some(DEADLINE)).unwrap();
        let own = stream.local_addr().unwrap().to_string();

        let read = AtomicUsize::new(0);
        let wait_until_carried_by = |carrier: &str| {
            // A comparison that a busy machine spoils is repeated after a minute.
            wait(&format!("the connection uses {carrier}"), 4 * DEADLINE, || {
                let flows: Vec<Value> = world.cluster.operator.json(&["flows", "--state", "open"])?;
                ensure!(flows.iter().any(|flow| flow["client"] == own && flow["carrier"] == carrier), "{flows:?}");
                Ok(())
            });
            let before = read.load(Relaxed);
            wait(&format!("data arrives by {carrier}"), DEADLINE, || {
                ensure!(read.load(Relaxed) > before + 8 * CHUNK_BYTES);
                Ok(())
            });
        };

        let is_over = AtomicBool::new(false);
        let written = thread::scope(|scope| {
            let over = SetOnDrop(&is_over);
            let writer = scope.spawn(|| write_content(&stream, &is_over));
            scope.spawn(|| read_content(&stream, &read));
            wait_until_carried_by("kcp");
            wait_until_carried_by("tcp");

            let black_hole = "table inet hole { chain input { type filter hook input priority 0; policy accept; \
                iifname wan-tokyo meta l4proto tcp drop; }; }";
            london.sh(&format!("nft '{black_hole}'")).unwrap();
            wait_until_carried_by("kcp");

            london.sh("nft delete table inet hole").unwrap();
            wait_until_carried_by("tcp");
            drop(over);
            writer.join().unwrap()
        });
        assert_eq!(read.into_inner(), written);
    }

    #[test]
    fn a_processor_that_limits_kcp_on_a_clean_path_gives_new_flows_tcp() {
        require!(PRODUCT);
        take_priority();
        let world = World::new("auto-processor", Profile { rate_mbps: Some(10_000), ..FAR });
        let (operator, client) = (&world.cluster.operator, &world.sites.client);
        operator.ok(&["services", "update", &world.tcp, "--transport", "auto", "--wait"]).unwrap();
        wait_for_choice(operator, &world.tcp, "kcp", "the RTT to the target peer is high");
        wait("auto notices the limit", 2 * DEADLINE, || {
            bulk::upload(client, at(SERVER, BULK_PORT), "cubic", Duration::from_secs(3))?;
            let found: Value = operator.json(&["services", "get", &world.tcp])?;
            ensure!(found["effective_transport"] == "tcp", "{found}");
            Ok(())
        });
        wait_for_choice(operator, &world.tcp, "tcp", "this host's processor limits kcp");
    }

    #[test]
    fn a_download_reveals_throttled_udp_and_the_service_returns_to_kcp_when_the_limit_ends() {
        require!(PRODUCT);
        with_throttled_udp("auto-download", false, |world| {
            world.sites.london.sh("nft delete table inet police").unwrap();
            wait("the limit is checked again", 4 * DEADLINE, || {
                let found: Value = world.cluster.operator.json(&["services", "get", &world.tcp])?;
                ensure!(found["effective_transport"] == "kcp", "{found}");
                Ok(())
            });
        });
    }
}
