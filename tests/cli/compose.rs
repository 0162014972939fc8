//! Tests `arctic compose` without a cluster: commands that only read the file, and errors that occur before any change.

use crate::fake::{FakeAgent, LONDON, SECRET, SVC, TOKYO, Workstation, closed_port, ran};
use serde_json::{Value, json};

const GOOD: &str = "version: v1\npeers:\n  - { name: syd, endpoints: [\"203.0.113.10:8080\"] }\n  - { name: fra, endpoints: [\"198.51.100.7:8080\"] }\n\nservices:\n  - name: s2f\n    source_peer: syd\n    target_peer: fra\n    routes:\n      - { dest_cidr: 10.0.0.0/8 }\n";

#[test]
fn a_valid_file_is_ok_and_findings_have_line_column_caret_and_suggestion() {
    let station = Workstation::new();
    let good = station.file("cluster.yaml", GOOD);
    let ran = station.args(&["compose", "validate", &good]).ok();
    assert_eq!(ran.out, format!("Validating {good}...\nOK - 2 peers, 1 services, 1 routes\n"));
    let bad = station.file("bad.yaml", &GOOD.replace("target_peer: fra", "target_per: fra"));
    let ran = station.args(&["compose", "validate", &bad]);
    assert_eq!(ran.code, 1);
    assert_eq!(
        ran.err.lines().take(4).collect::<Vec<_>>()[..],
        [
            format!("{bad}:7:5: error: a service must have the key `target_peer`").as_str(),
            "    7 |   - name: s2f",
            "      |     ^^^^",
            format!("{bad}:9:5: error: unknown key `target_per` in a service").as_str(),
        ]
    );
    assert!(
        ran.err.contains("    9 |     target_per: fra\n      |     ^^^^^^^^^^\n  did you mean target_peer?\n"),
        "{}",
        ran.err
    );
    assert!(ran.err.contains(&format!("Error: {bad} is not valid: 2 errors")), "{}", ran.err);
    let object = station.args(&["compose", "validate", &bad, "-j"]);
    let findings: Value = serde_json::from_str(&object.err).unwrap();
    assert_eq!(
        (object.out.as_str(), &findings["details"]["findings"][1]["suggestion"]),
        ("", &json!("did you mean target_peer?"))
    );
    let warned = station.file("warned.yaml", &GOOD.replace("203.0.113.10", "127.0.0.1"));
    assert!(station.args(&["compose", "validate", &warned]).ok().err.contains("warning: 127.0.0.1:8080"));
    assert_eq!(station.args(&["compose", "validate", &warned, "--strict"]).code, 1);
}

#[test]
fn fmt_prints_writes_or_checks() {
    let station = Workstation::new();
    let loose = station.file("loose.yaml", "peers: # all\n- {endpoints: [a], name: x}\nversion: v1\n");
    let canonical = "version: v1\n\npeers:  # all\n  - { name: x, endpoints: [a] }\n";
    assert_eq!(station.args(&["compose", "fmt", &loose]).ok().out, canonical);
    station.args(&["compose", "fmt", &loose, "--check"]).fails(1, &format!("Error: {loose} is not formatted"));
    assert_eq!(station.args(&["compose", "fmt", &loose, "--write"]).ok().out, "");
    assert_eq!(std::fs::read_to_string(&loose).unwrap(), canonical);
    assert_eq!(station.args(&["compose", "fmt", &loose, "--check"]).ok().out, "");
}

#[test]
fn init_writes_a_valid_starter_once() {
    let station = Workstation::new();
    let path = station.path("new.yaml").display().to_string();
    station.args(&["compose", "init", "--file", &path]).ok();
    station.args(&["compose", "validate", &path, "--strict"]).ok();
    station.args(&["compose", "fmt", &path, "--check"]).ok();
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.starts_with("# yaml-language-server: $schema="), "{text}");
    station.args(&["compose", "init", "--file", &path]).fails(1, &format!("Error: {path} already exists"));
    station.args(&["compose", "init", "--file", &path, "--force"]).ok();
}

#[test]
fn schema_and_graph_need_no_agent() {
    let station = Workstation::new();
    let schema = station.run("compose schema").ok().json();
    assert_eq!(schema["$schema"], "https://json-schema.org/draft/2020-12/schema");
    let file = station.file("cluster.yaml", GOOD);
    assert!(station.args(&["compose", "graph", &file]).ok().out.starts_with("graph LR\n"));
    assert!(station.args(&["compose", "graph", &file, "-o", "dot"]).ok().out.starts_with("digraph cluster {\n"));
    station.run("peers list -o dot").fails(2, "Error: -o dot and -o mermaid work only with `arctic compose graph`");
}

#[test]
fn variables_come_from_the_env_file_or_the_environment() {
    let station = Workstation::new();
    let file = station.file("cluster.yaml", &GOOD.replace("203.0.113.10:8080", "${SYD}"));
    let ran = station.args(&["compose", "validate", &file]);
    assert!(ran.err.contains(":3:30: error: the variable ${SYD} is not set"), "{}", ran.err);
    let env = station.file("env", "SYD=203.0.113.10\n");
    station.args(&["compose", "validate", &file, "--env-file", &env]).ok();
    assert!(station.command(&["compose", "validate", &file]).env("SYD", "a").output().unwrap().status.success());
}

