//! The `kcp` transport (dataplane.md §2): many streams in one secured session over UDP, made for loss.
//!
//! The words are those of RFC 9000 and RFC 9002: who knows QUIC is at home. Streams are opened by the source of a session
//! only, and one packet number space goes on across keys.
//!
//! | file | holds |
//! |---|---|
//! | `endpoint`, `connection` | all connections of one socket: handshakes (`handshake`), key phases, paths, trust |
//! | `session` | the packets of one connection: what goes into each, what an arrived one means |
//! | `stream`, `header`, `frame` | bytes in order, both ways; the wire format |
//! | `loss`, `congestion`, `mtu`, `fec`, `repair` | which packets got lost, how fast to send, how large packets are, repair by parity |
//! | `endpoint::succession` | sessions that go on in a process which has retired, beside those of the next one |
//!
//! # In which order to poll
//!
//! This module does no I/O: time and randomness are arguments, so the same code runs over simulated links.
//! Whoever drives an [`endpoint::Endpoint`]
//!
//! 1. gives it what arrived ([`handle_datagram`](endpoint::Endpoint::handle_datagram)) and the time
//!    ([`handle_timeout`](endpoint::Endpoint::handle_timeout)),
//! 2. sends what [`poll_transmit`](endpoint::Endpoint::poll_transmit) gives until that gives nothing,
//! 3. does what [`poll_event`](endpoint::Endpoint::poll_event) tells until that tells nothing: streams to read, write or
//!    serve, by way of [`session`](endpoint::Endpoint::session),
//! 4. comes back at [`poll_timeout`](endpoint::Endpoint::poll_timeout), or as soon as a datagram arrives or a stream was
//!    read, written, opened or ended. Each of these may change what the polls say.
//!
//! # Why not the `kcp` crate
//!
//! Kept are KCP's ideas: selective repeat, resending when later packets are acknowledged, no slow start on loss. The
//! crate's arithmetic panics on hostile sequence numbers, a lost window update stalls a stream for 7 s, it sends a whole
//! window at once with no rate of its own, and each conversation pays 24 bytes a segment and an acknowledgement.

mod congestion;
pub mod connection;
pub mod endpoint;
mod fec;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
mod header;
mod loss;
mod mtu;
mod ranges;
mod repair;
pub mod session;
mod stream;
#[cfg(test)]
mod tests;

pub use congestion::Carried;

use crate::{
    Role,
    noise::{StaticKey, TAG_BYTES},
};
use std::{collections::BTreeMap, time::Duration};

/// The rate that each path carried, by the peer's key and our role.
pub type KnownPaths = BTreeMap<(StaticKey, Role), Carried>;

