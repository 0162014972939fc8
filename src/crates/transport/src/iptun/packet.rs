//! Parses an IP packet and rewrites it in place. Changing an address also updates every checksum that covers the
//! address (RFC 1624).

use super::gate::TunnelRefusal::{self, Malformed};
use arctic_core::wire::ip::{ICMP, ICMP_V6, TCP, UDP, address, checksum, fold, sum_of};
use std::net::IpAddr;

const DCCP: u8 = 33;
const SCTP: u8 = 132;
const UDP_LITE: u8 = 136;
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DEST_OPTIONS: u8 = 60;
const MAX_EXTENSION_HEADERS: usize = 8;
const V4_HEADER_BYTES: usize = 20;
const V6_HEADER_BYTES: usize = 40;
const ICMP_HEADER_BYTES: usize = 8;
/// The IPv4 option types for loose and strict source routing.
const SOURCE_ROUTE_OPTIONS: [u8; 2] = [131, 137];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Whole,
    First,
    /// An IP fragment other than the first, which has no layer 4 header.
    Later,
}

/// The IP identification, source and destination of a datagram.
pub(crate) type DatagramId = (u32, IpAddr, IpAddr);

/// Returns the byte with the DSCP and the ECN field.
pub fn tos_of(packet: &[u8]) -> u8 {
    match *packet {
        [0x40..=0x4f, tos, ..] => tos,
        [high @ 0x60..=0x6f, low, ..] => (high << 4) | (low >> 4),
        _ => 0,
    }
}

/// The ECN field of an IP header (RFC 3168 §5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ecn {
    NotCapable = 0,
    Capable1 = 1,
    Capable0 = 2,
    CongestionExperienced = 3,
}

impl Ecn {
    /// Reads the field from the two lowest bits.
    pub(crate) fn from_bits(bits: u8) -> Self {
        [Self::NotCapable, Self::Capable1, Self::Capable0, Self::CongestionExperienced][usize::from(bits & 3)]
    }

    pub(crate) fn of(packet: &[u8]) -> Self {
        Self::from_bits(tos_of(packet))
    }

    /// Passes the mark of an outer header on to the packet inside (RFC 6040 §4.2). A packet that is not ECN-capable is
    /// left alone rather than dropped: its outer header was not capable either, so only a faulty router marks it.
    pub(crate) fn apply_to(self, packet: &mut [u8]) {
        let is_marked = matches!(self, Self::CongestionExperienced | Self::Capable1);
        if !is_marked || matches!(Self::of(packet), Self::NotCapable | Self::CongestionExperienced) {
            return;
        }
        let before = [packet[0], packet[1]];
        if packet[0] >> 4 == 4 {
            packet[1] = packet[1] & !3 | self as u8;
            let after = [packet[0], packet[1]];
            adjust(packet, 10, &before, &after);
        } else {
            packet[1] = packet[1] & !0x30 | (self as u8) << 4;
        }
    }
}

/// The parsed IP headers of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub source: IpAddr,
    pub dest: IpAddr,
    /// The IP protocol number of the packet's payload, after any IPv6 extension headers.
    pub protocol: u8,
    pub part: Part,
    pub may_be_fragmented: bool,
    /// The offset in bytes of the packet's layer 4 header, such as UDP or ICMP.
    pub transport: usize,
    /// The length of the whole packet in bytes, without trailing padding.
    pub len: usize,
}

/// How an IP packet identifies its flow: by its own ports, or by the packet that it quotes as an ICMP error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// An ordinary packet in either direction, with its source and destination ports. ICMP echo uses its identifier as
    /// the client's port, and protocols without ports use 0.
    Data { from: u16, to: u16 },
    /// An ICMP error that quotes another packet at this byte offset.
    ErrorAbout(usize),
}

pub fn has_ports(protocol: u8) -> bool {
    matches!(protocol, UDP | TCP | DCCP | SCTP | UDP_LITE)
}

impl Header {
    /// Parses a whole packet. A packet is malformed if it is truncated, has an unknown IP version or is source-routed.
    pub fn parse(packet: &[u8]) -> Result<Self, TunnelRefusal> {
        let header = Self::parse_part(packet)?;
        if header.len > packet.len() { Err(Malformed) } else { Ok(header) }
    }

    /// Parses a packet that may be truncated, such as the quote in an ICMP error.
    fn parse_part(packet: &[u8]) -> Result<Self, TunnelRefusal> {
        match packet.first().map(|b| b >> 4) {
            Some(4) => Self::parse_v4(packet),
            Some(6) => Self::parse_v6(packet),
            _ => Err(Malformed),
        }
    }

