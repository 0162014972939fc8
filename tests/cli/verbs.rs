//! Tests the `update` commands, and the commands for credentials, config, cache, completion, help and events.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SECRET, SVC, TOKYO, Workstation, mode, ran, tokyo};
use arctic_host::env::{Clock, SystemClock};
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Read, Write},
    time::Duration,
};

fn lab() -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    (agent, station)
}

// accepts: 000-39, 000-40, 000-46
#[test]
fn peers_update_sends_what_is_given_and_writes_the_new_name_to_the_config() {
    let (agent, station) = lab();
    station.write_config(
        &station.config_text().replace(
            "    peers:\n",
            &format!(
                "    peers:\n      - peer_id: {TOKYO}\n        name: old\n        endpoints: ['http://127.0.0.1:1']\n"
            ),
        ),
        0o600,
    );
    station.write_config(
        &station.config_text().replace("    kept:", &format!("    default_peer: {LONDON}\n    kept:")),
        0o600,
    );
    let request = format!("PUT /v1/peers/{TOKYO}");
    agent.on(&request, 200, tokyo());
    station.args(&["peers", "update", TOKYO, "--name", "prod-svr-1"]).ok();
    assert_eq!(agent.seen().last().unwrap().json(), json!({"name":"prod-svr-1"}));
    assert!(station.config_text().contains("name: prod-svr-1"), "{}", station.config_text());
    for flag in ["--qos=false", "--no-qos"] {
        station.args(&["peers", "update", "tokyo", flag]).ok();
        assert_eq!(agent.seen().last().unwrap().json(), json!({"qos_enabled":false}));
    }
    station.run("peers update tokyo").fails(2, "Error: --name or --qos is required");
    station.run("peers update tokyo --name svc_x").fails(2, "Error: name `svc_x` looks like an id");
}

// accepts: 002-48, 002-49
#[test]
fn services_update_changes_only_what_is_given() {
    let (agent, station) = lab();
    let request = format!("PUT /v1/services/{SVC}");
    agent.on(&request, 200, json!({"id":SVC,"bandwidth_limit_mbps":500}));
    let sent = |line: &str| {
        station.run(line).ok();
        agent.seen().last().unwrap().json()
    };
    assert_eq!(sent("services update l2t --bandwidth-limit 500"), json!({"bandwidth_limit_mbps":500}));
    assert_eq!(sent("services update l2t --bandwidth-limit 0"), json!({"bandwidth_limit_mbps":0}));
    assert_eq!(
        sent("svc update l2t --no-requires-interface --transport kcp"),
        json!({"requires_interface":false,"transport_type":"kcp"})
    );
    assert_eq!(station.args(&["services", "update", "l2t", "--desired-ipv4", ""]).ok().code, 0);
    assert_eq!(agent.seen().last().unwrap().json(), json!({"desired_ipv4_cidr":null}));
    station.run("services update l2t").fails(2, "Error: nothing to update: pass at least one option to change");
    assert_eq!(station.run("services update l2t --target-peer tokyo").code, 2);
}

// accepts: 002-36, 002-38
#[test]
fn routes_update_changes_priority_or_networks() {
    let (agent, station) = lab();
    agent.on(&format!("PUT /v1/services/{SVC}/routes/2"), 200, json!({"id":2,"priority":200}));
    let sent = |words: &[&str]| {
        station.args(&[&["routes", "update", "--service", "l2t", "--route", "2"], words].concat()).ok();
        agent.seen().last().unwrap().json()
    };
    assert_eq!(sent(&["--priority", "200"]), json!({"priority":200}));
    let networks = ["--source-cidr", "10.1.0.0/16", "--dest-cidr", "192.168.200.0/24"];
    assert_eq!(sent(&networks), json!({"source_cidr":"10.1.0.0/16","dest_cidr":"192.168.200.0/24"}));
    assert_eq!(sent(&["--source-cidr", ""]), json!({"source_cidr":null}));
    station
        .run("routes update --service l2t --route 2")
        .fails(2, "Error: --source-cidr, --dest-cidr or --priority is required");
    station.run("routes update --service l2t --priority 1").fails(2, "Error: --route is required");
}

