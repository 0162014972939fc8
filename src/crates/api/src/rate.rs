//! API rate limits per source address (api.md §2), as token buckets in a bounded table. It does no I/O, and time is an
//! argument.

use arctic_cluster::handshake::SourcePrefix;
use arctic_core::model::{Mono, TokenBucket};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// The maximum number of token buckets in the rate limiter. At the limit, buckets that have refilled completely are
/// evicted first, and then the least recently used bucket.
const SOURCES_MAX: usize = 4096;

/// The kinds of API request that have separate rate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RateClass {
    Token,
    Bootstrap,
    Handshake,
    RecoveryFailure,
}

impl RateClass {
    /// Returns the parameters of this rate limit's token bucket: the time in which one token is refilled, and the burst
    /// size in requests.
    fn budget(self) -> (Duration, u32) {
        match self {
            Self::Token | Self::Bootstrap | Self::Handshake => (Duration::from_millis(100), 30),
            Self::RecoveryFailure => (Duration::from_secs(12), 5),
        }
    }
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Token => "token requests",
            Self::Bootstrap => "bootstrap requests",
            Self::Handshake => "handshake requests",
            Self::RecoveryFailure => "wrong recovery tokens",
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: TokenBucket,
    touched: Mono,
}

#[derive(Debug, Default)]
pub(super) struct RateTable {
    buckets: BTreeMap<(RateClass, SourcePrefix), Bucket>,
}

impl RateTable {
    /// Charges one request to the rate limit of the address `source`. If its token bucket is empty, returns the time
    /// until the next request is allowed.
    pub(super) fn take(&mut self, class: RateClass, source: IpAddr, now: Mono) -> Result<(), Duration> {
        let wait = self.wait(class, source, now);
        if wait > Duration::ZERO {
            return Err(wait);
        }
        let key = (class, SourcePrefix::from(source));
        if !self.buckets.contains_key(&key) && self.buckets.len() >= SOURCES_MAX {
            self.evict(now);
        }
        let bucket = self.buckets.entry(key).or_insert(Bucket { tokens: TokenBucket::default(), touched: now });
        bucket.tokens.take(now, class.budget().0);
        bucket.touched = now;
        Ok(())
    }

    /// Returns how long the address `source` must wait before the rate limit allows its next request, or zero if it
    /// need not wait.
    pub(super) fn wait(&self, class: RateClass, source: IpAddr, now: Mono) -> Duration {
        let (interval, burst) = class.budget();
        let Some(bucket) = self.buckets.get(&(class, SourcePrefix::from(source))) else { return Duration::ZERO };
        bucket.tokens.wait(now, interval, interval * burst)
    }

    fn evict(&mut self, now: Mono) {
        self.buckets.retain(|_, b| b.tokens.full_at() > now);
        if self.buckets.len() >= SOURCES_MAX
            && let Some(oldest) = self.buckets.iter().min_by_key(|(_, b)| b.touched).map(|(k, _)| *k)
        {
            self.buckets.remove(&oldest);
        }
    }
}

/// Rounds a wait up to whole seconds for `Retry-After`, with a minimum of 1.
pub(super) fn retry_after_s(wait: Duration) -> u64 {
    wait.as_secs() + u64::from(wait.subsec_nanos() > 0 || wait.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));

    #[test]
    fn allows_a_burst_of_thirty_and_then_ten_requests_per_second() {
        let mut table = RateTable::default();
        let now = Mono::from_ms(5_000);
        assert!((0..30).all(|_| table.take(RateClass::Token, A, now).is_ok()));
        assert_eq!(table.take(RateClass::Token, A, now), Err(Duration::from_millis(100)));
        assert!(table.take(RateClass::Handshake, A, now).is_ok());
        let second = (0..1000).filter(|ms| table.take(RateClass::Token, A, now + Duration::from_millis(*ms)).is_ok());
        assert_eq!(second.count(), 9);
        assert_eq!(retry_after_s(Duration::from_millis(100)), 1);
    }

    #[test]
    fn groups_ipv6_sources_by_64_prefix_and_treats_mapped_addresses_as_ipv4() {
        let ip = |s: &str| SourcePrefix::from(s.parse::<IpAddr>().unwrap());
        assert_eq!(ip("fd00::1"), ip("fd00::ffff:1"));
        assert_ne!(ip("fd00::1"), ip("fd00:0:0:1::1"));
        assert_eq!(ip("::ffff:10.0.0.1"), ip("10.0.0.1"));
    }

    #[test]
    fn the_table_is_bounded() {
        let mut table = RateTable::default();
        for n in 0..5_000u32 {
            let _within_budget = table.take(RateClass::Token, IpAddr::V4(n.into()), Mono::from_ms(1));
        }
        assert!(table.buckets.len() <= SOURCES_MAX);
    }

    proptest! {
        #[test]
        fn no_time_window_exceeds_the_burst_plus_the_rate(gaps in prop::collection::vec(0u64..400, 1..300)) {
            let mut table = RateTable::default();
            let (mut now, mut passed) = (Mono::from_ms(0), Vec::new());
            for gap in gaps {
                now = now + Duration::from_millis(gap);
                if table.take(RateClass::Token, A, now).is_ok() {
                    passed.push(now.since_start().as_millis() as u64);
                }
            }
            for (i, from) in passed.iter().enumerate() {
                for (n, to) in passed[i..].iter().enumerate() {
                    prop_assert!(n as u64 <= 30 + (to - from) / 100);
                }
            }
        }
    }
}
