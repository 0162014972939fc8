//! Tests of the state-machine simulator (harness A) itself, with a few fixed seeds. `scripts/sweep` runs thousands of
//! seeds.

use super::{
    CONVERGENCE_BOUND, Options, World,
    ledger::{Disk, DiskError, Fate, NoResult},
    run,
    trace::Detail,
    workload::{Op, Work, found_cluster},
};
use crate::planted::Bug;
use arctic_cluster::membership::{ClusterFacts, Ledger, LedgerView, Origin, PeerRow};
use arctic_core::{
    model::{Mono, Rng},
    wire::record::{Record, RecordKey, kind},
};
use serde_json::json;
use std::{collections::BTreeSet, time::Duration};

#[test]
fn regression_seeds_pass() {
    for known in crate::known_seeds("tickless").expect("the list of seeds") {
        let world = match super::scenarios::SCENARIOS.iter().find(|scenario| scenario.name == known.run_kind) {
            Some(scenario) => scenario.play(known.seed, false, Detail::Off),
            None => run(known.seed, Detail::Off).world,
        };
        assert_eq!(world.failure, None, "scripts/sweep --scenario {} --seed {}", known.run_kind, known.seed);
    }
}

#[test]
fn no_bug_is_planted_by_default_and_bug_names_are_unique() {
    assert!(Bug::ALL.iter().all(|bug| !bug.is_planted()));
    let names: BTreeSet<_> = Bug::ALL.iter().map(|bug| bug.name()).collect();
    assert_eq!(names.len(), Bug::ALL.len());
}

#[test]
fn a_run_gives_the_same_trace_on_any_thread() {
    let hashes = || [1, 2, 3, 4].map(|seed| run(seed, Detail::Recent).world.trace.hash());
    assert_eq!(Some(hashes()), std::thread::spawn(hashes).join().ok());
}

/// Returns a converged cluster of three members, and the key of a service from the first member to the second.
fn converged_cluster() -> (World, RecordKey) {
    let mut world = World::new(Options::new(7, 3));
    world.plan_work(found_cluster(&mut Rng::from_seed([7; 32]), 3));
    world.run_for(Duration::from_secs(5));
    world.work_at(0, Work::Create { target: 1, name: 1 });
    world.converge(CONVERGENCE_BOUND);
    assert_eq!(world.failure, None);
    let service = world.nodes[0].disk.read(|s| s.records.keys().find(|key| key.kind == kind::SERVICE).cloned());
    (world, service.expect("a service"))
}

fn edited<T>(world: &World, n: usize, edit: impl FnOnce(&Disk) -> Result<T, DiskError>) -> T {
    world.nodes[n].disk.transaction(Fate::Synced, |tx| Ok(edit(tx)?)).expect("a disk without faults")
}

fn found_after_convergence(world: &World) -> Option<&'static str> {
    world.find_divergence().map(|(invariant, _)| invariant)
}

fn found_by_event(world: &mut World) -> Option<&'static str> {
    world.run_for(Duration::from_secs(15));
    world.failure.as_ref().map(|failure| failure.invariant)
}

#[test]
fn detects_a_lost_acknowledged_write_even_after_a_later_write() {
    let (mut world, service) = converged_cluster();
    edited(&world, 0, |disk| disk.forget_record(&service));
    assert_eq!(found_after_convergence(&world), Some("D1"));
    world.observe_ack(0);
    assert_eq!(found_after_convergence(&world), Some("D1"), "a later acknowledgement must not hide the loss");
    assert_eq!(found_by_event(&mut world), Some("D1"));
}

#[test]
fn detects_a_deleted_service_that_reappears_on_every_node() {
    let (mut world, service) = converged_cluster();
    let record = edited(&world, 0, |disk| disk.record(&service)).expect("the record is stored");
    world.work_at(0, Work::Delete);
    world.run_for(Duration::from_secs(180));
    assert_eq!(world.failure, None);
    let author = world.nodes[0].author.clone();
    let back = Record::sign(&author.key, author.peer_id, &service.kind, &service.id, 900, record.body).expect("small");
    (0..3).for_each(|n| edited(&world, n, |disk| disk.put_record(&back, Origin::Taken)));
    assert_eq!(found_after_convergence(&world), Some("R1"));
    assert_eq!(found_by_event(&mut world), Some("R1"));
}

