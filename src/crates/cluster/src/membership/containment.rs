//! Keeps restricted members from claiming the networks of others (sites.md §3).

use super::{
    LedgerView,
    grants::{Grants, grants},
    sites::{offers_of, routed_by_administrators, routed_offers, sites},
};
use arctic_core::{
    model::{CollectMap, PeerId, Service},
    routing::{
        KernelRoute, NextHop, Offer, OfferFacts, Offerers, Owner, SiteMap, conflicting_route, is_default_route,
        is_granted_within, is_part_of, is_single_address, overlap,
    },
    wire::record::SiteBody,
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// Why a host disregards a restricted member's offer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Barred {
    NotGranted,
    /// The offer overlaps this earlier offer of another restricted member.
    Contested(Offer),
    /// The offer overlaps this network of another member's grant.
    Granted(Offer),
    /// The offer overlaps a route of the fail-closed service with this name.
    FailClosed(String),
    /// The offer overlaps this network of another peer, which fails closed on this host.
    Protected(IpNet),
    /// The kernel's route for this network does not lead towards the member.
    RoutedElsewhere(IpNet),
}

/// What a host knows of its own routing.
#[derive(Debug, Clone, Default)]
pub struct HostRouting {
    /// The kernel's routes, except those of the attached networks, which every offer is compared with anyway.
    pub routes: Vec<KernelRoute>,
    /// Those of `routes` that have appeared since the agent started.
    pub new_routes: Vec<KernelRoute>,
    /// The next hops of the default routes. They are assumed to lead to any member that has no entry in `towards`.
    pub default_hops: BTreeSet<NextHop>,
    /// The next hops towards each member that the host has been directly connected to since its agent started.
    pub towards: BTreeMap<PeerId, BTreeSet<NextHop>>,
}

/// Returns the offers of restricted members that `host` disregards. Such an offer gets no route, and does not block other offers
/// that overlap it. `protected` are the offers that fail closed on this host.
pub fn barred_offers(
    host: PeerId,
    sites: &BTreeMap<PeerId, SiteBody>,
    grants: &Grants,
    services: &[Service],
    protected: &BTreeSet<Offer>,
    routing: &HostRouting,
) -> BTreeMap<Offer, Barred> {
    let offers: BTreeSet<Offer> = offers_of(sites).filter(|offer| offer.peer.is_restricted()).collect();
    let routed_by = |counts: &dyn Fn(PeerId) -> bool| -> BTreeSet<Offer> {
        let automatic = services.iter().filter(|s| s.body.automatic && counts(s.body.source_peer_id));
        automatic.flat_map(routed_offers).filter(|offer| offers.contains(offer)).collect()
    };
    // A host that has just joined has not seen which offer came first, so an offer also counts as established if an
    // administrator's automatic service already routes it.
    let (taken, established) =
        (routed_by(&|peer| peer == host), routed_by(&|peer| peer == host || !peer.is_restricted()));
    let granted =
        || grants.iter().flat_map(|(&peer, networks)| networks.iter().map(move |&network| Offer { network, peer }));
    let is_granted =
        |offer: &Offer| grants.get(&offer.peer).into_iter().flatten().any(|net| net.contains(&offer.network));
    let fail_closed: Vec<&Service> =
        services.iter().filter(|s| s.body.source_peer_id == host && s.body.fail_closed && !s.body.automatic).collect();
    let judge = |offer: &Offer| {
        let Offer { network, peer } = *offer;
        let grant = grants.get(&peer);
        if grant.is_some() && !is_granted(offer) {
            return Some(Barred::NotGranted);
        }
        let is_rival = |other: &Offer| other.peer != peer && overlap(other.network, network);
        // A granted offer is blocked by an earlier one only if that is granted too, and neither is granted inside the other.
        let nests = |other: &Offer| {
            is_granted_within(grants, *offer, other.network) || is_granted_within(grants, *other, network)
        };
        let mut earlier =
            established.iter().copied().filter(|other| grant.is_none() || is_granted(other) && !nests(other));
        if !established.contains(offer)
            && let Some(other) = earlier.find(is_rival)
        {
            return Some(Barred::Contested(other));
        }
        if grant.is_some() {
            return None;
        }
        if let Some(other) = granted().find(is_rival) {
            return Some(Barred::Granted(other));
        }
        // An administrator's current offer of a wider network or of a single address does not bar this offer here,
        // because the rules for offers that lie inside one another decide those cases later.
        let is_judged_later = |other: &Offer| {
            let is_offered = sites.get(&other.peer).is_some_and(|site| site.advertise.contains(&other.network));
            is_offered
                && !other.peer.is_restricted()
                && (is_part_of(network, other.network) || is_single_address(other.network))
        };
        if !taken.contains(offer)
            && let Some(other) = protected.iter().copied().filter(|other| !is_judged_later(other)).find(is_rival)
        {
            return Some(Barred::Protected(other.network));
        }
        if let Some(service) = fail_closed.iter().find(|service| guards_against(service, *offer)) {
            return Some(Barred::FailClosed(service.body.name.clone()));
        }
        let (routes, towards) = match routing.towards.get(&peer) {
            Some(towards) => (&routing.routes, towards),
            // If the member is not connected, only new kernel routes can bar an offer that is already routed. Otherwise a restart
            // during an outage could remove the route, and its traffic would leave unencrypted.
            None if taken.contains(offer) => (&routing.new_routes, &routing.default_hops),
            None => (&routing.routes, &routing.default_hops),
        };
        conflicting_route(routes, network, towards).map(|route| Barred::RoutedElsewhere(route.network))
    };
    offers.iter().filter(|offer| offer.peer != host).filter_map(|offer| Some((*offer, judge(offer)?))).collect_map()
}

