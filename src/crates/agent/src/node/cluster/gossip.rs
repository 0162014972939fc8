//! Drives the gossip machine: requests out and in, merges into the store before anything is answered.

use super::{CallError, Node, PeerAnswer, PeerCall, STORE_RETRY, join::Participant, peer_client::Connection};
use crate::store::{StoreError, Tx};
use arctic_cluster::{
    gossip::{self, CallFailed, Event, Reject, Transmit},
    license::{Entitlement, State},
    membership::{self, JOINS_AT_ONCE_MAX, Member, Own, Reached, Then},
};
use arctic_core::{
    model::{Code, LicenseId, Mono, PeerId, Refused, UnixTime},
    wire::{
        gossip::{Op, Reply, Request},
        handshake::{ErrorBody, REFUSAL_SIGNATURE, conflict_transcript, decode, heartbeat_answer_transcript},
        record::{Record, RecordKey, kind},
        request::{HEADER_SIGNATURE, OnBehalf, REVOCATIONS},
    },
};
use bytes::Bytes;
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc},
    task::JoinSet,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// How long the loop sleeps when the machine has no deadline.
const IDLE_WAIT: Duration = Duration::from_secs(3600);
/// How long a forced round may take, and how often it is looked at.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const SYNC_POLL: Duration = Duration::from_millis(20);
/// Of a call that got no answer.
pub const MAYBE_DONE_HINT: &str = "the request may have been carried out; look before you repeat it";

/// How far a forced round came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncOutcome {
    pub peers: usize,
    pub reached: usize,
}

#[derive(Default)]
pub(super) struct Gossiping {
    /// Set while the driver runs.
    pub(super) member: Mutex<Option<Member>>,
    pub(super) wake: Notify,
    /// One at a time commits what the machine decided.
    pub(super) commit_turn: tokio::sync::Mutex<()>,
    /// When each peer signed its last request by its clock, and when that came by ours.
    pub(super) clocks: Mutex<BTreeMap<PeerId, (UnixTime, UnixTime, Mono)>>,
}

impl Node {
    /// `POST /v1/gossip/…`; `from` is proven by the signature of the request.
    pub async fn gossip_message(&self, from: PeerId, op: Op, body: &[u8]) -> Result<Vec<u8>, Refused> {
        let arrival = self.with_member(|member, now| member.gossip.handle_arrival(from, body.len(), now));
        arrival.ok_or_else(not_bootstrapped)?.map_err(Refused::from)?;
        let request = Request::decode(op, body).map_err(|e| Refused::new(Code::InvalidRequest, e.to_string()))?;
        let reply = self.with_member(|member, now| {
            self.tell_own_changes(member, now)?;
            Ok::<_, StoreError>(member.gossip.handle_request(from, &request, now))
        });
        let reply = match reply.ok_or_else(not_bootstrapped)?? {
            Ok(reply) => reply,
            Err(reject) => {
                // The refused copy may be the reason for a call to the other one.
                self.inner.gossip.wake.notify_one();
                if !matches!(reject, Reject::IdentityConflict) {
                    return Err(reject.into());
                }
                // This refusal can make the caller deactivate its services, so the caller believes only a signed one.
                let signature =
                    conflict_transcript(from, body).sign(&self.identity().ok_or_else(not_bootstrapped)?.key);
                return Err(Refused::from(reject).with_details(json!({ REFUSAL_SIGNATURE: signature })));
            }
        };
        self.commit_events().await?;
        self.inner.gossip.wake.notify_one();
        Ok(reply.encode())
    }