    fn parse_v4(p: &[u8]) -> Result<Self, TunnelRefusal> {
        let fixed: &[u8; V4_HEADER_BYTES] = p.first_chunk().ok_or(Malformed)?;
        let transport = usize::from(fixed[0] & 0x0f) * 4;
        let len = usize::from(u16::from_be_bytes([fixed[2], fixed[3]]));
        if transport < V4_HEADER_BYTES || len < transport || p.len() < transport || has_source_route(&p[20..transport])
        {
            return Err(Malformed);
        }
        let flags = u16::from_be_bytes([fixed[6], fixed[7]]);
        let part = match (flags & 0x1fff, flags & 0x2000 != 0) {
            (0, false) => Part::Whole,
            (0, true) => Part::First,
            _ => Part::Later,
        };
        Ok(Self {
            source: address(&fixed[12..16]).ok_or(Malformed)?,
            dest: address(&fixed[16..20]).ok_or(Malformed)?,
            protocol: fixed[9],
            part,
            may_be_fragmented: flags & 0x4000 == 0,
            transport,
            len,
        })
    }

    fn parse_v6(p: &[u8]) -> Result<Self, TunnelRefusal> {
        let fixed: &[u8; V6_HEADER_BYTES] = p.first_chunk().ok_or(Malformed)?;
        let len = V6_HEADER_BYTES + usize::from(u16::from_be_bytes([fixed[4], fixed[5]]));
        let (mut protocol, mut at, mut part) = (fixed[6], V6_HEADER_BYTES, Part::Whole);
        for _ in 0..MAX_EXTENSION_HEADERS {
            let size = match protocol {
                HOP_BY_HOP | DEST_OPTIONS | ROUTING => 8 + usize::from(*p.get(at + 1).ok_or(Malformed)?) * 8,
                FRAGMENT => 8,
                _ => break,
            };
            let extension = p.get(at..at + size).filter(|_| at + size <= len).ok_or(Malformed)?;
            // If Segments Left is not zero, the packet would be forwarded beyond its destination address.
            if protocol == ROUTING && extension[3] != 0 {
                return Err(Malformed);
            }
            if protocol == FRAGMENT {
                let offset = u16::from_be_bytes([extension[2], extension[3]]);
                part = match (offset >> 3, offset & 1) {
                    (0, 0) => Part::Whole,
                    (0, _) => Part::First,
                    _ => Part::Later,
                };
            }
            (protocol, at) = (extension[0], at + size);
            if part == Part::Later {
                break;
            }
        }
        // In a non-first fragment, Next Header describes the first fragment's content, so it is not checked.
        if part != Part::Later && [HOP_BY_HOP, DEST_OPTIONS, ROUTING, FRAGMENT].contains(&protocol) {
            return Err(Malformed);
        }
        Ok(Self {
            source: address(&fixed[8..24]).ok_or(Malformed)?,
            dest: address(&fixed[24..40]).ok_or(Malformed)?,
            protocol,
            part,
            may_be_fragmented: false,
            transport: at,
            len,
        })
    }

    /// Returns what the fragments of a datagram share, or `None` if the packet is whole.
    pub(crate) fn datagram_id(&self, packet: &[u8]) -> Option<DatagramId> {
        Some((self.identification(packet)?, self.source, self.dest))
    }

    pub(super) fn identification(&self, packet: &[u8]) -> Option<u32> {
        if self.part == Part::Whole {
            return None;
        }
        if self.source.is_ipv4() {
            return Some(u32::from_be_bytes([0, self.protocol, packet[4], packet[5]]));
        }
        let (mut next, mut at) = (packet[6], V6_HEADER_BYTES);
        while next != FRAGMENT {
            (next, at) = (*packet.get(at)?, at + 8 + usize::from(*packet.get(at + 1)?) * 8);
        }
        packet.get(at + 4..)?.first_chunk().copied().map(u32::from_be_bytes)
    }

    /// Returns what identifies the packet's flow: its ports, or the packet that it quotes as an ICMP error. Returns
    /// `None` for a non-first fragment, which has no ports.
    pub fn role(&self, packet: &[u8]) -> Result<Option<Role>, TunnelRefusal> {
        if self.part == Part::Later {
            return Ok(None);
        }
        let transport = packet.get(self.transport..).ok_or(Malformed)?;
        let number = |at: usize| transport.get(at..at + 2).map(|b| u16::from_be_bytes([b[0], b[1]])).ok_or(Malformed);
        let role = match self.protocol {
            protocol if has_ports(protocol) => Role::Data { from: number(0)?, to: number(2)? },
            ICMP | ICMP_V6 => {
                let kind = *transport.first().ok_or(Malformed)?;
                match icmp_kind(self.protocol, kind) {
                    IcmpKind::Error => Role::ErrorAbout(self.transport + ICMP_HEADER_BYTES),
                    IcmpKind::Request => Role::Data { from: number(4)?, to: 0 },
                    IcmpKind::Reply => Role::Data { from: 0, to: number(4)? },
                    IcmpKind::Other => Role::Data { from: 0, to: 0 },
                }
            }
            _ => Role::Data { from: 0, to: 0 },
        };
        Ok(Some(role))
    }

