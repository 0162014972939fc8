//! Tests `arctic compose` on three real agents: a first apply, a repeated apply, concurrent applies, and an apply that
//! is interrupted at each step.

use std::fs;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Read, Write};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::ensure;
use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput};
use netns_tests::cluster::{shorten_confirm_deadlines, wait_for_table};
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::ThreeSites;
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{DEADLINE, PRODUCT, eventually, wait};
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Three unbootstrapped agents, and a CLI on london that can reach all of them.
struct Trio {
    operator: Cli,
    directory: PathBuf,
    /// The agents of london, tokyo and oslo, in that order.
    agents: Vec<Agent>,
    sites: ThreeSites,
}

impl Trio {
    fn start(name: &str) -> Trio {
        Trio::start_with(name, None)
    }

    /// Starts the three agents of the compose tests. The agent named by `internal` runs with `API_ACCESS=internal`.
    fn start_with(name: &str, internal: Option<&str>) -> Trio {
        Trio::start_licensed(name, internal, &Grant::default())
    }

    fn start_licensed(name: &str, internal: Option<&str>, grant: &Grant) -> Trio {
        let sites = ThreeSites::build(Lab::new(name).unwrap()).unwrap();
        let directory = sites.lab.scratch().to_owned();
        Vendor::find().unwrap().issue(grant, &directory.join("license.json")).unwrap();
        let start = |host: &Host| {
            let mut settings = AgentSettings::new(&directory, host.name());
            if internal == Some(host.name()) {
                settings.environment.insert("API_ACCESS".to_owned(), "internal".to_owned());
                settings.environment.insert("BOOTSTRAP_FROM".to_owned(), "private".to_owned());
            }
            Agent::start(host, settings).unwrap()
        };
        let agents = vec![start(&sites.london), start(&sites.tokyo), start(&sites.oslo)];
        let operator = Cli::new(&sites.london, &directory.join("operator")).unwrap();
        Trio { operator, directory, agents, sites }
    }

