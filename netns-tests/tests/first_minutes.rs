//! Tests the quick start: one command per host creates a cluster, and one more routes a network via the other host.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput};
use netns_tests::cluster::wait_for_route;
use netns_tests::deadline::take_priority;
use netns_tests::lab::{Host, Lab};
use netns_tests::lines::of_document;
use netns_tests::recipe::Way;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, API_PORT, Profile, SERVER, SERVER_NET, TOKYO_WAN, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{MIRROR_PORT, PRODUCT};
use serde_json::Value;

/// An unbootstrapped agent and a CLI on the same host.
struct Fresh {
    agent: Agent,
    operator: Cli,
}

impl Fresh {
    fn on(sites: &TwoSites, host: &Host) -> Fresh {
        let scratch = sites.lab.scratch();
        let agent = Agent::start(host, AgentSettings::new(scratch, host.name())).unwrap();
        Fresh { agent, operator: Cli::new(host, &scratch.join(format!("{}-home", host.name()))).unwrap() }
    }

    /// Runs a command line, with `name` in place of `NAME`.
    fn run_line(&self, line: &str, name: &str) -> CliOutput {
        let line = line.replace("NAME", name);
        self.operator.run(&line.split(' ').skip(1).collect::<Vec<_>>()).unwrap()
    }

    fn state(&self) -> Value {
        let status = self.operator.run(&["status", "-j"]).unwrap();
        serde_json::from_str::<Value>(&status.stdout).unwrap()["state"].clone()
    }
}

/// Returns the three quick start commands from the README, which create a cluster on the first host, join the second
/// host to it, and add a route.
fn lines_of_readme() -> [String; 3] {
    let lines = of_document("README.md", include_str!("../../README.md")).into_iter().map(|line| line.text);
    let short: Vec<String> = lines.filter(|l| l.starts_with("arctic up ") || l.contains(" --via ")).collect();
    short.try_into().unwrap()
}

/// Extracts the join command from the output of `up`. Adds `--name`, because all hosts of a lab have the same host
/// name.
fn join_command(printed: &str) -> String {
    let line = printed.lines().map(str::trim).find(|line| line.starts_with("arctic up --"));
    line.unwrap_or_else(|| panic!("no join command in {printed}")).replace("arctic up", "arctic up --name NAME")
}

fn license(sites: &TwoSites, name: &str) -> PathBuf {
    let path = sites.lab.scratch().join(name);
    Vendor::find().unwrap().issue(&Grant::default(), &path).unwrap();
    path
}

#[track_caller]
fn assert_refused(output: &CliOutput, exit: i32, text: &str) {
    assert!(output.exit == exit && output.stderr.starts_with("Error: ") && output.stderr.contains(text), "{output:?}");
    assert!(output.stderr.contains("hint: "), "{output:?}");
}

#[test]
fn the_three_commands_of_the_readme_carry_a_clients_traffic() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("up").unwrap(), Profile::CLEAN, 1).unwrap();
    let mirror = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&sites.server, mirror).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    assert!(london.agent.log().unwrap().contains("arctic up --name NAME"));
    let [first, next, network] = lines_of_readme();
    assert_refused(&london.run_line(&first, ""), 2, "--license-file is required");

    let license = license(&sites, "license.json");
    let first = london.run_line(&format!("{first} --license-file {}", license.display()), "");
    assert!(first.stderr.contains("arctic sites list"), "{first:?}");
    let line = join_command(&first.ok().unwrap());
    let invitation = line.rsplit(' ').next().unwrap();
    assert_eq!(next.replace("INVITATION", invitation), line.replace("NAME", "tokyo"));
    let joined = tokyo.run_line(&line, "tokyo");
    assert!(joined.ok().unwrap().starts_with("tokyo is a member of cluster clu_"));

    assert!(network.contains(SERVER_NET), "{network}");
    // An inline server delivers nothing to its other networks unless its own root agrees.
    tokyo.operator.ok(&["policy", "allow", "--to", SERVER_NET]).unwrap();
    let added = london.run_line(&format!("{network} --wait"), "");
    assert!(added.stderr.contains("Service london-to-tokyo created."), "{added:?}");
    assert_eq!(added.ok().unwrap(), "Route added successfully: ID=1, Priority=100\n");
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
    london.operator.ok(&["routes", "add", "10.90.0.0/16", "--via", "tokyo"]).unwrap();
    let services: Vec<Value> = london.operator.json(&["services", "list"]).unwrap();
    let services = Vec::from_iter(services.iter().filter(|service| service["automatic"] != true));
    assert_eq!((services.len(), &services[0]["route_count"]), (1, &2.into()), "the existing service is reused");

    // Repeating the commands changes nothing.
    assert!(tokyo.run_line(&line, "tokyo").ok().unwrap().contains("already; nothing was changed"));
    let plain = tokyo.run_line(&line.replace(" --inline", ""), "tokyo");
    assert!(plain.stderr.contains("arctic routes add NETWORK --via london"), "{plain:?}");
    let again = london.run_line("arctic up --name NAME --invite", "london").ok().unwrap();
    assert!(again.starts_with("london is a member of cluster") && join_command(&again) != line, "{again}");
    let peers: Vec<Value> = tokyo.operator.json(&["peers", "list"]).unwrap();
    assert_eq!(peers.iter().map(|p| &p["name"]).collect::<Vec<_>>(), ["london", "tokyo"]);
    let config: Value = tokyo.operator.json(&["config", "view"]).unwrap();
    let listed = config["clusters"].as_object().unwrap().values().next().unwrap()["peers"].as_array().unwrap();
    assert_eq!(listed.iter().map(|p| &p["name"]).collect::<Vec<_>>(), ["tokyo", "london"], "{config}");
    let logs = [&london, &tokyo].map(|fresh| fresh.agent.log().unwrap()).concat();
    assert!(!logs.contains("inv_"), "no invitation is logged");
}

