//! Builds and processes the packets of a session: their numbers, acknowledgements, loss recovery and parity. It knows no
//! keys or addresses, and its caller decides which paths work. Streams and datagrams belong to the multiplexer, and
//! everything else to the `Space` of one path. [`crate::streams`] and [`crate::datagrams`] add their own methods to it.

mod acks;
pub(crate) mod fair_queue;
mod outgoing;
mod paths;
mod scheduler;
mod sharing;
mod single_path;
pub(crate) mod space;
#[cfg(test)]
mod tests;
mod timers;
pub(crate) mod uplink_load;

pub use paths::{Duty, Figures, PathId};
pub use uplink_load::UplinkLoad;

use crate::{
    Role,
    budget::Budget,
    congestion::SavedRate,
    datagrams::Datagrams,
    packet::{
        PacketCounts,
        fec::Parity,
        frame::{self, Ack, End, Frame, FrameError, StreamId},
        loss::{AckReport, SentFrame, Timing},
    },
    streams::{
        MAX_STREAMS_PER_SESSION, WINDOW_ASSUMED_MAX_BYTES, WINDOW_ASSUMED_RATE, WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES,
        ids::StreamIds,
        stream::{Spare, Stream, StreamState},
    },
};
use arctic_core::model::Mono;
use bytes::BufMut;
use fair_queue::FairQueue;
use outgoing::RETRANSMIT_DELAY_DIVISOR;
use scheduler::Scheduler;
use space::{Space, Spaces};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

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

/// An event that reports that a kcp stream has been opened, or has become readable or writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamEvent {
    Opened(StreamId),
    Readable(StreamId),
    Writable(StreamId),
}

/// The result of reading from or writing to a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Moved(usize),
    Blocked,
    /// The peer has ended its direction of the stream.
    Ended(End),
    /// The peer reset the stream, or the session has ended. `untouched` is true if the peer never acknowledged any byte
    /// of the stream.
    Reset {
        untouched: bool,
    },
}

/// Whether a session is open, closing or closed (RFC 9000 §10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    Open,
    /// The close frame has been sent `sent_count` times, and is due again at `next`.
    Closing {
        sent_count: u32,
        next: Mono,
    },
    Closed,
}

/// The number of times that a close frame is sent, because it is never acknowledged. A process that is exiting sends it
/// only once.
const CLOSE_FRAME_COUNT: u32 = 3;
/// The number of consecutive probe timeouts after which lost packets indicate persistent congestion (RFC 9002 §7.6).
const PERSISTENT_CONGESTION_TIMEOUTS: u32 = 3;

pub struct Multiplexer {
    ids: StreamIds,
    pub(crate) spaces: Spaces,
    pub(crate) datagrams: Datagrams,
    pub(crate) sends_parity: bool,
    pub(crate) scheduler: Scheduler,
    sharing: sharing::Sharing,
    /// The packets that the last ACK showed to be delivered or lost. The report is kept only to reuse its allocations.
    report: AckReport,
    pub(crate) streams: BTreeMap<StreamId, Stream>,
    /// The streams that were idle and now have data to send. They are served before the busy streams.
    sendable_first: FairQueue<StreamId>,
    /// The busy streams that have more data to send, which are served round-robin.
    pub(crate) sendable: FairQueue<StreamId>,
    /// The streams of which a duplicate has arrived, so that the peer should be told how much has been received.
    received_due: BTreeSet<StreamId>,
    resets_due: VecDeque<StreamId>,
    uplinks: single_path::UplinkFrames,
    pub(crate) max_data_due: VecDeque<StreamId>,
    spare: Spare,
    pub(crate) budget: Arc<Budget>,
    pub(crate) learned_window: u64,
    lifetime: Lifetime,
    pub last_heard: Mono,
    pub(crate) last_data: Option<Mono>,
    /// Whether the target peer has asked, because of a reload, for new streams to be opened in another kcp session.
    pub is_left: bool,
    /// The bytes of stream data that have arrived from the peer, in any order.
    pub received_bytes: u64,
    /// The bytes of stream data that the peer has acknowledged, in any order.
    pub acknowledged_bytes: u64,
    events: VecDeque<StreamEvent>,
}

impl Multiplexer {
    /// Creates a multiplexer for a released peer, with one open path. Only the source peer opens streams. `before` is the
    /// path's bandwidth estimate from an earlier session.
    pub fn new(now: Mono, role: Role, round_trip: Duration, before: Option<SavedRate>, budget: Arc<Budget>) -> Self {
        let mut multiplexer = Self::with_ids(now, StreamIds::one_way(role), budget);
        multiplexer.open_path(now, PathId::BASE, round_trip, true, before);
        multiplexer.set_duty(PathId::BASE, Duty { takes_streams: true, ..Duty::default() });
        multiplexer.last_data = Some(now);
        multiplexer
    }

