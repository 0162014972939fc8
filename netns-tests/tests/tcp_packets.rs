//! Tests routes that carry TCP as packets, without the proxy (dataplane.md §3). The comparison test covers the firewalls of the
//! two gateways.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::company::{Company, Site, address};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from_within, trickle_during};
use netns_tests::topology::{API_PORT, at, is_alias};
use netns_tests::world::{
    ATTEMPT, DEADLINE, ECHO_PORT, MIRROR_PORT, PRODUCT, SHORT, connections, eventually, metric, wait,
};
use serde_json::Value;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

const OFFICE_NET: &str = "10.71.1.0/24";
const SERVICE: &str = "packets";
const BGP_PORT: u16 = 179;

/// An office with an echo server, and a branch behind NAT. They route each other's offers through the proxy.
struct Sites {
    _echo: TcpService,
    office: Site,
    branch: Site,
    company: Company,
}

impl Sites {
    fn new(name: &str) -> Sites {
        let mut company = Company::new(name).unwrap();
        let (office, branch) = (company.site(1, false).unwrap(), company.site(2, true).unwrap());
        company.found(&office).unwrap();
        branch.join(&office, &[]).unwrap();
        wait("the offers are routed", DEADLINE, || branch.reaches(1).and(office.reaches(2)).map(drop));
        // The agents also try to reach each other at their inner addresses.
        count(&company.internet, "clear", "prerouting", "ip daddr 10.71.0.0/16 tcp dport != { 8080, 61000 }");
        Sites { _echo: TcpService::echo(&office.host, at(address(1, 2), ECHO_PORT)).unwrap(), office, branch, company }
    }

    /// Like [`Self::new`], but the branch sends TCP to the office as packets, by a service with these further flags.
    fn with_packets(name: &str, flags: &[&str]) -> Sites {
        let sites = Sites::new(name);
        serve(&sites.branch, "site1", OFFICE_NET, flags);
        wait_for_packets(&sites.branch, address(1, 2), address(1, 1));
        sites
    }

    fn connect(&self) -> TcpStream {
        let mut stream = self.branch.host.run(|| TcpStream::connect(at(address(1, 2), ECHO_PORT))).unwrap();
        echoes(&mut stream);
        stream
    }

    #[track_caller]
    fn assert_nothing_left_in_clear(&self) {
        assert_eq!(counted(&self.company.internet, "clear"), 0);
    }
}

fn serve(source: &Site, target: &str, network: &str, flags: &[&str]) {
    let create = ["services", "create", "--name", SERVICE, "--target-peer", target, "--tcp-as-packets"];
    source.cli.ok(&[&create, flags].concat()).unwrap();
    source.cli.ok(&["routes", "add", network, "--service", SERVICE, "--wait"]).unwrap();
}

/// Waits until a connection of the site's host reaches a mirror from the address `seen`, without passing the site's proxy.
#[track_caller]
fn wait_for_packets(site: &Site, server: IpAddr, seen: IpAddr) {
    wait_for_packets_from(site, server, |found| found == seen);
}

#[track_caller]
fn wait_for_packets_from(site: &Site, server: IpAddr, is_expected: impl Fn(IpAddr) -> bool) {
    wait("TCP is carried as packets", DEADLINE, || {
        let proxied = connections(&site.gateway, "opened");
        let found = seen_from_within(&site.host, at(server, MIRROR_PORT), ATTEMPT)?;
        ensure!(is_expected(found), "the server sees {found}");
        ensure!(connections(&site.gateway, "opened") == proxied, "the proxy has taken the connection");
        Ok(())
    });
}

#[track_caller]
fn echoes(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(&[7; 20_000]).unwrap();
    stream.read_exact(&mut [0; 20_000]).unwrap();
}

#[track_caller]
fn assert_is_reset(sites: &Sites, mut stream: TcpStream) {
    stream.write_all(b"secret").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    sites.assert_nothing_left_in_clear();
}

fn add_rule(host: &Host, table: &str, hook: &str, rule: &str) {
    host.sh(&format!("nft 'table inet {table} {{ chain c {{ type filter hook {hook} priority 0; {rule}; }}; }}'"))
        .unwrap();
}

