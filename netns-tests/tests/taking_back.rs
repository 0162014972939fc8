//! Tests that a first attempt can be corrected, paused and taken back.

use crate::company::company;
use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::company::{Site, address};
use netns_tests::service::TcpService;
use netns_tests::topology::at;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::TcpStream;

fn restart(site: &mut Site) {
    site.agent.process().kill().unwrap();
    site.agent = Agent::start(&site.gateway, site.agent.settings().clone()).unwrap();
}

fn own_name(site: &Site) -> Value {
    site.cli.json::<Value>(&["peers", "list", "--local"]).unwrap()[0]["name"].clone()
}

#[test]
fn only_an_invitation_that_is_newer_than_the_removal_readmits_a_host_behind_nat() {
    require!(PRODUCT);
    for role in [&["--restricted"][..], &[]] {
        let mut company = netns_tests::company::Company::new("return").unwrap();
        let mut sites = company.fleet(2, 1).unwrap();
        let [office, branch] = &mut sites[..] else { unreachable!() };
        branch.join(office, role).unwrap();
        let identity = branch.cli.json::<Value>(&["cluster", "identity"]).unwrap()["peer_id"].clone();
        for removal in ["leaves", "is deleted", "is deleted while it is off"] {
            wait("the branch reaches the office", DEADLINE, || branch.reaches(1).map(drop));
            let older = office.invite(role).unwrap();
            if removal == "leaves" {
                branch.cli.ok(&["remove-self", "--yes"]).unwrap();
                restart(branch);
                let offered = branch.cli.run(&["sites", "advertise", "10.9.0.0/24"]).unwrap();
                assert_ne!(offered.exit, 0, "a host that has left acts on no other: {offered:?}");
            } else if removal == "is deleted" {
                office.cli.ok(&["peers", "delete", "site2", "--yes"]).unwrap();
            } else {
                branch.agent.process().kill().unwrap();
                office.cli.ok(&["peers", "delete", "site2", "--yes"]).unwrap();
                branch.agent = Agent::start(&branch.gateway, branch.agent.settings().clone()).unwrap();
            }
            let refused = branch.cli.run(&["up", "--join", &older]).unwrap();
            assert!(
                refused.exit != 0 && refused.stderr.contains("invitation is older"),
                "{role:?} {removal}: {refused:?}"
            );
            branch.join(office, role).unwrap_or_else(|e| panic!("{role:?} {removal}: {e:#}"));
            assert_eq!(branch.cli.json::<Value>(&["cluster", "identity"]).unwrap()["peer_id"], identity);
            assert_eq!(own_name(branch), "site2");
        }
        wait("the branch reaches the office", DEADLINE, || branch.reaches(1).map(drop));
    }
}

#[test]
fn a_repeated_up_applies_its_flags_and_invites_unless_told_not_to() {
    require!(PRODUCT);
    let (_company, sites) = company("repeat", 2);
    let [office, branch] = &sites[..] else { unreachable!() };
    let invitations = || office.cli.json::<Vec<Value>>(&["peers", "invitations", "list"]).unwrap().len();
    let before = invitations();
    let printed = office.cli.ok(&[
        "up",
        "--no-invite",
        "--name",
        "london",
        "--public-address",
        "10.70.1.2:8080",
        "--public-address",
        "london.example",
    ]);
    assert!(!printed.unwrap().contains("inv_") && invitations() == before);
    wait("the branch learns the name and the address", DEADLINE, || {
        let peer = &branch.cli.json::<Value>(&["peers", "list", "--remote"])?[0];
        ensure!(peer["name"] == "london" && peer["endpoints"][1] == "london.example:8080", "{peer}");
        Ok(())
    });
    branch.cli.ok(&["peers", "update", "london", "--name", "office"]).unwrap();
    office.cli.ok(&["up", "--name", "leeds"]).unwrap();
    wait("the branch keeps its own name for the office", DEADLINE, || {
        let peer: Value = branch.cli.json(&["peers", "get", "office"])?;
        ensure!(peer["self_name"] == "leeds", "{peer}");
        Ok(())
    });
    assert!(office.cli.run(&["up", "--name", "site2"]).unwrap().stderr.contains("already has the name"));
    let asked = office.cli.run(&["up", "--invite"]).unwrap();
    assert!(asked.stdout.contains("--join inv_") && asked.stderr.contains("as an administrator"), "{asked:?}");
    assert!(office.cli.json::<Value>(&["up"]).unwrap()["invitation"].is_string());
}

