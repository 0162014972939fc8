//! Tests how a host gets its capture mode, and what the commands say about the host's firewall.

use rusqlite::OptionalExtension;
use std::time::Duration;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, SmallDisk};
use netns_tests::cluster::Cluster;
use netns_tests::datagram::ask_udp;
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{seen_from, seen_from_within};
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, SERVER_NET, TOKYO_LAN, TwoSites, at};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, World, wait};
use rusqlite::Connection;
use serde_json::Value;

/// How long a test waits for a packet that it expects to be dropped.
const DROPPED: Duration = Duration::from_millis(200);
const NO_FIREWALL: &str = "for f in inet ip ip6; do nft add table $f filter && nft delete table $f filter; done";
const DOCKER: &str = "ip link add docker0 up type bridge && ip address add 172.17.0.1/16 dev docker0";
const MARK_RULE: &str = "meta mark & 0xfff00000 != 0 accept;";
const LAN_RULE: &str = "iifname to-client oifname \"arctic-tun*\" accept;";

/// Gives the host input and forward chains that drop by default, with these rules after the usual ones.
fn firewall(host: &Host, input: &str, forward: &str) {
    let chain = |hook: &str, rules: &str| {
        format!(
            "chain {hook} {{ type filter hook {hook} priority 0; policy drop; ct state established accept; {rules} }};"
        )
    };
    let usual = "iif lo accept; th dport { 8080, 51840, 61000 } accept; meta l4proto ipv6-icmp accept;";
    let chains = chain("input", &format!("{usual} {input}")) + &chain("forward", forward);
    host.sh(&format!("{NO_FIREWALL}; nft 'table inet filter {{ {chains} }}'")).unwrap();
}

fn mode(operator: &Cli) -> Value {
    operator.json::<Value>(&["capture", "get"]).unwrap()["mode"].take()
}

fn check(operator: &Cli, id: &str) -> Value {
    let checks: Vec<Value> = serde_json::from_str(&operator.run(&["doctor", "-j"]).unwrap().stdout).unwrap();
    checks.into_iter().find(|check| check["id"] == id).unwrap()
}

fn database(settings: &AgentSettings) -> Connection {
    Connection::open(settings.data_dir().join("arctic.db")).unwrap()
}

fn stored_mode(agent: &Agent) -> String {
    let mut stored: Option<String> = None;
    wait("the capture mode is stored", DEADLINE, || {
        let query = "SELECT value FROM meta WHERE key = 'tcp_capture'";
        stored = database(agent.settings()).query_row(query, [], |row| row.get(0)).optional()?;
        ensure!(stored.is_some());
        Ok(())
    });
    serde_json::from_str(&stored.unwrap()).unwrap()
}

/// Restarts an agent with a database that has neither a capture mode nor a delivery mode, like that of 0.3.0.
fn upgraded(agent: Agent, settings: AgentSettings) -> Agent {
    let host = agent.host().clone();
    assert!(agent.stop().unwrap().success());
    database(&settings).execute("DELETE FROM meta WHERE key IN ('tcp_capture', 'delivery_mode')", []).unwrap();
    Agent::start(&host, settings).unwrap()
}

fn wait_for_tcp(client: &Host) {
    wait("TCP is carried", DEADLINE, || {
        ensure!(seen_from_within(client, at(SERVER, MIRROR_PORT), Duration::from_secs(2))? == TOKYO_LAN);
        Ok(())
    });
}

#[test]
fn an_upgraded_host_keeps_the_input_mode_only_if_its_clients_would_lose_all_tcp() {
    require!(PRODUCT);
    let mut world = World::prepared("upgraded", Profile::CLEAN, |sites| drop(sites.london.sh(DOCKER).unwrap()));
    let settings = world.cluster.london.settings().clone();
    for (forward, expected) in [
        ("iifname \"arctic-tun*\" accept; oifname \"arctic-tun*\" accept;", "forward"),
        (LAN_RULE, "forward"),
        (&format!("tcp dport {MIRROR_PORT} accept;"), "forward"),
        ("iifname docker0 accept; ip saddr 10.42.0.0/16 accept; meta nfproto ipv6 accept;", "input"),
        ("iifname to-client oifname to-tokyo accept; meta l4proto udp accept;", "input"),
        ("meta nfproto ipv4 accept;", "input"),
    ] {
        firewall(&world.sites.london, MARK_RULE, forward);
        world.cluster.london = upgraded(world.cluster.london, settings.clone());
        assert_eq!(stored_mode(&world.cluster.london), expected, "{forward}");
        wait_for_tcp(&world.sites.client);
    }
}

