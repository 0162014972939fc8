//! Measures whether `auto` leaves UDP on a link that lets only a trickle of it through.

use std::time::Duration;

use anyhow::Result;

use crate::figures::Runs;
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::{Measure, Plan};
use crate::verdicts::Verdicts;
use crate::{schedule, table};

pub(crate) const UDP_KBYTES_PER_S: u32 = 125;
const TITLES: [&str; 3] = ["first download, Mbit/s", "second download", "third download"];
const METHODS: [Method; 2] = [Method::Arctic("tcp"), Method::Arctic("auto")];
const WINDOW: Duration = Duration::from_secs(6);

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    if !plan.has(Measure::Throttled) {
        return;
    }
    let jobs: Vec<_> = METHODS.iter().flat_map(|method| plan.seeded(link).map(|link| (link, *method))).collect();
    let load = |(link, method): &(Link, Method)| method.expected_load(link);
    let mut results =
        schedule::run(&jobs, plan.processors(), load, |(link, method)| downloads(link, *method)).into_iter();
    table::print_head(&TITLES);
    let [tcp, auto] = METHODS.map(|method| {
        let mut rates = None::<[Runs; 3]>;
        for result in results.by_ref().take(plan.runs as usize) {
            verdicts.attempt(method.name(), |_| {
                result?.into_iter().zip(rates.get_or_insert_default()).for_each(|(mbps, runs)| runs.add(mbps));
                Ok(())
            });
        }
        rates.inspect(|rates| table::print_row(&method.name(), rates.iter().map(table::with_spread)))
    });
    let later = |(tcp, auto): ([Runs; 3], [Runs; 3])| {
        auto.iter().zip(&tcp).skip(1).map(|(auto, tcp)| auto.median() / tcp.median()).fold(f64::INFINITY, f64::min)
    };
    let goal = "transport choice, throughput of auto / tcp where UDP is throttled, from the second download on";
    verdicts.at_least(goal, tcp.zip(auto).map(later), 0.9);
}

fn downloads(link: &Link, method: Method) -> Result<[f64; 3]> {
    let laboratory = Laboratory::build(link, method)?;
    laboratory.drop_udp(&format!("limit rate over {UDP_KBYTES_PER_S} kbytes/second burst 32 kbytes"))?;
    let mut rates = [0.0; 3];
    for mbps in &mut rates {
        laboratory.wait_for_quiet()?;
        *mbps = laboratory.download(WINDOW)?.mbps;
    }
    Ok(rates)
}
