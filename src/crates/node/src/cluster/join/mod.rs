//! Drives the handshake state machines. This agent is the initiator for `peers add` and for discovered peers, and the
//! responder when another agent begins a handshake.

mod approval;
pub(crate) mod examine;

use super::{addresses::AddressTracker, decisions::Decisions};
use crate::{
    events::{Events, audit::AuditLog},
    process::config::Config,
    reachability::{
        Reachability,
        peer_client::{Connection, PeerAnswer, PeerClient, PeerRequest, RequestError},
        relay::Purpose as Use,
        switched::Switched,
    },
    state::{Ids, LocalPeer, Participant, Shared, SharedMember, peers},
};
use arctic_cluster::{
    handshake::{
        self, Accepted, Event, Ground, Initiator, PendingReverse, Purpose, REVERSE_BUDGET, Reason, Reply, Request,
        Responder, ReverseAnswer, Target,
    },
    license::Entitlement,
    membership::{self, Acceptance, By, FollowUp, HandshakeContext, Member},
};
use arctic_core::{
    model::{Code, Endpoint, Mono, PeerId, PublicKey, Refused, Rng, lock},
    wire::handshake::{Finish, IDENTITY_PATH, Identity as PeerIdentity, Init, MessageError, SessionId, decode},
};
use arctic_host::log::peer_span;
use arctic_host::{
    env::{Clock, Net},
    kernel::Kernel,
};
use arctic_store::{PeerRow, Revision, Store, StoreError};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};
use tokio::time::timeout;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::Instrument;

/// The timeout for resolving one host name while the responder of a handshake sends its callback. It counts towards the
/// callback's total time, [`REVERSE_BUDGET`].
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// An operator's request to add another agent to the cluster.
#[derive(Debug, Clone)]
pub struct AddPeer {
    /// The endpoints of the agent to add to the cluster, which are tried in order.
    pub endpoints: Vec<Endpoint>,
    pub name: Option<String>,
    /// The public key that the agent to be added must present in the handshake, or `None` to accept any key.
    pub public_key: Option<PublicKey>,
}

/// The result of successfully adding a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Added {
    pub peer: PeerId,
    /// Warnings about the new peer for the operator.
    pub warnings: Vec<String>,
}

/// The data about this agent that a handshake needs, such as its key and license, cached until the store revision or
/// the entitlement changes.
#[derive(Clone)]
struct CachedContext {
    revision: Revision,
    entitlement: Arc<Entitlement>,
    context: Arc<HandshakeContext>,
}

impl CachedContext {
    fn is_of(&self, revision: Revision, entitlement: &Arc<Entitlement>) -> bool {
        self.revision == revision && Arc::ptr_eq(&self.entitlement, entitlement)
    }
}

/// Runs handshakes, as either the initiator or the responder. A handshake makes two agents trust each other.
pub struct Handshakes {
    /// Tracks the running requests of `up --join`. While there is one, this agent counts as the joining side of a handshake.
    pub joins: tokio_util::task::TaskTracker,
    clock: Arc<dyn Clock>,
    net: Arc<dyn Net>,
    kernel: Arc<dyn Kernel>,
    config: Arc<Config>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    ids: Arc<Ids>,
    events: Arc<Events>,
    audit: Arc<AuditLog>,
    reachability: Arc<Reachability>,
    decisions: Arc<Decisions>,
    addresses: Arc<AddressTracker>,
    /// The handshakes in progress that other hosts have initiated.
    responder: Mutex<Responder>,
    /// The data about this agent that a handshake needs, such as its key and license, cached from the most recent
    /// handshake.
    context: Mutex<Option<CachedContext>>,
}

