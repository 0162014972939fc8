//! Verifies the records that arrive through gossip. Each record's owner, key and signature are checked before the
//! record enters the in-memory index.

use super::{
    Event, Gossip,
    index::{Entry, Load},
    revocation::{RevocationStatus, Revocations, is_about_its_id},
    tombstones::floor_of,
};
use arctic_core::{
    model::{Mono, PeerId, PublicKey},
    wire::{
        gossip::{ENDPOINTS_MAX, Records, Registry, VERSION_MAX},
        record::{PeerBody, RECORD_MAX_BYTES, Record, RecordHead, RecordKey, RevocationBody, Voucher, kind},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The limit on the records and bytes stored for one owner, including tombstones. If a peer exceeds it, further records
/// of that peer are rejected, and other peers are unaffected.
const PER_OWNER_MAX: Load = Load { records: 65_536, bytes: 64 * 1024 * 1024 };
/// The limit on the records and bytes stored for a peer that is no longer in the cluster. Such a peer keeps its
/// revocations and, if it left voluntarily, its services and their tombstones.
const PER_REMOVED_OWNER_MAX: Load = Load { records: 8192, ..PER_OWNER_MAX };
/// The limit on the records and bytes stored for all untrusted owners together. These records are revocations whose
/// issuer is gone, and the services of peers that left.
const UNTRUSTED_LOAD_MAX: Load = Load { records: 131_072, bytes: 128 * 1024 * 1024 };
/// The limit on the number of distinct peers whose records gossip stores. Once it is reached, records of a further peer
/// are accepted only if that peer is trusted.
const OWNERS_MAX: usize = 16_384;
/// The limit on untrusted peers whose announced endpoints gossip remembers having reported, so as not to report them
/// twice. The endpoints of further peers are reported each time their `peer` record arrives.
const DISCOVERED_MAX_PEERS: usize = 1024;
/// The limit on revocations that gossip remembers after refusing them because their issuers are not trusted.
const ORPHANS_MAX: usize = 64;

/// The reason why a received record was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    Malformed,
    Oversize,
    BadSignature,
    /// The record was rejected because this agent has not completed a handshake with its owner yet. This is normal
    /// while a cluster grows.
    UntrustedOwner,
    RevokedOwner,
    OverOwnerLimit,
    /// The record was rejected because it is an old tombstone that its owner has already garbage-collected.
    Stale,
    /// The record's owner or sender has exceeded its rate limit.
    OverQuota,
    /// The record's signer or sender is a restricted member, which may not write or introduce such a record.
    NotPermitted,
}

/// Counts of rejected and conflicting records since this process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Drops {
    refused: BTreeMap<Refusal, u64>,
    /// The number of conflicts, in which two records had the same key and version but different bodies. A conflict is
    /// not a rejection: the body with the larger hash wins.
    pub equivocations: u64,
}

impl Drops {
    pub fn of(&self, refusal: Refusal) -> u64 {
        self.refused.get(&refusal).copied().unwrap_or(0)
    }

    pub(super) fn count(&mut self, refusal: Refusal, times: u64) {
        *self.refused.entry(refusal).or_default() += times;
    }

    fn all_refused(&self) -> u64 {
        self.refused.values().sum()
    }
}

/// The keys that may sign a given record.
enum Authority {
    Key(PublicKey),
    /// The record is valid if any one of these keys signed it. This applies to the remaining records of a removed or
    /// departed peer, and to the tombstones that other peers sign for a departed peer's services.
    AnyOf(Vec<PublicKey>),
    /// The record's owner is not trusted, so only its `peer` record is used, to discover the owner's endpoints.
    Untrusted,
    Revoked,
}

