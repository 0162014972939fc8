//! Acknowledges a bulk sender's segments early, and gets them to their receiver (docs/internals/inline.md).
//!
//! Each agent has one [`Connection`] for a TCP connection. Most of the time it only watches the packets. While the local end sends
//! in bulk, it has a *burst*: it holds the segments, acknowledges them and writes them to a stream, from which the other agent
//! *feeds* them to the receiver.
//!
//! | Module | Job |
//! |---|---|
//! | `handshake` | Learns whether a connection may get early ACKs. |
//! | `view` | Knows the sequence numbers, windows and timestamps of both ends. |
//! | `sending` | The sender's side of a burst. |
//! | `feeding` | The receiver's side of a burst. |
//! | `stream` | The messages between the two sides. |
//! | `resetting` | Resets both ends after acknowledged bytes have been lost. |
//! | `model` | A TCP end for the tests and the simulator. |

mod feeding;
mod handshake;
#[cfg(any(test, feature = "fuzzing"))]
pub mod model;
mod resetting;
mod sending;
mod stream;
#[cfg(test)]
mod tests;
mod view;

use super::segment::{ACK, FIN, Head, RST, SYN, Segment};
use arctic_core::{
    model::{Doubt, Mono},
    wire::inline::{Notice, Pin},
};
use bytes::{Bytes, BytesMut};
use feeding::Feeding;
use handshake::Handshake;
use resetting::Resetting;
use sending::{Ending, Held, Sending};
use std::time::Duration;
use stream::{Opening, Progress};
use view::{End, View};

/// The bytes with which the stream of a burst begins.
pub const OPENING_BYTES: usize = Opening::BYTES;
/// Held bytes end in a reset if their receiver has not responded for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(15 * 60);
/// An agent that must end waits this long for a receiver that takes nothing, and at most `ENDING_MAX` in all.
pub const STALL_MAX: Duration = Duration::from_secs(15);
const ENDING_MAX: Duration = Duration::from_secs(290);
/// How long after a burst a late packet may still carry an older ACK than the local end has seen.
const STRAGGLERS_FOR: Duration = Duration::from_secs(3);
/// How long after a burst three full segments begin the next one. BBR remembers the RTT of early ACKs for 10 s, and meanwhile
/// keeps as few as four segments in flight.
const AFTERMATH: Duration = Duration::from_secs(15);
/// The copies of a sender's last segments are dropped after this time, because their ACKs may have taken the wire.
const COPIES_KEPT_FOR: Duration = Duration::from_secs(5);

/// Where a connection's own segments and messages go.
pub trait Outputs {
    /// Makes a segment arrive for the local end.
    fn deliver(&mut self, segment: &Segment<'_>);
    /// Sends a segment of the local end to the other agent as packets.
    fn send(&mut self, segment: &Segment<'_>);
    fn tell(&mut self, notice: Notice);
}

/// What the agent knows beyond the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conditions {
    /// Whether the agent may take more bytes. If not, a burst drains and ends.
    pub may_hold: bool,
    /// Whether the peer responds.
    pub is_heard: bool,
    /// Whether the agent or its session is about to end, so that a drain has only a limited time.
    pub must_end: bool,
    pub round_trip: Duration,
}

/// What becomes of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It travels on unchanged.
    Pass,
    /// It travels on unchanged, but that is needless if a burst begins first.
    Copied,
    /// The connection has dealt with it.
    Taken,
}

/// Why a connection has given up acknowledged bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    #[error("the other end has not responded for 15 minutes")]
    Silence,
    #[error(
        "its receiver has taken nothing for 15 s, or not everything in 5 minutes, and the agent cannot wait any longer"
    )]
    Stall,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the stream of a burst has a malformed opening, or segments that do not follow each other")]
pub struct Violation;

/// What the agent keeps of the local end's segments.
#[derive(Default)]
enum Outgoing {
    #[default]
    Packets,
    /// They travel as packets, but a burst would have to hold them too, because an early ACK covers all earlier bytes.
    Copied(Box<Held>),
    Burst(Box<Sending>),
}

