//! Finds the traffic class that an operator has given to a flow. Both ends of a service use its record, so they find the same
//! class.

use super::{
    CompiledRoute,
    index::{Entered, RouteIndex},
    sort_routes,
};
use crate::{
    model::{CollectMap, Destination, OptionsByService, RouteKind, Service, ServiceId, ServiceOptions, TrafficClass},
    wire::stream::StreamHeader,
};
use std::{collections::BTreeMap, net::IpAddr};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClassTable(BTreeMap<ServiceId, Entry>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    classes: ServiceOptions,
    /// All routes of the service, most preferred first.
    routes: Vec<CompiledRoute>,
    index: RouteIndex,
}

impl ClassTable {
    pub fn new<'a>(services: impl IntoIterator<Item = &'a Service>, mut classes: OptionsByService) -> Self {
        let entries = services.into_iter().filter_map(|service| {
            let classes = classes.remove(&service.id)?;
            let mut routes = Vec::from_iter(service.body.routes.iter().map(|route| CompiledRoute::new(service, route)));
            sort_routes(&mut routes);
            Some((service.id, Entry { classes, index: RouteIndex::new(&routes), routes }))
        });
        Self(entries.collect_map())
    }

    pub(super) fn is_default(&self, route: &CompiledRoute) -> bool {
        self.0.get(&route.service).zip(route.route).is_some_and(|(entry, id)| entry.classes.is(id, RouteKind::Default))
    }

    pub fn of_stream(&self, header: &StreamHeader) -> TrafficClass {
        self.of_flow(header.service, header.source.ip(), Destination::tcp(header.dest)).unwrap_or_default()
    }

    /// Returns the class of the route that a flow takes, or else that of its service.
    pub fn of_flow(&self, service: ServiceId, client: IpAddr, server: Destination) -> Option<TrafficClass> {
        let Entry { classes, routes, index } = self.0.get(&service)?;
        let fits = |at: usize| routes[at].ports.matches(server);
        let taken = index.first(client.to_canonical(), server.ip.to_canonical(), Entered::By(None), None, fits);
        taken.and_then(|at| classes.of_route(routes.get(at)?.route?)).or(classes.class)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{PeerId, Rng, Route, ServiceBody, TrafficClass::*, UnixTime};

    #[test]
    fn a_flow_has_the_class_of_its_most_specific_route_or_else_that_of_its_service() {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (peer, id) = (PeerId::mint(now, &mut rng), ServiceId::mint(now, &mut rng));
        let routes = [(1, "10.0.0.0/8", "any"), (2, "10.2.0.0/16", "any"), (3, "10.2.0.0/16", "tcp/22")];
        let routes = routes.map(|(id, dest, ports)| {
            let (dest_cidr, ports) = (dest.parse().ok(), ports.parse().unwrap());
            Route { id, source_cidr: None, dest_cidr, ports, priority: 100, version: 1, created_at: now }
        });
        let body = ServiceBody { routes: routes.into(), ..ServiceBody::plain("s", peer, peer, now) };
        let classes = ServiceOptions {
            class: Some(Background),
            routes: [(1, Normal), (3, Realtime)].into(),
            ..Default::default()
        };
        let table = ClassTable::new([&Service { id, version: 1, body }], [(id, classes)].into());
        let class = |to: &str| table.of_flow(id, [192, 0, 2, 1].into(), Destination::tcp(to.parse().unwrap()));
        assert_eq!(["10.1.0.1:22", "10.2.0.1:80", "10.2.0.1:22"].map(class), [Normal, Background, Realtime].map(Some));
    }
}
