//! The total order of routes, which the firewall, the engines and `routes explain` share. The first match wins.

use super::{covers_among_others, is_default_route, is_part_of};
use crate::model::{PeerId, Ports, Route, RouteId, Service, ServiceId, interface_name};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// One route of a service, in the form that is matched against packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompiledRoute {
    pub service: ServiceId,
    pub target: PeerId,
    /// The route's ID, or `None` for a service that captures everything that arrives on its interface.
    pub route: Option<RouteId>,
    /// The service interface to which the route is bound. If it is set, the route matches only traffic that arrives on
    /// that interface.
    pub interface: Option<String>,
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    pub ports: Ports,
    pub priority: u16,
    /// Whether the route comes from an offer, and therefore yields to most routes that an operator wrote.
    pub automatic: bool,
}

impl CompiledRoute {
    pub fn new(service: &Service, route: &Route) -> Self {
        Self {
            service: service.id,
            target: service.body.target_peer_id,
            route: Some(route.id),
            interface: None,
            source: route.source_cidr,
            dest: route.dest_cidr,
            ports: route.ports.clone(),
            priority: route.priority,
            automatic: service.body.automatic,
        }
    }

    /// Returns a service's compiled routes, unsorted. If the service has an interface, each route appears a second time
    /// bound to that interface, and a service without routes gets one entry for all traffic on the interface.
    pub fn of(service: &Service) -> Vec<Self> {
        let routes = &service.body.routes;
        let mut found: Vec<_> = routes.iter().map(|route| Self::new(service, route)).collect();
        if !service.body.requires_interface {
            return found;
        }
        let interface = Some(interface_name(service.id));
        found.extend(routes.iter().map(|route| Self { interface: interface.clone(), ..Self::new(service, route) }));
        if routes.is_empty() {
            found.push(Self {
                service: service.id,
                target: service.body.target_peer_id,
                route: None,
                interface,
                source: None,
                dest: None,
                ports: Ports::ANY,
                priority: 0,
                automatic: false,
            });
        }
        found
    }

    /// Returns the route's sort key, with one element for each precedence rule (`Criterion`) except the final
    /// tie-break by service ID and route ID. A smaller key is preferred.
    pub fn rank(&self) -> [u32; 7] {
        let longer = |net: Option<IpNet>| u32::MAX - net.map_or(0, |net| net.prefix_len().into());
        let cidrs = match (self.source, self.dest) {
            (Some(_), Some(_)) => 0,
            (Some(_), None) => 1,
            (None, Some(_)) => 2,
            (None, None) => 3,
        };
        let priority = u32::MAX - u32::from(self.priority);
        let (elsewhere, automatic) = (self.interface.is_none().into(), self.automatic.into());
        [elsewhere, automatic, cidrs, longer(self.source), longer(self.dest), self.ports.width(), priority]
    }
}

/// Decides between one host's automatic routes and those that an operator wrote.
pub struct Precedence<'a> {
    /// The written routes that apply on every interface.
    written: Vec<&'a CompiledRoute>,
    /// The networks that an administrator offers and for which an operator has also written a route, unless the operator has
    /// written a wider route that takes precedence.
    repeated: BTreeSet<IpNet>,
}

impl<'a> Precedence<'a> {
    pub fn new(routes: &'a [CompiledRoute]) -> Self {
        let written = Vec::from_iter(routes.iter().filter(|route| !route.automatic && route.interface.is_none()));
        let offered = routes.iter().filter(|route| route.automatic && !route.target.is_restricted());
        let offered = BTreeSet::from_iter(offered.filter_map(|route| route.dest));
        let named = written.iter().filter(|route| route.source.is_none()).filter_map(|route| route.dest);
        let (mut repeated, others): (BTreeSet<IpNet>, BTreeSet<IpNet>) =
            named.filter(|dest| !is_default_route(*dest)).partition(|dest| offered.contains(dest));
        repeated.retain(|network| !others.iter().any(|wider| is_part_of(*network, *wider)));
        // A route in `repeated` matters only if there are offers inside its network for it to yield to, so drop the others.
        let inner = || routes.iter().filter(|route| route.automatic).filter_map(|route| route.dest);
        repeated.retain(|network| inner().any(|offer| is_part_of(offer, *network)));
        Self { written, repeated }
    }

    /// Returns whether a route yields to more specific offers. A default route says nothing about where a network is, and
    /// a route for exactly an offered network takes the place of that offer.
    fn yields(&self, route: &CompiledRoute) -> bool {
        let is_plain = route.source.is_none() && route.interface.is_none();
        route.automatic
            || is_plain && route.dest.is_none_or(|dest| is_default_route(dest) || self.repeated.contains(&dest))
    }

