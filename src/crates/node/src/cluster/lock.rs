//! Acquires and releases the cluster lock (cluster.md §9). It requests a grant from each peer, publishes the lease, and
//! follows the lock records in the store.

use super::gossip::GossipDriver;
use crate::{
    events::{Events, kinds::LockHolder},
    process::identity::Identity,
    reachability::{Reachability, peer_client::PeerRequest},
    state::{Ids, LocalPeer, STORE_RETRY, Shared, SharedMember, not_bootstrapped, peers},
};
use arctic_cluster::{
    lock::{ActiveLease, Lock},
    membership::Author,
};
use arctic_core::{
    model::{ClientId, Code, Mono, PeerId, Refused, Secret, UnixTime},
    wire::{
        gossip::Digest,
        lock::{self, CLEARING_ID, LEASE_ID, Lease, LockBody, LockReply, LockRequest},
        record::{Record, RecordKey, kind},
    },
};
use arctic_host::env::Clock;
use arctic_store::{Store, StoreError, Tx};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::oneshot, task::JoinSet};
use tokio_util::sync::CancellationToken;

/// How long this agent waits for the healthy peers to grant its request for the cluster lock.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a request for the cluster lock is repeated to the peers that have not granted it.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long this agent waits for a peer's response to one request for the cluster lock.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long this agent waits, after clearing the cluster lock, for the healthy peers to learn of the change. Slower
/// peers learn of it through normal gossip.
const CLEAR_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the task that maintains the cluster lock sleeps when no lease, and no grant to another peer, is due to
/// expire.
const IDLE_WAIT: Duration = Duration::from_secs(3600);

/// An API client's request to acquire the cluster lock.
#[derive(Debug, Clone)]
pub struct LockOptions {
    /// The API client that requests the cluster lock, or `None` for an operator who uses the recovery token.
    pub client_id: Option<ClientId>,
    pub purpose: String,
    pub ttl_s: u32,
}

/// The cluster lock as the API shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockView {
    pub lease: Lease,
    pub holder_name: String,
    /// When the lease on the cluster lock expires unless it is renewed, according to this agent's clock.
    pub expires_at: UnixTime,
}

impl LockView {
    /// Returns who holds the cluster lock, for what purpose and since when, as JSON for API responses and events.
    pub fn holding(&self) -> Value {
        json!(self.holder())
    }

    pub fn holder(&self) -> LockHolder {
        LockHolder {
            holder_peer: self.lease.holder_peer,
            holder_name: self.holder_name.clone(),
            client_id: self.lease.client_id,
            purpose: self.lease.purpose.clone(),
            acquired_at: self.lease.acquired_at,
        }
    }
}

/// This agent's side of the cluster lock protocol.
pub struct ClusterLock {
    clock: Arc<dyn Clock>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    ids: Arc<Ids>,
    events: Arc<Events>,
    reachability: Arc<Reachability>,
    gossip: Arc<GossipDriver>,
    /// The state machine of the cluster lock, or `None` while this agent belongs to no cluster.
    machine: Mutex<Option<Lock>>,
}

