//! Decides which of the networks that other peers offer a host takes (sites.md §1).

use super::{is_default_route, is_part_of, is_single_address, overlap, private_ranges};
use crate::model::{PeerId, never_captured};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// A network that a peer offers to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offer {
    pub network: IpNet,
    pub peer: PeerId,
}

/// Why a host that accepts routes does not take an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declined {
    /// The network is at the host's own site, for example because the other gateway of a redundant pair offers it.
    SameSite,
    /// The offer overlaps this network, which the host offers or is attached to.
    Overlaps(IpNet),
    /// The offer is a default route, or so large a part of one that a few such offers would replace it.
    DefaultRoute,
    NotRoutable,
    /// A restricted member offers addresses that are not private.
    Public,
    /// A restricted member's offer overlaps this offer of another peer.
    Contested(Offer),
}

/// What a host knows about the offers besides their networks and peers.
#[derive(Debug, Clone, Default)]
pub struct OfferFacts {
    /// The grants of restricted members. Their offers have been checked against these.
    pub grants: BTreeMap<PeerId, Vec<IpNet>>,
    /// The offers of restricted members that each administrator has routes for.
    pub routed_by: BTreeSet<(PeerId, Offer)>,
    /// The offers of other members at the host's own site.
    pub same_site: BTreeSet<Offer>,
    /// The attached networks that belong to a provider, and not to the host's site.
    pub uplinks: BTreeSet<IpNet>,
    /// The offers that name another server in an attached network, whose traffic is to be carried all the same.
    pub neighbours: BTreeSet<Offer>,
    /// The parts of the host's own offers that have never been in use at its site.
    pub unused: Vec<IpNet>,
}

impl OfferFacts {
    /// Judges the offers of all peers except `host`, and returns them ordered by network and peer. If `host` is `None`, it
    /// judges all offers as a host that offers nothing would.
    ///
    /// `attached` are the host's local networks, and `taken` the offers that it has routes for. A restricted member must not be
    /// able to draw the traffic of another site, so of two such members the one that has the route keeps it.
    pub fn judge(
        &self,
        host: Option<PeerId>,
        offers: &BTreeSet<Offer>,
        attached: &BTreeSet<IpNet>,
        taken: &BTreeSet<Offer>,
    ) -> Vec<(Offer, Option<Declined>)> {
        let valid = Vec::from_iter(offers.iter().copied().filter(|offer| self.judge_alone(offer).is_none()));
        let (own, others): (Vec<Offer>, Vec<Offer>) = offers.iter().partition(|offer| Some(offer.peer) == host);
        let judge = Judge { facts: self, valid, own, attached, taken };
        others.into_iter().map(|offer| (offer, judge.verdict(offer))).collect()
    }

    fn judge_alone(&self, offer: &Offer) -> Option<Declined> {
        judge_alone(offer).filter(|declined| *declined != Declined::Public || !self.is_vetted(offer.peer))
    }

    /// Returns whether `peer` is an administrator, or a restricted member whose offers an administrator has limited by a
    /// grant.
    fn is_vetted(&self, peer: PeerId) -> bool {
        !peer.is_restricted() || self.grants.contains_key(&peer)
    }
}

struct Judge<'a> {
    facts: &'a OfferFacts,
    /// The offers that could be taken if there were no others.
    valid: Vec<Offer>,
    own: Vec<Offer>,
    attached: &'a BTreeSet<IpNet>,
    taken: &'a BTreeSet<Offer>,
}

