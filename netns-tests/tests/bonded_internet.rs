//! Runs the commands of docs/guide/bonded-internet.md, and checks what that page promises.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use netns_tests::agent::{Agent, Cli};
use netns_tests::deadline::{eventually, take_priority};
use netns_tests::house::*;
use netns_tests::lab::Host;
use netns_tests::recipe::{Recipe, Way};
use netns_tests::service::TcpService;
use netns_tests::uplinks::wait_for_states;
use netns_tests::world::{DEADLINE, ECHO_PORT, PRODUCT, wait};

pub(crate) const GUIDE: &str = include_str!("../../docs/guide/bonded-internet.md");
const LAN: &str = "192.168.1";

#[track_caller]
fn wait_for_findings(cli: &Cli, ids: &[&str]) {
    wait(&format!("doctor reports {ids:?}"), DEADLINE, || check_route_findings(cli, ids));
}

#[track_caller]
fn assert_closed(from: &Host, mirror: &str) {
    let seen = sources(from, mirror);
    assert!(seen.iter().all(Result::is_err), "{from} reaches {mirror}: {seen:?}");
}

/// Makes a line drop everything, while the router's interface stays up.
pub(crate) fn cut(carrier: &Host) {
    carrier
        .sh("nft 'table inet cut { chain forward { type filter hook forward priority 0; policy drop; }; }'")
        .unwrap();
}

#[test]
fn five_commands_bond_both_families_and_keep_the_servers_networks_closed() {
    require!(PRODUCT);
    let house = House::bonded("bond", LAN, GUIDE).unwrap();
    wait_for_source(house.router.host(), WEB, SERVER);
    for (backend, server) in BACKEND.into_iter().zip(["10.99.0.1", "fd99::1", "169.254.7.1"]) {
        wait_for_source(house.server.host(), backend, server);
        assert_closed(&house.laptop, backend);
    }
    house.server.ok(&["policy", "allow", "--to", BACKEND[0]]).unwrap();
    wait_for_source(&house.laptop, BACKEND[0], "10.99.0.1");
    assert_closed(&house.laptop, BACKEND[1]);
}

#[test]
fn a_connection_outlasts_the_failure_of_either_line() {
    require!(PRODUCT);
    let house = House::bonded("bond-cut", LAN, GUIDE).unwrap();
    let echo = TcpService::echo(&house.company.internet, SocketAddr::new(WEB.parse().unwrap(), ECHO_PORT)).unwrap();
    let address = echo.address();
    let mut stream = house.laptop.run(|| TcpStream::connect_timeout(&address, DEADLINE)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut exchange = || stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0]));
    exchange().unwrap();
    for carrier in &house.carriers {
        wait_for_states(&house.router, &["active", "active"]).unwrap();
        cut(carrier);
        exchange().unwrap_or_else(|error| panic!("without {carrier}: {error}"));
        wait_for_source(&house.laptop, WEB, SERVER);
        wait_for_source(&house.laptop, WEB_V6, SERVER_V6);
        carrier.sh("nft delete table inet cut").unwrap();
    }
}

#[test]
fn direct_routes_exempt_a_device_and_a_destination_but_not_a_narrower_route() {
    require!(PRODUCT);
    let mut house = House::bonded("direct", LAN, GUIDE).unwrap();
    wait_for_source(&house.tv, WEB, SERVER);
    wait_for_source(&house.laptop, BANK, SERVER);
    house.reader.follow(Recipe::under(GUIDE, "What stays outside"), &[&house.router; 3]).unwrap();
    wait_for_source(&house.tv, WEB, LINES[0]);
    wait_for_source(&house.laptop, BANK, LINES[0]);
    wait_for_source(&house.laptop, WEB, SERVER);
    for (source, is_direct) in [("192.168.1.50", true), ("192.168.1.10", false)] {
        let explained = house.router.ok(&["routes", "explain", "--src", source, "--dst", WEB]).unwrap();
        assert_eq!(explained.contains("goes direct"), is_direct, "{explained}");
        let winner = explained.lines().find(|line| line.starts_with("wins")).expect("a route decides");
        assert_eq!(winner.contains("this direct route"), is_direct, "{explained}");
        assert!(!explained.contains("never captured"), "{explained}");
    }

    house.router.ok(&["routes", "add", &format!("{BANK}/32"), "--via", "server"]).unwrap();
    wait_for_source(&house.laptop, BANK, SERVER);
    wait_for_source(&house.tv, BANK, SERVER);

    house.router.ok(&["routes", "delete", "default", "--yes"]).unwrap();
    wait_for_source(&house.laptop, WEB, LINES[0]);
    wait_for_source(&house.laptop, WEB_V6, LAPTOP_V6);
    wait_for_source(&house.laptop, BANK, SERVER);
}

