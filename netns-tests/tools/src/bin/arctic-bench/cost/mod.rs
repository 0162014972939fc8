//! `scripts/bench --cost` measures what Arctic costs its gateways: for a byte, for a new connection, and for a packet that no
//! route matches. One more case measures two servers with `up --inline`.

mod bystander;
mod connection;
mod exchange;
mod inline;
mod transfer;

use anyhow::{Result, ensure};

use crate::plan::Plan;
use crate::verdicts::Verdicts;

pub(crate) fn names() -> Vec<&'static str> {
    [&transfer::cases().map(|case| case.profile.name)[..], &[bystander::NAME, connection::NAME, inline::NAME]].concat()
}

/// Measures the `chosen` cases, or all if there is none. Returns the number of measurements that failed.
pub(crate) fn run(chosen: &[String], plan: &Plan) -> Result<usize> {
    let is_chosen = |name: &str| chosen.is_empty() || chosen.iter().any(|chosen| chosen == name);
    ensure!(
        plan.earlier.is_none() || is_chosen(connection::NAME),
        "--earlier applies only to new connections; pass --cost connection"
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
    Ok(failures)
}