    /// Writes a compose file with the given services, and returns its path.
    fn file(&self, name: &str, services: &str) -> String {
        let peer = |name: &str, address: IpAddr| format!("  - {{ name: {name}, endpoints: [\"{address}:8080\"] }}\n");
        let peers = [("london", ThreeSites::LONDON), ("tokyo", ThreeSites::TOKYO), ("oslo", ThreeSites::OSLO)];
        let peers: String = peers.into_iter().map(|(name, address)| peer(name, address)).collect();
        let path = self.directory.join(name);
        fs::write(&path, format!("version: v1\nlicense: license.json\npeers:\n{peers}services:\n{services}")).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn run(&self, arguments: &[&str]) -> CliOutput {
        self.operator.run(&[&["compose"], arguments].concat()).unwrap()
    }

    fn ok(&self, arguments: &[&str]) -> String {
        self.run(arguments).ok().unwrap()
    }

    #[track_caller]
    fn apply(&self, file: &str) {
        self.ok(&["apply", file, "--prune", "--yes"]);
    }

    #[track_caller]
    fn assert_no_changes(&self, file: &str) {
        let again = self.ok(&["apply", file, "--prune", "--yes"]);
        assert!(again.ends_with("No changes\n"), "{again}");
    }

    /// Returns the name, version and route count of each service that london knows.
    fn services(&self) -> Vec<(String, u64, usize)> {
        let services: Vec<Value> = self.operator.json(&["services", "list"]).unwrap();
        let row = |s: &Value| {
            let name = s["name"].as_str().unwrap().to_owned();
            (name, s["version"].as_u64().unwrap(), s["route_count"].as_u64().unwrap() as usize)
        };
        services.iter().map(row).collect()
    }

    /// Starts `compose apply` and sends it `signal` as soon as it announces step `number`. Returns the exit status, or
    /// `None` if the plan has fewer steps.
    fn apply_and_interrupt(&self, file: &str, number: usize, signal: Signal) -> Option<i32> {
        let arguments = ["compose", "apply", file, "--prune", "--yes"];
        let mut command = self.operator.command(&arguments).unwrap();
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        let begins = format!("[{number}/");
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let reached = lines.any(|line| line.starts_with(&begins));
        if reached {
            kill_process(Pid::from_child(&child), signal).unwrap();
        }
        lines.for_each(drop);
        let status = child.wait().unwrap();
        reached.then(|| status.code().or(status.signal().map(|s| 128 + s)).unwrap())
    }
}

fn service(name: &str, source: &str, target: &str, routes: &[&str]) -> String {
    let routes: String = routes.iter().map(|cidr| format!("      - {{ dest_cidr: {cidr} }}\n")).collect();
    format!("  - name: {name}\n    source_peer: {source}\n    target_peer: {target}\n    routes:\n{routes}")
}

// accepts: 000-01, 000-02
#[test]
fn one_file_creates_a_cluster_of_three_and_a_second_apply_changes_nothing() {
    require!(PRODUCT);
    let trio = Trio::start("compose");
    let services =
        service("l2t", "london", "tokyo", &["10.91.0.0/16"]) + &service("o2t", "oslo", "tokyo", &["10.92.0.0/16"]);
    let file = trio.file("cluster.yaml", &services);
    assert_eq!(trio.run(&["diff", &file, "--exit-code"]).exit, 10);
    let refused = trio.run(&["apply", &file]);
    assert_eq!(
        (refused.exit, refused.stderr.lines().next()),
        (2, Some("Error: this command requires confirmation: pass --yes"))
    );
    let first = trio.ok(&["apply", &file, "--yes"]);
    assert!(first.contains("Plan: 5 to add, 0 to change, 0 to delete"), "{first}");
    wait_for_table(&trio.sites.oslo, "10.92.0.0/16").unwrap();
    let peers: Vec<Value> = trio.operator.json(&["peers", "list"]).unwrap();
    assert_eq!(peers.len(), 3);

    let before = trio.services();
    assert_eq!(trio.ok(&["apply", &file, "--yes"]), "No changes\n");
    trio.assert_no_changes(&file);
    assert_eq!(trio.run(&["diff", &file, "--exit-code"]).exit, 0);
    let exported = trio.directory.join("exported.yaml");
    trio.ok(&["export", "--file", exported.to_str().unwrap()]);
    trio.assert_no_changes(exported.to_str().unwrap());
    assert_eq!(trio.services(), before, "nothing was written");
    trio.ok(&["fmt", exported.to_str().unwrap(), "--check"]);

    // A changed route replaces the old one. A service that the file omits is kept, `--prune` deletes it, and a rollback
    // restores it.
    let fewer = trio.file("fewer.yaml", &service("l2t", "london", "tokyo", &["10.93.0.0/16"]));
    let kept = trio.ok(&["apply", &fewer, "--yes"]);
    assert!(kept.contains("=   service o2t:"), "{kept}");
    let routes = |service: &(String, u64, usize)| service.2;
    assert_eq!(trio.services().iter().map(routes).collect::<Vec<_>>(), [1, 1], "{kept}");
    let plan = trio.directory.join("plan.json");
    trio.ok(&["diff", &fewer, "--prune", "--out", plan.to_str().unwrap()]);
    let stale = plan.with_extension("old");
    fs::copy(&plan, &stale).unwrap();
    trio.ok(&["apply", plan.to_str().unwrap(), "--yes"]);
    assert_eq!(
        trio.services().iter().map(|(name, _, routes)| (name.as_str(), *routes)).collect::<Vec<_>>(),
        [("l2t", 1)]
    );
    let refused = trio.run(&["apply", stale.to_str().unwrap(), "--yes"]);
    assert_eq!(
        (refused.exit, refused.stderr.lines().next()),
        (1, Some("Error: the plan is stale: the cluster has changed since it was created"))
    );
    let history: Vec<Value> = trio.operator.json(&["compose", "history"]).unwrap();
    assert_eq!(history.len(), 2, "each change has a backup, except the one that created the cluster: {history:?}");
    assert_eq!(history[1]["change"], "compose apply fewer.yaml: ~ service l2t");
    trio.ok(&["rollback", "2", "--yes"]);
    let names: Vec<(String, usize)> = trio.services().into_iter().map(|(name, _, routes)| (name, routes)).collect();
    assert_eq!(names, [("l2t".to_owned(), 1), ("o2t".to_owned(), 1)]);
    trio.assert_no_changes(&file);

    // A file never removes a peer, even with `--prune`. Only `peers delete` does.
    let text = fs::read_to_string(&fewer).unwrap();
    let without: String = text.lines().filter(|l| !l.contains("name: oslo")).map(|l| format!("{l}\n")).collect();
    fs::write(&fewer, without).unwrap();
    let kept = trio.ok(&["apply", &fewer, "--prune", "--yes"]);
    assert!(
        kept.contains("=   peer oslo: not in the file, kept\n      to remove it: arctic peers delete oslo\n"),
        "{kept}"
    );
    let peers = || trio.operator.json::<Vec<Value>>(&["peers", "list"]).unwrap().len();
    assert_eq!(peers(), 3);
    trio.operator.ok(&["peers", "delete", "oslo", "--yes"]).unwrap();
    assert_eq!(peers(), 2);
}

#[test]
fn a_concurrent_apply_fails_and_names_the_lock_holder() {
    require!(PRODUCT);
    let trio = Trio::start("applies");
    let many: String =
        (0..8).map(|i| service(&format!("s{i}"), "london", "tokyo", &[&format!("10.9{i}.0.0/16")])).collect();
    let (empty, full) =
        (trio.file("empty.yaml", &service("s0", "london", "tokyo", &["10.90.0.0/16"])), trio.file("full.yaml", &many));
    trio.apply(&empty);
    let mut command = trio.operator.command(&["compose", "apply", &full, "--yes"]).unwrap();
    let mut winner = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(winner.stderr.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("[1/")), "the first apply holds the lock");
    // Freeze the first apply, so that it keeps the lock while the second one runs.
    let pid = Pid::from_child(&winner);
    kill_process(pid, Signal::STOP).unwrap();
    let loser = trio.run(&["apply", &full, "--yes"]);
    kill_process(pid, Signal::CONT).unwrap();
    lines.for_each(drop);
    assert!(winner.wait().unwrap().success());
    assert_eq!(loser.exit, 1, "{loser:?}");
    for part in ["london", "compose apply full.yaml", "code: CLUSTER_LOCKED"] {
        assert!(loser.stderr.contains(part), "{part}: {}", loser.stderr);
    }
    trio.assert_no_changes(&full);
}

