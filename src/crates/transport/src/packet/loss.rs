//! Loss detection (RFC 9002 §6). This module tracks sent packets by number until they are acknowledged or lost.

use super::{
    ACK_DELAY, PACKET_THRESHOLD, PTO_MAX,
    classes::{Class, Classes},
    frame::StreamId,
    ranges::RangeSet,
    reordering::{Lateness, Reordering},
};
use crate::{
    congestion::{CongestionController, RttEstimator, SentPacket},
    streams::stream::StreamRange,
};
use arctic_core::model::Mono;
use smallvec::SmallVec;
use std::{collections::VecDeque, time::Duration};

/// The class of a DSCP is forgotten this many packets after its last one.
const CLASS_KEPT_PACKETS: u64 = 4096;

/// A frame that is retransmitted if its packet is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SentFrame {
    Stream(StreamRange),
    ResetStream(StreamId),
    MaxStreamData(StreamId),
    /// The piece of a datagram with this index.
    Piece(u64),
}

/// The ACK delay that the peer reports. It counts from the arrival of packet `latest`, or else of the highest packet.
#[derive(Clone, Copy, Default)]
pub(crate) struct Timing {
    pub latest: Option<u64>,
    pub delay: Duration,
}

/// The retransmittable frames of one packet. Most packets have at most two.
pub(crate) type SentFrames = SmallVec<SentFrame, 2>;

struct Packet {
    sent: SentPacket,
    frames: SentFrames,
    /// The packet number of the last parity packet that can recover this packet. Loss detection applies its packet
    /// threshold from that number, so that parity can arrive first. The value is `u64::MAX` until that parity is sent,
    /// and this packet's own number if it gets no parity.
    parity_end: u64,
    lost: bool,
}

impl Packet {
    /// Returns when the packet at a class's cursor is lost by the time threshold.
    fn lost_at(&self, class: &Class, congestion: &CongestionController, lateness: Duration) -> Mono {
        let rtt = class.rtt.as_ref().filter(|_| self.sent.is_aside).unwrap_or(&congestion.rtt);
        // If only packets with another DSCP have overtaken this one, it may just be in a longer queue, so wait two probe
        // timeouts.
        self.sent.at
            + if class.cursor < class.largest_acked { rtt.loss_delay(lateness) } else { 2 * rtt.probe_timeout() }
    }
}

/// Totals of the ack-eliciting packets of a session. MTU probes are left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketCounts {
    /// The packets that were acknowledged or declared lost.
    pub settled: u64,
    pub lost: u64,
}

#[derive(Default)]
pub(crate) struct SentPackets {
    /// The packet number of the first entry in `packets`.
    base: u64,
    packets: VecDeque<Option<Packet>>,
    /// The packet numbers that are already acknowledged, kept so that they can be skipped when later ACK frames repeat
    /// them.
    acked: RangeSet,
    pub classes: Classes,
    /// The lowest `cursor` in `classes`. Every earlier packet has been acknowledged or declared lost.
    cursor: u64,
    largest_acked: Option<u64>,
    reordering: Reordering,
    /// The number of packets that are neither acknowledged nor lost.
    outstanding: usize,
    /// How long a lost packet is kept in case its acknowledgement arrives late.
    memory: Duration,
    /// The latest run of consecutive lost packets: the number after its last packet, and its length.
    burst: (u64, u64),
    /// When the last ack-eliciting packet was sent.
    pub last_sent_at: Option<Mono>,
    pub counts: PacketCounts,
    pub acked_bytes: u64,
}

/// The frames and packets that an ACK frame or a timeout showed to be delivered or lost.
#[derive(Default)]
pub(crate) struct AckReport {
    pub acked: Vec<SentFrame>,
    pub lost: Vec<SentFrame>,
    pub acked_packets: u64,
    /// The size in bytes of the largest newly acknowledged packet, which MTU discovery uses to confirm a size.
    pub acked_largest: u64,
    /// The size in bytes of each packet that was declared lost, except MTU probes.
    pub lost_packets: SmallVec<u64, 8>,
    /// The length in packets of each loss burst that has ended.
    pub bursts: SmallVec<u64, 4>,
}

impl AckReport {
    /// Empties the report of delivered and lost packets, but keeps its allocations.
    pub(crate) fn clear(&mut self) {
        let Self { mut acked, mut lost, .. } = std::mem::take(self);
        acked.clear();
        lost.clear();
        *self = Self { acked, lost, ..Self::default() };
    }
}

impl SentPackets {
    /// Records a sent packet. Every packet number must be pushed, in order. `packet` is `None` if the packet is not
    /// ack-eliciting.
    pub(crate) fn push(&mut self, now: Mono, number: u64, packet: Option<(SentPacket, SentFrames, bool)>) {
        debug_assert_eq!(number, self.base + self.packets.len() as u64);
        if let Some((sent, ..)) = &packet {
            self.last_sent_at = Some(sent.at);
            self.outstanding += 1;
            self.classes.of(sent.dscp, number).last_sent = number;
        }
        self.packets.push_back(packet.map(|(sent, frames, grouped)| Packet {
            sent,
            frames,
            parity_end: if grouped { u64::MAX } else { number },
            lost: false,
        }));
        self.trim(now);
    }