    /// Creates a multiplexer in which both ends open streams and send datagrams. These wait until a path has been opened
    /// and given a duty. The two ends must differ in `opens_even`.
    pub fn two_way(now: Mono, opens_even: bool, budget: Arc<Budget>) -> Self {
        Self::with_ids(now, StreamIds::two_way(opens_even), budget)
    }

    fn with_ids(now: Mono, ids: StreamIds, budget: Arc<Budget>) -> Self {
        Self {
            ids,
            spaces: Spaces::default(),
            datagrams: Datagrams::default(),
            sends_parity: true,
            scheduler: Scheduler::default(),
            sharing: sharing::Sharing::default(),
            report: AckReport::default(),
            streams: BTreeMap::new(),
            sendable_first: FairQueue::default(),
            sendable: FairQueue::default(),
            received_due: BTreeSet::new(),
            resets_due: VecDeque::new(),
            uplinks: Default::default(),
            max_data_due: VecDeque::new(),
            spare: Spare::default(),
            budget,
            learned_window: WINDOW_INITIAL_BYTES,
            lifetime: Lifetime::Open,
            last_heard: now,
            last_data: None,
            is_left: false,
            received_bytes: 0,
            acknowledged_bytes: 0,
            events: VecDeque::new(),
        }
    }

    pub fn is_closed(&self) -> bool {
        self.lifetime != Lifetime::Open
    }

    /// Sets whether this end opens parity groups. Without them it sends neither parity nor copies of parity.
    pub fn set_parity(&mut self, is_enabled: bool) {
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

    /// Returns when stream data or a datagram was last sent, acknowledged or received.
    pub fn last_data(&self) -> Option<Mono> {
        self.last_data
    }

    pub fn poll_event(&mut self) -> Option<StreamEvent> {
        self.events.pop_front()
    }

    // ---- the stream API

    /// Opens a stream. Returns `None` if the session is closed or has reached its stream limit.
    pub fn open(&mut self, now: Mono) -> Option<StreamId> {
        if self.is_closed() || self.streams.len() >= MAX_STREAMS_PER_SESSION {
            return None;
        }
        let id = self.ids.open()?;
        self.last_data = Some(now);
        self.add_stream(now, id);
        Some(id)
    }

    pub fn write(&mut self, id: StreamId, data: &[u8]) -> Progress {
        let max = self.unsent_max();
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_reset()) else {
            return Progress::Reset { untouched: false };
        };
        if stream.sending.is_ended() {
            return Progress::Moved(0);
        }
        let room = max.min(stream.unsent_max).saturating_sub(stream.sending.unsent());
        if room == 0 {
            stream.writer_blocked = true;
            return Progress::Blocked;
        }
        let taken = room.min(data.len());
        stream.sending.write(&data[..taken], &mut self.spare);
        self.queue(id);
        Progress::Moved(taken)
    }

    pub fn end(&mut self, id: StreamId, end: End) -> Progress {
        match self.streams.get_mut(&id).filter(|stream| !stream.is_reset()) {
            Some(stream) => stream.sending.end(end),
            None => return Progress::Reset { untouched: false },
        }
        self.queue(id);
        Progress::Moved(0)
    }

    /// Reads at most `max` bytes from a stream and appends them to `out`.
    pub fn read(&mut self, now: Mono, id: StreamId, max: usize, out: &mut impl BufMut) -> Progress {
        // The window must cover the data that is under way on the slowest path.
        let rtt = self.window_round_trip(now);
        let Some(stream) = self.streams.get_mut(&id) else { return Progress::Reset { untouched: false } };
        let read = stream.receiving.read(max, out, &mut self.spare);
        if stream.is_reset() {
            // Deliver the data that arrived before the reset first.
            return match stream.receiving.ended() {
                _ if read > 0 => Progress::Moved(read),
                Some(end) => Progress::Ended(end),
                None => Progress::Reset { untouched: stream.sending.is_untouched() },
            };
        }
        if let Some(needed) = stream.receiving.needed_window(now, rtt) {
            stream.receiving.share.earn(needed.saturating_sub(WINDOW_MIN_BYTES) as usize);
            self.learned_window = self.learned_window.max(stream.receiving.window());
        }
        if stream.receiving.wants_raise() && !stream.max_data_due {
            stream.receiving.raise();
            stream.max_data_due = true;
            self.max_data_due.push_back(id);
        }
        match stream.receiving.ended() {
            _ if read > 0 => Progress::Moved(read),
            Some(end) => Progress::Ended(end),
            None => Progress::Blocked,
        }
    }

