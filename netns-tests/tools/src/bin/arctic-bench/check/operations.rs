//! Checks how long operators and clients wait for a change, a stop, a restart, an error or a command.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::Cluster;
use netns_tests::datagram::ask_udp;
use netns_tests::interfaces::{link, sysctl};
use netns_tests::lab::Host;
use netns_tests::service::seen_from_within;
use netns_tests::topology::{API_PORT, Profile, SERVER, SERVER_DIRECT, TOKYO_LAN, TOKYO_WAN, at};
use netns_tests::world::{
    BULK_PORT, DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, SHORT, SetOnDrop, World, eventually, is_carried, is_plain, wait,
};
use rustix::process::Signal;
use serde_json::Value;

use super::reactions::seconds_until;
use crate::verdicts::Verdicts;

/// Runs `action`, and records a performance goal that is met if the action finished within `seconds`.
fn within<T>(verdicts: &mut Verdicts, seconds: f64, what: &str, action: impl FnOnce() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    let outcome = action().with_context(|| what.to_owned())?;
    verdicts.at_most(format!("{what}, s"), Some(started.elapsed().as_secs_f64()), seconds);
    Ok(outcome)
}

/// Repeats `attempt` until it succeeds, and records a performance goal that is met if the success came within
/// `seconds`.
fn until(verdicts: &mut Verdicts, seconds: f64, what: &str, attempt: impl FnMut() -> Result<()>) -> Result<()> {
    verdicts.at_most(format!("until {what}, s"), Some(seconds_until(what, attempt)?), seconds);
    Ok(())
}

fn holds(condition: bool) -> Result<()> {
    ensure!(condition, "the condition does not hold");
    Ok(())
}

fn carrying(profile: Profile) -> World {
    let world = World::new("check", profile);
    world.wait_until_carried(DEADLINE);
    world
}

fn connect(from: &Host, to: SocketAddr) -> std::io::Result<TcpStream> {
    let flow = from.run(|| TcpStream::connect_timeout(&to, DEADLINE))?;
    flow.set_read_timeout(Some(DEADLINE))?;
    Ok(flow)
}

/// Opens a flow over the `tcp` transport, echoes one byte and leaves the flow idle.
fn idle_flow(from: &Host) -> Result<TcpStream> {
    let mut flow = connect(from, at(SERVER, ECHO_PORT))?;
    flow.write_all(b"x")?;
    flow.read_exact(&mut [0])?;
    Ok(flow)
}

fn expect_reset(flow: std::io::Result<TcpStream>) -> Result<()> {
    let ended = flow.and_then(|mut flow| flow.read(&mut [0])).map_err(|error| error.kind());
    ensure!(ended == Err(ErrorKind::ConnectionReset), "the flow was not reset: {ended:?}");
    Ok(())
}

fn is_healthy(operator: &Cli, peer: &str, at: &str) -> Result<()> {
    holds(operator.json::<Value>(&["peers", "get", peer, "--url", at])?["status"] == "healthy")
}

fn url(address: IpAddr) -> String {
    format!("http://{address}:{API_PORT}")
}

pub(crate) fn changes(verdicts: &mut Verdicts) -> Result<()> {
    let world = carrying(Profile::CLEAN);
    let (operator, client, london) = (&world.cluster.operator, &world.sites.client, &world.sites.london);
    let (here, there) = (url([127, 0, 0, 1].into()), url(TOKYO_WAN));
    let has_route = || Ok::<_, anyhow::Error>(london.sh("nft list table inet arctic")?.contains("10.93.0.0/16"));
    operator.ok(&["routes", "add", "--service", &world.kcp, "--dest-cidr", "10.93.0.0/16"])?;
    until(verdicts, 2.0, "a new route is in the kernel", || holds(has_route()?))?;
    operator.ok(&["services", "delete", &world.kcp, "--yes"])?;
    until(verdicts, 2.0, "the route of a deleted service is removed from the kernel", || holds(!has_route()?))?;
    until(verdicts, 3.0, "the other peer learns that the service was deleted", || {
        holds(operator.json::<Vec<Value>>(&["services", "list", "--url", &there])?.len() == 1)
    })?;

    let flow = idle_flow(client)?;
    operator.ok(&["peers", "delete", "london", "--yes", "--url", &there])?;
    until(verdicts, 1.0, "the IP tunnel rejects a deleted peer", || {
        holds(ask_udp(client, at(SERVER, DNS), b"who asks", SHORT / 5).ok() != Some(TOKYO_LAN))
    })?;
    within(verdicts, 4.0, "further time until the deleted peer's tcp flow is reset", || expect_reset(Ok(flow)))?;
    within(verdicts, 5.0, "from `peers add` until both peers are healthy", || {
        operator.ok(&["peers", "add", &format!("10.71.0.1:{API_PORT}"), "--url", &there])?;
        wait("both peers are healthy", DEADLINE, || {
            is_healthy(operator, "london", &there).and(is_healthy(operator, "tokyo", &here))
        });
        Ok(())
    })
}