#[test]
fn nothing_is_changed_if_a_listed_peer_is_unreachable() {
    let agent = FakeAgent::start();
    let station = Workstation::new();
    let text = GOOD
        .replace("203.0.113.10:8080", &format!("127.0.0.1:{}", agent.port))
        .replace("198.51.100.7:8080", &format!("127.0.0.1:{}", closed_port()));
    let file = station.file("cluster.yaml", &text);
    let ran = station.args(&["compose", "apply", &file, "--yes"]);
    assert_eq!(ran.code, 4, "{}", ran.err);
    assert!(ran.err.contains("\nError: peer fra does not respond: cannot connect"), "{}", ran.err);
    assert_eq!(agent.seen().iter().map(|s| s.line.as_str()).collect::<Vec<_>>(), ["GET /v1/cluster/identity"]);
    let station = Workstation::with_cluster(&[]);
    station
        .args(&["compose", "diff", &file, "--peer", "x"])
        .fails(2, "Error: compose does not support --peer: it acts on every peer in the file");
    station.run("compose apply /no/such/file --yes").fails(1, "Error: cannot read /no/such/file");
}

#[test]
fn an_unreachable_peer_is_not_mistaken_for_the_peer_at_its_old_address() {
    let agent = FakeAgent::start();
    let there = format!("127.0.0.1:{}", agent.port);
    let text = GOOD
        .replace("203.0.113.10:8080", &there)
        .replace("\"198.51.100.7:8080\"", &format!("\"127.0.0.1:{}\", \"{there}\"", closed_port()));
    let station = Workstation::new();
    let ran = station.args(&["compose", "diff", &station.file("cluster.yaml", &text)]);
    assert_eq!(ran.code, 4, "{}", ran.err);
    let why = "\nError: peer fra does not respond: a different peer from the compose file responds at its endpoints";
    assert!(ran.err.contains(why), "{}", ran.err);
}

#[test]
fn credentials_of_already_bootstrapped_peers_can_be_read_from_stdin() {
    let agent = FakeAgent::start();
    let station = Workstation::new();
    let peer = format!("{{ name: london, endpoints: [\"127.0.0.1:{}\"] }}", agent.port);
    let file = station.file("cluster.yaml", &format!("version: v1\npeers:\n  - {peer}\n"));
    let credentials = json!({"london": {"client_id": "cli_1", "client_secret": SECRET}});
    let stdin = std::fs::File::open(station.file("credentials.json", &credentials.to_string())).unwrap();
    let mut diff = station.command(&["compose", "diff", &file, "--credentials-file", "-"]);
    ran(diff.stdin(stdin).output().unwrap()).ok();
    assert!(agent.one("POST /v1/oauth/token").body.contains("client_id=cli_1"));
}

#[test]
fn a_confirmed_rollback_works_if_peers_use_different_names_for_each_other() {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    let peers = |names: [&str; 2], local: &str| {
        let peer = |(id, name): (&str, &str)| json!({"id":id,"name":name,"self_name":name,"is_local":id==local,"endpoints":[format!("{name}:1")],"qos_enabled":true});
        let all: Vec<Value> = [LONDON, TOKYO].into_iter().zip(names).map(peer).collect();
        json!({ "peers": all })
    };
    let service = json!({"id":SVC,"name":"l2t","source_peer_id":LONDON,"target_peer_id":TOKYO,"version":3,
        "transport_type":"tcp","bandwidth_limit_mbps":9,"routes":[]});
    agent
        .on("GET /v1/peers", 200, peers(["london", "tokyo"], LONDON))
        .on(&format!("GET /v1/peers @{TOKYO}"), 200, peers(["ldn", "here"], TOKYO))
        .on("GET /v1/services", 200, json!({ "services": [service] }))
        .on(&format!("GET /v1/services/{SVC}"), 200, service.clone())
        .on(&format!("PUT /v1/services/{SVC}"), 200, service)
        .on("GET /v1/license", 200, json!({"services":{"used":1,"max":9}}))
        .on("POST /v1/cluster/lock", 201, json!({"lock":{"token":"t"}}))
        .on("DELETE /v1/cluster/lock", 200, json!({"cleared":null}));
    // Earlier releases wrote backups without ids.
    let backup = station.file(
        "backup.yaml",
        "# State of clu_1 at 2026-01-01T00:00:00Z, before a change.\n\nversion: v1\n\npeers:\n  - { name: london, endpoints: [\"london:1\"] }\n  \
         - { name: tokyo, endpoints: [\"tokyo:1\"] }\n\nservices:\n  - name: l2t\n    source_peer: london\n    target_peer: tokyo\n",
    );
    let ran = station.at_terminal(&format!("compose rollback {backup}"), "y\n");
    assert_eq!(ran.code, 0, "{}", ran.out);
    assert!(ran.out.contains("Applied: 1 of 1 steps"), "{}", ran.out);
    assert_eq!(agent.one(&format!("PUT /v1/services/{SVC}")).json(), json!({"bandwidth_limit_mbps":0}));
}
