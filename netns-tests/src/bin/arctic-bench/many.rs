//! F11: many flows at once, and many new ones.

use anyhow::Result;
use netns_tests::idle::{FLOWS, IdleFlows};
use rustix::process::{Resource, getrlimit};

use crate::crowd;
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::plan::{Measure, Plan};
use crate::verdicts::Verdicts;

pub fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    // By new agents, for memory that earlier flows have freed would hide what these take.
    for way in plan.transports() {
        let goal = format!("F11 {}", way.name());
        if plan.has(Measure::Idle) {
            verdicts.attempt(&goal, |verdicts| idle(&mut Laboratory::build(link, way)?, &goal, verdicts));
        }
        if plan.has(Measure::Crowd) {
            verdicts.attempt(&goal, |verdicts| crowd(&Laboratory::build(link, way)?, &goal, verdicts));
        }
    }
}

fn idle(laboratory: &mut Laboratory, goal: &str, verdicts: &mut Verdicts) -> Result<()> {
    let agents = laboratory.processes();
    let flows = IdleFlows::open(&laboratory.sites, &agents)?;
    for (end, kib) in ["entry", "exit"].iter().zip(&flows.each_kib) {
        verdicts.at_most(format!("{goal}, KiB an idle flow at the {end}"), Some(*kib), 30.0);
    }
    let refused = FLOWS - flows.open.len();
    verdicts.none(format!("{goal}, not opened of 10,000 idle flows"), Some(refused as f64));
    if let Some(files) = getrlimit(Resource::Nofile).maximum.filter(|_| refused > 0) {
        verdicts.remark(format!("a process may have {files} open files here"));
    }
    Ok(())
}

fn crowd(laboratory: &Laboratory, goal: &str, verdicts: &mut Verdicts) -> Result<()> {
    laboratory.wait_for_quiet()?;
    let answers = crowd::run(&laboratory.sites)?;
    verdicts.none(format!("{goal}, refused or unanswered of 2,000 new/s for 30 s"), Some(answers.failed as f64));
    verdicts.remark(format!("p50 {:.1} ms, p99 {:.1} ms", answers.p50, answers.p99));
    Ok(())
}
