//! Tests the kernel state that a real agent leaves at each stage of its life cycle: startup, conflict with another
//! program, reload, shutdown, crash and restart.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, http_get};
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route, wait_for_table};
use netns_tests::content::Content;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Capture, Host, Lab, contains};
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{
    self, API_PORT, Profile, SERVER, SERVER_DIRECT, SERVER_NET, SERVER_NET_V6, SERVER_V6, TwoSites, at,
};
use netns_tests::vendor::Grant;
use netns_tests::world::{
    self, DEADLINE, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, SetOnDrop, eventually, wait, wait_until_seen_from,
};

const DATA_PORT: u16 = 61000;
const PIECE_BYTES: usize = 100_000;
const PIECES_AFTER_HANDOVER: u64 = 10;

/// Two sites with agents and test servers. `World::serving` also creates a service.
struct World {
    cluster: Cluster,
    _servers: [TcpService; 2],
    sites: TwoSites,
}

impl World {
    fn new(name: &str) -> World {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let servers = [
            TcpService::mirror(&sites.server, any(MIRROR_PORT)).unwrap(),
            TcpService::echo(&sites.server, any(ECHO_PORT)).unwrap(),
        ];
        World { cluster, _servers: servers, sites }
    }

    fn serving(name: &str) -> World {
        let world = World::new(name);
        serve_through_tokyo(&world.cluster.operator, &[SERVER_NET, SERVER_NET_V6]).unwrap();
        wait_for_routes(&world.sites.london);
        world
    }
}

/// Waits until the IPv4 and IPv6 routes of the service are in the kernel, and the agent has proved that they may fall back.
fn wait_for_routes(london: &Host) {
    for net in [SERVER_NET, SERVER_NET_V6] {
        wait_for_route(london, net).unwrap();
    }
    world::wait_until_proven(london);
}

/// Waits until the host's policy routing rules equal `rules`, with no rule missing or duplicated.
#[track_caller]
fn wait_for_policy(london: &Host, rules: &str) {
    wait("the policy routing is as expected", DEADLINE, || {
        let found = policy(london);
        ensure!(found == rules, "{found}\nis not\n{rules}");
        Ok(())
    });
}

fn settings(sites: &TwoSites, name: &str, environment: &[(&str, &str)]) -> AgentSettings {
    let mut settings = AgentSettings::new(sites.lab.scratch(), name);
    settings.environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    settings
}

fn tables(host: &Host) -> String {
    host.sh("nft list table inet arctic; nft list table inet arctic_iptun").unwrap()
}

fn policy(host: &Host) -> String {
    host.sh("ip -4 rule | sort; ip -6 rule | sort; ip -4 route show table 610; ip -6 route show table 610").unwrap()
}

/// Opens IPv4 and IPv6 flows from the client and from london itself.
fn flows(sites: &TwoSites) -> Vec<TcpStream> {
    let open = |host: &Host, server: IpAddr| {
        let mut flow = host.run(|| TcpStream::connect_timeout(&at(server, ECHO_PORT), DEADLINE)).unwrap();
        flow.set_read_timeout(Some(DEADLINE)).unwrap();
        echo(&mut flow).unwrap();
        flow
    };
    [&sites.client, &sites.london].into_iter().flat_map(|host| [SERVER, SERVER_V6].map(|s| open(host, s))).collect()
}

fn echo(flow: &mut TcpStream) -> std::io::Result<()> {
    flow.write_all(b"x")?;
    flow.read_exact(&mut [0])
}

