//! `scripts/sweep --sessions` runs the session layer under random faults.

use clap::Parser;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "scripts/sweep --sessions", about = "Run the sessions between two sites under random faults")]
struct Options {
    /// The first seed
    #[arg(long, default_value = "1")]
    from: u64,
    /// The number of seeds. A single seed prints its history
    #[arg(long, default_value = "1000")]
    seeds: u64,
}

fn main() -> ExitCode {
    let Options { from, seeds } = Options::parse();
    let (mut failed, mut recoveries) = (0, vec![]);
    for seed in from..from + seeds {
        let outcome = arctic_mesh::run(seed);
        if seeds == 1 {
            println!("{}", outcome.history.join("\n"));
        }
        if let Some(violation) = outcome.violation {
            failed += 1;
            println!("{violation}; replay it with `scripts/sweep --sessions --from {seed} --seeds 1`");
        }
        recoveries.extend(outcome.recoveries);
    }
    recoveries.sort();
    if let Some(last) = recoveries.len().checked_sub(1) {
        let [median, most, all] = [50, 99, 100].map(|percent| recoveries[last * percent / 100]);
        println!("Traffic flowed again after {median:?} in half of the faults, {most:?} in 99 %, and {all:?} in all.");
    }
    println!("{} passed, {failed} failed", seeds - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
