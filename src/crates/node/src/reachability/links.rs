//! Drives the links: it tells each one which paths exist, dials and accepts their channels, and fires their timers.

use super::{
    Reachability,
    channel::{self, Pump, read_frame, write_frame},
    link::PeerLink,
    peer_client::RequestError,
    relay::Purpose,
    switched::Prefixed,
};
use crate::state::peers;
use arctic_cluster::{
    handshake::CONNECT_TIMEOUT,
    link::{ChannelId, ChannelPath, SessionState},
};
use arctic_core::{
    model::{CollectMap, Endpoint, OrderBy, PeerId, PublicKey, Transport, lock},
    routing::is_site_private,
    wire::channel::{Frame, Hello},
};
use arctic_host::env::BoxStream;
use arctic_host::log::peer_span;
use arctic_store::{PeerRow, Revision};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};
use tokio_rustls::StartHandshake;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::Instrument;

/// The number of administrators, and of restricted members, that a link may ask to relay.
const RELAYS_MAX: usize = 3;
/// The number of relays that a session is given, so that it has a spare if one fails.
const SESSION_RELAYS_MAX: usize = 2;
/// The shortest time between two updates of a link's paths by its driver.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a link outlives the trust in its peer, so that the peer can still be told of its removal.
const UNTRUSTED_LIFETIME: Duration = Duration::from_secs(30);
/// How long the requests on a channel may go on after its link has ended.
const LAST_REQUESTS: Duration = Duration::from_secs(5);
/// How long the requests on a channel may go on after its link has stopped using it.
const RETIRED_LIFETIME: Duration = Duration::from_secs(10 * 60);
/// How long an accepted channel waits for the caller to be trusted. The two sides of a handshake do not finish it at
/// the same moment.
const TRUST_WAIT: Duration = Duration::from_secs(1);
/// How long a caller may take to prove its key, and how long the channel then stays open if the caller is not trusted.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on channels that wait for the API server to take their requests.
const INBOUND_WAITING_MAX: usize = 1024;

/// The HTTP/2 connection on which a channel's other end makes its requests.
pub struct Inbound {
    pub stream: BoxStream,
    pub source: IpAddr,
    /// The key that the other end has proved.
    pub key: PublicKey,
    pub is_trusted: bool,
}

/// The address from or at which each peer has last proved its key. Unlike an endpoint, it is not the peer's own claim. It is
/// `None` for a peer that has been reached only through a relay or by name.
pub(crate) type ProvenAddresses = BTreeMap<PeerId, Option<IpAddr>>;

/// What the links need from the store. Reading it for each request would be slow in a large cluster.
#[derive(Default)]
struct Stored {
    /// The trusted peers, except those that are too old.
    supported: BTreeSet<PeerId>,
    has_uplinks: bool,
    /// Whether peers reject this agent because another one has the same identity.
    is_contested: bool,
}

pub struct Links {
    is_dialled_from_outside: AtomicBool,
    proven: watch::Sender<ProvenAddresses>,
    by_peer: Mutex<BTreeMap<PeerId, (Arc<PeerLink>, DropGuard)>>,
    inbound: mpsc::Sender<Inbound>,
    arrivals: Mutex<Option<mpsc::Receiver<Inbound>>>,
    stored: Mutex<Option<(Revision, Arc<Stored>)>>,
}

impl Default for Links {
    fn default() -> Self {
        let (inbound, arrivals) = mpsc::channel(INBOUND_WAITING_MAX);
        Self {
            is_dialled_from_outside: AtomicBool::default(),
            proven: watch::Sender::default(),
            by_peer: Mutex::default(),
            inbound,
            arrivals: Mutex::new(Some(arrivals)),
            stored: Mutex::default(),
        }
    }
}

impl Links {
    fn note_proof(&self, peer: PeerId, at: Option<IpAddr>) {
        self.proven.send_if_modified(|proven| {
            let at = at.map(|ip| ip.to_canonical()).or(proven.get(&peer).copied().flatten());
            // The watchers are woken only if the address has changed, because they then plan all sites again.
            proven.insert(peer, at).flatten() != at
        });
    }