/// Returns whether a service sends some of the traffic for an offered network to other peers than the one that offers it.
fn guards_against(service: &Service, Offer { network, peer }: Offer) -> bool {
    let overlaps = service.body.routes.iter().any(|route| {
        // Ignore a route for everything that is limited to some clients or ports, since it does not say where a network is.
        let is_narrowed = route.source_cidr.is_some() || !route.ports.is_any();
        route.dest_cidr.is_some_and(|dest| overlap(dest, network) && !(is_default_route(dest) && is_narrowed))
    });
    overlaps && !service.body.targets().any(|target| target == peer)
}

/// Returns which peers offer each address, leaving out offers that conflict with grants or other offers. It uses only the
/// cluster's records, so every host gets the same result, whether or not it accepts routes.
pub fn offerers<L: LedgerView>(ledger: &L, services: &[Service]) -> Result<Offerers, L::Error> {
    let (sites, grants, routed_by) = (sites(ledger)?, grants(ledger)?, routed_by_administrators(services));
    let bystander = PeerId::from_bytes([0; 16]);
    let barred = barred_offers(bystander, &sites, &grants, services, &BTreeSet::new(), &HostRouting::default());
    let offers = offers_of(&sites).filter(|offer| !barred.contains_key(offer)).collect();
    let taken = routed_by.iter().map(|(_, offer)| *offer).collect();
    let judged =
        OfferFacts { grants, routed_by, ..OfferFacts::default() }.judge(None, &offers, &BTreeSet::new(), &taken);
    Ok(judged.into_iter().filter(|(_, declined)| declined.is_none()).map(|(offer, _)| offer).collect())
}

/// Returns which site each network belongs to, according to the grants and the offers of `host` and of the administrators.
pub fn site_map<L: LedgerView>(ledger: &L, host: PeerId) -> Result<SiteMap, L::Error> {
    let (sites, mut map) = (sites(ledger)?, SiteMap::default());
    let owner = |peer| if peer == host { Owner::ThisHost } else { Owner::Peer(peer) };
    for offer in offers_of(&sites).filter(|offer| offer.peer == host || !offer.peer.is_restricted()) {
        map.insert(offer.network, owner(offer.peer));
    }
    for (peer, networks) in grants(ledger)? {
        networks.into_iter().for_each(|network| map.insert(network, owner(peer)));
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{PlanOptions, protected_offers};
    use arctic_core::model::{ServiceId, UnixTime};

    fn peer(n: u8) -> PeerId {
        let id = PeerId::from_bytes([n; 16]);
        if n == 0 { id } else { id.restricted() }
    }

    /// Returns the sites of the host 0 and of a restricted member that offers one network.
    fn offered_by(member: u8) -> BTreeMap<PeerId, SiteBody> {
        let site = |advertise| SiteBody { advertise, accept_routes: true };
        [(peer(0), site(vec![])), (peer(member), site(vec!["10.2.0.0/24".parse().unwrap()]))].into()
    }

    fn service_to(member: u8) -> Service {
        let mut options = PlanOptions::default();
        options.services.fail_closed = true;
        let mut plan = options.plan(peer(0), &offered_by(member), &[], &BTreeSet::new(), 1, UnixTime::from_secs(1));
        Service { id: ServiceId::from_bytes([1; 16]), version: 1, body: plan.create.remove(0) }
    }

    #[test]
    fn a_route_over_a_private_line_outlives_a_restart_during_which_the_member_is_not_reached() {
        let line = NextHop { link: 2, gateway: None };
        let routes =
            vec![KernelRoute { network: "10.2.0.0/16".parse().unwrap(), table: 254, metric: 0, next_hops: vec![line] }];
        let mut routing = HostRouting { routes: routes.clone(), ..HostRouting::default() };
        let is_barred = |services: &[Service], routing: &HostRouting| {
            !barred_offers(peer(0), &offered_by(1), &Grants::new(), services, &BTreeSet::new(), routing).is_empty()
        };
        assert!(is_barred(&[], &routing) && !is_barred(&[service_to(1)], &routing));
        routing.new_routes = routes;
        assert!(is_barred(&[service_to(1)], &routing), "a member gains nothing by hiding behind a relay");
        routing.towards.insert(peer(1), [line].into());
        assert!(!is_barred(&[], &routing));
    }

    #[test]
    fn only_a_grant_gives_a_restricted_member_the_network_of_a_fail_closed_route() {
        for automatic in [false, true] {
            let mut services = [service_to(1)];
            services[0].body.automatic = automatic;
            let protected = protected_offers(peer(0), &BTreeSet::new(), &services);
            let barred = |grants| {
                barred_offers(peer(0), &offered_by(2), &grants, &services, &protected, &HostRouting::default())
            };
            assert!(matches!(
                barred(Grants::new()).values().next(),
                Some(Barred::FailClosed(_) | Barred::Protected(_))
            ));
            assert!(barred([(peer(2), vec!["10.2.0.0/16".parse().unwrap()])].into()).is_empty());
        }
    }
}
