//! All kcp sessions on one UDP socket, with their addresses, timers and trusted peers.

mod handshakes;
mod succession;
mod tunnel_port;
mod uplinks;
mod usage;

pub use tunnel_port::switch_tag;

use super::{
    EPHEMERALS_MAX, KnownPaths, REJECT_AFTER, UNNEEDED_AGE,
    bond::Bond,
    connection::{Connection, NetworkPath, Secured, State},
    dialler::{Dialler, Purpose},
    handshake::{self, Identity, SessionId},
    header::{self, Header},
    routes::Routes,
};
use arctic_core::model::Uplink;
use arctic_core::model::{Mono, PeerId, Rng};
use arctic_transport::{
    Instance, Role,
    budget::Budget,
    multiplexer::{PathId, StreamEvent, Violation},
    noise::StaticKey,
    packet::MTU_BYTES,
    recent::Recent,
    session::HandshakeLimits,
};
use handshakes::Pending;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use x25519_dalek::StaticSecret;

/// The shortest interval between checks of which peers flows are waiting for, so that one unreachable peer does not slow
/// the transfers to others.
const URGENCY_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a kcp session, and is never reused among the sessions of one UDP socket. A restarted session gets a new
/// handle.
pub type Handle = u64;

/// The reason why kcp dropped a received datagram without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    #[error("datagram is not a valid kcp packet")]
    Malformed,
    #[error("handshake MAC does not match this peer's key")]
    Mac,
    #[error("kcp handshakes are arriving too fast, or too many are in progress")]
    Busy,
    #[error("handshake is a replay")]
    Repeated,
    #[error("handshake failed authentication or came from an untrusted peer")]
    Handshake,
    #[error("packet belongs to no known session")]
    Index,
    #[error("session belongs to another agent process on this host")]
    Elsewhere,
    #[error("packet is a duplicate or too old")]
    Replay,
    #[error("packet did not arrive on the uplink that its path names")]
    Uplink,
    #[error("packet failed authentication")]
    Seal,
    #[error("peer violated the kcp protocol: {0}")]
    Violation(#[from] Violation),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The event that a kcp session is established and can carry streams.
    Established(Handle),
    /// The event that a kcp session has ended and its streams are reset. A source peer tries to reconnect.
    Lost(Handle),
    /// The event that an outbound session has begun to search for a path, because it is new or has become silent.
    Searching(Handle),
    Stream(Handle, StreamEvent),
}

pub struct Endpoint {
    identity: Identity,
    rng: Rng,
    trusted: BTreeMap<StaticKey, PeerId>,
    /// The trusted peers that no longer speak this protocol.
    upgraded: BTreeSet<StaticKey>,
    tunnel_ports: BTreeMap<StaticKey, Vec<SocketAddr>>,
    connections: BTreeMap<Handle, Connection>,
    /// Ended kcp sessions, which are kept until the code that uses their streams has released them.
    lost: BTreeMap<Handle, Bond>,
    /// The saved bandwidth estimate for each peer, from which a new kcp session starts instead of probing from scratch.
    known_paths: KnownPaths,
    next_handle: Handle,
    /// The newest outbound and the newest inbound connection for each peer.
    by_peer: BTreeMap<(StaticKey, Role), Handle>,
    /// Outbound sessions that are draining because of a reload at either end.
    draining: BTreeSet<Handle>,
    /// Whether a reload has replaced this process, so that another process starts all new sessions.
    is_replaced: bool,
    /// The sessions that older, draining processes on this host still serve.
    elsewhere: BTreeMap<u64, BTreeSet<SessionId>>,
    /// The sessions that no service or stream needs, each with the time at which it became unneeded.
    unneeded: BTreeMap<Handle, Mono>,
    /// Maps the local index in a received datagram to the connection that owns those keys or that pending handshake.
    indices: BTreeMap<u32, Handle>,
    /// Inbound kcp handshakes that this end has responded to, and that wait for the initiator's first data packet as
    /// confirmation. The map key is the index in that packet's header.
    pending: BTreeMap<u32, Pending>,
    /// The ephemeral keys of recently accepted initiations, for replay detection.
    ephemerals: Recent<[u8; 32]>,
    limits: HandshakeLimits,
    /// Until when a flow waits for a session with each peer to be established.
    awaited: BTreeMap<StaticKey, Mono>,
    /// When `update_urgency` last ran.
    urgency_at: Mono,
    answers: VecDeque<(NetworkPath, Vec<u8>)>,
    events: VecDeque<Event>,
    cursor: Handle,
    payload: Vec<u8>,
    /// The number of inbound handshakes that a data packet has confirmed.
    pub handshakes: u64,
    /// The memory budget for the receive windows of new sessions.
    budget: Arc<Budget>,
    usage: usage::Counts,
    /// This host's kcp port and its uplinks.
    uplinks: (u16, Vec<Uplink>),
}

