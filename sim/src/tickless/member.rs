//! The simulated counterpart of the tasks in the agent's `node` module that drive the membership state machine. They
//! commit its decisions, send its messages, and then wait for its next deadline.

use super::{
    faults::Kind,
    ledger::{DiskError, NoResult},
    message::{Auth, Body, Encoding, Message, PeerOp},
    node::{Handshake, Pending, Purpose, Why},
    requests::{self, ANSWER_TIMEOUT, RequestOutcome},
    world::{Event, World},
};
use crate::sometimes;
use arctic_cluster::{
    gossip::{self, RequestFailed, Transmit},
    handshake::{self, Here, Initiator, Target},
    license::{Entitlement, MARK_PERSIST_INTERVAL, State, TICK_INTERVAL, TrustRoots},
    membership::{
        self, Acceptance, Author, By, FollowUp, HandshakeContext, JOINS_AT_ONCE_MAX, LedgerView, Member, Own,
        VOUCHER_CHECK_INTERVAL,
    },
};
use arctic_core::{
    model::{Code, Endpoint, PeerId, PeerStatus, Refused},
    wire::{handshake::default_api_port, nonces::mint_nonce, record::Record},
};
use std::time::Duration;

/// The most transactions that a node's membership state machine may commit at one instant of simulated time. More than
/// this indicates an endless loop.
const COMMITS_AT_ONCE_MAX: usize = 10_000;
const COMMIT_RETRY: Duration = Duration::from_secs(1);

/// Returns the agent's identity, license and settings, which are the parts of its state that are not in its store.
pub(super) fn own<'a>(author: &'a Author, entitlement: &'a Entitlement, roots: &'a TrustRoots) -> Own<'a> {
    Own { author, entitlement, licenses: roots, api_port: default_api_port(), endpoints_are_set: false }
}

pub(super) fn here<'a>(context: &'a HandshakeContext, roots: &'a TrustRoots) -> Here<'a> {
    Here { local: &context.local, held: &context.held, licenses: roots }
}

impl World {
    /// Finishes handling an event at node `n`. Commits the changes that the node's state machines have requested, sends
    /// their requests to peers, and schedules the node's next timer.
    pub(super) fn settle(&mut self, n: usize) {
        if !self.commit_events(n) {
            self.check_node(n);
            return self.schedule_wake(n);
        }
        self.push_local_changes(n);
        self.start_due_handshakes(n);
        while let Some(transmit) = self.nodes[n].member_mut().and_then(|member| member.gossip.poll_transmit()) {
            self.transmit(n, transmit);
        }
        // The input that the state machine received above may have produced further events.
        if self.nodes[n].member_mut().is_none_or(|m| !m.is_ahead()) {
            self.reconcile(n);
        }
        self.check_node(n);
        self.schedule_wake(n);
    }

    /// Commits the membership state machine's pending decisions to disk. Returns false if a commit failed.
    pub(super) fn commit_events(&mut self, n: usize) -> bool {
        for _ in 0..COMMITS_AT_ONCE_MAX {
            let now = self.now;
            let Some(member) = self.nodes[n].member_mut() else { return true };
            let Some(event) = member.next_event() else {
                member.retry_at = None;
                return true;
            };
            match self.commit_event(n, &event) {
                Ok(()) => {
                    if let Some(member) = self.nodes[n].member_mut() {
                        member.committed();
                    }
                }
                // A real node would retry this commit forever and do nothing else.
                Err(NoResult::Refused(why)) => {
                    self.violate("G6", format!("n{} cannot commit its own decision: {}", n + 1, why.text));
                    return false;
                }
                Err(NoResult::Disk(reason)) => {
                    sometimes!("a commit fails and is retried");
                    self.trace.line(now, format_args!("n{} commit failed: {reason}", n + 1));
                    let local = self.nodes[n].clock.mono(now);
                    if let Some(member) = self.nodes[n].member_mut() {
                        member.retry_at = Some(local + COMMIT_RETRY);
                    }
                    return false;
                }
                Err(NoResult::Dead) => {
                    self.die(n);
                    return false;
                }
            }
        }
        self.violate("G6", format!("n{} commits decisions in an endless loop", n + 1));
        false
    }

