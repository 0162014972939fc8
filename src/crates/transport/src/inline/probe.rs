//! The packets with which an agent asks the wire whether it passes a flow.
//!
//! A probe has the headers of one of the flow's own packets, and no payload. The peer's table knows it by [`PROBE_ID`].

use super::segment::{ACK, FIN, Head, RST, SYN, Seq, pseudo_sum};
use crate::iptun::{
    offload::Offload,
    packet::{Header, Part, Role},
};
use arctic_core::wire::{
    inline::{DATAGRAM_PROBE_BYTES, Flow, PROBE_ID, SHORT_PROBE_BYTES},
    ip::{ICMP, ICMP_V6, TCP, UDP, checksum, fold, sum_of},
};
use std::net::SocketAddr;

const V4_HEADER_BYTES: usize = 20;
const V6_HEADER_BYTES: usize = 40;
const TCP_HEADER_BYTES: usize = 20;
const PORTS_BYTES: usize = 4;
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];
const HOP_LIMIT: u8 = 64;
const DSCP_BITS: u8 = 0xfc;
/// The ICMPv6 types of router and neighbour solicitations, advertisements and redirects.
const NEIGHBOUR_DISCOVERY: std::ops::RangeInclusive<u8> = 133..=137;
const ICMP_REDIRECT: u8 = 5;

/// What a packet is to its flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A SYN without an ACK, with its sequence number.
    Opening(u32),
    /// A SYN-ACK, with the sequence number of the SYN that it acknowledges.
    Answering(u32),
    /// Another TCP segment, with its flags.
    Segment(u8),
    Datagram,
}

/// What decides about a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Own(Flow, Kind),
    /// An ICMP error about a flow.
    Error(Flow),
    LaterFragment,
    /// The packet is malformed, or is meant only for one link.
    Unfit,
}

impl Subject {
    /// Reads a packet that leaves this host, or one that arrives.
    pub fn of(packet: &[u8], header: &Header, is_leaving: bool) -> Self {
        Self::read(packet, header, is_leaving).unwrap_or(Self::Unfit)
    }

    fn read(packet: &[u8], header: &Header, is_leaving: bool) -> Option<Self> {
        if header.part == Part::Later {
            return Some(Self::LaterFragment);
        }
        let transport = packet.get(header.transport..header.len)?;
        let is_for_link = match (header.protocol, transport.first()) {
            (ICMP_V6, Some(kind)) => NEIGHBOUR_DISCOVERY.contains(kind),
            (ICMP, Some(kind)) => *kind == ICMP_REDIRECT,
            _ => false,
        };
        if is_for_link {
            return None;
        }

        if let Role::ErrorAbout(at) = header.role(packet).ok()?? {
            let quoted = header.quoted(packet, at).ok()?;
            return Some(Self::Error(flow_of(&packet[at..header.len], &quoted, !is_leaving)?));
        }
        let kind = if header.protocol == TCP { kind_of_segment(transport.first_chunk()?)? } else { Kind::Datagram };
        Some(Self::Own(flow_of(packet, header, is_leaving)?, kind))
    }
}

/// A SYN with a FIN or a reset has no kind. It passes rules that stop a plain SYN, so it must not prove one.
fn kind_of_segment(tcp: &[u8; TCP_HEADER_BYTES]) -> Option<Kind> {
    let word = |at: usize| u32::from_be_bytes([tcp[at], tcp[at + 1], tcp[at + 2], tcp[at + 3]]);
    match tcp[13] {
        flags if flags & SYN == 0 => Some(Kind::Segment(flags)),
        flags if flags & (FIN | RST) != 0 => None,
        flags if flags & ACK != 0 => Some(Kind::Answering(word(8).wrapping_sub(1))),
        _ => Some(Kind::Opening(word(4))),
    }
}

fn flow_of(packet: &[u8], header: &Header, is_leaving: bool) -> Option<Flow> {
    let (from, to) = match header.role(packet).ok()? {
        Some(Role::Data { from, to }) => (from, to),
        _ => (0, 0),
    };
    let (source, dest) = (SocketAddr::new(header.source, from), SocketAddr::new(header.dest, to));
    let (local, remote) = if is_leaving { (source, dest) } else { (dest, source) };
    Some(Flow { protocol: header.protocol, local, remote })
}

pub fn hop_limit_of(packet: &[u8], header: &Header) -> u8 {
    packet[if header.source.is_ipv4() { 8 } else { 7 }]
}