impl Judge<'_> {
    fn verdict(&self, offer: Offer) -> Option<Declined> {
        if self.own.iter().any(|own| own.network == offer.network) || self.facts.same_site.contains(&offer) {
            return Some(Declined::SameSite);
        }
        let declined = self.facts.judge_alone(&offer).or_else(|| self.local_rival(offer).map(Declined::Overlaps));
        if declined.is_some() || !offer.peer.is_restricted() {
            return declined;
        }
        let yields =
            |other: Offer| other.peer.is_restricted() && (self.taken.contains(&offer) || self.is_hopeless(other));
        self.rivals(offer).find(|other| !yields(*other)).map(Declined::Contested)
    }

    /// Returns a network of this host whose traffic the offer would divert, if any. A route does not capture the local
    /// networks inside its prefix, so a wider offer is not always a conflict.
    fn local_rival(&self, offer: Offer) -> Option<IpNet> {
        let Offer { network, peer } = offer;
        let (is_vetted, is_taken) = (self.facts.is_vetted(peer), self.taken.contains(&offer));
        let own = || self.own.iter().copied().filter(|own| !is_default_route(own.network));
        let is_drawn = |local: &IpNet| {
            let is_uplink = self.facts.uplinks.contains(local);
            if local.contains(&network) {
                let may_hold_peers = is_uplink || self.facts.neighbours.contains(&offer);
                return *local == network || !may_hold_peers || !(is_vetted || is_taken);
            }
            // If this host offers the local network, a wider offer conflicts even after it was taken. Other hosts would copy
            // this host's decision, and their routes do not exclude its local networks.
            let is_offered = || !is_uplink && own().any(|own| own.network.contains(local));
            network.contains(local) && !is_vetted && (!is_taken || is_offered())
        };
        let offered = own().find(|own| peer.is_restricted() && self.conflict(offer, *own));
        offered.map(|own| own.network).or_else(|| self.attached.iter().copied().find(is_drawn))
    }

    fn rivals(&self, offer: Offer) -> impl Iterator<Item = Offer> {
        self.valid.iter().copied().filter(move |other| other.peer != offer.peer && self.conflict(offer, *other))
    }

    /// Returns whether a restricted member's offer conflicts with a local network or an administrator's offer. It is then
    /// declined in any case, and must not block the offers inside it.
    fn is_hopeless(&self, offer: Offer) -> bool {
        self.local_rival(offer).is_some() || self.rivals(offer).any(|other| !other.peer.is_restricted())
    }

    fn conflict(&self, one: Offer, other: Offer) -> bool {
        overlap(one.network, other.network) && !self.nests(one, other) && !self.nests(other, one)
    }

    /// Returns whether the offer `inner` may coexist with the wider offer `outer`, so that the longest prefix decides between
    /// them.
    fn nests(&self, inner: Offer, outer: Offer) -> bool {
        is_part_of(inner.network, outer.network)
            && (self.facts.is_vetted(outer.peer) || is_single_address(inner.network))
            && (!inner.peer.is_restricted()
                || is_granted_within(&self.facts.grants, inner, outer.network)
                || self.is_ceded(inner, outer))
    }

    /// Returns whether the administrator that offers `outer` leaves the part `inner` to a restricted member. Only that
    /// administrator knows whether the part is in use at its site, so other hosts check whether it has a route for `inner`.
    fn is_ceded(&self, inner: Offer, outer: Offer) -> bool {
        let is_owner = |offer: &&Offer| offer.network == outer.network && !offer.peer.is_restricted();
        if self.own.iter().any(|own| is_owner(&own)) {
            return self.taken.contains(&inner) || self.facts.unused.iter().any(|part| part.contains(&inner.network));
        }
        self.valid.iter().filter(is_owner).any(|owner| self.facts.routed_by.contains(&(owner.peer, inner)))
    }
}

/// Returns whether the offer lies within one of its peer's granted networks that is a proper subnet of `outer`.
pub fn is_granted_within(grants: &BTreeMap<PeerId, Vec<IpNet>>, offer: Offer, outer: IpNet) -> bool {
    let mut granted = grants.get(&offer.peer).into_iter().flatten();
    granted.any(|grant| grant.contains(&offer.network) && is_part_of(*grant, outer))
}

