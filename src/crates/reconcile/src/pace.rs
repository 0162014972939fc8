//! The timing and rate limits of the reconciler loop.

use super::source::Change;
use arctic_host::kernel::LIVENESS_REFRESH;
use std::time::Duration;
use tokio::time::Instant;

/// The length of the pause after a reconciler pass that a change triggered, as a multiple of that pass's duration.
/// Continuous changes therefore keep the loop busy for at most a quarter of the time, unless the pause reaches its
/// upper limit, `Pace::rest_longest`.
const REST_FACTOR: u32 = 3;

/// The timers of the reconciler loop (operations.md §2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// How long the reconciler loop waits for further changes to the desired state, so that a burst is handled in one
    /// pass.
    pub coalesce: Duration,
    /// The upper limit of the pause between reconciler passes during a burst of changes. Below this limit, the pause is
    /// `REST_FACTOR` times the duration of the last pass. The pause keeps a long burst from overloading the host, and
    /// does not delay an isolated change.
    pub rest_longest: Duration,
    /// The minimum interval between two checks of the service interfaces, which run when the kernel reports that a
    /// network interface has changed.
    pub links: Duration,
    /// The interval between full reconciler passes when nothing changes.
    pub resync: Duration,
    pub liveness: Duration,
    pub retry_first: Duration,
    pub retry_longest: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            coalesce: Duration::from_millis(50),
            rest_longest: Duration::from_secs(1),
            links: Duration::from_secs(1),
            resync: Duration::from_secs(60),
            liveness: LIVENESS_REFRESH,
            retry_first: Duration::from_secs(1),
            retry_longest: Duration::from_secs(60),
        }
    }
}

impl Pace {
    pub(super) fn retry(&self, failures: u32) -> Duration {
        let doubled = self.retry_first.saturating_mul(2u32.saturating_pow(failures.saturating_sub(1)));
        doubled.min(self.retry_longest)
    }
}

/// Whether a reconciler pass rewrites the nftables tables even if the kernel should already have the right rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rewrite {
    Always,
    /// Rewrites the nftables tables only if the rules have changed or the kernel is known to differ.
    IfChanged,
}

/// The change to the desired state that awaits a reconciler pass, and the time at which that pass is due.
#[derive(Default)]
pub(super) struct Changes {
    due: Option<(Instant, Change)>,
    resting_until: Option<Instant>,
}

impl Changes {
    pub(crate) fn note(&mut self, change: Change, coalesce: Duration, now: Instant) {
        let soonest = now + coalesce;
        let due = self.resting_until.map_or(soonest, |rested| rested.max(soonest));
        let (due, noted) = self.due.unwrap_or((due, change));
        self.due = Some((due, if change == Change::Asked { change } else { noted }));
    }
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.due.map(|(at, _)| at)
    }
    /// Removes and returns the change that awaits a reconciler pass, if there is one.
    pub(crate) fn take(&mut self) -> Option<Change> {
        self.due.take().map(|(_, change)| change)
    }
    /// Starts the pause that follows a reconciler pass that a change triggered.
    pub(crate) fn passed(&mut self, took: Duration, longest: Duration, now: Instant) {
        self.resting_until = Some(now + took.saturating_mul(REST_FACTOR).min(longest));
    }
}

/// Schedules a check of the service interfaces when the kernel reports that a network interface has changed. The checks
/// are rate-limited, because the agent's own changes to interfaces cause such reports too.
#[derive(Default)]
pub(super) struct LinkChecks {
    last: Option<Instant>,
    pub due: Option<Instant>,
}

impl LinkChecks {
    pub(crate) fn ask(&mut self, apart: Duration) {
        let soonest = self.last.map_or_else(Instant::now, |last| Instant::now().max(last + apart));
        self.due.get_or_insert(soonest);
    }
    pub(crate) fn done(&mut self) {
        *self = Self { last: Some(Instant::now()), due: None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_change_is_applied_at_once_and_a_burst_is_rate_limited() {
        let ms = Duration::from_millis;
        let (mut changes, mut now) = (Changes::default(), Instant::now());
        changes.note(Change::State, ms(50), now);
        assert_eq!(changes.due_at(), Some(now + ms(50)));
        for change in [Change::Asked, Change::State] {
            changes.note(change, ms(50), now + ms(20));
        }
        assert_eq!((changes.due_at(), changes.take()), (Some(now + ms(50)), Some(Change::Asked)), "one burst");
        assert_eq!(changes.due_at(), None);
        for (took, rest) in [(ms(100), ms(300)), (ms(900), ms(1000)), (ms(1), ms(50))] {
            now += ms(500);
            changes.passed(took, ms(1000), now);
            changes.note(Change::State, ms(50), now);
            assert_eq!(changes.due_at(), Some(now + rest), "after {took:?}");
            changes.take();
        }
        now += ms(5000);
        changes.note(Change::State, ms(50), now);
        assert_eq!(changes.due_at(), Some(now + ms(50)));
    }
}
