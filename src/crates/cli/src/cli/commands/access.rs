//! Manages the operator's own credential: `login`, `credentials replace`, and replacing a credential before the peer
//! that issued it is removed.
//!
//! A credential becomes invalid when its issuer leaves the cluster (cluster.md §3), so every command that removes a
//! peer calls this module first.

use crate::cli::{
    args::{Globals, LoginArgs},
    client::{ApiRequest, Auth, this_host, tokens::claim_of, trust::is_member},
    config::{ClusterEntry, Config, PeerEntry, peer_entry, restricted_id},
    errors::{CliError, Exit},
    names::Named,
    output::{
        self,
        prompt::{confirm, must_ask},
    },
    session::{CliSession, given, secret_in},
};
use arctic_api_types::responses::{Credential, CredentialList, LicenseState, NewCredential, Peer};
use arctic_core::model::{CollectMap, OrderBy, PeerId, Secret};
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::PathBuf, slice};

/// The most peers that the CLI asks for a replacement credential before it removes the peer that issued the operator's
/// credential. Each attempt can take the full request timeout.
const PEERS_TRIED_MAX: usize = 5;
const LOGIN_HINT: &str =
    "pass --recovery-token-file FILE with the token from the agent's host, or --client-id ID --client-secret-file FILE";

/// Runs `arctic login`: verifies the credential that the operator passed and stores it in the config file. Without one,
/// authenticates with the recovery token and stores a newly issued credential.
pub(crate) async fn login(globals: &Globals, args: &LoginArgs) -> Result<(), CliError> {
    if globals.dry_run || given(&globals.peer).is_some() {
        return Err(CliError::usage(
            "login does not support --peer or --dry-run: it logs in to the agent you are connected to and \
                 updates the config file",
        ));
    }
    let globals = &Globals { is_pinning: true, ..globals.clone() };
    let mut session = CliSession::open(globals).await?;
    let offered = args.client_id.as_ref().zip(args.client_secret_file.as_deref());
    if let Some((client_id, file)) = offered {
        let client_secret = Secret::from_input(&secret_in(file, "the client secret file")?);
        session.client.auth = Auth::Credential { client_id: client_id.clone(), client_secret };
        session.client.prove().await?;
    } else {
        prove_by_host(&mut session).await?;
    }
    let Login { cluster_id, client_id, peer_id, agent, path, .. } = keep_login(globals, &session, None).await?;
    let text = format!("Logged in to {cluster_id} at {agent}\nConfiguration saved to {}", path.display());
    session.print_result(&text, json!({ "cluster_id": cluster_id, "client_id": client_id, "peer_id": peer_id }))?;
    if let Some(key) = session.client.agent_key() {
        session.log.hint(&format!("Pinned the agent's key {key}"));
    }
    Ok(())
}

/// Describes a credential that has just been stored in the config file.
pub(crate) struct Login {
    /// The key of the entry in the config file.
    pub entry: String,
    cluster_id: String,
    client_id: String,
    peer_id: String,
    /// The name and id of the peer that the CLI logged in to.
    agent: String,
    path: PathBuf,
}

/// A client id together with its secret. The type does not implement `Debug`, so that the secret cannot be logged.
#[derive(serde::Deserialize)]
pub(crate) struct IssuedCredential {
    client_id: String,
    client_secret: String,
}

impl IssuedCredential {
    /// Builds a credential from the client id and secret in an API response. A dry run returns neither, so both become
    /// empty strings, which are never stored.
    pub(crate) fn new(client_id: Option<String>, client_secret: Option<String>) -> Self {
        Self { client_id: client_id.unwrap_or_default(), client_secret: client_secret.unwrap_or_default() }
    }

    pub(crate) fn auth(&self) -> Auth {
        Auth::Credential { client_id: self.client_id.clone(), client_secret: Secret::from_input(&self.client_secret) }
    }
}

