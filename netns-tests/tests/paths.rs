//! What a source says of the path to a target.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use netns_tests::agent::Cli;
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::lab::Lab;
use netns_tests::probe::require;
use netns_tests::topology::{Profile, SERVER_NET, TwoSites};
use netns_tests::vendor::Grant;
use netns_tests::world::{PATIENCE, PRODUCT, wait};
use serde_json::Value;

/// Such a change is told by all commands.
const TOLD_WITHIN: Duration = Duration::from_secs(5);
const SILENCE: &str = "the target does not answer";

/// Whether `status`, `services list` and `routes explain` agree that the path of the only service works, or does not.
fn told(operator: &Cli, works: bool) -> Result<()> {
    let status = operator.run(&["status"])?.stdout;
    ensure!(status.contains(SILENCE) != works, "{status}");
    let services: Value = operator.json(&["services", "list"])?;
    ensure!((services[0]["state"] == "active") == works, "{services}");
    let explained =
        operator.ok(&["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2", "--proto", "tcp"])?;
    ensure!(explained.contains(SILENCE) != works, "{explained}");
    Ok(())
}

#[test]
fn a_path_that_breaks_is_told_within_5_s_and_that_it_works_again_too() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("paths").unwrap(), Profile::CLEAN, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    serve_through_tokyo(&cluster.operator, &[SERVER_NET]).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    wait("the path works", PATIENCE, || told(&cluster.operator, true));
    let drop_all = "table inet cut { chain input { type filter hook input priority -300; iifname to-london drop; }; }";
    for (what, cut, mend) in [
        ("packets are dropped", format!("nft '{drop_all}'"), "nft delete table inet cut"),
        ("the link is down", "ip link set to-london down".to_owned(), "ip link set to-london up"),
    ] {
        sites.tokyo.sh(&cut).unwrap();
        let took = wait(what, TOLD_WITHIN, || told(&cluster.operator, false));
        println!("{what}: told after {took:?}");
        // As long as it takes TCP to ask seldom.
        thread::sleep(Duration::from_secs(12));
        sites.tokyo.sh(mend).unwrap();
        let took = wait("it works again", TOLD_WITHIN, || told(&cluster.operator, true));
        println!("{what} no longer: told after {took:?}");
    }
}

/// On a path that is long and loses packets; for minutes, so not by default.
#[test]
#[ignore = "takes minutes"]
fn lost_packets_are_no_broken_path() {
    let minutes: u64 = std::env::var("MINUTES").map_or(5, |text| text.parse().unwrap());
    for loss in [0.02, 0.05] {
        let profile = Profile { loss, ..Profile::SATELLITE };
        let sites = TwoSites::build(Lab::new("lossy").unwrap(), profile, 1).unwrap();
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        serve_through_tokyo(&cluster.operator, &[SERVER_NET]).unwrap();
        let until = Instant::now() + Duration::from_secs(60 * minutes);
        while Instant::now() < until {
            thread::sleep(Duration::from_secs(10));
        }
        let events = cluster.operator.ok(&["events", "-o", "jsonl"]).unwrap();
        let said = events.lines().filter(|event| event.contains("TARGET_UNREACHABLE")).count();
        println!("{profile}: {said} false alarms in {minutes} min");
        assert!(said == 0 && events.contains("service.applied"), "{events}");
    }
}