    /// Returns whether a peer has connected to the API port from an address that is not private.
    pub(crate) fn is_dialled_from_outside(&self) -> bool {
        self.is_dialled_from_outside.load(Ordering::Relaxed)
    }

    pub fn get(&self, peer: PeerId) -> Option<Arc<PeerLink>> {
        lock(&self.by_peer).get(&peer).map(|(link, _)| link.clone())
    }

    /// Returns whether this host can connect to each peer for which that is known.
    pub(crate) fn can_dial(&self) -> BTreeMap<PeerId, bool> {
        lock(&self.by_peer)
            .iter()
            .filter_map(|(peer, (link, _))| Some((*peer, link.read(|state| state.machine.can_dial())?)))
            .collect_map()
    }

    /// Returns the RTT to each peer that this host can connect to.
    pub(crate) fn distances(&self) -> BTreeMap<PeerId, Duration> {
        lock(&self.by_peer)
            .iter()
            .filter_map(|(peer, (link, _))| Some((*peer, link.read(|state| state.machine.distance())?)))
            .collect_map()
    }

    pub fn end(&self, peer: PeerId) {
        lock(&self.by_peer).remove(&peer);
    }

    /// Replaces the channels that this agent has dialled, because it now prefers another uplink.
    pub(crate) fn redial_all(&self) {
        let links: Vec<_> = lock(&self.by_peer).values().map(|(link, _)| link.clone()).collect();
        links.iter().for_each(|link| link.update(|state, now| state.machine.handle_new_uplink(now)));
    }

    pub(crate) fn end_all(&self) {
        lock(&self.by_peer).clear();
    }

    /// Returns the requests that arrive on channels. Only the first caller gets them.
    pub fn take_inbound(&self) -> mpsc::Receiver<Inbound> {
        lock(&self.arrivals).take().unwrap_or_else(|| mpsc::channel(1).1)
    }
}

impl Reachability {
    pub(crate) fn proven_addresses(&self) -> watch::Receiver<ProvenAddresses> {
        self.links.proven.subscribe()
    }

    /// Wakes the links and everything else that reads sessions, because sessions exist only once the engines have started.
    pub(crate) fn on_engines_started(&self) {
        self.engines.questions().inspect(|engines| engines.on_upkeep_changed());
        self.path_changes.send_replace(());
        lock(&self.links.by_peer).values().for_each(|(link, _)| link.wake.notify_one());
    }

    pub fn row(&self, peer: PeerId) -> Option<PeerRow> {
        self.store.read(|v| v.peer(peer)).ok().flatten()
    }

    /// Returns the link to a peer, starting it if needed, or `None` if the peer is not trusted.
    pub fn link(&self, peer: PeerId) -> Option<Arc<PeerLink>> {
        match self.row(peer) {
            Some(row) if row.trusted => Some(self.link_of(&row)),
            _ => self.links.get(peer),
        }
    }

    /// Returns whether a listed endpoint of the peer may work although the link uses an indirect path. The engines may
    /// learn of a new endpoint before the link does, so this updates the link first.
    pub(super) fn is_trying_endpoint(&self, peer: PeerId) -> bool {
        let Some(row) = self.row(peer).filter(|row| row.trusted) else { return false };
        self.link_of(&row).read(|state| state.machine.is_trying(&row.all_endpoints()))
    }

    /// Returns the link to a trusted peer with its paths up to date, and starts the link if there is none.
    fn link_of(&self, row: &PeerRow) -> Arc<PeerLink> {
        let mut links = lock(&self.links.by_peer);
        let known = links.get(&row.peer_id).map(|(link, _)| link.clone()).filter(|link| link.key == row.public_key);
        let link = known.unwrap_or_else(|| {
            let link = Arc::new(PeerLink::new(row.peer_id, row.public_key, self.clock.clone()));
            links.insert(row.peer_id, (link.clone(), link.ended.clone().drop_guard()));
            tokio::spawn(drive(self.this.clone(), link.clone()).instrument(peer_span(link.peer)));
            link
        });
        drop(links);
        self.refresh(&link, row);
        link
    }

