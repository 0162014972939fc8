//! `doctor`, `status` and `test` agree with each other and with what clients experience.

use std::time::Duration;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::{Cluster, serve_through_tokyo, up_and_join};
use netns_tests::datagram::ask_udp;
use netns_tests::lab::Lab;
use netns_tests::probe::require;
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{CLIENT, Profile, SERVER, SERVER_NET, ThreeSites, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{ANSWERED, DNS, MIRROR_PORT, PATIENCE, PRODUCT, World, wait};

use super::{found, mended, wrong};

/// How long a packet that is not expected is waited for.
const DROPPED: Duration = Duration::from_millis(200);
/// What the agent and its operator need in any case.
const BASICS: &str = "iifname lo accept; iifname to-tokyo ct state established accept; \
    iifname to-tokyo tcp dport { 8080, 61000 } accept; udp dport { 51840, 61000 } accept; meta l4proto ipv6-icmp accept";

/// What a firewall does to the clients of a route.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Clients {
    Pass,
    AllDropped,
    /// Only the tested connection passes.
    OnePasses,
    /// Only the tested connection is dropped.
    OneDropped,
}

fn input(rules: &str) -> String {
    let chain =
        format!("type filter hook input priority 0; policy drop; {BASICS}; ct state established accept; {rules}");
    format!("nft 'table inet filter {{ chain lan {{ accept; }}; chain none {{ }}; chain input {{ {chain} }}; }}'")
}

fn iptables(rule: &str) -> String {
    let rules = [
        "-i lo -j ACCEPT",
        "-m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
        "-p tcp -m multiport --dports 8080,61000 -j ACCEPT",
        "-p udp -j ACCEPT",
        rule,
        "-j DROP",
    ];
    rules.map(|rule| format!("iptables-nft -A INPUT {rule}")).join(" && ")
}

#[test]
fn a_firewall_fails_doctor_status_and_test_exactly_if_it_drops_clients() {
    use Clients::{AllDropped, OneDropped, OnePasses, Pass};
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("firewalls").unwrap(), Profile::CLEAN, 1).unwrap();
    let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let operator = &cluster.operator;
    let server = at(SERVER, MIRROR_PORT);
    let _mirror = TcpService::mirror(&sites.server, server).unwrap();
    serve_through_tokyo(operator, &[SERVER_NET]).unwrap();
    wait("all is well", PATIENCE, || operator.ok(&["status"]).map(drop));
    let chain = |family: &str, flags: &str, base: &str| {
        format!("nft 'table {family} filter {{ {flags} chain c {{ type filter hook {base}; }}; }}'")
    };
    for (firewall, clients) in [
        (input(""), AllDropped),
        (input("iifname docker0 accept; ct status dnat accept; fib daddr type local accept;"), AllDropped),
        (input("iifname vmap { to-client : jump none, eth9 : accept };"), AllDropped),
        (input("ip daddr { 10.9.0.0/16, 10.71.3.0/24 } accept;"), AllDropped),
        (chain("inet", "", "prerouting priority -300; ip daddr 10.71.2.0/23 meta l4proto tcp drop"), AllDropped),
        (iptables("-m addrtype --dst-type LOCAL -j ACCEPT"), AllDropped),
        (input("meta mark & 0xfff00000 != 0 accept;"), Pass),
        (input("ct mark & 0xfff00000 != 0 accept;"), Pass),
        (input("ct state { new, related } meta l4proto { tcp, udp } tcp dport 1024-65535 accept;"), Pass),
        (input("iifname vmap { to-client : goto lan };"), Pass),
        (input("ip daddr { 10.9.0.0/16, 10.71.2.0/24 } accept;"), Pass),
        (chain("ip6", "", "input priority 0; policy drop"), Pass),
        (chain("inet", "flags dormant;", "input priority 0; policy drop"), Pass),
        (iptables("-i to-client -p tcp --syn -m conntrack --ctstate NEW -j ACCEPT"), Pass),
        (input(&format!("tcp dport {MIRROR_PORT} accept;")), OnePasses),
        (input(&format!("ip saddr {CLIENT} drop; accept;")), OneDropped),
    ] {
        sites.london.sh(&firewall).unwrap();
        let (this_passes, route_passes) = (matches!(clients, Pass | OnePasses), matches!(clients, Pass | OneDropped));
        let seen = seen_from_within(&sites.client, server, if this_passes { ANSWERED } else { DROPPED });
        assert_eq!(seen.is_ok(), this_passes, "{firewall}: {seen:?}");
        let tested = operator.run(&["test", &server.to_string(), "--src", &CLIENT.to_string()]).unwrap();
        assert_eq!(tested.exit, i32::from(!this_passes), "{firewall}: {tested:?}");
        assert_eq!(tested.stdout.contains("firewall drops"), !this_passes, "{firewall}: {tested:?}");
        for command in ["doctor", "status"] {
            let output = operator.run(&[command]).unwrap();
            assert_eq!(output.stdout.contains("firewall drops the TCP"), !route_passes, "{firewall}: {output:?}");
            assert!(route_passes || output.exit == 6, "{firewall}: {output:?}");
        }
        sites
            .london
            .sh("for f in inet ip ip6; do nft add table $f filter && nft delete table $f filter; done")
            .unwrap();
    }
}

