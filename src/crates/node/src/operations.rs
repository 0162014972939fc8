//! The operations of a [`Node`] that need several of its components.

use crate::{AddPeer, Added, Invited, Node, SyncOutcome, diagnostics::doctor::Occasion};
use arctic_cluster::handshake::InvitationTerms;
use arctic_core::model::{Check, Endpoint, Finding, Invitation, PeerId, Refused, examined};
use arctic_store::StoreError;
use std::net::IpAddr;

impl Node {
    /// Creates an invitation, and also returns its short id. A restricted member will learn the license, so the admission
    /// mode becomes `approval`, and every reachable peer is told so first.
    pub async fn invite(
        &self,
        called_at: Option<Endpoint>,
        is_restricted: bool,
        terms: InvitationTerms,
    ) -> Result<(Invited, String), Refused> {
        let invited = self.cluster().invites.invite(called_at, is_restricted, terms).await?;
        if is_restricted {
            self.sync().await;
        }
        Ok(invited)
    }

    /// Redeems an invitation although this agent has its license already, so that the inviting peer lets it in.
    pub async fn present(&self, invitation: &Invitation) -> Result<(), Refused> {
        let own = self.inner.shared.local.participant()?.identity;
        self.cluster().membership.make_way_for(own.peer_id, invitation).await?;
        self.cluster().membership.redeem_as(&own, invitation).await.map(drop)
    }

    pub async fn add_peer(&self, request: AddPeer) -> Result<Added, Refused> {
        self.cluster().membership.note_inviter(&request.endpoints);
        let added = self.cluster().handshakes.add_peer(request).await;
        added.inspect(|_| self.cluster().membership.end_join())
    }

    pub async fn sync(&self) -> SyncOutcome {
        self.sync_with_optional(|_| false).await
    }

    /// Like [`Self::sync`], but waits only briefly for an optional peer that stays silent.
    pub async fn sync_with_optional(&self, is_optional: impl Fn(PeerId) -> bool) -> SyncOutcome {
        self.apply().applier.reconcile_now();
        self.cluster().gossip.sync(is_optional).await
    }

    /// Returns the address at which a peer has proved its key, for a request that came inside the session or a relay.
    pub fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        let of_session = || Some(self.engines().session(peer)?.preferred()?.path.remote()?.ip());
        of_session()
            .or_else(|| self.reachability().proven_addresses().borrow().get(&peer).copied()?)
            .map(|ip| ip.to_canonical())
    }

    /// Runs the checks of `arctic doctor`.
    pub async fn examine(&self, seen: Vec<Finding>) -> Result<Vec<Check>, Refused> {
        self.diagnostics().probes.probe_stalls(Occasion::Command).await;
        let mut checks = self.diagnostics().doctor.examine(seen).await?;
        checks.extend(self.cluster().sites.checks().await?);
        checks.extend(self.cluster().membership.join_check()?);
        Ok(examined(checks))
    }

    /// Probes every trusted peer, and returns a finding for each one that stays silent.
    pub async fn probe_others(&self) -> Result<Vec<Finding>, StoreError> {
        let peers = self.store().read(|v| v.trusted_peers())?;
        let asking = self.cluster().health.ask_silent_peers(peers.iter().map(|peer| peer.peer_id));
        let (silent, ()) = tokio::join!(self.diagnostics().liveness.probe_others(peers.clone()), asking);
        Ok(silent.iter().map(|peer| self.diagnostics().doctor.silence_of(peer)).collect())
    }
}
