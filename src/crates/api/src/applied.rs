//! Implements `?wait=applied` (api.md §2), which delays the response to an API write request until the change is in
//! effect. Also handles the request with which one peer waits for another to apply a change.

use super::{
    answer::{ApiAnswer, ApiResult, invalid},
    request::Request,
};
use arctic_api_types::responses::{self, Applied};
use arctic_cluster::policy::{EditId, Intent, PolicyApplied};
use arctic_core::{
    model::{PeerId, PeerStatus, Refused, ServiceId},
    wire::applied::{AppliedReply, AppliedRequest, Unapplied},
};
use arctic_node::overridden;
use arctic_reconcile::{PEER_UNREACHABLE, TARGET_UNREACHABLE};
use hyper::Method;
use serde_json::Value;
use tokio::task::JoinSet;

/// The first wait for a change whose target is dead. A source normally applies the change within this time.
const WITHOUT_TARGET_MS: u64 = 2000;

/// The service version that an API write request produced, and the two peers that must apply that version before a
/// request with `?wait=applied` gets its response.
#[derive(Debug, Clone, Copy)]
pub(super) struct WrittenService {
    pub(super) service: ServiceId,
    /// The new version of the service, or `None` if the service was deleted.
    pub(super) version: Option<u64>,
    pub(super) source: PeerId,
    pub(super) target: PeerId,
}

/// If the client sent `?wait=applied`, delays the response to a service change until the source peer and the target
/// peer have applied the change or the wait times out. The response then lists what is still not applied.
pub(super) async fn wait_until_applied(r: &Request, answer: ApiAnswer, written_service: WrittenService) -> ApiResult {
    let Some(within) = r.wait else { return Ok(answer) };
    let own_id = r.identity()?.peer_id;
    let wait_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    let query = AppliedRequest { service: written_service.service, version: written_service.version, wait_ms };
    let names = r.node().store().read(|v| v.trusted_peers())?;
    let mut requests = JoinSet::new();
    let source = Some(written_service.source).filter(|id| written_service.version.is_some() || !is_down(r, *id));
    let target = awaited_target(r, written_service).await?;
    let counts = |id| [source, target].contains(&Some(id));
    for end in names.iter().filter(|p| counts(p.peer_id)) {
        let (node, peer, name) = (r.node().clone(), end.peer_id, end.display_name());
        requests.spawn(async move {
            let node = &node;
            let ask = |wait_ms| async move {
                let query = AppliedRequest { wait_ms, ..query };
                let mut reply = if peer == own_id {
                    node.apply().progress.applied_here(&query).await
                } else {
                    node.apply().progress.applied_at(peer, &query).await
                };
                reply.waiting_for.retain(|open| target.is_some() || open.reason != TARGET_UNREACHABLE);
                reply
            };

            // A source goes on waiting for a dead target, although this change does not need it.
            let first_ms = if target.is_some() { wait_ms } else { wait_ms.min(WITHOUT_TARGET_MS) };
            let mut reply = ask(first_ms).await;
            if !reply.waiting_for.is_empty() && first_ms < wait_ms {
                reply = ask(wait_ms - first_ms).await;
            }
            Vec::from_iter(shown(peer, &name, reply))
        });
    }
    Ok(answer.with_fields(outcome(requests.join_all().await.into_iter().flatten().collect())))
}

/// Returns the target peer that a change needs. A fallback peer takes the place of one that does not respond. The deletion of a
/// service or a route needs none that does not respond, because such a peer carries nothing.
async fn awaited_target(r: &Request, written: WrittenService) -> Result<Option<PeerId>, Refused> {
    let is_deletion = r.method == Method::DELETE;
    let service = r.node().store().read(|v| v.service(written.service))?;
    let mut others = service.map(|service| Vec::from_iter(service.body.targets())).unwrap_or_default();
    others.retain(|peer| *peer != written.target);
    if others.is_empty() && !is_deletion {
        return Ok(Some(written.target));
    }

    // A peer counts as healthy for a while after it has died, so each one is asked.
    let own_id = r.identity()?.peer_id;
    let query = AppliedRequest { service: written.service, version: None, wait_ms: 0 };
    let is_answer = |reply: AppliedReply| reply.waiting_for.iter().all(|open| open.reason != PEER_UNREACHABLE);
    for peer in [written.target].into_iter().chain(others) {
        if peer == own_id || (!is_down(r, peer) && is_answer(r.node().apply().progress.applied_at(peer, &query).await))
        {
            return Ok(Some(peer));
        }
    }
    Ok((!is_deletion).then_some(written.target))
}

