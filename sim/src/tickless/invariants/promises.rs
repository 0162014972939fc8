//! Checks that what operators were told stays true: acknowledged writes survive, deleted objects stay deleted, and
//! members stay members. The only exception is a change that no other node had received when its owner lost its disk
//! (cluster.md §7).

use super::super::{
    ledger::{Change, StoredRecord},
    world::World,
};
use arctic_cluster::{gossip::RevocationStatus, membership::LedgerView};
use arctic_core::{
    model::PeerId,
    wire::record::{RecordHead, RecordKey, kind},
};

impl World {
    /// Notes that node `n` acknowledged a write to an operator. All of its own records must be durable from now on.
    pub(in super::super) fn observe_ack(&mut self, n: usize) {
        let own = self.nodes[n].id();
        let heads: Vec<(RecordKey, RecordHead)> = self.nodes[n].disk.read(|s| {
            let own = s.records.iter().filter(|(key, held)| key.owner == own && !held.record.deleted);
            own.map(|(key, held)| (key.clone(), held.head)).collect()
        });
        // A record that was acknowledged earlier and has vanished stays in the list, so that its loss is still
        // reported.
        self.checker.acked.entry(n).or_default().extend(heads);
    }

    pub(in super::super) fn observe_birth(&mut self, n: usize) {
        self.observe_ack(n);
    }

    pub(in super::super) fn observe_start(&mut self, n: usize) {
        self.checker.started.insert(n, self.now);
        self.checker.seen_revision.remove(&n);
        self.check_disk_is_sound(n);
    }

    /// Checks that acknowledged writes survive (invariant D1). Returns a description of a record that node `n` wrote,
    /// acknowledged to an operator, and no longer has on its disk.
    pub(super) fn lost_write(&self, n: usize) -> Option<String> {
        let acked = self.checker.acked.get(&n)?;
        // After a data loss, a peer may return an earlier version of a record that was written since.
        let is_old = |held: RecordHead, acked: RecordHead| held < acked && !self.checker.wiped.contains(&n);
        self.nodes[n].disk.read(|s| {
            let is_lost = |(key, head): &(&_, &RecordHead)| {
                s.records.get(*key).is_none_or(|held| held.record.deleted || is_old(held.head, **head))
            };
            let (key, head) = acked.iter().find(is_lost)?;
            Some(format!("n{} lost version {} of its {}, which was acknowledged", n + 1, head.version, key.kind))
        })
    }

    /// Reports a violation of invariant D1 if node `n` has dropped one of its own records whose write it had
    /// acknowledged to an operator. A node that has lost its disk is excused.
    pub(super) fn check_own_forgotten(&mut self, n: usize, key: &RecordKey, head: RecordHead) {
        if !self.checker.wiped.contains(&n) && self.checker.acked.get(&n).is_some_and(|acked| acked.contains_key(key)) {
            let (version, kind) = (head.version, &key.kind);
            self.violate("D1", format!("n{} forgot version {version} of its {kind}, which was acknowledged", n + 1));
        }
    }

    /// Returns whether a node that trusts a record's owner must keep this version of the record (invariant G3). The
    /// node must keep it while the owner stores this version or a newer one. Otherwise it may drop the record only if
    /// the owner has deleted the record, lost its disk, left the cluster or been hostile.
    pub(super) fn ought_to_live(&self, key: &RecordKey, head: RecordHead) -> bool {
        let Some(owner) = self.node_of_peer(key.owner) else { return true };
        let stands = |held: &StoredRecord| !held.record.deleted && held.head >= head;
        let is_held = self.nodes[owner].disk.read(|s| s.records.get(key).is_some_and(stands));
        let was_deleted = self.checker.tombstones.get(key).is_some_and(|version| *version > head.version);
        let may_be_lost = self.checker.wiped.contains(&owner)
            || self.checker.left.contains(&owner)
            || self.checker.hostile.contains(&key.owner);
        is_held || !was_deleted && !may_be_lost
    }

    /// Checks R1: a node that knew of a service's deletion never stores that service again.
    pub(super) fn check_deletion(&mut self, n: usize, change: &Change) {
        let (key, own) = (&change.key, self.nodes[n].id());
        let is_service = key.kind == kind::SERVICE;
        match (&change.before, &change.after) {
            (_, Some(after)) if after.record.deleted => {
                let version = after.head.version;
                if key.owner == own {
                    self.checker.tombstones.insert(key.clone(), version);
                    if let Some(acked) = self.checker.acked.get_mut(&n) {
                        acked.remove(key);
                    }
                }
                if is_service {
                    self.checker.knew_deleted.insert((n, key.clone()));
                    // A deletion by a clone counts only once the original node has learned of it.
                    if key.owner == own && self.nodes[n].is_clone_of.is_none() {
                        self.checker.deleted.insert(key.clone());
                    }
                }
            }
            (_, Some(_)) if is_service && self.is_back(n, key) => {
                let owner = self.peer_name(key.owner);
                self.violate(
                    "R1",
                    format!("n{} stores {} of {owner} again, although it knew of the deletion", n + 1, key.id),
                );
            }
            (Some(before), None) if is_service && before.record.deleted => {
                // Removing the owner discards all knowledge of its records, and a readmission starts afresh.
                let disk = &self.nodes[n].disk;
                let is_clear = disk.revocations().is_ok_and(|r| r.standing(key.owner, None) == RevocationStatus::Clear);
                if !is_clear || disk.trusted_key(key.owner).is_none() {
                    self.checker.knew_deleted.remove(&(n, key.clone()));
                }
            }
            _ => {}
        }
    }

