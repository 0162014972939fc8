//! The packets of `arctic perf --call`, and what their times say about a call (dataplane.md §12).
//!
//! The peer reflects each packet, as in TWAMP (RFC 5357). A packet is `magic:8 token:16 number:u32 count:u8`, followed by
//! `count` times `number:u32 micros:u32` and by padding. All numbers are big-endian.

use crate::model::{Call, CallQuality};
use std::ops::Range;

/// The prefix of a test packet. No IP packet or session packet begins with these bytes.
const MAGIC: &[u8] = b"\0ac\0call";
/// Each reply lists up to this many of the latest requests received, so that a lost reply is not mistaken for a lost request.
pub const ARRIVALS_MAX: usize = 16;

/// The random number that names one call. The session tells calls apart by the bytes 12 to 19 of their packets.
pub type Token = [u8; 16];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestPacket {
    pub token: Token,
    pub number: u32,
    /// The number of each recent request that reached the peer, with its arrival time on the peer's clock. It is empty in a
    /// request.
    pub arrivals: Vec<(u32, u32)>,
}

impl TestPacket {
    pub fn is_one(datagram: &[u8]) -> bool {
        datagram.starts_with(MAGIC)
    }

    pub fn encode(&self, bytes: usize) -> Vec<u8> {
        let mut out = [MAGIC, &self.token, &self.number.to_be_bytes(), &[self.arrivals.len() as u8]].concat();
        out.extend(self.arrivals.iter().flat_map(|&(number, micros)| [number, micros]).flat_map(u32::to_be_bytes));
        out.resize(bytes, 0);
        out
    }

    pub fn decode(datagram: &[u8]) -> Option<Self> {
        let (&token, rest) = datagram.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (&[number @ .., count], rest) = rest.split_first_chunk::<5>()?;
        let pairs = rest.as_chunks::<4>().0.as_chunks::<2>().0.get(..count.into())?;
        let arrivals = pairs.iter().map(|pair| pair.map(u32::from_be_bytes).into()).collect();
        Some(Self { token, number: u32::from_be_bytes(number), arrivals })
    }
}

/// The times of one packet in microseconds. `reflected` is on the peer's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trip {
    pub sent: u32,
    pub reflected: Option<u32>,
    pub returned: Option<u32>,
}

impl Trip {
    /// Returns the delay of each direction in ms, which includes the offset between the clocks.
    fn delays(&self) -> [f64; 2] {
        let between = |from: Option<u32>, to: Option<u32>| {
            from.zip(to).map_or(f64::INFINITY, |(from, to)| (f64::from(to) - f64::from(from)) / 1e3)
        };
        [between(Some(self.sent), self.reflected), between(self.reflected, self.returned)]
    }
}

/// Returns the worse figures of the two directions for a part of a call, or `None` if no packet of that part has returned. To
/// find the offset between the clocks, the call's fastest round trip is assumed to take equally long in both directions.
pub fn quality(trips: &[Trip], part: Range<usize>) -> Option<CallQuality> {
    let [out, back] = trips.iter().map(Trip::delays).min_by(|a, b| (a[0] + a[1]).total_cmp(&(b[0] + b[1])))?;
    let offset = (out - back) / 2.0;
    let delays = trips.get(part)?.iter().map(Trip::delays);
    delays.clone().find(|[_, back]| back.is_finite())?;
    let out = Vec::from_iter(delays.clone().map(|[out, _]| out - offset));
    let back = Vec::from_iter(delays.filter(|[out, _]| out.is_finite()).map(|[_, back]| back + offset));
    let [out, back] = [out, back].map(|delays| Call::VOICE.judge(&delays));
    Some(CallQuality {
        score: out.score.min(back.score),
        median_ms: out.median_ms.max(back.median_ms),
        p99_ms: out.p99_ms.max(back.p99_ms),
        loss: out.loss.max(back.loss),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_is_read_only_if_it_is_whole() {
        let packet = TestPacket { token: [7; 16], number: 9, arrivals: vec![(9, 70_000); ARRIVALS_MAX] };
        assert!((0..157).all(|bytes| TestPacket::decode(&packet.encode(bytes)).is_none()));
        assert_eq!(TestPacket::decode(&packet.encode(172)), Some(packet));
    }

    #[test]
    fn delay_and_loss_count_for_one_direction_whatever_the_clock_of_the_peer_says() {
        let trips = Vec::from_iter((0..200).map(|n| {
            let (sent, queued) = (n * 20_000, if n < 100 { 0 } else { 50_000 });
            let reflected = (n % 4 != 0).then_some(sent + 10_000 + 7_000_000);
            Trip { sent, reflected, returned: reflected.filter(|_| n % 20 != 1).map(|_| sent + 20_000 + queued) }
        }));
        let figures = |part| quality(&trips, part).map(|found| (found.median_ms, found.loss));
        assert_eq!([0..100, 100..200, 0..2].map(figures), [Some((10.0, 0.25)), Some((60.0, 0.25)), None]);
    }
}
