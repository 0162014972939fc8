//! `arctic credentials …` (api.md §7).

use super::access;
use crate::cli::{
    args::{CredentialsCommand, Globals},
    client::{ApiRequest, Received, given_options, list_of},
    config::Config,
    errors::CliError,
    names,
    output::{
        self, Column, Noun, cell_plain, cell_time, named,
        prompt::{confirm, must_ask},
    },
    session::CliSession,
};
use arctic_api_types::responses::{Credential, CredentialList, NewCredential, RotatedCredential, key};
use arctic_core::model::{ClientId, OrderBy};
use serde_json::{Value, json};

/// The JSON key under which the CLI adds the name of the peer that issued a credential, for the table of `credentials
/// list`.
const ISSUER_NAME: &str = "issuer";

const CREDENTIAL: Noun<Received<Credential>> = Noun::of_response(&[
    Column::new("CLIENT-ID", key!(Credential.client_id), cell_plain),
    Column::new("SCOPES", key!(Credential.scopes), cell_plain),
    Column::new("DESCRIPTION", key!(Credential.description), cell_plain),
    // Shows the issuer's name if the connected agent knows that peer, and otherwise its id.
    Column::new("ISSUER", key!(Credential.issuer_peer_id), |item, key, _| named(&item.json, ISSUER_NAME, key)),
    Column::new("CREATED", key!(Credential.created_at), cell_time),
    Column::new("LAST-USED", key!(Credential.last_used_at), cell_time),
]);

pub(crate) async fn run(globals: &Globals, command: &CredentialsCommand) -> Result<(), CliError> {
    match command {
        CredentialsCommand::List => list(&CliSession::open(globals).await?).await,
        CredentialsCommand::Create { scopes, description } => {
            create(&CliSession::open(globals).await?, scopes, description.as_deref()).await
        }
        CredentialsCommand::Revoke { id } => revoke(globals, id).await,
        CredentialsCommand::Rotate { update_config } => rotate(globals, *update_config).await,
        CredentialsCommand::Replace => access::replace(globals).await,
    }
}

async fn all(session: &CliSession) -> Result<Vec<Received<Credential>>, CliError> {
    let mut list = list_of!(session.send(ApiRequest::get("/v1/credentials")).await?, CredentialList.credentials);
    list.order_by(|a, b| a.client_id.cmp(&b.client_id));
    Ok(list)
}

async fn list(session: &CliSession) -> Result<(), CliError> {
    let mut found = all(session).await?;
    if !session.view.is_structured() {
        let peers = session.peers().await?;
        for credential in &mut found {
            let issuer = peers.iter().find(|peer| peer.id == credential.issuer_peer_id);
            credential.json[ISSUER_NAME] = json!(issuer.map(|peer| &peer.name));
        }
    }
    session.print_list(&CREDENTIAL, found, "No credentials. Create one with: arctic credentials create")
}

async fn create(session: &CliSession, scopes: &[String], description: Option<&str>) -> Result<(), CliError> {
    let scopes =
        (!scopes.is_empty()).then(|| Vec::from_iter(scopes.iter().map(|scope| arctic_core::model::plain_word(scope))));
    let body = given_options(json!({ "scopes": scopes, "description": description }));
    let made = session.write(ApiRequest::post("/v1/credentials", &body)).await?;
    show_secret(
        session,
        made,
        &[
            ("Client ID", key!(NewCredential.client_id)),
            ("Client Secret", key!(NewCredential.client_secret)),
            ("Scopes", key!(NewCredential.scopes)),
        ],
    )
}

fn show_secret(session: &CliSession, response: Value, labels: &[(&str, &str)]) -> Result<(), CliError> {
    if !session.writing.dry_run {
        session.log.warn("save the client secret now; it will not be shown again");
    }
    let rows = labels.iter().map(|(label, key)| (format!("{label}:"), output::plain(&response[*key])));
    session.print_result(&output::labelled(rows), response)
}

async fn revoke(globals: &Globals, argument: &str) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    let id = match names::as_id::<ClientId>(argument) {
        Some(id) => id,
        None => names::pick("credential", ClientId::PREFIX, argument, &all(&session).await?)?,
    };
    if asks {
        let known = all(&session).await?;
        let found = known.iter().find(|c| c.client_id == id);
        let scopes = found.map(|c| c.scopes.join(" ")).unwrap_or_default();
        let removals = [format!("credential {id} ({scopes})"), "all of its access tokens, immediately".to_owned()];
        confirm(&format!("Revoke credential {id}?"), &removals)?;
    }
    let response: Value =
        session.write(ApiRequest::delete(format!("/v1/credentials/{id}"))).await.map_err(|e| {
            match e.code.as_str() {
                "CANNOT_REVOKE_CURRENT" => e.with_hint(
                    "use `arctic credentials replace`, which stores a new credential before it revokes the one \
                     that you are using",
                ),
                _ => e,
            }
        })?;
    session.print_deleted("Credential", &id, &response)
}

async fn rotate(globals: &Globals, update_config: bool) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    // Check for a config entry first, because the agent returns the new secret only once.
    let place = session.config_path.clone().zip(session.cluster.clone());
    if update_config && place.is_none() {
        return Err(CliError::config("--update-config requires a config file that lists this cluster"));
    }
    let request = ApiRequest::post_empty("/v1/cluster/credentials/rotate");
    let response: Received<RotatedCredential> = session.write(request).await?;
    let labels = [
        ("Client ID", key!(RotatedCredential.client_id)),
        ("Client Secret", key!(RotatedCredential.client_secret)),
        ("Version", key!(RotatedCredential.version)),
        ("Old secret valid until", key!(RotatedCredential.old_valid_until)),
    ];
    show_secret(&session, response.json, &labels)?;
    if let (true, false, Some((path, cluster))) = (update_config, session.writing.dry_run, place) {
        session.check_responder()?;
        let (id, secret) = (response.body.client_id, response.body.client_secret.unwrap_or_default());
        let mut before = id.clone();
        Config::update_cluster(&path, &cluster, |entry| {
            before = std::mem::replace(&mut entry.client_id, id.clone());
            entry.client_secret = secret;
            entry.set_restricted_issuer(session.client.restricted_responder());
        })?;
        session.log.hint(&format!("Configuration saved to {}", path.display()));
        if before != id && !before.is_empty() {
            let text = format!(
                "the credential that the config file held before is still valid; to revoke it, run: arctic \
                     credentials revoke {before}"
            );
            session.log.warn(&text);
        }
    }
    Ok(())
}
