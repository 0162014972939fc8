//! The messages with which a new host redeems an invitation for the cluster's license (cluster.md §11).

use super::handshake::{INIT_MAX_BYTES, InvitationId, Message, MessageError, Sealed};
use super::sign::{Domain, Transcript};
use crate::model::{ClusterId, PublicKey, Signature, X25519Public};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub const REDEEM_PATH: &str = "/v1/handshake/invitation";

/// A new host's request to redeem an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redeem {
    /// Identifies the invitation without revealing its secret. It is a MAC over `public_key` and `ephemeral`, keyed with that
    /// secret.
    pub invitation: InvitationId,
    /// The public key of the new host that redeems an invitation. Once the invitation has been redeemed, it is rejected
    /// for any other key.
    pub public_key: PublicKey,
    pub ephemeral: X25519Public,
    /// The signature of [`request_transcript`] by `public_key`.
    pub signature: Signature,
}

/// The inviting peer's response to a new host that redeems an invitation. It contains the cluster's license in an
/// encrypted [`LicensePart`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redeemed {
    pub ephemeral: X25519Public,
    pub sealed: Sealed,
    pub signature: Signature,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LicensePart {
    /// The cluster's license document, exactly as it was issued.
    pub license: Value,
}

impl Message for Redeem {
    const MAX_BYTES: usize = INIT_MAX_BYTES;
}

impl Message for Redeemed {
    fn check(&self) -> Result<(), MessageError> {
        self.sealed.check()
    }
}

impl Message for LicensePart {}

/// Returns the bytes that a new host signs in its request to redeem an invitation.
pub fn request_transcript(ask: &Redeem) -> Transcript {
    Transcript::new(Domain::InvitationRequest)
        .field(ask.invitation.0)
        .field(ask.public_key.as_bytes())
        .field(ask.ephemeral.as_bytes())
}

/// Returns the bytes that the inviting peer signs in its response when an invitation is redeemed.
pub fn transcript(ask: &Redeem, cluster_id: ClusterId, ephemeral: &X25519Public, sealed: &Sealed) -> Transcript {
    Transcript::new(Domain::Invitation)
        .field(ask.invitation.0)
        .field(ask.public_key.as_bytes())
        .field(cluster_id.to_string())
        .field(ask.ephemeral.as_bytes())
        .field(ephemeral.as_bytes())
        .field(&sealed.0)
}
