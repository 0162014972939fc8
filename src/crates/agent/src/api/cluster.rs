//! The cluster as this agent sees it (api.md §3, §8).

use super::{
    answer::{ApiAnswer, ApiResult},
    fields::Fields,
    lock,
    peers::approval,
    request::Request,
};
use arctic_core::model::VERSION;
use serde_json::{Value, json};

/// Ids that do not exist yet are empty.
pub(super) async fn identity(r: Request) -> ApiResult {
    let text = |id: Option<String>| id.unwrap_or_default();
    let identity = r.node().identity();
    let cluster = r.node().store().read(|v| v.cluster())?;
    ApiAnswer::ok(&json!({
        "peer_id": text(identity.as_ref().map(|i| i.peer_id.to_string())),
        "public_key": text(identity.as_ref().map(|i| i.key.public().to_string())),
        "license_id": text(r.node().entitlement().map(|e| e.document.license_id().to_string())),
        "cluster_id": text(cluster.map(|c| c.cluster_id.to_string())),
        "version": VERSION,
    }))
}

pub(super) async fn status(r: Request) -> ApiResult {
    let (cluster, own, entitlement) = (r.cluster()?, r.identity()?, r.entitlement()?);
    let own_id = own.peer_id;
    let view = r.node().cluster_view();
    let registries: serde_json::Map<String, Value> = view
        .registries
        .iter()
        .map(|(name, (count, digest))| (name.clone(), json!({"count": count, "digest": digest})))
        .collect();
    let peers = r.node().store().read(|v| v.peers())?;
    let mut warnings = entitlement.warnings();
    warnings.extend(r.node().member_findings(&peers)?.into_iter().map(|finding| finding.cause));
    let (admission_mode, admission_warnings) = approval::summary(&r)?;
    warnings.extend(admission_warnings);
    let mut lines = Vec::with_capacity(peers.len());
    for peer in &peers {
        let health = r.node().peer_health(peer.peer_id);
        lines.push(json!({
            "id": peer.peer_id,
            "name": peer.display_name(),
            "status": health.status,
            "reason": health.reason,
            "last_seen": health.last_seen,
            "endpoint": health.endpoint,
            "rtt_ms": health.rtt_ms,
            "version": peer.body.as_ref().map(|b| b.version.as_str()),
            "registries": health.registries,
        }));
    }
    ApiAnswer::ok(&json!({
        "cluster_id": cluster.cluster_id,
        "aliases": cluster.aliases,
        "local_peer_id": own_id,
        "converged": view.converged,
        "registries": registries,
        "peers": lines,
        "license_state": entitlement.state,
        "admission_mode": admission_mode,
        "lock": r.node().lock_view()?.map(|view| lock::shown(&view, None)),
        "warnings": warnings,
        "findings": r.node().findings().all(),
    }))
}

/// Check by check, worst first.
pub(super) async fn doctor(r: Request) -> ApiResult {
    let found = super::lock(&r.api.old_secrets).findings(r.now());
    ApiAnswer::ok(&json!({ "checks": r.node().examine(found).await? }))
}

pub(super) async fn sync(r: Request) -> ApiResult {
    let outcome = r.node().sync().await;
    ApiAnswer::ok(&json!({"triggered": true, "peers": outcome.peers, "reached": outcome.reached}))
}

/// Without `force` it only says which cluster this is: an agent that answers here has one.
pub(super) async fn init(r: Request) -> ApiResult {
    let force = Fields::parse(&r.body)?.only(&["force"])?.flag("force")?.unwrap_or(false);
    let init = r.node().init_cluster(force, r.dry_run).await?;
    let message = match init.was_created {
        true if r.dry_run => {
            format!("A new cluster would take the place of {}, without all state of other peers", init.cluster_id)
        }
        true => format!("Cluster {} created; all state of other peers was dropped", init.cluster_id),
        false => format!("Cluster {} exists already", init.cluster_id),
    };
    ApiAnswer::ok(&json!({
        "cluster_id": init.cluster_id,
        "created_by": init.created_by,
        "oldest_peer_id": init.oldest_peer_id,
        "was_created": init.was_created,
        "message": message,
    }))
}
