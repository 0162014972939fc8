//! Builds the local state against which a handshake is checked, from one consistent view of the ledger.

use super::{Author, LedgerView, PeerRow, admission_mode, approval::approved_keys};
use crate::{
    handshake::{Ground, Here, KnownPeers, LicenseCheck, Local, PeerLicense},
    license::{Entitlement, LicenseDocument, TrustRoots},
};
use arctic_core::{
    model::{PeerId, SIGNATURE_BYTES, Signature},
    wire::record::{AdmissionMode, Record, RecordKey, Voucher, kind},
};
use serde_json::{Value, json};
use std::num::NonZeroU16;

/// The information about this agent that membership decisions need and that is not stored in the ledger.
#[derive(Clone, Copy)]
pub struct Own<'a> {
    pub author: &'a Author,
    pub entitlement: &'a Entitlement,
    pub licenses: &'a dyn LicenseCheck,
    /// The port of this agent's API.
    pub api_port: NonZeroU16,
    /// Whether `ADVERTISE_ENDPOINTS` sets this agent's endpoints, in which case endpoints that peers report are ignored.
    pub endpoints_are_set: bool,
}

/// This agent's identity, license and known peers, against which a handshake is checked.
pub struct HandshakeContext {
    pub local: Local,
    pub held: KnownPeers,
}

impl HandshakeContext {
    pub fn here<'a>(&'a self, own: Own<'a>) -> Here<'a> {
        Here { local: &self.local, held: &self.held, licenses: own.licenses }
    }
}

impl LicenseCheck for TrustRoots {
    fn verify(&self, document: &Value) -> Result<PeerLicense, String> {
        let document = LicenseDocument::from_value(document).map_err(|e| e.to_string())?;
        document.verify(self).map_err(|e| e.to_string())?;
        Ok(claims(&document))
    }

    fn prove(&self, document: &Value, challenge: &[u8]) -> Result<Value, String> {
        let signature: Signature = serde_json::from_value(document["signature"].clone()).map_err(|e| e.to_string())?;
        let mut proof = document.clone();
        proof["signature"] = json!(signature.prove_knowledge(challenge));
        Ok(proof)
    }

    fn verify_proof(&self, proof: &Value, challenge: &[u8]) -> Result<PeerLicense, String> {
        let knowledge = serde_json::from_value(proof["signature"].clone()).map_err(|e| e.to_string())?;
        // The other fields are validated as in any license. The placeholder signature is never verified.
        let mut document = proof.clone();
        document["signature"] = json!(Signature([0; SIGNATURE_BYTES]));
        let document = LicenseDocument::from_value(&document).map_err(|e| e.to_string())?;
        let issuer = document.issuer(self).map_err(|e| e.to_string())?;
        let message = document.signed_message().map_err(|e| e.to_string())?;
        if !issuer.verify_knowledge(message.as_bytes(), &knowledge, challenge) {
            return Err(format!("the peer did not prove that it has license {}", document.license_id()));
        }
        Ok(claims(&document))
    }
}

fn claims(document: &LicenseDocument) -> PeerLicense {
    PeerLicense {
        license_id: document.license_id(),
        customer_id: document.customer_id(),
        max_nodes: document.max_nodes(),
    }
}

/// Reads from the ledger what a handshake needs to know about this agent and its known peers. Returns `None` before bootstrap.
pub fn handshake_context<L: LedgerView>(ledger: &L, own: Own<'_>) -> Result<Option<HandshakeContext>, L::Error> {
    let Own { author, entitlement, api_port, .. } = own;
    let key = RecordKey { kind: kind::PEER.into(), id: author.peer_id.to_string(), owner: author.peer_id };
    let Some((cluster, record)) = ledger.cluster()?.zip(ledger.record(&key)?) else { return Ok(None) };
    let peers = ledger.peers()?;
    let row = peers.iter().find(|p| p.peer_id == author.peer_id);
    let license = &entitlement.document;
    let local = Local {
        peer_id: author.peer_id,
        key: author.key.clone(),
        license: license.as_value().clone(),
        license_id: license.license_id(),
        customer_id: license.customer_id(),
        max_nodes: license.max_nodes(),
        cluster_id: cluster.cluster_id,
        endpoints: row.map(PeerRow::all_endpoints).unwrap_or_default(),
        api_port,
        record,
        members: peers.iter().filter(|p| p.trusted).map(|p| p.peer_id).collect(),
        license_state: entitlement.state,
    };
    Ok(Some(HandshakeContext { held: held(ledger, &peers, author.peer_id)?, local }))
}

fn held<L: LedgerView>(ledger: &L, peers: &[PeerRow], own: PeerId) -> Result<KnownPeers, L::Error> {
    let mut held = KnownPeers::default();
    for peer in peers.iter().filter(|p| p.peer_id != own) {
        if peer.trusted {
            held.trust(peer.peer_id, peer.public_key);
        } else {
            held.hold(peer.peer_id, peer.public_key);
        }
    }
    for (peer, key) in ledger.revoked_identities()? {
        held.revoke(peer, key);
    }
    let vouched = ledger.vouched()?;
    vouched.iter().for_each(|peer| held.count_in(*peer));
    approved_keys(ledger, own)?.into_iter().for_each(|(key, ground)| held.approve(key, ground));
    // A restricted member implies the mode `approval`, which saves reading all peers again.
    let has_restricted = peers.iter().any(|p| p.peer_id.is_restricted());
    // Require approval while a restored database is catching up, because it may predate a change of the admission mode.
    if has_restricted || admission_mode(ledger)? == AdmissionMode::Approval || ledger.is_behind()? {
        held.require_approval();
        // A voucher is withdrawn when trust ends, so an expired voucher still shows that a peer admitted the host. It
        // may look expired only because its issuer's clock was wrong.
        let is_of_stranger = |record: &&Record| record.key.id.parse().is_ok_and(|id| held.key_of(&id).is_none());
        // A host that has lost its database may so far know only restricted members, which vouch for nobody. They do
        // return its own vouchers, which they cannot forge.
        let knows_administrator = peers.iter().any(|p| held.trusts(&p.peer_id) && !p.peer_id.is_restricted());
        let vouchers = if knows_administrator {
            let mut of_strangers = Vec::new();
            for stranger in vouched.iter().filter(|peer| held.key_of(peer).is_none()) {
                of_strangers.extend(ledger.records_about(kind::VOUCHER, &stranger.to_string())?);
            }
            of_strangers
        } else {
            ledger.records_of(kind::VOUCHER)?
        };
        let counts = |issuer: PeerId| held.trusts(&issuer) || (issuer == own && !knows_administrator);
        let live = vouchers.iter().filter(|record| !record.deleted && counts(record.key.owner));
        let expired: Vec<Voucher> = live.filter(is_of_stranger).filter_map(|record| record.body_as().ok()).collect();
        for voucher in expired {
            // Tie a restricted member's key to its id, so that it cannot join with that key under an unrestricted id.
            match voucher.subject_peer_id.is_restricted() {
                true => held.hold(voucher.subject_peer_id, voucher.subject_public_key),
                false => held.approve(voucher.subject_public_key, Ground::Voucher),
            }
        }
    }
    Ok(held)
}
