//! Tests that routed traffic never leaves a host unencrypted by accident (dataplane.md §6 to §8, §10).

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::{form, up_and_join, wait_for_route};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{
    CLIENT, LONDON_LAN, LONDON_WAN, Profile, SERVER, SERVER_DIRECT, SERVER_NET, SERVER_V6, TOKYO_LAN, TOKYO_WAN,
    ThreeSites, TwoSites, at,
};
use netns_tests::vendor::default_license;
use netns_tests::world::{
    DEADLINE, DNS, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, World, assert_carried, exit_towards, wait, wait_until_proven,
};
use serde_json::Value;

/// A port on the server host on which individual tests open their own listener.
const OWN_PORT: u16 = 7100;
const MASQUERADE: &str = "table inet wan { chain out { type nat hook postrouting priority srcnat; \
                          oifname to-tokyo masquerade; }; }";

pub(crate) fn nft(host: &Host, rules: &str) {
    host.sh(&format!("nft -f - <<'RULES'\n{rules}\nRULES")).unwrap();
}

/// Counts the unencrypted packets for the server's networks that arrive at a host on one interface.
pub(crate) struct PlaintextCounter(Host);

impl PlaintextCounter {
    pub(crate) fn watch(host: &Host, link: &str) -> Self {
        let count = |to| format!("iifname {link} {to} counter name clear;");
        let rules = [count("ip daddr 10.71.2.0/23"), count("ip6 daddr { fd71:2::/64, fd71:3::/64 }")].concat();
        let chain = format!("chain watch {{ type filter hook prerouting priority raw; {rules} }}");
        nft(host, &format!("table inet watch {{ counter clear {{}}; {chain}; }}"));
        Self(host.clone())
    }

    pub(crate) fn packets(&self) -> u64 {
        let listed: Value = serde_json::from_str(&self.0.sh("nft -j list counter inet watch clear").unwrap()).unwrap();
        listed["nftables"][1]["counter"]["packets"].as_u64().unwrap()
    }
}

/// Builds two sites with extra nftables rules on london, and waits until the services carry all traffic.
pub(crate) fn carrying(name: &str, london_rules: &str) -> World {
    let world = World::prepared(name, Profile::CLEAN, |sites| nft(&sites.london, london_rules));
    world.wait_until_carried(DEADLINE);
    world
}

/// Returns the source addresses that the servers at `to` see for TCP and for UDP from a host.
fn seen(from: &Host, to: IpAddr) -> anyhow::Result<[IpAddr; 2]> {
    Ok([seen_from(from, at(to, MIRROR_PORT))?, ask_udp(from, at(to, DNS), b"who asks", DEADLINE)?])
}

pub(crate) fn connect(from: &Host, to: SocketAddr) -> TcpStream {
    let stream = from.run(|| TcpStream::connect_timeout(&to, DEADLINE)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream
}

/// Sends one byte from one end of a connection to the other.
pub(crate) fn pass(mut from: &TcpStream, mut to: &TcpStream) -> std::io::Result<()> {
    to.set_read_timeout(Some(DEADLINE))?;
    from.write_all(b"x")?;
    to.read_exact(&mut [0])
}

#[test]
fn traffic_that_dnat_sends_to_a_routed_address_is_carried() {
    require!(PRODUCT);
    let translate = format!(
        "ip daddr {{ {LONDON_LAN}, 10.96.0.10 }} th dport {{ {DNS}, {MIRROR_PORT} }} dnat ip to {SERVER}; \
         ip6 daddr fd96::10 dnat ip6 to {SERVER_V6};"
    );
    let rules = format!(
        "table inet forwards {{
            chain entering {{ type nat hook prerouting priority dstnat; {translate} }}
            chain starting {{ type nat hook output priority -100; {translate} }}
            chain leaving {{ type nat hook postrouting priority srcnat; ct status dnat masquerade; }}
        }}"
    );
    let world = carrying("dnat", &rules);
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    for from in [&world.sites.client, &world.sites.london] {
        for (to, server) in [("10.71.1.1", SERVER), ("10.96.0.10", SERVER), ("fd96::10", SERVER_V6)] {
            assert_eq!(seen(from, to.parse().unwrap()).unwrap(), [exit_towards(server); 2], "from {from} to {to}");
        }
    }
    assert_eq!(plaintext.packets(), 0);
}

