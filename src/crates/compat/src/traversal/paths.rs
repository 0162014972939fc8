//! Finds, validates and chooses the UDP path to one relayed peer.
//!
//! ```text
//! no path --register, probe--> relayed --exchange addresses, probe--> direct
//!    ^                            |                                     |
//!    +-------------- probes go unanswered ------------------------------+
//! ```
//!
//! Only the echo of a fresh challenge validates a path, and a path that works is left only for a better kind.

use super::{
    tokens::{Token, Tokens},
    wire::{HEADER_BYTES, Kind, Message, PairKeys, Subject},
};
use crate::liveness::{Liveness, Verdict};
use arctic_core::{
    model::{Mono, PeerId, Rng},
    wire::detour::DatagramPort,
};
use arctic_transport::noise::StaticKey;
use std::{collections::VecDeque, net::SocketAddr, time::Duration};
use x25519_dalek::StaticSecret;

/// The interval at which [`Paths::tick`] must be called.
pub const TICK: Duration = Duration::from_millis(250);
/// The longest time without a datagram on a path, and between two rounds of a search. Many NATs forget a flow after 30 s.
const KEEPALIVE: Duration = Duration::from_secs(25);
/// The pause between two rounds of a search is its age divided by this number.
const BACKOFF_DIVISOR: u32 = 4;
/// The longest pause between two rounds while traffic waits for a path.
const WAITING_PAUSE: Duration = Duration::from_secs(2);
/// The number of rounds without a response from the relay after which another source port is tried, because a
/// middlebox may hold a bad entry for the old one.
const ROUNDS_PER_PORT: u32 = 8;
/// The hop limit of the first probe to the peer's address. It opens this host's NAT, but does not reach the peer's. A
/// Linux NAT that receives a probe before its own host has sent one would give that host another port.
const OPENING_HOP_LIMIT: u8 = 2;
/// The time that the peer gets, beyond one RTT, to open its NAT in the same way.
const OPENING_WAIT: Duration = Duration::from_millis(500);
/// How long a search tries only the relay, through which both NATs are opened in that orderly way.
const RELAY_ALONE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The address of the peer's NAT, or of the relay.
    pub remote: SocketAddr,
    pub is_relayed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Send {
        to: SocketAddr,
        datagram: Vec<u8>,
        hop_limit: Option<u8>,
    },
    /// Replace the socket with one on another port.
    ChangePort,
}

/// A member that may relay, with the addresses at which it may receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub key: StaticKey,
    pub addresses: Vec<SocketAddr>,
}

struct KnownRelay {
    member: Member,
    keys: PairKeys,
    /// The address that responded last, and when the challenge was sent that it echoed.
    responded: Option<(SocketAddr, Mono)>,
    silent_rounds: u32,
}

struct Current {
    route: Route,
    liveness: Liveness,
    sent_at: Mono,
}

/// The schedule of the search for a path, or for a better one.
struct Search {
    since: Mono,
    round_at: Option<Mono>,
    has_traffic: bool,
}

impl Search {
    fn starting_at(since: Mono) -> Self {
        Self { since, round_at: None, has_traffic: false }
    }

    /// Starts a round if one is due, and returns whether it did.
    fn start_round(&mut self, now: Mono) -> bool {
        let longest = if self.has_traffic { WAITING_PAUSE } else { KEEPALIVE };
        let is_due = match self.round_at {
            Some(at) => now - at >= ((at - self.since) / BACKOFF_DIVISOR).min(longest),
            None => now >= self.since,
        };
        if is_due {
            (self.round_at, self.has_traffic) = (Some(now), false);
        }
        is_due
    }
}

pub struct Paths {
    secret: StaticSecret,
    peer: PeerId,
    keys: PairKeys,
    rng: Rng,
    tokens: Tokens,
    relay: Option<KnownRelay>,
    /// The addresses at which the relay sees this host and the peer.
    own_public: Option<SocketAddr>,
    peer_public: Option<SocketAddr>,
    current: Option<Current>,
    last_direct: Option<SocketAddr>,
    /// Where the peer's last probe came from. The peer may begin to use a path before this end does.
    probed_from: Option<SocketAddr>,
    /// When the newest echoed challenge was sent, on a direct path and on a relayed one.
    echoed: [Option<Mono>; 2],
    search: Search,
    actions: VecDeque<Action>,
}

