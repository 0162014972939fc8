//! The frames inside an encrypted kcp packet. Integers are LEB128, and a payload is a sequence of frames with no
//! padding.

use crate::iptun::parity::Span;
use smallvec::SmallVec;

pub type StreamId = u64;
/// The frames of one packet. Most packets have at most four, which need no heap allocation.
pub(crate) type Frames<'a> = SmallVec<Frame<'a>, 4>;
pub(crate) type AckRanges = SmallVec<(u64, u64), 4>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a frame in the kcp packet is truncated")]
    Short,
    #[error("a frame in the kcp packet contains a number that is out of range")]
    Number,
    #[error("unknown frame type {0}")]
    Kind(u8),
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
}

/// How one direction of a stream ends: cleanly, or aborted after its last byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Finished,
    Cut,
}

/// An ACK frame. Its ranges of packet numbers are inclusive and sorted highest first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ack {
    pub delay_us: u64,
    /// The number of packets recovered from parity since the session began.
    pub recovered: u64,
    pub ranges: AckRanges,
    pub feedback: Feedback,
}

/// What the receiver knows about the path and about its own uplink.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Feedback {
    /// When the highest packet arrived, in microseconds on the receiver's clock. The number wraps around.
    pub arrived_us: u32,
    pub cross_traffic: CrossTraffic,
    /// The traffic in kB/s that arrives on the uplink but belongs to no session.
    pub other_kbytes: u32,
}

/// The other traffic in one direction of an uplink.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CrossTraffic {
    pub has_call: bool,
    /// Whether several peers have overloaded the queue, and still have transfers.
    pub is_crowded: bool,
    /// The same for the opposite direction.
    pub is_return_crowded: bool,
    /// The number of peers that have transfers, and their total rate in kB/s. Both are zero unless there are several.
    pub peers: u16,
    pub kbytes: u32,
}

/// A part of a datagram that does not fit into one packet. The parts of a datagram have the same `id` and `count`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fragment<'a> {
    pub id: u32,
    pub index: u8,
    pub count: u8,
    pub data: &'a [u8],
}

/// A datagram, or a part of one, that is delivered after those with lower numbers in its sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece<'a> {
    pub sequence: u64,
    pub number: u64,
    /// Whether the piece is never retransmitted, so that later ones wait for it only briefly.
    pub is_brief: bool,
    pub is_first: bool,
    pub is_last: bool,
    pub data: &'a [u8],
}

