//! The responder of a handshake, which is the agent that receives the handshake requests.

use super::admission::{self, Licensed};
use super::failure::{Reason, Refusal};
use super::seal::{DirectionKey, Ephemeral, SessionKeys};
use super::sessions::{OpenHandshake, Responder};
use super::{Accepted, Here, WaitingHost, voucher};
use arctic_core::model::{Endpoint, Mono, PeerId, PublicKey, Rng, Signature, UnixTime, check_peer_name};
use arctic_core::wire::handshake::{
    Challenge, Finish, FinishResponse, Identity, Init, InitResponse, InitiatorPart, Message, ResponderPart, SessionId,
    decode, initiator_transcript, responder_transcript,
};
use arctic_core::wire::{record::PeerBody, sign::Transcript};
use std::{net::IpAddr, time::Duration};

/// The total time in which the responder of a handshake must reach the initiator at one of its endpoints. It is short
/// because the initiator waits only 5 s for the response to its `finish` request.
pub const REVERSE_BUDGET: Duration = Duration::from_secs(4);

/// A handshake initiator that has proved its key and license. The responder must now check that the initiator is
/// reachable, by sending `GET /v1/cluster/identity` to its endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingReverse {
    pub session: SessionId,
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    /// The endpoints at which to call the handshake's initiator back, in order and all within the time
    /// [`REVERSE_BUDGET`]. The list is never empty.
    pub endpoints: Vec<Endpoint>,
    /// The source address of the handshake's initiator, combined with the port of its API. The responder calls this
    /// endpoint back if none of the names that the initiator listed resolves to another host.
    pub seen_at: Endpoint,
}

impl PendingReverse {
    /// Returns the next endpoint at which to call the handshake's initiator back, given the results so far, or `None`
    /// once the right peer has responded.
    ///
    /// The initiator's endpoints are tried in order. If all of them are names that this host cannot resolve to another
    /// host, such as names known only on the operator's machine, the initiator's source address is tried last.
    pub fn next(&self, answers: &[ReverseAnswer]) -> Option<&Endpoint> {
        if answers.last().is_some_and(|last| self.is_decided_by(last)) {
            return None;
        }
        let is_unusable_name = |answer: &ReverseAnswer| {
            let failure = answer.result.as_ref().err();
            let is_name = answer.endpoint.ip().is_none();
            is_name && matches!(failure, Some(Reason::NameNotFound | Reason::NotAnotherHost))
        };
        let called_all = answers.len() == self.endpoints.len();
        let seen_at = || (called_all && answers.iter().all(is_unusable_name)).then_some(&self.seen_at);
        self.endpoints.get(answers.len()).or_else(seen_at)
    }

    /// Returns the overall result of calling the initiator back: the response of the expected peer if there was one, or
    /// else the last failure at an endpoint that the initiator listed.
    pub fn decisive(&self, mut answers: Vec<ReverseAnswer>) -> ReverseAnswer {
        if !answers.last().is_some_and(|last| self.is_decided_by(last)) {
            answers.truncate(self.endpoints.len());
        }
        let unanswered =
            || ReverseAnswer { endpoint: self.endpoints[0].clone(), result: Err(Reason::ConnectionTimeout) };
        answers.pop().unwrap_or_else(unanswered)
    }

    pub fn is_decided_by(&self, answer: &ReverseAnswer) -> bool {
        answer.result.as_ref().is_ok_and(|identity| self.is_answered_by(identity))
    }

    /// Returns whether `identity` has the peer id and key of the handshake's initiator.
    pub fn is_answered_by(&self, identity: &Identity) -> bool {
        identity.peer_id == Some(self.peer_id) && identity.public_key == Some(self.public_key)
    }
}

/// The result of the responder's attempt to call the initiator back at one endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReverseAnswer {
    pub endpoint: Endpoint,
    pub result: Result<Identity, Reason>,
}

pub(super) enum Phase {
    /// The responder has responded to the `init` request of the handshake, and is waiting for the `finish` request.
    Opened { keys: SessionKeys, transcript: Transcript },
    /// The initiator has been verified, and the responder is calling it back to check that it is reachable.
    Reversing { reply_key: DirectionKey, initiator: Box<Licensed> },
}

