//! A subflow, which is a TCP connection that carries the data of one stream in place of the session's packets
//! (dataplane.md §2).
//!
//! The stream stays in its session, which goes on carrying its flow control, its end and its reset. To the stream, a
//! subflow is like one long packet: the sender keeps each byte until it is acknowledged, and the receiver stores each byte
//! by its offset and ignores duplicates. When a subflow ends for any reason, its unacknowledged bytes count as lost, and the
//! session retransmits them. So the two ends never have to agree on whether a subflow exists.
//!
//! Each direction of the connection is a series of records: `acknowledged:u64 offset:u64 length:u32 data`, big-endian.
//! `offset` is the place of the data in the stream, and `acknowledged` is the offset that follows the last byte which the
//! sender of the record has received on this connection. Flow control leaves room for all data, so an end never stops reading.
//!
//! If a subflow begins with lost data, its first record is empty and has the offset of the first new byte.

#[cfg(test)]
mod tests;

use super::{
    StreamEvent, Streams, WINDOW_MAX_BYTES,
    stream::{Offered, Sending, Stream, StreamRange},
};
use crate::{
    multiplexer::{Multiplexer, Violation},
    packet::frame::{Frame, NUMBER_MAX, StreamId},
};
use arctic_core::model::{Mono, TrafficClass};
use bytes::{Buf, BufMut, Bytes};
use std::{num::NonZeroU64, ops::Range, time::Duration};

const HEAD_BYTES: usize = 20;
/// Received data is acknowledged after this time, or as soon as `ACK_BYTES` have arrived.
const ACK_DELAY: Duration = Duration::from_millis(20);
const ACK_BYTES: u64 = 2 << 20;
/// A subflow has failed if its data gets no acknowledgement for this time and `STALL_ROUND_TRIPS` RTTs. That leaves TCP
/// time for several retransmission timeouts.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const STALL_ROUND_TRIPS: u32 = 8;
/// A subflow is idle if it carries less than `IDLE_BYTES` in this time.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
const IDLE_BYTES: u64 = 16 << 10;
/// A smaller piece of data is copied. It would keep a whole buffer, which the peer can fill with bytes that no window counts.
const SHARED_PIECE_MIN_BYTES: usize = 60 << 10;

fn piece_of(whole: &Bytes, data: &[u8]) -> Bytes {
    if data.len() < SHARED_PIECE_MIN_BYTES { Bytes::copy_from_slice(data) } else { whole.slice_ref(data) }
}

/// Why a subflow has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SubflowEnd {
    #[error("the stream has ended")]
    Finished,
    #[error("the stream is no longer busy")]
    Idle,
    #[error("the peer has returned the stream to the session")]
    Left,
    #[error("the peer has stopped acknowledging data")]
    Stalled,
    #[error(transparent)]
    Violation(#[from] Violation),
}

/// A stream that this end has opened, and that could get a subflow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    pub stream: StreamId,
    pub ticket: u64,
    pub class: TrafficClass,
    /// The bytes that the stream has carried so far, in both directions together.
    pub bytes: u64,
}

impl Stream {
    /// The class `background` is excluded because only the session can make it give way.
    fn may_get_subflow(&self) -> bool {
        self.ticket.is_some() && !self.sending.has_subflow && !self.is_reset() && self.class != TrafficClass::Background
    }
}

