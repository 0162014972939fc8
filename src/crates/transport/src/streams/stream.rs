//! A bidirectional byte stream. The sending half tracks retransmissions and acknowledgements, and the receiving half
//! reassembles data in order.

use super::{
    PIECES_MAX, WINDOW_INITIAL_BYTES, WINDOW_MAX_BYTES, WINDOW_MIN_BYTES, WINDOW_SPAN_MIN, WINDOW_UNPROVEN_BYTES,
    send_buffer::{SHARED_MIN_BYTES, SendBuffer},
};
use crate::{
    budget::Share,
    packet::{
        frame::{End, NUMBER_MAX, StreamId, put_stream_head, stream_overhead},
        ranges::RangeSet,
    },
};
use arctic_core::model::{Mono, TrafficClass};
use bytes::{BufMut, Bytes};
use std::{collections::VecDeque, num::NonZeroU64, ops::Range, time::Duration};

/// Empty buffers that the streams of a session share for reuse, so that an idle stream holds no memory.
#[derive(Default)]
pub(crate) struct Spare(Vec<VecDeque<u8>>);

/// A stream with this many unsent bytes probably has a writer that is waiting to write more.
const BACKLOG_BYTES: usize = 32 << 10;
/// The most received pieces that are kept separately. A reader that lags further gets copies.
const SHARED_PIECES_MAX: usize = 256;
const SPARE_MAX: usize = 2;
const SPARE_MAX_BYTES: usize = 256 << 10;

impl Spare {
    pub(super) fn fill(&mut self, buffer: &mut VecDeque<u8>) {
        if buffer.capacity() == 0 {
            *buffer = self.0.pop().unwrap_or_default();
        }
    }

    fn take(&mut self, buffer: &mut VecDeque<u8>) {
        let unused = std::mem::take(buffer);
        if self.0.len() < SPARE_MAX && (1..=SPARE_MAX_BYTES).contains(&unused.capacity()) {
            self.0.push(unused);
        }
    }
}

/// What a writer or the peer offers to a stream.
#[derive(Clone, Copy)]
pub(crate) enum Offered<'a> {
    Slice(&'a [u8]),
    /// The stream may keep a reference to these bytes instead of a copy.
    Shared(&'a Bytes),
}

impl Offered<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Slice(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

/// The part of a stream that one STREAM frame carried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamRange {
    pub stream: StreamId,
    pub offset: u64,
    pub length: u32,
    pub end: bool,
}

/// The delivery state of the end-of-stream marker (RFC 9000 §3.1: Data Sent, Data Recvd).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EndState {
    Due,
    Sent,
    Acked,
}

/// The sending half of a stream. It buffers all data from the first unacknowledged byte on.
#[derive(Default)]
pub(crate) struct Sending {
    buffer: SendBuffer,
    /// The stream offset of the first unacknowledged byte, which is the first byte in `buffer`.
    base: u64,
    /// The stream offset of the first byte that has not been sent yet.
    next: u64,
    lost: RangeSet,
    acked: RangeSet,
    end: Option<(End, EndState)>,
    max_data: u64,
    /// The stream offset at which the application last began to write after everything had been acknowledged.
    burst_start: u64,
    /// Whether a [`Subflow`](super::Subflow) takes the data. Packets then carry only what they have lost, and the end of the stream.
    pub has_subflow: bool,
}

impl Sending {
    fn written(&self) -> u64 {
        self.base + self.buffer.len() as u64
    }

    /// Returns the stream offset up to which data is buffered and flow control allows sending.
    fn allowed(&self) -> u64 {
        self.written().min(self.max_data)
    }

    /// Returns the stream offset up to which packets may carry new data.
    fn allowed_in_packets(&self) -> u64 {
        if self.has_subflow { self.next } else { self.allowed() }
    }

    /// Returns whether new data waits for the stream's subflow.
    pub(crate) fn awaits_subflow(&self) -> bool {
        self.has_subflow && self.next < self.allowed()
    }

    /// Leaves the lost and the new data to a subflow, and returns the offset at which that has to begin.
    pub(crate) fn begin_subflow(&mut self) -> u64 {
        self.has_subflow = true;
        std::mem::take(&mut self.lost).first().map_or(self.next, |(start, _)| start)
    }

