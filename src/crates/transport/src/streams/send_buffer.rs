//! The bytes that a stream has yet to see acknowledged.

use super::stream::Spare;
use bytes::{Buf, Bytes};
use std::{collections::VecDeque, ops::Range};

/// Sharing a smaller piece would cost more than copying it.
pub(super) const SHARED_MIN_BYTES: usize = 8 << 10;

/// Most writers' bytes are copied. A writer that keeps its bytes anyway, as a burst of early ACKs does, shares them instead.
#[derive(Default)]
pub(super) struct SendBuffer {
    /// These come first.
    shared: Option<Box<Shared>>,
    pub copied: VecDeque<u8>,
}

#[derive(Default)]
struct Shared {
    /// Each piece with the position of its end.
    pieces: VecDeque<(usize, Bytes)>,
    /// The positions of all pieces. They count from the first byte that was shared, and wrap around on a 32-bit host.
    start: usize,
    end: usize,
}

impl Shared {
    fn len(&self) -> usize {
        self.end.wrapping_sub(self.start)
    }

    fn push(&mut self, piece: Bytes) {
        self.end = self.end.wrapping_add(piece.len());
        self.pieces.push_back((self.end, piece));
    }

    /// Returns the pieces that overlap a range of the buffer, each with the part of it that does.
    fn parts(&self, range: Range<usize>) -> impl Iterator<Item = (&Bytes, Range<usize>)> {
        let first = self.pieces.partition_point(|(end, _)| end.wrapping_sub(self.start) <= range.start);
        self.pieces.range(first..).map_while(move |(end, piece)| {
            let begins = end.wrapping_sub(self.start) - piece.len();
            (begins < range.end)
                .then(|| (piece, range.start.saturating_sub(begins)..piece.len().min(range.end - begins)))
        })
    }
}

impl SendBuffer {
    fn shared_len(&self) -> usize {
        self.shared.as_ref().map_or(0, |shared| shared.len())
    }

    pub(super) fn len(&self) -> usize {
        self.shared_len() + self.copied.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn push_copy(&mut self, data: &[u8], spare: &mut Spare) {
        spare.fill(&mut self.copied);
        self.copied.extend(data);
    }

    pub(super) fn push_shared(&mut self, data: Bytes) {
        let shared = self.shared.get_or_insert_default();
        if !self.copied.is_empty() {
            shared.push(Bytes::copy_from_slice(self.copied.make_contiguous()));
            self.copied.clear();
        }
        shared.push(data);
    }

    /// Forgets the first bytes.
    pub(super) fn advance(&mut self, mut bytes: usize) {
        if let Some(shared) = &mut self.shared {
            while let Some((_, first)) = shared.pieces.front_mut().filter(|_| bytes > 0) {
                let taken = bytes.min(first.len());
                first.advance(taken);
                shared.start = shared.start.wrapping_add(taken);
                shared.pieces.pop_front_if(|(_, rest)| rest.is_empty());
                bytes -= taken;
            }
        }
        self.shared.take_if(|shared| shared.pieces.is_empty());
        self.copied.drain(..bytes);
    }

    /// Calls `work` with the consecutive slices of a range.
    pub(super) fn for_each_slice(&self, range: Range<usize>, mut work: impl FnMut(&[u8])) {
        if let Some(shared) = &self.shared {
            shared.parts(range.clone()).for_each(|(piece, part)| work(&piece[part]));
        }

        let (from, to) = (range.start.saturating_sub(self.shared_len()), range.end.saturating_sub(self.shared_len()));
        let (front, back) = self.copied.as_slices();
        let split = front.len();
        work(&front[from.min(split)..to.min(split)]);
        work(&back[from.max(split) - split..to.max(split) - split]);
    }

    /// Returns the shared pieces with which a range begins. If possible, they end with a whole large one, because the
    /// receiver must copy a writer's message that is split.
    pub(super) fn share(&self, range: Range<usize>) -> Vec<Bytes> {
        let mut parts = Vec::from_iter(self.shared.iter().flat_map(|shared| shared.parts(range.clone())));
        let is_good_end =
            |(piece, part): &(&Bytes, Range<usize>)| piece.len() >= SHARED_MIN_BYTES && part.end == piece.len();
        if let Some(last) = parts.iter().rposition(is_good_end) {
            parts.truncate(last + 1);
        }
        parts.into_iter().map(|(piece, part)| piece.slice(part)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn copied_and_shared_bytes_stay_in_their_order(
            steps in proptest::collection::vec((0..4u8, 1..30_000usize, 0..60_000usize), 1..30),
        ) {
            let (mut buffer, mut expected, mut spare) = (SendBuffer::default(), Vec::<u8>::new(), Spare::default());
            for (number, (kind, length, from)) in steps.into_iter().enumerate() {
                let data = Vec::from_iter((0..length).map(|at| (at / 7 + number) as u8));
                match kind {
                    0 => buffer.advance(expected.drain(..length.min(expected.len())).count()),
                    1 => buffer.push_copy(&data, &mut spare),
                    _ => buffer.push_shared(data.clone().into()),
                }
                expected.extend(data.iter().filter(|_| kind != 0));

                let range = from.min(expected.len())..(from + 2 * length).min(expected.len());
                let mut found = vec![];
                buffer.for_each_slice(range.clone(), |slice| found.extend_from_slice(slice));
                prop_assert!(buffer.len() == expected.len() && found == expected[range.clone()]);
                prop_assert!(found.starts_with(&buffer.share(range).concat()));
            }
        }
    }
}
