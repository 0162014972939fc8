//! Undoes a change that was made from another host if this host is cut off afterwards, and makes it again if that turns out to
//! have had another cause (operations.md §6).

use super::ConfirmTimer;
use crate::{
    events::kinds::{NewEvent, ReappliedChange},
    state::STORE_RETRY,
};
use arctic_core::model::{PeerId, lock};
use arctic_store::StoreError;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const HEARD_WITHIN: Duration = Duration::from_secs(60);
/// The least time that an agent gets to reach a witness after its start, or after it has undone a later change.
const RECONNECT: Duration = Duration::from_secs(20);
/// An undo counts as the cure if contact returns within this time.
const CURED_WITHIN: Duration = Duration::from_secs(10);
/// The delay before the first probe, because a response proves nothing until the change has taken effect.
const SETTLE: Duration = Duration::from_secs(1);
/// The same delay after a change of the uplinks. It is longer, because connections need time to move to another uplink.
const SETTLE_UPLINKS: Duration = Duration::from_secs(10);

impl ConfirmTimer {
    pub(super) async fn judge_changes(&self) {
        let (mut revision, mut is_cut_off) = (self.store.revision(), false);
        loop {
            revision.borrow_and_update();
            match self.judge_latest_change(&mut is_cut_off).await {
                Ok(true) => {}
                Ok(false) if revision.changed().await.is_ok() => is_cut_off = false,
                Ok(false) | Err(StoreError::NotAMember) => return,
                Err(e) => {
                    tracing::error!(error = %e, "cannot confirm or undo a remote change; retrying");
                    sleep(STORE_RETRY).await;
                }
            }
        }
    }

    pub(super) async fn judge_undos(&self) {
        let mut revision = self.store.revision();
        loop {
            revision.borrow_and_update();
            match self.judge_undo().await {
                Ok(()) if revision.changed().await.is_ok() => {}
                Ok(()) | Err(StoreError::NotAMember) => return,
                Err(e) => {
                    tracing::error!(error = %e, "cannot check whether an undone change was harmful; retrying");
                    sleep(STORE_RETRY).await;
                }
            }
        }
    }

    /// Waits for contact to return after a provisional undo. If it returns at once, the undo becomes final. Otherwise the line
    /// or the other hosts were down, so the change is made and judged again.
    async fn judge_undo(&self) -> Result<(), StoreError> {
        if !self.store.read(|v| v.undone())?.is_some_and(|undone| undone.is_provisional()) {
            return Ok(());
        }
        let author = self.local.identity().ok_or(StoreError::NotAMember)?;
        let is_fresh = || lock(&self.undone_at).is_some_and(|at| self.clock.mono() - at <= CURED_WITHIN);
        self.hear_witness(author.peer_id, true, is_fresh).await?;
        if is_fresh() {
            return self.store.write_as_member(|tx| tx.keep_undone()).await;
        }
        let now = self.clock.unix();
        if let Some(redone) = self.store.write_as_member(move |tx| tx.redo_remote_changes(&author, now)).await? {
            self.uplinks.reload().await;
            let (change, objects) = (format!("by {}", redone.client), Vec::from_iter(redone.objects));
            tracing::info!(
                change,
                objects = objects.join(", "),
                "made a change again, because undoing it did not restore contact"
            );
            self.events.record(&[NewEvent::ChangeReapplied(ReappliedChange { change, objects })]);
        }
        Ok(())
    }

    /// Confirms the latest remote change if a witness responds in time, and undoes it otherwise. Returns whether there was
    /// such a change. `is_cut_off` says that a later change has already been undone without restoring contact.
    async fn judge_latest_change(&self, is_cut_off: &mut bool) -> Result<bool, StoreError> {
        let author = self.local.identity().ok_or(StoreError::NotAMember)?;
        let mut changes = self.store.read(|v| v.remote_changes())?;
        let of_uplinks = changes.values().any(|change| change.is_of_uplinks());
        let Some((key, latest)) = changes.pop_last() else { return Ok(false) };
        let judged_at = latest.at;
        let left = judged_at.plus(HEARD_WITHIN).saturating_since(self.clock.unix()).clamp(RECONNECT, HEARD_WITHIN);
        if let Ok(heard) = timeout(left, self.hear_after_change(author.peer_id, of_uplinks)).await {
            heard?;
            *is_cut_off = false;
            return self.store.write_as_member(move |tx| tx.confirm_remote_changes(Some(&key)).map(|()| true)).await;
        }
        // If a newer change arrived meanwhile, wait for the rest of its own timeout, and then undo that one first.
        let Some((key, latest)) = self.store.read(|v| v.remote_changes())?.pop_last() else { return Ok(false) };
        let rest = latest.at.saturating_since(judged_at).min(HEARD_WITHIN);
        if timeout(rest, self.hear_after_change(author.peer_id, of_uplinks || latest.is_of_uplinks())).await.is_ok() {
            return Ok(true);
        }
        *lock(&self.undone_at) = Some(self.clock.mono());
        let (whole_series, now) = (std::mem::replace(is_cut_off, true), self.clock.unix());
        if let Some(undone) =
            self.store.write_as_member(move |tx| tx.undo_remote_change(&author, &key, whole_series, now)).await?
        {
            self.uplinks.reload().await;
            let change = format!("by {}", undone.client);
            self.report(&change, Vec::from_iter(undone.objects), "this host then could not be reached");
        }
        Ok(true)
    }

    /// Returns once a change has taken effect and a witness has responded.
    async fn hear_after_change(&self, own: PeerId, of_uplinks: bool) -> Result<(), StoreError> {
        sleep(if of_uplinks { SETTLE_UPLINKS } else { SETTLE }).await;
        self.hear_witness(own, of_uplinks, || true).await
    }
}
