//! The HTTP client of the CLI: which agent answers, with which credential (cli.md §5, api.md §2).

use super::{
    errors::{CliError, Exit},
    exchange::{Ask, ExchangeError, HttpResponse, exchange, trace_answer, trace_ask},
    log::Log,
    tokens::TokenCache,
    values::agent_url,
};
use arctic_agent::api::{
    may_fail_over,
    responses::{FromJson, Token},
};
use arctic_core::model::{Endpoint, PeerId, Secret, VERSION};
use arctic_host::env::{Clock, SystemClock};
use bytes::Bytes;
use hyper::{
    Method,
    body::Incoming,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue, IF_MATCH, USER_AGENT},
};
use serde_json::Value;
use std::{
    cell::{Cell, RefCell},
    fmt::Display,
    time::Duration,
};

const FORM: &str = "application/x-www-form-urlencoded";
const RECOVERY_HEADER: &str = "x-arctic-recovery";
const TARGET_HEADER: &str = "x-arctic-target-peer";
const LOCK_HEADER: &str = "x-arctic-lock";
const LICENSE_HEADER: &str = "x-arctic-license-state";
/// A sync calls every peer (api.md §2: 60 s).
const SYNC_PATIENCE: Duration = Duration::from_secs(65);

/// What proves who is calling. Holds secrets, hence no `Debug`.
pub enum Auth {
    Nobody,
    Token(String),
    Recovery(String),
    Credential { client_id: String, client_secret: Secret },
}

/// One request to the API.
#[derive(Default)]
pub struct ApiCall {
    method: Method,
    path: String,
    body: Option<String>,
    public: bool,
    /// Sent with this call alone, whatever the client's credential is.
    recovery_token: Option<String>,
    /// The peer that handles this call, if not that of the client.
    at: Option<PeerId>,
    /// Only the agent that was meant may answer, though it is a read.
    here: bool,
    if_match: Option<u64>,
    /// Listed objects are wanted as if each was asked for; an agent that does not know this wish ignores it.
    whole: bool,
    /// Whether `--wait` has a meaning for it (api.md §2).
    pub waits: bool,
    /// How long the agent may take by api.md §2, if longer than the default.
    patience: Option<Duration>,
    /// Events are wanted as they come, those after `last_event_id` first.
    is_endless: bool,
    last_event_id: Option<String>,
}

impl ApiCall {
    /// Any request, as `arctic api` makes it.
    pub fn new(method: Method, path: impl Into<String>, body: Option<String>) -> Self {
        Self { method, path: path.into(), body, ..Self::default() }
    }
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, None)
    }
    /// `body`: a value, or the text of one that must reach the agent byte by byte, such as a license.
    pub fn post(path: impl Into<String>, body: &impl Display) -> Self {
        Self::new(Method::POST, path, Some(body.to_string()))
    }
    /// As `post`.
    pub fn put(path: impl Into<String>, body: &impl Display) -> Self {
        Self::new(Method::PUT, path, Some(body.to_string()))
    }
    pub fn post_empty(path: impl Into<String>) -> Self {
        Self::new(Method::POST, path, None)
    }
    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, None)
    }
    /// Asks who the agent is, which needs no credential.
    pub fn identity() -> Self {
        Self::get("/v1/cluster/identity").public()
    }
    /// Every member hears at once of what is new.
    pub fn sync() -> Self {
        Self::post_empty("/v1/cluster/sync").patience(SYNC_PATIENCE)
    }
    /// Needs no credential.
    pub fn public(mut self) -> Self {
        self.public = true;
        self
    }
    pub fn with_recovery_token(mut self, token: Option<&str>) -> Self {
        self.recovery_token = token.map(str::to_owned);
        self
    }
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }
    /// Handled by this peer, through the called agent.
    pub fn at(mut self, peer: PeerId) -> Self {
        self.at = Some(peer);
        self
    }
    /// A read on which a write at the agent that was meant is based.
    pub fn here(mut self) -> Self {
        self.here = true;
        self
    }
    /// Refused when the object has another version by now.
    pub fn if_match(mut self, version: u64) -> Self {
        self.if_match = Some(version);
        self
    }
    pub fn whole(mut self) -> Self {
        self.whole = true;
        self
    }
    /// A write that reconcilers apply, so that one can wait for it.
    pub fn applied(mut self) -> Self {
        self.waits = true;
        self
    }
    pub fn with_query(mut self, pairs: &[(&str, String)]) -> Self {
        for (key, value) in pairs {
            let mark = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{mark}{key}={}", self.path, percent_encoded(value));
        }
        self
    }
    pub fn is_get(&self) -> bool {
        self.method == Method::GET
    }
}

