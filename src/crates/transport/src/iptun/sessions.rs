//! One WireGuard session with each peer: its addresses, what waits for its keys, and repair. Does no I/O.

use super::{
    outbox::Outbox,
    repair::Repair,
    wireguard::{Checked, CookieChecker, DATA_OVERHEAD_BYTES, Due, Identity, MAC_BYTES, Message, MessageId, Peer},
};
use crate::{Way, noise::StaticKey};
use arctic_core::{
    model::{Mono, PeerId, Rng, SigningKey, UnixTime},
    routing::PeerPath,
};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// Initiations of all addresses between two ticks: each costs two key agreements before its sender is known.
pub(super) const MAX_INITIATIONS_PER_TICK: u32 = 200;
/// Packets that wait for the keys of one peer; further ones are dropped.
const WAITING_MAX: usize = 256;
/// Packets are filled up to a multiple of this (whitepaper §5.4.6).
const PADDED_TO: usize = 16;
/// Around a packet: IP, UDP, and header and tag of a data message.
const V4_OVERHEAD_BYTES: u32 = 20 + 8 + 16 + 16;
const V6_OVERHEAD_BYTES: u32 = 40 + 8 + 16 + 16;
/// IPv6 asks this of every link.
const INNER_MTU_MIN: u16 = 1280;
/// Ticks after which a peer that was asked and not heard counts as silent: 10 s.
pub(super) const SILENT_TICKS: u32 = 40;
/// In place of the second mac, which ends each handshake message. Receivers read it only where they have asked for a cookie
/// (whitepaper §5.4.4); those that repair lost datagrams say so in it.
const NO_COOKIE: [u8; MAC_BYTES] = [0; MAC_BYTES];
const REPAIRS: [u8; MAC_BYTES] = *b"arctic repairs 1";

/// What came of a datagram.
#[derive(Debug)]
pub enum Received<'a> {
    /// Part of the protocol's own talk.
    Handled,
    /// With zeros behind it.
    Packet(PeerId, &'a mut [u8]),
    /// Not of a peer, not authentic, or seen before.
    Refused,
}

struct Session {
    peer: Peer,
    waiting: Vec<Vec<u8>>,
    /// The peer's addresses in the order in which they are tried.
    addresses: Vec<IpAddr>,
    port: u16,
    /// Of `addresses`, the one that is tried now.
    trying: usize,
    /// Initiations since the peer was last heard.
    unanswered: u32,
    /// Takes datagrams where none of the addresses does.
    led_by: Option<SocketAddr>,
    /// Ticks since it was asked, as long as it is not heard. Initiations do not tell: one of its own ends ours, also where
    /// our answers do not reach it.
    waited: u32,
    /// Whence authentic datagrams came last.
    heard: Option<Way>,
    mtu: u16,
    /// None: the peer never said that it knows this.
    repair: Option<Box<Repair>>,
}

impl Session {
    /// Where datagrams go now.
    fn way(&self) -> Option<Way> {
        let configured = || self.addresses.get(self.trying % self.addresses.len().max(1)).copied();
        let led = self.led_by.map(Way::to);
        self.heard.or(led).or_else(|| Some(Way::to(SocketAddr::new(configured()?, self.port))))
    }

    fn heard_from(&mut self, way: Way) {
        self.heard = Some(way);
        (self.unanswered, self.waited) = (0, 0);
    }

    /// What a handshake message says of the peer; one with a cookie says nothing.
    fn heed(&mut self, handshake: &[u8]) {
        match (handshake.last_chunk(), &mut self.repair) {
            (Some(&REPAIRS), repair) => repair.get_or_insert_default().peer_knows = true,
            (Some(&NO_COOKIE), Some(repair)) => repair.peer_knows = false,
            _ => {}
        }
    }

