//! Simulation scenarios in which the wall clocks of hosts are wrong.

use super::{
    super::{node::EPOCH, workload::Work, world::World},
    stage::{DAY, HOUR, RunConfig, Stage, id, services},
};
use arctic_cluster::{license::State, membership::LedgerView};
use arctic_core::model::UnixTime;
use arctic_host::kernel::Ruleset;
use std::time::Duration;

const TICKS: Duration = Duration::from_secs(150);
const SOON: Duration = Duration::from_secs(120);

fn skew_to(year: u64) -> i64 {
    // Aim for the middle of the year, so that leap days cannot change the year.
    let at = UnixTime::from_secs((year - 1970) * 31_556_952 + 180 * DAY.as_secs());
    at.as_ms() as i64 - EPOCH.as_ms() as i64
}

/// A node writes while its clock reads 2080, other nodes write afterwards, and the node writes again with a correct
/// clock. Only the versions may decide which write wins.
pub(crate) fn future_clock_wins_nothing(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 4, |_| {});
    let ahead = stage.rng.below(4) as usize;
    let others: Vec<usize> = (0..4).filter(|n| *n != ahead).collect();
    let Some(service) = stage.serve(ahead, others[0]) else { return stage.world };
    stage.converge();
    stage.world.set_skew(ahead, skew_to(2080));
    for _ in 0..3 {
        stage.world.work_at(ahead, Work::Update);
        stage.busy(&others, 2, Duration::from_secs(5));
    }
    stage.world.run_for(TICKS);
    // A request whose timestamp is outside the allowed window is rejected with a message that shows both clocks.
    let text = stage.world.nodes[ahead].last_refusal.clone().unwrap_or_default();
    stage.require("G8", text.contains("2080-") && text.contains("2030-"), || {
        format!("the rejection does not show both clocks: {text:?}")
    });
    stage.world.set_skew(ahead, 0);
    stage.world.work_at(ahead, Work::Update);
    let last = stage.world.nodes[ahead].disk.service(service).ok().flatten();
    let Some(last) = last else { return stage.world };
    stage.within(
        SOON,
        "G8",
        "the owner's last write reaches every node, although an earlier write is dated 2080",
        |w| {
            others
                .iter()
                .all(|n| w.nodes[*n].disk.service(service).ok().flatten().is_some_and(|s| s.version == last.version))
        },
    );
    // The other nodes' later writes to their own objects survive too.
    stage.converge();
    for n in &others {
        let same = services(&stage.world, *n) == services(&stage.world, ahead);
        stage.require("G1", same, || format!("n{} and n{} list different services", n + 1, ahead + 1));
    }
    stage.world
}

fn state(world: &World, n: usize) -> Option<State> {
    world.nodes[n].member().map(|m| m.entitlement.state)
}

fn suspect(world: &World, n: usize) -> bool {
    world.nodes[n].member().is_some_and(|m| m.entitlement.clock_suspect)
}

fn captures(world: &World, n: usize) -> Option<Ruleset> {
    world.nodes[n].applied.clone()
}

/// Simulates an isolated node whose license is in its grace period. The node's clock is set back, the node reboots with
/// its clock at 1970, and the clock then jumps at least ten years ahead. None of this may extend the license, lock out
/// the operator, or change the node's nftables rules.
pub(crate) fn license_survives_rollback_1970_and_jump(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 3, |o| o.license_lasts = 20 * DAY);
    let n = stage.rng.below(3) as usize;
    let others: Vec<usize> = (0..3).filter(|o| *o != n).collect();
    stage.serve(n, others[0]);
    stage.converge();
    let carried = captures(&stage.world, n);
    stage.require("L4", carried.as_ref().is_some_and(|r| !r.captures.is_empty()), || "nothing is captured".to_owned());
    // From here on, no peer can tell the node the time.
    others.iter().for_each(|o| stage.world.crash(*o));
    for _ in 0..22 {
        stage.world.leap(DAY - HOUR / 30);
        stage.world.run_for(HOUR / 30);
    }
    let untouched = |stage: &mut Stage, when: &str| {
        let same = captures(&stage.world, n) == carried;
        stage.require("L4", same, || format!("{when}: the ruleset has changed"));
    };
    let expect = |stage: &mut Stage, states: &[State], when: &str| {
        stage.world.run_for(TICKS);
        let now = state(&stage.world, n);
        let fits = now.is_some_and(|s| states.contains(&s));
        stage.require("L2", fits, || format!("{when}: the license is {now:?}, not {states:?}"));
    };
    expect(&mut stage, &[State::GracePeriod], "two days after expiry");
    untouched(&mut stage, "during the grace period");

    let back = 1 + stage.rng.below(30);
    stage.world.set_skew(n, -((back * DAY.as_secs() * 1000) as i64));
    expect(&mut stage, &[State::GracePeriod], "after the clock went back");
    untouched(&mut stage, "after the clock went back");

    stage.world.run_for(HOUR + TICKS);
    stage.world.crash(n);
    stage.world.set_skew(n, -(EPOCH.as_ms() as i64));
    stage.world.start(n);
    expect(&mut stage, &[State::GracePeriod], "after a boot in 1970");
    untouched(&mut stage, "after a boot in 1970");

    stage.world.set_skew(n, skew_to(2080 - stage.rng.below(40)));
    expect(&mut stage, &[State::ReadOnly], "after a jump ahead");
    untouched(&mut stage, "after a jump ahead");
    let doubted = suspect(&stage.world, n);
    stage.require("L3", doubted, || "a clock jump of years is trusted immediately".to_owned());

    stage.world.set_skew(n, 0);
    expect(&mut stage, &[State::GracePeriod], "after the clock was corrected");
    let believed = !suspect(&stage.world, n);
    stage.require("L3", believed, || "a corrected clock is still treated as suspect".to_owned());

    let renewed = stage.world.renew_license(n);
    stage.require("L3", renewed.is_ok(), || {
        format!("the license cannot be renewed after the clock changes: {renewed:?}")
    });
    // The new license lasts 20 days, which is within the 30-day warning period.
    expect(&mut stage, &[State::Warning], "after the renewal");
    untouched(&mut stage, "after the renewal");
    for o in others {
        stage.world.start(o);
        let renewed = stage.world.renew_license(o);
        stage.require("L3", renewed.is_ok(), || format!("n{} cannot renew: {renewed:?}", o + 1));
    }
    stage.converge();
    let known = id(&stage.world, n);
    let kept = stage.world.nodes[n].disk.peer(known).ok().flatten().is_some();
    stage.require("L4", kept, || "the node has lost its own peer entry".to_owned());
    stage.world
}
