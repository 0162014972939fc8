//! Connects to peers directly at their endpoints, over connections that they dial, via a relay, or in their session
//! (docs/internals/reachability.md).
//!
//! | Module | Job |
//! |---|---|
//! | `link`, `links` | Drive the state machine of each peer, and dial and accept its channels. |
//! | `contacts`, `budget` | Say which links may rest and who may relay, and limit the dials for which nobody waits. |
//! | `tls`, `channel` | Secure a channel and carry its frames. |
//! | `requests`, `peer_client` | Send HTTP requests. |
//! | `connections`, `switched` | Open further connections on the chosen path. |
//! | `relay` | Carries the connections of other members. |
//! | `reserve` | Reaches the administrators through an uplink that has used up its allowance. |
//! | `shares` | Keeps one member from using up a limit on connections. |
//! | `targets` | Publishes which targets the services may use. |
//! | `path_events` | Records the changes of the sessions' paths. |
//! | `handshake` | Provides the reverse connection of a handshake. |

mod budget;
mod channel;
mod connections;
mod contacts;
mod handshake;
pub(crate) mod link;
pub(crate) mod links;
mod path_events;
pub(crate) mod peer_client;
pub(crate) mod relay;
pub(crate) mod requests;
mod reserve;
mod shares;
pub(crate) mod switched;
pub(crate) mod targets;
mod tls;

use super::{
    events::Events,
    process::{config::Config, lifecycle::Lifecycle},
    state::{EngineHandle, LocalPeer, Shared, SharedMember},
    usage::UsageRecord,
};
use arctic_cluster::{
    link::{ChannelPath, Need},
    membership::{Detour, Reached},
};
use arctic_core::model::{Account, AccountPurpose, Endpoint, PathChange, PeerId, lock};
use arctic_host::env::{BoxFuture, BoxStream, Clock, Detours, EgressWatch, Net, Upkeep, UsageMeter, no_uplinks};
use arctic_store::Store;
use connections::Arrivals;
use handshake::CallBacks;
use links::Links;
use peer_client::PeerClient;
use relay::{Purpose, Relayed};
use std::{
    io,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};
use switched::Tickets;
use tls::Tls;
use tokio::sync::watch;

/// Knows how each peer is reached, and opens connections to it for the control plane and for the engines.
pub struct Reachability {
    /// A weak reference to this value, for the tasks and handles that must not keep it alive.
    this: Weak<Self>,
    clock: Arc<dyn Clock>,
    net: Arc<dyn Net>,
    config: Arc<Config>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    engines: Arc<EngineHandle>,
    events: Arc<Events>,
    lifecycle: Arc<Lifecycle>,
    /// Signals that a path of some session has changed.
    pub path_changes: watch::Sender<()>,
    pub client: PeerClient,
    tls: Tls,
    pub meter: ConnectionMeter,
    pub links: Links,
    contacts: Mutex<std::collections::BTreeMap<PeerId, arctic_cluster::gossip::Contact>>,
    pub budget: budget::DialBudget,
    pub tickets: Tickets,
    pub arrivals: Arrivals,
    call_backs: CallBacks,
    relayed: Relayed,
    reserve: Mutex<reserve::Reserve>,
    peers_on_reserve: Mutex<std::collections::BTreeSet<PeerId>>,
    /// What is known about the peers that have no link.
    reached: Mutex<Reached>,
}

/// Counts the control plane's TCP connections as traffic with a peer. The engines count those that they take over.
#[derive(Clone)]
pub struct ConnectionMeter {
    net: Arc<dyn Net>,
    usage: Arc<UsageMeter>,
    record: Arc<UsageRecord>,
}

impl ConnectionMeter {
    pub fn count(&self, peer: PeerId, stream: &mut BoxStream) {
        self.net.meter(stream, peer, &self.usage);
    }

    /// Like [`Self::count`], and also tells the usage record what the connection is for.
    pub(crate) fn count_as(&self, purpose: AccountPurpose, peer: PeerId, stream: &mut BoxStream) {
        self.count(peer, stream);
        self.record.count_stream(Account::of_peer(peer, purpose), stream);
    }
}

/// How a peer is reached.
pub struct PathView {
    /// The endpoint at which the peer last responded.
    pub endpoint: Option<Endpoint>,
    /// The path in use while none of the peer's endpoints responds.
    pub detour: Option<Detour>,
    pub round_trip: Option<Duration>,
}