impl Responder {
    /// Handles the `init` request of a handshake, and opens a session. The response reveals only ids and public keys.
    pub fn handle_init(
        &mut self,
        here: Here<'_>,
        source: IpAddr,
        init: &Init,
        now: Mono,
        rng: &mut Rng,
    ) -> Result<InitResponse, Refusal> {
        self.handle_timeout(now);
        init.check()?;
        let signed = |reason: Reason| Refusal::from(reason).signed(&here.local.key, init);
        let prior = admission::identity(here, &init.peer_id, &init.public_key, false).map_err(signed)?;
        admission::check_capacity(here, init.peer_id, prior).map_err(signed)?;
        if self.is_repeated(&init.challenge) {
            return Err(Reason::SessionExpired.into());
        }

        let local = here.local;
        let ephemeral = Ephemeral::mint(rng);
        let mut response = InitResponse {
            session: SessionId(rng.bytes()),
            peer_id: local.peer_id,
            public_key: local.key.public(),
            challenge2: Challenge(rng.bytes()),
            ephemeral: ephemeral.public(),
            license_id: local.license_id,
            cluster_id: local.cluster_id,
            signature: Signature([0; 64]),
        };
        response.signature = responder_transcript(init, &response).sign(&local.key);
        let keys = ephemeral.agree(&init.ephemeral, init, &response).ok_or(Reason::InvalidSignature)?;

        if !self.make_room(source.into(), prior.trusted) {
            return Err(Reason::Busy.into());
        }
        let phase = Phase::Opened { keys, transcript: initiator_transcript(init, &response) };
        let (init, trusted) = (init.clone(), prior.trusted);
        self.open.insert(response.session, OpenHandshake { opened: now, address: source, trusted, init, phase });
        Ok(response)
    }

    /// Handles the `finish` request of a handshake. Only a sender that has the session's keys can use up the session;
    /// any other request leaves it unchanged.
    pub fn handle_finish(&mut self, here: Here<'_>, finish: &Finish, now: Mono) -> Result<PendingReverse, Refusal> {
        self.handle_timeout(now);
        finish.check()?;
        let Some(OpenHandshake { phase: Phase::Opened { keys, .. }, .. }) = self.open.get(&finish.session) else {
            return Err(Reason::SessionExpired.into());
        };
        let bound = bound_to_finish(&finish.session, &finish.signature);
        let plain = keys.to_responder.open(&finish.sealed, &bound).ok_or(Reason::InvalidSignature)?;

        let session = self.take(&finish.session, now).ok_or(Reason::SessionExpired)?;
        let Phase::Opened { keys, transcript } = session.phase else { return Err(Reason::SessionExpired.into()) };
        let (init, source) = (&session.init, session.address);
        let signed = |refusal: Refusal| refusal.signed(&here.local.key, init);
        let (initiator, body) = prove(here, init, &transcript, &finish.signature, decode(&plain)?).map_err(signed)?;
        if !admission::is_let_in(here, &init.peer_id, &init.public_key) {
            let is_rejected = self.waiting.handle_call(WaitingHost {
                peer_id: init.peer_id,
                public_key: init.public_key,
                name: Some(body.name).filter(|name| check_peer_name(name).is_ok()),
                source,
                endpoints: dial_back(init, source)?,
                last_call: now,
                is_rejected: false,
            });
            return Err(signed(if is_rejected { Reason::Rejected } else { Reason::AwaitingApproval }.into()));
        }

        let pending = PendingReverse {
            session: finish.session,
            peer_id: init.peer_id,
            public_key: init.public_key,
            endpoints: dial_back(init, source)?,
            seen_at: seen_at(init, source)?,
        };
        let phase = Phase::Reversing { reply_key: keys.to_initiator, initiator: Box::new(initiator) };
        self.open.insert(finish.session, OpenHandshake { phase, ..session });
        Ok(pending)
    }

