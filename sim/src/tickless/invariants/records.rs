//! Checks which records a node may store or drop: versions never fall, removed peers stay removed, and acknowledged
//! writes survive.

use super::super::{ledger::Change, world::World};
use arctic_cluster::{gossip::RevocationStatus, license::State, membership::LedgerView};
use arctic_core::{
    model::{PeerId, PublicKey},
    wire::{
        gossip::{MESSAGE_MAX_BYTES, Registry},
        record::kind,
    },
};

impl World {
    /// Checks the records of node `n` after an event. No version may fall (G3), only a record's owner may raise its
    /// version (G4), no record may belong to another customer (C1), and no deleted record may return (R1). Only the
    /// records that the node's transactions changed are examined.
    pub(in super::super) fn check_node(&mut self, n: usize) {
        let revision = self.nodes[n].disk.revision();
        let seen = self.checker.seen_revision.insert(n, revision);
        self.check_sessions(n);
        if seen == Some(revision) {
            return;
        }
        let changes = self.nodes[n].disk.take_changes();
        // The first check after a start or a failed commit examines everything.
        let mut revoking = seen.is_none();
        for change in &changes {
            revoking |= Registry::of(&change.key.kind) == Registry::Revocations;
            self.check_change(n, change);
            self.check_order(n, change, seen.is_none());
        }
        // Acknowledged writes (D1) are checked after the changes above, so that a deletion that was committed but not
        // acknowledged before a crash is not mistaken for a lost write.
        if let Some(what) = self.lost_write(n).filter(|_| seen.is_none()) {
            self.violate("D1", what);
        }
        // A revocation and its consequences are two transactions. A node that crashes between them serves nothing, so
        // it does not violate cluster.md §8. Its next start applies the consequences first, and the check runs then.
        // The check also waits while the state machine has decisions that are not yet on disk.
        let has_left = self.checker.left.contains(&n);
        let waits = self.nodes[n].member().is_some_and(|m| m.is_ahead());
        if waits {
            self.checker.seen_revision.remove(&n);
        } else if self.nodes[n].is_up() && !has_left {
            self.check_removal(n, revoking);
        }
        self.check_trust(n, seen.is_none());
        self.sample_merge(n);
    }

    fn check_change(&mut self, n: usize, change: &Change) {
        let Change { key, before, after } = change;
        let (own, name) = (self.nodes[n].id(), n + 1);
        let owner = self.peer_name(key.owner);
        match (before, after) {
            (Some(before), Some(after)) if after.head.version < before.head.version => {
                let (old, new) = (before.head.version, after.head.version);
                self.violate("G3", format!("n{name} went back from version {old} to {new} of {} of {owner}", key.kind));
            }
            (Some(before), None) if !before.record.deleted && key.owner != own => {
                let standing = self.nodes[n].disk.revocations().map(|r| r.standing(key.owner, None));
                // The records of an owner that is no longer trusted may go, because no other peer would accept them
                // from this node.
                let is_trusted = self.nodes[n].disk.trusted_key(key.owner).is_some();
                if standing.is_ok_and(|s| s.keeps(&key.kind)) && is_trusted && self.ought_to_live(key, before.head) {
                    self.violate(
                        "G3",
                        format!("n{name} dropped a live {} of {owner}, which was not removed", key.kind),
                    );
                }
            }
            (Some(before), None) if !before.record.deleted => self.check_own_forgotten(n, key, before.head),
            (Some(_), None) => self.check_tombstone_gone(n, change),
            _ => {}
        }
        self.check_deletion(n, change);
        let Some(after) = after else { return };
        let is_forged = key.owner != own && self.checker.is_honest(key.owner);
        if is_forged && !self.checker.order.is_genuine(key, after.head) {
            let (version, kind) = (after.head.version, &key.kind);
            self.violate(
                "G4",
                format!("n{name} accepted version {version} of {kind} of {owner}, which never wrote it"),
            );
        }
        let customers = (self.checker.customer_of.get(&key.owner), self.checker.customer_of.get(&own));
        if let (Some(theirs), Some(ours)) = customers
            && theirs != ours
        {
            self.violate(
                "C1",
                format!("n{name} accepted a {} of {owner}, which belongs to another customer", key.kind),
            );
        }
    }

    /// Reports a violation of invariant R2 if node `n` has dropped a tombstone whose owner it still trusts. An owner
    /// may discard tombstones after very many deletions, but no simulated run deletes that many records.
    fn check_tombstone_gone(&mut self, n: usize, change: &Change) {
        let owner = change.key.owner;
        let standing = self.nodes[n].disk.revocations().map(|r| r.standing(owner, None));
        if self.nodes[n].disk.trusted_key(owner).is_some() && standing.is_ok_and(|s| s == RevocationStatus::Clear) {
            let what = format!("n{} forgot the tombstone of a {} of {}", n + 1, change.key.kind, self.peer_name(owner));
            self.violate("R2", what);
        }
    }

