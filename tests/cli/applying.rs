//! Tests which requests `arctic compose apply` sends to which agent, in a cluster of two fake agents.

use crate::fake::{CLUSTER, FakeAgent, LONDON, Ran, SVC, SVC2, TOKYO, Workstation, whole};
use serde_json::{Value, json};

const CONFIRM: &str = "/v1/cluster/pending-confirm";
const NEW_SERVICE: &str =
    "  - { name: fresh, source_peer: london, target_peer: tokyo, routes: [{ dest_cidr: 10.9.0.0/16 }] }\n";
const ANOTHER: &str =
    "  - { name: back, source_peer: tokyo, target_peer: london, routes: [{ dest_cidr: 10.8.0.0/16 }] }\n";

/// Fake agents for london and tokyo with one service, and a workstation whose CLI config file lists both.
struct Pair {
    london: FakeAgent,
    tokyo: FakeAgent,
    station: Workstation,
}

impl Pair {
    fn start() -> Self {
        let (london, tokyo) = (FakeAgent::start(), FakeAgent::start());
        let station = Workstation::with_cluster(&[(LONDON, london.port), (TOKYO, tokyo.port)]);
        let pair = Self { london, tokyo, station };
        let route = json!({"id":1,"version":1,"priority":100,"source_cidr":null,"dest_cidr":"10.0.0.0/8"});
        let mut service = whole(SVC, "l2t", &[route]);
        service["bandwidth_limit_mbps"] = json!(0);
        for (agent, local, other) in [(&pair.london, LONDON, TOKYO), (&pair.tokyo, TOKYO, LONDON)] {
            agent
                .on("GET /v1/cluster/identity", 200, json!({"peer_id":local,"cluster_id":CLUSTER}))
                .on("GET /v1/peers", 200, pair.rows(local))
                .on(&format!("GET /v1/peers @{other}"), 200, pair.rows(other))
                .on(&format!("PUT /v1/peers/{TOKYO}"), 200, json!({}))
                .on("GET /v1/services", 200, json!({ "services": [service] }))
                .on("GET /v1/license", 200, json!({"services":{"used":1,"max":9}}))
                .on("POST /v1/cluster/lock", 201, json!({"lock":{"token":"t"}}))
                .on("DELETE /v1/cluster/lock", 200, json!({"cleared":null}))
                .on("POST /v1/services", 201, json!({ "id": SVC2 }))
                .on(&format!("POST /v1/services/{SVC2}/routes"), 201, json!({"route_ids":[1],"count":1}))
                .on(&format!("GET {CONFIRM}"), 200, json!({"pending":[],"unreached":[]}))
                .on(&format!("POST {CONFIRM}"), 201, json!({"pending":{"id":"cfm_1"}}))
                .on(&format!("DELETE {CONFIRM}?id=cfm_1"), 200, json!({"confirmed":[],"unreached":[]}));
        }
        pair
    }

    fn rows(&self, local: &str) -> Value {
        let row = |id: &str, name: &str, agent: &FakeAgent| {
            json!({"id":id,"name":name,"self_name":name,"is_local":id==local,"qos_enabled":true,
                "endpoints":[format!("127.0.0.1:{}", agent.port)]})
        };
        json!({"peers":[row(LONDON, "london", &self.london), row(TOKYO, "tokyo", &self.tokyo)]})
    }

    /// Returns the line of YAML that declares a peer in a compose file.
    fn peer(name: &str, agent: &FakeAgent) -> String {
        format!("  - {{ name: {name}, endpoints: [\"127.0.0.1:{}\"] }}\n", agent.port)
    }

    /// Writes a compose file with the existing service and the services in `more`, and returns its path.
    fn file(&self, more: &str) -> String {
        let peers = Self::peer("london", &self.london) + &Self::peer("tokyo", &self.tokyo);
        self.file_of(&peers, more)
    }

