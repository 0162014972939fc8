//! One host of harness B, and the agent processes that run on it.

use crate::{
    Names, SegmentFate, SimClock, Skew, StreamFaults,
    cluster::{derive, verdict_for},
    engines::{
        SimEngines,
        lan::{Lan, SERVER_PORT, padded_frame},
        wire::WireState,
    },
    net::SimNet,
    network::Network,
};
use arctic_cluster::license::TrustRoots;
use arctic_core::{
    model::{Family, Mono, Rng, lock},
    routing::Forwarding,
    wire::ip::TcpEnds,
    wire::ip::UDP,
};
use arctic_host::{
    env::Env,
    kernel::{FakeKernel, Link, UplinkFacts, Verdict},
};
use arctic_node::{Config, Node, RecoveryToken, handover::SimulatedHandover};
use arctic_transport::inline::early_acks::model::Sent;
use arctic_transport::iptun::offload::FRAME_HEADER_BYTES;
use std::{
    net::IpAddr,
    path::Path,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};
use tokio::sync::{Notify, mpsc::unbounded_channel, watch};
use tokio_util::sync::CancellationToken;

/// The state of a simulated host that survives a crash. A clone is another handle to the same host.
#[derive(Clone)]
pub struct SimHost {
    pub kernel: Arc<FakeKernel>,
    pub skew: Skew,
    pub streams: Arc<StreamFaults>,
    pub names: Arc<Names>,
    pub(crate) address: IpAddr,
    pub(crate) network: Arc<Mutex<Network>>,
    pub(crate) forwarding: Arc<Mutex<Option<watch::Receiver<Arc<Forwarding>>>>>,
    pub(crate) reload: Arc<Notify>,
    pub(crate) name: String,
    /// Whether the agent's named uplinks exclude the interface that leads to the other hosts.
    pub(crate) avoids_line: Arc<AtomicBool>,
    pub(crate) wire: Arc<Mutex<WireState>>,
    lan: Arc<Mutex<Lan>>,
    starts: Arc<AtomicU64>,
    dir: Arc<Path>,
}

impl SimHost {
    pub(crate) fn new(name: String, dir: &Path, address: IpAddr, network: Arc<Mutex<Network>>) -> Self {
        let (skew, streams, names, forwarding, reload, starts, avoids_line, wire) = Default::default();
        let (kernel, dir) = (Arc::new(FakeKernel::new()), dir.into());
        let lan = Arc::new(Mutex::new(Lan::new(name.clone())));
        Self {
            kernel,
            skew,
            streams,
            names,
            address,
            network,
            forwarding,
            reload,
            name,
            avoids_line,
            wire,
            lan,
            starts,
            dir,
        }
    }

    /// Returns what the host's engines were last told to forward.
    pub fn forwarding(&self) -> Arc<Forwarding> {
        lock(&self.forwarding).as_ref().map(|forwarding| forwarding.borrow().clone()).unwrap_or_default()
    }

    pub fn data_dir(&self) -> &Path {
        &self.dir
    }

    /// Deletes the files in the data directory whose names begin with `prefix`.
    pub fn lose_files(&self, prefix: &str) {
        let files = std::fs::read_dir(&self.dir).expect("the data directory").flatten();
        for file in files.filter(|file| file.path().is_file() && file.file_name().to_string_lossy().starts_with(prefix))
        {
            std::fs::remove_file(file.path()).expect("a file of the agent");
        }
    }

    /// Makes the client 192.0.2.`client` send a datagram, and returns the number of that request.
    pub fn send(&self, client: u8, server: IpAddr) -> usize {
        let client = [192, 0, 2, client].into();
        let is_captured = matches!(verdict_for(&self.kernel, UDP, client, server), Verdict::Captured { .. });
        self.lan().send(client, server, is_captured)
    }

