//! Runs every command line in the README, the guide, the specification and `--help` against a live cluster of three
//! agents, and checks the files and keys that the guide shows.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use netns_tests::agent::{Agent, AgentSettings, Cli, arctic_binary};
use netns_tests::lab::{Host, Lab};
use netns_tests::lines::{Line, of_document, of_help, with_word};
use netns_tests::recipe::{Samples, repository};
use netns_tests::topology::{API_PORT, ThreeSites};
use netns_tests::vendor::default_license;
use netns_tests::world::{DEADLINE, PRODUCT, eventually};
use serde_json::Value;

const LIMA: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 71, 14, 2));
/// The exit status of `timeout` when it has ended a command.
const CUT_OFF: i32 = 124;
/// How long the test lets an example command run that never exits by itself, such as `arctic events -f`.
const ENDLESS_FOR: Duration = Duration::from_millis(1500);

/// Patterns for the example commands in the documentation that the test skips, each with the reason. A pattern with a
/// trailing `*` matches by prefix, the pattern `…` matches any command that contains an ellipsis, and other patterns
/// must match exactly.
const EXEMPT: &[(&str, &str)] = &[
    ("arctic <noun> <verb> [ARG] [flags]", "describes the syntax of all commands"),
    ("…", "abbreviated; the full command appears elsewhere"),
    ("arctic bootstrap --license-file", "only names a flag; the full command appears elsewhere"),
    ("arctic bootstrap", "only names a command"),
    ("arctic peers add", "only names a command"),
    ("arctic up *", "run by tests/first_minutes.rs"),
    ("arctic down *", "would stop the traffic of the later commands: tests/taking_back.rs"),
    ("arctic services pause *", "would stop the traffic of the later commands: tests/taking_back.rs"),
    ("arctic routes add 10.71.2.0/24 --via tokyo", "run by tests/first_minutes.rs"),
    ("arctic routes add default --via server *", "run by tests/bonded_internet.rs"),
    ("ip route add 10.71.2.0/24 via 10.71.1.2", "run by tests/layouts.rs"),
    ("arctic services delete london-to-*", "run by tests/first_minutes.rs"),
    ("arctic services delete router-to-*", "run by tests/bonded_internet.rs"),
    ("curl -so /dev/null *", "needs a web server: tests/bonded_internet.rs"),
    ("arctic routes update --service SVC --route RID --no-yields", "needs a default route, which this lab lacks"),
    ("ip route delete *", "run by tests/first_minutes.rs"),
    ("ip route add 10.71.1.*", "run by tests/layouts.rs"),
    ("ip -4 -brief address show lan0", "run by tests/gateway_pair.rs"),
    ("ip address add 10.71.1.1/24 dev lan0", "run by tests/gateway_pair.rs"),
    ("curl -m 5 *", "run by tests/gateway_pair.rs"),
    ("arctic peers delete london1 --yes", "run by tests/gateway_pair.rs"),
    ("ip route get", "only names a command"),
    ("ip route add", "only names a command"),
    ("arctic sites *", "changes the routes of every peer: tests/sites.rs"),
    ("arctic policy *", "needs root on the agent's host: tests/policy.rs"),
    ("arctic routes add 10.71.2.0/24 --service backups *", "needs the service of the line before it: tests/sites.rs"),
    ("arctic agent run", "starts every agent in this test"),
    ("arctic agent run --replace PID", "would replace an agent of this test: tests/agent_life.rs"),
    ("arctic peers get tokyo | grep giving_way", "needs a shared line: scripts/bench shared"),
    ("arctic license create *", "for builds without vendor keys; run by the demo"),
    ("arctic agent check *", "checks the host, not a cluster: scripts/systemd-check, tests/cli/host.rs"),
    ("arctic agent supervise *", "needs a file system of its own: tests/small_hosts.rs"),
    ("arctic agent reload", "needs a supervisor: tests/small_hosts.rs"),
    ("arctic agent clear", "needs a stopped agent: tests/leaks.rs"),
    ("arctic agent guard", "needs a stopped agent: tests/boot_guard.rs"),
    ("arctic agent install *", "needs systemd: scripts/systemd-check"),
    ("arctic agent upgrade *", "needs systemd: scripts/systemd-check"),
    ("arctic agent uninstall *", "needs systemd: scripts/systemd-check"),
    ("arctic backup *", "acts on a host's installed service: scripts/systemd-check"),
    ("arctic peers approve *", "needs a waiting host: tests/admission.rs"),
    ("arctic peers invitations revoke *", "needs the id of an invitation: tests/images.rs"),
    ("arctic peers reject *", "needs a waiting host: tests/admission.rs"),
    ("arctic flows --explain *", "needs a flow: tests/waits.rs"),
    ("arctic test *", "needs a server: tests/ping.rs"),
    ("arctic notifications add *", "needs a webhook: tests/reports.rs"),
    ("arctic notifications test*", "needs a webhook: tests/reports.rs"),
    ("arctic notifications delete *", "needs a webhook: tests/reports.rs"),
    ("arctic uplinks add *", "needs a host with several interfaces: tests/uplinks.rs"),
    ("arctic uplinks update *", "needs an uplink: tests/uplinks.rs"),
    ("arctic uplinks delete *", "needs an uplink: tests/uplinks.rs"),
    ("systemctl *", "needs systemd"),
    ("journalctl *", "needs systemd's journal"),
    ("systemd-analyze *", "needs systemd"),
    ("arctic top *", "needs a terminal: tests/cli/top.rs"),
    ("curl --cacert *", "needs the agent's certificate: tests/https.rs"),
    ("curl -fsS -o /etc/apt/*", "needs a package repository: scripts/systemd-check"),
    ("dig *", "needs the name servers of two sites: tests/transparent.rs"),
    ("ssh *", "needs an SSH server"),
    ("iptables *", "a firewall tool that may not be installed"),
    ("firewall-cmd *", "a firewall tool that may not be installed"),
    ("traceroute *", "may not be installed; ping is run instead"),
    ("mtr *", "may not be installed; ping is run instead"),
    ("nc *", "the data plane tests cover the IP tunnel port"),
    ("ip link delete *", "the data plane tests cover service interfaces"),
    ("nft list table", "the start of two commands that appear elsewhere"),
    ("jq *", "the end of a command that appears elsewhere"),
    ("rm *", "part of the recovery by deleting the database, which has its own test"),
    ("cargo *", "tests the sources, not the product"),
    ("ip route add 10.71.2.0/24 via 10.71.1.1", "runs on a client host, which this lab does not have"),
    ("curl http://10.71.*", "needs a client and a server: tests/first_minutes.rs"),
    ("scripts/package *", "makes a release build; scripts/systemd-check installs its package"),
    ("scripts/bench *", "builds and runs its own lab"),
    ("scripts/demo *", "builds and runs its own lab"),
    ("scripts/test *", "would run this test again"),
    ("source *", "only loads the completion script, which another command prints"),
];