    /// Parses the packet that an ICMP error quotes at offset `at`.
    pub fn quoted(&self, packet: &[u8], at: usize) -> Result<Self, TunnelRefusal> {
        let quote = packet.get(at..self.len).ok_or(Malformed)?;
        let quoted = Self::parse_part(quote)?;
        if quoted.source.is_ipv4() == self.source.is_ipv4() { Ok(quoted) } else { Err(Malformed) }
    }

    /// Replaces the packet's source or destination address and updates the checksums.
    pub fn set_address(&self, packet: &mut [u8], end: End, new: IpAddr) {
        let (at, old) = match (self.source.is_ipv4(), end) {
            (true, End::Source) => (12, self.source),
            (true, End::Dest) => (16, self.dest),
            (false, End::Source) => (8, self.source),
            (false, End::Dest) => (24, self.dest),
        };
        let (old, new) = (octets(old), octets(new));
        debug_assert_eq!(old.1, new.1, "the new address must be of the same family");
        packet[at..at + new.1].copy_from_slice(&new.0[..new.1]);
        if self.source.is_ipv4() {
            adjust(packet, 10, &old.0[..old.1], &new.0[..new.1]);
        }
        if self.part != Part::Later
            && let Some(checksum) = self.transport_checksum(packet)
        {
            adjust(packet, checksum, &old.0[..old.1], &new.0[..new.1]);
        }
    }

    /// Replaces an address both in the packet and in this header.
    pub(crate) fn translate(&mut self, packet: &mut [u8], end: End, new: IpAddr) {
        self.set_address(packet, end, new);
        match end {
            End::Source => self.source = new,
            End::Dest => self.dest = new,
        }
    }

    /// Returns the offset of the layer 4 checksum, if the packet has one that covers the IP addresses.
    fn transport_checksum(&self, packet: &[u8]) -> Option<usize> {
        let at = self.transport
            + match self.protocol {
                UDP | DCCP | UDP_LITE => 6,
                TCP => 16,
                ICMP_V6 => 2,
                _ => return None,
            };
        let checksum = packet.get(at..at + 2)?;
        // A UDP checksum of zero means that the sender computed none.
        (self.protocol != UDP || checksum != [0, 0]).then_some(at)
    }

