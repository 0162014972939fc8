//! A test agent on loopback, with the production `Node` and API, an in-memory kernel and a clock that the test
//! controls.

use super::{conformance, peer_requests::until};
use crate::{Api, token};
use arctic_cluster::license::{EffectiveClock, Features, LicenseDocument, Terms, TrustRoots};
use arctic_core::model::{
    ApiAccess, ClientId, CustomerId, LicenseId, Mono, PeerId, Rng, ScopeSet, SigningKey, UnixTime,
};
use arctic_host::{
    env::{Clock, Env, IdleEngines, Net, SystemClock},
    kernel::FakeKernel,
};
use arctic_linux::net::TokioNet;
use arctic_node::{Config, Node, RecoveryToken, RunError, StartError};
use arctic_store::{StoreError, View};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{HeaderMap, Method, Request};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};
use tempfile::TempDir;
use tokio::{net::TcpStream, task::JoinHandle};
use tokio_util::sync::CancellationToken;

pub(super) const START: UnixTime = UnixTime::from_secs(1_800_000_000);
pub(super) const DAY: Duration = Duration::from_secs(86_400);
/// How long a test waits for any expected event. It is generous, so that a slow machine does not fail a test.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);
pub(super) const RECOVERY: &str = "recovery-token-of-a-test";

pub(super) fn vendor() -> SigningKey {
    SigningKey::from_seed([42; 32])
}

/// Returns the terms of a license for `customer` that is valid for a year from `START`.
pub(super) fn terms(customer: u8) -> Terms {
    terms_at(START, customer)
}

pub(super) fn terms_at(now: UnixTime, customer: u8) -> Terms {
    Terms {
        license_id: LicenseId::mint(now, &mut Rng::from_seed([7; 32])),
        customer_id: CustomerId::mint(START, &mut Rng::from_seed([customer; 32])),
        customer_name: None,
        issued_at: now.minus(DAY),
        expires_at: now.plus(365 * DAY),
        max_nodes: 3,
        max_services: 2,
        features: Features::from_names(["macvlan"]).unwrap(),
    }
}

pub(super) fn license(terms: Terms) -> Value {
    LicenseDocument::issue(&vendor(), terms).unwrap().as_value().clone()
}

/// A monotonic clock and a wall clock that move only when the test moves them.
pub(super) struct TestClock(Mutex<(Mono, UnixTime)>);

impl TestClock {
    pub(super) fn at(now: UnixTime) -> Arc<Self> {
        Arc::new(Self(Mutex::new((Mono::from_ms(1_000_000), now))))
    }

    pub(super) fn advance(&self, by: Duration) {
        let mut now = self.0.lock().unwrap();
        *now = (now.0 + by, now.1.plus(by));
    }

    /// Sets the wall clock without changing the monotonic clock.
    pub(super) fn set_unix(&self, to: UnixTime) {
        self.0.lock().unwrap().1 = to;
    }

    /// Moves the wall clock forward without changing the monotonic clock.
    pub(super) fn jump(&self, by: Duration) {
        let mut now = self.0.lock().unwrap();
        now.1 = now.1.plus(by);
    }
}

impl Clock for TestClock {
    fn mono(&self) -> Mono {
        self.0.lock().unwrap().0
    }
    fn unix(&self) -> UnixTime {
        self.0.lock().unwrap().1
    }
}

async fn start_node(clock: Arc<dyn Clock>, dir: &Path, seed: u8, change: impl FnOnce(&mut Config)) -> Node {
    try_start(clock, dir, seed, &vendor(), change).await.unwrap()
}

async fn try_start(
    clock: Arc<dyn Clock>,
    dir: &Path,
    seed: u8,
    vendor: &SigningKey,
    change: impl FnOnce(&mut Config),
) -> Result<Node, StartError> {
    let env = Env::new(
        Arc::new(TokioNet::new(None)),
        Arc::new(FakeKernel::default()),
        clock,
        Arc::new(IdleEngines),
        [seed; 32],
    );
    let mut config = Config { data_dir: dir.to_owned(), default_name: "london".into(), ..Config::default() };
    change(&mut config);
    Node::start(env, config, TrustRoots::from_keys([vendor.public()])).await
}

