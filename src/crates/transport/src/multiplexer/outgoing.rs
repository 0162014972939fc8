//! Builds a session's outgoing packets, and decides which frames are sent first.

use super::{Multiplexer, PathId, StreamEvent, space::Space, uplink_load::Direction};
use crate::packet::{
    datagram_bytes,
    fec::Parity,
    frame::{Frame, STREAM_OVERHEAD_BYTES},
    loss::{SentFrame, SentFrames},
};
use crate::streams::stream::Stream;
use arctic_core::model::{Mono, TrafficClass};
use std::time::Duration;

/// The duration at the start of a transfer during which its packets count as latency-sensitive and get parity.
const FIRST_TIME: Duration = Duration::from_millis(1500);
/// Bulk data gets parity only if the connection is expected to carry at least this many bytes
/// within `FIRST_TIME`. On a slower link the parity groups would be so small that parity would cost more time than it
/// saves.
const FIRST_MIN_BYTES: u64 = 1 << 20;
/// On a path with fewer bytes per second than this, a short message beside a transfer gets no parity. At 0.5 Mbit/s, the
/// parity of ten messages a second would take 4 % of the link.
const SLOW_RATE: f64 = 250_000.0;
/// The number of bytes in flight above which a stream counts as a bulk transfer.
const LONG_BYTES: u64 = 64 << 10;
/// The lowest RTT at which retransmissions get parity, because losing data twice would stall the stream for another RTT.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(300);
/// On a high-RTT path, lost data waits for the RTT divided by this number, so that retransmissions are batched and need
/// less parity.
pub(super) const RETRANSMIT_DELAY_DIVISOR: u32 = 8;

/// Sending a payload above this size shows that a larger MTU would be useful, so MTU probing continues.
const LARGE_BYTES: usize = 1000;

/// The most times that kcp repeats the parity of a short message if packets are being lost in bursts.
const COPIES: u32 = 8;
/// The interval between repeats of a parity packet, which spreads them beyond a single loss burst.
const COPY_PAUSE: Duration = Duration::from_millis(2);
/// The most data packets that a parity group may have for its parity to be repeated.
const COPIED_PACKETS_MAX: u64 = 4;
/// Repeats of parity packets may use the session's estimated bandwidth divided by this number.
const COPIES_PART: u64 = 8;
/// The limit in bytes on queued repeats of parity packets, which protect against loss bursts. It applies until the
/// session has a bandwidth estimate.
const COPIES_FIRST_BYTES: u64 = 8 << 10;

/// A parity shard that is scheduled to be sent repeatedly.
pub(crate) struct Copies {
    pub next: Mono,
    left: u32,
    parity: Parity,
}

/// How much latency the loss of a packet would cause, which decides whether the packet gets parity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The urgency (need for parity) of a kcp packet within a bulk transfer, where a retransmission adds no latency.
    Low,
    /// The urgency (need for parity) of a kcp packet that retransmits lost data. `more` tells whether further
    /// retransmissions follow.
    Retransmission { more: bool },
    /// The urgency (need for parity) of a kcp packet that starts or ends a burst of stream data, which an application
    /// is probably waiting for.
    High,
    /// The urgency (need for parity) of a kcp packet that holds a complete short message: its stream was idle before,
    /// and has nothing more to send.
    Message,
}

impl Space {
    /// Returns whether the path carries control frames. They are urgent, so it does only if no other path is quicker.
    fn takes_control(&self) -> bool {
        self.duty.takes_streams && self.lead == 0
    }

    fn poll_mtu_probe(&mut self, now: Mono) -> Option<usize> {
        // This runs for every packet, and on most paths no probe is ever due.
        self.mtu.probe_at()?;
        self.mtu.poll_probe(now, self.congestion.rtt.probe_timeout(), self.loss.random.unwrap_or(0.0))
    }