    fn file_of(&self, peers: &str, more: &str) -> String {
        let service = "{ name: l2t, source_peer: london, target_peer: tokyo, routes: [{ dest_cidr: 10.0.0.0/8 }] }";
        let text = format!("version: v1\npeers:\n{peers}services:\n  - {service}\n{more}");
        self.station.file("cluster.yaml", &text)
    }

    fn apply(&self, file: &str, more: &[&str]) -> Ran {
        self.station.args(&[&["compose", "apply", file, "--yes"], more].concat())
    }
}

#[test]
fn the_agent_at_url_forwards_requests_for_the_first_listed_peer() {
    let pair = Pair::start();
    let file = pair.file(NEW_SERVICE);
    let text = std::fs::read_to_string(&file).unwrap().replace("name: tokyo,", "name: tokyo, qos_enabled: false,");
    let file = pair.station.file("cluster.yaml", &text);
    pair.apply(&file, &["--url", &pair.tokyo.url(), "--confirm-within", "2m"]).ok();
    for line in [format!("POST {CONFIRM}"), format!("PUT /v1/peers/{TOKYO}")] {
        let seen = pair.tokyo.one(&line);
        assert_eq!(seen.headers.get("x-arctic-target-peer").map(String::as_str), Some(LONDON), "{line}");
    }
    assert_eq!(
        pair.tokyo.count(&format!("DELETE {CONFIRM}?id=cfm_1")),
        0,
        "the change must wait for the operator's confirmation"
    );
}

#[test]
fn a_failed_apply_cancels_its_rollback_timer() {
    // Two failures are tested: the owner of the second service cannot start its timer for reverting the change, or all
    // timers start and every change is rejected.
    let refusal = json!({"error":"no","code":"CONFLICT"});
    for refused in [format!("POST {CONFIRM} @{TOKYO}"), "POST /v1/services".to_owned()] {
        let pair = Pair::start();
        pair.london.on(&refused, 409, refusal.clone());
        let ran = pair.apply(&pair.file(&format!("{NEW_SERVICE}{ANOTHER}")), &["--confirm-within", "2m"]);
        assert_ne!(ran.code, 0, "{refused}");
        assert_eq!(pair.london.count(&format!("DELETE {CONFIRM}?id=cfm_1")), 1, "{refused}: {}", ran.err);
        assert!(!ran.err.contains("will be reverted in"), "{}", ran.err);
    }
}

