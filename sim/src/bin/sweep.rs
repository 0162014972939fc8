//! The program behind `scripts/sweep`. It runs many seeds of either harness on all cores, replays a single seed, and
//! checks that planted bugs are found.

use clap::{Parser, ValueEnum};
use sim::chaos::{self, Shape};
use sim::planted::{self, Bug};
use sim::tickless::{
    Plan,
    faults::Kind,
    marks, plan,
    report::{REPORTED, Report},
    run_plan,
    scenarios::{SCENARIOS, Scenario},
    shrink::shrink,
    trace::Detail,
    world::World,
};
use std::{
    collections::BTreeMap,
    process::ExitCode,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

/// The number of seeds from which a sweep (a batch of simulation runs) must have full coverage. Such a sweep fails if
/// some kind of fault, or some rare situation that is marked in the simulator, never occurs.
const COVERAGE_FROM_SEEDS: u64 = 1000;
/// One seed in this many runs twice, and its two traces are compared to check that runs are deterministic.
const TWIN_ONE_IN: u64 = 20;
/// The simulator must find a bug that was planted on purpose within this many seeds.
const CANARY_SEEDS: u64 = 500;
const CHAOS: &str = "chaos";
/// The number of random seeds to simulate if `--seeds` is absent.
const SEEDS: u64 = 1000;
/// The number of random seeds to simulate for each scenario if `--seeds` is absent.
const SCENARIO_SEEDS: u64 = 100;

/// The simulation harness to run: A for state machines only, or B for complete nodes (simulation.md §1).
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Tier {
    /// Simulate only the state machines, without an async runtime; fast enough for many seeds
    A,
    /// Simulate complete production nodes with HTTP and SQLite; suited to a few seeds
    B,
}

/// Simulate clusters under faults and check the invariants
#[derive(Parser)]
struct Args {
    /// Which simulation harness to run: state machines only (a) or complete nodes (b)
    #[arg(long, value_enum, ignore_case = true, default_value = "a")]
    tier: Tier,
    /// Number of seeds to run (default: 1000, or 100 per scenario with --scenarios)
    #[arg(long)]
    seeds: Option<u64>,
    /// Stop after this many minutes, even if seeds remain
    #[arg(long)]
    minutes: Option<u64>,
    /// First random seed to simulate
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Replay one seed and print its result
    #[arg(long)]
    seed: Option<u64>,
    /// Run this named scenario (simulation.md §8) instead of random faults
    #[arg(long)]
    scenario: Option<String>,
    /// Run every tier A scenario (simulation.md §8), each with many seeds
    #[arg(long)]
    scenarios: bool,
    /// Number of threads (default: one per core)
    #[arg(long)]
    threads: Option<usize>,
    /// Plant each named bug in turn (default: all that the tier runs) and check that the simulator finds it
    #[arg(long, num_args = 0.., value_name = "BUG")]
    canaries: Option<Vec<String>>,
    /// Enable the deliberately planted bug with this name
    #[arg(long)]
    plant: Option<String>,
    /// Time limit in seconds for reducing a failed run to the faults that cause the failure
    #[arg(long, default_value_t = 120)]
    shrink_seconds: u64,
    /// Print the full trace of a replayed seed (in tier A, only if the seed passes)
    #[arg(long)]
    trace: bool,
    /// Continue with the remaining seeds after a seed fails
    #[arg(long)]
    keep_going: bool,
}

#[allow(
    clippy::disallowed_methods,
    reason = "the sweep measures the simulator's speed; no simulated node reads this clock"
)]
fn wall() -> Instant {
    Instant::now()
}

fn main() -> ExitCode {
    let args = Args::parse();
    if let Some(name) = &args.plant {
        let Some(bug) = bug_of(name) else { return ExitCode::FAILURE };
        planted::plant(&[bug]);
    }
    let done = if let Some(names) = &args.canaries {
        canaries(&args, names)
    } else if args.tier == Tier::B {
        whole_nodes(&args)
    } else if let Some(seed) = args.seed {
        replay(&args, seed)
    } else if args.scenarios {
        all_scenarios(&args)
    } else {
        sweep(&args)
    };
    if done { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn bug_of(name: &str) -> Option<Bug> {
    let bug = Bug::ALL.into_iter().find(|bug| bug.name() == name);
    if bug.is_none() {
        eprintln!("unknown bug {name:?}; choose one of {}", Bug::ALL.map(Bug::name).join(", "));
    }
    bug
}

/// Returns the seeds that the command line selects. `otherwise` is the number of seeds if `--seeds` is absent.
fn chosen(args: &Args, otherwise: u64) -> std::ops::Range<u64> {
    args.from..args.from + args.seeds.unwrap_or(otherwise)
}

fn threads(args: &Args) -> usize {
    args.threads.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from)).max(1)
}

