//! Keeps a [`Driver`] for each trusted peer, and tells it where the peer is and whether a session is wanted.

use super::{Driver, Sessions};
use crate::{addresses, lifecycle::Phase, snapshots};
use arctic_core::{
    model::{CollectMap, HostUplinks, Mono, PeerId, Rng, lock},
    routing::{Forwarding, PeerPath},
};
use arctic_host::env::Upkeep;
use arctic_transport::{noise::StaticKey, session::Peer};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, PoisonError, RwLockReadGuard, RwLockWriteGuard, Weak, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::time::sleep;

/// How often the host names of endpoints are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
/// The number of peers through which a host without services tests its uplinks.
const WITNESSES_MAX: usize = 2;

pub(super) struct Peers {
    by_id: BTreeMap<PeerId, Arc<Driver>>,
    by_number: BTreeMap<u16, Arc<Driver>>,
    uplinks: HostUplinks,
    rng: Rng,
}

impl Peers {
    pub(crate) fn new(rng: Rng) -> Self {
        Self { by_id: BTreeMap::new(), by_number: BTreeMap::new(), uplinks: HostUplinks::default(), rng }
    }
}

/// Keeps the session with a peer after that has been removed, for the bytes that one of the two has acknowledged for the other.
pub(crate) struct Retained {
    sessions: Weak<Sessions>,
    driver: Arc<Driver>,
}

impl Retained {
    /// Returns false once the peer has a new key, and therefore another session.
    pub(crate) fn is_current(&self) -> bool {
        let current = self.sessions.upgrade().and_then(|sessions| sessions.existing(self.driver.id));
        current.is_some_and(|current| Arc::ptr_eq(&current, &self.driver))
    }
}

impl Drop for Retained {
    fn drop(&mut self) {
        self.driver.retainers.fetch_sub(1, Relaxed);
        if let Some(sessions) = self.sessions.upgrade().filter(|_| self.driver.is_parting.load(Relaxed)) {
            sessions.update_peers();
        }
    }
}

impl Sessions {
    pub(crate) fn retain(self: &Arc<Self>, peer: PeerId) -> Option<Retained> {
        let driver = self.driver(peer)?;
        driver.retainers.fetch_add(1, Relaxed);
        Some(Retained { sessions: Arc::downgrade(self), driver })
    }

    /// Returns the driver of a trusted peer, and creates it if this module has not yet applied the snapshot that added the peer.
    pub(crate) fn driver(self: &Arc<Self>, peer: PeerId) -> Option<Arc<Driver>> {
        self.existing(peer).or_else(|| {
            self.trusted(&self.forwarding.borrow(), peer)?;
            self.update_peers();
            self.existing(peer)
        })
    }

