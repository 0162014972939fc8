//! Tests Arctic alongside common firewall rule sets: which traffic passes, what the operator must allow, and that the
//! agent never changes foreign tables (dataplane.md §7).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::ensure;
use netns_tests::datagram::ask_udp;
use netns_tests::interfaces::sysctl;
use netns_tests::lab::{Host, Lab};
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{
    CLIENT, LONDON_LAN, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_V6, TwoSites, at,
};
use netns_tests::world::{
    ATTEMPT, DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, World, assert_carried, exit_towards, is_carried, wait,
};

/// The rules that a container engine writes with iptables: published ports, masquerading, and forwarding only for
/// containers. The chain `DOCKER-USER` has the operator's rules.
const CONTAINERS: &str = r#"
table ip nat {
    chain DOCKER {
        iifname "docker0" counter return
        iifname != "docker0" tcp dport 8081 counter dnat to 172.17.0.2:7000
    }
    chain PREROUTING {
        type nat hook prerouting priority dstnat; policy accept;
        fib daddr type local counter jump DOCKER
    }
    chain OUTPUT {
        type nat hook output priority -100; policy accept;
        ip daddr != 127.0.0.0/8 fib daddr type local counter jump DOCKER
    }
    chain POSTROUTING {
        type nat hook postrouting priority srcnat; policy accept;
        ip saddr 172.17.0.0/16 oifname != "docker0" counter masquerade
    }
}
table ip filter {
    chain DOCKER {
        iifname != "docker0" oifname "docker0" ip daddr 172.17.0.2 tcp dport 7000 counter accept
        iifname != "docker0" oifname "docker0" counter drop
    }
    chain DOCKER-ISOLATION {
        iifname "docker0" oifname != "docker0" counter return
        counter return
    }
    chain DOCKER-USER {
        iifname "arctic-tun*" counter accept
        oifname "arctic-tun*" counter accept
    }
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        counter jump DOCKER-USER
        counter jump DOCKER-ISOLATION
        oifname "docker0" ct state related,established counter accept
        oifname "docker0" counter jump DOCKER
        iifname "docker0" counter accept
    }
}
"#;

/// The rules of a zone-based firewall such as firewalld. The `..._allow` chains have the operator's rules. IPv6 source
/// addresses are checked as with `IPv6_rpfilter=loose-forward`.
const ZONES: &str = r#"
table inet firewalld {
    chain mangle_PREROUTING {
        type filter hook prerouting priority mangle + 10; policy accept;
        jump mangle_PREROUTING_ZONES
    }
    chain mangle_PREROUTING_ZONES {
        iifname "to-client" return
        ct mark & 0x000000ff == 0x00000001 meta mark set meta mark & 0xffffff00 ^ 0x00000001
    }
    chain nat_PREROUTING {
        type nat hook prerouting priority dstnat + 10; policy accept;
        tcp dport 2222 redirect to :22
    }
    chain nat_POSTROUTING {
        type nat hook postrouting priority srcnat + 10; policy accept;
        ip saddr 192.168.50.0/24 oifname != "lo" masquerade
    }
    chain nat_OUTPUT {
        type nat hook output priority -90; policy accept;
    }
    chain filter_PREROUTING {
        type filter hook prerouting priority filter + 10; policy accept;
        icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
    }
    chain filter_INPUT {
        type filter hook input priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        iifname "lo" accept
        ct state invalid drop
        jump filter_INPUT_ZONES
        reject with icmpx admin-prohibited
    }
    chain filter_INPUT_ZONES {
        iifname "to-client" goto filter_IN_internal
        goto filter_IN_public
    }
    chain filter_IN_internal {
        jump filter_IN_internal_allow
        meta l4proto { icmp, ipv6-icmp } accept
        tcp dport 22 accept
    }
    chain filter_IN_internal_allow {
        meta mark & 0xfff00000 != 0x00000000 accept
    }
    chain filter_IN_public {
        meta l4proto { icmp, ipv6-icmp } accept
        tcp dport { 22, 8080, 61000 } accept
        udp dport { 51840, 61000 } accept
    }
    chain filter_FORWARD {
        type filter hook forward priority filter + 10; policy accept;
        ct state { established, related } accept
        ct status dnat accept
        iifname "lo" accept
        ct state invalid drop
        meta nfproto ipv6 fib saddr . mark oif missing drop
        jump filter_FORWARD_allow
        reject with icmpx admin-prohibited
    }
    chain filter_FORWARD_allow {
        iifname "arctic-tun*" accept
        oifname "arctic-tun*" accept
    }
    chain filter_OUTPUT {
        type filter hook output priority filter + 10; policy accept;
        ct state { established, related } accept
        oifname "lo" accept
    }
}
"#;

