//! Decides what becomes of a route's traffic while Arctic does not carry it (dataplane.md §10).
//!
//! A provider cannot deliver a private destination, and may have a machine of its own at that address. Such traffic therefore
//! takes the default route only if that is known to lead to the right network.

use super::{Inherited, KernelRoute, is_default_route, is_private, is_routable_host, overlap, private_ranges, without};
use crate::model::{PeerId, Route, RouteId, Service, ServiceId};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, net::IpAddr};

/// A host with more kernel routes than this inside a network counts as routing all of it.
const HOLES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fallback {
    FailClosed,
    FailOpen,
    /// The destination is public, or the route is one for everything.
    Public,
    SpecificRoute,
    /// The target peer has proved its key at this address by plain routing.
    Proven(IpAddr),
    /// The route is older than the upgrade, and no proof has been tried or is possible.
    Inherited,
    /// These private parts of the destination are dropped.
    Held(Vec<IpNet>),
}

impl fmt::Display for Fallback {
    /// Completes the sentence "While Arctic does not carry this traffic, …".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const PLAIN: &str = "it takes plain routing, because";
        match self {
            Self::FailClosed => f.write_str("it is dropped, because the service fails closed"),
            Self::FailOpen => write!(f, "{PLAIN} the service fails open"),
            Self::Public => write!(f, "{PLAIN} its destination is public"),
            Self::SpecificRoute => write!(f, "{PLAIN} this host has a specific route for it"),
            Self::Proven(address) => write!(f, "{PLAIN} that reaches the target peer at {address}"),
            Self::Inherited => write!(f, "{PLAIN} the route is older than the upgrade and fails open"),
            Self::Held(_) => f.write_str(
                "it is held, because only the default route leads to its private destination; to change that, give --fail-open to \
                 `arctic services update`, or to `arctic sites update` for an offered network",
            ),
        }
    }
}

/// What a host has found out about plain routing towards its target peers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Proofs {
    /// The private addresses at which the default route reaches a peer.
    pub addresses: BTreeSet<(PeerId, IpAddr)>,
    /// The inherited routes that are now judged like new ones.
    pub examined: BTreeSet<(ServiceId, RouteId)>,
}

/// What the kernel's routes and addresses say about private networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlainRoutes {
    /// The networks that the host reaches without a default route. They are sorted, and do not overlap.
    specific: Vec<IpNet>,
    /// The destinations of the default routes.
    defaults: Vec<IpNet>,
    /// The addresses of the interfaces that have a default route.
    outer: Vec<IpNet>,
    /// The networks on and behind the other interfaces, even those that are down.
    inner: Vec<IpNet>,
}

impl PlainRoutes {
    /// `addresses` has the host's addresses, each with the index of its interface and with whether that is up.
    pub fn new(routes: &[KernelRoute], addresses: &[(u32, bool, IpNet)]) -> Self {
        let (defaults, narrow): (Vec<_>, Vec<_>) = routes.iter().partition(|route| is_default_route(route.network));
        let uplinks = BTreeSet::from_iter(defaults.iter().flat_map(|route| &route.next_hops).map(|hop| hop.link));

        let attached = addresses.iter().filter(|(_, is_up, _)| *is_up).map(|(.., address)| address.trunc());
        let specific = narrow.iter().map(|route| route.network).chain(attached);

        let (outer, inner): (Vec<&(u32, bool, IpNet)>, Vec<_>) =
            addresses.iter().partition(|(link, ..)| uplinks.contains(link));
        let behind = narrow.iter().filter(|route| route.next_hops.iter().any(|hop| !uplinks.contains(&hop.link)));
        let inner = inner.iter().map(|(.., address)| address.trunc()).chain(behind.map(|route| route.network));

        Self {
            specific: IpNet::aggregate(&specific.collect()),
            defaults: defaults.iter().map(|route| route.network).collect(),
            outer: outer.iter().map(|(.., address)| *address).collect(),
            inner: IpNet::aggregate(&inner.collect()),
        }
    }

