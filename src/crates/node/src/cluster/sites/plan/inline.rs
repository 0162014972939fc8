//! Plans the offers and the services of an inline server (sites.md §4).

use arctic_cluster::membership::AutomaticPlan;
use arctic_core::{
    model::{
        Family, INLINE_ADDRESSES_MAX, InlineAddress, InlineSettings, PeerId, Service, ServiceBody, SiteOptions,
        UnixTime,
    },
    routing::{is_private, is_routable_host},
};
use arctic_host::kernel::UplinkFacts;
use arctic_store::InlineOffers;
use std::{collections::BTreeSet, net::IpAddr};

/// Returns the addresses that a server with these settings and interfaces offers.
pub fn addresses_for(settings: &InlineSettings, links: &[UplinkFacts]) -> Vec<InlineAddress> {
    let is_chosen = |facts: &&UplinkFacts| match &settings.interfaces[..] {
        [] => !facts.default_routes.is_empty(),
        names => names.contains(&facts.link.name),
    };
    let mut addresses = vec![];
    let mut behind_nat = vec![];
    for facts in links.iter().filter(|facts| facts.link.up).filter(is_chosen) {
        for local in facts.link.set_addresses().map(|network| network.addr()).filter(|ip| is_routable_host(*ip)) {
            addresses.push(InlineAddress { offered: local, local, interface: facts.link.name.clone() });
            behind_nat.extend(
                Some(local).filter(|ip| ip.is_ipv4() && is_private(*ip) && facts.default_routes.contains(&Family::V4)),
            );
        }
    }

    // The provider maps the address that the host had first, so another one that is added later must not take its place.
    let mapped =
        settings.addresses.iter().find(|address| address.offered != address.local).map(|address| address.local);
    let mapped = mapped.filter(|local| behind_nat.contains(local)).or(behind_nat.first().copied());
    let is_on_interface = |public: &IpAddr| addresses.iter().any(|address| address.local == *public);
    if let Some(public) = settings.public_address.filter(|public| !is_on_interface(public))
        && let Some(address) = addresses.iter_mut().find(|address| Some(address.local) == mapped)
    {
        address.offered = public;
    }

    // If there are too many, those that are offered already stay.
    let was_offered = |address: &InlineAddress| settings.addresses.contains(address);
    addresses.sort_by_key(|address| (!was_offered(address), address.offered));
    let mut seen = BTreeSet::new();
    addresses.retain(|address| seen.insert(address.offered));
    addresses.truncate(INLINE_ADDRESSES_MAX);
    addresses.sort_by_key(|address| address.offered);
    addresses
}

/// What a host needs to keep one service without routes to each inline peer.
pub(super) struct InlineServices<'a> {
    pub own: PeerId,
    pub offers: &'a InlineOffers,
    /// The inline services of which this host is the source peer.
    pub existing: &'a [Service],
    pub options: SiteOptions,
}

impl InlineServices<'_> {
    /// Adds the changes to a plan. `spare` is the number of further services that the license allows before that plan.
    pub(crate) fn add_to(&self, plan: &mut AutomaticPlan, spare: usize, now: UnixTime) {
        let peers = self.offers.peers.iter().filter(|(_, offers)| offers.deserves_service && self.offers.own.is_some());
        let mut lacking = BTreeSet::from_iter(peers.map(|(peer, _)| *peer));
        for service in self.existing {
            let body = self.options.applied_to(service.body.clone());
            if !lacking.remove(&body.target_peer_id) {
                plan.delete.push(service.id);
            } else if body != service.body {
                plan.update.push((service.id, ServiceBody { updated_at: now, ..body }));
            }
        }

        let room = (spare + plan.delete.len()).saturating_sub(plan.create.len());
        for peer in lacking.into_iter().take(room) {
            let body = ServiceBody { automatic: true, ..ServiceBody::plain("", self.own, peer, now) };
            plan.create.push(self.options.applied_to(body));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::Link;

    fn link(name: &str, has_default_route: bool, addresses: &[&str]) -> UplinkFacts {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        UplinkFacts {
            link: Link { name: name.to_owned(), up: true, addresses, ..Link::default() },
            default_routes: has_default_route.then_some(Family::V4).into_iter().collect(),
            ..UplinkFacts::default()
        }
    }

    fn follow(settings: &mut InlineSettings, links: &[UplinkFacts]) -> Vec<String> {
        settings.addresses = addresses_for(settings, links);
        settings.addresses.iter().map(|own| format!("{} is {} on {}", own.offered, own.local, own.interface)).collect()
    }

    #[test]
    fn a_server_offers_the_addresses_of_its_uplink_or_of_the_named_interfaces() {
        let links = [link("wan0", true, &["198.51.100.10/24", "fe80::1/64"]), link("wg0", false, &["100.64.0.1/24"])];
        assert_eq!(follow(&mut InlineSettings::default(), &links), ["198.51.100.10 is 198.51.100.10 on wan0"]);

        let public_address = "192.0.2.1".parse().ok();
        let mut named =
            InlineSettings { interfaces: vec!["wg0".to_owned()], public_address, ..InlineSettings::default() };
        assert_eq!(follow(&mut named, &links), ["100.64.0.1 is 100.64.0.1 on wg0"]);
    }

    #[test]
    fn the_public_address_stays_with_its_private_one_when_another_is_added() {
        let mut settings = InlineSettings { public_address: "203.0.113.20".parse().ok(), ..InlineSettings::default() };
        follow(&mut settings, &[link("eth0", true, &["10.0.0.5/24"])]);
        assert_eq!(
            follow(&mut settings, &[link("eth0", true, &["10.0.0.2/24", "10.0.0.5/24"])]),
            ["10.0.0.2 is 10.0.0.2 on eth0", "203.0.113.20 is 10.0.0.5 on eth0"]
        );
    }
}
