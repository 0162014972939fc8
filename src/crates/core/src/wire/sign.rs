//! The format of all signed messages, which is Ed25519 over `domain || 0x00 || lp(f1) || lp(f2) …` (cluster.md §1).

use crate::model::{PublicKey, Signature, SigningKey, words};

words! {
    /// The purpose of a signature. A signature that was made in one domain never verifies in another.
    pub enum Domain {
        License, "arctic/license/v1";
        HandshakeResponder, "arctic/handshake/resp/v1";
        HandshakeInitiator, "arctic/handshake/init/v1";
        Voucher, "arctic/voucher/v1";
        Record, "arctic/record/v1";
        Deactivate, "arctic/deactivate/v1";
        Request, "arctic/request/v1";
        Invitation, "arctic/invitation/v1";
        InvitationRequest, "arctic/invitation/request/v1";
        LicenseProof, "arctic/license/proof/v1";
        HandshakeRefusal, "arctic/handshake/refusal/v1";
        IdentityConflict, "arctic/identity-conflict/v1";
    }
}

/// Builds a message for signing, field by field. Each field is a 4-byte big-endian length followed by its bytes (`lp`),
/// and integers are 8 bytes big-endian.
#[derive(Clone)]
pub struct Transcript(Vec<u8>);

impl Transcript {
    pub fn new(domain: Domain) -> Self {
        Self([domain.text().as_bytes(), &[0]].concat())
    }

    pub fn field(mut self, bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        let length = u32::try_from(bytes.len()).expect("signed fields are bounded far below 4 GiB");
        self.0.extend_from_slice(&length.to_be_bytes());
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn integer(self, n: u64) -> Self {
        self.field(n.to_be_bytes())
    }

    /// Appends bytes without a length prefix to the message that will be signed. Only license signatures use this,
    /// because their single field is the rest of the message (licensing.md §1).
    pub fn rest(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn sign(&self, key: &SigningKey) -> Signature {
        key.sign(&self.0)
    }

    pub fn verify(&self, key: &PublicKey, signature: &Signature) -> bool {
        key.verify(&self.0, signature)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_verifies_only_in_its_own_domain() {
        let key = SigningKey::from_seed([9; 32]);
        for made in Domain::ALL {
            let signature = Transcript::new(made).field("x").sign(&key);
            for tried in Domain::ALL {
                let ok = Transcript::new(tried).field("x").verify(&key.public(), &signature);
                assert_eq!(ok, made == tried);
            }
        }
    }

    #[test]
    fn field_boundaries_are_part_of_the_message() {
        let key = SigningKey::from_seed([9; 32]);
        let signature = Transcript::new(Domain::Record).field("ab").field("c").sign(&key);
        assert!(!Transcript::new(Domain::Record).field("a").field("bc").verify(&key.public(), &signature));
    }
}
