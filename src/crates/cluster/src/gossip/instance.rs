//! Handles two running agents that use one identity (cluster.md §7). Peers accept one instance and reject the other.
//!
//! A restart initially looks like a second instance. This agent therefore sends a heartbeat to the peer's known
//! endpoint and accepts the instance that responds there. It switches to another instance only if that instance
//! responds at the endpoint, or if the accepted instance has gone silent or announced its shutdown.

use super::{Event, Gossip, Reject, SILENCE_LIMIT};
use arctic_core::{
    model::{Mono, PeerId},
    wire::gossip::{Heartbeat, Op, Request},
};
use std::{collections::BTreeMap, time::Duration};

/// How long a peer's agent process must be silent before a process that runs on a copy of its database, such as a
/// backup, may replace it. Each start increments a counter in the database, so a copy is recognized by a counter that
/// has not increased.
const OLDER_COPY_AFTER: Duration = Duration::from_secs(300);
/// How long a second agent with a peer's identity must be silent before the conflict is no longer reported.
const RIVAL_FORGOTTEN_AFTER: Duration = Duration::from_secs(60);
/// How long a peer must keep rejecting this agent as a duplicate identity before that counts as a conflict. A normal
/// restart can cause rejections for a shorter time.
const REFUSAL_PERSISTENT_AFTER: Duration = Duration::from_secs(5);

/// The state for detecting two running agents that use one peer identity: the rival processes that have contacted this
/// agent, and the peers that reject this agent as a duplicate. The process that is accepted for each peer is stored in
/// [`Link::heard`](super::link::Link::heard) instead.
#[derive(Debug, Clone, Default)]
pub(super) struct Copies {
    rivals: BTreeMap<PeerId, Rival>,
    /// The peers that reject this agent because they accept another agent with the same identity, with the times of
    /// their first and last rejection.
    refusals: BTreeMap<PeerId, (Mono, Mono)>,
    /// Whether peers reject this agent as a duplicate identity, as last reported in `Event::Contested`.
    contested: bool,
}

#[derive(Debug, Clone)]
struct Rival {
    instance: String,
    since: Mono,
    last: Mono,
    /// Whether a message arrived from the peer's accepted process after a second process with the same identity
    /// appeared, which proves that both are running.
    is_second: bool,
}

impl Copies {
    pub(crate) fn are_two(&self, peer: PeerId, now: Mono) -> bool {
        self.rivals.get(&peer).is_some_and(|r| r.is_second && now - r.last < RIVAL_FORGOTTEN_AFTER)
    }

    /// Returns whether `peer` rejects this agent as a duplicate identity. Such a rejection also shows that the peer is reachable.
    pub(crate) fn is_refused_by(&self, peer: PeerId) -> bool {
        self.refusals.contains_key(&peer)
    }

    pub(crate) fn forget(&mut self, peer: PeerId) {
        self.rivals.remove(&peer);
        self.refusals.remove(&peer);
    }

    fn refuses_persistently(&self, peer: PeerId) -> bool {
        self.refusals.get(&peer).is_some_and(|(first, last)| *last - *first >= REFUSAL_PERSISTENT_AFTER)
    }
}

impl Gossip {
    /// Rejects a gossip request from a second agent process that uses the identity of peer `from`, unless that process
    /// may replace the known one. It may if the known process has stopped or gone silent. A rejection can trigger a
    /// heartbeat to the peer's endpoint, to find out which process runs there.
    pub(super) fn check_instance(&mut self, from: PeerId, request: &Request, now: Mono) -> Result<(), Reject> {
        let Some(instance) = request.instance() else { return Ok(()) };
        let starts = if let Request::Heartbeat(heartbeat) = request { Some(heartbeat.facts.starts) } else { None };
        // Reject an instance other than the one that an anchor reports, or a clone could fool peers that never hear the original.
        if self.links.get(&from).is_some_and(|link| !link.has_stopped())
            && self
                .hearsay(from)
                .is_some_and(|report| !report.anchor.is_restricted() && report.sighting.facts.instance != instance)
        {
            return Err(Reject::Unsettled);
        }
        let Some(link) = self.links.get_mut(&from) else { return Ok(()) };
        let has_stopped = link.has_stopped();
        let Some(accepted) = link.heard_mut() else { return Ok(()) };
        let silence = now - accepted.at;
        if accepted.facts.instance == instance {
            accepted.at = now;
            self.accepted_is_alive(from);
            return Ok(());
        }
        let is_next = starts.is_some_and(|starts| starts > accepted.facts.starts);
        if (is_next && (has_stopped || silence >= SILENCE_LIMIT)) || (starts.is_some() && silence >= OLDER_COPY_AFTER) {
            self.copies.rivals.remove(&from);
            return Ok(());
        }
        let known = self.copies.rivals.remove(&from).filter(|rival| rival.instance == instance);
        let (since, is_second) = known.map_or((now, false), |rival| (rival.since, rival.is_second));
        if matches!(request, Request::Heartbeat(last) if last.stopping) {
            return Err(if is_second { Reject::IdentityConflict } else { Reject::Unsettled });
        }
        self.copies.rivals.insert(from, Rival { instance: instance.to_owned(), since, last: now, is_second });
        if is_second {
            return Err(Reject::IdentityConflict);
        }
        self.schedule_heartbeat_now(from, now);
        Err(Reject::Unsettled)
    }