/// Checks how quickly traffic recovers when other programs change the host's links, settings or addresses.
/// `scripts/bench --check drift` covers changes to the agent's own kernel rules.
pub(crate) fn host(verdicts: &mut Verdicts) -> Result<()> {
    const ADDRESS: &str = "10.71.1.50/24";
    let world = carrying(Profile::CLEAN);
    let (client, london) = (&world.sites.client, &world.sites.london);
    let create = ["services", "create", "--target-peer", "tokyo", "--requires-interface", "--desired-ipv4", ADDRESS];
    let made: Value = world.cluster.operator.json(&[&create[..], &["--wait"]].concat())?;
    let interface = made["interface_name"].as_str().context("the service has no interface")?;
    for edit in [
        &format!("ip link del {interface}"),
        "ip link del arctic-tun0",
        "ip link set arctic-tun0 down",
        "sysctl -qw net.ipv4.ip_forward=0",
        "nft flush set inet arctic liveness",
        "ip route add blackhole 10.71.2.0/24 table 52 && ip rule add pref 5270 lookup 52",
    ] {
        london.sh(edit)?;
        until(verdicts, 5.0, &format!("`{edit}` is repaired"), || {
            holds(link(london, interface).is_some_and(|shown| shown.contains(ADDRESS)))?;
            holds(sysctl(london, "net/ipv4/ip_forward")? == "1")?;
            is_carried(client)
        })?;
    }
    new_address(verdicts, "source", ["10.71.0.1", "10.71.9.1", "10.71.0.2"])?;
    new_address(verdicts, "target", ["10.71.0.2", "10.71.9.2", "10.71.0.1"])
}

fn new_address(verdicts: &mut Verdicts, end: &str, [old, new, far]: [&str; 3]) -> Result<()> {
    let world = carrying(Profile::CLEAN);
    let (client, london, tokyo) = (&world.sites.client, &world.sites.london, &world.sites.tokyo);
    let (moving, other) = if end == "source" { (london, tokyo) } else { (tokyo, london) };
    let stop = AtomicBool::new(false);
    let load = || {
        while !stop.load(Ordering::Relaxed) {
            // Errors are expected: connections in progress are lost when the old address is removed.
            let _ = seen_from_within(client, at(SERVER, MIRROR_PORT), SHORT);
        }
    };
    thread::scope(|scope| {
        let _stopping = SetOnDrop(&stop);
        (0..8).for_each(|_| drop(scope.spawn(load)));
        other.ip(&format!("route add {new}/32 dev to-{moving}"))?;
        moving.ip(&format!("addr add {new}/32 dev to-{other}"))?;
        moving.ip(&format!("addr del {old}/30 dev to-{other}"))?;
        moving.ip(&format!("route add {far}/32 dev to-{other} src {new}"))?;
        let what = format!("all traffic is carried again after the {end} peer's address changes under load");
        until(verdicts, 5.0, &what, || is_carried(client).and_then(|()| is_carried(london)))?;
        Ok(())
    })
}

pub(crate) fn restarts(verdicts: &mut Verdicts) -> Result<()> {
    let world = carrying(Profile::CLEAN);
    let World { cluster: Cluster { mut london, tokyo, operator }, ref sites, .. } = world;
    let client = &sites.client;
    let start = |host: &Host| Agent::start(host, AgentSettings::new(sites.lab.scratch(), host.name()));
    let carried = || wait("everything is carried", DEADLINE, || is_carried(client));

    london.process().signal(Signal::STOP)?;
    until(verdicts, 10.0, "traffic takes the normal route after the agent freezes", || is_plain(client, SHORT / 5))?;
    london.process().signal(Signal::CONT)?;
    carried();

    let flow = idle_flow(client)?;
    london.kill()?;
    within(verdicts, 5.0, "from killing the agent until a flow is reset", || expect_reset(Ok(flow)))?;
    until(verdicts, 10.0, "the host's own traffic takes the normal route after the agent is killed", || {
        seen_from_within(&sites.london, at(SERVER, MIRROR_PORT), SHORT / 5).map(drop)
    })?;
    london = within(verdicts, 5.0, "from restarting the agent until its API responds", || {
        let london = start(&sites.london)?;
        operator.ok(&["services", "list"])?;
        Ok(london)
    })?;
    carried();

    let flow = idle_flow(client)?;
    within(verdicts, 5.0, "stopping an agent and resetting its idle flow", || {
        tokyo.stop().and(expect_reset(Ok(flow)))
    })?;
    let tokyo = start(&sites.tokyo)?;
    until(verdicts, 5.0, "a restarted peer is healthy", || {
        is_healthy(&operator, "tokyo", &url([127, 0, 0, 1].into()))
    })?;
    carried();

    // The server finishes sending, but the client reads only one byte. The systemd unit allows 20 s for stopping.
    client.sysctl("net/ipv4/tcp_rmem", "4096 16384 16384")?;
    let mut stalled = connect(client, at(SERVER, BULK_PORT))?;
    writeln!(stalled, "send cubic 1 300000")?;
    stalled.read_exact(&mut [0])?;
    within(verdicts, 20.0, "stopping an agent that waits for a stalled reader", || london.stop())?;
    let _london = start(&sites.london)?;
    carried();

    sites.london.ip("link set to-tokyo down")?;
    within(verdicts, 2.0, "stopping an agent whose only peer is unreachable", || tokyo.stop()).map(drop)
}

