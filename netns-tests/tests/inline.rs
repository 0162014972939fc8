//! Tests `up --inline` (sites.md §4) on the kernel. `two_servers` follows the guide, and `comparison` tries generated pairs.

use crate::leaks::pass;
use crate::two_servers::{IPV4, IPV6, NAMES, block, wait_until_each_sees_the_other};
use anyhow::{Context, Result, ensure};
use arctic_host::kernel::MarkMask;
use netns_tests::deadline::{ATTEMPT, DEADLINE, eventually, poll, wait};
use netns_tests::house::{Mirror, PORT, wait_for_source};
use netns_tests::lab::Host;
use netns_tests::recipe::Way;
use netns_tests::service::TcpService;
use netns_tests::world::PRODUCT;
use rustix::process::Signal;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

const ECHO_PORT: u16 = 7000;

fn host(way: &Way, name: &str) -> Host {
    way.shell(name).host().clone()
}

fn join(way: &mut Way) {
    way.type_in("london", "arctic up --name london --inline").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --inline --join INVITATION").unwrap();
}

fn inline_pair() -> Way {
    let mut way = Way::two_servers(false).unwrap();
    join(&mut way);
    wait_until_routed(&way);
    way
}

fn sites(way: &Way, name: &str) -> String {
    way.shell(name).ok(&["sites", "list"]).unwrap()
}

#[track_caller]
fn wait_until_routed(way: &Way) {
    for name in NAMES {
        wait(&format!("{name} carries both families"), DEADLINE, || {
            let list = sites(way, name);
            ensure!(list.matches(" routed ").count() == 2, "{list}");
            Ok(())
        });
    }
}

#[track_caller]
fn wait_for_output(way: &Way, name: &str, command: &[&str], text: &str) {
    wait(&format!("{command:?} on {name} says `{text}`"), DEADLINE, || {
        let output = way.shell(name).run(command)?;
        let said = Vec::from_iter(output.stdout.split_whitespace().chain(output.stderr.split_whitespace())).join(" ");
        ensure!(said.contains(text), "{said}");
        Ok(())
    });
}

fn echo_address(address: &str) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), ECHO_PORT)
}

fn start_echo(way: &Way, address: &str) -> TcpService {
    TcpService::echo(&host(way, "tokyo"), echo_address(address)).unwrap()
}

fn connect_with(client: &Host, server: SocketAddr, prepare: impl FnOnce(&Socket) + Send) -> std::io::Result<TcpStream> {
    client.run(|| {
        let socket = Socket::new(Domain::for_address(server), Type::STREAM, None)?;
        prepare(&socket);
        socket.connect_timeout(&server.into(), ATTEMPT)?;
        socket.set_read_timeout(Some(DEADLINE))?;
        Ok(socket.into())
    })
}

fn connect(way: &Way, address: &str) -> TcpStream {
    let stream = connect_with(&host(way, "london"), echo_address(address), |_| ()).unwrap();
    assert_echoes(&stream);
    stream
}

#[track_caller]
fn assert_echoes(mut stream: &TcpStream) {
    let sent = Vec::from_iter((0..20_000u32).map(|n| (n % 251) as u8));
    stream.write_all(&sent).unwrap();
    let mut received = vec![0; sent.len()];
    stream.read_exact(&mut received).unwrap();
    assert!(received == sent);
}

