//! Tests the operator's own credential: `login` stores it, `credentials replace` replaces it, and access is kept when
//! its issuer leaves.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SECRET, TOKYO, Workstation, mode};
use serde_json::{Value, json};

const MADE: &str = "cli_01FFFFFFFFFFFFFFFFFFFFFFFF";

/// Starts a fake agent, named london, that issues credentials. The credential in the config file was issued by
/// `issuer`.
fn lab(issuer: &str) -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let made = json!({"client_id":MADE,"client_secret":format!("{SECRET}2"),"scopes":["admin"]});
    agent.on("POST /v1/credentials", 201, made);
    let known = json!([{"client_id":"cli_1","scopes":["admin"],"description":"","issuer_peer_id":issuer},
        {"client_id":"cli_2","scopes":["peers.read"],"description":"monitoring","issuer_peer_id":issuer}]);
    agent.on("GET /v1/credentials", 200, json!({ "credentials": known }));
    agent.on("GET /v1/license", 200, json!({"license":{"customer_id":"cust_1"}}));
    agent.on("DELETE /v1/peers/self", 200, json!({"peer_id":LONDON}));
    let station = Workstation::with_cluster(&[(LONDON, agent.port), (TOKYO, agent.port)]);
    (agent, station)
}

fn entry(station: &Workstation) -> Value {
    let config: Value = serde_saphyr::from_str(&station.config_text()).unwrap();
    assert_eq!((&config["current_cluster"], mode(&station.config())), (&json!(CLUSTER), 0o600));
    config["clusters"][CLUSTER].clone()
}

fn order(agent: &FakeAgent, lines: [&str; 2]) -> [usize; 2] {
    let seen = agent.seen();
    lines.map(|line| seen.iter().position(|s| s.line == line).unwrap_or_else(|| panic!("no {line}")))
}

#[test]
fn login_stores_a_credential_created_with_the_recovery_token() {
    let (agent, _) = lab(LONDON);
    let station = Workstation::new();
    let url = agent.url();
    station
        .args(&["login", "--url", &url])
        .fails(2, "Error: cannot log in without a credential or a recovery token")
        .says("--recovery-token-file");
    let token = station.file("token", "rescue\n");
    let ran = station.args(&["login", "--url", &url, "--recovery-token-file", &token]).ok();
    assert!(ran.out.starts_with(&format!("Logged in to {CLUSTER} at london ({LONDON})\n")), "{}", ran.out);
    assert!(!format!("{}{}", ran.out, ran.err).contains(SECRET));
    let entry = entry(&station);
    assert_eq!((&entry["client_id"], &entry["customer_id"]), (&json!(MADE), &json!("cust_1")));
    let peers = entry["peers"].as_array().unwrap();
    assert_eq!((peers.len(), &peers[0]["endpoints"]), (2, &json!([url])), "{peers:?}");
    station.run("peers list").ok();
}

#[test]
fn login_stores_a_given_credential_only_if_it_works_and_keeps_other_fields() {
    let (agent, station) = lab(LONDON);
    station.run("peers list").ok();
    let before = station.config_text();
    let wrong = station.file("wrong", "sec_wrong");
    let login = |file: &str| station.args(&["login", "--client-id", "cli_1", "--client-secret-file", file]);
    login(&wrong).fails(5, "Error: bad credentials");
    assert_eq!(station.config_text(), before, "a cached token of the old secret must not validate the new one");
    let right = station.file("right", &format!("{SECRET}3\n"));
    login(&right).ok();
    let entry = entry(&station);
    assert_eq!((&entry["client_secret"], &entry["kept"]), (&json!(format!("{SECRET}3")), &json!("yes-it-is")));
    assert_eq!(agent.count("POST /v1/credentials"), 0);
}

#[test]
fn a_leaked_credential_is_replaced_and_then_revoked() {
    let (agent, station) = lab(LONDON);
    agent.on("DELETE /v1/credentials/cli_1", 200, json!({"deleted":true}));
    let ran = station.run("credentials replace --yes").ok();
    assert_eq!(ran.out, format!("Credential cli_1 was revoked. Its replacement {MADE} is stored in the config file\n"));
    assert_eq!(entry(&station)["client_id"], MADE);
    let [made, ended] = order(&agent, ["POST /v1/credentials", "DELETE /v1/credentials/cli_1"]);
    assert!(made < ended);
    assert_eq!(
        agent.one("DELETE /v1/credentials/cli_1").headers["authorization"],
        "Bearer token-2",
        "the new credential revokes the old one"
    );
}

