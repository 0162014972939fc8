//! Tests how peers reach each other through firewalls and NAT, by name, and after an address change.

use std::fs;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli, arctic_binary};
use netns_tests::cluster::{Cluster, bootstrap_and_join, form, serve_through_tokyo, serve_with, wait_for_route};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{CLIENT, LONDON_LAN, Profile, SERVER, SERVER_DIRECT, SERVER_NET, TOKYO_LAN, TwoSites, at};
use netns_tests::vendor::{Grant, default_license};
use netns_tests::world::{
    ATTEMPT, DEADLINE, DIRECT_NET, DNS, MIRROR_PORT, PRODUCT, SHORT, SetOnDrop, World, wait, wait_until_seen_from,
};
use serde_json::Value;

/// A firewall that drops everything from the other site except replies, ICMP, the API port and the tunnel port.
const FIREWALL: &str = "table inet wall { chain input { type filter hook input priority 0; policy accept; \
    iifname { lo, to-client, to-server } accept; ct state established,related accept; meta l4proto { icmp, ipv6-icmp } accept; \
    tcp dport 8080 accept; udp dport 51840 accept; drop; }; }";

/// Imitates a NAT router in front of the host: only replies get in, and outgoing packets get random source ports.
fn put_behind_nat(host: &Host, wan: &str) {
    let rules = format!(
        "table inet nat {{ chain input {{ type filter hook input priority 0; \
         iifname {wan} meta l4proto {{ tcp, udp }} ct state new drop; }}; \
         chain postrouting {{ type nat hook postrouting priority srcnat; \
         oifname {wan} meta l4proto {{ tcp, udp }} masquerade to :20000-30000 random; }}; }}"
    );
    host.sh(&format!("nft '{rules}'")).unwrap();
}

#[test]
fn a_host_behind_nat_joins_and_works_as_source_and_target() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("nat").unwrap(), Profile::CLEAN, 1).unwrap();
    put_behind_nat(&sites.tokyo, "to-london");
    let (_agents, [london, tokyo]) = form(&sites.lab, [&sites.london, &sites.tokyo]);

    let mirror = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _servers = [&sites.server, &sites.client].map(|host| TcpService::mirror(host, mirror).unwrap());
    let _datagrams = [(&sites.server, SERVER), (&sites.client, CLIENT)]
        .map(|(host, ip)| DatagramService::udp_mirror(host, at(ip, DNS)).unwrap());
    london.ok(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap();
    tokyo.ok(&["routes", "add", "10.71.1.0/24", "--via", "london", "--wait"]).unwrap();
    serve_with(&london, &["--transport", "kcp"], &[DIRECT_NET]).unwrap();
    let took = wait("kcp carries traffic", DEADLINE, || {
        seen_from_within(&sites.client, at(SERVER_DIRECT, MIRROR_PORT), ATTEMPT).map(drop)
    });
    println!("kcp carries traffic after {took:?}");
    for (from, to, exit) in [(&sites.client, SERVER, TOKYO_LAN), (&sites.server, CLIENT, LONDON_LAN)] {
        let took = wait("carried", DEADLINE, || {
            let seen = seen_from_within(from, at(to, MIRROR_PORT), ATTEMPT)?;
            ensure!(seen == exit, "TCP exits at {seen}");
            let seen = ask_udp(from, at(to, DNS), b"who asks", SHORT)?;
            ensure!(seen == exit, "UDP exits at {seen}");
            Ok(())
        });
        println!("{from} is carried to {to} after {took:?}");
    }
    // A service of the host behind NAT can be changed via the reachable host.
    let services: Vec<serde_json::Value> = london.json(&["services", "list"]).unwrap();
    let of_tokyo = services.iter().find(|service| service["name"] == "tokyo-to-london").unwrap();
    let id = of_tokyo["id"].as_str().unwrap();
    london.ok(&["services", "update", id, "--bandwidth-limit", "50"]).unwrap();
    let changed: serde_json::Value = tokyo.json(&["services", "get", id]).unwrap();
    assert_eq!(changed["bandwidth_limit_mbps"], 50);
}

