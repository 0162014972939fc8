//! Reads TCP segments from IP packets, and writes them as frames for the wire.

use crate::iptun::{
    offload::{FRAME_HEADER_BYTES, Offload},
    packet::{Header, Part, tos_of},
};
use arctic_core::wire::ip::{TCP, checksum, fold, sum_of};
use bytes::{BufMut, Bytes};
use std::{
    net::{IpAddr, SocketAddr},
    ops::{Add, Sub},
};

pub const FIN: u8 = 0x01;
pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const PSH: u8 = 0x08;
pub const ACK: u8 = 0x10;
pub const URG: u8 = 0x20;
/// The most data in one frame, which leaves room for the longest headers that [`Head::write`] writes.
pub const DATA_MAX_BYTES: usize = 65_535 - V6_HEADER_BYTES - HEADER_BYTES - STAMPS_BYTES;
/// The segment size that a sender without the option uses (RFC 9293 §3.7.1).
pub(super) const MSS_DEFAULT: u16 = 536;

const HEADER_BYTES: usize = 20;
const CHECKSUM_OFFSET: usize = 16;
const STAMPS_BYTES: usize = 12;
const V4_HEADER_BYTES: usize = 20;
const V6_HEADER_BYTES: usize = 40;
const DONT_FRAGMENT: u16 = 0x4000;
const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
const OPTION_WINDOW_SCALE: u8 = 3;
const OPTION_SACK_PERMITTED: u8 = 4;
const OPTION_SACK: u8 = 5;
const OPTION_TIMESTAMPS: u8 = 8;

/// A sequence number or a timestamp. Both wrap around, so only close values can be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Seq(pub u32);

impl Seq {
    /// Returns the distance from an earlier number, or 0 if that one is not earlier.
    pub fn beyond(self, earlier: Self) -> usize {
        self.0.wrapping_sub(earlier.0).cast_signed().max(0) as usize
    }

    pub fn is_after(self, other: Self) -> bool {
        self.beyond(other) > 0
    }

    /// Returns whether this number lies between two others, which are included.
    pub fn is_within(self, first: Self, last: Self) -> bool {
        self.0.wrapping_sub(first.0) <= last.0.wrapping_sub(first.0)
    }

    pub fn later(self, other: Self) -> Self {
        if other.is_after(self) { other } else { self }
    }
}

impl Add<usize> for Seq {
    type Output = Self;

    fn add(self, bytes: usize) -> Self {
        Self(self.0.wrapping_add(bytes as u32))
    }
}

impl Sub<usize> for Seq {
    type Output = Self;

    fn sub(self, bytes: usize) -> Self {
        Self(self.0.wrapping_sub(bytes as u32))
    }
}

/// The timestamp option (RFC 7323 §3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamps {
    pub own: Seq,
    pub echo: Seq,
}

/// The fields of a segment's IP and TCP headers, apart from its addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Head {
    pub seq: Seq,
    pub ack: Seq,
    pub flags: u8,
    pub window: u16,
    pub urgent: u16,
    pub stamps: Option<Stamps>,
    pub tos: u8,
    pub hop_limit: u8,
    /// The most data that one packet of this segment may have on a link.
    pub packet_data_max: u16,
}

/// What a SYN or a SYN-ACK announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Announced {
    pub mss: Option<u16>,
    pub window_scale: Option<u8>,
}

/// A TCP segment. With offloads, it may stand for many packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment<'a> {
    pub head: Head,
    pub announced: Announced,
    /// Whether it has anything that [`Head`] would lose and that matters: IP options, fragments, Accurate ECN, or a TCP option
    /// such as MD5, AO or MPTCP.
    pub is_unusual: bool,
    /// The end of its first SACK block.
    pub sacked_until: Option<Seq>,
    pub data: &'a [u8],
    /// The buffer that contains the data, if a burst may keep that instead of a copy.
    pub buffer: Option<&'a Bytes>,
}

impl<'a> Segment<'a> {
    pub fn new(head: Head, data: &'a [u8]) -> Self {
        Self { head, announced: Announced::default(), is_unusual: false, sacked_until: None, data, buffer: None }
    }

