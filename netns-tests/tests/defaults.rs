//! Tests what happens without any flag: nothing leaks, nothing is lost, and nobody gets in.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{CLIENT, Profile, SERVER, SERVER_DIRECT, SERVER_NET, TOKYO_LAN, TwoSites, at};
use netns_tests::world::{DEADLINE, DIRECT_NET, DNS, MIRROR_PORT, PRODUCT, SHORT, wait};
use serde_json::Value;
use socket2::{Domain, Socket, Type};

/// Makes tokyo's end of the line a provider that cannot deliver the server's network. It counts the datagrams that it gets.
const PROVIDER: &str = "table inet provider { counter clear {}; chain in { type filter hook prerouting priority -400; \
    iifname to-london udp dport 53 counter name clear; iifname to-london ip daddr 10.71.2.0/24 drop; }; }";

/// Two hosts that were set up with `up`, and a server behind tokyo.
struct Pair {
    london: Option<Agent>,
    tokyo: Option<Agent>,
    at_london: Cli,
    at_tokyo: Cli,
    _servers: (TcpService, DatagramService),
    sites: TwoSites,
}

impl Pair {
    fn new(name: &str, prepare: impl FnOnce(&TwoSites)) -> Self {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        prepare(&sites);
        let mirror = TcpService::mirror(&sites.server, at([0; 4].into(), MIRROR_PORT)).unwrap();
        let datagrams = DatagramService::udp_mirror(&sites.server, at(SERVER, DNS)).unwrap();

        let ([london, tokyo], [at_london, at_tokyo]) = cluster::form(&sites.lab, [&sites.london, &sites.tokyo]);
        Self { london: Some(london), tokyo: Some(tokyo), at_london, at_tokyo, _servers: (mirror, datagrams), sites }
    }

    /// Like [`Self::new`], with a route for the server's network.
    fn routed(name: &str, prepare: impl FnOnce(&TwoSites)) -> Self {
        let pair = Self::new(name, prepare);
        pair.route(SERVER_NET);
        pair.wait_until_carried();
        pair
    }

    fn route(&self, network: &str) -> String {
        let output = self.at_london.run(&["routes", "add", network, "--via", "tokyo", "--wait"]).unwrap();
        assert!(output.exit == 0, "{}", output.stderr);
        output.stderr
    }

    fn wait_until_carried(&self) {
        wait("the route carries", DEADLINE, || {
            ensure!(seen_from_within(&self.sites.client, at(SERVER, MIRROR_PORT), SHORT)? == TOKYO_LAN);
            ensure!(self.query()? == TOKYO_LAN);
            Ok(())
        });
    }

    fn query(&self) -> Result<IpAddr> {
        ask_udp(&self.sites.client, at(SERVER, DNS), b"query", SHORT)
    }

    fn wait_for_fallback(&self, words: &str) {
        wait("the fallback is known", DEADLINE, || {
            let explained: Value =
                self.at_london.json(&["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2"])?;
            ensure!(explained["fallback"].as_str().is_some_and(|text| text.contains(words)), "{explained}");
            Ok(())
        });
    }

    fn wait_for_status(&self, state: &str, words: &str) {
        wait("status follows the target", DEADLINE, || {
            let status = self.at_london.run(&["status"])?.stdout;
            let status = Vec::from_iter(status.split_whitespace()).join(" ");
            ensure!(status.contains(state) && status.contains(words), "{status}");
            Ok(())
        });
    }

    fn stop_london(&mut self) -> AgentSettings {
        let london = self.london.take().unwrap();
        let settings = london.settings().clone();
        assert!(london.stop().unwrap().success());
        settings
    }
}

fn rules(host: &Host, text: &str) {
    host.sh(&format!("nft '{text}'")).unwrap();
}

