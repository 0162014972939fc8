//! Ed25519 and X25519 keys. The format of signed messages, `domain || 0x00 || lp(f1) || lp(f2) …`, is in `wire::sign`.

mod knowledge;
mod possession;

use super::text::as_text;
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use ed25519_dalek::Signer;
use std::{cell::RefCell, fmt};
use zeroize::Zeroizing;

pub const SIGNATURE_BYTES: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("expected {expected} bytes in base64")]
    Encoding { expected: usize },
    #[error("not a valid Ed25519 public key")]
    NotAPoint,
    #[error("the public key is insecure because it has small order")]
    SmallOrder,
}

/// Decodes base64 text that must contain exactly `N` bytes.
pub(crate) fn fixed_base64<const N: usize>(s: &str) -> Result<[u8; N], KeyError> {
    let bytes = BASE64.decode(s).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or(KeyError::Encoding { expected: N })
}

/// Defines a fixed-length byte array whose text and JSON form is base64.
macro_rules! base64_bytes {
    ($(#[$doc:meta])* $vis:vis $name:ident, $length:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        $vis struct $name(pub [u8; $length]);

        impl $name {
            $vis fn as_bytes(&self) -> &[u8; $length] {
                &self.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::model::KeyError;
            fn from_str(s: &str) -> Result<Self, Self::Err> {
                $crate::model::fixed_base64(s).map(Self)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&base64::Engine::encode(&base64::engine::general_purpose::STANDARD, self.0))
            }
        }

        $crate::model::as_text!($name);
    };
}
pub(crate) use base64_bytes;

const VALIDATED_KEYS: usize = 1024;

thread_local! {
    /// A cache of Ed25519 public keys that have already been validated, indexed by their first two bytes. It saves
    /// repeating the validation, because the same few keys are parsed from records again and again.
    static VALIDATED: RefCell<Vec<Option<[u8; 32]>>> = const { RefCell::new(Vec::new()) };
}

/// An Ed25519 public key, which is the canonical encoding of a point that does not have small order. In JSON it is 32
/// bytes in base64.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// The placeholder key that marks the networks in a policy. It is text that happens to be a valid public key, so nobody
    /// knows a private key for it.
    pub(super) const OF_NETWORKS: Self = Self(*b"Arctic policy: source network 11");

    pub fn from_bytes(bytes: [u8; 32]) -> Result<Self, KeyError> {
        #[cfg(debug_assertions)]
        if stub::is_on() {
            return Ok(Self(bytes));
        }
        let slot = usize::from(u16::from_le_bytes([bytes[0], bytes[1]])) % VALIDATED_KEYS;
        if VALIDATED.with_borrow(|validated| validated.get(slot) == Some(&Some(bytes))) {
            return Ok(Self(bytes));
        }
        let key = ed25519_dalek::VerifyingKey::from_bytes(&bytes).map_err(|_| KeyError::NotAPoint)?;
        if !is_reduced(&bytes) {
            return Err(KeyError::NotAPoint);
        }
        if key.is_weak() {
            return Err(KeyError::SmallOrder);
        }
        VALIDATED.with_borrow_mut(|validated| {
            validated.resize(VALIDATED_KEYS, None);
            validated[slot] = Some(bytes);
        });
        Ok(Self(bytes))
    }
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
    /// Verifies an Ed25519 signature `(R, S)` strictly: S must be canonical, and neither R nor the key may have small
    /// order (RFC 8032 with the checks of cluster.md §1).
    pub fn verify(&self, message: &[u8], signature: &Signature) -> bool {
        #[cfg(debug_assertions)]
        stub::count();
        #[cfg(debug_assertions)]
        if stub::is_on() {
            return stub::signature(&self.0, message) == *signature;
        }
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        ed25519_dalek::VerifyingKey::from_bytes(&self.0).is_ok_and(|k| k.verify_strict(message, &signature).is_ok())
    }
}

/// Returns whether an Ed25519 public key is canonically encoded, which means that its y coordinate is below 2^255 - 19.
/// Without this check, one peer could present the same key in two encodings.
fn is_reduced(bytes: &[u8; 32]) -> bool {
    bytes[31] & 0x7f != 0x7f || bytes[1..31].iter().any(|b| *b != 0xff) || bytes[0] < 0xed
}

impl std::str::FromStr for PublicKey {
    type Err = KeyError;
    fn from_str(s: &str) -> Result<Self, KeyError> {
        Self::from_bytes(fixed_base64(s)?)
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64.encode(self.0))
    }
}
as_text!(PublicKey);

base64_bytes!(
    /// An Ed25519 signature.
    pub Signature, SIGNATURE_BYTES);
base64_bytes!(
    /// An X25519 public key, as used for tunnels and for the ephemeral keys of a handshake.
    pub X25519Public, 32);

/// An Ed25519 private key, from which the public key is derived. It implements neither `Debug` nor `Serialize`, and is
/// zeroed on drop.
#[derive(Clone)]
pub struct SigningKey {
    seed: Zeroizing<[u8; 32]>,
    inner: ed25519_dalek::SigningKey,
}