    /// Returns the private parts of `dest` for which the host has at most a default route, without those in `also`.
    fn unrouted(&self, dest: IpNet, also: &[IpNet]) -> Vec<IpNet> {
        let of_part = |part: IpNet| {
            let first = self.specific.partition_point(|net| net.broadcast() < part.network());
            let inside = self.specific[first..].iter().take_while(|net| overlap(**net, part));
            let holes = Vec::from_iter(inside.take(HOLES_MAX + 1).copied());
            if holes.len() > HOLES_MAX { vec![] } else { without(part, &[&holes, also].concat()) }
        };
        private_parts(dest).flat_map(of_part).collect()
    }

    /// Returns the private parts of a route to this host that its default route would hand to its provider. `deliverable` has
    /// further networks that the host knows a way to.
    pub fn sent_to_provider(&self, dest: IpNet, is_inherited: bool, deliverable: &[IpNet]) -> Vec<IpNet> {
        let outer = || self.outer.iter().filter(|own| own.addr().is_ipv4() == dest.addr().is_ipv4());
        // A modem's DHCP lease is a network of a few addresses, which may lie inside a wide route by chance.
        let is_lease = |own: &IpNet| own.addr().is_ipv4() && (29..32).contains(&own.prefix_len());
        let leads_into_site = outer().any(|own| dest.contains(&own.addr()) && !is_lease(own));

        let is_public = outer().any(|own| is_routable_host(own.addr())) && !outer().any(|own| is_private(own.addr()));
        let has_inner_part = self.inner.iter().any(|net| overlap(*net, dest));
        // Otherwise the network can only lie behind the default router, as it does in a cloud.
        let leads_to_provider =
            !leads_into_site && if is_inherited { has_inner_part && is_public } else { has_inner_part || is_public };
        if leads_to_provider { self.unrouted(dest, deliverable) } else { vec![] }
    }
}

fn private_parts(dest: IpNet) -> impl Iterator<Item = IpNet> {
    let ranges = private_ranges().filter(move |range| !is_default_route(dest) && overlap(*range, dest));
    ranges.map(move |range| if range.contains(&dest) { dest } else { range })
}

pub struct FallbackFacts<'a> {
    pub routes: &'a PlainRoutes,
    pub proofs: &'a Proofs,
    pub inherited: &'a Inherited,
    /// The destinations of the host's direct routes for all clients and ports, for which its operator vouches.
    pub direct: Vec<IpNet>,
}

