//! A sliding-window erasure code. Each parity message is a linear combination (a sum) of recent packets, and can
//! recover one lost packet.
//!
//! Packets are not divided into groups: each parity message covers the latest packets, even if earlier parity covered
//! them too. So the next parity message recovers most lost packets, and the one after it recovers packets for which one
//! was not enough.

use crate::field::Field;
use arctic_core::model::Mono;
use reed_solomon_simd::engine::{Engine, GF_MODULUS, GfElement, tables, utils};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// How many of the latest tunnel messages one parity message can cover, which is also how far back the receiver tries
/// to recover lost packets. This is 15 ms at 2,000 packets per second.
pub(crate) const COVERAGE: u64 = 30;
/// The maximum age of a packet that parity covers. At low packet rates, older packets would be recovered too late to be
/// useful.
const COVERAGE_TIME: Duration = Duration::from_millis(50);
const HEADER_BYTES: usize = 9;

/// How far back a parity message reaches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Span {
    /// It covers some of the latest `COVERAGE` numbers, so a packet is recovered soon or never.
    #[default]
    Short,
    /// It covers up to 128 consecutive numbers. That recovers far more packets with the same parity, though some of them later.
    Long,
}

impl Span {
    pub const fn packets(self) -> u64 {
        match self {
            Self::Short => COVERAGE,
            Self::Long => 128,
        }
    }

    /// Returns how far behind the newest packet a lost one is still worth recovering.
    fn recovery_depth(self) -> u64 {
        match self {
            Self::Short => COVERAGE,
            Self::Long => 2 * self.packets(),
        }
    }
}

/// A 64-byte chunk of a packet, treated as 32 two-byte Galois field elements for computing parity. The first half holds
/// the first byte of each element, and the second half holds the second byte.
type Chunk = [u8; 64];
type Chunks = Vec<Chunk>;

/// Splits a packet's bytes into the chunks on which parity is computed, reusing the allocation of `chunks`.
fn chunks_in(mut chunks: Chunks, bytes: &[u8]) -> Chunks {
    chunks.clear();
    chunks.resize(bytes.len().div_ceil(64), [0; 64]);
    for (chunk, bytes) in chunks.iter_mut().zip(bytes.chunks(64)) {
        let (first, second) = chunk.split_at_mut(32);
        for ((first, second), pair) in first.iter_mut().zip(second).zip(bytes.chunks(2)) {
            *first = pair[0];
            *second = pair.get(1).copied().unwrap_or(0);
        }
    }
    chunks
}

fn bytes_of(chunks: &[Chunk]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(chunks.len() * 64);
    for chunk in chunks {
        let (first, second) = chunk.split_at(32);
        bytes.extend(first.iter().zip(second).flat_map(|(first, second)| [*first, *second]));
    }
    bytes
}

/// Multiplies packets by Galois field coefficients and adds them to a sum.
#[derive(Default)]
struct Adder {
    scaled: Chunks,
}

impl Adder {
    /// Adds `packet` times `factor` to the parity in `sum`, using Galois field arithmetic. `factor` must not be 0.
    fn add(&mut self, sum: &mut Chunks, packet: &[Chunk], factor: GfElement) {
        self.scaled.clear();
        self.scaled.extend_from_slice(packet);
        Field.mul(&mut self.scaled, log(factor));
        if sum.len() < packet.len() {
            sum.resize(packet.len(), [0; 64]);
        }
        utils::xor(&mut sum[..packet.len()], &self.scaled);
    }
}

fn log(factor: GfElement) -> GfElement {
    tables::get_exp_log().log[usize::from(factor)]
}

fn times(x: GfElement, y: GfElement) -> GfElement {
    let field = tables::get_exp_log();
    if y == 0 { 0 } else { tables::mul(x, log(y), &field.exp, &field.log) }
}

fn inverse(x: GfElement) -> GfElement {
    tables::get_exp_log().exp[usize::from((GF_MODULUS - log(x)) % GF_MODULUS)]
}

/// Returns the coefficient of packet `number` in parity row `row`. The coefficients form a Cauchy matrix, so every
/// square submatrix is invertible. There are only 128 distinct coefficients, so their multiplication tables stay in the
/// CPU cache.
fn factor(row: u8, number: u64) -> GfElement {
    inverse(GfElement::from(row | 0x80) ^ (number & 0x7f) as GfElement)
}

