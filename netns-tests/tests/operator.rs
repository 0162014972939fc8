//! Tests the CLI against real agents: what succeeds, how errors are reported, and what standard tools show on the host.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput, http_get};
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, API_PORT, LONDON_WAN, Profile, SERVER, SERVER_NET, TOKYO_WAN, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, MIRROR_PORT, PRODUCT, eventually, wait, wait_until_proven};
use serde_json::Value;

const CLOSED_PORT: u16 = 8081;

fn sites(name: &str) -> TwoSites {
    TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap()
}

/// Issues a license for a new customer.
fn license(sites: &TwoSites, name: &str) -> PathBuf {
    let path = sites.lab.scratch().join(name);
    Vendor::find().unwrap().issue(&Grant::default(), &path).unwrap();
    path
}

fn bootstrap(operator: &Cli, host: std::net::IpAddr, license: &Path, name: &str) -> CliOutput {
    let url = format!("http://{host}:{API_PORT}");
    operator.run(&["bootstrap", "--url", &url, "--license-file", license.to_str().unwrap(), "--name", name]).unwrap()
}

/// Asserts that the command failed with an error message that contains all of `texts`, and did not crash.
fn assert_refused(output: &CliOutput, texts: &[&str]) {
    assert!((1..=8).contains(&output.exit), "{output:?}");
    let missing: Vec<_> = ["Error: "].iter().chain(texts).filter(|text| !output.stderr.contains(**text)).collect();
    assert!(missing.is_empty(), "{missing:?} is not in {output:?}");
}

