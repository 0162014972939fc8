//! Maintains the kcp sessions that the services need, and opens streams in them.

use super::{
    driver::Driver,
    known_paths::{self, Now},
    relayed::Relayed,
    shared::Shared,
    socket::Socket,
    stream::Stream,
};
use crate::{
    engine::{
        Setup,
        context::{Context, Found, QUEUED_MAX, distinct},
        lifecycle::Phase,
        traversal::Traversal,
    },
    kcp::endpoint::Endpoint,
    traversal::Relay,
};
use arctic_core::{
    model::{Mono, PeerId, Rng, Transport, Way},
    routing::{Forwarding, PeerPath},
};
use arctic_host::env::{Clock, EngineSetup, SystemClock, UsageSource};
use arctic_linux::datagram::Datagrams;
use arctic_transport::{noise::StaticKey, packet::PacketCounts};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// How often the host names of endpoints are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(20);
/// How often the bandwidth estimates of kcp paths are saved to disk. If the agent is killed, newer estimates are lost.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);

/// The health of the UDP path to a peer, as measured by its kcp session.
#[derive(Debug, Clone, Copy)]
pub struct UdpPath {
    /// The session's minimum RTT.
    pub round_trip: Duration,
    /// How long the kcp session has been waiting for a response from the peer over UDP.
    pub unanswered: Duration,
    /// Whether the session has moved to a bridge over TCP, because UDP does not get through.
    pub is_blocked: bool,
    /// Whether the session's datagrams go straight to a peer that TCP reaches only via a relay.
    pub bypasses_relay: bool,
    /// Whether the session has paths between uplinks, which only kcp can bond.
    pub is_bonded: bool,
    /// The bytes of stream data that the peer has acknowledged.
    pub acknowledged_bytes: u64,
    /// The bytes of stream data that have arrived from the peer.
    pub received_bytes: u64,
}

/// Why no stream could be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenError {
    Unreachable,
    Busy,
}

impl OpenError {
    pub fn detail(self) -> &'static str {
        match self {
            Self::Unreachable => {
                "no kcp session: the peer does not respond on its kcp port, or does not trust this agent"
            }
            Self::Busy => "the kcp session with the peer has reached its limit of open flows",
        }
    }
}

pub(in crate::engine) struct Kcp {
    pub(super) shared: Arc<Shared>,
    pub(super) context: Arc<Context>,
    pub traversal: Arc<Traversal>,
    known_paths: Option<PathBuf>,
    /// Signals that sessions with further peers are needed, because the host has got its first uplink.
    pub(super) needs_sessions: Notify,
    _usage: UsageSource,
}

impl Kcp {
    pub fn new(
        setup: &EngineSetup,
        Setup { budget, instance, aes, .. }: &Setup,
        mut rng: Rng,
        traversal: Arc<Traversal>,
    ) -> Self {
        let now = Now(Mono::default(), SystemClock::new().unix());
        let known = setup.known_paths.as_deref().map(|file| known_paths::load(file, now)).unwrap_or_default();
        let relay = Relay::new(setup.key.x25519_secret(), rng.fork());
        let mut endpoint = Endpoint::with_budget(setup.key.x25519_secret(), *aes, rng, known, budget.clone());
        endpoint.set_parity(setup.parity);
        endpoint.set_instance(*instance);
        let shared = Arc::new(Shared::new(endpoint, relay));
        let (counted, routes) = (shared.clone(), traversal.clone());
        let collect = move |used: &mut _| {
            let mut state = counted.lock();
            state.endpoint.collect_usage(used, |peer| routes.route(peer).is_some());
            state.relay.collect_usage(used);
        };
        Self {
            needs_sessions: Notify::new(),
            _usage: setup.usage.register(collect),
            shared,
            context: traversal.context.clone(),
            traversal,
            known_paths: setup.known_paths.clone(),
        }
    }

    pub fn start(self: &Arc<Self>, own: Datagrams) {
        let (shared, context, lifecycle) = (self.shared.clone(), self.context.clone(), &self.context.lifecycle);
        let socket = Socket::new(own, context.clone());
        let driver = Driver { shared, socket, relayed: Relayed::new(), context, preferences: Default::default() };
        lifecycle.spawn_service(driver.run(lifecycle.clone()));
        lifecycle.spawn_session(self.clone().follow());
        lifecycle.spawn_service(self.clone().keep_bridges());
        lifecycle.spawn_service(self.clone().save_estimates());
    }

