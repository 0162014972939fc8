//! Path MTU discovery, modelled on RFC 8899. A path may drop large datagrams silently, so datagrams stay small until a
//! larger probe is acknowledged.
//!
//! Congestion and outages lose large datagrams too, so such losses only start a [`Verification`]. The MTU falls if its
//! probes keep getting lost while small datagrams arrive.

use super::{
    BASE_MTU_BYTES, COMMON_MTU_BYTES, LONG_HEADER_BYTES, PARITY_OVERHEAD_BYTES, PAYLOAD_MAX_BYTES, TAG_BYTES,
    datagram_bytes,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The payload sizes that kcp's MTU discovery chooses from, smallest first. They fit any network, most tunnels,
/// Ethernet with IPv6 or PPPoE, and Ethernet with IPv4.
const PAYLOADS: [usize; 4] = [
    BASE_MTU_BYTES - LONG_HEADER_BYTES - TAG_BYTES,
    COMMON_MTU_BYTES - LONG_HEADER_BYTES - TAG_BYTES,
    PAYLOAD_MAX_BYTES - 20,
    PAYLOAD_MAX_BYTES,
];
const LARGEST: usize = PAYLOADS.len() - 1;
/// The number of consecutive lost large datagrams that suggests an MTU black hole.
const LOST_IN_A_ROW_MAX: u64 = 8;
/// The number of consecutive probe timeouts that suggests an MTU black hole. If all datagrams are large, no ACK
/// reveals their loss.
const TIMEOUTS_MAX: u32 = 2;
/// The number of probes in a row that an uncongested path must lose before its MTU falls.
const FAILED_PROBES: u32 = 8;
/// A path counts as congested if small datagrams are lost more than this many times as often as random loss explains.
const CONGESTED_LOSS_FACTOR: f64 = 2.0;
/// The initial interval between rounds of MTU probes. It doubles after each round, up to `PROBE_INTERVAL_MAX`.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Probes the confirmed size again. Data travels in small datagrams meanwhile, so that a black hole does not stall it.
#[derive(Default)]
struct Verification {
    /// When the last probe counts as lost, or `None` before the first.
    expires: Option<Mono>,
    failed_probes: u32,
    /// The packets that were acknowledged since the last probe, and the small ones that were lost.
    acked: u64,
    lost: u64,
}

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
    verification: Option<Verification>,
}

impl MtuDiscovery {
    pub fn new(now: Mono) -> Self {
        Self {
            known: 0,
            probed: LARGEST,
            probe_at: now,
            wait: PROBE_INTERVAL,
            lost: 0,
            lost_bytes: 0,
            verification: None,
        }
    }

    /// Returns the maximum total size in bytes of the frames in one packet.
    pub fn payload_max(&self) -> usize {
        PAYLOADS[if self.verification.is_some() { 0 } else { self.known }]
    }

    /// Returns the path MTU, as counted by `datagram_bytes`.
    pub fn confirmed(&self) -> u64 {
        datagram_bytes(PAYLOADS[self.known])
    }

    /// Returns the maximum total size in bytes of the frames in a packet that parity may cover.
    pub fn source_max(&self) -> usize {
        self.payload_max() - PARITY_OVERHEAD_BYTES
    }

    /// Returns whether a datagram's size, as counted by `datagram_bytes`, is one that data may have now.
    pub fn fits(&self, bytes: u64) -> bool {
        bytes <= datagram_bytes(self.payload_max())
    }

    pub fn probe_at(&self) -> Option<Mono> {
        match &self.verification {
            // A silent path gets no probes.
            Some(verification) => (verification.acked > 0).then(|| verification.expires.unwrap_or_default()),
            None => (self.known < LARGEST).then_some(self.probe_at),
        }
    }

    /// Returns the payload size of the next MTU probe, if one is due. Each round probes every unconfirmed size, largest
    /// first. A probe counts as lost after `timeout`.
    pub fn poll_probe(&mut self, now: Mono, timeout: Duration, random_loss: f64) -> Option<usize> {
        self.probe_at().filter(|at| *at <= now)?;
        if let Some(Verification { expires, failed_probes, acked, lost }) = self.verification {
            let is_congested = lost as f64 > CONGESTED_LOSS_FACTOR * random_loss * acked as f64;
            let failed_probes = if is_congested { 0 } else { failed_probes + u32::from(expires.is_some()) };
            if failed_probes < FAILED_PROBES {
                self.verification =
                    Some(Verification { expires: Some(now + timeout), failed_probes, acked: 0, lost: 0 });
                return Some(PAYLOADS[self.known]);
            }
            *self = Self::new(now);
        }
        let payload = PAYLOADS[self.probed];
        self.probed -= 1;
        if self.probed <= self.known {
            (self.probed, self.probe_at) = (LARGEST, now + self.wait);
            self.wait = (self.wait * 2).min(PROBE_INTERVAL_MAX);
        }
        Some(payload)
    }

