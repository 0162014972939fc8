//! `/livez` and `/readyz` (api.md §3).

use crate::{
    answer::{ApiAnswer, ApiResult},
    request::Request,
};
use arctic_api_types::{
    queries,
    responses::{DATABASE_LOST, JOIN_UNFINISHED, Liveness, NO_PASS_YET, Readiness, ReadinessCheck},
};
use arctic_cluster::{license::State, membership::IDENTITY_CONFLICT_HINT};
use arctic_core::model::Refused;
use arctic_node::Node;
use arctic_reconcile::ReconcilerStatus;
use hyper::StatusCode;

fn word(is_healthy: bool) -> String {
    if is_healthy { "ok" } else { "fail" }.to_owned()
}

fn http_status(is_healthy: bool) -> StatusCode {
    if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

pub(crate) async fn live(r: Request) -> ApiResult {
    let is_healthy = database(r.node()).is_ok();
    ApiAnswer::json(http_status(is_healthy), &Liveness { status: word(is_healthy), timestamp: r.now().to_string() })
}

pub(crate) async fn ready(r: Request) -> ApiResult {
    r.query.only(r.endpoint.query.names)?;
    let query: queries::Readiness = r.query.read()?;
    let as_gateway = if query.gateway == Some(true) { Some(("gateway", gateway(&r).await)) } else { None };
    let excluded: Vec<&str> = query.exclude.as_deref().unwrap_or("").split(',').map(str::trim).collect();
    let node = r.node();
    let status = node.reconcile_status();
    let reconcilers = status.reconcilers().map(|(name, status)| (name.text(), reconciler(status)));
    let own =
        [("db", database(node)), ("identity", identity(&r)), ("license", license(node)), ("api", Ok("serving".into()))];
    let results: Vec<_> =
        own.into_iter().chain(reconcilers).chain(as_gateway).filter(|(name, _)| !excluded.contains(name)).collect();
    let is_healthy = results.iter().all(|(_, result)| result.is_ok());
    let is_detailed = r.may_see_details();
    let checks = results.into_iter().filter(|_| is_detailed).map(|(name, result)| {
        let status = word(result.is_ok());
        ReadinessCheck { name: name.to_string(), status, message: result.unwrap_or_else(|e| e) }
    });
    let readiness = Readiness { status: word(is_healthy), timestamp: r.now().to_string(), checks: checks.collect() };
    ApiAnswer::json(http_status(is_healthy), &readiness)
}

async fn gateway(r: &Request) -> Result<String, String> {
    // The endpoint is public, so other hosts must not be able to cause this work.
    if r.source.to_canonical().is_loopback() {
        // Without traffic, an outage would show only at the next heartbeat.
        r.node().diagnostics().liveness.start_probes();
        r.node().cluster().sites.router_claims.note_health_check();
        r.node().check_gateway_host().await.map_err(|unfit| unfit.to_string())?;
    }
    r.node().check_gateway().map(|()| "another site responds".to_owned()).map_err(|unfit| unfit.to_string())
}

fn database(node: &Node) -> Result<String, String> {
    // A full disk is reported but does not fail the check, because the agent still carries traffic and must stay in rotation.
    let refusal = node.findings().all().into_iter().find(|finding| finding.id == "database.disk");
    let state = refusal.map_or("readable".into(), |finding| format!("readable, but {}", finding.cause));
    node.store().read(|v| v.own_version()).map(|_| state).map_err(|e| Refused::from(e).text)
}

fn identity(r: &Request) -> Result<String, String> {
    let node = r.node();
    if node.is_contested() {
        return Err(format!("another running agent uses the same identity: {IDENTITY_CONFLICT_HINT}"));
    }
    match (node.identity(), node.entitlement()) {
        (Some(identity), Some(_)) => Ok(identity.peer_id.to_string()),
        _ if node.lost_membership().is_some() => Err(DATABASE_LOST.into()),
        _ => match node.cluster().membership.join_obstacle() {
            // The endpoint is public, so other hosts do not learn the inviter's address.
            Some(obstacle) if r.source.to_canonical().is_loopback() => {
                Err(format!("{JOIN_UNFINISHED}{}", node.cluster().membership.with_inviter(&obstacle)))
            }
            Some(obstacle) => Err(format!("{JOIN_UNFINISHED}{obstacle}")),
            None => Err("not bootstrapped".into()),
        },
    }
}

fn reconciler(status: &ReconcilerStatus) -> Result<String, String> {
    match (&status.failure, status.last_success) {
        (Some(failure), _) => Err(failure.clone()),
        (None, Some(at)) => Ok(format!("applied at {at}")),
        (None, None) => Err(NO_PASS_YET.into()),
    }
}

fn license(node: &Node) -> Result<String, String> {
    match node.entitlement() {
        None => Err("not bootstrapped".into()),
        Some(e) if e.state == State::Suspended => Err(e.warnings().join("; ")),
        Some(e) => Ok(format!("{}, expires at {}", e.state, e.document.expires_at())),
    }
}
