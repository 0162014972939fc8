//! The CLI's HTTP client, which chooses the agent to connect to and authenticates each request (cli.md §5, api.md §2).

pub(crate) mod exchange;
mod failures;
mod received;
pub(crate) mod subscription;
pub(crate) mod this_host;
pub(crate) mod tokens;
pub(crate) mod trust;

pub(crate) use failures::FOREIGN_SERVER;
pub(crate) use received::list_of;
pub(crate) use received::{Printable, Received, ResponseBody};

use super::{
    Boxed,
    errors::{CliError, Exit},
    output::log::Log,
    values::agent_url,
};
use arctic_api::may_fail_over;
use arctic_api_types::responses::Token;
use arctic_core::model::{Endpoint, PeerId, PublicKey, Secret, VERSION};
use arctic_host::env::{Clock, SystemClock};
use bytes::Bytes;
pub(crate) use exchange::HttpResponse;
use exchange::{Connection, ExchangeError, PreparedRequest, exchange, trace_request, trace_response};
use failures::{is_foreign, unreachable};
use hyper::{
    Method,
    body::Incoming,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, IF_MATCH, USER_AGENT},
};
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokens::TokenCache;
use trust::{AGENT_RESTRICTED, Purpose, Trust};

const FORM: &str = "application/x-www-form-urlencoded";
pub(crate) const RECOVERY_HEADER: &str = "x-arctic-recovery";
const TARGET_HEADER: &str = "x-arctic-target-peer";
const LOCK_HEADER: &str = "x-arctic-lock";
const LICENSE_HEADER: &str = "x-arctic-license-state";
/// The request timeout for a cluster sync, which contacts every peer and can take 60 s (api.md §2).
const SYNC_TIMEOUT: Duration = Duration::from_secs(65);

/// How the CLI authenticates to the agent. The type does not implement `Debug`, because it holds secrets.
pub(crate) enum Auth {
    Nobody,
    Token(String),
    Recovery(String),
    Credential { client_id: String, client_secret: Secret },
}

/// One request to the API.
#[derive(Default)]
pub(crate) struct ApiRequest {
    method: Method,
    path: String,
    body: Option<String>,
    public: bool,
    /// A recovery token that is sent with this request only, regardless of how the client authenticates.
    recovery_token: Option<String>,
    /// The peer to which the connected agent forwards this API request. It takes precedence over the peer chosen with
    /// `--peer` (`Client::target`).
    at: Option<PeerId>,
    /// Whether the CLI must not fail over to another agent for this API request, even though it is a read.
    no_failover: bool,
    if_match: Option<u64>,
    /// The value of the `Prefer` header.
    preference: Option<HeaderValue>,
    /// Whether `--wait` applies to this API request, so that the agent delays its response until the change has taken
    /// effect (api.md §2).
    pub waits: bool,
    /// The timeout for a slow API request, such as a cluster sync. It replaces a shorter default timeout, but not one
    /// that the operator set with `--timeout` (api.md §2).
    min_timeout: Option<Duration>,
    /// Whether the API response is a stream of server-sent events.
    is_stream: bool,
    /// The id of the last event received, so that a reopened event stream resumes after it.
    last_event_id: Option<String>,
}