    /// Queues a datagram that has arrived on the IP tunnel's port.
    pub fn receive(&self, way: Way, datagram: &[u8]) {
        self.shared.run(|state| {
            if state.arrived.len() < QUEUED_MAX {
                state.arrived.push_back((way, datagram.to_vec()));
            }
        });
    }

    /// Returns the health of the UDP path to a peer, if a kcp session with that peer is established.
    pub fn health(&self, key: &StaticKey) -> Option<UdpPath> {
        let (state, now) = (self.shared.lock(), self.shared.now());
        let connection = state.endpoint.connection(key)?;
        let (session, blocked) = (&connection.secured()?.session, state.blocked(now, connection));
        Some(UdpPath {
            round_trip: session.shortest_round_trip(),
            unanswered: blocked.unwrap_or(connection.unanswered(now)),
            is_blocked: blocked.is_some(),
            bypasses_relay: self.traversal.route(connection.peer).is_some_and(|route| !route.is_relayed),
            is_bonded: session.is_bonded(),
            acknowledged_bytes: session.acknowledged_bytes,
            received_bytes: session.received_bytes,
        })
    }

    /// Returns how long the kcp session has been waiting for a response from the peer over UDP, or zero if no response
    /// is expected.
    pub fn unanswered(&self, key: &StaticKey) -> Duration {
        let (state, now) = (self.shared.lock(), self.shared.now());
        let Some(connection) = state.endpoint.connection(key) else { return Duration::ZERO };
        state.blocked(now, connection).unwrap_or(connection.unanswered(now))
    }

    /// Returns how many of its packets the session with a peer has delivered and lost.
    pub fn packet_counts(&self, key: &StaticKey) -> Option<PacketCounts> {
        Some(self.shared.lock().endpoint.connection(key)?.secured()?.session.packet_counts())
    }

    /// Returns the peer's address and the path MTU in bytes, if a session with the peer is established.
    pub fn path(&self, key: &StaticKey) -> Option<(SocketAddr, u32)> {
        let state = self.shared.lock();
        let secured = state.endpoint.connection(key)?.secured()?;
        Some((
            secured.bonded_path().unwrap_or(secured.path).remote,
            u32::try_from(secured.session.datagram_max()).ok()?,
        ))
    }

    /// Starts a kcp session with a peer for a probe or an API call, unless one is already established. The peer need
    /// not be a target peer, but the session is closed soon unless a service or an API call needs it.
    pub async fn connect(&self, path: &PeerPath) {
        if self.path(&path.x25519_key.0).is_none() {
            let found = self.context.data_plane.resolve(path.endpoints.clone()).await;
            self.connect_at(path, &found);
        }
    }

    /// Opens a stream to a peer, and waits at most `limit` for the session to be established.
    pub async fn open(&self, key: StaticKey, limit: Duration) -> Result<Stream, OpenError> {
        let mut unannounced = (!limit.is_zero()).then_some(limit);
        let opened = self.shared.until(|state| {
            if state.endpoint.is_upgraded(&key) {
                return Some(None);
            }
            let Some(handle) = state.endpoint.handle(&key).filter(|handle| state.endpoint.is_established(*handle))
            else {
                if let Some(limit) = unannounced.take() {
                    state.endpoint.await_session(key, self.shared.now() + limit);
                    self.shared.wake.notify_one();
                }
                return None;
            };
            Some(Some((handle, state.endpoint.session(handle).and_then(|session| session.open(self.shared.now())))))
        });
        let (handle, stream) = timeout(limit, opened).await.ok().flatten().ok_or(OpenError::Unreachable)?;
        Ok(Stream::new(self.shared.clone(), handle, stream.ok_or(OpenError::Busy)?))
    }

