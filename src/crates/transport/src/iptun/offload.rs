//! GSO and UDP GRO on the TUN device. Several packets of one flow cross the device as one frame, which this
//! module segments or coalesces. The kernel then runs its firewall once for the whole frame (`virtio_net_hdr`, virtio
//! 1.2 §5.1.6).

use super::gate::TunnelRefusal::{self, Malformed};
use super::packet::Ecn;
use arctic_core::wire::ip::{TCP, UDP, checksum, fold, sum_of};

/// The size of the `virtio_net_hdr` that precedes the packet in each frame.
pub const FRAME_HEADER_BYTES: usize = 10;
/// The size of the largest frame on the TUN device.
pub const FRAME_MAX_BYTES: usize = FRAME_HEADER_BYTES + 65_535;
const NEEDS_CHECKSUM: u8 = 1;
const WHOLE: u8 = 0;
const TCP_V4_SEGMENTS: u8 = 1;
const TCP_V6_SEGMENTS: u8 = 4;
const UDP_SEGMENTS: u8 = 5;
/// The bit beside the kind of segments which says that they use ECN.
const HAS_ECN: u8 = 0x80;
const UDP_HEADER_BYTES: usize = 8;
/// The offset of the checksum in a UDP header.
const UDP_CHECKSUM: u16 = 6;
const TCP_HEADER_BYTES: usize = 20;
/// The offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;
/// The TCP flags that only the first segment of a frame keeps (CWR), and those that only the last one keeps (FIN and PSH).
const FIRST_TCP_FLAGS: u8 = 0x80;
const LAST_TCP_FLAGS: u8 = 0x09;
const V4_HEADER_BYTES: usize = 20;
const V6_HEADER_BYTES: usize = 40;
/// The IPv4 flags and fragment offset of an unfragmented packet with Don't Fragment set.
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];
/// The IPv4 flags and fragment offset of an unfragmented packet that routers may fragment.
const MAY_FRAGMENT: [u8; 2] = [0, 0];
/// The most segments that the kernel accepts in one frame (`UDP_MAX_SEGMENTS`).
const JOINED_MAX: usize = 64;
/// How many of the most recently queued TUN frames are searched for a frame of the same flow, so that a new datagram
/// can be coalesced with it.
const OPEN_MAX: usize = 8;

/// What the kernel has left undone in a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Offload {
    pub needs_checksum: bool,
    /// The data in each packet, if the frame stands for several.
    pub segment_bytes: Option<u16>,
}

impl Offload {
    /// Reads the header of a frame, and returns it with the packet.
    pub fn of(frame: &[u8]) -> Option<(Self, &[u8])> {
        let (&[flags, kind, _, _, size @ .., _, _, _, _], packet) = frame.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        let segment_bytes = (kind != WHOLE).then_some(u16::from_ne_bytes(size));
        Some((Self { needs_checksum: flags & NEEDS_CHECKSUM != 0, segment_bytes }, packet))
    }

    /// Returns the header of a frame with a TCP segment whose checksum covers only the pseudo-header.
    pub(crate) fn write_for_tcp(
        ip_bytes: usize,
        tcp_bytes: usize,
        segment_bytes: Option<u16>,
    ) -> [u8; FRAME_HEADER_BYTES] {
        let kind = match segment_bytes {
            None => WHOLE,
            Some(_) if ip_bytes == V4_HEADER_BYTES => TCP_V4_SEGMENTS,
            Some(_) => TCP_V6_SEGMENTS,
        };
        let numbers = [(ip_bytes + tcp_bytes) as u16, segment_bytes.unwrap_or(0), ip_bytes as u16, TCP_CHECKSUM as u16];
        let [[a, b], [c, d], [e, f], [g, h]] = numbers.map(u16::to_ne_bytes);
        [NEEDS_CHECKSUM, kind, a, b, c, d, e, f, g, h]
    }
}

/// How a frame is cut into packets.
#[derive(Clone, Copy)]
struct Cut {
    protocol: u8,
    /// The offsets of the UDP or TCP header, and of the data.
    transport: usize,
    data: usize,
    /// The data in each packet.
    size: usize,
}