impl Endpoint {
    /// Creates the state of all kcp sessions on one UDP socket. `aes` tells whether the CPU has AES instructions.
    pub fn with_budget(
        secret: StaticSecret,
        aes: bool,
        rng: Rng,
        known_paths: KnownPaths,
        budget: Arc<Budget>,
    ) -> Self {
        let mut identity = Identity::new(secret, aes);
        identity.multipath = true;
        Self {
            identity,
            rng,
            trusted: BTreeMap::new(),
            upgraded: BTreeSet::new(),
            tunnel_ports: BTreeMap::new(),
            connections: BTreeMap::new(),
            lost: BTreeMap::new(),
            known_paths,
            next_handle: 0,
            by_peer: BTreeMap::new(),
            draining: BTreeSet::new(),
            is_replaced: false,
            elsewhere: BTreeMap::new(),
            unneeded: BTreeMap::new(),
            indices: BTreeMap::new(),
            pending: BTreeMap::new(),
            ephemerals: Recent::new(EPHEMERALS_MAX),
            limits: HandshakeLimits::new(),
            awaited: BTreeMap::new(),
            urgency_at: Mono::default(),
            answers: VecDeque::new(),
            events: VecDeque::new(),
            cursor: 0,
            payload: Vec::with_capacity(MTU_BYTES),
            handshakes: 0,
            budget,
            usage: usage::Counts::default(),
            uplinks: (0, vec![]),
        }
    }

    /// Creates the state of all kcp sessions on one UDP socket, with the memory budget of a host that has plenty of
    /// memory.
    #[cfg(test)]
    pub fn new(secret: StaticSecret, aes: bool, rng: Rng, known_paths: KnownPaths) -> Self {
        Self::with_budget(secret, aes, rng, known_paths, Budget::for_memory(4 << 30))
    }

    /// Sets whether sessions use parity. Call this before the first handshake, which tells the peer.
    pub fn set_parity(&mut self, is_enabled: bool) {
        self.identity.parity = is_enabled;
    }

    /// Sets the instance by which source peers tell this process from others. Call this before the first handshake.
    pub fn set_instance(&mut self, instance: Instance) {
        self.identity.instance = Some(instance);
    }

    /// Returns the process at the other end of an outbound session. Version 0.2.0 and earlier do not name it.
    pub fn peer_instance(&self, handle: Handle) -> Option<Instance> {
        self.connections.get(&handle)?.secured()?.instance
    }

    /// Sets the trusted peers. Sessions with any other peer end immediately.
    pub fn trust(&mut self, trusted: BTreeMap<StaticKey, PeerId>) {
        let before = std::mem::replace(&mut self.trusted, trusted);
        self.known_paths.retain(|(key, _), _| self.trusted.contains_key(key) || !before.contains_key(key));
        self.tunnel_ports.retain(|key, _| self.trusted.contains_key(key));
        let revoked = |connection: &Connection| self.trusted.get(&connection.key) != Some(&connection.peer);
        let gone: Vec<Handle> = self.connections.iter().filter(|(_, c)| revoked(c)).map(|(h, _)| *h).collect();
        gone.into_iter().for_each(|handle| self.remove(handle));
        self.pending.retain(|_, pending| self.trusted.contains_key(&pending.answered.peer));
    }

    /// Sets the addresses that the trusted peers have announced, for which a share of the handshakes is reserved.
    pub fn set_peer_addresses(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.limits.set_announced(addresses);
    }

    /// Returns the kcp session to a peer, and starts one if there is none. The peer's addresses are tried in order.
    pub fn connect(&mut self, now: Mono, key: StaticKey, addresses: &[SocketAddr]) -> Option<Handle> {
        let peer = *self.trusted.get(&key).filter(|_| self.starts_sessions_with(&key))?;
        if let Some(handle) = self.by_peer.get(&(key, Role::Source)).copied() {
            self.outbound_mut(key).for_each(|connection| connection.dialler.set_addresses(now, addresses));
            return Some(handle);
        }
        let (id, role, dialler) = (self.rng.bytes(), Role::Source, Dialler::searching(now, addresses));
        Some(self.add(Connection { key, peer, id, role, dialler, peer_keeps_both: false, state: State::Connecting }))
    }

