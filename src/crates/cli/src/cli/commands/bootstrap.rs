//! `arctic bootstrap` (api.md §3, cli.md §5).

use crate::cli::{
    args::{BootstrapArgs, Globals},
    client::{ApiRequest, Client, Received, exchange::is_loopback, this_host},
    config::{ClusterEntry, Config, peer_entry, restricted_id},
    errors::{CliError, Exit},
    files,
    names::check_name,
    output,
    session::{CliSession, agent_address, given, print, secret_in},
};
use arctic_api_types::responses::{Bootstrapped, ErrorBody, key};
use arctic_core::model::{CollectMap, Endpoint, check_peer_name, shell_word};
use serde::Serialize;
use serde_json::{Value, value::RawValue};
use std::path::Path;

/// The body of a bootstrap request. The license is sent byte for byte, because serializing it again could invalidate
/// its signature.
#[derive(Default, Serialize)]
pub(crate) struct BootstrapRequest<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub license: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<&'a [Endpoint]>,
    /// The description to give the credential that the bootstrap creates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
}

impl BootstrapRequest<'_> {
    pub(crate) fn to_api_request(&self) -> ApiRequest {
        let body = serde_json::to_string(self).expect("strings and raw JSON always serialize");
        ApiRequest::post("/v1/bootstrap", &body).public()
    }
}

/// Returns the recovery token given on the command line, in the environment or in a file.
pub(crate) fn given_recovery_token(globals: &Globals) -> Result<Option<String>, CliError> {
    match given(&globals.recovery_token) {
        Some(token) => Ok(Some(token.to_owned())),
        None => globals.recovery_token_file.as_deref().map(|file| secret_in(file, "recovery token file")).transpose(),
    }
}

/// Sends a bootstrap request, and makes the client trust the identity key that the agent has created.
pub(crate) async fn send(
    client: &Client,
    request: impl Fn() -> ApiRequest,
    token: Option<&str>,
) -> Result<Received<Bootstrapped>, CliError> {
    let made = send_with_token(client, request, token).await?;
    if let Some(agent) = client.agent().filter(|_| made.peer_public_key.is_some()) {
        client.trust.note_bootstrap(agent, &made);
        client.trust.warn_if_unencrypted(agent, client.log).await;
    }
    Ok(made)
}

/// If the local agent requires its recovery token and the request lacked it, sends the request again with the token
/// from the agent's token file.
async fn send_with_token(
    client: &Client,
    request: impl Fn() -> ApiRequest,
    token: Option<&str>,
) -> Result<Received<Bootstrapped>, CliError> {
    let needs_token = |e: &CliError| {
        e.response
            .as_ref()
            .is_some_and(|a| matches!(a[key!(ErrorBody.details)]["needs"].as_str(), Some("recovery_token")))
    };
    let refused = match client.json(request().with_recovery_token(token)).await {
        Err(e) if needs_token(&e) => e,
        response => return response.map_err(with_exact_text),
    };
    let token = this_host::recovery_token(client, refused).await?;
    client.json(request().with_recovery_token(Some(&token))).await.map_err(with_exact_text)
}

pub(crate) async fn run(globals: &Globals, args: &BootstrapArgs) -> Result<(), CliError> {
    let file = args.license_file.as_deref().ok_or_else(|| CliError::missing("--license-file"))?;
    let url = given(&globals.url).ok_or_else(|| {
        let error = CliError::new(Exit::Usage, "MISSING_FIELD", "--url is required for bootstrap");
        error.with_hint("pass --url http://HOST:8080")
    })?;
    let agent = agent_address(url)?;
    if given(&globals.peer).is_some() {
        let error = CliError::usage("bootstrap does not support --peer: it acts on the agent at --url");
        return Err(error.with_hint("remove --peer, or unset ARCTIC_PEER if it is set in the environment"));
    }
    if let Some(name) = given(&args.name) {
        check_name(name, check_peer_name)?;
    }
    let license = read_license(file)?;
    let request = BootstrapRequest { license: Some(&license), name: given(&args.name), ..Default::default() };
    // Check the config file first, because the agent returns the client secret only once.
    let session = CliSession::for_bootstrap(&Globals { is_pinning: true, ..globals.clone() }, agent.clone())?;
    let token = given_recovery_token(globals)?;
    let response =
        send(&session.client, || session.writing.apply_to(request.to_api_request()), token.as_deref()).await?;
    if session.writing.dry_run {
        session.log.hint("Dry run: nothing was changed.");
    }
    show(&session, &response)?;
    if session.writing.dry_run {
        return Ok(());
    }
    save(&session, &agent, args, &license, &response)
}

/// Reads a license file without changing its bytes.
pub(super) fn read_license(file: &Path) -> Result<Box<RawValue>, CliError> {
    let text = files::read_input(file).map_err(|e| unreadable(file, &e.to_string()))?;
    let document: Box<RawValue> =
        serde_json::from_str(text.trim()).map_err(|e| unreadable(file, &format!("not valid JSON: {e}")))?;
    if document.get().starts_with('{') { Ok(document) } else { Err(unreadable(file, "not a JSON object")) }
}