/// Splits one frame from the TUN device into its packets.
pub struct GsoSegments<'a> {
    packet: &'a mut [u8],
    /// `None` if the frame is a single packet.
    cut: Option<Cut>,
    /// The offset of the next segment's payload in a GSO frame, or the packet's length after the last segment.
    at: usize,
    number: u16,
}

impl<'a> GsoSegments<'a> {
    /// Parses a frame from the TUN device, and completes the checksum if the kernel offloaded it.
    pub fn of(frame: &'a mut [u8]) -> Result<Self, TunnelRefusal> {
        let (header, packet) = frame.split_first_chunk_mut::<FRAME_HEADER_BYTES>().ok_or(Malformed)?;
        let [flags, kind, _, _, size @ .., s0, s1, o0, o1] = *header;
        let size = usize::from(u16::from_ne_bytes(size));
        let start = usize::from(u16::from_ne_bytes([s0, s1]));
        let checksum = start + usize::from(u16::from_ne_bytes([o0, o1]));

        let (protocol, transport_bytes) = match kind & !HAS_ECN {
            WHOLE => {
                if flags & NEEDS_CHECKSUM != 0 {
                    let covered = packet.get(start..).filter(|p| checksum + 2 <= start + p.len()).ok_or(Malformed)?;
                    let sum = not_zero(!fold(sum_of(covered, 0)));
                    packet[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());
                }
                return Ok(Self { packet, cut: None, at: 0, number: 0 });
            }
            UDP_SEGMENTS => (UDP, UDP_HEADER_BYTES),
            TCP_V4_SEGMENTS | TCP_V6_SEGMENTS => {
                let words = packet.get(start + 12).ok_or(Malformed)? >> 4;
                (TCP, (4 * usize::from(words)).max(TCP_HEADER_BYTES))
            }
            _ => return Err(Malformed),
        };

        let data = start + transport_bytes;
        if size == 0 || flags & NEEDS_CHECKSUM == 0 || data >= packet.len() || start < header_bytes(packet)? {
            return Err(Malformed);
        }
        Ok(Self { packet, cut: Some(Cut { protocol, transport: start, data, size }), at: data, number: 0 })
    }

    /// Writes the next packet of a GSO frame to the start of `to` and returns its length. Returns `None` after the last
    /// packet.
    pub fn next_into(&mut self, to: &mut [u8]) -> Option<usize> {
        let rest = self.packet.get(self.at..).filter(|rest| !rest.is_empty())?;
        let Some(Cut { protocol, transport, data: head, size }) = self.cut else {
            to[..rest.len()].copy_from_slice(rest);
            self.at = self.packet.len();
            return Some(self.packet.len());
        };

        let data = &rest[..size.min(rest.len())];
        let packet = &mut to[..head + data.len()];
        packet[..head].copy_from_slice(&self.packet[..head]);
        packet[head..].copy_from_slice(data);
        let checksum = if protocol == UDP {
            set_lengths(packet, transport, self.number);
            transport + usize::from(UDP_CHECKSUM)
        } else {
            set_ip_length(packet, transport, self.number);
            set_tcp_position(&mut packet[transport..], self.at - head, data.len() == rest.len());
            transport + TCP_CHECKSUM
        };
        let sum = not_zero(!fold(sum_of(&packet[transport..], u32::from(pseudo_sum(packet, protocol, transport)))));
        packet[checksum..checksum + 2].copy_from_slice(&sum.to_be_bytes());

        self.at += data.len();
        self.number = self.number.wrapping_add(1);
        Some(packet.len())
    }
}

/// Adapts a TCP header to the part of its frame's data that begins at `offset`, and zeroes its checksum.
fn set_tcp_position(tcp: &mut [u8], offset: usize, is_last: bool) {
    let seq = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]).wrapping_add(offset as u32);
    tcp[4..8].copy_from_slice(&seq.to_be_bytes());
    if offset > 0 {
        tcp[13] &= !FIRST_TCP_FLAGS;
    }
    if !is_last {
        tcp[13] &= !LAST_TCP_FLAGS;
    }
    tcp[TCP_CHECKSUM..][..2].fill(0);
}

