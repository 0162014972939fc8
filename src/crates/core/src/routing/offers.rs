//! Decides which of the networks that other peers offer a host takes (sites.md §1).

use crate::model::{PeerId, never_captured};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

/// A network that a peer offers to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Offer {
    pub network: IpNet,
    pub peer: PeerId,
}

/// Why a host that accepts routes does not take an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declined {
    /// The host offers the same network, as the other half of a gateway pair does.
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

/// Judges the offers of all peers except `host`, and returns them ordered by network and peer.
///
/// `attached` are the host's local networks, and `taken` the offers that it has routes for. A restricted member must not be
/// able to draw the traffic of another site, so of two such members the one that has the route keeps it.
pub fn judge_offers(
    host: PeerId,
    offers: &BTreeSet<Offer>,
    attached: &BTreeSet<IpNet>,
    taken: &BTreeSet<Offer>,
) -> Vec<(Offer, Option<Declined>)> {
    judge_granted_offers(host, offers, attached, taken, &BTreeSet::new())
}

/// Like [`judge_offers`], but the restricted members in `granted` offer only what an administrator has granted them, so
/// their networks need not be private.
pub fn judge_granted_offers(
    host: PeerId,
    offers: &BTreeSet<Offer>,
    attached: &BTreeSet<IpNet>,
    taken: &BTreeSet<Offer>,
    granted: &BTreeSet<PeerId>,
) -> Vec<(Offer, Option<Declined>)> {
    let judge_alone = |offer: &Offer| {
        judge_alone(offer).filter(|declined| *declined != Declined::Public || !granted.contains(&offer.peer))
    };
    let own: Vec<IpNet> = offers.iter().filter(|offer| offer.peer == host).map(|offer| offer.network).collect();
    // A restricted member's offer that is declined in any case must not block the offers inside it.
    let is_hopeless = |offer: &Offer| {
        let trusted = offers.iter().filter(|other| !other.peer.is_restricted() && judge_alone(other).is_none());
        let local = own.iter().chain(attached.iter().filter(|_| !taken.contains(offer)));
        trusted.map(|other| &other.network).chain(local).any(|network| overlap(*network, offer.network))
    };
    let judge = |offer: &Offer| {
        let Offer { network, peer } = *offer;
        if own.contains(&network) {
            return Some(Declined::SameSite);
        }
        if let Some(declined) = judge_alone(offer) {
            return Some(declined);
        }
        // A modem may lease an address inside a network that is routed already. Dropping the route would send its traffic
        // to the provider in clear, and a route leaves out the local networks inside it anyway.
        let attached = attached.iter().filter(|local| !taken.contains(offer) || local.contains(&network));
        if let Some(local) = own.iter().chain(attached).find(|local| overlap(**local, network)) {
            return Some(Declined::Overlaps(*local));
        }
        if !peer.is_restricted() {
            return None;
        }
        let prevails = |other: &&Offer| {
            let yields = other.peer.is_restricted() && (taken.contains(offer) || is_hopeless(other));
            !yields && judge_alone(other).is_none()
        };
        let mut rivals = offers.iter().filter(|other| other.peer != peer && overlap(other.network, network));
        rivals.find(prevails).copied().map(Declined::Contested)
    };
    offers.iter().filter(|offer| offer.peer != host).map(|offer| (*offer, judge(offer))).collect()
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

/// Returns whether a network is a default route, or so large a part of one that a few such networks would replace it.
pub fn is_default_route(network: IpNet) -> bool {
    network.prefix_len() < if network.addr().is_ipv4() { 8 } else { 7 }
}

pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Returns the ranges of RFC 1918, RFC 6598 and RFC 4193.
pub fn private_ranges() -> impl Iterator<Item = IpNet> {
    let v4 = [([10, 0], 8), ([172, 16], 12), ([192, 168], 16), ([100, 64], 10)];
    let v4 = v4.map(|([first, second], length)| IpNet::new_assert(IpAddr::from([first, second, 0, 0]), length));
    v4.into_iter().chain([IpNet::new_assert(IpAddr::from([0xfc00, 0, 0, 0, 0, 0, 0, 0]), 7)])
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
        let judged = judge_offers(PeerId::from_bytes([HOST; 16]), &all, &attached, &taken);
        judged.iter().find(|(offer, _)| *offer == offers[0]).unwrap().1
    }

    #[test]
    fn default_routes_and_local_networks_are_not_taken() {
        for network in ["0.0.0.0/0", "128.0.0.0/1", "::/0", "2000::/3"] {
            assert_eq!(verdict(&[offer(1, network)], &[]), Some(Declined::DefaultRoute));
        }
        for network in ["10.0.0.0/8", "10.0.1.0/24", "10.0.1.128/25"] {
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