/// Simulates complete production nodes under random faults, and returns whether no seed violated an invariant. With
/// many seeds, every kind of fault must also have had an effect.
fn whole_nodes(args: &Args) -> bool {
    if args.scenario.is_some() {
        eprintln!("--scenario works only in tier A; run the tier B scenarios with scripts/sweep --tests");
        return false;
    }
    let planted = args.plant.as_deref().and_then(bug_of);
    if let Some(seed) = args.seed {
        return whole_nodes_replayed(seed, args.trace);
    }
    let started = wall();
    let is_over = || args.minutes.is_some_and(|minutes| started.elapsed() >= Duration::from_secs(60 * minutes));
    let failed = AtomicBool::new(false);
    let known = match chaos::known_seeds() {
        Ok(known) => known,
        Err(e) => return refuse(&e),
    };
    let seeds: Vec<u64> = known.into_iter().chain(chosen(args, SEEDS)).collect();
    let may_go_on = |_: &u64| !is_over() && (args.keep_going || !failed.load(Ordering::Relaxed));
    let seeds = seeds.into_iter().take_while(may_go_on);
    let mut summary = chaos::sweep(
        seeds,
        threads(args),
        |seed| {
            planted::plant(planted.as_slice());
            chaos::run_chosen(seed, Shape::default())
        },
        |outcome| {
            failed.fetch_or(!outcome.violated.is_empty(), Ordering::Relaxed);
            if !outcome.violated.is_empty() {
                println!("{outcome}\n");
            }
        },
    );
    summary.took = started.elapsed();
    if let Some(first) = summary.failed.first() {
        print_needed(first);
    }
    summary.never_fired().iter().for_each(|fault_name| println!("never       fault {fault_name}"));
    println!("{summary}");
    summary.is_green()
}

/// Replays one seed with complete production nodes (harness B). The environment variable `SIM_FAULTS` can select a
/// subset of the seed's faults.
fn whole_nodes_replayed(seed: u64, is_traced: bool) -> bool {
    let outcome = if is_traced {
        let (outcome, trace) = chaos::run_traced(seed, Shape::default());
        trace.lines().iter().for_each(|line| println!("{line}"));
        outcome
    } else {
        chaos::run_chosen(seed, Shape::default())
    };
    println!("{outcome}");
    let is_green = outcome.violated.is_empty();
    if !is_green && !is_traced {
        print_needed(&outcome);
    }
    is_green
}

/// Reduces a failed simulation run to the faults that cause the failure, and prints the report of the reduced run.
fn print_needed(failed: &chaos::ChaosReport) {
    let needed = chaos::shrink(failed, Shape::default());
    println!("shrunk      {} faults -> {}", failed.kept.len(), needed.len());
    println!("{}\n", chaos::rerun_with_history(failed, Shape::default(), &needed));
}

fn refuse(why: &str) -> bool {
    eprintln!("{why}");
    false
}

/// The kind of run that a sweep performs for each seed: random faults or a named scenario.
#[derive(Clone, Copy)]
enum RunKind {
    Chaos,
    Scenario(&'static Scenario),
}

impl RunKind {
    fn of(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some(CHAOS) => Some(RunKind::Chaos),
            Some(name) => SCENARIOS.iter().find(|s| s.name == name).map(RunKind::Scenario),
        }
    }

    fn name(self) -> &'static str {
        match self {
            RunKind::Chaos => CHAOS,
            RunKind::Scenario(scenario) => scenario.name,
        }
    }

    fn run(self, seed: u64, detail: Detail) -> Ran {
        match self {
            RunKind::Chaos => {
                let run = run_plan(&plan(seed), detail);
                Ran { world: run.world, marks: run.marks }
            }
            RunKind::Scenario(scenario) => {
                drop(marks::take());
                let world = scenario.play(seed, seed.is_multiple_of(10), detail);
                Ran { world, marks: marks::take() }
            }
        }
    }
}

struct Ran {
    world: World,
    marks: BTreeMap<&'static str, u64>,
}

