//! Path MTU discovery, modelled on RFC 8899. A path may drop large datagrams silently, so datagrams stay small until a
//! larger probe is acknowledged.
//!
//! Congestion and outages lose large datagrams too, so such losses only start a [`Verification`]. The MTU falls if its
//! probes keep getting lost while small datagrams arrive.
//!
//! Streams are content with one of a few common sizes. The senders of IP packets are told the MTU, so a [`Search`] finds
//! it exactly for them. All sizes include the IPv4 and UDP headers, unless they are those of a payload.

use super::{BASE_MTU_BYTES, COMMON_MTU_BYTES, MTU_BYTES, PARITY_OVERHEAD_BYTES, SHORT_HEADER_BYTES};
use crate::noise::TAG_BYTES;
use arctic_core::model::Mono;
use smallvec::SmallVec;
use std::time::Duration;

const IP_AND_UDP_BYTES: usize = 28;
const BASE: u64 = (BASE_MTU_BYTES + IP_AND_UDP_BYTES) as u64;
const LARGEST: u64 = (MTU_BYTES + IP_AND_UDP_BYTES) as u64;
/// The sizes that fit Ethernet with IPv4, Ethernet with IPv6 or PPPoE, and most tunnels.
const COMMON: [u64; 3] = [LARGEST, LARGEST - 20, (COMMON_MTU_BYTES + IP_AND_UDP_BYTES) as u64];
/// A search ends once a probe that is one byte larger than the known MTU has failed in this many rounds.
const FINAL_ROUNDS: u32 = 3;
/// A search gives up after this many rounds.
const SEARCH_ROUNDS_MAX: u32 = 32;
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

/// Narrows the gap between the confirmed size and the smallest one that has failed, to a quarter in each round.
#[derive(Default)]
struct Search {
    rounds: u32,
    final_rounds: u32,
}

#[derive(Default)]
pub(crate) struct MtuDiscovery {
    confirmed: u64,
    /// The sizes of the latest round of probes, how many of them have been sent, and the largest size acknowledged since.
    round: SmallVec<u64, 4>,
    sent: usize,
    arrived: u64,
    /// The smallest size above the confirmed one that the current search has seen fail.
    too_large: Option<u64>,
    search: Option<Search>,
    /// Whether the exact MTU is needed, as it is for IP packets, and whether a search has shown that `confirmed` is exact.
    wants_exact: bool,
    is_exact: bool,
    /// Whether large packets have been sent since the last round. An idle path gets no further probes.
    pub is_needed: bool,
    probe_at: Mono,
    wait: Duration,
    /// The number of lost datagrams above the minimum size, for detecting an MTU black hole. It is reset when a
    /// datagram of at least `lost_bytes` is acknowledged.
    lost: u64,
    /// The size in bytes of the largest lost datagram that is counted in `lost`.
    lost_bytes: u64,
    /// Whether probes take the place of the lost datagrams' retransmissions, and whether one is due.
    repeats_lost: bool,
    is_repeat_due: bool,
    verification: Option<Verification>,
}

fn payload_of(bytes: u64) -> usize {
    bytes as usize - IP_AND_UDP_BYTES - SHORT_HEADER_BYTES - TAG_BYTES
}

impl MtuDiscovery {
    pub(crate) fn new(now: Mono) -> Self {
        Self { confirmed: BASE, is_needed: true, probe_at: now, wait: PROBE_INTERVAL, ..Self::default() }
    }

    pub(crate) fn restart(&mut self, now: Mono) {
        *self = Self { wants_exact: self.wants_exact, ..Self::new(now) };
    }

    /// Starts a search for the exact size, unless there has been one.
    pub(crate) fn want_exact(&mut self) {
        self.is_needed = true;
        if !std::mem::replace(&mut self.wants_exact, true) {
            self.probe_at = Mono::default();
        }
    }

