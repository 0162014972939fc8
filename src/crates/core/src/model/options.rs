//! A service together with its options, and what those options mean for its routes.

use super::{Ports, RouteId, Service, ServiceBody, ServiceId, ServiceOptions, TrafficClass, text::json_words};
use crate::wire::ip::TCP;
use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
};

json_words! {
    /// How a route differs from an ordinary one, which captures all that it matches. The kind is stored when the route is
    /// written, so that an upgrade does not change existing routes.
    pub enum RouteKind {
        /// The route leaves its traffic to plain routing.
        Direct, "direct";
        /// A route for everything that yields to the host's own routing.
        Default, "default";
        /// A route for the target's public address, which leads to the target itself even behind 1:1 NAT.
        Peer, "peer";
    }
}

/// A service with everything that its record holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceRecord {
    pub service: Service,
    pub options: ServiceOptions,
}

impl ServiceRecord {
    /// Returns a record that gets its version when it is written.
    pub fn new(id: ServiceId, body: ServiceBody, options: ServiceOptions) -> Self {
        Self { service: Service { id, version: 0, body }, options }
    }

    /// Returns the service without its direct routes, which capture nothing.
    pub fn capturing(&self) -> Service {
        let mut service = self.service.clone();
        self.options.remove_direct_routes(&mut service.body);
        service
    }
}

impl Deref for ServiceRecord {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.service
    }
}

impl DerefMut for ServiceRecord {
    fn deref_mut(&mut self) -> &mut Service {
        &mut self.service
    }
}

pub type OptionsByService = BTreeMap<ServiceId, ServiceOptions>;

impl ServiceOptions {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn is(&self, route: RouteId, kind: RouteKind) -> bool {
        self.kinds.get(&route) == Some(&kind)
    }

    pub fn set_kind(&mut self, route: RouteId, kind: Option<RouteKind>) {
        self.kinds.remove(&route);
        self.kinds.extend(kind.map(|kind| (route, kind)));
    }

    /// Removes the routes that capture nothing.
    pub fn remove_direct_routes(&self, body: &mut ServiceBody) {
        body.routes.retain(|route| !self.is(route.id, RouteKind::Direct));
    }

    /// Returns why a service with these two settings cannot have these options.
    pub fn contradiction(&self, fail_closed: bool, has_interface: bool) -> Option<&'static str> {
        let has_direct = self.kinds.values().any(|kind| *kind == RouteKind::Direct);
        if fail_closed && self.fail_open {
            Some("a service cannot have both fail_closed and fail_open; turn one of them off")
        } else if has_interface && self.tcp_as_packets {
            Some("a service with an interface cannot carry TCP as packets; use a service with only routes instead")
        } else if fail_closed && has_direct {
            Some("a fail-closed service cannot have direct routes; narrow its other routes instead")
        } else {
            (has_interface && has_direct)
                .then_some("a service with an interface cannot have direct routes; narrow its other routes instead")
        }
    }

    /// Returns the traffic class that is set on the route, without falling back to the class of its service.
    pub fn of_route(&self, route: RouteId) -> Option<TrafficClass> {
        self.routes.get(&route).copied()
    }

    /// Sets or removes the class of a route, and returns whether that changed it.
    pub fn set_route(&mut self, route: RouteId, class: Option<TrafficClass>) -> bool {
        let old = self.routes.remove(&route);
        self.routes.extend(class.map(|class| (route, class)));
        old != class
    }

    /// Returns whether a service with these routes has TCP connections whose class needs `kcp`.
    pub fn needs_kcp<'a>(&self, routes: impl Iterator<Item = (RouteId, &'a Ports)>) -> bool {
        let is_special = |class: Option<TrafficClass>| class.unwrap_or_default() != TrafficClass::Normal;
        let has_tcp = |ports: &Ports| ports.is_any() || ports.entries().any(|(protocol, _)| protocol == TCP);
        let mut routes = routes.peekable();
        (routes.peek().is_none() && is_special(self.class))
            || routes.any(|(id, ports)| has_tcp(ports) && is_special(self.of_route(id).or(self.class)))
    }
}
