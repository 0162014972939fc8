//! Tests that a restricted member neither gets nor supplies the operator's credential.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SECRET, TOKYO, Workstation, london, tokyo};
use serde_json::{Value, json};

const BRANCH: &str = "peer_01MAXRX8CAE9SQ8WKHXWB8YHJB";

/// Starts an administrator and a restricted member. The config file has no pins, and lists the member first.
fn lab() -> (FakeAgent, FakeAgent, Workstation) {
    let (office, branch) = (FakeAgent::start(), FakeAgent::start());
    let row = json!({"id":BRANCH,"name":"branch","self_name":"branch","status":"healthy"});
    office.on("GET /v1/peers", 200, json!({"peers":[london(), row, tokyo()]}));
    branch.on("GET /v1/cluster/identity", 200, json!({"peer_id":BRANCH,"cluster_id":CLUSTER}));
    for (agent, client_id) in [(&office, "cli_office"), (&branch, "cli_branch")] {
        agent.on("POST /v1/credentials", 201, json!({"client_id":client_id,"client_secret":SECRET}));
        agent.on("GET /v1/license", 200, json!({"license":{"customer_id":"cust_1"}}));
    }
    let station = Workstation::with_cluster(&[(BRANCH, branch.port), (LONDON, office.port)]);
    (office, branch, station)
}

fn config(station: &Workstation) -> Value {
    serde_saphyr::from_str(&station.config_text()).unwrap()
}

#[track_caller]
fn assert_got_no_secret(agent: &FakeAgent) {
    for seen in agent.seen() {
        let has_token = ["authorization", "x-arctic-recovery"].iter().any(|name| seen.headers.contains_key(*name));
        assert!(!has_token && seen.body.is_empty(), "{seen:?}");
    }
}

#[test]
fn the_cli_never_chooses_a_restricted_member() {
    let (office, branch, station) = lab();
    let peer = |name: &str, port: u16| format!("  - {{ name: {name}, endpoints: ['127.0.0.1:{port}'] }}\n");
    let alone = format!("version: v1\npeers:\n{}", peer("branch", branch.port));
    let both = alone.clone() + &peer("london", office.port);
    for auth in ["", "--recovery-token rescue"] {
        station.run(&format!("peers list {auth}")).ok();
        for text in [&alone, &both] {
            station.run(&format!("compose diff {} {auth}", station.file("cluster.yaml", text))).ok();
        }
    }
    assert!(station.run("dashboard --no-open").ok().out.starts_with(&office.url()));
    assert_eq!(station.run(&format!("config set default_peer {BRANCH}")).code, 2);
    assert_got_no_secret(&branch);
}

#[test]
fn a_restricted_member_at_the_url_gets_no_credential_of_another_peer() {
    let (_office, branch, station) = lab();
    let login = format!("login --client-id cli_1 --client-secret-file {}", station.file("secret", SECRET));
    for line in ["peers list", "peers list --token t", "dashboard", "dashboard --token t", &login] {
        let refused = station.run(&format!("{line} --url {}", branch.url()));
        assert!(refused.code == 5 && refused.err.contains("AGENT_RESTRICTED"), "{line}: {}", refused.err);
    }
    assert_got_no_secret(&branch);
}

#[test]
fn the_replacement_of_a_credential_comes_from_an_administrator() {
    let (office, _branch, station) = lab();
    office.on("GET /v1/credentials", 200, json!({"credentials":[{"client_id":"cli_1","issuer_peer_id":LONDON}]}));
    office.on("DELETE /v1/peers/self", 200, json!({}));
    let (before, leave) = (station.config_text(), format!("remove-self --yes --url {}", office.url()));
    station.run(&leave).ok();
    assert_eq!(office.one("POST /v1/credentials").headers["x-arctic-target-peer"], TOKYO);

    station.write_config(&before, 0o600);
    office.on("GET /v1/peers", 200, json!({"peers":[london(), {"id":BRANCH}]}));
    station.run(&leave).says("only restricted members would remain");
    assert_eq!(office.count("DELETE /v1/peers/self"), 1);
}

#[test]
fn proxied_responses_of_a_restricted_member_leave_the_config_file_alone() {
    let (office, _branch, station) = lab();
    office.on("POST /v1/cluster/credentials/rotate", 200, json!({"client_id":"cli_9","client_secret":"sec_9"}));
    office.on("POST /v1/cluster/init", 200, json!({ "cluster_id": CLUSTER }));
    station.run("peers list").ok();
    let before = config(&station);
    for line in [
        "credentials replace",
        "credentials rotate --update-config",
        "cluster init --force",
        "peers add 127.0.0.9",
        "peers delete london",
    ] {
        station.run(&format!("{line} --yes --peer {BRANCH}")).says("is a restricted member");
        assert_eq!(config(&station), before, "{line}");
    }
}

#[test]
fn logins_to_a_restricted_member_and_to_an_administrator_stay_apart_in_either_order() {
    let (office, branch, _) = lab();
    branch.on("GET /v1/peers", 200, json!({"peers":[{"id":TOKYO,"endpoints":["127.0.0.66:8080"]}]}));
    for agents in [[&office, &branch], [&branch, &office]] {
        let station = Workstation::new();
        for agent in agents {
            station.run(&format!("login --recovery-token rescue --url {}", agent.url())).ok();
        }
        let config = config(&station);
        assert_eq!(config["current_cluster"], CLUSTER);
        assert_eq!([CLUSTER, BRANCH].map(|key| &config["clusters"][key]["client_id"]), ["cli_office", "cli_branch"]);
        assert!(!station.config_text().contains("127.0.0.66"));
    }
}

#[test]
fn a_restricted_member_gains_nothing_by_issuing_the_client_id_of_an_administrator() {
    let (_office, branch, station) = lab();
    station.run("peers list").ok();
    branch.on("POST /v1/credentials", 201, json!({"client_id":"cli_1","client_secret":"sec_9"}));
    station.run(&format!("login --recovery-token rescue --url {}", branch.url())).ok();
    station.run(&format!("peers list --url {}", branch.url())).says("AGENT_RESTRICTED");
    station.run("peers list").ok();
}

#[test]
fn compose_does_not_bootstrap_a_restricted_member_that_poses_as_a_new_agent() {
    let (office, branch, station) = lab();
    branch.on("GET /v1/cluster/identity", 200, json!({}));
    let peers = [("london", office.port), ("branch", branch.port)]
        .map(|(name, port)| json!({"name":name,"endpoints":[format!("127.0.0.1:{port}")]}));
    let file = station.file("cluster.yaml", &json!({"version":"v1","peers":peers}).to_string());
    station.args(&["compose", "diff", &file]).ok().says("peer branch is skipped");
}

#[test]
fn a_credential_of_an_earlier_release_goes_to_the_member_only_if_the_administrators_reject_it() {
    let (office, branch, station) = lab();
    office.on("POST /v1/oauth/token", 500, json!({"error":"no","code":"INTERNAL"}));
    assert_ne!(station.run("dashboard --no-open").code, 0);
    assert_got_no_secret(&branch);
    office.on("POST /v1/oauth/token", 401, json!({"error":"no","code":"UNAUTHORIZED"}));
    assert!(station.run("dashboard --no-open").ok().out.starts_with(&branch.url()));
}
