//! Lets the CLI work with older agents, which run Arctic's first release (commit 963e031) or its second (commit
//! 867fc11).
//!
//! A field that a release does not send needs no code here, because it is parsed as its default value.

use super::ApiRequest;
use crate::cli::{
    errors::{CliError, Exit},
    session::CliSession,
    values::agent_url,
};
use arctic_agent::api::responses::{Admission, Identity, Service, ServiceTraffic};
use arctic_core::model::Finding;
use futures_util::{StreamExt, stream};
use serde_json::json;
use std::{collections::BTreeMap, time::Duration};

/// The number of services that are fetched concurrently from an older agent whose service list lacks the routes.
const REQUESTS_AT_ONCE: usize = 16;

/// If an event stream is silent for this long, the CLI assumes that it has received all past events.
///
/// Needed for release 963e031, which does not mark the start and the end of the past events in its stream.
pub const BACKLOG_SILENCE: Duration = Duration::from_millis(500);

/// Fetches each service that the agent listed without its routes, and omits services that have been deleted in the
/// meantime.
///
/// Needed for release 963e031, which ignores the header that asks for routes in the list (`Prefer:
/// return=representation`).
pub async fn fetch_missing_routes(session: &CliSession, listed: Vec<Service>) -> Result<Vec<Service>, CliError> {
    let whole = listed.into_iter().map(async |service| match service.routes {
        Some(_) => Ok(Some(service)),
        None => session.find(format!("/v1/services/{}", service.id)).await,
    });
    let numbered = whole.enumerate().map(async |(at, service)| (at, service.await));
    let found: BTreeMap<_, _> = stream::iter(numbered).buffer_unordered(REQUESTS_AT_ONCE).collect().await;
    found.into_values().filter_map(Result::transpose).collect()
}

/// Creates a service whose target peer is `target`. Uses the transport `auto`, or `tcp` if the agent rejects `auto`.
/// Returns the service and its transport.
///
/// Needed for 963e031, which has no transport `auto`.
pub async fn create_with_best_transport(
    session: &CliSession,
    target: &str,
    tcp_as_packets: bool,
) -> Result<(Service, &'static str), CliError> {
    let create = async |transport| {
        let mut body = json!({ "target_peer_id": target, "transport_type": transport });
        if tcp_as_packets {
            body["tcp_as_packets"] = json!(true);
        }
        session.write(ApiRequest::post("/v1/services", &body)).await.map(|made| (made, transport))
    };
    match create("auto").await {
        Err(e) if e.code == "INVALID_TRANSPORT" => create("tcp").await,
        made => made,
    }
}

/// Extracts each service's traffic counters from the list of services.
///
/// Needed for 963e031, which has no `GET /v1/traffic`.
pub async fn traffic_from_services(session: &CliSession) -> Result<Vec<ServiceTraffic>, CliError> {
    let traffic_of = |Service { json, id, name, bandwidth_limit_mbps, traffic, .. }| {
        Some(ServiceTraffic { json, id, name, bandwidth_limit_mbps, traffic: traffic? })
    };
    Ok(session.services().await?.into_iter().filter_map(traffic_of).collect())
}

/// Turns the 404 for an unknown API endpoint into an error that says that the agent is too old.
///
/// Needed for 963e031, which has no API endpoints for `ping`, `perf`, `test` and `logs`.
pub fn explain_missing_endpoint(session: &CliSession, error: CliError) -> CliError {
    if error.code != "NOT_FOUND" || !error.text.starts_with("no endpoint") {
        return error;
    }
    let agent = match session.client.target {
        Some(peer) => format!("of {peer}"),
        None => format!("at {}", session.client.agent().map(agent_url).unwrap_or_default()),
    };
    CliError::not_found(format!("the agent {agent} is too old to support this command"))
        .with_hint("run `arctic agent upgrade --from ./arctic` on the agent's host")
}

/// Returns the finding that `doctor` shows when the agent cannot run its own checks.
///
/// Needed for 963e031, which has no `GET /v1/doctor`.
pub fn missing_doctor(session: &CliSession, identity: &Identity) -> Finding {
    let agent = session.client.agent().map(agent_url).unwrap_or_default();
    let cause = format!("the agent at {agent} is too old to run diagnostics (version {})", identity.version);
    Finding::new("agent.version", cause, "arctic agent upgrade --from ./arctic")
}

/// Turns the 404 for creating an invitation into an error that says that the agent is too old.
///
/// Needed for 963e031, which has no invitations.
pub fn explain_failed_invite(error: CliError) -> CliError {
    if error.code == "NOT_FOUND" { without_invitations(error) } else { error }
}

/// If a bootstrap failed because the agent does not know the request field `invitation`, changes the error to say that
/// the agent is too old.
///
/// Needed for 963e031, which has no invitations.
pub fn explain_failed_join(error: CliError) -> CliError {
    if error.text.contains("unknown field `invitation`") { without_invitations(error) } else { error }
}

