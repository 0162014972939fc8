//! All sessions of one socket: handshakes, keys and their renewal, addresses, trust.

mod succession;

use super::{
    EPHEMERALS_MAX, HANDSHAKE_BURST, HANDSHAKE_RETRY_MAX, HANDSHAKES_PER_SECOND, KnownPaths, MTU_BYTES, PENDING_AGE,
    PENDING_MAX, PENDING_MAX_PER_PEER, REJECT_AFTER, UNNEEDED_AGE,
    connection::{ATTEMPTS_MAX, Attempt, Connection, Dialling, KeyPhase, KeyPhases, NetworkPath, Secured, State},
    handshake::{self, Answered, Identity, SessionId},
    header::{self, Header},
    session::{Session, StreamEvent, Violation},
};
use crate::{Role, budget::Budget, noise::StaticKey, recent::Recent};
use arctic_core::model::{Mono, PeerId, Rng};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};
use succession::find;
use x25519_dalek::StaticSecret;

/// Every so many tries to begin a session go where the peer's own one came from.
const KNOWN_PATH_EACH: usize = 2;

/// Names a session for as long as the endpoint lives; one begun anew has another.
pub type Handle = u64;

/// Why a datagram was dropped without an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    #[error("datagram is not a valid kcp packet")]
    Malformed,
    #[error("handshake MAC does not match this peer's key")]
    Mac,
    #[error("handshake rate limit reached")]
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
    #[error("packet failed authentication")]
    Seal,
    #[error("peer violated the kcp protocol: {0}")]
    Violation(#[from] Violation),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The session can carry streams.
    Established(Handle),
    /// Its streams are reset; a source tries to begin anew.
    Lost(Handle),
    Stream(Handle, StreamEvent),
}

struct Pending {
    answered: Answered,
    remote_index: u32,
    known: bool,
    at: Mono,
    order: u64,
}

pub struct Endpoint {
    identity: Identity,
    rng: Rng,
    trusted: BTreeMap<StaticKey, PeerId>,
    connections: BTreeMap<Handle, Connection>,
    /// Sessions that are over, until the owners of their streams have let go.
    lost: BTreeMap<Handle, Session>,
    /// What the paths to peers carried, for the sessions that follow.
    known_paths: KnownPaths,
    next_handle: Handle,
    /// Of each peer the connection to it and the one from it, each the newest.
    by_peer: BTreeMap<(StaticKey, Role), Handle>,
    /// Own sessions that their exits leave.
    left: BTreeSet<Handle>,
    /// Another process of this host begins sessions in place of this one.
    is_retired: bool,
    /// What processes before this one serve.
    elsewhere: BTreeMap<u64, BTreeSet<SessionId>>,
    /// Sessions that nothing needs, and since when.
    unneeded: BTreeMap<Handle, Mono>,
    /// By our indices, as they stand in the datagrams of others: whose keys, or handshakes in progress, they name.
    indices: BTreeMap<u32, Handle>,
    /// Handshakes that we answered, by the index for the first packet under their keys.
    pending: BTreeMap<u32, Pending>,
    /// Of handshakes that were answered.
    ephemerals: Recent<[u8; 32]>,
    tokens: f64,
    refilled: Mono,
    answers: VecDeque<(NetworkPath, Vec<u8>)>,
    events: VecDeque<Event>,
    cursor: Handle,
    payload: Vec<u8>,
    /// Handshakes of others that a packet has confirmed.
    pub handshakes: u64,
    /// Where the receive windows of new sessions come from.
    budget: Arc<Budget>,
}

impl Endpoint {
    /// `aes`: whether the processor has instructions for it.
    pub fn with_budget(
        secret: StaticSecret,
        aes: bool,
        rng: Rng,
        known_paths: KnownPaths,
        budget: Arc<Budget>,
    ) -> Self {
        Self {
            identity: Identity::new(secret, aes),
            rng,
            trusted: BTreeMap::new(),
            connections: BTreeMap::new(),
            lost: BTreeMap::new(),
            known_paths,
            next_handle: 0,
            by_peer: BTreeMap::new(),
            left: BTreeSet::new(),
            is_retired: false,
            elsewhere: BTreeMap::new(),
            unneeded: BTreeMap::new(),
            indices: BTreeMap::new(),
            pending: BTreeMap::new(),
            ephemerals: Recent::new(EPHEMERALS_MAX),
            tokens: f64::from(HANDSHAKE_BURST),
            refilled: Mono::default(),
            answers: VecDeque::new(),
            events: VecDeque::new(),
            cursor: 0,
            payload: Vec::with_capacity(MTU_BYTES),
            handshakes: 0,
            budget,
        }
    }