#[derive(Default)]
pub struct Connection {
    handshake: Handshake,
    view: View,
    /// Why the other agent would not feed a burst, according to its latest packet.
    peer_doubt: Option<Doubt>,
    outgoing: Outgoing,
    bursts: u32,
    feeding: Option<Box<Feeding>>,
    resetting: Option<Box<Resetting>>,
    has_untold_loss: bool,
    stragglers_until: Mono,
    aftermath_until: Mono,
    ending_since: Option<Mono>,
    /// Whether the remote and the local end have sent a FIN or a reset.
    has_finished: [bool; 2],
}

/// The state of the connection.
impl Connection {
    /// Returns a connection whose held bytes an earlier process has lost.
    pub fn lost(now: Mono) -> Self {
        Self { resetting: Some(Box::new(Resetting::begin(now, false))), ..Self::default() }
    }

    /// Returns why this agent would neither begin a burst nor feed one.
    pub fn own_doubt(&self) -> Option<Doubt> {
        self.handshake.doubt()
    }

    pub fn peer_doubt(&self) -> Option<Doubt> {
        self.peer_doubt
    }

    /// Returns whether the handshake suggests that the path may be too narrow for a session.
    pub fn has_small_mss(&self) -> bool {
        self.handshake.has_small_mss()
    }

    pub fn is_established(&self) -> bool {
        self.handshake.is_open() && self.has_finished != [true; 2]
    }

    /// Returns what the kernel must do for the connection.
    pub fn pin(&self) -> Pin {
        match (&self.outgoing, &self.resetting) {
            (Outgoing::Burst(_), _) => Pin::Held,
            (_, Some(resetting)) if !resetting.is_peer_told => Pin::Held,
            _ if self.feeding.is_some() || self.resetting.is_some() => Pin::Busy,
            _ => Pin::Free,
        }
    }

    /// Notes that the kernel has [`Pin::Held`] for the connection.
    pub fn handle_recorded(&mut self) {
        if let Outgoing::Burst(sending) = &mut self.outgoing {
            sending.is_recorded = true;
        }
    }

    /// Returns the memory that the connection's segments take.
    pub fn held_bytes(&self) -> usize {
        let outgoing = match &self.outgoing {
            Outgoing::Packets => 0,
            Outgoing::Copied(held) => held.bytes,
            Outgoing::Burst(sending) => sending.held.bytes,
        };
        outgoing + self.feeding.as_ref().map_or(0, |feeding| feeding.bytes())
    }

    pub fn drop_stale_copies(&mut self, now: Mono) {
        if matches!(&self.outgoing, Outgoing::Copied(held) if now.saturating_since(held.taken_at) >= COPIES_KEPT_FOR) {
            self.outgoing = Outgoing::Packets;
        }
    }

    fn sending(&mut self) -> Option<(&mut Sending, &mut View)> {
        if let Outgoing::Burst(sending) = &mut self.outgoing { Some((sending, &mut self.view)) } else { None }
    }

    fn is_doubted(&self) -> bool {
        self.own_doubt().or(self.peer_doubt).is_some() || !self.handshake.is_open()
    }

    /// Forgets all about an earlier connection with the same ports.
    fn start_over(&mut self) {
        *self = Self { bursts: self.bursts, ending_since: self.ending_since, ..Self::default() };
    }

    fn drop_bursts(&mut self) {
        self.outgoing = Outgoing::Packets;
        self.view.early = None;
        self.feeding = None;
    }
}

