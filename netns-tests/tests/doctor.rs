//! Tests that `arctic doctor` reports real faults with a fix or with advice, and stops reporting them once they are
//! fixed.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv6Addr, TcpListener, UdpSocket};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli, SmallDisk, arctic_binary};
use netns_tests::clock;
use netns_tests::cluster::{Cluster, bootstrap_and_join, form, serve_through_tokyo, up_and_join};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::house::{Mirror, wait_for_source};
use netns_tests::lab::Lab;
use netns_tests::recipe::Way;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{CLIENT, Profile, SERVER, SERVER_NET, ThreeSites, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor, default_license};
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, World, eventually, wait};
use serde_json::Value;

/// Runs `arctic doctor`, and returns its results for the given check id that do not pass.
fn wrong(operator: &Cli, id: &str) -> Result<Vec<Value>> {
    let output = operator.run(&["doctor", "-j"])?;
    let checks: Vec<Value> = serde_json::from_str(&output.stdout)?;
    let fails = checks.iter().any(|check| check["status"] == "fail");
    ensure!(output.exit == if fails { 6 } else { 0 }, "exit {} of {checks:?}", output.exit);
    ensure!(checks.iter().any(|check| check["id"] == id), "no {id} in {checks:?}");
    Ok(checks.into_iter().filter(|check| check["id"] == id && check["status"] != "pass").collect())
}

/// Waits until the `arctic doctor` check `id` reports a cause that contains `words`, and returns the fix that it
/// suggests.
#[track_caller]
fn found(operator: &Cli, id: &str, words: &str) -> String {
    let mut fix_text = String::new();
    let took = wait(id, DEADLINE, || {
        let found = wrong(operator, id)?;
        let named = found.iter().find(|check| check["cause"].as_str().is_some_and(|cause| cause.contains(words)));
        ensure!(named.is_some(), "{words:?} is not in {found:?}");
        fix_text = named.map(|check| check["fix"].as_str().unwrap_or_default().to_owned()).unwrap_or_default();
        Ok(())
    });
    assert!(!fix_text.is_empty());
    println!("{id} reported after {took:?}; {fix_text}");
    fix_text
}

#[track_caller]
fn wait_until_cleared(operator: &Cli, id: &str) {
    wait(&format!("{id} is no longer reported"), DEADLINE, || {
        let found = wrong(operator, id)?;
        ensure!(found.is_empty(), "{found:?}");
        Ok(())
    });
}

/// Waits until `arctic doctor` reports the fault, passes the suggested fix to `apply_fix`, and waits until the report
/// disappears.
#[track_caller]
fn assert_reported_until_fixed(operator: &Cli, id: &str, words: &str, apply_fix: impl FnOnce(&str)) {
    apply_fix(&found(operator, id, words));
    wait_until_cleared(operator, id);
}

/// Asserts that a fix that `arctic doctor` suggests is a sentence of advice, not a command to run. The agent gives
/// advice if it cannot know the right command.
#[track_caller]
fn assert_is_advice(fix: &str) {
    let is_advice = ["Check ", "Use ", "Find out "].iter().any(|verb| fix.starts_with(verb));
    assert!(is_advice && !fix.contains("ssh "), "{fix}");
}

