//! Proves knowledge of an Ed25519 signature without revealing it (cluster.md §4).
//!
//! A signature `(R, S)` of the message `M` by the key `A` satisfies `S·B = R + H(R, A, M)·A`. Anybody who is given `R`
//! can compute the right-hand side, but only a holder of the signature knows its discrete logarithm `S`. The holder
//! therefore uses `S` as a private key and signs a challenge with it. This is the identity-based Schnorr signature of
//! Galindo and Garcia, and the result is verified like any other Ed25519 signature.

use super::{PublicKey, SIGNATURE_BYTES, Signature};
use curve25519_dalek::{EdwardsPoint, Scalar, edwards::CompressedEdwardsY};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha512};

const HALF: usize = SIGNATURE_BYTES / 2;
const NONCE_DOMAIN: &[u8] = b"arctic/signature-proof/nonce/v1";

super::base64_bytes!(
    /// `R`, the first half of an Ed25519 signature. It can be revealed, because the signature cannot be rebuilt without
    /// the second half.
    pub(crate) Commitment, HALF);

/// A proof that the sender knows an Ed25519 signature, which does not reveal that signature. The proof is valid for one
/// challenge only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignatureProof {
    commitment: Commitment,
    proof: Signature,
}

impl Signature {
    /// Returns a proof, valid only for `challenge`, that the caller knows this Ed25519 signature. The proof does not
    /// reveal the signature.
    pub fn prove_knowledge(&self, challenge: &[u8]) -> SignatureProof {
        let half = |start: usize| -> [u8; HALF] { std::array::from_fn(|i| self.0[start + i]) };
        let commitment = Commitment(half(0));
        #[cfg(debug_assertions)]
        if super::stub::is_on() {
            return SignatureProof { commitment, proof: super::stub::signature(&commitment.0, challenge) };
        }
        let private = Scalar::from_bytes_mod_order(half(HALF));
        let public = EdwardsPoint::mul_base(&private).compress();
        // As in RFC 8032, the nonce depends on the private key and the message, so it never repeats for two messages.
        let nonce = hash_to_scalar([NONCE_DOMAIN, &self.0, challenge]);
        let r = EdwardsPoint::mul_base(&nonce).compress();
        let s = nonce + hash_to_scalar([r.as_bytes(), public.as_bytes(), challenge]) * private;
        let mut proof = [0; SIGNATURE_BYTES];
        proof[..HALF].copy_from_slice(r.as_bytes());
        proof[HALF..].copy_from_slice(s.as_bytes());
        SignatureProof { commitment, proof: Signature(proof) }
    }
}

impl PublicKey {
    /// Verifies a proof that its sender knows this key's signature of `message`. Returns false if the proof is invalid
    /// or was made for a challenge other than `challenge`.
    pub fn verify_knowledge(&self, message: &[u8], proof: &SignatureProof, challenge: &[u8]) -> bool {
        self.derived_key(message, proof.commitment.as_bytes()).is_some_and(|key| key.verify(challenge, &proof.proof))
    }

    /// Returns the public key against which a proof of knowing an Ed25519 signature is verified. It is `R + H(R, A,
    /// M)·A`, for the signature's first half `R`, the signer's key `A` and the message `M`.
    fn derived_key(&self, message: &[u8], commitment: &[u8; HALF]) -> Option<PublicKey> {
        #[cfg(debug_assertions)]
        if super::stub::is_on() {
            return super::stub::signature(&self.0, message).0.starts_with(commitment).then_some(Self(*commitment));
        }
        let (r, a) = (CompressedEdwardsY(*commitment).decompress()?, CompressedEdwardsY(self.0).decompress()?);
        let point = r + hash_to_scalar([commitment, &self.0, message]) * a;
        Self::from_bytes(point.compress().to_bytes()).ok()
    }
}

pub(super) fn hash_to_scalar(parts: [&[u8]; 3]) -> Scalar {
    let hash = parts.iter().fold(Sha512::new(), |hash, part| hash.chain_update(part));
    Scalar::from_bytes_mod_order_wide(&hash.finalize().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::SigningKey;

    #[test]
    fn a_proof_is_valid_for_one_key_one_message_and_one_challenge() {
        for seed in 0..16 {
            let (key, other) = (SigningKey::from_seed([seed; 32]), SigningKey::from_seed([seed + 1; 32]));
            let proof = key.sign(b"license").prove_knowledge(b"session");
            assert!(key.public().verify_knowledge(b"license", &proof, b"session"));
            assert!(!other.public().verify_knowledge(b"license", &proof, b"session"));
            assert!(!key.public().verify_knowledge(b"larger license", &proof, b"session"));
            assert!(!key.public().verify_knowledge(b"license", &proof, b"another session"));
        }
    }

    #[test]
    fn a_proof_needs_the_second_half_of_the_signature_and_does_not_contain_it() {
        let key = SigningKey::from_seed([1; 32]);
        let signature = key.sign(b"license");
        let proofs = [b"one", b"two"].map(|challenge| signature.prove_knowledge(challenge));
        assert_ne!(proofs[0].proof.0[..HALF], proofs[1].proof.0[..HALF], "a repeated nonce would reveal the signature");
        for guess in proofs[0].proof.0.chunks(HALF) {
            let mut guessed = signature;
            guessed.0[HALF..].copy_from_slice(guess);
            assert!(!key.public().verify(b"license", &guessed));
            assert!(!key.public().verify_knowledge(b"license", &guessed.prove_knowledge(b"three"), b"three"));
        }
    }
}