/// Makes the session authenticate with the local agent's recovery token, which root can read from a file. Does nothing
/// if the operator has already passed an access token or a recovery token.
pub(crate) async fn prove_by_host(session: &mut CliSession) -> Result<(), CliError> {
    if matches!(session.client.auth, Auth::Nobody | Auth::Credential { .. }) {
        let error = CliError::usage("cannot log in without a credential or a recovery token").with_hint(LOGIN_HINT);
        session.client.auth = Auth::Recovery(this_host::recovery_token(&session.client, error).await?);
    }
    Ok(())
}

/// Stores a credential in the config file, together with the cluster's peers. The credential is `known` if given, or
/// else the one that the session uses. If the session authenticates with a token instead, the agent issues a new
/// credential.
pub(crate) async fn keep_login(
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
    let peer_id = session.confirmed_id(&cluster_id, identity.peer_id).await?;
    let issuer = restricted_id(&peer_id);
    let license: LicenseState = session.send(ApiRequest::get("/v1/license")).await?;
    let mut peers = match session.peers().await {
        // The credential may lack the scope to list peers, and a suspended agent lists none. The connected agent alone
        // is enough.
        Err(e) if cannot_list(&e) => vec![Peer { id: peer_id.clone(), is_local: true, ..Peer::default() }],
        peers => peers?,
    };
    // List the connected agent first, because it is known to be reachable from this machine.
    peers.order_by_key(|p| !p.is_local);
    if issuer.is_some() {
        let name = peers.first().map(|own| own.name.clone()).unwrap_or_default();
        peers = vec![Peer { id: peer_id.clone(), name, is_local: true, ..Peer::default() }];
    }
    let made = match (known, &session.client.auth) {
        (Some(known), _) => known,
        (None, Auth::Credential { client_id, client_secret }) => {
            IssuedCredential { client_id: client_id.clone(), client_secret: client_secret.reveal().to_owned() }
        }
        _ => {
            let made = issue(session, None).await?;
            sync_cluster(session, None).await;
            made
        }
    };
    let mut entry = ClusterEntry {
        cluster_id: cluster_id.clone(),
        customer_id: output::plain(&license.license["customer_id"]),
        client_id: made.client_id.clone(),
        client_secret: made.client_secret.clone(),
        peers: peers.iter().map(|peer| listed(session, peer)).collect(),
        pinned_keys: pins(session, &peers),
        ..ClusterEntry::default()
    };
    entry.set_restricted_issuer(issuer);
    let path = crate::cli::config::path_or_default(globals.config.as_ref())?;
    let entry = Config::update(&path, |config| config.log_in(entry))
        .map_err(|e| e.with_fact("made", made.client_id.clone()))?;
    if entry != cluster_id {
        session.log.hint(&format!("This credential is valid only on the restricted member, so your other one was kept. Select it with --url or with --cluster {entry}."));
    }
    if let Some(agent) = session.client.agent() {
        session.client.trust.warn_if_unencrypted(agent, session.log).await;
    }
    let agent = peers.first().map(Peer::title).unwrap_or_default();
    Ok(Login { entry, cluster_id, client_id: made.client_id, peer_id, agent, path })
}

/// Returns the keys to pin: the one that the connected agent has proved, and those that it lists for the other members
/// among `peers`. Nothing is pinned if the agent did not use TLS.
fn pins(session: &CliSession, peers: &[Peer]) -> BTreeMap<String, String> {
    let Some(proved) = session.client.agent_key() else { return BTreeMap::new() };
    let key_of = |peer: &Peer| if peer.is_local { proved.to_string() } else { peer.public_key.clone() };
    peers
        .iter()
        .filter(|peer| peer.is_local || is_member(peer))
        .map(|peer| (peer.id.clone(), key_of(peer)))
        .collect_map()
}