    /// Recomputes the checksum of a complete ICMP message.
    pub(crate) fn seal_icmp(&self, packet: &mut [u8]) {
        let at = self.transport + 2;
        if packet.len() < self.len || self.len < at + 2 {
            return;
        }
        packet[at..at + 2].fill(0);
        let mut sum = sum_of(&packet[self.transport..self.len], 0);
        if self.protocol == ICMP_V6 {
            let (source, dest) = (octets(self.source), octets(self.dest));
            let length = (self.len - self.transport) as u32;
            sum = sum_of(&source.0, sum_of(&dest.0, sum_of(&length.to_be_bytes(), sum + u32::from(ICMP_V6))));
        }
        packet[at..at + 2].copy_from_slice(&(!fold(sum)).to_be_bytes());
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Source,
    Dest,
}

enum IcmpKind {
    Request,
    Reply,
    Error,
    Other,
}

fn icmp_kind(protocol: u8, kind: u8) -> IcmpKind {
    match (protocol, kind) {
        (ICMP, 8 | 13 | 15 | 17) | (ICMP_V6, 128) => IcmpKind::Request,
        (ICMP, 0 | 14 | 16 | 18) | (ICMP_V6, 129) => IcmpKind::Reply,
        (ICMP, 3 | 4 | 5 | 11 | 12) | (ICMP_V6, 1..=4) => IcmpKind::Error,
        _ => IcmpKind::Other,
    }
}

fn has_source_route(mut options: &[u8]) -> bool {
    while let Some(&kind) = options.first() {
        if SOURCE_ROUTE_OPTIONS.contains(&kind) {
            return true;
        }
        let size = match kind {
            0 => return false,
            1 => 1,
            _ => usize::from(options.get(1).copied().unwrap_or(0)).max(2),
        };
        options = options.get(size..).unwrap_or_default();
    }
    false
}

fn octets(ip: IpAddr) -> ([u8; 16], usize) {
    match ip {
        IpAddr::V4(ip) => {
            let mut padded = [0; 16];
            padded[..4].copy_from_slice(&ip.octets());
            (padded, 4)
        }
        IpAddr::V6(ip) => (ip.octets(), 16),
    }
}

/// Updates the checksum at offset `at` after the bytes `old` were replaced by `new`.
fn adjust(packet: &mut [u8], at: usize, old: &[u8], new: &[u8]) {
    let Some(place) = packet.get_mut(at..at + 2) else { return };
    let before = u16::from_be_bytes([place[0], place[1]]);
    let removed = old.chunks(2).fold(u32::from(!before), |sum, w| sum + u32::from(!u16::from_be_bytes([w[0], w[1]])));
    let after = !fold(sum_of(new, removed));
    // Avoid 0, which means "no checksum" in UDP. Other protocols treat 0 and 0xffff as equal.
    place.copy_from_slice(&if after == 0 { 0xffff } else { after }.to_be_bytes());
}

/// Builds the ICMP error that tells the sender of `packet` that it exceeds `mtu`. The error appears to come from the
/// packet's destination. Returns `None` for an ICMP error or a non-first fragment, which must not cause errors.
pub fn too_big(packet: &[u8], header: &Header, mtu: u16) -> Option<Vec<u8>> {
    if !matches!(header.role(packet), Ok(Some(Role::Data { .. }))) {
        return None;
    }
    let v4 = header.source.is_ipv4();
    // Quote as much as fits in the smallest packet that every host accepts (RFC 1812 §4.3.2.3, RFC 4443 §2.4).
    let (head, max) = if v4 { (V4_HEADER_BYTES, 576) } else { (V6_HEADER_BYTES, 1280) };
    let quote = &packet[..header.len.min(max - head - ICMP_HEADER_BYTES)];
    let len = head + ICMP_HEADER_BYTES + quote.len();
    let mut error = vec![0; len];
    let (source, dest) = (octets(header.dest), octets(header.source));
    if v4 {
        error[0] = 0x45;
        error[2..4].copy_from_slice(&(len as u16).to_be_bytes());
        error[8..10].copy_from_slice(&[64, ICMP]);
        error[12..16].copy_from_slice(&source.0[..4]);
        error[16..20].copy_from_slice(&dest.0[..4]);
        let sum = checksum(&error[..V4_HEADER_BYTES]);
        error[10..12].copy_from_slice(&sum.to_be_bytes());
        error[head..head + 2].copy_from_slice(&[3, 4]);
        error[head + 6..head + 8].copy_from_slice(&mtu.to_be_bytes());
    } else {
        error[0] = 0x60;
        error[4..6].copy_from_slice(&((len - head) as u16).to_be_bytes());
        error[6..8].copy_from_slice(&[ICMP_V6, 64]);
        error[8..24].copy_from_slice(&source.0);
        error[24..40].copy_from_slice(&dest.0);
        error[head] = 2;
        error[head + 4..head + 8].copy_from_slice(&u32::from(mtu).to_be_bytes());
    }
    error[head + ICMP_HEADER_BYTES..].copy_from_slice(quote);
    Header::parse(&error).ok()?.seal_icmp(&mut error);
    Some(error)
}

/// Cuts a packet into two fragments, of which the first has at most `mtu` bytes (RFC 791 §3.2). Returns `None` if the packet
/// fits or forbids that. An IPv6 packet can be cut only if it is a fragment already.
pub fn fragment(packet: &[u8], header: &Header, mtu: u16) -> Option<[Vec<u8>; 2]> {
    // The families differ in where the offset is, how far it is shifted, and which bit announces more fragments.
    let (head_bytes, at, shift, more) = match header.source {
        _ if header.len <= mtu.into() => return None,
        IpAddr::V4(_) if header.may_be_fragmented => (header.transport, 6, 0, 0x2000),
        IpAddr::V6(_) if packet[6] == FRAGMENT => (V6_HEADER_BYTES + 8, V6_HEADER_BYTES + 2, 3, 1),
        _ => return None,
    };
    let (head, data) = packet[..header.len].split_at(head_bytes);
    let (units, offset) = ((mtu - head_bytes as u16) / 8, u16::from_be_bytes([head[at], head[at + 1]]));
    let (first, second) = data.split_at(8 * usize::from(units));
    Some([(first, offset | more), (second, offset.checked_add(units << shift)?)].map(|(data, offset)| {
        let (mut part, len) = ([head, data].concat(), head_bytes + data.len());
        part[at..at + 2].copy_from_slice(&offset.to_be_bytes());
        if header.source.is_ipv4() {
            part[2..4].copy_from_slice(&(len as u16).to_be_bytes());
            part[10..12].fill(0);
            let sum = checksum(&part[..head_bytes]);
            part[10..12].copy_from_slice(&sum.to_be_bytes());
        } else {
            part[4..6].copy_from_slice(&((len - V6_HEADER_BYTES) as u16).to_be_bytes());
        }
        part
    }))
}
