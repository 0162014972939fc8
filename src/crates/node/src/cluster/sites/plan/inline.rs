//! Plans the offers and the services of an inline server (sites.md §4).

use arctic_cluster::membership::AutomaticPlan;
use arctic_core::{
    model::{
        Family, INLINE_ADDRESSES_MAX, InlineAddress, InlineSettings, PeerId, Service, ServiceBody, SiteOptions,
        UnixTime,
    },
    routing::{is_private, is_routable_host, is_single_address},
};
use arctic_host::kernel::{LOOPBACK, UplinkFacts};
use arctic_store::InlineOffers;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// Returns the addresses that a server with these settings and interfaces offers. `pairings` has the private address at which a
/// public one has been seen to arrive.
pub fn addresses_for(
    settings: &InlineSettings,
    links: &[UplinkFacts],
    pairings: &BTreeMap<IpAddr, IpAddr>,
) -> Vec<InlineAddress> {
    let mut found = own_addresses(settings, links);
    pair(&mut found, settings, pairings);

    // If there are too many, the aliases go first, and of those the ones that are not offered yet.
    let offered = BTreeSet::from_iter(settings.offered());
    found.sort_by_key(|own| (own.is_alias, !offered.contains(&own.address.offered), own.address.offered));
    let mut seen = BTreeSet::new();
    let distinct = found.into_iter().map(|own| own.address).filter(|address| seen.insert(address.offered));

    let mut addresses = Vec::from_iter(distinct.take(INLINE_ADDRESSES_MAX));
    addresses.sort_by_key(|address| address.offered);
    addresses
}

/// Returns how many addresses a server has beyond those that it can offer.
pub(in crate::cluster::sites) fn left_out(settings: &InlineSettings, links: &[UplinkFacts]) -> usize {
    own_addresses(settings, links).len().saturating_sub(INLINE_ADDRESSES_MAX)
}

struct OwnAddress {
    address: InlineAddress,
    /// Whether it has no network of its own, unlike the main address of most servers.
    is_alias: bool,
    may_be_behind_nat: bool,
}

/// Returns the addresses of the inline interfaces. Those on loopback count for the first of them that can reach their family.
fn own_addresses(settings: &InlineSettings, links: &[UplinkFacts]) -> Vec<OwnAddress> {
    let names = Vec::from_iter(settings.interfaces.iter().filter(|name| *name != LOOPBACK));
    let is_chosen = |facts: &&UplinkFacts| match names.is_empty() {
        true => !facts.default_routes.is_empty(),
        false => names.contains(&&facts.link.name),
    };
    let chosen = Vec::from_iter(links.iter().filter(|facts| facts.link.up).filter(is_chosen));
    let has_loopback = names.is_empty() || names.len() < settings.interfaces.len();
    let loopback = links.iter().find(|facts| facts.link.name == LOOPBACK && has_loopback);

    let mut found = vec![];
    for facts in chosen.iter().copied().chain(loopback) {
        for network in facts.link.set_addresses().filter(|network| is_routable_host(network.addr())) {
            let (local, is_on_loopback) = (network.addr(), facts.link.name == LOOPBACK);
            let is_routed = |facts: &UplinkFacts| facts.default_routes.contains(&Family::of(local));
            let uplink =
                if is_on_loopback { chosen.iter().copied().find(|facts| is_routed(facts)) } else { Some(facts) };
            found.extend(uplink.map(|uplink| OwnAddress {
                address: InlineAddress { offered: local, local, interface: uplink.link.name.clone() },
                is_alias: is_single_address(network),
                may_be_behind_nat: is_private(local) && is_routed(facts),
            }));
        }
    }
    found
}

/// Gives each public address a private one. That is a guess until a peer's challenge has shown where the address leads.
fn pair(found: &mut [OwnAddress], settings: &InlineSettings, pairings: &BTreeMap<IpAddr, IpAddr>) {
    let is_on_interface = |public: &IpAddr| found.iter().any(|own| own.address.local == *public);
    let mut unpaired = Vec::from_iter(settings.public_addresses().filter(|public| !is_on_interface(public)));

    let was_seen = |public, local| pairings.get(&public) == Some(&local);
    let was_paired = |public, local| settings.addresses.iter().any(|own| (own.offered, own.local) == (public, local));
    let has_family = |public: IpAddr, local: IpAddr| public.is_ipv4() == local.is_ipv4();
    for fits in [&was_seen as &dyn Fn(IpAddr, IpAddr) -> bool, &was_paired, &has_family] {
        unpaired.retain(|&public| {
            let mut free =
                found.iter_mut().filter(|own| own.may_be_behind_nat && own.address.offered == own.address.local);
            free.find(|own| fits(public, own.address.local)).map(|own| own.address.offered = public).is_none()
        });
    }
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
        settings.addresses = addresses_for(settings, links, &BTreeMap::new());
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

    // accepts: 127-4
    #[test]
    fn an_address_on_loopback_counts_for_the_uplink() {
        let links = [link("lo", false, &["127.0.0.1/8", "203.0.113.10/32"]), link("wan0", true, &["10.255.0.1/31"])];
        let both = ["10.255.0.1 is 10.255.0.1 on wan0", "203.0.113.10 is 203.0.113.10 on wan0"];
        assert_eq!(follow(&mut InlineSettings::default(), &links), both);
    }

    // accepts: 127-4
    #[test]
    fn the_main_address_is_offered_beside_any_number_of_aliases() {
        let aliases = Vec::from_iter((0..600).map(|n| format!("198.18.{}.{}/32", n / 200, 1 + n % 200)));
        let all = Vec::from_iter(aliases.iter().map(String::as_str).chain(["203.0.113.10/24"]));
        let (mut settings, links) = (InlineSettings::default(), [link("wan0", true, &all)]);

        assert_eq!(follow(&mut settings, &links).last().unwrap(), "203.0.113.10 is 203.0.113.10 on wan0");
        assert_eq!(settings.addresses.len() + left_out(&settings, &links), all.len());
    }

    // accepts: 127-4
    #[test]
    fn a_challenge_corrects_the_pairing_of_public_addresses() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let (mut settings, links) = (InlineSettings::default(), [link("eth0", true, &["10.0.0.4/24", "10.0.0.5/24"])]);
        settings.set_public_addresses(&[ip("203.0.113.5"), ip("203.0.113.4")]);
        assert_eq!(follow(&mut settings, &links)[1], "203.0.113.5 is 10.0.0.4 on eth0");

        settings.addresses = addresses_for(&settings, &links, &[(ip("203.0.113.5"), ip("10.0.0.5"))].into());
        assert_eq!(
            follow(&mut settings, &links),
            ["203.0.113.4 is 10.0.0.4 on eth0", "203.0.113.5 is 10.0.0.5 on eth0"]
        );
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