pub(super) struct Agent {
    pub(super) node: Node,
    pub(super) clock: Arc<TestClock>,
    pub(super) caller: Caller,
    stop: CancellationToken,
    dir: Arc<TempDir>,
}

impl Agent {
    /// Starts an agent that is not bootstrapped.
    pub(super) async fn new() -> Self {
        Self::with(|_| {}).await
    }

    pub(super) async fn with(change: impl FnOnce(&mut Config)) -> Self {
        Self::on(TestClock::at(START), Arc::new(tempfile::tempdir().unwrap()), change).await
    }

    /// Restarts the agent on the same data directory.
    pub(super) async fn restarted(self, change: impl FnOnce(&mut Config)) -> Self {
        self.stop.cancel();
        Self::on(self.clock.clone(), self.dir.clone(), change).await
    }

    /// Restarts the agent as a build that trusts only `vendor`, and returns the expected startup error.
    pub(super) async fn refused_restart(&self, vendor: &SigningKey) -> StartError {
        try_start(self.clock.clone(), self.dir.path(), 1, vendor, |_| {}).await.err().expect("the agent must not start")
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.dir.path()
    }

    async fn on(clock: Arc<TestClock>, dir: Arc<TempDir>, change: impl FnOnce(&mut Config)) -> Self {
        let (addr, stop) = (own_address(), CancellationToken::new());
        let configure = |config: &mut Config| {
            config.api_bind.set_port(addr.port());
            change(config);
        };
        let node = start_node(clock.clone(), dir.path(), 1, configure).await;
        let listener = TokioNet::new(None).listen(addr).await.unwrap();
        let api = Api::new(node.clone(), Some(RecoveryToken::of(RECOVERY)));
        tokio::spawn(api.serve(listener, stop.clone()));
        Self { node, clock, caller: Caller { addr, token: None }, stop, dir }
    }

    pub(super) async fn bootstrapped() -> Self {
        let mut agent = Self::new().await;
        agent.caller.bootstrap(license(terms(1))).await;
        agent
    }

    /// Returns a bootstrapped agent whose license expired `days` days ago.
    pub(super) async fn expired_for(days: u32) -> Self {
        Self::bootstrapped().await.later((365 + days) * DAY).await
    }

    /// Advances the clock and restarts the agent with a new admin token. The license clock is saved first, so that the
    /// agent does not suspect a clock jump.
    pub(super) async fn later(self, by: Duration) -> Self {
        self.clock.advance(by);
        let snapshot = EffectiveClock::start(self.clock.unix(), self.clock.mono()).snapshot();
        let write = self.node.store().write(move |tx| tx.set_license_clock(&snapshot));
        write.await.map_err(|e: StoreError| e).unwrap();
        let mut agent = self.restarted(|_| {}).await;
        agent.caller.token = Some(agent.admin_token());
        agent
    }

