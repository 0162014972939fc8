//! Builds and processes the packets of a session: their numbers, acknowledgements, loss recovery and parity. It knows no
//! keys or addresses, and its caller decides which paths work. [`Streams`] and `Datagrams` hold what is being carried, and
//! everything else belongs to the `Space` of one path.

mod acks;
pub(crate) mod fair_queue;
mod giving_way;
mod outgoing;
mod paths;
mod scheduler;
mod sharing;
pub(crate) mod space;
#[cfg(test)]
mod tests;
mod timers;
pub(crate) mod uplink_load;

pub use crate::streams::{Progress, StreamEvent};
pub use paths::{Duty, Figures, PathId};
pub(crate) use uplink_load::UplinkLoad;

use crate::{
    budget::Budget,
    datagrams::Datagrams,
    packet::{
        PacketCounts,
        fec::Parity,
        frame::{self, Ack, Frame, FrameError, StreamId},
        loss::{AckReport, SentFrame, Timing},
    },
    streams::{
        Streams, WINDOW_ASSUMED_MAX_BYTES, WINDOW_ASSUMED_RATE, WINDOW_INITIAL_BYTES, ids::StreamIds, stream::Offered,
    },
};
use arctic_core::model::Mono;
use bytes::{BufMut, Bytes};
use outgoing::RETRANSMIT_DELAY_DIVISOR;
use scheduler::Scheduler;
use space::{Space, Spaces};
use std::{sync::Arc, time::Duration};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("acknowledgement of a packet that was never sent")]
    Acknowledgement,
    #[error("stream data exceeds the receive window or the stream's final size")]
    Stream,
    #[error("stream ID is too far ahead of the opened streams")]
    StreamAhead,
    #[error("too many out-of-order ranges are buffered for a stream")]
    Pieces,
    #[error("packet names a path that the session does not have")]
    Path,
}

/// The number of consecutive probe timeouts after which lost packets indicate persistent congestion (RFC 9002 §7.6).
const PERSISTENT_CONGESTION_TIMEOUTS: u32 = 3;

pub struct Multiplexer {
    pub streams: Streams,
    pub(crate) spaces: Spaces,
    pub(crate) datagrams: Datagrams,
    pub(crate) sends_parity: bool,
    pub(crate) scheduler: Scheduler,
    sharing: sharing::Sharing,
    /// The packets that the last ACK showed to be delivered or lost. The report is kept only to reuse its allocations.
    report: AckReport,
    is_closed: bool,
    pub last_heard: Mono,
    pub(crate) last_data: Option<Mono>,
    /// The bytes of stream data that have arrived from the peer, in any order.
    pub received_bytes: u64,
    /// The packets that have arrived, without those that parity has rebuilt.
    received_packets: u64,
    /// The bytes of stream data that the peer has acknowledged, in any order.
    pub acknowledged_bytes: u64,
}

