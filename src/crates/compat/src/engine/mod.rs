//! Runs the released protocols beside the data plane, which calls [`Released`] and implements [`DataPlane`].
//!
//! `kcp`, `tunnel` and `traversal` each drive one protocol, and `context` is what they share. While no peer is released,
//! none of them has a timer.

mod context;
mod kcp;
mod lifecycle;
#[cfg(test)]
mod tests;
mod traversal;
mod tunnel;

pub use context::{DataPlane, Packet, Refused};
pub use kcp::{Interest, OpenError, Retired, Stream, StreamView, UdpPath, greet};

use arctic_core::{
    model::{DataPorts, HostUplinks, PeerId, SessionReport, Way},
    routing::Forwarding,
};
use arctic_host::env::{BoxStream, Echo, EchoError, EngineSetup, TunnelLoss, TunnelMtu};
use arctic_linux::{datagram::Datagrams, sockets};
use arctic_transport::{Instance, budget::Budget, iptun::TunnelRefusal, packet::PacketCounts};
use context::Context;
use kcp::Kcp;
use lifecycle::{Lifecycle, Phase};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;
use traversal::Traversal;
use tunnel::Tunnel;

/// The most bytes of a datagram that are queued. No released peer sends more, and a truncated datagram is refused.
const DATAGRAM_MAX_BYTES: usize = 2048;

/// What the released protocols share with the data plane.
pub struct Setup {
    pub forwarding: watch::Receiver<Arc<Forwarding>>,
    pub data_plane: Arc<dyn DataPlane>,
    pub budget: Arc<Budget>,
    pub instance: Instance,
    /// Whether the CPU has AES instructions.
    pub aes: bool,
    /// It must be cryptographically secure, because keys are derived from it.
    pub seed: [u8; 32],
}

/// The port of the released `kcp` transport, before anything reads it.
pub struct Bound {
    socket: Datagrams,
    retired: Vec<Retired>,
}

impl Bound {
    pub fn port(&self) -> u16 {
        self.socket.port()
    }

    pub fn start(self, engine: &EngineSetup, setup: Setup) -> Released {
        let context = Arc::new(Context {
            local: engine.local,
            own_mark: engine.own_mark,
            key: engine.key.clone(),
            ports: DataPorts { kcp: self.port(), ..engine.ports },
            forwarding: setup.forwarding.clone(),
            detours: engine.detours.clone(),
            egress: engine.detours.egress(),
            usage: engine.usage.clone(),
            data_plane: setup.data_plane.clone(),
            lifecycle: Lifecycle::new(),
        });
        let (traversal, mut rng) = (Traversal::start(context.clone()), arctic_host::env::data_plane_rng(setup.seed));
        let kcp = Arc::new(Kcp::new(engine, &setup, rng.fork(), traversal));
        self.retired.into_iter().for_each(|process| kcp.forward(process));
        kcp.start(self.socket);
        Released { context, tunnel: Tunnel::start(kcp.clone(), engine.parity, rng), kcp }
    }
}

/// Carries streams and IP packets between this host and the peers in [`Forwarding::released_peers`]. Dropping it ends
/// its tasks.
pub struct Released {
    context: Arc<Context>,
    kcp: Arc<Kcp>,
    tunnel: Arc<Tunnel>,
}

impl Released {
    /// Binds the port of `kcp`, which the processes in `retired` may still hold even if they have not responded.
    pub fn bind(engine: &EngineSetup, retired: Vec<Option<Retired>>) -> io::Result<Bound> {
        let bind = if retired.is_empty() { sockets::wan_datagrams } else { sockets::wan_datagrams_after };
        let socket = Datagrams::new(bind(engine.ports.kcp, engine.own_mark)?)?.with_egress(engine.detours.egress());
        Ok(Bound { socket, retired: retired.into_iter().flatten().collect() })
    }

    /// Queues a datagram that has arrived on the session's port and belongs to no session.
    pub fn receive(&self, way: Way, ecn: u8, datagram: &[u8]) {
        let datagram = &datagram[..datagram.len().min(DATAGRAM_MAX_BYTES)];
        match datagram.get(3) {
            Some(0) => self.tunnel.receive(way, ecn, datagram),
            _ => self.kcp.receive(way, datagram),
        }
    }

    pub fn set_uplinks(&self, host: &HostUplinks) {
        self.kcp.set_uplinks(host.uplinks.iter().map(|(_, uplink)| uplink.clone()).collect());
    }

    /// Describes the paths through this host's named uplinks, for each released peer that can bond them.
    pub fn reports(&self) -> BTreeMap<PeerId, SessionReport> {
        self.kcp.reports()
    }

    /// Tests the uplinks that lead to a peer, on behalf of traffic outside `kcp`.
    pub fn watch(&self, peer: PeerId) {
        self.kcp.probe_uplinks(peer);
    }

    // ---- streams

