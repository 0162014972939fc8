//! Puts the received pieces of each sequence in order, and joins them to datagrams.

use super::{
    inbox::Arrival,
    sequences::{MEMORY_MAX_BYTES, PERSISTENCE_MAX},
};
use crate::packet::frame::Piece;
use arctic_core::model::Mono;
use std::{collections::BTreeMap, time::Duration};

/// A sequence is forgotten long after its sender has left it. The limit covers all that a sender can begin in that time.
const IDLE_MAX: Duration = PERSISTENCE_MAX.saturating_mul(4);
const SEQUENCES_MAX: usize = 16_384;
const DATAGRAM_MAX_BYTES: usize = u16::MAX as usize;
/// The pieces that have waited behind a gap are delivered in up to this many steps, each of at least this many pieces. A single
/// burst would overflow the receiver's socket.
const STEPS_MAX: usize = 64;
const STEP_MIN_PIECES: usize = 3;
const STEP: Duration = Duration::from_millis(1);

struct Held {
    data: Vec<u8>,
    is_first: bool,
    is_last: bool,
    arrival: Arrival,
    until: Mono,
}

impl Held {
    fn memory(&self) -> usize {
        self.data.len() + 2 * size_of::<Self>()
    }
}

#[derive(Default)]
struct Sequence {
    next: u64,
    held: BTreeMap<u64, Held>,
    held_bytes: usize,
    /// The number of pieces to deliver per step, how many more the current step may deliver, and when it ends.
    step_pieces: usize,
    credit: usize,
    step_ends: Mono,
    /// The pieces so far of the next datagram.
    begun: Option<(Vec<u8>, Arrival)>,
    used_at: Mono,
}

impl Sequence {
    fn memory(&self) -> usize {
        self.held_bytes + self.begun.as_ref().map_or(0, |(bytes, _)| bytes.len())
    }

    fn join(&mut self, piece: Piece<'_>, arrival: Arrival, deliver: &mut impl FnMut(&[u8], Arrival)) {
        let begun = self.begun.take().filter(|_| piece.number == self.next);
        self.next = piece.number + 1;
        if piece.is_first && piece.is_last {
            return deliver(piece.data, arrival);
        }
        let begun = if piece.is_first { Some((vec![], arrival)) } else { begun };
        let Some((mut bytes, before)) = begun.filter(|(bytes, _)| bytes.len() + piece.data.len() <= DATAGRAM_MAX_BYTES)
        else {
            return;
        };
        bytes.extend_from_slice(piece.data);
        if piece.is_last {
            deliver(&bytes, before.or(arrival));
        } else {
            self.begun = Some((bytes, before.or(arrival)));
        }
    }

    /// Delivers the held pieces that are next in order or have timed out, or all if `is_forced`. Returns when to call it again.
    fn release(&mut self, now: Mono, is_forced: bool, deliver: &mut impl FnMut(&[u8], Arrival)) -> Option<Mono> {
        self.step_pieces = if self.held.is_empty() { 0 } else { self.step_pieces.max(self.held.len() / STEPS_MAX) };
        if now >= self.step_ends {
            self.credit = self.step_pieces.max(STEP_MIN_PIECES);
            self.step_ends = now + STEP;
        }
        loop {
            let first = self.held.first_entry()?;
            if !is_forced && *first.key() != self.next && now < first.get().until {
                return Some(first.get().until);
            } else if !is_forced && self.credit == 0 {
                return Some(self.step_ends);
            }
            self.credit = self.credit.saturating_sub(1);
            let (number, held) = first.remove_entry();
            self.held_bytes -= held.memory();
            let Held { data, is_first, is_last, arrival, .. } = held;
            self.join(Piece { sequence: 0, number, is_first, is_last, data: &data }, arrival, deliver);
        }
    }
}

#[derive(Default)]
pub(super) struct Resequencer {
    sequences: BTreeMap<u64, Sequence>,
    /// An unknown sequence below this ID may have been forgotten, so its pieces could be duplicates.
    forgotten_to: u64,
    pub bytes: usize,
    /// Whether the host has no memory for further pieces that would have to wait.
    pub is_short: bool,
    /// How long a piece waits for those before it.
    pub gap_timeout: Duration,
    pub due: Option<Mono>,
    swept_at: Mono,
}