/// A parity message for the PROTECTED frames of the same span.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Repair<'a> {
    pub span: Span,
    pub parity: &'a [u8],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Frame<'a> {
    Ping,
    Ack(Ack),
    /// A reset frame, which aborts both directions of the stream immediately.
    ResetStream {
        stream: StreamId,
    },
    /// A flow control update: the receiver accepts stream bytes below offset `max_data`.
    MaxStreamData {
        stream: StreamId,
        max_data: u64,
    },
    /// One of `count` parity shards over the payloads of `data` consecutive packets, starting at packet number `base`.
    Parity {
        base: u64,
        data: u8,
        count: u8,
        index: u8,
        shard: &'a [u8],
    },
    /// An IP packet, which is never retransmitted (RFC 9221).
    Datagram(&'a [u8]),
    Fragment(Fragment<'a>),
    /// DATAGRAM, FRAGMENT and PIECE frames that REPAIR frames cover. This and the next frame extend to the end of the packet.
    /// Each span has its own numbers.
    Protected {
        span: Span,
        number: u32,
        frames: &'a [u8],
    },
    Repair(Repair<'a>),
    /// The datagram frames of a packet on another path. The frame extends to the end of the packet.
    Copy {
        path: u8,
        number: u64,
        frames: &'a [u8],
    },
    Piece(Piece<'a>),
    /// The ACK delay and the arrival time in this packet's ACK frame refer to this packet number instead of the highest one.
    Latest(u64),
    /// Tells the receiver that the sender sees an overloaded queue on an uplink that several peers are using.
    Crowded,
    /// Tells the receiver that the sender leaves part of the line to other traffic. It serves only to inform the operator.
    GivingWay,
    /// All of the stream's bytes below `offset` have arrived, on whichever path.
    Received {
        stream: StreamId,
        offset: u64,
    },
    Stream {
        stream: StreamId,
        offset: u64,
        end: Option<End>,
        data: &'a [u8],
    },
}

// The types 2, 6, 11 and 12 are not used.
const PING: u8 = 1;
const RESET_STREAM: u8 = 3;
const MAX_STREAM_DATA: u8 = 4;
const PARITY: u8 = 5;
const STREAM: u8 = 8;
const STREAM_FINISHED: u8 = 9;
const STREAM_CUT: u8 = 10;
const RECEIVED: u8 = 13;
const PROTECTED: u8 = 14;
const REPAIR: u8 = 15;
const DATAGRAM: u8 = 16;
const FRAGMENT: u8 = 17;
const ACK: u8 = 18;
const COPY: u8 = 19;
const CROWDED: u8 = 20;
const PIECE: u8 = 21;
const LATEST: u8 = 22;
const BRIEF_PIECE: u8 = 23;
const ACK_WITH_OTHER_TRAFFIC: u8 = 24;
const GIVING_WAY: u8 = 25;
const LONG_PROTECTED: u8 = 26;
const LONG_REPAIR: u8 = 27;
/// The largest integer that a kcp frame may contain. The sum of two such integers cannot overflow.
pub const NUMBER_MAX: u64 = (1 << 62) - 1;
/// The most ranges of packet numbers in one ACK frame.
pub(crate) const ACK_RANGES_MAX: usize = 32;
/// The maximum size of a STREAM frame's header: type, stream ID, offset and length.
pub(crate) const STREAM_OVERHEAD_BYTES: usize = 1 + 9 + 9 + 2;
/// The maximum sizes of the headers of DATAGRAM and FRAGMENT frames.
pub(crate) const DATAGRAM_OVERHEAD_BYTES: usize = 1 + 2;
pub(crate) const FRAGMENT_OVERHEAD_BYTES: usize = 1 + 5 + 2 + 2;
pub(crate) const COPY_OVERHEAD_BYTES: usize = 1 + 9 + 1;
/// How much longer a REPAIR frame can be than the frames that it covers.
pub(crate) const REPAIR_OVERHEAD_BYTES: usize = 11;
/// The most parts of a datagram, which is enough for the largest IP packet.
pub(crate) const FRAGMENTS_MAX: u8 = 64;

impl Frame<'_> {
    pub(crate) fn is_ack_eliciting(&self) -> bool {
        !matches!(self, Frame::Ack(_) | Frame::Received { .. } | Frame::Crowded | Frame::GivingWay | Frame::Latest(_))
    }

    pub(crate) fn is_for_datagrams(&self) -> bool {
        matches!(
            self,
            Frame::Datagram(_)
                | Frame::Fragment(_)
                | Frame::Protected { .. }
                | Frame::Repair(_)
                | Frame::Piece(_)
                | Frame::Copy { .. }
        )
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Frame::Ping => out.push(PING),
            Frame::Latest(number) => put_all(out, LATEST, &[*number]),
            Frame::Piece(Piece { sequence, number, is_brief, is_first, is_last, data }) => {
                let length = 4 * data.len() as u64 + 2 * u64::from(*is_first) + u64::from(*is_last);
                put_all(out, if *is_brief { BRIEF_PIECE } else { PIECE }, &[*sequence, *number, length]);
                out.extend_from_slice(data);
            }
            Frame::GivingWay => out.push(GIVING_WAY),
            Frame::Crowded => out.push(CROWDED),
            Frame::Copy { path, number, frames } => {
                put_all(out, COPY, &[*number]);
                out.extend([*path].iter().chain(*frames));
            }
            Frame::ResetStream { stream } => put_all(out, RESET_STREAM, &[*stream]),
            Frame::MaxStreamData { stream, max_data } => put_all(out, MAX_STREAM_DATA, &[*stream, *max_data]),
            Frame::Protected { span, number, frames } => {
                let kind = if *span == Span::Long { LONG_PROTECTED } else { PROTECTED };
                out.extend([kind].iter().chain(&number.to_be_bytes()).chain(*frames))
            }
            Frame::Repair(Repair { span, parity }) => {
                let kind = if *span == Span::Long { LONG_REPAIR } else { REPAIR };
                out.extend([kind].iter().chain(*parity))
            }
            Frame::Datagram(data) => {
                put_all(out, DATAGRAM, &[data.len() as u64]);
                out.extend_from_slice(data);
            }
            Frame::Fragment(Fragment { id, index, count, data }) => {
                put_all(out, FRAGMENT, &[(*id).into(), (*index).into(), (*count).into(), data.len() as u64]);
                out.extend_from_slice(data);
            }
            Frame::Received { stream, offset } => put_all(out, RECEIVED, &[*stream, *offset]),
            Frame::Ack(ack) => {
                let Some(&(low, high)) = ack.ranges.first() else { return };
                let Feedback { arrived_us, cross_traffic, other_kbytes } = ack.feedback;
                let kind = if other_kbytes == 0 { ACK } else { ACK_WITH_OTHER_TRAFFIC };
                put_all(out, kind, &[ack.delay_us, ack.recovered, ack.ranges.len() as u64, high, high - low]);
                let mut above = low;
                for (low, high) in &ack.ranges[1..] {
                    put(out, above - high - 2);
                    put(out, high - low);
                    above = *low;
                }

                out.extend(arrived_us.to_be_bytes());
                let flags = [cross_traffic.is_return_crowded, cross_traffic.is_crowded, cross_traffic.has_call];
                put(
                    out,
                    flags.into_iter().fold(cross_traffic.peers.into(), |packed, flag| 2 * packed + u64::from(flag)),
                );
                put(out, cross_traffic.kbytes.into());
                if kind == ACK_WITH_OTHER_TRAFFIC {
                    put(out, other_kbytes.into());
                }
            }
            Frame::Parity { base, data, count, index, shard } => {
                put_all(out, PARITY, &[*base]);
                out.extend([*data, *count, *index]);
                put(out, shard.len() as u64);
                out.extend_from_slice(shard);
            }
            Frame::Stream { stream, offset, end, data } => {
                put_stream_head(out, *stream, *offset, *end, data.len() as u64);
                out.extend_from_slice(data);
            }
        }
    }
}

/// Returns the header size in bytes of a STREAM or PIECE frame that fills a packet.
pub(crate) fn stream_overhead(stream: StreamId, offset: u64) -> usize {
    let bytes = |number: u64| (number | 1).ilog2() as usize / 7 + 1;
    1 + bytes(stream) + bytes(offset) + 2
}

/// Appends the start of a kcp STREAM frame to a packet. `length` bytes of data must follow.
pub(crate) fn put_stream_head(out: &mut Vec<u8>, stream: StreamId, offset: u64, end: Option<End>, length: u64) {
    let kind = match end {
        None => STREAM,
        Some(End::Finished) => STREAM_FINISHED,
        Some(End::Cut) => STREAM_CUT,
    };
    put_all(out, kind, &[stream, offset, length]);
}

/// Decodes all frames in the payload of a kcp packet. Fails if any frame is invalid.
pub(crate) fn decode(mut payload: &[u8]) -> Result<Frames<'_>, FrameError> {
    let input = &mut payload;
    let mut frames = Frames::new();
    while let Some(&kind) = input.split_off_first() {
        frames.push(match kind {
            PING => Frame::Ping,
            CROWDED => Frame::Crowded,
            GIVING_WAY => Frame::GivingWay,
            PIECE => Frame::Piece(take_piece(input, false)?),
            BRIEF_PIECE => Frame::Piece(take_piece(input, true)?),
            LATEST => Frame::Latest(take(input)?),
            COPY => Frame::Copy { number: take(input)?, path: take_bytes(input, 1)?[0], frames: std::mem::take(input) },
            RESET_STREAM => Frame::ResetStream { stream: take(input)? },
            MAX_STREAM_DATA => Frame::MaxStreamData { stream: take(input)?, max_data: take(input)? },
            ACK | ACK_WITH_OTHER_TRAFFIC => Frame::Ack(take_ack(input, kind)?),
            DATAGRAM => Frame::Datagram(take_counted(input)?),
            FRAGMENT => Frame::Fragment(take_fragment(input)?),
            PROTECTED | LONG_PROTECTED => {
                let span = if kind == LONG_PROTECTED { Span::Long } else { Span::Short };
                let (number, frames) = std::mem::take(input).split_first_chunk().ok_or(FrameError::Short)?;
                Frame::Protected { span, number: u32::from_be_bytes(*number), frames }
            }
            REPAIR => Frame::Repair(Repair { span: Span::Short, parity: std::mem::take(input) }),
            LONG_REPAIR => Frame::Repair(Repair { span: Span::Long, parity: std::mem::take(input) }),
            RECEIVED => Frame::Received { stream: take(input)?, offset: take(input)? },
            PARITY => {
                let base = take(input)?;
                let [data, count, index] = take_bytes(input, 3)?.try_into().map_err(|_| FrameError::Short)?;
                let shard = take_counted(input)?;
                let shaped = data > 0 && index < count && shard.len() >= 2 && shard.len().is_multiple_of(2);
                if !shaped {
                    return Err(FrameError::Malformed("parity"));
                }
                Frame::Parity { base, data, count, index, shard }
            }
            STREAM | STREAM_FINISHED | STREAM_CUT => {
                let (stream, offset) = (take(input)?, take(input)?);
                let end = match kind {
                    STREAM_FINISHED => Some(End::Finished),
                    STREAM_CUT => Some(End::Cut),
                    _ => None,
                };
                Frame::Stream { stream, offset, end, data: take_counted(input)? }
            }
            other => return Err(FrameError::Kind(other)),
        });
    }
    Ok(frames)
}

/// Decodes the frames inside a PROTECTED frame. They are followed by zeros if parity has repaired them.
pub(crate) fn decode_padded(mut input: &[u8]) -> impl Iterator<Item = Frame<'_>> {
    std::iter::from_fn(move || match *input.split_off_first()? {
        DATAGRAM => take_counted(&mut input).ok().map(Frame::Datagram),
        FRAGMENT => take_fragment(&mut input).ok().map(Frame::Fragment),
        PIECE => take_piece(&mut input, false).ok().map(Frame::Piece),
        BRIEF_PIECE => take_piece(&mut input, true).ok().map(Frame::Piece),
        _ => None,
    })
}