/// Commands that run until they are interrupted.
const ENDLESS: [&str; 4] = ["arctic events -f", "arctic flows -f", "arctic logs -f --level debug", "ping PEER_IP"];

/// Commands that ask for confirmation, and so need `--yes` without a terminal.
const PROMPTING: [&str; 8] = [
    "peers delete",
    "peers remove-self",
    "remove-self",
    "services delete",
    "routes delete",
    "credentials revoke",
    "credentials replace",
    "config delete-cluster",
];

/// Words that identify an example command from the documentation as read-only. The test runs such a command a second
/// time with `-j`, and checks that it prints valid JSON.
const READING: [&str; 15] = [
    "doctor", "ping", "list", "get", "status", "show", "explain", "help", "version", "health", "validate", "identity",
    "history", "view", "usage",
];

/// Words that identify an example command from the documentation as one that may change the cluster. The test restores
/// the cluster's peers and services after such a command.
const CHANGING: [&str; 8] = ["create", "update", "delete", "add", "apply", "rollback", "PUT", "POST"];

/// The setup for one example command from the documentation: which host's operator runs it, and the state of the fourth
/// test host, lima.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scene {
    /// The operator of the test host london runs the example command.
    Member,
    /// The operator of the test host london runs the example command, and the host lima has an unbootstrapped agent.
    Blank,
    /// The operator of the test host london runs the example command, and the host lima is a separate single-peer
    /// cluster.
    Stranger,
    /// The operator of the test host lima runs the example command, and lima is a separate single-peer cluster.
    Alone,
    /// The operator of the test host lima runs the example command, and lima is a member of the cluster.
    Fourth,
}

