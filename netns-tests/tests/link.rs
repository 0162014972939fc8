//! Tests the link between two peers: what it shows to the network, and how it finds another path.
//!
//! The tests of `arctic_cluster::link` check the delays in virtual time.

use std::net::{IpAddr, TcpListener, TcpStream};

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::bulk;
use netns_tests::cluster::up_and_join;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Capture, Host, Lab, contains};
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{API_PORT, at};
use netns_tests::vendor::default_license;
use netns_tests::world::{ATTEMPT, BULK_PORT, DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, wait};
use serde_json::Value;

use crate::kcp::assert_echoes;

const SERVER: &str = "10.71.99.1";
const SERVER_NET: &str = "10.71.99.0/24";

/// Hosts around one router, which stands for the Internet.
pub(crate) struct Internet {
    router: Host,
    networks: u8,
    lab: Lab,
}

pub(crate) struct Member {
    pub host: Host,
    agent: Option<Agent>,
    pub cli: Cli,
}

impl Internet {
    pub(crate) fn new(name: &str) -> Internet {
        let mut lab = Lab::new(name).unwrap();
        let router = lab.host("router").unwrap();
        router.forward().unwrap();
        Internet { router, networks: 0, lab }
    }

    /// Adds a host whose default route leads to `gateway`.
    pub(crate) fn attach(&mut self, name: &str, gateway: &Host) -> Host {
        self.networks += 1;
        let (host, net) = (self.lab.host(name).unwrap(), self.networks);
        self.lab.veth(&host, gateway, &[&format!("10.71.{net}.2/24")], &[&format!("10.71.{net}.1/24")]).unwrap();
        host.route("default", &format!("10.71.{net}.1")).unwrap();
        host
    }

    pub(crate) fn public(&mut self, name: &str) -> Host {
        self.attach(name, &self.router.clone())
    }

    /// Adds a router that masquerades. The Internet has no route to the hosts behind it.
    pub(crate) fn nat(&mut self, name: &str) -> Host {
        self.nat_with(name, "masquerade")
    }

    fn nat_with(&mut self, name: &str, statement: &str) -> Host {
        let nat = self.public(name);
        nat.forward().unwrap();
        let chain = format!("type nat hook postrouting priority srcnat; oifname to-router {statement};");
        nat.sh(&format!("nft 'table ip nat {{ chain out {{ {chain} }}; }}'")).unwrap();
        nat
    }

    fn start(&self, host: &Host) -> Agent {
        Agent::start(host, AgentSettings::new(self.lab.scratch(), host.name())).unwrap()
    }

    /// Makes the hosts a cluster, which the first one founds.
    pub(crate) fn cluster<const N: usize>(&self, hosts: [Host; N]) -> [Member; N] {
        let license = default_license(self.lab.scratch());
        let members = hosts.map(|host| Member {
            agent: Some(self.start(&host)),
            cli: Cli::new(&host, &self.lab.scratch().join(format!("{}-home", host.name()))).unwrap(),
            host,
        });
        let named: Vec<_> = members.iter().map(|member| (&member.cli, member.host.name())).collect();
        up_and_join(named[0], &named[1..], &license).unwrap();
        members
    }
}

fn server() -> IpAddr {
    SERVER.parse().unwrap()
}

/// Starts a server on `target`, routes it from `source`, and waits until TCP and UDP reach it.
fn serve(source: &Member, target: &Member) -> (TcpService, DatagramService) {
    target.host.ip(&format!("addr add {SERVER}/24 dev lo")).unwrap();
    let servers = (
        TcpService::mirror(&target.host, at(server(), MIRROR_PORT)).unwrap(),
        DatagramService::udp_mirror(&target.host, at(server(), DNS)).unwrap(),
    );
    wait_for_path(source, target.host.name(), |_| true);
    source.cli.ok(&["routes", "add", SERVER_NET, "--via", target.host.name(), "--wait"]).unwrap();
    wait_until_carried(source);
    servers
}

fn wait_until_carried(source: &Member) {
    wait("TCP and UDP are carried", DEADLINE, || {
        seen_from_within(&source.host, at(server(), MIRROR_PORT), ATTEMPT)?;
        ask_udp(&source.host, at(server(), DNS), b"who asks", SHORT).map(drop)
    });
}

