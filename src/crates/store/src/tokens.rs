//! The access tokens that were revoked before their expiry. Each host keeps its own list, which outlasts a restart.

use super::{StoreError, Tx, View};
use arctic_core::model::{ClientId, UnixTime};
use serde::{Deserialize, Serialize};

const REVOKED_TOKENS: &str = "revoked_tokens";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedToken {
    pub client_id: ClientId,
    /// The token's `jti` claim.
    pub token_id: String,
    /// The time by which the token has certainly expired, so that it can be forgotten.
    pub expired_by: UnixTime,
}

impl RevokedToken {
    pub fn is(&self, client_id: ClientId, token_id: &str) -> bool {
        self.client_id == client_id && self.token_id == token_id
    }
}

impl View<'_> {
    pub fn revoked_tokens(&self) -> Result<Vec<RevokedToken>, StoreError> {
        Ok(self.meta(REVOKED_TOKENS)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    pub fn set_revoked_tokens(&self, tokens: &[RevokedToken]) -> Result<(), StoreError> {
        self.set_meta(REVOKED_TOKENS, &tokens)
    }
}