fn take_piece<'a>(input: &mut &'a [u8], is_brief: bool) -> Result<Piece<'a>, FrameError> {
    let (sequence, number, length) = (take(input)?, take(input)?, take(input)?);
    let data = take_bytes(input, usize::try_from(length / 4).map_err(|_| FrameError::Number)?)?;
    Ok(Piece { sequence, number, is_brief, is_first: length & 2 != 0, is_last: length & 1 != 0, data })
}

fn take_fragment<'a>(input: &mut &'a [u8]) -> Result<Fragment<'a>, FrameError> {
    let id = u32::try_from(take(input)?).map_err(|_| FrameError::Number)?;
    let [index, count] = take_bytes(input, 2)?.try_into().map_err(|_| FrameError::Short)?;
    if index >= count || count > FRAGMENTS_MAX {
        return Err(FrameError::Malformed("fragment"));
    }
    Ok(Fragment { id, index, count, data: take_counted(input)? })
}

fn take_ack(input: &mut &[u8], kind: u8) -> Result<Ack, FrameError> {
    let (delay_us, recovered, count) = (take(input)?, take(input)?, take(input)?);
    if count == 0 || count > ACK_RANGES_MAX as u64 {
        return Err(FrameError::Malformed("invalid number of ACK ranges"));
    }
    let high = take(input)?;
    let mut low = high.checked_sub(take(input)?).ok_or(FrameError::Number)?;
    let mut ranges: AckRanges = SmallVec::from([(low, high)]);
    for _ in 1..count {
        let high = take(input)?.checked_add(2).and_then(|gap| low.checked_sub(gap)).ok_or(FrameError::Number)?;
        low = high.checked_sub(take(input)?).ok_or(FrameError::Number)?;
        ranges.push((low, high));
    }
    Ok(Ack { delay_us, recovered, ranges, feedback: take_feedback(input, kind)? })
}

