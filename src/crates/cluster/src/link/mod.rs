//! The state machine that owns the channels to one peer (docs/internals/reachability.md).
//!
//! A *channel* is an authenticated connection for requests. It runs over TCP, to one of the peer's endpoints, from the peer
//! or through a relay, or else in a stream of the peer's session. The link dials channels, probes them while something
//! waits, and chooses the best one that works. Its driver carries out each [`Action`] and reports what happens.

mod health;
mod idle;
mod round_trips;
mod search;
mod session;
#[cfg(test)]
mod tests;

pub use session::SessionState;

use crate::gossip::Contact;
use arctic_core::{
    model::{Endpoint, Mono, PeerId},
    routing::PathState,
    wire::channel::Probe,
};
use health::Health;
use round_trips::RoundTrips;
use search::Candidate;
use std::{collections::VecDeque, time::Duration};

/// The time between two probes while traffic or a request waits.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The idle time after which a channel that must stay open gets a probe. It is short enough to keep a NAT mapping alive.
const KEEPALIVE: Duration = Duration::from_secs(25);
/// The time without a response after which a channel is given up.
const ABORT_AFTER: Duration = Duration::from_secs(10);
/// The silence after which a channel that nothing needs is closed.
const IDLE_LIMIT: Duration = Duration::from_secs(60);
/// If a timer fires this late, the agent itself was paused, so the timeouts for the peer's responses start again.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The limit on channels that the peer has dialled.
const ACCEPTED_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChannelPath {
    /// This agent dials one of the peer's addresses.
    Endpoint(Endpoint),
    /// The peer dials this agent.
    Reverse,
    /// Either side dials through this member.
    Relay(PeerId),
    /// Either side opens a stream in the session, which chooses its own path.
    Session,
}

/// What a caller needs of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The best channel that is believed to work.
    Any,
    /// A channel that has just echoed a probe. A request is then not lost in a channel that died unnoticed, which would
    /// leave open whether the peer has acted on it.
    Confirmed,
    /// A TCP channel if one works, and otherwise the session. A heartbeat is not urgent, takes fewer packets over TCP, and
    /// must not reach a clone of the peer that has taken over the session.
    Heartbeat,
    /// A TCP channel, whose path can be used to open another TCP connection. The session will not do, because it may itself be
    /// waiting for that connection.
    Tcp,
    /// A TCP channel that is not relayed. Requests to a relay need one, or two links could each keep dialling through the other.
    Direct,
}

impl Need {
    fn allows_session(self) -> bool {
        matches!(self, Self::Any | Self::Confirmed | Self::Heartbeat)
    }
}