/// Asserts that the flow ends with a reset. A FIN would make a truncated stream look complete.
fn assert_reset(flow: &mut TcpStream) {
    let end = flow.read(&mut [0]);
    assert_eq!(end.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[test]
fn an_agent_that_is_not_bootstrapped_keeps_base_tables() {
    require!(PRODUCT);
    let mut lab = Lab::new("base").unwrap();
    let host = lab.host("london").unwrap();
    let agent = Agent::start(&host, AgentSettings::new(lab.scratch(), "london")).unwrap();
    let found = wait_for_table(&host, "chain tcp_prerouting").unwrap();
    for text in ["hook prerouting", "hook postrouting", "ct state", "fib daddr type"] {
        assert!(found.contains(text), "{text}: {found}");
    }
    assert!(!tables(&host).contains("tproxy"), "the tables contain only base chains and exclusions");
    assert!(tables(&host).contains("table inet arctic_iptun"));
    let log = agent.log().unwrap();
    for line in ["component=fwmgr reconciler=firewall started", "component=tproxymgr reconciler=tproxy started"] {
        assert!(log.contains(line), "{line}: {log}");
    }
    assert!(agent.stop().unwrap().success());
    assert!(!host.kernel_state().unwrap().contains("arctic"));
}

#[test]
fn a_data_port_in_use_is_reported_with_its_setting_until_it_is_free() {
    require!(PRODUCT);
    let World { cluster: Cluster { london, tokyo: _tokyo, operator }, sites, _servers } = World::serving("port");
    assert!(london.stop().unwrap().success());
    let port_holder = sites.london.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, DATA_PORT))).unwrap();
    let agent = Agent::start(&sites.london, settings(&sites, "london", &[])).unwrap();
    wait_for_table(&sites.london, "chain tcp_prerouting").unwrap();
    let ready = |host: &Host| http_get(host, SocketAddr::from(([127, 0, 0, 1], API_PORT)), "/readyz?verbose=true");
    wait("/readyz reports the port conflict", DEADLINE, || {
        let (status, body) = ready(&sites.london)?;
        let named = ["61000/tcp", "TPROXY_PORT", "in use"].iter().all(|text| body.contains(text));
        ensure!(status == 503 && named, "{status} {body}");
        Ok(())
    });
    assert!(!tables(&sites.london).contains("tproxy"), "the tables contain only base chains and exclusions");
    let services: Vec<serde_json::Value> = operator.json(&["services", "list"]).unwrap();
    assert!(services[0].to_string().contains("ENGINE_UNAVAILABLE"), "{services:?}");
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::CLIENT);
    drop(port_holder);
    wait_until_seen_from(&sites.client, SERVER, topology::TOKYO_LAN);
    wait("the agent is ready", DEADLINE, || {
        let (status, body) = ready(&sites.london)?;
        ensure!(status == 200, "{status} {body}");
        Ok(())
    });
    drop(agent);
}

#[test]
fn a_second_agent_on_a_host_exits_without_disturbing_the_first() {
    require!(PRODUCT);
    let world = World::serving("second");
    let (before, rules) = (tables(&world.sites.london), policy(&world.sites.london));
    let token = std::fs::read(world.cluster.london.settings().recovery_token()).unwrap();
    let mut second = settings(&world.sites, "second", &[("TPROXY_PORT", "61001")]);
    second.api_port = 9090;
    let error = Agent::start(&world.sites.london, second).err().expect("the second agent must not start");
    assert!(format!("{error:#}").contains("another arctic agent is already running"), "{error:#}");
    let stable = |text: String| text.lines().filter(|l| !l.contains("expires")).map(str::to_owned).collect::<Vec<_>>();
    assert_eq!(stable(tables(&world.sites.london)), stable(before));
    assert_eq!(policy(&world.sites.london), rules);
    assert_eq!(std::fs::read(world.cluster.london.settings().recovery_token()).unwrap(), token);
    assert_eq!(seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
}

#[test]
fn a_shutdown_resets_idle_flows_at_once_and_leaves_the_kernel_clean() {
    require!(PRODUCT);
    let World { cluster: Cluster { london, tokyo, .. }, sites, _servers } = World::serving("flows");
    let mut captured = flows(&sites);
    let log = london.settings().log();
    assert!(london.stop().unwrap().success());
    let log = std::fs::read_to_string(log).unwrap();
    assert!(
        !log.contains("undelivered") && !log.contains("did not stop within"),
        "the shutdown ran into a timeout:\n{log}"
    );
    captured.iter_mut().for_each(assert_reset);
    assert!(!sites.london.kernel_state().unwrap().contains("arctic"));
    // The client host never ran an agent, so its policy rules are those of a clean host.
    let [left, clean] = [&sites.london, &sites.client].map(|host| host.sh("ip -4 rule; ip -6 rule").unwrap());
    assert_eq!(left, clean);
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::CLIENT);
    assert!(tokyo.stop().unwrap().success());
}