impl Paths {
    /// `rng` must be cryptographically secure.
    pub fn new(now: Mono, secret: StaticSecret, peer: PeerId, key: &StaticKey, mut rng: Rng) -> Self {
        Self {
            keys: PairKeys::new(&secret, key),
            tokens: Tokens::new(&mut rng),
            secret,
            peer,
            rng,
            relay: None,
            own_public: None,
            peer_public: None,
            current: None,
            last_direct: None,
            probed_from: None,
            echoed: [None; 2],
            search: Search::starting_at(now),
            actions: VecDeque::new(),
        }
    }

    /// Returns the path that works, if there is one.
    pub fn route(&self) -> Option<Route> {
        self.current.as_ref().map(|current| current.route)
    }

    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Sets the relay with which to register. The peer must choose the same one.
    pub fn set_relay(&mut self, now: Mono, member: Option<Member>) {
        let member = member.filter(|member| !member.addresses.is_empty());
        if self.relay.as_ref().map(|relay| &relay.member) == member.as_ref() {
            return;
        }
        self.relay = member.map(|member| KnownRelay {
            keys: PairKeys::new(&self.secret, &member.key),
            member,
            responded: None,
            silent_rounds: 0,
        });
        match &mut self.current {
            // Whatever made the link change its relay may have cut this path too.
            Some(current) => current.liveness.suspect(),
            None => self.search = Search::starting_at(now),
        }
    }

    /// Records that an engine has a datagram for the peer, and returns where to send it. Without a path, the datagram
    /// has to go over TCP.
    pub fn on_payload(&mut self, now: Mono) -> Option<SocketAddr> {
        let Some(current) = &mut self.current else {
            self.search.has_traffic = true;
            return None;
        };
        current.liveness.on_sent(now);
        current.sent_at = now;
        Some(current.route.remote)
    }