/// The rules that a default-drop firewall such as ufw writes with iptables. The `ufw-user-...` chains have the
/// operator's rules.
const DROPPING: &str = r#"
table ip filter {
    chain ufw-not-local {
        fib daddr type local counter return
        fib daddr type multicast counter return
        fib daddr type broadcast counter return
        counter drop
    }
    chain ufw-before-input {
        iifname "lo" counter accept
        ct state related,established counter accept
        ct state invalid counter drop
        meta l4proto icmp counter accept
        udp sport 67 udp dport 68 counter accept
        counter jump ufw-user-first
        counter jump ufw-not-local
        counter jump ufw-user-input
    }
    chain ufw-user-first {
        meta mark & 0xfff00000 != 0x00000000 counter accept
    }
    chain ufw-user-input {
        tcp dport { 22, 8080, 61000 } counter accept
        udp dport { 51840, 61000 } counter accept
    }
    chain ufw-user-forward {
        iifname "arctic-tun*" counter accept
        oifname "arctic-tun*" counter accept
    }
    chain INPUT {
        type filter hook input priority filter; policy drop;
        counter jump ufw-before-input
    }
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        ct state related,established counter accept
        counter jump ufw-user-forward
    }
    chain OUTPUT {
        type filter hook output priority filter; policy accept;
        oifname "lo" counter accept
        ct state related,established counter accept
    }
}
table ip6 filter {
    chain ufw6-before-input {
        iifname "lo" counter accept
        rt type 0 counter drop
        ct state related,established counter accept
        meta l4proto ipv6-icmp counter accept
        ct state invalid counter drop
        counter jump ufw6-user-input
    }
    chain ufw6-user-input {
        meta mark & 0xfff00000 != 0x00000000 counter accept
        tcp dport { 22, 8080, 61000 } counter accept
        udp dport { 51840, 61000 } counter accept
    }
    chain ufw6-user-forward {
        iifname "arctic-tun*" counter accept
        oifname "arctic-tun*" counter accept
    }
    chain INPUT {
        type filter hook input priority filter; policy drop;
        counter jump ufw6-before-input
    }
    chain FORWARD {
        type filter hook forward priority filter; policy drop;
        ct state related,established counter accept
        counter jump ufw6-user-forward
    }
    chain OUTPUT {
        type filter hook output priority filter; policy accept;
    }
}
"#;

/// Replaces the whole rule set of both gateways with `rules`.
fn load(sites: &TwoSites, rules: &str) {
    for host in [&sites.london, &sites.tokyo] {
        host.sh(&format!("nft -f - <<'RULES'\nflush ruleset\n{rules}\nRULES")).unwrap();
    }
}

/// Returns the listing of all nftables tables that do not belong to the agent.
fn foreign(host: &Host) -> String {
    host.sh("nft -s list ruleset | sed '/^table inet arctic {/,/^}/d; /^table inet arctic_iptun {/,/^}/d'").unwrap()
}

