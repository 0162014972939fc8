//! Judges a scenario by a percentile of its runs over consecutive seeds.
//!
//! Any change to the sender changes the course of every seed, so one chosen seed says little about it.

use std::{fmt::Display, ops::RangeInclusive};

pub(super) const SEEDS: RangeInclusive<u64> = 1..=20;
/// For the tests that have many cases, or whose runs are costly.
pub(super) const FEWER_SEEDS: RangeInclusive<u64> = 1..=10;

/// The outcomes of one case.
pub(super) struct Runs<T> {
    case: String,
    /// Each outcome with its seed.
    outcomes: Vec<(u64, T)>,
}

/// A bound on one figure, which nine runs in ten must keep unless another share is given.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    side: Side,
    bound: f64,
    percent: usize,
    /// What the percentile must keep instead of a bound that Arctic misses.
    guard: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
enum Side {
    AtLeast,
    AtMost,
}

pub(super) fn at_least(bound: f64) -> Goal {
    Goal { side: Side::AtLeast, bound, percent: 90, guard: None }
}

pub(super) fn at_most(bound: f64) -> Goal {
    Goal { side: Side::AtMost, ..at_least(bound) }
}

impl Goal {
    pub(crate) fn in_percent(self, percent: usize) -> Goal {
        Goal { percent, ..self }
    }

    /// For a fault that only some seeds provoke, and that a lower percentile would overlook.
    pub(crate) fn in_every_run(self) -> Goal {
        self.in_percent(100)
    }

    /// States that Arctic misses this goal, and only guards the measured percentile against regression. docs/benchmarks.md must
    /// list the goal as missed.
    pub(crate) fn missed_with(self, measured: f64) -> Goal {
        Goal { guard: Some(measured), ..self }
    }
}

impl Side {
    fn keeps(self, figure: f64, bound: f64) -> bool {
        match self {
            Side::AtLeast => figure >= bound,
            Side::AtMost => figure <= bound,
        }
    }
}

impl<T> Runs<T> {
    pub(crate) fn of(case: impl Display, seeds: RangeInclusive<u64>, mut run: impl FnMut(u64) -> T) -> Runs<T> {
        Runs { case: case.to_string(), outcomes: seeds.map(|seed| (seed, run(seed))).collect() }
    }

    /// Asserts the goal's percentile of a figure, by the nearest rank. It also prints the result, which `--nocapture` shows.
    #[track_caller]
    pub(crate) fn assert_percentile(&self, name: &str, goal: Goal, figure: impl Fn(&T) -> f64) {
        let Goal { side, bound, percent, guard } = goal;
        let mut best_first = Vec::from_iter(self.outcomes.iter().map(|(seed, outcome)| (*seed, figure(outcome))));
        assert!(best_first.iter().all(|(_, figure)| !figure.is_nan()), "{}: {name}: {best_first:?}", self.case);
        best_first.sort_by(|(_, one), (_, other)| match side {
            Side::AtLeast => other.total_cmp(one),
            Side::AtMost => one.total_cmp(other),
        });

        let runs = best_first.len();
        let (_, percentile) = best_first[(runs * percent).div_ceil(100) - 1];
        let met = best_first.iter().filter(|(_, figure)| side.keeps(*figure, bound)).count();
        let result = format!(
            "{}: {name}: {percent} % of the runs reach {percentile:.3}, and {met} of {runs} meet the goal {side:?}({bound:.3})",
            self.case
        );
        println!("{result}");

        let required = guard.unwrap_or(bound);
        assert!(side.keeps(percentile, required), "{result}. The test requires {required}. By seed: {best_first:.3?}");
    }
}