/// Waits until `from` reaches the peer over a path that `is_wanted` accepts, and returns that path.
pub(crate) fn wait_for_path(from: &Member, peer: &str, is_wanted: impl Fn(&str) -> bool) -> String {
    let mut path = String::new();
    wait("the peer is reached", DEADLINE, || {
        let peer: Value = from.cli.json(&["peers", "get", peer])?;
        path = peer["reached_by"].as_str().unwrap_or_default().to_owned();
        ensure!(peer["status"] == "healthy" && !path.is_empty() && is_wanted(&path), "{peer}");
        Ok(())
    });
    path
}

#[test]
fn a_capture_between_the_agents_holds_no_secret_name_or_route() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-capture");
    let (hub, nats) = (internet.public("frankfurt"), [internet.nat("nat1"), internet.nat("nat2")]);
    let hosts = [hub, internet.attach("reykjavik", &nats[0]), internet.attach("singapore", &nats[1])];
    let capture = Capture::start(&hosts[0], "to-router", internet.lab.scratch()).unwrap();
    let [hub, source, target] = internet.cluster(hosts);
    let _servers = serve(&source, &target);
    for (member, line) in [
        (&source, "license status --peer frankfurt"),
        (&source, "peers invite --peer frankfurt"),
        (&source, "services list --peer singapore"),
        (&source, "events --peer singapore"),
        (&source, "ping singapore -c 1"),
        (&hub, "services update reykjavik-to-singapore --bandwidth-limit 50"),
        (&hub, "credentials create --scopes peers.read --peer reykjavik"),
        (&hub, "perf singapore --seconds 1 --max-mbps 1"),
        (&hub, "cluster sync"),
        (&target, "credentials rotate --yes"),
    ] {
        member.cli.ok(&line.split(' ').collect::<Vec<_>>()).unwrap();
    }
    let packets = capture.stop().unwrap();
    assert!(contains(&packets, b"arctic-link/1"), "the capture must hold the channels");
    let words =
        ["frankfurt", "reykjavik", "singapore", SERVER_NET, "client_secret", "max_nodes", "/v1/gossip", "Bearer "];
    for word in words {
        assert!(!contains(&packets, word.as_bytes()), "{word} is in the capture");
    }
}

#[test]
fn a_target_behind_a_router_that_answers_at_8080_is_reached_again_after_each_restart() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-restart");
    let (public, nat) = (internet.public("source"), internet.nat("nat"));
    let _silent = nat.run(|| TcpListener::bind(("0.0.0.0", API_PORT))).unwrap();
    let closed = internet.attach("target", &nat);
    let mut members = internet.cluster([public, closed]);
    let _servers = serve(&members[0], &members[1]);
    for restarted in 0..members.len() {
        let member = &mut members[restarted];
        member.agent.take().unwrap().kill().unwrap();
        member.agent = Some(internet.start(&member.host));
        wait_for_path(&members[0], "target", |path| path == "reverse");
        wait_until_carried(&members[0]);
        members[0].cli.ok(&["services", "list", "--peer", "target"]).unwrap();
    }
}

#[test]
fn calls_flows_and_datagrams_move_to_another_relay() {
    replaces_relay("link-relays", |internet, relay, _| {
        internet.router.ip(&format!("link set to-{} down", relay.host.name())).unwrap();
    });
}

#[test]
fn a_deleted_peer_relays_nothing_more() {
    replaces_relay("link-deleted", |_, relay, other| {
        other.cli.ok(&["peers", "delete", relay.host.name(), "--yes"]).unwrap();
        wait("no connection leads to the deleted peer", DEADLINE, || {
            let open = relay.host.sh("ss -Htn state established")?;
            ensure!(!open.contains("10.71."), "{open}");
            Ok(())
        });
    });
}

#[test]
fn the_old_process_of_a_relay_does_not_wait_for_idle_connections() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-reload");
    let nats = [internet.nat("nat1"), internet.nat("nat2")];
    let hosts = [internet.public("hub"), internet.attach("source", &nats[0]), internet.attach("target", &nats[1])];
    let [mut hub, source, target] = internet.cluster(hosts);
    let _servers = serve(&source, &target);
    source.cli.ok(&["services", "update", "source-to-target", "--transport", "tcp", "--wait"]).unwrap();
    wait_until_carried(&source);
    let planes: Vec<Value> = source.cli.json(&["ping", "target", "--count", "1"]).unwrap();
    assert!(matches!(planes[0]["endpoint"].as_str(), Some("session" | "relay")), "{planes:?}");
    let mut old = hub.agent.as_mut().unwrap().reload().unwrap();
    // A session that was slow to start has tried TCP too, and closes that connection after an idle minute.
    assert!(old.process().wait(2 * DEADLINE).unwrap().is_some(), "the old process is still running");
    wait_until_carried(&source);
}

