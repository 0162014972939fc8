//! The gate's handling of TCP that is carried as packets, without the proxy (dataplane.md §3).

use super::{Gate, destination, key_of, select};
use crate::iptun::{
    flows::Flow,
    packet::{Header, Part},
};
use arctic_core::{
    model::{Mono, PeerId},
    routing::{CompiledRoute, Forwarding},
};
use std::net::IpAddr;

const FLAGS_OFFSET: usize = 13;
const SYN: u8 = 0x02;

/// Returns whether a TCP segment from the TUN device is to cross the tunnel as a packet. Otherwise it is for the proxy.
///
/// A hub passes packets on as packets, whatever its own route says. It has masqueraded them, and its own connections reach the
/// proxy without the device, so `is_own_address` recognises them by their source.
pub fn is_carried_as_packet(
    gate: &mut Gate,
    packet: &[u8],
    header: &Header,
    now: Mono,
    is_own_address: impl FnOnce(IpAddr) -> bool,
) -> bool {
    let forwarding = &gate.forwarding;
    let Some(role) = header.role(packet).ok().filter(|_| !forwarding.tcp_as_packets.is_empty()) else { return false };
    let request = key_of(header, header.source, role, false).and_then(|key| gate.local_flows.get(&key, now));
    let has_packet_route = || {
        let route = select(forwarding, header.source, destination(header, role));
        route.is_some_and(|route| forwarding.tcp_as_packets.contains(&route.service))
    };
    request.is_some_and(|flow| flow.snapshot == gate.snapshots)
        || key_of(header, header.dest, role, true).is_some_and(|key| gate.kept.flows.peek(&key).is_some())
        || has_packet_route()
        || forwarding.onward.covers(header.dest.into()) && is_own_address(header.source)
}

/// Returns the target peer for a TCP segment of a `known` flow. An open connection stays with its target while that responds,
/// because another target would masquerade it with another address.
pub(super) fn target_of(
    forwarding: &Forwarding,
    route: &CompiledRoute,
    known: Flow,
    packet: &[u8],
    header: &Header,
) -> PeerId {
    let flags = packet.get(header.transport + FLAGS_OFFSET).filter(|_| header.part != Part::Later);
    let is_open = flags.is_none_or(|flags| flags & SYN == 0);
    let is_target = forwarding.services.get(&route.service).is_some_and(|s| s.targets().any(|peer| peer == known.peer));
    if is_open && is_target && !forwarding.unreachable.contains(&known.peer) { known.peer } else { route.target }
}