    /// Copies as much data from the offset `from` on to `out` as fits and flow control allows, and counts it as sent. Skips
    /// the data that has left the buffer. Returns the offsets that it has copied.
    pub(crate) fn take_for_subflow(&mut self, from: u64, mut out: &mut [u8]) -> Range<u64> {
        let start = from.max(self.base);
        let stop = start + self.allowed().saturating_sub(start).min(out.len() as u64);
        self.buffer.for_each_slice(self.places(start..stop), |slice| out.put_slice(slice));

        self.next = self.next.max(stop);
        start..stop
    }

    /// Like [`Self::take_for_subflow`], for at most `room` bytes that need no copy. It takes none if the next ones do.
    pub(crate) fn share_with_subflow(&mut self, from: u64, room: u64) -> (Range<u64>, Vec<Bytes>) {
        let start = from.max(self.base);
        let limit = start + self.allowed().saturating_sub(start).min(room);
        let pieces = self.buffer.share(self.places(start..limit));
        let stop = start + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();

        self.next = self.next.max(stop);
        (start..stop, pieces)
    }

    /// Returns where the data between two stream offsets lies in the buffer.
    fn places(&self, offsets: Range<u64>) -> Range<usize> {
        (offsets.start - self.base) as usize..(offsets.end - self.base) as usize
    }

    pub(crate) fn unsent(&self) -> usize {
        (self.written() - self.next) as usize
    }

    /// Returns the number of bytes sent, not counting retransmissions.
    pub(crate) fn sent(&self) -> u64 {
        self.next
    }

    /// Returns the number of a stream's bytes in flight, counted from the first unacknowledged byte to the last byte
    /// sent.
    pub(crate) fn in_flight(&self) -> u64 {
        self.next - self.base
    }

    /// Returns the number of buffered bytes, plus one if the end of the stream is unacknowledged.
    pub(crate) fn unacknowledged(&self) -> usize {
        self.buffer.len() + usize::from(self.is_ended() && !self.end_is(EndState::Acked))
    }

    /// Takes the first `length` bytes of what a writer offers.
    pub(crate) fn write(&mut self, offered: Offered<'_>, length: usize, spare: &mut Spare) {
        debug_assert!(self.end.is_none());
        if length == 0 {
            return;
        }
        if self.buffer.is_empty() {
            self.burst_start = self.next;
        }
        match offered {
            Offered::Shared(bytes) if length >= SHARED_MIN_BYTES => self.buffer.push_shared(bytes.slice(..length)),
            _ => self.buffer.push_copy(&offered.bytes()[..length], spare),
        }
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.end.is_some()
    }

    pub(crate) fn end(&mut self, end: End) {
        self.end.get_or_insert((end, EndState::Due));
    }

    pub(crate) fn is_done(&self) -> bool {
        self.end_is(EndState::Acked) && self.buffer.is_empty()
    }

    fn end_is(&self, state: EndState) -> bool {
        self.end.is_some_and(|(_, now)| now == state)
    }

    pub(crate) fn on_max_data(&mut self, max_data: u64) {
        self.max_data = self.max_data.max(max_data);
    }

    /// Returns whether there is anything to send that flow control allows.
    pub(crate) fn is_sendable(&self) -> bool {
        !self.lost.is_empty()
            || self.next < self.allowed_in_packets()
            || (self.end_is(EndState::Due) && self.next == self.written())
    }

    /// Returns whether unsent data waits only for flow control credit. Credit that has run out because the receiver waits
    /// for lost data does not count.
    pub(crate) fn lacks_credit(&self) -> bool {
        // A subflow does not report its losses, so any data that it has yet to deliver may be lost.
        let may_have_gap =
            !self.lost.is_empty() || !self.acked.is_empty() || (self.has_subflow && self.in_flight() > 0);
        self.unsent() > 0 && self.next >= self.max_data && !may_have_gap
    }

