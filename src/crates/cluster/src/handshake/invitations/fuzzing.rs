//! Lets the fuzz target pass the authentication of a request to redeem an invitation.

use super::{Invitation, Redeem, SigningKey, signed_request};

/// Makes a fuzzed request to redeem an invitation pass authentication, as the request of the host with `key`.
pub fn authenticate(ask: &mut Redeem, invitation: &Invitation, key: &SigningKey) {
    *ask = signed_request(invitation, key, ask.ephemeral);
}