    fn is_back(&self, n: usize, key: &RecordKey) -> bool {
        let is_honest = self.checker.is_honest(key.owner);
        is_honest && self.checker.deleted.contains(key) && self.checker.knew_deleted.contains(&(n, key.clone()))
    }

    /// Checks after convergence that deleted services stay deleted (invariant R1). Returns a description of a deleted
    /// service that node `n` still stores, although `n` and the service's owner trust each other.
    pub(super) fn returned_service(&self, n: usize) -> Option<String> {
        // Three kinds of node cannot be expected to agree. A removed peer continues alone, perhaps with a peer that
        // lost the removal. A permanently cut-off node sends nothing. A node whose license expired because most of its
        // peers had wrong clocks also continues alone.
        let is_member = |n: usize| !self.is_removed(n) && !self.outside.contains(&n) && !self.adopted_future_time(n);
        let is_close = |owner: usize| owner == n || self.trusts(n, owner) && self.trusts(owner, n) && is_member(owner);
        if !is_member(n) {
            return None;
        }
        let deleted = self.checker.deleted.iter().filter(|key| self.checker.is_honest(key.owner));
        for key in deleted {
            let Some(owner) = self.node_of_peer(key.owner).filter(|owner| is_close(*owner)) else { continue };
            if self.nodes[n].disk.read(|s| s.records.get(key).is_some_and(|held| !held.record.deleted)) {
                return Some(format!("n{} still stores {}, which its owner n{} deleted", n + 1, key.id, owner + 1));
            }
        }
        None
    }

    /// Notes that an operator wrote a service of node `n`. A deleted service can reappear when a disk is lost or
    /// restored. Once an operator writes such a service, the checker no longer expects it to stay deleted.
    pub(in super::super) fn observe_service_written(&mut self, n: usize, id: &str) {
        let key = RecordKey { kind: kind::SERVICE.into(), id: id.into(), owner: self.nodes[n].id() };
        if self.checker.deleted.remove(&key) {
            self.checker.knew_deleted.retain(|(_, known)| *known != key);
        }
    }

    /// Notes that the disk of node `n` was replaced. From now on, the checker accepts the loss of writes that no other
    /// node has received.
    pub(in super::super) fn observe_disk_replaced(&mut self, n: usize) {
        let own = self.nodes[n].id();
        let disk = &self.nodes[n].disk;
        if let Some(acked) = self.checker.acked.get_mut(&n) {
            acked.retain(|key, head| {
                let kept = disk.read(|s| s.records.get(key).filter(|held| !held.record.deleted).map(|held| held.head));
                kept.is_some_and(|kept| {
                    *head = kept.min(*head);
                    true
                })
            });
        }
        self.checker.order.forget(n);
        self.checker.trusted.remove(&n);
        self.checker.knew.retain(|(node, _)| *node != n);
        self.checker.knew_deleted.retain(|(node, _)| *node != n);
        self.checker.seen_revision.remove(&n);
        let mut deleted = std::mem::take(&mut self.checker.deleted);
        deleted.retain(|key| key.owner != own || self.checker.knew_deleted.iter().any(|(_, known)| known == key));
        self.checker.deleted = deleted;
        let still_trusted = |other: usize| self.nodes[other].disk.trusted_key(own).is_some();
        let mut members = std::mem::take(&mut self.checker.members);
        members.retain(|(a, b)| (*a != n || still_trusted(*b)) && (*b != n || still_trusted(*a)));
        self.checker.members = members;
    }

    /// Records node `n` and `peer` as members of one cluster if they now trust each other.
    pub(super) fn observe_membership(&mut self, n: usize, peer: PeerId) {
        let Some(other) = self.node_of_peer(peer).filter(|_| self.nodes[n].is_clone_of.is_none()) else { return };
        let trust = |a: usize, b: usize| self.nodes[a].disk.trusted_key(self.nodes[b].id()).is_some();
        if trust(n, other) && trust(other, n) {
            self.checker.members.insert((n.min(other), n.max(other)));
        }
    }

    pub(super) fn forget_membership(&mut self, peer: PeerId) {
        if let Some(n) = self.node_of_peer(peer) {
            self.checker.members.retain(|(a, b)| *a != n && *b != n);
        }
    }

    /// Checks R4 after convergence: only a removal ends the trust between members.
    pub(super) fn lost_member(&self, core: &[usize]) -> Option<String> {
        // A node whose license expired because of its peers' wrong clocks takes part in no handshake.
        let is_open =
            |n: usize| self.nodes[n].member().is_some() && !self.is_removed(n) && !self.adopted_future_time(n);
        let runs = |n: &usize| core.contains(n) && is_open(*n);
        let pairs = self.checker.members.iter().filter(|(a, b)| runs(a) && runs(b));
        for (a, b) in pairs.flat_map(|(a, b)| [(*a, *b), (*b, *a)]) {
            let (id, key) = (self.nodes[b].id(), self.nodes[b].author.key.public());
            let clear = |n: usize| {
                self.nodes[n].disk.revocations().is_ok_and(|r| r.standing(id, Some(&key)) == RevocationStatus::Clear)
            };
            // A removal that either node knows of explains the lost trust, even if the other node never received it.
            let other = (self.nodes[a].id(), self.nodes[a].author.key.public());
            let knows_removal = self.nodes[b].disk.revoked_identities().is_ok_and(|r| r.contains(&other));
            if !self.trusts(a, b)
                && clear(a)
                && !knows_removal
                && !self.is_at_node_limit(a)
                && !self.needs_approval(b, a)
            {
                return Some(format!("n{} no longer trusts member n{}, although nobody removed it", a + 1, b + 1));
            }
        }
        None
    }
}
