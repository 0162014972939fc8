//! Removes this peer from its cluster (cluster.md §8).

use super::Membership;
use crate::{
    process::{
        identity::Identity,
        lifecycle::{self, Exit},
    },
    reachability::peer_client::PeerRequest,
    state::not_bootstrapped,
};
use arctic_cluster::membership::{self, Departure};
use arctic_core::{
    model::{PeerId, Refused},
    wire::{
        gossip::{Digests, PUSH_HOPS_MAX, PushRequest, Request},
        record::{Deactivation, Record},
    },
};
use arctic_store::StoreError;
use std::{sync::Arc, time::Duration};
use tokio::task::JoinSet;

/// With more peers than this, the announcement of a departure may be forwarded.
const FORWARDED_FROM_PEERS: usize = 16;
/// How long this peer waits for the other peers to acknowledge that it is leaving the cluster.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the agent keeps running after it has left its cluster, so that it can still send its response to `peers
/// remove-self`.
const STOP_DELAY: Duration = Duration::from_secs(1);

impl Membership {
    /// Leaves the cluster for `peers remove-self`. The agent notifies all reachable peers, empties its database, and
    /// shuts down a moment later. The identity file `peer.key` is kept.
    pub async fn leave_cluster(self: &Arc<Self>) -> Result<Deactivation, Refused> {
        let this = self.clone();
        // Run in a separate task, so that the departure completes even if the caller disconnects.
        tokio::spawn(async move { this.leave().await }).await.map_err(Refused::internal)?
    }

    async fn leave(self: &Arc<Self>) -> Result<Deactivation, Refused> {
        let _guard = self.local.membership_lock().await;
        let identity = self.local.identity().ok_or_else(not_bootstrapped)?;
        // From here on the agent takes part in no handshake or gossip, so neither can restore a peer or a record.
        self.local.set_leaving(true);
        let member = self.member.lock().take();
        let digests = member.as_ref().map(|member| member.gossip.digests());
        let departure = match self.write_departure(&identity).await {
            Ok(Some(departure)) => departure,
            failed => {
                *self.member.lock() = member;
                self.local.set_leaving(false);
                failed?;
                return Err(not_bootstrapped());
            }
        };
        self.announce(&identity, departure.last_words, digests).await?;
        self.store.write(|tx| tx.clear_membership()).await?;
        if let Err(e) = self.guards.remove() {
            tracing::warn!("{e}; the next start deletes it");
        }
        self.end_membership();
        tracing::info!(peer = %identity.peer_id, "left the cluster; the agent is shutting down");
        let lifecycle = self.lifecycle.clone();
        tokio::spawn(async move {
            tokio::time::sleep(STOP_DELAY).await;
            lifecycle.handle(lifecycle::Event::ExitRequested(Exit::Leave));
        });
        Ok(departure.announcement)
    }

    async fn write_departure(&self, identity: &Arc<Identity>) -> Result<Option<Departure>, StoreError> {
        let (author, now) = (identity.clone(), self.env.clock.unix());
        let write = self.store.write(move |tx| {
            tx.set_leaving()?;
            membership::leave(tx, &author, now)
        });
        write.await
    }

    async fn announce(
        self: &Arc<Self>,
        identity: &Identity,
        last_words: Vec<Record>,
        digests: Option<Digests>,
    ) -> Result<(), StoreError> {
        let Some(digests) = digests else { return Ok(()) };
        let peers = self.store.read(|v| v.trusted_peers())?;
        let others: Vec<PeerId> = peers.iter().map(|p| p.peer_id).filter(|id| *id != identity.peer_id).collect();
        // Anchors pass the announcement on to the members that this host does not reach in time.
        let hops = if others.len() > FORWARDED_FROM_PEERS { PUSH_HOPS_MAX } else { 0 };
        // The departure announcement has no instance ID, so peers accept it even if two agents use this identity and
        // they consider the other one real.
        let instance = String::new();
        let push = Request::Push(PushRequest { instance, records: last_words.into(), hops, digests });
        let request = Arc::new(PeerRequest::post(push.op().path(), push.encode()));
        let mut requests = JoinSet::new();
        for peer in &others {
            let (this, peer, request) = (self.clone(), *peer, request.clone());
            requests.spawn(async move {
                this.reachability.send_request(peer, &request, None).await.is_ok_and(|answer| answer.status == 200)
            });
        }
        let mut told = 0;
        let all = async {
            while let Some(outcome) = requests.join_next().await {
                told += usize::from(outcome.unwrap_or(false));
            }
        };
        drop(tokio::time::timeout(ANNOUNCE_TIMEOUT, all).await);
        if told < others.len() {
            tracing::warn!(
                told,
                of = others.len(),
                "cannot notify every peer that this agent is leaving; the notified peers will pass it on"
            );
        }
        Ok(())
    }
}