    /// A second initiation without an answer goes to an address from the list, a third to the next one.
    fn initiating(&mut self) {
        if self.unanswered > 0 && !self.addresses.is_empty() && self.heard.take().is_none() {
            self.trying = (self.trying + 1) % self.addresses.len();
        }
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Nothing without keys. `padded`: with zeros up to so many bytes.
    fn seal(&mut self, now: Mono, payload: &[u8], padded: usize, out: &mut Outbox) -> Option<MessageId> {
        let uncut_max = usize::from(self.mtu) + DATA_OVERHEAD_BYTES;
        out.push(self.way()?, uncut_max, |bytes| self.peer.seal(now, payload, padded, bytes))
    }

    fn seal_packet(&mut self, now: Mono, packet: &[u8], out: &mut Outbox) -> Option<MessageId> {
        self.seal(now, packet, packet.len().next_multiple_of(PADDED_TO).min(self.mtu.into()), out)
    }

    /// Bytes that left: under new keys nobody knows the numbers of the old ones.
    fn send_parity(&mut self, now: Mono, parity: &[u8], out: &mut Outbox) -> u64 {
        let next = self.peer.next_message(now).zip(self.repair.as_mut());
        let leaves = next.is_some_and(|(id, repair)| repair.goes_with(id)) && self.seal(now, parity, 0, out).is_some();
        if leaves { parity.len() as u64 } else { 0 }
    }

    fn send_waiting(&mut self, now: Mono, out: &mut Outbox) {
        for packet in std::mem::take(&mut self.waiting) {
            self.seal_packet(now, &packet, out);
        }
    }
}

pub struct Sessions {
    identity: Identity,
    cookies: CookieChecker,
    rng: Rng,
    /// The wall clock at zero of the other one.
    since_1970: Duration,
    mtu: u16,
    initiations: u32,
    peers: BTreeMap<PeerId, Session>,
    by_key: BTreeMap<StaticKey, PeerId>,
    /// Whose handshakes and keys our indices name, or did at the last tick.
    by_index: BTreeMap<u32, PeerId>,
    answered: BTreeSet<PeerId>,
    /// Lost packets that came back.
    repaired: Vec<(PeerId, Vec<u8>)>,
    parity_bytes: u64,
    /// When parity is to be sent at the earliest, if no packet is.
    parity_due: Option<Mono>,
}

impl Sessions {
    /// `rng` has to be from a good source: keys come of it.
    pub fn new(key: &SigningKey, mtu: u16, rng: Rng, now: Mono, wall: UnixTime) -> Self {
        Self {
            identity: Identity::new(key.x25519_secret()),
            cookies: CookieChecker::new(&key.x25519_public().0),
            rng,
            since_1970: wall_at_zero(now, wall),
            mtu,
            initiations: 0,
            peers: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_index: BTreeMap::new(),
            answered: BTreeSet::new(),
            repaired: vec![],
            parity_bytes: 0,
            parity_due: None,
        }
    }

    /// Goes by a new list of peers; sessions of peers that are gone, or have another key, end at once.
    pub fn follow(&mut self, peers: &BTreeMap<PeerId, PeerPath>) {
        let is_same = |id: &PeerId, s: &Session| peers.get(id).is_some_and(|path| path.x25519_key.0 == s.peer.key);
        self.peers.retain(|id, session| is_same(id, session));
        let known = &self.peers;
        self.by_key.retain(|key, id| known.get(id).is_some_and(|s| s.peer.key == *key));
        for (id, path) in peers {
            let session = self.peers.entry(*id).or_insert_with(|| {
                let key = path.x25519_key.0;
                self.by_key.insert(key, *id);
                Session {
                    peer: Peer::new(key),
                    waiting: vec![],
                    addresses: vec![],
                    port: path.data_ports.iptun,
                    trying: 0,
                    unanswered: 0,
                    led_by: None,
                    waited: 0,
                    heard: None,
                    mtu: self.mtu,
                    repair: None,
                }
            });
            session.port = path.data_ports.iptun;
        }
    }

