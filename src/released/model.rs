//! The settings of services and routes of release 0.2.0. They have no classes, and neither `fail_open` nor `direct`.

use super::conversions;
use arctic_core::model::{self as own, Contradiction, PeerId, Ports, ServiceBody, ServiceOptions, Transport};
use ipnet::IpNet;

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct ServiceSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback_peer_ids: Option<Vec<PeerId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transport_type: Option<Transport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requires_interface: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired_ipv4_cidr: Option<Option<IpNet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired_ipv6_cidr: Option<Option<IpNet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth_limit_mbps: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fully_transparent: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fail_closed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub avoid_metered: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct RouteSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_cidr: Option<Option<IpNet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dest_cidr: Option<Option<IpNet>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<Ports>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u16>,
}

conversions! {
    ServiceSettings [name fallback_peer_ids transport_type requires_interface desired_ipv4_cidr desired_ipv6_cidr
        bandwidth_limit_mbps fully_transparent fail_closed avoid_metered]
}

impl ServiceSettings {
    #[inline]
    pub fn of(body: &ServiceBody) -> Self {
        Self::from_own(&own::ServiceSettings::of(body, &ServiceOptions::default()))
    }
    #[inline]
    pub fn change(&self, old: &ServiceBody) -> ServiceBody {
        let mut body = old.clone();
        self.joined_with(Default::default()).apply(&mut body, &mut ServiceOptions::default());
        body
    }
    #[inline]
    pub fn contradictions(&self) -> impl Iterator<Item = Contradiction> + use<> {
        self.joined_with(Default::default()).contradictions()
    }
}
