//! The live state of a cluster as its agents report it, limited to what compose needs to plan its changes.

use super::model::{Route, Site, Uplink};
use arctic_core::model::{ApiAccess, Endpoint, PeerId, Ports, RouteId, ServiceId, ServiceSettings, Transport};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The peers and services of one cluster, each sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    /// The cluster id, or `None` if no peer in the compose file is bootstrapped yet.
    pub cluster_id: Option<String>,
    pub peers: Vec<LivePeer>,
    pub services: Vec<LiveService>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LivePeer {
    pub id: PeerId,
    /// The name that the connected agent uses for this peer.
    pub name: String,
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    pub api_access: Option<ApiAccess>,
    #[serde(default, skip_serializing_if = "Site::is_unset")]
    pub site: Site,
    /// The name and QoS setting that this peer has in the peer list of each queried peer, keyed by the queried peer's
    /// id. The values can differ, because every peer stores them locally.
    pub views: BTreeMap<PeerId, View>,
    /// The peer's uplinks, if it has been asked for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uplinks: Vec<Uplink>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub name: String,
    pub qos_enabled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveService {
    pub id: ServiceId,
    pub version: u64,
    pub name: String,
    pub source: PeerId,
    pub target: PeerId,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<PeerId>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub requires_interface: bool,
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<LiveRoute>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveRoute {
    pub id: RouteId,
    pub version: u64,
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    #[serde(default, skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub priority: u16,
    /// Whether the last `compose apply` on this machine requested this route. If an edit of the compose file replaces
    /// such a route, the next apply deletes it even without `--prune`.
    #[serde(skip)]
    pub is_applied: bool,
}

/// The result of contacting a peer at the endpoints that the compose file lists for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Contact {
    Unreachable,
    Unbootstrapped,
    Bootstrapped(PeerId),
}

impl Live {
    pub fn peer(&self, id: PeerId) -> Option<&LivePeer> {
        self.peers.iter().find(|p| p.id == id)
    }
    /// Returns the name of a peer, or its id if the peer is unknown.
    pub fn peer_name(&self, id: PeerId) -> String {
        self.peer(id).map_or_else(|| id.to_string(), |p| p.name.clone())
    }

    /// Returns a digest of each peer and service from which a compose plan is computed. A saved plan is valid only
    /// while these digests are unchanged.
    pub fn digests(&self) -> BTreeMap<String, String> {
        let peers = self.peers.iter().map(|p| (p.id.to_string(), digest(p)));
        let services = self.services.iter().map(|s| (s.id.to_string(), digest(s)));
        let cluster = ("cluster".to_owned(), digest(&self.cluster_id));
        peers.chain(services).chain([cluster]).collect()
    }
}

pub(super) fn digest(record: &impl Serialize) -> String {
    // Serialization cannot fail, because all map keys in these types serialize as JSON strings.
    let text = serde_json::to_vec(record).unwrap_or_default();
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

impl LiveService {
    /// Returns the target peers, most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + '_ {
        std::iter::once(self.target).chain(self.fallbacks.iter().copied())
    }

    /// Returns the service's settings in the API's format, without its targets.
    pub fn settings(&self) -> ServiceSettings {
        ServiceSettings {
            name: Some(self.name.clone()),
            fallback_peer_ids: None,
            transport_type: Some(self.transport),
            requires_interface: Some(self.requires_interface),
            desired_ipv4_cidr: Some(self.ipv4),
            desired_ipv6_cidr: Some(self.ipv6),
            bandwidth_limit_mbps: Some(self.bandwidth_limit_mbps),
            fully_transparent: Some(self.fully_transparent),
            fail_closed: Some(self.fail_closed),
            avoid_metered: Some(self.avoid_metered),
        }
    }
}

impl LiveRoute {
    pub fn is_like(&self, route: &Route) -> bool {
        (self.source, self.dest, &self.ports) == (route.source, route.dest, &route.ports)
    }
}
