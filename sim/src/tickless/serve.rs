//! Serves the requests that a simulated node receives from its peers, as `api` and `node` do in the product.

use super::{
    faults::Kind,
    invariants::proofs::verifications,
    ledger::NoResult,
    member::{here, not_bootstrapped, own},
    message::{Body, Message, PeerOp, PeerReply, unreadable},
    node::{Hostility, Purpose, ReplyTo, Reverse},
    requests::{self, CONNECT_TIMEOUT, RequestOutcome},
    world::World,
};
use crate::sometimes;
use arctic_cluster::{
    handshake::{Failure, REVERSE_BUDGET, Reason, Refusal, ReverseAnswer},
    membership::{self, By, FollowUp},
};
use arctic_core::{
    model::{Code, Endpoint, PeerId, Refused, Signature},
    wire::{
        gossip::{Op, Request},
        handshake::{Finish, Identity, Sealed, SessionId},
        nonces::NonceRefusal,
        request::{REVOCATIONS, check_clock},
    },
};
use serde_json::json;
use std::net::IpAddr;

impl World {
    /// Handles a request that has arrived at node `n`.
    pub(super) fn serve(&mut self, n: usize, source: IpAddr, reply_to: ReplyTo, message: &Message) {
        let now = self.now;
        if !self.nodes[n].is_up() {
            // The connection ended with the process, so there is no response.
            return;
        }
        self.trace.line(now, format_args!("n{} <= n{} {}", n + 1, reply_to.node + 1, message.path.name()));
        let percent = self.nodes[n].queue_full_percent;
        if percent > 0 && self.rng.below(100) < percent {
            self.fire(Kind::FullQueue);
            let busy = Refused::new(Code::RateLimited, "too many requests wait");
            return requests::reply(self, n, reply_to, PeerReply::refused(&busy));
        }
        let answer = match message.path {
            PeerOp::Identity => Some(Ok(PeerReply::Identity(self.identity_of(n)))),
            PeerOp::Init => Some(self.serve_init(n, source, message)),
            PeerOp::Finish => self.serve_finish(n, reply_to, message),
            PeerOp::Gossip(op) => {
                let was_trusted = self.nodes[n].disk.trusted_key(self.nodes[reply_to.node].id()).is_some();
                let answer = self.serve_gossip(n, op, message);
                if let Some(Ok(_)) = answer {
                    self.observe_gossiped(n, reply_to.node, was_trusted);
                }
                answer
            }
        };
        let Some(answer) = answer else { return };
        let answer = answer.unwrap_or_else(|refused| {
            self.trace.line(now, format_args!("n{} refuses n{}: {}", n + 1, reply_to.node + 1, refused.text));
            PeerReply::refused(&refused)
        });
        requests::reply(self, n, reply_to, answer);
    }

    /// Returns the response of node `n` to `GET /v1/cluster/identity`.
    fn identity_of(&self, n: usize) -> Identity {
        let node = &self.nodes[n];
        let cluster = node.disk.read(|s| s.facts.cluster.clone()).filter(|_| node.member().is_some());
        let is_member = cluster.is_some();
        Identity {
            peer_id: is_member.then(|| node.id()),
            public_key: is_member.then(|| node.author.key.public()),
            license_id: node.member().map(|m| m.license.license_id()),
            cluster_id: cluster.map(|c| c.cluster_id),
            version: node.other_version.clone().unwrap_or_else(|| arctic_core::model::VERSION.to_owned()),
        }
    }

    pub(super) fn serve_init(&mut self, n: usize, source: IpAddr, message: &Message) -> Result<PeerReply, Refused> {
        let init = message.as_init()?;
        let now = self.now;
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(now);
        let member = node.process.as_ref().and_then(|p| p.member.as_ref()).ok_or_else(not_bootstrapped)?;
        let context = membership::handshake_context(&node.disk, own(&node.author, &member.entitlement, &self.roots))
            .map_err(Refused::internal)?;
        let context = context.ok_or_else(not_bootstrapped)?;
        let Some(process) = node.process.as_mut() else { return Err(not_bootstrapped()) };
        let mut rng = process.rng.fork();
        let before = verifications();
        let response = process.responder.handle_init(here(&context, &self.roots), source, &init, mono, &mut rng);
        self.observe_session(n, &init, response.as_ref().ok(), verifications() - before);
        if response.is_ok() {
            self.follow(n, vec![FollowUp::Contacted(init.peer_id)]);
        }
        self.settle(n);
        Ok(PeerReply::Init(Box::new(response?)))
    }