fn take_feedback(input: &mut &[u8], kind: u8) -> Result<Feedback, FrameError> {
    let arrived_us = u32::from_be_bytes(take_bytes(input, 4)?.try_into().map_err(|_| FrameError::Short)?);
    let packed = take(input)?;
    let peers = u16::try_from(packed / 8).map_err(|_| FrameError::Number)?;
    let kbytes = u32::try_from(take(input)?).map_err(|_| FrameError::Number)?;
    let [has_call, is_crowded, is_return_crowded] = [1, 2, 4].map(|bit| packed & bit != 0);
    let cross_traffic = CrossTraffic { has_call, is_crowded, is_return_crowded, peers, kbytes };

    let other_kbytes = if kind == ACK_WITH_OTHER_TRAFFIC { take(input)? } else { 0 };
    let other_kbytes = u32::try_from(other_kbytes).map_err(|_| FrameError::Number)?;
    Ok(Feedback { arrived_us, cross_traffic, other_kbytes })
}

fn put_all(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    out.push(kind);
    numbers.iter().for_each(|n| put(out, *n));
}

pub fn put(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

pub fn take(input: &mut &[u8]) -> Result<u64, FrameError> {
    let mut n = 0u64;
    for shift in (0..63).step_by(7) {
        let byte = *input.split_off_first().ok_or(FrameError::Short)?;
        n |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return if n <= NUMBER_MAX { Ok(n) } else { Err(FrameError::Number) };
        }
    }
    Err(FrameError::Number)
}

