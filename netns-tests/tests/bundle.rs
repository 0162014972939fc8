//! Tests the diagnostics that operators share: the log of a running agent, and the support bundle, which must contain
//! no secrets.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use netns_tests::agent::{AgentSettings, Cli};
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::lab::Lab;
use netns_tests::topology::{Profile, SERVER_NET, TwoSites};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, PRODUCT, wait};
use serde_json::Value;

/// Creates a support bundle and returns the contents of its files by name.
fn bundle(operator: &Cli, file: &Path, agent: &AgentSettings) -> BTreeMap<String, String> {
    let mut command = operator.command(&["support", "bundle", file.to_str().unwrap(), "-j"]).unwrap();
    // The operator's preferred output format must not affect the files.
    command.env("ARCTIC_OUTPUT", "json");
    command.env("DATA_DIR", agent.data_dir()).env("RECOVERY_TOKEN_PATH", agent.recovery_token());
    let made = command.output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let summary: Value = serde_json::from_slice(&made.stdout).unwrap();
    let into = file.with_extension("d");
    fs::create_dir(&into).unwrap();
    assert!(Command::new("tar").arg("-xzf").arg(file).arg("-C").arg(&into).status().unwrap().success());
    let root = fs::read_dir(&into).unwrap().next().unwrap().unwrap().path();
    let read = |name: &str| (name.to_owned(), fs::read_to_string(root.join(name)).unwrap());
    let parts = summary["parts"].as_array().unwrap().iter().map(|part| part["name"].as_str().unwrap());
    let files: BTreeMap<_, _> = parts.chain(["contents.txt"]).map(read).collect();
    println!("{}", files["contents.txt"]);
    files
}

/// Returns every word in a file that is long enough to be a secret.
fn words(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"-_+/=.".contains(c));
    words.filter(|word| word.len() >= 40).map(str::to_owned).collect()
}

#[test]
fn a_bundle_has_diagnostics_and_no_secrets_with_or_without_a_running_agent() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("bundle").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    serve_through_tokyo(&operator, &[SERVER_NET]).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    let scratch = sites.lab.scratch();
    let invited: Value = operator.json(&["peers", "invite"]).unwrap();
    let made: Value = operator.json(&["credentials", "create", "--description", "monitoring"]).unwrap();
    let home = scratch.join("operator");
    let mut secrets = vec![invited["invitation"].clone(), made["client_secret"].clone()];
    let config = fs::read_to_string(home.join(".config/arctic/config.yaml")).unwrap();
    secrets.extend(config.split_whitespace().filter(|word| word.starts_with("sec_")).map(Value::from));
    let mut secrets: Vec<String> = secrets.iter().map(|secret| secret.as_str().unwrap().to_owned()).collect();
    for agent in [&london, &tokyo] {
        secrets.extend(words(&agent.settings().recovery_token()));
        secrets.extend(words(&agent.settings().data_dir().join("peer.key")));
    }
    let license: Value = serde_json::from_slice(&fs::read(scratch.join("license.json")).unwrap()).unwrap();
    secrets.push(license["signature"].as_str().unwrap().to_owned());
    secrets.extend(words(&home.join(".cache/arctic/tokens.json")));
    assert!(secrets.len() >= 9, "{}", secrets.len());

    let agent = AgentSettings::new(scratch, "london");
    let running = bundle(&operator, &scratch.join("living.tar.gz"), &agent);
    for (file, text) in [
        ("status.json", "\"state\": \"ready\""),
        ("doctor.json", "path.api"),
        ("events.jsonl", "service.created"),
        ("audit.jsonl", "createInvitation"),
        ("logs.jsonl", "reconciler=firewall"),
        ("metrics.txt", "arctic_build_info"),
        ("host/nft-arctic.txt", SERVER_NET),
        ("host/routes-v4.txt", "local"),
        ("host/tunnel.txt", "arctic-tun"),
        ("host/kernel.txt", "Linux"),
    ] {
        assert!(running[file].contains(text), "{file} does not contain {text}: {}", running[file]);
    }
    let root = Cli::new(&sites.london, &scratch.join("root")).unwrap();
    let without_credential = bundle(&root, &scratch.join("root.tar.gz"), &agent);
    assert!(without_credential["audit.jsonl"].contains("createInvitation"));
    london.kill().unwrap();
    drop(tokyo);
    let down = bundle(&operator, &scratch.join("down.tar.gz"), &agent);
    assert!(down["host/events.jsonl"].contains("service.created") && down["doctor.json"].contains("agent.answers"));
    assert!(down["host/audit.jsonl"].contains("createInvitation"));
    for (file, text) in running.iter().chain(&without_credential).chain(&down) {
        for (place, secret) in secrets.iter().enumerate() {
            assert!(!text.contains(secret), "{file} contains secret number {place}");
        }
    }
}

#[test]
fn debug_lines_are_recorded_only_while_a_client_follows_the_log() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("logs").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london, tokyo: _tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let kept = operator.ok(&["logs"]).unwrap();
    assert!(kept.contains("reconciler=firewall started"), "{kept}");
    let mut follow = operator.command(&["logs", "-f", "--level", "debug", "-j"]).unwrap();
    follow.stdout(Stdio::piped());
    let mut follow = operator.host().spawn(follow).unwrap();
    let mut lines = BufReader::new(follow.child().stdout.take().unwrap()).lines();
    let is_request = |line: &Value| line["level"] == "debug" && line["path"] == "/v1/peers";
    // Repeat the request, because the command gives no sign of when it has started to follow.
    std::thread::scope(|scope| {
        let received =
            scope.spawn(move || lines.any(|line| is_request(&serde_json::from_str(&line.unwrap()).unwrap())));
        while !received.is_finished() {
            operator.ok(&["peers", "list"]).unwrap();
        }
        assert!(received.join().unwrap(), "the stream has ended");
    });
    drop(follow);
    wait("debug lines are no longer recorded", DEADLINE, || {
        operator.ok(&["peers", "list"])?;
        let kept: Vec<Value> = operator.json(&["logs", "--level", "debug"])?;
        ensure!(!kept.iter().any(is_request), "{} lines", kept.len());
        Ok(())
    });
    assert!(!london.log().unwrap().contains("api request"));
    let there: Vec<Value> = operator.json(&["logs", "--peer", "tokyo", "--level", "info"]).unwrap();
    assert!(there.iter().any(|line| line["msg"] == "agent started"), "{there:?}");
}