/// Checks that traffic moves to the other relay after `remove` has taken away the one in use.
fn replaces_relay(name: &str, remove: fn(&Internet, &Member, &Member)) {
    require!(PRODUCT);
    let mut internet = Internet::new(name);
    let nats = [internet.nat("nat1"), internet.nat("nat2")];
    let (source, target) = (internet.attach("source", &nats[0]), internet.attach("target", &nats[1]));
    let hosts = [internet.public("one"), internet.public("two"), source, target];
    let [one, two, source, target] = internet.cluster(hosts);
    for closed in ["source", "target"] {
        wait_for_path(&two, closed, |path| path == "reverse");
    }
    let _servers = serve(&source, &target);
    let path = wait_for_path(&source, "target", |path| path.starts_with("relay "));
    let (relay, other) = if path == "relay one" { (&one, &two) } else { (&two, &one) };
    remove(&internet, relay, other);
    wait_until_carried(&source);
    wait_for_path(&source, "target", |now| now.strip_prefix("relay ") == Some(other.host.name()));
}

#[test]
fn two_hosts_behind_one_nat_need_no_relay() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-lan");
    let nat = internet.nat("nat");
    let hosts = [internet.public("hub"), internet.attach("source", &nat), internet.attach("target", &nat)];
    let [_hub, source, target] = internet.cluster(hosts);
    wait_for_path(&source, "target", |path| path == "endpoint");
    let _servers = serve(&source, &target);
    internet.router.ip("link set to-nat down").unwrap();
    wait_until_carried(&source);
    source.cli.ok(&["services", "list", "--peer", "target"]).unwrap();
}

/// Waits until `ping` shows that kcp and the IP tunnel reach the peer `target` at an address that contains `at`.
fn wait_for_udp_path(source: &Member, at: &str) {
    wait(&format!("datagrams go to {at}"), DEADLINE, || {
        let output = source.cli.run(&["ping", "target", "--count", "1", "-j"])?;
        let planes: Vec<Value> = serde_json::from_str(&output.stdout)?;
        let is_there = |name: &str| {
            let plane = planes.iter().find(|plane| plane["plane"] == name);
            plane.is_some_and(|plane| plane["status"] == "ok" && plane["endpoint"].to_string().contains(at))
        };
        ensure!(is_there("kcp") && is_there("tunnel"), "{planes:?}");
        Ok(())
    });
}

/// Makes the service to `target` use a transport, and opens a flow over kcp to an echo server.
fn open_kcp_flow(source: &Member, target: &Member, transport: &str) -> (TcpService, TcpStream) {
    source.cli.ok(&["services", "update", "source-to-target", "--transport", transport, "--wait"]).unwrap();
    wait("new flows take kcp", DEADLINE, || {
        let service: Value = source.cli.json(&["services", "get", "source-to-target"])?;
        ensure!(service["effective_transport"] == "kcp", "{service}");
        Ok(())
    });
    let echo = TcpService::echo(&target.host, at(server(), ECHO_PORT)).unwrap();
    let mut flow = source.host.run(|| TcpStream::connect(at(server(), ECHO_PORT))).unwrap();
    flow.set_read_timeout(Some(DEADLINE)).unwrap();
    assert_echoes(&mut flow);
    (echo, flow)
}

fn drop_at_input(host: &Host, rule: &str) {
    let chain = format!("type filter hook input priority 0; iifname != lo {rule} drop;");
    host.sh(&format!("nft flush table inet wall; nft 'table inet wall {{ chain input {{ {chain} }}; }}'")).unwrap();
}

#[test]
fn two_hosts_behind_different_nats_exchange_datagrams_directly_and_outlast_their_relay() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-punch");
    let nats = [internet.nat("nat1"), internet.nat("nat2")];
    let hosts = [internet.public("hub"), internet.attach("source", &nats[0]), internet.attach("target", &nats[1])];
    let [_hub, source, target] = internet.cluster(hosts);
    let _servers = serve(&source, &target);
    wait_for_udp_path(&source, "10.71.2.2:");
    let (_echo, mut flow) = open_kcp_flow(&source, &target, "auto");
    let _bulk = bulk::server(&target.host, at(server(), BULK_PORT)).unwrap();

    internet.router.ip("link set to-hub down").unwrap();
    assert_echoes(&mut flow);
    wait_for_path(&source, "target", |path| path == "session");
    source.cli.ok(&["services", "list", "--peer", "target"]).unwrap();
    assert_echoes(&mut flow);
    wait_until_carried(&source);
    bulk::fetch_exactly(&source.host, at(server(), BULK_PORT), 1, 2_000_000).unwrap();
}

