//! The packets of one connection: numbers, acknowledgements, loss, parity, and the streams they carry. Knows neither keys
//! nor addresses.

mod outgoing;
mod windows;

use super::{
    ACK_DELAY, ACK_EVERY, ACK_PAUSE, ACK_RANGES_MAX, MAX_STREAMS_PER_SESSION, PTO_MAX, STREAM_AHEAD_MAX,
    WINDOW_ASSUMED_MAX_BYTES, WINDOW_ASSUMED_RATE, WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES,
    congestion::{Carried, CongestionController},
    datagram_bytes,
    fec::{LossRate, Parity, ParityDecoder, ParityEncoder},
    frame::{self, Ack, End, Frame, FrameError, StreamId},
    loss::{AckReport, SentFrame, SentPackets},
    mtu::MtuDiscovery,
    ranges::RangeSet,
    stream::{Spare, Stream, StreamState},
};
use crate::{Role, budget::Budget, replay::Replay};
use arctic_core::model::Mono;
use bytes::BufMut;
use outgoing::{Copies, LONG_ROUND_TRIP, REPEATS_PART, Urgency};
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

/// What the owner of a stream should look at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamEvent {
    Opened(StreamId),
    Readable(StreamId),
    Writable(StreamId),
}

/// What a read or write met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    Moved(usize),
    Blocked,
    /// The peer ended its direction.
    Ended(End),
    /// Reset by the peer, or the session is gone; whether no byte of the stream ever reached the peer, as far as known.
    Reset {
        untouched: bool,
    },
}

/// Whether a session goes on (RFC 9000 §10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    Open,
    /// The peer was told so many times that the session is over, and is told again then.
    Closing {
        told: u32,
        next: Mono,
    },
    Closed,
}

/// Nobody acknowledges a goodbye, so it is said this often; once by a process that ends itself.
const GOODBYES: u32 = 3;
/// The newest gaps may be of packets that are only late.
const GAPS_UNSETTLED: usize = 8;

pub struct Session {
    role: Role,
    next_number: u64,
    pub replay: Replay,
    received: RangeSet,
    largest_received: Option<(u64, Mono)>,
    unacked_packets: u32,
    ack_due: Option<Mono>,
    /// When the last acknowledgement left.
    acked_at: Mono,
    decoder: ParityDecoder,
    recovered_reported: u64,
    loss: LossRate,
    encoder: ParityEncoder,
    /// Of the open group; and streams that had no more to send in it, and how far they were.
    group_urgency: Urgency,
    paused: Vec<(StreamId, u64)>,
    parity: VecDeque<Parity>,
    /// Parity that leaves again, for a burst may take it with its packets; the next one first.
    copies: VecDeque<Copies>,
    /// When what got lost on a long path is sent again, together and with parity.
    repeats_at: Mono,
    sent_packets: SentPackets,
    congestion: CongestionController,
    /// The last one; its memory serves the next.
    report: AckReport,
    mtu: MtuDiscovery,
    streams: BTreeMap<StreamId, Stream>,
    /// Streams with something to send: those that had nothing before go first, then all in turn.
    sendable_first: VecDeque<StreamId>,
    sendable: VecDeque<StreamId>,
    opened: RangeSet,
    resets_due: VecDeque<StreamId>,
    max_data_due: VecDeque<StreamId>,
    spare: Spare,
    budget: Arc<Budget>,
    learned_window: u64,
    /// The peer is to be asked for an answer.
    ping_due: bool,
    /// Packets that leave whatever congestion window and pace say (RFC 9002 §6.2.4).
    probes: u32,
    /// Probe timeouts in a row.
    timeouts: u32,
    lifetime: Lifetime,
    pub last_heard: Mono,
    /// Since when an answer is awaited.
    pub unanswered_since: Option<Mono>,
    /// The exit wants the next streams in another session.
    pub is_left: bool,
    events: VecDeque<StreamEvent>,
}

impl Session {
    /// `before`: what the path carried in an earlier session.
    pub fn new(now: Mono, role: Role, round_trip: Duration, before: Option<Carried>, budget: Arc<Budget>) -> Self {
        Self {
            role,
            next_number: 0,
            replay: Replay::new(),
            received: RangeSet::default(),
            largest_received: None,
            unacked_packets: 0,
            ack_due: None,
            acked_at: now,
            decoder: ParityDecoder::new(),
            recovered_reported: 0,
            loss: LossRate::new(),
            encoder: ParityEncoder::new(),
            group_urgency: Urgency::Low,
            paused: vec![],
            parity: VecDeque::new(),
            copies: VecDeque::new(),
            repeats_at: now,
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
            last_heard: now,
            unanswered_since: None,
            is_left: false,
            events: VecDeque::new(),
        }
    }