#[test]
fn an_unreachable_peer_blocks_an_apply_but_not_a_service_deletion() {
    require!(PRODUCT);
    let mut trio = Trio::start("away");
    let to_oslo = service("to-oslo", "london", "oslo", &["10.93.0.0/16"]);
    let file = trio.file("cluster.yaml", &(service("l2t", "london", "tokyo", &["10.91.0.0/16"]) + &to_oslo));
    trio.apply(&file);
    drop(trio.agents.pop());
    let two = service("l2t", "london", "tokyo", &["10.91.0.0/16", "10.92.0.0/16"]);
    let more = trio.file("more.yaml", &(two + &to_oslo));
    let refused = trio.run(&["apply", &more, "--yes"]);
    assert_eq!(refused.exit, 4, "{refused:?}");
    assert!(refused.stderr.contains("Error: peer oslo does not respond: "), "{}", refused.stderr);
    assert_eq!(trio.services()[0].2, 1);
    // The lock needs every healthy peer. A peer that announces its shutdown becomes unhealthy at once, instead of after
    // 30 s of silence.
    let oslo = Agent::start(&trio.sites.oslo, AgentSettings::new(&trio.directory, "oslo")).unwrap();
    wait("oslo is reachable again", DEADLINE, || trio.operator.ok(&["cluster", "sync"]).map(drop));
    oslo.stop().unwrap();
    eventually("oslo is unhealthy", DEADLINE, || {
        trio.operator.json::<Value>(&["peers", "get", "oslo"]).unwrap()["status"] != "healthy"
    });
    let without = trio.run(&["apply", &more, "--yes", "--ignore-unreachable"]);
    assert_eq!((without.exit, trio.services()[0].2), (6, 2), "{without:?}");
    trio.operator.ok(&["services", "delete", "to-oslo", "--yes", "--wait"]).unwrap();
}

