//! The wire format of WireGuard's four message types (§5.4). Integers are little-endian.
//!
//! ```text
//! initiation  1,0,0,0 sender:u32 noise:108 mac1:16 mac2:16
//! response    2,0,0,0 sender:u32 receiver:u32 noise:48 mac1:16 mac2:16
//! cookie      3,0,0,0 receiver:u32 nonce:24 sealed:32
//! data        4,0,0,0 receiver:u32 number:u64 sealed
//! ```

use arctic_transport::noise::TAG_BYTES;
use std::ops::Range;

pub(super) const INITIATION: u8 = 1;
pub(super) const RESPONSE: u8 = 2;
pub(super) const COOKIE: u8 = 3;
pub(super) const DATA: u8 = 4;

pub(super) const INITIATION_NOISE: Range<usize> = 8..116;
pub(super) const RESPONSE_NOISE: Range<usize> = 12..60;
pub(super) const COOKIE_NONCE: Range<usize> = 8..32;
pub(super) const DATA_HEADER_BYTES: usize = 16;
pub const DATA_OVERHEAD_BYTES: usize = DATA_HEADER_BYTES + TAG_BYTES;

/// Identifies a data message by the receiver's keypair index and the message counter under that keypair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId {
    pub index: u32,
    pub number: u64,
}

/// The unencrypted header fields of a WireGuard message of valid length. Each end identifies a handshake, and the
/// resulting keypair, by its own index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    Initiation { sender: u32 },
    Response { sender: u32, receiver: u32 },
    Cookie { receiver: u32 },
    Data(MessageId),
}

impl Message {
    pub fn read(datagram: &[u8]) -> Option<Self> {
        let (kind, rest) = datagram.split_first_chunk()?;
        let (first, rest) = rest.split_first_chunk()?;
        let (first, second) = (u32::from_le_bytes(*first), u64::from_le_bytes(*rest.first_chunk()?));
        match (*kind, datagram.len()) {
            ([INITIATION, 0, 0, 0], 148) => Some(Self::Initiation { sender: first }),
            ([RESPONSE, 0, 0, 0], 92) => Some(Self::Response { sender: first, receiver: second as u32 }),
            ([COOKIE, 0, 0, 0], 64) => Some(Self::Cookie { receiver: first }),
            ([DATA, 0, 0, 0], DATA_OVERHEAD_BYTES..) => Some(Self::Data(MessageId { index: first, number: second })),
            _ => None,
        }
    }
}

/// Appends the message type and the session index with which every WireGuard message starts.
pub(super) fn begin(kind: u8, index: u32, out: &mut Vec<u8>) {
    out.extend_from_slice(&[kind, 0, 0, 0]);
    out.extend_from_slice(&index.to_le_bytes());
}