/// The largest UDP payload (dataplane.md §2): that of Ethernet with IPv4.
pub const MTU_BYTES: usize = 1500 - 28;
/// What most tunnels carry, and the largest that may be fragmented on its way.
pub const COMMON_MTU_BYTES: usize = 1350;
/// What every path carries: IPv6 knows no narrower one than 1280 bytes (RFC 8200 §5), of which 48 are headers.
pub const BASE_MTU_BYTES: usize = 1280 - 48;
/// Frames of one packet, sealed.
const PAYLOAD_MAX_BYTES: usize = MTU_BYTES - header::SHORT_BYTES - TAG_BYTES;
/// Frames of a packet that parity may cover: a parity frame carries as much, its length and 12 bytes more.
const SOURCE_MAX_BYTES: usize = PAYLOAD_MAX_BYTES - PARITY_OVERHEAD_BYTES;
const PARITY_OVERHEAD_BYTES: usize = 14;
/// Streams open in one session, lingering ones included; and how far ahead of the oldest unopened stream a new one may be.
const MAX_STREAMS_PER_SESSION: usize = 16_384;
const STREAM_AHEAD_MAX: u64 = 65_536;
/// What the peer of a new stream may send before it hears of a window.
const WINDOW_INITIAL_BYTES: u64 = 256 << 10;
/// The window of a stream that has nothing from the memory budget.
const WINDOW_MIN_BYTES: u64 = 96 << 10;
const WINDOW_MAX_BYTES: u64 = 64 << 20;
/// Socket buffers take this much of a stream even if its reader never reads, so it earns no larger window.
const WINDOW_UNPROVEN_BYTES: u64 = 384 << 10;
/// How quick a reader is, is looked at no more often than this.
const WINDOW_SPAN_MIN: Duration = Duration::from_millis(4);
/// Bytes a second that a path is taken to carry until streams have shown what they need; and the largest window for that.
const WINDOW_ASSUMED_RATE: u32 = 24_000_000;
const WINDOW_ASSUMED_MAX_BYTES: u64 = 16 << 20;
/// Pieces of one stream that wait, each behind a gap.
const PIECES_MAX: usize = 65_536;
/// Bytes of one stream that are taken without having been sent: of all streams of a session, and at least of each.
const UNSENT_ALL_BYTES: usize = 32 << 20;
const UNSENT_MAX_BYTES: usize = 256 << 10;
const UNSENT_MIN_BYTES: usize = 16 << 10;
/// Ranges of received numbers kept, and sent in one ACK frame.
const ACK_RANGES_MAX: usize = 256;
const ACK_RANGES_SENT: usize = 32;
/// An acknowledgement waits this long or for this many packets; a gap is told at once.
const ACK_DELAY: Duration = Duration::from_millis(5);
const ACK_EVERY: u32 = 4;
/// From one to the next, on paths that are long against it.
const ACK_PAUSE: Duration = Duration::from_millis(1);
/// Later packets acknowledged before a packet counts as lost (RFC 9002 §6.1.1); more where the path reorders.
const PACKET_THRESHOLD: u64 = 2;
const PACKET_THRESHOLD_MAX: u64 = 512;
/// Probe timeouts (RFC 9002 §6.2).
const PTO_MIN: Duration = Duration::from_millis(30);
const PTO_MAX: Duration = Duration::from_secs(3);
const RTT_INITIAL: Duration = Duration::from_millis(300);
/// Parity of a group that does not fill waits this long.
const GROUP_DELAY: Duration = Duration::from_millis(10);
/// An initiator without an answer repeats its handshake after this, then after twice as long, up to the maximum.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
const HANDSHAKE_RETRY_MAX: Duration = Duration::from_secs(16);
/// Keys are renewed at this age by the initiator, and not used any more at that (dataplane.md §2).
const REKEY_AFTER: Duration = Duration::from_secs(120);
const REJECT_AFTER: Duration = Duration::from_secs(180);
/// An idle session is probed by its initiator.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// Silence after a packet that asks for an answer: the initiator then asks by handshake whether the peer still knows it.
const UNANSWERED: Duration = Duration::from_secs(2);
/// A session that no service wants any more ends after this time without a stream: flows that chose it may be on their way.
const UNNEEDED_AGE: Duration = Duration::from_secs(10);
/// Handshakes that wait for the initiator's first packet: of all, and of one peer; and for how long.
const PENDING_MAX: usize = 1024;
const PENDING_MAX_PER_PEER: usize = 8;
const PENDING_AGE: Duration = Duration::from_secs(10);
/// Diffie-Hellman work for strangers that know our key: handshakes a second, and at once.
const HANDSHAKES_PER_SECOND: u32 = 500;
const HANDSHAKE_BURST: u32 = 1000;
/// Ephemeral keys of handshakes that are not answered a second time; half of them at least are known.
const EPHEMERALS_MAX: usize = 8192;

/// A payload as the path sees it: sealed, in UDP and IPv4.
const fn datagram_bytes(payload: usize) -> u64 {
    (header::bytes(payload) + payload + TAG_BYTES + 28) as u64
}
