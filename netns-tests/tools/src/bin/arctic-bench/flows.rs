//! Compares the throughput and latency of direct connections, Arctic's transports and rival programs on one link.

use crate::figures::{Figure, Load};
use crate::links::Link;
use crate::methods::Method;
use crate::plan::Plan;
use crate::table::{self, Row, Side};
use crate::verdicts::Verdicts;
use crate::{goals, measure};

const BULK: [(&str, Figure); 10] = [
    ("1 flow", Figure::One),
    ("1 flow, second half", Figure::OneSecondHalf),
    ("4 flows", Figure::Four),
    ("4 flows, second half", Figure::FourSecondHalf),
    ("first second", Figure::FirstSecond),
    ("first second after restart", Figure::AfterRestart),
    ("first second after idle", Figure::AfterPause),
    ("CPU s/GB", Figure::SecondsPerGb),
    ("WAN bytes per byte", Figure::Wire),
    ("memory MiB", Figure::MemoryMib),
];

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    let found = measure::all(link, plan, verdicts);
    let side = |method: &Method| match method {
        Method::Arctic(_) => Side::Arctic,
        Method::Direct(_) if link.is_clean() => Side::Ceiling,
        _ => Side::Rival,
    };
    let rows: Vec<Row> =
        found.iter().map(|(method, figures)| Row { name: method.name(), side: side(method), figures }).collect();
    table::print(&BULK, &rows);

    let loads = link.arrivals().into_iter().map(Load::New).chain([Load::Kept, Load::BesideBulk]);
    let titles: Vec<_> = loads.map(|load| (format!("{}, p50 ms", load.name()), load)).collect();
    let columns =
        titles.iter().flat_map(|(title, load)| [(&title[..], Figure::P50(*load)), ("p99 ms", Figure::P99(*load))]);
    table::print(&Vec::from_iter(columns), &rows);
    goals::judge(link, &found, verdicts);
}