#[test]
fn a_wait_timeout_is_exit_7_and_names_peer_and_reconciler() {
    let (agent, station) = lab();
    let request = format!("PUT /v1/services/{SVC}?wait=applied&timeout_s=2");
    let open = json!({"peer_id":TOKYO,"peer_name":"tokyo","reconciler":"firewall","status":"failed","reason":"NO_NFT","message":"no nftables"});
    agent.on(&request, 200, json!({"id":SVC,"applied":false,"waiting_for":[open]}));
    let line = "services update l2t --bandwidth-limit 5 --wait --wait-timeout 2s";
    let ran = station.run(line);
    assert_eq!(ran.code, 7, "{}", ran.err);
    assert!(
        ran.err.contains("Error: the change was saved but not applied within 2 s")
            && ran.err.contains("tokyo  firewall failed NO_NFT no nftables"),
        "{}",
        ran.err
    );
    assert!(ran.out.contains(SVC), "the change was made");
    agent.on(&request, 200, json!({"id":SVC,"applied":true,"waiting_for":[]}));
    station.run(line).ok();
    station
        .run("services update l2t --bandwidth-limit 5 --wait --wait-timeout 5m")
        .fails(2, "Error: --wait-timeout must be at most 120s");
}

#[test]
fn a_rotated_secret_reaches_the_config_only_when_asked() {
    let (agent, station) = lab();
    agent.on(
        "POST /v1/cluster/credentials/rotate",
        200,
        json!({"client_id":"cli_1","client_secret":"sec_new","version":2,"old_valid_until":"2027-01-01T00:00:00Z"}),
    );
    let ran = station.run("credentials rotate").ok();
    assert!(ran.out.contains("Client Secret:") && ran.out.contains("sec_new"), "{}", ran.out);
    assert!(ran.err.contains("Warning: save the client secret now; it will not be shown again"), "{}", ran.err);
    assert!(station.config_text().contains(SECRET));
    station.run("credentials rotate --update-config").ok();
    assert!(station.config_text().contains("client_secret: sec_new") && !station.config_text().contains(SECRET));
    assert_eq!(mode(&station.config()), 0o600);
    agent.on(
        "DELETE /v1/credentials/cli_01AAAAAAAAAAAAAAAAAAAAAAAA",
        422,
        json!({"error":"cannot revoke the credential currently in use","code":"CANNOT_REVOKE_CURRENT"}),
    );
    station
        .run("credentials revoke cli_01AAAAAAAAAAAAAAAAAAAAAAAA --yes")
        .fails(1, "Error: cannot revoke the credential currently in use");
}

// accepts: 000-65
#[test]
fn config_peers_are_deleted_by_id_or_name() {
    for wanted in [TOKYO, "tokyo", &TOKYO["peer_".len()..]] {
        let station = Workstation::with_cluster(&[(LONDON, 1)]);
        station.write_config(
            &format!("{}      - {{peer_id: {TOKYO}, name: tokyo, endpoints: ['http://b:1']}}\n", station.config_text()),
            0o600,
        );
        station.args(&["config", "delete-peer", wanted]).ok();
        let text = station.config_text();
        assert!(!text.contains(TOKYO) && text.contains(LONDON) && text.contains("yes-it-is"), "{text}");
    }
}

