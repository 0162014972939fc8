//! Computes which peers are revoked (cluster.md §8). The result depends only on the stored records, so all peers with
//! the same records agree on it. So do the gossip state machine and the database within one agent.

use super::index::Entry;
use arctic_core::{
    model::{PeerId, PublicKey},
    wire::record::{AnsweredRevocation, ReadmissionBody, Record, RecordKey, RevocationBody, RevocationReason, kind},
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, PartialEq, Eq)]
struct Revocation {
    this: AnsweredRevocation,
    subject: PeerId,
    key: PublicKey,
    reason: RevocationReason,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Readmission {
    body: ReadmissionBody,
    /// Whether this readmission, a record that cancels a peer's revocations, is in effect. It has no effect while the
    /// peer that issued it is revoked, because a removed peer cannot readmit anyone.
    valid: bool,
}

/// A map of revocations or readmissions, keyed by the peer that each is about, and then by the peer that issued it.
type BySubject<T> = BTreeMap<PeerId, BTreeMap<PeerId, T>>;

/// All revocations of peers, and the readmissions that cancel them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revocations {
    revocations: BySubject<Revocation>,
    /// An index of the revocations as (revoked key, revoked peer, issuer).
    by_key: BTreeSet<(PublicKey, PeerId, PeerId)>,
    readmissions: BySubject<Readmission>,
}

/// Whether a peer is revoked, and if so, whether it was removed or left voluntarily.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevocationStatus {
    Clear,
    /// The peer left voluntarily and nobody removed it. Its services stay listed until an operator deletes them.
    Left,
    Revoked,
}

impl RevocationStatus {
    /// Returns whether records of this kind stay stored when their owner has this revocation status. Revocations stay
    /// even after their issuer is revoked, so if two peers revoke each other, both are revoked.
    pub fn keeps(self, record_kind: &str) -> bool {
        match self {
            RevocationStatus::Clear => true,
            RevocationStatus::Left => matches!(record_kind, kind::REVOCATION | kind::SERVICE | kind::FLOOR),
            RevocationStatus::Revoked => record_kind == kind::REVOCATION,
        }
    }
}

