//! Access to the private parts of the tunnel, for the fuzz targets.

pub use super::wireguard::fuzzing::WireGuardPeer;

use super::{repair::Repair, wireguard::MessageId};
use arctic_core::model::Mono;

/// The forward error correction of one end of a tunnel, without the encryption around it. A message is identified by the
/// index of its session and its counter.
pub struct RepairEnd(Repair);

impl Default for RepairEnd {
    fn default() -> Self {
        let mut repair = Repair::default();
        repair.peer_supports = true;
        Self(repair)
    }
}

impl RepairEnd {
    /// Records a sent packet, and returns the parity message that follows it, if there is one.
    pub fn sent(&mut self, now: Mono, (index, number): (u32, u64), packet: &[u8]) -> Option<Vec<u8>> {
        self.0.sent(now, MessageId { index, number }, packet)
    }

    /// Builds and returns the parity messages whose timers have expired, and clears those timers.
    pub fn due(&mut self, now: Mono) -> Vec<Vec<u8>> {
        self.0.due(now)
    }

    /// Returns whether a parity message may be sent with this session index and counter, which requires the same
    /// WireGuard session as the packets that it covers.
    pub fn goes_with(&mut self, (index, number): (u32, u64)) -> bool {
        self.0.goes_with(MessageId { index, number })
    }

    /// Takes a decrypted message, and returns the lost packets that it recovers.
    pub fn arrived(&mut self, now: Mono, (index, number): (u32, u64), message: &[u8]) -> Vec<Vec<u8>> {
        let mut recovered = vec![];
        self.0.arrived(now, MessageId { index, number }, message, &mut recovered);
        recovered
    }

    /// Builds the report of the measured packet loss rate for the other end of the tunnel, if one is due.
    pub fn report(&mut self, now: Mono) -> Option<[u8; 3]> {
        self.0.report(now)
    }
}
