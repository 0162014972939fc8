//! The named scenarios of harness A (simulation.md §8). Each builds its own cluster and injects its own faults. A
//! scenario fails if an invariant is violated or if it calls [`World::violate`].

mod acts;
mod clocks;
mod clusters;
mod crafted_signature;
mod edge_signatures;
mod hosts;
mod removal;
mod sites;
mod splits;
mod stage;
mod stampede;

use super::{
    panic_text,
    runs::PANIC,
    trace::Detail,
    world::{Options, World},
};
use stage::RunConfig;
use std::panic::catch_unwind;

/// A scenario: a named, scripted simulation that can be run with any seed.
#[derive(Clone, Copy)]
pub struct Scenario {
    pub name: &'static str,
    /// The highest seed with which this scenario is run when the simulator searches for a bug that was planted on
    /// purpose.
    pub seeds: u64,
    pub run: fn(seed: u64, real_crypto: bool, detail: Detail) -> World,
}

impl Scenario {
    /// Runs the scenario. After a panic it returns an empty world that holds the panic as its failure. The panic
    /// handler has already printed the location.
    pub fn play(&self, seed: u64, real_crypto: bool, detail: Detail) -> World {
        catch_unwind(|| (self.run)(seed, real_crypto, detail)).unwrap_or_else(|panic| {
            let mut world = World::new(Options { detail, ..Options::new(seed, 0) });
            world.violate(PANIC, panic_text(panic.as_ref()));
            world
        })
    }
}

macro_rules! scenarios {
    ($($module:ident :: $name:ident),* $(,)?) => {
        pub const SCENARIOS: &[Scenario] = &[$(Scenario {
            name: stringify!($name),
            // A run with fifty sites takes longer than all other scenarios together.
            seeds: if matches!(stringify!($module).as_bytes(), b"sites") { 1 } else { 100 },
            run: |seed, real_crypto, detail| $module::$name(RunConfig { seed, real_crypto, detail }),
        }),*];
    };
}

scenarios![
    removal::what_was_deleted_or_removed_never_returns,
    removal::mentions_do_not_readmit_and_quiet_peers_are_not_reaped,
    sites::an_offer_reaches_fifty_sites,
    splits::split_heals_without_seed_list,
    splits::one_sick_peer_cannot_fail_the_fleet,
    splits::asymmetric_and_bridge_partition_stays_live,
    splits::oversize_state_never_wedges_the_queue,
    crafted_signature::crafted_signature_has_one_verdict,
    clocks::future_clock_wins_nothing,
    clocks::license_survives_rollback_1970_and_jump,
    hosts::restart_never_changes_membership,
    hosts::bad_disk_degrades,
    hosts::dual_stack_identity_is_one,
    hosts::cloned_disk_is_reported,
    clusters::merge_in_any_order_with_crashes,
    clusters::poison_record_is_contained,
    clusters::bootstrap_and_join_stampede,
];
