//! `scripts/bench` compares Arctic with direct connections and with rival software on one machine.
//!
//! The topology is client - gateway - WAN - gateway - server, in network namespaces. The client and the server are
//! unmodified hosts that use CUBIC, because every method except the direct ones is meant to work without changing them.
//! Only ratios within one run are meaningful.

// The benchmark measures real time, so it may use the system clock.
#![allow(clippy::disallowed_methods)]

mod cgroup;
mod check;
mod contention;
mod cost;
mod crowd;
mod fairness;
mod figures;
mod file;
mod fleet;
mod flows;
mod goals;
mod idle;
mod jobs;
mod laboratory;
mod latency;
mod links;
mod many;
mod measure;
mod methods;
mod neighbours;
mod office;
mod plan;
mod programs;
mod relayed;
mod repair;
mod rivals;
mod schedule;
mod soak;
mod sustained;
mod table;
mod throttled;
mod tokio_kcp_proxy;
mod tunnel;
mod uplink_call;
mod uplinks;
mod verdicts;
mod waits;
mod wireguard;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Parser;

use links::Subject;
use plan::{Measure, Plan};
use verdicts::Verdicts;

const LEGEND: &str = "\
How to read the tables:

- Throughput is in Mbit/s, measured from connect(). A cell shows the median of the runs, then the minimum and maximum.
- \"second half\" is the throughput in the second half of a download, and \"first second\" in the second after its first byte.
- p50 and p99 are percentiles of the time from a request to its response, on new or already open connections (\"conn\").
  \"under load\" means during four bulk downloads.
- \"added delay\" is the time that an echo beside one long download takes, minus the RTT of the idle link.
- \"% of capacity\" compares the payload that arrived with the payload of full TCP packets at the link's rate.
- \"CPU s/GB\" is the CPU time that the programs on both gateways use per GB transferred.
- \"memory MiB\" is the highest resident memory of those programs after any measurement.
- \"WAN bytes per byte\" is what the server-side gateway sends for each byte of a download.
- BDP is the link's bandwidth-delay product.
- A ratio to the best rival favours Arctic if it is above 1 for throughput and capacity, or below 1 for any other column.";

fn main() -> ExitCode {
    let outcome = if std::env::args().nth(1).as_deref() == Some(tokio_kcp_proxy::COMMAND) {
        tokio_kcp_proxy::Proxy::parse_from(std::env::args().skip(1)).run()
    } else {
        idle::prepare().and_then(|()| run(&Plan::parse()))
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(plan: &Plan) -> Result<()> {
    if let Some(chosen) = &plan.check {
        return check::run(chosen);
    }
    if let Some(sizes) = &plan.fleet {
        return fleet::run(sizes);
    }
    if let Some(faults) = plan.soak {
        return soak::run(faults, plan.seed.into());
    }
    let failures = if let Some(chosen) = &plan.cost {
        cost::run(chosen, plan)?
    } else if let Some(count) = plan.waits {
        waits::run(count, plan)?
    } else if let Some(chosen) = &plan.interventions {
        jobs::interventions::run(chosen, plan)?
    } else if plan.jobs {
        jobs::times::run(plan)?
    } else if let Some(traces) = &plan.uplinks {
        over_uplinks(traces, plan)?
    } else if let Some(counts) = &plan.senders {
        office::senders::run(counts, plan)?
    } else if let Some(chosen) = &plan.programs {
        programs::run(chosen, plan)?
    } else if plan.office.is_some() {
        office::run(plan)?
    } else {
        over_links(plan)?
    };
    ensure!(
        failures == 0,
        "{failures} of the measurements could not be completed; see the lines that start with \"failed\""
    );
    Ok(())
}

/// Returns the number of measurements that failed.
fn over_uplinks(traces: &[PathBuf], plan: &Plan) -> Result<usize> {
    ensure!(
        plan.has(Measure::One) || plan.has(Measure::Call),
        "--uplinks has two measurements; pass --only one or --only call"
    );
    let (recorded, window) = (links::read_traces(traces)?, Duration::from_secs(plan.seconds.unwrap_or(60).into()));
    println!("{}; throughput in Mbit/s", table::machine()?);
    if plan.has(Measure::One) {
        uplinks::run(&recorded, window.as_secs_f64())?;
    }
    Ok(if plan.has(Measure::Call) { uplink_call::run(&recorded, window, plan) } else { 0 })
}

/// Returns the number of measurements that failed.
fn over_links(plan: &Plan) -> Result<usize> {
    let links = plan.links()?;
    plan.print_preamble(LEGEND)?;
    let long: Vec<_> = links.iter().filter(|link| plan.is_sustained_on(link)).cloned().collect();
    let mut failures = sustained::run(&long, plan);
    for link in links.into_iter().filter(|link| link.subject != Subject::Sustained && !plan.is_only_sustained()) {
        link.print_heading();
        let mut verdicts = Verdicts::default();
        match link.subject {
            Subject::Flows => {
                flows::run(&link, plan, &mut verdicts);
                if link.is_clean() {
                    relayed::run(plan, &mut verdicts);
                    many::run(&link, plan, &mut verdicts);
                }
            }
            Subject::Sustained => unreachable!("these links were measured together"),
            Subject::Throttled => throttled::run(&link, plan, &mut verdicts),
            Subject::Fairness => fairness::run(&link, plan, &mut verdicts),
            Subject::File => file::run(&link, plan, &mut verdicts),
            Subject::Tunnel => {
                tunnel::run(&link, plan, &mut verdicts);
                repair::run(plan, &mut verdicts);
            }
        }
        verdicts.print();
        failures += verdicts.failures;
    }
    Ok(failures)
}
