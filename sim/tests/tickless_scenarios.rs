//! Runs each scenario of harness A (simulation.md §8) with a few seeds. To run many seeds, use
//! `scripts/sweep --scenario NAME --seeds 100`.

use sim::tickless::{
    report::Report,
    scenarios::{SCENARIOS, Scenario},
    trace::Detail,
};
use sim::{chosen_seeds, is_replayed};
use std::ops::Range;

fn run(name: &str, seeds: Range<u64>) {
    let scenario: &Scenario = SCENARIOS.iter().find(|s| s.name == name).expect("a scenario of that name");
    for seed in chosen_seeds(seeds.clone()) {
        let world = (scenario.run)(seed, false, Detail::Recent);
        if world.failure.is_some() {
            let reproduce = format!("scripts/sweep --scenario {name} --seed {seed}");
            let report = Report { scenario: name, seed, world: &world, plans: None, commit: "a test", reproduce };
            panic!("{}", report.write());
        }
        if is_replayed(seed, &seeds) {
            let again = (scenario.run)(seed, false, Detail::Recent);
            let traces = [&world, &again].map(|w| (w.trace.len(), w.trace.hash()));
            assert_eq!(traces[0], traces[1], "two runs of {name} with seed {seed} gave different traces");
        }
    }
}

/// Declares a test for each scenario, and `TESTED`, which names them.
macro_rules! scenarios {
    ($($name:ident: $seeds:expr;)*) => {
        pub(crate) const TESTED: &[&str] = &[$(stringify!($name)),*];

        $(#[test]
        fn $name() {
            run(stringify!($name), $seeds);
        })*
    };
}

#[test]
fn every_scenario_has_a_test() {
    for Scenario { name, .. } in SCENARIOS {
        assert!(TESTED.contains(name) || slow::TESTED.contains(name), "{name} has no test");
    }
}

scenarios! {
    what_was_deleted_or_removed_never_returns: 1..2;
    mentions_do_not_readmit_and_quiet_peers_are_not_reaped: 1..2;
    split_heals_without_seed_list: 1..3;
    asymmetric_and_bridge_partition_stays_live: 1..2;
    oversize_state_never_wedges_the_queue: 1..3;
    crafted_signature_has_one_verdict: 1..3;
    future_clock_wins_nothing: 1..3;
    license_survives_rollback_1970_and_jump: 1..4;
    restart_never_changes_membership: 1..2;
    bad_disk_degrades: 1..3;
    dual_stack_identity_is_one: 1..4;
    cloned_disk_is_reported: 1..3;
    poison_record_is_contained: 1..3;
    merge_in_any_order_with_crashes: 1..3;
}

mod slow {
    use super::run;

    scenarios! {
        an_offer_reaches_fifty_sites: 1..2;
        one_sick_peer_cannot_fail_the_fleet: 1..2;
        bootstrap_and_join_stampede: 1..2;
    }
}
