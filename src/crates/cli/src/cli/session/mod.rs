//! The context of one CLI command: the config, credential, agent and output options, resolved from flags, the
//! environment and the config file.

mod joining;

use super::{
    Boxed,
    args::{Format, Globals},
    client::{
        ApiRequest, Auth, Client, FOREIGN_SERVER, Printable, Received, ResponseBody, exchange::is_of_this_host,
        list_of, read, tokens::TokenCache, trust::Trust,
    },
    config::{self, ClusterEntry, Config, Preferences},
    errors::{CliError, Exit},
    files,
    names::{self, Named},
    output::{self, Noun, View, fit::fit, log::Log},
    values::{agent_url, parse_typed_agent_url},
};
use arctic_api_types::responses::{Applied, Identity, Notices, Peer, PeerList, Service, ServiceList, key};
use arctic_core::{
    model::{Endpoint, PeerId, Secret, ServiceId, same_name},
    wire::applied::WAIT_MAX_S,
};
use arctic_host::env::{Clock, SystemClock};
use clap::ValueEnum;
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    fmt::Display,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    time::Duration,
};

/// How long the CLI retries an API request that was rejected as unauthorized, because a peer that has just joined may
/// not have received the operator's credential yet.
const KNOWN_WITHIN: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Paths whose existence shows that an agent is installed on this host (operations.md §5).
const AGENT_HOST_MARKS: [&str; 3] = ["/etc/arctic", "/opt/tillered", "/etc/systemd/system/arctic.service"];

/// The options that apply to every API write request: `--dry-run` and `--wait`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Writing {
    pub dry_run: bool,
    /// How long `--wait` waits for a service's source and target peers to apply a change, or `None` if the command does
    /// not wait.
    pub wait: Option<Duration>,
}

/// The time added to the request timeout, so that the response can still arrive after `--wait` has timed out.
const WAIT_MARGIN: Duration = Duration::from_secs(10);

impl Writing {
    fn of(globals: &Globals) -> Result<Self, CliError> {
        if globals.wait_timeout.as_secs() > WAIT_MAX_S {
            return Err(CliError::usage(format!("--wait-timeout must be at most {WAIT_MAX_S}s")));
        }
        let wait = globals.wait.then(|| globals.wait_timeout.max(Duration::from_secs(1)));
        Ok(Self { dry_run: globals.dry_run, wait: wait.filter(|_| !globals.dry_run) })
    }

    pub(crate) fn apply_to(self, request: ApiRequest) -> ApiRequest {
        if self.dry_run {
            return request.with_query(&[("dry_run", "true".to_owned())]);
        }
        match self.wait.filter(|_| request.waits) {
            Some(wait) => {
                let query = [("wait", "applied".to_owned()), ("timeout_s", wait.as_secs().to_string())];
                request.with_query(&query).min_timeout(wait + WAIT_MARGIN)
            }
            None => request,
        }
    }

    /// Fails with exit code 7 if `--wait` is given and the API response says that some peers had not applied the change
    /// when the wait timed out.
    pub(crate) fn check(self, response: &Value) -> Result<(), CliError> {
        let Some(wait) = self.wait else { return Ok(()) };
        let outcome: Applied = read("the write", response)?;
        if outcome.applied || response[key!(Applied.applied)].is_null() {
            return Ok(());
        }
        if outcome.waiting_for.iter().any(|open| open.reason == "POLICY_CONFLICT") {
            let text = "the policy is not as you asked, because somebody else has changed it at the same time";
            return Err(CliError::new(Exit::NotApplied, "NOT_APPLIED", text)
                .with_hint("see `arctic events` and `arctic policy list`"));
        }
        let text = format!(
            "the change was saved but not applied within {} s; it will be applied once the cause is fixed",
            wait.as_secs()
        );
        let mut error = CliError::new(Exit::NotApplied, "NOT_APPLIED", text);
        for open in outcome.waiting_for {
            let peer = if open.peer_name.is_empty() { open.peer_id } else { open.peer_name };
            let what = [open.reconciler.unwrap_or_default(), open.status, open.reason, open.message];
            error = error.with_fact(&peer, what.into_iter().filter(|w| !w.is_empty()).collect::<Vec<_>>().join(" "));
        }
        Err(error.with_hint(match response.get("rules") {
            Some(_) => "`arctic doctor --all` shows why these peers do not enforce the policy yet",
            None => "`arctic services get SERVICE` shows what the service is waiting for",
        }))
    }
}

