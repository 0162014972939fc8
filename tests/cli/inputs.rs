//! Tests that the CLI handles values as people type and paste them.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SVC, SVC2, TOKYO, Workstation, whole};
use arctic_core::model::{Invitation, Rng, SigningKey};
use serde_json::{Value, json};

fn lab() -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    (agent, station)
}

fn route(id: u32, source: Option<&str>, dest: &str) -> Value {
    json!({ "id": id, "priority": 100, "source_cidr": source, "dest_cidr": dest })
}

#[test]
fn a_space_after_a_comma_is_ignored() {
    let (agent, station) = lab();
    let listed = station.args(&["peers", "list", "--columns", "name, status", "-o", "csv"]).ok();
    assert_eq!(listed.out, "name,status\nlondon,healthy\ntokyo,healthy\n");
    agent.on("POST /v1/credentials", 201, json!({"client_id":"cli_2","client_secret":"sec_2","scopes":[]}));
    station.args(&["credentials", "create", "--scopes", "peers.read, services.read"]).ok();
    assert_eq!(agent.one("POST /v1/credentials").json()["scopes"], json!(["peers.read", "services.read"]));
}

#[test]
fn a_level_and_a_state_may_be_in_capitals() {
    let (agent, station) = lab();
    agent.on("GET /v1/flows?state=open&limit=1", 200, json!({"flows": [], "open": 0}));
    station.run("flows --state OPEN --limit 1").ok();
    let logs = station.run("logs --level WARN --since 10min");
    assert!(agent.seen().iter().any(|seen| seen.line.starts_with("GET /v1/logs?level=warn")), "{}", logs.err);
}

// accepts: 128-2
#[test]
fn keywords_and_booleans_may_have_any_usual_spelling() {
    let body_of = |line: &str, request: &str| {
        let (agent, station) = lab();
        agent.on(request, 200, json!({}));
        station.run(line).ok();
        agent.one(request).json()
    };
    assert_eq!(
        body_of(
            "sites update --transport KCP --class Background --fail-closed=Yes --keep-addresses=off",
            "PUT /v1/site"
        ),
        json!({ "transport_type": "kcp", "class": "background", "fail_closed": true, "keep_addresses": false })
    );
    assert_eq!(body_of("sites accept-routes No", "PUT /v1/site"), json!({ "accept_routes": false }));
    assert_eq!(body_of("cluster admission APPROVAL", "PUT /v1/admission"), json!({ "mode": "approval" }));

    let (_agent, station) = lab();
    assert_eq!(station.run("peers list --status Healthy -o JSON").ok().json().as_array().unwrap().len(), 2);
    assert_eq!(station.run("sites update --fail-closed=maybe").code, 2);
    station.run("config set output_format JSON").ok();
    station.run("config set color Off").ok();
    assert!(station.run("peers list").ok().json().is_array());
}

