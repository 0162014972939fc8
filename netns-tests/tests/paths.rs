//! Tests what a source peer reports about the path to a target peer.
//!
//! The unit tests of `Link` check in virtual time when silence counts as an outage, and `scripts/bench --check
//! outages` measures how soon an outage and its end are reported.

// The slow tests let outages last in real time.
#![allow(clippy::disallowed_methods)]

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use netns_tests::agent::Cli;
use netns_tests::cluster::{Cluster, serve_through_tokyo};
use netns_tests::lab::Lab;
use netns_tests::topology::{API_PORT, Profile, SERVER_NET, TwoSites};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

const SILENCE: &str = "the target peer is not responding";

/// Succeeds if `status`, `services list` and `routes explain` agree that the path to tokyo works, or that it does not.
pub(crate) fn reports(operator: &Cli, works: bool) -> Result<()> {
    let status = operator.run(&["status"])?.stdout;
    ensure!(status.contains(SILENCE) != works, "{status}");
    let services: Value = operator.json(&["services", "list"])?;
    ensure!((services[0]["state"] == "active") == works, "{services}");
    let explained =
        operator.ok(&["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2", "--proto", "tcp"])?;
    ensure!(explained.contains(SILENCE) != works, "{explained}");
    Ok(())
}

fn with_one_service(name: &str, profile: Profile) -> (TwoSites, Cluster) {
    let sites = TwoSites::build(Lab::new(name).unwrap(), profile, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    serve_through_tokyo(&cluster.operator, &[SERVER_NET]).unwrap();
    (sites, cluster)
}

/// Makes the target peer's firewall drop all packets of the API connections that the source peer has open now. This
/// imitates connections that TCP's retransmit backoff has stalled during an outage. The source peer then needs a new
/// connection to detect that the outage has ended.
fn silence_present_connections(sites: &TwoSites) {
    let sockets = sites.london.sh(&format!("ss -Htn state connected dport = {API_PORT}")).unwrap();
    let ports = sockets.lines().map(|line| line.split_whitespace().nth(3).unwrap().rsplit_once(':').unwrap().1);
    let rules = ports.map(|port| format!("add rule inet outage stale tcp sport {port} tcp dport {API_PORT} drop\n"));
    sites.tokyo.sh(&format!("nft -f - <<'END'\n{}END", rules.collect::<String>())).unwrap();
}

/// Checks that the source peer reports two outages of the path to its target peer, and the recovery from each. One
/// outage is a firewall rule and the other a link that is down. Each continues for the duration `outage` after it is
/// reported.
fn assert_outages_are_reported(name: &str, outage: Duration) {
    let (sites, cluster) = with_one_service(name, Profile::CLEAN);
    wait("the path works", DEADLINE, || reports(&cluster.operator, true));
    let chains = ["cut", "stale"].map(|name| format!("chain {name} {{ type filter hook input priority -300; }};"));
    sites.tokyo.sh(&format!("nft 'table inet outage {{ {} }}'", chains.join(" "))).unwrap();
    for (cut, restore) in [
        ("nft add rule inet outage cut iifname to-london drop", "nft flush chain inet outage cut"),
        ("ip link set to-london down", "ip link set to-london up"),
    ] {
        sites.tokyo.sh(cut).unwrap();
        wait(&format!("the outage is reported after `{cut}`"), DEADLINE, || reports(&cluster.operator, false));
        thread::sleep(outage);
        silence_present_connections(&sites);
        sites.tokyo.sh(restore).unwrap();
        wait(&format!("the recovery is reported after `{restore}`"), DEADLINE, || reports(&cluster.operator, true));
    }
}

#[test]
fn an_outage_is_reported_and_a_new_connection_detects_its_end() {
    require!(PRODUCT);
    assert_outages_are_reported("outage", Duration::ZERO);
}

mod slow {
    use super::*;

    #[test]
    fn the_end_of_an_outage_is_reported_after_tcp_has_backed_off() {
        require!(PRODUCT);
        assert_outages_are_reported("long-outage", Duration::from_secs(12));
    }

    #[test]
    #[ignore = "takes twice as many minutes as MINUTES says, 5 by default, and needs a quiet machine"]
    fn packet_loss_on_a_long_path_is_not_reported_as_an_outage() {
        let minutes: u64 = std::env::var("MINUTES").map_or(5, |text| text.parse().unwrap());
        for loss in [0.02, 0.05] {
            let profile = Profile { loss, ..Profile::SATELLITE };
            let (_sites, cluster) = with_one_service("lossy", profile);
            thread::sleep(Duration::from_secs(60 * minutes));
            let events = cluster.operator.ok(&["events", "-o", "jsonl"]).unwrap();
            let alarms = events.lines().filter(|event| event.contains("TARGET_UNREACHABLE")).count();
            println!("{profile}: {alarms} false alarms in {minutes} min");
            assert!(alarms == 0 && events.contains("service.applied"), "{events}");
        }
    }
}
