//! Runs every command as a script would, and tests that stdout is exactly one JSON document even if there are warnings.

use crate::fake::{CLUSTER, FakeAgent, LONDON, SECRET, SVC, TOKYO, Workstation};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const CREDENTIAL: &str = "cli_01AAAAAAAAAAAAAAAAAAAAAAAA";

/// One sample command line for each CLI command. Each must exit with 0 when run with `-j`. `line_of` replaces
/// placeholders such as FILE, LICENSE, OUT and URL.
const LINES: &[&str] = &[
    "up --url URL",
    "down",
    "bootstrap --url URL --license-file LICENSE",
    "login --client-id cli_1 --client-secret-file SECRETFILE",
    "peers list",
    "peers get tokyo",
    "peers add 10.0.0.2",
    "peers invite",
    "peers invitations list",
    "peers invitations revoke 0a1b",
    "peers endpoints",
    "peers pending",
    "peers approve lima",
    "peers reject lima",
    "peers update tokyo --name t --no-qos",
    "peers delete tokyo --yes",
    "peers remove-self --yes",
    "remove-self --yes",
    "uplinks list",
    "uplinks add wan0",
    "uplinks update wan0 --role backup --allowance 2GB",
    "uplinks delete wan0",
    "services list",
    "services get l2t",
    "services create --target-peer tokyo",
    "services update l2t --bandwidth-limit 5",
    "services pause l2t",
    "services resume l2t",
    "services delete l2t --yes",
    "routes list",
    "routes add --service l2t --dest-cidr 10.0.0.0/8",
    "routes update --service l2t --route 2 --priority 7",
    "routes explain --src 10.0.0.1 --dst 10.0.0.2",
    "routes delete --service l2t --route 2 --yes",
    "sites list",
    "sites advertise 10.2.0.0/24",
    "sites withdraw 10.1.0.0/24",
    "sites accept-routes",
    "sites get london",
    "sites forget 10.2.0.0/24",
    "sites grant tokyo 10.2.0.0/24",
    "sites update --fail-closed",
    "policy list",
    "policy allow --to 10.1.0.0/24 --url URL --recovery-token-file SECRETFILE",
    "policy deny --ports tcp/22 --url URL --recovery-token-file SECRETFILE",
    "policy delete 1 --url URL --recovery-token-file SECRETFILE",
    "policy set POLICY --url URL --recovery-token-file SECRETFILE",
    "policy clear --yes --url URL --recovery-token-file SECRETFILE",
    "credentials list",
    "credentials create --scopes peers.read",
    "credentials revoke CREDENTIAL --yes",
    "credentials rotate",
    "credentials replace --yes",
    "cluster identity",
    "cluster status",
    "cluster sync",
    "cluster admission",
    "cluster admission approval",
    "cluster init",
    "cluster lock status",
    "cluster lock clear",
    "license status",
    "license show",
    "license update --license-file LICENSE",
    "compose init --file OUT",
    "compose export",
    "compose fmt FILE",
    "compose init --file -",
    "compose validate FILE",
    "compose diff FILE",
    "compose apply FILE --yes",
    "compose schema",
    "compose graph FILE",
    "compose history",
    "compose rollback BACKUP --yes",
    "compose confirm",
    "config view",
    "config path",
    "config list",
    "config use-cluster CLUSTER",
    "config rename-cluster CLUSTER prod",
    "config add-peer URL",
    "config set timeout 12",
    "config delete-peer LONDON",
    "config delete-cluster CLUSTER --yes",
    "cache refresh",
    "cache status",
    "cache clear",
    "status",
    "doctor",
    "doctor --all",
    "usage",
    "capture get",
    "capture set forward",
    "notifications list",
    "notifications add https://chat.example.com/hooks/1",
    "notifications test",
    "notifications delete 5f0c1a2b",
    "dashboard --no-open",
    "ping tokyo",
    "perf tokyo",
    "test 10.0.0.9:443",
    "flows",
    "events",
    "audit list",
    "logs",
    "support bundle OUT",
    "explain bandwidth_limit_mbps",
    "api GET /v1/peers",
    "completion bash",
    "man",
    "help exit-codes",
    "health",
    "version",
];