#[test]
fn detects_two_members_that_silently_stop_trusting_each_other() {
    let (world, _) = converged_cluster();
    for (a, b) in [(0, 1), (1, 0)] {
        let other = world.nodes[b].id();
        let row = edited(&world, a, |disk| disk.peer(other)).expect("the peer is stored");
        edited(&world, a, |disk| disk.put_peer(&PeerRow { trusted: false, ..row }));
    }
    assert_eq!(found_after_convergence(&world), Some("R4"));
}

#[test]
fn detects_a_state_that_differs_from_merging_all_updates_again() {
    let (mut world, service) = converged_cluster();
    let first = edited(&world, 0, |disk| disk.record(&service)).expect("the record is stored");
    world.work_at(0, Work::Update);
    world.run_for(Duration::from_secs(5));
    world.check_merge_order(1);
    assert_eq!(world.failure, None);
    edited(&world, 1, |disk| disk.put_record(&first, Origin::Taken));
    world.check_merge_order(1);
    assert_eq!(world.failure.map(|failure| failure.invariant), Some("G2"));
}

#[test]
fn detects_a_conflict_in_which_the_smaller_hash_wins() {
    let (mut world, _) = converged_cluster();
    let author = world.nodes[0].author.clone();
    // Only a hostile owner writes two records with the same version.
    world.checker.hostile.insert(author.peer_id);
    let content = |text| Record::sign(&author.key, author.peer_id, kind::STATUS, "x", 900, text).expect("small");
    let mut both = [content(json!("one")), content(json!("other"))];
    both.sort_by_key(|record| record.head().map(|head| head.hash).ok());
    edited(&world, 1, |disk| disk.put_record(&both[1], Origin::Taken));
    world.check_node(1);
    assert_eq!(world.failure, None);
    edited(&world, 1, |disk| disk.put_record(&both[0], Origin::Taken));
    world.check_node(1);
    assert_eq!(world.failure.map(|failure| failure.invariant), Some("G5"));
}

#[test]
fn detects_a_member_that_forgets_a_cluster_id() {
    let (world, _) = converged_cluster();
    let facts = world.nodes[1].disk.read(|s| s.facts.cluster.clone()).expect("a member");
    edited(&world, 1, |disk| disk.set_cluster(&ClusterFacts { aliases: Vec::new(), ..facts }));
    assert_eq!(found_after_convergence(&world), Some("C2"));
}

#[test]
fn detects_a_version_that_was_taken_from_a_clock() {
    let (mut world, service) = converged_cluster();
    let author = world.nodes[0].author.clone();
    let by_clock = Record::sign(&author.key, author.peer_id, &service.kind, &service.id, 1_900_000_000_000, json!({}));
    edited(&world, 0, |disk| disk.put_record(&by_clock?, Origin::Written));
    world.check_node(0);
    assert_eq!(world.failure.map(|failure| failure.invariant), Some("G8"));
}

#[test]
fn detects_a_partial_transaction_after_a_crash() {
    let (mut world, service) = converged_cluster();
    let died = world.nodes[0].disk.transaction(Fate::DiesAfter, |tx| Ok(tx.set_own_version(900)?));
    assert_eq!(died, Err(NoResult::Dead));
    world.nodes[0].disk.damage(&service, |record| Record { body: json!({}), ..record.clone() });
    world.crash(0);
    assert_eq!(world.failure.map(|failure| failure.invariant), Some("D2"));
}

#[test]
fn reports_a_panic_as_a_violation() {
    // An operation on a node that does not exist causes a panic.
    let mut plan = super::plan(1);
    plan.work.push(Op { at: Mono::from_ms(2000), node: 99, work: Work::Sync });
    let failure = super::run_plan(&plan, Detail::Off).world.failure.expect("the run fails");
    assert_eq!(failure.invariant, "panic");
}