// accepts: 000-32, 000-33, 001-39, 001-41, 001-42
#[test]
fn a_failed_peers_add_reports_the_reason() {
    require!(PRODUCT);
    let sites = sites("refused");
    let scratch = sites.lab.scratch();
    let start = |host: &Host, name| Agent::start(host, AgentSettings::new(scratch, name)).unwrap();
    let (_london, _tokyo) = (start(&sites.london, "london"), start(&sites.tokyo, "tokyo"));
    let home = scratch.join("operator");
    let london = Cli::new(&sites.london, &home).unwrap();
    let tokyo = Cli::new(&sites.tokyo, &scratch.join("stranger")).unwrap();
    let (ours, theirs) = (license(&sites, "ours.json"), license(&sites, "theirs.json"));

    // The agent on tokyo is still unbootstrapped.
    bootstrap(&london, LONDON_WAN, &ours, "london").ok().unwrap();
    assert_refused(&bootstrap(&london, LONDON_WAN, &ours, "london"), &["bootstrap"]);
    assert_refused(&london.run(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}")]).unwrap(), &[]);
    assert_refused(
        &london.run(&["peers", "add", &format!("{TOKYO_WAN}:{CLOSED_PORT}")]).unwrap(),
        &["Error: handshake failed: connection refused"],
    );
    assert_refused(&london.run(&["peers", "add", &format!("{LONDON_WAN}:{API_PORT}")]).unwrap(), &[]);
    bootstrap(&tokyo, TOKYO_WAN, &theirs, "tokyo").ok().unwrap();
    assert_refused(
        &london.run(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}")]).unwrap(),
        &["Error: handshake failed: license mismatch"],
    );
    let peers: Vec<Value> = london.json(&["peers", "list"]).unwrap();
    let trusted = peers.iter().filter(|p| p["is_local"] == false && p["status"] == "healthy").count();
    assert_eq!(trusted, 0, "{peers:?}");
}

// accepts: 000-21, 000-22, 000-35, 001-46, 000-53, 001-11, 001-16, 001-17, 001-18, 002-45, 002-46, 002-19, 002-20, 002-44, 002-58, 002-60, 002-66
#[test]
fn services_and_routes_from_creation_to_deletion() {
    require!(PRODUCT);
    let sites = sites("walk");
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let mirror = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&sites.server, mirror).unwrap();
    let operator = &cluster.operator;
    let count = |arguments: &[&str]| operator.json::<Vec<Value>>(arguments).unwrap().len();
    assert_eq!((count(&["peers", "list"]), count(&["peers", "list", "--remote"])), (2, 1));
    let again = operator.run(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}")]).unwrap();
    assert_refused(&again, &["Error: peer already exists in cluster"]);
    for (host, to) in [(&sites.london, TOKYO_WAN), (&sites.tokyo, LONDON_WAN)] {
        let (status, body) = http_get(host, at(to, API_PORT), "/livez").unwrap();
        assert!(status == 200 && body.contains(r#""status":"ok""#), "{status} {body}");
    }

    let stranger = operator.run(&["services", "create", "--target-peer", "peer_01HXYZDEF7890000000000000A"]).unwrap();
    assert_refused(&stranger, &["target peer", "not found"]);
    let service: Value = operator.json(&["services", "create", "--target-peer", "tokyo"]).unwrap();
    let id = service["id"].as_str().unwrap();
    assert_eq!((&service["transport_type"], count(&["services", "list"])), (&Value::from("tcp"), 1));
    assert_eq!(
        seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(),
        topology::CLIENT,
        "a service without routes captures nothing"
    );

    let add = |more: &[&str]| operator.run(&[&["routes", "add", "--service", id], more].concat()).unwrap();
    assert_refused(&add(&["--dest-cidr", "10.1.2.3/8"]), &["host bits"]);
    assert_refused(&add(&["--dest-cidr", "10.0.0.0"]), &["10.0.0.0"]);
    add(&["--source-cidr", "10.71.1.0/24", "--dest-cidr", SERVER_NET, "--priority", "100", "--wait"]).ok().unwrap();
    let table = wait_for_route(&sites.london, SERVER_NET).unwrap();
    let rule = table.lines().find(|line| line.contains("goto routed_tcp")).expect("a rule");
    for part in ["ip saddr 10.71.1.0/24", "ip daddr 10.71.2.0/24", &format!("comment \"{id}/1\"")] {
        assert!(rule.contains(part), "{part}: {rule}");
    }
    assert!(sites.london.sh("nft list table inet arctic_iptun").unwrap().contains("chain postrouting"));
    assert!(!sites.tokyo.sh("nft list ruleset").unwrap().contains(id), "the target captures nothing");
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
    let shown: Value = operator.json(&["services", "get", id]).unwrap();
    assert!(shown.to_string().contains(SERVER_NET), "{shown}");
    let routes: Vec<Value> = operator.json(&["routes", "list", "--service", id]).unwrap();
    assert_eq!((&routes[0]["source_cidr"], &routes[0]["priority"]), (&"10.71.1.0/24".into(), &100.into()));

    operator.ok(&["services", "delete", id, "--yes"]).unwrap();
    assert_eq!(count(&["services", "list"]), 0);
    eventually("the service's rules are removed", DEADLINE, || {
        !sites.london.sh("nft list ruleset").unwrap().contains(id)
    });
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::CLIENT);
    assert_refused(&operator.run(&["services", "get", id]).unwrap(), &["not found"]);
    assert_refused(&operator.run(&["routes", "list", "--service", id]).unwrap(), &["not found"]);

    serve_through_tokyo(operator, &[SERVER_NET]).unwrap();
    operator.ok(&["peers", "delete", "tokyo", "--yes"]).unwrap();
    assert_eq!((count(&["peers", "list"]), count(&["services", "list"])), (1, 0));
    let (url, token) = (format!("http://{TOKYO_WAN}:{API_PORT}"), cluster.tokyo.settings().recovery_token());
    let there = ["status", "--url", &url, "--recovery-token-file", token.to_str().unwrap()];
    let is_reported = || operator.run(&there).unwrap().stdout.contains("has removed this host from the cluster");
    eventually("tokyo reports that it was removed from the cluster", DEADLINE, is_reported);
}

// accepts: 001-01, 001-03, 001-05, 001-08, 001-20, 001-73, 001-78
#[test]
fn standard_tools_show_what_the_troubleshooting_contract_promises() {
    require!(PRODUCT);
    let sites = sites("contract");
    let main_table = || sites.london.sh("ip -4 route show; ip -6 route show").unwrap();
    // The kernel adds the routes of an interface only when it has a carrier.
    eventually("both links are up", DEADLINE, || main_table().matches("fe80::/64").count() == 2);
    let before_agents = main_table();
    let mut cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    serve_through_tokyo(&cluster.operator, &[SERVER_NET]).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    let listeners = sites.london.sh("ss -tlnp | grep 8080").unwrap();
    let words: Vec<&str> = listeners.split_whitespace().collect();
    assert_eq!(words[..5], ["LISTEN", "0", "4096", "*:8080", "*:*"], "{listeners}");
    assert!(words[5].starts_with("users:((\"arctic\""), "{listeners}");
    let pid = cluster.london.process().pid();
    let all = sites.london.sh("ss -tlnp | grep -v State").unwrap();
    assert!(all.lines().all(|line| line.contains(&format!("pid={pid}"))), "only the agent may listen: {all}");
    assert!(!sites.london.sh("ip -d link").unwrap().contains("wireguard"));

    assert_eq!(main_table(), before_agents, "the main routing table is unchanged");
    let rules = sites.london.sh("nft list ruleset | grep -v expires").unwrap();
    assert!(!rules.contains("8080"), "no route covers a peer, so no rule names its port: {rules}");
    let log = cluster.london.log().unwrap();
    for reconciler in ["component=fwmgr reconciler=firewall", "component=tproxymgr reconciler=tproxy"] {
        assert!(log.contains(&format!("{reconciler} started")), "{reconciler}: {log}");
        assert!(log.contains(&format!("{reconciler} applied")), "{reconciler}: {log}");
    }

    wait_until_proven(&sites.london);
    let before = comparable(&sites.london);
    assert!(cluster.london.stop().unwrap().success());
    let alone = cluster.operator.run(&["services", "list", "--url", "http://127.0.0.1:8080"]).unwrap();
    assert_eq!(alone.exit, 4, "{alone:?}");
    assert_refused(&alone, &["127.0.0.1:8080"]);
    let _london = Agent::start(&sites.london, AgentSettings::new(sites.lab.scratch(), "london")).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    wait("a restart recreates the same kernel state", DEADLINE, || {
        let now = comparable(&sites.london);
        ensure!(now == before, "{now}\nis not\n{before}");
        Ok(())
    });
}

/// Returns a host's kernel network state as text, without timers and without the ports of the agent's TProxy listeners,
/// which differ after each start.
fn comparable(host: &Host) -> String {
    let listeners = host.sh("ss -Htln").unwrap();
    let local = listeners.split_whitespace().filter_map(|word| {
        let port = word.strip_prefix("127.0.0.1:").or_else(|| word.strip_prefix("[::1]:"))?;
        port.parse::<u16>().ok()
    });
    let state = host.kernel_state().unwrap();
    let state = local.fold(state, |state, port| state.replace(&port.to_string(), "PORT"));
    // The tunnel device gets a new index after each start.
    let plain = |line: &str| match line.split_once(": ") {
        Some((_, device)) if device.starts_with("arctic-tun") => format!("{device}\n"),
        _ => format!("{line}\n"),
    };
    let state: String = state.lines().filter(|line| !line.contains("expires")).map(plain).collect();
    state.split("\n}\n").map(with_sorted_parts).collect()
}

/// Sorts the sets and chains of a table. nft lists them in the order of their creation, and a rewrite keeps those that exist.
fn with_sorted_parts(table: &str) -> String {
    let (heading, body) = table.split_once('\n').unwrap_or((table, ""));
    let mut parts = Vec::from_iter(body.split("\n\n"));
    parts.sort_unstable();
    format!("{heading}\n{}\n", parts.join("\n\n"))
}