/// The segments of the two ends.
impl Connection {
    /// Handles a segment of the local end. `may_hold` says whether a burst may begin.
    pub fn handle_leaving(
        &mut self,
        now: Mono,
        segment: &Segment<'_>,
        may_hold: bool,
        out: &mut impl Outputs,
    ) -> Verdict {
        let head = segment.head;
        if head.has(SYN) && self.burst().is_some() {
            // The ports are free only once the receiver has the held bytes. The sender repeats its SYN.
            return Verdict::Taken;
        }
        // A SYN-ACK may also respond to a SYN that has passed as a stray one, or has taken the wire.
        let is_unexpected = head.has(SYN) && self.handshake.is_open() && head.ack != self.view.local.ack;
        if head.is_opening() || (is_unexpected && self.resetting.is_none()) {
            self.start_over();
        }
        if let Some(resetting) = &mut self.resetting {
            resetting.handle_leaving(&head, out);
            return Verdict::Taken;
        }

        self.handshake.follow(now, segment, true, &mut self.view);
        self.has_finished[1] |= head.has(FIN);
        if head.has(RST) {
            let is_doubted = self.feeding.as_mut().is_some_and(|feeding| feeding.doubts_reset(now, &head, &self.view));
            return if is_doubted { Verdict::Taken } else { self.handle_leaving_reset(head) };
        }
        if head.has(SYN) || !head.has(ACK) {
            return if self.burst().is_some() { Verdict::Taken } else { Verdict::Pass };
        }

        let is_reported = self.feeding.as_mut().is_some_and(|feeding| feeding.handle_ack(now, segment, &self.view));
        self.has_finished[0] |= self.feeding.as_ref().is_some_and(|feeding| feeding.has_finished);
        let is_probe = segment.is_bare_ack() && head.seq + 1 == self.view.shown_ack();
        self.follow_local(segment, is_probe);

        let is_fed = self.feeding.is_some();
        let Some((sending, view)) = self.sending() else {
            return if is_reported && !is_probe { Verdict::Taken } else { self.copy(now, segment, may_hold) };
        };
        if is_fed || segment.is_bare_ack() {
            sending.note_shared(view);
        }
        match segment.is_bare_ack() {
            true if is_probe => sending.probe(view, out),
            true if is_reported => {}
            true if head.seq.is_after(view.remote.edge()) => {
                out.send(&Segment::new(view.ack_for_remote(head.seq), &[]))
            }
            true => return Verdict::Pass,
            false => sending.handle_data(now, segment, view, out),
        }
        Verdict::Taken
    }

    fn follow_local(&mut self, segment: &Segment<'_>, is_probe: bool) {
        let view = &mut self.view;
        view.local.follow(&segment.head);
        if segment.head.seq == view.shown_ack() {
            view.echo = view.local.stamp;
        }

        let is_repeated = !segment.is_bare_ack() && segment.end().is_within(view.shown_ack(), view.local.next);
        if !is_probe && !is_repeated {
            view.local.next = segment.end();
        }
    }

    fn handle_leaving_reset(&mut self, head: Head) -> Verdict {
        let Some((sending, view)) = self.sending() else {
            // A feeder with a full window reads no more, so it would never notice the end of its stream.
            self.drop_bursts();
            self.has_finished = [true; 2];
            return Verdict::Pass;
        };
        sending.handle_reset(head, view);
        Verdict::Taken
    }

    /// Keeps a copy of a segment outside a burst, and begins one if the sender has enough in flight.
    fn copy(&mut self, now: Mono, segment: &Segment<'_>, may_hold: bool) -> Verdict {
        if segment.is_bare_ack() {
            return Verdict::Pass;
        }
        let earlier = std::mem::take(&mut self.outgoing);
        if !may_hold || self.is_doubted() || segment.head.has(FIN) {
            return Verdict::Pass;
        }

        let mut held = match earlier {
            Outgoing::Copied(held) if held.covers(segment.head.seq) => held,
            _ => Box::new(Held::from(now, segment.head.seq)),
        };
        let is_new = held.take(now, segment).is_some();
        let (ack, bulk_bytes) = (self.view.remote.ack, self.handshake.bulk_bytes());
        let threshold = if now < self.aftermath_until { bulk_bytes * 3 / 8 } else { bulk_bytes };
        if !held.covers(ack) || held.end.beyond(ack) < threshold {
            self.outgoing = Outgoing::Copied(held);
            return if is_new { Verdict::Copied } else { Verdict::Pass };
        }

        held.release(ack);
        self.outgoing = Outgoing::Burst(Box::new(Sending::begin(now, *held, &self.view, bulk_bytes)));
        self.bursts = self.bursts.wrapping_add(1);
        Verdict::Taken
    }

