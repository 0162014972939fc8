//! `arctic notifications` (cli.md §3), which manages the webhooks to which the cluster posts its problems.

use crate::cli::{
    args::{Globals, NotificationsCommand},
    client::{ApiRequest, Received, list_of, percent_encoded},
    errors::{CliError, Exit},
    files,
    output::{Column, Noun, cell_plain, or_else},
    session::CliSession,
};
use arctic_api_types::responses::{Webhook, WebhookList, key};
use serde_json::{Value, json};
use std::path::Path;

const PATH: &str = "/v1/notifications";
const ADD: &str = "arctic notifications add URL";

const WEBHOOK: Noun<Received<Webhook>> = Noun::of_response(&[
    Column::new("ID", key!(Webhook.id), cell_plain),
    Column::new("ORIGIN", key!(Webhook.origin), cell_plain),
    Column::new("FROM", key!(Webhook.posted_by), cell_plain),
    Column::new("STATE", key!(Webhook.failure), |webhook, _, _| or_else(&webhook.failure, "ok")),
]);

pub(crate) async fn run(globals: &Globals, command: &NotificationsCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    // A restricted member refuses this request, so it never gets to see a new URL.
    let webhooks = list_of!(session.send(ApiRequest::get(PATH)).await?, WebhookList.webhooks);
    match command {
        NotificationsCommand::List => {
            session.print_list(&WEBHOOK, webhooks, &format!("The cluster has no webhooks. To add one, run: {ADD}"))
        }
        NotificationsCommand::Add { webhook_url } => add(&session, webhook_url).await,
        NotificationsCommand::Test { id: Some(id) } => test(&session, vec![id.clone()]).await,
        NotificationsCommand::Test { id: None } => {
            test(&session, webhooks.into_iter().map(|webhook| webhook.body.id).collect()).await
        }
        NotificationsCommand::Delete { id } => {
            let response: Value = session.write(ApiRequest::delete(path_of(id)?)).await?;
            session.print_deleted("Webhook", id, &response)
        }
    }
}

/// Refuses a URL in place of the id, because the audit log records the path of a request.
fn path_of(id: &str) -> Result<String, CliError> {
    if id.is_empty() || id.contains('/') {
        return Err(CliError::usage("name the webhook by its id").with_hint("arctic notifications list"));
    }
    Ok(format!("{PATH}/{}", percent_encoded(id)))
}

async fn add(session: &CliSession, url: &str) -> Result<(), CliError> {
    let url = match url {
        "-" => files::read_input(Path::new(url))
            .map_err(|e| CliError::usage(format!("cannot read the URL from stdin: {e}")))?,
        url => url.to_owned(),
    };
    let Received { body: Webhook { id, origin, .. }, json } =
        session.write(ApiRequest::post(PATH, &json!({"webhook_url": url.trim()}))).await?;
    let text = match session.writing.dry_run {
        true => format!("The cluster would post its problems to {origin}"),
        false => format!("Webhook {id} posts to {origin}. To try it, run: arctic notifications test"),
    };
    session.print_result(&text, json)
}

async fn test(session: &CliSession, ids: Vec<String>) -> Result<(), CliError> {
    if ids.is_empty() {
        return Err(CliError::not_found("the cluster has no webhooks").with_hint(ADD));
    }
    let mut results: Vec<Received<Webhook>> = vec![];
    for id in &ids {
        results.push(session.write(ApiRequest::post(format!("{}/test", path_of(id)?), &json!({}))).await?);
    }
    let failed = results.iter().filter(|webhook| webhook.failure.is_some()).count();
    session.print_list(&WEBHOOK, results, "")?;
    match failed {
        0 => Ok(()),
        _ => Err(CliError::new(
            Exit::Degraded,
            "NOT_READY",
            format!("{failed} of {} webhooks did not accept the message", ids.len()),
        )),
    }
}