#[test]
fn compose_reaches_a_host_behind_nat_through_an_agent() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("nat-compose").unwrap(), Profile::CLEAN, 1).unwrap();
    // A reset spares the CLI its connect timeout.
    let closed = "table inet closed { chain input { type filter hook input priority 0; \
        ip daddr != 127.0.0.1 tcp dport 8080 ct state new reject with tcp reset; }; }";
    sites.tokyo.sh(&format!("nft '{closed}'")).unwrap();
    let ([_london, behind_nat], [london, tokyo]) = form(&sites.lab, [&sites.london, &sites.tokyo]);
    tokyo.ok(&["routes", "add", "10.71.1.0/24", "--via", "london", "--wait"]).unwrap();

    let path = sites.lab.scratch().join("cluster.yaml");
    let file = path.to_str().unwrap();
    london.ok(&["compose", "export", "--file", file]).unwrap();
    assert!(london.ok(&["compose", "diff", file]).unwrap().contains("No changes"));
    let changed = fs::read_to_string(file).unwrap().replace("10.71.1.0/24", "10.93.0.0/16");
    fs::write(file, changed.replace("tokyo", "osaka")).unwrap();
    london.ok(&["compose", "apply", file, "--yes", "--prune"]).unwrap();
    wait_for_route(&sites.tokyo, "10.93.0.0/16").unwrap();

    // No peer responds at its endpoints now, so the CLI goes through the agent of its own host.
    let blocked = "table inet blocked { chain output { type filter hook output priority 0; \
        ip daddr != 127.0.0.1 meta mark 0 tcp dport 8080 ct state new reject with tcp reset; }; }";
    sites.tokyo.sh(&format!("nft '{blocked}'")).unwrap();
    assert!(tokyo.ok(&["compose", "diff", file]).unwrap().contains("No changes"));

    behind_nat.stop().unwrap();
    let down = london.run(&["compose", "diff", file]).unwrap();
    assert!(down.exit == 4 && down.stderr.contains("peer osaka does not respond"), "{down:?}");
}

#[test]
fn a_host_behind_one_to_one_nat_invites_with_its_public_address() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("mapped").unwrap(), Profile::CLEAN, 1).unwrap();
    let mapping = "table ip mapped { chain in { type nat hook prerouting priority dstnat; \
        ip daddr 203.0.113.1 dnat to 10.71.0.1; }; chain private { type filter hook prerouting priority raw; \
        iifname to-tokyo ip daddr 10.0.0.0/8 tcp dport 8080 drop; }; }";
    sites.london.sh(&format!("nft '{mapping}'")).unwrap();
    sites.tokyo.ip("route add 203.0.113.1 via 10.71.0.1").unwrap();
    let scratch = sites.lab.scratch();
    let license = default_license(scratch);
    let hosts = [&sites.london, &sites.tokyo, &sites.client];
    let _agents = hosts.map(|host| Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap());
    let [london, tokyo, other] =
        hosts.map(|host| Cli::new(host, &scratch.join(format!("{}-home", host.name()))).unwrap());
    let up = ["up", "--name", "london", "--license-file", license.to_str().unwrap(), "--public-address", "203.0.113.1"];

    let private = other.run(&up[..5]).unwrap().stderr;
    assert!(private.contains(&format!("{CLIENT}:8080")) && private.contains("No public address"), "{private}");
    let corrected = other.run(&[&up[..], &["--invite"]].concat()).unwrap().stderr;
    assert!(corrected.contains("contact this agent at 203.0.113.1:8080"), "{corrected}");

    let mapped = london.run(&up).unwrap();
    assert!(mapped.stderr.contains("at 203.0.113.1:8080") && !mapped.stderr.contains("ADVERTISE"), "{mapped:?}");
    let invitation = mapped.stdout.split_whitespace().find(|word| word.starts_with("inv_")).unwrap();
    tokyo.ok(&["up", "--name", "tokyo", "--join", invitation]).unwrap();
    tokyo.ok(&["routes", "add", "10.71.1.0/24", "--via", "london", "--wait"]).unwrap();
    assert_eq!(tokyo.json::<Value>(&["peers", "get", "london"]).unwrap()["endpoints"][0], "203.0.113.1:8080");
}

#[test]
fn two_open_ports_are_enough() {
    require!(PRODUCT);
    let world = World::prepared("ports", Profile::CLEAN, |sites| {
        for host in [&sites.london, &sites.tokyo] {
            host.sh(&format!("nft '{FIREWALL}'")).unwrap();
        }
    });
    let took = world.wait_until_carried(DEADLINE);
    println!("carried {took:?} after the routes were applied");
    let tokyo: serde_json::Value = world.cluster.operator.json(&["peers", "get", "tokyo"]).unwrap();
    assert_eq!(tokyo["services_at"], serde_json::json!(["tcp 10.71.0.2:8080", "kcp 10.71.0.2:51840"]));
}

