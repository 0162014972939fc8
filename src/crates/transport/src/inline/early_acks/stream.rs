//! What the stream of a burst carries. All numbers are big-endian.
//!
//! | Message | Sent by | Format |
//! |---|---|---|
//! | [`Opening`] | The sender's agent, first | `has_stamps:u8`, then for the sender and the receiver `ack:u32 window:u16 scale:u8 stamp:u32 tos:u8 hop_limit:u8` |
//! | [`Record`] | The sender's agent | `length:u16 seq:u32 flags:u8 urgent:u16 stamp:u32 tos:u8 hop_limit:u8 packet_data_max:u16 data` |
//! | [`Progress`] | The receiver's agent | `ack:u32 window:u16 stamp:u32` |

use super::view::End;
use crate::inline::segment::{FIN, Head, PSH, Segment, Seq, Stamps, URG};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The flags that belong to a segment's data.
const DATA_FLAGS: u8 = FIN | PSH | URG;
/// The largest window scale (RFC 7323 §2.3).
pub(super) const SCALE_MAX: u8 = 14;

/// What the receiver's agent needs to feed a burst, even if it has not seen the handshake.
pub(super) struct Opening {
    pub has_stamps: bool,
    pub sender: End,
    pub receiver: End,
}

impl Opening {
    pub(super) const BYTES: usize = 27;

    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![self.has_stamps.into()];
        for end in [self.sender, self.receiver] {
            out.put_u32(end.ack.0);
            out.put_u16(end.window);
            out.put_u8(end.scale);
            out.put_u32(end.stamp.0);
            out.extend([end.tos, end.hop_limit]);
        }
        out.into()
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let has_stamps = bytes.len() >= Self::BYTES && bytes[0] != 0;
        bytes = bytes.get(1..Self::BYTES)?;
        let [sender, receiver] = [(); 2].map(|()| End {
            next: Seq::default(),
            ack: Seq(bytes.get_u32()),
            window: bytes.get_u16(),
            scale: bytes.get_u8().min(SCALE_MAX),
            stamp: Seq(bytes.get_u32()),
            tos: bytes.get_u8(),
            hop_limit: bytes.get_u8(),
        });
        Some(Self { has_stamps, sender, receiver })
    }
}

/// A segment that an agent holds. Its head lacks the acknowledgement and the window, which would be stale on delivery.
#[derive(Clone)]
pub(super) struct Record {
    pub head: Head,
    /// The encoded head, followed by the data unless that is in `shared`.
    start: Bytes,
    shared: Bytes,
}

impl Record {
    const HEAD_BYTES: usize = 17;
    /// What a record takes in its queues and its allocation, besides its bytes.
    const OVERHEAD_BYTES: usize = 128;

    pub(super) fn of(Segment { head, data, buffer, .. }: &Segment<'_>) -> Self {
        let shared = buffer.map(|buffer| buffer.slice_ref(data)).unwrap_or_default();
        let copied = &data[shared.len()..];

        let mut out = Vec::with_capacity(Self::HEAD_BYTES + copied.len());
        out.put_u16(data.len() as u16);
        out.put_u32(head.seq.0);
        out.put_u8(head.flags);
        out.put_u16(head.urgent);
        out.put_u32(head.stamps.unwrap_or_default().own.0);
        out.extend([head.tos, head.hop_limit]);
        out.put_u16(head.packet_data_max);
        out.put_slice(copied);
        Self { shared, ..Self::decode(out.into()) }
    }

    /// Returns the record's bytes in the stream.
    pub(super) fn encoded(&self) -> impl Iterator<Item = Bytes> {
        [&self.start, &self.shared].into_iter().filter(|piece| !piece.is_empty()).cloned()
    }

    /// Returns how much follows the start of a record, up to the end of the next record's head.
    pub(super) fn bytes_after(start: &[u8]) -> usize {
        let data_bytes = start.first_chunk().map_or(0, |length| usize::from(u16::from_be_bytes(*length)));
        (2 * Self::HEAD_BYTES + data_bytes).saturating_sub(start.len())
    }

