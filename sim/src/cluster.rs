//! A cluster of production nodes on simulated hosts.

use crate::{BlockedAddresses, Names, Operator, SimClock, SimNet, Skew, StreamFaults};
use arctic_agent::node::{Config, Node};
use arctic_cluster::license::{Features, LicenseDocument, Terms, TrustRoots};
use arctic_core::{
    model::{CustomerId, LicenseId, Rng, SigningKey, UnixTime, lock},
    routing::Forwarding,
};
use arctic_host::kernel::FakeKernel;
use arctic_host::kernel::{Arrival, Packet, Verdict};
use arctic_host::{
    env::{BoxFuture, EngineSetup, Engines, Env, InterceptPorts, RunningEngines},
    kernel::HostView,
};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{
    cell::Cell,
    collections::BTreeMap,
    future::Future,
    io,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The parameters of a simulation run with complete production nodes (harness B).
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    /// The number of hosts, which are named n1, n2 and so on.
    pub nodes: usize,
    pub max_latency: Duration,
    pub duration: Duration,
    /// How long the simulated operator waits for an API response.
    pub timeout: Duration,
}

impl Options {
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            max_latency: Duration::from_millis(50),
            duration: Duration::from_secs(3600),
            timeout: Duration::from_secs(90),
        }
    }
}

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// The state of a simulated host that survives a crash.
pub struct SimHost {
    pub kernel: Arc<FakeKernel>,
    pub skew: Skew,
    pub streams: Arc<StreamFaults>,
    pub names: Arc<Names>,
    blocked: Arc<BlockedAddresses>,
    sent: Arc<crate::net::SentBytes>,
    engines: Arc<SimEngines>,
    dir: TempDir,
}

impl SimHost {
    /// Returns what the host's engines were last told to forward.
    pub fn forwarding(&self) -> Arc<Forwarding> {
        lock(&self.engines.0).as_ref().map(|forwarding| forwarding.borrow().clone()).unwrap_or_default()
    }

    /// Returns the bytes that the host has sent to a peer since the last call, with estimated headers.
    pub fn take_bytes_to(&self, peer: arctic_core::model::PeerId) -> u64 {
        lock(&self.sent).get(&peer).map_or(0, |sent| sent.swap(0, std::sync::atomic::Ordering::Relaxed))
    }

    pub fn data_dir(&self) -> &Path {
        self.dir.path()
    }
}

/// A simulated cluster of production nodes named n1, n2 and so on.
pub struct Cluster {
    sim: turmoil::Sim<'static>,
    hosts: BTreeMap<String, SimHost>,
    /// The host to which each gateway (a simulated TCP port forwarder) sends its connections, by gateway name.
    gateways: BTreeMap<String, watch::Sender<String>>,
    vendor: SigningKey,
    seed: u64,
    operator: Operator,
    acts: usize,
}

impl Cluster {
    pub fn new(options: &Options) -> Self {
        crate::assert_panics_are_reported();
        let mut sim = turmoil::Builder::new()
            .rng_seed(options.seed)
            .epoch(SystemTime::UNIX_EPOCH + Duration::from_millis(crate::EPOCH.as_ms()))
            .tick_duration(Duration::from_millis(5))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(options.max_latency)
            .simulation_duration(options.duration)
            .tcp_capacity(4096)
            .build();
        let vendor = SigningKey::from_seed(derive(options.seed, "vendor", 0));
        let mut hosts = BTreeMap::new();
        for n in 1..=options.nodes {
            let name = format!("n{n}");
            let host = SimHost {
                kernel: Arc::new(FakeKernel::new()),
                skew: Skew::default(),
                streams: Arc::default(),
                names: Arc::default(),
                blocked: Arc::default(),
                sent: Arc::default(),
                engines: Arc::default(),
                dir: scratch_directory(),
            };
            let software = HostSoftware {
                name: name.clone(),
                seed: options.seed,
                kernel: host.kernel.clone(),
                skew: host.skew.clone(),
                streams: host.streams.clone(),
                names: host.names.clone(),
                blocked: host.blocked.clone(),
                sent: host.sent.clone(),
                engines: host.engines.clone(),
                data_dir: host.data_dir().to_owned(),
                roots: TrustRoots::from_keys([vendor.public()]),
                starts: Rc::new(Cell::new(0)),
            };
            hosts.insert(name.clone(), host);
            sim.host(name.as_str(), move || software.clone().run());
        }
        let operator = Operator::with_timeout(options.timeout);
        Self { sim, hosts, gateways: BTreeMap::new(), vendor, seed: options.seed, operator, acts: 0 }
    }

