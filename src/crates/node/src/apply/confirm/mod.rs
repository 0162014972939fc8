//! Reverts a change that nobody has confirmed in time, even across a restart. The operator confirms a change made with
//! `--confirm-within` (compose.md §5). A change made from another host is confirmed when a witness responds to a probe.

mod remote;
mod witnesses;

pub use witnesses::confirming_peers;

use crate::{
    events::{
        Events,
        kinds::{NewEvent, RevertedChange},
    },
    reachability::Reachability,
    state::{LocalPeer, STORE_RETRY, Shared, SharedMember},
    uplinks::Uplinks,
};
use arctic_api_types::requests::CONFIRM_MAX;
use arctic_cluster::membership::PendingConfirm;
use arctic_core::model::Mono;
use arctic_host::{env::Clock, kernel::Kernel};
use arctic_store::{Store, StoreError};
use std::{
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

const IDLE_WAIT: Duration = Duration::from_secs(3600);

/// Reverts a configuration change if the operator does not confirm it before its deadline.
pub struct ConfirmTimer {
    clock: Arc<dyn Clock>,
    store: Store,
    local: Arc<LocalPeer>,
    events: Arc<Events>,
    reachability: Arc<Reachability>,
    uplinks: Arc<Uplinks>,
    kernel: Arc<dyn Kernel>,
    member: Arc<SharedMember>,
    /// When this process last undid a remote change.
    undone_at: Mutex<Option<Mono>>,
}

impl ConfirmTimer {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, uplinks: &Arc<Uplinks>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
            uplinks: uplinks.clone(),
            kernel: shared.env.kernel.clone(),
            member: shared.member.clone(),
            undone_at: Mutex::default(),
        })
    }

    pub(crate) async fn drive_confirm(self: Arc<Self>, stop: CancellationToken) {
        let remote = async { tokio::join!(biased; self.judge_changes(), self.judge_undos()) };
        tokio::join!(self.await_operator(&stop), stop.run_until_cancelled(remote));
    }

    /// The deadline is converted to monotonic time when this task first sees it, so setting the wall clock does not move it.
    async fn await_operator(&self, stop: &CancellationToken) {
        let mut revision = self.store.revision();
        let mut counted: Option<(PendingConfirm, Mono)> = None;
        loop {
            revision.borrow_and_update();
            let wait = self.roll_back_if_due(&mut counted).await.unwrap_or_else(|e| {
                tracing::error!(error = %e, "cannot check for or revert an unconfirmed change; retrying");
                STORE_RETRY
            });
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = revision.changed() => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Reverts the configuration change that awaits the operator's confirmation, if its deadline has passed. Returns
    /// how long to wait before checking again.
    async fn roll_back_if_due(&self, counted: &mut Option<(PendingConfirm, Mono)>) -> Result<Duration, StoreError> {
        let pending = self.store.read(|v| v.pending_confirm())?;
        let clock = &self.clock;
        let now = clock.mono();
        *counted = pending.map(|pending| match counted.take() {
            Some((old, due)) if (&old.id, old.deadline) == (&pending.id, pending.deadline) => (pending, due),
            _ => {
                let left = pending.deadline.saturating_since(clock.unix());
                // A deadline this far away means that the host booted with an unset clock, so revert at once. The change may have
                // locked the operator out.
                let is_clock_unset = left > 2 * CONFIRM_MAX;
                (pending, now + if is_clock_unset { Duration::ZERO } else { left.min(CONFIRM_MAX) })
            }
        });
        let Some((pending, due)) = counted else { return Ok(IDLE_WAIT) };
        let wait = due.saturating_since(now);
        if !wait.is_zero() {
            return Ok(wait);
        }
        // Both a revert and a last-moment confirmation change the store, which wakes the driver.
        self.roll_back(pending.clone()).await.map(|()| IDLE_WAIT)
    }

    async fn roll_back(&self, due: PendingConfirm) -> Result<(), StoreError> {
        let Some(author) = self.local.identity() else { return Ok(()) };
        let now = self.clock.unix();
        let id = due.id.clone();
        let write = self.store.write_as_member(move |tx| {
            // A confirmation that was committed before this transaction counts as on time.
            let Some(pending) = tx.pending_confirm()?.filter(|p| (&p.id, p.deadline) == (&due.id, due.deadline)) else {
                return Ok::<_, StoreError>(None);
            };
            tx.revert(&author, &pending, now).map(Some)
        });
        if let Some(objects) = write.await? {
            self.report(&id, objects, "it was not confirmed in time");
        }
        Ok(())
    }

    fn report(&self, change: &str, objects: Vec<String>, reason: &str) {
        tracing::warn!(change, restored = objects.join(", "), "reverted a change because {reason}");
        let reverted = RevertedChange { change: change.to_owned(), restored: objects, reason: reason.to_owned() };
        self.events.record(&[NewEvent::ChangeReverted(reverted)]);
    }
}