#[test]
fn the_config_is_shown_without_secrets_and_changed_key_by_key() {
    let (agent, station) = lab();
    let shown = station.run("config view").ok().out;
    assert!(
        !shown.contains(SECRET) && shown.contains("client_secret: '***'") || shown.contains("client_secret: \"***\""),
        "{shown}"
    );
    assert_eq!(station.run("config path").ok().out, format!("{}\n", station.config().display()));
    station.run("config rename-cluster CLUSTER prod").fails(3, "Error: cluster `CLUSTER` is not in the config file");
    station.args(&["config", "rename-cluster", CLUSTER, "prod"]).ok();
    assert_eq!(station.run("config list -o name").ok().out, "prod\n");
    station.run("config set timeout 7").ok();
    station.run("config set output_format yaml").ok();
    assert!(station.run("peers list").ok().out.starts_with("- "), "the preferred output format is used");
    station.run("config set color maybe").fails(2, "Error: color must be true or false, not `maybe`");
    station.run("config set timout 5").fails(2, "Error: unknown key `timout`").says("did you mean timeout?");
    let mut origins = station.command(&["config", "view", "--show-origin", "-j"]);
    origins.env("ARCTIC_PEER", TOKYO).env("ARCTIC_TOKEN", "secret").env("NO_COLOR", "1");
    let origins = origins.output().unwrap();
    let rows: Vec<Value> = serde_json::from_slice(&origins.stdout).unwrap();
    let origin =
        |name: &str| rows.iter().find(|r| r["setting"] == name).unwrap()["origin"].as_str().unwrap().to_owned();
    assert_eq!(
        ["peer", "credential", "color", "cache_ttl"].map(origin),
        ["environment ARCTIC_PEER", "environment ARCTIC_TOKEN", "environment NO_COLOR", "default"]
    );
    assert!(origin("timeout").starts_with("file "), "{}", origin("timeout"));
    station.args(&["config", "delete-cluster", "prod", "--yes"]).ok();
    station.run("config use-cluster prod").fails(3, "Error: cluster `prod` is not in the config file");
    assert_eq!(agent.count("POST /v1/oauth/token"), 1);
}

#[test]
fn a_flag_is_shown_as_the_origin_even_if_its_variable_is_set() {
    let variables = [
        ("ARCTIC_URL", "http://a"),
        ("ARCTIC_CLUSTER", CLUSTER),
        ("ARCTIC_PEER", TOKYO),
        ("ARCTIC_RECOVERY_TOKEN", "r1"),
        ("ARCTIC_OUTPUT", "csv"),
        ("ARCTIC_TIMEOUT", "5s"),
    ];
    let settings = ["url", "cluster", "peer", "credential", "output_format", "timeout"];
    let (_agent, station) = lab();
    let origins = |flags: &[&str]| {
        let mut view = station.command(&[&["config", "view", "--show-origin"], flags].concat());
        let ran = ran(view.envs(variables).output().unwrap()).ok();
        settings.map(|setting| {
            let found = |line: &&str| line.starts_with(&format!("{setting},"));
            ran.out.lines().find(found).and_then(|line| line.rsplit(',').next()).unwrap().to_owned()
        })
    };
    assert_eq!(origins(&[]), variables.map(|(name, _)| format!("environment {name}")));
    let before = ["--url", "http://b", "--cluster", CLUSTER, "--peer", "x"];
    let flags = [&before[..], &["--recovery-token", "r2", "-o", "csv", "--timeout", "9s"]].concat();
    assert_eq!(origins(&flags), ["flag"; 6]);
    // `-j` is short for `-o json`.
    let mut view = station.command(&["config", "view", "--show-origin", "-j"]);
    let rows = ran(view.envs(variables).output().unwrap()).ok().json();
    let format = rows.as_array().unwrap().iter().find(|row| row["setting"] == "output_format").unwrap();
    assert_eq!(format, &json!({"setting": "output_format", "value": "json", "origin": "flag"}));
}

#[test]
fn completions_come_from_the_cache_alone() {
    let (agent, station) = lab();
    assert!(station.run("cache status").ok().out.contains("[STALE]"));
    fill_cache(&station);
    assert!(!station.run("cache status").ok().out.contains("[STALE]"));
    let asked = agent.seen().len();
    let ran = station.args(&["__complete", "--", "peers", "get", "to"]).ok();
    assert_eq!((ran.out.as_str(), ran.err.as_str()), ("tokyo\n", ""));
    assert_eq!(agent.seen().len(), asked, "completion must not send a request");
    assert_eq!(station.args(&["__complete", "--", "services", "get", ""]).ok().out, "l2t\nt2l\n");
    std::fs::write(station.path(".cache/arctic/completion.json"), "{broken").unwrap();
    let broken = station.args(&["__complete", "--", "peers", "get", ""]).ok();
    assert_eq!((broken.out.as_str(), broken.err.as_str()), ("", ""));
    station.run("cache clear").ok();
    assert!(
        !station.path(".cache/arctic/completion.json").exists() && !station.path(".cache/arctic/tokens.json").exists()
    );
}