    /// Issues an admin token at the current test time.
    pub(super) fn admin_token(&self) -> String {
        let author = self.node.identity().unwrap();
        let read =
            |v: &View<'_>| Ok::<_, StoreError>((v.cluster()?.unwrap().cluster_id, v.credentials()?[0].1.client_id));
        let (cluster, client) = self.node.store().read(read).unwrap();
        let now = self.clock.unix();
        token::issue(&author, cluster, client, &ScopeSet::admin(), now, &mut self.node.fork_rng()).unwrap()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Returns an unused loopback address. Each call gets a different IP address, so no other test will listen on it.
pub(super) fn own_address() -> SocketAddr {
    static GIVEN: AtomicU16 = AtomicU16::new(0);
    let [high, low] = GIVEN.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    let free = TcpListener::bind((Ipv4Addr::new(127, 1, high, low), 0)).unwrap();
    free.local_addr().unwrap()
}

/// A complete agent that runs its API, gossip and reconcilers in real time.
pub(super) struct LiveAgent {
    pub(super) caller: Caller,
    pub(super) node: Node,
    running: JoinHandle<Result<(), RunError>>,
    stop: CancellationToken,
    dir: Arc<TempDir>,
    seed: u8,
}

impl LiveAgent {
    pub(super) fn id(&self) -> PeerId {
        self.node.identity().unwrap().peer_id
    }

    pub(super) async fn bootstrapped(seed: u8, customer: u8) -> Self {
        Self::with(Arc::new(SystemClock::new()), seed, customer, |_| {}).await
    }

    pub(super) async fn at(clock: Arc<dyn Clock>) -> Self {
        Self::with(clock, 1, 1, |_| {}).await
    }

    pub(super) async fn internal(seed: u8, customer: u8) -> Self {
        Self::with(Arc::new(SystemClock::new()), seed, customer, |c| c.api_access = ApiAccess::Internal).await
    }

    pub(super) async fn with(clock: Arc<dyn Clock>, seed: u8, customer: u8, change: impl FnOnce(&mut Config)) -> Self {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let addr = own_address();
        let now = clock.unix();
        let node = start_node(clock, dir.path(), seed, |c| {
            c.api_bind = addr;
            c.default_name = format!("host-{seed}");
            c.advertise_endpoints = vec![addr.to_string().parse().unwrap()];
            change(c);
        })
        .await;
        let stop = CancellationToken::new();
        let running = tokio::spawn(crate::run_agent(node.clone(), Some(RecoveryToken::of(RECOVERY)), stop.clone()));
        let mut caller = Caller { addr, token: None };
        caller.wait_until_listening().await;
        let license = license(terms_at(now, customer));
        match node.config().api_access {
            ApiAccess::Public => drop(caller.bootstrap(license).await),
            ApiAccess::Internal => drop(caller.bootstrap_with_recovery_token(RECOVERY, license).await.expect(201)),
        }
        Self { caller, node, running, stop, dir, seed }
    }

    /// Stops the agent and waits for its end. Its listener closes earlier, so a refused connection does not show that.
    pub(super) async fn stop(mut self) {
        self.stop.cancel();
        (&mut self.running).await.unwrap().unwrap();
    }

    /// Stops a peer, and waits until this agent has no channel to it.
    pub(super) async fn stop_peer(&self, peer: Self) {
        let link = self.node.reachability().link(peer.id()).unwrap();
        peer.stop().await;
        until(|| link.read(|state| state.machine.chosen().is_none())).await;
    }

    /// Adds a peer and kills it without notice. Returns its id and its address, which is free again.
    ///
    /// The peer has a runtime of its own, because the tasks of its channels would outlive an abort of its main task.
    pub(super) async fn add_dead_peer(&self, seed: u8, customer: u8) -> (PeerId, SocketAddr) {
        let caller = self.caller.clone();
        let life = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
            let peer = runtime.block_on(Self::bootstrapped(seed, customer));
            let address = peer.caller.addr;
            runtime.block_on(caller.post("/v1/peers", json!({"endpoints": [address.to_string()]}))).expect(201);
            drop(runtime);
            (peer.id(), address)
        });
        life.await.unwrap()
    }

    /// Stops the agent and starts it again with the same address and data directory.
    pub(super) async fn restarted(self) -> Self {
        self.restarted_with(Arc::new(SystemClock::new())).await
    }

    pub(super) async fn restarted_with(self, clock: Arc<dyn Clock>) -> Self {
        let (addr, token, dir, seed) = (self.caller.addr, self.caller.token.clone(), self.dir.clone(), self.seed);
        self.stop().await;
        let node = start_node(clock, dir.path(), seed, |c| {
            c.api_bind = addr;
            c.advertise_endpoints = vec![addr.to_string().parse().unwrap()];
        })
        .await;
        let stop = CancellationToken::new();
        let running = tokio::spawn(crate::run_agent(node.clone(), Some(RecoveryToken::of(RECOVERY)), stop.clone()));
        let caller = Caller { addr, token };
        caller.wait_until_listening().await;
        Self { caller, node, running, stop, dir, seed }
    }
}

impl Drop for LiveAgent {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) text: String,
    /// The parsed response body, which is null if the text is not JSON.
    pub(super) body: Value,
}