#[test]
fn faults_of_hosts_peers_and_services_are_reported_until_the_fix_is_applied() {
    require!(PRODUCT);
    let world = World::prepared("doctor", Profile::CLEAN, |sites| {
        let closed = "table inet filter { chain input { type filter hook input priority 0; policy accept; \
            iifname to-london udp dport { 51840, 61000 } drop; udp sport 51840 drop; }; }";
        sites.tokyo.sh(&format!("nft '{closed}'")).unwrap();
    });
    let (operator, london, tokyo) = (&world.cluster.operator, &world.sites.london, &world.sites.tokyo);

    for (id, words) in [("path.kcp", "does not respond over UDP"), ("path.tunnel", "10.71.0.2:51840/udp")] {
        let advice = found(operator, id, words);
        assert_is_advice(&advice);
        assert!(advice.contains("UDP port 51840"), "{advice}");
    }
    eventually("status names the port", DEADLINE, || {
        let status = operator.run(&["status"]).unwrap();
        status.exit == 6 && status.stdout.contains("no response from 10.71.0.2:51840/udp")
    });
    // Both peers apply this change, so `--wait` must not wait for the blocked port.
    world.route("10.90.0.0/16");
    tokyo.sh("nft insert rule inet filter input udp dport 51840 accept").unwrap();
    wait_until_cleared(operator, "path.kcp");
    wait_until_cleared(operator, "path.tunnel");
    wait("status reports no problem", DEADLINE, || operator.ok(&["status"]).map(drop));

    london.sh("ip rule add priority 5 lookup 52").unwrap();
    assert_reported_until_fixed(operator, "rule.before", "5: from all lookup 52", |fix_text| {
        drop(london.sh(fix_text).unwrap())
    });

    let strict = "table inet filter { chain input { type filter hook input priority 0; policy drop; \
        iifname lo accept; ct state { established, related } accept; tcp dport { 22, 8080 } accept; \
        udp dport 51840 accept; meta l4proto { icmp, ipv6-icmp } accept; }; \
        chain forward { type filter hook forward priority 0; ct state established accept; reject; }; }";
    london.sh(&format!("nft '{strict}'")).unwrap();
    assert!(seen_from_within(&world.sites.client, at(SERVER, MIRROR_PORT), DROPPED).is_err());
    assert!(wrong(operator, "fw.input_drop").unwrap().is_empty());
    assert_reported_until_fixed(operator, "fw.forward_drop", "forward of table inet filter", |fix_text| {
        drop(london.sh(fix_text).unwrap())
    });
    ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap();
    seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap();
    operator.ok(&["capture", "set", "input", "--wait"]).unwrap();
    assert!(seen_from_within(&world.sites.client, at(SERVER, MIRROR_PORT), DROPPED).is_err());
    assert_reported_until_fixed(operator, "fw.input_drop", "input of table inet filter", |fix_text| {
        drop(london.sh(fix_text).unwrap())
    });
    seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap();

    operator.ok(&["services", "create", "--target-peer", "tokyo", "--name", "idle"]).unwrap();
    assert_reported_until_fixed(operator, "service.routes", "service idle has no route", |fix_text| {
        let line = fix_text.replace("NETWORK", SERVER_NET);
        let words: Vec<&str> = line.split(' ').skip(1).collect();
        operator.ok(&words).unwrap();
    });
    assert_reported_until_fixed(operator, "route.shadowed", "has the same networks", |advice| {
        assert_is_advice(advice);
        operator.ok(&["routes", "delete", "--service", "idle", "--route", "1", "--yes"]).unwrap();
    });

    let screen = operator.run(&["status"]).unwrap();
    assert!(screen.stdout.contains("Problem   service idle has no route"), "{}", screen.stdout);
}

#[test]
fn problems_with_names_secrets_and_networks_are_reported() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("untidy").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let (license, hosts) = (default_license(scratch), scratch.join("hosts"));
    fs::write(&hosts, "10.71.0.2 tokyo.test\n").unwrap();
    let mut london = AgentSettings::new(scratch, "london");
    london.hosts = Some(hosts.clone());
    let key = london.data_dir().join("peer.key");
    let mut tokyo = AgentSettings::new(scratch, "tokyo");
    tokyo.environment.insert("ADVERTISE_ENDPOINTS".to_owned(), "tokyo.test:8080".to_owned());
    let _agents = [Agent::start(&sites.london, london).unwrap(), Agent::start(&sites.tokyo, tokyo).unwrap()];
    let operators = [&sites.london, &sites.tokyo].map(|host| Cli::new(host, &scratch.join("operator")).unwrap());
    bootstrap_and_join(&operators[0], &operators[1], &license).unwrap();
    let operator = &operators[0];
    let run_on_london = |fix_text: &str| drop(sites.london.sh(fix_text).unwrap());

    assert!(wrong(operator, "name.resolve").unwrap().is_empty());
    fs::write(&hosts, "").unwrap();
    assert_reported_until_fixed(operator, "name.resolve", "tokyo.test", |advice| {
        assert_is_advice(advice);
        fs::write(&hosts, "10.71.0.2 tokyo.test\n").unwrap();
    });

    run_on_london(&format!("chmod 644 {}", key.display()));
    assert_reported_until_fixed(operator, "config.permissions", "peer.key", run_on_london);

    let service = serve_through_tokyo(operator, &[SERVER_NET]).unwrap();
    operator.ok(&["routes", "add", "--service", &service, "--dest-cidr", "10.71.1.0/24"]).unwrap();
    assert_reported_until_fixed(operator, "route.overlap", "10.71.1.0/24", |advice| {
        assert_is_advice(advice);
        operator.ok(&["routes", "delete", "--service", &service, "--route", "2", "--yes"]).unwrap();
    });

    let rotated: Value = operator.json(&["credentials", "rotate"]).unwrap();
    operator.ok(&["cache", "clear"]).unwrap();
    assert_reported_until_fixed(operator, "credential.rotation", "with the old secret", |fix_text| {
        let secret = scratch.join("secret");
        fs::write(&secret, rotated["client_secret"].as_str().unwrap()).unwrap();
        let line = fix_text.split('`').nth(1).unwrap().replace("FILE", secret.to_str().unwrap());
        operator.ok(&line.split(' ').skip(1).collect::<Vec<_>>()).unwrap();
    });
}

