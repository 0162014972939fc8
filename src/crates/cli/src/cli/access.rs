//! The operator's own way in: `login`, `credentials replace`, and a credential that outlives the peer that issued it.
//!
//! A credential ends with its issuer (cluster.md §3). Whatever removes a peer therefore asks here first.

use super::{
    args::{Globals, LoginArgs},
    client::{ApiCall, Auth},
    config::{ClusterEntry, Config, PeerEntry, peer_entry},
    errors::{CliError, Exit},
    exchange::is_of_this_host,
    names::Named,
    output,
    prompt::{confirm, must_ask},
    session::{CliSession, given, secret_in},
    this_host,
};
use arctic_agent::api::responses::{Credential, CredentialList, LicenseState, NewCredential, Peer};
use arctic_core::model::{PeerId, Secret};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use std::{path::PathBuf, slice};

/// Each may take the whole time-out.
const PEERS_TRIED_MAX: usize = 5;
const LOGIN_HINT: &str =
    "pass --recovery-token-file FILE with the token from the agent's host, or --client-id ID --client-secret-file FILE";

/// Stores a credential that works: a given one, or a new one where the recovery token proves who asks.
pub async fn login(globals: &Globals, args: &LoginArgs) -> Result<(), CliError> {
    if globals.dry_run || given(&globals.peer).is_some() {
        return Err(CliError::usage(
            "login does not support --peer or --dry-run: it logs in to the agent you are connected to and \
                 updates the config file",
        ));
    }
    let mut session = CliSession::open(globals).await?;
    let offered = args.client_id.as_ref().zip(args.client_secret_file.as_deref());
    if let Some((client_id, file)) = offered {
        let client_secret = Secret::from_input(&secret_in(file, "the client secret file")?);
        session.client.auth = Auth::Credential { client_id: client_id.clone(), client_secret };
        session.client.prove().await?;
    } else {
        prove_by_host(&mut session).await?;
    }
    let Login { cluster_id, client_id, peer_id, agent, path } = keep_login(globals, &session, None).await?;
    let text = format!("Logged in to {cluster_id} at {agent}\nConfiguration saved to {}", path.display());
    session.print_result(&text, json!({ "cluster_id": cluster_id, "client_id": client_id, "peer_id": peer_id }))
}

/// A credential that the config file holds now.
pub struct Login {
    pub cluster_id: String,
    client_id: String,
    peer_id: String,
    /// Name and id of the peer that was called.
    agent: String,
    path: PathBuf,
}

/// A credential together with its secret.
pub struct IssuedCredential {
    client_id: String,
    client_secret: String,
}

impl IssuedCredential {
    /// Takes the two fields of a response. They are absent only in a dry run, which stores nothing.
    pub fn new(client_id: Option<String>, client_secret: Option<String>) -> Self {
        Self { client_id: client_id.unwrap_or_default(), client_secret: client_secret.unwrap_or_default() }
    }

    pub fn auth(&self) -> Auth {
        Auth::Credential { client_id: self.client_id.clone(), client_secret: Secret::from_input(&self.client_secret) }
    }
}

/// Where the operator gave no proof, root on the agent's host has one.
pub async fn prove_by_host(session: &mut CliSession) -> Result<(), CliError> {
    if matches!(session.client.auth, Auth::Nobody | Auth::Credential { .. }) {
        session.client.auth = Auth::Recovery(token_of_this_host(session).await?);
    }
    Ok(())
}