/// Waits until the cache for shell completion is filled. The first completion fills it in the background, without a
/// separate command.
fn fill_cache(station: &Workstation) {
    let clock = SystemClock::new();
    let first = clock.mono();
    while station.args(&["__complete", "--", "peers", "get", "to"]).ok().out != "tokyo\n" {
        assert!(clock.mono() - first < Duration::from_secs(60), "the cache was never filled");
    }
}

/// Returns the completions that bash offers for each of the given command lines.
fn completed_by_bash(station: &Workstation, lines: &[&str]) -> String {
    let binary = std::path::Path::new(env!("CARGO_BIN_EXE_arctic")).parent().unwrap().display().to_string();
    let script = "source <(arctic completion bash); COMP_WORDBREAKS=$' \\t\\n\"\\'><=;|&(:'\n\
                  for COMP_LINE; do COMP_POINT=${#COMP_LINE}; _arctic; printf '%s\\n' \"${COMPREPLY[@]}\"; done";
    let mut bash = std::process::Command::new("bash");
    bash.args(["-c", script, "bash"]).args(lines).env_clear();
    bash.env("HOME", station.path("")).env("PATH", format!("{binary}:/usr/bin:/bin"));
    let ran = crate::fake::ran(bash.output().unwrap()).ok();
    assert_eq!(ran.err, "");
    ran.out
}

#[test]
fn bash_completion_inserts_names_as_literal_text() {
    let (_agent, station) = lab();
    station.run("cache refresh").ok();
    assert_eq!(completed_by_bash(&station, &["arctic peers get lo", "arctic --output=js"]), "london\njson\njsonl\n");
    let peers = json!([{"id": "peer_1", "name": "Nord; echo RAN"}, {"id": "peer_2", "name": "*"}]);
    let now = SystemClock::new().unix().to_string();
    let cache = json!({"version": 1, "updated_at": now, "clusters": {"clu_1": {"peers": peers}}});
    std::fs::write(station.path(".cache/arctic/completion.json"), cache.to_string()).unwrap();
    assert_eq!(
        completed_by_bash(&station, &["arctic peers get No", "arctic peers get 'No", "arctic peers get Nord\\; ", ""]),
        "Nord\\;\\ echo\\ RAN\nNord; echo RAN\n\n\n"
    );
    assert_eq!(completed_by_bash(&station, &["arctic peers get "]), "\\*\nNord\\;\\ echo\\ RAN\n");
    assert!(station.run("completion zsh").ok().out.starts_with("#compdef arctic\n"));
    assert!(station.run("completion fish").ok().out.contains("complete -c arctic"));
}

#[test]
fn an_empty_variable_counts_as_unset() {
    let (_agent, station) = lab();
    let mut command = station.command(&["peers", "list", "-o", "name"]);
    for name in ["ARCTIC_URL", "ARCTIC_CONFIG", "ARCTIC_OUTPUT", "ARCTIC_TIMEOUT", "ARCTIC_PEER", "ARCTIC_CLUSTER"] {
        command.env(name, "");
    }
    assert_eq!(crate::fake::ran(command.output().unwrap()).ok().out, "london\ntokyo\n");
}