    /// Sets the loopback address from which datagrams are carried to a peer over TCP. The sessions to that peer use it
    /// while they have no direct path.
    pub fn set_bridge(&mut self, key: StaticKey, bridge: Option<SocketAddr>) {
        self.outbound_mut(key).for_each(|connection| connection.dialler.set_bridge(bridge));
    }

    /// Suspends the backoff of the handshakes with a peer until the given time, because a flow waits for the session.
    pub fn await_session(&mut self, key: StaticKey, until: Mono) {
        let awaited = self.awaited.entry(key).or_default();
        *awaited = until.max(*awaited);
        self.outbound_mut(key).for_each(|connection| connection.dialler.is_urgent = true);
    }

    pub fn has_connections(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Returns the sessions that this host has started and not closed.
    pub fn outbound(&self) -> impl Iterator<Item = &Connection> {
        self.connections.values().filter(|connection| connection.role == Role::Source && !connection.is_closing())
    }

    fn outbound_mut(&mut self, key: StaticKey) -> impl Iterator<Item = &mut Connection> {
        self.connections.values_mut().filter(move |c| c.role == Role::Source && c.key == key && !c.is_closing())
    }

    /// Returns the latest bandwidth estimates of the paths to peers.
    pub fn known_paths(&self) -> KnownPaths {
        let mut known = self.known_paths.clone();
        known.extend(
            self.connections.values().filter_map(|connection| {
                Some(((connection.key, connection.role), connection.secured()?.known_path()?))
            }),
        );
        known
    }

    /// Closes the outbound kcp sessions to peers that are not in `wanted`, and all sessions with upgraded peers. Each
    /// session is closed only after it has had no streams for `UNNEEDED_AGE`.
    pub fn keep(&mut self, now: Mono, wanted: &BTreeSet<StaticKey>) {
        let unneeded = self.connections.iter().filter(|(handle, c)| {
            let is_unwanted = self.by_peer.get(&(c.key, Role::Source)) == Some(handle) && !wanted.contains(&c.key);
            (is_unwanted || self.is_upgraded(&c.key)) && !c.has_streams()
        });
        self.unneeded = unneeded.map(|(handle, _)| (*handle, *self.unneeded.get(handle).unwrap_or(&now))).collect();
        let gone = self.unneeded.iter().filter(|(_, since)| now - **since >= UNNEEDED_AGE);
        gone.map(|(handle, _)| *handle).collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// Closes all sessions. The caller must still send the close packets from [`Self::poll_transmit`].
    pub fn close(&mut self) {
        self.connections.keys().copied().collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    fn close_one(&mut self, handle: Handle) {
        let Some(connection) = self.take(handle) else { return };
        let state = match connection.state {
            State::Connecting => return,
            State::Established(mut secured) => {
                secured.session.close();
                self.events.push_back(Event::Lost(handle));
                State::Closing(secured)
            }
            closing @ State::Closing(_) => closing,
        };
        self.connections.insert(handle, Connection { state, dialler: Dialler::default(), ..connection });
    }

    /// Returns the kcp session with the given handle, which gives access to its streams.
    pub fn session(&mut self, handle: Handle) -> Option<&mut Bond> {
        match self.connections.get_mut(&handle) {
            Some(connection) => connection.secured_mut().map(|secured| &mut secured.session),
            None => self.lost.get_mut(&handle),
        }
    }

    pub fn is_established(&self, handle: Handle) -> bool {
        self.connections.get(&handle).is_some_and(|c| matches!(c.state, State::Established(_)))
    }

    /// Returns the authenticated peer of a session.
    pub fn peer(&self, handle: Handle) -> Option<PeerId> {
        self.connections.get(&handle).map(|connection| connection.peer)
    }

    /// Returns the lowest minimum RTT among the sessions that have streams.
    pub fn shortest_round_trip(&self) -> Option<Duration> {
        let sessions = self.connections.values().filter_map(Connection::secured).map(|secured| &secured.session);
        sessions.filter(|session| session.streams.count() > 0).map(|session| session.shortest_round_trip()).min()
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    fn add(&mut self, connection: Connection) -> Handle {
        let handle = self.next_handle;
        self.next_handle += 1;
        if connection.role == Role::Source {
            self.events.push_back(Event::Searching(handle));
        }
        self.by_peer.insert((connection.key, connection.role), handle);
        self.connections.insert(handle, connection);
        handle
    }

    /// Removes a kcp connection from all lookup tables, and saves the bandwidth estimate of its path.
    fn take(&mut self, handle: Handle) -> Option<Connection> {
        self.by_peer.retain(|_, other| *other != handle);
        self.draining.remove(&handle);
        self.indices.retain(|_, of| *of != handle);
        let connection = self.connections.remove(&handle)?;
        if let Some(known) = connection.secured().and_then(Secured::known_path) {
            self.known_paths.insert((connection.key, connection.role), known);
        }
        Some(connection)
    }

    fn remove(&mut self, handle: Handle) {
        if let Some(connection) = self.take(handle) {
            self.lose(handle, connection.state);
        }
    }

    fn lose(&mut self, handle: Handle, state: State) {
        let (State::Established(mut secured) | State::Closing(mut secured)) = state else { return };
        secured.session.abort();
        Self::collect(handle, &mut secured.session, &mut self.events);
        self.events.push_back(Event::Lost(handle));
        self.lost.retain(|_, session| session.streams.count() > 0);
        self.lost.insert(handle, secured.session);
    }

    /// Replaces an outbound session with one that has a new ID and shares no state with the old one.
    fn reconnect(&mut self, now: Mono, handle: Handle) {
        let id = self.rng.bytes();
        self.restart_session(now, handle, id);
    }

    /// Restarts an outbound session under a new handle. Packet numbers and keys are discarded, and streams are reset. A
    /// draining session ends without being restarted.
    fn restart_session(&mut self, now: Mono, handle: Handle, id: SessionId) -> Option<Handle> {
        let is_followed = self.draining.contains(&handle);
        let connection = self.take(handle)?;
        let dialler = connection.dialler.successor(now);
        self.lose(handle, connection.state);
        if is_followed || !self.starts_sessions_with(&connection.key) {
            return None;
        }
        Some(self.add(Connection { id, dialler, state: State::Connecting, ..connection }))
    }

    // ---- receiving

    /// Handles a datagram sent from `from` to the local address `to`. A rejected datagram changes no state and gets no
    /// response.
    pub fn handle_datagram(
        &mut self,
        now: Mono,
        from: SocketAddr,
        to: Option<SocketAddr>,
        datagram: &[u8],
    ) -> Result<(), Reject> {
        let path = NetworkPath { remote: from, local: to };
        match datagram.first_chunk::<4>().ok_or(Reject::Malformed)? {
            [handshake::INITIATION, 0, 0, 0] if datagram.len() == handshake::INITIATION_BYTES => {
                self.on_initiation(now, path, datagram)
            }
            [handshake::RESPONSE, 0, 0, 0] if handshake::RESPONSE_SIZES.contains(&datagram.len()) => {
                self.on_response(now, datagram)
            }
            _ => self.on_data(now, path, datagram),
        }
    }

    fn on_data(&mut self, now: Mono, path: NetworkPath, datagram: &[u8]) -> Result<(), Reject> {
        let (header, sealed) = header::read(datagram).ok_or(Reject::Malformed)?;
        match self.indices.get(&header.index) {
            Some(handle) => self.on_packet(now, path, *handle, header, sealed),
            None => self.confirm(now, path, header, sealed),
        }
    }

    fn on_packet(
        &mut self,
        now: Mono,
        path: NetworkPath,
        handle: Handle,
        header: Header,
        sealed: &[u8],
    ) -> Result<(), Reject> {
        let connection = self.connections.get_mut(&handle).ok_or(Reject::Index)?;
        let Connection { key, peer, role, ref mut dialler, ref mut state, .. } = *connection;
        let (State::Established(secured) | State::Closing(secured)) = state else { return Err(Reject::Index) };
        let Secured { session, keys, .. } = secured;
        let phase = keys.as_ref().and_then(|keys| keys.find(header.index));
        let phase = phase.filter(|phase| now - phase.since < REJECT_AFTER).ok_or(Reject::Index)?;
        if !Routes::admits(session, header.path, path) {
            return Err(Reject::Uplink);
        }
        let largest = session.largest_received(header.path);
        let number = header.number(largest);
        if !session.is_fresh(header.path, number) {
            return Err(Reject::Replay);
        }
        phase.keys.open(header.path.nonce(number), sealed, &mut self.payload).ok_or(Reject::Seal)?;
        self.usage.of(peer).count_received(path.remote, header.bytes() + sealed.len());
        let is_newest = largest.is_none_or(|largest| number > largest);
        session.receive(now, header.path, number, &self.payload)?;
        // A packet from another address moves no session by itself. The target peer first sends a challenge there, and
        // the source peer an initiation.
        match role {
            _ if header.path != PathId::BASE => {
                secured.routes.on_packet(now, &mut secured.session, header.path, path, is_newest)
            }
            Role::Exit if is_newest => secured.on_newest_packet(now, path),
            Role::Source if is_newest && path.remote != secured.path.remote => dialler.on_packet_from(path),
            _ => {}
        }
        let moved_to = secured.follow_candidate(now).then_some(secured.path);
        let session = &mut secured.session;
        Self::collect(handle, session, &mut self.events);
        let (is_closed, is_left) = (session.is_closed(), session.is_left);
        if let Some(path) = moved_to {
            self.on_inbound_path(key, path);
        }
        match role {
            Role::Source if is_closed => self.reconnect(now, handle),
            Role::Source if is_left => self.follow(now, handle),
            Role::Exit if is_closed => self.remove(handle),
            _ => {}
        }
        Ok(())
    }

    fn collect(handle: Handle, session: &mut Bond, events: &mut VecDeque<Event>) {
        while let Some(event) = session.poll_event() {
            // Every packet of a batch raises the same event, so skip duplicates.
            if events.back() != Some(&Event::Stream(handle, event)) {
                events.push_back(Event::Stream(handle, event));
            }
        }
    }

    // ---- timers

    pub fn handle_timeout(&mut self, now: Mono) {
        self.expire_pending(now);
        self.lost.retain(|_, session| session.streams.count() > 0);
        let (mut expired, mut is_any_searching) = (vec![], false);
        let is_searching = |connection: &Connection| connection.dialler.purpose() == Some(Purpose::Search);
        for (handle, connection) in &mut self.connections {
            let was_searching = is_searching(connection);
            if !connection.handle_timeout(now) {
                expired.push((*handle, connection.role == Role::Exit || connection.is_closing()));
            }
            if let Some(secured) = connection.secured_mut() {
                Self::collect(*handle, &mut secured.session, &mut self.events);
            }
            if is_searching(connection) {
                is_any_searching = true;
                self.events.extend((!was_searching).then_some(Event::Searching(*handle)));
            }
        }
        for (handle, is_over) in expired {
            if is_over {
                self.remove(handle);
            } else {
                self.reconnect(now, handle);
            }
        }
        if is_any_searching && now - self.urgency_at >= URGENCY_INTERVAL {
            self.update_urgency(now);
        }
    }

    /// Suspends the backoff of the handshakes with every peer for which flows are waiting. Inbound streams count too,
    /// because the session of a target peer behind NAT opens the way for the source peer.
    fn update_urgency(&mut self, now: Mono) {
        self.urgency_at = now;
        self.awaited.retain(|_, until| now < *until);
        let with_streams = self.connections.values().filter(|connection| connection.has_streams());
        let urgent: BTreeSet<StaticKey> = with_streams.map(|c| c.key).chain(self.awaited.keys().copied()).collect();
        self.connections.values_mut().for_each(|c| c.dialler.is_urgent = urgent.contains(&c.key));
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        let connections = self.connections.values().filter_map(Connection::poll_timeout).min();
        if self.answers.is_empty() { connections } else { Some(Mono::default()) }
    }

    // ---- sending

    /// Appends the next outgoing kcp datagram to `out`, and returns the addresses to send it to and from.
    pub fn poll_transmit(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<NetworkPath> {
        if let Some((path, answer)) = self.answers.pop_front() {
            out.extend(answer);
            return Some(path);
        }
        self.close_drained();
        let mut from = self.cursor;
        for _ in 0..self.connections.len() {
            let next = self.connections.range(from..).next().or_else(|| self.connections.first_key_value());
            let (handle, peer, key, before) = (*next?.0, next?.1.peer, next?.1.key, out.len());
            if let Some(path) = self.transmit_of(now, handle, out) {
                self.usage.of(peer).count_sent(path.remote, out.len() - before);
                self.tag(&key, path.remote, &mut out[before..]);
                self.cursor = handle;
                return Some(path);
            }
            from = handle + 1;
        }
        None
    }

    fn transmit_of(&mut self, now: Mono, handle: Handle, out: &mut Vec<u8>) -> Option<NetworkPath> {
        if let Some(path) = self.poll_initiation(now, handle, out) {
            return Some(path);
        }
        let Connection { dialler, state, .. } = self.connections.get_mut(&handle)?;
        let (State::Established(secured) | State::Closing(secured)) = state else { return None };
        secured.keys.as_ref().filter(|keys| !keys.are_expired(now))?;
        let packet = secured.poll_payload(now, dialler.addresses(), &mut self.payload);
        Self::collect(handle, &mut secured.session, &mut self.events);
        let Some((id, number, path)) = packet else {
            if secured.session.is_over() {
                self.remove(handle);
            }
            return None;
        };
        let phase = &secured.keys.as_ref()?.current;
        header::write(phase.remote_index, id, number, self.payload.len(), out);
        phase.keys.seal(id.nonce(number), &self.payload, out);
        Some(path)
    }
}
