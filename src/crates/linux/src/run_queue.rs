//! Reads how long this process's threads have waited for a processor, from the kernel's `schedstat`.

use arctic_core::model::{CollectMap, OrderBy};
use std::{collections::BTreeMap, ffi::OsString, fs, path::Path, time::Duration};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RunDelay {
    /// The time in which a thread was ready to run, but had no processor.
    pub waited: Duration,
    /// How often it then got one.
    pub runs: u64,
}

/// The totals of each thread. The process's own file covers only its first thread.
pub struct RunDelays(BTreeMap<OsString, RunDelay>);

impl RunDelays {
    /// A kernel without `CONFIG_SCHED_INFO` reports nothing.
    pub fn read() -> Self {
        Self::read_from(Path::new("/proc/self/task"))
    }

    fn read_from(threads: &Path) -> Self {
        let threads = fs::read_dir(threads).into_iter().flatten().flatten();
        Self(threads.filter_map(|thread| Some((thread.file_name(), read_thread(&thread.path())?))).collect_map())
    }

    /// Returns what the two threads that have waited longest have added together. A flow and its session need no more than
    /// two, and the short waits of many threads would add up to a long one.
    pub fn since(&self, earlier: &Self) -> RunDelay {
        let mut added = Vec::from_iter(self.0.iter().map(|(thread, now)| {
            let before = earlier.0.get(thread).copied().unwrap_or_default();
            RunDelay { waited: now.waited.saturating_sub(before.waited), runs: now.runs.saturating_sub(before.runs) }
        }));
        added.order_by_key(|delay| delay.waited);

        let longest = &added[added.len().saturating_sub(2)..];
        RunDelay {
            waited: longest.iter().map(|delay| delay.waited).sum(),
            runs: longest.iter().map(|delay| delay.runs).sum(),
        }
    }
}

fn read_thread(thread: &Path) -> Option<RunDelay> {
    let text = fs::read_to_string(thread.join("schedstat")).ok()?;
    let mut fields = text.split_whitespace().skip(1).map(|field| field.parse().ok());
    Some(RunDelay { waited: Duration::from_nanos(fields.next()??), runs: fields.next()?? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(threads: &[(&str, &str)]) -> RunDelays {
        let root = tempfile::tempdir().unwrap();
        for (thread, text) in threads {
            fs::create_dir(root.path().join(thread)).unwrap();
            fs::write(root.path().join(thread).join("schedstat"), text).unwrap();
        }
        RunDelays::read_from(root.path())
    }

    #[test]
    fn the_two_longest_waits_count_and_a_thread_that_has_ended_takes_nothing_away() {
        let before = delays(&[("1", "5 10 1\n"), ("2", "5 100 2\n"), ("3", "5 9000 90\n")]);
        let after = delays(&[("1", "6 20 2\n"), ("2", "9 400 5\n"), ("4", "1 50 1\n"), ("5", "")]);
        assert_eq!(after.since(&before), RunDelay { waited: Duration::from_nanos(350), runs: 4 });
    }
}