/// Identifies a channel within its link. A later channel has a higher id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChannelId(u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Open a channel, and then call [`Link::handle_opened`] or [`Link::handle_closed`].
    Dial(ChannelId, ChannelPath),
    Probe(ChannelId, Probe),
    /// Close a channel once its requests have ended.
    Retire(ChannelId),
    /// Close a channel, or stop dialling it, at once.
    Abort(ChannelId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChannelState {
    /// The channel is being dialled, and the peer has not proved its key yet.
    Probing {
        since: Mono,
    },
    Up,
    /// A response is overdue.
    Suspect,
}

#[derive(Debug, Clone)]
struct Channel {
    id: ChannelId,
    path: ChannelPath,
    /// Whether this agent dialled the channel. Only the side that dialled closes a working channel when it is no longer needed.
    is_own: bool,
    state: ChannelState,
    heard_at: Mono,
    /// When the oldest request or probe was sent after which no frame has arrived from the peer.
    unanswered_since: Option<Mono>,
    /// When the last probe was sent, and what it said about [`Link::can_dial`].
    probed: Option<(Mono, Option<bool>)>,
    /// When the last probe was sent that the peer has echoed.
    confirmed_at: Option<Mono>,
}

impl Channel {
    fn new(id: ChannelId, path: ChannelPath, is_own: bool, state: ChannelState, now: Mono) -> Self {
        Self { id, path, is_own, state, heard_at: now, unanswered_since: None, probed: None, confirmed_at: None }
    }

    fn is_in_session(&self) -> bool {
        self.path == ChannelPath::Session
    }

    fn is_open(&self) -> bool {
        !matches!(self.state, ChannelState::Probing { .. })
    }
}

/// Collects the earliest of the times for which the link waits.
struct Deadline {
    now: Mono,
    next: Option<Mono>,
}

impl Deadline {
    /// Returns whether `at` has come. If not, the link wakes up then at the latest.
    fn has_passed(&mut self, at: Mono) -> bool {
        if at > self.now {
            self.next = Some(self.next.map_or(at, |next| next.min(at)));
        }
        at <= self.now
    }
}

#[derive(Debug, Clone)]
pub struct Link {
    /// The peer's endpoints and then the relays, in order of preference.
    candidates: Vec<Candidate>,
    channels: Vec<Channel>,
    last_id: u64,
    /// The best TCP channel that works.
    chosen: Option<ChannelId>,
    session: SessionState,
    session_candidate: Candidate,
    /// Whether either end has named uplinks.
    is_bonded: bool,
    /// The relay that the session has found to be clearly nearer than the one that the link had.
    nearer_relay: Option<PeerId>,
    /// When the last request began that prefers the session. The next field holds when the last heartbeat began.
    requested_at: Option<Mono>,
    heartbeat_at: Option<Mono>,
    /// The endpoint that worked last.
    endpoint: Option<Endpoint>,
    /// The path that was chosen last.
    last_path: Option<ChannelPath>,
    /// Whether this host can connect to the peer, and whether the peer can connect to this host.
    can_dial: Option<bool>,
    peer_can_dial: Option<bool>,
    /// Whether the peer is the target of a service.
    is_target: bool,
    contact: Contact,
    /// Whether neither gossip nor traffic needs the link, which then dials only for requests.
    is_idle: bool,
    /// When a service last had traffic for the peer, or an open connection.
    used_at: Option<Mono>,
    /// When the last request began that may use a relay. The next field holds when the last request of any kind began.
    needed_at: Option<Mono>,
    needed_direct_at: Option<Mono>,
    traffic_at: Option<Mono>,
    /// When a probe of the chosen channel was last asked for.
    probe_wanted_at: Option<Mono>,
    /// Since when no TCP path has worked.
    searching_since: Option<Mono>,
    round_trips: RoundTrips,
    tcp_round_trip: Option<Duration>,
    health: Health,
    actions: VecDeque<Action>,
    deadline: Option<Mono>,
}

/// The methods by which the driver reports events to the link.
impl Link {
    pub fn new(now: Mono) -> Self {
        Self {
            candidates: Vec::new(),
            channels: Vec::new(),
            last_id: 0,
            chosen: None,
            session: SessionState::Unavailable,
            session_candidate: Candidate::new(ChannelPath::Session),
            is_bonded: false,
            nearer_relay: None,
            requested_at: None,
            heartbeat_at: None,
            endpoint: None,
            last_path: None,
            can_dial: None,
            peer_can_dial: None,
            is_target: false,
            contact: Contact::Kept,
            is_idle: false,
            used_at: None,
            needed_at: None,
            needed_direct_at: None,
            traffic_at: None,
            probe_wanted_at: None,
            searching_since: Some(now),
            round_trips: RoundTrips::default(),
            tcp_round_trip: None,
            health: Health::new(now),
            actions: VecDeque::new(),
            deadline: None,
        }
    }

    /// Sets the paths that this agent may dial, each kind in order of preference.
    pub fn set_candidates(&mut self, endpoints: Vec<Endpoint>, relays: Vec<PeerId>, now: Mono) {
        self.replace_candidates(
            endpoints.into_iter().map(ChannelPath::Endpoint).chain(relays.into_iter().map(ChannelPath::Relay)),
        );
        self.advance(now);
    }

    /// Aborts the channels through relays that are no longer members, whichever side has dialled them.
    pub fn retain_relays(&mut self, is_member: impl Fn(PeerId) -> bool, now: Mono) {
        for channel in self.channels.clone() {
            if matches!(channel.path, ChannelPath::Relay(relay) if !is_member(relay)) {
                self.remove(Action::Abort, channel.id);
            }
        }
        self.advance(now);
    }

    /// Says whether the peer is the target of a service. The link to a target keeps a channel open unless it is idle.
    pub fn set_target(&mut self, is_target: bool, now: Mono) {
        self.is_target = is_target;
        self.advance(now);
    }

    /// Reports that a request needs a channel.
    pub fn handle_request(&mut self, need: Need, now: Mono) {
        self.needed_direct_at = Some(now);
        if need != Need::Direct {
            self.needed_at = Some(now);
        }
        match need {
            Need::Any => self.requested_at = Some(now),
            Need::Confirmed => (self.requested_at, self.probe_wanted_at) = (Some(now), Some(now)),
            Need::Heartbeat => self.heartbeat_at = Some(now),
            Need::Tcp | Need::Direct => {}
        }
        self.advance(now);
    }

    /// Asks for a probe of the channels in use.
    pub fn request_probe(&mut self, now: Mono) {
        self.probe_wanted_at = Some(now);
        self.advance(now);
    }

    /// Reports that a service sends traffic to the peer, or tries to. This triggers a probe unless the session responds, because
    /// a working session tests its own paths.
    pub fn handle_traffic(&mut self, now: Mono) {
        (self.traffic_at, self.used_at) = (Some(now), Some(now));
        if !self.session.responds() {
            self.probe_wanted_at = Some(now);
        }
        self.advance(now);
    }

    /// Reports that the peer responds but does not deliver a service's traffic. Services then prefer their other
    /// targets for a while.
    pub fn handle_undelivered(&mut self, now: Mono) {
        self.health.handle_undelivered(now);
        self.advance(now);
    }

    /// Reports that this host now reaches its peers by another uplink. Its TCP channels are dialled again if needed.
    pub fn handle_new_uplink(&mut self, now: Mono) {
        for channel in self.channels.clone().iter().filter(|channel| channel.is_own && !channel.is_in_session()) {
            self.remove(if channel.state == ChannelState::Up { Action::Retire } else { Action::Abort }, channel.id);
        }
        self.candidates.iter_mut().for_each(|candidate| (candidate.failures, candidate.dialled_at) = (0, None));
        self.advance(now);
    }

    /// Reports that the peer has proved its key on a channel that this agent dialled.
    pub fn handle_opened(&mut self, id: ChannelId, now: Mono) {
        let Some(path) = self.channel(id).map(|channel| channel.path.clone()) else { return };
        self.candidate(&path).into_iter().for_each(|candidate| candidate.failures = 0);
        self.handle_exchange(id, now);
    }

    /// Adds a channel that the peer has dialled.
    pub fn handle_accepted(&mut self, path: ChannelPath, now: Mono) -> ChannelId {
        let accepted = || self.channels.iter().filter(|channel| !channel.is_own).map(|channel| channel.id);
        if accepted().count() >= ACCEPTED_MAX
            && let Some(oldest) = accepted().find(|id| !self.is_in_use(*id))
        {
            self.remove(Action::Abort, oldest);
        }
        if self.chosen.is_none() && self.can_dial != Some(false) {
            // The peer is back and its endpoints may work again, so reset their backoff.
            self.candidates.iter_mut().for_each(|candidate| candidate.failures = 0);
        }
        // Probe the other channels, because the peer may have dialled after losing them without this agent noticing.
        for channel in self.channels.iter_mut().filter(|channel| channel.is_open()) {
            Self::probe(channel, self.can_dial, &mut self.actions, now);
        }
        let id = self.next_id();
        self.channels.push(Channel::new(id, path, false, ChannelState::Up, now));
        self.handle_exchange(id, now);
        id
    }

    /// Reports that a channel could not be opened, has ended, or takes no more requests.
    pub fn handle_closed(&mut self, id: ChannelId, now: Mono) {
        let Some(at) = self.channels.iter().position(|channel| channel.id == id) else { return };
        let closed = self.channels.remove(at);
        if let ChannelState::Probing { since } = closed.state
            && let Some(candidate) = self.candidate(&closed.path)
        {
            (candidate.failures, candidate.failed_from) = (candidate.failures.saturating_add(1), Some(since));
        }
        self.advance(now);
    }

    /// Reports that a request was sent on a channel, so that a response is due.
    pub fn handle_sent(&mut self, id: ChannelId, now: Mono) {
        let Some(channel) = self.channel(id) else { return };
        channel.unanswered_since.get_or_insert(now);
        self.advance(now);
    }

    /// Reports that a frame has arrived on a channel.
    pub fn handle_heard(&mut self, id: ChannelId, now: Mono) {
        let Some(channel) = self.channel(id) else { return };
        (channel.state, channel.heard_at, channel.unanswered_since) = (ChannelState::Up, now, None);
        if self.health.state == PathState::Down {
            // The peer may be able to send but not to receive, so it must echo a probe first.
            self.probe_wanted_at = Some(now);
        } else {
            self.health.handle_heard(now);
        }
        self.advance(now);
    }

    pub fn handle_probe(&mut self, id: ChannelId, probe: Probe, now: Mono) {
        self.peer_can_dial = probe.can_dial.or(self.peer_can_dial);
        self.handle_heard(id, now);
    }

    pub fn handle_echo(&mut self, id: ChannelId, sent_at: u64, now: Mono) {
        let sent_at = Mono::from_duration(Duration::from_micros(sent_at));
        let Some(channel) = self.channel(id) else { return };
        let Some((last, _)) = channel.probed.filter(|(last, _)| sent_at <= *last) else { return };
        // A probe carries only whole microseconds, so an echo within 1 µs of the last probe confirms that probe.
        channel.confirmed_at = Some(if last - sent_at < Duration::from_micros(1) { last } else { sent_at });
        if self.chosen == Some(id) {
            self.tcp_round_trip = Some(now - sent_at);
        }
        if self.for_requests().is_none_or(|(used, _)| used == id) {
            self.round_trips.add(now - sent_at);
        } else if self.chosen == Some(id) {
            self.round_trips.allow_for(now - sent_at);
        }
        self.handle_exchange(id, now);
    }

    /// Reports how long the response to a request on the chosen channel took, if the peer needed no time to make it.
    pub fn handle_round_trip(&mut self, sample: Duration) {
        self.round_trips.add(sample);
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.advance(now);
    }
}

/// The methods by which the driver reads the link's actions and state.
impl Link {
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        self.deadline
    }

    /// Returns the best TCP channel that works.
    pub fn chosen(&self) -> Option<(ChannelId, &ChannelPath)> {
        self.channels.iter().find(|channel| Some(channel.id) == self.chosen).map(|channel| (channel.id, &channel.path))
    }

    pub fn is_open(&self, id: ChannelId) -> bool {
        self.channels.iter().any(|channel| channel.id == id && channel.is_open())
    }

    /// Returns the channel for a request that began at `since`, if one meets its need.
    pub fn channel_for(&self, need: Need, since: Mono) -> Option<(ChannelId, &ChannelPath)> {
        let is_confirmed = |id| self.channels.iter().any(|c| c.id == id && c.confirmed_at >= Some(since));
        match need {
            Need::Any => self.for_requests(),
            Need::Confirmed => self.for_requests().filter(|(id, _)| is_confirmed(*id)),
            Need::Heartbeat => self.chosen().or(self.for_requests()),
            Need::Tcp => self.chosen(),
            Need::Direct => self.chosen().filter(|(_, path)| !matches!(path, ChannelPath::Relay(_))),
        }
    }

    /// Returns the path in use if none of the peer's endpoints works.
    pub fn indirect_path(&self) -> Option<&ChannelPath> {
        // Keep reporting the last path while a channel on it is open, even a suspect one, because nothing better is known.
        let is_open =
            |path: &&ChannelPath| self.channels.iter().any(|channel| channel.is_open() && channel.path == **path);
        self.last_path.as_ref().filter(is_open).filter(|_| self.can_dial == Some(false))
    }

    /// Returns the relay at which both peers register for datagrams, if the chosen channel is relayed. The two may have chosen
    /// different channels, so each takes the first relay, in a fixed order, among all working channels.
    pub fn datagram_relay(&self) -> Option<PeerId> {
        // Keep naming a lost relay while the session responds without it, so that `auto` does not switch to TCP.
        if let (None, true, Some(ChannelPath::Relay(lost))) = (self.chosen, self.session.responds(), &self.last_path) {
            return Some(*lost);
        }
        let relay = |channel: &Channel| if let ChannelPath::Relay(relay) = channel.path { Some(relay) } else { None };
        let lowest = self
            .channels
            .iter()
            .filter(|channel| channel.state == ChannelState::Up)
            .filter_map(relay)
            .min_by_key(|relay| (relay.is_restricted(), *relay));
        lowest.filter(|_| matches!(self.chosen(), Some((_, ChannelPath::Relay(_)))))
    }

    /// Returns the endpoint that worked last.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        self.endpoint.as_ref()
    }

    /// Returns whether the peer cannot connect to this host, so that this host must open every connection and session.
    pub(crate) fn is_closed_to_peer(&self) -> bool {
        self.peer_can_dial == Some(false)
    }

    /// Returns whether the peer is known to connect to this host without a relay.
    pub fn is_dialled_by_peer(&self) -> bool {
        self.peer_can_dial == Some(true) || self.last_path == Some(ChannelPath::Reverse)
    }

    /// Returns whether this host can connect to the peer, if that is known.
    pub fn can_dial(&self) -> Option<bool> {
        self.can_dial
    }

    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trips.latest
    }

    /// Returns the shortest of the recent RTTs, if this host can connect to the peer.
    pub fn distance(&self) -> Option<Duration> {
        self.round_trips.shortest().filter(|_| self.can_dial == Some(true))
    }

    /// Returns the RTT of the last probe on the TCP channel.
    pub fn tcp_round_trip(&self) -> Option<Duration> {
        self.tcp_round_trip
    }

    /// Returns whether services may use the peer as their target.
    pub fn state(&self) -> PathState {
        self.health.state
    }
}