    /// Returns whether lost data is waiting for retransmission.
    pub(crate) fn has_lost_data(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Returns whether at least `bytes` of lost data are waiting.
    pub(crate) fn has_lost(&self, bytes: u64) -> bool {
        let mut sum = 0;
        bytes == 0
            || self.lost.descending().any(|(start, end)| {
                sum += end - start;
                sum >= bytes
            })
    }

    /// Returns whether the stream is expected to send at least `bytes` more without a pause. The send buffer shows only
    /// the start of a long transfer, which is assumed to go on for as long as it has lasted.
    pub(crate) fn has_backlog(&self, bytes: u64) -> bool {
        let ready = self.allowed_in_packets().saturating_sub(self.next);
        let goes_on = ready > 0 && self.unsent() >= BACKLOG_BYTES && !self.is_ended();
        ready + if goes_on { self.next - self.burst_start } else { 0 } >= bytes || self.has_lost(bytes)
    }

    /// Returns whether the unacknowledged byte at `offset` may soon block the stream: more was sent since than credit remains.
    pub(crate) fn is_held_up_by(&self, offset: u64) -> bool {
        self.next - offset > self.max_data - self.next
    }

    /// Records that the peer has received everything below `offset`.
    pub(crate) fn on_received(&mut self, stream: StreamId, offset: u64, spare: &mut Spare) {
        let length = u32::try_from(offset.min(self.next).saturating_sub(self.base)).unwrap_or(0);
        self.on_acked(StreamRange { stream, offset: self.base, length, end: false }, spare);
    }

    /// Returns whether retransmission can be deferred: new data is ready, and all lost data starts at or after offset
    /// `from`.
    fn holds(&self, from: u64) -> bool {
        self.next < self.allowed_in_packets() && self.lost.first().is_some_and(|(start, _)| start >= from)
    }

    /// Returns whether the stream's next frame would fill `room` bytes with new data and leave more to send. That
    /// requires that no retransmission goes first. Retransmissions are deferred if all lost data is at or after offset
    /// `held_from`.
    pub(crate) fn fills(&self, held_from: u64, room: usize) -> bool {
        (self.lost.is_empty() || self.holds(held_from)) && self.next + (room as u64) < self.allowed_in_packets()
    }

    /// Returns whether the peer has not acknowledged any byte of this direction.
    pub(crate) fn is_untouched(&self) -> bool {
        self.base == 0 && self.acked.is_empty()
    }

    /// Writes the next STREAM frame, of at most `room` bytes. Lost data is sent first, unless it starts at or after
    /// offset `held_from` and new data is ready.
    pub(crate) fn poll_frame(
        &mut self,
        stream: StreamId,
        held_from: u64,
        room: usize,
        out: &mut Vec<u8>,
    ) -> Option<StreamRange> {
        let room = room.checked_sub(stream_overhead(stream, self.next))? as u64;
        let repeated = if self.holds(held_from) { None } else { self.lost.take_first(room) };
        let (start, stop) = match repeated {
            Some(range) => range,
            None => {
                let start = self.next;
                let stop = self.allowed_in_packets().min(start + room).max(start);
                if start == stop && !(self.end_is(EndState::Due) && stop == self.written()) {
                    return None;
                }
                self.next = stop;
                (start, stop)
            }
        };
        let is_last = stop == self.written() && self.next == stop;
        let end = self.end.as_mut().filter(|_| is_last).map(|(end, state)| {
            *state = (*state).max(EndState::Sent);
            *end
        });
        put_stream_head(out, stream, start, end, stop - start);
        self.buffer.for_each_slice(self.places(start..stop), |slice| out.extend_from_slice(slice));
        Some(StreamRange { stream, offset: start, length: (stop - start) as u32, end: end.is_some() })
    }

    pub(crate) fn on_lost(&mut self, range: StreamRange) {
        let (mut from, end) = (range.offset.max(self.base), range.offset + u64::from(range.length));
        while let Some((start, stop)) = self.acked.next_gap(from, end) {
            self.lost.insert(start, stop);
            from = stop;
        }
        if range.end && self.end_is(EndState::Sent) {
            self.end = self.end.map(|(end, _)| (end, EndState::Due));
        }
    }

    pub(crate) fn on_acked(&mut self, range: StreamRange, spare: &mut Spare) {
        let (start, stop) = (range.offset, range.offset + u64::from(range.length));
        if stop > self.base {
            self.acked.insert(start.max(self.base), stop);
            self.lost.remove(start, stop);
        }
        if let Some((start, stop)) = self.acked.first()
            && start == self.base
        {
            self.acked.pop_first();
            self.buffer.advance((stop - start) as usize);
            self.base = stop;
            let copied = &mut self.buffer.copied;
            if copied.is_empty() {
                spare.take(copied);
            } else if self.base == self.max_data && copied.capacity() > 2 * copied.len() {
                // The reader has stalled, so release the capacity that held the bytes in flight.
                copied.shrink_to_fit();
            }
        }
        if range.end {
            self.end = self.end.map(|(end, _)| (end, EndState::Acked));
        }
    }
}

pub(crate) struct Receiving {
    /// The first unread bytes, if a subflow has shared them.
    shared: VecDeque<Bytes>,
    /// The other unread bytes, up to the highest that has been received. Gaps are filled with zeros.
    buffer: VecDeque<u8>,
    /// The byte ranges of the stream that arrived out of order.
    pieces: RangeSet,
    /// The stream offset of the first byte that has not arrived yet.
    next: u64,
    /// The stream offset of the first byte that the application has not read yet.
    read: u64,
    end: Option<(u64, End)>,
    pub max_data: u64,
    pub share: Share,
    /// Whether the buffer stays when it has run empty. That of a fast subflow would otherwise have to grow again at once.
    keeps_buffer: bool,
    /// The time and the read offset at the last measurement of how fast the stream is read, which sizes its receive
    /// window.
    was: (Mono, u64),
}

impl Receiving {
    fn new(now: Mono, share: Share) -> Self {
        Self {
            shared: VecDeque::new(),
            buffer: VecDeque::new(),
            pieces: RangeSet::default(),
            next: 0,
            read: 0,
            end: None,
            max_data: WINDOW_INITIAL_BYTES,
            share,
            keeps_buffer: false,
            was: (now, 0),
        }
    }