#[test]
fn rules_that_overwrite_the_whole_mark_do_not_divert_routed_traffic() {
    require!(PRODUCT);
    let chains = ["mangle", "filter"].map(|priority| {
        format!(
            "chain in_{priority} {{ type filter hook prerouting priority {priority}; iifname to-client meta mark set 2; }}
             chain out_{priority} {{ type route hook output priority {priority}; meta mark set 2; }}\n"
        )
    });
    let world = carrying("marks", &format!("table inet uplinks {{\n{}}}", chains.concat()));
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    assert_carried(&world.sites.client);
    assert_carried(&world.sites.london);
    assert_eq!(plaintext.packets(), 0);
}

/// The proxy enables the fast path for a destination after a few connections, with a SYN-ACK of its own.
#[test]
fn a_firewall_that_restores_marks_causes_no_reset_in_clear() {
    require!(PRODUCT);
    let world = carrying(
        "restored",
        "table inet marks {
            chain save { type filter hook prerouting priority mangle; meta mark set 0x100; ct mark set meta mark; }
            chain restore { type route hook output priority mangle; ct mark != 0 meta mark set ct mark; }
        }",
    );
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    for server in [SERVER, SERVER_V6] {
        let _service = TcpService::echo(&world.sites.server, at(server, OWN_PORT)).unwrap();
        for _ in 0..20 {
            let session = connect(&world.sites.client, at(server, OWN_PORT));
            pass(&session, &session).unwrap();
        }
    }
    assert_eq!(plaintext.packets(), 0);
}

/// This rule does to every segment what a firewall that overwrites the mark does to one that another processor sends meanwhile.
#[test]
fn a_client_on_the_gateway_is_carried_while_its_connection_mark_is_erased() {
    require!(PRODUCT);
    let world = carrying("erased", "");
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    let _services = [SERVER, SERVER_V6].map(|ip| TcpService::echo(&world.sites.server, at(ip, OWN_PORT)).unwrap());
    let sessions = [SERVER, SERVER_V6].map(|server| connect(&world.sites.london, at(server, OWN_PORT)));
    let erase =
        format!("type filter hook output priority 150; tcp dport {OWN_PORT} ct mark set 0 meta priority set none");
    world.sites.london.sh(&format!("nft 'table inet marks {{ chain erase {{ {erase}; }}; }}'")).unwrap();
    sessions.iter().for_each(|session| pass(session, session).unwrap());
    assert_eq!(plaintext.packets(), 0);
}

/// A firewall that saves and restores whole marks does this to a SYN that arrives while a SYN-ACK is on its way.
#[test]
fn a_repeated_syn_that_is_given_the_fwmark_of_the_proxy_stays_captured() {
    require!(PRODUCT);
    let restore = "iifname to-client tcp flags == syn ct status confirmed meta mark set 0xfff00000";
    let chain =
        |hook, rule| format!("table inet race {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}");
    let world = carrying("restored", "");
    let TwoSites { client, london, tokyo, server, .. } = &world.sites;
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    let _service = TcpService::echo(server, at(SERVER, OWN_PORT)).unwrap();
    nft(london, &chain("prerouting", restore));
    nft(client, &chain("input", "tcp flags & (syn | ack) == syn | ack numgen inc mod 1000 < 2 drop"));
    let session = connect(client, at(SERVER, OWN_PORT));
    assert_eq!(plaintext.packets(), 0);
    pass(&session, &session).unwrap();
}

