//! Keeps restricted members from claiming the networks of others (sites.md §3).

use super::{
    LedgerView,
    grants::{Grants, grants},
    sites::{offers_of, routed_offers, sites},
};
use arctic_core::{
    model::{PeerId, Service},
    routing::{KernelRoute, NextHop, Offer, Owner, SiteMap, conflicting_route, overlap},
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
    /// The kernel's route for this network does not lead towards the member.
    RoutedElsewhere(IpNet),
}

/// What a host knows of its own routing.
#[derive(Debug, Clone, Default)]
pub struct HostRouting {
    pub routes: Vec<KernelRoute>,
    /// The next hops towards each member that the host has been connected to since its agent started.
    pub towards: BTreeMap<PeerId, BTreeSet<NextHop>>,
}

/// Returns the offers of restricted members that `host` disregards. They are neither routed nor contest other offers.
pub fn barred_offers(
    host: PeerId,
    sites: &BTreeMap<PeerId, SiteBody>,
    grants: &Grants,
    services: &[Service],
    routing: &HostRouting,
) -> BTreeMap<Offer, Barred> {
    let offers: BTreeSet<Offer> = offers_of(sites).filter(|offer| offer.peer.is_restricted()).collect();
    let routed_by = |counts: &dyn Fn(PeerId) -> bool| -> BTreeSet<Offer> {
        let automatic = services.iter().filter(|s| s.body.automatic && counts(s.body.source_peer_id));
        automatic.flat_map(routed_offers).filter(|offer| offers.contains(offer)).collect()
    };
    // A host that has just joined cannot tell whose offer came first, but the routes of the administrators can.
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
        // An earlier offer does not prevail over a grant unless it is granted too.
        let mut earlier = established.iter().copied().filter(|other| grant.is_none() || is_granted(other));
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
        if let Some(service) = fail_closed.iter().find(|service| guards_against(service, *offer)) {
            return Some(Barred::FailClosed(service.body.name.clone()));
        }
        let conflict = match routing.towards.get(&peer) {
            Some(towards) => conflicting_route(&routing.routes, network, towards),
            // A restart during an outage must not end a route, or its traffic would leave in clear.
            None if taken.contains(offer) => None,
            None => conflicting_route(&routing.routes, network, &BTreeSet::new()),
        };
        conflict.map(|route| Barred::RoutedElsewhere(route.network))
    };
    offers.iter().filter(|offer| offer.peer != host).filter_map(|offer| Some((*offer, judge(offer)?))).collect()
}

/// Returns whether a service sends some of the traffic for an offered network to other peers than the one that offers it.
fn guards_against(service: &Service, Offer { network, peer }: Offer) -> bool {
    let overlaps = service.body.routes.iter().any(|route| match route.dest_cidr {
        Some(dest) => overlap(dest, network),
        None => route.source_cidr.is_none_or(|source| source.addr().is_ipv4() == network.addr().is_ipv4()),
    });
    overlaps && !service.body.targets().any(|target| target == peer)
}

/// Returns which site each network belongs to, by the word of `host` itself and of the administrators.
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
