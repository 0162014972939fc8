//! Carries the datagrams of `kcp` and the IP tunnel to the peers that they cannot reach themselves (cluster.md §12).
//!
//! An engine sends them to a loopback socket that stands for the peer. From there they take the UDP path that
//! [`crate::traversal`] has found, and otherwise the agent's bridge over TCP. The engine's session notices
//! no change between the two. `forwarder` is the task that does this for one peer, and `train` batches its datagrams.

mod forwarder;
mod train;

use crate::{
    engine::{context::Context, lifecycle::Phase},
    traversal::Route,
};
use arctic_core::{
    model::{PeerId, lock},
    routing::Forwarding,
    wire::detour::DatagramPort,
};
use arctic_transport::packet::COMMON_MTU_BYTES;
use forwarder::Forwarder;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The largest datagram that an engine may send to a loopback address. It is the same over TCP as over UDP, so that a
/// change of path does not shrink the MTU under a session.
pub(super) const DATAGRAM_MAX_BYTES: usize = COMMON_MTU_BYTES;
/// How often the peers of services are checked for a relayed link.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Traversal {
    pub context: Arc<Context>,
    peers: Mutex<BTreeMap<PeerId, Forwarded>>,
}

/// What the engines and the task of one peer share.
struct Forwarded {
    /// The loopback address that stands for the peer, and the agent's bridge, for each engine.
    addresses: BTreeMap<DatagramPort, SocketAddr>,
    bridges: BTreeMap<DatagramPort, SocketAddr>,
    route: Option<Route>,
    needed_at: Instant,
}

impl Traversal {
    pub fn start(context: Arc<Context>) -> Arc<Self> {
        let traversal = Arc::new(Self { context, peers: Mutex::default() });
        traversal.context.lifecycle.spawn_service(traversal.clone().follow_services());
        traversal
    }

    /// Returns where an engine sends its datagrams for a peer whose listed endpoints do not lead to it.
    pub fn datagrams_to(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        match self.context.detours.datagrams_to(peer, port) {
            Some(bridge) if bridge.ip().is_loopback() => self.forward(peer, Some((port, bridge)))?.get(&port).copied(),
            Some(neighbour) => Some(neighbour),
            // A direct path outlasts the relay that arranged it.
            None => self.route(peer).and_then(|_| self.fallback_for_datagrams(peer, port)),
        }
    }

    /// Returns where an engine sends its datagrams for a peer while UDP to its endpoints does not get through. The
    /// address stays valid while it is asked for at least once a minute.
    pub fn fallback_for_datagrams(self: &Arc<Self>, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        let bridge = self.context.detours.fallback_for_datagrams(peer, port)?;
        self.forward(peer, Some((port, bridge)))?.get(&port).copied()
    }

    /// Returns the UDP path that the datagrams for a relayed peer take, or `None` if they go over TCP.
    pub fn route(&self, peer: PeerId) -> Option<Route> {
        lock(&self.peers).get(&peer)?.route
    }

    /// Looks for a UDP path to each relayed peer that shares a service with this host. Both ends must do that, whichever
    /// of them has traffic.
    async fn follow_services(self: Arc<Self>) {
        let follow = |snapshot: Arc<Forwarding>| {
            let (traversal, partners) = (&self, self.context.partners(&snapshot));
            async move {
                while !partners.is_empty() {
                    for peer in
                        partners.iter().filter(|peer| traversal.context.detours.datagram_relay(**peer).is_some())
                    {
                        traversal.forward(*peer, None);
                    }
                    sleep(CHECK_INTERVAL).await;
                }
            }
        };
        self.context.follow(Phase::Retired, follow).await;
    }

    /// Keeps the peer's task running, and returns its loopback addresses.
    fn forward(
        self: &Arc<Self>,
        peer: PeerId,
        bridge: Option<(DatagramPort, SocketAddr)>,
    ) -> Option<BTreeMap<DatagramPort, SocketAddr>> {
        let key = self.context.key_of(peer)?;
        let mut peers = lock(&self.peers);
        if !peers.contains_key(&peer) && !self.context.lifecycle.has_reached(Phase::Retired) {
            let forwarder = Forwarder::new(self.clone(), peer, key)
                .inspect_err(
                    |e| tracing::warn!(%peer, "cannot open the UDP ports to forward datagrams to the peer: {e}"),
                )
                .ok()?;
            let (addresses, needed_at) = (forwarder.addresses(), Instant::now());
            peers.insert(peer, Forwarded { addresses, bridges: BTreeMap::new(), route: None, needed_at });
            self.context.lifecycle.spawn_service(forwarder.run());
        }
        let forwarded = peers.get_mut(&peer)?;
        forwarded.needed_at = Instant::now();
        forwarded.bridges.extend(bridge);
        Some(forwarded.addresses.clone())
    }
}
