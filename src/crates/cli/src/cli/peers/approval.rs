//! `arctic cluster admission` and `arctic peers pending|approve|reject` (api.md §4).

use crate::cli::{
    client::ApiCall,
    errors::CliError,
    output::{self, Column, Noun, cell_plain, cell_time},
    session::{CliSession, list_of},
};
use arctic_core::model::same_name;
use serde_json::{Value, json};

const MODE_PATH: &str = "/v1/admission";
const HOSTS_PATH: &str = "/v1/admission/hosts";

const WAITING_HOST: Noun = Noun {
    keys: &["id", "name", "status", "source", "endpoints", "public_key", "last_call"],
    columns: &[
        Column::new("ID", "id", cell_plain),
        Column::new("NAME", "name", cell_plain),
        Column::new("STATUS", "status", cell_plain),
        Column::new("SOURCE", "source", cell_plain),
        Column::new("PUBLIC-KEY", "public_key", cell_plain),
        Column::new("LAST-CALL", "last_call", cell_time),
        Column::wide("ENDPOINTS", "endpoints", cell_plain),
    ],
};

/// `cluster admission`: shows the mode, or sets it.
pub async fn mode(session: &CliSession, mode: Option<&str>) -> Result<(), CliError> {
    let answer = match mode {
        Some(mode) => session.write(ApiCall::put(MODE_PATH, &json!({ "mode": mode }))).await,
        None => read_mode(session).await,
    };
    let answer = answer.map_err(explain_older_release)?;
    session.log.warnings_of(&answer);
    let meaning = match answer["mode"].as_str() {
        Some("approval") => "a host that has only the license waits until an operator approves it",
        _ => "every host that has the license can join",
    };
    let mode = format!("{} ({meaning})", output::plain(&answer["mode"]));
    session.print_result(&output::labelled([("Mode", mode), ("Reason", output::plain(&answer["reason"]))]), answer)
}

pub(super) async fn pending(session: &CliSession) -> Result<(), CliError> {
    let empty = "No host is waiting at this agent. Use --peer to ask the member that the host called.";
    session.print_list(&WAITING_HOST, hosts(session).await?, empty)
}

pub(super) async fn approve(session: &CliSession, host: &str) -> Result<(), CliError> {
    let call = ApiCall::post_empty(format!("{HOSTS_PATH}/{}/approve", find(session, host).await?));
    print_decision(session, session.write(call.patience(super::ADD_PATIENCE)).await?)
}

pub(super) async fn reject(session: &CliSession, host: &str) -> Result<(), CliError> {
    let call = ApiCall::post_empty(format!("{HOSTS_PATH}/{}/reject", find(session, host).await?));
    print_decision(session, session.write(call).await?)
}

fn print_decision(session: &CliSession, host: Value) -> Result<(), CliError> {
    session.log.warnings_of(&host);
    let outcome = match (output::plain(&host["status"]).as_str(), session.writing.dry_run) {
        ("joined", _) => "was approved and has joined the cluster".to_owned(),
        (status, true) => format!("would be {status}"),
        (status, false) => format!("was {status}"),
    };
    session.print_result(&format!("Host {} {outcome}", output::title(&host)), host)
}

pub(super) async fn read_mode(session: &CliSession) -> Result<Value, CliError> {
    session.call(ApiCall::get(MODE_PATH)).await
}

/// Tells the operator what `peers delete` of `deleted` did to the admission mode, which was `before`.
pub(super) fn tell_mode_after_delete(session: &CliSession, deleted: &str, before: Result<Value, CliError>) {
    match before {
        Ok(answer) => {
            let verb = if session.writing.dry_run { "would be" } else { "is now" };
            session.log.hint(&format!(
                "The admission mode {verb} `approval`, because the deleted host still has the license and could \
                 rejoin under a new identity.\nInvitations and `arctic peers add` at a member work as before. To \
                 undo this: arctic cluster admission license"
            ));
            let older = answer["not_enforced_by"].as_array().into_iter().flatten().filter(|id| **id != deleted);
            let older: Vec<String> = older.map(output::plain).collect();
            if !older.is_empty() {
                session.log.warn(&format!(
                    "members that run an older release do not enforce approval, so the deleted host can still rejoin \
                     through them. Upgrade these members: {}",
                    older.join(", ")
                ));
            }
        }
        Err(e) if e.code == "NOT_FOUND" => session.log.warn(
            "this agent runs an older release that has no admission mode, so the deleted host can rejoin under a new \
             identity. Upgrade every member, then run `arctic cluster admission approval`.",
        ),
        Err(e) => session.log.warn(&format!("cannot read the admission mode: {}", e.text)),
    }
}

async fn hosts(session: &CliSession) -> Result<Vec<Value>, CliError> {
    Ok(list_of(session.call(ApiCall::get(HOSTS_PATH)).await.map_err(explain_older_release)?, "hosts"))
}

/// The id of the host with this id or name. Hosts choose their own names, so a name can be ambiguous.
async fn find(session: &CliSession, wanted: &str) -> Result<String, CliError> {
    let is_meant = |host: &&Value| host["id"] == wanted || host["name"].as_str().is_some_and(|n| same_name(n, wanted));
    let ids: Vec<String> = hosts(session).await?.iter().filter(is_meant).map(|h| output::plain(&h["id"])).collect();
    match ids.as_slice() {
        [id] => Ok(id.clone()),
        [] => Err(CliError::not_found(format!("no host `{wanted}` is waiting for approval at this agent"))
            .with_hint("a host waits at the member that it called: arctic peers pending --peer MEMBER")),
        _ => Err(CliError::usage(format!("several waiting hosts call themselves `{wanted}`"))
            .with_fact("ids", ids.join(", "))
            .with_hint("compare the public keys in `arctic peers pending`, and name the host by its id")),
    }
}

/// A 404 that is about the peer of `--peer` keeps its own text.
fn explain_older_release(error: CliError) -> CliError {
    if error.code != "NOT_FOUND" || error.text.starts_with("peer ") {
        return error;
    }
    error
        .with_text(
            "this agent runs an older release that has no admission mode: it lets in every host with the license",
        )
        .with_hint("upgrade the agent")
}