impl Gossip {
    /// Merges the received records that pass verification into the gossip index, and queues the resulting events.
    /// Returns the number of rejected records and the keys of the records that were new.
    pub(super) fn merge_received(&mut self, from: PeerId, records: &Records, now: Mono) -> (u32, Vec<RecordKey>) {
        let refused_before = self.drops.all_refused();
        self.drops.count(Refusal::Malformed, records.unreadable.into());
        // Revocations are merged first, so that the records they invalidate are never accepted as new.
        let (revoking, others): (Vec<_>, Vec<_>) =
            records.list.iter().partition(|r| Registry::of(&r.key.kind) == Registry::Revocations);
        let mut keys = self.admit_all(from, &revoking, &Revocations::default());
        if !revoking.is_empty() && !from.is_restricted() {
            keys.extend(self.admit_mutual(from));
        }
        if !keys.is_empty() {
            self.apply_revocations(&keys, now);
        }
        keys.extend(self.admit_all(from, &others, &Revocations::default()));
        self.recheck_readmitted_vouchers(&keys);
        self.index.refresh_digests();
        (u32::try_from(self.drops.all_refused() - refused_before).unwrap_or(u32::MAX), keys)
    }

    /// Accepts the revocations that were refused for an unknown issuer, if their issuers turn out to have revoked each other.
    fn admit_mutual(&mut self, from: PeerId) -> Vec<RecordKey> {
        let mutual = Revocations::mutual(self.orphans.iter().map(AsRef::as_ref));
        let due: Vec<_> = self.orphans.extract_if(.., |r| mutual.keys_of(r.key.owner).next().is_some()).collect();
        self.admit_all(from, &Vec::from_iter(&due), &mutual)
    }

    fn keep_orphan(&mut self, record: &Arc<Record>) {
        if record.key.kind == kind::REVOCATION && self.set_aside.iter().all(|entry| entry.record.key != record.key) {
            self.orphans.retain(|known| known.key != record.key);
            self.orphans.insert(0, record.clone());
            self.orphans.truncate(ORPHANS_MAX);
        }
    }

    fn admit_all(&mut self, from: PeerId, records: &[&Arc<Record>], mutual: &Revocations) -> Vec<RecordKey> {
        let mut merged = Vec::new();
        for record in records {
            match self.admit(from, record, mutual) {
                Ok(true) => merged.push(record.as_ref().clone()),
                Ok(false) => {}
                Err(refusal) => self.drops.count(refusal, 1),
            }
        }
        let keys: Vec<_> = merged.iter().map(|r| r.key.clone()).collect();
        let vouchers: Vec<_> = merged.iter().filter_map(|r| self.vouched(r)).collect();
        if !merged.is_empty() {
            self.events.push_back(Event::Merge(merged));
        }
        self.events.extend(self.index.collect_tombstones_if_needed(&keys));
        self.events.extend(vouchers);
        keys
    }