#[test]
fn flows_survive_a_conntrack_flush_whichever_end_sends_next() {
    require!(PRODUCT);
    let world = carrying("flush", "");
    let TwoSites { client, london, tokyo, server, .. } = &world.sites;
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    let flush = || london.sh("conntrack -F").unwrap();
    let listener = server.run(|| TcpListener::bind(at(SERVER, OWN_PORT))).unwrap();
    let far_udp = server.run(|| UdpSocket::bind(at(SERVER, OWN_PORT))).unwrap();
    far_udp.set_read_timeout(Some(DEADLINE)).unwrap();
    for from in [client, london] {
        let (near, far) = (connect(from, at(SERVER, OWN_PORT)), listener.accept().unwrap().0);
        for (first, second) in [(&near, &far), (&far, &near)] {
            flush();
            pass(first, second).and(pass(second, first)).and(pass(first, second)).unwrap();
        }
        flush();
        drop(near);
        assert_eq!((&far).read(&mut [0]).unwrap(), 0, "the FIN from {from} is carried");

        let near = from.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        near.set_read_timeout(Some(DEADLINE)).unwrap();
        for _ in 0..2 {
            near.send_to(b"x", at(SERVER, OWN_PORT)).unwrap();
            let (_, sender) = far_udp.recv_from(&mut [0]).unwrap();
            assert_eq!(sender.ip(), TOKYO_LAN, "from {from}");
            flush();
            far_udp.send_to(b"x", sender).unwrap();
            near.recv(&mut [0]).unwrap();
        }
    }
    assert_eq!(plaintext.packets(), 0);
}

