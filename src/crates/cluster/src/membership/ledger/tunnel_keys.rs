//! Decides who owns an X25519 key that several members publish (cluster.md §1).
//!
//! A session identifies its peer by that key. A member that copies another's key cannot use it, but would take the owner's place.
//! The decision depends only on the records, and not on their order of arrival.

use super::{Author, Ledger, LedgerView, PeerRow};
use arctic_core::{
    model::{PeerId, Signature, X25519Public},
    wire::record::{PeerBody, kind},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

const PLACEHOLDER_DOMAIN: &[u8] = b"arctic/x25519/placeholder/v1";
/// The keys of a `peer` record that are always true. Version 0.7.0 takes a peer without them for an older one.
const CONSTANT_FLAGS: [&str; 4] =
    ["enforces_admission", "accepts_channels", "enforces_restrictions", "accepts_tcp_packets"];

/// The body of a `peer` record with the proof that the peer holds its X25519 key.
#[derive(Serialize, Deserialize)]
struct ProvenBody {
    #[serde(flatten)]
    body: PeerBody,
    x25519_proof: Signature,
    #[serde(flatten, skip_deserializing)]
    flags: BTreeMap<&'static str, bool>,
}

/// Writes this agent's `peer` record.
pub(crate) fn publish_peer<L: Ledger>(ledger: &L, author: &Author, body: PeerBody) -> Result<(), L::Error> {
    let flags = CONSTANT_FLAGS.map(|flag| (flag, true)).into();
    let proven = ProvenBody { body, x25519_proof: author.key.x25519_proof(), flags };
    ledger.put_own(author, kind::PEER, &author.peer_id.to_string(), &proven).map(drop)
}

pub(crate) fn has_proof<L: LedgerView + ?Sized>(ledger: &L, peer: &PeerRow) -> Result<bool, L::Error> {
    let proven = ledger.record(&peer.record_key())?.and_then(|record| record.body_as::<ProvenBody>().ok());
    Ok(proven.is_some_and(|proven| proven.body.x25519_key.is_held_by(&peer.public_key, &proven.x25519_proof)))
}

/// Returns a public key whose private key nobody knows, and which differs for each peer.
fn placeholder(peer: PeerId) -> X25519Public {
    X25519Public(Sha256::new().chain_update(PLACEHOLDER_DOMAIN).chain_update(peer.to_bytes()).finalize().into())
}

/// Logs each trusted peer that has no session because [`settle`] ignores its key.
pub(crate) fn warn_of_shared_keys<L: LedgerView>(ledger: &L) -> Result<(), L::Error> {
    for PeerRow { peer_id: peer, body, .. } in ledger.trusted_peers()? {
        if body.is_some_and(|body| body.x25519_key == placeholder(peer)) {
            tracing::warn!(%peer, "kcp and the IP tunnel are off for this peer, because another member publishes the same \
                 X25519 key; delete the peer if this warning persists");
        }
    }
    Ok(())
}

/// Resolves X25519 keys that several `peers` publish: the peer with a proof keeps the key, and the others get a placeholder.
/// Unless exactly one has a proof, nobody keeps the key, because one peer's traffic must not be mistaken for another's.
pub(crate) fn settle<L: LedgerView + ?Sized>(ledger: &L, peers: &mut [PeerRow]) -> Result<(), L::Error> {
    let mut claims: Vec<_> =
        peers.iter().enumerate().filter_map(|(at, peer)| Some((peer.body.as_ref()?.x25519_key, at))).collect();
    claims.sort_unstable();
    for rivals in claims.chunk_by(|a, b| a.0 == b.0).filter(|rivals| rivals.len() > 1) {
        let mut proven = vec![];
        for &(_, at) in rivals {
            proven.extend(has_proof(ledger, &peers[at])?.then_some(at));
        }

        for &(_, at) in rivals.iter().filter(|(_, at)| proven != [*at]) {
            if let PeerRow { peer_id, body: Some(body), .. } = &mut peers[at] {
                body.x25519_key = placeholder(*peer_id);
            }
        }
    }
    Ok(())
}
