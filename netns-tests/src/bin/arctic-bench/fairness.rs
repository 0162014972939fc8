//! F6: how two flows share a link.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::world::BULK_PORT;

use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::plan::{Measure, Plan};
use crate::table;
use crate::verdicts::Verdicts;
use crate::ways::Way;

const CUBIC: Way = Way::Direct("cubic");
/// Bandwidth-delay products that the queue holds.
const QUEUES: [u32; 2] = [1, 4];
const TITLES: [&str; 2] = ["queue 1 BDP", "queue 4 BDP"];
const WINDOW: Duration = Duration::from_secs(20);
const SETTLED: Duration = Duration::from_secs(5);

pub fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    let mut pairs = vec![];
    if plan.has(Measure::Fair) {
        pairs.extend(plan.ways(link).into_iter().filter(|way| *way != CUBIC).map(|way| (way, CUBIC)));
    }
    if plan.has(Measure::Pair) {
        pairs.extend(plan.transports().map(|way| (way, way)));
    }
    if !pairs.is_empty() {
        table::print_head(&TITLES);
    }
    for (way, earlier) in pairs {
        let name = format!("{} beside {}", way.name(), earlier.name());
        verdicts.attempt(&name, |verdicts| {
            let laboratory = Laboratory::build(link, way)?;
            let mut cells = vec![];
            for (queue, title) in QUEUES.into_iter().zip(TITLES) {
                laboratory.wan()?.change(|conditions| conditions.queue_bytes = link.bytes_within(queue * link.rtt()));
                let (own, other) = beside(&laboratory, earlier)?;
                cells.push(format!("{own:.1} beside {other:.1}"));
                let Way::Arctic(transport) = way else { continue };
                let (goal, less) = (format!("F6 {transport}, {title}"), own.min(other));
                if earlier == CUBIC {
                    let part = less / own.midpoint(other);
                    verdicts.at_least(format!("{goal}, slower of it and cubic / equal share"), Some(part), 0.5);
                } else {
                    let percent = 100.0 * (own - other).abs() / less;
                    verdicts.at_most(format!("{goal}, two flows differ, % of the slower"), Some(percent), 10.0);
                }
            }
            table::print_row(&name, cells);
            Ok(())
        });
    }
}

/// Mbit/s of a flow by the laboratory's way, and of one that was there before.
fn beside(laboratory: &Laboratory, earlier: Way) -> Result<(f64, f64)> {
    laboratory.wait_for_quiet()?;
    let (client, from) = (laboratory.client(), Instant::now() + 2 * SETTLED);
    let flow = |way: Way| bulk::download_between(client, way.server(BULK_PORT), way.congestion(), from, from + WINDOW);
    thread::scope(|scope| {
        let other = scope.spawn(|| flow(earlier));
        thread::sleep(SETTLED);
        Ok((flow(laboratory.way)?, other.join().expect("a download does not panic")?))
    })
}
