//! Runs production nodes under random faults. Each seed draws the faults, and an operator keeps writing and remembers
//! what was acknowledged. After the faults have ended, every invariant must hold within a time limit.

pub mod containment;
pub mod delivery;
pub mod durability;
mod errands;
mod faults;
mod injector;
mod inspection;
mod memory;
mod sweep;
mod workload;

pub use errands::Errand;
pub use faults::{FAULT_NAMES, Fault, Planned};
pub use inspection::CONVERGENCE_BOUND;
pub use sweep::{Summary, shrink, sweep};

use crate::{Cluster, Options, Trace, cluster::derive, planted::Bug, tickless::panic_text, trace};
use arctic_core::model::Rng;
use errands::Licenses;
use injector::FaultInjector;
use inspection::Inspection;
use memory::Memory;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    rc::Rc,
    time::Duration,
};
use workload::{Workload, endpoint_of};

/// The scenario name that stands for a run with random faults in `sim/seeds/turmoil.txt`. A sweep of harness B supports
/// no other kind of run.
const RUN_KIND: &str = "chaos";
/// The number of recent events that a failure report shows. The trace file has all events.
const HISTORY_LINES: usize = 24;

/// The simulated time during which a run injects faults, unless the caller chooses another duration.
const CHAOS: Duration = Duration::from_secs(120);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
/// A client sends about twice a second.
const STEPS_PER_REQUEST: u64 = 100;
const JOINING_BOUND: Duration = Duration::from_secs(60);

/// The result of running one seed with random faults in harness B.
#[derive(Debug, Clone, Default)]
pub struct ChaosReport {
    pub seed: u64,
    pub nodes: usize,
    pub chaos: Duration,
    /// A description of every fault that was generated from the run's seed, including any that the run left out.
    pub faults: Vec<String>,
    /// The faults that the run actually injected, as indices into `faults`. Some are left out when a failure is being
    /// narrowed down.
    pub kept: Vec<usize>,
    /// The names of the bugs that were enabled on purpose in the run, to check that the simulator finds them.
    pub planted: Vec<&'static str>,
    /// How often each kind of fault had an effect, by name.
    pub fired: BTreeMap<&'static str, u64>,
    pub acknowledged: u64,
    pub simulated: Duration,
    /// The time from the end of the faults until every invariant held.
    pub converged_after: Duration,
    /// The violated invariants, or the panic that ended the run.
    pub violated: Vec<String>,
    /// A status line for each host at the end of a failed run.
    pub node_lines: Vec<String>,
    /// The last faults and operator actions of the run, for the failure report. The list is empty unless the report
    /// comes from `rerun_with_history`.
    pub history: Vec<String>,
    /// The path of the file that holds the run's full trace, if the trace was saved.
    pub file: Option<String>,
}

/// The length of the period in which a simulation run injects faults, and the size of its cluster.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub chaos: Duration,
    /// The number of nodes in the simulated cluster. With `None`, a number from 3 to 6 is chosen at random.
    pub nodes: Option<usize>,
    /// Whether the seed also runs the clusters of [`delivery::check`] and [`containment::check`].
    pub checks_containment: bool,
}

impl Default for Shape {
    fn default() -> Self {
        Self { chaos: CHAOS, nodes: None, checks_containment: true }
    }
}

/// Simulates a cluster under the random faults that `seed` generates. A violated invariant or a panic is returned in
/// the report.
pub fn run(seed: u64) -> ChaosReport {
    run_part(seed, Shape::default(), |_| true)
}

/// Simulates a cluster under the random faults that `seed` generates, and calls `joined` after the nodes have formed
/// the cluster and before the first fault.
pub fn run_from_joined(seed: u64, joined: impl Fn()) -> ChaosReport {
    run_with(seed, Shape { checks_containment: false, ..Shape::default() }, |_| true, joined)
}

/// Runs only the cluster of [`delivery::check`], and returns the invariant that it violates.
pub fn run_delivery(seed: u64) -> Option<String> {
    catch_unwind(|| delivery::check(seed)).err().map(|panic| panic_text(panic.as_ref()))
}

/// Simulates one seed, injecting only those of its faults whose list position the predicate `keep` accepts.
pub fn run_part(seed: u64, shape: Shape, keep: impl Fn(usize) -> bool) -> ChaosReport {
    run_with(seed, shape, keep, || {})
}

fn run_with(seed: u64, shape: Shape, keep: impl Fn(usize) -> bool, joined: impl Fn()) -> ChaosReport {
    let mut outcome = ChaosReport { seed, chaos: shape.chaos, ..ChaosReport::default() };
    let ended = catch_unwind(AssertUnwindSafe(|| {
        play(&mut outcome, shape, keep, joined);
        if shape.checks_containment && outcome.violated.is_empty() {
            delivery::check(seed);
            containment::check(seed);
        }
    }));
    if let Err(panic) = ended {
        outcome.violated.push(format!("panic: {}", panic_text(panic.as_ref())));
    }
    outcome.planted = Bug::ALL.into_iter().filter(|bug| bug.is_planted()).map(Bug::name).collect();
    outcome
}