    /// Returns the receive window: how many bytes the peer may send ahead of the reader.
    pub(crate) fn window(&self) -> u64 {
        WINDOW_MIN_BYTES + self.share.bytes() as u64
    }

    /// Returns whether a STREAM frame is consistent with the receive window and the stream's final size.
    pub(crate) fn permits(&self, offset: u64, length: usize, end: Option<End>) -> bool {
        let stop = offset.saturating_add(length as u64);
        let ends_once = match (self.end, end) {
            (Some((at, known)), Some(claimed)) => at == stop && known == claimed,
            (Some((at, _)), None) => stop <= at,
            (None, Some(_)) => stop >= self.buffer_start() + self.buffer.len() as u64,
            (None, None) => true,
        };
        ends_once && stop <= self.max_data && self.max_data <= NUMBER_MAX
    }

    /// Returns whether data at `offset` must be dropped because too many out-of-order ranges are buffered.
    pub(crate) fn is_full(&self, offset: u64) -> bool {
        offset > self.next && self.pieces.len() >= PIECES_MAX
    }

    /// Returns the stream offset of the first byte in `buffer`.
    fn buffer_start(&self) -> u64 {
        self.read + self.shared.iter().map(|piece| piece.len() as u64).sum::<u64>()
    }

    /// Keeps a reference to the stream's next bytes, unless later ones have arrived already. Returns whether it has.
    pub(crate) fn share(&mut self, offset: u64, piece: &Bytes) -> bool {
        if offset != self.next || !self.pieces.is_empty() || self.shared.len() >= SHARED_PIECES_MAX {
            return false;
        }

        // A reader that lags would otherwise never get past the copied bytes.
        if !self.buffer.is_empty() {
            self.shared.push_back(Bytes::copy_from_slice(self.buffer.make_contiguous()));
            self.buffer.clear();
        }
        self.shared.push_back(piece.clone());
        self.next += piece.len() as u64;
        true
    }

    /// Stores the data of a STREAM frame, and returns whether there is anything new to read.
    pub(crate) fn take(&mut self, offset: u64, data: &[u8], end: Option<End>, spare: &mut Spare) -> bool {
        let before = (self.next, self.is_at_end());
        let stop = offset + data.len() as u64;
        if let Some(end) = end {
            self.end = Some((stop, end));
        }
        if offset == self.next && self.pieces.is_empty() && !data.is_empty() {
            spare.fill(&mut self.buffer);
            self.buffer.extend(data);
            self.next = stop;
            return true;
        }
        let mut from = offset.max(self.next);
        while let Some((start, until)) = self.pieces.next_gap(from, stop) {
            spare.fill(&mut self.buffer);
            self.put(start, &data[(start - offset) as usize..(until - offset) as usize]);
            from = until;
        }
        self.pieces.insert(offset.max(self.next), stop);
        if let Some((_, until)) = self.pieces.first().filter(|(start, _)| *start == self.next) {
            self.pieces.pop_first();
            self.next = until;
        }
        before != (self.next, self.is_at_end())
    }

