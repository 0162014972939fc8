//! The receiver's side of a burst. It feeds the stream's segments to the local end, as that one's window allows.
//!
//! The local end is near, so a loss is rare and cheap. The feeder then simply sends everything again from the first missing byte.

use super::{
    Outputs, Violation,
    stream::{Progress, Record},
    view::View,
};
use crate::inline::segment::{ACK, DATA_MAX_BYTES, FIN, Head, Segment, Seq};
use arctic_core::model::Mono;
use bytes::{Bytes, BytesMut};
use std::{collections::VecDeque, time::Duration};

/// The stream is read only while less than this waits for the window. The rest stays in the stream, whose flow control holds it.
const WAITING_MAX_BYTES: usize = 64 << 10;
/// Small records are read together, in this many bytes.
const READ_MIN_BYTES: usize = 16 << 10;
/// The bounds of the bytes in flight to the local end. A loss halves the limit.
const FLIGHT_MAX_BYTES: usize = 512 << 10;
const FLIGHT_MIN_BYTES: usize = 4 << 10;
const FLIGHT_STEP_BYTES: usize = 1500;
const DUPLICATE_ACKS_MAX: u8 = 2;
/// The first timeout outlasts a delayed ACK. Each further one is twice as long.
const TIMEOUT_MIN: Duration = Duration::from_millis(250);
const TIMEOUT_DOUBLINGS_MAX: u32 = 5;
/// After this many timeouts in a row, the packets may be too large for a link on the way, and shrink to a size that fits any.
const TIMEOUTS_BEFORE_SHRINKING: u32 = 2;
const SMALL_PACKET_DATA_BYTES: u16 = 1024;
/// A reset that is not the local end's counts if another one follows it this much later. The feeder's next timeout prompts that.
const RESET_CONFIRMED_AFTER: Duration = Duration::from_millis(200);
/// Progress is reported after this delay, or as soon as it is this large.
const REPORT_DELAY: Duration = Duration::from_millis(10);
const REPORT_BYTES: usize = 2 << 20;

pub(super) struct Feeding {
    /// The start of a record whose rest has not arrived.
    arrived: BytesMut,
    /// The records that the local end has not acknowledged.
    records: VecDeque<Record>,
    /// The memory that they take.
    records_bytes: usize,
    end: Seq,
    has_begun: bool,
    /// The next sequence number to feed.
    fed: Seq,
    /// When the stream last brought anything, and when the local end last acknowledged more.
    pub arrived_at: Mono,
    pub moved_at: Mono,

    flight_max: usize,
    packet_data_max: u16,
    duplicate_acks: u8,
    /// Where the feeder was when it last went back. The duplicate ACKs that this causes show no further loss.
    recovery_end: Option<Seq>,
    timeouts: u32,
    timeout_at: Option<Mono>,
    /// When this host first sent a reset in the local end's name, unless that end has been heard since.
    doubted_reset_at: Option<Mono>,

    /// Whether the sender has asked for an ACK, which must then reach it as a packet.
    pub owes_answer: bool,
    /// Whether the local end has acknowledged the sender's FIN.
    pub has_finished: bool,
    reported_ack: Seq,
    report_at: Option<Mono>,
    pub unwritten_progress: Vec<u8>,
}

impl Feeding {
    /// `start` is what the receiver had acknowledged when the sender's agent opened the stream.
    pub(super) fn begin(now: Mono, start: Seq, view: &View) -> Self {
        Self {
            arrived: BytesMut::new(),
            records: VecDeque::new(),
            records_bytes: 0,
            end: start,
            has_begun: false,
            fed: view.local.ack,
            arrived_at: now,
            moved_at: now,
            flight_max: FLIGHT_MAX_BYTES,
            packet_data_max: u16::MAX,
            duplicate_acks: 0,
            recovery_end: None,
            timeouts: 0,
            timeout_at: None,
            doubted_reset_at: None,
            owes_answer: false,
            has_finished: false,
            reported_ack: start,
            report_at: (view.local.ack != start).then_some(now),
            unwritten_progress: vec![],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.arrived.len() + self.records_bytes
    }

    pub(super) fn wants_more(&self) -> bool {
        self.end.beyond(self.fed) < WAITING_MAX_BYTES && self.records_bytes < 2 * FLIGHT_MAX_BYTES
    }

    /// Returns the buffer for the stream's next bytes. Its capacity ends with a large record, which thus never has to move.
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        let missing = Record::bytes_after(&self.arrived);
        if self.arrived.capacity() - self.arrived.len() < missing {
            self.arrived.reserve(missing.max(READ_MIN_BYTES));
        }
        &mut self.arrived
    }

