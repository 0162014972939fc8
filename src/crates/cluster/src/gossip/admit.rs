//! Which records come in: judged by owner, key and signature before they touch the index.

use super::{
    Event, Gossip,
    index::{Entry, Load},
    revocation::{RevocationStatus, is_about_its_id},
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

/// Records of one owner, tombstones included. A member that goes over it is cut off there, and only its own records suffer.
const PER_OWNER_MAX: Load = Load { records: 65_536, bytes: 64 * 1024 * 1024 };
/// The same for an owner that was removed: revocations, and services if it left by itself, deleted ones included.
const PER_REMOVED_OWNER_MAX: Load = Load { records: 8192, ..PER_OWNER_MAX };
/// Records of all owners that are not trusted: revocations that outlive who issued them, and services of those who left.
const LEFT_BEHIND_MAX: Load = Load { records: 131_072, bytes: 128 * 1024 * 1024 };
/// Owners in all; beyond them only trusted peers get in.
const OWNERS_MAX: usize = 16_384;
/// Peers remembered as discovered; a peer beyond them is announced again whenever its record passes by.
const DISCOVERED_MAX_PEERS: usize = 1024;

/// Why a record is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    Malformed,
    Oversize,
    BadSignature,
    /// No handshake with the owner yet; normal while a cluster grows.
    UntrustedOwner,
    RevokedOwner,
    OverOwnerLimit,
    /// A tombstone that its owner has let go.
    Stale,
    /// The owner or the sender gives more in a time than is taken.
    OverQuota,
}

/// Counters of this process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Drops {
    refused: BTreeMap<Refusal, u64>,
    /// Not refused: two contents under one version, of which the larger hash won.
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

/// Whose signature counts for a record.
enum Authority {
    Key(PublicKey),
    /// Any of these: the owner is removed and only its revocations, or its listed services, remain.
    AnyOf(Vec<PublicKey>),
    /// The owner is not trusted; its `peer` record is worth a discovery.
    Stranger,
    Revoked,
}

impl Gossip {
    /// Takes in what verifies and queues the events; gives the number of records refused and the keys that were new.
    pub(super) fn absorb(&mut self, from: PeerId, records: &Records, now: Mono) -> (u32, Vec<RecordKey>) {
        let refused_before = self.drops.all_refused();
        self.drops.count(Refusal::Malformed, records.unreadable.into());
        // Revocations first: what they void then never counts as news.
        let (revoking, others): (Vec<_>, Vec<_>) =
            records.list.iter().partition(|r| Registry::of(&r.key.kind) == Registry::Revocations);
        let mut keys = self.admit_all(from, &revoking);
        if !keys.is_empty() {
            self.settle_revocations(&keys, now);
        }
        keys.extend(self.admit_all(from, &others));
        self.meet_readmitted(&keys);
        self.index.settle_digests();
        (u32::try_from(self.drops.all_refused() - refused_before).unwrap_or(u32::MAX), keys)
    }

