//! What the tasks of the released protocols know about their host, and what they ask of the data plane.

use super::{
    Stream,
    lifecycle::{Lifecycle, Phase},
};
use arctic_core::{
    model::{DataPorts, Endpoint, InterfaceId, PeerId, SigningKey, Way},
    routing::{Forwarding, PeerPath},
};
use arctic_host::env::{BoxFuture, Detours, EgressWatch, UsageMeter};
use arctic_linux::{datagram::Datagrams, egress, sockets};
use arctic_transport::{iptun::TunnelRefusal, noise::StaticKey};
use std::{collections::BTreeSet, fmt, future::pending, io, net::IpAddr, sync::Arc};
use tokio::{sync::watch, task::JoinSet};

/// The most datagrams that are sent in one system call (GSO).
pub(super) const BATCH_MAX: usize = 44;
/// The most datagrams or packets that wait for one task. Further ones are lost.
pub(super) const QUEUED_MAX: usize = 4096;
/// The most addresses at which one peer is tried.
const ADDRESSES_MAX: usize = 16;

/// An endpoint's IP address and API port.
pub(super) type Found = (IpAddr, u16);

/// The data plane, as the released protocols see it. They call it only from their own tasks, and hold no lock meanwhile.
pub trait DataPlane: Send + Sync + 'static {
    /// Sends datagrams of `size` bytes each from the session's port, without waiting.
    fn send(
        &self,
        uplink: Option<InterfaceId>,
        way: Way,
        datagrams: &[u8],
        size: usize,
        may_fragment: bool,
    ) -> io::Result<()>;
    /// Takes a stream that a peer has opened.
    fn accept(&self, stream: Stream, peer: PeerId);
    /// Takes IP packets, which have not passed the gate yet.
    fn deliver(&self, packets: Vec<Packet>);
    /// Counts something that was refused.
    fn refuse(&self, refusal: Refused, detail: fmt::Arguments<'_>);
    /// Returns the IP addresses and API ports of endpoints, in order.
    fn resolve(&self, endpoints: Vec<Endpoint>) -> BoxFuture<'static, Vec<(IpAddr, u16)>>;
}

/// An IP packet from a released peer.
pub struct Packet {
    pub peer: PeerId,
    /// The packet, which padding may follow.
    pub bytes: Vec<u8>,
    /// Whether it was recovered from parity.
    pub is_repaired: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    Handshake,
    Busy,
    Protocol,
    Tunnel(TunnelRefusal),
}

pub(super) struct Context {
    pub local: PeerId,
    /// The fwmark of the agent's own sockets.
    pub own_mark: u32,
    pub key: SigningKey,
    pub ports: DataPorts,
    pub forwarding: watch::Receiver<Arc<Forwarding>>,
    pub detours: Arc<dyn Detours>,
    pub egress: EgressWatch,
    pub usage: Arc<UsageMeter>,
    pub data_plane: Arc<dyn DataPlane>,
    pub lifecycle: Lifecycle,
}

impl Context {
    pub fn key_of(&self, peer: PeerId) -> Option<StaticKey> {
        Some(self.forwarding.borrow().peers.get(&peer)?.x25519_key.0)
    }

    /// Returns the released peers that share a service with this host.
    pub fn partners(&self, snapshot: &Forwarding) -> BTreeSet<PeerId> {
        let sources = snapshot.services.values().map(|service| service.source);
        let all = snapshot.targets_of(self.local).into_iter().chain(sources);
        all.filter(|peer| snapshot.released_peers.contains(peer)).collect()
    }

    /// Calls `work` with each snapshot until the phase `end`. A new snapshot cancels the work for the previous one.
    pub async fn follow<F: Future<Output = ()>>(&self, end: Phase, mut work: impl FnMut(Arc<Forwarding>) -> F) {
        let mut snapshots = self.forwarding.clone();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let working = work(snapshot);
            tokio::select! {
                biased;
                () = self.lifecycle.reached(end) => return,
                Ok(()) = snapshots.changed() => {}
                () = async { working.await; pending().await } => {}
            }
        }
    }

    /// Resolves the endpoints of many peers at once, so that one slow lookup does not delay the other peers.
    pub fn resolve_each<'a>(
        &self,
        paths: impl IntoIterator<Item = (&'a PeerId, &'a PeerPath)>,
    ) -> JoinSet<(PeerId, PeerPath, Vec<Found>)> {
        let resolved = |(peer, path): (&PeerId, &PeerPath)| {
            let (peer, path, found) = (*peer, path.clone(), self.data_plane.resolve(path.endpoints.clone()));
            async move { (peer, path, found.await) }
        };
        paths.into_iter().map(resolved).collect()
    }

    pub fn needs_uplink(&self, remote: IpAddr) -> bool {
        self.egress.borrow().uplinks_to(remote).is_some()
    }

    pub fn open_random_port(&self) -> io::Result<Datagrams> {
        Ok(Datagrams::new(sockets::wan_datagrams(0, self.own_mark)?)?.with_egress(self.egress.clone()))
    }

    /// Sends from the IP tunnel's port, by the uplink that has the source address or else by the preferred one.
    pub fn send_on_tunnel_port(&self, way: Way, datagrams: &[u8], size: usize, may_fragment: bool) -> io::Result<()> {
        let uplink = match self.egress.borrow().exits(way.remote.ip(), way.local) {
            Some(mut exits) => Some(exits.next().ok_or_else(egress::no_uplink)?.0),
            None => None,
        };
        self.data_plane.send(uplink, way, datagrams, size, may_fragment)
    }
}

/// Removes duplicate addresses, and keeps at most `ADDRESSES_MAX`.
pub(super) fn distinct<A: Ord + Copy>(addresses: impl Iterator<Item = A>) -> Vec<A> {
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(*address)).take(ADDRESSES_MAX).collect()
}
