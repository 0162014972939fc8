//! Tests nested offers, the options of sites and the cluster's policy on networks as companies have them (sites.md).

use anyhow::ensure;
use netns_tests::company::{Company, Site, address, up};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::deadline::ATTEMPT;
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from_within};
use netns_tests::topology::{at, is_alias};
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, eventually, wait};
use serde_json::{Value, json};
use std::net::IpAddr;

/// Runs a command, whose arguments are separated by spaces, and returns all of its output.
#[track_caller]
pub(crate) fn run(site: &Site, command: &str) -> String {
    let ran = site.cli.run(&Vec::from_iter(command.split(' '))).unwrap();
    assert!(ran.exit == 0 || command == "doctor", "{ran:?}");
    ran.stdout + &ran.stderr
}

pub(crate) fn file(company: &Company, name: &str, text: &str) -> String {
    let path = company.lab.scratch().join(name);
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Adds the network 10.71.n.0/24 behind a router, with a server at .2.
fn vlan(company: &mut Company, router: &Host, n: u8) -> (Host, TcpService, DatagramService) {
    let host = company.lab.host(&format!("vlan{n}")).unwrap();
    company.lab.veth(router, &host, &[&format!("10.71.{n}.1/24")], &[&format!("10.71.{n}.2/24")]).unwrap();
    host.route("default", &format!("10.71.{n}.1")).unwrap();
    router.forward().unwrap();
    let tcp = TcpService::mirror(&host, at(address(n, 2), MIRROR_PORT)).unwrap();
    let udp = DatagramService::udp_mirror(&host, at(address(n, 2), DNS)).unwrap();
    (host, tcp, udp)
}

/// Returns whom the server in network `n` sees by TCP and by UDP.
pub(crate) fn seen(from: &Host, n: u8) -> [Option<IpAddr>; 2] {
    let by_tcp = seen_from_within(from, at(address(n, 2), MIRROR_PORT), ATTEMPT);
    [by_tcp.ok(), ask_udp(from, at(address(n, 2), DNS), b"who asks", SHORT).ok()]
}

#[track_caller]
fn reaches(from: &Host, n: u8, seen_as: IpAddr) {
    wait(&format!("{} reaches network {n} as {seen_as}", from.name()), DEADLINE, || {
        let seen = seen(from, n);
        ensure!(seen == [Some(seen_as); 2], "{seen:?}");
        Ok(())
    });
}

/// Starts to count the packets for the company's networks that reach the internet, and returns a check that none has.
pub(crate) fn watch_for_leaks(company: &Company) -> impl Fn() + use<> {
    let internet = company.internet.clone();
    // While a peer is down, agents try its LAN address too. Those calls are their own, and encrypted.
    let table = "table ip leaks { set seen { typeof ip saddr . ip daddr . meta l4proto . th dport; flags dynamic; }; \
        chain in { type filter hook prerouting priority 0; \
        th dport { 8080, 51840, 61000 } accept; \
        ip daddr 10.71.0.0/16 add @seen { ip saddr . ip daddr . meta l4proto . th dport }; }; }";
    internet.sh(&format!("nft '{table}'")).unwrap();
    move || {
        let seen = internet.sh("nft list set ip leaks seen").unwrap();
        assert!(!seen.contains("elements"), "packets left in clear: {seen}");
    }
}

#[test]
fn an_untidy_company_connects_what_it_should_and_nothing_else_and_sends_nothing_in_clear() {
    require!(PRODUCT);
    let mut company = Company::new("untidy").unwrap();
    let [mut office, shop, mine] = [1, 2, 3].map(|n| company.site(n, n > 1).unwrap());
    // The office's host is its core switch, with two gateways on one side and the servers on the other.
    let spare = company.lab.host("spare").unwrap();
    company.connect(&spare, 11).unwrap();
    company.lab.veth(&spare, &office.host, &["10.71.1.4/24"], &[]).unwrap();
    let bridge = "ip address flush dev to-site1 && ip link add lan up type bridge && ip link set to-site1 master lan && \
        ip link set to-spare master lan && ip address add 10.71.1.2/24 dev lan && ip route replace default via 10.71.1.1";
    office.host.sh(bridge).unwrap();
    let servers = vlan(&mut company, &office.host, 50);
    [&office.gateway, &spare].iter().for_each(|gateway| gateway.route("10.71.50.0/24", "10.71.1.2").unwrap());
    // The shop has guests. The mine has a routed VLAN that it does not offer, and a modem inside the summary.
    let (guests, _machines) = (vlan(&mut company, &shop.gateway, 12), vlan(&mut company, &mine.host, 13));
    mine.gateway.route("10.71.13.0/24", "10.71.3.2").unwrap();
    let modem = company.lab.host("modem").unwrap();
    company.lab.veth(&mine.gateway, &modem, &["10.71.200.6/30"], &["10.71.200.5/30"]).unwrap();
    mine.gateway.ip("route add default via 10.71.200.5 metric 900").unwrap();

    let (_spare_agent, spare_cli) = company.start_agent(&spare).unwrap();
    company.found(&office).unwrap();
    up(&spare_cli, 1, &["--join", &office.invite(&[]).unwrap()]).unwrap();
    [&office.cli, &spare_cli].iter().for_each(|cli| drop(cli.ok(&["up", "--advertise", "10.71.0.0/16"]).unwrap()));
    shop.join(&office, &["--restricted", "--networks", "10.71.2.0/24,10.71.12.0/24"]).unwrap();
    mine.join(&office, &["--restricted"]).unwrap();
    run(&shop, "sites advertise 10.71.12.0/24");
    run(&shop, "routes add 0.0.0.0/0 --via site1 --wait");
    // The mine must not draw the traffic of the servers.
    run(&mine, "sites advertise 10.71.50.128/25");
    eventually("the offer is declined", DEADLINE, || {
        run(&shop, "sites list").lines().any(|line| line.contains("10.71.50.128/25") && line.contains("declined"))
    });
    let mesh = || {
        for (from, to, gateway) in [(&shop.host, 3, 3), (&mine.host, 2, 2), (&servers.0, 2, 2), (&servers.0, 3, 3)] {
            reaches(from, to, address(gateway, 1));
        }
        [&shop.host, &mine.host].iter().for_each(|from| reaches(from, 50, address(1, 1)));
    };
    mesh();
    reaches(&guests.0, 50, address(1, 1));
    reaches(&mine.gateway, 13, address(3, 1));

    let assert_no_leak = watch_for_leaks(&company);
    let rules = "allow from site1,site3,10.71.2.0/24\nallow from 10.71.12.0/24 to 10.71.1.2\n";
    run(&office, &format!("policy set --cluster {} --wait", file(&company, "policy.txt", rules)));
    mesh();
    reaches(&guests.0, 1, address(1, 1));
    for (from, to) in [(&guests.0, 50), (&guests.0, 3), (&shop.host, 13), (&mine.host, 99)] {
        assert_eq!(seen(from, to), [None; 2], "{} reaches network {to}", from.name());
    }
    for (source, decision) in [(12, "no rule in the policy of the cluster"), (2, "rule 1 in the policy of the cluster")]
    {
        let explained = run(&office, &format!("routes explain --src 10.71.{source}.2 --dst 10.71.3.2 --dport 80"));
        assert!(explained.contains(&format!("from site2 to site3, {decision} allows it")), "{explained}");
    }
    assert_ne!(shop.cli.run(&["policy", "clear", "--cluster", "--yes"]).unwrap().exit, 0);
    run(&mine, "policy allow --from site1 --wait");
    assert_eq!(seen(&shop.host, 3), [None; 2], "the cluster's policy has widened that of a host");

    office.agent.process().kill().unwrap();
    spare_cli.ok(&["peers", "delete", "site1", "--yes"]).unwrap();
    [&shop.host, &mine.host].iter().for_each(|from| reaches(from, 50, address(1, 4)));
    assert_eq!(seen(&guests.0, 50), [None; 2], "the policy has ended with the peer that set it");
    assert_no_leak();
}

#[test]
fn a_member_inside_a_site_stays_local_and_its_gateway_stands_in_for_it() {
    require!(PRODUCT);
    let mut company = Company::new("inside").unwrap();
    let [far, near] = [1, 2].map(|n| company.site(n, false).unwrap());
    let _second = vlan(&mut company, &near.gateway, 12);
    let nat =
        "table ip nat { chain out { type nat hook postrouting priority srcnat; oifname to-internet masquerade; }; }";
    near.gateway.sh(&format!("nft '{nat}'")).unwrap();
    company.found(&far).unwrap();
    near.join(&far, &[]).unwrap();
    run(&near, "sites advertise 10.71.12.0/24");
    let (agent, cli) = company.start_agent(&near.host).unwrap();
    cli.ok(&["up", "--join", &far.invite(&[]).unwrap(), "--advertise", "10.71.2.2/32", "--accept-routes"]).unwrap();
    wait("only the far site is routed", DEADLINE, || {
        let offers: Vec<Value> = cli.json(&["sites", "list"])?;
        ensure!(offers.iter().map(|offer| &offer["status"]).eq(&["routed", "local", "local", "local"]), "{offers:?}");
        Ok(())
    });
    reaches(&near.host, 12, address(2, 2));
    eventually("the member's own offer is used", DEADLINE, || seen(&far.host, 2)[0].is_some_and(is_alias));
    agent.stop().unwrap();
    reaches(&far.host, 2, address(2, 1));

    let assert_no_leak = watch_for_leaks(&company);
    near.gateway.ip("address flush dev to-vlan12").unwrap();
    eventually("doctor names the stale offer", DEADLINE, || run(&near, "doctor").contains("withdraw 10.71.12.0/24"));
    run(&near, "policy allow --wait");
    assert_eq!(seen(&far.host, 12), [None; 2]);
    assert_no_leak();

    assert!(run(&far, "routes add 10.71.8.0/21 --via site2").contains("hides the offer of 10.71.12.0/24"));
    assert!(run(&far, "sites list").contains("hides it"));
    assert!(run(&far, "sites advertise 10.71.2.0/24").contains("site2 offers 10.71.2.0/24 too"));
}

#[test]
fn a_joining_host_is_told_that_a_peer_which_it_has_not_met_offers_its_network() {
    require!(PRODUCT);
    let mut company = Company::new("twins").unwrap();
    let [office, first] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&office).unwrap();
    first.join(&office, &[]).unwrap();
    reaches(&office.host, 2, address(2, 1));
    first.agent.stop().unwrap();

    let second = company.site_with(3, 2, true).unwrap();
    let said = run(&second, &format!("up --join {} --advertise 10.71.2.0/24", office.invite(&[]).unwrap()));
    assert!(said.contains("site2 offers 10.71.2.0/24 too"), "{said}");
}

