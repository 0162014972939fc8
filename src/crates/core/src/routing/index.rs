//! An index that finds the route for a packet among many (dataplane.md §6). Routes with the same prefix lengths form a
//! tier. At most one network in a tier contains a given address, so each tier takes one lookup.

use super::CompiledRoute;
use ipnet::IpNet;
use std::{collections::BTreeMap, net::IpAddr};

/// A lookup index over a list of routes that is sorted most preferred first. It maps a packet's addresses to the
/// position of the matching route.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct RouteIndex(Vec<Tier>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Tier {
    kind: Kind,
    /// The positions in the route list of the routes for each key, in order. A key consists of a source network, a
    /// destination network and an interface. A route that is bound to an interface also has a key without the
    /// interface, for lookups that accept any interface.
    places: BTreeMap<RouteKey, Vec<usize>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Kind {
    of_interface: bool,
    source: Option<u8>,
    dest: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct RouteKey {
    source: Option<IpNet>,
    dest: Option<IpNet>,
    interface: Option<String>,
}

/// The interface on which a packet arrived.
#[derive(Clone, Copy)]
pub(super) enum Entered<'a> {
    By(Option<&'a str>),
    /// The packet arrived on some service interface, but it is unknown which.
    Unknown,
}

impl RouteIndex {
    pub(crate) fn new(routes: &[CompiledRoute]) -> Self {
        let mut tiers: Vec<Tier> = Vec::new();
        for (at, route) in routes.iter().enumerate() {
            let kind = Kind {
                of_interface: route.interface.is_some(),
                source: route.source.map(|n| n.prefix_len()),
                dest: route.dest.map(|n| n.prefix_len()),
            };
            if tiers.last().is_none_or(|tier| tier.kind != kind) {
                tiers.push(Tier { kind, places: BTreeMap::new() });
            }
            let Some(tier) = tiers.last_mut() else { continue };
            let (source, dest) = (route.source.map(|n| n.trunc()), route.dest.map(|n| n.trunc()));
            let place = RouteKey { source, dest, interface: route.interface.clone() };
            if kind.of_interface {
                tier.places.entry(RouteKey { interface: None, ..place.clone() }).or_default().push(at);
            }
            tier.places.entry(place).or_default().push(at);
        }
        Self(tiers)
    }

    /// Returns the position in the route list of the first route that matches a packet. Routes whose destination prefix
    /// is shorter than `dest_min` bits are skipped, so that a wide route does not capture a local network. Routes that
    /// are bound to a service interface are exempt from that rule. `fits` says whether the ports of the route at a position match.
    pub(crate) fn first(
        &self,
        source: IpAddr,
        dest: IpAddr,
        entered: Entered<'_>,
        dest_min: Option<u8>,
        fits: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        self.0.iter().find_map(|tier| {
            if !tier.kind.of_interface && tier.kind.dest < dest_min {
                return None;
            }
            let interface = match entered {
                Entered::By(None) if tier.kind.of_interface => return None,
                Entered::By(Some(name)) if tier.kind.of_interface => Some(name.to_owned()),
                Entered::By(_) => None,
                Entered::Unknown if tier.kind.of_interface => None,
                Entered::Unknown => return None,
            };
            let place =
                RouteKey { source: net(source, tier.kind.source)?, dest: net(dest, tier.kind.dest)?, interface };
            tier.places.get(&place)?.iter().copied().find(|at| fits(*at))
        })
    }
}

/// Returns the network with the given prefix length that contains `ip`, as a key for looking up routes. The result is
/// `Some(None)` if no length is given, and `None` if the length is too large for the address family.
fn net(ip: IpAddr, length: Option<u8>) -> Option<Option<IpNet>> {
    match length {
        Some(length) => IpNet::new(ip, length).ok().map(|net| Some(net.trunc())),
        None => Some(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{PeerId, Rng, ServiceId, UnixTime},
        routing::sort_routes,
    };
    use arctic_testing::print_cost;
    use proptest::prelude::*;

    #[test]
    #[ignore = "a benchmark"]
    fn cost_of_routes() {
        let mut rng = Rng::from_seed([1; 32]);
        let target = PeerId::mint(UnixTime::from_ms(1), &mut rng);
        let service = ServiceId::mint(UnixTime::from_ms(1), &mut rng);
        let route = |n: u32| {
            let [_, a, b, _] = n.to_be_bytes();
            let dest = IpNet::new(IpAddr::from([10, a, b, 0]), if n.is_multiple_of(5) { 16 } else { 24 });
            let (interface, source) = (None, None);
            CompiledRoute {
                service,
                target,
                route: Some(n),
                interface,
                source,
                dest: dest.ok(),
                priority: 100,
                automatic: false,
                ports: Default::default(),
            }
        };
        let mut routes: Vec<_> = (0..1000).map(|n| route(256 * n)).collect();
        sort_routes(&mut routes);
        let (index, source) = (RouteIndex::new(&routes), IpAddr::from([192, 0, 2, 1]));
        for (entered, name) in [(None, "forwarded"), (Some("eth0"), "by an interface")] {
            let mut n = 0u8;
            print_cost(&format!("routes: the one of 1,000 for a packet, {name}"), || {
                let dest = IpAddr::from([10, 1, n, 1]);
                assert!(index.first(source, dest, Entered::By(entered), None, |_| true).is_some());
                n = n.wrapping_add(1);
            });
        }
    }

    fn address(rng: &mut Rng, v4: bool) -> IpAddr {
        let [a, b] = [rng.below(3) as u8, rng.below(3) as u8];
        if v4 { IpAddr::from([10, a, b, 1]) } else { IpAddr::from([0xfd00, a.into(), b.into(), 0, 0, 0, 0, 1]) }
    }

    fn route(rng: &mut Rng, id: u32, target: PeerId, services: &[ServiceId]) -> CompiledRoute {
        let v4 = rng.below(3) > 0;
        let mut net = || {
            let length = if v4 { [0, 8, 16, 24, 32] } else { [0, 16, 32, 48, 128] }[rng.below(5) as usize];
            (rng.below(3) > 0).then(|| IpNet::new(address(rng, v4), length).unwrap().trunc())
        };
        let (source, dest) = (net(), net());
        let interface = (rng.below(3) == 0).then(|| format!("svc_{}", rng.below(2)));
        let dest = if source.is_none() && dest.is_none() && interface.is_none() {
            Some("10.0.0.0/8".parse().unwrap())
        } else {
            dest
        };
        let service = services[rng.below(services.len() as u64) as usize];
        CompiledRoute {
            service,
            target,
            route: Some(id),
            interface,
            source,
            dest,
            priority: rng.below(2) as u16,
            automatic: false,
            ports: Default::default(),
        }
    }

    proptest! {
        #[test]
        fn the_index_finds_the_first_route_that_matches(seed in any::<[u8; 32]>()) {
            let mut rng = Rng::from_seed(seed);
            let target = PeerId::mint(UnixTime::from_ms(1), &mut rng);
            let services: Vec<ServiceId> = (0..3).map(|n| ServiceId::mint(UnixTime::from_ms(n), &mut rng)).collect();
            let mut routes: Vec<_> = (0..rng.below(40)).map(|n| route(&mut rng, n as u32, target, &services)).collect();
            sort_routes(&mut routes);
            let index = RouteIndex::new(&routes);
            for _ in 0..20 {
                let v4 = rng.below(3) > 0;
                let (source, dest) = (address(&mut rng, v4), address(&mut rng, v4));
                let interface = [None, Some("svc_0"), Some("svc_1"), Some("eth0")][rng.below(4) as usize];
                let first = routes.iter().position(|r| r.mismatch(source, dest, interface).is_none());
                prop_assert_eq!(index.first(source, dest, Entered::By(interface), None, |_| true), first);
                let named = |r: &CompiledRoute| r.interface.is_some() || r.dest.is_some_and(|d| d.prefix_len() >= 24);
                let first = routes.iter().position(|r| named(r) && r.mismatch(source, dest, interface).is_none());
                prop_assert_eq!(index.first(source, dest, Entered::By(interface), Some(24), |_| true), first);
                let of_any = |r: &CompiledRoute| {
                    r.interface.is_some() && r.mismatch(source, dest, r.interface.as_deref()).is_none()
                };
                prop_assert_eq!(index.first(source, dest, Entered::Unknown, None, |_| true), routes.iter().position(of_any));
            }
        }
    }
}