    /// Returns `None` for another protocol, and for a segment that its receiver would discard as damaged.
    pub fn parse(packet: &'a [u8], header: &Header, offload: Offload) -> Option<Self> {
        let has_one = header.protocol == TCP && header.part != Part::Later;
        let bytes = packet.get(header.transport..header.len).filter(|_| has_one)?;
        let tcp = bytes.first_chunk::<HEADER_BYTES>()?;
        let (headers, data) = bytes.split_at_checked(usize::from(tcp[12] >> 4) * 4)?;
        let options = headers.get(HEADER_BYTES..)?;

        let is_whole = header.part == Part::Whole;
        let is_intact = || fold(sum_of(bytes, pseudo_sum(header.source, header.dest, TCP, bytes.len()))) == 0xffff;
        if is_whole && !offload.needs_checksum && !is_intact() {
            return None;
        }

        let (ip_header_bytes, hop_limit) =
            if header.source.is_ipv4() { (V4_HEADER_BYTES, packet[8]) } else { (V6_HEADER_BYTES, packet[7]) };
        let head = Head {
            seq: Seq(u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]])),
            ack: Seq(u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]])),
            flags: tcp[13],
            window: u16::from_be_bytes([tcp[14], tcp[15]]),
            urgent: u16::from_be_bytes([tcp[18], tcp[19]]),
            stamps: None,
            tos: tos_of(packet),
            hop_limit,
            packet_data_max: offload.segment_bytes.unwrap_or(data.len() as u16),
        };
        let mut segment = Self::new(head, data);
        let has_usual_options = segment.read_options(options).is_some();
        let has_further_flags = tcp[12] & 0x0f != 0;
        segment.is_unusual =
            !is_whole || header.transport != ip_header_bytes || has_further_flags || !has_usual_options;
        Some(segment)
    }

    fn read_options(&mut self, mut options: &[u8]) -> Option<()> {
        while let Some(&kind) = options.split_off_first().filter(|kind| **kind != OPTION_END) {
            if kind == OPTION_NOP {
                continue;
            }
            let value_bytes = usize::from(*options.split_off_first()?).checked_sub(2)?;
            match (kind, options.split_off(..value_bytes)?) {
                (OPTION_MSS, &[high, low]) => self.announced.mss = Some(u16::from_be_bytes([high, low])),
                (OPTION_WINDOW_SCALE, &[shift]) => self.announced.window_scale = Some(shift),
                (OPTION_SACK, &[_, _, _, _, a, b, c, d, ..]) => {
                    self.sacked_until = Some(Seq(u32::from_be_bytes([a, b, c, d])));
                }
                (OPTION_SACK_PERMITTED | OPTION_SACK, _) => {}
                (OPTION_TIMESTAMPS, &[a, b, c, d, e, f, g, h]) => {
                    let [own, echo] = [[a, b, c, d], [e, f, g, h]].map(|bytes| Seq(u32::from_be_bytes(bytes)));
                    self.head.stamps = Some(Stamps { own, echo });
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// Returns the sequence number that follows the segment.
    pub fn end(&self) -> Seq {
        self.head.seq + self.data.len() + usize::from(self.head.has(SYN | FIN))
    }

    /// Returns whether the segment takes up no sequence number and is no reset.
    pub fn is_bare_ack(&self) -> bool {
        self.data.is_empty() && !self.head.has(SYN | FIN | RST)
    }
}

impl Head {
    /// Returns whether any of the flags is set.
    pub fn has(&self, flags: u8) -> bool {
        self.flags & flags != 0
    }

    /// Returns whether this is the first SYN of a handshake.
    pub fn is_opening(&self) -> bool {
        self.flags & (SYN | ACK | RST) == SYN
    }

    /// Returns the start of a frame, which `data_bytes` of data complete. The kernel does the checksum and the segmentation.
    pub fn write(&self, source: SocketAddr, dest: SocketAddr, data_bytes: usize) -> Vec<u8> {
        let ip_header_bytes = if source.is_ipv4() { V4_HEADER_BYTES } else { V6_HEADER_BYTES };
        let header_bytes = HEADER_BYTES + self.stamps.map_or(0, |_| STAMPS_BYTES);
        let segment_bytes = Some(self.packet_data_max).filter(|most| (1..data_bytes).contains(&usize::from(*most)));
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + ip_header_bytes + header_bytes);
        frame.extend(Offload::write_for_tcp(ip_header_bytes, header_bytes, segment_bytes));
        self.write_ip_header(&mut frame, source.ip(), dest.ip(), header_bytes + data_bytes);

        frame.put_u16(source.port());
        frame.put_u16(dest.port());
        frame.put_u32(self.seq.0);
        frame.put_u32(self.ack.0);
        frame.extend([((header_bytes / 4) << 4) as u8, self.flags]);
        frame.put_u16(self.window);
        frame.put_u16(fold(pseudo_sum(source.ip(), dest.ip(), TCP, header_bytes + data_bytes)));
        frame.put_u16(self.urgent);
        if let Some(Stamps { own, echo }) = self.stamps {
            frame.extend([OPTION_NOP, OPTION_NOP, OPTION_TIMESTAMPS, 10]);
            frame.put_u32(own.0);
            frame.put_u32(echo.0);
        }
        frame
    }

    fn write_ip_header(&self, frame: &mut Vec<u8>, source: IpAddr, dest: IpAddr, payload_bytes: usize) {
        let start = frame.len();
        if source.is_ipv4() {
            frame.extend([0x45, self.tos]);
            frame.put_u16((V4_HEADER_BYTES + payload_bytes) as u16);
            frame.put_u32(DONT_FRAGMENT.into());
            frame.extend([self.hop_limit, TCP, 0, 0]);
        } else {
            frame.put_u32((6 << 28) | (u32::from(self.tos) << 20));
            frame.put_u16(payload_bytes as u16);
            frame.extend([TCP, self.hop_limit]);
        }
        for address in [source, dest] {
            match address {
                IpAddr::V4(address) => frame.extend(address.octets()),
                IpAddr::V6(address) => frame.extend(address.octets()),
            }
        }

        if source.is_ipv4() {
            let sum = checksum(&frame[start..]);
            frame[start + 10..start + 12].copy_from_slice(&sum.to_be_bytes());
        }
    }
}

/// Replaces the MSS of a segment in which [`Segment::parse`] has found one.
pub(super) fn set_mss(packet: &mut [u8], header: &Header, offload: Offload, mss: u16) {
    let tcp = &mut packet[header.transport..header.len];
    let mut at = HEADER_BYTES;
    while tcp[at] != OPTION_MSS {
        at += if tcp[at] == OPTION_NOP { 1 } else { usize::from(tcp[at + 1]) };
    }
    tcp[at + 2..at + 4].copy_from_slice(&mss.to_be_bytes());

    if !offload.needs_checksum {
        tcp[CHECKSUM_OFFSET..][..2].fill(0);
        let sum = !fold(sum_of(tcp, pseudo_sum(header.source, header.dest, TCP, tcp.len())));
        tcp[CHECKSUM_OFFSET..][..2].copy_from_slice(&sum.to_be_bytes());
    }
}

pub(super) fn pseudo_sum(source: IpAddr, dest: IpAddr, protocol: u8, segment_bytes: usize) -> u32 {
    [source, dest].into_iter().fold(u32::from(protocol) + segment_bytes as u32, |sum, address| match address {
        IpAddr::V4(address) => sum_of(&address.octets(), sum),
        IpAddr::V6(address) => sum_of(&address.octets(), sum),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::iptun::offload::GsoSegments;
    use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};

    fn syn_with(options: &[u8]) -> Vec<u8> {
        let builder = PacketBuilder::ipv4([192, 0, 2, 1], [192, 0, 2, 2], 61).tcp(40_000, 22, 7, 64_240).syn();
        let mut packet = vec![];
        builder.options_raw(options).unwrap().write(&mut packet, &[]).unwrap();
        packet
    }

    fn read(packet: &[u8]) -> Option<Segment<'_>> {
        Segment::parse(packet, &Header::parse(packet).unwrap(), Offload::default())
    }

    #[test]
    fn the_usual_options_of_a_syn_are_read() {
        let packet = syn_with(&[2, 4, 5, 180, 4, 2, 8, 10, 0, 0, 0, 99, 0, 0, 0, 0, 1, 3, 3, 7]);
        let syn = read(&packet).unwrap();
        assert_eq!(syn.announced, Announced { mss: Some(1460), window_scale: Some(7) });
        assert_eq!((syn.head.stamps.unwrap().own, syn.head.hop_limit, syn.end()), (Seq(99), 61, Seq(8)));
        assert!(syn.head.is_opening() && !syn.is_unusual);
    }

    #[test]
    fn any_other_option_is_unusual() {
        let md5 = [&[19, 18][..], &[0; 16]].concat();
        let authentication = [&[29, 16][..], &[0; 14]].concat();
        let (multipath, fast_open, truncated) = ([30, 4, 1, 1], [34, 2], [2, 9, 5, 180]);
        for options in [&md5[..], &authentication, &multipath, &fast_open, &truncated, &[2, 0]] {
            assert!(read(&syn_with(options)).unwrap().is_unusual, "{options:?}");
        }
    }

    #[test]
    fn a_damaged_segment_is_not_read() {
        let mut packet = syn_with(&[]);
        packet[25] ^= 1;
        assert_eq!(read(&packet), None);
    }

    #[test]
    fn a_written_frame_is_cut_into_valid_packets_in_both_families() {
        let data = Vec::from_iter((0..2500).map(|n| n as u8));
        let stamps = Some(Stamps { own: Seq(5), echo: Seq(6) });
        let head = Head {
            seq: Seq(u32::MAX - 1500),
            flags: ACK | PSH | FIN,
            stamps,
            packet_data_max: 1000,
            ..Head::default()
        };

        for ends in [["192.0.2.1:1", "192.0.2.2:2"], ["[2001:db8::1]:1", "[2001:db8::2]:2"]] {
            let [source, dest] = ends.map(|end| end.parse().unwrap());
            let mut frame = [head.write(source, dest, data.len()), data.clone()].concat();
            let mut packets = GsoSegments::of(&mut frame).unwrap();
            let mut buffer = [0; 2000];
            let mut joined = Vec::<u8>::new();
            while let Some(length) = packets.next_into(&mut buffer) {
                let Some(TransportSlice::Tcp(tcp)) = SlicedPacket::from_ip(&buffer[..length]).unwrap().transport else {
                    panic!("the packet is no TCP segment")
                };
                assert_eq!(Seq(tcp.sequence_number()), head.seq + joined.len());
                joined.extend(read(&buffer[..length]).expect("the checksum is right").data);
                assert_eq!(tcp.fin(), joined.len() == data.len());
            }
            assert_eq!(joined, data);
        }
    }
}
