//! Decides when requests travel in a stream of the peer's session, and uses the session's state to judge the peer's health.

use super::{Action, Channel, ChannelId, ChannelPath, ChannelState, Deadline, IDLE_LIMIT, Link};
use arctic_core::{
    model::{Mono, PeerId, SessionReport},
    routing::is_clearly_shorter,
};
use std::time::Duration;

/// How long a request for which TCP has failed waits for a channel in the session.
const SESSION_WAIT: Duration = Duration::from_secs(2);

/// What the link knows about the session with its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SessionState {
    /// The peer's release has no session, or this agent's data plane is not running.
    #[default]
    Unavailable,
    /// Nothing uses the session. A stream would open it.
    Closed,
    /// The peer responds, directly or through a relay.
    OverUdp,
    OverTcp,
    /// The peer has not responded for this long.
    Silent(Duration),
}

impl From<&SessionReport> for SessionState {
    fn from(report: &SessionReport) -> Self {
        match report.preferred() {
            Some(preferred) if preferred.path.is_tcp() => Self::OverTcp,
            Some(_) => Self::OverUdp,
            None => report.silent_for.map_or(Self::Closed, Self::Silent),
        }
    }
}

impl SessionState {
    pub(super) fn responds(self) -> bool {
        matches!(self, Self::OverUdp | Self::OverTcp)
    }

    fn is_silent(self) -> bool {
        matches!(self, Self::Silent(_))
    }
}

impl Link {
    /// Reports the state of the session, and whether either end has named uplinks.
    pub fn set_session(&mut self, session: SessionState, is_bonded: bool, now: Mono) {
        match (self.session.responds(), session) {
            // Perhaps only UDP has failed. At most one probe timeout of the silence is counted, which leaves time for a
            // probe over TCP before the peer is judged down.
            (true, SessionState::Silent(silence)) => {
                let counted = silence.min(self.round_trips.probe_timeout());
                self.health.silent_since = Some(Mono::from_duration(now.since_start().saturating_sub(counted)));
                self.probe_wanted_at = Some(now);
            }
            (false, _) if session.responds() => self.session_candidate.failures = 0,
            _ => {}
        }
        (self.session, self.is_bonded) = (session, is_bonded);
        self.advance(now);
    }

    /// Reports the relay of the session with its RTT. The TCP channel moves there too if that is clearly shorter than its own.
    /// Returns the relay that the link then prefers, which must be among its candidates.
    pub fn follow_session_relay(&mut self, relayed: Option<(PeerId, Duration)>) -> Option<PeerId> {
        let is_relayed = matches!(self.chosen(), Some((_, ChannelPath::Relay(_))));
        let is_nearer = |(relay, round_trip): &(PeerId, Duration)| {
            self.nearer_relay == Some(*relay)
                || (is_relayed && self.tcp_round_trip.is_some_and(|own| is_clearly_shorter(*round_trip, own)))
        };
        self.nearer_relay = relayed.filter(is_nearer).map(|(relay, _)| relay).filter(|relay| !relay.is_restricted());
        self.nearer_relay
    }

    /// Returns the relays of the channels that are open, whichever side has dialled them.
    pub fn relays_in_use(&self) -> impl Iterator<Item = PeerId> {
        let open = self.channels.iter().filter(|channel| channel.is_open());
        open.filter_map(|channel| if let ChannelPath::Relay(relay) = channel.path { Some(relay) } else { None })
    }

    /// Returns the channel that requests take.
    pub fn for_requests(&self) -> Option<(ChannelId, &ChannelPath)> {
        let takes_session = match self.chosen {
            Some(_) => self.session == SessionState::OverUdp && self.prefers_session(),
            None => !self.session.is_silent(),
        };
        let in_session = self.session_channel().filter(|_| takes_session);
        in_session.map(|channel| (channel.id, &channel.path)).or(self.chosen())
    }

    /// Returns whether the peer responds in its session, although no TCP path has worked for the whole timeout `patience`.
    pub fn has_only_session(&self, now: Mono) -> bool {
        !self.is_idle
            && self.session.responds()
            && self.searching_since.is_some_and(|since| now - since >= self.round_trips.patience())
    }

    /// Returns whether requests should use the session rather than TCP. They should if no TCP channel works, with named uplinks,
    /// since TCP cannot fail over between them, and instead of a relayed channel, which cannot find a direct path.
    fn prefers_session(&self) -> bool {
        self.is_bonded || self.chosen().is_none_or(|(_, path)| matches!(path, ChannelPath::Relay(_)))
    }

    fn session_channel(&self) -> Option<&Channel> {
        let working = self.channels.iter().filter(|c| c.is_in_session() && c.state == ChannelState::Up);
        working.min_by_key(|channel| (!channel.is_own, channel.id))
    }

    /// Returns when a request stops waiting for the channel that is being opened in the session.
    pub(super) fn end_of_session_wait(&self) -> Option<Mono> {
        let since = self.dialling_since(&ChannelPath::Session).filter(|_| !self.session.is_silent())?;
        Some(since + SESSION_WAIT + 2 * self.round_trips.slowest())
    }

    /// Keeps one channel open in the session while requests prefer it.
    pub(super) fn tend_session_channel(&mut self, deadline: &mut Deadline) {
        // Heartbeats keep a bonded session's channel open, so that a request during a failover need not wait for one.
        let requested_at = self.requested_at.max(self.heartbeat_at.filter(|_| {
            (self.is_bonded || self.chosen.is_none()) && (self.contact.is_kept() || self.session.responds())
        }));
        let is_wanted = self.session != SessionState::Unavailable
            && self.prefers_session()
            && requested_at.is_some_and(|at| !deadline.has_passed(at + IDLE_LIMIT));
        let best = self.session_channel().map(|channel| channel.id);
        for own in self.channels.clone().iter().filter(|channel| channel.is_own && channel.is_in_session()) {
            if own.state == ChannelState::Up && (!is_wanted || Some(own.id) != best) {
                self.remove(Action::Retire, own.id);
            }
        }
        // Open no channel in a silent session, which is already searching for a path and reports when it has found one.
        let may_open = self.session.responds()
            || (self.session == SessionState::Closed && requested_at > self.session_candidate.dialled_at);
        if !is_wanted || !may_open || best.is_some() || self.dialling_since(&ChannelPath::Session).is_some() {
            return;
        }
        let direct = self.end_of_direct_head_start().filter(|_| !self.is_bonded && !self.session.responds());
        let due = self.session_candidate.end_of_pause(self.chosen.is_some()).max(direct);
        if due.is_none_or(|due| deadline.has_passed(due)) {
            self.session_candidate.dialled_at = Some(deadline.now);
            self.begin_dial(ChannelPath::Session, deadline.now);
        }
    }

    /// Updates whether services may use the peer as their target.
    pub(super) fn judge_health(&mut self, deadline: &mut Deadline) {
        if self.session.responds() {
            self.health.handle_heard(deadline.now);
            // Flows by `tcp` need a TCP path, so without one the peer is marked as recovering, and services prefer other targets.
            if self.searching_since.is_some_and(|since| deadline.has_passed(since + self.round_trips.patience())) {
                self.health.handle_undelivered(deadline.now);
            }
        }
        let chosen = self.channels.iter().find(|channel| Some(channel.id) == self.chosen);
        let is_waiting = !self.session.responds() && chosen.is_none_or(|channel| channel.unanswered_since.is_some());
        self.health.advance(is_waiting, &self.round_trips, deadline);
    }
}
