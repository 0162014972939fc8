//! Tests a service with two target peers while the first one fails and recovers.
//!
//! The unit tests of `Link` check the delays in virtual time, and `scripts/bench --check failover` measures
//! them.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::wait_for_route;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{API_PORT, ThreeSites, at};
use netns_tests::vendor::default_license;
use netns_tests::world::{ATTEMPT, DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, connections, wait};
use serde_json::{Value, json};

/// How long a target peer that was down must keep responding before the source peer sends new flows to it again.
const HOLD_DOWN: Duration = Duration::from_secs(30);
/// The transport, server address and routed network of each test service. The servers run on the exchange, which is the
/// router between the three sites.
const SERVERS: [(&str, &str, &str); 2] =
    [("tcp", "10.71.20.1", "10.71.20.0/24"), ("kcp", "10.71.21.1", "10.71.21.0/24")];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn started(sites: &ThreeSites, host: &Host, address: IpAddr, license: &Path) -> (Agent, Cli) {
    let scratch = sites.lab.scratch();
    let agent = Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap();
    let operator = Cli::new(host, &scratch.join("operator")).unwrap();
    let (url, license) = (format!("http://{address}:{API_PORT}"), license.to_str().unwrap());
    operator.ok(&["bootstrap", "--url", &url, "--license-file", license, "--name", host.name()]).unwrap();
    (agent, operator)
}

/// A test cluster with one `tcp` and one `kcp` service. Both have london as their source peer, tokyo as their primary
/// target and oslo as their fallback target.
struct TwoTargets {
    operator: Cli,
    tokyo: Option<Agent>,
    _agents: [Agent; 2],
    _servers: Vec<(TcpService, TcpService, DatagramService)>,
    sites: ThreeSites,
}

impl TwoTargets {
    fn new(name: &str) -> TwoTargets {
        let sites = ThreeSites::build(Lab::new(name).unwrap()).unwrap();
        let license = default_license(sites.lab.scratch());
        let (london, operator) = started(&sites, &sites.london, ThreeSites::LONDON, &license);
        let (tokyo, _) = started(&sites, &sites.tokyo, ThreeSites::TOKYO, &license);
        let (oslo, _) = started(&sites, &sites.oslo, ThreeSites::OSLO, &license);
        for (address, name) in [(ThreeSites::TOKYO, "tokyo"), (ThreeSites::OSLO, "oslo")] {
            operator.ok(&["peers", "add", &format!("{address}:{API_PORT}"), "--name", name]).unwrap();
        }
        let mut servers = vec![];
        for (transport, server, net) in SERVERS {
            sites.exchange.ip(&format!("addr add {server}/32 dev lo")).unwrap();
            servers.push((
                TcpService::mirror(&sites.exchange, at(ip(server), MIRROR_PORT)).unwrap(),
                TcpService::echo(&sites.exchange, at(ip(server), ECHO_PORT)).unwrap(),
                DatagramService::udp_mirror(&sites.exchange, at(ip(server), DNS)).unwrap(),
            ));
            let name = format!("by-{transport}");
            let create = ["services", "create", "--target-peer", "tokyo", "--or", "oslo", "--transport", transport];
            operator.ok(&[&create[..], &["--name", &name]].concat()).unwrap();
            operator.ok(&["routes", "add", "--service", &name, "--dest-cidr", net, "--wait"]).unwrap();
            wait_for_route(&sites.london, net).unwrap();
        }
        TwoTargets { operator, tokyo: Some(tokyo), _agents: [london, oslo], _servers: servers, sites }
    }

    /// Waits until the servers of both test services see new TCP flows and datagrams arrive from the address `exit`,
    /// which shows the target peer that is in use.
    fn wait_for_exit(&self, exit: IpAddr) {
        let london = &self.sites.london;
        for (transport, server, _) in SERVERS {
            // After a single late response, the preferred target is avoided for the whole hold-down time.
            wait(&format!("the {transport} service exits at {exit}"), HOLD_DOWN + DEADLINE, || {
                let seen = seen_from_within(london, at(ip(server), MIRROR_PORT), ATTEMPT)?;
                ensure!(seen == exit, "TCP exits at {seen}");
                let seen = ask_udp(london, at(ip(server), DNS), b"who asks", SHORT)?;
                ensure!(seen == exit, "UDP exits at {seen}");
                Ok(())
            });
        }
    }

    /// Makes the exchange apply these nftables rules to the packets that it receives or forwards.
    fn filter(&self, rules: &str) {
        let chain = format!("chain wall {{ type filter hook prerouting priority 0; {rules}; }}");
        self.sites.exchange.sh(&format!("nft 'table ip wall {{ {chain}; }}'")).unwrap();
    }

    fn remove_filter(&self) {
        self.sites.exchange.sh("nft delete table ip wall").unwrap();
    }

