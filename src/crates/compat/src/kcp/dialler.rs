//! Decides when the source peer sends handshake initiations, and to which addresses.
//!
//! A handshake renews a session's keys, and also proves that its path works in both directions. The source peer
//! therefore finds a path by sending initiations on several, and the session takes the first one that gets a response.
//!
//! A *bridge* is a loopback address from which the agent carries datagrams to the peer in another way. A session uses one
//! only while no direct path works.

use super::{HANDSHAKE_RETRY, HANDSHAKE_RETRY_MAX, connection::NetworkPath, handshake::Initiated};
use crate::handshake_filter::HandshakeFilter;
use arctic_core::model::{Mono, Rng};
use std::{collections::VecDeque, net::SocketAddr, time::Duration};

/// The number of rounds for which an initiation waits for its response.
const ROUNDS_AWAITED: u64 = 5;
/// A session that is back on the bridge within this time resumes its backoff, so that a direct path which fails again
/// and again is tried less and less often.
const FLAP_WITHIN: Duration = Duration::from_secs(30);
/// The number of rounds for which a search tries only the bridge, if a firewall seems to pass only handshakes.
const BRIDGE_ALONE_ROUNDS: u64 = 2;
/// The pause between attempts to leave the bridge behind such a firewall. Each failed attempt stalls the session for two
/// seconds. Every rekey starts the pause again, so it must be shorter than the time between rekeys.
const FILTERED_PAUSE: Duration = Duration::from_secs(90);

/// Why the source peer sends initiations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The session has no path that works, so any path will do.
    Search,
    /// The keys are old. The session's own path is tried first.
    Rekey,
    /// The session's path works, but it is a bridge, or the peer has announced another address.
    Probe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Route {
    pub path: NetworkPath,
    pub is_bridge: bool,
}

/// An initiation that is waiting for its response.
pub(super) struct Attempt {
    pub index: u32,
    pub initiated: Initiated,
    pub at: Mono,
    pub route: Route,
    round: u64,
}

/// The latest period that a session spent on a bridge.
#[derive(Debug, Clone, Copy)]
struct Bridged {
    /// When the direct paths stopped responding.
    silent_since: Mono,
    since: Mono,
    until: Option<Mono>,
}

#[derive(Default)]
pub(super) struct Dialler {
    addresses: Vec<SocketAddr>,
    bridge: Option<SocketAddr>,
    /// The route of the last successful handshake.
    current: Option<Route>,
    /// Another address from which a packet of the session has arrived. The next round tries it once.
    heard_from: Option<NetworkPath>,
    /// Whether the peer has announced a new address since the last handshake.
    has_moved: bool,
    bridged: Option<Bridged>,
    filter: HandshakeFilter,
    purpose: Option<Purpose>,
    began: Mono,
    /// The number of rounds so far, and that number when the present purpose began.
    round: u64,
    first_round: u64,
    next_address: usize,
    next_round: Mono,
    /// When the next round is due if there is no backoff.
    next_urgent_round: Mono,
    /// Whether flows are waiting for the peer, in which case a search does not back off.
    pub is_urgent: bool,
    /// The routes that the present round has yet to try.
    routes: VecDeque<Route>,
    attempts: VecDeque<Attempt>,
}

impl Dialler {
    pub fn searching(now: Mono, addresses: &[SocketAddr]) -> Self {
        Self { addresses: addresses.to_vec(), purpose: Some(Purpose::Search), began: now, ..Self::default() }
    }

    /// Returns the dialler of a session that replaces this one. It keeps what is known about the paths.
    pub fn successor(&self, now: Mono) -> Self {
        let Self { bridge, current, bridged, .. } = *self;
        Self { bridge, current, bridged, ..Self::searching(now, &self.addresses) }
    }

    pub fn purpose(&self) -> Option<Purpose> {
        self.purpose
    }

    pub fn began(&self) -> Mono {
        self.began
    }

    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Makes the next handshakes try a path that is known to work, instead of that of the last handshake.
    pub fn prefer(&mut self, path: NetworkPath) {
        self.current = Some(Route { path, is_bridge: false });
    }

    pub fn has_bridge(&self) -> bool {
        self.bridge.is_some()
    }

    /// Returns when the direct paths stopped responding, if the last handshake succeeded only over a bridge.
    pub fn blocked_since(&self) -> Option<Mono> {
        self.bridged.filter(|bridged| bridged.until.is_none()).map(|bridged| bridged.silent_since)
    }

    /// Returns whether there may be a better path than the session's.
    pub fn wants_probe(&self) -> bool {
        self.has_moved || self.blocked_since().is_some()
    }

    pub fn set_addresses(&mut self, now: Mono, addresses: &[SocketAddr]) {
        if addresses.first().is_some_and(|first| !self.addresses.contains(first)) {
            (self.has_moved, self.next_address) = (true, 0);
            self.set_purpose(now, self.purpose.or(Some(Purpose::Probe)));
            self.start_round();
        }
        self.addresses = addresses.to_vec();
    }

    pub fn set_bridge(&mut self, bridge: Option<SocketAddr>) {
        let is_new = std::mem::replace(&mut self.bridge, bridge) != bridge && bridge.is_some();
        if is_new && self.purpose == Some(Purpose::Search) {
            self.start_round();
        }
    }

    pub fn on_packet_from(&mut self, path: NetworkPath) {
        self.heard_from = Some(path).filter(|path| !path.is_loopback());
    }

