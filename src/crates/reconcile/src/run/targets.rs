//! Tells the engines of a new target without waiting for a pass. Reading a host with many routes takes seconds.

use super::Reconcile;
use crate::{Change, Desired, Source, planning::compile_services};
use arctic_core::model::Service;
use std::pin::pin;

impl<S: Source> Reconcile<S> {
    /// Awaits a reading of the host, and meanwhile follows the targets. Any other change is left to the loop.
    pub(super) async fn following_targets<T>(&mut self, reading: impl Future<Output = T>) -> T {
        let mut reading = pin!(reading);
        loop {
            tokio::select! {
                biased;
                found = &mut reading => return found,
                change = self.source.changed() => self.note_change(change),
            }
        }
    }

    pub(super) fn note_change(&mut self, change: Change) {
        if self.unnoted != Some(Change::Asked) {
            self.unnoted = Some(change);
        }
        // The pass that follows reports a store that cannot be read.
        if self.source.has_other_paths_than(&self.observed.desired)
            && let Ok(desired) = self.source.desired()
        {
            self.publish_targets(&desired);
        }
    }

    /// Gives the services of the last pass the targets that they have in `newer`. That changes no rule of the kernel.
    pub(super) fn publish_targets(&mut self, newer: &Desired) {
        let retargeted = self.observed.desired.clone().with_targets_of(newer);
        if retargeted == self.observed.desired {
            return;
        }

        self.observed.desired = retargeted;
        // The status, and the rules of a service that fails open, still need a pass.
        self.has_succeeded = false;
        if self.firewall.applied().is_some() {
            self.configure_engines(compile_services(&self.observed, &mut self.marks.clone()).forwarding);
        }
    }
}

impl Desired {
    /// Takes the state of the paths from `newer`, and the active target of each service that has not changed.
    pub(super) fn with_targets_of(mut self, newer: &Self) -> Self {
        let with_fallbacks = newer.services.iter().filter(|service| !service.body.fallback_peer_ids.is_empty());
        for Service { id, version, body } in with_fallbacks {
            let same = self.services.iter_mut().find(|service| (service.id, service.version) == (*id, *version));
            if let Some(service) = same.filter(|_| self.peers.contains_key(&body.target_peer_id)) {
                service.body.target_peer_id = body.target_peer_id;
                service.body.fallback_peer_ids.clone_from(&body.fallback_peer_ids);
            }
        }
        Self { paths: newer.paths.clone(), cut_off: newer.cut_off.clone(), ..self }
    }
}