    /// Tests whether the confirmed size still arrives, and whether a larger one does.
    pub(crate) fn recheck(&mut self, now: Mono) {
        if self.search.is_none() && self.verification.is_none() {
            self.verification = (self.confirmed > BASE).then(|| Verification { acked: 1, ..Verification::default() });
            self.wants_exact = true;
            self.is_exact = false;
            self.is_needed = true;
            self.probe_at = now;
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.verification.is_none() && (self.is_exact || self.confirmed == LARGEST)
    }

    fn usable(&self) -> u64 {
        if self.verification.is_some() { BASE } else { self.confirmed }
    }

    pub(crate) fn udp_payload(&self) -> usize {
        self.confirmed as usize - IP_AND_UDP_BYTES
    }

    /// Returns the maximum total size in bytes of the frames in one packet.
    pub(crate) fn payload_max(&self) -> usize {
        payload_of(self.usable())
    }

    /// Returns the path MTU.
    pub(crate) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Returns the maximum total size in bytes of the frames in a packet that parity may cover.
    pub(crate) fn source_max(&self) -> usize {
        self.payload_max() - PARITY_OVERHEAD_BYTES
    }

    /// Returns whether a datagram's size is one that data may have now.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        bytes <= self.usable()
    }

    pub(crate) fn probe_at(&self) -> Option<Mono> {
        match &self.verification {
            // A silent path gets no probes.
            Some(verification) => (verification.acked > 0).then(|| verification.expires.unwrap_or_default()),
            None if self.is_repeat_due => Some(Mono::default()),
            None if self.confirmed == LARGEST => None,
            None if self.sent < self.round.len() => Some(Mono::default()),
            None if self.search.is_some() => (self.arrived > 0).then_some(self.probe_at),
            None => self.is_needed.then_some(self.probe_at),
        }
    }

    /// Returns the payload size of the next MTU probe, if one is due. A probe counts as lost after `timeout`.
    pub(crate) fn poll_probe(&mut self, now: Mono, timeout: Duration, random_loss: f64) -> Option<usize> {
        self.probe_at().filter(|at| *at <= now)?;
        if let Some(Verification { expires, failed_probes, acked, lost }) = self.verification {
            let is_congested = lost as f64 > CONGESTED_LOSS_FACTOR * random_loss * acked as f64;
            let failed_probes = if is_congested { 0 } else { failed_probes + u32::from(expires.is_some()) };
            if failed_probes < FAILED_PROBES {
                self.verification =
                    Some(Verification { expires: Some(now + timeout), failed_probes, acked: 0, lost: 0 });
                return Some(payload_of(self.confirmed));
            }
            self.restart(now);
        }
        if std::mem::take(&mut self.is_repeat_due) {
            return Some(payload_of(self.lost_bytes));
        }
        if self.sent == self.round.len() {
            self.round = self.next_round();
            self.sent = 0;
            self.arrived = 0;
            if self.search.is_none() {
                self.probe_at = now + self.wait;
                self.is_needed = false;
                self.wait = (self.wait * 2).min(PROBE_INTERVAL_MAX);
            }
        }
        if self.search.is_some() {
            self.probe_at = now + timeout;
        }
        let bytes = *self.round.get(self.sent)?;
        self.sent += 1;
        Some(payload_of(bytes))
    }

    /// Evaluates the last round of probes, and returns the probe sizes for the next. The list is empty if the search has ended.
    fn next_round(&mut self) -> SmallVec<u64, 4> {
        let confirmed = self.confirmed;
        let common = COMMON.into_iter().filter(|bytes| *bytes > confirmed);
        let Some(search) = &mut self.search else {
            self.search = (self.wants_exact && !self.is_exact).then(Search::default);
            self.too_large = None;
            return common.chain(self.wants_exact.then_some(confirmed + 1)).collect();
        };
        search.rounds += 1;
        // A full queue also drops probes that fit, so a failed round counts only if a packet of the confirmed size arrived.
        search.final_rounds += u32::from(self.too_large == Some(confirmed + 1) && self.arrived >= confirmed);
        self.too_large = self.round.iter().copied().chain(self.too_large).filter(|bytes| *bytes > confirmed).min();
        self.is_exact = search.final_rounds >= FINAL_ROUNDS;
        match self.too_large.map(|bytes| bytes - confirmed) {
            _ if self.is_exact || search.rounds >= SEARCH_ROUNDS_MAX => {
                self.search = None;
                SmallVec::new()
            }
            None => common.collect(),
            Some(1) => SmallVec::from([confirmed + 1, confirmed + 1, confirmed]),
            Some(gap) => [3, 2, 1].into_iter().map(|quarters| confirmed + (gap * quarters).div_ceil(4)).collect(),
        }
    }

