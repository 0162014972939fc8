//! Tests two real agents on opposite ends of a WAN, controlled by the real CLI.

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::cluster::Cluster;
use netns_tests::lab::{Capture, Lab, contains};
use netns_tests::topology::{Profile, TwoSites};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::{Value, json};

#[test]
fn agents_join_over_the_wan_and_no_secret_crosses_it_unencrypted() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("join").unwrap(), Profile::OCEAN, 1).unwrap();
    let capture = Capture::start(&sites.london, "wan-tokyo", sites.lab.scratch()).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let peers: Vec<Value> = cluster.operator.json(&["peers", "list"]).unwrap();
    let seen = capture.stop().unwrap();

    let names: Vec<&str> = peers.iter().filter_map(|peer| peer["name"].as_str()).collect();
    assert_eq!(names, ["london", "tokyo"]);
    assert!(contains(&seen, b"/v1/"), "the capture shows the handshake's HTTP");
    for secret in secrets(&sites, &cluster) {
        assert!(!contains(&seen, secret.as_bytes()), "{}... crossed the WAN unencrypted", &secret[..8]);
    }
}

#[test]
fn a_peer_announces_its_shutdown_and_does_not_wait_for_an_unreachable_peer() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("stops").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let tokyo_at_london = || {
        let status: Value = operator.json(&["cluster", "status"]).unwrap();
        let tokyo = status["peers"].as_array().unwrap().iter().find(|peer| peer["name"] == "tokyo").unwrap().clone();
        (tokyo["status"].clone(), tokyo["reason"].clone(), status["warnings"].clone())
    };
    assert_eq!(tokyo_at_london(), (json!("healthy"), json!(null), json!([])));
    tokyo.stop().unwrap();
    let warning = json!(["peer tokyo is unhealthy: stopped"]);
    assert_eq!(tokyo_at_london(), (json!("unhealthy"), json!("stopped"), warning));
    wait("an event that names the reason", DEADLINE, || {
        let events = operator.ok(&["events", "--type", "peer.unhealthy"])?;
        ensure!(events.contains("reason=stopped"), "{events}");
        Ok(())
    });
    let tokyo = Agent::start(&sites.tokyo, AgentSettings::new(sites.lab.scratch(), "tokyo")).unwrap();
    let took = wait("healthy again", DEADLINE, || {
        let (status, reason, _) = tokyo_at_london();
        ensure!(status == "healthy" && reason.is_null(), "{status}: {reason}");
        Ok(())
    });
    println!("healthy {took:?} after its start");

    sites.london.ip("link set to-tokyo down").unwrap();
    let log = tokyo.settings().log();
    assert!(tokyo.stop().unwrap().success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(!log.contains("did not stop within"), "the shutdown ran into its timeout:\n{log}");
    assert!(!log.contains("aborted the API requests"), "the API server waited for the peer:\n{log}");
    drop(london);
}

/// Returns the client secrets in the operator's config file, and both recovery tokens.
fn secrets(sites: &TwoSites, cluster: &Cluster) -> Vec<String> {
    let read = |path| std::fs::read_to_string(path).unwrap();
    let config = read(sites.lab.scratch().join("operator/.config/arctic/config.yaml"));
    let mut secrets: Vec<String> = config
        .lines()
        .filter_map(|line| line.trim().strip_prefix("client_secret: "))
        .map(|secret| secret.trim_matches(['"', '\'']).to_owned())
        .collect();
    assert!(!secrets.is_empty(), "no client secret in {config}");
    for agent in [&cluster.london, &cluster.tokyo] {
        secrets.push(read(agent.settings().recovery_token()).trim().to_owned());
    }
    assert!(secrets.iter().all(|secret| secret.len() >= 32), "a secret is too short to look for");
    secrets
}
