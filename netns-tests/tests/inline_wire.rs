//! Tests on the kernel that inline servers carry only what the wire would pass, and only where that helps (sites.md §4).

use crate::inline::{
    assert_echoes, block, connect, host, inline_pair, join, sites, start_echo, wait_for_output, wait_until_routed,
};
use crate::two_servers::{IPV4, IPV6, NAMES, wait_until_each_sees_the_other};
use netns_tests::datagram::ask_udp;
use netns_tests::deadline::{DEADLINE, eventually};
use netns_tests::house::{Mirror, PORT, sources, wait_for_source};
use netns_tests::lab::Host;
use netns_tests::recipe::Way;
use netns_tests::world::PRODUCT;
use std::net::SocketAddr;

fn nft(host: &Host, commands: &str) {
    host.sh(&format!("nft '{commands}'")).unwrap();
}

/// Makes the Internet count the matching packets.
fn count_on_wire(way: &Way, matching: &str) {
    let chain = format!("type filter hook forward priority -10; {matching} counter");
    nft(way.internet(), &format!("table inet seen {{ chain forward {{ {chain}; }}; }}"));
}

fn counted(host: &Host) -> u64 {
    let listed = host.sh("nft list table inet seen").unwrap();
    listed.split("counter packets ").nth(1).and_then(|rest| rest.split(' ').next()?.parse().ok()).unwrap()
}

fn assert_carried_connections_fall_to_the_wire(way: &Way) {
    count_on_wire(way, "tcp dport 7000 meta length > 100");
    let _echoes = [IPV4[1], IPV6[1]].map(|address| start_echo(way, address));
    let streams = [IPV4[1], IPV6[1]].map(|address| connect(way, address));
    assert_eq!(counted(way.internet()), 0, "the connections have begun on the wire");

    way.shell("tokyo").ok(&["down", "--wait"]).unwrap();
    eventually("london uses the wire", DEADLINE, || !sites(way, "london").contains("routed"));
    streams.iter().for_each(assert_echoes);
    assert!(counted(way.internet()) > 0);
}

// accepts: 127-1
#[test]
fn a_port_that_the_provider_closes_stays_closed_and_one_that_it_opens_is_carried() {
    require!(PRODUCT);
    let way = inline_pair();
    let [london, tokyo] = NAMES.map(|name| host(&way, name));
    let _mirrors = [IPV4[1], IPV6[1]].map(|address| Mirror::start(&tokyo, address).unwrap());

    let rules = format!("ct state established accept; meta l4proto {{ tcp, udp }} th dport {PORT} drop");
    nft(
        way.internet(),
        &format!("table inet group {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}"),
    );
    for address in [IPV4[1], IPV6[1]] {
        assert!(sources(&london, address).iter().all(Result::is_err), "{address} is reached");
    }
    wait_for_output(&way, "london", &["status"], "because its probe has not reached tokyo");
    for protocol in ["tcp", "udp"] {
        let refused = ["flows", "--state", "refused", "-o", "wide"];
        wait_for_output(&way, "london", &refused, &format!("probably blocks it {protocol}"));
    }

    nft(way.internet(), "delete table inet group");
    block(&way, &format!("th dport {PORT}"));
    wait_for_source(&london, IPV4[1], IPV4[0]);
    wait_for_source(&london, IPV6[1], IPV6[0]);
}

// accepts: 127-6
#[test]
fn a_network_manager_cannot_route_by_the_device() {
    require!(PRODUCT);
    let way = inline_pair();
    let london = host(&way, "london");
    let device = "$(ip -br link | grep -o '^arctic-w[0-9]*')";
    london.sh(&format!("ip address add 169.254.1.1/16 dev {device} && ip route prepend default dev {device}")).unwrap();

    eventually("the routes have gone", DEADLINE, || !london.sh("ip -4 route").unwrap().contains("arctic-w"));
    assert!(london.sh("ip -4 route").unwrap().contains("default via"));
}

