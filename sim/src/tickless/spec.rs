//! An independent implementation of the signatures and encryption in cluster.md §1, §4 and §5 and in api.md §2, written
//! from those documents. The simulator uses it to check the product and to build hostile messages.

use super::message::Auth;
use arctic_core::{
    model::{LicenseId, PeerId, Signature},
    wire::{
        handshake::{Init, InitResponse, InitiatorPart, Sealed, exchange_digest},
        record::{RecordKey, Voucher},
    },
};
use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Payload},
};
use hkdf::Hkdf;
use sha2::{Digest, Sha256};
use x25519_dalek::{PublicKey as DhPublic, StaticSecret};

/// The domain separation strings of signatures.
pub(crate) mod domain {
    pub(crate) const RESPONDER: &str = "arctic/handshake/resp/v1";
    pub(crate) const INITIATOR: &str = "arctic/handshake/init/v1";
    pub(crate) const VOUCHER: &str = "arctic/voucher/v1";
    pub(crate) const RECORD: &str = "arctic/record/v1";
    pub(crate) const REQUEST: &str = "arctic/request/v1";
    pub(crate) const LICENSE: &str = "arctic/license/v1";
    pub(crate) const DEACTIVATE: &str = "arctic/deactivate/v1";
}

/// The bytes that a signature covers: `domain || 0 || lp(f1) || lp(f2) …`, where `lp` adds a length prefix.
pub(crate) struct Signed(pub Vec<u8>);

impl Signed {
    pub(crate) fn new(domain: &str) -> Self {
        Self([domain.as_bytes(), &[0]].concat())
    }
    pub(crate) fn field(mut self, bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        self.0.extend((bytes.len() as u32).to_be_bytes());
        self.0.extend(bytes);
        self
    }
    pub(crate) fn integer(self, n: u64) -> Self {
        self.field(n.to_be_bytes())
    }
}

/// Returns the bytes that one side of a handshake signs. `license` is the license id of that side.
pub(crate) fn exchange(domain: &str, license: LicenseId, init: &Init, response: &InitResponse) -> Signed {
    Signed::new(domain)
        .field(init.challenge.0)
        .field(response.challenge2.0)
        .field(init.peer_id.to_string())
        .field(response.peer_id.to_string())
        .field(license.to_string())
        .field(init.public_key.as_bytes())
        .field(response.public_key.as_bytes())
        .field(init.ephemeral.as_bytes())
        .field(response.ephemeral.as_bytes())
}

pub(crate) fn voucher(voucher: &Voucher) -> Signed {
    let endpoints: Vec<String> = voucher.subject_endpoints.iter().map(ToString::to_string).collect();
    Signed::new(domain::VOUCHER)
        .field(voucher.subject_peer_id.to_string())
        .field(voucher.subject_public_key.as_bytes())
        .field(endpoints.join(","))
        .field(voucher.customer_id.to_string())
        .field(voucher.issuer_peer_id.to_string())
        .integer(voucher.issued_at.as_ms())
        .integer(voucher.expires_at.as_ms())
}

/// Returns the bytes that a record's owner signs. `body_hash` is the SHA-256 hash of the canonical body.
pub(crate) fn record(key: &RecordKey, version: u64, deleted: bool, body_hash: &[u8; 32]) -> Signed {
    Signed::new(domain::RECORD)
        .field(&key.kind)
        .field(&key.id)
        .field(key.owner.to_string())
        .integer(version)
        .integer(u64::from(deleted))
        .field(body_hash)
}

/// Returns the bytes that a peer signs for a POST request on its own behalf.
pub(crate) fn request(auth: &Auth, target: PeerId, path: &str, body: &[u8]) -> Signed {
    Signed::new(domain::REQUEST)
        .field("POST")
        .field(path)
        .field(Sha256::digest(body))
        .integer(auth.timestamp.as_ms())
        .field(auth.nonce)
        .field(auth.sender.to_string())
        .field(target.to_string())
}

/// Encrypts the initiator's part of handshake step 2, as cluster.md §4 specifies.
pub(crate) fn seal(
    secret: &StaticSecret,
    init: &Init,
    response: &InitResponse,
    signature: &Signature,
    part: &InitiatorPart,
    nonce: [u8; 24],
) -> Sealed {
    let shared = secret.diffie_hellman(&DhPublic::from(response.ephemeral.0));
    let mut keys = [0; 64];
    let hkdf = Hkdf::<Sha256>::new(None, shared.as_bytes());
    hkdf.expand(&exchange_digest(init, response), &mut keys).expect("64 bytes are a valid length");
    let bound = [&response.session.0[..], signature.as_bytes()].concat();
    let plain = serde_json::to_vec(part).expect("plain JSON");
    let cipher = XChaCha20Poly1305::new_from_slice(&keys[..32]).expect("32 bytes");
    let text = cipher.encrypt(&XNonce::from(nonce), Payload { msg: &plain, aad: &bound }).expect("small enough");
    Sealed([&nonce[..], &text].concat())
}