    /// Schedules repeats of a short message's first parity packet, if the path loses packets in bursts.
    fn schedule_copies(&mut self, now: Mono, packets: u64, parity: &[Parity]) {
        let Some(first) = parity.first().filter(|_| packets <= COPIED_PACKETS_MAX) else { return };
        let waiting: u64 = self.copies.iter().map(|c| c.parity.shard.len() as u64 * u64::from(c.left)).sum();
        let most = match self.congestion.saved_rate() {
            Some(_) => self.congestion.delivered_within(COPY_PAUSE * COPIES) / COPIES_PART,
            None => COPIES_FIRST_BYTES,
        };
        // When many messages are waiting, each gets fewer copies.
        let left = (most.saturating_sub(waiting) / 2 / first.shard.len() as u64).min(COPIES.into()) as u32;
        if self.loss.comes_in_bursts() && !self.congestion.rtt.shows_queue() && left > 0 {
            self.copies.push_back(Copies { next: now + COPY_PAUSE, left, parity: first.clone() });
        }
    }

    /// Returns the next repeat of a parity packet that is due to be sent, and skips parity groups that are fully
    /// acknowledged.
    fn poll_copy(&mut self, now: Mono) -> Option<Parity> {
        while let Some(mut copies) = self.copies.pop_front_if(|copies| copies.next <= now) {
            let Parity { base, data, .. } = copies.parity;
            if self.sent_packets.all_acked(base, data.into()) {
                continue;
            }
            let parity = copies.parity.clone();
            copies.left -= 1;
            if copies.left > 0 {
                copies.next = now + COPY_PAUSE;
                self.copies.push_back(copies);
            }
            return Some(parity);
        }
        None
    }
}

impl Multiplexer {
    /// Returns whether the path has something other than datagrams to send.
    pub(crate) fn has_work(&self, space: &Space) -> bool {
        space.ping_due
            || !space.parity.is_empty()
            || self.streams.next_for(space, &self.streams.sendable_first).is_some()
            || self.streams.next_for(space, &self.streams.sendable).is_some()
            || (space.takes_control() && self.streams.has_control())
    }

    /// Writes the next payload, of at most `PAYLOAD_MAX_BYTES`, to `out` and returns its packet number. Returns `None`
    /// if nothing can be sent now.
    pub(super) fn poll_payload(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) -> Option<u64> {
        out.clear();
        if self.is_closed {
            return None;
        }
        if self.spaces[path].encoder.deadline().is_some_and(|due| due <= now) {
            self.close_group(now, path);
        }
        let space = &self.spaces[path];
        // While datagrams bypass the congestion window, other packets do too, or the datagrams would keep them from being sent.
        let is_free = self.has_free_datagrams(now, space);
        let may_send = is_free || space.probes > 0 || space.congestion.may_send(now);
        let space = &mut self.spaces[path];
        space.congestion.set_exempt(is_free);
        if may_send && let Some(parity) = self.spaces[path].parity.pop_front() {
            return Some(self.send_parity(now, path, &parity, out));
        }
        if may_send && let Some(parity) = self.spaces[path].poll_copy(now) {
            return Some(self.send_parity(now, path, &parity, out));
        }
        if let Some(number) = self.poll_call_copy(now, path, out) {
            return Some(number);
        }
        // A PTO probe must have a size that is known to arrive, so it takes precedence over MTU probes.
        let is_ack_eliciting = self.spaces[path].probes > 0 && self.has_work(&self.spaces[path]);
        if may_send
            && !is_ack_eliciting
            && self.spaces[path].takes_data()
            && let Some(payload) = self.spaces[path].poll_mtu_probe(now)
        {
            return Some(self.send_mtu_probe(now, path, payload, out));
        }
        if !is_ack_eliciting && let Some(number) = self.poll_datagrams(now, path, may_send, out) {
            return Some(number);
        }
        let is_ack_due = self.spaces[path].acks.due().is_some_and(|due| due <= now);
        // On a slow path, send data slightly before the pacer allows it, so that a due ACK needs no packet of its own.
        let joins_ack = is_ack_due && self.is_slow_and_full(path) && self.spaces[path].congestion.may_send_early(now);
        let work = (may_send || joins_ack) && self.has_work(&self.spaces[path]);
        if !work && !is_ack_due {
            if self.spaces[path].poll_stall_ping(now) {
                // This PING is not counted as in flight, so it neither postpones the probe timeout nor adds to the loss.
                Frame::Ping.encode(out);
                return Some(self.send(now, path, None, Urgency::Low, out));
            }
            let space = &self.spaces[path];
            if !self.has_work(space) && !space.datagram_queue.has_work(now) && !space.datagram_queue.is_overloaded(now)
            {
                self.spaces[path].congestion.on_app_limited();
            }
            return None;
        }
        self.put_ack(now, path, out);
        let (mut frames, mut urgency) = (SentFrames::new(), Urgency::Low);
        if work {
            self.put_control(path, &mut frames, out);
            let is_control = !frames.is_empty();
            urgency = self.put_streams(now, path, &mut frames, out);
            self.spaces[path].datagram_queue.on_stream_packet(out.len());
            self.spaces[path].presence.count(Direction::Out, out.len());
            if is_control {
                urgency = urgency.max(Urgency::High);
            }
            if std::mem::take(&mut self.spaces[path].ping_due) && frames.is_empty() {
                Frame::Ping.encode(out);
                return Some(self.send(now, path, Some(frames), urgency, out));
            }
        }
        if out.is_empty() {
            return None;
        }
        let packet = (!frames.is_empty()).then_some(frames);
        Some(self.send(now, path, packet, urgency, out))
    }