fn take_counted<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], FrameError> {
    let length = usize::try_from(take(input)?).map_err(|_| FrameError::Number)?;
    take_bytes(input, length)
}

fn take_bytes<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8], FrameError> {
    input.split_off(..length).ok_or(FrameError::Short)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![0..300u64, 0..=NUMBER_MAX]
    }

    proptest! {
        #[test]
        fn frames_round_trip(stream in number(), offset in number(), data: Vec<u8>, end in 0..3u8,
                                         lows in proptest::collection::btree_set(0..100_000u64, 1..20)) {
            let end = [None, Some(End::Finished), Some(End::Cut)][usize::from(end)];
            let ranges: AckRanges = lows.iter().rev().map(|low| (low * 3, low * 3 + 1)).collect();
            let mut bytes = vec![];
            let frames: Frames<'_> = SmallVec::from([
                Frame::GivingWay,
                Frame::Ping,
                Frame::Ack(Ack { delay_us: offset, recovered: stream, ranges, feedback: Feedback {
                    arrived_us: offset as u32,
                    other_kbytes: (stream % 2 * offset) as u32,
                    cross_traffic: CrossTraffic {
                        has_call: stream % 2 == 0,
                        is_crowded: stream % 3 == 0,
                        is_return_crowded: stream % 5 == 0,
                        peers: stream as u16,
                        kbytes: offset as u32,
                    },
                } }),
                Frame::ResetStream { stream },
                Frame::MaxStreamData { stream, max_data: offset },
                Frame::Parity { base: stream, data: 10, count: 3, index: 2, shard: &[1, 2, 3, 4] },
                Frame::Stream { stream, offset, end, data: &data },
                Frame::Datagram(&data),
                Frame::Fragment(Fragment { id: stream as u32, index: 1, count: 2, data: &data }),
                Frame::Received { stream, offset },
                match (end, if offset % 2 == 0 { Span::Short } else { Span::Long }) {
                    (Some(_), span) => Frame::Repair(Repair { span, parity: &data }),
                    (None, span) => Frame::Protected { span, number: 7, frames: &data },
                },
            ]);
            frames.iter().for_each(|f| f.encode(&mut bytes));
            prop_assert_eq!(decode(&bytes), Ok(frames));
        }

        #[test]
        fn arbitrary_payloads_do_not_panic(bytes: Vec<u8>, kind in 0..=LONG_REPAIR) {
            let _ = decode(&[&[kind], &bytes[..]].concat());
        }
    }
}
