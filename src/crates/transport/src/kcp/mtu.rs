//! Path MTU discovery, modelled on RFC 8899. A path may drop large datagrams silently, so datagrams stay small until a
//! larger probe is acknowledged. They become small again after several consecutive large datagrams are lost.

use super::{
    BASE_MTU_BYTES, COMMON_MTU_BYTES, PARITY_OVERHEAD_BYTES, PAYLOAD_MAX_BYTES, TAG_BYTES, datagram_bytes,
    header::LONG_BYTES,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The payload sizes that kcp's MTU discovery chooses from, smallest first. They fit any network, most tunnels,
/// Ethernet with IPv6 or PPPoE, and Ethernet with IPv4.
const PAYLOADS: [usize; 4] = [
    BASE_MTU_BYTES - LONG_BYTES - TAG_BYTES,
    COMMON_MTU_BYTES - LONG_BYTES - TAG_BYTES,
    PAYLOAD_MAX_BYTES - 20,
    PAYLOAD_MAX_BYTES,
];
const LARGEST: usize = PAYLOADS.len() - 1;
/// The number of consecutive lost large datagrams that indicates an MTU black hole.
const LOST_IN_A_ROW_MAX: u64 = 8;
/// The number of consecutive probe timeouts that indicates an MTU black hole. If all datagrams are large, no ACK
/// reveals their loss.
const TIMEOUTS_MAX: u32 = 2;
/// The initial interval between rounds of MTU probes. It doubles after each round, up to `PROBE_INTERVAL_MAX`.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(600);

pub(super) struct MtuDiscovery {
    /// The index in `PAYLOADS` of the largest payload size that MTU probing has confirmed.
    known: usize,
    /// The index in `PAYLOADS` of the size of the next MTU probe.
    probed: usize,
    probe_at: Mono,
    wait: Duration,
    /// The number of lost datagrams above the minimum size, for detecting an MTU black hole. It is reset when a
    /// datagram of at least `lost_bytes` is acknowledged.
    lost: u64,
    /// The size in bytes of the largest lost datagram that is counted in `lost`.
    lost_bytes: u64,
}

impl MtuDiscovery {
    pub fn new(now: Mono) -> Self {
        Self { known: 0, probed: LARGEST, probe_at: now, wait: PROBE_INTERVAL, lost: 0, lost_bytes: 0 }
    }

    /// Returns the maximum total size in bytes of the frames in one packet.
    pub fn payload_max(&self) -> usize {
        PAYLOADS[self.known]
    }

    /// Returns the maximum total size in bytes of the frames in a packet that parity may cover.
    pub fn source_max(&self) -> usize {
        self.payload_max() - PARITY_OVERHEAD_BYTES
    }

    /// Returns whether a datagram's size, as counted by `datagram_bytes`, is within the confirmed MTU.
    pub fn fits(&self, bytes: u64) -> bool {
        bytes <= datagram_bytes(self.payload_max())
    }

    pub fn probe_at(&self) -> Option<Mono> {
        (self.known < LARGEST).then_some(self.probe_at)
    }

    /// Returns the payload size of the next MTU probe, if one is due. Each round probes every unconfirmed size, largest
    /// first.
    pub fn poll_probe(&mut self, now: Mono) -> Option<usize> {
        self.probe_at().filter(|at| *at <= now)?;
        let payload = PAYLOADS[self.probed];
        self.probed -= 1;
        if self.probed <= self.known {
            (self.probed, self.probe_at) = (LARGEST, now + self.wait);
            self.wait = (self.wait * 2).min(PROBE_INTERVAL_MAX);
        }
        Some(payload)
    }

    /// Updates the MTU from the sizes of lost datagrams and the size of the largest newly acknowledged datagram.
    pub fn on_report(&mut self, now: Mono, lost: &[u64], arrived: u64) {
        for bytes in lost {
            if *bytes > datagram_bytes(PAYLOADS[0]) && self.fits(*bytes) {
                (self.lost, self.lost_bytes) = (self.lost + 1, self.lost_bytes.max(*bytes));
            }
        }
        let proven = PAYLOADS.iter().rposition(|payload| datagram_bytes(*payload) <= arrived);
        self.known = self.known.max(proven.unwrap_or(0));
        if arrived >= self.lost_bytes {
            (self.lost, self.lost_bytes) = (0, 0);
        } else if self.lost >= LOST_IN_A_ROW_MAX {
            *self = Self::new(now);
        }
    }

    /// Handles a probe timeout (PTO), and reduces the MTU if the timeouts indicate a black hole. `timeouts` is the
    /// number of consecutive timeouts.
    pub fn on_timeout(&mut self, now: Mono, timeouts: u32) {
        if timeouts >= TIMEOUTS_MAX && self.known > 0 {
            *self = Self::new(now + PROBE_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probes(mtu: &mut MtuDiscovery, ms: u64) -> Vec<u64> {
        std::iter::from_fn(|| mtu.poll_probe(Mono::from_ms(ms))).map(datagram_bytes).collect()
    }

    fn size(mtu: &MtuDiscovery) -> u64 {
        datagram_bytes(mtu.payload_max())
    }

    #[test]
    fn uses_large_datagrams_only_if_the_path_carries_them() {
        let at = Mono::from_ms;
        let mut mtu = MtuDiscovery::new(at(0));
        assert_eq!((size(&mtu), probes(&mut mtu, 0)), (1260, vec![1500, 1480, 1378]));
        mtu.on_report(at(10), &[1500, 1480], 1378);
        assert_eq!((size(&mtu), probes(&mut mtu, 999)), (1378, vec![]));
        assert_eq!((probes(&mut mtu, 1000), mtu.probe_at()), (vec![1500, 1480], Some(at(3000))));
        mtu.on_report(at(1010), &[], 1500);
        assert_eq!((size(&mtu), mtu.probe_at()), (1500, None));
        // Occasional losses happen on any path and do not reduce the MTU.
        mtu.on_report(at(1020), &[1500; 7], 0);
        mtu.on_report(at(1021), &[1500], 1500);
        mtu.on_report(at(1022), &[1500; 7], 1486);
        assert_eq!(size(&mtu), 1500);
        mtu.on_report(at(1023), &[1500], 1486);
        assert_eq!((size(&mtu), mtu.probe_at()), (1260, Some(at(1023))), "smaller datagrams do not confirm the MTU");
    }

    #[test]
    fn lost_probes_do_not_reduce_the_confirmed_mtu() {
        let mut mtu = MtuDiscovery::new(Mono::from_ms(0));
        mtu.on_report(Mono::from_ms(5), &[], 1378);
        mtu.on_report(Mono::from_ms(6), &[1500; 20], 61);
        assert_eq!(size(&mtu), 1378);
    }

    #[test]
    fn repeated_timeouts_reset_the_mtu_to_the_minimum() {
        let mut mtu = MtuDiscovery::new(Mono::from_ms(0));
        mtu.on_report(Mono::from_ms(5), &[], 1500);
        mtu.on_timeout(Mono::from_ms(6), 1);
        assert_eq!(size(&mtu), 1500);
        mtu.on_timeout(Mono::from_ms(7), 2);
        assert_eq!(size(&mtu), 1260);
    }
}
