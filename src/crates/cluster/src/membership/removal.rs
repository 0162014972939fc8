//! Handles peers that leave the cluster or are removed from it (cluster.md §8).

use super::{Author, Ledger, LedgerView, Origin, PeerRow, Put, read_service, stored_options, write_service};
use crate::gossip::RevocationStatus;
use arctic_core::{
    model::{OrderBy, PeerId, PublicKey, ServiceId, ServiceRecord, UnixTime},
    wire::{
        gossip::{ENVELOPE_MAX_BYTES, RECORDS_MAX_BYTES, RECORDS_MAX_COUNT, Registry},
        record::{Deactivation, DepartureBody, Record, RecordKey, RevocationBody, RevocationReason, kind},
    },
};
use std::collections::BTreeSet;

/// The limit on the revocation records that an agent sends to a removed peer as evidence of its removal. It is also the
/// limit on such records that an agent accepts from one response.
const GROUNDS_MAX: usize = 8;

/// The records and announcement that a peer produces when it leaves the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Departure {
    pub announcement: Deactivation,
    /// The record in which a leaving peer revokes itself. It announces the departure to the other peers.
    pub revocation: Record,
    /// The records that a leaving peer sends in its last message: its revocation, then as many of its service records
    /// as fit. Live services come before tombstones, and newer records before older ones. The other peers keep listing
    /// these services, and cannot fetch them from this peer later.
    pub last_words: Vec<Record>,
}

/// Writes this peer's revocation of itself for `peers remove-self`. Returns `None` if the agent is not bootstrapped.
///
/// The caller must send the result to the other peers, and then clear the ledger except for the version counter, so
/// that everything this peer writes later has a higher version.
pub fn leave<L: Ledger>(ledger: &L, author: &Author, now: UnixTime) -> Result<Option<Departure>, L::Error> {
    let Some(cluster) = ledger.cluster()? else { return Ok(None) };
    let version = ledger.own_version()? + 1;
    let announcement = Deactivation::sign(&author.key, author.peer_id, cluster.cluster_id, version, now);
    let revocation = RevocationBody {
        peer_id: Some(author.peer_id),
        public_key: Some(author.key.public()),
        client_id: None,
        reason: RevocationReason::Deactivated,
        revoked_at: now,
    };
    let body = DepartureBody { revocation, announcement: announcement.clone() };
    let revocation = ledger.put_own(author, kind::REVOCATION, &author.peer_id.to_string(), &body)?;
    let last_words = last_words(ledger.records_of(kind::SERVICE)?, &revocation);
    Ok(Some(Departure { announcement, revocation, last_words }))
}

fn last_words(mut services: Vec<Record>, revocation: &Record) -> Vec<Record> {
    services.retain(|record| record.key.owner == revocation.key.owner);
    services.order_by_key(|record| (record.deleted, std::cmp::Reverse(record.version)));
    let mut bytes = 0;
    let fits = |record: &Record| {
        bytes += record.body.to_string().len() + ENVELOPE_MAX_BYTES;
        bytes <= RECORDS_MAX_BYTES
    };
    let services = services.into_iter().take(RECORDS_MAX_COUNT - 1).take_while(fits);
    std::iter::once(revocation.clone()).chain(services).collect()
}

/// Deletes a service of a departed peer at an operator's request. Returns `None` if there is no such service.
pub fn delete_service_of_departed<L: Ledger>(
    ledger: &L,
    author: &Author,
    owner: PeerId,
    id: ServiceId,
) -> Result<Option<Record>, L::Error> {
    let key = RecordKey { kind: kind::SERVICE.into(), id: id.to_string(), owner };
    let Some(live) = ledger.record(&key)?.filter(|record| !record.deleted) else { return Ok(None) };
    if ledger.revocations()?.left_at(owner).is_none_or(|left_at| live.version >= left_at) {
        return Ok(None);
    }
    let tombstone = Record::sign_tombstone_of_another(&author.key, author.peer_id, key, live.version + 1)?;
    ledger.put_record(&tombstone, Origin::Written)?;
    Ok(Some(tombstone))
}

/// Revokes a remote peer for `peers delete` and stops trusting it immediately. Returns `None` if the peer is unknown.
pub fn remove_peer<L: Ledger>(
    ledger: &L,
    author: &Author,
    peer: PeerId,
    now: UnixTime,
) -> Result<Option<Record>, L::Error> {
    let Some(row) = ledger.peer(peer)?.filter(|_| peer != author.peer_id) else { return Ok(None) };
    let body = RevocationBody {
        peer_id: Some(peer),
        public_key: Some(row.public_key),
        client_id: None,
        reason: RevocationReason::Deleted,
        revoked_at: now,
    };
    let revocation = ledger.put_own(author, kind::REVOCATION, &peer.to_string(), &body)?;
    drop_target(ledger, author, peer, RevocationStatus::Revoked)?;
    withdraw_voucher(ledger, author, peer)?;
    ledger.forget_peer(peer)?;
    Ok(Some(revocation))
}