impl SigningKey {
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self { inner: ed25519_dalek::SigningKey::from_bytes(&seed), seed: Zeroizing::new(seed) }
    }
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }
    pub fn public(&self) -> PublicKey {
        PublicKey(self.inner.verifying_key().to_bytes())
    }
    pub fn sign(&self, message: &[u8]) -> Signature {
        #[cfg(debug_assertions)]
        if stub::is_on() {
            return stub::signature(self.public().as_bytes(), message);
        }
        Signature(self.inner.sign(message).to_bytes())
    }
    /// Returns the Ed25519 private key in PKCS#8 DER, the form that TLS and JWT libraries accept.
    pub fn to_pkcs8_der(&self) -> Zeroizing<Vec<u8>> {
        // RFC 8410 §7: version 0, algorithm 1.3.101.112, an OCTET STRING within an OCTET STRING.
        const PREFIX: [u8; 16] =
            [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
        Zeroizing::new([&PREFIX[..], &self.seed[..]].concat())
    }
    /// Derives the X25519 private key for tunnels as HKDF-SHA256 of the seed, with info `arctic/x25519/v1`
    /// (cluster.md §1).
    pub fn x25519_secret(&self) -> x25519_dalek::StaticSecret {
        let mut okm = Zeroizing::new([0u8; 32]);
        hkdf::Hkdf::<sha2::Sha256>::new(None, self.seed.as_slice())
            .expand(b"arctic/x25519/v1", okm.as_mut_slice())
            .expect("32 bytes is a valid HKDF-SHA256 length");
        x25519_dalek::StaticSecret::from(*okm)
    }
    pub fn x25519_public(&self) -> X25519Public {
        X25519Public(x25519_dalek::PublicKey::from(&self.x25519_secret()).to_bytes())
    }
}

/// Fast, insecure stand-ins for Ed25519 signatures. They make a simulation ten times as fast, and suit only simulations
/// that do not test forgery. Only development builds have them, and Clippy lets only the simulator switch them on.
#[cfg(debug_assertions)]
pub mod stub {
    use super::Signature;
    use sha2::{Digest, Sha256};
    use std::cell::Cell;

    thread_local! {
        static ON: Cell<bool> = const { Cell::new(false) };
        static VERIFICATIONS: Cell<u64> = const { Cell::new(0) };
    }

    /// Returns the number of real and stub signatures that this thread has verified.
    pub fn verifications() -> u64 {
        VERIFICATIONS.get()
    }

    pub(super) fn count() {
        VERIFICATIONS.set(VERIFICATIONS.get() + 1);
    }

    /// Sets whether this thread signs and verifies with a keyed hash instead of Ed25519, and accepts every public key
    /// as a valid point.
    pub fn switch(on: bool) {
        ON.set(on);
    }

    pub(super) fn is_on() -> bool {
        ON.get()
    }

    /// Returns an insecure stand-in for a signature, which is a hash of the key and the message. The message already
    /// includes the signature domain.
    pub(super) fn signature(public: &[u8; 32], message: &[u8]) -> Signature {
        let half: [u8; 32] = Sha256::new().chain_update(public).chain_update(message).finalize().into();
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&half);
        bytes[32..].copy_from_slice(public);
        Signature(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_order_and_malformed_keys_are_rejected() {
        assert_eq!(PublicKey::from_bytes([0; 32]), Err(KeyError::SmallOrder));
        let mut identity = [0; 32];
        identity[0] = 1;
        assert_eq!(PublicKey::from_bytes(identity), Err(KeyError::SmallOrder));
        // y = 3 is on the curve, and 3 + p is a non-canonical encoding of the same point.
        let mut three = [0; 32];
        three[0] = 3;
        assert!(PublicKey::from_bytes(three).is_ok());
        let mut raised = [0xff; 32];
        (raised[0], raised[31]) = (0xed + 3, 0x7f);
        assert_eq!(PublicKey::from_bytes(raised), Err(KeyError::NotAPoint));
        assert!(matches!("AAAA".parse::<PublicKey>(), Err(KeyError::Encoding { expected: 32 })));
    }

    #[test]
    fn a_signature_verifies_only_its_own_message() {
        let key = SigningKey::from_seed([3; 32]);
        let signature = key.sign(b"a");
        assert!(key.public().verify(b"a", &signature));
        assert!(!key.public().verify(b"b", &signature));
        let mut raised = *signature.as_bytes();
        raised[63] |= 0xe0;
        assert!(!key.public().verify(b"a", &Signature(raised)));
    }

    #[cfg(debug_assertions)]
    #[test]
    #[allow(clippy::disallowed_methods)]
    fn a_stub_signature_verifies_only_for_its_key_and_message() {
        let (key, other) = (SigningKey::from_seed([3; 32]), SigningKey::from_seed([4; 32]));
        stub::switch(true);
        let signature = key.sign(b"a");
        let verdicts = [(&key, b"a"), (&key, b"b"), (&other, b"a")].map(|(k, m)| k.public().verify(m, &signature));
        stub::switch(false);
        assert_eq!(verdicts, [true, false, false]);
        assert!(!key.public().verify(b"a", &signature), "a stub signature is not a valid Ed25519 signature");
    }
}