fn counted(host: &Host, counter: &str) -> u64 {
    let listed = host.sh(&format!("nft list counter inet {counter}")).unwrap();
    listed.split_whitespace().skip_while(|word| *word != "packets").nth(1).unwrap().parse().unwrap()
}

// accepts: 125-2
#[test]
fn a_private_network_that_plain_routing_cannot_reach_is_held_in_a_pause_a_stop_and_a_boot() {
    require!(PRODUCT);
    let mut pair = Pair::new("held", |sites| rules(&sites.tokyo, PROVIDER));
    let said = pair.route(SERVER_NET);
    assert!(said.contains("it is held"), "{said}");
    pair.wait_until_carried();
    let status = pair.at_london.ok(&["status"]).unwrap();
    assert!(status.contains("held (private): 10.71.2.0/24"), "{status}");

    let assert_held = |pair: &Pair, when: &str| {
        assert!(pair.query().is_err(), "{when}");
        let _ = pair.sites.london.run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"own", at(SERVER, DNS)));
        assert_eq!(counted(&pair.sites.tokyo, "provider clear"), 0, "{when}");
    };
    pair.at_london.ok(&["down"]).unwrap();
    assert_held(&pair, "in a pause");
    pair.at_london.ok(&["up", "--no-invite"]).unwrap();
    pair.wait_until_carried();

    let settings = pair.stop_london();
    assert_held(&pair, "in a stop");
    rules(&pair.sites.london, "flush ruleset");
    assert_held(&pair, "after a reload of the firewall");

    let arctic = netns_tests::agent::arctic_binary().unwrap();
    let by_hand = |verb| format!("DATA_DIR={} {} agent {verb}", settings.data_dir().display(), arctic.display());
    pair.sites.london.sh(&by_hand("clear")).unwrap();
    pair.sites.london.sh(&by_hand("guard")).unwrap();
    assert_held(&pair, "at boot");

    pair.london = Some(Agent::start(&pair.sites.london, settings).unwrap());
    pair.wait_until_carried();
    pair.at_london.ok(&["services", "update", "london-to-tokyo", "--fail-open", "--wait"]).unwrap();
    pair.stop_london();
    assert!(pair.query().is_err() && counted(&pair.sites.tokyo, "provider clear") > 0, "--fail-open lets it go");
}

