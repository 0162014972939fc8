//! The API handlers for this agent's identity, the cluster status, `doctor`, `cluster sync` and `cluster init`
//! (api.md §3, §8).

use super::{lock, peers::approval};
use crate::{
    answer::{ApiAnswer, ApiResult, text, texts},
    request::Request,
};
use arctic_api_types::{
    requests::{self, InitCluster},
    responses::{self, Check, CheckList, ClusterInit, ClusterStatus, Identity, PeerSummary, Registry, Synced},
};
use arctic_core::model::{CollectMap, Finding, VERSION, build, lock};

/// Returns this agent's identity. Ids that do not exist yet are empty strings.
pub(crate) async fn identity(r: Request) -> ApiResult {
    let identity = r.node().identity();
    let cluster = r.node().store().read(|v| v.cluster())?;
    ApiAnswer::ok(&Identity {
        peer_id: text(identity.as_ref().map(|i| i.peer_id)).unwrap_or_default(),
        public_key: text(identity.as_ref().map(|i| i.key.public())).unwrap_or_default(),
        license_id: text(r.node().entitlement().map(|e| e.document.license_id())).unwrap_or_default(),
        cluster_id: text(cluster.map(|c| c.cluster_id)).unwrap_or_default(),
        version: VERSION.to_string(),
        build: build().to_string(),
        tls: true,
    })
}

pub(crate) async fn status(r: Request) -> ApiResult {
    let (cluster, own, entitlement) = (r.cluster()?, r.identity()?, r.entitlement()?);
    let own_id = own.peer_id;
    let view = r.node().cluster().health.cluster_view();
    let registries = view.registries.into_iter().map(|(name, (count, digest))| (name, Registry { count, digest }));
    let peers = r.node().store().read(|v| v.peers())?;
    let mut warnings = entitlement.warnings();
    warnings.extend(r.node().diagnostics().doctor.member_findings(&peers)?.into_iter().map(|finding| finding.cause));
    let (admission_mode, admission_warnings) = approval::summary(&r)?;
    warnings.extend(admission_warnings);
    warnings.extend(super::capture::delivery_warning(&r, own_id)?);
    let mut lines = Vec::with_capacity(peers.len());
    for peer in &peers {
        let health = r.node().cluster().health.peer_health(peer.peer_id);
        lines.push(PeerSummary {
            id: peer.peer_id.to_string(),
            name: peer.display_name(),
            status: health.status.to_string(),
            reason: health.reason,
            last_seen: text(health.last_seen),
            endpoint: text(health.endpoint),
            rtt_ms: health.rtt_ms,
            version: peer.body.as_ref().map(|b| b.version.clone()),
            registries: health.registries,
        });
    }
    let findings = arctic_store::with_names(r.node().findings().all(), &peers).into_iter();
    ApiAnswer::ok(&ClusterStatus {
        fallbacks: Some(super::fallbacks::summary(&r).await?).filter(|cases| !cases.is_empty()),
        cluster_id: cluster.cluster_id.to_string(),
        aliases: texts(cluster.aliases),
        local_peer_id: own_id.to_string(),
        converged: view.converged,
        registries: registries.collect_map(),
        peers: lines,
        license_state: entitlement.state.to_string(),
        admission_mode: admission_mode.to_string(),
        lock: r.node().cluster().cluster_lock.lock_view()?.map(|view| lock::shown(&view, None)),
        warnings,
        findings: findings
            .map(|Finding { id, cause, fix }| responses::Finding { id: id.to_string(), cause, fix })
            .collect(),
    })
}

/// Runs the `doctor` checks and returns their results, worst first.
pub(crate) async fn doctor(r: Request) -> ApiResult {
    let targets = async {
        if r.prefers("probe") {
            r.node().diagnostics().liveness.probe_targets().await;
        }
    };
    let others = async { if r.prefers("probe-others") { r.node().probe_others().await } else { Ok(vec![]) } };
    let mut found = tokio::join!(targets, others).1?;
    found.extend(lock(&r.api.old_secrets).findings(r.now()));
    let checks = r.node().examine(found).await?;
    let warnings = checks.iter().filter(|check| check.status == arctic_core::model::Verdict::Warn);
    let advice = warnings.map(|check| check.id).filter(|id| arctic_node::is_advisory(id)).map(str::to_owned).collect();
    let checks = checks.into_iter().map(Check::from).collect();
    ApiAnswer::ok(&CheckList { checks, advice })
}

pub(crate) async fn sync(r: Request) -> ApiResult {
    let outcome = r.node().sync_with_optional(|peer| r.prefers(&format!("optional={peer}"))).await;
    ApiAnswer::ok(&Synced { triggered: true, peers: outcome.peers, reached: outcome.reached })
}

/// Handles `POST /v1/cluster/init`. With `force`, this agent creates a new cluster and drops all state from other
/// peers. Without `force`, the response only describes the cluster that the agent has had since its bootstrap.
pub(crate) async fn init(r: Request) -> ApiResult {
    let force = requests::parse::<InitCluster>(&r.body)?.force.unwrap_or(false);
    let init = r.node().cluster().membership.init_cluster(force, r.dry_run).await?;
    let message = match init.was_created {
        true if r.dry_run => {
            format!("A new cluster would replace {}, and all state from other peers would be dropped", init.cluster_id)
        }
        true => format!("Cluster {} created; all state from other peers was dropped", init.cluster_id),
        false => format!("Cluster {} already exists", init.cluster_id),
    };
    ApiAnswer::ok(&ClusterInit {
        cluster_id: init.cluster_id.to_string(),
        created_by: text(init.created_by),
        oldest_peer_id: init.oldest_peer_id.to_string(),
        was_created: init.was_created,
        message,
    })
}