impl Streams {
    /// Allows a stream to have a subflow. No other stream from the same peer to the same process may get the same ticket.
    pub fn set_ticket(&mut self, id: StreamId, ticket: u64) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.ticket = NonZeroU64::new(ticket);
        }
    }

    /// Returns the stream that the peer has opened with this ticket.
    pub fn find_accepted(&self, ticket: u64) -> Option<StreamId> {
        let ticket = NonZeroU64::new(ticket)?;
        self.all.iter().find(|(id, stream)| stream.ticket == Some(ticket) && !self.ids.is_own(**id)).map(|(id, _)| *id)
    }

    pub fn subflow_candidates(&self) -> impl Iterator<Item = Candidate> {
        let own = self.all.iter().filter(|(id, stream)| self.ids.is_own(**id) && stream.may_get_subflow());
        own.filter_map(|(id, stream)| {
            let bytes = stream.sending.sent() + stream.receiving.received();
            Some(Candidate { stream: *id, ticket: stream.ticket?.get(), class: stream.class, bytes })
        })
    }

    pub fn has_subflow(&self, id: StreamId) -> bool {
        self.all.get(&id).is_some_and(|stream| stream.sending.has_subflow)
    }
}

/// One end of a subflow. Its owner must call [`Self::close`] when the connection fails, or when a method returns an error.
pub struct Subflow {
    stream: StreamId,
    /// The offsets that have been sent on the connection and not acknowledged.
    in_flight: Range<u64>,
    /// When the peer last acknowledged data, or when data was sent while none was in flight.
    progress_at: Mono,
    /// The part of the next record's head that has arrived.
    head: Vec<u8>,
    /// The offsets of the current record's data that have not arrived yet.
    expected: Range<u64>,
    /// The offset of the first new byte, until the first record has announced it. It is `None` if no lost data comes first.
    unannounced: Option<u64>,
    /// The offset from which the peer sends only on this connection. It is `None` before the peer's first record.
    exclusive_from: Option<u64>,
    /// The offset that follows the last byte received, and its value in the last record sent.
    received: u64,
    reported: u64,
    /// When a record is due even without data.
    record_due: Option<Mono>,
    acknowledged_bytes: u64,
    received_bytes: u64,
    /// When the current `IDLE_PERIOD` began, and the bytes that had been carried by then.
    period: (Mono, u64),
}

impl Subflow {
    /// Makes a stream send its data through a subflow. Returns `None` if it has one already, or may not have one.
    pub fn open(now: Mono, session: &mut Multiplexer, id: StreamId) -> Option<Self> {
        let stream = session.streams.all.get_mut(&id).filter(|stream| stream.may_get_subflow())?;
        let offset = stream.sending.begin_subflow();
        let first_new = stream.sending.sent();
        stream.receiving.keep_buffer(true);

        Some(Self {
            stream: id,
            in_flight: offset..offset,
            progress_at: now,
            head: Vec::with_capacity(HEAD_BYTES),
            expected: 0..0,
            unannounced: (offset < first_new).then_some(first_new),
            exclusive_from: None,
            received: 0,
            reported: 0,
            // The first record tells the peer from which offset on this end uses the subflow.
            record_due: Some(now),
            acknowledged_bytes: 0,
            received_bytes: 0,
            period: (now, 0),
        })
    }

    /// Returns the stream to the session's packets, which retransmit whatever the peer has not acknowledged.
    pub fn close(self, session: &mut Multiplexer) {
        let Some(stream) = session.streams.all.get_mut(&self.stream) else { return };
        stream.sending.has_subflow = false;
        stream.receiving.keep_buffer(false);
        let sent = stream.sending.sent();
        session.streams.on_lost(self.range(sent));
        // Let the stream's reader see that its transport has changed.
        session.streams.events.push_back(StreamEvent::Readable(self.stream));
    }

    pub fn acknowledged_bytes(&self) -> u64 {
        self.acknowledged_bytes
    }

