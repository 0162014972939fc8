//! Decides when a link dials which path.

use super::{Action, Channel, ChannelPath, ChannelState, Deadline, IDLE_LIMIT, Link, Need};
use crate::gossip::{Contact, HEARTBEAT_INTERVAL};
use arctic_core::model::{Endpoint, Mono};
use std::time::Duration;

/// How long a path is dialled alone before the next one of its kind is tried too.
const HEAD_START: Duration = Duration::from_millis(250);
/// How long an endpoint is dialled before the link takes it for closed and turns to other paths.
const DIRECT_HEAD_START: Duration = Duration::from_secs(1);
/// The pause between the starts of two attempts on one path. It doubles with each failure, up to one of the limits below.
const PAUSE: Duration = Duration::from_millis(250);
/// The longest pause between attempts while no path works, so that a peer that returns is found within seconds.
const PAUSE_IN_OUTAGE: Duration = Duration::from_secs(2);
/// The longest pause between attempts once an outage has lasted `LONG_OUTAGE`, by which time its flows have timed out.
const PAUSE_IN_LONG_OUTAGE: Duration = Duration::from_secs(30);
const LONG_OUTAGE: Duration = Duration::from_secs(15 * 60);
/// The longest pause between attempts on a better path while a worse one works.
const PAUSE_TO_IMPROVE: Duration = Duration::from_secs(300);
/// How long a request waits for a peer that may be about to dial this host, as after a reload of either.
const REVERSE_WAIT: Duration = Duration::from_secs(2);

/// A path that this agent can dial.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub path: ChannelPath,
    pub dialled_at: Option<Mono>,
    /// When the last attempt that failed had begun.
    pub failed_from: Option<Mono>,
    /// The number of attempts in a row that have failed.
    pub failures: u32,
}

impl Candidate {
    pub(crate) fn new(path: ChannelPath) -> Self {
        Self { path, dialled_at: None, failed_from: None, failures: 0 }
    }

    fn after_pause(&self, limit: Duration) -> Option<Mono> {
        self.dialled_at.map(|at| at + (PAUSE * (1 << self.failures.min(12))).min(limit))
    }

    /// Returns when the path may be dialled again, which depends on whether another one works.
    pub(crate) fn end_of_pause(&self, has_path: bool) -> Option<Mono> {
        self.after_pause(if has_path { PAUSE_TO_IMPROVE } else { PAUSE_IN_OUTAGE })
    }
}

impl Link {
    pub(super) fn candidate(&mut self, path: &ChannelPath) -> Option<&mut Candidate> {
        self.candidates.iter_mut().chain([&mut self.session_candidate]).find(|candidate| candidate.path == *path)
    }

    pub(super) fn begin_dial(&mut self, path: ChannelPath, now: Mono) {
        let id = self.next_id();
        self.channels.push(Channel::new(id, path.clone(), true, ChannelState::Probing { since: now }, now));
        self.actions.push_back(Action::Dial(id, path));
    }

    /// Replaces the candidates, and keeps what is known about those that stay.
    pub(super) fn replace_candidates(&mut self, paths: impl Iterator<Item = ChannelPath>) {
        let known = std::mem::take(&mut self.candidates);
        for path in paths {
            if self.candidates.iter().all(|candidate| candidate.path != path) {
                let kept = known.iter().find(|candidate| candidate.path == path).cloned();
                self.candidates.push(kept.unwrap_or(Candidate::new(path)));
            }
        }
    }

    /// Returns the rank of a path. A lower one is better.
    pub(super) fn rank(&self, path: &ChannelPath) -> (u8, usize) {
        match path {
            ChannelPath::Endpoint(_) => (0, self.candidates.iter().position(|c| c.path == *path).unwrap_or(usize::MAX)),
            ChannelPath::Reverse => (1, 0),
            // A restricted member ranks last among relays, because it could answer every probe and still drop the traffic.
            ChannelPath::Relay(relay) if relay.is_restricted() => (2, 2),
            ChannelPath::Relay(relay) => (2, (self.nearer_relay != Some(*relay)).into()),
            ChannelPath::Session => (3, 0),
        }
    }

    /// Returns when the running attempt to dial `path` began.
    pub(super) fn dialling_since(&self, path: &ChannelPath) -> Option<Mono> {
        self.channels.iter().filter(|channel| channel.path == *path).find_map(|channel| match channel.state {
            ChannelState::Probing { since } => Some(since),
            _ => None,
        })
    }

    /// Returns whether the link is dialling one of `endpoints` and has not seen it fail, as when the peer has just
    /// announced a new address.
    pub fn is_trying(&self, endpoints: &[Endpoint]) -> bool {
        let is_listed =
            |path: &ChannelPath| matches!(path, ChannelPath::Endpoint(endpoint) if endpoints.contains(endpoint));
        self.candidates.iter().any(|c| c.failures == 0 && is_listed(&c.path) && self.dialling_since(&c.path).is_some())
    }

    /// Returns when the link stops waiting for the endpoints that it is dialling.
    pub(super) fn end_of_direct_head_start(&self) -> Option<Mono> {
        let hopeful = self.candidates.iter().filter(|c| matches!(c.path, ChannelPath::Endpoint(_)) && c.failures == 0);
        let since = hopeful.filter_map(|candidate| self.dialling_since(&candidate.path)).max()?;
        Some(since + DIRECT_HEAD_START + 2 * self.round_trips.slowest())
    }

