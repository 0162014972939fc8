//! Connects to peers directly at their endpoints, over reverse connections that they keep open to this host, or via a
//! relay.

pub mod calls;
mod datagrams;
pub mod paths;
pub mod peer_client;
mod relay;
pub mod reverse;

use super::state::{LocalPeer, Shared, SharedMember};
use crate::store::Store;
use arctic_cluster::membership::Reached;
use arctic_core::{
    model::{DataPorts, PeerId, lock},
    wire::detour::DatagramPort,
};
use arctic_host::env::{BoxFuture, BoxStream, Clock, Detours, Net};
use datagrams::Bridges;
use peer_client::PeerClient;
use relay::Relayed;
use reverse::Reverse;
use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

/// Knows how each peer is reached, and opens connections to it for the control plane and for the engines.
pub struct Reachability {
    /// A weak reference from this `Reachability` to itself. Its methods for the trait [`Detours`] receive only `&self`,
    /// but start tasks that need an `Arc`.
    this: Weak<Self>,
    clock: Arc<dyn Clock>,
    net: Arc<dyn Net>,
    data_ports: DataPorts,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    client: PeerClient,
    reached: Mutex<Reached>,
    reverse: Reverse,
    relayed: Relayed,
    bridges: Bridges,
}

impl Reachability {
    pub fn new(shared: &Shared) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            clock: shared.env.clock.clone(),
            net: shared.env.net.clone(),
            data_ports: shared.config.data_ports,
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            client: PeerClient::new(shared.env.clone()),
            reached: Mutex::default(),
            reverse: Reverse::default(),
            relayed: Relayed::default(),
            bridges: Bridges::default(),
        })
    }

    pub fn client(&self) -> &PeerClient {
        &self.client
    }

    /// Locks and returns the table that records, for each peer, the endpoint, reverse connection or relay over which
    /// the peer last responded.
    pub fn reached(&self) -> MutexGuard<'_, Reached> {
        lock(&self.reached)
    }

    /// Returns the handle through which the engines use reverse connections and relays. After a reload the engines
    /// outlive the `Node`, so the handle must not keep the database open.
    pub fn detours(&self) -> Arc<dyn Detours> {
        Arc::new(WeakDetours(self.this.clone()))
    }
}

impl Detours for Reachability {
    fn serves(&self, peer: PeerId) -> bool {
        self.reached().is_called_around(peer, self.clock.mono())
    }

    fn keeps_open(&self, peer: PeerId) -> bool {
        self.is_called_by_reverse(peer)
    }

    fn datagrams_to(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        self.bridge_to(peer, port)
    }

    fn fallback_for_datagrams(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        self.open_bridge(peer, port)
    }

    fn connect(&self, peer: PeerId) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async move {
            let this = self.this.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let (connection, _) =
                this.connect_around_for(relay::Purpose::Flow, peer).await.map_err(io::Error::other)?;
            Ok(connection.stream)
        })
    }

    fn take_call(&self, stream: BoxStream) {
        self.reverse.take_call(stream);
    }
}

/// A weak handle through which the engines use reverse connections and relays. Once the underlying [`Detours`] has been
/// dropped, as after a reload, the handle reports that no reverse connection or relay is available.
struct WeakDetours(Weak<dyn Detours>);

impl Detours for WeakDetours {
    fn serves(&self, peer: PeerId) -> bool {
        self.0.upgrade().is_some_and(|detours| detours.serves(peer))
    }

    fn keeps_open(&self, peer: PeerId) -> bool {
        self.0.upgrade().is_some_and(|detours| detours.keeps_open(peer))
    }

    fn datagrams_to(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        self.0.upgrade()?.datagrams_to(peer, port)
    }

    fn fallback_for_datagrams(&self, peer: PeerId, port: DatagramPort) -> Option<SocketAddr> {
        self.0.upgrade()?.fallback_for_datagrams(peer, port)
    }

    fn connect(&self, peer: PeerId) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async move { self.0.upgrade().ok_or(io::ErrorKind::NotConnected)?.connect(peer).await })
    }

    fn take_call(&self, stream: BoxStream) {
        if let Some(detours) = self.0.upgrade() {
            detours.take_call(stream);
        }
    }
}