    /// Returns how much of the current record has yet to arrive.
    pub fn missing_bytes(&self) -> u64 {
        self.expected.end - self.expected.start
    }

    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Writes the next record to `out`, and returns its length. Returns 0 if there is nothing to send.
    pub fn poll_transmit(&mut self, now: Mono, session: &mut Multiplexer, out: &mut [u8]) -> usize {
        let (head, data) = out.split_at_mut(HEAD_BYTES);
        let offsets = match self.unannounced.take() {
            Some(first_new) => first_new..first_new,
            None => self.take_data(now, &mut session.streams, data.len(), |sending, from, room| {
                sending.take_for_subflow(from, &mut data[..room as usize])
            }),
        };
        let length = (offsets.end - offsets.start) as usize;
        // The peer needs the last acknowledgement of a finished stream now, because the subflow is about to end.
        let is_due = self.record_due.is_some_and(|due| due <= now || session.streams.is_reset(self.stream));
        if length == 0 && !is_due {
            return 0;
        }

        head.copy_from_slice(&self.head_of(offsets));
        HEAD_BYTES + length
    }

    /// Returns the head and the data of the next record of at most `bytes`, if the stream's writer has shared that data.
    /// That saves the copy of [`Self::poll_transmit`], which must be called otherwise.
    pub fn poll_shared(
        &mut self,
        now: Mono,
        session: &mut Multiplexer,
        bytes: usize,
    ) -> Option<([u8; HEAD_BYTES], Vec<Bytes>)> {
        if self.unannounced.is_some() {
            return None;
        }

        let mut pieces = vec![];
        let offsets = self.take_data(now, &mut session.streams, bytes - HEAD_BYTES, |sending, from, room| {
            let offsets;
            (offsets, pieces) = sending.share_with_subflow(from, room);
            offsets
        });
        (!offsets.is_empty()).then(|| (self.head_of(offsets), pieces))
    }

    /// Returns the head of a record that is about to be sent.
    fn head_of(&mut self, offsets: Range<u64>) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let mut fields = &mut head[..];
        fields.put_u64(self.received);
        fields.put_u64(offsets.start);
        fields.put_u32((offsets.end - offsets.start) as u32);

