//! `?wait=applied` (api.md §2), and the question by which peers wait for each other.

use super::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
    responses::{AppliedView, UnappliedView, sorted},
};
use arctic_core::{
    model::{PeerId, PeerStatus, ServiceId},
    wire::applied::{AppliedReply, AppliedRequest, Unapplied},
};
use serde_json::Value;
use tokio::task::JoinSet;

/// What a write has left, for whoever waits until it is applied.
#[derive(Debug, Clone, Copy)]
pub(super) struct Left {
    pub(super) service: ServiceId,
    /// None: it is deleted.
    pub(super) version: Option<u64>,
    pub(super) source: PeerId,
    pub(super) target: PeerId,
}

/// The answer to a write, held back until both ends have applied what it left.
pub(super) async fn settled(r: &Request, answer: ApiAnswer, left: Left) -> ApiResult {
    let Some(within) = r.wait else { return Ok(answer) };
    let own_id = r.identity()?.peer_id;
    let wait_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    let question = AppliedRequest { service: left.service, version: left.version, wait_ms };
    let names = r.node().store().read(|v| v.trusted_peers())?;
    let mut asked = JoinSet::new();
    // A peer that is gone has nothing left of a deleted service.
    let is_gone = |id| matches!(r.node().peer_health(id).status, PeerStatus::Unhealthy | PeerStatus::Unreachable);
    let counts = |id| [left.source, left.target].contains(&id) && (left.version.is_some() || !is_gone(id));
    for end in names.iter().filter(|p| counts(p.peer_id)) {
        let (node, peer, name) = (r.node().clone(), end.peer_id, end.display_name());
        asked.spawn(async move {
            let reply = if peer == own_id {
                node.applied_here(&question).await
            } else {
                node.applied_at(peer, &question).await
            };
            (peer, name, reply)
        });
    }
    let mut waiting_for = Vec::new();
    for (peer, name, reply) in asked.join_all().await {
        waiting_for.extend(shown(peer, &name, reply));
    }
    Ok(answer.with_fields(outcome(waiting_for)))
}

/// The same for a change of the view that this agent alone has.
pub(super) async fn settled_here(r: &Request, answer: ApiAnswer) -> ApiResult {
    let Some(within) = r.wait else { return Ok(answer) };
    let own_id = r.identity()?.peer_id;
    let reply = r.node().applied_all_here(within).await;
    let row = r.node().store().read(|v| v.peer(own_id))?;
    let name = row.map_or_else(|| own_id.to_string(), |row| row.display_name());
    Ok(answer.with_fields(outcome(shown(own_id, &name, reply).collect())))
}

fn shown(peer: PeerId, name: &str, reply: AppliedReply) -> impl Iterator<Item = UnappliedView> {
    reply.waiting_for.into_iter().map(move |Unapplied { reconciler, status, reason, message }| UnappliedView {
        peer_id: peer,
        peer_name: name.to_owned(),
        reconciler,
        status,
        reason,
        message,
    })
}

fn outcome(waiting_for: Vec<UnappliedView>) -> Value {
    sorted(&AppliedView { applied: waiting_for.is_empty(), waiting_for })
}

/// `POST /v1/gossip/applied`.
pub(super) async fn question(r: Request) -> ApiResult {
    r.peer()?;
    let question: AppliedRequest =
        serde_json::from_slice(&r.body).map_err(|e| invalid(format!("malformed request: {e}")))?;
    ApiAnswer::ok(&r.node().applied_here(&question).await)
}
