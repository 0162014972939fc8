//! `arctic peers invite` and `arctic peers invitations` (cli.md §6), for the tokens with which hosts join the cluster.

use crate::cli::{
    args::{Globals, InvitationsCommand, InviteArgs},
    client::{ApiRequest, Received, given_options, list_of},
    errors::CliError,
    output::{Column, Noun, cell_plain, or_empty},
    session::CliSession,
    values::parsed,
};
use arctic_api_types::responses::{InvitationList, Issued, NewInvitation, key};
use arctic_core::model::{Endpoint, Invitation, shell_word};
use arctic_node::is_public_address;
use serde_json::{Value, json};
use std::{ffi::OsString, time::Duration};

/// The agent tells every peer of the new admission mode before it responds.
const RESTRICTED_TIMEOUT: Duration = Duration::from_secs(65);

pub(crate) const NEXT_HOST: &str = "To add a host, start its agent and run this command on it:";

const ISSUED: Noun<Received<Issued>> = Noun::of_response(&[
    Column::new("ID", key!(Issued.id), cell_plain),
    Column::new("STATUS", key!(Issued.status), cell_plain),
    Column::new("RESTRICTED", key!(Issued.restricted), cell_plain),
    Column::new("USED", key!(Issued.used), cell_plain),
    Column::new("USES", key!(Issued.uses), cell_plain),
    Column::new("EXPIRES", key!(Issued.expires_at), cell_plain),
    Column::wide("NETWORKS", key!(Issued.networks), cell_plain),
]);

/// Creates an invitation and prints the join command.
pub(crate) async fn invite(globals: &Globals, args: &InviteArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let networks = Some(&args.networks).filter(|networks| !networks.is_empty());
    let mut terms = given_options(json!({ "networks": networks, "uses": args.uses, "valid_for_s": args.valid_for }));
    let made = if terms != json!({}) {
        terms["restricted"] = json!(args.restricted);
        let request = ApiRequest::post("/v1/invitations/custom", &terms).min_timeout(RESTRICTED_TIMEOUT);
        session.write(request).await?
    } else if args.restricted {
        let request = ApiRequest::post_empty("/v1/invitations/restricted").min_timeout(RESTRICTED_TIMEOUT);
        session.write(request).await?
    } else {
        make(&session).await?
    };
    session.log.hint(NEXT_HOST);
    session.print_result(&line_of(&made), made.json.clone())?;
    explain(&session, &made, args.uses.unwrap_or(1));
    if let Some(id) = made.id.as_ref().filter(|_| args.uses.or(args.valid_for).is_some()) {
        session.log.hint(&format!("To end it earlier, run: arctic peers invitations revoke {id}"));
        if !args.restricted {
            session.log.warn("whoever has this invitation can become an administrator; for branches, add --restricted");
        }
    }
    Ok(())
}

pub(crate) async fn run(globals: &Globals, command: &InvitationsCommand) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let invitations = list(&session).await?;
    let InvitationsCommand::Revoke { id } = command else {
        return session.print_list(
            &ISSUED,
            invitations,
            "This agent has no invitations. Create one with: arctic peers invite",
        );
    };
    // The argument is not repeated or sent, because it may be the invitation itself.
    let Some(Issued { id, .. }) =
        invitations.into_iter().map(|issued| issued.body).find(|issued| issued.id.eq_ignore_ascii_case(id.trim()))
    else {
        return Err(CliError::not_found("this agent has no invitation with that id")
            .with_hint("see `arctic peers invitations list`, with --peer for those that another host has created"));
    };
    let response: Value = session.write(ApiRequest::delete(format!("/v1/invitations/{id}"))).await?;
    session.print_deleted("Invitation", id, &response)
}

async fn list(session: &CliSession) -> Result<Vec<Received<Issued>>, CliError> {
    Ok(list_of!(session.send(ApiRequest::get("/v1/invitations").no_failover()).await?, InvitationList.invitations))
}

/// Returns a warning if a peer that is about to be removed has an invitation with which it could return.
pub(crate) async fn warning_for_removal(session: &CliSession, peer_id: &str) -> Option<String> {
    let has_it = |issued: &Received<Issued>| issued.status == "valid" && issued.peer_ids.iter().any(|id| id == peer_id);
    let id = list(session).await.ok()?.into_iter().find(has_it)?.body.id;
    Some(format!(
        "this peer has an invitation that is still valid; to keep it out, run: arctic peers invitations revoke {id}"
    ))
}

pub(crate) async fn make(session: &CliSession) -> Result<Received<NewInvitation>, CliError> {
    session.write(ApiRequest::post_empty("/v1/invitations")).await
}

/// Returns the `arctic up --join` command for an invitation. The operator can paste it unchanged on any host, because
/// the host's name is the default peer name.
pub(crate) fn line_of(made: &NewInvitation) -> String {
    let quoted = |flag: &str| Vec::from_iter(flag.splitn(2, '=').map(shell_word)).join("=") + " ";
    let mode = made.server_flag.as_deref().map(quoted).unwrap_or_default();
    format!("arctic up {mode}--join {}", or_empty(&made.invitation))
}

/// Tells the operator which addresses the new host will try, and how long the invitation is valid.
pub(crate) fn explain(session: &CliSession, made: &NewInvitation, uses: u64) {
    if let Some(invitation) = parsed::<Invitation>(&made.invitation) {
        session.log.hint(&reached_at(&invitation.endpoints));
    }
    session.log.hint(&good_for(made, uses));
}

fn reached_at(endpoints: &[Endpoint]) -> String {
    let listed = endpoints.iter().map(Endpoint::to_string).collect::<Vec<_>>().join(", ");
    let is_private = |endpoint: &Endpoint| endpoint.ip().is_some_and(|ip| !is_public_address(ip));
    let advice = match endpoints.iter().all(is_private) {
        true => " No public address is known. If the new host needs one, run: arctic up --invite --public-address HOST",
        false => "",
    };
    format!("The new host will contact this agent at {listed}.{advice}")
}

fn good_for(made: &NewInvitation, uses: u64) -> String {
    let (hosts, each) = if uses == 1 { ("one host".to_owned(), "That") } else { (format!("{uses} hosts"), "Each") };
    let is_restricted = parsed::<Invitation>(&made.invitation).is_some_and(|invitation| invitation.is_restricted);
    let (role, next) = match is_restricted {
        true => ("a restricted member", "For another invitation, run: arctic peers invite --restricted"),
        false => {
            ("an administrator", "For a host that must not control the cluster, run: arctic peers invite --restricted")
        }
    };
    format!(
        "This invitation is valid for {hosts} until {}. {each} host joins as {role}, under its host name unless you add \
             --name. {next}",
        or_empty(&made.expires_at),
    )
}

/// Reassembles an invitation that whitespace has split into several arguments, so that no usage error prints a part of
/// the secret. A valid invitation is also converted to its canonical form.
pub(crate) fn rejoin(mut args: Vec<OsString>) -> Vec<OsString> {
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
