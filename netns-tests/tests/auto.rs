//! Tests `--transport auto` on a real network. The agent chooses a transport from the properties of the path, reports
//! the reason, and avoids UDP while UDP is blocked.
//!
//! The unit test of `choice` checks the thresholds, and `scripts/bench --check auto` measures how long the fallback
//! takes.

use anyhow::{Result, ensure};
use netns_tests::agent::Cli;
use netns_tests::probe::require;
use netns_tests::service::seen_from_within;
use netns_tests::topology::{Profile, SERVER, TOKYO_LAN, at};
use netns_tests::world::{DEADLINE, MIRROR_PORT, PRODUCT, World, wait};
use serde_json::Value;
use std::time::Duration;

const FAR: Profile = Profile { name: "far", rtt: Duration::from_millis(20), rate_mbps: Some(50), ..Profile::CLEAN };

/// Waits until the `auto` service has chosen `transport`, and the reason that it reports for the choice contains
/// `words`.
#[track_caller]
fn wait_for_choice(operator: &Cli, service: &str, transport: &str, words: &str) {
    wait(&format!("the service uses {transport} because {words}"), DEADLINE, || -> Result<()> {
        let found: Value = operator.json(&["services", "get", service])?;
        let reason = found["transport_reason"].as_str().unwrap_or_default();
        ensure!(found["effective_transport"] == transport && reason.contains(words), "{found}");
        Ok(())
    });
}

#[test]
fn a_distant_target_uses_kcp_and_falls_back_to_tcp_if_udp_is_blocked_inbound() {
    if !require(&PRODUCT) {
        return;
    }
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