    /// Checks one record, stores it, and returns whether it was new. A record that is not newer than the stored version
    /// is skipped without verifying its signature.
    fn admit(&mut self, from: PeerId, record: &Arc<Record>, mutual: &Revocations) -> Result<bool, Refusal> {
        if record.version > VERSION_MAX {
            return Err(Refusal::Malformed);
        }
        // In a large cluster, most pushed records arrive several times.
        if self.index.get(&record.key).is_some_and(|held| held.record == *record) {
            return Ok(false);
        }
        let entry = Entry::new(record.clone()).ok_or(Refusal::Malformed)?;
        if entry.wire_bytes > RECORD_MAX_BYTES + arctic_core::wire::gossip::ENVELOPE_MAX_BYTES {
            return Err(Refusal::Oversize);
        }
        check_form(&entry)?;
        let held = self.index.head(&record.key);
        if !entry.head.is_news(held) {
            self.drops.equivocations += u64::from(held.is_some_and(|h| is_equivocation(h, entry.head)));
            return Ok(false);
        }
        let owner = record.key.owner;
        let authority = match self.authority(&record.key, record) {
            Authority::Untrusted if mutual.keys_of(owner).next().is_some() => {
                Authority::AnyOf(mutual.keys_of(owner).copied().collect())
            }
            authority => authority,
        };
        // A restricted member may not pass on records of non-members, because it could invent one that leaves and revokes others.
        let is_of_stranger = owner != from && !matches!(authority, Authority::Key(_));
        if (from.is_restricted() && is_of_stranger) || !record.is_permitted() {
            return Err(Refusal::NotPermitted);
        }
        if held.is_none() && self.index.is_below_floor(record) {
            self.comparisons.decline(&record.key, entry.head, None);
            return Err(Refusal::Stale);
        }
        if !self.quotas.has_capacity(from, owner, entry.wire_bytes, self.now) {
            return Err(Refusal::OverQuota);
        }
        let signers = match authority {
            Authority::Key(key) => vec![key],
            Authority::AnyOf(keys) => {
                self.quotas.charge_untrusted(from, self.now)?;
                keys
            }
            Authority::Revoked => {
                self.comparisons.decline(&record.key, entry.head, None);
                return Err(Refusal::RevokedOwner);
            }
            Authority::Untrusted => {
                self.comparisons.decline(&record.key, entry.head, (record.key.kind == kind::SERVICE).then_some(owner));
                self.keep_orphan(record);
                return self.discover_untrusted(from, &entry).map(|()| false);
            }
        };
        self.verify(from, record, &signers)?;
        if owner == self.local.peer_id {
            if record.version > self.own.version {
                self.own.version = record.version;
                self.events.push_back(Event::AdoptOwnVersion(record.version));
            }
            if self.own.should_rewrite(record, self.index.record(&record.key)) {
                self.events.push_back(Event::WriteAnew(record.key.clone()));
                return Ok(false);
            }
        } else {
            let load = entry.load();
            let more = self.index.get(&record.key).map_or(load, |held| load.without(held.load()));
            if !self.has_capacity_for(owner, more) {
                self.comparisons.decline(&record.key, entry.head, None);
                return Err(Refusal::OverOwnerLimit);
            }
            self.quotas.charge(owner, entry.wire_bytes, self.now);
            if !self.links.contains_key(&owner) {
                self.untrusted_load = self.untrusted_load.with(more);
            }
        }
        self.drops.equivocations += u64::from(held.is_some_and(|h| is_equivocation(h, entry.head)));
        let is_taken = self.index.offer(entry);
        self.taken += u64::from(is_taken);
        Ok(is_taken)
    }

    fn verify(&mut self, sender: PeerId, record: &Record, signers: &[PublicKey]) -> Result<(), Refusal> {
        if signers.iter().any(|key| record.verify(key).is_ok()) {
            return Ok(());
        }
        self.quotas.charge_forgery(sender, self.now);
        Err(Refusal::BadSignature)
    }

    /// Returns whether the storage limits allow `more` records and bytes for `owner`. A tombstone that replaces a
    /// record always fits.
    fn has_capacity_for(&self, owner: PeerId, more: Load) -> bool {
        let held = self.index.owned(owner);
        if self.links.contains_key(&owner) {
            return held.has_capacity(more, PER_OWNER_MAX);
        }
        let is_known = held.records > 0 || self.index.owner_count() < OWNERS_MAX;
        is_known
            && held.has_capacity(more, PER_REMOVED_OWNER_MAX)
            && self.untrusted_load.has_capacity(more, UNTRUSTED_LOAD_MAX)
    }

    fn authority(&self, key: &RecordKey, record: &Record) -> Authority {
        if let Some(by) = record.deleted_by() {
            return Authority::AnyOf(self.keys_for_tombstone(record, by));
        }
        if key.owner == self.local.peer_id {
            return Authority::Key(self.local.public_key);
        }
        let held = self.links.get(&key.owner).map(|link| link.key);
        match (self.revocations.standing(key.owner, held.as_ref()), held) {
            (RevocationStatus::Clear, Some(held)) => Authority::Key(held),
            (RevocationStatus::Clear, None) => match self_revocation_key(record) {
                Some(own) => Authority::AnyOf(vec![own]),
                None => Authority::Untrusted,
            },
            (standing, _) if standing.keeps(&key.kind) => {
                let mut keys: Vec<_> = self.revocations.keys_of(key.owner).copied().collect();
                keys.extend(held);
                Authority::AnyOf(keys)
            }
            _ => Authority::Revoked,
        }
    }