// accepts: 127-1
#[test]
fn a_carried_packet_has_the_hop_limit_that_the_wire_would_have_left() {
    require!(PRODUCT);
    let way = inline_pair();
    count_on_wire(&way, "meta l4proto { icmp, ipv6-icmp } meta length > 100");
    for address in [IPV4[1], IPV6[1]] {
        let said =
            host(&way, "london").sh(&format!("ping -c 2 -i 0.2 -s 200 -W {} {address}", DEADLINE.as_secs())).unwrap();
        assert!(said.contains("icmp_seq=2 ttl=63 "), "{said}");
    }
    assert_eq!(counted(way.internet()), 0);
}

// accepts: 127-2
#[test]
fn near_servers_use_the_wire_without_a_warning_and_no_open_connection_ends_by_the_change() {
    require!(PRODUCT);
    let way = inline_pair();
    let _echoes = [IPV4[1], IPV6[1]].map(|address| start_echo(&way, address));
    // The wire passes the connection of IPv4 in mid-stream, but not that of IPv6.
    block(&way, "meta nfproto ipv6 th dport 7000");
    let streams = [IPV4[1], IPV6[1]].map(|address| connect(&way, address));

    NAMES.iter().for_each(|name| _ = way.shell(name).ok(&["sites", "update", "--no-carry-near"]).unwrap());
    eventually("both are near", DEADLINE, || {
        NAMES.iter().all(|name| sites(&way, name).matches(" is near").count() == 2)
    });
    count_on_wire(&way, "meta nfproto ipv4 tcp dport 7000 meta length > 100");
    eventually("the connection of IPv4 is on the wire", DEADLINE, || {
        streams.iter().for_each(assert_echoes);
        counted(way.internet()) > 0
    });
    way.check_health().unwrap();

    way.shell("tokyo").ok(&["sites", "update", "--carry-near"]).unwrap();
    wait_until_routed(&way);
    streams.iter().for_each(assert_echoes);
}

// accepts: 126-2
#[test]
fn a_young_connection_falls_to_the_wire_through_a_stateful_provider() {
    require!(PRODUCT);
    let way = inline_pair();
    let chain = "type filter hook forward priority 0; ct state invalid drop";
    nft(way.internet(), &format!("table inet group {{ chain forward {{ {chain}; }}; }}"));
    assert_carried_connections_fall_to_the_wire(&way);
}

// accepts: 126-2, 127-2
#[test]
fn a_connection_falls_to_a_wire_that_clamps_the_mss_and_drops_larger_packets() {
    require!(PRODUCT);
    let way = inline_pair();
    let rules = "tcp flags & syn == syn tcp option maxseg size set 1240; meta length > 1300 drop";
    nft(
        way.internet(),
        &format!("table inet narrow {{ chain forward {{ type filter hook forward priority 0; {rules}; }}; }}"),
    );
    assert_carried_connections_fall_to_the_wire(&way);
}

// accepts: 127-5
#[test]
fn a_connection_that_the_wire_stops_outlasts_a_direct_route_and_a_reload() {
    require!(PRODUCT);
    let mut way = inline_pair();
    block(&way, "th dport 7000");
    let _echo = start_echo(&way, IPV4[1]);
    let stream = connect(&way, IPV4[1]);

    let (london, to_tokyo) = (way.shell("london"), format!("{}/32", IPV4[1]));
    london.ok(&["routes", "add", &to_tokyo, "--via", "tokyo", "--ports", "tcp/7000", "--direct", "--wait"]).unwrap();
    eventually("the connection is kept", DEADLINE, || {
        london.host().sh("nft list set inet arctic_inline kept4").unwrap().contains("7000")
    });
    way.check_health().unwrap();
    way.agent("london").reload().unwrap().process().wait(DEADLINE).unwrap().expect("the old process ends");
    assert_echoes(&stream);
}

