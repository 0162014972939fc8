//! The admission mode of the cluster, and the keys that this agent has approved to join (cluster.md §13).
//!
//! No peer owns the mode. Each peer that changes it writes its own `admission` record. A record that requires approval
//! applies until a record that reopens the cluster lists it. The result depends on neither clocks nor arrival order,
//! and `approval` wins when two changes race or two clusters merge.

use super::{Author, Ledger, LedgerView};
use crate::handshake::Ground;
use arctic_core::{
    model::{PeerId, PublicKey, UnixTime},
    wire::record::{AdmissionBody, AdmissionMode, ApprovalBody, LiftedRecord, Record, RecordKey, kind},
};
use std::time::Duration;

/// How long an invited or approved host has to join the cluster.
pub(crate) const APPROVAL_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The record id that all `admission` records share. They differ only by their owner.
const MODE_ID: &str = "mode";

/// The most recent effective change of the cluster's admission mode, which determines the current mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModeChange {
    pub by: PeerId,
    pub body: AdmissionBody,
}

fn changes<L: LedgerView>(ledger: &L) -> Result<Vec<(LiftedRecord, AdmissionBody)>, L::Error> {
    let records = ledger.records_about(kind::ADMISSION, MODE_ID)?;
    let live = records.iter().filter(|record| !record.deleted);
    let read = live.filter_map(|record| {
        Some((LiftedRecord { owner: record.key.owner, version: record.version }, record.body_as().ok()?))
    });
    Ok(read.collect())
}

/// Returns the change that determines the current admission mode, or `None` if the mode has never been changed.
pub fn mode_change<L: LedgerView>(ledger: &L) -> Result<Option<ModeChange>, L::Error> {
    let changes = changes(ledger)?;
    let standing = changes.iter().filter(|(record, _)| !changes.iter().any(|(_, body)| body.lifts.contains(record)));
    // The timestamp only selects which of several changes to the same mode is shown.
    let decisive = standing.max_by_key(|(_, body)| (body.mode == AdmissionMode::Approval, body.changed_at));
    Ok(decisive.map(|(record, body)| ModeChange { by: record.owner, body: body.clone() }))
}

pub fn admission_mode<L: LedgerView>(ledger: &L) -> Result<AdmissionMode, L::Error> {
    if has_restricted_members(ledger)? {
        return Ok(AdmissionMode::Approval);
    }
    Ok(mode_change(ledger)?.map_or(AdmissionMode::License, |change| change.body.mode))
}

/// Returns whether the cluster has a restricted member, or a host that is about to join as one. Such a host has the
/// license, so the license alone must not let anybody in.
pub fn has_restricted_members<L: LedgerView>(ledger: &L) -> Result<bool, L::Error> {
    let is_restricted = |record: &Record| record.body_as::<ApprovalBody>().is_ok_and(|body| body.is_restricted);
    Ok(ledger.peers()?.iter().any(|peer| peer.peer_id.is_restricted())
        || ledger.records_of(kind::APPROVAL)?.iter().any(is_restricted))
}

/// Changes the cluster's admission mode. `removed_peer` is the name of the peer whose removal caused the change, if
/// any.
pub fn set_admission_mode<L: Ledger>(
    ledger: &L,
    author: &Author,
    mode: AdmissionMode,
    removed_peer: Option<String>,
    now: UnixTime,
) -> Result<(), L::Error> {
    let mut lifts = Vec::new();
    if mode == AdmissionMode::License {
        let closing = changes(ledger)?.into_iter().filter(|(_, body)| body.mode == AdmissionMode::Approval);
        lifts.extend(closing.map(|(record, _)| record).filter(|record| record.owner != author.peer_id));
    }
    let body = AdmissionBody { mode, removed_peer, changed_at: now, lifts };
    ledger.put_own(author, kind::ADMISSION, MODE_ID, &body).map(drop)
}