    /// Handles a received datagram, and returns the engine's datagram that it holds, if any.
    pub fn handle_datagram<'a>(
        &mut self,
        now: Mono,
        from: SocketAddr,
        datagram: &'a [u8],
    ) -> Option<(DatagramPort, &'a [u8])> {
        match Kind::of(datagram)? {
            Kind::Payload(port) => return self.accepts_payload(now, from).then(|| (port, &datagram[HEADER_BYTES..])),
            Kind::Observed => self.on_observed(now, from, datagram),
            Kind::Probe => self.on_probe(now, from, datagram),
            Kind::Register => None,
        };
        None
    }

    /// A payload is not authenticated here. It only postpones the next probe, and never validates a path.
    fn accepts_payload(&mut self, now: Mono, from: SocketAddr) -> bool {
        let is_expected = self.probed_from == Some(from) || self.relay_address() == Some(from);
        let current = self.current.as_mut().filter(|current| current.route.remote == from);
        current.map(|current| current.liveness.on_heard(now)).is_some() || is_expected
    }

    fn relay_address(&self) -> Option<SocketAddr> {
        self.relay.as_ref()?.responded.map(|(address, _)| address)
    }

    fn on_observed(&mut self, now: Mono, from: SocketAddr, datagram: &[u8]) -> Option<()> {
        let relay = self.relay.as_mut()?;
        let Message { challenge, echo, subject: Subject::Observed(public) } = relay.keys.open(datagram)? else {
            return None;
        };
        let sent_at = self.tokens.verify(now, echo?, from)?;
        if relay.responded.is_some_and(|(_, newest)| sent_at <= newest) {
            return None;
        }
        (relay.responded, relay.silent_rounds, self.own_public) = (Some((from, sent_at)), 0, Some(public));
        self.register(from, None, challenge);
        self.challenge(now, Route { remote: from, is_relayed: true }, None);
        Some(())
    }

    fn on_probe(&mut self, now: Mono, from: SocketAddr, datagram: &[u8]) -> Option<()> {
        let Message { challenge, echo, subject: Subject::Probe { is_relayed, public } } = self.keys.open(datagram)?
        else {
            return None;
        };
        let route = Route { remote: from, is_relayed };
        self.probed_from = Some(from);
        let newest = &mut self.echoed[usize::from(is_relayed)];
        let sent_at = echo.and_then(|echo| self.tokens.verify(now, echo, from)).filter(|at| Some(*at) > *newest);
        if let Some(sent_at) = sent_at {
            *newest = Some(sent_at);
            self.on_echo(now, route, public, now - sent_at);
        }
        // A reply to a reply has no challenge, so an exchange ends after three probes.
        let has_news = self.route() != Some(route) || (is_relayed && public != self.peer_public);
        let own_challenge = (echo.is_none() && has_news).then(|| self.tokens.issue(now, from));
        self.send_probe(now, route, own_challenge, Some(challenge?), None);
        Some(())
    }

    fn on_echo(&mut self, now: Mono, route: Route, public: Option<SocketAddr>, round_trip: Duration) {
        let is_better = self.route().is_none_or(|current| current.is_relayed && !route.is_relayed);
        if is_better {
            self.current = Some(Current { route, liveness: Liveness::default(), sent_at: now });
        }
        let Some(Current { route: current, liveness, .. }) = &mut self.current else { return };
        if *current != route {
            // The peer tries another path, so it may have lost this one.
            return liveness.suspect();
        }
        liveness.on_heard(now);
        liveness.on_round_trip();
        liveness.on_rtt_sample(round_trip);
        if !route.is_relayed {
            self.last_direct = Some(route.remote);
        } else if is_better || public != self.peer_public {
            (self.peer_public, self.search) = (public, Search::starting_at(now + round_trip + OPENING_WAIT));
            if let Some(remote) = public {
                self.challenge(now, Route { remote, is_relayed: false }, Some(OPENING_HOP_LIMIT));
            }
        }
    }

    /// Runs the timers.
    pub fn tick(&mut self, now: Mono) {
        self.check_current(now);
        if self.route().is_some_and(|route| !route.is_relayed) || !self.search.start_round(now) {
            return;
        }
        let direct = match self.current {
            Some(_) => self.peer_public,
            None => {
                self.ask_relay(now);
                self.last_direct.filter(|_| self.relay.is_none() || now - self.search.since >= RELAY_ALONE)
            }
        };
        if let Some(remote) = direct {
            self.challenge(now, Route { remote, is_relayed: false }, None);
        }
    }

    fn check_current(&mut self, now: Mono) {
        let Some(Current { route, liveness, sent_at }) = &mut self.current else { return };
        match liveness.poll(now) {
            Some(Verdict::Dead) => (self.current, self.search) = (None, Search::starting_at(now)),
            None if now - *sent_at < KEEPALIVE => {}
            Some(Verdict::SendProbe) | None => {
                liveness.on_probe_sent(now);
                let route = *route;
                self.challenge(now, route, None);
            }
        }
    }

    fn ask_relay(&mut self, now: Mono) {
        let Some(KnownRelay { member, responded, silent_rounds, .. }) = &mut self.relay else { return };
        let last = member.addresses.iter().position(|address| responded.is_some_and(|(at, _)| at == *address));
        let to = member.addresses[(last.unwrap_or(0) + *silent_rounds as usize) % member.addresses.len()];
        *silent_rounds = silent_rounds.wrapping_add(1);
        if silent_rounds.is_multiple_of(ROUNDS_PER_PORT) {
            self.actions.push_back(Action::ChangePort);
        }
        self.register(to, Some(self.tokens.issue(now, to)), None);
    }

    fn register(&mut self, to: SocketAddr, challenge: Option<Token>, echo: Option<Token>) {
        if let Some(relay) = &self.relay {
            let message = Message { challenge, echo, subject: Subject::Register(self.peer) };
            let datagram = relay.keys.seal(&message, &mut self.rng);
            self.actions.push_back(Action::Send { to, datagram, hop_limit: None });
        }
    }

    fn challenge(&mut self, now: Mono, route: Route, hop_limit: Option<u8>) {
        self.send_probe(now, route, Some(self.tokens.issue(now, route.remote)), None, hop_limit);
    }

    fn send_probe(
        &mut self,
        now: Mono,
        route: Route,
        challenge: Option<Token>,
        echo: Option<Token>,
        hop_limit: Option<u8>,
    ) {
        let subject = Subject::Probe { is_relayed: route.is_relayed, public: self.own_public };
        let datagram = self.keys.seal(&Message { challenge, echo, subject }, &mut self.rng);
        self.actions.push_back(Action::Send { to: route.remote, datagram, hop_limit });
        self.current.iter_mut().filter(|current| current.route == route).for_each(|current| current.sent_at = now);
    }
}