    /// A peer-signed call to a trusted peer, endpoints in order; a fallback is tried only while nothing was sent. Without an
    /// answer `details.sent` says whether the peer may have acted upon it.
    pub async fn call_peer(
        &self,
        peer: PeerId,
        call: &PeerCall,
        who: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, Refused> {
        self.check_trust(peer)?;
        self.call_member(peer, call, who).await
    }

    /// As [`Self::call_peer`], for an answer that does not end.
    pub async fn open_stream(
        &self,
        peer: PeerId,
        call: &PeerCall,
        who: &OnBehalf,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), Refused> {
        self.check_trust(peer)?;
        let identity = self.identity().ok_or_else(not_bootstrapped)?;
        let ask = |connection| self.client().open_signed(&identity, peer, connection, call, Some(who));
        self.ask_member(peer, false, ask).await
    }

    fn check_trust(&self, peer: PeerId) -> Result<(), Refused> {
        if self.store().read(|v| v.peer(peer))?.is_some_and(|p| p.trusted) {
            return Ok(());
        }
        let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} is not trusted"));
        Err(refused.with_details(json!({ "sent": false })))
    }

    /// As [`Self::call_peer`], also to a peer that was just removed, as long as it is known where it answered last.
    async fn call_member(&self, peer: PeerId, call: &PeerCall, who: Option<&OnBehalf>) -> Result<PeerAnswer, Refused> {
        let identity = self.identity().ok_or_else(not_bootstrapped)?;
        let ask = async |connection| Ok((self.client().call_signed(&identity, peer, connection, call, who).await?, ()));
        self.ask_member(peer, true, ask).await.map(|(answer, ())| answer)
    }

    /// By the first way that leads to the peer; only what changes nothing there may be asked twice.
    async fn ask_member<T, F>(
        &self,
        peer: PeerId,
        changes: bool,
        ask: impl Fn(Connection) -> F,
    ) -> Result<(PeerAnswer, T), Refused>
    where
        F: Future<Output = Result<(PeerAnswer, T), CallError>>,
    {
        let endpoints = match self.store().read(|v| v.peer(peer))? {
            Some(row) => row.all_endpoints(),
            None => self.reached().endpoint(peer).into_iter().collect(),
        };
        let (mut reason, mut sent) = ("no endpoint is known".to_owned(), false);
        let clock = &self.env().clock;
        if !self.reached().is_called_around(peer, clock.mono()) {
            let endpoints = self.reached().in_order(peer, endpoints, clock.mono());
            for endpoint in endpoints {
                let answered = async { ask(self.client().connect(&endpoint).await?).await };
                match answered.await {
                    Ok((answer, rest)) => {
                        self.reached().handle_answer(peer, endpoint, answer.round_trip, clock.mono());
                        self.note_call_back(peer, &answer);
                        return Ok((answer, rest));
                    }
                    Err(e) => {
                        sent = changes && e.may_have_been_sent();
                        reason = format!("{endpoint}: {e}");
                        if sent {
                            break;
                        }
                    }
                }
            }
            if !sent {
                self.reached().handle_silence(peer, clock.mono());
            }
        }
        if !sent && let Ok((connection, detour)) = self.connect_around(peer).await {
            match ask(connection).await {
                Ok((answer, rest)) => {
                    self.reached().handle_detour(peer, Some((detour, Some(answer.round_trip))));
                    self.note_call_back(peer, &answer);
                    return Ok((answer, rest));
                }
                Err(e) => {
                    sent = changes && e.may_have_been_sent();
                    reason = e.to_string();
                }
            }
        }
        self.reached().handle_detour(peer, None);
        let refused = Refused::new(Code::PeerUnreachable, format!("peer {peer} cannot be reached: {reason}"))
            .with_details(json!({ "sent": sent }));
        Err(if sent { refused.with_hint(MAYBE_DONE_HINT) } else { refused })
    }

