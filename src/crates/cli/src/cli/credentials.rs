//! `arctic credentials …` (api.md §7).

use super::{
    access,
    args::{CredentialsCommand, Globals},
    client::ApiCall,
    config::Config,
    errors::CliError,
    names,
    output::{self, Column, Noun, cell_plain, cell_time, named},
    prompt::{confirm, must_ask},
    session::{CliSession, list_of},
};
use arctic_agent::api::CredentialView;
use arctic_core::model::ClientId;
use serde_json::{Map, Value, json};

const CREDENTIAL: Noun = Noun {
    keys: CredentialView::KEYS,
    columns: &[
        Column::new("CLIENT-ID", "client_id", cell_plain),
        Column::new("SCOPES", "scopes", cell_plain),
        Column::new("DESCRIPTION", "description", cell_plain),
        // By name where the called agent knows the peer.
        Column::new("ISSUER", "issuer_peer_id", |item, key, _| named(item, "issuer", key)),
        Column::new("CREATED", "created_at", cell_time),
        Column::new("LAST-USED", "last_used_at", cell_time),
    ],
};

pub async fn run(globals: &Globals, command: &CredentialsCommand) -> Result<(), CliError> {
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

async fn all(session: &CliSession) -> Result<Vec<Value>, CliError> {
    let mut list = list_of(session.call(ApiCall::get("/v1/credentials")).await?, "credentials");
    list.sort_by_cached_key(|c| output::plain(&c["client_id"]));
    Ok(list)
}

async fn list(session: &CliSession) -> Result<(), CliError> {
    let mut found = all(session).await?;
    if !session.view.is_structured() {
        let peers = session.peers().await?;
        for credential in &mut found {
            let issuer = peers.iter().find(|peer| peer["id"] == credential["issuer_peer_id"]);
            credential["issuer"] = issuer.map(|peer| peer["name"].clone()).unwrap_or_default();
        }
    }
    session.print_list(&CREDENTIAL, found, "No credentials. Make one with: arctic credentials create")
}

async fn create(session: &CliSession, scopes: &[String], description: Option<&str>) -> Result<(), CliError> {
    let mut body = Map::new();
    if !scopes.is_empty() {
        let scopes: Vec<&str> = scopes.iter().map(|scope| scope.trim()).collect();
        body.insert("scopes".to_owned(), json!(scopes));
    }
    body.extend(description.map(|d| ("description".to_owned(), json!(d))));
    let made = session.write(ApiCall::post("/v1/credentials", &Value::Object(body))).await?;
    show_secret(session, made, &[("Client ID", "client_id"), ("Client Secret", "client_secret"), ("Scopes", "scopes")])
}

fn show_secret(session: &CliSession, answer: Value, labels: &[(&str, &str)]) -> Result<(), CliError> {
    if !session.writing.dry_run {
        session.log.warn("the client secret is shown this once: keep it now");
    }
    let rows = labels.iter().map(|(label, key)| (format!("{label}:"), output::plain(&answer[*key])));
    session.print_result(&output::labelled(rows), answer)
}

async fn revoke(globals: &Globals, argument: &str) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    let id = match names::as_id::<ClientId>(argument) {
        Some(id) => id,
        None => {
            let mut known = all(&session).await?;
            known.iter_mut().for_each(|c| c["id"] = c["client_id"].clone());
            names::pick("credential", ClientId::PREFIX, argument, &known)?
        }
    };
    if asks {
        let known = all(&session).await?;
        let found = known.iter().find(|c| c["client_id"] == id.as_str());
        let scopes = found.map(|c| output::plain(&c["scopes"])).unwrap_or_default();
        let goes = [format!("credential {id} ({scopes})"), "all its tokens, at once".to_owned()];
        confirm(&format!("Revoke credential {id}?"), &goes)?;
    }
    let answer =
        session.write(ApiCall::delete(format!("/v1/credentials/{id}"))).await.map_err(|e| match e.code.as_str() {
            "CANNOT_REVOKE_CURRENT" => e.with_hint("arctic credentials replace stores another one first"),
            _ => e,
        })?;
    session.print_deleted("Credential", &id, &answer)
}

async fn rotate(globals: &Globals, update_config: bool) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    // A config that cannot be written must be known before the secret is given out.
    let place = session.config_path.clone().zip(session.cluster.clone());
    if update_config && place.is_none() {
        return Err(CliError::config("--update-config needs a config file with this cluster"));
    }
    let call = ApiCall::post_empty("/v1/cluster/credentials/rotate");
    let answer = session.write(call).await?;
    let labels = [
        ("Client ID", "client_id"),
        ("Client Secret", "client_secret"),
        ("Version", "version"),
        ("Old secret valid until", "old_valid_until"),
    ];
    show_secret(&session, answer.clone(), &labels)?;
    if let (true, false, Some((path, cluster))) = (update_config, session.writing.dry_run, place) {
        let [id, secret] = ["client_id", "client_secret"].map(|key| output::plain(&answer[key]));
        let mut before = id.clone();
        Config::update_cluster(&path, &cluster, |entry| {
            before = std::mem::replace(&mut entry.client_id, id.clone());
            entry.client_secret = secret;
        })?;
        session.log.hint(&format!("Configuration saved to {}", path.display()));
        if before != id && !before.is_empty() {
            let text =
                format!("the credential that it had before stays valid: arctic credentials revoke {before} ends it");
            session.log.warn(&text);
        }
    }
    Ok(())
}
