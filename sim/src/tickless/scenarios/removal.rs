//! Scenarios that check that removed peers stay removed.

use super::{
    super::{network::Nodes, world::World},
    stage::{DAY, HOUR, RunConfig, Stage, agree, all_trust, held_of, id, services, trusts},
};
use arctic_cluster::membership::LedgerView;
use arctic_core::wire::record::kind;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(180);

/// Takes peer X offline, and then removes peer P and deletes a service. X still stores the records of both when it
/// returns after 100 days, and must bring back neither P nor the service.
pub(crate) fn what_was_deleted_or_removed_never_returns(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 6, |_| {});
    let (core, p, x): (&[usize], usize, usize) = (&[0, 1, 2, 3], 4, 5);
    let owner = stage.one_of(core);
    let doomed = stage.serve(owner, x);
    let kept = stage.serve(owner, (owner + 1) % 4);
    stage.serve(p, owner);
    stage.serve(owner, p);
    stage.serve(x, owner);
    stage.converge();
    let (Some(doomed), Some(kept)) = (doomed, kept) else { return stage.world };

    if stage.rng.below(2) == 0 {
        stage.world.crash(x);
    } else {
        stage.world.partition(Nodes::one(x), Nodes::Not(1 << x));
    }
    let remover = stage.one_of(core);
    stage.remove(remover, p);
    stage.delete_own(owner, kind::SERVICE, &doomed.to_string());
    stage.world.run_for(SOON);
    let p_id = id(&stage.world, p);
    for n in core {
        let gone = !trusts(&stage.world, *n, p) && held_of(&stage.world, *n, p_id).is_empty();
        stage.require("R1", gone, || format!("n{} still trusts the removed peer or stores its records", n + 1));
    }
    stage.days_pass(100);
    // Restart one of the remaining peers, so that the result cannot depend on state that is only in memory.
    let restarted = stage.one_of(core);
    stage.world.crash(restarted);
    stage.world.start(restarted);

    stage.world.heal();
    stage.world.start(x);
    stage.world.run_for(SOON);
    let everyone = [0, 1, 2, 3, x];
    stage.within(SOON, "G1", "the returned peer agrees with the others", |w| {
        agree(w, &everyone) && all_trust(w, &everyone)
    });
    for n in everyone {
        let world = &stage.world;
        let back = trusts(world, n, p) || !held_of(world, n, p_id).is_empty();
        let (undeleted, lost) = (services(world, n).contains(&doomed), !services(world, n).contains(&kept));
        stage.require("R1", !back, || format!("n{} has the removed peer again", n + 1));
        stage.require("R1", !undeleted, || format!("n{} has a deleted service again", n + 1));
        stage.require("G3", !lost, || format!("n{} lost a service that nobody deleted", n + 1));
    }
    stage.world
}

/// Checks that only an operator changes membership. Peers C and P are cut off while peer A removes P, and the services
/// that they then create to each other must not readmit P. Peer Q can reach only peer B for a month, and must stay a
/// member.
pub(crate) fn mentions_do_not_readmit_and_quiet_peers_are_not_reaped(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 6, |_| {});
    let (a, b, c, d, p, q) = (0, 1, 2, 3, 4, 5);
    let of_q = stage.serve(q, a);
    stage.serve(p, a);
    stage.converge();

    let to_q = Nodes::one(q);
    stage.world.partition(to_q, Nodes::Not(1 << q | 1 << b));
    let talkers = 1 << c | 1 << p;
    stage.world.partition(Nodes::Mask(talkers), Nodes::Not(talkers));
    stage.remove(a, p);
    stage.world.run_for(SOON);
    for n in [a, b, d] {
        let gone = !trusts(&stage.world, n, p);
        stage.require("R3", gone, || format!("n{} trusts the removed peer", n + 1));
    }
    let still = trusts(&stage.world, c, p);
    stage.require("R3", still, || "the cut-off peer learned of the removal through a partition".to_owned());
    // C and P write new, validly signed records about each other, which must not bring P back.
    stage.serve(c, p);
    stage.serve(p, c);
    stage.world.run_for(HOUR / 4);
    stage.world.heal();
    stage.world.partition(to_q, Nodes::Not(1 << q | 1 << b));
    stage.world.run_for(SOON);
    let p_id = id(&stage.world, p);
    for n in [a, b, c, d, q] {
        let world = &stage.world;
        let back = trusts(world, n, p) || !held_of(world, n, p_id).is_empty();
        stage.require("R4", !back, || {
            format!("n{} readmitted the removed peer because another peer mentioned it", n + 1)
        });
    }
    let readmissions = stage.world.nodes[a].disk.records_of(kind::READMISSION).unwrap_or_default().len();
    stage.require("R4", readmissions == 0, || format!("{readmissions} readmissions that no operator wrote"));

    for _ in 0..35 {
        stage.world.leap(DAY);
        stage.world.run_for(Duration::from_secs(90));
    }
    let new_service = stage.serve(q, b);
    stage.within(SOON, "G1", "a write of the quiet peer arrives via the bridge", |w| {
        [a, b, c, d].iter().all(|n| new_service.is_some_and(|id| services(w, *n).contains(&id)))
    });
    for n in [a, b, c, d] {
        let world = &stage.world;
        let kept = trusts(world, n, q) && of_q.is_some_and(|id| services(world, n).contains(&id));
        stage.require("R4", kept, || format!("n{} dropped a quiet peer that nobody removed", n + 1));
    }
    stage.world.heal();
    stage.within(SOON, "G1", "all agree", |w| agree(w, &[a, b, c, d, q]));
    stage.world
}
