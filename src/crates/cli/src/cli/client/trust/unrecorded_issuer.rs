//! Finds out whether a restricted member issued a credential that release 0.2.0 stored without saying so.
//!
//! Such an entry lists that member first. So does an administrator's entry after the removal of the peers before it.

use super::Trust;
use crate::cli::{
    client::{ApiRequest, exchange::is_of_this_host},
    config::{ClusterEntry, Config, PeerEntry, restricted_id},
    output::log::Log,
};
use arctic_core::model::OrderBy;
use std::time::Duration;

impl Trust {
    /// Settles who issued the credential of a cluster, and records the result. While that is unknown, the credential
    /// counts as an administrator's.
    pub(crate) async fn settle_issuer(&mut self, cluster_key: &str, limit: Duration, log: Log) {
        let Some(entry) = self.config.clusters.get(cluster_key).filter(|entry| entry.restricted_issuer().is_none())
        else {
            return;
        };
        let Some(first) = entry.peers.first().filter(|peer| peer.is_restricted()) else { return };
        let Some(is_issuer) = self.is_issuer(entry, first, limit, log).await else { return };
        let (client_id, issuer) = (entry.client_id.clone(), restricted_id(&first.peer_id));
        let record = |entry: &mut ClusterEntry| match is_issuer {
            _ if entry.client_id != client_id => {}
            true => entry.set_restricted_issuer(issuer),
            false => entry.peers.order_by_key(PeerEntry::is_restricted),
        };
        self.config.clusters.entry(cluster_key.to_owned()).and_modify(record);
        let path = self.config_path.as_ref().filter(|path| path.is_file());
        if let Some(Err(e)) = path.map(|path| Config::update_cluster(path, cluster_key, record)) {
            log.debug(&format!("cannot record who issued the credential: {}", e.text));
        }
    }

    /// Returns whether `member` issued the credential, or `None` if that is unknown. It counts as the issuer if it runs
    /// on this host or if every administrator rejects the credential, because it then gains nothing by receiving it.
    async fn is_issuer(&self, entry: &ClusterEntry, member: &PeerEntry, limit: Duration, log: Log) -> Option<bool> {
        if let Some(address) = member.addresses().first()
            && is_of_this_host(address).await
        {
            let client = self.client_for(entry, vec![address.clone()], limit, log);
            client.send(&ApiRequest::identity()).await.ok()?;
            if client.agent_key().is_some_and(|key| entry.pinned_keys.get(&member.peer_id) == Some(&key.to_string())) {
                return Some(true);
            }
        }
        let mut rejections = Vec::new();
        for administrator in entry.peers.iter().filter(|peer| !peer.is_restricted()) {
            let Err(e) = self.client_for(entry, administrator.addresses(), limit, log).prove().await else {
                return Some(false);
            };
            rejections.push(e.code == "UNAUTHORIZED");
        }
        (!rejections.is_empty() && !rejections.contains(&false)).then_some(true)
    }
}
