//! The program behind `scripts/sweep --gateways`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use netns_tests::comparison::{
    Comparison, KNOWN, Mode, Offloading, Program, Scope, ServerPair, Subject, Trouble, Witness,
};

/// A comparison mostly waits for its troubles to pass, so more of them can run at a time.
const COMPARISON_JOBS: usize = 8;
const WITNESS_JOBS: usize = 4;
const SERVER_JOBS: usize = 4;

/// Compare Arctic with a plain routed interface on generated gateways, and watch their uplinks for leaks
///
/// This needs root. To test another `arctic` program, set ARCTIC_BIN to its path, and ARCTIC_VENDOR_DIR to a directory
/// with a vendor.key whose licenses it accepts.
#[derive(Parser)]
#[command(bin_name = "scripts/sweep --gateways")]
struct Options {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// The number of seeds
    #[arg(long, default_value = "20")]
    seeds: NonZeroU64,
    /// How many seeds run at a time [default: 8, or 4 for the witness and the servers]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Run only one part
    #[arg(long)]
    only: Option<Part>,
    /// Let the witness's gateways offload flows, which needs a kernel with flowtables
    #[arg(long)]
    offload: bool,
    /// Check a rolling upgrade from this earlier `arctic` program, of gateways or, with `--only servers`, of servers
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["program", "offload"])]
    #[arg(value_parser = |path: &str| std::fs::canonicalize(path))]
    upgrade_from: Option<PathBuf>,
    /// With `--only servers`, use `up --host-to-host` instead of `up --inline`, which shows how a tunnel differs
    #[arg(long)]
    host_to_host: bool,
    /// With `--only servers`, run this `arctic` program
    #[arg(long, value_parser = |path: &str| std::fs::canonicalize(path))]
    program: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Compare Arctic with plain routing, by probes and then under ordinary troubles
    Comparison,
    /// Compare them only under the troubles
    Troubles,
    /// Disturb Arctic, and watch the uplinks for traffic in clear
    Witness,
    /// Compare `up --inline` with plain routing on generated pairs of servers; this part runs only if it is named
    Servers,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if (options.host_to_host || options.program.is_some()) && options.only != Some(Part::Servers) {
        let message = "--host-to-host and --program apply only to pairs of servers; add --only servers";
        Options::command().error(ErrorKind::ArgumentConflict, message).exit();
    }

    if options.upgrade_from.is_some() && options.only.is_some_and(|part| part != Part::Servers) {
        let message = "--upgrade-from can be combined only with --only servers";
        Options::command().error(ErrorKind::ArgumentConflict, message).exit();
    }

    let whole = |_| Scope::ProbesAndTroubles;
    let mut failed = match (&options.upgrade_from, options.only) {
        (_, Some(Part::Servers)) => servers(&options),
        (Some(earlier), _) => compare(&options, |_| Scope::UpgradeFrom(earlier.clone())),
        (None, Some(Part::Comparison)) => compare(&options, whole),
        (None, Some(Part::Troubles)) => compare(&options, |seed| Scope::Troubles(Trouble::draw(seed))),
        (None, Some(Part::Witness)) => witness(&options),
        (None, None) => [compare(&options, whole), witness(&options)].concat(),
    };

    if failed.is_empty() {
        println!("All seeds passed.");
        return ExitCode::SUCCESS;
    }
    failed.sort_unstable();
    failed.dedup();
    println!("{} of {} seeds failed: {failed:?}", failed.len(), options.seeds);
    ExitCode::FAILURE
}

/// Returns the seeds that have failed.
fn compare(options: &Options, scope: impl Fn(u64) -> Scope + Sync) -> Vec<u64> {
    let mut failed = vec![];
    let mut known = vec![];
    let mut drawn = BTreeMap::<_, usize>::new();
    let run = |seed| Comparison::run(seed, scope(seed));
    sweep(options, COMPARISON_JOBS, run, |seed, comparison| {
        println!("{comparison}");
        failed.extend((!comparison.passed()).then_some(seed));
        known.extend(comparison.findings.known);
        comparison.findings.troubles.iter().for_each(|trouble| *drawn.entry(trouble.to_string()).or_default() += 1);
    });

    if !known.is_empty() {
        println!("\nSeeds  Known difference");
        for (number, difference) in (1..).zip(KNOWN) {
            println!("{:5}  {number}. {}", known.iter().filter(|row| **row == difference.row).count(), difference.row);
        }
    }
    if !drawn.is_empty() {
        println!("\nDrawn  Trouble");
        drawn.iter().for_each(|(trouble, times)| println!("{times:5}  {trouble}"));
    }
    println!();
    failed
}

/// Returns the seeds that have failed.
fn witness(options: &Options) -> Vec<u64> {
    let offloading = if options.offload { Offloading::On } else { Offloading::Off };
    let (mut failed, mut drawn) = (vec![], BTreeMap::<_, usize>::new());
    let run = |seed| Witness::run(seed, offloading);
    sweep(options, WITNESS_JOBS, run, |seed, witness| {
        println!("{witness}");
        failed.extend((!witness.passed()).then_some(seed));
        witness.disturbances().for_each(|kind| *drawn.entry(kind).or_default() += 1);
    });
    print_disturbances(&drawn);
    failed
}

/// Returns the seeds that have failed.
fn servers(options: &Options) -> Vec<u64> {
    let mode = if options.host_to_host { Mode::HostToHost } else { Mode::Inline };
    let program = match (&options.upgrade_from, &options.program) {
        (Some(earlier), _) => Program::UpgradedFrom(earlier.clone()),
        (None, Some(other)) => Program::Other(other.clone()),
        (None, None) => Program::UnderTest,
    };

    let (mut failed, mut drawn) = (vec![], BTreeMap::new());
    let run = |seed| ServerPair::run(seed, Subject { mode, program: program.clone() });
    sweep(options, SERVER_JOBS, run, |seed, pair| {
        println!("{pair}");
        failed.extend((!pair.passed()).then_some(seed));
        pair.disturbances().into_iter().for_each(|kind| *drawn.entry(kind).or_default() += 1);
    });
    print_disturbances(&drawn);
    failed
}

fn print_disturbances(drawn: &BTreeMap<impl Display, usize>) {
    println!("\nDrawn  Disturbance");
    drawn.iter().for_each(|(kind, times)| println!("{times:5}  {kind}"));
    println!();
}

/// Runs the seeds side by side, and reports each result on this thread as soon as it is ready.
fn sweep<T: Send>(
    options: &Options,
    default_jobs: usize,
    run: impl Fn(u64) -> T + Sync,
    mut report: impl FnMut(u64, T),
) {
    let Options { from, seeds, jobs, .. } = *options;
    let (started, run, (sender, results)) = (&AtomicU64::new(0), &run, channel());
    thread::scope(|scope| {
        for sender in vec![sender; jobs.map_or(default_jobs, NonZeroUsize::get)] {
            scope.spawn(move || {
                let indexes = std::iter::repeat_with(|| started.fetch_add(1, Ordering::Relaxed));
                for seed in indexes.take_while(|index| *index < seeds.get()).map(|index| from.wrapping_add(index)) {
                    sender.send((seed, run(seed))).expect("the main thread reads all results");
                }
            });
        }
        results.into_iter().for_each(|(seed, result)| report(seed, result));
    });
}