    /// Copies received bytes into a stream's reassembly buffer. They must lie within a single gap or after all buffered
    /// data.
    fn put(&mut self, offset: u64, data: &[u8]) {
        let at = (offset - self.buffer_start()) as usize;
        if at >= self.buffer.len() {
            self.buffer.resize(at, 0);
            self.buffer.extend(data);
        } else {
            let (front, back) = self.buffer.as_mut_slices();
            let (split, end) = (front.len(), at + data.len());
            let (head, tail) = data.split_at(split.clamp(at, end) - at);
            front[at.min(split)..end.min(split)].copy_from_slice(head);
            back[at.max(split) - split..end.max(split) - split].copy_from_slice(tail);
        }
    }

    /// Returns the offset below which everything has arrived.
    pub(crate) fn received(&self) -> u64 {
        self.next
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.end.is_some_and(|(at, _)| at == self.next)
    }

    pub(crate) fn read_shared(&mut self, max: usize) -> Option<Bytes> {
        let first = self.shared.front_mut()?;
        let piece = first.split_to(max.min(first.len()));
        self.shared.pop_front_if(|rest| rest.is_empty());
        self.read += piece.len() as u64;
        Some(piece)
    }

    /// Moves at most `max` in-order bytes to `out`, and returns how many were moved.
    pub(crate) fn read(&mut self, max: usize, out: &mut impl BufMut, spare: &mut Spare) -> usize {
        let mut moved = 0;
        while moved < max
            && let Some(piece) = self.read_shared(max - moved)
        {
            out.put_slice(&piece);
            moved += piece.len();
        }
        moved + self.read_buffer(max - moved, out, spare)
    }

    fn read_buffer(&mut self, max: usize, out: &mut impl BufMut, spare: &mut Spare) -> usize {
        let n = ((self.next - self.read) as usize).min(max);
        let (front, back) = self.buffer.as_slices();
        let from_front = n.min(front.len());
        out.put_slice(&front[..from_front]);
        out.put_slice(&back[..n - from_front]);
        self.buffer.drain(..n);
        if self.buffer.is_empty() && !self.keeps_buffer {
            spare.take(&mut self.buffer);
        }
        self.read += n as u64;
        // A new stream may receive `WINDOW_INITIAL_BYTES`, but its window then falls to `WINDOW_MIN_BYTES` if the memory
        // budget grants it nothing. Free the capacity that those first bytes needed.
        let kept = self.max_data.saturating_sub(self.read).max(self.window()) as usize;
        if self.read < WINDOW_UNPROVEN_BYTES && self.buffer.capacity() > kept + kept / 4 {
            self.buffer.shrink_to(kept);
        }
        n
    }

    pub(crate) fn keep_buffer(&mut self, keeps: bool) {
        self.keeps_buffer = keeps;
        if !keeps && self.buffer.is_empty() {
            self.buffer = VecDeque::new();
        }
    }

    /// Returns how the stream ended, once all of its data has been read.
    pub(crate) fn ended(&self) -> Option<End> {
        self.end.filter(|(at, _)| *at == self.read).map(|(_, end)| end)
    }

    /// Measures the read rate, at most once per RTT, and returns the receive window that it calls for: four times the bytes read
    /// per RTT. The factor allows for a retransmission, which takes an extra RTT, and for the path's rate to double.
    pub(crate) fn needed_window(&mut self, now: Mono, rtt: Duration) -> Option<u64> {
        let (at, read) = self.was;
        let span = rtt.max(WINDOW_SPAN_MIN);
        if now - at < span {
            return None;
        }
        self.was = (now, self.read);
        let in_round_trip = (self.read - read) as f64 * span.as_secs_f64() / (now - at).as_secs_f64();
        (self.read > WINDOW_UNPROVEN_BYTES).then(|| ((4.0 * in_round_trip) as u64).min(WINDOW_MAX_BYTES))
    }

