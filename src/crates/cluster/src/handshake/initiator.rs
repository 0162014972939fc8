//! The initiator of a handshake. It makes up to three attempts, and each attempt tries all endpoints in order.

use super::admission::{self, Claim};
use super::failure::{Failure, Reason, Refusal, Tried};
use super::responder::bound_to_finish;
use super::seal::{DirectionKey, Ephemeral};
use super::{Accepted, Here};
use arctic_core::model::{Endpoint, Mono, PeerId, PublicKey, Rng};
use arctic_core::wire::handshake::{
    Challenge, ErrorBody, FINISH_PATH, Finish, FinishResponse, IDENTITY_PATH, INIT_PATH, Identity, Init, InitResponse,
    PROTOCOL, ResponderPart, SessionId, bounded_endpoints, decode, initiator_transcript, refusal_transcript,
    responder_transcript,
};
use std::{collections::BTreeSet, time::Duration};

/// The start time of each handshake attempt, relative to the first. An attempt that is still running delays the next.
pub(crate) const ATTEMPT_OFFSETS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(3)];
/// The time allowed for establishing the connection of each handshake request.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// No endpoint is tried later than this after the handshake starts, so that `peers add` finishes within its 60 s limit
/// (api.md §2).
const LAST_REQUEST_AFTER: Duration = Duration::from_secs(50);

/// The reason why this agent starts a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// An operator ran `peers add`. The handshake readmits a revoked peer, and fails for an already trusted peer unless
    /// that peer [has a new endpoint](Initiator::with_moved).
    Add,
    /// An operator ran `peers add --dry-run`. The other agent's identity is checked as for a real `peers add`, but a
    /// failed attempt is not retried.
    Look,
    /// The agent started the handshake itself, after discovering the peer or to renew trust. A revoked peer is rejected.
    Join,
}

/// The peer to start a handshake with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The peer's endpoints to try for the handshake, in order. Only the first 16 are used, because a handshake message
    /// holds no more.
    pub endpoints: Vec<Endpoint>,
    /// The key that the peer must have, from `peers add --public-key`.
    pub pinned_key: Option<PublicKey>,
    /// The id of the peer that must respond to the handshake, or `None` to accept any peer at the endpoints.
    pub expected_peer: Option<PeerId>,
    pub purpose: Purpose,
}

/// An HTTP request of a handshake, which the caller must send. The caller passes the outcome to
/// [`Initiator::handle_reply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandshakeRequest {
    pub endpoint: Endpoint,
    pub request: Request,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Identity,
    Init(Box<Init>),
    Finish(Box<Finish>),
}

impl Request {
    pub fn path(&self) -> &'static str {
        match self {
            Request::Identity => IDENTITY_PATH,
            Request::Init(_) => INIT_PATH,
            Request::Finish(_) => FINISH_PATH,
        }
    }

    /// Returns the JSON body of the handshake request, which is empty for a GET.
    pub fn body(&self) -> Vec<u8> {
        let json = match self {
            Request::Identity => return Vec::new(),
            Request::Init(init) => serde_json::to_vec(init),
            Request::Finish(finish) => serde_json::to_vec(finish),
        };
        json.expect("messages of strings and small integers serialize")
    }
}

/// The decoded HTTP response to a handshake request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    Identity(Identity),
    Init(InitResponse),
    Finish(FinishResponse),
    Refused(ErrorBody),
    /// The response is neither a valid handshake message nor an API error.
    Unreadable,
}

