//! A service and its routes: one atomic record (cluster.md §5, api.md §5-6).

use super::{
    PeerId, ServiceId, UnixTime,
    text::{clip, json_words, settings},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::str::FromStr;

pub const ROUTES_PER_SERVICE_MAX: usize = 1000;
pub const TARGETS_PER_SERVICE_MAX: usize = 8;
/// The highest limit of a service.
pub const BANDWIDTH_MAX_MBPS: u32 = 400_000;

json_words! {
    /// What carries the TCP flows of a service.
    #[derive(Default)]
    pub enum Transport {
        #[default]
        Tcp, "tcp";
        Kcp, "kcp";
        /// Whichever serves the path best; the agent of the source chooses for each flow.
        Auto, "auto";
    }
}

json_words! {
    /// Whether a service carries what its routes take.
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

/// Unique within its service, allocated by the owner, never reused.
pub type RouteId = u32;

pub fn default_priority() -> u16 {
    100
}

/// A CIDR rule. At least one CIDR is set; both are of one family; each is a network address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    pub id: RouteId,
    pub source_cidr: Option<IpNet>,
    pub dest_cidr: Option<IpNet>,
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
    /// Peers that take its place while it does not answer, the first one that does.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_peer_ids: Vec<PeerId>,
    #[serde(flatten, with = "super::compat::recorded_transport")]
    pub transport_type: Transport,
    pub requires_interface: bool,
    pub desired_ipv4_cidr: Option<IpNet>,
    pub desired_ipv6_cidr: Option<IpNet>,
    pub bandwidth_limit_mbps: u32,
    pub fully_transparent: bool,
    /// Its traffic is dropped, instead of using plain routing, while the service is inactive or the agent is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_closed: bool,
    pub routes: Vec<Route>,
    /// The id the next route gets.
    pub next_route_id: RouteId,
    pub created_at: UnixTime,
    pub updated_at: UnixTime,
}

impl ServiceBody {
    /// A `tcp` service with every default and no routes.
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
            routes: Vec::new(),
            next_route_id: 1,
            created_at: now,
            updated_at: now,
        }
    }

    /// Most preferred first.
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + Clone + '_ {
        std::iter::once(self.target_peer_id).chain(self.fallback_peer_ids.iter().copied())
    }

    /// Whether it begins or may end at this peer.
    pub fn has_end(&self, peer: PeerId) -> bool {
        self.source_peer_id == peer || self.targets().any(|target| target == peer)
    }

    /// Puts one of its targets before the others.
    pub fn lead_to(&mut self, target: PeerId) {
        let others = self.targets().filter(|peer| *peer != target).collect();
        (self.target_peer_id, self.fallback_peer_ids) = (target, others);
    }

    /// The same service without this target. None if it has no other.
    pub fn without_target(mut self, target: PeerId) -> Option<Self> {
        let mut left = self.targets().filter(|peer| *peer != target).collect::<Vec<_>>().into_iter();
        self.target_peer_id = left.next()?;
        self.fallback_peer_ids = left.collect();
        Some(self)
    }

    /// The limit that acts while traffic to the target is shaped, or not; 0 is none.
    pub fn limit_towards(&self, is_shaped: bool) -> u32 {
        if is_shaped { self.bandwidth_limit_mbps } else { 0 }
    }
}

settings! {
    /// What may be set of a service beside its ends and routes. What is absent has its default, or stays.
    pub struct ServiceSettings {
        name: String,
        fallback_peer_ids: Vec<PeerId>,
        transport_type: Transport,
        requires_interface: bool,
        /// `Some(None)` clears it.
        desired_ipv4_cidr: Option<IpNet>,
        desired_ipv6_cidr: Option<IpNet>,
        bandwidth_limit_mbps: u32,
        fully_transparent: bool,
        fail_closed: bool,
    }
}

settings! {
    pub struct RouteSettings {
        source_cidr: Option<IpNet>,
        dest_cidr: Option<IpNet>,
        priority: u16,
    }
}

