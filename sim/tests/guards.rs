//! Tests invariant S1 on generated histories.

use sim::{guards::run, twin_run};

#[test]
fn a_guard_ends_only_when_an_operator_ends_it() {
    let Ok(first) = std::env::var("SIM_FROM").map(|seed| seed.parse::<u64>().expect("SIM_FROM is a number")) else {
        return twin_run("a_guard_ends_only_when_an_operator_ends_it", 1..3, run);
    };
    // Fresh seeds run without a trace, which is much faster.
    let failed = Vec::from_iter(
        sim::chosen_seeds(first..first + 20).filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err()),
    );
    assert!(failed.is_empty(), "repeat these with SIM_SEED in place of SIM_FROM: {failed:?}");
}