/// The totals over all seeds of a sweep.
#[derive(Default)]
struct Totals {
    seeds: u64,
    /// The simulated time of all runs added together, where each run counts once regardless of its number of nodes.
    simulated: Duration,
    /// Simulated hours, summed over all nodes of all clusters.
    node_hours: f64,
    marks: BTreeMap<&'static str, u64>,
    fired: BTreeMap<Kind, u64>,
    convergence_times: Vec<Duration>,
    twins: u64,
}

impl Totals {
    fn take(&mut self, ran: &Ran) {
        self.seeds += 1;
        let span = ran.world.now.since_start();
        self.simulated += span;
        self.node_hours += span.as_secs_f64() * ran.world.options.nodes as f64 / 3600.0;
        for (mark, hits) in &ran.marks {
            *self.marks.entry(mark).or_default() += u64::from(*hits > 0);
        }
        for (kind, count) in ran.world.fired() {
            *self.fired.entry(*kind).or_default() += count;
        }
        self.convergence_times.extend(ran.world.converged_after);
    }
}

fn command(args: &Args, run_kind: RunKind, seed: u64) -> String {
    let scenario = if let RunKind::Scenario(s) = run_kind { format!(" --scenario {}", s.name) } else { String::new() };
    let plant = args.plant.as_ref().map(|name| format!(" --plant {name}")).unwrap_or_default();
    format!("scripts/sweep --seed {seed}{scenario}{plant}")
}

/// Reruns a failing seed with a full trace and prints the report. A run with random faults is first reduced to the
/// faults that cause the failure.
fn report_failure(args: &Args, run_kind: RunKind, seed: u64) {
    let reproduce = command(args, run_kind, seed);
    let commit = sim::commit();
    if let RunKind::Scenario(_) = run_kind {
        let ran = run_kind.run(seed, REPORTED);
        let report =
            Report { scenario: run_kind.name(), seed, world: &ran.world, plans: None, commit: &commit, reproduce };
        return println!("{}", report.write());
    }
    let whole: Plan = plan(seed);
    let Some(failure) = run_plan(&whole, Detail::Off).world.failure else { return };
    let end = wall() + Duration::from_secs(args.shrink_seconds);
    let shrunk = shrink(&whole, failure.invariant, || wall() < end);
    let run = run_plan(&shrunk, REPORTED);
    let plans = Some((&whole, &shrunk));
    let report = Report { scenario: CHAOS, seed, world: &run.world, plans, commit: &commit, reproduce };
    println!("{}", report.write());
}

fn replay(args: &Args, seed: u64) -> bool {
    let Some(run_kind) = run_kind_of(args) else { return false };
    let ran = run_kind.run(seed, REPORTED);
    match &ran.world.failure {
        Some(_) => {
            report_failure(args, run_kind, seed);
            false
        }
        None => {
            let (lines, hash) = (ran.world.trace.len(), ran.world.trace.hash());
            ran.world.node_lines().iter().for_each(|line| println!("{line}"));
            if args.trace {
                print!("{}", ran.world.trace.text());
            }
            println!(
                "sim: seed={seed} failed=0 rested={:?} lines={lines} trace={hash:016x}",
                ran.world.converged_after
            );
            true
        }
    }
}

fn run_kind_of(args: &Args) -> Option<RunKind> {
    let run_kind = RunKind::of(args.scenario.as_deref());
    if run_kind.is_none() {
        let names: Vec<&str> = SCENARIOS.iter().map(|s| s.name).collect();
        eprintln!("unknown scenario {:?}; choose one of {CHAOS}, {}", args.scenario, names.join(", "));
    }
    run_kind
}

