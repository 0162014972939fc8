//! Tests `up --host-to-host`, docs/guide/two-servers.md and host-to-host.md.

use netns_tests::house::{Mirror, PORT, wait_for_source};
use netns_tests::recipe::Way;
use netns_tests::world::PRODUCT;
use serde_json::Value;

/// The addresses of london and tokyo.
pub(crate) const IPV4: [&str; 2] = ["198.51.100.10", "203.0.113.20"];
pub(crate) const IPV6: [&str; 2] = ["2001:db8:1::10", "2001:db8:2::20"];
pub(crate) const VPN: [&str; 2] = ["100.64.0.1", "100.64.0.2"];
pub(crate) const NAMES: [&str; 2] = ["london", "tokyo"];

/// Drops what matches in the Internet between the servers.
pub(crate) fn block(way: &Way, matching: &str) {
    let chain = format!("type filter hook forward priority 0; meta l4proto {{ tcp, udp }} {matching} reject");
    way.internet().sh(&format!("nft 'table inet closed {{ chain forward {{ {chain}; }}; }}'")).unwrap();
}

pub(crate) fn wait_until_each_sees_the_other(way: &Way, addresses: [&str; 2]) {
    for (client, server) in [(0, 1), (1, 0)] {
        let _mirror = Mirror::start(way.shell(NAMES[server]).host(), addresses[server]).unwrap();
        wait_for_source(way.shell(NAMES[client]).host(), addresses[server], addresses[client]);
    }
}

/// Imitates the rules with which Tailscale drops its range on other interfaces.
pub(crate) fn guard_vpn(way: &Way) {
    for (name, own) in NAMES.into_iter().zip(VPN) {
        let rules = format!(
            "iptables -N ts-input && iptables -A INPUT -j ts-input && iptables -A ts-input -i lo -s {own} -j ACCEPT && \
             iptables -A ts-input ! -i wg0 -s 100.64.0.0/10 -j DROP"
        );
        way.shell(name).host().sh(&rules).unwrap();
    }
}

#[test]
fn two_servers_with_firewalls_see_each_other_in_both_families_and_up_can_be_repeated() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    block(&way, &format!("th dport {PORT}"));
    let firewall = "table inet filter {
        chain input { type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept
            meta l4proto ipv6-icmp accept; meta l4proto { tcp, udp } th dport { 443, 51840 } accept
            iifname wan0 tcp dport 8080 accept; }
        chain forward { type filter hook forward priority 0; policy drop; }
    }";
    for (name, join) in [("london", ""), ("tokyo", " --join INVITATION")] {
        way.shell(name).host().sh(&format!("nft '{firewall}'")).unwrap();
        let printed = way.type_in(name, &format!("arctic up --name {name} --host-to-host{join}")).unwrap();
        assert!(!printed.contains("firewall"), "{printed}");
    }

    wait_until_each_sees_the_other(&way, IPV4);
    wait_until_each_sees_the_other(&way, IPV6);
    way.check_health().unwrap();

    let container = way.add_container().unwrap();
    way.shell("london").host().sh("nft 'add rule inet filter forward iifname docker0 accept; add rule inet filter forward ct state established accept'").unwrap();
    let _mirror = Mirror::start(way.shell("tokyo").host(), IPV4[1]).unwrap();
    wait_for_source(&container, IPV4[1], IPV4[0]);

    let london = way.shell("london");
    let repeat = || london.json::<Value>(&["up", "--host-to-host", "--no-invite"]).unwrap()["changed"].clone();
    assert_eq!(repeat(), false);
    london.host().ip("address add 198.51.100.11/24 dev wan0").unwrap();
    assert_eq!(repeat(), true);
    assert!(london.run(&["up", "--host-to-host=wg9"]).unwrap().stderr.contains("no interface `wg9`"));
}

#[test]
fn a_vpn_that_carries_arctic_is_not_routed_through_it() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    way.add_wireguard().unwrap();
    block(&way, "th dport != 51820");

    way.type_in("london", "arctic up --name london --host-to-host").unwrap();
    for flag in ["--host-to-host", "--host-to-host=wg0"] {
        let refused = way.type_in("tokyo", &format!("arctic up --name tokyo {flag} --join INVITATION")).unwrap_err();
        assert!(refused.to_string().contains("reaches london through wg0"), "{refused}");
    }

    way.type_in("london", "arctic up --host-to-host=wg0").unwrap();
    way.type_in("tokyo", "arctic up --host-to-host=wg0 --join INVITATION").unwrap();
    for name in NAMES {
        let rules = format!("for p in tcp udp; do iptables -A INPUT -i wg0 -p $p --dport {PORT} -j REJECT; done");
        way.shell(name).host().sh(&rules).unwrap();
    }
    wait_until_each_sees_the_other(&way, VPN);
}

/// Tests that are slow because they follow whole pages.
mod slow {
    use super::*;

    #[test]
    fn the_guide_shows_the_real_output_and_can_be_undone_and_repeated() {
        require!(PRODUCT);
        netns_tests::deadline::take_priority();
        let mut way = Way::two_servers(true).unwrap();
        way.serve_rsync().unwrap();
        for _attempt in 0..2 {
            way.set_up("two-servers.md").unwrap();
            way.follow("two-servers.md", "Undo").unwrap();
        }
    }

    #[test]
    fn the_guide_shows_the_real_output_inside_a_vpn() {
        require!(PRODUCT);
        let mut way = Way::two_servers(true).unwrap();
        way.add_wireguard().unwrap();
        way.set_up_section("two-servers.md", "Inside a WireGuard").unwrap();
        way.check_health().unwrap();
    }

    #[test]
    fn the_guide_shows_the_real_output_for_a_tunnel() {
        require!(PRODUCT);
        let mut way = Way::two_servers(false).unwrap();
        way.set_up_section("host-to-host.md", "Set up the tunnel").unwrap();
        block(&way, &format!("th dport {PORT}"));
        wait_until_each_sees_the_other(&way, IPV4);
    }

    #[test]
    fn the_guide_shows_the_real_output_beside_a_vpn_that_guards_its_range() {
        require!(PRODUCT);
        let mut way = Way::two_servers(false).unwrap();
        way.add_wireguard().unwrap();
        guard_vpn(&way);
        let mirror = Mirror::start(way.shell("london").host(), VPN[0]).unwrap();
        way.set_up_section("host-to-host.md", "Beside a VPN").unwrap();
        drop(mirror);

        block(&way, "th dport 51820");
        wait_until_each_sees_the_other(&way, VPN);
        way.check_health().unwrap();
    }
}