// accepts: 125-2
#[test]
fn traffic_falls_back_to_a_default_route_that_reaches_the_target() {
    require!(PRODUCT);
    let mut pair = Pair::routed("proven", |_| ());
    pair.wait_for_fallback("reaches the target peer at 10.71.2.1");

    pair.stop_london();
    assert_eq!(seen_from(&pair.sites.client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT);
}

// accepts: 125-2
#[test]
fn a_hold_leaves_alone_what_plain_routing_delivers_and_what_the_route_does_not_match() {
    require!(PRODUCT);
    let no_proof = "table inet closed { chain in { type filter hook input priority 0; iifname to-london ip daddr 10.71.2.1 drop; }; }";
    let mut pair = Pair::new("held-others", |sites| rules(&sites.tokyo, no_proof));
    let _echo = TcpService::echo(&pair.sites.server, at(SERVER, 7)).unwrap();
    let _at_client = TcpService::mirror(&pair.sites.client, at(CLIENT, MIRROR_PORT)).unwrap();
    let mut earlier = pair.sites.client.run(|| TcpStream::connect(at(SERVER, 7))).unwrap();
    earlier.set_read_timeout(Some(DEADLINE)).unwrap();
    // Conntrack starts with the first rule that needs it.
    rules(
        &pair.sites.london,
        "table inet track { chain f { type filter hook forward priority 0; ct state new counter; }; }",
    );
    let mut check_earlier = || earlier.write_all(b"x").and_then(|()| earlier.read_exact(&mut [0])).unwrap();
    check_earlier();

    pair.at_london.ok(&["routes", "add", SERVER_NET, "--via", "tokyo", "--ports", "tcp", "--wait"]).unwrap();
    pair.wait_for_fallback("it is held");
    for is_running in [true, false] {
        check_earlier();
        assert_eq!(pair.query().unwrap(), CLIENT, "UDP is not routed");
        assert_eq!(seen_from(&pair.sites.server, at(CLIENT, MIRROR_PORT)).unwrap(), SERVER, "replies pass");
        assert_eq!(
            seen_from_within(&pair.sites.client, at(SERVER, MIRROR_PORT), SHORT).ok(),
            is_running.then_some(TOKYO_LAN)
        );
        if is_running {
            pair.stop_london();
        }
    }
}

// accepts: 125-2
#[test]
fn a_direct_route_for_one_port_leaves_the_other_ports_held() {
    require!(PRODUCT);
    let no_proof = "table inet closed { chain in { type filter hook input priority 0; iifname to-london ip daddr 10.71.2.1 drop; }; }";
    let mut pair = Pair::routed("held-direct", |sites| rules(&sites.tokyo, no_proof));
    let direct =
        ["routes", "add", SERVER_NET, "--service", "london-to-tokyo", "--direct", "--ports", "udp/53", "--wait"];
    pair.at_london.ok(&direct).unwrap();
    assert_eq!(pair.query().unwrap(), CLIENT);

    pair.stop_london();
    assert_eq!(pair.query().unwrap(), CLIENT);
    assert!(seen_from_within(&pair.sites.client, at(SERVER, MIRROR_PORT), SHORT).is_err());
}

// accepts: 125-2
#[test]
fn a_target_does_not_send_the_rest_of_a_private_route_to_its_provider() {
    require!(PRODUCT);
    let tap = "table inet tap { counter clear {}; chain out { type filter hook postrouting priority 200; \
        oifname to-london ip daddr 10.71.6.0/23 counter name clear; }; }";
    let pair = Pair::routed("unrouted", |sites| {
        sites.tokyo.ip("address add 10.71.4.1/24 dev to-server").unwrap();
        rules(&sites.tokyo, tap);
    });
    pair.route("10.71.4.0/22");

    let nowhere = [10, 71, 6, 9].into();
    assert!(ask_udp(&pair.sites.client, at(nowhere, DNS), b"query", SHORT).is_err());
    assert!(seen_from(&pair.sites.client, at(nowhere, MIRROR_PORT)).is_err());
    assert_eq!(counted(&pair.sites.tokyo, "tap clear"), 0);
}

// accepts: 125-3
#[test]
fn untracked_tcp_is_carried() {
    require!(PRODUCT);
    let untracked = "table inet raw { chain in { type filter hook prerouting priority raw; tcp dport 7000 notrack; \
        tcp sport 7000 notrack; }; chain out { type filter hook output priority raw; tcp dport 7000 notrack; }; }";
    let pair = Pair::routed("untracked", |sites| {
        rules(&sites.tokyo, PROVIDER);
        rules(&sites.london, untracked);
    });

    assert_eq!(seen_from(&pair.sites.london, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
}

// accepts: 125-3
#[test]
fn named_quotas_and_limits_of_bytes_at_the_target_are_found() {
    require!(PRODUCT);
    let pair = Pair::routed("objects", |_| ());
    let objects = "quota monthly { over 1 mbytes }; limit slow { rate over 1 mbytes/second }";
    for (port, kind, rule) in [
        (7, "quota", "quota name ip daddr map { 10.71.2.2 : monthly } drop"),
        (8, "limit of bytes", "limit name slow drop"),
    ] {
        let _mirror = TcpService::mirror(&pair.sites.server, at(SERVER, port)).unwrap();
        let chain = format!("chain f {{ type filter hook forward priority 0; {rule}; }}");
        rules(&pair.sites.tokyo, &format!("table inet limits {{ {objects}; {chain}; }}"));
        wait("the rule is named", DEADLINE, || {
            seen_from(&pair.sites.client, at(SERVER, port))?;
            let status = pair.at_tokyo.run(&["status"])?.stdout;
            let status = Vec::from_iter(status.split_whitespace()).join(" ");
            ensure!(status.contains(&format!("{kind} in rule 1 of chain f")), "{status}");
            Ok(())
        });
        rules(&pair.sites.tokyo, "delete table inet limits");
    }
}

// accepts: 125-3
#[test]
fn a_limit_of_open_connections_at_the_target_holds_and_is_named() {
    require!(PRODUCT);
    let pair = Pair::routed("connlimit", |_| ());
    let _echo = TcpService::echo(&pair.sites.server, at(SERVER, 7)).unwrap();
    let limit = "table inet limits { chain f { type filter hook forward priority 0; \
        tcp dport 7 ct state new ct count over 2 reject with tcp reset; }; }";
    rules(&pair.sites.tokyo, limit);

    let connect = || pair.sites.client.run(|| TcpStream::connect_timeout(&at(SERVER, 7), DEADLINE));
    let connections = [(); 3].map(|()| connect());
    assert_eq!(connections.each_ref().map(Result::is_ok), [true, true, false]);
    let status = pair.at_tokyo.run(&["status"]).unwrap().stdout;
    assert!(
        status.split_whitespace().collect::<Vec<_>>().join(" ").contains("connlimit in rule 1 of chain f"),
        "{status}"
    );

    seen_from(&pair.sites.client, at(SERVER, MIRROR_PORT)).unwrap();
    let flows: Vec<Value> = pair.at_london.json(&["flows"]).unwrap();
    let mut other_port = flows.iter().filter(|flow| flow["destination"] == "10.71.2.2:7000");
    assert!(other_port.all(|flow| flow["carrier"] != "tunnel"), "other ports keep the proxy: {flows:?}");
}

// accepts: 125-3
#[test]
fn a_server_behind_synproxy_is_reached() {
    require!(PRODUCT);
    let shield = format!(
        "table inet shield {{ chain raw {{ type filter hook prerouting priority raw; tcp dport {MIRROR_PORT} tcp flags syn notrack; }}; \
         chain f {{ type filter hook forward priority 0; tcp dport {MIRROR_PORT} ct state invalid,untracked \
         synproxy mss 1460 wscale 7 timestamp sack-perm; ct state invalid drop; }}; }}"
    );
    let pair = Pair::routed("synproxy", |_| ());
    pair.sites.tokyo.sysctl("net/netfilter/nf_conntrack_tcp_loose", "0").unwrap();
    rules(&pair.sites.tokyo, &shield);

    assert_eq!(seen_from(&pair.sites.client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
}

// accepts: 125-3
#[test]
fn a_proxied_connection_keeps_its_dscp() {
    require!(PRODUCT);
    let tap = "table inet tap { counter marked {}; chain in { type filter hook input priority 0; \
        tcp flags syn ip dscp ef counter name marked; }; }";
    let pair = Pair::routed("dscp", |sites| rules(&sites.server, tap));

    for host in [&pair.sites.client, &pair.sites.london] {
        host.run(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.set_tos_v4(46 << 2).unwrap();
            socket.connect_timeout(&at(SERVER, MIRROR_PORT).into(), DEADLINE).unwrap();
        });
    }
    assert_eq!(counted(&pair.sites.server, "tap marked"), 2);
}

// accepts: 125-4
#[test]
fn a_host_with_offers_delivers_only_those_until_a_policy_widens_that() {
    require!(PRODUCT);
    let pair = Pair::new("offers-only", |_| ());
    pair.at_tokyo.ok(&["sites", "advertise", SERVER_NET, "--wait"]).unwrap();
    pair.route(SERVER_NET);
    pair.wait_until_carried();

    let said = pair.route(DIRECT_NET);
    let rules = "'allow to 10.71.2.0/24' 'allow from london to 10.71.3.0/24'";
    assert!(said.contains(&format!(r"`printf '%s\n' {rules} | arctic policy set -`")), "{said}");
    assert!(seen_from(&pair.sites.client, at(SERVER_DIRECT, MIRROR_PORT)).is_err());
    pair.wait_for_status("degraded", "has not agreed");

    let token = pair.tokyo.as_ref().unwrap().settings().recovery_token();
    let allow = ["policy", "allow", "--to", DIRECT_NET, "--recovery-token-file", token.to_str().unwrap()];
    let said = pair.at_tokyo.run(&allow).unwrap().stderr;
    assert!(said.contains("to keep them, run `arctic policy allow --to 10.71.2.0/24`"), "{said}");
    assert_eq!(seen_from(&pair.sites.client, at(SERVER_DIRECT, MIRROR_PORT)).unwrap().to_string(), "10.71.3.1");
}

// accepts: 125-4, 125-11
#[test]
fn a_policy_that_refuses_a_whole_route_is_named_with_the_rule_that_keeps_it() {
    require!(PRODUCT);
    let pair = Pair::routed("first-policy", |_| ());
    let token = pair.tokyo.as_ref().unwrap().settings().recovery_token();
    let allow = |clauses: &[&str]| {
        let command = [&["policy", "allow", "--recovery-token-file", token.to_str().unwrap()], clauses].concat();
        pair.at_tokyo.run(&command).unwrap().stderr
    };

    let said = allow(&["--to", DIRECT_NET]);
    assert!(said.contains("`arctic policy allow --from london --to 10.71.2.0/24`"), "{said}");
    pair.wait_for_status("degraded", "has not agreed");

    allow(&["--from", "london", "--to", SERVER_NET]);
    pair.wait_until_carried();
    pair.wait_for_status("ready", "");
}

// accepts: 125-4
#[test]
fn a_first_offer_names_each_route_that_it_cuts_off() {
    require!(PRODUCT);
    let pair = Pair::routed("first-offer", |_| ());
    pair.route("10.99.0.0/24");
    let said = pair.at_tokyo.run(&["sites", "advertise", DIRECT_NET]).unwrap().stderr;
    for network in [SERVER_NET, "10.99.0.0/24"] {
        assert!(said.contains(&format!("routes {network} to tokyo, which has not agreed")), "{said}");
    }
}

// accepts: 125-11
#[test]
fn status_names_a_route_that_its_target_could_only_send_to_the_provider() {
    require!(PRODUCT);
    let pair = Pair::routed("lan-down", |_| ());
    let uplink = "ip link add wan up type veth peer name modem && ip link set modem up \
        && ip address add 203.0.113.2/24 dev wan && ip route replace default via 203.0.113.1";
    let lan = "ip link add lan up type veth peer name switch && ip link set switch up \
        && ip address add 10.99.0.1/24 dev lan";
    pair.sites.tokyo.sh(&format!("{uplink} && {lan}")).unwrap();
    pair.route("10.99.0.0/24");
    pair.wait_for_status("ready", "");

    pair.sites.tokyo.sh("ip link set lan down").unwrap();
    pair.wait_for_status("degraded", "only its default route leads there");
    pair.sites.tokyo.sh("ip link set lan up").unwrap();
    pair.wait_for_status("ready", "");
}

// accepts: 125-5
#[test]
fn an_inline_server_obeys_only_its_own_root_until_it_is_managed() {
    require!(PRODUCT);
    let pair = Pair::new("own-root", |_| ());
    pair.at_tokyo.ok(&["up", "--inline", "--no-invite"]).unwrap();
    let changes: [&[&str]; 3] = [
        &["routes", "add", "192.0.2.0/24", "--via", "london", "--peer", "tokyo"],
        &["services", "create", "--source-peer", "tokyo", "--target-peer", "london"],
        &["sites", "update", "--managed", "--peer", "tokyo"],
    ];

    for change in changes {
        let output = pair.at_london.run(change).unwrap();
        assert!(output.exit != 0 && output.stderr.contains("--managed"), "{change:?}: {}", output.stderr);
    }
    let by_token = pair.at_london.run(&["down", "--url", "http://10.71.0.2:8080"]).unwrap();
    assert!(by_token.exit != 0, "{}", by_token.stdout);

    pair.at_london.ok(&["policy", "allow", "--cluster-wide", "--to", SERVER_NET, "--wait"]).unwrap();
    let routed = pair.at_london.run(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap();
    assert!(routed.exit != 0 && routed.stderr.contains("arctic policy allow"), "{}", routed.stderr);

    pair.at_tokyo.ok(&["up", "--inline", "--managed", "--no-invite"]).unwrap();
    pair.at_london.ok(changes[0]).unwrap();
}

// accepts: 125-7
#[test]
fn a_neighbour_on_a_public_uplink_uses_neither_a_route_nor_the_forwarding_that_arctic_has_turned_on() {
    require!(PRODUCT);
    let mut lab = Lab::new("neighbour").unwrap();
    let neighbour = lab.host("neighbour").unwrap();
    let sites = TwoSites::build(lab, Profile::CLEAN, 1).unwrap();
    sites.lab.veth(&neighbour, &sites.london, &["198.51.100.30/24"], &["198.51.100.10/24"]).unwrap();
    neighbour.route("default", "198.51.100.10").unwrap();
    sites.london.ip("route add default via 198.51.100.30 metric 9").unwrap();
    sites.london.sysctl("net/ipv4/ip_forward", "0").unwrap();
    rules(&sites.tokyo, PROVIDER);
    let _mirrors =
        [&sites.server, &sites.client].map(|host| TcpService::mirror(host, at([0; 4].into(), MIRROR_PORT)).unwrap());
    let ([london, _tokyo], [operator, _]) = cluster::form(&sites.lab, [&sites.london, &sites.tokyo]);

    let said = operator.run(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap().stderr;
    assert!(said.contains("public uplink to-neighbour; --source-cidr 0.0.0.0/0"), "{said}");
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
    for server in [SERVER, CLIENT] {
        assert!(seen_from_within(&neighbour, at(server, MIRROR_PORT), SHORT).is_err(), "{server}");
    }

    operator.ok(&["routes", "add", SERVER_NET, "--via", "tokyo", "--source-cidr", "0.0.0.0/0", "--wait"]).unwrap();
    assert_eq!(seen_from(&neighbour, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);

    let (settings, forwards) = (london.settings().clone(), || sites.london.sh("sysctl -n net.ipv4.ip_forward"));
    london.stop().unwrap();
    assert_eq!(forwards().unwrap().trim(), "1", "the traffic that falls back needs forwarding");
    assert!(seen_from_within(&neighbour, at(CLIENT, MIRROR_PORT), SHORT).is_err(), "in a stop");

    let _london = Agent::start(&sites.london, settings).unwrap();
    operator.ok(&["services", "delete", "london-to-tokyo", "--yes"]).unwrap();
    wait("the undo ends forwarding", DEADLINE, || {
        ensure!(forwards()?.trim() == "0");
        Ok(())
    });
}

// accepts: 125-7
#[test]
fn the_programs_of_a_target_never_see_a_remote_client_under_one_of_its_addresses() {
    require!(PRODUCT);
    let pair = Pair::routed("not-local", |_| ());
    let anywhere = |port| SocketAddr::from(([0; 4], port));
    let _mirror = TcpService::mirror(&pair.sites.tokyo, anywhere(MIRROR_PORT)).unwrap();
    let _datagrams = DatagramService::udp_mirror(&pair.sites.tokyo, anywhere(DNS)).unwrap();

    let by_tcp = seen_from(&pair.sites.client, at(TOKYO_LAN, MIRROR_PORT)).unwrap();
    let by_udp = ask_udp(&pair.sites.client, at(TOKYO_LAN, DNS), b"query", DEADLINE).unwrap();
    assert!([by_tcp, by_udp].iter().all(|seen| seen.to_string().starts_with("251.97.")), "{by_tcp} and {by_udp}");
}

// accepts: 125-8
#[test]
fn a_connection_opens_only_if_its_server_has_accepted_it() {
    require!(PRODUCT);
    let pair = Pair::routed("dead-server", |_| ());
    let connect = |ip| pair.sites.client.run(|| TcpStream::connect_timeout(&at(ip, MIRROR_PORT), SHORT));
    assert!(connect([10, 71, 2, 77].into()).is_err(), "no machine has this address");

    rules(&pair.sites.server, "table inet dead { chain in { type filter hook input priority 0; policy drop; }; }");
    assert!(connect(SERVER).is_err());

    pair.at_london.ok(&["services", "update", "london-to-tokyo", "--answer-early", "--wait"]).unwrap();
    assert!(connect(SERVER).is_ok(), "the server has accepted the last connection that it got");
}

/// The proxy's listener repeats its SYN-ACK after a second, when conntrack no longer knows the connection.
// accepts: 125-8
#[test]
fn a_flush_of_conntrack_opens_no_waiting_connection() {
    require!(PRODUCT);
    let pair = Pair::routed("flushed-syn", |_| ());
    rules(&pair.sites.server, "table inet dead { chain in { type filter hook input priority 0; policy drop; }; }");
    // The client's second SYN would make a new entry.
    let once = format!("tcp dport {MIRROR_PORT} tcp flags syn numgen inc mod 100 > 0 drop");
    rules(
        &pair.sites.client,
        &format!("table inet once {{ chain out {{ type filter hook output priority 0; {once}; }}; }}"),
    );

    std::thread::scope(|scope| {
        let connect = || TcpStream::connect_timeout(&at(SERVER, MIRROR_PORT), Duration::from_secs(4));
        let (client, gateway) = (&pair.sites.client, pair.at_london.host());
        let connecting = scope.spawn(move || client.run(connect));
        wait("the listener has responded", DEADLINE, || {
            let entries = gateway.sh("conntrack --dump")?;
            ensure!(entries.contains("SYN_RECV"), "{entries}");
            Ok(())
        });
        gateway.sh("conntrack --flush").unwrap();
        assert_eq!(connecting.join().unwrap().unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    });
}

mod slow {
    use super::*;

    // accepts: 125-9
    #[test]
    fn a_stop_waits_for_a_receiver_that_needs_longer_than_15_seconds() {
        require!(PRODUCT);
        const BYTES: usize = 1_500_000;
        let mut pair = Pair::routed("slow-stop", |_| ());
        let listener = pair.sites.server.run(|| TcpListener::bind(at(SERVER, 7100))).unwrap();
        let mut sender = pair.sites.client.run(|| TcpStream::connect(at(SERVER, 7100))).unwrap();
        let (mut receiver, _) = listener.accept().unwrap();
        let reading = std::thread::spawn(move || {
            let (mut buffer, mut total) = ([0; 5_000], 0);
            while let read @ 1.. = receiver.read(&mut buffer)? {
                total += read;
                // This sets the receiver's pace to 50 kB a second.
                #[expect(clippy::disallowed_methods, reason = "the receiver is slow on purpose")]
                std::thread::sleep(Duration::from_micros(20 * read as u64));
            }
            std::io::Result::Ok(total)
        });

        sender.write_all(&vec![0; BYTES]).unwrap();
        sender.shutdown(Shutdown::Write).unwrap();
        let mut tokyo = pair.tokyo.take().unwrap();
        tokyo.process().stop(Duration::from_secs(120)).unwrap();
        assert_eq!(reading.join().unwrap().unwrap(), BYTES);
    }
}