    /// Dials the paths that are due and better than the one in use.
    pub(super) fn dial(&mut self, deadline: &mut Deadline) {
        let in_use = self.chosen().map(|(_, path)| self.rank(path));
        let mut previous: Option<(u8, Mono)> = None;
        for at in 0..self.candidates.len() {
            let path = self.candidates[at].path.clone();
            let rank = self.rank(&path);
            if self.dialling_since(&path).is_none() && in_use.is_none_or(|in_use| rank < in_use) {
                let turn = previous.filter(|(kind, _)| *kind == rank.0).map(|(_, since)| since + HEAD_START);
                let direct = self.end_of_direct_head_start().filter(|_| {
                    matches!(path, ChannelPath::Relay(_)) && self.contact != Contact::Reported { is_closed: true }
                });
                let due = self.next_attempt(&self.candidates[at], in_use.is_some(), deadline.now);
                if due.is_some_and(|due| deadline.has_passed([turn, direct].into_iter().flatten().fold(due, Mono::max)))
                {
                    self.candidates[at].dialled_at = Some(deadline.now);
                    self.begin_dial(path.clone(), deadline.now);
                }
            }
            previous = self.dialling_since(&path).map(|since| (rank.0, since)).or(previous);
        }
    }

    /// Returns when a candidate should be dialled, or `None` if nothing needs it.
    fn next_attempt(&self, candidate: &Candidate, has_path: bool, now: Mono) -> Option<Mono> {
        let after = |limit| candidate.after_pause(limit).or(Some(now));
        let is_awaited = |asked: Option<Mono>| asked > candidate.dialled_at;
        let needed_at =
            if matches!(candidate.path, ChannelPath::Relay(_)) { self.needed_at } else { self.needed_direct_at };
        // Ignore an old request, which has ended. Dialling for it would reopen a channel that was just closed as idle.
        let needed_at = needed_at.filter(|at| now - *at < IDLE_LIMIT);
        if has_path {
            // If this host is known to reach the peer, dial a better path only on demand. In a large cluster, most channels serve
            // one heartbeat and need no second channel in the other direction.
            let is_wanted = self.can_dial != Some(true) || self.is_kept() || is_awaited(needed_at);
            after(PAUSE_TO_IMPROVE).filter(|_| is_wanted)
        } else if is_awaited(needed_at) {
            after(PAUSE)
        } else if self.is_kept() || self.may_be_closed_to_peer(now) {
            let is_long = self.searching_since.is_some_and(|since| now - since >= LONG_OUTAGE);
            after(if is_long && !is_awaited(self.traffic_at) { PAUSE_IN_LONG_OUTAGE } else { PAUSE_IN_OUTAGE })
        } else {
            None
        }
    }

    /// Returns whether the peer is in use, but has not said yet that it can dial this host. It may then depend on this
    /// agent to dial, as when a host behind NAT boots before its line is up.
    fn may_be_closed_to_peer(&self, now: Mono) -> bool {
        !self.is_idle
            && self.peer_can_dial.is_none()
            && self.needed_at.is_some_and(|at| now - at < 2 * HEARTBEAT_INTERVAL)
    }

    /// Updates whether this host can connect to the peer.
    pub(super) fn judge_endpoints(&mut self, deadline: &mut Deadline) {
        match self.chosen().map(|(_, path)| path.clone()) {
            Some(ChannelPath::Endpoint(endpoint)) => (self.can_dial, self.endpoint) = (Some(true), Some(endpoint)),
            Some(_) => {
                let endpoints = self.candidates.iter().filter(|c| matches!(c.path, ChannelPath::Endpoint(_)));
                let mut hopeful = endpoints.filter(|candidate| candidate.failures == 0);
                if hopeful.all(|candidate| self.dialling_since(&candidate.path).is_some())
                    && self.end_of_direct_head_start().is_none_or(|end| deadline.has_passed(end))
                {
                    self.can_dial = Some(false);
                }
            }
            None => {}
        }
    }

    /// Returns when the link stops waiting for the peer to dial this host.
    pub(super) fn end_of_reverse_wait(&self) -> Option<Mono> {
        self.searching_since.filter(|_| self.can_dial != Some(true)).map(|since| since + REVERSE_WAIT)
    }

    /// Returns whether no path works, and every candidate has failed for a request that began at `since`.
    pub fn has_failed(&self, since: Mono, need: Need, now: Mono) -> bool {
        let may_relay = need != Need::Direct;
        let mut candidates = self.candidates.iter().filter(|c| may_relay || !matches!(c.path, ChannelPath::Relay(_)));
        self.channel_for(if need.allows_session() { Need::Any } else { need }, since).is_none()
            && self.end_of_reverse_wait().is_none_or(|end| now >= end)
            && self.end_of_session_wait().is_none_or(|end| now >= end || !need.allows_session())
            && candidates.all(|candidate| match self.chosen {
                // While a relay works, the endpoints are rarely dialled, so wait only for attempts that are already running.
                Some(_) => self.dialling_since(&candidate.path).is_none(),
                None => candidate.failed_from >= Some(since),
            })
    }
}
