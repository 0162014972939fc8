//! Measures how agents scale to many idle flows and to a high rate of new connections.

use anyhow::Result;
use rustix::process::{Resource, getrlimit};

use crate::crowd;
use crate::idle::{FLOWS, IdleFlows};
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::plan::{Measure, Plan};
use crate::verdicts::Verdicts;

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    // Each measurement starts new agents, because they would reuse memory that earlier flows freed and hide the cost of
    // new flows.
    for method in plan.transports() {
        let goal = format!("scalability of {}", method.name());
        if plan.has(Measure::Idle) {
            verdicts.attempt(&goal, |verdicts| idle(&mut Laboratory::build(link, method)?, &goal, verdicts));
        }
        if plan.has(Measure::Rate) {
            verdicts.attempt(&goal, |_| {
                let laboratory = Laboratory::build(link, method)?;
                laboratory.wait_for_quiet()?;
                println!("{}: {:.0} new connections per second", method.name(), crowd::peak_rate(&laboratory.sites)?);
                Ok(())
            });
        }
        if plan.has(Measure::Crowd) {
            verdicts.attempt(&goal, |verdicts| crowd(&Laboratory::build(link, method)?, &goal, verdicts));
        }
    }
}

fn idle(laboratory: &mut Laboratory, goal: &str, verdicts: &mut Verdicts) -> Result<()> {
    let agents = laboratory.processes();
    let flows = IdleFlows::open(&laboratory.sites, &agents)?;
    for (end, kib) in ["source", "target"].iter().zip(&flows.each_kib) {
        verdicts.at_most(format!("{goal}, KiB per idle flow at the {end} peer"), Some(*kib), 30.0);
    }
    let refused = FLOWS - flows.open.len();
    verdicts.none(format!("{goal}, idle flows that failed to open, out of 10,000"), Some(refused as f64));
    if let Some(files) = getrlimit(Resource::Nofile).maximum.filter(|_| refused > 0) {
        verdicts.remark(format!("this machine limits a process to {files} open files"));
    }
    Ok(())
}

fn crowd(laboratory: &Laboratory, goal: &str, verdicts: &mut Verdicts) -> Result<()> {
    laboratory.wait_for_quiet()?;
    let answers = crowd::run(&laboratory.sites)?;
    verdicts.none(
        format!("{goal}, connections refused or unanswered at 2,000 new conn/s for 30 s"),
        Some(answers.failed as f64),
    );
    verdicts.remark(format!("p50 {:.1} ms, p99 {:.1} ms", answers.p50, answers.p99));
    Ok(())
}
