//! Adds the inline servers to the engines' configuration. The engines install what those need in the kernel themselves, because
//! it follows the sessions from second to second (docs/internals/inline.md).

use super::desired::{Compiled, Desired};
use arctic_cluster::license::IP_TUNNEL;
use arctic_core::{
    model::{OptionsByService, PeerId, Route, RouteKind, ServiceBody, ServiceId},
    routing::{CompiledRoute, InlineRoute, InlineTable, is_single_address},
};
use arctic_host::kernel::Family;
use std::net::IpAddr;

/// Returns the inline peer at the other end of a service that the operator has made. One that fails closed needs its tunnel.
fn other_end(table: &InlineTable, local: PeerId, body: &ServiceBody) -> Option<PeerId> {
    let other = if body.source_peer_id == local { body.target_peer_id } else { body.source_peer_id };
    let is_end = [body.source_peer_id, body.target_peer_id].contains(&local);
    let is_plain = !body.automatic && !body.fail_closed && !body.requires_interface;
    (is_plain && is_end && table.peers.contains_key(&other)).then_some(other)
}

/// Like `other_end`, but returns `None` for a service with fallback peers, because only a tunnel can fail over to them.
pub fn inline_peer_of(table: &InlineTable, local: PeerId, body: &ServiceBody) -> Option<PeerId> {
    other_end(table, local, body).filter(|_| body.fallback_peer_ids.is_empty())
}

/// Returns whether a route of such a service leads to an address that its target offers inline.
fn leads_to_server(table: &InlineTable, other: PeerId, is_outgoing: bool, route: &Route) -> bool {
    route.dest_cidr.filter(|dest| is_single_address(*dest)).is_some_and(|dest| match is_outgoing {
        true => table.peers[&other].addresses.contains(&dest.addr()),
        false => table.own.as_ref().is_some_and(|own| own.with_offered(dest.addr()).is_some()),
    })
}

/// Returns whether a route only chooses how two inline servers treat their traffic, so that nothing about gateways applies to it.
pub fn is_between_servers(table: &InlineTable, local: PeerId, body: &ServiceBody, route: &Route) -> bool {
    let is_outgoing = body.source_peer_id == local;
    inline_peer_of(table, local, body).is_some_and(|other| leads_to_server(table, other, is_outgoing, route))
}

/// Returns the inline addresses of its target that a route of this host would put into a tunnel.
pub fn tunnelled_servers(table: &InlineTable, body: &ServiceBody, route: &Route) -> Vec<IpAddr> {
    let is_tunnel = !body.requires_interface && !is_between_servers(table, body.source_peer_id, body, route);
    let target = table.peers.get(&body.target_peer_id).filter(|_| is_tunnel);
    let dest = route.dest_cidr.or(route.source_cidr.map(|source| Family::of(source.addr()).everything()));

    let addresses = target.into_iter().flat_map(|target| target.addresses.iter().copied());
    addresses.filter(|address| dest.is_some_and(|dest| dest.contains(address))).collect()
}

/// Gives each inline peer the routes between it and this host.
pub(super) fn note_routes(desired: &mut Desired, local: PeerId, options: &OptionsByService) {
    let mut found = vec![];
    for service in desired.services.iter().filter(|service| !desired.pause.covers(service.id)) {
        let Some(other) = other_end(&desired.inline, local, &service.body) else { continue };
        let is_outgoing = service.body.source_peer_id == local;
        for route in &service.body.routes {
            let is_direct = options.get(&service.id).is_some_and(|options| options.is(route.id, RouteKind::Direct));
            if is_direct || is_between_servers(&desired.inline, local, &service.body, route) {
                let (source, dest, ports) = (route.source_cidr, route.dest_cidr, route.ports.clone());
                let rank = CompiledRoute::new(service, route).rank();
                found.push((
                    rank,
                    other,
                    InlineRoute { service: service.id, is_outgoing, is_direct, source, dest, ports },
                ));
            }
        }
    }

    found.sort_by_key(|(rank, ..)| *rank);
    for (_, other, route) in found {
        desired.inline.peers.entry(other).and_modify(|peer| peer.routes.push(route));
    }
}

/// Keeps those routes from making a tunnel. A service that has no others needs none of a gateway's rules.
pub(super) fn withdraw_routes(Desired { services, inline, .. }: &mut Desired, local: PeerId) {
    for service in services {
        let Some(other) = inline_peer_of(inline, local, &service.body) else { continue };
        let is_outgoing = service.body.source_peer_id == local;
        service.body.routes.retain(|route| !leads_to_server(inline, other, is_outgoing, route));
        inline.services.extend(service.body.routes.is_empty().then_some(service.id));
    }
}

pub(super) fn complete(compiled: &mut Compiled, desired: &Desired) {
    let forwarding = &mut compiled.forwarding;
    let mut table = desired.inline.clone();
    let is_allowed = desired.data_plane_runs && desired.features.allows(IP_TUNNEL) && !desired.contested;
    table.own.take_if(|_| !is_allowed);

    let is_active = |service: &ServiceId| is_allowed && forwarding.services.contains_key(service);
    table.peers.retain(|_, peer| is_active(&peer.outgoing) && is_active(&peer.incoming));
    forwarding.inline = table;
}

/// Returns the active services for which this host needs the rules and settings of a gateway.
pub(super) fn routed_services(compiled: &Compiled) -> impl Iterator<Item = &ServiceId> {
    compiled.forwarding.services.keys().filter(|service| !compiled.forwarding.inline.services.contains(service))
}
