//! The streams of one session, and the frames that they have yet to send. The multiplexer decides when they are sent.

use super::{
    MAX_STREAMS_PER_SESSION, UNSENT_MAX_BYTES, WINDOW_INITIAL_BYTES, WINDOW_MIN_BYTES,
    ids::StreamIds,
    stream::{Offered, Spare, Stream, StreamRange, StreamState},
};
use crate::{
    budget::Budget,
    multiplexer::{Violation, fair_queue::FairQueue, space::Space},
    packet::{
        frame::{End, Frame, StreamId},
        loss::SentFrame,
    },
};
use arctic_core::model::{Mono, TrafficClass};
use bytes::{BufMut, Bytes};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

/// An event that reports that a kcp stream has been opened, or has become readable or writable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StreamEvent {
    Opened(StreamId),
    Readable(StreamId),
    Writable(StreamId),
    /// The stream's [`Subflow`](super::Subflow) has data to send, or has to end.
    Subflow(StreamId),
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

pub struct Streams {
    pub(crate) ids: StreamIds,
    pub(crate) all: BTreeMap<StreamId, Stream>,
    /// The streams that were idle and now have data to send. They are served before the busy streams.
    pub(crate) sendable_first: FairQueue<StreamId>,
    /// The busy streams that have more data to send, which are served round-robin.
    pub(crate) sendable: FairQueue<StreamId>,
    /// The streams of which a duplicate has arrived, so that the peer should be told how much has been received.
    received_due: BTreeSet<StreamId>,
    pub(crate) resets_due: VecDeque<StreamId>,
    pub(super) max_data_due: VecDeque<StreamId>,
    spare: Spare,
    pub(crate) budget: Arc<Budget>,
    pub(crate) learned_window: u64,
    pub(crate) events: VecDeque<StreamEvent>,
    /// Whether the session has ended, so that no further stream opens.
    is_closed: bool,
}

impl Streams {
    pub(crate) fn new(ids: StreamIds, budget: Arc<Budget>) -> Self {
        Self {
            ids,
            all: BTreeMap::new(),
            sendable_first: FairQueue::default(),
            sendable: FairQueue::default(),
            received_due: BTreeSet::new(),
            resets_due: VecDeque::new(),
            max_data_due: VecDeque::new(),
            spare: Spare::default(),
            budget,
            learned_window: WINDOW_INITIAL_BYTES,
            events: VecDeque::new(),
            is_closed: false,
        }
    }

    pub(crate) fn open(&mut self, now: Mono) -> Option<StreamId> {
        if self.is_closed || self.all.len() >= MAX_STREAMS_PER_SESSION {
            return None;
        }
        let id = self.ids.open();
        self.add(now, id);
        Some(id)
    }

    /// Buffers data until the stream has `max` unsent bytes.
    pub(crate) fn write(&mut self, id: StreamId, offered: Offered<'_>, max: usize) -> Progress {
        let Some(stream) = self.all.get_mut(&id).filter(|stream| !stream.is_reset()) else {
            return Progress::Reset { untouched: false };
        };
        if stream.sending.is_ended() {
            return Progress::Moved(0);
        }
        // The caller's limit suits the rate of the session's paths, which says nothing about a subflow.
        let max = if stream.sending.has_subflow { UNSENT_MAX_BYTES } else { max };
        let room = max.min(stream.unsent_max).saturating_sub(stream.sending.unsent());
        if room == 0 {
            stream.writer_blocked = true;
            return Progress::Blocked;
        }
        // A subflow keeps shared bytes together, and they take no further memory.
        let is_whole = stream.sending.has_subflow && matches!(offered, Offered::Shared(_));
        let taken = if is_whole { offered.bytes().len() } else { room.min(offered.bytes().len()) };
        stream.sending.write(offered, taken, &mut self.spare);
        self.queue(id);
        Progress::Moved(taken)
    }

    /// Reads at most `max` bytes into `out`. It also grows the receive window to suit the read rate and `rtt`.
    pub(crate) fn read(
        &mut self,
        now: Mono,
        id: StreamId,
        max: usize,
        rtt: Duration,
        out: &mut impl BufMut,
    ) -> Progress {
        let Some(stream) = self.all.get_mut(&id) else { return Progress::Reset { untouched: false } };
        let read = stream.receiving.read(max, out, &mut self.spare);
        if !stream.is_reset() {
            if let Some(needed) = stream.receiving.needed_window(now, rtt) {
                stream.receiving.share.earn(needed.saturating_sub(WINDOW_MIN_BYTES) as usize);
                self.learned_window = self.learned_window.max(stream.receiving.window());
            }
            if stream.receiving.wants_raise() && !stream.max_data_due {
                stream.receiving.raise();
                stream.max_data_due = true;
                self.max_data_due.push_back(id);
            }
        }
        // The data that arrived before a reset is delivered first.
        match stream.receiving.ended() {
            _ if read > 0 => Progress::Moved(read),
            Some(end) => Progress::Ended(end),
            None if stream.is_reset() => Progress::Reset { untouched: stream.sending.is_untouched() },
            None => Progress::Blocked,
        }
    }

