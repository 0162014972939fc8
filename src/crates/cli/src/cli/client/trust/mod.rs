//! Opens connections to agents: chooses between TLS and plain HTTP, and checks the agent's key against the pins in the
//! config file (cli.md §5).

mod handshake;
mod policy;
mod restricted;
mod unrecorded_issuer;

pub(crate) use policy::Purpose;
pub(crate) use restricted::AGENT_RESTRICTED;

use super::{
    ApiRequest, Client,
    exchange::{Connection, ExchangeError, PreparedRequest, connect, exchange, is_loopback, is_of_this_host},
    tokens::TokenCache,
};
use crate::cli::{
    args::Globals,
    client::ResponseBody,
    config::{ClusterEntry, Config, PeerEntry, restricted_id},
    errors::{CliError, Exit},
    output::log::Log,
    session::{credential_of, given},
    values::{agent_url, is_https, parse_agent_url, parsed},
};
use arctic_api_types::responses::{Bootstrapped, Identity, Peer, PeerList};
use arctic_core::{
    model::{Endpoint, PeerId, PublicKey},
    wire::handshake::IDENTITY_PATH,
};
use handshake::handshake;
use policy::{Requirement, requirement};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};
use tokio::time::timeout;

/// How this command has reached an agent so far.
#[derive(Clone, Copy, PartialEq)]
enum Reached {
    Plain,
    /// Over TLS, where the agent proved this key. It has none before its bootstrap.
    Tls(Option<PublicKey>),
}

/// What one command knows about the keys of agents.
#[derive(Clone, Default)]
pub(crate) struct Trust {
    pub config: Config,
    config_path: Option<PathBuf>,
    /// The value of `--agent-key`, which replaces the pins.
    expected_key: Option<PublicKey>,
    allows_http: bool,
    is_pinning: bool,
    /// The addresses that the operator wrote with `https://`.
    https: BTreeSet<Endpoint>,
    reached: RefCell<BTreeMap<Endpoint, Reached>>,
    /// Keys that count as pinned, although the config file did not have them when it was read, with the ids of their
    /// owners.
    learned: RefCell<BTreeMap<PublicKey, String>>,
    /// The peer id that each agent has claimed. Nothing proves it, so it is used only to withhold a secret.
    claimed: RefCell<BTreeMap<Endpoint, String>>,
    /// The addresses at which this command has met a restricted member.
    restricted: RefCell<BTreeMap<Endpoint, PeerId>>,
    /// The client ids that restricted members have issued during this command.
    issued: RefCell<BTreeMap<String, PeerId>>,
    /// Whether this is the request that asks a member about an unknown key, which must not start another such request.
    is_vouching: bool,
    warned_of: RefCell<BTreeSet<Endpoint>>,
}

impl Trust {
    pub(crate) fn new(globals: &Globals, config: &Config, config_path: Option<PathBuf>) -> Self {
        let listed = config.clusters.values().flat_map(|cluster| &cluster.peers).flat_map(PeerEntry::address_texts);
        let urls = listed.map(String::as_str).chain(given(&globals.url));
        Self {
            config: config.clone(),
            config_path,
            expected_key: globals.agent_key,
            allows_http: globals.allow_http,
            is_pinning: globals.is_pinning,
            https: urls.filter(|url| is_https(url)).filter_map(|url| parse_agent_url(url).ok()).collect(),
            ..Self::default()
        }
    }

    /// Returns the trust for a client of other agents than the selected one, to which `--agent-key` does not apply.
    pub(crate) fn for_other_agents(&self, is_pinning: bool) -> Self {
        Self { expected_key: None, is_pinning, reached: RefCell::default(), ..self.clone() }
    }

    /// Returns the trust for a client that sends any credential to an agent that this command has already accepted.
    pub(crate) fn for_same_agents(&self) -> Self {
        Self { reached: self.reached.clone(), claimed: self.claimed.clone(), ..Self::default() }
    }

    pub(crate) fn uses_tls(&self, agent: &Endpoint) -> bool {
        matches!(self.reached.borrow().get(agent), Some(Reached::Tls(_)))
    }

    /// Returns the key that the agent has proved to this command.
    pub(crate) fn key_of(&self, agent: &Endpoint) -> Option<PublicKey> {
        match self.reached.borrow().get(agent)? {
            Reached::Tls(key) => *key,
            Reached::Plain => None,
        }
    }

