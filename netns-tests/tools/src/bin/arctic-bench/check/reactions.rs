//! Checks how quickly an agent reacts to an outage, a failed target peer, a removed peer and other programs' changes to
//! the kernel.

use std::fmt::Write as _;
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::{Cluster, serve_with, up_and_join};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::Lab;
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{API_PORT, LONDON_WAN, Profile, SERVER, TOKYO_WAN, ThreeSites, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, SHORT, eventually};
use serde_json::Value;

use super::one_service;
use crate::verdicts::Verdicts;

/// Repeats `attempt` every 20 ms until it succeeds, and returns the elapsed seconds. The tests' wait functions poll
/// less and less often, so they would overstate the time.
pub(crate) fn seconds_until(what: &str, mut attempt: impl FnMut() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    while let Err(error) = attempt() {
        ensure!(started.elapsed() < DEADLINE, "gave up waiting until {what}: {error:#}");
        // This polling interval is the resolution of the measured time.
        thread::sleep(Duration::from_millis(20));
    }
    Ok(started.elapsed().as_secs_f64())
}

pub(crate) fn outages(verdicts: &mut Verdicts) -> Result<()> {
    /// How long the outage must last for the kernel's TCP to back off to one retransmission every 13 s.
    const BACK_OFF: Duration = Duration::from_secs(12);
    let world = one_service(Profile::CLEAN, &["--transport", "tcp"])?;
    let wait_for_state = |is_active: bool| {
        seconds_until("the state of the service changes", || {
            let services: Value = world.cluster.operator.json(&["services", "list"])?;
            ensure!((services[0]["state"] == "active") == is_active, "{services}");
            Ok(())
        })
    };
    let drop_all =
        "nft 'table inet cut { chain input { type filter hook input priority -300; iifname to-london drop; }; }'";
    for (what, cut, restore) in [
        ("packets are dropped", drop_all, "nft delete table inet cut"),
        ("the link is down", "ip link set to-london down", "ip link set to-london up"),
    ] {
        world.sites.tokyo.sh(cut)?;
        verdicts.at_most(format!("{what}: until the outage is reported, s"), Some(wait_for_state(false)?), 5.0);
        // The outage must last until TCP has backed off its retransmissions.
        thread::sleep(BACK_OFF);
        world.sites.tokyo.sh(restore)?;
        verdicts.at_most(format!("{what}: until the recovery is reported, s"), Some(wait_for_state(true)?), 5.0);
    }
    Ok(())
}

pub(crate) fn failover(verdicts: &mut Verdicts) -> Result<()> {
    let sites = ThreeSites::build(Lab::new("check")?)?;
    let scratch = sites.lab.scratch();
    let license = scratch.join("license.json");
    Vendor::find()?.issue(&Grant::default(), &license)?;
    let [london, tokyo, oslo] = [&sites.london, &sites.tokyo, &sites.oslo].map(|host| -> Result<_> {
        let agent = Agent::start(host, AgentSettings::new(scratch, host.name()))?;
        Ok((agent, Cli::new(host, &scratch.join(format!("operator-{host}")))?))
    });
    let ((_london, operator), (tokyo, at_tokyo), (_oslo, at_oslo)) = (london?, tokyo?, oslo?);
    up_and_join((&operator, "london"), &[(&at_tokyo, "tokyo"), (&at_oslo, "oslo")], &license)?;
    let mut servers = vec![];
    for (transport, net) in [("tcp", 20), ("kcp", 21)] {
        let address = IpAddr::V4(Ipv4Addr::new(10, 71, net, 1));
        sites.exchange.ip(&format!("addr add {address}/32 dev lo"))?;
        let tcp = TcpService::mirror(&sites.exchange, at(address, MIRROR_PORT))?;
        servers.push((address, tcp, DatagramService::udp_mirror(&sites.exchange, at(address, DNS))?));
        serve_with(&operator, &["--or", "oslo", "--transport", transport], &[&format!("{address}/32")])?;
    }
    let wait_for_exit = |exit: IpAddr| {
        seconds_until(&format!("all traffic exits at {exit}"), || {
            servers.iter().try_for_each(|(server, ..)| {
                let by_tcp = seen_from_within(&sites.london, at(*server, MIRROR_PORT), SHORT)?;
                let by_udp = ask_udp(&sites.london, at(*server, DNS), b"who asks", SHORT)?;
                ensure!(by_tcp == exit && by_udp == exit, "{server} sees {by_tcp} and {by_udp}");
                Ok(())
            })
        })
    };
    wait_for_exit(ThreeSites::TOKYO)?;
    tokyo.kill()?;
    let took = wait_for_exit(ThreeSites::OSLO)?;
    verdicts.at_most("from killing the first target peer until all traffic uses the second, s", Some(took), 2.0);
    let switches = || operator.ok(&["events"]).map_or(0, |events| events.matches("service.switched").count());
    eventually("both services report the switch", DEADLINE, || switches() >= 2);
    verdicts.at_most("failovers that the two services report", Some(switches() as f64), 2.0);
    Ok(())
}

