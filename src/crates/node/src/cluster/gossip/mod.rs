//! Drives the gossip state machine. It sends and receives requests, and commits merged records to the store before it responds.

mod anchors;
mod unchanged;

use super::{decisions::Decisions, join::Handshakes, upkeep::StoreUpkeep, view::HealthView};
use crate::{
    events::Events,
    reachability::{Reachability, link::Need, peer_client::PeerRequest},
    state::{LocalPeer, Participant, STORE_RETRY, Shared, SharedMember, not_bootstrapped},
};
use arctic_cluster::{
    gossip::{self, Event, Reject, RequestFailed, Transmit},
    license::{Entitlement, State},
    membership::{self, JOINS_AT_ONCE_MAX, Member},
};
use arctic_core::{
    model::{Code, LicenseId, Mono, PeerId, Refused},
    wire::{
        gossip::{Op, Reply, Request},
        handshake::{ErrorBody, REFUSAL_SIGNATURE, conflict_transcript, decode},
        record::{Record, RecordKey, kind},
        request::REVOCATIONS,
    },
};
use arctic_host::env::Env;
use arctic_host::log::peer_span;
use arctic_store::{Store, StoreError, Tx};
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tokio::task::JoinSet;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::Instrument;

/// The longest time between two checks of which peers to stay in contact with and which handshakes are due.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long `arctic cluster sync` waits for every trusted peer to respond to the gossip round that it starts.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a sync waits for the first message of a peer that its caller can do without.
const OPTIONAL_PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the agent checks whether a gossip round that it ran on demand has finished.
const SYNC_POLL: Duration = Duration::from_millis(20);
/// The total time that a stopping agent spends on notifying its peers of the shutdown, so that unreachable peers cannot
/// delay the shutdown further.
const SHUTDOWN_NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of peers that a stopping agent notifies of its shutdown at the same time.
const SHUTDOWN_NOTICES_IN_FLIGHT_MAX: usize = 64;

/// How many peers a gossip round that was run on demand tried to contact, and how many of them it reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncOutcome {
    pub peers: usize,
    pub reached: usize,
}

/// Moves messages between the gossip state machine, the peers and the store.
pub struct GossipDriver {
    env: Env,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    events: Arc<Events>,
    reachability: Arc<Reachability>,
    health: Arc<HealthView>,
    upkeep: Arc<StoreUpkeep>,
    decisions: Arc<Decisions>,
    handshakes: Arc<Handshakes>,
}