impl ApiRequest {
    /// Builds an API request with any HTTP method, as `arctic api` needs.
    pub(crate) fn new(method: Method, path: impl Into<String>, body: Option<String>) -> Self {
        Self { method, path: path.into(), body, ..Self::default() }
    }
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, None)
    }
    /// Builds a POST request. `body` is a JSON value, or JSON text that must reach the agent byte for byte, such as a
    /// license.
    pub(crate) fn post(path: impl Into<String>, body: &impl Display) -> Self {
        Self::new(Method::POST, path, Some(body.to_string()))
    }
    /// Builds a PUT request. `body` is a JSON value or JSON text, as for [`Self::post`].
    pub(crate) fn put(path: impl Into<String>, body: &impl Display) -> Self {
        Self::new(Method::PUT, path, Some(body.to_string()))
    }
    pub(crate) fn post_empty(path: impl Into<String>) -> Self {
        Self::new(Method::POST, path, None)
    }
    pub(crate) fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, None)
    }
    /// Builds the request for the agent's identity, which needs no credential.
    pub(crate) fn identity() -> Self {
        Self::get("/v1/cluster/identity").public()
    }
    /// Builds the request that makes the agent sync with every peer immediately.
    pub(crate) fn sync() -> Self {
        Self::post_empty("/v1/cluster/sync").min_timeout(SYNC_TIMEOUT)
    }
    /// Like [`Self::sync`], but the agent waits only briefly for those of `peers` that stay silent.
    pub(crate) fn sync_with_optional(peers: &[PeerId]) -> Self {
        let listed = Vec::from_iter(peers.iter().map(|peer| format!("optional={peer}"))).join(", ");
        let preference = HeaderValue::from_str(&listed).expect("peer ids are printable ASCII");
        Self { preference: (!peers.is_empty()).then_some(preference), ..Self::sync() }
    }
    /// Marks the request as one that needs no credential.
    pub(crate) fn public(self) -> Self {
        Self { public: true, ..self }
    }
    pub(crate) fn with_recovery_token(self, token: Option<&str>) -> Self {
        Self { recovery_token: token.map(str::to_owned), ..self }
    }
    pub(crate) fn min_timeout(self, min_timeout: Duration) -> Self {
        Self { min_timeout: Some(min_timeout), ..self }
    }
    /// Makes the connected agent forward the request to `peer`.
    pub(crate) fn at(self, peer: PeerId) -> Self {
        Self { at: Some(peer), ..self }
    }
    /// Disables failover to another agent for this read request, because its result will be used in a write to the same
    /// agent.
    pub(crate) fn no_failover(self) -> Self {
        Self { no_failover: true, ..self }
    }
    /// Makes the agent reject this API write request if the object to change is no longer at `version` (`If-Match`).
    pub(crate) fn if_match(self, version: u64) -> Self {
        Self { if_match: Some(version), ..self }
    }
    /// Asks for full objects in a list, as if each had been requested individually.
    pub(crate) fn whole(self) -> Self {
        Self { preference: Some(HeaderValue::from_static("return=representation")), ..self }
    }
    /// Says that the agent joins the cluster of the peer that it adds, and takes that cluster's policy.
    pub(crate) fn joining(self) -> Self {
        Self { preference: Some(HeaderValue::from_static("join")), ..self }
    }
    /// Asks the agent to probe the peers concerned before it responds.
    pub(crate) fn probing(self) -> Self {
        Self { preference: Some(HeaderValue::from_static("probe")), ..self }
    }
    /// Asks `doctor` to probe every peer, which takes longer if one has just failed.
    pub(crate) fn probing_all(self) -> Self {
        Self { preference: Some(HeaderValue::from_static("probe, probe-others")), ..self }
    }
    /// Marks the API request as a change that the agents apply in the background, so that `--wait` can wait until it
    /// has taken effect.
    pub(crate) fn applied(self) -> Self {
        Self { waits: true, ..self }
    }
    pub(crate) fn with_query(mut self, pairs: &[(&str, String)]) -> Self {
        for (key, value) in pairs {
            let mark = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{mark}{key}={}", self.path, percent_encoded(value));
        }
        self
    }
    pub(crate) fn is_get(&self) -> bool {
        self.method == Method::GET
    }
}

