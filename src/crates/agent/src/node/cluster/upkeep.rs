//! What a node does for its database beside the writes of others: the word of its start, and order after a while.

use super::Node;
use crate::store::StoreError;
use arctic_cluster::membership::{self, Author};
use arctic_core::model::LicenseId;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// So long nothing is written before the database is settled.
const QUIET: Duration = Duration::from_secs(2);
/// How often a database that takes no writes is tried.
const REFUSED_RETRY: Duration = Duration::from_secs(10);

impl Node {
    /// Counts the start, and publishes what this one was configured with. A disk that refuses does not keep the agent
    /// from carrying what the database holds: it is written later.
    pub(super) async fn write_start(&self, author: &Arc<Author>, license: LicenseId) -> Result<(), StoreError> {
        let (author, settings) = (author.clone(), self.own_settings());
        let write = self.store().write(move |tx| -> Result<(), StoreError> {
            let was_contested = tx.is_contested()?;
            tx.count_start()?;
            if was_contested {
                membership::resume_writing(tx, &author)?;
            }
            let Some(own) = tx.peer(author.peer_id)? else { return Ok(()) };
            membership::publish_settings(tx, &author, own, &settings, license)
        });
        let written = write.await;
        let is_owed = written.as_ref().is_err_and(StoreError::is_passing);
        self.inner.is_start_owed.store(is_owed, Ordering::SeqCst);
        if is_owed { Ok(()) } else { written }
    }

    /// Starts of this peer, this one included.
    pub(super) fn count_of_starts(&self, written: u64) -> u64 {
        written + u64::from(self.inner.is_start_owed.load(Ordering::SeqCst))
    }

    pub(super) async fn drive_store(self, stop: CancellationToken) {
        tokio::join!(stop.run_until_cancelled(self.catch_up_after_restore()), self.settle_when_quiet(&stop));
    }

    async fn settle_when_quiet(&self, stop: &CancellationToken) {
        let mut revision = self.store().revision();
        let mut is_settled = false;
        loop {
            let pause = if is_settled { REFUSED_RETRY } else { QUIET };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                changed = revision.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    is_settled = false;
                }
                () = tokio::time::sleep(pause) => {
                    let is_owed = self.inner.is_start_owed.load(Ordering::SeqCst);
                    if !is_settled || is_owed || self.store().is_refused() {
                        let is_empty = self.store().settle();
                        self.write_owed_start().await;
                        is_settled = is_empty || self.store().is_refused();
                    }
                }
            }
        }
    }

    async fn write_owed_start(&self) {
        if self.inner.is_start_owed.load(Ordering::SeqCst)
            && let (Some(author), Some(entitlement)) = (self.identity(), self.entitlement())
            && let Err(e) = self.write_start(&author, entitlement.document.license_id()).await
        {
            tracing::error!(error = %e, "the start was not written");
        }
    }
}
