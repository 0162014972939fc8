//! Finds the exchange of a datagram: the packets of both directions that have the same addresses, protocol and ports.

use super::behaviour::Behaviour;
use crate::iptun::packet::{Header, Part};
use arctic_core::{
    model::{ExchangeId, Mono, Treatment},
    wire::ip::{TCP, UDP},
};
use std::{collections::BTreeMap, ops::Range};

/// Exchanges are hashed to sets of this size. There are as many sets as a byte has values.
const SET_SIZE: usize = 4;
/// The bytes that identify the exchange of a datagram that is no IP packet. A test call has its token there.
const TOKEN_AT: Range<usize> = 12..20;

const UDP_HEADER_BYTES: usize = 8;
/// The fixed header of VXLAN and of Geneve.
const OVERLAY_HEADER_BYTES: usize = 8;
const ETHERNET_HEADER_BYTES: usize = 14;

/// Returns the IP packet inside a datagram of VXLAN (RFC 7348) or Geneve (RFC 8926), on whatever port. Their source ports differ
/// between the two directions, so only that packet shows the exchange.
fn inside_overlay<'a>(packet: &'a [u8], header: &Header) -> Option<(&'a [u8], Header)> {
    let payload = transport_of(packet, header).get(UDP_HEADER_BYTES..).filter(|_| header.protocol == UDP)?;
    let overlay_bytes = match *payload.first_chunk::<OVERLAY_HEADER_BYTES>()? {
        [options @ ..0x40, _, 0x65, 0x58, ..] => OVERLAY_HEADER_BYTES + 4 * usize::from(options),
        [flags, ..] if flags & 0x08 != 0 => OVERLAY_HEADER_BYTES,
        _ => return None,
    };

    let (ethernet, inner) = payload.get(overlay_bytes..)?.split_first_chunk::<ETHERNET_HEADER_BYTES>()?;
    let inner_header = matches!(ethernet[12..], [0x08, 0x00] | [0x86, 0xdd]).then(|| Header::parse(inner).ok())??;
    (inner_header.len == inner.len()).then_some((inner, inner_header))
}

/// Returns whether a packet is a TCP segment, or has one inside an overlay.
pub(super) fn is_tcp(packet: &[u8], header: Option<&Header>) -> bool {
    header.is_some_and(|header| {
        inside_overlay(packet, header).map_or(header.protocol, |(_, inner)| inner.protocol) == TCP
    })
}

pub(super) fn exchange_of(packet: &[u8], header: Option<&Header>) -> ExchangeId {
    let Some(header) = header else {
        let token = packet.get(TOKEN_AT).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
        return ExchangeId::of_token(u64::from_be_bytes(token));
    };
    let (packet, header) = inside_overlay(packet, header).unwrap_or((packet, *header));
    let ports = transport_of(packet, &header).first_chunk().copied().unwrap_or([0; 4]);
    let [from, to] = [0, 2].map(|at| u16::from_be_bytes([ports[at], ports[at + 1]]));
    ExchangeId::new(header.protocol, [(header.source, from).into(), (header.dest, to).into()])
}

fn set_of(id: ExchangeId) -> usize {
    usize::from(id.0 as u8)
}

fn transport_of<'a>(packet: &'a [u8], header: &Header) -> &'a [u8] {
    packet.get(header.transport..header.len).filter(|_| header.part != Part::Later).unwrap_or_default()
}

/// Returns the size that a packet would have with IPv4's header, so that sizes mean the same in both versions.
pub(super) fn plain_size(packet: &[u8], header: Option<&Header>) -> usize {
    header.map_or(packet.len(), |header| packet.len().saturating_sub(header.transport) + 20)
}

/// Returns whether a packet begins like RTP with up to three sources.
/// Nothing else tells a call in one direction from a log that trickles.
pub(super) fn is_rtp(packet: &[u8], header: Option<&Header>) -> bool {
    header.is_some_and(|header| {
        header.protocol == UDP && transport_of(packet, header).get(8).is_some_and(|first| first & 0xcc == 0x80)
    })
}

/// Returns whether a packet is one of WireGuard's data messages. The replay windows of other VPNs are so short that they would
/// discard a download's retransmissions if a call overtook them, and no behaviour shows that before the harm is done.
pub(super) fn is_wireguard(packet: &[u8], header: Option<&Header>) -> bool {
    header
        .is_some_and(|header| header.protocol == UDP && transport_of(packet, header).get(8..12) == Some(&[4, 0, 0, 0]))
}

#[derive(Default)]
pub(super) struct Exchanges(Vec<Vec<(ExchangeId, Behaviour)>>);

impl Exchanges {
    /// Returns the behaviour of an exchange. In a full set, a new exchange replaces the least busy one.
    pub(crate) fn entry(&mut self, now: Mono, id: ExchangeId) -> &mut Behaviour {
        self.0.resize_with(usize::from(u8::MAX) + 1, Vec::new);
        let set = &mut self.0[set_of(id)];
        let at = set.iter().position(|(known, _)| *known == id).unwrap_or_else(|| {
            let least = (0..set.len()).min_by_key(|at| set[*at].1.worth(now));
            if let Some(at) = least.filter(|at| set.len() == SET_SIZE || set[*at].1.is_idle(now)) {
                set.swap_remove(at);
            }
            set.reserve_exact(1);
            set.push((id, Behaviour::default()));
            set.len() - 1
        });
        &mut set[at].1
    }

    pub(crate) fn get_mut(&mut self, id: ExchangeId) -> Option<&mut Behaviour> {
        self.0.get_mut(set_of(id))?.iter_mut().find(|(known, _)| *known == id).map(|(_, behaviour)| behaviour)
    }

    pub(crate) fn treatments(&self, now: Mono) -> BTreeMap<ExchangeId, Treatment> {
        self.0.iter().flatten().filter_map(|(id, behaviour)| Some((*id, behaviour.treatment(now)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::PacketBuilder;

    // accepts: 127-6
    #[test]
    fn both_directions_of_a_connection_inside_an_overlay_are_one_exchange_of_tcp() {
        let vxlan = [0x08, 0, 0, 0, 0, 0, 42, 0].to_vec();
        let geneve = [1, 0, 0x65, 0x58, 0, 0, 42, 0, 1, 2, 3, 0].to_vec();
        for overlay in [vxlan, geneve] {
            let [there, back] = [(1, 2, 50_001), (2, 1, 60_002)].map(|(from, to, source_port)| {
                let (mut payload, mut packet) = (overlay.clone(), vec![]);
                let inner = PacketBuilder::ethernet2([from; 6], [to; 6]).ipv4([10, 0, 0, from], [10, 0, 0, to], 64);
                inner.tcp(from.into(), to.into(), 0, 100).write(&mut payload, b"data").unwrap();
                let outer = PacketBuilder::ipv4([192, 0, 2, from], [192, 0, 2, to], 64);
                outer.udp(source_port, 8472).write(&mut packet, &payload).unwrap();

                let header = Header::parse(&packet).ok();
                (exchange_of(&packet, header.as_ref()), is_tcp(&packet, header.as_ref()))
            });
            assert!(there == back && there.1, "{there:?} and {back:?}");
        }
    }
}