    /// Records the sizes of lost datagrams, the number of newly acknowledged ones, and the size of the largest of those.
    pub fn on_report(&mut self, lost: &[u64], acked: u64, arrived: u64) {
        if arrived >= self.confirmed() {
            self.verification = None;
        } else if let Some(verification) = &mut self.verification {
            verification.acked += acked;
            verification.lost += lost.iter().filter(|bytes| **bytes <= datagram_bytes(PAYLOADS[0])).count() as u64;
            return;
        }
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
            self.verification = Some(Verification { acked, ..Verification::default() });
        }
    }

    /// Handles a probe timeout (PTO). `timeouts` is the number of consecutive timeouts.
    pub fn on_timeout(&mut self, timeouts: u32) {
        if timeouts >= TIMEOUTS_MAX && self.known > 0 {
            self.verification = Some(Verification::default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probes(mtu: &mut MtuDiscovery, ms: u64) -> Vec<u64> {
        let next = || mtu.poll_probe(Mono::from_ms(ms), Duration::from_millis(100), 0.01);
        std::iter::from_fn(next).map(datagram_bytes).collect()
    }

    /// Returns the path MTU, and the size of the datagrams that carry data.
    fn sizes(mtu: &MtuDiscovery) -> (u64, u64) {
        (mtu.confirmed(), datagram_bytes(mtu.payload_max()))
    }

    fn confirmed_at(bytes: u64) -> MtuDiscovery {
        let mut mtu = MtuDiscovery::new(Mono::default());
        mtu.on_report(&[], 1, bytes);
        mtu
    }

    #[test]
    fn uses_large_datagrams_only_if_the_path_carries_them() {
        let mut mtu = MtuDiscovery::new(Mono::default());
        assert_eq!((sizes(&mtu), probes(&mut mtu, 0)), ((1260, 1260), vec![1500, 1480, 1378]));
        mtu.on_report(&[1500, 1480], 1, 1378);
        assert_eq!((sizes(&mtu), probes(&mut mtu, 999)), ((1378, 1378), vec![]));
        assert_eq!((probes(&mut mtu, 1000), mtu.probe_at()), (vec![1500, 1480], Some(Mono::from_ms(3000))));
        mtu.on_report(&[], 1, 1500);
        assert_eq!((sizes(&mtu), mtu.probe_at()), ((1500, 1500), None));
        // Occasional losses happen on any path and do not reduce the MTU.
        mtu.on_report(&[1500; 7], 0, 0);
        mtu.on_report(&[1500], 1, 1500);
        mtu.on_report(&[1500; 7], 1, 1486);
        assert_eq!(sizes(&mtu), (1500, 1500));
        mtu.on_report(&[1500], 1, 1486);
        for n in 0..u64::from(FAILED_PROBES) {
            assert_eq!((probes(&mut mtu, 2000 + 100 * n), sizes(&mtu)), (vec![1500], (1500, 1260)));
            mtu.on_report(&[1260], 100, 1260);
        }
        assert_eq!((probes(&mut mtu, 3000), sizes(&mtu)), (vec![1500, 1480, 1378], (1260, 1260)));
    }

    #[test]
    fn lost_probes_do_not_reduce_the_confirmed_mtu() {
        let mut mtu = confirmed_at(1378);
        mtu.on_report(&[1500; 20], 1, 61);
        assert_eq!(sizes(&mtu), (1378, 1378));
    }

    #[test]
    fn neither_an_outage_nor_congestion_lowers_the_mtu() {
        let mut mtu = confirmed_at(1500);
        mtu.on_timeout(1);
        assert_eq!(sizes(&mtu), (1500, 1500));
        mtu.on_timeout(2);
        assert_eq!((sizes(&mtu), mtu.probe_at()), ((1500, 1260), None));
        for n in 0..100 {
            mtu.on_report(&[1260], 10, 1260);
            assert_eq!(probes(&mut mtu, 100 * n), [1500]);
        }
        mtu.on_report(&[], 1, 1500);
        assert_eq!((sizes(&mtu), mtu.probe_at()), ((1500, 1500), None));
    }
}
