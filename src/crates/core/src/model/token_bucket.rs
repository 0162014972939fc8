use super::Mono;
use std::time::Duration;

/// A token bucket, stored as the time at which it will be full again. It begins full.
///
/// Tokens are measured by the time in which they are refilled. At ten requests per second, a request costs 100 ms, and a
/// burst of 30 requests is a debt of 3 s. The caller chooses how much debt it allows.
#[derive(Debug, Clone, Copy, Default)]
pub struct TokenBucket {
    full_at: Mono,
}

impl TokenBucket {
    #[inline]
    pub fn take(&mut self, now: Mono, cost: Duration) {
        self.full_at = self.full_at.max(now) + cost;
    }

    /// Returns the time until the bucket is full again.
    #[inline]
    pub fn debt(self, now: Mono) -> Duration {
        self.full_at - now
    }

    /// Returns how long to wait until `cost` can be taken without a debt of more than `burst`.
    pub fn wait(self, now: Mono, cost: Duration, burst: Duration) -> Duration {
        (self.debt(now) + cost).saturating_sub(burst)
    }

    /// Forgives the debt that exceeds `max`.
    #[inline]
    pub fn cap_debt(&mut self, now: Mono, max: Duration) {
        self.full_at = self.full_at.min(now + max);
    }

    pub fn full_at(self) -> Mono {
        self.full_at
    }
}