/// Checks how the source peer treats TCP connections whose start it did not see, as happens when the other gateway of a
/// redundant pair forwarded the first packets. The test hides those packets from conntrack with nftables `notrack`
/// rules, and from Arctic with a pause.
#[test]
fn a_connection_first_seen_midstream_is_reset_unless_the_packet_is_a_reply() {
    require!(PRODUCT);
    let world = carrying("middle", "");
    let TwoSites { client, london, tokyo, server, .. } = &world.sites;
    let bypass = |what: &str| {
        let chain = format!("chain raw {{ type filter hook prerouting priority raw; {what} notrack; }}");
        nft(london, &format!("table inet bypass {{ {chain}; }}"));
    };
    bypass(&format!("tcp sport . tcp dport {{ {ECHO_PORT} . 0-65535, 0-65535 . {ECHO_PORT} }}"));
    world.cluster.operator.ok(&["down"]).unwrap();
    let session = connect(client, at(SERVER, ECHO_PORT));
    pass(&session, &session).unwrap();
    world.cluster.operator.ok(&["up", "--no-invite"]).unwrap();
    world.wait_until_carried(DEADLINE);
    london.sh("nft delete table inet bypass").unwrap();
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    assert_eq!(pass(&session, &session).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(plaintext.packets(), 0);

    // With asymmetric routing, the gateway sees only the replies of a connection that the far site opens.
    bypass(&format!("ip saddr {SERVER}"));
    let _local = TcpService::echo(client, at(CLIENT, OWN_PORT)).unwrap();
    let session = connect(server, at(CLIENT, OWN_PORT));
    pass(&session, &session).and(pass(&session, &session)).unwrap();
}

#[test]
fn a_segment_that_conntrack_marks_invalid_neither_leaks_nor_resets_its_flow() {
    require!(PRODUCT);
    let untracked = "table inet bypass { chain raw { type filter hook prerouting priority raw; \
                     tcp dport 7 notrack; tcp sport 7 notrack; }; }";
    let world = carrying("invalid", untracked);
    let TwoSites { client, london, tokyo, .. } = &world.sites;
    let mut session = connect(client, at(SERVER, ECHO_PORT));
    pass(&session, &session).unwrap();
    // With this setting, every segment of a connection that conntrack has not seen from its start is invalid.
    london.sysctl("net/netfilter/nf_conntrack_tcp_loose", "0").unwrap();
    london.sh("nft delete table inet bypass").unwrap();
    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    session.write_all(b"x").unwrap();
    wait("the client retransmits", DEADLINE, || {
        ensure!(client.sh("ss -Htni dport = :7")?.contains("backoff:"));
        Ok(())
    });
    assert_eq!(plaintext.packets(), 0);
    nft(london, untracked);
    session.read_exact(&mut [0]).unwrap();
}

#[test]
fn a_local_connection_stays_encrypted_when_its_route_is_deleted() {
    require!(PRODUCT);
    let world = carrying("deleted", "");
    let session = connect(&world.sites.london, at(SERVER, ECHO_PORT));
    pass(&session, &session).unwrap();
    let plaintext = PlaintextCounter::watch(&world.sites.tokyo, "to-london");
    world
        .cluster
        .operator
        .ok(&["routes", "delete", "--service", &world.tcp, "--route", "1", "--yes", "--wait"])
        .unwrap();
    pass(&session, &session).unwrap();
    assert_eq!(plaintext.packets(), 0);
}

#[test]
fn a_masqueraded_udp_flow_follows_its_route_being_added_and_deleted() {
    require!(PRODUCT);
    let World { cluster, sites, tcp, .. } = carrying("phone", MASQUERADE);
    // A real WAN cannot deliver a packet to a private address, but this one can. Such a reply could arrive just after
    // the agent has deleted the flow's conntrack entry, and would then create a new entry without NAT.
    let chain = format!("type filter hook prerouting priority raw; iifname to-tokyo ip daddr {CLIENT} drop");
    nft(&sites.london, &format!("table inet provider {{ chain private {{ {chain}; }}; }}"));
    let other = IpAddr::from([10, 71, 4, 2]);
    sites.tokyo.ip("address add 10.71.4.1/24 dev to-server").unwrap();
    sites.server.ip("address add 10.71.4.2/24 dev to-tokyo").unwrap();
    let mirror = |_: &[u8], from: IpAddr| Some(from.to_string().into_bytes());
    let _server = DatagramService::answering(&sites.server, at(other, OWN_PORT), mirror).unwrap();
    let phone = sites.client.run(|| UdpSocket::bind("0.0.0.0:5060")).unwrap();
    phone.set_read_timeout(Some(SHORT)).unwrap();
    let is_seen_from = |what: &str, expected: IpAddr| {
        wait(what, DEADLINE, || {
            let mut answer = [0; 64];
            phone.send_to(b"x", at(other, OWN_PORT))?;
            let length = phone.recv(&mut answer)?;
            let seen = String::from_utf8_lossy(&answer[..length]);
            ensure!(seen == expected.to_string(), "seen from {seen}");
            Ok(())
        });
    };
    // The route names the phone's network, so it does not cover the masqueraded address.
    let add = ["routes", "add", "--service", &tcp, "--source-cidr", "10.71.1.0/24", "--dest-cidr", "10.71.4.0/24"];
    is_seen_from("before the route", LONDON_WAN);
    cluster.operator.ok(&add).unwrap();
    is_seen_from("with the route", exit_towards(other));
    cluster.operator.ok(&["routes", "delete", "--service", &tcp, "--route", "3", "--yes"]).unwrap();
    is_seen_from("after the route is deleted", LONDON_WAN);
    cluster.operator.ok(&add).unwrap();
    is_seen_from("with the route again", exit_towards(other));
    wait_until_proven(&sites.london);
    assert!(cluster.london.stop().unwrap().success());
    is_seen_from("after the agent has stopped", LONDON_WAN);
    assert!(cluster.tokyo.stop().unwrap().success());
}

/// The next agent would take such a flow for one that the server has opened, and leave the client's datagrams unencrypted.
#[test]
fn a_stream_from_the_tunnel_does_not_become_a_plain_flow_at_a_stop() {
    require!(PRODUCT);
    let World { cluster, sites, .. } = carrying("stream", MASQUERADE);
    let server = sites.server.run(|| UdpSocket::bind(at(SERVER, OWN_PORT))).unwrap();
    let client = sites.client.run(|| UdpSocket::bind("0.0.0.0:5060")).unwrap();
    [&server, &client].iter().for_each(|socket| socket.set_read_timeout(Some(DEADLINE)).unwrap());
    client.send_to(b"play", at(SERVER, OWN_PORT)).unwrap();
    let (_, listener) = server.recv_from(&mut [0; 8]).unwrap();
    server.send_to(b"sound", listener).unwrap();
    client.recv(&mut [0; 8]).unwrap();
    client.set_read_timeout(Some(std::time::Duration::from_millis(1))).unwrap();
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| cluster.london.stop().unwrap());
        while !stopping.is_finished() {
            server.send_to(b"sound", listener).unwrap();
            // The wait only limits the rate of the stream, so a timeout is no error.
            drop(client.recv(&mut [0; 8]));
        }
    });
    let reversed = sites.london.sh(&format!("conntrack -L -p udp --orig-port-src {OWN_PORT}")).unwrap();
    assert_eq!(reversed.trim(), "");
}

