//! The program behind `scripts/sweep --gateways`.

use std::num::{NonZeroU64, NonZeroUsize};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread;

use clap::Parser;
use netns_tests::comparison::{Comparison, KNOWN};

/// Compare Arctic with a plain routed interface on generated gateways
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
    /// How many seeds run at a time
    #[arg(long, default_value = "4")]
    jobs: NonZeroUsize,
}

fn main() -> ExitCode {
    let Options { from, seeds, jobs } = Options::parse();
    let (started, (sender, results)) = (&AtomicU64::new(0), channel());
    let (mut failed, mut known) = (vec![], vec![]);
    thread::scope(|scope| {
        for sender in vec![sender; jobs.get()] {
            scope.spawn(move || {
                let indexes = std::iter::repeat_with(|| started.fetch_add(1, Ordering::Relaxed));
                for seed in indexes.take_while(|index| *index < seeds.get()).map(|index| from.wrapping_add(index)) {
                    sender.send((seed, Comparison::run(seed))).expect("the main thread reads all results");
                }
            });
        }
        for (seed, comparison) in results {
            println!("{comparison}");
            failed.extend((!comparison.passed()).then_some(seed));
            known.extend(comparison.findings.known);
        }
    });
    println!("\nSeeds  Known difference");
    for (number, difference) in (1..).zip(KNOWN) {
        println!("{:5}  {number}. {}", known.iter().filter(|row| **row == difference.row).count(), difference.row);
    }
    if failed.is_empty() {
        println!("\nAll seeds passed.");
        return ExitCode::SUCCESS;
    }
    failed.sort_unstable();
    println!("\n{} of {seeds} seeds failed: {failed:?}", failed.len());
    ExitCode::FAILURE
}
