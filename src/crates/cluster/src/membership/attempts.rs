//! Schedules the handshakes that the agent starts automatically, and the retries of failed ones (cluster.md §4).

use super::PeerRow;
use arctic_core::{
    model::{Endpoint, Mono, PeerId, PeerStatus},
    wire::handshake::bounded_endpoints,
};
use std::{collections::BTreeMap, time::Duration};

/// The limit on automatic handshakes that run concurrently. Further handshakes wait.
pub const JOINS_AT_ONCE_MAX: usize = 16;
/// The initial backoff between automatic handshakes with one peer. It doubles after each retry, up to
/// [`RENEWAL_PAUSE_MAX`].
///
/// The backoff applies to retries after a failure, and also to handshakes that the peer triggers, for example by
/// responding with HTTP 401 because it has lost its database. A 401 can have other causes, and two agents that reject
/// each other must not repeat handshakes in a tight loop.
pub(crate) const RENEWAL_PAUSE: Duration = Duration::from_secs(10);
pub const RENEWAL_PAUSE_MAX: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerSchedule {
    attempt: Attempt,
    /// The current backoff for handshakes with this peer. After an attempt ends, neither its failure nor a message from
    /// the peer triggers another attempt for this long.
    pause: Duration,
    /// Whether the current handshake is only a retry of a failed one, rather than being triggered by new information
    /// about the peer. During such a retry, the peer's status stays `unreachable`.
    is_repetition: bool,
    /// Since when the handshake has been due but held back.
    held_since: Option<Mono>,
}

impl PeerSchedule {
    fn new(attempt: Attempt) -> Self {
        Self { attempt, pause: RENEWAL_PAUSE, is_repetition: false, held_since: None }
    }

    /// Schedules another handshake if the backoff has elapsed, and returns whether it did. It also doubles the backoff, or resets
    /// it after a long quiet period.
    fn renew(&mut self, endpoints: Vec<Endpoint>, now: Mono) -> bool {
        let Attempt::Ended { at, .. } = &self.attempt else { return false };
        let rested = now - *at;
        if rested < self.pause {
            return false;
        }
        self.pause =
            if rested >= 2 * RENEWAL_PAUSE_MAX { RENEWAL_PAUSE } else { (2 * self.pause).min(RENEWAL_PAUSE_MAX) };
        self.attempt = Attempt::Due(endpoints);
        self.is_repetition = false;
        true
    }

