//! Bandwidth limits (dataplane.md §9): each direction of a service has a lane with a token bucket and fair queueing
//! between its flows, whichever path they take. Both are kept at the source peer: what it sends waits there, and what it
//! reads slowly the exit sends slowly. The exit does its part for streams and sends no faster in the first place.

mod fair;
mod lane;
#[cfg(test)]
mod tests;

pub(crate) use fair::FlowId;
pub(crate) use lane::{Lane, Turns};

use crate::{
    lifecycle::Lifecycle,
    snapshots::{self, Snapshots},
};
use arctic_core::{
    model::{PeerId, ServiceId, lock},
    routing::Forwarding,
};
use std::{
    collections::BTreeMap,
    future::ready,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The lanes of one service. They give turns as long as a clone is there, or a flow that goes by them.
#[derive(Clone)]
pub(crate) struct Lanes {
    pub to_target: Arc<Lane>,
    pub to_source: Arc<Lane>,
    driven: Arc<DropGuard>,
}

impl Lanes {
    /// For a flow.
    pub fn turns_to_target(&self) -> Turns {
        Turns::new(self.to_target.clone(), Some(self.driven.clone()))
    }

    pub fn turns_to_source(&self) -> Turns {
        Turns::new(self.to_source.clone(), Some(self.driven.clone()))
    }
}

/// The lanes of all services that have carried something.
pub(crate) struct Shaper {
    local: PeerId,
    forwarding: Snapshots,
    lifecycle: Lifecycle,
    lanes: Mutex<BTreeMap<ServiceId, Lanes>>,
}

impl Shaper {
    pub fn new(local: PeerId, forwarding: Snapshots, lifecycle: Lifecycle) -> Self {
        Self { local, forwarding, lifecycle, lanes: Mutex::default() }
    }

    /// The lanes of a service.
    pub fn lanes(&self, service: ServiceId) -> Lanes {
        let mut all = self.all();
        if self.lifecycle.phase().is_retired() && !all.contains_key(&service) {
            return self.open(service);
        }
        all.entry(service).or_insert_with(|| self.open(service)).clone()
    }

    /// Of an engine that retires: lanes stay as long as a flow goes by them.
    pub fn forget(&self) {
        self.all().clear();
    }

    /// Lets go of services that are gone.
    pub fn prune(&self, forwarding: &Forwarding) {
        self.all().retain(|id, _| forwarding.services.contains_key(id));
    }

    fn open(&self, service: ServiceId) -> Lanes {
        let ended = CancellationToken::new();
        let forwarding = self.forwarding.borrow().clone();
        let limit_mbps = limit_of(&forwarding, service);
        let is_source = forwarding.services.get(&service).is_some_and(|s| s.source == self.local);
        let backstop = if is_source { lane::SPARING } else { lane::EXACT };
        let [to_target, to_source] = [lane::EXACT, backstop].map(|bytes_per_mbit| {
            let lane = Lane::new(limit_mbps, bytes_per_mbit);
            let (driven, ended) = (lane.clone(), ended.clone());
            self.lifecycle.spawn_flow(async move {
                ended.run_until_cancelled(driven.drive()).await;
            });
            lane
        });
        let (lanes, forwarding, over) =
            ([to_target.clone(), to_source.clone()], self.forwarding.clone(), ended.clone());
        // Also of a retired engine: what it carries has the limit of each new snapshot.
        self.lifecycle.spawn_flow(async move {
            let keep = |snapshot: Arc<Forwarding>| {
                let limit = limit_of(&snapshot, service);
                lanes.iter().for_each(|lane| lane.set_limit(limit));
                ready(())
            };
            snapshots::for_each(forwarding, over.cancelled(), keep).await;
        });
        Lanes { to_target, to_source, driven: Arc::new(ended.drop_guard()) }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<ServiceId, Lanes>> {
        lock(&self.lanes)
    }
}

fn limit_of(forwarding: &Forwarding, service: ServiceId) -> u32 {
    forwarding.services.get(&service).map_or(0, |s| s.limit_mbps)
}