#[test]
fn peers_without_a_service_call_each_other_in_a_session_while_tcp_is_blocked() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-no-tcp");
    let hosts = [internet.public("source"), internet.public("target")];
    let [source, target] = internet.cluster(hosts);
    drop_at_input(&target.host, "meta l4proto tcp");
    for (from, to) in [(&source, "target"), (&target, "source")] {
        wait_for_path(from, to, |path| path == "session");
        from.cli.ok(&["services", "list", "--peer", to]).unwrap();
    }
    let events = source.cli.ok(&["events", "--type", "path.changed"]).unwrap();
    assert!(events.contains("UDP to 10.71.2.2:51840"), "{events}");
    let checks = source.cli.run(&["doctor"]).unwrap().stdout;
    assert!(checks.contains("target responds in its session"), "{checks}");
    target.host.sh("nft delete table inet wall").unwrap();
    wait_for_path(&source, "target", |path| path == "endpoint");
}

#[test]
fn a_relay_forwards_datagrams_as_datagrams_and_over_tcp_while_udp_is_blocked() {
    require!(PRODUCT);
    let mut internet = Internet::new("link-udp-relay");
    let nats = ["nat1", "nat2"].map(|name| internet.nat_with(name, "masquerade fully-random"));
    let hosts = [internet.public("hub"), internet.attach("source", &nats[0]), internet.attach("target", &nats[1])];
    let [hub, source, target] = internet.cluster(hosts);
    let _servers = serve(&source, &target);
    wait_for_udp_path(&source, "10.71.3.2:");
    let (_echo, mut flow) = open_kcp_flow(&source, &target, "kcp");

    wait_for_path(&source, "target", |path| path == "relay hub");
    let peer: Value = source.cli.json(&["peers", "get", "target"]).unwrap();
    assert!(peer["services_at"].to_string().contains("kcp 10.71.3.2:51840"), "{peer}");

    drop_at_input(&hub.host, "meta l4proto udp");
    assert_echoes(&mut flow);
    wait_until_carried(&source);
    let pinged = source.cli.run(&["ping", "target", "--count", "1"]).unwrap().stdout;
    assert!(pinged.contains("over TCP") && !pinged.contains("127.0.0.1"), "{pinged}");

    // The guide asks only for the IP tunnel's port.
    drop_at_input(&hub.host, "udp dport != 51840");
    wait_for_udp_path(&source, "10.71.3.2:51840");
    assert_echoes(&mut flow);
    let _bulk = bulk::server(&target.host, at(server(), BULK_PORT)).unwrap();
    drop_at_input(&hub.host, "tcp dport 8080");
    bulk::fetch_exactly(&source.host, at(server(), BULK_PORT), 1, 2_000_000).unwrap();
}

#[test]
fn a_relay_and_both_ends_count_the_datagrams_that_it_forwards() {
    require!(PRODUCT);
    const BYTES: u64 = 4_000_000;
    let mut internet = Internet::new("link-relay-bytes");
    let nats = ["nat1", "nat2"].map(|name| internet.nat_with(name, "masquerade fully-random"));
    let hosts = [internet.public("hub"), internet.attach("source", &nats[0]), internet.attach("target", &nats[1])];
    let [hub, source, target] = internet.cluster(hosts);
    let _servers = serve(&source, &target);
    wait_for_udp_path(&source, "10.71.3.2:");
    let _flow = open_kcp_flow(&source, &target, "kcp");
    let _bulk = bulk::server(&target.host, at(server(), BULK_PORT)).unwrap();
    bulk::push_exactly(&source.host, at(server(), BULK_PORT), 1, BYTES).unwrap();
    for (member, peer, field) in [
        (&source, "target", "bytes_sent"),
        (&hub, "source", "bytes_received"),
        (&hub, "target", "bytes_sent"),
        (&target, "source", "bytes_received"),
    ] {
        wait(&format!("{} counts the transfer once", member.host), DEADLINE, || {
            let peer: Value = member.cli.json(&["peers", "get", peer])?;
            ensure!(peer[field].as_u64().is_some_and(|bytes| (BYTES..2 * BYTES).contains(&bytes)), "{field}: {peer}");
            Ok(())
        });
    }
}

