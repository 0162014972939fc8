//! A service with two targets, of which the first one goes and comes back.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::wait_for_route;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::probe::require;
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{API_PORT, ThreeSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DNS, ECHO_PORT, MIRROR_PORT, PATIENCE, PRODUCT, SHORT, wait};
use serde_json::{Value, json};

/// New flows go by the next target so soon.
const SWITCHED_WITHIN: Duration = Duration::from_secs(2);
/// A target that is back is left alone for a while.
const LEFT_ALONE: Duration = Duration::from_secs(25);
const BACK_WITHIN: Duration = Duration::from_secs(60);
/// Servers at the exchange, by the transport of their service.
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

/// All that starts on the source leaves the cluster at this host: by both transports, and what is not TCP.
fn leaves_at(source: &Host, exit: IpAddr) -> Result<()> {
    for (transport, server, _) in SERVERS {
        let seen = seen_from_within(source, at(ip(server), MIRROR_PORT), SHORT)?;
        ensure!(seen == exit, "by {transport}: {seen}");
        let seen = ask_udp(source, at(ip(server), DNS), b"who asks", SHORT)?;
        ensure!(seen == exit, "by UDP: {seen}");
    }
    Ok(())
}

#[test]
fn new_flows_go_by_the_next_target_within_2_s_and_back_when_the_first_one_is_well_for_a_while() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = ThreeSites::build(Lab::new("targets").unwrap()).unwrap();
    let license = sites.lab.scratch().join("license.json");
    Vendor::find().unwrap().issue(&Grant::default(), &license).unwrap();
    let (_london, operator) = started(&sites, &sites.london, ThreeSites::LONDON, &license);
    let (tokyo, _) = started(&sites, &sites.tokyo, ThreeSites::TOKYO, &license);
    let (_oslo, _) = started(&sites, &sites.oslo, ThreeSites::OSLO, &license);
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
    let london = &sites.london;
    wait("all leaves at the first target", PATIENCE, || leaves_at(london, ThreeSites::TOKYO));

    tokyo.kill().unwrap();
    let took = wait("all leaves at the second target", SWITCHED_WITHIN, || leaves_at(london, ThreeSites::OSLO));
    println!("carried by the second target {took:?} after the first one was killed");
    let listed = operator.ok(&["services", "list"]).unwrap();
    assert_eq!(listed.matches("tokyo, oslo*").count(), 2, "{listed}");
    let explain = ["routes", "explain", "--src", "10.71.11.2", "--dst", "10.71.20.1", "--proto", "tcp"];
    let explained: Value = operator.json(&explain).unwrap();
    assert_eq!((&explained["target_peer_name"], &explained["result"]), (&json!("oslo"), &json!("captured")));
    let told = operator.ok(&["events"]).unwrap();
    assert_eq!(told.matches("service.switched").count(), 2, "{told}");

    let mut running = SERVERS
        .map(|(_, server, _)| london.run(|| TcpStream::connect_timeout(&at(ip(server), ECHO_PORT), PATIENCE)).unwrap());
    let mut echoes = |text: &[u8; 4]| {
        for stream in &mut running {
            let mut heard = [0; 4];
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            stream.write_all(text).unwrap();
            stream.read_exact(&mut heard).unwrap();
            assert_eq!(&heard, text);
        }
    };
    echoes(b"one.");
    let _tokyo = Agent::start(&sites.tokyo, AgentSettings::new(sites.lab.scratch(), "tokyo")).unwrap();
    let took = wait("all leaves at the first target again", BACK_WITHIN, || leaves_at(london, ThreeSites::TOKYO));
    println!("carried by the first target {took:?} after it came back");
    assert!(took > LEFT_ALONE);
    echoes(b"two.");

    change_the_list(&operator, sites.lab.scratch());
}

/// By the command line, and by a cluster file.
fn change_the_list(operator: &Cli, scratch: &Path) {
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