#[test]
fn connections_survive_a_reload() {
    require!(PRODUCT);
    let world = World::new("over");
    // Create an older service and delete it again. Its fwmark is then free, but the remaining service must keep its
    // own.
    let older = serve_through_tokyo(&world.cluster.operator, &["203.0.113.0/24"]).unwrap();
    serve_through_tokyo(&world.cluster.operator, &[SERVER_NET, SERVER_NET_V6]).unwrap();
    wait_for_routes(&world.sites.london);
    world.cluster.operator.ok(&["services", "delete", &older, "--yes"]).unwrap();
    let World { cluster: Cluster { london, tokyo, operator, .. }, sites, _servers } = world;
    let mark = || operator.json::<serde_json::Value>(&["services", "list"]).unwrap()[0]["fwmark"].clone();
    let marked = mark();
    let mut carried = flows(&sites);
    let mut draining = vec![];
    let mut agents = vec![];
    for mut new in [london, tokyo] {
        let mut old = new.reload().unwrap();
        carried.iter_mut().for_each(|flow| echo(flow).unwrap());
        wait_until_seen_from(&sites.client, SERVER, topology::TOKYO_LAN);
        carried.extend(flows(&sites));
        assert!(old.process().ended().unwrap().is_none(), "the old process must run while its connections are open");
        draining.push(old);
        agents.push(new);
    }
    carried.iter_mut().for_each(|flow| echo(flow).unwrap());
    assert_eq!(mark(), marked, "the fwmark must not change, because the operator's rules may match it");
    // Deleting the service must also reset the flows of the draining processes.
    let services: serde_json::Value = operator.json(&["services", "list"]).unwrap();
    operator.ok(&["services", "delete", services[0]["id"].as_str().unwrap(), "--yes"]).unwrap();
    carried.iter_mut().for_each(assert_reset);
    for mut old in draining {
        assert!(old.process().wait(DEADLINE).unwrap().unwrap().success());
    }
    for agent in agents {
        assert!(agent.stop().unwrap().success());
    }
    assert!(!sites.london.kernel_state().unwrap().contains("arctic"));
}

/// Asks a running agent, over its local control socket, how many open connections a reload would end. `arctic agent
/// upgrade --dry-run` sends the same request.
fn connections_lost_by_reload(agent: &mut Agent) -> u64 {
    let name = format!("arctic/agent/{}", agent.process().pid());
    let answer = agent.host().run(|| {
        let mut stream = UnixStream::connect_addr(&UnixAddr::from_abstract_name(name)?)?;
        stream.write_all(b"\"state\"\n")?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        Ok::<_, std::io::Error>(line)
    });
    let state: serde_json::Value = serde_json::from_str(&answer.unwrap()).unwrap();
    state["ending"].as_u64().unwrap()
}

/// Sends data to an echo server and verifies the echo, during a reload and for some time after it.
fn send_exactly(flow: &mut TcpStream, is_over: &AtomicBool) {
    let mut seed = 0;
    let mut exchange = || {
        seed += 1;
        let bytes = Content::bytes(seed, PIECE_BYTES);
        let mut back = vec![0; PIECE_BYTES];
        flow.write_all(&bytes).unwrap();
        flow.read_exact(&mut back).unwrap();
        assert!(back == bytes, "piece {seed} came back changed");
    };
    while !is_over.load(Relaxed) {
        exchange();
    }
    (0..PIECES_AFTER_HANDOVER).for_each(|_| exchange());
}

