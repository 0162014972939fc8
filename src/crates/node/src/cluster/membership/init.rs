//! Handles `POST /v1/cluster/init`, which returns the current cluster or, if forced, replaces it with a new one
//! (api.md §8).

use super::Membership;
use crate::{process::identity::Identity, state::not_bootstrapped};
use arctic_cluster::membership;
use arctic_core::{
    model::{ClusterId, Code, PeerId, Refused},
    wire::record::{RecordKey, kind},
};
use arctic_store::StoreError;
use serde_json::json;
use std::sync::Arc;

/// The state of the cluster after `POST /v1/cluster/init`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterInit {
    pub cluster_id: ClusterId,
    /// The peer that created the cluster, or `None` if that peer has left.
    pub created_by: Option<PeerId>,
    pub oldest_peer_id: PeerId,
    pub was_created: bool,
}

impl Membership {
    /// Returns the cluster that this agent belongs to. With `force`, the agent first starts a new cluster that contains
    /// only itself. `force` is rejected while any other peer is healthy, because that peer still trusts this agent and
    /// would merge the two clusters again. A dry run changes nothing and returns the existing cluster.
    pub async fn init_cluster(&self, force: bool, dry_run: bool) -> Result<ClusterInit, Refused> {
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        if force {
            self.refuse_while_peers_are_healthy(identity.peer_id)?;
        }
        if force && !dry_run {
            self.create_new_cluster(identity.clone()).await?;
            self.reachability.forget_all();
            self.cluster_lock.refresh_lock()?;
        }
        let (facts, records, peers) = self
            .store
            .read::<_, StoreError>(|v| Ok((v.cluster()?, v.records_of(kind::CLUSTER)?, v.trusted_peers()?)))?;
        let cluster_id = facts.ok_or_else(not_bootstrapped)?.cluster_id;
        Ok(ClusterInit {
            cluster_id,
            created_by: membership::creator_of(&records, cluster_id),
            oldest_peer_id: peers.iter().map(|p| p.peer_id).min().unwrap_or(identity.peer_id),
            was_created: force,
        })
    }

    async fn create_new_cluster(&self, author: Arc<Identity>) -> Result<(), StoreError> {
        let _guard = self.local.membership_lock().await;
        // Hold the commit lock, so that no gossip result from the old cluster is committed after the new cluster is
        // created.
        let _commits = self.member.commit_lock().await;
        let now = self.env.clock.unix();
        let id = ClusterId::mint(now, &mut self.ids.fork_rng());
        self.store
            .write_as_member(move |tx| -> Result<(), StoreError> {
                let foreign = tx.all_records()?.into_iter().map(|r| r.key).filter(|k| k.owner != author.peer_id);
                let foreign: Vec<RecordKey> = foreign.collect();
                membership::start_new_cluster(tx, &author, &foreign, id, now)?;
                // Discard the undo data of unconfirmed changes, because a revert would restore services of the old cluster.
                tx.confirm_remote_changes(None)?;
                tx.keep_undone()?;
                tx.set_pending_confirm(None)
            })
            .await?;
        self.end_join();
        tracing::warn!(cluster = %id, "this agent now forms a new cluster by itself; all state from other peers was deleted");
        self.gossip.start_member()
    }

    fn refuse_while_peers_are_healthy(&self, own: PeerId) -> Result<(), Refused> {
        let others = self.store.read(|v| v.trusted_peers())?.into_iter().filter(|p| p.peer_id != own);
        let healthy: Vec<_> = others.filter(|p| self.member.is_healthy(p.peer_id)).collect();
        if healthy.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = healthy.iter().map(|p| p.display_name()).collect();
        let text = format!(
            "cannot create a new cluster, because these healthy peers would merge this agent back into the old one: {}",
            names.join(", ")
        );
        Err(Refused::new(Code::Conflict, text)
            .with_details(json!({ "peers": healthy.iter().map(|p| p.peer_id).collect::<Vec<_>>() }))
            .with_hint(format!("first run this command on one of those peers: arctic peers delete {own}")))
    }
}
