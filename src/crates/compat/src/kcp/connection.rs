//! The state of one kcp connection: its peer, its keys, its path and its timers.

use super::{
    REJECT_AFTER, REKEY_AFTER, UNANSWERED,
    bond::Bond,
    dialler::{Dialler, Purpose},
    handshake::SessionId,
    routes::Routes,
};
use arctic_core::model::{Mono, PeerId};
use arctic_transport::{
    Instance, Role,
    congestion::SavedRate,
    multiplexer::PathId,
    noise::{Keys, StaticKey},
    packet::OUTAGE_MAX,
};
use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The most challenges that one packet from a new address causes. Each is no larger than that packet, so this is the
/// amplification limit of RFC 9000 §8.
pub(super) const CHALLENGES_PER_PACKET: u32 = 3;

/// The remote address of a kcp datagram, and the local address to send from. Without a local address, the kernel
/// chooses one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkPath {
    pub remote: SocketAddr,
    pub local: Option<SocketAddr>,
}

impl NetworkPath {
    pub(super) fn is_loopback(&self) -> bool {
        self.remote.ip().to_canonical().is_loopback()
    }
}

pub struct Connection {
    pub key: StaticKey,
    pub peer: PeerId,
    pub id: SessionId,
    pub role: Role,
    /// The source peer's handshake attempts. The target peer makes none.
    pub(super) dialler: Dialler,
    /// Whether the remote peer can keep this kcp session open during a reload of this agent, alongside a second session
    /// with the new process.
    pub peer_keeps_both: bool,
    pub state: State,
}

pub enum State {
    /// The source peer has not completed its first handshake.
    Connecting,
    Established(Secured),
    /// This end has closed the connection. It is removed after its last close packet is sent.
    Closing(Secured),
}

/// The state that a connection has after a successful handshake.
pub struct Secured {
    pub session: Bond,
    /// The keys, or `None` once they have expired. The session then stands still until the next handshake.
    pub(super) keys: Option<KeyPhases>,
    /// The addresses of the base path.
    pub path: NetworkPath,
    candidate: Option<Candidate>,
    pub(super) routes: Routes,
    /// The target peer's process, if this is the source peer and the handshake named it.
    pub(super) instance: Option<Instance>,
}

/// A new address of the source peer that the target peer is validating (RFC 9000 §8.2). Anybody who sees a packet can
/// deliver a copy from another address, so nothing but challenges is sent there until one of them is acknowledged.
struct Candidate {
    path: NetworkPath,
    challenges_left: u32,
    next_challenge: Mono,
}

impl Secured {
    pub(super) fn new(session: Bond, keys: KeyPhase, path: NetworkPath) -> Self {
        Self {
            session,
            keys: Some(KeyPhases::new(keys)),
            path,
            candidate: None,
            routes: Routes::default(),
            instance: None,
        }
    }

    /// Returns whether the session can go on with a process that does not know it. If no packet ever arrived, the peer
    /// may just not have started the session. But its packets may also have been lost, so the streams may be
    /// retransmitted only to the same process.
    pub(super) fn can_start_over_with(&self, instance: Option<Instance>) -> bool {
        let is_same_process = instance.is_some() && instance == self.instance;
        self.session.largest_received(PathId::BASE).is_none() && (is_same_process || self.session.streams.count() == 0)
    }

    /// Returns the session's rate for later sessions, with the peer's IP address to which it applies.
    pub fn known_path(&self) -> Option<(IpAddr, SavedRate)> {
        Some((self.path.remote.ip(), self.session.saved_rate()?))
    }

    /// Continues with the keys of a new handshake, on the path that the handshake took.
    pub(super) fn renew(&mut self, now: Mono, phase: KeyPhase, path: NetworkPath, round_trip: Duration) {
        self.move_to(now, path, round_trip);
        match &mut self.keys {
            Some(keys) => keys.renew(phase),
            None => self.keys = Some(KeyPhases::new(phase)),
        }
    }

    /// Sends on a path that has just been shown to work. A new port alone usually comes from a NAT, and does not change
    /// the path's rate.
    fn move_to(&mut self, now: Mono, path: NetworkPath, round_trip: Duration) {
        if path.remote.ip() != self.path.remote.ip() {
            self.session.on_new_path(now, round_trip);
        } else if self.is_silent(now) {
            self.session.on_outage_end(now, round_trip);
        }
        self.session.on_path_validated(now);
        (self.path, self.candidate) = (path, None);
    }