#[test]
fn kcp_connections_survive_a_reload() {
    require!(PRODUCT);
    assert_kcp_survives_reload("kcpover", |_| ());
}

#[test]
fn kcp_connections_inside_tcp_survive_a_reload() {
    require!(PRODUCT);
    assert_kcp_survives_reload("kcpinside", |sites| {
        let chain = "chain input { type filter hook input priority 0; iifname wan-london meta l4proto udp drop; }";
        sites.tokyo.sh(&format!("nft 'table inet closed {{ {chain}; }}'")).unwrap();
    });
}

fn assert_kcp_survives_reload(name: &str, prepare: impl FnOnce(&TwoSites)) {
    let world = world::World::prepared(name, Profile::CONTINENT, prepare);
    let world::World { cluster: Cluster { london, tokyo, .. }, sites, .. } = world;
    let (server, is_over) = (at(SERVER_DIRECT, ECHO_PORT), AtomicBool::new(false));
    let mut flow = sites.client.run(|| TcpStream::connect_timeout(&server, DEADLINE)).unwrap();
    flow.set_read_timeout(Some(DEADLINE)).unwrap();
    echo(&mut flow).unwrap();
    let (mut draining, mut agents) = (vec![], vec![]);
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| send_exactly(&mut flow, &is_over));
        let over = SetOnDrop(&is_over);
        for (name, mut new) in [("london", london), ("tokyo", tokyo)] {
            assert_eq!(connections_lost_by_reload(&mut new), 0, "connections that a reload of {name} would end");
            let mut old = new.reload().unwrap();
            wait_until_seen_from(&sites.client, SERVER_DIRECT, world::exit_towards(SERVER_DIRECT));
            assert!(old.process().ended().unwrap().is_none(), "the old process must run while its connection is open");
            draining.push(old);
            agents.push(new);
        }
        drop(over);
        sending.join().unwrap();
    });
    drop(flow);
    for mut old in draining {
        assert!(
            old.process()
                .wait(DEADLINE)
                .unwrap()
                .expect("the old process exits when its last connection ends")
                .success()
        );
    }
    seen_from(&sites.client, at(SERVER_DIRECT, MIRROR_PORT)).unwrap();
    for agent in agents {
        assert!(agent.stop().unwrap().success());
    }
}

#[test]
fn the_agent_keeps_running_if_its_successor_cannot_start() {
    require!(PRODUCT);
    let World { cluster: Cluster { mut london, tokyo: _tokyo, .. }, sites, _servers } = World::serving("stays");
    let mut carried = flows(&sites);
    let mut fails = |setting| {
        let mut next = settings(&sites, "london", &[setting]);
        next.replaces = Some(london.process().pid());
        // `Agent::start` can succeed here, because the old agent responds to its health check.
        if let Ok(mut next) = Agent::start(&sites.london, next) {
            assert!(!next.process().wait(DEADLINE).unwrap().unwrap().success());
        }
    };
    for setting in [("FWMARK_MASK", "0x1"), ("DATA_DIR", "/dev/null")] {
        fails(setting);
        carried.iter_mut().for_each(|flow| echo(flow).unwrap());
        assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
    }
    assert!(london.stop().unwrap().success());
}

#[test]
fn the_next_start_adopts_the_kernel_state_that_on_stop_keep_left() {
    require!(PRODUCT);
    let World { cluster: Cluster { london, tokyo: _tokyo, .. }, sites, _servers } = World::serving("keep");
    assert!(london.stop().unwrap().success());
    let keeping = Agent::start(&sites.london, settings(&sites, "london", &[("ON_STOP", "keep")])).unwrap();
    wait_for_routes(&sites.london);
    let rules = policy(&sites.london);
    assert!(keeping.stop().unwrap().success());
    assert!(tables(&sites.london).contains("tproxy"), "kept");
    // The kernel notes in a rule that its device has gone.
    assert_eq!(policy(&sites.london).replace(" [detached]", ""), rules);
    // The remaining rules capture nothing once their liveness element has expired.
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::CLIENT);
    let agent = Agent::start(&sites.london, settings(&sites, "london", &[])).unwrap();
    wait_until_seen_from(&sites.client, SERVER, topology::TOKYO_LAN);
    wait_for_policy(&sites.london, &rules);
    assert!(agent.stop().unwrap().success());
    assert!(!sites.london.kernel_state().unwrap().contains("arctic"));
}

