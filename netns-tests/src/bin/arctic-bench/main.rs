//! `scripts/bench`: how fast traffic gets through Arctic, direct, and through what others use, side by side on one machine.
//!
//! client - entry - WAN - exit - server, in network namespaces. Client and server are stock hosts that send by cubic; that
//! nothing changes there is the point of all but the direct ways. Only ratios within one run mean anything.

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

mod check;
mod crowd;
mod fairness;
mod figures;
mod file;
mod flows;
mod goals;
mod laboratory;
mod latency;
mod links;
mod many;
mod measure;
mod plan;
mod repair;
mod rivals;
mod table;
mod tokio_kcp_proxy;
mod tunnel;
mod verdicts;
mod ways;
mod wireguard;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Parser;

use links::Subject;
use plan::Plan;
use verdicts::Verdicts;

const LEGEND: &str = "\
Throughput is in Mbit/s from connect(), that of a first second from its first byte: the median of the runs, in brackets
the least and the most. p50 and p99 are milliseconds until an answer. s/GB is the processor time of both gateways'
programs, MiB their most resident memory after a measurement, wire what the exit sends for each byte of a download.
A ratio to the best rival is better above 1 for throughput, and below 1 for all else.";

fn main() -> ExitCode {
    let outcome = if std::env::args().nth(1).as_deref() == Some(tokio_kcp_proxy::COMMAND) {
        tokio_kcp_proxy::Proxy::parse_from(std::env::args().skip(1)).run()
    } else {
        netns_tests::idle::prepare().and_then(|()| run(&Plan::parse()))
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
    println!("{}; runs: {}\n\n{LEGEND}", table::machine()?, plan.runs);
    let mut failures = 0;
    for link in plan.links() {
        println!("\n## {}: {}", link.name, link.description);
        let mut verdicts = Verdicts::default();
        match link.subject {
            Subject::Flows => {
                flows::run(&link, plan, &mut verdicts);
                if link.is_clean() {
                    many::run(&link, plan, &mut verdicts);
                }
            }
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
    ensure!(failures == 0, "{failures} of the measurements failed");
    Ok(())
}
