//! Handshakes with agents of releases 963e031 and 867fc11, which do not support license proofs and must be sent the
//! license itself. The license is a secret and anybody can pose as such an agent. The initiator therefore sends it only
//! to a former peer or, with the operator's permission, to an agent whose key is pinned or that is on a private
//! network.

use super::{Claim, Here, Initiator, Reason, Step, Tried};
use arctic_core::model::PublicKey;

#[derive(Default)]
pub(super) struct LicenseFallback {
    /// Whether the operator who started the handshake may read the license, and may therefore have it sent to an agent
    /// of an older release.
    may_reveal_license: bool,
    /// Whether the endpoint that the handshake is currently trying is on a private network, where the secret license
    /// may be sent to an older agent without a pinned key.
    is_private_network: bool,
    /// The public key of the older agent to which this handshake sends the license itself, because that agent does not
    /// support license proofs.
    reveals_to: Option<PublicKey>,
    revealed_blindly: bool,
}

/// Returns the responder's identity if its rejection suggests that it runs an older release. Such an agent treats a
/// license proof as a malformed license, and does not sign its rejections.
pub(super) fn refused_proof<'a>(step: &'a Step, tried: &Tried) -> Option<&'a Claim> {
    let Step::Finish { claim, sent_proof: true, .. } = step else { return None };
    (tried.reason == Reason::LicenseInvalid && !tried.is_authentic).then_some(claim)
}

impl LicenseFallback {
    /// Decides whether to retry the handshake with the secret license itself in place of the proof, and returns true if
    /// so.
    pub(super) fn begin(&mut self, here: Here<'_>, responder: &Claim, is_key_pinned: bool) -> bool {
        let was_member = here.held.revocation_names(&responder.peer_id, &responder.public_key);
        let is_confirmed = is_key_pinned || self.is_private_network;
        // The fallback is allowed only once, so that a responder cannot prolong the handshake by changing keys.
        let is_allowed = self.reveals_to.is_none() && (was_member || (self.may_reveal_license && is_confirmed));
        if is_allowed {
            self.reveals_to = Some(responder.public_key);
            self.revealed_blindly = !was_member && !is_key_pinned;
        }
        is_allowed
    }

    pub(super) fn reveals_to(&self, key: PublicKey) -> bool {
        self.reveals_to == Some(key)
    }
}

impl Initiator {
    /// Lets the handshake send the secret license itself to an agent of an older release, if the operator pinned that
    /// agent's key or the agent is on a private network.
    pub fn with_license_fallback(mut self, is_allowed: bool) -> Self {
        self.fallback.may_reveal_license = is_allowed;
        self
    }

    /// Sets whether the endpoint of the pending handshake request is on a private network. The caller must report this,
    /// because only it can resolve names.
    pub fn set_private_network(&mut self, is_private: bool) {
        self.fallback.is_private_network = is_private;
    }

    /// Returns whether the secret license was sent to an older agent whose public key was neither pinned by the
    /// operator nor known from an earlier membership.
    pub fn has_revealed_license_blindly(&self) -> bool {
        self.fallback.revealed_blindly
    }
}
