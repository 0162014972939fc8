//! Measures one long download with an echo beside it. Every run has a laboratory of its own, and many run at once.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::lab::processor_time;

use crate::contention::Sample;
use crate::figures::{Figure, Figures};
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::Plan;
use crate::table::{self, Row, Side};
use crate::verdicts::Verdicts;
use crate::{latency, schedule};

mod goals;

const COLUMNS: [(&str, Figure); 7] = [
    ("Mbit/s", Figure::One),
    ("% of capacity", Figure::Utilization),
    ("added delay, p50 ms", Figure::AddedDelay(50)),
    ("p90 ms", Figure::AddedDelay(90)),
    ("p95 ms", Figure::AddedDelay(95)),
    ("WAN bytes per byte", Figure::Wire),
    ("CPU s/GB", Figure::SecondsPerGb),
];

/// The share of the usual load at which links with a short queue are measured. At the full load, a method lost up to a
/// fifth of its throughput on such a link.
const SHORT_QUEUE_LOAD: f64 = 0.4;

/// The results of all methods on one link.
struct Found<'a> {
    link: &'a Link,
    methods: Vec<(Method, Figures)>,
}

impl Found<'_> {
    fn of(&self, method: Method, figure: Figure) -> Option<f64> {
        self.methods.iter().find(|(other, _)| *other == method)?.1.median(figure)
    }
}

/// Measures all methods on all links, prints a table for each link and a summary, and returns the number of runs that
/// failed.
pub(crate) fn run(links: &[Link], plan: &Plan) -> usize {
    let methods = plan.sustained_methods();
    let (shallow, others): (Vec<&Link>, Vec<&Link>) = links.iter().partition(|link| link.has_short_queue());
    let measure_all = |links: &[&Link], processors: f64| {
        let pairs = links.iter().flat_map(|link| methods.iter().map(move |method| (*link, *method)));
        let jobs: Vec<_> = pairs.flat_map(|(link, method)| plan.seeded(link).map(move |link| (link, method))).collect();
        schedule::run(
            &jobs,
            processors,
            |(link, method)| method.expected_load(link),
            |(link, method)| measure(link, *method, plan.sustained_window(link)),
        )
    };
    let results = measure_all(&others, plan.processors()).into_iter();
    let mut results = results.chain(measure_all(&shallow, plan.processors() * SHORT_QUEUE_LOAD));

    let (mut all, mut failures) = (vec![], 0);
    for link in others.into_iter().chain(shallow) {
        let (mut found, mut verdicts) = (Found { link, methods: vec![] }, Verdicts::default());
        for method in &methods {
            let mut figures = Figures::default();
            for result in results.by_ref().take(plan.runs as usize) {
                verdicts.attempt(method.name(), |_| result.map(|run| figures.merge(run)));
            }
            found.methods.push((*method, figures));
        }
        link.print_heading();
        let side = |method: &Method| if matches!(method, Method::Arctic(_)) { Side::Arctic } else { Side::Rival };
        let rows =
            found.methods.iter().map(|(method, figures)| Row { name: method.name(), side: side(method), figures });
        table::print(&COLUMNS, &Vec::from_iter(rows));
        goals::judge(&found, plan, &mut verdicts);
        for (method, _) in found.methods.iter().filter(|(_, figures)| is_limited(figures)) {
            verdicts.warn(format!("the processors limited {}; a lower --load may help", method.name()));
        }
        verdicts.print();
        failures += verdicts.failures;
        all.push(found);
    }
    if all.len() > 1 {
        print_summary(&methods, &all);
    }
    failures
}

fn measure(link: &Link, method: Method, window: Duration) -> Result<Figures> {
    let mut laboratory = Laboratory::build(link, method)?;
    let processes = laboratory.processes();
    let echo = latency::connect(laboratory.client(), laboratory.echo())?;
    // Every method meets the same part of a trace.
    laboratory.wan()?.set_link(&link.emulated);
    let (spent_before, sent_before) = (processor_time(&processes)?, laboratory.sent_on_wan()?);
    let scheduler = Sample::take(laboratory.wan()?, &processes)?;
    let until = Instant::now() + window;
    let (flow, round_trips) = thread::scope(|scope| {
        let echoes = scope.spawn(|| latency::pipelined(&echo, until));
        (laboratory.download(window), echoes.join().expect("a client does not panic"))
    });
    let (flow, round_trips) = (flow?, round_trips?);
    let (spent, sent) = (processor_time(&processes)? - spent_before, laboratory.sent_on_wan()? - sent_before);
    let contention = Sample::take(laboratory.wan()?, &processes)?.contention_since(&scheduler);

    let mut found = Figures::default();
    found.add(Figure::One, flow.mbps);
    found.add(Figure::Utilization, 100.0 * flow.bytes as f64 / link.payload_bytes_within(window));
    for percent in [50, 90, 95] {
        let added = round_trips[(round_trips.len() - 1) * percent / 100].saturating_sub(link.idle_rtt());
        found.add(Figure::AddedDelay(percent), added.as_secs_f64() * 1e3);
    }
    found.add(Figure::Wire, sent as f64 / flow.bytes as f64);
    if !processes.is_empty() {
        found.add(Figure::SecondsPerGb, spent.as_secs_f64() / (flow.bytes as f64 / 1e9));
    }
    found.add(Figure::Contention, contention);
    eprintln!("{}, {}: {:.1} Mbit/s, contention {contention:.2} of 1", link.name(), method.name(), flow.mbps);
    Ok(found)
}

fn is_limited(figures: &Figures) -> bool {
    figures.median(Figure::Contention).is_some_and(|contention| contention >= 1.0)
}

fn print_summary(methods: &[Method], all: &[Found]) {
    println!("\n## Summary\n\nEach cell has the % of capacity and the median added delay in ms.");
    if all.iter().flat_map(|found| &found.methods).any(|(_, figures)| is_limited(figures)) {
        println!("An asterisk marks a result that the processors limited.");
    }
    let names: Vec<String> = methods.iter().map(Method::name).collect();
    table::print_head_of("link", &Vec::from_iter(names.iter().map(String::as_str)));
    for found in all {
        let cell = |(_, figures): &(Method, Figures)| {
            let (share, delay) = (figures.median(Figure::Utilization)?, figures.median(Figure::AddedDelay(50))?);
            Some(format!("{share:.0} · {delay:.0}{}", if is_limited(figures) { " \\*" } else { "" }))
        };
        table::print_row(found.link.name(), found.methods.iter().map(|one| cell(one).unwrap_or("-".to_owned())));
    }
    let mut verdicts = Verdicts::default();
    goals::summarize(all, &mut verdicts);
    verdicts.print();
}
