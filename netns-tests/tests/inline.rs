//! Tests `up --inline` (sites.md §4) on the kernel. `two_servers` follows the guide, and `comparison` tries generated pairs.

use crate::leaks::pass;
use crate::two_servers::{IPV4, IPV6, NAMES, wait_until_each_sees_the_other};
use anyhow::ensure;
use arctic_core::wire::inline::PROBE_ID;
use arctic_host::kernel::MarkMask;
use netns_tests::datagram::ask_udp;
use netns_tests::deadline::{ATTEMPT, DEADLINE, eventually, wait};
use netns_tests::house::{Mirror, PORT, wait_for_source};
use netns_tests::lab::Host;
use netns_tests::recipe::Way;
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::world::PRODUCT;
use rustix::process::Signal;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

const ECHO_PORT: u16 = 7000;

/// Makes the Internet reject the packets of some ports, apart from probes, so that only Arctic can carry their flows.
pub(crate) fn block(way: &Way, ports: &str) {
    let rules = format!("{ports} tcp flags & syn == 0 reject; {ports} udp length > 8 reject");
    way.internet()
        .sh(&format!(
            "nft 'table inet closed {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}'"
        ))
        .unwrap();
}

pub(crate) fn host(way: &Way, name: &str) -> Host {
    way.shell(name).host().clone()
}

pub(crate) fn join(way: &mut Way) {
    way.type_in("london", "arctic up --name london --inline --carry-near").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --inline --carry-near --join INVITATION").unwrap();
}

pub(crate) fn inline_pair() -> Way {
    let mut way = Way::two_servers(false).unwrap();
    join(&mut way);
    wait_until_routed(&way);
    way
}

pub(crate) fn sites(way: &Way, name: &str) -> String {
    way.shell(name).ok(&["sites", "list"]).unwrap()
}

#[track_caller]
pub(crate) fn wait_until_routed(way: &Way) {
    for name in NAMES {
        wait(&format!("{name} carries both families"), DEADLINE, || {
            let list = sites(way, name);
            ensure!(list.matches(" routed ").count() == 2, "{list}");
            Ok(())
        });
    }
}