pub struct Client {
    /// In the order they are tried.
    agents: Vec<Endpoint>,
    /// How many of them, from the first, are addresses of the agent that was meant. The others are other agents.
    meant: usize,
    /// Index of the agent that answered last: it is asked first from then on.
    answered: Cell<usize>,
    pub auth: Auth,
    fresh_token: RefCell<Option<String>>,
    pub tokens: TokenCache,
    /// The peer that handles the calls, if not the called one.
    pub target: Option<PeerId>,
    /// Token of the cluster lock that this command holds.
    pub lock: RefCell<Option<Secret>>,
    pub timeout: Duration,
    /// Whether the operator chose the timeout, so that no call may extend it.
    pub timeout_is_chosen: bool,
    clock: SystemClock,
    pub log: Log,
    warned: Cell<bool>,
    told_of_stand_in: Cell<bool>,
}

impl Client {
    /// Calls one agent, which has these addresses.
    pub fn new(agents: Vec<Endpoint>, auth: Auth, tokens: TokenCache, log: Log) -> Self {
        Self {
            meant: agents.len(),
            agents,
            answered: Cell::new(0),
            auth,
            fresh_token: RefCell::new(None),
            tokens,
            target: None,
            lock: RefCell::new(None),
            timeout: Duration::from_secs(30),
            timeout_is_chosen: false,
            clock: SystemClock::new(),
            log,
            warned: Cell::new(false),
            told_of_stand_in: Cell::new(false),
        }
    }

    /// Calls these agents from now on; the first `meant` addresses are those of the one that is meant.
    pub fn call_at(&mut self, agents: Vec<Endpoint>, meant: usize) {
        (self.agents, self.meant) = (agents, meant);
        self.answered.set(0);
        self.fresh_token.take();
    }

    /// Whoever answered last is the one that is meant from now on.
    pub fn settle(&mut self) {
        let agents = match self.stand_in() {
            Some((_, other)) => vec![other.clone()],
            None => self.agents[..self.meant].to_vec(),
        };
        let meant = agents.len();
        self.call_at(agents, meant);
    }

    /// The agent that answered last, else the first one.
    pub fn agent(&self) -> Option<&Endpoint> {
        self.agents.get(self.answered.get())
    }

    /// Whether there is another agent than the one that is meant.
    pub fn lists_others(&self) -> bool {
        self.agents.len() > self.meant
    }

    /// The agent that was meant and the other one that answered in its place, if so.
    pub fn stand_in(&self) -> Option<(&Endpoint, &Endpoint)> {
        let other = self.agent().filter(|_| self.answered.get() >= self.meant)?;
        self.agents.first().map(|meant| (meant, other))
    }

    fn tell_of_stand_in(&self) {
        if let Some((meant, other)) = self.stand_in().filter(|_| !self.told_of_stand_in.replace(true)) {
            self.log.warn(&stand_in_words(meant, other));
        }
    }

    /// How many of the agents may answer, from the first. A recovery token is the secret of one host.
    fn candidates(&self, call: &ApiCall) -> usize {
        let is_free = || !call.here && may_fail_over(&call.method, &call.path, call.body.as_deref());
        let may_go_on = self.target_of(call).is_some() || is_free();
        if may_go_on && !matches!(self.auth, Auth::Recovery(_)) { self.agents.len() } else { self.meant }
    }

