//! Holds back edits of the records that peers have returned after the loss of the database. The first copy to return may
//! be an old one, and an edit of it would replace the newest copy on every peer (cluster.md §5).

use super::{StoreUpkeep, restored::POLL_INTERVAL};
use crate::state::STORE_RETRY;
use arctic_cluster::{gossip::RevocationStatus, membership};
use arctic_core::model::{Code, PeerId, Refused, clip};
use arctic_store::StoreError;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// How long the members have to return their copies. A site that is down for weeks must not block changes for as long.
const RECOVERY_MAX: Duration = Duration::from_secs(300);
/// How long an edit waits for the members before it is refused.
const EDIT_WAIT: Duration = Duration::from_secs(5);
/// How often a recovery checks whether it is complete.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of members that a message names.
const NAMED_MAX: usize = 5;

impl StoreUpkeep {
    /// Fails if a member may have a newer version of one of this host's services or of its site. `is_edited` selects the
    /// records by their ids.
    pub async fn check_editable(&self, is_edited: impl Fn(&str) -> bool) -> Result<(), Refused> {
        if !self.recovered()?.iter().any(|id| is_edited(id)) {
            return Ok(());
        }
        self.ask_members();
        let deadline = Instant::now() + EDIT_WAIT;
        while let Some(awaited) = self.awaited_names().await? {
            if Instant::now() >= deadline {
                let owner = self.name_of(self.own_id()?)?;
                let text = format!(
                    "{owner} has recovered these settings from its peers, and has not caught up with \
                     {awaited}, which may have a newer version"
                );
                let minutes = RECOVERY_MAX.as_secs() / 60;
                let hint =
                    format!("try again when every peer is reachable, or when {owner} has waited {minutes} minutes");
                return Err(Refused::new(Code::Conflict, text).with_hint(hint));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(self.end_recovery().await?)
    }

    /// Whenever peers have returned records, waits for the other members' copies and then allows edits of those records again.
    pub(super) async fn complete_recoveries(&self) {
        let mut revision = self.store.revision();
        loop {
            match self.complete_recovery().await {
                Ok(()) if revision.changed().await.is_ok() => sleep(CHECK_INTERVAL).await,
                Ok(()) | Err(StoreError::NotAMember) => return,
                Err(e) => {
                    tracing::error!(error = %e, "cannot update the state of the recovered records; retrying");
                    sleep(STORE_RETRY).await;
                }
            }
        }
    }

    async fn complete_recovery(&self) -> Result<(), StoreError> {
        if self.recovered()?.is_empty() {
            return Ok(());
        }
        self.ask_members();
        let deadline = Instant::now() + RECOVERY_MAX;
        while let Some(peers) = self.awaited_names().await? {
            if Instant::now() >= deadline {
                tracing::warn!(
                    peers,
                    "no longer waiting for these peers to return this host's settings; an edit now replaces any newer \
                     version that only they have"
                );
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }
        self.end_recovery().await
    }

    async fn end_recovery(&self) -> Result<(), StoreError> {
        let author = self.local.identity().ok_or(StoreError::NotAMember)?;
        let write = self.store.write_as_member(move |tx| {
            tx.adopt_recovered(author.peer_id)?;
            membership::drop_removed_targets(tx, &author)
        });
        write.await
    }

    /// Returns the members that this agent has not caught up with. The caller must hold the commit lock.
    pub(super) fn awaited_members(&self) -> Result<BTreeSet<PeerId>, StoreError> {
        let own = self.own_id()?;
        let mut awaited = self.store.read::<_, StoreError>(|v| {
            // Until its handshake has been repeated, a member is known only from the vouchers of the others.
            let (mut members, revocations) = (v.vouched()?, v.revocations()?);
            members.extend(v.trusted_peers()?.iter().map(|peer| peer.peer_id));
            members.retain(|peer| *peer != own && revocations.standing(*peer, None) == RevocationStatus::Clear);
            Ok(members)
        })?;
        self.member.with(|member, _| {
            // Received records count only once they are committed to the store.
            if member.next_event().is_none() {
                awaited.retain(|peer| !member.gossip.has_caught_up_with(*peer));
            }
        });
        Ok(awaited)
    }

    async fn awaited_names(&self) -> Result<Option<String>, StoreError> {
        let _commits = self.member.commit_lock().await;
        let awaited = self.awaited_members()?;
        let mut names =
            awaited.iter().take(NAMED_MAX).map(|peer| self.name_of(*peer)).collect::<Result<Vec<_>, _>>()?;
        names.extend((awaited.len() > NAMED_MAX).then(|| format!("and {} more", awaited.len() - NAMED_MAX)));
        Ok((!names.is_empty()).then(|| names.join(", ")))
    }

    fn name_of(&self, peer: PeerId) -> Result<String, StoreError> {
        Ok(self.store.read(|v| v.peer(peer))?.map_or(peer.to_string(), |row| clip(&row.display_name())))
    }

    fn ask_members(&self) {
        self.member.with(|member, now| member.gossip.handle_sync(now));
        self.member.wake_driver();
    }

    fn recovered(&self) -> Result<BTreeSet<String>, StoreError> {
        let own = self.own_id()?;
        self.store.read(|v| v.recovered(own))
    }

    fn own_id(&self) -> Result<PeerId, StoreError> {
        Ok(self.local.identity().ok_or(StoreError::NotAMember)?.peer_id)
    }
}