/// Loads another program's nftables `rules` on both gateways, starts the agents, waits until Arctic carries all
/// traffic, and calls `check`. Asserts that the agents leave those rules unchanged. If `prepare` returns a host, that
/// host is attached to london like a Docker container.
fn with_foreign_rules(
    name: &str,
    rules: &str,
    prepare: impl FnOnce(&mut Lab) -> Option<Host>,
    check: impl FnOnce(&World, Option<&Host>),
) {
    let mut lab = Lab::new(name).unwrap();
    let guest = prepare(&mut lab);
    let sites = TwoSites::build(lab, Profile::CLEAN, 1).unwrap();
    if let Some(guest) = &guest {
        sites.lab.veth(&sites.london, guest, &[], &["172.17.0.2/16"]).unwrap();
        let bridge = "ip link set to-guest down && ip link set to-guest name docker0 && \
                      ip address add 172.17.0.1/16 dev docker0 && ip link set docker0 up";
        sites.london.sh(bridge).unwrap();
        guest.route("default", "172.17.0.1").unwrap();
    }
    load(&sites, rules);
    let before = [&sites.london, &sites.tokyo].map(foreign);
    assert!(before[0].contains("hook prerouting") || before[0].contains("hook input"), "{}", before[0]);
    let world = World::on(sites);
    let took = world.wait_until_carried(DEADLINE);
    println!("{name}: everything was carried after {took:?}");
    assert_eq!(
        [&world.sites.london, &world.sites.tokyo].map(foreign),
        before,
        "foreign tables are unchanged while the agents run"
    );
    check(&world, guest.as_ref());
    let World { cluster, sites, .. } = world;
    load(&sites, rules);
    assert!(cluster.london.stop().unwrap().success() && cluster.tokyo.stop().unwrap().success());
    assert_eq!(
        [&sites.london, &sites.tokyo].map(foreign),
        before,
        "foreign tables are unchanged after the agents stop"
    );
    assert!(!sites.london.sh("nft list tables").unwrap().contains("arctic"));
}

fn capture_in_input(world: &World) {
    world.cluster.operator.ok(&["capture", "set", "input", "--wait"]).unwrap();
}

/// Asserts that Arctic carries a TCP flow to `server`, so that the flow reaches the server from the target peer.
#[track_caller]
fn carries_tcp(from: &Host, server: IpAddr) {
    assert_eq!(seen_from(from, at(server, MIRROR_PORT)).unwrap(), exit_towards(server));
}

#[track_caller]
fn carries_udp(from: &Host, server: IpAddr) {
    assert_eq!(ask_udp(from, at(server, DNS), b"who asks", DEADLINE).unwrap(), exit_towards(server));
}

#[track_caller]
fn refuses_tcp(from: &Host, server: IpAddr) {
    let seen = seen_from_within(from, at(server, MIRROR_PORT), SHORT);
    assert!(seen.is_err(), "{server} was reached: {seen:?}");
}

#[track_caller]
fn refuses_udp(from: &Host, server: IpAddr) {
    let seen = ask_udp(from, at(server, DNS), b"who asks", SHORT);
    assert!(seen.is_err(), "{server} was reached: {seen:?}");
}

#[test]
fn works_alongside_the_rules_of_a_container_engine() {
    require!(PRODUCT);
    with_foreign_rules(
        "containers",
        CONTAINERS,
        |lab| Some(lab.host("guest").unwrap()),
        |world, guest| {
            let (client, london, guest) = (&world.sites.client, &world.sites.london, guest.unwrap());
            // A container's packets enter the tunnel with the container's own address, so routes can match that
            // address.
            let other_sources = "nft 'add table inet watch; \
                add chain inet watch late { type filter hook postrouting priority 300; }; \
                add rule inet watch late oifname \"arctic-tun*\" ip saddr != 172.17.0.2 drop'";
            london.sh(other_sources).unwrap();
            carries_udp(guest, SERVER);
            london.sh("nft delete table inet watch").unwrap();
            // A container's traffic is carried too, and its published port stays reachable although a route covers all
            // addresses.
            world.route("0.0.0.0/0");
            for server in [SERVER, SERVER_DIRECT] {
                carries_tcp(guest, server);
                carries_udp(guest, server);
            }
            let _web = TcpService::mirror(guest, SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT))).unwrap();
            assert_eq!(seen_from(client, at(LONDON_LAN, 8081)).unwrap(), CLIENT);

            // The operator must allow forwarding. Without it, the client's packets cannot enter the tunnel, and TCP
            // works only with the capture `input`.
            london.sh("nft flush chain ip filter DOCKER-USER").unwrap();
            refuses_udp(client, SERVER);
            carries_udp(london, SERVER);
            refuses_tcp(client, SERVER);
            capture_in_input(world);
            carries_tcp(client, SERVER);
            carries_tcp(client, SERVER_DIRECT);
            let dropped = london.sh("nft list chain ip filter FORWARD").unwrap();
            assert!(dropped.contains("policy drop"));
        },
    );
}

