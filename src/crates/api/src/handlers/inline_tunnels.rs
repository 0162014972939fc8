//! Refuses the changes that would cut off an inline server with a tunnel (sites.md §4).

use arctic_core::model::{Code, PeerId, Refused, Route, RouteId, RouteKind, ServiceBody, ServiceRecord};
use arctic_store::Tx;
use ipnet::IpNet;
use std::net::IpAddr;

/// Refuses an update of a service that could cut off an inline server, by turning a route into a tunnel or by giving a
/// tunnel a new fallback peer.
pub(super) fn check_new_tunnels(tx: &Tx<'_>, old: &ServiceBody, new: &ServiceRecord) -> Result<(), Refused> {
    let inline = tx.inline_table(old.source_peer_id, &[])?;
    let has_new_fallback = new.body.fallback_peer_ids.iter().any(|peer| !old.has_end(*peer));
    let is_new =
        |route: &&Route| has_new_fallback || arctic_reconcile::tunnelled_servers(&inline, old, route).is_empty();
    check_inline_servers(tx, new, &Vec::from_iter(old.routes.iter().filter(is_new).map(|route| route.id)))
}

/// Refuses a new or changed route that would make a tunnel to an inline server, at whose end nothing is delivered.
pub(super) fn check_inline_servers(tx: &Tx<'_>, service: &ServiceRecord, ids: &[RouteId]) -> Result<(), Refused> {
    // The transaction refuses a fail-closed route to such a server, whatever the server has agreed to.
    if service.body.fail_closed {
        return Ok(());
    }

    let inline = tx.inline_table(service.body.source_peer_id, &[])?;
    let is = |route: &Route, kind| service.options.is(route.id, kind);

    for route in service.body.routes.iter().filter(|route| ids.contains(&route.id) && !is(route, RouteKind::Direct)) {
        let addresses = arctic_reconcile::tunnelled_servers(&inline, &service.body, route);
        let Some(&first) = addresses.first() else { continue };

        // A target may deliver to a part of the network, and still not to itself.
        let spared =
            if is(route, RouteKind::Default) { spared_endpoints(tx, service.body.target_peer_id)? } else { vec![] };
        let taken = addresses.iter().filter(|address| !spared.contains(address));
        let to_addresses = taken.map(|address| Route { dest_cidr: Some((*address).into()), ..route.clone() });
        let mut alone = service.service.clone();
        alone.body.routes = std::iter::once(route.clone()).chain(to_addresses).collect();
        let Some(warning) = arctic_node::consent_warnings(tx, &alone)?.into_iter().next() else { continue };

        let text = format!(
            "this change would make a tunnel to an inline server, whose traffic a target peer has not agreed to deliver; to \
             choose for the server itself, name only {}, and no fallback peer",
            IpNet::from(first)
        );
        let hint = format!(
            "a tunnel hides the clients' addresses and bypasses the provider's firewall, so make one only if you need it. \
             So far, {warning}"
        );
        return Err(Refused::new(Code::Conflict, text).with_hint(hint));
    }
    Ok(())
}

/// Returns the addresses of a peer that a route which yields leaves to plain routing.
fn spared_endpoints(tx: &Tx<'_>, peer: PeerId) -> Result<Vec<IpAddr>, Refused> {
    let endpoints = tx.peer(peer)?.map(|row| row.all_endpoints()).unwrap_or_default();
    let spared = endpoints.iter().enumerate().filter_map(|(position, endpoint)| {
        endpoint.ip().filter(|ip| arctic_reconcile::yields_to_endpoint(peer, position, *ip))
    });
    Ok(spared.collect())
}