    /// Brings the paths of all links up to date, because a member has been removed.
    pub(crate) fn refresh_links(&self) {
        let peers: Vec<_> = lock(&self.links.by_peer).keys().copied().collect();
        peers.into_iter().for_each(|peer| drop(self.link(peer)));
    }

    fn refresh(&self, link: &PeerLink, row: &PeerRow) {
        let contact = self.contact(link.peer);
        link.update_as_driver(|state, now| state.machine.set_contact(contact, now));
        let is_direct =
            link.read(|state| state.machine.chosen().is_some_and(|(_, p)| !matches!(p, ChannelPath::Relay(_))));
        let members = if is_direct { Vec::new() } else { self.possible_relays(link.peer) };
        let (mut relays, stored) = (few_of_each_role(&members), self.stored());
        let relayed = self.session_relay(link.peer).filter(|_| !is_direct);
        let further = if relayed.is_some() { self.public_administrators(link.peer) } else { Vec::new() };
        let in_use = link.read(|state| Vec::from_iter(state.machine.relays_in_use()));
        in_use.into_iter().chain(relayed.map(|(relay, _)| relay)).for_each(|relay| self.stay_connected_to(relay));
        let mut for_session = members;
        link.update(|state, now| {
            // Sort the session's current relays ahead of new ones, so that varying RTTs do not change the choice.
            let place = |id: &PeerId| state.session_relays.iter().position(|given| given == id).unwrap_or(usize::MAX);
            let is_in_use = |id: &PeerId| state.machine.indirect_path() == Some(&ChannelPath::Relay(*id));
            for_session.order_by_key(|id| (id.is_restricted(), !is_in_use(id), place(id)));
            for_session.truncate(SESSION_RELAYS_MAX);
            if for_session.len() == SESSION_RELAYS_MAX {
                for_session.extend(Vec::from_iter(further.into_iter().filter(|id| !for_session.contains(id))));
            }
            state.session_relays = for_session;
            relays.splice(..0, state.machine.follow_session_relay(relayed));
            let mut endpoints = row.all_endpoints();
            state.offered.take_if(|offered| endpoints.contains(offered));
            endpoints.extend(state.offered.clone());
            state.machine.set_candidates(endpoints, relays, now);
            state.machine.retain_relays(|relay| stored.supported.contains(&relay), now);
        });
    }

    pub(super) fn relays_to(&self, peer: PeerId) -> Vec<PeerId> {
        few_of_each_role(&self.possible_relays(peer))
    }

    /// Returns the state of the session with a peer, and whether either end has named uplinks.
    fn session_with(&self, peer: PeerId) -> (SessionState, bool) {
        let Some(engines) = self.engines.questions() else {
            return Default::default();
        };
        // Ignore the session if two agents share an identity. It leads to the last one to open it, but TCP stays with the first.
        if self.stored().is_contested || self.member.status_and_view(peer).1.is_some_and(|view| view.has_two_copies) {
            return Default::default();
        }
        let report = engines.session(peer).unwrap_or_default();
        ((&report).into(), report.is_bonded || self.stored().has_uplinks)
    }

    fn stored(&self) -> Arc<Stored> {
        let revision = *self.store.revision().borrow();
        if let Some((_, stored)) = lock(&self.links.stored).clone().filter(|(of, _)| *of == revision) {
            return stored;
        }
        let Ok(rows) = self.store.read(|v| v.trusted_peers()) else { return Arc::default() };
        let stored = Arc::new(Stored {
            supported: rows.iter().filter(|row| !row.is_too_old()).map(|row| row.peer_id).collect(),
            is_contested: peers::is_contested(&self.store),
            has_uplinks: self.store.read(|v| v.uplinks()).is_ok_and(|uplinks| !uplinks.is_empty()),
        });
        *lock(&self.links.stored) = Some((revision, stored.clone()));
        stored
    }