/// A parity message as it appears on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parity {
    span: Span,
    row: u8,
    /// The number (message counter) of the newest packet that a parity message covers.
    newest: u64,
    /// A bitmap of the packets that a parity message covers. Bit n stands for the packet with counter `newest - n`.
    /// With a long span, it is the number of those packets instead.
    covered: u32,
    sum: Vec<u8>,
}

impl Parity {
    pub(crate) fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(self.row);
        out.extend_from_slice(&(self.newest as u32).to_be_bytes());
        out.extend_from_slice(&self.covered.to_be_bytes());
        out.extend_from_slice(&self.sum);
    }

    /// Decodes a parity message. `number` is the counter of the message itself, which is higher than the counters that
    /// it covers.
    pub fn decode(span: Span, number: u64, bytes: &[u8]) -> Option<Self> {
        let ([row, newest @ .., c0, c1, c2, c3], sum) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let behind = (number as u32).wrapping_sub(u32::from_be_bytes(*newest));
        let newest = number.checked_sub(behind.into())?;
        Some(Self { span, row: *row, newest, covered: u32::from_be_bytes([*c0, *c1, *c2, *c3]), sum: sum.to_vec() })
    }

    fn numbers(&self) -> impl Iterator<Item = u64> {
        let Self { span, newest, covered, .. } = *self;
        let reach = match span {
            Span::Short => u32::BITS.into(),
            Span::Long => span.packets().min(covered.into()),
        };
        (0..reach)
            .filter(move |back| span == Span::Long || covered >> back & 1 == 1)
            .filter_map(move |n| newest.checked_sub(n))
    }
}

struct Sent {
    number: u64,
    at: Mono,
    len: usize,
    chunks: Chunks,
}

/// The recently sent packets that the next parity message covers.
#[derive(Default)]
pub(crate) struct Window {
    span: Span,
    packets: VecDeque<Sent>,
    /// The buffers of packets that are too old for parity to cover, kept for reuse.
    spare: Vec<Chunks>,
}

impl Window {
    /// With a long span, the packets must have consecutive numbers.
    pub(crate) fn new(span: Span) -> Self {
        Self { span, ..Self::default() }
    }

    pub(crate) fn span(&self) -> Span {
        self.span
    }

    pub(crate) fn push(&mut self, now: Mono, number: u64, packet: &[u8]) {
        self.push_within(now, number, packet, COVERAGE_TIME, self.span.packets());
    }

    /// Adds a packet, and stops covering those that are older than `age` or not among the latest `count` numbers.
    pub(crate) fn push_within(&mut self, now: Mono, number: u64, packet: &[u8], age: Duration, count: u64) {
        let count = count.min(self.span.packets());
        while let Some(old) = self.packets.pop_front_if(|p| p.number + count <= number || now - p.at > age) {
            self.spare.push(old.chunks);
        }
        let chunks = chunks_in(self.spare.pop().unwrap_or_default(), packet);
        self.packets.push_back(Sent { number, at: now, len: packet.len(), chunks });
    }

    /// Returns the length in bytes of the longest packet that the next parity message covers.
    pub(crate) fn longest(&self) -> usize {
        self.packets.iter().map(|p| p.len).max().unwrap_or(0)
    }

    /// Computes a parity message over the recently sent packets of one size class, or returns `None` if all are too
    /// old. `row` selects the coefficients. `latest` is the counter of the last message sent to the peer in any size
    /// class.
    pub(crate) fn sum(&self, row: u8, latest: u64) -> Option<Parity> {
        let newest = self.packets.back()?.number;
        let (mut adder, mut sum, mut covered, mut longest) = (Adder::default(), vec![], 0, 0);
        for packet in self.packets.iter().filter(|p| p.number + self.span.packets() > latest) {
            adder.add(&mut sum, &packet.chunks, factor(row, packet.number));
            covered += match self.span {
                Span::Short => 1 << (newest - packet.number),
                Span::Long => 1,
            };
            longest = longest.max(packet.len.next_multiple_of(2));
        }
        if covered == 0 {
            return None;
        }
        let mut sum = bytes_of(&sum);
        sum.truncate(longest);
        Some(Parity { span: self.span, row, newest, covered, sum })
    }
}

/// A linear equation over missing packets, derived from parity and solved to recover them. `factors` maps each missing
/// packet's counter to its coefficient.
struct Equation {
    factors: BTreeMap<u64, GfElement>,
    sum: Chunks,
}

