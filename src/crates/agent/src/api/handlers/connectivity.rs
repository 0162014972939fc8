//! `GET /v1/peers/{id}/ping` (api.md §4), which probes the transports that services use.

use super::peers;
use crate::api::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
    responses::{PingView, PlaneView, sorted},
};

const COUNT_DEFAULT: u32 = 5;
const COUNT_MAX: u32 = 100;

pub(in crate::api) async fn ping(r: Request) -> ApiResult {
    let peer = peers::find_other(&r)?;
    let count = r.query.get("count").map_or(Some(COUNT_DEFAULT), |text| text.parse().ok());
    let count = count.filter(|count| (1..=COUNT_MAX).contains(count));
    let count = count.ok_or_else(|| invalid(format!("parameter `count` must be a number from 1 to {COUNT_MAX}")))?;
    let _place = r.caller.client_id().map(|client| r.api.proxied.enter(client)).transpose()?;
    let planes = r.node().ping(peer.peer_id, count).await.map(|plane| PlaneView {
        plane: plane.plane,
        status: plane.status,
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
    ApiAnswer::ok(&sorted(&PingView { peer_id: peer.peer_id, peer_name: peer.display_name(), planes: planes.into() }))
}
