//! Tests the warnings with which `routes add` says that a route cannot work.

use netns_tests::agent::Cli;
use netns_tests::company::Company;
use netns_tests::house::{Mirror, wait_for_alias, wait_for_source};
use netns_tests::lab::Host;
use netns_tests::recipe::Way;
use netns_tests::world::{DEADLINE, PRODUCT, wait};

use crate::two_servers::{IPV4, IPV6, VPN, guard_vpn};

fn add(cli: &Cli, network: &str, peer: &str) -> String {
    let added = cli.run(&["routes", "add", network, "--via", peer, "--wait"]).unwrap();
    assert_eq!(added.exit, 0, "{added:?}");
    added.stderr
}

/// Runs the commands that the warnings give for a host, of which there must be some.
fn apply(warnings: &str, host: &Host) {
    let commands = Vec::from_iter(warnings.lines().filter_map(|line| line.split_once(&format!(" on {host}, run: "))));
    assert!(!commands.is_empty(), "nothing for {host} in {warnings}");
    for (_, command) in commands {
        host.sh(command).unwrap();
    }
}

#[test]
fn a_route_to_a_peer_names_its_other_family_and_all_rules_that_a_vpn_needs() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    way.add_wireguard().unwrap();
    guard_vpn(&way);
    way.type_in("london", "arctic up --name london").unwrap();
    way.type_in("tokyo", "arctic up --name tokyo --join INVITATION").unwrap();
    let [london, tokyo] = ["london", "tokyo"].map(|name| way.shell(name));

    let warnings = add(london, &format!("{}/32", IPV4[1]), "tokyo");
    assert!(warnings.contains(IPV6[1]) && !warnings.contains("'s firewall"), "{warnings}");
    assert!(!add(london, &format!("{}/128", IPV6[1]), "tokyo").contains("Warning"));

    let _mirror = Mirror::start(tokyo.host(), VPN[1]).unwrap();
    let warnings = add(london, &format!("{}/32", VPN[1]), "tokyo");
    assert!(warnings.contains("chain INPUT of table ip filter"), "{warnings}");
    apply(&warnings, london.host());
    apply(&warnings, tokyo.host());
    wait_for_alias(london.host(), VPN[1]);
}

#[test]
fn the_rules_for_a_target_suffice_even_if_only_a_probe_finds_them_and_no_server_notices() {
    require!(PRODUCT);
    let mut company = Company::new("new-route").unwrap();
    let [near, far] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&near).unwrap();
    far.cli.ok(&["up", "--name", "site2", "--join", &near.invite(&[]).unwrap()]).unwrap();
    far.host.sh("nft 'table ip seen { chain in { type filter hook prerouting priority 0; counter; }; }'").unwrap();
    let forward = |rules| format!("chain forward {{ type filter hook forward priority 0; {rules}; }}");
    let output = "chain output { type filter hook output priority 0; oifname to-host2 drop; }";

    let firewalls = [
        (forward("policy drop; ct state established accept; tcp dport 7000 accept; udp dport 53 accept"), false),
        (forward("policy drop"), true),
        // The length of a packet is unknown to the reader of the rules.
        (format!("{}; {output}", forward("meta length > 1 drop")), true),
    ];
    for (chains, is_closed) in firewalls {
        far.gateway.sh(&format!("nft 'table inet fw {{ {chains}; }}'")).unwrap();
        far.host.sh("nft 'flush chain ip seen in; add rule ip seen in tcp flags syn counter'").unwrap();
        let warnings = add(&near.cli, "10.71.2.0/24", "site2");
        assert_eq!(warnings.contains("site2's firewall"), is_closed, "{warnings}");
        assert!(far.host.sh("nft list table ip seen").unwrap().contains("packets 0 "));

        if is_closed {
            apply(&warnings, &far.gateway);
        }
        wait("the route works", DEADLINE, || near.reaches(2).map(drop));
        near.cli.ok(&["routes", "delete", "10.71.2.0/24", "--yes", "--wait"]).unwrap();
        far.gateway.sh("nft delete table inet fw").unwrap();
    }
}

#[test]
fn a_server_learns_of_the_rules_with_which_ufw_and_firewalld_stop_its_traffic() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    let [london, tokyo] = ["london", "tokyo"].map(|name| way.shell(name).host().clone());
    for rule in ["-i lo -j ACCEPT", "-m addrtype ! --dst-type LOCAL -j DROP", "! -i wan0 -j DROP"] {
        london.sh(&format!("iptables -A INPUT {rule}")).unwrap();
    }
    let strict =
        "type filter hook prerouting priority 10; meta l4proto udp meta nfproto ipv6 fib saddr . iif oif missing drop";
    tokyo.sh(&format!("nft 'table inet firewalld {{ chain reverse {{ {strict}; }}; }}'")).unwrap();
    let _mirror = Mirror::start(&london, IPV4[0]).unwrap();

    way.type_in("london", "arctic up --name london --host-to-host").unwrap();
    let warnings =
        way.type_in("tokyo", "arctic up --name tokyo --host-to-host --join INVITATION >said 2>&1 && cat said").unwrap();
    assert!(warnings.contains("IPv6_rpfilter=no"), "{warnings}");
    apply(&warnings, &london);
    wait_for_source(&tokyo, IPV4[0], IPV4[1]);
}

#[test]
fn a_probe_finds_a_drop_in_iptables_legacy_whose_other_rules_stay_unknown() {
    require!(PRODUCT);
    let mut company = Company::new("legacy-route").unwrap();
    let [near, far] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&near).unwrap();
    far.cli.ok(&["up", "--name", "site2", "--join", &near.invite(&[]).unwrap()]).unwrap();
    far.gateway.sh("iptables-legacy -P FORWARD DROP").unwrap();

    let warnings = add(&near.cli, "10.71.2.0/24", "site2");
    assert!(warnings.contains("site2 may have rules in iptables-legacy"), "{warnings}");
    apply(&warnings, &far.gateway);
    wait("the route works", DEADLINE, || near.reaches(2).map(drop));
}

#[test]
fn no_rule_is_given_that_would_disable_the_kill_switch_of_a_vpn_at_the_target() {
    require!(PRODUCT);
    let mut company = Company::new("steered-route").unwrap();
    let [near, far] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&near).unwrap();
    far.cli.ok(&["up", "--name", "site2", "--join", &near.invite(&[]).unwrap()]).unwrap();
    let forward =
        "type filter hook forward priority 0; policy drop; ct state established accept; oifname to-host2 accept";
    far.gateway.sh(&format!("nft 'table inet fw {{ chain forward {{ {forward}; }}; }}'")).unwrap();
    far.gateway.ip("route add default via 10.71.2.2 table 77").unwrap();
    far.gateway.ip("rule add iif arctic-tun0 to 192.0.2.0/25 table 77 priority 20000").unwrap();

    for (network, is_steered) in [("192.0.2.0/25", true), ("192.0.2.128/25", false)] {
        let warnings = add(&near.cli, network, "site2");
        assert_eq!(warnings.contains("site2's firewall"), !is_steered, "{warnings}");
    }
}