    /// Issues a license that is valid for a year. Equal values of `customer` give the same customer id, and each value
    /// of `max_nodes` gives a different license id.
    pub fn license(&self, customer: u8, max_nodes: u32) -> Value {
        self.license_until(customer, max_nodes, crate::EPOCH.plus(YEAR))
    }

    /// Issues a license that expires at `expires_at` and was issued a year earlier.
    pub fn license_until(&self, customer: u8, max_nodes: u32, expires_at: UnixTime) -> Value {
        let mut rng = Rng::from_seed(derive(self.seed, "customer", u64::from(customer)));
        let mut issue = Rng::from_seed(derive(self.seed, "license", u64::from(customer) << 32 | u64::from(max_nodes)));
        let issued_at = expires_at.minus(YEAR);
        let terms = Terms {
            customer_id: CustomerId::mint(crate::EPOCH, &mut rng),
            license_id: LicenseId::mint(crate::EPOCH, &mut issue),
            customer_name: None,
            issued_at,
            expires_at,
            max_nodes,
            max_services: 100,
            features: Features::every(),
        };
        LicenseDocument::issue(&self.vendor, terms).expect("well-formed terms").as_value().clone()
    }

    /// Adds a simulated host `name` that forwards every connection on port 8080 to the host `to`. The agent on `to`
    /// thereby gets a second endpoint, which a test can cut off to cause a failover.
    pub fn gateway(&mut self, name: &str, to: &str) {
        let to = self.gateways.entry(name.to_owned()).or_insert_with(|| watch::Sender::new(to.to_owned())).clone();
        self.sim.host(name, move || {
            let to = to.clone();
            async move {
                let listener = turmoil::net::TcpListener::bind(("0.0.0.0", 8080)).await?;
                loop {
                    let (mut caller, _) = listener.accept().await?;
                    let mut redirected = to.subscribe();
                    let to = to.borrow().clone();
                    tokio::spawn(async move {
                        let mut agent = turmoil::net::TcpStream::connect((to.as_str(), 8080)).await?;
                        tokio::select! {
                            biased;
                            _ = redirected.changed() => Ok(()),
                            copied = tokio::io::copy_bidirectional(&mut caller, &mut agent) => copied.map(drop),
                        }
                    });
                }
            }
        });
    }

    /// Makes a gateway (a simulated TCP port forwarder) close its connections, and send new ones to another host.
    pub fn redirect(&mut self, gateway: &str, to: &str) {
        crate::record(format_args!("redirect {gateway} to {to}"));
        self.gateways[gateway].send_replace(to.to_owned());
    }

    /// Adds a host that receives notifications on port 80.
    pub fn webhook(&mut self, name: &str) -> crate::Posts {
        let posts = crate::Posts::default();
        let served = posts.clone();
        self.sim.host(name, move || served.clone().serve());
        posts
    }