#[test]
fn a_stopped_agent_a_full_disk_and_an_expiring_license_are_reported() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("ailing").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let license = scratch.join("license.json");
    Vendor::find().unwrap().issue(&Grant { days: 5, ..Grant::default() }, &license).unwrap();
    let operator = Cli::new(&sites.london, &scratch.join("operator")).unwrap();

    // Without an agent, `doctor` checks the host itself.
    let output = operator.run(&["doctor", "-j"]).unwrap();
    let checks: Vec<Value> = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((output.exit, &checks[0]["id"]), (4, &Value::from("agent.answers")), "{checks:?}");
    assert!(checks.iter().any(|check| check["id"] == "port.iptun" && check["status"] == "pass"), "{checks:?}");

    let settings = || AgentSettings::new(scratch, "london");
    let london = Agent::start(&sites.london, settings()).unwrap();
    let output = operator.run(&["doctor"]).unwrap();
    assert!(output.exit == 6 && output.stdout.contains("arctic up --name NAME"), "{output:?}");
    operator.ok(&["up", "--name", "london", "--license-file", license.to_str().unwrap()]).unwrap();
    let found = wrong(&operator, "license.state").unwrap();
    assert!(found[0]["cause"].as_str().unwrap().starts_with("license expires at "), "{found:?}");

    assert!(london.stop().unwrap().success());
    let _london = Agent::start(&sites.london, AgentSettings { disk: Some(SmallDisk::Full), ..settings() }).unwrap();
    wait("the full disk is reported", DEADLINE, || {
        ensure!(!wrong(&operator, "database.disk")?.is_empty() && !wrong(&operator, "disk.free")?.is_empty());
        Ok(())
    });
}

/// Runs `arctic doctor` on a host without an agent, and returns the ids of the checks that do not pass, except the
/// check that the agent responds. `by` is the command that launches `arctic`, such as `env` or `setpriv`, and
/// `variables` are added to its environment.
fn failed_host_checks(operator: &Cli, by: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
    let mut words = by.to_vec();
    let arctic = arctic_binary().unwrap().display().to_string();
    words.extend([arctic.as_str(), "doctor", "-j"]);
    let mut command = operator.host().command(words[0]);
    command.args(&words[1..]).env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.envs(operator.environment()).envs(variables.iter().copied());
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    let checks: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let wrong = checks.iter().filter(|check| check["status"] != "pass" && check["id"] != "agent.answers");
    let ids = wrong.map(|check| {
        assert!(check["fix"].as_str().is_some_and(|fix| !fix.is_empty()), "{check}");
        check["id"].as_str().unwrap().to_owned()
    });
    ids.collect()
}

