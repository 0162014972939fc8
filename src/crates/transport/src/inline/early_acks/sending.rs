//! The sender's side of a burst. It keeps each segment until the receiver has acknowledged it, and acknowledges it early.

use super::{
    Conditions, Outputs, STALL_MAX,
    stream::{Opening, Progress, Record},
    view::View,
};
use crate::inline::segment::{DATA_MAX_BYTES, FIN, Head, Segment, Seq};
use arctic_core::model::Mono;
use bytes::{Buf, Bytes};
use std::{collections::VecDeque, time::Duration};

/// The most bytes that wait for the stream. The sender's window is what is left of that, so the stream's pace becomes the sender's.
const BACKLOG_BYTES: usize = 256 << 10;
/// The window is announced again when it has opened this much.
const WINDOW_STEP_BYTES: usize = BACKLOG_BYTES / 4;
/// So many segments of a burst get an ACK each. A sender that paces needs those samples to forget the RTT of its handshake.
const QUICK_ACKS: u8 = 64;
/// The shortest time for which a sender still counts as sending in bulk. It is at least one RTT.
const LINGER_MIN: Duration = Duration::from_millis(100);
/// How long a sender counts as sending in bulk after a segment was lost on its way to the agent. That outlasts its timeout.
const REPAIR_MAX: Duration = Duration::from_secs(1);

/// The segments that the receiver has not acknowledged, without a gap.
pub(super) struct Held {
    records: VecDeque<Record>,
    pub end: Seq,
    /// The memory that the records take.
    pub bytes: usize,
    pub taken_at: Mono,
}

impl Held {
    pub(super) fn from(now: Mono, start: Seq) -> Self {
        Self { records: VecDeque::new(), end: start, bytes: 0, taken_at: now }
    }

    fn start(&self) -> Seq {
        self.records.front().map_or(self.end, |first| first.head.seq)
    }

    /// Returns whether a sequence number lies in what is held, or follows it at once.
    pub(super) fn covers(&self, seq: Seq) -> bool {
        seq.is_within(self.start(), self.end)
    }

    fn has_fin(&self) -> bool {
        self.records.back().is_some_and(|last| last.head.has(FIN))
    }

    /// Keeps a segment if it continues the others, and returns its record.
    pub(super) fn take(&mut self, now: Mono, segment: &Segment<'_>) -> Option<&Record> {
        let continues = !segment.head.seq.is_after(self.end) && segment.end().is_after(self.end);
        if !continues || self.has_fin() {
            return None;
        }

        let mut record = Record::of(segment);
        if record.head.seq != self.end {
            record = Record::of(&record.part(self.end, usize::MAX));
        }
        self.end = record.end();
        self.bytes += record.cost();
        self.taken_at = now;
        self.records.push_back(record);
        self.records.back()
    }

    /// Forgets what the receiver has acknowledged. Returns the timestamp of the first such segment.
    pub(super) fn release(&mut self, ack: Seq) -> Option<Seq> {
        let mut first_stamp = None;
        while let Some(record) = self.records.pop_front_if(|record| !record.end().is_after(ack)) {
            self.bytes -= record.cost();
            first_stamp.get_or_insert(record.stamp());
        }
        first_stamp
    }
}

/// How a burst ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The connection goes on as packets.
    Delivered,
    /// The sender has reset the connection.
    Reset,
}

pub(super) struct Sending {
    pub held: Held,
    /// What the stream has yet to accept.
    outbox: VecDeque<Bytes>,
    outbox_bytes: usize,
    /// The start of a [`Progress`] whose rest has not arrived.
    partial_progress: Vec<u8>,

    /// What the sender has been told that the receiver has.
    told: Seq,
    /// The end of the window that the sender was last shown, and of the widest one ever.
    edge: Seq,
    widest_edge: Seq,
    is_ack_due: bool,
    quick_acks: u8,
    /// The sender's acknowledgement and window that the receiver has last been sent.
    shared: (Seq, u16),
    /// Whether the kernel would remember the loss of held bytes. Nothing is acknowledged early before that.
    pub is_recorded: bool,
    has_finished: bool,
    /// The sender's reset, which must not overtake the acknowledged bytes.
    reset: Option<Head>,

    bulk_bytes: usize,
    /// The bytes that the sender has sent since a time, which renew `bulk_at` if they are enough.
    tally: (usize, Mono),
    bulk_at: Mono,
    repairs_until: Mono,
    /// When the receiver last acknowledged more, and when it last responded at all.
    pub moved_at: Mono,
    pub heard_at: Mono,
}

impl Sending {
    pub(super) fn begin(now: Mono, held: Held, view: &View, bulk_bytes: usize) -> Self {
        Self {
            outbox: VecDeque::new(),
            outbox_bytes: 0,
            partial_progress: vec![],
            told: view.remote.ack,
            edge: held.end,
            widest_edge: view.remote.edge().later(held.end),
            is_ack_due: false,
            quick_acks: QUICK_ACKS,
            shared: (view.local.ack, view.local.window),
            is_recorded: false,
            has_finished: false,
            reset: None,
            bulk_bytes,
            tally: (0, now),
            bulk_at: now,
            repairs_until: now,
            moved_at: now,
            heard_at: now,
            held,
        }
    }

