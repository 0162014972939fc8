//! Measures what monitoring costs an agent that has 1,000 services and 10,000 open connections.
//!
//! Run it with `cargo bench -p netns-tests --bench many`, after `cargo build --release -p arctic`. An idle connection
//! should use at most 30 KiB of memory. `arctic top` or an open dashboard should cost less than 2 % of one CPU, get
//! responses within 100 ms, and not make the agent's memory grow.

// The benchmark measures real time, so it may use the system clock.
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
/// How long the benchmark measures the agent's CPU use under each monitoring client. The agent goes through all its
/// services once a minute even if nobody monitors it, and each measurement must include that work.
const WATCHED: Duration = Duration::from_secs(60);
/// How many times each monitoring API request is repeated to measure the CPU time that it costs the agent.
const REPETITIONS: u32 = 40;

/// A request that a monitoring client repeats: the interval in seconds, and the API path.
type Poll = (u64, &'static str);
/// The API requests that `arctic top` repeats to refresh its screen (see `cli/top.rs`).
const TOP: &[Poll] = &[(1, "/v1/traffic"), (1, "/v1/flows?busiest=true&limit=50")];
/// The requests that the dashboard repeats while its flows page is open (see `ui/cluster.js` and `flows.js`).
const DASHBOARD: &[Poll] = &[
    (3, "/v1/license"),
    (3, "/v1/cluster/status"),
    (3, "/v1/peers"),
    (3, "/v1/services"),
    (3, STATUS_OF_PEER),
    (2, "/v1/flows?limit=200"),
];
const WATCHERS: [(&str, &[Poll]); 3] = [("nobody", &[]), ("arctic top", TOP), ("dashboard", DASHBOARD)];
/// The name under which the benchmark reports a `/v1/cluster/status` request that the source peer's agent forwards to
/// the target peer.
const STATUS_OF_PEER: &str = "/v1/cluster/status at the peer";

/// A simulated monitoring client with two API connections to one agent. The agent itself responds to requests on `api`,
/// and forwards requests on `through` to the cluster's other peer.
struct Watcher {
    api: Client,
    through: Client,
}

impl Watcher {
    fn new(sites: &TwoSites, operator: &Cli) -> Result<Watcher> {
        let log_in = || Client::log_in(&sites.london, LONDON_WAN, operator);
        let mut api = log_in()?;
        let peers = api.json("GET", "/v1/peers?is_local=false", &Value::Null)?;
        let other = peers["peers"][0]["id"].as_str().context("the agent lists no other peer")?;
        Ok(Watcher { api, through: log_in()?.for_peer(other) })
    }

    fn ask(&mut self, request: &str) -> Result<()> {
        let (api, path) = match request.split_once(' ') {
            Some((path, _)) => (&mut self.through, path),
            None => (&mut self.api, request),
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
        // Use `kcp`, because each flow over `tcp` needs two file descriptors in the agent, which exceeds the limit on
        // some machines.
        let ends = "source_peer: london, target_peer: tokyo, transport_type: kcp";
        writeln!(file, "  - {{ name: s{n}, {ends}, routes: [{{ dest_cidr: {route} }}] }}")?;
    }
    let path = sites.lab.scratch().join("many.yaml");
    fs::write(&path, file)?;
    let began = Instant::now();
    cluster.operator.ok(&["compose", "apply", path.to_str().context("the path is not UTF-8")?, "--yes", "--wait"])?;
    wait_for_route(&sites.london, &SERVER.to_string())?;
    println!("{SERVICES} services applied in {:.1?}", began.elapsed());

    let agents = [&mut cluster.london, &mut cluster.tokyo].map(|agent| agent.process().pid());
    let flows = IdleFlows::open(&sites, &agents)?;
    println!("{} of {} connections are open", flows.open.len(), idle::FLOWS);
    for (end, each) in ["source", "target"].iter().zip(&flows.each_kib) {
        println!("{end} peer: {each:.1} KiB per idle connection");
    }

    let agent = agents[0];
    let mut watcher = Watcher::new(&sites, &cluster.operator)?;
    println!("{:<36} {:>14}", "request", "CPU time");
    let requests: BTreeSet<&str> = TOP.iter().chain(DASHBOARD).map(|(_, request)| *request).collect();
    for request in requests {
        let before = processor_time(&[agent])?;
        (0..REPETITIONS).try_for_each(|_| watcher.ask(request))?;
        println!("{request:<36} {:>14.1?}", (processor_time(&[agent])? - before) / REPETITIONS);
    }

    println!("{:<12} {:>10} {:>14} {:>10}", "monitor", "CPU", "max latency", "memory");
    for (who, asked) in WATCHERS {
        // Reconnect, because the agent closes idle connections.
        let mut watcher = Watcher::new(&sites, &cluster.operator)?;
        let (before, began, mut longest) = (processor_time(&[agent])?, Instant::now(), Duration::ZERO);
        for second in 0..WATCHED.as_secs() {
            for (_, request) in asked.iter().filter(|(every, _)| second % every == 0) {
                let asked_at = Instant::now();
                watcher.ask(request)?;
                longest = longest.max(asked_at.elapsed());
            }
            let next = began + Duration::from_secs(second + 1);
            // The requests repeat once per second, however long they took.
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        let part = (processor_time(&[agent])? - before).as_secs_f64() / began.elapsed().as_secs_f64() * 100.0;
        println!("{who:<12} {part:>8.1} % {longest:>14.1?} {:>6} MiB", resident_kib(&[agent])? / 1024);
    }
    drop(flows);
    Ok(())
}