#[test]
fn problems_that_would_prevent_an_agent_from_starting_are_reported() {
    require!(PRODUCT);
    let mut lab = Lab::new("unfit").unwrap();
    let host = lab.host("london").unwrap();
    let operator = Cli::new(&host, &lab.scratch().join("operator")).unwrap();
    let data = lab.scratch().join("data").display().to_string();
    let here = ("DATA_DIR", data.as_str());
    assert_eq!(failed_host_checks(&operator, &["env"], &[here]), [""; 0]);

    assert_eq!(failed_host_checks(&operator, &["env"], &[here, ("API_PORT", "eighty")]), ["config.settings"]);
    assert_eq!(failed_host_checks(&operator, &["env"], &[("DATA_DIR", "/dev/null/data")]), ["data.writable"]);
    assert_eq!(failed_host_checks(&operator, &["setpriv", "--bounding-set=-net_admin"], &[here]), ["caps"]);
    let hidden = ["unshare", "--mount", "sh", "-c", "mount -t tmpfs none /dev/net && exec \"$@\"", "sh"];
    assert_eq!(failed_host_checks(&operator, &hidden, &[here]), ["kernel.tun"]);
    let decades = clock::off_by(lab.scratch(), -1_000_000_000).unwrap().display().to_string();
    assert_eq!(failed_host_checks(&operator, &["env"], &[here, ("LD_PRELOAD", &decades)]), ["clock.host"]);

    let any = |port| at(Ipv6Addr::UNSPECIFIED.into(), port);
    let taken = host.run(|| {
        let listeners = [8080, 61000].map(|port| TcpListener::bind(any(port)).unwrap());
        (listeners, [61000, 51840].map(|port| UdpSocket::bind(any(port)).unwrap()))
    });
    assert_eq!(failed_host_checks(&operator, &["env"], &[here]), ["port.api", "port.tproxy", "port.iptun"]);
    drop(taken);
}

#[test]
fn a_reached_license_limit_and_an_interface_without_a_parent_are_reported() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("members").unwrap(), Profile::CLEAN, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant { max_nodes: 2, max_services: 2, ..Grant::default() }).unwrap();
    let operator = &cluster.operator;
    let found = |id: &str, words: &str| {
        wait(id, DEADLINE, || {
            let found = wrong(operator, id)?;
            ensure!(found.iter().any(|check| check["cause"].as_str().is_some_and(|c| c.contains(words))), "{found:?}");
            Ok(())
        })
    };
    found("license.limits", "no more peers can be added: the cluster has 2, and the license allows 2");

    sites.london.sh("ip route delete default; ip -6 route delete default").unwrap();
    operator.ok(&["services", "create", "--target-peer", "tokyo", "--name", "lan", "--requires-interface"]).unwrap();
    found("service.state", "service lan");
}

