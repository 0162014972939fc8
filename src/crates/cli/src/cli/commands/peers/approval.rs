//! `arctic cluster admission` and `arctic peers pending|approve|reject` (api.md §4).

use crate::cli::{
    client::{ApiRequest, Received, list_of},
    errors::CliError,
    names::Named,
    output::{self, Column, Noun, cell_plain, cell_time},
    session::CliSession,
};
use arctic_api_types::responses::{Admission, WaitingHost, WaitingHostList, key};
use arctic_core::model::same_name;
use serde_json::json;

const MODE_PATH: &str = "/v1/admission";
const HOSTS_PATH: &str = "/v1/admission/hosts";

const WAITING_HOST: Noun<Received<WaitingHost>> = Noun::of_response(&[
    Column::new("ID", key!(WaitingHost.id), cell_plain),
    Column::new("NAME", key!(WaitingHost.name), cell_plain),
    Column::new("STATUS", key!(WaitingHost.status), cell_plain),
    Column::new("SOURCE", key!(WaitingHost.source), cell_plain),
    Column::new("PUBLIC-KEY", key!(WaitingHost.public_key), cell_plain),
    Column::new("LAST-CALL", key!(WaitingHost.last_call), cell_time),
    Column::wide("ENDPOINTS", key!(WaitingHost.endpoints), cell_plain),
]);

/// Makes a new cluster admit hosts only by invitation or approval, because a host that leaves keeps the license.
pub(crate) async fn require(session: &CliSession) -> Result<(), CliError> {
    session.send::<Admission>(ApiRequest::put(MODE_PATH, &json!({ "mode": "approval" }))).await.map(drop)
}

/// Runs `cluster admission`, which shows or sets the admission mode.
pub(crate) async fn mode(session: &CliSession, mode: Option<&str>) -> Result<(), CliError> {
    let response = match mode {
        Some(mode) => session.write(ApiRequest::put(MODE_PATH, &json!({ "mode": mode }))).await,
        None => read_mode(session).await,
    };
    let response = response?;
    session.log.warn_all(&response.warnings);
    let meaning = match response.mode.as_str() {
        "approval" => "a host that has the license but no invitation cannot join until an operator approves it",
        _ => "every host that has the license can join",
    };
    let mode = format!("{} ({meaning})", response.mode);
    session.print_result(&output::labelled([("Mode", mode), ("Reason", response.body.reason)]), response.json)
}

pub(super) async fn pending(session: &CliSession) -> Result<(), CliError> {
    let empty = "No host is waiting for approval at this agent. Use --peer to query the peer that the host contacted.";
    session.print_list(&WAITING_HOST, hosts(session).await?, empty)
}

pub(super) async fn approve(session: &CliSession, host: &str) -> Result<(), CliError> {
    let request = ApiRequest::post_empty(format!("{HOSTS_PATH}/{}/approve", find(session, host).await?));
    print_decision(session, session.write(request.min_timeout(super::ADD_TIMEOUT)).await?)
}

pub(super) async fn reject(session: &CliSession, host: &str) -> Result<(), CliError> {
    let request = ApiRequest::post_empty(format!("{HOSTS_PATH}/{}/reject", find(session, host).await?));
    print_decision(session, session.write(request).await?)
}

fn print_decision(session: &CliSession, host: Received<WaitingHost>) -> Result<(), CliError> {
    session.log.warn_all(host.warnings.iter().flatten());
    let outcome = match (host.status.as_str(), session.writing.dry_run) {
        ("joined", _) => "was approved and has joined the cluster".to_owned(),
        (status, true) => format!("would be {status}"),
        (status, false) => format!("was {status}"),
    };
    session.print_result(&format!("Host {} {outcome}", host.title()), host.json)
}

pub(super) async fn read_mode(session: &CliSession) -> Result<Received<Admission>, CliError> {
    session.send(ApiRequest::get(MODE_PATH)).await
}

/// Tells the operator that deleting a peer has switched the admission mode to `approval`.
/// `before` is the result of reading the mode before the deletion.
pub(super) fn report_mode_after_delete(session: &CliSession, before: Result<Received<Admission>, CliError>) {
    match before {
        Ok(response) if response.mode == "approval" => {}
        Ok(_) => {
            let verb = if session.writing.dry_run { "would be" } else { "is now" };
            session.log.hint(&format!(
                "The admission mode {verb} `approval`, because the deleted host still has the license and could \
                 rejoin under a new identity.\nInvitations and `arctic peers add` on an existing peer work as \
                 before. To undo this, run: arctic cluster admission license"
            ));
        }
        Err(e) => session.log.warn(&format!("cannot read the admission mode: {}", e.text)),
    }
}

async fn hosts(session: &CliSession) -> Result<Vec<Received<WaitingHost>>, CliError> {
    Ok(list_of!(session.send(ApiRequest::get(HOSTS_PATH)).await?, WaitingHostList.hosts))
}

/// Returns the id of the host waiting for approval whose id or name is `wanted`. Hosts choose their own names, so a
/// name can be ambiguous.
async fn find(session: &CliSession, wanted: &str) -> Result<String, CliError> {
    let is_meant =
        |host: &Received<WaitingHost>| host.id == wanted || host.name.as_ref().is_some_and(|n| same_name(n, wanted));
    let ids: Vec<String> = hosts(session).await?.into_iter().filter(is_meant).map(|host| host.body.id).collect();
    match ids.as_slice() {
        [id] => Ok(id.clone()),
        [] => Err(CliError::not_found(format!("no host `{wanted}` is waiting for approval at this agent")).with_hint(
            "a join request is listed only on the peer that received it; to check another peer, run: arctic \
                 peers pending --peer PEER",
        )),
        _ => Err(CliError::usage(format!("several waiting hosts are named `{wanted}`"))
            .with_fact("ids", ids.join(", "))
            .with_hint("compare the public keys in `arctic peers pending`, and pass the id of the right host")),
    }
}