    /// Records the path on which the source peer's newest packet arrived.
    pub(super) fn on_newest_packet(&mut self, now: Mono, path: NetworkPath) {
        match &mut self.candidate {
            candidate if path == self.path => *candidate = None,
            Some(candidate) if candidate.path == path => candidate.challenges_left = CHALLENGES_PER_PACKET,
            candidate => {
                *candidate = Some(Candidate { path, challenges_left: CHALLENGES_PER_PACKET, next_challenge: now });
                self.session.forget_challenges();
            }
        }
    }

    /// Moves to the candidate path if one of its challenges has been acknowledged, and returns whether it did.
    pub(super) fn follow_candidate(&mut self, now: Mono) -> bool {
        let Some(Candidate { path, .. }) = self.candidate else { return false };
        let Some(round_trip) = self.session.challenge_round_trip() else { return false };
        self.move_to(now, path, round_trip);
        true
    }

    fn challenge_due(&self) -> Option<Mono> {
        let candidate = self.candidate.as_ref().filter(|_| !self.session.is_closed())?;
        (candidate.challenges_left > 0).then_some(candidate.next_challenge)
    }

    /// Returns the addresses of the quickest path, if that is one between uplinks.
    pub fn bonded_path(&self) -> Option<NetworkPath> {
        self.routes.current(self.session.quickest_path()?)
    }

    /// Writes the next payload to `out`, and returns its path, its packet number and its addresses. `listed` are the
    /// addresses that the peer has published.
    pub(super) fn poll_payload(
        &mut self,
        now: Mono,
        listed: &[SocketAddr],
        out: &mut Vec<u8>,
    ) -> Option<(PathId, u64, NetworkPath)> {
        if self.challenge_due().is_some_and(|due| due <= now)
            && let Some(candidate) = &mut self.candidate
        {
            candidate.challenges_left -= 1;
            candidate.next_challenge = now + self.session.probe_timeout();
            return Some((PathId::BASE, self.session.send_challenge(now, out), candidate.path));
        }
        let known = std::iter::once(self.path.remote).chain(listed.iter().copied());
        if let Some(challenge) = self.routes.poll_challenge(now, &mut self.session, known, out) {
            return Some(challenge);
        }
        let (id, number) = self.session.poll_packet(now, out)?;
        Some((id, number, self.routes.current(id).unwrap_or(self.path)))
    }

    fn is_silent(&self, now: Mono) -> bool {
        self.keys.is_none() || self.session.unanswered_since().is_some_and(|since| now - since >= UNANSWERED)
    }

    fn poll_timeout(&self) -> Option<Mono> {
        let Some(keys) = &self.keys else { return Some(self.session.last_heard + OUTAGE_MAX) };
        let all = [self.session.poll_timeout(), self.challenge_due(), Some(keys.current.since + REJECT_AFTER)];
        all.into_iter().chain([self.routes.poll_timeout(&self.session)]).flatten().min()
    }
}

/// The keys of one handshake, and the indices that identify those keys in packet headers.
pub(super) struct KeyPhase {
    pub index: u32,
    pub remote_index: u32,
    pub keys: Keys,
    pub since: Mono,
}

/// The current keys, which encrypt outgoing packets, and older keys for packets that are still in flight.
pub(super) struct KeyPhases {
    pub current: KeyPhase,
    older: VecDeque<KeyPhase>,
}

const OLDER_PHASES_MAX: usize = 2;

impl KeyPhases {
    fn new(current: KeyPhase) -> Self {
        Self { current, older: VecDeque::new() }
    }

    fn renew(&mut self, new: KeyPhase) {
        self.older.push_back(std::mem::replace(&mut self.current, new));
        if self.older.len() > OLDER_PHASES_MAX {
            self.older.pop_front();
        }
    }

    pub fn find(&self, index: u32) -> Option<&KeyPhase> {
        self.older.iter().chain([&self.current]).find(|phase| phase.index == index)
    }

    pub fn are_expired(&self, now: Mono) -> bool {
        now - self.current.since >= REJECT_AFTER
    }
}

impl Connection {
    pub fn secured(&self) -> Option<&Secured> {
        match &self.state {
            State::Connecting => None,
            State::Established(secured) | State::Closing(secured) => Some(secured),
        }
    }

