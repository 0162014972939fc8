//! Runs production nodes under random faults: `cargo run --release -p sim --example chaos -- 1..51 [seconds of
//! faults]`.
//!
//! Pass `speed` instead of a range of seeds to measure the speed of the harness (S3 in simulation.md §7).
//!
//! `SIM_FAULTS=0,3` keeps only the faults at those positions in each seed's list. Pass `shrink` after the seconds to
//! find the faults that a failure needs.

// This program measures the simulator's speed, so it needs the real clock.
#![allow(clippy::disallowed_methods)]

use sim::chaos::{Shape, idle, run_chosen, shrink, sweep};
use std::{
    process::ExitCode,
    time::{Duration, Instant},
};

const THREADS: usize = 2;
/// The runs with which this program measures the simulator's speed. Each entry is a cluster size, and the simulated
/// seconds for which that cluster stays idle.
const SPEED_RUNS: [(usize, u64); 4] = [(3, 600), (5, 600), (10, 200), (30, 30)];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|word| word == "speed") {
        for (nodes, seconds) in SPEED_RUNS {
            let started = Instant::now();
            let simulated = idle(nodes, Duration::from_secs(seconds));
            let speed = simulated.as_secs_f64() / started.elapsed().as_secs_f64();
            println!("S3 {nodes:>3} nodes: {speed:.0} simulated seconds per second");
        }
        return ExitCode::SUCCESS;
    }
    let bounds = arguments.first().and_then(|range| range.split_once(".."));
    let Some((Ok(from), Ok(to))) = bounds.map(|(from, to)| (from.parse::<u64>(), to.parse::<u64>())) else {
        eprintln!("give a range of seeds, such as 1..51");
        return ExitCode::FAILURE;
    };
    let seconds = arguments.get(1).and_then(|s| s.parse().ok()).map(Duration::from_secs);
    let shape = Shape { chaos: seconds.unwrap_or(Shape::default().chaos), ..Shape::default() };
    let summary = sweep(from..to, THREADS, |seed| run_chosen(seed, shape), |outcome| println!("{outcome}"));
    println!("{summary}");
    for fault_name in summary.never_fired() {
        println!("never fired        {fault_name}");
    }
    if arguments.iter().any(|word| word == "shrink") {
        for outcome in &summary.failed {
            println!("seed {} needs faults {:?}", outcome.seed, shrink(outcome, shape));
        }
    }
    if summary.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