/// Stops trusting a peer that does not trust this agent, and returns whether it was trusted. It withdraws this agent's
/// voucher for the peer and keeps the peer's key. The peer's records are dropped, except revocations, because no other
/// peer would accept them from this agent.
///
/// No records are dropped if the peer was removed or left, or if this agent was removed, because the rules for removals
/// apply instead. The gossip state machine follows the same rule
/// (`Gossip::handle_trust`).
pub fn withdraw_trust<L: Ledger>(ledger: &L, author: &Author, peer: PeerId) -> Result<bool, L::Error> {
    let Some(row) = ledger.peer(peer)?.filter(|row| row.trusted) else { return Ok(false) };
    ledger.put_peer(&PeerRow { trusted: false, ..row })?;
    let revocations = ledger.revocations()?;
    let is_clear = |id, key: Option<&PublicKey>| revocations.standing(id, key) == RevocationStatus::Clear;
    let is_stranger = is_clear(peer, None) && revocations.left_at(peer).is_none();
    if is_stranger && is_clear(author.peer_id, Some(&author.key.public())) {
        let owned = ledger.records_since(peer, 0)?.into_iter().map(|record| record.key);
        let is_dropped = |key: &RecordKey| Registry::of(&key.kind) != Registry::Revocations;
        owned.filter(is_dropped).try_for_each(|key| ledger.forget_record(&key))?;
    }
    withdraw_voucher(ledger, author, peer)?;
    Ok(true)
}

/// Deletes this agent's voucher for `peer`. This is postponed while peers reject this agent as a duplicate identity.
fn withdraw_voucher<L: Ledger>(ledger: &L, author: &Author, peer: PeerId) -> Result<(), L::Error> {
    let voucher = RecordKey { kind: kind::VOUCHER.into(), id: peer.to_string(), owner: author.peer_id };
    if !ledger.is_contested()? && ledger.record(&voucher)?.is_some_and(|held| !held.deleted) {
        ledger.delete_own(author, kind::VOUCHER, &voucher.id)?;
    }
    Ok(())
}

/// Deletes this agent's vouchers for all known peers that are no longer trusted.
pub(super) fn withdraw_idle_vouchers<L: Ledger>(ledger: &L, author: &Author) -> Result<(), L::Error> {
    let known = ledger.peers()?;
    known.iter().filter(|row| !row.trusted).try_for_each(|row| withdraw_voucher(ledger, author, row.peer_id))
}

/// Applies a revocation: stops trusting `peer` and deletes the records that gossip lists in `void`. Returns whether the
/// peer was known.
///
/// The peer is removed from the targets of this agent's services. A service without another target is deleted, or stays
/// listed if the peer left voluntarily. If `peer` is this agent, it forgets all other peers.
pub(crate) fn peer_was_revoked<L: Ledger>(
    ledger: &L,
    author: &Author,
    peer: PeerId,
    void: &[RecordKey],
) -> Result<bool, L::Error> {
    let row = ledger.peer(peer)?;
    if peer == author.peer_id {
        let others = ledger.peers()?.into_iter().map(|p| p.peer_id).filter(|id| *id != peer);
        void.iter().try_for_each(|key| ledger.forget_record(key))?;
        others.into_iter().try_for_each(|id| ledger.forget_peer(id))?;
        return Ok(true);
    }
    // An operator may have readmitted the peer since the gossip event was emitted.
    let key = row.as_ref().map(|row| row.public_key);
    let standing = ledger.revocations()?.standing(peer, key.as_ref());
    if standing == RevocationStatus::Clear {
        return Ok(false);
    }
    void.iter().try_for_each(|key| ledger.forget_record(key))?;
    drop_target(ledger, author, peer, standing)?;
    withdraw_voucher(ledger, author, peer)?;
    ledger.forget_peer(peer)?;
    Ok(row.is_some())
}

