//! Works out from a host's addresses and kernel routes which networks are at its own site (sites.md §1).

use super::{KernelRoute, NextHop, is_default_route, is_part_of, is_single_address, overlap, private_ranges, without};
use crate::model::{CollectMap, PeerId, Service};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, iter::successors, net::IpAddr};

/// The limit on the networks that a host remembers as having been in use. Beyond it, all of its offers count as in use.
const USED_MAX: usize = 1024;

/// What a host has concluded about its own site. It is stored together with the automatic services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnSite {
    /// The parts of its offers for which the host has or once had a specific route.
    pub used: Vec<IpNet>,
    /// The parts of its offers for which the host has only a default route, towards its internet provider. They do not overlap.
    pub unrouted: BTreeSet<IpNet>,
    /// The local networks that lie inside a wider accepted offer, and that the route for that offer must not capture.
    pub left_out: BTreeSet<IpNet>,
    /// The accepted offers that lie inside the host's own offers, and that it can reach by plain routing while their peers are
    /// down.
    pub standby: BTreeSet<IpNet>,
}

impl OwnSite {
    pub fn unused(&self) -> Vec<IpNet> {
        self.unrouted.iter().flat_map(|part| without(*part, &self.used)).collect()
    }

    /// Removes the automatic routes of `host` whose target peers are all `down`, if a wider offer can take their traffic. A
    /// restricted member's offer never does. If the route fails closed, `guards` must also hold for the wider offer's peers,
    /// because any other peer could send the traffic on unencrypted.
    pub fn yield_to_wider_offers(
        &self,
        host: PeerId,
        services: &mut [Service],
        down: &BTreeSet<PeerId>,
        guards: &dyn Fn(PeerId, IpNet) -> bool,
    ) {
        let is_own = |service: &Service| service.body.automatic && service.body.source_peer_id == host;
        let is_down = |service: &Service| service.body.targets().all(|peer| down.contains(&peer));
        let mut stand_ins = self.left_out.iter().map(|local| (*local, None)).collect_map();
        for Service { body, .. } in services.iter().filter(|service| is_own(service) && !is_down(service)) {
            stand_ins.extend(
                body.routes.iter().filter_map(|route| Some((route.dest_cidr?, Some(Vec::from_iter(body.targets()))))),
            );
        }
        for Service { body, .. } in services.iter_mut().filter(|service| is_own(service) && is_down(service)) {
            let yields = |network: IpNet| {
                let wider = successors(network.supernet(), IpNet::supernet).find_map(|wider| stand_ins.get(&wider));
                let is_fit = |peer: &PeerId| !peer.is_restricted() && (!body.fail_closed || guards(*peer, network));
                self.standby.contains(&network) || matches!(wider, Some(Some(peers)) if peers.iter().all(is_fit))
            };
            body.routes.retain(|route| !route.dest_cidr.is_some_and(yields));
        }
    }
}

/// A host's offers, and what its kernel knows.
pub struct HostNetworks<'a> {
    /// The host's offers, without default routes.
    pub offers: &'a [IpNet],
    /// The addresses of the interfaces that are up, such as 10.0.0.1/24, each with the index of its interface.
    pub addresses: &'a [(u32, IpNet)],
    pub routes: &'a [KernelRoute],
    /// The next hops of the preferred default routes.
    pub default_hops: &'a BTreeSet<NextHop>,
}