impl Resequencer {
    pub fn push(&mut self, now: Mono, piece: Piece<'_>, arrival: Arrival, mut deliver: impl FnMut(&[u8], Arrival)) {
        let is_full = self.is_short || self.bytes >= MEMORY_MAX_BYTES;
        if !self.sequences.contains_key(&piece.sequence)
            && (piece.sequence < self.forgotten_to || self.sequences.len() >= SEQUENCES_MAX)
        {
            return;
        }
        let sequence = self.sequences.entry(piece.sequence).or_default();
        if piece.number < sequence.next || sequence.held.contains_key(&piece.number) {
            return;
        }
        sequence.used_at = now;
        self.bytes -= sequence.memory();
        if piece.number == sequence.next {
            sequence.join(piece, arrival, &mut deliver);
        } else {
            // Take over the deadline of the next held piece, so that filling part of a gap does not extend the wait.
            let until =
                sequence.held.range(piece.number..).next().map_or(now + self.gap_timeout, |(_, later)| later.until);
            let held =
                Held { data: piece.data.to_vec(), is_first: piece.is_first, is_last: piece.is_last, arrival, until };
            sequence.held_bytes += held.memory();
            sequence.held.insert(piece.number, held);
            sequence.credit += 1;
        }
        let due = sequence.release(now, is_full, &mut deliver);
        sequence.begun.take_if(|_| self.bytes >= MEMORY_MAX_BYTES);
        self.due = self.due.into_iter().chain(due).min();
        self.bytes += sequence.memory();
    }

    pub fn handle_timeout(&mut self, now: Mono, mut deliver: impl FnMut(&[u8], Arrival)) {
        if self.due.is_none_or(|due| now < due) && now - self.swept_at < PERSISTENCE_MAX {
            return;
        }
        self.swept_at = now;
        self.due = self.sequences.values_mut().filter_map(|sequence| sequence.release(now, false, &mut deliver)).min();
        let forgotten = self.sequences.extract_if(.., |_, sequence| now - sequence.used_at > IDLE_MAX);
        self.forgotten_to = forgotten.fold(self.forgotten_to, |to, (id, _)| to.max(id + 1));
        self.bytes = self.sequences.values().map(Sequence::memory).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes a piece whose only byte is its number, and returns what that delivers.
    fn push(to: &mut Resequencer, ms: u64, sequence: u64, number: u8, [is_first, is_last]: [bool; 2]) -> Vec<Vec<u8>> {
        let (now, mut delivered) = (Mono::from_ms(ms), vec![]);
        let mut deliver = |datagram: &[u8], _| delivered.push(datagram.to_vec());
        to.gap_timeout = Duration::from_millis(500);
        to.handle_timeout(now, &mut deliver);
        to.push(
            now,
            Piece { sequence, number: number.into(), is_first, is_last, data: &[number] },
            Arrival::default(),
            deliver,
        );
        delivered
    }

    const WHOLE: [bool; 2] = [true; 2];

    #[test]
    fn a_gap_holds_up_only_its_own_sequence_and_nothing_arrives_twice() {
        let to = &mut Resequencer::default();
        assert!(push(to, 0, 1, 1, WHOLE).is_empty());
        assert_eq!(push(to, 0, 2, 0, WHOLE), [[0]]);
        assert_eq!(push(to, 100, 1, 0, WHOLE), [[0], [1]]);
        assert!([200, 60_000].iter().all(|ms| push(to, *ms, 1, 0, WHOLE).is_empty()));
        assert_eq!((to.bytes, to.sequences.len()), (0, 0));
    }

    #[test]
    fn a_filled_gap_does_not_release_everything_at_once() {
        let to = &mut Resequencer::default();
        (1..200).for_each(|number| assert!(push(to, number.into(), 1, number, WHOLE).is_empty()));
        let steps = Vec::from_iter((200..270).map(|ms| push(to, ms, 1, 0, WHOLE).len()));
        assert!(steps.iter().all(|count| *count < 10) && steps.iter().sum::<usize>() == 200, "{steps:?}");
    }

    #[test]
    fn a_gap_is_skipped_in_time_and_no_datagram_is_joined_across_it() {
        let to = &mut Resequencer::default();
        for (number, ends) in [(0, [true, false]), (3, [false, true]), (4, [true, false])] {
            assert!(push(to, 0, 1, number, ends).is_empty());
        }
        assert_eq!(to.due, Some(Mono::from_ms(500)));
        assert_eq!(push(to, 500, 1, 5, [false, true]), [[4, 5]]);
        to.is_short = true;
        assert_eq!(push(to, 500, 1, 9, WHOLE), [[9]]);
    }
}