pub(crate) fn errors(verdicts: &mut Verdicts) -> Result<()> {
    const SILENT_PORT: u16 = 9;
    let world = carrying(Profile::CONTINENT);
    let (client, wan) = (&world.sites.client, world.sites.wan.as_ref().context("the profile has no WAN")?);
    let deaf = format!("chain input {{ type filter hook input priority 0; tcp dport {SILENT_PORT} drop; }}");
    world.sites.server.sh(&format!("nft 'table inet deaf {{ {deaf}; }}'"))?;
    for (transport, server) in [("tcp", SERVER), ("kcp", SERVER_DIRECT)] {
        for (what, port, seconds) in [("closed", 8, 5.0), ("silent", SILENT_PORT, 13.0)] {
            let what = format!("until a connection over {transport} to a {what} port is reset");
            within(verdicts, seconds, &what, || expect_reset(connect(client, at(server, port))))?;
        }
        wan.cut();
        let what = format!("until a connection over {transport} is reset when the WAN drops all packets");
        within(verdicts, 25.0, &what, || expect_reset(connect(client, at(server, ECHO_PORT))))?;
        wan.heal();
        world.wait_until_carried(DEADLINE);
    }
    let flow = idle_flow(client)?;
    world.cluster.tokyo.kill()?;
    within(verdicts, 5.0, "from killing the target peer until a tcp flow is reset", || expect_reset(Ok(flow)))
}

pub(crate) fn commands(verdicts: &mut Verdicts) -> Result<()> {
    let mut world = carrying(Profile::CONTINENT);
    let (operator, scratch) = (&world.cluster.operator, world.sites.lab.scratch());
    for plane in operator.json::<Vec<Value>>(&["ping", "tokyo"])? {
        let figure = |name: &str| {
            plane[name].as_f64().with_context(|| format!("the output of `ping` has no {name}: {plane}")).map(Some)
        };
        let goal = format!("`ping` over {} on a 60 ms path", plane["plane"].as_str().unwrap_or_default());
        verdicts.at_most(format!("{goal}, average RTT, ms"), figure("rtt_avg_ms")?, 100.0);
        verdicts.none(format!("{goal}, % lost"), figure("loss")?);
    }

    let complete = || operator.ok(&["__complete", "--", "peers", "get", "to"]);
    eventually("the completion cache is filled", DEADLINE, || complete().is_ok_and(|words| words == "tokyo\n"));
    within(verdicts, 0.1, "a shell completion", complete)?;
    let bundle = scratch.join("bundle.tar.gz").display().to_string();
    within(verdicts, 15.0, "`support bundle`", || operator.ok(&["support", "bundle", &bundle]))?;

    // The resolver returns the IPv6 address first, and that address never responds.
    let hosts = scratch.join("hosts");
    fs::write(&hosts, format!("fd71:9::2 tokyo.test\n{TOKYO_WAN} tokyo.test\n"))?;
    world.sites.tokyo.ip("-6 route add blackhole fd71:9::/64")?;
    operator.ok(&["peers", "delete", "tokyo", "--yes"])?;
    world.cluster.london.stop()?;
    let settings = AgentSettings { hosts: Some(hosts), ..AgentSettings::new(scratch, "london") };
    world.cluster.london = Agent::start(&world.sites.london, settings)?;
    within(verdicts, 1.0, "connecting to a host name whose first address is unreachable", || {
        operator.ok(&["peers", "add", "tokyo.test:8080", "--dry-run"])
    })?;
    operator.ok(&["peers", "add", &format!("{TOKYO_WAN}:{API_PORT}")])?;

    let closed = "chain input { type filter hook input priority 0; udp dport 51840 drop; }";
    world.sites.tokyo.sh(&format!("nft 'table inet closed {{ {closed}; }}'"))?;
    within(verdicts, 15.0, "`ping` while the IP tunnel's port is blocked", || operator.run(&["ping", "tokyo"]))
        .map(drop)
}