#[test]
fn a_forward_chain_that_lets_the_tunnel_through_in_one_direction_and_its_replies_is_no_fault() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("oneway", Profile::CLEAN);
    world.wait_until_carried(PATIENCE);
    let operator = &world.cluster.operator;
    let chain = "chain forward { type filter hook forward priority 0; policy drop; oifname \"arctic-tun*\" accept; }";
    world.sites.london.sh(&format!("nft 'table inet filter {{ {chain}; }}'")).unwrap();
    assert!(ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", DROPPED).is_err());
    assert_eq!(wrong(operator, "fw.forward_drop").unwrap()[0]["status"], "fail");
    world.sites.london.sh("nft add rule inet filter forward ct state established accept").unwrap();
    ask_udp(&world.sites.client, at(SERVER, DNS), b"who asks", ANSWERED).unwrap();
    assert!(wrong(operator, "fw.forward_drop").unwrap().is_empty());
}

#[test]
fn turning_on_ip_forwarding_is_announced_and_an_open_router_is_a_warning() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("router").unwrap(), Profile::CLEAN, 1).unwrap();
    for host in [&sites.london, &sites.tokyo] {
        host.sysctl("net/ipv4/ip_forward", "0").unwrap();
    }
    let mut cluster = Cluster::form(&sites, &Grant::default()).unwrap();
    let operator = &cluster.operator;
    assert!(wrong(operator, "fw.forward_open").unwrap().is_empty());

    let added = operator.run(&["routes", "add", SERVER_NET, "--via", "tokyo", "--wait"]).unwrap();
    for host in ["london", "tokyo"] {
        let notice = format!("turns on IP forwarding on {host} (net.ipv4.ip_forward=1)");
        assert!(added.exit == 0 && added.stderr.contains(&notice), "{added:?}");
    }
    let again = operator.run(&["services", "create", "--target-peer", "tokyo", "--name", "second"]).unwrap();
    assert!(again.exit == 0 && !again.stderr.contains("forwarding"), "{again:?}");
    wait("the event is there", PATIENCE, || {
        let events = operator.ok(&["events", "--type", "forwarding.enabled"])?;
        ensure!(events.matches("net.ipv4.ip_forward=1").count() == 1, "{events}");
        Ok(())
    });
    assert!(cluster.london.log().unwrap().contains("turned on IP forwarding (net.ipv4.ip_forward=1)"));

    // The setting outlasts the agent, and so does the warning.
    assert!(cluster.london.stop().unwrap().success());
    cluster.london = Agent::start(&sites.london, AgentSettings::new(sites.lab.scratch(), "london")).unwrap();
    found(operator, "fw.forward_open", "to-tokyo reach 10.71.1.0/24");
    let chain = "chain forward { type filter hook forward priority 0; policy drop; \
        iifname \"arctic-tun*\" accept; oifname \"arctic-tun*\" accept; }";
    sites.london.sh(&format!("nft 'table inet filter {{ {chain}; }}'")).unwrap();
    mended(operator, "fw.forward_open");
    mended(operator, "fw.forward_drop");
}

#[test]
fn a_new_member_can_name_its_peers_at_once_and_one_that_leaves_is_explained() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = ThreeSites::at_a_distance(Lab::new("newcomer").unwrap(), Duration::from_millis(25)).unwrap();
    let (scratch, hosts) = (sites.lab.scratch(), [&sites.london, &sites.tokyo, &sites.oslo]);
    let license = scratch.join("license.json");
    Vendor::find().unwrap().issue(&Grant::default(), &license).unwrap();
    let _agents = hosts.map(|host| Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap());
    let [at_london, at_tokyo, at_oslo] =
        hosts.map(|host| Cli::new(host, &scratch.join(format!("operator-{}", host.name()))).unwrap());
    up_and_join((&at_london, "london"), &[(&at_tokyo, "tokyo"), (&at_oslo, "oslo")], &license).unwrap();
    at_oslo.ok(&["routes", "add", SERVER_NET, "--via", "tokyo"]).unwrap();

    // The others have not told london yet that they have this change.
    for operator in [&at_london, &at_oslo] {
        let found = wrong(operator, "gossip.convergence").unwrap();
        assert!(found.is_empty(), "{found:?}");
    }

    at_tokyo.ok(&["peers", "remove-self", "--yes"]).unwrap();
    let fix = found(&at_oslo, "service.state", "its target has left the cluster");
    assert_eq!(at_oslo.run(&["status"]).unwrap().exit, 6);
    at_oslo.ok(&fix.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>()).unwrap();
    wait("all is well", PATIENCE, || at_oslo.ok(&["status"]).and(at_oslo.ok(&["doctor"])).map(drop));
}