const SCENES: [(&str, Scene); 6] = [
    ("bootstrap", Scene::Blank),
    ("peers add", Scene::Stranger),
    ("cluster init", Scene::Alone),
    ("credentials replace", Scene::Alone),
    ("peers remove-self", Scene::Fourth),
    ("arctic remove-self", Scene::Fourth),
];

fn scene(line: &str) -> Scene {
    SCENES.iter().find(|(words, _)| line.contains(words)).map_or(Scene::Member, |(_, scene)| *scene)
}

fn exemption(line: &str) -> Option<&'static str> {
    let fits = |pattern: &str| match pattern.strip_suffix('*') {
        Some(beginning) => line.starts_with(beginning) || line == beginning.trim_end(),
        None => line == pattern || (pattern == "…" && line.contains('…')),
    };
    EXEMPT.iter().map(|(pattern, _)| *pattern).find(|pattern| fits(pattern))
}

struct Newcomer {
    _agent: Agent,
    operator: Cli,
}

struct World {
    /// The agents of london, tokyo and oslo, in that order.
    agents: [Agent; 3],
    operator: Cli,
    license: PathBuf,
    lima: Host,
    newcomers: usize,
    // This field is dropped last, so that the lab checks for leftover processes after everything else is gone.
    sites: ThreeSites,
}

/// The exit status and output of a command.
struct Outcome {
    exit: i32,
    stdout: String,
    stderr: String,
}

fn url(address: IpAddr) -> String {
    format!("http://{address}:{API_PORT}")
}

impl World {
    /// Forms a cluster of london and tokyo by running `first`, the commands of the README. Then adds oslo.
    fn formed_by(first: &[Line]) -> World {
        let mut sites = ThreeSites::build(Lab::new("lines").unwrap()).unwrap();
        let lima = sites.lab.host("lima").unwrap();
        sites.lab.veth(&lima, &sites.exchange, &["10.71.14.2/24"], &["10.71.14.1/24"]).unwrap();
        lima.route("default", "10.71.14.1").unwrap();
        let scratch = sites.lab.scratch();
        let license = default_license(scratch);
        let start = |host: &Host| Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap();
        let agents = [start(&sites.london), start(&sites.tokyo), start(&sites.oslo)];
        let operator = Cli::new(&sites.london, &scratch.join("operator")).unwrap();
        let world = World { agents, operator, license, lima, newcomers: 0, sites };
        world.reset_files("");
        for line in first {
            world.assert_succeeds(&world.operator, line, &world.filled(&line.text, Scene::Member));
        }
        let (oslo, license) = (url(ThreeSites::OSLO), world.license.to_str().unwrap());
        world.operator.ok(&["bootstrap", "--url", &oslo, "--license-file", license, "--name", "oslo"]).unwrap();
        world.add("oslo", ThreeSites::OSLO);
        for at in [ThreeSites::LONDON, ThreeSites::TOKYO, ThreeSites::OSLO] {
            eventually("all three are healthy everywhere", DEADLINE, || world.healthy(at) == 3);
        }
        world.serve_from_oslo();
        world
    }

    fn work(&self) -> PathBuf {
        self.sites.lab.scratch().join("work")
    }