impl Revocations {
    /// Collects the peer revocations and readmissions among `records`, and ignores all other records.
    pub fn of<'a>(records: impl IntoIterator<Item = &'a Record>) -> Self {
        let mut all = Self::default();
        records.into_iter().for_each(|record| all.take(record));
        all.validate();
        all
    }

    /// Collects the revocations whose issuers have revoked each other, and any others that those issuers wrote. A member that
    /// joins later never meets these issuers, so it takes their keys from the revocations, as it does for a peer that has left.
    pub(super) fn mutual<'a>(records: impl Iterator<Item = &'a Record>) -> Self {
        let mut all = Self::of(records);
        loop {
            let revoked: BTreeSet<PeerId> = all.revocations.keys().copied().collect();
            all.by_key.retain(|(_, subject, issuer)| issuer != subject && revoked.contains(issuer));
            all.revocations.retain(|subject, by| {
                by.retain(|issuer, _| issuer != subject && revoked.contains(issuer));
                !by.is_empty()
            });
            if all.revocations.len() == revoked.len() {
                return all;
            }
        }
    }

    /// Adds a revocation or readmission record, and replaces any earlier record of the same kind from the same issuer
    /// about the same peer. Call [`Self::validate`] afterwards.
    pub(super) fn take(&mut self, record: &Record) {
        let issuer = record.key.owner;
        if let Ok(RevocationBody { peer_id: Some(subject), public_key: Some(key), reason, .. }) = record.body_as()
            && record.key.kind == kind::REVOCATION
        {
            let this = AnsweredRevocation { issuer, version: record.version };
            let taken = Revocation { this, subject, key, reason };
            let before = self.revocations.entry(subject).or_default().insert(issuer, taken);
            if let Some(before) = before {
                self.by_key.remove(&(before.key, subject, issuer));
            }
            self.by_key.insert((key, subject, issuer));
        } else if let Ok(body) = record.body_as::<ReadmissionBody>()
            && record.key.kind == kind::READMISSION
        {
            self.readmissions.entry(body.peer_id).or_default().insert(issuer, Readmission { body, valid: false });
        }
    }

    /// Removes all readmissions (records that cancel revocations) that the peer `issuer` wrote.
    pub(super) fn void_readmissions(&mut self, issuer: PeerId) {
        self.readmissions.retain(|_, by| {
            by.remove(&issuer);
            !by.is_empty()
        });
    }

    /// Computes which readmissions (records that cancel revocations) are valid. A readmission is valid only if its
    /// issuer is not revoked, which can itself depend on another readmission. All start as invalid, and are made valid
    /// one issuer at a time until nothing changes.
    pub(super) fn validate(&mut self) {
        let mut open = BTreeMap::<PeerId, Vec<PeerId>>::new();
        for (subject, by) in &mut self.readmissions {
            for (issuer, readmission) in by {
                readmission.valid = false;
                open.entry(*issuer).or_default().push(*subject);
            }
        }
        let mut next: Vec<_> = open.keys().copied().collect();
        while let Some(issuer) = next.pop() {
            if !open.contains_key(&issuer) || self.standing(issuer, None) != RevocationStatus::Clear {
                continue;
            }
            for subject in open.remove(&issuer).into_iter().flatten() {
                if let Some(readmission) = self.readmissions.get_mut(&subject).and_then(|by| by.get_mut(&issuer)) {
                    readmission.valid = true;
                }
                next.push(subject);
            }
        }
    }

    fn about_id(&self, id: PeerId) -> impl Iterator<Item = &Revocation> {
        self.revocations.get(&id).into_iter().flat_map(BTreeMap::values)
    }

    fn about_key(&self, key: &PublicKey) -> impl Iterator<Item = &Revocation> {
        let first = PeerId::from_bytes([0; 16]);
        let named = self.by_key.range((*key, first, first)..).take_while(|(named, ..)| *named == *key);
        named.filter_map(|(_, subject, issuer)| self.revocations.get(subject)?.get(issuer))
    }

    /// Returns the revocation status of peer `id`. If `key` is given, revocations of that key count too.
    pub fn standing(&self, id: PeerId, key: Option<&PublicKey>) -> RevocationStatus {
        let by_key = key.into_iter().flat_map(|key| self.about_key(key));
        let mut standing = RevocationStatus::Clear;
        for revocation in self.about_id(id).chain(by_key) {
            if self.is_answered(revocation, id, key) {
                continue;
            }
            if revocation.reason != RevocationReason::Deactivated || revocation.this.issuer != id {
                return RevocationStatus::Revoked;
            }
            standing = RevocationStatus::Left;
        }
        standing
    }

    /// Returns every revocation of this peer id or public key, including those already cancelled. A new readmission
    /// must list them all, because it replaces its issuer's earlier readmission.
    pub fn against(&self, id: PeerId, key: &PublicKey) -> Vec<AnsweredRevocation> {
        let others = self.about_key(key).filter(|r| r.subject != id);
        self.about_id(id).chain(others).map(|r| r.this.clone()).collect()
    }

    /// Returns the revocations of peer `id` that the readmission by `issuer` lists.
    pub(crate) fn answered_by(&self, issuer: PeerId, id: PeerId) -> &[AnsweredRevocation] {
        self.readmissions.get(&id).and_then(|by| by.get(&issuer)).map_or(&[], |r| &r.body.answers)
    }

    /// Returns the id and key of every peer that a revocation names, even if the peer was readmitted.
    pub fn subjects(&self) -> impl Iterator<Item = (PeerId, PublicKey)> {
        self.revocations.values().flat_map(BTreeMap::values).map(|r| (r.subject, r.key))
    }

    fn is_answered(&self, revocation: &Revocation, id: PeerId, key: Option<&PublicKey>) -> bool {
        self.readmissions.get(&id).into_iter().flatten().any(|(issuer, r)| {
            r.valid
                && *issuer != id
                && r.body.public_key == *key.unwrap_or(&revocation.key)
                && r.body.answers.contains(&revocation.this)
        })
    }

    /// Returns the version of the revocation with which peer `id` left the cluster voluntarily, even if it was
    /// readmitted since. Everything that the peer wrote before leaving has a lower version.
    pub fn left_at(&self, id: PeerId) -> Option<u64> {
        let own = self.revocations.get(&id).and_then(|by| by.get(&id));
        own.filter(|r| r.reason == RevocationReason::Deactivated).map(|r| r.this.version)
    }

    /// Returns the public keys that revocations list for peer `id`. The remaining records of a revoked owner are
    /// verified with these keys.
    pub(crate) fn keys_of(&self, id: PeerId) -> impl Iterator<Item = &PublicKey> {
        self.about_id(id).map(|r| &r.key)
    }
}

/// Returns whether the body of a revocation or readmission names the same peer or credential as the record's id.
/// Without this check, an issuer could undo a revocation by overwriting the record with a newer version about another
/// peer.
pub(super) fn is_about_its_id(key: &RecordKey, entry: &Entry) -> bool {
    if key.kind == kind::READMISSION {
        return entry.record.body_as::<ReadmissionBody>().is_ok_and(|body| body.peer_id.to_string() == key.id);
    }
    entry.record.body_as::<RevocationBody>().is_ok_and(|body| match (body.peer_id, body.public_key, body.client_id) {
        // A peer can revoke itself only by leaving. Otherwise the stored records would depend on their arrival order.
        (Some(peer), Some(_), None) if peer == key.owner && body.reason != RevocationReason::Deactivated => false,
        (Some(peer), Some(_), None) => peer.to_string() == key.id,
        (None, None, Some(client)) => client.to_string() == key.id,
        _ => false,
    })
}
