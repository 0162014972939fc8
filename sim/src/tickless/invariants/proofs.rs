//! Checks handshakes as they cross the network: what each side has proven before anything is disclosed, and what a
//! failed handshake costs the responder.

use super::super::{
    message::{Message, PeerOp, PeerReply},
    node::{Purpose, ReplyTo},
    spec::{self, domain},
    world::World,
};
use arctic_cluster::{
    handshake::{PendingReverse, Reason, Refusal},
    license::{EndpointGroup, State},
};
use arctic_core::{
    model::{Mono, PeerId},
    wire::{
        handshake::{ErrorBody, Finish, Identity, Init, InitResponse, SessionId},
        record::{Record, Voucher, kind},
    },
};
use std::time::Duration;

/// The most bytes that the responder in a handshake may store for an unauthenticated initiator, or send to it in a
/// rejection.
const FAILED_COSTS_MAX_BYTES: usize = 4 * 1024;
const FAILED_COSTS_MAX_VERIFICATIONS: u64 = 1;
const SESSION_LASTS: Duration = Duration::from_secs(30);
/// The invariant checker forgets expired handshake sessions whenever the number of sessions that it tracks reaches a
/// multiple of this value.
const SESSIONS_PURGED_AT: usize = 256;
/// The invariant checker verifies the signature of one in this many requests between nodes.
const REQUESTS_VERIFIED_ONE_IN: u64 = 16;

/// What the invariant checker has observed of one handshake session of a responder.
#[derive(Debug)]
pub(in super::super) struct Seen {
    /// When the handshake session was opened, by the responder's monotonic clock.
    opened: Mono,
    init: Init,
    response: InitResponse,
    verifications: u64,
    /// Whether the responder in the handshake has accepted the initiator's signature.
    proven: bool,
    /// Whether the handshake's initiator has responded to the callback, with which the responder checks the initiator's
    /// address.
    reached: bool,
    /// Whether the handshake session has ended, successfully or not.
    is_over: bool,
}

/// Returns the number of signatures that this thread has verified. It is always 0 in a release build.
pub(in super::super) fn verifications() -> u64 {
    #[cfg(debug_assertions)]
    return arctic_core::model::stub::verifications();
    #[cfg(not(debug_assertions))]
    0
}

fn json_bytes(init: &Init) -> usize {
    serde_json::to_vec(init).map_or(usize::MAX, |json| json.len())
}

impl World {
    fn session_key(&self, n: usize) -> (usize, u64) {
        (n, self.nodes[n].boots)
    }

    /// Checks how node `n` responded to the first message of a handshake. Its signature must match the specification
    /// (H3), the message must have cost it little CPU time and memory (H6), and its license must permit handshakes
    /// (L5).
    pub(in super::super) fn observe_opening(
        &mut self,
        n: usize,
        init: &Init,
        response: Option<&InitResponse>,
        verifications: u64,
    ) {
        if verifications > FAILED_COSTS_MAX_VERIFICATIONS {
            self.violate(
                "H6",
                format!("n{} verifies {verifications} signatures for the first message of an unknown initiator", n + 1),
            );
        }
        let Some(response) = response else { return };
        let kept = json_bytes(init);
        if kept > FAILED_COSTS_MAX_BYTES {
            self.violate("H6", format!("n{} opens a session of {kept} bytes", n + 1));
        }
        let signed = spec::exchange(domain::RESPONDER, response.license_id, init, response);
        if !self.nodes[n].author.key.public().verify(&signed.0, &response.signature) {
            self.violate("H3", format!("n{} signs a handshake response differently than cluster.md specifies", n + 1));
        }
        let is_known = self.nodes[n].disk.trusted_key(init.peer_id).is_some();
        let group = if is_known { EndpointGroup::HandshakeKnownPeer } else { EndpointGroup::HandshakeNewPeer };
        self.check_served(n, group, "responds to a handshake");
        let opened = self.nodes[n].clock.mono(self.now);
        let seen = Seen {
            opened,
            init: init.clone(),
            response: response.clone(),
            verifications,
            proven: false,
            reached: false,
            is_over: false,
        };
        let key = self.session_key(n);
        let sessions = self.checker.handshakes.entry(key).or_default();
        if sessions.len() % SESSIONS_PURGED_AT == SESSIONS_PURGED_AT - 1 {
            sessions.retain(|_, seen| opened.saturating_since(seen.opened) <= 2 * SESSION_LASTS);
        }
        sessions.insert(response.session.0, seen);
    }

