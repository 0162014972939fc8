//! `scripts/bench --cost` measures what Arctic costs its gateways: for a byte, for a new connection, and for a packet that no
//! route matches. Four more cases measure two servers with `up --inline`.

mod bystander;
mod connection;
mod early_acks;
mod exchange;
mod inline;
mod inline_neighbours;
mod transfer;

use anyhow::{Result, ensure};

use crate::plan::Plan;
use crate::verdicts::Verdicts;

pub(crate) fn names() -> Vec<&'static str> {
    [
        &transfer::cases().map(|case| case.profile.name)[..],
        &[
            bystander::NAME,
            connection::NAME,
            inline::NAME,
            inline_neighbours::NAME,
            early_acks::TIMES,
            early_acks::COSTS,
        ],
    ]
    .concat()
}

/// Measures the `chosen` cases, or all if there is none. Returns the number of measurements that failed.
pub(crate) fn run(chosen: &[String], plan: &Plan) -> Result<usize> {
    let is_chosen = |name: &str| chosen.is_empty() || chosen.iter().any(|chosen| chosen == name);
    ensure!(
        plan.earlier.is_none() || is_chosen(connection::NAME) || is_chosen(early_acks::COSTS),
        "--earlier applies only to --cost connection and --cost early-acks-cost"
    );
    ensure!(
        plan.earlier.is_some() || !chosen.iter().any(|name| name == early_acks::COSTS),
        "--cost early-acks-cost compares two releases; pass the other one's program with --earlier"
    );
    plan.print_preamble(
        "The figures of a transfer cover the programs of both gateways. A ratio compares Arctic with the rival.",
    )?;

    let mut failures = 0;
    let mut measure = |name: &str, compare: &dyn Fn(&mut Verdicts) -> Result<()>| {
        if is_chosen(name) {
            let mut verdicts = Verdicts::default();
            verdicts.attempt(name, compare);
            verdicts.print();
            failures += verdicts.failures;
        }
    };
    for case in transfer::cases() {
        measure(case.profile.name, &|verdicts| transfer::compare(&case, plan, verdicts));
    }
    measure(bystander::NAME, &|verdicts| bystander::compare(plan, verdicts));
    measure(connection::NAME, &|verdicts| connection::compare(plan, verdicts));
    measure(inline::NAME, &|verdicts| inline::compare(plan, verdicts));
    measure(inline_neighbours::NAME, &|verdicts| inline_neighbours::compare(plan, verdicts));
    measure(early_acks::TIMES, &|verdicts| early_acks::compare_times(plan, verdicts));
    if let Some(earlier) = &plan.earlier {
        measure(early_acks::COSTS, &|verdicts| early_acks::compare_costs(plan, earlier, verdicts));
    }
    Ok(failures)
}