    /// Handles handshake step 2 by calling the initiator back to check its address. Unless the request is rejected, the
    /// response is sent when that callback ends.
    pub(super) fn serve_finish(
        &mut self,
        n: usize,
        reply_to: ReplyTo,
        message: &Message,
    ) -> Option<Result<PeerReply, Refused>> {
        let finish = match message.as_finish() {
            Ok(finish) => finish,
            Err(refused) => return Some(Err(refused)),
        };
        let now = self.now;
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(now);
        let member = node.process.as_ref().and_then(|p| p.member.as_ref())?;
        let context = membership::handshake_context(&node.disk, own(&node.author, &member.entitlement, &self.roots))
            .ok()
            .flatten()?;
        let process = node.process.as_mut()?;
        let before = verifications();
        let outcome = process.responder.handle_finish(here(&context, &self.roots), &finish, mono);
        self.observe_finish(n, reply_to.request_id, &finish, outcome.as_ref(), verifications() - before);
        let pending = match outcome {
            Ok(pending) => pending,
            Err(refusal) => return Some(Err(self.refusal(refusal))),
        };
        let id = self.next_request_id;
        self.next_request_id += 1;
        let reverse = Reverse { pending, answers: Vec::new(), reply_to, ends: now + REVERSE_BUDGET };
        self.nodes[n].process.as_mut()?.reverses.insert(id, reverse);
        self.call_back(n, id);
        None
    }

    fn refusal(&mut self, refusal: Refusal) -> Refused {
        sometimes!(refusal.reason == Reason::SessionExpired, "a responder's session has expired");
        refusal.into()
    }

    pub(super) fn mark_failure(&mut self, failure: &Failure) {
        match failure.reason {
            Reason::LicenseMismatch => sometimes!("a peer of another customer is rejected"),
            Reason::NodeLimitExceeded => sometimes!("the node limit rejects a peer"),
            Reason::Revoked => sometimes!("a revoked peer is rejected"),
            Reason::AlreadyExists => sometimes!("a trusted peer is not added again"),
            Reason::InvalidSignature => sometimes!("a handshake fails on a signature"),
            Reason::UnexpectedPeer => sometimes!("the wrong peer responds at an endpoint"),
            Reason::NotBootstrapped => sometimes!("a handshake reaches an agent that is not bootstrapped"),
            Reason::Busy => sometimes!("a responder is busy"),
            _ => {}
        }
    }

    /// Calls a handshake's initiator back at its next endpoint, or ends the callback if no endpoint or time remains.
    fn call_back(&mut self, n: usize, id: u64) {
        let now = self.now;
        let Some(reverse) = self.nodes[n].process.as_mut().and_then(|p| p.reverses.get_mut(&id)) else { return };
        let Some(endpoint) = reverse.pending.next(&reverse.answers).cloned().filter(|_| now < reverse.ends) else {
            return self.end_call_back(n, id);
        };
        let budget = (reverse.ends - now).min(CONNECT_TIMEOUT);
        let message = Message { path: PeerOp::Identity, auth: None, body: Body::None };
        requests::begin(self, n, Purpose::Reverse { id }, vec![endpoint], message, budget);
    }

    pub(super) fn take_reverse_reply(&mut self, n: usize, id: u64, endpoint: &Endpoint, outcome: RequestOutcome) {
        let Some(reverse) = self.nodes[n].process.as_mut().and_then(|p| p.reverses.get_mut(&id)) else { return };
        let result = match outcome {
            RequestOutcome::Responded(answer) => answer.to_identity().ok_or(Reason::ConnectionFailed),
            RequestOutcome::Unsent(failure) => Err(failure),
            RequestOutcome::NoResponse => Err(Reason::ConnectionTimeout),
        };
        reverse.answers.push(ReverseAnswer { endpoint: endpoint.clone(), result: result.clone() });
        let session = reverse.pending.session;
        self.observe_called_back(n, &session, result.as_ref().ok());
        self.call_back(n, id);
    }

    fn end_call_back(&mut self, n: usize, id: u64) {
        let Some(reverse) = self.nodes[n].process.as_mut().and_then(|p| p.reverses.remove(&id)) else { return };
        let answer = self.confirm(n, &reverse).unwrap_or_else(|refused| PeerReply::refused(&refused));
        if self.nodes[n].is_up() {
            requests::reply(self, n, reverse.reply_to, answer);
            self.settle(n);
        }
    }

