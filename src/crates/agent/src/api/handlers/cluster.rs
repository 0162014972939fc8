//! The API handlers for this agent's identity, the cluster status, `doctor`, `cluster sync` and `cluster init`
//! (api.md §3, §8).

use super::{lock, peers::approval};
use crate::api::{
    answer::{ApiAnswer, ApiResult},
    request::Request,
    requests::{Settable, cluster::InitRequest},
    responses::{
        CheckListView, CheckView, ClusterInitView, ClusterStatusView, FindingView, IdentityView, PeerSummaryView,
        RegistryView, SyncedView, sorted,
    },
};
use arctic_core::model::{CollectMap, Finding, VERSION, build, lock};

/// Returns this agent's identity. Ids that do not exist yet are empty strings.
pub(in crate::api) async fn identity(r: Request) -> ApiResult {
    let text = |id: Option<String>| id.unwrap_or_default();
    let identity = r.node().identity();
    let cluster = r.node().store().read(|v| v.cluster())?;
    ApiAnswer::ok(&sorted(&IdentityView {
        peer_id: text(identity.as_ref().map(|i| i.peer_id.to_string())),
        public_key: text(identity.as_ref().map(|i| i.key.public().to_string())),
        license_id: text(r.node().entitlement().map(|e| e.document.license_id().to_string())),
        cluster_id: text(cluster.map(|c| c.cluster_id.to_string())),
        version: VERSION,
        build: build(),
        tls: true,
    }))
}

pub(in crate::api) async fn status(r: Request) -> ApiResult {
    let (cluster, own, entitlement) = (r.cluster()?, r.identity()?, r.entitlement()?);
    let own_id = own.peer_id;
    let view = r.node().cluster_view();
    let registries = view.registries.into_iter().map(|(name, (count, digest))| (name, RegistryView { count, digest }));
    let peers = r.node().store().read(|v| v.peers())?;
    let mut warnings = entitlement.warnings();
    warnings.extend(r.node().member_findings(&peers)?.into_iter().map(|finding| finding.cause));
    let (admission_mode, admission_warnings) = approval::summary(&r)?;
    warnings.extend(admission_warnings);
    warnings.extend(super::capture::delivery_warning(&r, own_id)?);
    let mut lines = Vec::with_capacity(peers.len());
    for peer in &peers {
        let health = r.node().peer_health(peer.peer_id);
        lines.push(PeerSummaryView {
            id: peer.peer_id,
            name: peer.display_name(),
            status: health.status,
            reason: health.reason,
            last_seen: health.last_seen,
            endpoint: health.endpoint,
            rtt_ms: health.rtt_ms,
            version: peer.body.as_ref().map(|b| b.version.clone()),
            registries: health.registries,
        });
    }
    let findings = crate::store::with_names(r.node().findings().all(), &peers).into_iter();
    ApiAnswer::ok(&sorted(&ClusterStatusView {
        cluster_id: cluster.cluster_id,
        aliases: cluster.aliases,
        local_peer_id: own_id,
        converged: view.converged,
        registries: registries.collect_map(),
        peers: lines,
        license_state: entitlement.state,
        admission_mode,
        lock: r.node().lock_view()?.map(|view| lock::shown(&view, None)),
        warnings,
        findings: findings.map(|Finding { id, cause, fix }| FindingView { id, cause, fix }).collect(),
    }))
}

/// Runs the `doctor` checks and returns their results, worst first.
pub(in crate::api) async fn doctor(r: Request) -> ApiResult {
    let targets = async {
        if r.prefers("probe") {
            r.node().probe_targets().await;
        }
    };
    let others = async { if r.prefers("probe-others") { r.node().probe_others().await } else { Ok(vec![]) } };
    let mut found = tokio::join!(targets, others).1?;
    found.extend(lock(&r.api.old_secrets).findings(r.now()));
    let checks = Vec::from_iter(r.node().examine(found).await?.into_iter().map(CheckView::from));
    let warnings = checks.iter().filter(|check| check.status == arctic_core::model::Verdict::Warn);
    let advice = warnings.map(|check| check.id).filter(|id| crate::node::is_advisory(id)).collect();
    ApiAnswer::ok(&sorted(&CheckListView { checks, advice }))
}

pub(in crate::api) async fn sync(r: Request) -> ApiResult {
    let outcome = r.node().sync_with_optional(|peer| r.prefers(&format!("optional={peer}"))).await;
    ApiAnswer::ok(&sorted(&SyncedView { triggered: true, peers: outcome.peers, reached: outcome.reached }))
}

/// Handles `POST /v1/cluster/init`. With `force`, this agent creates a new cluster and drops all state from other
/// peers. Without `force`, the response only describes the cluster that the agent has had since its bootstrap.
pub(in crate::api) async fn init(r: Request) -> ApiResult {
    let force = InitRequest::parse(&r.body)?.force.unwrap_or(false);
    let init = r.node().init_cluster(force, r.dry_run).await?;
    let message = match init.was_created {
        true if r.dry_run => {
            format!("A new cluster would replace {}, and all state from other peers would be dropped", init.cluster_id)
        }
        true => format!("Cluster {} created; all state from other peers was dropped", init.cluster_id),
        false => format!("Cluster {} already exists", init.cluster_id),
    };
    ApiAnswer::ok(&sorted(&ClusterInitView {
        cluster_id: init.cluster_id,
        created_by: init.created_by,
        oldest_peer_id: init.oldest_peer_id,
        was_created: init.was_created,
        message,
    }))
}