#[test]
fn removed_cloned_and_lagging_peers_are_reported() {
    require!(PRODUCT);
    let sites = ThreeSites::build(Lab::new("strays").unwrap()).unwrap();
    let scratch = sites.lab.scratch();
    let license = default_license(scratch);
    let settings = |name: &str| AgentSettings::new(scratch, name);
    let _agents = [&sites.london, &sites.tokyo].map(|host| Agent::start(host, settings(host.name())).unwrap());
    sites.oslo.sysctl("net/ipv4/ip_forward", "1").unwrap();
    let oslo = Agent::start(&sites.oslo, AgentSettings { read_only_sysctls: true, ..settings("oslo") }).unwrap();
    let operators = [&sites.london, &sites.tokyo, &sites.oslo]
        .map(|host| Cli::new(host, &scratch.join(format!("operator-{}", host.name()))).unwrap());
    let [at_london, at_tokyo, at_oslo] = &operators;
    up_and_join((at_london, "london"), &[(at_tokyo, "tokyo"), (at_oslo, "oslo")], &license).unwrap();
    let run_fix = |fix_text: &str| drop(at_london.ok(&fix_text.split(' ').skip(1).collect::<Vec<_>>()).unwrap());

    let mut owner = sites.tokyo.command("nft");
    owner.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = sites.tokyo.spawn(owner).unwrap();
    let takes_it = b"delete table inet arctic; add table inet arctic { flags owner; }\n";
    owner.child().stdin.as_mut().unwrap().write_all(takes_it).unwrap();
    assert_reported_until_fixed(at_tokyo, "reconcile.state", "firewall: ", |_| {
        owner.kill().unwrap();
    });

    at_london.ok(&["services", "create", "--target-peer", "oslo", "--name", "lon-osl"]).unwrap();
    at_london.ok(&["routes", "add", "--service", "lon-osl", "--dest-cidr", SERVER_NET, "--wait"]).unwrap();
    assert_reported_until_fixed(at_oslo, "setting.read_only", "net.ipv6.conf.all.forwarding", |fix_text| {
        let (_, setting) = fix_text.split_once(" --sysctl ").unwrap();
        sites.oslo.sh(&format!("sysctl -qw {setting}")).unwrap();
    });

    let database = rusqlite::Connection::open(settings("tokyo").data_dir().join("arctic.db")).unwrap();
    database.execute_batch("BEGIN IMMEDIATE").unwrap();
    at_london.ok(&["services", "update", "lon-osl", "--name", "renamed"]).unwrap();
    assert_reported_until_fixed(at_london, "gossip.convergence", "tokyo", |advice| {
        database.execute_batch("ROLLBACK").unwrap();
        run_fix(advice.split('`').nth(1).unwrap());
    });

    at_london.ok(&["peers", "delete", "oslo", "--yes"]).unwrap();
    assert_reported_until_fixed(at_oslo, "identity.removed", "another peer has removed this host", |fix_text| {
        assert!(fix_text.contains("`arctic peers invite`"), "{fix_text}");
        let invited: Value = at_london.json(&["peers", "invite"]).unwrap();
        at_oslo.ok(&["up", "--join", invited["invitation"].as_str().unwrap()]).unwrap();
    });

    // Imitate a cloned virtual machine by copying tokyo's data directory.
    assert!(oslo.stop().unwrap().success());
    let copy = settings("copy");
    let (from, to) = (settings("tokyo").data_dir(), copy.data_dir());
    sites.oslo.sh(&format!("mkdir -p {0} && cp -a {1}/. {0}", to.display(), from.display())).unwrap();
    let copy = Agent::start(&sites.oslo, copy).unwrap();
    assert_is_advice(&found(at_london, "identity.duplicate", "two running agents use the identity of peer tokyo"));
    let clone = Cli::new(&sites.oslo, &scratch.join("operator-tokyo")).unwrap();
    found(&clone, "identity.duplicate", "another running agent uses this agent's identity");
    assert!(copy.stop().unwrap().success());
    wait_until_cleared(at_london, "identity.duplicate");
}

#[test]
fn another_listener_on_the_nflog_group_is_reported() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("unheard").unwrap(), Profile::CLEAN, 1).unwrap();
    let mut listener = sites.london.command("tcpdump");
    listener.args(["-i", "nflog:61000", "-w", "/dev/null"]).stderr(Stdio::piped());
    let mut listener = sites.london.spawn(listener).unwrap();
    let mut said = String::new();
    BufReader::new(listener.child().stderr.take().unwrap()).read_line(&mut said).unwrap();
    let mut cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let process = format!("process {} is already listening on nflog group 61000", listener.pid());
    assert_is_advice(&found(&cluster.operator, "answers.unheard", &process));
    listener.kill().unwrap();
    let settings = AgentSettings::new(sites.lab.scratch(), "london");
    assert!(cluster.london.stop().unwrap().success());
    cluster.london = Agent::start(&sites.london, settings).unwrap();
    wait_until_cleared(&cluster.operator, "answers.unheard");
}

/// How long a test waits for a packet that it expects to be dropped.
const DROPPED: Duration = Duration::from_millis(200);
/// The nftables rules that the tests' default-drop input chains start with, so that the agent can still communicate
/// with the other peer and with the CLI.
const BASICS: &str = "iifname lo accept; iifname to-tokyo ct state established accept; \
    iifname to-tokyo tcp dport { 8080, 61000 } accept; udp dport { 51840, 61000 } accept; meta l4proto ipv6-icmp accept";

/// The expected effect of a test's firewall rules on the connections that match an Arctic route. The test opens one
/// such connection. The firewall passes all connections, drops all, or treats the test's connection differently from
/// the others.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Clients {
    Pass,
    AllDropped,
    /// The firewall passes the connection that the test opens, but drops other connections that match the same Arctic
    /// route.
    OnePasses,
    /// The firewall drops the connection that the test opens, but passes other connections that match the same Arctic
    /// route.
    OneDropped,
}