    pub fn is_closed(&self) -> bool {
        self.lifetime != Lifetime::Open
    }

    /// Whether the peer rebuilds packets of long groups.
    pub fn set_long_groups(&mut self, known: bool) {
        self.encoder.set_long(known);
    }

    /// The highest packet number that has arrived.
    pub fn largest_received(&self) -> Option<u64> {
        self.largest_received.map(|(number, _)| number)
    }

    /// The peer has answered a handshake, and now waits for the first packet under its keys.
    pub fn on_handshake(&mut self, now: Mono) {
        (self.last_heard, self.unanswered_since) = (now, None);
        self.ping();
    }

    pub fn poll_event(&mut self) -> Option<StreamEvent> {
        self.events.pop_front()
    }

    // ---- streams, as their owners see them

    /// A new stream; `None` at the limit.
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

    /// Appends at most `max` bytes to `out`.
    pub fn read(&mut self, now: Mono, id: StreamId, max: usize, out: &mut impl BufMut) -> Progress {
        let rtt = self.congestion.srtt();
        let Some(stream) = self.streams.get_mut(&id) else { return Progress::Reset { untouched: false } };
        let read = stream.receiving.read(max, out, &mut self.spare);
        if stream.is_reset() {
            // What arrived before the reset is there before it.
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

    /// Whether the peer has all that was written, and its end.
    pub fn is_delivered(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_none_or(|stream| stream.is_reset() || stream.sending.is_done())
    }

    /// Whether nothing of a stream has reached the peer, as far as known.
    pub fn is_untouched(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| stream.sending.is_untouched())
    }

    /// What the path carries, once known.
    pub fn carried(&self) -> Option<Carried> {
        self.congestion.carried()
    }

    pub fn round_trip(&self) -> Duration {
        self.congestion.srtt()
    }

    /// Without queues and busy hosts.
    pub fn shortest_round_trip(&self) -> Duration {
        self.congestion.min_rtt()
    }

    pub fn is_reset(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_none_or(Stream::is_reset)
    }

    /// The owner lets go: a stream that has not ended in both directions is reset.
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

    /// Gives a stream that can send its turn, soon if it had nothing to send before.
    fn queue(&mut self, id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&id)
            && !stream.in_turn
            && !stream.is_reset()
            && stream.sending.is_sendable()
        {
            stream.in_turn = true;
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

    /// The session is over: every stream is reset.
    pub fn abort(&mut self) {
        if self.lifetime == Lifetime::Open {
            self.lifetime = Lifetime::Closed;
        }
        for id in self.streams.keys().copied().collect::<Vec<_>>() {
            self.reset_stream(id);
        }
    }

    /// Tells the peer that the session is over, from the next packet on.
    pub fn close(&mut self) {
        self.abort();
        self.lifetime = Lifetime::Closing { told: 0, next: Mono::default() };
    }

    /// Whether there is nothing left to tell the peer.
    pub fn is_over(&self) -> bool {
        self.lifetime == Lifetime::Closed
    }

    /// Asks the peer for an answer.
    pub fn ping(&mut self) {
        (self.ping_due, self.probes) = (true, self.probes.max(1));
    }

    /// The largest datagram that is sent, headers included.
    pub fn datagram_max(&self) -> u64 {
        datagram_bytes(self.mtu.payload_max())
    }

    /// Has the source open its next streams in another session (GOAWAY, RFC 9113 §6.8): by a reset of the last stream that
    /// there can be, of which earlier releases take no notice.
    pub fn leave(&mut self) {
        self.resets_due.push_back(frame::NUMBER_MAX);
    }

    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    // ---- packets in

    /// Takes the payload of an authenticated packet with a fresh number. A violation leaves all as it was.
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
        self.accept(now, number, &frames);
        if !is_parity {
            rebuilt.extend(self.decoder.arrived(number, payload));
        }
        for (number, payload) in rebuilt {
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
        self.replay.mark(number);
        self.received.insert(number, number + 1);
        if self.received.len() > ACK_RANGES_MAX {
            self.received.pop_first();
        }
        let in_order = self.largest_received.is_none_or(|(newest, _)| number == newest + 1);
        if self.largest_received.is_some_and(|(newest, _)| number > newest + 1) {
            self.on_gap();
        }
        if self.largest_received.is_none_or(|(newest, _)| number > newest) {
            self.largest_received = Some((number, now));
        }
        let asks = frames.iter().any(|f| !matches!(f, Frame::Ack(_) | Frame::ConnectionClose));
        if asks {
            self.unacked_packets += 1;
            let due = match in_order {
                false => now,
                true if self.unacked_packets >= ACK_EVERY => {
                    self.acked_at + (self.congestion.srtt() / 16).min(ACK_PAUSE)
                }
                true => now + ACK_DELAY,
            };
            self.ack_due = Some(self.ack_due.map_or(due, |d| d.min(due)));
        }
        for frame in frames {
            self.apply(now, frame);
        }
    }

    /// Who only downloads sends too little to learn how long bursts are, and the way there is mostly like the way back.
    fn on_gap(&mut self) {
        let mut settled = self.received.descending().skip(GAPS_UNSETTLED);
        if let Some(((end, _), (_, start))) = settled.next().zip(settled.next()) {
            self.loss.record_burst(end - start);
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
                // It may overtake the first bytes of its stream.
                self.open_if_new(now, *stream);
                if let Some(known) = self.streams.get_mut(stream) {
                    known.sending.on_max_data(*max_data);
                    self.queue(*stream);
                }
            }
            Frame::Stream { stream, offset, end, data } => self.on_stream(now, *stream, *offset, *end, data),
        }
    }

    /// Streams open with their first frame at an exit.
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
        let delay = Duration::from_micros(ack.delay_us).min(ACK_DELAY * 2);
        let mut report = std::mem::take(&mut self.report);
        report.clear();
        let recovered = ack.recovered.saturating_sub(self.recovered_reported);
        self.recovered_reported += recovered;
        self.sent_packets.on_ack(now, &ack.ranges, delay, recovered, &mut self.congestion, &mut report);
        // What else the peer sends does not say that it hears anything.
        if report.acked_packets > 0 {
            (self.timeouts, self.unanswered_since) = (0, None);
        }
        self.on_report(now, &report);
        self.report = report;
        self.loss.record_recovered(recovered);
    }