fn is_down(r: &Request, peer: PeerId) -> bool {
    matches!(r.node().cluster().health.peer_health(peer).status, PeerStatus::Unhealthy | PeerStatus::Unreachable)
}

/// Delays the API response until this agent has applied a change that affects no other peer, if the client asked to wait.
pub(super) async fn wait_until_applied_locally(r: &Request, answer: ApiAnswer) -> ApiResult {
    wait_for_own_policy(r, answer, None).await
}

/// Like [`wait_until_applied_locally`], and also reports if another change has overridden the policy edit `intent`.
pub(super) async fn wait_for_own_policy(r: &Request, answer: ApiAnswer, intent: Option<Intent>) -> ApiResult {
    let Some(within) = r.wait else { return Ok(answer) };
    let own_id = r.identity()?.peer_id;
    let mut reply = r.node().apply().progress.applied_all_here(within).await;
    let policy = r.node().store().read(|v| v.policy(own_id))?;
    reply
        .waiting_for
        .extend(intent.filter(|intent| !r.dry_run && !intent.is_met_by(policy.as_ref())).map(|_| overridden()));
    let row = r.node().store().read(|v| v.peer(own_id))?;
    let name = row.map_or_else(|| own_id.to_string(), |row| row.display_name());
    Ok(answer.with_fields(outcome(shown(own_id, &name, reply).collect())))
}

/// If the client asked to wait, delays the API response until the members enforce an edit of the cluster's policy.
pub(super) async fn wait_for_cluster_policy(r: &Request, answer: ApiAnswer, edit: (EditId, Intent)) -> ApiResult {
    let (Some(within), Some((cluster_policy_at, _)), false) =
        (r.wait, r.node().store().read(|v| v.policy_state())?.stamp(), r.dry_run)
    else {
        return wait_until_applied_locally(r, answer).await;
    };
    let query = PolicyApplied { cluster_policy_at, edit, wait_ms: within.as_millis() as u64 };
    let mut requests = JoinSet::new();
    for member in r.node().store().read(|v| v.trusted_peers())? {
        let (node, peer, name) = (r.node().clone(), member.peer_id, member.display_name());
        requests.spawn(async move {
            Vec::from_iter(shown(peer, &name, node.apply().progress.policy_applied(peer, query).await))
        });
    }
    Ok(answer.with_fields(outcome(requests.join_all().await.into_iter().flatten().collect())))
}

fn shown(peer: PeerId, name: &str, reply: AppliedReply) -> impl Iterator<Item = responses::Unapplied> {
    reply.waiting_for.into_iter().map(move |Unapplied { reconciler, status, reason, message }| responses::Unapplied {
        peer_id: peer.to_string(),
        peer_name: name.to_owned(),
        reconciler,
        status,
        reason,
        message,
    })
}

fn outcome(waiting_for: Vec<responses::Unapplied>) -> Value {
    serde_json::json!(Applied { applied: waiting_for.is_empty(), waiting_for })
}

/// Handles `POST /v1/gossip/applied`, with which a peer waits for this agent to apply a service or the cluster's policy.
pub(super) async fn serve_peer(r: Request) -> ApiResult {
    r.peer()?;
    if let Ok(query) = serde_json::from_slice::<PolicyApplied>(&r.body) {
        return ApiAnswer::ok(&r.node().apply().progress.policy_applied(r.identity()?.peer_id, query).await);
    }
    let query: AppliedRequest =
        serde_json::from_slice(&r.body).map_err(|e| invalid(format!("malformed request: {e}")))?;
    ApiAnswer::ok(&r.node().apply().progress.applied_here(&query).await)
}