#[test]
fn a_peer_with_a_dns_name_is_found_at_its_new_address() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("named").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let (license, hosts) = (default_license(scratch), scratch.join("hosts"));
    fs::write(&hosts, "10.71.0.2 tokyo.test").unwrap();
    let mut london = AgentSettings::new(scratch, "london");
    london.hosts = Some(hosts.clone());
    let mut tokyo = AgentSettings::new(scratch, "tokyo");
    tokyo.environment.insert("ADVERTISE_ENDPOINTS".to_owned(), "tokyo.test:8080".to_owned());
    let _agents = [Agent::start(&sites.london, london).unwrap(), Agent::start(&sites.tokyo, tokyo).unwrap()];
    let operators = [&sites.london, &sites.tokyo].map(|host| Cli::new(host, &scratch.join("operator")).unwrap());
    bootstrap_and_join(&operators[0], &operators[1], &license).unwrap();
    let _server = TcpService::mirror(&sites.server, SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT))).unwrap();
    serve_through_tokyo(&operators[0], &[SERVER_NET]).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    wait_until_seen_from(&sites.client, SERVER, TOKYO_LAN);
    sites.london.ip("addr add 10.71.9.1/24 dev to-tokyo").unwrap();
    sites.tokyo.ip("addr add 10.71.9.2/24 dev to-london").unwrap();
    sites.tokyo.ip("addr del 10.71.0.2/30 dev to-london").unwrap();
    fs::write(&hosts, "10.71.9.2 tokyo.test").unwrap();
    wait_until_seen_from(&sites.client, SERVER, TOKYO_LAN);
}

#[test]
fn hosts_that_start_at_other_addresses_find_each_other_again() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("moved").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let renumber = |host: &Host, link: &str, old: &str, new: &str| {
        host.ip(&format!("addr add {new}/32 dev {link}")).unwrap();
        host.ip(&format!("addr del {old} dev {link}")).unwrap();
        host.ip(&format!("route replace default dev {link} src {new}")).unwrap();
    };
    let start = |host: &Host, name: &str, port: u16| {
        let settings = AgentSettings { api_port: port, ..AgentSettings::new(sites.lab.scratch(), name) };
        Agent::start(host, settings).unwrap()
    };
    let sees = |at: &str, endpoint: &str| {
        let peers: Vec<Value> = operator.json(&["peers", "list", "--url", at])?;
        let other = peers.iter().find(|peer| peer["is_local"] == false);
        let seen = other.map(|peer| ["address", "status", "reached_by"].map(|field| &peer[field]));
        ensure!(seen.is_some_and(|seen| seen == [endpoint, "healthy", "endpoint"]), "{seen:?}");
        Ok(())
    };

    assert!(tokyo.stop().unwrap().success());
    sites.london.ip("route replace default dev to-tokyo").unwrap();
    renumber(&sites.tokyo, "to-london", "10.71.0.2/30", "10.71.9.2");
    let tokyo = start(&sites.tokyo, "tokyo", 8090);
    let took =
        wait("london reaches tokyo at its new address", DEADLINE, || sees("http://10.71.0.1:8080", "10.71.9.2:8090"));
    println!("reached at the new address after {took:?}");

    // Both hosts move at the same time, so no peer can tell either of them the other's new address.
    assert!(tokyo.stop().unwrap().success() && london.stop().unwrap().success());
    renumber(&sites.tokyo, "to-london", "10.71.9.2/32", "10.71.8.2");
    renumber(&sites.london, "to-tokyo", "10.71.0.1/30", "10.71.8.1");
    let _agents = [start(&sites.tokyo, "tokyo", 8090), start(&sites.london, "london", 8080)];
    operator.ok(&["peers", "add", "10.71.8.2:8090", "--url", "http://10.71.8.1:8080"]).unwrap();
    for (at, endpoint) in [("10.71.8.1:8080", "10.71.8.2:8090"), ("10.71.8.2:8090", "10.71.8.1:8080")] {
        wait("each peer knows the other's new address", DEADLINE, || sees(&format!("http://{at}"), endpoint));
    }
}

/// Runs a shell command with the file `hosts` mounted over `/etc/hosts`, and returns its output.
fn sh_with_hosts(host: &Host, hosts: &Path, command: &str) -> Result<String> {
    host.sh(&format!("unshare --mount sh -c 'mount --bind {} /etc/hosts && {command}'", hosts.display()))
}

/// Returns the shell words that run `arctic` with the operator's environment.
fn arctic_of(operator: &Cli) -> String {
    let home = Vec::from_iter(operator.environment().iter().map(|(name, path)| format!("{name}={}", path.display())));
    format!("{} {}", home.join(" "), arctic_binary().unwrap().display())
}

