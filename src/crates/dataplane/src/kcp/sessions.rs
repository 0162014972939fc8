//! Maintains the kcp sessions that the services need, and opens streams in them.

use super::{
    driver::Driver,
    known_paths::{self, Now},
    relayed::Relayed,
    shared::Shared,
    socket::Socket,
    stream::KcpStream,
};
use crate::{
    addresses,
    host::has_aes,
    lifecycle::{Lifecycle, Phase},
    permits::{Permit, Permits},
    snapshots::{self, Snapshots},
    stats::{Counters, Refusal},
    traversal::Traversal,
};
use arctic_compat::{kcp::endpoint::Endpoint, traversal::Relay};
use arctic_core::{
    model::{Mono, PeerId, Rng, Transport},
    routing::{Forwarding, PeerPath},
};
use arctic_host::env::{Clock, Detours, EngineSetup, SystemClock, UsageSource};
use arctic_transport::{Instance, budget::Budget, kcp::PacketCounts, noise::StaticKey};
use std::{
    collections::BTreeSet,
    future::ready,
    io,
    net::{SocketAddr, UdpSocket},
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
pub(crate) struct UdpPath {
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

/// The engine's kcp transport.
pub(crate) struct Kcp {
    pub(super) shared: Arc<Shared>,
    pub(super) lifecycle: Lifecycle,
    pub(super) local: PeerId,
    detours: Arc<dyn Detours>,
    pub traversal: Arc<Traversal>,
    known_paths: Option<PathBuf>,
    /// The peers whose API is being called over kcp.
    called: Arc<Permits<PeerId>>,
    /// Signals that sessions with further peers are needed, because the host has got its first uplink.
    pub(super) needs_sessions: Notify,
    _usage: UsageSource,
}

impl Kcp {
    /// Creates the kcp transport. The random `seed` must be cryptographically secure, because keys are derived from it.
    pub fn new(
        setup: &EngineSetup,
        seed: [u8; 32],
        instance: Instance,
        budget: Arc<Budget>,
        traversal: Arc<Traversal>,
        lifecycle: Lifecycle,
    ) -> Self {
        let now = Now(Mono::default(), SystemClock::new().unix());
        let known = setup.known_paths.as_deref().map(|file| known_paths::load(file, now)).unwrap_or_default();
        let mut rng = Rng::from_seed(seed);
        let relay = Relay::new(setup.key.x25519_secret(), rng.fork());
        let mut endpoint = Endpoint::with_budget(setup.key.x25519_secret(), has_aes(), rng, known, budget);
        endpoint.set_parity(setup.parity);
        endpoint.set_instance(instance);
        let shared = Arc::new(Shared::new(endpoint, relay));
        let (counted, routes) = (shared.clone(), traversal.clone());
        let collect = move |used: &mut _| {
            let mut state = counted.lock();
            state.endpoint.collect_usage(used, |peer| routes.route(peer).is_some());
            state.relay.collect_usage(used);
        };
        Self {
            _usage: setup.usage.register(collect),
            shared,
            lifecycle,
            local: setup.local,
            detours: setup.detours.clone(),
            traversal,
            known_paths: setup.known_paths.clone(),
            needs_sessions: Notify::new(),
            called: Permits::new(usize::MAX, usize::MAX),
        }
    }

    /// Starts the transport's tasks on its own socket and on the socket that shares the IP tunnel's port. `accept` is
    /// called for each stream that a peer opens.
    pub fn start(
        self: &Arc<Self>,
        own: UdpSocket,
        on_tunnel_port: Option<UdpSocket>,
        forwarding: Snapshots,
        counters: Arc<Counters>,
        accept: impl Fn(KcpStream, PeerId) + Send + Sync + 'static,
    ) -> io::Result<()> {
        let driver = Driver {
            shared: self.shared.clone(),
            socket: Socket::new(own, on_tunnel_port)?,
            relayed: Relayed::new(),
            counters,
            accept,
        };
        self.lifecycle.spawn_service(driver.run(self.lifecycle.clone()));
        self.lifecycle.spawn_session(self.clone().follow(forwarding));
        self.lifecycle.spawn_service(self.clone().keep_bridges());
        self.lifecycle.spawn_service(self.clone().save_estimates());
        Ok(())
    }

    /// Returns a permit that keeps the kcp session with a peer open until the permit is dropped, even if no service
    /// needs the session.
    pub fn keep_session(&self, peer: PeerId) -> Option<Permit<PeerId>> {
        self.called.take(peer)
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
            is_bonded: false,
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
        Some((secured.path.remote, u32::try_from(secured.session.datagram_max()).ok()?))
    }

    /// Starts a kcp session with a peer for a probe or an API call, unless one is already established. The peer need
    /// not be a target peer, but the session is closed soon unless a service or an API call needs it.
    pub async fn connect(&self, path: &PeerPath) {
        if self.path(&path.x25519_key.0).is_none() {
            let found = addresses::resolve(&path.endpoints).await;
            self.connect_at(path, &found);
        }
    }

    /// Opens a stream to a peer, and waits at most `limit` for the session to be established.
    pub async fn open(&self, key: StaticKey, limit: Duration) -> Result<KcpStream, (Refusal, &'static str)> {
        let mut unannounced = (!limit.is_zero()).then_some(limit);
        let opened = self.shared.until(|state| {
            let Some(handle) = state.endpoint.handle(&key).filter(|handle| state.endpoint.is_established(*handle))
            else {
                if let Some(limit) = unannounced.take() {
                    state.endpoint.await_session(key, self.shared.now() + limit);
                    self.shared.wake.notify_one();
                }
                return None;
            };
            Some((handle, state.endpoint.session(handle).and_then(|session| session.open(self.shared.now()))))
        });
        let unreachable = "no kcp session: the peer does not respond on its kcp port, or does not trust this agent";
        let (handle, stream) = timeout(limit, opened).await.map_err(|_| (Refusal::TargetUnreachable, unreachable))?;
        let full = "the kcp session with the peer has reached its limit of open flows";
        Ok(KcpStream::new(self.shared.clone(), handle, stream.ok_or((Refusal::Busy, full))?))
    }

    /// Updates the trusted peers and the kcp sessions from each forwarding snapshot. Sessions with peers that are no
    /// longer trusted end immediately.
    async fn follow(self: Arc<Self>, forwarding: Snapshots) {
        let trust = |snapshot: &Forwarding| {
            let trusted = snapshot.peers.iter().map(|(id, path)| (path.x25519_key.0, *id)).collect();
            let endpoints = snapshot.peers.values().flat_map(|path| &path.endpoints);
            self.shared.run(|state| {
                state.relay.trust(&trusted);
                state.endpoint.trust(trusted);
                state.endpoint.set_peer_addresses(endpoints.filter_map(|endpoint| endpoint.host().parse().ok()));
                state.bridges.retain(|peer, _| snapshot.peers.contains_key(peer));
            });
        };
        let keep = |snapshot: Arc<Forwarding>| {
            trust(&snapshot);
            let kcp = &self;
            async move {
                loop {
                    kcp.connect_all(&snapshot).await;
                    let _ = timeout(RESOLVE_INTERVAL, kcp.needs_sessions.notified()).await;
                }
            }
        };
        snapshots::for_each(forwarding.clone(), self.lifecycle.reached(Phase::is_retired), keep).await;
        // Draining sessions must still follow changes of trust.
        let keep = |snapshot: Arc<Forwarding>| {
            trust(&snapshot);
            ready(())
        };
        snapshots::for_each(forwarding, self.lifecycle.reached(Phase::has_closed_sessions), keep).await;
    }

    /// Saves the bandwidth estimates of kcp paths to a file for the agent's next start, periodically and at a reload or
    /// shutdown.
    async fn save_estimates(self: Arc<Self>) {
        let Some(file) = self.known_paths.clone() else { return };
        let mut written = self.shared.lock().endpoint.known_paths();
        loop {
            let is_over = self.lifecycle.run_until(Phase::is_retired, sleep(SAVE_INTERVAL)).await.is_none();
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
    /// keeps one to each source peer that cannot start a session itself, and to each peer with an API call in progress.
    /// Closes the sessions to all other peers.
    async fn connect_all(&self, snapshot: &Forwarding) {
        let others = snapshot.services.values().filter(|s| s.transport != Transport::Tcp).flat_map(|s| {
            if s.source == self.local {
                return s.targets().collect::<Vec<_>>();
            }
            Some(s.source).filter(|source| self.detours.keeps_open(*source)).into_iter().collect()
        });
        let called = snapshot.peers.keys().copied().filter(|peer| self.called.holds(peer));
        let others: BTreeSet<PeerId> = others.chain(called).collect();
        let paths = || snapshot.peers.iter().filter(|(peer, _)| others.contains(peer));
        let wanted: BTreeSet<StaticKey> = paths().map(|(_, path)| path.x25519_key.0).collect();
        let by_kcp = snapshot.services.values().filter(|s| s.source == self.local && s.transport == Transport::Kcp);
        self.shared.run(|state| {
            state.endpoint.keep(self.shared.now(), &wanted);
            state.kcp_targets = by_kcp.flat_map(|service| service.targets()).collect();
        });
        let mut resolving = addresses::resolve_each(paths());
        while let Some(resolved) = resolving.join_next().await {
            if let Ok((_, path, found)) = resolved {
                self.connect_at(&path, &found);
            }
        }
    }

    /// Starts a kcp session with a peer, or updates the addresses of the existing session. The session may also try the
    /// peer's IP tunnel port.
    fn connect_at(&self, path: &PeerPath, found: &[addresses::Found]) {
        let at = |port| addresses::distinct(found.iter().map(|(ip, _)| SocketAddr::new(*ip, port)));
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