/// Shell commands that imitate two VPNs. They create an interface `vpn` that leads nowhere, and two routing tables that
/// use it: one for all traffic, and one for selected networks.
const VPN: &str = "ip link add vpn type veth peer name vpn-far; ip link set vpn up; ip link set vpn-far up; \
    for f in -4 -6; do ip $f route add default dev vpn table 51820; done; \
    ip route add 10.71.2.0/24 dev vpn table 52; ip -6 route add fd71:2::/64 dev vpn table 52";
const ALL_TRAFFIC: &str = "for f in -4 -6; do ip $f rule add not fwmark 51820 table 51820; \
    ip $f rule add table main suppress_prefixlength 0; done; sysctl -qw net.ipv4.conf.all.src_valid_mark=1";
const SOME_NETWORKS: &str = "for f in -4 -6; do ip $f rule add pref 5270 lookup 52; done";
const OF_UPLINKS: &str = "for f in -4 -6; do ip $f rule add pref 1001 iif to-client lookup 51820; done";

#[test]
fn works_alongside_vpn_and_uplink_rules_added_before_or_after_it() {
    require!(PRODUCT);
    let checks = ["all/src_valid_mark", "all/rp_filter", "to-client/rp_filter"];
    let checks = |host: &Host| checks.map(|key| sysctl(host, &format!("net/ipv4/conf/{key}")).unwrap());
    let world = World::prepared("vpns", Profile::CLEAN, |sites| {
        // Enable strict reverse path filtering. The VPN makes this filter take fwmarks into account.
        sites.london.sh("for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 > $f; done").unwrap();
        sites.london.sh(VPN).unwrap();
        sites.london.sh(ALL_TRAFFIC).unwrap();
    });
    let (client, london) = (&world.sites.client, &world.sites.london);
    world.wait_until_carried(DEADLINE);
    assert_eq!(checks(london), ["0", "2", "1"]);
    for (n, rules) in [SOME_NETWORKS, OF_UPLINKS, ALL_TRAFFIC, ALL_TRAFFIC].into_iter().enumerate() {
        london.sh(rules).unwrap();
        let took = wait("everything is carried", DEADLINE, || is_carried(client).and(is_carried(london)));
        println!("rules {n}: carried after {took:?}");
    }
    let World { cluster, sites, .. } = world;
    assert!(cluster.london.stop().unwrap().success() && cluster.tokyo.stop().unwrap().success());
    assert_eq!(checks(&sites.london), ["1", "1", "1"], "the sysctls are restored");
}