    /// Builds the final handshake response after the initiator has been called back. It repeats the checks whose inputs
    /// may have changed in the meantime. The session ends whether or not they pass.
    pub fn confirm_reverse(
        &mut self,
        here: Here<'_>,
        session: &SessionId,
        answer: &ReverseAnswer,
        now: Mono,
        wall: UnixTime,
        rng: &mut Rng,
    ) -> Result<(FinishResponse, Accepted), Refusal> {
        self.handle_timeout(now);
        if !self.open.get(session).is_some_and(OpenHandshake::is_proven) {
            return Err(Reason::SessionExpired.into());
        }
        let OpenHandshake { init, phase, address, .. } = self.take(session, now).ok_or(Reason::SessionExpired)?;
        let Phase::Reversing { reply_key, initiator } = phase else { return Err(Reason::SessionExpired.into()) };

        check_answer(&init, answer).map_err(|reason| Refusal::reverse(reason, answer.endpoint.clone()))?;
        let signed = |reason: Reason| Refusal::from(reason).signed(&here.local.key, &init);
        let prior = admission::identity(here, &init.peer_id, &init.public_key, false).map_err(signed)?;
        initiator.node_limit(here, prior).map_err(signed)?;

        let mut endpoints = dial_back(&init, address)?;
        if !endpoints.contains(&answer.endpoint) {
            endpoints.push(answer.endpoint.clone());
        }
        let voucher = voucher::issue(here.local, init.peer_id, init.public_key, endpoints.clone(), wall);
        let part = ResponderPart { common: here.local.sealed_part(), voucher: voucher.clone() };
        let sealed = reply_key.seal(&part, &session.0, rng)?;
        let accepted = initiator.accepted(here, endpoints, init.target_endpoints, voucher);
        Ok((FinishResponse { sealed }, accepted))
    }
}

/// Checks the license of a handshake's initiator, the node limits, its signature and its `peer` record. This order
/// means that an unlicensed host costs only one signature verification.
fn prove(
    here: Here<'_>,
    init: &Init,
    transcript: &Transcript,
    signature: &Signature,
    part: InitiatorPart,
) -> Result<(Licensed, PeerBody), Refusal> {
    let prior = admission::identity(here, &init.peer_id, &init.public_key, false)?;
    let initiator = admission::license(here, init.into(), part, Some(transcript))?;
    initiator.node_limit(here, prior)?;
    if !transcript.verify(&init.public_key, signature) {
        return Err(Reason::InvalidSignature.into());
    }
    let body = initiator.record()?;
    Ok((initiator, body))
}

fn check_answer(init: &Init, answer: &ReverseAnswer) -> Result<(), Reason> {
    let identity = answer.result.as_ref().map_err(|failure| *failure)?;
    if identity.peer_id != Some(init.peer_id) {
        return Err(Reason::UnexpectedPeer);
    }
    if identity.public_key != Some(init.public_key) { Err(Reason::KeyChanged) } else { Ok(()) }
}

/// Returns the endpoints at which to call a handshake's initiator back (cluster.md §2). They are the initiator's list
/// without unspecified and multicast addresses or, if none remain, its source address with the port of its API.
fn dial_back(init: &Init, source: IpAddr) -> Result<Vec<Endpoint>, Refusal> {
    let is_host = |e: &&Endpoint| !e.ip().is_some_and(|ip| ip.is_unspecified() || ip.is_multicast());
    let named: Vec<Endpoint> = init.endpoints.iter().filter(is_host).cloned().collect();
    Ok(if named.is_empty() { vec![seen_at(init, source)?] } else { named })
}

fn seen_at(init: &Init, source: IpAddr) -> Result<Endpoint, Refusal> {
    let seen = Endpoint::new(&source.to_canonical().to_string(), init.api_port.get());
    seen.map_err(|_| Reason::MalformedMessage.into())
}

/// Returns the associated data for encrypting the handshake's `finish` request, which ties the ciphertext to one
/// session and one signature.
pub(super) fn bound_to_finish(session: &SessionId, signature: &Signature) -> Vec<u8> {
    [&session.0[..], signature.as_bytes()].concat()
}

/// Returns how many bytes of memory the handshake session that the request `init` opens will use.
#[cfg(test)]
pub(super) fn kept_bytes(init: &Init) -> usize {
    const TRANSCRIPT_BYTES: usize = 512;
    let endpoints = init.endpoints.iter().chain(&init.target_endpoints);
    let heap: usize = endpoints.map(|e| size_of::<Endpoint>() + e.host().len()).sum();
    size_of::<OpenHandshake>() + heap + TRANSCRIPT_BYTES
}