#[test]
fn a_fail_closed_service_drops_its_traffic_while_the_agent_is_gone() {
    require!(PRODUCT);
    let mut world = carrying("closed", "");
    let TwoSites { client, london, tokyo, server, .. } = &world.sites;
    world.cluster.operator.ok(&["services", "update", &world.tcp, "--fail-closed", "--wait"]).unwrap();
    assert_carried(client);
    assert_carried(london);
    let _local = TcpService::mirror(client, at(CLIENT, MIRROR_PORT)).unwrap();
    for end in [Agent::stop, Agent::kill] {
        end(world.cluster.london).unwrap();
        wait("the other service uses plain routing", DEADLINE, || {
            ensure!(seen_from_within(london, at(SERVER_DIRECT, MIRROR_PORT), SHORT)? == LONDON_WAN);
            Ok(())
        });
        assert_eq!(seen_from(server, at(CLIENT, MIRROR_PORT)).unwrap(), SERVER, "replies are not dropped");
        for (from, to) in [(client, SERVER), (client, SERVER_V6), (london, SERVER)] {
            assert!(seen_from_within(from, at(to, MIRROR_PORT), SHORT).is_err(), "TCP from {from} to {to}");
            assert!(ask_udp(from, at(to, DNS), b"secret", SHORT).is_err(), "UDP from {from} to {to}");
        }
        world.cluster.london = Agent::start(london, AgentSettings::new(world.sites.lab.scratch(), "london")).unwrap();
        world.wait_until_carried(DEADLINE);
    }
    assert!(world.cluster.london.stop().unwrap().success());
    world.cluster.operator.ok(&["agent", "clear"]).unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT);
    world.cluster.london = Agent::start(london, AgentSettings::new(world.sites.lab.scratch(), "london")).unwrap();
    world.wait_until_carried(DEADLINE);

    let plaintext = PlaintextCounter::watch(tokyo, "to-london");
    world.cluster.operator.ok(&["services", "update", &world.tcp, "--no-fail-closed", "--wait"]).unwrap();
    wait_until_proven(london);
    assert!(world.cluster.london.stop().unwrap().success());
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT);
    assert!(plaintext.packets() > 0 && !london.sh("nft list tables").unwrap().contains("arctic"));
}