impl Handshakes {
    pub fn new(
        shared: &Shared,
        reachability: &Arc<Reachability>,
        decisions: &Arc<Decisions>,
        addresses: &Arc<AddressTracker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            joins: Default::default(),
            clock: shared.env.clock.clone(),
            net: shared.env.net.clone(),
            kernel: shared.env.kernel.clone(),
            config: shared.config.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            ids: shared.ids.clone(),
            events: shared.events.clone(),
            audit: shared.audit.clone(),
            reachability: reachability.clone(),
            decisions: decisions.clone(),
            addresses: addresses.clone(),
            responder: Mutex::default(),
            context: Mutex::default(),
        })
    }

    /// Erases the keys of expired handshakes. Returns when the next handshake expires.
    pub(crate) fn expire_handshakes(&self, now: Mono) -> Option<Mono> {
        let mut responder = self.responder();
        responder.handle_timeout(now);
        responder.poll_timeout().map(|(due, _)| due)
    }

    /// Handles `POST /v1/handshake/reverse`, with which the initiator of a handshake in progress offers a reverse
    /// connection. This agent, as the responder, keeps the connection so that it can send its callback over it.
    pub fn hold_call_back(&self, session: SessionId, switched: Switched) -> Result<(), Refused> {
        let responder = self.responder();
        self.reachability.hold_call_back(session, switched, |session| responder.knows(session))
    }

    /// Returns the number of handshakes that other hosts have begun and not finished.
    #[cfg(any(test, feature = "test-support"))]
    pub fn open_handshakes(&self) -> usize {
        self.responder().open_sessions()
    }

    /// Drops the cached handshake context, which holds the key and the license, when this peer leaves its cluster.
    pub(crate) fn forget_context(&self) {
        *lock(&self.context) = None;
    }

    fn responder(&self) -> MutexGuard<'_, Responder> {
        lock(&self.responder)
    }

    /// Adds a peer for `peers add`, and returns when the handshake has succeeded or its last attempt has failed.
    pub async fn add_peer(self: &Arc<Self>, request: AddPeer) -> Result<Added, Refused> {
        let target = self.target_of(&request, Purpose::Add).await?;
        // An agent without peers has not published an address change yet, so do that first.
        self.addresses.follow_host(&request.endpoints).await;
        self.handshake(target, request.name).await
    }

    /// Converts an operator's request to add a peer into the description of the agent to run a handshake with. Fails if
    /// one of the requested endpoints belongs to this agent.
    pub async fn target_of(&self, request: &AddPeer, purpose: Purpose) -> Result<Target, Refused> {
        let context = self.handshake_context(&self.local.participant()?)?;
        let places = self.store.read(|v| v.places())?;
        let here: BTreeSet<IpAddr> =
            self.kernel.read_host().await.map(|host| host.addresses().collect()).unwrap_or_default();
        let api_port = self.config.api_bind.port();
        let is_own = |e: &&Endpoint| {
            let is_loopback = e.host() == "localhost" || e.ip().is_some_and(|ip| ip.is_loopback());
            // An address that this host used to have may belong to another host now.
            let is_lost = places.knows(e) && e.ip().is_some_and(|ip| !here.contains(&ip));
            (is_loopback && e.port() == api_port) || (context.local.endpoints.contains(e) && !is_lost)
        };
        if let Some(own) = request.endpoints.iter().find(is_own) {
            return Err(Refused::new(Code::InvalidRequest, format!("endpoint {own} is this agent itself")));
        }
        Ok(Target {
            endpoints: request.endpoints.clone(),
            pinned_key: request.public_key,
            expected_peer: None,
            purpose,
        })
    }

    pub fn initiator(&self, target: Target) -> Result<Initiator, StoreError> {
        let mut moved = BTreeSet::new();
        if target.purpose != Purpose::Join {
            let peers = self.store.read(|v| v.trusted_peers())?;
            let is_elsewhere = |peer: &&PeerRow| {
                let known = peer.all_endpoints();
                target.endpoints.iter().any(|endpoint| !known.contains(endpoint))
            };
            moved.extend(peers.iter().filter(is_elsewhere).map(|peer| peer.peer_id));
        }
        Ok(Initiator::new(target, self.clock.mono()).with_moved(moved))
    }

    /// Runs one automatic handshake with a discovered peer, whose key is known from a voucher.
    pub(crate) async fn join_once(self: &Arc<Self>, peer: PeerId, endpoints: Vec<Endpoint>) {
        let target = Target { endpoints, pinned_key: None, expected_peer: Some(peer), purpose: Purpose::Join };
        self.reachability.budget.spend().await;
        let this = self.clone();
        // Run the handshake in its own task, so that even a panic is recorded as its end. Otherwise the attempt would
        // count as running forever.
        let handshake = async move { this.handshake(target, None).await };
        let handshake = AbortOnDropHandle::new(tokio::spawn(handshake.instrument(peer_span(peer))));
        let outcome = handshake.await.map_err(Refused::internal).and_then(|ended| ended);
        // The peer may have begun its own handshake at the same time, and that one may have succeeded.
        let failed = outcome.is_err() && !peers::is_trusted(&self.store, peer);
        self.member.with(|member, now| member.attempts.handle_end(peer, failed, now));
        self.events.wake_observer();
        self.member.wake_driver();
    }

    async fn handshake(self: &Arc<Self>, target: Target, name: Option<String>) -> Result<Added, Refused> {
        let clock = &self.clock;
        let mut rng = self.ids.fork_rng();
        let initiator_id = self.local.participant()?.identity.peer_id;
        let joined = target.expected_peer.filter(|_| target.purpose == Purpose::Join);
        let mut machine = self.initiator(target)?;
        let mut called_host = String::new();
        loop {
            if let Some(event) = machine.poll_event() {
                return match event {
                    Event::Done(accepted) => {
                        let (peer, warnings) = (accepted.peer_id, self.warnings(&accepted));
                        let begun = if joined.is_some() { By::Agent } else { By::Operator(name) };
                        self.accept(*accepted, begun, called_host).await?;
                        Ok(Added { peer, warnings })
                    }
                    Event::Failed(failure) => {
                        tracing::warn!(initiator = %initiator_id, attempts = failure.attempts, details = %failure.details(),
                            tried = ?failure.tried, "{failure}");
                        let ends_trust = |peer: &PeerId| {
                            self.member.with(|member, _| member.ends_trust(*peer, &failure)) == Some(true)
                        };
                        if let Some(peer) = joined.filter(ends_trust) {
                            self.decisions
                                .decide(move |tx, own, now| Member::withdraw_trust(tx, own, peer, now))
                                .await?;
                        }
                        Err(Refused::from(&failure))
                    }
                };
            }
            if let Some(outgoing) = machine.poll_transmit() {
                let reply = match &outgoing.request {
                    // A responder whose identity is known is not required to reach this host directly, so offer it a
                    // reverse connection for its callback.
                    Request::Finish(finish) if machine.knows_responder() => {
                        let (this, endpoint, session) = (self.clone(), outgoing.endpoint.clone(), finish.session);
                        let _call_back = AbortOnDropHandle::new(tokio::spawn(async move {
                            let connected = this.connect_for_handshake(&endpoint, joined).await;
                            let offered = async { this.reachability.offer_call_back(connected?, session).await };
                            if let Err(e) = offered.await {
                                tracing::debug!(%endpoint, error = %e, "cannot offer a reverse connection for the handshake callback");
                            }
                        }));
                        self.send_handshake_request(&outgoing, joined).await
                    }
                    _ => self.send_handshake_request(&outgoing, joined).await,
                };
                outgoing.endpoint.host().clone_into(&mut called_host);
                self.take_handshake_reply(&mut machine, reply, &mut rng)?;
            } else if let Some((due, _)) = machine.poll_timeout() {
                tokio::time::sleep(due - clock.mono()).await;
                machine.handle_timeout(clock.mono());
            }
        }
    }

    pub fn take_handshake_reply(
        &self,
        machine: &mut Initiator,
        reply: Result<Reply, Reason>,
        rng: &mut Rng,
    ) -> Result<(), Refused> {
        let participant = self.local.participant()?;
        let context = self.handshake_context(&participant)?;
        machine.handle_reply(context.here(self.local.own(&participant)), reply, self.clock.mono(), rng);
        Ok(())
    }

    fn warnings(&self, accepted: &Accepted) -> Vec<String> {
        let own = self.local.entitlement().filter(|_| accepted.license_differs);
        let text = |own: Arc<Entitlement>| {
            let (own, other) = (own.document.license_id(), accepted.license_id);
            format!(
                "the licenses differ: this agent has {own} and the peer has {other}; each agent enforces the \
                 limits of its own license"
            )
        };
        own.map(text).into_iter().collect()
    }

    /// Connects to another agent at `endpoint` for a handshake. If the argument `meant` holds that agent's peer ID, a
    /// reverse connection or a relay is used when the agent cannot be reached directly.
    async fn connect_for_handshake(
        &self,
        endpoint: &Endpoint,
        meant: Option<PeerId>,
    ) -> Result<Connection, RequestError> {
        let Some(peer) = meant else { return self.reachability.client.connect(endpoint).await };
        if self.is_reported_closed(peer)
            && let Ok((connection, _)) = self.reachability.connect_around(peer, Use::Request).await
        {
            return Ok(connection);
        }
        let clock = &self.clock;
        let mut failed = None;
        if !self.reachability.reached().is_called_around(peer, clock.mono()) {
            match self.reachability.client.connect(endpoint).await {
                Ok(connection) => return Ok(connection),
                Err(e) => failed = Some(e),
            }
            self.reachability.reached().handle_silence(peer, clock.mono());
        }
        let connected = self.reachability.connect_around(peer, Use::Request).await;
        self.reachability.reached().handle_detour(peer, connected.as_ref().ok().map(|(_, detour)| *detour));
        connected.map(|(connection, _)| connection).map_err(|e| failed.unwrap_or(e))
    }

    fn is_reported_closed(&self, peer: PeerId) -> bool {
        self.member.with(|member, _| member.gossip.is_reported_closed(peer)) == Some(true)
    }

    pub(crate) async fn send_handshake_request(
        &self,
        outgoing: &handshake::HandshakeRequest,
        meant: Option<PeerId>,
    ) -> Result<Reply, Reason> {
        let http = match &outgoing.request {
            Request::Identity => PeerRequest::get(IDENTITY_PATH),
            other => PeerRequest::post(other.path(), other.body()),
        };
        tracing::debug!(endpoint = %outgoing.endpoint, path = outgoing.request.path(), "sending a handshake request");
        let connection = self.connect_for_handshake(&outgoing.endpoint, meant).await.map_err(dial_failure)?;
        let answer = self.reachability.client.send_over(connection, &http).await.map_err(dial_failure)?;
        Ok(Reply::decode(&outgoing.request, answer.status, &answer.body))
    }

    /// Handles `POST /v1/handshake/init`, the first step of a handshake that another agent begins. `source` is the
    /// caller's address.
    pub async fn handshake_init(&self, source: IpAddr, body: &[u8]) -> Result<Value, Refused> {
        let init: Init = decode(body).map_err(malformed)?;
        let participant = self.local.participant()?;
        let context = self.handshake_context(&participant)?;
        let mut rng = self.ids.fork_rng();
        let now = self.clock.mono();
        let response =
            self.responder().handle_init(context.here(self.local.own(&participant)), source, &init, now, &mut rng);
        let response = response.inspect_err(|refusal| {
            tracing::info!(initiator = %init.peer_id, responder = %context.local.peer_id, %source,
                cause = refusal.cause, "{refusal}");
        })?;
        // The gossip driver must erase the session's keys when the session expires.
        self.member.wake_driver();
        self.decisions.follow(vec![FollowUp::Contacted(init.peer_id)])?;
        serde_json::to_value(response).map_err(Refused::internal)
    }

    /// Handles `POST /v1/handshake/finish`: verifies the initiator, sends it the callback, and stores it as a peer.
    pub async fn handshake_finish(self: &Arc<Self>, source: IpAddr, body: &[u8]) -> Result<Value, Refused> {
        let finish: Finish = decode(body).map_err(malformed)?;
        let participant = self.local.participant()?;
        let context = self.handshake_context(&participant)?;
        let clock = &self.clock;
        let log = |refusal: &handshake::Refusal| {
            tracing::warn!(responder = %context.local.peer_id, %source, cause = refusal.cause, "{refusal}");
        };
        let here = context.here(self.local.own(&participant));
        let pending = self.responder().handle_finish(here, &finish, clock.mono()).inspect_err(log)?;
        let (answer, is_reverse) = self.call_back(&pending).await;
        // Read the context again, because the store may have changed during the callback.
        let context = self.handshake_context(&participant)?;
        let mut rng = self.ids.fork_rng();
        let (response, accepted) = self
            .responder()
            .confirm_reverse(
                context.here(self.local.own(&participant)),
                &pending.session,
                &answer,
                clock.mono(),
                clock.unix(),
                &mut rng,
            )
            .inspect_err(log)?;
        let peer = accepted.peer_id;
        self.accept(accepted, By::Peer, source.to_string()).await?;
        if is_reverse {
            // Mark the peer as not directly reachable. This agent's next response then asks it to open reverse
            // connections.
            self.reachability.reached().handle_silence(peer, clock.mono());
        }
        serde_json::to_value(response).map_err(Refused::internal)
    }

    /// Sends the callback to the initiator of a handshake, to check that this agent, the responder, can reach it. The
    /// initiator's endpoints are tried first, and then a reverse connection that the initiator opens. Returns the
    /// result, and whether the reverse connection was used.
    pub async fn call_back(&self, pending: &PendingReverse) -> (ReverseAnswer, bool) {
        let (mut answers, mut by_reverse) = (Vec::new(), None);
        let have_failed = CancellationToken::new();
        // The first callback response that decides the handshake ends both the direct and the reverse attempt. They
        // return `Err` to make `try_join!` stop early.
        let at_endpoints = async {
            call_back_at(&*self.net, &self.reachability.client, pending, &mut answers).await;
            if answers.last().is_some_and(|last| pending.is_decided_by(last)) {
                return Err(());
            }
            have_failed.cancel();
            Ok(())
        };
        let late = async {
            if self.is_reported_closed(pending.peer_id)
                && let Some(Ok(identity)) = self.ask_by_reverse(pending.session).await
            {
                by_reverse = Some(identity);
                return Err(());
            }
            let _ = timeout(REVERSE_BUDGET / 2, have_failed.cancelled()).await;
            loop {
                let is_last = have_failed.is_cancelled();
                match self.ask_by_reverse(pending.session).await {
                    Some(Ok(identity)) => {
                        by_reverse = Some(identity);
                        return Err(());
                    }
                    None if !is_last => {}
                    _ => return Ok(()),
                }
            }
        };
        // After a timeout, the callback results collected so far decide the handshake.
        drop(timeout(REVERSE_BUDGET, async { tokio::try_join!(at_endpoints, late) }).await);
        match by_reverse {
            Some(identity) => (ReverseAnswer { endpoint: pending.endpoints[0].clone(), result: Ok(identity) }, true),
            None => (pending.decisive(answers), false),
        }
    }

    async fn ask_by_reverse(&self, session: SessionId) -> Option<Result<PeerIdentity, Reason>> {
        let connection = self.reachability.take_call_back(session).await?;
        Some(identity_in(self.reachability.client.send_over(connection, &PeerRequest::get(IDENTITY_PATH)).await))
    }

    /// Returns the data about this agent that a handshake needs, such as its key and license. The data is cached until
    /// the store or the license changes, because unauthenticated callers can trigger this function.
    fn handshake_context(&self, participant: &Participant) -> Result<Arc<HandshakeContext>, StoreError> {
        // Read the revision before the store, so that a commit in between invalidates the cache.
        let revision = *self.store.revision().borrow();
        let known = lock(&self.context).clone();
        if let Some(known) = known.filter(|known| known.is_of(revision, &participant.entitlement)) {
            return Ok(known.context);
        }
        let context = self.store.read(|v| membership::handshake_context(v, self.local.own(participant)))?;
        let context = Arc::new(context.ok_or(StoreError::NotAMember)?);
        let entitlement = participant.entitlement.clone();
        *lock(&self.context) = Some(CachedContext { revision, entitlement, context: context.clone() });
        Ok(context)
    }

    /// Stores an agent that has passed the handshake as a trusted peer. `address` is that agent's address or host name,
    /// for the audit log.
    async fn accept(self: &Arc<Self>, accepted: Accepted, begun: By, address: String) -> Result<(), Refused> {
        let (own_id, peer) = (self.local.participant()?.identity.peer_id, accepted.peer_id);
        let (initiator, responder) = if begun == By::Peer { (peer, own_id) } else { (own_id, peer) };
        if accepted.license_differs {
            tracing::warn!(%peer, license = %accepted.license_id, "the peer has a different license of the same customer");
        }
        let (this, participant, now) = (self.clone(), self.local.participant()?, self.clock.unix());
        let known = self.handshake_context(&participant)?.held.ground_for(&peer, &accepted.public_key);
        let ground = match begun {
            By::Peer => known.unwrap_or(Ground::License),
            By::Operator(_) => known.filter(|ground| *ground == Ground::Approval).unwrap_or(Ground::Operator),
            By::Agent => Ground::Voucher,
        };
        let is_batched = ground == Ground::Voucher && !self.member.batch_time().is_zero();
        let accepting = self.store.write_as_member(move |tx| -> Result<_, Refused> {
            if is_batched {
                tx.announce_later();
            }
            let is_renewal = tx.peer(peer)?.is_some_and(|row| row.trusted);
            let (own, members) = (&participant.identity, &accepted.members);
            if (members.len() > 1 || !this.joins.is_empty()) && !members.contains(&own.peer_id) {
                tx.withhold_cluster_policy(own)?;
            }
            Ok((is_renewal, Member::accept(tx, this.local.own(&participant), &Acceptance { accepted, begun, now })?))
        });
        let (is_renewal, steps) = accepting.await?;
        self.responder().waiting.forget(peer);
        if !is_renewal {
            self.audit_join(peer, ground, address);
        }
        self.decisions.follow(steps)?;
        tracing::info!(%initiator, %responder, "handshake succeeded");
        Ok(())
    }
}

