//! Recognizes calls, which need no marking. A call is a steady exchange of datagrams at a moderate rate, so games and remote
//! desktops count too. Both directions are judged together, because the acknowledgements of a download are steady as well.

use crate::kcp::multiplexer::uplink_load::{Direction, period_of};
use arctic_core::model::Mono;

/// Exchanges are hashed to 2 to the power of this many sets of counters, each of this size.
const SET_BITS: u32 = 5;
const SET_SIZE: usize = 4;
/// In each period, a call has at least this many packets in one direction, and at most this many bytes in either. That is 14
/// packets a second, and 4 Mbit/s.
const PACKETS_MIN: u32 = 7;
const BYTES_MAX: u32 = 250_000;
/// An exchange is a download if one direction's packets have this mean size, and this multiple of the other's bytes. QUIC's
/// packets have at least 1,228 bytes when they are full, whereas video is cut into smaller ones.
const FULL_PACKET_BYTES: u32 = 1220;
const DOWNLOAD_RATIO: u32 = 8;
/// An exchange becomes a call after this many periods, so that the start of a download does not.
const STEADY_PERIODS: u8 = 2;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Kind {
    Call,
    #[default]
    Other,
    /// The exchange is very fast, or its full packets are acknowledged, so it probably takes what it can get.
    Download,
}

#[derive(Clone, Copy, Default)]
struct Exchange {
    hash: u32,
    period: u64,
    packets: [u32; 2],
    bytes: [u32; 2],
    steady_periods: u8,
    was_download: bool,
}

impl Exchange {
    fn is_steady(&self) -> bool {
        self.packets[0].max(self.packets[1]) >= PACKETS_MIN && self.is_moderate() && !self.is_lopsided()
    }

    fn is_lopsided(&self) -> bool {
        let Self { packets, bytes, .. } = self;
        (0..2).any(|way| bytes[way] / FULL_PACKET_BYTES >= packets[way] && bytes[way] / DOWNLOAD_RATIO > bytes[1 - way])
    }

    fn is_moderate(&self) -> bool {
        self.bytes[0].max(self.bytes[1]) <= BYTES_MAX
    }
}

#[derive(Default)]
pub(super) struct Calls(Vec<[Exchange; SET_SIZE]>);

impl Calls {
    /// Returns the counter of an exchange. A new one replaces the least busy of its set.
    fn find(&mut self, hash: u32, period: u64) -> &mut Exchange {
        self.0.resize_with(1 << SET_BITS, Default::default);
        let set = &mut self.0[(hash >> (u32::BITS - SET_BITS)) as usize];
        let at = set.iter().position(|known| known.hash == hash).unwrap_or_else(|| {
            let worth = |old: &Exchange| {
                (old.period + 1 >= period, old.steady_periods, old.packets[0] + old.packets[1], old.period)
            };
            let at = (0..SET_SIZE).min_by_key(|at| worth(&set[*at])).unwrap_or(0);
            set[at] = Exchange { hash, period, ..Exchange::default() };
            at
        });
        &mut set[at]
    }

    /// Counts an IP packet, and returns the kind of its exchange.
    pub fn count(&mut self, now: Mono, direction: Direction, packet: &[u8]) -> Kind {
        let (hash, period, way) = (hash_of(packet), period_of(now), direction as usize);
        let exchange = self.find(hash, period);
        if exchange.period != period {
            let goes_on = exchange.period + 1 == period && exchange.is_steady();
            let steady_periods = if goes_on { exchange.steady_periods.saturating_add(1) } else { 0 };
            let was_download = !exchange.is_moderate() || (exchange.is_lopsided() && !exchange.packets.contains(&0));
            *exchange = Exchange { hash, period, steady_periods, was_download, ..Exchange::default() };
        }
        exchange.packets[way] += 1;
        exchange.bytes[way] = exchange.bytes[way].saturating_add(packet.len() as u32);
        match exchange.steady_periods {
            _ if !exchange.is_moderate() => Kind::Download,
            STEADY_PERIODS.. => Kind::Call,
            _ if exchange.was_download => Kind::Download,
            _ => Kind::Other,
        }
    }
}

/// Hashes the addresses of a packet and its UDP ports, with the same result for both directions.
fn hash_of(packet: &[u8]) -> u32 {
    const UDP: u8 = 17;
    let (protocol_at, start, end) =
        if packet.first().is_some_and(|byte| byte >> 4 == 6) { (6, 8, 40) } else { (9, 12, 20) };
    let end = if packet.get(protocol_at) == Some(&UDP) { end + 4 } else { end };
    let words = packet.get(start..end).unwrap_or_default().as_chunks().0;
    let sum: u32 = words.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    sum.wrapping_mul(0x9e37_79b9)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exchanges packets of these sizes for two seconds, and returns whether the last outbound one belonged to a call.
    fn is_call(every_ms: usize, outbound: usize, inbound: usize) -> bool {
        let (mut calls, mut is_call) = (Calls::default(), false);
        let packet = |ends: [u8; 2], bytes: usize| {
            let mut packet = vec![0; bytes];
            [packet[0], packet[9], packet[15], packet[19], packet[21], packet[23]] =
                [0x45, 17, ends[0], ends[1], ends[0], ends[1]];
            packet
        };
        for now in (0..2000).step_by(every_ms).map(Mono::from_ms) {
            calls.count(now, Direction::In, &packet([2, 1], inbound));
            is_call = calls.count(now, Direction::Out, &packet([1, 2], outbound)) == Kind::Call;
        }
        is_call
    }

    #[test]
    fn voice_and_video_are_calls_but_pings_floods_and_the_acknowledgements_of_downloads_are_not() {
        assert!(is_call(20, 200, 200) && is_call(4, 1228, 1228) && is_call(4, 60, 1100));
        assert!(!is_call(200, 84, 84) && !is_call(1, 1000, 1000) && !is_call(10, 60, 1228));
    }
}