impl Link {
    fn channel(&mut self, id: ChannelId) -> Option<&mut Channel> {
        self.channels.iter_mut().find(|channel| channel.id == id)
    }

    /// Handles a handshake or an echo, which proves that a channel works in both directions.
    fn handle_exchange(&mut self, id: ChannelId, now: Mono) {
        self.health.handle_heard(now);
        self.handle_heard(id, now);
    }

    fn is_in_use(&self, id: ChannelId) -> bool {
        self.chosen == Some(id) || self.for_requests().is_some_and(|(used, _)| used == id)
    }

    fn next_id(&mut self) -> ChannelId {
        self.last_id += 1;
        ChannelId(self.last_id)
    }

    fn remove(&mut self, action: fn(ChannelId) -> Action, id: ChannelId) {
        self.channels.retain(|channel| channel.id != id);
        self.actions.push_back(action(id));
    }

    /// Returns whether the link keeps a channel open although no request needs one. It does for a service's target, and for a
    /// peer that cannot dial this host. If only a relay has ever worked, that peer can dial through the relay itself.
    fn is_kept(&self) -> bool {
        !self.is_idle && (self.is_target || (self.is_closed_to_peer() && self.endpoint.is_some()))
    }

    fn advance(&mut self, now: Mono) {
        if self.deadline.is_some_and(|due| now - due >= PAUSE_MIN) {
            let waits = self.channels.iter_mut().map(|channel| &mut channel.unanswered_since);
            waits.chain([&mut self.health.silent_since]).flatten().for_each(|since| *since = now);
        }
        let mut deadline = Deadline { now, next: None };
        self.judge_idleness(&mut deadline);
        self.notice_silence(&mut deadline);
        self.choose(&mut deadline);
        self.dial(&mut deadline);
        self.judge_endpoints(&mut deadline);
        self.tend_session_channel(&mut deadline);
        self.send_probes(&mut deadline);
        // Check again, so that the deadline includes the timeout of any probe that was just sent.
        self.notice_silence(&mut deadline);
        if self.is_target && self.is_idle {
            self.follow_gossip(&mut deadline);
        } else if self.is_target {
            self.judge_health(&mut deadline);
        } else {
            self.health = Health::new(now);
        }
        for end in [self.end_of_reverse_wait(), self.end_of_session_wait()].into_iter().flatten() {
            deadline.has_passed(end);
        }
        self.deadline = deadline.next;
    }