#[test]
fn a_hub_forwards_traffic_into_its_own_route_or_warns_that_it_cannot() {
    require!(PRODUCT);
    let mut lab = Lab::new("hub").unwrap();
    let server = lab.host("server").unwrap();
    let sites = ThreeSites::build(lab).unwrap();
    let (near, far) = (["10.71.2.1/24", "10.71.3.1/24"], ["10.71.2.2/24", "10.71.3.2/24"]);
    sites.lab.veth(&sites.tokyo, &server, &near, &far).unwrap();
    server.route("default", "10.71.2.1").unwrap();
    sites.exchange.route("10.71.2.0/23", &ThreeSites::TOKYO.to_string()).unwrap();
    let _tcp = TcpService::mirror(&server, at(Ipv4Addr::UNSPECIFIED.into(), MIRROR_PORT)).unwrap();
    let _udp = DatagramService::udp_mirror(&server, at(SERVER, DNS)).unwrap();
    let (_agents, [hub, london, tokyo]) = form(&sites.lab, [&sites.oslo, &sites.london, &sites.tokyo]);
    let route = |operator: &Cli, net: &str, via: &str| {
        let added = operator.run(&["routes", "add", net, "--via", via, "--wait"]).unwrap();
        assert_eq!(added.exit, 0, "{added:?}");
        added.stderr
    };
    route(&hub, SERVER_NET, "tokyo");
    route(&hub, "10.71.2.0/23", "tokyo");
    // A spoke's summary route must not send its own network back to the hub.
    route(&tokyo, "10.0.0.0/8", "oslo");
    wait("london knows the routes of the hub", DEADLINE, || {
        let services: Vec<Value> = london.json(&["services", "list"])?;
        ensure!(services.iter().any(|service| service["route_count"] == 2));
        Ok(())
    });
    assert!(!route(&london, SERVER_NET, "oslo").contains("unencrypted"));
    let plaintext = PlaintextCounter::watch(&sites.exchange, "to-oslo");
    assert_eq!(seen_from(&sites.london, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
    let seen = || ask_udp(&sites.london, at(SERVER, DNS), b"who asks", SHORT);
    wait("the tunnels have their keys", DEADLINE, || seen().map(|from| assert_eq!(from, TOKYO_LAN)));
    assert_eq!(plaintext.packets(), 0);

    let said = "leaves oslo unencrypted";
    assert!(route(&london, "10.71.3.0/24", "oslo").contains(said));
    let explain = ["routes", "explain", "--src", "10.71.11.2", "--dst", "10.71.3.2", "--proto", "tcp", "--dport", "80"];
    assert!(london.json::<Value>(&explain).unwrap()["message"].as_str().unwrap().contains(said));
    let examined: Value = serde_json::from_str(&hub.run(&["doctor", "-j"]).unwrap().stdout).unwrap();
    let checks = examined.as_array().unwrap();
    assert!(checks.iter().any(|check| check["id"] == "route.bypassed" && check["status"] == "warn"), "{examined}");
}

/// Responds to every DNS query for an IPv4 address with tokyo's address.
fn name_tokyo(query: &[u8], _: IpAddr) -> Option<Vec<u8>> {
    let IpAddr::V4(tokyo) = TOKYO_WAN else { return None };
    let end = 12 + query.get(12..)?.iter().position(|byte| *byte == 0)? + 5;
    let is_v4 = query.get(end - 4..end - 2)? == [0, 1];
    let record = [&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4][..], &tokyo.octets()].concat();
    let counts = [0x81, 0x80, 0, 1, 0, u8::from(is_v4), 0, 0, 0, 0];
    Some([&query[..2], &counts, query.get(12..end)?, if is_v4 { &record } else { &[] }].concat())
}

#[test]
fn an_agent_resolves_its_target_although_a_route_covers_its_name_server() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("names").unwrap(), Profile::CLEAN, 1).unwrap();
    let scratch = sites.lab.scratch();
    let (license, resolver) = (default_license(scratch), scratch.join("resolv.conf"));
    fs::write(&resolver, format!("nameserver {SERVER}\n")).unwrap();
    let name_server = || DatagramService::answering(&sites.server, at(SERVER, DNS), name_tokyo).unwrap();
    let _mirror = TcpService::mirror(&sites.server, at(SERVER, MIRROR_PORT)).unwrap();
    // The target peer cannot connect to the source peer, as if the source were behind NAT.
    let closed = "chain in { type filter hook input priority 0; iifname to-tokyo ct state new drop; }";
    nft(&sites.london, &format!("table inet closed {{ {closed}; }}"));
    let settings = |name| AgentSettings { resolver: Some(resolver.clone()), ..AgentSettings::new(scratch, name) };
    let environment = [("ADVERTISE_ENDPOINTS".to_owned(), "gate.test:8080".to_owned())].into();
    let first_server = name_server();
    let _tokyo = Agent::start(&sites.tokyo, AgentSettings { environment, ..settings("tokyo") }).unwrap();
    let source = Agent::start(&sites.london, settings("london")).unwrap();
    let [london, tokyo] =
        [&sites.london, &sites.tokyo].map(|host| Cli::new(host, &scratch.join(format!("home-{host}"))).unwrap());
    up_and_join((&tokyo, "tokyo"), &[(&london, "london")], &license).unwrap();
    london.ok(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap();

    // As during a boot, the name server becomes reachable only after the routes are in place.
    drop(first_server);
    assert!(source.stop().unwrap().success());
    let _source = Agent::start(&sites.london, settings("london")).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    let _server = name_server();
    wait("the target is found", DEADLINE, || {
        ensure!(seen_from_within(&sites.client, at(SERVER, MIRROR_PORT), SHORT)? == TOKYO_LAN);
        Ok(())
    });
}
