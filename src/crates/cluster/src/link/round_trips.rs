//! Derives the timeouts of a link from its round trips.

use std::time::Duration;

/// The time without a response after which a peer counts as down is 1 s plus three RTTs, within these limits.
const PATIENCE_MIN: Duration = Duration::from_millis(1500);
const PATIENCE_MAX: Duration = Duration::from_secs(4);
/// Each new RTT sample first shrinks the remembered maximum, `slowest`, by 1/16.
const FORGETTING: u32 = 16;
const RECENT_SAMPLES: usize = 8;

#[derive(Debug, Clone, Default)]
pub(super) struct RoundTrips {
    pub latest: Option<Duration>,
    /// A decaying maximum of the samples. It covers the retransmits of a lossy path and the queue of a full one.
    slowest: Duration,
    recent: [Option<Duration>; RECENT_SAMPLES],
}

impl RoundTrips {
    pub(crate) fn add(&mut self, sample: Duration) {
        self.allow_for(sample);
        self.latest = Some(sample);
        self.recent.rotate_right(1);
        self.recent[0] = Some(sample);
    }

    pub(crate) fn shortest(&self) -> Option<Duration> {
        self.recent.iter().flatten().min().copied()
    }

    /// Raises the timeouts to cover an RTT sample without making it the latest RTT, as it may come from a channel that is not in
    /// use.
    pub(crate) fn allow_for(&mut self, sample: Duration) {
        // Cap the sample, because a response that was delayed by an outage says nothing about the path's RTT.
        self.slowest = sample.min(PATIENCE_MAX).max(self.slowest - self.slowest / FORGETTING);
    }

    pub(crate) fn slowest(&self) -> Duration {
        self.slowest
    }

    /// Returns the time without a response after which a path is suspect, and the link looks for another.
    pub(crate) fn probe_timeout(&self) -> Duration {
        self.patience() / 2
    }

    /// Returns the time without a response on any path after which the peer is down.
    pub(crate) fn patience(&self) -> Duration {
        match self.latest {
            Some(_) => (Duration::from_secs(1) + 3 * self.slowest).clamp(PATIENCE_MIN, PATIENCE_MAX),
            None => PATIENCE_MAX,
        }
    }
}
