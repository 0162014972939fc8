//! Compares the parser of IP headers with `etherparse`.

use crate::iptun::packet::{Header, Part, Role};
use arctic_core::wire::ip::{TCP, UDP};
use etherparse::{
    IpSlice, Ipv6ExtensionSlice, UdpHeaderSlice,
    err::{
        ip::{HeadersError, SliceError},
        ipv6_exts::HeaderError::HopByHopNotAtStart,
    },
};
use proptest::{collection::vec, prelude::*, sample::Index, test_runner::RngSeed};

const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const DEST_OPTIONS: u8 = 60;

/// Generates an IP protocol and its bytes.
fn payloads() -> impl Strategy<Value = (u8, Vec<u8>)> {
    (prop::sample::select(vec![UDP, UDP, TCP, 1, 47, 58]), vec(any::<u8>(), 8..40))
}

/// Generates the fragment offset, and whether more fragments follow.
fn fragments() -> impl Strategy<Value = (u16, bool)> {
    (prop_oneof![3 => Just(0), 1 => 1..0x2000u16], any::<bool>())
}

fn ipv4_packets() -> impl Strategy<Value = Vec<u8>> {
    (any::<[u8; 20]>(), 0..=10u8, fragments(), payloads()).prop_map(
        |(mut fixed, words, (offset, more), (protocol, payload))| {
            let no_operations = vec![1; 4 * usize::from(words)];
            let len = (fixed.len() + no_operations.len() + payload.len()) as u16;
            let flags = (u16::from(fixed[6] & 0x40) << 8) | (u16::from(more) << 13) | offset;
            fixed[0] = 0x45 + words;
            fixed[2..4].copy_from_slice(&len.to_be_bytes());
            fixed[6..8].copy_from_slice(&flags.to_be_bytes());
            fixed[9] = protocol;
            [&fixed[..], &no_operations, &payload].concat()
        },
    )
}

fn ipv6_packets() -> impl Strategy<Value = Vec<u8>> {
    let extensions = prop::sample::subsequence(vec![0, DEST_OPTIONS, ROUTING, FRAGMENT], 0..=4);
    (any::<[u8; 40]>(), extensions, 0..3u8, fragments(), any::<[u8; 4]>(), payloads()).prop_map(
        |(mut fixed, extensions, size, (offset, more), id, (mut next, mut rest))| {
            for kind in extensions.into_iter().rev() {
                let extension = match kind {
                    FRAGMENT => [&[next, 0][..], &((offset << 3) | u16::from(more)).to_be_bytes(), &id].concat(),
                    _ => [vec![next, size], vec![0; 6 + 8 * usize::from(size)]].concat(),
                };
                rest.splice(..0, extension);
                next = kind;
            }
            fixed[0] = 0x60 | (fixed[0] & 0x0f);
            fixed[4..6].copy_from_slice(&(rest.len() as u16).to_be_bytes());
            fixed[6] = next;
            [&fixed[..], &rest].concat()
        },
    )
}

/// Returns the header and the identification of a fragment, as `etherparse` reads them.
fn reference(packet: &[u8]) -> Option<(Header, Option<u32>)> {
    let ip = IpSlice::from_slice(packet).ok()?;
    let (payload, protocol) = (ip.payload().payload, ip.payload_ip_number().0);
    let (offset, id) = match &ip {
        IpSlice::Ipv4(v4) => {
            let header = v4.header();
            (header.fragments_offset().value(), (u32::from(protocol) << 16) | u32::from(header.identification()))
        }
        IpSlice::Ipv6(v6) => {
            let fragment = v6.extensions().clone().into_iter().find_map(|extension| match extension {
                Ipv6ExtensionSlice::Fragment(it) => Some((it.fragment_offset().value(), it.identification())),
                _ => None,
            });
            fragment.unwrap_or_default()
        }
    };
    let part = match (ip.is_fragmenting_payload(), offset) {
        (false, _) => Part::Whole,
        (true, 0) => Part::First,
        (true, _) => Part::Later,
    };
    let transport = payload.as_ptr().addr() - packet.as_ptr().addr();
    let header = Header {
        source: ip.source_addr(),
        dest: ip.destination_addr(),
        protocol,
        part,
        may_be_fragmented: ip.ipv4().is_some_and(|v4| !v4.header().dont_fragment()),
        transport,
        len: transport + payload.len(),
    };
    Some((header, (part != Part::Whole).then_some(id)))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn valid_packets_are_read_as_etherparse_reads_them(mut packet in prop_oneof![ipv4_packets(), ipv6_packets()], padding in 0..4usize) {
        packet.resize(packet.len() + padding, 0);
        let header = Header::parse(&packet).unwrap();
        prop_assert_eq!(Some((header, header.identification(&packet))), reference(&packet));
        if header.protocol == UDP && header.part != Part::Later {
            let udp = UdpHeaderSlice::from_slice(&packet[header.transport..]).unwrap();
            let ports = Role::Data { from: udp.source_port(), to: udp.destination_port() };
            prop_assert_eq!(header.role(&packet), Ok(Some(ports)));
        }
    }

    #[test]
    fn a_damaged_packet_is_refused_or_read_as_etherparse_reads_it(
        mut packet in prop_oneof![ipv4_packets(), ipv6_packets()],
        flips in vec((any::<Index>(), 0..8u8), 1..4),
        cut in prop_oneof![3 => Just(0), 1 => 1..28usize],
    ) {
        for (at, bit) in flips {
            *at.get_mut(&mut packet) ^= 1 << bit;
        }
        packet.truncate(packet.len() - cut);
        let Ok(header) = Header::parse(&packet) else { return Ok(()) };
        let (id, _) = (header.identification(&packet), header.role(&packet));
        // Only `etherparse` reads past an authentication header, and on into the data of a later IPv6 fragment. It also
        // takes an IPv6 payload length of zero for a jumbogram, and insists that hop-by-hop options come first.
        let differs = header.protocol == AUTHENTICATION
            || (header.source.is_ipv6() && (header.part == Part::Later || header.len == 40))
            || matches!(IpSlice::from_slice(&packet), Err(SliceError::IpHeaders(HeadersError::Ipv6Ext(HopByHopNotAtStart))));
        if !differs {
            prop_assert_eq!(Some((header, id)), reference(&packet));
        }
    }
}