    /// The addresses of a peer, in the order in which they are tried. One that seems to have moved is asked at its new one,
    /// and its answer moves the session.
    pub fn set_addresses(&mut self, peer: PeerId, addresses: Vec<IpAddr>, now: Mono, out: &mut Outbox) {
        if let Some(session) = self.peers.get_mut(&peer)
            && session.addresses != addresses
        {
            let is_new = addresses.first().is_some_and(|first| !session.addresses.contains(first));
            let way = addresses.first().map(|ip| Way::to(SocketAddr::new(*ip, session.port)));
            (session.addresses, session.trying) = (addresses, 0);
            if is_new && session.heard.is_some() {
                self.initiate(peer, way, now, out);
            }
        }
    }

    /// Where datagrams for a peer go while nothing is heard of it, instead of its addresses.
    pub fn lead(&mut self, peer: PeerId, to: Option<SocketAddr>) {
        if let Some(session) = self.peers.get_mut(&peer) {
            session.led_by = to;
        }
    }

    /// The kernel sends nothing more from the address by which a way began, which is no longer this host's: from now on
    /// it chooses one. The way that is left.
    pub fn leave(&mut self, way: Way) -> Way {
        let left = Way::to(way.remote);
        self.peers.values_mut().filter(|s| s.heard == Some(way)).for_each(|s| s.heard = Some(left));
        left
    }

    /// Peers that do not answer, with the address that is tried first.
    pub fn silent(&self) -> impl Iterator<Item = (PeerId, SocketAddr)> {
        let silent = self.peers.iter().filter(|(_, session)| session.waited >= SILENT_TICKS);
        silent.filter_map(|(peer, s)| Some((*peer, SocketAddr::new(*s.addresses.first()?, s.port))))
    }

    /// Begins a handshake with each peer that has no keys or old ones, so that the first packet finds some. One that did not
    /// answer is asked again. So a peer whose initiations look old, as its clock is behind, gets keys too.
    pub fn greet(&mut self, peers: impl Iterator<Item = PeerId>, now: Mono, out: &mut Outbox) {
        for peer in peers {
            let Some(session) = self.peers.get(&peer).filter(|s| !s.peer.is_initiating()) else { continue };
            if session.heard.is_none() || !session.peer.has_young_keys(now) {
                self.initiate(peer, None, now, out);
            }
        }
    }

    /// Begins a new handshake, whatever the state of the old one. Whether the peer has an address.
    pub fn rekey(&mut self, peer: PeerId, now: Mono, out: &mut Outbox) -> bool {
        self.initiate(peer, None, now, out).is_some()
    }

    /// `to`: instead of where its datagrams go now.
    fn initiate(&mut self, peer: PeerId, to: Option<Way>, now: Mono, out: &mut Outbox) -> Option<()> {
        self.peers.get(&peer)?.way()?;
        let index = self.new_index(peer);
        let session = self.peers.get_mut(&peer)?;
        let since_1970 = self.since_1970 + now.since_start();
        let mut initiation = session.peer.initiate(now, since_1970, &self.identity, index, &mut self.rng)?;
        session.initiating();
        tell_of_repair(&mut initiation);
        out.push_alone(to.or(session.way())?, &initiation);
        Some(())
    }

    fn new_index(&mut self, peer: PeerId) -> u32 {
        loop {
            let index = self.rng.u64() as u32;
            if let Entry::Vacant(free) = self.by_index.entry(index) {
                free.insert(peer);
                return index;
            }
        }
    }

    /// Peers that have answered a handshake since this was asked last, and where they are.
    pub fn take_answered(&mut self) -> impl Iterator<Item = (PeerId, SocketAddr, u16)> + '_ {
        let answered = std::mem::take(&mut self.answered);
        answered.into_iter().filter_map(|peer| {
            let session = self.peers.get(&peer)?;
            Some((peer, session.heard?.remote, session.mtu))
        })
    }