impl FallbackFacts<'_> {
    /// Returns the parts of a route's destination that are held unless something speaks for the default route.
    pub fn doubtful_parts(&self, route: &Route) -> Vec<IpNet> {
        let Some(dest) = route.dest_cidr else { return vec![] };
        let direct = Vec::from_iter(self.direct.iter().copied().filter(|direct| dest.contains(direct)));
        self.routes.unrouted(dest, &direct)
    }

    /// Returns whether the host has a way to find out where a route's doubtful parts would go.
    pub fn can_examine(&self, route: &Route) -> bool {
        self.doubtful_parts(route)
            .iter()
            .all(|part| self.routes.defaults.iter().any(|default| overlap(*default, *part)))
    }

    pub fn is_unexamined(&self, service: ServiceId, route: &Route) -> bool {
        self.inherited.has(service, route) && !self.proofs.examined.contains(&(service, route.id))
    }

    pub fn judge(&self, service: &Service, fails_open: bool, route: &Route) -> Fallback {
        if service.body.fail_closed {
            return Fallback::FailClosed;
        }
        if route.dest_cidr.is_none_or(|dest| private_parts(dest).next().is_none()) {
            return Fallback::Public;
        }
        if fails_open {
            return Fallback::FailOpen;
        }

        let parts = self.doubtful_parts(route);
        let proves = |(peer, address): &&(PeerId, IpAddr)| {
            service.body.targets().any(|target| target == *peer) && parts.iter().any(|part| part.contains(address))
        };
        match self.proofs.addresses.iter().find(proves) {
            _ if parts.is_empty() => Fallback::SpecificRoute,
            Some((_, address)) => Fallback::Proven(*address),
            None if self.is_unexamined(service.id, route) => Fallback::Inherited,
            None => Fallback::Held(parts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::NextHop;

    fn networks(texts: &[&str]) -> Vec<IpNet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Returns a host whose first address is on its uplink, and whose others are on LANs.
    fn host(addresses: &[&str], routed: &[&str]) -> PlainRoutes {
        let route = |network| KernelRoute {
            network,
            table: 254,
            metric: 0,
            next_hops: vec![NextHop { link: 0, gateway: None }],
        };
        let routes = Vec::from_iter(networks(&[&["0.0.0.0/0"], routed].concat()).into_iter().map(route));
        PlainRoutes::new(
            &routes,
            &Vec::from_iter((0..).zip(networks(addresses)).map(|(link, address)| (link, true, address))),
        )
    }

    // accepts: 125-2
    #[test]
    fn only_private_parts_without_a_specific_route_are_in_doubt() {
        let london = host(&["198.51.100.10/24", "10.71.1.1/24"], &["10.71.2.0/24", "192.168.0.0/16"]);
        let unrouted = |dest: &str| london.unrouted(dest.parse().unwrap(), &[]);

        assert_eq!(unrouted("10.71.0.0/22"), networks(&["10.71.0.0/24", "10.71.3.0/24"]));
        assert_eq!(unrouted("172.0.0.0/8"), networks(&["172.16.0.0/12"]));
        assert_eq!(unrouted("fd00:1::/64"), networks(&["fd00:1::/64"]));
        for open in ["10.71.2.128/25", "192.168.7.0/24", "203.0.113.0/24", "0.0.0.0/0", "::/0"] {
            assert_eq!(unrouted(open), [], "{open}");
        }
    }

    // accepts: 125-2
    #[test]
    fn a_route_cannot_be_examined_without_a_default_route_of_its_family() {
        let routes = host(&["198.51.100.10/24"], &[]);
        let (proofs, inherited) = (Proofs::default(), Inherited::default());
        let facts = FallbackFacts { routes: &routes, proofs: &proofs, inherited: &inherited, direct: vec![] };
        let route = |dest: &str| Route {
            id: 1,
            source_cidr: None,
            dest_cidr: dest.parse().ok(),
            ports: Default::default(),
            priority: 0,
            version: 1,
            created_at: Default::default(),
        };

        assert!(facts.can_examine(&route("10.71.2.0/24")));
        assert!(!facts.can_examine(&route("fd71:2::/64")));
    }

    // accepts: 125-2
    #[test]
    fn a_target_keeps_private_networks_from_its_provider_but_not_from_its_own_router() {
        let refused = |addresses: &[&str], dest: &str, is_inherited| {
            host(addresses, &[]).sent_to_provider(dest.parse().unwrap(), is_inherited, &[])
        };
        let rest = networks(&["10.71.3.0/24"]);

        assert_eq!(refused(&["203.0.113.10/24", "10.71.2.1/24"], "10.71.2.0/23", false), rest);
        assert_eq!(refused(&["203.0.113.10/24", "10.71.2.1/24"], "10.71.2.0/23", true), rest);
        assert_eq!(refused(&["192.168.1.2/24", "10.71.2.1/24"], "10.71.2.0/23", false), rest);
        assert_eq!(refused(&["192.168.1.2/24", "10.71.2.1/24"], "10.71.2.0/23", true), []);
        assert_eq!(refused(&["203.0.113.10/24"], "10.71.3.0/24", false), rest);
        assert_eq!(refused(&["203.0.113.10/24"], "10.71.3.0/24", true), []);
        assert_eq!(refused(&["10.71.2.5/24"], "10.71.3.0/24", false), []);
        assert_eq!(refused(&["10.71.2.5/24", "10.71.9.1/24"], "10.71.0.0/16", false), []);
    }
}
