//! Moves the streams between two sites to TCP connections and back, under faults that are drawn from a seed. Every byte
//! must arrive once and in order, and every stream must end as its writer has ended it, unless one of its processes crashed.
//!
//! `flow` holds the programs at the ends of a stream, `connection` is a model of TCP, and `sites` does the data plane's part.

mod connection;
mod flow;
mod sites;

use crate::{
    line::{Condition, Line, Nat},
    world::{PORT, World, rng},
};
use arctic_core::model::{Rng, UplinkRole};
use connection::Fault;
use sites::{SOURCE, Sites, TARGET};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

const ROUNDS: usize = 3;
const FAULTS_PER_ROUND: usize = 6;
/// The time within which all flows end once the faults have ended.
const ENDS_WITHIN: Duration = Duration::from_secs(60);
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    pub history: Vec<String>,
    /// How often each kind of event has happened, which shows what a sweep has covered.
    pub counts: BTreeMap<&'static str, u64>,
    pub violation: Option<String>,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

pub fn run(seed: u64) -> Outcome {
    let mut plan = rng(seed);
    let lines = [pick(&mut plan, &[Nat::None, Nat::KeepsPort, Nat::Random]), Nat::None].map(|nat| {
        let mut line = Line::new(nat, UplinkRole::Primary, pick(&mut plan, &[2, 15, 50]));
        line.loss_percent = pick(&mut plan, &[0, 0, 1, 3]);
        line
    });
    let sites = Sites::new(plan.fork(), lines[SOURCE].delay + lines[TARGET].delay);
    let lines = lines.map(|line| vec![line]).into();
    let mut world = World::new(plan.fork(), lines, [[SOURCE, TARGET]].into_iter(), sites);
    start(&mut world, SOURCE, false);
    start(&mut world, TARGET, false);

    let rounds = AssertUnwindSafe(|| (0..ROUNDS).find_map(|_| run_round(&mut world, &mut plan).err()));
    let violation = catch_unwind(rounds)
        .unwrap_or_else(|panic| Some(panic.downcast().map_or("the run has panicked".to_owned(), |text| *text)));
    world.history.append(&mut world.application.history);
    // Each line begins with its time, in a fixed width.
    world.history.sort_by(|a, b| a[..8].cmp(&b[..8]));
    Outcome { history: world.history, counts: world.application.counts, violation }
}

fn run_round(world: &mut World<Sites>, plan: &mut Rng) -> Result<(), String> {
    world.application.opens_flows = true;
    for _ in 0..FAULTS_PER_ROUND {
        world.run_for(Duration::from_millis(plan.below(4000)));
        inject(world, plan);
    }
    world.run_for(Duration::from_millis(plan.below(4000)));

    world.note("the faults have ended");
    world.application.opens_flows = false;
    set_condition(world, SOURCE, Condition::Good);
    set_condition(world, TARGET, Condition::Good);

    let since = world.now;
    while let Some(unfinished) = world.application.unfinished() {
        if world.now - since >= ENDS_WITHIN {
            return Err(format!("{unfinished} although the faults have ended"));
        }
        world.run_for(STEP);
    }
    Ok(())
}

fn inject(world: &mut World<Sites>, plan: &mut Rng) {
    use Condition::{BlocksUdp, Dead, Deaf, Good};
    let host = pick(plan, &[SOURCE, TARGET]);
    match plan.below(12) {
        0..5 => {
            let fault = pick(plan, &Fault::ALL);
            world.note(format!("FAULT: about half of the TCP connections: {fault:?}"));
            world.application.disturb(fault, 50);
        }
        5..9 => {
            let is_good = world.hosts[host].lines[0].condition == Good;
            let condition = if is_good { pick(plan, &[Dead, Deaf, BlocksUdp]) } else { Good };
            world.note(format!("FAULT: the line of host {host} is {condition:?}"));
            set_condition(world, host, condition);
        }
        9 => {
            world.note(format!("FAULT: host {host} gets a new address"));
            world.hosts[host].lines[0].forget_flows(false);
            world.change_address(host, 0);
            world.application.disturb(Fault::Silence, 100);
            gossip(world);
        }
        kind => {
            let is_reload = kind == 10;
            world.note(format!("FAULT: host {host} {}", if is_reload { "reloads" } else { "crashes" }));
            start(world, host, is_reload);
        }
    }
}

fn set_condition(world: &mut World<Sites>, host: usize, condition: Condition) {
    world.hosts[host].lines[0].condition = condition;
    world.application.carries_tcp = world.hosts.iter().all(|host| host.lines[0].carries_tcp());
}

fn start(world: &mut World<Sites>, host: usize, is_reload: bool) {
    let process = world.spawn(host, is_reload);
    world.application.on_start(host, process, is_reload);

    let now = world.now;
    world.peer(host, 1 - host).set_wanted(now, true);
    gossip(world);
}

/// Tells each process the other site's address.
fn gossip(world: &mut World<Sites>) {
    let addresses = [SOURCE, TARGET].map(|host| SocketAddr::new(world.hosts[host].lines[0].public, PORT));
    for (other, peer) in world.hosts.iter_mut().flat_map(|host| host.peers()) {
        peer.set_addresses(world.now, vec![addresses[*other]]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 118-2
    #[test]
    fn streams_that_move_under_random_faults_keep_every_byte_and_their_ends() {
        let mut seen = BTreeMap::new();
        for seed in 1..=4 {
            let mut outcome = run(seed);
            assert_eq!(outcome.violation, None, "seed {seed}");
            seen.append(&mut outcome.counts);
        }
        for event in [sites::MOVED, sites::RETURNED_WITH_DATA, sites::STALLED, sites::CLOSED, sites::ABORTED] {
            assert!(seen.contains_key(event), "no seed has {event}: {seen:?}");
        }
    }

    mod slow {
        #[test]
        fn a_seed_replays_exactly() {
            assert_eq!(super::run(5), super::run(5));
        }
    }
}