fn judge_alone(&Offer { network, peer }: &Offer) -> Option<Declined> {
    if is_default_route(network) {
        Some(Declined::DefaultRoute)
    } else if network != network.trunc() || never_captured(network).is_some() {
        Some(Declined::NotRoutable)
    } else {
        (peer.is_restricted() && !private_ranges().any(|range| range.contains(&network))).then_some(Declined::Public)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: PeerIndex = 0;
    /// Peers from 10 on are restricted.
    type PeerIndex = u8;

    fn offer(peer: PeerIndex, network: &str) -> Offer {
        let id = PeerId::from_bytes([peer; 16]);
        Offer { network: network.parse().unwrap(), peer: if peer >= 10 { id.restricted() } else { id } }
    }

    /// Returns the verdict on the first offer, at a host that is attached to 10.0.1.0/24.
    fn verdict(offers: &[Offer], taken: &[Offer]) -> Option<Declined> {
        let (all, taken) = (offers.iter().copied().collect(), taken.iter().copied().collect());
        let attached = BTreeSet::from(["10.0.1.0/24".parse().unwrap()]);
        let judged = OfferFacts::default().judge(Some(PeerId::from_bytes([HOST; 16])), &all, &attached, &taken);
        judged.iter().find(|(offer, _)| *offer == offers[0]).unwrap().1
    }

    #[test]
    fn default_routes_and_local_networks_are_not_taken() {
        for network in ["0.0.0.0/0", "128.0.0.0/1", "::/0", "2000::/3"] {
            assert_eq!(verdict(&[offer(1, network)], &[]), Some(Declined::DefaultRoute));
        }
        assert_eq!(verdict(&[offer(1, "10.0.0.0/8")], &[]), None);
        for network in ["10.0.1.0/24", "10.0.1.128/25"] {
            assert_eq!(verdict(&[offer(1, network)], &[]), Some(Declined::Overlaps("10.0.1.0/24".parse().unwrap())));
        }
        assert_eq!(verdict(&[offer(1, "10.0.1.0/24"), offer(HOST, "10.0.1.0/24")], &[]), Some(Declined::SameSite));
        assert_eq!(verdict(&[offer(1, "10.0.2.0/24"), offer(2, "10.0.2.0/24")], &[]), None);
    }

    #[test]
    fn a_route_outlives_a_local_network_that_appears_inside_it() {
        let [wide, equal] = [offer(1, "10.0.0.0/16"), offer(1, "10.0.1.0/24")];
        assert_eq!(verdict(&[wide], &[wide]), None);
        assert_eq!(verdict(&[equal], &[equal]), Some(Declined::Overlaps(equal.network)));
    }

    #[test]
    fn a_restricted_member_gets_a_part_of_a_summary_only_by_a_grant_or_from_its_owner() {
        let (summary, part) = (offer(1, "10.1.0.0/16"), offer(10, "10.1.2.0/24"));
        let is_taken = |facts: OfferFacts, host| {
            facts.judge(host, &[summary, part].into(), &BTreeSet::new(), &BTreeSet::new()).contains(&(part, None))
        };
        let none = OfferFacts::default;
        let granted = |network| OfferFacts { grants: [(part.peer, vec![network])].into(), ..none() };
        for host in [None, Some(summary.peer)] {
            assert!(!is_taken(none(), host) && !is_taken(granted(summary.network), host));
            assert!(is_taken(granted(part.network), host));
        }
        assert!(is_taken(OfferFacts { unused: vec![part.network], ..none() }, Some(summary.peer)));
        let routed_by = |peer| OfferFacts { routed_by: [(peer, part)].into(), ..none() };
        assert!(is_taken(routed_by(summary.peer), None) && !is_taken(routed_by(PeerId::from_bytes([2; 16])), None));
    }

    #[test]
    fn a_restricted_member_cannot_draw_the_traffic_of_another_site_or_of_the_internet() {
        assert_eq!(verdict(&[offer(10, "8.8.8.0/24")], &[]), Some(Declined::Public));
        for victim in [offer(1, "10.0.2.0/24"), offer(11, "10.0.2.0/24")] {
            for network in ["10.0.2.0/24", "10.0.2.0/25", "10.0.2.0/23"] {
                let thief = offer(10, network);
                assert_eq!(verdict(&[thief, victim], &[victim]), Some(Declined::Contested(victim)));
                assert_eq!(verdict(&[thief, victim], &[]), Some(Declined::Contested(victim)));
                assert_eq!(verdict(&[victim, thief], &[victim]), None);
            }
        }
        assert_eq!(verdict(&[offer(11, "10.0.2.0/24"), offer(10, "10.0.0.0/8")], &[]), None);
        let (early, administrator) = (offer(10, "10.0.2.0/25"), offer(1, "10.0.2.0/24"));
        assert_eq!(verdict(&[early, administrator], &[early]), Some(Declined::Contested(administrator)));
        assert_eq!(verdict(&[offer(10, "10.0.2.0/24"), offer(1, "0.0.0.0/0")], &[]), None);
    }
}