fn lab() -> (FakeAgent, Workstation) {
    let agent = FakeAgent::start();
    let station = Workstation::with_cluster(&[(LONDON, agent.port)]);
    let peer = |id: &str, name: &str, local: bool| {
        json!({"id":id,"name":name,"self_name":name,"is_local":local,"endpoints":[format!("127.0.0.1:{}", agent.port)],
            "status":"healthy","qos_enabled":true,"api_access":"public"})
    };
    let (london, tokyo) = (peer(LONDON, "london", true), peer(TOKYO, "tokyo", false));
    let service = json!({"id":SVC,"name":"l2t","source_peer_id":LONDON,"target_peer_id":TOKYO,"version":3,"transport_type":"tcp",
        "bandwidth_limit_mbps":0,"state":"active","routes":[{"id":2,"version":3,"source_cidr":null,"dest_cidr":"10.0.0.0/8","priority":100}]});
    let document = json!({"license_id":"lic_1","customer_id":"cust_1"});
    let license = json!({"license":document,"state":"warning","warnings":["expires soon"],"days_left":3,
        "services":{"used":1,"max":9},"nodes":{"used":2,"max":3}});
    let lease = json!({"holder_name":"london","purpose":"x"});
    let admission = json!({"mode":"approval","reason":"an operator chose this mode","not_enforced_by":[]});
    let lima = json!({"id":"peer_1","name":"lima","status":"waiting"});
    let uplink = json!({"name":"wan0","role":"primary","state":"silent","reason":"no peer responds"});
    let site = json!({"peer_id":LONDON,"peer_name":"london","advertise":["10.1.0.0/24"],"accept_routes":false});
    let policy = json!({"enabled":true,"rules":[{"number":1,"rule":"allow","rule_with_ids":"allow"}]});
    agent
        .on("GET /v1/sites", 200, json!({"sites":[site],"offers":[]}))
        .on(&format!("PUT /v1/peers/{TOKYO}/grant"), 200, site.clone())
        .on("PUT /v1/site", 200, site)
        .on("GET /v1/policy", 200, policy.clone())
        .on("PUT /v1/policy", 200, policy)
        .on(
            "GET /v1/cluster/hosts",
            200,
            json!({"hosts":[{"id":LONDON,"name":"london","is_local":true,"missing_endpoints":[]}]}),
        )
        .on("PUT /v1/pause?wait=applied&timeout_s=30", 200, json!({"paused":true,"services":[],"blocked":[]}))
        .on("GET /v1/capture", 200, json!({"mode":"input"}))
        .on("PUT /v1/capture", 200, json!({"mode":"forward"}))
        .on("GET /v1/notifications", 200, json!({"webhooks":[{"id":"5f0c1a2b"}]}))
        .on("POST /v1/notifications", 201, json!({"id":"5f0c1a2b"}))
        .on("POST /v1/notifications/5f0c1a2b/test", 200, json!({"id":"5f0c1a2b"}))
        .on("DELETE /v1/notifications/5f0c1a2b", 200, json!({"deleted":true}))
        .on("GET /v1/uplinks", 200, json!({"uplinks":[uplink]}))
        .on("PUT /v1/uplinks/wan0", 200, uplink)
        .on("DELETE /v1/uplinks/wan0", 200, json!({"deleted":true}))
        .on("GET /v1/peers", 200, json!({"peers":[london, tokyo]}))
        .on("GET /v1/services", 200, json!({"services":[service]}))
        .on(&format!("GET /v1/services/{SVC}"), 200, service.clone())
        .on(&format!("GET /v1/services/{SVC}/routes"), 200, json!({"routes":service["routes"]}))
        .on(&format!("PUT /v1/services/{SVC}"), 200, service.clone())
        .on(&format!("PUT /v1/services/{SVC}/routes/2"), 200, service["routes"][0].clone())
        .on(&format!("PUT /v1/peers/{TOKYO}"), 200, tokyo)
        .on(
            "POST /v1/routes/explain",
            200,
            json!({"result":"captured","message":"m","candidates":[{"outcome":"wins","reason":"WINS"}]}),
        )
        .on(
            "POST /v1/bootstrap",
            201,
            json!({"peer_id":LONDON,"cluster_id":CLUSTER,"client_id":"cli_2","client_secret":"sec_2"}),
        )
        .on("GET /v1/invitations", 200, json!({"invitations":[{"id":"0a1b","status":"valid"}]}))
        .on("DELETE /v1/invitations/0a1b", 200, json!({}))
        .on("POST /v1/invitations", 201, json!({"invitation":"inv_1","expires_at":"2026-01-01T00:00:00Z"}))
        .on("GET /v1/admission", 200, admission.clone())
        .on("PUT /v1/admission", 200, admission)
        .on("GET /v1/admission/hosts", 200, json!({"hosts":[lima]}))
        .on("POST /v1/admission/hosts/peer_1/approve", 200, lima.clone())
        .on("POST /v1/admission/hosts/peer_1/reject", 200, lima)
        .on("DELETE /v1/peers/self", 200, json!({"peer_id":LONDON}))
        .on("GET /v1/credentials", 200, json!({"credentials":[{"client_id":CREDENTIAL,"scopes":["admin"]}]}))
        .on(
            "POST /v1/credentials",
            201,
            json!({"client_id":CREDENTIAL,"client_secret":format!("{SECRET}3"),"scopes":["peers.read"]}),
        )
        .on("DELETE /v1/credentials/cli_1", 200, json!({"deleted":true}))
        .on(&format!("DELETE /v1/credentials/{CREDENTIAL}"), 200, json!({"deleted":true}))
        .on(
            "POST /v1/cluster/credentials/rotate",
            200,
            json!({"client_id":"cli_1","client_secret":"sec_4","version":2}),
        )
        .on("GET /v1/cluster/status", 200, json!({"cluster_id":CLUSTER,"warnings":["one is away"],"converged":false}))
        .on("GET /v1/doctor", 200, json!({"checks":[{"id":"path.api","status":"pass","summary":"every peer answers"}]}))
        .on(
            &format!("GET /v1/peers/{TOKYO}/ping?count=5"),
            200,
            json!({"peer_name":"tokyo","planes":[{"plane":"api","status":"ok","rtt_avg_ms":1.5}]}),
        )
        .on(&format!("POST /v1/peers/{TOKYO}/perf"), 200, json!({"ways":[{"way":"tcp","status":"ok","mbps":9.0}]}))
        .on("POST /v1/test", 200, json!({"result":"open","message":"the server answers"}))
        .on("POST /v1/cluster/init", 200, json!({"cluster_id":CLUSTER,"was_created":false,"message":"exists"}))
        .on("GET /v1/cluster/lock", 200, json!({"lock":lease}))
        .on("DELETE /v1/cluster/lock", 200, json!({"cleared":lease}))
        .on("DELETE /v1/cluster/pending-confirm", 200, json!({"confirmed":[],"unreached":[]}))
        .on("GET /v1/license", 200, license.clone())
        .on("PUT /v1/license", 200, license)
        .on("GET /readyz", 200, json!({"status":"ok","checks":[]}))
        .on("GET /v1/usage?by=client&limit=20", 200, json!({"rows":[{"kind":"traffic","client":"10.0.0.1","bytes":1}]}))
        .on("GET /v1/flows?limit=1000", 200, json!({"flows":[{"client":"10.0.0.1:1","state":"open"}],"open":1}))
        .on("GET /v1/audit?limit=1000", 200, json!({"entries":[{"time":"2026-01-01T00:00:00Z","verb":"peers_add"}]}))
        .on_text(
            "GET /v1/events",
            "id: 1-1\nevent: agent.started\ndata: {\"id\":\"1-1\",\"type\":\"agent.started\"}\n\n: live\n\n",
        )
        .on_text(
            "GET /v1/logs",
            "id: 1-1\ndata: {\"ts\":\"2026-01-01T00:00:00Z\",\"level\":\"info\",\"msg\":\"x\"}\n\n: live\n\n",
        );
    (agent, station)
}

