//! `arctic down`, `services pause` and `services resume` (cli.md §6), and the part of `up` that ends a pause.

use crate::cli::{
    args::Globals,
    client::{ApiRequest, Received, exchange::is_of_this_host, given_options},
    errors::CliError,
    session::{CliSession, given},
    values::agent_url,
};
use arctic_api_types::responses::{Pause, Service};
use arctic_core::model::shell_word;
use serde_json::json;

const PATH: &str = "/v1/pause";

pub(crate) async fn down(globals: &Globals) -> Result<(), CliError> {
    let session = open(globals).await?;
    session.refuse_unnamed_agent(globals, "down").await?;
    let pause: Received<Pause> = session.write(request(true, None)).await?;
    let name = session.own_peer().await?.name;
    let text = format!("The routes of {name} {} paused", if session.writing.dry_run { "would be" } else { "are" });
    session.print_result(&text, pause.json.clone())?;
    explain_traffic(&session, &pause.blocked);
    let peer = given(&globals.peer).map(|peer| format!(" --peer {}", shell_word(peer)));
    // Without --url, `up` acts on this host, whatever the config file says.
    let url = match (given(&globals.url), session.client.agent()) {
        (Some(url), _) => Some(shell_word(url).to_string()),
        (None, Some(agent)) if peer.is_none() && !is_of_this_host(agent).await => Some(agent_url(agent)),
        _ => None,
    };
    let url = url.map(|url| format!(" --url {url}"));
    session.log.hint(&format!("To resume, run: arctic up{}{}", url.unwrap_or_default(), peer.unwrap_or_default()));
    session.writing.check(&pause.json)
}

/// Runs `arctic up --peer`, which only ends that host's pause.
pub(crate) async fn resume_peer(globals: &Globals) -> Result<(), CliError> {
    let session = open(globals).await?;
    let pause: Received<Pause> = session.write(request(false, None)).await?;
    session
        .print_result(&format!("The routes of {} are in use", session.own_peer().await?.name), pause.json.clone())?;
    remind_of_services(&session, &pause);
    session.writing.check(&pause.json)
}

/// Ends the pause of the connected host, and returns whether there was one.
pub(crate) async fn resume(session: &CliSession) -> Result<bool, CliError> {
    let pause = get(session).await?;
    if pause.paused {
        let request = request(false, None).with_query(&[("wait", "applied".to_owned())]);
        session.send::<Pause>(request).await?;
    }
    remind_of_services(session, &pause);
    Ok(pause.paused)
}

/// Returns what is paused on the connected host.
pub(crate) async fn get(session: &CliSession) -> Result<Pause, CliError> {
    session.send(ApiRequest::get(PATH)).await
}

pub(crate) async fn service(globals: &Globals, service: &str, is_paused: bool) -> Result<(), CliError> {
    let session = open(globals).await?;
    let id = session.service_id(service).await?;
    let Service { name, source_peer_id, .. } = session.send(ApiRequest::get(format!("/v1/services/{id}"))).await?;
    let mut request = request(is_paused, Some(&id));
    if source_peer_id != session.own_peer().await?.id {
        request =
            request.at(source_peer_id.parse().map_err(|_| CliError::internal("the service names no source peer"))?);
    }
    let pause: Received<Pause> = session.write(request).await?;
    let verb = if session.writing.dry_run { "would be" } else { "is" };
    let text = format!("Service {name} {verb} {}", if is_paused { "paused" } else { "resumed" });
    session.print_result(&text, pause.json.clone())?;
    if is_paused {
        explain_traffic(&session, &Vec::from_iter(pause.blocked.iter().filter(|blocked| **blocked == name).cloned()));
        session.log.hint(&format!("To resume, run: arctic services resume {name}"));
    } else if pause.paused {
        session.log.warn("it carries no traffic yet, because all routes of its host are paused until `arctic up`");
    }
    session.writing.check(&pause.json)
}

/// Opens a session that waits until a change is applied, because the next step is usually to compare the traffic.
async fn open(globals: &Globals) -> Result<CliSession, CliError> {
    CliSession::open(&Globals { wait: true, ..globals.clone() }).await
}

fn request(is_paused: bool, service: Option<&str>) -> ApiRequest {
    ApiRequest::put(PATH, &given_options(json!({ "paused": is_paused, "service_id": service }))).no_failover().applied()
}

fn explain_traffic(session: &CliSession, blocked: &[String]) {
    session.log.hint(&match blocked {
        [] => "New flows take plain routing, unless they are held or another route covers them.".to_owned(),
        _ => format!("The traffic of these fail-closed services is dropped: {}.", blocked.join(", ")),
    });
}

fn remind_of_services(session: &CliSession, pause: &Pause) {
    for name in &pause.services {
        session.log.hint(&format!("Service {name} stays paused. To resume it, run: arctic services resume {name}"));
    }
}