#[test]
fn a_pause_outlasts_a_restart_and_keeps_fail_closed_traffic_closed() {
    require!(PRODUCT);
    let (company, mut sites) = company("pause", 2);
    let [office, branch] = &mut sites[..] else { unreachable!() };
    // The office's network is now reachable without Arctic too, and then sees the address of the branch's NAT.
    company.internet.route("10.71.1.0/24", "10.70.1.2").unwrap();
    branch.cli.ok(&["sites", "update", "--fail-open", "--wait"]).unwrap();
    branch.gateway.sh("nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; ip saddr 10.71.2.0/24 masquerade; }; }'").unwrap();
    let (carried, plain) = ("10.71.1.1", "10.70.2.2");
    let seen = |branch: &Site| branch.reaches(1).map(|address| address.to_string());
    assert_eq!(seen(branch).unwrap(), carried);

    let echo = at(address(1, 2), 7777);
    let _echo = TcpService::echo(&office.host, echo).unwrap();
    let mut open = branch.host.run(|| TcpStream::connect(echo)).unwrap();
    open.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut exchange = || open.write_all(b"x").and_then(|()| open.read_exact(&mut [0]));
    exchange().unwrap();
    branch.cli.ok(&["down"]).unwrap();
    assert_eq!(seen(branch).unwrap(), plain);
    exchange().expect("an open connection outlasts the pause");
    let explained = branch.cli.ok(&["routes", "explain", "--src", "10.71.2.2", "--dst", "10.71.1.2"]).unwrap();
    assert!(explained.contains("the route that matches is paused"), "{explained}");
    restart(branch);
    wait("the office reaches the paused branch", DEADLINE, || office.reaches(2).map(drop));
    assert_eq!(seen(branch).unwrap(), plain);
    wait("the status shows the pause", DEADLINE, || {
        let status: Value = branch.cli.json(&["status"])?;
        ensure!(status["state"] == "paused", "{status}");
        Ok(())
    });
    office.cli.ok(&["up", "--peer", "site2"]).unwrap();
    assert_eq!(seen(branch).unwrap(), carried);

    let services: Vec<Value> = branch.cli.json(&["services", "list", "--source-peer", "site2"]).unwrap();
    let service = services[0]["name"].as_str().unwrap();
    office.cli.ok(&["services", "pause", service]).unwrap();
    assert!(branch.cli.run(&["up"]).unwrap().stderr.contains("stays paused"));
    let conditions = branch.cli.json::<Value>(&["services", "get", service]).unwrap()["conditions"].take();
    assert_eq!(Vec::from_iter(conditions.as_array().unwrap().iter().map(|one| &one["reason"])), ["PAUSED"; 3]);
    for list in [&["routes", "list"][..], &["routes", "list", "--service", service]] {
        let routes = branch.cli.ok(list).unwrap();
        assert!(routes.contains("10.71.1.0/24 paused") && routes.matches("paused").count() == 1, "{routes}");
    }
    assert_eq!(seen(branch).unwrap(), plain);
    branch.cli.ok(&["services", "resume", service]).unwrap();
    assert_eq!(seen(branch).unwrap(), carried);

    branch.cli.ok(&["up", "--fail-closed"]).unwrap();
    wait("the service fails closed", DEADLINE, || {
        ensure!(branch.cli.json::<Value>(&["services", "get", service])?["fail_closed"] == true);
        Ok(())
    });
    assert!(branch.cli.run(&["down"]).unwrap().stderr.contains("is dropped"));
    assert!(seen(branch).is_err());
    assert!(branch.cli.ok(&["up"]).unwrap().contains("in use again"));
    assert_eq!(seen(branch).unwrap(), carried);
}
