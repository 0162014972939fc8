//! Tells from the kernel's scheduler statistics whether the processors, rather than the link, limited a measurement.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use netns_tests::wan::Wan;

/// A thread that is running, or waiting to run, for this share of the time is a bottleneck.
const BUSY_MAX: f64 = 0.8;
/// An emulator that waits this long for a processor on average reads packets in bursts, which overflow a short queue.
/// On the link `shallow`, waits of 0.07 ms did no harm, and waits of 0.85 ms cost a quarter of the throughput.
const EMULATOR_WAIT_MAX: Duration = Duration::from_micros(400);

/// A thread's `schedstat`.
#[derive(Clone, Copy, Default)]
struct Times {
    running: Duration,
    waiting: Duration,
    turns: u64,
}

impl Times {
    fn of(thread: &Path) -> Result<Times> {
        let file = thread.join("schedstat");
        let text = fs::read_to_string(&file).with_context(|| format!("reading {}", file.display()))?;
        let numbers = text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        let [running, waiting, turns] = numbers[..] else { bail!("{} does not hold three numbers", file.display()) };
        Ok(Times { running: Duration::from_nanos(running), waiting: Duration::from_nanos(waiting), turns })
    }

    fn busy(self) -> Duration {
        self.running + self.waiting
    }
}

/// The scheduler statistics of the WAN emulator and of the gateways' programs at one instant.
pub(crate) struct Sample {
    at: Instant,
    emulator: Times,
    threads: BTreeMap<PathBuf, Times>,
}

impl Sample {
    pub(crate) fn take(wan: &Wan, processes: &[u32]) -> Result<Sample> {
        let emulator = Times::of(Path::new(&format!("/proc/self/task/{}", wan.thread_id())))?;
        let mut threads = BTreeMap::new();
        for process in processes {
            // A thread may exit between the listing and the reading.
            let listed = fs::read_dir(format!("/proc/{process}/task"))?.flatten().map(|thread| thread.path());
            threads.extend(listed.filter_map(|thread| Times::of(&thread).ok().map(|times| (thread, times))));
        }
        Ok(Sample { at: Instant::now(), emulator, threads })
    }

    /// Returns how close the processors came to limiting the measurement since `before`. From 1 on, they limited it.
    pub(crate) fn contention_since(&self, before: &Sample) -> f64 {
        let earlier = |thread| before.threads.get(thread).copied().unwrap_or_default();
        let threads = self.threads.iter().map(|(thread, times)| times.busy().saturating_sub(earlier(thread).busy()));
        let busiest = threads.fold(self.emulator.busy() - before.emulator.busy(), Duration::max);
        let turns = (self.emulator.turns - before.emulator.turns).max(1);
        let wait = (self.emulator.waiting - before.emulator.waiting).div_f64(turns as f64);
        f64::max(busiest.div_duration_f64(self.at - before.at) / BUSY_MAX, wait.div_duration_f64(EMULATOR_WAIT_MAX))
    }
}
