//! How large datagrams may be. Nobody tells of a path that swallows large ones, so they are small until a larger probe was
//! acknowledged, and again once several large ones in a row got lost (after RFC 8899).

use super::{
    BASE_MTU_BYTES, COMMON_MTU_BYTES, PARITY_OVERHEAD_BYTES, PAYLOAD_MAX_BYTES, TAG_BYTES, datagram_bytes,
    header::LONG_BYTES,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// Payloads that fill any path, most tunnels, Ethernet with IPv6 or PPPoE, and Ethernet.
const PAYLOADS: [usize; 4] = [
    BASE_MTU_BYTES - LONG_BYTES - TAG_BYTES,
    COMMON_MTU_BYTES - LONG_BYTES - TAG_BYTES,
    PAYLOAD_MAX_BYTES - 20,
    PAYLOAD_MAX_BYTES,
];
const LARGEST: usize = PAYLOADS.len() - 1;
/// Large datagrams lost one after the other that make the path a black hole for them.
const LOST_IN_A_ROW_MAX: u64 = 8;
/// Probe timeouts in a row that do the same: if nothing large arrives, nothing may arrive at all.
const TIMEOUTS_MAX: u32 = 2;
/// Larger sizes are probed again after this, then after twice as long, up to the maximum.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(600);

pub(super) struct MtuDiscovery {
    /// In `PAYLOADS`: the size that is known to arrive, and the one that is probed next.
    known: usize,
    probed: usize,
    probe_at: Mono,
    wait: Duration,
    /// Large datagrams lost since one arrived that was as large as the largest of them; and its bytes.
    lost: u64,
    lost_bytes: u64,
}

impl MtuDiscovery {
    pub fn new(now: Mono) -> Self {
        Self { known: 0, probed: LARGEST, probe_at: now, wait: PROBE_INTERVAL, lost: 0, lost_bytes: 0 }
    }

    /// Of the frames of one packet.
    pub fn payload_max(&self) -> usize {
        PAYLOADS[self.known]
    }

    /// Of the frames of a packet that parity may cover.
    pub fn source_max(&self) -> usize {
        self.payload_max() - PARITY_OVERHEAD_BYTES
    }

    /// Whether a datagram (as `datagram_bytes` counts) is of a size that is known to arrive.
    pub fn fits(&self, bytes: u64) -> bool {
        bytes <= datagram_bytes(self.payload_max())
    }

    pub fn probe_at(&self) -> Option<Mono> {
        (self.known < LARGEST).then_some(self.probe_at)
    }

    /// The payload of a probe that is due: one of each larger size, the largest first.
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

    /// Sizes of lost datagrams, and of the largest that arrived behind them.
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

    /// `timeouts`: in a row.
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
    fn datagrams_are_large_only_on_a_path_that_carries_them() {
        let at = Mono::from_ms;
        let mut mtu = MtuDiscovery::new(at(0));
        assert_eq!((size(&mtu), probes(&mut mtu, 0)), (1260, vec![1500, 1480, 1378]));
        mtu.on_report(at(10), &[1500, 1480], 1378);
        assert_eq!((size(&mtu), probes(&mut mtu, 999)), (1378, vec![]));
        assert_eq!((probes(&mut mtu, 1000), mtu.probe_at()), (vec![1500, 1480], Some(at(3000))));
        mtu.on_report(at(1010), &[], 1500);
        assert_eq!((size(&mtu), mtu.probe_at()), (1500, None));
        // Some are lost on any path.
        mtu.on_report(at(1020), &[1500; 7], 0);
        mtu.on_report(at(1021), &[1500], 1500);
        mtu.on_report(at(1022), &[1500; 7], 1486);
        assert_eq!(size(&mtu), 1500);
        mtu.on_report(at(1023), &[1500], 1486);
        assert_eq!((size(&mtu), mtu.probe_at()), (1260, Some(at(1023))), "smaller ones that arrive say nothing");
    }

    #[test]
    fn lost_probes_leave_the_size_that_is_known() {
        let mut mtu = MtuDiscovery::new(Mono::from_ms(0));
        mtu.on_report(Mono::from_ms(5), &[], 1378);
        mtu.on_report(Mono::from_ms(6), &[1500; 20], 61);
        assert_eq!(size(&mtu), 1378);
    }

    #[test]
    fn a_path_that_swallows_everything_is_taken_for_a_narrow_one() {
        let mut mtu = MtuDiscovery::new(Mono::from_ms(0));
        mtu.on_report(Mono::from_ms(5), &[], 1500);
        mtu.on_timeout(Mono::from_ms(6), 1);
        assert_eq!(size(&mtu), 1500);
        mtu.on_timeout(Mono::from_ms(7), 2);
        assert_eq!(size(&mtu), 1260);
    }
}