impl Reply {
    /// Decodes the HTTP response to `request`.
    pub fn decode(request: &Request, http_status: u16, body: &[u8]) -> Reply {
        let read = if (200..300).contains(&http_status) {
            match request {
                Request::Identity => decode(body).map(Reply::Identity),
                Request::Init(_) => decode(body).map(Reply::Init),
                Request::Finish(_) => decode(body).map(Reply::Finish),
            }
        } else {
            decode(body).map(Reply::Refused)
        };
        read.unwrap_or(Reply::Unreadable)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The handshake succeeded, and both agents now trust each other.
    Done(Box<Accepted>),
    Failed(Failure),
}

/// What the initiator of a handshake is waiting for: the next attempt, or the response to a request.
enum Step {
    Waiting { due: Mono },
    Identity,
    Init { ephemeral: Ephemeral, claim: Claim, init: Box<Init> },
    Finish { key: DirectionKey, session: SessionId, claim: Claim, init: Box<Init> },
    Finished,
}

/// The state machine of one handshake that this agent initiates.
pub struct Initiator {
    target: Target,
    moved: BTreeSet<PeerId>,
    /// Whether the responder is already trusted, so that this handshake only renews trust.
    is_renewal: bool,
    started: Mono,
    attempt: usize,
    endpoint: usize,
    step: Step,
    tried: Vec<Tried>,
    outbox: Option<HandshakeRequest>,
    event: Option<Event>,
    last_now: Mono,
}

impl Initiator {
    /// Creates the state machine that initiates a handshake, and queues its first request.
    pub fn new(mut target: Target, now: Mono) -> Self {
        target.endpoints = bounded_endpoints(&target.endpoints);
        let mut initiator = Self {
            target,
            moved: BTreeSet::new(),
            is_renewal: false,
            started: now,
            attempt: 0,
            endpoint: 0,
            step: Step::Finished,
            tried: Vec::new(),
            outbox: None,
            event: None,
            last_now: now,
        };
        initiator.begin_endpoint();
        initiator
    }

    /// Sets the trusted peers that may have moved to the endpoints given to `peers add`, because this agent knows them
    /// only at other endpoints. If such a peer responds, `peers add` updates its endpoints instead of failing with
    /// "peer already exists".
    pub fn with_moved(mut self, peers: BTreeSet<PeerId>) -> Self {
        self.moved = peers;
        self
    }

    /// Returns whether the responder of this handshake was known beforehand: it is already trusted, the operator pinned
    /// its key, or a specific peer id is expected.
    pub fn knows_responder(&self) -> bool {
        self.is_renewal || self.target.pinned_key.is_some() || self.target.expected_peer.is_some()
    }

    pub fn poll_transmit(&mut self) -> Option<HandshakeRequest> {
        self.outbox.take()
    }

    pub fn poll_event(&mut self) -> Option<Event> {
        self.event.take()
    }

    /// Returns when the next handshake attempt is due. The caller is responsible for the timeouts of a pending request.
    pub fn poll_timeout(&self) -> Option<(Mono, &'static str)> {
        if self.outbox.is_some() || self.event.is_some() {
            return Some((self.last_now, "output is queued"));
        }
        match self.step {
            Step::Waiting { due } => Some((due, "next handshake attempt")),
            _ => None,
        }
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        self.last_now = now;
        if let Step::Waiting { due } = self.step
            && now >= due
        {
            self.begin_endpoint();
        }
    }

    /// Handles the response to the pending handshake request, or its failure. It does nothing if no request is pending.
    pub fn handle_reply(&mut self, here: Here<'_>, reply: Result<Reply, Reason>, now: Mono, rng: &mut Rng) {
        self.last_now = now;
        if matches!(self.step, Step::Waiting { .. } | Step::Finished) || self.outbox.is_some() {
            return;
        }
        let Some(endpoint) = self.target.endpoints.get(self.endpoint).cloned() else { return };
        let step = std::mem::replace(&mut self.step, Step::Finished);
        let outcome = match (step, reply) {
            (_, Err(failure)) => Err(self.dial_reason(failure).into()),
            (step, Ok(Reply::Refused(body))) => return self.take_refusal(&step, endpoint, &body, now),
            (Step::Identity, Ok(Reply::Identity(identity))) => self.take_identity(here, &identity, rng),
            (Step::Init { ephemeral, claim, init }, Ok(Reply::Init(response))) => {
                self.take_init(here, ephemeral, claim, &init, &response, rng)
            }
            (Step::Finish { key, session, claim, .. }, Ok(Reply::Finish(response))) => {
                match key.open(&response.sealed, &session.0).map(|plain| self.take_finish(here, claim, &plain)) {
                    Some(Ok(())) => Ok(()),
                    Some(Err(refusal)) => {
                        return self.fail(Tried { is_authentic: true, ..Tried::forward(endpoint, refusal) }, now);
                    }
                    None => Err(Reason::InvalidSignature.into()),
                }
            }
            _ => Err(Reason::UnexpectedAnswer.into()),
        };
        if let Err(rejection) = outcome {
            self.fail(Tried::forward(endpoint, rejection), now);
        }
    }