/// Returns the probe for the flow of a packet that is [`Subject::Own`].
///
/// That of a SYN is the same SYN. Whoever answers it in the peer's place thus answers the client, as by plain routing.
pub fn probe_of(packet: &[u8], header: &Header) -> Vec<u8> {
    with_transport(packet, header, transport_of_probe(&packet[header.transport..header.len], header.protocol))
}

/// Returns the reset that makes a firewall forget the probe of a SYN. `opening` is that SYN's number, or 0, which
/// conntrack accepts as well. Neither is the exact number that would reset the real connection.
pub fn withdrawal_of(flow: Flow, opening: u32) -> Option<Vec<u8>> {
    let head = Head { seq: Seq(opening), flags: RST, hop_limit: HOP_LIMIT, ..Head::default() };
    let frame = head.write(flow.local, flow.remote, 0);
    let (_, packet) = Offload::of(&frame)?;
    let header = Header::parse(packet).ok()?;
    Some(with_transport(packet, &header, packet[header.transport..header.len].to_vec()))
}

/// Returns the probes that make a firewall forget the connection of a segment, wherever it has last seen it. Conntrack accepts any
/// reset that continues the segment before it. Their number lies beyond the connection's end, so that the real one ignores them.
pub fn closing_of(packet: &[u8], header: &Header) -> [Vec<u8>; 2] {
    let segment = &packet[header.transport..header.len];
    let mut tcp = transport_of_probe(segment, TCP);
    let beyond = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]).wrapping_add(segment.len() as u32);
    tcp[4..8].copy_from_slice(&beyond.to_be_bytes());
    [ACK, RST].map(|flags| {
        tcp[13] = flags;
        with_transport(packet, header, tcp.clone())
    })
}

/// Returns a probe with the IP header of `packet`.
fn with_transport(packet: &[u8], header: &Header, mut transport: Vec<u8>) -> Vec<u8> {
    let pseudo = pseudo_sum(header.source, header.dest, header.protocol, transport.len());
    let checksum_place = match header.protocol {
        TCP => Some((16, pseudo)),
        UDP => Some((6, pseudo)),
        ICMP_V6 => Some((2, pseudo)),
        ICMP => Some((2, 0)),
        _ => None,
    };
    if let Some((at, start)) = checksum_place {
        transport[at..at + 2].fill(0);
        let sum = !fold(sum_of(&transport, start));
        transport[at..at + 2].copy_from_slice(&if sum == 0 { u16::MAX } else { sum }.to_be_bytes());
    }

    let mut probe = packet[..if header.source.is_ipv4() { V4_HEADER_BYTES } else { V6_HEADER_BYTES }].to_vec();
    if header.source.is_ipv4() {
        probe[0] = 0x45;
        probe[1] &= DSCP_BITS;
        probe[2..4].copy_from_slice(&((V4_HEADER_BYTES + transport.len()) as u16).to_be_bytes());
        probe[6..8].copy_from_slice(&DONT_FRAGMENT);
    } else {
        probe[1] &= DSCP_BITS << 4;
        probe[4..6].copy_from_slice(&(transport.len() as u16).to_be_bytes());
        probe[6] = header.protocol;
    }
    set_id(&mut probe, PROBE_ID);
    probe.extend(transport);
    probe
}

fn transport_of_probe(transport: &[u8], protocol: u8) -> Vec<u8> {
    if protocol == TCP {
        let is_opening = transport[13] & (SYN | ACK) == SYN;
        let with_options = (usize::from(transport[12] >> 4) * 4).clamp(TCP_HEADER_BYTES, transport.len() / 4 * 4);
        let mut tcp = transport[..if is_opening { with_options } else { TCP_HEADER_BYTES }].to_vec();
        tcp[12] = (tcp.len() / 4) as u8 * 16 + (tcp[12] & 0x0f);
        if !is_opening {
            // A firewall that rejects the probe takes this number for its reset, which must fall below the window.
            let acknowledged = u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]]).wrapping_sub(2);
            tcp[8..12].copy_from_slice(&acknowledged.to_be_bytes());
            tcp[13] = ACK;
        }
        return tcp;
    }

    let kept = match protocol {
        ICMP | ICMP_V6 => DATAGRAM_PROBE_BYTES,
        // These bytes hold the ports, the version of GRE, or the SPI of ESP.
        _ => PORTS_BYTES,
    };
    let mut head = transport[..kept.min(transport.len())].to_vec();
    head.resize(DATAGRAM_PROBE_BYTES, 0);
    if protocol == UDP {
        head[5] = DATAGRAM_PROBE_BYTES as u8;
    }
    head
}