    async fn dial(self: Arc<Self>, link: &PeerLink, path: &ChannelPath) -> Result<BoxStream, RequestError> {
        let identity = self.local.identity().ok_or(RequestError::NotAnotherHost)?;
        if link.read(|state| state.machine.is_background_dial(path)) {
            self.budget.spend().await;
        }
        let (mut stream, relay) = match path {
            ChannelPath::Endpoint(endpoint) => (self.connect_for_requests(link.peer, endpoint).await?.stream, None),
            ChannelPath::Relay(relay) => (self.connect_via(*relay, link.peer, Purpose::Request).await?, Some(*relay)),
            ChannelPath::Session => {
                let engines = self.engines.questions().ok_or(RequestError::Io(io::ErrorKind::NotConnected.into()))?;
                let opened = timeout(CONNECT_TIMEOUT, engines.call(link.peer, Transport::Kcp)).await;
                (opened.map_err(|_| RequestError::Timeout)?.map_err(|e| RequestError::Io(io::Error::other(e)))?, None)
            }
            ChannelPath::Reverse => unreachable!("only the peer dials a reverse path"),
        };
        self.meter.count(link.peer, &mut stream);
        let mut secured = self.tls.connect(&identity, link.key, stream).await?;
        self.links.note_proof(link.peer, if let ChannelPath::Endpoint(endpoint) = path { endpoint.ip() } else { None });
        let hello = Frame::Hello(Hello { peer_id: identity.peer_id, relay });
        write_frame(&mut secured, &hello).await.map_err(RequestError::Io)?;
        Ok(secured)
    }

    fn trusted_with_key(&self, key: PublicKey) -> Option<PeerId> {
        let peers = self.store.read(|v| v.trusted_peers()).ok()?;
        peers.iter().find(|row| row.public_key == key).map(|row| row.peer_id)
    }

    /// Accepts a channel at the API port. The channel of an untrusted caller runs inside this call and only for a short time, so
    /// that it counts against the API server's limit on connections.
    pub async fn accept_channel(&self, begun: StartHandshake<Prefixed>, source: IpAddr) -> io::Result<()> {
        let identity = self.local.identity().ok_or(io::ErrorKind::NotConnected)?;
        let greeted = async {
            let (mut secured, key) = self.tls.accept(&identity, begun).await?;
            let first = read_frame(&mut secured).await;
            // A proof of plain routing ends after the handshake.
            if first.is_err()
                && let Some(peer) = self.trusted_with_key(key)
            {
                self.meter.count(peer, &mut secured.get_mut().0.stream);
            }
            match first? {
                Frame::Hello(hello) if hello.peer_id != identity.peer_id => Ok((secured, key, hello)),
                _ => Err(io::Error::other("the channel does not begin with the id of another peer")),
            }
        };
        let (mut secured, key, hello) = timeout(STRANGER_TIMEOUT, greeted).await??;
        let (mut revision, mut row) = (self.store.revision(), None);
        let trusted = async {
            loop {
                row = self.row(hello.peer_id).filter(|row| row.trusted && row.public_key == key);
                if row.is_some() || revision.changed().await.is_err() {
                    return;
                }
            }
        };
        let _ = timeout(TRUST_WAIT, trusted).await;
        let (channel, served, pump) = channel::prepare().await?;
        let inbound = Inbound { stream: Box::new(served), source, key, is_trusted: row.is_some() };
        // If no API server takes the stream, it is dropped, and the peer sees at once that it cannot send requests.
        let _ = self.links.inbound.try_send(inbound);
        let Some(row) = row else {
            drop(channel);
            return timeout(STRANGER_TIMEOUT, pump.run(secured, |_| {})).await?;
        };
        let path = match hello.relay {
            Some(relay) => ChannelPath::Relay(relay),
            None if source.is_unspecified() => ChannelPath::Session,
            None => ChannelPath::Reverse,
        };
        self.links
            .is_dialled_from_outside
            .fetch_or(path == ChannelPath::Reverse && !is_site_private(source), Ordering::Relaxed);
        self.links.note_proof(row.peer_id, (path == ChannelPath::Reverse).then_some(source));
        self.meter.count(row.peer_id, &mut secured.get_mut().0.stream);
        let link = self.link_of(&row);
        let permit = link
            .accepted
            .clone()
            .try_acquire_owned()
            .map_err(|_| io::Error::other("the peer has too many channels"))?;
        let (id, abort) = link.update(|state, now| {
            let id = state.machine.handle_accepted(path.clone(), now);
            let abort = state.add(id);
            state.open(id, channel);
            (id, abort)
        });
        let running = Running { this: self.this.clone(), link, id, path, abort };
        tokio::spawn(async move {
            let span = peer_span(running.link.peer);
            running.carry(pump, Box::new(secured)).instrument(span).await;
            drop(permit);
        });
        Ok(())
    }