    fn notice_silence(&mut self, deadline: &mut Deadline) {
        let mut dead = Vec::new();
        for channel in &mut self.channels {
            let Some(since) = channel.unanswered_since else { continue };
            if deadline.has_passed(since + self.round_trips.probe_timeout()) {
                channel.state = ChannelState::Suspect;
            }
            dead.extend(deadline.has_passed(since + ABORT_AFTER).then_some(channel.id));
        }
        dead.into_iter().for_each(|id| self.remove(Action::Abort, id));
    }

    /// Chooses the best TCP channel that works, and closes this agent's channels that are not needed.
    fn choose(&mut self, deadline: &mut Deadline) {
        // Of equal channels the oldest wins, so a second agent with the peer's identity takes nothing from the first.
        let working =
            self.channels.iter().filter(|channel| channel.state == ChannelState::Up && !channel.is_in_session());
        let best = working.min_by_key(|channel| (self.rank(&channel.path), !channel.is_own, channel.id)).cloned();
        self.chosen = best.as_ref().map(|channel| channel.id);
        let Some(best) = best else {
            self.searching_since.get_or_insert(deadline.now);
            return;
        };
        for other in
            self.channels.clone().iter().filter(|other| other.is_own && other.id != best.id && !other.is_in_session())
        {
            match other.state {
                ChannelState::Up => self.remove(Action::Retire, other.id),
                ChannelState::Probing { .. } if self.rank(&other.path) >= self.rank(&best.path) => {
                    self.remove(Action::Abort, other.id);
                }
                _ => {}
            }
        }
        (self.searching_since, self.last_path) = (None, Some(best.path));
        let used_at = self.needed_direct_at.map_or(best.heard_at, |needed_at| needed_at.max(best.heard_at));
        if best.is_own && !self.is_kept() && deadline.has_passed(used_at + IDLE_LIMIT) {
            self.remove(Action::Retire, best.id);
            self.choose(deadline);
        }
    }

