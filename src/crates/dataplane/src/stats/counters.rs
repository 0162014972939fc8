//! What the engine carried and what it refused, and why; read by metrics and status.

use super::{
    flows::FlowTable,
    meter::LOOK_INTERVAL,
    refusal::{Refusal, Refusals},
    service::ServiceCounters,
};
use arctic_core::{
    model::{PeerId, ServiceId, lock},
    routing::Forwarding,
};
use arctic_host::env::Traffic;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Of the engine.
#[derive(Default)]
pub struct Counters {
    services: Mutex<BTreeMap<ServiceId, Arc<ServiceCounters>>>,
    pub(crate) flows: Arc<FlowTable>,
    /// Refusals that belong to no known service.
    other: Refusals,
}

impl Counters {
    pub fn services(&self) -> Traffic {
        self.lock().iter().map(|(id, counters)| (*id, counters.traffic())).collect()
    }

    /// What was refused and belongs to no known service.
    pub fn refused(&self) -> BTreeMap<&'static str, u64> {
        self.other.counts(false)
    }

    /// Call only with ids of known services: the map is bounded by them.
    pub(crate) fn service(&self, id: ServiceId) -> Arc<ServiceCounters> {
        self.lock().entry(id).or_default().clone()
    }

    /// Forgets services that are gone and carry nothing.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        self.lock().retain(|id, c| forwarding.services.contains_key(id) || Arc::strong_count(c) > 1);
    }

    pub(crate) fn refuse(&self, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.other.add(refusal, Instant::now()) {
            tracing::warn!(reason = refusal.label(), "refused: {refusal}: {detail}");
        }
    }

    pub(crate) fn refuse_service(&self, id: ServiceId, peer: PeerId, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.service(id).refused.add(refusal, Instant::now()) {
            tracing::warn!(service = %id, peer = %peer, reason = refusal.label(), "flow refused: {refusal}: {detail}");
        }
    }

    /// Samples the byte counters periodically, so that they can report rates. It never returns.
    pub(crate) async fn sample_rates(&self) {
        let mut due = interval(LOOK_INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            due.tick().await;
            let now = Instant::now();
            self.lock().values().for_each(|service| service.meter.look(now));
            self.flows.look(now);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<ServiceId, Arc<ServiceCounters>>> {
        lock(&self.services)
    }
}
