//! Decides which networks a host whose offers fail closed holds, which means that it drops their traffic although it has
//! no route for them (sites.md §1).

use super::{
    containment::Barred,
    grants::Grants,
    sites::{OfferState, routed_offers},
};
use arctic_core::{
    model::{PeerId, ROUTES_PER_SERVICE_MAX, Service},
    routing::{KernelRoute, Offer},
    wire::record::SiteBody,
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// Returns what a host has protected so far: the networks that it holds, and the offers that it routes.
pub fn protected_offers(host: PeerId, held: &BTreeSet<Offer>, services: &[Service]) -> BTreeSet<Offer> {
    let own = services.iter().filter(|service| service.body.automatic && service.body.source_peer_id == host);
    own.flat_map(routed_offers).chain(held.iter().copied()).collect()
}

/// What a host has decided about the current offers, and on which grounds.
pub struct Verdicts<'a> {
    /// The offers of every member, including those that offer nothing.
    pub sites: &'a BTreeMap<PeerId, SiteBody>,
    pub grants: &'a Grants,
    pub states: &'a BTreeMap<Offer, OfferState>,
    pub barred: &'a BTreeMap<Offer, Barred>,
    /// The networks that the host is attached to or offers.
    pub local: Vec<IpNet>,
    pub routes: &'a [KernelRoute],
}

impl Verdicts<'_> {
    /// Returns the networks to hold from now on, each with the peer that offered it.
    pub fn held(&self, protected: &BTreeSet<Offer>) -> BTreeSet<Offer> {
        let in_state = |wanted| self.states.iter().filter(move |(_, state)| **state == wanted).map(|(offer, _)| *offer);
        let is_routed = |offer: &Offer| {
            self.states.get(offer) == Some(&OfferState::Taken)
                || in_state(OfferState::Taken).any(|taken| taken.network.contains(&offer.network))
        };
        let mut held = BTreeMap::<PeerId, BTreeSet<IpNet>>::new();
        for offer in protected.iter().copied().chain(in_state(OfferState::NoService)) {
            if !is_routed(&offer) && !self.is_given_up(offer) {
                held.entry(offer.peer).or_default().extend(without(offer.network, &self.holes(offer)));
            }
        }
        let bounded = |(peer, networks): (PeerId, BTreeSet<IpNet>)| {
            networks.into_iter().take(ROUTES_PER_SERVICE_MAX).map(move |network| Offer { network, peer })
        };
        held.into_iter().flat_map(bounded).collect()
    }

    /// Returns whether a member has withdrawn the network. A restricted member cannot give up what it was granted, or it
    /// could make other hosts send that traffic in clear.
    fn is_given_up(&self, Offer { network, peer }: Offer) -> bool {
        let granted = self.grants.get(&peer).into_iter().flatten();
        self.sites
            .get(&peer)
            .is_some_and(|site| !site.advertise.iter().chain(granted).any(|own| own.contains(&network)))
    }

    /// Returns the networks that must keep their plain routing, because they are not at the peer's site.
    fn holes(&self, held: Offer) -> Vec<IpNet> {
        let mut holes = self.local.clone();
        for (offer, barred) in self.barred.iter().filter(|(offer, _)| offer.peer == held.peer) {
            if let Barred::RoutedElsewhere(widest) = barred {
                let routed = self.routes.iter().map(|route| route.network);
                holes.extend(
                    routed.filter(|inner| offer.network.contains(inner) && *inner != offer.network).chain([*widest]),
                );
            }
        }
        holes
    }
}

/// Returns the fewest networks that make up `network` without `holes`.
fn without(network: IpNet, holes: &[IpNet]) -> Vec<IpNet> {
    if holes.iter().any(|hole| hole.contains(&network)) {
        vec![]
    } else if holes.iter().any(|hole| network.contains(hole)) {
        network.subnets(network.prefix_len() + 1).into_iter().flatten().flat_map(|half| without(half, holes)).collect()
    } else {
        vec![network]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let base = || Verdicts {
            sites: &offering,
            grants: &grants,
            states: &states,
            barred: &barred,
            local: vec![],
            routes: &[],
        };
        let held =
            |verdicts: Verdicts<'_>| Vec::from_iter(verdicts.held(&[offer].into()).iter().map(|held| held.network));

        assert_eq!(held(Verdicts { states: &[(offer, OfferState::Taken)].into(), ..base() }), []);
        assert_eq!(held(Verdicts { sites: &withdrawn, ..base() }), []);
        assert_eq!(held(Verdicts { sites: &withdrawn, grants: &[(peer, vec![network])].into(), ..base() }), [network]);
        assert_eq!(held(Verdicts { sites: &departed, ..base() }), [network]);
        assert_eq!(held(Verdicts { barred: &[(offer, Barred::NotGranted)].into(), ..base() }), [network]);
        let inner = [(offer, Barred::RoutedElsewhere(net("10.2.0.128/25")))].into();
        assert_eq!(held(Verdicts { barred: &inner, local: vec![net("10.2.0.0/26")], ..base() }), [net("10.2.0.64/26")]);
        let beyond_the_license = [(offer, OfferState::NoService)].into();
        assert_eq!(Verdicts { states: &beyond_the_license, ..base() }.held(&BTreeSet::new()), [offer].into());
    }
}
