//! Probes peers when an operator asks for their state, because an idle link notices an outage only with its next
//! heartbeat (docs/internals/reachability.md).

use crate::{
    reachability::{Reachability, link::PeerLink},
    state::{EngineHandle, LocalPeer, Shared, SharedMember},
};
use arctic_core::{model::PeerId, routing::PathState};
use arctic_reconcile::{Status, TARGET_UNREACHABLE};
use arctic_store::PeerRow;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{sync::watch, task::JoinSet, time::timeout};

/// The longest wait for a probe and its consequences. A link declares its peer down after at most 4 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Liveness {
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    engines: Arc<EngineHandle>,
    status: Arc<watch::Sender<Status>>,
    reachability: Arc<Reachability>,
}

impl Liveness {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Self {
        Self {
            local: shared.local.clone(),
            member: shared.member.clone(),
            engines: shared.engines.clone(),
            status: shared.status.clone(),
            reachability: reachability.clone(),
        }
    }

    /// Returns whether a peer responds now, or `None` if there is no link to probe.
    pub async fn probe_peer(&self, peer: PeerId) -> Option<bool> {
        self.local.identity().filter(|own| own.peer_id != peer)?;
        let link = self.reachability.link(peer)?;
        Some(timeout(PROBE_TIMEOUT, responds(&link)).await.unwrap_or(false))
    }

    /// Probes the peers that count as healthy and are no targets of this host, and returns those that do not respond.
    pub async fn probe_others(&self, mut peers: Vec<PeerRow>) -> Vec<PeerRow> {
        let Some(own) = self.local.identity().map(|own| own.peer_id) else { return vec![] };
        let targets = self.engines.forwarding.borrow().targets_of(own);
        let others = peers.iter().map(|row| row.peer_id).filter(|peer| *peer != own && !targets.contains(peer));
        let mut probes = JoinSet::new();
        for link in others
            .filter(|peer| self.member.is_healthy(*peer) && !self.reachability.is_left_to_anchors(*peer))
            .filter_map(|peer| self.reachability.link(peer))
        {
            probes.spawn(async move {
                (!matches!(timeout(PROBE_TIMEOUT, link.probe()).await, Ok(Ok(_)))).then_some(link.peer)
            });
        }
        let silent = probes.join_all().await;
        peers.retain(|row| silent.contains(&Some(row.peer_id)) && self.member.is_healthy(row.peer_id));
        peers
    }

    /// Starts a probe of each target whose link is in use, without waiting for the result.
    pub fn start_probes(&self) {
        let Some(own) = self.local.identity() else { return };
        let targets = self.engines.forwarding.borrow().targets_of(own.peer_id);
        let links = targets.into_iter().filter_map(|peer| self.reachability.link(peer));
        for link in links.filter(|link| !link.read(|state| state.machine.is_idle())) {
            self.engines.questions().inspect(|engines| engines.watch_paths(link.peer));
            link.update(|state, now| state.machine.request_probe(now));
        }
    }

    /// Probes the targets of this host's services, and waits until the state of the services reflects the result.
    pub async fn probe_targets(&self) {
        let Some(own) = self.local.identity() else { return };
        let targets = self.engines.forwarding.subscribe().borrow().targets_of(own.peer_id);
        let mut probes = JoinSet::new();
        // Skip idle links, because gossip already tracks whether their peers are alive.
        let links = targets.into_iter().filter_map(|peer| self.reachability.link(peer));
        for link in links.filter(|link| !link.read(|state| state.machine.is_idle())) {
            // Make the session test its paths too. An idle one counts as responding, which would delay marking the link down.
            self.engines.questions().inspect(|engines| engines.watch_paths(link.peer));
            probes.spawn(async move { (!responds(&link).await).then_some(link.peer) });
        }
        let reflected = async {
            let silent: BTreeSet<PeerId> = probes.join_all().await.into_iter().flatten().collect();
            let is_reflected = |status: &Status| {
                let mut affected = status.targets.iter().filter(|(_, target)| silent.contains(target));
                affected.all(|(id, _)| {
                    status.conditions.get(id).into_iter().flatten().any(|c| c.reason == TARGET_UNREACHABLE)
                })
            };
            drop(self.status.subscribe().wait_for(is_reflected).await);
        };
        drop(timeout(PROBE_TIMEOUT, reflected).await);
    }
}

/// Probes a link, and returns false as soon as the link goes down, which for a target is sooner than the probe times out.
async fn responds(link: &PeerLink) -> bool {
    let down = link.until(|state| (state.machine.state() == PathState::Down).then_some(()));
    tokio::select! {
        biased;
        probed = link.probe() => probed.is_ok(),
        () = down => false,
    }
}