#[test]
fn compose_sets_and_undoes_offers_their_options_and_the_policy_of_the_cluster() {
    require!(PRODUCT);
    let mut company = Company::new("undo").unwrap();
    let [office, branch] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&office).unwrap();
    branch.join(&office, &["--restricted"]).unwrap();
    reaches(&branch.host, 1, address(1, 1));
    let options_are = |expected: Value| {
        wait("the automatic service has the options", DEADLINE, || {
            let service: Value = office.cli.json(&["services", "get", "auto-site2-to-site1"])?;
            let options = ["transport_type", "bandwidth_limit_mbps", "class", "avoid_metered"].map(|key| &service[key]);
            ensure!(json!(options) == expected, "{service}");
            Ok(())
        });
    };
    run(&branch, "sites update --avoid-metered --bandwidth-limit 50Mbit");
    options_are(json!(["kcp", 50, null, true]));
    run(&branch, "sites update --class background");
    options_are(json!(["kcp", 50, "background", true]));
    assert!(branch.cli.run(&["sites", "update", "--transport", "tcp"]).unwrap().stderr.contains("metered"));

    let exported = office.cli.ok(&["compose", "export"]).unwrap();
    let good = file(&company, "good.yaml", &exported);
    let edited = exported.replace("10.71.2.0/24", "10.71.20.0/24").replace("mbps: 50", "mbps: 5");
    let bad = file(&company, "bad.yaml", &(edited + "policy: [allow from 10.71.1.2]\n"));
    let matches = |path: &str| {
        eventually(path, DEADLINE, || run(&office, &format!("compose diff {path} --prune")).contains("No changes"));
    };
    matches(&good);
    run(&office, &format!("compose apply {bad} --yes --require-match"));
    matches(&bad);
    options_are(json!(["kcp", 5, "background", true]));
    run(&office, "compose rollback --yes");
    matches(&good);
    // The steps change the policy, add the new offer and withdraw the old one.
    assert!(run(&office, &format!("compose apply {bad} --yes --confirm-within 10s")).contains("3 of 3 steps"));
    matches(&good);
    reaches(&office.host, 2, address(2, 1));

    let other = file(&company, "other.yaml", &exported.replace("restricted: true", "policy: [allow]"));
    run(&office, &format!("compose apply {other} --yes"));
    assert_eq!(office.cli.run(&["compose", "apply", &other, "--yes", "--require-match"]).unwrap().exit, 6);
}