    pub(crate) fn put_ack(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) {
        let space = &mut self.spaces[path];
        let feedback = space.presence.feedback();
        if let Some((ack, latest)) = space.acks.poll(now, space.decoder.rebuilt, feedback) {
            Frame::Ack(ack).encode(out);
            latest.into_iter().for_each(|number| Frame::Latest(number).encode(out));
        }
        if space.poll_giving_way(now) {
            Frame::GivingWay.encode(out);
        }
    }

    fn put_control(&mut self, path: PathId, frames: &mut SentFrames, out: &mut Vec<u8>) {
        const CONTROL_MAX_BYTES: usize = 24;
        if std::mem::take(&mut self.spaces[path].crowded_due) {
            Frame::Crowded.encode(out);
        }
        if !self.spaces[path].takes_control() {
            return;
        }
        while out.len() + CONTROL_MAX_BYTES <= self.spaces[path].mtu.source_max()
            && let Some((frame, sent)) = self.streams.poll_control()
        {
            frame.encode(out);
            frames.extend(sent);
        }
    }

    fn put_streams(&mut self, now: Mono, path: PathId, frames: &mut SentFrames, out: &mut Vec<u8>) -> Urgency {
        let unsent_max = self.streams.unsent_max(&self.spaces);
        // The streams that paused have resumed, so nothing in the open group needs parity.
        if self.spaces[path].encoder.is_open() && self.spaces[path].group_urgency == Urgency::Low && !self.has_end(path)
        {
            self.close_group(now, path);
        }
        let sending = (self.streams.sendable_first.len() + self.streams.sendable.len()).max(1) as u64;
        let expected = self.spaces[path].congestion.expected_within(FIRST_TIME);
        let first_bytes = if expected < FIRST_MIN_BYTES { 0 } else { expected / sending };
        let held_from = if now < self.spaces[path].retransmit_at { first_bytes } else { u64::MAX };
        // A packet with only bulk data gets no parity, so it need not leave space for a parity frame's header.
        let is_middle = |stream: &Stream| {
            let Stream { sending, .. } = stream;
            let is_long = sending.in_flight() > LONG_BYTES && sending.sent() >= first_bytes;
            is_long && !stream.is_reset() && sending.fills(held_from, self.spaces[path].mtu.payload_max())
        };
        let is_ungrouped =
            !self.spaces[path].encoder.is_open() && self.spaces[path].paused.is_empty() && frames.is_empty();
        let next = self.streams.sendable_first.front().or(self.streams.sendable.front());
        let is_alone = is_ungrouped && next.and_then(|id| self.streams.all.get(id)).is_some_and(is_middle);
        let is_crowded = is_ungrouped && self.is_slow_and_full(path);
        let may_get_parity = !is_crowded && self.spaces[path].encoder.wants(&self.spaces[path].loss, true);
        let room = if is_alone || !may_get_parity {
            self.spaces[path].mtu.payload_max()
        } else {
            self.spaces[path].mtu.source_max()
        };
        let mut urgency = Urgency::Low;
        while room - out.len() > STREAM_OVERHEAD_BYTES {
            let first = self
                .streams
                .next_for(&self.spaces[path], &self.streams.sendable_first)
                .and_then(|at| self.streams.sendable_first.remove(at));
            // Parity is as long as the longest packet of its group, so bulk data would multiply a message's parity.
            if first.is_none() && urgency == Urgency::Message && is_ungrouped && may_get_parity {
                break;
            }
            let Some(id) = first.or_else(|| {
                self.streams.sendable.remove(self.streams.next_for(&self.spaces[path], &self.streams.sendable)?)
            }) else {
                break;
            };
            let Some(stream) = self.streams.all.get_mut(&id) else { continue };
            stream.is_queued = false;
            if stream.is_reset() {
                continue;
            }
            let (is_long, sent) = (stream.sending.in_flight() > LONG_BYTES, stream.sending.sent());
            // The receiver is waiting for lost data, so a slow path defers it and leaves it to the quicker paths.
            let held_from = if stream.sending.has_lost(self.spaces[path].lead_for(stream)) { held_from } else { 0 };
            if let Some(range) = stream.sending.poll_frame(id, held_from, room - out.len(), out) {
                frames.push(SentFrame::Stream(range));
                self.spaces[path].congestion.on_class(stream.class, range.length as usize);
                self.spaces[path].presence.has_call |= stream.class == TrafficClass::Realtime;
                if range.offset >= sent {
                    self.last_data = Some(now);
                }
                let is_last = !stream.sending.is_sendable();
                if first.is_some() && is_last && !is_long {
                    urgency = Urgency::Message;
                } else if range.offset < first_bytes || ((first.is_some() || is_last) && !is_long) {
                    urgency = urgency.max(Urgency::High);
                } else if range.offset < sent && urgency < Urgency::High {
                    urgency = Urgency::Retransmission { more: stream.sending.has_lost_data() };
                }
                if is_last && is_long && !is_crowded {
                    // Note the pause. If the stream has not resumed when the group closes, this is its tail and gets parity.
                    self.spaces[path].paused.push((id, stream.sending.sent()));
                }
            }
            if stream.writer_blocked && stream.sending.unsent() < unsent_max.min(stream.unsent_max) / 2 {
                stream.writer_blocked = false;
                self.streams.events.push_back(StreamEvent::Writable(id));
            }
            if stream.sending.is_sendable() {
                stream.is_queued = true;
                self.streams.sendable.push_back(id, stream.class);
            }
        }
        if is_crowded { Urgency::Low } else { urgency }
    }

