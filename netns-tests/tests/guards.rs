//! Tests that policies and fail-closed routes outlast mistakes and recoveries (docs/guide/security.md).

use crate::untidy_sites::{file, run, seen, watch_for_leaks};
use netns_tests::agent::Agent;
use netns_tests::company::{Company, Site};
use netns_tests::world::{DEADLINE, PRODUCT, eventually, wait};
use serde_json::Value;

fn pair(name: &str) -> (Company, Site, Site) {
    let mut company = Company::new(name).unwrap();
    let [office, branch] = [1, 2].map(|n| company.site(n, n == 2).unwrap());
    company.found(&office).unwrap();
    (company, office, branch)
}

fn lose_database(site: &mut Site) {
    site.agent.process().kill().unwrap();
    site.gateway
        .sh(&format!("nft flush ruleset && rm {}/arctic.db*", site.agent.settings().data_dir().display()))
        .unwrap();
    site.agent = Agent::start(&site.gateway, site.agent.settings().clone()).unwrap();
}

#[test]
fn a_branch_without_its_database_leaks_nothing_and_returns_unless_it_was_removed() {
    require!(PRODUCT);
    let (company, office, mut branch) = pair("lost");
    let (mut settings, invitation) = (branch.agent.settings().clone(), office.invite(&["--restricted"]).unwrap());
    let lines =
        [("JOIN", &*invitation), ("JOIN_NAME", "shop"), ("JOIN_ACCEPT_ROUTES", "true"), ("JOIN_FAIL_CLOSED", "true")];
    settings.environment.extend(lines.map(|(name, value)| (name.to_owned(), value.to_owned())));
    branch.agent.process().kill().unwrap();
    branch.agent = Agent::start(&branch.gateway, settings).unwrap();
    wait("the branch has joined", DEADLINE, || branch.reaches(1).map(drop));
    for issued in office.cli.json::<Vec<Value>>(&["peers", "invitations", "list"]).unwrap() {
        run(&office, &format!("peers invitations revoke {}", issued["id"].as_str().unwrap()));
    }
    let assert_no_leak = watch_for_leaks(&company);
    let is_guarded = |site: &Site| site.gateway.sh("nft list chain inet arctic fail_closed").is_ok();
    lose_database(&mut branch);
    eventually("the guard is back", DEADLINE, || is_guarded(&branch));
    wait("the branch is back", DEADLINE, || branch.reaches(1).map(drop));

    run(&office, "peers delete shop --yes");
    lose_database(&mut branch);
    eventually("it is refused", DEADLINE, || {
        is_guarded(&branch) && branch.agent.log().unwrap().contains("has been removed")
    });
    assert_eq!(seen(&branch.host, 1), [None; 2]);
    assert_no_leak();
}

#[test]
fn compose_changes_nothing_without_its_policy_and_simultaneous_rules_are_all_kept() {
    require!(PRODUCT);
    let (company, office, branch) = pair("checked");
    branch.join(&office, &["--restricted"]).unwrap();
    let exported = office.cli.ok(&["compose", "export"]).unwrap();
    for (rules, command, is_valid, said) in [
        ("[allow, deny from sight2]".to_owned(), "apply", false, "neither in the file nor a member"),
        (format!("[{}]", "allow,".repeat(2001)), "validate", false, "at most 2000 rules"),
        ("[deny from site2]".to_owned(), "diff", true, "refuse all traffic"),
    ] {
        let path = file(&company, "cluster.yaml", &format!("{exported}\npolicy: {rules}\n"));
        let ran = office.cli.run(&["compose", command, &path, "--yes"]).unwrap();
        assert!((ran.exit == 0) == is_valid && format!("{ran:?}").contains(said), "{ran:?}");
    }
    std::thread::scope(|scope| {
        for ports in ["tcp/1", "tcp/2", "tcp/3", "tcp/4"] {
            let cli = &office.cli;
            scope.spawn(move || cli.ok(&["policy", "deny", "--cluster", "--ports", ports, "--wait"]).unwrap());
        }
    });
    assert_eq!(run(&branch, "policy list --cluster").matches("deny ports").count(), 4);
    eventually("each has an event", DEADLINE, || {
        run(&branch, "events --type policy.changed").matches("author_peer=site1").count() == 4
    });
    let checks = run(&office, "doctor");
    assert!(checks.contains("allows nothing") && checks.contains("only administrator"), "{checks}");
}

#[test]
fn a_rollback_keeps_the_rules_of_others_and_events_name_what_it_removes() {
    require!(PRODUCT);
    let (company, office, branch) = pair("reverted");
    branch.join(&office, &["--restricted"]).unwrap();
    let exported = office.cli.ok(&["compose", "export"]).unwrap();
    for rules in ["[allow, deny ports tcp/1]", "[allow, deny from site2 ports tcp/2]"] {
        let path = file(&company, "cluster.yaml", &format!("{exported}\npolicy: {rules}\n"));
        run(&office, &format!("compose apply {path} --yes"));
    }
    run(&office, "policy deny --cluster --ports tcp/3");
    let rules = || {
        let listed: Vec<Value> = office.cli.json(&["policy", "list", "--cluster"]).unwrap();
        Vec::from_iter(listed.iter().map(|rule| rule["rule"].as_str().unwrap().to_owned()))
    };
    run(&office, "compose rollback --yes");
    assert_eq!(rules(), ["allow", "deny ports tcp/3", "deny ports tcp/1"]);
    eventually("the event names the rule", DEADLINE, || {
        run(&office, "events --type policy.changed").contains("removed_rules=deny from site2 ports tcp/2")
    });
    run(&office, "compose rollback --yes");
    assert_eq!(rules(), ["allow", "deny from site2 ports tcp/2", "deny ports tcp/3"]);
}

#[test]
fn a_dead_first_uplink_is_harmless_as_a_backup_and_is_undone_as_the_only_one() {
    require!(PRODUCT);
    let (_company, office, branch) = pair("undone");
    branch.join(&office, &["--restricted"]).unwrap();
    for command in [
        "link add lte0 up type veth peer name modem",
        "link set modem up",
        "address add 192.168.9.2/24 dev lte0",
        "route add default via 192.168.9.1 metric 500",
    ] {
        branch.gateway.ip(command).unwrap();
    }
    let uplinks = || branch.cli.json::<Vec<Value>>(&["uplinks", "list"]).unwrap();
    assert!(run(&office, "uplinks add lte0 --role backup --peer site2").contains("becomes the primary uplink"));
    wait("the working line stays in use", DEADLINE, || branch.reaches(1).map(drop));
    let entries = branch.cli.json::<Vec<Value>>(&["audit", "list"]).unwrap();
    assert!(entries.iter().all(|entry| entry["source"] != "0.0.0.0"), "{entries:?}");

    // The response may not arrive.
    office.cli.run(&["uplinks", "delete", uplinks()[0]["name"].as_str().unwrap(), "--peer", "site2"]).unwrap();
    assert_eq!(uplinks().len(), 1);
    eventually("the deletion is undone", 3 * DEADLINE, || uplinks().len() == 2);
    wait("the branch is back", DEADLINE, || branch.reaches(1).map(drop));
    assert!(run(&branch, "doctor").contains("undone a remote change of its uplinks"));
}