    /// Handles a packet of the remote end. `doubt` is what the other agent has said with it.
    pub fn handle_arriving(
        &mut self,
        now: Mono,
        segment: &Segment<'_>,
        doubt: Option<Doubt>,
        out: &mut impl Outputs,
    ) -> Verdict {
        let head = segment.head;
        if self.resetting.is_some() {
            return Verdict::Taken;
        }
        if head.has(SYN) && self.pin() != Pin::Free && self.has_finished != [true; 2] {
            // The local end decides whether this is a stray SYN or a new connection (RFC 5961 §4.2).
            return Verdict::Pass;
        }
        let is_unexpected = head.has(SYN) && self.handshake.is_open() && head.ack != self.view.remote.ack;
        if (head.is_opening() || is_unexpected) && self.burst().is_none() {
            self.start_over();
        }

        self.peer_doubt = doubt;
        self.has_finished[0] |= head.has(FIN);
        if !head.has(SYN) || self.burst().is_none() {
            self.handshake.follow(now, segment, false, &mut self.view);
        }
        if head.has(RST) {
            return self.handle_arriving_reset(head, out);
        }
        if head.has(SYN) || !head.has(ACK) {
            return Verdict::Pass;
        }

        self.follow_remote(now, segment);
        let is_stale = self.view.remote.ack != head.ack;
        if self.pin() == Pin::Free && !is_stale {
            return Verdict::Pass;
        }
        self.deliver_adjusted(segment, out);
        Verdict::Taken
    }

    fn follow_remote(&mut self, now: Mono, segment: &Segment<'_>) {
        let Head { ack, window, stamps, .. } = segment.head;
        let stamp = stamps.map_or(self.view.remote.stamp, |stamps| stamps.own);
        let is_newest = stamp.is_after(self.view.remote.stamp);
        let may_be_late = !is_newest && (self.feeding.is_some() || now < self.stragglers_until);
        match &mut self.outgoing {
            Outgoing::Burst(sending) => sending.handle_ack(now, Progress { ack, window, stamp }, &mut self.view),
            _ if may_be_late => self.view.remote.advance(ack, window, stamp),
            // The connection may have been on the wire in between, so nothing that is known about it counts.
            _ => self.view.remote.follow(&segment.head),
        }

        if let Outgoing::Copied(held) = &mut self.outgoing
            && held.covers(self.view.remote.ack)
        {
            held.release(self.view.remote.ack);
            if held.bytes == 0 {
                self.outgoing = Outgoing::Packets;
            }
        }
        if !segment.is_bare_ack() {
            self.view.show_until(segment.end());
        }
    }

    fn deliver_adjusted(&mut self, segment: &Segment<'_>, out: &mut impl Outputs) {
        let view = &self.view;
        let Some(feeding) = self.feeding.as_mut().filter(|_| segment.is_bare_ack()) else {
            return out.deliver(&Segment::new(view.for_local(segment.head), segment.data));
        };

        // The sender's own sequence number lies beyond the held bytes, where the local end would ignore its ACK.
        out.deliver(&Segment::new(view.ack_for_local(view.acceptable_seq()), &[]));
        if view.local.ack.is_after(segment.head.seq) {
            feeding.owes_answer = true;
            out.deliver(&Segment::new(view.ack_for_local(view.local.ack - 1), &[]));
        }
    }

    fn handle_arriving_reset(&mut self, head: Head, out: &mut impl Outputs) -> Verdict {
        if self.pin() == Pin::Free {
            self.has_finished = [true; 2];
            return Verdict::Pass;
        }

        // While it has a burst, the other agent passes on only a reset that it has checked.
        let is_exact = [self.view.local.ack, self.view.acceptable_seq()].contains(&head.seq);
        if !is_exact && self.feeding.is_none() {
            return Verdict::Pass;
        }
        let reset = Head { seq: self.view.local.ack, stamps: None, ..self.view.for_local(head) };
        out.deliver(&Segment::new(reset, &[]));
        self.drop_bursts();
        self.has_finished = [true; 2];
        Verdict::Taken
    }

    pub fn handle_notice(&mut self, now: Mono, notice: Notice, out: &mut impl Outputs) {
        if notice == Notice::Lost {
            out.tell(Notice::Understood);
            self.drop_bursts();
            self.resetting.get_or_insert_with(|| Box::new(Resetting::begin(now, true)));
        }
        if let Some(resetting) = &mut self.resetting {
            resetting.is_peer_told = true;
        }
    }
}

