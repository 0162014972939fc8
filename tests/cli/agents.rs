//! Tests what a command does if the first agent in the config file is unreachable: it either uses another agent and
//! warns, or fails.

use crate::fake::{FakeAgent, LONDON, SVC, TOKYO, Workstation, closed_port};
use serde_json::json;

/// Creates a CLI config file with two agents: tokyo comes first and is unreachable, while london responds. Also returns
/// tokyo's port.
fn lab() -> (FakeAgent, Workstation, u16) {
    let (agent, away) = (FakeAgent::start(), closed_port());
    let station = Workstation::with_cluster(&[(TOKYO, away), (LONDON, agent.port)]);
    (agent, station, away)
}

#[test]
fn a_write_that_concerns_one_agent_never_falls_back_to_another() {
    let (agent, station, away) = lab();
    let license = station.file("license.json", "{}");
    for line in [
        "remove-self --yes",
        "peers remove-self --yes",
        "cluster init --force --yes",
        "cluster lock clear",
        "health",
        "peers add 10.0.0.3",
        "peers update tokyo --name t",
        "peers delete tokyo --yes",
        "services create --target-peer tokyo",
        &format!("services create --target-peer {TOKYO}"),
        &format!("license update --license-file {license}"),
        "credentials create",
        "credentials replace --yes",
        "api DELETE /v1/peers/self",
    ] {
        let text = format!("Error: cannot connect to agent at 127.0.0.1:{away}: connection refused");
        let refused = station.run(line).fails(4, &text);
        refused.says(&format!("--url {}", agent.url()));
    }
    let writes: Vec<String> = agent.seen().into_iter().map(|s| s.line).filter(|l| !l.starts_with("GET ")).collect();
    assert_eq!(writes, Vec::<String>::new());
}

#[test]
fn a_cluster_wide_command_falls_back_to_another_agent_with_a_warning() {
    let (agent, station, away) = lab();
    let warning = format!(
        "Warning: the agent at 127.0.0.1:{away} does not respond; using the agent at 127.0.0.1:{} instead",
        agent.port
    );
    for line in [
        "peers list".to_owned(),
        "services list -q".to_owned(),
        format!("services create --source-peer {LONDON} --target-peer {TOKYO}"),
        format!("services delete {SVC} --yes"),
        format!("peers list --peer {LONDON}"),
        format!("peers delete {TOKYO} --yes"),
    ] {
        let err = station.run(&line).ok().err;
        assert_eq!(err.matches(&warning).count(), 1, "{line}: {err}");
    }
}

#[test]
fn a_second_address_of_the_same_agent_is_used_without_a_warning() {
    let (agent, station, away) = lab();
    let text = station.config_text();
    let both = format!("endpoints: ['http://127.0.0.1:{away}', '{}']", agent.url());
    station.write_config(&text.replace(&format!("endpoints: ['http://127.0.0.1:{away}']"), &both), 0o600);
    let added = station.run("peers add 10.0.0.3").ok();
    assert_eq!(added.err, "");
}

#[test]
fn status_names_the_unreachable_agent() {
    let (agent, station, away) = lab();
    agent.on("GET /readyz", 200, json!({"status":"ok","checks":[]})).on(
        "GET /v1/license",
        200,
        json!({"state":"active"}),
    );
    agent.on("GET /v1/cluster/status", 200, json!({"converged":true,"warnings":[]}));
    let status = station.run("status").ok();
    assert!(status.out.contains(&format!("agent at 127.0.0.1:{away} does not respond")), "{}", status.out);
    assert_eq!(status.err, "");
}

#[test]
fn a_recovery_token_is_sent_to_only_one_host() {
    let (agent, station, _) = lab();
    assert_eq!(station.run("peers list --recovery-token rescue").code, 4);
    assert_eq!(agent.seen().len(), 0);
}

#[test]
fn leaving_a_cluster_from_another_host_requires_naming_the_agent() {
    let station = Workstation::with_cluster(&[]);
    // These addresses are reserved for documentation, so no host has them.
    let peer = |id: &str, n: u8| format!("      - {{peer_id: {id}, endpoints: ['http://192.0.2.{n}:8080']}}\n");
    station.write_config(&format!("{}{}{}", station.config_text(), peer(LONDON, 1), peer(TOKYO, 2)), 0o600);
    for line in ["remove-self", "cluster init --force"] {
        let refused = station.run(&format!("{line} --yes")).fails(2, "Error: --url or --peer is required");
        refused.says(&format!("hint: arctic {line} --url http://192.0.2.1:8080"));
    }
}