        self.reported = self.received;
        self.record_due = None;
        head
    }

    /// Lets `take` have the next data, from an offset on and within some room, and returns the offsets that it has taken.
    fn take_data(
        &mut self,
        now: Mono,
        streams: &mut Streams,
        bytes: usize,
        take: impl FnOnce(&mut Sending, u64, u64) -> Range<u64>,
    ) -> Range<u64> {
        let next = self.in_flight.end;
        let Some(stream) = streams.all.get_mut(&self.stream).filter(|stream| !stream.is_reset()) else {
            return next..next;
        };
        let room = WINDOW_MAX_BYTES.saturating_sub(next - self.in_flight.start).min(bytes as u64);
        let offsets = take(&mut stream.sending, next, room);
        if offsets.is_empty() {
            return offsets;
        }

        if self.in_flight.is_empty() {
            self.progress_at = now;
        }
        self.in_flight.end = offsets.end;

        if std::mem::take(&mut stream.writer_blocked) {
            streams.events.push_back(StreamEvent::Writable(self.stream));
        }
        if stream.sending.is_sendable() {
            // The end of the stream is due, now that all data has left.
            streams.queue(self.stream);
        }
        offsets
    }

    /// Handles the next bytes that have arrived on the connection.
    pub fn handle_bytes(&mut self, now: Mono, session: &mut Multiplexer, bytes: &[u8]) -> Result<(), SubflowEnd> {
        self.handle(now, session, Offered::Slice(bytes))
    }

    /// Like [`Self::handle_bytes`], but lets the stream keep a reference instead of a copy.
    pub fn handle_shared(&mut self, now: Mono, session: &mut Multiplexer, bytes: &Bytes) -> Result<(), SubflowEnd> {
        self.handle(now, session, Offered::Shared(bytes))
    }

    fn handle(&mut self, now: Mono, session: &mut Multiplexer, arrived: Offered<'_>) -> Result<(), SubflowEnd> {
        let mut bytes = arrived.bytes();
        while !bytes.is_empty() {
            if !self.expected.is_empty() {
                let offset = self.expected.start;
                let (data, rest) = bytes.split_at((self.expected.end - offset).min(bytes.len() as u64) as usize);
                self.expected.start += data.len() as u64;
                let piece = if let Offered::Shared(whole) = arrived { Some(piece_of(whole, data)) } else { None };
                self.on_data(
                    now,
                    &mut session.streams,
                    offset,
                    piece.as_ref().map_or(Offered::Slice(data), Offered::Shared),
                )?;
                bytes = rest;
            } else {
                let (part, rest) = bytes.split_at((HEAD_BYTES - self.head.len()).min(bytes.len()));
                self.head.extend_from_slice(part);
                if self.head.len() == HEAD_BYTES {
                    self.on_head(now, &mut session.streams)?;
                }
                bytes = rest;
            }
        }

        // A session that counts as busy tests its paths often, so it is ready to take the stream back.
        session.last_data = Some(now);
        Ok(())
    }

    fn on_head(&mut self, now: Mono, streams: &mut Streams) -> Result<(), Violation> {
        let mut head = &self.head[..];
        let acknowledged = head.get_u64();
        let offset = head.get_u64();
        let length = head.get_u32();
        self.head.clear();

        if acknowledged > self.in_flight.end {
            return Err(Violation::Acknowledgement);
        }
        if offset > NUMBER_MAX {
            return Err(Violation::Stream);
        }

        self.expected = offset..offset + u64::from(length);
        self.exclusive_from.get_or_insert(offset);
        if acknowledged > self.in_flight.start {
            streams.on_acked(self.range(acknowledged));
            self.acknowledged_bytes += acknowledged - self.in_flight.start;
            self.in_flight.start = acknowledged;
            self.progress_at = now;
        }
        Ok(())
    }

    fn on_data(
        &mut self,
        now: Mono,
        streams: &mut Streams,
        offset: u64,
        offered: Offered<'_>,
    ) -> Result<(), Violation> {
        let data = offered.bytes();
        streams.check(&Frame::Stream { stream: self.stream, offset, end: None, data })?;
        streams.on_data(now, self.stream, offset, None, offered, false);
        self.received = offset + data.len() as u64;
        self.received_bytes += data.len() as u64;

        let due = if self.received.abs_diff(self.reported) >= ACK_BYTES { now } else { now + ACK_DELAY };
        self.record_due = Some(self.record_due.map_or(due, |earlier| earlier.min(due)));
        Ok(())
    }

    /// Returns the unacknowledged data that comes before the offset `end`.
    fn range(&self, end: u64) -> StreamRange {
        let offset = self.in_flight.start;
        StreamRange { stream: self.stream, offset, length: (end - offset) as u32, end: false }
    }

    /// Returns an error if the subflow has to end. Call this after [`Self::poll_transmit`], and at least once a second.
    pub fn check(&mut self, now: Mono, session: &Multiplexer) -> Result<(), SubflowEnd> {
        let stream = session.streams.all.get(&self.stream).filter(|stream| !stream.is_reset());
        let stream = stream.ok_or(SubflowEnd::Finished)?;

        // Only a packet can have brought the data that was expected next on the connection.
        if self.exclusive_from.is_some_and(|from| stream.receiving.received() > from.max(self.expected.start)) {
            return Err(SubflowEnd::Left);
        }

        let stall_timeout = STALL_TIMEOUT + STALL_ROUND_TRIPS * session.shortest_round_trip();
        if !self.in_flight.is_empty() && now - self.progress_at >= stall_timeout {
            return Err(SubflowEnd::Stalled);
        }

        let (began, bytes_before) = self.period;
        if now - began >= IDLE_PERIOD {
            let bytes = self.acknowledged_bytes + self.received_bytes;
            if bytes - bytes_before < IDLE_BYTES && self.in_flight.is_empty() {
                return Err(SubflowEnd::Idle);
            }
            self.period = (now, bytes);
        }
        Ok(())
    }

    /// Returns when [`Self::poll_transmit`] has an acknowledgement to send.
    pub fn poll_timeout(&self) -> Option<Mono> {
        self.record_due
    }
}