impl Reply {
    /// Returns the HTTP status and the error code.
    pub(super) fn refusal(&self) -> (u16, &str) {
        (self.status, self.body["code"].as_str().unwrap_or("none"))
    }
    pub(super) fn error(&self) -> &str {
        self.body["error"].as_str().unwrap_or("")
    }
    #[track_caller]
    pub(super) fn expect(self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.text);
        self.body
    }
}

/// An HTTP client for one agent, which sends an access token if it has one.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    pub(super) addr: SocketAddr,
    pub(super) token: Option<String>,
}

impl Caller {
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Reply {
        let stream = TcpStream::connect(self.addr).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        let driver = tokio::spawn(connection);
        let mut request = Request::builder().method(method.clone()).uri(path).header("host", self.addr.to_string());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = sender.send_request(request.body(Full::new(body.into())).unwrap()).await.unwrap();
        let (parts, body) = response.into_parts();
        // Do not read the body of an event stream, because it never ends.
        let streams = parts.headers.get("content-type").is_some_and(|v| v == "text/event-stream");
        let bytes = if streams { Bytes::new() } else { body.collect().await.unwrap().to_bytes() };
        let text = String::from_utf8(bytes.to_vec()).unwrap();
        driver.abort();
        let media = parts.headers.get("content-type").map_or("", |v| v.to_str().unwrap());
        conformance::check(&method, path, parts.status.as_u16(), media, &text);
        let body = serde_json::from_str(&text).unwrap_or(Value::Null);
        Reply { status: parts.status.as_u16(), headers: parts.headers, text, body }
    }

    async fn authorized(&self, method: Method, path: &str, body: Option<String>) -> Reply {
        let bearer = format!("Bearer {}", self.token.as_deref().unwrap_or_default());
        let mut headers = Vec::new();
        if self.token.is_some() {
            headers.push(("authorization", bearer.as_str()));
        }
        if body.is_some() {
            headers.push(("content-type", "application/json"));
        }
        self.send(method, path, &headers, body.unwrap_or_default()).await
    }
    pub(super) async fn get(&self, path: &str) -> Reply {
        self.authorized(Method::GET, path, None).await
    }
    pub(super) async fn delete(&self, path: &str) -> Reply {
        self.authorized(Method::DELETE, path, None).await
    }
    pub(super) async fn post(&self, path: &str, body: Value) -> Reply {
        self.authorized(Method::POST, path, Some(body.to_string())).await
    }
    pub(super) async fn put(&self, path: &str, body: Value) -> Reply {
        self.authorized(Method::PUT, path, Some(body.to_string())).await
    }
    pub(super) async fn post_text(&self, path: &str, body: &str) -> Reply {
        self.authorized(Method::POST, path, Some(body.to_owned())).await
    }
    pub(super) async fn form(&self, path: &str, form: &str) -> Reply {
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        self.send(Method::POST, path, &headers, form.to_owned()).await
    }

    /// Bootstraps the agent, stores an admin token for later requests, and returns the bootstrap response.
    pub(super) async fn bootstrap(&mut self, license: Value) -> Value {
        let made = self.post("/v1/bootstrap", json!({ "license": license })).await.expect(201);
        let form = token_form(made["client_id"].as_str().unwrap(), made["client_secret"].as_str().unwrap());
        self.token = Some(self.token_for(&form).await);
        made
    }

    pub(super) async fn bootstrap_with_recovery_token(&self, token: &str, license: Value) -> Reply {
        let headers = [("content-type", "application/json"), ("x-arctic-recovery", token)];
        self.send(Method::POST, "/v1/bootstrap", &headers, json!({ "license": license }).to_string()).await
    }

    pub(super) async fn token_for(&self, form: &str) -> String {
        let granted = self.form("/v1/oauth/token", form).await.expect(200);
        granted["access_token"].as_str().unwrap().to_owned()
    }

    async fn wait_until_listening(&self) {
        while TcpStream::connect(self.addr).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}

pub(super) fn token_form(client_id: &str, secret: &str) -> String {
    format!("grant_type=client_credentials&client_id={client_id}&client_secret={secret}")
}

pub(super) fn client_of(token: &str) -> ClientId {
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
    let claims: Value = serde_json::from_slice(&claims).unwrap();
    claims["sub"].as_str().unwrap().parse().unwrap()
}
