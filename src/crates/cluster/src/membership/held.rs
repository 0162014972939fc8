//! Decides which networks a host whose offers fail closed holds, which means that it drops their traffic although it has
//! no route for them (sites.md §1).

use super::{
    containment::{Barred, HostRouting},
    grants::Grants,
    sites::{OfferState, routed_offers},
};
use arctic_core::{
    model::{PeerId, ROUTES_PER_SERVICE_MAX, Service},
    routing::{Offer, conflicting_route, is_part_of, is_single_address, without},
    wire::record::SiteBody,
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
};

/// Returns the offers whose traffic `host` keeps off plain routing: the held networks, and those that it has automatic routes
/// for.
pub fn protected_offers(host: PeerId, held: &BTreeSet<Offer>, services: &[Service]) -> BTreeSet<Offer> {
    let own = services.iter().filter(|service| service.body.automatic && service.body.source_peer_id == host);
    own.flat_map(routed_offers).chain(held.iter().copied()).collect()
}

/// What a host has decided about the current offers, and on which grounds.
pub struct Verdicts<'a> {
    /// The `site` record of every member, including the members that offer nothing.
    pub sites: &'a BTreeMap<PeerId, SiteBody>,
    pub grants: &'a Grants,
    pub states: &'a BTreeMap<Offer, OfferState>,
    pub barred: &'a BTreeMap<Offer, Barred>,
    /// The networks that the host or another member at its site offers.
    pub own: Vec<IpNet>,
    pub routing: &'a HostRouting,
}

impl Verdicts<'_> {
    /// Returns the networks to hold from now on, each with the peer that offered it.
    pub fn held(&self, protected: &BTreeSet<Offer>) -> BTreeSet<Offer> {
        let in_state = |wanted| self.states.iter().filter(move |(_, state)| **state == wanted).map(|(offer, _)| *offer);
        let is_routed = |offer: &Offer| {
            // Another peer's wider network does not replace a subnet inside it, because that peer may have no route to
            // the subnet and would send the traffic to its internet provider.
            let replaces = |taken: Offer| {
                taken.peer == offer.peer || taken.network == offer.network || is_single_address(offer.network)
            };
            self.states.get(offer) == Some(&OfferState::Taken)
                || in_state(OfferState::Taken).any(|taken| taken.network.contains(&offer.network) && replaces(taken))
        };
        let mut held = BTreeMap::<PeerId, BTreeSet<IpNet>>::new();
        let candidates = protected.iter().copied().chain(in_state(OfferState::NoService));
        for offer in candidates.flat_map(|offer| self.still_claimed(offer)).filter(|offer| !is_routed(offer)) {
            held.entry(offer.peer).or_default().extend(without(offer.network, &self.holes(offer)));
        }
        held.into_iter().flat_map(|(peer, networks)| self.bounded(peer, networks)).collect()
    }

    fn granted(&self, peer: PeerId) -> &[IpNet] {
        self.grants.get(&peer).map_or(&[], Vec::as_slice)
    }

    /// Returns the parts of a network that its peer has not withdrawn. A restricted member cannot give up what it was
    /// granted, or it could make other hosts send that traffic in clear.
    fn still_claimed(&self, offer: Offer) -> Vec<Offer> {
        let Some(site) = self.sites.get(&offer.peer) else { return vec![offer] };
        let claims = site.advertise.iter().chain(self.granted(offer.peer));
        if claims.clone().any(|claim| claim.contains(&offer.network)) {
            return vec![offer];
        }
        claims.filter(|claim| offer.network.contains(*claim)).map(|&network| Offer { network, ..offer }).collect()
    }

    /// Limits the number of networks held for one peer. If there are too many, the peer's granted networks replace their subnets,
    /// so that the peer cannot push a granted network off the list by offering and withdrawing others.
    fn bounded(&self, peer: PeerId, mut networks: BTreeSet<IpNet>) -> impl Iterator<Item = Offer> {
        let whole = if networks.len() > ROUTES_PER_SERVICE_MAX { self.granted(peer) } else { &[] };
        networks.retain(|network| !whole.iter().any(|grant| grant.contains(network)));
        let rest = networks.into_iter().take(ROUTES_PER_SERVICE_MAX.saturating_sub(whole.len()));
        whole.iter().copied().chain(rest).map(move |network| Offer { network, peer })
    }

    /// Returns the networks that must keep their plain routing, because they are not at the peer's site.
    fn holes(&self, held: Offer) -> Vec<IpNet> {
        let HostRouting { routes, towards, default_hops, .. } = self.routing;
        let towards = towards.get(&held.peer).unwrap_or(default_hops);
        let mut holes = Vec::from_iter(self.own.iter().copied().filter(|own| !is_part_of(held.network, *own)));
        for (offer, barred) in self.barred.iter().filter(|(offer, _)| offer.peer == held.peer) {
            if let Barred::RoutedElsewhere(widest) = barred {
                let inner = routes
                    .iter()
                    .filter(|route| offer.network.contains(&route.network) && route.network != offer.network);
                let elsewhere =
                    inner.filter_map(|route| conflicting_route(slice::from_ref(route), route.network, towards));
                holes.extend(elsewhere.map(|route| route.network).chain([*widest]));
            }
        }
        holes
    }
}

