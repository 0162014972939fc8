//! The framing that lets consecutive streams share one connection (dataplane.md §2). A stream's data is split into
//! frames, each preceded by a two-byte big-endian length, and ends with an empty frame. Each side then finishes the
//! stream with a *final frame*: a reserved length, `DONE` or `CUT`.

use super::tls::CONTENT_MAX_BYTES;

pub(crate) const HEAD_BYTES: usize = 2;
/// The maximum size in bytes of a data frame of the `tcp` transport: as many full TLS records as the frame's 16-bit
/// length field can cover.
pub(crate) const FRAME_MAX_BYTES: usize = 3 * CONTENT_MAX_BYTES;
pub(crate) const END: [u8; HEAD_BYTES] = [0; HEAD_BYTES];
/// The frame that finishes a stream cleanly. It follows the end-of-data frame (`END`), and confirms that all received
/// data was passed on to the client or server.
pub(crate) const DONE: [u8; HEAD_BYTES] = [0xff, 0xfe];
/// The frame that finishes an aborted stream. It replaces or follows the end-of-data frame (`END`).
pub(crate) const CUT: [u8; HEAD_BYTES] = [0xff, 0xff];

/// Parses received bytes into frames and streams.
#[derive(Default)]
pub(crate) struct Frames {
    /// The first byte of a frame's two-byte length field, while the second byte has not arrived yet.
    half_length: Option<u8>,
    /// The number of bytes of the current frame that have not arrived yet.
    left: usize,
    ended: bool,
    saw_final_frame: bool,
    /// Whether the frame that finishes the previous stream on this connection (`DONE` or `CUT`) has not arrived yet.
    is_owed: bool,
    /// Bytes that arrived after the current stream and belong to the next stream.
    ahead: Vec<u8>,
}

impl Frames {
    pub(crate) fn head(bytes: usize) -> [u8; HEAD_BYTES] {
        debug_assert!((1..=FRAME_MAX_BYTES).contains(&bytes));
        (bytes as u16).to_be_bytes()
    }

    /// Returns whether the peer has cleanly ended its direction of the stream.
    pub(crate) fn is_ended(&self) -> bool {
        self.ended
    }

    /// Returns whether the peer will send nothing more for the current stream.
    pub(crate) fn is_over(&self) -> bool {
        self.saw_final_frame
    }

    /// Returns whether bytes of the next stream have already arrived.
    pub(crate) fn is_ahead(&self) -> bool {
        !self.ahead.is_empty()
    }

    pub(crate) fn next_stream(&mut self) {
        self.is_owed = !self.saw_final_frame;
        self.ended = false;
        self.saw_final_frame = false;
    }

    /// Writes to `out` the current stream's data that was received together with the end of the previous stream.
    /// Returns the number of bytes written.
    pub(crate) fn take_ahead(&mut self, out: &mut [u8]) -> usize {
        if self.is_over() {
            return 0;
        }
        let ahead = std::mem::take(&mut self.ahead);
        out[..ahead.len()].copy_from_slice(&ahead);
        self.strip(&mut out[..ahead.len()])
    }

    /// Removes the framing in place, so that the current stream's data is at the start of `arrived`. Returns the length
    /// of that data.
    pub(crate) fn strip(&mut self, arrived: &mut [u8]) -> usize {
        let (mut at, mut kept) = (0, 0);
        while !self.is_over() && at < arrived.len() {
            if self.left > 0 {
                let bytes = self.left.min(arrived.len() - at);
                if at != kept {
                    arrived.copy_within(at..at + bytes, kept);
                }
                at += bytes;
                kept += bytes;
                self.left -= bytes;
                continue;
            }
            match self.half_length.take() {
                None => self.half_length = Some(arrived[at]),
                Some(high) => match [high, arrived[at]] {
                    END => self.ended = true,
                    DONE | CUT if self.is_owed => self.is_owed = false,
                    DONE | CUT => self.saw_final_frame = true,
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
        fn streams_are_separated_correctly_however_the_bytes_are_split(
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
            let (mut frames, mut out, mut read) = (Frames::default(), vec![], vec![]);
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