    /// Takes at most `max` of the next bytes, if they need no copy.
    pub(crate) fn read_shared(&mut self, now: Mono, id: StreamId, max: usize, rtt: Duration) -> Bytes {
        let piece = self.all.get_mut(&id).and_then(|stream| stream.receiving.read_shared(max));
        // An empty read moves the window.
        piece.inspect(|_| _ = self.read(now, id, 0, rtt, &mut Vec::new())).unwrap_or_default()
    }

    pub fn end(&mut self, id: StreamId, end: End) -> Progress {
        match self.all.get_mut(&id).filter(|stream| !stream.is_reset()) {
            Some(stream) => stream.sending.end(end),
            None => return Progress::Reset { untouched: false },
        }
        self.queue(id);
        Progress::Moved(0)
    }

    /// Returns whether the peer has acknowledged all data and the end of a stream. A reset or unknown stream also
    /// counts as delivered.
    pub fn is_delivered(&self, id: StreamId) -> bool {
        self.all.get(&id).is_none_or(|stream| stream.is_reset() || stream.sending.is_done())
    }

    /// Returns whether the peer has not acknowledged any byte of a stream.
    pub fn is_untouched(&self, id: StreamId) -> bool {
        self.all.get(&id).is_some_and(|stream| stream.sending.is_untouched())
    }