fn header_bytes(packet: &[u8]) -> Result<usize, TunnelRefusal> {
    match packet.first().map(|b| b >> 4) {
        Some(4) => Ok(V4_HEADER_BYTES),
        Some(6) => Ok(V6_HEADER_BYTES),
        _ => Err(Malformed),
    }
}

/// Sets the IP and UDP length fields to the packet's actual length, and zeroes the UDP checksum. `number` is the
/// segment's index in its frame, and is added to the IPv4 ID.
fn set_lengths(packet: &mut [u8], udp: usize, number: u16) {
    set_ip_length(packet, udp, number);
    let length = (packet.len() - udp) as u16;
    packet[udp + 4..udp + 6].copy_from_slice(&length.to_be_bytes());
    packet[udp + 6..udp + 8].fill(0);
}

fn set_ip_length(packet: &mut [u8], transport: usize, number: u16) {
    let len = packet.len();
    if packet[0] >> 4 == 4 {
        let id = u16::from_be_bytes([packet[4], packet[5]]).wrapping_add(number);
        packet[2..4].copy_from_slice(&(len as u16).to_be_bytes());
        packet[4..6].copy_from_slice(&id.to_be_bytes());
        packet[10..12].fill(0);
        let sum = checksum(&packet[..transport]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
    } else {
        packet[4..6].copy_from_slice(&((len - V6_HEADER_BYTES) as u16).to_be_bytes());
    }
}

/// Returns the sum of the pseudo-header (RFC 768, RFC 8200 §8.1).
fn pseudo_sum(packet: &[u8], protocol: u8, transport: usize) -> u16 {
    let addresses = if packet[0] >> 4 == 4 { &packet[12..20] } else { &packet[8..40] };
    fold(sum_of(addresses, u32::from(protocol) + (packet.len() - transport) as u32))
}

/// Replaces a checksum of 0 with 0xffff, because 0 means "no checksum" in UDP.
fn not_zero(sum: u16) -> u16 {
    if sum == 0 { 0xffff } else { sum }
}

/// The header fields that must match for datagrams to be coalesced. Lengths, flags, IDs and checksums are zeroed.
type SharedHeaders = [u8; V6_HEADER_BYTES + 4];

/// An unfragmented UDP datagram that may be coalesced. Its checksums are valid, so recomputing them hides no
/// corruption.
struct Datagram {
    flow: SharedHeaders,
    /// The IPv4 ID, if routers may fragment the datagram and the ID therefore matters (RFC 6864).
    number: Option<u16>,
    /// The offset of the UDP header.
    udp: usize,
    data_len: usize,
}

impl Datagram {
    fn of(packet: &[u8]) -> Option<Self> {
        let len = packet.len();
        let mut flow = [0; V6_HEADER_BYTES + 4];
        let mut number = None;
        let udp = match *packet.first()? {
            0x45 if len > V4_HEADER_BYTES + UDP_HEADER_BYTES
                && packet[2..4] == (len as u16).to_be_bytes()
                && (packet[6..8] == DONT_FRAGMENT || packet[6..8] == MAY_FRAGMENT)
                && packet[9] == UDP
                && checksum(&packet[..V4_HEADER_BYTES]) == 0 =>
            {
                flow[..2].copy_from_slice(&packet[..2]);
                flow[8] = packet[8];
                flow[12..24].copy_from_slice(&packet[12..24]);
                number = (packet[6..8] == MAY_FRAGMENT).then(|| u16::from_be_bytes([packet[4], packet[5]]));
                V4_HEADER_BYTES
            }
            first
                if first >> 4 == 6
                    && len > V6_HEADER_BYTES + UDP_HEADER_BYTES
                    && packet[4..6] == ((len - V6_HEADER_BYTES) as u16).to_be_bytes()
                    && packet[6] == UDP =>
            {
                flow.copy_from_slice(&packet[..V6_HEADER_BYTES + 4]);
                flow[4..6].fill(0);
                V6_HEADER_BYTES
            }
            _ => return None,
        };
        let is_whole = packet[udp + 4..udp + 6] == ((len - udp) as u16).to_be_bytes();
        let has_checksum = packet[udp + 6..udp + 8] != [0, 0];
        let is_right = || fold(sum_of(&packet[udp..], u32::from(pseudo_sum(packet, UDP, udp)))) == 0xffff;
        (is_whole && has_checksum && is_right()).then_some(Self {
            flow,
            number,
            udp,
            data_len: len - udp - UDP_HEADER_BYTES,
        })
    }
}

/// Tells the kernel which of the queued TCP segments over IPv6 have a correct checksum, as a network card would. On an uplink, the
/// `synproxy` statement of nftables drops them otherwise, because it checks them as if they were IPv4.
pub fn vouch_for_checksums(batch: &mut GroBatch) {
    for frame in &mut batch.frames[..batch.used] {
        let (header, packet) = frame.bytes.split_at_mut(FRAME_HEADER_BYTES);
        vouch_for_checksum(header, packet);
    }
}

/// A TUN device has no flag for a checked packet, but the kernel trusts a checksum that is left for it to complete.
fn vouch_for_checksum(header: &mut [u8], packet: &mut [u8]) {
    let Some((ip, segment)) = packet.split_first_chunk_mut::<V6_HEADER_BYTES>() else { return };
    let is_whole = segment.len() >= TCP_HEADER_BYTES && ip[4..6] == (segment.len() as u16).to_be_bytes();
    if ip[0] >> 4 != 6 || ip[6] != TCP || !is_whole {
        return;
    }
    let pseudo_sum = fold(sum_of(&ip[8..], u32::from(TCP) + segment.len() as u32));
    if fold(sum_of(segment, pseudo_sum.into())) != 0xffff {
        return;
    }

    segment[TCP_CHECKSUM..][..2].copy_from_slice(&pseudo_sum.to_be_bytes());
    header[0] = NEEDS_CHECKSUM;
    header[6..8].copy_from_slice(&(V6_HEADER_BYTES as u16).to_ne_bytes());
    header[8..10].copy_from_slice(&(TCP_CHECKSUM as u16).to_ne_bytes());
}

/// A frame to write to the TUN device.
#[derive(Default)]
struct Frame {
    bytes: Vec<u8>,
    joined: Option<Joined>,
}

struct Joined {
    /// The first datagram of a coalesced frame, which sets the segment size. Only the last datagram may be shorter.
    first: Datagram,
    count: usize,
    is_closed: bool,
}

impl Frame {
    fn begin(&mut self, packet: &[u8], datagram: Option<Datagram>) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
        self.bytes.extend_from_slice(packet);
        self.joined = datagram.map(|first| Joined { first, count: 1, is_closed: false });
    }

    /// Appends a datagram's payload to the frame if possible, and returns whether it did.
    fn join(&mut self, datagram: &Datagram, data: &[u8]) -> bool {
        let Some(joined) = &mut self.joined else { return false };
        let fits = joined.count < JOINED_MAX && self.bytes.len() + data.len() <= FRAME_MAX_BYTES;
        // Segmentation assigns consecutive IPv4 IDs, starting from the first datagram's ID.
        let is_next = datagram.number == joined.first.number.map(|first| first.wrapping_add(joined.count as u16));
        if joined.is_closed || !fits || !is_next || datagram.data_len > joined.first.data_len {
            joined.is_closed = true;
            return false;
        }
        self.bytes.extend_from_slice(data);
        joined.count += 1;
        joined.is_closed = datagram.data_len < joined.first.data_len;
        true
    }

    /// Completes the headers of a coalesced frame and returns the bytes to write to the TUN device.
    fn sealed(&mut self) -> &[u8] {
        if let Some(Joined { first: Datagram { udp, data_len, .. }, count: 2.., .. }) = self.joined {
            let (header, packet) = self.bytes.split_at_mut(FRAME_HEADER_BYTES);
            set_lengths(packet, udp, 0);
            let sum = pseudo_sum(packet, UDP, udp);
            packet[udp + 6..udp + 8].copy_from_slice(&sum.to_be_bytes());
            header[..2].copy_from_slice(&[NEEDS_CHECKSUM, UDP_SEGMENTS]);
            let numbers = [(udp + UDP_HEADER_BYTES) as u16, data_len as u16, udp as u16, UDP_CHECKSUM];
            for (place, number) in header[2..].as_chunks_mut::<2>().0.iter_mut().zip(numbers) {
                place.copy_from_slice(&number.to_ne_bytes());
            }
        }
        &self.bytes
    }
}