    fn peers(&self) -> RwLockReadGuard<'_, Peers> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn existing(&self, peer: PeerId) -> Option<Arc<Driver>> {
        self.peers().by_id.get(&peer).cloned()
    }

    pub(super) fn numbered(&self, number: u16) -> Option<Arc<Driver>> {
        self.peers().by_number.get(&number).cloned()
    }

    pub(super) fn with_key(&self, key: StaticKey) -> Option<Arc<Driver>> {
        self.peers().by_id.values().find(|driver| driver.key == key).cloned()
    }

    pub(crate) fn drivers(&self) -> Vec<Arc<Driver>> {
        self.peers().by_id.values().cloned().collect()
    }

    pub(super) fn tell_all(&self, news: impl Fn(&mut Peer, Mono)) {
        self.drivers().iter().for_each(|driver| driver.tell(&news));
    }

    pub(crate) fn set_uplinks(self: &Arc<Self>, uplinks: HostUplinks) {
        lock(&self.meters).slots =
            uplinks.uplinks.iter().map(|(interface, uplink)| (*interface, uplink.slot)).collect_map();
        let before =
            std::mem::replace(&mut self.peers.write().unwrap_or_else(PoisonError::into_inner).uplinks, uplinks.clone());
        // A TCP connection stays on its interface, even if that is no uplink any more or has used up its allowance.
        let usable = |host: &HostUplinks| {
            let usable = host.uplinks.iter().filter(|(_, uplink)| !uplink.addresses.is_empty());
            Vec::from_iter(usable.map(|(interface, _)| *interface))
        };
        let is_newly_bound = before.uplinks.is_empty() && !uplinks.uplinks.is_empty();
        if is_newly_bound || usable(&before).iter().any(|interface| !usable(&uplinks).contains(interface)) {
            self.connections.close_all();
        }
        if before != uplinks {
            self.update_peers();
        }
    }

    /// Applies each snapshot and periodically resolves the endpoints. It goes on during a drain, so that peers can still lose
    /// trust.
    pub(super) async fn follow(self: &Arc<Self>) {
        let apply = |snapshot: Arc<Forwarding>| {
            self.update_peers();
            async move {
                loop {
                    self.resolve(&snapshot).await;
                    sleep(RESOLVE_INTERVAL).await;
                }
            }
        };
        snapshots::for_each(self.forwarding.clone(), self.lifecycle.reached(Phase::has_closed_sessions), apply).await;
    }

    /// Returns a peer's record if this host may have a session with it.
    fn trusted<'a>(&self, snapshot: &'a Forwarding, peer: PeerId) -> Option<&'a PeerPath> {
        snapshot.peers.get(&peer).filter(|_| peer != self.local)
    }

    /// Brings the drivers in line with the latest snapshot and uplinks.
    pub(crate) fn update_peers(self: &Arc<Self>) {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let snapshot = self.forwarding.borrow().clone();
        let Peers { by_id, by_number, .. } = &mut *peers;
        let key_of = |id| self.trusted(&snapshot, id).map(|path| path.x25519_key.0);
        for (id, driver) in &*by_id {
            driver.is_parting.store(key_of(*id).is_none(), Relaxed);
        }
        let stays =
            |id, driver: &Driver| key_of(id).map_or(driver.retainers.load(Relaxed) > 0, |key| key == driver.key);
        for (_, driver) in by_id.extract_if(.., |id, driver| !stays(*id, driver)) {
            by_number.remove(&driver.number);
            driver.distrusted.notify_one();
        }
        for (id, path) in &snapshot.peers {
            if key_of(*id).is_some() && !peers.by_id.contains_key(id) && !self.lifecycle.phase().is_retired() {
                self.add(&mut peers, *id, path);
            }
        }
        // Downgrade to a read lock, so that received datagrams can be dispatched while this waits for each driver's lock.
        let peers = RwLockWriteGuard::downgrade(peers);
        let wanted = self.wanted(&snapshot, &peers);
        for (id, driver) in &peers.by_id {
            driver.adjust(|peer, now| {
                peer.set_uplinks(now, &peers.uplinks);
                peer.set_wanted(now, wanted.contains(id));
            });
        }
    }

    fn add(self: &Arc<Self>, peers: &mut Peers, id: PeerId, path: &PeerPath) {
        // Pick the peer's number at random, so that it is unlikely to collide with one that a draining process uses. That
        // process's datagrams arrive here too.
        let (first, key) = (peers.rng.u64() as u16, path.x25519_key.0);
        let Some(number) = (first..=u16::MAX).chain(0..first).find(|number| !peers.by_number.contains_key(number))
        else {
            return tracing::error!(peer = %id, "cannot open a session with the peer, because there are too many peers");
        };
        let mut peer = Peer::new(self.now(), self.identity.clone(), id, key, number, peers.rng.fork());
        peer.remember(self.saved.take(key));
        peer.set_predecessors(lock(&self.processes).predecessors());
        peer.set_uplinks(self.now(), &peers.uplinks);
        let driver = Arc::new(Driver::new(id, key, number, peer, self.start));
        peers.by_id.insert(id, driver.clone());
        peers.by_number.insert(number, driver.clone());
        self.lifecycle.spawn_session(driver.run(self.clone()));
    }

    /// Returns the peers with which to keep a session open for the services. If there are none and the host has named
    /// uplinks, returns a few peers through which to test those uplinks.
    fn wanted(&self, snapshot: &Forwarding, peers: &Peers) -> BTreeSet<PeerId> {
        let ends = snapshot.services.values().flat_map(|service| match service.source == self.local {
            true => service.targets().collect(),
            false => vec![service.source],
        });
        let ends = BTreeSet::from_iter(ends);
        let is_wanted = |peer: &PeerId| match self.detours.upkeep(*peer) {
            Upkeep::OnDemand => false,
            Upkeep::Ready => ends.contains(peer),
            Upkeep::Relay => !ends.is_empty(),
        };
        let mut wanted = Vec::from_iter(peers.by_id.keys().copied().filter(is_wanted));
        if wanted.is_empty() && !peers.uplinks.uplinks.is_empty() {
            wanted.extend(peers.by_id.keys());
            // The lowest ids are chosen. Restricted members go last, because they choose their own ids and could pick a low one.
            wanted.sort_by_key(|peer| peer.is_restricted());
            wanted.truncate(WITNESSES_MAX);
        }
        wanted.into_iter().collect()
    }

    async fn resolve(&self, snapshot: &Forwarding) {
        let endpoints = snapshot.peers.values().flat_map(|path| &path.endpoints);
        lock(&self.responder).set_peer_addresses(endpoints.filter_map(|endpoint| endpoint.host().parse().ok()));
        // Leave out this host's own addresses. A peer may list one that both hosts have, such as that of a container bridge.
        let local = self.platform.local_addresses().unwrap_or_default();
        let is_own =
            |at: &SocketAddr| at.port() == self.sockets.port && (at.ip().is_loopback() || local.contains(&at.ip()));
        let mut resolving = addresses::resolve_each(
            &self.platform,
            snapshot.peers.iter().filter(|(id, _)| self.existing(**id).is_some()),
            &self.egress,
        );
        while let Some(resolved) = resolving.join_next().await {
            if let Ok((id, path, found)) = resolved
                && let Some(driver) = self.existing(id)
            {
                let found = found.into_iter().map(|(ip, _)| SocketAddr::new(ip, path.data_ports.iptun));
                *lock(&driver.endpoints) =
                    addresses::distinct(found.filter(|at| !is_own(at) && !at.ip().is_unspecified()));
                self.locate(id);
            }
        }
    }

    /// Tells a peer's session its addresses and relays. Does nothing in a draining process, whose control plane is gone.
    pub(crate) fn locate(&self, id: PeerId) {
        let Some(driver) = self.existing(id).filter(|_| !self.lifecycle.phase().is_retired()) else { return };
        let port = self.forwarding.borrow().peers.get(&id).map(|path| path.data_ports.iptun);
        let (neighbour, relays) = (self.detours.neighbour_address(id).zip(port), self.detours.relays(id));
        let mut addresses =
            addresses::distinct(neighbour.map(Into::into).into_iter().chain(lock(&driver.endpoints).clone()));
        // The offered addresses of an inline peer come first, because any other may lead through a tunnel that Arctic carries.
        if let Some(inline) = self.forwarding.borrow().inline.peers.get(&id) {
            addresses.sort_by_key(|address| !inline.addresses.contains(&address.ip()));
            let offered = inline.addresses.first().copied().zip(port).map(SocketAddr::from);
            if addresses.first().is_none_or(|first| !inline.addresses.contains(&first.ip())) {
                addresses.splice(..0, offered);
            }
        }
        driver.adjust(|peer, now| {
            peer.set_addresses(now, addresses);
            peer.set_relays(now, relays);
        });
    }
}
