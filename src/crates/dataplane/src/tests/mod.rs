//! Two engines on loopback: `a` is the source peer and `b` is the target peer. Tests pass captured connections in
//! directly, and 198.18.0.0/16 and 2001:2::/48 represent the servers' network.

mod ends;
mod flows;
mod kcp;
mod once;
mod refusals;
mod trust;

use crate::{
    Engine, Refusal,
    session::{Predecessors, greet},
    tcp::{Target, tls},
    timing::Timing,
};
use arctic_core::{
    model::{
        DataPorts, Endpoint, Findings, PeerId, PublicKey, Rng, Route, Service, ServiceBody, ServiceId, SigningKey,
        Transport, UnixTime,
    },
    routing::{ForwardedService, Forwarding, PeerPath},
};
use arctic_host::env::{EngineSetup, RunningEngines};
use arctic_linux::sockets;
use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
};

/// The longest time that a test waits for an expected event before it fails.
pub(super) const TEST_LIMIT: Duration = Duration::from_secs(30);

/// A timeout that no test reaches.
pub(super) const NEVER: Duration = Duration::from_secs(3600);

/// Returns timeouts that never expire. A slow machine then cannot fail a test, and any reaction that a test sees must
/// have come from an event. A test of a timeout shortens only that timeout.
pub(super) fn no_timeouts() -> Timing {
    Timing {
        handshake: NEVER,
        header: NEVER,
        peer_connect: NEVER,
        // Tests publish a snapshot before the flow that needs it begins.
        gossip_lag: Duration::ZERO,
        exit_connect: NEVER,
        reply: NEVER,
        warm: NEVER,
        unused: NEVER,
        drain: NEVER,
        stalled_stop: NEVER,
        silence: NEVER,
        after_client: NEVER,
        cut_reply: NEVER,
        replacement: NEVER,
        greeting: NEVER,
    }
}

pub(super) async fn soon<T>(what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_LIMIT, work).await.unwrap_or_else(|_| panic!("did not happen: {what}"))
}

/// Polls until a condition holds. This is for counters, which have no change notification.
pub(super) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    soon(what, async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// Returns a free port that no other process will take while a test closes and reopens it. The port is below the
/// kernel's ephemeral range, and each test process picks from a range based on its process ID.
pub(super) fn lasting_port() -> u16 {
    static LOOKED_AT: AtomicU16 = AtomicU16::new(0);
    let first = 10_000 + (std::process::id() % 200) as u16 * 100;
    loop {
        let port = first + LOOKED_AT.fetch_add(1, Ordering::Relaxed);
        if std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).is_ok() {
            return port;
        }
    }
}

pub(super) struct Peer {
    pub id: PeerId,
    pub key: SigningKey,
    pub snapshot: watch::Sender<Arc<Forwarding>>,
    pub engine: Option<Engine>,
}

impl Peer {
    fn new(seed: u8) -> Self {
        let id = PeerId::mint(UnixTime::from_ms(u64::from(seed)), &mut Rng::from_seed([seed; 32]));
        Self { id, key: SigningKey::from_seed([seed; 32]), snapshot: watch::Sender::default(), engine: None }
    }
    pub(crate) fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }
    pub(crate) fn identity(&self) -> tls::Identity {
        tls::Identity::new(&self.key, self.snapshot.subscribe()).unwrap()
    }
    pub(crate) fn start(&mut self, port: u16) {
        self.start_timed(port, no_timeouts());
    }
    pub(crate) fn start_timed(&mut self, port: u16, timing: Timing) {
        self.start_at(DataPorts { tproxy: port, iptun: 0, ..DataPorts::default() }, timing);
    }
    pub(crate) fn start_at(&mut self, ports: DataPorts, timing: Timing) {
        self.start_after(Predecessors::default(), ports, timing);
    }
    pub(crate) fn setup(&self, ports: DataPorts) -> EngineSetup {
        EngineSetup {
            local: self.id,
            key: self.key.clone(),
            ports,
            own_mark: 0,
            forbidden_ports: vec![8080],
            findings: Findings::default(),
            detours: Arc::new(()),
            known_paths: None,
            parity: true,
            shows_dscp: true,
            usage: Arc::default(),
            inline_status: Default::default(),
            retired: Arc::new(Vec::new),
        }
    }
    pub(crate) fn start_after(&mut self, retired: Predecessors, ports: DataPorts, timing: Timing) {
        let config = self.setup(ports);
        self.engine = Some(Engine::start_with(&config, self.snapshot.subscribe(), timing, None, retired).unwrap());
    }
    pub(crate) fn path(&self) -> PeerPath {
        let tproxy = self.engine.as_ref().map_or(1, Engine::stream_port);
        let iptun = self.engine.as_ref().map_or(1, Engine::session_port);
        PeerPath {
            public_key: self.key.public(),
            x25519_key: self.key.x25519_public(),
            endpoints: vec![Endpoint::new("127.0.0.1", 8080).unwrap()],
            data_ports: DataPorts { tproxy, iptun, ..DataPorts::default() },
        }
    }
}

