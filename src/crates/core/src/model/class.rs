//! The classes by which a session shares its paths among its flows.

use super::{Ports, RouteId, ServiceId, text::json_words};
use crate::wire::ip::TCP;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

json_words! {
    /// How much of a full link a flow gets. The classes are in order of urgency.
    #[derive(Default)]
    pub enum TrafficClass {
        Realtime, "realtime";
        #[default]
        Normal, "normal";
        Background, "background";
    }
}

impl TrafficClass {
    /// Returns the class that a DSCP value asks for (RFC 4594 and RFC 8622).
    pub fn of_dscp(dscp: u8) -> Self {
        match dscp {
            // CS4, AF41 to AF43, CS5, VOICE-ADMIT, EF, CS6 and CS7.
            32 | 34 | 36 | 38 | 40 | 44 | 46 | 48 | 56 => Self::Realtime,
            // LE and CS1.
            1 | 8 => Self::Background,
            _ => Self::Normal,
        }
    }
}

/// The classes that an operator has given to a service and its routes. They are further keys of the service's record,
/// which release 0.2.0 ignores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceClasses {
    #[serde(rename = "class", default, skip_serializing_if = "Option::is_none")]
    pub service: Option<TrafficClass>,
    #[serde(rename = "route_classes", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<RouteId, TrafficClass>,
}

pub type ClassesByService = BTreeMap<ServiceId, ServiceClasses>;

impl ServiceClasses {
    pub fn is_empty(&self) -> bool {
        self.service.is_none() && self.routes.is_empty()
    }

    /// Returns the class that the route itself has.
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
        (routes.peek().is_none() && is_special(self.service))
            || routes.any(|(id, ports)| has_tcp(ports) && is_special(self.of_route(id).or(self.service)))
    }
}
