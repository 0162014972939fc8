//! The packet layer of one kcp connection: packet numbers, acknowledgements, loss recovery, parity and streams. It
//! deals with neither keys nor addresses.

mod acks;
mod outgoing;
mod paths;
mod windows;

pub use super::loss::PacketCounts;

use super::{
    MAX_STREAMS_PER_SESSION, PTO_MAX, STREAM_AHEAD_MAX, WINDOW_ASSUMED_MAX_BYTES, WINDOW_ASSUMED_RATE,
    WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES,
    congestion::{CongestionController, SavedRate},
    datagram_bytes,
    fec::{LossRate, Parity, ParityDecoder, ParityEncoder},
    frame::{self, Ack, End, Frame, FrameError, StreamId},
    loss::{AckReport, SentFrame, SentPackets},
    mtu::MtuDiscovery,
    ranges::RangeSet,
    stream::{Spare, Stream, StreamState},
};
use crate::{Role, budget::Budget, replay::Replay};
use acks::Acks;
use arctic_core::model::Mono;
use bytes::BufMut;
use outgoing::{Copies, RETRANSMIT_DELAY_DIVISOR, Urgency};
use paths::Challenges;
use std::{
    collections::{BTreeMap, VecDeque},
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
/// The probe timeout grows to the time without an acknowledgement divided by this number. A transfer then resumes soon
/// after an outage or a long loss burst, whereas doubling the timeout could make it wait as long again.
const PTO_BACKOFF_DIVISOR: u32 = 8;
/// The number of consecutive probe timeouts after which lost packets indicate persistent congestion (RFC 9002 §7.6).
const PERSISTENT_CONGESTION_TIMEOUTS: u32 = 3;

pub struct Session {
    role: Role,
    next_number: u64,
    pub replay: Replay,
    acks: Acks,
    decoder: ParityDecoder,
    recovered_reported: u64,
    loss: LossRate,
    encoder: ParityEncoder,
    /// How latency-sensitive the most urgent packet in the open kcp parity group is, which decides whether the group
    /// gets parity.
    group_urgency: Urgency,
    /// The bulk streams that ran out of data during the open parity group, each with the offset at which it stopped.
    paused: Vec<(StreamId, u64)>,
    parity: VecDeque<Parity>,
    /// The parity packets that are scheduled to be sent several times, because one loss burst could drop both a short
    /// message and its parity. They are ordered by when the next copy is due.
    copies: VecDeque<Copies>,
    /// The time until which retransmissions of bulk data are deferred if the RTT is high, so that they are sent
    /// together and share parity.
    retransmit_at: Mono,
    sent_packets: SentPackets,
    congestion: CongestionController,
    /// The packets that the last ACK showed to be delivered or lost. The report is kept only to reuse its allocations.
    report: AckReport,
    mtu: MtuDiscovery,
    streams: BTreeMap<StreamId, Stream>,
    /// The streams that were idle and now have data to send. They are served before the busy streams.
    sendable_first: VecDeque<StreamId>,
    /// The busy streams that have more data to send, which are served round-robin.
    sendable: VecDeque<StreamId>,
    opened: RangeSet,
    resets_due: VecDeque<StreamId>,
    max_data_due: VecDeque<StreamId>,
    spare: Spare,
    budget: Arc<Budget>,
    learned_window: u64,
    /// Whether an ack-eliciting packet must be sent.
    ping_due: bool,
    /// The number of packets that may still be sent regardless of the congestion window and pacing, after a probe
    /// timeout (RFC 9002 §6.2.4) or for a ping.
    probes: u32,
    /// The number of consecutive probe timeouts.
    timeouts: u32,
    lifetime: Lifetime,
    challenges: Challenges,
    pub last_heard: Mono,
    /// When the peer last showed that it receives this end's packets.
    last_acked: Mono,
    /// When stream data last arrived or was acknowledged.
    last_data: Mono,
    /// Since when this end has been waiting for an acknowledgement.
    pub unanswered_since: Option<Mono>,
    /// Whether the target peer has asked, because of a reload, for new streams to be opened in another kcp session.
    pub is_left: bool,
    /// The bytes of stream data that have arrived from the peer, in any order.
    pub received_bytes: u64,
    /// The bytes of stream data that the peer has acknowledged, in any order.
    pub acknowledged_bytes: u64,
    events: VecDeque<StreamEvent>,
}

impl Session {
    /// Creates a session. `before` is the path's bandwidth estimate from an earlier session.
    pub fn new(now: Mono, role: Role, round_trip: Duration, before: Option<SavedRate>, budget: Arc<Budget>) -> Self {
        Self {
            role,
            next_number: 0,
            replay: Replay::new(),
            acks: Acks::new(now),
            decoder: ParityDecoder::new(),
            recovered_reported: 0,
            loss: LossRate::new(),
            encoder: ParityEncoder::new(),
            group_urgency: Urgency::Low,
            paused: vec![],
            parity: VecDeque::new(),
            copies: VecDeque::new(),
            retransmit_at: now,
            sent_packets: SentPackets::default(),
            congestion: CongestionController::new(now, round_trip, before),
            report: AckReport::default(),
            mtu: MtuDiscovery::new(now),
            streams: BTreeMap::new(),
            sendable_first: VecDeque::new(),
            sendable: VecDeque::new(),
            opened: RangeSet::default(),
            resets_due: VecDeque::new(),
            max_data_due: VecDeque::new(),
            spare: Spare::default(),
            budget,
            learned_window: (round_trip * WINDOW_ASSUMED_RATE)
                .as_secs()
                .clamp(WINDOW_INITIAL_BYTES, WINDOW_ASSUMED_MAX_BYTES),
            ping_due: false,
            probes: 0,
            timeouts: 0,
            lifetime: Lifetime::Open,
            challenges: Challenges::default(),
            last_heard: now,
            last_acked: now,
            last_data: now,
            unanswered_since: None,
            is_left: false,
            received_bytes: 0,
            acknowledged_bytes: 0,
            events: VecDeque::new(),
        }
    }

    pub fn is_closed(&self) -> bool {
        self.lifetime != Lifetime::Open
    }

    /// Sets whether the peer supports long parity groups, which cover more packets with less parity.
    pub fn set_long_groups(&mut self, known: bool) {
        self.encoder.set_long(known);
    }

    /// Sets whether this end opens parity groups. Without them it sends neither parity nor copies of parity.
    pub fn set_parity(&mut self, is_enabled: bool) {
        self.encoder.is_enabled = is_enabled;
    }

    /// Returns the highest packet number received.
    pub fn largest_received(&self) -> Option<u64> {
        self.acks.largest()
    }

    /// Returns how many of the sent packets are known to have arrived or been lost, and how many of them were lost. A
    /// packet that the peer rebuilt from parity was lost too.
    pub fn packet_counts(&self) -> PacketCounts {
        let PacketCounts { settled, lost } = self.sent_packets.counts;
        PacketCounts { settled, lost: lost + self.recovered_reported }
    }

    pub fn poll_event(&mut self) -> Option<StreamEvent> {
        self.events.pop_front()
    }

    // ---- the stream API

    /// Opens a stream. Returns `None` if the session is closed or has reached its stream limit.
    pub fn open(&mut self, now: Mono) -> Option<StreamId> {
        let id = self.opened.first().map_or(0, |(_, end)| end);
        if self.is_closed() || self.streams.len() >= MAX_STREAMS_PER_SESSION {
            return None;
        }
        self.opened.insert(id, id + 1);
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
        let rtt = self.congestion.rtt.smoothed();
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

    /// Returns the path's bandwidth estimate, once there is one.
    pub fn saved_rate(&self) -> Option<SavedRate> {
        self.congestion.saved_rate()
    }

    pub fn round_trip(&self) -> Duration {
        self.congestion.rtt.smoothed()
    }

    /// Returns the minimum RTT, which excludes queueing and processing delays.
    pub fn shortest_round_trip(&self) -> Duration {
        self.congestion.rtt.min()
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
            self.sendable_first.push_back(id);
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

    /// Ends the session and schedules close frames to notify the peer.
    pub fn close(&mut self) {
        self.abort();
        self.lifetime = Lifetime::Closing { sent_count: 0, next: Mono::default() };
    }

    /// Returns whether the session has ended and has no close frames left to send.
    pub fn is_over(&self) -> bool {
        self.lifetime == Lifetime::Closed
    }

    /// Schedules an ack-eliciting packet.
    pub fn ping(&mut self) {
        (self.ping_due, self.probes) = (true, self.probes.max(1));
    }

    /// Returns the size in bytes of the largest datagram that the session sends, including all headers.
    pub fn datagram_max(&self) -> u64 {
        datagram_bytes(self.mtu.payload_max())
    }

    /// Asks the source peer to open new streams in another session, like GOAWAY (RFC 9113 §6.8). The signal is a reset
    /// of the highest possible stream ID, which older releases ignore.
    pub fn leave(&mut self) {
        self.resets_due.push_back(frame::NUMBER_MAX);
    }

    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    // ---- receiving

    /// Handles the payload of an authenticated packet that is not a replay. A protocol violation leaves the session
    /// unchanged.
    pub fn receive(&mut self, now: Mono, number: u64, payload: &[u8]) -> Result<(), Violation> {
        let frames = frame::decode(payload)?;
        self.check(&frames)?;
        self.last_heard = now;
        let is_parity = frames.iter().any(|f| matches!(f, Frame::Parity { .. }));
        let mut rebuilt = vec![];
        for frame in &frames {
            if let Frame::Parity { base, data, count, index, shard } = *frame {
                let parity = Parity { base, data, count, index, shard: shard.to_vec() };
                rebuilt.extend(self.decoder.parity(number, parity));
            }
        }
        self.replay.mark(number);
        if self.acks.contains(number) {
            self.decoder.on_late_original();
        }
        self.accept(now, number, &frames);
        if !is_parity {
            rebuilt.extend(self.decoder.arrived(number, payload));
        }
        for (number, payload) in rebuilt {
            // A rebuilt packet is not marked as seen, so that its original is noticed if it was only late.
            if self.replay.is_fresh(number)
                && let Ok(frames) = frame::decode(&payload)
                && self.check(&frames).is_ok()
            {
                self.accept(now, number, &frames);
            }
        }
        Ok(())
    }

    fn check(&self, frames: &[Frame<'_>]) -> Result<(), Violation> {
        for frame in frames {
            match frame {
                Frame::Ack(ack) if ack.ranges[0].1 >= self.next_number => return Err(Violation::Acknowledgement),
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
                    None if self.role == Role::Source || self.opened.contains(*stream) => {}
                    None if offset + data.len() as u64 > WINDOW_INITIAL_BYTES => return Err(Violation::Stream),
                    None => self.check_ahead(*stream)?,
                },
                Frame::ResetStream { stream } | Frame::MaxStreamData { stream, .. } => self.check_ahead(*stream)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_ahead(&self, stream: StreamId) -> Result<(), Violation> {
        let contiguous = self.opened.first().map_or(0, |(start, end)| if start == 0 { end } else { 0 });
        if self.role == Role::Exit && stream > contiguous + STREAM_AHEAD_MAX {
            Err(Violation::StreamAhead)
        } else {
            Ok(())
        }
    }

    fn accept(&mut self, now: Mono, number: u64, frames: &[Frame<'_>]) {
        let is_ack_eliciting = frames.iter().any(|f| !matches!(f, Frame::Ack(_) | Frame::ConnectionClose));
        // A peer that only downloads sends too little to measure its own loss bursts, and both directions of a path
        // usually behave alike.
        if let Some(burst) = self.acks.on_packet(now, number, is_ack_eliciting, self.congestion.rtt.smoothed()) {
            self.loss.record_burst(burst);
        }
        for frame in frames {
            self.apply(now, frame);
        }
    }

    fn apply(&mut self, now: Mono, frame: &Frame<'_>) {
        match frame {
            Frame::Ping | Frame::Parity { .. } => {}
            Frame::Ack(ack) => self.on_ack(now, ack),
            Frame::ConnectionClose => self.abort(),
            Frame::ResetStream { stream: frame::NUMBER_MAX } if self.role == Role::Source => self.is_left = true,
            Frame::ResetStream { stream } => {
                if self.role == Role::Exit {
                    self.opened.insert(*stream, stream + 1);
                }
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
                (self.received_bytes, self.last_data) = (self.received_bytes + data.len() as u64, now);
                self.on_stream(now, *stream, *offset, *end, data);
            }
        }
    }

    /// Opens a stream on the target peer when the stream's first frame arrives.
    fn open_if_new(&mut self, now: Mono, id: StreamId) {
        if self.role == Role::Source || self.opened.contains(id) || self.is_closed() {
            return;
        }
        self.opened.insert(id, id + 1);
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
        if stream.receiving.take(offset, data, end, &mut self.spare) {
            self.events.push_back(StreamEvent::Readable(id));
        }
    }

    fn on_ack(&mut self, now: Mono, ack: &Ack) {
        let delay = Duration::from_micros(ack.delay_us);
        let mut report = std::mem::take(&mut self.report);
        report.clear();
        let recovered = ack.recovered.saturating_sub(self.recovered_reported);
        self.recovered_reported += recovered;
        self.sent_packets.on_ack(now, &ack.ranges, delay, recovered, &mut self.congestion, &mut report);
        // Only an acknowledgement proves that the peer receives our packets.
        if report.acked_packets > 0 {
            if self.timeouts >= PERSISTENT_CONGESTION_TIMEOUTS && !report.lost_packets.is_empty() {
                self.congestion.restart(now);
            }
            (self.timeouts, self.last_acked, self.unanswered_since) = (0, now, None);
        }
        self.challenges.on_ack(now, ack);
        self.on_report(now, &report);
        self.report = report;
    }

    fn on_report(&mut self, now: Mono, report: &AckReport) {
        self.loss.random = self.congestion.loss_for_parity();
        self.mtu.on_report(now, &report.lost_packets, report.acked_largest);
        report.bursts.iter().for_each(|packets| self.loss.record_burst(*packets));
        for frame in &report.acked {
            if let SentFrame::Stream(range) = *frame
                && let Some(stream) = self.streams.get_mut(&range.stream)
            {
                (self.acknowledged_bytes, self.last_data) = (self.acknowledged_bytes + u64::from(range.length), now);
                stream.sending.on_acked(range, &mut self.spare);
                self.forget_if_delivered(range.stream);
            }
        }
        let round_trip = self.congestion.rtt.min();
        if !report.lost.is_empty()
            && self.protects_retransmissions()
            && !self.streams.values().any(|stream| stream.sending.has_lost_data())
        {
            self.retransmit_at = now + round_trip / RETRANSMIT_DELAY_DIVISOR;
        }
        for frame in &report.lost {
            self.retransmit(*frame);
        }
    }

    fn retransmit(&mut self, frame: SentFrame) {
        match frame {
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

    // ---- timers

    pub fn handle_timeout(&mut self, now: Mono) {
        let mut report = AckReport::default();
        self.sent_packets.find_lost(now, &mut self.congestion, &mut report);
        self.on_report(now, &report);
        if self.probe_timeout_due().is_some_and(|due| due <= now) {
            self.timeouts = (self.timeouts + 1).min(16);
            self.mtu.on_timeout(now, self.timeouts);
            self.probes = 2;
            // Use the probes to retransmit the missing data rather than to send parity.
            self.copies.clear();
            for Parity { base, data, .. } in self.parity.drain(..) {
                self.sent_packets.on_parity_sent(base, data.into(), 0);
            }
            match self.sent_packets.oldest().map(<[SentFrame]>::to_vec) {
                Some(frames) => frames.into_iter().for_each(|frame| self.retransmit(frame)),
                None => self.ping_due = true,
            }
            if !self.has_work() {
                self.ping_due = true;
            }
        }
    }

    /// Returns when the probe timeout (PTO) expires.
    fn probe_timeout_due(&self) -> Option<Mono> {
        let last = self.sent_packets.last_sent_at.filter(|_| self.sent_packets.is_outstanding())?;
        let silence = self.unanswered_since.map_or(Duration::ZERO, |since| last - since);
        Some(last + (silence / PTO_BACKOFF_DIVISOR).min(PTO_MAX).max(self.congestion.rtt.probe_timeout()))
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        match self.lifetime {
            Lifetime::Open => {}
            Lifetime::Closing { next, .. } => return Some(next),
            Lifetime::Closed => return None,
        }
        let paced = if !self.has_work() {
            None
        } else if self.probes > 0 {
            Some(Mono::default())
        } else {
            self.congestion.has_room().then(|| self.congestion.next_send())
        };
        // If the congestion window is full, no timer is needed: the next ACK wakes the session.
        let with_room =
            |at: Option<Mono>| at.filter(|_| self.congestion.has_room()).map(|at| at.max(self.congestion.next_send()));
        let mtu_probe = with_room(self.mtu.probe_at());
        let copy = with_room(self.copies.front().map(|copies| copies.next));
        let lost = self.sent_packets.loss_due(&self.congestion);
        let all = [paced, mtu_probe, copy, self.acks.due(), self.encoder.deadline(), lost, self.probe_timeout_due()];
        all.into_iter().flatten().min()
    }
}
