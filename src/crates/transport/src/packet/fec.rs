//! Reed-Solomon forward error correction over groups of consecutive packets, and the choice of how much parity to send.
//!
//! A shard is a two-byte length followed by the payload, padded with zeros to the longest shard of its group.

use super::{GROUP_DELAY, SOURCE_MAX_BYTES, repair};
use crate::field;
use arctic_core::model::Mono;
use reed_solomon_simd::rate::RateEncoder;
use std::collections::BTreeMap;

/// The most data packets in a short kcp parity group.
const GROUP_MAX: usize = 20;
/// The most parity packets for a short kcp parity group.
const PARITY_MAX: usize = 6;
/// The most data packets in a long kcp parity group, which needs less parity for the same protection as short groups.
const LONG_GROUP_MAX: usize = 160;
/// The most parity packets for a long kcp parity group.
const LONG_PARITY_MAX: usize = 48;
/// The loss rate that is assumed for long parity groups until it is known. Short groups get 3 parity packets for every
/// 10 data packets until then.
const LOSS_ASSUMED: f64 = 0.03;
/// Below this loss rate, no parity is sent.
const CLEAN: f64 = 0.0005;
/// The tolerated probability that a short parity group loses more packets than its parity can recover. The sender adds
/// parity packets until the probability is below this value.
const NOT_REBUILT: f64 = 0.02;
/// The tolerated probability that a long parity group loses more packets than its parity can recover.
const LONG_NOT_REBUILT: f64 = 0.0005;
/// How many recent packets a kcp receiver keeps for recovering lost ones from parity.
const KEPT_PACKETS: u64 = 512;
/// How many incomplete parity groups a kcp receiver keeps while it waits for more of their packets.
const KEPT_GROUPS: usize = 64;
/// After this many packets without parity, the receiver stops storing payloads for recovery.
const SILENT_AFTER: u64 = 4096;
/// The number of packets by which `SILENT_AFTER` is extended at the start of a session. A new receiver acts as if
/// parity had arrived in the packet with this number, so it stores payloads for longer.
const FIRST_KEPT: u64 = 4096;

/// The weight of each new loss burst in the moving average of the burst length.
const BURSTS_FADE: f64 = 1.0 / 32.0;
/// The cap on the length of a loss burst in packets, so that a single outage does not distort the average.
const BURST_MAX: u64 = 16;

/// The loss against which parity protects. It leaves out the loss that the sender causes, because parity against that
/// would only add to the congestion.
pub(crate) struct LossRate {
    /// The congestion controller's estimate of the share of packets that are lost at random.
    pub random: Option<f64>,
    /// The average number of consecutive packets in a loss burst.
    burst: f64,
}

impl LossRate {
    pub(crate) fn new() -> Self {
        Self { random: None, burst: 1.0 }
    }

    /// Records a burst of this many consecutive lost packets.
    pub(crate) fn record_burst(&mut self, packets: u64) {
        self.burst += (packets.min(BURST_MAX) as f64 - self.burst) * BURSTS_FADE;
    }

    /// Returns whether a packet sent right after a lost packet is likely to be lost too.
    pub(crate) fn comes_in_bursts(&self) -> bool {
        self.burst >= 2.0
    }

    fn parity_for(&self, packets: usize) -> usize {
        let is_long = packets > GROUP_MAX;
        if self.random.is_none() && !is_long {
            return (3 * packets).div_ceil(10);
        }
        let fraction = self.random.unwrap_or(LOSS_ASSUMED);
        if fraction < CLEAN {
            return 0;
        }
        let (most, rest) = if is_long { (LONG_PARITY_MAX, LONG_NOT_REBUILT) } else { (PARITY_MAX, NOT_REBUILT) };
        let most = most.min(packets);
        (1..most).find(|parity| probability_of_losing_more(*parity, packets + parity, fraction) < rest).unwrap_or(most)
    }
}

/// Returns the probability that more than `lost` of `packets` packets are lost, using the Poisson distribution.
fn probability_of_losing_more(lost: usize, packets: usize, fraction: f64) -> f64 {
    let mean = packets as f64 * fraction;
    let mut just = (-mean).exp();
    let mut fewer = just;
    for n in 1..=lost {
        just *= mean / n as f64;
        fewer += just;
    }
    1.0 - fewer
}

/// A parity shard that is ready to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Parity {
    pub base: u64,
    pub data: u8,
    pub count: u8,
    pub index: u8,
    pub shard: Vec<u8>,
}

