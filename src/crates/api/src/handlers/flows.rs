//! `GET /v1/flows` and `/v1/traffic` (api.md §5), and `POST /v1/gossip/flows`, with which a peer asks about shared flows.

use crate::{
    answer::{ApiAnswer, ApiResult},
    request::Request,
};
use arctic_api_types::{
    queries,
    responses::{self, Traffic, TrafficList},
};
use arctic_host::env::{Carried, FlowFilter, ServiceTraffic};
use arctic_node::flows;

const SHOWN_DEFAULT: usize = 1000;

pub(super) fn counters(traffic: &ServiceTraffic) -> Traffic {
    let Carried { bytes_to_target, bytes_to_source, bps_to_target, bps_to_source } = traffic.carried;
    Traffic {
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

/// Returns the traffic counters of the services for which this agent is the source peer or a target peer.
pub(crate) async fn traffic(r: Request) -> ApiResult {
    let (own_id, traffic) = (r.identity()?.peer_id, r.node().engines().traffic());
    let services = r.node().store().read(|v| v.services())?;
    let shown: Vec<_> = services
        .iter()
        .filter(|service| service.body.has_end(own_id))
        .map(|service| responses::ServiceTraffic {
            id: service.id.to_string(),
            name: service.body.name.clone(),
            bandwidth_limit_mbps: service.body.bandwidth_limit_mbps,
            traffic: traffic.get(&service.id).map(counters).unwrap_or_default(),
        })
        .collect();
    ApiAnswer::ok(&TrafficList { services: shown })
}

pub(crate) async fn list(r: Request) -> ApiResult {
    let queries::Flows { service_id, state, busiest, limit } = r.query.read()?;
    let filter = FlowFilter {
        service: service_id,
        state,
        busiest: busiest == Some(true),
        limit: limit.unwrap_or(SHOWN_DEFAULT),
    };
    ApiAnswer::ok(&flows::list(r.node(), r.identity()?.peer_id, &r.api.flow_reports, &filter).await?)
}

pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    Ok(ApiAnswer::encoded(flows::reports::respond(r.node(), r.peer()?, &r.body).await?))
}
