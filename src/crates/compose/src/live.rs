//! The live state of a cluster as its agents report it, limited to what compose needs to plan its changes.
//!
//! Saved plans hold digests of the JSON of peers and services, so a new key would make those of earlier releases stale.

use super::{
    model::{Route, ServiceKeys, Site, SiteKeys, Uplink},
    rule_key,
};
use arctic_core::model::{
    ApiAccess, CollectMap, Endpoint, PeerId, Ports, RouteId, ServiceId, ServiceSettings, TrafficClass, Transport, hex,
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// The peers and services of one cluster, each sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Live {
    /// The cluster id, or `None` if no peer in the compose file is bootstrapped yet.
    pub cluster_id: Option<String>,
    pub peers: Vec<LivePeer>,
    pub services: Vec<LiveService>,
    /// The rules of the cluster, with the agent's warnings as comments.
    pub policy: Option<Vec<String>>,
    /// The same rules with the ids of their peers, which stay true when peers are renamed.
    pub rules_with_ids: Vec<String>,
    pub policy_version: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LivePeer {
    pub id: PeerId,
    /// The name that the connected agent uses for this peer.
    pub name: String,
    pub endpoints: Vec<Endpoint>,
    pub qos_enabled: bool,
    pub api_access: Option<ApiAccess>,
    #[serde(skip_serializing_if = "Site::is_unset")]
    pub site: Site,
    /// The options of the site that do not have their defaults.
    #[serde(skip)]
    pub options: SiteKeys,
    /// The name and QoS setting that this peer has in the peer list of each queried peer, keyed by the queried peer's
    /// id. The values can differ, because every peer stores them locally.
    pub views: BTreeMap<PeerId, View>,
    /// The peer's uplinks, if it has been asked for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uplinks: Vec<Uplink>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    pub name: String,
    pub qos_enabled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LiveService {
    pub id: ServiceId,
    pub version: u64,
    pub name: String,
    pub source: PeerId,
    pub target: PeerId,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<PeerId>,
    pub transport: Transport,
    pub fully_transparent: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub requires_interface: bool,
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
    pub bandwidth_limit_mbps: u32,
    pub routes: Vec<LiveRoute>,
    #[serde(skip)]
    pub options: ServiceKeys,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LiveRoute {
    pub id: RouteId,
    pub version: u64,
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    #[serde(skip_serializing_if = "Ports::is_any")]
    pub ports: Ports,
    pub priority: u16,
    #[serde(skip)]
    pub class: Option<TrafficClass>,
    #[serde(skip)]
    pub direct: bool,
    /// Whether the route yields, or `None` if that cannot be chosen for it.
    #[serde(skip)]
    pub yields: Option<bool>,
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
    /// while these digests are unchanged. An option needs none, because it changes the version of its service.
    pub fn digests(&self) -> BTreeMap<String, String> {
        let peers = self.peers.iter().map(|p| (p.id.to_string(), digest(p)));
        let services = self.services.iter().map(|s| (s.id.to_string(), digest(s)));
        let cluster = ("cluster".to_owned(), digest(&self.cluster_id));
        let sites = self.peers.iter().filter(|p| !p.options.is_empty());
        let sites = sites.map(|p| (format!("site of {}", p.id), digest(&p.options)));
        let policy = self.policy.iter().map(|rules| ("policy of the cluster".to_owned(), digest(rules)));
        peers.chain(services).chain([cluster]).chain(sites).chain(policy).collect_map()
    }

    /// Rewrites each of `rules` that the cluster already has, either with the ids or with the names of its peers.
    pub(super) fn respelled(&self, rules: &Option<Vec<String>>, with_ids: bool) -> Option<Vec<String>> {
        let pairs = self.policy.iter().flatten().zip(&self.rules_with_ids);
        let pairs = pairs.map(|(names, ids)| if with_ids { (rule_key(names), ids) } else { (rule_key(ids), names) });
        let known = pairs.collect_map();
        Some(rules.as_ref()?.iter().map(|rule| known.get(&rule_key(rule)).copied().unwrap_or(rule).clone()).collect())
    }
}

fn digest(record: &impl Serialize) -> String {
    // Serialization cannot fail, because all map keys in these types serialize as JSON strings.
    let text = serde_json::to_vec(record).unwrap_or_default();
    hex(&Sha256::digest(text))
}

impl LiveService {
    /// Returns the target peers, most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + '_ {
        std::iter::once(self.target).chain(self.fallbacks.iter().copied())
    }

    /// Returns the service's settings in the API's format, without its targets and options.
    pub fn settings(&self) -> ServiceSettings {
        ServiceSettings {
            name: Some(self.name.clone()),
            transport_type: Some(self.transport),
            requires_interface: Some(self.requires_interface),
            desired_ipv4_cidr: Some(self.ipv4),
            desired_ipv6_cidr: Some(self.ipv6),
            bandwidth_limit_mbps: Some(self.bandwidth_limit_mbps),
            fully_transparent: Some(self.fully_transparent),
            fail_closed: Some(self.fail_closed),
            avoid_metered: Some(self.avoid_metered),
            ..ServiceSettings::default()
        }
    }
}

impl LiveRoute {
    /// Returns the route as a compose file would list it.
    pub(super) fn as_listed(&self) -> Route {
        let Self { source, dest, priority, class, direct, yields, .. } = *self;
        Route { source, dest, ports: self.ports.clone(), priority, class, direct, yields }
    }

    /// Returns whether the route is to yield, if the compose file changes that. No route of a fail-closed service yields.
    pub(super) fn changed_yielding(&self, listed: &Route, fails_closed: bool) -> Option<bool> {
        listed.yields.filter(|wanted| self.yields != Some(*wanted) && !fails_closed)
    }

    pub(crate) fn is_like(&self, route: &Route) -> bool {
        (self.source, self.dest, &self.ports) == (route.source, route.dest, &route.ports)
    }
}