    /// Checks R1: node `n` neither trusts a removed peer nor stores its records. It also notes the known removals, to
    /// check later that only an operator undoes them (R4).
    fn check_removal(&mut self, n: usize, revoking: bool) {
        let has_any = self.nodes[n].disk.read(|s| s.records.keys().any(|k| k.kind == kind::REVOCATION));
        if !has_any {
            return;
        }
        let disk = &self.nodes[n].disk;
        let (Ok(revocations), trusted) = (disk.revocations(), disk.trusted_keys()) else { return };
        let own = self.nodes[n].id();
        let mut wrong: Vec<(PeerId, &'static str)> = Vec::new();
        let mut standing = Vec::new();
        for (peer, key) in revocations.subjects() {
            if revocations.standing(peer, Some(&key)) == RevocationStatus::Clear {
                self.checker.knew.remove(&(n, peer));
                continue;
            }
            standing.push((peer, key));
            let is_trusted = |(id, k): (&PeerId, &PublicKey)| *id != own && (*id == peer || *k == key);
            if peer != own && trusted.iter().any(is_trusted) {
                wrong.push((peer, "is trusted"));
            }
        }
        for (peer, _) in &standing {
            self.checker.knew.insert((n, *peer));
        }
        if revoking {
            self.read_what_is_void(n, &standing, &mut wrong);
        }
        for (peer, how) in wrong {
            let what = format!("{} is removed and {how} at n{}", self.peer_name(peer), n + 1);
            self.violate("R1", what);
        }
    }

    fn read_what_is_void(&self, n: usize, removed: &[(PeerId, PublicKey)], wrong: &mut Vec<(PeerId, &'static str)>) {
        let disk = &self.nodes[n].disk;
        let own = self.nodes[n].id();
        let Ok(revocations) = disk.revocations() else { return };
        disk.read(|s| {
            for (peer, key) in removed.iter().filter(|(peer, _)| *peer != own) {
                let standing = revocations.standing(*peer, Some(key));
                if s.records.keys().any(|k| k.owner == *peer && !standing.keeps(&k.kind)) {
                    wrong.push((*peer, "has records"));
                }
            }
        });
    }

    /// Checks C1 and H1: a node trusts only real identities of its own customer, and admits no new peer after the
    /// license's grace period.
    fn check_trust(&mut self, n: usize, is_first_check: bool) {
        let own = self.checker.customer_of.get(&self.nodes[n].id()).copied();
        let mut wrong = Vec::new();
        let trusted = self.nodes[n].disk.trusted_keys();
        let known = self.checker.trusted.entry(n).or_default();
        if !known.iter().eq(trusted.keys()) {
            let known = std::mem::replace(known, trusted.keys().copied().collect());
            let is_past_grace = self.nodes[n].member().is_some_and(|m| m.entitlement.state > State::GracePeriod);
            if is_past_grace && !is_first_check && trusted.keys().any(|peer| !known.contains(peer)) {
                wrong.push((
                    "H1",
                    format!("n{} admits a new peer although its license's grace period has ended", n + 1),
                ));
            }
        }
        for (peer, key) in trusted {
            match self.node_of_peer(peer) {
                None => wrong.push(("H1", format!("n{} trusts {peer}, which does not exist", n + 1))),
                Some(other) if self.nodes[other].author.key.public() != key => {
                    wrong.push(("H1", format!("n{} stores the wrong key for n{}", n + 1, other + 1)));
                }
                Some(other) if self.checker.customer_of.get(&peer).copied() != own => {
                    wrong.push(("C1", format!("n{} trusts n{} of another customer", n + 1, other + 1)));
                }
                Some(_) => {}
            }
        }
        for (invariant, what) in wrong {
            self.violate(invariant, what);
        }
    }

    /// Checks G7: no message between peers exceeds the size limit.
    pub(in super::super) fn check_frame(&mut self, n: usize, bytes: usize) {
        if bytes > MESSAGE_MAX_BYTES {
            self.violate("G7", format!("n{} sends {bytes} bytes", n + 1));
        }
    }

    pub(in super::super) fn observe_crash(&mut self, n: usize) {
        self.checker.marks.remove(&n);
        let died_over_it = self.check_whole_transaction(n);
        if let Some(merge) = self.checker.merging.remove(&n).filter(|_| died_over_it) {
            self.check_torn_merge(n, &merge);
        }
    }

    pub(in super::super) fn observe_removal(&mut self, n: usize, peer: PeerId) {
        self.checker.removed.insert(peer, self.now);
        self.checker.knew.insert((n, peer));
        self.forget_membership(peer);
    }

    pub(in super::super) fn observe_left(&mut self, n: usize) {
        let own = self.nodes[n].id();
        self.checker.removed.insert(own, self.now);
        self.checker.left.insert(n);
        self.forget_membership(own);
    }

    pub(in super::super) fn observe_readmission(&mut self, _n: usize, peer: PeerId) {
        self.checker.readmitted.insert(peer, self.now);
    }

    /// Checks R4 when node `n` admits a peer: only an operator can bring back a removed peer.
    pub(in super::super) fn observe_accept(&mut self, n: usize, peer: PeerId, readmitted: bool, by_operator: bool) {
        if by_operator {
            // An addition that was requested before a removal and completed after it counts as the later of the two.
            self.observe_readmission(n, peer);
        }
        if readmitted && !by_operator {
            self.violate("R4", format!("n{} readmits {} and no operator asked", n + 1, self.peer_name(peer)));
        }
        let removed = self.checker.removed.get(&peer);
        let readmission = self.checker.readmitted.get(&peer);
        let was_known = self.checker.knew.contains(&(n, peer));
        if was_known && removed.is_some_and(|at| readmission.is_none_or(|back| back < at)) {
            self.violate("R4", format!("n{} trusts {} again, and no operator asked", n + 1, self.peer_name(peer)));
        }
        self.observe_membership(n, peer);
    }
}