    /// Returns how much the start of a record lacks, as far as that shows it.
    pub(super) fn missing_bytes(start: &[u8]) -> usize {
        Self::bytes_after(start).saturating_sub(Self::HEAD_BYTES)
    }

    /// Removes the first record from what has arrived, if that is complete. Both kinds of buffer give it up without a copy.
    pub(super) fn split_from(arrived: &mut impl Buf) -> Option<Self> {
        let bytes = Self::HEAD_BYTES + usize::from(u16::from_be_bytes(*arrived.chunk().first_chunk()?));
        (arrived.remaining() >= bytes).then(|| Self::decode(arrived.copy_to_bytes(bytes)))
    }

    /// Removes a record whose head has arrived alone, if all its data follows in `bytes`.
    pub(super) fn join(head: &mut BytesMut, bytes: &mut Bytes) -> Option<Self> {
        let data_bytes = Some(Self::missing_bytes(head))
            .filter(|missing| head.len() == Self::HEAD_BYTES && *missing <= bytes.len())?;
        Some(Self { shared: bytes.split_to(data_bytes), ..Self::decode(Bytes::copy_from_slice(&head.split())) })
    }

    fn decode(encoded: Bytes) -> Self {
        let mut fields = &encoded[2..];
        let head = Head {
            seq: Seq(fields.get_u32()),
            flags: fields.get_u8() & DATA_FLAGS,
            urgent: fields.get_u16(),
            stamps: Some(Stamps { own: Seq(fields.get_u32()), echo: Seq::default() }),
            tos: fields.get_u8(),
            hop_limit: fields.get_u8(),
            packet_data_max: fields.get_u16(),
            ..Head::default()
        };
        Self { head, start: encoded, shared: Bytes::new() }
    }

    pub(super) fn data(&self) -> &[u8] {
        if self.shared.is_empty() { &self.start[Self::HEAD_BYTES..] } else { &self.shared }
    }

    /// Returns the memory that the record takes.
    pub(super) fn cost(&self) -> usize {
        self.start.len() + self.shared.len() + Self::OVERHEAD_BYTES
    }

    pub(super) fn stamp(&self) -> Seq {
        self.head.stamps.unwrap_or_default().own
    }

    pub(super) fn data_end(&self) -> Seq {
        self.head.seq + self.data().len()
    }

    pub(super) fn end(&self) -> Seq {
        self.data_end() + usize::from(self.head.has(FIN))
    }

    /// Returns the segment that has at most `bytes` of the data from the sequence number `from` on.
    pub(super) fn part(&self, from: Seq, bytes: usize) -> Segment<'_> {
        let skipped = from.beyond(self.head.seq).min(self.data().len());
        let rest = &self.data()[skipped..];
        let mut head = Head { seq: self.head.seq + skipped, ..self.head };
        if bytes < rest.len() {
            head.flags &= !(FIN | PSH);
        }

        // The urgent pointer counts from the segment's first byte.
        head.urgent = head.urgent.saturating_sub(skipped as u16);
        if head.urgent == 0 {
            head.flags &= !URG;
        }
        Segment::new(head, &rest[..bytes.min(rest.len())])
    }
}

/// The receiver's latest ACK. It needs the stream, because the sender's agent must not miss the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Progress {
    pub ack: Seq,
    pub window: u16,
    pub stamp: Seq,
}

impl Progress {
    pub(super) const BYTES: usize = 10;

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.ack.0);
        out.put_u16(self.window);
        out.put_u32(self.stamp.0);
    }

    pub(super) fn decode(bytes: &[u8; Self::BYTES]) -> Self {
        let mut bytes = &bytes[..];
        Self { ack: Seq(bytes.get_u32()), window: bytes.get_u16(), stamp: Seq(bytes.get_u32()) }
    }
}
