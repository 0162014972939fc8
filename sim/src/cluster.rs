//! A cluster of production nodes on simulated hosts.

use crate::{
    Operator, SimHost,
    engines::lan::SERVER_PORT,
    network::{LinkBytes, LinkState, Network},
};
use arctic_cluster::license::{Features, LicenseDocument, Terms, TrustRoots};
use arctic_core::{
    model::{CustomerId, LicenseId, Mono, Rng, SigningKey, UnixTime, lock},
    wire::ip::TCP,
};
use arctic_host::kernel::{Arrival, FakeKernel, HostView, Packet, Verdict};
use arctic_links::line::{Condition, Nat};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{
    collections::BTreeMap,
    future::Future,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};
use tempfile::TempDir;
use tokio::sync::watch;

/// The parameters of a simulation run with complete production nodes (harness B).
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    /// The number of hosts, which are named n1, n2 and so on.
    pub nodes: usize,
    pub max_latency: Duration,
    /// The length of one step. The work of a step grows with the cube of the hosts.
    pub tick: Duration,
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
            tick: Duration::from_millis(5),
            duration: Duration::from_secs(3600),
            timeout: Duration::from_secs(90),
        }
    }
}

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// A simulated cluster of production nodes named n1, n2 and so on.
pub struct Cluster {
    sim: turmoil::Sim<'static>,
    network: Arc<Mutex<Network>>,
    hosts: BTreeMap<String, SimHost>,
    /// The host to which each gateway (a simulated TCP port forwarder) sends its connections, by gateway name.
    gateways: BTreeMap<String, watch::Sender<String>>,
    vendor: SigningKey,
    seed: u64,
    operator: Operator,
    acts: usize,
    _data_dirs: Vec<TempDir>,
}

