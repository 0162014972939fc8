//! The unencrypted header of a kcp data packet.
//!
//! The two formats are `long: 4,0,0,0 index:u32 number:u64` and `short: 1:1 number:23 0:8 index:u32`. The short header
//! is used if the long one would make the datagram larger than `COMMON_MTU_BYTES`. Older releases drop packets with
//! short headers, so larger MTU probes to those peers fail and the datagrams stay within that size.
//!
//! On a path between uplinks they are `long: 4 path:8 0,0 index:u32 number:u64` and `short: 01:2 path-1:4 number:18 0:8
//! index:u32`.

use super::{announcement::PATH_MAX, handshake::DATA};
use arctic_transport::{
    multiplexer::PathId,
    noise::TAG_BYTES,
    packet::{LONG_HEADER_BYTES as LONG_BYTES, SHORT_HEADER_BYTES as SHORT_BYTES, frame::NUMBER_MAX, header_bytes},
};

const SHORT: u8 = 0x80;
/// How many different packet numbers a short header can encode. Far fewer packets can be in flight, so the receiver can
/// infer the full number.
const SHORT_NUMBERS: u64 = 1 << 23;
const SHORT_WITH_PATH: u8 = 0x40;
const SHORT_WITH_PATH_NUMBERS: u64 = 1 << 18;

#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    /// The index in a kcp packet header that tells the receiver which session keys decrypt the packet.
    pub index: u32,
    pub path: PathId,
    number: u64,
    is_short: bool,
}

pub(super) fn write(index: u32, path: PathId, number: u64, payload: usize, out: &mut Vec<u8>) {
    if header_bytes(payload) == SHORT_BYTES {
        let [.., high, middle, low] = number.to_be_bytes();
        let first = path.0.checked_sub(1).map_or(SHORT | high, |pair| SHORT_WITH_PATH | (pair << 2) | (high & 3));
        out.extend([first, middle, low, 0]);
        out.extend(index.to_be_bytes());
    } else {
        out.extend([DATA, path.0, 0, 0]);
        out.extend(index.to_be_bytes());
        out.extend(number.to_be_bytes());
    }
}

/// Splits a datagram into its header and its encrypted payload.
pub(super) fn read(datagram: &[u8]) -> Option<(Header, &[u8])> {
    let (kind, rest) = datagram.split_first_chunk::<4>()?;
    let (index, rest) = rest.split_first_chunk()?;
    let short = |high, middle, low| u64::from(u32::from_be_bytes([0, high, middle, low]));
    let (path, number, sealed) = match *kind {
        [DATA, path @ 0..=PATH_MAX, 0, 0] => {
            rest.split_first_chunk().map(|(number, sealed)| (path, u64::from_be_bytes(*number), sealed))?
        }
        [high @ SHORT..=u8::MAX, middle, low, 0] => (0, short(high & !SHORT, middle, low), rest),
        [high @ SHORT_WITH_PATH..SHORT, middle, low, 0] => (1 + ((high >> 2) & 15), short(high & 3, middle, low), rest),
        _ => return None,
    };
    let header = Header { index: u32::from_be_bytes(*index), path: PathId(path), number, is_short: kind[0] != DATA };
    (sealed.len() >= TAG_BYTES && number <= NUMBER_MAX).then_some((header, sealed))
}

impl Header {
    pub fn bytes(self) -> usize {
        if self.is_short { SHORT_BYTES } else { LONG_BYTES }
    }

    /// Returns the full packet number. A short header expands to the number nearest to the largest one received (RFC
    /// 9000 §17.1). The number is the nonce, so a wrong guess fails decryption.
    pub fn number(&self, largest: Option<u64>) -> u64 {
        if !self.is_short {
            return self.number;
        }
        let numbers = if self.path == PathId::BASE { SHORT_NUMBERS } else { SHORT_WITH_PATH_NUMBERS };
        let lowest = largest.unwrap_or(0).saturating_sub(numbers / 2);
        (lowest + self.number.wrapping_sub(lowest) % numbers).min(NUMBER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(number: u64, payload: usize) -> Vec<u8> {
        let mut out = vec![];
        write(0x0a0b_0c0d, PathId::BASE, number, payload, &mut out);
        out
    }

    #[test]
    fn datagrams_up_to_1350_bytes_use_the_long_header_that_all_releases_read() {
        assert_eq!(written(0x0102_0304, 1318), [4, 0, 0, 0, 10, 11, 12, 13, 0, 0, 0, 0, 1, 2, 3, 4]);
        assert_eq!(written(0x0102_0304, 1319), [0x82, 3, 4, 0, 10, 11, 12, 13]);
    }

    #[test]
    fn both_headers_carry_every_path() {
        for (path, payload) in (0..=PATH_MAX).flat_map(|id| [(PathId(id), 10), (PathId(id), 1448)]) {
            let mut datagram = vec![];
            write(7, path, 1_000_000, payload, &mut datagram);
            datagram.extend([0; TAG_BYTES]);
            let (header, _) = read(&datagram).unwrap();
            assert_eq!((header.path, header.number(Some(900_000))), (path, 1_000_000));
            assert!(crate::traversal::wire::Kind::of(&datagram).is_none());
        }
    }

    #[test]
    fn a_short_packet_number_expands_on_either_side_of_the_largest() {
        for largest in [0u64, 5, (1 << 23) - 1, 1 << 23, (1 << 24) + 3, 1 << 40] {
            for distance in [-4_000_000, -8192, -1, 0, 1, 8192, 4_000_000] {
                let Some(number) = largest.checked_add_signed(distance) else { continue };
                let datagram = [written(number, 1448), vec![0; TAG_BYTES]].concat();
                assert_eq!(read(&datagram).unwrap().0.number(Some(largest)), number);
            }
        }
    }
}