/// Coalesces packets into frames for the TUN device. The packets of each flow stay in order.
#[derive(Default)]
pub struct GroBatch {
    /// The frames for the TUN device, of which the first `used` hold packets. The others are kept for their
    /// allocations.
    frames: Vec<Frame>,
    used: usize,
    /// The index of the first queued TUN frame that can still take more datagrams. A packet that cannot be coalesced
    /// closes all frames up to its own, so that no later datagram overtakes that packet.
    barrier: usize,
}

impl GroBatch {
    /// Queues a packet for the TUN device, coalescing it with earlier datagrams of its flow if possible. `joins` tells
    /// whether the device accepts frames with several datagrams.
    pub fn push(&mut self, packet: &[u8], joins: bool) {
        // Do not coalesce a packet with a congestion mark. Its header differs, so later datagrams of its flow could overtake it.
        let joins = joins && Ecn::of(packet) != Ecn::CongestionExperienced;
        let datagram = if joins { Datagram::of(packet) } else { None };
        if let Some(datagram) = &datagram {
            let data = &packet[datagram.udp + UDP_HEADER_BYTES..];
            let of_flow = |frame: &&mut Frame| frame.joined.as_ref().is_some_and(|j| j.first.flow == datagram.flow);
            let mut latest = self.frames[self.barrier..self.used].iter_mut().rev().take(OPEN_MAX);
            if latest.find(of_flow).is_some_and(|frame| frame.join(datagram, data)) {
                return;
            }
        }
        if self.used == self.frames.len() {
            self.frames.push(Frame::default());
        }
        let is_barrier = datagram.is_none();
        self.frames[self.used].begin(packet, datagram);
        self.used += 1;
        if is_barrier {
            self.barrier = self.used;
        }
    }