// accepts: 000-04, 000-18
#[test]
fn an_already_bootstrapped_peer_joins_and_gets_the_files_name_and_qos_everywhere() {
    require!(PRODUCT);
    let trio = Trio::start("elsewhere");
    let license = trio.directory.join("license.json");
    let stranger = Cli::new(&trio.sites.tokyo, &trio.directory.join("stranger")).unwrap();
    let url = format!("http://{}:8080", ThreeSites::TOKYO);
    stranger
        .ok(&["bootstrap", "--url", &url, "--license-file", license.to_str().unwrap(), "--name", "odd one"])
        .unwrap();
    let file = trio.file("cluster.yaml", &service("o2t", "oslo", "tokyo", &["10.91.0.0/16"]));
    let text = fs::read_to_string(&file).unwrap().replace("name: tokyo, ", "name: tokyo, qos_enabled: false, ");
    let text = text.replace(
        &format!("\"{}:8080\"", ThreeSites::OSLO),
        &format!("\"{}:8080\", \"oslo.example:8081\"", ThreeSites::OSLO),
    );
    fs::write(&file, text).unwrap();
    trio.apply(&file);
    trio.assert_no_changes(&file);
    for address in [ThreeSites::LONDON, ThreeSites::OSLO, ThreeSites::TOKYO] {
        let endpoints = serde_json::json!([format!("{}:8080", ThreeSites::OSLO), "oslo.example:8081"]);
        let listed = || -> Vec<Value> {
            trio.operator.json(&["peers", "list", "--url", &format!("http://{address}:8080")]).unwrap()
        };
        wait(&format!("{address} knows oslo's addresses"), DEADLINE, || {
            let peers = listed();
            ensure!(peers.iter().any(|peer| peer["name"] == "oslo" && peer["endpoints"] == endpoints), "{peers:?}");
            Ok(())
        });
        let peers = listed();
        let tokyo = peers.iter().find(|p| p["self_name"] == "odd one").unwrap();
        let expected = address == ThreeSites::TOKYO;
        assert_eq!(
            (&tokyo["name"], &tokyo["qos_enabled"]),
            (&Value::from("tokyo"), &Value::from(expected)),
            "{address}"
        );
        assert_eq!(peers.len(), 3);
    }
}

#[test]
fn a_credentials_file_grants_access_and_is_saved_after_a_change() {
    require!(PRODUCT);
    let trio = Trio::start("given");
    let file = trio.file("cluster.yaml", &service("l2t", "london", "tokyo", &["10.91.0.0/16"]));
    trio.apply(&file);
    let made: Value = trio.operator.json(&["credentials", "create"]).unwrap();
    trio.operator.ok(&["cluster", "sync"]).unwrap();
    let path = trio.directory.join("credentials.json");
    let given = serde_json::json!({"london": {"client_id": made["client_id"], "client_secret": made["client_secret"]}});
    fs::write(&path, given.to_string()).unwrap();
    let newcomer = Cli::new(&trio.sites.oslo, &trio.directory.join("newcomer")).unwrap();
    let refused = newcomer.run(&["compose", "diff", &file]).unwrap();
    assert_eq!(refused.exit, 5, "{refused:?}");
    assert!(refused.stderr.contains("hint: pass --credentials-file FILE"), "{}", refused.stderr);
    let with = ["compose", "apply", &file, "--yes", "--credentials-file", path.to_str().unwrap()];
    let shared = newcomer.run(&with).unwrap();
    assert!(shared.exit == 3 && shared.stderr.contains("hint: chmod 600"), "{shared:?}");
    fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    assert_eq!(newcomer.ok(&with).unwrap(), "No changes\n");
    assert_eq!(
        newcomer.run(&["config", "list", "-j"]).unwrap().stdout,
        "[]\n",
        "an apply without changes must not save the credential"
    );
    trio.file("cluster.yaml", &service("l2t", "london", "tokyo", &["10.92.0.0/16"]));
    newcomer.ok(&with).unwrap();
    let peers: Vec<Value> = newcomer.json(&["peers", "list"]).unwrap();
    assert_eq!(peers.len(), 3, "the config file now has the cluster");
}

