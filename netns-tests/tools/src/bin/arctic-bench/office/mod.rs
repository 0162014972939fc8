//! `scripts/bench --office` measures a call that shares its link with transfers and pages.

mod calls;
mod job;
pub(crate) mod senders;

use std::time::Duration;

use anyhow::Result;

use self::calls::Comparison;
use self::job::Results;
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

const LEGEND: &str = "\
How to read the tables:

- A cell shows the median of the runs, then the minimum and maximum. The call's worse direction counts.
- MOS is the call's score by the E-model: 4.4 is perfect, 4.0 is good, and under 3.1 nearly everybody is dissatisfied.
- \"idle\" means without the transfers, and \"added delay\" is the one-way delay over that of the idle call.
- \"% up\" and \"% down\" are what the transfers and pages get of the capacity that the call leaves.";

/// Prints a table for each office and a summary, and returns the number of runs that failed.
pub(crate) fn run(plan: &Plan) -> Result<usize> {
    let offices = plan.offices()?;
    plan.print_preamble(LEGEND)?;
    let jobs: Vec<_> = offices.iter().flat_map(|office| calls::jobs(office, plan)).collect();
    let mut results = Results::measure(&jobs, plan, Duration::ZERO);
    let (mut all, mut failures) = (vec![], 0);
    for office in &offices {
        println!("\n## {office}");
        let mut verdicts = Verdicts::default();
        let comparison = Comparison::of(office, plan, &mut results, &mut verdicts);
        comparison.print();
        comparison.judge_score(&mut verdicts);
        comparison.judge_against_idle(&mut verdicts);
        verdicts.print();
        failures += verdicts.failures;
        all.push(comparison);
    }
    println!("\n## Summary\n\nEach cell has the MOS, the added delay in ms (p50/p99) and the transfers' % (up/down).");
    let names: Vec<String> = plan.office_methods().iter().map(Method::name).collect();
    table::print_head_of("link", &Vec::from_iter(names.iter().map(String::as_str)));
    all.iter().for_each(Comparison::print_row);
    Ok(failures)
}
