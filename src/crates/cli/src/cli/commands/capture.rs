//! `arctic capture` (cli.md §3), which shows and sets how a host captures the TCP connections of its clients.

use crate::cli::{
    args::{CaptureCommand, Globals},
    client::{ApiRequest, compat},
    errors::CliError,
    session::CliSession,
};
use arctic_agent::api::responses::{CaptureMode, key};
use arctic_core::model::TcpCapture;
use serde_json::json;

const PATH: &str = "/v1/capture";

pub async fn run(globals: &Globals, command: &CaptureCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let (response, verb) = match command {
        CaptureCommand::Get => (get(&session).await, "is"),
        CaptureCommand::Set { mode } => {
            let request = ApiRequest::put(PATH, &json!({ key!(CaptureMode.mode): mode })).no_failover().applied();
            (session.write(request).await, if session.writing.dry_run { "would be" } else { "is now" })
        }
    };
    let capture = response.map_err(|e| compat::explain_missing_endpoint(&session, e))?;
    session.log.warn_all(&capture.warnings);
    let meaning = match TcpCapture::from_text(&capture.mode) {
        Some(TcpCapture::Forward) => ": the host's forward rules apply to captured TCP",
        Some(TcpCapture::Input) => ": the host's forward rules do not apply to captured TCP",
        None => "",
    };
    session.print_result(&format!("The capture mode {verb} {}{meaning}", capture.mode), capture.json.clone())?;
    match command {
        CaptureCommand::Get => Ok(()),
        CaptureCommand::Set { .. } => session.writing.check(&capture.json),
    }
}

async fn get(session: &CliSession) -> Result<CaptureMode, CliError> {
    session.send(ApiRequest::get(PATH).no_failover()).await
}

/// Names the rules that the host's firewall lacks. An agent of 0.3.0 or earlier cannot tell.
pub async fn warn_of_missing_rules(session: &CliSession) {
    match get(session).await {
        Ok(capture) => session.log.warn_all(&capture.warnings),
        Err(e) if e.code == "NOT_FOUND" => {}
        Err(e) => session.log.warn(&format!("cannot check the host's firewall: {}; run `arctic doctor`", e.text)),
    }
}
