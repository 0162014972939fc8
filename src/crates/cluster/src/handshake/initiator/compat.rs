//! Releases 963e031 and 867fc11 do not support license proofs, so a handshake with them must send the license itself.
//! The license is a secret and anybody can pose as such an agent, so the initiator sends it only under the conditions
//! in this module.

use super::{Claim, Here, Initiator, Reason, Step, Tried};
use arctic_core::model::PublicKey;

#[derive(Default)]
pub(super) struct LicenseFallback {
    /// Whether the operator may read the license, and may therefore decide who receives it.
    may_reveal_license: bool,
    /// Whether the current endpoint is on a private network.
    is_private_network: bool,
    /// The key of the responder that does not support proofs and is sent the license itself.
    reveals_to: Option<PublicKey>,
    revealed_blindly: bool,
}

/// Returns the responder if its refusal looks like that of an older agent, which treats the proof as a malformed
/// license and does not sign refusals.
pub(super) fn refused_proof<'a>(step: &'a Step, tried: &Tried) -> Option<&'a Claim> {
    let Step::Finish { claim, sent_proof: true, .. } = step else { return None };
    (tried.reason == Reason::LicenseInvalid && !tried.is_authentic).then_some(claim)
}

impl LicenseFallback {
    /// Returns whether the handshake may be repeated with the license in place of the proof.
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
    /// Allows sending the license to an agent of an older release whose key is pinned or which is on a private network.
    pub fn with_license_fallback(mut self, is_allowed: bool) -> Self {
        self.fallback.may_reveal_license = is_allowed;
        self
    }

    /// Sets whether the endpoint of the pending request is on a private network. The driver must report this, because
    /// only it can resolve names.
    pub fn set_private_network(&mut self, is_private: bool) {
        self.fallback.is_private_network = is_private;
    }

    /// Returns whether the license was sent to a responder whose key nobody had confirmed.
    pub fn has_revealed_license_blindly(&self) -> bool {
        self.fallback.revealed_blindly
    }
}