/// If the owner of a service does not know the field `ports` or `class`, changes the error to say that it is too old.
///
/// Needed for 963e031 and 867fc11, whose routes have no ports, and for 0.2.0, which has no classes.
pub fn explain_refused_field(error: CliError) -> CliError {
    let field =
        error.text.split_once("unknown field `").and_then(|(_, rest)| rest.split('`').next()?.rsplit('.').next());
    let feature = match field {
        Some("ports") => "routes with ports",
        Some("class") => "classes",
        Some("direct") => "direct routes",
        Some("yields") => "changing whether a route yields",
        Some("fail_open") => "--fail-open",
        Some("tcp_as_packets") => "--tcp-as-packets",
        _ => return error,
    };
    error
        .with_text(&format!("the connected agent or that of the service's source peer is too old to support {feature}"))
        .with_hint("run `arctic agent upgrade --from ./arctic` on that peer")
}

/// Explains why compose has not replaced a service, if an agent cannot do that in one transaction.
///
/// Needed for the releases before 0.5.0, which have no `POST /v1/services/replace`.
pub fn explain_missing_replacement(error: CliError) -> CliError {
    if error.code != "METHOD_NOT_ALLOWED" && !error.text.starts_with("no endpoint") {
        return error;
    }
    let text = "the limit of services leaves no room for the new service beside the old one, and the connected agent or \
         that of the source peer is too old to exchange them in one step; upgrade both, or delete another service";
    CliError::new(Exit::General, "SERVICE_LIMIT_EXCEEDED", text)
}

fn without_invitations(error: CliError) -> CliError {
    error.with_text("this agent runs an older version that does not support invitations").with_hint(
        "upgrade the agent, or run `arctic bootstrap` on the new host and then `arctic peers add` on an \
             existing peer",
    )
}

/// Replaces the 404 from a request about the admission mode with an error that says that the agent is too old.
///
/// Needed for releases 963e031 and 867fc11, which have no admission mode.
pub fn explain_missing_admission(error: CliError) -> CliError {
    let text =
        "this agent runs an older release that has no admission mode, so it admits every host that has the license";
    explain_not_found(error, text)
}

/// Explains the 404 of an agent that has no `/v1/uplinks`.
///
/// Needed for version 0.1.0.
pub fn explain_missing_uplinks(error: CliError) -> CliError {
    explain_not_found(error, "this agent runs an older release, which does not support named uplinks")
}

/// Gives a 404 the message `text`, unless the 404 means that the peer given with `--peer` does not exist.
fn explain_not_found(error: CliError, text: &str) -> CliError {
    if error.code != "NOT_FOUND" || error.text.starts_with("peer ") {
        return error;
    }
    error.with_text(text).with_hint("upgrade the agent")
}

/// Warns after `peers delete` that the connected agent cannot stop the deleted host from rejoining.
///
/// Needed for 963e031 and 867fc11, which have no admission mode.
pub fn warn_of_missing_admission(session: &CliSession) {
    session.log.warn(
        "this agent runs an older release that has no admission mode, so the deleted host can rejoin under a \
             new identity. Upgrade every peer, then run `arctic cluster admission approval`.",
    );
}

/// Warns after `peers delete` if other peers cannot stop the host `deleted` from rejoining.
///
/// Needed for 963e031 and 867fc11, which have no admission mode.
pub fn warn_of_members_without_admission(session: &CliSession, admission: &Admission, deleted: &str) {
    let older: Vec<&str> = admission.not_enforced_by.iter().map(String::as_str).filter(|id| *id != deleted).collect();
    if !older.is_empty() {
        session.log.warn(&format!(
            "peers that run an older release do not enforce approval, so the deleted host can still rejoin \
                 through them. Upgrade these peers: {}",
            older.join(", ")
        ));
    }
}

/// Explains that an agent of an earlier release has no sites, policies or restricted members.
pub fn explain_missing_sites(error: CliError) -> CliError {
    match error.code.as_str() {
        "NOT_FOUND" | "METHOD_NOT_ALLOWED" if !error.text.starts_with("peer ") => error
            .with_text("the agent runs an earlier release, which has no offers, policies or restricted members")
            .with_hint("upgrade Arctic on the agent's host"),
        _ => error,
    }
}

/// Explains how release 0.2.0 refuses the paths and fields that came later.
pub fn explain_missing_site_limits(error: CliError) -> CliError {
    for (field, flag) in
        [("advertise_interfaces", "--host-to-host"), ("inline", "--inline"), ("short_cut", "--short-cut")]
    {
        if error.text.contains(&format!("unknown field `{field}")) {
            let text = format!("the agent is too old to support {flag}");
            return error.with_text(&text).with_hint("upgrade Arctic on the agent's host");
        }
    }
    let is_unknown_path =
        ["NOT_FOUND", "METHOD_NOT_ALLOWED"].contains(&error.code.as_str()) && !error.text.starts_with("peer ");
    if !is_unknown_path && !error.text.starts_with("unknown field ") {
        return error;
    }
    error
        .with_text("the agent runs a release before 0.3.0, which does not support this command or one of its options")
        .with_hint("upgrade Arctic on the agent's host")
}
