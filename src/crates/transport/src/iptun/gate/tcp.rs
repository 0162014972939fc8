//! The gate's handling of TCP that is carried as packets, without the proxy (dataplane.md §3).

use super::{Gate, destination, key_of, select};
use crate::iptun::{
    flows::Flow,
    packet::{Header, Part, Role},
};
use arctic_core::{
    model::{Mono, PeerId},
    routing::{CompiledRoute, Forwarding},
};
use std::net::{IpAddr, SocketAddr};

const FLAGS_OFFSET: usize = 13;
const SYN: u8 = 0x02;

/// What only the host knows about a TCP segment. The gate asks only about segments that its flows and routes leave open.
pub trait Origins {
    fn is_own_address(&mut self, source: IpAddr) -> bool;
    /// Returns whether the proxy has this connection, because it is older than the route or the setting.
    fn is_proxied(&mut self, client: SocketAddr, server: SocketAddr) -> bool;
    /// Returns whether the rules keep this connection from the proxy although its service uses that.
    fn avoids_proxy(&mut self, client: SocketAddr, server: SocketAddr, is_opening: bool) -> bool;
}

/// Returns whether a TCP segment from the TUN device is to cross the tunnel as a packet. Otherwise it is for the proxy.
pub fn is_carried_as_packet(
    gate: &mut Gate,
    packet: &[u8],
    header: &Header,
    now: Mono,
    origins: &mut impl Origins,
) -> bool {
    let forwarding = &gate.forwarding;
    let Some(role) = header.role(packet).ok().filter(|_| forwarding.carries_tcp_packets) else { return false };
    let known = key_of(header, header.source, role, false).and_then(|key| gate.local_flows.get(&key, now));
    // A SYN may reuse the ports of a connection that was carried in another way.
    let is_opening = has_syn(packet, header);
    if known.is_some_and(|flow| flow.snapshot == gate.snapshots && !is_opening)
        || key_of(header, header.dest, role, true).is_some_and(|key| gate.kept.flows.peek(&key).is_some())
    {
        return true;
    }
    let route = select(forwarding, header.source, destination(header, role));
    if !route.is_some_and(|route| forwarding.tcp_as_packets.contains(&route.service)) {
        // A hub passes packets on as packets, whatever its own route says. It has masqueraded them, and its own connections
        // reach the proxy without the device, so their source identifies them.
        let is_passed_on = forwarding.onward.covers(header.dest.into()) && origins.is_own_address(header.source);
        return is_passed_on
            || match role.filter(|_| route.is_some()) {
                Some(Role::Data { from, to }) => {
                    origins.avoids_proxy((header.source, from).into(), (header.dest, to).into(), is_opening)
                }
                _ => false,
            };
    }
    // The gate cannot see the interface of a SYN, by which the kernel may have chosen a service that uses the proxy.
    let is_in_doubt = !is_opening || forwarding.has_interfaces();
    match role {
        Some(Role::Data { from, to }) if known.is_none() && is_in_doubt => {
            !origins.is_proxied((header.source, from).into(), (header.dest, to).into())
        }
        _ => true,
    }
}

fn has_syn(packet: &[u8], header: &Header) -> bool {
    header.part != Part::Later && packet.get(header.transport + FLAGS_OFFSET).is_some_and(|flags| flags & SYN != 0)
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
    let is_open = !has_syn(packet, header);
    let is_target = forwarding.services.get(&route.service).is_some_and(|s| s.targets().any(|peer| peer == known.peer));
    if is_open && is_target && !forwarding.unreachable.contains(&known.peer) { known.peer } else { route.target }
}