    /// Accepts the key that an agent created in its bootstrap, provided that the response came over TLS.
    pub(crate) fn note_bootstrap(&self, agent: &Endpoint, made: &Bootstrapped) {
        let peer_id = made.peer_id.clone().unwrap_or_default();
        self.note_issued(made.client_id.as_deref().unwrap_or_default(), restricted_id(&peer_id));
        self.claimed.borrow_mut().insert(agent.clone(), peer_id.clone());
        if let Some(key) = parsed(&made.peer_public_key).filter(|_| self.uses_tls(agent)) {
            self.reached.borrow_mut().insert(agent.clone(), Reached::Tls(Some(key)));
            self.learned.borrow_mut().insert(key, peer_id);
        }
    }

    /// Warns if a bootstrap or a login has reached another host in plain HTTP. It is called only after a success,
    /// because scripts read the first line of a failure.
    pub(crate) async fn warn_if_unencrypted(&self, agent: &Endpoint, log: Log) {
        if !self.uses_tls(agent) && !is_loopback(agent) && !is_of_this_host(agent).await {
            self.warn_once(agent, log, UNENCRYPTED);
        }
    }

    /// Opens a connection on which `request` may be sent to `agent`. Each step takes at most `limit`.
    pub(crate) async fn open(
        &self,
        agent: &Endpoint,
        request: &PreparedRequest,
        purpose: Purpose<'_>,
        limit: Duration,
        log: Log,
    ) -> Result<Connection, ExchangeError> {
        // The check for this host resolves the name, which is needless without pins.
        let has_pins = self.config.has_pins();
        let is_local = is_loopback(agent) || has_pins && is_of_this_host(agent).await;
        let required = requirement(&self.config, agent, purpose, is_local, self.is_pinning);
        let is_protected = !matches!(required, Requirement::Nothing);
        let is_demanded = self.https.contains(agent) || self.expected_key.is_some() || self.uses_tls(agent);
        let needs_tls = is_demanded || is_protected && !self.allows_http;
        let was_plain = self.reached.borrow().get(agent) == Some(&Reached::Plain);
        let prefers_tls = !was_plain && (is_protected || self.is_pinning || !is_loopback(agent));
        if needs_tls || prefers_tls && self.offers_tls(agent, limit).await? {
            let Ok(outcome) = timeout(limit, handshake(connect(agent, limit).await?)).await else {
                return Err(ExchangeError::unsent(agent, "TLS handshake timeout".to_owned()));
            };
            match outcome {
                Ok((stream, key)) => {
                    let checked = self.check_key(agent, key, &required, purpose, limit, log).await;
                    checked.map_err(|e| ExchangeError::refused(agent, e))?;
                    if let Some(key) = key.filter(|_| !purpose.is_public) {
                        self.ask_for_id(agent, key, limit).await?;
                    }
                    if key.is_some() || !purpose.is_public {
                        self.check_restricted(agent, key, request, purpose, is_local)?;
                    }
                    self.reached.borrow_mut().insert(agent.clone(), Reached::Tls(key));
                    return Ok(Connection::Tls(Box::new(stream)));
                }
                Err(e) if needs_tls => {
                    return Err(match self.offers_tls(agent, limit).await {
                        Ok(false) => ExchangeError::refused(agent, no_tls(agent, is_demanded)),
                        _ => ExchangeError::unsent(agent, format!("TLS handshake failed: {e}")),
                    });
                }
                // A reverse proxy in front of the agent may pass only plain HTTP.
                Err(e) => log.debug(&format!("TLS handshake with {agent} failed: {e}")),
            }
        }
        let stream = connect(agent, limit).await?;
        self.check_restricted(agent, None, request, purpose, is_local)?;
        self.reached.borrow_mut().insert(agent.clone(), Reached::Plain);
        let has_secret = !purpose.is_public || !request.body.is_empty();
        if has_secret && !is_local && has_pins {
            self.warn_once(agent, log, UNENCRYPTED);
        }
        Ok(Connection::Plain(stream))
    }

