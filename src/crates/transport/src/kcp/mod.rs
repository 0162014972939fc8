//! The `kcp` transport (dataplane.md §2): many streams in one encrypted UDP session, designed for lossy paths.
//!
//! The design and terms follow QUIC (RFC 9000 and RFC 9002). Only the source peer of a session opens streams, and the
//! packet numbers of each path continue across rekeys.
//!
//! | module | job |
//! |---|---|
//! | `endpoint`, `connection` | All connections on one socket: handshakes (`handshake`), key phases, paths and trust. |
//! | `dialler` | When and where the source peer sends handshakes, in order to rekey or to find a path. |
//! | `multiplexer` | Builds and processes the packets of one connection. |
//! | `stream`, `header`, `frame` | Ordered byte streams in both directions, and the wire format. |
//! | `loss`, `reordering`, `congestion`, `mtu` | Loss detection, congestion control and MTU discovery. |
//! | `fec`, `repair` | Forward error correction. |
//! | `endpoint::succession` | Sessions that drain in the old process during a reload. |
//!
//! # Polling order
//!
//! This module does no I/O. Time and randomness are arguments, so the same code runs over simulated links. The driver
//! of an [`endpoint::Endpoint`] repeats these steps:
//!
//! 1. Pass in received datagrams ([`handle_datagram`](endpoint::Endpoint::handle_datagram)) and the current time
//!    ([`handle_timeout`](endpoint::Endpoint::handle_timeout)).
//! 2. Send datagrams from [`poll_transmit`](endpoint::Endpoint::poll_transmit) until it returns `None`.
//! 3. Handle events from [`poll_event`](endpoint::Endpoint::poll_event) until it returns `None`. The events name
//!    streams to read, write or accept via [`session`](endpoint::Endpoint::session).
//! 4. Sleep until [`poll_timeout`](endpoint::Endpoint::poll_timeout), or until a datagram arrives or a stream is read,
//!    written, opened or ended. Any of these can change the results of the polls.
//!
//! # Why not the `kcp` crate
//!
//! This transport keeps KCP's ideas: selective repeat, fast retransmit when later packets are acknowledged, and no slow
//! start after a loss. The crate itself is unsuitable. Its arithmetic panics on hostile sequence numbers, a lost window
//! update stalls a stream for 7 s, it sends a whole window without pacing, and each conversation costs 24 bytes per
//! segment plus an acknowledgement.

mod congestion;
pub mod connection;
mod dialler;
pub mod endpoint;
mod fec;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
mod header;
mod limits;
mod loss;
mod mtu;
pub mod multiplexer;
mod ranges;
mod reordering;
mod repair;
mod stream;
#[cfg(test)]
mod tests;

/// The names by which the endpoint for released peers knows the packet layer.
pub mod session {
    pub use super::{Multiplexer as Session, PacketCounts, Progress, StreamEvent, Violation};
}

pub use congestion::{RATE_LIFETIME, SavedRate};
pub use limits::HandshakeLimits;
pub use multiplexer::{
    DatagramCounts, DatagramError, DatagramMtu, Duty, Figures, Multiplexer, PacketCounts, PathId, Progress,
    StreamEvent, Violation,
};

use crate::{
    Role,
    noise::{StaticKey, TAG_BYTES},
};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// The saved rate of the latest path to each peer, with the peer's IP address on that path. The key is the peer's key
/// and whether this end is the source peer or the target peer.
pub type KnownPaths = BTreeMap<(StaticKey, Role), (IpAddr, SavedRate)>;

