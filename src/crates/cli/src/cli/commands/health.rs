//! `arctic health` and `arctic version`.

use crate::cli::{
    args::Globals,
    client::{ApiRequest, HttpResponse, read},
    errors::{CliError, Exit},
    names::sort_by_name,
    output::{self, or_empty},
    session::{self, CliSession},
    values::agent_url,
};
use arctic_api_types::responses::{ErrorBody, Identity, Liveness, Peer, Readiness, ReadinessCheck, key};
use arctic_core::model::{VERSION, build};
use serde_json::{Value, json};
use std::time::Duration;

/// The default request timeout of `arctic version`. It is short, so that the command returns quickly when the agent is
/// down.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `arctic health`. Exits with 0 if the agent is healthy, 4 if it is unreachable, and 6 if it reports a failure.
pub(crate) async fn health(globals: &Globals, readyz: bool, gateway: bool) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let path = match readyz {
        _ if gateway => "/readyz?gateway=true",
        true => "/readyz",
        false => "/livez",
    };
    let response =
        probe(&session, || ApiRequest::get(path).no_failover()).await.map_err(|e| session.explain_guess(e))?;
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    if !body.is_object() || body[key!(ErrorBody.error)].is_string() {
        return Err(CliError::from_response(response.status, &response.body, response.header("x-request-id")));
    }
    let (status, checks) = match readyz {
        true => read("GET /readyz", &body).map(|ready: Readiness| (ready.status, ready.checks))?,
        false => (read::<Liveness>("GET /livez", &body)?.status, Vec::new()),
    };
    let failing: Vec<&str> = checks.iter().filter(|c| c.status == "fail").map(|c| c.name.as_str()).collect();
    session.print_result(&health_text(&status, &checks), body)?;
    if response.is_success() {
        return Ok(());
    }
    let mut error =
        CliError::new(Exit::Degraded, "NOT_READY", if readyz { "agent is not ready" } else { "agent is not healthy" });
    if !failing.is_empty() {
        error = error.with_fact("failing", failing.join(", "));
    }
    Err(error)
}

/// Sends a health probe. An agent lists its checks to a public address only with a credential, so the probe is then repeated with one.
pub(super) async fn probe(session: &CliSession, request: impl Fn() -> ApiRequest) -> Result<HttpResponse, CliError> {
    let anonymous = session.client.send(&request().public()).await?;
    let body: Value = serde_json::from_slice(&anonymous.body).unwrap_or_default();
    if !body[key!(Readiness.checks)].as_array().is_some_and(Vec::is_empty) {
        return Ok(anonymous);
    }

    // The status alone is a valid result for an operator who is not logged in.
    Ok(session.client.send(&request()).await.unwrap_or(anonymous))
}

fn health_text(status: &str, checks: &[ReadinessCheck]) -> String {
    let mut out = format!("{status}\n");
    let checks: Vec<Vec<String>> =
        checks.iter().map(|c| vec![c.name.clone(), c.status.clone(), c.message.clone()]).collect();
    if !checks.is_empty() {
        out.push_str(&output::lines(&["CHECK", "STATUS", "MESSAGE"], &checks));
    }
    out
}

/// Runs `arctic version`. Always exits with 0 (operations.md §7), because the CLI's version is known even if no agent
/// responds.
pub(crate) async fn version(globals: &Globals) -> Result<(), CliError> {
    let globals = Globals { timeout: Some(globals.timeout.unwrap_or(VERSION_TIMEOUT)), ..globals.clone() };
    let (view, log) = session::output_of(&globals)?;
    let mut builds = json!({ "cli": build(), "agent": null });
    let (mut text, mut object) = match agent_version(&globals).await {
        Ok((Identity { version: agent, build: agent_build, .. }, url, peers)) => {
            if agent != VERSION {
                log.warn(&format!("version mismatch: the agent runs {agent}, but this CLI is {VERSION}"));
            }
            let mut text = format!("CLI    {VERSION}\nAgent  {agent} ({url})");
            for peer in &peers {
                let (name, version) = (&peer.name, or_empty(&peer.version));
                if version != agent && !version.is_empty() {
                    log.warn(&format!(
                        "version mismatch: peer {name} runs {version}, but the agent you are connected to runs {agent}"
                    ));
                }
                text = format!("{text}\nPeer   {version} ({name})");
            }
            // Agents before v0.2.0 do not report their build.
            if !agent_build.is_empty() {
                builds["agent"] = json!(agent_build);
            }
            let peers: Value =
                peers.iter().map(|p| json!({ "id": p.id, "name": p.name, "version": p.version })).collect();
            (text, json!({ "cli": VERSION, "agent": agent, "url": url, "peers": peers }))
        }
        Err(e) => {
            let text = format!("CLI    {VERSION}\nAgent  not reachable ({})", e.text);
            (text, json!({ "cli": VERSION, "agent": null, "url": null, "peers": [] }))
        }
    };
    text = format!("{text}\nBuild  {}", build());
    if let Some(other) = builds["agent"].as_str().filter(|other| *other != build()) {
        text = format!("{text} (the agent's build is {other})");
    }
    object["builds"] = builds;
    if globals.verbose {
        let roots = &globals.trust_roots;
        let keys = roots.key_ids();
        let open = "none (this is an open build, which accepts licenses from `arctic license create`)";
        let listed = if roots.is_open() { open.to_owned() } else { keys.join(", ") };
        text = format!("{text}\nKeys   {listed}");
        object["license_keys"] = json!(keys);
    }
    session::print_result(&view, &text, object)
}

/// Returns the agent's identity, its URL and the other peers. Without a credential, the list of peers is empty.
async fn agent_version(globals: &Globals) -> Result<(Identity, String, Vec<Peer>), CliError> {
    let session = CliSession::open(globals).await?;
    let identity = session.identity().await?;
    let url = session.client.agent().map(agent_url).unwrap_or_default();
    let note = |e: &CliError| session.log.debug(&format!("cannot read the versions of the peers: {}", e.text));
    let mut peers = session.peers().await.inspect_err(note).unwrap_or_default();
    peers.retain(|p| !p.is_local);
    sort_by_name(&mut peers);
    Ok((identity, url, peers))
}