    fn on_report(&mut self, now: Mono, report: &AckReport) {
        self.loss.record(report.acked_packets, report.lost_packets.len() as u64);
        self.mtu.on_report(now, &report.lost_packets, report.acked_largest);
        report.bursts.iter().for_each(|packets| self.loss.record_burst(*packets));
        self.congestion.loss = self.loss.rate();
        for frame in &report.acked {
            if let SentFrame::Stream(range) = *frame
                && let Some(stream) = self.streams.get_mut(&range.stream)
            {
                stream.sending.on_acked(range, &mut self.spare);
                self.forget_if_delivered(range.stream);
            }
        }
        let round_trip = self.congestion.min_rtt();
        if !report.lost.is_empty()
            && round_trip >= LONG_ROUND_TRIP
            && !self.streams.values().any(|stream| stream.sending.repeats())
        {
            self.repeats_at = now + round_trip / REPEATS_PART;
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

    // ---- time

    pub fn handle_timeout(&mut self, now: Mono) {
        let mut report = AckReport::default();
        self.sent_packets.find_lost(now, &mut self.congestion, &mut report);
        self.on_report(now, &report);
        if self.probe_timeout_due().is_some_and(|due| due <= now) {
            self.timeouts = (self.timeouts + 1).min(16);
            self.mtu.on_timeout(now, self.timeouts);
            self.probes = 2;
            // Probes bring what is missing, not what might have made up for it.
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

    /// When silence calls for a probe.
    fn probe_timeout_due(&self) -> Option<Mono> {
        let last = self.sent_packets.last_sent_at.filter(|_| self.sent_packets.is_outstanding())?;
        let wait = self.congestion.probe_timeout().mul_f64(1.5f64.powi(self.timeouts as i32));
        Some(last + wait.min(PTO_MAX.max(self.congestion.probe_timeout())))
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
        // Without room the acknowledgement that makes some wakes us.
        let with_room =
            |at: Option<Mono>| at.filter(|_| self.congestion.has_room()).map(|at| at.max(self.congestion.next_send()));
        let mtu_probe = with_room(self.mtu.probe_at());
        let copy = with_room(self.copies.front().map(|copies| copies.next));
        let lost = self.sent_packets.loss_due(&self.congestion);
        let all = [paced, mtu_probe, copy, self.ack_due, self.encoder.deadline(), lost, self.probe_timeout_due()];
        all.into_iter().flatten().min()
    }
}