    fn config(&self) -> PathBuf {
        self.operator.environment()[1].1.join("arctic/config.yaml")
    }

    /// Resets the working directory to contain only the license, tokyo's recovery token and a compose file.
    fn reset_files(&self, cluster_file: &str) {
        let work = self.work();
        let _ = fs::remove_dir_all(&work);
        fs::create_dir_all(&work).unwrap();
        fs::copy(&self.license, work.join("license.json")).unwrap();
        fs::copy(self.agents[1].settings().recovery_token(), work.join("recovery.token")).unwrap();
        fs::write(work.join("cluster.yaml"), cluster_file).unwrap();
    }

    /// Runs a command line in a shell with the environment of `operator`.
    fn run_line(&self, operator: &Cli, line: &str, limit: Duration) -> Outcome {
        let mut command = operator.command(&[]).unwrap();
        let environment: Vec<_> = command.get_envs().filter_map(|(k, v)| Some((k.to_owned(), v?.to_owned()))).collect();
        command = operator.host().command("timeout");
        let directory = arctic_binary().unwrap().parent().unwrap().to_owned();
        let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap_or_default());
        let script = format!("curl() {{ command curl -sS --fail-with-body \"$@\"; }}; {line}");
        command.args(["--kill-after=60", &limit.as_secs_f64().to_string(), "bash", "-o", "pipefail", "-c", &script]);
        command.env_clear().envs(environment).env("PATH", path).current_dir(self.work());
        let output = command.stdin(std::process::Stdio::null()).output().unwrap();
        Outcome {
            exit: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Runs a command line, and returns a description of the failure if it does not end as expected.
    fn failure(&self, operator: &Cli, written: &str, line: &str) -> Option<String> {
        let endless = ENDLESS.contains(&written);
        let outcome = self.run_line(operator, line, if endless { ENDLESS_FOR } else { DEADLINE });
        let prompts = PROMPTING.iter().any(|words| written.starts_with(&format!("arctic {words}")))
            && !["--yes", "--dry-run"].iter().any(|flag| written.contains(flag));
        let good = match outcome.exit {
            CUT_OFF => endless,
            // This looks for a rule of the host's own firewall, and the test's hosts have none.
            1 if written == "nft list ruleset | grep 8080" => outcome.stderr.is_empty(),
            2 => prompts && outcome.stderr.contains("--yes"),
            exit => exit == 0 && !prompts && !endless,
        };
        let shown = || format!("`{line}`: exit {}\n{}{}", outcome.exit, outcome.stdout, outcome.stderr);
        if !good {
            return Some(shown());
        }
        let pipe = [" -j", "--json", " -o ", "|", ">"].iter().any(|sign| written.contains(sign));
        if endless || pipe || outcome.exit != 0 || !written.starts_with("arctic ") || !is_reading(written) {
            return None;
        }
        let document = self.run_line(operator, &format!("{line} -j"), DEADLINE);
        let parsed = serde_json::from_str::<Value>(&document.stdout);
        parsed.err().map(|e| format!("`{line} -j`: {e}: {}{}", document.stdout, document.stderr))
    }

    #[track_caller]
    fn assert_succeeds(&self, operator: &Cli, line: &Line, filled: &str) {
        let failure = self.failure(operator, &line.text, filled);
        assert_eq!(failure, None, "{}", line.place);
    }

    /// Returns the command line with real values in place of its placeholders.
    fn filled(&self, line: &str, scene: Scene) -> String {
        let other = if scene == Scene::Member { ThreeSites::TOKYO } else { LIMA }.to_string();
        let sync = line.contains("/v1/cluster/sync");
        let mut line = line.replace("POST …/v1", "POST http://IP:8080/v1");
        if sync {
            // Both documents that show this command say next to it that it needs a token.
            line = line.replace("curl ", "curl -H 'Authorization: Bearer TOKEN' ");
        }
        let hosts =
            [("london", ThreeSites::LONDON), ("tokyo", ThreeSites::TOKYO), ("oslo", ThreeSites::OSLO), ("lima", LIMA)];
        for (name, address) in hosts {
            line = with_word(&line, &format!("{name}:8080"), &format!("{address}:8080"));
        }
        let values: [(&str, &dyn Fn() -> String); 14] = [
            ("N", &|| other.clone()),
            ("IP", &|| other.clone()),
            ("HOST", &|| other.clone()),
            ("PEER_IP", &|| ThreeSites::TOKYO.to_string()),
            ("REMOTE_IP", &|| ThreeSites::TOKYO.to_string()),
            ("PEER_ID_OR_NAME", &|| "tokyo".to_owned()),
            ("PEER", &|| self.peer("tokyo")["id"].as_str().unwrap().to_owned()),
            ("SVC", &|| self.service()["id"].as_str().unwrap().to_owned()),
            ("ID", &|| self.service()["id"].as_str().unwrap().to_owned()),
            ("RID", &|| "1".to_owned()),
            ("LICENSE_JSON", &|| fs::read_to_string(&self.license).unwrap()),
            ("CLIENT_ID", &|| {
                let made: Value = self.operator.json(&["credentials", "create", "--scopes", "peers.read"]).unwrap();
                self.operator.ok(&["cluster", "sync"]).unwrap();
                fs::write(self.work().join("secret.txt"), made["client_secret"].as_str().unwrap()).unwrap();
                made["client_id"].as_str().unwrap().to_owned()
            }),
            ("CLUSTER_ID", &|| {
                let identity: Value = self.operator.json(&["cluster", "identity"]).unwrap();
                identity["cluster_id"].as_str().unwrap().to_owned()
            }),
            ("TOKEN", &|| self.token()),
        ];
        for (name, value) in values {
            if with_word(&line, name, "") != line {
                line = with_word(&line, name, &value());
            }
        }
        line
    }

    /// Obtains an API access token as the documentation describes, with the client id and secret from the config file.
    fn token(&self) -> String {
        let config = fs::read_to_string(self.config()).unwrap();
        let value = |key: &str| {
            let found = config.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap();
            found.trim_start_matches(':').trim().to_owned()
        };
        let form = format!(
            "grant_type=client_credentials&client_id={}&client_secret={}",
            value("client_id"),
            value("client_secret")
        );
        let line =
            format!("curl -X POST {}/v1/oauth/token -d '{form}' | jq -r '.access_token'", url(ThreeSites::LONDON));
        self.run_line(&self.operator, &line, DEADLINE).stdout.trim().to_owned()
    }

    fn peers(&self) -> Vec<Value> {
        self.operator.json(&["peers", "list"]).unwrap()
    }

    fn peer(&self, name: &str) -> Value {
        self.operator.json(&["peers", "get", name]).unwrap()
    }

    fn service(&self) -> Value {
        self.operator.json(&["services", "get", "lon-tyo"]).unwrap()
    }

    fn add(&self, name: &str, address: IpAddr) {
        self.operator.ok(&["peers", "add", &format!("{address}:{API_PORT}"), "--name", name]).unwrap();
        eventually("the added peer is healthy", DEADLINE, || self.peer(name)["status"] == "healthy");
    }

    fn healthy(&self, at: IpAddr) -> usize {
        let healthy = ["peers", "list", "--status", "healthy", "--url", &url(at)];
        self.operator.json::<Vec<Value>>(&healthy).map_or(0, |peers| peers.len())
    }

    /// Restores everything that a command may have changed: the config file, peers, services and working files.
    fn restore(&self, config: &str, cluster_file: &str, is_changed: bool) {
        fs::write(self.config(), config).unwrap();
        self.reset_files(cluster_file);
        if !is_changed {
            return;
        }
        let peers = self.peers();
        for peer in peers.iter().filter(|p| !["london", "tokyo", "oslo"].iter().any(|n| p["self_name"] == *n)) {
            self.operator.ok(&["peers", "delete", peer["id"].as_str().unwrap(), "--yes"]).unwrap();
        }
        for (name, address) in [("tokyo", ThreeSites::TOKYO), ("oslo", ThreeSites::OSLO)] {
            match peers.iter().find(|p| p["self_name"] == name) {
                Some(peer) if peer["name"] == name && peer["qos_enabled"] == true => {}
                Some(peer) => {
                    let update = ["peers", "update", peer["id"].as_str().unwrap(), "--name", name, "--qos"];
                    self.operator.ok(&update).unwrap();
                }
                None => self.add(name, address),
            }
        }
        fs::write(self.config(), config).unwrap();
        if self.operator.ok(&["compose", "export"]).unwrap() != cluster_file {
            let services: Vec<Value> = self.operator.json(&["services", "list"]).unwrap();
            for service in &services {
                self.operator.ok(&["services", "delete", service["id"].as_str().unwrap(), "--yes"]).unwrap();
            }
            self.operator
                .ok(&["services", "create", "--target-peer", "tokyo", "--name", "lon-tyo", "--transport", "auto"])
                .unwrap();
            self.operator.ok(&["routes", "add", "--service", "lon-tyo", "--dest-cidr", "10.71.2.0/24"]).unwrap();
            self.serve_from_oslo();
            assert_eq!(self.operator.ok(&["compose", "export"]).unwrap(), cluster_file, "the cluster is restored");
        }
    }

    /// Creates a service from the test peer oslo to london, so that each of the three peers in the exported compose
    /// file is used by a service.
    fn serve_from_oslo(&self) {
        let create = ["services", "create", "--source-peer", "oslo", "--target-peer", "london", "--name", "osl-lon"];
        self.operator.ok(&create).unwrap();
        self.operator.ok(&["routes", "add", "--service", "osl-lon", "--dest-cidr", "10.71.4.0/24"]).unwrap();
    }

    /// Starts a new agent on the spare test host, lima. Depending on `scene`, it leaves the agent unbootstrapped,
    /// bootstraps it as a separate cluster, or also adds it to the main cluster.
    fn newcomer(&mut self, scene: Scene) -> Newcomer {
        self.newcomers += 1;
        let scratch = self.sites.lab.scratch();
        let name = format!("lima-{}", self.newcomers);
        let agent = Agent::start(&self.lima, AgentSettings::new(scratch, &name)).unwrap();
        let operator = Cli::new(&self.lima, &scratch.join(format!("{name}-operator"))).unwrap();
        if scene != Scene::Blank {
            let license = self.license.to_str().unwrap();
            operator.ok(&["bootstrap", "--url", &url(LIMA), "--license-file", license, "--name", "lima"]).unwrap();
        }
        if scene == Scene::Fourth {
            self.operator.ok(&["peers", "add", &format!("{LIMA}:{API_PORT}"), "--name", "lima"]).unwrap();
        }
        Newcomer { _agent: agent, operator }
    }
}

fn is_reading(line: &str) -> bool {
    line.split(' ').take(3).any(|word| READING.contains(&word))
}

/// Returns the name and the text of the README and of each page in these folders.
fn pages(folders: &[&str]) -> Vec<(String, String)> {
    let mut names = vec!["README.md".to_owned()];
    for folder in folders {
        let pages = fs::read_dir(repository().join(folder)).unwrap();
        names.extend(pages.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().to_str().unwrap())));
    }
    names.sort();
    names.into_iter().map(|name| (name.clone(), fs::read_to_string(repository().join(name)).unwrap())).collect()
}