pub(crate) struct Client {
    /// The addresses of the agents that the CLI may send API requests to, in the order in which they are tried.
    agents: Vec<Endpoint>,
    /// How many addresses at the start of `agents` belong to the agent that the operator selected. The remaining
    /// addresses belong to other agents, to which the CLI can fail over.
    intended: usize,
    /// The index of the agent address that responded last. Later API requests try it first.
    last_used: Cell<usize>,
    pub auth: Auth,
    fresh_token: RefCell<Option<String>>,
    pub tokens: TokenCache,
    pub trust: Trust,
    /// The peer to which the connected agent forwards all requests (`--peer`).
    pub target: Option<PeerId>,
    /// The token of the cluster lock, while this command holds the lock.
    pub lock: RefCell<Option<Secret>>,
    pub timeout: Duration,
    /// Whether the operator set the API request timeout with `--timeout`. If so, even slow requests, such as a cluster
    /// sync, do not get a longer one.
    pub timeout_is_chosen: bool,
    clock: SystemClock,
    pub log: Log,
    hides_license_state: Cell<bool>,
    warned_of_failover: Cell<bool>,
}

impl Client {
    /// Creates an API client that talks to a single agent, without failover. `agents` lists that agent's addresses.
    pub(crate) fn new(agents: Vec<Endpoint>, auth: Auth, tokens: TokenCache, log: Log) -> Self {
        Self {
            intended: agents.len(),
            agents,
            last_used: Cell::new(0),
            auth,
            fresh_token: RefCell::new(None),
            tokens,
            trust: Trust::default(),
            target: None,
            lock: RefCell::new(None),
            timeout: Duration::from_secs(30),
            timeout_is_chosen: false,
            clock: SystemClock::new(),
            log,
            hides_license_state: Cell::new(false),
            warned_of_failover: Cell::new(false),
        }
    }

    /// Sends all further API requests to the addresses in `agents`. The first `intended` addresses belong to the agent
    /// that the operator selected, and the rest to other agents, for failover.
    pub(crate) fn use_agents(&mut self, agents: Vec<Endpoint>, intended: usize) {
        (self.agents, self.intended) = (agents, intended);
        self.last_used.set(0);
        self.fresh_token.take();
    }

    /// Sends all further requests to the agent that responded last, without failover.
    pub(crate) fn pin_agent(&mut self) {
        let agents = match self.failover() {
            Some((_, other)) => vec![other.clone()],
            None => self.agents[..self.intended].to_vec(),
        };
        let intended = agents.len();
        self.use_agents(agents, intended);
    }

    /// Returns the agent address that responded last, or the first address if none has responded yet.
    pub(crate) fn agent(&self) -> Option<&Endpoint> {
        self.agents.get(self.last_used.get())
    }

    /// Returns the identity key that the agent that responded last has proved over TLS.
    pub(crate) fn agent_key(&self) -> Option<PublicKey> {
        self.trust.key_of(self.agent()?)
    }

    /// Returns the restricted member from which the responses come, directly or through `--peer`.
    pub(crate) fn restricted_responder(&self) -> Option<PeerId> {
        let connected = self.agent().and_then(|agent| self.trust.restricted_at(agent));
        connected.or(self.target.filter(|target| target.is_restricted()))
    }

    /// Returns whether the client knows another agent to fail over to.
    pub(crate) fn lists_others(&self) -> bool {
        self.agents.len() > self.intended
    }

    /// After a failover, returns the address of the agent that the operator selected and the address of the agent that
    /// responded instead.
    pub(crate) fn failover(&self) -> Option<(&Endpoint, &Endpoint)> {
        let other = self.agent().filter(|_| self.last_used.get() >= self.intended)?;
        self.agents.first().map(|intended| (intended, other))
    }

    fn warn_of_failover(&self) {
        if let Some((intended, other)) = self.failover().filter(|_| !self.warned_of_failover.replace(true)) {
            self.log.warn(&match self.trust.restricted_at(intended) {
                Some(member) => format!(
                    "the agent at {intended} is the restricted member {member}; using the agent at {other} instead"
                ),
                None => failover_warning(intended, other),
            });
        }
    }

