//! Draws a network and its faults from a seed. After each round of faults, traffic must flow again if any path works, and
//! both sites must report the truth. An attacker forges, copies and replays datagrams meanwhile.

use super::{HOSTS, Mesh};
use crate::{
    line::{Condition, Line, Nat},
    world::{Attacker, rng},
};
use arctic_core::model::{PathHealth, Rng, UplinkRole};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

const ROUNDS: usize = 6;
/// The time within which streams, calls and datagrams flow again.
const FLOWS_WITHIN: Duration = Duration::from_secs(10);
/// The time within which the reports are true. An idle path is tested every 25 s.
const TRUE_WITHIN: Duration = Duration::from_secs(40);
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq, Eq)]
pub struct Outcome {
    pub history: Vec<String>,
    /// How long all traffic took to flow again after each round of faults.
    pub recoveries: Vec<Duration>,
    /// The number of messages and of handshake responses that the attacker has provoked.
    pub responses: [usize; 2],
    pub violation: Option<String>,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

pub fn run(seed: u64) -> Outcome {
    run_attacked(seed, 0.2, 0.2)
}

/// `forges` and `copies` are the shares of the datagrams that the attacker forges and copies.
pub(super) fn run_attacked(seed: u64, forges: f64, copies: f64) -> Outcome {
    let mut plan = rng(seed);
    let sites = [(); 2].map(|()| {
        let lines = (0..pick(&mut plan, &[1, 1, 2, 2, 3])).map(|slot| {
            let role = if slot == 0 { UplinkRole::Primary } else { pick(&mut plan, &UplinkRole::ALL) };
            let nat = pick(&mut plan, &[Nat::None, Nat::KeepsPort, Nat::Random]);
            let mut line = Line::new(nat, role, pick(&mut plan, &[1, 5, 15, 35, 80]));
            line.loss_percent = pick(&mut plan, &[0, 0, 0, 1, 2]);
            line
        });
        lines.collect::<Vec<_>>()
    });
    let (mut world, mut recoveries) = (Mesh::with_relays(plan.fork(), sites), vec![]);
    for site in 0..2 {
        let lines = world.hosts[site].lines.iter().map(|line| (line.nat, line.role, line.delay, line.loss_percent));
        world.note(format!("site {site} has the lines {:?}", lines.collect::<Vec<_>>()));
    }
    let mut may_reset = false;
    world.attacker.insert(Attacker::new(seed)).forges = forges;
    let round = |_| {
        world.attacker.iter_mut().for_each(|attacker| attacker.copies = copies);
        world.application.is_idle = plan.below(4) == 0;
        for _ in 0..=plan.below(3) {
            may_reset |= inject(&mut world, &mut plan);
            world.run_for(STEP * (1 + plan.below(if world.application.is_idle { 600 } else { 20 }) as u32));
        }
        world.application.is_idle = false;
        // A copy that overtakes a challenge takes its response away, so copying is a fault too.
        world.attacker.iter_mut().for_each(|attacker| attacker.copies = 0.0);
        check(&mut world, &mut recoveries, &mut may_reset).err()
    };
    let violation = catch_unwind(AssertUnwindSafe(|| (0..ROUNDS).find_map(round)))
        .unwrap_or_else(|panic| Some(panic.downcast().map_or("the run has panicked".to_owned(), |text| *text)));
    Outcome { history: world.history, recoveries, responses: world.witness.responses, violation }
}

/// Causes one fault, and returns whether it may reset streams.
fn inject(world: &mut Mesh, plan: &mut Rng) -> bool {
    use Condition::{BlocksUdp, Dead, Deaf, Good, Portal};
    let host = pick(plan, &[0, 0, 0, 1, 1, 1, 2, 3]);
    let number = plan.below(world.hosts[host].lines.len() as u64) as usize;
    let line = &mut world.hosts[host].lines[number];
    match plan.below(10) {
        0..5 => {
            let condition =
                if line.condition == Good { pick(plan, &[Dead, Dead, Deaf, BlocksUdp, Portal]) } else { Good };
            line.condition = condition;
            world.note(format!("FAULT: line {number} of host {host} is {condition:?}"));
        }
        5 => {
            line.forget_flows(false);
            world.note(format!("FAULT: the NAT of line {number} of host {host} restarts"));
        }
        6 => {
            let keeps_entries = plan.below(2) == 0;
            line.forget_flows(keeps_entries);
            world.renumber(host, number);
            world.note(format!(
                "FAULT: line {number} of host {host} gets a new address; stale entries: {keeps_entries}"
            ));
        }
        kind => {
            let is_reload = kind < 9;
            world.start(host, is_reload);
            world.note(format!("FAULT: host {host} {}", if is_reload { "reloads" } else { "restarts" }));
            return !is_reload && host < 2;
        }
    }
    false
}

fn check(world: &mut Mesh, recoveries: &mut Vec<Duration>, may_reset: &mut bool) -> Result<(), String> {
    let since = world.now;
    world.note("the faults have ended");
    if is_connected(world) {
        while let Some(traffic) = world.stalled_since(since) {
            if world.now - since >= FLOWS_WITHIN {
                return Err(format!("{traffic} stand still although a path works"));
            }
            world.run_for(STEP);
        }
        recoveries.push(world.now - since);
        let processes = world.application.traffic.iter_mut().flat_map(|site| site.values_mut());
        let resets: u32 = processes.map(|process| std::mem::take(&mut process.resets)).sum();
        if !std::mem::take(may_reset) && resets > 0 {
            return Err("a stream was reset although neither site has restarted".to_owned());
        }
    }
    while let Some(untruth) = (0..2).find_map(|site| Some(format!("site {site} {}", untruth(world, site)?))) {
        if world.now - since >= TRUE_WITHIN {
            return Err(untruth);
        }
        world.run_for(STEP);
    }
    Ok(())
}

fn is_connected(world: &Mesh) -> bool {
    world.hosts[..2].iter().all(|host| host.lines.iter().any(Line::carries_tcp))
}

fn untruth(world: &mut Mesh, site: usize) -> Option<String> {
    let report = world.report(site);
    let good = |host: usize| world.hosts[host].lines.iter().filter(|line| line.condition == Condition::Good);
    let (has_udp, is_open) = (|host| good(host).next().is_some(), |host| good(host).any(|line| line.nat == Nat::None));
    let lines = &world.hosts[site].lines;
    if report.silent_for.is_none() != is_connected(world) {
        return Some(format!("wrongly reports the silence {:?}", report.silent_for));
    }
    if has_udp(0) && has_udp(1) && (0..HOSTS).any(is_open) && report.udp_silent_for.is_some() {
        return Some("has no UDP path although one is possible".to_owned());
    }
    for path in report.paths.iter().filter(|path| path.health <= PathHealth::Degraded) {
        let Some(remote) = path.path.remote() else { continue };
        let own = &lines[usize::from(path.slot.unwrap_or(0))];
        if own.condition != Condition::Good || !good(1 - site).any(|line| line.public == remote.ip()) {
            return Some(format!("reports that {} works", path.path));
        }
    }
    let mut named = lines.iter().zip(report.uplinks).filter(|_| lines.len() > 1 && is_open(1 - site));
    let slot = named.position(|(line, paths)| line.condition == Condition::Good && paths.working == 0)?;
    Some(format!("has no path through the working line {slot}"))
}