#[test]
fn a_bad_join_command_says_why_and_an_interrupted_join_can_be_repeated() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("invite").unwrap(), Profile::CLEAN, 1).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    let (late, stranger) = (Fresh::on(&sites, &sites.server), Fresh::on(&sites, &sites.client));
    let (ours, theirs) = (license(&sites, "ours.json"), license(&sites, "theirs.json"));
    let up = |license: &PathBuf| format!("arctic up --name NAME --license-file {}", license.display());
    let line = join_command(&london.run_line(&up(&ours), "london").ok().unwrap());
    tokyo.run_line(&line, "tokyo").ok().unwrap();

    assert_refused(&late.run_line(&line, "late"), 5, "used by another host");
    let fresh = join_command(&london.operator.ok(&["peers", "invite"]).unwrap());
    assert_refused(&late.run_line(&fresh[..fresh.len() - 2], "late"), 2, "the invitation is incomplete or damaged");
    assert_refused(&london.run_line(&fresh, "london"), 2, "this agent created the invitation");
    assert_eq!(late.state(), "unbootstrapped");

    stranger.run_line(&up(&theirs), "stranger").ok().unwrap();
    assert_refused(&stranger.run_line(&fresh, "stranger"), 8, "license mismatch");
    assert_eq!(stranger.operator.json::<Vec<Value>>(&["peers", "list"]).unwrap().len(), 1);

    // Imitate a join that was interrupted after the agent received the license. The command is then repeated from
    // another host.
    let invitation = fresh.rsplit(' ').next().unwrap();
    let body = format!("{{\"invitation\":\"{invitation}\",\"name\":\"late\"}}");
    late.operator.ok(&["api", "POST", "/v1/bootstrap", "--data", &body]).unwrap();
    let token = late.agent.settings().recovery_token();
    london.operator.ok(&["config", "add-peer", &format!("http://{TOKYO_WAN}:{API_PORT}"), "--name", "tokyo"]).unwrap();
    let before: Value = london.operator.json(&["config", "view"]).unwrap();
    let again = format!("{fresh} --url http://{SERVER}:{API_PORT} --recovery-token-file {}", token.display());
    assert!(london.run_line(&again, "late").ok().unwrap().starts_with("late is a member of cluster clu_"));
    let after: Value = london.operator.json(&["config", "view"]).unwrap();
    assert_eq!(after["current_cluster"], before["current_cluster"]);
    let [before, after] = [&before, &after].map(|config| &config["clusters"]);
    assert_eq!(after.as_object().unwrap().len(), 1, "{after}");
    let cluster = before.as_object().unwrap().keys().next().unwrap();
    let names: Vec<_> = after[cluster]["peers"].as_array().unwrap().iter().map(|p| &p["name"]).collect();
    assert_eq!(names, ["london", "tokyo", "late"]);
    assert_eq!(after[cluster]["client_id"], before[cluster]["client_id"]);
    let peers: Vec<Value> = london.operator.json(&["peers", "list", "--remote"]).unwrap();
    assert_eq!(peers.iter().map(|p| &p["name"]).collect::<Vec<_>>(), ["late", "tokyo"]);
}

#[test]
fn up_prints_the_license_warning_once() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("warned").unwrap(), Profile::CLEAN, 1).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    let expiring = sites.lab.scratch().join("license.json");
    Vendor::find().unwrap().issue(&Grant { days: 5, ..Grant::default() }, &expiring).unwrap();

    let founded = london.run_line(&format!("arctic up --name NAME --license-file {}", expiring.display()), "london");
    let joined = tokyo.run_line(&join_command(&founded.stdout), "tokyo");
    for output in [founded, joined] {
        assert_eq!(output.stderr.matches("Warning: the license").count(), 1, "{output:?}");
    }
}

