//! Simulates complete production nodes (harness B) with many seeds, and summarizes the results.

use super::{ChaosReport, FAULT_NAMES, Shape, run_part};
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

/// A sweep (a batch of simulation runs) with at least this many seeds fails unless every kind of fault had an effect in
/// some run.
const COVERAGE_FROM_SEEDS: u64 = 50;

/// The combined results of a sweep, which runs the simulation with many seeds.
#[derive(Debug, Clone, Default)]
pub struct Summary {
    pub seeds: u64,
    /// The simulated time of all runs added together, where each run counts once regardless of its number of nodes.
    pub simulated: Duration,
    /// Simulated time, summed over all nodes of all clusters.
    pub node_time: Duration,
    /// The real time that the sweep took, or zero if it was not measured.
    pub took: Duration,
    pub acknowledged: u64,
    pub slowest_convergence: Duration,
    pub fired: BTreeMap<&'static str, u64>,
    pub failed: Vec<ChaosReport>,
}

impl Summary {
    pub fn add(&mut self, outcome: ChaosReport) {
        self.seeds += 1;
        self.simulated += outcome.simulated;
        self.node_time += outcome.simulated * u32::try_from(outcome.nodes).unwrap_or(u32::MAX);
        self.acknowledged += outcome.acknowledged;
        self.slowest_convergence = self.slowest_convergence.max(outcome.converged_after);
        for (&fault_name, times) in &outcome.fired {
            *self.fired.entry(fault_name).or_default() += times;
        }
        if !outcome.violated.is_empty() {
            self.failed.push(outcome);
        }
    }

    /// Returns the kinds of fault that had no effect in any of the simulation runs, and that therefore went untested.
    pub fn never_fired(&self) -> Vec<&'static str> {
        FAULT_NAMES
            .into_iter()
            .filter(|fault_name| self.fired.get(fault_name).is_none_or(|times| *times == 0))
            .collect()
    }

    /// Returns whether the simulation runs passed: none violated an invariant and, if there were at least
    /// `COVERAGE_FROM_SEEDS` runs, every kind of fault had an effect.
    pub fn is_green(&self) -> bool {
        self.failed.is_empty() && (self.seeds < COVERAGE_FROM_SEEDS || self.never_fired().is_empty())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (fault_name, times) in &self.fired {
            writeln!(f, "fired       {times:>6} {fault_name}")?;
        }
        let hours = |time: Duration| time.as_secs_f64() / 3600.0;
        write!(f, "sim: seeds={} hours={:.1} failed={} tier=B", self.seeds, hours(self.simulated), self.failed.len())?;
        if !self.took.is_zero() {
            write!(f, " speedup={:.0}x", self.simulated.as_secs_f64() / self.took.as_secs_f64())?;
        }
        let (node_hours, slowest) = (hours(self.node_time), self.slowest_convergence.as_secs_f64());
        write!(f, " node_hours={node_hours:.1} acknowledged={} slowest_convergence={slowest:.1}s", self.acknowledged)
    }
}

/// Runs the seeds on `threads` threads, with each run on a single thread. Calls `done` with each result as it arrives.
pub fn sweep(
    seeds: impl IntoIterator<Item = u64, IntoIter: Send>,
    threads: usize,
    run: impl Fn(u64) -> ChaosReport + Sync,
    done: impl Fn(&ChaosReport) + Sync,
) -> Summary {
    let (seeds, summary) = (Mutex::new(seeds.into_iter()), Mutex::new(Summary::default()));
    let next = || seeds.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let outcome = run(seed);
                    done(&outcome);
                    summary.lock().unwrap_or_else(PoisonError::into_inner).add(outcome);
                }
            });
        }
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Narrows down a failed run by rerunning it without each fault in turn, and dropping the fault if the run still fails.
/// Returns the indices of the faults that remain.
pub fn shrink(failed: &ChaosReport, shape: Shape) -> Vec<usize> {
    let mut needed = failed.kept.clone();
    for candidate in failed.kept.iter().copied().rev() {
        let fewer: Vec<usize> = needed.iter().copied().filter(|n| *n != candidate).collect();
        if !run_part(failed.seed, shape, |n| fewer.contains(&n)).violated.is_empty() {
            needed = fewer;
        }
    }
    needed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn swept(seeds: u64, dead: Option<&str>) -> Summary {
        let fired: BTreeMap<_, _> =
            FAULT_NAMES.into_iter().map(|fault_name| (fault_name, u64::from(dead != Some(fault_name)))).collect();
        let mut summary = Summary::default();
        (0..seeds).for_each(|seed| summary.add(ChaosReport { seed, fired: fired.clone(), ..ChaosReport::default() }));
        summary
    }

    #[test]
    fn a_large_sweep_fails_if_a_kind_of_fault_never_fired() {
        assert!(swept(COVERAGE_FROM_SEEDS, None).is_green());
        assert!(
            swept(COVERAGE_FROM_SEEDS - 1, Some("old copy")).is_green(),
            "a small sweep need not cover every fault"
        );
        let dead = swept(COVERAGE_FROM_SEEDS, Some("old copy"));
        assert_eq!((dead.is_green(), dead.never_fired()), (false, vec!["old copy"]));
    }

    #[test]
    fn a_violated_invariant_fails_the_sweep() {
        let mut summary = swept(1, None);
        summary.add(ChaosReport { violated: vec!["D1".into()], ..ChaosReport::default() });
        assert!(!summary.is_green() && summary.failed.len() == 1);
    }
}