fn line_of(line: &str, agent: &FakeAgent, station: &Workstation) -> Vec<String> {
    let file = format!("version: v1\npeers:\n  - {{ name: london, endpoints: [\"127.0.0.1:{}\"] }}\n", agent.port);
    let path = |name: &str, text: &str| station.file(name, text);
    line.split(' ')
        .map(|word| match word {
            "URL" => agent.url(),
            "LICENSE" => path("license.json", r#"{"customer_id":"cust_1"}"#),
            "FILE" => path("cluster.yaml", &file),
            "BACKUP" => path("backup.yaml", &format!("{file}  - {{ name: tokyo, endpoints: [b] }}\nservices:\n  - {{ name: l2t, source_peer: london, target_peer: tokyo, routes: [{{ dest_cidr: 10.0.0.0/8 }}] }}\n")),
            "OUT" => station.path("new.yaml").display().to_string(),
            "SECRETFILE" => path("secret.txt", SECRET),
            "POLICY" => path("policy.txt", "allow from tokyo\n"),
            "CLUSTER" => CLUSTER.to_owned(),
            "LONDON" => LONDON.to_owned(),
            "CREDENTIAL" => CREDENTIAL.to_owned(),
            other => other.to_owned(),
        })
        .collect()
}

fn leaves(command: &clap::Command, path: &str, found: &mut BTreeSet<String>) {
    let inner: Vec<&clap::Command> = command.get_subcommands().filter(|c| !c.is_hide_set()).collect();
    if inner.is_empty() {
        found.insert(path.to_owned());
    }
    for c in inner {
        leaves(c, format!("{path} {}", c.get_name()).trim(), found);
    }
}

#[test]
fn the_table_has_a_line_for_every_command() {
    let mut commands = BTreeSet::new();
    leaves(&arctic_cli::cli::command(), "", &mut commands);
    // These commands act on the local host or on files and send no request to an agent. `top` needs a terminal.
    commands.retain(|c| !["agent ", "backup ", "license create", "top"].iter().any(|local| c.starts_with(local)));
    let begins = |command: &String| LINES.iter().any(|line| format!("{line} ").starts_with(&format!("{command} ")));
    let missing: Vec<&String> = commands.iter().filter(|c| !begins(c)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Expands a table cell of the specification, such as `noun a|b C`, into the command paths `noun a` and `noun b`.
fn paths_of(cell: &str) -> Vec<String> {
    let cell = cell.replace("\\|", "|");
    // Text in brackets is not part of the command path.
    let cell: String = cell.split('[').map(|part| part.rsplit(']').next().unwrap_or_default()).collect();
    let spans = cell.split('`').skip(1).step_by(2);
    spans
        .flat_map(|span| {
            let mut alternatives = span.split('|').map(|alternative| {
                let words = alternative.split(' ').filter(|w| w.starts_with(|c: char| c.is_ascii_lowercase()));
                words.collect::<Vec<_>>().join(" ")
            });
            let first = alternatives.next().unwrap_or_default();
            let noun = first.rsplit_once(' ').map(|(noun, _)| format!("{noun} ")).unwrap_or_default();
            std::iter::once(first).chain(alternatives.map(|rest| format!("{noun}{rest}")).collect::<Vec<_>>())
        })
        .collect()
}

#[test]
fn every_command_of_the_specification_exists() {
    let spec = include_str!("../../docs/spec/cli.md");
    let table = spec.split("## 3. Commands").nth(1).unwrap().split("## 4.").next().unwrap();
    let mut checked = 0;
    for row in table.lines().filter(|l| l.starts_with("| `")) {
        for path in paths_of(row.replace("\\|", "\u{1}").split(" | ").next().unwrap().replace('\u{1}', "|").as_str()) {
            let mut command = arctic_cli::cli::command();
            for word in path.split(' ') {
                match command.find_subcommand(word) {
                    Some(inner) => command = inner.clone(),
                    // The remaining words are arguments of a command without subcommands.
                    None => assert!(!command.has_subcommands(), "{path}: {word} is not a command"),
                }
            }
            checked += 1;
        }
    }
    assert!(checked > 45, "{checked}");
}

#[test]
fn stdout_is_one_json_document_for_every_command_even_with_warnings() {
    for warned in [false, true] {
        for line in LINES {
            let (agent, station) = lab();
            if warned {
                agent.warn_of_license("grace_period");
            }
            let mut words = line_of(line, &agent, &station);
            words.push("-j".to_owned());
            let ran = station.args(&words.iter().map(String::as_str).collect::<Vec<_>>());
            assert_eq!(ran.code, 0, "{line}: {}{}", ran.out, ran.err);
            let parsed = serde_json::from_str::<Value>(&ran.out);
            assert!(parsed.is_ok(), "{line} printed {:?} and {}", ran.out, ran.err);
        }
    }
}

#[test]
fn default_routes_show_whether_they_yield_and_are_deleted_with_one_json_document() {
    let (agent, station) = lab();
    let routes = json!([{"id":2,"dest_cidr":"10.0.0.0/8"}, {"id":3,"dest_cidr":"0.0.0.0/0","yields":true},
        {"id":4,"dest_cidr":"::/0","yields":false}]);
    let service = json!({"id":SVC,"name":"l2t","source_peer_id":LONDON,"target_peer_id":TOKYO,"routes":routes});
    agent.on("GET /v1/services", 200, json!({"services":[service]}));
    for id in [3, 4] {
        agent.on(&format!("DELETE /v1/services/{SVC}/routes/{id}"), 200, json!({}));
    }
    let listed = station.args(&["routes", "list"]).out;
    let last = Vec::from_iter(listed.lines().filter_map(|line| line.split_whitespace().last()));
    assert_eq!(last, ["YIELDS", "-", "yes", "no"], "{listed}");
    let deleted: Value =
        serde_json::from_str(&station.args(&["routes", "delete", "default", "--yes", "-j"]).out).unwrap();
    assert_eq!(deleted, json!([{"id":3,"deleted":true}, {"id":4,"deleted":true}]));
}

#[test]
fn an_unreachable_agent_is_one_error_object_and_no_output() {
    let port = crate::fake::closed_port();
    let local = [
        "up",
        "bootstrap",
        "compose",
        "config",
        "cache",
        "explain",
        "completion",
        "man",
        "help",
        "version",
        "status",
        "doctor",
        "support",
    ];
    for line in LINES.iter().filter(|l| !local.contains(&l.split(' ').next().unwrap())) {
        let line = line.replace("URL --recovery", &format!("http://127.0.0.1:{port} --recovery"));
        let agent = FakeAgent::start();
        let station = Workstation::with_cluster(&[(LONDON, port)]);
        let mut words = line_of(&line, &agent, &station);
        words.push("-j".to_owned());
        let ran = station.args(&words.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!((ran.code, ran.out.as_str()), (4, ""), "{line}: {}", ran.err);
        let object: Value = serde_json::from_str(&ran.err).unwrap_or_else(|e| panic!("{line}: {e}: {}", ran.err));
        assert_eq!(object["code"], "AGENT_UNREACHABLE", "{line}");
    }
}

#[test]
fn without_a_terminal_a_command_that_prompts_exits_and_asks_for_yes() {
    for line in LINES.iter().filter(|l| l.ends_with("--yes")) {
        let (agent, station) = lab();
        let words = line_of(line.trim_end_matches(" --yes"), &agent, &station);
        let ran = station.args(&words.iter().map(String::as_str).collect::<Vec<_>>());
        if line.starts_with("compose ") {
            assert_eq!(ran.code, 0, "{line} has nothing to change, so it must not prompt: {}", ran.err);
            continue;
        }
        assert_eq!(ran.code, 2, "{line}: {}", ran.err);
        assert!(ran.err.contains("Error: this command requires confirmation: pass --yes"), "{line}: {}", ran.err);
        assert!(!agent.seen().iter().any(|s| s.line.starts_with("DELETE")), "{line}");
    }
}

#[test]
fn a_dry_run_sends_the_dry_run_parameter_with_every_write() {
    let writes = LINES.iter().filter(|l| {
        let noun = l.split(' ').next().unwrap();
        ["peers", "remove-self", "services", "routes", "credentials", "license"].contains(&noun)
    });
    for line in writes {
        let (agent, station) = lab();
        let mut words = line_of(line, &agent, &station);
        words.push("--dry-run".to_owned());
        station.args(&words.iter().map(String::as_str).collect::<Vec<_>>());
        let wrote =
            |line: &str| !line.starts_with("GET ") && !line.contains("/oauth/") && !line.contains("/routes/explain");
        for seen in agent.seen().iter().filter(|s| wrote(&s.line)) {
            assert!(seen.line.ends_with("dry_run=true"), "{line}: {}", seen.line);
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn typos_in_commands_and_long_flags_get_a_suggestion() {
        fn check(command: &mut clap::Command, path: &[String], station: &Workstation) {
            let names: Vec<String> =
                command.get_subcommands().filter(|c| !c.is_hide_set()).map(|c| c.get_name().to_owned()).collect();
            for name in names.iter().filter(|n| n.len() > 4) {
                let typo = format!("{}x{}", &name[..2], &name[2..]);
                let words: Vec<&str> = path.iter().map(String::as_str).chain([typo.as_str()]).collect();
                let ran = station.args(&words);
                assert_eq!(ran.code, 2, "{words:?}");
                assert!(ran.err.contains("did you mean "), "{words:?}: {}", ran.err);
            }
            for name in names {
                let inner = command.find_subcommand_mut(&name).unwrap();
                if inner.has_subcommands() {
                    check(inner, &[path, &[name]].concat(), station);
                }
            }
        }
        let station = Workstation::new();
        check(&mut arctic_cli::cli::command(), &[], &station);
        let flag = station.run("services create --bandwith-limit 5");
        assert!(flag.err.contains("did you mean --bandwidth-limit?"), "{}", flag.err);
    }
}
