//! Loss detection (RFC 9002 §6): the packets that wait for their acknowledgement, by number.

use super::{
    PACKET_THRESHOLD, PACKET_THRESHOLD_MAX,
    congestion::{CongestionController, SentPacket},
    frame::StreamId,
    ranges::RangeSet,
    stream::StreamRange,
};
use arctic_core::model::Mono;
use smallvec::SmallVec;
use std::{collections::VecDeque, time::Duration};

/// What is sent again if its packet is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SentFrame {
    Stream(StreamRange),
    ResetStream(StreamId),
    MaxStreamData(StreamId),
}

/// Most packets hold no more.
pub(super) type SentFrames = SmallVec<[SentFrame; 2]>;

struct Packet {
    sent: SentPacket,
    frames: SentFrames,
    /// The last packet of its parity, which may still rebuild it; `u64::MAX` while that is not sent.
    parity_end: u64,
    lost: bool,
}

#[derive(Default)]
pub(super) struct SentPackets {
    /// Number of the first entry.
    base: u64,
    packets: VecDeque<Option<Packet>>,
    /// What was acknowledged before; each acknowledgement names it again.
    acked: RangeSet,
    /// Below it no packet is outstanding.
    cursor: u64,
    largest_acked: Option<u64>,
    reordering: u64,
    /// Packets that are neither acknowledged nor lost.
    outstanding: usize,
    /// How long a lost packet is remembered.
    memory: Duration,
    /// The last packets that got lost in a row: behind the last of them, and how many.
    burst: (u64, u64),
    /// When the last packet left that asks for an answer.
    pub last_sent_at: Option<Mono>,
}

/// What an acknowledgement or its absence tells.
#[derive(Default)]
pub(super) struct AckReport {
    pub acked: Vec<SentFrame>,
    pub lost: Vec<SentFrame>,
    pub acked_packets: u64,
    /// Bytes of the largest of them, and of each lost one but probes.
    pub acked_largest: u64,
    pub lost_packets: SmallVec<[u64; 8]>,
    /// How many packets got lost in a row, of each such burst that is over.
    pub bursts: SmallVec<[u64; 4]>,
}

impl AckReport {
    /// Empty, with the memory that it has.
    pub fn clear(&mut self) {
        let Self { mut acked, mut lost, .. } = std::mem::take(self);
        acked.clear();
        lost.clear();
        *self = Self { acked, lost, ..Self::default() };
    }
}

impl SentPackets {
    /// Every number is told, in order; `None` for packets that need no answer.
    pub fn push(&mut self, now: Mono, number: u64, packet: Option<(SentPacket, SentFrames, bool)>) {
        debug_assert_eq!(number, self.base + self.packets.len() as u64);
        if let Some((sent, ..)) = &packet {
            self.last_sent_at = Some(sent.at);
            self.outstanding += 1;
        }
        self.packets.push_back(packet.map(|(sent, frames, grouped)| Packet {
            sent,
            frames,
            parity_end: if grouped { u64::MAX } else { number },
            lost: false,
        }));
        self.trim(now);
    }

