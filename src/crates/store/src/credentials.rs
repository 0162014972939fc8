//! API credentials, which are stored as records of the peers that issued them.

use super::{StoreError, View};
use arctic_cluster::membership;
use arctic_core::{
    model::{ClientId, PeerId},
    wire::record::{CredentialBody, kind},
};

impl View<'_> {
    /// Returns the credentials that are valid on every peer, each with the peer that issued it, ordered by client id.
    pub fn credentials(&self) -> Result<Vec<(PeerId, CredentialBody)>, StoreError> {
        self.credentials_at(None)
    }

    /// Returns the credentials that are valid at the peer `own`. Those of a restricted member are valid only there.
    pub fn credentials_at(&self, own: Option<PeerId>) -> Result<Vec<(PeerId, CredentialBody)>, StoreError> {
        let trusted = self.trusted_peers()?;
        let revoked = membership::revoked_clients(self)?;
        let live = self.records_of(kind::CREDENTIAL)?.into_iter().filter(|r| !r.deleted).filter_map(|r| {
            let body: CredentialBody = r.body_as().ok()?;
            let issued_by_a_member = trusted.iter().any(|p| p.peer_id == r.key.owner);
            let named_by_its_id = r.key.id == body.client_id.to_string();
            let counts_here = !r.key.owner.is_restricted() || Some(r.key.owner) == own;
            let usable = issued_by_a_member && counts_here && named_by_its_id && !revoked.contains(&body.client_id);
            usable.then_some((r.key.owner, body))
        });
        Ok(live.collect())
    }

    pub fn credential(&self, id: ClientId) -> Result<Option<(PeerId, CredentialBody)>, StoreError> {
        self.credential_at(None, id)
    }

    pub fn credential_at(
        &self,
        own: Option<PeerId>,
        id: ClientId,
    ) -> Result<Option<(PeerId, CredentialBody)>, StoreError> {
        Ok(self.credentials_at(own)?.into_iter().find(|(_, body)| body.client_id == id))
    }
}