/// Keeps the admission mode from changing when the records of a removed or departed peer are dropped. If the mode now
/// differs from `before`, this agent writes `before` in its own record. A switch to `approval` that a removal caused is
/// never undone.
pub(super) fn keep_mode<L: Ledger>(ledger: &L, author: &Author, before: Option<ModeChange>) -> Result<(), L::Error> {
    let Some(ModeChange { body, .. }) = before else { return Ok(()) };
    // The removed peer may have overridden the record of its own removal in advance, so a mode set by a removal is
    // never reverted here.
    let is_closed_by_removal = mode_change(ledger)?.is_some_and(|now| now.body.removed_peer.is_some());
    let mode = mode_change(ledger)?.map_or(AdmissionMode::License, |now| now.body.mode);
    if mode == body.mode || is_closed_by_removal || ledger.is_contested()? || author.peer_id.is_restricted() {
        return Ok(());
    }
    set_admission_mode(ledger, author, body.mode, body.removed_peer, body.changed_at)
}

/// Lets the holder of `key` join through this agent, whatever the admission mode is.
pub fn approve_key<L: Ledger>(
    ledger: &L,
    author: &Author,
    key: PublicKey,
    is_invited: bool,
    now: UnixTime,
) -> Result<(), L::Error> {
    let body =
        ApprovalBody { public_key: key, is_invited, is_restricted: false, expires_at: now.plus(APPROVAL_LIFETIME) };
    ledger.put_own(author, kind::APPROVAL, &key.to_string(), &body).map(drop)
}

/// Lets the holder of `key` join through this agent, but only as a restricted member.
pub fn approve_restricted_key<L: Ledger>(
    ledger: &L,
    author: &Author,
    key: PublicKey,
    now: UnixTime,
) -> Result<(), L::Error> {
    let body = ApprovalBody {
        public_key: key,
        is_invited: true,
        is_restricted: true,
        expires_at: now.plus(APPROVAL_LIFETIME),
    };
    ledger.put_own(author, kind::APPROVAL, &key.to_string(), &body).map(drop)
}

/// Deletes the approval that lets the host with the public key `key` join, if there is one, because it was used or
/// withdrawn.
pub fn end_approval<L: Ledger>(ledger: &L, author: &Author, key: PublicKey) -> Result<(), L::Error> {
    let record = RecordKey { kind: kind::APPROVAL.into(), id: key.to_string(), owner: author.peer_id };
    if ledger.record(&record)?.is_some_and(|held| !held.deleted) {
        ledger.delete_own(author, kind::APPROVAL, &record.id)?;
    }
    Ok(())
}

pub(super) fn expire_approvals<L: Ledger>(ledger: &L, author: &Author, now: UnixTime) -> Result<(), L::Error> {
    if ledger.is_contested()? {
        return Ok(());
    }
    let approvals = own_approvals(ledger, author.peer_id)?;
    let mut expired = approvals.iter().filter(|approval| approval.expires_at <= now);
    expired.try_for_each(|approval| end_approval(ledger, author, approval.public_key))
}

/// Returns the public keys of the hosts that this agent has approved to join the cluster, each with the reason.
pub(super) fn approved_keys<L: LedgerView>(ledger: &L, own: PeerId) -> Result<Vec<(PublicKey, Ground)>, L::Error> {
    let ground = |approval: &ApprovalBody| match (approval.is_restricted, approval.is_invited) {
        (true, _) => Ground::RestrictedInvitation,
        (false, true) => Ground::Invitation,
        (false, false) => Ground::Approval,
    };
    Ok(own_approvals(ledger, own)?.iter().map(|approval| (approval.public_key, ground(approval))).collect())
}

fn own_approvals<L: LedgerView>(ledger: &L, own: PeerId) -> Result<Vec<ApprovalBody>, L::Error> {
    let records = ledger.records_of(kind::APPROVAL)?;
    let live = records.iter().filter(|record| record.key.owner == own && !record.deleted);
    Ok(live.filter_map(|record| record.body_as().ok()).collect())
}
