//! The content of a compose file, with all defaults filled in.
//!
//! Saved plans hold the JSON of these types. They store the fields with `serde(skip)` in `SavedSettings`.

use arctic_core::model::{
    ApiAccess, Endpoint, Ports, ServiceSettings, TrafficClass, Transport, UplinkRole, allowance_text,
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The options of a site, under the keys that both the file and the API use.
pub(crate) type SiteKeys = Map<String, Value>;
/// The options of a service that do not have their defaults, under the keys that both the file and the API use.
pub(crate) type ServiceKeys = Map<String, Value>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The path of the license file, as written in the compose file.
    pub license: Option<String>,
    pub peers: Vec<Peer>,
    pub services: Vec<Service>,
    #[serde(skip)]
    pub policy: Option<Vec<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    /// The peer's endpoints in the order in which they are tried. There is at least one.
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    /// The `API_ACCESS` mode, public or internal, that the compose file expects of a peer. Compose compares it with the
    /// live value but never changes it.
    pub api_access: Option<ApiAccess>,
    /// `None` if the compose file says nothing about the peer's uplinks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplinks: Option<Vec<Uplink>>,
    #[serde(default, skip_serializing_if = "Site::is_unset")]
    pub site: Site,
    #[serde(skip)]
    pub options: SiteKeys,
}

/// What a peer offers, accepts and allows (sites.md). A field is `None` if the file leaves it out, or if the peer has its
/// default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub advertise: Option<Vec<IpNet>>,
    pub accept_routes: Option<bool>,
    pub policy: Option<Vec<String>>,
    pub restricted: Option<bool>,
}

impl Site {
    pub(crate) fn is_unset(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    /// The name of the service's source peer in the compose file.
    pub source_peer: String,
    /// The name of the service's primary target peer in the compose file.
    pub target_peer: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_peers: Vec<String>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub interface: Option<Interface>,
    /// The bandwidth limit in Mbit/s, or 0 for unlimited.
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<Route>,
    #[serde(skip)]
    pub options: ServiceKeys,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    #[serde(default, skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub priority: u16,
    #[serde(skip)]
    pub class: Option<TrafficClass>,
    #[serde(skip)]
    pub direct: bool,
    /// Whether a route for everything yields. If the file does not say, a new route does and an existing one stays as it is.
    #[serde(skip)]
    pub yields: Option<bool>,
}

impl Service {
    /// Returns the names of the target peers, most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.target_peer).chain(&self.fallback_peers)
    }

    /// Keeps only the service's target peers for which `stays` returns true. Returns false if none would remain.
    pub fn retain_targets(&mut self, stays: impl Fn(&String) -> bool) -> bool {
        let mut left = self.targets().filter(|target| stays(target)).cloned().collect::<Vec<_>>().into_iter();
        let Some(first) = left.next() else { return false };
        (self.target_peer, self.fallback_peers) = (first, left.collect());
        true
    }

    /// Returns the service's settings in the API's format, without its peers, routes and options.
    pub fn settings(&self) -> ServiceSettings {
        let Interface { ipv4, ipv6 } = self.interface.clone().unwrap_or_default();
        ServiceSettings {
            name: Some(self.name.clone()),
            transport_type: Some(self.transport),
            requires_interface: Some(self.interface.is_some()),
            desired_ipv4_cidr: Some(ipv4),
            desired_ipv6_cidr: Some(ipv6),
            bandwidth_limit_mbps: Some(self.bandwidth_limit_mbps),
            fully_transparent: Some(self.fully_transparent),
            fail_closed: Some(self.fail_closed),
            avoid_metered: Some(self.avoid_metered),
            ..ServiceSettings::default()
        }
    }
}

impl Route {
    /// Describes the route as `10.0.0.0/8 → 192.168.100.0/24`, with `any` for a side that matches everything.
    pub fn words(&self) -> String {
        route_words(self.source, self.dest, &self.ports)
    }
}

pub(crate) fn route_words(source: Option<IpNet>, dest: Option<IpNet>, ports: &Ports) -> String {
    let side = |net: Option<IpNet>| net.map_or("any".to_owned(), |net| net.to_string());
    let networks = format!("{} → {}", side(source), side(dest));
    if ports.is_any() { networks } else { format!("{networks} ports {ports}") }
}

/// An uplink of a peer, as a compose file lists it or as its host reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uplink {
    pub name: String,
    pub role: UplinkRole,
    /// An uplink with an allowance is always metered.
    pub metered: bool,
    pub allowance_bytes: Option<u64>,
    pub renewal_day: u8,
}

impl Uplink {
    /// Returns the body of the request that gives the uplink these settings.
    pub fn body(&self) -> Value {
        // Without its allowance, the uplink is to be metered only if the file says so.
        let metered = self.metered && self.allowance_bytes.is_none();
        let allowance = allowance_text(self.allowance_bytes.unwrap_or(0));
        json!({"role": self.role, "metered": metered, "allowance": allowance, "renewal_day": self.renewal_day})
    }

    /// Returns the uplink as a compose file lists it, without the settings that have their defaults.
    pub fn exported(&self) -> Value {
        let mut value = json!({"name": self.name});
        let settings = [
            ("role", (self.role != UplinkRole::default()).then(|| json!(self.role))),
            ("metered", (self.metered && self.allowance_bytes.is_none()).then_some(json!(true))),
            ("allowance", self.allowance_bytes.map(|bytes| json!(allowance_text(bytes)))),
            ("renewal_day", (self.renewal_day != 1).then(|| json!(self.renewal_day))),
        ];
        settings.into_iter().filter_map(|(key, set)| Some((key, set?))).for_each(|(key, set)| value[key] = set);
        value
    }

    pub fn words(&self) -> String {
        match self.allowance_bytes {
            Some(bytes) => format!("{}, {} from day {}", self.role, allowance_text(bytes), self.renewal_day),
            None if self.metered => format!("{}, metered", self.role),
            None => self.role.to_string(),
        }
    }
}
