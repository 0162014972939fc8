//! Rolling upgrades from the last release, which `scripts/test --long` builds from its commit. `scripts/sweep --gateways
//! --upgrade-from PROGRAM` runs more seeds.

use std::path::PathBuf;

use netns_tests::comparison::{Comparison, Program, Scope, ServerPair, Subject, UpgradeMethod};
use netns_tests::deadline::take_priority;
use netns_tests::world::PRODUCT;

fn last_release() -> PathBuf {
    let program = std::env::var_os("ARCTIC_LAST_RELEASE_BIN").map(PathBuf::from).filter(|path| path.is_file());
    program.expect("the last release is not built; run `source scripts/testing.sh` and then `build_last_release`")
}

/// The seed must draw the method and generate the settings, so that a change of the generator cannot drop a case.
fn assert_gateways_upgrade(seed: u64, method: UpgradeMethod, settings: &[&str]) {
    require!(PRODUCT);
    assert_eq!(UpgradeMethod::draw(seed), method);

    let comparison = Comparison::run(seed, Scope::UpgradeFrom(last_release()));
    assert!(comparison.passed(), "{comparison}");
    for setting in settings {
        assert!(comparison.is_configured_with(setting), "the seed must generate {setting}");
    }
}

fn assert_servers_upgrade(seed: u64, method: UpgradeMethod) {
    require!(PRODUCT);
    assert_eq!(UpgradeMethod::draw(seed), method);

    // If a reload has to wait for a processor until the capture's lease has ended, the traffic takes the wire.
    take_priority();
    let pair = ServerPair::run(seed, Subject { program: Program::UpgradedFrom(last_release()), ..Subject::default() });
    assert!(pair.passed(), "{pair}");
}

#[test]
fn gateways_keep_their_kcp_connections_and_their_guard_through_reloads() {
    let settings = ["transport: \"kcp\"", "tcp_as_packets: false", "fails_closed: true"];
    assert_gateways_upgrade(1, UpgradeMethod::Reload, &settings);
}

#[test]
fn gateways_keep_the_tcp_connections_of_a_route_for_everything_through_reloads() {
    let settings = ["transport: \"tcp\"", "tcp_as_packets: false", "routes_everything: true"];
    assert_gateways_upgrade(27, UpgradeMethod::Reload, &settings);
}

#[test]
fn gateways_keep_tcp_as_packets_if_the_far_end_reloads_first() {
    assert_gateways_upgrade(8, UpgradeMethod::Reload, &["tcp_as_packets: true", "far_end_reloads_first: true"]);
}

#[test]
fn gateways_keep_their_guard_through_restarts() {
    assert_gateways_upgrade(19, UpgradeMethod::Restart, &["transport: \"auto\"", "fails_closed: true"]);
}

#[test]
fn inline_servers_keep_their_connections_through_reloads() {
    assert_servers_upgrade(8, UpgradeMethod::Reload);
}

#[test]
fn inline_servers_use_the_wire_during_restarts_and_are_carried_again() {
    assert_servers_upgrade(22, UpgradeMethod::Restart);
}
