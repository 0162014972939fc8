//! Lets a host return after it was removed or has left (cluster.md §8).

use super::{Author, Ledger, LedgerView, PeerRow};
use crate::{
    gossip::RevocationStatus,
    handshake::{IssuedInvitation, Reason},
};
use arctic_core::{
    model::{PeerId, PublicKey, UnixTime},
    wire::{
        invitation::Redeem,
        record::{AnsweredRevocation, ReadmissionBody, Record, kind},
    },
};

/// Writes the record that cancels every known revocation of a peer.
pub fn readmit<L: Ledger>(
    ledger: &L,
    author: &Author,
    peer: PeerId,
    key: PublicKey,
    now: UnixTime,
) -> Result<Record, L::Error> {
    let answers = ledger.revocations()?.against(peer, &key);
    let readmission = ReadmissionBody { peer_id: peer, public_key: key, answers, readmitted_at: now };
    ledger.put_own(author, kind::READMISSION, &peer.to_string(), &readmission)
}

/// Writes this agent's own readmission for each trusted peer that only other members have readmitted.
///
/// The peer then no longer depends on the member that took it back. Otherwise it would be removed together with that member,
/// and refused by each host that joins while that member is down, because such a host stores none of that member's records.
pub(super) fn repeat_readmissions<L: Ledger>(ledger: &L, author: &Author, now: UnixTime) -> Result<(), L::Error> {
    let own = author.peer_id;
    let revocations = ledger.revocations()?;
    let is_clear = |id, key: &PublicKey| revocations.standing(id, Some(key)) == RevocationStatus::Clear;
    if own.is_restricted() || !is_clear(own, &author.key.public()) || ledger.is_contested()? || ledger.is_behind()? {
        return Ok(());
    }

    for PeerRow { peer_id, public_key, .. } in ledger.peers()?.iter().filter(|row| row.trusted && row.peer_id != own) {
        let answered = revocations.answered_by(own, *peer_id);
        let is_dependent = revocations.against(*peer_id, public_key).iter().any(|answer| !answered.contains(answer));
        if is_dependent && is_clear(*peer_id, public_key) {
            readmit(ledger, author, *peer_id, *public_key, now)?;
        }
    }
    Ok(())
}

/// Returns the revocations of all hosts that are removed at present.
pub fn removals_in_force<L: LedgerView>(ledger: &L) -> Result<Vec<AnsweredRevocation>, L::Error> {
    let revocations = ledger.revocations()?;
    let removed =
        revocations.subjects().filter(|(id, key)| revocations.standing(*id, Some(key)) != RevocationStatus::Clear);
    let mut all = Vec::from_iter(removed.flat_map(|(id, key)| revocations.against(id, &key)));
    all.sort();
    all.dedup();
    Ok(all)
}

/// Returns the id under which an invitation readmits the host that redeems it, or `None` if that host is not removed.
///
/// The invitation must have been created with knowledge of the removal, which needs no clock. It must also be for the host's
/// role, or a restricted invitation could bring back an administrator.
pub fn readmitted_by<L: LedgerView>(
    ledger: &L,
    inviter: PeerId,
    invitation: &IssuedInvitation,
    ask: &Redeem,
) -> Result<Result<Option<PeerId>, Reason>, L::Error> {
    let revocations = ledger.revocations()?;
    let is_removed = |(id, key): &(PeerId, PublicKey)| {
        *key == ask.public_key && revocations.standing(*id, Some(key)) != RevocationStatus::Clear
    };
    let Some((id, key)) = revocations.subjects().find(is_removed) else { return Ok(Ok(None)) };
    let is_newer = revocations.against(id, &key).iter().all(|revocation| invitation.readmits.contains(revocation));
    let fits = is_newer && invitation.is_restricted == id.is_restricted();
    let is_member = revocations.standing(inviter, None) == RevocationStatus::Clear;
    Ok(if fits && is_member { Ok(Some(id)) } else { Err(Reason::Revoked) })
}
