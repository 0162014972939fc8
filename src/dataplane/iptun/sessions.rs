//! One WireGuard session with each peer: keys, addresses, handshakes. The protocol is `gotatun`'s state machine, which
//! reads the clock itself (a virtual one with the feature `simulation`); everything around it is here and does no I/O.

use super::repair::{MessageId, Repair};
use crate::{
    model::{Mono, PeerId, Rng, SigningKey},
    os::datagram::Way,
    routing::PeerPath,
};
use bytes::BytesMut;
use gotatun::{
    noise::{Tunn, TunnResult, handshake::parse_handshake_anon, index_table::IndexTable, rate_limiter::RateLimiter},
    packet::{Packet, WgData, WgKind},
    tun::MtuWatcher,
    x25519::{PublicKey, StaticSecret},
};
use rand::{SeedableRng, rngs::StdRng};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// Handshake messages of one address a second before it has to prove that it is there (whitepaper §5.3).
const HANDSHAKES_PER_SECOND: u64 = 100;
/// Initiations of all addresses between two ticks: each costs two key agreements before its sender is known.
pub(super) const MAX_INITIATIONS_PER_TICK: u32 = 200;
/// Session numbers of a peer under which it may still send: its eight sessions, and handshakes on their way.
const MAX_NUMBERS_PER_PEER: usize = 16;
/// Header and tag of a data message.
const DATA_OVERHEAD_BYTES: usize = 16 + 16;
/// The same with the headers of IP and UDP.
const V4_OVERHEAD_BYTES: u32 = 20 + 8 + 16 + 16;
const V6_OVERHEAD_BYTES: u32 = 40 + 8 + 16 + 16;
/// IPv6 asks this of every link.
const INNER_MTU_MIN: u16 = 1280;
/// Ticks after which a peer that was asked and not heard counts as silent: 10 s.
pub(super) const SILENT_TICKS: u32 = 40;
/// The end of each handshake message. Receivers read it only where they have asked for a cookie (whitepaper §5.4.4); those
/// that repair lost datagrams say so in it.
const COOKIE_BYTES: usize = 16;
const NO_COOKIE: [u8; COOKIE_BYTES] = [0; COOKIE_BYTES];
const REPAIRS: [u8; COOKIE_BYTES] = *b"arctic repairs 1";

/// A datagram to be sent.
pub struct Outgoing {
    pub way: Way,
    pub datagram: Vec<u8>,
    /// The kernel takes no train of datagrams that it has to cut.
    pub alone: bool,
}

/// What came of a datagram.
#[derive(Debug)]
pub enum Received {
    /// Part of the protocol's own talk.
    Handled,
    Packet(PeerId, BytesMut),
    /// Not of a peer, not authentic, or seen before.
    Refused,
}

struct Session {
    tunn: Tunn,
    key: [u8; 32],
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
    numbers: VecDeque<u32>,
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
}

pub struct Sessions {
    secret: StaticSecret,
    public: PublicKey,
    rng: Rng,
    limiter: Arc<RateLimiter>,
    index: IndexTable,
    mtu: MtuWatcher,
    initiations: u32,
    peers: BTreeMap<PeerId, Session>,
    by_key: BTreeMap<[u8; 32], PeerId>,
    by_number: BTreeMap<u32, PeerId>,
    answered: BTreeSet<PeerId>,
    /// Lost packets that came back.
    repaired: Vec<(PeerId, BytesMut)>,
    parity_bytes: u64,
    /// When parity is to be sent at the earliest, if no packet is.
    parity_due: Option<Mono>,
}

