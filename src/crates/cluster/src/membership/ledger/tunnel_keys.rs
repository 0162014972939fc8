//! Decides who owns an X25519 key that several members publish (cluster.md §1).
//!
//! `kcp`, the IP tunnel and NAT traversal identify a peer by that key. A member that copies another's key cannot use it,
//! but would take the owner's place there. The decision depends only on the records, and not on their order of arrival.

use super::{Author, Ledger, LedgerView, PeerRow};
use arctic_core::{
    model::{CollectMap, PeerId, Signature, UnixTime, X25519Public},
    wire::record::{PeerBody, kind},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The kind of record in which an administrator notes the first X25519 key that it saw a restricted member publish without a
/// proof of possession. The record's id is the member's peer id.
const WITNESS: &str = "witness";
const PLACEHOLDER_DOMAIN: &[u8] = b"arctic/x25519/placeholder/v1";

#[derive(Serialize, Deserialize)]
struct WitnessBody {
    x25519_key: X25519Public,
    seen_at: UnixTime,
}

/// The body of a `peer` record with the proof that the peer holds its X25519 key. Version 0.2.0 and earlier write no proof.
#[derive(Serialize, Deserialize)]
struct ProvenBody {
    #[serde(flatten)]
    body: PeerBody,
    x25519_proof: Signature,
    /// Whether the peer's release can carry TCP as packets.
    #[serde(default)]
    accepts_tcp_packets: bool,
}

/// What supports a member's claim to a key. The lowest value wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Proof,
    Administrator,
    WitnessedAt(UnixTime),
    Nothing,
}

/// Writes this agent's `peer` record.
pub fn publish_peer<L: Ledger>(ledger: &L, author: &Author, body: PeerBody) -> Result<(), L::Error> {
    let proven = ProvenBody { body, x25519_proof: author.key.x25519_proof(), accepts_tcp_packets: true };
    ledger.put_own(author, kind::PEER, &author.peer_id.to_string(), &proven).map(drop)
}

pub fn has_proof<L: LedgerView + ?Sized>(ledger: &L, peer: &PeerRow) -> Result<bool, L::Error> {
    let proven = ledger.record(&peer.record_key())?.and_then(|record| record.body_as::<ProvenBody>().ok());
    Ok(proven.is_some_and(|proven| proven.body.x25519_key.is_held_by(&peer.public_key, &proven.x25519_proof)))
}

/// Returns whether a peer's signed record shows a release that can carry TCP as packets.
pub fn accepts_tcp_packets<L: LedgerView + ?Sized>(ledger: &L, peer: &PeerRow) -> Result<bool, L::Error> {
    let proven = ledger.record(&peer.record_key())?.and_then(|record| record.body_as::<ProvenBody>().ok());
    Ok(proven.is_some_and(|proven| proven.accepts_tcp_packets))
}

fn evidence<L: LedgerView + ?Sized>(
    ledger: &L,
    peers: &[PeerRow],
    peer: &PeerRow,
    key: X25519Public,
) -> Result<Evidence, L::Error> {
    if has_proof(ledger, peer)? {
        return Ok(Evidence::Proof);
    }
    if !peer.peer_id.is_restricted() {
        return Ok(Evidence::Administrator);
    }
    // Gossip accepts this kind of record only from administrators.
    let records = ledger.records_about(WITNESS, &peer.peer_id.to_string())?;
    let of_members = records.iter().filter(|record| peers.iter().any(|member| member.peer_id == record.key.owner));
    let seen =
        of_members.filter_map(|record| record.body_as::<WitnessBody>().ok()).filter(|seen| seen.x25519_key == key);
    Ok(seen.map(|seen| seen.seen_at).min().map_or(Evidence::Nothing, Evidence::WitnessedAt))
}

/// Returns a public key whose private key nobody knows, and which differs for each peer.
fn placeholder(peer: PeerId) -> X25519Public {
    X25519Public(Sha256::new().chain_update(PLACEHOLDER_DOMAIN).chain_update(peer.to_bytes()).finalize().into())
}

/// Resolves X25519 keys that several `peers` publish: the peer with the best evidence keeps the key, and the others get a
/// placeholder. After a tie nobody keeps the key, because one peer's traffic must not be mistaken for another's.
pub fn settle<L: LedgerView + ?Sized>(ledger: &L, peers: &mut [PeerRow]) -> Result<(), L::Error> {
    let mut claims: Vec<_> =
        peers.iter().enumerate().filter_map(|(at, peer)| Some((peer.body.as_ref()?.x25519_key, at))).collect();
    claims.sort_unstable();
    for rivals in claims.chunk_by(|a, b| a.0 == b.0).filter(|rivals| rivals.len() > 1) {
        let ranked = rivals.iter().map(|&(key, at)| Ok((evidence(ledger, peers, &peers[at], key)?, at)));
        let mut ranked = ranked.collect::<Result<Vec<_>, L::Error>>()?;
        ranked.sort_unstable();
        let winners = usize::from(ranked[0].0 < ranked[1].0);
        for &(_, at) in &ranked[winners..] {
            if let PeerRow { peer_id, body: Some(body), .. } = &mut peers[at] {
                body.x25519_key = placeholder(*peer_id);
            }
        }
    }
    Ok(())
}

/// Writes the missing `witness` records, deletes those about former members, and logs the keys that are ignored. A record
/// is never updated, because a member's true key never changes.
pub fn witness<L: Ledger>(ledger: &L, author: &Author, now: UnixTime) -> Result<(), L::Error> {
    if ledger.is_contested()? {
        return Ok(());
    }
    let own = ledger.records_of(WITNESS)?.into_iter().filter(|r| r.key.owner == author.peer_id && !r.deleted);
    let mut written = own.filter_map(|r| Some((r.key.id.parse::<PeerId>().ok()?, r.key.id))).collect_map();
    for row in ledger.trusted_peers()? {
        let (peer, is_written) = (row.peer_id, written.remove(&row.peer_id).is_some());
        let Some(x25519_key) = row.body.as_ref().map(|body| body.x25519_key) else { continue };
        if x25519_key == placeholder(peer) {
            tracing::warn!(%peer, "kcp and the IP tunnel are off for this peer, because another member publishes the same \
                 X25519 key; upgrade the peer, and delete it if this warning persists");
        } else if !is_written && peer.is_restricted() && !author.peer_id.is_restricted() && !has_proof(ledger, &row)? {
            ledger.put_own(author, WITNESS, &peer.to_string(), &WitnessBody { x25519_key, seen_at: now })?;
        }
    }
    if !written.is_empty() {
        let revoked = ledger.revoked_identities()?;
        for id in revoked.iter().filter_map(|(peer, _)| written.remove(peer)) {
            ledger.delete_own(author, WITNESS, &id)?;
        }
    }
    Ok(())
}