fn count(host: &Host, name: &str, hook: &str, packets: &str) {
    add_rule(host, name, hook, &format!("{packets} counter"));
}

fn counted(host: &Host, name: &str) -> u64 {
    let table = host.sh(&format!("nft list table inet {name}")).unwrap();
    table.split_once("counter packets ").unwrap().1.split(' ').next().unwrap().parse().unwrap()
}

/// Returns a socket that signs its segments for an IPv4 peer, and accepts only signed ones from it (RFC 2385).
fn signing_socket(host: &Host, peer: IpAddr) -> Socket {
    const KEY: &[u8] = b"a key for BGP";
    let IpAddr::V4(peer) = peer else { panic!("{peer} is not an IPv4 address") };
    // This is `struct tcp_md5sig`: the peer's address, the length of the key, and the key.
    let mut option = [0u8; 216];
    option[..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
    option[4..8].copy_from_slice(&peer.octets());
    option[130..132].copy_from_slice(&(KEY.len() as u16).to_ne_bytes());
    option[136..][..KEY.len()].copy_from_slice(KEY);
    let socket = host.run(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap();
    let (fd, length) = (socket.as_raw_fd(), option.len() as libc::socklen_t);
    // SAFETY: the pointer and the length describe `option`, which outlives the call.
    let status = unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_MD5SIG, option.as_ptr().cast(), length) };
    assert_eq!(status, 0, "{}", std::io::Error::last_os_error());
    socket
}

/// Opens a signed connection, and returns the ends of the client and of the server.
fn connect_signed((client, from): (&Host, IpAddr), (server, to): (&Host, IpAddr)) -> [TcpStream; 2] {
    let (listener, socket) = (signing_socket(server, from), signing_socket(client, to));
    listener.set_reuse_address(true).unwrap();
    listener.bind(&at(to, BGP_PORT).into()).unwrap();
    listener.listen(1).unwrap();
    socket.bind(&at(from, 0).into()).unwrap();
    socket.connect_timeout(&at(to, BGP_PORT).into(), DEADLINE).unwrap();
    [socket.into(), listener.accept().unwrap().0.into()]
}

/// Sends data in both directions, beginning with the server.
#[track_caller]
fn converse([client, server]: &[TcpStream; 2]) {
    for (mut from, mut to) in [(server, client), (client, server)] {
        to.set_read_timeout(Some(DEADLINE)).unwrap();
        from.write_all(&[7; 5000]).unwrap();
        to.read_exact(&mut [0; 5000]).unwrap();
    }
}

#[test]
fn one_route_carries_packets_beside_the_proxy_and_the_cli_and_compose_show_it() {
    require!(PRODUCT);
    let sites = Sites::new("packets-cli");
    let (branch, cli) = (&sites.branch, &sites.branch.cli);
    let mut proxied = sites.connect();
    let mirror = format!("tcp/{MIRROR_PORT}");
    cli.ok(&["routes", "add", OFFICE_NET, "--via", "site1", "--ports", &mirror, "--tcp-as-packets", "--wait"]).unwrap();
    wait_for_packets(branch, address(1, 2), address(1, 1));
    assert_eq!(seen_from_within(&branch.gateway, at(address(1, 2), MIRROR_PORT), DEADLINE).unwrap(), address(1, 1));
    echoes(&mut proxied);
    let before = connections(&branch.gateway, "opened");
    sites.connect();
    eventually("another port passes the proxy", DEADLINE, || connections(&branch.gateway, "opened") > before);

    for (port, plane) in [(MIRROR_PORT, "iptun"), (ECHO_PORT, "tproxy")] {
        let packet = ["--src", "10.71.2.2", "--dst", "10.71.1.2", "--proto", "tcp", "--dport", &port.to_string()];
        let explained: Value = cli.json(&[&["routes", "explain"][..], &packet].concat()).unwrap();
        assert_eq!(explained["plane"], plane);
        assert_eq!(explained["message"].as_str().unwrap().contains("as packets"), plane == "iptun", "{explained}");
    }

    let file = sites.company.lab.scratch().join("cluster.yaml");
    let file = file.to_str().unwrap();
    cli.ok(&["compose", "export", "--file", file]).unwrap();
    let has_packets = || cli.json::<Value>(&["services", "get", "site2-to-site1"]).unwrap()["tcp_as_packets"] == true;
    assert!(has_packets());
    cli.ok(&["services", "update", "site2-to-site1", "--no-tcp-as-packets"]).unwrap();
    assert!(!has_packets());
    cli.ok(&["compose", "apply", file, "--yes"]).unwrap();
    assert!(has_packets());
    let refused = cli.run(&["services", "update", "site2-to-site1", "--requires-interface"]).unwrap();
    assert!(refused.stderr.contains("cannot carry TCP as packets"), "{}", refused.stderr);
    sites.assert_nothing_left_in_clear();
}

