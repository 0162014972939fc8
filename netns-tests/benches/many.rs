//! What it costs an agent to be watched with 1,000 services and 10,000 open connections: `cargo bench -p netns-tests --bench many`,
//! after `cargo build --release -p arctic`.
//! The goals: at most 30 KiB of memory for an idle connection; less than 2 % of a processor for `arctic top` or an open
//! dashboard, answers within 100 ms, memory that stays.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use netns_tests::agent::Cli;
use netns_tests::api::Client;
use netns_tests::cluster::{Cluster, wait_for_route};
use netns_tests::idle::{self, IdleFlows};
use netns_tests::lab::{Lab, processor_time, resident_kib};
use netns_tests::topology::{API_PORT, LONDON_WAN, Profile, SERVER, TOKYO_WAN, TwoSites};
use netns_tests::vendor::Grant;
use serde_json::Value;

const SERVICES: usize = 1_000;
/// Each has one of the agent's passes over all services, which come once a minute whoever watches.
const WATCHED: Duration = Duration::from_secs(60);
/// Of each question, one after the other, for what it costs alone.
const IN_A_ROW: u32 = 40;

/// A question, and every how many seconds it is asked.
type Asked = (u64, &'static str);
/// As `cli/top.rs` asks.
const TOP: &[Asked] = &[(1, "/v1/traffic"), (1, "/v1/flows?busiest=true&limit=50")];
/// As `ui/cluster.js` asks, and `flows.js` while that page is open.
const DASHBOARD: &[Asked] = &[
    (3, "/v1/license"),
    (3, "/v1/cluster/status"),
    (3, "/v1/peers"),
    (3, "/v1/services"),
    (3, STATUS_OF_PEER),
    (2, "/v1/flows?limit=200"),
];
const WATCHERS: [(&str, &[Asked]); 3] = [("nobody", &[]), ("arctic top", TOP), ("dashboard", DASHBOARD)];
/// The called agent asks the other one.
const STATUS_OF_PEER: &str = "/v1/cluster/status at the peer";

/// The agent that is asked, and who else can be asked through it.
struct Watcher {
    api: Client,
    through: Client,
}

impl Watcher {
    fn new(sites: &TwoSites, operator: &Cli) -> Result<Watcher> {
        let log_in = || Client::log_in(&sites.london, LONDON_WAN, operator);
        let mut api = log_in()?;
        let peers = api.json("GET", "/v1/peers?is_local=false", &Value::Null)?;
        let other = peers["peers"][0]["id"].as_str().context("the other peer")?;
        Ok(Watcher { api, through: log_in()?.for_peer(other) })
    }

    fn ask(&mut self, question: &str) -> Result<()> {
        let (api, path) = match question.split_once(' ') {
            Some((path, _)) => (&mut self.through, path),
            None => (&mut self.api, question),
        };
        api.json("GET", path, &Value::Null).map(drop)
    }
}

fn main() -> Result<()> {
    idle::prepare()?;
    let sites = TwoSites::build(Lab::new("many")?, Profile::CLEAN, 1)?;
    let grant = Grant { max_services: 2 * SERVICES as u32, ..Grant::default() };
    let mut cluster = Cluster::form(&sites, &grant)?;
    let mut file = String::from("version: v1\npeers:\n");
    for (name, address) in [("london", LONDON_WAN), ("tokyo", TOKYO_WAN)] {
        writeln!(file, "  - {{ name: {name}, endpoints: [\"{address}:{API_PORT}\"] }}")?;
    }
    file.push_str("services:\n");
    for n in 0..SERVICES {
        let route = if n == 0 { format!("{SERVER}/32") } else { format!("10.{}.{}.0/24", 100 + n / 250, n % 250) };
        // Each connection by `tcp` would take two files of the agent, more than some machines let it have.
        let ends = "source_peer: london, target_peer: tokyo, transport_type: kcp";
        writeln!(file, "  - {{ name: s{n}, {ends}, routes: [{{ dest_cidr: {route} }}] }}")?;
    }
    let path = sites.lab.scratch().join("many.yaml");
    fs::write(&path, file)?;
    let began = Instant::now();
    cluster.operator.ok(&["compose", "apply", path.to_str().context("a path")?, "--yes", "--wait"])?;
    wait_for_route(&sites.london, &SERVER.to_string())?;
    println!("{SERVICES} services applied in {:.1?}", began.elapsed());

    let agents = [&mut cluster.london, &mut cluster.tokyo].map(|agent| agent.process().pid());
    let flows = IdleFlows::open(&sites, &agents)?;
    println!("{} of {} connections are open", flows.open.len(), idle::FLOWS);
    for (end, each) in ["source", "target"].iter().zip(&flows.each_kib) {
        println!("{end}: {each:.1} KiB for each idle connection");
    }

    let agent = agents[0];
    let mut watcher = Watcher::new(&sites, &cluster.operator)?;
    println!("{:<36} {:>14}", "question", "processor");
    let questions: BTreeSet<&str> = TOP.iter().chain(DASHBOARD).map(|(_, question)| *question).collect();
    for question in questions {
        let before = processor_time(&[agent])?;
        (0..IN_A_ROW).try_for_each(|_| watcher.ask(question))?;
        println!("{question:<36} {:>14.1?}", (processor_time(&[agent])? - before) / IN_A_ROW);
    }

    println!("{:<12} {:>10} {:>14} {:>10}", "watched by", "processor", "longest answer", "memory");
    for (who, asked) in WATCHERS {
        // A connection that says nothing is closed.
        let mut watcher = Watcher::new(&sites, &cluster.operator)?;
        let (before, began, mut longest) = (processor_time(&[agent])?, Instant::now(), Duration::ZERO);
        for second in 0..WATCHED.as_secs() {
            for (_, question) in asked.iter().filter(|(every, _)| second % every == 0) {
                let asked_at = Instant::now();
                watcher.ask(question)?;
                longest = longest.max(asked_at.elapsed());
            }
            let next = began + Duration::from_secs(second + 1);
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        let part = (processor_time(&[agent])? - before).as_secs_f64() / began.elapsed().as_secs_f64() * 100.0;
        println!("{who:<12} {part:>8.1} % {longest:>14.1?} {:>6} MiB", resident_kib(&[agent])? / 1024);
    }
    drop(flows);
    Ok(())
}
