//! The deterministic simulator (simulation.md). Two runs with the same seed produce identical traces.
//!
//! - Harness A, in [`tickless`], runs the state machines of many nodes on one event queue. `scripts/sweep` runs it with
//!   thousands of seeds.
//! - Harness B, in the other modules, runs production nodes (`arctic_agent::node`) with real HTTP and SQLite. The
//!   network and the time are simulated, and the kernel is an in-memory fake.

pub mod chaos;
mod clock;
mod cluster;
mod net;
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

pub use clock::{EPOCH, SimClock, Skew};
pub use cluster::{Cluster, Options, SimHost, captures, verdict};
pub use net::{BadNames, BlockedAddresses, Names, SimNet};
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

/// The number of seeds that a simulator test runs in a debug build. It is small because a debug build simulates ten
/// times more slowly.
const DEBUG_SEEDS: u64 = 1;

/// Returns the seeds that a test should run, given its default range `own`. `SIM_SEED` selects one seed, and
/// `SIM_SEEDS` sets the number of seeds, which may exceed the range. Without either, a debug build runs only the first
/// seed.
pub fn chosen_seeds(own: Range<u64>) -> Range<u64> {
    let number =
        |name| std::env::var(name).ok().map(|s| s.parse::<u64>().unwrap_or_else(|_| panic!("{name} must be a number")));
    match (number("SIM_SEED"), number("SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, Some(count)) => own.start..own.start + count,
        (None, None) if cfg!(debug_assertions) => own.start..own.end.min(own.start + DEBUG_SEEDS),
        (None, None) => own,
    }
}

/// Runs a scenario twice with each seed from `chosen_seeds`, and panics if the traces of the two runs differ.
pub fn twin_run(scenario: &str, seeds: Range<u64>, run: impl Fn(u64)) {
    chosen_seeds(seeds).for_each(|seed| twin_run_with(seed, scenario, &run));
}

/// Runs a scenario twice with exactly this seed, ignoring `SIM_SEED` and `SIM_SEEDS`, and panics if the traces differ.
pub fn twin_run_with(seed: u64, scenario: &str, run: impl Fn(u64)) {
    assert_panics_are_reported();
    let first = trace::recorded(scenario, seed, || run(seed));
    let second = trace::recorded(scenario, seed, || run(seed));
    first.assert_equal(&second, scenario, seed);
}

/// Runs a scenario once and returns the digest of its trace.
pub fn trace_digest(scenario: &str, seed: u64, run: impl Fn(u64)) -> String {
    assert_panics_are_reported();
    trace::recorded(scenario, seed, || run(seed)).digest()
}