impl GossipDriver {
    pub fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        health: &Arc<HealthView>,
        upkeep: &Arc<StoreUpkeep>,
        decisions: &Arc<Decisions>,
        handshakes: &Arc<Handshakes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
            health: health.clone(),
            upkeep: upkeep.clone(),
            decisions: decisions.clone(),
            handshakes: handshakes.clone(),
        })
    }

    /// Handles `POST /v1/gossip/…`. The channel or the request's signature has already proved that `from` sent it.
    pub async fn gossip_message(&self, from: PeerId, op: Op, body: &[u8]) -> Result<Vec<u8>, Refused> {
        let arrival = self.member.with(|member, now| member.gossip.handle_arrival(from, body.len(), now));
        arrival.ok_or_else(not_bootstrapped)?.map_err(Refused::from)?;
        let request = Request::decode(op, body).map_err(|e| Refused::new(Code::InvalidRequest, e.to_string()))?;
        let reply = self.member.with(|member, now| {
            self.tell_own_changes(member, now)?;
            Ok::<_, StoreError>(member.gossip.handle_request(from, &request, now))
        });
        let reply = match reply.ok_or_else(not_bootstrapped)?? {
            Ok(reply) => reply,
            Err(reject) => {
                // If two agents use one identity, rejecting one of them may make the state machine send a request to the other.
                self.member.wake_driver();
                if !matches!(reject, Reject::IdentityConflict) {
                    return Err(reject.into());
                }
                // An identity conflict makes the caller deactivate its services, so the caller accepts this rejection
                // only if it is signed.
                let signature =
                    conflict_transcript(from, body).sign(&self.local.identity().ok_or_else(not_bootstrapped)?.key);
                return Err(Refused::from(reject).with_details(json!({ REFUSAL_SIGNATURE: signature })));
            }
        };
        self.commit_events().await?;
        self.member.wake_driver();
        Ok(reply.encode())
    }

    /// Runs gossip while this agent is a member of a cluster.
    pub(crate) async fn drive_gossip(self: Arc<Self>, stop: CancellationToken) {
        let mut revision = self.store.revision();
        let mut entitlement = self.local.entitlement_watch();
        let mut licensed = entitlement.borrow_and_update().as_deref().map(terms);
        let mut requests: JoinSet<(PeerId, Result<Reply, RequestFailed>)> = JoinSet::new();
        let (mut joins, mut fetches) = (JoinSet::new(), JoinSet::new());
        let mut announced_at: Option<Mono> = None;
        let mut was_suspended = self.is_suspended();
        let clock = self.env.clock.clone();
        // Whether the state machine has been started, and whether the store has changes that it has not seen.
        let (mut has_begun, mut is_behind) = (false, false);
        loop {
            if let Err(e) = self.settle_gossip(&mut has_begun, &mut is_behind).await {
                tracing::error!(error = %e, "cannot synchronize the gossip state with the database; retrying");
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(STORE_RETRY) => continue,
                }
            }
            self.review_contacts();
            if announced_at.is_none_or(|at| clock.mono() - at >= self.member.batch_time()) && self.store.announce() {
                announced_at = Some(clock.mono());
            }
            while let Some((anchor, version)) =
                self.member.with(|member, _| member.gossip.poll_roster_request()).flatten()
            {
                let this = self.clone();
                fetches.spawn(async move { this.fetch_roster(anchor, version).await });
            }
            let free_slots = JOINS_AT_ONCE_MAX.saturating_sub(joins.len());
            let due = self.member.with(|member, now| member.due_handshakes(free_slots, now));
            for (peer, endpoints) in due.into_iter().flatten() {
                let this = self.clone();
                joins.spawn(async move { this.handshakes.join_once(peer, endpoints).await });
            }
            let (transmits, deadline) = self.poll_gossip();
            for transmit in transmits {
                let this = self.clone();
                requests.spawn(async move { this.transmit_to_end(transmit).await });
            }
            let has_free_slot = joins.len() < JOINS_AT_ONCE_MAX;
            let retry = self.member.lock().as_ref().and_then(|m| m.attempts.poll_timeout()).filter(|_| has_free_slot);
            let expiry = self.handshakes.expire_handshakes(clock.mono());
            let due = deadline.into_iter().chain(retry).chain(expiry).min();
            let wait = due.map_or(REVIEW_INTERVAL, |due| REVIEW_INTERVAL.min(due - clock.mono()));
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(done) = requests.join_next() => match done {
                    Ok((peer, reply)) => self.take_reply(peer, reply),
                    Err(e) => tracing::error!(error = %e, "a gossip request task ended unexpectedly"),
                },
                Some(_) = joins.join_next() => {}
                Some(_) = fetches.join_next() => {}
                Ok(()) = revision.changed() => is_behind = true,
                _ = entitlement.changed() => {
                    // If the store cannot be read now, the next iteration reads it again or logs the error.
                    is_behind |= self.refresh_facts().is_err();
                    let now = entitlement.borrow_and_update().as_deref().map(terms);
                    if std::mem::replace(&mut licensed, now) != now {
                        self.member.with(|member, _| member.attempts.handle_license_change());
                    }
                    let suspended = self.is_suspended();
                    if std::mem::replace(&mut was_suspended, suspended) && !suspended {
                        self.member.with(|member, now| member.gossip.handle_sync(now));
                    }
                }
                () = self.member.woken() => {}
                () = tokio::time::sleep(wait) => drop(self.member.with(|member, now| member.gossip.handle_timeout(now))),
            }
        }
    }

    /// Passes recent changes in the store to the gossip state machine, and commits the state machine's output, such as
    /// records received from peers, to the store. The first call also starts the state machine.
    async fn settle_gossip(&self, has_begun: &mut bool, is_behind: &mut bool) -> Result<(), StoreError> {
        if !*has_begun {
            self.start_member()?;
            *has_begun = true;
        }
        if *is_behind {
            self.push_local_changes()?;
            self.refresh_facts()?;
            *is_behind = false;
        }
        self.commit_events().await
    }

    /// Starts the gossip state machine from the contents of the store.
    pub(crate) fn start_member(&self) -> Result<(), StoreError> {
        let participant = self.local.participant()?;
        // Take the lock before reading the store, so that no change of trust is lost between the read and the start.
        let mut member = self.member.lock();
        let (facts, rng, now) = (self.facts(&participant)?, self.env.rng("gossip"), self.env.clock.mono());
        *member = Some(self.store.read(|v| Member::start(v, &participant.identity, facts, rng, now))?);
        Ok(())
    }

    fn push_local_changes(&self) -> Result<(), StoreError> {
        self.member.with(|member, now| self.tell_own_changes(member, now)).unwrap_or(Ok(()))
    }

    fn tell_own_changes(&self, member: &mut Member, now: Mono) -> Result<(), StoreError> {
        self.store.read(|v| member.tell_own_changes(v, now))
    }

    /// Gossips one of this agent's records to `peer` immediately, because an API client of that peer is waiting for the
    /// record to arrive there.
    pub fn tell_who_waits(&self, peer: PeerId, key: &RecordKey) -> Result<(), StoreError> {
        let told = self.member.with(|member, now| {
            self.tell_own_changes(member, now)?;
            member.gossip.handle_awaited(peer, key, now);
            Ok(())
        });
        self.member.wake_driver();
        told.unwrap_or(Ok(()))
    }

    fn facts(&self, participant: &Participant) -> Result<gossip::Facts, StoreError> {
        let (own, now) = (self.local.own(participant), self.env.clock.unix());
        let facts = self.store.read(|v| membership::facts(v, own, self.local.instance(), now))?;
        Ok(gossip::Facts { starts: self.upkeep.count_of_starts(facts.starts), ..facts })
    }

    fn refresh_facts(&self) -> Result<(), StoreError> {
        // An agent that is leaving its cluster no longer gossips.
        let Ok(participant) = self.local.participant() else { return Ok(()) };
        let facts = self.facts(&participant)?;
        self.member.with(|member, now| member.gossip.handle_facts(facts, now));
        Ok(())
    }

    fn poll_gossip(&self) -> (Vec<Transmit>, Option<Mono>) {
        let polled = self.member.with(|Member { gossip, .. }, _| {
            let transmits = std::iter::from_fn(|| gossip.poll_transmit()).collect();
            (transmits, gossip.poll_timeout().map(|(due, _)| due))
        });
        polled.unwrap_or_default()
    }

    /// Sends a gossip request and always returns an outcome, even if the sending task panics, because the gossip state
    /// machine waits for the outcome of every request.
    async fn transmit_to_end(self: &Arc<Self>, transmit: Transmit) -> (PeerId, Result<Reply, RequestFailed>) {
        let (this, to, op) = (self.clone(), transmit.to, transmit.request.op());
        let sending = async move { this.transmit(transmit).await };
        let outgoing = AbortOnDropHandle::new(tokio::spawn(sending.instrument(peer_span(to))));
        outgoing.await.unwrap_or_else(|e| {
            tracing::error!(peer = %to, op = op.text(), error = %e, "a gossip request task ended unexpectedly");
            (to, Err(RequestFailed { op }))
        })
    }

    async fn transmit(&self, Transmit { to, request }: Transmit) -> (PeerId, Result<Reply, RequestFailed>) {
        let op = request.op();
        if self.is_suspended() {
            return (to, Err(RequestFailed { op }));
        }
        let (link, outgoing) = (self.reachability.link(to), PeerRequest::post(op.path(), request.encode()));
        let answered = match (&link, &request) {
            (Some(link), Request::Heartbeat(heartbeat)) => self.send_heartbeat(link, heartbeat, &outgoing).await,
            // Prefer TCP. Gossip alone is no reason to open a session with a peer to which this host keeps no connection.
            _ if !self.reachability.contact(to).is_kept() => {
                self.reachability.gossip(to, link.as_deref(), Need::Heartbeat, &outgoing).await
            }
            _ => self.reachability.gossip(to, link.as_deref(), Need::Any, &outgoing).await,
        };
        self.health.note_answer(to, answered.as_ref().ok());
        let reply = match &answered {
            Ok(answer) if answer.status == 200 => Reply::decode(op, &answer.body).map_err(|e| e.to_string()),
            Ok(answer) => {
                if answer.status == Code::Unauthorized.http_status() {
                    self.take_unauthorized(to, &answer.body).await;
                } else if self.is_signed_conflict(to, &outgoing.body, &answer.body) {
                    self.member.with(|member, now| member.gossip.handle_identity_refusal(to, now));
                }
                Err(format!("HTTP status {}", answer.status))
            }
            Err(refused) => Err(refused.text.clone()),
        };
        // If the peer has been removed, this was the last request to it, so its endpoint is no longer needed.
        if self.store.read(|v| v.peer(to)).is_ok_and(|known| known.is_none()) {
            self.reachability.forget(to);
        }
        let reply = reply.map_err(|reason| {
            tracing::debug!(peer = %to, op = op.text(), %reason, "gossip request failed");
            RequestFailed { op }
        });
        (to, reply)
    }

    /// Returns whether `answer` rejects `request` because another agent uses this agent's identity, and carries a valid
    /// signature of `peer` (cluster.md §7).
    pub fn is_signed_conflict(&self, peer: PeerId, request: &[u8], answer: &[u8]) -> bool {
        let refusal = decode::<ErrorBody>(answer).ok().filter(|body| body.code == Code::IdentityConflict.text());
        let (Some(refusal), Some(own)) = (refusal, self.local.identity()) else { return false };
        let known = self.store.read(|v| v.peer(peer)).ok().flatten();
        known.is_some_and(|row| refusal.is_signed(&conflict_transcript(own.peer_id, request), &row.public_key))
    }

    /// Returns whether the license is suspended. A suspended agent neither sends nor accepts gossip (licensing.md §3).
    fn is_suspended(&self) -> bool {
        self.local.entitlement().is_some_and(|e| e.state == State::Suspended)
    }

    /// Handles a trusted peer's 401 response to a gossip request. A response with a list of revocation records means
    /// that the peer has removed this agent or lost its own database. Any other 401 response is ignored.
    async fn take_unauthorized(&self, peer: PeerId, body: &[u8]) {
        let details = decode::<ErrorBody>(body).ok().and_then(|body| body.details);
        let records = details.and_then(|d| serde_json::from_value::<Vec<Record>>(d.get(REVOCATIONS)?.clone()).ok());
        // A 401 response without revocation records rejects only this request, because of its timestamp or signature.
        let Some(records) = records else { return };
        let taken = self.decisions.decide(move |tx, own, _| Member::take_refusal(tx, own, peer, &records));
        match taken.await {
            Ok(()) | Err(StoreError::NotAMember) => {}
            Err(e) => {
                tracing::error!(%peer, error = %e, "cannot record that a peer no longer trusts this agent")
            }
        }
    }

    fn take_reply(&self, peer: PeerId, reply: Result<Reply, RequestFailed>) {
        self.member.with(|member, now| {
            if let Err(e) = self.tell_own_changes(member, now) {
                tracing::error!(error = %e, "cannot read local changes from the database; retrying");
            }
            if let Err(e) = member.gossip.handle_reply(peer, reply.as_ref().map_err(|failed| *failed), now) {
                tracing::debug!(%peer, error = %e, "rejected a gossip response");
            }
        });
    }

    /// Commits the gossip state machine's output, such as merged records, to the store.
    async fn commit_events(&self) -> Result<(), StoreError> {
        // A response must not be sent while another task is still committing the records that it depends on.
        let _guard = self.member.commit_lock().await;
        while let Some(event) = self.member.with(|member, _| member.next_event()).flatten() {
            self.commit_event(event).await?;
            self.member.with(|member, _| member.committed());
        }
        Ok(())
    }

    async fn commit_event(&self, event: Arc<Event>) -> Result<(), StoreError> {
        if let Some(steps) = Member::note(&event) {
            self.events.wake_observer();
            return self.decisions.follow(steps);
        }
        let (decided, is_batched) = (event.clone(), !self.member.batch_time().is_zero());
        let committed = self.decisions.decide(move |tx, own, now| {
            if is_batched && is_part_of_join(tx, &decided) {
                tx.announce_later();
            }
            if let Event::Merge(records) = &*decided {
                tx.take_returned_policy(own.author.peer_id, records)?;
            }
            tx.keep_policy_despite(own.author, &decided)?;
            Member::commit(tx, own, &decided, now)
        });
        committed.await?;
        if let (Event::Revoked { peer, .. }, Some(identity)) = (&*event, self.local.identity()) {
            let own = RecordKey { kind: kind::REVOCATION.into(), id: peer.to_string(), owner: identity.peer_id };
            if self.store.read(|v| v.record(&own))?.is_none() {
                // Keep the endpoint only if this agent removed the peer itself, because it must then still notify the
                // peer.
                self.reachability.forget(*peer);
            }
            self.reachability.refresh_links();
        }
        Ok(())
    }

    /// Runs a gossip round with every trusted peer immediately.
    pub async fn sync(&self, is_optional: impl Fn(PeerId) -> bool) -> SyncOutcome {
        let local = self.local.identity().map(|i| i.peer_id);
        let peers = self.store.read(|v| v.trusted_peers()).unwrap_or_default();
        let peers: Vec<PeerId> = peers.into_iter().map(|row| row.peer_id).filter(|p| Some(*p) != local).collect();
        let optional = Vec::from_iter(peers.iter().copied().filter(|peer| is_optional(*peer)));
        let reached = self.round_with_optional(&peers, &optional, SYNC_TIMEOUT).await;
        SyncOutcome { peers: peers.len(), reached }
    }

    /// Runs a gossip round immediately, and waits until all of `peers` have been heard from or the timeout `within` has
    /// passed. Returns how many of them were heard from.
    pub(crate) async fn gossip_round(&self, peers: &[PeerId], within: Duration) -> usize {
        self.round_with_optional(peers, &[], within).await
    }

    async fn round_with_optional(&self, peers: &[PeerId], optional: &[PeerId], within: Duration) -> usize {
        let started = self.env.clock.mono();
        // Include the changes that were just written.
        if let Err(e) = self.push_local_changes() {
            tracing::warn!(error = %e, "cannot read local changes from the database for a gossip round");
        }
        self.member.with(|member, now| member.gossip.handle_sync(now));
        self.member.wake_driver();

        let silent_peers = || {
            let member = self.member.lock();
            let heard_at = |peer: PeerId| member.as_ref()?.gossip.heard_at(peer);
            Vec::from_iter(peers.iter().copied().filter(|peer| heard_at(*peer).is_none_or(|at| at < started)))
        };
        loop {
            let elapsed = self.env.clock.mono() - started;
            let silent = silent_peers();
            let is_over = silent.iter().all(|peer| elapsed >= OPTIONAL_PEER_TIMEOUT && optional.contains(peer))
                && self.member.lock().as_ref().is_none_or(|member| member.gossip.is_idle_except(&silent));
            if is_over || elapsed >= within {
                return peers.len() - silent.len();
            }
            tokio::time::sleep(SYNC_POLL).await;
        }
    }

    /// Notifies the peers that this agent is shutting down. Peers that are not reached in time notice the missing
    /// heartbeats instead.
    pub(crate) async fn send_shutdown_notices(self: &Arc<Self>) {
        if self.is_suspended() {
            return;
        }
        let notices = self.member.with(|member, now| member.gossip.last_words(now)).unwrap_or_default();
        let sending = async {
            let mut requests = JoinSet::new();
            for notice in notices {
                if requests.len() == SHUTDOWN_NOTICES_IN_FLIGHT_MAX {
                    requests.join_next().await;
                }
                let (this, outgoing) =
                    (self.clone(), PeerRequest::post(notice.request.op().path(), notice.request.encode()));
                requests.spawn(async move {
                    let link = this.reachability.link(notice.to);
                    this.reachability.gossip(notice.to, link.as_deref(), Need::Any, &outgoing).await
                });
            }
            while requests.join_next().await.is_some() {}
        };
        if tokio::time::timeout(SHUTDOWN_NOTICE_TIMEOUT, sending).await.is_err() {
            tracing::debug!("timed out before every peer was notified of the shutdown");
        }
    }
}

