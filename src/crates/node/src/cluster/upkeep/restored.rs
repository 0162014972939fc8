//! Tracks whether a database that was restored from a backup has caught up with the cluster. Until gossip has delivered
//! the changes made since the backup, the store rejects changes to this peer's services, because such a change would
//! overwrite the newer version of the service on every peer (operations.md §6).

use super::StoreUpkeep;
use crate::state::STORE_RETRY;
use arctic_cluster::membership;
use arctic_core::model::Finding;
use arctic_store::{BEHIND_HINT, StoreError};
use std::time::Duration;

/// How often the agent checks whether a database that was restored from a backup has caught up with the cluster.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl StoreUpkeep {
    /// Returns whether a database that was restored from a backup is still behind the cluster, and sets or clears the
    /// finding `database.behind` that `status` and `doctor` show.
    pub(crate) fn report_behind(&self) -> Result<bool, StoreError> {
        let restored_from = self.store.read(|v| v.restored_from())?;
        let finding = restored_from.map(|saved_at| {
            let cause = format!(
                "this host was restored from a backup taken at {saved_at} and is behind the cluster until it \
                     has synced with a peer: this host's services and credentials may be outdated, and it \
                     rejects changes to its services"
            );
            Finding::new("database.behind", cause, BEHIND_HINT)
        });
        self.findings.set("restore", finding.into_iter().collect());
        Ok(restored_from.is_some())
    }

    /// Waits until a restored database has caught up with the cluster. Returns immediately if the database was not
    /// restored.
    pub(crate) async fn catch_up_after_restore(&self) {
        loop {
            let pause = match self.end_restore_if_caught_up().await.and_then(|()| self.report_behind()) {
                Ok(false) | Err(StoreError::NotAMember) => return,
                Ok(true) => POLL_INTERVAL,
                Err(e) => {
                    tracing::error!(error = %e, "cannot update the state of the restored database; retrying");
                    STORE_RETRY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn end_restore_if_caught_up(&self) -> Result<(), StoreError> {
        if !self.store.read(|v| v.is_behind())? {
            return Ok(());
        }
        let author = self.local.identity().ok_or(StoreError::NotAMember)?;
        // Records that gossip has received count only once they are committed to the store.
        let _commits = self.member.commit_lock().await;
        let has_caught_up =
            self.member.with(|member, _| member.gossip.has_caught_up() && member.next_event().is_none());
        let is_alone = self.store.read(|v| v.trusted_peers())?.iter().all(|peer| peer.peer_id == author.peer_id);
        if has_caught_up != Some(true) && !is_alone {
            return Ok(());
        }
        let has_heard_all = self.awaited_members()?.is_empty();
        let write = self.store.write_as_member(move |tx| {
            if has_heard_all {
                tx.adopt_recovered(author.peer_id)?;
            }
            tx.set_restored_from(None)?;
            membership::resume_writing(tx, &author)
        });
        write.await
    }
}
