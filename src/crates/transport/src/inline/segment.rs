//! Reads the flags of a TCP segment, and what a SYN or a SYN-ACK says about its sender.

use crate::iptun::packet::{Header, Part, tos_of};
use arctic_core::wire::ip::{TCP, TcpEnd};
use std::net::SocketAddr;

const HEADER_BYTES: usize = 20;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
const OPTION_WINDOW_SCALE: u8 = 3;
const OPTION_SACK_PERMITTED: u8 = 4;
const OPTION_TIMESTAMPS: u8 = 8;
/// The segment size that a sender without the option accepts (RFC 9293 §3.7.1).
const DEFAULT_MSS: u16 = 536;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Syn,
    SynAck,
    Reset,
    Fin,
    Other,
}

fn tcp_header<'a>(packet: &'a [u8], header: &Header) -> Option<&'a [u8; HEADER_BYTES]> {
    let has_one = header.protocol == TCP && header.part != Part::Later;
    packet.get(header.transport..header.len).filter(|_| has_one)?.first_chunk()
}

/// Returns the kind of a TCP segment, or `None` for any other packet.
pub fn kind_of(packet: &[u8], header: &Header) -> Option<Kind> {
    Some(match tcp_header(packet, header)?[13] & (FIN | SYN | RST | ACK) {
        SYN => Kind::Syn,
        flags if flags == SYN | ACK => Kind::SynAck,
        flags if flags & RST != 0 => Kind::Reset,
        flags if flags & FIN != 0 => Kind::Fin,
        _ => Kind::Other,
    })
}

/// Describes the sender of a SYN or a SYN-ACK. Returns `None` if the segment has anything that the proxy would lose: data, IP
/// options, Accurate ECN, or a TCP option other than the four usual ones.
pub fn sender_of(packet: &[u8], header: &Header) -> Option<TcpEnd> {
    let tcp = tcp_header(packet, header)?;
    let (ip_header_bytes, hop_limit) = if header.source.is_ipv4() { (20, packet[8]) } else { (40, packet[7]) };
    let has_data = header.transport + usize::from(tcp[12] >> 4) * 4 != header.len;
    let has_further_flags = tcp[12] & 0x0f != 0;
    if header.part != Part::Whole || header.transport != ip_header_bytes || has_data || has_further_flags {
        return None;
    }

    let mut end = TcpEnd {
        address: SocketAddr::new(header.source, u16::from_be_bytes([tcp[0], tcp[1]])),
        initial_sequence: u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]),
        window: u16::from_be_bytes([tcp[14], tcp[15]]),
        mss: DEFAULT_MSS,
        window_scale: None,
        permits_sack: false,
        timestamp: None,
        hop_limit,
        dscp: tos_of(packet) >> 2,
    };

    let mut options = &packet[header.transport + HEADER_BYTES..header.len];
    while let Some(&kind) = options.split_off_first().filter(|kind| **kind != OPTION_END) {
        if kind == OPTION_NOP {
            continue;
        }
        let value_bytes = usize::from(*options.split_off_first()?).checked_sub(2)?;
        match (kind, options.split_off(..value_bytes)?) {
            (OPTION_MSS, &[high, low]) => end.mss = u16::from_be_bytes([high, low]),
            (OPTION_WINDOW_SCALE, &[shift]) => end.window_scale = Some(shift),
            (OPTION_SACK_PERMITTED, []) => end.permits_sack = true,
            (OPTION_TIMESTAMPS, &[a, b, c, d, _, _, _, _]) => end.timestamp = Some(u32::from_be_bytes([a, b, c, d])),
            _ => return None,
        }
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{PacketBuilder, TcpOptionElement};

    fn read(options: &[u8], data: &[u8]) -> Option<TcpEnd> {
        let builder = PacketBuilder::ipv4([192, 0, 2, 1], [192, 0, 2, 2], 61).tcp(40_000, 22, 7, 64_240).syn();
        let mut packet = vec![];
        builder.options_raw(options).unwrap().write(&mut packet, data).unwrap();

        let header = Header::parse(&packet).unwrap();
        assert_eq!(kind_of(&packet, &header), Some(Kind::Syn));
        sender_of(&packet, &header)
    }

    #[test]
    fn the_usual_options_of_a_syn_are_read() {
        use TcpOptionElement::{MaximumSegmentSize, Noop, SelectiveAcknowledgementPermitted, Timestamp, WindowScale};
        let elements =
            [MaximumSegmentSize(1460), SelectiveAcknowledgementPermitted, Timestamp(99, 0), Noop, WindowScale(7)];
        let options = etherparse::TcpOptions::try_from_elements(&elements).unwrap();

        let expected = TcpEnd {
            address: "192.0.2.1:40000".parse().unwrap(),
            initial_sequence: 7,
            window: 64_240,
            mss: 1460,
            window_scale: Some(7),
            permits_sack: true,
            timestamp: Some(99),
            hop_limit: 61,
            dscp: 0,
        };
        assert_eq!(read(options.as_slice(), &[]), Some(expected));
    }

    #[test]
    fn a_syn_with_data_or_another_option_is_left_alone() {
        assert_eq!(read(&[], b"GET"), None);

        let md5 = [&[19, 18][..], &[0; 16]].concat();
        let authentication = [&[29, 16][..], &[0; 14]].concat();
        let (multipath, fast_open, truncated) = ([30, 4, 1, 1], [34, 2], [2, 9, 5, 180]);
        for options in [&md5[..], &authentication, &multipath, &fast_open, &truncated, &[2, 0]] {
            assert_eq!(read(options, &[]), None, "{options:?}");
        }
    }
}