/// Keeps a table from taking a program's packet for a probe. A member could otherwise prove a flow through the session.
pub fn disguise(packet: &mut [u8], header: &Header) {
    let (id, fixed_bytes) = match header.source.is_ipv4() {
        true => (u32::from_be_bytes([0, 0, packet[4], packet[5]]), V4_HEADER_BYTES),
        false => (u32::from_be_bytes([0, packet[1] & 0x0f, packet[2], packet[3]]), V6_HEADER_BYTES),
    };
    let is_opening = || matches!(Subject::of(packet, header, true), Subject::Own(_, Kind::Opening(_)));
    if id == u32::from(PROBE_ID) && (header.len <= fixed_bytes + SHORT_PROBE_BYTES || is_opening()) {
        set_id(packet, !PROBE_ID);
    }
}

/// Sets the identification of IPv4, or the flow label of IPv6.
fn set_id(packet: &mut [u8], id: u16) {
    if packet[0] >> 4 == 6 {
        packet[1] &= 0xf0;
        return packet[2..4].copy_from_slice(&id.to_be_bytes());
    }
    packet[4..6].copy_from_slice(&id.to_be_bytes());
    packet[10..12].fill(0);
    let sum = checksum(&packet[..usize::from(packet[0] & 0x0f) * 4]);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{IpHeaders, PacketBuilder, PacketBuilderStep, SlicedPacket, TransportSlice};

    const SECRET: &[u8] = b"a password that is longer than any header";

    fn packets(finish: impl Fn(PacketBuilderStep<IpHeaders>, &mut Vec<u8>)) -> [Vec<u8>; 2] {
        [PacketBuilder::ipv4([192, 0, 2, 1], [192, 0, 2, 2], 64), PacketBuilder::ipv6([0x20; 16], [0x21; 16], 64)].map(
            |start| {
                let mut packet = vec![];
                finish(start, &mut packet);
                packet
            },
        )
    }

    fn subject(packet: &[u8]) -> Subject {
        Subject::of(packet, &Header::parse(packet).unwrap(), true)
    }

    // accepts: 127-1
    #[test]
    fn a_probe_is_a_valid_packet_of_its_flow_without_payload() {
        let all = [
            packets(|ip, out| ip.udp(5000, 53).write(out, SECRET).unwrap()),
            packets(|ip, out| ip.tcp(5000, 443, 77, 1000).syn().write(out, SECRET).unwrap()),
            packets(|ip, out| ip.tcp(5000, 443, 77, 1000).ack(5).write(out, SECRET).unwrap()),
        ];
        for packet in all.as_flattened() {
            let header = Header::parse(packet).unwrap();
            let probe = probe_of(packet, &header);
            assert_eq!(subject(&probe), subject(packet));

            let payload = match SlicedPacket::from_ip(&probe).unwrap().transport.unwrap() {
                TransportSlice::Udp(udp) => udp.payload().len(),
                TransportSlice::Tcp(tcp) => tcp.payload().len(),
                other => panic!("{other:?}"),
            };
            let transport = &probe[header.transport..];
            let sum = sum_of(transport, pseudo_sum(header.source, header.dest, header.protocol, transport.len()));
            assert_eq!((payload, fold(sum)), (0, 0xffff));

            let mut disguised = probe.clone();
            disguise(&mut disguised, &Header::parse(&probe).unwrap());
            assert!(disguised != probe && subject(&disguised) == subject(&probe));
        }
    }

    // accepts: 127-1
    #[test]
    fn a_syn_with_a_fin_or_a_reset_is_unfit() {
        let all = [
            packets(|ip, out| ip.tcp(5000, 443, 77, 1000).syn().rst().write(out, &[]).unwrap()),
            packets(|ip, out| ip.tcp(5000, 443, 77, 1000).syn().fin().write(out, &[]).unwrap()),
        ];
        all.as_flattened().iter().for_each(|packet| assert_eq!(subject(packet), Subject::Unfit));
    }

    // accepts: 127-1
    #[test]
    fn neighbour_discovery_is_unfit_also_behind_an_extension_header() {
        let mut packet = vec![];
        PacketBuilder::ipv6([0x20; 16], [0x21; 16], 255)
            .icmpv6_raw(136, 0, [0; 4])
            .write(&mut packet, &[0; 16])
            .unwrap();
        assert_eq!(subject(&packet), Subject::Unfit);

        packet.splice(40..40, [ICMP_V6, 0, 1, 4, 0, 0, 0, 0]);
        (packet[5], packet[6]) = (packet[5] + 8, 60);
        assert_eq!(subject(&packet), Subject::Unfit);
    }
}
