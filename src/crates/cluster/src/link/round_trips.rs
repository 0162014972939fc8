//! Derives the timeouts of a link from its round trips.

use std::time::Duration;

/// The time without a response after which a peer counts as down is 1 s plus three RTTs, within these limits.
const PATIENCE_MIN: Duration = Duration::from_millis(1500);
const PATIENCE_MAX: Duration = Duration::from_secs(4);
/// Each sample reduces the remembered delay by this fraction of itself.
const FORGETTING: u32 = 16;

#[derive(Debug, Clone, Default)]
pub(super) struct RoundTrips {
    pub latest: Option<Duration>,
    /// A decaying maximum of the samples. It covers the retransmits of a lossy path and the queue of a full one.
    slowest: Duration,
}

impl RoundTrips {
    pub fn add(&mut self, sample: Duration) {
        self.allow_for(sample);
        self.latest = Some(sample);
    }

    /// Makes the timeouts cover a round trip, which may be of another channel than the one that requests take.
    pub fn allow_for(&mut self, sample: Duration) {
        // A response that waited through an outage says nothing about the path.
        self.slowest = sample.min(PATIENCE_MAX).max(self.slowest - self.slowest / FORGETTING);
    }

    pub fn slowest(&self) -> Duration {
        self.slowest
    }

    /// Returns the time without a response after which a path is suspect, and the link looks for another.
    pub fn probe_timeout(&self) -> Duration {
        self.patience() / 2
    }

    /// Returns the time without a response on any path after which the peer is down.
    pub fn patience(&self) -> Duration {
        match self.latest {
            Some(_) => (Duration::from_secs(1) + 3 * self.slowest).clamp(PATIENCE_MIN, PATIENCE_MAX),
            None => PATIENCE_MAX,
        }
    }
}
