//! Puts the received pieces of each sequence in order, and joins them to datagrams.

use super::{
    BRIEF_WAIT,
    behaviour::Order,
    inbox::Arrival,
    sequences::{MEMORY_MAX_BYTES, PERSISTENCE_MAX, SEQUENCES_MAX, persistence},
};
use crate::{congestion::TIMER, iptun::parity::COVERAGE, packet::frame::Piece};
use arctic_core::model::Mono;
use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

/// The pieces that have waited behind a gap are delivered in up to this many steps, each of at least this many pieces. A single
/// burst would overflow the receiver's socket.
const STEPS_MAX: usize = 64;
const STEP_MIN_PIECES: usize = 3;
/// An unused sequence is forgotten after this time, or sooner if there are too many.
const UNUSED_KEPT_FOR: Duration = Duration::from_secs(30);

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

/// Consecutive pieces of one datagram.
struct Run {
    numbers: std::ops::Range<u64>,
    data: Vec<u8>,
    is_first: bool,
    is_last: bool,
    arrival: Arrival,
}

impl Run {
    fn of(Piece { number, is_first, is_last, data, .. }: Piece<'_>, arrival: Arrival) -> Self {
        Self { numbers: number..number + 1, data: data.to_vec(), is_first, is_last, arrival }
    }

    fn precedes(&self, number: u64, is_first: bool, bytes: usize) -> bool {
        self.numbers.end == number && !self.is_last && !is_first && self.data.len() + bytes <= u16::MAX.into()
    }

    fn extend(&mut self, end: u64, data: &[u8], is_last: bool, arrival: Arrival) {
        self.data.extend_from_slice(data);
        (self.numbers.end, self.is_last, self.arrival) = (end, is_last, self.arrival.or(arrival));
    }
}

#[derive(Default)]
struct Sequence {
    is_brief: bool,
    next: u64,
    held: BTreeMap<u64, Held>,
    held_bytes: usize,
    /// The number of pieces to deliver per step, how many more the current step may deliver, and when it ends.
    step_pieces: usize,
    credit: usize,
    step_ends: Mono,
    /// The latest incomplete datagrams. In a brief sequence, a piece that has missed its turn can still complete one.
    begun: VecDeque<Run>,
    used_at: Mono,
}

impl Sequence {
    fn memory(&self) -> usize {
        self.held_bytes + self.begun.iter().map(|run| run.data.len()).sum::<usize>()
    }

    fn join(&mut self, piece: Piece<'_>, arrival: Arrival, deliver: &mut impl FnMut(&[u8], Arrival)) {
        self.next = self.next.max(piece.number + 1);
        let arrival = Arrival { order: Some(if self.is_brief { Order::Brief } else { Order::Reliable }), ..arrival };
        if piece.is_first && piece.is_last {
            return deliver(piece.data, arrival);
        }
        let before = self.begun.iter().rposition(|run| run.precedes(piece.number, piece.is_first, piece.data.len()));
        let mut run = match before.and_then(|at| self.begun.remove(at)) {
            Some(mut run) => {
                run.extend(piece.number + 1, piece.data, piece.is_last, arrival);
                run
            }
            None => Run::of(piece, arrival),
        };
        let after = self.begun.iter().position(|rest| run.precedes(rest.numbers.start, rest.is_first, rest.data.len()));
        if let Some(rest) = after.and_then(|at| self.begun.remove(at)) {
            run.extend(rest.numbers.end, &rest.data, rest.is_last, rest.arrival);
        }
        if run.is_first && run.is_last {
            return deliver(&run.data, run.arrival);
        }
        if self.begun.len() >= if self.is_brief { COVERAGE as usize } else { 1 } {
            self.begun.pop_front();
        }
        self.begun.push_back(run);
    }