// accepts: 001-72, 001-78
#[test]
fn traffic_of_a_killed_agent_falls_back_and_a_restart_rebuilds_everything() {
    require!(PRODUCT);
    let World { cluster: Cluster { london, tokyo: _tokyo, .. }, sites, _servers } = World::serving("back");
    let rules = policy(&sites.london);
    let mut captured = flows(&sites);
    london.kill().unwrap();
    captured.iter_mut().for_each(assert_reset);
    wait_until_seen_from(&sites.client, SERVER, topology::CLIENT);
    let _mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, MIRROR_PORT)).unwrap();
    eventually("datagrams use plain routing", DEADLINE, || {
        ask_udp(&sites.client, at(SERVER, MIRROR_PORT), b"who asks", SHORT).is_ok_and(|ip| ip == topology::CLIENT)
    });
    let plain = [(SERVER, topology::LONDON_WAN), (SERVER_V6, "fd71::1".parse().unwrap())];
    for (server, source) in plain {
        wait("plain routing", DEADLINE, || {
            let seen = seen_from_within(&sites.london, at(server, MIRROR_PORT), SHORT)?;
            ensure!(seen == source, "{seen}");
            Ok(())
        });
    }
    sites.london.sh("nft delete rule inet arctic to_listener handle $(nft -a list chain inet arctic to_listener | sed -n 's/.*tproxy ip to.*handle //p')").unwrap();
    let agent = Agent::start(&sites.london, settings(&sites, "london", &[])).unwrap();
    wait_until_seen_from(&sites.client, SERVER, topology::TOKYO_LAN);
    flows(&sites);
    wait_for_policy(&sites.london, &rules);
    assert!(agent.stop().unwrap().success());
    assert!(!sites.london.kernel_state().unwrap().contains("arctic"));
}

#[test]
fn a_host_with_ipv6_disabled_still_captures_ipv4() {
    require!(PRODUCT);
    // IPv6 is disabled on all interfaces, only on new ones (as in some containers), or while the agent runs (as VPN
    // clients do).
    for (name, off, on, off_later) in [
        ("v4only", &["all", "default"][..], &[][..], &[][..]),
        ("v4links", &["all", "default"], &["lo"], &[]),
        ("v4later", &[], &[], &["all"]),
    ] {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        let switch = |devices: &[&str], value: &str| {
            for device in devices {
                sites.london.sysctl(&format!("net/ipv6/conf/{device}/disable_ipv6"), value).unwrap();
            }
        };
        switch(off, "1");
        switch(on, "0");
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
        let _mirror = TcpService::mirror(&sites.server, any).unwrap();
        serve_through_tokyo(&cluster.operator, &[SERVER_NET]).unwrap();
        wait_for_route(&sites.london, SERVER_NET).unwrap();
        switch(off_later, "1");
        cluster.operator.ok(&["routes", "add", "10.90.0.0/16", "--via", "tokyo", "--wait"]).unwrap();
        assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN, "{name}");
        assert_eq!(seen_from(&sites.london, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN, "{name}");
    }
}