    /// Like [`Self::act`], with an operator who is as close to `host` as the simulated network allows.
    pub fn act_on<Fut: Future<Output = ()> + 'static>(&mut self, host: &str, script: impl FnOnce(Operator) -> Fut) {
        self.act_while(script, |cluster| {
            cluster.sim.set_link_latency(format!("operator-{}", cluster.acts), host, Duration::ZERO)
        });
    }

    pub fn host(&self, name: &str) -> &SimHost {
        &self.hosts[name]
    }

    pub fn names(&self) -> Vec<String> {
        self.hosts.keys().cloned().collect()
    }

    pub fn kernel(&self, host: &str) -> &FakeKernel {
        &self.host(host).kernel
    }

    /// Returns what the nftables rules of `host` do with a new incoming TCP connection to `dest`.
    pub fn verdict(&self, host: &str, dest: &str) -> Verdict {
        verdict(self.kernel(host), dest)
    }

    pub fn captures(&self, host: &str, dest: &str) -> bool {
        captures(self.kernel(host), dest)
    }

    /// Returns the simulated time since the start of the run.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Runs an operator's script to its end while the nodes keep running. A panic in the script or in a node fails the
    /// run.
    pub fn act<F, Fut>(&mut self, script: F)
    where
        F: FnOnce(Operator) -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        self.act_while(script, |_| {});
    }

    /// Runs a simulated operator's script to its end while the nodes keep running, and calls `before_step` before each
    /// 5 ms step of the simulation, for example to inject faults.
    pub fn act_while<F, Fut>(&mut self, script: F, mut before_step: impl FnMut(&mut Self))
    where
        F: FnOnce(Operator) -> Fut,
        Fut: Future<Output = ()> + 'static,
    {
        self.acts += 1;
        let script = script(self.operator.clone());
        self.sim.client(format!("operator-{}", self.acts), async move {
            script.await;
            Ok(())
        });
        loop {
            before_step(self);
            if self.sim.step().expect("every node runs until it is stopped") {
                return;
            }
        }
    }

    /// Stops the host as a power cut would, without notifying anyone.
    ///
    /// The runtime drops the host's tasks in an order that depends on how many tasks this process has spawned before.
    /// To keep runs deterministic, the host is cut off from the network first, and the trace lines of the dropped tasks
    /// are sorted.
    pub fn crash(&mut self, host: &str) {
        crate::record(format_args!("crash {host}"));
        self.for_others(host, |sim, other| sim.partition(host, other));
        crate::trace::unordered(|| self.sim.crash(host));
        self.kernel(host).expire_liveness();
    }

    pub fn restart(&mut self, host: &str) {
        crate::record(format_args!("restart {host}"));
        self.for_others(host, |sim, other| sim.repair(host, other));
        crate::trace::unordered(|| self.sim.bounce(host));
    }

    fn for_others(&self, host: &str, f: impl Fn(&turmoil::Sim<'static>, &str)) {
        let operators = (1..=self.acts).map(|n| format!("operator-{n}"));
        let others = self.hosts.keys().cloned().chain(operators).filter(|other| other != host);
        others.for_each(|other| f(&self.sim, &other));
    }

    pub fn partition(&mut self, one: &[&str], other: &[&str]) {
        crate::record(format_args!("partition {one:?} | {other:?}"));
        self.for_pairs(one, other, |sim, a, b| sim.partition(a, b));
    }

    pub fn heal(&mut self, one: &[&str], other: &[&str]) {
        crate::record(format_args!("heal {one:?} | {other:?}"));
        self.for_pairs(one, other, |sim, a, b| sim.repair(a, b));
    }

    /// Blocks new connections from `from` to `to`. Connections that `to` opens still work.
    pub fn block_connections(&mut self, from: &str, to: &str) {
        crate::record(format_args!("wall {from} -> {to}"));
        self.host(from).blocked.add(self.sim.lookup(to));
    }

    /// Drops everything that `from` sends to `to`.
    pub fn partition_oneway(&mut self, from: &str, to: &str) {
        crate::record(format_args!("partition {from} -> {to}"));
        self.sim.partition_oneway(from, to);
    }

    /// Holds back all messages between the two hosts. A later call of `release` delivers them all at once.
    pub fn hold(&mut self, one: &str, other: &str) {
        crate::record(format_args!("hold {one} | {other}"));
        self.sim.hold(one, other);
    }

    pub fn release(&mut self, one: &str, other: &str) {
        crate::record(format_args!("release {one} | {other}"));
        self.sim.release(one, other);
    }

    /// Sets the maximum latency of the link between the two hosts.
    pub fn set_max_latency(&mut self, one: &str, other: &str, latency: Duration) {
        crate::record(format_args!("latency {one} | {other} {latency:?}"));
        self.sim.set_link_max_message_latency(one, other, latency);
    }

    fn for_pairs(&mut self, one: &[&str], other: &[&str], f: impl Fn(&turmoil::Sim<'static>, &str, &str)) {
        for a in one {
            for b in other {
                f(&self.sim, a, b);
            }
        }
    }
}

#[derive(Clone)]
struct HostSoftware {
    name: String,
    seed: u64,
    kernel: Arc<FakeKernel>,
    skew: Skew,
    streams: Arc<StreamFaults>,
    names: Arc<Names>,
    blocked: Arc<BlockedAddresses>,
    sent: Arc<crate::net::SentBytes>,
    engines: Arc<SimEngines>,
    data_dir: PathBuf,
    roots: TrustRoots,
    starts: Rc<Cell<u64>>,
}

impl HostSoftware {
    async fn run(self) -> turmoil::Result {
        let start = self.starts.get();
        self.starts.set(start + 1);
        let env = Env::new(
            Arc::new(SimNet { faults: self.streams, names: self.names, blocked: self.blocked, sent: self.sent }),
            self.kernel,
            Arc::new(SimClock { skew: self.skew }),
            self.engines,
            derive(self.seed, &self.name, start),
        );
        let config = Config { data_dir: self.data_dir, default_name: self.name, ..Config::default() };
        let node = Node::start(env, config, self.roots).await?;
        node.run(None, CancellationToken::new()).await?;
        Ok(())
    }
}

/// Returns what the rules in `kernel` do with a new incoming TCP connection to `dest`.
pub fn verdict(kernel: &FakeKernel, dest: &str) -> Verdict {
    let packet = Packet {
        arrival: Arrival::Entered { interface: "eth0".into() },
        source: "192.0.2.1".parse().expect("an address"),
        dest: dest.parse().expect("an address"),
        protocol: 6,
        dest_port: 443,
        mark: 0,
        reply: false,
        opening: true,
        connection_mark: Some(0),
        transparent_socket: false,
    };
    let view = HostView { listener_v4: true, listener_v6: true, alive: kernel.alive(), ..HostView::default() };
    kernel.classify(&packet, &view)
}

pub fn captures(kernel: &FakeKernel, dest: &str) -> bool {
    matches!(verdict(kernel, dest), Verdict::Captured { .. })
}

/// Creates a data directory, in memory if the system allows it. Harness B does not test disk failures, and syncing to a
/// real disk is slow.
fn scratch_directory() -> TempDir {
    const MEMORY: &str = "/dev/shm";
    let made = if Path::new(MEMORY).is_dir() { tempfile::tempdir_in(MEMORY) } else { tempfile::tempdir() };
    made.expect("a scratch directory")
}

pub(crate) fn derive(seed: u64, label: &str, n: u64) -> [u8; 32] {
    Sha256::new().chain_update(seed.to_be_bytes()).chain_update(n.to_be_bytes()).chain_update(label).finalize().into()
}

/// Stub engines that accept every configuration and carry no traffic, because packets are not simulated.
#[derive(Default)]
struct SimEngines(Mutex<Option<watch::Receiver<Arc<Forwarding>>>>);

impl Engines for SimEngines {
    fn start(
        &self,
        _setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        *lock(&self.0) = Some(forwarding);
        Box::pin(async move { Ok(Box::new(Idle) as Box<dyn RunningEngines>) })
    }
}

struct Idle;

impl RunningEngines for Idle {
    fn intercept_ports(&self) -> InterceptPorts {
        InterceptPorts { v4: 40001, v6: Some(40001) }
    }

    fn retire(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn finished(&self, _reached: bool) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}