#[test]
fn the_routers_own_routing_and_firewall_come_first_but_a_route_from_dhcp_does_not() {
    require!(PRODUCT);
    let house = House::bonded("host-first", LAN, GUIDE).unwrap();
    let router = house.router.host();
    router.ip(&format!("route add {WEB} via 100.64.2.1 proto dhcp")).unwrap();
    router.ip(&format!("route add {BANK} via 100.64.2.1 proto static")).unwrap();
    wait_for_source(&house.laptop, BANK, LINES[1]);
    wait_for_source(&house.laptop, WEB, SERVER);
    router.ip(&format!("route delete {WEB}")).unwrap();

    router
        .sh("ip route add default via 100.64.2.1 table 7 && ip rule add pref 30000 from 192.168.1.50 lookup 7")
        .unwrap();
    wait_for_source(&house.tv, WEB, LINES[1]);
    wait_for_source(&house.laptop, WEB, SERVER);

    wait_for_source(&house.guest, WEB, LINES[0]);
    wait_for_findings(&house.router, &["route.firewall"]);
}

#[test]
fn a_guest_joins_when_the_firewall_admits_it_and_never_returns_to_plain_routing() {
    require!(PRODUCT);
    let house = House::bonded("guests", LAN, GUIDE).unwrap();
    let router = house.router.host();
    let restart = |agent: Agent| {
        let settings = agent.settings().clone();
        agent.stop().unwrap();
        Agent::start(router, settings).unwrap()
    };
    let agent = restart(house.router_agent);
    wait_for_source(&house.laptop, WEB, SERVER);
    wait_for_findings(&house.router, &["route.firewall"]);
    wait_for_source(&house.guest, WEB, LINES[0]);

    router.sh(r#"nft 'add rule inet firewall forward iifname to-guest oifname "arctic-tun*" accept'"#).unwrap();
    wait_for_source(&house.guest, WEB, SERVER);
    wait_for_findings(&house.router, &[]);

    router.sh(r#"nft 'insert rule inet firewall forward iifname to-guest oifname "arctic-tun*" drop'"#).unwrap();
    wait_for_findings(&house.router, &["route.firewall"]);
    assert_closed(&house.guest, WEB);
    let _agent = restart(agent);
    wait_for_source(&house.laptop, WEB, SERVER);
    wait_for_findings(&house.router, &["route.firewall"]);
    assert_closed(&house.guest, WEB);

    let exempt = ["routes", "add", "--source-cidr", "192.168.3.0/24", "--direct"];
    let status = house.router.run(&["status"]).unwrap().stdout;
    assert!(status.contains(&exempt.join(" ")), "{status}");
    house.router.ok(&exempt).unwrap();
    wait_for_source(&house.guest, WEB, LINES[0]);
    wait_for_findings(&house.router, &[]);
}

#[test]
fn a_policy_rule_exempts_neither_thrown_destinations_nor_other_marks() {
    require!(PRODUCT);
    let house = House::bonded("throw", LAN, GUIDE).unwrap();
    let router = house.router.host();
    router.ip("route add default via 100.64.2.1 table 7").unwrap();
    router.ip(&format!("route add throw {BANK} table 7")).unwrap();
    router.ip("rule add pref 30000 from 192.168.1.50 fwmark 0/0x1 lookup 7").unwrap();
    wait_for_source(&house.tv, WEB, LINES[1]);
    wait_for_source(&house.tv, BANK, SERVER);

    let chain = "type filter hook prerouting priority -300; ip saddr 192.168.1.50 meta mark set mark or 1;";
    router.sh(&format!("nft 'table inet marks {{ chain early {{ {chain} }}; }}'")).unwrap();
    wait_for_source(&house.tv, WEB, SERVER);
}

#[test]
fn adding_the_default_route_again_adds_only_a_missing_family() {
    require!(PRODUCT);
    let house = House::bonded("one-family", LAN, GUIDE).unwrap();
    house.router.ok(&["routes", "delete", "::/0", "--yes"]).unwrap();
    wait_for_source(&house.laptop, WEB_V6, LAPTOP_V6);
    let add = ["routes", "add", "default", "--via", "server"];
    house.router.ok(&add).unwrap();
    wait_for_source(&house.laptop, WEB_V6, SERVER_V6);
    assert!(house.router.ok(&add).is_err(), "both families have the route");
}

#[test]
fn only_the_default_route_fails_open_and_it_returns_to_the_server() {
    require!(PRODUCT);
    let house = House::bonded("fail-open", LAN, GUIDE).unwrap();
    house.router.ok(&["routes", "add", &format!("{BANK}/32"), "--via", "server", "--wait"]).unwrap();
    let settings = house.server_agent.settings().clone();
    house.server_agent.kill().unwrap();
    wait_for_source(&house.laptop, WEB, LINES[0]);
    wait_for_source(&house.laptop, WEB_V6, LAPTOP_V6);
    assert_closed(&house.laptop, BANK);
    wait_for_findings(&house.router, &["route.fail_open", "route.firewall"]);

    let _server = Agent::start(house.server.host(), settings).unwrap();
    wait_for_source(&house.laptop, WEB, SERVER);
    wait_for_source(&house.laptop, WEB_V6, SERVER_V6);
    wait_for_findings(&house.router, &["route.firewall"]);
}

#[test]
fn without_the_server_direct_traffic_leaves_a_dead_line() {
    require!(PRODUCT);
    let house = House::bonded("dead-line", LAN, GUIDE).unwrap();
    house.server_agent.kill().unwrap();
    wait_for_source(&house.laptop, WEB, LINES[0]);
    cut(&house.carriers[0]);
    wait_for_source(&house.laptop, WEB, LINES[1]);
}

#[track_caller]
fn wait_for_direct_line(router: &Host, is_expected: bool) {
    eventually(&format!("the route for direct traffic exists: {is_expected}"), DEADLINE, || {
        router.sh("ip -4 route show table all").unwrap().contains("table 612") == is_expected
    });
}

// accepts: 119-3
#[test]
fn the_route_for_direct_traffic_goes_when_the_server_returns_even_if_a_dead_agent_left_it() {
    require!(PRODUCT);
    let house = House::bonded("stale-line", LAN, GUIDE).unwrap();
    let router = house.router.host();
    let server_settings = house.server_agent.settings().clone();
    let router_settings = house.router_agent.settings().clone();

    house.server_agent.kill().unwrap();
    wait_for_direct_line(router, true);
    let server_agent = Agent::start(house.server.host(), server_settings.clone()).unwrap();
    wait_for_direct_line(router, false);

    server_agent.kill().unwrap();
    wait_for_direct_line(router, true);
    house.router_agent.kill().unwrap();
    let _server = Agent::start(house.server.host(), server_settings).unwrap();
    let _router = Agent::start(router, router_settings).unwrap();
    wait_for_direct_line(router, false);
}

/// A test that is slow because it measures the emulated lines, in each of two attempts.
mod slow {
    use super::*;

    #[test]
    fn the_guide_shows_the_real_output_and_can_be_undone_and_repeated() {
        require!(PRODUCT);
        take_priority();
        let mut way = Way::two_lines().unwrap();
        for _attempt in 0..2 {
            way.set_up("bonded-internet.md").unwrap();
            way.follow("bonded-internet.md", "Undo").unwrap();
        }
    }
}