fn documents() -> Vec<Line> {
    pages(&["docs/guide", "docs/spec"]).iter().flat_map(|(name, text)| of_document(name, text)).collect()
}

#[test]
fn every_file_key_and_flag_that_the_guide_shows_is_valid() {
    require!(PRODUCT);
    let samples = Samples::new().unwrap();
    for mistake in [
        "`transport: auto`",
        "`transport_type: fast`",
        "`PARITY=no`",
        "`PARTY=off`",
        "`allow too 10.71.1.0/24`",
        "`--no-such-flag`",
        "`arctic_no_such_metric`",
        "```yaml\npreferences:\n  time_out: 5\n```",
        "```nft\ntable inet {\n```",
    ] {
        assert_eq!(samples.faults(mistake).len(), 1, "{mistake} goes unnoticed");
    }
    let mut faults = vec![];
    for (name, text) in pages(&["docs/guide"]) {
        faults.extend(samples.faults(&text).into_iter().map(|fault| format!("{name}: {fault}")));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// A test that is slow because it runs several hundred example commands from the documentation.
mod slow {
    use super::*;

    #[test]
    fn every_command_in_the_documents_and_help_works_as_written() {
        require!(PRODUCT);
        let mut lines = documents();
        let is_first = |line: &Line| line.place.starts_with("README.md") && exemption(&line.text).is_none();
        let (first, rest): (Vec<Line>, Vec<Line>) =
            lines.drain(..).partition(|line| is_first(line) && line.text.starts_with("arctic "));
        assert_eq!(first.len(), 5, "the README creates a cluster with five commands: {first:?}");
        let mut world = World::formed_by(&first);
        lines = rest;
        lines.extend(of_help(&world.operator).unwrap());

        // Run peer deletions last, because the third peer learns of a re-added peer only some heartbeats later.
        lines.sort_by_key(|line| line.text.contains("peers delete") && line.text.contains("--yes"));

        // Create a backup for `compose rollback`, and the compose file that other commands refer to.
        let add = "services:\n  - { name: more, source_peer: tokyo, target_peer: oslo, routes: [{ dest_cidr: 10.90.0.0/16 }] }\n";
        let exported = world.operator.ok(&["compose", "export"]).unwrap();
        let (peers, _) = exported.split_once("services:").unwrap();
        world.reset_files(&format!("{peers}{add}"));
        let apply = world.run_line(&world.operator, "arctic compose apply --yes", DEADLINE);
        assert_eq!(apply.exit, 0, "{}{}", apply.stdout, apply.stderr);
        let config = fs::read_to_string(world.config()).unwrap();
        world.restore(&config, &exported, true);

        let mut seen = BTreeSet::new();
        let mut used = BTreeMap::<&str, usize>::new();
        let mut failures = Vec::new();
        for line in lines {
            let is_sync = line.text.contains("…/v1/cluster/sync");
            if let Some(pattern) = exemption(&line.text).filter(|_| !is_sync) {
                *used.entry(pattern).or_default() += 1;
                continue;
            }
            if !seen.insert(line.text.clone()) {
                continue;
            }
            let scene = scene(&line.text);
            let newcomer = (scene != Scene::Member).then(|| world.newcomer(scene));
            let foreign = newcomer.as_ref().filter(|_| matches!(scene, Scene::Alone | Scene::Fourth));
            let operator = foreign.map_or_else(|| world.operator.clone(), |newcomer| newcomer.operator.clone());
            let filled = world.filled(&line.text, scene);
            let began = Instant::now();
            failures
                .extend(world.failure(&operator, &line.text, &filled).map(|text| format!("{}: {text}", line.place)));
            if std::env::var_os("LINES_SHOWN").is_some() {
                println!("{:>6} ms  {}: {}", began.elapsed().as_millis(), line.place, line.text);
            }
            let is_changed = line.text.split(' ').any(|word| CHANGING.contains(&word));
            world.restore(&config, &exported, is_changed || newcomer.is_some());
        }
        println!("{} lines", seen.len());
        let idle: Vec<_> = EXEMPT.iter().filter(|(pattern, _)| !used.contains_key(pattern)).collect();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        assert!(idle.is_empty(), "exemptions that match nothing: {idle:?}");
    }
}