    /// Returns the next whole record of the buffer and of the `bytes` that follow it. Only data that spans both is copied.
    fn next_record(&mut self, bytes: &mut Bytes) -> Option<Record> {
        loop {
            let whole =
                if self.arrived.is_empty() { Record::split_from(bytes) } else { Record::split_from(&mut self.arrived) };
            let whole = whole.or_else(|| Record::join(&mut self.arrived, bytes));
            if whole.is_some() || bytes.is_empty() {
                return whole;
            }
            let missing = Record::missing_bytes(&self.arrived).min(bytes.len());
            self.buffer().extend_from_slice(&bytes.split_to(missing));
        }
    }

    pub(super) fn handle_stream(&mut self, now: Mono, mut bytes: Bytes, view: &mut View) -> Result<(), Violation> {
        self.arrived_at = now;
        while let Some(record) = self.next_record(&mut bytes) {
            // The receiver may have acknowledged a part of the first record.
            let is_first = !std::mem::replace(&mut self.has_begun, true);
            let follows =
                record.head.seq == self.end || (is_first && self.end.is_within(record.head.seq, record.end()));
            if !follows || record.end() == self.end {
                return Err(Violation);
            }

            self.end = record.end();
            view.remote.stamp = view.remote.stamp.later(record.stamp());
            if record.end().is_after(view.local.ack) {
                if self.records.is_empty() {
                    self.moved_at = now;
                }
                self.records_bytes += record.cost();
                self.records.push_back(record);
            }
        }
        Ok(())
    }

    /// Handles a segment of the local end, before `view` follows it. Returns whether the stream's progress says all that it does.
    pub(super) fn handle_ack(&mut self, now: Mono, segment: &Segment<'_>, view: &View) -> bool {
        let Head { ack, window, .. } = segment.head;
        let is_in_flight = self.fed.is_after(ack);
        self.doubted_reset_at = None;
        if ack.is_after(view.local.ack) {
            self.handle_advance(now, ack);
        } else if segment.is_bare_ack() && is_in_flight && window <= view.local.window {
            self.handle_duplicate(ack);
        }

        // A frame of 64 KB draws a single ACK, so a loss may not cause enough duplicates.
        let has_gap = segment.sacked_until.is_some_and(|end| end.is_after(ack));
        let is_current = !view.local.ack.is_after(ack) && self.fed.is_after(ack);
        if is_current && has_gap && self.recovery_end.is_none() {
            self.go_back(ack);
        } else if is_current && window == 0 && view.local.window != 0 {
            // A receiver without memory drops what its earlier window had allowed.
            self.fed = ack;
        }

        let delay = if ack.beyond(self.reported_ack) >= REPORT_BYTES { Duration::ZERO } else { REPORT_DELAY };
        self.report_at = Some(self.report_at.map_or(now + delay, |at| at.min(now + delay)));
        segment.is_bare_ack() && !std::mem::take(&mut self.owes_answer)
    }

    /// Returns whether a leaving reset must be ignored, because it may only answer a segment that has overtaken the held bytes.
    ///
    /// Segments take the wire while the sender's firewall is reloaded. Conntrack finds them beyond a container's window and does not
    /// translate them, so this host answers them itself, with another hop limit. A rule that rejects the connection keeps answering.
    pub(super) fn doubts_reset(&mut self, now: Mono, reset: &Head, view: &View) -> bool {
        let is_of_host = !reset.has(ACK) && reset.hop_limit != view.local.hop_limit;
        is_of_host && now < *self.doubted_reset_at.get_or_insert(now) + RESET_CONFIRMED_AFTER
    }