    fn commit_event(&mut self, n: usize, event: &gossip::Event) -> Result<(), NoResult> {
        self.mark_event(n, event);
        let wall = self.nodes[n].clock.unix(self.now);
        let Some(steps) = Member::note(event) else {
            return self.decide(n, |tx, own| Ok(Member::commit(tx, own, event, wall)?)).map(drop);
        };
        let is_due = self.follow(n, steps);
        sometimes!(is_due, "an unreachable peer announces new endpoints");
        Ok(())
    }

    fn mark_event(&mut self, n: usize, event: &gossip::Event) {
        let (now, name) = (self.now, n + 1);
        match event {
            gossip::Event::Merge(records) => self.trace.line(now, format_args!("n{name} merges {}", records.len())),
            gossip::Event::Revoked { peer, void } => {
                let subject = self.peer_name(*peer);
                self.trace.line(now, format_args!("n{name} revoked {subject} void={}", void.len()));
                sometimes!(self.nodes[n].id() == *peer, "a node learns of its own revocation");
                sometimes!(!void.is_empty(), "a revocation voids records");
            }
            gossip::Event::PeerStatus { peer, status, .. } => {
                sometimes!(*status == PeerStatus::Unhealthy, "a peer turns unhealthy");
                sometimes!(*status == PeerStatus::Healthy, "a peer turns healthy");
                let peer = self.peer_name(*peer);
                self.trace.line(now, format_args!("n{name} sees {peer} {status:?}"));
            }
            gossip::Event::AdoptOwnVersion(version) => {
                sometimes!("a node recovers its lost version counter");
                self.trace.line(now, format_args!("n{name} adopts version {version}"));
            }
            gossip::Event::Vouched(_) => sometimes!("a voucher introduces a peer"),
            gossip::Event::Moved(..) => sometimes!("a record introduces an unknown peer"),
            gossip::Event::Forgotten(gone) => {
                sometimes!("a node drops the records of a peer that it no longer trusts");
                self.trace.line(now, format_args!("n{name} forgets {}", gone.len()));
            }
            gossip::Event::WriteAnew(_) => sometimes!("a node rewrites its records after a data loss"),
            gossip::Event::Contested(contested) => {
                sometimes!(*contested, "a copy of an identity is rejected by its peers");
                self.trace.line(now, format_args!("n{name} contested={contested}"));
            }
            gossip::Event::TwoCopies(peer) => {
                sometimes!("two running copies of a peer are detected");
                let peer = self.peer_name(*peer);
                self.trace.line(now, format_args!("n{name} hears two copies of {peer}"));
            }
        }
    }