#[test]
fn quotas_at_both_gateways_see_every_reply_and_keepalives_reach_the_server() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-quota", &[]);
    for gateway in [&sites.branch.gateway, &sites.office.gateway] {
        let mut stream = sites.connect();
        let replies = format!("tcp dport {}", stream.local_addr().unwrap().port());
        add_rule(gateway, "allowance", "forward", &format!("{replies} quota over 30 kbytes counter drop"));
        echoes(&mut stream);
        assert_eq!(counted(gateway, "allowance"), 0);
        stream.write_all(&[7; 20_000]).unwrap();
        eventually("the quota drops replies", DEADLINE, || counted(gateway, "allowance") > 0);
        stream.set_read_timeout(Some(SHORT)).unwrap();
        assert_eq!(stream.read_exact(&mut [0; 20_000]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }

    let mut stream = sites.connect();
    add_rule(&sites.office.host, "dead", "input", "meta l4proto tcp drop");
    let second = Duration::from_secs(1);
    let keepalive = TcpKeepalive::new().with_time(second).with_interval(second).with_retries(1);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::TimedOut);
    sites.assert_nothing_left_in_clear();
}

#[test]
fn the_command_test_agrees_with_a_client_of_such_a_route() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-test", &[]);
    let test = |port: u16, client: &[&str]| -> Value {
        let output = sites.branch.cli.run(&[&["test", "-j", &format!("10.71.1.2:{port}")], client].concat()).unwrap();
        serde_json::from_str(&output.stdout).unwrap()
    };
    let client = ["--src", "10.71.2.2"];
    assert_eq!(test(BGP_PORT, &client)["refused_by"], "server");
    // This rule would stop only the proxy's connection.
    add_rule(&sites.office.gateway, "own", "output", &format!("tcp dport {ECHO_PORT} drop"));
    for result in [test(ECHO_PORT, &client), test(ECHO_PORT, &[])] {
        assert_eq!(result["result"], "open", "{result}");
    }
    for (gateway, refuser) in [(&sites.branch.gateway, "firewall"), (&sites.office.gateway, "target")] {
        add_rule(gateway, "replies", "forward", &format!("tcp sport {MIRROR_PORT} drop"));
        let result = test(MIRROR_PORT, &client);
        assert_eq!(result["refused_by"], refuser, "{result}");
        gateway.sh("nft delete table inet replies").unwrap();
    }
}

/// A firewall that saves and restores whole marks does this to a reply that arrives while a request is on its way.
#[test]
fn a_reply_that_is_given_the_fwmark_of_its_request_reaches_the_client() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-restored", &[]);
    let (gateway, mut stream) = (&sites.branch.gateway, sites.connect());
    // This is the fwmark with which the first service of the branch leads into the tunnel.
    add_rule(gateway, "restoring", "prerouting", r#"iifname "arctic-tun*" meta mark set 0x80100000"#);
    echoes(&mut stream);
    sites.branch.host.sh(&format!("ping -c 1 -w 30 {}", address(1, 2))).unwrap();
    sites.assert_nothing_left_in_clear();
}