    fn send_probes(&mut self, deadline: &mut Deadline) {
        let (is_kept, for_requests) = (self.is_kept(), self.for_requests().map(|(id, _)| id));
        for channel in self.channels.iter_mut().filter(|channel| channel.is_open()) {
            let is_chosen = Some(channel.id) == self.chosen;
            let probed_at = channel.probed.map(|(at, _)| at);
            let has_news = channel.probed.is_none_or(|(_, told)| told != self.can_dial);
            let due = match channel.unanswered_since {
                _ if is_chosen && (has_news || self.probe_wanted_at > probed_at) => Some(deadline.now),
                _ if Some(channel.id) == for_requests && self.probe_wanted_at > probed_at => Some(deadline.now),
                // Keep probing an unanswered channel, so that TCP can detect a lost segment before its retransmit timeout.
                Some(since) => probed_at.max(Some(since + self.round_trips.slowest())).map(|at| at + PROBE_INTERVAL),
                None if is_chosen && is_kept => Some(channel.heard_at + KEEPALIVE),
                // The peer should have closed this idle channel, so probe whether it has vanished. A session detects that itself.
                None if !channel.is_own && !channel.is_in_session() => Some(channel.heard_at + 2 * IDLE_LIMIT),
                None => None,
            };
            if due.is_some_and(|due| deadline.has_passed(due)) {
                Self::probe(channel, self.can_dial, &mut self.actions, deadline.now);
                deadline.has_passed(deadline.now + PROBE_INTERVAL);
            }
        }
    }

    fn probe(channel: &mut Channel, can_dial: Option<bool>, actions: &mut VecDeque<Action>, now: Mono) {
        channel.unanswered_since.get_or_insert(now);
        channel.probed = Some((now, can_dial));
        actions.push_back(Action::Probe(channel.id, Probe { sent_at: now.since_start().as_micros() as u64, can_dial }));
    }
}
