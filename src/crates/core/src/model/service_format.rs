//! The form in which signed `service` records store ports and the transport `auto`.

use super::{Ports, Route, RouteId, UnixTime};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr};

/// A route as records store it. A route with ports has its networks and ports in `narrow`, and a loopback address, which matches
/// nothing, as its `dest_cidr`.
#[derive(Serialize, Deserialize)]
pub(super) struct RecordedRoute {
    id: RouteId,
    source_cidr: Option<IpNet>,
    dest_cidr: Option<IpNet>,
    priority: u16,
    version: u64,
    created_at: UnixTime,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    narrow: Option<(Option<IpNet>, Option<IpNet>, Ports)>,
}

impl From<Route> for RecordedRoute {
    fn from(Route { id, source_cidr, dest_cidr, ports, priority, version, created_at }: Route) -> Self {
        let plain = Self { id, source_cidr, dest_cidr, priority, version, created_at, narrow: None };
        if ports.is_any() {
            return plain;
        }
        let loopback = IpAddr::V4(Ipv4Addr::from_bits((127 << 24) | (id & 0xff_ffff)));
        Self {
            source_cidr: None,
            dest_cidr: Some(loopback.into()),
            narrow: Some((source_cidr, dest_cidr, ports)),
            ..plain
        }
    }
}

impl From<RecordedRoute> for Route {
    fn from(
        RecordedRoute { id, source_cidr, dest_cidr, priority, version, created_at, narrow }: RecordedRoute,
    ) -> Self {
        let (source_cidr, dest_cidr, ports) = narrow.unwrap_or((source_cidr, dest_cidr, Ports::ANY));
        Self { id, source_cidr, dest_cidr, ports, priority, version, created_at }
    }
}

/// Records store the transport `auto` as `tcp` with the flag `any_transport`.
pub(super) mod recorded_transport {
    use crate::model::Transport;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Recorded {
        transport_type: Transport,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        any_transport: bool,
    }

    pub(crate) fn serialize<S: Serializer>(transport: &Transport, s: S) -> Result<S::Ok, S::Error> {
        let any_transport = *transport == Transport::Auto;
        let transport_type = if any_transport { Transport::Tcp } else { *transport };
        Recorded { transport_type, any_transport }.serialize(s)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Transport, D::Error> {
        let Recorded { transport_type, any_transport } = Recorded::deserialize(d)?;
        Ok(if any_transport { Transport::Auto } else { transport_type })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::never_captured;

    #[test]
    fn a_route_with_ports_is_stored_with_a_destination_that_matches_nothing() {
        let (source_cidr, dest_cidr) = ("10.1.0.0/16".parse().ok(), "10.2.0.0/16".parse().ok());
        let (ports, created_at) = ("tcp/873".parse().unwrap(), UnixTime::from_secs(1));
        let route = Route { id: 7, source_cidr, dest_cidr, ports, priority: 100, version: 1, created_at };
        let recorded = serde_json::json!(route);
        let seen: IpNet = recorded["dest_cidr"].as_str().unwrap().parse().unwrap();
        assert_eq!(never_captured(seen), Some("loopback"));
        assert_eq!(Route::deserialize(recorded).unwrap(), route);
    }
}