    /// The largest packet for each peer that was heard, by the largest one that `path_mtu` says its way takes.
    pub fn measure(&mut self, path_mtu: impl Fn(SocketAddr) -> Option<u32>) {
        for session in self.peers.values_mut() {
            let Some(way) = session.heard else { continue };
            let headers = if way.remote.is_ipv4() { V4_OVERHEAD_BYTES } else { V6_OVERHEAD_BYTES };
            let Some(outer) = path_mtu(way.remote) else { continue };
            let inner = u16::try_from(outer.saturating_sub(headers)).unwrap_or(u16::MAX);
            session.mtu = inner.clamp(INNER_MTU_MIN, self.mtu);
        }
    }

    /// The largest packet that reaches a peer without fragments outside.
    pub fn mtu(&self, peer: PeerId) -> Option<u16> {
        self.peers.get(&peer).map(|session| session.mtu)
    }

    /// Sends a packet to a peer; it waits for the handshake if there is no session. Whether the peer has an address.
    pub fn send(&mut self, peer: PeerId, packet: &[u8], now: Mono, out: &mut Outbox) -> bool {
        let Some(session) = self.peers.get_mut(&peer).filter(|s| s.way().is_some()) else { return false };
        let Some(id) = session.seal_packet(now, packet, out) else {
            if session.waiting.len() < WAITING_MAX {
                session.waiting.push(packet.to_vec());
            }
            return session.peer.is_initiating() || self.rekey(peer, now, out);
        };
        if let Some(repair) = session.repair.as_mut().filter(|_| !packet.is_empty()) {
            let parity = repair.sent(now, id, packet);
            self.parity_due = earlier(self.parity_due, repair.deadline());
            self.parity_bytes += parity.map_or(0, |parity| session.send_parity(now, &parity, out));
        }
        true
    }

    /// When [`Self::repair`] is to be called.
    pub fn parity_due(&self) -> Option<Mono> {
        self.parity_due
    }

    /// Sends the parity of packets after which no others came.
    pub fn repair(&mut self, now: Mono, out: &mut Outbox) {
        if self.parity_due.is_none_or(|due| due > now) {
            return;
        }
        for session in self.peers.values_mut() {
            for parity in session.repair.as_mut().map(|repair| repair.due(now)).unwrap_or_default() {
                self.parity_bytes += session.send_parity(now, &parity, out);
            }
        }
        self.parity_due = self.peers.values().filter_map(|s| s.repair.as_ref()?.deadline()).min();
    }

    /// Packets that were lost and have come back.
    pub fn take_repaired(&mut self) -> Vec<(PeerId, Vec<u8>)> {
        std::mem::take(&mut self.repaired)
    }