    /// Starts a session for a probe or an API call. It closes soon unless a service or a stream needs it.
    pub async fn connect(&self, peer: PeerId) {
        let path = self.context.forwarding.borrow().peers.get(&peer).cloned();
        if let Some(path) = path {
            self.kcp.connect(&path).await;
        }
    }

    /// Opens a stream to a peer, and waits at most `limit` for the session.
    pub async fn open(&self, peer: PeerId, limit: Duration) -> Result<Stream, OpenError> {
        self.kcp.open(self.context.key_of(peer).ok_or(OpenError::Unreachable)?, limit).await
    }

    pub fn health(&self, peer: PeerId) -> Option<UdpPath> {
        self.kcp.health(&self.context.key_of(peer)?)
    }

    /// Returns how long the peer has left `kcp` without a response over UDP.
    pub fn unanswered(&self, peer: PeerId) -> Duration {
        self.context.key_of(peer).map(|key| self.kcp.unanswered(&key)).unwrap_or_default()
    }

    pub fn packet_counts(&self, peer: PeerId) -> Option<PacketCounts> {
        self.kcp.packet_counts(&self.context.key_of(peer)?)
    }

    /// Returns the address to which `kcp` sends, and its path MTU in bytes.
    pub fn path(&self, peer: PeerId) -> Option<(SocketAddr, u32)> {
        self.kcp.path(&self.context.key_of(peer)?)
    }

    /// Replaces a loopback address that stands for a peer with the address to which its datagrams go on.
    pub fn real_address(&self, peer: PeerId, at: SocketAddr) -> SocketAddr {
        self.kcp.traversal.route(peer).filter(|_| at.ip().is_loopback()).map_or(at, |route| route.remote)
    }

    // ---- IP packets

    pub fn send_packet(&self, peer: PeerId, packet: &[u8], avoids_metered: bool) -> Result<(), TunnelRefusal> {
        if avoids_metered && self.context.key_of(peer).is_some_and(|key| self.kcp.prefers_metered(&key)) {
            return Err(TunnelRefusal::Metered);
        }
        self.tunnel.send(peer, packet)
    }

    /// Returns the tunnel's MTU to a peer if a packet of `len` bytes exceeds it.
    pub fn exceeded_mtu(&self, peer: PeerId, len: usize) -> Option<u16> {
        let sessions = &mut self.tunnel.lock().sessions;
        sessions.mtu(peer).filter(|mtu| len > usize::from(*mtu)).inspect(|_| sessions.on_too_big(peer, len))
    }

    pub fn take_parity_bytes(&self) -> u64 {
        self.tunnel.lock().sessions.take_parity_bytes()
    }

    /// Returns the peers whose tunnel does not respond over UDP, and those among them that it reaches over TCP.
    pub fn silent(&self) -> (BTreeMap<PeerId, SocketAddr>, BTreeSet<PeerId>) {
        let sessions = &self.tunnel.lock().sessions;
        let silent: BTreeMap<_, _> = sessions.silent().collect();
        let over_tcp = silent.keys().copied().filter(|peer| sessions.path(*peer).is_some()).collect();
        (silent, over_tcp)
    }

    pub async fn echo_tunnel(&self, peer: PeerId, limit: Duration) -> Result<Echo, EchoError> {
        tunnel::measure_round_trip(&self.tunnel.probes, peer, limit).await
    }

    pub async fn tunnel_mtu(&self, peer: PeerId) -> Option<TunnelMtu> {
        tunnel::measure_mtu(&self.tunnel.probes, peer).await
    }

    pub async fn tunnel_loss(&self, peer: PeerId) -> Option<TunnelLoss> {
        tunnel::measure_loss(&self.tunnel.probes, peer).await
    }

    // ---- the old process of a reload, in the order of its steps

    /// Returns the number of streams that a reload would end.
    pub fn ending(&self) -> usize {
        self.kcp.ending()
    }

    /// Stops the IP tunnel, and lets the new process bind the port of `kcp`. Open streams continue.
    pub async fn retire(&self) {
        self.context.lifecycle.retire().await;
    }

    /// Takes the connection over which the new process passes on datagrams.
    pub fn take_from_next(&self, stream: BoxStream) {
        self.kcp.take_from_next(stream);
    }

    /// Waits for the new process to connect, and returns whether it did so in time.
    pub async fn is_followed(&self) -> bool {
        self.kcp.is_followed().await
    }

    /// Tells the peers to open new streams with the new process.
    pub fn leave(&self) {
        self.kcp.leave();
    }

    /// Waits until no newer process passes on datagrams any more.
    pub async fn abandoned(&self) {
        self.kcp.abandoned().await;
    }

    /// Waits until all peers have closed their sessions with this process.
    pub async fn left(&self) {
        self.kcp.left().await;
    }

    /// Closes all sessions, and waits until every task has ended.
    pub async fn close(&self) {
        self.context.lifecycle.close().await;
    }
}

impl Drop for Released {
    fn drop(&mut self) {
        self.context.lifecycle.advance(Phase::Closed);
    }
}