impl Reachability {
    pub fn new(shared: &Shared) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            clock: shared.env.clock.clone(),
            net: shared.env.net.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            engines: shared.engines.clone(),
            events: shared.events.clone(),
            lifecycle: shared.lifecycle.clone(),
            path_changes: watch::Sender::default(),
            client: PeerClient::new(shared.env.clone()),
            tls: Tls::new(shared.env.rng("channels")),
            meter: ConnectionMeter {
                net: shared.env.net.clone(),
                usage: shared.usage.clone(),
                record: shared.record.clone(),
            },
            links: Links::default(),
            contacts: Mutex::default(),
            budget: Default::default(),
            tickets: Tickets::default(),
            arrivals: Arrivals::default(),
            call_backs: CallBacks::default(),
            relayed: Relayed::default(),
            reserve: Mutex::default(),
            peers_on_reserve: Mutex::default(),
            reached: Mutex::default(),
        })
    }

    pub fn view(&self, peer: PeerId) -> PathView {
        let Some(link) = self.links.get(peer) else {
            return PathView { endpoint: None, detour: self.reached().detour(peer), round_trip: None };
        };
        link.read(|state| PathView {
            endpoint: state.machine.endpoint().cloned(),
            detour: state.machine.indirect_path().map(|path| match path {
                ChannelPath::Relay(relay) => Detour::Relay(*relay),
                _ => Detour::Reverse,
            }),
            round_trip: state.machine.round_trip(),
        })
    }

    /// Returns the peer's private address, if the peer is reached there instead of at an endpoint that it lists.
    fn neighbour(&self, peer: PeerId) -> Option<IpAddr> {
        self.links.get(peer)?.read(|state| {
            let is_used = |offered: &&Endpoint| {
                state.machine.endpoint() == Some(offered) && state.machine.indirect_path().is_none()
            };
            state.offered.as_ref().filter(is_used)?.ip()
        })
    }

    fn session_relays(&self, peer: PeerId) -> Vec<PeerId> {
        self.links.get(peer).map(|link| link.read(|state| state.session_relays.clone())).unwrap_or_default()
    }

    /// Returns whether the peer responds in its session although no TCP connection to it works.
    pub fn has_only_session(&self, peer: PeerId) -> bool {
        self.links.get(peer).is_some_and(|link| link.read(|state| state.machine.has_only_session(self.clock.mono())))
    }

    /// Returns whether the peer cannot be reached over TCP without a relay, as far as this agent knows.
    pub(crate) fn is_overdue(&self, peer: PeerId) -> bool {
        match self.links.get(peer) {
            Some(link) => link.read(|state| state.machine.channel_for(Need::Direct, self.clock.mono()).is_none()),
            None => self.reached().is_silent(peer) || self.engines.forwarding.borrow().unreachable.contains(&peer),
        }
    }

    /// Returns whether the peer is at the other end of a new connection, which is then closed.
    pub async fn prove(&self, peer: PeerId, mut stream: BoxStream) -> bool {
        self.meter.count(peer, &mut stream);
        match self.link(peer).zip(self.local.identity()) {
            Some((link, identity)) => self.tls.connect(&identity, link.key, stream).await.is_ok(),
            None => false,
        }
    }

    /// Closes the link to a peer that was removed.
    pub fn forget(&self, peer: PeerId) {
        self.links.end(peer);
        self.reached().forget(peer);
    }

    pub(crate) fn forget_all(&self) {
        self.links.end_all();
        *self.reached() = Reached::default();
    }

    /// Locks and returns the table that records, for each peer without a link, the endpoint, reverse connection or relay
    /// over which the peer last responded.
    pub fn reached(&self) -> MutexGuard<'_, Reached> {
        lock(&self.reached)
    }

    /// Returns the handle through which the engines use reverse connections and relays. After a reload the engines
    /// outlive the `Node`, so the handle must not keep the database open.
    pub fn detours(&self) -> Arc<dyn Detours> {
        Arc::new(WeakDetours(self.this.clone()))
    }
}

/// A weak handle through which the engines use reverse connections and relays. Once the [`Reachability`] has been
/// dropped, as after a reload, the handle reports that no reverse connection or relay is available.
struct WeakDetours(Weak<Reachability>);

impl Detours for WeakDetours {
    fn upkeep(&self, peer: PeerId) -> Upkeep {
        self.0.upgrade().map_or(Upkeep::OnDemand, |this| contacts::upkeep_of(this.contact(peer)))
    }

    fn has_detour(&self, peer: PeerId) -> bool {
        self.0.upgrade().is_some_and(|this| this.view(peer).detour.is_some())
    }

    fn serves(&self, peer: PeerId) -> bool {
        self.0.upgrade().is_some_and(|this| match this.links.get(peer) {
            Some(_) if this.view(peer).detour.is_some() => !this.is_trying_endpoint(peer),
            Some(_) => this.neighbour(peer).is_some(),
            None => this.reached().is_called_around(peer, this.clock.mono()),
        })
    }

    fn datagram_relay(&self, peer: PeerId) -> Option<PeerId> {
        self.0.upgrade()?.links.get(peer)?.read(|state| state.machine.datagram_relay())
    }

    fn connect(&self, peer: PeerId) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async move {
            let this = self.0.upgrade().ok_or(io::ErrorKind::NotConnected)?;
            let connected = match this.link(peer) {
                Some(_) => this.open_connection(peer, Purpose::Flow).await,
                None => this.connect_around(peer, Purpose::Flow).await.map(|(connection, _)| connection),
            };
            Ok(connected.map_err(io::Error::other)?.stream)
        })
    }

    fn take_call(&self, stream: BoxStream) {
        if let Some(this) = self.0.upgrade() {
            this.arrivals.take_call(stream);
        }
    }

    fn lacks_tcp(&self, peer: PeerId) -> bool {
        self.0.upgrade().is_some_and(|this| this.has_only_session(peer))
    }

    fn relays(&self, peer: PeerId) -> Vec<PeerId> {
        self.0.upgrade().map(|this| this.session_relays(peer)).unwrap_or_default()
    }

    fn neighbour_address(&self, peer: PeerId) -> Option<IpAddr> {
        self.0.upgrade()?.neighbour(peer)
    }

    fn egress(&self) -> EgressWatch {
        self.0.upgrade().map_or_else(no_uplinks, |this| this.net.egress())
    }

    fn on_path_change(&self, change: PathChange) {
        let Some(this) = self.0.upgrade() else { return };
        this.path_changes.send_replace(());
        if let Some(link) = this.links.get(change.peer).or_else(|| this.link(change.peer)) {
            link.update(|state, now| {
                state.path_events.push(change, now);
                if change.is_preferred {
                    // Probe the TCP channel, because whatever made the session change its path may have broken the channel too.
                    state.machine.request_probe(now);
                }
            });
        }
    }
}