    /// Returns whether the peer has acknowledged all data and the end of a stream. A reset or unknown stream also
    /// counts as delivered.
    pub fn is_delivered(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_none_or(|stream| stream.is_reset() || stream.sending.is_done())
    }

    /// Returns whether the peer has not acknowledged any byte of a stream.
    pub fn is_untouched(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.sending.is_untouched())
    }

    pub fn round_trip(&self) -> Duration {
        self.spaces.quickest().map_or(paths::INITIAL_RTT, Space::round_trip)
    }

    /// Returns the minimum RTT, which excludes queueing and processing delays.
    pub fn shortest_round_trip(&self) -> Duration {
        self.spaces.quickest().map_or(paths::INITIAL_RTT, |space| space.congestion.rtt.min())
    }

    pub fn is_reset(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_none_or(Stream::is_reset)
    }

    /// Releases a kcp stream that the caller no longer uses. A stream that has not ended in both directions is reset.
    pub fn detach(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.is_reset() {
            return self.forget(id);
        }
        if !stream.sending.is_ended() || !stream.receiving.is_at_end() {
            self.resets_due.push_back(id);
            return self.forget(id);
        }
        stream.state = StreamState::Detached;
        self.forget_if_delivered(id);
    }

    fn forget_if_delivered(&mut self, id: StreamId) {
        if self.streams.get(&id).is_some_and(|s| s.state == StreamState::Detached && s.sending.is_done()) {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: StreamId) {
        self.streams.remove(&id);
    }

    /// Queues a stream that has data to send. A stream that was idle goes ahead of the busy streams.
    fn queue(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !stream.is_queued
            && !stream.is_reset()
            && stream.sending.is_sendable()
        {
            stream.is_queued = true;
            self.sendable_first.push_back(id, stream.class);
        }
    }

    fn reset_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        match stream.state {
            StreamState::Open => {
                stream.state = StreamState::Reset;
                self.events.extend([StreamEvent::Readable(id), StreamEvent::Writable(id)]);
            }
            StreamState::Reset => {}
            StreamState::Detached => self.forget(id),
        }
    }

    /// Ends the session and resets every stream, without notifying the peer.
    pub fn abort(&mut self) {
        if self.lifetime == Lifetime::Open {
            self.lifetime = Lifetime::Closed;
        }
        for id in self.streams.keys().copied().collect::<Vec<_>>() {
            self.reset_stream(id);
        }
    }

    /// Returns the size in bytes of the largest datagram that the session sends, including all headers.
    pub fn datagram_max(&self) -> u64 {
        self.spaces.quickest().map_or(0, |space| space.mtu.confirmed())
    }

    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    // ---- receiving

    /// Handles the payload of an authenticated packet that is not a replay. A protocol violation changes nothing. A path
    /// that is not open acknowledges the packet once it is.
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
                Frame::Stream { stream, offset, end, data } => match self.streams.get(stream) {
                    Some(known) if !known.is_reset() => {
                        if !known.receiving.permits(*offset, data.len(), *end) {
                            return Err(Violation::Stream);
                        }
                        if known.receiving.is_full(*offset) {
                            return Err(Violation::Pieces);
                        }
                    }
                    Some(_) => {}
                    None if !self.ids.is_new(*stream) => {}
                    None if offset + data.len() as u64 > WINDOW_INITIAL_BYTES => return Err(Violation::Stream),
                    None => self.ids.check_ahead(*stream)?,
                },
                Frame::ResetStream { stream } | Frame::MaxStreamData { stream, .. } => self.ids.check_ahead(*stream)?,
                _ if frame.is_for_datagrams() && !self.ids.is_two_way() => {
                    return Err(FrameError::Malformed("this session carries no datagrams").into());
                }
                Frame::Received { stream, offset }
                    if self.streams.get(stream).is_some_and(|s| *offset > s.sending.sent()) =>
                {
                    return Err(Violation::Acknowledgement);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn accept(&mut self, now: Mono, path: PathId, number: u64, frames: &[Frame<'_>], is_rebuilt: bool) {
        let is_ack_eliciting = frames.iter().any(Frame::is_ack_eliciting);
        // A peer that only downloads sends too little to measure its own loss bursts, and both directions of a path
        // usually behave alike.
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
            Frame::ConnectionClose => self.abort(),
            Frame::Crowded => self.spaces[path].presence.is_crowded[uplink_load::Direction::In as usize] = true,
            Frame::Copy { path, number, frames } => self.receive_copy(now, PathId(*path), *number, frames),
            Frame::Uplinks(content) => self.uplinks.received = Some(content.to_vec()),
            Frame::Received { stream, offset } => {
                if let Some(known) = self.streams.get_mut(stream) {
                    known.sending.on_received(*stream, *offset, &mut self.spare);
                    self.forget_if_delivered(*stream);
                }
            }
            Frame::ResetStream { stream: frame::NUMBER_MAX } if self.ids.opens_all() => self.is_left = true,
            Frame::ResetStream { stream } => {
                self.ids.mark_opened(*stream);
                self.reset_stream(*stream);
            }
            Frame::MaxStreamData { stream, max_data } => {
                // A window update may arrive before the first bytes of its stream.
                self.open_if_new(now, *stream);
                if let Some(known) = self.streams.get_mut(stream) {
                    known.sending.on_max_data(*max_data);
                    self.queue(*stream);
                }
            }
            Frame::Stream { stream, offset, end, data } => {
                self.received_bytes += data.len() as u64;
                self.last_data = Some(now);
                self.spaces[path].presence.count(uplink_load::Direction::In, data.len());
                self.spaces[path].last_stream_data = Some(now);
                self.on_stream(now, *stream, *offset, *end, data);
            }
        }
    }

    /// Opens one of the peer's streams when its first frame arrives.
    fn open_if_new(&mut self, now: Mono, id: StreamId) {
        if !self.ids.is_new(id) || self.is_closed() {
            return;
        }
        self.ids.mark_opened(id);
        if self.streams.len() >= MAX_STREAMS_PER_SESSION {
            return self.resets_due.push_back(id);
        }
        self.add_stream(now, id);
        self.events.push_back(StreamEvent::Opened(id));
    }

    fn on_stream(&mut self, now: Mono, id: StreamId, offset: u64, end: Option<End>, data: &[u8]) {
        self.open_if_new(now, id);
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_reset()) else { return };
        if !stream.receiving.permits(offset, data.len(), end) {
            return;
        }
        // The acknowledgements of a path that has failed are lost, so the peer repeats data that has long arrived.
        if !self.spaces.is_single() && offset + (data.len() as u64) < stream.receiving.received() {
            self.received_due.insert(id);
        }
        if stream.receiving.take(offset, data, end, &mut self.spare) {
            self.events.push_back(StreamEvent::Readable(id));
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
        if let Some(feedback) = ack.feedback {
            space.congestion.on_feedback(now, feedback, space.presence.outbound);
        }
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
        space.challenges.on_ack(now, ack);
        self.on_report(now, path, &report);
        self.report = report;
    }

    fn on_report(&mut self, now: Mono, path: PathId, report: &AckReport) {
        self.spaces[path].loss.random = self.spaces[path].congestion.loss_for_parity();
        self.spaces[path].mtu.on_report(&report.lost_packets, report.acked_packets, report.acked_largest);
        report.bursts.iter().for_each(|packets| self.spaces[path].loss.record_burst(*packets));
        for frame in &report.acked {
            if let SentFrame::Stream(range) = *frame
                && let Some(stream) = self.streams.get_mut(&range.stream)
            {
                self.acknowledged_bytes += u64::from(range.length);
                self.last_data = Some(now);
                stream.sending.on_acked(range, &mut self.spare);
                self.forget_if_delivered(range.stream);
            } else if let SentFrame::Piece(index) = *frame {
                self.datagrams.on_piece_acked(index);
            }
        }
        let round_trip = self.spaces[path].congestion.rtt.min();
        if !report.lost.is_empty()
            && self.protects_retransmissions(path)
            && !self.streams.values().any(|stream| stream.sending.has_lost_data())
        {
            self.spaces[path].retransmit_at = now + round_trip / RETRANSMIT_DELAY_DIVISOR;
        }
        for frame in &report.lost {
            self.retransmit(*frame);
        }
    }

    fn retransmit(&mut self, frame: SentFrame) {
        match frame {
            SentFrame::Piece(index) => self.datagrams.on_piece_lost(index),
            SentFrame::Uplinks => self.uplinks.is_due = true,
            SentFrame::ResetStream(id) => self.resets_due.push_back(id),
            SentFrame::MaxStreamData(id) => {
                if let Some(stream) = self.streams.get_mut(&id)
                    && !stream.max_data_due
                {
                    stream.max_data_due = true;
                    self.max_data_due.push_back(id);
                }
            }
            SentFrame::Stream(range) => {
                if let Some(stream) = self.streams.get_mut(&range.stream) {
                    stream.sending.on_lost(range);
                    self.queue(range.stream);
                }
            }
        }
    }
}

/// Returns the receive window that a stream gets before any read rate has been measured.
fn assumed_window(round_trip: Duration) -> u64 {
    (round_trip * WINDOW_ASSUMED_RATE).as_secs().clamp(WINDOW_INITIAL_BYTES, WINDOW_ASSUMED_MAX_BYTES)
}
