//! IANA protocol numbers, addresses and checksums in IP packets.

use std::net::{IpAddr, SocketAddr};

pub const ICMP: u8 = 1;
pub const TCP: u8 = 6;
pub const UDP: u8 = 17;
/// The port to which TFTP requests go. The server replies from a different port (RFC 1350 §4).
pub const TFTP_PORT: u16 = 69;
pub const ICMP_V6: u8 = 58;

/// Reads an IPv4 or IPv6 address, depending on the number of bytes.
pub fn address(bytes: &[u8]) -> Option<IpAddr> {
    match *bytes {
        [a, b, c, d] => Some([a, b, c, d].into()),
        _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Computes the Internet checksum (RFC 1071).
pub fn checksum(bytes: &[u8]) -> u16 {
    !fold(sum_of(bytes, 0))
}

/// Adds the 16-bit words of `bytes` to `start`, padding an odd last byte with 0.
pub fn sum_of(bytes: &[u8], start: u32) -> u32 {
    // The sum does not depend on byte order or word size (RFC 1071 §2), so use wide words that the CPU can vectorize.
    let (words, rest) = bytes.as_chunks::<4>();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let wide = |word: &[u8; 4]| u64::from(u32::from_le_bytes(*word));
    let sum = words.iter().map(wide).sum::<u64>() + wide(&last);
    let sum = fold(u32::from(fold(sum as u32)) + (sum >> 32) as u32);
    start + u32::from(sum.swap_bytes())
}

pub fn fold(mut sum: u32) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// The addresses and ports of a TCP connection, as one host sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TcpEnds {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_matches_a_16_bit_sum_at_any_length() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), !0xddf2, "RFC 1071 §3");
        for length in (0..70).chain([1199, 65_535]) {
            for bytes in [vec![0; length], vec![0xff; length], (0..length).map(|n| (n * 151) as u8).collect()] {
                let word = |two: &[u8]| u32::from(two[0]) << 8 | u32::from(*two.get(1).unwrap_or(&0));
                assert_eq!(checksum(&bytes), !fold(bytes.chunks(2).map(word).sum()), "{length}");
            }
        }
    }
}