impl Multiplexer {
    /// Creates a multiplexer in which both ends open streams and send datagrams. These wait until a path has been opened
    /// and given a duty. The two ends must differ in `opens_even`.
    pub fn new(now: Mono, opens_even: bool, budget: Arc<Budget>) -> Self {
        Self {
            streams: Streams::new(StreamIds::new(opens_even), budget),
            spaces: Spaces::default(),
            datagrams: Datagrams::default(),
            sends_parity: true,
            scheduler: Scheduler::default(),
            sharing: sharing::Sharing::default(),
            report: AckReport::default(),
            is_closed: false,
            last_heard: now,
            last_data: None,
            received_bytes: 0,
            received_packets: 0,
            acknowledged_bytes: 0,
        }
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Sets whether this end opens parity groups. Without them it sends neither parity nor copies of parity.
    pub(crate) fn set_parity(&mut self, is_enabled: bool) {
        self.sends_parity = is_enabled;
        self.spaces.all.iter_mut().for_each(|space| space.encoder.is_enabled = is_enabled);
    }

    /// Returns the highest packet number received on a path.
    pub fn largest_received(&self, path: PathId) -> Option<u64> {
        self.spaces.get(path)?.acks.largest()
    }

    /// Returns whether the path's replay window accepts the packet number.
    pub fn is_fresh(&self, path: PathId, number: u64) -> bool {
        self.spaces.get(path).is_none_or(|space| space.replay.is_fresh(number))
    }

    /// Returns how many of the sent packets are known to have arrived or been lost, and how many of them were lost. A
    /// packet that the peer rebuilt from parity was lost too.
    pub fn packet_counts(&self) -> PacketCounts {
        let add =
            |a: PacketCounts, b: PacketCounts| PacketCounts { settled: a.settled + b.settled, lost: a.lost + b.lost };
        self.spaces.all.iter().map(Space::packet_counts).fold(PacketCounts::default(), add)
    }

    /// Like [`Self::packet_counts`], but adds the peer's packets, of which those that have not arrived count as lost.
    pub fn packet_counts_both_ways(&self) -> PacketCounts {
        let PacketCounts { settled, lost } = self.packet_counts();
        let expected: u64 = self.spaces.all.iter().filter_map(|space| Some(space.acks.largest()? + 1)).sum();
        PacketCounts { settled: settled + expected, lost: lost + expected.saturating_sub(self.received_packets) }
    }

    /// Returns when stream data or a datagram was last sent, acknowledged or received.
    pub fn last_data(&self) -> Option<Mono> {
        self.last_data
    }

    pub fn poll_event(&mut self) -> Option<StreamEvent> {
        self.streams.events.pop_front()
    }

    // ---- the operations on streams that depend on the paths

    /// Opens a stream. Returns `None` if the session is closed or has reached its stream limit.
    pub fn open(&mut self, now: Mono) -> Option<StreamId> {
        self.streams.open(now).inspect(|_| self.last_data = Some(now))
    }

    pub fn write(&mut self, id: StreamId, data: &[u8]) -> Progress {
        self.streams.write(id, Offered::Slice(data), self.streams.unsent_max(&self.spaces))
    }

    /// Like [`Self::write`], but keeps a reference to large data instead of a copy.
    pub fn write_shared(&mut self, id: StreamId, data: &Bytes) -> Progress {
        self.streams.write(id, Offered::Shared(data), self.streams.unsent_max(&self.spaces))
    }

    /// Reads at most `max` bytes from a stream and appends them to `out`.
    pub fn read(&mut self, now: Mono, id: StreamId, max: usize, out: &mut impl BufMut) -> Progress {
        // The window must cover the data that is under way on the slowest path.
        self.streams.read(now, id, max, self.spaces.window_round_trip(now), out)
    }

    /// Like [`Self::read`], for bytes that a subflow has shared. It returns none if the next ones would need a copy.
    pub fn read_shared(&mut self, now: Mono, id: StreamId, max: usize) -> Bytes {
        self.streams.read_shared(now, id, max, self.spaces.window_round_trip(now))
    }

    pub fn round_trip(&self) -> Duration {
        self.spaces.quickest().map_or(paths::INITIAL_RTT, Space::round_trip)
    }

    /// Returns the minimum RTT, which excludes queueing and processing delays.
    pub fn shortest_round_trip(&self) -> Duration {
        self.spaces.quickest().map_or(paths::INITIAL_RTT, |space| space.congestion.rtt.min())
    }

    /// Ends the session and resets every stream, without notifying the peer.
    pub fn abort(&mut self) {
        self.is_closed = true;
        self.streams.close();
    }

    /// Returns the size in bytes of the largest datagram that the session sends, including all headers.
    pub fn datagram_max(&self) -> u64 {
        self.spaces.quickest().map_or(0, |space| space.mtu.confirmed())
    }

    // ---- receiving

    /// Handles the payload of an authenticated packet that is not a replay. A protocol violation changes nothing. If the path is
    /// not open yet, the packet is acknowledged when it opens.
    pub fn receive(&mut self, now: Mono, path: PathId, number: u64, payload: &[u8]) -> Result<(), Violation> {
        let frames = frame::decode(payload)?;
        self.check(path, &frames)?;
        self.add_space(now, path);
        self.last_heard = now;
        self.spaces[path].last_heard = now;
        let is_parity = frames.iter().any(|f| matches!(f, Frame::Parity { .. }));
        let mut rebuilt = vec![];
        for frame in &frames {
            if let Frame::Parity { base, data, count, index, shard } = *frame {
                let parity = Parity { base, data, count, index, shard: shard.to_vec() };
                rebuilt.extend(self.spaces[path].decoder.parity(number, parity));
            }
        }
        self.spaces[path].replay.mark(number);
        self.received_packets += 1;
        if self.spaces[path].acks.contains(number) {
            self.spaces[path].decoder.on_late_original();
        }
        self.accept(now, path, number, &frames, false);
        if !is_parity {
            rebuilt.extend(self.spaces[path].decoder.arrived(number, payload));
        }
        for (number, payload) in rebuilt {
            // A rebuilt packet is not marked as seen, so that its original is noticed if it was only late.
            if self.spaces[path].replay.is_fresh(number)
                && let Ok(frames) = frame::decode(&payload)
                && self.check(path, &frames).is_ok()
            {
                self.accept(now, path, number, &frames, true);
            }
        }
        Ok(())
    }

    fn check(&self, path: PathId, frames: &[Frame<'_>]) -> Result<(), Violation> {
        if path > PathId::MAX {
            return Err(Violation::Path);
        }
        let next_number = self.spaces.get(path).map_or(0, |space| space.next_number);
        for frame in frames {
            match frame {
                Frame::Ack(ack) if ack.ranges[0].1 >= next_number => return Err(Violation::Acknowledgement),
                _ => self.streams.check(frame)?,
            }
        }
        Ok(())
    }

    fn accept(&mut self, now: Mono, path: PathId, number: u64, frames: &[Frame<'_>], is_rebuilt: bool) {
        let is_ack_eliciting = frames.iter().any(Frame::is_ack_eliciting);
        // Count the loss bursts of received packets too. A peer that only downloads sends too little to measure its own, and both
        // directions of a path usually behave alike.
        let rtt = self.spaces[path].round_trip();
        if let Some(burst) = self.spaces[path].acks.on_packet(now, number, is_ack_eliciting, rtt) {
            self.spaces[path].loss.record_burst(burst);
        }
        self.receive_datagrams(now, path, number, frames, is_rebuilt);
        let latest =
            frames.iter().find_map(|frame| if let Frame::Latest(number) = frame { Some(*number) } else { None });
        for frame in frames {
            self.apply(now, path, frame, latest);
        }
    }

    pub(crate) fn apply(&mut self, now: Mono, path: PathId, frame: &Frame<'_>, latest: Option<u64>) {
        match frame {
            Frame::Ping | Frame::Parity { .. } | Frame::Piece(_) | Frame::Latest(_) => {}
            Frame::Datagram(_) | Frame::Fragment(_) | Frame::Protected { .. } | Frame::Repair(_) => {}
            Frame::Ack(ack) => self.on_ack(now, path, ack, latest),
            Frame::Crowded => self.spaces[path].presence.is_crowded[uplink_load::Direction::In as usize] = true,
            Frame::GivingWay => self.spaces[path].on_giving_way(now),
            Frame::Copy { path, number, frames } => self.receive_copy(now, PathId(*path), *number, frames),
            Frame::Received { stream, offset } => self.streams.on_received(*stream, *offset),
            Frame::ResetStream { stream } => self.streams.on_reset(*stream),
            Frame::MaxStreamData { stream, max_data } => self.streams.on_max_data(now, *stream, *max_data),
            Frame::Stream { stream, offset, end, data } => {
                self.received_bytes += data.len() as u64;
                self.last_data = Some(now);
                self.spaces[path].presence.count(uplink_load::Direction::In, data.len());
                self.spaces[path].last_stream_data = Some(now);
                self.streams.on_data(now, *stream, *offset, *end, Offered::Slice(data), !self.spaces.is_single());
            }
        }
    }

    fn on_ack(&mut self, now: Mono, path: PathId, ack: &Ack, latest: Option<u64>) {
        let timing = Timing { latest, delay: Duration::from_micros(ack.delay_us) };
        let mut report = std::mem::take(&mut self.report);
        report.clear();
        let recovered =
            ack.recovered.min(self.spaces[path].next_number).saturating_sub(self.spaces[path].recovered_reported);
        self.spaces[path].recovered_reported += recovered;
        let space = &mut self.spaces[path];
        space.stall_ping_at = None;
        let other_kbytes = space.presence.other_kbytes[uplink_load::Direction::Out as usize];
        space.congestion.on_feedback(now, ack.feedback, space.presence.outbound, other_kbytes);
        space.sent_packets.on_ack(now, &ack.ranges, timing, recovered, &mut space.congestion, &mut report);
        // Only an acknowledgement proves that the peer receives our packets.
        if report.acked_packets > 0 {
            if space.timeouts >= PERSISTENT_CONGESTION_TIMEOUTS && !report.lost_packets.is_empty() {
                space.congestion.restart(now);
            }
            space.timeouts = 0;
            space.last_acked = now;
            space.unanswered_since = None;
            space.measure_load(now);
            if space.congestion.take_crowded() {
                space.presence.is_crowded[uplink_load::Direction::Out as usize] = true;
                space.crowded_due = true;
            }
        }
        self.on_report(now, path, &report);
        self.report = report;
    }

    fn on_report(&mut self, now: Mono, path: PathId, report: &AckReport) {
        self.spaces[path].loss.random = self.spaces[path].congestion.loss_for_parity();
        self.spaces[path].mtu.on_report(&report.lost_packets, report.acked_packets, report.acked_largest);
        report.bursts.iter().for_each(|packets| self.spaces[path].loss.record_burst(*packets));
        for frame in &report.acked {
            if let SentFrame::Stream(range) = *frame
                && self.streams.on_acked(range)
            {
                self.acknowledged_bytes += u64::from(range.length);
                self.last_data = Some(now);
            } else if let SentFrame::Piece(index) = *frame {
                self.datagrams.on_piece_acked(index);
            }
        }
        let round_trip = self.spaces[path].congestion.rtt.min();
        if !report.lost.is_empty()
            && self.protects_retransmissions(path)
            && !self.streams.all.values().any(|stream| stream.sending.has_lost_data())
        {
            self.spaces[path].retransmit_at = now + round_trip / RETRANSMIT_DELAY_DIVISOR;
        }
        self.judge_loss(now, path, &report.lost, report.lost_packets.len());
        if report.lost.iter().any(|frame| self.datagrams.is_final(frame)) {
            self.spaces[path].mtu.on_final_loss();
        }
        for frame in &report.lost {
            self.retransmit(*frame);
        }
    }

    fn retransmit(&mut self, frame: SentFrame) {
        match frame {
            SentFrame::Piece(index) => self.datagrams.on_piece_lost(index),
            SentFrame::ResetStream(id) => self.streams.resets_due.push_back(id),
            SentFrame::MaxStreamData(id) => self.streams.on_max_data_lost(id),
            SentFrame::Stream(range) => self.streams.on_lost(range),
        }
    }
}

/// Returns the receive window that a stream gets before any read rate has been measured.
fn assumed_window(round_trip: Duration) -> u64 {
    (round_trip * WINDOW_ASSUMED_RATE).as_secs().clamp(WINDOW_INITIAL_BYTES, WINDOW_ASSUMED_MAX_BYTES)
}