impl Sessions {
    /// `rng` numbers the sessions and spreads the retries; keys come from the system.
    pub fn new(key: &SigningKey, mtu: u16, mut rng: Rng) -> Self {
        let secret = StaticSecret::from(key.x25519_secret().to_bytes());
        let public = PublicKey::from(&secret);
        Self {
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_PER_SECOND)),
            index: IndexTable::from_rng(StdRng::from_seed(rng.bytes())),
            mtu: MtuWatcher::new(mtu),
            initiations: 0,
            peers: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_number: BTreeMap::new(),
            answered: BTreeSet::new(),
            repaired: vec![],
            parity_bytes: 0,
            parity_due: None,
            secret,
            public,
            rng,
        }
    }

    /// Goes by a new list of peers; sessions of peers that are gone, or have another key, end at once.
    pub fn follow(&mut self, peers: &BTreeMap<PeerId, PeerPath>) {
        let is_same = |id: &PeerId, s: &Session| peers.get(id).is_some_and(|path| path.x25519_key.0 == s.key);
        self.peers.retain(|id, session| is_same(id, session));
        let known = &self.peers;
        self.by_key.retain(|key, id| known.get(id).is_some_and(|s| s.key == *key));
        self.by_number.retain(|_, id| known.contains_key(id));
        for (id, path) in peers {
            let session = self.peers.entry(*id).or_insert_with(|| {
                let key = path.x25519_key.0;
                self.by_key.insert(key, *id);
                let (secret, theirs) = (self.secret.clone(), PublicKey::from(key));
                let (index, limiter, rng) = (self.index.clone(), self.limiter.clone(), self.rng.bytes());
                Session {
                    tunn: Tunn::new_with_rng(secret, theirs, None, None, index, limiter, StdRng::from_seed(rng)),
                    key,
                    addresses: vec![],
                    port: path.data_ports.iptun,
                    trying: 0,
                    unanswered: 0,
                    led_by: None,
                    waited: 0,
                    heard: None,
                    numbers: VecDeque::new(),
                    mtu: self.mtu.get(),
                    repair: None,
                }
            });
            session.port = path.data_ports.iptun;
        }
    }

    /// The addresses of a peer, in the order in which they are tried. One that seems to have moved is asked at its new one,
    /// and its answer moves the session.
    pub fn set_addresses(&mut self, peer: PeerId, addresses: Vec<IpAddr>, out: &mut Vec<Outgoing>) {
        if let Some(session) = self.peers.get_mut(&peer)
            && session.addresses != addresses
        {
            let is_new = addresses.first().is_some_and(|first| !session.addresses.contains(first));
            let way = addresses.first().map(|ip| Way::to(SocketAddr::new(*ip, session.port)));
            (session.addresses, session.trying) = (addresses, 0);
            if is_new
                && session.heard.is_some()
                && let Some(initiation) = session.tunn.format_handshake_initiation(true)
            {
                self.emit(peer, initiation.into(), way, out);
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

    /// Begins a session with each peer that has none, so that the first packet finds one. One that did not answer is asked
    /// again.
    pub fn greet(&mut self, peers: impl Iterator<Item = PeerId>, out: &mut Vec<Outgoing>) {
        for peer in peers {
            let Some(session) = self.peers.get_mut(&peer).filter(|s| s.way().is_some()) else { continue };
            if session.heard.is_none()
                && let Some(initiation) = session.tunn.format_handshake_initiation(false)
            {
                self.emit(peer, initiation.into(), None, out);
            }
        }
    }

    /// Begins a new handshake, whatever the state of the old one. Whether the peer has an address.
    pub fn rekey(&mut self, peer: PeerId, out: &mut Vec<Outgoing>) -> bool {
        let Some(session) = self.peers.get_mut(&peer).filter(|s| s.way().is_some()) else { return false };
        if let Some(initiation) = session.tunn.format_handshake_initiation(true) {
            self.emit(peer, initiation.into(), None, out);
        }
        true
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
            session.mtu = inner.clamp(INNER_MTU_MIN, self.mtu.get());
        }
    }

    /// The largest packet that reaches a peer without fragments outside.
    pub fn mtu(&self, peer: PeerId) -> Option<u16> {
        self.peers.get(&peer).map(|session| session.mtu)
    }

    /// Sends a packet to a peer; it waits for the handshake if there is no session. Whether the peer has an address.
    pub fn send(&mut self, peer: PeerId, packet: &[u8], now: Mono, out: &mut Vec<Outgoing>) -> bool {
        let Some(session) = self.peers.get_mut(&peer).filter(|s| s.way().is_some()) else { return false };
        let plain = Packet::from_bytes(BytesMut::from(packet));
        let Some(message) = session.tunn.handle_outgoing_packet(plain, Some(&mut self.mtu)) else { return true };
        let mut parity = None;
        if let (Some(repair), WgKind::Data(data)) = (&mut session.repair, &message)
            && !packet.is_empty()
        {
            parity = repair.sent(now, id_of(data), packet);
            self.parity_due = earlier(self.parity_due, repair.deadline());
        }
        self.emit(peer, message, None, out);
        parity.into_iter().for_each(|parity| self.send_parity(peer, parity, out));
        true
    }

    /// When [`Self::repair`] is to be called.
    pub fn parity_due(&self) -> Option<Mono> {
        self.parity_due
    }

    /// Sends the parity of packets after which no others came.
    pub fn repair(&mut self, now: Mono, out: &mut Vec<Outgoing>) {
        if self.parity_due.is_none_or(|due| due > now) {
            return;
        }
        let due = self.peers.iter_mut().filter_map(|(id, s)| Some((*id, s.repair.as_mut()?.due(now))));
        let due: Vec<_> = due.filter(|(_, parity)| !parity.is_empty()).collect();
        for (peer, parity) in due {
            parity.into_iter().for_each(|parity| self.send_parity(peer, parity, out));
        }
        self.parity_due = self.peers.values().filter_map(|s| s.repair.as_ref()?.deadline()).min();
    }

    fn send_parity(&mut self, peer: PeerId, parity: Vec<u8>, out: &mut Vec<Outgoing>) {
        let Some(session) = self.peers.get_mut(&peer) else { return };
        let (Some(repair), Ok(message)) = (&mut session.repair, session.tunn.encapsulate_with_session(own(&parity)))
        else {
            return;
        };
        // Under new keys nobody knows the numbers of the old ones.
        if repair.goes_with(id_of(&message)) {
            self.parity_bytes += parity.len() as u64;
            self.emit(peer, message.into(), None, out);
        }
    }

    /// Packets that were lost and have come back.
    pub fn take_repaired(&mut self) -> Vec<(PeerId, BytesMut)> {
        std::mem::take(&mut self.repaired)
    }

    /// Bytes of parity that were sent since this was asked last.
    pub fn take_parity_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.parity_bytes)
    }

    /// What time asks for: retries, new keys, keepalives. To be called several times a second.
    pub fn tick(&mut self, out: &mut Vec<Outgoing>) {
        self.initiations = 0;
        self.limiter.try_reset_count();
        let ids: Vec<_> = self.peers.keys().copied().collect();
        for id in ids {
            let Some(session) = self.peers.get_mut(&id) else { continue };
            if session.unanswered > 0 && session.heard.is_none() {
                session.waited = session.waited.saturating_add(1);
            }
            let due = session.tunn.update_timers();
            // An error says that there is no session any more; the next packet begins one.
            if let Ok(Some(message)) = due {
                self.emit(id, message, None, out);
            }
        }
    }

    /// Lost packets that come back with it are for [`Self::take_repaired`].
    pub fn receive(&mut self, way: Way, datagram: &[u8], now: Mono, out: &mut Vec<Outgoing>) -> Received {
        let message = match self.limiter.verify_packet(way.remote, Packet::from_bytes(BytesMut::from(datagram))) {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                out.push(Outgoing { way, datagram: bytes_of(cookie), alone: true });
                return Received::Handled;
            }
            Err(_) => return Received::Refused,
        };
        let initiation = matches!(message, WgKind::HandshakeInit(_));
        let response = matches!(message, WgKind::HandshakeResp(_));
        self.initiations += u32::from(initiation);
        if initiation && self.initiations > MAX_INITIATIONS_PER_TICK {
            return Received::Refused;
        }
        let Some(peer) = self.sender(&message) else { return Received::Refused };
        let Some(session) = self.peers.get_mut(&peer) else { return Received::Refused };
        let had_session = session.tunn.has_active_session();
        let place = if let WgKind::Data(data) = &message { Some(id_of(data)) } else { None };
        match session.tunn.handle_incoming_packet(message) {
            TunnResult::Done => Received::Handled,
            TunnResult::Err(_) => Received::Refused,
            TunnResult::WriteToNetwork(answer) => {
                // An initiation may be an old one to an agent that was restarted: it is answered, and moves nothing.
                if !initiation {
                    session.heard_from(way);
                }
                session.heed(datagram);
                if response {
                    self.answered.insert(peer);
                }
                self.emit(peer, answer, Some(way), out);
                if !initiation {
                    self.flush(peer, out);
                }
                Received::Handled
            }
            TunnResult::WriteToTunnel(packet) => {
                session.heard_from(way);
                if !had_session {
                    self.flush(peer, out);
                }
                let packet: BytesMut = Packet::into_bytes(packet).buf_mut().split();
                if self.is_delivered(peer, place, &packet, now, out) {
                    Received::Packet(peer, packet)
                } else {
                    Received::Handled
                }
            }
        }
    }

    /// Whether a message is a packet, and comes for the first time.
    fn is_delivered(
        &mut self,
        peer: PeerId,
        place: Option<MessageId>,
        message: &[u8],
        now: Mono,
        out: &mut Vec<Outgoing>,
    ) -> bool {
        let Some(session) = self.peers.get_mut(&peer) else { return false };
        let (Some(repair), Some(place)) = (&mut session.repair, place) else { return !message.is_empty() };
        let mut solved = vec![];
        let is_packet = repair.arrived(now, place, message, &mut solved);
        self.repaired.extend(solved.iter().map(|packet| (peer, BytesMut::from(&packet[..]))));
        if is_packet
            && let Some(report) = repair.report(now)
            && let Ok(message) = session.tunn.encapsulate_with_session(own(&report))
        {
            self.emit(peer, message.into(), None, out);
        }
        is_packet
    }

    fn sender(&self, message: &WgKind) -> Option<PeerId> {
        let number = match message {
            WgKind::HandshakeInit(initiation) => {
                let half = parse_handshake_anon(&self.secret, &self.public, initiation).ok()?;
                return self.by_key.get(&half.peer_static_public).copied();
            }
            WgKind::HandshakeResp(response) => response.receiver_idx.get(),
            WgKind::CookieReply(cookie) => cookie.receiver_idx.get(),
            WgKind::Data(data) => data.header.receiver_idx.get(),
        };
        self.by_number.get(&number).copied()
    }

    /// Packets that waited for the handshake.
    fn flush(&mut self, peer: PeerId, out: &mut Vec<Outgoing>) {
        let Some(session) = self.peers.get_mut(&peer).filter(|s| s.tunn.has_active_session()) else { return };
        let waiting: Vec<_> = session.tunn.get_queued_packets(&mut self.mtu).collect();
        for message in waiting {
            self.emit(peer, message, None, out);
        }
    }

    /// `answer_to`: a handshake is answered where it came from.
    fn emit(&mut self, peer: PeerId, mut message: WgKind, answer_to: Option<Way>, out: &mut Vec<Outgoing>) {
        let Some(session) = self.peers.get_mut(&peer) else { return };
        let handshake = match &mut message {
            WgKind::HandshakeInit(initiation) => {
                session.initiating();
                Some((initiation.sender_idx.get(), &mut initiation.mac2, true))
            }
            WgKind::HandshakeResp(response) => {
                // Who did not say it is answered as ever.
                let peer_knows = session.repair.as_ref().is_some_and(|repair| repair.peer_knows);
                Some((response.sender_idx.get(), &mut response.mac2, peer_knows))
            }
            WgKind::CookieReply(_) | WgKind::Data(_) => None,
        };
        // The number under which this agent wants to be answered.
        if let Some((number, cookie, tells)) = handshake {
            if tells && *cookie == NO_COOKIE {
                *cookie = REPAIRS;
            }
            self.by_number.insert(number, peer);
            session.numbers.push_back(number);
            if session.numbers.len() > MAX_NUMBERS_PER_PEER
                && let Some(oldest) = session.numbers.pop_front()
            {
                self.by_number.remove(&oldest);
            }
        }
        let datagram = bytes_of(message);
        if let Some(way) = answer_to.or_else(|| session.way()) {
            let alone = datagram.len() > usize::from(session.mtu) + DATA_OVERHEAD_BYTES;
            out.push(Outgoing { way, datagram, alone });
        }
    }
}

fn earlier(a: Option<Mono>, b: Option<Mono>) -> Option<Mono> {
    a.into_iter().chain(b).min()
}

fn id_of(data: &WgData) -> MessageId {
    MessageId { session: data.header.receiver_idx.get(), number: data.header.counter.get() }
}

/// A message of our own, which is no IP packet and is not padded.
fn own(message: &[u8]) -> Packet {
    Packet::from_bytes(BytesMut::from(message))
}

fn bytes_of(message: WgKind) -> Vec<u8> {
    Packet::from(message).to_vec()
}