    /// Delivers the held pieces that are next in order or have timed out, or all if `is_forced`. Returns when to call it again.
    fn release(&mut self, now: Mono, is_forced: bool, deliver: &mut impl FnMut(&[u8], Arrival)) -> Option<Mono> {
        self.step_pieces = if self.held.is_empty() { 0 } else { self.step_pieces.max(self.held.len() / STEPS_MAX) };
        if now >= self.step_ends {
            self.credit = self.step_pieces.max(STEP_MIN_PIECES);
            self.step_ends = now + TIMER;
        }
        loop {
            let first = self.held.first_entry()?;
            if !is_forced && *first.key() != self.next && now < first.get().until {
                return Some(first.get().until);
            } else if !is_forced && !self.is_brief && self.credit == 0 {
                return Some(self.step_ends);
            }
            self.credit = self.credit.saturating_sub(1);
            let (number, held) = first.remove_entry();
            self.held_bytes -= held.memory();
            let Held { data, is_first, is_last, arrival, .. } = held;
            self.join(
                Piece { sequence: 0, number, is_brief: self.is_brief, is_first, is_last, data: &data },
                arrival,
                deliver,
            );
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
    /// How long a piece of a download waits for those before it.
    pub gap_timeout: Duration,
    pub due: Option<Mono>,
    swept_at: Mono,
}

impl Resequencer {
    pub(crate) fn push(
        &mut self,
        now: Mono,
        piece: Piece<'_>,
        arrival: Arrival,
        mut deliver: impl FnMut(&[u8], Arrival),
    ) {
        let is_full = self.is_short || self.bytes >= MEMORY_MAX_BYTES;
        // Each flow may begin a sequence of either order in the shortest persistence, and a crowded table keeps one for at most
        // three times the longest. So only a sender that breaks the rules reaches this limit.
        let most = 2 * SEQUENCES_MAX * (4 * PERSISTENCE_MAX).div_duration_f32(persistence(Duration::ZERO)) as usize;
        let may_be_duplicate = piece.sequence < self.forgotten_to && !piece.is_brief;
        if !self.sequences.contains_key(&piece.sequence) && (may_be_duplicate || self.sequences.len() >= most) {
            return;
        }
        let sequence = self
            .sequences
            .entry(piece.sequence)
            .or_insert_with(|| Sequence { is_brief: piece.is_brief, ..Sequence::default() });
        // A brief piece is sent only once, so a late one is no duplicate.
        if (piece.number < sequence.next && !sequence.is_brief) || sequence.held.contains_key(&piece.number) {
            return;
        }
        sequence.used_at = now;
        self.bytes -= sequence.memory();
        if piece.number <= sequence.next {
            sequence.join(piece, arrival, &mut deliver);
        } else {
            let wait = match sequence.is_brief {
                true if arrival.has_parity => BRIEF_WAIT,
                true => Duration::ZERO,
                false => self.gap_timeout,
            };
            // Take over the deadline of the next held piece, so that filling part of a gap does not extend the wait.
            let until = sequence.held.range(piece.number..).next().map_or(now + wait, |(_, later)| later.until);
            let held =
                Held { data: piece.data.to_vec(), is_first: piece.is_first, is_last: piece.is_last, arrival, until };
            sequence.held_bytes += held.memory();
            sequence.held.insert(piece.number, held);
            sequence.credit += 1;
        }
        let due = sequence.release(now, is_full, &mut deliver);
        if self.bytes >= MEMORY_MAX_BYTES {
            sequence.begun.clear();
        }
        self.due = self.due.into_iter().chain(due).min();
        self.bytes += sequence.memory();
    }

    pub(crate) fn handle_timeout(&mut self, now: Mono, mut deliver: impl FnMut(&[u8], Arrival)) {
        if self.due.is_none_or(|due| now < due) && now - self.swept_at < PERSISTENCE_MAX {
            return;
        }
        self.swept_at = now;
        self.due = self.sequences.values_mut().filter_map(|sequence| sequence.release(now, false, &mut deliver)).min();
        let kept_for = if self.sequences.len() > SEQUENCES_MAX { 2 * PERSISTENCE_MAX } else { UNUSED_KEPT_FOR };
        let forgotten = self.sequences.extract_if(.., |_, sequence| now - sequence.used_at > kept_for);
        self.forgotten_to = forgotten.fold(self.forgotten_to, |to, (id, _)| to.max(id + 1));
        self.bytes = self.sequences.values().map(Sequence::memory).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pushes a piece whose only byte is its number, and returns what that delivers. Every ninth sequence is brief.
    fn push(to: &mut Resequencer, ms: u64, sequence: u64, number: u8, [is_first, is_last]: [bool; 2]) -> Vec<Vec<u8>> {
        let (now, mut delivered) = (Mono::from_ms(ms), vec![]);
        let mut deliver = |datagram: &[u8], _| delivered.push(datagram.to_vec());
        to.gap_timeout = Duration::from_millis(500);
        to.handle_timeout(now, &mut deliver);
        to.push(
            now,
            Piece {
                sequence,
                number: number.into(),
                is_brief: sequence.is_multiple_of(9),
                is_first,
                is_last,
                data: &[number],
            },
            Arrival { has_parity: true, ..Arrival::default() },
            deliver,
        );
        delivered
    }

    #[test]
    fn a_brief_sequence_skips_a_gap_soon_and_still_delivers_what_comes_late() {
        let to = &mut Resequencer::default();
        for (number, ends) in [(1, [true, false]), (3, [false, true]), (4, [true; 2])] {
            assert!(push(to, 0, 9, number, ends).is_empty());
        }
        assert_eq!(push(to, 20, 9, 5, [true; 2]), [[4], [5]]);
        assert_eq!(push(to, 30, 9, 0, [true; 2]), [[0]]);
        assert_eq!(push(to, 30, 9, 2, [false; 2]), [[1, 2, 3]]);
        assert_eq!(to.bytes, 0);
    }

    #[test]
    fn a_gap_holds_up_only_its_own_sequence_and_nothing_arrives_twice() {
        let to = &mut Resequencer::default();
        assert!(push(to, 0, 1, 1, [true; 2]).is_empty());
        assert_eq!(push(to, 0, 2, 0, [true; 2]), [[0]]);
        assert_eq!(push(to, 100, 1, 0, [true; 2]), [[0], [1]]);
        assert!([200, 60_000].iter().all(|ms| push(to, *ms, 1, 0, [true; 2]).is_empty()));
        assert_eq!((to.bytes, to.sequences.len()), (0, 0));
    }

    #[test]
    fn short_flows_never_fill_the_table_and_a_forgotten_brief_sequence_goes_on() {
        let to = &mut Resequencer::default();
        // Each flow that the sender admits begins two sequences in half a second.
        for id in 1..40 * 4 * SEQUENCES_MAX as u64 {
            assert_eq!(push(to, id * 250 / SEQUENCES_MAX as u64, id, 0, [true; 2]), [[0]], "{id}");
        }
        assert!(push(to, 40_000, 9, 1, [true; 2]).is_empty());
        assert_eq!(push(to, 40_020, 9, 2, [true; 2]), [[1], [2]]);
    }

    #[test]
    fn a_filled_gap_does_not_release_everything_at_once() {
        let to = &mut Resequencer::default();
        (1..200).for_each(|number| assert!(push(to, number.into(), 1, number, [true; 2]).is_empty()));
        let steps = Vec::from_iter((200..270).map(|ms| push(to, ms, 1, 0, [true; 2]).len()));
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
        assert_eq!(push(to, 500, 1, 9, [true; 2]), [[9]]);
    }
}