    /// Starts over with all that is held, for a new stream.
    pub(super) fn restart_stream(&mut self, view: &View) {
        let opening = Opening { has_stamps: view.has_stamps, sender: view.local, receiver: view.remote };
        let records = self.held.records.iter().flat_map(Record::encoded);
        self.outbox = [opening.encode()].into_iter().chain(records).collect();
        self.outbox_bytes = self.outbox.iter().map(Bytes::len).sum();
        self.partial_progress.clear();
    }

    pub(super) fn unwritten(&self) -> Option<&Bytes> {
        self.outbox.front()
    }

    pub(super) fn handle_written(&mut self, bytes: usize) {
        self.outbox_bytes -= bytes;
        self.outbox[0].advance(bytes);
        self.outbox.pop_front_if(|rest| rest.is_empty());
    }

    /// Returns the bytes that the sender believes delivered, and that the receiver has not acknowledged.
    pub(super) fn owed_bytes(&self, view: &View) -> usize {
        self.told.beyond(view.remote.ack)
    }

    /// Handles a segment with data or a FIN.
    pub(super) fn handle_data(&mut self, now: Mono, segment: &Segment<'_>, view: &View, out: &mut impl Outputs) {
        let is_in_window = !(segment.head.seq + segment.data.len()).is_after(self.widest_edge);
        let record = if is_in_window && !self.has_finished { self.held.take(now, segment) } else { None };
        if let Some(record) = record {
            self.outbox.extend(record.encoded().inspect(|piece| self.outbox_bytes += piece.len()));
            self.tally.0 += segment.data.len();
            self.has_finished = segment.head.has(FIN);
        } else if segment.end() == self.held.end && self.has_finished {
            // The FIN waits behind the held bytes. Its sender may ask whether the receiver is still there.
            self.probe(view, out);
        } else {
            // An early ACK has been lost, or a segment before this one.
            self.is_ack_due = true;
            if is_in_window && segment.head.seq.is_after(self.held.end) {
                self.repairs_until = now + REPAIR_MAX;
            }
        }
    }

    /// Asks the receiver itself for an ACK, as a keepalive or a window probe of the sender does.
    pub(super) fn probe(&self, view: &View, out: &mut impl Outputs) {
        out.send(&Segment::new(view.ack_for_remote(view.remote.ack - 1), &[]));
    }

    pub(super) fn handle_reset(&mut self, head: Head, view: &View) {
        if head.seq.is_within(view.remote.ack, self.widest_edge + 1) {
            self.reset.get_or_insert(head);
        }
    }

    /// Notes that the receiver learns the sender's present acknowledgement and window in another way.
    pub(super) fn note_shared(&mut self, view: &View) {
        self.shared = (view.local.ack, view.local.window);
    }

    pub(super) fn handle_progress(&mut self, now: Mono, bytes: &[u8], view: &mut View) {
        self.partial_progress.extend(bytes);
        let (whole, rest) = self.partial_progress.as_chunks::<{ Progress::BYTES }>();
        let (latest, used) = (whole.last().map(Progress::decode), self.partial_progress.len() - rest.len());
        self.partial_progress.drain(..used);
        if let Some(progress) = latest {
            self.handle_ack(now, progress, view);
        }
    }

    /// Handles an ACK of the receiver, whether it has come in the stream or as a packet.
    pub(super) fn handle_ack(&mut self, now: Mono, Progress { ack, window, stamp }: Progress, view: &mut View) {
        if ack.is_after(view.remote.ack) {
            if !ack.is_within(view.remote.ack, self.held.end) {
                return;
            }
            self.moved_at = now;
        }
        self.heard_at = now;
        view.remote.advance(ack, window, stamp);

        let first_stamp = self.held.release(view.remote.ack);
        if view.remote.ack.is_after(self.told) {
            view.echo = first_stamp.unwrap_or(view.echo);
            self.told = view.remote.ack;
            self.is_ack_due = true;
            self.show(view);
        }
    }

    fn show(&self, view: &mut View) {
        let window = self.edge.beyond(self.told) >> view.remote.scale;
        view.early = Some((self.told, window.try_into().unwrap_or(u16::MAX)));
    }