    pub(super) fn reached(&self) -> MutexGuard<'_, Reached> {
        super::lock(&self.inner.ways.reached)
    }

    pub(super) fn member(&self) -> MutexGuard<'_, Option<Member>> {
        super::lock(&self.inner.gossip.member)
    }

    pub(super) fn with_member<T>(&self, f: impl FnOnce(&mut Member, Mono) -> T) -> Option<T> {
        let now = self.env().clock.mono();
        self.member().as_mut().map(|member| f(member, now))
    }

    /// Runs while the node is a member of a cluster.
    pub(super) async fn drive_gossip(self, stop: CancellationToken) {
        let mut revision = self.store().revision();
        let mut entitlement = self.inner.licensing.entitlement.subscribe();
        let mut licensed = entitlement.borrow_and_update().as_deref().map(terms);
        let mut calls: JoinSet<(PeerId, Result<Reply, CallFailed>)> = JoinSet::new();
        let mut joins: JoinSet<()> = JoinSet::new();
        let mut was_silent = self.is_silent();
        let clock = self.env().clock.clone();
        // Not begun yet, or behind the store.
        let (mut has_begun, mut is_behind) = (false, false);
        loop {
            if let Err(e) = self.settle_gossip(&mut has_begun, &mut is_behind).await {
                tracing::error!(error = %e, "gossip and database do not agree; it is tried again");
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    () = tokio::time::sleep(STORE_RETRY) => continue,
                }
            }
            let room = JOINS_AT_ONCE_MAX.saturating_sub(joins.len());
            let due = self.with_member(|member, now| member.attempts.take_due(room, now));
            for (peer, endpoints) in due.into_iter().flatten() {
                let node = self.clone();
                joins.spawn(async move { node.join_once(peer, endpoints).await });
            }
            let (transmits, deadline) = self.poll_gossip();
            for transmit in transmits {
                let node = self.clone();
                calls.spawn(async move { node.transmit_to_end(transmit).await });
            }
            let has_room = joins.len() < JOINS_AT_ONCE_MAX;
            let retry = self.member().as_ref().and_then(|m| m.attempts.poll_timeout()).filter(|_| has_room);
            let expiry = self.expire_handshakes(clock.mono());
            let due = deadline.into_iter().chain(retry).chain(expiry).min();
            let wait = due.map_or(IDLE_WAIT, |due| due - clock.mono());
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(done) = calls.join_next() => match done {
                    Ok((peer, reply)) => self.take_reply(peer, reply),
                    Err(e) => tracing::error!(error = %e, "gossip call ended early"),
                },
                Some(_) = joins.join_next() => {}
                changed = revision.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    is_behind = true;
                }
                _ = entitlement.changed() => {
                    // What could not be read is read, or reported, before the next round.
                    is_behind |= self.refresh_facts().is_err();
                    let now = entitlement.borrow_and_update().as_deref().map(terms);
                    if std::mem::replace(&mut licensed, now) != now {
                        self.with_member(|member, _| member.attempts.handle_license_change());
                    }
                    let silent = self.is_silent();
                    if std::mem::replace(&mut was_silent, silent) && !silent {
                        self.with_member(|member, now| member.gossip.handle_sync(now));
                    }
                }
                () = self.inner.gossip.wake.notified() => {}
                () = tokio::time::sleep(wait) => drop(self.with_member(|member, now| member.gossip.handle_timeout(now))),
            }
        }
    }

    /// Brings what was written meanwhile to the machine, and what the machine decided into the store.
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

    /// From what the store holds.
    pub(super) fn start_member(&self) -> Result<(), StoreError> {
        let participant = self.participant()?;
        // Held from before the store is read, so that no change of trust falls between the two.
        let mut member = self.member();
        let (facts, rng, now) = (self.facts(&participant)?, self.env().rng("gossip"), self.env().clock.mono());
        *member = Some(self.store().read(|v| Member::start(v, &participant.identity, facts, rng, now))?);
        Ok(())
    }

    fn push_local_changes(&self) -> Result<(), StoreError> {
        self.with_member(|member, now| self.tell_own_changes(member, now)).unwrap_or(Ok(()))
    }

    fn tell_own_changes(&self, member: &mut Member, now: Mono) -> Result<(), StoreError> {
        self.store().read(|v| member.tell_own_changes(v, now))
    }

    /// Gives `peer` an own record at once, for a client of it waits until it is there.
    pub fn tell_who_waits(&self, peer: PeerId, key: &RecordKey) -> Result<(), StoreError> {
        let told = self.with_member(|member, now| {
            self.tell_own_changes(member, now)?;
            member.gossip.handle_awaited(peer, key, now);
            Ok(())
        });
        self.inner.gossip.wake.notify_one();
        told.unwrap_or(Ok(()))
    }

    fn facts(&self, participant: &Participant) -> Result<gossip::Facts, StoreError> {
        let (own, now) = (self.own(participant), self.env().clock.unix());
        let facts = self.store().read(|v| membership::facts(v, own, &self.inner.instance, now))?;
        Ok(gossip::Facts { starts: self.count_of_starts(facts.starts), ..facts })
    }

    fn refresh_facts(&self) -> Result<(), StoreError> {
        // One that leaves says nothing more.
        let Ok(participant) = self.participant() else { return Ok(()) };
        let facts = self.facts(&participant)?;
        self.with_member(|member, now| member.gossip.handle_facts(facts, now));
        Ok(())
    }

    /// Runs a decision of this member as one transaction, and does what follows from it.
    pub(super) async fn decide<E, F>(&self, decision: F) -> Result<(), E>
    where
        E: From<StoreError> + Send + 'static,
        F: FnOnce(&Tx<'_>, Own<'_>, UnixTime) -> Result<Vec<Then>, E> + Send + 'static,
    {
        let (node, participant, now) = (self.clone(), self.participant()?, self.env().clock.unix());
        let steps = self.store().write_as_member(move |tx| decision(tx, node.own(&participant), now)).await?;
        Ok(self.follow(steps)?)
    }

    /// Does what follows from a decision that is committed.
    pub(super) fn follow(&self, steps: Vec<Then>) -> Result<(), StoreError> {
        if steps.is_empty() {
            return Ok(());
        }
        // The lock comes first: of two changes at once, the one told last has read the later state.
        let followed = self.with_member(|member, now| self.store().read(|v| member.follow(v, steps, now)));
        self.inner.gossip.wake.notify_one();
        followed.map_or(Ok(()), |is_due| is_due.map(drop))
    }

    /// Wipes the keys of handshakes that are over; when the next ones have to go.
    fn expire_handshakes(&self, now: Mono) -> Option<Mono> {
        let mut responder = self.responder();
        responder.handle_timeout(now);
        responder.poll_timeout().map(|(due, _)| due)
    }

    fn poll_gossip(&self) -> (Vec<Transmit>, Option<Mono>) {
        let polled = self.with_member(|Member { gossip, .. }, _| {
            let transmits = std::iter::from_fn(|| gossip.poll_transmit()).collect();
            (transmits, gossip.poll_timeout().map(|(due, _)| due))
        });
        polled.unwrap_or_default()
    }

    /// The outcome of a call, also where it ends by a defect of ours: the machine waits for one.
    async fn transmit_to_end(&self, transmit: Transmit) -> (PeerId, Result<Reply, CallFailed>) {
        let (node, to, op) = (self.clone(), transmit.to, transmit.request.op());
        let call = AbortOnDropHandle::new(tokio::spawn(async move { node.transmit(transmit).await }));
        call.await.unwrap_or_else(|e| {
            tracing::error!(peer = %to, op = op.text(), error = %e, "gossip call ended early");
            (to, Err(CallFailed { op }))
        })
    }

    async fn transmit(&self, Transmit { to, request }: Transmit) -> (PeerId, Result<Reply, CallFailed>) {
        let op = request.op();
        if self.is_silent() {
            return (to, Err(CallFailed { op }));
        }
        let call = PeerCall::post(op.path(), request.encode());
        let reply = match self.call_member(to, &call, None).await {
            Ok(answer) if answer.status == 200 => match Reply::decode(op, &answer.body) {
                Ok(Reply::Heartbeat(heard)) if !self.believes(to, &call.body, &answer, &heard.facts.instance) => {
                    Err("the answer lacks the peer's signature".to_owned())
                }
                reply => reply.map_err(|e| e.to_string()),
            },
            Ok(answer) => {
                if answer.status == Code::Unauthorized.http_status() {
                    self.take_unauthorized(to, &answer.body).await;
                } else if self.is_signed_conflict(to, &call.body, &answer.body) {
                    self.with_member(|member, now| member.gossip.handle_identity_refusal(to, now));
                }
                Err(format!("status {}", answer.status))
            }
            Err(refused) => Err(refused.text),
        };
        // What a removed peer was sent is the last; where it answered is of no more use.
        if self.store().read(|v| v.peer(to)).is_ok_and(|known| known.is_none()) {
            self.reached().forget(to);
        }
        let reply = reply.map_err(|reason| {
            tracing::debug!(peer = %to, op = op.text(), %reason, "gossip call failed");
            CallFailed { op }
        });
        (to, reply)
    }

    /// Whether the answer to a heartbeat counts. It decides which copy of `peer` is believed, so a forged one could get the
    /// real copy refused. A peer that was downgraded no longer signs, so an unsigned answer may confirm what is known.
    pub(crate) fn believes(&self, peer: PeerId, request: &[u8], answer: &PeerAnswer, instance: &str) -> bool {
        let (Ok(Some(row)), Some(own)) = (self.store().read(|v| v.peer(peer)), self.identity()) else { return true };
        let signature = answer.headers.get(HEADER_SIGNATURE).and_then(|text| text.to_str().ok()?.parse().ok());
        let transcript = heartbeat_answer_transcript(own.peer_id, request, &answer.body);
        let can_sign = row.body.is_some_and(|body| body.enforces_admission);
        !can_sign
            || signature.is_some_and(|signature| transcript.verify(&row.public_key, &signature))
            || self.with_member(|member, _| member.gossip.is_only_copy(peer, instance)) == Some(true)
    }

    /// Whether `peer` itself has refused `request` because it hears another copy of this identity (cluster.md §7).
    pub(crate) fn is_signed_conflict(&self, peer: PeerId, request: &[u8], answer: &[u8]) -> bool {
        let refusal = decode::<ErrorBody>(answer).ok().filter(|body| body.code == Code::IdentityConflict.text());
        let (Some(refusal), Some(own)) = (refusal, self.identity()) else { return false };
        let known = self.store().read(|v| v.peer(peer)).ok().flatten();
        known.is_some_and(|row| refusal.is_signed(&conflict_transcript(own.peer_id, request), &row.public_key))
    }

    /// A suspended agent neither gossips nor is gossiped with (licensing.md §3).
    fn is_silent(&self) -> bool {
        self.entitlement().is_some_and(|e| e.state == State::Suspended)
    }

    /// A trusted peer does not trust this one: it has removed it, or lost its database.
    async fn take_unauthorized(&self, peer: PeerId, body: &[u8]) {
        let details = decode::<ErrorBody>(body).ok().and_then(|body| body.details);
        let records = details.and_then(|d| serde_json::from_value::<Vec<Record>>(d.get(REVOCATIONS)?.clone()).ok());
        // Without them it is the request that is refused, for its clock or its signature, and not the peer.
        let Some(records) = records else { return };
        let taken = self.decide(move |tx, own, _| Member::take_refusal(tx, own, peer, &records));
        match taken.await {
            Ok(()) | Err(StoreError::NotAMember) => {}
            Err(e) => tracing::error!(%peer, error = %e, "what the peer says of this one was not stored"),
        }
    }

    fn take_reply(&self, peer: PeerId, reply: Result<Reply, CallFailed>) {
        self.with_member(|member, now| {
            if let Err(e) = self.tell_own_changes(member, now) {
                tracing::error!(error = %e, "own changes could not be read; the driver reads them again");
            }
            if let Err(e) = member.gossip.handle_reply(peer, reply.as_ref().map_err(|failed| *failed), now) {
                tracing::debug!(%peer, error = %e, "gossip answer refused");
            }
        });
    }

    /// Brings what the machine decided into the store.
    async fn commit_events(&self) -> Result<(), StoreError> {
        // An answer must not leave while another task still commits what it rests on.
        let _turn = self.inner.gossip.commit_turn.lock().await;
        while let Some(event) = self.with_member(|member, _| member.next_event()).flatten() {
            self.commit_event(event).await?;
            self.with_member(|member, _| member.committed());
        }
        Ok(())
    }

    async fn commit_event(&self, event: Arc<Event>) -> Result<(), StoreError> {
        if let Some(steps) = Member::note(&event) {
            self.look_for_events();
            return self.follow(steps);
        }
        let decided = event.clone();
        self.decide(move |tx, own, now| Member::commit(tx, own, &decided, now)).await?;
        if let (Event::Revoked { peer, .. }, Some(identity)) = (&*event, self.identity()) {
            let own = RecordKey { kind: kind::REVOCATION.into(), id: peer.to_string(), owner: identity.peer_id };
            if self.store().read(|v| v.record(&own))?.is_none() {
                // Whom this agent itself removes, it still tells so.
                self.reached().forget(*peer);
            }
        }
        Ok(())
    }

    /// A round with every trusted peer now; wakes all reconcilers.
    pub async fn sync(&self) -> SyncOutcome {
        self.inner.reconciling.wake.notify_waiters();
        let local = self.identity().map(|i| i.peer_id);
        let peers = self.store().read(|v| v.trusted_peers()).unwrap_or_default();
        let peers: Vec<PeerId> = peers.into_iter().map(|row| row.peer_id).filter(|p| Some(*p) != local).collect();
        let reached = self.gossip_round(&peers, SYNC_TIMEOUT).await;
        SyncOutcome { peers: peers.len(), reached }
    }

    /// A round with every peer now; returns how many of these were heard, once all of them were or the time is up.
    pub(super) async fn gossip_round(&self, peers: &[PeerId], within: Duration) -> usize {
        let started = self.env().clock.mono();
        // What was written just now is part of it.
        if let Err(e) = self.push_local_changes() {
            tracing::warn!(error = %e, "own changes could not be read for a round of gossip");
        }
        self.with_member(|member, now| member.gossip.handle_sync(now));
        self.inner.gossip.wake.notify_one();
        let reached = || {
            let member = self.member();
            let seen = |p: &&PeerId| member.as_ref()?.gossip.peer_view(**p)?.last_seen;
            peers.iter().filter(|p| seen(p).is_some_and(|at| at >= started)).count()
        };
        let idle = || self.member().as_ref().is_none_or(|member| member.gossip.is_idle());
        while !(idle() && reached() == peers.len()) && self.env().clock.mono() - started < within {
            tokio::time::sleep(SYNC_POLL).await;
        }
        reached()
    }
}

/// What a refused handshake may have been refused for.
fn terms(entitlement: &Entitlement) -> (LicenseId, State) {
    (entitlement.document.license_id(), entitlement.state)
}

pub(super) fn not_bootstrapped() -> Refused {
    Refused::new(Code::NotBootstrapped, "agent is not bootstrapped")
}

#[cfg(test)]
mod tests {
    use arctic_cluster::gossip::Reject;
    use arctic_core::model::{Code, Refused};

    #[test]
    fn a_peer_learns_why_its_gossip_is_refused() {
        let code = |reject| (Refused::from(reject).code.http_status(), Refused::from(reject).code);
        assert_eq!(code(Reject::NotTrusted), (401, Code::Unauthorized));
        assert_eq!(code(Reject::Busy), (429, Code::RateLimited));
        assert_eq!(code(Reject::Unexpected), (400, Code::InvalidRequest));
    }
}
