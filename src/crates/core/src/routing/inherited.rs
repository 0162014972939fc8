//! The routes that a host had before it first ran a release with the present defaults. They keep what they could do then.

use crate::model::{PeerId, Ports, Route, RouteId, Service, ServiceId, is_inline_service};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A route is listed with what it matches, so one that is changed counts as new.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry {
    service: ServiceId,
    /// This is `None` for a service that takes everything from its interface, and for one between inline servers.
    route: Option<RouteId>,
    source: Option<IpNet>,
    dest: Option<IpNet>,
    ports: Ports,
}

impl Entry {
    fn of(service: ServiceId, route: Option<&Route>) -> Self {
        Self {
            service,
            route: route.map(|route| route.id),
            source: route.and_then(|route| route.source_cidr),
            dest: route.and_then(|route| route.dest_cidr),
            ports: route.map_or(Ports::ANY, |route| route.ports.clone()),
        }
    }

    fn all_of(service: &Service) -> impl Iterator<Item = Self> {
        let whole_interface = (service.body.requires_interface && service.body.routes.is_empty()).then_some(None);
        service.body.routes.iter().map(Some).chain(whole_interface).map(|route| Self::of(service.id, route))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited(BTreeSet<Entry>);

impl Inherited {
    /// Lists the routes of `host`, and those that operators have led to it. The automatic ones to it follow its offers anyway.
    /// It also lists the services between inline servers.
    pub fn of(host: PeerId, services: &[Service]) -> Self {
        let counts =
            |Service { body, .. }: &&Service| body.source_peer_id == host || body.has_end(host) && !body.automatic;
        let inline = services.iter().filter(|service| is_inline_service(&service.body));
        let inline = inline.map(|service| Entry::of(service.id, None));
        Self(services.iter().filter(counts).flat_map(Entry::all_of).chain(inline).collect())
    }

    pub fn has(&self, service: ServiceId, route: &Route) -> bool {
        self.0.contains(&Entry::of(service, Some(route)))
    }

    /// Returns whether a service between inline servers existed before the upgrade.
    pub fn has_inline(&self, service: ServiceId) -> bool {
        self.0.contains(&Entry::of(service, None))
    }

    /// Returns the destination and the ports of each route that a service still has.
    pub fn routes_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = (Option<IpNet>, Ports)> + 'a {
        Entry::all_of(service).filter(|entry| self.0.contains(entry)).map(|entry| (entry.dest, entry.ports))
    }
}