/// Stores the credential in `known`, or else that of the session. A session with another proof asks for a new credential.
pub async fn keep_login(
    globals: &Globals,
    session: &CliSession,
    known: Option<IssuedCredential>,
) -> Result<Login, CliError> {
    let identity = session.identity().await?;
    let cluster_id = identity.cluster_id;
    if cluster_id.is_empty() {
        let error = CliError::new(Exit::General, "NOT_BOOTSTRAPPED", "this agent is not bootstrapped");
        return Err(error.with_hint("arctic up --name NAME"));
    }
    let license: LicenseState = session.call(ApiCall::get("/v1/license")).await?;
    let mut peers = match session.peers().await {
        // Not every credential may list them, and no suspended agent does: the called one is enough.
        Err(e) if cannot_look(&e) => vec![Peer { id: identity.peer_id.clone(), is_local: true, ..Peer::default() }],
        peers => peers?,
    };
    // The called agent is known to answer here.
    peers.sort_by_key(|p| !p.is_local);
    let made = match (known, &session.client.auth) {
        (Some(known), _) => known,
        (None, Auth::Credential { client_id, client_secret }) => {
            IssuedCredential { client_id: client_id.clone(), client_secret: client_secret.reveal().to_owned() }
        }
        _ => {
            let made = issue(session, None).await?;
            tell_all(session, None).await;
            made
        }
    };
    let entry = ClusterEntry {
        cluster_id: cluster_id.clone(),
        customer_id: output::plain(&license.license["customer_id"]),
        client_id: made.client_id.clone(),
        client_secret: made.client_secret.clone(),
        peers: peers.iter().map(|peer| listed(session, peer)).collect(),
        ..ClusterEntry::default()
    };
    let path = super::config::path_or_default(globals.config.as_ref())?;
    Config::update(&path, |config| config.log_in(entry)).map_err(|e| e.with_fact("made", made.client_id.clone()))?;
    let agent = peers.first().map(Peer::title).unwrap_or_default();
    Ok(Login { cluster_id, client_id: made.client_id, peer_id: identity.peer_id, agent, path })
}

/// Root on the host of the agent needs no file name.
async fn token_of_this_host(session: &CliSession) -> Result<String, CliError> {
    let unproven = || CliError::usage("cannot log in without a credential or a recovery token").with_hint(LOGIN_HINT);
    match session.client.agent() {
        Some(agent) if is_of_this_host(agent).await => {}
        _ => return Err(unproven()),
    }
    this_host::recovery_token().await.map_err(|(file, reason)| unproven().with_fact(&file, reason))
}

/// For a secret that others may know: another credential is stored, then the old one ends with all its tokens.
pub async fn replace(globals: &Globals) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let mut session = CliSession::open(globals).await?;
    let Some(old) = own_client(&session) else {
        return Err(CliError::config("the config file has no credential for this cluster").with_hint("arctic login"));
    };
    if asks {
        let goes =
            [format!("credential {old}, for everyone who uses it"), "all of its access tokens, immediately".to_owned()];
        confirm("Replace your credential?", &goes)?;
    }
    let made = issue(&session, None).await?;
    if session.writing.dry_run {
        let text = format!("Credential {old} would be replaced");
        return session.print_result(&text, json!({ "client_id": null, "ended": null }));
    }
    store(&session, &made, &session.own_peer().await?)?;
    session.client.auth = made.auth();
    let client_id = made.client_id;
    session.client.prove().await?;
    // Whoever issued the old one hears of the new one first.
    tell_all(&session, None).await;
    let ended = session.call_as_newcomer::<Value>(|| ApiCall::delete(format!("/v1/credentials/{old}"))).await;
    ended.map_err(|e| e.with_fact("stored", &client_id).with_hint(format!("arctic credentials revoke {old}")))?;
    tell_all(&session, None).await;
    let text = format!("Credential {old} was revoked. Its replacement {client_id} is stored in the config file");
    session.print_result(&text, json!({ "client_id": client_id, "ended": old }))
}

/// What a peer takes from clients of the API when it goes.
pub struct Ending {
    issuer: String,
    credentials: Vec<Credential>,
}