#[test]
fn a_change_via_another_peer_is_rolled_back_unless_confirmed() {
    require!(PRODUCT);
    let trio = Trio::start("way-back");
    let both_ways = |net| service("l2t", "london", "tokyo", &[net]) + &service("t2l", "tokyo", "london", &[net]);
    let first = trio.file("first.yaml", &both_ways("10.91.0.0/16"));
    let second = trio.file("second.yaml", &both_ways("10.92.0.0/16"));
    let is = |file: &str| trio.ok(&["diff", file, "--prune"]).ends_with("No changes\n");
    trio.ok(&["apply", &first, "--yes", "--wait"]);
    assert!(is(&first));
    let url = format!("http://{}:8080", ThreeSites::TOKYO);
    trio.ok(&["apply", &second, "--prune", "--yes", "--url", &url, "--confirm-within", "3600s"]);
    let refused = trio.run(&["apply", &first, "--prune", "--yes"]);
    assert!(refused.exit == 1 && refused.stderr.contains("hint: run `arctic compose confirm`"), "{refused:?}");
    eventually("the change is applied", DEADLINE, || is(&second));
    shorten_confirm_deadlines(&trio.operator).unwrap();
    eventually("the change is rolled back on every peer", DEADLINE, || is(&first));

    trio.ok(&["apply", &second, "--prune", "--yes", "--confirm-within", "3600s"]);
    assert!(is(&second));
    assert_eq!(trio.ok(&["confirm"]), "Confirmed the changes on 2 peers\n");
    assert!(is(&second));
    assert_eq!(trio.ok(&["confirm"]), "No changes are waiting for confirmation\n");
}

#[test]
fn compose_manages_the_services_of_a_peer_with_internal_api_access() {
    require!(PRODUCT);
    let trio = Trio::start_with("internal", Some("tokyo"));
    let services =
        service("t2l", "tokyo", "london", &["10.91.0.0/16"]) + &service("o2t", "oslo", "tokyo", &["10.92.0.0/16"]);
    let file = trio.file("cluster.yaml", &services);
    trio.apply(&file);
    trio.assert_no_changes(&file);
    wait_for_table(&trio.sites.tokyo, "10.91.0.0/16").unwrap();
    let exported = trio.directory.join("exported.yaml");
    trio.ok(&["export", "--file", exported.to_str().unwrap()]);
    assert!(fs::read_to_string(&exported).unwrap().contains("api_access: internal"));
    trio.assert_no_changes(exported.to_str().unwrap());
}