#[test]
fn deleting_a_peer_closes_its_flows_at_both_ends() {
    require!(PRODUCT);
    // First the source peer deletes its target peer, and then the target peer deletes its source peer.
    for remover in ["london", "tokyo"] {
        let world = World::serving(&format!("revoke-{remover}"));
        let mut captured = flows(&world.sites);
        let (host, other) = match remover {
            "london" => (&world.sites.london, "tokyo"),
            _ => (&world.sites.tokyo, "london"),
        };
        let operator = Cli::new(host, &world.sites.lab.scratch().join("operator")).unwrap();
        let url = format!("http://127.0.0.1:{API_PORT}");
        let peers: Vec<serde_json::Value> = operator.json(&["peers", "list", "--url", &url]).unwrap();
        let id = peers.iter().find(|p| p["is_local"] == false).and_then(|p| p["id"].as_str()).expect(other).to_owned();
        operator.ok(&["peers", "delete", &id, "--yes", "--url", &url]).unwrap();
        captured.iter_mut().for_each(assert_reset);
        let left: Vec<serde_json::Value> = operator.json(&["peers", "list", "--url", &url]).unwrap();
        assert_eq!(left.len(), 1, "only the local peer remains, whichever peer issued the operator's credential");
    }
}

// accepts: 001-86
#[test]
fn an_operators_session_survives_a_route_that_covers_it() {
    require!(PRODUCT);
    let world = World::new("session");
    let shell = TcpService::echo(&world.sites.tokyo, SocketAddr::from((Ipv6Addr::UNSPECIFIED, 22))).unwrap();
    // Sessions go from london to tokyo, from the client to london, and from the client and london to the server.
    let london_shell = TcpService::echo(&world.sites.london, SocketAddr::from((Ipv6Addr::UNSPECIFIED, 22))).unwrap();
    let open = |host: &Host, to| host.run(|| TcpStream::connect_timeout(&to, DEADLINE)).unwrap();
    let mut sessions = [
        open(&world.sites.london, at(topology::TOKYO_WAN, 22)),
        open(&world.sites.client, at(topology::LONDON_LAN, 22)),
        open(&world.sites.client, at(SERVER, ECHO_PORT)),
        open(&world.sites.london, at(SERVER_V6, ECHO_PORT)),
    ];
    sessions.iter_mut().for_each(|s| echo(s).unwrap());
    serve_through_tokyo(&world.cluster.operator, &["0.0.0.0/0", "::/0"]).unwrap();
    for net in ["0.0.0.0/0", "::/0"] {
        wait_for_route(&world.sites.london, &format!("daddr {net}")).unwrap();
    }
    assert_eq!(seen_from(&world.sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
    sessions.iter_mut().for_each(|s| echo(s).unwrap());
    let livez = |host: &Host, to| http_get(host, at(to, API_PORT), "/livez").unwrap().0;
    assert_eq!(livez(&world.sites.london, topology::TOKYO_WAN), 200);
    assert_eq!(livez(&world.sites.tokyo, topology::LONDON_WAN), 200);
    drop((shell, london_shell));
}

#[test]
fn a_captured_flow_leaks_no_plaintext_when_its_agent_is_killed() {
    require!(PRODUCT);
    const PATTERN: &[u8] = b"secret words of a captured flow ";
    let World { cluster: Cluster { london, tokyo: _tokyo, .. }, sites, _servers } = World::serving("clear");
    // The client drops resets to imitate a distant client, which keeps sending after the gateway has reset the flow.
    sites.client.sh("nft add table inet deaf").unwrap();
    sites.client.sh("nft 'add chain inet deaf input { type filter hook input priority 0; }'").unwrap();
    let capture = Capture::start(&sites.london, "to-tokyo", sites.lab.scratch()).unwrap();
    let mut flows = flows(&sites);
    sites.client.sh("nft 'add rule inet deaf input tcp flags rst drop'").unwrap();
    london.kill().unwrap();
    // The flows that start on london itself do receive the reset.
    flows[2..].iter_mut().for_each(assert_reset);
    let writes_succeeded = flows.iter_mut().map(|flow| flow.write_all(PATTERN).is_ok()).collect::<Vec<_>>();
    assert_eq!(writes_succeeded, [true, true, false, false]);
    // There is no event to wait for, so give a leak some time to appear.
    std::thread::sleep(Duration::from_millis(500));
    assert!(!contains(&capture.stop().unwrap(), PATTERN));
}

// accepts: 000-56, 000-57, 000-59, 000-60, 000-63, 000-64
#[test]
fn an_agent_that_leaves_its_cluster_cleans_up_and_restarts_unbootstrapped() {
    require!(PRODUCT);
    let World { cluster: Cluster { london, tokyo, operator }, sites, _servers } = World::serving("leave");
    assert!(london.stop().unwrap().success());
    let keeping = || settings(&sites, "london", &[("ON_STOP", "keep")]);
    let mut london = Agent::start(&sites.london, keeping()).unwrap();
    wait_for_routes(&sites.london);
    let key = std::fs::read(london.settings().data_dir().join("peer.key")).unwrap();

    let unasked = operator.run(&["peers", "remove-self"]).unwrap();
    assert!(unasked.exit == 2 && unasked.stderr.contains("--yes"), "{unasked:?}");
    let said: serde_json::Value = operator.json(&["remove-self", "--yes"]).unwrap();
    let fields = ["action", "peer_id", "public_key", "cluster_id", "version", "deactivated_at", "signature"];
    assert!(said["action"] == "deactivated" && fields.iter().all(|field| !said[field].is_null()), "{said}");
    let status = london.process().wait(DEADLINE).unwrap().expect("the agent exits after leaving");
    assert!(status.success(), "{status}: the exit status must be 0 so that systemd does not restart the agent");
    assert!(!sites.london.kernel_state().unwrap().contains("arctic"), "the rules are removed even with ON_STOP=keep");
    assert_eq!(std::fs::read(london.settings().data_dir().join("peer.key")).unwrap(), key);
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::CLIENT);

    // Whoever was on london has no access left, but root on tokyo has.
    let (url, token) = (format!("http://{}:{API_PORT}", topology::TOKYO_WAN), tokyo.settings().recovery_token());
    assert_ne!(operator.run(&["peers", "list"]).unwrap().exit, 0);
    eventually("tokyo refuses london's credential", DEADLINE, || {
        operator.run(&["peers", "list", "--url", &url]).unwrap().exit == 5
    });
    let root = Cli::new(&sites.tokyo, &sites.lab.scratch().join("tokyo-root")).unwrap();
    root.ok(&["login", "--url", &url, "--recovery-token-file", token.to_str().unwrap()]).unwrap();
    let at_tokyo = |arguments: &[&str]| root.json::<serde_json::Value>(arguments).unwrap();
    wait("tokyo knows that london left", DEADLINE, || {
        let (peers, listed) = (at_tokyo(&["peers", "list"]), at_tokyo(&["services", "list"]));
        ensure!(peers.as_array().is_some_and(|all| all.len() == 1), "{peers}");
        ensure!(listed.as_array().is_some_and(|all| all.len() == 1 && all[0]["state"] == "inactive"), "{listed}");
        Ok(())
    });
    let listed = at_tokyo(&["services", "list"]);
    at_tokyo(&["services", "delete", listed[0]["id"].as_str().unwrap(), "--yes"]);
    assert_eq!(at_tokyo(&["services", "list"]), serde_json::json!([]));

    let london = Agent::start(&sites.london, keeping()).unwrap();
    let api = SocketAddr::from(([127, 0, 0, 1], API_PORT));
    let (_, identity) = http_get(&sites.london, api, "/v1/cluster/identity").unwrap();
    assert!(identity.contains(r#""peer_id":"""#) && identity.contains(r#""cluster_id":"""#), "{identity}");
    let license = sites.lab.scratch().join("license.json");
    let here = format!("http://{}:{API_PORT}", topology::LONDON_WAN);
    operator.ok(&["bootstrap", "--url", &here, "--license-file", license.to_str().unwrap()]).unwrap();
    let back = at_tokyo(&["peers", "add", &format!("{}:{API_PORT}", topology::LONDON_WAN)]);
    assert_eq!(back["id"], said["peer_id"]);
    wait("london is a member again", DEADLINE, || {
        let peers = at_tokyo(&["peers", "list", "--status", "healthy"]);
        ensure!(peers.as_array().is_some_and(|all| all.len() == 2), "{peers}");
        Ok(())
    });
    drop(london);
}