#[track_caller]
pub(crate) fn wait_for_output(way: &Way, name: &str, command: &[&str], text: &str) {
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

pub(crate) fn start_echo(way: &Way, address: &str) -> TcpService {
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

pub(crate) fn connect(way: &Way, address: &str) -> TcpStream {
    let stream = connect_with(&host(way, "london"), echo_address(address), |_| ()).unwrap();
    assert_echoes(&stream);
    stream
}

#[track_caller]
pub(crate) fn assert_echoes(mut stream: &TcpStream) {
    let sent = Vec::from_iter((0..2000u32).map(|n| (n % 251) as u8));
    stream.write_all(&sent).unwrap();
    let mut received = vec![0; sent.len()];
    stream.read_exact(&mut received).unwrap();
    assert!(received == sent);
}

#[track_caller]
fn assert_is_reset(mut stream: &TcpStream) {
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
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

// accepts: 116-2, 126-2
#[test]
fn each_connection_counts_as_one_and_outlasts_a_flush_a_pause_a_reload_and_a_crash() {
    require!(PRODUCT);
    let mut way = inline_pair();
    let rules = "table inet own { counter opened {}
        chain input { type filter hook input priority 0; tcp dport 7000 ct state new counter name opened; }; }";
    host(&way, "tokyo").sh(&format!("nft '{rules}'")).unwrap();
    let _echoes = [IPV4[1], IPV6[1]].map(|address| start_echo(&way, address));
    let streams = [IPV4[1], IPV6[1]].map(|address| connect(&way, address));
    assert!(host(&way, "tokyo").sh("nft list counter inet own opened").unwrap().contains("packets 2 "));

    for name in NAMES {
        host(&way, name).sh("nft flush ruleset").unwrap();
        streams.iter().for_each(assert_echoes);
        way.shell(name).ok(&["down"]).unwrap();
        streams.iter().for_each(assert_echoes);
        way.shell(name).ok(&["up"]).unwrap();
        way.agent(name).reload().unwrap().process().wait(DEADLINE).unwrap().expect("the old process ends");
        streams.iter().for_each(assert_echoes);
    }

    way.agent("tokyo").process().kill().unwrap();
    streams.iter().for_each(assert_echoes);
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
    let stream = connect(&way, IPV4[1]);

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
    assert!(!state.contains("arctic_inline") && !state.contains("arctic-w"), "{state}");
}

/// Returns near servers, whose traffic stays on the wire. `marker` then gives the mirror's requests the number of a probe.
fn near_pair_with_lookalikes(marker: impl FnOnce(&Way) -> Host, hook: &str) -> Way {
    let mut way = Way::two_servers(false).unwrap();
    way.type_in("london", "arctic up --name london --inline").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --inline --join INVITATION").unwrap();
    NAMES.iter().for_each(|name| wait_for_output(&way, name, &["sites", "list"], " is near"));

    let rules = format!("th dport {PORT} ip id set {PROBE_ID}; th dport {PORT} ip6 flowlabel set {PROBE_ID}");
    let table = format!("table inet alike {{ chain mark_all {{ type filter hook {hook} priority 0; {rules}; }}; }}");
    marker(&way).sh(&format!("nft '{table}'")).unwrap();
    way
}

#[test]
fn a_programs_packets_that_have_the_number_of_a_probe_pass_the_wire() {
    require!(PRODUCT);
    let way = near_pair_with_lookalikes(|way| host(way, "london"), "output");
    for [from, to] in [IPV4, IPV6] {
        let _mirror = Mirror::start(&host(&way, "tokyo"), to).unwrap();
        let (london, mirror) = (host(&way, "london"), SocketAddr::new(to.parse().unwrap(), PORT));
        assert_eq!(ask_udp(&london, mirror, b"", DEADLINE).unwrap().to_string(), from);
        assert_eq!(seen_from_within(&london, mirror, DEADLINE).unwrap().to_string(), from);
    }
}

#[test]
fn a_datagram_with_a_payload_is_never_taken_for_a_probe() {
    require!(PRODUCT);
    let way = near_pair_with_lookalikes(|way| way.internet().clone(), "forward");
    way.shell("tokyo").ok(&["down"]).unwrap();
    for [from, to] in [IPV4, IPV6] {
        let _mirror = Mirror::start(&host(&way, "tokyo"), to).unwrap();
        let mirror = SocketAddr::new(to.parse().unwrap(), PORT);
        assert_eq!(ask_udp(&host(&way, "london"), mirror, b"x", DEADLINE).unwrap().to_string(), from);
    }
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
    wait_for_output(&way, "london", &["sites", "list"], "192.0.2.7/32 tokyo failed");
    way.check_health().unwrap();

    let _echo = start_echo(&way, "203.0.113.21");
    let stream = connect(&way, "203.0.113.21");
    tokyo.ip("address delete 203.0.113.21/24 dev wan0").unwrap();
    eventually("the address is withdrawn", DEADLINE, || !sites(&way, "london").contains("203.0.113.21"));
    way.internet().ip("address add 203.0.113.21/32 dev lo").unwrap();
    (&stream).write_all(b"x").unwrap();
    assert_is_reset(&stream);
}

fn save_and_restore_marks(host: &Host) {
    let restore = "chain restore { type route hook output priority mangle; ct mark != 0 meta mark set ct mark; }";
    let save = "chain save { type filter hook postrouting priority mangle; ct mark set meta mark; }";
    host.sh(&format!("nft 'table inet marks {{ {restore}; {save}; }}'")).unwrap();
}

/// Conntrack reuses the entry of a connection that the server has reset, and with it any saved fwmark.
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

    for _ in 0..3 {
        let client = connect_with(&london, echo_address(IPV4[1]), keep_port).unwrap();
        let (server, _) = listener.accept().unwrap();
        pass(&client, &server).unwrap();
        pass(&server, &client).unwrap();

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
    way.type_in("london", "arctic up --name london --inline --carry-near").unwrap();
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
            let near = (flag == "--inline").then_some("--carry-near");
            way.shell(name).ok(&Vec::from_iter(["up", flag, "--no-invite"].into_iter().chain(near))).unwrap();
            wait_until_each_sees_the_other(&way, IPV4);
        }
        way.shell("london").ok(&["up", "--no-invite"]).unwrap();
        wait_until_routed(&way);
        let is_inline = || host(&way, "london").kernel_state().unwrap().contains("arctic_inline");
        eventually("london has the new mode", DEADLINE, || is_inline() == (flag == "--inline"));
    }
}
