//! Undoes a change that was made from another host if no administrator responds to this host afterwards (operations.md §6).

use super::ConfirmTimer;
use crate::{
    node::{PeerRequest, state::STORE_RETRY},
    store::{StoreError, View},
};
use arctic_core::model::PeerId;
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

const HEARD_WITHIN: Duration = Duration::from_secs(60);
/// The least time that an agent gets to reach an administrator after its start, or after it has undone a later change.
const RECONNECT: Duration = Duration::from_secs(20);
/// The delay before the first probe, because a response proves nothing until the change has taken effect.
const SETTLE: Duration = Duration::from_secs(1);
/// The same delay after a change of the uplinks. It is longer, because connections need time to move to another uplink.
const SETTLE_UPLINKS: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The number of administrators that the first round of probes goes to. Later rounds probe all of them.
const FIRST_PROBES: usize = 4;

/// Returns the members whose response confirms a change: the other administrators or, without any, the restricted members.
pub(crate) fn confirming_peers(view: &View<'_>, own: PeerId) -> Result<Vec<PeerId>, StoreError> {
    let others = view.trusted_peers()?.into_iter().map(|peer| peer.peer_id).filter(|peer| *peer != own);
    let (restricted, administrators): (Vec<_>, Vec<_>) = others.partition(|peer| peer.is_restricted());
    Ok(if administrators.is_empty() { restricted } else { administrators })
}

impl ConfirmTimer {
    pub(super) async fn await_administrators(&self) {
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

    /// Confirms the latest remote change if an administrator responds in time, and undoes it otherwise. Returns whether there was
    /// such a change. `is_cut_off` says that a later change has already been undone without restoring contact.
    async fn judge_latest_change(&self, is_cut_off: &mut bool) -> Result<bool, StoreError> {
        let author = self.local.identity().ok_or(StoreError::NotAMember)?;
        let mut changes = self.store.read(|v| v.remote_changes())?;
        let of_uplinks = changes.values().any(|change| change.is_of_uplinks());
        let Some((key, latest)) = changes.pop_last() else { return Ok(false) };
        let judged_at = latest.at;
        let left = judged_at.plus(HEARD_WITHIN).saturating_since(self.clock.unix()).clamp(RECONNECT, HEARD_WITHIN);
        if let Ok(heard) = timeout(left, self.hear_administrator(author.peer_id, of_uplinks)).await {
            heard?;
            *is_cut_off = false;
            return self.store.write_as_member(move |tx| tx.confirm_remote_changes(Some(&key)).map(|()| true)).await;
        }
        // If a newer change arrived meanwhile, wait for the rest of its own timeout, and then undo that one first.
        let Some((key, latest)) = self.store.read(|v| v.remote_changes())?.pop_last() else { return Ok(false) };
        let rest = latest.at.saturating_since(judged_at).min(HEARD_WITHIN);
        if timeout(rest, self.hear_administrator(author.peer_id, of_uplinks || latest.is_of_uplinks())).await.is_ok() {
            return Ok(true);
        }
        let (whole_series, now) = (std::mem::replace(is_cut_off, true), self.clock.unix());
        if let Some(undone) =
            self.store.write_as_member(move |tx| tx.undo_remote_change(&author, &key, whole_series, now)).await?
        {
            self.uplinks.reload().await;
            let change = format!("by {}", undone.client);
            self.report(&change, Vec::from_iter(undone.objects), "this host then heard no administrator");
        }
        Ok(true)
    }

    /// Returns once a confirming peer responds. It also returns if there is none, because this host has then been removed from
    /// the cluster and not cut off.
    async fn hear_administrator(&self, own: PeerId, of_uplinks: bool) -> Result<(), StoreError> {
        sleep(if of_uplinks { SETTLE_UPLINKS } else { SETTLE }).await;
        // A probe keeps running when the next round starts, because a response on a congested line can take many seconds.
        let (mut probes, mut count) = (JoinSet::new(), FIRST_PROBES);
        loop {
            let confirming_peers = self.store.read(|v| confirming_peers(v, own))?;
            if confirming_peers.is_empty() {
                return Ok(());
            }
            for peer in confirming_peers.into_iter().take(std::mem::replace(&mut count, usize::MAX)) {
                let reachability = self.reachability.clone();
                probes.spawn(async move {
                    reachability.send_request(peer, &PeerRequest::get("/livez"), None).await.is_ok()
                        && (!of_uplinks || reachability.can_reconnect(peer).await)
                });
            }
            let next = Instant::now() + PROBE_INTERVAL;
            while let Ok(Some(is_heard)) = timeout_at(next, probes.join_next()).await {
                if matches!(is_heard, Ok(true)) {
                    return Ok(());
                }
            }
            sleep_until(next).await;
        }
    }
}
