//! Routine maintenance of the database: recording each start of the agent, and checkpointing when the database is idle.

mod recovered;
mod restored;

use crate::state::{LocalPeer, Shared, SharedMember};
use arctic_cluster::membership::{self, Author};
use arctic_core::model::{Findings, LicenseId};
use arctic_store::{Store, StoreError};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// How long the database must go without writes before the agent checkpoints its write-ahead log.
const IDLE_BEFORE_CHECKPOINT: Duration = Duration::from_secs(2);
/// How often the agent tests whether its database accepts writes again after a write has failed, for example on a full
/// disk.
const REFUSED_RETRY: Duration = Duration::from_secs(10);

/// Records each start of the agent, checkpoints an idle database, and allows changes to services again once a restored
/// or lost database has caught up.
pub struct StoreUpkeep {
    store: Store,
    findings: Findings,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    /// Whether the database write that records the current start of the agent failed and must be repeated.
    is_start_unwritten: AtomicBool,
}

impl StoreUpkeep {
    pub fn new(shared: &Shared) -> Arc<Self> {
        Arc::new(Self {
            store: shared.store.clone(),
            findings: shared.findings.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            is_start_unwritten: AtomicBool::default(),
        })
    }

    /// Increments the count of the agent's starts in the database, and publishes the agent's current settings in its
    /// peer record. A transient disk error does not fail the start: the write is retried later, so that the agent can
    /// still run the stored services.
    pub(crate) async fn write_start(&self, author: &Arc<Author>, license: LicenseId) -> Result<(), StoreError> {
        let (author, settings) = (author.clone(), self.local.own_settings());
        let write = self.store.write(move |tx| -> Result<(), StoreError> {
            let was_contested = tx.is_contested()?;
            tx.count_start()?;
            tx.set_inherited(&tx.inherited(author.peer_id)?)?;
            if was_contested {
                membership::resume_writing(tx, &author)?;
            }
            let Some(own) = tx.peer(author.peer_id)? else { return Ok(()) };
            membership::publish_settings(tx, &author, own, &settings, license)
        });
        let written = write.await;
        let is_unwritten = written.as_ref().is_err_and(StoreError::is_passing);
        self.is_start_unwritten.store(is_unwritten, Ordering::SeqCst);
        if is_unwritten { Ok(()) } else { written }
    }

    /// Returns how often this agent has started, including the current start even if it has not been written yet.
    pub(crate) fn count_of_starts(&self, written: u64) -> u64 {
        written + u64::from(self.is_start_unwritten.load(Ordering::SeqCst))
    }

    pub(crate) async fn drive_store(self: Arc<Self>, stop: CancellationToken) {
        tokio::join!(
            stop.run_until_cancelled(self.catch_up_after_restore()),
            stop.run_until_cancelled(self.complete_recoveries()),
            self.settle_when_quiet(&stop)
        );
    }

    async fn settle_when_quiet(&self, stop: &CancellationToken) {
        let mut revision = self.store.revision();
        let mut is_settled = false;
        loop {
            let pause = if is_settled { REFUSED_RETRY } else { IDLE_BEFORE_CHECKPOINT };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => is_settled = false,
                () = tokio::time::sleep(pause) => {
                    let is_unwritten = self.is_start_unwritten.load(Ordering::SeqCst);
                    if !is_settled || is_unwritten || self.store.is_refused() {
                        let is_empty = self.store.settle();
                        self.retry_write_start().await;
                        is_settled = is_empty || self.store.is_refused();
                    }
                }
            }
        }
    }

    async fn retry_write_start(&self) {
        if self.is_start_unwritten.load(Ordering::SeqCst)
            && let (Some(author), Some(entitlement)) = (self.local.identity(), self.local.entitlement())
            && let Err(e) = self.write_start(&author, entitlement.document.license_id()).await
        {
            tracing::error!(error = %e, "cannot record the start of the agent in the database");
        }
    }
}