/// Returns the seeds that once failed with complete production nodes (harness B), or an error that says what is wrong
/// with their file.
pub fn known_seeds() -> Result<Vec<u64>, String> {
    let known = crate::known_seeds("turmoil")?;
    match known.iter().find(|k| k.run_kind != RUN_KIND) {
        Some(other) => Err(format!("sim/seeds/turmoil.txt: unknown scenario {:?}", other.run_kind)),
        None => Ok(known.into_iter().map(|k| k.seed).collect()),
    }
}

/// Simulates a cluster under the random faults that `seed` generates. If the environment variable `SIM_FAULTS` lists
/// indices, such as `0,3`, only those faults are injected.
pub fn run_chosen(seed: u64, shape: Shape) -> ChaosReport {
    let chosen = std::env::var("SIM_FAULTS").ok();
    let chosen: Option<Vec<usize>> = chosen.map(|list| list.split(',').filter_map(|n| n.parse().ok()).collect());
    run_part(seed, shape, |n| chosen.as_ref().is_none_or(|kept| kept.contains(&n)))
}

/// Simulates one seed with the faults that `SIM_FAULTS` selects, as `run_chosen` does, and also returns the run's
/// trace.
pub fn run_traced(seed: u64, shape: Shape) -> (ChaosReport, Trace) {
    let mut outcome = ChaosReport::default();
    let trace = trace::recorded("chaos", seed, || outcome = run_chosen(seed, shape));
    (outcome, trace)
}

/// Repeats a failed run with only the `needed` faults, saves its trace to a file, and returns a report that includes
/// the last faults and operator actions.
pub fn rerun_with_history(failed: &ChaosReport, shape: Shape, needed: &[usize]) -> ChaosReport {
    let mut outcome = ChaosReport::default();
    let trace = trace::recorded(RUN_KIND, failed.seed, || {
        outcome = run_part(failed.seed, shape, |n| needed.contains(&n));
    });
    let collected = trace.lines().iter().filter(|line| line.split_whitespace().nth(1) == Some("scenario"));
    let collected: Vec<String> = collected.filter(|line| !line.contains("scenario outcome")).cloned().collect();
    outcome.history = collected[collected.len().saturating_sub(HISTORY_LINES)..].to_vec();
    outcome.file = Some(trace.save(RUN_KIND, failed.seed, "trace.log").display().to_string());
    outcome
}

/// Runs one seed for a test, and panics with the report if an invariant is violated.
pub fn check(seed: u64, shape: Shape) {
    let outcome = run_chosen(seed, shape);
    assert!(outcome.violated.is_empty(), "{outcome}");
}

impl fmt::Display for ChaosReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.violated.is_empty() {
            let (simulated, after) = (self.simulated.as_secs(), self.converged_after.as_secs_f64());
            let (seed, nodes, acknowledged) = (self.seed, self.nodes, self.acknowledged);
            return write!(
                f,
                "seed {seed}: {nodes} nodes, {simulated} s, {acknowledged} writes, converged in {after:.1} s"
            );
        }
        writeln!(f, "SIM FAILED  {RUN_KIND}\nseed        {}   commit {}", self.seed, crate::commit())?;
        writeln!(f, "nodes       {}", self.nodes)?;
        for n in &self.kept {
            writeln!(f, "fault {n:<5} {}", self.faults[*n])?;
        }
        for violated in &self.violated {
            writeln!(f, "violated    {violated}")?;
        }
        writeln!(f, "at          {:.3} s of simulated time", self.simulated.as_secs_f64())?;
        for line in &self.history {
            writeln!(f, "history     {line}")?;
        }
        for line in &self.node_lines {
            writeln!(f, "nodes       {line}")?;
        }
        if let Some(file) = &self.file {
            writeln!(f, "files       {file}")?;
        }
        write!(f, "reproduce   {}", self.reproduce())
    }
}

impl ChaosReport {
    /// Returns the command that repeats this run.
    fn reproduce(&self) -> String {
        let kept: Vec<String> = self.kept.iter().map(usize::to_string).collect();
        let is_whole = kept.len() == self.faults.len();
        let chosen = if is_whole { String::new() } else { format!("SIM_FAULTS={} ", kept.join(",")) };
        let planted: String = self.planted.iter().map(|bug| format!(" --plant {bug}")).collect();
        format!("{chosen}scripts/sweep --tier b --seed {}{planted} --trace", self.seed)
    }
}