    /// The parity of these packets ends with the packet `last`.
    pub fn on_parity_sent(&mut self, base: u64, count: u64, last: u64) {
        for number in base..base + count {
            if let Some(packet) = self.get_mut(number) {
                packet.parity_end = last.max(number);
            }
        }
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut Packet> {
        let at = usize::try_from(number.checked_sub(self.base)?).ok()?;
        self.packets.get_mut(at)?.as_mut()
    }

    /// Whether all of these packets were acknowledged.
    pub fn all_acked(&mut self, base: u64, count: u64) -> bool {
        (base..base + count).all(|number| self.get_mut(number).is_none())
    }

    pub fn is_outstanding(&self) -> bool {
        self.outstanding > 0
    }

    fn outstanding(&self) -> impl Iterator<Item = &Packet> {
        let from = (self.cursor - self.base) as usize;
        self.packets.range(from.min(self.packets.len())..).flatten().filter(|packet| !packet.lost)
    }

    /// Takes an acknowledgement of packets that were sent, so many of them `rebuilt` from parity, and adds to the report.
    pub fn on_ack(
        &mut self,
        now: Mono,
        ranges: &[(u64, u64)],
        delay: Duration,
        rebuilt: u64,
        congestion: &mut CongestionController,
        report: &mut AckReport,
    ) {
        let Some(&(_, highest)) = ranges.first() else { return };
        let newly_largest = self.largest_acked.is_none_or(|largest| highest > largest);
        self.largest_acked = self.largest_acked.max(Some(highest));
        let largest = self.largest_acked.unwrap_or(highest);
        let (mut bytes, mut newest) = (0, None::<SentPacket>);
        for &(low, high) in ranges {
            let mut from = low.max(self.base);
            while let Some((start, stop)) = self.acked.next_gap(from, high + 1) {
                for number in start..stop {
                    let Some(packet) = self.packets[(number - self.base) as usize].take() else { continue };
                    if packet.lost {
                        // It was only late: the path reorders by so much.
                        self.reordering =
                            self.reordering.max(largest.saturating_sub(packet.parity_end)).min(PACKET_THRESHOLD_MAX);
                    } else {
                        self.outstanding -= 1;
                        bytes += packet.sent.bytes;
                        if newest.is_none_or(|n| packet.sent.at >= n.at) {
                            newest = Some(packet.sent);
                        }
                    }
                    report.acked_packets += 1;
                    report.acked_largest = report.acked_largest.max(packet.sent.bytes);
                    report.acked.extend(packet.frames);
                    if number == highest && newly_largest {
                        let rtt = now - packet.sent.at;
                        congestion.update_rtt(now, rtt.checked_sub(delay).filter(|r| !r.is_zero()).unwrap_or(rtt));
                    }
                }
                from = stop;
            }
            self.acked.insert(low.max(self.base), high + 1);
        }
        if let Some(newest) = &newest {
            let arrived = Mono::from_duration(now.since_start().saturating_sub(delay));
            let rebuilt = bytes * rebuilt.min(report.acked_packets) / report.acked_packets;
            congestion.on_acked(now, arrived, bytes, rebuilt, newest);
        }
        self.find_lost(now, congestion, report);
    }

    /// Declares lost what later acknowledgements or time say.
    pub fn find_lost(&mut self, now: Mono, congestion: &mut CongestionController, report: &mut AckReport) {
        let Some(largest) = self.largest_acked else { return };
        let (threshold, delay) = (PACKET_THRESHOLD + self.reordering, congestion.loss_delay());
        self.memory = delay * 2;
        while self.cursor < largest {
            let at = (self.cursor.max(self.base) - self.base) as usize;
            match self.packets.get_mut(at) {
                Some(Some(packet)) if !packet.lost => {
                    let overtaken = packet.parity_end.saturating_add(threshold) <= largest;
                    if !overtaken && packet.sent.at + delay > now {
                        break;
                    }
                    packet.lost = true;
                    if !packet.sent.is_mtu_probe {
                        let number = self.cursor.max(self.base);
                        if self.burst.0 != number {
                            report.bursts.extend(Some(self.burst.1).filter(|packets| *packets > 0));
                            self.burst.1 = 0;
                        }
                        self.burst = (number + 1, self.burst.1 + 1);
                        report.lost_packets.push(packet.sent.bytes);
                    }
                    self.outstanding -= 1;
                    // A copy stays, so that a late acknowledgement still spares the repetition.
                    report.lost.extend(packet.frames.iter().copied());
                    congestion.on_lost(now, &packet.sent);
                }
                _ => {}
            }
            self.cursor = self.cursor.max(self.base) + 1;
        }
        self.trim(now);
    }

    /// When time alone will tell that a packet is lost.
    pub fn loss_due(&self, congestion: &CongestionController) -> Option<Mono> {
        if self.cursor >= self.largest_acked? {
            return None;
        }
        self.outstanding().next().map(|packet| packet.sent.at + congestion.loss_delay())
    }

    /// What the oldest outstanding packet carries, to be sent once more as a probe.
    pub fn oldest(&self) -> Option<&[SentFrame]> {
        self.outstanding().map(|packet| packet.frames.as_slice()).find(|frames| !frames.is_empty())
    }

    fn trim(&mut self, now: Mono) {
        while let Some(first) = self.packets.front() {
            if first.as_ref().is_some_and(|packet| !packet.lost || packet.sent.at + self.memory > now) {
                break;
            }
            self.packets.pop_front();
            self.base += 1;
        }
        self.cursor = self.cursor.max(self.base);
        while self.acked.first().is_some_and(|(_, end)| end <= self.base) {
            self.acked.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packets 0 to `last` of which `late` arrives after all others; how many were declared lost.
    fn lost_beside(
        sent: &mut SentPackets,
        congestion: &mut CongestionController,
        now: Mono,
        first: u64,
        late: u64,
        last: u64,
    ) -> u64 {
        for number in first..=last {
            let packet = congestion.on_sent(now, 1000);
            sent.push(now, number, Some((packet, SentFrames::new(), false)));
        }
        let soon = now + Duration::from_millis(10);
        let mut report = AckReport::default();
        sent.on_ack(soon, &[(late + 1, last), (first, late - 1)], Duration::ZERO, 0, congestion, &mut report);
        let lost = report.lost_packets.len() as u64;
        sent.on_ack(soon, &[(first, last)], Duration::ZERO, 0, congestion, &mut report);
        lost
    }

    #[test]
    fn a_path_that_reorders_is_learned_by_its_first_late_packet() {
        let now = Mono::from_ms(1000);
        let rtt = Duration::from_millis(100);
        let (mut sent, mut congestion) = (SentPackets::default(), CongestionController::new(now, rtt, None));
        assert_eq!(lost_beside(&mut sent, &mut congestion, now, 0, 5, 20), 1);
        assert_eq!(lost_beside(&mut sent, &mut congestion, now, 21, 26, 41), 0, "late by as much");
        assert_eq!(lost_beside(&mut sent, &mut congestion, now, 42, 47, 90), 1, "late by more");
    }
}