    /// Records that packet `last` is the final parity packet for the `count` packets from `base`.
    pub(crate) fn on_parity_sent(&mut self, base: u64, count: u64, last: u64) {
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

    /// Returns whether all `count` packets from `base` have been acknowledged.
    pub(crate) fn all_acked(&mut self, base: u64, count: u64) -> bool {
        (base..base + count).all(|number| self.get_mut(number).is_none())
    }

    pub(crate) fn is_outstanding(&self) -> bool {
        self.outstanding > 0
    }

    /// Processes an ACK frame and adds the results to `report`. `rebuilt` is how many of the acknowledged packets the
    /// peer recovered from parity.
    pub(crate) fn on_ack(
        &mut self,
        now: Mono,
        ranges: &[(u64, u64)],
        Timing { latest, delay }: Timing,
        rebuilt: u64,
        congestion: &mut CongestionController,
        report: &mut AckReport,
    ) {
        let Some(&(_, highest)) = ranges.first() else { return };
        let newly_largest = self.largest_acked.is_none_or(|largest| highest > largest);
        let timed = latest.or(newly_largest.then_some(highest));
        self.classes.all.iter_mut().for_each(|class| class.largest_before = class.largest_acked);
        // If no packet has a DSCP, all share one queue, so the ACK of a packet that is not ack-eliciting reveals earlier
        // losses too.
        if let [only @ Class { dscp: 0, .. }] = &mut self.classes.all[..] {
            only.largest_acked = only.largest_acked.max(highest);
        }
        self.largest_acked = self.largest_acked.max(Some(highest));
        self.reordering.forget_old(now);
        for &(low, high) in ranges {
            let mut from = low.max(self.base);
            while let Some((start, stop)) = self.acked.next_gap(from, high + 1) {
                for number in start..stop {
                    let Some(packet) = self.packets[(number - self.base) as usize].take() else { continue };
                    let counted = u64::from(!packet.sent.is_mtu_probe);
                    let class = self.classes.of(packet.sent.dscp, number);
                    let (largest_before, in_flight) = (class.largest_before, now - packet.sent.at);
                    class.largest_acked = class.largest_acked.max(number);
                    if packet.sent.is_aside {
                        class.rtt.get_or_insert_with(|| RttEstimator::new(now, in_flight)).update(now, in_flight);
                    } else if packet.parity_end < largest_before {
                        let time = in_flight.saturating_sub(congestion.rtt.smoothed());
                        self.reordering.record(Lateness { packets: largest_before - packet.parity_end, time });
                    }
                    if packet.lost {
                        self.counts.lost -= counted;
                    } else {
                        self.outstanding -= 1;
                        self.counts.settled += counted;
                    }
                    congestion.on_acked(now, &packet.sent, packet.lost);
                    report.acked_packets += 1;
                    self.acked_bytes += packet.sent.bytes;
                    report.acked_largest = report.acked_largest.max(packet.sent.bytes);
                    report.acked.extend(packet.frames);
                    if Some(number) == timed && !packet.sent.is_aside {
                        congestion.on_highest_acked(now, &packet.sent);
                        let (rtt, delay) = (in_flight, delay.min(ACK_DELAY * 2));
                        congestion.rtt.update(now, rtt.checked_sub(delay).filter(|r| !r.is_zero()).unwrap_or(rtt));
                    }
                }
                from = stop;
            }
            self.acked.insert(low.max(self.base), high + 1);
        }
        self.find_lost(now, congestion, report);
        congestion.on_ack_frame(now, delay, report.acked_packets, rebuilt);
    }

    /// Declares packets lost by the packet threshold or the time threshold.
    pub(crate) fn find_lost(&mut self, now: Mono, congestion: &mut CongestionController, report: &mut AckReport) {
        let Some(largest) = self.largest_acked else { return };
        let Lateness { packets, time } = self.reordering.get();
        self.memory = congestion.rtt.loss_delay(time) * 2;
        for class in &mut self.classes.all {
            class.cursor = class.cursor.max(self.base);
            while class.cursor < largest {
                let number = class.cursor;
                if let Some(Some(packet)) = self.packets.get_mut((number - self.base) as usize)
                    && !packet.lost
                    && packet.sent.dscp == class.dscp
                {
                    let overtaken = packet.parity_end.saturating_add(PACKET_THRESHOLD + packets) <= class.largest_acked;
                    if !overtaken && packet.lost_at(class, congestion, time) > now {
                        break;
                    }
                    packet.lost = true;
                    if !packet.sent.is_mtu_probe {
                        if self.burst.0 != number {
                            report.bursts.extend(Some(self.burst.1).filter(|packets| *packets > 0));
                            self.burst.1 = 0;
                        }
                        self.burst = (number + 1, self.burst.1 + 1);
                        report.lost_packets.push(packet.sent.bytes);
                        self.counts.settled += 1;
                        self.counts.lost += 1;
                    }
                    self.outstanding -= 1;
                    // Keep the frames, so that a late acknowledgement can still cancel the retransmission.
                    report.lost.extend(packet.frames.iter().copied());
                    congestion.on_lost(&packet.sent);
                }
                class.cursor += 1;
            }
        }
        self.cursor = self.classes.all.iter().map(|class| class.cursor).min().unwrap_or(largest);
        self.classes.all.retain(|class| class.dscp == 0 || class.last_sent + CLASS_KEPT_PACKETS >= self.base);
        if self.classes.all.len() > 1 {
            self.memory = self.memory.max(PTO_MAX);
        }
        self.trim(now);
    }

    /// Forgets all sent packets, and adds the frames of those in flight to the lost ones in `report`.
    pub(crate) fn abandon(&mut self, congestion: &mut CongestionController, report: &mut AckReport) {
        self.base += self.packets.len() as u64;
        self.cursor = self.base;
        self.outstanding = 0;
        for packet in self.packets.drain(..).flatten().filter(|packet| !packet.lost) {
            congestion.on_lost(&packet.sent);
            report.lost.extend(packet.frames);
        }
    }

    /// Returns when the time threshold will next declare a packet lost.
    pub(crate) fn loss_due(&self, congestion: &CongestionController) -> Option<Mono> {
        let waiting = self.classes.all.iter().filter(|class| Some(class.cursor) < self.largest_acked);
        let due = |class: &Class| {
            let packet = self.packets.get(class.cursor.checked_sub(self.base)? as usize)?.as_ref()?;
            Some(packet.lost_at(class, congestion, self.reordering.get().time))
        };
        waiting.filter_map(due).min()
    }

    /// Returns the retransmittable frames of the oldest unacknowledged packet that has any. The session sends them
    /// again after a probe timeout (PTO).
    pub(crate) fn oldest(&self) -> Option<&[SentFrame]> {
        self.first_from(0).map(|(.., frames)| frames.as_slice())
    }

    /// Returns the send time of the oldest packet in flight that is newer than all acknowledged ones. MTU probes do not count.
    pub(crate) fn first_unanswered_at(&self) -> Option<Mono> {
        self.in_flight_from(self.largest_acked.map_or(0, |largest| largest + 1))
            .find(|(_, packet)| !packet.sent.is_mtu_probe)
            .map(|(_, packet)| packet.sent.at)
    }

    /// Returns the number, send time and frames of the first packet in flight from `number` on that has retransmittable frames.
    pub(crate) fn first_from(&self, number: u64) -> Option<(u64, Mono, &SentFrames)> {
        let (number, packet) = self.in_flight_from(number).find(|(_, packet)| !packet.frames.is_empty())?;
        Some((number, packet.sent.at, &packet.frames))
    }

    fn in_flight_from(&self, number: u64) -> impl Iterator<Item = (u64, &Packet)> {
        let first = number.max(self.cursor);
        let packets = self.packets.range(((first - self.base) as usize).min(self.packets.len())..);
        (first..).zip(packets).filter_map(|(number, packet)| Some((number, packet.as_ref().filter(|p| !p.lost)?)))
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

    /// Sends packets `first` to `last` and acknowledges packet `late` after all others. Returns how many packets were
    /// declared lost.
    fn lost_with_reordering(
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
        sent.on_ack(soon, &[(late + 1, last), (first, late - 1)], Timing::default(), 0, congestion, &mut report);
        let lost = report.lost_packets.len() as u64;
        sent.on_ack(soon, &[(first, last)], Timing::default(), 0, congestion, &mut report);
        lost
    }

    #[test]
    fn one_reordered_packet_raises_the_reordering_threshold() {
        let now = Mono::from_ms(1000);
        let rtt = Duration::from_millis(100);
        let (mut sent, mut congestion) = (SentPackets::default(), CongestionController::new(now, rtt, None));
        assert_eq!(lost_with_reordering(&mut sent, &mut congestion, now, 0, 5, 20), 1);
        assert_eq!(
            lost_with_reordering(&mut sent, &mut congestion, now, 21, 26, 41),
            0,
            "reordered by the same distance"
        );
        assert_eq!(
            lost_with_reordering(&mut sent, &mut congestion, now, 42, 47, 90),
            1,
            "reordered by a greater distance"
        );
        let mut first = 91;
        for minutes in 1..=2 {
            let (now, mut report) = (now + Duration::from_secs(60 * minutes), AckReport::default());
            sent.push(now, first, Some((congestion.on_sent(now, 1000), SentFrames::new(), false)));
            sent.on_ack(now + rtt, &[(0, first)], Timing::default(), 0, &mut congestion, &mut report);
            first += 1;
        }
        let later = now + Duration::from_secs(121);
        assert_eq!(lost_with_reordering(&mut sent, &mut congestion, later, first, 98, 113), 1, "long afterwards");
    }
}
