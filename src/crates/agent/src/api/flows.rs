//! `GET /v1/flows` and `/v1/traffic` (api.md §5): who uses services by way of this agent, who was refused, and how much
//! each service carries.

use super::{
    answer::{ApiAnswer, ApiResult, invalid},
    explain::PROTOCOLS,
    request::Request,
    schema::{Schema, refer, view},
};
use crate::store::StoreError;
use arctic_core::model::{FlowCarrier, FlowState, PeerId, ServiceId, UnixTime};
use arctic_host::env::{Carried, Flow, FlowFilter, ServiceTraffic};
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const SHOWN_DEFAULT: usize = 1000;

view! {
    /// Payload and connections of a service.
    #[derive(Default)]
    pub struct TrafficView {
        /// Bytes to the target since the agent was started
        bytes_to_target: u64,
        /// Bytes to the source
        bytes_to_source: u64,
        /// Bits a second to the target, over the last seconds
        bps_to_target: u64,
        /// Bits a second to the source
        bps_to_source: u64,
        /// Connections that are open
        connections: u64,
        /// Connections that were opened since the agent was started
        connections_total: u64,
        /// Connections that were refused
        refused_total: u64,
        /// Lost datagrams that were repaired where they arrive, if that is here
        repaired_total: u64,
    }
}

impl TrafficView {
    pub(super) fn of(traffic: &ServiceTraffic) -> Self {
        let Carried { bytes_to_target, bytes_to_source, bps_to_target, bps_to_source } = traffic.carried;
        Self {
            bytes_to_target,
            bytes_to_source,
            bps_to_target,
            bps_to_source,
            connections: traffic.active,
            connections_total: traffic.opened,
            refused_total: traffic.refused.values().sum(),
            repaired_total: traffic.tunnel_repaired,
        }
    }
}

impl Schema for TrafficView {
    fn schema() -> Value {
        refer("Traffic")
    }
}

view! {
    /// As little of a service as tells its traffic, for who asks each second.
    pub struct ServiceTrafficView<'a> {
        /// Its id
        id: ServiceId,
        /// Its name
        name: &'a str,
        /// Limit in Mbit/s, 0 is unlimited
        bandwidth_limit_mbps: u32,
        /// What the called agent saw of it
        traffic: TrafficView,
    }
}

/// Of the services that begin or end here.
pub(super) async fn traffic(r: Request) -> ApiResult {
    let (own_id, traffic) = (r.identity()?.peer_id, r.node().traffic());
    let services = r.node().store().read(|v| v.services())?;
    let shown: Vec<_> = services
        .iter()
        .filter(|service| service.body.has_end(own_id))
        .map(|service| ServiceTrafficView {
            id: service.id,
            name: &service.body.name,
            bandwidth_limit_mbps: service.body.bandwidth_limit_mbps,
            traffic: traffic.get(&service.id).map(TrafficView::of).unwrap_or_default(),
        })
        .collect();
    ApiAnswer::ok(&BTreeMap::from([("services", shown)]))
}

view! {
    pub struct FlowView {
        /// Tells it from others
        id: String,
        /// Service that carries it
        service_id: ServiceId,
        /// Its name
        service_name: Option<String>,
        /// Who opened it, as ADDRESS:PORT
        client: String,
        /// Where it leads, as ADDRESS:PORT; port 0 where its protocol has none
        destination: String,
        /// tcp, udp, icmp, icmpv6, or a number
        protocol: String,
        /// What carries it to the target peer: tcp, kcp, or the IP tunnel
        carrier: FlowCarrier,
        /// Peer where it leaves
        target_peer_id: PeerId,
        /// Its name
        target_peer_name: Option<String>,
        /// open, ended, or refused
        state: FlowState,
        /// Bytes of the client
        bytes_to_target: u64,
        /// Bytes of the destination
        bytes_to_source: u64,
        /// Bits a second of the client, over the last seconds
        bps_to_target: u64,
        /// Bits a second of the destination
        bps_to_source: u64,
        /// Round trip between the two peers, in ms
        rtt_ms: Option<f64>,
        /// When it was opened or refused
        started_at: UnixTime,
        /// When it ended
        ended_at: Option<UnixTime>,
        /// How it ended, or why it was refused
        reason: Option<String>,
    }
}

#[derive(Serialize)]
struct FlowList {
    flows: Vec<FlowView>,
    open: usize,
}

pub(super) async fn list(r: Request) -> ApiResult {
    let service = r.query.get("service_id").map(str::parse::<ServiceId>).transpose();
    let state = r.query.get("state").map(|text| {
        let unknown = || invalid("parameter `state` is none of open, ended, refused");
        FlowState::from_text(text).ok_or_else(unknown)
    });
    let filter = FlowFilter {
        service: service.map_err(|e| invalid(e.to_string()))?,
        state: state.transpose()?,
        busiest: r.query.flag("busiest")?.unwrap_or(false),
        limit: r.query.limit(SHOWN_DEFAULT)?,
    };
    let names: BTreeMap<PeerId, String> =
        r.node().store().read(|v| v.trusted_peers())?.into_iter().map(|p| (p.peer_id, p.display_name())).collect();
    let found = r.node().flows(&filter);
    // There may be a thousand others.
    let used: BTreeSet<ServiceId> = found.flows.iter().map(|flow| flow.ends.service).collect();
    let services: BTreeMap<ServiceId, String> = r.node().store().read::<_, StoreError>(|v| {
        let found = used.into_iter().filter_map(|id| v.service(id).transpose());
        found.map(|service| service.map(|service| (service.id, service.body.name))).collect()
    })?;
    let show = |flow: Flow| {
        let Carried { bytes_to_target, bytes_to_source, bps_to_target, bps_to_source } = flow.carried;
        FlowView {
            id: format!("{}-{}", r.node().start_id(), flow.number),
            service_id: flow.ends.service,
            service_name: services.get(&flow.ends.service).cloned(),
            client: flow.ends.client.to_string(),
            destination: flow.ends.destination.to_string(),
            protocol: protocol(flow.ends.protocol),
            carrier: flow.ends.carrier,
            target_peer_id: flow.ends.target,
            target_peer_name: names.get(&flow.ends.target).cloned(),
            state: flow.state,
            bytes_to_target,
            bytes_to_source,
            bps_to_target,
            bps_to_source,
            rtt_ms: flow.round_trip.map(|rtt| (rtt.as_secs_f64() * 100_000.0).round() / 100.0),
            started_at: flow.started_at,
            ended_at: flow.ended_at,
            reason: flow.reason.map(Into::into),
        }
    };
    let flows: Vec<FlowView> = found.flows.into_iter().map(show).collect();
    ApiAnswer::ok(&FlowList { flows, open: found.open })
}

fn protocol(number: u8) -> String {
    let known = PROTOCOLS.iter().find(|(_, known)| *known == number);
    known.map_or_else(|| number.to_string(), |(name, _)| (*name).to_owned())
}