#[test]
fn a_service_moves_with_room_in_the_license_and_without_and_is_never_deleted_first() {
    require!(PRODUCT);
    let trio = Trio::start_licensed("moved", None, &Grant { max_services: 2, ..Grant::default() });
    let closed = |name, target, network| service(name, "oslo", target, &[network]) + "    fail_closed: true\n";
    let apply = |services: String, flags: &[&str]| {
        let file = trio.file("cluster.yaml", &services);
        let done: Value =
            trio.operator.json(&[&["compose", "apply", &file, "--yes", "--wait"], flags].concat()).unwrap();
        trio.assert_no_changes(&file);
        Vec::from_iter(done["done"].as_array().unwrap().iter().map(|title| title.as_str().unwrap().to_owned()))
    };
    let [one, other] = ["10.91.0.0/16", "10.92.0.0/16"];
    apply(closed("a", "tokyo", one), &[]);
    let done = apply(closed("a", "london", one), &[]);
    assert_eq!(done[1..], ["create service a", "add routes to service a", "delete service a to replace it"]);

    apply(closed("a", "london", one) + &closed("b", "london", other), &[]);
    let done = apply(closed("a", "tokyo", other) + &closed("c", "tokyo", one), &["--prune"]);
    assert_eq!(done, ["replace service a, b with a, c"]);
    assert!(trio.ok(&["rollback", "--yes"]).contains("Applied: 1 of 1 steps"));
    let before = trio.file("before.yaml", &(closed("a", "london", one) + &closed("b", "london", other)));
    trio.assert_no_changes(&before);

    apply(closed("a", "tokyo", one) + &closed("b", "london", other), &["--confirm-within", "3600s"]);
    shorten_confirm_deadlines(&trio.operator).unwrap();
    eventually("the move is reverted", DEADLINE, || trio.ok(&["diff", &before, "--prune"]).ends_with("No changes\n"));
}

#[test]
fn moving_traffic_away_from_a_dead_target_does_not_wait_for_that_target() {
    require!(PRODUCT);
    let mut trio = Trio::start("deadtarget");
    let [whole, part, rest, backed] = ["10.91.0.0/16", "10.92.0.0/16", "10.93.0.0/16", "10.94.0.0/16"];
    let before = service("moved", "london", "tokyo", &[whole]) + &service("shrunk", "london", "tokyo", &[part, rest]);
    trio.apply(&trio.file("cluster.yaml", &(before + &service("backed", "london", "tokyo", &[backed]))));

    // A killed agent sends no shutdown notice, so its peers still take it for healthy.
    drop(trio.agents.remove(1));
    trio.operator.ok(&["services", "update", "backed", "--or", "oslo", "--wait"]).unwrap();
    eventually("the source notices the outage", DEADLINE, || {
        trio.operator.ok(&["services", "get", "shrunk", "--json"]).unwrap().contains("TARGET_UNREACHABLE")
    });
    trio.operator.ok(&["routes", "delete", part, "--yes", "--wait"]).unwrap();

    // The cluster's lock needs every peer that still counts as healthy.
    eventually("the dead peer is unhealthy", DEADLINE, || {
        trio.operator.json::<Value>(&["peers", "get", "tokyo"]).unwrap()["status"] != "healthy"
    });
    let file = trio.file("cluster.yaml", &service("moved", "london", "oslo", &[whole, part]));
    let without_tokyo = fs::read_to_string(&file).unwrap().replace("  - { name: tokyo", "# ");
    fs::write(&file, without_tokyo).unwrap();
    assert!(trio.ok(&["apply", &file, "--yes", "--wait"]).contains("Applied: 4 of 4 steps"));
}

/// Tests that are slow because they run `compose apply` about fifty times.
mod slow {
    use super::*;

    /// Returns a pipe that is filled with spaces, except for `free_bytes`.
    fn pipe_with_room_for(free_bytes: usize) -> io::Result<(PipeReader, PipeWriter)> {
        let ((mut reader, mut writer), mut spaces) = (io::pipe()?, vec![b' '; 16 << 20]);
        ioctl_fionbio(&writer, true)?;
        let capacity = writer.write(&spaces)?;
        ioctl_fionbio(&writer, false)?;
        reader.read_exact(&mut spaces[..capacity])?;
        writer.write_all(&spaces[free_bytes..capacity])?;
        Ok((reader, writer))
    }

