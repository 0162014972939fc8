//! Tests that only admitted hosts become members of the cluster.

use std::net::IpAddr;

use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::{API_PORT, ThreeSites};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::PRODUCT;
use serde_json::Value;

/// Starts a single-peer cluster on `host`, and returns its agent and a CLI with a separate config file.
fn bootstrapped(sites: &ThreeSites, host: &Host, address: IpAddr) -> (Agent, Cli) {
    let scratch = sites.lab.scratch();
    let license = scratch.join("license.json");
    if !license.exists() {
        Vendor::find().unwrap().issue(&Grant::default(), &license).unwrap();
    }
    let agent = Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap();
    let operator = Cli::new(host, &scratch.join(format!("operator-{}", host.name()))).unwrap();
    let (url, license) = (format!("http://{address}:{API_PORT}"), license.to_str().unwrap());
    operator.ok(&["bootstrap", "--url", &url, "--license-file", license, "--name", host.name()]).unwrap();
    (agent, operator)
}

#[test]
fn after_a_peer_is_deleted_a_licensed_host_needs_approval_to_join() {
    require!(PRODUCT);
    let sites = ThreeSites::build(Lab::new("approval").unwrap()).unwrap();
    let (_london, london) = bootstrapped(&sites, &sites.london, ThreeSites::LONDON);
    let (_tokyo, _) = bootstrapped(&sites, &sites.tokyo, ThreeSites::TOKYO);
    let (_oslo, oslo) = bootstrapped(&sites, &sites.oslo, ThreeSites::OSLO);
    london.ok(&["peers", "add", &ThreeSites::TOKYO.to_string()]).unwrap();
    let deleted = london.run(&["peers", "delete", "tokyo", "--yes"]).unwrap();

    let refused = oslo.run(&["peers", "add", &ThreeSites::LONDON.to_string()]).unwrap();
    assert!(refused.exit == 1 && refused.stderr.contains("waiting for approval"), "{}", refused.stderr);
    assert!(
        deleted.stderr.contains("`approval`, because the deleted host still has the license"),
        "{}",
        deleted.stderr
    );
    assert!(london.ok(&["cluster", "admission"]).unwrap().contains("tokyo was deleted"));
    let waiting: Vec<Value> = london.json(&["peers", "pending"]).unwrap();
    let identity: Value = oslo.json(&["cluster", "identity"]).unwrap();
    assert_eq!((waiting.len(), &waiting[0]["public_key"]), (1, &identity["public_key"]));

    assert!(london.ok(&["peers", "reject", "oslo"]).unwrap().contains("was rejected"));
    assert!(london.ok(&["peers", "approve", "oslo"]).unwrap().contains("has joined"));
    let joins: Vec<Value> = london.json(&["audit", "list", "--filter", "verb=joinByApproval"]).unwrap();
    assert_eq!((joins.len(), &joins[0]["actor"]), (1, &identity["peer_id"]));
    let reopened: Value = london.json(&["cluster", "admission", "license"]).unwrap();
    assert_eq!(reopened["mode"], "license");
}

#[test]
fn license_show_prints_the_signature_only_for_the_admin_scope() {
    require!(PRODUCT);
    let sites = ThreeSites::build(Lab::new("signature").unwrap()).unwrap();
    let (_london, admin) = bootstrapped(&sites, &sites.london, ThreeSites::LONDON);
    let document: Value = admin.json(&["license", "show"]).unwrap();
    let signature = document["signature"].as_str().unwrap();

    let made: Value = admin.json(&["credentials", "create", "--scopes", "peers.read"]).unwrap();
    let secret = sites.lab.scratch().join("secret");
    std::fs::write(&secret, made["client_secret"].as_str().unwrap()).unwrap();
    let reader = Cli::new(&sites.london, &sites.lab.scratch().join("reader")).unwrap();
    let (url, id) = (format!("http://{}:{API_PORT}", ThreeSites::LONDON), made["client_id"].as_str().unwrap());
    reader.ok(&["login", "--url", &url, "--client-id", id, "--client-secret-file", secret.to_str().unwrap()]).unwrap();
    for verb in ["show", "status"] {
        let shown = reader.ok(&["license", verb, "-j"]).unwrap();
        assert!(shown.contains(document["license_id"].as_str().unwrap()) && !shown.contains(signature), "{shown}");
    }
}