/// Pins the keys of the members of a cluster whose credential is already in the config file. What a restricted
/// member lists is not pinned.
pub(crate) async fn pin_members(session: &CliSession) -> Result<(), CliError> {
    let (Some(path), Some(cluster)) = (&session.config_path, &session.cluster) else { return Ok(()) };
    let pins = match session.peers().await {
        Err(e) if cannot_list(&e) => pins(session, &[session.own_peer().await?]),
        peers => pins(session, &peers?),
    };
    let claimed = session.identity().await?.peer_id;
    if restricted_id(&session.confirmed_id(cluster, claimed).await?).is_some() {
        return Ok(());
    }
    if session.entry().is_some_and(|entry| pins.iter().all(|(id, key)| entry.pinned_keys.get(id) == Some(key))) {
        return Ok(());
    }
    Config::update_cluster(path, cluster, |entry| entry.pinned_keys.extend(pins))
}

/// Replaces a credential whose secret may have leaked: stores a new credential, then revokes the old one and all its
/// tokens.
pub(crate) async fn replace(globals: &Globals) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let mut session = CliSession::open(globals).await?;
    let Some(old) = own_client(&session) else {
        return Err(CliError::config("the config file has no credential for this cluster").with_hint("arctic login"));
    };
    let issuer = session.own_peer().await?;
    session.check_responder()?;
    if asks {
        let removals =
            [format!("credential {old}, for everyone who uses it"), "all of its access tokens, immediately".to_owned()];
        confirm("Replace your credential?", &removals)?;
    }
    let made = issue(&session, None).await?;
    if session.writing.dry_run {
        let text = format!("Credential {old} would be replaced");
        return session.print_result(&text, json!({ "client_id": null, "ended": null }));
    }
    store(&session, &made, &issuer)?;
    session.client.trust.note_issued(&made.client_id, restricted_id(&issuer.id));
    session.client.auth = made.auth();
    let client_id = made.client_id;
    session.client.prove().await?;
    // The issuer of the old credential must learn about the new one before it is asked to revoke the old one.
    sync_cluster(&session, None).await;
    let ended = session.send_as_newcomer::<Value>(|| ApiRequest::delete(format!("/v1/credentials/{old}"))).await;
    ended.map_err(|e| e.with_fact("stored", &client_id).with_hint(format!("arctic credentials revoke {old}")))?;
    sync_cluster(&session, None).await;
    let text = format!("Credential {old} was revoked. Its replacement {client_id} is stored in the config file");
    session.print_result(&text, json!({ "client_id": client_id, "ended": old }))
}

/// The credentials that one peer issued, which become invalid when that peer is removed from the cluster.
pub(crate) struct IssuerCredentials {
    issuer: String,
    credentials: Vec<Credential>,
}

impl IssuerCredentials {
    pub(crate) async fn with(session: &CliSession, issuer: &str) -> Result<IssuerCredentials, CliError> {
        let all = match session.send::<CredentialList>(ApiRequest::get("/v1/credentials")).await {
            Err(e) if cannot_list(&e) => {
                session.log.warn(&format!(
                    "cannot list the credentials that become invalid when the peer is removed: {}",
                    e.text
                ));
                Vec::new()
            }
            response => response?.credentials,
        };
        let credentials = all.into_iter().filter(|c| c.issuer_peer_id == issuer).collect();
        Ok(IssuerCredentials { issuer: issuer.to_owned(), credentials })
    }

    /// Returns one line for each credential that a peer's removal invalidates, for the confirmation prompt.
    pub(crate) fn words(&self, session: &CliSession, replaces_own: bool) -> Vec<String> {
        let own = own_client(session);
        let words = |c: &Credential| {
            let (id, scopes, what) = (&c.client_id, c.scopes.join(" "), c.description.clone());
            let about = [scopes, what].into_iter().filter(|w| !w.is_empty()).collect::<Vec<_>>().join(", ");
            let note = if replaces_own && own.as_ref() == Some(id) && !self.are_local() {
                ": this is yours, and a replacement is stored first"
            } else {
                ""
            };
            format!("credential {id} ({about}){note}")
        };
        self.credentials.iter().map(words).collect()
    }

