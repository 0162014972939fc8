//! Compares the methods by what becomes of a call beside transfers, and judges Arctic's goals for it.

use arctic_links::{CallQuality, Office};

use super::job::{Job, Results};
use crate::figures::{Figure, Figures};
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

const PLAIN: Method = Method::Direct("cubic");
const DIRECTIONS: [&str; 2] = ["up", "down"];
const COLUMNS: [(&str, Figure); 9] = [
    ("MOS", Figure::Score),
    ("idle MOS", Figure::IdleScore),
    ("added delay, p50 ms", Figure::AddedDelay(50)),
    ("p99 ms", Figure::AddedDelay(99)),
    ("% lost", Figure::Loss),
    ("% up", Figure::Share(0)),
    ("% down", Figure::Share(1)),
    ("page ms", Figure::PageMs),
    ("idle page ms", Figure::IdlePageMs),
];

/// Returns the runs of each method, and the runs without transfers that they are compared with.
pub(crate) fn jobs(office: &Office, plan: &Plan) -> Vec<Job> {
    let methods = plan.office_methods();
    let loaded = methods.iter().map(|&method| Job { office: office.clone(), method, runs: plan.runs });
    let idle = carriers(&methods).into_iter().map(|method| Job { office: idle(office), method, runs: plan.runs });
    let browsing = methods.iter().filter(|method| office.has_pages && matches!(method, Method::Arctic(_)));
    loaded
        .chain(idle)
        .chain(browsing.map(|&method| Job { office: office.without_transfers(), method, runs: 1 }))
        .collect()
}

fn idle(office: &Office) -> Office {
    Office { peers: 1, ..office.with_only_the_call() }
}

/// Returns what carries the call. It takes the plain route beside every rival.
fn carrier(method: Method) -> Method {
    if let Method::Arctic(_) = method { method } else { PLAIN }
}

fn carriers(methods: &[Method]) -> Vec<Method> {
    let mut carriers: Vec<_> = methods.iter().copied().map(carrier).collect();
    carriers.dedup();
    carriers
}

pub(crate) struct Comparison<'a> {
    office: &'a Office,
    methods: Vec<(Method, Figures)>,
}

impl<'a> Comparison<'a> {
    pub(crate) fn of(office: &'a Office, plan: &Plan, results: &mut Results, verdicts: &mut Verdicts) -> Self {
        let (all, mut methods) = (plan.office_methods(), vec![]);
        for carried_by in carriers(&all) {
            // The calmest idle run counts, because a stall of this machine in it would hide delay that the transfers add.
            let idle =
                results.take(&idle(office), carried_by, verdicts).into_iter().map(|run| run.quality(office.call));
            let idle = idle.min_by(|a, b| (a[0].p99_ms + a[1].p99_ms).total_cmp(&(b[0].p99_ms + b[1].p99_ms)));
            for &method in all.iter().filter(|method| carrier(**method) == carried_by) {
                let mut figures = Figures::default();
                for run in results.take(office, method, verdicts) {
                    let Some(idle) = idle else { break };
                    let call = CallQuality::compared(run.quality(office.call), idle);
                    figures.add(Figure::Score, call.score);
                    figures.add(Figure::IdleScore, idle[0].score.min(idle[1].score));
                    figures.add(Figure::AddedDelay(50), call.median_ms);
                    figures.add(Figure::AddedDelay(99), call.p99_ms);
                    figures.add(Figure::Loss, 100.0 * call.loss);
                    for way in (0..2).filter(|way| office.transfers[*way] > 0) {
                        figures.add(Figure::Share(way), 100.0 * run.shares[way]);
                    }
                    run.page_ms.into_iter().for_each(|ms| figures.add(Figure::PageMs, ms));
                }
                let browsing = results.take(&office.without_transfers(), method, verdicts);
                browsing.iter().filter_map(|run| run.page_ms).for_each(|ms| figures.add(Figure::IdlePageMs, ms));
                methods.push((method, figures));
            }
        }
        Comparison { office, methods }
    }

    pub(crate) fn print(&self) {
        table::print_spreads(&COLUMNS, &self.methods);
    }

    /// Prints this office's row of the summary.
    pub(crate) fn print_row(&self) {
        let cell = |figures: &Figures| {
            let shown =
                [Figure::Score, Figure::AddedDelay(50), Figure::AddedDelay(99), Figure::Share(0), Figure::Share(1)];
            let [score, p50, p99, up, down] = shown.map(|figure| Some(figures.median(figure)?.max(0.0)));
            Some(format!("{:.1} · {:.0}/{:.0} · {:.0}/{:.0}", score?, p50?, p99?, up?, down?))
        };
        let cells = self.methods.iter().map(|(_, figures)| cell(figures).unwrap_or("-".to_owned()));
        table::print_row(&self.office.link.name, cells);
    }

    /// Judges the goal that holds on every link.
    pub(crate) fn judge_score(&self, verdicts: &mut Verdicts) {
        let rivals = self.methods.iter().filter(|(method, _)| !matches!(method, Method::Arctic(_)));
        let best = rivals.filter_map(|(_, figures)| figures.median(Figure::Score)).reduce(f64::max);
        for (name, own) in self.transports() {
            let goal = format!("call quality with {name}");
            if let Some(best) = best {
                verdicts.at_least(
                    format!("{goal}, MOS against the best rival's - 0.1"),
                    own.median(Figure::Score),
                    best - 0.1,
                );
            }
            judge_shares(&goal, own, 50.0, verdicts);
        }
    }

    /// Judges the goals that compare the full link with the idle one.
    pub(crate) fn judge_against_idle(&self, verdicts: &mut Verdicts) {
        for (name, own) in self.transports() {
            let pair = |loaded, idle| own.median(loaded).zip(own.median(idle));
            if self.office.is_constant() {
                let goal = format!("call delay with {name}");
                verdicts.at_most(format!("{goal}, added p50 ms"), own.median(Figure::AddedDelay(50)), 15.0);
                verdicts.at_most(format!("{goal}, added p99 ms"), own.median(Figure::AddedDelay(99)), 50.0);
                judge_shares(&goal, own, 75.0, verdicts);
            } else {
                let lost = pair(Figure::Score, Figure::IdleScore).map(|(loaded, idle)| idle - loaded);
                verdicts.at_most(format!("call on a varying link with {name}, MOS below the idle link's"), lost, 0.4);
            }
            let slowdown = pair(Figure::PageMs, Figure::IdlePageMs).map(|(loaded, idle)| loaded / idle);
            verdicts.at_most(format!("page time with {name} / that without transfers"), slowdown, 1.5);
        }
    }

    fn transports(&self) -> impl Iterator<Item = (&str, &Figures)> {
        self.methods.iter().filter_map(|(method, figures)| match method {
            Method::Arctic(name) => Some((*name, figures)),
            _ => None,
        })
    }
}

fn judge_shares(goal: &str, figures: &Figures, percent: f64, verdicts: &mut Verdicts) {
    for (way, direction) in DIRECTIONS.into_iter().enumerate() {
        verdicts.at_least(
            format!("{goal}, % that the transfers get {direction}"),
            figures.median(Figure::Share(way)),
            percent,
        );
    }
}
