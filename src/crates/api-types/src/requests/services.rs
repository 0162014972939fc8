//! The bodies of the requests about services and routes.

use crate::formats::*;
use arctic_core::model::{
    BANDWIDTH_MAX_MBPS, PeerId, Ports, ROUTES_PER_SERVICE_MAX, ServiceSettings, TrafficClass, Transport,
};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;

/// The most services that one request may delete, and the most that it may create.
const SERVICES_MAX: usize = 2048;

pub(super) type Bandwidth = Whole<u32, 0, { BANDWIDTH_MAX_MBPS as u64 }>;
type Routes = Entries<RouteFields, ROUTES_PER_SERVICE_MAX>;

/// Defines a request that has the settings of a service besides its own fields. `#[serde(flatten)]` would neither reject
/// unknown fields nor tell which field an error is about.
macro_rules! with_service_settings {
    ($(#[$meta:meta])* pub struct $name:ident { $($own_fields:tt)* }) => {
        $(#[$meta])*
        #[derive(Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            $($own_fields)*
            #[serde(default, with = "ServiceName")]
            name: Option<String>,
            #[serde(default, with = "Fallbacks")]
            fallback_peer_ids: Option<Vec<PeerId>>,
            #[serde(default, with = "TransportName")]
            transport_type: Option<Transport>,
            #[serde(default, with = "Flag")]
            requires_interface: Option<bool>,
            #[serde(default, with = "InterfaceIpv4")]
            desired_ipv4_cidr: Option<Option<IpNet>>,
            #[serde(default, with = "InterfaceIpv6")]
            desired_ipv6_cidr: Option<Option<IpNet>>,
            #[serde(default, with = "Bandwidth")]
            bandwidth_limit_mbps: Option<u32>,
            #[serde(default, with = "Flag")]
            fully_transparent: Option<bool>,
            #[serde(default, with = "Flag")]
            fail_closed: Option<bool>,
            #[serde(default, with = "Flag")]
            avoid_metered: Option<bool>,
            #[serde(default, with = "WordOrNull::<TrafficClass>")]
            class: Option<Option<TrafficClass>>,
            #[serde(default, with = "Flag")]
            fail_open: Option<bool>,
            #[serde(default, with = "Flag")]
            tcp_as_packets: Option<bool>,
            #[serde(default, with = "Flag")]
            answer_early: Option<bool>,
        }

        impl $name {
            pub fn settings(&self) -> ServiceSettings {
                ServiceSettings {
                    name: self.name.clone(),
                    fallback_peer_ids: self.fallback_peer_ids.clone(),
                    transport_type: self.transport_type,
                    requires_interface: self.requires_interface,
                    desired_ipv4_cidr: self.desired_ipv4_cidr,
                    desired_ipv6_cidr: self.desired_ipv6_cidr,
                    bandwidth_limit_mbps: self.bandwidth_limit_mbps,
                    fully_transparent: self.fully_transparent,
                    fail_closed: self.fail_closed,
                    avoid_metered: self.avoid_metered,
                    class: self.class,
                    fail_open: self.fail_open,
                    tcp_as_packets: self.tcp_as_packets,
                    answer_early: self.answer_early,
                }
            }
        }
    };
}

with_service_settings! {
    pub struct CreateService {
        pub target_peer_id: String,
        #[serde(default, with = "Text")]
        pub source_peer_id: Option<String>,
    }
}

with_service_settings! {
    pub struct UpdateService {}
}

with_service_settings! {
    /// A service that a replacement creates.
    pub struct NewService {
        pub target_peer_id: String,
        #[serde(default, with = "Routes")]
        pub routes: Option<Vec<RouteFields>>,
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplaceServices {
    #[serde(default, with = "Text")]
    pub source_peer_id: Option<String>,
    #[serde(with = "Entries::<OldService, SERVICES_MAX>")]
    pub delete: Vec<OldService>,
    #[serde(with = "Entries::<NewService, SERVICES_MAX>")]
    pub create: Vec<NewService>,
}

/// A service that a replacement deletes, with the version that it must still have.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OldService {
    #[serde(with = "Id::<String>")]
    pub id: String,
    #[schemars(with = "u64")]
    #[serde(default, with = "Whole::<u64, 0, { u64::MAX }>")]
    pub version: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AddRoutes {
    #[serde(with = "Routes")]
    pub routes: Vec<RouteFields>,
}

/// The settings of a route. An omitted field gets its default in a new route, and stays unchanged in an update.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "UpdateRoute")]
pub struct RouteFields {
    #[serde(default, with = "RouteCidr")]
    pub source_cidr: Option<Option<IpNet>>,
    #[serde(default, with = "RouteCidr")]
    pub dest_cidr: Option<Option<IpNet>>,
    #[serde(default, with = "RoutePorts")]
    pub ports: Option<Ports>,
    #[serde(default, with = "Whole::<u16, 0, 65535>")]
    pub priority: Option<u16>,
    #[serde(default, with = "WordOrNull::<TrafficClass>")]
    pub class: Option<Option<TrafficClass>>,
    #[serde(default, with = "Flag")]
    pub direct: Option<bool>,
    #[serde(default, with = "Flag")]
    pub yields: Option<bool>,
}
