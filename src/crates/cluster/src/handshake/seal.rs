//! Encrypts the sealed parts of a handshake with XChaCha20-Poly1305, under keys that exist for one session only
//! (cluster.md §4).

use super::failure::Reason;
use arctic_core::model::{Rng, X25519Public};
use arctic_core::wire::handshake::{Init, InitResponse, Message, SEALED_MAX_BYTES, Sealed, exchange_digest};
use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305, XNonce,
    aead::{Aead, Payload},
};
use hkdf::Hkdf;
use serde::Serialize;
use sha2::Sha256;
use x25519_dalek::{PublicKey, SharedSecret, StaticSecret};
use zeroize::{Zeroize, Zeroizing};

const NONCE_BYTES: usize = 24;
const TAG_BYTES: usize = 16;

/// Derives a key with HKDF-SHA256. The parts of `info` are concatenated.
pub(super) fn derive_key<const N: usize>(salt: Option<&[u8]>, secret: &[u8], info: &[&[u8]]) -> Zeroizing<[u8; N]> {
    let (hkdf, mut key) = (Hkdf::<Sha256>::new(salt, secret), Zeroizing::new([0u8; N]));
    hkdf.expand_multi_info(info, key.as_mut_slice()).expect("a key is far shorter than the limit of HKDF-SHA256");
    key
}

/// The X25519 key pair of one handshake session. The private key is zeroed on drop.
pub(super) struct Ephemeral(StaticSecret);

impl Ephemeral {
    pub(crate) fn mint(rng: &mut Rng) -> Self {
        let mut bytes = rng.bytes();
        let secret = StaticSecret::from(bytes);
        bytes.zeroize();
        Self(secret)
    }

    pub(crate) fn public(&self) -> X25519Public {
        X25519Public(PublicKey::from(&self.0).to_bytes())
    }

    /// Returns the Diffie-Hellman shared secret, or `None` if the other key has small order and the secret would be all
    /// zeros.
    pub(crate) fn shared(self, other: &X25519Public) -> Option<SharedSecret> {
        Some(self.0.diffie_hellman(&PublicKey::from(other.0))).filter(SharedSecret::was_contributory)
    }

    /// Derives the encryption keys of a handshake session. Returns `None` if the other side's X25519 public key has
    /// small order.
    pub(crate) fn agree(self, other: &X25519Public, init: &Init, response: &InitResponse) -> Option<SessionKeys> {
        let shared = self.shared(other)?;
        let okm = derive_key::<64>(None, shared.as_bytes(), &[&exchange_digest(init, response)]);
        let half = |at: usize| {
            let mut key = Zeroizing::new([0; 32]);
            key.copy_from_slice(&okm[at..at + 32]);
            DirectionKey(key)
        };
        Some(SessionKeys { to_responder: half(0), to_initiator: half(32) })
    }
}

/// The encryption keys of a handshake session, one per direction. They implement neither `Debug` nor `Serialize`, and
/// are zeroed on drop.
pub(super) struct SessionKeys {
    pub to_responder: DirectionKey,
    pub to_initiator: DirectionKey,
}

pub(super) struct DirectionKey(Zeroizing<[u8; 32]>);

impl DirectionKey {
    /// Derives a key that requires both an invitation's secret and the shared secret of an ephemeral key exchange.
    pub(crate) fn of_secret(secret: &[u8], shared: &SharedSecret) -> Self {
        Self(derive_key(Some(secret), shared.as_bytes(), &[b"arctic/invitation/seal/v1"]))
    }

    /// Encrypts `part` of a handshake message, with `bound` as authenticated associated data.
    pub(crate) fn seal(
        &self,
        part: &(impl Message + Serialize),
        bound: &[u8],
        rng: &mut Rng,
    ) -> Result<Sealed, Reason> {
        part.check().map_err(|_| Reason::TooLarge)?;
        let plain = Zeroizing::new(serde_json::to_vec(part).map_err(|_| Reason::TooLarge)?);
        if plain.len() + NONCE_BYTES + TAG_BYTES > SEALED_MAX_BYTES {
            return Err(Reason::TooLarge);
        }
        let nonce = rng.bytes::<NONCE_BYTES>();
        let sealed = self
            .cipher()
            .encrypt(&XNonce::from(nonce), Payload { msg: &plain, aad: bound })
            .map_err(|_| Reason::TooLarge)?;
        Ok(Sealed([&nonce[..], &sealed].concat()))
    }

    /// Decrypts the encrypted part `sealed` of a handshake message without parsing it. Returns `None` unless it was
    /// encrypted with this key and the associated data `bound`.
    pub(crate) fn open(&self, sealed: &Sealed, bound: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let (nonce, text) = sealed.0.split_first_chunk::<NONCE_BYTES>()?;
        let plain = self.cipher().decrypt(&XNonce::from(*nonce), Payload { msg: text, aad: bound }).ok()?;
        Some(Zeroizing::new(plain))
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new_from_slice(self.0.as_slice()).expect("the key has 32 bytes")
    }
}

/// Returns whether both sides of a handshake derived the same session keys, and the keys of the two directions differ.
#[cfg(test)]
pub(super) fn keys_agree(a: &SessionKeys, b: &SessionKeys) -> bool {
    let differ = a.to_responder.0 != a.to_initiator.0;
    differ && a.to_responder.0 == b.to_responder.0 && a.to_initiator.0 == b.to_initiator.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::wire::handshake::decode;

    #[test]
    fn a_sealed_part_opens_only_with_its_directions_key_and_associated_data() {
        let keys = SessionKeys { to_responder: key_of(1), to_initiator: key_of(2) };
        let mut rng = Rng::from_seed([3; 32]);
        let identity =
            serde_json::json!({"peer_id": "", "public_key": "", "license_id": "", "cluster_id": "", "version": "v1"});
        let part: arctic_core::wire::handshake::Identity = serde_json::from_value(identity).unwrap();
        let sealed = keys.to_responder.seal(&part, b"a", &mut rng).unwrap();
        let open = keys.to_responder.open(&sealed, b"a").unwrap();
        assert_eq!(decode::<arctic_core::wire::handshake::Identity>(&open).unwrap(), part);
        assert!(keys.to_responder.open(&sealed, b"b").is_none());
        assert!(keys.to_initiator.open(&sealed, b"a").is_none());
        for at in 0..sealed.0.len() {
            let mut damaged = sealed.clone();
            damaged.0[at] ^= 1;
            assert!(keys.to_responder.open(&damaged, b"a").is_none());
            damaged.0.truncate(at);
            assert!(keys.to_responder.open(&damaged, b"a").is_none());
        }
    }

    fn key_of(byte: u8) -> DirectionKey {
        DirectionKey(Zeroizing::new([byte; 32]))
    }
}
