//! Finds the exchange of a datagram: the packets of both directions that have the same addresses, protocol and ports.

use super::behaviour::Behaviour;
use crate::iptun::packet::{Header, Part};
use arctic_core::{
    model::{ExchangeId, Mono, Treatment},
    wire::ip::UDP,
};
use std::{collections::BTreeMap, ops::Range};

/// Exchanges are hashed to sets of this size. There are as many sets as a byte has values.
const SET_SIZE: usize = 4;
/// The bytes that identify the exchange of a datagram that is no IP packet. A test call has its token there.
const TOKEN_AT: Range<usize> = 12..20;

pub(super) fn exchange_of(packet: &[u8], header: Option<&Header>) -> ExchangeId {
    let Some(header) = header else {
        let token = packet.get(TOKEN_AT).and_then(<[u8]>::first_chunk).copied().unwrap_or_default();
        return ExchangeId::of_token(u64::from_be_bytes(token));
    };
    let ports = transport_of(packet, header).first_chunk().copied().unwrap_or([0; 4]);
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