    /// Makes the next round due now, because there is a new path to try.
    pub fn start_round(&mut self) {
        self.next_round = Mono::default();
    }

    pub fn set_purpose(&mut self, now: Mono, purpose: Option<Purpose>) {
        if std::mem::replace(&mut self.purpose, purpose) == purpose {
            return;
        }
        (self.began, self.first_round) = (now, self.round);
        self.routes.clear();
        match purpose {
            Some(Purpose::Search) => {
                (self.next_address, self.next_round) = (0, now);
                self.filter.on_udp_down(now);
            }
            Some(Purpose::Rekey) => self.next_round = now,
            // A late response must not move a session whose own path has recovered.
            Some(Purpose::Probe) | None => self.attempts.clear(),
        }
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        Some(match self.purpose? {
            _ if !self.routes.is_empty() => Mono::default(),
            Purpose::Search if self.is_urgent => self.next_round.min(self.next_urgent_round),
            _ => self.next_round,
        })
    }

    /// Returns the route of the next initiation, if one is due. `inbound` is the path of the peer's own session to this
    /// host, which may be the only way to reach a peer behind NAT or a firewall.
    pub fn poll_route(&mut self, now: Mono, inbound: Option<NetworkPath>, rng: &mut Rng) -> Option<Route> {
        let purpose = self.purpose?;
        if self.routes.is_empty() && self.poll_timeout()? <= now {
            self.plan_round(purpose, inbound);
            self.round += 1;
            self.attempts.retain(|attempt| attempt.round + ROUNDS_AWAITED > self.round);
            let spread = 0.75 + 0.5 * rng.below(1000) as f64 / 1000.0;
            self.next_round = now + self.backoff(now).mul_f64(spread);
            self.next_urgent_round = now + HANDSHAKE_RETRY.mul_f64(spread);
        }
        self.routes.pop_front()
    }

    /// Lists the routes of one round, best first. A round tries only one of the peer's addresses, so its size is fixed.
    fn plan_round(&mut self, purpose: Purpose, inbound: Option<NetworkPath>) {
        let to = |remote| NetworkPath { remote, local: None };
        let mut routes: Vec<Route> = self.current.filter(|_| purpose != Purpose::Probe).into_iter().collect();
        if purpose != Purpose::Rekey || self.round > self.first_round {
            let address = self.addresses.get(self.next_address % self.addresses.len().max(1)).copied().map(to);
            self.next_address += 1;
            // An inbound session that arrives from loopback uses the peer's own bridge.
            let direct = [address, inbound.filter(|path| !path.is_loopback()), self.heard_from.take()];
            routes.extend(direct.into_iter().flatten().map(|path| Route { path, is_bridge: false }));
        }
        if purpose == Purpose::Search {
            if self.filter.is_suspected() && self.round < self.first_round + BRIDGE_ALONE_ROUNDS {
                routes.clear();
            }
            routes.extend(self.bridge.map(|bridge| Route { path: to(bridge), is_bridge: true }));
        }
        for route in routes {
            if !self.routes.contains(&route) {
                self.routes.push_back(route);
            }
        }
    }

    /// Returns the pause after a round. It grows with the time spent so far, by about the same again for each pass
    /// through the peer's addresses.
    fn backoff(&self, now: Mono) -> Duration {
        let since = match (self.purpose, self.bridged) {
            (Some(Purpose::Probe), _) if self.filter.is_suspected() => return FILTERED_PAUSE,
            (Some(Purpose::Probe), Some(Bridged { since, until: None, .. })) => since,
            _ => self.began,
        };
        ((now - since) / self.addresses.len().max(1) as u32).clamp(HANDSHAKE_RETRY, HANDSHAKE_RETRY_MAX)
    }

    pub fn on_sent(&mut self, now: Mono, index: u32, initiated: Initiated, route: Route) {
        self.attempts.push_back(Attempt { index, initiated, at: now, route, round: self.round });
    }

    pub fn awaits(&self, index: u32) -> bool {
        self.attempts.iter().any(|attempt| attempt.index == index)
    }

    pub fn attempt_mut(&mut self, index: u32) -> Option<&mut Attempt> {
        self.attempts.iter_mut().find(|attempt| attempt.index == index)
    }

    pub fn take_attempt(&mut self, index: u32) -> Option<Attempt> {
        self.attempts.remove(self.attempts.iter().position(|attempt| attempt.index == index)?)
    }

    /// Records a successful handshake. `silent_since` tells since when the session had been without a response.
    pub fn on_success(&mut self, now: Mono, route: Route, silent_since: Mono) {
        (self.current, self.heard_from, self.has_moved) = (Some(route), None, false);
        if route.is_bridge {
            self.filter.on_udp_down(now);
        } else {
            self.filter.on_udp_up(now);
        }
        self.bridged = match (self.bridged, route.is_bridge) {
            (bridged, false) => bridged.map(|bridged| Bridged { until: bridged.until.or(Some(now)), ..bridged }),
            (Some(bridged), true) if bridged.until.is_none_or(|until| now - until < FLAP_WITHIN) => {
                Some(Bridged { until: None, ..bridged })
            }
            (_, true) => Some(Bridged { silent_since, since: now, until: None }),
        };
        if self.purpose == Some(Purpose::Search) {
            self.next_address = 0;
        }
        self.set_purpose(now, route.is_bridge.then_some(Purpose::Probe));
        self.next_round = now + self.backoff(now);
    }
}