    /// Sends what is due, and returns how the burst has ended, if it has.
    pub(super) fn poll(
        &mut self,
        now: Mono,
        conditions: Conditions,
        view: &mut View,
        out: &mut impl Outputs,
    ) -> Option<Ending> {
        if let Some(reset) = self.reset {
            return self.poll_reset(now, reset, view, out);
        }

        let is_bulk = self.is_bulk(now, conditions);
        let owes_fin = self.held.has_fin() && conditions.is_heard;
        // Outside the receiver's window, the segments that were not acknowledged early would be lost as packets.
        let is_idle = !is_bulk && !self.held.end.is_after(view.remote.edge());
        if self.owed_bytes(view) == 0 && !owes_fin && (is_idle || self.has_finished || !conditions.may_hold) {
            self.end(view, out);
            return Some(Ending::Delivered);
        }

        if conditions.is_heard {
            self.acknowledge(now, is_bulk, conditions, view, out);
        }
        // The sender's own ACKs must not wait behind its data.
        if self.shared != (view.local.ack, view.local.window) {
            self.note_shared(view);
            out.send(&Segment::new(view.ack_for_remote(self.held.end), &[]));
        }
        None
    }

    fn is_bulk(&mut self, now: Mono, conditions: Conditions) -> bool {
        let linger = conditions.round_trip.max(LINGER_MIN);
        let (bytes, since) = self.tally;
        // A sender whose window is closed cannot show how much it has.
        if 2 * bytes >= self.bulk_bytes || self.outbox_bytes >= WINDOW_STEP_BYTES {
            self.bulk_at = now;
            self.tally = (0, now);
        } else if now.saturating_since(since) >= linger {
            self.tally = (0, now);
        }
        now.saturating_since(self.bulk_at) < linger || now < self.repairs_until
    }

    fn acknowledge(
        &mut self,
        now: Mono,
        is_bulk: bool,
        conditions: Conditions,
        view: &mut View,
        out: &mut impl Outputs,
    ) {
        let last = self.held.records.back().filter(|last| last.data_end().is_after(self.told));
        if let Some(last) = last.filter(|_| is_bulk && self.is_recorded) {
            if self.owed_bytes(view) == 0 {
                self.moved_at = now;
            }
            view.echo = last.stamp();
            let (end, segment_bytes) = (last.data_end(), usize::from(last.head.packet_data_max));
            self.acknowledge_singly(end, segment_bytes, view, out);
            self.told = end;
            self.is_ack_due = true;
        }

        // A closed window lets the held bytes drain, and makes the sender wait without a timeout.
        let room = BACKLOG_BYTES.saturating_sub(self.outbox_bytes);
        // A sender would time out on bytes that stay unacknowledged in an open window, but it probes a closed one for ever.
        let waits_for_reader = view.remote.window == 0 && self.held.end.is_after(self.told) && !is_bulk;
        let edge =
            if conditions.may_hold && !waits_for_reader { self.edge.later(self.held.end + room) } else { self.told };
        let has_closed = self.edge.is_after(edge);
        if self.is_ack_due || has_closed || edge.beyond(self.edge) >= WINDOW_STEP_BYTES {
            self.is_ack_due = false;
            self.edge = edge;
            self.widest_edge = self.widest_edge.later(edge);
            self.show(view);
            out.deliver(&Segment::new(view.ack_for_local(view.acceptable_seq()), &[]));
        }
    }

    /// Acknowledges each segment that ends before `end`. The window does not move yet, so the sender first hears all of them.
    fn acknowledge_singly(&mut self, end: Seq, segment_bytes: usize, view: &mut View, out: &mut impl Outputs) {
        while self.quick_acks > 0 && end.beyond(self.told) > segment_bytes {
            self.quick_acks -= 1;
            self.told = self.told + segment_bytes;
            self.show(view);
            out.deliver(&Segment::new(view.ack_for_local(view.acceptable_seq()), &[]));
        }
    }

    /// Gives the connection back to its ends. What is still held was not acknowledged early, so it may travel as packets.
    /// The sender itself repeats what lies beyond the receiver's window.
    fn end(&mut self, view: &mut View, out: &mut impl Outputs) {
        let was_shown = view.early.take().is_some();
        if was_shown {
            out.deliver(&Segment::new(view.ack_for_local(view.acceptable_seq()), &[]));
        }

        for record in &self.held.records {
            let mut from = record.head.seq;
            while record.end().is_after(from) && view.remote.edge().is_after(from) {
                let part = record.part(from, DATA_MAX_BYTES.min(view.remote.edge().beyond(from)));
                from = part.end();
                out.send(&Segment::new(view.for_remote(part.head), part.data));
            }
        }
        if self.shared != (view.local.ack, view.local.window) {
            out.send(&Segment::new(view.ack_for_remote(self.held.end), &[]));
        }
    }

    fn poll_reset(&mut self, now: Mono, reset: Head, view: &View, out: &mut impl Outputs) -> Option<Ending> {
        // A kernel gives up a closed socket after two minutes, and then resets whatever reaches it. That loses nothing.
        let has_only_expired = self.held.has_fin() && view.acceptable_seq() == view.local.ack;
        // The receiver may be waiting to write, and would then never read the rest.
        let is_stalled = now.saturating_since(self.moved_at) >= STALL_MAX && !has_only_expired;
        if (self.owed_bytes(view) > 0 || self.held.has_fin()) && !is_stalled {
            return None;
        }

        out.send(&Segment::new(Head { seq: view.remote.ack, ..reset }, &[]));
        Some(Ending::Reset)
    }
}
