//! Lets the fuzz target pass the authentication of a request to redeem an invitation.

use super::{Invitation, Redeem, SigningKey, id_of, mac_of, proof_of, request_transcript};

/// Makes a fuzzed request to redeem an invitation pass authentication. A signed request is signed again with `key`, and
/// an unsigned request stays unsigned.
pub fn authenticate(ask: &mut Redeem, invitation: &Invitation, key: &SigningKey) {
    if ask.signature.is_some() {
        ask.public_key = key.public();
        ask.invitation = mac_of(&proof_of(invitation), ask);
        ask.signature = Some(request_transcript(ask).sign(key));
    } else {
        ask.invitation = id_of(invitation);
    }
}
