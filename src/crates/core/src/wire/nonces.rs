//! The nonces of peer-signed requests (api.md §2). The sender creates them and the receiver remembers them, so that a
//! request cannot be replayed.
//!
//! The memory is bounded, but it does not limit the rate of requests. When it is full, it forgets the oldest nonce and
//! from then on rejects every request that was signed no later than the forgotten one. A replay is still never
//! accepted, and a legitimate request is rejected only if thousands of later requests have overtaken it.

use super::request::NONCE_MEMORY;
use crate::model::{Mono, PeerId, Rng, UnixTime};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const NONCE_BYTES: usize = 16;
/// The maximum number of nonces of one peer's signed requests that are remembered to detect replays.
pub const NONCES_PER_PEER_MAX: usize = 8192;

/// Creates the nonce that protects one peer-signed request against replay.
pub fn mint_nonce(rng: &mut Rng) -> [u8; NONCE_BYTES] {
    rng.bytes()
}

/// Why a peer-signed request was rejected as a possible replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NonceRefusal {
    #[error("this signed request was seen before")]
    Seen,
    /// The request may be a replay: so many requests have arrived since it was signed that its nonce may have been
    /// evicted from the cache.
    #[error("too many signed requests")]
    TooMany,
}

/// The cache of the nonces of authenticated requests from peers, which detects replays. Its size limit is per peer, so
/// that no peer can evict the nonces of others.
#[derive(Debug, Default)]
pub struct NonceMemory {
    seen: BTreeMap<PeerId, Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    nonces: BTreeSet<[u8; NONCE_BYTES]>,
    /// The arrival time, signing time and nonce of each peer-signed request that is remembered to detect replays.
    by_age: VecDeque<(Mono, UnixTime, [u8; NONCE_BYTES])>,
    /// The latest arrival time and the latest signing time of the requests that were evicted from a peer's full replay
    /// cache. Replays of those requests can no longer be recognized, so every request that was signed at or before that
    /// signing time is rejected.
    forgotten: Option<(Mono, UnixTime)>,
}

impl NonceMemory {
    /// Checks and remembers a nonce like [`Self::take_signed`], for a request without a signing time. Once the sender's
    /// replay cache is full, all of that sender's requests are rejected until entries expire, because no timestamp can
    /// rule out a replay.
    pub fn take(&mut self, sender: PeerId, nonce: [u8; NONCE_BYTES], now: Mono) -> Result<(), NonceRefusal> {
        self.take_signed(sender, nonce, UnixTime::MAX, now)
    }

    /// Rejects a peer-signed request whose nonce may have been seen before, and otherwise remembers the nonce. The
    /// caller must have verified the signature, which covers `signed_at`.
    pub fn take_signed(
        &mut self,
        sender: PeerId,
        nonce: [u8; NONCE_BYTES],
        signed_at: UnixTime,
        now: Mono,
    ) -> Result<(), NonceRefusal> {
        let seen = self.seen.entry(sender).or_default();
        while let Some((at, _, nonce)) = seen.by_age.front().copied()
            && now.saturating_since(at) > NONCE_MEMORY
        {
            seen.by_age.pop_front();
            seen.nonces.remove(&nonce);
        }
        seen.forgotten.take_if(|(at, _)| now.saturating_since(*at) > NONCE_MEMORY);
        if seen.forgotten.is_some_and(|(_, latest)| signed_at <= latest) {
            return Err(NonceRefusal::TooMany);
        }
        if !seen.nonces.insert(nonce) {
            return Err(NonceRefusal::Seen);
        }
        seen.by_age.push_back((now, signed_at, nonce));
        if seen.by_age.len() >= NONCES_PER_PEER_MAX
            && let Some((at, signed_at, nonce)) = seen.by_age.pop_front()
        {
            seen.nonces.remove(&nonce);
            seen.forgotten = Some((at, seen.forgotten.map_or(signed_at, |(_, latest)| latest.max(signed_at))));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nonce_is_accepted_only_once_while_it_is_remembered() {
        let mut rng = Rng::from_seed([1; 32]);
        let (peer, nonce) = (PeerId::mint(UnixTime::from_secs(1), &mut rng), mint_nonce(&mut rng));
        let mut memory = NonceMemory::default();
        assert_eq!(memory.take(peer, nonce, Mono::from_ms(0)), Ok(()));
        assert_eq!(memory.take(peer, nonce, Mono::from_ms(120_000)), Err(NonceRefusal::Seen));
        assert_eq!(memory.take(peer, nonce, Mono::from_ms(120_001)), Ok(()));
    }

    #[test]
    fn the_nonce_limit_of_one_peer_does_not_affect_other_peers() {
        let mut rng = Rng::from_seed([1; 32]);
        let peers = [1, 2].map(|s| PeerId::mint(UnixTime::from_secs(s), &mut rng));
        let mut memory = NonceMemory::default();
        let at = Mono::from_ms(0);
        let taken = (0..10_000).filter(|_| memory.take(peers[0], mint_nonce(&mut rng), at).is_ok()).count();
        assert_eq!(taken, NONCES_PER_PEER_MAX);
        assert_eq!(memory.take(peers[1], mint_nonce(&mut rng), at), Ok(()));
        assert_eq!(memory.take(peers[0], mint_nonce(&mut rng), Mono::from_ms(120_001)), Ok(()));
    }

    #[test]
    fn a_flood_of_fresh_requests_is_accepted_and_none_can_be_replayed() {
        let mut rng = Rng::from_seed([1; 32]);
        let peer = PeerId::mint(UnixTime::from_secs(1), &mut rng);
        let mut memory = NonceMemory::default();
        let mut served = Vec::new();
        // A thousand requests a second, each delayed by up to 2.5 s, so that they arrive out of order.
        for ms in 5_000..35_000 {
            let (nonce, signed_at) = (mint_nonce(&mut rng), UnixTime::from_ms(ms - rng.below(2_500)));
            assert_eq!(memory.take_signed(peer, nonce, signed_at, Mono::from_ms(ms)), Ok(()), "at {ms} ms");
            served.push((nonce, signed_at));
        }
        assert!(memory.seen[&peer].nonces.len() <= NONCES_PER_PEER_MAX);
        for (nonce, signed_at) in served {
            assert!(memory.take_signed(peer, nonce, signed_at, Mono::from_ms(35_000)).is_err());
        }
    }
}