    pub fn is_reset(&self, id: StreamId) -> bool {
        self.all.get(&id).is_none_or(Stream::is_reset)
    }

    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// Releases a kcp stream that the caller no longer uses. A stream that has not ended in both directions is reset.
    pub fn detach(&mut self, id: StreamId) {
        let Some(stream) = self.all.get_mut(&id) else { return };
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

    /// Keeps a stream's data off the paths over metered uplinks. It waits while no other path is active.
    pub fn avoid_metered(&mut self, id: StreamId) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.avoids_metered = true;
        }
    }

    /// Sets the class of what this end sends on a stream.
    pub fn set_class(&mut self, id: StreamId, class: TrafficClass) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.class = class;
        }
    }

    /// Returns the position in `queue` of the first stream that the path may serve.
    pub(crate) fn next_for(&self, space: &Space, queue: &FairQueue<StreamId>) -> Option<usize> {
        if queue.is_empty() || !space.duty.takes_streams || space.holds_back() {
            return None;
        }
        if space.lead == 0 && !space.duty.is_metered {
            return Some(0);
        }
        // The queued streams share the quicker paths, so each can count on only its part of what those deliver (the lead).
        let lead = |stream: &Stream| space.lead_for(stream) / queue.len() as u64;
        let suits = |stream: &Stream| {
            !(space.duty.is_metered && stream.avoids_metered) && stream.sending.has_backlog(lead(stream))
        };
        queue.iter().position(|id| self.all.get(id).is_none_or(suits))
    }

    fn forget_if_delivered(&mut self, id: StreamId) {
        if self.all.get(&id).is_some_and(|s| s.state == StreamState::Detached && s.sending.is_done()) {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: StreamId) {
        if self.all.remove(&id).is_some_and(|stream| stream.sending.has_subflow) {
            self.events.push_back(StreamEvent::Subflow(id));
        }
    }

    /// Queues a stream that has data to send. A stream that was idle goes ahead of the busy streams.
    pub(super) fn queue(&mut self, id: StreamId) {
        let Some(stream) = self.all.get_mut(&id).filter(|stream| !stream.is_reset()) else { return };
        if stream.sending.awaits_subflow() {
            self.events.push_back(StreamEvent::Subflow(id));
        }
        if !stream.is_queued && stream.sending.is_sendable() {
            stream.is_queued = true;
            self.sendable_first.push_back(id, stream.class);
        }
    }

    fn reset(&mut self, id: StreamId) {
        let Some(stream) = self.all.get_mut(&id) else { return };
        match stream.state {
            StreamState::Open => {
                stream.state = StreamState::Reset;
                self.events.extend([StreamEvent::Readable(id), StreamEvent::Writable(id)]);
                self.events.extend(stream.sending.has_subflow.then_some(StreamEvent::Subflow(id)));
            }
            StreamState::Reset => {}
            StreamState::Detached => self.forget(id),
        }
    }

    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        for id in self.all.keys().copied().collect::<Vec<_>>() {
            self.reset(id);
        }
    }

    /// Returns whether a stream has data to send.
    pub(crate) fn has_sendable(&self) -> bool {
        !self.sendable.is_empty() || !self.sendable_first.is_empty()
    }

    pub(crate) fn has_control(&self) -> bool {
        !self.resets_due.is_empty() || !self.max_data_due.is_empty() || !self.received_due.is_empty()
    }

    /// Returns the next frame that is not stream data, and what to record if its loss must be repaired.
    pub(crate) fn poll_control(&mut self) -> Option<(Frame<'static>, Option<SentFrame>)> {
        if let Some(stream) = self.resets_due.pop_front() {
            return Some((Frame::ResetStream { stream }, Some(SentFrame::ResetStream(stream))));
        }
        while let Some(id) = self.max_data_due.pop_front() {
            let Some(stream) = self.all.get_mut(&id) else { continue };
            stream.max_data_due = false;
            let frame = Frame::MaxStreamData { stream: id, max_data: stream.receiving.max_data };
            return Some((frame, Some(SentFrame::MaxStreamData(id))));
        }
        std::iter::from_fn(|| self.received_due.pop_first()).find_map(|stream| {
            Some((Frame::Received { stream, offset: self.all.get(&stream)?.receiving.received() }, None))
        })
    }

    /// Checks a frame from the peer, without changing anything.
    pub(crate) fn check(&self, frame: &Frame<'_>) -> Result<(), Violation> {
        match frame {
            Frame::Stream { stream, offset, end, data } => match self.all.get(stream) {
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
            Frame::Received { stream, offset } if self.all.get(stream).is_some_and(|s| *offset > s.sending.sent()) => {
                return Err(Violation::Acknowledgement);
            }
            _ => {}
        }
        Ok(())
    }

    /// Opens one of the peer's streams when its first frame arrives.
    fn open_if_new(&mut self, now: Mono, id: StreamId) {
        if !self.ids.is_new(id) || self.is_closed {
            return;
        }
        self.ids.mark_opened(id);
        if self.all.len() >= MAX_STREAMS_PER_SESSION {
            return self.resets_due.push_back(id);
        }
        self.add(now, id);
        self.events.push_back(StreamEvent::Opened(id));
    }

    pub(crate) fn on_data(
        &mut self,
        now: Mono,
        id: StreamId,
        offset: u64,
        end: Option<End>,
        offered: Offered<'_>,
        is_multipath: bool,
    ) {
        let data = offered.bytes();
        self.open_if_new(now, id);
        let Some(stream) = self.all.get_mut(&id).filter(|stream| !stream.is_reset()) else { return };
        if !stream.receiving.permits(offset, data.len(), end) {
            return;
        }
        // The peer repeats old data if the ACKs were lost on a failed path, so tell it how much has arrived.
        if is_multipath && offset + (data.len() as u64) < stream.receiving.received() {
            self.received_due.insert(id);
        }
        let is_shared =
            matches!(offered, Offered::Shared(piece) if end.is_none() && stream.receiving.share(offset, piece));
        if is_shared || stream.receiving.take(offset, data, end, &mut self.spare) {
            self.events.push_back(StreamEvent::Readable(id));
        }
    }

    pub(crate) fn on_received(&mut self, id: StreamId, offset: u64) {
        if let Some(stream) = self.all.get_mut(&id) {
            stream.sending.on_received(id, offset, &mut self.spare);
            self.forget_if_delivered(id);
        }
    }

    pub(crate) fn on_reset(&mut self, id: StreamId) {
        self.ids.mark_opened(id);
        self.reset(id);
    }

    pub(crate) fn on_max_data(&mut self, now: Mono, id: StreamId, max_data: u64) {
        // A window update may arrive before the first bytes of its stream.
        self.open_if_new(now, id);
        if let Some(stream) = self.all.get_mut(&id) {
            stream.sending.on_max_data(max_data);
            self.queue(id);
        }
    }

    /// Records that a range of a stream was acknowledged, and returns whether the stream still existed.
    pub(crate) fn on_acked(&mut self, range: StreamRange) -> bool {
        let Some(stream) = self.all.get_mut(&range.stream) else { return false };
        stream.sending.on_acked(range, &mut self.spare);
        self.forget_if_delivered(range.stream);
        true
    }

    pub(crate) fn on_lost(&mut self, range: StreamRange) {
        if let Some(stream) = self.all.get_mut(&range.stream) {
            stream.sending.on_lost(range);
            self.queue(range.stream);
        }
    }

    pub(crate) fn on_max_data_lost(&mut self, id: StreamId) {
        if let Some(stream) = self.all.get_mut(&id).filter(|stream| !stream.max_data_due) {
            stream.max_data_due = true;
            self.max_data_due.push_back(id);
        }
    }
}