    fn admit_all(&mut self, from: PeerId, records: &[&Arc<Record>]) -> Vec<RecordKey> {
        let mut merged = Vec::new();
        for record in records {
            match self.admit(from, record) {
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
        self.let_go(&keys);
        self.events.extend(vouchers);
        keys
    }

    /// Says whether the record was news. A head that is not above the held one is never verified again.
    fn admit(&mut self, from: PeerId, record: &Arc<Record>) -> Result<bool, Refusal> {
        if record.version > VERSION_MAX {
            return Err(Refusal::Malformed);
        }
        // Most of what a large cluster pushes comes several times.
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
        let authority = self.authority(&record.key, record);
        if held.is_none() && self.has_gone(record) {
            self.walks.decline(&record.key, entry.head);
            return Err(Refusal::Stale);
        }
        if !self.quotas.has_room(from, owner, entry.wire_bytes, self.now) {
            return Err(Refusal::OverQuota);
        }
        let signers = match authority {
            Authority::Key(key) => vec![key],
            Authority::AnyOf(keys) => {
                self.charge_stranger(from)?;
                keys
            }
            Authority::Revoked => {
                self.walks.decline(&record.key, entry.head);
                return Err(Refusal::RevokedOwner);
            }
            Authority::Stranger => {
                self.walks.decline(&record.key, entry.head);
                return self.meet_stranger(from, &entry).map(|()| false);
            }
        };
        self.verify(from, record, &signers)?;
        if owner == self.local.peer_id {
            if record.version > self.own_version {
                self.own_version = record.version;
                self.events.push_back(Event::AdoptOwnVersion(record.version));
            }
            if self.wrote_later(record) {
                self.events.push_back(Event::WriteAnew(record.key.clone()));
                return Ok(false);
            }
        } else {
            let load = entry.load();
            let more = self.index.get(&record.key).map_or(load, |held| load.without(held.load()));
            if !self.has_room_for(owner, more) {
                self.walks.decline(&record.key, entry.head);
                return Err(Refusal::OverOwnerLimit);
            }
            self.quotas.charge(owner, entry.wire_bytes, self.now);
            if !self.links.contains_key(&owner) {
                self.left_behind = self.left_behind.with(more);
            }
        }
        self.drops.equivocations += u64::from(held.is_some_and(|h| is_equivocation(h, entry.head)));
        let is_taken = self.index.offer(entry);
        self.taken += u64::from(is_taken);
        Ok(is_taken)
    }

    /// An own record came back from a lost database: whether this start wrote a later state of it. Once a record, or two
    /// copies of an identity would outdo each other for ever.
    fn wrote_later(&mut self, back: &Record) -> bool {
        let is_other = self.record(&back.key).is_some_and(|held| !held.deleted && held.body != back.body);
        let has_insisted = self.written.get_mut(&back.key).filter(|_| is_other);
        has_insisted.is_some_and(|has_insisted| !std::mem::replace(has_insisted, true))
    }

    fn verify(&mut self, sender: PeerId, record: &Record, signers: &[PublicKey]) -> Result<(), Refusal> {
        if signers.iter().any(|key| record.verify(key).is_ok()) {
            return Ok(());
        }
        self.quotas.charge_forgery(sender, self.now);
        Err(Refusal::BadSignature)
    }

    /// Anybody can sign for owners that nobody trusts, so what they cost is charged to who brings their records.
    fn charge_stranger(&mut self, sender: PeerId) -> Result<(), Refusal> {
        if self.quotas.charge_stranger(sender, self.now) { Ok(()) } else { Err(Refusal::OverQuota) }
    }

    /// A tombstone in the place of a record always has room.
    fn has_room_for(&self, owner: PeerId, more: Load) -> bool {
        let held = self.index.owned(owner);
        if self.links.contains_key(&owner) {
            return held.has_room(more, PER_OWNER_MAX);
        }
        let is_known = held.records > 0 || self.index.owner_count() < OWNERS_MAX;
        is_known && held.has_room(more, PER_REMOVED_OWNER_MAX) && self.left_behind.has_room(more, LEFT_BEHIND_MAX)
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
            (RevocationStatus::Clear, None) => match farewell_key(record) {
                Some(own) => Authority::AnyOf(vec![own]),
                None => Authority::Stranger,
            },
            (standing, _) if standing.keeps(&key.kind) => {
                let mut keys: Vec<_> = self.revocations.keys_of(key.owner).copied().collect();
                keys.extend(held);
                Authority::AnyOf(keys)
            }
            _ => Authority::Revoked,
        }
    }

    /// The keys of `by`, who deletes a service of a peer that has left (cluster.md §5); none where it may not.
    fn keys_for_tombstone(&self, record: &Record, by: PeerId) -> Vec<PublicKey> {
        let left = self.revocations.left_at(record.key.owner).is_some_and(|version| record.version <= version);
        if !left || record.key.kind != kind::SERVICE {
            return Vec::new();
        }
        let local = (by == self.local.peer_id).then_some(self.local.public_key);
        let held = self.links.get(&by).map(|link| link.key);
        // A signer that was removed later: its deletions stay deletions.
        local.into_iter().chain(held).chain(self.revocations.keys_of(by).copied()).collect()
    }

    /// A self-signed `peer` record of an owner that is not trusted gives endpoints, and nothing else.
    fn meet_stranger(&mut self, sender: PeerId, entry: &Entry) -> Result<(), Refusal> {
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
        self.charge_stranger(sender)?;
        self.verify(sender, record, &[body.public_key])?;
        if self.discovered.len() < DISCOVERED_MAX_PEERS || self.discovered.contains_key(&peer) {
            self.discovered.insert(peer, entry.head);
        }
        self.events.push_back(Event::Moved(peer, body.endpoints.into_iter().take(ENDPOINTS_MAX).collect()));
        Ok(())
    }

    /// What a trusted peer's voucher tells of a peer that is not trusted yet.
    fn vouched(&self, record: &Record) -> Option<Event> {
        if record.key.kind != kind::VOUCHER || record.deleted {
            return None;
        }
        let issuer_key = &self.links.get(&record.key.owner)?.key;
        let voucher: Voucher = record.body_as().ok()?;
        let subject = voucher.subject_peer_id;
        let is_news = subject != self.local.peer_id && !self.links.contains_key(&subject);
        let is_clear = self.revocations.standing(subject, Some(&voucher.subject_public_key)) == RevocationStatus::Clear;
        let is_genuine =
            voucher.issuer_peer_id == record.key.owner && voucher.transcript().verify(issuer_key, &voucher.signature);
        (is_news && is_clear && is_genuine).then(|| Event::Vouched(Box::new(voucher)))
    }

    /// Vouchers for peers that these readmissions take back may have come before them, and told of nobody then.
    fn meet_readmitted(&mut self, keys: &[RecordKey]) {
        let readmitted: BTreeSet<&str> =
            keys.iter().filter(|key| key.kind == kind::READMISSION).map(|key| key.id.as_str()).collect();
        if !readmitted.is_empty() {
            self.meet_vouched(|voucher| readmitted.contains(voucher.id.as_str()));
        }
    }

    /// Reads vouchers that are held already once more: whom they introduce may be worth a handshake now.
    pub(super) fn meet_vouched(&mut self, is_meant: impl Fn(&RecordKey) -> bool) {
        let held = self.index.of_registry(Registry::Peers).map(|entry| &entry.record);
        let vouchers = held.filter(|r| r.key.kind == kind::VOUCHER && is_meant(&r.key));
        let met: Vec<_> = vouchers.filter_map(|record| self.vouched(record)).collect();
        self.events.extend(met);
    }

    /// After records of revocations and readmissions were taken: trust ends, and what the removed peer owned is void.
    pub(super) fn settle_revocations(&mut self, taken: &[RecordKey], now: Mono) {
        for entry in taken.iter().filter_map(|key| self.index.get(key)) {
            self.revocations.take(&entry.record);
        }
        self.revocations.validate();
        self.walks.reconsider();
        let mut revoked = BTreeSet::new();
        for link in self.links.values() {
            if self.revocations.standing(link.peer(), Some(&link.key)) != RevocationStatus::Clear {
                revoked.insert(link.peer());
            }
        }
        for (owner, owned) in self.index.owners() {
            if owner != self.local.peer_id
                && owned.records > 0
                && self.revocations.standing(owner, None) != RevocationStatus::Clear
            {
                revoked.insert(owner);
            }
        }
        let mut void = self.index.keys_of_owners(&revoked);
        void.retain(|key| !self.standing_of(key.owner).keeps(&key.kind));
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
        self.settle_local_standing(now);
        self.count_left_behind();
        self.index.settle_digests();
    }

    /// Anew whenever trust begins or ends.
    pub(super) fn count_left_behind(&mut self) {
        let local = self.local.peer_id;
        let untrusted = self.index.owners().filter(|(owner, _)| *owner != local && !self.links.contains_key(owner));
        self.left_behind = untrusted.map(|(_, owned)| owned).fold(Load::default(), Load::with);
    }

    pub(super) fn standing_of(&self, peer: PeerId) -> RevocationStatus {
        self.revocations.standing(peer, self.links.get(&peer).map(|link| &link.key))
    }

    /// What a peer owns in which trust has ended though nobody removed it: nobody else takes it from here. Revocations
    /// stay, and what a peer owned before it left by itself.
    pub(super) fn forget_stranger(&mut self, owner: PeerId) {
        let is_removed = self.locally_revoked || self.revocations.standing(owner, None) != RevocationStatus::Clear;
        if is_removed || self.revocations.left_at(owner).is_some() {
            return;
        }
        let mut keys = self.index.keys_of_owners(&BTreeSet::from([owner]));
        keys.retain(|key| Registry::of(&key.kind) != Registry::Revocations);
        let entries = keys.into_iter().filter_map(|key| self.index.remove(&key));
        let gone: Vec<_> = entries.map(|entry| (entry.record.key.clone(), entry.head.version)).collect();
        if !gone.is_empty() {
            self.events.push_back(Event::Forgotten(gone));
        }
        self.index.settle_digests();
    }

    /// A peer that learns of its own revocation stays a cluster of one. A later handshake may give it peers again.
    fn settle_local_standing(&mut self, now: Mono) {
        let standing = self.revocations.standing(self.local.peer_id, Some(&self.local.public_key));
        let newly = standing != RevocationStatus::Clear && !self.locally_revoked;
        self.locally_revoked = standing != RevocationStatus::Clear;
        if newly {
            self.now = now;
            let peers: Vec<_> = self.links.keys().collect();
            peers.into_iter().for_each(|peer| {
                self.unlink(peer);
            });
            self.withheld.clear();
            self.events.push_back(Event::Revoked { peer: self.local.peer_id, void: Vec::new() });
        }
    }
}

/// A live record without a body would have the head of a tombstone; a revocation has no tombstone.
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

/// The key in a peer's revocation of itself: it holds for peers that never met the one that left.
fn farewell_key(record: &Record) -> Option<PublicKey> {
    let body: RevocationBody = (record.key.kind == kind::REVOCATION).then(|| record.body_as().ok())??;
    body.public_key.filter(|_| body.peer_id == Some(record.key.owner))
}