    /// An endpoint on a host with plenty of memory.
    #[cfg(test)]
    pub fn new(secret: StaticSecret, aes: bool, rng: Rng, known_paths: KnownPaths) -> Self {
        Self::with_budget(secret, aes, rng, known_paths, Budget::for_memory(4 << 30))
    }

    /// Who may speak from now on. Sessions of anyone else end at once.
    pub fn trust(&mut self, trusted: BTreeMap<StaticKey, PeerId>) {
        let before = std::mem::replace(&mut self.trusted, trusted);
        self.known_paths.retain(|(key, _), _| self.trusted.contains_key(key) || !before.contains_key(key));
        let revoked = |connection: &Connection| self.trusted.get(&connection.key) != Some(&connection.peer);
        let gone: Vec<Handle> = self.connections.iter().filter(|(_, c)| revoked(c)).map(|(h, _)| *h).collect();
        gone.into_iter().for_each(|handle| self.remove(handle));
        self.pending.retain(|_, pending| self.trusted.contains_key(&pending.answered.peer));
    }

    /// The session to a peer, begun now if there is none. The addresses are tried in order.
    pub fn connect(&mut self, now: Mono, key: StaticKey, addresses: &[SocketAddr]) -> Option<Handle> {
        let peer = *self.trusted.get(&key).filter(|_| !self.is_retired)?;
        if let Some(handle) = self.by_peer.get(&(key, Role::Source)).copied() {
            if let Some(connection) = self.connections.get_mut(&handle) {
                let is_new = addresses.first().is_some_and(|first| !connection.addresses.contains(first));
                connection.addresses = addresses.to_vec();
                // It has moved, and is not asked at its old address first.
                if let State::Established { renewing, .. } = &mut connection.state
                    && is_new
                {
                    *renewing = Some(Dialling::new(now, None));
                }
            }
            return Some(handle);
        }
        let (id, state) = (self.rng.bytes(), State::Connecting(Dialling::new(now, None)));
        let (role, addresses) = (Role::Source, addresses.to_vec());
        Some(self.add(Connection { key, peer, id, role, addresses, peer_keeps_both: false, state }))
    }

    /// What the paths to peers carried until now.
    pub fn known_paths(&self) -> KnownPaths {
        let mut known = self.known_paths.clone();
        known.extend(self.connections.values().filter_map(|connection| {
            let carried = connection.secured()?.session.carried()?;
            Some(((connection.key, connection.role), carried))
        }));
        known
    }