fn play(outcome: &mut ChaosReport, shape: Shape, keep: impl Fn(usize) -> bool, joined: impl Fn()) {
    let mut rng = Rng::from_seed(derive(outcome.seed, "chaos", 0));
    let drawn = 3 + rng.below(4) as usize;
    outcome.nodes = shape.nodes.unwrap_or(drawn);
    let options = Options { timeout: REQUEST_TIMEOUT, ..Options::new(outcome.seed, outcome.nodes) };
    let mut cluster = Cluster::new(&options);
    let license = cluster.license(1, 50);
    let licenses = Licenses::of(&cluster, outcome.seed);
    let peer_ids = join_all(&mut cluster, &license);
    joined();

    let hosts = cluster.names();
    let leaving_host = hosts.last().filter(|_| hosts.len() > 3 && rng.below(2) == 0).cloned();
    let data_loss_host = hosts[rng.below(hosts.len() as u64 - 1) as usize].clone();
    let scope = faults::FaultScope { hosts: &hosts, data_loss_host: &data_loss_host, lasts: shape.chaos };
    let list = faults::draw(outcome.seed, &scope, &mut rng);
    outcome.faults = list.iter().map(ToString::to_string).collect();
    outcome.kept = (0..list.len()).filter(|n| keep(*n)).collect();
    let list: Vec<Planned> = outcome.kept.iter().map(|n| list[*n].clone()).collect();

    let memory = Rc::new(RefCell::new(Memory::default()));
    let mut injector = FaultInjector::new(&cluster, &list, memory.clone(), leaving_host.clone(), options.max_latency);
    let workload = |op| Workload {
        op,
        rng: rng.fork(),
        hosts: hosts.clone(),
        peer_ids: peer_ids.clone(),
        license: license.clone(),
        licenses: licenses.clone(),
        memory: memory.clone(),
        leaving_host,
        data_loss_host: data_loss_host.clone(),
        ends_at: shape.chaos,
    };
    let mut clients = Rng::from_seed(derive(outcome.seed, "clients", 0));
    let step = |cluster: &mut Cluster| {
        injector.step(cluster);
        if clients.below(STEPS_PER_REQUEST) == 0 {
            delivery::send_any(cluster, &mut clients);
        }
    };
    cluster.act_while(|op| workload(op).run(), step);
    outcome.fired = injector.stop_faults(&mut cluster);
    outcome.acknowledged = memory.borrow().acknowledged;

    let mut members = peer_ids.clone();
    members.retain(|host, _| memory.borrow().is_member(host) == Some(true));
    let kernels = hosts.iter().map(|h| (h.clone(), cluster.host(h).kernel.clone())).collect();
    let event_files = hosts.iter().map(|h| cluster.host(h).data_dir().join("events.jsonl")).collect();
    let verdict = Rc::new(RefCell::new(Ok(Duration::ZERO)));
    let collected = verdict.clone();
    cluster.act(|op| async move {
        let inspection = Inspection { op, kernels, peer_ids, event_files, memory, license, data_loss_host };
        let result = inspection.run().await;
        *collected.borrow_mut() = result;
    });
    outcome.simulated = cluster.elapsed();
    let verdict = std::mem::replace(&mut *verdict.borrow_mut(), Ok(Duration::ZERO));
    match verdict {
        Ok(after) => outcome.converged_after = after,
        Err(failing) => (outcome.violated, outcome.node_lines) = (failing.violated, failing.node_lines),
    }
    if outcome.violated.is_empty() {
        let mut routes = vec![];
        for host in members.keys() {
            let mut servers = delivery::servers_of(&cluster, host);
            servers.retain(|(_, target)| members.values().any(|id| *id == target.to_string()));
            routes.extend(servers.into_iter().map(|(server, _)| (host.as_str(), server)));
        }
        delivery::assert_served(&mut cluster, routes);
    }
    let (violated, after) = (&outcome.violated, outcome.converged_after);
    trace::record(format_args!("outcome {violated:?} {after:?} {} writes", outcome.acknowledged));
}

/// Bootstraps every host and joins them into one cluster. Returns the peer ids by host name.
fn join_all(cluster: &mut Cluster, license: &serde_json::Value) -> BTreeMap<String, String> {
    let hosts = cluster.names();
    let ids = Rc::new(RefCell::new(BTreeMap::new()));
    let (license, collected) = (license.clone(), ids.clone());
    cluster.act(|op| async move {
        for host in &hosts {
            let made = op.bootstrap(host, &license).await;
            collected.borrow_mut().insert(host.clone(), made["peer_id"].as_str().unwrap_or_default().to_owned());
        }
        for host in &hosts[1..] {
            op.post(&hosts[0], "/v1/peers", endpoint_of(host)).await.expect(201);
        }
        let count = hosts.len();
        for host in &hosts {
            let all_healthy = move |response: &crate::AgentResponse| {
                let peers = response.body["peers"].as_array().cloned().unwrap_or_default();
                peers.len() == count && peers.iter().all(|p| p["status"] == "healthy")
            };
            op.eventually(host, "/v1/peers", JOINING_BOUND, all_healthy).await;
        }
    });
    ids.take()
}
