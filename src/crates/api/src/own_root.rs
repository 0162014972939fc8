//! Keeps the other members from changing an inline server (sites.md §4).

use super::{caller::Caller, request::Request};
use arctic_cluster::membership::site_record;
use arctic_core::model::{Code, PeerId, Refused};
use serde_json::json;

impl Request {
    /// Rejects a change of a server that obeys only its own root, unless the request comes from there.
    pub(super) async fn check_own_root(&self) -> Result<(), Refused> {
        let is_served_here = self.target.is_none() && self.endpoint.changes_host();
        let Some(own) = self.node().peer_id().filter(|_| is_served_here && self.caller != Caller::Recovery) else {
            return Ok(());
        };
        let store = self.node().store();
        if !store.read(|v| site_record(v, own))?.obeys_only_root() || self.is_from_own_login(own).await? {
            return Ok(());
        }

        let name = store.read(|v| v.peer(own))?.map_or_else(|| own.to_string(), |row| row.display_name());
        Err(Refused::new(Code::Forbidden, format!("{name} is an inline server, so only its own root can change it"))
            .with_details(json!({ "needs": "recovery_token" }))
            .with_hint(format!(
                "run the command as root on {name}, or let the cluster's administrators manage it by running \
                 `arctic up --inline --managed` there"
            )))
    }

    /// Any administrator can sign a token for any credential, and learns the secret of a client that fails over to it. So the
    /// credential, the token and the connection must all be this host's.
    async fn is_from_own_login(&self, own: PeerId) -> Result<bool, Refused> {
        let Caller::Client { client_id, .. } = self.caller else { return Ok(false) };
        let credential = self.node().store().read(|v| v.credential_at(Some(own), client_id))?;
        if credential.is_none_or(|(owner, _)| owner != own) || self.bearer_issued_by(|issuer| issuer == own).is_err() {
            return Ok(false);
        }

        let client = self.source.to_canonical();
        if client.is_loopback() {
            return Ok(true);
        }
        let host = self.node().env().kernel.read_host().await.map_err(Refused::internal)?;
        Ok(host.addresses().any(|address| address == client))
    }
}