    /// Returns the public keys with which to verify a tombstone that peer `by` signed for a service of a departed peer
    /// (cluster.md §5). The list is empty if `by` is unknown or may not delete this record.
    fn keys_for_tombstone(&self, record: &Record, by: PeerId) -> Vec<PublicKey> {
        let left = self.revocations.left_at(record.key.owner).is_some_and(|version| record.version <= version);
        if !left || record.key.kind != kind::SERVICE {
            return Vec::new();
        }
        let local = (by == self.local.peer_id).then_some(self.local.public_key);
        let held = self.links.get(&by).map(|link| link.key);
        // Tombstones stay valid even if their signer was removed later.
        local.into_iter().chain(held).chain(self.revocations.keys_of(by).copied()).collect()
    }

    /// Emits a gossip event with the endpoints in the self-signed `peer` record of an untrusted peer. The record itself
    /// is not stored.
    fn discover_untrusted(&mut self, sender: PeerId, entry: &Entry) -> Result<(), Refusal> {
        let record = &entry.record;
        let peer = record.key.owner;
        let body = match record.body_as::<PeerBody>() {
            Ok(body) if record.key.kind == kind::PEER && record.key.id == peer.to_string() => body,
            _ => return Err(Refusal::UntrustedOwner),
        };
        if self.discovered.get(&peer).is_some_and(|seen| *seen >= entry.head) {
            return Ok(());
        }
        if self.revocations.standing(peer, Some(&body.public_key)) != RevocationStatus::Clear {
            return Err(Refusal::RevokedOwner);
        }
        self.quotas.charge_untrusted(sender, self.now)?;
        self.verify(sender, record, &[body.public_key])?;
        if self.discovered.len() < DISCOVERED_MAX_PEERS || self.discovered.contains_key(&peer) {
            self.discovered.insert(peer, entry.head);
        }
        self.events.push_back(Event::Moved(peer, body.endpoints.into_iter().take(ENDPOINTS_MAX).collect()));
        Ok(())
    }

    /// Returns the gossip event that proposes a handshake, if `record` is a trusted peer's valid voucher for a peer
    /// that is not trusted yet.
    fn vouched(&self, record: &Record) -> Option<Event> {
        if record.key.kind != kind::VOUCHER || record.deleted {
            return None;
        }
        let issuer_key = &self.links.get(&record.key.owner)?.key;
        let voucher: Voucher = record.body_as().ok()?;
        let subject = voucher.subject_peer_id;
        let is_unknown = subject != self.local.peer_id && !self.links.contains_key(&subject);
        let is_clear = self.revocations.standing(subject, Some(&voucher.subject_public_key)) == RevocationStatus::Clear;
        let is_genuine =
            voucher.issuer_peer_id == record.key.owner && voucher.transcript().verify(issuer_key, &voucher.signature);
        (is_unknown && is_clear && is_genuine).then(|| Event::Vouched(Box::new(voucher)))
    }

    /// Rechecks the stored vouchers for each removed peer that a readmission record among `keys` lets back into the
    /// cluster. Those vouchers were ignored while the peer was revoked.
    fn recheck_readmitted_vouchers(&mut self, keys: &[RecordKey]) {
        let readmitted: BTreeSet<&str> =
            keys.iter().filter(|key| key.kind == kind::READMISSION).map(|key| key.id.as_str()).collect();
        if !readmitted.is_empty() {
            self.recheck_vouchers(|voucher| readmitted.contains(voucher.id.as_str()));
        }
    }

    /// Rechecks the stored vouchers that the filter `is_meant` selects, because a handshake with the peers that they
    /// vouch for may be possible now.
    pub(super) fn recheck_vouchers(&mut self, is_meant: impl Fn(&RecordKey) -> bool) {
        let held = self.index.of_registry(Registry::Peers).map(|entry| &entry.record);
        let vouchers = held.filter(|r| r.key.kind == kind::VOUCHER && is_meant(&r.key));
        let met: Vec<_> = vouchers.filter_map(|record| self.vouched(record)).collect();
        self.events.extend(met);
    }