#[test]
fn packets_pass_in_the_capture_mode_input_and_the_delivery_mode_output() {
    require!(PRODUCT);
    let sites = Sites::new("packets-modes");
    sites.branch.cli.ok(&["capture", "set", "input"]).unwrap();
    sites.office.cli.ok(&["capture", "set", "--delivery", "output"]).unwrap();
    serve(&sites.branch, "site1", OFFICE_NET, &[]);
    wait_for_packets(&sites.branch, address(1, 2), address(1, 1));
    sites.connect();
    sites.office.reaches(2).unwrap();
    sites.assert_nothing_left_in_clear();
}

#[test]
fn signed_connections_with_kept_addresses_outlast_reloads_and_a_crash_beside_those_of_the_proxy() {
    require!(PRODUCT);
    let mut sites = Sites::new("packets-signed");
    sites.office.cli.ok(&["sites", "update", "--keep-addresses"]).unwrap();
    serve(&sites.branch, "site1", OFFICE_NET, &[]);
    wait_for_packets(&sites.branch, address(1, 2), address(2, 2));
    let Sites { office, branch, .. } = &sites;
    let signed = [
        connect_signed((&branch.host, address(2, 2)), (&office.host, address(1, 2))),
        connect_signed((&branch.gateway, address(2, 1)), (&office.gateway, address(1, 1))),
    ];
    // The branch now has the proxy's connections from the office's addresses, whose replies match its route for packets.
    branch.cli.ok(&["sites", "update", "--keep-addresses"]).unwrap();
    let _mirror = TcpService::mirror(&branch.gateway, at(address(2, 1), MIRROR_PORT)).unwrap();
    for server in [address(2, 1), address(2, 2)] {
        eventually("the proxy keeps the address", DEADLINE, || {
            seen_from_within(&office.host, at(server, MIRROR_PORT), ATTEMPT).is_ok_and(|seen| seen == address(1, 2))
        });
    }
    signed.iter().for_each(converse);
    let mut draining = vec![];
    for site in [&mut sites.office, &mut sites.branch] {
        draining.push(site.agent.reload().unwrap());
        signed.iter().for_each(converse);
    }
    sites.assert_nothing_left_in_clear();

    // After a crash, only conntrack knows the flows that the servers' segments belong to.
    let settings = sites.branch.agent.settings().clone();
    sites.branch.agent.kill().unwrap();
    let _restarted = Agent::start(&sites.branch.gateway, settings).unwrap();
    signed.iter().for_each(converse);
}

#[test]
fn a_busy_connection_outlasts_reloads_of_its_source_peer() {
    require!(PRODUCT);
    let mut sites = Sites::with_packets("packets-busy", &[]);
    let streams = [(); 32].map(|()| sites.connect());

    let mut draining = vec![];
    for _ in 0..3 {
        draining.push(trickle_during(&streams, || {
            let old = sites.branch.agent.reload().unwrap();
            wait("the new process serves the API", DEADLINE, || sites.branch.cli.ok(&["services", "list"]).map(drop));
            wait_for_packets(&sites.branch, address(1, 2), address(1, 1));
            old
        }));
    }

    streams.into_iter().for_each(|mut stream| echoes(&mut stream));
    sites.assert_nothing_left_in_clear();
}

