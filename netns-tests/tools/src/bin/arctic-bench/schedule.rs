//! Runs several measurements at the same time, as far as the processors allow.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow};

/// The time between two starts. Building a laboratory starts many programs, and their load should not add up.
const START_INTERVAL: Duration = Duration::from_millis(400);

/// Calls `measure` for each job, and returns the results in the order of the jobs.
///
/// `load` estimates how many processors a job keeps busy. Jobs run together while the sum of their loads is at most
/// `limit`, and a job that exceeds the limit runs alone. The heaviest jobs start first, so that light ones fill the gaps.
pub(crate) fn run<J: Sync, T: Send>(
    jobs: &[J],
    limit: f64,
    load: impl Fn(&J) -> f64,
    measure: impl Fn(&J) -> Result<T> + Sync,
) -> Vec<Result<T>> {
    let loads: Vec<f64> = jobs.iter().map(load).collect();
    let mut waiting: Vec<usize> = (0..jobs.len()).collect();
    waiting.sort_by(|a, b| loads[*b].total_cmp(&loads[*a]));
    let (mut running, mut results) = (Vec::<usize>::new(), vec![]);
    let (ended, endings) = mpsc::channel();
    thread::scope(|scope| {
        while results.len() < jobs.len() {
            let free = limit - running.iter().map(|job| loads[*job]).sum::<f64>();
            if let Some(next) = waiting.iter().position(|job| running.is_empty() || loads[*job] <= free) {
                let (job, measure, ended) = (waiting.remove(next), &measure, ended.clone());
                running.push(job);
                scope.spawn(move || {
                    // The harness panics when a wait times out, and the other measurements must go on.
                    let result = catch_unwind(AssertUnwindSafe(|| measure(&jobs[job])));
                    let result = result.unwrap_or_else(|_| Err(anyhow!("the measurement panicked")));
                    ended.send((job, result)).expect("the receiver outlives the scope");
                });
                thread::sleep(START_INTERVAL);
            } else {
                let (job, result) = endings.recv().expect("this thread holds a sender");
                running.retain(|other| *other != job);
                results.push((job, result));
            }
        }
    });
    results.sort_by_key(|(job, _)| *job);
    results.into_iter().map(|(_, result)| result).collect()
}