impl Cluster {
    pub fn new(options: &Options) -> Self {
        crate::assert_panics_are_reported();
        let mut sim = turmoil::Builder::new()
            .rng_seed(options.seed)
            .epoch(SystemTime::UNIX_EPOCH + Duration::from_millis(crate::EPOCH.as_ms()))
            .tick_duration(options.tick)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(options.max_latency)
            .simulation_duration(options.duration)
            .tcp_capacity(4096)
            .build();
        let vendor = SigningKey::from_seed(derive(options.seed, "vendor", 0));
        let rng = Rng::from_seed(derive(options.seed, "network", 0));
        let network = Arc::new(Mutex::new(Network::new(rng, options.max_latency)));
        let mut hosts = BTreeMap::new();
        let dirs: Vec<_> = (0..options.nodes).map(|_| scratch_directory()).collect();
        for (n, dir) in (1..).zip(&dirs) {
            let name = format!("n{n}");
            let host = SimHost::new(name.clone(), dir.path(), sim.lookup(name.as_str()), network.clone());
            let (seed, roots) = (options.seed, TrustRoots::from_keys([vendor.public()]));
            hosts.insert(name.clone(), host.clone());
            sim.host(name, move || host.clone().run(seed, roots.clone()));
        }
        let operator = Operator::with_timeout(options.timeout);
        Self {
            sim,
            network,
            hosts,
            gateways: BTreeMap::new(),
            vendor,
            seed: options.seed,
            operator,
            acts: 0,
            _data_dirs: dirs,
        }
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
            max_services: (max_nodes * max_nodes).max(100),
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
    /// step of the simulation, for example to inject faults.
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
            if self.step() {
                return;
            }
        }
    }

    /// Lets the nodes run without an operator.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.elapsed() + time;
        while self.elapsed() < end {
            self.step();
        }
    }

    /// Simulates one step, and returns whether all operators have finished.
    fn step(&mut self) -> bool {
        let now = Mono::from_duration(self.elapsed());
        lock(&self.network).step(now);
        self.hosts.values().for_each(|host| host.step(now));
        let probes = Vec::from_iter(self.hosts.values().flat_map(|host| lock(&host.wire).take_sent_probes()));
        for (to, probe) in probes {
            let receiver = self.hosts.values().find(|host| host.address() == to);
            receiver.inspect(|host| lock(&host.wire).receive_probe(probe));
        }
        self.sim.step().expect("every node runs until it is stopped")
    }

    /// Returns what two hosts have sent to each other since the last call. Relayed traffic counts on the relay's links.
    pub fn take_bytes(&self, one: &str, other: &str) -> LinkBytes {
        lock(&self.network).take_bytes(self.sim.lookup(one), self.sim.lookup(other))
    }

    /// Puts a host behind a NAT, through which only the operator can open connections to it.
    pub fn set_nat(&mut self, host: &str, nat: Nat) {
        crate::record(format_args!("NAT {host} {nat:?}"));
        lock(&self.network).line(self.sim.lookup(host)).nat = nat;
    }

    pub fn block_udp(&mut self, host: &str, is_blocked: bool) {
        let condition = if is_blocked { Condition::BlocksUdp } else { Condition::Good };
        crate::record(format_args!("line {host} {condition:?}"));
        lock(&self.network).line(self.sim.lookup(host)).condition = condition;
    }

    /// Begins to replace the host's agent process, as `arctic agent reload` does.
    pub fn reload(&mut self, host: &str) {
        crate::record(format_args!("reload {host}"));
        self.host(host).reload.notify_one();
    }

    /// Stops the host as a power cut would, without notifying anyone.
    ///
    /// The runtime drops the host's tasks in an order that depends on how many tasks this process has spawned before.
    /// To keep runs deterministic, the host is cut off from the network first, and the trace lines of the dropped tasks
    /// are sorted.
    pub fn crash(&mut self, host: &str) {
        crate::record(format_args!("crash {host}"));
        self.set_links_of(host, LinkState::Cut);
        crate::trace::unordered(|| self.sim.crash(host));
        self.kernel(host).expire_liveness();
    }

    pub fn restart(&mut self, host: &str) {
        crate::record(format_args!("restart {host}"));
        self.set_links_of(host, LinkState::Open);
        crate::trace::unordered(|| self.sim.bounce(host));
    }

    fn set_links_of(&self, host: &str, state: LinkState) {
        let operators = (1..=self.acts).map(|n| format!("operator-{n}"));
        let others = self.hosts.keys().cloned().chain(operators).filter(|other| other != host);
        others.for_each(|other| self.set_links(&[host], &[&other], state));
    }

    pub fn partition(&mut self, one: &[&str], other: &[&str]) {
        crate::record(format_args!("partition {one:?} | {other:?}"));
        self.set_links(one, other, LinkState::Cut);
    }

    pub fn heal(&mut self, one: &[&str], other: &[&str]) {
        crate::record(format_args!("heal {one:?} | {other:?}"));
        self.set_links(one, other, LinkState::Open);
    }

    /// Blocks new connections from `from` to `to`. UDP and the connections that `to` opens still work.
    pub fn block_connections(&mut self, from: &str, to: &str) {
        crate::record(format_args!("wall {from} -> {to}"));
        lock(&self.network).link(self.sim.lookup(from), self.sim.lookup(to)).blocks_connections = true;
    }

    /// Drops everything that `from` sends to `to`.
    pub fn partition_oneway(&mut self, from: &str, to: &str) {
        crate::record(format_args!("partition {from} -> {to}"));
        self.sim.partition_oneway(from, to);
        lock(&self.network).set_state(self.sim.lookup(from), self.sim.lookup(to), LinkState::Cut);
    }

    /// Holds back all messages between the two hosts. A later call of `release` delivers them all at once.
    pub fn hold(&mut self, one: &str, other: &str) {
        crate::record(format_args!("hold {one} | {other}"));
        self.set_links(&[one], &[other], LinkState::Held);
    }

    pub fn release(&mut self, one: &str, other: &str) {
        crate::record(format_args!("release {one} | {other}"));
        self.sim.release(one, other);
        self.set_links(&[one], &[other], LinkState::Open);
    }

    /// Sets the maximum latency of the link between the two hosts.
    pub fn set_max_latency(&mut self, one: &str, other: &str, latency: Duration) {
        crate::record(format_args!("latency {one} | {other} {latency:?}"));
        self.sim.set_link_max_message_latency(one, other, latency);
        for (from, to) in [(one, other), (other, one)] {
            lock(&self.network).link(self.sim.lookup(from), self.sim.lookup(to)).max_latency = Some(latency);
        }
    }

    /// Gives the link between two hosts a steady one-way delay.
    pub fn set_delay(&mut self, one: &str, other: &str, delay: Duration) {
        crate::record(format_args!("delay {one} | {other} {delay:?}"));
        self.sim.set_link_latency(one, other, delay);
        for (from, to) in [(one, other), (other, one)] {
            lock(&self.network).link(self.sim.lookup(from), self.sim.lookup(to)).delay = Some(delay);
        }
    }

    fn set_links(&self, one: &[&str], other: &[&str], state: LinkState) {
        for a in one.iter().map(|host| self.sim.lookup(*host)) {
            for b in other.iter().map(|host| self.sim.lookup(*host)) {
                match state {
                    LinkState::Open => self.sim.repair(a, b),
                    LinkState::Cut => self.sim.partition(a, b),
                    LinkState::Held => self.sim.hold(a, b),
                }
                lock(&self.network).set_state(a, b, state);
                lock(&self.network).set_state(b, a, state);
            }
        }
    }
}

/// Returns what the rules in `kernel` do with a new incoming TCP connection to `dest`.
pub fn verdict(kernel: &FakeKernel, dest: &str) -> Verdict {
    verdict_for(kernel, TCP, [192, 0, 2, 1].into(), dest.parse().expect("an address"))
}

pub(crate) fn verdict_for(kernel: &FakeKernel, protocol: u8, source: IpAddr, dest: IpAddr) -> Verdict {
    let packet = Packet {
        arrival: Arrival::Entered { interface: "eth0".into() },
        source,
        dest,
        protocol,
        dest_port: SERVER_PORT,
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

pub(crate) fn derive(seed: u64, label: &str, n: u64) -> [u8; 32] {
    Sha256::new().chain_update(seed.to_be_bytes()).chain_update(n.to_be_bytes()).chain_update(label).finalize().into()
}

/// Creates a data directory, in memory if the system allows it. Harness B does not test disk failures, and syncing to a
/// real disk is slow.
fn scratch_directory() -> TempDir {
    const MEMORY: &str = "/dev/shm";
    let made = if Path::new(MEMORY).is_dir() { tempfile::tempdir_in(MEMORY) } else { tempfile::tempdir() };
    made.expect("a scratch directory")
}