pub(super) struct Pair {
    pub a: Peer,
    pub b: Peer,
    pub service: ServiceId,
    pub forwarded: ForwardedService,
}

impl Pair {
    /// Starts both engines without publishing any snapshot.
    pub(crate) fn unpublished() -> Self {
        let (mut a, mut b) = (Peer::new(1), Peer::new(2));
        a.start(0);
        b.start(0);
        let service = ServiceId::mint(UnixTime::from_ms(3), &mut Rng::from_seed([3; 32]));
        let nets = ["198.18.0.0/16", "2001:2::/48"];
        let forwarded = ForwardedService {
            source: a.id,
            target: b.id,
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            avoids_metered: false,
            limit_mbps: 0,
            mark: Some(1),
            routes: nets.iter().map(|n| (None, Some(n.parse().unwrap()))).collect(),
            whole_interface: false,
            port_routes: Vec::new(),
        };
        Self { a, b, service, forwarded }
    }

    /// Returns the source peer's TLS configuration for connecting to the target peer.
    pub(crate) fn client_tls(&self) -> rustls::ClientConfig {
        self.a.identity().client(self.b.key.public()).unwrap()
    }

    pub(crate) fn server_tls(&self) -> Arc<rustls::ServerConfig> {
        self.b.engine().exit.tls.clone()
    }

    /// Starts both engines and publishes a `tcp` service to both.
    pub(crate) fn new() -> Self {
        let pair = Self::unpublished();
        pair.publish_a(|_| {});
        pair.publish_b(|_| {});
        pair
    }

    /// Starts both engines and publishes a service with the given transport to both.
    pub(crate) fn over(transport: Transport) -> Self {
        let mut pair = Self::unpublished();
        pair.forwarded.transport = transport;
        pair.publish_a(|_| {});
        pair.publish_b(|_| {});
        pair
    }

    /// Returns the tests' default forwarding snapshot, modified by `change`.
    pub(crate) fn snapshot(&self, change: impl FnOnce(&mut Forwarding)) -> Arc<Forwarding> {
        let routes = self.forwarded.routes.iter().zip(1..).map(|((source_cidr, dest_cidr), id)| Route {
            id,
            source_cidr: *source_cidr,
            dest_cidr: *dest_cidr,
            priority: 100,
            version: 1,
            created_at: UnixTime::from_ms(0),
            ports: Default::default(),
        });
        let body = ServiceBody {
            name: "s".into(),
            source_peer_id: self.a.id,
            target_peer_id: self.b.id,
            fallback_peer_ids: vec![],
            transport_type: self.forwarded.transport,
            requires_interface: false,
            desired_ipv4_cidr: None,
            desired_ipv6_cidr: None,
            bandwidth_limit_mbps: 0,
            fully_transparent: self.forwarded.transparent,
            fail_closed: false,
            avoid_metered: false,
            routes: routes.collect(),
            next_route_id: 9,
            created_at: UnixTime::from_ms(0),
            updated_at: UnixTime::from_ms(0),
            automatic: false,
        };
        let peers = BTreeMap::from([(self.a.id, self.a.path()), (self.b.id, self.b.path())]);
        let services = BTreeMap::from([(self.service, self.forwarded.clone())]);
        let mut forwarding = Forwarding::new(1, peers, services, &[Service { id: self.service, version: 1, body }]);
        change(&mut forwarding);
        Arc::new(forwarding)
    }
    pub(crate) fn publish_a(&self, change: impl FnOnce(&mut Forwarding)) {
        self.a.snapshot.send_replace(self.snapshot(change));
    }
    pub(crate) fn publish_b(&self, change: impl FnOnce(&mut Forwarding)) {
        self.b.snapshot.send_replace(self.snapshot(change));
    }

