//! The first ten minutes: one line a host makes a cluster, one more sends a network by way of the other host.

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use netns_tests::agent::{Agent, AgentSettings, Cli, CliOutput};
use netns_tests::cluster::wait_for_route;
use netns_tests::lab::{Host, Lab};
use netns_tests::lines::of_document;
use netns_tests::probe::{Feature, require};
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, API_PORT, Profile, SERVER, SERVER_NET, TOKYO_WAN, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use serde_json::Value;

const PRODUCT: [Feature; 5] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy, Feature::NftSocket];
const MIRROR_PORT: u16 = 7000;

/// An agent that nobody has set up, and who types on its host.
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

    /// Types a line as a person does who puts a name into it.
    fn types(&self, line: &str, name: &str) -> CliOutput {
        let line = line.replace("NAME", name);
        self.operator.run(&line.split(' ').skip(1).collect::<Vec<_>>()).unwrap()
    }

    fn state(&self) -> Value {
        let status = self.operator.run(&["status", "-j"]).unwrap();
        serde_json::from_str::<Value>(&status.stdout).unwrap()["state"].clone()
    }
}

/// The three lines of the README: for the first host, the next one, and the network.
fn lines_of_readme() -> [String; 3] {
    let lines = of_document("README.md", include_str!("../../README.md")).into_iter().map(|line| line.text);
    let short: Vec<String> = lines.filter(|l| l.starts_with("arctic up ") || l.contains(" --via ")).collect();
    short.try_into().unwrap()
}

/// The printed line for the next host, with `--name` added, because all hosts of a lab have the same host name.
fn line_in(printed: &str) -> String {
    let line = printed.lines().map(str::trim).find(|line| line.starts_with("arctic up --join "));
    line.unwrap_or_else(|| panic!("no line in {printed}")).replace("--join", "--name NAME --join")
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
fn one_line_a_host_and_one_for_the_network_carry_a_clients_bytes() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("up").unwrap(), Profile::CLEAN, 1).unwrap();
    let mirror = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&sites.server, mirror).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    assert!(london.agent.log().unwrap().contains("arctic up --name NAME"));
    let [first, next, network] = lines_of_readme();
    assert_refused(&london.types(&first, ""), 2, "--license-file is required");

    let license = license(&sites, "license.json");
    let first = london.types(&format!("{first} --license-file {}", license.display()), "");
    assert!(first.stderr.contains("--via"), "{first:?}");
    let line = line_in(&first.ok().unwrap());
    let invitation = line.rsplit(' ').next().unwrap();
    assert_eq!(next.replace("INVITATION", invitation), line.replace("NAME", "tokyo"));
    let joined = tokyo.types(&line, "tokyo");
    assert!(joined.stderr.contains("arctic routes add NETWORK --via london"), "{joined:?}");
    assert!(joined.ok().unwrap().starts_with("tokyo is a member of cluster clu_"));

    assert!(network.contains(SERVER_NET), "{network}");
    let added = london.types(&format!("{network} --wait"), "");
    assert!(added.stderr.contains("Service london-to-tokyo created."), "{added:?}");
    assert_eq!(added.ok().unwrap(), "Route added successfully: ID=1, Priority=100\n");
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), topology::TOKYO_LAN);
    london.operator.ok(&["routes", "add", "10.90.0.0/16", "--via", "tokyo"]).unwrap();
    let services: Vec<Value> = london.operator.json(&["services", "list"]).unwrap();
    assert_eq!((services.len(), &services[0]["route_count"]), (1, &2.into()), "the service is found again");

    // Typed once more, nothing changes.
    assert!(tokyo.types(&line, "tokyo").ok().unwrap().contains("already"));
    let again = london.types("arctic up --name NAME", "other").ok().unwrap();
    assert!(again.starts_with("london is a member of cluster") && line_in(&again) != line, "{again}");
    let peers: Vec<Value> = tokyo.operator.json(&["peers", "list"]).unwrap();
    assert_eq!(peers.iter().map(|p| &p["name"]).collect::<Vec<_>>(), ["london", "tokyo"]);
    let config: Value = tokyo.operator.json(&["config", "view"]).unwrap();
    let listed = config["clusters"].as_object().unwrap().values().next().unwrap()["peers"].as_array().unwrap();
    assert_eq!(listed.iter().map(|p| &p["name"]).collect::<Vec<_>>(), ["tokyo", "london"], "{config}");
    let logs = [&london, &tokyo].map(|fresh| fresh.agent.log().unwrap()).concat();
    assert!(!logs.contains("inv_"), "no invitation is logged");
}

#[test]
fn a_line_that_is_not_good_says_why_and_one_that_broke_off_goes_on() {
    if !require(&PRODUCT) {
        return;
    }
    let sites = TwoSites::build(Lab::new("invite").unwrap(), Profile::CLEAN, 1).unwrap();
    let (london, tokyo) = (Fresh::on(&sites, &sites.london), Fresh::on(&sites, &sites.tokyo));
    let (late, stranger) = (Fresh::on(&sites, &sites.server), Fresh::on(&sites, &sites.client));
    let (ours, theirs) = (license(&sites, "ours.json"), license(&sites, "theirs.json"));
    let up = |license: &PathBuf| format!("arctic up --name NAME --license-file {}", license.display());
    let line = line_in(&london.types(&up(&ours), "london").ok().unwrap());
    tokyo.types(&line, "tokyo").ok().unwrap();

    assert_refused(&late.types(&line, "late"), 5, "used by another host");
    let fresh = line_in(&london.operator.ok(&["peers", "invite"]).unwrap());
    assert_refused(&late.types(&fresh[..fresh.len() - 2], "late"), 2, "not copied whole");
    assert_refused(&london.types(&fresh, "london"), 2, "made the invitation itself");
    assert_eq!(late.state(), "unbootstrapped");

    stranger.types(&up(&theirs), "stranger").ok().unwrap();
    assert_refused(&stranger.types(&fresh, "stranger"), 8, "license mismatch");
    assert_eq!(stranger.operator.json::<Vec<Value>>(&["peers", "list"]).unwrap().len(), 1);

    // The license has come, and whoever typed the line has lost all else. It is typed again from another host.
    let invitation = fresh.rsplit(' ').next().unwrap();
    let body = format!("{{\"invitation\":\"{invitation}\",\"name\":\"late\"}}");
    late.operator.ok(&["api", "POST", "/v1/bootstrap", "--data", &body]).unwrap();
    let token = late.agent.settings().recovery_token();
    london.operator.ok(&["config", "add-peer", &format!("http://{TOKYO_WAN}:{API_PORT}"), "--name", "tokyo"]).unwrap();
    let before: Value = london.operator.json(&["config", "view"]).unwrap();
    let again = format!("{fresh} --url http://{SERVER}:{API_PORT} --recovery-token-file {}", token.display());
    assert!(london.types(&again, "late").ok().unwrap().starts_with("late is a member of cluster clu_"));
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
