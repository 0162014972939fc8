//! The open sessions of handshakes that other agents initiated, and which session is evicted when there are too many
//! (cluster.md §4, §6; security.md §2).

use super::{WaitingHosts, responder::Phase};
use arctic_core::model::Mono;
use arctic_core::routing::source_prefix;
use arctic_core::wire::handshake::{Challenge, Init, SessionId};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

pub const SESSION_LIFETIME: Duration = Duration::from_secs(30);
pub const SESSIONS_MAX: usize = 64;
pub const SESSIONS_PER_SOURCE_MAX: usize = 4;
/// The number of handshake sessions that are reserved for initiators that claim the id of a trusted peer, so that a
/// flood from unknown hosts cannot lock trusted peers out.
pub(crate) const RESERVED_SESSIONS: usize = 16;
/// The limit on the challenges of finished handshakes that are remembered to detect replays. Each is kept for one
/// session lifetime, and the oldest is dropped first.
pub(crate) const SPENT_CHALLENGES_MAX: usize = 1024;

/// The source by which handshake sessions are counted for their per-source limit: an IPv4 address or an IPv6 /64.
/// IPv4-mapped IPv6 addresses count as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourcePrefix(IpAddr);

impl From<IpAddr> for SourcePrefix {
    fn from(ip: IpAddr) -> Self {
        Self(source_prefix(ip))
    }
}

/// The responder's state for one open handshake session.
pub(super) struct OpenHandshake {
    pub opened: Mono,
    /// The IP address from which the initiator opened this handshake session.
    pub address: IpAddr,
    /// Whether the handshake's initiator claims the id of a trusted peer. Such an initiator may use the sessions that
    /// are reserved for trusted peers. It gets no priority over other trusted peers, because the claim is not verified
    /// yet.
    pub trusted: bool,
    pub init: Init,
    pub phase: Phase,
}

impl OpenHandshake {
    /// Returns whether the initiator of this handshake session has proved its key and license. Such a session is never
    /// evicted.
    pub(crate) fn is_proven(&self) -> bool {
        matches!(self.phase, Phase::Reversing { .. })
    }

    fn source(&self) -> SourcePrefix {
        self.address.into()
    }
}

/// The state machine that responds to handshakes. It holds at most 64 sessions that other agents have opened, and each
/// can be used once.
#[derive(Default)]
pub struct Responder {
    pub(super) open: BTreeMap<SessionId, OpenHandshake>,
    spent: BTreeMap<Challenge, Mono>,
    /// The hosts whose handshake was rejected because an operator must approve them first.
    pub waiting: WaitingHosts,
}

impl Responder {
    pub fn knows(&self, session: &SessionId) -> bool {
        self.open.contains_key(session)
    }

    /// Returns the number of open handshake sessions.
    pub fn open_sessions(&self) -> usize {
        self.open.len()
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.open.retain(|_, s| now.saturating_since(s.opened) < SESSION_LIFETIME);
        self.spent.retain(|_, since| now.saturating_since(*since) < SESSION_LIFETIME);
    }

    pub fn poll_timeout(&self) -> Option<(Mono, &'static str)> {
        let ends = self.open.values().map(|s| s.opened + SESSION_LIFETIME);
        ends.min().map(|end| (end, "handshake session expires"))
    }

    /// Returns whether the challenge belongs to a handshake session that is open or was used within the last 30 s.
    pub(super) fn is_repeated(&self, challenge: &Challenge) -> bool {
        self.spent.contains_key(challenge) || self.open.values().any(|s| s.init.challenge == *challenge)
    }

    /// Evicts a handshake session if necessary so that the address `source` can open another. Returns false, without
    /// changing anything, if no session can be evicted.
    pub(super) fn make_room(&mut self, source: SourcePrefix, trusted: bool) -> bool {
        let strangers = self.open.values().filter(|s| !s.trusted).count();
        let full = self.open.len() >= SESSIONS_MAX || (!trusted && strangers >= SESSIONS_MAX - RESERVED_SESSIONS);
        let victim = if self.count(source) >= SESSIONS_PER_SOURCE_MAX {
            self.oldest_of(source, trusted)
        } else if full {
            self.busiest(trusted).and_then(|busiest| self.oldest_of(busiest, trusted))
        } else {
            return true;
        };
        victim.is_some_and(|id| self.open.remove(&id).is_some())
    }

    /// Removes a handshake session and remembers its challenge, so that the session cannot be replayed.
    pub(super) fn take(&mut self, id: &SessionId, now: Mono) -> Option<OpenHandshake> {
        let session = self.open.remove(id)?;
        if self.spent.len() >= SPENT_CHALLENGES_MAX
            && let Some(oldest) = self.spent.iter().min_by_key(|(_, since)| **since).map(|(c, _)| *c)
        {
            self.spent.remove(&oldest);
        }
        self.spent.insert(session.init.challenge, now);
        Some(session)
    }

    fn count(&self, source: SourcePrefix) -> usize {
        self.open.values().filter(|s| s.source() == source).count()
    }

    /// Returns the handshake sessions that may be evicted to make room for a new one, which are those whose initiator
    /// has not proved its key yet. Unless the new initiator claims the id of a trusted peer (`by_trusted`), the
    /// sessions of initiators that claim such an id are excluded.
    fn evictable(&self, by_trusted: bool) -> impl Iterator<Item = (&SessionId, &OpenHandshake)> {
        self.open.iter().filter(move |(_, s)| !s.is_proven() && (by_trusted || !s.trusted))
    }

    /// Returns the source address that has the most evictable handshake sessions. The source with the oldest session
    /// wins a tie.
    fn busiest(&self, by_trusted: bool) -> Option<SourcePrefix> {
        let mut sources: BTreeMap<SourcePrefix, (usize, Mono)> = BTreeMap::new();
        for (_, session) in self.evictable(by_trusted) {
            let entry = sources.entry(session.source()).or_insert((0, session.opened));
            *entry = (entry.0 + 1, entry.1.min(session.opened));
        }
        let order = |(count, oldest): (usize, Mono)| (count, std::cmp::Reverse(oldest));
        sources.into_iter().max_by_key(|(_, load)| order(*load)).map(|(source, _)| source)
    }

    /// Returns the oldest evictable handshake session of a source address, preferring those of untrusted initiators.
    fn oldest_of(&self, source: SourcePrefix, by_trusted: bool) -> Option<SessionId> {
        self.evictable(by_trusted)
            .filter(|(_, s)| s.source() == source)
            .min_by_key(|(_, s)| (s.trusted, s.opened))
            .map(|(id, _)| *id)
    }
}