    /// Returns whether the path is slow, and a stream has more than the next packet to send.
    fn is_slow_and_full(&self, path: PathId) -> bool {
        let has_backlog =
            |id| self.streams.all.get(id).is_some_and(|s| s.sending.unsent() > self.spaces[path].mtu.payload_max());
        self.spaces[path].congestion.saved_rate().is_some_and(|rate| rate.bytes_per_second < SLOW_RATE)
            && self.streams.sendable.front().is_some_and(has_backlog)
    }

    /// Returns whether retransmissions are batched and get parity.
    pub(super) fn protects_retransmissions(&self, path: PathId) -> bool {
        self.spaces[path].congestion.rtt.min() >= LONG_ROUND_TRIP
            && self.spaces[path].congestion.expected_within(FIRST_TIME) >= FIRST_MIN_BYTES
    }

    /// Assigns the payload a packet number, adds it to a parity group if needed, and records it for loss detection.
    fn send(&mut self, now: Mono, path: PathId, frames: Option<SentFrames>, urgency: Urgency, payload: &[u8]) -> u64 {
        let number = self.spaces[path].next_number;
        let urgency = match urgency {
            Urgency::Retransmission { .. } if !self.protects_retransmissions(path) => Urgency::Low,
            other => other,
        };
        let grouped = self.spaces[path]
            .encoder
            .wants(&self.spaces[path].loss, urgency > Urgency::Low || !self.spaces[path].paused.is_empty());
        if grouped {
            self.spaces[path].group_urgency = self.spaces[path].group_urgency.max(urgency);
        } else {
            self.spaces[path].paused.clear();
        }
        let is_last =
            urgency == Urgency::Retransmission { more: false } && self.spaces[path].group_urgency < Urgency::High;
        // A message's group closes at once, so that its parity can be repeated without delay and bulk data stays out.
        let is_message = urgency == Urgency::Message
            && (self.spaces[path].loss.comes_in_bursts()
                || (!self.spaces[path].encoder.is_open() && !self.streams.sendable.is_empty()));
        let ends = grouped && (self.spaces[path].encoder.add(now, number, payload) || is_last || is_message);
        self.sent(now, path, frames, grouped, payload);
        if ends {
            self.close_group(now, path);
        }
        number
    }