mod slow {
    // The cost of idling is measured over real time.
    #![allow(clippy::disallowed_methods)]

    use super::*;
    use std::time::{Duration, Instant};

    /// This covers one renewal of a session's keys.
    const WATCHED_FOR: Duration = Duration::from_secs(120);
    const SETTLING: Duration = Duration::from_secs(15);
    const SEARCHES_SLOW_DOWN: Duration = Duration::from_secs(300);
    const POLL_INTERVAL: Duration = Duration::from_secs(3);
    const DAILY_BYTES_MAX: f64 = 10e6;

    #[test]
    fn an_idle_branch_with_four_peers_spends_less_than_10_mb_a_day_on_each() {
        require!(PRODUCT);
        let mut internet = Internet::new("link-branch");
        let nats = [internet.nat("nat1"), internet.nat("nat2"), internet.nat_with("nat3", "masquerade fully-random")];
        let hosts = [
            internet.public("hub"),
            internet.public("cloud"),
            internet.attach("punched", &nats[1]),
            internet.attach("relayed", &nats[2]),
            internet.attach("branch", &nats[0]),
        ];
        let [peers @ .., branch] = internet.cluster(hosts);
        branch.cli.ok(&["uplinks", "add", "to-nat1"]).unwrap();
        for (n, peer) in peers.iter().enumerate() {
            for (from, to, net) in [(&branch, peer, 100 + n), (peer, &branch, 99)] {
                wait_for_path(from, to.host.name(), |_| true);
                from.cli
                    .ok(&["routes", "add", &format!("10.71.{net}.0/24"), "--via", to.host.name(), "--wait"])
                    .unwrap();
            }
        }
        let on_interface = || {
            let links: Value = serde_json::from_str(&branch.host.sh("ip -s -j link show to-nat1").unwrap()).unwrap();
            ["rx", "tx"].map(|way| links[0]["stats64"][way]["bytes"].as_f64().unwrap()).iter().sum::<f64>()
        };
        std::thread::sleep(SEARCHES_SLOW_DOWN);
        let (began, before) = (Instant::now(), on_interface());
        std::thread::sleep(WATCHED_FOR);
        let daily = (on_interface() - before) * 86_400.0 / began.elapsed().as_secs_f64() / peers.len() as f64;
        println!("{:.1} MB a day for each peer", daily / 1e6);
        assert!(daily > 0.0 && daily <= DAILY_BYTES_MAX, "{daily} bytes a day for each peer");
        for peer in &peers {
            peer.cli.ok(&["services", "list", "--peer", "branch"]).unwrap();
        }
    }

    #[test]
    fn an_idle_target_behind_nat_stays_reachable_for_less_than_10_mb_a_day_while_it_is_monitored() {
        require!(PRODUCT);
        let mut internet = Internet::new("link-idle");
        let (public, nat) = (internet.public("source"), internet.nat("nat"));
        let closed = internet.attach("target", &nat);
        let [source, target] = internet.cluster([public, closed]);
        let _servers = serve(&source, &target);
        wait_for_path(&source, "target", |path| path == "reverse");
        let monitor = |lasts| {
            let began = Instant::now();
            while began.elapsed() < lasts {
                let peers: Value = source.cli.json(&["peers", "list", "--remote"]).unwrap();
                assert_eq!(peers[0]["reached_by"], "reverse");
                assert_eq!(netns_tests::world::metric(&source.host, "arctic_peer_up", &[]), 1);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        monitor(SETTLING);
        let began = Instant::now();
        let counting = "nft 'table ip tally { chain forwarded { type filter hook forward priority 0; counter; }; }'";
        internet.router.sh(counting).unwrap();
        monitor(WATCHED_FOR);
        let counted = internet.router.sh("nft list table ip tally").unwrap();
        let bytes: f64 =
            counted.split_whitespace().skip_while(|word| *word != "bytes").nth(1).unwrap().parse().unwrap();
        let daily = bytes * 86_400.0 / began.elapsed().as_secs_f64();
        println!("{:.1} MB a day", daily / 1e6);
        assert!(daily > 0.0 && daily <= DAILY_BYTES_MAX, "{daily} bytes a day");
        source.cli.ok(&["services", "list", "--peer", "target"]).unwrap();
    }
}
