//! Tests what a restricted member can reach and claim, and offers that fail closed (sites.md).

use anyhow::ensure;
use netns_tests::agent::http_get;
use netns_tests::company::{Company, Site, address};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::service::seen_from;
use netns_tests::topology::at;
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, eventually, wait};
use serde_json::Value;

/// Runs a command, whose arguments are separated by spaces, on a site's gateway.
#[track_caller]
fn run(site: &Site, command: &str) -> String {
    site.cli.ok(&command.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Builds a head office as site 1, and a restricted branch as site 2.
fn office_and_branch(company: &mut Company, flags: &[&str]) -> [Site; 2] {
    let [office, branch] = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&office).unwrap();
    branch.join(&office, &[&["--restricted"], flags].concat()).unwrap();
    wait("the sites reach each other", DEADLINE, || office.reaches(2).and(branch.reaches(1)).map(drop));
    [office, branch]
}

/// Waits until `site` routes the offer of 10.71.n.0/24, or declines it with a reason that contains `declined`.
#[track_caller]
fn wait_for_offer(site: &Site, n: u8, declined: Option<&str>) {
    wait(&format!("the verdict on network {n} is {declined:?}"), DEADLINE, || {
        let offers: Vec<Value> = site.cli.json(&["sites", "list"])?;
        let fits = |offer: &Value| {
            declined.map_or(offer["status"] == "routed", |why| offer["reason"].to_string().contains(why))
        };
        ensure!(offers.iter().any(|offer| offer["network"] == format!("10.71.{n}.0/24") && fits(offer)), "{offers:?}");
        ensure!(site.routes(n)? == declined.is_none(), "the kernel has not followed");
        Ok(())
    });
}

#[test]
fn a_restricted_members_offer_is_taken_only_while_the_kernel_routes_it_towards_that_member() {
    require!(PRODUCT);
    let mut company = Company::new("routed").unwrap();
    let [office, branch] = office_and_branch(&mut company, &[]);
    let elsewhere = Some("kernel routes elsewhere");
    office.gateway.ip("route add 10.71.50.0/24 via 10.71.1.2").unwrap();
    run(&branch, "sites advertise 10.71.50.0/24");
    wait_for_offer(&office, 50, elsewhere);
    office.gateway.ip("route replace 10.71.50.0/24 via 10.70.1.1").unwrap();
    wait_for_offer(&office, 50, None);
    office.gateway.ip("route add 10.71.50.128/25 via 10.71.1.2 table 52").unwrap();
    wait_for_offer(&office, 50, elsewhere);
    assert!(office.cli.run(&["doctor"]).unwrap().stdout.contains("arctic sites grant site2"));
    run(&office, "sites grant site2 10.71.2.0/24,10.71.50.0/24");
    wait_for_offer(&office, 50, None);
    run(&office, "sites grant site2 --clear");
    wait_for_offer(&office, 50, elsewhere);
}

#[test]
fn the_networks_of_an_invitation_bind_the_member_after_the_inviting_host_is_deleted() {
    require!(PRODUCT);
    let mut company = Company::new("granted").unwrap();
    let [office, branch] = office_and_branch(&mut company, &["--networks", "10.71.2.0/23"]);
    let other = company.site(4, false).unwrap();
    other.join(&office, &[]).unwrap();
    run(&branch, "sites advertise 10.71.50.0/24");
    wait_for_offer(&other, 2, None);
    wait_for_offer(&other, 50, Some("granted"));
    let refused = branch.cli.run(&["sites", "grant", "site2", "10.0.0.0/8"]).unwrap();
    assert!(refused.exit != 0 && refused.stderr.contains("restricted"), "{refused:?}");

    run(&other, "peers delete site1 --yes");
    run(&branch, "sites advertise 10.71.3.0/24");
    wait_for_offer(&other, 3, None);
    wait_for_offer(&other, 50, Some("granted"));
}

#[test]
fn a_hub_passes_a_restricted_members_traffic_on_only_by_a_rule_that_names_it() {
    require!(PRODUCT);
    let mut company = Company::new("hubrule").unwrap();
    let [hub, branch] = office_and_branch(&mut company, &[]);
    let other = company.site(3, false).unwrap();
    other.join(&hub, &[]).unwrap();
    wait("the hub reaches the third site", DEADLINE, || hub.reaches(3).map(drop));
    run(&branch, "routes add 10.71.3.0/24 --via site1 --wait");
    run(&hub, "policy allow --ports tcp/7000,udp/53 --wait");
    assert!(seen_from(&branch.host, at(address(3, 2), MIRROR_PORT)).is_err());
    assert!(ask_udp(&branch.host, at(address(3, 2), DNS), b"who asks", SHORT).is_err());
    assert!(run(&hub, "flows --json").contains("needs a rule that names the member"));
    run(&hub, "policy allow --from site2 --to 10.71.3.0/24 --wait");
    wait("the branch reaches the third site", DEADLINE, || branch.reaches(3).map(drop));
}

#[test]
fn a_restricted_member_keeps_only_the_client_addresses_of_its_own_networks() {
    require!(PRODUCT);
    let mut company = Company::new("spoof").unwrap();
    let [_office, branch] = office_and_branch(&mut company, &[]);
    run(
        &branch,
        "services create --name kept --target-peer site1 --requires-interface --desired-ipv4 10.71.2.50/24 --fully-transparent",
    );
    run(&branch, "routes add --service kept --dest-cidr 10.71.1.0/24 --wait");
    let seen = || seen_from(&branch.host, at(address(1, 2), MIRROR_PORT));
    eventually("the server sees the client", DEADLINE, || seen().is_ok_and(|seen| seen == address(2, 2)));
    branch.gateway.ip("route add 10.71.9.9 via 10.71.2.2").unwrap();
    branch.host.sh("ip address add 10.71.9.9 dev lo && ip route replace default via 10.71.2.1 src 10.71.9.9").unwrap();
    assert_eq!(seen().ok(), None);
}

#[test]
fn the_gateway_is_not_reached_by_broadcast_and_its_agent_not_under_another_address() {
    require!(PRODUCT);
    let mut company = Company::new("itself").unwrap();
    let [office, branch] = office_and_branch(&mut company, &[]);
    let mapping = "table ip mapping { chain out { type nat hook output priority -100; ip daddr 10.71.1.101 dnat to 10.71.1.1; }; }";
    office.gateway.sh(&format!("nft '{mapping}' && ip route add local 10.71.1.102 dev lo")).unwrap();
    for alias in [101, 102].map(|last| at(address(1, last), 8080)) {
        assert_eq!(http_get(&office.gateway, alias, "/livez").unwrap().0, 200);
        assert!(http_get(&branch.host, alias, "/livez").is_err(), "{alias}");
    }

    let server = DatagramService::udp_mirror(&office.gateway, "0.0.0.0:161".parse().unwrap()).unwrap();
    let broadcast = || drop(ask_udp(&branch.host, at(address(1, 255), 161), b"who asks", SHORT));
    run(&office, "policy deny --to 10.71.1.1");
    run(&office, "policy allow --to 10.71.1.0/24 --wait");
    eventually("the broadcast is refused", DEADLINE, || {
        broadcast();
        assert_eq!(server.asked(), 0);
        run(&office, "flows --json").contains("deny to 10.71.1.1/32")
    });
    run(&office, "policy delete 1 --yes --wait");
    eventually("the broadcast arrives", DEADLINE, || {
        broadcast();
        server.asked() > 0
    });
}

#[test]
fn accepted_offers_that_fail_closed_leak_nothing_while_the_agent_is_stopped() {
    require!(PRODUCT);
    let mut company = Company::new("closed").unwrap();
    let [office, branch] = office_and_branch(&mut company, &[]);
    let is_guarded = || branch.gateway.sh("nft list ruleset").unwrap().contains("chain fail_closed");
    for (command, expected) in
        [("sites update --fail-closed", true), ("sites update --fail-closed=false", false), ("up --fail-closed", true)]
    {
        run(&branch, command);
        eventually(command, DEADLINE, || is_guarded() == expected);
    }
    // A later offer fails closed too, and other changes of the site keep the option.
    run(&branch, "sites advertise 10.71.12.0/24");
    run(&office, "sites advertise 10.71.11.0/24");
    wait_for_offer(&branch, 11, None);
    branch.agent.stop().unwrap();
    let watch = "table ip watch { chain out { type filter hook postrouting priority 300; ip daddr { 10.71.1.2, 10.71.11.2 } counter; }; }";
    branch.gateway.sh(&format!("nft '{watch}'")).unwrap();
    for to in [at(address(1, 2), DNS), at(address(11, 2), DNS), at(address(1, 2), 67)] {
        assert!(ask_udp(&branch.host, to, b"secret", SHORT).is_err());
    }
    assert!(branch.gateway.sh("nft list table ip watch").unwrap().contains("packets 0 "));
}

#[test]
fn a_fail_closed_route_for_a_peers_address_spares_the_agent_even_if_its_fwmark_is_overwritten() {
    require!(PRODUCT);
    let mut company = Company::new("remark").unwrap();
    let [office, _branch] = office_and_branch(&mut company, &[]);
    office
        .gateway
        .sh("nft 'table inet other { chain out { type route hook output priority mangle; meta mark set 1; }; }'")
        .unwrap();
    run(&office, "services create --name wan --target-peer site2 --fail-closed");
    run(&office, "routes add --service wan --dest-cidr 10.70.2.0/24 --wait");
    wait("the branch is reached", DEADLINE, || office.reaches(2).map(drop));
}

#[test]
fn the_network_of_a_deleted_peer_fails_closed_until_it_is_granted_again_or_forgotten() {
    require!(PRODUCT);
    let mut company = Company::new("orphan").unwrap();
    let [office, _branch] = office_and_branch(&mut company, &[]);
    let other = company.site(3, false).unwrap();
    other.join(&office, &["--restricted"]).unwrap();
    run(&office, "sites update --fail-closed");
    run(&other, "sites advertise 10.71.2.0/24");
    let wait_for = |verdict: &str| {
        wait(verdict, DEADLINE, || {
            let explained =
                office.cli.run(&["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2", "--json"])?;
            ensure!(explained.stdout.contains(verdict), "{explained:?}");
            Ok(())
        })
    };
    eventually("the offers fail closed", DEADLINE, || {
        office.gateway.sh("nft list ruleset").unwrap().contains("chain fail_closed")
    });
    run(&office, "peers delete site2 --yes");
    eventually("the offer is declined", DEADLINE, || {
        run(&office, "sites list --json").contains("fails closed for another peer")
    });
    wait_for("the traffic is dropped");
    run(&office, "sites grant site3 10.71.2.0/23");
    wait_for("\"captured\"");
    run(&other, "sites withdraw 10.71.2.0/24");
    wait_for("the traffic is dropped");
    let sent = ask_udp(&office.gateway, at(address(2, 2), DNS), b"secret", SHORT);
    assert!(format!("{sent:?}").contains("not permitted"), "{sent:?}");
    assert!(!run(&office, "services list --json").contains("auto-site1-to-site2"));
    assert!(run(&office, "sites get site3").contains("10.71.2.0/23"));
    office.gateway.sh("ip link add modem up type veth peer name modem-end && ip link set modem-end up").unwrap();
    office.gateway.sh("ip address add 10.71.2.1/25 dev modem").unwrap();
    wait_for("no route matches");
    office.gateway.sh("ip link delete modem").unwrap();
    wait_for("the traffic is dropped");
    run(&office, "sites forget 10.71.2.0/24");
    wait_for("no route matches");
}

#[test]
fn a_restricted_member_relays_when_no_administrator_can() {
    require!(PRODUCT);
    let mut company = Company::new("resort").unwrap();
    let [office, branch] = office_and_branch(&mut company, &[]);
    let hidden = [3, 4].map(|n| company.site(n, true).unwrap());
    for site in &hidden {
        site.join(&office, &[]).unwrap();
        wait("the branch reaches the site", DEADLINE, || branch.reaches(site.n).map(drop));
    }
    wait("the sites reach each other", DEADLINE, || hidden[0].reaches(4).map(drop));
    office.agent.stop().unwrap();
    wait("a call is relayed", DEADLINE, || hidden[0].cli.ok(&["sites", "list", "--peer", "site4"]).map(drop));
    wait("the sites still reach each other", DEADLINE, || hidden[0].reaches(4).map(drop));
}