    /// Checks how node `n` handled the second request of a handshake. It may accept only the peer that sent the first
    /// request and signed all fields (H1, H3), and may verify at most one signature for an unauthenticated initiator
    /// (H6).
    pub(in super::super) fn observe_finish(
        &mut self,
        n: usize,
        request_id: u64,
        finish: &Finish,
        outcome: Result<&PendingReverse, &Refusal>,
        verifications: u64,
    ) {
        let (key, mono) = (self.session_key(n), self.nodes[n].clock.mono(self.now));
        let seen = self.checker.handshakes.get_mut(&key).and_then(|open| open.get_mut(&finish.session.0));
        let Some(seen) = seen else {
            if outcome.is_ok() {
                self.violate("H2", format!("n{} continues a session that it never opened", n + 1));
            }
            return;
        };
        seen.verifications += verifications;
        let (spent, age) = (seen.verifications, mono.saturating_since(seen.opened));
        let Seen { init, response, .. } = &seen;
        let signed = spec::exchange(domain::INITIATOR, init.license_id, init, response);
        let is_signed = init.public_key.verify(&signed.0, &finish.signature);
        if outcome.is_err() {
            // An initiator with a valid signature is authenticated, so the responder may verify more of what it
            // presents.
            if !seen.proven && !is_signed && spent > FAILED_COSTS_MAX_VERIFICATIONS {
                self.violate("H6", format!("n{} verifies {spent} signatures for a handshake that it rejects", n + 1));
            }
            return;
        }
        seen.proven = true;
        let Seen { init, .. } = seen;
        let claimed = init.peer_id;
        let offered = self.checker.offers.get(&init.challenge.0);
        let is_offered = offered.is_some_and(|(by, offer)| self.nodes[*by].id() == claimed && *offer == *init);
        self.checker.finishing.insert((n, request_id), finish.session.0);
        let name = self.peer_name(claimed);
        if age > SESSION_LASTS {
            self.violate("H2", format!("n{} uses a session of {name} that is {age:?} old", n + 1));
        }
        if !is_signed {
            self.violate(
                "H3",
                format!("n{} accepts a signature of {name} that does not cover the whole handshake", n + 1),
            );
        }
        if !is_offered {
            self.violate("H1", format!("n{} accepts a handshake that {name} did not send, or that was altered", n + 1));
        }
    }

    /// Notes whether the responder in a handshake reached the initiator when it called back one of the initiator's
    /// endpoints.
    pub(in super::super) fn observe_called_back(&mut self, n: usize, session: &SessionId, answered: Option<&Identity>) {
        let key = self.session_key(n);
        let seen = self.checker.handshakes.get_mut(&key).and_then(|open| open.get_mut(&session.0));
        if let (Some(seen), Some(identity)) = (seen, answered) {
            let is_it = identity.peer_id == Some(seen.init.peer_id);
            seen.reached |= is_it && identity.public_key == Some(seen.init.public_key);
        }
    }

    /// Notes that a handshake session has ended, and checks that the responder has erased its keys (invariant H5).
    /// `replayed` is the responder's reason for rejecting one more request in that session. The reason must be an
    /// expired session, since a decryption failure would show that the keys still exist.
    pub(in super::super) fn observe_over(&mut self, n: usize, session: &SessionId, replayed: Option<Reason>) {
        let key = self.session_key(n);
        if let Some(seen) = self.checker.handshakes.get_mut(&key).and_then(|open| open.get_mut(&session.0)) {
            seen.is_over = true;
        }
        if replayed != Some(Reason::SessionExpired) {
            self.violate("H5", format!("n{} keeps the keys of a finished handshake: {replayed:?}", n + 1));
        }
    }

    /// Checks H5: a responder keeps keys only for handshake sessions that have neither ended nor expired.
    pub(super) fn check_sessions(&mut self, n: usize) {
        let now = self.now;
        let node = &self.nodes[n];
        let Some(process) = node.process.as_ref() else { return };
        let open = process.responder.open_sessions();
        // A process whose timer is due, for example after a pause, is about to expire its sessions.
        if open == 0 || process.wake_at.is_some_and(|at| at <= now + Duration::from_micros(1)) {
            return;
        }
        let mono = node.clock.mono(now);
        let is_alive = |seen: &&Seen| !seen.is_over && mono.saturating_since(seen.opened) < SESSION_LASTS;
        let sessions = self.checker.handshakes.get(&(n, node.boots));
        let alive = sessions.map_or(0, |all| all.values().filter(is_alive).take(open).count());
        if open > alive {
            self.violate(
                "H5",
                format!("n{} keeps the keys of {open} handshakes, but only {alive} are in progress", n + 1),
            );
        }
    }

    /// Checks a node's response to a handshake request. The responder must disclose nothing about other peers until it
    /// has verified the initiator's signature and called the initiator back (H4). A rejection must stay within a size
    /// limit (H6).
    pub(in super::super) fn observe_response(&mut self, from: usize, to: ReplyTo, answer: &PeerReply) {
        match answer {
            PeerReply::Finish(_) => self.check_disclosure(from, to),
            PeerReply::Refused { body, .. } if self.is_handshake(to) => self.check_refusal(from, to, body),
            PeerReply::Identity(Identity { peer_id: Some(told), .. }) if *told != self.nodes[from].id() => {
                self.violate("H4", format!("n{} responds with the identity of another peer", from + 1));
            }
            _ => {}
        }
    }