/// The stream of the local end's burst.
impl Connection {
    /// Returns the number of the present burst. Each one needs a stream of its own.
    pub fn burst(&self) -> Option<u32> {
        matches!(self.outgoing, Outgoing::Burst(_)).then_some(self.bursts)
    }

    /// Prepares for a new stream, which gets all that is held.
    pub fn restart_stream(&mut self) {
        if let Some((sending, view)) = self.sending() {
            sending.restart_stream(view);
        }
    }

    pub fn unwritten(&self) -> Option<&Bytes> {
        if let Outgoing::Burst(sending) = &self.outgoing { sending.unwritten() } else { None }
    }

    /// Notes that the stream has accepted the start of [`Self::unwritten`].
    pub fn handle_written(&mut self, bytes: usize) {
        if let Some((sending, _)) = self.sending() {
            sending.handle_written(bytes);
        }
    }

    /// Handles what the other agent has written to the stream.
    pub fn handle_progress(&mut self, now: Mono, bytes: &[u8]) {
        if let Some((sending, view)) = self.sending() {
            sending.handle_progress(now, bytes, view);
        }
    }
}

/// The stream of the remote end's burst.
impl Connection {
    /// Begins to feed a stream that starts with these [`OPENING_BYTES`], in place of any earlier one.
    pub fn start_feeding(&mut self, now: Mono, opening: &[u8]) -> Result<(), Violation> {
        let Opening { has_stamps, sender, receiver } = Opening::decode(opening).ok_or(Violation)?;
        if self.resetting.is_some() {
            return Ok(());
        }

        let view = &mut self.view;
        if !self.handshake.is_open() {
            // Without the handshake, there is no burst in the other direction whose state this could disturb.
            view.local = End { next: sender.ack, ..receiver };
            view.remote = End { next: receiver.ack, ..sender };
            view.has_stamps = has_stamps;
            view.echo = receiver.stamp;
        } else if !matches!(self.outgoing, Outgoing::Burst(_)) {
            view.remote.advance(sender.ack, sender.window, sender.stamp);
        }
        // An ACK may have taken the wire, and still have reached the sender's agent in an earlier stream.
        if receiver.ack.is_after(view.local.ack) {
            view.local.advance(receiver.ack, receiver.window, receiver.stamp);
        }
        self.feeding = Some(Box::new(Feeding::begin(now, receiver.ack, view)));
        Ok(())
    }

    pub fn is_feeding(&self) -> bool {
        self.feeding.is_some()
    }

    pub fn wants_stream(&self) -> bool {
        self.feeding.as_ref().is_some_and(|feeding| feeding.wants_more())
    }

    /// Returns a buffer into whose spare capacity the stream may be read, which saves a copy. [`Self::handle_stream`] must follow.
    pub fn stream_buffer(&mut self) -> Option<&mut BytesMut> {
        self.feeding.as_mut().map(|feeding| feeding.buffer())
    }

    /// Handles what has been added to the buffer, and then these further bytes of the stream.
    pub fn handle_stream(&mut self, now: Mono, bytes: Bytes) -> Result<(), Violation> {
        self.feeding.as_mut().map_or(Ok(()), |feeding| feeding.handle_stream(now, bytes, &mut self.view))
    }

    /// Returns the bytes for the stream's other direction. The caller removes those that it has written.
    pub fn unwritten_progress(&mut self) -> Option<&mut Vec<u8>> {
        self.feeding.as_mut().map(|feeding| &mut feeding.unwritten_progress).filter(|bytes| !bytes.is_empty())
    }

    /// Handles the end of the stream. The sender's agent still has whatever was not delivered.
    pub fn stop_feeding(&mut self, now: Mono, out: &mut impl Outputs) {
        if self.feeding.take().is_none() {
            return;
        }
        self.stragglers_until = now + STRAGGLERS_FOR;
        // The last progress may not have reached the other agent.
        if self.has_finished != [true; 2] {
            out.send(&Segment::new(self.view.ack_for_remote(self.view.local.next), &[]));
        }
    }
}