#[test]
fn only_the_operator_changes_the_mode_once_it_is_decided() {
    require!(PRODUCT);
    let mut world = World::new("decided", Profile::CLEAN);
    let (london, client, operator) = (&world.sites.london, &world.sites.client, &world.cluster.operator);
    let settings = world.cluster.london.settings().clone();
    assert_eq!(stored_mode(&world.cluster.london), "forward");
    firewall(london, MARK_RULE, "");
    assert!(world.cluster.london.stop().unwrap().success());
    world.cluster.london = Agent::start(london, settings.clone()).unwrap();
    wait_for_tcp(london);
    assert_eq!(mode(operator), "forward");
    assert!(seen_from_within(client, at(SERVER, MIRROR_PORT), DROPPED).is_err());

    operator.ok(&["capture", "set", "input", "--wait"]).unwrap();
    wait_for_tcp(client);
    assert_eq!(check(operator, "fw.capture")["status"], "warn");
    assert!(operator.ok(&["audit", "list"]).unwrap().contains("setCaptureMode"));
    assert_eq!(operator.json::<Value>(&["capture", "get", "--peer", "tokyo"]).unwrap()["mode"], "forward");

    let tried = operator.run(&["capture", "set", "forward", "--dry-run"]).unwrap();
    london.sh(fix_in(&tried.stderr)).unwrap();
    assert_eq!(mode(operator), "input");
    operator.ok(&["capture", "set", "forward", "--wait"]).unwrap();
    wait_for_tcp(client);
    assert_eq!(check(operator, "fw.capture")["status"], "pass");

    // A decision that cannot be saved applies all the same, and outlasts a change of the firewall.
    firewall(london, MARK_RULE, "meta l4proto udp accept;");
    world.cluster.london = upgraded(world.cluster.london, AgentSettings { disk: Some(SmallDisk::Full), ..settings });
    world.wait_until_carried(DEADLINE);
    london.sh(&format!("{NO_FIREWALL}; nft flush chain inet arctic tcp_prerouting")).unwrap();
    wait_for_tcp(client);
    assert_eq!(mode(operator), "input");
}

#[test]
fn a_host_without_a_tunnel_or_without_the_permissions_gets_the_input_mode() {
    require!(PRODUCT);
    for (features, is_read_only) in [("kcp", false), ("*", true)] {
        let sites = TwoSites::build(Lab::new("untunnelled").unwrap(), Profile::CLEAN, 1).unwrap();
        let mut cluster = Cluster::form(&sites, &Grant { features: features.into(), ..Grant::default() }).unwrap();
        if is_read_only {
            let settings = AgentSettings { read_only_sysctls: true, ..cluster.london.settings().clone() };
            cluster.london = upgraded(cluster.london, settings);
        }
        assert_eq!(stored_mode(&cluster.london), "input");
        let set = cluster.operator.run(&["capture", "set", "forward"]).unwrap();
        assert_eq!((set.exit != 0, set.stderr.contains("tcp_early_demux")), (is_read_only, is_read_only), "{set:?}");
    }
}

#[track_caller]
fn fix_in(warnings: &str) -> &str {
    warnings.lines().find_map(|line| line.split_once("Fix: ")).unwrap_or_else(|| panic!("no fix in {warnings:?}")).1
}

#[test]
fn up_and_a_new_route_name_the_missing_rule() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("missing").unwrap(), Profile::CLEAN, 1).unwrap();
    firewall(&sites.london, MARK_RULE, "");
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    assert_eq!(stored_mode(&cluster.london), "forward");
    let fix = "nft 'add rule inet filter forward iifname \"to-client\" oifname \"arctic-tun*\" accept'";
    for command in [&["up"][..], &["routes", "add", SERVER_NET, "--via", "tokyo"]] {
        let output = cluster.operator.run(command).unwrap();
        assert_eq!((output.exit, fix_in(&output.stderr)), (0, fix));
    }
    sites.london.sh(fix).unwrap();
    for command in [&["up"][..], &["routes", "add", "10.71.3.0/24", "--via", "tokyo"]] {
        let output = cluster.operator.run(command).unwrap();
        assert!(output.exit == 0 && !output.stderr.contains("firewall"), "{output:?}");
    }
}

#[test]
fn no_advised_command_admits_a_guest_network() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("guests").unwrap(), Profile::CLEAN, 1).unwrap();
    sites.london.sh(&DOCKER.replace("docker0", "guest0")).unwrap();
    firewall(&sites.london, "", "");
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let asked = cluster.operator.run(&["routes", "add", SERVER_NET, "--via", "tokyo"]).unwrap().stderr;
    assert!(
        asked.contains("iifname \"INTERFACE\" oifname \"arctic-tun*\" accept'") && !asked.contains("Fix: "),
        "{asked}"
    );
    let told = cluster.operator.run(&["up", "--advertise", "10.71.1.0/24"]).unwrap().stderr;
    assert!(told.contains("iifname \"to-client\"") && !told.contains("guest0"), "{told}");
    sites.london.sh(fix_in(&told)).unwrap();
}