    /// Returns the endpoint at which a neighbour behind the same NAT would reach this agent. It is the address from which
    /// this host talks to the relay, if that is a private one.
    async fn private_endpoint(&self, relay: PeerId) -> Option<Endpoint> {
        let towards = self.view(relay).endpoint.or(self.row(relay)?.all_endpoints().into_iter().next())?;
        let ip = self.net.own_address_towards(&towards).await.filter(|ip| is_site_private(*ip))?;
        Endpoint::new(&ip.to_string(), self.config.api_bind.port()).ok()
    }
}

/// Picks the relays to ask. A restricted member is the last resort, because it could answer every probe and still drop the
/// traffic.
fn few_of_each_role(members: &[PeerId]) -> Vec<PeerId> {
    let of_role = |is_restricted| members.iter().copied().filter(move |id| id.is_restricted() == is_restricted);
    of_role(false).take(RELAYS_MAX).chain(of_role(true).take(RELAYS_MAX)).collect()
}

/// Runs one link until it ends. It holds the agent only weakly, because a reload must be able to close the database.
async fn drive(this: Weak<Reachability>, link: Arc<PeerLink>) {
    let (mut refreshed, mut untrusted_since, mut told) = (None, None, (Vec::new(), None));
    loop {
        let (session, is_bonded) = this.upgrade().map(|this| this.session_with(link.peer)).unwrap_or_default();
        let (now, due, dials, changes) = link.update_as_driver(|state, now| {
            state.machine.set_session(session, is_bonded, now);
            let changes = state.path_events.take_due(now);
            let due = state.machine.poll_timeout().into_iter().chain(state.path_events.poll_timeout()).min();
            (now, due, state.act(), changes)
        });
        for (id, path, abort) in dials {
            tokio::spawn(Running { this: this.clone(), link: link.clone(), id, path, abort }.dial().in_current_span());
        }
        let relay = this.upgrade().and_then(|this| this.session_relay(link.peer)).map(|(relay, _)| relay);
        let chosen = (link.read(|state| state.machine.chosen().map(|(id, _)| id)), relay);
        if refreshed.is_none_or(|(at, with)| now - at >= REFRESH_INTERVAL || with != chosen)
            && let Some(this) = this.upgrade()
        {
            refreshed = Some((now, chosen));
            match this.row(link.peer).filter(|row| row.trusted) {
                Some(row) => {
                    untrusted_since = None;
                    this.refresh(&link, &row);
                }
                None if now - *untrusted_since.get_or_insert(now) >= UNTRUSTED_LIFETIME => this.links.end(link.peer),
                None => {}
            }
        }
        if let Some(this) = this.upgrade() {
            changes.into_iter().for_each(|(change, skipped)| this.record_path_change(change, skipped));
            let detours = (this.session_relays(link.peer), this.neighbour(link.peer));
            if let Some(engines) = this.engines.questions().filter(|_| detours != told) {
                told = detours;
                engines.on_detours_changed(link.peer);
            }
        }
        tokio::select! {
            biased;
            () = link.ended.cancelled() => return link.update_as_driver(|state, _| state.retire_all()),
            () = link.wake.notified() => {}
            () = sleep(due.map_or(Duration::ZERO, |due| due - now)), if due.is_some() => {}
        }
    }
}

/// One channel of a link.
struct Running {
    this: Weak<Reachability>,
    link: Arc<PeerLink>,
    id: ChannelId,
    path: ChannelPath,
    abort: CancellationToken,
}

