//! Vouchers: a trusted peer's signed statement of another peer's key and endpoints (cluster.md §4).

use super::{KnownPeers, Local};
use arctic_core::model::{CustomerId, Endpoint, PeerId, PublicKey, Signature, UnixTime};
use arctic_core::wire::record::Voucher;
use std::time::Duration;

pub const VOUCHER_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Signs a voucher for a peer with which `local` has itself completed a handshake.
pub(crate) fn issue(local: &Local, peer: PeerId, key: PublicKey, endpoints: Vec<Endpoint>, now: UnixTime) -> Voucher {
    let mut voucher = Voucher {
        subject_peer_id: peer,
        subject_public_key: key,
        subject_endpoints: endpoints,
        customer_id: local.customer_id,
        issuer_peer_id: local.peer_id,
        issued_at: now,
        expires_at: now.plus(VOUCHER_LIFETIME),
        signature: Signature([0; 64]),
    };
    voucher.signature = voucher.transcript().sign(&local.key);
    voucher
}

/// Validates a voucher and returns its subject's id and key, or the reason why it is invalid. The caller should store
/// the key with [`KnownPeers::hold`]. Trusting the subject still requires a handshake.
pub fn accept_voucher(
    voucher: &Voucher,
    held: &KnownPeers,
    customer: CustomerId,
    now: UnixTime,
) -> Result<(PeerId, PublicKey), &'static str> {
    let (subject, key) = (voucher.subject_peer_id, voucher.subject_public_key);
    if voucher.customer_id != customer {
        return Err("voucher is for another customer");
    }
    if voucher.expires_at <= now {
        return Err("voucher has expired");
    }
    if voucher.expires_at.saturating_since(voucher.issued_at) > VOUCHER_LIFETIME {
        return Err("voucher is valid for longer than seven days");
    }
    let Some(issuer_key) = held.key_of(&voucher.issuer_peer_id).filter(|_| held.trusts(&voucher.issuer_peer_id)) else {
        return Err("voucher is from a peer that is not trusted");
    };
    if held.is_revoked(&voucher.issuer_peer_id, issuer_key) || held.is_revoked(&subject, &key) {
        return Err("voucher is from or about a revoked peer");
    }
    if held.conflicts(&subject, &key) {
        return Err("voucher conflicts with a stored peer key");
    }
    if !voucher.transcript().verify(issuer_key, &voucher.signature) {
        return Err("voucher is not signed by its issuer");
    }
    Ok((subject, key))
}
