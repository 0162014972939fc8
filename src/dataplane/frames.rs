//! Streams that follow each other on one connection (dataplane.md §2): what a side sends of a stream is split into frames,
//! each behind its length (two bytes, big-endian), and ends with an empty one. Its last word of a stream is a length that no
//! frame has.

pub(super) const HEAD_BYTES: usize = 2;
/// With its head three full records of TLS, which is what rustls takes at once.
pub(super) const FRAME_MAX_BYTES: usize = 3 * (16 << 10) - HEAD_BYTES;
pub(super) const END: [u8; HEAD_BYTES] = [0; HEAD_BYTES];
/// Behind the end: all that came was handed on.
pub(super) const DONE: [u8; HEAD_BYTES] = [0xff, 0xfe];
/// In place of the end or behind it: the stream was cut.
pub(super) const CUT: [u8; HEAD_BYTES] = [0xff, 0xff];

/// What the C library copies without `rep movsb`. On AMD's Zen 3 and 4 that takes up to thirty times as long where the copy
/// begins 1 to 31 bytes further into its page than the original, as it does behind a head. The kernel copies with it, too.
const PIECE_BYTES: usize = 2 << 10;

pub(super) fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len());
    bytes.chunks(PIECE_BYTES).for_each(|piece| out.extend_from_slice(piece));
}

/// What arrives, split into streams.
#[derive(Default)]
pub(super) struct Frames {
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

    /// Appends what `input` holds of the present stream to `out`.
    pub fn read(&mut self, input: &[u8], out: &mut Vec<u8>) {
        if !self.is_over() && !self.ahead.is_empty() {
            let ahead = std::mem::take(&mut self.ahead);
            self.split(&ahead, out);
        }
        self.split(input, out);
    }

    fn split(&mut self, mut input: &[u8], out: &mut Vec<u8>) {
        while !self.is_over() && !input.is_empty() {
            if self.left > 0 {
                let (bytes, rest) = input.split_at(self.left.min(input.len()));
                append(out, bytes);
                self.left -= bytes.len();
                input = rest;
                continue;
            }
            let Some((byte, rest)) = input.split_first() else { return };
            match self.half_length.take() {
                None => self.half_length = Some(*byte),
                Some(high) => match [high, *byte] {
                    END => self.ended = true,
                    DONE | CUT if self.is_owed => self.is_owed = false,
                    DONE | CUT if self.has_last_words => self.had_last_word = true,
                    length => self.left = u16::from_be_bytes(length).into(),
                },
            }
            input = rest;
        }
        self.ahead.extend_from_slice(input);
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
                frames.read(piece, &mut out);
                while frames.is_over() || (hurries && frames.is_ended()) {
                    read.push((std::mem::take(&mut out), frames.is_ended()));
                    frames.next_stream();
                    frames.read(&[], &mut out);
                }
            }
            prop_assert!(out.is_empty() && !frames.is_ahead(), "nothing is left");
            let sent = streams.into_iter().map(|(frames, ending)| (frames.concat(), ending != 1));
            prop_assert_eq!(read, sent.collect::<Vec<_>>());
        }
    }
}