    /// Makes a call and reads its successful response. An empty body reads as the default of `T`.
    pub async fn json<T: FromJson>(&self, call: ApiCall) -> Result<T, CliError> {
        let body = self.body_of(&call).await?;
        read(&format!("{} {}", call.method, call.path), &body)
    }

    async fn body_of(&self, call: &ApiCall) -> Result<Value, CliError> {
        let answer = self.send(call).await?;
        if !answer.is_success() {
            return Err(self.refusal(&answer));
        }
        if answer.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&answer.body).map_err(|e| {
            let text = format!("the response to {} {} is not valid JSON: {e}", call.method, call.path);
            CliError::new(Exit::General, "INTERNAL", text)
        })
    }

    /// The answer as it is, whatever its status. A cached token that is refused, and any of our own that has expired, is
    /// replaced once.
    pub async fn send(&self, call: &ApiCall) -> Result<HttpResponse, CliError> {
        let (token, was_cached) = self.token_for(call).await?;
        let candidates = self.candidates(call);
        let mut answer = self.reach(&self.ask(call, token.as_deref())?, call.patience, candidates).await?;
        let has_expired =
            || matches!(self.auth, Auth::Credential { .. }) && self.refusal(&answer).code == "TOKEN_EXPIRED";
        if answer.status == 401 && (was_cached || has_expired()) {
            self.log.debug("the access token was rejected; fetching a new one");
            let token = self.fetch_token(candidates).await?;
            answer = self.reach(&self.ask(call, Some(&token))?, call.patience, candidates).await?;
        }
        self.tell_of_stand_in();
        Ok(answer)
    }

    pub fn refusal(&self, answer: &HttpResponse) -> CliError {
        let mut error = CliError::from_answer(answer.status, &answer.body, answer.header("x-request-id"));
        if let (401, Auth::Nobody | Auth::Credential { .. }, Some(agent)) = (answer.status, &self.auth, self.agent()) {
            let login = format!("arctic login --url {} --recovery-token-file FILE", agent_url(agent));
            error = error.with_hint(login);
        }
        if let (true, 429, Some(seconds)) = (error.facts.is_empty(), answer.status, answer.header("retry-after")) {
            error = error.with_fact("retry after", format!("{seconds} s"));
        }
        error
    }

    /// A bearer token, and whether it comes from the cache.
    async fn token_for(&self, call: &ApiCall) -> Result<(Option<String>, bool), CliError> {
        if call.public && self.target_of(call).is_none() {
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
        self.fetch_token(self.candidates(call)).await.map(|token| (Some(token), false))
    }

    async fn fetch_token(&self, candidates: usize) -> Result<String, CliError> {
        let Auth::Credential { client_id, client_secret } = &self.auth else {
            return Err(CliError::new(
                Exit::Denied,
                "UNAUTHORIZED",
                "cannot fetch an access token without a credential",
            ));
        };
        self.log.debug(&format!("fetching a token for {client_id}"));
        let form =
            [("grant_type", "client_credentials"), ("client_id", client_id), ("client_secret", client_secret.reveal())];
        let body = form.map(|(key, value)| format!("{key}={}", percent_encoded(value))).join("&");
        let mut headers = plain_headers();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(FORM));
        let (path, body) = ("/v1/oauth/token".to_owned(), Bytes::from(body));
        let ask = Ask { method: Method::POST, path, headers, body, is_endless: false };
        let answer = self.reach(&ask, None, candidates).await?;
        if !answer.is_success() {
            return Err(self.refusal(&answer).with_fact("credential", client_id.as_str()));
        }
        let Token { access_token, expires_in, .. } =
            read(&format!("POST {}", ask.path), &serde_json::from_slice(&answer.body).unwrap_or_default())?;
        if access_token.is_empty() {
            return Err(CliError::new(Exit::General, "INTERNAL", "the agent's token response has no access_token"));
        }
        // RFC 6749 only recommends a lifetime; without it a token is good for this command alone.
        self.tokens.put(client_id, &access_token, Duration::from_secs(expires_in), self.clock.unix().as_ms());
        *self.fresh_token.borrow_mut() = Some(access_token.clone());
        Ok(access_token)
    }

    /// Whether the credential itself is accepted, not only a token that it got earlier.
    pub async fn prove(&self) -> Result<(), CliError> {
        self.fetch_token(self.meant).await.map(drop)
    }

    /// Whether a credential is accepted by the agent that answers; nothing is stored.
    pub async fn accepts(&self, client_id: &str, client_secret: &str) -> bool {
        let auth =
            Auth::Credential { client_id: client_id.to_owned(), client_secret: Secret::from_input(client_secret) };
        let agents = self.agent().cloned().into_iter().collect();
        let mut probe = Client::new(agents, auth, TokenCache::new(None, self.log), self.log);
        probe.timeout = self.timeout;
        probe.fetch_token(probe.meant).await.is_ok()
    }

    /// The body of a successful answer as it comes.
    pub async fn stream(&self, call: ApiCall, last_event_id: Option<&str>) -> Result<Incoming, CliError> {
        let last_event_id = last_event_id.map(str::to_owned);
        let mut answer = self.send(&ApiCall { is_endless: true, last_event_id, ..call }).await?;
        answer.stream.take().ok_or_else(|| self.refusal(&answer))
    }

    /// Indices of the first `candidates` agents, the one that answered last before the others.
    fn in_turn(&self, candidates: usize) -> impl Iterator<Item = usize> + use<> {
        let first = Some(self.answered.get()).filter(|last| *last < candidates).unwrap_or_default();
        (first..candidates).chain(0..first)
    }

    fn target_of(&self, call: &ApiCall) -> Option<PeerId> {
        call.at.or(self.target)
    }

    fn ask(&self, call: &ApiCall, token: Option<&str>) -> Result<Ask, CliError> {
        let secret = |text: String, what: &str| {
            let value = HeaderValue::from_str(&text);
            let mut value = value.map_err(|_| {
                CliError::usage(format!("{what} contains characters that are not allowed in an HTTP header"))
            })?;
            value.set_sensitive(true);
            Ok::<_, CliError>(value)
        };
        let mut headers = plain_headers();
        if call.is_endless {
            headers.insert(ACCEPT, HeaderValue::from_static("text/event-stream"));
        }
        if let Some(id) = call.last_event_id.as_ref().and_then(|id| HeaderValue::from_str(id).ok()) {
            headers.insert("last-event-id", id);
        }
        if let Some(token) = token {
            headers.insert(AUTHORIZATION, secret(format!("Bearer {token}"), "the token")?);
        }
        let target = self.target_of(call);
        let of_client = match &self.auth {
            Auth::Recovery(token) if !call.public || target.is_some() => Some(token),
            _ => None,
        };
        if let Some(token) = call.recovery_token.as_ref().or(of_client) {
            headers.insert(RECOVERY_HEADER, secret(token.clone(), "the recovery token")?);
        }
        if let Some(peer) = target {
            headers.insert(TARGET_HEADER, secret(peer.to_string(), "the peer id")?);
        }
        if let Some(version) = call.if_match {
            headers.insert(IF_MATCH, HeaderValue::from(version));
        }
        if call.whole {
            headers.insert("prefer", HeaderValue::from_static("return=representation"));
        }
        if let (Some(token), false) = (&*self.lock.borrow(), call.is_get()) {
            headers.insert(LOCK_HEADER, secret(token.reveal().to_owned(), "the lock token")?);
        }
        if call.body.is_some() {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        let body = Bytes::from(call.body.clone().unwrap_or_default());
        Ok(Ask { method: call.method.clone(), path: call.path.clone(), headers, body, is_endless: call.is_endless })
    }

    /// Asks the first `candidates` agents in turn until one answers. A request that may have been carried out is repeated
    /// only if it changes nothing.
    async fn reach(&self, ask: &Ask, patience: Option<Duration>, candidates: usize) -> Result<HttpResponse, CliError> {
        let limit = if self.timeout_is_chosen { self.timeout } else { self.timeout.max(patience.unwrap_or_default()) };
        let mut failures = Vec::new();
        for index in self.in_turn(candidates) {
            let agent = &self.agents[index];
            let line = format!("{} {}{}", ask.method, agent_url(agent), ask.path);
            self.log.debug(&line);
            self.log.trace(|| trace_ask(agent, ask));
            let started = self.clock.mono();
            match exchange(agent, ask, limit).await {
                Ok(answer) => {
                    self.answered.set(index);
                    let took = (self.clock.mono() - started).as_millis();
                    self.log.verbose(&format!("{line}: {} in {took} ms", answer.status));
                    self.log.trace(|| trace_answer(&answer));
                    if !ask.is_endless {
                        self.warn_of_license(&answer);
                    }
                    return Ok(answer);
                }
                Err(e) => {
                    self.log.debug(&e.to_string());
                    let may_repeat = !e.was_sent || ask.method == Method::GET;
                    failures.push(e);
                    if !may_repeat {
                        break;
                    }
                }
            }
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

    /// The command itself shows whatever there is to warn of.
    pub fn without_warnings(&self) {
        self.without_license_warning();
        self.told_of_stand_in.set(true);
    }

    /// The command itself tells the state of the license.
    pub fn without_license_warning(&self) {
        self.warned.set(true);
    }

    fn warn_of_license(&self, answer: &HttpResponse) {
        if let Some(state) = answer.header(LICENSE_HEADER)
            && !self.warned.replace(true)
        {
            self.log.warn(&format!("the license state is {state}; see `arctic license status`"));
        }
    }
}

/// Reads a response body. `request` names the request in the error.
pub fn read<T: FromJson>(request: &str, body: &Value) -> Result<T, CliError> {
    T::read(body)
        .map_err(|e| CliError::new(Exit::General, "INTERNAL", format!("the response to {request} is malformed: {e}")))
}

pub fn stand_in_words(meant: &Endpoint, other: &Endpoint) -> String {
    format!("the agent at {meant} does not respond; using the agent at {other} instead")
}

fn plain_headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(ACCEPT, HeaderValue::from_static("application/json"));
    if let Ok(agent) = HeaderValue::from_str(&format!("arctic-cli/{VERSION}")) {
        headers.insert(USER_AGENT, agent);
    }
    headers
}

fn unreachable(failures: &[ExchangeError]) -> CliError {
    let error = |text: String| CliError::new(Exit::Unreachable, "AGENT_UNREACHABLE", text);
    match failures {
        [] => error("no agent address is known for this cluster".to_owned()).with_hint("pass --url http://HOST:8080"),
        [one] => error(one.to_string()).with_hint(format!("curl {}/livez", agent_url(&one.agent))),
        many => {
            let mut all = error("none of the cluster's agents responds".to_owned());
            for e in many {
                all = all.with_fact("tried", e.to_string());
            }
            all.with_hint("run `systemctl status arctic` on one of these hosts")
        }
    }
}

/// RFC 3986 unreserved characters stay, everything else is escaped.
pub fn percent_encoded(text: &str) -> String {
    let encode = |b: u8| match b {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(b).to_string(),
        _ => format!("%{b:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_agent::api::responses::PeerList;

    #[test]
    fn a_malformed_response_is_an_error_that_names_the_request_and_the_field() {
        let body = serde_json::json!({"peers": [{"is_local": "yes"}]});
        let error = read::<PeerList>("GET /v1/peers", &body).err().unwrap();
        assert_eq!(error.exit, Exit::General);
        assert_eq!(
            error.text,
            "the response to GET /v1/peers is malformed: field `peers[0].is_local` is not true or false"
        );
    }

    #[test]
    fn form_values_are_escaped() {
        assert_eq!(percent_encoded("sec_aZ-9~."), "sec_aZ-9~.");
        assert_eq!(percent_encoded("a b&c=ä"), "a%20b%26c%3D%C3%A4");
    }
}