    fn take_refusal(&mut self, step: &Step, endpoint: Endpoint, body: &ErrorBody, now: Mono) {
        let mut tried = Tried::remote(endpoint, body);
        if let Step::Init { claim, init, .. } | Step::Finish { claim, init, .. } = step {
            tried.is_authentic = body.is_signed(&refusal_transcript(init, tried.reason.text()), &claim.public_key);
        }
        self.fail(tried, now);
    }

    fn begin_endpoint(&mut self) {
        match self.target.endpoints.get(self.endpoint) {
            Some(_) => self.send(Step::Identity, Request::Identity),
            None => self.event = Some(Event::Failed(Failure::of_attempt(self.attempt, Vec::new()))),
        }
    }

    fn send(&mut self, step: Step, request: Request) {
        let Some(endpoint) = self.target.endpoints.get(self.endpoint).cloned() else { return };
        self.step = step;
        self.outbox = Some(HandshakeRequest { endpoint, request });
    }

    /// Records that the handshake failed at one endpoint. Then tries the next endpoint, schedules the next attempt, or gives up.
    fn fail(&mut self, tried: Tried, now: Mono) {
        let ends = tried.reason.is_definite() || now >= self.started + LAST_REQUEST_AFTER;
        let is_dry_run = self.target.purpose == Purpose::Look;
        self.tried.push(tried);
        self.endpoint += 1;
        if !ends && self.endpoint < self.target.endpoints.len() {
            return self.begin_endpoint();
        }
        self.attempt += 1;
        match ATTEMPT_OFFSETS.get(self.attempt) {
            Some(offset) if !ends && !is_dry_run => {
                self.endpoint = 0;
                self.tried.clear();
                self.step = Step::Waiting { due: self.started + *offset };
                self.handle_timeout(now);
            }
            _ => {
                self.step = Step::Finished;
                let tried = std::mem::take(&mut self.tried);
                self.event = Some(Event::Failed(Failure::of_attempt(self.attempt, tried)));
            }
        }
    }

    /// Returns the reason to report when a handshake cannot connect. If an operator entered an endpoint that leads to
    /// this agent's own host, and pinned no key, the handshake ends. In all other cases such an endpoint is only
    /// skipped, because the peer may have the same address on a different network.
    fn dial_reason(&self, failure: Reason) -> Reason {
        match failure {
            Reason::NotAnotherHost if self.is_operator_request() && self.target.pinned_key.is_none() => Reason::OwnId,
            other => other,
        }
    }

    /// Returns whether an operator requested the handshake, which allows a revoked peer to be readmitted.
    fn is_operator_request(&self) -> bool {
        self.target.purpose != Purpose::Join
    }

    /// Handles the responder's identity (step 0 of the handshake). Checks that the responder is the intended peer and
    /// may be trusted, then sends the `init` request.
    fn take_identity(&mut self, here: Here<'_>, identity: &Identity, rng: &mut Rng) -> Result<(), Refusal> {
        let claim = Claim::of(identity).ok_or(Reason::NotBootstrapped)?;
        let Claim { peer_id, public_key, .. } = claim;
        if self.target.expected_peer.is_some_and(|expected| expected != peer_id) {
            return Err(Reason::UnexpectedPeer.into());
        }
        if self.target.pinned_key.is_some_and(|pinned| pinned != public_key) {
            // This address may belong to a different host on the local network, and the peer may be at the next endpoint.
            let is_last = self.endpoint + 1 == self.target.endpoints.len();
            return Err(if is_last { Reason::KeyChanged } else { Reason::UnexpectedPeer }.into());
        }
        let prior = admission::identity(here, &peer_id, &public_key, self.is_operator_request())?;
        if prior.trusted && self.is_operator_request() && !self.moved.contains(&peer_id) {
            return Err(Reason::AlreadyExists.into());
        }
        admission::version(&identity.version)?;
        self.is_renewal = prior.trusted;
        admission::check_capacity(here, peer_id, prior)?;

        let local = here.local;
        let answered = self.target.endpoints.get(self.endpoint).cloned();
        let told = match (prior.trusted, self.is_operator_request()) {
            (false, _) => self.target.endpoints.clone(),
            // Send only the endpoint that responded, because the peer's other known endpoints may date from before it moved.
            (true, true) => answered.into_iter().collect(),
            // The peer has lost its database, so it is sent all its known endpoints.
            (true, false) => answered.into_iter().chain(self.target.endpoints.iter().cloned()).collect(),
        };
        let ephemeral = Ephemeral::mint(rng);
        let init = Box::new(Init {
            protocol: PROTOCOL,
            peer_id: local.peer_id,
            public_key: local.key.public(),
            challenge: Challenge(rng.bytes()),
            ephemeral: ephemeral.public(),
            license_id: local.license_id,
            cluster_id: local.cluster_id,
            endpoints: bounded_endpoints(&local.endpoints),
            target_endpoints: bounded_endpoints(&told),
            api_port: local.api_port,
        });
        self.send(Step::Init { ephemeral, claim, init: init.clone() }, Request::Init(init));
        Ok(())
    }

