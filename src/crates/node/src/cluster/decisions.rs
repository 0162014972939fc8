//! Commits this peer's membership changes, such as removing a peer, to the store, and updates the gossip state machine
//! to match.

use crate::state::{LocalPeer, Shared, SharedMember};
use arctic_cluster::membership::{FollowUp, Member, Own, VOUCHER_CHECK_INTERVAL};
use arctic_core::{
    model::{Code, PeerId, Refused, UnixTime},
    wire::record::Record,
};
use arctic_host::env::Clock;
use arctic_store::{Store, StoreError, Tx};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Commits this peer's decisions about cluster membership, such as removing a peer, to the store. Each decision is one
/// transaction.
pub struct Decisions {
    clock: Arc<dyn Clock>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
}

impl Decisions {
    pub fn new(shared: &Shared) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
        })
    }

    /// Runs a change to the cluster membership as one store transaction, and then performs the follow-up steps that the
    /// change returns, such as updating the gossip state machine.
    pub async fn decide<E, F>(self: &Arc<Self>, decision: F) -> Result<(), E>
    where
        E: From<StoreError> + Send + 'static,
        F: FnOnce(&Tx<'_>, Own<'_>, UnixTime) -> Result<Vec<FollowUp>, E> + Send + 'static,
    {
        let (this, participant, now) = (self.clone(), self.local.participant()?, self.clock.unix());
        let steps = self.store.write_as_member(move |tx| decision(tx, this.local.own(&participant), now)).await?;
        Ok(self.follow(steps)?)
    }

    /// Performs the follow-up steps, such as updating the gossip state machine, of a change to the cluster membership
    /// that has been committed.
    pub fn follow(&self, steps: Vec<FollowUp>) -> Result<(), StoreError> {
        if steps.is_empty() {
            return Ok(());
        }
        // Take the lock before reading the store. If two changes run concurrently, the one that updates the gossip
        // state machine last has then read the newer state.
        let followed = self.member.with(|member, now| self.store.read(|v| member.follow(v, steps, now)));
        self.member.wake_driver();
        followed.map_or(Ok(()), |is_due| is_due.map(drop))
    }

    /// Removes another peer for `peers delete`. This agent stops trusting the peer immediately, and gossips a
    /// revocation.
    pub async fn remove_peer(self: &Arc<Self>, peer: PeerId) -> Result<(), Refused> {
        let not_found = move || Refused::new(Code::NotFound, format!("peer {peer} not found"));
        let identity = self.local.identity().ok_or_else(not_found)?;
        if peer == identity.peer_id {
            let text = "cannot delete local peer (use 'arctic peers remove-self' instead)";
            return Err(Refused::new(Code::InvalidRequest, text));
        }
        let removed = self.decide(move |tx, own, now| {
            tx.keep_policy_of_removed(own.author)?;
            Member::remove_peer(tx, own, peer, now)?.ok_or_else(not_found)
        });
        removed.await?;
        tracing::info!(%peer, "peer removed from the cluster");
        tracing::info!("the admission mode is now approval, because the removed host still has the license");
        Ok(())
    }

    /// Gossips the tombstone with which this agent deleted a service whose owning peer has left the cluster.
    /// [`arctic_cluster::membership::delete_service_of_departed`] writes such tombstones.
    pub fn tell_of_tombstone(&self, tombstone: &Record) -> Result<(), Refused> {
        Ok(self.follow(vec![FollowUp::Trust(vec![tombstone.clone()])])?)
    }

    /// Runs the periodic maintenance of membership records, which [`Member::tend_records`] describes.
    pub(crate) async fn drive_vouchers(self: Arc<Self>, stop: CancellationToken) {
        loop {
            match self.decide(|tx, own, now| Member::tend_records(tx, own, now)).await {
                Ok(()) | Err(StoreError::NotAMember) => {}
                Err(e) => {
                    tracing::error!(error = %e, "cannot update the peer vouchers; retrying within an hour")
                }
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(VOUCHER_CHECK_INTERVAL) => {}
            }
        }
    }
}