#[test]
fn br_netfilter_hides_tcp_only_from_the_capture_input_and_that_is_reported() {
    require!(PRODUCT);
    let mut lab = Lab::new("bridged").unwrap();
    let guest = lab.host("guest").unwrap();
    let sites = TwoSites::build(lab, Profile::CLEAN, 1).unwrap();
    sites.lab.veth(&sites.london, &guest, &[], &["172.17.0.2/16"]).unwrap();
    let bridge = "ip link add docker0 type bridge; ip link set to-guest master docker0; \
                  ip address add 172.17.0.1/16 dev docker0; ip link set docker0 up";
    sites.london.sh(bridge).unwrap();
    guest.route("default", "172.17.0.1").unwrap();
    let watch = |host: &Host, on: u8| {
        let families = ["iptables", "ip6tables"];
        for family in families {
            host.sysctl(&format!("net/bridge/bridge-nf-call-{family}"), &on.to_string()).unwrap();
        }
    };
    watch(&sites.london, 1);
    let world = World::on(sites);
    world.wait_until_carried(DEADLINE);
    let is_reported = || {
        let status: serde_json::Value = world.cluster.operator.json(&["status"]).unwrap();
        status["findings"].as_array().unwrap().iter().any(|finding| finding["id"] == "bridge.netfilter")
    };
    carries_tcp(&guest, SERVER);
    assert!(!is_reported());
    capture_in_input(&world);
    assert!(is_reported());
    for command in [&["capture", "get"][..], &["test", "10.71.2.2:7000", "--src", "172.17.0.2"]] {
        let output = format!("{:?}", world.cluster.operator.run(command).unwrap());
        assert!(output.contains("docker0 bypasses Arctic"), "{output}");
    }
    assert_eq!(seen_from(&guest, at(SERVER, MIRROR_PORT)).unwrap(), IpAddr::from([172, 17, 0, 2]));
    carries_udp(&guest, SERVER);
    watch(&world.sites.london, 0);
    wait("containers are carried too", DEADLINE, || {
        let seen = seen_from_within(&guest, at(SERVER, MIRROR_PORT), ATTEMPT)?;
        ensure!(seen == exit_towards(SERVER) && !is_reported(), "seen from {seen}");
        Ok(())
    });
}

#[test]
fn works_alongside_a_zone_based_firewall() {
    require!(PRODUCT);
    with_foreign_rules(
        "zones",
        ZONES,
        |_| None,
        |world, _| {
            let (client, london) = (&world.sites.client, &world.sites.london);
            // The strict check looks up the return path by the packet's mark, before Arctic sets that mark. It drops only the
            // replies that come out of the tunnel, because the route to their source leads elsewhere.
            let strict = "meta nfproto ipv6 fib saddr . mark . iif oif missing counter drop";
            london.sh(&format!("nft add rule inet firewalld filter_PREROUTING {strict}")).unwrap();
            for server in [SERVER_V6, SERVER_DIRECT_V6] {
                carries_tcp(client, server);
                refuses_udp(client, server);
            }
            carries_tcp(client, SERVER);
            let counted = london.sh("nft list chain inet firewalld filter_PREROUTING").unwrap();
            assert!(!counted.contains("packets 0 "), "{counted}");
            london.sh("nft flush chain inet firewalld filter_PREROUTING").unwrap();

            // The zone's input chain filters a captured connection only with the capture `input`.
            london.sh("nft flush chain inet firewalld filter_IN_internal_allow").unwrap();
            assert_carried(client);
            capture_in_input(world);
            for server in [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6] {
                refuses_tcp(client, server);
                carries_tcp(london, server);
            }
            london.sh("nft flush chain inet firewalld filter_FORWARD_allow").unwrap();
            refuses_udp(client, SERVER);
            carries_udp(london, SERVER);
        },
    );
}

#[test]
fn works_alongside_a_default_drop_firewall() {
    require!(PRODUCT);
    with_foreign_rules(
        "dropping",
        DROPPING,
        |_| None,
        |world, _| {
            let (client, london) = (&world.sites.client, &world.sites.london);
            london.sh("nft flush chain ip filter ufw-user-first").unwrap();
            assert_carried(client);
            capture_in_input(world);
            carries_tcp(client, SERVER_V6);
            refuses_tcp(client, SERVER);
            carries_tcp(london, SERVER);
            // The IP tunnel uses the forward chain, so the input chain does not affect it.
            carries_udp(client, SERVER);
            london.sh("nft flush chain ip filter ufw-user-forward").unwrap();
            refuses_udp(client, SERVER);
        },
    );
}