    fn check_disclosure(&mut self, from: usize, to: ReplyTo) {
        let session = self.checker.finishing.get(&(from, to.request_id));
        let sessions = self.checker.handshakes.get(&self.session_key(from));
        let seen = session.and_then(|session| sessions?.get(session));
        let missing = match seen {
            None => "a session",
            Some(seen) if !seen.proven => "its signature",
            Some(seen) if !seen.reached => "a successful callback",
            Some(_) => return,
        };
        let name = self.nodes[to.node].name();
        self.violate(
            "H4",
            format!("n{} sends {name} its license, member list and peer record without {missing}", from + 1),
        );
    }

    fn is_handshake(&self, to: ReplyTo) -> bool {
        let process = self.nodes[to.node].process.as_ref().filter(|process| process.boot == to.boot);
        let pending = process.and_then(|process| process.requests.get(&to.request_id));
        pending.is_some_and(|pending| matches!(pending.purpose, Purpose::Handshake { .. } | Purpose::Reverse { .. }))
    }

    fn check_refusal(&mut self, from: usize, to: ReplyTo, body: &ErrorBody) {
        let Ok(text) = serde_json::to_string(body) else { return };
        if text.len() > FAILED_COSTS_MAX_BYTES {
            self.violate("H6", format!("n{} rejects a handshake with a response of {} bytes", from + 1, text.len()));
        }
        let others = (0..self.nodes.len()).map(|n| self.nodes[n].id());
        let mut others = others.filter(|id| *id != self.nodes[from].id() && *id != self.nodes[to.node].id());
        if let Some(named) = others.find(|id| text.contains(&id.to_string())) {
            let name = self.peer_name(named);
            self.violate(
                "H4",
                format!("n{} discloses {name} to n{}, which is not authenticated", from + 1, to.node + 1),
            );
        }
    }

    /// Checks that node `n` responds to gossip only if it trusted the sender when the request arrived (H4), and only
    /// while its license permits gossip (L5).
    pub(in super::super) fn observe_gossiped(&mut self, n: usize, with: usize, was_trusted: bool) {
        if !was_trusted {
            self.violate("H4", format!("n{} gossips with n{}, which it does not trust", n + 1, with + 1));
        }
        self.check_served(n, EndpointGroup::Gossip, "responds to gossip");
    }

    /// Checks a request that node `n` is about to send to a peer, for example that its license permits the request and
    /// that it is signed correctly.
    pub(in super::super) fn observe_request(&mut self, n: usize, request_id: u64, purpose: Purpose, message: &Message) {
        match message.path {
            PeerOp::Identity | PeerOp::Finish => {}
            PeerOp::Init => {
                self.check_served(n, EndpointGroup::HandshakeKnownPeer, "begins a handshake");
                if let Ok(init) = message.as_init() {
                    self.checker.offers.insert(init.challenge.0, (n, init));
                }
            }
            PeerOp::Gossip(op) => {
                let Purpose::Gossip { to, .. } = purpose else { return };
                self.check_served(n, EndpointGroup::Gossip, "gossips");
                if self.options.authenticates && request_id.is_multiple_of(REQUESTS_VERIFIED_ONE_IN) {
                    self.check_request_signature(n, to, op.path(), message);
                }
            }
        }
    }

    fn check_request_signature(&mut self, n: usize, to: PeerId, path: &str, message: &Message) {
        let Some(auth) = message.auth.as_ref() else { return };
        let signed = spec::request(auth, to, path, message.body_bytes());
        if !self.nodes[n].author.key.public().verify(&signed.0, &auth.signature) {
            self.violate("H3", format!("n{} signs a request differently than api.md specifies", n + 1));
        }
    }

    /// Checks H3 for a record that node `n` wrote: the node's own key signs all of the record's fields.
    pub(super) fn check_written_signature(&mut self, n: usize, record: &Record, body_hash: &[u8; 32]) {
        let public = self.nodes[n].author.key.public();
        let signed = spec::record(&record.key, record.version, record.deleted, body_hash);
        let mut is_good = public.verify(&signed.0, &record.signature);
        if record.key.kind == kind::VOUCHER && !record.deleted {
            let voucher: Option<Voucher> = record.body_as().ok();
            is_good &= voucher.is_some_and(|v| public.verify(&spec::voucher(&v).0, &v.signature));
        }
        if !is_good {
            self.violate(
                "H3",
                format!("n{} signs a {} record differently than cluster.md specifies", n + 1, record.key.kind),
            );
        }
    }

    /// Checks L5: the license state of node `n` permits the operation that the node has just performed.
    pub(in super::super) fn check_served(&mut self, n: usize, group: EndpointGroup, what: &str) {
        let Some(state) = self.nodes[n].member().map(|member| member.entitlement.state) else { return };
        if state > State::GracePeriod && !super::terms::is_served_by_spec(state, group, false) {
            self.violate("L5", format!("n{} {what} while its license is {state}", n + 1));
        }
    }
}