    fn handle_advance(&mut self, now: Mono, ack: Seq) {
        while let Some(record) = self.records.pop_front_if(|record| !record.end().is_after(ack)) {
            self.records_bytes -= record.cost();
            // The ACK of a FIN ends the burst, so it must not wait.
            self.has_finished = record.head.has(FIN);
            self.owes_answer |= self.has_finished;
        }

        self.fed = self.fed.later(ack);
        self.moved_at = now;
        self.flight_max = (self.flight_max + FLIGHT_STEP_BYTES).min(FLIGHT_MAX_BYTES);
        self.duplicate_acks = 0;
        self.recovery_end = self.recovery_end.filter(|end| !ack.is_after(*end));
        self.timeouts = 0;
        self.timeout_at = None;
    }

    fn handle_duplicate(&mut self, ack: Seq) {
        self.duplicate_acks = self.duplicate_acks.saturating_add(1);
        if self.duplicate_acks >= DUPLICATE_ACKS_MAX && self.recovery_end.is_none() {
            self.go_back(ack);
        }
    }

    fn go_back(&mut self, ack: Seq) {
        self.flight_max = (self.fed.beyond(ack) / 2).max(FLIGHT_MIN_BYTES);
        self.recovery_end = Some(self.fed);
        self.fed = ack;
    }

    pub(super) fn has_fed_all(&self) -> bool {
        !self.end.is_after(self.fed) && self.wants_more()
    }

    pub(super) fn poll_timeout(&self) -> Option<Mono> {
        let report_at = self.report_at.filter(|_| self.unwritten_progress.is_empty());
        self.timeout_at.into_iter().chain(report_at).min()
    }

    pub(super) fn poll(&mut self, now: Mono, view: &mut View, out: &mut impl Outputs) {
        if self.timeout_at.take_if(|at| *at <= now).is_some() {
            self.handle_timeout(view, out);
        }
        self.feed(now, view, out);
        if !self.records.is_empty() {
            self.timeout_at.get_or_insert(self.next_timeout(now));
        }

        if self.unwritten_progress.is_empty() && self.report_at.take_if(|at| *at <= now).is_some() {
            let progress = Progress { ack: view.local.ack, window: view.local.window, stamp: view.local.stamp };
            progress.encode(&mut self.unwritten_progress);
            self.reported_ack = progress.ack;
        }
    }

    fn next_timeout(&self, now: Mono) -> Mono {
        now + TIMEOUT_MIN * (1 << self.timeouts.min(TIMEOUT_DOUBLINGS_MAX))
    }

    fn handle_timeout(&mut self, view: &View, out: &mut impl Outputs) {
        self.timeouts = self.timeouts.saturating_add(1);
        if self.fed.is_after(view.local.ack) {
            self.go_back(view.local.ack);
            if self.timeouts >= TIMEOUTS_BEFORE_SHRINKING {
                self.packet_data_max = SMALL_PACKET_DATA_BYTES;
            }
        }
        // The ACK that has opened the window may have been lost.
        if view.local.window == 0 {
            out.deliver(&Segment::new(view.ack_for_local(view.local.ack - 1), &[]));
        }
    }

    fn feed(&mut self, now: Mono, view: &mut View, out: &mut impl Outputs) {
        let first = self.records.partition_point(|record| !record.end().is_after(self.fed));
        for record in self.records.range(first..) {
            while record.end().is_after(self.fed) {
                let in_flight = self.fed.beyond(view.local.ack);
                let room = view.local.edge().beyond(self.fed).min(self.flight_max.saturating_sub(in_flight));
                let mut part = record.part(self.fed, room.min(DATA_MAX_BYTES));
                part.head.packet_data_max = part.head.packet_data_max.min(self.packet_data_max);

                // A sliver of the window is worth using only if no ACK is about to widen it.
                let is_sliver = part.data.len() < usize::from(part.head.packet_data_max) && in_flight > 0;
                if part.end() != record.end() && (room == 0 || is_sliver) {
                    return;
                }
                if in_flight == 0 && self.recovery_end.is_none() {
                    self.timeouts = 0;
                    self.timeout_at = Some(now + TIMEOUT_MIN);
                }

                self.fed = part.end();
                view.show_until(part.end());
                out.deliver(&Segment::new(view.for_local(part.head), part.data));
            }
        }
    }
}
