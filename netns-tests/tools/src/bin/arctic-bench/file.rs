//! Measures how long a file takes to download, after an earlier download, on an asymmetric link with a slow uplink.

use std::time::Instant;

use anyhow::Result;

use crate::figures::Runs;
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::plan::{Measure, Plan};
use crate::table;
use crate::verdicts::Verdicts;

const FILE_BYTES: u64 = 100_000_000;
/// The cases of the file download benchmark. Each has a column title, the loss rate in each direction, and the longest
/// allowed download time in seconds.
const CASES: [(&str, f64, f64); 2] = [("100 MB without loss, s", 0.0, 3.9), ("100 MB at 1 % loss, s", 0.01, 4.5)];

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    if !plan.has(Measure::File) {
        return;
    }
    table::print_head(&CASES.map(|(title, ..)| title));
    for method in plan.transports() {
        verdicts.attempt(method.name(), |verdicts| {
            let laboratory = Laboratory::build(link, method)?;
            let mut cells = vec![];
            for (title, loss, bound) in CASES {
                laboratory.wan()?.change(|conditions| conditions.loss = loss);
                let took = seconds(&laboratory, plan)?;
                verdicts.at_most(
                    format!("file transfer time of {}, {title}", method.name()),
                    Some(took.median()),
                    bound,
                );
                cells.push(table::with_spread(&took));
            }
            table::print_row(&method.name(), cells);
            Ok(())
        });
    }
}

fn seconds(laboratory: &Laboratory, plan: &Plan) -> Result<Runs> {
    laboratory.download_whole(FILE_BYTES)?;
    let mut took = Runs::default();
    for _ in 0..plan.runs {
        laboratory.wait_for_quiet()?;
        let begun = Instant::now();
        laboratory.download_whole(FILE_BYTES)?;
        took.add(begun.elapsed().as_secs_f64());
    }
    Ok(took)
}
