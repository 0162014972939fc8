//! What a cluster file says, with every default filled in.

use arctic_core::model::{ApiAccess, Endpoint, ServiceSettings, Transport};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    /// Path as written.
    pub license: Option<String>,
    pub peers: Vec<Peer>,
    pub services: Vec<Service>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    /// In the order they are tried; at least one.
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    /// Only compared.
    pub api_access: Option<ApiAccess>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub name: String,
    /// Names of peers.
    pub source_peer: String,
    pub target_peer: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_peers: Vec<String>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    pub interface: Option<Interface>,
    /// 0 is unlimited.
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<Route>,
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
    pub priority: u16,
}

impl Service {
    /// Most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.target_peer).chain(&self.fallback_peers)
    }

    /// Leaves only these targets. False if none is left.
    pub fn retain_targets(&mut self, stays: impl Fn(&String) -> bool) -> bool {
        let mut left = self.targets().filter(|target| stays(target)).cloned().collect::<Vec<_>>().into_iter();
        let Some(first) = left.next() else { return false };
        (self.target_peer, self.fallback_peers) = (first, left.collect());
        true
    }

    /// As the API takes it, without its peers and routes.
    pub fn settings(&self) -> ServiceSettings {
        let Interface { ipv4, ipv6 } = self.interface.clone().unwrap_or_default();
        ServiceSettings {
            name: Some(self.name.clone()),
            fallback_peer_ids: None,
            transport_type: Some(self.transport),
            requires_interface: Some(self.interface.is_some()),
            desired_ipv4_cidr: Some(ipv4),
            desired_ipv6_cidr: Some(ipv6),
            bandwidth_limit_mbps: Some(self.bandwidth_limit_mbps),
            fully_transparent: Some(self.fully_transparent),
            fail_closed: Some(self.fail_closed),
        }
    }
}

impl Route {
    /// `10.0.0.0/8 → 192.168.100.0/24`; a side that matches everything is `any`.
    pub fn words(&self) -> String {
        route_words(self.source, self.dest)
    }
}

pub fn route_words(source: Option<IpNet>, dest: Option<IpNet>) -> String {
    let side = |net: Option<IpNet>| net.map_or("any".to_owned(), |net| net.to_string());
    format!("{} → {}", side(source), side(dest))
}