impl HostNetworks<'_> {
    fn is_gateway(&self) -> bool {
        !self.offers.iter().copied().all(is_single_address)
    }

    fn offers(&self, ip: IpAddr) -> bool {
        self.offers.iter().any(|offer| offer.contains(&ip))
    }

    fn specific_routes(&self) -> impl Iterator<Item = &KernelRoute> {
        self.routes.iter().filter(|route| !is_default_route(route.network))
    }

    /// Returns the networks that the host reaches without a default route.
    fn specific(&self) -> impl Iterator<Item = IpNet> {
        self.specific_routes().map(|route| route.network).chain(self.addresses.iter().map(|(_, net)| net.trunc()))
    }

    fn default_links(&self) -> BTreeSet<u32> {
        let defaults = self.routes.iter().filter(|route| is_default_route(route.network));
        defaults.flat_map(|route| &route.next_hops).map(|hop| hop.link).collect()
    }

    fn addresses_towards_default(&self) -> impl Iterator<Item = IpNet> {
        let found = self.addresses.iter().filter(|(link, _)| self.default_hops.iter().any(|hop| hop.link == *link));
        found.map(|(_, address)| *address)
    }

    /// Returns the attached networks by which a gateway reaches its internet providers. A host with one interface has none.
    pub fn uplinks(&self) -> BTreeSet<IpNet> {
        let links = self.default_links();
        let networks = self.addresses.iter().filter(|(link, _)| links.contains(link)).map(|(_, net)| net.trunc());
        let is_inner =
            |(link, net): (u32, IpNet)| !links.contains(&link) && self.offers.iter().any(|own| overlap(*own, net));
        let routed =
            self.specific_routes().flat_map(|route| route.next_hops.iter().map(|hop| (hop.link, route.network)));
        let has_inner_side = self.addresses.iter().copied().chain(routed).any(is_inner);
        networks.filter(|network| self.is_gateway() && has_inner_side && !self.offers.contains(network)).collect()
    }

    /// Returns a function that tests whether an address is at this host's site, with this host as its gateway. `remote` holds the
    /// offers of other sites.
    pub fn is_gateway_of(&self, remote: &BTreeSet<IpNet>) -> impl Fn(IpAddr) -> bool + use<'_> {
        let (mut networks, uplinks) = (self.behind_own_routers(remote), self.uplinks());
        networks.extend(self.addresses.iter().map(|(_, net)| net.trunc()).filter(|net| !uplinks.contains(net)));
        move |ip| self.is_gateway() && self.offers(ip) && networks.iter().any(|network| network.contains(&ip))
    }

    /// Returns whether this host is not a gateway, and `ip` is its address on an interface that has a preferred default route.
    pub fn is_machine_at(&self, ip: IpAddr) -> bool {
        !self.is_gateway() && self.addresses_towards_default().any(|own| own.addr() == ip)
    }

    /// Returns which parts of the host's offers are in use, and which have no route. `earlier` is what was in use before.
    ///
    /// An offer that never had a specific route is assumed to work through the default route or NAT, so it never counts as
    /// unrouted. Nor does any offer of a gateway whose default route leads into its own site, as in a cloud network.
    pub fn survey(&self, earlier: &[IpNet]) -> OwnSite {
        let links = self.default_links();
        let routed =
            self.specific_routes().filter(|route| route.next_hops.iter().all(|hop| !links.contains(&hop.link)));
        let attached = self.addresses.iter().map(|(link, address)| (link, address.trunc()));
        let attached = attached.filter(|(link, net)| !links.contains(link) || self.offers.contains(net));
        let known =
            routed.map(|route| route.network).chain(attached.map(|(_, net)| net)).chain(earlier.iter().copied());
        let shared = |net: IpNet| {
            let offers = self.offers.iter().filter(move |offer| overlap(**offer, net));
            offers.map(move |offer| if offer.contains(&net) { net } else { *offer })
        };
        let mut used = IpNet::aggregate(&known.filter(|net| !is_single_address(*net)).flat_map(shared).collect());
        if used.len() > USED_MAX {
            used = self.offers.to_vec();
        }
        let (judged, mut reached): (Vec<IpNet>, Vec<IpNet>) = self.offers.iter().partition(|offer| {
            private_ranges().any(|range| range.contains(*offer)) && used.iter().any(|part| overlap(*part, **offer))
        });
        // A modem's DHCP lease is a network of a few addresses. It may lie inside a wide offer by chance, so it does not show
        // that the default route leads into the host's own site.
        let is_lease = |own: IpNet| own.addr().is_ipv4() && (29..32).contains(&own.prefix_len());
        if self.addresses_towards_default().any(|own| self.offers(own.addr()) && !is_lease(own)) {
            return OwnSite { used, ..OwnSite::default() };
        }
        reached.extend(self.specific());
        let unrouted = IpNet::aggregate(&judged).into_iter().flat_map(|offer| without(offer, &reached)).collect();
        OwnSite { used, unrouted, ..OwnSite::default() }
    }

    /// Returns the networks behind the routers of the host's own site. `remote` holds the offers of other sites. A
    /// router does not count if it is the next hop of a default route, or of a route that covers one of those offers.
    pub fn behind_own_routers(&self, remote: &BTreeSet<IpNet>) -> Vec<IpNet> {
        let is_offered = |net: IpNet| self.offers.iter().any(|offer| overlap(*offer, net));
        let hops = |counts: &dyn Fn(IpNet) -> bool| {
            BTreeSet::from_iter(self.routes.iter().filter(|r| counts(r.network)).flat_map(|r| r.next_hops.clone()))
        };
        let outward = hops(&|net| is_default_route(net) || remote.iter().any(|offer| net.contains(offer)));
        let (inward, uplinks) = (hops(&is_offered), self.uplinks());
        let lans = self.addresses.iter().filter(|(_, net)| self.offers(net.addr()) && !uplinks.contains(&net.trunc()));
        let lans = BTreeSet::from_iter(lans.map(|(link, _)| *link));
        let is_own = |hop: &NextHop| !outward.contains(hop) && (inward.contains(hop) || lans.contains(&hop.link));
        self.specific_routes().filter(|route| route.next_hops.iter().any(is_own)).map(|route| route.network).collect()
    }

    /// Returns whether the host offers a wider network, and has a kernel route of its own for this part of it.
    pub fn can_stand_in(&self, network: IpNet) -> bool {
        self.specific_routes().any(|route| {
            route.network.contains(&network)
                && self.offers.iter().any(|offer| is_part_of(route.network, *offer))
                && !route.next_hops.iter().any(|hop| self.default_hops.contains(hop))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nets<C: FromIterator<IpNet>>(list: &str) -> C {
        list.split_whitespace().map(|net| net.parse().unwrap()).collect()
    }

    /// Asks about a host whose interfaces have one address each. The first leads to the provider, and `routes` pairs
    /// networks with routers on the second.
    fn ask<T>(offers: &str, addresses: &str, routes: &[(&str, u8)], question: impl Fn(HostNetworks<'_>) -> T) -> T {
        let route = |network: &str, link, router| KernelRoute {
            network: network.parse().unwrap(),
            table: 254,
            metric: 0,
            next_hops: vec![NextHop { link, gateway: Some([10, 1, 0, router].into()) }],
        };
        let mut all = vec![route("0.0.0.0/0", 0, 0)];
        all.extend(routes.iter().map(|(network, router)| route(network, 1, *router)));
        question(HostNetworks {
            offers: &nets::<Vec<_>>(offers),
            addresses: &Vec::from_iter((0..).zip(nets::<Vec<_>>(addresses))),
            routes: &all,
            default_hops: &[all[0].next_hops[0]].into(),
        })
    }

    #[test]
    fn only_addresses_that_would_go_to_the_provider_are_unrouted() {
        for (case, offers, addresses, unrouted) in [
            ("a summary", "10.1.0.0/22", "192.0.2.2/24 10.1.0.1/24", "10.1.1.0/24 10.1.2.0/23"),
            ("a mapped range in it", "10.1.0.0/22 10.1.1.0/24", "192.0.2.2/24 10.1.0.1/24", "10.1.2.0/23"),
            ("a cloud network with a container bridge", "10.1.0.0/22", "10.1.1.5/24 10.1.0.1/24", ""),
            ("a modem in a summary", "10.1.0.0/28", "10.1.0.9/30 10.1.0.1/29", "10.1.0.12/30"),
            ("a gateway in a DMZ", "10.1.0.0/22", "192.168.9.2/24", ""),
        ] {
            assert_eq!(ask(offers, addresses, &[], |host| host.survey(&[]).unrouted), nets(unrouted), "{case}");
        }
    }

    #[test]
    fn a_network_that_has_lost_its_route_is_unrouted_but_not_free_for_others() {
        let site = ask("10.1.0.0/23", "192.0.2.2/24", &[], |host| host.survey(&nets::<Vec<_>>("10.1.0.0/24")));
        assert_eq!((site.unused(), site.unrouted), (nets("10.1.1.0/24"), nets("10.1.0.0/23")));
    }

    #[test]
    fn a_core_switch_leads_into_the_site_and_the_router_of_a_private_line_does_not() {
        let routes = [("10.1.7.0/24", 2), ("10.1.8.0/24", 3), ("10.2.0.0/16", 3)];
        let remote = nets("10.1.0.0/16 10.2.0.0/24");
        let behind = ask("10.1.0.0/24", "192.0.2.2/24 10.1.0.1/24", &routes, |host| host.behind_own_routers(&remote));
        assert_eq!(behind, nets::<Vec<_>>("10.1.7.0/24"));
    }
}
