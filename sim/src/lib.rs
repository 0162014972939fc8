//! The deterministic simulator (simulation.md). Two runs with the same seed produce identical traces.
//!
//! - Harness A, in [`tickless`], runs the state machines of many nodes on one event queue. `scripts/sweep` runs it with
//!   thousands of seeds.
//! - Harness B, in the other modules, runs production nodes (`arctic_node`) with real HTTP, SQLite,
//!   sessions and IP tunnel. The network and the time are simulated, and the kernel is an in-memory fake.

pub mod chaos;
mod clock;
mod cluster;
mod engines;
pub mod guards;
mod host;
pub mod lockouts;
mod net;
mod network;
mod operator;
pub mod planted;
mod processes;
mod seeds;
pub mod stolen;
mod streams;
pub mod tickless;
mod trace;
mod webhook;
mod wire;

pub use arctic_links::line::Nat;
pub use clock::{EPOCH, SimClock, Skew};
pub use cluster::{Cluster, Options, captures, verdict};
pub use engines::{
    lan::PACKET_BYTES,
    wire::{SegmentFate, arriving_segment},
};
pub use host::SimHost;
pub use net::{BadNames, Names};
pub use network::LinkBytes;
pub use operator::{AgentResponse, Operator};
pub use processes::equal_in_two_processes;
pub use seeds::{KnownSeed, known_seeds};
pub use streams::{StreamFault, StreamFaults};
pub use trace::{Trace, record};
pub use webhook::Posts;

use std::{ops::Range, process::Command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Panics unless the build has `--cfg tokio_unstable`. Without that flag turmoil ignores panics in spawned tasks, so a
/// broken node would look healthy. `.cargo/config.toml` sets the flag, but a RUSTFLAGS variable overrides that file.
#[allow(
    clippy::assertions_on_constants,
    reason = "a run-time failure can say how to fix the build; a build failure could not"
)]
pub fn assert_panics_are_reported() {
    assert!(
        cfg!(tokio_unstable),
        "built without --cfg tokio_unstable: unset RUSTFLAGS, or add the flag to it, and run again"
    );
}

/// Returns the checked-out commit, in a form such as `a1b2c3d (dirty)`.
pub fn commit() -> String {
    let git = |arguments: &[&str]| {
        let here = env!("CARGO_MANIFEST_DIR");
        let output = Command::new("git").current_dir(here).args(arguments).output().ok().filter(|o| o.status.success());
        output.map(|o| String::from_utf8_lossy(&o.stdout).trim().to_owned())
    };
    let id = git(&["rev-parse", "--short", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    let is_dirty = git(&["status", "--porcelain", "-uno"]).is_some_and(|text| !text.is_empty());
    if is_dirty { format!("{id} (dirty)") } else { id }
}

/// Returns the seeds that a test runs, which is the first of the `declared` ones by default. `SIM_SEEDS` asks for `all`
/// of them or for a number, which may exceed the range. `SIM_SEED` selects one seed.
pub fn chosen_seeds(declared: Range<u64>) -> Range<u64> {
    let number = |text: &str| text.parse::<u64>().expect("SIM_SEED is a number, and SIM_SEEDS a number or `all`");
    match (std::env::var("SIM_SEED").as_deref(), std::env::var("SIM_SEEDS").as_deref()) {
        (Ok(seed), _) => number(seed)..number(seed) + 1,
        (_, Ok("all")) => declared,
        (_, count) => declared.start..declared.start + count.map_or(1, number),
    }
}

/// Returns whether a seed runs a second time, to compare the traces. That is `SIM_SEED`, or the first of several.
pub fn is_replayed(seed: u64, declared: &Range<u64>) -> bool {
    std::env::var_os("SIM_SEED").is_some()
        || (std::env::var("SIM_SEEDS").is_ok_and(|seeds| seeds != "1") && seed == declared.start)
}

/// Runs a scenario with each of [`chosen_seeds`], and panics if a replay gives another trace.
pub fn twin_run(scenario: &str, seeds: Range<u64>, run: impl Fn(u64)) {
    assert_panics_are_reported();
    for seed in chosen_seeds(seeds.clone()) {
        let first = trace::recorded(scenario, seed, || run(seed));
        if is_replayed(seed, &seeds) {
            first.assert_equal(&trace::recorded(scenario, seed, || run(seed)), scenario, seed);
        }
    }
}

/// Runs a scenario once and returns the digest of its trace.
pub fn trace_digest(scenario: &str, seed: u64, run: impl Fn(u64)) -> String {
    assert_panics_are_reported();
    trace::recorded(scenario, seed, || run(seed)).digest()
}
