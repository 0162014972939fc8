//! Limits the handshake initiations that are decrypted. Anybody who knows this peer's public key can cause that work, so
//! strangers must not be able to use it up for the peers.
//!
//! The addresses of peers have a reserve of their own. All other initiations share one rate, and once that runs short,
//! each address gets only a small part of it.

use crate::recent::Recent;
use arctic_core::model::{Mono, TokenBucket};
use arctic_core::routing::source_prefix;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

/// The time that one initiation takes from the shared rate or from the reserve, which is 500 per second for each.
const TOTAL_INTERVAL: Duration = Duration::from_millis(2);
/// The time that one initiation takes from the rate of its address, which is 20 per second.
const ADDRESS_INTERVAL: Duration = Duration::from_millis(50);
/// Every rate allows a burst of this much time's worth of initiations.
const BURST: Duration = Duration::from_secs(2);
/// The capacity of the set of addresses at which peers have completed handshakes.
const PROVEN_MAX: usize = 8192;

pub(crate) struct HandshakeLimits {
    announced: BTreeSet<IpAddr>,
    proven: Recent<IpAddr>,
    shared: TokenBucket,
    reserve: TokenBucket,
    /// The buckets that are not full. Only an admitted initiation adds one, so the total rates bound their number.
    by_address: BTreeMap<IpAddr, TokenBucket>,
    pruned_at: Mono,
}

impl Default for HandshakeLimits {
    fn default() -> Self {
        Self::new()
    }
}

impl HandshakeLimits {
    pub(crate) fn new() -> Self {
        Self {
            announced: BTreeSet::new(),
            proven: Recent::new(PROVEN_MAX),
            shared: TokenBucket::default(),
            reserve: TokenBucket::default(),
            by_address: BTreeMap::new(),
            pruned_at: Mono::default(),
        }
    }

    pub(crate) fn set_announced(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.announced = addresses.into_iter().map(source_prefix).collect();
    }

    /// Records an address at which a trusted peer has been shown to receive.
    pub(crate) fn add_proven(&mut self, address: IpAddr) {
        self.proven.insert(source_prefix(address));
    }

    /// Returns whether an initiation from this address may be decrypted, and counts it if so.
    pub(crate) fn admit(&mut self, now: Mono, from: IpAddr) -> bool {
        if now - self.pruned_at >= BURST {
            self.by_address.retain(|_, bucket| !bucket.debt(now).is_zero());
            self.pruned_at = now;
        }
        let address = source_prefix(from);
        let is_peer = self.announced.contains(&address) || self.proven.contains(&address);
        let is_modest = self.by_address.get(&address).is_none_or(|bucket| bucket.debt(now) < BURST);
        // Many peers can share one address behind a NAT, so a peer's address may use all of the shared rate even above its own.
        let shared_max = if is_modest || is_peer { BURST } else { BURST / 2 };
        if is_peer && is_modest && self.reserve.debt(now) < BURST {
            self.reserve.take(now, TOTAL_INTERVAL);
        } else if self.shared.debt(now) < shared_max {
            self.shared.take(now, TOTAL_INTERVAL);
        } else {
            return false;
        }
        if is_modest {
            self.by_address.entry(address).or_default().take(now, ADDRESS_INTERVAL);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

    /// Sends 10,000 initiations per second for 10 s, and one per second from `PEER`. Returns how many of each were
    /// admitted.
    fn flood(limits: &mut HandshakeLimits, from: impl Fn(u32) -> IpAddr) -> (u32, u32) {
        let (mut flooded, mut of_peer) = (0, 0);
        for n in 1..=100_000 {
            let now = Mono::from_duration(Duration::from_micros(100) * n);
            flooded += u32::from(limits.admit(now, from(n)));
            of_peer += u32::from(n % 10_000 == 0 && limits.admit(now, PEER));
            assert!(limits.by_address.len() <= 2500);
        }
        (flooded, of_peer)
    }

    #[test]
    fn a_flood_from_one_address_or_prefix_leaves_room_for_unknown_addresses() {
        let sources: [fn(u32) -> IpAddr; 2] =
            [|_| [203, 0, 113, 9].into(), |n| Ipv6Addr::from_bits((0x2001_0db8 << 96) + u128::from(n)).into()];
        for from in sources {
            let (flooded, of_peer) = flood(&mut HandshakeLimits::new(), from);
            assert!(flooded <= 6000 && of_peer == 10, "{flooded} and {of_peer}");
        }
    }

    #[test]
    fn a_flood_from_many_addresses_leaves_room_for_the_addresses_of_peers() {
        let many = |n| IpAddr::V4(Ipv4Addr::from_bits((10 << 24) + n));
        let [mut unknown, mut announced, mut proven] = [(); 3].map(|()| HandshakeLimits::new());
        announced.set_announced([PEER]);
        proven.add_proven(PEER);
        assert_eq!(flood(&mut unknown, many).1, 0);
        for limits in [&mut announced, &mut proven] {
            let (flooded, of_peer) = flood(limits, many);
            assert!(flooded <= 6001 && of_peer == 10, "{flooded} and {of_peer}");
        }
    }

    #[test]
    fn a_flood_from_the_address_of_one_peer_leaves_room_for_the_others() {
        let (other, mut limits) = (IpAddr::from([192, 0, 2, 2]), HandshakeLimits::new());
        limits.set_announced([PEER, other]);
        let (flooded, of_peer) = flood(&mut limits, |_| other);
        assert!(flooded <= 6300 && of_peer == 10, "{flooded} and {of_peer}");
    }
}