/// Removes a departed or removed peer from the targets of this agent's services. If the peer was removed, services without
/// another target are deleted. An automatic one that fails closed is kept until its networks become held networks, so nothing
/// leaks.
fn drop_target<L: Ledger>(
    ledger: &L,
    author: &Author,
    target: PeerId,
    standing: RevocationStatus,
) -> Result<(), L::Error> {
    if ledger.is_contested()? || ledger.is_behind()? {
        // `resume_writing` does this later, when the stored services are known to be current.
        return Ok(());
    }
    for service in ledger.services()? {
        if service.body.source_peer_id != author.peer_id || !service.body.targets().any(|peer| peer == target) {
            continue;
        }
        let id = service.id.to_string();
        let is_kept = service.body.automatic && service.body.fail_closed;
        match service.body.without_target(target) {
            // A peer may have a newer version, so `drop_removed_targets` rewrites it later. Only trusted targets get traffic.
            Some(body) if !body.automatic && ledger.recovered(author.peer_id)?.contains(&id) => {}
            Some(body) => {
                let options = stored_options(ledger, author.peer_id, service.id)?;
                write_service(ledger, author, ServiceRecord::new(service.id, body, options))?;
            }
            None if standing == RevocationStatus::Revoked && !is_kept => {
                drop(ledger.delete_own(author, kind::SERVICE, &id)?)
            }
            None => {}
        }
    }
    Ok(())
}

/// Cleans up after removed or departed peers that `records` refer to: drops them as target peers of this agent's
/// services, withdraws this agent's vouchers for them, and forgets them.
///
/// This is needed because services and vouchers from a lost database can return after the removal is already known.
/// Trusted peers are left to [`peer_was_revoked`]; the gossip state machine emits no event for an untrusted peer.
pub(super) fn clean_up_after_removed<L: Ledger>(
    ledger: &L,
    author: &Author,
    records: &[Record],
) -> Result<(), L::Error> {
    let mut subjects: BTreeSet<PeerId> =
        records.iter().flat_map(|record| referenced_peers(record, author.peer_id)).collect();
    subjects.remove(&author.peer_id);
    if subjects.is_empty() {
        return Ok(());
    }
    let revocations = ledger.revocations()?;
    for subject in subjects {
        let standing = revocations.standing(subject, None);
        if standing != RevocationStatus::Clear && !ledger.peer(subject)?.is_some_and(|row| row.trusted) {
            drop_target(ledger, author, subject, standing)?;
            withdraw_voucher(ledger, author, subject)?;
            ledger.forget_peer(subject)?;
        }
    }
    Ok(())
}

/// Returns the peers that a record refers to: the target peers of one of this peer's services, or the peer that a
/// revocation or one of this peer's vouchers names.
fn referenced_peers(record: &Record, own: PeerId) -> Vec<PeerId> {
    match (record.key.kind.as_str(), record.key.owner == own) {
        (kind::SERVICE, true) => read_service(record).map(|s| s.body.targets().collect()).unwrap_or_default(),
        (kind::VOUCHER, true) | (kind::REVOCATION, _) => record.key.id.parse().into_iter().collect(),
        _ => vec![],
    }
}

/// Returns the revocations that explain to `peer` why it is not trusted: those that revoke it, and those that revoke
/// the peers that readmitted it since. They are signed, so the peer can verify who issued them.
pub fn grounds<L: LedgerView>(ledger: &L, peer: PeerId) -> Result<Vec<Record>, L::Error> {
    let mut subjects = vec![peer];
    let mut told = Vec::new();
    let mut next = 0;
    while let Some(subject) = subjects.get(next).copied().filter(|_| told.len() < GROUNDS_MAX) {
        next += 1;
        let id = subject.to_string();
        told.extend(ledger.records_about(kind::REVOCATION, &id)?);
        for issuer in ledger.records_about(kind::READMISSION, &id)?.iter().map(|r| r.key.owner) {
            if !subjects.contains(&issuer) {
                subjects.push(issuer);
            }
        }
    }
    told.truncate(GROUNDS_MAX);
    Ok(told)
}

/// Stores the revocations that a peer sent as evidence that this agent was removed, and returns those that were stored.
/// A record is ignored unless it is new and correctly signed by another trusted peer.
pub(crate) fn take_grounds<L: Ledger>(
    ledger: &L,
    author: &Author,
    records: &[Record],
) -> Result<Vec<Record>, L::Error> {
    let mut taken = Vec::new();
    for record in records.iter().filter(|record| names_its_subject(record)).take(GROUNDS_MAX) {
        let issuer = ledger.peer(record.key.owner)?.filter(|row| row.trusted && row.peer_id != author.peer_id);
        let is_genuine = issuer.is_some_and(|row| record.verify(&row.public_key).is_ok());
        if is_genuine && ledger.put_verified(record)? == Put::Stored {
            taken.push(record.clone());
        }
    }
    Ok(taken)
}

fn names_its_subject(record: &Record) -> bool {
    let body: Option<RevocationBody> = record.body_as().ok().filter(|_| record.key.kind == kind::REVOCATION);
    !record.deleted
        && record.is_permitted()
        && body.is_some_and(|body| {
            body.public_key.is_some() && body.peer_id.is_some_and(|peer| peer.to_string() == record.key.id)
        })
}