    /// Returns whether the credentials work only at their issuer, so that no other peer could replace them.
    fn are_local(&self) -> bool {
        self.issuer.parse().is_ok_and(PeerId::is_restricted)
    }

    fn has(&self, client_id: Option<String>) -> bool {
        client_id.is_some_and(|id| self.credentials.iter().any(|c| c.client_id == id))
    }

    /// Keeps the operator from being locked out by the removal of a peer. If that peer issued the stored credential,
    /// gets a replacement from a remaining administrator. Fails if the operator would lose access, unless the
    /// session uses a recovery token.
    pub(crate) async fn keep_access(&self, session: &CliSession) -> Result<(), CliError> {
        if session.writing.dry_run || self.are_local() {
            return Ok(());
        }
        if self.has(own_client(session)) {
            return match self.replace_own(session).await {
                // An operator who has a host's recovery token can always log in again.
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
        // Unhealthy peers are tried too, because an agent that has just started has not received any heartbeats yet.
        let healthy = |p: &Peer| p.status == "healthy";
        let place = |p: &Peer| {
            let mut listed = session.entry().into_iter().flat_map(ClusterEntry::peers_in_order);
            (!p.is_local, !healthy(p), listed.position(|entry| p.id == entry.peer_id).unwrap_or(usize::MAX))
        };
        staying.order_by_key(place);
        let mut outcome = match staying.is_empty() {
            true => Ok(()),
            false => Err(CliError::conflict("only restricted members would remain")),
        };
        for peer in staying.iter().filter(|peer| restricted_id(&peer.id).is_none()).take(PEERS_TRIED_MAX) {
            let at = peer.id.parse::<PeerId>().ok().filter(|_| !peer.is_local);
            outcome = issue(session, at).await.and_then(|made| store(session, &made, peer));
            if outcome.is_ok() {
                sync_cluster(session, at).await;
                break;
            }
        }
        outcome
    }
}

fn cannot_list(e: &CliError) -> bool {
    matches!(e.code.as_str(), "FORBIDDEN" | "LICENSE_SUSPENDED")
}

fn locked_out(reason: &str) -> CliError {
    let text = "refusing to remove this peer: it issued your credential, which would become invalid and lock you out";
    CliError::conflict(text).with_fact("reason", reason).with_hint(
        "run `arctic login --url URL` against a peer that stays in the cluster, or repeat this command with \
             --recovery-token-file FILE",
    )
}

/// Returns the credential that the operator will use after `cluster init --force`, which invalidates the credentials
/// that other peers issued. The stored credential is kept if the connected agent issued it; otherwise the agent issues
/// a new one. Returns `None` in a dry run, or if the config file does not list the cluster.
pub(crate) async fn for_new_cluster(session: &CliSession, own: &Peer) -> Result<Option<IssuedCredential>, CliError> {
    let Some(entry) = session.entry().filter(|_| !session.writing.dry_run) else { return Ok(None) };
    session.check_responder()?;
    let staying = IssuerCredentials::with(session, &own.id).await?;
    if staying.has(own_client(session)) {
        return Ok(Some(IssuedCredential {
            client_id: entry.client_id.clone(),
            client_secret: entry.client_secret.clone(),
        }));
    }
    issue(session, None).await.map(Some)
}

/// Moves the agent from its old cluster's entry in the config file to an entry for its new cluster.
pub(crate) fn move_to_new_cluster(
    session: &CliSession,
    cluster_id: &str,
    credential: &IssuedCredential,
    own: &Peer,
) -> Result<(), CliError> {
    let Some(path) = &session.config_path else { return Ok(()) };
    let mut entry = ClusterEntry {
        cluster_id: cluster_id.to_owned(),
        customer_id: session.entry().map(|c| c.customer_id.clone()).unwrap_or_default(),
        client_id: credential.client_id.clone(),
        client_secret: credential.client_secret.clone(),
        peers: vec![listed(session, own)],
        pinned_keys: pins(session, slice::from_ref(own)),
        ..ClusterEntry::default()
    };
    entry.set_restricted_issuer(restricted_id(&own.id));
    Config::update(path, |config| drop(config.log_in(entry)))
}

/// Returns the description for a credential that the CLI creates for its user, such as `root@london`. The audit log shows
/// it as the author of a change.
pub(super) fn own_description() -> String {
    let user = std::env::var("USER").ok().filter(|user| !user.is_empty()).unwrap_or_else(|| "operator".to_owned());
    match std::fs::read_to_string("/proc/sys/kernel/hostname") {
        Ok(host) => format!("{user}@{}", host.trim()),
        Err(_) => user,
    }
}

/// Requests a new credential with the caller's scopes from the peer `at`, or from the connected agent if `at` is
/// `None`.
async fn issue(session: &CliSession, at: Option<PeerId>) -> Result<IssuedCredential, CliError> {
    let body = json!({ "description": own_description() });
    let request = || at.into_iter().fold(ApiRequest::post("/v1/credentials", &body), ApiRequest::at);
    let made: NewCredential = match session.write(request()).await {
        Err(e) if e.code == "UNAUTHORIZED" && at.is_some() => {
            sync_cluster(session, None).await;
            session.send_as_newcomer(|| session.writing.apply_to(request())).await
        }
        made => made,
    }?;
    Ok(IssuedCredential::new(made.client_id, made.client_secret))
}

/// Replaces the stored credential with a new one, and adds its issuer to the peers in the config file.
fn store(session: &CliSession, made: &IssuedCredential, issuer: &Peer) -> Result<(), CliError> {
    session.check_responder()?;
    let place = session.config_path.as_ref().zip(session.cluster.as_ref());
    let (path, cluster) = place.ok_or_else(|| {
        CliError::config("cannot store the credential because the config file is missing or does not list this cluster")
    })?;
    let (client_id, client_secret) = (made.client_id.clone(), made.client_secret.clone());
    let peer = listed(session, issuer);
    Config::update_cluster(path, cluster, |entry| {
        (entry.client_id, entry.client_secret) = (client_id, client_secret);
        entry.set_restricted_issuer(session.client.restricted_responder());
        if entry.restricted_issuer().is_none() {
            entry.pin_new_peer(&issuer.id, &issuer.public_key);
            entry.list_peer(peer);
        }
    })
}

/// Builds the config file entry for a peer. The connected agent is listed with the address at which the CLI reached it.
pub(crate) fn listed(session: &CliSession, peer: &Peer) -> PeerEntry {
    let is_called = peer.is_local && session.client.target.is_none();
    if let Some(agent) = session.client.agent().filter(|_| is_called) {
        return peer_entry(&peer.id, &peer.name, slice::from_ref(agent));
    }
    peer_entry(&peer.id, &peer.name, &peer.endpoints.iter().filter_map(|e| e.parse().ok()).collect::<Vec<_>>())
}

/// Triggers a cluster sync, so that every peer learns about new and revoked credentials immediately. A failure is
/// ignored, because the next heartbeats spread the changes anyway.
pub(crate) async fn sync_cluster(session: &CliSession, at: Option<PeerId>) {
    if let Err(e) = session.send::<Value>(at.into_iter().fold(ApiRequest::sync(), ApiRequest::at)).await {
        session.log.debug(&format!("cluster sync failed: {}", e.text));
    }
}

/// Returns the client id of the credential stored in the config file.
fn own_client(session: &CliSession) -> Option<String> {
    session.entry().map(|c| c.client_id.clone()).filter(|id| !id.is_empty())
}

/// Returns the client id that the access token passed by the operator was issued to.
fn client_of_token(session: &CliSession) -> Option<String> {
    let Auth::Token(token) = &session.client.auth else { return None };
    claim_of(token, "sub")
}