    pub(super) fn schedule_heartbeat_now(&mut self, peer: PeerId, now: Mono) {
        if let Some(link) = self.links.get_mut(&peer) {
            let work = link.work_mut();
            (work.heartbeat_at, work.is_asked) = (Some(now), true);
            self.touch(peer);
        }
    }

    /// Records that the known agent process of `peer` is still running. If another process has used the same identity
    /// in the meantime, that process is reported as a duplicate, because it cannot be a restart.
    fn accepted_is_alive(&mut self, peer: PeerId) {
        if let Some(rival) = self.copies.rivals.get_mut(&peer).filter(|rival| !rival.is_second) {
            rival.is_second = true;
            self.events.push_back(Event::TwoCopies(peer));
        }
    }

    /// Decides which of two agent processes holds a peer's identity: the one that responded to a heartbeat sent to the
    /// peer's endpoint at `sent_at`. If the heartbeat was sent before the second process appeared, the first process
    /// may have restarted since it responded. In that case another heartbeat is sent.
    pub(super) fn confirm_instance(&mut self, from: PeerId, heartbeat: &Heartbeat, sent_at: Option<Mono>, now: Mono) {
        let accepted = self.links.get(&from).and_then(|link| link.heard());
        let is_accepted = accepted.is_none_or(|heard| heard.facts.instance == heartbeat.facts.instance);
        let Some(rival) = self.copies.rivals.get(&from) else { return };
        if !is_accepted {
            self.copies.rivals.remove(&from);
        } else if sent_at.is_some_and(|sent| sent >= rival.since) {
            self.accepted_is_alive(from);
        } else if !rival.is_second {
            self.schedule_heartbeat_now(from, now);
        }
    }

    /// Records that a peer rejected this agent with IDENTITY_CONFLICT, because it accepts another agent with the same
    /// identity. The caller must also report the gossip request as failed.
    pub fn handle_identity_refusal(&mut self, from: PeerId, now: Mono) {
        self.now = now;
        // Ignore a restricted member's rejection, because it could otherwise make this agent deactivate its services.
        if self.links.contains_key(&from) && !from.is_restricted() {
            self.copies.refusals.entry(from).or_insert((now, now)).1 = now;
        }
        self.drive(now);
    }

    /// Forgets that a peer rejected this agent as a duplicate identity, because the peer has now accepted a request
    /// that carried this agent's instance id.
    pub(super) fn was_accepted(&mut self, by: PeerId, op: Op) {
        if op != Op::Reconcile {
            self.copies.refusals.remove(&by);
        }
    }

    /// Decides whether this agent counts as a duplicate of another running agent with the same identity, and emits an
    /// event if that has changed. This agent is a duplicate only while the peers that reject it outnumber the healthy
    /// peers that accept it, so that one peer cannot overrule the others.
    pub(super) fn update_contested(&mut self) {
        if self.copies.refusals.is_empty() && !self.copies.contested {
            return;
        }
        let refuses = |peer: PeerId| self.copies.refuses_persistently(peer);
        let refusing = self.links.keys().copied().filter(|peer| refuses(*peer)).count();
        let hearing = self
            .links
            .values()
            .filter(|link| link.is_healthy() && !refuses(link.peer()) && self.hearsay(link.peer()).is_none())
            .count();
        let contested = refusing > hearing;
        if contested != self.copies.contested {
            self.copies.contested = contested;
            self.events.push_back(Event::Contested(contested));
        }
    }
}
