//! Rate limits on received records, so that a flood from one peer never delays the records of other peers.
//!
//! A signed record is charged to its owner, whichever peer delivers it. A record with a bad signature or an untrusted
//! owner is charged to its sender. A record over the limit is rejected before its signature is verified, and a later
//! comparison fetches it again.

use super::{Gossip, Refusal, Reject};
use arctic_core::model::{Mono, PeerId, TokenBucket};
use std::{collections::BTreeMap, time::Duration};

/// The parameters of a token bucket: its burst size and refill rate.
#[derive(Debug, Clone, Copy)]
struct Limit {
    /// The position of this rate limit's token bucket in each peer's array of buckets.
    meter: usize,
    burst: u64,
    per_second: u32,
}

impl Limit {
    fn refill_time(self, tokens: u64) -> Duration {
        Duration::from_secs(tokens) / self.per_second
    }
}

/// The rate limit on the number of new records that gossip accepts for each owning peer. The burst is large because
/// many records arrive at once when a host joins or two clusters merge.
const OWNER_RECORDS: Limit = Limit { meter: 0, burst: 16_384, per_second: 100 };
const OWNER_BYTES: Limit = Limit { meter: 1, burst: 32 * 1024 * 1024, per_second: 512 * 1024 };
/// The rate limit on records with a bad signature from one sender. Honest peers never forward such records.
const FORGERIES: Limit = Limit { meter: 2, burst: 256, per_second: 5 };
/// The rate limit, per sending peer, on records whose owner is not trusted, whether or not their signatures are valid.
/// These are the `peer` records of new hosts and the remaining records of departed or removed peers. The burst allows
/// for joins and cluster merges.
const UNTRUSTED_RECORDS: Limit = Limit { meter: 3, burst: 16_384, per_second: 100 };
/// The rate limit on the bytes of gossip requests from one peer.
const RECEIVED_BYTES: Limit = Limit { meter: 4, burst: 32 * 1024 * 1024, per_second: 1024 * 1024 };
const LIMITS: [Limit; 5] = [OWNER_RECORDS, OWNER_BYTES, FORGERIES, UNTRUSTED_RECORDS, RECEIVED_BYTES];
/// The number of peers with rate-limit state at which gossip starts to free memory, by dropping the state of peers
/// whose token buckets have fully refilled.
const METERS_KEPT: usize = 256;

/// The token buckets of every peer that has recently used part of a gossip rate limit.
#[derive(Debug, Clone, Default)]
pub(super) struct Quotas {
    members: BTreeMap<PeerId, [TokenBucket; LIMITS.len()]>,
    /// The number of peers in `members` at which the rate limiter next drops those whose token buckets have fully
    /// refilled.
    prune_at: usize,
}

impl Quotas {
    fn allows(&self, member: PeerId, cost: u64, limit: Limit, now: Mono) -> bool {
        let bucket = self.members.get(&member).map_or_else(TokenBucket::default, |buckets| buckets[limit.meter]);
        bucket.wait(now, limit.refill_time(cost), limit.refill_time(limit.burst)).is_zero()
    }

    fn use_up(&mut self, member: PeerId, cost: u64, limit: Limit, now: Mono) {
        self.members.entry(member).or_default()[limit.meter].take(now, limit.refill_time(cost));
        if self.members.len() >= self.prune_at.max(METERS_KEPT) {
            self.members.retain(|_, buckets| buckets.iter().any(|bucket| bucket.full_at() > now));
            self.prune_at = self.members.len() * 2;
        }
    }

    /// Takes `cost` tokens from a peer's token bucket if the rate limit allows it, and returns whether it did.
    fn take(&mut self, member: PeerId, cost: u64, limit: Limit, now: Mono) -> bool {
        let has_capacity = self.allows(member, cost, limit, now);
        if has_capacity {
            self.use_up(member, cost, limit, now);
        }
        has_capacity
    }

    /// Returns whether the rate limits allow processing one more record of `owner` from `sender`.
    pub(crate) fn has_capacity(&self, sender: PeerId, owner: PeerId, bytes: usize, now: Mono) -> bool {
        self.allows(sender, 1, FORGERIES, now)
            && self.allows(owner, 1, OWNER_RECORDS, now)
            && self.allows(owner, bytes as u64, OWNER_BYTES, now)
    }

    /// Counts an accepted record of `bytes` bytes against the rate limit of its owner.
    pub(crate) fn charge(&mut self, owner: PeerId, bytes: usize, now: Mono) {
        self.use_up(owner, 1, OWNER_RECORDS, now);
        self.use_up(owner, bytes as u64, OWNER_BYTES, now);
    }

    pub(crate) fn charge_forgery(&mut self, sender: PeerId, now: Mono) {
        self.use_up(sender, 1, FORGERIES, now);
    }

    /// Counts one record with an untrusted owner against the rate limit of `sender`. Anybody can invent such owners,
    /// so a limit per owner would be useless.
    pub(crate) fn charge_untrusted(&mut self, sender: PeerId, now: Mono) -> Result<(), Refusal> {
        if self.take(sender, 1, UNTRUSTED_RECORDS, now) { Ok(()) } else { Err(Refusal::OverQuota) }
    }
}

impl Gossip {
    /// Counts a gossip request of `bytes` bytes against the sender's rate limit before the body is read. Fails if the
    /// sender is untrusted or over the limit.
    pub fn handle_arrival(&mut self, from: PeerId, bytes: usize, now: Mono) -> Result<(), Reject> {
        if !self.links.contains_key(&from) {
            return Err(Reject::NotTrusted);
        }
        if self.quotas.take(from, bytes as u64, RECEIVED_BYTES, now) { Ok(()) } else { Err(Reject::OverQuota) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_meter_refills_at_its_configured_rate() {
        let limit = Limit { meter: 0, burst: 10, per_second: 2 };
        let (mut quotas, member) = (Quotas::default(), PeerId::from_bytes([1; 16]));
        let start = Mono::from_ms(5_000);
        let mut taken = 0;
        for ms in (0..10_000).step_by(7) {
            let now = start + Duration::from_millis(ms);
            taken += u32::from(quotas.take(member, 1, limit, now));
        }
        assert!((28..=30).contains(&taken), "{taken}");
    }

    #[test]
    fn prunes_the_meters_of_idle_peers() {
        let mut quotas = Quotas::default();
        let mut rng = arctic_core::model::Rng::from_seed([1; 32]);
        for n in 0..2_000 {
            let member = PeerId::mint(arctic_core::model::UnixTime::from_ms(n), &mut rng);
            quotas.charge(member, 100, Mono::from_ms(n * 1_000));
        }
        assert!(quotas.members.len() <= METERS_KEPT, "{}", quotas.members.len());
    }
}