#[track_caller]
fn assert_is_reset(mut stream: &TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

/// Returns what `arctic flows` on london says about the way of a client's connection.
fn way_of(way: &Way, stream: &TcpStream) -> Result<String> {
    let port = format!(":{}", stream.local_addr()?.port());
    poll(DEADLINE, || {
        let flows: Vec<Value> = way.shell("london").json(&["flows", "--state", "open"])?;
        let flow = flows.iter().find(|flow| flow["client"].as_str().is_some_and(|client| client.ends_with(&port)));
        Ok(flow.and_then(|flow| flow["way"].as_str()).with_context(|| format!("{flows:?}"))?.to_owned())
    })
}

fn connect_through_proxy(way: &Way, address: &str) -> TcpStream {
    let stream = connect(way, address);
    assert_eq!(way_of(way, &stream).unwrap(), "proxy, because it changes nothing");
    stream
}

fn connect_as_packets(way: &Way) -> TcpStream {
    let bind = |socket: &Socket| socket.bind_device(Some(b"wan0")).unwrap();
    let stream = connect_with(&host(way, "london"), echo_address(IPV4[1]), bind).unwrap();
    assert_echoes(&stream);
    assert_eq!(way_of(way, &stream).unwrap(), "packets, because one of its sockets is bound to an interface");
    stream
}

fn traffic_control(host: &Host) -> String {
    host.sh("tc qdisc show; tc filter show dev wan0 egress; tc filter show dev lo egress").unwrap()
}

// accepts: 116-1
#[test]
fn firewalls_that_name_the_uplink_and_containers_work_without_a_change() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let firewall = "table inet filter {
        chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept
            meta l4proto ipv6-icmp accept; iifname wan0 meta l4proto { tcp, udp } th dport { 443, 7000, 8080, 51840 } accept; }
    }";
    NAMES.iter().for_each(|name| _ = host(&way, name).sh(&format!("nft '{firewall}'")).unwrap());
    let _echo = start_echo(&way, IPV4[1]);
    let earlier = connect(&way, IPV4[1]);

    join(&mut way);
    wait_until_routed(&way);
    block(&way, &format!("th dport {{ {PORT}, {ECHO_PORT} }}"));
    wait_until_each_sees_the_other(&way, IPV4);
    wait_until_each_sees_the_other(&way, IPV6);
    assert_echoes(&earlier);
    way.check_health().unwrap();

    let tokyo = host(&way, "tokyo");
    assert_eq!(
        tokyo.sh("cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding").unwrap().trim(),
        "0\n0"
    );
    let container = way.add_container().unwrap();
    host(&way, "london").forward().unwrap();
    let _mirror = Mirror::start(&tokyo, IPV4[1]).unwrap();
    wait_for_source(&container, IPV4[1], IPV4[0]);
}

// accepts: 116-2
#[test]
fn only_plain_connections_take_the_short_cut_and_each_counts_as_one() {
    require!(PRODUCT);
    let way = inline_pair();
    let (london, tokyo) = (host(&way, "london"), host(&way, "tokyo"));
    let rules = "table inet own { counter opened {}
        chain input { type filter hook input priority 0; tcp dport 7000 ct state new counter name opened; }
        chain nat { type nat hook prerouting priority dstnat; tcp dport 7001 redirect to 7000; }; }";
    tokyo.sh(&format!("nft '{rules}'")).unwrap();
    let _echoes = [IPV4[1], IPV6[1]].map(|address| start_echo(&way, address));

    let _proxied = [IPV4[1], IPV6[1]].map(|address| connect_through_proxy(&way, address));
    assert!(tokyo.sh("nft list counter inet own opened").unwrap().contains("packets 2 "));
    connect_as_packets(&way);

    // A handshake that the listener ignores still completes, but only after a retransmitted SYN-ACK.
    (0..10).for_each(|_| _ = connect(&way, IPV4[1]));
    assert!(
        tokyo
            .sh("nstat -asz TcpExtTSEcrRejected TcpExtPAWSEstab")
            .unwrap()
            .lines()
            .skip(1)
            .all(|line| line.contains(" 0 "))
    );

    let port = |port| SocketAddr::new(IPV4[1].parse().unwrap(), port);
    let redirected = connect_with(&london, port(7001), |_| ()).unwrap();
    assert_echoes(&redirected);
    assert_eq!(way_of(&way, &redirected).unwrap(), "packets, because NAT applies to it");
    assert_eq!(connect_with(&london, port(7002), |_| ()).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    way.shell("tokyo").ok(&["sites", "update", "--no-short-cut"]).unwrap();
    let is_off = || way_of(&way, &connect(&way, IPV4[1])).unwrap() == "packets, because the short cut is turned off";
    eventually("the setting applies", DEADLINE, is_off);
}

// accepts: 116-2
#[test]
fn a_ban_stops_a_proxied_connection() {
    require!(PRODUCT);
    let way = inline_pair();
    let _echo = start_echo(&way, IPV4[1]);
    let mut stream = connect_through_proxy(&way, IPV4[1]);

    let ban = "chain input { type filter hook input priority 0; iifname wan0 tcp dport 7000 reject with tcp reset; }";
    host(&way, "tokyo").sh(&format!("nft 'table inet ban {{ {ban}; }}'")).unwrap();
    stream.write_all(b"banned").unwrap();
    assert_is_reset(&stream);
}