#[test]
fn the_policy_applies_and_neither_a_port_forward_nor_an_invalid_segment_gets_past_the_target() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-policy", &[]);
    let Sites { office, branch, .. } = &sites;
    let opens = |to: SocketAddr| branch.host.run(|| TcpStream::connect_timeout(&to, SHORT)).is_ok();
    let _mirror = TcpService::mirror(&office.gateway, at(address(1, 1), MIRROR_PORT)).unwrap();
    wait_for_packets_from(branch, address(1, 1), is_alias);
    let forward = "type nat hook prerouting priority dstnat; ip daddr 10.71.1.9 dnat to 10.71.1.1";
    office.gateway.sh(&format!("nft 'table ip ports {{ chain c {{ {forward}; }}; }}'")).unwrap();
    wait_for_packets_from(branch, address(1, 9), is_alias);
    assert!(!opens(at(address(1, 1), API_PORT)) && !opens(at(address(1, 9), API_PORT)));

    // Without its conntrack entry, a FIN is invalid, and NAT leaves its alias in place.
    count(&office.host, "aliases", "input", "ip saddr 251.97.0.0/16");
    let stream = sites.connect();
    count(&office.gateway, "invalid", "prerouting", "ct state invalid ip saddr 251.97.0.0/16");
    office.gateway.sh("sysctl net.netfilter.nf_conntrack_tcp_loose=0 && conntrack -D -p tcp -d 10.71.1.2").unwrap();
    drop(stream);
    eventually("the segment arrives", DEADLINE, || counted(&office.gateway, "invalid") > 0);
    let mut stream = sites.connect();
    assert_eq!(counted(&office.host, "aliases"), 0);

    office.cli.ok(&["policy", "allow", "--ports", &format!("tcp/{MIRROR_PORT}")]).unwrap();
    eventually("the policy stops new connections", DEADLINE, || {
        !opens(at(address(1, 2), ECHO_PORT)) && metric(&office.gateway, "arctic_", &["tunnel_policy"]) > 0
    });
    stream.set_read_timeout(Some(SHORT)).unwrap();
    stream.write_all(b"denied").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    wait_for_packets(branch, address(1, 2), address(1, 1));
}

#[test]
fn a_connection_outlasts_a_change_of_the_setting_and_is_reset_when_its_route_goes() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-change", &[]);
    let cli = &sites.branch.cli;
    let mut stream = sites.connect();
    cli.ok(&["services", "update", SERVICE, "--no-tcp-as-packets", "--wait"]).unwrap();
    echoes(&mut stream);
    sites.assert_nothing_left_in_clear();

    // A connection of the proxy stays there.
    let mut proxied = sites.connect();
    cli.ok(&["services", "update", SERVICE, "--tcp-as-packets", "--wait"]).unwrap();
    echoes(&mut proxied);
    cli.ok(&["sites", "accept-routes", "false"]).unwrap();
    cli.ok(&["routes", "add", "10.71.9.0/24", "--service", SERVICE]).unwrap();
    wait_for_packets(&sites.branch, address(1, 2), address(1, 1));
    let stream = sites.connect();
    cli.ok(&["routes", "delete", OFFICE_NET, "--service", SERVICE, "--yes", "--wait"]).unwrap();
    eventually("the route is gone", DEADLINE, || !sites.branch.routes(1).unwrap());
    assert_is_reset(&sites, stream);
}

#[test]
fn a_connection_does_not_go_on_in_clear_after_the_last_route_of_its_host() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-last", &[]);
    let (cli, gateway, mut stream) = (&sites.branch.cli, &sites.branch.gateway, sites.connect());
    cli.ok(&["sites", "accept-routes", "false"]).unwrap();
    cli.ok(&["services", "delete", SERVICE, "--yes", "--wait"]).unwrap();
    eventually("the route is gone", DEADLINE, || !sites.branch.routes(1).unwrap());
    let segments = format!("tcp dport {ECHO_PORT} tcp flags & psh != 0");
    let chain = format!("chain c {{ type filter hook postrouting priority 10; {segments} counter; }}");
    gateway.sh(&format!("nft 'table inet left {{ {chain}; }}'")).unwrap();
    stream.write_all(b"secret").unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(counted(gateway, "left"), 0);
}

#[test]
fn a_connection_whose_route_falls_to_the_proxy_goes_on_in_the_capture_mode_input() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-fall", &[]);
    let cli = &sites.branch.cli;
    cli.ok(&["capture", "set", "input", "--wait"]).unwrap();
    let mut stream = sites.connect();
    cli.ok(&["routes", "delete", OFFICE_NET, "--service", SERVICE, "--yes", "--wait"]).unwrap();
    echoes(&mut stream);
    sites.assert_nothing_left_in_clear();
}