#[test]
fn a_name_whose_first_address_is_dead_connects_to_the_second() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("twofold").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let (license, hosts) = (default_license(scratch), scratch.join("hosts"));
    // The resolver returns the IPv6 address first, and that address never responds.
    fs::write(&hosts, "fd71:9::2 tokyo.test\n10.71.0.2 tokyo.test\n").unwrap();
    sites.tokyo.ip("-6 route add blackhole fd71:9::/64").unwrap();
    assert!(sh_with_hosts(&sites.london, &hosts, "getent ahosts tokyo.test").unwrap().starts_with("fd71:9::2"));
    let mut london = AgentSettings::new(scratch, "london");
    london.hosts = Some(hosts.clone());
    let tokyo = AgentSettings::new(scratch, "tokyo");
    let _agents = [Agent::start(&sites.london, london).unwrap(), Agent::start(&sites.tokyo, tokyo).unwrap()];
    let operator = Cli::new(&sites.london, &scratch.join("operator")).unwrap();
    for (name, address) in [("london", "10.71.0.1"), ("tokyo", "10.71.0.2")] {
        let (url, license) = (format!("http://{address}:8080"), license.to_str().unwrap());
        operator.ok(&["bootstrap", "--url", &url, "--license-file", license, "--name", name]).unwrap();
    }
    // One timeout covers all addresses of a name, so these commands fail unless the second address overtakes the first.
    let command = format!("{} api GET /v1/cluster/identity --url http://tokyo.test:8080", arctic_of(&operator));
    operator.ok(&["peers", "add", "tokyo.test:8080", "--dry-run"]).unwrap();
    sh_with_hosts(&sites.london, &hosts, &command).unwrap();
    operator.ok(&["peers", "add", "tokyo.test:8080"]).unwrap();
}

#[test]
fn an_agent_whose_name_resolves_only_locally_joins_and_is_reachable() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("nameless").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let (license, hosts) = (default_license(scratch), scratch.join("hosts"));
    // Debian maps the host's own name to 127.0.1.1.
    fs::write(&hosts, "127.0.0.1 localhost\n127.0.1.1 london\n").unwrap();
    let mut london = AgentSettings::new(scratch, "london");
    london.hosts = Some(hosts.clone());
    let tokyo = AgentSettings::new(scratch, "tokyo");
    let _agents = [Agent::start(&sites.london, london).unwrap(), Agent::start(&sites.tokyo, tokyo).unwrap()];
    let operator = Cli::new(&sites.london, &scratch.join("operator")).unwrap();
    let arctic = arctic_of(&operator);
    let typed = [
        format!("{arctic} bootstrap --url http://london:8080 --name london --license-file {}", license.display()),
        format!("{arctic} bootstrap --url http://10.71.0.2:8080 --name tokyo --license-file {}", license.display()),
        format!("{arctic} peers add 10.71.0.2:8080 --url http://london:8080"),
    ];
    for command in &typed {
        sh_with_hosts(&sites.london, &hosts, command).unwrap();
    }
    let at_tokyo = ["cluster", "status", "--url", "http://10.71.0.2:8080"];
    wait("london is reached from tokyo", DEADLINE, || {
        let status: Value = operator.json(&at_tokyo)?;
        let reached =
            status["peers"].as_array().is_some_and(|peers| peers.iter().any(|p| p["endpoint"] == "10.71.0.1:8080"));
        ensure!(reached, "{status}");
        Ok(())
    });
}

#[test]
fn traffic_recovers_after_an_address_change_under_load() {
    require!(PRODUCT);
    for (name, old, new, far) in
        [("source", "10.71.0.1", "10.71.9.1", "10.71.0.2"), ("target", "10.71.0.2", "10.71.9.2", "10.71.0.1")]
    {
        let world = World::new(name, Profile::CLEAN);
        world.wait_until_carried(DEADLINE);
        let (london, tokyo) = (&world.sites.london, &world.sites.tokyo);
        let (moving, other) = if name == "source" { (london, tokyo) } else { (tokyo, london) };
        let (stop, client) = (AtomicBool::new(false), &world.sites.client);
        let busy = || {
            while !stop.load(Ordering::Relaxed) {
                // Requests that are in flight when the address is removed are lost.
                let _ = seen_from_within(client, at(SERVER, MIRROR_PORT), SHORT);
            }
        };
        thread::scope(|scope| {
            let _stopping = SetOnDrop(&stop);
            (0..2).for_each(|_| drop(scope.spawn(busy)));
            other.ip(&format!("route add {new}/32 dev to-{moving}")).unwrap();
            moving.ip(&format!("addr add {new}/32 dev to-{other}")).unwrap();
            moving.ip(&format!("addr del {old}/30 dev to-{other}")).unwrap();
            moving.ip(&format!("route add {far}/32 dev to-{other} src {new}")).unwrap();
            let took = world.wait_until_carried(DEADLINE);
            println!("carried again {took:?} after the {name} got a new address");
        });
    }
}