// accepts: 127-2
#[test]
fn a_connection_that_the_wire_stops_outlasts_a_reload_and_a_later_direct_route() {
    require!(PRODUCT);
    let mut way = inline_pair();
    block(&way, "th dport 7000");
    let _echo = start_echo(&way, IPV4[1]);
    let stream = connect(&way, IPV4[1]);
    assert_echoes(&stream);
    way.agent("london").reload().unwrap().process().wait(DEADLINE).unwrap().expect("the old process ends");

    let to_tokyo = format!("{}/32", IPV4[1]);
    way.shell("london").ok(&["routes", "add", &to_tokyo, "--via", "tokyo", "--direct", "--wait"]).unwrap();
    wait_for_output(&way, "london", &["sites", "list"], "a direct route covers it");
    assert_echoes(&stream);
}

// accepts: 127-5
#[test]
fn a_route_between_inline_servers_makes_no_tunnel_and_a_direct_one_leaves_its_port_on_the_wire() {
    require!(PRODUCT);
    let way = inline_pair();
    let (to_tokyo, ports) = (format!("{}/32", IPV4[1]), format!("tcp/{PORT},udp/{PORT}"));
    let add = |flags: &[&str]| {
        let added =
            way.shell("london").run(&[&["routes", "add", &to_tokyo, "--via", "tokyo", "--wait"], flags].concat());
        added.map(|said| assert!(!said.stderr.contains("Warning") && !said.stderr.contains("Error"), "{}", said.stderr))
    };
    add(&["--class", "background"]).unwrap();
    add(&["--ports", &ports, "--direct"]).unwrap();

    count_on_wire(&way, &format!("udp dport {PORT} udp length > 8"));
    block(&way, "th dport 7000");
    let _echo = start_echo(&way, IPV4[1]);
    let _stream = connect(&way, IPV4[1]);
    wait_for_output(&way, "london", &["flows", "-o", "wide"], "packets, because it has not sent in bulk");
    wait_until_each_sees_the_other(&way, IPV4);
    assert!(counted(way.internet()) > 0);

    for server in NAMES.map(|name| host(&way, name)) {
        assert_eq!(server.sh("cat /proc/sys/net/ipv4/ip_forward").unwrap().trim(), "0");
        assert!(!server.kernel_state().unwrap().contains("svc_"));
    }
}

// accepts: 127-5
#[test]
fn a_route_that_would_cut_off_the_inline_server_is_refused() {
    require!(PRODUCT);
    let way = inline_pair();
    let [london, tokyo] = NAMES.map(|name| way.shell(name));
    let add = |network| ["routes", "add", network, "--via", "tokyo", "--class", "background"];
    let assert_refused = |command: &[&str], server| {
        let said = Vec::from_iter(london.run(command).unwrap().stderr.split_whitespace()).join(" ");
        assert!(said.contains(&format!("name only {server}")), "{command:?}: {said}");
    };

    assert_refused(&add("203.0.113.0/24"), "203.0.113.20/32");
    assert_refused(&add("0.0.0.0/0"), "203.0.113.20/32");
    assert_refused(&add("2001:db8:2::/64"), "2001:db8:2::20/128");
    london.ok(&add("203.0.113.20/32")).unwrap();
    let widen = ["routes", "update", "--service", "london-to-tokyo", "--route", "1", "--dest-cidr", "203.0.113.0/24"];
    assert_refused(&widen, "203.0.113.20/32");

    tokyo.ok(&["policy", "allow", "--to", "203.0.113.77/32"]).unwrap();
    let within_policy = add("203.0.113.77/32");
    eventually("london knows the policy", DEADLINE, || {
        let said = london.run(&[&within_policy[..], &["--dry-run"]].concat()).unwrap().stderr;
        !said.contains("agreed") && !said.contains("Error")
    });
    assert_refused(&widen, "203.0.113.20/32");

    tokyo.ok(&["policy", "allow", "--to", "203.0.113.0/24"]).unwrap();
    eventually("the route is accepted", DEADLINE, || london.ok(&widen).is_ok());
}