#[test]
fn a_failed_join_shows_in_status_and_does_not_fix_the_role() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("rejoin").unwrap(), Profile::CLEAN, 1).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    let up = format!("arctic up --name NAME --license-file {}", license(&sites, "license.json").display());
    let line = join_command(&london.run_line(&up, "london").ok().unwrap());
    let closed = "type filter hook output priority 0; oifname != lo tcp dport 8080 reject with tcp reset";
    sites.tokyo.sh(&format!("nft 'table inet closed {{ chain out {{ {closed}; }}; }}'")).unwrap();

    assert_ne!(tokyo.run_line(&line, "tokyo").exit, 0);
    assert_refused(&tokyo.run_line("arctic status", ""), 6, "has not finished joining: cannot reach the peer");
    let invitation: arctic_core::model::Invitation = line.split(' ').find_map(|word| word.parse().ok()).unwrap();
    let inviter = invitation.endpoints[0].to_string();
    for command in ["arctic status", "arctic doctor"] {
        let printed = tokyo.run_line(command, "");
        assert!(printed.stdout.contains(&inviter) || printed.stderr.contains(&inviter), "{printed:?}");
    }
    let public = sites.london.sh(&format!("curl -s http://{}/readyz", at(TOKYO_WAN, API_PORT))).unwrap();
    assert!(public.contains("joining") && !public.contains(&inviter), "{public}");

    sites.tokyo.sh("nft delete table inet closed").unwrap();
    let restricted = join_command(&london.operator.ok(&["peers", "invite", "--restricted"]).unwrap());
    tokyo.run_line(&restricted, "tokyo").ok().unwrap();
    assert!(!tokyo.run_line("arctic status", "").stdout.contains("joining"));
}

#[test]
fn a_join_whose_handshake_has_failed_gives_way_to_one_for_another_role() {
    require!(PRODUCT);
    let mut way = Way::two_servers(false).unwrap();
    way.type_in("london", "arctic up --name london").unwrap();
    let invited: Value = way.shell("london").json(&["peers", "invite"]).unwrap();
    let body = serde_json::json!({ "invitation": invited["invitation"] });
    let redeem = format!("curl -sf -H 'Content-Type: application/json' -d '{body}' http://127.0.0.1:8080/v1/bootstrap");
    way.shell("tokyo").host().sh(&redeem).unwrap();
    way.type_in("tokyo", "arctic up --no-invite").unwrap();
    for _start in 0..2 {
        for command in ["status", "doctor"] {
            let printed = way.shell("tokyo").run(&[command]).unwrap();
            assert!(printed.stdout.contains("198.51.100.10:8080"), "{printed:?}");
        }
        let agent = way.agent("tokyo");
        agent.process().kill().unwrap();
        *agent = Agent::start(agent.host(), agent.settings().clone()).unwrap();
    }

    way.type_in("london", "arctic peers invite --restricted").unwrap();

    // The first invitation is used up, so its join must outlast one that is not accepted.
    let closed = "table inet closed { chain input { type filter hook input priority 0; tcp dport 8080 reject; }; }";
    way.shell("london").host().sh(&format!("nft '{closed}'")).unwrap();
    let refused = way.type_in("tokyo", "arctic up --name tokyo --join INVITATION").unwrap_err().to_string();
    assert!(refused.contains("cannot reach") && refused.contains("stays"), "{refused}");
    way.shell("london").host().sh("nft delete table inet closed").unwrap();

    let printed = way.type_in("tokyo", "arctic up --name tokyo --join INVITATION").unwrap();
    assert!(printed.contains("An earlier join") && printed.contains("tokyo is a member"), "{printed}");
    way.check_health().unwrap();

    // An identity that has met a member is never discarded.
    way.type_in("london", "arctic peers invite").unwrap();
    assert!(way.type_in("tokyo", "arctic up --join INVITATION").unwrap().contains("already"));
}

/// A test that is slow because it measures the emulated lines, in each of two attempts.
mod slow {
    use super::*;

    #[test]
    fn the_guide_shows_the_real_output_and_can_be_undone_and_repeated() {
        require!(PRODUCT);
        take_priority();
        let mut way = Way::two_hosts().unwrap();
        for _attempt in 0..2 {
            way.set_up("first-cluster.md").unwrap();
            way.follow("concepts.md", "The ten everyday commands").unwrap();
            way.follow("first-cluster.md", "Undo").unwrap();
        }
    }
}