impl Equation {
    /// Eliminates packet `number` from this equation by adding a multiple of the equation `other`. The packet's
    /// coefficient in `other` must be 1.
    fn eliminate(&mut self, number: u64, other: &Self, adder: &mut Adder) {
        let Some(&factor) = self.factors.get(&number) else { return };
        for (number, f) in &other.factors {
            let left = self.factors.entry(*number).or_default();
            *left ^= times(*f, factor);
            if *left == 0 {
                self.factors.remove(number);
            }
        }
        adder.add(&mut self.sum, &other.sum, factor);
    }

    fn scale(&mut self, factor: GfElement, adder: &mut Adder) {
        self.factors.values_mut().for_each(|f| *f = times(*f, factor));
        let mut sum = vec![];
        adder.add(&mut sum, &self.sum, factor);
        self.sum = sum;
    }
}

/// A ring buffer of recently received packets, indexed by message counter.
#[derive(Default)]
struct Arrived {
    span: Span,
    slots: Vec<(Option<u64>, Chunks)>,
}

impl Arrived {
    /// Returns the capacity of the buffer of received packets. It is large enough that a parity message still finds its packets
    /// when it arrives `COVERAGE` messages late.
    fn capacity(&self) -> u64 {
        self.span.packets() + COVERAGE + 1
    }

    fn get(&self, number: u64) -> Option<&Chunks> {
        let (held, chunks) = self.slots.get((number % self.capacity()) as usize)?;
        (*held == Some(number)).then_some(chunks)
    }

    fn insert(&mut self, number: u64, packet: &[u8]) {
        let capacity = self.capacity();
        self.slots.resize_with(capacity as usize, Default::default);
        let (held, chunks) = &mut self.slots[(number % capacity) as usize];
        if *held <= Some(number) {
            *held = Some(number);
            *chunks = chunks_in(std::mem::take(chunks), packet);
        }
    }
}

/// Recovers lost tunnel packets by solving the linear equations that parity messages provide. The equations are kept in
/// reduced row echelon form: the oldest missing packet of each equation appears in no other equation.
#[derive(Default)]
pub(crate) struct Solver {
    arrived: Arrived,
    equations: Vec<Equation>,
}

impl Solver {
    pub(crate) fn new(span: Span) -> Self {
        Self { arrived: Arrived { span, slots: vec![] }, equations: vec![] }
    }

    /// Drops the equations from received parity that are too old to recover a useful packet. `newest` is the highest
    /// message counter received.
    pub(crate) fn forget(&mut self, newest: u64) {
        let recovery_depth = self.arrived.span.recovery_depth();
        self.equations
            .retain(|e| e.factors.first_key_value().is_some_and(|(first, _)| first + recovery_depth >= newest));
    }

    /// Records a received packet. Returns the lost packets that can now be recovered, each with its counter and with
    /// trailing zero padding.
    pub(crate) fn arrived(&mut self, number: u64, packet: &[u8]) -> Vec<(u64, Vec<u8>)> {
        self.arrived.insert(number, packet);
        if !self.equations.iter().any(|e| e.factors.contains_key(&number)) {
            return vec![];
        }
        let held = std::mem::take(&mut self.equations);
        held.into_iter().flat_map(|equation| self.add(equation)).collect()
    }

    /// Records a parity message and returns the recovered packets, like [`Self::arrived`]. `is_missing` tells whether a
    /// packet has not arrived and is still worth recovering.
    pub(crate) fn parity(&mut self, parity: &Parity, is_missing: impl Fn(u64) -> bool) -> Vec<(u64, Vec<u8>)> {
        let missing: Vec<u64> = parity.numbers().filter(|number| self.arrived.get(*number).is_none()).collect();
        // Either nothing is missing, or more than parity ever makes up for, or it covers a packet that is no longer stored.
        if !(1..=u32::BITS as usize).contains(&missing.len()) || missing.into_iter().any(|number| !is_missing(number)) {
            return vec![];
        }
        let factors = parity.numbers().map(|number| (number, factor(parity.row, number))).collect();
        self.add(Equation { factors, sum: chunks_in(vec![], &parity.sum) })
    }

