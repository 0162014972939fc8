//! Holds received datagrams until the caller takes them, and joins those that were split.

use super::{resequencer::Resequencer, sequences::MEMORY_MAX_BYTES};
use crate::{
    iptun::packet::Ecn,
    packet::frame::{Fragment, Frame},
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The limits on what waits for the caller, who normally takes everything after each batch of packets.
const WAITING_MAX_BYTES: usize = 8 << 20;
const WAITING_MAX: usize = 1 << 16;
/// The memory that an empty inbox keeps.
const KEPT_BYTES: usize = 1 << 20;
/// The limits on the number and the age of fragments that wait for the rest of their datagram.
const PARTS_MAX: usize = 256;
const PART_AGE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Default)]
pub(super) struct Arrival {
    pub is_repaired: bool,
    pub is_marked: bool,
}

impl Arrival {
    /// Returns the arrival of a datagram that has these two parts.
    pub fn or(self, other: Self) -> Self {
        Self { is_repaired: self.is_repaired || other.is_repaired, is_marked: self.is_marked || other.is_marked }
    }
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
    /// Where each datagram ends in `bytes`.
    ends: Vec<(usize, Arrival)>,
    parts: VecDeque<Part>,
    pub resequencer: Resequencer,
    pub dropped: u64,
}

impl Inbox {
    pub fn push(&mut self, now: Mono, frame: &Frame<'_>, arrival: Arrival) {
        let is_full = self.bytes.len() >= WAITING_MAX_BYTES || self.ends.len() >= WAITING_MAX;
        match *frame {
            Frame::Datagram(_) | Frame::Fragment(_) if is_full => self.dropped += 1,
            Frame::Datagram(datagram) => append_to(&mut self.bytes, &mut self.ends)(datagram, arrival),
            Frame::Fragment(fragment) => self.push_fragment(now, fragment, arrival),
            Frame::Piece(_) if self.bytes.len() >= WAITING_MAX_BYTES + MEMORY_MAX_BYTES => self.dropped += 1,
            Frame::Piece(piece) if !piece.data.is_empty() => {
                self.resequencer.push(now, piece, arrival, append_to(&mut self.bytes, &mut self.ends))
            }
            _ => {}
        }
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.resequencer.handle_timeout(now, append_to(&mut self.bytes, &mut self.ends));
    }

    fn push_fragment(&mut self, now: Mono, fragment: Fragment<'_>, mut arrival: Arrival) {
        while self.parts.pop_front_if(|part| now - part.arrived > PART_AGE_MAX).is_some() {}
        let Fragment { id, index, count, data } = fragment;
        let datagram = (id, count);
        let find = |index| self.parts.iter().rfind(|part| (part.datagram, part.index) == (datagram, index));
        if (0..count).any(|other| other != index && find(other).is_none()) {
            if self.parts.len() == PARTS_MAX {
                self.parts.pop_front();
            }
            return self.parts.push_back(Part { datagram, index, data: data.to_vec(), arrived: now, arrival });
        }
        for part in (0..count).map(find) {
            self.bytes.extend_from_slice(part.map_or(data, |part| &part.data));
            arrival = part.map_or(arrival, |part| part.arrival.or(arrival));
        }
        self.ends.push((self.bytes.len(), arrival));
        self.parts.retain(|part| part.datagram != datagram);
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the waiting datagrams without the first `count`.
    pub fn after(&self, count: usize) -> impl Iterator<Item = &[u8]> {
        let start = |at: usize| at.checked_sub(1).map_or(0, |before| self.ends[before].0);
        (count..self.len()).map(move |at| &self.bytes[start(at)..self.ends[at].0])
    }

    pub fn take(&mut self, mut each: impl FnMut(&mut [u8], bool)) {
        let mut start = 0;
        for (end, arrival) in self.ends.drain(..) {
            let packet = &mut self.bytes[start..end];
            if arrival.is_marked {
                Ecn::CongestionExperienced.apply_to(packet);
            }
            each(packet, arrival.is_repaired);
            start = end;
        }
        self.bytes.clear();
        // A gap that is filled can release many megabytes at once.
        self.bytes.shrink_to(KEPT_BYTES);
    }
}

fn append_to(bytes: &mut Vec<u8>, ends: &mut Vec<(usize, Arrival)>) -> impl FnMut(&[u8], Arrival) {
    move |datagram, arrival| {
        bytes.extend_from_slice(datagram);
        ends.push((bytes.len(), arrival));
    }
}
