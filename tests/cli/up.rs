//! Tests `up` on an agent that is already a member of a cluster, `peers invite`, and `routes add --via`.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SVC, TOKYO, Workstation};
use arctic_core::model::{Invitation, Rng, SigningKey};
use serde_json::{Value, json};

fn lab() -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let made = json!({"invitation":"inv_hidden","expires_at":"2026-01-01T00:00:00Z"});
    agent.on("POST /v1/invitations", 201, made);
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    (agent, station)
}

#[test]
fn up_on_a_member_changes_nothing_and_prints_a_join_command_into_a_pipe_unless_told_not_to() {
    let (agent, station) = lab();
    let before = station.config_text();
    let text = format!("london is a member of cluster {CLUSTER} already; nothing was changed\n");
    assert_eq!(station.args(&["up", "--no-invite", "--url", &agent.url()]).ok().out, text);
    assert!(station.args(&["up", "--no-invite", "--url", &agent.url(), "-j"]).ok().json()["invitation"].is_null());
    assert_eq!(agent.count("POST /v1/invitations"), 0);
    let up = station.args(&["up", "--url", &agent.url(), "--trace"]).ok();
    assert!(up.out.starts_with(&text), "{}", up.out);
    assert!(up.out.contains("\n  arctic up --join inv_hidden\n"), "{}", up.out);
    assert!(!up.err.contains("hidden") && up.err.contains("\"invitation\":\"inv_***\""), "{}", up.err);
    assert_eq!(station.config_text(), before);
    let object = station.args(&["up", "--url", &agent.url(), "-j"]).ok().json();
    assert_eq!((&object["invitation"], &object["name"]), (&json!("inv_hidden"), &json!("london")));
    assert_eq!(station.run("peers invite").ok().out, "arctic up --join inv_hidden\n");
}

#[test]
fn an_agent_that_is_too_old_for_a_request_is_reported_with_the_upgrade_step() {
    let (agent, station) = lab();
    agent.on("POST /v1/invitations", 404, json!({"error":"no endpoint /v1/invitations","code":"NOT_FOUND"}));
    let identity = |version| json!({"peer_id":"","public_key":"","license_id":"","cluster_id":"","version":version});
    agent.on("GET /v1/cluster/identity", 200, identity("v0.7.0"));
    station.run("peers invite").fails(1, "Error: no endpoint /v1/invitations");

    agent.on("GET /v1/cluster/identity", 200, identity("v0.6.0"));
    let text = &format!("Error: the agent at {} runs v0.6.0, which is too old for this program", agent.url());
    station.run("peers invite").fails(1, text).says("upgrade that agent to 0.7.0 first");

    let refusal = json!({"error":"unknown field `invitation`","code":"INVALID_REQUEST"});
    agent.on("POST /v1/bootstrap", 400, refusal);
    let mut rng = Rng::from_seed([1; 32]);
    let key = SigningKey::from_seed([2; 32]).public();
    let at = vec!["10.0.0.1".parse().unwrap()];
    let invitation = Invitation::mint(CLUSTER.parse().unwrap(), key, at, &mut rng).reveal();
    station.args(&["up", "--url", &agent.url(), "--join", &invitation]).fails(1, text);
    assert_eq!(
        agent.one("POST /v1/bootstrap").json(),
        json!({ "invitation": *invitation, "description": crate::fake::own_description() })
    );
}

#[test]
fn invalid_arguments_are_rejected_before_any_request() {
    let (agent, station) = lab();
    let up = |more: &[&str]| station.args(&[&["up", "--url", &agent.url()], more].concat());
    up(&["--join", "inv_hidden"])
        .fails(2, "Error: the invitation after --join is not valid: the invitation is incomplete or damaged");
    up(&["--join", "london"]).fails(
        2,
        "Error: the invitation after --join is not valid: the text is not an invitation; invitations begin with inv_",
    );
    assert_eq!(up(&["--join", "inv_hidden", "--license-file", "l.json"]).code, 2);
    up(&["--dry-run"])
        .fails(2, "Error: up does not support --peer or --dry-run: it sets up the local agent, or the agent at --url");
    assert!(agent.seen().is_empty());
}

#[test]
fn a_route_via_a_peer_reuses_or_creates_the_service() {
    let (agent, station) = lab();
    let found = station.run("routes add 10.9.0.0/16 --via tokyo").ok();
    assert_eq!(found.out, "Route added successfully: ID=6, Priority=100\n");
    found.says("  arctic routes add --service l2t --dest-cidr 10.9.0.0/16");
    assert_eq!(agent.count("POST /v1/services"), 0);
    let sent = agent.one(&format!("POST /v1/services/{SVC}/routes")).json();
    assert_eq!(sent["routes"][0]["dest_cidr"], "10.9.0.0/16");

    agent.on("GET /v1/services", 200, json!({"services":[]}));
    let made = station.run("routes add --source-cidr 10.1.0.0/16 --via tokyo").ok();
    made.says("Service l2t created.");
    made.says("  arctic services create --target-peer tokyo --name l2t --transport auto");
    made.says("  arctic routes add --service l2t --source-cidr 10.1.0.0/16");
    let sent = agent.one("POST /v1/services").json();
    assert_eq!(sent, json!({ "target_peer_id": TOKYO, "transport_type": "auto" }));

    agent.on("POST /v1/services", 400, json!({"error":"no","code":"INVALID_TRANSPORT"}));
    station.run("routes add 10.1.0.0/16 --via tokyo").fails(2, "Error: no");
}

#[test]
fn the_equivalent_of_a_route_via_a_peer_has_all_its_options() {
    let (_agent, station) = lab();
    let added = station.run("routes add 10.9.0.0/16 --via tokyo --priority 7 --ports tcp/22").ok();
    added.says("  arctic routes add --service l2t --dest-cidr 10.9.0.0/16 --ports tcp/22 --priority 7\n");
}

#[test]
fn a_route_via_a_peer_reports_ambiguous_or_invalid_arguments() {
    let (agent, station) = lab();
    let service = |id: &str, name: &str| json!({"id":id,"name":name,"source_peer_id":LONDON,"target_peer_id":TOKYO});
    let two: Vec<Value> = vec![service(SVC, "slow"), service("svc_2", "fast")];
    agent.on("GET /v1/services", 200, json!({ "services": two }));
    let refused = station.run("routes add 10.9.0.0/16 --via tokyo");
    refused.fails(2, "Error: 2 services lead to this peer; select one with --service").says("slow, fast");
    station.run("routes add --via tokyo").fails(2, "Error: --source-cidr or --dest-cidr is required");
    station.run("routes add 10.9.1.1/16 --via tokyo").says("did you mean 10.9.0.0/16?");
    station.run("routes add 10.9.0.0/16 --via paris").fails(1, "Error: peer not found");
    assert_eq!(station.run("routes add 10.9.0.0/16 --via tokyo --service l2t").code, 2);
    assert_eq!(
        station.run("routes add 10.9.0.0/16 --service slow").ok().out,
        "Route added successfully: ID=6, Priority=100\n"
    );
    assert_eq!(agent.count("POST /v1/services"), 0);
}
