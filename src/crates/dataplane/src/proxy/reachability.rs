//! Prevents the source peer from accepting a client's connection while the service's target peer is down.
//!
//! A target peer may be down if its path is down, or if a stream could not reach it. Neither is proof, because the path
//! is probed at the API port and the data ports may still work. So a client's SYN starts a probe over the service's own
//! transport. All clients share that probe, and no server sees it.

use super::choice::Chooser;
use crate::{diagnostics::Prober, lifecycle::Lifecycle, snapshots::Snapshots};
use arctic_core::{
    model::{PeerId, ServiceId, Transport, lock},
    routing::{ForwardedService, Forwarding},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// The timeout of a reachability probe to a target peer. After it, the next client SYN starts another probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a successful reachability probe of a target peer stays valid. If the probe was too slow for the client's
/// first SYN, its result must still be valid when the client retransmits the SYN.
const PROBE_VALID_FOR: Duration = Duration::from_secs(5);

/// The key under which reachability is tracked: a target peer, and the transport that a service is configured to use.
type Path = (PeerId, Transport);

pub(crate) struct Reachability {
    local: PeerId,
    forwarding: Snapshots,
    prober: Arc<Prober>,
    chooser: Arc<Chooser>,
    lifecycle: Lifecycle,
    /// The target peers that a stream has failed to reach, each with the transport that failed. A successful probe
    /// removes the entry.
    failed: Mutex<BTreeSet<Path>>,
    /// The last reachability probe for each target peer and transport, as a channel that gives the time of the
    /// response. The channel closes when the probe ends.
    probes: Mutex<BTreeMap<Path, watch::Receiver<Option<Instant>>>>,
}

/// Returns the outgoing service that has this fwmark.
pub(super) fn service_with_mark(
    forwarding: &Forwarding,
    local: PeerId,
    mark: u32,
) -> Option<(ServiceId, &ForwardedService)> {
    let found = forwarding.services.iter().find(|(_, s)| s.source == local && s.mark == Some(mark));
    found.map(|(id, service)| (*id, service))
}

fn path_of(service: &ForwardedService) -> Path {
    (service.target, service.transport)
}

impl Reachability {
    pub(crate) fn new(
        local: PeerId,
        forwarding: Snapshots,
        prober: Arc<Prober>,
        chooser: Arc<Chooser>,
        lifecycle: Lifecycle,
    ) -> Self {
        Self { local, forwarding, prober, chooser, lifecycle, failed: Mutex::default(), probes: Mutex::default() }
    }

    pub(crate) fn handle_failure(&self, service: &ForwardedService) {
        lock(&self.failed).insert(path_of(service));
        lock(&self.probes).retain(|path, probe| *path != path_of(service) || probe.borrow().is_none());
    }

    /// Returns whether the target peer of the service with this fwmark may be down.
    pub(crate) fn is_in_doubt(&self, mark: u32) -> bool {
        let forwarding = self.forwarding.borrow();
        if forwarding.unreachable.is_empty() && lock(&self.failed).is_empty() {
            return false;
        }
        service_with_mark(&forwarding, self.local, mark).is_some_and(|(_, service)| {
            forwarding.unreachable.contains(&service.target) || lock(&self.failed).contains(&path_of(service))
        })
    }

    /// Returns whether a service's current target peer is reachable. Returns true immediately unless that peer is
    /// suspected to be down, in which case a probe must succeed within `limit`.
    pub(crate) async fn confirm(self: &Arc<Self>, service: &ForwardedService, limit: Duration) -> bool {
        if !service.mark.is_some_and(|mark| self.is_in_doubt(mark)) {
            return true;
        }
        let mut probe = self.probe(service);
        timeout(limit, probe.wait_for(Option::is_some)).await.is_ok_and(|answered| answered.is_ok())
    }

    /// Returns the reachability probe of a target peer that is running or has just succeeded, or else starts a new probe.
    fn probe(self: &Arc<Self>, service: &ForwardedService) -> watch::Receiver<Option<Instant>> {
        let (path, transport) = (path_of(service), self.chooser.transport_of(service));
        let mut probes = lock(&self.probes);
        probes.retain(|_, probe| {
            let is_running = probe.has_changed().is_ok();
            is_running || probe.borrow().is_some_and(|answered_at| answered_at.elapsed() < PROBE_VALID_FOR)
        });
        let start = || {
            let ((answered, probe), owned) = (watch::channel(None), self.clone());
            self.lifecycle.spawn_flow(async move {
                let answer = timeout(PROBE_TIMEOUT, owned.prober.echo(path.0, Some(transport))).await;
                if matches!(answer, Ok(Ok(_))) {
                    lock(&owned.failed).remove(&path);
                    answered.send_replace(Some(Instant::now()));
                }
            });
            probe
        };
        probes.entry(path).or_insert_with(start).clone()
    }
}