// accepts: 127-5
#[test]
fn a_rule_for_the_internet_is_no_agreement_to_a_tunnel_to_the_server_itself() {
    require!(PRODUCT);
    let way = inline_pair();
    let [london, tokyo] = NAMES.map(|name| way.shell(name));
    let try_route = |network| ["routes", "add", network, "--via", "tokyo", "--dry-run"];
    // A dry run checks a route only if its service exists, so this creates one.
    london.ok(&["routes", "add", "2001:db8:2::20/128", "--via", "tokyo"]).unwrap();

    // A route for everything yields to the server's endpoint, so it needs no more than this rule.
    tokyo.ok(&["policy", "allow", "--to", "internet"]).unwrap();
    eventually("london knows the policy", DEADLINE, || london.ok(&try_route("0.0.0.0/0")).is_ok());

    let around_server = try_route("203.0.113.0/24");
    let said = Vec::from_iter(london.run(&around_server).unwrap().stderr.split_whitespace()).join(" ");
    assert!(said.contains("name only 203.0.113.20/32"), "{said}");
    let command = said.split('`').find_map(|quoted| quoted.strip_prefix("arctic ")).expect(&said);
    tokyo.ok(&Vec::from_iter(command.split(' '))).unwrap();
    eventually("the route is accepted", DEADLINE, || london.ok(&around_server).is_ok());

    // The rest of the route is still delivered when the server withdraws its agreement.
    london.ok(&["routes", "add", "203.0.113.0/24", "--via", "tokyo"]).unwrap();
    tokyo.ok(&["policy", "delete", "2", "--yes"]).unwrap();
    wait_for_output(&way, "tokyo", &["doctor"], "routes 203.0.113.20/32 to tokyo, which has not agreed");
    wait_for_output(&way, "london", &["status"], "degraded");

    // A direct route takes the server out of the tunnel again.
    london.ok(&["routes", "add", "203.0.113.20/32", "--direct"]).unwrap();
    eventually("tokyo passes its checks again", DEADLINE, || tokyo.ok(&["doctor"]).is_ok());
}

// accepts: 128-1
#[test]
fn doctor_names_the_target_whose_failure_degrades_the_status() {
    require!(PRODUCT);
    let way = inline_pair();
    let london = way.shell("london");
    london.ok(&["routes", "add", "192.0.2.0/24", "--via", "tokyo"]).unwrap();

    wait_for_output(&way, "london", &["status"], "degraded");
    wait_for_output(&way, "london", &["doctor"], "Checks fail on tokyo.");
}

// accepts: 128-2
#[test]
fn deleting_all_services_to_a_peer_leaves_the_automatic_one_without_an_error() {
    require!(PRODUCT);
    let way = inline_pair();
    let london = way.shell("london");
    london.ok(&["routes", "add", &format!("{}/32", IPV4[1]), "--via", "tokyo", "--direct"]).unwrap();

    london.ok(&["services", "delete", "--all", "--target-peer", "tokyo", "--yes"]).unwrap();
    let left = london.run(&["services", "list"]).unwrap().stdout;
    assert!(left.contains("auto-london-to-tokyo") && !left.contains(" london-to-tokyo"), "{left}");
}

// accepts: 128-2
#[test]
fn doctor_only_advises_to_delete_the_service_of_a_direct_route_whose_peer_has_left() {
    require!(PRODUCT);
    let way = inline_pair();
    way.shell("london").ok(&["routes", "add", &format!("{}/32", IPV4[1]), "--via", "tokyo", "--direct"]).unwrap();

    way.shell("tokyo").ok(&["remove-self", "--yes"]).unwrap();
    wait_for_output(&way, "london", &["doctor"], "arctic services delete");
    let said = way.shell("london").run(&["doctor"]).unwrap().stdout;
    assert!(!said.contains("routes add"), "{said}");
}

