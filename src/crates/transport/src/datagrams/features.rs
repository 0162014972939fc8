//! Reads what the unencrypted start of a datagram says about its traffic.

use crate::iptun::packet::{Header, Part};
use arctic_core::wire::ip::UDP;
use std::{net::IpAddr, ops::Range};

const IPSEC_PORT: [u8; 2] = 4500u16.to_be_bytes();
/// The sizes of a VPN's messages that can hold speech. Shorter ones hold TCP's acknowledgements.
const SPEECH_BYTES: std::ops::RangeInclusive<usize> = 128..=432;
/// The bytes that identify the exchange of a datagram that is no IP packet. A test call has its token there.
const TOKEN_AT: Range<usize> = 12..20;

#[derive(Clone, Copy, Default)]
pub(super) struct Features {
    /// A hash of the addresses and the UDP ports, which is the same for both directions.
    pub hash: u32,
    /// Whether the packet looks like RTP, RTCP or a control packet of SRT (RFC 9443).
    pub is_media: bool,
    /// Whether the packet may belong to a call inside WireGuard, OpenVPN or IPsec over UDP.
    pub may_be_tunnelled_speech: bool,
    pub is_wireguard: bool,
}

impl Features {
    pub fn of(packet: &[u8], header: Option<&Header>) -> Self {
        let udp = header.filter(|header| header.protocol == UDP && header.part != Part::Later);
        let udp = udp.and_then(|header| packet.get(header.transport..header.len)).unwrap_or_default();
        let [ports, payload] = [udp.get(..4), udp.get(8..)].map(Option::unwrap_or_default);
        let addresses = match header {
            Some(header) => sum_of_address(header.source) + sum_of_address(header.dest),
            None => packet.get(TOKEN_AT).map_or(0, sum_of),
        };
        let (is_wireguard, is_ipsec) = (payload.starts_with(&[4, 0, 0, 0]), ports.as_chunks().0.contains(&IPSEC_PORT));
        // QUIC can begin with the same byte, but OpenVPN goes on with a small peer ID or a small packet number.
        let is_openvpn =
            matches!(payload, [0x48..=0x4f, 0, 0, ..] | [0x48..=0x4f, _, _, _, 0, ..] | [0x30..=0x37, 0, ..]);
        Self {
            hash: (addresses + sum_of(ports)).wrapping_mul(0x9e37_79b9),
            is_media: is_media(payload, is_ipsec),
            may_be_tunnelled_speech: SPEECH_BYTES.contains(&payload.len()) && (is_wireguard || is_openvpn || is_ipsec),
            is_wireguard,
        }
    }
}

fn sum_of(bytes: &[u8]) -> u32 {
    bytes.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum()
}

fn sum_of_address(ip: IpAddr) -> u32 {
    match ip {
        IpAddr::V4(ip) => sum_of(&ip.octets()),
        IpAddr::V6(ip) => sum_of(&ip.octets()),
    }
}

fn is_media(payload: &[u8], is_ipsec: bool) -> bool {
    match payload {
        // QUIC with its fixed bit cleared (RFC 9287) and IPsec's random first bytes can resemble RTP, so both are excluded.
        [_, 0, 0, 0, 1, ..] => false,
        // RTCP has its own packet types, and RTP rarely names more than three sources.
        [first @ 0x80..=0xbf, second, ..] => ((200..=207).contains(second) || first & 0x0f <= 3) && !is_ipsec,
        // A TURN server puts a channel number and a length in front (RFC 8656 §12.4).
        [0x40..=0x4f, _, high, low, rest @ ..] => {
            usize::from(u16::from_be_bytes([*high, *low])).abs_diff(rest.len()) < 4 && matches!(rest, [0x80..=0xbf, ..])
        }
        _ => false,
    }
}
