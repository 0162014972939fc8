//! `GET /v1/peers/{id}/ping` (api.md §4), which probes the transports that services use.

use super::peers;
use crate::{
    answer::{ApiAnswer, ApiResult},
    request::Request,
};
use arctic_api_types::{
    queries,
    responses::{Ping, Plane},
};

const COUNT_DEFAULT: u32 = 5;

pub(crate) async fn ping(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let count = r.query.read::<queries::Ping>()?.count.unwrap_or(COUNT_DEFAULT);
    let _place = r.caller.client_id().map(|client| r.api.proxied.enter(client)).transpose()?;
    let planes = r.node().diagnostics().pinger.ping(peer.peer_id, count).await.map(|plane| Plane {
        plane: plane.plane.to_string(),
        status: plane.status.to_string(),
        asked: plane.asked,
        answered: plane.answered,
        loss: plane.loss,
        rtt_min_ms: plane.rtt_min_ms,
        rtt_avg_ms: plane.rtt_avg_ms,
        rtt_p99_ms: plane.rtt_p99_ms,
        endpoint: plane.endpoint,
        mtu: plane.mtu,
        reason: plane.reason,
    });
    ApiAnswer::ok(&Ping { peer_id: peer.peer_id.to_string(), peer_name: peer.display_name(), planes: planes.into() })
}