    fn confirm(&mut self, n: usize, reverse: &Reverse) -> Result<PeerReply, Refused> {
        let now = self.now;
        let node = &mut self.nodes[n];
        let (mono, wall) = (node.clock.mono(now), node.clock.unix(now));
        let member = node.process.as_ref().and_then(|p| p.member.as_ref()).ok_or_else(not_bootstrapped)?;
        let context = membership::handshake_context(&node.disk, own(&node.author, &member.entitlement, &self.roots))
            .map_err(Refused::internal)?;
        let context = context.ok_or_else(not_bootstrapped)?;
        let Some(process) = node.process.as_mut() else { return Err(not_bootstrapped()) };
        let mut rng = process.rng.fork();
        let session = reverse.pending.session;
        let confirmed = process.responder.confirm_reverse(
            here(&context, &self.roots),
            &session,
            &reverse.pending.decisive(reverse.answers.clone()),
            mono,
            wall,
            &mut rng,
        );
        let replayed = process.responder.handle_finish(here(&context, &self.roots), &replay_of(session), mono).err();
        self.observe_over(n, &session, replayed.map(|refusal| refusal.reason));
        sometimes!(confirmed.is_err(), "the callback of a handshake fails");
        let (response, accepted) = confirmed?;
        self.observe_confirmed(n, &session, reverse.pending.peer_id);
        match self.accept(n, accepted, By::Peer) {
            Ok(()) => Ok(PeerReply::Finish(response)),
            Err(NoResult::Refused(refused)) => Err(refused),
            Err(_) => Err(Refused::new(Code::Internal, "not stored")),
        }
    }

    /// Serves a peer-signed gossip request. Returns `None` if the node sends no response, for example because it
    /// crashed.
    fn serve_gossip(&mut self, n: usize, op: Op, message: &Message) -> Option<Result<PeerReply, Refused>> {
        let from = match self.authenticate(n, op, message) {
            Ok(from) => from,
            Err(refused) => return Some(Err(refused)),
        };
        let decoded;
        let request = match &message.body {
            Body::Gossip(request) => &**request,
            Body::Bytes(bytes) => match Request::decode(op, bytes) {
                Ok(request) => {
                    decoded = request;
                    &decoded
                }
                Err(_) => return Some(Err(unreadable())),
            },
            _ => return Some(Err(unreadable())),
        };
        let now = self.now;
        let mono = self.nodes[n].clock.mono(now);
        if self.is_silent(n) {
            return Some(Err(Refused::new(Code::LicenseSuspended, "license is suspended")));
        }
        if self.nodes[n].hostile == Some(Hostility::Withholds) && op == Op::Reconcile {
            sometimes!("a member withholds its records");
            return None;
        }
        let node = &mut self.nodes[n];
        let member = node.process.as_mut().and_then(|process| process.member.as_mut());
        let Some(member) = member else { return Some(Err(not_bootstrapped())) };
        member.tell_own_changes(&node.disk, mono).expect("reading an in-memory disk cannot fail");
        let reply = match member.gossip.handle_request(from, request, mono) {
            Ok(reply) => reply,
            Err(reject) => return Some(Err(reject.into())),
        };
        let is_committed = self.commit_events(n);
        if !self.nodes[n].is_up() {
            return None;
        }
        self.settle(n);
        Some(if is_committed {
            Ok(PeerReply::Gossip(Box::new(reply)))
        } else {
            Err(Refused::new(Code::Internal, "disk"))
        })
    }

    /// Authenticates a gossip request. The sender must be trusted, the timestamp must be close to the local clock, the
    /// signature must be made for this node, and the nonce must be new.
    fn authenticate(&mut self, n: usize, op: Op, message: &Message) -> Result<PeerId, Refused> {
        let unauthorized = |text: &str| Refused::new(Code::Unauthorized, text);
        let now = self.now;
        let checks = self.options.authenticates;
        let node = &mut self.nodes[n];
        let (mono, unix, id) = (node.clock.mono(now), node.clock.unix(now), node.id());
        let auth = message.auth.as_ref().ok_or_else(|| unauthorized("not signed"))?;
        if node.member().is_none() {
            return Err(not_bootstrapped());
        }
        let Some(key) = node.disk.trusted_key(auth.sender) else {
            let grounds = membership::grounds(&node.disk, auth.sender).unwrap_or_default();
            return Err(unauthorized("not trusted").with_details(json!({ REVOCATIONS: grounds })));
        };
        if !checks {
            return Ok(auth.sender);
        }
        if let Err(apart) = check_clock(auth.sender, auth.timestamp, unix) {
            sometimes!("two clocks are too far apart");
            return Err(unauthorized(&apart.to_string()));
        }
        if !auth.verify(&key, id, op.path(), message.body_bytes()) {
            sometimes!("a corrupted request fails signature verification");
            return Err(unauthorized("signature"));
        }
        let Some(process) = node.process.as_mut() else { return Err(not_bootstrapped()) };
        if let Err(refusal) = process.nonces.take(auth.sender, auth.nonce, mono) {
            sometimes!(refusal == NonceRefusal::Seen, "a duplicated request is served only once");
            return Err(unauthorized(&refusal.to_string()));
        }
        self.observe_nonce(n, auth.sender, auth.nonce);
        Ok(auth.sender)
    }
}

/// Returns a handshake step 2 message for `session` from a sender that has none of the session's keys.
fn replay_of(session: SessionId) -> Finish {
    Finish { session, signature: Signature([0; 64]), sealed: Sealed(vec![0; 64]) }
}