/// Collects sent packets into a group and computes the group's parity.
#[derive(Default)]
pub(crate) struct ParityEncoder {
    base: u64,
    since: Mono,
    /// The number of `payloads` entries in use. The other entries are kept for their allocations.
    packets: usize,
    payloads: Vec<Vec<u8>>,
    pub is_enabled: bool,
    encoder: Option<field::Encoder>,
}

impl ParityEncoder {
    pub(crate) fn new() -> Self {
        Self { is_enabled: true, ..Self::default() }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.packets > 0
    }

    pub(crate) fn deadline(&self) -> Option<Mono> {
        let delay = if self.packets > GROUP_MAX { 2 * GROUP_DELAY } else { GROUP_DELAY };
        self.is_open().then(|| self.since + delay)
    }

    /// Returns whether a kcp packet that is sent now should start or continue a group of packets that parity protects.
    pub(crate) fn wants(&self, loss: &LossRate, is_urgent: bool) -> bool {
        self.is_open() || (self.is_enabled && is_urgent && loss.parity_for(1) > 0)
    }

    /// Adds a sent packet to the open parity group and returns whether the group is full. Packet numbers must be
    /// consecutive.
    pub(crate) fn add(&mut self, now: Mono, number: u64, payload: &[u8]) -> bool {
        if !self.is_open() {
            self.base = number;
            self.since = now;
        }
        debug_assert!(number == self.base + self.packets as u64 && payload.len() <= SOURCE_MAX_BYTES);
        self.payloads.resize_with(self.payloads.len().max(self.packets + 1), Vec::new);
        payload.clone_into(&mut self.payloads[self.packets]);
        self.packets += 1;
        self.packets >= LONG_GROUP_MAX
    }

    /// Closes the open parity group and returns its first packet number, its packet count and its parity. Parity is
    /// computed only if `is_awaited`, meaning that the data is latency-sensitive.
    pub(crate) fn close(&mut self, loss: &LossRate, is_awaited: bool) -> (u64, u64, Vec<Parity>) {
        let count = if is_awaited { loss.parity_for(self.packets) } else { 0 };
        let parity = self.encode(count).unwrap_or_default();
        (self.base, std::mem::take(&mut self.packets) as u64, parity)
    }

    fn encode(&mut self, count: usize) -> Option<Vec<Parity>> {
        let payloads = &self.payloads[..self.packets];
        let longest = payloads.iter().map(Vec::len).max()?;
        if count == 0 {
            return None;
        }
        let size = (longest + 2).next_multiple_of(2);
        let encoder = match &mut self.encoder {
            Some(encoder) => {
                encoder.reset(payloads.len(), count, size).ok()?;
                encoder
            }
            none => none.insert(field::encoder(payloads.len(), count, size)?),
        };
        let mut shard = Vec::with_capacity(size);
        for payload in payloads {
            shard.clear();
            put_shard(payload, size, &mut shard)?;
            encoder.add_original_shard(&shard).ok()?;
        }
        let result = encoder.encode().ok()?;
        let parity = result.recovery_iter().zip(0..).map(|(bytes, index)| Parity {
            base: self.base,
            data: payloads.len() as u8,
            count: count as u8,
            index,
            shard: bytes.to_vec(),
        });
        Some(parity.collect())
    }
}

/// Appends a packet's payload as a Reed-Solomon shard, padded to `size` bytes. Returns `None` if the payload does not fit.
fn put_shard(payload: &[u8], size: usize, out: &mut Vec<u8>) -> Option<()> {
    let zeros = size.checked_sub(2 + payload.len())?;
    out.extend((payload.len() as u16).to_be_bytes());
    out.extend_from_slice(payload);
    out.resize(out.len() + zeros, 0);
    Some(())
}

fn payload_of(shard: &[u8]) -> Option<Vec<u8>> {
    let (length, rest) = shard.split_first_chunk::<2>()?;
    rest.get(..usize::from(u16::from_be_bytes(*length))).map(<[u8]>::to_vec)
}

struct Group {
    data: u8,
    count: u8,
    shards: BTreeMap<u8, Vec<u8>>,
}

/// A ring buffer of recent payloads that reuses its allocations.
#[derive(Default)]
struct Payloads(Vec<(Option<u64>, Vec<u8>)>);

impl Payloads {
    fn insert(&mut self, number: u64, payload: &[u8]) {
        let at = (number % KEPT_PACKETS) as usize;
        self.0.resize_with(self.0.len().max(at + 1), Default::default);
        let (of, bytes) = &mut self.0[at];
        if *of < Some(number) {
            *of = Some(number);
            payload.clone_into(bytes);
        }
    }

