//! Recognizes calls, which need no marking. A call is a steady exchange of datagrams at a moderate rate, so games and remote
//! desktops count too. Both directions are judged together, because the acknowledgements of a download are steady as well.

use super::behaviour::DATA_MIN_BYTES;
use crate::multiplexer::uplink_load::Direction;
use std::ops::Range;

/// In each period, a call has at least this many packets in one direction, and at most this many bytes in either. That is 14
/// packets a second, and 4 Mbit/s.
const PACKETS_MIN: u32 = 7;
const BYTES_MAX: u32 = 250_000;
/// An exchange is no call if one direction's packets have this mean size, and the other direction has few bytes. QUIC's
/// packets have at least 1,228 bytes when they are full, whereas a call's video is cut into smaller ones.
pub(super) const FULL_PACKET_BYTES: u32 = 1220;
/// The sizes of speech inside a VPN. Shorter packets may acknowledge the data of the other direction.
pub(super) const SPEECH_BYTES: Range<usize> = 156..DATA_MIN_BYTES;

/// What one direction has carried in one period.
#[derive(Clone, Copy, Default)]
struct Counts {
    packets: u32,
    bytes: u32,
    speech: u32,
    has_data: bool,
}

#[derive(Default)]
pub(super) struct Cadence {
    pub period: u64,
    counts: [Counts; 2],
    before: [Counts; 2],
    pub steady_periods: u8,
    was_bulk: bool,
    /// A bit for each of the latest periods, which is set if it had about as much speech as the one before it.
    speech_periods: [u8; 2],
}

impl Cadence {
    /// Counts a packet, and returns whether it may hold speech.
    pub(crate) fn count(&mut self, period: u64, direction: Direction, bytes: usize) -> bool {
        if self.period != period {
            let is_next = self.period + 1 == period;
            self.was_bulk = self.is_fast() || (self.is_lopsided() && self.counts.iter().all(|way| way.packets > 0));
            let is_steady =
                self.counts.iter().any(|way| way.packets >= PACKETS_MIN) && !self.is_fast() && !self.is_lopsided();
            self.steady_periods = if is_next && is_steady { self.steady_periods.saturating_add(1) } else { 0 };
            self.speech_periods = [0, 1].map(|way| {
                let (speech, before) = (self.counts[way].speech, self.before[way].speech);
                let is_regular = speech >= PACKETS_MIN && speech.abs_diff(before) <= 2 + speech / 8;
                if is_next { (self.speech_periods[way] << 1) | u8::from(is_regular) } else { 0 }
            });
            (self.period, self.before) = (period, std::mem::take(&mut self.counts));
        }
        let (way, back) = (direction as usize, 1 - direction as usize);
        let may_be_ack = bytes < SPEECH_BYTES.start && (self.counts[back].has_data || self.before[back].has_data);
        let (counts, may_be_speech) = (&mut self.counts[way], bytes < SPEECH_BYTES.end && !may_be_ack);
        counts.packets += 1;
        counts.bytes = counts.bytes.saturating_add(bytes as u32);
        counts.speech += u32::from(may_be_speech);
        counts.has_data |= bytes >= DATA_MIN_BYTES;
        may_be_speech
    }

    pub(crate) fn packets(&self) -> u32 {
        self.counts[0].packets + self.counts[1].packets
    }

    /// The start of a download is steady too, so one period is not enough.
    pub(crate) fn is_call(&self) -> bool {
        self.steady_periods > 1 && !self.is_fast()
    }

    /// Returns whether the exchange is too fast or too lopsided for a call.
    pub(crate) fn is_bulk(&self) -> bool {
        self.was_bulk || self.is_fast()
    }

    /// Returns whether a direction has had small packets at a regular rate in the last two seconds, whatever else it carries.
    pub(crate) fn has_speech(&self, direction: Direction) -> bool {
        self.speech_periods[direction as usize] & 0b1111 != 0
    }

    fn is_fast(&self) -> bool {
        self.counts.iter().any(|way| way.bytes > BYTES_MAX)
    }

    fn is_lopsided(&self) -> bool {
        let [out, back] = self.counts;
        let exceeds =
            |way: Counts, other: Counts| way.bytes / FULL_PACKET_BYTES >= way.packets && way.bytes / 8 > other.bytes;
        exceeds(out, back) || exceeds(back, out)
    }
}