/// Time.
impl Connection {
    /// Returns the next time that needs precision. Besides, [`Self::poll`] is due a few times a second unless the pin is free.
    pub fn poll_timeout(&self) -> Option<Mono> {
        let resetting = self.resetting.as_ref().map(|resetting| resetting.poll_timeout());
        resetting.or_else(|| self.feeding.as_ref()?.poll_timeout())
    }

    /// Returns whether the connection only feeds, and has nothing to do until its stream brings more or its timeout is due.
    pub fn awaits_stream(&self) -> bool {
        self.burst().is_none() && self.resetting.is_none() && self.feeding.as_deref().is_some_and(Feeding::has_fed_all)
    }

    /// Sends what is due. Returns an error once, when the connection gives up acknowledged bytes.
    pub fn poll(&mut self, now: Mono, mut conditions: Conditions, out: &mut impl Outputs) -> Result<(), Loss> {
        conditions.may_hold &= !conditions.must_end && !self.is_doubted();
        self.ending_since = conditions.must_end.then(|| self.ending_since.unwrap_or(now));

        let ending = self.sending().and_then(|(sending, view)| sending.poll(now, conditions, view, out));
        match ending {
            Some(Ending::Delivered) => {
                self.outgoing = Outgoing::Packets;
                self.stragglers_until = now + STRAGGLERS_FOR;
                self.aftermath_until = now + AFTERMATH;
            }
            Some(Ending::Reset) => {
                self.drop_bursts();
                self.has_finished = [true; 2];
            }
            None => {}
        }

        let is_draining = conditions.must_end && self.burst().is_some();
        if let Some(feeding) = &mut self.feeding {
            // Only a packet can tell the other agent of a doubt, so that it ends its burst.
            feeding.owes_answer |= !conditions.may_hold;
            // A program that waits to write into the closed window may not read meanwhile.
            if is_draining {
                feeding.moved_at = now;
            }
            feeding.poll(now, &mut self.view, out);
            // The other agent may have gone. If not, it opens a new stream.
            if feeding.is_empty() && now.saturating_since(feeding.arrived_at.max(feeding.moved_at)) >= STALL_MAX {
                self.stop_feeding(now, out);
            }
        }

        let loss = self.find_loss(now);
        if loss.is_some() {
            self.drop_bursts();
            self.resetting = Some(Box::new(Resetting::begin(now, false)));
        }
        if let Some(ended) = self.resetting.take_if(|resetting| resetting.poll(now, conditions, out)) {
            self.has_untold_loss = !ended.is_peer_told;
            self.handshake = Handshake::default();
        }
        loss.map_or(Ok(()), Err)
    }

    /// Returns whether the session may have lost the handshake's last ACK, and the server would never ask for it again.
    ///
    /// That is so with `synproxy`, whose SYN-ACK has a closed window. It keeps no state, and ignores window probes.
    pub fn may_lack_last_ack(&self) -> bool {
        self.handshake.repeats_left > 0 && self.handshake.has_last_ack && self.has_finished == [false; 2]
    }

    pub fn repeat_last_ack(&mut self, out: &mut impl Outputs) {
        if self.may_lack_last_ack() {
            self.handshake.repeats_left -= 1;
            out.send(&Segment::new(self.view.ack_for_remote(self.view.remote.ack), &[]));
        }
    }

    /// Returns true once, after the connection has ended without the other agent knowing of its loss.
    pub fn take_untold_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_untold_loss)
    }

    fn find_loss(&self, now: Mono) -> Option<Loss> {
        let sending = if let Outgoing::Burst(sending) = &self.outgoing { Some(sending) } else { None };
        if sending.is_some_and(|sending| now.saturating_since(sending.heard_at) >= SILENCE_MAX) {
            return Some(Loss::Silence);
        }

        let since = self.ending_since?;
        let fed_at = self.feeding.as_ref().filter(|feeding| !feeding.is_empty()).map(|feeding| feeding.moved_at);
        let moved_at = sending.map(|sending| sending.moved_at).into_iter().chain(fed_at).min();
        let is_stalled = moved_at.is_some_and(|at| now.saturating_since(at.max(since)) >= STALL_MAX);
        let is_late = (sending.is_some() || self.feeding.is_some()) && now.saturating_since(since) >= ENDING_MAX;
        (is_stalled || is_late).then_some(Loss::Stall)
    }
}