    #[test]
    fn a_move_that_outlasts_its_deadline_keeps_the_old_service() {
        require!(PRODUCT);
        let trio = Trio::start("late");
        let file = |name, target| trio.file(name, &service("a", "oslo", target, &["10.91.0.0/16"]));
        let (before, after) = (file("before.yaml", "tokyo"), file("after.yaml", "london"));
        trio.apply(&before);
        // The pipe has room only for the plan's warnings, so the CLI blocks when it announces its first step.
        let (stderr, pipe) = pipe_with_room_for(trio.run(&["diff", &after]).stderr.len()).unwrap();
        let apply = ["compose", "apply", &after, "--yes", "--confirm-within", "10s"];
        let child = trio.operator.command(&apply).unwrap().stdout(Stdio::piped()).stderr(pipe).spawn().unwrap();
        let is_pending = || {
            let shown: Value = trio.operator.json(&["api", "GET", "/v1/cluster/pending-confirm"]).unwrap();
            !shown["pending"].as_array().unwrap().is_empty()
        };
        eventually("the revert is scheduled", DEADLINE, is_pending);
        eventually("the deadline passes", DEADLINE, || !is_pending());
        let mut report = io::read_to_string(stderr).unwrap().trim_start().to_owned();
        let ended = child.wait_with_output().unwrap();
        report += &String::from_utf8_lossy(&ended.stdout);
        assert!(!ended.status.success() && report.contains("the automatic revert is about to run"), "{report}");
        assert!(!report.contains("will be reverted in"), "{report}");
        assert!(trio.operator.ok(&["services", "list"]).unwrap().contains("tokyo"));
    }

    #[test]
    fn the_next_apply_completes_one_that_was_killed_or_interrupted_at_any_step() {
        require!(PRODUCT);
        let trio = Trio::start("killed");
        let one = trio.file(
            "one.yaml",
            &(service("a", "london", "tokyo", &["10.91.0.0/16", "10.92.0.0/16"])
                + &service("b", "oslo", "tokyo", &["10.93.0.0/16"])),
        );
        let other = trio.file(
            "other.yaml",
            &(service("a", "tokyo", "london", &["10.91.0.0/16"])
                + &service("c", "oslo", "london", &["10.93.0.0/16", "10.94.0.0/16"])),
        );
        // If an apply is killed while a peer joins, the next apply completes the join. Step 1 is the exception, because
        // the first credential is lost with the process that received it.
        for number in 2..=5 {
            trio.apply_and_interrupt(&one, number, Signal::KILL);
        }
        trio.apply(&one);
        trio.assert_no_changes(&one);
        let mut files = [(&other, &one), (&one, &other)].into_iter().cycle();
        let mut left_locked = 0;
        for signal in [Signal::KILL, Signal::INT] {
            for number in 1.. {
                let (file, _) = files.next().unwrap();
                let Some(exit) = trio.apply_and_interrupt(file, number, signal) else {
                    trio.assert_no_changes(file);
                    break;
                };
                assert!(
                    exit == if signal == Signal::KILL { 137 } else { 130 } || exit == 0,
                    "step {number}: exit {exit}"
                );
                let lock: Value = trio.operator.json(&["cluster", "lock", "status"]).unwrap();
                // The last step may already have finished when the signal arrives.
                let is_locked = !lock["lock"].is_null();
                assert!(!is_locked || exit == 137, "step {number}: exit {exit}: {lock}");
                left_locked += usize::from(is_locked);
                trio.apply(file);
                trio.assert_no_changes(file);
            }
        }
        assert!(left_locked > 1, "only {left_locked} killed runs left the lock held");

        // Imitate an apply that was killed after it requested the lock and before it received the response.
        let identity: Value = trio.operator.json(&["cluster", "identity"]).unwrap();
        let home = &trio.operator.environment()[0].1;
        let note = home.join(".local/state/arctic").join(format!("lock-{}", identity["cluster_id"].as_str().unwrap()));
        let (file, _) = files.next().unwrap();
        let purpose = format!("compose apply {}", Path::new(file).file_name().unwrap().display());
        let request = serde_json::json!({ "purpose": purpose }).to_string();
        trio.operator.ok(&["api", "POST", "/v1/cluster/lock", "--data", &request]).unwrap();
        let refused = trio.run(&["apply", file, "--prune", "--yes"]);
        assert!(refused.exit == 1 && refused.stderr.contains("code: CLUSTER_LOCKED"), "{refused:?}");
        fs::write(&note, format!("asked for: {purpose}")).unwrap();
        trio.apply(file);
        trio.assert_no_changes(file);
    }
}