impl Ending {
    pub async fn with(session: &CliSession, issuer: &str) -> Result<Ending, CliError> {
        let all = match session.call::<CredentialList>(ApiCall::get("/v1/credentials")).await {
            Err(e) if cannot_look(&e) => {
                session.log.warn(&format!(
                    "cannot list the credentials that become invalid when the peer is removed: {}",
                    e.text
                ));
                Vec::new()
            }
            answer => answer?.credentials,
        };
        let credentials = all.into_iter().filter(|c| c.issuer_peer_id == issuer).collect();
        Ok(Ending { issuer: issuer.to_owned(), credentials })
    }

    /// For the confirmation.
    pub fn words(&self, session: &CliSession) -> Vec<String> {
        let own = own_client(session);
        let words = |c: &Credential| {
            let (id, scopes, what) = (&c.client_id, c.scopes.join(" "), c.description.clone());
            let about = [scopes, what].into_iter().filter(|w| !w.is_empty()).collect::<Vec<_>>().join(", ");
            let note = if own.as_ref() == Some(id) { ": this is yours, and a replacement is stored first" } else { "" };
            format!("credential {id} ({about}){note}")
        };
        self.credentials.iter().map(words).collect()
    }

    fn has(&self, client_id: Option<String>) -> bool {
        client_id.is_some_and(|id| self.credentials.iter().any(|c| c.client_id == id))
    }

    /// Where the caller's own credential ends, one of a peer that stays takes its place in the config file, or nothing is
    /// removed. Without other peers there is nothing left to call.
    pub async fn keep_access(&self, session: &CliSession) -> Result<(), CliError> {
        if session.writing.dry_run {
            return Ok(());
        }
        if self.has(own_client(session)) {
            return match self.replace_own(session).await {
                // Whoever holds the recovery token of a host has a way in.
                Err(e) if matches!(session.client.auth, Auth::Recovery(_)) => {
                    session.log.warn(&format!(
                        "your credential will become invalid, and no replacement could be created: {}",
                        e.text
                    ));
                    Ok(())
                }
                replaced => replaced.map_err(|e| locked_out(&e.text)),
            };
        }
        if self.has(client_of_token(session)) {
            return Err(locked_out("your access token belongs to a credential that this peer issued"));
        }
        Ok(())
    }

    async fn replace_own(&self, session: &CliSession) -> Result<(), CliError> {
        let mut staying = session.peers().await?;
        staying.retain(|p| p.id != self.issuer);
        // An agent that has just started has not heard of anyone yet.
        let healthy = |p: &Peer| p.status == "healthy";
        let place = |p: &Peer| {
            let mut listed = session.entry().into_iter().flat_map(ClusterEntry::peers_in_order);
            (!p.is_local, !healthy(p), listed.position(|entry| p.id == entry.peer_id).unwrap_or(usize::MAX))
        };
        staying.sort_by_key(place);
        let mut outcome = Ok(());
        for peer in staying.iter().take(PEERS_TRIED_MAX) {
            let at = peer.id.parse::<PeerId>().ok().filter(|_| !peer.is_local);
            outcome = issue(session, at).await.and_then(|made| store(session, &made, peer));
            if outcome.is_ok() {
                tell_all(session, at).await;
                break;
            }
        }
        outcome
    }
}

fn cannot_look(e: &CliError) -> bool {
    matches!(e.code.as_str(), "FORBIDDEN" | "LICENSE_SUSPENDED")
}

fn locked_out(reason: &str) -> CliError {
    let text = "this would lock you out: your credential becomes invalid when the peer that issued it is removed";
    CliError::new(Exit::General, "CONFLICT", text).with_fact("reason", reason).with_hint(
        "run `arctic login --url URL` against a peer that stays in the cluster, or repeat this command with \
             --recovery-token-file FILE",
    )
}

