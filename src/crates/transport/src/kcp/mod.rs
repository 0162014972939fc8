//! The packet layer of a session, which is also the `kcp` transport (dataplane.md §2). It is designed for lossy paths.
//!
//! The design and terms follow QUIC (RFC 9000 and RFC 9002). The packet numbers of each path continue across rekeys.
//!
//! | module | job |
//! |---|---|
//! | `multiplexer` | Builds and processes the packets of one session, with its streams and datagrams. |
//! | `limits` | Limits the rate of handshakes. |
//! | `stream`, `frame` | Ordered byte streams in both directions, and the wire format. |
//! | `loss`, `classes`, `reordering`, `congestion`, `mtu` | Loss detection, congestion control and MTU discovery. |
//! | `fec`, `repair` | Forward error correction. |
//!
//! # Why not the `kcp` crate
//!
//! This transport keeps KCP's ideas: selective repeat, fast retransmit when later packets are acknowledged, and no slow
//! start after a loss. The crate itself is unsuitable. Its arithmetic panics on hostile sequence numbers, a lost window
//! update stalls a stream for 7 s, it sends a whole window without pacing, and each conversation costs 24 bytes per
//! segment plus an acknowledgement.

mod classes;
mod congestion;
#[cfg(test)]
mod costs;
mod fec;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod limits;
mod loss;
mod mtu;
pub mod multiplexer;
mod ranges;
mod reordering;
mod repair;
mod stream;

pub use congestion::{RATE_LIFETIME, SavedRate};
pub use limits::HandshakeLimits;
pub use multiplexer::{
    DatagramCounts, DatagramError, DatagramMtu, Duty, Figures, Multiplexer, PacketCounts, PathId, Progress,
    StreamEvent, UplinkLoad, Violation,
};

use crate::noise::TAG_BYTES;
use std::time::Duration;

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
/// How long flows wait for a peer that does not respond. Linux retransmits for about as long.
pub const OUTAGE_MAX: Duration = Duration::from_secs(900);
/// The interval between the keepalives of an idle session. Many NATs forget a UDP flow after 30 s.
pub const KEEPALIVE: Duration = Duration::from_secs(25);
/// The interval between keepalives while stream data arrives, and just afterwards.
pub const KEEPALIVE_MIN: Duration = Duration::from_secs(1);

/// Returns the size on the wire of a packet with this payload, including the kcp header, the tag, and the UDP and IPv4
/// headers.
pub const fn datagram_bytes(payload: usize) -> u64 {
    (header_bytes(payload) + payload + TAG_BYTES + 28) as u64
}

/// Returns the size of the header with which a payload is sent to a released peer.
pub const fn header_bytes(payload: usize) -> usize {
    if LONG_HEADER_BYTES + payload + TAG_BYTES > COMMON_MTU_BYTES { SHORT_HEADER_BYTES } else { LONG_HEADER_BYTES }
}