    fn add(&mut self, mut equation: Equation) -> Vec<(u64, Vec<u8>)> {
        let mut adder = Adder::default();
        equation.factors.retain(|number, factor| {
            self.arrived.get(*number).map(|known| adder.add(&mut equation.sum, known, *factor)).is_none()
        });
        for held in &self.equations {
            if let Some((first, _)) = held.factors.first_key_value() {
                equation.eliminate(*first, held, &mut adder);
            }
        }
        let Some((&first, &factor)) = equation.factors.first_key_value() else { return vec![] };
        equation.scale(inverse(factor), &mut adder);
        self.equations.iter_mut().for_each(|held| held.eliminate(first, &equation, &mut adder));
        self.equations.push(equation);
        let solved = self.equations.extract_if(.., |e| e.factors.len() == 1);
        let packets: Vec<_> =
            solved.filter_map(|e| Some((*e.factors.first_key_value()?.0, bytes_of(&e.sum)))).collect();
        packets.iter().for_each(|(number, packet)| self.arrived.insert(*number, packet));
        packets
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn recovers_one_lost_packet_for_each_parity_message(
            sizes in proptest::collection::vec(1..1420usize, 1..COVERAGE as usize),
            lost in proptest::collection::btree_set(0..COVERAGE, 0..7),
            late: bool,
        ) {
            const FIRST: u64 = 1 << 33;
            let packets: Vec<Vec<u8>> = sizes.iter().zip(1u8..).map(|(n, salt)| vec![salt; *n]).collect();
            let numbers = FIRST..FIRST + packets.len() as u64;
            let lost: Vec<u64> = lost.iter().map(|n| FIRST + n).filter(|n| numbers.contains(n)).collect();
            let mut window = Window::default();
            numbers.clone().zip(&packets).for_each(|(number, packet)| window.push(Mono::from_ms(1), number, packet));
            let sums: Vec<Parity> = (0..lost.len()).map(|n| window.sum(125 + n as u8, numbers.end - 1).unwrap()).collect();
            let (mut solver, mut solved) = (Solver::default(), vec![]);
            let arriving = numbers.clone().zip(&packets).filter(|(number, _)| !lost.contains(number));
            let (before, after): (Vec<_>, Vec<_>) = arriving.partition(|(number, _)| !late || number % 2 == 0);
            let mut told = before.iter().map(|(n, _)| *n).collect::<Vec<_>>();
            before.into_iter().for_each(|(number, packet)| solved.extend(solver.arrived(number, packet)));
            for (sum, number) in sums.iter().zip(numbers.end + 5..) {
                let mut bytes = vec![];
                sum.encode_to(&mut bytes);
                let sum = Parity::decode(Span::Short, number, &bytes).unwrap();
                solved.extend(solver.parity(&sum, |n| !told.contains(&n)));
            }
            for (number, packet) in after {
                if !solved.iter().any(|(n, _)| *n == number) {
                    told.push(number);
                    solved.extend(solver.arrived(number, packet));
                }
            }
            prop_assert!(lost.iter().all(|n| solved.iter().any(|(s, _)| s == n)), "{:?} of {:?}", solved.len(), lost);
            for (number, bytes) in solved {
                let packet = &packets[(number - FIRST) as usize];
                prop_assert_eq!(&bytes[..packet.len()], &packet[..]);
                prop_assert!(bytes[packet.len()..].iter().all(|b| *b == 0));
            }
        }

        #[test]
        fn arbitrary_parity_messages_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40), number: u64) {
            for span in [Span::Short, Span::Long] {
                if let Some(sum) = Parity::decode(span, number, &bytes) {
                    Solver::new(span).parity(&sum, |_| true);
                }
            }
        }

        #[test]
        fn a_long_span_recovers_any_of_its_packets(lost in proptest::collection::btree_set(72..200u64, 1..8)) {
            let packet = |number: u64| [number as u8; 64];
            let (mut window, mut solver) = (Window::new(Span::Long), Solver::new(Span::Long));
            for number in 0..200 {
                window.push(Mono::default(), number, &packet(number));
                solver.forget(number);
                if !lost.contains(&number) {
                    solver.arrived(number, &packet(number));
                }
            }

            let mut solved = vec![];
            for row in 0..lost.len() as u8 {
                let mut bytes = vec![];
                window.sum(row, 199).unwrap().encode_to(&mut bytes);
                let sum = Parity::decode(Span::Long, 200, &bytes).unwrap();
                solved.extend(solver.parity(&sum, |number| lost.contains(&number)));
            }
            solved.sort();
            prop_assert_eq!(solved, Vec::from_iter(lost.iter().map(|number| (*number, packet(*number).to_vec()))));
        }
    }
}