impl Running {
    async fn dial(self) {
        let Self { this, link, id, path, abort } = &self;
        let opening = async {
            let this = this.upgrade().ok_or(RequestError::NotAnotherHost)?;
            let secured = this.clone().dial(link, path).await?;
            let (channel, served, pump) = channel::prepare().await.map_err(RequestError::Io)?;
            let source = if let ChannelPath::Endpoint(endpoint) = path { endpoint.ip() } else { None };
            let source = source.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let _ = this.links.inbound.try_send(Inbound {
                stream: Box::new(served),
                source,
                key: link.key,
                is_trusted: true,
            });
            Ok((secured, channel, pump))
        };
        match abort.run_until_cancelled(link.ended.run_until_cancelled(opening)).await.flatten() {
            Some(Ok((secured, channel, pump))) => {
                link.update(|state, now| {
                    state.open(*id, channel);
                    state.machine.handle_opened(*id, now);
                });
                self.carry(pump, secured).await;
            }
            Some(Err(e)) => {
                tracing::debug!(peer = %link.peer, ?path, error = %e, "cannot open a channel to the peer");
                link.update(|state, now| state.fail(*id, path, &e, now));
            }
            None => {}
        }
    }

    async fn carry(self, pump: Pump, secured: BoxStream) {
        let Self { link, id, path, abort, .. } = &self;
        tracing::debug!(peer = %link.peer, ?path, "opened a channel to the peer");
        self.offer_address();
        self.report_relay();
        let overdue = async {
            link.until(|state| (!state.machine.is_open(*id)).then_some(())).await;
            sleep(RETIRED_LIFETIME).await;
        };
        let outcome = tokio::select! {
            biased;
            () = abort.cancelled() => Err(io::Error::other("the peer stopped responding")),
            () = async { link.ended.cancelled().await; sleep(LAST_REQUESTS).await } => Ok(()),
            () = overdue => Ok(()),
            ended = pump.run(secured, |frame| self.observe(frame)) => ended,
        };
        let error = outcome.err().map(|e| e.to_string());
        tracing::debug!(peer = %link.peer, ?path, error, "a channel to the peer has ended");
        link.update(|state, now| state.close(*id, now));
        self.report_relay();
    }

    /// Tells the engines that a relayed channel has opened or ended, so that they can update their pooled connections.
    fn report_relay(&self) {
        let engines = self.this.upgrade().and_then(|this| this.engines.questions());
        if let (ChannelPath::Relay(_), Some(engines)) = (&self.path, engines) {
            engines.on_relay_changed(self.link.peer);
        }
    }

    /// Sends a relayed peer this host's private address, which the peer tries in case both hosts are in the same network.
    fn offer_address(&self) {
        let (&ChannelPath::Relay(relay), Some(this)) = (&self.path, self.this.upgrade()) else { return };
        let (link, id) = (self.link.clone(), self.id);
        tokio::spawn(async move {
            if let Some(Some(endpoint)) = link.ended.run_until_cancelled(this.private_endpoint(relay)).await {
                link.read(|state| state.send(id, Frame::Address(endpoint)));
            }
        });
    }

    fn observe(&self, frame: &Frame) {
        let id = self.id;
        self.link.update(|state, now| match frame {
            Frame::Probe(probe) => state.machine.handle_probe(id, *probe, now),
            Frame::Echo(sent_at) => state.machine.handle_echo(id, *sent_at, now),
            Frame::Closing => state.close(id, now),
            Frame::Responses(bytes) if bytes.is_empty() => state.close(id, now),
            _ => state.machine.handle_heard(id, now),
        });
        match (frame, &self.path, self.this.upgrade()) {
            (Frame::CallBack(ticket), ChannelPath::Endpoint(endpoint), Some(this)) => {
                this.call_back(&self.link, endpoint.clone(), *ticket);
            }
            (Frame::Address(endpoint), _, Some(this)) if endpoint.ip().is_some_and(is_site_private) => {
                self.link.update(|state, _| state.offered = Some(endpoint.clone()));
                this.link(self.link.peer);
            }
            _ => {}
        }
    }
}