#[test]
fn a_fail_closed_route_sends_nothing_in_clear_and_its_connections_outlast_restarts() {
    require!(PRODUCT);
    let sites = Sites::with_packets("packets-closed", &["--fail-closed"]);
    let mut stream = sites.connect();
    let Sites { _echo, office, branch, company } = sites;
    let mut restarted = vec![];
    for (agent, gateway) in [(branch.agent, &branch.gateway), (office.agent, &office.gateway)] {
        let settings = agent.settings().clone();
        // A stopped target has no NAT rules, so its kernel would respond to a retransmission of the server with a reset.
        eventually("the server has no data in flight", DEADLINE, || {
            !office.host.sh(&format!("ss -tni state established sport {ECHO_PORT}")).unwrap().contains("unacked")
        });
        agent.stop().unwrap();
        stream.write_all(b"?").unwrap();
        assert!(seen_from_within(&branch.host, at(address(1, 2), MIRROR_PORT), SHORT).is_err());
        restarted.push(Agent::start(gateway, settings).unwrap());
        stream.read_exact(&mut [0]).unwrap();
        echoes(&mut stream);
    }
    assert_eq!(counted(&company.internet, "clear"), 0);
}

#[test]
fn a_hub_passes_packets_on_by_a_route_that_uses_the_proxy() {
    require!(PRODUCT);
    let mut sites = Sites::new("packets-hub");
    let far = sites.company.site(3, false).unwrap();
    far.join(&sites.office, &[]).unwrap();
    let hub = &sites.office;
    wait("the hub reaches the far site", DEADLINE, || hub.reaches(3).map(drop));
    wait("the branch routes the far site", DEADLINE, || sites.branch.reaches(3).map(drop));
    let before = counted(&sites.company.internet, "clear");
    serve(&sites.branch, "site1", "10.71.3.0/24", &[]);
    count(&hub.gateway, "passed", "forward", r#"iifname "arctic-tun*" oifname "arctic-tun*" tcp flags fin"#);
    wait_for_packets(&sites.branch, address(3, 2), address(3, 1));
    eventually("the hub forwards whole connections", DEADLINE, || counted(&hub.gateway, "passed") > 0);

    let proxied = connections(&hub.gateway, "opened");
    let refused = sites.branch.host.run(|| TcpStream::connect(at(address(3, 2), ECHO_PORT))).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    let _echo = TcpService::echo(&far.host, at(address(3, 2), ECHO_PORT)).unwrap();
    echoes(&mut sites.branch.host.run(|| TcpStream::connect(at(address(3, 2), ECHO_PORT))).unwrap());
    assert_eq!(connections(&hub.gateway, "opened"), proxied);

    // In the other arrangement, the hub's proxy opens a connection that continues as packets.
    hub.cli.ok(&["routes", "add", "10.71.3.0/24", "--via", "site3", "--tcp-as-packets", "--wait"]).unwrap();
    sites.branch.cli.ok(&["services", "update", SERVICE, "--no-tcp-as-packets", "--wait"]).unwrap();
    count(&far.gateway, "delivered", "forward", "tcp flags fin");
    assert_eq!(seen_from_within(&sites.branch.host, at(address(3, 2), MIRROR_PORT), DEADLINE).unwrap(), address(3, 1));
    eventually("the far gateway forwards whole connections", DEADLINE, || counted(&far.gateway, "delivered") > 0);
    assert_eq!(counted(&sites.company.internet, "clear"), before);
}

#[test]
fn a_fallback_target_takes_over() {
    require!(PRODUCT);
    let mut sites = Sites::new("packets-fallback");
    let spare = sites.company.site(3, false).unwrap();
    spare.join(&sites.office, &[]).unwrap();
    let server = IpAddr::from([198, 18, 0, 1]);
    sites.company.internet.ip(&format!("address add {server} dev lo")).unwrap();
    let _mirror = TcpService::mirror(&sites.company.internet, at(server, MIRROR_PORT)).unwrap();
    wait("the branch knows the fallback", DEADLINE, || sites.branch.reaches(3).map(drop));
    for target in [&spare, &sites.office] {
        target.cli.ok(&["policy", "allow", "--to", "198.18.0.0/24", "--wait"]).unwrap();
    }
    serve(&sites.branch, "site3", "198.18.0.0/24", &["--or", "site1"]);
    wait_for_packets(&sites.branch, server, [10, 70, 3, 2].into());
    spare.agent.stop().unwrap();
    wait_for_packets(&sites.branch, server, [10, 70, 1, 2].into());
}
