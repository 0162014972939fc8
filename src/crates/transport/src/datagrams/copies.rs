//! Copies the packets of calls to a second path while the first is doubtful, meaning that it may be failing or congested. A copy
//! names its original's path and packet number, so the receiver delivers only the one that arrives first.

use super::LONG_QUEUE;
use crate::{
    multiplexer::{
        Multiplexer, PathId,
        space::{Space, Spaces},
    },
    packet::{
        frame::{self, COPY_OVERHEAD_BYTES, Frame},
        loss::SentFrames,
    },
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// A path stays doubtful for this long after its last sign of trouble.
const DOUBTFUL_FOR: Duration = Duration::from_secs(2);
/// Older speech is too late to be played, so it is not copied.
const SPEECH_AGE_MAX: Duration = Duration::from_millis(150);

struct Original {
    path: PathId,
    number: u64,
    sent_at: Mono,
    avoids_metered: bool,
    dscp: u8,
    frames: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Copies {
    /// The path's recent packets that have no copy.
    originals: VecDeque<Original>,
    doubtful_until: Mono,
    /// The packets of other paths that this one must copy.
    due: VecDeque<Original>,
}

impl Space {
    /// Keeps the datagram frames of the packet that is about to be sent, in case they must be copied to another path.
    pub(super) fn keep_for_copy(&mut self, now: Mono, avoids_metered: bool, dscp: u8, frames: &[u8]) {
        let (path, number, frames) = (self.id, self.next_number, frames.to_vec());
        self.datagram_queue.copies.originals.push_back(Original {
            path,
            number,
            sent_at: now,
            avoids_metered,
            dscp,
            frames,
        });
    }

    fn may_copy(&self, now: Mono, original: &Original) -> bool {
        let is_allowed = self.duty.takes_copies && !(self.duty.is_metered && original.avoids_metered);
        let fits = original.frames.len() + COPY_OVERHEAD_BYTES <= self.mtu.payload_max();
        // Copies ignore the congestion controller, so a path that is too narrow for them gets no more.
        self.is_open
            && self.id != original.path
            && is_allowed
            && fits
            && !self.is_troubled()
            && !self.datagram_queue.is_overloaded(now)
    }

    /// Returns whether an ACK is overdue, or packets wait long on their way to the peer.
    fn is_troubled(&self) -> bool {
        self.duty.is_suspect || (self.sent_packets.is_outstanding() && self.congestion.queue_delay() > LONG_QUEUE)
    }
}

impl Spaces {
    /// Hands the recent packets of each doubtful path to the best other one.
    pub(crate) fn review_copies(&mut self, now: Mono) {
        let all = &mut self.all;
        for index in 0..all.len() {
            let (is_troubled, Space { datagram_queue: queue, sent_packets, .. }) =
                (all[index].is_troubled(), &mut all[index]);
            let Copies { originals, doubtful_until, .. } = &mut queue.copies;
            let mut is_over =
                |old: &mut Original| now - old.sent_at > SPEECH_AGE_MAX || sent_packets.all_acked(old.number, 1);
            while originals.pop_front_if(&mut is_over).is_some() {}
            if is_troubled {
                *doubtful_until = now + DOUBTFUL_FOR;
            }
            for _ in 0..if now < *doubtful_until { originals.len() } else { 0 } {
                let Some(original) = all[index].datagram_queue.copies.originals.pop_front() else { break };
                // The fault may lie with the uplink at either end, so prefer a path that shares neither.
                let (own, peer) = all[index].duty.slots;
                let is_related = |other: &Space| other.duty.slots.0 == own || other.duty.slots.1 == peer;
                let others = all.iter_mut().filter(|other| other.may_copy(now, &original));
                match others.min_by_key(|other| (is_related(other), other.cost(), other.round_trip())) {
                    Some(other) => other.datagram_queue.copies.due.push_back(original),
                    None => all[index].datagram_queue.copies.originals.push_back(original),
                }
            }
        }
    }
}

impl Multiplexer {
    pub(crate) fn poll_call_copy(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) -> Option<u64> {
        let space = &mut self.spaces[path];
        let original =
            space.datagram_queue.copies.due.pop_front().filter(|original| now - original.sent_at <= SPEECH_AGE_MAX)?;
        Frame::Copy { path: original.path.0, number: original.number, frames: &original.frames }.encode(out);
        space.presence.has_call = true;
        space.congestion.spare_next();
        space.datagram_queue.load.on_sent(true);
        self.datagrams.sent_tos = original.dscp << 2;
        Some(self.send_datagrams(now, path, Some(SentFrames::new()), out))
    }

    pub(crate) fn receive_copy(&mut self, now: Mono, path: PathId, number: u64, frames: &[u8]) {
        if let Ok(frames) = frame::decode(frames)
            && self.spaces.get(path).is_some()
        {
            self.receive_datagrams(now, path, number, &frames, true);
        }
    }
}
