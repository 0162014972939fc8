//! The unencrypted header of every datagram: `number:24 1:1 kind:7 index:32`.
//!
//! The kind is a path's ID or one of the constants below. The index names the receiver's keys, and its upper half the
//! sender, so that a datagram finds its peer without a shared table of keys.

use arctic_core::wire::SESSION_MARK;

pub(super) const BYTES: usize = 8;
/// The kind of the packets that hold a [`super::message::Message`]. They have packet numbers of their own.
pub(super) const MESSAGE: u8 = 64;
pub(super) const INITIATION: u8 = 65;
pub(super) const RESPONSE: u8 = 66;
const NUMBERS: u64 = 1 << 24;

#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub kind: u8,
    pub index: u32,
    /// The packet number, of which only the lowest bits are sent.
    pub number: u64,
}

/// The part of a host that handles a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Addressee {
    Responder,
    /// The peer that was created with this number.
    Peer(u16),
}

/// Returns who handles a datagram, or `None` if it belongs to another protocol.
pub fn addressee(datagram: &[u8]) -> Option<Addressee> {
    let (header, _) = Header::read(datagram)?;
    Some(if header.kind == INITIATION { Addressee::Responder } else { Addressee::Peer((header.index >> 16) as u16) })
}

impl Header {
    pub(crate) fn read(datagram: &[u8]) -> Option<(Self, &[u8])> {
        let (&[high, middle, low, kind, index @ ..], rest) = datagram.split_first_chunk::<BYTES>()?;
        let number = u32::from_be_bytes([0, high, middle, low]).into();
        Some((Self { kind: kind.checked_sub(SESSION_MARK)?, index: u32::from_be_bytes(index), number }, rest))
    }

    pub(crate) fn write(self, out: &mut Vec<u8>) {
        let [.., high, middle, low] = self.number.to_be_bytes();
        out.extend_from_slice(&[high, middle, low, SESSION_MARK | self.kind]);
        out.extend_from_slice(&self.index.to_be_bytes());
    }

    /// Expands the packet number to the one nearest to the largest received (RFC 9000 §17.1).
    pub(crate) fn expand(self, largest: Option<u64>) -> Self {
        let lowest = largest.unwrap_or(0).saturating_sub(NUMBERS / 2);
        Self { number: lowest + self.number.wrapping_sub(lowest) % NUMBERS, ..self }
    }

    /// Returns the nonce, with the kind in its top byte. No sender gets near 2^56 packets, so two kinds never share a nonce.
    pub(crate) fn nonce(self) -> u64 {
        self.number ^ (u64::from(self.kind) << 56)
    }
}