#[test]
fn a_new_credential_is_stored_before_the_issuer_of_the_current_one_is_deleted() {
    let (agent, station) = lab(TOKYO);
    let request = format!("DELETE /v1/peers/{TOKYO}");
    let asked = station.at_terminal("peers delete tokyo", "n\n").out;
    for goes in [
        "credential cli_1 (admin): this is yours, and a replacement is stored first",
        "credential cli_2 (peers.read, monitoring)",
    ] {
        assert!(asked.contains(goes), "{goes}: {asked}");
    }
    assert_eq!((agent.count("POST /v1/credentials"), agent.count(&request)), (0, 0));
    station.run("peers delete tokyo --dry-run");
    assert_eq!(entry(&station)["client_id"], "cli_1");
    let ran = station.run("peers delete tokyo --yes").ok();
    assert_eq!(ran.out, format!("Peer {TOKYO} deleted\n"));
    let entry = entry(&station);
    let listed: Vec<&Value> = entry["peers"].as_array().unwrap().iter().map(|p| &p["peer_id"]).collect();
    assert_eq!((&entry["client_id"], listed), (&json!(MADE), vec![&json!(LONDON)]));
    let [made, deleted] = order(&agent, ["POST /v1/credentials", &request]);
    assert!(made < deleted);
}

#[test]
fn an_agent_leaves_only_after_a_credential_from_another_peer_is_stored() {
    let (agent, station) = lab(LONDON);
    let refused = json!({"error":"peer tokyo cannot be reached","code":"PEER_UNREACHABLE"});
    agent.on(&format!("POST /v1/credentials @{TOKYO}"), 422, refused);
    let stays = station.run("remove-self --yes");
    let stays = stays.fails(
        1,
        "Error: refusing to remove this peer: it issued your credential, which would become invalid and lock you out",
    );
    stays.says("peer tokyo cannot be reached");
    assert_eq!(agent.count("DELETE /v1/peers/self"), 0);
    let made = json!({"client_id":MADE,"client_secret":format!("{SECRET}2"),"scopes":["admin"]});
    agent.on(&format!("POST /v1/credentials @{TOKYO}"), 201, made);
    let leaves = station.run("remove-self --yes").ok();
    assert_eq!(leaves.out, format!("Peer {LONDON} left the cluster, and its agent is shutting down\n"));
    leaves.says(&format!("Name of {LONDON}: london"));
    let entry = entry(&station);
    assert_eq!((&entry["client_id"], &entry["peers"][0]["peer_id"]), (&json!(MADE), &json!(TOKYO)));
}

#[test]
fn a_request_is_retried_while_the_peer_does_not_know_the_credential_yet() {
    let (agent, station) = lab(LONDON);
    let line = format!("POST /v1/credentials @{TOKYO}");
    agent.on(&line, 401, json!({"error":"credential cli_1 is not known here","code":"UNAUTHORIZED"}));
    let hearing = agent.clone();
    std::thread::spawn(move || {
        while hearing.count("POST /v1/credentials") < 3 {
            std::thread::yield_now();
        }
        hearing.on(&line, 201, json!({"client_id":MADE,"client_secret":format!("{SECRET}2"),"scopes":["admin"]}));
    });
    station.run("remove-self --yes").ok();
    assert_eq!(entry(&station)["client_id"], MADE);
}

#[test]
fn a_credential_of_another_issuer_is_left_alone() {
    let (agent, station) = lab(LONDON);
    station.run("peers delete tokyo --yes").ok();
    assert_eq!((agent.count("POST /v1/credentials"), entry(&station)["client_id"].clone()), (0, json!("cli_1")));
}

#[test]
fn a_forced_init_switches_to_the_new_cluster_with_a_valid_credential() {
    let (agent, station) = lab(TOKYO);
    let new = "clu_01AAAAAAAAAAAAAAAAAAAAAAAA";
    agent.on("POST /v1/cluster/init", 200, json!({"cluster_id":new,"was_created":true,"message":"created"}));
    station.run("cluster init --force --yes").ok();
    let config: Value = serde_saphyr::from_str(&station.config_text()).unwrap();
    let entry = &config["clusters"][new];
    assert_eq!((&config["current_cluster"], &entry["client_id"]), (&json!(new), &json!(MADE)));
    assert_eq!((entry["peers"].as_array().unwrap().len(), &entry["peers"][0]["peer_id"]), (1, &json!(LONDON)));
    assert_eq!(config["clusters"][CLUSTER]["client_id"], "cli_1", "the old cluster's entry keeps its credential");
}

#[test]
fn the_license_of_an_agent_that_may_not_get_the_credential_is_shown_without_it() {
    let (agent, station) = lab(LONDON);
    station.write_config(&format!("{}    pinned_keys: {{{LONDON}: key}}\n", station.config_text()), 0o600);
    let shown = station.args(&["license", "status", "--url", &agent.url(), "-j"]).ok().json();
    assert_eq!(shown, json!({"license_id":"lic_1","cluster_id":CLUSTER,"state":"unknown"}));
    assert_eq!(station.args(&["license", "status", "--url", &agent.url(), "--peer", TOKYO]).code, 4);
    assert_eq!(agent.count("POST /v1/oauth/token"), 0);
}
