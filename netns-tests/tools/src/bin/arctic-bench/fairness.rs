//! Measures how fairly two flows share a link.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::world::BULK_PORT;

use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::{Measure, Plan};
use crate::verdicts::Verdicts;
use crate::{neighbours, schedule, table};

const CUBIC: Method = Method::Direct("cubic");
/// The sizes of the bottleneck queue to test, in bandwidth-delay products.
const QUEUES: [f64; 3] = [0.15, 1.0, 4.0];
const TITLES: [&str; 3] = ["queue of 0.15 BDP", "queue of 1 BDP", "queue of 4 BDP"];
const WINDOW: Duration = Duration::from_secs(20);
const SETTLED: Duration = Duration::from_secs(5);

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    if plan.has(Measure::Neighbours) {
        neighbours::run(plan, plan.methods(link), verdicts);
    }

    let mut pairs = vec![];
    if plan.has(Measure::Fair) {
        pairs.extend(plan.methods(link).into_iter().filter(|method| *method != CUBIC).map(|method| (method, CUBIC)));
    }
    if plan.has(Measure::Pair) {
        pairs.extend(plan.transports().map(|method| (method, method)));
    }
    if !pairs.is_empty() {
        table::print_head(&TITLES);
    }
    let jobs: Vec<_> = pairs.iter().flat_map(|pair| QUEUES.map(|queue| (*pair, queue))).collect();
    let mut results = schedule::run(
        &jobs,
        plan.processors(),
        |((method, _), _)| method.expected_load(link),
        |((method, earlier), queue)| compete(link, *queue, *method, *earlier),
    )
    .into_iter();
    for (method, earlier) in pairs {
        let (name, mut cells) = (format!("{} vs {}", method.name(), earlier.name()), vec![]);
        for (title, result) in TITLES.into_iter().zip(results.by_ref()) {
            cells.push(result.as_ref().map_or("-".to_owned(), |(own, other)| format!("{own:.1} vs {other:.1} Mbit/s")));
            verdicts.attempt(format!("{name}, {title}"), |verdicts| {
                let (own, other) = result?;
                let Method::Arctic(transport) = method else { return Ok(()) };
                let (goal, less) = (format!("fairness of {transport} with a {title}"), own.min(other));
                if earlier == CUBIC {
                    for (whose, mbps) in [("direct cubic", other), (transport, own)] {
                        let share = link.carries_mbps().map(|capacity| mbps / capacity);
                        verdicts.at_least(format!("{goal}, share of the link that {whose} gets"), share, 0.25);
                    }
                } else {
                    let goal = format!("{goal}, difference between two Arctic flows, % of the slower");
                    verdicts.at_most(goal, Some(100.0 * (own - other).abs() / less), 10.0);
                }
                Ok(())
            });
        }
        table::print_row(&name, cells);
    }
}

/// Runs two downloads that compete for a link whose queue holds `queue` bandwidth-delay products. The one that `earlier`
/// carries starts first. Returns the Mbit/s of the later download and then of the earlier one.
fn compete(link: &Link, queue: f64, later: Method, earlier: Method) -> Result<(f64, f64)> {
    let laboratory = Laboratory::build(link, later)?;
    laboratory.wan()?.change(|conditions| conditions.queue_bytes = link.bytes_within(link.rtt().mul_f64(queue)));
    let (client, from) = (laboratory.client(), Instant::now() + 2 * SETTLED);
    let flow = |method: Method| {
        bulk::download_between(client, method.server(BULK_PORT), method.congestion(), from, from + WINDOW)
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| flow(earlier));
        // The head start is part of the measurement: the earlier flow must have filled the queue.
        thread::sleep(SETTLED);
        Ok((flow(later)?, other.join().expect("a download does not panic")?))
    })
}