pub(crate) fn revocation(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(Profile::CONTINENT, &["--transport", "kcp"])?;
    let mut stream = world.sites.client.run(|| TcpStream::connect(at(SERVER, ECHO_PORT)))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"hello")?;
    stream.read_exact(&mut [0; 5])?;
    world.cluster.operator.ok(&["peers", "delete", "tokyo", "--yes"])?;
    let removed = Instant::now();
    let ended = stream.read(&mut [0]).map_err(|error| error.kind());
    ensure!(ended == Err(ErrorKind::ConnectionReset), "the flow was not reset: {ended:?}");
    let took = removed.elapsed().as_secs_f64();
    verdicts.at_most("from the removal of a peer until its kcp flow is reset, s", Some(took), 2.0);
    Ok(())
}

pub(crate) fn drift(verdicts: &mut Verdicts) -> Result<()> {
    const SERVICES: u32 = 1000;
    let sites = TwoSites::build(Lab::new("check")?, Profile::CLEAN, 1)?;
    let cluster = Cluster::form(&sites, &Grant { max_services: SERVICES, ..Grant::default() })?;
    let mut file = String::from("version: v1\npeers:\n");
    for (name, address) in [("london", LONDON_WAN), ("tokyo", TOKYO_WAN)] {
        writeln!(file, "  - {{ name: {name}, endpoints: [\"{address}:{API_PORT}\"] }}")?;
    }
    file.push_str("services:\n");
    for n in 0..SERVICES {
        let routes = format!("{{ dest_cidr: 10.{}.{}.0/24 }}, {{ dest_cidr: \"fd00:{n:x}::/32\" }}", n / 256, n % 256);
        writeln!(file, "  - {{ name: s{n}, source_peer: london, target_peer: tokyo, routes: [{routes}] }}")?;
    }
    let path = sites.lab.scratch().join("cluster.yaml");
    fs::write(&path, file)?;
    cluster.operator.ok(&["compose", "apply", path.to_str().context("the path is not UTF-8")?, "--yes", "--wait"])?;

    // This lists all the kernel state that the edits below change.
    let state = || {
        sites.london.sh("nft list tables | sort && nft -s list chain inet arctic tcp_output && \
            nft -s list chain inet arctic postrouting && \
            for family in -4 -6; do ip $family rule | sort; ip $family route show table 610; done")
    };
    let before = state()?;
    for edit in [
        "nft flush ruleset",
        "nft flush chain inet arctic tcp_output",
        "nft add rule inet arctic postrouting drop",
        "nft delete table inet arctic_iptun",
        "ip rule del pref 10000",
        "ip -6 rule del pref 10000",
        "ip route flush table 610",
        "ip -6 route flush table 610",
    ] {
        sites.london.sh(edit)?;
        let took = seconds_until(&format!("`{edit}` is repaired"), || {
            ensure!(state()? == before, "the kernel's state still differs");
            Ok(())
        })?;
        verdicts.at_most(format!("with 1,000 services, until `{edit}` is repaired, s"), Some(took), 5.0);
    }
    Ok(())
}
