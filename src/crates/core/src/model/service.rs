//! A service and its routes, which together form one atomic record (cluster.md §5, api.md §5-6).

use super::{
    PeerId, Ports, ServiceId, UnixTime,
    text::{clip, json_words},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

pub const ROUTES_PER_SERVICE_MAX: usize = 1000;
pub const TARGETS_PER_SERVICE_MAX: usize = 8;
/// The highest bandwidth limit that a service may have, in Mbit/s.
pub const BANDWIDTH_MAX_MBPS: u32 = 400_000;

json_words! {
    /// The transport that carries the TCP flows of a service.
    #[derive(Default)]
    pub enum Transport {
        #[default]
        Tcp, "tcp";
        Kcp, "kcp";
        /// The transport `auto`: for each new flow, the source peer chooses whichever of `tcp` and `kcp` suits the path
        /// best.
        Auto, "auto";
    }
}

json_words! {
    /// Whether a service currently carries the traffic that its routes match.
    pub enum ServiceState {
        Active, "active";
        Inactive, "inactive";
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown transport `{0}`: expected tcp, kcp or auto")]
pub struct UnknownTransport(pub String);

impl FromStr for Transport {
    type Err = UnknownTransport;
    fn from_str(s: &str) -> Result<Self, UnknownTransport> {
        Self::from_text(s).ok_or_else(|| UnknownTransport(clip(s)))
    }
}

/// The ID of a route. The peer that owns the service allocates the ID, which is unique within the service and never
/// reused.
pub type RouteId = u32;

pub fn default_priority() -> u16 {
    100
}

/// A rule that selects traffic by CIDR. At least one CIDR is set, both have the same address family, and neither has
/// host bits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "super::service_format::RecordedRoute", into = "super::service_format::RecordedRoute")]
pub struct Route {
    pub id: RouteId,
    pub source_cidr: Option<IpNet>,
    pub dest_cidr: Option<IpNet>,
    pub ports: Ports,
    pub priority: u16,
    pub version: u64,
    pub created_at: UnixTime,
}

/// The signed body of a `service` record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBody {
    pub name: String,
    pub source_peer_id: PeerId,
    pub target_peer_id: PeerId,
    /// The service's fallback target peers, in order of preference. While the primary target peer does not respond, the
    /// first fallback that responds is used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_peer_ids: Vec<PeerId>,
    #[serde(flatten, with = "super::service_format::recorded_transport")]
    pub transport_type: Transport,
    pub requires_interface: bool,
    pub desired_ipv4_cidr: Option<IpNet>,
    pub desired_ipv6_cidr: Option<IpNet>,
    pub bandwidth_limit_mbps: u32,
    pub fully_transparent: bool,
    /// Whether the service's traffic is dropped, instead of using plain routing, while the service is inactive or the
    /// agent is down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    /// Whether the source peer keeps this service in line with the networks that its targets offer (sites.md §1).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Whether the service's traffic stays off metered uplinks, and waits or is dropped while no other one works.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoid_metered: bool,
    pub routes: Vec<Route>,
    /// The ID to assign to the next route that is added to this service.
    pub next_route_id: RouteId,
    pub created_at: UnixTime,
    pub updated_at: UnixTime,
}

impl ServiceBody {
    /// Returns a `tcp` service with default settings and no routes.
    pub fn plain(name: &str, source: PeerId, target: PeerId, now: UnixTime) -> Self {
        Self {
            name: name.to_owned(),
            source_peer_id: source,
            target_peer_id: target,
            fallback_peer_ids: Vec::new(),
            transport_type: Transport::default(),
            requires_interface: false,
            desired_ipv4_cidr: None,
            desired_ipv6_cidr: None,
            bandwidth_limit_mbps: 0,
            fully_transparent: false,
            fail_closed: false,
            automatic: false,
            avoid_metered: false,
            routes: Vec::new(),
            next_route_id: 1,
            created_at: now,
            updated_at: now,
        }
    }

    /// Returns the target peer and its fallbacks, most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + Clone + '_ {
        std::iter::once(self.target_peer_id).chain(self.fallback_peer_ids.iter().copied())
    }

    /// Returns whether `peer` is the service's source peer, its primary target peer or one of its fallback targets.
    pub fn has_end(&self, peer: PeerId) -> bool {
        self.source_peer_id == peer || self.targets().any(|target| target == peer)
    }

    /// Makes `target` the service's primary target peer. The previous primary target and the other fallback targets
    /// become the fallbacks, in their existing order.
    pub fn lead_to(&mut self, target: PeerId) {
        let others = self.targets().filter(|peer| *peer != target).collect();
        (self.target_peer_id, self.fallback_peer_ids) = (target, others);
    }

    /// Returns the service with the peer `target` removed from its primary and fallback targets. If the primary target
    /// is removed, the first fallback takes its place. Returns `None` if no target would remain.
    pub fn without_target(mut self, target: PeerId) -> Option<Self> {
        let mut left = self.targets().filter(|peer| *peer != target).collect::<Vec<_>>().into_iter();
        self.target_peer_id = left.next()?;
        self.fallback_peer_ids = left.collect();
        Some(self)
    }

    /// Returns the service's effective bandwidth limit in Mbit/s, where 0 means unlimited. `is_shaped` is the QoS
    /// setting for the service's primary target peer. If that setting is off, the service is unlimited.
    pub fn limit_towards(&self, is_shaped: bool) -> u32 {
        if is_shaped { self.bandwidth_limit_mbps } else { 0 }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Contradiction {
    #[error("fully_transparent needs an interface for the service")]
    TransparentWithoutInterface,
    #[error("fully_transparent needs transport_type tcp or auto")]
    TransparentOverUdp,
    #[error("an IP address can be set only for a service that has an interface")]
    AddressWithoutInterface,
    #[error("avoid_metered needs transport_type kcp")]
    MeteredOverTcp,
}

/// Checks that a service's source peer is not also one of its primary and fallback targets, that no target is listed
/// twice, and that there are not too many targets. The peers may be given as IDs or as names.
pub fn check_ends<T: PartialEq>(source: Option<&T>, targets: &[T]) -> Result<(), EndsError> {
    if source.is_some_and(|source| targets.contains(source)) {
        return Err(EndsError::SourceIsTarget);
    }
    if targets.iter().enumerate().any(|(i, target)| targets[..i].contains(target)) {
        return Err(EndsError::SameTarget);
    }
    if targets.len() > TARGETS_PER_SERVICE_MAX { Err(EndsError::TooMany) } else { Ok(()) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EndsError {
    #[error("source_peer and target_peer are the same")]
    SourceIsTarget,
    #[error("a target peer is listed twice")]
    SameTarget,
    #[error("a service can have at most {TARGETS_PER_SERVICE_MAX} target peers")]
    TooMany,
}

/// Validates that a route has at least one CIDR, and that its CIDRs have the same address family.
pub fn check_route(source: Option<IpNet>, dest: Option<IpNet>) -> Result<(), RouteError> {
    match (source, dest) {
        (None, None) => Err(RouteError::Everything),
        (Some(source), Some(dest)) if source.addr().is_ipv4() != dest.addr().is_ipv4() => {
            Err(RouteError::Families(source, dest))
        }
        _ => Ok(()),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    #[error("a route needs source_cidr or dest_cidr")]
    Everything,
    #[error("{0} and {1} belong to different address families")]
    Families(IpNet, IpNet),
}

/// The number of leading characters of a service's ID that form the name of its interface.
const INTERFACE_NAME_CHARS: usize = 15;

/// Returns the name of a service's interface (dataplane.md §5).
pub fn interface_name(service: ServiceId) -> String {
    service.to_string().chars().take(INTERFACE_NAME_CHARS).collect()
}

/// A service that has not been deleted, with its ID and the version of its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    pub id: ServiceId,
    pub version: u64,
    pub body: ServiceBody,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Rng;

    #[test]
    fn a_service_with_one_target_keeps_its_stored_form() {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let [source, one, two] = [0; 3].map(|_| PeerId::mint(now, &mut rng));
        let plain = ServiceBody::plain("s", source, one, now);
        let written = serde_json::to_value(&plain).unwrap();
        assert_eq!((written.get("fallback_peer_ids"), written.get("any_transport")), (None, None));
        assert_eq!(serde_json::from_value::<ServiceBody>(written).unwrap(), plain);
        let auto = ServiceBody { transport_type: Transport::Auto, ..plain.clone() };
        let written = serde_json::to_value(&auto).unwrap();
        assert_eq!(written["transport_type"], "tcp");
        assert_eq!(serde_json::from_value::<ServiceBody>(written).unwrap(), auto);
        let both = ServiceBody { fallback_peer_ids: vec![two], ..plain.clone() };
        let mut turned = both.clone();
        turned.lead_to(two);
        assert_eq!(turned.targets().collect::<Vec<_>>(), [two, one]);
        assert_eq!(both.clone().without_target(two), Some(plain.clone()));
        assert_eq!(both.without_target(one).and_then(|left| left.without_target(two)), None);
    }
}