    /// Runs `f` in one transaction on the disk of node `n`, which must be a member of a cluster.
    pub(super) fn write<T>(
        &mut self,
        n: usize,
        f: impl FnOnce(&super::ledger::Disk, Own<'_>) -> Result<T, WriteError>,
    ) -> Result<T, NoResult> {
        let node = &mut self.nodes[n];
        let fate = node.next_fate();
        self.fire_fate(n, fate);
        let node = &self.nodes[n];
        let Some(member) = node.member() else { return Err(NoResult::Refused(not_bootstrapped())) };
        node.disk.transaction(fate, |tx| f(tx, own(&node.author, &member.entitlement, &self.roots)).map_err(|e| e.0))
    }

    /// Runs `decision`, a change to the cluster membership, in one transaction on node `n`. Then updates the node's
    /// in-memory state to match. Returns whether the node must now start a handshake with some peer.
    pub(super) fn decide(
        &mut self,
        n: usize,
        decision: impl FnOnce(&super::ledger::Disk, Own<'_>) -> Result<Vec<FollowUp>, WriteError>,
    ) -> Result<bool, NoResult> {
        let steps = self.write(n, decision)?;
        Ok(self.follow(n, steps))
    }

    pub(super) fn follow(&mut self, n: usize, steps: Vec<FollowUp>) -> bool {
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(self.now);
        let member = node.process.as_mut().and_then(|process| process.member.as_mut());
        member.is_some_and(|member| {
            member.follow(&node.disk, steps, mono).expect("reading an in-memory disk cannot fail")
        })
    }

    /// Passes the node's newly written records and its current heartbeat contents to the gossip state machine.
    fn push_local_changes(&mut self, n: usize) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let (revision, mono, unix) = (node.disk.revision(), node.clock.mono(now), node.clock.unix(now));
        let Some(process) = node.process.as_mut() else { return };
        let Some(member) = process.member.as_mut().filter(|m| m.revision != revision) else { return };
        member.revision = revision;
        let own = own(&node.author, &member.entitlement, &self.roots);
        let mut facts =
            membership::facts(&node.disk, own, &process.instance, unix).expect("reading an in-memory disk cannot fail");
        if let Some(version) = &node.other_version {
            self.network.fire(Kind::Minor);
            facts.version.clone_from(version);
        }
        member.tell_own_changes(&node.disk, mono).expect("reading an in-memory disk cannot fail");
        member.gossip.handle_facts(facts, mono);
        self.commit_events(n);
    }

    fn transmit(&mut self, n: usize, Transmit { to, request }: Transmit) {
        let now = self.now;
        let op = request.op();
        if self.is_silent(n) {
            sometimes!("a suspended agent sends no gossip");
            let mono = self.nodes[n].clock.mono(now);
            if let Some(member) = self.nodes[n].member_mut() {
                let _was_awaited = member.gossip.handle_reply(to, Err(RequestFailed { op }), mono);
            }
            return;
        }
        let endpoints = self.known_endpoints(n, to);
        let body = match self.options.encoding {
            Encoding::Bytes => Body::Bytes(request.encode()),
            Encoding::Values => Body::Gossip(Box::new(request)),
        };
        let node = &mut self.nodes[n];
        let Some(process) = node.process.as_mut() else { return };
        let endpoints = process.reached.in_order(to, endpoints, now);
        let auth = self.options.authenticates.then(|| {
            let bytes: &[u8] = if let Body::Bytes(bytes) = &body { bytes } else { &[] };
            let nonce = mint_nonce(&mut process.rng);
            Auth::sign(&node.author.key, node.author.peer_id, to, op.path(), bytes, node.clock.unix(now), nonce)
        });
        let auth = auth.or_else(|| {
            let signature = arctic_core::model::Signature([0; 64]);
            Some(Auth { sender: node.author.peer_id, timestamp: Default::default(), nonce: [0; 16], signature })
        });
        if let Some(auth) = auth.as_ref().filter(|_| self.options.authenticates) {
            self.observe_minted(n, auth.nonce);
        }
        let message = Message { path: PeerOp::Gossip(op), auth, body };
        let size = message.size();
        let name = self.peer_name(to);
        self.trace.line(now, format_args!("n{} -> {name} {} {size}", n + 1, op.text()));
        self.check_frame(n, size);
        requests::begin(self, n, Purpose::Gossip { to, op }, endpoints, message, ANSWER_TIMEOUT);
    }

    /// Returns the endpoints that node `n` has stored for `peer`. If the peer is no longer stored because it was
    /// removed, returns the endpoint at which it last responded, so that it can be notified.
    fn known_endpoints(&mut self, n: usize, peer: PeerId) -> Vec<Endpoint> {
        let node = &mut self.nodes[n];
        let revision = node.disk.revision();
        let Some(process) = node.process.as_mut() else { return Vec::new() };
        if process.known_at != revision {
            process.known_at = revision;
            process.known.clear();
        }
        if let Some(endpoints) = process.known.get(&peer) {
            return endpoints.clone();
        }
        let endpoints = match node.disk.peer(peer).ok().flatten() {
            Some(row) => row.all_endpoints(),
            None => {
                sometimes!("a removed peer is notified at its last working endpoint");
                process.reached.endpoint(peer).into_iter().collect()
            }
        };
        process.known.insert(peer, endpoints.clone());
        endpoints
    }

    /// Returns whether the license of node `n` is suspended, which stops it from sending and serving gossip
    /// (licensing.md §3).
    pub(super) fn is_silent(&self, n: usize) -> bool {
        self.nodes[n].member().is_some_and(|m| m.entitlement.state == State::Suspended)
    }

    /// Passes the outcome of a finished request of node `n` to the state machine that started it.
    pub(super) fn conclude(&mut self, n: usize, pending: Pending, outcome: RequestOutcome) {
        match pending.purpose {
            Purpose::Gossip { to, op } => self.take_gossip_reply(n, to, op, outcome),
            Purpose::Handshake { id } => self.take_handshake_reply(n, id, outcome),
            Purpose::Reverse { id } => self.take_reverse_reply(n, id, &pending.current, outcome),
            Purpose::FireAndForget => {}
        }
    }

    fn take_gossip_reply(&mut self, n: usize, to: PeerId, op: arctic_core::wire::gossip::Op, outcome: RequestOutcome) {
        let now = self.now;
        let (mut unauthorized, mut is_contested_there) = (None, false);
        let reply = match outcome {
            RequestOutcome::Responded(response) => {
                unauthorized = response.revocations().filter(|_| response.status() == 401);
                is_contested_there = response.has_code(Code::IdentityConflict);
                if let Some(text) = response.refusal_text() {
                    self.nodes[n].last_refusal = Some(text);
                }
                response.into_gossip(op)
            }
            _ => None,
        };
        let name = self.peer_name(to);
        let word = if reply.is_some() { "ok" } else { "failed" };
        self.trace.line(now, format_args!("n{} <- {name} {} {word}", n + 1, op.text()));
        if let Some(revocations) = unauthorized {
            self.take_unauthorized(n, to, &revocations);
        }
        let mono = self.nodes[n].clock.mono(now);
        let Some(member) = self.nodes[n].member_mut() else { return };
        if is_contested_there {
            member.gossip.handle_identity_refusal(to, mono);
        }
        let failed = RequestFailed { op };
        let taken = member.gossip.handle_reply(to, reply.as_ref().ok_or(failed), mono);
        sometimes!(taken.is_err(), "a gossip response is rejected");
        self.settle(n);
    }

    /// Handles a 401 response to a gossip request of node `n`. It means that the responding peer has either removed `n`
    /// from the cluster or lost its own database.
    fn take_unauthorized(&mut self, n: usize, peer: PeerId, revocations: &[Record]) {
        let taken = self.decide(n, |tx, own| {
            let steps = Member::take_refusal(tx, own, peer, revocations)?;
            sometimes!(
                matches!(steps[..], [FollowUp::Trust(_)]),
                "a removed peer learns of its removal from a rejection"
            );
            Ok(steps)
        });
        match taken {
            Ok(is_due) => sometimes!(is_due, "a handshake is repeated with a peer that lost its trust"),
            Err(NoResult::Dead) => self.die(n),
            Err(_) => {}
        }
    }

    /// Starts a handshake with node `n` as the initiator.
    pub(super) fn begin_handshake(&mut self, n: usize, target: Target, why: Why) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(now);
        let Some(process) = node.process.as_mut() else { return };
        let id = self.next_request_id;
        self.next_request_id += 1;
        let rng = process.rng.fork();
        process.handshakes.insert(id, Handshake { machine: Initiator::new(target, mono), rng, why, request: None });
        self.drive_handshake(n, id);
    }

