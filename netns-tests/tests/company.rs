//! Tests a head office that moves, limits a branch's line, and relays for its branches (docs/guide/many-sites.md).

use crate::untidy_sites::run;
use anyhow::ensure;
use netns_tests::agent::Agent;
use netns_tests::company::{Company, Site};
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::{Value, json};

const OLD: &str = "10.70.1.2:8080";
const NEW: &str = "10.70.1.3:8080";

/// Returns a head office, and restricted branches behind NAT that reach it.
pub(crate) fn company(name: &str, sites: u8) -> (Company, Vec<Site>) {
    let mut company = Company::new(name).unwrap();
    let sites = company.fleet(sites, 1).unwrap();
    for branch in &sites[1..] {
        branch.join(&sites[0], &["--restricted"]).unwrap();
        wait("the branch reaches the head office", DEADLINE, || branch.reaches(1).map(drop));
    }
    (company, sites)
}

fn restart_with(site: &mut Site, endpoints: &str) {
    site.agent.process().kill().unwrap();
    let mut settings = site.agent.settings().clone();
    settings.environment.insert("ADVERTISE_ENDPOINTS".into(), endpoints.into());
    site.agent = Agent::start(&site.gateway, settings).unwrap();
}

#[test]
fn a_head_office_moves_and_only_a_branch_that_was_not_told_needs_an_invitation() {
    require!(PRODUCT);
    let (_company, mut sites) = company("move", 3);
    let [office, told, untold] = &mut sites[..] else { unreachable!() };
    assert!(run(office, "doctor").contains("member.endpoints"));
    let identity = untold.cli.ok(&["cluster", "identity"]).unwrap();
    untold.agent.process().kill().unwrap();

    restart_with(office, &format!("{OLD},{NEW}"));
    wait("only the branch that is off lacks the new address", DEADLINE, || {
        let ran = office.cli.run(&["peers", "endpoints", "-j"])?;
        let rows: Value = serde_json::from_str(&ran.stdout)?;
        ensure!(ran.exit == 7 && rows[1] == json!({"endpoint": NEW, "known_by": 1, "missing_at": ["site3"]}), "{rows}");
        Ok(())
    });
    told.agent.process().kill().unwrap();
    let link = office.gateway.sh("ip -o address show to 10.70.1.2 | cut -d ' ' -f 2").unwrap();
    let link = link.trim();
    office.gateway.sh(&format!("ip -4 address flush dev {link} && ip address add 10.70.1.3/24 dev {link}")).unwrap();
    office.gateway.route("default", "10.70.1.1").unwrap();
    restart_with(office, NEW);

    // The other branch stays off for now, because it could pass the new address on.
    untold.agent = Agent::start(&untold.gateway, untold.agent.settings().clone()).unwrap();
    let invitation = office.invite(&["--restricted"]).unwrap();
    assert!(untold.cli.ok(&["up", "--join", &invitation]).unwrap().contains("has found site1 at its new address"));
    wait("the repaired branch returns", DEADLINE, || untold.reaches(1).map(drop));
    assert_eq!(untold.cli.ok(&["cluster", "identity"]).unwrap(), identity);
    told.agent = Agent::start(&told.gateway, told.agent.settings().clone()).unwrap();
    wait("the branch that was told returns", DEADLINE, || told.reaches(1).map(drop));
    wait("every branch knows the address", DEADLINE, || office.cli.ok(&["peers", "endpoints"]).map(drop));
    assert!(untold.cli.ok(&["up", "--join", &invitation]).unwrap().contains("nothing was changed"));
}

#[test]
fn an_allowance_that_is_already_exceeded_can_be_set_remotely_and_speed_tests_have_a_row() {
    require!(PRODUCT);
    let (_company, sites) = company("exceeded", 2);
    let [office, branch] = &sites[..] else { unreachable!() };
    let link = branch.gateway.sh("ip -o address show to 192.168.0.2 | cut -d ' ' -f 2").unwrap();
    branch.cli.ok(&["uplinks", "add", link.trim()]).unwrap();
    branch.cli.ok(&["perf", "site1", "--seconds", "1"]).unwrap();
    wait("the speed test is recorded", DEADLINE, || {
        let rows: Vec<Value> = branch.cli.json(&["usage", "--via", "site1"])?;
        ensure!(rows.iter().any(|row| row["kind"] == "speed_test" && row["bytes"].as_u64() > Some(50_000)), "{rows:?}");
        Ok(())
    });
    office.cli.ok(&["uplinks", "update", link.trim(), "--allowance", "50kB", "--peer", "site2"]).unwrap();
    wait("the head office reaches the exhausted branch", DEADLINE, || {
        let uplinks: Value = office.cli.json(&["uplinks", "list", "--peer", "site2"])?;
        ensure!(uplinks[0]["state"] == "exhausted", "{uplinks}");
        Ok(())
    });
}