    fn block_udp_to_tokyo(&self) {
        self.filter(&format!("ip saddr {} ip daddr {} meta l4proto udp drop", ThreeSites::LONDON, ThreeSites::TOKYO));
    }

    /// Adds or deletes the routes that keep tokyo from reaching the servers.
    fn unreachable_routes(&self, verb: &str) {
        for (_, _, net) in SERVERS {
            self.sites.tokyo.ip(&format!("route {verb} unreachable {net}")).unwrap();
        }
    }

    /// Checks that a connection whose client sends first gets its bytes back once, at the first attempt.
    fn assert_echoed(&self, server: &str) {
        let mut stream = self.sites.london.run(|| TcpStream::connect(at(ip(server), ECHO_PORT))).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(b"sent early").unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        let mut echoed = String::new();
        stream.read_to_string(&mut echoed).unwrap();
        assert_eq!(echoed, "sent early");
    }

    /// Returns the causes that `doctor` gives for the check `service.delivery`.
    fn undelivered(&self) -> Vec<String> {
        let checks: Vec<Value> = serde_json::from_str(&self.operator.run(&["doctor", "-j"]).unwrap().stdout).unwrap();
        let found = checks.iter().filter(|check| check["id"] == "service.delivery");
        found.filter_map(|check| Some(check["cause"].as_str()?.to_owned())).collect()
    }

    fn fail_over(&mut self) {
        self.wait_for_exit(ThreeSites::TOKYO);
        self.tokyo.take().unwrap().kill().unwrap();
        self.wait_for_exit(ThreeSites::OSLO);
    }
}

#[test]
fn new_flows_use_the_second_target_when_the_first_one_fails() {
    require!(PRODUCT);
    let mut targets = TwoTargets::new("failover");
    change_targets(&targets.operator, targets.sites.lab.scratch());
    targets.fail_over();
    let operator = &targets.operator;
    wait("the commands report the second target", DEADLINE, || {
        let listed = operator.ok(&["services", "list"])?;
        ensure!(listed.matches("tokyo, oslo*").count() == 2, "{listed}");
        let explain = ["routes", "explain", "--src", "10.71.11.2", "--dst", "10.71.20.1", "--proto", "tcp"];
        let explained: Value = operator.json(&explain)?;
        ensure!(explained["target_peer_name"] == "oslo" && explained["result"] == "captured", "{explained}");
        let events = operator.ok(&["events"])?;
        for name in ["by-tcp", "by-kcp"] {
            ensure!(events.lines().any(|line| line.contains("service.switched") && line.contains(name)), "{events}");
        }
        Ok(())
    });
}

#[test]
fn a_target_that_has_lost_its_lan_is_passed_over_and_loses_no_connection() {
    require!(PRODUCT);
    let targets = TwoTargets::new("failover-lan");
    targets.wait_for_exit(ThreeSites::TOKYO);
    targets.unreachable_routes("add");
    SERVERS.iter().for_each(|(_, server, _)| targets.assert_echoed(server));
    for (_, server, _) in SERVERS {
        wait("datagrams follow that one connection", DEADLINE, || {
            let seen = ask_udp(&targets.sites.london, at(ip(server), DNS), b"who asks", SHORT)?;
            ensure!(seen == ThreeSites::OSLO, "UDP exits at {seen}");
            Ok(())
        });
    }
    targets.wait_for_exit(ThreeSites::OSLO);
    let causes = targets.undelivered();
    assert!(causes.len() == 2 && causes.iter().all(|cause| cause.starts_with("tokyo failed to reach")), "{causes:?}");
}

#[test]
fn a_dead_host_a_port_scan_and_a_host_that_filters_the_first_target_move_no_traffic() {
    require!(PRODUCT);
    let targets = TwoTargets::new("failover-scan");
    targets.wait_for_exit(ThreeSites::TOKYO);
    let (sites, (_, server, _)) = (&targets.sites, SERVERS[0]);
    let (dead, picky) = ("10.71.20.2", "10.71.20.3");
    sites.exchange.ip(&format!("addr add {picky}/32 dev lo")).unwrap();
    let _picky = TcpService::mirror(&sites.exchange, at(ip(picky), MIRROR_PORT)).unwrap();
    for (host, address) in [(&sites.tokyo, dead), (&sites.oslo, dead), (&sites.tokyo, picky)] {
        host.ip(&format!("route add unreachable {address}")).unwrap();
    }
    let opened_at_tokyo = || connections(&sites.tokyo, "opened");
    let before = opened_at_tokyo();
    // No client connects to a working server through tokyo, so the next connection there is london's test of it.
    wait("london has tested tokyo", DEADLINE, || {
        assert!(seen_from_within(&sites.london, at(ip(dead), MIRROR_PORT), DEADLINE).is_err());
        assert_eq!(seen_from_within(&sites.london, at(ip(picky), MIRROR_PORT), DEADLINE).unwrap(), ThreeSites::OSLO);
        for port in 100..110 {
            assert!(seen_from_within(&sites.london, at(ip(picky), port), DEADLINE).is_err());
        }
        ensure!(opened_at_tokyo() > before);
        Ok(())
    });
    assert_eq!(targets.undelivered(), [""; 0]);
    assert_eq!(ask_udp(&sites.london, at(ip(server), DNS), b"who asks", DEADLINE).unwrap(), ThreeSites::TOKYO);
}