/// The credential for an agent that becomes a cluster of its own, and so drops what others issued: the stored one where it
/// is its own, else a new one. None without a config entry.
pub async fn for_new_cluster(session: &CliSession, own: &Peer) -> Result<Option<IssuedCredential>, CliError> {
    let Some(entry) = session.entry().filter(|_| !session.writing.dry_run) else { return Ok(None) };
    let staying = Ending::with(session, &own.id).await?;
    if staying.has(own_client(session)) {
        return Ok(Some(IssuedCredential {
            client_id: entry.client_id.clone(),
            client_secret: entry.client_secret.clone(),
        }));
    }
    issue(session, None).await.map(Some)
}

/// The agent is called in its new cluster from now on, and not as a member of the old one.
pub fn move_to_new_cluster(
    session: &CliSession,
    cluster_id: &str,
    credential: &IssuedCredential,
    own: &Peer,
) -> Result<(), CliError> {
    let Some(path) = &session.config_path else { return Ok(()) };
    let entry = ClusterEntry {
        cluster_id: cluster_id.to_owned(),
        customer_id: session.entry().map(|c| c.customer_id.clone()).unwrap_or_default(),
        client_id: credential.client_id.clone(),
        client_secret: credential.client_secret.clone(),
        peers: vec![listed(session, own)],
        ..ClusterEntry::default()
    };
    Config::update(path, |config| config.log_in(entry))
}

/// A credential with the scopes of the caller, issued by this peer or the called one.
async fn issue(session: &CliSession, at: Option<PeerId>) -> Result<IssuedCredential, CliError> {
    let user = std::env::var("USER").map_or(String::new(), |user| format!(" of {user}"));
    let body = json!({ "description": format!("arctic{user}") });
    let call = || at.into_iter().fold(ApiCall::post("/v1/credentials", &body), ApiCall::at);
    let made: NewCredential = match session.write(call()).await {
        Err(e) if e.code == "UNAUTHORIZED" && at.is_some() => {
            tell_all(session, None).await;
            session.call_as_newcomer(|| session.writing.call(call())).await
        }
        made => made,
    }?;
    Ok(IssuedCredential::new(made.client_id, made.client_secret))
}

/// Puts a new credential in the place of the stored one, and lists who issued it.
fn store(session: &CliSession, made: &IssuedCredential, issuer: &Peer) -> Result<(), CliError> {
    let place = session.config_path.as_ref().zip(session.cluster.as_ref());
    let (path, cluster) = place.ok_or_else(|| {
        CliError::config("cannot store the credential because there is no config file for this cluster")
    })?;
    let (client_id, client_secret) = (made.client_id.clone(), made.client_secret.clone());
    let peer = listed(session, issuer);
    Config::update_cluster(path, cluster, |entry| {
        (entry.client_id, entry.client_secret) = (client_id, client_secret);
        entry.list_peer(peer);
    })
}

/// A peer as the config file lists it: the called agent at the address that works from here.
pub fn listed(session: &CliSession, peer: &Peer) -> PeerEntry {
    let is_called = peer.is_local && session.client.target.is_none();
    if let Some(agent) = session.client.agent().filter(|_| is_called) {
        return peer_entry(&peer.id, &peer.name, slice::from_ref(agent));
    }
    peer_entry(&peer.id, &peer.name, &peer.endpoints.iter().filter_map(|e| e.parse().ok()).collect::<Vec<_>>())
}

/// So that every member knows what is new, and no credential that ended; their next heartbeats tell them anyway.
pub async fn tell_all(session: &CliSession, at: Option<PeerId>) {
    if let Err(e) = session.call::<Value>(at.into_iter().fold(ApiCall::sync(), ApiCall::at)).await {
        session.log.debug(&format!("cluster sync failed: {}", e.text));
    }
}

/// The client that the config file logs in as.
fn own_client(session: &CliSession) -> Option<String> {
    session.entry().map(|c| c.client_id.clone()).filter(|id| !id.is_empty())
}

/// The client that a given token is for.
fn client_of_token(session: &CliSession) -> Option<String> {
    let Auth::Token(token) = &session.client.auth else { return None };
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    claims["sub"].as_str().map(str::to_owned)
}