pub(super) fn unreadable(file: &Path, reason: &str) -> CliError {
    CliError::new(Exit::General, "INVALID_REQUEST", "cannot read license file")
        .with_fact("file", file.display().to_string())
        .with_fact("reason", reason)
}

fn with_exact_text(error: CliError) -> CliError {
    match error.code.as_str() {
        "LICENSE_EXPIRED" => error.with_text("license has expired"),
        "ALREADY_BOOTSTRAPPED" => error.with_text("agent is already bootstrapped"),
        _ => error,
    }
}

const LABELS: [(&str, &str); 8] = [
    ("Peer ID", key!(Bootstrapped.peer_id)),
    ("Cluster ID", key!(Bootstrapped.cluster_id)),
    ("Client ID", key!(Bootstrapped.client_id)),
    ("Client Secret", key!(Bootstrapped.client_secret)),
    ("License ID", key!(Bootstrapped.license_id)),
    ("Expires", key!(Bootstrapped.expires_at)),
    ("Max Peers", key!(Bootstrapped.max_nodes)),
    ("Max Services", key!(Bootstrapped.max_services)),
];

fn show(session: &CliSession, response: &Received<Bootstrapped>) -> Result<(), CliError> {
    let rows = LABELS.map(|(label, key)| (format!("{label}:"), output::plain(&response.json[key])));
    session.print_result(&output::labelled(rows), response.json.clone())?;
    if !session.view.is_structured() {
        session.log.hint("Save the client secret now. It will not be shown again.");
    }
    Ok(())
}

fn save(
    session: &CliSession,
    agent: &Endpoint,
    args: &BootstrapArgs,
    license: &RawValue,
    response: &Bootstrapped,
) -> Result<(), CliError> {
    let Some(path) = &session.config_path else { return Ok(()) };
    let entry = entry_of(&session.client, agent, given(&args.name).unwrap_or_default(), license, response);
    let becomes_current = Config::update(path, |config| config.add_bootstrapped(entry, args.set_current))
        .map_err(|e| e.with_fact("bootstrap", "succeeded; save the client id and secret shown above"))?;
    let saved = format!("Configuration saved to {}", path.display());
    if session.view.is_structured() {
        session.log.hint(&saved);
    } else {
        print(&format!("{saved}\n"));
    }
    if !becomes_current {
        session.log.hint("Your current cluster is unchanged. To add this agent to it, run:");
        session.log.hint(&format!("  {}", add_line(agent, given(&args.name))));
        if is_loopback(agent) {
            session.log.hint(&format!(
                "  Replace {} with an address of this host that the other peers can reach.",
                agent.host()
            ));
        }
    }
    Ok(())
}

pub(crate) fn entry_of(
    client: &Client,
    agent: &Endpoint,
    name: &str,
    license: &RawValue,
    response: &Bootstrapped,
) -> ClusterEntry {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let document: Value = serde_json::from_str(license.get()).unwrap_or_default();
    let mut entry = ClusterEntry {
        cluster_id: text(&response.cluster_id),
        customer_id: output::plain(&document["customer_id"]),
        client_id: text(&response.client_id),
        client_secret: text(&response.client_secret),
        peers: vec![peer_entry(&text(&response.peer_id), name, std::slice::from_ref(agent))],
        pinned_keys: client.agent_key().map(|key| (text(&response.peer_id), key.to_string())).into_iter().collect_map(),
        ..ClusterEntry::default()
    };
    entry.set_restricted_issuer(restricted_id(&text(&response.peer_id)));
    entry
}

/// Returns the shell command that adds a newly bootstrapped agent to the config file's current cluster.
fn add_line(agent: &Endpoint, name: Option<&str>) -> String {
    let name = name.map(|name| format!(" --name {}", shell_word(name))).unwrap_or_default();
    format!("arctic peers add {}{name}", shell_word(&agent.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_the_peers_add_command_for_a_shell() {
        let agent: Endpoint = "10.0.0.2".parse().unwrap();
        assert_eq!(add_line(&agent, None), "arctic peers add 10.0.0.2:8080");
        assert_eq!(add_line(&agent, Some("tokyo-1")), "arctic peers add 10.0.0.2:8080 --name tokyo-1");
        assert_eq!(add_line(&agent, Some("it's; rm")), r"arctic peers add 10.0.0.2:8080 --name 'it'\''s; rm'");
    }

    // accepts: 000-07
    #[test]
    fn sends_the_license_byte_for_byte() {
        let text = "{\"b\":1.0,\"a\" : 1e2,\"b\":2}";
        let license: Box<RawValue> = serde_json::from_str(text).unwrap();
        let body = serde_json::to_string(&BootstrapRequest { license: Some(&license), ..Default::default() }).unwrap();
        assert_eq!(body, format!("{{\"license\":{text}}}"));
    }
}
