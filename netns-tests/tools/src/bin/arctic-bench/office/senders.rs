//! `scripts/bench --senders` measures many peers that send to one host through one bottleneck, alone and beside a call.

use std::time::Duration;

use anyhow::Result;
use arctic_links::{Call, Link, Office};
use netns_tests::office::Measured;

use super::LEGEND;
use super::calls::{self, Comparison};
use super::job::{Job, Results};
use crate::figures::{Figure, Figures};
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

const USUAL_COUNTS: [u8; 3] = [3, 6, 20];
const SETTLING: Duration = Duration::from_secs(8);
const BBR: Method = Method::Direct("bbr");
const NO_CALL: Call = Call { burst: 0, ..Call::VOICE };
const COLUMNS: [(&str, Figure); 3] = [
    ("% dropped at the bottleneck", Figure::Loss),
    ("% down", Figure::Share(1)),
    ("slowest / equal share", Figure::Slowest),
];

/// Prints two tables for each number of senders, and returns the number of runs that failed.
pub(crate) fn run(counts: &[u8], plan: &Plan) -> Result<usize> {
    plan.check_office_rivals()?;
    plan.print_preamble(LEGEND)?;
    let counts = if counts.is_empty() { &USUAL_COUNTS } else { counts };
    let pairs: Vec<_> = counts.iter().map(|count| offices((*count).into())).collect();
    let methods: Vec<_> = plan.is_with("bbr").then_some(BBR).into_iter().chain(plan.office_transports()).collect();
    let mut jobs = vec![];
    for [alone, with_call] in &pairs {
        jobs.extend(methods.iter().map(|&method| Job { office: alone.clone(), method, runs: plan.runs }));
        jobs.extend(calls::jobs(with_call, plan));
    }
    let (mut results, mut failures) = (Results::measure(&jobs, plan, SETTLING), 0);
    for [alone, with_call] in &pairs {
        println!("\n## {}: {}", alone.link.name, alone.link);
        let mut verdicts = Verdicts::default();
        let found = Vec::from_iter(
            methods.iter().map(|&method| (method, figures(&results.take(alone, method, &mut verdicts)))),
        );
        table::print_spreads(&COLUMNS, &found);
        judge(&found, &mut verdicts);
        println!("\nWith a call between the receiver and a further peer:");
        let comparison = Comparison::of(with_call, plan, &mut results, &mut verdicts);
        comparison.print();
        comparison.judge_score(&mut verdicts);
        verdicts.print();
        failures += verdicts.failures;
    }
    Ok(failures)
}

/// Returns the senders alone, and with a call.
fn offices(senders: usize) -> [Office; 2] {
    let link = Link::constant(&format!("{senders} senders"), 12.0, 60).with(|both| both.queue_bytes = Some(45_000));
    let with_call = Office { transfers: [0, senders], peers: senders + 1, has_pages: false, ..Office::on(link) };
    [Office { call: NO_CALL, peers: senders, ..with_call.clone() }, with_call]
}

fn figures(runs: &[Measured]) -> Figures {
    let mut figures = Figures::default();
    for Measured { overflow, shares, downloads, .. } in runs {
        let equal = downloads.iter().sum::<u64>() as f64 / downloads.len() as f64;
        figures.add(Figure::Loss, 100.0 * overflow);
        figures.add(Figure::Share(1), 100.0 * shares[1]);
        figures.add(Figure::Slowest, *downloads.iter().min().expect("there is a sender") as f64 / equal);
    }
    figures
}

fn judge(found: &[(Method, Figures)], verdicts: &mut Verdicts) {
    let of_bbr = found.iter().find(|(method, _)| *method == BBR).and_then(|(_, figures)| figures.median(Figure::Loss));
    for (method, own) in found {
        let Method::Arctic(name) = method else { continue };
        let goal = format!("many senders with {name}");
        if let Some(loss) = of_bbr {
            verdicts.at_most(format!("{goal}, % dropped against BBR's or 3"), own.median(Figure::Loss), loss.max(3.0));
        }
        verdicts.at_least(format!("{goal}, % of the link together"), own.median(Figure::Share(1)), 90.0);
        verdicts.at_least(format!("{goal}, slowest / equal share"), own.median(Figure::Slowest), 0.5);
    }
}
