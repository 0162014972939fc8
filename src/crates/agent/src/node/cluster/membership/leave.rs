//! Taking peers out of the cluster, this one included (cluster.md §8).

use super::{Identity, Node, PeerCall, gossip::not_bootstrapped};
use crate::store::StoreError;
use arctic_cluster::{
    gossip::PUSH_ALL_PEERS,
    membership::{self, Departure, Member, Then},
};
use arctic_core::{
    model::{Code, PeerId, Refused},
    wire::{
        gossip::{Digests, PUSH_HOPS_MAX, PushRequest, Request},
        record::{Deactivation, Record},
    },
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// How long the others may take to hear that this peer leaves.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// From the answer to the end of the agent.
const STOP_DELAY: Duration = Duration::from_secs(1);

/// The end of this peer's membership.
#[derive(Default)]
pub(super) struct Leaving {
    pub(super) begun: AtomicBool,
    /// It has left, and the agent is to end.
    pub(super) ended: CancellationToken,
}

impl Node {
    /// `peers delete` of a remote peer: a gossiped revocation, and no trust here from this moment.
    pub async fn remove_peer(&self, peer: PeerId) -> Result<(), Refused> {
        let not_found = move || Refused::new(Code::NotFound, format!("peer {peer} not found"));
        let identity = self.identity().ok_or_else(not_found)?;
        if peer == identity.peer_id {
            let text = "cannot delete local peer (use 'arctic peers remove-self' instead)";
            return Err(Refused::new(Code::InvalidRequest, text));
        }
        self.decide(move |tx, own, now| Member::remove_peer(tx, own, peer, now)?.ok_or_else(not_found)).await?;
        tracing::info!(%peer, "peer removed from the cluster");
        tracing::info!("the admission mode is now approval, because the removed host still has the license");
        Ok(())
    }

    /// Why a peer that calls is not trusted here.
    pub(crate) fn grounds_against(&self, peer: PeerId) -> Result<Vec<Record>, StoreError> {
        self.store().read(|v| membership::grounds(v, peer))
    }

    /// Tells the others of the tombstone of a service whose owner has left; see
    /// [`membership::delete_service_of_departed`], which wrote it.
    pub fn tell_of_tombstone(&self, tombstone: &Record) -> Result<(), Refused> {
        Ok(self.follow(vec![Then::Trust(vec![tombstone.clone()])])?)
    }

    /// `peers remove-self`: tells all peers that can be reached, empties the database, and ends the agent a moment
    /// later. `peer.key` stays.
    pub async fn leave_cluster(&self) -> Result<Deactivation, Refused> {
        let node = self.clone();
        // Once begun it is carried through, whether or not the caller stays to hear of it.
        tokio::spawn(async move { node.leave().await }).await.map_err(Refused::internal)?
    }

    async fn leave(&self) -> Result<Deactivation, Refused> {
        let _turn = self.inner.membership_turn.lock().await;
        let identity = self.identity().ok_or_else(not_bootstrapped)?;
        // From here on the agent takes part in nothing: no handshake brings a peer back, no gossip a record.
        self.inner.leaving.begun.store(true, Ordering::SeqCst);
        let member = self.member().take();
        let digests = member.as_ref().map(|member| member.gossip.digests());
        let departure = match self.write_departure(&identity).await {
            Ok(Some(departure)) => departure,
            failed => {
                *self.member() = member;
                self.inner.leaving.begun.store(false, Ordering::SeqCst);
                failed?;
                return Err(not_bootstrapped());
            }
        };
        self.announce(&identity, departure.last_words, digests).await?;
        self.store().write(|tx| tx.clear_membership()).await?;
        self.end_membership();
        tracing::info!(peer = %identity.peer_id, "left the cluster; the agent stops");
        let departed = self.inner.leaving.ended.clone();
        tokio::spawn(async move {
            tokio::time::sleep(STOP_DELAY).await;
            departed.cancel();
        });
        Ok(departure.announcement)
    }

    async fn write_departure(&self, identity: &Arc<Identity>) -> Result<Option<Departure>, StoreError> {
        let (author, now) = (identity.clone(), self.env().clock.unix());
        let write = self.store().write(move |tx| {
            tx.set_leaving()?;
            membership::leave(tx, &author, now)
        });
        write.await
    }

    async fn announce(
        &self,
        identity: &Identity,
        last_words: Vec<Record>,
        digests: Option<Digests>,
    ) -> Result<(), StoreError> {
        let Some(digests) = digests else { return Ok(()) };
        let peers = self.store().read(|v| v.trusted_peers())?;
        let others: Vec<PeerId> = peers.iter().map(|p| p.peer_id).filter(|id| *id != identity.peer_id).collect();
        let hops = if others.len() > PUSH_ALL_PEERS { PUSH_HOPS_MAX } else { 0 };
        // Of no instance: it is the word of the identity, whichever copy of it the others believe in.
        let instance = String::new();
        let push = Request::Push(PushRequest { instance, records: last_words.into(), hops, digests });
        let call = Arc::new(PeerCall::post(push.op().path(), push.encode()));
        let mut calls = JoinSet::new();
        for peer in &others {
            let (node, peer, call) = (self.clone(), *peer, call.clone());
            calls
                .spawn(async move { node.call_peer(peer, &call, None).await.is_ok_and(|answer| answer.status == 200) });
        }
        let mut told = 0;
        let all = async {
            while let Some(outcome) = calls.join_next().await {
                told += usize::from(outcome.unwrap_or(false));
            }
        };
        drop(tokio::time::timeout(ANNOUNCE_TIMEOUT, all).await);
        if told < others.len() {
            tracing::warn!(told, of = others.len(), "not every peer could be told; the others pass it on");
        }
        Ok(())
    }

    /// Whether peers refuse this copy of the identity because another one lives.
    pub fn is_contested(&self) -> bool {
        self.store().read(|v| v.is_contested()).unwrap_or(false)
    }

    /// In memory what the emptied database says.
    fn end_membership(&self) {
        *super::lock(&self.inner.handshakes.context) = None;
        *super::lock(&self.inner.lock) = None;
        *super::lock(&self.inner.licensing.licensed) = None;
        self.inner.licensing.entitlement.send_replace(None);
        self.inner.identity.send_replace(None);
    }
}
