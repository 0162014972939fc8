//! A simulated operator, who sends HTTP requests to the agents from inside the simulation.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};
use turmoil::net::TcpStream;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An agent's HTTP response. The status is 0 if no response arrived.
#[derive(Debug, Clone)]
pub struct AgentResponse {
    pub status: u16,
    pub body: Value,
}

impl AgentResponse {
    /// Returns the body, and panics if the response has a different status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.body);
        self.body
    }
}

/// How long the simulated operator uses an access token before requesting a new one.
const TOKEN_USE: Duration = Duration::from_secs(30);

/// The simulated operator, which is an API client for all agents. It authenticates to each agent with the credential
/// that the agent's bootstrap returned.
#[derive(Clone)]
pub struct Operator {
    credentials: Rc<RefCell<BTreeMap<String, (String, String)>>>,
    /// The cached access token for each host, with the time at which it was issued.
    tokens: Rc<RefCell<BTreeMap<String, (Duration, String)>>>,
    timeout: Duration,
    /// The headers that are added to every request.
    headers: Vec<(&'static str, String)>,
}

impl Operator {
    pub(crate) fn with_timeout(timeout: Duration) -> Self {
        Self { credentials: Rc::default(), tokens: Rc::default(), timeout, headers: Vec::new() }
    }

    /// Returns a copy of this API client that sends `token` with every request, to prove that it holds the cluster
    /// lock.
    pub fn holding(&self, token: &str) -> Self {
        self.with_headers(vec![("x-arctic-lock", token.to_owned())])
    }

    /// Bootstraps `host` and keeps its credential.
    pub async fn bootstrap(&self, host: &str, license: &Value) -> Value {
        let response = self.ask_bootstrap(host, license).await.expect(201);
        self.keep_credential(host, &response);
        response
    }

    /// Bootstraps `host` with this ordered list of endpoints, and keeps its credential.
    pub async fn bootstrap_at(&self, host: &str, license: &Value, endpoints: &[&str]) -> Value {
        let body = serde_json::json!({"license": license, "name": host, "endpoints": endpoints});
        let response = self.send_json(host, Method::POST, "/v1/bootstrap", Some(body), None).await.expect(201);
        self.keep_credential(host, &response);
        response
    }

    /// Bootstraps `host` and keeps its credential. Returns false if the request was rejected or got no response.
    pub async fn try_bootstrap(&self, host: &str, license: &Value) -> bool {
        let response = self.ask_bootstrap(host, license).await;
        if response.status == 201 {
            self.keep_credential(host, &response.body);
        }
        response.status == 201
    }

    /// Bootstraps a host with an invitation, and adds the inviting peer, as `arctic up --join` does.
    pub async fn join(&self, host: &str, invitation: &str) -> AgentResponse {
        let body = serde_json::json!({"invitation": invitation, "name": host});
        self.keep_credential(
            host,
            &self.send_json(host, Method::POST, "/v1/bootstrap", Some(body), None).await.expect(201),
        );
        let invitation: arctic_core::model::Invitation = invitation.parse().expect("an invitation");
        let body = serde_json::json!({"endpoints": invitation.endpoints, "public_key": invitation.public_key});
        self.post(host, "/v1/peers", body).await
    }