    /// Handles the response to the handshake's `init` request, in which the responder proves its key. Then sends the
    /// `finish` request, which proves this agent's key and carries its license in encrypted form.
    fn take_init(
        &mut self,
        here: Here<'_>,
        ephemeral: Ephemeral,
        claim: Claim,
        init: &Init,
        response: &InitResponse,
        rng: &mut Rng,
    ) -> Result<(), Refusal> {
        if response.peer_id != claim.peer_id {
            return Err(Reason::UnexpectedPeer.into());
        }
        if response.public_key != claim.public_key {
            return Err(Reason::KeyChanged.into());
        }
        if (response.license_id, response.cluster_id) != (claim.license_id, claim.cluster_id) {
            return Err(Reason::UnexpectedAnswer.into());
        }
        if !responder_transcript(init, response).verify(&claim.public_key, &response.signature) {
            return Err(Reason::InvalidSignature.into());
        }
        let keys = ephemeral.agree(&response.ephemeral, init, response).ok_or(Reason::InvalidSignature)?;
        let transcript = initiator_transcript(init, response);
        let signature = transcript.sign(&here.local.key);
        let mut part = here.local.sealed_part();
        // Send the secret license itself only to a peer whose key is stored. Such a peer has already proved that it has the
        // license, to this agent or to a peer that vouches for it.
        let may_see_license = here.held.key_of(&claim.peer_id) == Some(&claim.public_key);
        if !may_see_license {
            let proof = here.licenses.prove(&part.license, admission::proof_challenge(&transcript).as_bytes());
            part.license = proof.map_err(|cause| Refusal::because(Reason::LicenseInvalid, cause))?;
        }
        let sealed = keys.to_responder.seal(&part, &bound_to_finish(&response.session, &signature), rng)?;
        let (session, init) = (response.session, Box::new(init.clone()));
        let finish = Box::new(Finish { session, signature, sealed });
        self.send(Step::Finish { key: keys.to_initiator, session, claim, init }, Request::Finish(finish));
        Ok(())
    }

    /// Checks the decrypted response to the handshake's `finish` request: the responder's license, member list, `peer`
    /// record and voucher.
    fn take_finish(&mut self, here: Here<'_>, claim: Claim, plain: &[u8]) -> Result<(), Refusal> {
        let ResponderPart { common, voucher } = decode(plain)?;
        let prior = admission::identity(here, &claim.peer_id, &claim.public_key, self.is_operator_request())?;
        let responder = admission::license(here, claim, common, None)?;
        responder.node_limit(here, prior)?;
        let body = responder.record()?;
        let about_me = voucher.subject_peer_id == here.local.peer_id
            && voucher.subject_public_key == here.local.key.public()
            && voucher.customer_id == here.local.customer_id
            && voucher.issuer_peer_id == claim.peer_id;
        if !about_me || !voucher.transcript().verify(&claim.public_key, &voucher.signature) {
            return Err(Refusal::because(
                Reason::InvalidSignature,
                "the peer returned an invalid voucher for this agent",
            ));
        }
        self.step = Step::Finished;
        let mut endpoints = if body.endpoints.is_empty() { self.target.endpoints.clone() } else { body.endpoints };
        if prior.trusted && self.is_operator_request() {
            // Put the endpoint that responded first, because those in the peer's own record may date from before it moved.
            endpoints.splice(0..0, self.target.endpoints.get(self.endpoint).cloned());
            endpoints = bounded_endpoints(&endpoints);
        }
        let accepted = responder.accepted(here, endpoints, voucher.subject_endpoints.clone(), voucher);
        self.event = Some(Event::Done(Box::new(Accepted { readmitted: prior.readmitted, ..accepted })));
        Ok(())
    }
}
