//! Chooses the path to one peer, and searches for another while the current one is dead or only second best.
//!
//! A search sends handshake initiations, because every release answers them, even after a restart. Packets stay on the
//! old path until a new one has carried a handshake in both directions.

use crate::handshake_filter::HandshakeFilter;
use arctic_core::model::Mono;
use arctic_transport::Way;
use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The number of timer ticks (10 s in total) without a working UDP path after which a peer counts as unresponsive.
pub(super) const SILENT_TICKS: u32 = 40;
/// How long a search goes on after the peer was last needed.
const NEEDED_FOR: Duration = Duration::from_secs(90);
/// How long a new search tries every candidate even without traffic.
const EAGER_FOR: Duration = Duration::from_secs(10);
/// How long a search runs before it asks for a bridge, and before it tries the spare port.
const BRIDGE_AFTER: Duration = Duration::from_millis(500);
const SPARE_PORT_AFTER: Duration = Duration::from_secs(2);
/// The pause between two rounds of a new search, and of an older one while traffic waits.
const EAGER_PAUSE: Duration = Duration::from_secs(1);
const WAITING_PAUSE: Duration = Duration::from_secs(2);
/// The pause between two attempts to leave a bridge that carries traffic, and one that is idle.
const BUSY_BRIDGE_PAUSE: Duration = Duration::from_secs(5);
const IDLE_BRIDGE_PAUSE: Duration = Duration::from_secs(120);
/// The pause between two attempts to leave the spare port. It lets a NAT's bad entry for the main port expire.
const SPARE_PORT_PAUSE: Duration = Duration::from_secs(300);
/// Of the initiations that are sent one at a time, one in this many leaves from the spare port.
const SPARE_PORT_TURN: usize = 4;
/// How long a search tries only the bridge, if a firewall seems to pass only handshakes.
const BRIDGE_ALONE: Duration = Duration::from_secs(3);

/// The local UDP port of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// The tunnel's configured port.
    Main,
    /// A random port, for when a middlebox holds a bad entry for the main one.
    Spare,
}

/// The addresses and the local port of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    pub way: Way,
    pub port: Port,
}

/// The kinds of path, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Direct,
    SparePort,
    Bridge,
}

impl Path {
    pub fn main(way: Way) -> Self {
        Self { way, port: Port::Main }
    }

    /// Returns whether the path leads to a bridge, which is a port of this host that carries datagrams over TCP.
    pub fn is_bridge(&self) -> bool {
        self.way.remote.ip().is_loopback()
    }

    fn kind(&self) -> Kind {
        match self.port {
            _ if self.is_bridge() => Kind::Bridge,
            Port::Main => Kind::Direct,
            Port::Spare => Kind::SparePort,
        }
    }

    /// Returns whether the two paths probably cross the same links.
    fn shares_route_with(&self, other: &Self) -> bool {
        let is_same_source = self.way.local.zip(other.way.local).is_none_or(|(one, other)| one == other);
        is_same_source && self.way.remote.ip() == other.way.remote.ip()
    }
}

/// What an authentic message proves about the path by which it came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// The peer's messages arrive.
    Inbound,
    /// The peer has answered.
    Answer,
    /// The peer has responded to a handshake, possibly one of several that this end has begun on different paths.
    Response,
    /// The peer has completed a handshake, and has chosen this path.
    Choice,
}

struct Search {
    since: Mono,
    round: VecDeque<Path>,
    round_at: Mono,
    /// Whether there was traffic since the last round began.
    has_traffic: bool,
}