    /// Returns how many addresses at the start of `agents` `request` may be sent to: all of them if it may
    /// fail over, or else only those of the selected agent. A recovery token rules out failover, because it is valid on
    /// one host only.
    fn candidates(&self, request: &ApiRequest) -> usize {
        let is_free = || !request.no_failover && may_fail_over(&request.method, &request.path, request.body.as_deref());
        let may_go_on = self.target_of(request).is_some() || is_free();
        if may_go_on && !matches!(self.auth, Auth::Recovery(_)) { self.agents.len() } else { self.intended }
    }

    /// Sends a request and parses its successful response. An empty body yields the default value of `T`.
    pub(crate) async fn json<T: ResponseBody>(&self, request: ApiRequest) -> Result<T, CliError> {
        let body = self.body_of(&request).await?;
        read(&format!("{} {}", request.method, request.path), &body)
    }

    async fn body_of(&self, request: &ApiRequest) -> Result<Value, CliError> {
        let response = self.send(request).await?;
        if request.path == ApiRequest::identity().path && is_foreign(&response) {
            return Err(CliError {
                exit: Exit::Unreachable,
                code: FOREIGN_SERVER.to_owned(),
                ..self.refusal(&response)
            });
        }
        if !response.is_success() {
            return Err(self.explain_old_agent(request, self.refusal(&response)).await);
        }
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response.body).map_err(|e| {
            CliError::internal(format!("the response to {} {} is not valid JSON: {e}", request.method, request.path))
        })
    }

    /// Sends a request and returns the response, whatever its status. If the agent rejects a cached token, or a token
    /// that this client fetched has expired, fetches a new token and retries once.
    pub(crate) fn send<'a>(&'a self, request: &'a ApiRequest) -> Boxed<'a, HttpResponse> {
        Box::pin(async move {
            let (token, was_cached) = self.token_for(request).await?;
            let candidates = self.candidates(request);
            let is_public = request.public && self.target_of(request).is_none();
            let prepared = self.prepared(request, token.as_deref())?;
            let mut response = self.reach(&prepared, is_public, request.min_timeout, candidates).await?;
            let has_expired =
                || matches!(self.auth, Auth::Credential { .. }) && self.refusal(&response).code == "TOKEN_EXPIRED";
            if response.status == 401 && (was_cached || has_expired()) {
                self.log.debug("the access token was rejected; fetching a new one");
                let token = self.fetch_token(candidates).await?;
                response =
                    self.reach(&self.prepared(request, Some(&token))?, false, request.min_timeout, candidates).await?;
            }
            self.warn_of_failover();
            Ok(response)
        })
    }

    /// Returns the bearer token for `request`, and whether it came from the token cache.
    async fn token_for(&self, request: &ApiRequest) -> Result<(Option<String>, bool), CliError> {
        if request.public && self.target_of(request).is_none() {
            return Ok((None, false));
        }
        let client_id = match &self.auth {
            Auth::Nobody | Auth::Recovery(_) => return Ok((None, false)),
            Auth::Token(token) => return Ok((Some(token.clone()), false)),
            Auth::Credential { client_id, .. } => client_id,
        };
        if let Some(token) = self.fresh_token.borrow().clone() {
            return Ok((Some(token), false));
        }
        if let Some(token) = self.tokens.get(client_id, self.clock.unix().as_ms()) {
            self.log.debug(&format!("using the cached token of {client_id}"));
            return Ok((Some(token), true));
        }
        self.fetch_token(self.candidates(request)).await.map(|token| (Some(token), false))
    }

    async fn fetch_token(&self, candidates: usize) -> Result<String, CliError> {
        let Auth::Credential { client_id, client_secret } = &self.auth else {
            return Err(CliError::new(
                Exit::Denied,
                "UNAUTHORIZED",
                "cannot fetch an access token without a credential",
            ));
        };
        self.log.debug(&format!("fetching an access token for {client_id}"));
        let form =
            [("grant_type", "client_credentials"), ("client_id", client_id), ("client_secret", client_secret.reveal())];
        let body = form.map(|(key, value)| format!("{key}={}", percent_encoded(value))).join("&");
        let mut headers = plain_headers();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(FORM));
        let (path, body) = ("/v1/oauth/token".to_owned(), Bytes::from(body));
        let prepared = PreparedRequest { method: Method::POST, path, headers, body, is_stream: false };
        let response = self.reach(&prepared, false, None, candidates).await?;
        if !response.is_success() {
            return Err(self.refusal(&response).with_fact("credential", client_id.as_str()));
        }
        let Token { access_token, expires_in, .. } =
            read(&format!("POST {}", prepared.path), &serde_json::from_slice(&response.body).unwrap_or_default())?;
        if access_token.is_empty() {
            return Err(CliError::internal("the agent's token response has no access_token"));
        }
        // RFC 6749 makes `expires_in` optional. A token without it is used for this command only.
        self.tokens.put(client_id, &access_token, Duration::from_secs(expires_in), self.clock.unix().as_ms());
        *self.fresh_token.borrow_mut() = Some(access_token.clone());
        Ok(access_token)
    }

    /// Verifies that the agent accepts the client id and secret, by exchanging them for a new access token. A cached
    /// token would prove nothing about the secret.
    pub(crate) async fn prove(&self) -> Result<(), CliError> {
        self.fetch_token(self.intended).await.map(drop)
    }

    /// Returns the address of an agent that responds, and an access token for its dashboard. The token is newly issued,
    /// unless the operator passed one.
    pub(crate) async fn token_for_browser(&self) -> Result<(Endpoint, String), CliError> {
        let token = match &self.auth {
            Auth::Credential { .. } => self.fetch_token(self.agents.len()).await?,
            Auth::Token(token) => {
                // The request carries the token, so that it ends at an agent to which the browser may send it too.
                self.send(&ApiRequest { public: false, ..ApiRequest::identity() }).await?;
                token.clone()
            }
            Auth::Nobody | Auth::Recovery(_) => {
                let error = CliError::new(Exit::Denied, "UNAUTHORIZED", "the dashboard needs a saved credential");
                return Err(error.with_hint("run `arctic login` to save one"));
            }
        };
        let agent = self.agent().ok_or_else(|| CliError::config("the config file lists no agent for this cluster"))?;
        Ok((agent.clone(), token))
    }

    /// Returns whether the connected agent accepts the given client id and secret. The access token that this check
    /// obtains is discarded.
    pub(crate) async fn accepts(&self, client_id: &str, client_secret: &str) -> bool {
        let auth =
            Auth::Credential { client_id: client_id.to_owned(), client_secret: Secret::from_input(client_secret) };
        let agents = self.agent().cloned().into_iter().collect();
        let mut probe = Client::new(agents, auth, TokenCache::new(None, self.log), self.log);
        probe.timeout = self.timeout;
        probe.trust = self.trust.for_same_agents();
        probe.fetch_token(probe.intended).await.is_ok()
    }

    /// Opens an event stream and returns the response body, which is read as it arrives.
    pub(crate) async fn stream(&self, request: ApiRequest, last_event_id: Option<&str>) -> Result<Incoming, CliError> {
        let last_event_id = last_event_id.map(str::to_owned);
        let request = ApiRequest { is_stream: true, last_event_id, ..request };
        let mut response = self.send(&request).await?;
        match response.stream.take() {
            Some(stream) => Ok(stream),
            None => Err(self.explain_old_agent(&request, self.refusal(&response)).await),
        }
    }

    /// Returns the indices of the first `candidates` agent addresses, starting with the one that responded last.
    fn try_order(&self, candidates: usize) -> impl Iterator<Item = usize> + use<> {
        let first = Some(self.last_used.get()).filter(|last| *last < candidates).unwrap_or_default();
        (first..candidates).chain(0..first)
    }

    fn target_of(&self, request: &ApiRequest) -> Option<PeerId> {
        request.at.or(self.target)
    }

    fn prepared(&self, request: &ApiRequest, token: Option<&str>) -> Result<PreparedRequest, CliError> {
        let secret = |text: String, what: &str| {
            let value = HeaderValue::from_str(&text);
            let mut value = value.map_err(|_| {
                CliError::usage(format!("{what} contains characters that are not allowed in an HTTP header"))
            })?;
            value.set_sensitive(true);
            Ok::<_, CliError>(value)
        };
        let mut headers = plain_headers();
        if request.is_stream {
            headers.insert(ACCEPT, HeaderValue::from_static("text/event-stream"));
        }
        if let Some(id) = request.last_event_id.as_ref().and_then(|id| HeaderValue::from_str(id).ok()) {
            headers.insert("last-event-id", id);
        }
        if let Some(token) = token {
            headers.insert(AUTHORIZATION, secret(format!("Bearer {token}"), "the access token")?);
        }
        let target = self.target_of(request);
        let of_client = match &self.auth {
            Auth::Recovery(token) if !request.public || target.is_some() => Some(token),
            _ => None,
        };
        if let Some(token) = request.recovery_token.as_ref().or(of_client) {
            headers.insert(RECOVERY_HEADER, secret(token.clone(), "the recovery token")?);
        }
        if let Some(peer) = target {
            headers.insert(TARGET_HEADER, secret(peer.to_string(), "the peer id")?);
        }
        if let Some(version) = request.if_match {
            headers.insert(IF_MATCH, HeaderValue::from(version));
        }
        if let Some(preference) = &request.preference {
            headers.insert("prefer", preference.clone());
        }
        if let (Some(token), false) = (&*self.lock.borrow(), request.is_get()) {
            headers.insert(LOCK_HEADER, secret(token.reveal().to_owned(), "the lock token")?);
        }
        if request.body.is_some() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        let body = Bytes::from(request.body.clone().unwrap_or_default());
        Ok(PreparedRequest {
            method: request.method.clone(),
            path: request.path.clone(),
            headers,
            body,
            is_stream: request.is_stream,
        })
    }

    /// Sends an API request to the first `candidates` agent addresses in order until one responds. A request that may
    /// have reached an agent is retried only if it is a GET.
    async fn reach(
        &self,
        prepared: &PreparedRequest,
        is_public: bool,
        min_timeout: Option<Duration>,
        candidates: usize,
    ) -> Result<HttpResponse, CliError> {
        let limit =
            if self.timeout_is_chosen { self.timeout } else { self.timeout.max(min_timeout.unwrap_or_default()) };
        let mut failures = Vec::new();
        let mut refusal: Option<Box<CliError>> = None;
        for index in self.try_order(candidates) {
            // A failover would hide that the selected agent cannot be trusted. A restricted member is named in the
            // warning instead, so that it cannot block the operator by answering at another peer's address.
            if index >= self.intended && refusal.as_ref().is_some_and(|e| e.code != AGENT_RESTRICTED) {
                break;
            }
            match self.send_to(index, prepared, is_public, limit).await {
                Ok(response) => {
                    self.last_used.set(index);
                    if !prepared.is_stream {
                        self.warn_of_license(&response);
                    }
                    return Ok(response);
                }
                Err(e) => {
                    self.log.debug(&e.to_string());
                    refusal = refusal.or(e.refusal.clone().filter(|_| index < self.intended));
                    let may_repeat = !e.was_sent || prepared.method == Method::GET;
                    failures.push(e);
                    if !may_repeat {
                        break;
                    }
                }
            }
        }
        if let Some(refusal) = refusal {
            return Err(*refusal);
        }
        let error = unreachable(&failures);
        let was_sent = failures.iter().any(|e| e.was_sent);
        Err(match self.agents.get(candidates).filter(|_| !was_sent) {
            Some(other) => error.with_hint(format!(
                "this command does not fail over to other agents; to run it on another one, pass --url {}",
                agent_url(other)
            )),
            None => error,
        })
    }

    /// Sends an API request to the agent address with this index.
    async fn send_to(
        &self,
        index: usize,
        prepared: &PreparedRequest,
        is_public: bool,
        limit: Duration,
    ) -> Result<HttpResponse, ExchangeError> {
        let (agent, started) = (&self.agents[index], self.clock.mono());
        let client_id = match &self.auth {
            Auth::Credential { client_id, .. } => Some(client_id.as_str()),
            _ => None,
        };
        let purpose = Purpose { is_public, client_id, is_failover: index >= self.intended };
        let connection = self.trust.open(agent, prepared, purpose, limit, self.log).await?;
        let url = match connection {
            Connection::Plain(_) => agent_url(agent),
            Connection::Tls(_) => format!("https://{agent}"),
        };
        let line = format!("{} {url}{}", prepared.method, prepared.path);
        self.log.debug(&line);
        self.log.trace(|| trace_request(&url, prepared));
        let response = exchange(connection, agent, prepared, limit).await?;
        let took = (self.clock.mono() - started).as_millis();
        self.log.verbose(&format!("{line}: {} in {took} ms", response.status));
        self.log.trace(|| trace_response(&response));
        Ok(response)
    }

    /// Suppresses the CLI's warnings about the license state and about failing over to another agent, for commands that
    /// report both themselves.
    pub(crate) fn without_warnings(&self) {
        self.without_license_warning();
        self.warned_of_failover.set(true);
    }

    /// Suppresses the license warning, for commands that show the license state themselves.
    pub(crate) fn without_license_warning(&self) {
        self.hides_license_state.set(true);
    }

    fn warn_of_license(&self, response: &HttpResponse) {
        // One command may open several sessions, each with a client of its own.
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);

        if let Some(state) = response.header(LICENSE_HEADER)
            && !self.hides_license_state.get()
            && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            self.log.warn(&format!("the license state is {state}; see `arctic license status`"));
        }
    }
}