    /// Bytes of parity that were sent since this was asked last.
    pub fn take_parity_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.parity_bytes)
    }

    /// What time asks for: retries, new keys, keepalives. To be called several times a second.
    pub fn tick(&mut self, now: Mono, wall: UnixTime, out: &mut Outbox) {
        (self.initiations, self.since_1970) = (0, wall_at_zero(now, wall));
        let mut initiating = vec![];
        for (id, session) in &mut self.peers {
            if session.unanswered > 0 && session.heard.is_none() {
                session.waited = session.waited.saturating_add(1);
            }
            match session.peer.tick(now) {
                Some(Due::Initiation) => initiating.push(*id),
                Some(Due::Keepalive) => _ = session.seal(now, &[], 0, out),
                None => {}
            }
            if !session.peer.is_initiating() {
                session.waiting = vec![];
            }
        }
        self.by_index.retain(|index, id| self.peers.get(id).is_some_and(|session| session.peer.has_index(*index)));
        initiating.into_iter().for_each(|peer| _ = self.initiate(peer, None, now, out));
    }

    /// Opens it in its place. Lost packets that come back with it are for [`Self::take_repaired`].
    pub fn receive<'a>(&mut self, way: Way, datagram: &'a mut [u8], now: Mono, out: &mut Outbox) -> Received<'a> {
        let Some(message) = Message::read(datagram) else { return Received::Refused };
        if let Message::Initiation { sender } | Message::Response { sender, .. } = message {
            match self.cookies.check(now, way.remote, sender, datagram, &mut self.rng) {
                Some(Checked::Passes) => {}
                Some(Checked::Unproven(cookie)) => {
                    out.push_alone(way, &cookie);
                    return Received::Handled;
                }
                None => return Received::Refused,
            }
        }
        let handled = match message {
            Message::Data(id) => return self.on_data(way, id, datagram, now, out).unwrap_or(Received::Refused),
            Message::Initiation { sender } => self.on_initiation(way, sender, datagram, now, out),
            Message::Response { sender, receiver } => self.on_response(way, (receiver, sender), datagram, now, out),
            Message::Cookie { receiver } => self.on_cookie(receiver, datagram, now),
        };
        handled.map_or(Received::Refused, |()| Received::Handled)
    }

    /// It may be an old one to an agent that was restarted: it is answered where it came from, and moves nothing.
    fn on_initiation(&mut self, way: Way, sender: u32, datagram: &[u8], now: Mono, out: &mut Outbox) -> Option<()> {
        if self.initiations >= MAX_INITIATIONS_PER_TICK {
            return None;
        }
        self.initiations += 1;
        let initiation = self.identity.read_initiation(datagram, &mut self.rng)?;
        let peer = *self.by_key.get(&initiation.peer)?;
        let index = self.new_index(peer);
        let session = self.peers.get_mut(&peer)?;
        let mut response = session.peer.respond(now, initiation, index, sender)?;
        session.heed(datagram);
        // Who did not say it is answered as ever.
        if session.repair.as_ref().is_some_and(|repair| repair.peer_knows) {
            tell_of_repair(&mut response);
        }
        out.push_alone(way, &response);
        Some(())
    }

    fn on_response(
        &mut self,
        way: Way,
        (index, sender): (u32, u32),
        datagram: &[u8],
        now: Mono,
        out: &mut Outbox,
    ) -> Option<()> {
        let peer = *self.by_index.get(&index)?;
        let session = self.peers.get_mut(&peer)?;
        session.peer.take_response(now, index, sender, datagram)?;
        session.heard_from(way);
        session.heed(datagram);
        self.answered.insert(peer);
        session.seal(now, &[], 0, out);
        session.send_waiting(now, out);
        Some(())
    }

    fn on_cookie(&mut self, index: u32, datagram: &[u8], now: Mono) -> Option<()> {
        self.peers.get_mut(self.by_index.get(&index)?)?.peer.take_cookie(now, datagram)
    }

    fn on_data<'a>(
        &mut self,
        way: Way,
        id: MessageId,
        datagram: &'a mut [u8],
        now: Mono,
        out: &mut Outbox,
    ) -> Option<Received<'a>> {
        let peer = *self.by_index.get(&id.index)?;
        let session = self.peers.get_mut(&peer)?;
        let payload = session.peer.open(now, id, datagram)?;
        session.heard_from(way);
        session.send_waiting(now, out);
        let mut is_packet = !payload.is_empty();
        if let Some(repair) = &mut session.repair {
            let mut solved = vec![];
            is_packet = repair.arrived(now, id, payload, &mut solved);
            self.repaired.extend(solved.into_iter().map(|packet| (peer, packet)));
            if is_packet && let Some(report) = repair.report(now) {
                session.seal(now, &report, 0, out);
            }
        }
        Some(if is_packet { Received::Packet(peer, payload) } else { Received::Handled })
    }
}

fn earlier(a: Option<Mono>, b: Option<Mono>) -> Option<Mono> {
    a.into_iter().chain(b).min()
}

fn wall_at_zero(now: Mono, wall: UnixTime) -> Duration {
    Duration::from_millis(wall.as_ms()).saturating_sub(now.since_start())
}

fn tell_of_repair(handshake: &mut [u8]) {
    if let Some(cookie @ &mut NO_COOKIE) = handshake.last_chunk_mut() {
        *cookie = REPAIRS;
    }
}
