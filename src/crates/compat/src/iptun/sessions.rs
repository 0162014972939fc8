//! The table of the IP tunnel's peers, which hands each packet and datagram to its peer's session. This module does no
//! I/O.

use super::{
    mac2,
    outbox::Outbox,
    paths::{Path, Port},
    session::{Initiate, Local, Results, Session},
    wireguard::{Checked, CookieChecker, Identity, Instance, Load, Message},
};
use arctic_core::{
    model::{Mono, PeerId, Rng, SigningKey, UnixTime, Usage, UsageByPeer},
    routing::PeerPath,
};
use arctic_transport::{Way, iptun::packet::Ecn, noise::StaticKey};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The overhead of each tunnelled packet: the IP and UDP headers, and WireGuard's header and authentication tag.
const V4_OVERHEAD_BYTES: u16 = 20 + 8 + 16 + 16;
const V6_OVERHEAD_BYTES: u16 = 40 + 8 + 16 + 16;

/// The result of processing a received datagram.
#[derive(Debug)]
pub enum Received<'a> {
    /// A message without a whole packet, such as a handshake, a probe, a fragment or parity.
    Handled,
    /// A decrypted IP packet, with trailing zero padding.
    Packet(PeerId, &'a mut [u8]),
    /// The datagram is from an unknown sender, failed authentication, or is a replay.
    Refused,
}

/// What will answer a probe that [`Sessions::probe`] has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    /// The peer will appear in [`Sessions::take_answered`].
    Handshake,
    /// This token will appear in [`Sessions::take_acknowledged`].
    Token(u64),
}

/// The state of the working path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathState {
    pub remote: SocketAddr,
    /// Whether datagrams go over TCP because UDP does not get through. This is false for a relayed peer.
    pub is_fallback: bool,
    pub answers_probes: bool,
    /// The size in bytes of the largest packet that fits one datagram.
    pub mtu: u16,
    /// The MTU that the kernel expects. If it exceeds a settled `mtu`, the path drops packets without an ICMP error.
    pub kernel_mtu: u16,
    /// Whether probes have confirmed `mtu`, and none are under way.
    pub is_mtu_settled: bool,
    /// The bytes that the tunnel adds to each packet.
    pub overhead: u16,
}

pub struct Sessions {
    identity: Identity,
    local: Local,
    cookies: CookieChecker,
    load: Load,
    /// The addresses of all peers. They are collected only under load, once per tick.
    known_addresses: Option<BTreeSet<IpAddr>>,
    rng: Rng,
    /// The Unix time at which the monotonic clock was zero, from which the timestamps in handshake initiations are
    /// computed.
    since_1970: Duration,
    ticked_at: Mono,
    peers: BTreeMap<PeerId, Session>,
    by_key: BTreeMap<StaticKey, PeerId>,
    /// Maps each local WireGuard index to the peer whose handshake or keypair uses it. Unused indices are removed at
    /// each tick.
    by_index: BTreeMap<u32, PeerId>,
    answered: BTreeSet<PeerId>,
    results: Results,
}

impl Sessions {
    /// Creates the table of WireGuard sessions. `rng` must be cryptographically secure, because it generates keys.
    pub fn new(key: &SigningKey, mtu: u16, mut rng: Rng, now: Mono, wall: UnixTime) -> Self {
        Self {
            identity: Identity::new(key.x25519_secret()),
            local: Local { instance: Some(Instance::new(rng.u64() as u32)), parity: true, mtu },
            cookies: CookieChecker::new(&key.x25519_public().0),
            load: Load::default(),
            known_addresses: None,
            rng,
            since_1970: wall_at_zero(now, wall),
            ticked_at: now,
            peers: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_index: BTreeMap::new(),
            answered: BTreeSet::new(),
            results: Results::default(),
        }
    }

    /// Sets whether the tunnel uses parity. Without it, this end does not announce error correction, so peers send no
    /// parity either.
    pub fn with_parity(self, parity: bool) -> Self {
        let local = Local { parity, ..self.local };
        self.with_local(local)
    }

    /// Makes this end send and understand only the messages of the second 0.1.0 release.
    #[cfg(test)]
    pub(super) fn without_control_messages(self) -> Self {
        let local = Local { instance: None, ..self.local };
        self.with_local(local)
    }

    fn with_local(mut self, local: Local) -> Self {
        self.peers.values_mut().for_each(|session| session.set_local(local));
        Self { local, ..self }
    }