    fn get(&self, number: u64) -> Option<&[u8]> {
        let (of, bytes) = self.0.get((number % KEPT_PACKETS) as usize)?;
        (*of == Some(number)).then_some(bytes)
    }
}

/// Stores received payloads and parity, and recovers lost packets from them.
#[derive(Default)]
pub(crate) struct ParityDecoder {
    payloads: Payloads,
    groups: BTreeMap<u64, Group>,
    newest: u64,
    newest_parity: u64,
    /// The number of packets that were lost and rebuilt from parity, which ACK frames report.
    pub rebuilt: u64,
    /// The number of rebuilt packets whose originals arrived after all. `rebuilt` must never decrease, so it is corrected by not
    /// counting the next `late` rebuilt packets.
    late: u64,
}

impl ParityDecoder {
    pub(crate) fn new() -> Self {
        Self { newest_parity: FIRST_KEPT, ..Self::default() }
    }

    /// Records that a packet arrived after it had been rebuilt, because its parity overtook it.
    pub(crate) fn on_late_original(&mut self) {
        self.late += 1;
    }

    /// Stores the payload of a data packet. Returns the number and payload of each lost packet that can now be
    /// recovered.
    pub(crate) fn arrived(&mut self, number: u64, payload: &[u8]) -> Vec<(u64, Vec<u8>)> {
        self.newest = self.newest.max(number);
        if self.newest > self.newest_parity + SILENT_AFTER {
            if !self.payloads.0.is_empty() || !self.groups.is_empty() {
                (self.payloads, self.groups) = Default::default();
            }
            return vec![];
        }
        if payload.len() <= SOURCE_MAX_BYTES {
            self.payloads.insert(number, payload);
        }
        match self.groups.range(..=number).next_back().map(|(base, group)| (*base, group.data)) {
            Some((base, data)) if number < base + u64::from(data) => self.rebuild(base),
            _ => vec![],
        }
    }

    /// Stores the parity shard from packet `number`. Returns the number and payload of each lost packet that can now be
    /// recovered.
    pub(crate) fn parity(&mut self, number: u64, parity: Parity) -> Vec<(u64, Vec<u8>)> {
        let Parity { base, data, count, index, shard } = parity;
        let sane = usize::from(data) <= LONG_GROUP_MAX && usize::from(count) <= LONG_PARITY_MAX && base < number;
        if !sane || base + KEPT_PACKETS <= self.newest || shard.len() > SOURCE_MAX_BYTES + 3 {
            return vec![];
        }
        self.newest_parity = self.newest_parity.max(number);
        let group = self.groups.entry(base).or_insert_with(|| Group { data, count, shards: BTreeMap::new() });
        let fits = group.data == data && group.count == count;
        if fits && group.shards.values().all(|other| other.len() == shard.len()) {
            group.shards.insert(index, shard);
        }
        if self.groups.len() > KEPT_GROUPS {
            self.groups.pop_first();
        }
        self.rebuild(base)
    }

    fn rebuild(&mut self, base: u64) -> Vec<(u64, Vec<u8>)> {
        let Some(group) = self.groups.get(&base) else { return vec![] };
        let numbers = base..base + u64::from(group.data);
        let missing = numbers.clone().filter(|n| self.payloads.get(*n).is_none()).count();
        if missing > group.shards.len() {
            return vec![];
        }
        let restored = if missing == 0 { Some(vec![]) } else { restore(group, base, &self.payloads) };
        self.groups.remove(&base);
        let restored = restored.unwrap_or_default();
        let skipped = self.late.min(restored.len() as u64);
        self.rebuilt = self.rebuilt + restored.len() as u64 - skipped;
        self.late -= skipped;
        // Store the rebuilt packets, so that further parity for this group does not rebuild them again.
        restored.iter().for_each(|(number, payload)| self.payloads.insert(*number, payload));
        restored
    }
}