impl ServiceSettings {
    pub fn of(body: &ServiceBody) -> Self {
        Self {
            name: Some(body.name.clone()),
            fallback_peer_ids: Some(body.fallback_peer_ids.clone()),
            transport_type: Some(body.transport_type),
            requires_interface: Some(body.requires_interface),
            desired_ipv4_cidr: Some(body.desired_ipv4_cidr),
            desired_ipv6_cidr: Some(body.desired_ipv6_cidr),
            bandwidth_limit_mbps: Some(body.bandwidth_limit_mbps),
            fully_transparent: Some(body.fully_transparent),
            fail_closed: Some(body.fail_closed),
        }
    }

    /// The service as it is to be.
    pub fn change(&self, old: &ServiceBody) -> ServiceBody {
        let Self {
            name,
            fallback_peer_ids,
            transport_type,
            requires_interface,
            desired_ipv4_cidr,
            desired_ipv6_cidr,
            bandwidth_limit_mbps,
            fully_transparent,
            fail_closed,
        } = self;
        ServiceBody {
            name: name.as_ref().unwrap_or(&old.name).clone(),
            fallback_peer_ids: fallback_peer_ids.as_ref().unwrap_or(&old.fallback_peer_ids).clone(),
            transport_type: transport_type.unwrap_or(old.transport_type),
            requires_interface: requires_interface.unwrap_or(old.requires_interface),
            desired_ipv4_cidr: desired_ipv4_cidr.unwrap_or(old.desired_ipv4_cidr),
            desired_ipv6_cidr: desired_ipv6_cidr.unwrap_or(old.desired_ipv6_cidr),
            bandwidth_limit_mbps: bandwidth_limit_mbps.unwrap_or(old.bandwidth_limit_mbps),
            fully_transparent: fully_transparent.unwrap_or(old.fully_transparent),
            fail_closed: fail_closed.unwrap_or(old.fail_closed),
            ..old.clone()
        }
    }

    /// What does not go together in a new service.
    pub fn contradictions(&self) -> impl Iterator<Item = Contradiction> + use<> {
        let has_interface = self.requires_interface.unwrap_or_default();
        let is_transparent = self.fully_transparent.unwrap_or_default();
        let has_address = self.desired_ipv4_cidr.flatten().or(self.desired_ipv6_cidr.flatten()).is_some();
        let all = [
            (is_transparent && !has_interface, Contradiction::TransparentWithoutInterface),
            (is_transparent && self.transport_type == Some(Transport::Kcp), Contradiction::TransparentOverUdp),
            (has_address && !has_interface, Contradiction::AddressWithoutInterface),
        ];
        all.into_iter().filter(|(holds, _)| *holds).map(|(_, contradiction)| contradiction)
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
}

/// Between which peers a service may be; by id or by name.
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

/// Which packets a route may name.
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

/// Characters of a service id that name its interface.
const INTERFACE_NAME_CHARS: usize = 15;

/// The name of the interface of a service (dataplane.md §5).
pub fn interface_name(service: ServiceId) -> String {
    service.to_string().chars().take(INTERFACE_NAME_CHARS).collect()
}

/// A live service as the store gives it: its id, the version of its record, its body.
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
    fn a_service_with_one_target_is_written_as_it_always_was() {
        let (now, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let [source, one, two] = [0; 3].map(|_| PeerId::mint(now, &mut rng));
        let plain = ServiceBody::plain("s", source, one, now);
        let written = serde_json::to_value(&plain).unwrap();
        assert_eq!((written.get("fallback_peer_ids"), written.get("any_transport")), (None, None));
        assert_eq!(serde_json::from_value::<ServiceBody>(written).unwrap(), plain);
        let auto = ServiceBody { transport_type: Transport::Auto, ..plain.clone() };
        let written = serde_json::to_value(&auto).unwrap();
        assert_eq!(written["transport_type"], "tcp", "what an earlier release reads");
        assert_eq!(serde_json::from_value::<ServiceBody>(written).unwrap(), auto);
        let both = ServiceBody { fallback_peer_ids: vec![two], ..plain.clone() };
        let mut turned = both.clone();
        turned.lead_to(two);
        assert_eq!(turned.targets().collect::<Vec<_>>(), [two, one]);
        assert_eq!(both.clone().without_target(two), Some(plain.clone()));
        assert_eq!(both.without_target(one).and_then(|left| left.without_target(two)), None);
    }
}