fn input(rules: &str) -> String {
    let chain =
        format!("type filter hook input priority 0; policy drop; {BASICS}; ct state established accept; {rules}");
    format!("nft 'table inet filter {{ chain lan {{ accept; }}; chain none {{ }}; chain input {{ {chain} }}; }}'")
}

fn iptables(rule: &str) -> String {
    let rules = [
        "-i lo -j ACCEPT",
        "-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
        "-p tcp -m multiport --dports 8080,61000 -j ACCEPT",
        "-p udp -j ACCEPT",
        rule,
        "-j DROP",
    ];
    rules.map(|rule| format!("iptables-nft -A INPUT {rule}")).join(" && ")
}

#[test]
fn doctor_status_and_test_fail_if_and_only_if_a_firewall_drops_clients() {
    use Clients::{AllDropped, OneDropped, OnePasses, Pass};
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("firewalls").unwrap(), Profile::CLEAN, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let operator = &cluster.operator;
    let server = at(SERVER, MIRROR_PORT);
    let _mirror = TcpService::mirror(&sites.server, server).unwrap();
    serve_through_tokyo(operator, &[SERVER_NET]).unwrap();
    wait("status reports no problem", DEADLINE, || operator.ok(&["status"]).map(drop));
    let chain = |family: &str, flags: &str, base: &str| {
        format!("nft 'table {family} filter {{ {flags} chain c {{ type filter hook {base}; }}; }}'")
    };
    let forward = |rules: &str| chain("inet", "", &format!("forward priority 0; policy drop; {rules}"));
    let by_forward = [
        (input(""), Pass),
        (iptables("-p icmp -j ACCEPT"), Pass),
        (forward("iifname to-client oifname \"arctic-tun*\" accept"), Pass),
        (forward("iifname to-client oifname to-tokyo accept; meta l4proto udp accept"), AllDropped),
        (forward(&format!("ip saddr {CLIENT} reject; accept")), OneDropped),
        (forward(&format!("tcp dport {MIRROR_PORT} drop; accept")), OneDropped),
        (forward("tcp dport 443 accept"), OneDropped),
        (chain("inet", "", "input priority 0; iifname to-client meta l4proto tcp drop"), OneDropped),
        (chain("inet", "", "input priority 0; iifname != lo ip daddr 10.71.2.0/24 drop"), AllDropped),
        (chain("inet", "", "output priority 0; ct state untracked meta l4proto tcp drop"), AllDropped),
        ("iptables-nft -A INPUT -m conntrack --ctstate UNTRACKED -j DROP".to_owned(), AllDropped),
    ];
    let by_input = [
        (input(""), AllDropped),
        (input("iifname docker0 accept; ct status dnat accept; fib daddr type local accept;"), AllDropped),
        (input("iifname vmap { to-client : jump none, eth9 : accept };"), AllDropped),
        (input("ip daddr { 10.9.0.0/16, 10.71.3.0/24 } accept;"), AllDropped),
        (chain("inet", "", "prerouting priority -300; ip daddr 10.71.2.0/23 meta l4proto tcp drop"), AllDropped),
        (iptables("-m addrtype --dst-type LOCAL -j ACCEPT"), AllDropped),
        (input("meta mark & 0xfff00000 != 0 accept;"), Pass),
        (input("ct mark & 0xfff00000 != 0 accept;"), Pass),
        (input("ct state { new, related } meta l4proto { tcp, udp } th dport 1024-65535 accept;"), Pass),
        (input("iifname vmap { to-client : goto lan };"), Pass),
        (input("ip daddr { 10.9.0.0/16, 10.71.2.0/24 } accept;"), Pass),
        (chain("ip6", "", "input priority 0; policy drop"), Pass),
        (chain("inet", "flags dormant;", "input priority 0; policy drop"), Pass),
        (iptables("-i to-client -p tcp --syn -m conntrack --ctstate NEW -j ACCEPT"), Pass),
        (input(&format!("tcp dport {MIRROR_PORT} accept;")), OnePasses),
        (input(&format!("ip saddr {CLIENT} drop; accept;")), OneDropped),
    ];
    let cases = by_forward.map(|case| ("forward", case)).into_iter().chain(by_input.map(|case| ("input", case)));
    for (mode, (firewall, clients)) in cases {
        operator.ok(&["capture", "set", mode, "--wait"]).unwrap();
        sites.london.sh(&firewall).unwrap();
        let (this_passes, route_passes) = (matches!(clients, Pass | OnePasses), matches!(clients, Pass | OneDropped));
        let seen = seen_from_within(&sites.client, server, if this_passes { DEADLINE } else { DROPPED });
        assert_eq!(seen.is_ok(), this_passes, "{firewall}: {seen:?}");
        let tested = operator.run(&["test", &server.to_string(), "--src", &CLIENT.to_string()]).unwrap();
        assert_eq!(tested.exit, i32::from(!this_passes), "{firewall}: {tested:?}");
        assert_eq!(tested.stdout.contains("firewall drops"), !this_passes, "{firewall}: {tested:?}");
        for command in ["doctor", "status"] {
            let output = operator.run(&[command]).unwrap();
            assert_eq!(output.stdout.contains("firewall drops the TCP"), !route_passes, "{firewall}: {output:?}");
            assert!(route_passes || output.exit == 6, "{firewall}: {output:?}");
        }
        sites
            .london
            .sh("for f in inet ip ip6; do nft add table $f filter && nft delete table $f filter; done")
            .unwrap();
    }
}