    fn start_due_handshakes(&mut self, n: usize) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let Some(process) = node.process.as_mut() else { return };
        let mono = node.clock.mono(now);
        let running = process.handshakes.values().filter(|h| matches!(h.why, Why::Join(_))).count();
        let free_slots = JOINS_AT_ONCE_MAX.saturating_sub(running);
        let Some(member) = process.member.as_mut() else { return };
        for (peer, endpoints) in member.attempts.take_due(free_slots, mono) {
            let target =
                Target { endpoints, pinned_key: None, expected_peer: Some(peer), purpose: handshake::Purpose::Join };
            self.begin_handshake(n, target, Why::Join(peer));
        }
    }

    fn drive_handshake(&mut self, n: usize, id: u64) {
        let Some(handshake) = self.nodes[n].process.as_mut().and_then(|p| p.handshakes.get_mut(&id)) else { return };
        if let Some(event) = handshake.machine.poll_event() {
            return self.end_handshake(n, id, event);
        }
        if let Some(outgoing) = handshake.machine.poll_transmit() {
            handshake.request = Some(outgoing.request.clone());
            let message = Message::handshake(&outgoing.request, self.options.encoding);
            let purpose = Purpose::Handshake { id };
            requests::begin(self, n, purpose, vec![outgoing.endpoint], message, ANSWER_TIMEOUT);
        }
    }

    fn take_handshake_reply(&mut self, n: usize, id: u64, outcome: RequestOutcome) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(now);
        let (Some(member), disk) = (node.process.as_ref().and_then(|p| p.member.as_ref()), &node.disk) else { return };
        let Ok(Some(context)) =
            membership::handshake_context(disk, own(&node.author, &member.entitlement, &self.roots))
        else {
            return;
        };
        let Some(handshake) = node.process.as_mut().and_then(|p| p.handshakes.get_mut(&id)) else { return };
        let reply = match (outcome, &handshake.request) {
            (RequestOutcome::Responded(response), Some(request)) => Ok(response.to_handshake(request)),
            (RequestOutcome::Unsent(failure), _) => Err(failure),
            _ => Err(handshake::Reason::ConnectionTimeout),
        };
        handshake.machine.handle_reply(here(&context, &self.roots), reply, mono, &mut handshake.rng);
        self.drive_handshake(n, id);
        self.settle(n);
    }

    fn end_handshake(&mut self, n: usize, id: u64, event: handshake::Event) {
        let now = self.now;
        let Some(ended) = self.nodes[n].process.as_mut().and_then(|p| p.handshakes.remove(&id)) else { return };
        let failed = match event {
            handshake::Event::Done(accepted) => {
                let begun = match &ended.why {
                    Why::Add(_) => By::Operator(Some(self.peer_name(accepted.peer_id))),
                    Why::Join(_) => By::Agent,
                };
                sometimes!(accepted.readmitted, "an operator readmits a peer");
                sometimes!(matches!(ended.why, Why::Join(_)), "a node joins a peer without an operator");
                self.accept(n, *accepted, begun).is_err()
            }
            handshake::Event::Failed(failure) => {
                self.trace.line(now, format_args!("n{} handshake failed: {failure}", n + 1));
                sometimes!(failure.attempts >= 3, "three attempts at a handshake fail");
                self.mark_failure(&failure);
                if let Why::Join(peer) = ended.why
                    && self.nodes[n].member().is_some_and(|member| member.ends_trust(peer, &failure))
                {
                    self.withdraw_trust(n, peer);
                }
                true
            }
        };
        let mono = self.nodes[n].clock.mono(now);
        if let Why::Join(peer) = &ended.why
            && let is_trusted = self.nodes[n].disk.trusted_key(*peer).is_some()
            && let Some(member) = self.nodes[n].member_mut()
        {
            member.attempts.handle_end(*peer, failed && !is_trusted, mono);
        }
        if let Why::Add(work) = ended.why {
            self.work_done(n, &work, !failed);
        }
    }

    fn withdraw_trust(&mut self, n: usize, peer: PeerId) {
        let wall = self.nodes[n].clock.unix(self.now);
        let withdrawn = self.decide(n, |tx, own| {
            sometimes!(tx.trusted_key(peer).is_some(), "one-sided trust is withdrawn");
            Ok(Member::withdraw_trust(tx, own, peer, wall)?)
        });
        if withdrawn == Err(NoResult::Dead) {
            self.die(n);
        }
    }

    /// Stores a peer that has completed a handshake.
    pub(super) fn accept(&mut self, n: usize, accepted: handshake::Accepted, begun: By) -> Result<(), NoResult> {
        let now = self.nodes[n].clock.unix(self.now);
        let (peer, readmitted, by_operator) = (accepted.peer_id, accepted.readmitted, matches!(begun, By::Operator(_)));
        let merge = self.observe_merge(n, &accepted);
        let acceptance = Acceptance { accepted, begun, now };
        let stored = self.write(n, |tx, own| Ok(Member::accept(tx, own, &acceptance)?));
        self.check_merge(n, merge, stored.as_ref().map(drop));
        let (name, word) = (self.peer_name(peer), if stored.is_ok() { "ok" } else { "failed" });
        self.trace.line(self.now, format_args!("n{} accepts {name} {word}", n + 1));
        if stored == Err(NoResult::Dead) {
            self.die(n);
        }
        let steps = stored?;
        self.observe_accept(n, peer, readmitted, by_operator);
        self.follow(n, steps);
        Ok(())
    }

    /// Runs the work of node `n`'s state machines that is due when the node's timer fires.
    pub(super) fn wake(&mut self, n: usize, boot: u64) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let mono = node.clock.mono(now);
        let Some(process) = node.process.as_mut().filter(|p| p.boot == boot) else { return };
        // A paused process wakes up late, so the deadline may be in the past.
        if process.wake_at.is_none_or(|at| at > now) {
            return;
        }
        process.wake_at = None;
        let due: Vec<u64> = process.handshakes.keys().copied().collect();
        process.responder.handle_timeout(mono);
        let Some(member) = process.member.as_mut() else { return };
        if member.retry_at.is_none_or(|at| mono >= at) {
            member.retry_at = None;
            member.gossip.handle_timeout(mono);
        }
        for id in due {
            if let Some(handshake) = self.nodes[n].process.as_mut().and_then(|p| p.handshakes.get_mut(&id)) {
                handshake.machine.handle_timeout(mono);
                self.drive_handshake(n, id);
            }
        }
        self.settle(n);
    }

    pub(super) fn schedule_wake(&mut self, n: usize) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let clock = node.clock;
        let Some(process) = node.process.as_mut() else { return };
        let handshakes = process.handshakes.values().filter_map(|h| h.machine.poll_timeout());
        let handshakes = handshakes.chain(process.responder.poll_timeout());
        let machine = process.member.as_ref().and_then(|member| match member.retry_at {
            Some(at) => Some((at, "commit")),
            None => member.gossip.poll_timeout(),
        });
        let joins = process.handshakes.values().filter(|h| matches!(h.why, Why::Join(_))).count();
        // Like a real agent, a node starts no handshake while it waits to retry a commit.
        let ready = process.member.as_ref().filter(|m| m.retry_at.is_none() && joins < JOINS_AT_ONCE_MAX);
        let retry = ready.and_then(|m| m.attempts.poll_timeout()).map(|at| (at, "handshake"));
        let Some((due, _)) = handshakes.chain(machine).chain(retry).min() else { return };
        let at = clock.world(due).max(now + Duration::from_micros(1));
        if process.wake_at.is_none_or(|planned| at < planned || planned <= now) {
            process.wake_at = Some(at);
            let boot = process.boot;
            self.at(at, Event::Wake { node: n, boot });
        }
    }

    pub(super) fn tick_license(&mut self, n: usize, boot: u64) {
        let now = self.now;
        let node = &mut self.nodes[n];
        if node.process.as_ref().is_none_or(|p| p.boot != boot) {
            return;
        }
        self.after(TICK_INTERVAL, Event::LicenseTick { node: n, boot });
        let node = &mut self.nodes[n];
        let (unix, mono) = (node.clock.unix(now), node.clock.mono(now));
        let Some(member) = node.member_mut() else { return };
        let median = member.median_peer_time(mono);
        let (was_suspect, was) = (member.license_clock.is_suspect(), member.entitlement.state);
        member.license_clock.handle_tick(unix, mono, median);
        member.entitlement = Entitlement::new(member.license.clone(), &member.license_clock);
        let state = member.entitlement.state;
        match state {
            State::Warning => sometimes!("a license is in its warning period"),
            State::GracePeriod => sometimes!("a license is in its grace period"),
            State::ReadOnly => sometimes!("a license is read-only"),
            State::Suspended => sometimes!("a license is suspended"),
            State::Valid => {}
        }
        let is_suspect = member.license_clock.is_suspect();
        sometimes!(is_suspect, "a clock is suspect");
        let snapshot = member.license_clock.snapshot();
        let persists = is_suspect != was_suspect
            || mono.since_start().as_secs() % MARK_PERSIST_INTERVAL.as_secs() < TICK_INTERVAL.as_secs();
        if state != was {
            self.trace.line(now, format_args!("n{} license {was} -> {state}", n + 1));
            if let Some(member) = self.nodes[n].member_mut() {
                member.revision = u64::MAX;
            }
        }
        self.check_license(n);
        if persists {
            let written = self.write(n, |tx, _| {
                tx.edit_facts(|f| f.license_clock = Some(snapshot));
                Ok(())
            });
            if written == Err(NoResult::Dead) {
                return self.die(n);
            }
        }
        self.renew_vouchers(n);
        self.settle(n);
    }

    /// Checks once an hour whether the vouchers that node `n` has issued need renewal, and renews them, as a real agent
    /// does.
    fn renew_vouchers(&mut self, n: usize) {
        let now = self.now;
        let node = &mut self.nodes[n];
        let (unix, mono) = (node.clock.unix(now), node.clock.mono(now));
        let Some(member) = node.member_mut().filter(|m| mono >= m.vouchers_due) else { return };
        member.vouchers_due = mono + VOUCHER_CHECK_INTERVAL;
        let tended = self.decide(n, |tx, own| {
            let before = tx.own_version()?;
            let steps = Member::tend_records(tx, own, unix)?;
            sometimes!(tx.own_version()? > before, "a node renews its vouchers");
            Ok(steps)
        });
        if tended == Err(NoResult::Dead) {
            self.die(n);
        }
    }

    /// Gives a host an additional address, which its agent then announces to its peers, as a real agent does.
    pub(super) fn take_address(&mut self, n: usize, host: &str) {
        self.network.name_host(host, n);
        if self.nodes[n].paused_until > self.now {
            return;
        }
        let new = [Endpoint::new(host, default_api_port().get()).expect("a host")];
        let told = self.decide(n, |tx, own| {
            membership::learn_own_endpoints(tx, own, &new, true)?;
            Ok(Vec::new())
        });
        match told {
            Ok(_) => self.settle(n),
            Err(NoResult::Dead) => self.die(n),
            Err(_) => {}
        }
    }

    /// Returns the endpoints that node `n` is configured with.
    pub fn endpoints_of(&self, n: usize) -> Vec<Endpoint> {
        self.nodes[n].endpoints.clone()
    }
}

/// The error with which a transaction's closure aborts the transaction.
#[derive(Debug)]
pub(super) struct WriteError(pub Refused);

impl From<DiskError> for WriteError {
    fn from(e: DiskError) -> Self {
        Self(e.into())
    }
}

impl From<Refused> for WriteError {
    fn from(e: Refused) -> Self {
        Self(e)
    }
}

pub(super) fn not_bootstrapped() -> Refused {
    Refused::new(arctic_core::model::Code::NotBootstrapped, "agent is not bootstrapped")
}
