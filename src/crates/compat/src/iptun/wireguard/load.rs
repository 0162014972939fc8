//! Limits the handshake messages that get a Diffie-Hellman operation, so that a flood crowds out no peer (§5.3).
//!
//! Under load every sender must prove its address with a cookie. Each proven address then has a limit, and the addresses
//! of peers have a share that strangers cannot use.

use arctic_core::model::Mono;
use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

/// The interval to which all limits apply.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of handshake messages from all senders together above which the tunnel is under load.
const UNPROVEN_MAX: u32 = 100;
const PER_ADDRESS_MAX: u32 = 20;
const STRANGERS_MAX: u32 = 200;
const PEERS_MAX: u32 = 600;

#[derive(Default)]
pub struct Load {
    since: Mono,
    messages: u32,
    was_loaded: bool,
    /// The messages that were admitted under load. The two totals bound the size of the map.
    by_address: BTreeMap<(bool, IpAddr), u32>,
    of_strangers: u32,
    of_peers: u32,
}

impl Load {
    /// Counts a handshake message with a valid mac1, and returns whether it needs a cookie.
    pub fn count(&mut self, now: Mono) -> bool {
        if now - self.since >= INTERVAL {
            let was_loaded = self.messages > UNPROVEN_MAX && now - self.since < 2 * INTERVAL;
            *self = Self { since: now, was_loaded, ..Self::default() };
        }
        self.messages = self.messages.saturating_add(1);
        self.is_high()
    }

    pub fn is_high(&self) -> bool {
        self.was_loaded || self.messages > UNPROVEN_MAX
    }

    /// Returns whether a message from a proven address may be processed under load.
    pub fn admit(&mut self, from: IpAddr, is_of_peer: bool) -> bool {
        let (total, max) =
            if is_of_peer { (&mut self.of_peers, PEERS_MAX) } else { (&mut self.of_strangers, STRANGERS_MAX) };
        if *total >= max {
            return false;
        }
        // One IPv6 host usually has a whole /64.
        let sender = match from {
            IpAddr::V6(ip) if !is_of_peer => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
            ip => ip,
        };
        let count = self.by_address.entry((is_of_peer, sender)).or_default();
        let is_admitted = *count < PER_ADDRESS_MAX;
        *count += u32::from(is_admitted);
        *total += u32::from(is_admitted);
        is_admitted
    }
}