#[derive(Default)]
pub(super) struct Paths {
    /// The peer's addresses in the order in which they are tried.
    addresses: Vec<IpAddr>,
    pub port: u16,
    /// The bridge to a peer that is known to be reachable only through a relay.
    relay: Option<SocketAddr>,
    /// The bridge that is the last resort for any other peer.
    fallback: Option<SocketAddr>,
    refuses_fallback: bool,
    /// The path that packets take. It is kept while it is dead, because it may recover.
    current: Option<Path>,
    is_up: bool,
    filter: HandshakeFilter,
    /// The peer's last address on a UDP path. For a peer behind NAT, no other address may work.
    last_direct: Option<SocketAddr>,
    search: Option<Search>,
    /// The number of initiations that were sent one at a time, which selects the next candidate.
    turn: usize,
    needed_at: Option<Mono>,
    silent_ticks: u32,
}

impl Paths {
    pub fn current(&self) -> Option<Path> {
        self.current
    }

    /// Returns the current path unless it is dead.
    pub fn working(&self) -> Option<Path> {
        self.current.filter(|_| self.is_up)
    }

    pub fn has_candidate(&self) -> bool {
        self.current.is_some() || !self.addresses.is_empty() || self.bridge().is_some()
    }

    /// Returns the addresses from which the peer is expected to send.
    pub fn known_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let heard = self.last_direct.into_iter().chain(self.current.map(|path| path.way.remote));
        self.addresses.iter().copied().chain(heard.map(|remote| remote.ip()))
    }

    /// Returns whether `remote` is the peer's socket on the current path or at one of its endpoints.
    pub fn is_of_peer(&self, remote: SocketAddr) -> bool {
        let is_endpoint = remote.port() == self.port && self.addresses.contains(&remote.ip());
        is_endpoint || self.current.is_some_and(|path| path.way.remote == remote)
    }

    pub fn first_address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(*self.addresses.first()?, self.port))
    }

    /// Returns whether the current path is a bridge although the peer should be reachable over UDP.
    pub fn is_on_fallback(&self) -> bool {
        self.relay.is_none() && self.working().is_some_and(|path| path.is_bridge())
    }

    /// Returns whether UDP has not worked for a while. A working relay is the regular path to its peer.
    pub fn is_silent(&self) -> bool {
        self.silent_ticks >= SILENT_TICKS && (!self.is_up || self.is_on_fallback())
    }

    pub fn needs_bridge(&self, now: Mono) -> bool {
        let is_overdue = |search: &Search| self.is_up || now - search.since >= BRIDGE_AFTER;
        !self.has_udp() && self.search.as_ref().is_some_and(is_overdue)
    }

    pub fn accepts_fallback(&self) -> bool {
        !self.refuses_fallback
    }

    pub fn is_fallback(&self, path: Path) -> bool {
        self.relay.is_none() && self.fallback == Some(path.way.remote)
    }

    /// Does without the fallback until some other path has worked.
    pub fn refuse_fallback(&mut self) {
        self.refuses_fallback = true;
    }

    /// Sets the peer's addresses, and returns the first one if it is new.
    pub fn set_addresses(&mut self, addresses: Vec<IpAddr>) -> Option<Path> {
        if self.addresses == addresses {
            return None;
        }
        let is_new = addresses.first().is_some_and(|first| !self.addresses.contains(first));
        (self.addresses, self.turn) = (addresses, 0);
        self.first_address().filter(|_| is_new).map(|remote| Path::main(Way::to(remote)))
    }

    pub fn set_relay(&mut self, relay: Option<SocketAddr>) {
        if std::mem::replace(&mut self.relay, relay) != relay {
            self.try_bridge();
        }
    }

    pub fn set_fallback(&mut self, fallback: Option<SocketAddr>) {
        if std::mem::replace(&mut self.fallback, fallback) != fallback {
            self.try_bridge();
        }
    }

    /// Lets the kernel choose the source address instead of the one in `way`.
    pub fn leave(&mut self, way: Way) {
        self.current.iter_mut().filter(|path| path.way == way).for_each(|path| path.way.local = None);
    }

    /// Records that the peer is needed, and searches if its path is not the best one.
    pub fn on_needed(&mut self, now: Mono) {
        self.needed_at = Some(now);
        if self.search.is_none() && self.working().is_none_or(|path| path.kind() != Kind::Direct) {
            self.start_search(now);
        }
    }

    pub fn on_traffic(&mut self, now: Mono) {
        self.on_needed(now);
        self.search.iter_mut().for_each(|search| search.has_traffic = true);
    }

    pub fn on_dead(&mut self, now: Mono) {
        if std::mem::take(&mut self.is_up) {
            self.filter.on_udp_down(now);
            self.turn = 0;
            self.start_search(now);
        }
    }

    /// Follows an authentic message. Returns whether packets now take other links than before.
    ///
    /// Only a handshake changes the kind of path. Otherwise the packets that are still under way on the old path would
    /// pull the two ends back and forth.
    pub fn on_message(&mut self, now: Mono, path: Path, evidence: Evidence) -> bool {
        let before = self.current;
        if before == Some(path) && self.is_up {
            return false;
        }
        let follows = before.is_none_or(|before| match evidence {
            Evidence::Inbound | Evidence::Answer => path.kind() == before.kind(),
            Evidence::Response => path.kind() <= before.kind() || !self.is_up,
            Evidence::Choice => true,
        });
        if !follows {
            return false;
        }
        let was = self.working().map(|path| path.kind());
        self.current = Some(path);
        self.is_up |= evidence != Evidence::Inbound;
        if !path.is_bridge() {
            self.last_direct = Some(path.way.remote);
        }
        if self.is_up && was != Some(path.kind()) {
            self.on_new_kind(now, path.kind());
        }
        before.is_none_or(|before| !before.shares_route_with(&path))
    }

    fn on_new_kind(&mut self, now: Mono, kind: Kind) {
        (self.search, self.turn, self.refuses_fallback) = (None, 0, false);
        if kind == Kind::Bridge {
            self.filter.on_udp_down(now);
        } else {
            (self.silent_ticks, self.fallback) = (0, None);
            self.filter.on_udp_up(now);
        }
        if kind != Kind::Direct {
            // The peer may have chosen this path because it cannot open a better one, as when this host is behind NAT.
            self.start_search(now);
            let round = self.direct_candidates(Port::Main).filter(|_| !self.filter.is_suspected()).collect();
            self.search = self.search.take().map(|search| Search { round, ..search });
        }
    }

    fn waits_for_bridge(&self, now: Mono) -> bool {
        let is_new = self.search.as_ref().is_some_and(|search| now - search.since < BRIDGE_ALONE);
        is_new && self.filter.is_suspected() && !self.refuses_fallback
    }

    /// Returns the path for an initiation that WireGuard's own timers ask for.
    pub fn for_initiation(&mut self, now: Mono) -> Option<Path> {
        if self.is_up {
            return self.current;
        }
        if self.waits_for_bridge(now) {
            return self.bridge();
        }
        let direct = self.next_in_turn();
        if direct.is_some() {
            self.try_bridge();
        }
        direct.or(self.bridge()).or(self.current)
    }

    /// Makes `path` the next candidate, because the peer has sent a cookie that is valid only there. A cookie reply does
    /// not authenticate its sender, so it can neither add a candidate nor end a round.
    pub fn retry(&mut self, path: Path) {
        let candidate = self.candidate_at(path);
        if let Some((search, candidate)) = self.search.as_mut().zip(candidate) {
            search.round.retain(|queued| *queued != candidate);
            search.round.push_front(candidate);
        }
    }

    /// Runs the timers, and returns the next candidate of the search. Each tick tries at most one, because a peer
    /// rejects an initiation that a later one has overtaken.
    pub fn tick(&mut self, now: Mono) -> Option<Path> {
        if self.search.is_some() && !self.has_udp() {
            self.silent_ticks = self.silent_ticks.saturating_add(1);
        }
        let is_needed = self.needed_at.is_some_and(|at| now - at < NEEDED_FOR);
        self.search.take_if(|search| !is_needed && now - search.since >= EAGER_FOR);
        let search = self.search.as_ref()?;
        let age = now - search.since;
        let is_eager = age < EAGER_FOR || search.has_traffic;
        let pause = match self.working().map(|path| path.kind()) {
            // Each attempt that fails costs two seconds of traffic.
            Some(Kind::Bridge) if self.filter.is_suspected() => IDLE_BRIDGE_PAUSE,
            _ if age < EAGER_FOR => EAGER_PAUSE,
            None if is_eager => WAITING_PAUSE,
            // WireGuard's own retransmissions go on.
            None => Duration::MAX,
            Some(Kind::Bridge) if is_eager => BUSY_BRIDGE_PAUSE,
            Some(Kind::Bridge) => IDLE_BRIDGE_PAUSE,
            Some(Kind::Direct | Kind::SparePort) => SPARE_PORT_PAUSE,
        };
        if search.round.is_empty() && now - search.round_at >= pause {
            let since = search.since;
            let round = if is_eager { self.all_candidates(age) } else { self.next_in_turn().into_iter().collect() };
            self.search = Some(Search { since, round, round_at: now, has_traffic: false });
        }
        let next = self.search.as_mut()?.round.pop_front()?;
        // The peer's addresses may have changed since the round began.
        self.candidate_at(next).filter(|path| path.is_bridge() || !self.waits_for_bridge(now))
    }

    fn start_search(&mut self, now: Mono) {
        self.search = Some(Search { since: now, round: VecDeque::new(), round_at: now, has_traffic: false });
    }

    fn has_udp(&self) -> bool {
        self.working().is_some_and(|path| !path.is_bridge())
    }

    fn bridge(&self) -> Option<Path> {
        let fallback = self.fallback.filter(|_| !self.refuses_fallback);
        self.relay.or(fallback).map(|bridge| Path::main(Way::to(bridge)))
    }

    fn try_bridge(&mut self) {
        let bridge = self.bridge().filter(|_| !self.is_up);
        if let Some((search, bridge)) = self.search.as_mut().zip(bridge).filter(|(s, b)| !s.round.contains(b)) {
            search.round.push_front(bridge);
        }
    }

    /// Returns the UDP paths to try. They have no local address, so they follow the host's current routes.
    fn direct_candidates(&self, port: Port) -> impl Iterator<Item = Path> {
        let configured = self.addresses.iter().map(|ip| SocketAddr::new(*ip, self.port));
        let remotes = self.last_direct.into_iter().chain(configured.filter(|remote| Some(*remote) != self.last_direct));
        remotes.map(move |remote| Path { way: Way::to(remote), port })
    }

    fn candidate_at(&self, path: Path) -> Option<Path> {
        self.direct_candidates(path.port).chain(self.bridge()).find(|candidate| candidate.way.remote == path.way.remote)
    }

    fn all_candidates(&self, age: Duration) -> VecDeque<Path> {
        let mut round: VecDeque<Path> = self.direct_candidates(Port::Main).collect();
        if age >= SPARE_PORT_AFTER && !self.has_udp() {
            round.extend(self.direct_candidates(Port::Spare));
        }
        if let Some(bridge) = self.bridge().filter(|_| !self.is_up) {
            round.insert(round.len().min(1), bridge);
        }
        round
    }

    fn next_in_turn(&mut self) -> Option<Path> {
        let (turn, spare_turns) = (self.turn, self.turn / SPARE_PORT_TURN);
        self.turn = turn.wrapping_add(1);
        let is_spare = turn % SPARE_PORT_TURN == SPARE_PORT_TURN - 1 && !self.has_udp();
        let (port, index) = if is_spare { (Port::Spare, spare_turns) } else { (Port::Main, turn - spare_turns) };
        let count = self.direct_candidates(port).count();
        self.direct_candidates(port).nth(index.checked_rem(count)?)
    }
}
