//! Holds received datagrams until the caller takes them, and joins those that were split.

use super::{
    KEPT_BYTES, behaviour::Order, flows::QUEUED_MAX_BYTES, resequencer::Resequencer, sequences::MEMORY_MAX_BYTES,
};
use crate::{
    iptun::packet::{Ecn, Header},
    packet::frame::{Fragment, Frame},
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, ops::Range, time::Duration};

/// The most fragments that wait for the rest of their datagram.
const PARTS_MAX: usize = 256;
/// How long a fragment waits for the rest of its datagram.
const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default)]
pub(super) struct Arrival {
    pub is_repaired: bool,
    pub is_marked: bool,
    /// Whether parity covers the packet, and so probably its neighbours.
    pub has_parity: bool,
    pub order: Option<Order>,
}

impl Arrival {
    /// Combines the flags of two parts of one datagram: it is repaired or marked if either part is.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            is_repaired: self.is_repaired || other.is_repaired,
            is_marked: self.is_marked || other.is_marked,
            ..self
        }
    }
}

/// What is known about a received datagram.
#[derive(Clone, Copy, PartialEq)]
pub struct Received {
    /// The header, if the datagram is a well-formed IP packet.
    pub header: Option<Header>,
    /// Whether parity has repaired the datagram.
    pub is_repaired: bool,
}

struct Entry {
    /// Where the datagram is in the inbox's bytes.
    at: Range<usize>,
    header: Option<Header>,
    arrival: Arrival,
}

struct Part {
    /// The ID of the datagram, and its number of fragments.
    datagram: (u32, u8),
    index: u8,
    data: Vec<u8>,
    arrived: Mono,
    arrival: Arrival,
}

#[derive(Default)]
pub(super) struct Inbox {
    bytes: Vec<u8>,
    entries: Vec<Entry>,
    /// The number of entries that `uncounted` has returned.
    counted: usize,
    parts: VecDeque<Part>,
    pub resequencer: Resequencer,
    pub dropped: u64,
}

impl Inbox {
    pub(crate) fn push(&mut self, now: Mono, frame: &Frame<'_>, arrival: Arrival) {
        // The caller normally takes everything after each batch of packets, which may hold all that the peer had queued.
        let waiting = self.bytes.len() + self.entries.len() * size_of::<Entry>();
        let is_full = waiting >= 2 * QUEUED_MAX_BYTES;
        match *frame {
            Frame::Datagram(_) | Frame::Fragment(_) if is_full => self.dropped += 1,
            Frame::Datagram(datagram) => append_to(&mut self.bytes, &mut self.entries)(datagram, arrival),
            Frame::Fragment(fragment) => self.push_fragment(now, fragment, arrival),
            Frame::Piece(_) if waiting >= 2 * QUEUED_MAX_BYTES + MEMORY_MAX_BYTES => self.dropped += 1,
            Frame::Piece(piece) if !piece.data.is_empty() => {
                self.resequencer.push(now, piece, arrival, append_to(&mut self.bytes, &mut self.entries))
            }
            _ => {}
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Mono) {
        self.resequencer.handle_timeout(now, append_to(&mut self.bytes, &mut self.entries));
    }

    fn push_fragment(&mut self, now: Mono, fragment: Fragment<'_>, mut arrival: Arrival) {
        while self.parts.pop_front_if(|part| now - part.arrived > REASSEMBLY_TIMEOUT).is_some() {}
        let Fragment { id, index, count, data } = fragment;
        let datagram = (id, count);
        let find = |index| self.parts.iter().rfind(|part| (part.datagram, part.index) == (datagram, index));
        if (0..count).any(|other| other != index && find(other).is_none()) {
            if self.parts.len() == PARTS_MAX {
                self.parts.pop_front();
            }
            return self.parts.push_back(Part { datagram, index, data: data.to_vec(), arrived: now, arrival });
        }
        let start = self.bytes.len();
        for part in (0..count).map(find) {
            self.bytes.extend_from_slice(part.map_or(data, |part| &part.data));
            arrival = part.map_or(arrival, |part| part.arrival.or(arrival));
        }
        self.entries.push(Entry::of(&self.bytes, start, arrival));
        self.parts.retain(|part| part.datagram != datagram);
    }

    /// Returns the waiting datagrams that no earlier call has returned.
    pub(crate) fn uncounted(&mut self) -> impl Iterator<Item = (&[u8], Option<&Header>, Option<Order>)> {
        let from = std::mem::replace(&mut self.counted, self.entries.len());
        self.entries[from..]
            .iter()
            .map(|entry| (&self.bytes[entry.at.clone()], entry.header.as_ref(), entry.arrival.order))
    }

    pub(crate) fn take(&mut self, mut each: impl FnMut(&mut [u8], Received)) {
        for Entry { at, header, arrival } in self.entries.drain(..) {
            let packet = &mut self.bytes[at];
            if arrival.is_marked {
                Ecn::CongestionExperienced.apply_to(packet);
            }
            each(packet, Received { header, is_repaired: arrival.is_repaired });
        }
        self.bytes.clear();
        self.counted = 0;
        // Free the excess capacity, because filling a gap in a sequence can deliver many megabytes at once.
        self.bytes.shrink_to(KEPT_BYTES);
        self.entries.shrink_to(KEPT_BYTES / size_of::<Entry>());
    }
}

impl Entry {
    /// Parses the datagram that fills `bytes` from `start` on.
    fn of(bytes: &[u8], start: usize, arrival: Arrival) -> Self {
        Self { at: start..bytes.len(), header: Header::parse(&bytes[start..]).ok(), arrival }
    }
}

fn append_to(bytes: &mut Vec<u8>, entries: &mut Vec<Entry>) -> impl FnMut(&[u8], Arrival) {
    move |datagram, arrival| {
        bytes.extend_from_slice(datagram);
        entries.push(Entry::of(bytes, bytes.len() - datagram.len(), arrival));
    }
}