    /// Retries a failed automatic handshake once the backoff has elapsed. Otherwise a long fault, or a record that
    /// reached the other peer late, could keep two peers from ever trusting each other.
    fn try_again(&mut self, now: Mono) {
        if let Attempt::Ended { failed: true, called, .. } = &self.attempt {
            let called = called.clone();
            self.is_repetition = self.renew(called, now);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Attempt {
    Due(Vec<Endpoint>),
    /// A handshake is running. `then` holds endpoints that were learned in the meantime, which are tried if this attempt fails.
    Running {
        called: Vec<Endpoint>,
        then: Option<Vec<Endpoint>>,
    },
    /// The handshake has ended. After a failure, it is retried when something changes or the backoff has elapsed.
    Ended {
        called: Vec<Endpoint>,
        failed: bool,
        at: Mono,
    },
}

/// The state of automatic handshakes, with at most one entry per known peer.
#[derive(Debug, Clone, Default)]
pub struct Attempts {
    by_peer: BTreeMap<PeerId, PeerSchedule>,
}

impl Attempts {
    /// Schedules a handshake with every known but untrusted peer after the agent starts.
    pub fn resume(&mut self, peers: &[PeerRow]) {
        for row in peers.iter().filter(|p| !p.trusted) {
            self.begin(row.peer_id, row.all_endpoints());
        }
    }

    /// Schedules a handshake with an untrusted peer that a trusted peer vouches for.
    pub(crate) fn handle_voucher(&mut self, peer: PeerId, endpoints: Vec<Endpoint>) {
        match self.by_peer.get_mut(&peer).map(|schedule| &mut schedule.attempt) {
            Some(Attempt::Running { called, then }) => {
                let more = endpoints.iter().any(|e| !called.contains(e));
                *then = more.then_some(endpoints).or(then.take());
            }
            _ => self.begin(peer, endpoints),
        }
    }

    /// Adds the endpoints that a known but untrusted peer announced through gossip. They are unverified, so they are
    /// tried first but replace no known endpoint. Returns whether a handshake should now be started.
    pub(crate) fn handle_endpoints(&mut self, row: &PeerRow, told: &[Endpoint]) -> bool {
        let Some(schedule) = self.by_peer.get_mut(&row.peer_id).filter(|_| !row.trusted) else { return false };
        let (Attempt::Due(called) | Attempt::Running { called, .. } | Attempt::Ended { called, .. }) =
            &schedule.attempt;
        if told.iter().all(|endpoint| called.contains(endpoint)) {
            return false;
        }
        let mut endpoints = told.to_vec();
        endpoints.extend(row.all_endpoints());
        let endpoints = bounded_endpoints(&endpoints);
        match &mut schedule.attempt {
            Attempt::Due(called) => *called = endpoints,
            Attempt::Running { then, .. } => *then = Some(endpoints),
            Attempt::Ended { failed: true, .. } => *schedule = PeerSchedule::new(Attempt::Due(endpoints)),
            Attempt::Ended { failed: false, .. } => return false,
        }
        true
    }

    fn begin(&mut self, peer: PeerId, endpoints: Vec<Endpoint>) {
        self.by_peer.insert(peer, PeerSchedule::new(Attempt::Due(endpoints)));
    }

    /// Handles a trusted peer's response that it does not know this agent, which means that it has lost its database.
    /// Returns whether a handshake is now due.
    pub(crate) fn handle_unknown_there(&mut self, row: &PeerRow, now: Mono) -> bool {
        row.trusted && self.renew(row, now)
    }

    /// Handles an incoming request from a peer with which the last handshake failed. Returns whether another handshake
    /// should now be started.
    pub(crate) fn handle_contact(&mut self, row: &PeerRow, now: Mono) -> bool {
        let attempt = self.by_peer.get(&row.peer_id).map(|schedule| &schedule.attempt);
        let has_failed = matches!(attempt, Some(Attempt::Ended { failed: true, .. }));
        !row.trusted && has_failed && self.renew(row, now)
    }

    fn renew(&mut self, row: &PeerRow, now: Mono) -> bool {
        let Some(schedule) = self.by_peer.get_mut(&row.peer_id) else {
            self.begin(row.peer_id, row.all_endpoints());
            return true;
        };
        schedule.renew(row.all_endpoints(), now)
    }

    /// Cancels any scheduled handshake with `peer` after one has succeeded, whichever side initiated it. The next
    /// handshake must wait for the backoff, because the peer may briefly reject this agent's requests until it has
    /// stored the new trust.
    pub(crate) fn handle_trusted(&mut self, peer: PeerId, now: Mono) {
        let ended = Attempt::Ended { called: Vec::new(), failed: false, at: now };
        let schedule = self.by_peer.entry(peer).or_insert_with(|| PeerSchedule::new(ended.clone()));
        if !matches!(schedule.attempt, Attempt::Running { .. }) {
            schedule.attempt = ended;
        }
    }

    /// Reschedules all failed handshakes after the local license changed, because they may succeed now. Returns whether
    /// any is due.
    pub fn handle_license_change(&mut self) -> bool {
        let mut is_due = false;
        for schedule in self.by_peer.values_mut() {
            if let Attempt::Ended { failed: true, called, .. } = &mut schedule.attempt {
                *schedule = PeerSchedule::new(Attempt::Due(std::mem::take(called)));
                is_due = true;
            }
        }
        is_due
    }

    /// Returns at most `room` peers whose handshake is due, and marks those handshakes as running.
    pub fn take_due(&mut self, room: usize, now: Mono) -> Vec<(PeerId, Vec<Endpoint>)> {
        self.waiting(now).into_iter().take(room).filter_map(|(peer, _)| self.start(peer)).collect()
    }

    pub(super) fn running(&self) -> impl Iterator<Item = PeerId> {
        self.by_peer
            .iter()
            .filter(|(_, schedule)| matches!(schedule.attempt, Attempt::Running { .. }))
            .map(|(peer, _)| *peer)
    }

    /// Makes failed handshakes due again once their backoff has elapsed. Returns each due peer with how long it has been waiting.
    pub(super) fn waiting(&mut self, now: Mono) -> Vec<(PeerId, Duration)> {
        self.by_peer.values_mut().for_each(|schedule| schedule.try_again(now));
        let due = self.by_peer.iter_mut().filter(|(_, schedule)| matches!(schedule.attempt, Attempt::Due(_)));
        due.map(|(peer, schedule)| (*peer, now - *schedule.held_since.get_or_insert(now))).collect()
    }

    pub(super) fn start(&mut self, peer: PeerId) -> Option<(PeerId, Vec<Endpoint>)> {
        let schedule = self.by_peer.get_mut(&peer)?;
        let Attempt::Due(called) = schedule.attempt.clone() else { return None };
        (schedule.attempt, schedule.held_since) = (Attempt::Running { called: called.clone(), then: None }, None);
        Some((peer, called))
    }

    /// Returns when the next retry of a failed handshake is due. Handshakes that are already due but exceeded the limit
    /// of [`Attempts::take_due`] are not included.
    pub fn poll_timeout(&self) -> Option<Mono> {
        let retry = |schedule: &PeerSchedule| match &schedule.attempt {
            Attempt::Ended { failed: true, at, .. } => Some(*at + schedule.pause),
            _ => None,
        };
        self.by_peer.values().filter_map(retry).min()
    }

    /// Records the end of a handshake that [`Attempts::take_due`] returned.
    pub fn handle_end(&mut self, peer: PeerId, failed: bool, now: Mono) {
        // If no handshake is running, the peer was forgotten in the meantime.
        let Some(PeerSchedule { attempt, .. }) = self.by_peer.get_mut(&peer) else { return };
        let Attempt::Running { called, then } = attempt else { return };
        let called = std::mem::take(called);
        *attempt = match then.take() {
            Some(endpoints) if failed => Attempt::Due(endpoints),
            _ => Attempt::Ended { called, failed, at: now },
        };
    }

    /// Drops the handshake schedule and backoff of peers that are no longer known.
    pub fn retain(&mut self, is_known: impl Fn(PeerId) -> bool) {
        self.by_peer.retain(|peer, _| is_known(*peer));
    }

    /// Returns the status of an untrusted peer. It is `handshaking` while a handshake is due or running, and
    /// `unreachable` after a failed handshake and while that handshake is retried. Otherwise it is `discovered`.
    pub fn status(&self, peer: PeerId) -> PeerStatus {
        let Some(schedule) = self.by_peer.get(&peer) else { return PeerStatus::Discovered };
        match schedule.attempt {
            Attempt::Ended { failed: false, .. } => PeerStatus::Discovered,
            Attempt::Due(_) | Attempt::Running { .. } if !schedule.is_repetition => PeerStatus::Handshaking,
            _ => PeerStatus::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, SigningKey, UnixTime};

    const NOW: Mono = Mono::from_ms(1_000_000);

    fn row(trusted: bool) -> PeerRow {
        let wall = UnixTime::from_secs(1_800_000_000);
        let id = PeerId::mint(wall, &mut Rng::from_seed([1; 32]));
        let key = SigningKey::from_seed([2; 32]).public();
        PeerRow { trusted, ..PeerRow::trusted(id, key, endpoints(&["a"]), wall) }
    }

    fn endpoints(names: &[&str]) -> Vec<Endpoint> {
        names.iter().map(|n| n.parse().unwrap()).collect()
    }

    fn failed(row: &PeerRow) -> Attempts {
        let mut attempts = Attempts::default();
        attempts.handle_voucher(row.peer_id, endpoints(&["a"]));
        assert_eq!(attempts.take_due(1, NOW), [(row.peer_id, endpoints(&["a"]))]);
        attempts.handle_end(row.peer_id, true, NOW);
        assert_eq!(attempts.status(row.peer_id), PeerStatus::Unreachable);
        attempts
    }

    #[test]
    fn runs_one_handshake_at_a_time_and_tries_newer_endpoints_next() {
        let peer = row(false).peer_id;
        let mut attempts = Attempts::default();
        attempts.handle_voucher(peer, endpoints(&["a"]));
        assert_eq!(attempts.status(peer), PeerStatus::Handshaking);
        assert_eq!(attempts.take_due(0, NOW), []);
        assert_eq!(attempts.take_due(4, NOW).len(), 1);
        attempts.handle_voucher(peer, endpoints(&["a", "b"]));
        attempts.handle_voucher(peer, endpoints(&["a"]));
        assert_eq!(attempts.take_due(4, NOW), [], "a handshake is already running");
        attempts.handle_end(peer, true, NOW);
        assert_eq!(attempts.take_due(4, NOW), [(peer, endpoints(&["a", "b"]))]);
        attempts.handle_end(peer, true, NOW);
        assert_eq!((attempts.take_due(4, NOW), attempts.status(peer)), (vec![], PeerStatus::Unreachable));
    }

    #[test]
    fn a_failed_handshake_is_retried_when_something_changes() {
        let peer = row(false);
        let mut by_license = failed(&peer);
        assert!(by_license.handle_license_change());
        assert_eq!(by_license.take_due(1, NOW), [(peer.peer_id, endpoints(&["a"]))]);
        let mut by_voucher = failed(&peer);
        by_voucher.handle_voucher(peer.peer_id, endpoints(&["b"]));
        assert_eq!(by_voucher.take_due(1, NOW).len(), 1);
        let mut by_contact = failed(&peer);
        assert!(!by_contact.handle_contact(&peer, NOW), "two agents that reject each other must back off");
        assert!(by_contact.handle_contact(&peer, NOW + RENEWAL_PAUSE));
        assert_eq!(by_contact.take_due(1, NOW).len(), 1);
    }

    #[test]
    fn a_failed_handshake_is_retried_after_a_backoff() {
        let peer = row(false).peer_id;
        for failed in [true, false] {
            let mut attempts = Attempts::default();
            attempts.handle_voucher(peer, endpoints(&["a"]));
            attempts.take_due(1, NOW);
            attempts.handle_end(peer, failed, NOW);
            assert_eq!(attempts.take_due(1, NOW), []);
            let status = attempts.status(peer);
            assert_eq!(attempts.take_due(1, NOW + RENEWAL_PAUSE).len(), usize::from(failed));
            assert_eq!(attempts.status(peer), status, "a plain retry does not change the status");
        }
    }

    #[test]
    fn tries_an_unreachable_peers_new_endpoints_immediately_and_first() {
        let peer = row(false);
        let mut attempts = failed(&peer);
        assert!(!attempts.handle_endpoints(&peer, &endpoints(&["a"])), "the endpoint is already known");
        assert!(attempts.handle_endpoints(&peer, &endpoints(&["b"])));
        assert!(attempts.handle_endpoints(&peer, &endpoints(&["c"])), "the latest announcement wins");
        assert_eq!(attempts.take_due(1, NOW), [(peer.peer_id, endpoints(&["c", "a"]))]);
        assert!(attempts.handle_endpoints(&peer, &endpoints(&["d"])));
        attempts.handle_end(peer.peer_id, true, NOW);
        assert_eq!(attempts.take_due(1, NOW), [(peer.peer_id, endpoints(&["d", "a"]))]);
        attempts.handle_end(peer.peer_id, true, NOW);
        let later = NOW + RENEWAL_PAUSE;
        assert_eq!(
            attempts.take_due(1, later),
            [(peer.peer_id, endpoints(&["d", "a"]))],
            "the new endpoints are used for retries too"
        );
        attempts.handle_end(peer.peer_id, false, later);
        assert!(!attempts.handle_endpoints(&row(true), &endpoints(&["e"])), "the peer is already trusted");
        assert!(
            !Attempts::default().handle_endpoints(&peer, &endpoints(&["e"])),
            "no handshake with the peer was ever scheduled"
        );
    }

    #[test]
    fn poll_timeout_returns_the_time_of_the_next_retry() {
        let peer = row(false);
        let mut attempts = Attempts::default();
        assert_eq!(attempts.poll_timeout(), None);
        attempts.handle_voucher(peer.peer_id, endpoints(&["a"]));
        let (mut now, mut pause) = (NOW, RENEWAL_PAUSE);
        for _ in 0..8 {
            assert_eq!(attempts.take_due(1, now).len(), 1);
            assert_eq!(attempts.poll_timeout(), None, "a handshake is running");
            attempts.handle_end(peer.peer_id, true, now);
            assert_eq!(attempts.poll_timeout(), Some(now + pause));
            now = now + pause;
            pause = (2 * pause).min(RENEWAL_PAUSE_MAX);
        }
        assert_eq!(attempts.take_due(1, now).len(), 1);
        attempts.handle_end(peer.peer_id, false, now);
        assert_eq!(attempts.poll_timeout(), None, "the handshake succeeded");
    }

    #[test]
    fn a_handshake_initiated_by_the_peer_cancels_the_scheduled_one() {
        let peer = row(false).peer_id;
        let mut attempts = Attempts::default();
        attempts.handle_voucher(peer, endpoints(&["a"]));
        attempts.handle_trusted(peer, NOW);
        assert_eq!(attempts.take_due(1, NOW), []);
        let mut running = Attempts::default();
        running.handle_voucher(peer, endpoints(&["a"]));
        running.take_due(1, NOW);
        running.handle_trusted(peer, NOW);
        assert_eq!(running.status(peer), PeerStatus::Handshaking);
    }

    #[test]
    fn a_newly_accepted_peer_gets_time_to_store_the_handshake() {
        let peer = row(true);
        let mut attempts = Attempts::default();
        attempts.handle_trusted(peer.peer_id, NOW);
        assert!(!attempts.handle_unknown_there(&peer, NOW));
        assert!(
            attempts.handle_unknown_there(&peer, NOW + RENEWAL_PAUSE),
            "after the backoff, a 401 means that the peer has lost its database"
        );
    }

    #[test]
    fn trust_is_renewed_at_most_once_per_backoff() {
        let peer = row(true);
        let mut attempts = Attempts::default();
        assert!(!attempts.handle_unknown_there(&row(false), NOW));
        assert!(attempts.handle_unknown_there(&peer, NOW));
        assert!(!attempts.handle_unknown_there(&peer, NOW), "a handshake is already due");
        attempts.take_due(1, NOW);
        attempts.handle_end(peer.peer_id, false, NOW);
        assert!(
            !attempts.handle_unknown_there(&peer, NOW) && attempts.handle_unknown_there(&peer, NOW + RENEWAL_PAUSE)
        );
    }

    #[test]
    fn the_backoff_doubles_up_to_its_limit_and_resets_after_a_quiet_period() {
        let peer = row(true);
        let (mut attempts, mut now) = (Attempts::default(), NOW);
        assert!(attempts.handle_unknown_there(&peer, now));
        let mut pause = RENEWAL_PAUSE;
        for _ in 0..8 {
            attempts.take_due(1, NOW);
            attempts.handle_end(peer.peer_id, true, now);
            let early = now + (pause - Duration::from_millis(1));
            assert!(!attempts.handle_unknown_there(&peer, early), "{pause:?}");
            now = now + pause;
            assert!(attempts.handle_unknown_there(&peer, now), "{pause:?}");
            pause = (2 * pause).min(RENEWAL_PAUSE_MAX);
        }
        assert_eq!(pause, RENEWAL_PAUSE_MAX);
        attempts.take_due(1, NOW);
        attempts.handle_end(peer.peer_id, true, now);
        let rested = now + 2 * RENEWAL_PAUSE_MAX;
        assert!(attempts.handle_unknown_there(&peer, rested));
        attempts.take_due(1, NOW);
        attempts.handle_end(peer.peer_id, true, rested);
        assert!(attempts.handle_unknown_there(&peer, rested + RENEWAL_PAUSE));
    }

    #[test]
    fn a_forgotten_peer_leaves_no_state() {
        let peer = row(false).peer_id;
        let mut attempts = Attempts::default();
        attempts.handle_voucher(peer, endpoints(&["a"]));
        attempts.take_due(1, NOW);
        attempts.retain(|_| false);
        attempts.handle_end(peer, true, NOW);
        assert!(attempts.by_peer.is_empty());
    }
}
