//! Numbers the packets of ordered flows, and keeps those of downloads for retransmission (docs/internals/transport.md).
//!
//! Each flow has a *sequence* of its own, so that it never waits for another's gap. Its packets are cut into *pieces* that
//! fill the session's packets. If a piece is given up or the order changes, the flow goes on in a new sequence, which has no gap.

use super::behaviour::Order;
use crate::packet::frame::{Frame, Piece, stream_overhead};
use arctic_core::model::{ExchangeId, Mono};
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// The limits on sequences and on their memory. Beyond them, packets are sent like other datagrams, without retransmission.
pub(super) const SEQUENCES_MAX: usize = 256;
pub(super) const MEMORY_MAX_BYTES: usize = 32 << 20;
/// A packet that is not retransmitted is not cut to fill less room than this, because each piece is another chance to lose it.
const BRIEF_PIECE_MIN_BYTES: usize = 64;
pub(super) const PERSISTENCE_MAX: Duration = Duration::from_secs(4);

/// Returns how long the sender keeps retransmitting a lost piece, and the receiver waits for it (RFC 3366 §2).
pub(super) fn persistence(round_trip: Duration) -> Duration {
    (8 * round_trip).clamp(Duration::from_millis(500), PERSISTENCE_MAX)
}

struct Sequence {
    id: u64,
    order: Order,
    next: u64,
    /// When its latest piece expires.
    expires: Mono,
}

/// What the pieces of one packet have in common.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub flow: u64,
    pub exchange: ExchangeId,
    pub order: Order,
    pub tos: u8,
    pub avoids_metered: bool,
    pub expires: Mono,
}

pub(super) struct Unacked {
    pub origin: Origin,
    /// The frame, which is empty if it is not retransmitted.
    pub frame: Vec<u8>,
    /// Whether the piece waits to be sent again.
    pub is_due: bool,
    sequence: u64,
}

#[derive(Default)]
pub(super) struct Sequences {
    by_flow: BTreeMap<u64, Sequence>,
    last_id: u64,
    /// The pieces of all sequences, from the one with the index `base`.
    pieces: VecDeque<Option<Unacked>>,
    base: u64,
    pub bytes: usize,
    /// The lost pieces that have no path yet.
    pub lost: Vec<u64>,
}

impl Sequences {
    pub(crate) fn has(&self, flow: u64) -> bool {
        self.by_flow.contains_key(&flow)
    }

    /// Returns the number of pieces since the oldest one that is not acknowledged.
    pub(crate) fn span(&self) -> usize {
        self.pieces.len()
    }

    pub(crate) fn admits(&self, flow: u64) -> bool {
        self.bytes < MEMORY_MAX_BYTES && (self.by_flow.len() < SEQUENCES_MAX || self.has(flow))
    }

    /// Appends as much of `packet` from `offset` on as fits into `room`. Returns the piece's index and its length.
    pub(crate) fn put(
        &mut self,
        origin: Origin,
        packet: &[u8],
        offset: usize,
        room: usize,
        out: &mut Vec<u8>,
    ) -> Option<(u64, usize)> {
        let mut begin = || {
            self.last_id += 1;
            Sequence { id: self.last_id, order: origin.order, next: 0, expires: origin.expires }
        };
        let sequence = self.by_flow.entry(origin.flow).or_insert_with(&mut begin);
        if sequence.order != origin.order {
            *sequence = begin();
        }
        let (Sequence { id, next, expires, .. }, is_brief) = (sequence, origin.order == Order::Brief);
        let (start, rest, room) = (out.len(), &packet[offset..], room.checked_sub(stream_overhead(*id, *next))?);
        let data = &rest[..rest.len().min(room.checked_sub(start)?)];
        let (is_first, is_last) = (offset == 0, data.len() == rest.len());
        // Without retransmission, a packet that is cut is twice as likely to be lost.
        if !is_last && (data.is_empty() || (is_brief && (packet.len() <= room || data.len() < BRIEF_PIECE_MIN_BYTES))) {
            return None;
        }
        Frame::Piece(Piece { sequence: *id, number: *next, is_brief, is_first, is_last, data }).encode(out);
        *next += 1;
        *expires = origin.expires.max(*expires);
        let frame = if is_brief { vec![] } else { out[start..].to_vec() };
        self.bytes += frame.len();
        self.pieces.push_back(Some(Unacked { origin, frame, is_due: false, sequence: *id }));
        Some((self.base + self.pieces.len() as u64 - 1, data.len()))
    }

    pub(crate) fn get(&mut self, index: u64) -> Option<&mut Unacked> {
        self.pieces.get_mut(index.checked_sub(self.base)? as usize)?.as_mut()
    }

    pub(crate) fn remove(&mut self, index: u64) -> Option<Unacked> {
        let piece = self.pieces.get_mut(index.checked_sub(self.base)? as usize)?.take()?;
        self.bytes -= piece.frame.len();
        while self.pieces.pop_front_if(|piece| piece.is_none()).is_some() {
            self.base += 1;
        }
        Some(piece)
    }

    pub(crate) fn on_lost(&mut self, index: u64) {
        if self.get(index).is_some_and(|piece| piece.origin.order == Order::Brief) {
            self.remove(index);
        } else if self.get(index).is_some_and(|piece| !std::mem::replace(&mut piece.is_due, true)) {
            self.lost.push(index);
        }
    }

    fn give_up(&mut self, index: u64) {
        if let Some(Unacked { origin, sequence, .. }) = self.remove(index)
            && origin.order == Order::Reliable
            && self.by_flow.get(&origin.flow).is_some_and(|current| current.id == sequence)
        {
            self.by_flow.remove(&origin.flow);
        }
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        while self.get(self.base).is_some_and(|oldest| now >= oldest.origin.expires) {
            self.give_up(self.base);
        }
        self.by_flow.retain(|_, sequence| now < sequence.expires);
        if self.by_flow.is_empty() && self.pieces.is_empty() {
            self.pieces.shrink_to_fit();
        }
    }
}
