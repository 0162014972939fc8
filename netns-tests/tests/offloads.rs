//! Tests the setting `UDP_SEGMENTATION`, and the offloads that `doctor` suggests.

use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::bulk;
use netns_tests::datagram::{DatagramService, stream};
use netns_tests::deadline::take_priority;
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, World, eventually, wait};
use serde_json::Value;
use std::time::Duration;

#[test]
fn no_datagrams_are_passed_to_the_kernel_together_if_segmentation_is_off() {
    require!(PRODUCT);
    let mut world = World::new("segmentation", Profile::CLEAN);
    world.cluster.operator.ok(&["services", "update", &world.tcp, "--transport", "kcp", "--wait"]).unwrap();
    let is_segmented = |world: &World| {
        world.wait_until_carried(DEADLINE);
        let chain =
            "chain out { type filter hook postrouting priority 200; udp sport 51840 meta length > 2000 counter; }";
        world.sites.london.sh(&format!("nft 'table inet sizes {{ {chain}; }}'")).unwrap();
        bulk::push_exactly(&world.sites.client, at(SERVER, BULK_PORT), 1, 2 << 20).unwrap();
        let listed = world.sites.london.sh("nft list table inet sizes; nft delete table inet sizes").unwrap();
        !listed.contains("packets 0 ")
    };
    assert!(is_segmented(&world));
    let mut settings = world.cluster.london.settings().clone();
    settings.environment.insert("UDP_SEGMENTATION".to_owned(), "off".to_owned());
    world.cluster.london.stop().unwrap();
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    assert!(!is_segmented(&world));
}

#[test]
fn doctor_suggests_joining_datagrams_only_after_a_fast_flow_and_its_command_works() {
    require!(PRODUCT);
    take_priority();
    let world = World::new("offloads", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let check = || {
        let output = world.cluster.operator.run(&["doctor", "-j"]).unwrap().stdout;
        let checks: Vec<Value> = serde_json::from_str(&output).unwrap();
        checks.into_iter().find(|check| check["id"] == "kernel.offload").unwrap()
    };
    assert_eq!(check()["status"], "pass");
    let to = at(SERVER, 9100);
    let sink = DatagramService::udp_sink(&world.sites.server, to).unwrap();
    wait("doctor suggests the offloads", 2 * DEADLINE, || {
        stream(&world.sites.client, &sink, to, 200, 1, Duration::from_secs(6))?;
        ensure!(check()["status"] == "warn");
        Ok(())
    });
    let fix = check()["fix"].as_str().unwrap().to_owned();
    assert!(fix.starts_with("ethtool -K to-client ") && fix.contains("rx-udp-gro-forwarding on"), "{fix}");
    world.sites.london.sh(&fix).unwrap();
    eventually("the suggestion ends", DEADLINE, || check()["status"] == "pass");
}
