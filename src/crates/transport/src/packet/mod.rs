//! The format of a session's packets, and their recovery from loss. Streams and datagrams both travel in these packets,
//! which are designed for lossy paths. The `kcp` transport (dataplane.md §2) is built on them.
//!
//! The design and terms follow QUIC (RFC 9000 and RFC 9002). The packet numbers of each path continue across rekeys.
//!
//! | Module | Job |
//! |---|---|
//! | `frame` | The wire format. |
//! | `loss`, `classes`, `reordering` | Loss detection. |
//! | `ranges` | Sets of packet numbers and of stream offsets. |
//! | `mtu` | Path MTU discovery. |
//! | `fec`, `repair` | Forward error correction. |
//!
//! # Why not the `kcp` crate
//!
//! This transport keeps KCP's ideas: selective repeat, fast retransmit when later packets are acknowledged, and no slow
//! start after a loss. The crate itself is unsuitable. Its arithmetic panics on hostile sequence numbers, a lost window
//! update stalls a stream for 7 s, it sends a whole window without pacing, and each conversation costs 24 bytes per
//! segment plus an acknowledgement.

mod classes;
#[cfg(test)]
mod costs;
pub(crate) mod fec;
pub mod frame;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub(crate) mod loss;
pub(crate) mod mtu;
pub(crate) mod ranges;
mod reordering;
mod repair;

pub use loss::PacketCounts;

use crate::noise::TAG_BYTES;
use std::time::Duration;

/// The largest UDP payload (dataplane.md §2), which fills an Ethernet frame with IPv4.
pub const MTU_BYTES: usize = 1500 - 28;
/// The UDP payload size that fits through most VPNs and tunnels.
pub(crate) const COMMON_MTU_BYTES: usize = 1350;
/// The UDP payload size that fits every path: IPv6's minimum MTU of 1280 bytes (RFC 8200 §5) minus 48 bytes of headers.
pub const BASE_MTU_BYTES: usize = 1280 - 48;
pub(crate) const SHORT_HEADER_BYTES: usize = 8;
/// The maximum total size of the frames in one packet.
pub const PAYLOAD_MAX_BYTES: usize = MTU_BYTES - SHORT_HEADER_BYTES - TAG_BYTES;
/// The maximum total size of the frames in a kcp packet that parity protects. It is below the normal maximum, because
/// the parity packet must hold as many bytes plus a 2-byte length and a 12-byte frame header.
const SOURCE_MAX_BYTES: usize = PAYLOAD_MAX_BYTES - PARITY_OVERHEAD_BYTES;
const PARITY_OVERHEAD_BYTES: usize = 14;
/// The longest time for which the ACK of a single packet is delayed.
pub(crate) const ACK_DELAY: Duration = Duration::from_millis(5);
/// A packet is declared lost once this many later packets are acknowledged (RFC 9002 §6.1.1). The threshold grows on
/// paths that reorder packets.
const PACKET_THRESHOLD: u64 = 2;
/// The bounds of the probe timeout (RFC 9002 §6.2).
pub(crate) const PTO_MIN: Duration = Duration::from_millis(30);
pub(crate) const PTO_MAX: Duration = Duration::from_secs(3);
/// How long after its first packet an incomplete kcp parity group is closed, so that its parity can be sent. A long
/// group gets twice this time.
pub(crate) const GROUP_DELAY: Duration = Duration::from_millis(10);
/// How long flows wait for a peer that does not respond. Linux retransmits for about as long.
pub const OUTAGE_MAX: Duration = Duration::from_secs(900);

/// Returns the size on the wire of a packet with this payload, including the kcp header, the tag, and the UDP and IPv4
/// headers.
pub(crate) const fn datagram_bytes(payload: usize) -> u64 {
    (SHORT_HEADER_BYTES + payload + TAG_BYTES + 28) as u64
}
