//! Runs production nodes under random faults, and checks that every invariant holds soon after the faults end.

use sim::chaos::{Shape, check, durability::lost_write};
use sim::twin_run;
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..4;
const SHORT: Shape = Shape { chaos: Duration::from_secs(60), nodes: None, checks_containment: false };

#[test]
fn an_acknowledged_write_survives_a_power_loss() {
    twin_run("an_acknowledged_write_survives_a_power_loss", SEEDS, |seed| assert_eq!(lost_write(seed, &[]), None));
}

#[test]
fn every_invariant_holds_after_random_faults() {
    twin_run("every_invariant_holds_after_random_faults", SEEDS, |seed| check(seed, SHORT));
}