#[test]
fn the_advised_rules_admit_only_the_lan_and_leave_block_rules_in_force() {
    require!(PRODUCT);
    let world = World::prepared("advised", Profile::CLEAN, |sites| drop(sites.london.sh(DOCKER).unwrap()));
    world.wait_until_carried(DEADLINE);
    let (london, client, operator) = (&world.sites.london, &world.sites.client, &world.cluster.operator);
    let nft = |policy: &str, last: &str| {
        let rules = format!("iifname docker0 accept; ip daddr {SERVER_DIRECT} drop; {last}");
        format!(
            "nft 'table inet filter {{ chain c {{ type filter hook forward priority 0; policy {policy}; {rules} }}; }}'"
        )
    };
    let iptables = |last: &str| {
        let rules = ["-A FORWARD -i docker0 -j ACCEPT", &format!("-A FORWARD -d {SERVER_DIRECT} -j DROP"), last];
        rules.map(|rule| format!("iptables-nft {rule} && ")).concat() + "ip6tables-nft -A FORWARD -i to-tokyo -j DROP"
    };
    for rules in [
        nft("drop", ""),
        nft("accept", "meta l4proto tcp reject with tcp reset; reject;"),
        iptables("-P FORWARD DROP"),
        iptables("-A FORWARD -j DROP"),
    ] {
        london.sh(&format!("{NO_FIREWALL}; {rules}")).unwrap();
        let found = check(operator, "fw.forward_drop");
        assert_eq!(found["status"], "fail", "{rules}");
        london.sh(&found["fix"].as_str().unwrap().replace("iptables ", "iptables-nft ")).unwrap();
        // This also reads the counters, so the agent knows that the following packets pass under the new rules.
        assert_eq!(check(operator, "fw.forward_drop")["status"], "pass", "after {found}");
        assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
        ask_udp(client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap();
        assert!(seen_from_within(client, at(SERVER_DIRECT, MIRROR_PORT), DROPPED).is_err(), "{found}");
        assert_eq!(check(operator, "fw.forward_drop")["status"], "pass", "after traffic, with {found}");
    }
}

#[test]
fn an_upgraded_target_keeps_the_earlier_delivery_and_says_so_until_its_operator_chooses() {
    require!(PRODUCT);
    let mut world = World::new("farend", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let (client, tokyo, settings) = (&world.sites.client, &world.sites.tokyo, world.cluster.tokyo.settings().clone());
    let on_tokyo = |command: &[&str]| world.cluster.operator.run(&[command, &["--peer", "tokyo"]].concat()).unwrap();
    let delivery =
        || serde_json::from_str::<Value>(&on_tokyo(&["capture", "get", "-j"]).stdout).unwrap()["delivery"].take();
    let warns = || on_tokyo(&["doctor"]).stdout.contains("the delivery mode is output");
    assert_eq!(delivery(), "forward");
    let from_tunnel = "iifname \"arctic-tun*\" accept;";
    let status_warns = || on_tokyo(&["status"]).stdout.contains("the delivery mode is output");
    assert!(!status_warns());
    for (input, forward) in [
        (from_tunnel, from_tunnel),
        ("", from_tunnel),
        (from_tunnel, "tcp dport 22 reject; accept;"),
        (from_tunnel, "ip saddr 251.97.0.0/16 accept; meta nfproto ipv6 accept;"),
        (from_tunnel, "meta l4proto udp accept;"),
    ] {
        firewall(tokyo, input, forward);
        world.cluster.tokyo = upgraded(world.cluster.tokyo, settings.clone());
        wait_for_tcp(client);
        // The session with the restarted peer may open later than its TCP connections.
        wait(forward, DEADLINE, || ask_udp(client, at(SERVER, DNS), b"who asks", DROPPED).map(drop));
        assert_eq!((delivery(), warns()), ("output".into(), true), "{input} {forward}");
    }

    wait("the status is ready", DEADLINE, || on_tokyo(&["status"]).ok().map(drop));
    on_tokyo(&["capture", "set", "--delivery", "output", "--dry-run"]).ok().unwrap();
    on_tokyo(&["capture", "set", "forward"]).ok().unwrap();
    assert!(status_warns());
    on_tokyo(&["capture", "set", "--delivery", "output"]).ok().unwrap();
    assert!(!status_warns() && warns());

    let tried = on_tokyo(&["capture", "set", "--delivery", "forward", "--dry-run"]);
    assert_eq!(delivery(), "output");
    tokyo.sh(fix_in(&tried.stderr)).unwrap();
    assert_eq!(on_tokyo(&["capture", "set", "--delivery", "forward", "--wait"]).exit, 0);
    wait_for_tcp(client);
    assert!(!warns());
    firewall(tokyo, from_tunnel, "meta l4proto udp accept;");
    assert!(seen_from_within(client, at(SERVER, MIRROR_PORT), DROPPED).is_err());
}
