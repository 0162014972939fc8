//! Finds out whether this host can still be reached, by probing the members that would be cut off from it otherwise.

use super::ConfirmTimer;
use crate::PeerRequest;
use arctic_cluster::membership::Detour;
use arctic_core::{model::PeerId, routing::is_default_route};
use arctic_store::{StoreError, View};
use std::time::Duration;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout_at},
};

const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// The number of members that the first round of probes goes to. Later rounds probe all of them.
const FIRST_PROBES: usize = 4;

/// Returns the members whose response always confirms a change: the other administrators or, without any, the restricted members.
pub fn confirming_peers(view: &View<'_>, own: PeerId) -> Result<Vec<PeerId>, StoreError> {
    let others = view.trusted_peers()?.into_iter().map(|peer| peer.peer_id).filter(|peer| *peer != own);
    let (restricted, administrators): (Vec<_>, Vec<_>) = others.partition(|peer| peer.is_restricted());
    Ok(if administrators.is_empty() { restricted } else { administrators })
}

impl ConfirmTimer {
    /// Returns once a confirming peer or a member at another site responds. It also returns if there is no other member, because
    /// this host has then been removed from the cluster and not cut off.
    ///
    /// `needs_reconnect` demands that a new connection works too. Unless `is_urgent`, only healthy members are probed.
    pub(super) async fn hear_witness(
        &self,
        own: PeerId,
        needs_reconnect: bool,
        is_urgent: impl Fn() -> bool,
    ) -> Result<(), StoreError> {
        // A probe keeps running when the next round starts, because a response on a congested line can take many seconds.
        let (mut probes, mut is_first) = (JoinSet::new(), true);
        loop {
            let confirming = self.store.read(|v| confirming_peers(v, own))?;
            if confirming.is_empty() {
                return Ok(());
            }
            let mut witnesses = confirming.clone();
            if std::mem::take(&mut is_first) {
                witnesses.truncate(FIRST_PROBES);
            } else {
                let members = self.store.read(|v| v.trusted_peers())?.into_iter().map(|peer| peer.peer_id);
                witnesses.extend(members.filter(|peer| *peer != own && !confirming.contains(peer)));
            }
            for peer in witnesses.into_iter().filter(|peer| is_urgent() || self.member.is_healthy(*peer)) {
                let reachability = self.reachability.clone();
                probes.spawn(async move {
                    let is_heard = reachability.send_request(peer, &PeerRequest::get("/livez"), None).await.is_ok()
                        && (!needs_reconnect || reachability.can_reconnect(peer).await);
                    is_heard.then_some(peer)
                });
            }
            let next = Instant::now() + PROBE_INTERVAL;
            while let Ok(Some(heard)) = timeout_at(next, probes.join_next()).await {
                if let Ok(Some(peer)) = heard
                    && (confirming.contains(&peer) || self.is_at_another_site(peer).await)
                {
                    return Ok(());
                }
            }
            sleep_until(next).await;
        }
    }

    /// Returns whether a member is connected directly, and through the default route. A neighbour proves nothing, because it may
    /// be cut off together with this host.
    async fn is_at_another_site(&self, peer: PeerId) -> bool {
        let address = self.reachability.proven_addresses().borrow().get(&peer).copied().flatten();
        let is_relayed = matches!(self.reachability.view(peer).detour, Some(Detour::Relay(_)));
        let Some(address) = address.filter(|_| !is_relayed) else { return false };
        let (Ok(host), Ok(routing)) = (self.kernel.read_host().await, self.kernel.read_host_routing().await) else {
            return false;
        };
        let routed = routing.routes.iter().map(|route| route.network).filter(|network| !is_default_route(*network));
        !routed.chain(host.networks()).any(|network| network.contains(&address))
    }
}