    /// Returns the written routes that cover all of an offered network and take precedence over the offer.
    pub fn hiding(&self, offered: IpNet) -> impl Iterator<Item = &'a CompiledRoute> {
        self.written.iter().copied().filter(move |route| {
            route.dest == Some(offered) || covers_among_others(route.source, route.dest, offered) && !self.yields(route)
        })
    }
}

/// Sorts routes so that the most preferred comes first.
pub fn sort_routes(routes: &mut [CompiledRoute]) {
    let precedence = Precedence { written: vec![], repeated: Precedence::new(routes).repeated };
    routes.sort_by_cached_key(|route| {
        let [elsewhere, automatic, cidrs, source, dest, ports, priority] = route.rank();
        let rank = [elsewhere, precedence.yields(route).into(), cidrs, source, dest, automatic, ports, priority];
        (rank, route.service, route.route)
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Rng, UnixTime};
    use proptest::prelude::*;

    fn route(source: Option<&str>, dest: Option<&str>, priority: u16, id: u32) -> CompiledRoute {
        let mut rng = Rng::from_seed([5; 32]);
        CompiledRoute {
            service: ServiceId::mint(UnixTime::from_ms(1), &mut rng),
            target: PeerId::mint(UnixTime::from_ms(1), &mut rng),
            route: Some(id),
            interface: None,
            source: source.map(|s| s.parse().unwrap()),
            dest: dest.map(|s| s.parse().unwrap()),
            priority,
            automatic: false,
            ports: Default::default(),
        }
    }

    fn order(mut routes: Vec<CompiledRoute>) -> Vec<u32> {
        sort_routes(&mut routes);
        routes.into_iter().filter_map(|r| r.route).collect()
    }

    // accepts: 002-30, 002-31, 002-32, 002-33, 002-34, 002-43
    #[test]
    fn specificity_is_compared_before_priority() {
        let given = vec![
            route(Some("10.0.0.0/8"), Some("192.168.0.0/16"), 100, 3),
            route(Some("10.0.0.0/8"), Some("192.168.100.0/24"), 100, 2),
            route(Some("10.1.0.0/16"), Some("192.168.100.0/24"), 200, 1),
        ];
        assert_eq!(order(given), [1, 2, 3]);
        let specific = route(Some("10.0.0.0/16"), Some("10.9.0.0/24"), 1, 1);
        assert_eq!(order(vec![route(Some("10.0.0.0/8"), Some("10.9.0.0/16"), 9, 2), specific]), [1, 2]);
        let by_source = route(Some("10.1.0.0/16"), Some("192.168.0.0/16"), 1, 1);
        let by_dest = route(Some("10.0.0.0/8"), Some("192.168.100.0/24"), 9, 2);
        assert_eq!(
            order(vec![by_dest, by_source]),
            [1, 2],
            "the source prefix is compared before the destination prefix"
        );
        let d = Some("10.0.0.0/8");
        assert_eq!(order(vec![route(None, d, 100, 1), route(None, d, 200, 2)]), [2, 1]);
    }

    #[test]
    fn both_cidrs_beat_only_a_source_which_beats_only_a_destination() {
        let given = vec![
            route(None, Some("10.0.0.0/32"), 9, 3),
            route(Some("0.0.0.0/0"), None, 1, 2),
            route(Some("0.0.0.0/0"), Some("0.0.0.0/0"), 0, 1),
        ];
        assert_eq!(order(given), [1, 2, 3]);
    }

    #[test]
    fn a_default_route_and_a_repeated_offer_yield_to_more_specific_offers_and_other_routes_hide_them() {
        let offer = |network, id| CompiledRoute { automatic: true, ..route(None, Some(network), 100, id) };
        for (written, expected) in [("0.0.0.0/0", [1, 2, 3]), ("10.1.0.0/16", [1, 3, 2]), ("10.0.0.0/8", [3, 1, 2])] {
            let routes = vec![offer("10.1.2.0/24", 1), offer("10.1.0.0/16", 2), route(None, Some(written), 1, 3)];
            let is_hidden = Precedence::new(&routes).hiding(routes[0].dest.unwrap()).next().is_some();
            assert_eq!((order(routes), is_hidden), (expected.to_vec(), expected[0] == 3));
        }
    }

    proptest! {
        #[test]
        fn the_order_does_not_depend_on_the_input_order(seed in any::<u64>()) {
            let mut rng = Rng::from_seed([(seed % 251) as u8; 32]);
            let mut routes: Vec<_> = (0..20)
                .map(|id| {
                    let net = format!("10.{}.0.0/16", rng.below(3));
                    route((rng.below(2) == 0).then_some(net.as_str()), Some("10.0.0.0/8"), rng.below(3) as u16, id)
                })
                .collect();
            let forward = order(routes.clone());
            routes.reverse();
            prop_assert_eq!(order(routes), forward);
        }
    }
}
