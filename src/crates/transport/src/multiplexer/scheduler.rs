//! Decides which of a session's active paths takes which data (docs/internals/uplinks.md).
//!
//! A path takes a stream's data only if the quicker paths could not deliver the stream's whole backlog sooner. That is
//! the rule of the ECF scheduler (Lim and others, 2017). Where the estimate was wrong, a quicker path sends a copy.

use super::{
    Multiplexer, PathId,
    space::{Space, Spaces},
};
use crate::{
    packet::{
        frame::StreamId,
        loss::{SentFrame, SentFrames},
    },
    streams::stream::Stream,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// How long data must have waited for the primary paths before the overflow paths join, and how long these then stay.
const OVERFLOW_AFTER: Duration = Duration::from_secs(1);
/// While a path of a better rank is active, a path takes a stream's data only if the backlog is at least this large.
const OVERFLOW_MIN_BYTES: u64 = 16 << 10;
/// The bytes that a path is assumed to deliver in an RTT before its rate is known.
const UNMEASURED_BYTES: u64 = 8 << 10;
/// How much sooner than the original a copy must be expected to arrive.
const COPY_GAIN_MIN: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct Scheduler {
    /// The index of the path that sent last. It goes on while it can, so that its datagrams form one GSO batch.
    turn: usize,
    /// Since when some stream has had data waiting.
    full_since: Option<Mono>,
    overflow_until: Option<Mono>,
    /// The stream whose data was last queued for a copy. The next copy waits until that data has left.
    copied: Option<StreamId>,
}

impl Scheduler {
    pub(crate) fn want_overflow(&mut self, now: Mono) {
        self.overflow_until = Some(now + OVERFLOW_AFTER);
    }
}

impl Space {
    pub(crate) fn lead_for(&self, stream: &Stream) -> u64 {
        if stream.avoids_metered { self.unmetered_lead } else { self.lead }
    }
}

impl Spaces {
    /// Computes each active path's lead: the bytes that quicker paths deliver before its own packet would arrive. Paths that
    /// cost more than it are left out.
    pub(super) fn update_leads(&mut self) {
        for index in 0..self.all.len() {
            let space = &self.all[index];
            let rivals = || self.active().filter(|other| other.id != space.id && other.cost() <= space.cost());
            let lead_of = |other: &Space| {
                let (rtt, behind) = (other.round_trip(), space.round_trip().saturating_sub(other.round_trip()) / 2);
                let assumed = UNMEASURED_BYTES * behind.as_micros() as u64 / rtt.as_micros().max(1) as u64;
                let least = if other.duty.rank < space.duty.rank { OVERFLOW_MIN_BYTES } else { 0 };
                other.congestion.expected_within(behind).max(assumed).max(least)
            };
            let leads =
                (rivals().map(lead_of).sum(), rivals().filter(|other| !other.duty.is_metered).map(lead_of).sum());
            let space = &mut self.all[index];
            (space.lead, space.unmetered_lead) = leads;
        }
    }
}

impl Multiplexer {
    /// Writes the next payload of any path to `out`, and returns its path and its packet number.
    pub fn poll_packet(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<(PathId, u64)> {
        if !self.spaces.is_single() {
            self.watch_backlog(now);
            self.queue_copy(now);
            self.spaces.review_copies(now);
            self.sharing.watch_bottlenecks(now, &mut self.spaces);
        }
        self.datagrams.place_lost_pieces(&mut self.spaces);
        self.datagrams.sent_tos = 0;
        let (count, turn) = (self.spaces.all.len(), self.scheduler.turn);
        (turn..turn + count).map(|index| index % count).find_map(|index| {
            let Space { id, is_open: true, .. } = self.spaces.all[index] else { return None };
            let number = self.poll_payload(now, id, out)?;
            self.scheduler.turn = index;
            Some((id, number))
        })
    }

    /// Lets the overflow paths join once data has been waiting for a while.
    fn watch_backlog(&mut self, now: Mono) {
        let is_full = |space: &Space| space.datagram_queue.has_backlog() || space.datagram_queue.is_overloaded(now);
        if !self.streams.has_sendable() && !self.spaces.all.iter().any(is_full) {
            self.scheduler.full_since = None;
            return;
        }
        let has_joined = self.scheduler.overflow_until.is_some_and(|until| now < until);
        let needed = if has_joined { OVERFLOW_AFTER / 10 } else { OVERFLOW_AFTER };
        if now - *self.scheduler.full_since.get_or_insert(now) >= needed {
            self.scheduler.want_overflow(now);
        }
    }

    /// Returns until when the overflow paths should take data, because the others do not keep up.
    pub(crate) fn wants_overflow_until(&self) -> Option<Mono> {
        self.scheduler.overflow_until
    }

    /// Queues the data of one packet in flight to be sent again on another path. Copies are queued one at a time, so
    /// that they stop as soon as a path that only paused responds again.
    fn queue_copy(&mut self, now: Mono) {
        let is_waiting = |session: &Self| {
            let stream = session.scheduler.copied.and_then(|id| session.streams.all.get(&id));
            stream.is_some_and(|stream| stream.sending.has_lost_data() && !stream.is_reset() && !stream.avoids_metered)
        };
        while !is_waiting(self)
            && let Some(frames) = self.next_holding_up(now).or_else(|| self.next_to_overtake(now))
        {
            for frame in frames {
                if let SentFrame::Stream(range) = frame {
                    self.scheduler.copied = Some(range.stream);
                }
                self.retransmit(frame);
            }
        }
    }

    /// Returns the frames of the next packet that is on a suspect path, or that is so far behind on a slow path that its
    /// stream will run out of flow control credit.
    fn next_holding_up(&mut self, now: Mono) -> Option<SentFrames> {
        let (quickest, rtt) = (self.spaces.quickest()?.id, self.spaces.quickest()?.round_trip());
        self.spaces.all.iter_mut().filter(|space| space.id != quickest).find_map(|space| {
            let (number, sent_at, frames) = space.sent_packets.first_from(space.rescued_to)?;
            let blocks = |frame: &SentFrame| {
                matches!(frame, SentFrame::Stream(range)
                    if self.streams.all.get(&range.stream).is_some_and(|s| s.sending.is_held_up_by(range.offset)))
            };
            let is_stranded = !space.duty.takes_streams && space.duty.is_suspect;
            let is_behind = now - sent_at > 2 * rtt && frames.iter().any(blocks);
            let frames = (is_stranded || is_behind).then(|| frames.clone());
            space.rescued_to = number + u64::from(frames.is_some());
            frames
        })
    }

    /// If no stream has data to send, returns the frames of the next packet whose copy on the quickest path would arrive first.
    fn next_to_overtake(&mut self, now: Mono) -> Option<SentFrames> {
        let quickest = self.spaces.quickest()?;
        if self.streams.has_sendable() || quickest.duty.is_metered {
            return None;
        }
        let (quickest, copy_arrives) = (quickest.id, now + quickest.round_trip() / 2 + COPY_GAIN_MIN);
        self.spaces.all.iter_mut().filter(|space| space.id != quickest).find_map(|space| {
            let one_way = space.round_trip().saturating_sub(space.congestion.rtt.min() / 2);
            loop {
                let (number, sent_at, frames) =
                    space.sent_packets.first_from(space.overtaken_to.max(space.rescued_to))?;
                space.overtaken_to = number + 1;
                if sent_at + one_way > copy_arrives && !matches!(frames[..], [SentFrame::Piece(_), ..]) {
                    return Some(frames.clone());
                }
            }
        })
    }
}