#[test]
fn help_knows_commands_topics_and_codes() {
    let station = Workstation::new();
    assert!(station.run("help exit-codes").ok().out.contains("7    --wait timed out before the change was applied"));
    assert!(station.run("help LICENSE_MISMATCH").ok().out.contains("arctic license status"));
    assert!(station.run("help compose apply").ok().out.contains("--confirm-within"));
    station.run("help exit-cods").fails(2, "Error: unknown help topic `exit-cods`").says("did you mean exit-codes?");
    assert!(station.run("man").ok().out.starts_with(".TH ARCTIC 1"));
    let explained = station.run("explain service.bandwidth_limit_mbps").ok().out;
    assert!(explained.contains("Bandwidth limit in Mbit/s; 0 means unlimited"), "{explained}");
    station.run("explain bandwith_limit_mbps").fails(1, "Error: unknown field `bandwith_limit_mbps`");
}

#[test]
fn status_has_a_state_for_every_life_cycle() {
    let (agent, station) = lab();
    let state = |station: &Workstation| {
        let ran = station.run("status -j");
        (ran.json()["state"].as_str().unwrap().to_owned(), ran.code)
    };
    let license = |state: &str| json!({"state":state,"days_left":5});
    agent.on("GET /readyz", 200, json!({"status":"ok","checks":[]})).on("GET /v1/license", 200, license("active"));
    agent.on("GET /v1/cluster/status", 200, json!({"converged":true,"warnings":[]}));
    assert_eq!(state(&station), ("ready".to_owned(), 0));
    let screen = station.run("status").ok().out;
    assert!(screen.contains("State     ready") && screen.contains("Peers     2 of 2 healthy"), "{screen}");
    assert!(screen.lines().count() <= 24 && screen.lines().all(|l| l.chars().count() <= 80));
    agent.on("GET /readyz", 503, json!({"status":"fail","checks":[{"name":"tproxy","status":"fail","message":"m"}]}));
    assert_eq!(state(&station), ("degraded".to_owned(), 6));
    let first = json!([{"name":"tproxy","status":"fail","message":"no pass has succeeded yet"}]);
    agent.on("GET /readyz", 503, json!({"status":"fail","checks":first}));
    assert_eq!(state(&station), ("starting".to_owned(), 6));
    agent.on("GET /v1/license", 200, license("suspended"));
    assert_eq!(state(&station), ("suspended".to_owned(), 6));
    agent.on("GET /v1/cluster/identity", 200, json!({"peer_id":"","cluster_id":"","version":"v1"}));
    assert_eq!(state(&station), ("unbootstrapped".to_owned(), 6));
    agent.on("GET /v1/cluster/identity", 503, json!({"error":"starting","code":"INTERNAL"}));
    assert_eq!(state(&station), ("starting".to_owned(), 6));
    let gone = Workstation::with_cluster(&[(LONDON, crate::fake::closed_port())]);
    assert_eq!(state(&gone), ("unreachable".to_owned(), 4));
}