/// Removes the options that were not given, which are null, from the body of a request.
pub(crate) fn given_options(mut body: Value) -> Value {
    body.as_object_mut().into_iter().for_each(|options| options.retain(|_, value| !value.is_null()));
    body
}

/// Parses a response body. `request` names the request in the error message.
pub(crate) fn read<T: ResponseBody>(request: &str, body: &Value) -> Result<T, CliError> {
    T::read(body).map_err(|e| CliError::internal(format!("the response to {request} is malformed: {e}")))
}

pub(crate) fn failover_warning(intended: &Endpoint, other: &Endpoint) -> String {
    format!("the agent at {intended} does not respond; using the agent at {other} instead")
}

fn plain_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
    if let Ok(agent) = HeaderValue::from_str(&format!("arctic-cli/{VERSION}")) {
        headers.insert(USER_AGENT, agent);
    }
    headers
}

/// Percent-encodes every byte except the unreserved characters of RFC 3986.
pub(crate) fn percent_encoded(text: &str) -> String {
    let encode = |b: u8| match b {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(b).to_string(),
        _ => format!("%{b:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_api_types::responses::PeerList;

    #[test]
    fn reports_a_malformed_response_with_its_request_and_field() {
        let body = serde_json::json!({"peers": [{"is_local": "yes"}]});
        let error = read::<PeerList>("GET /v1/peers", &body).err().unwrap();
        assert_eq!(error.exit, Exit::General);
        assert_eq!(
            error.text,
            "the response to GET /v1/peers is malformed: field `peers[0].is_local` must be true or false"
        );
    }

    #[test]
    fn percent_encodes_form_values() {
        assert_eq!(percent_encoded("sec_aZ-9~."), "sec_aZ-9~.");
        assert_eq!(percent_encoded("a b&c=ä"), "a%20b%26c%3D%C3%A4");
    }
}
