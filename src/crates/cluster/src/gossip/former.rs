//! Handles the records of former peers, which are owners that this agent does not trust although they are not revoked. Their
//! records are dropped, because this agent would accept no update of them, and other such agents would refuse them.

use super::{Event, Gossip, REJOIN_GRACE, RevocationStatus};
use arctic_core::{
    model::{CollectMap, Mono, PeerId},
    wire::{
        gossip::Registry,
        record::{RecordKey, kind},
    },
};
use std::collections::BTreeSet;

impl Gossip {
    /// Returns whether `owner` is neither trusted nor revoked. This is always false on an agent that was itself removed, because
    /// such an agent keeps all records until it is readmitted.
    fn is_former(&self, owner: PeerId) -> bool {
        !self.locally_revoked
            && owner != self.local.peer_id
            && !self.links.contains_key(&owner)
            && self.revocations.standing(owner, None) == RevocationStatus::Clear
    }

    /// Sets the deadline by which a former peer must complete a new handshake to keep its records, after either side was
    /// readmitted.
    pub(super) fn await_former_peers(&mut self, now: Mono) {
        let was_revoked = |id| self.revocations.keys_of(id).next().is_some();
        let former = self.index.owners().filter(|(owner, owned)| owned.records > 0 && self.is_former(*owner));
        let awaited = former.filter(|(owner, _)| was_revoked(*owner) || was_revoked(self.local.peer_id));
        let deadline = |owner| self.rejoins_until.get(&owner).copied().unwrap_or(now + REJOIN_GRACE);
        self.rejoins_until = awaited.map(|(owner, _)| (owner, deadline(owner))).collect_map();
    }

    /// Drops the records of a peer that this agent has just stopped trusting, except the revocations that it issued, which other
    /// peers still need. Nothing is dropped if the peer has left before, because it may be leaving again and its services must
    /// stay.
    pub(super) fn forget_untrusted(&mut self, owner: PeerId) {
        if self.is_former(owner) && self.revocations.left_at(owner).is_none() {
            let keys = self.index.keys_of_owners(&BTreeSet::from([owner]));
            self.forget(keys.into_iter().filter(|key| Registry::of(&key.kind) != Registry::Revocations).collect());
        }
    }

    /// Removes from the index the records that require a trusted owner, for each former peer that missed its handshake deadline.
    pub(super) fn forget_former_peers(&mut self, now: Mono) {
        let mut owners: BTreeSet<_> =
            self.rejoins_until.extract_if(.., |_, until| *until <= now).map(|(id, _)| id).collect();
        owners.retain(|owner| self.is_former(*owner));
        if owners.is_empty() {
            return;
        }
        let mut keys = self.index.keys_of_owners(&owners);
        keys.retain(|key| self.record(key).is_some_and(|record| self.needs_trust(record)));
        // If an owner has only revocations left, `forget_untrusted` has dropped the rest. Those revocations stay in the index,
        // because members that were never readmitted keep them too, and the digests must match.
        let others = keys.iter().filter(|key| Registry::of(&key.kind) != Registry::Revocations);
        let unmet: BTreeSet<PeerId> = others.map(|key| key.owner).collect();
        keys.retain(|key| unmet.contains(&key.owner));
        // Revocations and the admission mode leave the index, but stay in the store and in force. Without the admission mode, any
        // host with the license could join.
        let guards =
            keys.extract_if(.., |key| Registry::of(&key.kind) == Registry::Revocations || key.kind == kind::ADMISSION);
        self.set_aside.extend(guards.filter_map(|key| self.index.remove(&key)));
        self.forget(keys);
        self.recount_untrusted_load();
    }

    fn forget(&mut self, keys: Vec<RecordKey>) {
        let entries = keys.into_iter().filter_map(|key| self.index.remove(&key));
        let gone: Vec<_> = entries.map(|entry| (entry.record.key.clone(), entry.head.version)).collect();
        if !gone.is_empty() {
            self.events.push_back(Event::Forgotten(gone));
        }
        self.index.refresh_digests();
    }

    /// Moves the records in `set_aside` back into the index if their owners have since been trusted or revoked.
    pub(super) fn restore_set_aside(&mut self) {
        for entry in std::mem::take(&mut self.set_aside) {
            if self.is_former(entry.record.key.owner) {
                self.set_aside.push(entry);
            } else {
                self.index.offer(entry);
            }
        }
        self.index.refresh_digests();
    }
}