#[test]
fn any_request_can_be_made_with_the_stored_credential() {
    let (agent, station) = lab();
    assert_eq!(station.run("api get /v1/peers").ok().json()["peers"].as_array().unwrap().len(), 2);
    station.args(&["api", "POST", "/v1/services", "--data", r#"{"target_peer_id":"x"}"#]).ok();
    assert_eq!(agent.one("POST /v1/services").json(), json!({"target_peer_id":"x"}));
    station.run("api GET v1/peers").fails(2, "Error: the path must start with / and must not contain spaces");
    station.run("api FETCH /v1/peers").fails(2, "Error: the method must be GET, POST, PUT or DELETE, not `FETCH`");
    station.args(&["api", "GET", "/v1/nothing"]).fails(1, "Error: not found");
    agent.on_text("GET /metrics", "arctic_up 1\n");
    assert_eq!(station.run("api GET /metrics").ok().out, "arctic_up 1\n");
}

#[test]
fn events_are_listed_and_filtered_by_time() {
    let (agent, station) = lab();
    let event = |id: u32, at: &str, kind: &str| {
        format!(
            "id: 1-{id}\nevent: {kind}\ndata: {{\"id\":\"1-{id}\",\"type\":\"{kind}\",\"at\":\"{at}\",\"name\":\"tokyo\"}}\n\n"
        )
    };
    let stream = event(1, "2020-01-01T00:00:00Z", "peer.added")
        + ": beat\n\n"
        + &event(2, "2999-01-01T00:00:00Z", "peer.healthy")
        + ": live\n\n";
    agent.on_text("GET /v1/events", &stream).on_text("GET /v1/events?type=peer.%2A", &stream);
    let all = station.run("events").ok().out;
    assert!(all.contains("2020-01-01T00:00:00Z  peer.added    name=tokyo"), "{all}");
    assert_eq!(agent.seen().last().unwrap().headers["last-event-id"], "0");
    for since in ["1h", "2026-01-01T00:00:00Z"] {
        let recent = station.args(&["events", "--since", since, "--type", "peer.*", "-j"]).ok().json();
        assert_eq!((recent.as_array().unwrap().len(), &recent[0]["type"]), (1, &json!("peer.healthy")));
    }
}

/// Starts a fake agent that serves the given event streams, one per connection, and then exits. It pauses between the
/// parts of a stream, unless the client disconnects. Returns its URL and a thread that yields the `Last-Event-ID` of
/// each request.
fn streams(parts: &'static [&'static [&'static str]]) -> (String, std::thread::JoinHandle<Vec<String>>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let serve = move |parts: &[&str]| {
        let (mut stream, _) = listener.accept().unwrap();
        let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let last = head.filter_map(|line| line.strip_prefix("last-event-id: ").map(str::to_owned)).last();
        stream.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n").unwrap();
        for (i, part) in parts.iter().enumerate() {
            if i > 0 {
                let _ = stream.read(&mut [0]);
            }
            stream.write_all(part.as_bytes()).unwrap();
        }
        last.unwrap_or_default()
    };
    (url, std::thread::spawn(move || parts.iter().map(|parts| serve(parts)).collect()))
}

#[test]
fn all_stored_events_are_listed_on_a_slow_path_and_a_truncated_list_is_an_error() {
    let station = Workstation::new();
    let slow: &[&[&str]] = &[&[": backlog\n\ndata: {\"type\":\"a\"}\n\n", "data: {\"type\":\"b\"}\n\n: live\n\n"]];
    let (url, _) = streams(slow);
    let ran = station.args(&["events", "--url", &url, "--token", "x", "-j"]).ok();
    assert_eq!(ran.json().as_array().unwrap().len(), 2);
    let (url, _) = streams(&[&[": backlog\n\ndata: {\"type\":\"a\"}\n\n"]]);
    let ran = station.args(&["events", "--url", &url, "--token", "x"]);
    ran.fails(4, "Error: the agent closed the stream of events");
}

#[test]
fn following_events_resumes_at_the_last_id_until_the_agent_is_gone() {
    let (url, calls) = streams(&[
        &[": backlog\n\nid: s-4\n: live\n\nid: s-5\n: live\n\n"],
        &[": backlog\n\nid: s-6\ndata: {\"type\":\"b\"}\n\nid: s-6\n: live\n\n"],
    ]);
    let ran = Workstation::new().args(&["events", "-f", "--url", &url, "--token", "x", "-j"]);
    assert_eq!((ran.out.as_str(), ran.code), ("{\"type\":\"b\"}\n", 4), "{}", ran.err);
    assert_eq!(calls.join().unwrap(), ["", "s-5"]);
}

#[test]
fn test_tells_a_silent_server_from_one_that_refuses() {
    let (agent, station) = lab();
    for (reason, error) in [
        ("exit_connection_refused", "Error: the server at 10.0.0.9:80 refused the connection"),
        ("exit_connection_timed_out", "Error: the server at 10.0.0.9:80 did not respond"),
    ] {
        let response = json!({"dest":"10.0.0.9:80","result":"refused","refused_by":"server","reason":reason});
        agent.on("POST /v1/test", 200, response);
        let failed = station.run("test 10.0.0.9:80");
        assert_eq!((failed.code, failed.err.lines().next()), (1, Some(error)));
    }
}