// accepts: 127-6
#[test]
fn carried_packets_skip_an_ingress_shaper_and_nothing_of_that_stays() {
    require!(PRODUCT);
    let mut way = inline_pair();
    let tokyo = host(&way, "tokyo");
    let shaper =
        "protocol ip u32 match ip dport 7000 0xffff match ip protocol 6 0xff action mirred egress redirect dev ifb0";
    tokyo.sh(&format!("ip link add ifb0 up type ifb && tc filter add dev wan0 ingress {shaper}")).unwrap();
    let filters = || tokyo.sh("tc filter show dev wan0 ingress").unwrap();
    eventually("Arctic's filter comes first", DEADLINE, || filters().contains(" bpf "));

    let _echo = start_echo(&way, IPV4[1]);
    let stream = connect(&way, IPV4[1]);
    let shaped = || tokyo.sh("ip -statistics link show ifb0 | sed -n 4p").unwrap();
    let before = shaped();
    assert_echoes(&stream);
    assert_eq!(shaped(), before);

    way.agent("tokyo").process().stop(DEADLINE).unwrap();
    assert!(!filters().contains(" bpf ") && filters().contains("mirred"), "{}", filters());
}

/// Asks tokyo's mirror in both families, through an Internet that passes neither the requests nor the replies in clear.
fn assert_datagrams_are_carried(way: &Way) {
    block(way, &format!("th dport {PORT}"));
    block(way, &format!("th sport {PORT}"));
    for [from, to] in [IPV4, IPV6] {
        let _mirror = Mirror::start(&host(way, "tokyo"), to).unwrap();
        let mirror = SocketAddr::new(to.parse().unwrap(), PORT);
        assert_eq!(ask_udp(&host(way, "london"), mirror, b"secret", DEADLINE).unwrap().to_string(), from);
    }
}

#[test]
fn a_flow_to_which_nat_gives_the_agents_udp_port_is_carried() {
    require!(PRODUCT);
    let way = inline_pair();
    let chain = format!("type nat hook postrouting priority srcnat; udp dport {PORT} masquerade to :51840");
    nft(&host(&way, "london"), &format!("table inet translated {{ chain postrouting {{ {chain}; }}; }}"));
    assert_datagrams_are_carried(&way);
}

/// VXLAN derives its source port from a hash of the inner flow, so any port can occur.
#[test]
fn a_tunnel_whose_source_port_is_the_agents_is_carried() {
    require!(PRODUCT);
    let way = inline_pair();
    for (own, other) in [(0, 1), (1, 0)] {
        let ends = format!("local {} remote {} srcport 51840 51841 dstport 4789", IPV4[own], IPV4[other]);
        let server = host(&way, NAMES[own]);
        server.ip(&format!("link add vxlan0 up type vxlan id 1 {ends}")).unwrap();
        server.ip(&format!("address add 10.99.0.{}/24 dev vxlan0", own + 1)).unwrap();
    }
    block(&way, "th dport 4789");
    host(&way, "london").sh(&format!("ping -c1 -W{} 10.99.0.2", DEADLINE.as_secs())).unwrap();
}

#[test]
fn the_agents_datagrams_stay_on_the_wire_if_firewalls_overwrite_their_fwmark_and_one_port() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    for name in NAMES {
        let chain = "type filter hook output priority mangle; meta mark set 0";
        nft(&host(&way, name), &format!("table inet unmarked {{ chain output {{ {chain}; }}; }}"));
    }
    let leaving = "chain leaving { type filter hook postrouting priority 0; udp sport 51840 udp sport set 40000; }";
    let arriving = "chain arriving { type filter hook prerouting priority raw; udp dport 40000 udp dport set 51840; }";
    nft(&host(&way, "london"), &format!("table inet moved {{ {leaving}; {arriving}; }}"));

    join(&mut way);
    wait_until_routed(&way);
    assert_datagrams_are_carried(&way);

    // A captured packet of an agent would count as use of the address, and so keep the challenges going.
    for name in NAMES {
        eventually(&format!("{name} is idle"), DEADLINE, || {
            let used =
                host(&way, name).sh("nft list set inet arctic_inline used4 && nft list set inet arctic_inline used6");
            !used.unwrap().contains("elements")
        });
    }
}