async fn call_back_at(net: &dyn Net, client: &PeerClient, pending: &PendingReverse, answers: &mut Vec<ReverseAnswer>) {
    while let Some(endpoint) = pending.next(answers) {
        let result = if has_address(net, endpoint).await {
            identity_in(client.send(endpoint, &PeerRequest::get(IDENTITY_PATH)).await)
        } else {
            Err(Reason::NameNotFound)
        };
        answers.push(ReverseAnswer { endpoint: endpoint.clone(), result });
    }
}

/// Returns whether the endpoint is an IP address or a host name that resolves. The lookup has a short timeout, so that
/// a silent DNS server leaves time to try the next endpoint.
async fn has_address(net: &dyn Net, endpoint: &Endpoint) -> bool {
    if endpoint.ip().is_some() {
        return true;
    }
    let found = timeout(RESOLVE_TIMEOUT, net.resolve(endpoint.host())).await;
    found.is_ok_and(|found| found.is_ok_and(|addresses| !addresses.is_empty()))
}

fn identity_in(answer: Result<PeerAnswer, RequestError>) -> Result<PeerIdentity, Reason> {
    decode(&answer.map_err(dial_failure)?.body).map_err(|_| Reason::ConnectionFailed)
}

pub(crate) fn dial_failure(e: RequestError) -> Reason {
    match e {
        RequestError::Refused => Reason::ConnectionRefused,
        RequestError::Timeout | RequestError::NoAnswer => Reason::ConnectionTimeout,
        RequestError::NoSuchHost => Reason::NameNotFound,
        RequestError::NotAnotherHost => Reason::NotAnotherHost,
        RequestError::Io(_) | RequestError::Protocol(_) | RequestError::Denied { .. } | RequestError::OtherPeer => {
            Reason::ConnectionFailed
        }
    }
}

pub(crate) fn malformed(e: MessageError) -> Refused {
    handshake::Refusal::from(e).into()
}