    /// Returns how many replies a request has got. A server sends two, three seconds apart.
    pub fn replies(&self, request: usize) -> usize {
        self.lan().received[request]
    }

    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Gives the kernel an interface with a default route, which has the host's address and the `others`.
    pub fn add_uplink(&self, others: &[IpAddr]) {
        let addresses = others.iter().chain([&self.address]).map(|address| (*address).into()).collect();
        let link = Link { name: "wan0".to_owned(), up: true, connected: true, mtu: 1500, addresses, ..Link::default() };
        let default_routes = [Family::V4].into();
        self.kernel.set_uplinks(vec![UplinkFacts { index: 2, link, default_routes, ..UplinkFacts::default() }]);
    }

    /// Makes one of the host's own programs send a datagram. Returns its frame if that is captured.
    pub fn send_from_uplink(&self, to: IpAddr) -> Option<Vec<u8>> {
        let mut wire = lock(&self.wire);
        let text = format!("sent at {:?}", wire.now);
        let frame = padded_frame((self.address, SERVER_PORT).into(), (to, SERVER_PORT).into(), &text);
        wire.send(self.address, to, frame.clone()).then_some(frame)
    }

    /// Makes a program send a TCP segment by the uplink.
    pub fn send_segment(&self, ends: TcpEnds, sent: &Sent) -> SegmentFate {
        lock(&self.wire).send_segment(ends, sent)
    }

    /// Returns whether a TCP segment that arrives by plain routing reaches its program.
    pub fn admits_from_wire(&self, ends: TcpEnds) -> bool {
        lock(&self.wire).admits(ends)
    }

    /// Returns the frames that the agent has made arrive on the uplink since the last call.
    pub fn take_uplink_arrivals(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut lock(&self.wire).arrived)
    }

    /// Returns the frames of the captured packets that the agent has put on the wire since the last call.
    pub fn take_released(&self) -> Vec<Vec<u8>> {
        let released = std::mem::take(&mut lock(&self.wire).released);
        released.into_iter().map(|packet| [vec![0; FRAME_HEADER_BYTES], packet].concat()).collect()
    }

    pub(crate) fn step(&self, now: Mono) {
        self.lan().step(now);
        lock(&self.wire).now = now;
    }

    pub(crate) fn lan(&self) -> MutexGuard<'_, Lan> {
        lock(&self.lan)
    }

    /// Runs the agent. After each reload, a new process runs while the old one drains.
    pub(crate) async fn run(self, seed: u64, roots: TrustRoots) -> turmoil::Result {
        let mut retired = vec![];
        loop {
            let (start, (engine, accepted)) = (self.starts.fetch_add(1, Relaxed), unbounded_channel());
            self.avoids_line.store(false, Relaxed);
            let net = Arc::new(SimNet { host: self.clone(), engine });
            let engines = Arc::new(SimEngines {
                host: self.clone(),
                net: net.clone(),
                seed: derive(seed, &format!("engine of {}", self.name), start),
                accepted: Arc::new(Mutex::new(accepted)),
                retired: retired.clone(),
            });
            let clock = Arc::new(SimClock { skew: self.skew.clone() });
            let env = Env::new(net, self.kernel.clone(), clock, engines, derive(seed, &self.name, start));
            let config =
                Config { data_dir: self.data_dir().into(), default_name: self.name.clone(), ..Config::default() };
            let node = Node::start(env, config, roots.clone()).await?;
            let token = RecoveryToken::renew(&self.dir.join("recovery.token"), &mut Rng::from_seed([0; 32]))
                .map_err(|e| e.cause)?;
            let handover = Arc::new(SimulatedHandover::of(&node));
            let mut running = pin!(arctic_api::run_agent(node, Some(token), CancellationToken::new()));
            tokio::select! {
                biased;
                ended = &mut running => return Ok(ended?),
                () = self.reload.notified() => handover.retire(),
            }
            running.await?;
            retired.push(Arc::downgrade(&handover));
            tokio::spawn(async move { handover.drain().await.expect("a new process takes over") });
        }
    }
}