/// Runs `work` for the seeds in order, on all threads, and stops as soon as `work` returns false.
fn on_threads(args: &Args, seeds: &[u64], work: impl Fn(u64) -> bool + Sync) {
    let (next, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let planted = args.plant.as_deref().and_then(bug_of);
    std::thread::scope(|scope| {
        for _ in 0..threads(args) {
            scope.spawn(|| {
                planted::plant(planted.as_slice());
                while !stop.load(Ordering::Relaxed) {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(seed) = seeds.get(at as usize) else { return };
                    if !work(*seed) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Returns the regression seeds of the state-machine simulator (harness A), oldest first. Each seed once failed, and
/// comes with the scenario in which it did.
fn known_seeds() -> Result<Vec<(RunKind, u64)>, String> {
    let run_kind = |name: &str| {
        RunKind::of(Some(name)).ok_or_else(|| format!("sim/seeds/tickless.txt: unknown scenario {name:?}"))
    };
    sim::known_seeds("tickless")?.iter().map(|known| Ok((run_kind(&known.run_kind)?, known.seed))).collect()
}

/// Runs every scenario with many seeds, and prints one line per scenario.
fn all_scenarios(args: &Args) -> bool {
    let began = wall();
    let seeds: Vec<u64> = chosen(args, SCENARIO_SEEDS).collect();
    let is_over = || args.minutes.is_some_and(|minutes| began.elapsed() >= Duration::from_secs(60 * minutes));
    let mut first_failed = None;
    for scenario in SCENARIOS {
        let (started, run_kind) = (wall(), RunKind::Scenario(scenario));
        let (ran, failed) = (AtomicU64::new(0), Mutex::new(Vec::new()));
        on_threads(args, &seeds, |seed| {
            if is_over() {
                return false;
            }
            ran.fetch_add(1, Ordering::Relaxed);
            if run_kind.run(seed, Detail::Off).world.failure.is_some() {
                failed.lock().unwrap_or_else(|p| p.into_inner()).push(seed);
            }
            true
        });
        let mut failed = failed.into_inner().unwrap_or_else(|p| p.into_inner());
        failed.sort_unstable();
        let (ran, took) = (ran.into_inner(), started.elapsed().as_secs_f64());
        println!("scenario    {:<55} seeds={ran} failed={} {took:.1} s", scenario.name, failed.len());
        if !failed.is_empty() {
            println!("failed      {failed:?}");
        }
        first_failed = first_failed.or(failed.first().map(|seed| (run_kind, *seed)));
    }
    if let Some((run_kind, seed)) = first_failed {
        report_failure(args, run_kind, seed);
    }
    let many = seeds.len();
    println!("tier B      SIM_SEEDS={many} scripts/sweep --tests scenarios:: -- --skip tickless");
    first_failed.is_none() && !is_over()
}

fn sweep(args: &Args) -> bool {
    let Some(run_kind) = run_kind_of(args) else { return false };
    let started = wall();
    let totals = Mutex::new(Totals::default());
    let failed = Mutex::new(Vec::new());
    let is_over = || args.minutes.is_some_and(|minutes| started.elapsed() >= Duration::from_secs(60 * minutes));
    let take = |run_kind: RunKind, seed: u64| {
        let ran = run_kind.run(seed, Detail::Recent);
        if ran.world.failure.is_some() {
            failed.lock().unwrap_or_else(|p| p.into_inner()).push((run_kind, seed));
        }
        let is_twin = seed.is_multiple_of(TWIN_ONE_IN);
        if is_twin {
            let twin = run_kind.run(seed, Detail::Full).world.trace;
            let own = &ran.world.trace;
            if (twin.hash(), twin.len()) != (own.hash(), own.len()) {
                println!("SIM NOT DETERMINISTIC  {}\nseed        {seed}", run_kind.name());
                failed.lock().unwrap_or_else(|p| p.into_inner()).push((run_kind, seed));
            }
        }
        let mut totals = totals.lock().unwrap_or_else(|p| p.into_inner());
        totals.twins += u64::from(is_twin);
        totals.take(&ran);
        (ran.world.failure.is_none() || args.keep_going) && !is_over()
    };
    if matches!(run_kind, RunKind::Chaos) {
        let known = match known_seeds() {
            Ok(known) => known,
            Err(e) => return refuse(&e),
        };
        let numbers: Vec<u64> = (0..known.len() as u64).collect();
        on_threads(args, &numbers, |at| take(known[at as usize].0, known[at as usize].1));
    }
    let seeds: Vec<u64> = chosen(args, SEEDS).collect();
    on_threads(args, &seeds, |seed| take(run_kind, seed));
    let took = started.elapsed();
    let totals = totals.into_inner().unwrap_or_else(|p| p.into_inner());
    let mut failed = failed.into_inner().unwrap_or_else(|p| p.into_inner());
    failed.sort_by_key(|(_, seed)| *seed);
    if let Some((run_kind, seed)) = failed.first() {
        report_failure(args, *run_kind, *seed);
    }
    if failed.len() > 1 {
        let list: Vec<String> = failed.iter().map(|(run_kind, seed)| format!("{} {seed}", run_kind.name())).collect();
        println!("failed      {}", list.join(", "));
    }
    let dead = if matches!(run_kind, RunKind::Chaos) { print_coverage(&totals) } else { 0 };
    print_convergence(&totals);
    println!(
        "sim: seeds={} hours={:.1} failed={} tier=A speedup={:.0}x node_hours={:.1} twins={} dead={dead}",
        totals.seeds,
        totals.simulated.as_secs_f64() / 3600.0,
        failed.len(),
        totals.simulated.as_secs_f64() / took.as_secs_f64(),
        totals.node_hours,
        totals.twins,
    );
    failed.is_empty() && (dead == 0 || totals.seeds < COVERAGE_FROM_SEEDS)
}

/// Prints which kinds of fault and which marked rare situations the simulation runs reached, and returns how many of
/// them no run reached.
fn print_coverage(totals: &Totals) -> usize {
    let dead_marks: Vec<&str> = marks::ALL.iter().filter(|m| !totals.marks.contains_key(*m)).copied().collect();
    let dead_kinds: Vec<&str> =
        Kind::ALL.iter().filter(|k| !totals.fired.contains_key(k)).map(|kind| kind.name()).collect();
    let rare = marks::ALL.iter().filter(|m| {
        let seeds = totals.marks.get(*m).copied().unwrap_or(0);
        seeds > 0 && seeds * 100 < totals.seeds
    });
    let rare: Vec<&str> = rare.copied().collect();
    println!("marks       {} of {} reached", marks::ALL.len() - dead_marks.len(), marks::ALL.len());
    println!("faults      {} of {} kinds fired", Kind::ALL.len() - dead_kinds.len(), Kind::ALL.len());
    dead_marks.iter().for_each(|mark| println!("never       {mark}"));
    dead_kinds.iter().for_each(|kind| println!("never       fault {kind}"));
    rare.iter().for_each(|mark| println!("rare        {mark}"));
    dead_marks.len() + dead_kinds.len()
}

fn print_convergence(totals: &Totals) {
    let mut convergence_times = totals.convergence_times.clone();
    convergence_times.sort();
    let at = |percent: usize| {
        convergence_times.get((convergence_times.len() * percent / 100).min(convergence_times.len().saturating_sub(1)))
    };
    if let (Some(half), Some(most), Some(worst)) = (at(50), at(99), convergence_times.last()) {
        println!("converged   p50={half:.1?} p99={most:.1?} max={worst:.1?} after faults stop");
    }
}

/// Enables each deliberately planted bug in turn, and returns whether the simulator detected every one within
/// `CANARY_SEEDS` seeds.
fn canaries(args: &Args, names: &[String]) -> bool {
    let named: Option<Vec<Bug>> = names.iter().map(|name| bug_of(name)).collect();
    let Some(mut bugs) = named else { return false };
    if bugs.is_empty() {
        bugs = Bug::ALL.into_iter().filter(|bug| args.tier == Tier::B || *bug != Bug::SwappedClients).collect();
    }
    let mut all = true;
    for bug in bugs {
        let started = wall();
        let found = match (args.tier, bug) {
            (Tier::A, _) => found_by_machines(args, bug),
            (Tier::B, Bug::SwappedClients) => found_by_clients(args, bug),
            (Tier::B, Bug::AckBeforeCommit) => found_by_power_loss(args, bug),
            (Tier::B, _) => found_by_nodes(args, bug),
        };
        let took = started.elapsed().as_secs_f64();
        match found {
            Some((seed, run_kind, invariant)) => {
                println!("canary      {:<28} found by {invariant} in {run_kind}, seed {seed}, {took:.1} s", bug.name());
            }
            None => {
                println!("canary      {:<28} NOT FOUND in {CANARY_SEEDS} seeds, {took:.1} s", bug.name());
                all = false;
            }
        }
    }
    all
}

/// The result of searching for a deliberately planted bug: the smallest seed that fails with the bug and passes without
/// it, the scenario, and the violated invariant. `None` means that the bug went undetected.
type Found = Option<(u64, &'static str, String)>;

/// Begins where the bug usually shows, because one seed of all scenarios takes minutes.
fn found_by_machines(args: &Args, bug: Bug) -> Found {
    let usual = match bug {
        Bug::TombstonesForgotten => "what_was_deleted_or_removed_never_returns",
        Bug::UnhealthyPeersNotCalled => "mentions_do_not_readmit_and_quiet_peers_are_not_reaped",
        Bug::NoRateLimit => "dual_stack_identity_is_one",
        Bug::LaxSignatureCheck => "crafted_signature_has_one_verdict",
        Bug::ToldBeforeCallBack => "merge_in_any_order_with_crashes",
        Bug::SmallerHashWins | Bug::DamageServed => "bad_disk_degrades",
        Bug::WritesPastGrace => "future_clock_wins_nothing",
        _ => "chaos",
    };
    let (first, others): (Vec<_>, Vec<_>) = std::iter::once(RunKind::Chaos)
        .chain(SCENARIOS.iter().map(RunKind::Scenario))
        .partition(|kind| kind.name() == usual);
    found_in(args, bug, &first).or_else(|| found_in(args, bug, &others))
}

fn found_in(args: &Args, bug: Bug, run_kinds: &[RunKind]) -> Found {
    let found = Mutex::new(None);
    let seeds: Vec<u64> = (args.from..args.from + CANARY_SEEDS).collect();
    let with_bug = Args { plant: Some(bug.name().to_owned()), ..Args::parse_from(["sweep"]) };
    let with_bug = Args { threads: args.threads, ..with_bug };
    on_threads(&with_bug, &seeds, |seed| {
        for run_kind in run_kinds {
            if is_found_before(&found, seed) {
                return false;
            }
            if matches!(run_kind, RunKind::Scenario(s) if seed > s.seeds) {
                continue;
            }
            if let Some(failure) = run_kind.run(seed, Detail::Off).world.failure {
                // A seed that also fails without the bug does not show that the bug was found.
                planted::plant(&[]);
                let is_green = run_kind.run(seed, Detail::Off).world.failure.is_none();
                planted::plant(&[bug]);
                if is_green {
                    keep_smallest(&found, (seed, run_kind.name(), failure.invariant.to_owned()));
                    return false;
                }
            }
        }
        true
    });
    found.into_inner().unwrap_or_else(|p| p.into_inner())
}

/// Searches for a seed of harness B in which the planted bug loses an acknowledged write (invariant D1). The bug is
/// planted after the nodes have joined, because a cluster that cannot even form would prove nothing.
fn found_by_nodes(args: &Args, bug: Bug) -> Found {
    let found = Mutex::new(None);
    let seeds: Vec<u64> = (args.from..args.from + CANARY_SEEDS).collect();
    on_threads(args, &seeds, |seed| {
        let violated = chaos::run_from_joined(seed, || planted::plant(&[bug])).violated;
        planted::plant(&[]);
        let Some(lost) = violated.into_iter().find(|v| v.starts_with("D1")) else { return true };
        let is_green = chaos::run(seed).violated.is_empty();
        if is_green {
            keep_smallest(&found, (seed, CHAOS, lost));
        }
        !is_green
    });
    found.into_inner().unwrap_or_else(|p| p.into_inner())
}

/// Searches for a seed of harness B in which the planted bug gives a client the reply for another (invariant P1).
fn found_by_clients(args: &Args, bug: Bug) -> Found {
    (args.from..args.from + CANARY_SEEDS).find_map(|seed| {
        planted::plant(&[bug]);
        let violated = chaos::run_delivery(seed);
        planted::plant(&[]);
        Some((seed, CHAOS, violated.filter(|v| v.starts_with("P1") && chaos::run_delivery(seed).is_none())?))
    })
}

/// Searches for a seed of harness B in which the planted bug loses the last write before a power loss (invariant D1).
fn found_by_power_loss(args: &Args, bug: Bug) -> Found {
    (args.from..args.from + CANARY_SEEDS).find_map(|seed| {
        let lost = chaos::durability::lost_write(seed, &[bug])?;
        chaos::durability::lost_write(seed, &[]).is_none().then_some((seed, "durability", lost))
    })
}

fn is_found_before(found: &Mutex<Found>, seed: u64) -> bool {
    found.lock().unwrap_or_else(|p| p.into_inner()).as_ref().is_some_and(|(earlier, ..)| *earlier < seed)
}

fn keep_smallest(found: &Mutex<Found>, new: (u64, &'static str, String)) {
    let mut found = found.lock().unwrap_or_else(|p| p.into_inner());
    if found.as_ref().is_none_or(|before| new.0 < before.0) {
        *found = Some(new);
    }
}
