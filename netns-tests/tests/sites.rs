//! Tests offered networks, restricted members and the recipes of docs/guide/connect-sites.md.

use anyhow::ensure;
use netns_tests::company::{Company, Site, address, up};
use netns_tests::deadline::take_priority;
use netns_tests::recipe::Way;
use netns_tests::world::{DEADLINE, PRODUCT, eventually, wait};
use serde_json::Value;

const GUIDE: &str =
    concat!(include_str!("../../docs/guide/connect-sites.md"), include_str!("../../docs/guide/gateway-pair.md"));

#[track_caller]
fn wait_until_reached(from: &Site, to: u8, seen_as: std::net::IpAddr) {
    wait(&format!("site {} reaches site {to}", from.n), DEADLINE, || {
        let seen = from.reaches(to)?;
        ensure!(seen == seen_as, "the host was reached from {seen}");
        Ok(())
    });
}

fn wait_for_mesh(sites: &[Site]) {
    for (from, to) in sites.iter().flat_map(|from| sites.iter().map(move |to| (from, to.n))) {
        if from.n != to {
            wait_until_reached(from, to, address(to, 1));
        }
    }
}

/// Writes the guide's block of this language to a file, and returns the path.
fn recipe(company: &Company, language: &str, name: &str, edit: impl Fn(&str) -> String) -> String {
    let block = GUIDE.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next());
    let path = company.lab.scratch().join(name);
    std::fs::write(&path, edit(block.unwrap())).unwrap();
    path.display().to_string()
}

#[test]
fn five_commands_connect_five_sites_and_the_routes_follow_the_offers() {
    require!(PRODUCT);
    let mut company = Company::new("five").unwrap();
    let mut sites: Vec<Site> = (1..=5).map(|n| company.site(n, n >= 4).unwrap()).collect();
    company.found(&sites[0]).unwrap();
    for site in &sites[1..] {
        site.join(&sites[0], if site.n % 2 == 1 { &["--restricted"] } else { &[] }).unwrap();
    }
    wait_for_mesh(&sites);
    let services: Vec<Value> = sites[0].cli.json(&["services", "list"]).unwrap();
    assert!(services.len() == 20 && services.iter().all(|service| service["automatic"] == true), "{services:?}");

    sites.push(company.site(6, false).unwrap());
    sites[5].join(&sites[0], &[]).unwrap();
    wait_for_mesh(&sites);
    let left = sites.remove(4);
    left.cli.ok(&["remove-self", "--yes"]).unwrap();
    sites[1].cli.ok(&["sites", "withdraw", "10.71.2.0/24"]).unwrap();
    for site in &sites {
        eventually("the routes are gone", DEADLINE, || !site.routes(5).unwrap() && !site.routes(2).unwrap());
    }
    eventually("only the services for the remaining offers are listed", DEADLINE, || {
        sites[0].cli.json::<Vec<Value>>(&["services", "list"]).unwrap().len() == 16
    });
    wait_until_reached(&sites[1], 6, address(6, 1));
}

#[test]
fn automatic_routes_yield_to_an_operator_and_doubtful_offers_are_reported() {
    require!(PRODUCT);
    let mut company = Company::new("yield").unwrap();
    let sites = [1, 2].map(|n| company.site(n, false).unwrap());
    company.found(&sites[0]).unwrap();
    sites[1].join(&sites[0], &[]).unwrap();
    wait_for_mesh(&sites);
    let cli = &sites[0].cli;
    let refused = cli.run(&["services", "delete", "auto-site1-to-site2", "--yes"]).unwrap();
    assert!(refused.exit != 0 && refused.stderr.contains("is automatic"), "{refused:?}");

    cli.ok(&["routes", "add", "10.71.2.0/23", "--via", "site2", "--ports", "tcp/7000,udp/53", "--wait"]).unwrap();
    for (proto, port, service) in
        [("tcp", "7000", "site1-to-site2"), ("udp", "53", "site1-to-site2"), ("tcp", "53", "auto-site1-to-site2")]
    {
        let ask = ["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2", "--proto", proto, "--dport", port];
        assert_eq!(cli.json::<Value>(&ask).unwrap()["service_name"], service);
    }
    wait_for_mesh(&sites);
    let flows: Vec<Value> = cli.json(&["flows", "site1-to-site2"]).unwrap();
    assert!(["tcp", "udp"].iter().all(|protocol| flows.iter().any(|flow| flow["protocol"] == *protocol)), "{flows:?}");

    sites[1].cli.ok(&["sites", "advertise", "0.0.0.0/0,10.71.1.128/25"]).unwrap();
    wait("doctor names both offers", DEADLINE, || {
        let report = cli.run(&["doctor"])?.stdout;
        ensure!(
            ["default route", "overlaps the local network 10.71.1.0/24"].iter().all(|t| report.contains(t)),
            "{report}"
        );
        Ok(())
    });
    let offers: Vec<Value> = cli.json(&["sites", "list"]).unwrap();
    assert_eq!(
        offers.iter().map(|offer| &offer["status"]).collect::<Vec<_>>(),
        ["declined", "local", "declined", "routed"]
    );

    // An exported file plans nothing, and an edited one changes the offers.
    let file = company.lab.scratch().join("cluster.yaml");
    let (path, exported) = (file.to_str().unwrap(), cli.ok(&["compose", "export"]).unwrap());
    assert!(exported.contains("tcp/7000,udp/53") && !exported.contains("auto-site"), "{exported}");
    std::fs::write(&file, &exported).unwrap();
    assert_eq!(cli.json::<Value>(&["compose", "diff", path]).unwrap()["changes"], serde_json::json!([]));
    std::fs::write(&file, exported.replace("0.0.0.0/0", "10.71.9.0/24")).unwrap();
    cli.ok(&["compose", "apply", path, "--yes"]).unwrap();
    eventually("the new offer is routed", DEADLINE, || sites[0].routes(9).unwrap());
}