/// Returns the parts of the held networks that lie outside `holes`.
pub fn held_outside(held: &BTreeSet<Offer>, holes: &[IpNet]) -> BTreeSet<Offer> {
    let parts =
        |&Offer { network, peer }| without(network, holes).into_iter().map(move |network| Offer { network, peer });
    held.iter().flat_map(parts).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::routing::{KernelRoute, NextHop};

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn a_network_is_held_unless_it_is_routed_or_given_up_or_local() {
        let (network, peer) = (net("10.2.0.0/24"), PeerId::from_bytes([1; 16]).restricted());
        let offer = Offer { network, peer };
        let site = |advertise| BTreeMap::from([(peer, SiteBody { advertise, accept_routes: false })]);
        let (offering, withdrawn, departed) = (site(vec![network]), site(vec![]), BTreeMap::new());
        let (grants, states, barred) = (Grants::new(), BTreeMap::new(), BTreeMap::new());
        let wan = NextHop { link: 1, gateway: None };
        let routes = vec![KernelRoute { network: net("10.2.0.64/27"), table: 254, metric: 0, next_hops: vec![wan] }];
        let routing = HostRouting { routes, default_hops: [wan].into(), ..HostRouting::default() };
        let base = || Verdicts {
            sites: &offering,
            grants: &grants,
            states: &states,
            barred: &barred,
            own: vec![],
            routing: &routing,
        };
        let held =
            |verdicts: Verdicts<'_>| Vec::from_iter(verdicts.held(&[offer].into()).iter().map(|held| held.network));

        assert_eq!(held(Verdicts { states: &[(offer, OfferState::Taken)].into(), ..base() }), []);
        assert_eq!(held(Verdicts { sites: &withdrawn, ..base() }), []);
        assert_eq!(held(Verdicts { sites: &withdrawn, grants: &[(peer, vec![network])].into(), ..base() }), [network]);
        assert_eq!(held(Verdicts { sites: &departed, ..base() }), [network]);
        assert_eq!(held(Verdicts { barred: &[(offer, Barred::NotGranted)].into(), ..base() }), [network]);
        let inner = [(offer, Barred::RoutedElsewhere(net("10.2.0.128/25")))].into();
        assert_eq!(held(Verdicts { barred: &inner, own: vec![net("10.2.0.0/26")], ..base() }), [net("10.2.0.64/26")]);
        let half = net("10.2.0.0/25");
        assert_eq!(held(Verdicts { sites: &withdrawn, grants: &[(peer, vec![half])].into(), ..base() }), [half]);
        let grant = net("10.2.0.0/16");
        let crumbs = grant.subnets(26).unwrap().map(|network| Offer { network, peer }).collect();
        let granted = Verdicts { grants: &[(peer, vec![grant])].into(), ..base() };
        assert_eq!(granted.held(&crumbs), [Offer { network: grant, peer }].into());
        let beyond_the_license = [(offer, OfferState::NoService)].into();
        assert_eq!(Verdicts { states: &beyond_the_license, ..base() }.held(&BTreeSet::new()), [offer].into());
    }
}
