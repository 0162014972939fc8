//! Streams that follow each other on one connection (dataplane.md §2): what a side sends of a stream is split into frames,
//! each behind its length (two bytes, big-endian), and ends with an empty one. Its last word of a stream is a length that no
//! frame has.

use super::tls::CONTENT_MAX_BYTES;

pub(crate) const HEAD_BYTES: usize = 2;
/// As many full records of TLS as a head can tell.
pub(crate) const FRAME_MAX_BYTES: usize = 3 * CONTENT_MAX_BYTES;
pub(crate) const END: [u8; HEAD_BYTES] = [0; HEAD_BYTES];
/// Behind the end: all that came was handed on.
pub(crate) const DONE: [u8; HEAD_BYTES] = [0xff, 0xfe];
/// In place of the end or behind it: the stream was cut.
pub(crate) const CUT: [u8; HEAD_BYTES] = [0xff, 0xff];

/// What arrives, split into streams.
#[derive(Default)]
pub(crate) struct Frames {
    /// Whether the peer says a last word. Where it does not, a stream is over with its end.
    has_last_words: bool,
    /// The first byte of a length whose second one has not come.
    half_length: Option<u8>,
    /// Bytes of the present frame that have not come.
    left: usize,
    ended: bool,
    had_last_word: bool,
    /// The last word of the stream before has still to come.
    is_owed: bool,
    /// What came behind the present stream belongs to the next one.
    ahead: Vec<u8>,
}

impl Frames {
    pub fn new(has_last_words: bool) -> Self {
        Self { has_last_words, ..Self::default() }
    }

    pub fn has_last_words(&self) -> bool {
        self.has_last_words
    }

    pub fn head(bytes: usize) -> [u8; HEAD_BYTES] {
        debug_assert!((1..=FRAME_MAX_BYTES).contains(&bytes));
        (bytes as u16).to_be_bytes()
    }

    /// Whether the peer has ended its direction in order.
    pub fn is_ended(&self) -> bool {
        self.ended
    }

    /// Whether nothing more of the present stream comes.
    pub fn is_over(&self) -> bool {
        if self.has_last_words { self.had_last_word } else { self.ended }
    }

    /// Whether something of the next stream is there already.
    pub fn is_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// From here on what arrives is the next stream's.
    pub fn next_stream(&mut self) {
        self.is_owed = self.has_last_words && !self.had_last_word;
        (self.ended, self.had_last_word) = (false, false);
    }

    /// Writes what came of the present stream before its time to `out`; how many bytes that is.
    pub fn take_ahead(&mut self, out: &mut [u8]) -> usize {
        if self.is_over() {
            return 0;
        }
        let ahead = std::mem::take(&mut self.ahead);
        out[..ahead.len()].copy_from_slice(&ahead);
        self.strip(&mut out[..ahead.len()])
    }

    /// Leaves the bytes of the present stream at the beginning of what has arrived; how many they are.
    pub fn strip(&mut self, arrived: &mut [u8]) -> usize {
        let (mut at, mut kept) = (0, 0);
        while !self.is_over() && at < arrived.len() {
            if self.left > 0 {
                let bytes = self.left.min(arrived.len() - at);
                if at != kept {
                    arrived.copy_within(at..at + bytes, kept);
                }
                (at, kept, self.left) = (at + bytes, kept + bytes, self.left - bytes);
                continue;
            }
            match self.half_length.take() {
                None => self.half_length = Some(arrived[at]),
                Some(high) => match [high, arrived[at]] {
                    END => self.ended = true,
                    DONE | CUT if self.is_owed => self.is_owed = false,
                    DONE | CUT if self.has_last_words => self.had_last_word = true,
                    length => self.left = u16::from_be_bytes(length).into(),
                },
            }
            at += 1;
        }
        self.ahead.extend_from_slice(&arrived[at..]);
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    const ENDINGS: [&[&[u8]]; 3] = [&[&END, &DONE], &[&CUT], &[&END, &CUT]];

    proptest! {
        #[test]
        fn streams_come_apart_however_their_bytes_arrive(
            streams in vec((vec(vec(any::<u8>(), 1..50), 0..6), 0..ENDINGS.len()), 1..5),
            pieces in vec(1..40usize, 1..20),
            hurries: bool,
        ) {
            let mut wire = vec![];
            for (frames, ending) in &streams {
                for frame in frames {
                    wire.extend(Frames::head(frame.len()));
                    wire.extend(frame);
                }
                wire.extend(ENDINGS[*ending].concat());
            }
            let (mut frames, mut out, mut read) = (Frames::new(true), vec![], vec![]);
            let mut pieces = pieces.iter().cycle();
            let mut rest = &wire[..];
            while !rest.is_empty() {
                let (piece, later) = rest.split_at((*pieces.next().unwrap()).min(rest.len()));
                rest = later;
                let mut space = [0; 64];
                space[..piece.len()].copy_from_slice(piece);
                let bytes = frames.strip(&mut space[..piece.len()]);
                out.extend(&space[..bytes]);
                while frames.is_over() || (hurries && frames.is_ended()) {
                    read.push((std::mem::take(&mut out), frames.is_ended()));
                    frames.next_stream();
                    let bytes = frames.take_ahead(&mut space);
                    out.extend(&space[..bytes]);
                }
            }
            prop_assert!(out.is_empty() && !frames.is_ahead(), "nothing is left");
            let sent = streams.into_iter().map(|(frames, ending)| (frames.concat(), ending != 1));
            prop_assert_eq!(read, sent.collect::<Vec<_>>());
        }
    }
}
