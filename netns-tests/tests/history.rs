//! Tests that events and audit entries survive a crash, an upgrade, and a full or read-only disk.

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, SmallDisk};
use netns_tests::lab::Lab;
use netns_tests::vendor::default_license;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

/// Starts a single-peer cluster, and returns its agent and a CLI.
fn single_peer(lab: &mut Lab) -> (Agent, Cli) {
    let host = lab.host("london").unwrap();
    let license = default_license(lab.scratch());
    let agent = Agent::start(&host, AgentSettings::new(lab.scratch(), "london")).unwrap();
    let operator = Cli::new(&host, &lab.scratch().join("operator")).unwrap();
    let license = license.to_str().unwrap();
    operator.ok(&["bootstrap", "--url", "http://127.0.0.1:8080", "--license-file", license]).unwrap();
    (agent, operator)
}

fn list(operator: &Cli, command: &[&str]) -> Vec<Value> {
    operator.json(command).unwrap()
}

#[test]
fn events_and_audit_entries_survive_a_kill_and_an_upgrade() {
    require!(PRODUCT);
    let mut lab = Lab::new("history").unwrap();
    let (mut agent, operator) = single_peer(&mut lab);
    let settings = |replaces| AgentSettings { replaces, ..AgentSettings::new(lab.scratch(), "london") };
    for (round, is_killed) in [true, false].into_iter().enumerate() {
        operator.ok(&["credentials", "create", "--scopes", "peers.read"]).unwrap();
        let (events, audit) = (list(&operator, &["events"]), list(&operator, &["audit", "list"]));
        assert_eq!(audit.iter().filter(|entry| entry["verb"] == "createCredential").count(), round + 1);
        let host = agent.host().clone();
        agent = if is_killed {
            agent.kill().unwrap();
            Agent::start(&host, settings(None)).unwrap()
        } else {
            let next = Agent::start(&host, settings(Some(agent.process().pid()))).unwrap();
            assert!(agent.process().wait(DEADLINE).unwrap().unwrap().success());
            next
        };
        wait("the new agent lists the earlier events and its own start", DEADLINE, || {
            let later: Vec<Value> = operator.json(&["events"])?;
            let (before, after) = later.split_at(events.len().min(later.len()));
            ensure!(before == events && after.iter().any(|event| event["type"] == "agent.started"), "{later:?}");
            Ok(())
        });
        assert_eq!(list(&operator, &["audit", "list"]), audit);
    }
}

#[test]
fn events_survive_a_full_or_read_only_disk() {
    require!(PRODUCT);
    let mut lab = Lab::new("forgetful").unwrap();
    let (agent, operator) = single_peer(&mut lab);
    let (host, events) = (agent.host().clone(), list(&operator, &["events"]));
    agent.stop().unwrap();
    for disk in [SmallDisk::Full, SmallDisk::ReadOnly] {
        let settings = AgentSettings { disk: Some(disk), ..AgentSettings::new(lab.scratch(), "london") };
        let agent = Agent::start(&host, settings).unwrap();
        let later = list(&operator, &["events"]);
        assert_eq!(later[..events.len()], events, "{disk:?}");
        assert!(later[events.len()..].iter().any(|event| event["type"] == "agent.started"), "{later:?}");
        agent.kill().unwrap();
    }
}
