//! Explains why some of an offer's traffic takes another way than the offer's status suggests (sites.md §1).

use super::{OfferStatus, SeenOffer};
use arctic_core::{
    model::{PeerId, RouteId, Service},
    routing::{CompiledRoute, Offer, OwnSite, Precedence, is_default_route, is_part_of, overlap},
};
use arctic_store::{Pause, StoreError, View};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// The most networks that one note names.
const NAMED_MAX: usize = 5;

fn routes_of(host: PeerId, services: &[Service]) -> Vec<CompiledRoute> {
    services.iter().filter(|service| service.body.source_peer_id == host).flat_map(CompiledRoute::of).collect()
}

fn is_narrowed(route: &CompiledRoute) -> bool {
    !route.ports.is_any() || route.source.is_some_and(|source| source.prefix_len() > 0)
}

/// Returns the routes that override an offer, except those that send only some of its ports or clients to the same peer.
fn hiding<'a>(precedence: &Precedence<'a>, offer: Offer) -> impl Iterator<Item = &'a CompiledRoute> {
    precedence.hiding(offer.network).filter(move |route| route.target != offer.peer || !is_narrowed(route))
}

fn listed(networks: impl Iterator<Item = IpNet>) -> Option<String> {
    let networks = BTreeSet::from_iter(networks);
    let named = Vec::from_iter(networks.iter().take(NAMED_MAX).map(IpNet::to_string)).join(", ");
    match networks.len() {
        0 => None,
        1..=NAMED_MAX => Some(named),
        all => Some(format!("{named} and {} more", all - NAMED_MAX)),
    }
}

/// Returns a warning if the routes `new` of `service` take precedence over accepted offers.
pub fn hiding_warnings(view: &View<'_>, service: &Service, new: &[RouteId]) -> Result<Option<String>, StoreError> {
    let mut routes = routes_of(service.body.source_peer_id, &view.capturing_services()?);
    // Add the service's routes explicitly, because a dry run has not stored the service.
    routes.retain(|route| route.service != service.id);
    routes.extend(CompiledRoute::of(service));
    let precedence = Precedence::new(&routes);
    let is_new = |route: &CompiledRoute| route.service == service.id && route.route.is_some_and(|id| new.contains(&id));
    let offers = routes.iter().filter(|r| r.automatic).filter_map(|r| Some(Offer { network: r.dest?, peer: r.target }));
    let hidden = offers.filter(|offer| hiding(&precedence, *offer).any(is_new)).map(|offer| offer.network);
    Ok(listed(hidden).map(|hidden| format!("this route hides the offer of {hidden}; see `arctic sites list`")))
}

/// Fills in `reason` for each routed offer whose automatic service is paused.
pub(super) fn mark_paused(seen: &mut [SeenOffer], host: PeerId, services: &[Service], pause: &Pause) {
    let paused = routes_of(host, services).into_iter().filter(|route| route.automatic && pause.covers(route.service));
    let networks = BTreeSet::from_iter(paused.filter_map(|route| route.dest));
    for seen in
        seen.iter_mut().filter(|seen| seen.status == OfferStatus::Routed && networks.contains(&seen.offer.network))
    {
        seen.reason = Some("its route is paused".to_owned());
    }
}

/// Fills in `reason` for each routed or local offer whose traffic does not all go where its status suggests.
pub(super) fn annotate(
    seen: &mut [SeenOffer],
    host: PeerId,
    services: &[Service],
    site: &OwnSite,
    attached: &BTreeSet<IpNet>,
) {
    let routes = routes_of(host, services);
    let precedence = Precedence::new(&routes);
    let of_routed = |offer: Offer| {
        let Some(route) = hiding(&precedence, offer).min_by_key(|route| is_narrowed(route)) else {
            let local = site.left_out.iter().chain(attached).copied().filter(|net| is_part_of(*net, offer.network));
            return listed(local).map(|local| format!("the route leaves out what is local: {local}"));
        };
        let name = &services.iter().find(|service| service.id == route.service)?.body.name;
        let (network, extent) =
            (route.dest.or(route.source)?, if is_narrowed(route) { " for some traffic" } else { "" });
        Some(format!("route {} ({network}) of service {name} hides it{extent}", route.route?))
    };
    for SeenOffer { offer, status, reason, .. } in seen.iter_mut().filter(|seen| seen.reason.is_none()) {
        let note = match status {
            OfferStatus::Routed => {
                *reason = of_routed(*offer);
                continue;
            }
            _ if is_default_route(offer.network) => "no host takes the offer of a default route",
            _ if offer.peer != host => "that peer counts as being at this site",
            _ if site.unrouted.iter().any(|part| overlap(*part, offer.network)) => {
                "this host refuses the addresses in it for which it has only a default route"
            }
            _ => continue,
        };
        *reason = Some(note.to_owned());
    }
}