impl ClusterLock {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, gossip: &Arc<GossipDriver>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            ids: shared.ids.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
            gossip: gossip.clone(),
            machine: Mutex::default(),
        })
    }

    /// Returns the active lease on the cluster lock, if there is one.
    pub fn lock_view(&self) -> Result<Option<LockView>, Refused> {
        let active = self.with_lock(|lock, now| lock.standing(now).cloned()).ok().flatten();
        active.map(|active| self.shown(active)).transpose()
    }

    fn shown(&self, ActiveLease { lease, until, .. }: ActiveLease) -> Result<LockView, Refused> {
        let clock = &self.clock;
        let holder = self.store.read(|v| v.peer(lease.holder_peer))?;
        let holder_name = holder.map_or_else(|| lease.holder_peer.to_string(), |row| row.display_name());
        Ok(LockView { holder_name, expires_at: clock.unix().plus(until - clock.mono()), lease })
    }

    /// Fails with CLUSTER_LOCKED if the cluster is locked and `token` is not the token of the active lease.
    pub fn check_lock(&self, token: Option<&Secret>) -> Result<(), Refused> {
        let token = token.map(|t| Digest(t.digest()));
        let checked = self.with_lock(|lock, now| lock.check_write(token, now)).unwrap_or(Ok(()));
        checked.map_err(|active| self.locked(*active))
    }

    fn locked(&self, active: ActiveLease) -> Refused {
        self.shown(active).map_or_else(|refused| refused, |view| cluster_locked(&view))
    }

    /// Acquires the cluster lock and returns its secret token, which only the requesting API client ever learns. If
    /// that client disconnects, this agent still completes the attempt, and then releases the lock.
    pub async fn take_lock(self: &Arc<Self>, options: LockOptions) -> Result<(LockView, Secret), Refused> {
        let (this, (done, outcome)) = (self.clone(), oneshot::channel());
        tokio::spawn(async move {
            let taken = this.claim_lock(options).await;
            if let Err(Ok((view, _))) = done.send(taken)
                && let Err(e) = this.clear_lock(&view).await
            {
                tracing::error!(error = %e, "cannot release the cluster lock after its client disconnected; the lease will expire by itself");
            }
        });
        outcome.await.map_err(Refused::internal)?
    }

    async fn claim_lock(self: &Arc<Self>, options: LockOptions) -> Result<(LockView, Secret), Refused> {
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        let token = Secret::mint(&mut self.ids.fork_rng());
        let lease = Lease {
            holder_peer: identity.peer_id,
            client_id: options.client_id,
            purpose: options.purpose,
            token: Digest(token.digest()),
            acquired_at: self.clock.unix(),
            ttl_s: options.ttl_s,
        };
        self.with_lock(|lock, now| lock.ask(lease.clone(), now))?.map_err(|active| self.locked(*active))?;
        let won = self.win(identity.clone(), &lease).await;
        if won.is_err() {
            self.with_lock(|lock, _| lock.end(identity.peer_id, lease.token))?;
            let (this, peers) = (self.clone(), self.healthy_peers()?);
            // The grants would expire by themselves, but withdrawing them is faster.
            tokio::spawn(async move { this.ask_all(peers, LockRequest::Withdraw(lease.token), CLAIM_TIMEOUT).await });
        }
        Ok((won?, token))
    }

    /// Asks every healthy peer to grant this agent's claim to the cluster lock, and publishes the lease once all have
    /// done so. Peers that become healthy during the attempt are asked too, because they may know of another lease.
    async fn win(self: &Arc<Self>, author: Arc<Identity>, lease: &Lease) -> Result<LockView, Refused> {
        let clock = &self.clock;
        let deadline = clock.mono() + CLAIM_TIMEOUT;
        let (mut granted, mut refused_by) = (BTreeSet::new(), BTreeMap::new());
        loop {
            let waiting: BTreeSet<PeerId> = self.healthy_peers()?.difference(&granted).copied().collect();
            if waiting.is_empty() {
                break;
            }
            let within = deadline.saturating_since(clock.mono());
            for (peer, reply) in self.ask_all(waiting.clone(), LockRequest::Claim(lease.clone()), within).await {
                match reply {
                    Some(LockReply::Granted) => {
                        granted.insert(peer);
                        refused_by.remove(&peer);
                    }
                    Some(LockReply::Refused { lease: other, held }) => {
                        let until = clock.mono() + Duration::from_secs(other.ttl_s.into());
                        // If the competing claim ranks after this one, its agent withdraws it on seeing this claim.
                        let is_lost = held || other.rank() < lease.rank();
                        let locked = self.locked(ActiveLease { lease: other, until, is_held: held });
                        if is_lost {
                            return Err(locked);
                        }
                        refused_by.insert(peer, locked);
                    }
                    None => {}
                }
            }
            self.with_lock(|lock, now| lock.renewable(lease.token, now))?.map_err(|other| self.lost(other))?;
            if !waiting.is_subset(&granted) {
                if clock.mono() >= deadline {
                    let is_silent = |peer: &&PeerId| !granted.contains(peer) && !refused_by.contains_key(peer);
                    let silent: BTreeSet<PeerId> = waiting.iter().filter(is_silent).copied().collect();
                    let locked = refused_by.into_values().next().filter(|_| silent.is_empty());
                    return Err(locked.unwrap_or_else(|| self.unanswered(&silent)));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        self.with_lock(|lock, now| lock.hold(lease.token, now))?.map_err(|other| self.lost(other))?;
        self.publish(author, LEASE_ID, LockBody::Lease(lease.clone())).await?;
        tracing::info!(purpose = lease.purpose, peers = granted.len(), "cluster lock acquired");
        self.lock_view()?.filter(|view| view.lease.token == lease.token).ok_or_else(|| self.lost(None))
    }

    /// Sends a request about the cluster lock to each peer. Returns each peer's response, or `None` if no valid
    /// response arrived before the timeout.
    async fn ask_all(
        self: &Arc<Self>,
        peers: BTreeSet<PeerId>,
        request: LockRequest,
        within: Duration,
    ) -> Vec<(PeerId, Option<LockReply>)> {
        let outgoing =
            PeerRequest { answer_timeout: GRANT_TIMEOUT, ..PeerRequest::post(lock::PATH, json!(request).to_string()) };
        let ask = |peer: PeerId| {
            let (this, outgoing) = (self.clone(), outgoing.clone());
            async move {
                let answer = tokio::time::timeout(within, this.reachability.send_request(peer, &outgoing, None)).await;
                let refused = match &answer {
                    Ok(answer) => answer.as_ref().err().map(ToString::to_string),
                    Err(_) => Some("timed out waiting for a response".to_owned()),
                };
                tracing::debug!(%peer, refused, "sent a cluster lock request");
                let answer = answer.ok().and_then(Result::ok).filter(|answer| answer.status == 200);
                (peer, answer.and_then(|answer| serde_json::from_slice(&answer.body).ok()))
            }
        };
        peers.into_iter().map(ask).collect::<JoinSet<_>>().join_all().await
    }

    fn unanswered(&self, peers: &BTreeSet<PeerId>) -> Refused {
        let names: Vec<String> = peers.iter().map(|peer| peers::name_of(&self.store, *peer)).collect();
        let text = format!("cannot lock the cluster: no acknowledgement within 5 s from {}", names.join(", "));
        Refused::new(Code::PeerUnreachable, text).with_details(json!({ "peers": peers })).with_hint(
            "try again shortly; a peer that is down no longer has to acknowledge the lock once it has been \
                 silent for 30 s",
        )
    }

    /// Returns the error for a lease on the cluster lock that this agent has lost, either to another active lease or
    /// because it expired or was cleared.
    fn lost(&self, other: Option<Box<ActiveLease>>) -> Refused {
        other.map_or_else(lease_gone, |active| self.locked(*active))
    }

    /// Renews this agent's lease on the cluster lock, which `token` identifies.
    pub async fn renew_lock(self: &Arc<Self>, token: &Secret, ttl_s: Option<u32>) -> Result<LockView, Refused> {
        let author = self.local.identity().ok_or_else(not_bootstrapped)?;
        let (local, digest) = (author.peer_id, Digest(token.digest()));
        let mut lease = self.with_lock(|lock, now| lock.renewable(digest, now))?.map_err(|other| self.lost(other))?;
        lease.ttl_s = ttl_s.unwrap_or(lease.ttl_s);
        let this = self.clone();
        let write = self.store.write_as_member(move |tx| {
            // A slow disk may have delayed this transaction until after the lease expired.
            let is_active = this.with_lock(|lock, now| lock.renewable(digest, now)).is_ok_and(|lease| lease.is_ok());
            if !is_active || !is_published(tx, &author, LEASE_ID, digest)? {
                return Ok::<_, StoreError>(false);
            }
            tx.put_own(&author, kind::LOCK, LEASE_ID, &LockBody::Lease(lease)).map(|_| true)
        });
        if !write.await? {
            // The lease was withdrawn in the meantime.
            self.with_lock(|lock, _| lock.end(local, digest))?;
        }
        self.refresh_lock()?;
        self.lock_view()?.filter(|view| view.lease.token == digest).ok_or_else(lease_gone)
    }

    /// Releases the cluster lock by ending the active lease. This agent deletes the record of its own lease, or
    /// publishes a record that clears another peer's lease. It then waits for the healthy peers to learn of the change,
    /// so that a following write on another peer does not find the cluster locked.
    pub async fn clear_lock(self: &Arc<Self>, view: &LockView) -> Result<(), Refused> {
        let author = self.local.identity().ok_or_else(not_bootstrapped)?;
        let (token, peers) = (view.lease.token, self.healthy_peers()?);
        let is_own = view.lease.holder_peer == author.peer_id;
        if is_own {
            self.withdraw_lease(token).await?;
        } else {
            self.publish(author, CLEARING_ID, LockBody::Clearing { cleared: token }).await?;
        }
        let others = Vec::from_iter(peers.iter().copied());
        // Deleting the record has no effect on peers that granted the lease but never received its record, so withdraw
        // the grants too.
        let withdrawn = async {
            if is_own {
                self.ask_all(peers, LockRequest::Withdraw(token), CLEAR_NOTICE_TIMEOUT).await;
            }
        };
        tokio::join!(withdrawn, self.gossip.gossip_round(&others, CLEAR_NOTICE_TIMEOUT));
        Ok(())
    }

    async fn publish(&self, author: Arc<Identity>, id: &'static str, body: LockBody) -> Result<(), Refused> {
        let write = self.store.write_as_member(move |tx| tx.put_own(&author, kind::LOCK, id, &body).map(drop));
        write.await.map_err(|e: StoreError| Refused::from(e))?;
        Ok(self.refresh_lock()?)
    }

    /// Releases this agent's lease on the cluster lock, if the lease still has this token.
    async fn withdraw_lease(&self, token: Digest) -> Result<(), Refused> {
        let Some(author) = self.local.identity() else { return Ok(()) };
        let local = author.peer_id;
        self.store.write(move |tx| withdraw(tx, &author, LEASE_ID, token)).await?;
        self.with_lock(|lock, _| lock.end(local, token))?;
        Ok(self.refresh_lock()?)
    }

    /// Handles `POST /v1/gossip/lock`, with which a peer claims the cluster lock or withdraws its claim. The request's
    /// signature has already proved that the peer `from` sent it.
    pub fn lock_message(&self, from: PeerId, body: &[u8]) -> Result<LockReply, Refused> {
        if from.is_restricted() {
            return Err(Refused::new(Code::Forbidden, "a restricted member cannot take the cluster lock"));
        }
        let invalid = |text: String| Refused::new(Code::InvalidRequest, text);
        let request: LockRequest =
            serde_json::from_slice(body).map_err(|e| invalid(format!("invalid cluster lock request: {e}")))?;
        self.with_lock(|lock, now| lock.handle_request(from, &request, now))?.map_err(|e| invalid(e.to_string()))
    }

    pub(crate) async fn drive_lock(self: Arc<Self>, stop: CancellationToken) {
        let mut revision = self.store.revision();
        let clock = self.clock.clone();
        loop {
            revision.borrow_and_update();
            let retry = self.delete_obsolete_lock_records().await.err().map(|e| {
                tracing::error!(error = %e, "cannot update the state of the cluster lock; retrying");
                STORE_RETRY
            });
            self.events.wake_observer();
            let due = self.with_lock(|lock, now| lock.poll_timeout(now)).ok().flatten();
            let wait = due.map(|due| due - clock.mono()).into_iter().chain(retry).min();
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => {}
                () = tokio::time::sleep(wait.unwrap_or(IDLE_WAIT)) => {}
            }
        }
    }

    /// Refreshes the state of the cluster lock from the store, and deletes this agent's obsolete lock records. While
    /// peers reject this agent because another agent uses its identity, this agent may not write records, so it deletes
    /// none.
    async fn delete_obsolete_lock_records(&self) -> Result<(), StoreError> {
        self.refresh_lock()?;
        let Some(author) = self.local.identity() else { return Ok(()) };
        let (records, is_contested) =
            self.store.read::<_, StoreError>(|v| Ok((v.records_of(kind::LOCK)?, v.is_contested()?)))?;
        let stale = self.with_lock(|lock, now| lock.stale(&records, now)).unwrap_or_default();
        if is_contested || stale.is_empty() {
            return Ok(());
        }
        let (local, over) = (author.peer_id, stale.clone());
        self.store.write(move |tx| stale.iter().try_for_each(|(id, token)| withdraw(tx, &author, id, *token))).await?;
        // End these leases in the state machine too. Otherwise a lease that lost to another peer's lease would become
        // active again when that one ends.
        let _ = self.with_lock(|lock, _| over.iter().for_each(|(_, token)| lock.end(local, *token)));
        self.refresh_lock()
    }

    /// Updates the state machine of the cluster lock from the `lock` records in the store.
    pub(crate) fn refresh_lock(&self) -> Result<(), StoreError> {
        // Take the mutex before reading the store. If two refreshes run concurrently, the one that is applied last has
        // then read the newer state.
        let mut lock = arctic_core::model::lock(&self.machine);
        let records = self.store.read(|v| v.records_of(kind::LOCK))?;
        if let Some(lock) = lock.as_mut() {
            lock.handle_records(&records, self.clock.mono());
        }
        Ok(())
    }

    pub(crate) fn begin_lock(&self, local: PeerId) {
        *arctic_core::model::lock(&self.machine) = Some(Lock::new(local));
        if let Err(e) = self.refresh_lock() {
            tracing::error!(error = %e, "cannot read the cluster lock from the database; retrying");
        }
    }

    pub(crate) fn end_lock(&self) {
        *arctic_core::model::lock(&self.machine) = None;
    }

    fn with_lock<T>(&self, f: impl FnOnce(&mut Lock, Mono) -> T) -> Result<T, Refused> {
        let now = self.clock.mono();
        arctic_core::model::lock(&self.machine).as_mut().map(|lock| f(lock, now)).ok_or_else(not_bootstrapped)
    }

    /// Returns the healthy trusted peers, excluding this agent.
    fn healthy_peers(&self) -> Result<BTreeSet<PeerId>, StoreError> {
        let (peers, own) = (self.store.read(|v| v.trusted_peers())?, self.local.identity().map(|own| own.peer_id));
        // Restricted members are not asked. They cannot take the lock, and must not be able to block it by refusing a grant.
        let healthy = |peer: &PeerId| self.member.is_healthy(*peer) && !peer.is_restricted();
        Ok(peers.into_iter().map(|p| p.peer_id).filter(|peer| Some(*peer) != own && healthy(peer)).collect())
    }
}

/// Deletes this agent's cluster lock record `id` if the record still refers to the lease with `token`. The check is
/// needed because another lease may have been written to the record since the caller read it.
fn withdraw(tx: &Tx<'_>, author: &Author, id: &str, token: Digest) -> Result<(), StoreError> {
    if is_published(tx, author, id, token)? { tx.delete_own(author, kind::LOCK, id).map(drop) } else { Ok(()) }
}

fn is_published(tx: &Tx<'_>, author: &Author, id: &str, token: Digest) -> Result<bool, StoreError> {
    let key = RecordKey { kind: kind::LOCK.into(), id: id.into(), owner: author.peer_id };
    Ok(tx.record(&key)?.as_ref().and_then(token_of) == Some(token))
}

/// Returns the token that identifies the lease which a cluster lock record publishes or clears.
fn token_of(record: &Record) -> Option<Digest> {
    match record.body_as().ok().filter(|_| !record.deleted)? {
        LockBody::Lease(lease) => Some(lease.token),
        LockBody::Clearing { cleared } => Some(cleared),
    }
}

fn cluster_locked(view: &LockView) -> Refused {
    let LockView { lease, holder_name, expires_at } = view;
    let text = format!(
        "the cluster is locked by {holder_name} for `{}` since {}; it expires at {expires_at} unless it is renewed",
        lease.purpose, lease.acquired_at
    );
    let mut details = view.holding();
    details["expires_at"] = json!(expires_at);
    Refused::new(Code::ClusterLocked, text)
        .with_details(details)
        .with_hint("wait for the lock to be released, or clear it with `arctic cluster lock clear --force`")
}

fn lease_gone() -> Refused {
    Refused::new(Code::Conflict, "the lease on the cluster lock has expired or was cleared")
        .with_hint("acquire the cluster lock again")
}
