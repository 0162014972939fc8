//! Decides when the receiver sends an ACK frame, and which packet numbers the frame lists. ACKs are few and small,
//! because the return path of a real link is often far narrower than the link.

use crate::packet::{
    ACK_DELAY,
    frame::{ACK_RANGES_MAX, Ack, AckRanges, Feedback},
    ranges::RangeSet,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// How many ranges of received packet numbers are remembered, and how many more while ACK frames still list them.
const RANGES_KEPT: usize = 256;
const RANGES_MAX: usize = 4096;
/// If not all ranges fit into one ACK frame, it lists at least this many of the highest, and fills up with the lowest. The
/// highest measure the RTT, and the lowest acknowledge the packets that a reordering path delivers last.
const HIGHEST_RANGES: usize = 8;
/// The number of ACK frames that list each packet, so that the sender learns of it even if most of them are lost.
const REPEATS: usize = 16;
/// The number of unacknowledged packets after which an ACK does not wait for `ACK_DELAY`.
const ACK_EVERY: u32 = 8;
/// The shortest interval between ACKs of packets that arrive in order, unless a sixteenth of the RTT is shorter.
const ACK_PAUSE: Duration = Duration::from_millis(1);
/// The longest delay of an ACK while packets arrive steadily but slowly. Senders allow for at most twice `ACK_DELAY`.
const RUN_DELAY: Duration = Duration::from_millis(8);
/// The number of recent gaps in the packet numbers that reordered packets may still fill.
const GAPS_UNSETTLED: usize = 8;

/// How long after a datagram with a DSCP a router's priorities may still explain reordering.
const OVERTAKING_LASTS: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Acks {
    received: RangeSet,
    /// The highest packet number received, and when it arrived.
    largest: Option<(u64, Mono)>,
    /// The number and arrival time of the latest ack-eliciting packet. It is set only while DSCP priorities may reorder
    /// packets.
    latest: Option<(u64, Mono)>,
    overtaking_until: Mono,
    /// The number of ack-eliciting packets since the last ACK.
    unacked: u32,
    due: Option<Mono>,
    sent_at: Mono,
    /// For the next ACK frame and each of the frames before it, the lowest packet number that the frame newly acknowledges.
    lowest: [u64; REPEATS],
}

impl Acks {
    pub(crate) fn new(now: Mono) -> Self {
        Self { overtaking_until: now, sent_at: now, lowest: [u64::MAX; REPEATS], ..Self::default() }
    }

    pub(crate) fn largest(&self) -> Option<u64> {
        self.largest.map(|(number, _)| number)
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.largest().is_some_and(|largest| number <= largest) && self.received.contains(number)
    }

    pub(crate) fn due(&self) -> Option<Mono> {
        self.due
    }

    pub(crate) fn expect_overtaking(&mut self, now: Mono) {
        self.overtaking_until = now + OVERTAKING_LASTS;
    }

    /// Records a received packet. If it opens a gap in the packet numbers, returns the length of an earlier gap that is too
    /// old for reordered packets to fill, and therefore was a loss burst.
    pub(crate) fn on_packet(&mut self, now: Mono, number: u64, is_ack_eliciting: bool, rtt: Duration) -> Option<u64> {
        self.received.insert(number, number + 1);
        self.lowest[0] = self.lowest[0].min(number);
        if self.received.len() > RANGES_MAX {
            self.received.pop_first();
        }
        let expected = self.largest().map_or(number, |largest| largest + 1);
        if number >= expected {
            self.largest = Some((number, now));
        }
        if is_ack_eliciting {
            self.unacked += 1;
            self.latest = (now < self.overtaking_until).then_some((number, now));
            let due = match self.unacked {
                ACK_EVERY.. => self.sent_at + (rtt / 16).min(ACK_PAUSE),
                _ if number != expected => self.sent_at + (rtt / 16).min(ACK_DELAY),
                // The last ACK was sent only just now, so wait longer and let the next few packets share this one.
                _ if now - self.sent_at < ACK_DELAY => now + (rtt / 4).clamp(ACK_DELAY, RUN_DELAY),
                _ => now + ACK_DELAY,
            };
            self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
        }
        if number <= expected || now < self.overtaking_until {
            return None;
        }
        let mut settled = self.received.descending().skip(GAPS_UNSETTLED);
        settled.next().zip(settled.next()).map(|((end, _), (_, start))| end - start)
    }

    /// Returns an ACK frame if any packet is unacknowledged, and resets the ACK timer. The second value is the packet number for
    /// a LATEST frame, if one is needed. `recovered` counts the packets rebuilt from parity so far. `feedback` gets its
    /// arrival time here.
    pub(crate) fn poll(&mut self, now: Mono, recovered: u64, feedback: Feedback) -> Option<(Ack, Option<u64>)> {
        let (timed, arrived) = self.latest.or(self.largest).filter(|_| self.unacked > 0)?;
        let lowest = self.lowest.into_iter().min().unwrap_or(0);
        let recent = || self.received.descending_to(lowest);
        let left_out = recent().len().saturating_sub(ACK_RANGES_MAX);
        // List all new ranges if they fit. A radio's burst can bring many at once, and the sender would declare omitted ones
        // lost.
        let new = Some(self.received.descending_to(self.lowest[0]).len()).filter(|new| *new <= ACK_RANGES_MAX);
        let highest = new.unwrap_or(0).max(HIGHEST_RANGES);
        let listed = recent().take(highest).chain(recent().skip(highest + left_out));
        let ranges: AckRanges = listed.map(|(start, end)| (start, end - 1)).collect();
        while self.received.len() > RANGES_KEPT && self.received.first().is_some_and(|(_, end)| end <= lowest) {
            self.received.pop_first();
        }
        self.lowest.rotate_right(1);
        self.lowest[0] = u64::MAX;
        self.unacked = 0;
        self.due = None;
        self.sent_at = now;
        let feedback = Feedback { arrived_us: arrived.since_start().as_micros() as u32, ..feedback };
        let ack =
            Ack { delay_us: u64::try_from((now - arrived).as_micros()).unwrap_or(0), recovered, ranges, feedback };
        Some((ack, Some(timed).filter(|timed| Some(*timed) != self.largest())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(100);

    #[test]
    fn a_gap_is_listed_until_it_has_been_repeated_often_enough() {
        let (now, mut acks) = (Mono::default(), Acks::new(Mono::default()));
        acks.on_packet(now, 0, true, RTT);
        let mut ranges_after = |number| {
            acks.on_packet(now, number, true, RTT);
            acks.poll(now, 0, Feedback::default()).unwrap().0.ranges.len()
        };
        let counts: Vec<usize> = (5..25).map(&mut ranges_after).collect();
        assert_eq!(counts, [[2; REPEATS].as_slice(), &[1; 4]].concat());
        assert_eq!(ranges_after(2), 2, "a reordered packet is listed however late it is");
    }

    #[test]
    fn reordered_packets_do_not_each_get_an_ack() {
        let (mut acks, mut sent) = (Acks::new(Mono::default()), 0);
        for ms in 0..1000 {
            let now = Mono::from_ms(ms);
            acks.on_packet(now, ms ^ 1, true, RTT);
            if acks.due().is_some_and(|due| due <= now) {
                sent += usize::from(acks.poll(now, 0, Feedback::default()).is_some());
            }
        }
        assert!((150..=200).contains(&sent), "{sent}");
    }
}
