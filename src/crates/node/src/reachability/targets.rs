//! Tells the links which peers are the targets of services and when traffic waits for them, and publishes which targets
//! the services may use.

use super::{Reachability, link::PeerLink};
use crate::{
    events::Events,
    state::{EngineHandle, LocalPeer, Shared},
};
use arctic_cluster::link::PROBE_INTERVAL;
use arctic_core::{
    model::{CollectMap, PeerId, ServiceId, Transport},
    routing::{Forwarding, PathState, Paths},
};
use arctic_host::env::{CutOff, TunnelState};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::AbortOnDropHandle;

/// How long a target must leave UDP without a response before it counts as having lost UDP.
const UDP_SILENCE: Duration = Duration::from_secs(5);

/// Monitors the targets of outgoing services.
pub(crate) struct PathWatcher {
    local: Arc<LocalPeer>,
    engines: Arc<EngineHandle>,
    events: Arc<Events>,
    pub reachability: Arc<Reachability>,
}

/// The monitoring of one target.
struct Target {
    link: Option<Arc<PeerLink>>,
    _task: AbortOnDropHandle<()>,
    /// The transport that `auto` chose when it was last asked.
    choice: Option<Transport>,
}

impl Target {
    fn is_idle(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.read(|state| state.machine.is_idle()))
    }
}

impl PathWatcher {
    pub(crate) fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            local: shared.local.clone(),
            engines: shared.engines.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
        })
    }

    /// Publishes the state of each target of an active outgoing service, and which targets are cut off.
    pub(crate) async fn watch_paths(
        &self,
        mut forwarding: watch::Receiver<Arc<Forwarding>>,
        tunnel: watch::Receiver<TunnelState>,
        paths: watch::Sender<Paths>,
        cut_off: watch::Sender<CutOff>,
    ) {
        let (mut targets, mut seen) = (BTreeMap::<PeerId, Target>::new(), BTreeMap::new());
        let mut has_changed = true;
        loop {
            let current = forwarding.borrow_and_update().clone();
            let own_id = self.local.identity().map(|own| own.peer_id);
            let has_ended = |target: &Target| target.link.as_ref().is_some_and(|link| link.ended.is_cancelled());
            if has_changed || targets.values().any(has_ended) {
                let wanted = own_id.map(|own| current.targets_of(own)).unwrap_or_default();
                let dropped = targets.extract_if(.., |peer, _| !wanted.contains(peer));
                for link in dropped.filter_map(|(_, target)| target.link) {
                    link.update(|state, now| state.machine.set_target(false, now));
                }
                for peer in wanted {
                    // A target that the engines refuse is watched without its link, and so counts as down.
                    let link = self.reachability.link(peer).filter(|_| current.peers.contains_key(&peer));
                    let is_same =
                        |known: &Target| known.link.as_ref().map(Arc::as_ptr) == link.as_ref().map(Arc::as_ptr);
                    if !targets.get(&peer).is_some_and(is_same) {
                        targets.insert(peer, self.watch(peer, link, &paths));
                    }
                }
            }
            if let Some(own_id) = own_id.filter(|_| !targets.is_empty()) {
                self.report_traffic(own_id, &current, &targets, &mut seen);
                targets
                    .iter_mut()
                    .filter(|(_, target)| !target.is_idle())
                    .for_each(|(peer, target)| self.report_delivery(*peer, target, &tunnel.borrow()));
            }
            let latest = self.engines.cut_off();
            cut_off.send_if_modified(|known| std::mem::replace(known, latest) != *known);
            has_changed = tokio::select! {
                biased;
                Ok(()) = forwarding.changed() => true,
                () = sleep(PROBE_INTERVAL), if !targets.is_empty() => false,
                else => return std::future::pending().await,
            };
        }
    }

    fn watch(&self, peer: PeerId, link: Option<Arc<PeerLink>>, paths: &watch::Sender<Paths>) -> Target {
        let watched = link.clone();
        let paths = paths.clone();
        link.iter().for_each(|link| link.update(|state, now| state.machine.set_target(true, now)));
        let task = tokio::spawn(async move {
            let publish = |state: PathState| {
                paths.send_if_modified(|known| known.insert(peer, state) != Some(state));
            };
            let Some(link) = watched else { return publish(PathState::Down) };
            let mut published = None;
            loop {
                let state = link.until(|link| Some(link.machine.state()).filter(|now| Some(*now) != published)).await;
                publish(*published.insert(state));
            }
        });
        Target { link, _task: AbortOnDropHandle::new(task), choice: None }
    }

    /// Makes the links and the sessions test the paths to every target of the services that were active since the last
    /// call. The fallback targets are tested too, so that a service never fails over to one that has died unnoticed.
    fn report_traffic(
        &self,
        own_id: PeerId,
        forwarding: &Forwarding,
        targets: &BTreeMap<PeerId, Target>,
        seen: &mut BTreeMap<ServiceId, (u64, u64)>,
    ) {
        let Some(engines) = self.engines.questions() else { return };
        let traffic = engines.traffic();
        let with_flows = traffic.iter().filter(|(_, t)| t.active > 0).filter_map(|(id, _)| forwarding.services.get(id));
        for peer in with_flows.filter(|service| service.source == own_id).flat_map(|service| service.targets()) {
            if let Some(link) = targets
                .get(&peer)
                .and_then(|target| target.link.as_ref())
                .filter(|_| !self.reachability.contact(peer).is_kept())
            {
                engines.keep_session(peer);
                link.update(|state, now| state.machine.handle_open_flows(now));
            }
        }
        let current = traffic.iter().map(|(id, t)| (*id, (t.activity(), t.attempted))).collect_map();
        // Each active target, and whether a new flow may need a TCP connection to it. The session does not test those.
        let mut active = BTreeMap::<PeerId, bool>::new();
        for (id, (activity, attempts)) in &current {
            let (last_activity, last_attempts) = seen.get(id).unwrap_or(&(0, 0));
            let service = forwarding.services.get(id).filter(|s| s.source == own_id && activity != last_activity);
            let Some(service) = service else { continue };
            for peer in service.targets() {
                let choice = targets.get(&peer).and_then(|target| target.choice);
                let transport = choice.filter(|_| service.transport == Transport::Auto).unwrap_or(service.transport);
                *active.entry(peer).or_default() |= attempts != last_attempts && transport != Transport::Kcp;
            }
        }
        active.retain(|peer, _| !self.reachability.has_only_reserve(*peer));
        for (peer, needs_tcp) in active {
            let Some(link) = targets.get(&peer).and_then(|target| target.link.as_ref()) else { continue };
            engines.watch_paths(peer);
            link.update(|state, now| {
                state.machine.handle_traffic(now);
                if needs_tcp {
                    state.machine.request_probe(now);
                }
            });
        }
        *seen = current;
    }

    /// Refreshes the target's `auto` choice, waking the event observer if it changed, and tells the link if UDP has failed.
    fn report_delivery(&self, peer: PeerId, target: &mut Target, tunnel: &TunnelState) {
        let transport = self.engines.choice_for(peer).map(|choice| choice.transport);
        if std::mem::replace(&mut target.choice, transport) != transport {
            self.events.wake_observer();
        }
        let has_lost_udp = self.engines.udp_silence(peer) >= UDP_SILENCE
            || matches!(tunnel, TunnelState::Ready { silent, .. } if silent.contains_key(&peer));
        if let Some(link) = target.link.as_ref().filter(|_| has_lost_udp) {
            link.update(|state, now| state.machine.handle_undelivered(now));
        }
    }
}