    /// Ends the sessions to all peers but these, each once no stream has needed it for a while.
    pub fn keep(&mut self, now: Mono, wanted: &BTreeSet<StaticKey>) {
        let carries = |handle| {
            self.connections.get(handle).and_then(Connection::secured).is_some_and(|s| s.session.stream_count() > 0)
        };
        let unneeded = self
            .by_peer
            .iter()
            .filter(|((key, role), handle)| *role == Role::Source && !wanted.contains(key) && !carries(handle));
        self.unneeded = unneeded.map(|(_, handle)| (*handle, *self.unneeded.get(handle).unwrap_or(&now))).collect();
        let gone = self.unneeded.iter().filter(|(_, since)| now - **since >= UNNEEDED_AGE);
        gone.map(|(handle, _)| *handle).collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    /// Ends all sessions; what tells the peers is to be sent still.
    pub fn close(&mut self) {
        self.connections.keys().copied().collect::<Vec<_>>().into_iter().for_each(|handle| self.close_one(handle));
    }

    fn close_one(&mut self, handle: Handle) {
        let Some(connection) = self.take(handle) else { return };
        let state = match connection.state {
            State::Connecting(_) => return,
            State::Established { mut secured, .. } => {
                secured.session.close();
                self.events.push_back(Event::Lost(handle));
                State::Closing(secured)
            }
            closing @ State::Closing(_) => closing,
        };
        self.connections.insert(handle, Connection { state, ..connection });
    }

    /// The streams of a session.
    pub fn session(&mut self, handle: Handle) -> Option<&mut Session> {
        match self.connections.get_mut(&handle) {
            Some(connection) => connection.secured_mut().map(|secured| &mut secured.session),
            None => self.lost.get_mut(&handle),
        }
    }

    pub fn is_established(&self, handle: Handle) -> bool {
        self.connections.get(&handle).is_some_and(|c| matches!(c.state, State::Established { .. }))
    }

    /// The peer that proved its key in the session.
    pub fn peer(&self, handle: Handle) -> Option<PeerId> {
        self.connections.get(&handle).map(|connection| connection.peer)
    }

    /// Of the sessions that carry streams.
    pub fn shortest_round_trip(&self) -> Option<Duration> {
        let sessions = self.connections.values().filter_map(Connection::secured).map(|secured| &secured.session);
        sessions.filter(|session| session.stream_count() > 0).map(Session::shortest_round_trip).min()
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    fn add(&mut self, connection: Connection) -> Handle {
        let handle = self.next_handle;
        self.next_handle += 1;
        self.by_peer.insert((connection.key, connection.role), handle);
        self.connections.insert(handle, connection);
        handle
    }

    /// Out of all maps.
    fn take(&mut self, handle: Handle) -> Option<Connection> {
        self.by_peer.retain(|_, other| *other != handle);
        self.left.remove(&handle);
        self.indices.retain(|_, of| *of != handle);
        let connection = self.connections.remove(&handle)?;
        if let Some(carried) = connection.secured().and_then(|secured| secured.session.carried()) {
            self.known_paths.insert((connection.key, connection.role), carried);
        }
        Some(connection)
    }

    fn remove(&mut self, handle: Handle) {
        if let Some(connection) = self.take(handle) {
            self.lose(handle, connection.state);
        }
    }

    fn lose(&mut self, handle: Handle, state: State) {
        let (State::Established { mut secured, .. } | State::Closing(mut secured)) = state else { return };
        secured.session.abort();
        Self::collect(handle, &mut secured.session, &mut self.events);
        self.events.push_back(Event::Lost(handle));
        self.lost.retain(|_, session| session.stream_count() > 0);
        self.lost.insert(handle, secured.session);
    }

    /// What was said in the session of before is over.
    fn reconnect(&mut self, now: Mono, handle: Handle) {
        let id = self.rng.bytes();
        self.begin_anew(now, handle, id);
    }

    /// Begins a source's session anew, under another handle: numbers and keys are forgotten, streams are reset. One that
    /// another has followed only ends.
    fn begin_anew(&mut self, now: Mono, handle: Handle, id: SessionId) -> Option<Handle> {
        let is_followed = self.is_retired || self.left.contains(&handle);
        let connection = self.take(handle)?;
        let dialling = Dialling::new(now, connection.secured().map(|secured| secured.path));
        self.lose(handle, connection.state);
        if is_followed {
            return None;
        }
        Some(self.add(Connection { id, state: State::Connecting(dialling), ..connection }))
    }

    fn new_session(&self, now: Mono, key: StaticKey, role: Role, round_trip: Duration) -> Session {
        Session::new(now, role, round_trip, self.known_paths.get(&(key, role)).copied(), self.budget.clone())
    }

    fn new_index(&mut self) -> u32 {
        loop {
            let index = self.rng.u64() as u32;
            if !self.indices.contains_key(&index) && !self.pending.contains_key(&index) {
                return index;
            }
        }
    }

    // ---- datagrams in

    /// Takes a datagram that came from `from` to the own address `to`. A rejected one changes nothing and gets no answer.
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
            [handshake::RESPONSE, 0, 0, 0] if datagram.len() == handshake::RESPONSE_BYTES => {
                self.on_response(now, from, datagram)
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
        let role = connection.role;
        let Secured { session, keys, path: current_path } = connection.secured_mut().ok_or(Reject::Index)?;
        let phase = keys.find(header.index).filter(|phase| now - phase.since < REJECT_AFTER).ok_or(Reject::Index)?;
        let number = header.number(session.largest_received());
        if !session.replay.is_fresh(number) {
            return Err(Reject::Replay);
        }
        phase.keys.open(number, sealed, &mut self.payload).ok_or(Reject::Seal)?;
        let is_newest = session.largest_received().is_none_or(|largest| number > largest);
        session.receive(now, number, &self.payload)?;
        // The exit follows its source to new addresses, but only by authentic packets.
        if role == Role::Exit && is_newest {
            *current_path = path;
        }
        Self::collect(handle, session, &mut self.events);
        let (is_closed, is_left) = (session.is_closed(), session.is_left);
        match role {
            Role::Source if is_closed => self.reconnect(now, handle),
            Role::Source if is_left => self.follow(now, handle),
            Role::Exit if is_closed => self.remove(handle),
            _ => {}
        }
        Ok(())
    }

    fn collect(handle: Handle, session: &mut Session, events: &mut VecDeque<Event>) {
        while let Some(event) = session.poll_event() {
            // Each packet of a batch says the same.
            if events.back() != Some(&Event::Stream(handle, event)) {
                events.push_back(Event::Stream(handle, event));
            }
        }
    }

    fn on_initiation(&mut self, now: Mono, path: NetworkPath, datagram: &[u8]) -> Result<(), Reject> {
        if !self.identity.is_for_us(datagram) {
            return Err(Reject::Mac);
        }
        let ephemeral: [u8; 32] = datagram[8..40].try_into().map_err(|_| Reject::Malformed)?;
        if self.ephemerals.contains(&ephemeral) {
            return Err(Reject::Repeated);
        }
        self.expire_pending(now);
        let refill = (now - self.refilled).as_secs_f64() * f64::from(HANDSHAKES_PER_SECOND);
        (self.tokens, self.refilled) = ((self.tokens + refill).min(f64::from(HANDSHAKE_BURST)), now);
        if self.tokens < 1.0 || self.pending.len() >= PENDING_MAX {
            return Err(Reject::Busy);
        }
        self.tokens -= 1.0;
        let index = self.new_index();
        let (mut known, mut is_elsewhere) = (false, false);
        let (trusted, connections, elsewhere) = (&self.trusted, &self.connections, &self.elsewhere);
        let answer = self.identity.respond(datagram, &mut self.rng, |peer, said| {
            trusted.get(peer)?;
            known = find(connections, peer, &said.session).is_some();
            is_elsewhere = !known && (self.is_retired || elsewhere.values().any(|ids| ids.contains(&said.session)));
            (!is_elsewhere).then_some((index, known))
        });
        let (answered, response) = answer.ok_or(if is_elsewhere { Reject::Elsewhere } else { Reject::Handshake })?;
        self.ephemerals.insert(ephemeral);
        let order = self.handshakes + self.pending.len() as u64;
        let of_peer: Vec<u32> =
            self.pending.iter().filter(|(_, p)| p.answered.peer == answered.peer).map(|(i, _)| *i).collect();
        if of_peer.len() >= PENDING_MAX_PER_PEER
            && let Some(oldest) = of_peer.into_iter().min_by_key(|i| self.pending.get(i).map(|p| (p.at, p.order)))
        {
            self.pending.remove(&oldest);
        }
        let remote_index = number_at(datagram, 4);
        self.pending.insert(index, Pending { answered, remote_index, known, at: now, order });
        self.answers.push_back((path, response));
        Ok(())
    }

    fn expire_pending(&mut self, now: Mono) {
        self.pending.retain(|_, pending| now - pending.at < PENDING_AGE);
    }

    /// The first packet of an initiator proves that it is no replay: only now its handshake counts.
    fn confirm(&mut self, now: Mono, path: NetworkPath, header: Header, sealed: &[u8]) -> Result<(), Reject> {
        let index = header.index;
        let pending = self.pending.get(&index).ok_or(Reject::Index)?;
        if now - pending.at >= PENDING_AGE {
            return Err(Reject::Index);
        }
        let (key, said, known) = (pending.answered.peer, pending.answered.said, pending.known);
        let same = find(&self.connections, &key, &said.session);
        let largest = same.and_then(|handle| self.connections.get(&handle)?.secured()?.session.largest_received());
        pending.answered.keys.open(header.number(largest), sealed, &mut self.payload).ok_or(Reject::Seal)?;
        let peer = *self.trusted.get(&key).ok_or(Reject::Handshake)?;
        if (known || self.is_retired) && same.is_none() {
            // Promised to go on with a session that has ended since, or to begin one: the initiator asks anew.
            self.pending.remove(&index);
            return Err(Reject::Index);
        }
        let Pending { answered, remote_index, at, .. } = self.pending.remove(&index).ok_or(Reject::Index)?;
        self.handshakes += 1;
        // It was answered a round trip ago.
        let round_trip = now - at;
        let phase = KeyPhase { index, remote_index, keys: answered.keys, since: now };
        let handle = match same {
            Some(handle) => {
                if let Some(secured) = self.connections.get_mut(&handle).and_then(Connection::secured_mut) {
                    secured.keys.renew(phase);
                }
                handle
            }
            None => {
                self.make_room(&key, said.beside);
                let session = self.new_session(now, key, Role::Exit, round_trip);
                let secured = Secured { session, keys: KeyPhases::new(phase), path };
                let state = State::Established { secured, renewing: None };
                let (id, role, peer_keeps_both) = (said.session, Role::Exit, said.keeps_both);
                let handle = self.add(Connection { key, peer, id, role, addresses: vec![], peer_keeps_both, state });
                self.events.push_back(Event::Established(handle));
                handle
            }
        };
        if let Some(session) = self.session(handle) {
            session.set_long_groups(said.long_groups);
        }
        self.add_index(index, handle);
        self.on_packet(now, path, handle, header, sealed)
    }

    /// The index names new keys of the connection. Those go that name none any more.
    fn add_index(&mut self, index: u32, handle: Handle) {
        self.indices.insert(index, handle);
        if let Some(secured) = self.connections.get(&handle).and_then(Connection::secured) {
            self.indices.retain(|index, of| *of != handle || secured.keys.find(*index).is_some());
        }
    }

    fn on_response(&mut self, now: Mono, from: SocketAddr, datagram: &[u8]) -> Result<(), Reject> {
        let (remote_index, index) = (number_at(datagram, 4), number_at(datagram, 8));
        let mut handle = *self.indices.get(&index).ok_or(Reject::Index)?;
        if !self.identity.is_for_us(datagram) {
            return Err(Reject::Mac);
        }
        let connection = self.connections.get_mut(&handle).ok_or(Reject::Index)?;
        let attempts = &mut connection.dialling().ok_or(Reject::Index)?.attempts;
        let at = attempts.iter().position(|a| a.index == index).ok_or(Reject::Index)?;
        let found = attempts[at].initiated.finish(datagram).ok_or(Reject::Handshake)?;
        let Attempt { initiated, at: sent_at, .. } = attempts.remove(at).ok_or(Reject::Index)?;
        let keys = initiated.into_keys().ok_or(Reject::Handshake)?;
        // A peer that has forgotten the session begins at its first number again. One that never answered may not even have
        // begun, and then nothing is lost.
        if !found.known && connection.secured().is_some_and(|secured| secured.session.largest_received().is_some()) {
            let id = connection.id;
            handle = self.begin_anew(now, handle, id).ok_or(Reject::Index)?;
        }
        let phase = KeyPhase { index, remote_index, keys, since: now };
        let path = NetworkPath { remote: from, local: None };
        let key = self.connections.get(&handle).ok_or(Reject::Index)?.key;
        let session = self.new_session(now, key, Role::Source, now - sent_at);
        let connection = self.connections.get_mut(&handle).ok_or(Reject::Index)?;
        connection.peer_keeps_both = found.keeps_both;
        if let State::Established { secured, renewing } = &mut connection.state {
            (secured.path, *renewing) = (path, None);
            secured.keys.renew(phase);
        } else {
            let secured = Secured { session, keys: KeyPhases::new(phase), path };
            connection.state = State::Established { secured, renewing: None };
            self.events.push_back(Event::Established(handle));
        }
        if let Some(secured) = connection.secured_mut() {
            secured.session.set_long_groups(found.long_groups);
            // The peer's first packet under the new keys waits for ours.
            secured.session.on_handshake(now);
        }
        self.add_index(index, handle);
        Ok(())
    }

    // ---- time

    pub fn handle_timeout(&mut self, now: Mono) {
        self.expire_pending(now);
        self.lost.retain(|_, session| session.stream_count() > 0);
        let mut expired = vec![];
        for (handle, connection) in &mut self.connections {
            let Some(Secured { session, keys, .. }) = connection.secured_mut() else { continue };
            session.handle_timeout(now);
            Self::collect(*handle, session, &mut self.events);
            if keys.are_expired(now) {
                expired.push((*handle, connection.role == Role::Exit || connection.is_closing()));
            } else {
                connection.keep_alive(now);
            }
        }
        for (handle, is_over) in expired {
            if is_over {
                self.remove(handle);
            } else {
                self.reconnect(now, handle);
            }
        }
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        let connections = self.connections.values().filter_map(Connection::poll_timeout).min();
        if self.answers.is_empty() { connections } else { Some(Mono::default()) }
    }

    // ---- datagrams out

    /// Appends the next datagram to `out`.
    pub fn poll_transmit(&mut self, now: Mono, out: &mut Vec<u8>) -> Option<NetworkPath> {
        if let Some((path, answer)) = self.answers.pop_front() {
            out.extend(answer);
            return Some(path);
        }
        self.end_left();
        let mut from = self.cursor;
        for _ in 0..self.connections.len() {
            let next = self.connections.range(from..).next().or_else(|| self.connections.first_key_value());
            let handle = *next?.0;
            if let Some(path) = self.transmit_of(now, handle, out) {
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
        let connection = self.connections.get_mut(&handle)?;
        let Secured { session, keys, path } = connection.secured_mut()?;
        if keys.are_expired(now) {
            return None;
        }
        let number = session.poll_payload(now, &mut self.payload);
        Self::collect(handle, session, &mut self.events);
        let is_over = session.is_over();
        let Some(number) = number else {
            if is_over {
                self.remove(handle);
            }
            return None;
        };
        header::write(keys.current.remote_index, number, self.payload.len(), out);
        keys.current.keys.seal(number, &self.payload, out);
        Some(*path)
    }

    fn poll_initiation(&mut self, now: Mono, handle: Handle, out: &mut Vec<u8>) -> Option<NetworkPath> {
        self.connections.get_mut(&handle)?.dialling().filter(|dialling| dialling.next <= now)?;
        let index = self.new_index();
        let key = self.connections.get(&handle)?.key;
        // The peer's own session came from there: it may be the only way to a peer that lets nothing in.
        let came_by = self.by_peer.get(&(key, Role::Exit)).and_then(|from| self.connections.get(from)?.secured());
        let came_by = came_by.map(|secured| secured.path);
        let beside = self.is_beside_others();
        let connection = self.connections.get_mut(&handle)?;
        let (id, addresses) = (connection.id, connection.addresses.clone());
        let dialling = connection.dialling()?;
        let spread = dialling.wait.mul_f64(0.75 + 0.5 * self.rng.below(1000) as f64 / 1000.0);
        dialling.next = now + spread;
        let turn = dialling.turn;
        dialling.turn += 1;
        // Each address has its turn before the waits grow.
        if dialling.turn.is_multiple_of(addresses.len().max(1)) {
            dialling.wait = (dialling.wait * 2).min(HANDSHAKE_RETRY_MAX);
        }
        let known = match turn {
            0 => dialling.last_path.or(came_by),
            turn => came_by.filter(|_| turn.is_multiple_of(KNOWN_PATH_EACH)),
        };
        let path = match known {
            Some(path) => path,
            None => NetworkPath { remote: *addresses.get(turn % addresses.len().max(1))?, local: None },
        };
        let (initiated, datagram) = self.identity.initiate(&key, index, &id, beside, &mut self.rng)?;
        dialling.attempts.push_back(Attempt { index, initiated, at: now });
        self.indices.insert(index, handle);
        if dialling.attempts.len() > ATTEMPTS_MAX
            && let Some(old) = dialling.attempts.pop_front()
        {
            self.indices.remove(&old.index);
        }
        out.extend(datagram);
        Some(path)
    }
}

fn number_at(datagram: &[u8], at: usize) -> u32 {
    datagram.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes)
}