    pub fn secured_mut(&mut self) -> Option<&mut Secured> {
        match &mut self.state {
            State::Connecting => None,
            State::Established(secured) | State::Closing(secured) => Some(secured),
        }
    }

    pub fn has_streams(&self) -> bool {
        self.secured().is_some_and(|secured| secured.session.streams.count() > 0)
    }

    pub(super) fn unanswered_since(&self) -> Option<Mono> {
        match &self.state {
            State::Connecting => Some(self.dialler.began()),
            State::Established(Secured { session, keys: None, .. }) => {
                session.unanswered_since().or(Some(session.last_heard))
            }
            State::Established(secured) => secured.session.unanswered_since(),
            State::Closing(_) => None,
        }
    }

    /// Returns how long this end has been waiting for a handshake response or an acknowledgement.
    pub fn unanswered(&self, now: Mono) -> Duration {
        self.unanswered_since().map_or(Duration::ZERO, |since| now - since)
    }

    /// Returns how long the direct paths have been silent, if the session has had to move to a bridge.
    pub fn blocked(&self, now: Mono) -> Option<Duration> {
        self.dialler.blocked_since().map(|since| now - since)
    }

    /// Returns whether the session is on a bridge, or has been silent for long enough to try one.
    pub fn lacks_direct_path(&self, now: Mono) -> bool {
        self.dialler.blocked_since().is_some() || self.unanswered(now) >= UNANSWERED
    }

    /// Returns whether the session has a bridge, or may need one soon. [`super::endpoint::Event::Searching`] reports
    /// when this becomes true.
    pub fn is_unsettled(&self) -> bool {
        let dialler = &self.dialler;
        dialler.purpose() == Some(Purpose::Search) || dialler.blocked_since().is_some() || dialler.has_bridge()
    }

    pub fn is_closing(&self) -> bool {
        matches!(self.state, State::Closing(_))
    }

    /// Returns whether a packet with this receiver index can belong to the connection.
    pub(super) fn has_index(&self, index: u32) -> bool {
        self.dialler.awaits(index) || self.secured().and_then(|secured| secured.keys.as_ref()?.find(index)).is_some()
    }

    /// Runs the timers, and returns false if the session has to end. A session outlives its keys only for the sake of
    /// its streams.
    pub(super) fn handle_timeout(&mut self, now: Mono) -> bool {
        let is_closing = self.is_closing();
        let Some(Secured { session, keys, .. }) = self.secured_mut() else { return true };
        keys.take_if(|keys| keys.are_expired(now));
        if keys.is_some() {
            session.handle_timeout(now);
        } else if is_closing || session.streams.count() == 0 || now - session.last_heard >= OUTAGE_MAX {
            return false;
        }
        self.keep_alive(now);
        true
    }

    /// Sends a keepalive on a quiet session, and decides whether a handshake is needed. Only the source peer does this.
    fn keep_alive(&mut self, now: Mono) {
        let (Role::Source, State::Established(secured)) = (self.role, &mut self.state) else { return };
        if secured.keys.is_some() && secured.session.keepalive_due().is_some_and(|due| due <= now) {
            secured.session.ping();
        }
        let purpose = if secured.is_silent(now) {
            Some(Purpose::Search)
        } else if secured.keys.as_ref().is_some_and(|keys| now - keys.current.since >= REKEY_AFTER) {
            Some(Purpose::Rekey)
        } else {
            self.dialler.wants_probe().then_some(Purpose::Probe)
        };
        self.dialler.set_purpose(now, purpose);
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        let secured = match &self.state {
            State::Connecting => return self.dialler.poll_timeout(),
            State::Established(secured) => secured,
            State::Closing(secured) => {
                return Some(secured.keys.as_ref().and(secured.session.poll_timeout()).unwrap_or_default());
            }
        };
        let (mut keepalive, mut search, mut rekey) = (None, None, None);
        if let (Role::Source, Some(keys)) = (self.role, &secured.keys) {
            let purpose = self.dialler.purpose();
            keepalive = secured.session.keepalive_due();
            if purpose != Some(Purpose::Search) {
                search = secured.session.unanswered_since().map(|since| since + UNANSWERED);
                rekey = (purpose != Some(Purpose::Rekey)).then(|| keys.current.since + REKEY_AFTER);
            }
        }
        [secured.poll_timeout(), self.dialler.poll_timeout(), keepalive, search, rekey].into_iter().flatten().min()
    }
}
