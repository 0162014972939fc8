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
use crate::table;
use crate::verdicts::Verdicts;

const CUBIC: Method = Method::Direct("cubic");
/// The sizes of the bottleneck queue to test, in bandwidth-delay products.
const QUEUES: [u32; 2] = [1, 4];
const TITLES: [&str; 2] = ["queue of 1 BDP", "queue of 4 BDP"];
const WINDOW: Duration = Duration::from_secs(20);
const SETTLED: Duration = Duration::from_secs(5);

pub fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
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
    for (method, earlier) in pairs {
        let name = format!("{} vs {}", method.name(), earlier.name());
        verdicts.attempt(&name, |verdicts| {
            let laboratory = Laboratory::build(link, method)?;
            let mut cells = vec![];
            for (queue, title) in QUEUES.into_iter().zip(TITLES) {
                laboratory.wan()?.change(|conditions| conditions.queue_bytes = link.bytes_within(queue * link.rtt()));
                let (own, other) = compete(&laboratory, earlier)?;
                cells.push(format!("{own:.1} vs {other:.1} Mbit/s"));
                let Method::Arctic(transport) = method else { continue };
                let (goal, less) = (format!("fairness of {transport} with a {title}"), own.min(other));
                if earlier == CUBIC {
                    let part = less / own.midpoint(other);
                    verdicts.at_least(format!("{goal}, slower flow / equal share, against cubic"), Some(part), 0.5);
                } else {
                    let percent = 100.0 * (own - other).abs() / less;
                    verdicts.at_most(
                        format!("{goal}, difference between two Arctic flows, % of the slower"),
                        Some(percent),
                        10.0,
                    );
                }
            }
            table::print_row(&name, cells);
            Ok(())
        });
    }
}

/// Runs two downloads that compete for one link, and returns the Mbit/s of the later download and then of the earlier
/// one. `earlier` says how the earlier download is carried: directly, by Arctic or by a rival program. The later
/// download is carried as `laboratory.method` says.
fn compete(laboratory: &Laboratory, earlier: Method) -> Result<(f64, f64)> {
    laboratory.wait_for_quiet()?;
    let (client, from) = (laboratory.client(), Instant::now() + 2 * SETTLED);
    let flow = |method: Method| {
        bulk::download_between(client, method.server(BULK_PORT), method.congestion(), from, from + WINDOW)
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| flow(earlier));
        thread::sleep(SETTLED);
        Ok((flow(laboratory.method)?, other.join().expect("a download does not panic")?))
    })
}