/// Checks that the Grafana totals do not count traffic twice, although both peers of a service export metrics for the
/// same connections and bytes.
#[test]
fn the_totals_of_the_grafana_board_count_each_service_once() {
    let board: Value = serde_json::from_str(include_str!("../../docs/monitoring/arctic-dashboard.json")).unwrap();
    let targets = board["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = targets.map(|target| target["expr"].as_str().unwrap());
    let totals: Vec<&str> = queries.filter(|q| q.starts_with("sum(") && q.contains("arctic_service_")).collect();
    assert_eq!(totals.len(), 3);
    assert!(totals.iter().all(|query| query.starts_with("sum(max by (service")), "{totals:?}");
}

#[test]
fn an_unusable_endpoint_in_the_config_file_is_reported() {
    let (agent, station) = lab();
    let (config, secure) = (station.config_text(), agent.url().replace("http:", "ftp:"));
    let text =
        format!("the endpoint `{secure}` in the config file is invalid: write http:// or https://, or omit the scheme");
    station.write_config(&config.replace("endpoints: [", &format!("endpoints: ['{secure}', ")), 0o600);
    station.run("peers list").ok().says(&text);
    station.write_config(&config.replace("http:", "ftp:"), 0o600);
    station.run("peers list").fails(3, &format!("Error: {text}"));
    station.args(&["peers", "list", "--url", &agent.url()]).ok();
}

#[test]
fn a_mistyped_address_is_rejected_without_connecting() {
    let (agent, station) = lab();
    // The resolver would read this address as 127.0.0.1.
    let url = format!("127.0.1:{}", agent.port);
    station.args(&["peers", "list", "--url", &url]).fails(2, &format!("Error: invalid --url `{url}`")).says("four");
    assert!(agent.seen().is_empty());
}

#[test]
fn an_invitation_split_by_spaces_is_rejoined_and_never_echoed() {
    let (agent, station) = lab();
    let unbootstrapped = json!({"peer_id":"","public_key":"","license_id":"","cluster_id":"","version":"v0.1.0"});
    agent.on("GET /v1/cluster/identity", 200, unbootstrapped);
    let (key, at) = (SigningKey::from_seed([2; 32]).public(), vec!["10.0.0.1".parse().unwrap()]);
    let invitation = Invitation::mint(CLUSTER.parse().unwrap(), key, at, &mut Rng::from_seed([1; 32])).reveal();
    let (head, tail) = invitation.split_at(45);

    let damaged = station.args(&["up", "--join", head, &tail[1..], "--url", &agent.url()]);
    let damaged =
        damaged.fails(2, "Error: the invitation after --join is not valid: the invitation is incomplete or damaged");
    assert!(!damaged.err.contains(&tail[1..20]), "{}", damaged.err);

    station.args(&["up", "--join", &format!("“{head}"), &format!("{tail}”."), "--url", &agent.url()]);
    assert_eq!(
        agent.one("POST /v1/bootstrap").json(),
        json!({ "invitation": *invitation, "description": crate::fake::own_description() })
    );
}

#[test]
fn a_rejected_route_via_a_peer_leaves_no_service() {
    let (agent, station) = lab();
    let (get, delete) = (format!("GET /v1/services/{SVC}"), format!("DELETE /v1/services/{SVC}"));
    agent.on("GET /v1/services", 200, json!({"services":[]})).on(&get, 200, whole(SVC, "l2t", &[]));
    let mixed = station.run("routes add 10.9.0.0/24 --source-cidr fd00::/64 --via tokyo");
    mixed.fails(2, "Error: fd00::/64 and 10.9.0.0/24 belong to different address families");
    assert_eq!(agent.count("POST /v1/services"), 0);

    agent.on(&format!("POST /v1/services/{SVC}/routes"), 400, json!({"error":"no","code":"INVALID_CIDR"}));
    station
        .run("routes add 10.9.0.0/24 --via tokyo")
        .says("the service that was created for this route has been deleted");
    assert_eq!((agent.count("POST /v1/services"), agent.count(&delete)), (1, 1));

    agent.on(&get, 200, whole(SVC, "l2t", &[route(1, None, "10.9.0.0/24")]));
    assert_eq!(station.run("routes add 10.9.0.0/24 --via tokyo").code, 2);
    assert_eq!(agent.count(&delete), 1, "a service that has a route stays");
}

#[test]
fn a_route_is_deleted_by_its_network() {
    let (agent, station) = lab();
    let net = "10.71.2.0/25";
    let ours = whole(SVC, "l2t", &[route(1, Some("10.1.0.0/16"), net), route(2, None, net)]);
    let of_tokyo = whole(SVC2, "t2l", &[route(7, None, net), route(8, None, "10.8.0.0/16")]);
    agent.on("GET /v1/services", 200, json!({ "services": [ours, of_tokyo] }));
    agent.on(&format!("DELETE /v1/services/{SVC}/routes/1"), 204, Value::Null);
    agent.on(&format!("DELETE /v1/services/{SVC2}/routes/7"), 204, Value::Null);
    for (more, id) in [("", 2), ("--via tokyo", 2), ("--source-cidr 10.1.0.0/16", 1), ("--service t2l", 7)] {
        let deleted = station.run(&format!("routes delete {net} --yes {more}")).ok();
        assert_eq!(deleted.out, format!("Route {id} deleted\n"), "{more}");
    }
    let elsewhere = station.run("routes delete 10.8.0.0/16 --yes").fails(1, "Error: route not found");
    elsewhere.says("--service t2l --route 8");
    let remedy = "To select a route by its id, pass --service SERVICE --route 2";
    station.run("routes delete 2 --yes").fails(2, &format!("Error: `2` is not a network. {remedy}"));
    station.run(&format!("routes delete {net} --via london --yes")).fails(1, "Error: route not found");

    let second = json!({"id":"svc_2","name":"fast","source_peer_id":LONDON,"target_peer_id":TOKYO,
        "routes":[route(1, None, net)]});
    agent.on("GET /v1/services", 200, json!({ "services": [ours, second] }));
    let text = format!("Error: 2 routes match any to {net}; select one of them");
    station.run(&format!("routes delete {net} --yes")).fails(2, &text).says("--service fast --route 1");
    assert_eq!(agent.seen().iter().filter(|seen| seen.line.starts_with("DELETE")).count(), 4);
}

#[test]
fn an_updated_service_shows_its_traffic_as_get_does() {
    let (agent, station) = lab();
    let mut service = whole(SVC, "l2t", &[]);
    service["traffic"] = json!({"bps_to_target": 8_100_000, "bps_to_source": 0, "bytes_to_target": 9,
        "bytes_to_source": 1, "connections": 1, "connections_total": 1, "refused_total": 0});
    for method in ["GET", "PUT"] {
        agent.on(&format!("{method} /v1/services/{SVC}"), 200, service.clone());
    }
    let updated = station.run("services update l2t --bandwidth-limit 50").ok().out;
    assert!(updated.contains("8.1Mbit"), "{updated}");
    assert_eq!(updated, station.run("services get l2t").ok().out);
    assert_eq!(station.run("services update l2t --bandwidth-limit 50 -j").ok().json()["traffic"], service["traffic"]);
}