    /// Gives the IP tunnel a new list of peers. A WireGuard session ends immediately if its peer was removed or has a
    /// new key.
    pub fn follow(&mut self, peers: &BTreeMap<PeerId, PeerPath>) {
        let is_same = |id: &PeerId, s: &Session| peers.get(id).is_some_and(|path| path.x25519_key.0 == s.peer.key);
        self.peers.retain(|id, session| is_same(id, session));
        let known = &self.peers;
        self.by_key.retain(|key, id| known.get(id).is_some_and(|s| s.peer.key == *key));
        for (id, path) in peers {
            let session = self.peers.entry(*id).or_insert_with(|| {
                self.by_key.insert(path.x25519_key.0, *id);
                Session::new(*id, path.x25519_key.0, self.local, self.rng.u64() as u32)
            });
            session.paths.port = path.data_ports.iptun;
        }
    }

    /// Sets a peer's addresses in the order in which they are tried. If there has been a path and the first address is
    /// new, a handshake initiation is sent to that address, and a response moves the session to it.
    pub fn set_addresses(&mut self, peer: PeerId, addresses: Vec<IpAddr>, now: Mono, out: &mut Outbox) {
        let Some(paths) = self.peers.get_mut(&peer).map(|session| &mut session.paths) else { return };
        if let Some(new) = paths.set_addresses(addresses).filter(|_| paths.current().is_some()) {
            self.initiate(peer, Initiate::Candidate(new), now, out);
        }
    }

    /// Sets or clears the bridge to a peer that is reachable only through a relay. A bridge is a loopback address that
    /// carries datagrams over TCP. It is used while no UDP path works.
    pub fn lead(&mut self, peer: PeerId, to: Option<SocketAddr>) {
        self.peers.get_mut(&peer).into_iter().for_each(|session| session.paths.set_relay(to));
    }

    /// Sets or clears the bridge that is the last resort for a peer that is not relayed.
    pub fn set_fallback(&mut self, peer: PeerId, to: Option<SocketAddr>) {
        self.peers.get_mut(&peer).into_iter().for_each(|session| session.paths.set_fallback(to));
    }

    /// Returns the peers that have no working UDP path and are needed, each with whether a fallback would help.
    pub fn in_need_of_bridge(&self, now: Mono) -> impl Iterator<Item = (PeerId, bool)> {
        let in_need = self.peers.iter().filter(move |(_, session)| session.paths.needs_bridge(now));
        in_need.map(|(peer, session)| (*peer, session.paths.accepts_fallback()))
    }

    /// Returns whether the working path to some peer has the spare port. If not, the caller may replace that port.
    pub fn uses_spare_port(&self) -> bool {
        self.peers.values().any(|session| session.paths.working().is_some_and(|path| path.port == Port::Spare))
    }

    /// Stops sending from the local address in `way`, because this host no longer has that address. Returns the same
    /// remote address without a local one, so that the kernel chooses the source address.
    pub fn leave(&mut self, way: Way) -> Way {
        self.peers.values_mut().for_each(|session| session.paths.leave(way));
        Way::to(way.remote)
    }

    /// Returns the peers that do not respond over UDP, each with its first address. They include the peers that the
    /// fallback reaches.
    pub fn silent(&self) -> impl Iterator<Item = (PeerId, SocketAddr)> {
        let silent = self.peers.iter().filter(|(_, session)| session.paths.is_silent());
        silent.filter_map(|(peer, session)| Some((*peer, session.paths.first_address()?)))
    }

    /// Returns the state of the path to a peer, or `None` if no path is known to work.
    pub fn path(&self, peer: PeerId) -> Option<PathState> {
        let session = self.peers.get(&peer)?;
        let remote = session.paths.working()?.way.remote;
        Some(PathState {
            remote,
            is_fallback: session.paths.is_on_fallback(),
            answers_probes: session.answers_probes(),
            mtu: session.mtu.estimate(),
            kernel_mtu: session.mtu.ceiling(),
            is_mtu_settled: session.mtu.is_settled(),
            overhead: overhead(remote),
        })
    }

    /// Starts a handshake with each peer whose keys are missing or old, so that the first packet need not wait. Peers
    /// that have not responded are tried again. This also gives keys to a peer whose own initiations look like replays
    /// because its clock is behind.
    pub fn greet(&mut self, peers: impl Iterator<Item = PeerId>, now: Mono, out: &mut Outbox) {
        for peer in peers {
            let Some(session) = self.peers.get_mut(&peer) else { continue };
            session.paths.on_needed(now);
            let is_ready = session.paths.working().is_some() && session.peer.has_young_keys(now);
            if !is_ready && !session.peer.is_initiating() {
                self.initiate(peer, Initiate::Regular, now, out);
            }
        }
    }

