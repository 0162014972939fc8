//! `scripts/bench --uplinks --only call` measures a voice call through Arctic over uplinks that fail.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use arctic_links::{Call, Link};
use netns_tests::call::{MARGIN, Phones, Recording, sleep_until};
use netns_tests::lab::Lab;
use netns_tests::topology::SERVER;
use netns_tests::uplinks::{self, Family};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::wan::Direction;

use crate::figures::{Figure, Figures};
use crate::methods::Method;
use crate::plan::Plan;
use crate::uplinks::{FAILING, constant, names};
use crate::verdicts::Verdicts;
use crate::{schedule, table};

/// The length of a call over constant links. A cut comes in its middle.
const CONSTANT_WINDOW: Duration = Duration::from_secs(10);
const LATE_MS: f64 = 150.0;
const COLUMNS: [(&str, Figure); 4] = [
    ("longest gap, ms", Figure::GapMs),
    ("% lost or later than 150 ms", Figure::Loss),
    ("duplicates", Figure::Duplicates),
    ("WAN bytes per byte", Figure::Wire),
];

struct Case<'a> {
    links: &'a [Link],
    /// The uplink that begins to drop everything while its carrier stays up.
    cut: Option<usize>,
    window: Duration,
}

/// Prints the table and the verdicts, and returns the number of runs that failed.
pub(crate) fn run(recorded: &[Link], window: Duration, plan: &Plan) -> usize {
    let pair = FAILING.map(constant);
    let constant = [(&pair[..1], None), (&pair[..], Some(0)), (&pair[..], Some(1))];
    let mut cases = Vec::from(constant.map(|(links, cut)| Case { links, cut, window: CONSTANT_WINDOW }));
    let together = (recorded.len() > 1).then_some(recorded);
    cases.extend(recorded.chunks(1).chain(together).map(|links| Case { links, cut: None, window }));
    let jobs: Vec<_> = cases.iter().flat_map(|case| (0..plan.runs).map(move |_| case)).collect();
    let load = Method::Arctic("auto").load_at(1.0);
    let mut results = schedule::run(&jobs, plan.processors(), |_| load, |case| case.measure()).into_iter();

    println!(
        "\nA voice call through Arctic. The worse direction counts, and the bytes are those towards the uplinks' host."
    );
    table::print_head_of("uplinks", &COLUMNS.map(|(title, _)| title));
    let (mut verdicts, mut usual_bytes) = (Verdicts::default(), None);
    for (n, case) in cases.iter().enumerate() {
        let (name, mut figures) = (case.name(), Figures::default());
        for result in results.by_ref().take(plan.runs as usize) {
            verdicts.attempt(&name, |_| result.map(|run| figures.merge(run)));
        }
        table::print_row(&name, COLUMNS.map(|(_, figure)| table::spread_of(&figures, figure)));
        if n == 0 {
            usual_bytes = figures.median(Figure::Wire);
        } else if case.links.len() > 1 {
            case.judge(&figures, usual_bytes, &mut verdicts);
        }
    }
    verdicts.print();
    verdicts.failures
}

impl Case<'_> {
    fn name(&self) -> String {
        names(self.links) + &self.cut.map_or(String::new(), |n| format!(", uplink {} is cut", n + 1))
    }

    fn judge(&self, figures: &Figures, usual_bytes: Option<f64>, verdicts: &mut Verdicts) {
        let goal = format!("call over {}", self.name());
        verdicts.none(format!("{goal}, duplicates"), figures.runs(Figure::Duplicates).map(|runs| runs.sum()));
        if self.cut.is_some() {
            verdicts.at_most(format!("{goal}, longest gap in ms"), figures.median(Figure::GapMs), 250.0);
        } else {
            verdicts.at_most(format!("{goal}, % lost or late"), figures.median(Figure::Loss), 0.5);
            let bytes = figures.median(Figure::Wire).zip(usual_bytes).map(|(own, usual)| own / usual);
            verdicts.at_most(format!("{goal}, bytes / those on one steady uplink"), bytes, 1.5);
        }
    }

    fn measure(&self) -> Result<Figures> {
        let steady = Vec::from_iter(self.links.iter().map(|link| Link { trace: None, ..link.clone() }));
        let (sites, wans) = uplinks::build(Lab::new("bench")?, &steady, Family::V4)?;
        let license = sites.lab.scratch().join("license.json");
        Vendor::find()?.issue(&Grant::default(), &license)?;
        let cluster = uplinks::form_cluster(&sites, &license)?;
        uplinks::bond(&cluster.operator, wans.len())?;
        let phones = Phones::connect(&sites.client, &sites.server, SERVER)?;
        let sent = || wans.iter().map(|wan| wan.counters(Direction::BToA).offered_bytes).sum::<u64>();
        let from = Instant::now() + MARGIN;
        let (bytes, call) = thread::scope(|scope| {
            let call = scope.spawn(|| phones.talk(Call::VOICE, from, self.window));
            sleep_until(from);
            wans.iter().zip(self.links).for_each(|(wan, link)| wan.set_link(link));
            let before = sent();
            if let Some(uplink) = self.cut {
                sleep_until(from + self.window / 2);
                wans[uplink].cut();
            }
            sleep_until(from + self.window);
            (sent() - before, call.join().expect("a call does not panic"))
        });
        let ([up, down], mut figures) = (call?, Figures::default());
        figures.add(Figure::GapMs, up.longest_gap().max(down.longest_gap()).as_secs_f64() * 1e3);
        figures.add(Figure::Loss, late_percent(&up).max(late_percent(&down)));
        figures.add(Figure::Duplicates, (up.duplicates + down.duplicates) as f64);
        figures.add(Figure::Wire, bytes as f64 / (Call::VOICE.bytes_per_second() * self.window.as_secs_f64()));
        Ok(figures)
    }
}

fn late_percent(way: &Recording) -> f64 {
    let delays = way.delays_ms();
    100.0 * delays.iter().filter(|ms| **ms > LATE_MS).count() as f64 / delays.len() as f64
}
