//! `arctic peers invite` (cli.md §6): prints the command with which another host joins the cluster.

use super::{
    args::Globals, client::ApiCall, compat, errors::CliError, output::or_empty, session::CliSession, values::parsed,
};
use arctic_agent::{api::responses::NewInvitation, node::is_public_address};
use arctic_core::model::{Endpoint, Invitation};
use ipnet::IpNet;
use serde_json::json;
use std::{ffi::OsString, time::Duration};

/// The agent tells every peer of the new admission mode before it responds.
const RESTRICTED_TIMEOUT: Duration = Duration::from_secs(65);

pub const NEXT_HOST: &str = "To add a host, start its agent and run this command on it:";

/// Creates an invitation and prints the join command.
pub async fn invite(globals: &Globals, is_restricted: bool, networks: &[IpNet]) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let made = match is_restricted {
        true if !networks.is_empty() => session
            .write(
                ApiCall::post("/v1/invitations/granted", &json!({ "networks": networks }))
                    .min_timeout(RESTRICTED_TIMEOUT),
            )
            .await
            .map_err(compat::explain_missing_site_limits)?,
        true => session
            .write(ApiCall::post_empty("/v1/invitations/restricted").min_timeout(RESTRICTED_TIMEOUT))
            .await
            .map_err(compat::explain_missing_sites)?,
        false => make(&session).await?,
    };
    session.log.hint(NEXT_HOST);
    session.print_result(&line_of(&made), made.json.clone())?;
    explain(&session, &made);
    Ok(())
}

pub async fn make(session: &CliSession) -> Result<NewInvitation, CliError> {
    session.write(ApiCall::post_empty("/v1/invitations")).await.map_err(compat::explain_failed_invite)
}

/// Returns the `arctic up --join` command for an invitation. The operator can paste it unchanged on any host, because
/// the host's name is the default peer name.
pub fn line_of(made: &NewInvitation) -> String {
    format!("arctic up --join {}", or_empty(&made.invitation))
}

/// Tells the operator which addresses the new host will try, and how long the invitation is valid.
pub fn explain(session: &CliSession, made: &NewInvitation) {
    if let Some(invitation) = parsed::<Invitation>(&made.invitation) {
        session.log.hint(&reached_at(&invitation.endpoints));
    }
    session.log.hint(&good_for(made));
}

fn reached_at(endpoints: &[Endpoint]) -> String {
    let listed = endpoints.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(", ");
    let is_private = |endpoint: &Endpoint| endpoint.ip().is_some_and(|ip| !is_public_address(ip));
    let advice = match endpoints.iter().all(is_private) {
        true => {
            " No public address is known. If the new host needs one, set ADVERTISE_ENDPOINTS=HOST:PORT for this agent, \
             reload it, and create another invitation."
        }
        false => "",
    };
    format!("The new host will contact this agent at {listed}.{advice}")
}

fn good_for(made: &NewInvitation) -> String {
    let is_restricted = parsed::<Invitation>(&made.invitation).is_some_and(|invitation| invitation.is_restricted);
    format!(
        "This invitation is valid for one host until {}. That host joins under its host name unless you add \
             --name. For another invitation, run: arctic peers invite{}",
        or_empty(&made.expires_at),
        if is_restricted { " --restricted" } else { "" }
    )
}

/// Reassembles an invitation that whitespace has split into several arguments, so that no usage error prints a part of
/// the secret. A valid invitation is also converted to its canonical form, which agents of every release accept.
pub fn rejoin(mut args: Vec<OsString>) -> Vec<OsString> {
    let is_flag = |arg: &OsString| arg.to_str().is_some_and(|arg| arg == "--join" || arg.starts_with("--join="));
    let Some(flag) = args.iter().position(is_flag) else { return args };
    let words: Vec<String> = args[flag..].iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let whole = (1..=words.len()).find_map(|count| Some((count, words[..count].join(" ").parse::<Invitation>().ok()?)));
    let (count, joined) = match whole {
        Some((count, invitation)) => (count, format!("--join={}", *invitation.reveal())),
        None => {
            // `up` has no positional arguments, so everything up to the next flag is part of the damaged invitation.
            let count = 1 + words[1..].iter().take_while(|word| !word.starts_with('-')).count();
            (count, words[..count].join(" ").replacen("--join ", "--join=", 1))
        }
    };
    args.drain(flag + 1..flag + count);
    args[flag] = joined.into();
    args
}