pub(crate) struct CliSession {
    pub config: Config,
    pub config_path: Option<PathBuf>,
    /// The key of the config file's cluster entry whose credential this command uses.
    pub cluster: Option<String>,
    pub client: Client,
    pub view: View,
    pub log: Log,
    pub writing: Writing,
    /// Whether the CLI defaulted to the local agent because there is neither a `--url` nor a configured cluster.
    guessed: bool,
}

impl CliSession {
    pub(crate) fn open(globals: &Globals) -> Boxed<'_, CliSession> {
        Box::pin(async move {
            let config_path = config::path_or_default(globals.config.as_ref()).ok();
            let read = config_path.as_deref().map(Config::read).transpose()?.flatten();
            if let (None, Some(path)) = (&read, &globals.config) {
                return Err(CliError::config(format!("config file {} does not exist", path.display())));
            }
            let mut session = CliSession::prepare(globals, read.unwrap_or_default(), config_path)?;
            let wanted = given(&globals.cluster);
            if let Some(url) = given(&globals.url) {
                let agent = agent_address(url)?;
                session.cluster = match wanted {
                    Some(c) => Some(session.config.find_cluster(c)?.to_owned()),
                    None => session
                        .config
                        .cluster_at(&agent)
                        .or_else(|| session.config.choose_cluster(None).ok())
                        .map(str::to_owned),
                };
                session.client.use_agents(vec![agent], 1);
                if let Some(key) = session.cluster.clone() {
                    session.settle_issuer(&key).await;
                }
            } else if wanted.is_some() || session.config.decides_agent() {
                let key = session.config.choose_cluster(wanted)?.to_owned();
                session.settle_issuer(&key).await;
                let entry = &session.config.clusters[&key];
                entry.check_addresses(session.log)?;
                session.client.use_agents(entry.addresses(), entry.addresses_of_first());
                session.cluster = Some(key);
            } else {
                session.client.use_agents(vec![super::client::this_host::agent().await?], 1);
                session.guessed = true;
            }
            session.client.auth = match operator_auth(globals)? {
                Some(auth) => auth,
                None => session.entry().map_or(Auth::Nobody, credential_of),
            };
            if let Some(peer) = given(&globals.peer) {
                session.client.target = Some(session.target_peer(peer).await?);
            }
            Ok(session)
        })
    }

    /// Creates a session for `bootstrap`, which uses no credential and does not need an existing config file.
    pub(crate) fn for_bootstrap(globals: &Globals, agent: Endpoint) -> Result<CliSession, CliError> {
        let (path, config) = Config::of(globals)?;
        let mut session = CliSession::prepare(globals, config, Some(path))?;
        session.client.use_agents(vec![agent], 1);
        Ok(session)
    }

    /// Creates a session whose agent is set later with [`CliSession::use_agents`].
    pub(crate) fn without_agent(globals: &Globals) -> Result<CliSession, CliError> {
        let config_path = config::path_or_default(globals.config.as_ref()).ok();
        let config = config_path.as_deref().map(Config::read).transpose()?.flatten().unwrap_or_default();
        let mut session = CliSession::prepare(globals, config, config_path)?;
        if let Some(auth) = operator_auth(globals)? {
            session.client.auth = auth;
        }
        Ok(session)
    }

    /// Sends all further requests to one agent, whose addresses are `agents`. A token that the operator passed stays in
    /// use. Otherwise the session uses the credential that the config file stores for `cluster`.
    pub(crate) fn use_agents(&mut self, agents: Vec<Endpoint>, cluster: Option<String>) {
        self.cluster = cluster;
        let all = agents.len();
        self.client.use_agents(agents, all);
        if matches!(self.client.auth, Auth::Nobody | Auth::Credential { .. }) {
            self.client.auth = self.entry().map_or(Auth::Nobody, credential_of);
        }
    }

    /// Reads the config file again and switches this command to the cluster with the key `cluster`.
    pub(crate) fn reload(&mut self, cluster: String) -> Result<(), CliError> {
        if let Some(config) = self.config_path.as_deref().map(Config::read).transpose()?.flatten() {
            self.client.trust.config = config.clone();
            self.config = config;
            self.cluster = Some(cluster);
        }
        Ok(())
    }

    fn prepare(globals: &Globals, config: Config, config_path: Option<PathBuf>) -> Result<CliSession, CliError> {
        let preferences = config.preferences.clone().unwrap_or_default();
        let (view, log) = output_by(globals, &preferences)?;
        let tokens = TokenCache::new(files::cache_dir().map(|dir| dir.join("tokens.json")), log);
        let mut client = Client::new(Vec::new(), Auth::Nobody, tokens, log);
        client.trust = Trust::new(globals, &config, config_path.clone());
        let preferred = preferences.timeout.filter(|s| *s > 0).map(Duration::from_secs);
        client.timeout = globals.timeout.or(preferred).unwrap_or(client.timeout);
        client.timeout_is_chosen = globals.timeout.is_some();
        let writing = Writing::of(globals)?;
        Ok(CliSession { config, config_path, cluster: None, client, view, log, writing, guessed: false })
    }

    /// Completes a cluster's entry that does not say who issued its credential; see [`Trust::settle_issuer`].
    pub(crate) async fn settle_issuer(&mut self, cluster: &str) {
        self.client.trust.settle_issuer(cluster, self.client.timeout, self.log).await;
        self.config = self.client.trust.config.clone();
    }

    /// Returns the id under which the connected agent may enter the config file's entry `cluster`. A restricted member
    /// could lie about its id, so `claimed` counts only if nothing else is known.
    pub(crate) async fn confirmed_id(&self, cluster: &str, claimed: String) -> Result<String, CliError> {
        let Some(agent) = self.client.agent() else { return Ok(claimed) };
        let confirmed = self.client.trust.id_in(cluster, agent, self.client.timeout, self.log).await?;
        Ok(confirmed.or(self.client.restricted_responder().map(|id| id.to_string())).unwrap_or(claimed))
    }

    /// Fails if the responses come from a restricted member that did not issue the stored credential. Commands call
    /// this before they change the config file according to a response.
    pub(crate) fn check_responder(&self) -> Result<(), CliError> {
        match self.client.restricted_responder().zip(self.entry()) {
            Some((member, entry)) if entry.restricted_issuer() != Some(member) => {
                let text = format!("{member} is a restricted member, whose responses cannot change your config file");
                Err(CliError::new(Exit::Denied, "FORBIDDEN", text)
                    .with_hint("send this request to a member that is not restricted"))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn entry(&self) -> Option<&ClusterEntry> {
        self.cluster.as_ref().and_then(|key| self.config.clusters.get(key))
    }

    /// Sends an API request. If the CLI defaulted to a local agent and none is installed, the error says that no
    /// cluster is configured.
    pub(crate) async fn send<T: ResponseBody>(&self, request: ApiRequest) -> Result<T, CliError> {
        self.client.json(request).await.map_err(|e| self.explain_guess(e))
    }

    /// Sends a request, and retries for a while if it is unauthorized, because a peer that has just joined may not know
    /// the credential yet.
    pub(crate) async fn send_as_newcomer<T: ResponseBody>(
        &self,
        request: impl Fn() -> ApiRequest,
    ) -> Result<T, CliError> {
        let clock = SystemClock::new();
        let started = clock.mono();
        loop {
            match self.send(request()).await {
                Err(e) if e.code == "UNAUTHORIZED" && clock.mono() - started < KNOWN_WITHIN => {
                    self.log.debug(&format!("the peer does not know the credential yet: {}", e.text));
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                response => return response,
            }
        }
    }

    /// Sends a write request with the `--dry-run` and `--wait` options applied.
    pub(crate) async fn write<T: ResponseBody>(&self, request: ApiRequest) -> Result<T, CliError> {
        let response: Value = self.send(self.writing.apply_to(request)).await?;
        if self.writing.dry_run {
            self.log.hint("Dry run: nothing was changed.");
        }
        self.show_notices(&response)?;
        read("the write", &response)
    }

    /// Prints the notices in an API response about the side effects of a change on a host, such as enabling IP
    /// forwarding.
    pub(crate) fn show_notices(&self, response: &Value) -> Result<(), CliError> {
        self.log.warn_all(&read::<Notices>("the write", response)?.notices);
        Ok(())
    }

    pub(crate) fn explain_guess(&self, error: CliError) -> CliError {
        let is_agent_host = AGENT_HOST_MARKS.iter().any(|mark| Path::new(mark).exists());
        if self.guessed && error.exit == Exit::Unreachable && error.code != FOREIGN_SERVER && !is_agent_host {
            return config::no_current_cluster().with_fact("tried", error.text);
        }
        error
    }

    pub(crate) async fn identity(&self) -> Result<Identity, CliError> {
        self.send(ApiRequest::identity()).await
    }

    pub(crate) async fn peers(&self) -> Result<Vec<Peer>, CliError> {
        Ok(self.send::<PeerList>(ApiRequest::get("/v1/peers")).await?.peers)
    }

    pub(crate) async fn services(&self) -> Result<Vec<Service>, CliError> {
        Ok(self.send::<ServiceList>(ApiRequest::get("/v1/services")).await?.services)
    }

    pub(crate) async fn services_with_routes(&self) -> Result<Vec<Received<Service>>, CliError> {
        Ok(list_of!(self.send(ApiRequest::get("/v1/services").whole()).await?, ServiceList.services))
    }

    /// Returns the id of the peer that `argument` names. `kind` starts the error message, as in `target peer not
    /// found`.
    pub(crate) async fn peer_id(&self, kind: &str, argument: &str) -> Result<String, CliError> {
        self.peer_id_by(|| ApiRequest::get("/v1/peers"), kind, argument).await
    }

    /// Resolves a peer's name or id prefix to its id, for use in an API write request. The lookup never fails over to
    /// another agent, because the same name may mean a different peer there.
    pub(crate) async fn peer_id_for_write(&self, kind: &str, argument: &str) -> Result<String, CliError> {
        self.peer_id_by(|| ApiRequest::get("/v1/peers").no_failover(), kind, argument).await
    }

    async fn peer_id_by(&self, list: fn() -> ApiRequest, kind: &str, argument: &str) -> Result<String, CliError> {
        match names::as_id::<PeerId>(argument) {
            Some(id) => Ok(id),
            None => joining::find_peer(self, list, kind, argument).await,
        }
    }

    /// Fetches an object from the API, or returns `None` if it does not exist.
    pub(crate) async fn find<T: ResponseBody>(&self, path: String) -> Result<Option<T>, CliError> {
        match self.send(ApiRequest::get(path)).await {
            Err(e) if e.code == "NOT_FOUND" => Ok(None),
            other => other.map(Some),
        }
    }

    /// Fetches a service that is about to be deleted. If it does not exist, returns a placeholder with only the id, so
    /// that the deletion reports the error.
    pub(crate) async fn service_to_delete(&self, id: &str) -> Result<Service, CliError> {
        let found = self.find(format!("/v1/services/{id}")).await?;
        Ok(found.unwrap_or_else(|| Service { id: id.to_owned(), ..Service::default() }))
    }

    /// Returns the peer id and name of the agent that the operator selected. If the agent does not report its name, as
    /// when its license is suspended, the name comes from the config file.
    pub(crate) async fn own_peer(&self) -> Result<Peer, CliError> {
        let Identity { peer_id: id, .. } = self.send(ApiRequest::identity().no_failover()).await?;
        let id = self.client.restricted_responder().map_or(id, |member| member.to_string());
        let listed = self.entry().and_then(|c| c.peers.iter().find(|p| p.peer_id == id && !p.name.is_empty()));
        let name = match self.send::<Peer>(ApiRequest::get(format!("/v1/peers/{id}")).no_failover()).await {
            Ok(peer) => peer.name,
            Err(_) => listed.map(|p| p.name.clone()).unwrap_or_default(),
        };
        let restricted = id.parse().is_ok_and(arctic_core::model::PeerId::is_restricted).then_some(true);
        Ok(Peer { id, name, restricted, is_local: true, ..Peer::default() })
    }

    /// Keeps a command such as `remove-self` from removing the wrong agent from its cluster. Fails unless the agent was
    /// chosen with `--url` or `--peer`, runs on this host, or is its cluster's only agent in the config file.
    pub(crate) async fn refuse_unnamed_agent(&self, globals: &Globals, command: &str) -> Result<(), CliError> {
        let is_named = given(&globals.url).is_some() || given(&globals.peer).is_some();
        let agent = self.client.agent().filter(|_| !is_named && self.client.lists_others());
        match agent {
            Some(agent) if !is_of_this_host(agent).await => Err(CliError::missing("--url or --peer")
                .with_fact(
                    "without it",
                    format!("the command would act on the agent at {agent}, which runs on another host"),
                )
                .with_hint(format!("arctic {command} --url {}", agent_url(agent)))),
            _ => Ok(()),
        }
    }

    pub(crate) async fn service_id(&self, argument: &str) -> Result<String, CliError> {
        match names::as_id::<ServiceId>(argument) {
            Some(id) => Ok(id),
            None => names::pick("service", ServiceId::PREFIX, argument, &self.services().await?),
        }
    }

    async fn target_peer(&self, argument: &str) -> Result<PeerId, CliError> {
        let known = self.entry().into_iter().flat_map(|c| &c.peers);
        let local = known.filter(|p| same_name(&p.name, argument)).map(|p| p.peer_id.clone());
        let local: Vec<String> = local.collect();
        let id = match local.as_slice() {
            [one] => one.clone(),
            _ => self.peer_id_for_write("peer", argument).await?,
        };
        id.parse::<PeerId>().map_err(|e| CliError::usage(e.to_string()))
    }

    pub(crate) fn print_list<T: Printable>(
        &self,
        noun: &Noun<T>,
        items: Vec<T>,
        hint_if_empty: &str,
    ) -> Result<(), CliError> {
        print_list(&self.view, self.log, noun, items, hint_if_empty)
    }

    /// Prints the next event, log line or flow of a `--follow` stream on its own line, even if `-o json` asks for a
    /// single document.
    pub(crate) fn print_next<T: Printable>(&self, noun: &Noun<T>, item: T) -> Result<(), CliError> {
        print(&match self.view.format {
            Format::Json | Format::Jsonl => format!("{}\n", item.json()),
            _ => output::render_list(noun, vec![item], &View { headers: false, ..self.view.clone() })?,
        });
        Ok(())
    }

    pub(crate) fn print_one<T: Printable>(&self, noun: &Noun<T>, item: T) -> Result<(), CliError> {
        print(&output::render_one(noun, item, &self.view)?);
        Ok(())
    }

    /// Prints an object's name on stderr for the operator, because the line on stdout is for scripts and has only the
    /// id.
    pub(crate) fn print_name(&self, object: &impl Named) {
        let (id, name) = object.id_and_name();
        if !name.is_empty() && !self.view.is_structured() {
            self.log.hint(&format!("Name of {id}: {name}"));
        }
    }

    /// Prints that an object was deleted. Fails if `--wait` timed out before the deletion was applied.
    pub(crate) fn print_deleted(
        &self,
        what: &str,
        id: impl Display + Serialize,
        response: &Value,
    ) -> Result<(), CliError> {
        let verb = if self.writing.dry_run { "would be deleted" } else { "deleted" };
        self.print_result(&format!("{what} {id} {verb}"), output::deleted_if(&id, !self.writing.dry_run))?;
        self.writing.check(response)
    }

    pub(crate) fn print_result(&self, text: &str, object: Value) -> Result<(), CliError> {
        print_result(&self.view, text, object)
    }
}

/// Prints a list. For an empty table, prints the headings on stdout and a hint on stderr.
pub(crate) fn print_list<T: Printable>(
    view: &View,
    log: Log,
    noun: &Noun<T>,
    items: Vec<T>,
    hint_if_empty: &str,
) -> Result<(), CliError> {
    if items.is_empty() && !view.is_structured() {
        log.hint(hint_if_empty);
    }
    print(&output::render_list(noun, items, view)?);
    Ok(())
}

/// Prints a result like [`print_result`], for a command that has no session.
pub(crate) fn say(globals: &Globals, text: &str, object: Value) -> Result<(), CliError> {
    print_result(&output_of(globals)?.0, text, object)
}

/// Prints `object` if a machine-readable format is selected, and otherwise `text` with a final newline.
pub(crate) fn print_result(view: &View, text: &str, object: Value) -> Result<(), CliError> {
    match view.is_structured() {
        true => print(&output::render_one(&output::OBJECT, object, view)?),
        false if text.ends_with('\n') => print(&fit(text, view.width)),
        false => print(&fit(&format!("{text}\n"), view.width)),
    }
    Ok(())
}

/// Prints like [`print_result`], but never wraps the text, because it is a document such as YAML that somebody may copy.
pub(crate) fn print_document(view: &View, text: &str, object: Value) -> Result<(), CliError> {
    print_result(&View { width: None, ..view.clone() }, text, object)
}

/// Prints plain text, such as a completion script. The text is wrapped in a JSON object only if `-j` is given.
/// `ARCTIC_OUTPUT` is ignored, because it must not change the script that a shell reads from `arctic completion`.
pub(crate) fn print_text(globals: &Globals, text: &str) -> Result<(), CliError> {
    if globals.json {
        print(&output::pretty(&json!({ "text": text })));
    } else {
        print(text);
    }
    Ok(())
}

/// Writes to stdout. If the pipe is closed, the process exits silently (cli.md §2).
pub(crate) fn print(text: &str) {
    let mut out = io::stdout().lock();
    if let Err(e) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        let closed = e.kind() == io::ErrorKind::BrokenPipe;
        if !closed {
            let _ = writeln!(io::stderr(), "Error: cannot write to stdout: {e}");
        }
        std::process::exit(i32::from(!closed));
    }
}

/// Returns the value of a flag or variable, treating an empty value as absent.
pub(crate) fn given(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|v| !v.is_empty())
}

pub(crate) fn agent_address(url: &str) -> Result<Endpoint, CliError> {
    let wrong = |reason| CliError::usage(format!("invalid --url `{url}`")).with_fact("reason", reason);
    parse_typed_agent_url(url).map_err(|reason| wrong(reason).with_hint("use the form http://HOST:8080"))
}

pub(crate) fn credential_of(entry: &ClusterEntry) -> Auth {
    if entry.client_id.is_empty() || entry.client_secret.is_empty() {
        return Auth::Nobody;
    }
    Auth::Credential { client_id: entry.client_id.clone(), client_secret: Secret::from_input(&entry.client_secret) }
}

/// Returns the access token or recovery token that the operator passed for use instead of the stored credential. If
/// both are given, the recovery token is used, because the agent accepts it in every state.
fn operator_auth(globals: &Globals) -> Result<Option<Auth>, CliError> {
    let either = |typed, file: &Option<PathBuf>, what| match given(typed) {
        Some(token) => Ok(Some(token.to_owned())),
        None => file.as_deref().map(|file| secret_in(file, what)).transpose(),
    };
    if let Some(token) = either(&globals.recovery_token, &globals.recovery_token_file, "recovery token file")? {
        return Ok(Some(Auth::Recovery(token)));
    }
    let token = either(&globals.token, &globals.token_file, "token file")?;
    let token = token.or_else(|| std::env::var("ARCTIC_TOKEN").ok()).filter(|t| !t.is_empty());
    Ok(token.map(Auth::Token))
}

pub(crate) fn secret_in(file: &Path, what: &str) -> Result<String, CliError> {
    let failed = |e: io::Error| {
        CliError::new(Exit::General, "INVALID_REQUEST", format!("cannot read {what}"))
            .with_fact(&file.display().to_string(), e.to_string())
    };
    files::read_input(file).map(|text| text.trim().to_owned()).map_err(failed)
}

/// Returns the stdout options and the stderr log for a command that has no session.
pub(crate) fn output_of(globals: &Globals) -> Result<(View, Log), CliError> {
    output_by(globals, &Preferences::default())
}

fn output_by(globals: &Globals, preferences: &Preferences) -> Result<(View, Log), CliError> {
    let preferred = match preferences.output_format.as_deref() {
        None | Some("") => Format::Table,
        Some(text) => Format::from_str(text, true).map_err(|_| {
            CliError::config(format!(
                "preferences.output_format in the config file is `{text}`, which is not an output format"
            ))
        })?,
    };
    let format = if globals.json { Format::Json } else { globals.output.unwrap_or(preferred) };
    if matches!(format, Format::Dot | Format::Mermaid) {
        return Err(CliError::usage("-o dot and -o mermaid work only with `arctic compose graph`"));
    }
    let ages = io::stdout().is_terminal() && !globals.utc;
    let size = terminal_size::terminal_size_of(io::stdout());
    let view = View {
        format,
        columns: globals.columns.clone(),
        headers: !globals.no_headers,
        sort_by: globals.sort_by.clone(),
        filter: globals.filter.clone(),
        ages_from_ms: ages.then(|| SystemClock::new().unix().as_ms()),
        width: size.filter(|_| format == Format::Table).map(|(width, _)| usize::from(width.0)),
    };
    Ok((view, Log::new(globals, preferences.color)))
}
