//! Carries the datagrams of `kcp` and the IP tunnel to the peers that they cannot reach themselves (cluster.md §12).
//!
//! An engine sends them to a loopback socket that stands for the peer. From there they take the UDP path that
//! [`arctic_transport::traversal`] has found, and otherwise the agent's bridge over TCP. The engine's session notices
//! no change between the two. `forwarder` is the task that does this for one peer, and `train` batches its datagrams.

mod forwarder;
mod train;

use crate::{
    host::Host,
    lifecycle::{Lifecycle, Phase},
    snapshots::Snapshots,
};
use arctic_compat::traversal::Route;
use arctic_core::{
    model::{DataPorts, PeerId, SigningKey, lock},
    wire::detour::DatagramPort,
};
use arctic_host::env::{Detours, UsageMeter};
use arctic_transport::kcp::COMMON_MTU_BYTES;
use forwarder::Forwarder;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The largest datagram that an engine may send to a loopback address. It is the same over TCP as over UDP, so that a
/// change of path does not shrink the MTU under a session.
pub(crate) const DATAGRAM_MAX_BYTES: usize = COMMON_MTU_BYTES;
/// How often the peers of services are checked for a relayed link.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Traversal {
    pub host: Arc<Host>,
    pub key: SigningKey,
    /// The ports on which this host's engines receive.
    pub ports: DataPorts,
    pub forwarding: Snapshots,
    pub detours: Arc<dyn Detours>,
    pub usage: Arc<UsageMeter>,
    pub lifecycle: Lifecycle,
    pub peers: Mutex<BTreeMap<PeerId, Forwarded>>,
}

/// What the engines and the task of one peer share.
pub(crate) struct Forwarded {
    /// The loopback address that stands for the peer, and the agent's bridge, for each engine.
    addresses: BTreeMap<DatagramPort, SocketAddr>,
    bridges: BTreeMap<DatagramPort, SocketAddr>,
    route: Option<Route>,
    needed_at: Instant,
}

impl Traversal {
    /// Returns where an engine sends its datagrams for a peer whose listed endpoints do not lead to it.
    pub fn datagrams_to(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        match self.detours.datagrams_to(peer, port) {
            Some(bridge) if bridge.ip().is_loopback() => self.forward(peer, Some((port, bridge)))?.get(&port).copied(),
            Some(neighbour) => Some(neighbour),
            // A direct path outlasts the relay that arranged it.
            None => self.route(peer).and_then(|_| self.fallback_for_datagrams(peer, port)),
        }
    }

    /// Returns where an engine sends its datagrams for a peer while UDP to its endpoints does not get through. The
    /// address stays valid while it is asked for at least once a minute.
    pub fn fallback_for_datagrams(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        let bridge = self.detours.fallback_for_datagrams(peer, port)?;
        self.forward(peer, Some((port, bridge)))?.get(&port).copied()
    }

    /// Returns the UDP path that the datagrams for a relayed peer take, or `None` if they go over TCP.
    pub fn route(&self, peer: PeerId) -> Option<Route> {
        lock(&self.peers).get(&peer)?.route
    }

    /// Looks for a UDP path to each relayed peer that shares a service with this host. Both ends must do that, whichever
    /// of them has traffic.
    pub async fn follow_services(self: Arc<Self>) {
        let follow = async {
            loop {
                let snapshot = self.forwarding.borrow().clone();
                let sources = snapshot.services.values().map(|service| service.source);
                let others: BTreeSet<PeerId> = snapshot.targets_of(self.host.id).into_iter().chain(sources).collect();
                for peer in others {
                    if self.detours.datagram_relay(peer).is_some() {
                        self.forward(peer, None);
                    }
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        self.lifecycle.run_until(Phase::is_retired, follow).await;
    }

    /// Keeps the peer's task running, and returns its loopback addresses.
    fn forward(
        self: &Arc<Self>,
        peer: PeerId,
        bridge: Option<(DatagramPort, SocketAddr)>,
    ) -> Option<BTreeMap<DatagramPort, SocketAddr>> {
        let key = self.forwarding.borrow().peers.get(&peer)?.x25519_key.0;
        let mut peers = lock(&self.peers);
        if !peers.contains_key(&peer) && !self.lifecycle.phase().is_retired() {
            let forwarder = Forwarder::new(self.clone(), peer, key)
                .inspect_err(
                    |e| tracing::warn!(%peer, "cannot open the UDP ports to forward datagrams to the peer: {e}"),
                )
                .ok()?;
            let (addresses, needed_at) = (forwarder.addresses(), Instant::now());
            peers.insert(peer, Forwarded { addresses, bridges: BTreeMap::new(), route: None, needed_at });
            self.lifecycle.spawn_service(forwarder.run());
        }
        let forwarded = peers.get_mut(&peer)?;
        forwarded.needed_at = Instant::now();
        forwarded.bridges.extend(bridge);
        Some(forwarded.addresses.clone())
    }
}