    /// Returns an operator that adds these headers to every request.
    pub fn with_headers(&self, headers: Vec<(&'static str, String)>) -> Self {
        Self { headers, ..self.clone() }
    }

    async fn ask_bootstrap(&self, host: &str, license: &Value) -> AgentResponse {
        let body = serde_json::json!({"license": license, "name": host});
        self.send_json(host, Method::POST, "/v1/bootstrap", Some(body), None).await
    }

    fn keep_credential(&self, host: &str, response: &Value) {
        let text = |key: &str| response[key].as_str().expect("a string").to_owned();
        self.credentials.borrow_mut().insert(host.to_owned(), (text("client_id"), text("client_secret")));
        self.tokens.borrow_mut().remove(host);
    }

    /// Replaces the cached access token for `host`, so that the next requests need no renewal.
    pub async fn renew_token(&self, host: &str) {
        self.tokens.borrow_mut().remove(host);
        self.own_token(host).await;
    }

    async fn own_token(&self, host: &str) -> Option<String> {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        let known = self.tokens.borrow().get(host).cloned();
        if let Some((_, token)) = known.filter(|(given, _)| now - *given < TOKEN_USE) {
            return Some(token);
        }
        let token = self.token(host, host).await?;
        self.tokens.borrow_mut().insert(host.to_owned(), (now, token.clone()));
        Some(token)
    }

    /// Requests an access token from `host` with the credential that the bootstrap of the host `issued_by` returned.
    pub async fn token(&self, host: &str, issued_by: &str) -> Option<String> {
        let (id, secret) = self.credentials.borrow().get(issued_by).cloned()?;
        self.token_of(host, &id, &secret).await
    }

    /// Requests an access token from `host` with the given client id and secret.
    pub async fn token_of(&self, host: &str, id: &str, secret: &str) -> Option<String> {
        let form = format!("grant_type=client_credentials&client_id={id}&client_secret={secret}");
        let response = self
            .send(host, Method::POST, "/v1/oauth/token", "application/x-www-form-urlencoded", form.into(), None)
            .await;
        response.body["access_token"].as_str().map(str::to_owned)
    }

    /// Sends a POST request with the given access token, or without a token.
    pub async fn post_with(&self, host: &str, path: &str, body: Value, token: Option<&str>) -> AgentResponse {
        self.send_json(host, Method::POST, path, Some(body), token.map(str::to_owned)).await
    }

    /// Sends a request as root on the host.
    pub async fn as_root(&self, host: &crate::SimHost, method: Method, path: &str, body: Value) -> AgentResponse {
        let token = std::fs::read_to_string(host.data_dir().join("recovery.token")).expect("the agent has started");
        let root = self.with_headers(vec![("x-arctic-recovery", token.trim().to_owned())]);
        root.send_json(&host.name, method, path, Some(body).filter(|body| !body.is_null()), None).await
    }

    pub async fn put(&self, host: &str, path: &str, body: Value) -> AgentResponse {
        self.authorized(host, Method::PUT, path, Some(body)).await
    }

    pub async fn get(&self, host: &str, path: &str) -> AgentResponse {
        self.authorized(host, Method::GET, path, None).await
    }

    /// Sends a GET request with the given access token, which may come from another agent.
    pub async fn get_with(&self, host: &str, path: &str, token: &str) -> AgentResponse {
        self.send_json(host, Method::GET, path, None, Some(token.to_owned())).await
    }

    pub async fn post(&self, host: &str, path: &str, body: Value) -> AgentResponse {
        self.authorized(host, Method::POST, path, Some(body)).await
    }

    pub async fn delete(&self, host: &str, path: &str) -> AgentResponse {
        self.authorized(host, Method::DELETE, path, None).await
    }

    /// Sends an API request with the cached access token. After a 401 response, it gets a new token and retries once.
    async fn authorized(&self, host: &str, method: Method, path: &str, body: Option<Value>) -> AgentResponse {
        let token = self.own_token(host).await;
        let response = self.send_json(host, method.clone(), path, body.clone(), token).await;
        if response.status != 401 || self.tokens.borrow_mut().remove(host).is_none() {
            return response;
        }
        let token = self.own_token(host).await;
        self.send_json(host, method, path, body, token).await
    }

    async fn send_json(
        &self,
        host: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
        token: Option<String>,
    ) -> AgentResponse {
        let bytes = body.map(|b| Bytes::from(b.to_string())).unwrap_or_default();
        self.send(host, method, path, "application/json", bytes, token).await
    }

    async fn send(
        &self,
        host: &str,
        method: Method,
        path: &str,
        content_type: &str,
        body: Bytes,
        token: Option<String>,
    ) -> AgentResponse {
        let exchange = async {
            let stream = TcpStream::connect((host, 8080)).await.ok()?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
            tokio::spawn(async move { drop(connection.await) });
            let mut request =
                Request::builder().method(method).uri(path).header("host", host).header("content-type", content_type);
            for (name, value) in &self.headers {
                request = request.header(*name, value);
            }
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let response = sender.send_request(request.body(Full::new(body)).ok()?).await.ok()?;
            let status = response.status().as_u16();
            let bytes = response.into_body().collect().await.ok()?.to_bytes();
            Some(AgentResponse { status, body: serde_json::from_slice(&bytes).unwrap_or(Value::Null) })
        };
        let none = AgentResponse { status: 0, body: Value::Null };
        tokio::time::timeout(self.timeout, exchange).await.ok().flatten().unwrap_or(none)
    }

    /// Polls `path` every 100 ms of simulated time until the response satisfies `holds`, and returns how long that
    /// took. Panics if it takes longer than `bound`.
    #[track_caller]
    pub fn eventually<'a>(
        &'a self,
        host: &'a str,
        path: &'a str,
        bound: Duration,
        holds: impl Fn(&AgentResponse) -> bool + 'a,
    ) -> impl Future<Output = Duration> + 'a {
        let asked_from = std::panic::Location::caller();
        async move {
            let start = turmoil::elapsed();
            loop {
                let response = self.get(host, path).await;
                let waited = turmoil::elapsed() - start;
                if holds(&response) {
                    return waited;
                }
                assert!(
                    waited < bound,
                    "{asked_from}: {host}{path} still gives an unexpected response after {bound:?}: {response:?}"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}