/// Returns whether an event only adds the routine records of a new member. They restrict no traffic, so they can be batched.
fn is_part_of_join(tx: &Tx<'_>, event: &Event) -> bool {
    let is_addition = |record: &Record| {
        let is_routine = match record.key.kind.as_str() {
            kind::SERVICE => record.body["automatic"] == true && record.key.owner.is_restricted(),
            kind::SITE | kind::CREDENTIAL => record.key.owner.is_restricted(),
            other => [kind::PEER, kind::VOUCHER].contains(&other),
        };
        is_routine && matches!(tx.record_head(&record.key), Ok(None))
    };
    match event {
        Event::Merge(records) => records.iter().all(is_addition),
        other => matches!(other, Event::Vouched(_)),
    }
}

/// Returns the ID and the state of this agent's license. When either changes, handshakes that other agents rejected are
/// worth retrying.
fn terms(entitlement: &Entitlement) -> (LicenseId, State) {
    (entitlement.document.license_id(), entitlement.state)
}

#[cfg(test)]
mod tests {
    use arctic_cluster::gossip::Reject;
    use arctic_core::model::{Code, Refused};

    #[test]
    fn a_gossip_rejection_maps_to_its_http_status_and_error_code() {
        let code = |reject| (Refused::from(reject).code.http_status(), Refused::from(reject).code);
        assert_eq!(code(Reject::NotTrusted), (401, Code::Unauthorized));
        assert_eq!(code(Reject::Busy), (429, Code::RateLimited));
        assert_eq!(code(Reject::Unexpected), (400, Code::InvalidRequest));
    }
}