#[test]
fn nothing_is_applied_while_an_earlier_change_waits_for_its_confirmation() {
    let pair = Pair::start();
    let pending = json!({"id":"cfm_1","peer_id":TOKYO,"deadline":"2026-01-01T00:10:00Z","services":["l2t"]});
    pair.london.on(&format!("GET {CONFIRM}"), 200, json!({"pending":[pending],"unreached":[]}));
    let ran = pair.apply(&pair.file(NEW_SERVICE), &[]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    ran.says("Error: cannot make changes while an earlier change is waiting for confirmation\n");
    ran.says("2026-01-01T00:10:00Z");
    ran.says("hint: run `arctic compose confirm`");
    assert_eq!((pair.london.count("POST /v1/services"), pair.london.count("DELETE /v1/cluster/lock")), (0, 1));
}

#[test]
fn a_peer_with_internal_api_access_is_left_unchanged_with_a_warning() {
    let refusal = json!({"error":"this agent takes no operator requests","code":"API_ACCESS_INTERNAL"});
    let pair = Pair::start();
    pair.london.on(&format!("GET /v1/peers @{TOKYO}"), 403, refusal.clone());
    pair.tokyo.on("GET /v1/peers", 403, refusal);
    let ran = pair.station.args(&["compose", "diff", &pair.file("")]).ok();
    assert_eq!(ran.out, "No changes\n");
    ran.says("peer tokyo does not accept operator requests");
    // The apply also works if the internal peer is the first one in the file.
    let peers = Pair::peer("tokyo", &pair.tokyo) + &Pair::peer("london", &pair.london);
    let file = pair.file_of(&peers, &format!("{NEW_SERVICE}{ANOTHER}"));
    pair.apply(&file, &[]).ok();
    assert_eq!(pair.london.count("POST /v1/services"), 2);
}

#[test]
fn a_new_peer_whose_join_failed_is_not_mistaken_for_the_cluster() {
    const NEWCOMER: &str = "peer_01FFFFFFFFFFFFFFFFFFFFFFFF";
    const OTHER_CLUSTER: &str = "clu_01GGGGGGGGGGGGGGGGGGGGGGGG";
    for (current, members) in [(CLUSTER, 1), (OTHER_CLUSTER, 2)] {
        let (pair, newcomer) = (Pair::start(), FakeAgent::start());
        newcomer.on("GET /v1/cluster/identity", 200, json!({"peer_id":NEWCOMER,"cluster_id":OTHER_CLUSTER}));
        let entry = format!(
            "  {OTHER_CLUSTER}:\n    cluster_id: {OTHER_CLUSTER}\n    client_id: cli_2\n    client_secret: {}\n    \
             peers:\n      - peer_id: {NEWCOMER}\n        endpoints: ['http://127.0.0.1:{}']\n",
            crate::fake::SECRET,
            newcomer.port
        );
        let config = pair.station.config_text() + &entry;
        let config = config.replace(&format!("current_cluster: {CLUSTER}"), &format!("current_cluster: {current}"));
        pair.station.write_config(&config, 0o600);
        let peers =
            [Pair::peer("oslo", &newcomer), Pair::peer("london", &pair.london), Pair::peer("tokyo", &pair.tokyo)];
        let text = format!("version: v1\npeers:\n{}", peers[..=members].concat());
        let ran = pair.station.args(&["compose", "diff", &pair.station.file("cluster.yaml", &text)]);
        assert!(ran.out.contains("+   peer oslo: "), "{members}: {}{}", ran.out, ran.err);
        assert!(!ran.out.contains("+   peer london: "), "{members}: {}", ran.out);
        pair.station.args(&[
            "compose",
            "diff",
            &pair.station.path("cluster.yaml").display().to_string(),
            "--url",
            &newcomer.url(),
        ]);
        assert!(
            newcomer.one("POST /v1/oauth/token").body.contains("client_id=cli_2"),
            "--url selects the new peer's own credential"
        );
    }
}

#[test]
fn a_rejected_apply_does_not_let_the_next_one_clear_a_foreign_lock() {
    let pair = Pair::start();
    let file = pair.file(NEW_SERVICE);
    pair.london.on("POST /v1/cluster/lock", 403, json!({"error":"read-only","code":"LICENSE_READ_ONLY"}));
    assert_eq!(pair.apply(&file, &[]).code, 8);
    pair.london.on("POST /v1/cluster/lock", 409, json!({"error":"locked","code":"CLUSTER_LOCKED"})).on(
        "GET /v1/cluster/lock",
        200,
        json!({"lock":{"purpose":"compose apply cluster.yaml"}}),
    );
    let ran = pair.apply(&file, &[]);
    assert!(ran.code == 1 && ran.err.contains("CLUSTER_LOCKED"), "{}", ran.err);
    assert_eq!(pair.london.count("DELETE /v1/cluster/lock"), 0, "the lock belongs to an apply on another host");
}

#[test]
fn the_lock_outlasts_the_longest_wait_of_a_step() {
    let pair = Pair::start();
    let waits = "?wait=applied&timeout_s=120";
    pair.london.on(&format!("POST /v1/services{waits}"), 201, json!({"id":SVC2,"applied":true})).on(
        &format!("POST /v1/services/{SVC2}/routes{waits}"),
        201,
        json!({"route_ids":[1],"count":1,"applied":true}),
    );
    pair.apply(&pair.file(NEW_SERVICE), &["--wait", "--wait-timeout", "120s"]).ok();
    let ttl_s = pair.london.one("POST /v1/cluster/lock").json()["ttl_s"].as_u64().unwrap();
    // The cluster lock must outlast the 120 s wait by more than 30 s: it may be 20 s old when a step begins, and the
    // step's response may arrive 10 s after the wait ends.
    assert!((151..=600).contains(&ttl_s), "{ttl_s}");
}

#[test]
fn a_route_that_existed_before_the_first_apply_is_deleted_when_corrected() {
    let pair = Pair::start();
    let file = pair.file("");
    assert_eq!(pair.apply(&file, &["--dry-run"]).ok().out, "No changes\n");
    let corrected = std::fs::read_to_string(&file).unwrap().replace("10.0.0.0/8", "10.0.0.0/9");
    let corrected = pair.station.file("corrected.yaml", &corrected);
    let diff = || pair.station.args(&["compose", "diff", &corrected]).ok().out;
    assert!(diff().contains("= route any → 10.0.0.0/8"), "a dry run remembers nothing: {}", diff());
    assert_eq!(pair.apply(&file, &[]).ok().out, "No changes\n");
    assert!(diff().contains("- route any → 10.0.0.0/8"), "{}", diff());
}

#[test]
fn an_export_names_a_departed_target_that_it_leaves_out() {
    const DEPARTED: &str = "peer_01FFFFFFFFFFFFFFFFFFFFFFFF";
    let pair = Pair::start();
    let mut service = whole(SVC, "l2t", &[json!({"id":1,"priority":100,"dest_cidr":"10.0.0.0/8"})]);
    service["fallback_peer_ids"] = json!([DEPARTED]);
    pair.london.on("GET /v1/services", 200, json!({ "services": [service] }));
    pair.station.run("compose export").ok().says(&format!("l2t was exported without its target peer {DEPARTED}"));
}

#[test]
fn a_failed_rollback_prints_the_command_that_finishes_it() {
    let pair = Pair::start();
    pair.station.run("config set backup_retention 1").ok();
    pair.apply(&pair.file(NEW_SERVICE), &[]).ok();
    pair.london.on("GET /v1/services", 200, json!({"services":[]}));
    pair.london.on("POST /v1/services", 409, json!({"error":"no","code":"CONFLICT"}));
    let failed = pair.station.run("compose rollback --yes");
    failed.says("fix the cause and run `arctic compose rollback ");
    let command = failed.err.split("`arctic ").nth(1).unwrap().split('`').next().unwrap();
    pair.london.on("POST /v1/services", 201, json!({ "id": SVC2 }));
    assert!(pair.station.run(&format!("{command} --yes")).ok().out.contains("Applied: 2 of 2 steps"));
}

/// Returns a file in which another service of london takes over the route of `l2t`.
fn successor(pair: &Pair) -> String {
    let path = pair.file("");
    let text = std::fs::read_to_string(&path).unwrap().replace("name: l2t,", "name: next, transport_type: kcp,");
    std::fs::write(&path, text).unwrap();
    path
}

#[test]
fn an_old_service_stays_if_its_successor_did_not_get_its_routes() {
    let pair = Pair::start();
    pair.london.on(&format!("POST /v1/services/{SVC2}/routes"), 409, json!({"error":"no","code":"CONFLICT"}));
    let ran = pair.apply(&successor(&pair), &["--prune"]);
    assert_eq!((ran.code, pair.london.count(&format!("DELETE /v1/services/{SVC}"))), (6, 0));
    assert!(ran.out.contains("skipped  delete service l2t: traffic could leave unencrypted"), "{}", ran.out);
}

#[test]
fn at_the_limit_an_old_service_stays_if_its_replacement_is_refused() {
    let pair = Pair::start();
    pair.london.on("GET /v1/license", 200, json!({"services":{"used":1,"max":1}}));
    pair.london.on("POST /v1/services/replace", 409, json!({"error":"version 1 is stale","code":"CONFLICT"}));
    pair.apply(&successor(&pair), &["--prune"]).says("version 1 is stale");
    assert_eq!(pair.london.count(&format!("DELETE /v1/services/{SVC}")), 0);
}