    /// Fails unless a request may go to the owner of `key`.
    async fn check_key(
        &self,
        agent: &Endpoint,
        key: Option<PublicKey>,
        required: &Requirement<'_>,
        purpose: Purpose<'_>,
        limit: Duration,
        log: Log,
    ) -> Result<(), CliError> {
        if let Some(expected) = self.expected_key {
            let text = format!("the agent at {agent} does not have the key given with --agent-key");
            return if key == Some(expected) { Ok(()) } else { Err(wrong_key(text, key).with_hint(COMPARE_HINT)) };
        }
        let Requirement::Member(cluster_key, cluster) = required else {
            if self.key_of(agent).is_some_and(|first| key != Some(first)) {
                let text = format!("the key of the agent at {agent} changed during this command");
                return Err(wrong_key(text, key).with_hint(COMPARE_HINT));
            }
            if self.https.contains(agent) && !self.is_pinning && !purpose.is_public {
                self.warn_once(
                    agent,
                    log,
                    "is not authenticated; pin its key with `arctic login`, or pass --agent-key",
                );
            }
            return Ok(());
        };
        let Some(key) = key else {
            if !purpose.is_public {
                let error = CliError::new(Exit::General, "NOT_BOOTSTRAPPED", "this agent is not bootstrapped");
                return Err(error.with_fact("agent", agent.to_string()).with_hint("run `arctic up` on its host"));
            }
            if self.is_pinning {
                self.warn_once(agent, log, "no longer has its pinned key, and is treated as a new agent");
            }
            return Ok(());
        };
        if cluster.pinned_keys.values().any(|pin| *pin == key.to_string()) || self.learned.borrow().contains_key(&key) {
            return Ok(());
        }
        if let Some(issuer) =
            cluster.restricted_issuer().filter(|_| !cluster.addresses().contains(agent) && purpose.client_id.is_some())
        {
            return Err(restricted::valid_only_at(issuer, agent));
        }
        let members = self.ask_for_members(cluster, agent, limit, log).await.unwrap_or_default();
        let Some(member) = members.into_iter().find(|peer| peer.public_key == key.to_string()) else {
            return Err(not_pinned(agent, key, cluster_key));
        };
        self.learned.borrow_mut().insert(key, member.id.clone());
        let pin = |cluster: &mut ClusterEntry| drop(cluster.pinned_keys.insert(member.id, member.public_key));
        if let Some(Err(e)) = self.config_path.as_ref().map(|path| Config::update_cluster(path, cluster_key, pin)) {
            log.debug(&format!("cannot pin the key of the agent at {agent}: {}", e.text));
        }
        Ok(())
    }

    /// Returns the id of the agent according to the pins or the administrators of a cluster in the config file. It fails
    /// if the administrators do not know the agent's key, and returns `None` if none of them can be asked.
    pub(crate) async fn id_in(
        &self,
        cluster_key: &str,
        agent: &Endpoint,
        limit: Duration,
        log: Log,
    ) -> Result<Option<String>, CliError> {
        let Some((cluster, key)) = self.config.clusters.get(cluster_key).zip(self.key_of(agent)) else {
            return Ok(None);
        };
        if let Some((id, _)) = cluster.pinned_keys.iter().find(|(_, pin)| **pin == key.to_string()) {
            return Ok(Some(id.clone()));
        }
        if let Some(id) = self.learned.borrow().get(&key) {
            return Ok(Some(id.clone()));
        }
        let Some(members) = self.ask_for_members(cluster, agent, limit, log).await else { return Ok(None) };
        match members.into_iter().find(|peer| peer.public_key == key.to_string()) {
            None if self.expected_key.is_none() && !is_of_this_host(agent).await => {
                Err(not_pinned(agent, key, cluster_key))
            }
            member => Ok(member.map(|member| member.id)),
        }
    }

    /// Asks the pinned administrators of a cluster for its members. This is how the CLI learns the key of a host that
    /// joined after the operator logged in.
    async fn ask_for_members(
        &self,
        cluster: &ClusterEntry,
        unknown: &Endpoint,
        limit: Duration,
        log: Log,
    ) -> Option<Vec<Peer>> {
        if self.is_vouching || cluster.restricted_issuer().is_some() {
            return None;
        }
        let pinned = cluster
            .peers_in_order()
            .filter(|peer| !peer.is_restricted() && cluster.pinned_keys.contains_key(&peer.peer_id));
        let agents = pinned.flat_map(PeerEntry::addresses).filter(|address| address != unknown).collect();
        let client = self.client_for(cluster, agents, limit, log);
        let listed = Box::pin(client.json::<PeerList>(ApiRequest::get("/v1/peers"))).await;
        let peers = listed.inspect_err(|e| log.debug(&format!("no member confirms the key: {}", e.text))).ok()?.peers;
        Some(peers.into_iter().filter(is_member).collect())
    }

