//! All ways over one link, side by side.

use crate::figures::{Figure, Load};
use crate::links::Link;
use crate::plan::Plan;
use crate::table::{self, Row, Side};
use crate::verdicts::Verdicts;
use crate::ways::Way;
use crate::{goals, measure};

const BULK: [(&str, Figure); 10] = [
    ("one flow", Figure::One),
    ("second half", Figure::OneSecondHalf),
    ("four flows", Figure::Four),
    ("second half", Figure::FourSecondHalf),
    ("first second", Figure::FirstSecond),
    ("after restart", Figure::AfterRestart),
    ("after pause", Figure::AfterPause),
    ("s/GB", Figure::SecondsPerGb),
    ("wire", Figure::Wire),
    ("MiB", Figure::MemoryMib),
];

pub fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    let found = measure::all(link, plan, verdicts);
    let side = |way: &Way| match way {
        Way::Arctic(_) => Side::Arctic,
        Way::Direct(_) if link.is_clean() => Side::Ceiling,
        _ => Side::Rival,
    };
    let rows: Vec<Row> =
        found.iter().map(|(way, figures)| Row { name: way.name(), side: side(way), figures }).collect();
    table::print(&BULK, &rows);

    let loads = link.arrivals().into_iter().map(Load::New).chain([Load::Kept, Load::BesideBulk]);
    let titles: Vec<_> = loads.map(|load| (format!("{} p50", load.name()), load)).collect();
    let columns =
        titles.iter().flat_map(|(title, load)| [(&title[..], Figure::P50(*load)), ("p99", Figure::P99(*load))]);
    table::print(&Vec::from_iter(columns), &rows);
    goals::judge(link, &found, verdicts);
}