    /// Makes a peer that does not respond over UDP try all its candidates once, as traffic would.
    pub fn retry_udp(&mut self, peer: PeerId, now: Mono) {
        if let Some(session) = self.peers.get_mut(&peer).filter(|session| session.paths.is_silent()) {
            session.paths.on_traffic(now);
        }
    }

    /// Sends a keepalive if a stateful firewall may have to be kept open for the peer's packets. That is so if
    /// `is_closed` says that the peer cannot connect to this host, and on the spare port, which no operator has opened.
    pub fn keep_open(&mut self, peer: PeerId, is_closed: bool, now: Mono, out: &mut Outbox) {
        let is_needed = |path: Path| !path.is_bridge() && (is_closed || path.port == Port::Spare);
        if let Some(session) = self.peers.get_mut(&peer).filter(|s| s.paths.current().is_some_and(is_needed)) {
            session.seal(now, &[], out);
        }
    }

    /// Starts a new handshake, even if one is in progress. Returns whether the peer has an address.
    pub fn rekey(&mut self, peer: PeerId, now: Mono, out: &mut Outbox) -> bool {
        self.peers.get_mut(&peer).into_iter().for_each(|session| session.paths.on_needed(now));
        self.initiate(peer, Initiate::Regular, now, out).is_some()
    }

    /// Asks the peer for an answer, with a probe if possible and otherwise with a handshake. Returns `None` if the peer
    /// has no address.
    pub fn probe(&mut self, peer: PeerId, now: Mono, out: &mut Outbox) -> Option<Answer> {
        let session = self.peers.get_mut(&peer)?;
        session.on_traffic(now);
        let is_possible = session.answers_probes() && session.paths.working().is_some();
        match is_possible.then(|| session.send_probe(now, out)).flatten() {
            Some(token) => Some(Answer::Token(token)),
            None => self.rekey(peer, now, out).then_some(Answer::Handshake),
        }
    }

    /// Checks now whether the path MTU to a peer has fallen or risen.
    pub fn probe_mtu(&mut self, peer: PeerId, now: Mono, out: &mut Outbox) {
        if let Some(session) = self.peers.get_mut(&peer) {
            session.mtu.recheck(now);
            session.probe_mtu(now, out);
        }
    }

    fn initiate(&mut self, peer: PeerId, due: Initiate, now: Mono, out: &mut Outbox) -> Option<()> {
        let session = self.peers.get_mut(&peer).filter(|session| session.paths.has_candidate())?;
        let path = match due {
            Initiate::Candidate(path) => path,
            Initiate::Regular => {
                session.peer.schedule_retry(now, &mut self.rng);
                session.path_for_initiation(now)?
            }
        };
        let (index, since_1970) =
            (new_index(&mut self.by_index, peer, &mut self.rng), self.since_1970 + now.since_start());
        let initiation =
            session.peer.initiate(now, since_1970, &self.identity, self.local.instance, index, &mut self.rng)?;
        session.send_initiation(path, initiation, out);
        Some(())
    }