#[test]
fn a_forward_chain_that_accepts_outbound_tunnel_traffic_and_replies_passes() {
    require!(PRODUCT);
    let world = World::new("oneway", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let operator = &world.cluster.operator;
    let chain = "chain forward { type filter hook forward priority 0; policy drop; oifname \"arctic-tun*\" accept; }";
    world.sites.london.sh(&format!("nft 'table inet filter {{ {chain}; }}'")).unwrap();
    assert!(ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", DROPPED).is_err());
    assert_eq!(wrong(operator, "fw.forward_drop").unwrap()[0]["status"], "fail");
    world.sites.london.sh("nft add rule inet filter forward ct state established accept").unwrap();
    ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap();
    assert!(wrong(operator, "fw.forward_drop").unwrap().is_empty());
}

#[test]
fn enabling_ip_forwarding_is_announced() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("router").unwrap(), Profile::CLEAN, 1).unwrap();
    for host in [&sites.london, &sites.tokyo] {
        host.sysctl("net/ipv4/ip_forward", "0").unwrap();
    }
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let operator = &cluster.operator;

    let added = operator.run(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap();
    for host in ["london", "tokyo"] {
        let notice = format!("turns on IP forwarding on {host} (net.ipv4.ip_forward=1)");
        assert!(added.exit == 0 && added.stderr.contains(&notice), "{added:?}");
    }
    let again = operator.run(&["services", "create", "--target-peer", "tokyo", "--name", "second"]).unwrap();
    assert!(again.exit == 0 && !again.stderr.contains("forwarding"), "{again:?}");
    wait("the event is recorded", DEADLINE, || {
        let events = operator.ok(&["events", "--type", "forwarding.enabled"])?;
        ensure!(events.matches("net.ipv4.ip_forward=1").count() == 1, "{events}");
        Ok(())
    });
    assert!(cluster.london.log().unwrap().contains("turned on IP forwarding (net.ipv4.ip_forward=1)"));
}

#[test]
fn a_new_member_knows_peer_names_at_once_and_a_departed_target_is_reported() {
    require!(PRODUCT);
    let sites = ThreeSites::at_a_distance(Lab::new("newcomer").unwrap(), Duration::from_millis(25)).unwrap();
    let (_agents, [at_london, at_tokyo, at_oslo]) = form(&sites.lab, [&sites.london, &sites.tokyo, &sites.oslo]);
    at_oslo.ok(&["routes", "add", SERVER_NET, "--via", "tokyo"]).unwrap();

    // The other peers have not yet told london that they have this change, which must not count as a fault.
    for operator in [&at_london, &at_oslo] {
        let found = wrong(operator, "gossip.convergence").unwrap();
        assert!(found.is_empty(), "{found:?}");
    }

    at_tokyo.ok(&["peers", "remove-self", "--yes"]).unwrap();
    let fix = found(&at_oslo, "service.state", "its target peer has left the cluster");
    assert_eq!(at_oslo.run(&["status"]).unwrap().exit, 6);
    at_oslo.ok(&fix.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>()).unwrap();
    wait("status and doctor report no problem", DEADLINE, || {
        at_oslo.ok(&["status"]).and(at_oslo.ok(&["doctor"])).map(drop)
    });
}

/// The addresses of the two servers.
const LONDON: &str = "198.51.100.10";
const TOKYO: &str = "203.0.113.20";

fn join_host_to_host(way: &mut Way) {
    way.type_in("london", "arctic up --name london --host-to-host").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --host-to-host --join INVITATION").unwrap();
    wait("london routes tokyo's address", DEADLINE, || {
        ensure!(way.shell("london").ok(&["sites", "list"])?.contains("routed"));
        Ok(())
    });
    // tokyo refuses the traffic until it has learned of london's service.
    for host in ["london", "tokyo"] {
        wait(&format!("{host} has applied london's service"), DEADLINE, || {
            let services: Vec<Value> = way.shell(host).json(&["services", "list"])?;
            let is_applied = |service: &Value| {
                let is_routed = service["source_peer_name"] == "london" && service["route_count"] != 0;
                is_routed && service["conditions"][0]["reason"] == "APPLIED"
            };
            ensure!(services.iter().any(is_applied), "{services:?}");
            Ok(())
        });
    }
}

#[test]
fn a_server_is_told_to_pause_while_the_other_agent_is_down_unless_it_fails_closed() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    join_host_to_host(&mut way);
    way.shell("london").ok(&["sites", "update", "--no-fail-closed"]).unwrap();
    let _mirror = Mirror::start(way.shell("tokyo").host(), TOKYO).unwrap();
    way.agent("tokyo").process().signal(rustix::process::Signal::TERM).unwrap();

    let london = way.shell("london");
    let wait_for_advice = |names_pause: bool| {
        eventually("the advice fits", DEADLINE, || {
            found(london, "path.api", "tokyo").contains("`arctic down`") == names_pause
        });
    };
    wait_for_advice(true);

    wait("the tunnel's silence shows", DEADLINE, || {
        ensure!(london.ok(&["services", "list", "-j"])?.contains("PEER_UNREACHABLE"));
        Ok(())
    });
    assert_eq!(wrong(london, "path.tunnel").unwrap(), [] as [Value; 0], "no firewall is to blame");

    london.ok(&["sites", "update", "--fail-closed"]).unwrap();
    wait_for_advice(false);
    london.ok(&["sites", "update", "--no-fail-closed"]).unwrap();
    wait_for_advice(true);

    london.ok(&["down"]).unwrap();
    wait_for_source(london.host(), TOKYO, LONDON);
    wait_for_advice(false);
}