    /// Records the sizes of lost datagrams, the number of newly acknowledged ones, and the size of the largest of those.
    pub(crate) fn on_report(&mut self, lost: &[u64], acked: u64, arrived: u64) {
        self.arrived = self.arrived.max(arrived);
        if arrived >= self.confirmed {
            self.verification = None;
        } else if let Some(verification) = &mut self.verification {
            verification.acked += acked;
            verification.lost += lost.iter().filter(|bytes| **bytes <= BASE).count() as u64;
            return;
        }
        for bytes in lost {
            if *bytes > BASE && self.fits(*bytes) {
                self.lost += 1;
                self.lost_bytes = self.lost_bytes.max(*bytes);
                self.is_repeat_due = self.repeats_lost;
            }
        }
        let proven =
            if self.wants_exact { arrived } else { COMMON.into_iter().find(|bytes| *bytes <= arrived).unwrap_or(BASE) };
        if proven > self.confirmed {
            if self.is_exact {
                self.is_needed = true;
                self.probe_at = Mono::default();
            }
            self.confirmed = proven;
            self.is_exact = false;
            self.search =
                self.search.take().filter(|_| proven < LARGEST).map(|search| Search { final_rounds: 0, ..search });
        }
        if arrived >= self.lost_bytes {
            self.lost = 0;
            self.lost_bytes = 0;
            (self.repeats_lost, self.is_repeat_due) = (false, false);
        } else if self.lost >= LOST_IN_A_ROW_MAX {
            self.verification = Some(Verification { acked, ..Verification::default() });
        }
    }

    /// Handles the loss of data that is not retransmitted. If it was large and nothing as large has arrived since, probes of its
    /// size follow, which find a black hole as soon as retransmissions would.
    pub(crate) fn on_final_loss(&mut self) {
        self.repeats_lost = self.lost > 0;
        self.is_repeat_due = self.repeats_lost;
    }

    /// Handles a probe timeout (PTO). `timeouts` is the number of consecutive timeouts.
    pub(crate) fn on_timeout(&mut self, timeouts: u32) {
        if timeouts >= TIMEOUTS_MAX && self.confirmed > BASE {
            self.verification = Some(Verification::default());
        }
    }

    /// Handles a probe timeout with nothing to retransmit. Sparse datagrams would take long to reach `LOST_IN_A_ROW_MAX`, so
    /// after a large one was lost, the timeout counts as several more losses.
    pub(crate) fn on_datagram_timeout(&mut self) {
        if self.lost > 0 {
            self.lost += LOST_IN_A_ROW_MAX / 2 - 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packet::datagram_bytes;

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
        assert_eq!(mtu.probe_at(), None, "an idle path gets no further probes");
        mtu.is_needed = true;
        assert_eq!((sizes(&mtu), probes(&mut mtu, 999)), ((1378, 1378), vec![]));
        assert_eq!(probes(&mut mtu, 1000), [1500, 1480]);
        mtu.is_needed = true;
        assert_eq!(mtu.probe_at(), Some(Mono::from_ms(3000)));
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
    fn a_search_finds_every_size_exactly_despite_lost_probes_and_then_rests() {
        for (limit, lost_every) in (BASE..=LARGEST).flat_map(|limit| [(limit, 4), (limit, 1000)]) {
            let (mut mtu, mut sent) = (MtuDiscovery::new(Mono::default()), 0);
            mtu.want_exact();
            for now in (0..40).map(|n| Mono::from_ms(100 * n)) {
                let mut arrived = 60;
                while let Some(payload) = mtu.poll_probe(now, Duration::from_millis(100), 0.0) {
                    sent += 1;
                    if datagram_bytes(payload) <= limit && sent % lost_every != 0 {
                        arrived = arrived.max(datagram_bytes(payload));
                    }
                }
                mtu.on_report(&[], 1, arrived);
            }
            assert_eq!((mtu.confirmed(), mtu.is_settled(), mtu.probe_at()), (limit, true, None));
        }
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