    /// Returns the peers that responded to a handshake since the last call, each with its address and tunnel MTU.
    pub fn take_answered(&mut self) -> impl Iterator<Item = (PeerId, SocketAddr, u16)> + '_ {
        let answered = std::mem::take(&mut self.answered);
        answered.into_iter().filter_map(|peer| self.path(peer).map(|path| (peer, path.remote, path.mtu)))
    }

    /// Returns the tokens of the probes that were acknowledged since the last call.
    pub fn take_acknowledged(&mut self) -> Vec<(PeerId, u64)> {
        std::mem::take(&mut self.results.acknowledged)
    }

    /// Tells each session that has a path what the kernel knows about it. `path_mtu` returns the outer MTU towards an
    /// address.
    pub fn measure(&mut self, path_mtu: impl Fn(SocketAddr) -> Option<u32>) {
        self.peers.values_mut().for_each(|session| _ = measure(session, self.ticked_at, &path_mtu));
    }

    /// Does [`Self::measure`] for one peer.
    pub fn measure_one(&mut self, peer: PeerId, path_mtu: impl Fn(SocketAddr) -> Option<u32>) {
        self.peers.get_mut(&peer).and_then(|session| measure(session, self.ticked_at, path_mtu));
    }

    /// Returns the size in bytes above which a packet to the peer that must not be fragmented gets an ICMP error.
    pub fn mtu(&self, peer: PeerId) -> Option<u16> {
        self.peers.get(&peer).map(|session| session.mtu.advertised())
    }

    /// Records that a packet of `len` bytes was refused for its size, which makes it worth probing for a larger MTU.
    pub fn on_too_big(&mut self, peer: PeerId, len: usize) {
        self.peers.get_mut(&peer).into_iter().for_each(|session| session.mtu.on_packet(len));
    }

    /// Sends a packet to a peer, or queues it until the handshake completes. Returns whether the peer has an address.
    pub fn send(&mut self, peer: PeerId, packet: &[u8], now: Mono, out: &mut Outbox) -> bool {
        let Some(session) = self.peers.get_mut(&peer).filter(|s| s.paths.has_candidate()) else { return false };
        session.send(now, packet, &mut self.results, out) || session.peer.is_initiating() || self.rekey(peer, now, out)
    }

    /// Returns when the IP tunnel's next parity timer expires, at which time [`Self::repair`] must be called.
    pub fn parity_due(&self) -> Option<Mono> {
        self.results.parity_due
    }

    /// Sends the parity whose timer has expired, which covers the last packets of a burst.
    pub fn repair(&mut self, now: Mono, out: &mut Outbox) {
        if self.results.parity_due.is_none_or(|due| due > now) {
            return;
        }
        for session in self.peers.values_mut() {
            for parity in session.repair.as_mut().map(|repair| repair.due(now)).unwrap_or_default() {
                self.results.parity_bytes += session.send_parity(now, &parity, out);
            }
        }
        self.results.parity_due = self.peers.values().filter_map(|s| s.repair.as_ref()?.deadline()).min();
    }

    /// Returns the lost packets that were recovered from parity since the last call.
    pub fn take_repaired(&mut self) -> Vec<(PeerId, Vec<u8>)> {
        std::mem::take(&mut self.results.repaired)
    }

    /// Returns the packets that arrived in two fragments since the last call.
    pub fn take_reassembled(&mut self) -> Vec<(PeerId, Vec<u8>)> {
        std::mem::take(&mut self.results.reassembled)
    }

    /// Returns the number of parity bytes sent since the last call.
    pub fn take_parity_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.results.parity_bytes)
    }

    /// Returns what has been exchanged with each peer since the last call. `goes_by_udp` says whether the
    /// datagrams that are sent to a peer's loopback address leave this host as datagrams.
    pub fn take_usage(&mut self, goes_by_udp: impl Fn(PeerId) -> bool) -> UsageByPeer {
        let used = self.peers.iter_mut().map(|(peer, session)| {
            let by_udp = session.paths.current().is_some_and(|path| !path.is_bridge() || goes_by_udp(*peer));
            (*peer, session.usage.take(by_udp))
        });
        used.filter(|(_, usage)| *usage != Usage::default()).collect()
    }

    /// Runs the timers for handshakes, keepalives and probes. Call this four times per second.
    pub fn tick(&mut self, now: Mono, wall: UnixTime, out: &mut Outbox) {
        (self.known_addresses, self.since_1970, self.ticked_at) = (None, wall_at_zero(now, wall), now);
        let due = self.peers.iter_mut().filter_map(|(peer, session)| Some((*peer, session.tick(now, out)?)));
        let due: Vec<_> = due.collect();
        self.by_index.retain(|index, id| self.peers.get(id).is_some_and(|session| session.peer.has_index(*index)));
        due.into_iter().for_each(|(peer, due)| _ = self.initiate(peer, due, now, out));
    }

    /// Does [`Self::receive_on`] for a datagram without an ECN mark at the main port.
    pub fn receive<'a>(&mut self, way: Way, datagram: &'a mut [u8], now: Mono, out: &mut Outbox) -> Received<'a> {
        self.receive_on(Path::main(way), Ecn::NotCapable, datagram, now, out)
    }

    /// Handles a datagram and decrypts it in place. Any other packets that it completes are available from
    /// [`Self::take_reassembled`] and [`Self::take_repaired`].
    pub fn receive_on<'a>(
        &mut self,
        path: Path,
        ecn: Ecn,
        datagram: &'a mut [u8],
        now: Mono,
        out: &mut Outbox,
    ) -> Received<'a> {
        let Some(message) = Message::read(datagram) else { return Received::Refused };
        if let Message::Initiation { sender } | Message::Response { sender, .. } = message {
            let from = path.way.remote;
            match self.cookies.check(now, from, sender, datagram, || self.load.count(now), &mut self.rng) {
                Some(Checked::Passes) if self.has_capacity_for(from.ip()) => {}
                Some(Checked::Unproven(cookie)) => {
                    out.push_alone(path, &cookie);
                    return Received::Handled;
                }
                Some(Checked::Passes) | None => return Received::Refused,
            }
        }
        let handled = match message {
            Message::Data(id) => {
                let Some(&peer) = self.by_index.get(&id.index) else { return Received::Refused };
                let session = self.peers.get_mut(&peer);
                match session.and_then(|session| session.on_data(now, path, id, datagram, &mut self.results, out)) {
                    Some(Some(packet)) => {
                        ecn.apply_to(packet);
                        return Received::Packet(peer, packet);
                    }
                    opened => opened.map(drop),
                }
            }
            Message::Initiation { sender } => self.on_initiation(path, sender, datagram, now, out),
            Message::Response { sender, receiver } => self.on_response(path, (receiver, sender), datagram, now, out),
            Message::Cookie { receiver } => self.on_cookie(path, receiver, datagram, now),
        };
        handled.map_or(Received::Refused, |()| Received::Handled)
    }

    fn has_capacity_for(&mut self, from: IpAddr) -> bool {
        if !self.load.is_high() {
            return true;
        }
        let collect = || self.peers.values().flat_map(|session| session.paths.known_addresses()).collect();
        self.load.admit(from, self.known_addresses.get_or_insert_with(collect).contains(&from))
    }

    /// Responds to a WireGuard handshake initiation at its source address. The session does not roam to that address,
    /// because after a restart the agent cannot detect a replayed initiation.
    fn on_initiation(&mut self, path: Path, sender: u32, datagram: &[u8], now: Mono, out: &mut Outbox) -> Option<()> {
        let initiation = self.identity.read_initiation(datagram, &mut self.rng)?;
        let peer = *self.by_key.get(&initiation.peer)?;
        let session = self.peers.get_mut(&peer).filter(|session| !session.peer.is_replay(&initiation))?;
        if !session.is_from_rival(path, &initiation) {
            let is_extended = initiation.instance().is_some();
            let index = new_index(&mut self.by_index, peer, &mut self.rng);
            let response = session.peer.respond(now, initiation, index, sender)?;
            session.send_response(path, datagram, is_extended, response, out);
        }
        Some(())
    }

    fn on_response(
        &mut self,
        path: Path,
        (index, sender): (u32, u32),
        datagram: &[u8],
        now: Mono,
        out: &mut Outbox,
    ) -> Option<()> {
        let peer = *self.by_index.get(&index)?;
        let session = self.peers.get_mut(&peer)?;
        if session.paths.is_fallback(path) && mac2::would_stay_on_bridge(datagram) {
            session.paths.refuse_fallback();
            return Some(());
        }
        session.peer.take_response(now, index, sender, datagram)?;
        session.on_response(now, path, datagram, &mut self.results, out);
        self.answered.insert(peer);
        Some(())
    }

    fn on_cookie(&mut self, path: Path, index: u32, datagram: &[u8], now: Mono) -> Option<()> {
        let session = self.peers.get_mut(self.by_index.get(&index)?)?;
        session.peer.take_cookie(now, datagram)?;
        session.paths.retry(path);
        Some(())
    }
}

fn new_index(by_index: &mut BTreeMap<u32, PeerId>, peer: PeerId, rng: &mut Rng) -> u32 {
    loop {
        let index = rng.u64() as u32;
        if let Entry::Vacant(free) = by_index.entry(index) {
            free.insert(peer);
            return index;
        }
    }
}

fn measure(session: &mut Session, now: Mono, path_mtu: impl Fn(SocketAddr) -> Option<u32>) -> Option<()> {
    let remote = session.paths.current()?.way.remote;
    let outer = u16::try_from(path_mtu(remote)?).unwrap_or(u16::MAX);
    session.mtu.set_ceiling(now, outer.saturating_sub(overhead(remote)));
    Some(())
}

fn overhead(remote: SocketAddr) -> u16 {
    if remote.is_ipv4() { V4_OVERHEAD_BYTES } else { V6_OVERHEAD_BYTES }
}

fn wall_at_zero(now: Mono, wall: UnixTime) -> Duration {
    Duration::from_millis(wall.as_ms()).saturating_sub(now.since_start())
}