// accepts: 116-2
#[test]
fn proxied_connections_outlast_a_flush_a_pause_and_a_reload_but_not_a_crash() {
    require!(PRODUCT);
    let mut way = inline_pair();
    let _echo = start_echo(&way, IPV4[1]);
    let streams = [connect_through_proxy(&way, IPV4[1]), connect_as_packets(&way)];

    let mut draining = vec![];
    for name in NAMES {
        host(&way, name).sh("nft flush ruleset").unwrap();
        streams.iter().for_each(assert_echoes);
        way.shell(name).ok(&["down"]).unwrap();
        streams.iter().for_each(assert_echoes);
        way.shell(name).ok(&["up"]).unwrap();
        draining.push(way.agent(name).reload().unwrap());
        streams.iter().for_each(assert_echoes);
    }

    wait_until_routed(&way);
    let newer = connect_through_proxy(&way, IPV4[1]);
    for tokyo in [way.agent("tokyo"), &mut draining[1]] {
        tokyo.process().kill().unwrap();
    }
    [&streams[0], &newer].into_iter().for_each(assert_is_reset);
    assert_echoes(&streams[1]);
}

// accepts: 116-3
#[test]
fn traffic_takes_the_wire_while_an_agent_hangs_and_a_stop_leaves_nothing_behind() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let tokyo = host(&way, "tokyo");
    let before = traffic_control(&tokyo);
    join(&mut way);
    wait_until_routed(&way);
    let _echo = start_echo(&way, IPV4[1]);
    let stream = connect_as_packets(&way);

    way.agent("tokyo").process().signal(Signal::STOP).unwrap();
    assert_echoes(&stream);
    wait_until_each_sees_the_other(&way, IPV6);
    wait_for_output(&way, "london", &["status"], "travels in clear, because the agent of tokyo has stopped responding");
    wait_for_output(&way, "london", &["events"], "inline.in_clear");

    way.agent("tokyo").process().signal(Signal::CONT).unwrap();
    wait_until_routed(&way);
    assert_echoes(&stream);

    way.agent("tokyo").process().stop(DEADLINE).unwrap();
    wait_for_output(&way, "london", &["sites", "list"], "because the agent of tokyo has stopped. ");
    assert_echoes(&stream);
    assert_eq!(traffic_control(&tokyo), before);
    let state = tokyo.kernel_state().unwrap();
    assert!(!state.contains("arctic_inline") && !state.contains("arctic-w") && !state.contains("620"), "{state}");
}

// accepts: 116-4
#[test]
fn addresses_are_followed_and_taken_only_where_their_peer_responds() {
    require!(PRODUCT);
    let way = inline_pair();
    let (london, tokyo) = (host(&way, "london"), host(&way, "tokyo"));
    block(&way, &format!("th dport {PORT}"));

    // Plain routing delivers the second address nowhere.
    tokyo.sh("ip address add 203.0.113.21/24 dev wan0 && ip address add 192.0.2.7/32 dev wan0").unwrap();
    let _mirror = Mirror::start(&tokyo, "203.0.113.21").unwrap();
    wait_for_source(&london, "203.0.113.21", IPV4[0]);
    wait_for_output(&way, "london", &["sites", "list"], "192.0.2.7/32 tokyo declined");
    way.check_health().unwrap();

    let _echo = start_echo(&way, "203.0.113.21");
    let stream = connect_through_proxy(&way, "203.0.113.21");
    tokyo.ip("address delete 203.0.113.21/24 dev wan0").unwrap();
    eventually("the address is withdrawn", DEADLINE, || !sites(&way, "london").contains("203.0.113.21"));
    way.internet().ip("address add 203.0.113.21/32 dev lo").unwrap();
    assert_is_reset(&stream);
}

fn save_and_restore_marks(host: &Host) {
    let restore = "chain restore { type route hook output priority mangle; ct mark != 0 meta mark set ct mark; }";
    let save = "chain save { type filter hook postrouting priority mangle; ct mark set meta mark; }";
    host.sh(&format!("nft 'table inet marks {{ {restore}; {save}; }}'")).unwrap();
}

/// Conntrack reuses the entry of a connection that the server has reset, and with it the saved fwmark of the short cut.
#[test]
fn a_client_that_keeps_its_port_connects_again_if_a_firewall_saves_fwmarks() {
    require!(PRODUCT);
    let way = inline_pair();
    let [london, tokyo] = NAMES.map(|name| host(&way, name));
    [&london, &tokyo].into_iter().for_each(save_and_restore_marks);
    let listener = tokyo.run(|| TcpListener::bind(echo_address(IPV4[1]))).unwrap();
    let keep_port = |socket: &Socket| {
        socket.set_reuse_address(true).unwrap();
        socket.bind(&SocketAddr::new(IPV4[0].parse().unwrap(), 20_000).into()).unwrap();
    };

    for round in 0..3 {
        let client = connect_with(&london, echo_address(IPV4[1]), keep_port).unwrap();
        let (server, _) = listener.accept().unwrap();
        pass(&client, &server).unwrap();
        pass(&server, &client).unwrap();
        if round == 0 {
            assert_eq!(way_of(&way, &client).unwrap(), "proxy, because it changes nothing");
        }

        Socket::from(server).set_linger(Some(Duration::ZERO)).unwrap();
        assert_is_reset(&client);
    }
}