    /// Returns a client connection that engine `a` treats as captured on its way to `dest`.
    pub(crate) async fn connect(&self, dest: SocketAddr) -> TcpStream {
        let entry = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(entry.local_addr().unwrap()).await.unwrap();
        let (captured, source) = entry.accept().await.unwrap();
        self.a.engine().carry_captured(captured, source, dest);
        client
    }

    /// Opens a flow to a new server, and returns the client's and the server's socket.
    pub(crate) async fn flow(&self) -> (TcpStream, TcpStream) {
        let server = Server::new().await;
        let client = self.connect(server.dest()).await;
        (client, server.accept().await)
    }

    /// Returns the connection pool that the test's source peer `a` keeps for its target peer `b`.
    pub(crate) fn pool(&self) -> Arc<Target> {
        self.a.engine().source.pools.existing(self.b.id).unwrap()
    }

    pub(crate) async fn warmed(&self) {
        eventually("the pool is warm", || self.a.engine().is_warm(self.b.id)).await;
    }

    pub(crate) fn refused_a(&self, refusal: Refusal) -> u64 {
        refused(self.a.engine(), self.service, refusal)
    }
    pub(crate) fn refused_b(&self, refusal: Refusal) -> u64 {
        refused(self.b.engine(), self.service, refusal)
    }
}

fn refused(engine: &Engine, service: ServiceId, refusal: Refusal) -> u64 {
    let of_service = engine.counters().services().remove(&service).unwrap_or_default().refused;
    [of_service, engine.counters().refused()].iter().filter_map(|counts| counts.get(refusal.label())).sum()
}

pub(super) struct Server(TcpListener);

impl Server {
    pub(crate) async fn new() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }
    pub(crate) async fn new_v6() -> Option<Self> {
        TcpListener::bind("[::1]:0").await.ok().map(Self)
    }
    pub(crate) fn dest(&self) -> SocketAddr {
        let addr = self.0.local_addr().unwrap();
        let host = if addr.is_ipv4() { "198.18.0.9" } else { "2001:2::9" };
        SocketAddr::new(host.parse::<IpAddr>().unwrap(), addr.port())
    }
    pub(crate) async fn accept(&self) -> TcpStream {
        soon("the target peer connects to the server", self.0.accept()).await.unwrap().0
    }
}

pub(super) async fn read_all(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut all = vec![];
    soon("the stream ends", stream.read_to_end(&mut all)).await.map(|_| all)
}

/// Reports that the rest of a test cannot run on this host. With `NETNS_REQUIRE=1` it fails instead, as the namespace
/// tests do.
pub(super) fn skip(missing: &str) {
    let line = format!("SKIP {}: this host lacks {missing}\n", std::thread::current().name().unwrap_or("test"));
    assert!(std::env::var_os("NETNS_REQUIRE").is_none_or(|value| value != "1"), "NETNS_REQUIRE=1: {line}");
    // The test harness would capture the output of `eprintln!`.
    io::Write::write_all(&mut io::stderr(), line.as_bytes()).unwrap();
}

pub(super) async fn assert_reset(stream: &mut TcpStream) {
    let ended = read_all(stream).await;
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

/// Checks that a flow carries bytes in both directions.
pub(super) async fn exchange(client: &mut TcpStream, server: &mut TcpStream) {
    let mut four = [0; 4];
    client.write_all(b"ping").await.unwrap();
    soon("ping arrives", server.read_exact(&mut four)).await.unwrap();
    assert_eq!(&four, b"ping");
    server.write_all(b"pong").await.unwrap();
    soon("pong arrives", client.read_exact(&mut four)).await.unwrap();
    assert_eq!(&four, b"pong");
}

pub(super) fn net(s: &str) -> IpNet {
    s.parse().unwrap()
}