    /// Passes every frame that is queued for the TUN device to `write`, and empties the queue.
    pub fn drain(&mut self, mut write: impl FnMut(&[u8])) {
        self.frames[..self.used].iter_mut().for_each(|frame| write(frame.sealed()));
        self.used = 0;
        self.barrier = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Builds a datagram of flow `flow` whose payload is derived from `tag`.
    fn datagram(v6: bool, flow: u8, data_len: usize, tag: u8) -> Vec<u8> {
        let udp = if v6 { V6_HEADER_BYTES } else { V4_HEADER_BYTES };
        let mut packet = vec![0; udp];
        if v6 {
            packet[..8].copy_from_slice(&[0x60, 0, 0, 7, 0, 0, UDP, 64]);
            packet[23] = flow;
            packet[39] = 9;
        } else {
            packet[..10].copy_from_slice(&[0x45, 0, 0, 0, tag, 0, 0x40, 0, 64, UDP]);
            packet[15] = flow;
            packet[19] = 9;
        }
        packet.extend_from_slice(&[0x10, flow, 0x20, 0x00, 0, 0, 0, 0]);
        packet.extend((0..data_len).map(|i| tag.wrapping_mul(31).wrapping_add(i as u8)));
        set_lengths(&mut packet, udp, 0);
        let sum = not_zero(!fold(sum_of(&packet[udp..], u32::from(pseudo_sum(&packet, UDP, udp)))));
        packet[udp + 6..udp + 8].copy_from_slice(&sum.to_be_bytes());
        packet
    }

    fn fragmentable(mut packet: Vec<u8>, number: u16) -> Vec<u8> {
        packet[4..8].copy_from_slice(&(u32::from(number) << 16).to_be_bytes());
        packet[10..12].fill(0);
        let sum = checksum(&packet[..V4_HEADER_BYTES]);
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
        packet
    }

    fn crossed(packets: &[Vec<u8>]) -> (usize, Vec<Vec<u8>>) {
        let mut gro_batch = GroBatch::default();
        packets.iter().for_each(|packet| gro_batch.push(packet, true));
        let (mut frames, mut out) = (0, vec![]);
        gro_batch.drain(|frame| {
            frames += 1;
            let (mut frame, mut to) = (frame.to_vec(), vec![0; 65_535]);
            let mut segments = GsoSegments::of(&mut frame).unwrap();
            while let Some(len) = segments.next_into(&mut to) {
                out.push(to[..len].to_vec());
            }
        });
        (frames, out)
    }

    #[test]
    fn only_an_intact_tcp_segment_over_ipv6_spares_the_kernel_its_check() {
        let mut intact = datagram(true, 1, 30, 1);
        intact[6] = TCP;
        intact[V6_HEADER_BYTES + TCP_CHECKSUM..][..2].fill(0);
        let pseudo_header = [&intact[8..V6_HEADER_BYTES], &[0, TCP], &intact[4..6]].concat();
        let sum = checksum(&[&pseudo_header, &intact[V6_HEADER_BYTES..]].concat());
        intact[V6_HEADER_BYTES + TCP_CHECKSUM..][..2].copy_from_slice(&sum.to_be_bytes());
        let mut damaged = intact.clone();
        *damaged.last_mut().unwrap() ^= 1;

        let packets = [intact, damaged];
        let (mut batch, mut flags, mut completed) = (GroBatch::default(), vec![], vec![]);
        packets.iter().for_each(|packet| batch.push(packet, true));
        vouch_for_checksums(&mut batch);
        batch.drain(|frame| {
            flags.push(frame[0]);
            let (mut frame, mut packet) = (frame.to_vec(), vec![0; 1500]);
            let len = GsoSegments::of(&mut frame).unwrap().next_into(&mut packet).unwrap();
            completed.push(packet[..len].to_vec());
        });
        assert_eq!(flags, [NEEDS_CHECKSUM, 0]);
        assert_eq!(completed, packets);
    }

    /// Zeroes the ID of an IPv4 packet with Don't Fragment set, because that ID has no meaning (RFC 6864 §4.1).
    fn unnumbered(packet: &[u8]) -> Vec<u8> {
        let mut packet = packet.to_vec();
        if packet[0] == 0x45 && packet[6..8] == DONT_FRAGMENT {
            assert_eq!(fold(sum_of(&packet[..V4_HEADER_BYTES], 0)), 0xffff, "the header checksum must be valid");
            packet[4..6].fill(0);
            packet[10..12].fill(0);
        }
        packet
    }

    fn by_flow(packets: &[Vec<u8>]) -> std::collections::BTreeMap<u8, Vec<Vec<u8>>> {
        let mut flows = std::collections::BTreeMap::<u8, Vec<_>>::new();
        for packet in packets {
            let flow = if packet[0] >> 4 == 6 { packet[23] } else { packet[15] };
            flows.entry(flow).or_default().push(unnumbered(packet));
        }
        flows
    }

    #[derive(Debug, Clone, Copy)]
    enum Kind {
        Plain,
        Fragmentable,
        WrongChecksum,
        NoChecksum,
        Icmp,
    }

    fn packet() -> impl Strategy<Value = Vec<u8>> {
        let kind = prop_oneof![
            12 => Just(Kind::Plain),
            6 => Just(Kind::Fragmentable),
            1 => Just(Kind::WrongChecksum),
            1 => Just(Kind::NoChecksum),
            1 => Just(Kind::Icmp)
        ];
        let size = prop_oneof![4 => Just(1200usize), 1 => 0..1300usize];
        (any::<bool>(), 0..4u8, size, any::<u8>(), kind).prop_map(|(v6, flow, size, tag, kind)| {
            // Each flow uses a single address family.
            let mut packet = datagram(v6, flow * 2 + u8::from(v6), size, tag);
            let udp = if v6 { V6_HEADER_BYTES } else { V4_HEADER_BYTES };
            match kind {
                // Use few IDs, so that some are consecutive.
                Kind::Fragmentable if !v6 => packet = fragmentable(packet, u16::from(tag % 4)),
                Kind::WrongChecksum => packet[udp + 6] ^= 0x55,
                Kind::NoChecksum => packet[udp + 6..udp + 8].fill(0),
                Kind::Icmp if !v6 => {
                    packet[9] = 1;
                    set_lengths(&mut packet, udp, 0);
                }
                _ => {}
            }
            packet
        })
    }

    #[test]
    fn coalesces_equal_sized_datagrams_of_a_flow_and_a_shorter_last_one() {
        for v6 in [false, true] {
            let mut packets: Vec<_> = (0..9).map(|tag| datagram(v6, 1, 1200, tag)).collect();
            packets.push(datagram(v6, 1, 7, 9));
            let (frames, out) = crossed(&packets);
            assert_eq!((frames, out.len()), (1, 10));
            assert_eq!(by_flow(&out), by_flow(&packets));
        }
    }

    #[test]
    fn coalesces_fragmentable_datagrams_only_if_their_ids_are_consecutive() {
        for (numbers, frames) in [([65_534, 65_535, 0, 1], 1), ([7, 8, 10, 11], 2), ([7, 7, 7, 7], 4)] {
            let packets = numbers.map(|number| fragmentable(datagram(false, 1, 1200, 1), number));
            let (seen, out) = crossed(&packets);
            assert_eq!((seen, out), (frames, packets.to_vec()), "{numbers:?}");
        }
    }

    #[test]
    fn two_interleaved_flows_become_two_frames() {
        let packets: Vec<_> = (0..20).map(|tag| datagram(false, tag % 2, 500, tag)).collect();
        assert_eq!(crossed(&packets).0, 2);
    }

    #[test]
    fn a_device_without_gso_gets_one_frame_per_packet() {
        let mut gro_batch = GroBatch::default();
        let packet = datagram(false, 1, 100, 1);
        (0..3).for_each(|_| gro_batch.push(&packet, false));
        let mut frames = vec![];
        gro_batch.drain(|frame| frames.push(frame.to_vec()));
        assert_eq!(frames.len(), 3);
        assert!(frames.iter().all(|f| f[..FRAME_HEADER_BYTES] == [0; FRAME_HEADER_BYTES] && f[10..] == packet));
        gro_batch.drain(|_| panic!("a frame was written twice"));
    }

    #[test]
    fn completes_an_offloaded_checksum() {
        let packet = datagram(true, 3, 333, 5);
        let udp = V6_HEADER_BYTES;
        let mut frame = vec![0; FRAME_HEADER_BYTES];
        frame[0] = NEEDS_CHECKSUM;
        frame[6..8].copy_from_slice(&(udp as u16).to_ne_bytes());
        frame[8..10].copy_from_slice(&UDP_CHECKSUM.to_ne_bytes());
        frame.extend_from_slice(&packet);
        let pseudo = pseudo_sum(&packet, UDP, udp);
        frame[10 + udp + 6..10 + udp + 8].copy_from_slice(&pseudo.to_be_bytes());
        let mut to = vec![0; 2000];
        let len = GsoSegments::of(&mut frame).unwrap().next_into(&mut to).unwrap();
        assert_eq!(to[..len], packet);
    }

    proptest! {
        #[test]
        fn coalescing_and_segmenting_preserves_the_packets_and_order_of_each_flow(
            packets in proptest::collection::vec(packet(), 0..120),
        ) {
            let (frames, out) = crossed(&packets);
            prop_assert!(frames <= packets.len());
            prop_assert_eq!(by_flow(&out), by_flow(&packets));
        }

        #[test]
        fn arbitrary_frames_do_not_panic(mut frame in proptest::collection::vec(any::<u8>(), 0..200), kind in 0..6u8) {
            if let Some(place) = frame.get_mut(1) {
                *place = kind;
            }
            let mut to = vec![0; 65_535];
            if let Ok(mut segments) = GsoSegments::of(&mut frame) {
                while segments.next_into(&mut to).is_some() {}
            }
        }
    }
}