    /// Sends a payload of datagrams. It joins an open parity group only to keep that group's packet numbers consecutive.
    pub(crate) fn send_datagrams(
        &mut self,
        now: Mono,
        path: PathId,
        frames: Option<SentFrames>,
        payload: &[u8],
    ) -> u64 {
        let space = &mut self.spaces[path];
        space.mtu.is_needed |= payload.len() > LARGE_BYTES;
        // Parity is as long as the longest packet of its group, so close the group if it holds a short message or if this
        // payload is too long for parity.
        if space.encoder.is_open()
            && (payload.len() > space.mtu.source_max() || space.group_urgency == Urgency::Message)
        {
            self.close_group(now, path);
        }
        self.send(now, path, frames, Urgency::Low, payload)
    }

    /// Records a sent packet. `frames` is `None` if the packet is not ack-eliciting.
    pub(super) fn sent(&mut self, now: Mono, path: PathId, frames: Option<SentFrames>, grouped: bool, payload: &[u8]) {
        let space = &mut self.spaces[path];
        let packet = frames.map(|frames| {
            space.probes = space.probes.saturating_sub(1);
            space.unanswered_since.get_or_insert(now);
            let mut sent = space.congestion.on_sent(now, datagram_bytes(payload.len()));
            sent.dscp = self.datagrams.sent_tos >> 2;
            sent.is_aside = !space.sent_packets.classes.leads(sent.dscp, sent.bytes);
            sent.is_mtu_probe = !space.mtu.fits(sent.bytes);
            space.mtu.is_needed |= !frames.is_empty() && payload.len() > LARGE_BYTES;
            (sent, frames, grouped)
        });
        space.sent_packets.push(now, space.next_number, packet);
        space.next_number += 1;
    }

    /// Returns whether the open parity group holds the tail of a transfer, which then needs parity. That is the case if
    /// a stream ran out of data during the group and has had nothing to send since.
    fn has_end(&self, path: PathId) -> bool {
        self.spaces[path].paused.iter().any(|(id, offset)| {
            self.streams.all.get(id).is_some_and(|s| !s.sending.is_sendable() && s.sending.sent() == *offset)
        })
    }

    pub(super) fn close_group(&mut self, now: Mono, path: PathId) {
        let urgency = std::mem::replace(&mut self.spaces[path].group_urgency, Urgency::Low);
        let is_awaited = urgency > Urgency::Low || self.has_end(path);
        self.spaces[path].paused.clear();
        let space = &mut self.spaces[path];
        let (base, count, parity) = space.encoder.close(&space.loss, is_awaited);
        if parity.is_empty() || self.spaces[path].sent_packets.all_acked(base, count) {
            self.spaces[path].sent_packets.on_parity_sent(base, count, 0);
        } else {
            if urgency == Urgency::Message {
                self.spaces[path].schedule_copies(now, count, &parity);
            }
            self.spaces[path].parity.extend(parity);
        }
    }

    fn send_parity(&mut self, now: Mono, path: PathId, parity: &Parity, out: &mut Vec<u8>) -> u64 {
        let Parity { base, data, count, index, shard } = parity;
        Frame::Parity { base: *base, data: *data, count: *count, index: *index, shard }.encode(out);
        // The packet numbers of a group must be consecutive, so close any group that has been opened since.
        if self.spaces[path].encoder.is_open() {
            self.close_group(now, path);
        }
        let number = self.spaces[path].next_number;
        self.sent(now, path, Some(SentFrames::new()), false, out);
        if index + 1 == *count {
            self.spaces[path].sent_packets.on_parity_sent(*base, u64::from(*data), number);
        }
        number
    }

    /// Sends a packet of PING frames to test whether the path carries larger datagrams.
    fn send_mtu_probe(&mut self, now: Mono, path: PathId, payload: usize, out: &mut Vec<u8>) -> u64 {
        // The packet numbers of a group must be consecutive.
        if self.spaces[path].encoder.is_open() {
            self.close_group(now, path);
        }
        while out.len() < payload {
            Frame::Ping.encode(out);
        }
        // Follow the probe with a ping, so that an ACK reveals the probe's loss before a timeout does.
        self.spaces[path].ping_due = true;
        self.send(now, path, Some(SentFrames::new()), Urgency::Low, out)
    }
}
