//! Builds gossip heartbeats and the messages that push changed records to peers, and handles the responses to both.

use super::{Gossip, Transmit, compare::RecordBatch, contacts::targets_of, link::PendingRequest};
use arctic_core::{
    model::{Mono, PeerId},
    wire::{
        gossip::{ENDPOINTS_MAX, Facts, Heartbeat, PUSH_HOPS_MAX, PushReply, PushRequest, Records, Reply, Request},
        record::{Record, RecordKey},
    },
};
use std::sync::Arc;

/// How many times a pushed record may be forwarded: once by its owner's anchor and once by its receiver's anchor.
const HOPS_BY_ANCHORS: u8 = 2;

impl Gossip {
    /// Builds a heartbeat that describes this agent.
    pub(super) fn heartbeat(&self) -> Heartbeat {
        let time = self.facts.time.plus(self.now - self.facts_at);
        let mut facts = Facts { time, ..self.facts.clone() };
        facts.endpoints.truncate(ENDPOINTS_MAX);
        Heartbeat { facts, digests: self.index.digests(), stopping: false }
    }

    pub(super) fn due_heartbeat(&mut self, peer: PeerId, now: Mono) -> Option<Transmit> {
        let work = self.links.get(&peer)?.work()?;
        if work.heartbeat.is_some() || work.heartbeat_at.is_none_or(|at| now < at) {
            return None;
        }
        if !std::mem::take(&mut self.links.get_mut(&peer)?.work_mut().is_asked) && !self.keeps_in_touch(peer) {
            self.links.get_mut(&peer)?.work_mut().heartbeat_at = Some(self.next_heartbeat(now));
            return None;
        }
        let next = self.next_heartbeat(now);
        let work = self.links.get_mut(&peer)?.work_mut();
        work.heartbeat_at = Some(next);
        work.heartbeat = Some(PendingRequest { sent_at: now, what: () });
        Some(Transmit { to: peer, request: Request::Heartbeat(self.heartbeat()) })
    }

    pub(super) fn due_push(&mut self, peer: PeerId, now: Mono) -> Option<Transmit> {
        let work = self.links.get_mut(&peer)?.busy_mut().filter(|w| w.push.is_none() && now >= w.push_at)?;
        let hops = *work.pending.first_key_value()?.1;
        let mut sent = Vec::new();
        let mut batch = RecordBatch::default();
        for (key, _) in work.pending.iter().filter(|(_, h)| **h == hops) {
            if batch.is_full() {
                break;
            }
            sent.push((key.clone(), hops));
            self.index.get(key).into_iter().for_each(|entry| batch.put(entry));
        }
        sent.iter().for_each(|(key, _)| {
            work.pending.remove(key);
        });
        if batch.records.is_empty() {
            return None;
        }
        work.push = Some(PendingRequest { sent_at: now, what: sent });
        Some(self.push_message(peer, batch.records, hops))
    }

    pub(super) fn push_message(&self, to: PeerId, records: Vec<Arc<Record>>, hops: u8) -> Transmit {
        let (instance, digests) = (self.facts.instance.clone(), self.index.digests());
        let push = PushRequest { instance, records: Records::shared(records), hops, digests };
        Transmit { to, request: Request::Push(push) }
    }

    pub(super) fn take_push(&mut self, from: PeerId, push: &PushRequest) -> PushReply {
        let (dropped, new_keys) = self.merge_received(from, &push.records, self.now);
        let ours = self.index.shared_digests();
        if let Some(link) = self.links.get_mut(&from) {
            link.set_digests(&push.digests, &ours);
        }
        if let Some(hops) = push.hops.min(PUSH_HOPS_MAX).checked_sub(1)
            && !new_keys.is_empty()
        {
            let (to, _) = self.push_targets(Some(from));
            to.into_iter().for_each(|peer| self.forward(peer, &new_keys, hops));
        }
        PushReply { dropped, digests: *ours }
    }

    /// Queues records to be forwarded to a peer. When a site joins, every other site writes an automatic service, so in
    /// a large cluster the automatic services that do not target this peer wait and are sent in one batch. They are
    /// left out if the peer's member records differ from this agent's, because it fetches them once it knows all
    /// members.
    fn forward(&mut self, peer: PeerId, keys: &[RecordKey], hops: u8) {
        let Some(link) = self.links.get(&peer).filter(|_| self.fleet_size().is_some()) else {
            return self.enqueue(peer, keys, hops, self.now);
        };
        let can_wait =
            |record: &Record| record.body["automatic"] == true && targets_of(record).all(|target| target != peer);
        let (later, urgent): (Vec<_>, Vec<_>) =
            keys.iter().cloned().partition(|key| self.record(key).is_some_and(can_wait));
        if link.digests().is_some_and(|theirs| theirs.peers == self.index.digests().peers) {
            let waiting = link.work().filter(|work| !work.pending.is_empty());
            self.enqueue(peer, &later, hops, waiting.map_or(self.now + self.batch_time(), |work| work.push_at));
        }
        if !urgent.is_empty() {
            self.enqueue(peer, &urgent, hops, self.now);
        }
    }

    pub(super) fn enqueue(&mut self, peer: PeerId, keys: &[RecordKey], hops: u8, at: Mono) {
        let now = self.now;
        let Some(link) = self.links.get_mut(&peer) else { return };
        let work = link.work_mut();
        keys.iter().for_each(|key| work.enqueue(key.clone(), hops, at, now));
        self.touch(peer);
    }

    /// Returns the peers to push a changed record to, and how many more times the record may be forwarded. Without anchors,
    /// the record goes to every peer and is not forwarded.
    pub(super) fn push_targets(&self, except: Option<PeerId>) -> (Vec<PeerId>, u8) {
        let others = self.links.keys().copied().filter(|peer| Some(*peer) != except);
        if !self.relies_on_anchors() {
            return (others.collect(), 0);
        }
        let is_last_hop = except.is_some() && self.roster.followers.is_empty();
        (others.filter(|peer| !is_last_hop && self.keeps_in_touch(*peer)).collect(), HOPS_BY_ANCHORS)
    }

    pub(super) fn take_reply(&mut self, from: PeerId, reply: &Reply, now: Mono) {
        match reply {
            Reply::Heartbeat(heartbeat) => {
                let work = self.links.get_mut(&from).and_then(|link| link.busy_mut());
                let request = work.and_then(|work| work.heartbeat.take());
                self.confirm_instance(from, heartbeat, request.map(|request| request.sent_at), now);
                self.hear(from, heartbeat);
                self.begin_comparison(from, &heartbeat.digests, now);
            }
            Reply::Reconcile(reply) => self.take_step_reply(from, reply, now),
            Reply::Push(reply) => {
                let ours = self.index.shared_digests();
                let Some(link) = self.links.get_mut(&from) else { return };
                link.set_digests(&reply.digests, &ours);
                if let Some(work) = link.busy_mut() {
                    (work.push, work.push_failures) = (None, 0);
                }
            }
        }
    }
}