/// The largest UDP payload (dataplane.md §2), which fills an Ethernet frame with IPv4.
pub const MTU_BYTES: usize = 1500 - 28;
/// The UDP payload size that fits through most VPNs and tunnels.
pub const COMMON_MTU_BYTES: usize = 1350;
/// The UDP payload size that fits every path: IPv6's minimum MTU of 1280 bytes (RFC 8200 §5) minus 48 bytes of headers.
pub const BASE_MTU_BYTES: usize = 1280 - 48;
pub const SHORT_HEADER_BYTES: usize = 8;
/// The size of the header that released peers need on datagrams of up to [`COMMON_MTU_BYTES`].
pub const LONG_HEADER_BYTES: usize = 16;
/// The maximum total size of the frames in one packet.
pub const PAYLOAD_MAX_BYTES: usize = MTU_BYTES - SHORT_HEADER_BYTES - TAG_BYTES;
/// The maximum total size of the frames in a kcp packet that parity protects. It is below the normal maximum, because
/// the parity packet must hold as many bytes plus a 2-byte length and a 12-byte frame header.
const SOURCE_MAX_BYTES: usize = PAYLOAD_MAX_BYTES - PARITY_OVERHEAD_BYTES;
const PARITY_OVERHEAD_BYTES: usize = 14;
/// The limit on open streams in one kcp session, including closed streams that still await acknowledgements.
pub const MAX_STREAMS_PER_SESSION: usize = 16_384;
/// How far a new stream ID may be ahead of the lowest unopened ID. A target peer rejects a packet that exceeds this.
pub const STREAM_AHEAD_MAX: u64 = 65_536;
/// The number of bytes that may be sent on a new stream before the first window update.
pub const WINDOW_INITIAL_BYTES: u64 = 256 << 10;
/// The smallest receive window of a kcp stream, which the stream has even if the shared memory budget is used up.
const WINDOW_MIN_BYTES: u64 = 96 << 10;
const WINDOW_MAX_BYTES: u64 = 64 << 20;
/// The number of a stream's first bytes that do not count towards growing its receive window, because socket buffers
/// absorb them even if the application never reads.
const WINDOW_UNPROVEN_BYTES: u64 = 384 << 10;
/// The shortest interval over which kcp measures how fast a stream is read, in order to size its receive window.
const WINDOW_SPAN_MIN: Duration = Duration::from_millis(4);
/// The bandwidth in bytes per second that a new kcp session assumes. Multiplied by the RTT, it sizes the receive
/// windows until a stream's read rate has been measured.
const WINDOW_ASSUMED_RATE: u32 = 24_000_000;
/// The largest receive window that a new kcp session gives a stream before any read rate has been measured.
const WINDOW_ASSUMED_MAX_BYTES: u64 = 16 << 20;
/// The limit on out-of-order ranges buffered for one stream.
const PIECES_MAX: usize = 65_536;
/// The limit on buffered, unsent bytes for all streams of a kcp session together. It is divided evenly among them.
const UNSENT_ALL_BYTES: usize = 32 << 20;
/// The most unsent bytes that one kcp stream may buffer.
const UNSENT_MAX_BYTES: usize = 256 << 10;
/// The number of unsent bytes that a kcp stream can always buffer, even if its share of the session's limit is smaller.
const UNSENT_MIN_BYTES: usize = 16 << 10;
/// The longest time for which the ACK of a single packet is delayed.
const ACK_DELAY: Duration = Duration::from_millis(5);
/// A packet is declared lost once this many later packets are acknowledged (RFC 9002 §6.1.1). The threshold grows on
/// paths that reorder packets.
const PACKET_THRESHOLD: u64 = 2;
/// The bounds of the probe timeout (RFC 9002 §6.2).
const PTO_MIN: Duration = Duration::from_millis(30);
const PTO_MAX: Duration = Duration::from_secs(3);
/// How long after its first packet an incomplete kcp parity group is closed, so that its parity can be sent. A long
/// group gets twice this time.
const GROUP_DELAY: Duration = Duration::from_millis(10);
/// The pause between the rounds of a kcp handshake, at first and for as long as flows are waiting.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
/// The longest pause between the rounds of a kcp handshake.
const HANDSHAKE_RETRY_MAX: Duration = Duration::from_secs(16);
/// The age of a kcp session's keys at which the source peer starts a handshake to renew them (dataplane.md §2).
const REKEY_AFTER: Duration = Duration::from_secs(120);
/// The age at which a kcp session's keys expire. Nothing is sent or accepted with them afterwards.
const REJECT_AFTER: Duration = Duration::from_secs(180);
/// How long flows wait for a peer that does not respond. Linux retransmits for about as long.
pub const OUTAGE_MAX: Duration = Duration::from_secs(900);
/// The interval between the keepalives of an idle session. Many NATs forget a UDP flow after 30 s.
pub const KEEPALIVE: Duration = Duration::from_secs(25);
/// The interval between keepalives while stream data arrives, and just afterwards.
const KEEPALIVE_MIN: Duration = Duration::from_secs(1);
/// The time without an acknowledgement after which a session is silent. The source peer then starts a handshake, to
/// find a path and to learn whether the target peer still has the session.
const UNANSWERED: Duration = Duration::from_secs(2);
/// A session that no service needs is closed after this long without a stream. The delay gives a flow that has already
/// chosen the session time to open its stream.
const UNNEEDED_AGE: Duration = Duration::from_secs(10);
/// The limit on inbound kcp handshakes, from all peers together, that await the initiator's first data packet.
const PENDING_MAX: usize = 1024;
/// The limit on one peer's inbound kcp handshakes that await its first data packet. A further one evicts the oldest.
const PENDING_MAX_PER_PEER: usize = 8;
/// How long an inbound kcp handshake waits for the initiator's first data packet before it is discarded.
const PENDING_AGE: Duration = Duration::from_secs(10);
/// The capacity of the set of ephemeral keys that detects replayed initiations. The set always holds at least the
/// newest half.
const EPHEMERALS_MAX: usize = 8192;

/// Returns the size on the wire of a packet with this payload, including the kcp header, the tag, and the UDP and IPv4
/// headers.
pub const fn datagram_bytes(payload: usize) -> u64 {
    (header_bytes(payload) + payload + TAG_BYTES + 28) as u64
}

/// Returns the size of the header with which a payload is sent to a released peer.
pub const fn header_bytes(payload: usize) -> usize {
    if LONG_HEADER_BYTES + payload + TAG_BYTES > COMMON_MTU_BYTES { SHORT_HEADER_BYTES } else { LONG_HEADER_BYTES }
}