    /// Returns a client that uses a cluster's credential, and accepts no key beyond the pins.
    fn client_for(&self, cluster: &ClusterEntry, agents: Vec<Endpoint>, limit: Duration, log: Log) -> Client {
        let mut client = Client::new(agents, credential_of(cluster), TokenCache::new(None, log), log);
        client.trust = Self { config: self.config.clone(), is_vouching: true, ..Self::default() };
        client.timeout = limit;
        client.without_warnings();
        client
    }

    /// Asks in plain HTTP whether the agent serves TLS to operators. A proxy in front of it may never answer a ClientHello.
    async fn offers_tls(&self, agent: &Endpoint, limit: Duration) -> Result<bool, ExchangeError> {
        Ok(self.identity_on(Connection::Plain(connect(agent, limit).await?), agent, limit).await?.tls)
    }

    /// Asks an agent for its id, unless that is already known.
    async fn ask_for_id(&self, agent: &Endpoint, key: PublicKey, limit: Duration) -> Result<(), ExchangeError> {
        if self.claimed.borrow().contains_key(agent) || !self.owners_of(key).is_empty() {
            return Ok(());
        }
        let Ok(Ok((stream, _))) = timeout(limit, handshake(connect(agent, limit).await?)).await else {
            return Err(ExchangeError::unsent(agent, "TLS handshake failed".to_owned()));
        };
        self.identity_on(Connection::Tls(Box::new(stream)), agent, limit).await.map(drop)
    }

    async fn identity_on(
        &self,
        connection: Connection,
        agent: &Endpoint,
        limit: Duration,
    ) -> Result<Identity, ExchangeError> {
        let response = exchange(connection, agent, &PreparedRequest::get(IDENTITY_PATH), limit).await;
        let body =
            serde_json::from_slice(&response.map_err(ExchangeError::of_earlier_request)?.body).unwrap_or_default();
        let identity = Identity::read(&body).unwrap_or_default();
        self.claimed.borrow_mut().insert(agent.clone(), identity.peer_id.clone());
        Ok(identity)
    }

    fn warn_once(&self, agent: &Endpoint, log: Log, problem: &str) {
        if self.warned_of.borrow_mut().insert(agent.clone()) {
            log.warn(&format!("the agent at {agent} {problem}"));
        }
    }
}

const UNENCRYPTED: &str = "does not offer TLS, so secrets travel to it unencrypted";
const COMPARE_HINT: &str = "compare it with the key that `arctic cluster identity` shows on that host";

/// Returns whether an entry in an agent's peer list is a member of the cluster. A peer that is only discovered and not
/// yet trusted is recognized by its missing `self_name`, the name that a member publishes for itself.
pub(crate) fn is_member(row: &Peer) -> bool {
    row.self_name.is_some()
}

fn not_pinned(agent: &Endpoint, key: PublicKey, cluster_key: &str) -> CliError {
    wrong_key(format!("the key of the agent at {agent} is not pinned for cluster {cluster_key}"), Some(key))
        .with_fact("cause", "the host is new or was set up again, or another machine answers in its place")
        .with_fact("check", "`arctic cluster identity` on that host shows its key")
        .with_hint(format!("if the keys match: arctic login --url {} --agent-key {key}", agent_url(agent)))
}

fn wrong_key(text: String, presented: Option<PublicKey>) -> CliError {
    let presented = presented.map_or_else(|| "none, as before a bootstrap".to_owned(), |key| key.to_string());
    CliError::new(Exit::Denied, "AGENT_KEY_MISMATCH", text).with_fact("its key", presented)
}

fn no_tls(agent: &Endpoint, is_demanded: bool) -> CliError {
    let text = format!("the agent at {agent} does not offer TLS, so the request was not sent");
    let hint = match is_demanded {
        true => "upgrade that agent, or use its own port with http:// and without --agent-key",
        false => "upgrade that agent, reach it through another one with --peer NAME, or pass --allow-http",
    };
    CliError::new(Exit::Unreachable, "TLS_UNAVAILABLE", text)
        .with_fact("cause", "a proxy or another machine answers in its place, or the agent is too old")
        .with_hint(hint)
}