    /// Returns whether a window update should be sent to the peer.
    pub(crate) fn wants_raise(&self) -> bool {
        // Beside a subflow, an update needs a packet of its own, and that an ACK.
        let step = self.window() / if self.keeps_buffer { 3 } else { 8 };
        self.end.is_none() && self.read + self.window() >= self.max_data + step
    }

    pub(crate) fn raise(&mut self) {
        self.max_data = self.max_data.max(self.read + self.window());
    }
}

/// The lifecycle state of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamState {
    Open,
    /// Either end has reset the stream, so neither end sends any more. Data that has already arrived can still be read.
    Reset,
    /// The code that used the kcp stream has released it after both directions ended. The stream is kept until the peer
    /// acknowledges all data.
    Detached,
}

pub(crate) struct Stream {
    pub sending: Sending,
    pub receiving: Receiving,
    pub state: StreamState,
    /// Whether the stream is in one of the session's send queues.
    pub is_queued: bool,
    /// Whether a window update is waiting to be sent to the peer.
    pub max_data_due: bool,
    /// Whether a write was blocked by a full send buffer.
    pub writer_blocked: bool,
    /// The limit on unsent bytes that was set for this one kcp stream, in addition to the session's limit.
    pub unsent_max: usize,
    /// Whether the stream must not use a path over a metered uplink.
    pub avoids_metered: bool,
    pub class: TrafficClass,
    /// The name by which a subflow finds the stream at the other end. A stream without one cannot have a subflow.
    pub ticket: Option<NonZeroU64>,
}

impl Stream {
    pub(crate) fn new(now: Mono, share: Share) -> Self {
        Self {
            sending: Sending { max_data: WINDOW_INITIAL_BYTES, ..Sending::default() },
            receiving: Receiving::new(now, share),
            state: StreamState::Open,
            is_queued: false,
            max_data_due: false,
            writer_blocked: false,
            unsent_max: usize::MAX,
            avoids_metered: false,
            class: TrafficClass::Normal,
            ticket: None,
        }
    }

    pub(crate) fn is_reset(&self) -> bool {
        self.state == StreamState::Reset
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::{Budget, Pool};
    use proptest::prelude::*;

    fn receiving() -> Receiving {
        Receiving::new(Mono::default(), Budget::for_memory(1 << 30).share(Pool::Streams))
    }

    proptest! {
        #[test]
        fn reassembles_reordered_and_overlapping_frames(
            cuts in proptest::collection::vec((0..3000u64, 0..700usize), 1..120),
        ) {
            let whole: Vec<u8> = (0..4000u32).map(|i| ((i * 7) >> 3) as u8).collect();
            let (mut receiving, mut spare) = (receiving(), Spare::default());
            let mut out = vec![];
            for (i, (offset, length)) in cuts.iter().enumerate() {
                let at = *offset as usize;
                prop_assert!(receiving.permits(*offset, *length, None));
                receiving.take(*offset, &whole[at..at + length], None, &mut spare);
                if i % 3 == 0 {
                    receiving.read(500, &mut out, &mut spare);
                }
            }
            receiving.take(0, &whole, Some(End::Finished), &mut spare);
            receiving.read(usize::MAX, &mut out, &mut spare);
            prop_assert!(out == whole);
            prop_assert_eq!(receiving.ended(), Some(End::Finished));
            prop_assert!(receiving.pieces.is_empty());
        }
    }

    #[test]
    fn the_end_of_a_stream_cannot_change() {
        let (mut receiving, mut spare) = (receiving(), Spare::default());
        assert!(receiving.permits(0, 10, Some(End::Finished)));
        receiving.take(5, b"world", Some(End::Finished), &mut spare);
        assert!(!receiving.permits(5, 6, None), "beyond the end");
        assert!(!receiving.permits(0, 4, Some(End::Finished)), "another end");
        assert!(!receiving.permits(5, 5, Some(End::Cut)), "another kind of end");
        assert!(!receiving.permits(WINDOW_INITIAL_BYTES, 1, None), "beyond the window");
        assert_eq!(receiving.ended(), None);
        receiving.take(0, b"hello", None, &mut spare);
        let mut out = vec![];
        receiving.read(100, &mut out, &mut spare);
        assert_eq!((out.as_slice(), receiving.ended()), (&b"helloworld"[..], Some(End::Finished)));
    }
}
