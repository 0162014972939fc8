//! `arctic peers invite` (cli.md §6): the line that makes the next host a member.

use super::{args::Globals, client::ApiCall, errors::CliError, output, session::CliSession};
use serde_json::Value;

pub const NEXT_HOST: &str = "On the next host, while its agent runs:";

/// `peers invite`.
pub async fn invite(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let made = make(&session).await?;
    session.log.hint(NEXT_HOST);
    session.print_result(&line_of(&made), made.clone())?;
    session.log.hint(&good_for(&made));
    Ok(())
}

pub async fn make(session: &CliSession) -> Result<Value, CliError> {
    session
        .write(ApiCall::post_empty("/v1/invitations"))
        .await
        .map_err(|e| if e.code == "NOT_FOUND" { too_old(e) } else { e })
}

pub fn line_of(made: &Value) -> String {
    format!("arctic up --name NAME --join {}", output::plain(&made["invitation"]))
}

pub fn good_for(made: &Value) -> String {
    format!(
        "The line is good for one host until {}; another one: arctic peers invite",
        output::plain(&made["expires_at"])
    )
}

pub fn too_old(error: CliError) -> CliError {
    error
        .with_text("this agent is of an older version, which knows no invitations")
        .with_hint("upgrade it, or use the long way: arctic bootstrap, then arctic peers add at a member")
}