    /// Applies newly stored revocations and readmissions: ends trust in revoked peers and drops the records that they own.
    pub(super) fn apply_revocations(&mut self, taken: &[RecordKey], now: Mono) {
        for entry in taken.iter().filter_map(|key| self.index.get(key)) {
            self.revocations.take(&entry.record);
        }
        self.revocations.validate();
        self.restore_set_aside();
        self.comparisons.reconsider();
        let trusted =
            self.links.keys().copied().filter(|peer| self.revocation_status_of(*peer) != RevocationStatus::Clear);
        let owners = self.index.owners().filter(|(owner, owned)| *owner != self.local.peer_id && owned.records > 0);
        let is_revoked = |owner: &PeerId| self.revocations.standing(*owner, None) != RevocationStatus::Clear;
        let revoked: BTreeSet<PeerId> = trusted.chain(owners.map(|(owner, _)| owner).filter(is_revoked)).collect();
        let mut void = self.index.keys_of_owners(&revoked);
        void.retain(|key| !self.revocation_status_of(key.owner).keeps(&key.kind));
        for peer in revoked {
            let mine: Vec<_> = void.iter().filter(|key| key.owner == peer).cloned().collect();
            mine.iter().for_each(|key| drop(self.index.remove(key)));
            if mine.iter().any(|key| key.kind == kind::READMISSION) {
                self.revocations.void_readmissions(peer);
            }
            if self.unlink(peer) || !mine.is_empty() {
                self.events.push_back(Event::Revoked { peer, void: mine });
            }
        }
        self.check_local_revocation(now);
        self.await_former_peers(now);
        self.recount_untrusted_load();
        self.index.refresh_digests();
    }

    /// Recomputes the total size of the records of untrusted owners. Call it whenever a peer gains or loses trust.
    pub(super) fn recount_untrusted_load(&mut self) {
        let local = self.local.peer_id;
        let untrusted = self.index.owners().filter(|(owner, _)| *owner != local && !self.links.contains_key(owner));
        self.untrusted_load = untrusted.map(|(_, owned)| owned).fold(Load::default(), Load::with);
    }

    pub(super) fn revocation_status_of(&self, peer: PeerId) -> RevocationStatus {
        self.revocations.standing(peer, self.links.get(&peer).map(|link| &link.key))
    }

    /// Returns whether this agent would refuse the record only because it does not trust its owner.
    pub(super) fn needs_trust(&self, record: &Record) -> bool {
        matches!(self.authority(&record.key, record), Authority::Untrusted)
    }

    /// Drops all peers when this agent first learns that it was revoked, which leaves it a cluster of one. A later
    /// handshake can add peers again.
    fn check_local_revocation(&mut self, now: Mono) {
        let standing = self.revocations.standing(self.local.peer_id, Some(&self.local.public_key));
        let newly = standing != RevocationStatus::Clear && !self.locally_revoked;
        self.locally_revoked = standing != RevocationStatus::Clear;
        if newly {
            self.now = now;
            for peer in self.links.keys().copied().collect::<Vec<_>>() {
                self.unlink(peer);
            }
            self.withheld.clear();
            self.events.push_back(Event::Revoked { peer: self.local.peer_id, void: Vec::new() });
        }
    }
}

/// Rejects a malformed record. A live record must have a body, or it could not be told apart from a tombstone. A
/// revocation, readmission or `floor` record must have a valid body that matches the record's id.
fn check_form(entry: &Entry) -> Result<(), Refusal> {
    let record = &entry.record;
    let is_sound = record.deleted == record.body.is_null() || record.deleted_by().is_some();
    let is_meant = match record.key.kind.as_str() {
        kind::REVOCATION | kind::READMISSION => is_about_its_id(&record.key, entry),
        kind::FLOOR => floor_of(record).is_some(),
        _ => true,
    };
    if is_sound && is_meant { Ok(()) } else { Err(Refusal::Malformed) }
}

fn is_equivocation(held: RecordHead, offered: RecordHead) -> bool {
    held.version == offered.version && held.hash != offered.hash
}

/// Returns the public key in a peer's revocation of itself. Agents that never met the departed peer verify the record
/// with this key.
fn self_revocation_key(record: &Record) -> Option<PublicKey> {
    let body: RevocationBody = (record.key.kind == kind::REVOCATION).then(|| record.body_as().ok())??;
    body.public_key.filter(|_| body.peer_id == Some(record.key.owner))
}
