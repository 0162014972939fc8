//! Proves that the holder of an identity key also holds an X25519 key (cluster.md §1).
//!
//! As in XEdDSA, the X25519 private key makes an Ed25519 signature, which is verified with the Edwards form of the X25519
//! public key. The signed message is the identity key, so a copied proof is of no use to another peer.

use super::{PublicKey, SIGNATURE_BYTES, Signature, SigningKey, X25519Public, knowledge::hash_to_scalar};
use curve25519_dalek::{EdwardsPoint, MontgomeryPoint, Scalar, scalar::clamp_integer};

const DOMAIN: &[u8] = b"arctic/x25519/proof/v1\0";
const NONCE_DOMAIN: &[u8] = b"arctic/x25519/proof/nonce/v1";

fn message(holder: &PublicKey) -> Vec<u8> {
    [DOMAIN, holder.as_bytes()].concat()
}

impl SigningKey {
    /// Returns the proof that [`Self::x25519_public`] belongs to this identity.
    pub fn x25519_proof(&self) -> Signature {
        let private = Scalar::from_bytes_mod_order(clamp_integer(self.x25519_secret().to_bytes()));
        let mut public = EdwardsPoint::mul_base(&private).compress().to_bytes();
        // An X25519 public key has no sign, so the signer takes whichever private key gives the positive point.
        let private = if public[31] & 0x80 == 0 { private } else { -private };
        public[31] &= 0x7f;
        let message = message(&self.public());
        let nonce = hash_to_scalar([NONCE_DOMAIN, self.seed(), &message]);
        let r = EdwardsPoint::mul_base(&nonce).compress();
        let s = nonce + hash_to_scalar([r.as_bytes(), &public, &message]) * private;
        let mut proof = [0; SIGNATURE_BYTES];
        proof.copy_from_slice([r.to_bytes(), s.to_bytes()].as_flattened());
        Signature(proof)
    }
}

impl X25519Public {
    /// Returns whether `proof` shows that this key belongs to the peer with the identity key `holder`.
    pub fn is_held_by(&self, holder: &PublicKey, proof: &Signature) -> bool {
        let proof = ed25519_dalek::Signature::from_bytes(&proof.0);
        let key = MontgomeryPoint(self.0).to_edwards(0).map(ed25519_dalek::VerifyingKey::from);
        key.is_some_and(|key| key.verify_strict(&message(holder), &proof).is_ok())
    }
}