#[test]
fn the_guides_mapping_connects_sites_that_use_the_same_addresses() {
    require!(PRODUCT);
    let mut company = Company::new("twins").unwrap();
    let sites = [101, 102].map(|n| company.site_with(n, 1, false).unwrap());
    for site in &sites {
        let rules =
            recipe(&company, "nft", "mapping.nft", |text| text.replace("10.71.101.", &format!("10.71.{}.", site.n)));
        site.gateway.sh(&format!("nft -f {rules}")).unwrap();
    }
    company.found(&sites[0]).unwrap();
    sites[1].join(&sites[0], &[]).unwrap();
    for (from, to) in [(&sites[0], 102), (&sites[1], 101)] {
        wait(&format!("site {} reaches site {to}", from.n), DEADLINE, || {
            let (by_tcp, by_udp) = from.seen_at(to)?;
            ensure!(by_tcp == address(1, 1) && by_udp == address(1, 1), "{by_tcp} and {by_udp}");
            Ok(())
        });
    }
}

#[test]
fn two_sites_that_offer_the_same_subnet_are_warned_for_as_long_as_they_do() {
    require!(PRODUCT);
    let mut company = Company::new("same").unwrap();
    let [office, branch] = [1, 2].map(|n| company.site_with(n, 1, false).unwrap());
    company.found(&office).unwrap();
    up(&branch.cli, 1, &["--join", &office.invite(&[]).unwrap()]).unwrap();
    let is_warned = |site: &Site| site.cli.run(&["doctor"]).unwrap().stdout.contains("WARN  site.duplicate");
    eventually("gateways with the same address warn", DEADLINE, || is_warned(&office) && is_warned(&branch));

    branch.gateway.sh("ip address flush dev to-host2 && ip address add 10.71.1.254/24 dev to-host2").unwrap();
    eventually("a gateway that does not find the other warns", DEADLINE, || is_warned(&branch));
    branch.cli.ok(&["sites", "withdraw", "10.71.1.0/24"]).unwrap();
    eventually("the warnings end", DEADLINE, || !is_warned(&office) && !is_warned(&branch));
}

#[test]
fn the_guides_gateway_pair_keeps_a_site_connected_in_both_directions() {
    require!(PRODUCT);
    let mut company = Company::new("pair").unwrap();
    let (far, mut near) = (company.site(2, false).unwrap(), company.site(1, false).unwrap());
    // The site's host bridges the two gateways, which have the addresses .3 and .4 and share .1.
    let spare = company.lab.host("spare").unwrap();
    company.connect(&spare, 11).unwrap();
    company.lab.veth(&spare, &near.host, &["10.71.1.4/24"], &[]).unwrap();
    spare.forward().unwrap();
    near.gateway.sh("ip address flush dev to-host1 && ip address add 10.71.1.3/24 dev to-host1").unwrap();
    let bridge = "ip address flush dev to-site1 && ip link add lan up type bridge && ip link set to-site1 master lan && \
        ip link set to-spare master lan && ip address add 10.71.1.2/24 dev lan && ip route replace default via 10.71.1.1";
    near.host.sh(bridge).unwrap();
    let (_spare_agent, spare_cli) = company.start_agent(&spare).unwrap();
    company.found(&far).unwrap();
    near.join(&far, &[]).unwrap();
    up(&spare_cli, 1, &["--join", &far.invite(&[]).unwrap()]).unwrap();
    let _daemons = [(&near.gateway, "priority 150"), (&spare, "priority 100")].map(|(gateway, priority)| {
        let edit = |text: &str| {
            text.replace("lan0", "to-host1")
                .replace("priority 150", priority)
                .replace("/usr/bin/arctic", netns_tests::agent::arctic_binary().unwrap().to_str().unwrap())
        };
        let config = recipe(&company, "keepalived", &format!("{}.conf", gateway.name()), edit);
        let mut command = gateway.command("keepalived");
        command.args([
            "--dont-fork",
            "--vrrp",
            "--no-syslog",
            "-f",
            &config,
            "-p",
            &format!("{config}.pid"),
            "-r",
            &format!("{config}.vrrp"),
        ]);
        gateway.spawn(command).unwrap()
    });
    wait_until_reached(&far, 1, address(1, 3));
    wait_until_reached(&near, 2, address(2, 1));
    eventually("the first gateway has the shared address", DEADLINE, || {
        near.gateway.ip("address").unwrap().contains("10.71.1.1/")
    });

    near.agent.process().kill().unwrap();
    wait_until_reached(&far, 1, address(1, 4));
    wait_until_reached(&near, 2, address(2, 1));
}

/// A test that is slow because it measures the emulated lines, in each of two attempts.
mod slow {
    use super::*;

    #[test]
    fn the_guide_shows_the_real_output_and_can_be_undone_and_repeated() {
        require!(PRODUCT);
        take_priority();
        let mut way = Way::three_sites().unwrap();
        for _attempt in 0..2 {
            way.set_up("connect-sites.md").unwrap();
            way.follow("connect-sites.md", "Undo").unwrap();
        }
    }
}
