//! Tests of a single agent on a scripted network.

use super::{AddPeer, BootstrapRequest, Config, Node};
use arctic_cluster::license::{Features, LicenseDocument, Terms, TrustRoots};
use arctic_core::model::{Code, CustomerId, Endpoint, LicenseId, Mono, PeerId, Rng, SigningKey, UnixTime};
use arctic_host::{
    env::{BoxFuture, BoxListener, BoxStream, Clock, Engines, Env, Listener, Net},
    kernel::FakeKernel,
};
use arctic_store::{PeerRow, StoreError};
use serde_json::{Value, json};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    time::{Instant, sleep},
};

/// A clock that follows tokio's clock. The tests pause tokio's clock, so no timeout depends on the speed of the
/// machine.
pub(super) struct VirtualClock(Instant);

impl VirtualClock {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }
}

impl Clock for VirtualClock {
    fn mono(&self) -> Mono {
        Mono::from_duration(self.0.elapsed())
    }
    fn unix(&self) -> UnixTime {
        UnixTime::from_secs(1_800_000_000).plus(self.0.elapsed())
    }
}

struct NoCallers;

impl Listener for NoCallers {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(std::future::pending())
    }
}

/// A network in which a closure decides the result of connecting to each endpoint.
pub(super) struct ScriptedNet<F>(pub F);

impl<F> Net for ScriptedNet<F>
where
    F: Fn(&Endpoint) -> BoxFuture<'static, io::Result<BoxStream>> + Send + Sync + 'static,
{
    fn listen(&self, _addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
        Box::pin(async { Ok(Box::new(NoCallers) as BoxListener) })
    }
    fn resolve<'a>(&'a self, _host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
    }
    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        (self.0)(to)
    }
}

pub(super) async fn node_on(net: impl Net) -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
    (start(net, FakeKernel::default(), config).await, dir)
}

pub(super) async fn start(net: impl Net, kernel: FakeKernel, config: Config) -> Node {
    start_with(net, kernel, arctic_host::env::IdleEngines, config).await
}

async fn start_with(net: impl Net, kernel: FakeKernel, engines: impl Engines, config: Config) -> Node {
    let (vendor, clock) = (SigningKey::from_seed([42; 32]), Arc::new(VirtualClock::start()));
    let env = Env::new(Arc::new(net), Arc::new(kernel), clock, Arc::new(engines), [1; 32]);
    Node::start(env, config, TrustRoots::from_keys([vendor.public()])).await.unwrap()
}

/// Returns a bootstrapped agent that is ready to run. Its API receives no requests, and all of its connections are
/// refused.
pub(super) async fn member_with_engines(engines: impl Engines) -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
    let net =
        ScriptedNet(|_: &Endpoint| Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) }) as BoxFuture<_>);
    let node = start_with(net, FakeKernel::default(), engines, config).await;
    bootstrap(&node, vec![]).await;
    (node, dir)
}

async fn member_on(net: impl Net) -> (Node, TempDir) {
    let (node, dir) = node_on(net).await;
    bootstrap(&node, vec![]).await;
    (node, dir)
}

pub(super) async fn bootstrap(node: &Node, endpoints: Vec<Endpoint>) {
    let (now, mut rng) = (node.env().clock.unix(), Rng::from_seed([7; 32]));
    let terms = Terms {
        license_id: LicenseId::mint(now, &mut rng),
        customer_id: CustomerId::mint(now, &mut rng),
        customer_name: None,
        issued_at: now,
        expires_at: now.plus(Duration::from_secs(86_400)),
        max_nodes: 3,
        max_services: 2,
        features: Features::from_names([""; 0]).unwrap(),
    };
    let license = LicenseDocument::issue(&SigningKey::from_seed([42; 32]), terms).unwrap().as_value().clone();
    let request =
        BootstrapRequest { license, name: None, description: None, endpoints, called_at: None, founder: None };
    node.cluster().membership.bootstrap(request).await.unwrap();
}

/// Returns a connection to a fake agent, which responds to the first request with `identity` after a delay.
pub(super) fn agent(identity: &Value, after: Duration) -> BoxStream {
    let (here, mut there) = duplex(4096);
    let body = identity.to_string();
    tokio::spawn(async move {
        assert_ne!(there.read(&mut [0; 4096]).await.unwrap(), 0);
        sleep(after).await;
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        there.write_all(answer.as_bytes()).await.unwrap();
    });
    Box::new(here)
}

pub(super) fn identity(seed: u8) -> Value {
    let mut rng = Rng::from_seed([seed; 32]);
    json!({
        "peer_id": PeerId::mint(UnixTime::from_secs(1), &mut rng),
        "public_key": SigningKey::from_seed([seed; 32]).public(),
        "license_id": LicenseId::mint(UnixTime::from_secs(1), &mut rng),
        "cluster_id": arctic_core::model::ClusterId::mint(UnixTime::from_secs(1), &mut rng),
        "version": "v1.0.0",
    })
}

#[tokio::test(start_paused = true)]
async fn a_dry_run_skips_an_endpoint_that_leads_to_another_agent() {
    let net = ScriptedNet(|to: &Endpoint| {
        let found = agent(&identity(if to.host() == "tokyo" { 2 } else { 3 }), Duration::ZERO);
        Box::pin(async { Ok(found) }) as BoxFuture<_>
    });
    let (node, _dir) = member_on(net).await;
    let request = |endpoints: &[&str], seed| AddPeer {
        endpoints: endpoints.iter().map(|endpoint| endpoint.parse().unwrap()).collect(),
        name: None,
        public_key: Some(SigningKey::from_seed([seed; 32]).public()),
    };
    let found = node.cluster().handshakes.examine_peer(&request(&["10.0.0.2", "tokyo"], 2)).await.unwrap();
    assert_eq!((found.endpoint.host(), json!(found.peer_id)), ("tokyo", identity(2)["peer_id"].clone()));
    let refused = node.cluster().handshakes.examine_peer(&request(&["10.0.0.2", "tokyo"], 4)).await.unwrap_err();
    assert_eq!((refused.code, refused.text.as_str()), (Code::HandshakeFailed, "handshake failed: invalid signature"));
}

#[tokio::test(start_paused = true)]
async fn adding_a_trusted_peer_is_rejected_only_at_an_endpoint_that_is_already_known() {
    let net = ScriptedNet(|_: &Endpoint| {
        let found = agent(&identity(2), Duration::ZERO);
        Box::pin(async { Ok(found) }) as BoxFuture<_>
    });
    let (node, _dir) = member_on(net).await;
    let (peer, key) =
        (identity(2)["peer_id"].as_str().unwrap().parse().unwrap(), SigningKey::from_seed([2; 32]).public());
    let row = PeerRow::trusted(peer, key, vec!["10.0.0.2".parse().unwrap()], node.env().clock.unix());
    node.store().write(move |tx| tx.put_peer(&row)).await.map_err(|e: StoreError| e).unwrap();
    let dry_run = async |endpoint: &str| {
        let request = AddPeer { endpoints: vec![endpoint.parse().unwrap()], name: None, public_key: None };
        node.cluster()
            .handshakes
            .examine_peer(&request)
            .await
            .map(|found| found.peer_id)
            .map_err(|refused| refused.code)
    };
    assert_eq!(dry_run("10.0.0.2").await, Err(Code::AlreadyExists));
    assert_eq!(dry_run("10.0.0.3").await, Ok(peer));
}