#[test]
fn the_datagrams_of_a_container_are_reported_only_if_they_are_dropped() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let container = way.add_container().unwrap();
    join_host_to_host(&mut way);
    let (london, server) = (way.shell("london"), at(TOKYO.parse().unwrap(), DNS));
    let _mirror = DatagramService::udp_mirror(way.shell("tokyo").host(), server).unwrap();
    let load = |rule: &str| {
        let chain = format!("chain forward {{ type filter hook forward priority 0; {rule}; }}");
        london.host().sh(&format!("nft 'table inet fw {{ {chain}; }}'")).unwrap();
        assert_eq!(wrong(london, "fw.forward_drop").unwrap(), [] as [Value; 0]);
    };

    load("udp dport 514 drop");
    assert_eq!(ask_udp(&container, server, b"who asks", DEADLINE).unwrap().to_string(), LONDON);
    assert_eq!(wrong(london, "fw.forward_drop").unwrap(), [] as [Value; 0]);

    // The server's own datagrams pass no forward chain, so they must not hide the drop.
    load("iifname docker0 udp dport 53 drop");
    assert!(ask_udp(&container, server, b"who asks", Duration::from_millis(200)).is_err());
    ask_udp(london.host(), server, b"who asks", DEADLINE).unwrap();
    found(london, "fw.forward_drop", "UDP datagrams on their way into the tunnel");
}