#[test]
fn a_tunnel_stays_carried_if_a_firewall_saves_the_agents_fwmark() {
    require!(PRODUCT);
    assert_tunnel_stays_carried(&inline_pair());
}

#[test]
fn a_tunnel_stays_behind_a_fail_closed_route_if_a_firewall_saves_the_agents_fwmark() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    way.type_in("london", "arctic up --name london --host-to-host --fail-closed").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --host-to-host --fail-closed --join INVITATION").unwrap();
    wait_until_routed(&way);
    wait_until_each_sees_the_other(&way, IPV4);
    assert_tunnel_stays_carried(&way);
}

/// The agents also try each other's addresses inside a VXLAN tunnel, whose outer packet then inherits their fwmark.
fn assert_tunnel_stays_carried(way: &Way) {
    for (own, other) in [(0, 1), (1, 0)] {
        // With one source port, all that the tunnel carries shares a conntrack entry, as it does with GRE.
        let ends = format!("local {} remote {} srcport 49152 49153 dstport 4789", IPV4[own], IPV4[other]);
        let server = host(way, NAMES[own]);
        server.ip(&format!("link add vxlan0 up type vxlan id 1 {ends}")).unwrap();
        server.ip(&format!("address add 10.99.0.{}/24 dev vxlan0", own + 1)).unwrap();
    }
    let london = host(way, "london");
    save_and_restore_marks(&london);
    block(way, "th dport 4789");
    let ping = || london.sh(&format!("ping -c1 -W{} 10.99.0.2", DEADLINE.as_secs()));
    ping().unwrap();

    // The agent's packet opens a new entry, as it does after the tunnel has been idle.
    london.sh("conntrack -D -p udp --dport 4789").unwrap();
    let of_agent = london.run(|| Socket::new(Domain::IPV4, Type::DGRAM, None)).unwrap();
    of_agent.set_mark(MarkMask::default().own()).unwrap();
    of_agent.send_to(b"probe", &echo_address("10.99.0.2").into()).unwrap();
    ping().unwrap();
}

// accepts: 116-5
#[test]
fn an_ingress_qdisc_stays_and_its_traffic_takes_the_wire() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let tokyo = host(&way, "tokyo");
    tokyo.sh("tc qdisc add dev wan0 ingress").unwrap();
    way.type_in("london", "arctic up --name london --inline").unwrap();
    let said = way.type_in("tokyo", "arctic up --name tokyo --inline --join INVITATION").unwrap();
    assert!(Vec::from_iter(said.split_whitespace()).join(" ").contains("wan0 has an ingress qdisc"), "{said}");
    wait_until_each_sees_the_other(&way, IPV4);
    assert!(traffic_control(&tokyo).contains("qdisc ingress"));

    tokyo.sh("tc qdisc delete dev wan0 ingress").unwrap();
    wait_until_routed(&way);
}

// accepts: 116-6
#[test]
fn only_the_other_flag_changes_the_mode_and_the_servers_reach_each_other_meanwhile() {
    require!(PRODUCT);
    let mut way = inline_pair();
    let refused = way.type_in("london", "arctic up --inline --fail-closed").unwrap_err();
    assert!(refused.to_string().contains("--host-to-host"), "{refused}");
    let repeated = way.shell("london").json::<Value>(&["up", "--inline", "--no-invite"]).unwrap();
    assert_eq!(repeated["changed"], false);

    for flag in ["--host-to-host", "--inline"] {
        for name in NAMES {
            way.shell(name).ok(&["up", flag, "--no-invite"]).unwrap();
            wait_until_each_sees_the_other(&way, IPV4);
        }
        way.shell("london").ok(&["up", "--no-invite"]).unwrap();
        wait_until_routed(&way);
        let is_inline = || host(&way, "london").kernel_state().unwrap().contains("arctic_inline");
        eventually("london has the new mode", DEADLINE, || is_inline() == (flag == "--inline"));
    }
}