    /// Updates the trusted peers and the kcp sessions from each forwarding snapshot. Sessions with peers that are no
    /// longer trusted end immediately.
    async fn follow(self: Arc<Self>) {
        let trust = |snapshot: &Forwarding| {
            let trusted = snapshot.peers.iter().map(|(id, path)| (path.x25519_key.0, *id)).collect();
            let upgraded = snapshot.peers.iter().filter(|(id, _)| !snapshot.released_peers.contains(id));
            let endpoints = snapshot.peers.values().flat_map(|path| &path.endpoints);
            self.shared.run(|state| {
                // The relay serves upgraded members too, for their datagrams to released ones.
                let nobody = BTreeMap::new();
                state.relay.trust(if snapshot.released_peers.is_empty() { &nobody } else { &trusted });
                state.endpoint.trust(trusted);
                state.endpoint.set_upgraded(upgraded.map(|(_, path)| path.x25519_key.0).collect());
                state.endpoint.set_peer_addresses(endpoints.filter_map(|endpoint| endpoint.host().parse().ok()));
                state.bridges.retain(|peer, _| snapshot.peers.contains_key(peer));
            });
            self.shared.changed.notify_waiters();
        };
        let keep = |snapshot: Arc<Forwarding>| {
            trust(&snapshot);
            let kcp = &self;
            async move {
                loop {
                    kcp.connect_all(&snapshot).await;
                    tokio::select! {
                        biased;
                        () = kcp.needs_sessions.notified() => {}
                        () = kcp.pause(RESOLVE_INTERVAL) => {}
                    }
                }
            }
        };
        self.context.follow(Phase::Retired, keep).await;
        // Draining sessions must still follow changes of trust.
        let keep = |snapshot: Arc<Forwarding>| {
            trust(&snapshot);
            ready(())
        };
        self.context.follow(Phase::Closed, keep).await;
    }

    /// Waits between two rounds of maintenance, which is needed only while there are sessions.
    async fn pause(&self, interval: Duration) {
        self.shared.until(|state| state.endpoint.has_connections().then_some(())).await;
        sleep(interval).await;
    }

    /// Saves the bandwidth estimates of kcp paths to a file for the agent's next start, periodically and at a reload or
    /// shutdown.
    async fn save_estimates(self: Arc<Self>) {
        let Some(file) = self.known_paths.clone() else { return };
        let mut written = self.shared.lock().endpoint.known_paths();
        loop {
            let is_over = self.context.lifecycle.run_until(Phase::Retired, self.pause(SAVE_INTERVAL)).await.is_none();
            let known = self.shared.lock().endpoint.known_paths();
            if known != written {
                let (file, paths, now) =
                    (file.clone(), known.clone(), Now(self.shared.now(), SystemClock::new().unix()));
                let saved = tokio::task::spawn_blocking(move || known_paths::save(&file, &paths, now)).await;
                if let Ok(Err(e)) = saved {
                    tracing::debug!("cannot save the bandwidth estimates of paths: {e}");
                }
                written = known;
            }
            if is_over {
                return;
            }
        }
    }

    /// Keeps a kcp session open to the primary and fallback targets of each outgoing `kcp` or `auto` service. Also
    /// keeps one to each source peer that cannot start a session itself.
    /// Closes the sessions to all other peers.
    async fn connect_all(&self, snapshot: &Forwarding) {
        let others = snapshot.services.values().filter(|s| s.transport != Transport::Tcp).flat_map(|s| {
            if s.source == self.context.local {
                return s.targets().collect::<Vec<_>>();
            }
            Some(s.source).filter(|source| self.context.detours.keeps_open(*source)).into_iter().collect()
        });
        let others: BTreeSet<PeerId> =
            others.chain(self.witnesses(snapshot)).filter(|peer| snapshot.released_peers.contains(peer)).collect();
        let paths = || snapshot.peers.iter().filter(|(peer, _)| others.contains(peer));
        let wanted: BTreeSet<StaticKey> = paths().map(|(_, path)| path.x25519_key.0).collect();
        let by_kcp =
            snapshot.services.values().filter(|s| s.source == self.context.local && s.transport == Transport::Kcp);
        self.shared.run(|state| {
            state.endpoint.keep(self.shared.now(), &wanted);
            state.kcp_targets = by_kcp.flat_map(|service| service.targets()).collect();
        });
        let mut resolving = self.context.resolve_each(paths());
        while let Some(resolved) = resolving.join_next().await {
            if let Ok((_, path, found)) = resolved {
                self.connect_at(&path, &found);
            }
        }
    }

    /// Starts a kcp session with a peer, or updates the addresses of the existing session. The session may also try the
    /// peer's IP tunnel port.
    fn connect_at(&self, path: &PeerPath, found: &[Found]) {
        let at = |port| distinct(found.iter().map(|(ip, _)| SocketAddr::new(*ip, port)));
        let (addresses, mut on_tunnel_port) = (at(path.data_ports.kcp), at(path.data_ports.iptun));
        on_tunnel_port.retain(|addr| !addresses.contains(addr));
        let now = self.shared.now();
        self.shared.run(|state| {
            let addresses = [addresses.as_slice(), &on_tunnel_port].concat();
            state.endpoint.set_tunnel_ports(path.x25519_key.0, on_tunnel_port);
            state.endpoint.connect(now, path.x25519_key.0, &addresses)
        });
    }
}
