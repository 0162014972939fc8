//! Reads what the unencrypted headers of an IP packet say about its traffic.

const UDP: u8 = 17;
const IPV6_FRAGMENT: u8 = 44;
const IPSEC_PORT: [u8; 2] = 4500u16.to_be_bytes();
/// The sizes of a VPN's messages that can hold speech. Shorter ones hold TCP's acknowledgements.
const SPEECH_BYTES: std::ops::RangeInclusive<usize> = 128..=432;

/// Returns the addresses, the UDP ports and the UDP payload. The last two are empty for other protocols.
fn split(packet: &[u8]) -> [&[u8]; 3] {
    let (addresses, protocol_at, udp_at) = match packet {
        [0x60..=0x6f, _, _, _, _, _, IPV6_FRAGMENT, ..] => (8..40, 40, 48),
        [0x60..=0x6f, ..] => (8..40, 6, 40),
        _ => (12..20, 9, 20),
    };
    let udp = packet.get(udp_at..).filter(|_| packet[protocol_at] == UDP).unwrap_or_default();
    [packet.get(addresses), udp.get(..4), udp.get(8..)].map(Option::unwrap_or_default)
}

fn sum_of(bytes: &[u8]) -> u32 {
    bytes.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum()
}

/// Hashes the addresses of a packet and its UDP ports, with the same result for both directions.
pub(super) fn hash_of(packet: &[u8]) -> u32 {
    let [addresses, ports, _] = split(packet);
    (sum_of(addresses) + sum_of(ports)).wrapping_mul(0x9e37_79b9)
}

/// For an IP fragment, returns a hash that it shares with the others of its packet, and whether it is the first.
pub(super) fn fragment_of(packet: &[u8]) -> Option<(u32, bool)> {
    let (id, offset) = match *packet {
        [0x40..=0x4f, _, _, _, _, _, high, low, ..] if (high & 0x3f) | low != 0 => (4..6, [high & 0x1f, low]),
        [0x60..=0x6f, _, _, _, _, _, IPV6_FRAGMENT, ..] => (44..48, [*packet.get(42)?, packet.get(43)? & 0xf8]),
        _ => return None,
    };
    Some(((sum_of(packet.get(id)?) << 16) ^ sum_of(split(packet)[0]), offset == [0, 0]))
}

/// Returns whether a packet looks like RTP, RTCP or a control packet of SRT (RFC 9443).
pub(super) fn is_media(packet: &[u8]) -> bool {
    let [_, ports, payload] = split(packet);
    match payload {
        // QUIC may clear its fixed bit (RFC 9287), and IPsec begins with a random number.
        [_, 0, 0, 0, 1, ..] => false,
        [first @ 0x80..=0xbf, second, ..] => {
            // RTCP has its own packet types, and RTP rarely names more than three sources.
            ((200..=207).contains(second) || first & 0x0f <= 3) && !ports.as_chunks().0.contains(&IPSEC_PORT)
        }
        // A TURN server puts a channel number and a length in front (RFC 8656 §12.4).
        [0x40..=0x4f, _, high, low, rest @ ..] => {
            usize::from(u16::from_be_bytes([*high, *low])).abs_diff(rest.len()) < 4 && matches!(rest, [0x80..=0xbf, ..])
        }
        _ => false,
    }
}

/// Returns whether a packet may belong to a call inside WireGuard, OpenVPN or IPsec over UDP.
pub(super) fn may_be_tunnelled_speech(packet: &[u8]) -> bool {
    let [_, ports, message] = split(packet);
    // QUIC can begin with the same byte, but OpenVPN goes on with a small peer ID or a small packet number.
    let is_openvpn = matches!(message, [0x48..=0x4f, 0, 0, ..] | [0x48..=0x4f, _, _, _, 0, ..] | [0x30..=0x37, 0, ..]);
    SPEECH_BYTES.contains(&message.len())
        && (is_wireguard(packet) || is_openvpn || ports.as_chunks().0.contains(&IPSEC_PORT))
}

pub(super) fn is_wireguard(packet: &[u8]) -> bool {
    split(packet)[2].starts_with(&[4, 0, 0, 0])
}