mod slow {
    // A lower bound on a delay needs real time.
    #![allow(clippy::disallowed_methods)]

    use super::*;
    use std::time::Instant;

    #[test]
    fn traffic_leaves_a_target_that_has_lost_udp_and_returns_once_that_is_back() {
        require!(PRODUCT);
        let targets = TwoTargets::new("failback-udp");
        targets.wait_for_exit(ThreeSites::TOKYO);
        targets.block_udp_to_tokyo();
        targets.wait_for_exit(ThreeSites::OSLO);
        targets.remove_filter();
        targets.wait_for_exit(ThreeSites::TOKYO);
    }

    #[test]
    fn traffic_leaves_a_target_whose_lan_is_silent_and_returns_after_the_hold_down() {
        require!(PRODUCT);
        let targets = TwoTargets::new("failback-lan");
        targets.wait_for_exit(ThreeSites::TOKYO);
        targets.filter(&format!("ip saddr {} ip daddr 10.71.20.0/23 drop", ThreeSites::TOKYO));
        targets.wait_for_exit(ThreeSites::OSLO);
        let repaired = Instant::now();
        targets.remove_filter();
        targets.wait_for_exit(ThreeSites::TOKYO);
        assert!(repaired.elapsed() >= HOLD_DOWN, "flows returned after only {:?}", repaired.elapsed());
        assert_eq!(targets.undelivered(), [""; 0]);
    }

    #[test]
    fn new_flows_return_to_the_first_target_after_the_hold_down_and_open_flows_stay() {
        require!(PRODUCT);
        let mut targets = TwoTargets::new("failback");
        targets.fail_over();
        let sites = &targets.sites;
        let connect = |server| sites.london.run(|| TcpStream::connect(at(ip(server), ECHO_PORT))).unwrap();
        let open = SERVERS.map(|(_, server, _)| connect(server));
        let assert_echoed = |text: &[u8; 4]| {
            for mut stream in &open {
                let mut echoed = [0; 4];
                stream.set_read_timeout(Some(DEADLINE)).unwrap();
                stream.write_all(text).unwrap();
                stream.read_exact(&mut echoed).unwrap();
                assert_eq!(&echoed, text);
            }
        };
        assert_echoed(b"one.");
        let restarted = Instant::now();
        let _tokyo = Agent::start(&sites.tokyo, AgentSettings::new(sites.lab.scratch(), "tokyo")).unwrap();
        targets.wait_for_exit(ThreeSites::TOKYO);
        assert!(restarted.elapsed() >= HOLD_DOWN, "flows returned after only {:?}", restarted.elapsed());
        assert_echoed(b"two.");
    }
}

/// Checks that a service's fallback target can be removed with `services update` and restored with a compose file, and
/// that invalid fallback targets are rejected.
fn change_targets(operator: &Cli, scratch: &Path) {
    let fallbacks = || {
        let service: Value = operator.json(&["services", "get", "by-tcp"]).unwrap();
        service["fallback_peer_names"].clone()
    };
    assert_eq!(fallbacks(), json!(["oslo"]));
    operator.ok(&["services", "update", "by-tcp", "--or", ""]).unwrap();
    assert_eq!(fallbacks(), Value::Null);
    for (peer, why) in [("london", "are the same"), ("tokyo", "listed twice"), ("nobody", "not found")] {
        let refused = operator.run(&["services", "update", "by-tcp", "--or", peer]).unwrap();
        assert!(refused.stderr.contains(why), "{peer}: {}", refused.stderr);
    }
    let file = scratch.join("cluster.yaml");
    let path = file.to_str().unwrap();
    operator.ok(&["compose", "export", "--file", path]).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text.matches("target_peer: [tokyo, oslo]").count(), 1, "{text}");
    fs::write(&file, text.replace("target_peer: tokyo\n", "target_peer: [tokyo, oslo]\n")).unwrap();
    operator.ok(&["compose", "apply", path, "--yes"]).unwrap();
    assert_eq!(fallbacks(), json!(["oslo"]));
    let again = operator.run(&["compose", "diff", path, "--exit-code"]).unwrap();
    assert_eq!(again.exit, 0, "{}", again.stdout);
    operator.ok(&["compose", "export", "--file", path]).unwrap();
    let text = fs::read_to_string(&file).unwrap();
    assert_eq!(text.matches("target_peer: [tokyo, oslo]").count(), 2, "{text}");
}