fn restore(group: &Group, base: u64, payloads: &Payloads) -> Option<Vec<(u64, Vec<u8>)>> {
    let size = group.shards.values().next()?.len();
    let (mut shards, mut lost) = (Vec::with_capacity(usize::from(group.data) * size), vec![]);
    for at in 0..group.data {
        let payload = payloads.get(base + u64::from(at));
        lost.extend(payload.is_none().then_some(usize::from(at)));
        put_shard(payload.unwrap_or_default(), size, &mut shards)?;
    }
    let restored = repair::restore(&shards, lost, &group.shards, group.count.into())?;
    Some(restored.into_iter().filter_map(|(at, bytes)| Some((base + at as u64, payload_of(&bytes)?))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn recovers_one_lost_packet_for_each_parity_shard(
            sizes in proptest::collection::vec(0..SOURCE_MAX_BYTES, 1..GROUP_MAX),
            lost in proptest::collection::btree_set(0..GROUP_MAX, 0..4),
            late: bool,
        ) {
            let payloads: Vec<Vec<u8>> = sizes.iter().zip(1u8..).map(|(n, salt)| vec![salt; *n]).collect();
            let mut grouping = ParityEncoder::new();
            for (number, payload) in (100..).zip(&payloads) {
                grouping.add(Mono::from_ms(1), number, payload);
            }
            let (base, count, parity) = grouping.close(&LossRate::new(), true);
            prop_assert_eq!((base, count as usize), (100, payloads.len()));
            let lost: Vec<usize> = lost.into_iter().filter(|i| *i < payloads.len()).take(parity.len()).collect();
            let mut rebuilding = ParityDecoder::new();
            let mut restored = vec![];
            let arrivals = (0..payloads.len()).filter(|i| !lost.contains(i));
            let (before, after): (Vec<_>, Vec<_>) = arrivals.partition(|i| !late || i % 2 == 0);
            for i in before {
                restored.extend(rebuilding.arrived(100 + i as u64, &payloads[i]));
            }
            for (shard, number) in parity.into_iter().zip(200..) {
                restored.extend(rebuilding.parity(number, shard));
            }
            for i in after {
                restored.extend(rebuilding.arrived(100 + i as u64, &payloads[i]));
            }
            for i in lost {
                prop_assert!(restored.contains(&(100 + i as u64, payloads[i].clone())), "packet {} must be recovered", i);
            }
            prop_assert!(restored.iter().all(|(n, p)| *p == payloads[(n - 100) as usize]), "every recovered payload must match the original");
        }
    }

    #[test]
    fn a_long_group_needs_a_smaller_share_of_parity() {
        let mut loss = LossRate::new();
        loss.random = Some(0.023);
        assert!(loss.parity_for(LONG_GROUP_MAX) * GROUP_MAX < loss.parity_for(GROUP_MAX) * LONG_GROUP_MAX);
        let mut encoder = ParityEncoder::new();
        let close = |encoder: &mut ParityEncoder| {
            let payload = |number| vec![number as u8; 1000];
            let count = (0..).take_while(|number| !encoder.add(Mono::from_ms(1), *number, &payload(*number))).count();
            (count + 1, payload, encoder.close(&loss, true).2)
        };
        let (count, payload, parity) = close(&mut encoder);
        let (lost, mut decoder) = (parity.len() as u64, ParityDecoder::new());
        (lost..count as u64).for_each(|number| assert!(decoder.arrived(number, &payload(number)).is_empty()));
        let rebuilt: Vec<_> = (200..).zip(parity).flat_map(|(number, shard)| decoder.parity(number, shard)).collect();
        assert_eq!(rebuilt, (0..lost).map(|number| (number, payload(number))).collect::<Vec<_>>());
    }

    #[test]
    fn a_packet_that_its_parity_only_overtook_does_not_count_as_lost() {
        let (mut encoder, mut decoder) = (ParityEncoder::new(), ParityDecoder::new());
        for number in [0, 2, 4] {
            encoder.add(Mono::from_ms(1), number, b"message");
            let parity = encoder.close(&LossRate::new(), true).2.remove(0);
            assert_eq!(decoder.parity(number + 1, parity).len(), 1);
            decoder.on_late_original();
        }
        assert_eq!(decoder.rebuilt, 1, "the count is corrected one packet later");
    }

    #[test]
    fn the_amount_of_parity_follows_the_loss_rate() {
        let mut loss = LossRate::new();
        assert_eq!((loss.parity_for(10), loss.parity_for(1)), (3, 1), "10+3 until the loss is known");
        loss.random = Some(0.0);
        assert_eq!(loss.parity_for(20), 0, "no parity on a loss-free path");
        loss.random = Some(0.023);
        assert_eq!((loss.parity_for(20), loss.parity_for(1)), (2, 1));
        loss.random = Some(0.45);
        assert_eq!(loss.parity_for(20), PARITY_MAX);
    }
}
